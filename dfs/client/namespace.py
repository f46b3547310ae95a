"""The namespace methods of `DfsClient`: listings, directories, renames, hard links and the trash."""

import contextlib
import math
import time
from collections.abc import Callable, Iterable, Iterator

import msgspec

from dfs import paths
from dfs.client.calls.attributes import creator, normalized_status
from dfs.client.calls.grants import is_above_grants
from dfs.client.calls.locks import LockCalls
from dfs.client.calls.trees import TreeCalls
from dfs.client.core import Core
from dfs.client.rpc.paging import paged
from dfs.errors import (
    AccessDenied,
    AlreadyExists,
    DfsError,
    InvalidName,
    LinkLoop,
    NotADirectory,
    NotFound,
)
from dfs.net import messages as m
from dfs.net.grants import Grants, KeyGrant
from dfs.net.parts import FileFailure, FileStatus, Kind, NewAttributes, TrashEntry
from dfs.paths import AnyPath
from dfs.rules.feature_level import LEVEL_UNDELETE_BATCHES
lazy from dfs.client.calls.undelete import undelete
lazy from dfs.client.calls.versions import Version, find_versions
lazy from dfs.client.watch.polling import Watcher
lazy from dfs.client.watch.table import WatchEvent


class NamespaceCalls(LockCalls, TreeCalls):
    """The methods of `DfsClient` that need only the masters and transfer no file content."""

    def __init__(self, core: Core) -> None:
        super().__init__(core.masters, core.calls, core.timeout_s)
        self._core, self._look, self._stale_ms = core, core.look, core.stale_ms
        self._last_stat: tuple[str, Kind | None, float] = "", None, 0.0  # path, kind and time of the last `stat`

    def close(self) -> None:
        """Flush open appenders, release all locks and close all connections. Later calls fail."""
        self._core.close(self._locks)

    def grants(self) -> Grants:
        """Return the current grants of the client's access key. The cluster secret has all rights in `/`."""
        if self._core.access.uses_key:
            return self._ask(m.GetKey(), m.KeyReply).key.grants
        return Grants([KeyGrant(paths.ROOT, sum(m.KeyRights))], shows_ancestors=False)

    # --- listings -----------------------------------------------------------------------------------

    def stat(self, path: AnyPath, *, with_xattrs: bool = False) -> FileStatus:
        """Return the status of a file or directory, following symbolic links; raise `NotFound` if it is missing.

        Every status has the extended attributes named `system.*`. `with_xattrs` adds the others, of the same version.
        """
        path = paths.normalise(path)
        try:
            reply = self._look(m.Stat(path, self._stale_ms, False, with_xattrs), m.StatReply)
        except NotFound:
            self._last_stat = path, None, time.monotonic()
            raise
        self._last_stat = path, reply.status.kind, time.monotonic()
        if reply.is_open:
            return normalized_status(
                msgspec.structs.replace(self._core.download.status(path), xattrs=reply.status.xattrs), path
            )
        return normalized_status(reply.status, path)

    def exists(self, path: AnyPath) -> bool:
        """Return whether `path` exists, following symbolic links."""
        try:
            self.stat(path)
        except NotFound, NotADirectory, LinkLoop:
            return False
        return True

    def realpath(self, path: AnyPath) -> str:
        """Return the path of an existing entry with all symbolic links resolved."""
        return self._ask(m.Stat(paths.normalise(path)), m.StatReply).status.path

    def list(
        self, path: AnyPath, *, after: str = "", limit: int | None = None, with_xattrs: bool = False
    ) -> Iterator[FileStatus]:
        """Yield the entries of a directory, sorted by name. The `path` of each entry is its name only.

        The listing starts after the name `after` and has at most `limit` entries. It is fetched in pages, so it is not
        atomic. `with_xattrs` is as in `stat`.
        """
        path, left = paths.normalise(path), math.inf if limit is None else limit
        while left > 0:
            count = int(min(left, m.LIST_LIMIT_MAX))
            reply = self._look(m.ListDirectory(path, after, count, self._stale_ms, with_xattrs), m.ListDirectoryReply)
            entries = reply.entries
            yield from entries
            if not reply.has_more or not entries:
                return
            left, after = left - len(entries), entries[-1].path

    def walk(self, path: AnyPath) -> Iterator[tuple[str, FileStatus]]:
        """Yield (full path, status) for everything below a directory, excluding the directory itself.

        The order is depth first and sorted by name, with each directory before its contents. Entries deleted during the
        walk may be omitted. If `path` is a file, yield only that file.
        """
        root, has_begun = self.stat(path), False
        if root.kind is Kind.FILE:
            yield root.path, root
            return
        request = m.ListTree(root.path, "", m.LIST_LIMIT_MAX, self._stale_ms)
        try:
            for page in paged(self._look, request, m.ListDirectoryReply):
                has_begun = True
                for entry in page.entries:
                    full = paths.join(root.path, entry.path)
                    yield full, msgspec.structs.replace(entry, path=full)
        except NotFound, NotADirectory:
            if not has_begun:
                raise

    def list_directories(self, path: AnyPath, start: str = "") -> m.ListDirectoriesReply:
        """Return one page of a recursive listing of `path`, in the compact columnar form that `dfs sync` uses.

        `start` is the relative path at which the page begins; pass the `next` field of the previous page.
        """
        message = m.ListDirectories(paths.normalise(path), start, self._stale_ms)
        return self._look(message, m.ListDirectoriesReply)

    def watch(
        self,
        path: AnyPath,
        *,
        initial: bool = False,
        settle_s: float = 0.0,
        on_outage: Callable[[DfsError], None] | None = None,
    ) -> Iterator[WatchEvent]:
        """Return an endless iterator of the files below a directory that change after this call, like `dfs watch`.

        Each outage calls `on_outage` once. If the directory disappears, its files are reported as removed, and then
        `NotFound` is raised.
        """
        return Watcher(self._core, paths.normalise(path), initial=initial, settle_s=settle_s).events(on_outage)

    # --- namespace changes ----------------------------------------------------------------------------

    def make_directory(
        self, path: AnyPath, *, parents: bool = False, attributes: NewAttributes | None = None
    ) -> FileStatus:
        """Create a directory. With `parents`, also create missing parents and accept an existing directory."""
        path, new = paths.normalise(path), self._core.new_attributes(attributes)
        try:
            return self._change(lambda call: m.MakeDirectory(call, path, parents, new), m.StatReply).status
        except AlreadyExists:
            with contextlib.suppress(NotFound, NotADirectory, LinkLoop, InvalidName, AccessDenied):
                if parents and (status := self.stat(path)).kind is Kind.DIRECTORY:  # a symbolic link to a directory
                    return status
            raise
        except AccessDenied as error:
            if not is_above_grants(error) or not self.exists(path):
                raise
            if parents:
                return self.stat(path)
            raise AlreadyExists(f"{paths.shown(path)} already exists").about(path) from None

    def remove_directory(self, path: AnyPath) -> None:
        """Remove an empty directory. `undelete` restores it, unless it was empty for less than two seconds."""
        path = paths.normalise(path)
        self._change(lambda call: m.RemoveDirectory(call, path), m.Done)

    def delete(
        self, path: AnyPath, *, recursive: bool = False, skip_trash: bool = False, version: int = 0, yields_to: str = ""
    ) -> m.DeleteReply:
        """Move a file, or with `recursive` a directory tree, to the trash. `skip_trash` bypasses the trash.

        Snapshots and versioned directories keep their versions. If a file has other hard links, the trash
        gets a separate copy of it. A nonzero `version` is a precondition: raise `Conflict` if the file has a different
        version. On a full cluster, the entry expires early for writes of the access key named `yields_to`, which needs
        the cluster secret.
        """
        path = paths.normalise(path)
        return self._change(
            lambda call: m.Delete(call, path, recursive, skip_trash, 0, version, yields_to), m.DeleteReply
        )

    def rename(
        self,
        source: AnyPath,
        target: AnyPath,
        *,
        overwrite: bool = False,
        version: int = 0,
        target_version: int = 0,
    ) -> FileStatus:
        """Rename `source` to the full path `target` atomically.

        With `overwrite`, a file replaces an existing file, and a directory replaces an empty directory. Nonzero
        `version` and `target_version` are preconditions on the source and on the replaced file: raise `Conflict` if
        either differs. If both paths are hard links to one file, nothing changes, as with rename(2).
        """
        source, target = paths.normalise(source), paths.normalise(target)
        return self._change(
            lambda call: m.Rename(call, source, target, overwrite, 0, version, target_version), m.StatReply
        ).status

    def link(self, src: AnyPath, dst: AnyPath, *, follow_symlinks: bool = True, overwrite: bool = False) -> FileStatus:
        """Create `dst` as a hard link to the file `src`, as `os.link` does, and return its status.

        With `overwrite`, an existing file `dst` is replaced atomically. Raise `LimitExceeded` beyond 1,000 links,
        and `ReadOnly` if `src` is in a snapshot.
        """
        source, target = paths.normalise(src), paths.normalise(dst)
        return self._change(
            lambda call: m.Link(call, source, target, overwrite, not follow_symlinks), m.StatReply
        ).status

    def copy(
        self,
        source: AnyPath,
        target: AnyPath,
        *,
        recursive: bool = False,
        overwrite: bool = False,
        preserve: bool = False,
    ) -> FileStatus:
        """Copy a file, or with `recursive` a directory tree. No data is transferred: the copy shares the chunks.

        The copy appears atomically. A tree of more than 25,000 entries is read in steps, so its copy can include
        changes that are made meanwhile; copy from a snapshot to avoid that.

        With `preserve`, as with `cp -a`, the copy keeps the modification times and the hard links within `source`, and
        inherits no group or ACL. The restrictions of an access key still apply.
        """
        source, target = paths.normalise(source), paths.normalise(target)
        return self._copy(source, target, recursive=recursive, overwrite=overwrite, preserve=preserve)

    def touch(self, path: AnyPath, *, mtime_ms: int = 0, no_create: bool = False) -> FileStatus:
        """Set the modification time (0: the current time). Create a missing file unless `no_create` is set."""
        path, new = paths.normalise(path), creator()
        return self._change(lambda call: m.Touch(call, path, mtime_ms, no_create, new), m.StatReply).status

    def versions(
        self, path: AnyPath, *, with_trash: bool = True, with_absent: bool = False, with_history: bool = False
    ) -> Iterator[Version]:
        """Yield the versions of a path in the trash and in the snapshots of it and of its ancestors, newest first.

        The path need not exist. Symbolic links are followed, but renames are not. A file that has not changed has a
        version in each snapshot. `with_absent` adds the snapshots that lack the path, without a status. An access key
        needs the list right, and gets nothing from the snapshots above its grants.

        `with_history` adds the file versions and delete markers of a versioned directory, including the current file,
        and omits the trash entries that duplicate them. A symbolic link in the last component is then not followed.
        """
        yield from find_versions(
            self._ask,
            paths.normalise(path),
            self.grants(),
            with_trash=with_trash,
            with_absent=with_absent,
            with_history=with_history,
        )

    # --- trash --------------------------------------------------------------------------------------------

    def undelete(
        self,
        path: AnyPath,
        *,
        trash_id: int = 0,
        on_entry: Callable[[TrashEntry], None] | None = None,
        below: bool | None = None,
    ) -> FileStatus:
        """Restore the entry deleted from `path`, by default the newest; raise `NotFound` or `AlreadyExists`.

        If `path` has no trash entry or exists again, restore the entries below it instead: the newest one of each
        missing path, calling `on_entry` after each. With `below`, do so even if `path` has an older entry of its own.
        `below` is true by default if there is an `on_entry`. With `trash_id`, `path` may lie inside that entry.
        """
        path = paths.normalise(path)
        one, many = self._undelete_entry, self._undelete_entries
        return undelete(path, trash_id, one, self._trash_since, self.stat, on_entry, below=below, restore_many=many)

    def _trash_since(self, path: str) -> Iterable[TrashEntry]:
        """Return the trash from the newest entry of `path` on, or nothing if that entry is a file."""
        own = self._ask(m.ListTrash(newest_of=path), m.ListTrashReply).entries
        if own and own[-1].kind is Kind.FILE:
            return ()
        return self._trash_after(own[-1].trash_id if own else 0)

    def _undelete_entry(self, path: str, trash_id: int) -> FileStatus:
        return self._change(lambda call: m.Undelete(call, path, trash_id), m.StatReply).status

    def _undelete_entries(self, entries: Iterable[TrashEntry]) -> tuple[FileFailure, ...] | None:
        if not self._core.has_feature_level(LEVEL_UNDELETE_BATCHES):
            return None
        batch = tuple(m.UndeletedEntry(entry.path, entry.trash_id) for entry in entries)
        return self._change(lambda call: m.UndeleteMany(call, batch), m.CommitManyReply).failures

    def list_trash(self) -> Iterator[TrashEntry]:
        """Yield the trash entries, oldest first."""
        yield from self._trash_after(0)

    def _trash_after(self, after: int) -> Iterator[TrashEntry]:
        for reply in paged(self._ask, m.ListTrash(after), m.ListTrashReply):
            yield from reply.entries

    def empty_trash(self, trash_id: int = 0) -> m.EmptyTrashReply:
        """Delete one trash entry, or all if `trash_id` is 0; return their count and total size.

        The size includes data that snapshots or copies still hold, and that is therefore not freed.
        """
        count = size = 0
        while True:
            reply = self._change(lambda call: m.EmptyTrash(call, trash_id), m.EmptyTrashReply)
            count, size = count + reply.entry_count, size + reply.size
            if not reply.has_more or not reply.entry_count:
                return m.EmptyTrashReply(count, size, reply.has_more)
