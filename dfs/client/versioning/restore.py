"""Restore one version from a history, the trash or a snapshot."""

from collections.abc import Iterator
from contextlib import contextmanager
from stat import S_ISREG

from dfs import paths
from dfs.client.calls.versions import Version
from dfs.client.namespace import NamespaceCalls, core_of
from dfs.client.versioning.lookup import entry_at, root_of
from dfs.client.versioning.report import RestoreStep, VersionsReport
from dfs.errors import AlreadyExists, InvalidArgument, QuotaExceeded, Unsupported
from dfs.net import messages as m
from dfs.net.parts import FileStatus, Kind, NewAttributes
from dfs.paths import shown
from dfs.rules.feature_level import LEVEL_INODES, LEVEL_PRESERVING_COPIES


def keeps_versions(root: m.VersioningStatus | None) -> bool:
    """Whether a regular file that is replaced or deleted below this directory stays as a version."""
    return root is not None and root.settings.state is m.VersioningState.ENABLED and not root.is_mirrored


def check_replaceable(entry: FileStatus, *, is_kept: bool, force: bool) -> None:
    """Raise `AlreadyExists` unless a restore may replace an entry. `is_kept` is the result of `keeps_versions`."""
    if entry.kind is Kind.DIRECTORY:
        raise AlreadyExists(f"{shown(entry.path)} is an existing directory; rename it, or restore to another path")
    if not force and not (is_kept and S_ISREG(entry.mode)):
        what = "is a symbolic link" if entry.link else "exists"
        raise AlreadyExists(
            f"{shown(entry.path)} {what}, and would not be kept as a version; restore to another path (--to), or "
            "replace it (-f)"
        )


def make_missing(client: NamespaceCalls, path: str) -> int:
    """Create a directory and its missing parents; return their number. They may have been private, so they are."""
    if entry_at(client, path) is not None:
        return 0
    count = make_missing(client, paths.parent(path))
    client.make_directory(path, parents=True, attributes=NewAttributes(mode=0o700))
    return count + 1


@contextmanager
def advising_on_quotas() -> Iterator[None]:
    """Replace the masters' advice to delete old versions, which are what a restore needs."""
    try:
        yield
    except QuotaExceeded as error:
        raise QuotaExceeded(
            f"the restore is incomplete: a quota on {shown(error.details.get('directory', paths.ROOT))} has no room "
            "for the restored copies. Have an administrator raise it with `dfs quota set`, and repeat the restore",
            **error.details,
        ) from None


@advising_on_quotas()
def restore_version(client: NamespaceCalls, version: Version, target: str, *, force: bool) -> FileStatus:
    if version.is_marker:
        raise InvalidArgument(f"version {version.version_id} of {shown(version.path)} is a delete marker")
    current, entry = entry_at(client, target), version.trash_entry
    if current is not None and version.is_latest and target == version.path:
        return current
    if current is None and entry is not None and entry.path == version.path == target:
        return client.undelete(target, trash_id=entry.trash_id)
    source = _source(client, version)
    is_regular = S_ISREG(client.lstat(source).mode)  # fails before anything has changed
    overwrite = False
    if current is None:
        make_missing(client, paths.parent(target))
    else:
        check_replaceable(current, is_kept=keeps_versions(root_of(client, target)), force=force)
        if not (overwrite := is_regular and S_ISREG(current.mode)):
            client.delete(target)  # a copy would write through a symbolic link
    preserve = core_of(client).has_feature_level(LEVEL_PRESERVING_COPIES)
    return client.copy(source, target, recursive=not is_regular, overwrite=overwrite, preserve=preserve)


def restore_saved(
    client: NamespaceCalls, version: Version, target: str, *, force: bool, dry_run: bool
) -> VersionsReport:
    """Restore a path of a snapshot as a whole."""
    if dry_run and (current := entry_at(client, target)) is not None:
        check_replaceable(current, is_kept=keeps_versions(root_of(client, target)), force=force)
    status = version.status if dry_run else restore_version(client, version, target, force=force)
    count = status.file_count if status is not None and status.kind is Kind.DIRECTORY else 1
    return VersionsReport(count, snapshot=version.snapshot, steps=[RestoreStep("restore", target, version.version_id)])


def _source(client: NamespaceCalls, version: Version) -> str:
    """Return the path from which a version is copied. In the trash, only a file has one."""
    status, entry = version.status, version.trash_entry
    if entry is None:
        if status is None:
            raise InvalidArgument(f"the snapshot does not contain {shown(version.path)}")
        return status.path
    if status is None or status.kind is Kind.DIRECTORY or not core_of(client).has_feature_level(LEVEL_INODES):
        raise Unsupported(
            f"trash entry {entry.trash_id} can only return as a whole to {shown(entry.path)}, which must not exist; "
            "use `dfs undelete`"
        )
    return paths.at_inode(status.inode)
