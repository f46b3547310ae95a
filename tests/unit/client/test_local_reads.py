"""Tests that local replicas are released at the thread limit, after cleanup errors and after a fork."""

import os
import threading
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from dfs.client.local_files import SharedFd
from dfs.client.plan import ServerHealth, located_in
from dfs.client.read import local_replicas as local_reads
from dfs.client.read.chunks import ReplicaReader
from dfs.client.read.extent_table import ExtentTable
from dfs.client.read.local_replicas import LocalReplica, LocalReplicas, drop_files
from dfs.client.read.open_file import DfsFile
from dfs.client.rpc.connections import ChannelPool
from dfs.errors import ChunkCorrupt
from dfs.net.messages import STORE_SIZE_MAX, LocateReply, OpenReplica, OpenReplicaReply
from dfs.net.parts import FileStatus, Kind, LocatedExtent, ServerInfo
from dfs.net.security.auth import ClusterKey
from dfs.rules.checksum import block_checksums, crc32c
from dfs.rules.ids import ChunkHandle, ServerId
from dfs.testing.cluster import wait_until
from tests.support.forks import is_refused_in_a_child

WAIT_S = 60.0
KEY = ClusterKey.from_secret(b"k" * 32, "test")
DATA = os.urandom(STORE_SIZE_MAX + 1)
SERVER = ServerInfo(ServerId(b"s" * 16), "c1", "127.0.0.1:1", "", is_alive=True)
EXTENT = LocatedExtent(ChunkHandle(b"h" * 16), 0, len(DATA), len(DATA), crc32c(DATA), b"token", (0,))


@pytest.fixture
def local(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[LocalReplicas]:
    """A replica cache whose server passes its only replica without a socket."""
    path = tmp_path / "replica"
    path.write_bytes(DATA)

    def asked(_: LocalReplicas, __: ServerInfo, ___: OpenReplica) -> tuple[OpenReplicaReply, int]:
        reply = OpenReplicaReply(len(DATA), crc32c(DATA), block_checksums(memoryview(DATA)))
        return reply, os.open(path, os.O_RDONLY)

    monkeypatch.setattr(local_reads, "WATCH_S", 0.01)
    monkeypatch.setattr(local_reads, "READ_FLAGS", 0)
    monkeypatch.setattr(LocalReplicas, "_ask", asked)
    replicas = LocalReplicas(KEY)
    yield replicas
    replicas.close()


def test_empty_read_on_cache_miss_is_not_corruption(
    local: LocalReplicas, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """Linux 5.9 and 5.10 return 0 on a cache miss with RWF_NOWAIT. A real end of file still means corruption."""
    monkeypatch.setattr("dfs.client.read.local_replicas.read_with_flags", lambda *_arguments: 0)
    replica, buffer = found(local), memoryview(bytearray(len(DATA)))
    assert not replica.read(0, buffer)
    assert not replica.is_damaged
    (tmp_path / "replica").write_bytes(b"")
    with pytest.raises(ChunkCorrupt):
        replica.read(0, buffer)


@pytest.fixture
def no_threads(monkeypatch: pytest.MonkeyPatch) -> None:
    def refused(_: threading.Thread) -> None:
        raise RuntimeError("can't start new thread")

    monkeypatch.setattr(threading.Thread, "start", refused)


def found(local: LocalReplicas) -> LocalReplica:
    replica = local.find(SERVER, EXTENT)
    assert replica is not None
    return replica


def is_closed(fd: int) -> bool:
    try:
        os.fstat(fd)
    except OSError:
        return True
    return False


def test_replica_is_not_cached_at_thread_limit(
    local: LocalReplicas, no_threads: None, monkeypatch: pytest.MonkeyPatch
) -> None:
    buffer = memoryview(bytearray(len(DATA)))
    assert found(local).read(0, buffer)
    assert buffer == DATA
    assert not local.holders(), "no thread would ever close it"
    monkeypatch.undo()


def test_cleanup_starts_once_threads_are_available(local: LocalReplicas, monkeypatch: pytest.MonkeyPatch) -> None:
    start = threading.Thread.start
    refusals = [RuntimeError("can't start new thread")]

    def refused(thread: threading.Thread) -> None:
        if refusals:
            raise refusals.pop()
        start(thread)

    monkeypatch.setattr(threading.Thread, "start", refused)
    monkeypatch.setattr(LocalReplicas, "_open_channels", lambda _: {SERVER.server_id})  # the server is running
    found(local)
    assert not local.holders()
    found(local)
    assert local.holders() == {SERVER.server_id}
    monkeypatch.setattr(local_reads, "IDLE_S", 0.0)
    wait_until(lambda: not local.holders(), WAIT_S, "the descriptors are closed")


def test_deleted_file_is_closed_at_thread_limit(no_threads: None, tmp_path: Path) -> None:
    path = tmp_path / "file"
    path.touch()
    fd = os.open(path, os.O_RDONLY)
    files = [SharedFd(fd)]
    path.unlink()
    drop_files(files)
    assert is_closed(fd)


def test_cleanup_continues_after_an_error(local: LocalReplicas, monkeypatch: pytest.MonkeyPatch) -> None:
    open_doors: Callable[[LocalReplicas], set[ServerId]] = LocalReplicas._open_channels
    bugs = [ZeroDivisionError()]

    def looked(replicas: LocalReplicas) -> set[ServerId]:
        if bugs:
            raise bugs.pop()
        return open_doors(replicas)

    monkeypatch.setattr(LocalReplicas, "_open_channels", looked)
    found(local)
    monkeypatch.setattr(local_reads, "IDLE_S", 0.0)
    wait_until(lambda: not local.holders(), WAIT_S, "the descriptors are closed")
    assert not bugs


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_an_open_file_is_not_shared_with_a_forked_child(local: LocalReplicas) -> None:
    """The child must not wait for a lock that another thread held at the fork."""
    status = FileStatus("/f", Kind.FILE, len(DATA), len(DATA), 0, 1, 1, 1, 1)
    reader = ReplicaReader(ChannelPool(KEY), ServerHealth(), local, WAIT_S)
    table = ExtentTable(
        located_in(LocateReply(status, 0, (EXTENT,), (SERVER,), False)), lambda *_: pytest.fail("one page is all")
    )
    file = DfsFile(
        status,
        table,
        reader,
        sealed_size=len(DATA),
        stream=lambda _start, _end: pytest.fail("no stream"),
        relocate=lambda _plan, _deadline: pytest.fail("nothing has moved"),
        parallel=1,
    )
    assert file.read_at(5, 5) == DATA[5:10]
    with local._lock, table._lock, reader._lock:
        assert is_refused_in_a_child(
            (lambda: file.read_at(5, 5), lambda: file.read(5), lambda: reader.local_replica(EXTENT, (SERVER,))),
            (file.close,),
            wait_s=WAIT_S,
        )
    assert file.read_at(5, 5) == DATA[5:10]
