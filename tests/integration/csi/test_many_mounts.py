"""1,000 mounts share the driver's access key. Their request handlers run without FUSE, against real daemons.

A mount polls the change feed and renews its lease only while it writes. Continuous polls of all mounts would need two
cores of their own, and after a failover, 250 concurrent handshakes in one process can time out on its interpreter lock.
"""

import multiprocessing
import os
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from dfs.client import ClusterAccess, DfsClient
from dfs.csi.node_key import key_text
from dfs.mount import feed, grants
from dfs.mount.fuse import protocol as k
from dfs.mount.remote import lease
from dfs.net.blocking.unix_stream import port_name
from dfs.runtime.descriptor_limit import raise_descriptor_limit
from dfs.testing.cluster import ClusterUnderTest
from tests.support.credentials import key_access
from tests.support.csi.driver import ROOT
from tests.support.mount.counting import FEED_TIMEOUT_S, NEVER_S
from tests.support.mount.machine import MANUAL_FEED, Machine

pytestmark = pytest.mark.full

MOUNTS, PROCESSES = 1000, 4
FILE_SIZE = 70_000  # too large to be stored on the masters

_mounts: list[Machine] = []  # of this process


def start(key_file: Path, count: int) -> None:
    raise_descriptor_limit(4096)
    feed.TIMEOUT_S, lease.RENEW_S = FEED_TIMEOUT_S, NEVER_S
    grants.POLL_S = NEVER_S  # a mount without a thread for the change feed would fetch its key every second
    access = ClusterAccess.from_key_file(key_file)
    cluster: Any = SimpleNamespace(access=lambda: access)
    with DfsClient(access) as client:
        for _ in range(count):
            client.make_directory(path := f"{ROOT}/{os.getpid()}-{len(_mounts)}")
            _mounts.append(Machine(cluster, path=path, features=MANUAL_FEED))


def write_and_read(name: str) -> None:
    with ThreadPoolExecutor(8) as threads:
        polls = []
        for mount in _mounts:
            mount.filesystem._feed.poll()  # the first poll of a leader returns at once
            polls.append(threads.submit(mount.filesystem._feed.poll))
            data = os.urandom(FILE_SIZE)
            handle = mount.open_retrying(mount.put(name, data))
            assert mount.ask(k.Read(handle, 0, FILE_SIZE)) == data
            mount.filesystem._lease.renew()
            mount.close(handle)
        for poll in polls:
            poll.result()


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[ClusterUnderTest]:
    settings = {"replication": "1", "election_timeout_min": "2 s", "election_timeout_max": "4 s"}
    with ClusterUnderTest(tmp_path, masters=3, chunk_servers=1, settings=settings) as running:
        running.wait_settled()
        yield running


@pytest.fixture
def in_each_process(cluster: ClusterUnderTest) -> Iterator[Callable[..., list[Any]]]:
    """Yield a function that calls its first argument in all processes. They end before the cluster does."""
    with ExitStack() as stack:
        context = multiprocessing.get_context("spawn")
        pools = [stack.enter_context(context.Pool(1)) for _ in range(PROCESSES)]
        yield lambda call, *arguments: [
            result.get() for result in [pool.apply_async(call, arguments) for pool in pools]
        ]


def connection_count(address: str) -> int:
    """Return the number of established connections to an IPv4 port of this machine, and to its Unix socket."""
    port = f":{int(address.rpartition(':')[2]):04X}"
    rows = (line.split() for line in Path("/proc/net/tcp").read_text().splitlines())
    tcp = {remote for _, local, remote, state, *_ in rows if local.endswith(port) and state == "01"}
    name = port_name(address).replace("\0", "@")
    unix = (line.split() for line in Path("/proc/net/unix").read_text(errors="replace").splitlines())
    return len(tcp) + sum(row[-1] == name and row[5] == "03" for row in unix)


@pytest.mark.timeout(900)
def test_1000_mounts_keep_their_connections_and_leave_room_for_other_clients(cluster, in_each_process, tmp_path):
    key_file = tmp_path / "key"
    key_file.touch(0o600)
    with cluster.client() as admin:
        key_file.write_text(key_text(admin, ROOT))
    in_each_process(start, key_file, MOUNTS // PROCESSES)

    def use_all(name: str) -> None:
        in_each_process(write_and_read, name)
        for access in (ClusterAccess.from_key_file(key_file), key_access(cluster), cluster.access):
            with DfsClient(access) as client:
                client.put(data := os.urandom(FILE_SIZE), f"{ROOT}/{name}", overwrite=True)
                assert client.read_file(f"{ROOT}/{name}")[1] == data
        # No connection was evicted. A mount has a second one to the leader if its poll has overlapped another request.
        assert connection_count(cluster.config.master(cluster.leader()).address) >= 1.5 * MOUNTS
        assert connection_count(cluster.config.chunk_servers[0].address) >= MOUNTS

    use_all("before")
    cluster.kill(cluster.leader())
    use_all("after")
    in_each_process(start, key_file, 1)
