"""Tests for the chunk server's table of rules, and for the tokens, limits and revocation of access keys."""

import contextlib
import os
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

import msgspec
import pytest

from dfs.chunk.heartbeat import ClusterFacts
from dfs.chunk.serving import admission
from dfs.chunk.serving.admission import RULES, Admission, handle_of
from dfs.chunk.streams import APPENDS_SIZE_MAX, RANGES_MEMORY_MAX, READS_MAX, STREAMS_MAX
from dfs.errors import ConnectionFailed, DfsError, Overloaded, ProtocolError, TokenExpired, TokenInvalid
from dfs.net import messages as m
from dfs.net.blocking.channel import Channel, expect
from dfs.net.messages.base import _TYPES
from dfs.net.parts import RecordGroup
from dfs.net.security.auth import ClusterKey, Rights, sign_token
from dfs.net.security.caller import NODE, Caller
from dfs.net.security.key_tokens import GENERATION_REVOKED, Grant, Operation, sign_key_token, write_scope
from dfs.rules.checksum import block_checksums, crc32c
from dfs.rules.ids import ChunkHandle, new_chunk_handle
from dfs.runtime.clock import SYSTEM_CLOCK
from dfs.testing.cluster import WAIT_S, wait_until
from tests.support.in_process.chunk_server import (
    KEY,
    LoopbackChunkServer,
    loopback_servers,
    refusal,
    soon,
)
from tests.support.sample_messages import sample

ALICE, BOB = Caller(b"a" * 16, 1), Caller(b"b" * 16, 1)
HERE = "c1:1"
WITH_TOKEN = [kind for kind in _TYPES.values() if "token" in kind.__struct_fields__]
FOR_KEYS = {
    m.ReadChunk: Operation.READ,
    m.ReadRanges: Operation.READ,
    m.DigestRanges: Operation.READ,
    m.VerifyReplica: Operation.READ,
    m.WriteChunk: Operation.WRITE,
    m.StoreChunk: Operation.WRITE,
    m.AppendRecords: Operation.APPEND,
    m.ReadTail: Operation.READ_TAIL,
}
FORWARDED = {
    m.WriteChunk: Operation.WRITE,
    m.StoreChunk: Operation.WRITE,
    m.ReplicateRecords: Operation.APPEND,
    m.PushRecords: Operation.APPEND,
}


def key_token(caller: Caller, handle: ChunkHandle, operation: Operation, *servers: str, ttl_ms: int = 60_000) -> bytes:
    scope = write_scope(servers or [HERE]) if operation is Operation.WRITE else b""
    return sign_key_token(KEY, caller, handle, operation, SYSTEM_CLOCK.wall_ms() + ttl_ms, scope)


def is_admitted(caller: Caller, request: m.Message, token: bytes) -> bool:
    try:
        Admission(KEY, HERE, ClusterFacts()).check(caller, msgspec.structs.replace(request, token=token))
    except TokenInvalid:
        return False
    return True


def request_of(kind: type[m.Message]) -> m.Message:
    plain = {name: value for name, value in (("chain", ()), ("is_copy", False)) if name in kind.__struct_fields__}
    return msgspec.structs.replace(sample(kind), **plain)


# --- the table


def test_every_request_with_a_token_has_a_rule() -> None:
    assert {*WITH_TOKEN, m.Ping, m.CheckLink} == set(RULES)


@pytest.mark.parametrize("caller", [NODE, ALICE], ids=["node", "key"])
def test_message_without_a_rule_is_refused(caller: Caller) -> None:
    for kind in set(_TYPES.values()) - set(RULES):
        with pytest.raises(ProtocolError, match="does not accept"):
            Admission(KEY, HERE, ClusterFacts()).check(caller, sample(kind))


@pytest.mark.guarantee("Tokens and uncommitted chunks belong to one key")
@pytest.mark.parametrize("kind", WITH_TOKEN, ids=lambda kind: str(kind.__name__))
def test_key_needs_its_own_token_for_exactly_this_operation(kind: type[m.Message]) -> None:
    request = request_of(kind)
    handle = handle_of(request)
    for operation in Operation:
        token = key_token(ALICE, handle, operation)
        assert is_admitted(ALICE, request, token) == (FOR_KEYS.get(kind) is operation)
        assert is_admitted(NODE, request, token) == (FORWARDED.get(kind) is operation)
        assert not is_admitted(BOB, request, token)
        assert not is_admitted(ALICE, request, key_token(ALICE, new_chunk_handle(), operation))
    of_node = sign_token(KEY, handle, Rights(15), SYSTEM_CLOCK.wall_ms() + 60_000)
    assert is_admitted(NODE, request, of_node)
    assert not is_admitted(ALICE, request, of_node)


def test_only_a_token_with_the_reserve_right_may_use_the_disk_reserve() -> None:
    request, expires_ms = request_of(m.WriteChunk), SYSTEM_CLOCK.wall_ms() + 60_000
    tokens = {
        sign_token(KEY, request.handle, Rights.WRITE | Rights.RESERVE, expires_ms): True,
        sign_token(KEY, request.handle, Rights.WRITE, expires_ms): False,
        key_token(ALICE, request.handle, Operation.WRITE): False,
    }
    may_use_reserve = Admission(KEY, HERE, ClusterFacts()).may_use_reserve
    assert {token: may_use_reserve(msgspec.structs.replace(request, token=token)) for token in tokens} == tokens


def test_changed_or_expired_token_is_refused() -> None:
    request = request_of(m.WriteChunk)
    token = key_token(ALICE, handle_of(request), Operation.WRITE)
    for index in range(len(token)):
        assert not is_admitted(ALICE, request, token[:index] + bytes([token[index] ^ 1]) + token[index + 1 :])
        assert not is_admitted(ALICE, request, token[:index])
    with pytest.raises(TokenExpired):
        is_admitted(ALICE, request, key_token(ALICE, handle_of(request), Operation.WRITE, ttl_ms=-1))
    with pytest.raises(TokenExpired, match="its key changed"):
        is_admitted(Caller(ALICE.key_id, 2), request, token)


def test_key_cannot_read_as_a_background_copy() -> None:
    handle = new_chunk_handle()
    assert not is_admitted(
        ALICE, m.ReadChunk(handle, b"", 0, 1, is_copy=True), key_token(ALICE, handle, Operation.READ)
    )


@pytest.mark.parametrize("caller", [ALICE, NODE], ids=["head", "forwarded"])
def test_write_token_covers_only_the_allocated_servers(caller: Caller) -> None:
    handle = new_chunk_handle()
    token = key_token(ALICE, handle, Operation.WRITE, "c2:1", HERE, "c3:1")
    assert is_admitted(caller, m.WriteChunk(handle, b"", ()), token)
    assert is_admitted(caller, m.WriteChunk(handle, b"", ("c3:1", "c2:1")), token)
    assert not is_admitted(caller, m.WriteChunk(handle, b"", ("c2:1", "c4:1")), token)
    assert not is_admitted(caller, m.WriteChunk(handle, b"", ()), key_token(ALICE, handle, Operation.WRITE, "c2:1"))


def test_only_a_later_activation_undoes_a_revocation() -> None:
    cluster, handle, now_ms = ClusterFacts(), new_chunk_handle(), SYSTEM_CLOCK.wall_ms()
    server, request = Admission(KEY, HERE, cluster), m.VerifyReplica(handle, key_token(ALICE, handle, Operation.READ))

    def reply(**fields: object) -> None:
        cluster.update(m.HeartbeatReply(False, False, clock_ms=now_ms, **fields), cluster.request_time_s())

    reply(revoked=((ALICE.key_id, 2),))
    reply(activated=((ALICE.key_id, 1, now_ms - 1),))
    with pytest.raises(TokenInvalid):
        server.check(ALICE, request)
    reply(activated=((ALICE.key_id, 1, now_ms + 1),))
    assert server.check(ALICE, request)
    now_ms += 5
    reply(revoked=((ALICE.key_id, 2),), activated=((ALICE.key_id, 2, now_ms),))  # a rotation
    reply(activated=((ALICE.key_id, 1, now_ms - 4),))  # from a deposed leader
    with pytest.raises(TokenInvalid):
        server.check(ALICE, request)


def test_stale_heartbeat_reply_does_not_undo_a_rotation() -> None:
    cluster, handle = ClusterFacts(), new_chunk_handle()
    server = Admission(KEY, HERE, cluster)
    for revoked in (((ALICE.key_id, 2),), ((ALICE.key_id, 1),), ()):
        cluster.update(m.HeartbeatReply(False, False, revoked=revoked), cluster.request_time_s())
        with pytest.raises(TokenInvalid, match="revoked or rotated"):
            server.check(ALICE, m.VerifyReplica(handle, key_token(ALICE, handle, Operation.READ)))
    for caller in (Caller(ALICE.key_id, 2), BOB):
        assert server.check(caller, m.VerifyReplica(handle, key_token(caller, handle, Operation.READ)))


# --- over connections


@pytest.fixture
def server(tmp_path: Path) -> Iterator[LoopbackChunkServer]:
    with loopback_servers(tmp_path, "c1") as (server,):
        yield server


def connect(server: LoopbackChunkServer, caller: Caller) -> Channel:
    key = ClusterKey.from_access_key(KEY.derive_access_key(caller.key_id, caller.generation))
    return Channel.connect(server.address, key, soon())


def store(channel: Channel, caller: Caller, data: bytes = b"data") -> m.Message:
    handle = new_chunk_handle()
    token = key_token(caller, handle, Operation.WRITE, channel.address)
    channel.send(m.StoreChunk(handle, token, (), block_checksums(data), crc32c(data)), soon(), payload=data)
    return expect(channel.receive(soon()).message, m.WriteChunkReply)


def test_payload_with_a_foreign_token_is_not_buffered(
    server: LoopbackChunkServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    data, handle = os.urandom(200_000), new_chunk_handle()
    group = RecordGroup(bytes(16), 1, 1, (len(data),), (crc32c(data),))
    with connect(server, ALICE) as channel:
        with monkeypatch.context() as patch:  # a call of either would end the connection
            patch.setattr(server.service._writes, "slot", None)
            patch.setattr(server.service.tails, "_receive", None)
            with pytest.raises(TokenInvalid, match="belongs to another access key"):
                store(channel, BOB, data)
            channel.send(m.AppendRecords(handle, key_token(BOB, handle, Operation.APPEND), group), soon(), payload=data)
            assert isinstance(refusal(channel), TokenInvalid)
        assert not server.store.handles()
        assert store(channel, ALICE, data), "the connection survives"


def test_revocation_closes_the_connections_of_that_key_only(server: LoopbackChunkServer) -> None:
    cluster = server.service._admission._cluster
    with connect(server, ALICE) as revoked, connect(server, BOB) as other:
        store(revoked, ALICE)
        reply = m.HeartbeatReply(False, False, revoked=((ALICE.key_id, GENERATION_REVOKED),))
        cluster.update(reply, cluster.request_time_s())
        with pytest.raises(ConnectionFailed):
            revoked.receive(soon())
        with pytest.raises(DfsError, match="revoked") as caught:
            connect(server, ALICE)
        assert isinstance(caught.value, PermissionError)
        assert store(other, BOB)


def test_key_at_its_connection_limit_blocks_nobody_else(
    server: LoopbackChunkServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(admission, "KEY_CONNECTIONS_MAX", 2)
    monkeypatch.setattr(admission, "ALL_KEYS_CONNECTIONS_MAX", 3)
    monkeypatch.setattr("dfs.net.security.port.IDLE_MIN_S", 3600.0)
    with connect(server, ALICE), connect(server, ALICE):
        with pytest.raises(Overloaded, match="this access key has 2 connections in use"):
            connect(server, ALICE)
        with connect(server, BOB) as other, Channel.connect(server.address, KEY, soon()) as node:
            assert store(other, BOB)
            with pytest.raises(Overloaded, match="access keys have 3 connections in use"):
                connect(server, BOB)
            assert node.call(m.Ping(), soon())


@pytest.mark.guarantee("One key at its limits blocks no other")
def test_stalled_writes_of_a_few_keys_block_nobody_else(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(admission, "STREAMS_MAX", 8)
    monkeypatch.setattr("dfs.chunk.serving.service.STREAMS_MAX", 8)
    monkeypatch.setattr("dfs.chunk.streams.STREAM_WAIT_S", 0.01)
    carol, dave, erin = (Caller(letter * 16, 1) for letter in (b"c", b"d", b"e"))
    with loopback_servers(tmp_path, "c1") as (server,):
        with contextlib.ExitStack() as stack:
            for caller, count, refusal_text in (
                (ALICE, 4, "4 chunk writes in progress for this access key"),
                (BOB, 1, "5 chunk writes in progress for access keys"),
                (carol, 1, "for access keys"),
                (dave, 1, "for access keys"),
                (erin, 0, "for access keys"),
            ):
                wanted = server.service.active_streams + count
                for _ in range(count):
                    handle = new_chunk_handle()
                    request = m.WriteChunk(handle, key_token(caller, handle, Operation.WRITE, server.address), ())
                    stack.enter_context(connect(server, caller)).send(request, soon())
                wait_until(lambda n=wanted: server.service.active_streams == n, WAIT_S, "the writes have started")
                with pytest.raises(Overloaded, match=refusal_text):
                    store(stack.enter_context(connect(server, caller)), caller)
            node, handle = stack.enter_context(Channel.connect(server.address, KEY, soon())), new_chunk_handle()
            token = sign_token(KEY, handle, Rights.WRITE, SYSTEM_CLOCK.wall_ms() + 60_000)
            node.send(m.StoreChunk(handle, token, (), block_checksums(b"x"), crc32c(b"x")), soon(), payload=b"x")
            expect(node.receive(soon()).message, m.WriteChunkReply)
        wait_until(lambda: not server.service._admission._writes.total, WAIT_S, "the slots are free")


@pytest.mark.parametrize(
    ("message", "payload_size", "capacity"),
    [
        (m.ReadChunk(new_chunk_handle(), b"", 0, 1), 0, READS_MAX),
        (m.ReadRanges(new_chunk_handle(), b"", (0,), (RANGES_MEMORY_MAX // 32,)), 0, 32),
        (request_of(m.WriteChunk), 0, STREAMS_MAX),
        (request_of(m.AppendRecords), APPENDS_SIZE_MAX // 64, 64),
    ],
    ids=["reads", "range memory", "writes", "record memory"],
)
def test_eight_keys_leave_room_for_another_and_all_keys_for_the_secret(
    message: m.Message, payload_size: int, capacity: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("dfs.chunk.streams.STREAM_WAIT_S", 0.0)
    server, taken = Admission(KEY, HERE, ClusterFacts()), Counter[int]()
    with contextlib.ExitStack() as stack:
        for number in range(100):
            with contextlib.suppress(Overloaded):
                for _ in range(capacity):
                    stack.enter_context(server.share(Grant(bytes([number]), 1, b"", ()), message, payload_size))
                    taken[number] += 1
    assert (taken[0], taken[8], taken.total()) == (capacity // 2, 1, capacity * 7 // 8)
