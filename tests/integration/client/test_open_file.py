"""An open file returns correct data with every read method and transport. Uses an in-memory cluster."""

import io
import math
import os
import random
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import pytest

from dfs.client import DfsClient, ReadRules, plan
from dfs.client.plan import Located
from dfs.client.read import local_replicas as local_reads
from dfs.client.read import readahead
from dfs.client.read.chunks import ReplicaReader
from dfs.client.read.local_replicas import LocalReplica
from dfs.client.read.requests import Asked
from dfs.errors import ChunkNotFound, ConnectionFailed, DeadlineExceeded, InvalidArgument, IsADirectory
from dfs.net.blocking import channel as blocking
from dfs.net.blocking.channel import Channel
from dfs.net.messages import Locate, Message, encode
from dfs.rules.checksum import BLOCK_SIZE
from dfs.runtime.clock import Deadline
from tests.support.credentials import both_credentials
from tests.support.in_process.cluster import MemoryCluster
from tests.support.waiting import wait_for_error

pytestmark = pytest.mark.long

CHUNK = 512 * 1024  # too large to be stored in a volume
SIZE = 5 * CHUNK + 300_001
TRANSPORTS = {  # short-circuit and hedged reads, off and on
    "network": ReadRules(local=False, hedged=False),
    "hedged": ReadRules(local=False, hedged=True),
    "short circuit": ReadRules(local=True, hedged=False),
    "all": ReadRules(local=True, hedged=True, rack="r1"),
}


@pytest.fixture(scope="module", autouse=True)
def assume_cached() -> Iterator[None]:
    """Disable the page cache residency check, which memfd files do not support."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(local_reads, "READ_FLAGS", 0)
        patch.setattr(local_reads, "SOCKET_TIMEOUT_S", 60.0)  # no fallback to TCP on a busy machine
        yield


@pytest.fixture(scope="module")
def shared(tmp_path_factory: pytest.TempPathFactory) -> Iterator[MemoryCluster]:
    with MemoryCluster(tmp_path_factory.mktemp("cluster"), chunk_size=CHUNK) as running:
        for server in running.chunk_servers:
            server.open_local_socket()
        yield running


@pytest.fixture(scope="module")
def content(shared: MemoryCluster) -> bytes:
    data = os.urandom(SIZE)
    with shared.client() as client:
        client.put(io.BytesIO(data), "/data")
    return data


@pytest.fixture(params=sorted(TRANSPORTS))
def client(shared: MemoryCluster, request: pytest.FixtureRequest) -> Iterator[DfsClient]:
    """A client for each transport. The teardown checks that the client used that transport."""
    rules = TRANSPORTS[request.param]
    with shared.client(reads=rules) as found:
        yield found
        counts = found.read_counts
        if rules.local:
            assert counts.remote == 0, "every read was a short-circuit read"
        else:
            assert counts.local == 0
        if not rules.hedged:
            assert counts.hedged == 0


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[MemoryCluster]:
    directory = tmp_path / "cluster"
    directory.mkdir()
    with MemoryCluster(directory, chunk_servers=3, chunk_size=CHUNK) as running:
        yield running


@pytest.mark.guarantee("Every read path is verified")
def test_any_range_reads_back_as_it_was_written(client: DfsClient, content: bytes) -> None:
    edges = [0, 1, 4096, BLOCK_SIZE - 1, BLOCK_SIZE, CHUNK - 1, CHUNK, 2 * CHUNK + 7, SIZE - 1, SIZE, SIZE + 5]
    sizes = [0, 1, 100, 4096, BLOCK_SIZE, BLOCK_SIZE + 1, CHUNK + 3, 2 * CHUNK + 1, SIZE + 1]
    with client.open("/data") as file:
        for offset in edges:
            for length in sizes:
                assert file.read_at(offset, length) == content[offset : offset + length], (offset, length)


def test_vectored_read_accepts_ranges_in_any_order(client: DfsClient, content: bytes) -> None:
    rng = random.Random(7)
    ranges = [(rng.randrange(SIZE), rng.randrange(3 * BLOCK_SIZE)) for _ in range(200)]
    ranges += [ranges[0], (SIZE, 5), (3, 0)]
    with client.open("/data") as file:
        found = file.read_ranges(ranges)
    assert found == [content[offset : offset + length] for offset, length in ranges]


def test_stream_reads_match_a_binary_file(client: DfsClient, content: bytes) -> None:
    with client.open("/data") as raw, io.BytesIO(content) as model:
        assert (raw.size, raw.readable(), raw.seekable(), raw.writable()) == (SIZE, True, True, False)
        file = io.BufferedReader(raw, 10_000)
        rng = random.Random(11)
        for _ in range(300):
            if rng.random() < 0.2:
                place = rng.choice([(rng.randrange(SIZE), 0), (-rng.randrange(SIZE), 2)])
                assert file.seek(*place) == model.seek(*place)
            length = rng.choice([1, 1000, 10_000, 70_000, CHUNK])
            assert file.read(length) == model.read(length)
            assert file.tell() == model.tell()
        file.seek(0)
        assert file.read() == content
        assert file.read(1) == b""


def test_sequential_reads_use_readahead_and_seek_cancels_it(client: DfsClient, content: bytes) -> None:
    before = set(threading.enumerate())
    with client.open("/data") as file:
        buffer = bytearray(50_000)
        found = bytearray()
        while got := file.readinto(buffer):
            found += buffer[:got]
        assert found == content
        file.seek(100)
        assert file.read(10) == content[100:110]
        assert file.readall() == content[110:]
        assert file.readall() == b""
    left = [thread.name for thread in threading.enumerate() if thread not in before]
    assert not [name for name in left if name.startswith("dfs-transfer")], (
        "readahead threads stop when the file is closed"
    )


def test_threads_read_one_open_file_at_the_same_time(client: DfsClient, content: bytes) -> None:
    def check(seed: int) -> bool:
        rng = random.Random(seed)
        ranges = [(rng.randrange(SIZE), rng.randrange(20_000)) for _ in range(40)]
        return all(file.read_at(offset, length) == content[offset : offset + length] for offset, length in ranges)

    with client.open("/data") as file, ThreadPoolExecutor(8) as executor:
        assert all(executor.map(check, range(16)))


def test_readinto_at_fills_the_buffer(client: DfsClient, content: bytes) -> None:
    buffer = bytearray(b"x" * 1000)
    with client.open("/data") as file:
        assert file.readinto_at(SIZE - 600, memoryview(buffer)) == 600
    assert buffer == content[-600:] + b"x" * 400


def test_get_and_read_use_the_same_transport(client: DfsClient, content: bytes, tmp_path: Path) -> None:
    client.get("/data", tmp_path / "copy")
    assert (tmp_path / "copy").read_bytes() == content
    kept = list(client.read("/data", offset=77))  # the buffers belong to the caller and must not be reused
    assert b"".join(kept) == content[77:]
    assert b"".join(bytes(piece) for piece in client.read("/data")) == content


def test_an_open_file_costs_one_locate_and_each_small_read_one_round_trip(
    shared: MemoryCluster, content: bytes, monkeypatch: pytest.MonkeyPatch
) -> None:
    sent: list[str] = []

    def recording(message: Message) -> bytes:
        if threading.current_thread() is threading.main_thread():
            sent.append(type(message).__name__)
        return encode(message)

    with shared.client(reads=TRANSPORTS["network"], parallel=1) as client:
        monkeypatch.setattr(blocking, "encode", recording)
        with client.open("/data") as file:
            for number in range(50):
                assert file.read_at(number * 9973, 4096) == content[number * 9973 : number * 9973 + 4096]
            assert sent.count("Locate") == 1
            assert 50 <= sent.count("ReadRanges") <= 51, "one per read, plus one for a read across chunks"
            sent.clear()
            file.read_ranges([(number * 5000, 100) for number in range(50)])
            assert sent == ["ReadRanges"], "many ranges of one chunk are one request"


@pytest.mark.guarantee("A library reader sees one version")
def test_open_file_keeps_reading_its_version(shared: MemoryCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    old = os.urandom(3 * CHUNK)
    with shared.client() as client:
        client.put(io.BytesIO(old), "/versions")
        with client.open("/versions") as file:
            client.put(io.BytesIO(b"new"), "/versions", overwrite=True)
            assert file.read_at(CHUNK, 100) == old[CHUNK : CHUNK + 100]
            assert file.size == len(old)
        with client.open("/versions") as file:
            assert file.read() == b"new"


def test_cached_extent_pages_are_bounded(shared: MemoryCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("dfs.net.messages.LOCATE_EXTENTS_MAX", 3)
    monkeypatch.setattr("dfs.client.read.extent_table.CACHE_SIZE_MAX", 10_000)
    parts = [os.urandom(1000 + number) for number in range(20)]
    whole = b"".join(parts)
    with shared.client() as client:
        for part in parts:
            client.append(io.BytesIO(part), "/pages")
        with client.open("/pages") as file:
            for offset in [0, len(whole) - 10, 5, 9000, 3, len(whole) - 1]:
                assert file.read_at(offset, 2500) == whole[offset : offset + 2500]
            client.put(io.BytesIO(b"other"), "/pages", overwrite=True)
            assert b"".join(file.read_ranges([(offset, 1) for offset in range(0, len(whole), 1000)])) == whole[::1000]
            assert len(file._table) < 20


@pytest.mark.guarantee("A library reader sees one version")
def test_open_tail_is_read_as_of_open(shared: MemoryCluster) -> None:
    with shared.client() as client, client.appender("/tail") as appender:
        for number in range(10):
            appender.append(b"%03d" % number).result()
        with client.open("/tail") as file:
            appender.append(b"later").result()
            assert file.read_at(3, 6) == b"001002"
            assert file.read_ranges([(0, 3), (27, 10)]) == [b"000", b"009"]
            assert file.read() == b"".join(b"%03d" % number for number in range(10))


def test_misuse_gets_a_clear_error(shared: MemoryCluster, content: bytes) -> None:
    with shared.client() as client:
        client.make_directory("/folder", parents=True)
        with pytest.raises(IsADirectory):
            client.open("/folder")
        with client.open("/data") as file:
            for wrong in [(-1, 5), (5, -1)]:
                with pytest.raises(InvalidArgument, match="negative"):
                    file.read_at(*wrong)
            with pytest.raises(InvalidArgument, match="invalid seek"):
                file.seek(-1)
            with pytest.raises(io.UnsupportedOperation):
                file.write(b"x")
        file.close()
        with pytest.raises(ValueError, match="closed"):
            file.read_at(0, 1)


@both_credentials
def test_lost_replicas_are_located_again_once(cluster: MemoryCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    data = os.urandom(CHUNK)
    with cluster.client() as client:
        client.put(io.BytesIO(data), "/moved")
        (handle,) = cluster.chunk_servers[0].store.handles()
        asked: list[object] = []
        call = client._masters.call

        def counted(message: Message, *arguments: object, **options: object) -> object:
            asked.append(message)
            return call(message, *arguments, **options)  # type: ignore[arg-type]

        with client.open("/moved") as file:
            assert file.read_at(10, 10) == data[10:20]
            located = file._table.find(0)
            located.replicas, located.first_until_s = (), 0.0  # all cached replica locations are gone
            monkeypatch.setattr(client._masters, "call", counted)
            for _ in range(5):
                assert file.read_at(20, 10) == data[20:30]
            assert [type(message) for message in asked] == [Locate]
            for server in cluster.chunk_servers:
                server.store.delete(handle)
            client._timeout_s = 0.5
            file._reader._timeout_s = 0.5
            wait_for_error(lambda: file.read_at(30, 10), ChunkNotFound, "/moved")


def test_read_returns_the_full_requested_size(client: DfsClient, content: bytes) -> None:
    with client.open("/data") as file:
        steps = [5, CHUNK, 3 * CHUNK + 1, 10, SIZE]
        got = [file.read(step) for step in steps]
        assert [len(part) for part in got] == [*steps[:-1], SIZE - sum(steps[:-1])]
        assert b"".join(got) == content
        assert file.read(1) == b""


def read_sequentially(client: DfsClient, path: str, step: int = 100_000) -> bytes:
    with client.open(path) as file:
        return b"".join(iter(lambda: file.read(step), b""))


@both_credentials
def test_readahead_never_returns_corrupt_data(cluster: MemoryCluster) -> None:
    data = os.urandom(CHUNK)
    with cluster.client(reads=TRANSPORTS["network"]) as client:
        client.put(io.BytesIO(data), "/damaged")
        (handle,) = cluster.chunk_servers[0].store.handles()
        for server in cluster.chunk_servers[:2]:
            server.damage(handle, 5 * BLOCK_SIZE + 17)
        assert all(read_sequentially(client, "/damaged", step) == data for step in (BLOCK_SIZE, 100_000))
    assert cluster.chunk_servers[2].store.replica(handle) is not None


@both_credentials
def test_sequential_read_hedges_a_slow_server(cluster: MemoryCluster) -> None:
    data, released, late = os.urandom(4 * CHUNK), threading.Event(), []

    def stall(channel: Channel) -> bool:
        if not late:
            late.append(channel)
            channel.wait_readable(Deadline.after(60))
            released.wait(60)
        return True

    with cluster.client() as writer:
        writer.put(io.BytesIO(data), "/late")
    for server in cluster.chunk_servers:
        server.intercept = stall  # affects new connections only
    with cluster.client(reads=TRANSPORTS["hedged"]) as client:
        assert read_sequentially(client, "/late") == data
        assert len(late) == 1
        assert client.read_counts.hedges_won >= 1
        released.set()


@both_credentials
def test_idle_reader_continues_after_the_server_closes_the_connection(cluster: MemoryCluster) -> None:
    data = os.urandom(3 * CHUNK)
    with cluster.client(reads=TRANSPORTS["network"]) as client:
        client.put(io.BytesIO(data), "/paused")
        with client.open("/paused") as file:
            found = file.read(1000) + file.read(1000)
            assert file._ahead is not None
            for answer in (file._ahead._answer, file._ahead._next):
                assert answer is not None
                assert answer.asked is not None
                answer.asked.channel.interrupt(reads_only=True)  # simulates EOF
            assert found + file.read() == data


def test_failed_read_can_be_repeated(shared: MemoryCluster) -> None:
    records = [b"%03d" % number for number in range(10)]

    def broken(start: int, _end: int) -> Iterator[memoryview]:
        if start < 6:
            yield memoryview(records[1])
        raise ConnectionFailed("the tail's servers are away")

    with shared.client() as client, client.appender("/interrupted") as appender:
        for record in records:
            appender.append(record).result()
        with client.open("/interrupted") as file:
            assert file.read(3) == records[0]
            stream, file._fetch = file._fetch, broken
            assert file.read(3) == records[1]
            for _ in range(2):
                with pytest.raises(ConnectionFailed):
                    file.read(3)
            file._fetch = stream
            assert file.read() == b"".join(records[2:])


def test_requested_reply_is_consumed_even_if_its_first_blocks_become_cached(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    data, asked = os.urandom(CHUNK), threading.Event()
    read, ask, wait_readable = LocalReplica.read, ReplicaReader.ask, Channel.wait_readable

    def read_what_is_warm(replica: LocalReplica, offset: int, buffer: memoryview) -> bool:
        return asked.is_set() and offset < CHUNK // 2 and read(replica, offset, buffer)

    def recording(reader: ReplicaReader, located: Located, start: int, length: int) -> Asked | None:
        found = ask(reader, located, start, length)
        asked.set()
        return found

    monkeypatch.setattr(LocalReplica, "read", read_what_is_warm)
    monkeypatch.setattr(ReplicaReader, "ask", recording)
    monkeypatch.setattr(ReplicaReader, "patience_s", lambda _reader, _size: 0.0)
    with MemoryCluster(tmp_path, chunk_servers=1, chunk_size=CHUNK) as alone:
        (server,) = alone.chunk_servers
        server.open_local_socket()
        monkeypatch.setattr(  # every reply appears late
            Channel, "wait_readable", lambda at, until: at.address != server.address and wait_readable(at, until)
        )
        with alone.client(reads=TRANSPORTS["short circuit"]) as client:
            client.put(io.BytesIO(data), "/warming", replication=1)
            assert read_sequentially(client, "/warming", BLOCK_SIZE) == data


def test_readahead_shrinks_with_more_concurrent_streams(
    shared: MemoryCluster, content: bytes, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(readahead, "ANSWERS_SIZE_MAX", 8 * BLOCK_SIZE)
    with shared.client(reads=TRANSPORTS["network"]) as client, ExitStack() as stack:
        files = [stack.enter_context(client.open("/data")) for _ in range(4)]
        for size in (10, 10, 3 * CHUNK):
            assert [file.read(size) for file in files] == [content[file.tell() - size : file.tell()] for file in files]
        for file in files:
            assert file._ahead is not None
            answer = file._ahead._answer
            assert answer is not None
            assert answer.end - answer.start <= 2 * BLOCK_SIZE
    assert not client._reader.ahead


def test_readahead_stays_small_on_a_slow_link(
    shared: MemoryCluster, content: bytes, monkeypatch: pytest.MonkeyPatch
) -> None:
    lengths, ask = [], ReplicaReader.ask
    monkeypatch.setattr(readahead, "ANSWER_SIZE_MIN", BLOCK_SIZE)
    monkeypatch.setattr(ReplicaReader, "ask", lambda *how: (lengths.append(how[-1]), ask(*how))[1])
    with shared.client(reads=TRANSPORTS["network"]) as client:
        client._reader.link.slow_until_s = math.inf
        assert read_sequentially(client, "/data", BLOCK_SIZE) == content
    assert max(lengths) == BLOCK_SIZE


@both_credentials
def test_sequential_read_avoids_a_server_that_stalls_mid_reply(
    shared: MemoryCluster, content: bytes, monkeypatch: pytest.MonkeyPatch
) -> None:
    stopped, asked, receive, ask = [], [], readahead._Answer.receive, ReplicaReader.ask

    def receive_some(answer: readahead._Answer, source: Asked, size: int) -> bytes:
        if answer.checksums and source.server.address in (stopped or [source.server.address]):
            stopped.append(source.server.address)
            raise DeadlineExceeded("nothing more came")
        return receive(answer, source, size)

    def recording(reader: ReplicaReader, located: Located, start: int, length: int) -> Asked | None:
        found = ask(reader, located, start, length)
        if stopped and found is not None:
            asked.append(found.server.address)
        return found

    monkeypatch.setattr(plan, "SERVER_SLOW_S", 600.0)
    monkeypatch.setattr(readahead._Answer, "receive", receive_some)
    monkeypatch.setattr(ReplicaReader, "ask", recording)
    with shared.client(reads=TRANSPORTS["network"]) as client:
        assert read_sequentially(client, "/data", BLOCK_SIZE) == content
    assert asked
    assert stopped[0] not in asked
