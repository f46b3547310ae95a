"""What the data directories of several nodes show before a start: a missing disk, or a new cluster."""

import os
from collections.abc import Iterable
from pathlib import Path

from dfs.chunk.storage import identity
from dfs.config import ClusterConfig, MasterConfig
from dfs.runtime.data_mounts import find_unmounted, refuse_unmounted


def refuse_missing_disks(config: ClusterConfig, names: Iterable[str]) -> None:
    """Raise `ConfigError` if one of the named nodes would refuse to start without its disk."""
    unmounted: dict[Path, Path] = {}
    for node in (config.nodes[name] for name in names):
        if isinstance(node, MasterConfig):
            unmounted |= find_unmounted([node.data_dir])
        elif not identity.can_start_without(found := find_unmounted(node.data_dirs), node.data_dirs):
            unmounted |= found
    refuse_unmounted(unmounted)


def refuse_missing_run_files(config: ClusterConfig) -> None:
    """Raise `ConfigError` if `run_dir` or the secret would be created below the mount point of a missing disk."""
    directories = [master.data_dir for master in config.masters]
    directories += (path for server in config.chunk_servers for path in server.data_dirs)
    files = [Path(os.path.realpath(path)) for path in (config.run_dir, config.secret_file)]
    unmounted = find_unmounted(directories).items()
    refuse_unmounted({path: point for path, point in unmounted if any(it.is_relative_to(point) for it in files)})


def has_node_data(config: ClusterConfig) -> bool:
    """Return whether any node has left its state on this machine."""
    paths = [master.data_dir / "raft" for master in config.masters]
    paths += (path / identity.IDENTITY_FILE for server in config.chunk_servers for path in server.data_dirs)
    return any(map(os.path.lexists, paths))
