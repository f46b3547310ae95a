"""A lost or damaged member is rebuilt from its group, and nothing but the right bytes is published."""

import os
import threading
from contextlib import closing
from itertools import combinations

import pytest
from msgspec.structs import replace

from dfs import errors
from dfs.chunk.erasure import sources, stripes
from dfs.chunk.replication.replicator import Replicator
from dfs.net import messages as m
from dfs.net.blocking.channel import Channel
from dfs.rules.checksum import BLOCK_SIZE
from dfs.rules.token_bucket import TokenBucket
from dfs.testing.cluster import WAIT_S, wait_until
from tests.support.in_process.chunk_server import KEY, LoopbackChunkServer, soon
from tests.support.in_process.groups import LoopbackGroup, store_member

pytestmark = pytest.mark.long


@pytest.mark.parametrize(
    ("code", "lengths"),
    [
        ("2+1", [17 * BLOCK_SIZE, 1]),
        ("4+2", [BLOCK_SIZE - 1, BLOCK_SIZE, BLOCK_SIZE + 1, 2 * BLOCK_SIZE - 1]),
        ("2+3", [BLOCK_SIZE, 100]),
        ("8+3", [1]),
        ("6+2", [5, BLOCK_SIZE + 1, 7]),
    ],
)
def test_every_loss_of_up_to_m_members_is_read_and_repaired(
    servers: list[LoopbackChunkServer], code: str, lengths: list[int]
) -> None:
    group = LoopbackGroup(servers, code, lengths).encode()
    group.verify()
    for count in range(group.code.parity_count, 0, -1):
        for lost in combinations(range(len(group.members)), count):
            with group.without(*lost):
                for index in lost:
                    assert index >= group.count or group.read(index) == group.contents[index]
                    assert group.rebuilt(index) == group.contents[index]


@pytest.mark.parametrize("index", [0, 4])
def test_more_losses_give_an_error(group: LoopbackGroup, index: int) -> None:
    with group.without(0, 1, 4), pytest.raises(errors.ChunkNotFound, match="too few members"):
        group.rebuilt(index)
    assert not group.spare.temporaries()


@pytest.mark.parametrize("index", [1, 5], ids=["data", "parity"])
@pytest.mark.parametrize("is_at_home", [False, True])
def test_bad_blocks_in_all_members_are_repairable(group: LoopbackGroup, index: int, is_at_home: bool) -> None:
    for damaged in range(6):
        for block in (damaged, (damaged + 1) % 6):  # each stripe keeps exactly k blocks
            group.damage(damaged, block * BLOCK_SIZE)
        assert not group.servers[damaged].store.verify(group.members[damaged].handle)
        group.change(damaged, sources=(), fallbacks=group.members[damaged].sources)
    assert group.rebuilt(index, group.servers[index] if is_at_home else None) == group.contents[index]


def test_truncated_replica_supplies_a_block_that_cannot_be_decoded(group: LoopbackGroup) -> None:
    home, handle = group.servers[1], group.members[1].handle
    home.store.quarantine(handle, "test")
    os.truncate(home.store.damaged_files(handle)[0], BLOCK_SIZE)
    group.damage(4, 0)
    with group.without(1, 5):
        assert group.rebuilt(1, home) == group.contents[1]


def test_corrupt_source_is_replaced_and_quarantined(group: LoopbackGroup) -> None:
    group.damage(2, BLOCK_SIZE)
    with group.without(0):
        assert group.rebuilt(0) == group.contents[0]
    wait_until(lambda: group.is_quarantined(2), WAIT_S, "the source has verified its replica")


def test_source_with_other_content_is_replaced(group: LoopbackGroup) -> None:
    store_member(group.servers[2], group.contents[1], group.members[2].handle)
    with group.without(0):
        assert group.rebuilt(0) == group.rebuilt(0, group.servers[2]) == group.contents[0]


@pytest.mark.parametrize("is_paused", [False, True], ids=["dies", "stalls"])
def test_source_that_fails_within_a_reply_is_replaced_and_then_avoided(
    group: LoopbackGroup, monkeypatch: pytest.MonkeyPatch, is_paused: bool
) -> None:
    resumed, requests = threading.Event(), []

    def send_part(channel: Channel, _received: object, _opened: object, reply: m.Message, *span: int) -> None:
        requests.append(span)
        channel.send(reply, soon(), payload_size=span[1])
        channel.send_bytes(group.contents[2][: BLOCK_SIZE + 9], soon())
        resumed.wait(WAIT_S if is_paused else 0)
        raise errors.ConnectionFailed("killed")

    monkeypatch.setattr(group.servers[2].service, "_send_blocks", send_part)
    monkeypatch.setattr(stripes, "BACKGROUND_STALLS_S", (0.2 if is_paused else WAIT_S, 5.0))
    monkeypatch.setattr(sources, "UNRESPONSIVE_S", WAIT_S)
    with group.without(0), closing(Replicator(group.spare.store, KEY, group.spare.address)) as replicator:
        monkeypatch.setattr(group.spare.service, "replicator", replicator)
        assert group.rebuilt(0) == group.rebuilt(0) == group.contents[0]
    resumed.set()
    assert is_paused or len(requests) == 1  # on a busy machine, the short timeout also expires for other sources


@pytest.mark.parametrize("index", [0, 4], ids=["data", "parity"])
@pytest.mark.parametrize("pair", [(1, 2), (4, 5)], ids=["swapped inputs", "wrong index"])
def test_wrong_layout_publishes_nothing(group: LoopbackGroup, index: int, pair: tuple[int, int]) -> None:
    group.members[pair[0]], group.members[pair[1]] = group.members[pair[1]], group.members[pair[0]]
    with group.without(index), pytest.raises(errors.ChunkCorrupt):
        group.rebuilt(index)
    assert group.spare.store.replica(group.members[index].handle) is None


@pytest.mark.parametrize("is_urgent", [False, True])
def test_repair_is_rate_limited_unless_urgent(
    group: LoopbackGroup, monkeypatch: pytest.MonkeyPatch, is_urgent: bool
) -> None:
    charged: list[int] = []
    monkeypatch.setattr(TokenBucket, "take", lambda _self, size, _now_s: charged.append(size))
    service, length = group.spare.service, group.members[0].length
    before = service.meter.decoded.values().get("repair", 0)
    with group.without(0):
        service.replicator.queue.add([replace(group.order(0), is_urgent=is_urgent)])
    assert service.replicator.run_once() == 1
    assert sum(charged) == (0 if is_urgent else length)
    assert service.meter.decoded.values()["repair"] == before + length
