"""Tests for pushes: large records flow down the chain while they arrive, and a failed push never fails a tail.

The servers are real, run in this process and communicate over loopback.
"""

import contextlib
import gc
import os
import threading
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

import pytest

from dfs import errors
from dfs.chunk import streams
from dfs.chunk.replication.chain import downstream_deadline
from dfs.chunk.streams import APPENDS_SIZE_MAX
from dfs.chunk.tails import pushes
from dfs.chunk.tails.pushes import PIECE_SIZE_MIN, PUSH_SIZE_MIN, PUSHES_MAX
from dfs.chunk.tails.service import BATCH_TIMEOUT_S, TailService
from dfs.client.appender import APPEND_TIMEOUT_S
from dfs.net import messages as m
from dfs.net.blocking.channel import Channel, Received, expect
from dfs.net.blocking.stream import _is_free
from dfs.net.parts import RecordGroup
from dfs.net.security.auth import ClusterKey, Rights
from dfs.net.security.caller import Caller
from dfs.net.security.key_tokens import Operation, sign_key_token
from dfs.rules.checksum import crc32c
from dfs.rules.ids import new_chunk_handle
from dfs.runtime.clock import SYSTEM_CLOCK, StallTimeout
from dfs.testing import cluster
from dfs.testing.cluster import WAIT_S
from tests.support.in_process.chunk_server import KEY, loopback_servers, refusal, soon, token

pytestmark = pytest.mark.guarantee("Record append is exactly-once")
HEAD, MIDDLE, LAST = range(3)
downstream = pytest.mark.parametrize("position", [MIDDLE, LAST], ids=["middle", "last"])
SIZE = 4 * PIECE_SIZE_MIN
LARGE, OTHER = os.urandom(SIZE), os.urandom(SIZE)
TAIL_SIZE = 16 * SIZE
wait_until = partial(cluster.wait_until, interval_s=0.002)
Fault = Callable[[Channel, Received], object]


class Chain:
    """A tail on three servers. `requests` has what each server was sent; `faults` replace its service of pushes."""

    def __init__(self, stack: contextlib.ExitStack, directory: Path) -> None:
        self.servers = stack.enter_context(loopback_servers(directory, "a", "b", "c"))
        self.handle = new_chunk_handle()
        self.token = token(self.handle, Rights.APPEND)
        self.requests: list[list[Received]] = [[], [], []]
        self.faults: dict[int, Fault] = {}
        self.hung: set[int] = set()
        self.resumed = threading.Event()
        self._stack = stack
        stack.callback(self.resumed.set)
        self.tails = [TailService(it.store.data_disks, it.store, it.service.peers) for it in self.servers]
        for position, server in enumerate(self.servers):
            server.service.tails = self.tails[position]
            self._intercept(position)
        addresses = tuple(server.address for server in self.servers[1:])
        self.tails[HEAD].reply(
            m.CreateTail(
                self.handle, token(self.handle, Rights.SEAL), addresses, 0, TAIL_SIZE, TAIL_SIZE // 4, (), True
            ),
            b"",
        )

    def _intercept(self, position: int) -> None:
        serve = self.tails[position].answer

        def answer(channel: Channel, received: Received) -> m.Message:
            self.requests[position].append(received)
            if position in self.hung:
                self.resumed.wait()
            if position in self.faults and isinstance(received.message, m.PushRecords):
                self.faults[position](channel, received)
                return m.Done()
            return serve(channel, received)

        self.tails[position].answer = answer

    def connect(self, position: int = HEAD, key: ClusterKey = KEY) -> Channel:
        return self._stack.enter_context(Channel.connect(self.servers[position].address, key, soon(), bulk=True))

    def request(self, *records: bytes, appender: int = 1, first: int = 1) -> m.AppendRecords:
        group = RecordGroup(bytes([appender]) * 16, first, 1, tuple(map(len, records)), tuple(map(crc32c, records)))
        return m.AppendRecords(self.handle, self.token, group)

    def send(self, *records: bytes, appender: int = 1, first: int = 1) -> Channel:
        channel = self.connect()
        channel.send(self.request(*records, appender=appender, first=first), soon(), payload=b"".join(records))
        return channel

    def append(self, *records: bytes, appender: int = 1, first: int = 1) -> tuple[int, ...]:
        with self.send(*records, appender=appender, first=first) as channel:
            return offsets(channel)

    def send_half(self, appender: int = 1) -> Channel:
        """Send the first half of `LARGE`, and wait until the last server has the request."""
        channel, before = self.connect(), self.push_count(LAST)
        channel.send(self.request(LARGE, appender=appender), soon(), payload_size=SIZE)
        channel.send_bytes(LARGE[: SIZE // 2], soon())
        wait_until(lambda: self.push_count(LAST) > before, WAIT_S, "the push has reached the last server")
        return channel

    def push_count(self, position: int) -> int:
        return sum(isinstance(it.message, m.PushRecords) for it in self.requests[position])

    def batch_sizes(self, position: int = LAST) -> list[int]:
        """Return the payload size of each batch that a server was sent."""
        return [it.payload_size for it in self.requests[position] if isinstance(it.message, m.ReplicateRecords)]

    def assert_stored(self, content: bytes) -> None:
        """Assert that all replicas have `content`, and that no server still holds anything for a push."""
        for tails in self.tails:
            file = tails._open[self.handle].file
            assert file.read(0, file.length, TAIL_SIZE)[3] == content
        wait_until(self.is_released, WAIT_S, "all memory and slots are released")
        for server in self.servers:
            server.service.peers.close_idle(0.0)
        wait_until(lambda: not any(it.talking for it in self.servers[1:]), WAIT_S, "only pooled connections were open")

    def is_released(self) -> bool:
        return all(
            not (it._pushes._held or it._pushes._budget._used or it._budget._used)
            and it._pushes._slots._value == PUSHES_MAX
            and all(map(_is_free, it._buffers._buffers))
            for it in self.tails
        )


@pytest.fixture
def chain(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Chain]:
    """Return a chain without timeouts for pushes, or a garbage collector that could hide a leaked buffer."""
    for name in ("fsync", "fdatasync"):
        monkeypatch.setattr(os, name, lambda _fd: None)  # durability is not under test
    monkeypatch.setattr(pushes, "PUSH_TIMEOUT_S", WAIT_S)
    monkeypatch.setattr(pushes, "is_own_address", lambda _address: False)
    with contextlib.ExitStack() as stack:
        gc.disable()
        stack.callback(gc.enable)
        yield Chain(stack, tmp_path)


def offsets(channel: Channel) -> tuple[int, ...]:
    return expect(channel.receive(soon()).message, m.AppendRecordsReply).offsets


def answering(error: errors.DfsError) -> Fault:
    def refuse(channel: Channel, received: Received) -> None:
        channel.skip_payload(received.payload_size, soon())
        channel.send(m.ErrorReply.of(error), soon())

    return refuse


def disconnect(channel: Channel, _received: Received) -> None:
    channel.skip_payload(PIECE_SIZE_MIN, soon())
    raise errors.ConnectionFailed("the server died")


# --- the data flow


def test_only_large_requests_are_pushed_and_data_crosses_each_link_once(chain: Chain) -> None:
    small, large = LARGE[: PUSH_SIZE_MIN - 1], LARGE[:PUSH_SIZE_MIN]
    assert chain.append(small) == (0,)
    assert chain.append(large, first=2) == (len(small),)
    assert chain.push_count(LAST) == 1
    assert chain.batch_sizes(MIDDLE) == chain.batch_sizes(LAST) == [len(small), 0]
    chain.assert_stored(small + large)


@pytest.mark.parametrize("remote", [None, MIDDLE, LAST])
def test_records_are_pushed_only_if_the_chain_leaves_the_machine(
    chain: Chain, monkeypatch: pytest.MonkeyPatch, remote: int | None
) -> None:
    monkeypatch.setattr(
        pushes, "is_own_address", lambda address: not remote or address != chain.servers[remote].address
    )
    assert chain.append(LARGE) == (0,)
    assert chain.batch_sizes() == [0 if remote else SIZE]
    chain.assert_stored(LARGE)


def test_bytes_reach_the_last_server_before_the_appender_has_finished(chain: Chain) -> None:
    arrived = []
    chain.faults[LAST] = lambda channel, _: arrived.append(channel.receive_bytes(PIECE_SIZE_MIN, soon()))
    with chain.send_half():
        wait_until(lambda: bool(arrived), WAIT_S, "the first piece has arrived")
    assert arrived == [LARGE[:PIECE_SIZE_MIN]]


def test_batch_of_pushed_and_small_groups_gives_identical_replicas(chain: Chain) -> None:
    tail, records, channels = chain.tails[HEAD]._open[chain.handle], [b"one", LARGE, b"two", OTHER, b"three"], []
    tail._is_running = True  # as during a batch, so that the requests queue up
    for number, record in enumerate(records):
        channels.append(chain.send(record, appender=number))
        wait_until(lambda: len(tail._queue) == len(channels), WAIT_S, "the request is queued")
    with tail._changed:
        tail._is_running = False
        tail._changed.notify_all()
    assert [offsets(it) for it in channels] == [(0,), (3,), (SIZE + 3,), (SIZE + 6,), (2 * SIZE + 6,)]
    assert chain.batch_sizes() == [len(b"onetwothree")]
    chain.assert_stored(b"".join(records))


def test_retry_stores_only_the_new_records(chain: Chain) -> None:
    assert chain.append(LARGE) == chain.append(LARGE) == (0,)
    assert chain.append(LARGE, OTHER) == (0, SIZE)
    assert chain.batch_sizes() == [0, SIZE], "a push that includes stored records is not used"
    chain.assert_stored(LARGE + OTHER)


def test_records_of_an_access_key_are_pushed(chain: Chain) -> None:
    caller = Caller(b"k" * 16, 1)
    key = ClusterKey.from_access_key(KEY.derive_access_key(caller.key_id, caller.generation))
    chain.token = sign_key_token(KEY, caller, chain.handle, Operation.APPEND, SYSTEM_CLOCK.wall_ms() + 600_000, b"")
    request = chain.request(LARGE)
    with chain.connect(MIDDLE, key) as channel:
        channel.send(m.PushRecords(chain.handle, chain.token, 1, request.group), soon(), payload=LARGE)
        assert isinstance(refusal(channel), errors.TokenInvalid), "only a server may push"
    with chain.connect(HEAD, key) as channel:
        channel.send(request, soon(), payload=LARGE)
        assert offsets(channel) == (0,)
    assert chain.batch_sizes() == [0]
    chain.assert_stored(LARGE)


# --- faulty appenders


def test_stalled_appender_does_not_delay_another_and_can_finish(chain: Chain) -> None:
    stalled = chain.send_half()
    assert chain.append(OTHER, appender=2) == (0,)
    stalled.send_bytes(LARGE[SIZE // 2 :], soon())
    assert offsets(stalled) == (SIZE,)
    assert chain.batch_sizes() == [0, 0]
    chain.assert_stored(OTHER + LARGE)


@pytest.mark.parametrize("is_dead", [True, False], ids=["dies", "times out"])
def test_incomplete_record_leaves_nothing_behind(chain: Chain, monkeypatch: pytest.MonkeyPatch, is_dead: bool) -> None:
    with monkeypatch.context() as patch:
        if not is_dead:
            patch.setattr("dfs.chunk.tails.service.PAYLOAD_TIMEOUT_S", 0.1)
        channel = chain.send_half()
        if is_dead:
            channel.close()
        chain.assert_stored(b"")
    assert chain.append(OTHER, appender=2) == (0,)
    assert chain.batch_sizes() == [0]
    chain.assert_stored(OTHER)


def test_corrupt_record_is_rejected_and_can_be_sent_again(chain: Chain) -> None:
    channel = chain.connect()
    channel.send(chain.request(LARGE, OTHER), soon(), payload=LARGE + LARGE)
    assert isinstance(refusal(channel), errors.ChunkCorrupt)
    channel.send(chain.request(LARGE, OTHER), soon(), payload=LARGE + OTHER)
    assert offsets(channel) == (0, SIZE)
    assert chain.batch_sizes() == [0]
    chain.assert_stored(LARGE + OTHER)


def test_append_to_a_downstream_server_is_not_pushed(chain: Chain) -> None:
    """The number of such a push could be that of one from the head, which it would replace."""
    with chain.connect(MIDDLE) as channel:
        channel.send(chain.request(LARGE), soon(), payload=LARGE)
        assert isinstance(refusal(channel), errors.InvalidArgument)
    assert chain.push_count(LAST) == 0


# --- closed tails


def test_full_tail_rejects_pushed_records_and_accepts_smaller_ones(chain: Chain) -> None:
    for appender in range(4):
        chain.append(LARGE * 4 if appender else LARGE * 3, appender=appender)
    with pytest.raises(errors.TailClosed, match="full"):
        chain.append(OTHER * 2, appender=4)
    chain.append(OTHER, appender=4)
    chain.assert_stored(LARGE * 15 + OTHER)


@pytest.mark.parametrize("position", [HEAD, MIDDLE, LAST])
def test_fence_during_a_push_prevents_the_acknowledgement(chain: Chain, position: int) -> None:
    channel = chain.send_half()
    assert chain.tails[position].reply(m.FenceTail(chain.handle, b""), b"")[0].length == 0
    channel.send_bytes(LARGE[SIZE // 2 :], soon())
    assert isinstance(refusal(channel), errors.TailClosed)
    with pytest.raises(errors.TailClosed):
        chain.append(OTHER, appender=2)
    assert chain.push_count(MIDDLE) == 1, "a closed tail pushes nothing"
    assert chain.tails[position]._open[chain.handle].file.length == 0
    wait_until(chain.is_released, WAIT_S, "all memory and slots are released")


# --- faulty servers


@downstream
def test_batch_carries_the_data_of_a_failed_push(chain: Chain, position: int) -> None:
    chain.faults[position] = disconnect
    assert chain.append(LARGE) == (0,)
    chain.assert_stored(LARGE)
    chain.faults.clear()
    assert chain.append(OTHER, first=2) == (SIZE,)
    assert chain.push_count(MIDDLE) == 2
    assert chain.batch_sizes() == [SIZE, 0]
    chain.assert_stored(LARGE + OTHER)


@downstream
def test_push_that_is_corrupted_between_servers_is_not_used(chain: Chain, position: int) -> None:
    def corrupt(channel: Channel, received: Received) -> None:
        def receive_into(buffer: memoryview, deadline: object) -> None:
            del channel.receive_into
            channel.receive_into(buffer, deadline)
            buffer[0] ^= 1

        channel.receive_into = receive_into
        TailService.answer(chain.tails[position], channel, received)

    chain.faults[position] = corrupt
    assert chain.append(LARGE) == (0,)
    assert chain.batch_sizes() == [SIZE]
    chain.assert_stored(LARGE)


@downstream
def test_push_does_not_wait_for_memory(chain: Chain, monkeypatch: pytest.MonkeyPatch, position: int) -> None:
    """Otherwise the stalled appenders of other files, which hold that memory, would delay every large request."""
    monkeypatch.setattr(streams, "STREAM_WAIT_S", WAIT_S)
    with chain.tails[position]._pushes._budget.reserved(APPENDS_SIZE_MAX):
        assert chain.append(LARGE) == (0,)
    assert chain.append(OTHER, first=2) == (SIZE,)
    assert chain.batch_sizes() == [SIZE, 0]
    chain.assert_stored(LARGE + OTHER)


@pytest.mark.parametrize("position", [HEAD, MIDDLE])
def test_push_does_not_wait_for_a_slot(chain: Chain, position: int) -> None:
    with contextlib.ExitStack() as stack:
        for _ in range(PUSHES_MAX):
            stack.enter_context(chain.tails[position]._pushes._slots)
        assert chain.append(LARGE) == (0,)
    assert chain.append(OTHER, first=2) == (SIZE,)
    assert chain.batch_sizes() == [SIZE, 0]
    chain.assert_stored(LARGE + OTHER)


@downstream
def test_push_that_times_out_is_not_tried_again(chain: Chain, monkeypatch: pytest.MonkeyPatch, position: int) -> None:
    monkeypatch.setattr(pushes, "PUSH_TIMEOUT_S", 0.1)
    chain.faults[position] = lambda *_: chain.resumed.wait()
    assert chain.append(LARGE) + chain.append(OTHER, first=2) == (0, SIZE)
    assert chain.push_count(MIDDLE) <= 1
    chain.resumed.set()
    chain.assert_stored(LARGE + OTHER)


def test_only_the_head_stops_pushing(chain: Chain) -> None:
    """The head can miss a failure. If the middle server then refused all pushes, it would get all data twice."""
    chain.faults[LAST] = answering(errors.DeadlineExceeded("too slow"))
    with chain.connect(MIDDLE) as channel:
        channel.send(m.PushRecords(chain.handle, chain.token, 9, chain.request(LARGE).group), soon(), payload=LARGE)
        assert isinstance(refusal(channel), errors.DeadlineExceeded)
    chain.faults.clear()
    chain.append(LARGE)
    assert chain.batch_sizes() == [0]


@downstream
def test_server_that_dies_during_a_push_is_named(chain: Chain, position: int) -> None:
    channel = chain.send_half()
    chain.servers[position].close()
    channel.send_bytes(LARGE[SIZE // 2 :], soon())
    error = refusal(channel)
    assert isinstance(error, errors.TailClosed)
    assert error.details["failed"] == chain.servers[position].address
    gc.collect()  # the error of a failed batch, unlike that of a push, occurs once per tail
    wait_until(chain.is_released, WAIT_S, "all memory and slots are released")


@downstream
@pytest.mark.parametrize("is_other", [False, True], ids=["missing", "other records"])
def test_batch_without_its_push_fails(chain: Chain, position: int, is_other: bool) -> None:
    def pretend(channel: Channel, received: Received) -> None:
        if is_other:
            chain.tails[position]._pushes._held[chain.handle, 1] = chain.request(OTHER).group, OTHER
        channel.skip_payload(received.payload_size, soon())
        channel.send(m.Done(), soon())
        channel.receive(soon())

    chain.faults[position] = pretend
    with pytest.raises(errors.TailClosed, match="push 1") as caught:
        chain.append(LARGE)
    assert caught.value.details["failed"] == chain.servers[position].address
    assert chain.tails[position]._open[chain.handle].file.length == 0
    assert chain.tails[HEAD]._open[chain.handle]._committed == 0


@downstream
def test_progress_of_a_slow_server_reaches_the_appender(chain: Chain, position: int) -> None:
    def report_then_serve(channel: Channel, received: Received) -> None:
        channel.payload_timeout(received, WAIT_S).delivered(123, 1.0)
        TailService.answer(chain.tails[position], channel, received)

    chain.faults[position], reports = report_then_serve, []
    timeout = StallTimeout(soon(WAIT_S).at_s, WAIT_S, lambda *report: reports.append(report))
    with chain.connect() as channel:
        channel.send(chain.request(LARGE), timeout, request_id=m.PROGRESS_ID_MIN, payload=LARGE)
        expect(channel.receive(timeout).message, m.AppendRecordsReply)
    assert (123, 1.0) in reports
    assert chain.batch_sizes() == [0]
    chain.assert_stored(LARGE)


def test_appender_that_cannot_be_told_of_progress_does_not_fail_its_push(
    chain: Chain, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(*_report: object) -> None:
        raise errors.ConnectionFailed("the appender has died")

    def report_then_serve(channel: Channel, received: Received) -> None:
        channel.send(m.Progress(1, 1), soon())
        TailService.answer(chain.tails[MIDDLE], channel, received)

    chain.faults[MIDDLE] = report_then_serve
    monkeypatch.setattr(Channel, "_send_progress", fail)
    with chain.connect() as channel:
        channel.send(chain.request(LARGE), soon(), request_id=m.PROGRESS_ID_MIN, payload=LARGE)
        wait_until(chain.batch_sizes, WAIT_S, "the batch has arrived")
    assert chain.batch_sizes() == [0]
    wait_until(chain.is_released, WAIT_S, "the append has ended")


def test_progress_does_not_prolong_a_push_forever(chain: Chain, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pushes, "STEP_TIME_MAX_S", -1.0)

    def only_report(channel: Channel, received: Received) -> None:
        channel.skip_payload(received.payload_size, soon())
        channel.send(m.Progress(1, 1), soon())

    chain.faults[MIDDLE] = only_report
    assert chain.append(LARGE) == (0,)
    assert chain.batch_sizes() == [SIZE]
    chain.assert_stored(LARGE)


def test_timeouts_of_a_push_and_a_batch_are_shorter_than_that_of_the_appender() -> None:
    assert pushes.PUSH_TIMEOUT_S + downstream_deadline(BATCH_TIMEOUT_S, 3).remaining_s() < APPEND_TIMEOUT_S


@pytest.mark.full
@pytest.mark.no_pauses(reason="the timeouts are the subject")
@downstream
def test_appender_learns_of_a_hung_server(chain: Chain, monkeypatch: pytest.MonkeyPatch, position: int) -> None:
    monkeypatch.setattr(pushes, "PUSH_TIMEOUT_S", 1.0)
    chain.hung.add(position)
    reply = chain.send(LARGE * 4).receive(soon(WAIT_S)).message
    assert chain.push_count(position) == 1
    error = expect(reply, m.ErrorReply).error()
    assert isinstance(error, errors.TailClosed)
    assert error.details["failed"] in [server.address for server in chain.servers[MIDDLE : position + 1]]


@pytest.mark.parametrize("hung", [1, 2])
def test_chain_blames_the_server_that_hangs(chain: Chain, monkeypatch: pytest.MonkeyPatch, hung: int) -> None:
    """Each server waits less long than the one before it, so the last that waits is the first to give up."""
    monkeypatch.setattr(m, "TAIL_CREATE_TIMEOUT_S", 3.0)
    monkeypatch.setattr("dfs.chunk.tails.service.BATCH_TIMEOUT_S", 3.0)
    chain.hung.add(hung)
    handle, addresses = new_chunk_handle(), tuple(server.address for server in chain.servers[1:])
    create = m.CreateTail(handle, token(handle, Rights.SEAL), addresses, 0, TAIL_SIZE, TAIL_SIZE // 4, (), True)
    for call in (lambda: chain.connect().call(create, soon()), lambda: chain.append(b"record")):
        with pytest.raises(errors.DfsError) as raised:
            call()
        assert raised.value.details["failed"] == chain.servers[hung].address
