"""Restore one version from a history, the trash or a snapshot."""

from collections.abc import Iterator
from contextlib import contextmanager
from stat import S_ISREG

from dfs import paths
from dfs.client.calls.versions import Version
from dfs.client.core import core_of
from dfs.client.namespace import NamespaceCalls
from dfs.client.versioning.directories import make_parents
from dfs.client.versioning.lookup import entry_at
from dfs.client.versioning.replacement import Replacer, copy_exactly
from dfs.client.versioning.report import RestoreStep, VersionsReport
from dfs.errors import InvalidArgument, QuotaExceeded, Unsupported
from dfs.net.parts import FileStatus, Kind
from dfs.paths import shown
from dfs.rules.feature_level import LEVEL_TRASHED_DIRECTORIES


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
    if current is None and entry is not None and version.path == target:
        # A copy of a part of the entry would block the undelete of the rest.
        can_undelete = entry.path == target or core_of(client).has_feature_level(LEVEL_TRASHED_DIRECTORIES)
        if can_undelete:
            return client.undelete(target, trash_id=entry.trash_id)
    source = _source(version)
    is_regular = S_ISREG(client.lstat(source).mode)  # fails before anything has changed
    if current is None:
        make_parents(client, target, version.path, version.version_id, version.time_ms)
        return copy_exactly(client, source, target, is_regular=is_regular)
    replacer = Replacer(client, target, {source}, force=force)
    replacer.check(current)
    return replacer.replace(current, source, is_regular=is_regular)


def restore_saved(
    client: NamespaceCalls, version: Version, target: str, *, force: bool, dry_run: bool
) -> VersionsReport:
    """Restore a path of a snapshot as a whole."""
    if dry_run and (current := entry_at(client, target)) is not None:
        Replacer(client, target, (), force=force).check(current)
    status = version.status if dry_run else restore_version(client, version, target, force=force)
    count = status.file_count if status is not None and status.kind is Kind.DIRECTORY else 1
    return VersionsReport(count, snapshot=version.snapshot, steps=[RestoreStep("restore", target, version.version_id)])


def _source(version: Version) -> str:
    """Return the path from which a version is copied. In the trash, only a file has one."""
    status, entry = version.status, version.trash_entry
    if entry is None:
        if status is None:
            raise InvalidArgument(f"the snapshot does not contain {shown(version.path)}")
        return status.path
    if status is None or status.kind is Kind.DIRECTORY:
        raise Unsupported(
            f"trash entry {entry.trash_id} can only return as a whole to {shown(entry.path)}, which must not exist; "
            "use `dfs undelete`"
        )
    return paths.at_inode(status.inode)
