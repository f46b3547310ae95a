"""Tests of the client's policies: chunking, read plans, backoff and server order."""

from dataclasses import dataclass

import pytest
from hypothesis import given
from hypothesis import strategies as st

from dfs.client.plan import (
    ATTEMPT_GROWTH_MAX,
    BACKOFF_MAX_S,
    MasterRound,
    ServerHealth,
    attempt_timeout_s,
    backoff_s,
    clip_range,
    plan_reads,
    servers_to_exclude,
    split_source,
)
from dfs.errors import ChainBroken, DiskFull, TokenExpired
from dfs.net.messages import LocateReply
from dfs.net.parts import FileStatus, Kind, LocatedExtent, ServerInfo
from dfs.rules.checksum import BLOCK_SIZE
from dfs.rules.ids import ChunkHandle, ServerId

CHUNK_SIZE = 4 * BLOCK_SIZE
STATUS = FileStatus("/f", Kind.FILE, 0, 0, 0, 1, 1, 3, 0)


def server(number: int, *, is_alive: bool = True) -> ServerInfo:
    return ServerInfo(ServerId(bytes([number]) * 16), f"c{number}", f"host{number}:1", "rack", is_alive)


def page(extents: list[LocatedExtent], first_offset: int = 0) -> LocateReply:
    return LocateReply(STATUS, first_offset, tuple(extents), (), has_more=False)


# --- chunks ---------------------------------------------------------------------------------------------


@given(size=st.integers(0, 20 * CHUNK_SIZE), chunk_size=st.sampled_from([BLOCK_SIZE, CHUNK_SIZE]))
def test_chunks_cover_a_source_once_and_only_the_last_is_short(size: int, chunk_size: int) -> None:
    ranges = list(split_source(size, chunk_size))
    position = 0
    for offset, length in ranges:
        assert offset == position
        assert 0 < length <= chunk_size
        position += length
        assert length == chunk_size or position == size
    assert position == size


# --- reads ----------------------------------------------------------------------------------------------


@dataclass(frozen=True)
class Layout:
    extents: list[LocatedExtent]
    content: bytes
    chunks: dict[ChunkHandle, bytes]


@st.composite
def layouts(draw: st.DrawFn) -> Layout:
    """Generate a file of arbitrarily aligned extents, in chunks whose bytes encode their position."""
    extents, content, chunks = [], b"", {}
    for number in range(draw(st.integers(0, 5))):
        chunk_length = draw(st.integers(1, 3 * BLOCK_SIZE))
        offset = draw(st.integers(0, chunk_length - 1))
        length = draw(st.integers(1, chunk_length - offset))
        handle = ChunkHandle(bytes([number]) * 16)
        chunks[handle] = bytes((number * 89 + place // 251 + place) % 256 for place in range(chunk_length))
        extents.append(LocatedExtent(handle, offset, length, chunk_length, 0, b"", ()))
        content += chunks[handle][offset : offset + length]
    return Layout(extents, content, chunks)


@given(layout=layouts(), data=st.data(), blocks=st.integers(1, 4))
def test_planned_reads_bring_exactly_the_wanted_bytes_in_whole_blocks(
    layout: Layout, data: st.DataObject, blocks: int
) -> None:
    size = len(layout.content)
    start = data.draw(st.integers(0, size))
    end = data.draw(st.integers(start, size))
    got = bytearray(end - start)
    expected_offset = start
    for plan in plan_reads(page(layout.extents), 7, start=start, end=end, piece_size=blocks * BLOCK_SIZE):
        extent = plan.extent
        assert layout.extents[plan.extent_index - 7] is extent
        assert plan.file_offset == expected_offset
        assert plan.block_offset % BLOCK_SIZE == 0
        assert plan.block_length % BLOCK_SIZE == 0 or plan.block_end == extent.chunk_length
        assert plan.block_length <= blocks * BLOCK_SIZE
        assert 0 < plan.length <= plan.block_length
        chunk = layout.chunks[extent.handle]
        for position in range(plan.block_offset, plan.block_end, BLOCK_SIZE):
            block = chunk[position : min(position + BLOCK_SIZE, plan.block_end)]
            skip, length, offset = plan.wanted(position, len(block))
            if length:
                got[offset - start : offset - start + length] = block[skip : skip + length]
        expected_offset += plan.length
    assert expected_offset == end
    assert bytes(got) == layout.content[start:end]


def test_extents_before_the_page_are_counted_by_its_first_offset() -> None:
    extent = LocatedExtent(ChunkHandle(b"h" * 16), 0, 100, 100, 0, b"", ())
    assert not list(plan_reads(page([extent], 1000), 3, start=0, end=1000, piece_size=BLOCK_SIZE))
    (plan,) = plan_reads(page([extent], 1000), 3, start=1010, end=1020, piece_size=BLOCK_SIZE)
    assert (plan.extent_index, plan.file_offset, plan.chunk_offset, plan.length) == (3, 1010, 10, 10)
    assert (plan.block_offset, plan.block_length) == (0, 100)


@pytest.mark.parametrize(
    ("size", "offset", "length", "expected"),
    [(10, 0, None, (0, 10)), (10, 4, 3, (4, 7)), (10, 4, 30, (4, 10)), (10, 40, 3, (10, 10)), (0, 0, None, (0, 0))],
)
def test_a_range_is_clipped_to_the_file(size: int, offset: int, length: int | None, expected: tuple[int, int]) -> None:
    start, end = clip_range(size, offset, length)
    assert (start, max(start, end)) == expected


# --- retries ----------------------------------------------------------------------------------------------


@given(attempt=st.integers(1, 10_000), noise=st.floats(0, 1, exclude_max=True))
def test_backoff_is_positive_and_bounded(attempt: int, noise: float) -> None:
    assert 0 < backoff_s(attempt, noise) <= BACKOFF_MAX_S


def test_timeout_for_unresponsive_master_grows_to_a_limit() -> None:
    times = [attempt_timeout_s(2.0, silences) for silences in range(100)]
    assert times[:3] == [2.0, 4.0, 8.0]
    assert max(times) == 2.0 * ATTEMPT_GROWTH_MAX


def asked(order: MasterRound, hints: dict[str, str]) -> list[str]:
    found = []
    while (address := order.next()) is not None:
        found.append(address)
        if address in hints:
            order.hint(hints[address])
    return found


def test_the_presumed_leader_is_asked_first() -> None:
    assert asked(MasterRound(["a", "b", "c"], "b", ()), {}) == ["b", "a", "c"]


def test_leader_hint_is_followed_even_to_unknown_master() -> None:
    assert asked(MasterRound(["a", "b", "c"], None, ()), {"a": "c"}) == ["a", "c", "b"]
    assert asked(MasterRound(["a", "b"], None, ()), {"a": "x"}) == ["a", "x", "b"]


@given(
    known=st.lists(st.sampled_from("abcdef"), unique=True, min_size=1),
    hints=st.dictionaries(st.sampled_from("abcdefgh"), st.sampled_from("abcdefgh")),
    silent=st.sets(st.sampled_from("abcdef")),
)
def test_hint_loop_tries_each_master_once(known: list[str], hints: dict[str, str], silent: set[str]) -> None:
    found = asked(MasterRound(known, None, silent), hints)
    assert found
    assert len(found) == len(set(found))


def test_unresponsive_masters_are_skipped_unless_all_are() -> None:
    assert asked(MasterRound(["a", "b", "c"], "a", {"a"}), {"b": "a"}) == ["b", "c"]
    assert asked(MasterRound(["a", "b"], "b", {"a", "b"}), {}) == ["b", "a"]


# --- chunk servers ------------------------------------------------------------------------------------------


def test_failed_write_excludes_servers_named_in_error() -> None:
    chain = [server(1), server(2), server(3)]
    assert servers_to_exclude(ChainBroken("x", failed="host2:1,host3:1"), chain) == (chain[1], chain[2])


def test_failed_write_excludes_head_by_default() -> None:
    chain = [server(1), server(2)]
    assert servers_to_exclude(DiskFull("x"), chain) == (chain[0],)
    assert servers_to_exclude(ChainBroken("x", failed="elsewhere:1"), chain) == (chain[0],)


def test_expired_token_excludes_no_servers() -> None:
    assert servers_to_exclude(TokenExpired("x"), [server(1)]) == ()


def test_good_replicas_come_first_then_failed_ones_then_dead_ones() -> None:
    health = ServerHealth(bad_s=10)
    servers = [server(1, is_alive=False), server(2), server(3), server(4)]
    health.failed(servers[1], now_s=100)
    assert [found.name for found in health.order(servers, 105, turn=0)] == ["c3", "c4", "c2", "c1"]
    assert [found.name for found in health.order(servers, 105, turn=1)] == ["c4", "c3", "c2", "c1"]
    assert [found.name for found in health.order(servers, 111, turn=0)] == ["c2", "c3", "c4", "c1"]


def test_server_that_keeps_failing_is_avoided_for_longer() -> None:
    health, now_s, periods_s = ServerHealth(10), 0.0, []
    for pause_s in (0, 2, 2, 2, 60):
        now_s = failed_s = now_s + pause_s
        health.failed(server(1), now_s)
        health.failed(server(1), now_s)  # another thread
        while health.bad(now_s):
            now_s += 1
        periods_s.append(now_s - failed_s)
    assert periods_s == [10, 20, 30, 30, 10]


def test_a_server_that_worked_is_good_again() -> None:
    health = ServerHealth()
    health.failed(server(1), now_s=0)
    assert health.bad(1) == {server(1).server_id}
    health.worked(server(1))
    assert not health.bad(1)


def test_near_replicas_come_before_far_ones_and_slow_ones_after_both() -> None:
    health = ServerHealth(bad_s=10)
    servers = [server(1), server(2), server(3), server(4), server(5)]
    distances = {"c1": 2, "c2": 0, "c3": 1, "c4": 0, "c5": 0}
    health.slowed(servers[4], now_s=100)

    def order(now_s: float, turn: int) -> list[str]:
        return [found.name for found in health.order(servers, now_s, turn, lambda found: distances[found.name])]

    assert order(101, 0) == ["c2", "c4", "c3", "c1", "c5"]
    assert order(101, 1) == ["c4", "c2", "c3", "c1", "c5"], "load is spread over equally near ones"
    assert order(200, 0) == ["c2", "c4", "c5", "c3", "c1"]
    assert not health.bad(101), "a slow server is still written to"
