"""One shared client per cluster and process. fsspec creates a file system instance per thread.

A pickled file system contains the connection options. They include the path of the secret file or key file, never a
secret.
"""

import threading
from pathlib import Path
from typing import NamedTuple

from dfs.client import ClusterAccess, DfsClient
from dfs.client.rpc.connections import fork_count
from dfs.errors import InvalidArgument
from dfs.system.host import after_fork

_lock = threading.Lock()
_clients: dict[tuple[int, ClusterOptions], DfsClient] = {}  # keyed by fork count, so a child gets new clients


class ClusterOptions(NamedTuple):
    """Connection options: `key_file`, `config`, or `masters`, `cluster` and `secret_file`. Default: as the CLI."""

    config: str | None = None
    masters: tuple[str, ...] = ()
    cluster: str | None = None
    secret_file: str | None = None
    timeout_s: float | None = None
    replication: int | None = None
    key_file: str | None = None

    def connect(self) -> DfsClient:
        """Return a new client."""
        if not self.masters:
            return DfsClient.connect(
                self.config, timeout_s=self.timeout_s, replication=self.replication, key_file=self.key_file
            )
        if self.key_file is not None:
            raise InvalidArgument("`key_file` and `masters` exclude each other; a key file lists the masters")
        if not self.cluster or not self.secret_file:
            raise InvalidArgument(
                "`masters` requires `cluster` and `secret_file`; alternatively, set `config` to a cluster.ini"
            )
        access = ClusterAccess(self.cluster, self.masters, Path(self.secret_file).expanduser())
        return DfsClient(access, timeout_s=self.timeout_s or 30.0, replication=self.replication or 0)


def shared_client(options: ClusterOptions) -> DfsClient:
    """Return this process's client for the options, and create it on first use."""
    key = fork_count(), options
    found = _clients.get(key)
    if found is None:
        with _lock:
            found = _clients.get(key)
            if found is None:
                found = _clients[key] = options.connect()
    return found


def close_clients() -> None:
    """Close all clients of this process. File systems reconnect on their next use."""
    with _lock:
        for key in [key for key in _clients if key[0] == fork_count()]:
            _clients.pop(key).close()


def _reset_lock_after_fork() -> None:
    """Replace the lock, which another thread may have held at the time of the fork."""
    global _lock  # noqa: PLW0603
    _lock = threading.Lock()


after_fork(_reset_lock_after_fork)
