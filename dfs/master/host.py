"""What a master needs from its machine besides the log and the clock. The cluster simulation supplies its own."""

from collections.abc import Callable, Iterable
from contextlib import AbstractAsyncContextManager
from typing import NamedTuple

from dfs.master.children import Child, fork_state, start_worker
from dfs.master.connections import Connections
from dfs.master.leadership import Leadership
from dfs.net.security.auth import ClusterKey

type ChildBlock = AbstractAsyncContextManager[Child]


class Host(NamedTuple):
    """Connections to other nodes, and child processes (dfs.master.children)."""

    connections: Connections
    fork_state: Callable[[Leadership | None, Callable[[], Iterable[bytes]]], ChildBlock]
    start_worker: Callable[[Leadership, str], ChildBlock]


def this_host(key: ClusterKey) -> Host:
    return Host(Connections(key), fork_state, start_worker)
