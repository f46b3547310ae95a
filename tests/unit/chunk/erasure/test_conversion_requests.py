"""FetchReplica, EncodeParity and VerifyGroup. The leader deletes replicas because of their replies."""

import pytest
from msgspec.structs import replace

from dfs import errors
from dfs.chunk.serving import service
from dfs.chunk.storage.layout import encode_footer
from dfs.net import messages as m
from dfs.net.parts import ReplicaReport
from dfs.net.security.auth import Rights
from dfs.rules.checksum import BLOCK_SIZE, block_checksums
from dfs.rules.ids import new_chunk_handle
from dfs.testing.cluster import WAIT_S, wait_until
from tests.support.in_process.chunk_server import LoopbackChunkServer, token
from tests.support.in_process.groups import LoopbackGroup, call, store_member

pytestmark = pytest.mark.long


def fetch(group: LoopbackGroup, rights: Rights = Rights.WRITE) -> m.Message:
    order = replace(group.order(0), group=None)
    return call(group.spare, m.FetchReplica(order.handle, token(order.handle, rights), order))


def misstate_crc(group: LoopbackGroup, index: int) -> None:
    """Give a replica's trailer and the layout the same CRC, which is not that of the blocks."""
    member, data, store = group.members[index], group.contents[index], group.servers[index].store
    store.quarantine(member.handle, "test")
    footer = encode_footer(member.handle, member.length, member.crc ^ 1, block_checksums(data))
    store.damaged_files(member.handle)[0].write_bytes(data + footer)
    group.change(index, crc=member.crc ^ 1)


def test_fetch_stores_the_replica_and_can_be_repeated(new_group: LoopbackGroup) -> None:
    it = new_group.members[0]
    assert fetch(new_group) == fetch(new_group) == m.ReplicaStored(ReplicaReport(it.handle, it.length, it.crc))
    assert new_group.spare.store.verify(it.handle)


def test_fetch_needs_a_token_for_the_ordered_chunk(new_group: LoopbackGroup) -> None:
    other = new_chunk_handle()
    with pytest.raises(errors.InvalidArgument):
        call(new_group.spare, m.FetchReplica(other, token(other, Rights.WRITE), new_group.order(0)))


def test_writes_need_the_write_right_and_on_a_full_disk_the_reserve(
    new_group: LoopbackGroup, monkeypatch: pytest.MonkeyPatch
) -> None:
    for server in new_group.servers:
        monkeypatch.setattr(server, "free", 10**8)
        monkeypatch.setattr(server.store.data_disks[0], "_reserve", 10**8)
    for write in (fetch, LoopbackGroup.encode):
        with pytest.raises(errors.TokenInvalid):
            write(new_group, Rights.READ)
        with pytest.raises(errors.DiskFull):
            write(new_group, Rights.WRITE)
        write(new_group, Rights.WRITE | Rights.RESERVE)


def test_encoding_takes_a_bad_block_from_another_replica(new_group: LoopbackGroup) -> None:
    group, member = new_group, new_group.members[1]
    group.change(1, sources=member.sources + store_member(group.spare, group.contents[1], member.handle).sources)
    group.damage(1, BLOCK_SIZE)
    group.encode().verify()
    wait_until(lambda: group.is_quarantined(1), WAIT_S, "the source has verified its replica")


@pytest.mark.parametrize("fault", ["block", "crc", "length", "trailer", "deadline"])
def test_failed_encoding_leaves_nothing(new_group: LoopbackGroup, fault: str, monkeypatch: pytest.MonkeyPatch) -> None:
    group = new_group
    {
        "block": lambda: group.damage(0, 17 * BLOCK_SIZE),
        "crc": lambda: group.change(1, crc=1),
        "length": lambda: group.change(1, length=BLOCK_SIZE),
        "trailer": lambda: misstate_crc(group, 1),
        "deadline": lambda: monkeypatch.setattr(service, "CONVERSION_TIME_MAX_S", 0.0),
    }[fault]()
    with pytest.raises((errors.ChunkCorrupt, errors.ChunkNotFound, errors.DeadlineExceeded)):
        group.encode()
    assert group.servers[4].store.replica(group.members[4].handle) is None
    assert not group.servers[4].temporaries()


def test_invalid_layout_is_refused(new_group: LoopbackGroup) -> None:
    layout = new_group.layout
    data, parity = layout.data[0], layout.parity[0]
    for change in (
        {"data_count": 3},
        {"data_count": 9},
        {"data": ()},
        {"data": (data, data)},
        {"data": (replace(data, length=0),)},
        {"parity": layout.parity[1:]},
        {"parity": (replace(parity, length=1),)},
        {"data": (replace(parity, length=1),), "parity": layout.parity[1:]},
    ):
        request = m.EncodeParity(parity.handle, token(parity.handle, Rights.WRITE), replace(layout, **change))
        with pytest.raises(errors.InvalidArgument):
            call(new_group.spare, request)


@pytest.mark.parametrize("lengths", [[BLOCK_SIZE + 9], [3, BLOCK_SIZE + 9, BLOCK_SIZE]])
def test_verification_finds_wrong_parity_with_valid_checksums(
    servers: list[LoopbackChunkServer], lengths: list[int]
) -> None:
    group = LoopbackGroup(servers, "3+3", lengths).encode()
    for index in range(group.count, len(group.members)):
        right, handle = group.contents[index], group.members[index].handle
        offsets = (0, BLOCK_SIZE - 1, BLOCK_SIZE + 8, BLOCK_SIZE + 9, len(right) - 1)
        flipped = [right[:at] + bytes([right[at] ^ 1]) + right[at + 1 :] for at in offsets]
        for wrong in (*flipped, right[:-1], right + b"\0"):
            group.members[index] = store_member(servers[index], wrong, handle)
            with pytest.raises(errors.ChunkCorrupt, match="does not match its group"):
                group.verify()
        group.members[index] = store_member(servers[index], right, handle)
    group.verify()


@pytest.mark.parametrize("pair", [(1, 2), (4, 5)], ids=["swapped inputs", "wrong index"])
def test_verification_finds_a_wrong_order(group: LoopbackGroup, pair: tuple[int, int]) -> None:
    group.members[pair[0]], group.members[pair[1]] = group.members[pair[1]], group.members[pair[0]]
    with pytest.raises(errors.ChunkCorrupt):
        group.verify()


@pytest.mark.parametrize("index", [1, 5], ids=["data", "parity"])
def test_verification_needs_every_member_with_its_crc(group: LoopbackGroup, index: int) -> None:
    with group.without(index), pytest.raises(errors.ChunkNotFound):
        group.verify()
    misstate_crc(group, index)
    with pytest.raises(errors.ChunkCorrupt, match="do not match its CRC"):
        group.verify()


def test_group_without_parity_fails_verification(group: LoopbackGroup) -> None:
    group.change(5, length=0, crc=0)
    with pytest.raises(errors.ChunkCorrupt):
        group.verify()
