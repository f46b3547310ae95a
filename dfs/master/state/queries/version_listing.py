"""The listings of versioned directories, and of the versions below a directory in the order of their keys.

The order is that of dfs.master.state.queries.object_listing. A page costs O(page size), wherever it starts.
"""

import heapq
from collections.abc import Iterator
from itertools import groupby
from operator import itemgetter

from dfs.master.state.implicit_directories import is_key
from dfs.master.state.levels import LEVEL_CONSENT
from dfs.master.state.parts import StateParts
from dfs.master.state.queries.object_listing import Page, check_listing
from dfs.master.state.queries.statuses import statuses_of
from dfs.master.state.queries.stored_consent import consent_days_of
from dfs.master.state.reply_budget import first_page
from dfs.master.state.tree.nodes import Directory, File, Node, count_nodes
from dfs.master.state.versions.history import Name, as_regular, stamp_in, unmarked_entries
from dfs.master.state.versions.roots import history_of, settings_of
from dfs.master.state.versions.sweeps import Sweep
from dfs.net import messages as m
from dfs.net.parts import saturated
from dfs.net.stamps import HISTORY_MARK, NULL_ID, check_version_id
from dfs.paths import NAME_SIZE_MAX, overlap, split
from dfs.rules.key_order import common_prefix, successor
from dfs.rules.partial_names import is_in_saved_upload


def versioning_status(parts: StateParts, path: str) -> m.VersioningStatus:
    if (history := history_of(parts.keeper.node(path))) is None:
        return m.VersioningStatus(path, m.VersioningSettings())
    settings, is_mirrored = settings_of(history), parts.versioned[path]
    count, names = history.file_count, count_nodes(history)
    size, stored_size = saturated(history.size), saturated(history.stored_size)
    consent_days = consent_days_of(history) if parts.level >= LEVEL_CONSENT else 0
    return m.VersioningStatus(path, settings, is_mirrored, count, names, size, stored_size, consent_days)


def list_versioning(parts: StateParts, query: m.ListVersioning) -> m.ListVersioningReply:
    split(query.path)
    roots = [parts.versioned.above(query.path)] if query.is_effective else parts.versioned.below(query.path)
    found = (versioning_status(parts, root) for root in roots if root is not None and root > query.after)
    return m.ListVersioningReply(*first_page(found, m.VERSIONED_PAGE_MAX))


def list_versions(parts: StateParts, request: m.ListVersions) -> m.ListVersionsReply:
    return version_page(parts, request)[0]


def version_page(parts: StateParts, request: m.ListVersions) -> tuple[m.ListVersionsReply, list[str]]:
    """Return a page, and the keys that it depends on. It is correct only if no sweep has yet to visit any of them."""
    check_listing(parts, request)
    if request.after_id:
        check_version_id(request.after_id)
    page, root = _VersionPage(request), parts.find_name(request.path)
    start: str | None = max(request.start, request.prefix)
    while start is not None and not page.is_full:
        start = page.fill(_keys(parts, request, root, start))
    entries, tails = tuple(statuses_of(page.entries)), page.open_tails(parts)
    reply = m.ListVersionsReply(entries, tuple(page.prefixes), start, tails, tuple(page.latest), page.after_id)
    return reply, page.keys


class _VersionPage(Page[m.ListVersions]):
    def __init__(self, request: m.ListVersions) -> None:
        super().__init__(request)
        self.latest: list[bool] = []
        self.keys: list[str] = []
        self.after_id = ""

    def fill(self, keys: Iterator[tuple[str, Name]]) -> str | None:
        """Add keys. Return where to continue if the page is full or must skip keys, else None."""
        request = self._request
        for key, name in keys:
            if key != request.prefix if request.is_exact else not key.startswith(request.prefix):
                return None
            if self.is_full:
                return key
            if (newest := self._newest(key, name)) is not None:
                self.keys.append(key)
            if newest is not None and (common := common_prefix(key, request.prefix, request.delimiter)):
                self._add_prefix(common)
                self._count_seek(key)
                return successor(common)
            if newest is not None and not self._add_versions(key, name, newest):
                return key
            self._visited += 1
        return None

    def _newest(self, key: str, name: Name) -> Node | None:
        if key and not key.endswith("/"):
            return next(name.versions(), None)
        is_listed = isinstance(name.live, Directory) and is_key(name.live) and (key or self._lists_root)
        return name.live if is_listed else None

    def _add_versions(self, key: str, name: Name, newest: Node) -> bool:
        """Add the versions of a key, and return whether all have fitted."""
        after_id = self._request.after_id if key == self._request.start else ""
        last = newest
        for node in _versions_after(name, after_id) if isinstance(newest, File) else () if after_id else (newest,):
            if self.is_full and isinstance(last, File):
                self.after_id = stamp_in(last)._replace(is_null=False).version_id
                return False
            self._add_entry(key, last := node)
            self.latest.append(node is newest)
        return True


def _versions_after(name: Name, after_id: str) -> Iterator[File]:
    cursor = name.find(after_id) if after_id else None
    if cursor is None and after_id in ("", NULL_ID):
        yield from name.versions()
        return
    before_us = int(after_id, 16) if cursor is None else stamp_in(cursor).time_us
    if (current := as_regular(name.live)) is not None and stamp_in(current).time_us < before_us:
        yield current  # the newer versions were deleted since the last page
    yield from name.old_versions(before_us)


def _keys(parts: StateParts, request: m.ListVersions, root: Name, start: str) -> Iterator[tuple[str, Name]]:
    """Like `_walk`, but with the files that have left their names, and that a sweep has yet to add to the history."""
    walks = [_departed(parts, sweep, request, start) for sweep in parts.sweeps if overlap(sweep.path, request.path)]
    if not walks:
        return _walk(root, start, request.hidden)
    merged = groupby(heapq.merge(*walks, _walk(root, start, request.hidden), key=itemgetter(0)), itemgetter(0))
    return ((key, next((name for _, name in group if name), Name(None))) for key, group in merged)


def _departed(
    parts: StateParts, sweep: Sweep, request: m.ListVersions, start: str
) -> Iterator[tuple[str, Name | None]]:
    """Yield the keys of a tree that has left its path, with None unless a file there awaits its sweep."""
    top, listed = f"{sweep.path}/", f"{request.path.rstrip('/')}/"
    above, inner = top[len(listed) :], listed[len(top) :]  # at least one of them is empty
    if not sweep.has_left or (start > above and not start.startswith(above)):
        return
    tree = Name(sweep.tree(parts.namespace)).below(inner.split("/")[:-1])
    for key, name in _walk(tree, start.removeprefix(above) if start > above else "", request.hidden):
        is_file = key and not key.endswith("/") and as_regular(name.live)
        yield above + key, name if is_file and not parts.sweeps.is_done(sweep, inner + key, is_shallow=True) else None


def _walk(root: Name, start: str, hidden: str) -> Iterator[tuple[str, Name]]:
    """Yield the possible keys from `start` on, in order: each name as a file, and with a slash as a directory."""
    if not start:
        yield "", root
    levels = [("", start, _children(root, start))]
    while levels:
        above, inner_start, children = levels[-1]
        for key, name in children:
            if key.removesuffix("/") == hidden or (hidden and is_in_saved_upload(key)):
                continue
            if key >= inner_start:
                yield above + key, name
            if key.endswith("/"):
                rest = inner_start.removeprefix(key) if inner_start.startswith(key) else ""
                levels.append((above + key, rest, _children(name, rest)))
                break
        else:
            levels.pop()


def _children(directory: Name, start: str) -> Iterator[tuple[str, Name]]:
    """Yield, in key order, the entries of a directory that can have keys from the relative key `start` on."""
    # The key "a/" follows "a.txt", so the key of a directory waits for the names that extend its name.
    waiting: list[tuple[str, Name]] = []  # the last has the least key
    for text in _names_from(directory, start):
        while waiting and waiting[-1][0] < text:
            yield waiting.pop()
        yield text, (name := directory.below((text,)))
        if isinstance(name.live, Directory) or (name.past is not None and name.past.directory_count):
            waiting.append((text + "/", name))
    yield from reversed(waiting)


def _names_from(directory: Name, start: str) -> Iterator[str]:
    """Yield, in order, the names in the live tree or the history whose keys can be `start` or follow it."""
    first, slash, _ = start.partition("/")
    if not first.startswith(HISTORY_MARK):
        for end in range(1, 1 + min(len(first), NAME_SIZE_MAX)):
            if end == len(first) or first[end] < "/":  # as a directory, this prefix does not sort before `first`
                yield first[:end]
    sides = [unmarked_entries(it, first + slash) for it in directory.entered() if isinstance(it, Directory)]
    yield from (text for text, _ in groupby(heapq.merge(*sides, key=itemgetter(0)), itemgetter(0)))
