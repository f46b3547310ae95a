"""Appends to a file that the mount treats as a log."""

import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from dfs.client import ClusterAccess, DfsClient
from dfs.errors import LimitExceeded
from dfs.master.access import limits
from dfs.master.state.access import authorization
from dfs.mount.commit.appenders import EXTENTS_MIN
from dfs.mount.fuse import protocol as k
from dfs.net import messages as m
from tests.support.credentials import use_keys
from tests.support.in_process.cluster import MemoryCluster
from tests.support.mount.daemon import Server
from tests.support.mount.machine import Machine

pytestmark = pytest.mark.long

CHUNK_SIZE = 64 * 1024


@pytest.mark.parametrize("size", [CHUNK_SIZE // 4, CHUNK_SIZE // 4 + 1])
def test_append_may_exceed_the_record_limit_of_small_chunks(tmp_path: Path, size: int) -> None:
    with MemoryCluster(tmp_path, chunk_size=CHUNK_SIZE) as cluster, cluster.client() as client:
        for _ in range(EXTENTS_MIN):
            client.append(b"line\n", "/lines")
        machine = Machine(cluster)
        try:
            node = machine.put("log", b"")
            client.concat("/log", ["/lines"])
            handle = machine.open(node, os.O_WRONLY | os.O_APPEND)
            machine.write(handle, b"x" * size)
            machine.close(handle)
        finally:
            machine.end()
        assert client.read_file("/log")[1] == b"line\n" * EXTENTS_MIN + b"x" * size


@pytest.fixture
def crowded(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[MemoryCluster]:
    """A cluster with the logs `first` and `second`, whose clients use a key that may have one open tail."""
    use_keys(monkeypatch)
    for module in (authorization, limits):
        monkeypatch.setattr(module, "KEY_TAILS_MAX", 1)
    with MemoryCluster(tmp_path) as cluster, cluster.client() as client:
        for _ in range(EXTENTS_MIN):
            client.append(b"line\n", "/first")
            client.append(b"line\n", "/second")
        yield cluster


def open_log(mount: Server, name: str) -> int:
    return int.from_bytes(mount.ask(k.Open(os.O_WRONLY | os.O_APPEND), mount.node(name))[:8], "little")


def test_logs_beyond_the_limit_of_open_tails_get_ordinary_appends(crowded: MemoryCluster) -> None:
    mount, opened = Server(crowded), []
    ask = mount.client.tap.ask

    def counting(message, *arguments, **options):
        if isinstance(message, m.OpenTail):
            opened.append(message)
        return ask(message, *arguments, **options)

    mount.client.tap.ask = counting
    handles = [open_log(mount, name) for name in ("first", "second")]
    for handle in handles * 3:
        mount.write(handle, b"more\n")
        mount.ask(k.Fsync(handle))
    assert len(opened) == 2, "the first log keeps its tail, and the second one does not ask for each append"
    mount.filesystem.close()
    for path in ("/first", "/second"):
        assert mount.client.read_file(path)[1] == b"line\n" * EXTENTS_MIN + b"more\n" * 3
    mount.client.close()


@pytest.mark.parametrize("step", range(1, 12))
def test_a_successor_stores_an_append_without_tail_once(crowded: MemoryCluster, monkeypatch, step: int) -> None:
    with crowded.client() as client, client.appender("/first") as appender:
        appender.append(b"more\n").result()
        mount = Server(crowded)
        handle = open_log(mount, "second")
        mount.write(handle, b"more\n")
        mount.dies(monkeypatch, step, k.Flush(handle))
        client.append(b"seals the tail, so that the successor could get one", "/first")
        mount = mount.successor()
        mount.filesystem.close()
        mount.client.close()
        assert client.read_file("/second")[1] == b"line\n" * EXTENTS_MIN + b"more\n"


def test_a_refused_tail_takes_no_room_on_the_chunk_servers(crowded: MemoryCluster, monkeypatch) -> None:
    monkeypatch.setattr("dfs.chunk.tails.service.TAILS_MAX", 2)
    with crowded.client() as client, DfsClient(ClusterAccess.from_config(crowded.config), timeout_s=5) as other:
        for _ in range(2):  # the second appender joins the tail
            with client.appender("/first") as appender:
                appender.append(b"more\n").result()
        for _ in range(5):
            with pytest.raises(LimitExceeded), client.appender("/second") as appender:
                appender.append(b"more\n").result()
        with other.appender("/second") as appender:
            appender.append(b"more\n").result()
