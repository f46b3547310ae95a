"""The fast path of a small call gives the same results and errors as the slow path.

The fast path requires an open connection, so each case runs twice: with and without one.
"""

import contextlib
import os
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import closing
from dataclasses import dataclass
from typing import NoReturn

import pytest
from msgspec.structs import replace

from dfs.client.parallel import Cancellation
from dfs.client.plan import Located, Relocate, ServerHealth
from dfs.client.read import chunks as chunk_reads
from dfs.client.read.chunks import ReplicaReader
from dfs.client.read.local_replicas import LocalReplicas
from dfs.client.read.requests import ChunkRead, RangeReading, Slice
from dfs.client.rpc.connections import ChannelPool
from dfs.client.rpc.masters import Calls, Masters
from dfs.errors import (
    AlreadyExists,
    ChunkNotFound,
    DfsError,
    NotEnoughServers,
    NotLeader,
    OutcomeUnknown,
    Overloaded,
    TokenExpired,
)
from dfs.net import messages as m
from dfs.net.blocking.channel import Channel, Received
from dfs.net.blocking.listener import Listener, ServeLimits, serve_forever
from dfs.net.frames import encode_frame
from dfs.net.parts import LocatedExtent
from dfs.net.security.auth import Rights
from dfs.net.security.key_tokens import Grant
from dfs.rules.checksum import block_checksums, covering, crc32c, edges_of
from dfs.rules.ids import new_chunk_handle
from dfs.runtime.clock import Deadline
from dfs.testing.replicas import flip, path_of, put
from tests.support.in_process.chunk_server import KEY, LoopbackChunkServer, info, loopback_servers, soon, token

pytestmark = pytest.mark.long

Answer = Callable[[Channel, Received], None]  # sends a reply or closes the connection
PONG = m.Pong("m", "master", "1")


def reply_with(reply: m.Message | DfsError) -> Answer:
    message = m.ErrorReply.of(reply) if isinstance(reply, DfsError) else reply
    return lambda channel, received: channel.send(message, soon(), request_id=received.request_id)


def framed(change: Callable[[bytes], bytes] = bytes, *, number: int = 0, payload: bytes = b"") -> Answer:
    """Return an answer that sends `Done` in a malformed frame."""

    def answer(channel: Channel, received: Received) -> None:
        request_id, header = received.request_id + number, m.encode(m.Done())
        frame = encode_frame(m.Done.type_code, header, request_id=request_id, payload_size=len(payload))
        channel._stream.send(change(frame) + payload, soon())

    return answer


def flipped(frame: bytes, offset: int) -> bytes:
    return frame[:offset] + bytes([frame[offset] ^ 1]) + frame[offset + 1 :]


def in_pieces(channel: Channel, received: Received) -> None:
    frame = encode_frame(m.Done.type_code, m.encode(m.Done()), request_id=received.request_id)
    channel._stream.send(frame[:20], soon())
    channel.wait_readable(Deadline.after(0.05))
    channel._stream.send(frame[20:], soon())


def cut_off(channel: Channel, received: Received) -> None:
    framed(lambda frame: frame[:20])(channel, received)
    channel.close()


def disconnect(channel: Channel, _: Received) -> None:
    channel.close()


def silence(channel: Channel, _: Received) -> None:
    channel.wait_readable(soon(60))  # until the client disconnects


class Scripted:
    """A fake master that sends the given answers in order and repeats the last one. It always answers pings."""

    def __init__(self, *answers: Answer) -> None:
        self.requests: list[m.Message] = []
        self._answers = list(answers)
        listener = Listener.bind("127.0.0.1:0")
        self.address = listener.address
        self._stop = threading.Event()
        arguments = (listener, KEY, self._serve, ServeLimits(drain_s=0.0), self._stop)
        self._thread = threading.Thread(target=serve_forever, args=arguments)
        self._thread.start()

    def _serve(self, channel: Channel) -> None:
        while not channel.is_broken:
            received = channel.receive(soon(60))
            if isinstance(received.message, m.Ping):
                reply_with(PONG)(channel, received)
                continue
            self.requests.append(received.message)
            (self._answers.pop(0) if len(self._answers) > 1 else self._answers[0])(channel, received)

    def close(self) -> None:
        self._stop.set()
        self._thread.join()


DONE = reply_with(m.Done())
MASTERS: dict[str, tuple[Answer, ...]] = {
    "the answer": (DONE,),
    "an answer in pieces": (in_pieces,),
    "a final error": (reply_with(AlreadyExists("/x")),),
    "busy": (reply_with(Overloaded("later")), DONE),
    "no servers": (reply_with(NotEnoughServers("no server")), DONE),
    "an election": (reply_with(NotLeader("not me")), reply_with(OutcomeUnknown("?")), DONE),
    "a lost answer": (disconnect, DONE),
    "a lost answer, and then a refusal": (disconnect, reply_with(AlreadyExists("/x"))),
    "a torn answer": (
        lambda channel, received: (framed(lambda frame: frame[:20])(channel, received), channel.close()),
        DONE,
    ),  # type: ignore[dict-item]
    "a wrong prefix": (framed(lambda frame: flipped(frame, 9)), DONE),
    "a wrong header": (framed(lambda frame: flipped(frame, 36)), DONE),
    "another message": (reply_with(PONG),),
    "the answer to another call": (framed(number=1), DONE),
    "an answer with a payload": (framed(payload=b"x"), DONE),
    "silence": (silence, DONE),
}


@dataclass(frozen=True)
class Outcome:
    """The caller's result, the number of requests that the master received, and the number of distinct call IDs."""

    results: str
    requests: int
    calls: int


def run_mutation(answers: tuple[Answer, ...], *, is_fast: bool) -> Outcome:
    with closing(Scripted(*answers)) as master, closing(ChannelPool(KEY)) as pool:
        masters = Masters("test", (master.address,), pool, attempt_timeout_s=0.4 if silence in answers else 60.0)
        if is_fast:
            masters.call(m.Ping(), m.Pong, soon())
        try:
            results = repr(Calls(masters).call(lambda call: m.MakeDirectory(call, "/x"), m.Done, soon(60)))
        except DfsError as error:
            results = f"{type(error).__name__} {error.message.replace(master.address, 'the master')}"
        return Outcome(results, len(master.requests), len({message.call for message in master.requests}))  # type: ignore[attr-defined]


@pytest.mark.parametrize("name", MASTERS)
def test_mutation_has_the_same_outcome_on_both_paths(name: str) -> None:
    outcome = run_mutation(MASTERS[name], is_fast=True)
    assert outcome == run_mutation(MASTERS[name], is_fast=False)
    assert outcome.calls == 1, "every resend uses the same call ID"


def test_call_takes_the_fast_path_on_an_open_connection(monkeypatch: pytest.MonkeyPatch) -> None:
    """Guards against the test above comparing the slow path with itself."""
    with closing(Scripted(DONE)) as master, closing(ChannelPool(KEY)) as pool:
        masters = Masters("test", (master.address,), pool)
        masters.call(m.Ping(), m.Pong, soon())
        monkeypatch.setattr(masters, "_ask_round", None)
        assert masters.call(m.Ping(), m.Pong, soon()) == PONG


# --- chunk servers ------------------------------------------------------------------------------------------------

SIZE, OFFSET, LENGTH = 300_000, 70_000, 5_000


def altered(change: Callable[[m.ReadRangesReply, bytes], tuple[m.ReadRangesReply, bytes]]) -> Answer:
    """Return an answer to a read that is modified by `change`."""

    def answer(channel: Channel, received: Received) -> None:
        request = received.message
        assert isinstance(request, m.ReadRanges)
        (offset,), (length,) = request.offsets, request.lengths
        start, end = covering(offset, length, SIZE)
        edges = edges_of(memoryview(DATA)[start:end], offset - start, length)
        reply = m.ReadRangesReply(SIZE, crc32c(DATA), block_checksums(DATA[start:end]), edges)
        reply, data = change(reply, DATA[offset : offset + length])
        channel.send(reply, soon(), request_id=received.request_id, payload=data)

    return answer


def torn(channel: Channel, received: Received) -> None:
    channel.send(m.ReadRangesReply(SIZE, crc32c(DATA), b"", bytes(8)), soon(), payload_size=LENGTH)
    channel._stream.send(bytes(100), soon())
    channel.close()


DATA = os.urandom(SIZE)
READS: dict[str, Answer | None] = {
    "the bytes": None,
    "a wrong byte": altered(lambda reply, data: (reply, flipped(data, 3000))),
    "wrong edges": altered(lambda reply, data: (replace(reply, edges=flipped(reply.edges, 2)), data)),
    "too few edges": altered(lambda reply, data: (replace(reply, edges=b""), data)),
    "too few bytes": altered(lambda reply, data: (reply, data[1:])),
    "a stale replica": altered(lambda reply, data: (replace(reply, chunk_crc=1), data)),
    "a shorter replica": altered(lambda reply, data: (replace(reply, chunk_length=SIZE - 1), data)),
    "no such chunk": reply_with(ChunkNotFound("it was moved away")),
    "an old token": reply_with(TokenExpired("old")),
    "busy": reply_with(Overloaded("later")),
    "another message": reply_with(PONG),
    "a torn answer": torn,
    "a closed connection": disconnect,
    "silence": silence,
}


@pytest.fixture(scope="module")
def servers(tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[LoopbackChunkServer]]:
    with loopback_servers(tmp_path_factory.mktemp("servers"), "a", "b") as running:
        yield running


def read_with(servers: list[LoopbackChunkServer], answer: Answer | None, *, is_fast: bool) -> list[str]:
    """Inject `answer` as a read's first reply. Return the requests sent and the client's view of the servers."""
    results: list[str] = []
    answers = [answer]
    handle = new_chunk_handle()
    for server in servers:
        put(server.store, DATA, handle)
    with closing(ChannelPool(KEY)) as pool, pytest.MonkeyPatch.context() as patch:
        health = ServerHealth()
        reader = ReplicaReader(pool, health, LocalReplicas(KEY, is_used=False), 20.0)
        extent = LocatedExtent(handle, 0, SIZE, SIZE, crc32c(DATA), token(handle, Rights.READ), (0, 1))
        located = Located(0, 0, extent, tuple(map(info, servers)))

        def read(offset: int, *, is_fast: bool) -> bytes:
            view = memoryview(bytearray(LENGTH))
            if is_fast:
                reader.read_range(located, offset, view, relocate=never, path="/f")
            else:
                reading = RangeReading(located.plan(offset, LENGTH), Cancellation(), (Slice(offset, view),))
                reader.read(reading, relocate=never, path="/f")
            return bytes(view)

        assert read(0, is_fast=False) == DATA[:LENGTH]  # opens a connection
        for server in servers:
            patch.setattr(server.service, "_answer", recording(server, results, answers))
        assert read(OFFSET, is_fast=is_fast) == DATA[OFFSET : OFFSET + LENGTH]
        bad = health.bad(time.monotonic())
        results += [f"{server.path.name} is bad" for server in servers if server.store.server_id in bad]
        results.append(repr(reader.counts))
    return results


def test_corruption_is_detected_with_cached_edge_checksums(servers: list[LoopbackChunkServer]) -> None:
    """The server caches the checksums of the data around the range from before the corruption."""
    handle = new_chunk_handle()
    for server in servers:
        put(server.store, DATA, handle)
    extent = LocatedExtent(handle, 0, SIZE, SIZE, crc32c(DATA), token(handle, Rights.READ), (0, 1))
    located = Located(0, 0, extent, tuple(map(info, servers)))
    view = memoryview(bytearray(4096))
    with closing(ChannelPool(KEY)) as pool:
        reader = ReplicaReader(pool, ServerHealth(), LocalReplicas(KEY, is_used=False), 20.0)
        for _ in range(3):
            reader.read_range(located, 8192, view, relocate=never, path="/f")
            assert view == DATA[8192:12288]
        flip(path_of(servers[0].path, handle), 9000)
        reader.read_range(located, 8192, view, relocate=never, path="/f")
        assert view == DATA[8192:12288]
    assert [server.store.replica(handle) is None for server in servers] == [True, False], "the damaged one was reported"


def recording(server: LoopbackChunkServer, results: list[str], answers: list[Answer | None]) -> Answer:
    """Record a server's requests, and make the first server that is asked send the injected answer."""
    real_answer = server.service._answer

    def answer(channel: Channel, received: Received, partial: Grant | None = None) -> None:
        results.append(f"{server.path.name} {type(received.message).__name__}")
        given = answers.pop() if answers else None
        if given is None:
            real_answer(channel, received, partial)
        else:
            given(channel, received)

    return answer


def never(*_: object) -> NoReturn:
    raise AssertionError("the masters must not be asked")


@pytest.mark.parametrize("name", READS)
def test_read_has_the_same_outcome_on_both_paths(
    name: str, servers: list[LoopbackChunkServer], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(chunk_reads, "HEDGE_DELAY_MAX_S", 0.3 if name == "silence" else 60.0)
    found = [read_with(servers, READS[name], is_fast=is_fast) for is_fast in (True, False)]
    assert found[0] == found[1]


def test_read_takes_the_fast_path_on_an_open_connection(
    servers: list[LoopbackChunkServer], monkeypatch: pytest.MonkeyPatch
) -> None:
    read, asked = ReplicaReader.read, []

    def recording_read(self: ReplicaReader, reading: ChunkRead, *, relocate: Relocate, path: str) -> None:
        asked.append(reading)
        read(self, reading, relocate=relocate, path=path)

    monkeypatch.setattr(ReplicaReader, "read", recording_read)
    read_with(servers, None, is_fast=True)
    assert len(asked) == 1, "only the first read, which opens the connection"


def test_connection_is_pooled_under_its_own_server_when_locations_change(
    servers: list[LoopbackChunkServer], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Another thread updates the replica locations while this one waits for the previous first server."""
    monkeypatch.setattr(chunk_reads, "HEDGE_DELAY_MAX_S", 0.01)
    handle = new_chunk_handle()
    for server in servers:
        put(server.store, DATA, handle)
    old, new = map(info, servers)
    extent = LocatedExtent(handle, 0, SIZE, SIZE, crc32c(DATA), token(handle, Rights.READ), (0, 1))
    view = memoryview(bytearray(LENGTH))
    with closing(ChannelPool(KEY)) as pool:
        reader = ReplicaReader(pool, ServerHealth(), LocalReplicas(KEY, is_used=False), 20.0, is_hedged=False)
        reader.read_range(Located(0, 0, extent, (old,)), 0, view, relocate=never, path="/f")
        answer, read, is_slow_path = servers[0].service._answer, ReplicaReader.read, threading.Event()

        def answer_late(channel: Channel, received: Received) -> None:
            assert is_slow_path.wait(30)
            answer(channel, received)

        def recording_read(self: ReplicaReader, reading: ChunkRead, *, relocate: Relocate, path: str) -> None:
            is_slow_path.set()
            read(self, reading, relocate=relocate, path=path)

        monkeypatch.setattr(servers[0].service, "_answer", answer_late)
        monkeypatch.setattr(ReplicaReader, "read", recording_read)
        located = Located(0, 0, extent, (new,), first=old, first_until_s=time.monotonic() + 60)
        reader.read_range(located, OFFSET, view, relocate=never, path="/f")
        assert view == DATA[OFFSET : OFFSET + LENGTH]
        for server in (old, new):
            with contextlib.ExitStack() as stack:
                if (channel := pool.take_idle(server.address, bulk=True)) is not None:
                    assert stack.enter_context(channel).address == server.address
