"""Run the library's fault tests with an access key as well as with the cluster secret.

A test on a `MemoryCluster` runs twice if it is marked `both_credentials`. On a real cluster, where a fault takes
seconds, one fault serves the two clients of `both_clients`.
"""

import os
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from weakref import WeakKeyDictionary

import pytest

from dfs.client import ClusterAccess, DfsClient
from dfs.testing.cluster import WAIT_S, ClusterUnderTest
from tests.support.in_process.cluster import MemoryCluster

CREDENTIALS = ("secret", "key")
both_credentials = pytest.mark.usefixtures("credential")  # the fixture is in tests/conftest.py

_keys = WeakKeyDictionary[MemoryCluster | ClusterUnderTest, ClusterAccess]()


def key_access(cluster: MemoryCluster | ClusterUnderTest) -> ClusterAccess:
    """Return a key with all rights on the root directory. The first call creates it, and needs a leader."""
    if cluster not in _keys:
        secret = ClusterAccess.from_config(cluster.config)
        with DfsClient(secret, timeout_s=WAIT_S) as admin:
            key = admin.keys.create(f"test-{os.urandom(4).hex()}", "/", "read,list,append,write")
            _keys[cluster] = ClusterAccess(secret.cluster, secret.masters, key=admin.keys.key_file(key).key)
    return _keys[cluster]


def use_keys(patch: pytest.MonkeyPatch) -> None:
    """Make `MemoryCluster.client` and `MemoryCluster.access` use an access key."""

    def enter(cluster: MemoryCluster) -> MemoryCluster:
        key_access(cluster)  # before the test stops the masters
        return cluster

    patch.setattr(MemoryCluster, "access", key_access)
    patch.setattr(MemoryCluster, "__enter__", enter)


def client_with(credential: str, cluster: ClusterUnderTest, timeout_s: float | None = None) -> DfsClient:
    """Return a new client with one of `CREDENTIALS`."""
    if credential == "secret":
        return cluster.client(timeout_s=timeout_s)
    return DfsClient(key_access(cluster), timeout_s=timeout_s or cluster.config.client_timeout_s)


@contextmanager
def both_clients(cluster: ClusterUnderTest, timeout_s: float | None = None) -> Iterator[dict[str, DfsClient]]:
    """Yield a client for each of `CREDENTIALS`."""
    with client_with("secret", cluster, timeout_s) as secret, client_with("key", cluster, timeout_s) as key:
        yield {"secret": secret, "key": key}


def side_by_side(
    cluster: ClusterUnderTest, work: Callable[[str, DfsClient], None], timeout_s: float | None = None
) -> None:
    """Run `work(credential, client)` concurrently for both credentials, and raise the first error."""
    with both_clients(cluster, timeout_s) as clients, ThreadPoolExecutor(len(clients)) as executor:
        list(executor.map(work, clients, clients.values()))


def client_with_key(admin: DfsClient, name: str, rights: str = "read,list,write") -> DfsClient:
    found = admin.keys.key_file(admin.keys.create(name, f"/{name}", rights))
    return DfsClient(ClusterAccess(found.key.cluster, found.masters, key=found.key, root=found.root))
