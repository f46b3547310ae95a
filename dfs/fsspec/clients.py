"""One client for each cluster and process, shared by all file systems that name the same: fsspec makes one per thread.

What says which cluster is meant travels to other processes; the secret never does, only the name of its file.
"""

from __future__ import annotations

import os
import threading
from pathlib import Path
from typing import NamedTuple

from dfs.client import ClusterAccess, DfsClient
from dfs.client.rpc.connections import fork_count
from dfs.errors import InvalidArgument

_lock = threading.Lock()
_clients: dict[tuple[int, ClusterOptions], DfsClient] = {}  # by the count of forks: each process has its own


class ClusterOptions(NamedTuple):
    """Which cluster: that of the file `config`, or of `masters` with `cluster` and `secret_file`, else the one that the
    command line uses."""

    config: str | None = None
    masters: tuple[str, ...] = ()
    cluster: str | None = None
    secret_file: str | None = None
    timeout_s: float | None = None
    replication: int | None = None

    def connect(self) -> DfsClient:
        """Return a client of its own."""
        if not self.masters:
            return DfsClient.connect(self.config, timeout_s=self.timeout_s, replication=self.replication)
        if not self.cluster or not self.secret_file:
            raise InvalidArgument(
                "`masters` need `cluster` and `secret_file` beside them; or name a cluster.ini: `config`"
            )
        access = ClusterAccess(self.cluster, self.masters, Path(self.secret_file).expanduser())
        return DfsClient(access, timeout_s=self.timeout_s or 30.0, replication=self.replication or 0)


def shared_client(options: ClusterOptions) -> DfsClient:
    """Return this process's client."""
    key = fork_count(), options
    found = _clients.get(key)
    if found is None:
        with _lock:
            found = _clients.get(key)
            if found is None:
                found = _clients[key] = options.connect()
    return found


def close_clients() -> None:
    """Close all clients of this process; file systems make new ones when they need them."""
    with _lock:
        for key in [key for key in _clients if key[0] == fork_count()]:
            _clients.pop(key).close()


def _forked() -> None:
    """Another thread may have held the lock at the fork."""
    global _lock  # noqa: PLW0603
    _lock = threading.Lock()


os.register_at_fork(after_in_child=_forked)
