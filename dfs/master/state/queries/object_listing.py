"""The listing of a directory tree in the order of its keys (`ListObjects`).

Key order differs from the order of a depth-first walk, because a directory sorts as its name plus a slash: `a-b` comes
before `a/x`, although the name `a` comes before `a-b`. The walk therefore holds each directory back until it reaches a
name that sorts after the directory's keys. A page costs O(page size), wherever it starts.
"""

from collections.abc import Iterator
from typing import Final

from dfs.errors import InvalidArgument, NotADirectory, NotFound
from dfs.master.state.implicit_directories import is_key, require_root
from dfs.master.state.parts import StateParts
from dfs.master.state.queries.statuses import statuses_of
from dfs.master.state.reply_budget import ReplyBudget
from dfs.master.state.tree.file_walk import entries_in
from dfs.master.state.tree.nodes import Directory, File, Node
from dfs.net import messages as m
from dfs.net.stamps import HISTORY
from dfs.paths import join, split
from dfs.rules.ids import ChunkHandle
from dfs.rules.key_order import common_prefix, successor
from dfs.rules.partial_names import is_saved_upload

VISITED_MAX: Final = 5000  # nodes per page, including those that are not keys


def check_listing(parts: StateParts, request: m.ListObjects) -> None:
    if not 1 <= request.limit <= m.OBJECTS_PAGE_MAX:
        raise InvalidArgument(f"the limit must be 1 to {m.OBJECTS_PAGE_MAX}, got {request.limit}")
    if "\0" in request.prefix + request.start:
        raise InvalidArgument("the prefix and the start of a listing must not contain NUL")
    require_root(parts, request.path, request.root_depth)


def list_objects(parts: StateParts, request: m.ListObjects) -> m.ListObjectsReply:
    check_listing(parts, request)
    try:
        root = parts.find(request.path)
    except NotFound, NotADirectory:
        root = None
    page = _ObjectPage(request)
    start = max(request.start, request.prefix) if isinstance(root, Directory) else None
    while isinstance(root, Directory) and start is not None and not page.is_full:
        start = page.fill(root, start)
    return m.ListObjectsReply(tuple(statuses_of(page.entries)), tuple(page.prefixes), start, page.open_tails(parts))


class Page[RequestT: m.ListObjects]:
    """The content and the limits of one reply."""

    def __init__(self, request: RequestT) -> None:
        self._request = request
        self._lists_root = len(split(request.path)) > request.root_depth
        self.entries: list[tuple[str, Node]] = []
        self.prefixes: list[str] = []
        self._visited, self._budget = 0, ReplyBudget()

    @property
    def is_full(self) -> bool:
        count = len(self.entries) + len(self.prefixes)
        return count >= self._request.limit or self._visited >= VISITED_MAX or self._budget.is_spent

    def _add_entry(self, key: str, node: Node) -> None:
        self.entries.append((key, node))
        self._budget.spend((key, node.attributes.xattrs))  # the rest of a status has a fixed size

    def _add_prefix(self, prefix: str) -> None:
        self.prefixes.append(self._budget.spend(prefix))

    def _count_seek(self, start: str) -> None:
        """Count the work of starting the walk again near the key `start`."""
        self._visited += start.count("/") + len(start) // 32

    def open_tails(self, parts: StateParts) -> tuple[tuple[str, ChunkHandle], ...]:
        keys = dict(self.entries) if self._request.with_tails and len(parts.tails) else {}
        return tuple((key, tail.handle) for key in keys if (tail := parts.tails.at(join(self._request.path, key))))


class _ObjectPage(Page[m.ListObjects]):
    def fill(self, root: Directory, start: str) -> str | None:
        """Add the keys from `start` on. Return where to continue if the page is full or must skip keys, else None."""
        prefix, delimiter, hidden = self._request.prefix, self._request.delimiter, self._request.hidden
        is_shallow = delimiter == "/" and "/" not in prefix + start  # fast path: no directory is entered
        for key, node in _walk(root, start, hidden, is_shallow=is_shallow):
            if not key.startswith(prefix):
                return None
            if self.is_full:
                return key
            self._visited += 1
            if is_shallow and key.endswith("/"):
                if not self._starts_with_key(node):
                    self._visited -= 1  # the next call searches this directory for a key
                    return key
                self._add_prefix(key)
            elif not is_key(node) or not (key or self._lists_root):
                continue
            elif delimiter and (common := common_prefix(key, prefix, delimiter)):
                self._add_prefix(common)
                self._count_seek(key)
                return successor(common)
            else:
                self._add_entry(key, node)
        return None

    def _starts_with_key(self, node: Node) -> bool:
        """Whether a node is a key, or its first entry starts with one. This proves a prefix without a search."""
        hidden, depth = self._request.hidden, 0
        while not is_key(node):
            first = node.entries.first() if isinstance(node, Directory) else None
            if first is None or first[0] in (hidden, HISTORY) or (hidden and is_saved_upload(first[0])):
                return False
            node, depth = first[1], depth + 1
        self._visited += depth // 4
        return True


def _walk(root: Directory, start: str, hidden: str, *, is_shallow: bool) -> Iterator[tuple[str, Node]]:
    """Yield (key, node) for `root` and its descendants whose key is not less than `start`, in key order."""
    if not start:
        yield "", root
    levels = [("", start, _children(root, start))]
    while levels:
        above, inner_start, children = levels[-1]
        for name, node in children:
            if name in (hidden, HISTORY):
                continue
            if isinstance(node, File):
                yield above + name, node
                continue
            if hidden and is_saved_upload(name):
                continue
            rest = inner_start[len(name) + 1 :] if inner_start.startswith(name + "/") else ""
            if not rest:
                yield f"{above}{name}/", node
            if not is_shallow:
                levels.append((f"{above}{name}/", rest, _children(node, rest)))
                break
        else:
            levels.pop()


def _children(directory: Directory, start: str) -> Iterator[tuple[str, Node]]:
    """Yield, in key order, the entries of a directory that have keys not less than the relative key `start`."""
    first, slash, _ = start.partition("/")
    held: list[tuple[str, Node]] = []  # each name extends the one before it, so the last has the least keys
    for end in range(1, min(len(first), 255) + 1):
        if (end == len(first) or first[end] < "/") and (node := directory.entries.get(first[:end])) is not None:
            if isinstance(node, Directory):
                held.append((first[:end], node))
            elif end == len(first) and not slash:
                yield first, node
    for entry in entries_in(directory, first + slash):
        while held and held[-1][0] + "/" < entry[0]:
            yield held.pop()
        if isinstance(entry[1], Directory):
            held.append(entry)
        else:
            yield entry
    yield from reversed(held)
