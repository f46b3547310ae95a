"""Command handlers with which a directory receives the snapshots of another cluster (dfs.net.messages.mirrors).

The changes come from a cluster that may be compromised, so none of them can reach outside the directory.
"""

from __future__ import annotations

import stat
from collections.abc import Iterator, Sequence
from contextlib import suppress
from itertools import islice
from typing import Final

from msgspec.structs import replace

from dfs import paths
from dfs.errors import Conflict, DfsError, Fenced, InvalidArgument, InvalidName, IsADirectory, LimitExceeded, NotFound
from dfs.feature_level import LEVEL_MIRRORS
from dfs.master.state import file_extents
from dfs.master.state.content import extent_tree, extents
from dfs.master.state.content.extent_tree import Piece
from dfs.master.state.content.extents import Packable
from dfs.master.state.handlers import link_commands, tree_commands
from dfs.master.state.handlers.attribute_commands import check_type
from dfs.master.state.handlers.content_commands import check_content, check_replication, require_extents
from dfs.master.state.handlers.snapshot_commands import add_snapshot, check_new_snapshot, drop_snapshot, live_directory
from dfs.master.state.operations.declarations import Change, mutation
from dfs.master.state.operations.lookups import follow
from dfs.master.state.operations.rights import NODE_ONLY
from dfs.master.state.parts import TIME_MAX_MS, StateParts
from dfs.master.state.queries.mirrors import mirror_status
from dfs.master.state.tree.detached import is_detached
from dfs.master.state.tree.namespace import ResolvedPath
from dfs.master.state.tree.nodes import Directory, File, Node, stored_size_of
from dfs.master.state.tree.path_bounds import check_names
from dfs.net import messages as m
from dfs.net.attributes import Attributes, changed, make_attributes
from dfs.net.parts import HOLE_NUMBER, KEPT_NUMBER, TRUSTED_XATTRS, FileFailure, NewAttributes
from dfs.paths import shown

_SAVED_NAME: Final = f"{m.LOCAL_CHANGES}YYYYMMDD-HHMMSS.mmm"


@mutation(
    m.BeginPull,
    since=LEVEL_MIRRORS,
    paths={"path": follow()},
    rights=NODE_ONLY,
    seals=True,
    changes={"path": Change.TREE},
    shares=(),
    new_chunks=None,
    is_user_change=True,
)
def begin_pull(parts: StateParts, command: m.BeginPull) -> m.PullReply:
    parts.require_index()
    path, origin = command.path, command.origin
    directory, origins = live_directory(parts, path), parts.snapshots.origins(path)
    if not 0 <= origin.taken_ms <= TIME_MAX_MS or len(origin.source + origin.snapshot_id) > 2 * paths.PATH_SIZE_MAX:
        raise InvalidArgument("the source's snapshot has an invalid time or ID")
    if command.serial != max((known.serial for known in origins.values()), default=0):
        raise _fenced(path)
    _require_unchanged(parts, path, command.expected)
    if (interrupted := origins.get(m.PULL_PROGRESS)) is None:
        check_new_snapshot(parts, path, m.PULL_PROGRESS, directory)
        origin = replace(origin, began_ms=parts.calendar_ms, previous=command.expected)
    else:
        origin = replace(origin, began_ms=interrupted.began_ms, previous=interrupted.previous)
    return m.PullReply(_record(parts, path, m.PULL_PROGRESS, origin))


def _shared_files(command: m.ApplyPull) -> Sequence[str]:
    files = [change for change in command.changes if change.action is m.PullAction.FILE]
    donors = [f"{paths.SNAPSHOTS}/{change.donor}" for change in files if change.donor]
    return [paths.join(command.path, path) for path in (*donors, *(change.source for change in files if change.source))]


@mutation(
    m.ApplyPull,
    since=LEVEL_MIRRORS,
    paths={"path": follow()},
    rights=NODE_ONLY,
    seals=True,
    changes={"path": Change.TREE},
    shares=[_shared_files],
    new_chunks="chunks",
    is_user_change=True,
)
def apply_pull(parts: StateParts, command: m.ApplyPull) -> m.PullReply:
    if len(command.changes) > m.PULLED_CHANGES_MAX:
        raise LimitExceeded(f"request has {len(command.changes)} changes, the limit is {m.PULLED_CHANGES_MAX}")
    check_replication(command.replication)
    origin = _running_pull(parts, command)
    given = (extent for change in command.changes for extent in change.extents)
    as_holes = [replace(extent, chunk=HOLE_NUMBER) if extent.chunk == KEPT_NUMBER else extent for extent in given]
    stored = iter(check_content(parts, command.chunks, as_holes).extents)
    for chunk in command.chunks:  # held until the end, so that it becomes garbage if no change uses it
        parts.chunks.add(chunk.handle, chunk.length, chunk.crc, chunk.servers, command.replication, 1, chunk.content)
    editor, failure = _Editor(parts, command), None
    for index, change in enumerate(command.changes):
        try:
            editor.apply(change, list(islice(stored, len(change.extents))))
        except DfsError as error:
            failure = FileFailure(index, error.code, error.message)
            break
    for chunk in command.chunks:
        parts.chunks.dereference(chunk.handle, command.replication, parts.clock_ms)
    return m.PullReply(_record(parts, command.path, m.PULL_PROGRESS, origin), failure)


@mutation(
    m.FinishPull,
    since=LEVEL_MIRRORS,
    paths={"path": follow()},
    rights=NODE_ONLY,
    seals=True,
    changes={"path": Change.TREE},
    shares=(),
    new_chunks=None,
    is_user_change=True,
)
def finish_pull(parts: StateParts, command: m.FinishPull) -> m.SnapshotReply:
    origin = _running_pull(parts, command)
    check_new_snapshot(parts, command.path, command.name, live_directory(parts, command.path), replaced=1)
    _record(parts, command.path, command.name, origin)
    return m.SnapshotReply(parts.snapshots.status(command.path, command.name))


@mutation(
    m.SetMirror,
    since=LEVEL_MIRRORS,
    paths={"path": follow()},
    rights=NODE_ONLY,
    seals=False,
    changes={},
    shares=(),
    new_chunks=None,
    is_user_change=True,
)
def set_mirror(parts: StateParts, command: m.SetMirror) -> m.ListMirrorsReply:
    live_directory(parts, command.path)
    snapshots = parts.snapshots.snapshot_dir(command.path)
    if snapshots is None or not snapshots.origins:
        raise NotFound(f"{shown(command.path)} is not a mirror; see `dfs snapshot mirrors`")
    for name, origin in sorted(snapshots.origins.items(), key=lambda item: item[1].serial):
        snapshots.origins[name] = replace(
            origin,
            retention=command.retention or origin.retention,
            max_age_s=command.max_age_s or origin.max_age_s,
            is_promoted=command.promote or origin.is_promoted,
            serial=parts.namespace.allocate_id(),
        )
    return m.ListMirrorsReply((mirror_status(command.path, snapshots),), False)


def _running_pull(parts: StateParts, command: m.ApplyPull | m.FinishPull) -> m.Origin:
    """Return the origin of the pull that a command continues; raise unless nothing has happened since its last step."""
    origin = parts.snapshots.origins(command.path).get(m.PULL_PROGRESS)
    if origin is None or origin.serial != command.serial:
        raise _fenced(command.path)
    _require_unchanged(parts, command.path, m.PULL_PROGRESS)
    return origin


def _fenced(path: str) -> Fenced:
    return Fenced(
        f"another pull into {shown(path)} has started, or the mirror was promoted, moved or restored; "
        "see `dfs snapshot mirrors`"
    )


def _require_unchanged(parts: StateParts, path: str, name: str) -> None:
    """O(1): any change below a directory first gives it an entry table of its own. So can a command that fails."""
    live = live_directory(parts, path)
    if name:
        saved = parts.snapshots.get(path, name)
        is_unchanged = live.entries is saved.entries and live.ctime_us == saved.ctime_us
    else:
        is_unchanged = not len(live.entries) and not live.attributes.xattrs
    if not is_unchanged:
        text = f"another client is changing the mirror {shown(path)}; stop it, and pull again"
        raise Conflict(text, **{m.MODIFIED_LOCALLY: "yes"})


def _record(parts: StateParts, path: str, name: str, origin: m.Origin) -> int:
    """Replace the snapshot of a pull's progress with a snapshot of the current state; return its serial."""
    directory, serial = live_directory(parts, path), parts.namespace.allocate_id()
    if m.PULL_PROGRESS in parts.snapshots.origins(path):
        drop_snapshot(parts, path, m.PULL_PROGRESS, directory)
    add_snapshot(parts, path, name, directory)
    parts.snapshots.set_origin(path, name, replace(origin, serial=serial))
    return serial


class _Editor:
    """Applies the changes of one `ApplyPull`."""

    def __init__(self, parts: StateParts, command: m.ApplyPull) -> None:
        self._parts, self._namespace = parts, parts.namespace
        self._root, self._call, self._replication = command.path, command.call, command.replication

    def apply(self, change: m.PulledChange, stored: Sequence[Packable]) -> None:
        if not change.path and change.action is not m.PullAction.DIRECTORY:
            raise InvalidArgument("a pull cannot replace or remove the directory of its mirror")
        if change.path and change.action is not m.PullAction.REMOVE:
            paths.split(self._in_snapshot(change.path))
        if change.action is m.PullAction.PLACE:
            self._place(change)
            return
        resolved = self._locate(change.path)
        parent = resolved.chain[-1] if change.path else Directory(0, 0, 0)
        mtime = parent.mtime_us, parent.mtime_rest_ns
        match change.action:
            case m.PullAction.DIRECTORY:
                self._put_directory(resolved, change.attributes or NewAttributes())
            case m.PullAction.FILE:
                self._put_file(resolved, change, stored)
            case m.PullAction.LINK:
                link_commands.link(self._parts, m.Link(self._call, self._path(change.source), resolved.path, True))
            case m.PullAction.REMOVE if resolved.node is not None:
                tree_commands.delete(self._parts, m.Delete(self._call, resolved.path, True, skip_trash=True))
            case m.PullAction.SET_ASIDE:
                self._set_aside(resolved, change)
        parent.mtime_us, parent.mtime_rest_ns = mtime  # it already has the time of the source's directory

    def _path(self, relative: str) -> str:
        path = paths.join(self._root, relative) if relative else self._root
        if is_detached(path):
            raise InvalidArgument("a pull cannot address files by inode")
        return path

    def _in_snapshot(self, relative: str) -> str:
        """Return a path that must be within the limits, or no snapshot could save the mirror before a rollback."""
        return self._path(f"{paths.SNAPSHOTS}/{_SAVED_NAME}/{relative}")

    def _locate(self, relative: str) -> ResolvedPath:
        return self._namespace.locate(self._path(relative))

    def _donor(self, change: m.PulledChange) -> Node:
        path = self._path(f"{paths.SNAPSHOTS}/{change.donor}")
        return self._parts.snapshots.find(self._root, change.donor.split("/"), path)

    # --- directories

    def _put_directory(self, resolved: ResolvedPath, new: NewAttributes) -> None:
        parts, node = self._parts, resolved.node
        attributes = _with_trusted(changed(make_attributes(stat.S_IFDIR | 0o700, 0, 0, 0), new), node)
        mtime = tree_commands.modification_us(parts, 0, new), tree_commands.rest_ns(new)
        if not isinstance(node, Directory):
            parts.require_room(int(node is None), 0, resolved)
            if node is not None:
                self._namespace.discard(resolved, parts.now_us)
            node = Directory(0, 0, 0, attributes)
            self._namespace.link(resolved, node, parts.now_us)
        node.attributes, node.ctime_us, (node.mtime_us, node.mtime_rest_ns) = attributes, parts.now_us, mtime
        self._namespace.changed(resolved)

    def _set_aside(self, resolved: ResolvedPath, change: m.PulledChange) -> None:
        path = self._namespace.path_of(self._donor(change).inode)
        if path is not None and not is_detached(path) and paths.is_below(paths.parent(path), self._root):
            with suppress(InvalidName):  # the pull then copies the entries from the base
                check_names(self._in_snapshot(change.path), self._namespace.find(path))
                tree_commands.rename(self._parts, m.Rename(self._call, path, resolved.path))

    def _place(self, change: m.PulledChange) -> None:
        source, names = self._locate(change.source), change.path.split("/")
        if source.node is None:
            return
        check_names(self._in_snapshot(change.path), source.node)
        for depth in range(1, len(names)):
            if not isinstance((above := self._locate("/".join(names[:depth]))).node, Directory):
                self._put_directory(above, NewAttributes())
        if (target := self._locate(change.path)).node is None:
            tree_commands.rename(self._parts, m.Rename(self._call, source.path, target.path))
        else:
            link_commands.exchange(self._parts, m.Exchange(self._call, source.path, target.path))

    # --- files

    def _put_file(self, resolved: ResolvedPath, change: m.PulledChange, stored: Sequence[Packable]) -> None:
        parts, old = self._parts, resolved.node
        if isinstance(old, Directory):
            raise IsADirectory(f"{shown(resolved.path)} is a directory")
        file = self._empty_file(change, old)
        draft = self._locate(change.source) if change.source else None
        start = file if draft is None else self._require_content(draft.node, change.content_id, change.source)
        pieces = [] if draft is None else file_extents.pieces_of(parts.chunks, start)
        pieces += self._pieces(change, stored, start.size)
        if pieces and not file.attributes.is_regular:
            raise InvalidArgument(f"{shown(resolved.path)} is not a regular file, so it cannot have content")
        size = start.size + sum([extent.length for extent in change.extents])
        freed = stored_size_of(start) + (0 if old is None or old is start else stored_size_of(old))
        is_in_place = old is not None and old.attributes.is_regular and file.attributes.is_regular
        resolved.breaks_link = old is not None and (bool(resolved.aliases) or not is_in_place)
        parts.require_room(int(old is None), size * self._replication - freed, resolved)
        require_extents(parts, resolved, extent_tree.count_of(pieces))
        file_extents.replace_range(parts, file, 0, 0, pieces)
        self._namespace.put(resolved, file, parts.now_us)
        parts.has_links |= bool(change.link)
        if draft is not None and change.source != change.path:
            self._namespace.discard(self._locate(change.source), parts.now_us)

    def _empty_file(self, change: m.PulledChange, old: File | None) -> File:
        new = change.attributes or NewAttributes()
        kind = (new.mode or 0) & ~0o7777
        check_type(kind, change.link)
        blank = make_attributes(kind, 0, 0, self._replication, change.link, origin=change.content_id)
        attributes = _with_trusted(changed(blank, new), old)
        mtime_us = tree_commands.modification_us(self._parts, 0, new)
        return File(0, 0, mtime_us, self._parts.now_us, attributes, 0, extents.EMPTY, tree_commands.rest_ns(new))

    def _pieces(self, change: m.PulledChange, stored: Sequence[Packable], offset: int) -> Iterator[Piece]:
        for extent, piece in zip(change.extents, stored, strict=True):
            if extent.chunk == KEPT_NUMBER:
                donor = self._require_content(self._donor(change), change.donor_content_id, change.donor)
                if offset + extent.length > donor.size:
                    raise InvalidArgument(f"a kept range is beyond the end of {shown(change.donor)}")
                yield from file_extents.pieces_of(self._parts.chunks, donor, offset, offset + extent.length)
            else:
                yield piece
            offset += extent.length

    def _require_content(self, node: Node | None, content_id: int, path: str) -> File:
        if not isinstance(node, File) or self._parts.lineage.content_id(node) != content_id:
            raise Conflict(f"{shown(path)} does not have the content that the pull expected")
        return node


def _with_trusted(new: Attributes, old: Node | None) -> Attributes:
    """Return `new` with the `trusted.*` attributes of `old`. They belong to this cluster, as S3 bucket settings do."""
    is_same_type = old is not None and stat.S_IFMT(old.attributes.mode) == stat.S_IFMT(new.mode)
    kept = [it for it in old.attributes.xattrs if it[0].startswith(TRUSTED_XATTRS)] if old and is_same_type else []
    xattrs = tuple(sorted(kept + [it for it in new.xattrs if not it[0].startswith(TRUSTED_XATTRS)]))
    return new if xattrs == new.xattrs else replace(new, xattrs=xattrs)
