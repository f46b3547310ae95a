"""List what the timelines and origins of a versioned tree say about one time (dfs.master.state.versions.timeline)."""

import stat
from collections.abc import Iterable, Iterator
from typing import Final, NamedTuple

from dfs import paths
from dfs.errors import Conflict
from dfs.master.state.content import extents
from dfs.master.state.parts import StateParts
from dfs.master.state.queries.lineage import gaps_of
from dfs.master.state.queries.statuses import status_of
from dfs.master.state.reply_budget import ReplyBudget
from dfs.master.state.tree.file_walk import entries_after, visible_after
from dfs.master.state.tree.nodes import Directory, File, Node
from dfs.master.state.versions.history import as_regular, stamp_in
from dfs.master.state.versions.roots import history_of
from dfs.master.state.versions.spans import Span, origin_in, timeline_in, unrecorded_in
from dfs.net import messages as m
from dfs.net.attributes import make_attributes
from dfs.net.messages import PastKind, PastRecord
from dfs.net.parts import FileStatus
from dfs.net.stamps import version_path
from dfs.rules.formatting import utc_time

VISITS_MAX = 2_000  # entries per page, which takes about 10 ms
_AHEAD_MAX_US: Final = 60_000_000  # a time that is further ahead dates from before a reset of the cluster time


def list_past(parts: StateParts, query: m.ListPast) -> m.ListPastReply:
    """Visit the live tree, and then its history."""
    name, root = parts.find_name(query.path).entered(), _root_above(parts, query.path)
    if root is None:
        return m.ListPastReply(tuple(_of_unversioned(parts, query)), None)
    if not parts.namespace.has_timelines:
        return m.ListPastReply((PastRecord(query.path, PastKind.UNRECORDED, 0),), None)
    _check_not_lost(parts, query.at_us // 1000)
    reader = _Reader(parts, root, query.path, query.at_us)
    top, walk = (name.past, entries_after) if query.is_in_history else (name.live, visible_after)
    read = reader.of_history if query.is_in_history else reader.of_live
    records = [] if query.after or query.is_in_history else [*reader.of_ancestors()]
    if top is not None and not query.after:
        records += read(query.path, top)
    budget = ReplyBudget()
    for count, (relative, node) in enumerate(walk(top, query.after) if isinstance(top, Directory) else (), 1):
        records += map(budget.spend, read(paths.join(query.path, relative), node))
        if count >= VISITS_MAX or budget.is_spent:
            return m.ListPastReply(tuple(records), (relative, query.is_in_history))
    return m.ListPastReply(tuple(records), None if query.is_in_history else ("", True))


def _of_unversioned(parts: StateParts, query: m.ListPast) -> Iterator[PastRecord]:
    """Yield the changes that the ctime of a file does not show: a moved ancestor, and records that are not sealed."""
    is_displaced = _has_moved(parts, paths.ancestry(query.path)[:-1], query.at_us)
    yield PastRecord(query.path, PastKind.UNRECORDED, 0, is_displaced=is_displaced)
    if parts.tails.at(query.path) is not None:
        yield PastRecord(query.path, PastKind.UNSEALED, 0)


def _has_moved(parts: StateParts, directories: Iterable[str], at_us: int) -> bool:
    """Whether one of these directories has arrived at its path after a time."""
    nodes = (parts.find_name(path).live for path in directories)
    return any(isinstance(node, Directory) and node.moved_us > at_us for node in nodes)


def _check_not_lost(parts: StateParts, at_ms: int) -> None:
    """Refuse a time between a copy of the metadata and its restore. The files would seem not to have changed."""
    for base_ms, began_ms in gaps_of(parts, 0):
        if 0 < (last_ms := base_ms - parts.clock_offset_ms) < at_ms < began_ms - parts.clock_offset_ms:
            raise Conflict(
                f"the metadata was restored from a copy that has no changes after {utc_time(last_ms)}; "
                f"`--at @{last_ms / 1000:.3f}` restores its state"
            )


def _root_above(parts: StateParts, path: str) -> str | None:
    """Return the versioned directory of a live path, or its copy in the snapshot that has the path."""
    if paths.split_snapshot(path) is None:
        return parts.versioned.above(path)
    inside = filter(paths.split_snapshot, paths.ancestry(path))
    return next((it for it in inside if history_of(parts.find_name(it).live)), None)


class _Reader(NamedTuple):
    """Yields the records that apply at `at_us`. None of them names anything outside `top`."""

    parts: StateParts
    root: str
    top: str
    at_us: int

    def of_ancestors(self) -> Iterator[PastRecord]:
        """Yield the unrecorded periods of the root, and what the timelines above `top` say about it."""
        parts = self.parts
        history = history_of(parts.find_name(self.root).live)
        assert history is not None, "a versioned directory has no history"
        ancestors = paths.ancestry(self.top)[len(paths.split(self.root)) : -1]
        is_displaced = _has_moved(parts, ancestors[1:], self.at_us)
        for span in unrecorded_in(history.attributes):
            if span.covers(self.at_us):
                yield PastRecord(self.top, span.kind, span.since_us, is_displaced=is_displaced)
        for above in ancestors:
            past = parts.find_name(above).entered().past
            for record in self.of_history(above, past) if past else ():
                if paths.is_below(record.path, self.top):
                    yield record
                elif record.kind is PastKind.LOST and paths.is_below(self.top, record.path):
                    yield PastRecord(self.top, record.kind, record.since_us, is_inherited=True)

    def of_live(self, path: str, node: Node) -> Iterator[PastRecord]:
        if (file := as_regular(node)) is not None:
            yield from self._of_version(path, file)
            if (tail := self.parts.tails.at(path)) is not None:
                yield PastRecord(path, PastKind.UNSEALED, (tail.begun_ms - self.parts.clock_offset_ms) * 1000)
        elif (since_us := origin_in(node.attributes).since_us) <= self.at_us:
            yield PastRecord(path, PastKind.ENTRY, since_us, status=status_of(path, node, with_xattrs=True))
        elif self._is_misdated(since_us):
            yield PastRecord(path, PastKind.LOST, 0)

    def of_history(self, path: str, node: Node) -> Iterator[PastRecord]:
        if isinstance(node, File):
            yield from self._of_version(paths.parent(path), node)
            return
        for span in timeline_in(node.attributes):
            if span.covers(self.at_us) and span.kind is not PastKind.UNRECORDED:
                inner = _below(path, span)
                yield PastRecord(inner, span.kind, span.since_us, span.stamp_us, _status(inner, span))

    def _of_version(self, path: str, file: File) -> Iterator[PastRecord]:
        stamp, moved = stamp_in(file), origin_in(file.attributes).moved
        if moved and moved.covers(self.at_us) and paths.is_below(former := _below(self.root, moved), self.top):
            status = status_of(version_path(path, stamp.version_id), file)
            yield PastRecord(former, PastKind.MOVED, moved.since_us, moved.stamp_us, status)
        if self._is_misdated(stamp.time_us):
            yield PastRecord(path, PastKind.LOST, 0)

    def _is_misdated(self, time_us: int) -> bool:
        return time_us > max(self.at_us, self.parts.now_us + _AHEAD_MAX_US)


def _below(path: str, span: Span) -> str:
    return paths.join(path, span.path[1:]) if span.path else path


def _status(path: str, span: Span) -> FileStatus | None:
    if span.entry is None:
        return None
    (mode, uid, gid, link, xattrs), times = span.entry, (span.since_us, span.since_us)
    attributes = make_attributes(mode, uid, gid, 0, link, xattrs)
    node = Directory(0, *times, attributes) if stat.S_ISDIR(mode) else File(0, 0, *times, attributes, 0, extents.EMPTY)
    return status_of(path, node, with_xattrs=True)
