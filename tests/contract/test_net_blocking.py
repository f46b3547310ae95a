"""Tests for the blocking transport: payloads, sendfile, deadlines and channel state."""

import contextlib
import errno
import os
import socket
import struct
import threading
from collections import Counter
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, cast

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from dfs.errors import (
    ConfigError,
    ConnectionFailed,
    DeadlineExceeded,
    DiskFailed,
    FrameCorrupt,
    InternalError,
    NotFound,
    ProtocolError,
)
from dfs.net.blocking import stream as stream_module
from dfs.net.blocking.channel import Channel, accept_stream, expect
from dfs.net.blocking.listener import Listener, ServeLimits, serve_forever
from dfs.net.blocking.stream import READ_AHEAD_SIZE, SocketStream
from dfs.net.frames import encode_frame
from dfs.net.messages import Done, ErrorReply, Ping, Pong, ReadChunkReply, Stat, WriteData, encode
from dfs.net.resolver import ResolvedAddress
from dfs.net.security.auth import ClusterKey
from dfs.net.sockets import resolve_address
from dfs.rules.addresses import split_address
from dfs.runtime.clock import Deadline

KEY = ClusterKey.from_secret(b"s" * 32, "demo")
TIMEOUT_S = 60.0
Pair = tuple[Channel, Channel]


def long_deadline() -> Deadline:
    return Deadline.after(TIMEOUT_S)


def soon() -> Deadline:
    return Deadline.after(0.1)


@contextlib.contextmanager
def channel_pair() -> Iterator[Pair]:
    """Yield both ends of one authenticated connection over loopback."""
    listener = Listener.bind("127.0.0.1:0")
    accepted: list[Channel] = []

    def accept() -> None:
        stream = None
        while stream is None:
            stream = listener.accept()
        accepted.append(accept_stream(stream, KEY, long_deadline()))

    thread = threading.Thread(target=accept)
    thread.start()
    near = Channel.connect(listener.address, KEY, long_deadline(), bulk=True)
    thread.join(TIMEOUT_S)
    listener.close()
    with near, accepted[0] as far:
        yield near, far


@pytest.fixture
def pair() -> Iterator[Pair]:
    with channel_pair() as made:
        yield made


def in_thread(work: object) -> threading.Thread:
    assert callable(work)
    thread = threading.Thread(target=work)
    thread.start()
    return thread


def received_payload(channel: Channel, size: int) -> bytes:
    buffer = bytearray(size)
    channel.receive_into(memoryview(buffer), long_deadline())
    return bytes(buffer)


@settings(
    deadline=None, max_examples=30, suppress_health_check=[HealthCheck.function_scoped_fixture, HealthCheck.too_slow]
)
@given(
    sizes=st.lists(st.sampled_from([0, 1, 63, READ_AHEAD_SIZE - 36, READ_AHEAD_SIZE, 70_000]), max_size=4),
    header=st.sampled_from([0, 4, READ_AHEAD_SIZE, 100_000]),
    piece=st.sampled_from([1000, 65_536, 1 << 20]),
)
def test_payloads_of_any_size_arrive_between_their_frames(
    pair: Pair, sizes: list[int], header: int, piece: int
) -> None:
    near, far = pair
    payloads = [os.urandom(size) for size in sizes]

    def send() -> None:
        for index, payload in enumerate(payloads):
            near.send(WriteData(bytes(header)), long_deadline(), request_id=index, payload=payload)
        near.send(Ping(), long_deadline())

    sender = in_thread(send)
    for index, payload in enumerate(payloads):
        message, request_id, timeout_ms, size = far.receive(long_deadline())
        assert (message, request_id, size) == (WriteData(bytes(header)), index, len(payload))
        assert 0 < timeout_ms <= TIMEOUT_S * 1000
        data = b""
        while len(data) < size:
            data += received_payload(far, min(piece, size - len(data)))
        assert data == payload
    assert far.receive(long_deadline()).message == Ping()
    sender.join(TIMEOUT_S)
    assert (near.is_broken, far.is_broken) == (False, False)


def test_payload_can_mix_memory_and_file_ranges(pair: Pair, tmp_path: Path) -> None:
    near, far = pair
    content = os.urandom(3_000_000)
    (tmp_path / "chunk").write_bytes(content)

    def send() -> None:
        with (tmp_path / "chunk").open("rb") as file:
            near.send(ReadChunkReply(0, b"", 0), long_deadline(), payload_size=10 + 2_000_000 + 3)
            near.send_bytes(b"0123456789", long_deadline())
            near.send_file(file.fileno(), 500_000, 2_000_000, long_deadline())
            near.send_bytes(memoryview(b"end"), long_deadline())
            near.send(Done(), long_deadline())

    sender = in_thread(send)
    assert far.receive(long_deadline()).payload_size == 2_000_013
    assert received_payload(far, 2_000_013) == b"0123456789" + content[500_000:2_500_000] + b"end"
    assert far.receive(long_deadline()).message == Done()
    sender.join(TIMEOUT_S)


@pytest.mark.parametrize("number", [errno.EINVAL, errno.ENOSYS])
def test_send_file_falls_back_to_read_without_sendfile(
    pair: Pair, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, number: int
) -> None:
    near, far = pair
    content = os.urandom(1_000_000)
    (tmp_path / "chunk").write_bytes(content)

    def refuse(*_arguments: object) -> int:
        raise OSError(number, os.strerror(number))

    monkeypatch.setattr(os, "sendfile", refuse)

    def send() -> None:
        with (tmp_path / "chunk").open("rb") as file:
            near.send(ReadChunkReply(0, b"", 0), long_deadline(), payload_size=700_000)
            near.send_file(file.fileno(), 1000, 700_000, long_deadline())

    sender = in_thread(send)
    assert received_payload(far, far.receive(long_deadline()).payload_size) == content[1000:701_000]
    sender.join(TIMEOUT_S)
    assert not near.is_broken


def test_stream_is_usable_after_a_skipped_payload(pair: Pair) -> None:
    near, far = pair

    def send() -> None:
        for _ in range(2):
            near.send(WriteData(b""), long_deadline(), payload=bytes(300_000))

    sender = in_thread(send)
    for _ in range(2):
        far.skip_payload(far.receive(long_deadline()).payload_size, long_deadline())
    sender.join(TIMEOUT_S)
    far.send(Done(), long_deadline())
    assert near.receive(long_deadline()).message == Done()


def test_short_file_breaks_the_connection_instead_of_padding(pair: Pair, tmp_path: Path) -> None:
    near, _ = pair
    (tmp_path / "chunk").write_bytes(bytes(1000))
    near.send(ReadChunkReply(0, b"", 0), long_deadline(), payload_size=1001)
    with (tmp_path / "chunk").open("rb") as file, pytest.raises(DiskFailed, match="1 bytes shorter"):
        near.send_file(file.fileno(), 0, 1001, long_deadline())
    assert near.is_broken


def test_receive_times_out(pair: Pair) -> None:
    near, far = pair
    with pytest.raises(DeadlineExceeded, match="waiting for") as caught:
        near.receive(soon())
    assert caught.value.details == {"address": near.address}
    assert near.is_broken
    assert not far.is_broken


def test_incomplete_payload_times_out(pair: Pair) -> None:
    near, far = pair
    near.send(WriteData(b""), long_deadline(), payload_size=200_000)
    near.send_bytes(bytes(100_000), long_deadline())
    far.receive(long_deadline())
    with pytest.raises(DeadlineExceeded):
        far.receive_into(memoryview(bytearray(200_000)), soon())
    assert far.is_broken


@pytest.mark.parametrize("way", ["payload", "send_bytes", "send_file"])
def test_send_to_a_peer_that_does_not_read_times_out(pair: Pair, tmp_path: Path, way: str) -> None:
    near, _ = pair
    size = 128 * 1024 * 1024  # far more than the socket buffers hold
    (tmp_path / "chunk").touch()
    os.truncate(tmp_path / "chunk", size)
    if way != "payload":
        near.send(WriteData(b""), long_deadline(), payload_size=size)
    data = bytes(size)
    with (tmp_path / "chunk").open("rb") as file:
        ways: dict[str, Callable[[], None]] = {
            "payload": lambda: near.send(WriteData(b""), Deadline.after(0.3), payload=data),
            "send_bytes": lambda: near.send_bytes(data, Deadline.after(0.3)),
            "send_file": lambda: near.send_file(file.fileno(), 0, size, Deadline.after(0.3)),
        }
        with pytest.raises(DeadlineExceeded, match="sending to"):
            ways[way]()
    assert near.is_broken


def test_connect_times_out() -> None:
    with contextlib.ExitStack() as stack:
        full = stack.enter_context(socket.socket())
        full.bind(("127.0.0.1", 0))
        full.listen(0)
        for _ in range(4):  # fill the listen backlog, so that the kernel drops further SYNs
            sock = stack.enter_context(socket.socket())
            sock.setblocking(False)
            sock.connect_ex(full.getsockname())
        with pytest.raises(DeadlineExceeded, match=r"(connecting to|waiting for) 127"):
            Channel.connect(f"127.0.0.1:{full.getsockname()[1]}", KEY, Deadline.after(0.3))


@pytest.mark.parametrize("host", ["a..b", "x" * 70, "é" * 100])
def test_invalid_host_name_is_rejected(host: str) -> None:
    with pytest.raises(ConnectionFailed, match="invalid host name"):
        Channel.connect(f"{host}:7401", KEY, long_deadline())
    with pytest.raises(ConfigError, match="invalid host name"):
        Listener.bind(f"{host}:0")


def test_lack_of_descriptors_is_a_connection_error(monkeypatch: pytest.MonkeyPatch) -> None:
    def refused(*_: object) -> socket.socket:
        raise OSError(errno.EMFILE, "Too many open files")

    monkeypatch.setattr(socket, "socket", refused)
    with pytest.raises(ConnectionFailed, match="ulimit"):
        Channel.connect("127.0.0.1:7401", KEY, long_deadline())


def test_unsupported_address_family_is_skipped(monkeypatch: pytest.MonkeyPatch) -> None:
    real, resolved = socket.socket, resolve_address

    def made(family: int = -1, *arguments: int, **named: int) -> socket.socket:
        if family == socket.AF_INET6:
            raise OSError(errno.EAFNOSUPPORT, "Address family not supported by protocol")
        return real(family, *arguments, **named)

    foreign = ResolvedAddress(socket.AF_INET6, socket.SOCK_STREAM, 0, ("::1", 0))
    monkeypatch.setattr(stream_module, "resolve_address", lambda *asked: (foreign, *resolved(*asked)))
    monkeypatch.setattr(socket, "socket", made)
    with channel_pair() as (near, far):
        assert not near.is_broken
        assert not far.is_broken


def test_eof_is_a_connection_error_with_the_address(pair: Pair) -> None:
    near, far = pair
    far.close()
    with pytest.raises(ConnectionFailed, match="it closed the connection") as caught:
        near.receive(long_deadline())
    assert caught.value.details == {"address": near.address}
    assert near.is_broken


def test_wait_readable_distinguishes_data_eof_and_timeout(pair: Pair) -> None:
    near, far = pair
    assert not near.wait_readable(Deadline.after(0))
    assert not near.wait_readable(Deadline.after(0.01))
    far.send(Ping(), long_deadline())
    far.send(Done(), long_deadline())
    assert near.wait_readable(long_deadline())
    assert near.receive(long_deadline()).message == Ping()
    assert near.wait_readable(long_deadline())  # whether the data is in the kernel or was read ahead
    assert near.receive(long_deadline()).message == Done()
    assert not near.is_broken
    far.close()
    assert near.wait_readable(long_deadline())


def test_error_during_wait_is_raised_by_the_next_receive(pair: Pair) -> None:
    near, far = pair
    far._stream._socket.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    far._stream._socket.close()  # sends a reset
    assert near.wait_readable(long_deadline())
    assert near.wait_readable(Deadline.after(0)), "the stream stays readable"
    with pytest.raises(ConnectionFailed, match="reset"):
        near.receive(long_deadline())
    assert near.is_broken


def test_read_ahead_during_a_wait_loses_no_payload(pair: Pair) -> None:
    near, far = pair
    body = os.urandom(3 * READ_AHEAD_SIZE)
    for _ in range(3):
        far.send(ErrorReply("conflict", "first"), long_deadline())
        far.send(WriteData(b"1234"), long_deadline(), payload=body)
    for _ in range(3):
        assert near.wait_readable(long_deadline())
        assert isinstance(near.receive(long_deadline()).message, ErrorReply)
        assert near.wait_readable(long_deadline())
        received = near.receive(long_deadline())
        assert received.payload_size == len(body)
        got = bytearray(len(body))
        near.receive_into(memoryview(got), long_deadline())
        assert got == body
    assert not near.wait_readable(Deadline.after(0))


class CountingSocket:
    """A socket wrapper that counts method calls."""

    def __init__(self, sock: socket.socket) -> None:
        self._socket = sock
        self.counts: Counter[str] = Counter()

    def __getattr__(self, name: str) -> Any:
        self.counts[name] += 1
        return getattr(self._socket, name)


def test_a_call_costs_one_send_and_one_receive_whatever_its_deadline(pair: Pair) -> None:
    near, far = pair

    def answer() -> None:
        with contextlib.suppress(ConnectionFailed):
            while True:
                far.send(Done(), long_deadline(), request_id=far.receive(long_deadline()).request_id)

    thread = threading.Thread(target=answer)
    thread.start()
    counting = CountingSocket(near._stream._socket)
    near._stream._socket = cast(socket.socket, counting)
    calls = 60
    for number in range(calls):
        deadline = Deadline.after(TIMEOUT_S + number % 3)
        near.send(Ping(), deadline, request_id=number + 1)
        while not near.wait_readable(deadline.no_later_than(0.9)):
            deadline.check("waiting for an answer")
        assert near.receive(deadline).message == Done()
    assert counting.counts["send"] == calls
    assert calls <= counting.counts["recv_into"] < 2 * calls, "only a socket timeout adds a receive"
    assert counting.counts["setsockopt"] <= 2, "one timeout per direction serves all calls"
    assert set(counting.counts) == {"send", "recv_into", "setsockopt"}
    near.close()
    thread.join(TIMEOUT_S)


def test_close_wakes_a_blocked_thread(pair: Pair) -> None:
    near, _ = pair
    caught: list[BaseException] = []

    def wait() -> None:
        try:
            near.receive(long_deadline())
        except ConnectionFailed as error:
            caught.append(error)

    waiting = in_thread(wait)
    near.close()
    waiting.join(TIMEOUT_S)
    assert len(caught) == 1
    assert near.is_broken
    near.close()


def test_unread_or_unsent_payload_is_an_internal_error(pair: Pair) -> None:
    near, far = pair
    near.send(WriteData(b""), long_deadline(), payload_size=5)
    assert near.is_broken
    with pytest.raises(InternalError, match="5 bytes of the declared payload were not sent"):
        near.send(Ping(), long_deadline())
    with pytest.raises(InternalError, match="cannot send 6 bytes, only 5"):
        near.send_bytes(b"123456", long_deadline())
    near.send_bytes(b"12345", long_deadline())
    far.receive(long_deadline())
    with pytest.raises(InternalError, match="5 bytes of the last payload were not read"):
        far.receive(long_deadline())
    with pytest.raises(InternalError, match="cannot read 6 bytes, only 5"):
        far.receive_into(memoryview(bytearray(6)), long_deadline())


def test_error_reply_is_raised_and_leaves_the_channel_usable(pair: Pair) -> None:
    near, far = pair

    def serve() -> None:
        for reply in (ErrorReply.of(NotFound("no /a", path="/a")), Done()):
            request = far.receive(long_deadline())
            far.send(reply, long_deadline(), request_id=request.request_id)

    serving = in_thread(serve)
    with pytest.raises(NotFound, match="no /a"):
        near.call(Stat("/a"), long_deadline())
    assert not near.is_broken
    assert near.call(Stat("/b"), long_deadline()) == Done()
    serving.join(TIMEOUT_S)


def test_reply_to_another_request_is_rejected(pair: Pair) -> None:
    near, far = pair
    serving = in_thread(
        lambda: far.send(Done(), long_deadline(), request_id=far.receive(long_deadline()).request_id + 1)
    )
    with pytest.raises(ProtocolError, match="replied to request 2"):
        near.call(Ping(), long_deadline())
    assert near.is_broken
    serving.join(TIMEOUT_S)


def test_close_reason_reaches_the_caller(pair: Pair) -> None:
    near, far = pair
    serving = in_thread(lambda: far.send_close_reason(ProtocolError("unknown message type 0x0999"), long_deadline()))
    with pytest.raises(ProtocolError, match="0x0999"):
        near.call(Ping(), long_deadline())
    assert near.is_broken
    serving.join(TIMEOUT_S)


def test_damaged_frame_is_refused_and_names_the_peer(pair: Pair) -> None:
    near, far = pair
    frame = bytearray(encode_frame(Ping.type_code, encode(Ping())))
    frame[-1] ^= 1
    far._stream.send(bytes(frame), long_deadline())
    with pytest.raises(FrameCorrupt, match=near.address):
        near.receive(long_deadline())
    assert near.is_broken


def test_expect_narrows_or_explains() -> None:
    assert expect(Done(), Done) == Done()
    with pytest.raises(ProtocolError, match="expected Pong, received Done"):
        expect(Done(), Pong)
    with pytest.raises(NotFound):
        expect(ErrorReply.of(NotFound("no /a")), Pong)


def test_oldest_unauthenticated_connection_is_evicted() -> None:
    listener, stop = Listener.bind("127.0.0.1:0"), threading.Event()
    limits = ServeLimits(handshakes_max=2, handshake_timeout_s=10 * TIMEOUT_S, drain_s=1.0)
    serving = in_thread(lambda: serve_forever(listener, KEY, lambda _: None, limits, stop))
    with contextlib.ExitStack() as stack:
        address = split_address(listener.address)
        oldest, _, newest = [stack.enter_context(socket.create_connection(address, TIMEOUT_S)) for _ in range(3)]
        assert oldest.recv(1) == b""
        newest.setblocking(False)
        with pytest.raises(BlockingIOError):
            newest.recv(1)
    stop.set()
    serving.join(TIMEOUT_S)
    assert not serving.is_alive()


def test_bind_errors_explain_the_cause() -> None:
    listener = Listener.bind("127.0.0.1:0")
    with pytest.raises(ConfigError, match="address already in use"):
        Listener.bind(listener.address)
    listener.close()
    with pytest.raises(ConfigError, match="does not have that address"):
        Listener.bind("192.0.2.1:0")
    with pytest.raises(ConfigError):
        Listener.bind("nonsense")


def may_select_cubic() -> bool:
    """Whether this user may select cubic: without CAP_NET_ADMIN it must be in tcp_allowed_congestion_control."""
    with socket.socket() as probe:
        try:
            probe.setsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, b"cubic")
        except OSError, AttributeError:
            return False
    return True


def test_bulk_connection_is_tuned_for_bulk(pair: Pair) -> None:
    for channel in pair:
        sock = channel._stream._socket
        assert sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY)
        assert sock.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)
        if may_select_cubic():
            assert sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, 16).rstrip(b"\0") == b"cubic"


# --- closing from another thread


class SlowSocket:
    """A socket wrapper whose first `shutdown` blocks, so that another thread can call `close` meanwhile."""

    def __init__(self, sock: socket.socket) -> None:
        self.is_shutting, self.may_shut = threading.Event(), threading.Event()
        self.numbers: list[tuple[int, int]] = []  # the descriptor before and after blocking
        self._socket = sock

    def shutdown(self, how: int) -> None:
        number = self._socket.fileno()
        if not self.is_shutting.is_set():  # the first time
            self.is_shutting.set()
            self.may_shut.wait(TIMEOUT_S)
        self.numbers.append((number, self._socket.fileno()))
        self._socket.shutdown(how)

    def __getattr__(self, name: str) -> object:
        return getattr(self._socket, name)


def test_interrupt_never_shuts_down_a_closed_descriptor() -> None:
    mine, theirs = socket.socketpair()
    stream = SocketStream(mine, "a peer")
    slow = SlowSocket(mine)
    stream._socket = cast(socket.socket, slow)
    number = mine.fileno()
    interrupter = threading.Thread(target=stream.interrupt)
    interrupter.start()
    assert slow.is_shutting.wait(TIMEOUT_S)
    is_closed = threading.Event()
    closer = threading.Thread(target=lambda: (stream.close(), is_closed.set()))  # type: ignore[func-returns-value]
    closer.start()
    is_closed.wait(0.2)  # without the lock, `close` would finish now and free the descriptor for reuse
    slow.may_shut.set()
    interrupter.join(TIMEOUT_S)
    closer.join(TIMEOUT_S)
    stream.interrupt()
    theirs.close()
    assert (number, number) in slow.numbers
    assert all(before == after for before, after in slow.numbers)
    assert mine.fileno() == -1
