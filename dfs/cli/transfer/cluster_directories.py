"""Local directories that belong to the cluster: its mount points, and its nodes' data and run directories.

Uploading one would copy the cluster into itself, and downloading into one would destroy it, so transfers skip them.
"""

import os
from collections.abc import Callable, Iterable
from itertools import accumulate, islice
from pathlib import Path, PurePath, PurePosixPath
from typing import Final

from dfs import paths
from dfs.cli.context import Cli
from dfs.errors import DfsError, LocalError
from dfs.net.sockets import NAME_WAIT_S, is_own_address
from dfs.sync.patterns import Rules
from dfs.system.host import IS_LINUX
lazy from dfs.cli.transfer.runner import Run
lazy from dfs.client import DfsClient
lazy from dfs.mount import device

COMPARED_MAX: Final = 1000  # the number of entries compared to identify a mounted cluster


class _RulesWithExclusions(Rules):
    """Include/exclude rules that always exclude the given directories, in addition to the user's own patterns."""

    def __init__(self, rules: Rules, directories: frozenset[str]) -> None:
        super().__init__()
        self._user_rules = rules
        self._directories = directories

    def __bool__(self) -> bool:
        return True

    def excludes(self, path: str, *, is_directory: bool) -> bool:
        return path in self._directories or self._user_rules.excludes(path, is_directory=is_directory)


def _own_mounts(cli: Cli, resolved: Path, *, with_unresponsive: bool = False) -> list[tuple[Path, str]]:
    """Return the mount point and cluster path of each mount of this cluster that is above, at or below `resolved`."""
    if not IS_LINUX:
        return []
    own = []
    for mount in device.mounts():
        if resolved.is_relative_to(mount.mount_point) or mount.mount_point.is_relative_to(resolved):
            try:
                is_own = mount.may_belong_to(cli.access()[0].cluster) and is_mount_of(
                    cli.client, mount.mount_point, mount.path
                )
            except DfsError, OSError:  # an upload reports the error when it reaches the mount point
                is_own = with_unresponsive
            if is_own:
                own.append((mount.mount_point, mount.path))
    return own


def is_mount_of(client: DfsClient, directory: Path, path: str) -> bool:
    """Return whether a mount belongs to this cluster and not to another one with the same name."""
    with os.scandir(directory) as entries:
        statuses = [(entry.name, entry.stat(follow_symlinks=False)) for entry in islice(entries, COMPARED_MAX)]
    seen = {(paths.from_local(name), status.st_ino, status.st_mtime_ns // 1000) for name, status in statuses}
    known = {(entry.path, entry.inode, entry.mtime_us) for entry in islice(client.list(path), COMPARED_MAX)}
    return seen == known or not seen.isdisjoint(known)


def check_download_target(cli: Cli, local: Path) -> None:
    """Raise `LocalError` if `local` is in a node's data directory."""
    resolved = Path(os.path.realpath(local))
    if enclosing := _node_directories(cli, resolved.is_relative_to, with_run_dir=False):
        raise LocalError(f"{str(local)!r} is in the node data directory {str(enclosing[0])!r}; choose another target")


def download_rules(cli: Cli, remote: str, local: Path, rules: Rules) -> tuple[Rules, list[Path]]:
    """Return `rules` extended to protect the cluster's own directories under `local`, and those directories.

    These are the cluster's mount points and its nodes' data and run directories, which an upload also skips. Raise
    `LocalError` if `local` is in a node's data directory, or is inside the source when accessed through a mount.
    """
    check_download_target(cli, local)
    resolved = Path(os.path.realpath(local))
    own = _own_mounts(cli, resolved, with_unresponsive=True)
    _check_not_nested(own, local, remote, rules, is_upload=False)
    skipped = [*_inside(resolved, (directory for directory, _ in own)), *_node_directories_below(cli, resolved)]
    relative = frozenset(paths.from_local(directory.relative_to(resolved).as_posix()) for directory in skipped)
    return _RulesWithExclusions(rules, relative) if skipped else rules, skipped


def source_in_target(cli: Cli, local: Path, remote: str, *, is_upload: bool) -> str | None:
    """Return the source's path relative to the target if the source lies inside the target, else None.

    This can happen when the directory `local` is on a mount of the same cluster.
    """
    resolved = Path(os.path.realpath(local))
    for directory, path in _own_mounts(cli, resolved):
        if resolved.is_relative_to(directory):
            seen = paths.normalise(paths.from_local(resolved.relative_to(directory)), path)
            source, target = (seen, remote) if is_upload else (remote, seen)
            if source != target and paths.is_below(source, target):
                return source[len(target) :].strip("/")
    return None


def reserved_directories(cli: Cli, local: Path, remote: str, *, is_upload: bool) -> list[PurePath]:
    """Return the directories on the source's side that `sync -L` must not enter through a symbolic link.

    For an upload, these are the cluster's mount points and node directories, except those that contain the source. In
    both directions, they include the target if a mount makes it visible there, because the sync would never end.
    """
    resolved = Path(os.path.realpath(local))
    mounted = _own_mounts(cli, Path(resolved.anchor) if is_upload else resolved)
    if not is_upload:
        above = ((directory, path) for directory, path in mounted if resolved.is_relative_to(directory))
        targets = (PurePosixPath(path, paths.from_local(str(resolved.relative_to(point)))) for point, path in above)
        return [target for target in targets if not PurePosixPath(remote).is_relative_to(target)]
    found = _node_directories(cli, lambda _: True)
    for directory, path in mounted:
        found.append(directory)
        if PurePosixPath(remote).is_relative_to(path):
            found.append(directory / paths.to_local(str(PurePosixPath(remote).relative_to(path))))
    return [directory for directory in found if not resolved.is_relative_to(directory)]


def _check_not_nested(
    mounted: Iterable[tuple[Path, str]], local: Path, remote: str, rules: Rules, *, is_upload: bool
) -> None:
    """Raise `LocalError` if a mount puts the target of a transfer inside its source, unless it is excluded."""
    resolved = Path(os.path.realpath(local))
    for directory, path in mounted:
        if resolved.is_relative_to(directory):
            seen = paths.normalise(paths.from_local(resolved.relative_to(directory)), path)
            source, target = (seen, remote) if is_upload else (remote, seen)
            if source == target or not paths.is_below(target, source):
                continue
            above = accumulate(target[len(source) :].strip("/").split("/"), "{}/{}".format)
            if not any(rules.excludes(directory, is_directory=True) for directory in above):
                raise LocalError(f"{str(local)!r} is {seen!r} in this cluster: {source!r} cannot be copied into itself")


def _node_directories(cli: Cli, matches: Callable[[Path], bool], *, with_run_dir: bool = True) -> list[Path]:
    """Return the existing data directories of this machine's nodes for which `matches` is true."""
    try:
        config = cli.cluster_config()
    except DfsError:
        return []
    nodes = [(server.address, server.data_dirs) for server in config.chunk_servers]
    nodes += [(master.address, (master.data_dir,)) for master in config.masters]
    found: set[Path] = set()
    for address, directories in nodes:
        configured = (config.run_dir, *directories) if with_run_dir else directories
        existing = filter(os.path.lexists, configured)  # `is_dir` raises below an inaccessible directory
        own = [directory for directory in (Path(os.path.realpath(one)) for one in existing) if matches(directory)]
        if own and is_own_address(address, NAME_WAIT_S):  # else these are unrelated directories with the same paths
            found.update(own)
    return sorted(found)


def _node_directories_below(cli: Cli, resolved: Path) -> list[Path]:
    """Return the data and run directories of this machine's nodes that are below `resolved`."""
    return _node_directories(cli, lambda directory: bool(_inside(resolved, [directory])))


def _inside(resolved: Path, directories: Iterable[Path]) -> list[Path]:
    return [directory for directory in directories if directory != resolved and directory.is_relative_to(resolved)]


def upload_rules(run: Run, source: Path, target: str, rules: Rules) -> Rules:
    """Return `rules` extended to exclude the cluster's mount points and node directories below `source`.

    Each excluded directory is reported to the user. Raise `LocalError` if `source` is on a mount and contains the
    target.
    """
    resolved = Path(os.path.realpath(source))
    own = _own_mounts(run.cli, resolved)
    _check_not_nested(own, source, target, rules, is_upload=True)
    mounted, data = _inside(resolved, (directory for directory, _ in own)), _node_directories_below(run.cli, resolved)
    for directory in mounted:
        run.reporter.note(f"{directory}: skipped: the cluster is mounted here")
    if data:
        run.reporter.note(f"{os.path.commonpath(data)}: skipped the data and run directories of the nodes")
    excluded = {paths.from_local(directory.relative_to(resolved).as_posix()) for directory in (*mounted, *data)}
    run.tally.add(skipped=len(excluded))
    return _RulesWithExclusions(rules, frozenset(excluded)) if excluded else rules
