"""A chunk server decodes a member for clients, which see an ordinary replica and nothing of the other members."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest

from dfs import errors
from dfs.chunk.erasure import layouts
from dfs.chunk.streams import Slots
from dfs.client.plan import Located, ServerHealth
from dfs.client.read.chunks import ReplicaReader
from dfs.client.read.local_replicas import LocalReplicas
from dfs.client.rpc.connections import ChannelPool
from dfs.net import messages as m
from dfs.net.blocking.channel import Channel
from dfs.net.parts import LocatedExtent
from dfs.net.security.auth import ClusterKey, Rights
from dfs.net.security.caller import Caller
from dfs.net.security.key_tokens import Operation, read_scope, sign_key_token
from dfs.rules.checksum import BLOCK_SIZE
from dfs.rules.ids import id_text, new_chunk_handle
from dfs.runtime.clock import SYSTEM_CLOCK
from dfs.testing.cluster import WAIT_S, wait_until
from tests.support.in_process.chunk_server import KEY, LoopbackChunkServer, info, soon, token
from tests.support.in_process.groups import LoopbackGroup, call, store_member

pytestmark = pytest.mark.long

ALICE = Caller(b"a" * 16, 1)
ALICE_KEY = ClusterKey.from_access_key(KEY.derive_access_key(ALICE.key_id, ALICE.generation))


def key_token(group: LoopbackGroup, index: int, *ranges: tuple[int, int]) -> bytes:
    it = group.members[index]
    scope = read_scope(KEY, it.handle, it.length, it.crc, ranges) if ranges else b""
    return sign_key_token(KEY, ALICE, it.handle, Operation.READ, SYSTEM_CLOCK.wall_ms() + 600_000, scope)


def as_key(server: LoopbackChunkServer, request: m.Message) -> tuple[m.Message, bytes]:
    with Channel.connect(server.address, ALICE_KEY, soon()) as channel:
        channel.send(request, soon())
        received = channel.receive(soon())
        payload = memoryview(bytearray(received.payload_size))
        channel.receive_into(payload, soon())
        return received.message, bytes(payload)


@pytest.mark.parametrize("ranges", [(), ((100, 200), (BLOCK_SIZE + 5, 7 * BLOCK_SIZE - 9))], ids=["whole", "part"])
def test_key_gets_the_same_replies_from_a_decoder_as_from_the_home(
    group: LoopbackGroup, ranges: tuple[tuple[int, int], ...]
) -> None:
    handle, length, granted = group.members[3].handle, group.members[3].length, key_token(group, 3, *ranges)
    group.change(3, sources=())
    for kind, request in (
        (m.ReadChunkReply, m.ReadChunk(handle, granted, 0, length)),
        (m.ReadChunkReply, m.ReadChunk(handle, granted, 2 * BLOCK_SIZE, BLOCK_SIZE)),
        (m.ReadRangesReply, m.ReadRanges(handle, granted, (BLOCK_SIZE + 5, 100, 150), (5 * BLOCK_SIZE, 10, 50))),
        (m.ErrorReply if ranges else m.ReadRangesReply, m.ReadRanges(handle, granted, (99,), (2,))),
        (m.ErrorReply, m.ReadChunk(handle, granted, 0, length + 1)),  # other members continue there
        (m.ErrorReply, m.ReadRanges(handle, granted, (length - 1,), (2,))),
        (m.ErrorReply, m.ReadRanges(handle, granted, (-1,), (2,))),
        (m.ErrorReply, m.ReadChunk(group.members[4].handle, granted, 0, BLOCK_SIZE)),
    ):
        answer = as_key(group.servers[4], request)
        assert isinstance(answer[0], kind)
        assert answer == as_key(group.servers[3], request)


@pytest.mark.parametrize("fault", ["wrong parity", "wrong order", "lost", "stale"])
def test_key_learns_nothing_of_another_member_when_decoding_fails(group: LoopbackGroup, fault: str) -> None:
    if fault == "wrong parity":  # this decodes to a combination of the other members
        wrong = bytes(BLOCK_SIZE) + group.contents[4][BLOCK_SIZE:]
        group.members[4] = store_member(group.servers[4], wrong, group.members[4].handle)
    elif fault == "wrong order":  # position 1 decodes to another member, and the description has its checksums
        group.members[1:3] = group.members[2], group.members[1]
        group.change(2, sources=())
    elif fault == "lost":
        group.servers[2].store.delete(group.members[2].handle)
    else:
        group.change(2, crc=1)
    with group.without(1) if fault == "wrong order" else group.without(1, 5):
        reply, payload = as_key(group.spare, m.ReadChunk(group.members[1].handle, key_token(group, 1), 0, BLOCK_SIZE))
    assert isinstance(reply, m.ErrorReply)
    assert "cannot be decoded" in reply.text
    assert not payload
    assert [it for it in group.members if id_text(it.handle) in repr(reply)] == [group.members[1]]


def test_first_read_survives_a_corrupt_block_in_the_only_replica(group: LoopbackGroup) -> None:
    group.is_degraded = False
    group.damage(0, BLOCK_SIZE)
    it, home = group.members[0], (info(group.servers[0]),)
    extent, view = LocatedExtent(it.handle, 0, it.length, it.length, it.crc, it.token, (0,)), bytearray(it.length)
    before = group.servers[0].service.meter.decoded.values().get("read", 0)
    with closing(ChannelPool(KEY)) as pool:
        reader = ReplicaReader(pool, ServerHealth(), LocalReplicas(KEY, is_used=False), 10.0)
        reader.read_range(Located(0, 0, extent, home), 0, memoryview(view), relocate=lambda *_: (extent, home), path="")
    assert view == group.contents[0]
    assert group.servers[0].service.meter.decoded.values()["read"] == before + BLOCK_SIZE


@pytest.mark.parametrize("damaged", [2, 4], ids=["remote", "local"])
def test_decoder_replaces_and_quarantines_a_corrupt_source(group: LoopbackGroup, damaged: int) -> None:
    group.damage(damaged, 5 * BLOCK_SIZE)
    with group.without(0):
        assert group.read(0, group.servers[4]) == group.contents[0]
    wait_until(lambda: group.is_quarantined(damaged), WAIT_S, "the source has verified its replica")


def test_decoder_replaces_a_lost_source(group: LoopbackGroup) -> None:
    group.servers[2].store.delete(group.members[2].handle)
    with group.without(0):
        assert group.read(0) == group.contents[0]
    assert {it.handle for it in group.lookups} == {group.members[0].handle}  # the source did not decode in turn


def test_member_is_read_without_any_intact_description(servers: list[LoopbackChunkServer]) -> None:
    group = LoopbackGroup(servers, "2+1", [BLOCK_SIZE, 9]).encode()
    group.damage(2, BLOCK_SIZE)
    with group.without(0):
        assert group.read(0) == group.contents[0]


def test_decoder_refuses_once_the_home_has_returned(group: LoopbackGroup, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(layouts, "DEGRADED_AGE_S", 0.0)
    with group.without(1):
        assert group.read(1) == group.contents[1]
    group.is_degraded = False
    with pytest.raises(errors.ChunkNotFound):
        group.read(1)


def test_layout_is_cached_until_it_fails(group: LoopbackGroup, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(layouts, "DEGRADED_AGE_S", 600.0)
    with group.without(1, 5):
        assert group.read(1) == group.read(1)
    assert len(group.lookups) == 1
    group.servers[4].store.delete(group.members[4].handle)
    with group.without(1, 4):
        assert group.read(1) == group.contents[1]


def test_decoder_never_passes_for_a_replica(group: LoopbackGroup) -> None:
    it, parity, unknown = group.members[1], group.members[4], new_chunk_handle()
    for request in (
        m.VerifyReplica(it.handle, it.token),  # a positive reply would let another server delete its replica
        m.ReadChunk(it.handle, it.token, 0, BLOCK_SIZE, is_copy=True),
        m.ReadChunk(parity.handle, parity.token, 0, BLOCK_SIZE),
        m.ReadChunk(unknown, token(unknown, Rights.READ), 0, BLOCK_SIZE),
    ):
        with pytest.raises(errors.ChunkNotFound, match="has no replica"):
            call(group.spare, request)


def test_no_lookup_for_an_intact_replica_or_without_groups(group: LoopbackGroup) -> None:
    assert group.read(1, group.servers[1]) == group.contents[1]
    group.spare.service.cluster.has_groups = False
    with pytest.raises(errors.ChunkNotFound):
        group.read(1)
    assert not group.lookups


def test_decoders_that_read_from_each_other_do_not_deadlock(
    group: LoopbackGroup, monkeypatch: pytest.MonkeyPatch
) -> None:
    decoders = group.servers[4:6]
    for server in decoders:
        monkeypatch.setattr(server.service, "_reads", Slots("reads", 1, WAIT_S))
        monkeypatch.setattr(server.service._decoder, "_slots", Slots("decodes", 1, WAIT_S))
    with group.without(0, 1), ThreadPoolExecutor(4) as pool:
        assert set(pool.map(lambda server: group.read(1, server), decoders * 4)) == {group.contents[1]}


def test_decodes_are_limited(group: LoopbackGroup, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(group.spare.service._decoder, "_slots", Slots("decodes", 0, 0.001))
    with pytest.raises(errors.Overloaded):
        group.read(1)


def test_without_a_leader_any_master_is_asked_and_then_the_last_layout_is_used(new_group: LoopbackGroup) -> None:
    replies = [m.LocateGroupReply(new_group.layout)]

    def lookup(request: m.LocateGroup) -> m.LocateGroupReply:
        if not (request.from_any_master and replies):
            raise errors.NoQuorum("no leader")
        return replies.pop()

    cache = layouts.LayoutCache(lookup)
    for _ in range(2):
        found = cache.get(new_group.members[0].handle, refresh=True)
        assert (found.group, found.is_degraded) == (new_group.layout, True)
    assert cache.get(new_chunk_handle()).group is None
