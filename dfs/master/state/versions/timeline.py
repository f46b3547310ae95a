"""Record what file versions alone do not tell about the past of a versioned directory.

Invariant: at any time that no UNRECORDED or LOST span covers, the versions, timelines and origins give the exact tree.
Whatever discards a version or a record therefore leaves a span. Nothing is recorded before `LEVEL_TIMELINES`.
"""

from itertools import accumulate
from typing import Final, NamedTuple

from msgspec.structs import replace

from dfs.master.state.tree.detached import components
from dfs.master.state.tree.namespace import Namespace, ResolvedPath
from dfs.master.state.tree.nodes import Directory, File, node_below
from dfs.master.state.versions import spans
from dfs.master.state.versions.history import Name, as_regular, stamp_in
from dfs.master.state.versions.roots import RootTable, history_of, settings_of
from dfs.master.state.versions.spans import OPEN_US, NameOrigin, Span, origin_in, timeline_in, with_origin
from dfs.net.attributes import Attributes
from dfs.net.directory_keys import IMPLICIT
from dfs.net.messages import PastKind, VersioningState
from dfs.net.parts import BUCKET_XATTRS
from dfs.net.stamps import HISTORY, HISTORY_MARK, Stamp, Written, stored_stamp
from dfs.paths import basename, join, parent

_UNKEPT_XATTRS: Final = BUCKET_XATTRS, HISTORY_MARK  # an old bucket policy must not return


class Timelines(NamedTuple):
    """Changes timelines and origins at the time `now_us`. No change fails."""

    namespace: Namespace
    roots: RootTable
    now_us: int

    def _name(self, path: str) -> Name:
        return Name(self.namespace.root).below(components(path))

    def _root(self, path: str) -> str | None:
        return self.roots.governing(path) if self.namespace.has_timelines else None

    def _history(self, root: str) -> Directory:
        history = history_of(node_below(self.namespace.root, components(root)))
        assert history is not None, "a versioned directory has no history"
        return history

    # --- the periods that a history covers

    def follow_state(self, root: str, *, is_new: bool = False) -> None:
        """Begin or end an unrecorded period, as the state of a root requires. `is_new` disclaims all earlier times."""
        if not self.namespace.has_timelines:
            return
        history = self.namespace.force(join(root, HISTORY)).node
        assert isinstance(history, Directory), "a versioned directory has no history"
        gaps = [spans.ALL_UNRECORDED] if is_new else spans.unrecorded_in(history.attributes)
        if settings_of(history).state is VersioningState.ENABLED:
            gaps[-1] = replace(gaps[-1], until_us=min(gaps[-1].until_us, self.now_us))
        elif gaps[-1].until_us != OPEN_US:
            gaps.append(Span(PastKind.UNRECORDED, self.now_us, OPEN_US))
        others = [it for it in timeline_in(history.attributes) if it.kind is not PastKind.UNRECORDED]
        history.attributes = spans.with_timeline(history.attributes, gaps + others)

    def began_us(self, root: str) -> int:
        return spans.unrecorded_in(self._history(root).attributes)[0].until_us

    def stamp_to_store(self, path: str, file: File) -> Stamp:
        """Return the stamp of a file. One without a stamp predates the history, even if it was touched since."""
        stamp = stamp_in(file)
        if stamp.is_null and stored_stamp(file.attributes.xattrs) is None and (root := self._root(path)):
            return stamp._replace(time_us=max(1, min(stamp.time_us, self.began_us(root))))
        return stamp

    def _add(self, path: str, span: Span, *, creates: bool, place: ResolvedPath | None = None) -> None:
        """Add a span to the timeline of a name. Unless it `creates` a missing one, an ancestor gets a gap instead."""
        if (root := self._root(path)) is None or span.since_us >= span.until_us:
            return
        history = self._history(root)
        is_suspended = settings_of(history).state is VersioningState.SUSPENDED
        if is_suspended and spans.unrecorded_in(history.attributes)[-1].covers(span.since_us):
            return
        place = place or self.namespace.force(self.roots.in_history(path), parents=True)
        if place.node is None and creates:
            self.namespace.link(place, Directory(0, self.now_us, self.now_us), self.now_us)
        elif place.node is None:
            span = spans.merged([span], PastKind.LOST, "/".join(("", *place.missing, place.name)))
        holder = place.node or place.chain[-1]
        holder.attributes = spans.with_timeline(holder.attributes, [*timeline_in(holder.attributes), span])

    # --- directories, symbolic links and special files

    def record_moves(self) -> None:
        """Record the `Namespace.moves` of a command. Sweeps do the same for the entries of these directories."""
        arrived: dict[str, None] = {}
        for path, left in self.namespace.moves:
            if left is None:
                arrived[path] = None
            elif path in arrived:
                del arrived[path]
            else:
                self.record_departure(path, left)
        for path in arrived:
            self.record_arrival(path)

    def record_arrival(self, path: str) -> None:
        if self._root(path) and self._name(path).live is not None:
            self.set_origin(path, NameOrigin(self.now_us))

    def record_departure(self, path: str, left: Attributes, *, has_files: bool = False) -> None:
        """An implicit directory is recorded only beside the versions that it had, so it leaves nothing behind them."""
        xattrs = tuple(it for it in left.xattrs if not it[0].startswith(_UNKEPT_XATTRS))
        entry = left.mode, left.uid, left.gid, left.link, xattrs
        span = Span(PastKind.ENTRY, origin_in(left).since_us, self.now_us, entry=entry)
        self._add(path, span, creates=has_files or IMPLICIT not in xattrs)

    def set_origin(self, path: str, origin: NameOrigin) -> None:
        node = self.namespace.force(path, with_aliases=False).node
        assert node is not None, "the path does not exist"
        node.attributes = with_origin(node.attributes, origin)

    # --- contents without a version

    def heir(self, path: str, inode: int) -> str | None:
        """Return another name of a file that will keep its content, and can record that it was at `path`."""
        for other in self.namespace.paths_of(inode) if (root := self._root(path)) else ():
            file = as_regular(self._name(other).live) if other != path and self._root(other) == root else None
            if file is None or (stamp := stamp_in(file)).is_null:
                continue
            if stamp.written is Written.WHOLE and origin_in(file.attributes).moved is None:
                return other
        return None

    def record_unkept(self, path: str, left: Attributes, heir: str | None = None) -> None:
        """Record that a file has left its name without a version.

        Programs rename their temporary files within a directory. Only the heir records that, so it takes no entry.
        """
        if (root := self._root(path)) is None:
            return
        span = _lost(left, self.now_us)
        if heir is not None:
            moved = replace(span, kind=PastKind.MOVED, path=path.removeprefix(root.rstrip("/")))
            self.set_origin(heir, NameOrigin(moved=moved))
        if heir is None or parent(heir) != parent(path):
            self._add(path, span, creates=heir is not None)

    def record_removal(self, path: str, version: File, *, is_live_stamped: bool = True) -> None:
        """Record that a version or delete marker was deleted. A live file counts only once it has its own stamp."""
        if (root := self._root(path)) is None:
            return
        name, stamp = self._name(path), stamp_in(version)
        until_us = (name if is_live_stamped else name._replace(live=None)).replaced_us(stamp.time_us) or self.now_us
        if not stamp.is_marker:
            self._add(path, _lost(version.attributes, until_us), creates=False)
        elif next(name.old_versions(stamp.time_us), None) is not None:
            self._add(path, Span(PastKind.ABSENT, stamp.since_us or stamp.time_us, until_us), creates=False)
        if (moved := origin_in(version.attributes).moved) is not None and HISTORY_MARK not in moved.path:
            self._add(root.rstrip("/") + moved.path, replace(moved, kind=PastKind.LOST, path=""), creates=False)

    def prune(self, path: str, before_us: int = 0) -> None:
        """Remove a name and its ancestors from the history while they are `is_prunable`. Their spans become gaps."""
        namespace, place, has_timelines = self.namespace, self.roots.in_history(path), self.namespace.has_timelines
        names = list(accumulate(components(path), lambda above, name: above.below((name,)), initial=self._name("/")))
        if basename(place) == HISTORY or not is_prunable(names[-1], before_us, has_timelines):
            return
        resolved = namespace.force(place)  # only once, because resolving each ancestor takes quadratic time
        while True:
            namespace.sharing.release(removed := namespace.unlink(resolved, self.now_us))
            if timeline := timeline_in(removed.attributes):
                self._add(path, spans.merged(timeline, PastKind.LOST), creates=False, place=resolved)
            path, place, (*chain, past) = parent(path), parent(place), resolved.chain
            names.pop()
            if basename(place) == HISTORY or not is_prunable(Name(names[-1].live, past), before_us, has_timelines):
                return
            resolved = ResolvedPath(place, chain, (), basename(place), past)


def _lost(file: Attributes, until_us: int) -> Span:
    stamp = stored_stamp(file.xattrs) or Stamp(0)
    return Span(PastKind.LOST, stamp.since_us or stamp.time_us, until_us, stamp_us=stamp.time_us)


def is_prunable(name: Name, before_us: int, has_timelines: bool) -> bool:
    """Whether the history of a name has no versions, and no directory or link that left after `before_us`.

    A version that has become current again keeps the timeline, which alone tells that it was not current throughout.
    """
    if name.past is None or len(name.past.entries):
        return False
    timeline = timeline_in(name.past.attributes) if has_timelines else []
    if (file := as_regular(name.live)) is not None and any(it.until_us > stamp_in(file).time_us for it in timeline):
        return False
    return not any(it.entry and IMPLICIT not in it.entry[-1] and it.until_us > before_us for it in timeline)
