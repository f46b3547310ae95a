"""Does the short way of a small call give the same answers and the same errors as the long one?

The short way needs a connection that is open already. So each case is done twice: by a client that has none, and by one
that has.
"""

from __future__ import annotations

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

from dfs.checksum import block_checksums, covering, crc32c, edges_of
from dfs.client.parallel import Cancellation
from dfs.client.plan import Located, Relocate, ServerHealth
from dfs.client.read import chunks as chunk_reads
from dfs.client.read.chunks import ReplicaReader
from dfs.client.read.local_replicas import LocalReplicas
from dfs.client.read.requests import ChunkRead, RangeReading, Slice
from dfs.client.rpc.connections import ChannelPool
from dfs.client.rpc.masters import Calls, Masters
from dfs.clock import Deadline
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
from dfs.ids import new_chunk_handle
from dfs.net import messages as m
from dfs.net.auth import Rights
from dfs.net.blocking import Channel, Received
from dfs.net.frames import encode_frame
from dfs.net.listener import Listener, ServeLimits, serve_forever
from dfs.net.parts import LocatedExtent
from dfs.testing.replicas import flip, path_of, put
from tests.support.in_process.chunk_server import KEY, LoopbackChunkServer, info, loopback_servers, soon, token

Answer = Callable[[Channel, Received], None]  # says something, or closes the connection
PONG = m.Pong("m", "master", "1")


def said(reply: m.Message | DfsError) -> Answer:
    message = m.ErrorReply.of(reply) if isinstance(reply, DfsError) else reply
    return lambda channel, received: channel.send(message, soon(), request_id=received.request_id)


def framed(change: Callable[[bytes], bytes] = bytes, *, number: int = 0, payload: bytes = b"") -> Answer:
    """Say "done" in a frame that is not as it should be."""

    def answer(channel: Channel, received: Received) -> None:
        request_id, header = received.request_id + number, m.encode(m.Done())
        frame = encode_frame(m.Done.type_code, header, request_id=request_id, payload_size=len(payload))
        channel._stream.send(change(frame) + payload, soon())

    return answer


def flipped(frame: bytes, place: int) -> bytes:
    return frame[:place] + bytes([frame[place] ^ 1]) + frame[place + 1 :]


def in_pieces(channel: Channel, received: Received) -> None:
    frame = encode_frame(m.Done.type_code, m.encode(m.Done()), request_id=received.request_id)
    channel._stream.send(frame[:20], soon())
    channel.wait_readable(Deadline.after(0.05))
    channel._stream.send(frame[20:], soon())


def cut_off(channel: Channel, received: Received) -> None:
    framed(lambda frame: frame[:20])(channel, received)
    channel.close()


def hung_up(channel: Channel, _: Received) -> None:
    channel.close()


def silence(channel: Channel, _: Received) -> None:
    channel.wait_readable(soon(60))  # until the client has given up


class Scripted:
    """A port that gives one answer after the other, and then always the last one; pings are answered."""

    def __init__(self, *answers: Answer) -> None:
        self.heard: list[m.Message] = []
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
                said(PONG)(channel, received)
                continue
            self.heard.append(received.message)
            (self._answers.pop(0) if len(self._answers) > 1 else self._answers[0])(channel, received)

    def close(self) -> None:
        self._stop.set()
        self._thread.join()


DONE = said(m.Done())
MASTERS: dict[str, tuple[Answer, ...]] = {
    "the answer": (DONE,),
    "an answer in pieces": (in_pieces,),
    "a final error": (said(AlreadyExists("/x")),),
    "busy": (said(Overloaded("later")), DONE),
    "no servers": (said(NotEnoughServers("no server")), DONE),
    "an election": (said(NotLeader("not me")), said(OutcomeUnknown("?")), DONE),
    "a lost answer": (hung_up, DONE),
    "a lost answer, and then a refusal": (hung_up, said(AlreadyExists("/x"))),
    "a torn answer": (
        lambda channel, received: (framed(lambda frame: frame[:20])(channel, received), channel.close()),
        DONE,
    ),  # type: ignore[dict-item]
    "a wrong prefix": (framed(lambda frame: flipped(frame, 9)), DONE),
    "a wrong header": (framed(lambda frame: flipped(frame, 36)), DONE),
    "another message": (said(PONG),),
    "the answer to another call": (framed(number=1), DONE),
    "an answer with a payload": (framed(payload=b"x"), DONE),
    "silence": (silence, DONE),
}


@dataclass(frozen=True)
class Outcome:
    """What a caller hears, what of it the master heard, and whether all of that was one and the same change."""

    told: str
    heard: int
    calls: int


def changed(answers: tuple[Answer, ...], *, is_short: bool) -> Outcome:
    with closing(Scripted(*answers)) as master, closing(ChannelPool(KEY)) as pool:
        masters = Masters("test", (master.address,), pool, attempt_timeout_s=0.4 if silence in answers else 60.0)
        if is_short:
            masters.call(m.Ping(), m.Pong, soon())
        try:
            told = repr(Calls(masters).call(lambda call: m.MakeDirectory(call, "/x"), m.Done, soon(60)))
        except DfsError as error:
            told = f"{type(error).__name__} {error.message.replace(master.address, 'the master')}"
        return Outcome(told, len(master.heard), len({message.call for message in master.heard}))  # type: ignore[attr-defined]


@pytest.mark.parametrize("name", MASTERS)
def test_a_change_ends_alike_on_both_ways(name: str) -> None:
    outcome = changed(MASTERS[name], is_short=True)
    assert outcome == changed(MASTERS[name], is_short=False)
    assert outcome.calls == 1, "whatever is sent again is the same call"


def test_a_call_goes_the_short_way_when_a_connection_is_open(monkeypatch: pytest.MonkeyPatch) -> None:
    """Else the test above compares the long way with itself."""
    with closing(Scripted(DONE)) as master, closing(ChannelPool(KEY)) as pool:
        masters = Masters("test", (master.address,), pool)
        masters.call(m.Ping(), m.Pong, soon())
        monkeypatch.setattr(masters, "_ask_round", None)
        assert masters.call(m.Ping(), m.Pong, soon()) == PONG


# --- chunk servers ------------------------------------------------------------------------------------------------

SIZE, OFFSET, LENGTH = 300_000, 70_000, 5_000


def altered(change: Callable[[m.ReadRangesReply, bytes], tuple[m.ReadRangesReply, bytes]]) -> Answer:
    """Answer a read with something else than what was stored."""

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
    "no such chunk": said(ChunkNotFound("it was moved away")),
    "an old token": said(TokenExpired("old")),
    "busy": said(Overloaded("later")),
    "another message": said(PONG),
    "a torn answer": torn,
    "a closed connection": hung_up,
    "silence": silence,
}


@pytest.fixture(scope="module")
def servers(tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[LoopbackChunkServer]]:
    with loopback_servers(tmp_path_factory.mktemp("servers"), "a", "b") as running:
        yield running


def read_with(servers: list[LoopbackChunkServer], answer: Answer | None, *, is_short: bool) -> list[str]:
    """Return what servers were asked, and what the client thinks of them, in a read whose first answer is this."""
    told: list[str] = []
    answers = [answer]
    handle = new_chunk_handle()
    for server in servers:
        put(server.store, DATA, handle)
    with closing(ChannelPool(KEY)) as pool, pytest.MonkeyPatch.context() as patch:
        health = ServerHealth()
        reader = ReplicaReader(pool, health, LocalReplicas(KEY, is_used=False), 20.0)
        extent = LocatedExtent(handle, 0, SIZE, SIZE, crc32c(DATA), token(handle, Rights.READ), (0, 1))
        located = Located(0, 0, extent, tuple(map(info, servers)))

        def read(offset: int, *, is_short: bool) -> bytes:
            view = memoryview(bytearray(LENGTH))
            if is_short:
                reader.read_range(located, offset, view, relocate=never, path="/f")
            else:
                reading = RangeReading(located.plan(offset, LENGTH), Cancellation(), (Slice(offset, view),))
                reader.read(reading, relocate=never, path="/f")
            return bytes(view)

        assert read(0, is_short=False) == DATA[:LENGTH]  # a connection is open from here on
        for server in servers:
            patch.setattr(server.service, "_answer", noted(server, told, answers))
        assert read(OFFSET, is_short=is_short) == DATA[OFFSET : OFFSET + LENGTH]
        bad = health.bad(time.monotonic())
        told += [f"{server.path.name} is bad" for server in servers if server.store.server_id in bad]
        told.append(repr(reader.counts))
    return told


def test_damage_is_noticed_when_the_server_reads_the_range_alone(servers: list[LoopbackChunkServer]) -> None:
    """It remembers the checksums of what stands before and behind, from when the bytes were right."""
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


def noted(server: LoopbackChunkServer, told: list[str], answers: list[Answer | None]) -> Answer:
    """Note what a server is asked, and let the first of all give the answer in question."""
    answer_well = server.service._answer

    def answer(channel: Channel, received: Received) -> None:
        told.append(f"{server.path.name} {type(received.message).__name__}")
        given = answers.pop() if answers else None
        (given or answer_well)(channel, received)

    return answer


def never(*_: object) -> NoReturn:
    raise AssertionError("the masters need not be asked")


@pytest.mark.parametrize("name", READS)
def test_a_read_ends_alike_on_both_ways(
    name: str, servers: list[LoopbackChunkServer], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(chunk_reads, "PATIENCE_FIRST_S", 0.3 if name == "silence" else 60.0)
    found = [read_with(servers, READS[name], is_short=is_short) for is_short in (True, False)]
    assert found[0] == found[1]


def test_a_read_goes_the_short_way_when_a_connection_is_open(
    servers: list[LoopbackChunkServer], monkeypatch: pytest.MonkeyPatch
) -> None:
    read, asked = ReplicaReader.read, []

    def noted_read(self: ReplicaReader, reading: ChunkRead, *, relocate: Relocate, path: str) -> None:
        asked.append(reading)
        read(self, reading, relocate=relocate, path=path)

    monkeypatch.setattr(ReplicaReader, "read", noted_read)
    read_with(servers, None, is_short=True)
    assert len(asked) == 1, "only the first one, which opens the connection"


def test_a_connection_stays_that_of_its_server_when_the_places_of_a_chunk_change(
    servers: list[LoopbackChunkServer], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Another thread noted new places while this one had asked the server that was the first."""
    monkeypatch.setattr(chunk_reads, "PATIENCE_FIRST_S", 0.01)
    handle = new_chunk_handle()
    for server in servers:
        put(server.store, DATA, handle)
    old, new = map(info, servers)
    extent = LocatedExtent(handle, 0, SIZE, SIZE, crc32c(DATA), token(handle, Rights.READ), (0, 1))
    view = memoryview(bytearray(LENGTH))
    with closing(ChannelPool(KEY)) as pool:
        reader = ReplicaReader(pool, ServerHealth(), LocalReplicas(KEY, is_used=False), 20.0, is_hedged=False)
        reader.read_range(Located(0, 0, extent, (old,)), 0, view, relocate=never, path="/f")
        answer, read, is_long = servers[0].service._answer, ReplicaReader.read, threading.Event()

        def answer_late(channel: Channel, received: Received) -> None:
            assert is_long.wait(30)
            answer(channel, received)

        def noted_read(self: ReplicaReader, reading: ChunkRead, *, relocate: Relocate, path: str) -> None:
            is_long.set()
            read(self, reading, relocate=relocate, path=path)

        monkeypatch.setattr(servers[0].service, "_answer", answer_late)
        monkeypatch.setattr(ReplicaReader, "read", noted_read)
        located = Located(0, 0, extent, (new,), first=old, first_until_s=time.monotonic() + 60)
        reader.read_range(located, OFFSET, view, relocate=never, path="/f")
        assert view == DATA[OFFSET : OFFSET + LENGTH]
        for server in (old, new):
            with contextlib.ExitStack() as stack:
                if (channel := pool.take_idle(server.address, bulk=True)) is not None:
                    assert stack.enter_context(channel).address == server.address
