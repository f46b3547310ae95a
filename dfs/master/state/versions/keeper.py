"""The changes of histories and stamps. Commands are validated beforehand, so no change here fails.

A version is a copy of the file's record, not the moved file. Otherwise an open descriptor of a deleted file could
change it, and the trash would lose the directories and symbolic links of a deleted tree.
"""

from collections.abc import Collection, Iterator
from contextlib import contextmanager
from typing import Final, NamedTuple

from msgspec.structs import replace

from dfs.errors import DirectoryNotEmpty
from dfs.master.state.content import extents
from dfs.master.state.tree.detached import components
from dfs.master.state.tree.namespace import Namespace, ResolvedPath
from dfs.master.state.tree.nodes import Directory, File, Node, node_below, stored_size_of
from dfs.master.state.versions import rule
from dfs.master.state.versions.history import Name, as_regular, stamp_in
from dfs.master.state.versions.roots import RootTable, history_of, settings_of
from dfs.master.state.versions.rule import Effect
from dfs.master.state.versions.spans import NO_ORIGIN, NameOrigin, origin_in, with_origin
from dfs.master.state.versions.timeline import Timelines
from dfs.net.attributes import FILE_MODE, plain, with_stamp
from dfs.net.messages import VersioningSettings, VersioningState
from dfs.net.stamps import HISTORY, NULL_ID, SETTLE_US, UNLOCKED, Stamp, VersionLock, Written, entry_name, stored_stamp
from dfs.paths import basename, is_below, parent, shown
from dfs.rules.upload_names import UPLOADS

MARKER: Final = plain(FILE_MODE, 0, 0, 1)  # the attributes of a delete marker, besides its stamp


class Keeper(NamedTuple):
    """Keeps versions at the time `now_us`. `trash_ms` is the state clock, or 0 if the trash is disabled."""

    namespace: Namespace
    roots: RootTable
    now_us: int
    trash_ms: int
    draft: bytes = b""  # the digest of the command's `CallId.draft`

    @property
    def timelines(self) -> Timelines:
        return Timelines(self.namespace, self.roots, self.now_us)

    def node(self, path: str) -> Node | None:
        return node_below(self.namespace.root, components(path))

    def name(self, path: str) -> Name:
        return Name(self.namespace.root).below(components(path))

    def settings(self, root: str | None) -> VersioningSettings:
        return settings_of(None if root is None else history_of(self.node(root)))

    def locate_old(self, path: str, version_id: str) -> ResolvedPath:
        """Resolve the place of a version in the history, for writing."""
        return self.namespace.force(f"{self.roots.in_history(path)}/{entry_name(version_id)}", parents=True)

    def past(self, path: str) -> Name:
        """Return only the old versions of a versioned path, which takes less than half the time of `name`."""
        found = self.node(self.roots.in_history(path))
        return Name(None, found if isinstance(found, Directory) else None)

    # --- the old content of a name

    def would_keep(self, path: str, file: File, effect: Effect) -> bool:
        root = self.roots.governing(path) if file.attributes.is_regular else None
        if root is None:
            return False
        origin = origin_in(file.attributes) if self.namespace.has_timelines else NO_ORIGIN
        settings, paused, draft = self.settings(root), self.has_paused(file), rule.draft_of(origin, self.draft)
        return rule.is_kept(effect, stamp_in(file), file.size, settings, self.now_us, paused=paused, draft=draft)

    def has_paused(self, file: File) -> bool:
        return rule.has_paused(stamp_in(file), file.ctime_us, self.now_us)

    def kept_by_records(self, resolved: ResolvedPath) -> int:
        """Return the stored bytes that sealing a new tail may keep. The file can have settled by then."""
        if not self.roots or not isinstance(file := resolved.node, File):
            return 0
        later, names = self._replace(now_us=self.now_us + SETTLE_US), (resolved, *resolved.aliases)
        return stored_size_of(file) if any(later.would_keep(it.path, file, Effect.APPEND) for it in names) else 0

    def copy_to_keep(self, path: str, node: Node | None, effect: Effect) -> File | None:
        """Return a copy of a node that `path` loses, if the rule keeps it. The caller must `keep` or release it."""
        if isinstance(node, File) and self.would_keep(path, node, effect):
            return self.namespace.sharing.clone_file(node)
        return None

    def keep(self, path: str, copy: File | None) -> None:
        """Add the result of `copy_to_keep` to the history."""
        if copy is None:
            return
        name, stamp = self.past(path), self.timelines.stamp_to_store(path, copy)
        # A file that was changed while its directory was mirrored has no stamp, although it has older versions.
        is_null = stamp.is_null and name.find_old(NULL_ID) is None
        stamp = stamp._replace(time_us=time_after(name, stamp.time_us), is_null=is_null, is_marker=False)
        copy.inode, copy.link_count, copy.attributes = 0, 1, with_stamp(copy.attributes, stamp)
        self.namespace.link(self.locate_old(path, stamp.version_id), copy, self.now_us)

    def displace(self, path: str, node: Node | None) -> None:
        """Keep the file that leaves a name as a whole, or record that it is not kept."""
        if (file := as_regular(node)) is None:
            return
        if (copy := self.copy_to_keep(path, file, Effect.PUT)) is None:
            self.timelines.record_unkept(path, file.attributes)
        self.keep(path, copy)

    def record_absence(self, path: str, since_us: int = 0) -> None:
        """Add a delete marker if a name has no file now, but its history says that it has."""
        if self.roots.governing(path) and not as_regular((name := self.name(path)).live):
            newest = name.newest_old()
            if newest is not None and not newest.is_marker:
                self.add_marker(path, since_us)

    def add_marker(self, path: str, since_us: int = 0) -> Stamp:
        stamp = self._next_stamp([path], [self.settings(self.roots.above(path))])
        stamp = stamp._replace(is_marker=True, since_us=since_us)
        marker = File(0, 0, self.now_us, self.now_us, with_stamp(MARKER, stamp), 0, extents.EMPTY)
        self.namespace.create_file(self.locate_old(path, stamp.version_id), marker, self.now_us)
        return stamp

    def remove_old(self, path: str, version_id: str, *, skip_trash: bool, is_live_stamped: bool = True) -> None:
        """Delete a version of the history. It goes to the trash under its original path."""
        file = self.take_old(path, version_id)
        self.timelines.record_removal(path, file, is_live_stamped=is_live_stamped)
        self.timelines.prune(path)
        if skip_trash or not self.trash_ms or stamp_in(file).is_marker:
            self.namespace.sharing.release(file)
        else:
            self.namespace.trash.hide(self.namespace.add_to_trash(path, file, self.trash_ms))

    def take_old(self, path: str, version_id: str) -> File:
        """Unlink a version. The caller must then prune its name."""
        file = self.namespace.unlink(self.locate_old(path, version_id), self.now_us)
        assert isinstance(file, File), "a version is a directory"
        return file

    # --- the new content of a name

    def stamp(
        self,
        path: str,
        written: Written,
        changed: Collection[str],
        lock: VersionLock = UNLOCKED,
        since_us: int = 0,
        origin: NameOrigin = NO_ORIGIN,
    ) -> None:
        """Make the file that has arrived at `path` a new version, or remove its stamp if it has no versioned name.

        Before `LEVEL_VERSIONED_LINKS`, hard links share the stamp. Those that are not at or below the `changed` paths
        then first keep their version.
        """
        if (file := as_regular(self.node(path))) is None:
            return
        old = stored_stamp(file.attributes.xattrs)
        is_shared = file.link_count > 1 and not self.namespace.sharing.stamps_names
        links = self.namespace.paths_of(file.inode) if is_shared else [path]
        roots = {name: root for name in links if (root := self.roots.governing(name))}  # by versioned name
        if path not in roots:
            if not roots and old is not None:
                self.set_stamp(self.namespace.force(path, with_aliases=is_shared), None, NO_ORIGIN)
            return
        if len(roots) > 1 and old is not None and old.time_us >= time_after(self.past(path), self.now_us):
            return  # this command has stamped it under another name
        for name in roots:
            if name not in changed and not any(is_below(name, one) for one in changed):
                self.keep(name, self.copy_to_keep(name, file, Effect.PUT))
        settings = [self.settings(root) for root in roots.values()]
        if not lock.mode:
            lock = replace(self._strongest_default_lock(settings), is_held=lock.is_held)
        stamp = self._next_stamp(roots, settings)._replace(written=written, lock=lock, since_us=since_us)
        self.set_stamp(self.namespace.force(path, with_aliases=is_shared), stamp, origin)

    def _strongest_default_lock(self, settings: Collection[VersioningSettings]) -> VersionLock:
        defaults = [rule.default_lock(it.retention, self.now_us // 1000) for it in settings]
        return max(defaults, key=lambda lock: (lock.mode, lock.until_ms))

    def set_stamp(self, resolved: ResolvedPath, stamp: Stamp | None, origin: NameOrigin | None = None) -> None:
        node = resolved.node
        assert node is not None, "the path does not exist"
        node.attributes = with_stamp(node.attributes, stamp)
        if origin is not None and self.namespace.has_timelines:
            node.attributes = with_origin(node.attributes, origin)
        if self.namespace.sharing.stamps_names:
            self.namespace.changes.append((0, "", node.inode))
        else:
            self.namespace.changed(resolved)

    def _next_stamp(self, paths: Collection[str], settings: Collection[VersioningSettings]) -> Stamp:
        """Return a stamp that follows all versions of these names. A new version `null` replaces the previous one."""
        time_us = max([time_after(self.past(path), self.now_us) for path in paths])
        if any(it.state is not VersioningState.SUSPENDED for it in settings):
            return Stamp(time_us)
        nulls = {path: null for path in paths if (null := self.past(path).find_old(NULL_ID)) is not None}
        if any(stamp_in(null).lock.is_active(self.now_us // 1000) for null in nulls.values()):
            return Stamp(time_us)  # it was locked through a hard link in another directory
        for path in nulls:
            self.remove_old(path, NULL_ID, skip_trash=False, is_live_stamped=False)
        return Stamp(time_us, is_null=True)

    # --- the removal of versioned directories

    def require_removable(self, path: str, verb: str) -> None:
        """Raise `DirectoryNotEmpty` if a versioned directory at or below `path` has any version, current or old."""
        for root in self.roots.below(path) if isinstance(self.node(path), Directory) else ():
            directory = self.node(root)
            assert isinstance(directory, Directory), "a file is versioned"
            uploads = directory.entries.get(UPLOADS)
            if not self.roots[root] and directory.file_count > getattr(uploads, "file_count", 0):
                raise DirectoryNotEmpty(
                    f"{shown(path)} cannot be {verb}, because the versioned directory {shown(root)} has files or old "
                    "versions; remove its files, and then their versions with `dfs versions rm`"
                )

    def forget_roots(self, path: str, removed: Directory) -> None:
        """End the versioning at and below a directory that has left `path` for the trash or the unlinked list."""
        for root in [parent(path)] if basename(path) == HISTORY else self.roots.below(path):
            self.roots.pop(root, None)
            history = history_of(node_below(removed, components(root)[len(components(path)) :]))
            if history is not None and (place := self.namespace.path_of(history.inode)):
                self.namespace.discard(self.namespace.force(place), self.now_us)

    # --- snapshot restore (dfs.master.state.tree.restore.Versions)

    def governs(self, path: str) -> bool:
        return self.roots.governing(path) is not None

    def is_fixed(self, path: str) -> bool:
        return any(not self.roots[root] for root in self.roots.below(path))

    def keeps_history(self, directory: str) -> bool:
        return any(root != directory or not self.roots[root] for root in self.roots.overlapping(directory))

    @contextmanager
    def replacing(self, path: str, old: Node | None) -> Iterator[None]:
        self.displace(path, old)
        yield
        if self.roots and isinstance(old, Directory):
            self.forget_roots(path, old)
        if self.namespace.has_versions and basename(path) == HISTORY and isinstance(self.node(path), Directory):
            self.roots[parent(path)] = True  # until the restore is complete, so that its files keep their stamps
        elif self.roots.governing(path):
            self.record_absence(path)
            self.stamp(path, Written.WHOLE, [path])


def time_after(name: Name, time_us: int) -> int:
    """Return `time_us`, or a later time if the name has an old version that is not older."""
    newest = name.newest_old()
    return time_us if newest is None else max(time_us, newest.time_us + 1)
