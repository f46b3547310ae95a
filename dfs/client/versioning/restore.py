"""Restore one version from a history, the trash or a snapshot."""

from __future__ import annotations

from stat import S_ISREG

from dfs import paths
from dfs.client.calls.versions import Version
from dfs.client.namespace import NamespaceCalls, core_of
from dfs.client.versioning.lookup import entry_at, root_of
from dfs.errors import AlreadyExists, InvalidArgument, Unsupported
from dfs.feature_level import LEVEL_INODES, LEVEL_PRESERVING_COPIES
from dfs.net import messages as m
from dfs.net.parts import FileStatus, Kind
from dfs.paths import shown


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
        client.make_directory(paths.parent(target), parents=True)
    else:
        check_replaceable(current, is_kept=keeps_versions(root_of(client, target)), force=force)
        if not (overwrite := is_regular and S_ISREG(current.mode)):
            client.delete(target)  # a copy would write through a symbolic link
    preserve = core_of(client).has_feature_level(LEVEL_PRESERVING_COPIES)
    return client.copy(source, target, recursive=not is_regular, overwrite=overwrite, preserve=preserve)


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
