"""The client API for versioned directories and earlier versions."""

from collections.abc import Iterator

from dfs import paths
from dfs.client.calls.versioned_directories import list_roots
from dfs.client.calls.versions import Version
from dfs.client.core import core_of
from dfs.client.namespace import NamespaceCalls
from dfs.client.versioning import lookup
from dfs.client.versioning.locks import LockReport, lock_files
from dfs.client.versioning.removal import Removal
from dfs.client.versioning.report import VersionsReport
from dfs.client.versioning.restore import restore_saved, restore_version
from dfs.client.versioning.sources import read_past
from dfs.client.versioning.tree_restore import TreeRestore, not_restorable
from dfs.errors import InvalidArgument, ReadOnly
from dfs.net import messages as m
from dfs.net.parts import FileStatus, Kind
from dfs.paths import AnyPath


class Versioning:
    """Versioned directories and earlier versions, available as `DfsClient.versioning`.

    The calls for versions do not follow a symbolic link in the last component of a path.
    """

    def __init__(self, client: NamespaceCalls) -> None:
        self._client, self._core = client, core_of(client)

    def set(
        self,
        path: AnyPath,
        state: m.VersioningState | None = None,
        *,
        keep_s: int | None = None,
        keep_count: int | None = None,
        enable_locks: bool = False,
        retention: m.DefaultRetention | None = None,
        bypass: bool = False,
        inode: int = 0,
        allow_compliance_days: int | None = None,
    ) -> m.VersioningStatus:
        """Change the settings of a directory that are not None; raise `Conflict` if its state does not permit that.

        Setting a `retention` enables locks, which cannot be disabled again. Weakening the retention raises
        `NotPermitted` without `bypass`, for which an access key needs the govern right. A nonzero `inode` is a
        precondition.

        `allow_compliance_days` also enables locks. In a cluster with `compliance_consent`, it lets keys without the
        govern right set compliance locks of up to that length; 0 withdraws that consent. Setting it needs the govern
        right.
        """
        path = paths.normalise(path)
        return self._core.change(
            lambda call: m.SetVersioning(
                call, path, state, keep_s, keep_count, enable_locks, retention, bypass, inode, allow_compliance_days
            ),
            m.ListVersioningReply,
        ).entries[0]

    def lock(self, path: AnyPath, retention: m.DefaultRetention | None = None, *, bypass: bool = False) -> LockReport:
        """Lock the current files at and below a path for a period from now, by default that of the directory.

        No lock is weakened. `bypass` permits a change from governance to compliance mode, for which an access key needs
        the govern right. This is not atomic, and can be repeated.
        """
        return lock_files(self._client, self._resolved(path), retention, bypass=bypass)

    def effective(self, path: AnyPath) -> m.VersioningStatus | None:
        """Return the versioned directory at or above a path, which need not exist, or None."""
        return next(list_roots(self._core.ask, paths.normalise(path), is_effective=True), None)

    def list(self, path: AnyPath = "/") -> Iterator[m.VersioningStatus]:
        """Yield the versioned directories at and below a path, sorted by path."""
        yield from list_roots(self._core.ask, paths.normalise(path), is_effective=False)

    def history(self, path: AnyPath, *, recursive: bool = False, after: str = "") -> Iterator[Version]:
        """Yield the file versions and delete markers of a path, newest first, starting after the ID `after`.

        `recursive` adds those of all files below it, sorted by path. The path need not exist, and may be in a snapshot.
        """
        yield from lookup.history(self._client, self._resolved(path), recursive=recursive, after=after)

    def find(self, path: AnyPath, version_id: str | None = None) -> Version:
        """Return the version with a `Version.version_id`, by default the previous content; raise `NotFound`."""
        if version_id is None:
            return lookup.previous(self._client, paths.normalise(path))
        return lookup.with_id(self._client, paths.normalise(path), version_id)

    def restore(self, version: Version, *, target: AnyPath | None = None, force: bool = False) -> FileStatus:
        """Copy a version to its path or to `target`, with its attributes and modification time. Parents are created.

        If the path has an entry that is not kept as a version, `force` moves that to the trash; without it, raise
        `AlreadyExists`. A directory is never replaced. A trash entry whose own path is vacant is undeleted.
        """
        return restore_version(self._client, version, self._target(target or version.path), force=force)

    def restore_at(
        self, path: AnyPath, at_ms: int, *, target: AnyPath | None = None, force: bool = False, dry_run: bool = False
    ) -> VersionsReport:
        """Restore a file or a directory as it was at a time. `target` and `force` are as in `restore`.

        The result is exact if the report has no `failures` and no `snapshot`. Without `target`, entries that were added
        later are deleted, provided that they are kept as versions. This is not atomic, and can be repeated. `dry_run`
        only reports.

        A path that is not versioned is restored from the current file, the trash or a snapshot, if one of them has its
        content of that time, and otherwise from the last snapshot up to that time. Raise `NotFound` if there is none,
        and `Conflict` if the current file was modified between that snapshot and that time.
        """
        client, source, place = self._client, self._resolved(path), self._target(target or path)
        entry = lookup.entry_at(client, source)
        is_directory = entry is not None and entry.kind is Kind.DIRECTORY
        is_versioned = paths.split_snapshot(source) or lookup.root_of(client, source)
        if is_versioned or not is_directory:
            past = read_past(client, source, at_ms)
            if past.entries if is_versioned else past.uses_trash or past.is_exact_file:
                return TreeRestore(client, past, place, force=force, dry_run=dry_run).run()
            if is_versioned:
                raise not_restorable(past)
        elif source == place:
            raise InvalidArgument(
                f"{paths.shown(source)} is not versioned; `dfs snapshot restore` rolls a directory back to a snapshot"
            )
        version = lookup.at_time(client, paths.normalise(path), at_ms)
        return restore_saved(client, version, place, force=force, dry_run=dry_run)

    def remove(
        self, path: AnyPath, version_id: str | None = None, *, skip_trash: bool = False, bypass: bool = False
    ) -> VersionsReport:
        """Delete one file version or delete marker, or without an ID all old ones at and below a path, oldest first.

        Versions go to the trash unless `skip_trash` is set. Each locked one is a `NotPermitted` among the `failures`.
        `bypass` overrides the governance mode, for which an access key needs the govern right.
        """
        removal = Removal(self._client, skip_trash=skip_trash, bypass=bypass)
        if version_id is not None:
            return removal.of_one(paths.normalise(path), version_id)
        report = removal.of_old(self._resolved(path))
        if not report.removed_count and not report.failures:
            self._client.lstat(paths.normalise(path))  # raises `NotFound` for a mistyped path
        return report

    def _resolved(self, path: AnyPath) -> str:
        return lookup.resolved(self._client, paths.normalise(path))

    def _target(self, path: AnyPath) -> str:
        if paths.split_snapshot(target := self._resolved(path)):
            raise ReadOnly(f"{paths.shown(target)} is in a snapshot, which is read-only; restore to another path")
        return target
