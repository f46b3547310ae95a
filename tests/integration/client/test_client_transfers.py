"""Put and get preserve data when chunk servers fail. Uses an in-memory cluster on real sockets."""

import io
import itertools
import os
import random
import threading
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from dfs.client import DfsClient, ReadRules
from dfs.client.read import chunks as chunk_reads
from dfs.client.write import chunks as chunk_writes
from dfs.client.write import upload
from dfs.errors import (
    AlreadyExists,
    ChainBroken,
    ChunkCorrupt,
    ChunkNotFound,
    Conflict,
    IsADirectory,
    LocalFileError,
    NotFound,
)
from dfs.master.state.queries.files import extent_window
from dfs.net.blocking import channel as blocking
from dfs.net.blocking.channel import Channel
from dfs.net.messages import Locate, LocateReply, Message, encode
from dfs.net.parts import FileStatus
from dfs.rules.checksum import BLOCK_SIZE, crc32c
from dfs.rules.ids import ChunkHandle
from dfs.testing.cluster import wait_until
from dfs.testing.replicas import put
from tests.support.credentials import both_credentials
from tests.support.in_process.cluster import MemoryChunkServer, MemoryCluster

pytestmark = pytest.mark.long

CHUNK = 256 * 1024
SIZES = [0, 1, BLOCK_SIZE, CHUNK - 1, CHUNK, CHUNK + 1, 5 * CHUNK + 12_345]


@pytest.fixture(scope="module")
def shared(tmp_path_factory: pytest.TempPathFactory) -> Iterator[MemoryCluster]:
    """A cluster shared by the tests that inject no faults."""
    with MemoryCluster(tmp_path_factory.mktemp("cluster"), chunk_size=CHUNK) as running:
        yield running


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[MemoryCluster]:
    directory = tmp_path / "cluster"
    directory.mkdir()
    with MemoryCluster(directory, chunk_servers=4, chunk_size=CHUNK) as running:
        yield running


@pytest.fixture
def client(cluster: MemoryCluster) -> Iterator[DfsClient]:
    with cluster.client() as found:
        yield found


@pytest.fixture
def quick_stalls(monkeypatch: pytest.MonkeyPatch) -> None:
    """Shorten the stall timeouts, but only to seconds: healthy servers on a busy machine must meet them too."""
    monkeypatch.setattr(chunk_reads, "READ_STALL_S", 1.0)
    monkeypatch.setattr(chunk_writes, "WRITE_STALL_S", 2.0)
    monkeypatch.setattr(chunk_writes, "FINISH_TIMEOUT_S", 2.0)


def test_small_put_costs_one_commit_and_one_message_per_replica(
    shared: MemoryCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    top = "/row"
    sent: list[str] = []

    def recording(message: Message) -> bytes:
        if threading.current_thread() is threading.main_thread():
            sent.append(type(message).__name__)
        return encode(message)

    with shared.client() as client:
        client.put(io.BytesIO(b"first"), f"{top}/first", parents=True)
        client.put(io.BytesIO(b"second"), f"{top}/second")
        monkeypatch.setattr(blocking, "encode", recording)
        for number in range(100):
            client.put(io.BytesIO(b"%d" % number), f"{top}/{number}")
        monkeypatch.undo()
        assert all(fetched(client, f"{top}/{number}") == b"%d" % number for number in range(0, 100, 9))
    assert (sent.count("CommitFile"), sent.count("StoreChunk")) == (100, 300)
    assert sent.count("Allocate") < 8
    assert len(sent) == 400 + sent.count("Allocate")


def content(size: int) -> bytes:
    return random.Random(size).randbytes(size)


def source_file(directory: Path, data: bytes) -> Path:
    path = directory / "source"
    path.write_bytes(data)
    return path


def fetched(client: DfsClient, path: str) -> bytes:
    return b"".join(client.read(path))


def located(cluster: MemoryCluster, path: str) -> list[tuple[ChunkHandle, list[MemoryChunkServer]]]:
    """Return each chunk of a file with the servers that the chunk map lists for it."""
    state = cluster.masters[0].state
    found = []
    for extent in extent_window(state.parts, path, 0, 1000, 0).extents:
        chunk = state.parts.chunks.view(extent.handle)
        assert chunk is not None
        servers = [server for server in cluster.chunk_servers if server.store.server_id in chunk.servers]
        found.append((extent.handle, servers))
    return found


class Pipe(io.RawIOBase):
    """A pipe-like stream: not seekable, with short reads of random size."""

    def __init__(self, data: bytes) -> None:
        self._data = data
        self._rng = random.Random(len(data))

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: memoryview) -> int:  # type: ignore[override]
        count = min(len(buffer), len(self._data), self._rng.randint(1, 100_000))
        buffer[:count] = self._data[:count]
        self._data = self._data[count:]
        return count


# --- round trips ---------------------------------------------------------------------------------------------


@pytest.mark.parametrize("size", SIZES)
def test_file_round_trips(shared: MemoryCluster, tmp_path: Path, size: int) -> None:
    data = content(size)
    stored: list[int] = []
    got: list[int] = []
    with shared.client() as client:
        status = client.put(source_file(tmp_path, data), f"/file-{size}", progress=stored.append)
        assert (status.size, status.extent_count) == (size, -(-size // CHUNK))
        assert client.get(f"/file-{size}", tmp_path / "target", progress=got.append) == status
        assert (tmp_path / "target").read_bytes() == data
        assert sum(stored) == sum(got) == size
        assert fetched(client, f"/file-{size}") == data
        assert client.checksum(f"/file-{size}").value == f"{crc32c(data):08x}"


@pytest.mark.parametrize("size", [*SIZES, 7 * 1024 * 1024])
def test_stream_round_trips(shared: MemoryCluster, size: int) -> None:
    data = content(size)
    stored: list[int] = []
    with shared.client() as client:
        status = client.put(io.BufferedReader(Pipe(data)), f"/stream-{size}", progress=stored.append)
        assert (status.size, status.extent_count) == (size, -(-size // CHUNK))
        assert sum(stored) == size
        target = io.BytesIO()
        client.get(f"/stream-{size}", target)
        assert target.getvalue() == data


def test_a_named_pipe_is_read_as_a_stream(shared: MemoryCluster, tmp_path: Path) -> None:
    data = content(3 * CHUNK + 1)
    os.mkfifo(tmp_path / "pipe")
    writer = threading.Thread(target=lambda: (tmp_path / "pipe").write_bytes(data))
    writer.start()
    with shared.client() as client:
        client.put(tmp_path / "pipe", "/from-pipe")
        writer.join()
        assert fetched(client, "/from-pipe") == data


def test_get_writes_through_a_symlink_to_a_pipe(shared: MemoryCluster, tmp_path: Path) -> None:
    reader, writer = os.pipe()
    link = tmp_path / "out"
    link.symlink_to(f"/proc/self/fd/{writer}")  # as /dev/stdout is
    with shared.client() as client:
        client.put(b"1", "/into-pipe/1", parents=True)
        client.get("/into-pipe/1", link)
        client.get_files({"/into-pipe/1": link})
    os.close(writer)
    with os.fdopen(reader, "rb") as stream:
        assert stream.read() == b"11"
    assert link.is_symlink()


@pytest.mark.parametrize(
    ("offset", "length"),
    [(0, 0), (0, 1), (1, 1), (CHUNK - 1, 2), (70_000, 2 * CHUNK), (5 * CHUNK, None), (10**9, 5), (3, None)],
)
def test_range_read_returns_exactly_the_range(
    shared: MemoryCluster, tmp_path: Path, offset: int, length: int | None
) -> None:
    data = content(5 * CHUNK + 777)
    wanted = data[offset:] if length is None else data[offset : offset + length]
    with shared.client() as client:
        client.put(source_file(tmp_path, data), "/ranges", overwrite=True)
        assert b"".join(client.read("/ranges", offset=offset, length=length)) == wanted
        client.get("/ranges", tmp_path / "part", offset=offset, length=length)
        assert (tmp_path / "part").read_bytes() == wanted


def test_appends_are_ordered_and_checksums_combine(shared: MemoryCluster, tmp_path: Path) -> None:
    first, second = content(CHUNK + 5), content(3)
    with shared.client() as client:
        client.append(source_file(tmp_path, first), "/log")
        status = client.append(io.BytesIO(second), "/log")
        client.append(io.BytesIO(b""), "/log")
        assert status.extent_count == 3
        assert fetched(client, "/log") == first + second
        assert client.checksum("/log").value == f"{crc32c(first + second):08x}"
        with pytest.raises(NotFound):
            client.append(io.BytesIO(b"x"), "/missing", create=False)


@pytest.mark.parametrize("way", ["append", "open"])
def test_appended_data_uses_the_replication_of_the_file(shared: MemoryCluster, way: str) -> None:
    """With the client's default of one replica, losing a single server would damage the file."""
    path, data = f"/added/{way}", content(CHUNK)
    with shared.client() as client, DfsClient(shared.access(), replication=1) as frugal:
        client.put(data, path, parents=True, replication=3)
        if way == "append":
            frugal.append(data, path)
        else:
            with frugal.open(path, "ab") as file:
                file.write(8 * data)
        _, extents = client._download.extents(path)
        assert len(extents) > 1
        assert {len(extent.replicas) for extent in extents} == {3}


def test_append_quota_check_uses_the_replication_of_the_file(shared: MemoryCluster, tmp_path: Path) -> None:
    """The quota has no room for three replicas, but the file has only one."""
    with DfsClient(shared.access(), replication=3) as client:
        client.put(b"one", "/weighed/f", parents=True, replication=1)
        client.quotas.set("/weighed", stored_size=4 << 20)
        assert client.append(source_file(tmp_path, bytes(3 << 20)), "/weighed/f").size == 3 + (3 << 20)


def test_read_buffers_are_not_reused(shared: MemoryCluster) -> None:
    data = content(20 * CHUNK)
    with shared.client() as client:
        client.put(io.BytesIO(data), "/pieces")
        pieces = list(client.read("/pieces"))
        assert len(pieces) > 10
        assert b"".join(pieces) == data


def test_abandoned_read_stops_its_threads(shared: MemoryCluster) -> None:
    with shared.client() as client:
        client.put(io.BytesIO(content(20 * CHUNK)), "/left", overwrite=True)
        before = set(threading.enumerate())
        reading = client.read("/left")
        next(reading)
        names = [thread.name for thread in threading.enumerate() if thread not in before]
        assert [name for name in names if name.startswith("dfs-transfer")], "readahead is running"
        reading.close()  # type: ignore[attr-defined]
        left = {thread.name for thread in threading.enumerate() if thread not in before}
        connections = {name for name in left if name.startswith("dfs 127.0.0.1:")}  # threads of the in-process servers
        assert left == connections


# --- names and local files -----------------------------------------------------------------------------------------


@pytest.mark.parametrize("start", [0, 5, 3 * CHUNK, 4 * CHUNK])
def test_a_stream_in_memory_is_stored_from_its_position(shared: MemoryCluster, start: int) -> None:
    data = content(3 * CHUNK)
    source = io.BytesIO(data)
    source.seek(start)
    with shared.client() as client:
        client.put(source, "/position", overwrite=True, progress=lambda _: source.truncate(1))
        assert fetched(client, "/position") == data[start:]
    assert source.tell() == max(start, len(data))


def test_existing_name_is_refused_before_the_upload(shared: MemoryCluster) -> None:
    with shared.client() as client:
        client.put(io.BytesIO(b"old"), "/taken")
        chunks_before = [len(server.store.handles()) for server in shared.chunk_servers]
        with pytest.raises(AlreadyExists):
            client.put(io.BytesIO(content(8 * CHUNK)), "/taken")
        with pytest.raises(NotFound):
            client.put(io.BytesIO(content(8 * CHUNK)), "/no/such/folder")
        with pytest.raises(IsADirectory):
            client.put(io.BytesIO(content(8 * CHUNK)), "/")
        assert [len(server.store.handles()) for server in shared.chunk_servers] == chunks_before
        with pytest.raises(AlreadyExists):
            client.put(io.BytesIO(b"small"), "/taken")
        assert fetched(client, "/taken") == b"old"


def test_a_source_that_changes_while_it_is_read_is_not_stored(shared: MemoryCluster, tmp_path: Path) -> None:
    path = source_file(tmp_path, content(4 * CHUNK))

    def grow(_: int) -> None:
        with path.open("ab") as file:
            file.write(b"more")

    with shared.client() as client:
        with pytest.raises(Conflict, match="changed while it was read"):
            client.put(path, "/changing", progress=grow)
        path.write_bytes(content(4 * CHUNK))
        with pytest.raises(Conflict, match="changed while it was read"):
            client.put(path, "/changing", progress=lambda _: os.truncate(path, 10))
        assert not client.exists("/changing")


def test_errors_name_the_unusable_local_file(shared: MemoryCluster, tmp_path: Path) -> None:
    with shared.client() as client:
        with pytest.raises(NotFound, match="missing"):
            client.put(tmp_path / "missing", "/x")
        with pytest.raises(IsADirectory):
            client.put(tmp_path, "/x")
        client.put(io.BytesIO(b"12"), "/small")
        with pytest.raises(IsADirectory):
            client.get("/small", tmp_path)
        with pytest.raises(NotFound, match="nowhere"):
            client.get("/small", tmp_path / "nowhere" / "target")
        with pytest.raises(IsADirectory):
            client.get("/", tmp_path / "target")
        (tmp_path / "kept").write_bytes(b"mine")
        with pytest.raises(AlreadyExists):
            client.get("/small", tmp_path / "kept", overwrite=False)
        assert (tmp_path / "kept").read_bytes() == b"mine"
        assert client.get("/small", tmp_path / "new", overwrite=False).size == 2
        assert sorted(path.name for path in tmp_path.iterdir()) == ["kept", "new"]


@pytest.mark.parametrize("error", [KeyboardInterrupt(), RuntimeError("callback")])
def test_an_interrupted_get_leaves_nothing(shared: MemoryCluster, tmp_path: Path, error: BaseException) -> None:
    def fail(_: int) -> None:
        raise error

    with shared.client() as client:
        client.put(io.BytesIO(content(6 * CHUNK)), "/interrupted", overwrite=True)
        (tmp_path / "target").write_bytes(b"old")
        with pytest.raises(type(error)):
            client.get("/interrupted", tmp_path / "target", progress=fail)
        assert [path.name for path in tmp_path.iterdir()] == ["target"]
        assert (tmp_path / "target").read_bytes() == b"old"


def test_full_local_disk_raises_a_local_file_error(
    shared: MemoryCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def full(_descriptor: int, _data: memoryview, _offset: int) -> int:
        raise OSError(28, "No space left on device")

    with shared.client() as client:
        client.put(io.BytesIO(content(3 * CHUNK)), "/full", overwrite=True)
        monkeypatch.setattr("dfs.client.local_files.os.pwrite", full)
        with pytest.raises(LocalFileError, match="No space left"):
            client.get("/full", tmp_path / "target")
    assert not list(tmp_path.iterdir())


# --- writing to failing servers ----------------------------------------------------------------------------------


@pytest.mark.parametrize("size", [100, 5 * CHUNK])
@both_credentials
def test_new_chains_exclude_dead_servers(cluster: MemoryCluster, client: DfsClient, tmp_path: Path, size: int) -> None:
    dead = [cluster.chunk_server("c1"), cluster.chunk_server("c2")]
    for server in dead:
        server.stop()
    data = content(size)
    stored: list[int] = []
    client.put(source_file(tmp_path, data), "/file", progress=stored.append)
    assert sum(stored) == size
    for _, servers in located(cluster, "/file"):
        assert {server.name for server in servers} == {"c3", "c4"}
    assert fetched(client, "/file") == data
    for server in dead:
        server.start()


@pytest.mark.usefixtures("quick_stalls")
@both_credentials
def test_put_survives_a_paused_server(cluster: MemoryCluster, client: DfsClient) -> None:
    released = threading.Event()

    def pause(_: Channel) -> bool:
        return not released.wait(20)

    cluster.chunk_server("c2").intercept = pause
    data = content(6 * CHUNK)
    client.put(io.BytesIO(data), "/file")
    released.set()
    assert fetched(client, "/file") == data
    assert all("c2" not in {server.name for server in servers} for _, servers in located(cluster, "/file"))


@both_credentials
def test_put_survives_a_restart_of_all_chunk_servers(
    cluster: MemoryCluster, client: DfsClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(upload, "RESTART_S", 50.0)
    refused = itertools.count()
    for server in cluster.chunk_servers:
        server.intercept = lambda _: next(refused) >= 25
    client.put(io.BytesIO(b"data"), "/file")
    assert fetched(client, "/file") == b"data"


@both_credentials
def test_chain_failure_error_lists_each_attempt(
    cluster: MemoryCluster, client: DfsClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(upload, "RESTART_S", 0.0)
    for server in cluster.chunk_servers:
        server.intercept = lambda _: False
    with pytest.raises(ChainBroken, match=r"try 1: .*try 2: ") as caught:
        client.put(io.BytesIO(b"data"), "/file")
    assert "'/file'" in caught.value.message
    assert not client.exists("/file")


# --- reading from failing servers -----------------------------------------------------------------------------------


@both_credentials
def test_corrupt_replica_is_never_returned_and_is_reported(cluster: MemoryCluster, tmp_path: Path) -> None:
    """The leader advances one rotation for all chunks, so their number must not be a multiple of the replica count."""
    data = content(3 * CHUNK + 5)
    with cluster.client(reads=ReadRules(hedged=False)) as client:  # on a busy machine, a hedged read might always win
        client.put(io.BytesIO(data), "/file")
        damaged = [(handle, server) for handle, servers in located(cluster, "/file") for server in servers[:2]]
        for handle, server in damaged:
            server.damage(handle, offset=3)

        def is_found() -> bool:
            assert fetched(client, "/file") == data
            client.get("/file", tmp_path / "target")
            assert (tmp_path / "target").read_bytes() == data
            return all(server.store.replica(handle) is None for handle, server in damaged)

        wait_until(is_found, 30, "every corrupt replica is tried")  # not while its server is considered slow


@pytest.mark.guarantee("Corrupt data is never returned")
@both_credentials
def test_replica_with_the_content_of_another_chunk_is_never_returned(cluster: MemoryCluster, client: DfsClient) -> None:
    data = content(CHUNK)
    client.put(io.BytesIO(data), "/file")
    ((handle, servers),) = located(cluster, "/file")
    for server in servers[:2]:
        server.store.delete(handle)
        put(server.store, content(CHUNK - 1) + b"!", handle)
    for start in range(0, CHUNK, BLOCK_SIZE):  # a partial read cannot verify the whole chunk's CRC by itself
        assert b"".join(client.read("/file", offset=start, length=100)) == data[start : start + 100]


@both_credentials
def test_corruption_of_all_replicas_raises_an_error(cluster: MemoryCluster, tmp_path: Path) -> None:
    with cluster.client() as writer, cluster.client(timeout_s=6.0) as client:
        writer.put(io.BytesIO(content(CHUNK)), "/file")
        ((handle, servers),) = located(cluster, "/file")
        for server in servers:
            server.damage(handle, offset=BLOCK_SIZE)
        with pytest.raises((ChunkCorrupt, ChunkNotFound)) as caught:
            client.get("/file", tmp_path / "target")
        for words in ("'/file'", handle.hex(), *(server.address for server in servers)):
            assert words in caught.value.message
        assert not (tmp_path / "target").exists()


@both_credentials
def test_reads_succeed_with_one_live_replica(cluster: MemoryCluster, client: DfsClient) -> None:
    data = content(3 * CHUNK)
    client.put(io.BytesIO(data), "/file")
    for name in ("c1", "c2"):
        cluster.chunk_server(name).stop()
    assert fetched(client, "/file") == data
    for name in ("c1", "c2"):
        cluster.chunk_server(name).start()


@pytest.mark.usefixtures("quick_stalls")
@both_credentials
def test_read_fails_over_from_paused_replicas(cluster: MemoryCluster, tmp_path: Path) -> None:
    data = content(3 * CHUNK)
    released = threading.Event()
    with cluster.client() as writer:
        writer.put(io.BytesIO(data), "/file")
    for name in ("c1", "c2"):
        cluster.chunk_server(name).intercept = lambda _: not released.wait(20)
    with cluster.client() as reader:
        reader.get("/file", tmp_path / "target")
    released.set()
    assert (tmp_path / "target").read_bytes() == data


@both_credentials
def test_located_chunks_are_read_without_masters(cluster: MemoryCluster, client: DfsClient) -> None:
    data = content(40 * CHUNK)
    client.put(io.BytesIO(data), "/file")
    reading = client.read("/file")
    first = bytes(next(reading))
    cluster.stop_master("m1")
    assert first + b"".join(reading) == data


# --- versions ---------------------------------------------------------------------------------------------------------


@both_credentials
def test_a_get_whose_file_is_replaced_restarts_and_never_mixes(
    cluster: MemoryCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Pages of two extents force a second Locate, and the file is replaced before it. No version is retained."""
    monkeypatch.setattr("dfs.master.files.retained_extents.REVISIONS_MAX", 0)
    monkeypatch.setattr("dfs.net.messages.LOCATE_EXTENTS_MAX", 2)
    old, new = content(5 * CHUNK), content(4 * CHUNK + 9)
    got: list[int] = []
    with cluster.client(parallel=1) as client, cluster.client() as other:
        client.put(io.BytesIO(old), "/file")

        def replace_once(count: int) -> None:
            if not got:
                other.put(io.BytesIO(new), "/file", overwrite=True)
            got.append(count)

        status = client.get("/file", tmp_path / "target", progress=replace_once)
        assert (tmp_path / "target").read_bytes() == new
        assert (status.size, sum(got)) == (len(new), len(new))


@both_credentials
def test_a_read_whose_file_is_replaced_fails_rather_than_mixes(
    cluster: MemoryCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("dfs.net.messages.LOCATE_EXTENTS_MAX", 2)
    monkeypatch.setattr("dfs.master.files.retained_extents.REVISIONS_MAX", 0)
    old = content(5 * CHUNK)
    with cluster.client(parallel=1) as client, cluster.client() as other:
        client.put(io.BytesIO(old), "/file")
        reading = client.read("/file")
        got = [bytes(next(reading))]
        other.put(io.BytesIO(b"new"), "/file", overwrite=True)
        with pytest.raises(Conflict, match="changed while it was read"):
            got.extend(bytes(piece) for piece in reading)
        assert old.startswith(b"".join(got))


@both_credentials
def test_replicas_are_looked_up_again_when_all_failed(
    cluster: MemoryCluster, client: DfsClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    """All of the chunk's servers are down at first. The reader repeats Locate until one is back."""
    data = content(1000)
    client.put(io.BytesIO(data), "/file")
    ((_, servers),) = located(cluster, "/file")
    for server in servers:
        server.stop()
    looked_up = threading.Event()
    real_locate: Callable[..., LocateReply] = cluster.masters[0].locator.locate

    def locate(message: Locate, **named: bool) -> LocateReply:
        if message.version:
            looked_up.set()
        return real_locate(message, **named)

    monkeypatch.setattr(cluster.masters[0].locator, "locate", locate)

    def come_back() -> None:
        assert looked_up.wait(20)
        servers[0].start()

    returning = threading.Thread(target=come_back)
    returning.start()
    assert fetched(client, "/file") == data
    returning.join()
    for server in servers[1:]:
        server.start()


# --- concurrency --------------------------------------------------------------------------------------------


def test_threads_may_share_one_client(shared: MemoryCluster) -> None:
    results: dict[int, FileStatus] = {}

    def work(number: int, client: DfsClient) -> None:
        data = content(number * 1000)
        client.make_directory(f"/threads/{number}", parents=True)
        client.put(io.BytesIO(data), f"/threads/{number}/file")
        assert fetched(client, f"/threads/{number}/file") == data
        results[number] = client.stat(f"/threads/{number}/file")

    with shared.client() as one:
        threads = [threading.Thread(target=work, args=(number, one)) for number in range(12)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        assert sorted(results) == list(range(12))
        walked = [path for path, _ in one.walk("/threads")]
        assert len(walked) == 24
        assert walked == sorted(walked)


@both_credentials
def test_calls_continue_after_a_leader_change(tmp_path: Path) -> None:
    with MemoryCluster(tmp_path, masters=3, chunk_size=CHUNK) as cluster, cluster.client() as client:
        data = content(CHUNK + 1)
        client.put(io.BytesIO(data), "/before")
        cluster.lead("m2")
        assert fetched(client, "/before") == data
        client.put(io.BytesIO(data), "/after")
        cluster.stop_master("m2")
        cluster.lead("m3")
        assert [entry.path for entry in client.list("/")] == ["after", "before"]
        answers = client.master_statuses()
        assert sum(isinstance(answer, tuple) for answer in answers) == 1
