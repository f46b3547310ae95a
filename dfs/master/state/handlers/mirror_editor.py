"""Apply the changes of one `ApplyPull` to a mirror.

The changes come from a cluster that may be compromised, so none of them can reach outside the directory.
"""

import stat
from collections.abc import Iterator, Sequence
from contextlib import nullcontext, suppress
from typing import Final

from msgspec.structs import replace

from dfs import paths
from dfs.errors import Conflict, InvalidArgument, InvalidName, IsADirectory, NotFound
from dfs.master.state import file_extents
from dfs.master.state.content import extent_tree, extents
from dfs.master.state.content.extent_tree import Piece
from dfs.master.state.content.extents import Packable
from dfs.master.state.handlers import link_commands, mirror_histories, tree_commands
from dfs.master.state.handlers.attribute_commands import check_type
from dfs.master.state.handlers.content_commands import require_extents
from dfs.master.state.levels import LEVEL_PULL_NOTES
from dfs.master.state.parts import StateParts
from dfs.master.state.tree.detached import is_detached
from dfs.master.state.tree.link_batch import LinkBatch
from dfs.master.state.tree.namespace import ResolvedPath
from dfs.master.state.tree.nodes import Directory, File, Node, stored_size_of
from dfs.master.state.tree.path_bounds import check_names
from dfs.net import messages as m
from dfs.net.attributes import Attributes, changed, make_attributes, with_stamp, with_stamps_of
from dfs.net.parts import KEPT_NUMBER, TRUSTED_XATTRS, NewAttributes
from dfs.net.stamps import HISTORY, STAMP_XATTR, stored_stamp
from dfs.paths import shown

_SAVED_NAME: Final = f"{m.LOCAL_CHANGES}YYYYMMDD-HHMMSS.mmm"
_IN_HISTORIES: Final = (m.PullAction.DIRECTORY, m.PullAction.FILE, m.PullAction.REMOVE)  # no links and no moves


class Editor:
    """A change that raises has changed nothing. Call `finish` after the last one."""

    def __init__(self, parts: StateParts, command: m.ApplyPull) -> None:
        self._parts, self._namespace = parts, parts.namespace
        self._root, self._call, self._replication = command.path, command.call, command.replication
        self._donors = command.donors
        self._links = LinkBatch(parts.namespace, parts.now_us) if parts.level >= LEVEL_PULL_NOTES else None

    def finish(self) -> None:
        if self._links is not None:
            self._links.finish()

    def apply(self, change: m.PulledChange, stored: Sequence[Packable]) -> None:
        with self._namespace.histories_opened() if change.action in _IN_HISTORIES else nullcontext():
            self._apply(change, stored)

    def _apply(self, change: m.PulledChange, stored: Sequence[Packable]) -> None:
        if not change.path and change.action is not m.PullAction.DIRECTORY:
            raise InvalidArgument("a pull cannot replace or remove the directory of its mirror")
        if change.path and change.action is not m.PullAction.REMOVE:
            paths.split(self._in_snapshot(change.path))
        if change.action is m.PullAction.PLACE:
            self._place(change)
            return
        is_batched = self._links is not None and change.action is not m.PullAction.DIRECTORY
        resolved = self._namespace.locate(self._path(change.path), with_aliases=not is_batched)
        parent = resolved.chain[-1] if change.path else Directory(0, 0, 0)
        mtime = parent.mtime_us, parent.mtime_rest_ns
        match change.action:
            case m.PullAction.DIRECTORY:
                self._put_directory(resolved, change.attributes or NewAttributes())
            case m.PullAction.FILE:
                self._put_file(resolved, change, stored)
            case m.PullAction.LINK if self._links is not None:
                self._link(self._links, change, resolved)
            case m.PullAction.REMOVE if self._links is not None and isinstance(resolved.node, File):
                self._links.discard(resolved)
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

    def _donor(self, relative: str) -> Node:
        return self._parts.snapshots.find(self._root, relative.split("/"), self._path(f"{paths.SNAPSHOTS}/{relative}"))

    # --- directories

    def _put_directory(self, resolved: ResolvedPath, new: NewAttributes) -> None:
        parts, node = self._parts, resolved.node
        attributes = _with_trusted(changed(make_attributes(stat.S_IFDIR | 0o700, 0, 0, 0), new), node)
        mtime = tree_commands.modification_us(parts, 0, new), tree_commands.rest_ns(new)
        if self._namespace.has_versions:
            mirror_histories.check_directory(parts, resolved.path, attributes)
        if not isinstance(node, Directory):
            parts.require_room(int(node is None), 0, resolved)
            if node is not None:
                self._namespace.discard(resolved, parts.now_us)
            node = Directory(0, 0, 0, attributes)
            self._namespace.link(resolved, node, parts.now_us)
            if self._namespace.has_versions and resolved.name == HISTORY:
                mirror_histories.add_root(parts, paths.parent(resolved.path))
        node.attributes, node.ctime_us, (node.mtime_us, node.mtime_rest_ns) = attributes, parts.now_us, mtime
        self._namespace.changed(resolved)

    def _set_aside(self, resolved: ResolvedPath, change: m.PulledChange) -> None:
        path = self._namespace.path_of(self._donor(change.donor).inode)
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

    def _link(self, links: LinkBatch, change: m.PulledChange, target: ResolvedPath) -> None:
        source = self._namespace.locate(path := self._path(change.source), with_aliases=False)
        if not isinstance(source.node, File):
            raise NotFound(f"{shown(path)} is not a file")
        tree_commands.check_replaceable(target, source.node, True)
        stamps = None
        if change.attributes is not None and self._namespace.sharing.stamps_names:
            stamps = _stamped(make_attributes(stat.S_IFREG, 0, 0, 0), change.attributes)
            mirror_histories.check_file(target.path, stamps)
        if not tree_commands.is_same_file(self._parts, source.node, target.node):
            link_commands.check_new_name(self._parts, source.node, links.count(source) + 1, path, target)
            if target.node is not None:
                links.discard(target)
            links.add(source, target)
        if stamps is not None and target.node is not None:
            target.node.attributes = with_stamps_of(target.node.attributes, stamps)
            self._namespace.changes.append((0, "", target.node.inode))

    def _put_file(self, resolved: ResolvedPath, change: m.PulledChange, stored: Sequence[Packable]) -> None:
        parts, old = self._parts, resolved.node
        if isinstance(old, Directory):
            raise IsADirectory(f"{shown(resolved.path)} is a directory")
        file = self._empty_file(change, old)
        if self._namespace.has_versions:
            mirror_histories.check_file(resolved.path, file.attributes)
        draft = self._locate(change.source) if change.source else None
        start = file if draft is None else self._require_content(draft.node, change.content_id, change.source)
        pieces = [] if draft is None else file_extents.pieces_of(parts.chunks, start)
        pieces += self._pieces(change, stored, start.size)
        if pieces and not file.attributes.is_regular:
            raise InvalidArgument(f"{shown(resolved.path)} is not a regular file, so it cannot have content")
        size = start.size + sum([extent.length for extent in change.extents])
        parts.require_file_size(size * self._replication)
        freed = stored_size_of(start) + (0 if old is None or old is start else stored_size_of(old))
        is_in_place = old is not None and old.attributes.is_regular and file.attributes.is_regular
        is_linked = old is not None and self._links is not None and self._links.count(resolved) > 1
        resolved.breaks_link = old is not None and (is_linked or bool(resolved.aliases) or not is_in_place)
        parts.require_room(int(old is None), size * self._replication - freed, resolved)
        require_extents(parts, resolved, extent_tree.count_of(pieces))
        file_extents.replace_range(parts, file, 0, 0, pieces)
        if is_linked and self._links is not None:
            self._links.discard(resolved)
            resolved.breaks_link = False
        self._namespace.put(resolved, file, parts.now_us)
        parts.has_links |= bool(change.link)
        if draft is not None and change.source != change.path:
            self._namespace.discard(self._locate(change.source), parts.now_us)

    def _empty_file(self, change: m.PulledChange, old: File | None) -> File:
        new = change.attributes or NewAttributes()
        kind = (new.mode or 0) & ~0o7777
        check_type(kind, change.link)
        blank = make_attributes(kind, 0, 0, self._replication, change.link, origin=change.content_id)
        attributes = _with_trusted((_stamped if self._namespace.has_versions else changed)(blank, new), old)
        mtime_us = tree_commands.modification_us(self._parts, 0, new)
        return File(0, 0, mtime_us, self._parts.now_us, attributes, 0, extents.EMPTY, tree_commands.rest_ns(new))

    def _pieces(self, change: m.PulledChange, stored: Sequence[Packable], offset: int) -> Iterator[Piece]:
        for extent, piece in zip(change.extents, stored, strict=True):
            if extent.chunk == KEPT_NUMBER:
                own = m.Donor(change.donor, change.donor_content_id)
                given = self._donors[extent.offset - 1] if extent.offset else own
                donor = self._require_content(self._donor(given.path), given.content_id, given.path)
                if offset + extent.length > donor.size:
                    raise InvalidArgument(f"a kept range is beyond the end of {shown(given.path)}")
                yield from file_extents.pieces_of(self._parts.chunks, donor, offset, offset + extent.length)
            else:
                yield piece
            offset += extent.length

    def _require_content(self, node: Node | None, content_id: int, path: str) -> File:
        if not isinstance(node, File) or self._parts.lineage.content_id(node) != content_id:
            raise Conflict(f"{shown(path)} does not have the content that the pull expected")
        return node


def _stamped(blank: Attributes, new: NewAttributes) -> Attributes:
    """Like `changed`, but as at the source, a stamp does not count towards the limit of extended attributes."""
    if not new.xattrs or (stamp := stored_stamp((name, value or b"") for name, value in new.xattrs)) is None:
        return changed(blank, new)
    others = tuple(it for it in new.xattrs if it[0] != STAMP_XATTR)
    return with_stamp(changed(blank, replace(new, xattrs=others)), stamp)


def _with_trusted(new: Attributes, old: Node | None) -> Attributes:
    """Return `new` with the `trusted.*` attributes of `old`. They belong to this cluster, as S3 bucket settings do."""
    is_same_type = old is not None and stat.S_IFMT(old.attributes.mode) == stat.S_IFMT(new.mode)
    kept = [it for it in old.attributes.xattrs if it[0].startswith(TRUSTED_XATTRS)] if old and is_same_type else []
    xattrs = tuple(sorted(kept + [it for it in new.xattrs if not it[0].startswith(TRUSTED_XATTRS)]))
    return new if xattrs == new.xattrs else replace(new, xattrs=xattrs)
