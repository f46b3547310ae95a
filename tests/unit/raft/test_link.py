"""Tests that a Raft link accepts only authenticated, intact and ordered data from a master of the same cluster."""

import asyncio
import socket
import time
from typing import Any, cast

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from dfs.admin.local.ports import free_ports
from dfs.errors import AuthenticationFailed, ConfigError, DfsError, FrameTooLarge, ProtocolError, VersionMismatch
from dfs.net.resolver import ResolvedAddress, Resolver
from dfs.net.security.auth import ClusterKey
from dfs.raft import transport as raft_transport
from dfs.raft.link import FRAME_SIZE_MAX, LinkSession, pack_name
from dfs.raft.wire import (
    Append,
    AppendReply,
    Introduction,
    Ping,
    RaftMessage,
    ReadRound,
    Refusal,
    Refused,
    decode_body,
    encode_raft,
    join_bodies,
)

KEY = b"k" * 32
CLUSTER_KEY = ClusterKey.from_secret(KEY, "demo")
MEMBERS = frozenset(("m1", "m2", "m3"))


def pair(
    *, key: bytes = KEY, other_key: bytes = KEY, own: str = "m2", wanted: str = "m1", acceptor: str = "m1"
) -> tuple[LinkSession, LinkSession]:
    """Return a dialer and an acceptor."""
    return LinkSession({0: key}, own, MEMBERS, wanted), LinkSession({0: other_key}, acceptor, MEMBERS, None)


def connect(dialer: LinkSession, acceptor: LinkSession) -> None:
    _, challenge = acceptor.feed(dialer.start())
    _, proof = dialer.feed(challenge)
    assert acceptor.feed(proof) == ([], b"")


def test_both_sides_know_each_other_after_the_handshake() -> None:
    dialer, acceptor = pair()
    connect(dialer, acceptor)
    assert (dialer.is_up, acceptor.is_up) == (True, True)
    assert (dialer.peer, acceptor.peer) == ("m1", "m2")


@settings(max_examples=50, deadline=None)
@given(bodies=st.lists(st.binary(max_size=300), max_size=5), size=st.integers(1, 50))
def test_frames_arrive_in_order_however_they_are_split(bodies: list[bytes], size: int) -> None:
    dialer, acceptor = pair()
    connect(dialer, acceptor)
    stream = b"".join(dialer.seal(body) for body in bodies)
    arrived = [body for start in range(0, len(stream), size) for body in acceptor.feed(stream[start : start + size])[0]]
    assert arrived == bodies
    assert dialer.feed(acceptor.seal(b"back"))[0] == [b"back"]


def test_dialer_detects_a_wrong_key() -> None:
    dialer, acceptor = pair(other_key=b"o" * 32)
    _, challenge = acceptor.feed(dialer.start())
    with pytest.raises(AuthenticationFailed, match="compare the secret file"):
        dialer.feed(challenge)


def test_dialer_without_the_key_is_refused() -> None:
    dialer, acceptor = pair()
    acceptor.feed(dialer.start())
    with pytest.raises(AuthenticationFailed):
        acceptor.feed(bytes(32))
    assert not acceptor.is_up


@pytest.mark.parametrize(
    ("own", "wanted", "acceptor"), [("m9", "m1", "m1"), ("m2", "m3", "m1"), ("m1", "m1", "m1"), ("m2", "m1", "m3")]
)
def test_only_a_member_that_dials_this_master_is_accepted(own: str, wanted: str, acceptor: str) -> None:
    dialer, other = pair(own=own, wanted=wanted, acceptor=acceptor)
    with pytest.raises(AuthenticationFailed, match="compare"):
        other.feed(dialer.start())


def test_a_recorded_handshake_cannot_be_replayed() -> None:
    dialer, acceptor = pair()
    _, challenge = acceptor.feed(dialer.start())
    _, proof = dialer.feed(challenge)
    _, again = pair()
    again.feed(dialer.start())
    with pytest.raises(AuthenticationFailed):
        again.feed(proof)


def test_acceptors_proof_is_not_valid_for_the_dialer() -> None:
    dialer, acceptor = pair()
    _, challenge = acceptor.feed(dialer.start())
    with pytest.raises(AuthenticationFailed):
        acceptor.feed(challenge[-32:])


@settings(max_examples=60, deadline=None)
@given(position=st.integers(0, 10**6), bit=st.integers(0, 7))
def test_a_flipped_bit_in_a_frame_is_never_delivered(position: int, bit: int) -> None:
    dialer, acceptor = pair()
    connect(dialer, acceptor)
    stream = bytearray(dialer.seal(b"a body that matters"))
    stream[position % len(stream)] ^= 1 << bit
    try:
        bodies, _ = acceptor.feed(bytes(stream))
    except DfsError:
        return
    assert bodies == []  # the flip increased the size field, so the frame is incomplete


@pytest.mark.parametrize("wrong", ["replayed", "reordered", "reflected"])
def test_a_replayed_a_reordered_or_a_reflected_frame_is_refused(wrong: str) -> None:
    dialer, acceptor = pair()
    connect(dialer, acceptor)
    first, second = dialer.seal(b"1"), dialer.seal(b"2")
    stream = {"replayed": first + first, "reordered": second + first, "reflected": first}[wrong]
    receiver = dialer if wrong == "reflected" else acceptor
    with pytest.raises(AuthenticationFailed):
        receiver.feed(stream)


def test_frame_over_the_limit_is_refused_by_its_size_alone() -> None:
    dialer, acceptor = pair()
    connect(dialer, acceptor)
    with pytest.raises(FrameTooLarge, match=str(FRAME_SIZE_MAX)):
        acceptor.feed((FRAME_SIZE_MAX + 1).to_bytes(4, "little"))


def test_foreign_bytes_are_rejected_before_decoding() -> None:
    _, acceptor = pair()
    with pytest.raises(ProtocolError, match="does not speak Raft"):
        acceptor.feed(b"\x80\x04K\x01.".ljust(500, b"x"))


def test_version_mismatch_is_distinguished_from_a_wrong_secret() -> None:
    dialer, acceptor = pair()
    hello = bytearray(dialer.start())
    hello[4] += 1
    with pytest.raises(VersionMismatch, match="upgrade"):
        acceptor.feed(bytes(hello))


@pytest.mark.parametrize("name", ["", "x" * 65, "a\0b"])
def test_names_that_do_not_fit_the_hello_are_a_configuration_error(name: str) -> None:
    with pytest.raises(ConfigError):
        pack_name(name)


def test_messages_survive_the_codec() -> None:
    messages: list[RaftMessage] = [
        Append(2**40, 3, 9, 8, 2, [(b"\x00x", 9, 2), (b"\x01", 10, 3)]),
        AppendReply(1, 2, 3, False, True),
        ReadRound(4, 5),
        Ping(6),
    ]
    assert decode_body(join_bodies([encode_raft(message) for message in messages])) == messages


@given(body=st.binary(max_size=40))
def test_malformed_body_is_a_protocol_error(body: bytes) -> None:
    try:
        messages = decode_body(body)
    except ProtocolError:
        return
    assert isinstance(messages, list)


def test_dialer_survives_an_unexpected_exception(monkeypatch: pytest.MonkeyPatch) -> None:
    """For example, asyncio fails to start a resolver thread. Only this task connects these two masters."""
    monkeypatch.setattr(raft_transport, "REFUSED_RETRY_S", 0.0)
    faults: list[Exception] = [RuntimeError("can't start new thread")]

    async def trial() -> None:
        loop, is_dialled = asyncio.get_running_loop(), asyncio.Event()

        async def create_connection(*_: object) -> None:
            if faults:
                raise faults.pop()
            is_dialled.set()
            raise ConnectionRefusedError

        monkeypatch.setattr(loop, "create_connection", create_connection)
        peers = {"a": "127.0.0.1:1", "b": "127.0.0.1:0"}
        transport = raft_transport.RaftTransport(name="b", peers=peers, key=CLUSTER_KEY, dead_after_s=9.0)
        await transport.start(cast(Any, None), cast(Any, None), lambda: None)
        try:
            async with asyncio.timeout(20):
                await is_dialled.wait()
        finally:
            transport.close()
            await transport.drain()

    asyncio.run(trial())
    assert not faults


def test_dialer_tries_each_address_of_a_host(monkeypatch: pytest.MonkeyPatch) -> None:
    addresses = tuple(
        ResolvedAddress(socket.AF_INET, socket.SOCK_STREAM, 6, (host, 0)) for host in ("192.0.2.1", "192.0.2.2")
    )
    monkeypatch.setattr(raft_transport, "NAMES", Resolver(lambda _host: addresses))
    dialled: list[str] = []

    async def trial() -> None:
        loop, has_changed = asyncio.get_running_loop(), asyncio.Event()

        async def create_connection(_make: object, host: str, _port: int) -> None:
            dialled.append(host)
            if len(set(dialled)) == 2:
                has_changed.set()
            raise TimeoutError

        monkeypatch.setattr(loop, "create_connection", create_connection)
        peers = {"a": "node1:1", "b": "127.0.0.1:0"}
        transport = raft_transport.RaftTransport(name="b", peers=peers, key=CLUSTER_KEY, dead_after_s=9.0)
        await transport.start(cast(Any, None), cast(Any, None), lambda: None)
        try:
            async with asyncio.timeout(20):
                await has_changed.wait()
        finally:
            transport.close()
            await transport.drain()

    asyncio.run(trial())
    assert dialled[:2] == ["192.0.2.1", "192.0.2.2"]


def test_unknown_message_types_are_skipped() -> None:
    newer = msgspec.msgpack.encode([99, 7, {"of": "tomorrow"}])
    longer = msgspec.msgpack.encode([12, 6, 2, "a further field"])
    body = join_bodies([encode_raft(Ping(5)), newer, longer])
    assert decode_body(body) == [Ping(5), Ping(6, 2)]
    with pytest.raises(ProtocolError, match="cannot decode"):
        decode_body(join_bodies([newer, msgspec.msgpack.encode([12, "no term"])]))


class Listener:
    """A fake message filter that rejects any peer with the disk ID "old"."""

    term = durable = vote_sequence = 0

    def __init__(self, disk: str) -> None:
        self.disk, self.made, self.received_messages = disk, 0, list[RaftMessage]()
        self.is_notified = asyncio.Event()
        self.transport: raft_transport.RaftTransport | None = None

    def introduction(self) -> Introduction:
        return Introduction(0, 0, self.disk, 1, True, 2, {})

    def refusal(self, _peer: str, introduction: Introduction) -> tuple[Refusal, str] | None:
        return (Refusal.OTHER, "that disk was replaced") if introduction.disk == "old" else None

    def refused(self, reason: Refusal, why: str) -> Refused:
        return Refused(0, reason, why)

    def link_made(self, _peer: str, _introduction: Introduction) -> None:
        self.made += 1

    def link_lost(self, _peer: str) -> None: ...

    def received(self, peer: str, message: RaftMessage) -> None:
        self.received_messages.append(message)
        if isinstance(message, Refused) and self.transport is not None:
            self.transport.refused_by(peer, message.text)
            self.is_notified.set()


@pytest.mark.parametrize("dialer", ["good", "refused"])
def test_rejected_peer_gets_the_reason_and_backs_off(
    dialer: str, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(raft_transport, "REFUSED_RETRY_S", 1000.0)
    names = {"good": "b", "refused": "a"} if dialer == "good" else {"good": "a", "refused": "b"}
    good, refused = Listener("good"), Listener("old")

    async def trial() -> None:
        peers = {name: f"127.0.0.1:{port}" for name, port in zip("ab", free_ports(2), strict=True)}
        transports = []
        for listener, name in ((good, names["good"]), (refused, names["refused"])):
            transport = raft_transport.RaftTransport(name=name, peers=peers, key=CLUSTER_KEY, dead_after_s=1000.0)
            await transport.start(cast(Any, listener), cast(Any, listener), lambda: None)
            listener.transport = transport
            transports.append(transport)
        async with asyncio.timeout(60):
            await refused.is_notified.wait()
        waits_s = [max(transport._dial_after_s.values(), default=0.0) - time.monotonic() for transport in transports]
        assert [wait_s > 500 for wait_s in waits_s] == [dialer == "good", True], "a rejected call delays no dialing"
        assert transports[0].connected == ()
        for transport in transports:
            transport.close()
            await transport.drain()

    asyncio.run(trial())
    assert refused.received_messages == [Refused(0, Refusal.OTHER, "that disk was replaced")]
    assert good.made == 0, "it never counted as connected"
    assert sum("that disk was replaced" in record.getMessage() + str(vars(record)) for record in caplog.records) == 2
