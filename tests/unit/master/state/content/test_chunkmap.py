"""The chunk map: sharded scans, iteration order, reference counting and memory use."""

import gc
from random import Random

import pytest

from dfs.master.state.content.chunkmap import ChunkMap
from dfs.rules.ids import ChunkHandle, ServerId

SERVERS = [ServerId(bytes([number]) * 16) for number in range(1, 7)]


def filled(count: int, seed: int = 1) -> tuple[ChunkMap, list[ChunkHandle], Random]:
    rng, chunks = Random(seed), ChunkMap()
    handles = [ChunkHandle(rng.randbytes(16)) for _ in range(count)]
    for handle in handles:
        chunks.add(handle, rng.randint(1, 99), 5, rng.sample(SERVERS, 3), 3, 1)
    return chunks, handles, rng


@pytest.mark.parametrize("seed", range(3))
def test_scan_yields_every_chunk_that_exists_throughout(seed: int) -> None:
    chunks, handles, rng = filled(2000, seed)
    gone, met, on_one = set(), [], []
    for piece, held in zip(chunks.handles(), chunks.handles_on(SERVERS[0]), strict=True):
        met += piece
        on_one += held
        victim = rng.choice(handles)
        if victim in chunks:
            chunks.dereference(victim, 3, 9)
            gone.add(victim)
        chunks.add(ChunkHandle(rng.randbytes(16)), 1, 5, SERVERS[:1], 1, 1)
    assert gone
    assert len(met) == len(set(met)), "a handle was yielded twice"
    assert set(handles) - gone <= set(met)
    lasting = {h for h, chunk in chunks.chunks() if h in set(handles) and SERVERS[0] in chunk.replicas.servers}
    assert lasting <= set(on_one)


def test_scan_batches_are_small() -> None:
    chunks, handles, _ = filled(20_000)
    sizes = [len(piece) for piece in chunks.handles()]
    assert sum(sizes) == len(handles)
    assert max(sizes) < 20_000 / 100


def test_iteration_order_survives_reload() -> None:
    chunks, _, _ = filled(3000)
    other = ChunkMap()
    for handle, chunk in chunks.chunks():
        other.add(handle, chunk.length, chunk.crc, chunk.replicas.servers, chunk.replicas.goal, chunk.reference_count)
    assert list(other.handles()) == list(chunks.handles())
    assert sorted(other.tallies(None)) == sorted(chunks.tallies(None))


def test_garbage_can_be_listed_from_an_offset() -> None:
    chunks, handles, _ = filled(50)
    for now_ms, handle in enumerate(handles):
        chunks.dereference(handle, 3, now_ms)
    assert [item.handle for item in chunks.garbage(20)] == handles[20:]
    assert list(chunks.garbage(50)) == []
    assert (len(chunks), list(chunks.tallies(None))) == (0, [])


def test_replication_change_keeps_reference_counts_exact() -> None:
    rng = Random(4)
    chunks, handles, _ = filled(20)
    expected = {handle: {3: 1} for handle in handles}
    for _ in range(2000):
        handle = rng.choice(handles)
        levels = expected[handle]
        new = rng.randint(1, 4)
        if rng.random() < 0.3 and sum(levels.values()) < 5:
            chunks.reference(handle, new)
        else:
            old = rng.choice(list(levels))
            chunks.change_replication(handle, old, new)
            levels[old] -= 1
        levels[new] = levels.get(new, 0) + 1
        expected[handle] = {level: count for level, count in levels.items() if count}
    assert any(len(levels) > 1 for levels in expected.values())
    chunks.check_invariants()
    chunks.check_references(expected)


def test_empty_handle_is_treated_as_unknown() -> None:
    chunks, _, _ = filled(5)
    empty = ChunkHandle(b"")
    chunks.drop_replica(empty, SERVERS[0])
    chunks.add_replica(empty, SERVERS[0], 1, 5)
    assert empty not in chunks
    assert chunks.view(empty) is None
    assert len(chunks) == 5


@pytest.mark.guarantee("A large state does not cause elections")
def test_chunks_are_not_tracked_by_gc() -> None:
    """The master freezes its objects at startup, so later chunks must add nothing that a collection visits."""
    rng, chunks = Random(1), ChunkMap()
    handles = [ChunkHandle(rng.randbytes(16)) for _ in range(2000)]
    gc.collect()
    gc.freeze()
    for handle in handles:
        chunks.add(handle, 1, 5, SERVERS[:3], 3, 1)
    for handle in handles[::2]:
        chunks.dereference(handle, 3, 9)
    visited = {id(referent) for referent in gc.get_referents(*gc.get_objects())}
    records = [*(chunk for _, chunk in chunks.chunks()), *chunks._garbage.values()]
    assert len(records) == len(handles)
    assert sum(id(record) in visited for record in records) == 0
    assert not any(map(gc.is_tracked, records))


def test_server_ids_are_interned() -> None:
    rng, chunks = Random(1), ChunkMap()
    for _ in range(200):
        servers = [ServerId(bytes(bytearray(server_id))) for server_id in rng.sample(SERVERS, 3)]
        chunks.add(ChunkHandle(rng.randbytes(16)), 1, 5, servers, 3, 1)
    kept = {id(server_id) for _, chunk in chunks.chunks() for server_id in chunk.replicas.servers}
    assert len(kept) == len(SERVERS)
