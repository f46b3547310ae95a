"""Folders of this machine that are the cluster itself: whoever copies one of them into the cluster never ends."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable
from itertools import accumulate, islice
from pathlib import Path
from typing import TYPE_CHECKING, Final

from dfs import paths
from dfs.cli.context import Cli
from dfs.cli.exit_codes import LocalError
from dfs.errors import DfsError
from dfs.net.sockets import NAME_WAIT_S, is_own_address
from dfs.sync.patterns import Rules

if TYPE_CHECKING:
    from dfs.cli.transfer.runner import Run
    from dfs.client import DfsClient

COMPARED_MAX: Final = 1000  # names of a folder that tell two clusters apart


class _Without(Rules):
    """Other rules, and some directories that take no part whatever those say."""

    def __init__(self, rules: Rules, directories: frozenset[str]) -> None:
        super().__init__()
        self._others = rules
        self._directories = directories

    def __bool__(self) -> bool:
        return True

    def leaves_out(self, path: str, *, is_directory: bool) -> bool:
        return path in self._directories or self._others.leaves_out(path, is_directory=is_directory)


def _own_mounts(cli: Cli, place: Path, *, with_unresponsive: bool = False) -> list[tuple[Path, str]]:
    """Return the mount point and cluster path of each mount of this cluster that is above, at or below `place`."""
    from dfs.mount.device import mounts

    own = []
    for mount in mounts():
        if place.is_relative_to(mount.folder) or mount.folder.is_relative_to(place):
            try:
                is_own = mount.may_belong_to(cli.access()[0].cluster) and shows(cli.client, mount.folder, mount.path)
            except (DfsError, OSError):  # an upload reports the error when it reaches the mount point
                is_own = with_unresponsive
            if is_own:
                own.append((mount.folder, mount.path))
    return own


def shows(client: DfsClient, folder: Path, path: str) -> bool:
    """Whether a mounted folder shows this cluster, and not another one of the same name."""
    with os.scandir(folder) as entries:
        facts = [(entry.name, entry.stat(follow_symlinks=False)) for entry in islice(entries, COMPARED_MAX)]
    seen = {(name, fact.st_ino, fact.st_mtime_ns // 1000) for name, fact in facts}
    known = {(entry.path, entry.inode, entry.mtime_us) for entry in islice(client.list(path), COMPARED_MAX)}
    return seen == known or not seen.isdisjoint(known)


def check_download_target(cli: Cli, local: Path) -> None:
    """Raise `LocalError` if `local` is in a node's data directory."""
    place = Path(os.path.realpath(local))
    if enclosing := _node_directories(cli, place.is_relative_to, with_run_dir=False):
        raise LocalError(f"{str(local)!r} is in the node data directory {str(enclosing[0])!r}; choose another target")


def download_rules(cli: Cli, remote: str, local: Path, rules: Rules) -> tuple[Rules, list[Path]]:
    """Return `rules` extended to exclude the directories that an upload of `local` skips, and those directories.

    Raise `LocalError` if `local` is in a node's data directory, or in the source as seen through a mount.
    """
    check_download_target(cli, local)
    place = Path(os.path.realpath(local))
    own = _own_mounts(cli, place, with_unresponsive=True)
    _check_apart(own, local, remote, rules, is_storing=False)
    skipped = [*_inside(place, (folder for folder, _ in own)), *_data_folders(cli, place)]
    relative = frozenset(str(folder.relative_to(place)) for folder in skipped)
    return _Without(rules, relative) if skipped else rules, skipped


def source_in_target(cli: Cli, local: Path, remote: str, *, is_storing: bool) -> str | None:
    """Return the path of the source relative to the target, if `local` is on a mount and the target contains it."""
    place = Path(os.path.realpath(local))
    for folder, path in _own_mounts(cli, place):
        if place.is_relative_to(folder):
            seen = paths.normalise(str(place.relative_to(folder)), path)
            source, target = (seen, remote) if is_storing else (remote, seen)
            if source != target and paths.is_below(source, target):
                return source[len(target) :].strip("/")
    return None


def _check_apart(
    mounted: Iterable[tuple[Path, str]], local: Path, remote: str, rules: Rules, *, is_storing: bool
) -> None:
    """Raise `LocalError` when the target of a transfer lies in its source, and takes part."""
    place = Path(os.path.realpath(local))
    for folder, path in mounted:
        if place.is_relative_to(folder):
            seen = paths.normalise(str(place.relative_to(folder)), path)
            source, target = (seen, remote) if is_storing else (remote, seen)
            if source == target or not paths.is_below(target, source):
                continue
            above = accumulate(target[len(source) :].strip("/").split("/"), "{}/{}".format)
            if not any(rules.leaves_out(directory, is_directory=True) for directory in above):
                raise LocalError(f"{str(local)!r} is {seen!r} of this cluster: {source!r} cannot be copied into itself")


def _node_directories(cli: Cli, matches: Callable[[Path], bool], *, with_run_dir: bool = True) -> list[Path]:
    """Return the existing data directories of this machine's nodes for which `matches` is true."""
    try:
        config = cli.cluster_config()
    except DfsError:
        return []
    nodes = [(server.address, server.data_dirs) for server in config.chunk_servers]
    nodes += [(master.address, (master.data_dir,)) for master in config.masters]
    found: set[Path] = set()
    for address, folders in nodes:
        configured = (config.run_dir, *folders) if with_run_dir else folders
        there = filter(os.path.lexists, configured)  # `is_dir` raises below an inaccessible directory
        own = [folder for folder in (Path(os.path.realpath(one)) for one in there) if matches(folder)]
        if own and is_own_address(address, NAME_WAIT_S):  # else these are unrelated directories with the same paths
            found.update(own)
    return sorted(found)


def _data_folders(cli: Cli, place: Path) -> list[Path]:
    """Return the data and run directories of this machine's nodes that are below `place`."""
    return _node_directories(cli, lambda folder: bool(_inside(place, [folder])))


def _inside(place: Path, folders: Iterable[Path]) -> list[Path]:
    return [folder for folder in folders if folder != place and folder.is_relative_to(place)]


def without_cluster(run: Run, source: Path, target: str, rules: Rules) -> Rules:
    """Return the rules for a local tree: folders in it that are the cluster itself, or hold its data, take no part.

    Raise `LocalError` when it is to be stored in itself, seen in a mounted folder.
    """
    place = Path(os.path.realpath(source))
    own = _own_mounts(run.cli, place)
    _check_apart(own, source, target, rules, is_storing=True)
    mounted, data = _inside(place, (folder for folder, _ in own)), _data_folders(run.cli, place)
    for folder in mounted:
        run.skip(f"{folder}: the cluster itself, which is mounted there, is not stored")
    if data:
        run.skip(f"{os.path.commonpath(data)}: what the cluster keeps there is not stored")
    left_out = {str(folder.relative_to(place)) for folder in (*mounted, *data)}
    run.tally.add(skipped=len(left_out))
    return _Without(rules, frozenset(left_out)) if left_out else rules
