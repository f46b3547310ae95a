"""Any plan of a commit gives the file the content that the program sees, within the limits of a call."""

import random
import tracemalloc

import pytest

from dfs.mount.buffers.dirty_ranges import DirtyRanges, Part
from dfs.mount.commit import commit_plan
from dfs.mount.commit.calls import shared_chunks
from dfs.mount.commit.commit_plan import Rules, Write, changed_spans, plan_safe_writes, plan_writes, uncommitted
from dfs.net.parts import HOLE_NUMBER, KEPT_NUMBER, NewChunk
from dfs.rules.ids import ChunkHandle

CHUNK_SIZE = 16


def send(file: bytearray, write: Write, rules: Rules) -> None:
    """Apply one call as the masters would."""
    parts = [
        Part(part.offset, part.length, memoryview(file[part.offset : part.end])) if part[:2] in write.filled else part
        for part in write.parts
    ]
    chunks, extents = shared_chunks.store_parts(
        parts, rules, CHUNK_SIZE, lambda data: NewChunk(ChunkHandle(b""), len(data), 0, (), bytes(data))
    )
    numbers = [extent.chunk for extent in extents]
    assert numbers.count(KEPT_NUMBER) <= 3
    assert numbers.count(HOLE_NUMBER) <= 2
    assert sum(length for _, length in write.filled) <= 20
    assert all(0 < chunk.length <= CHUNK_SIZE for chunk in chunks)
    assert sum(chunk.length for chunk in chunks) == sum(extent.length for extent in extents if extent.chunk >= 0)
    offset = parts[0].offset
    file += bytes(max(0, parts[-1].end - len(file)))
    for extent in extents:
        if extent.chunk != KEPT_NUMBER:
            source = bytes(extent.length) if extent.chunk == HOLE_NUMBER else chunks[extent.chunk].content
            file[offset : offset + extent.length] = source[extent.offset : extent.offset + extent.length]
        offset += extent.length
    assert offset == parts[-1].end


def test_random_changes_are_stored_exactly(monkeypatch: pytest.MonkeyPatch) -> None:
    for name, value in ("KEPT_EXTENTS_MAX", 3), ("HOLES_MAX", 2), ("READ_SIZE_MAX", 20), ("GAP_SIZE_MAX", 8):
        monkeypatch.setattr(commit_plan, name, value)
    monkeypatch.setattr(commit_plan, "GAP_COST_MIN", 2)
    monkeypatch.setattr(shared_chunks, "COPIED_SIZE_MAX", 10)
    for seed in range(500):
        rng = random.Random(seed)
        rules, base = Rules(rng.choice([2, 8])), rng.randbytes(rng.choice([0, 150, 400]))
        changes, expected, theirs = DirtyRanges(len(base)), bytearray(base), bytearray(rng.randbytes(500))
        contended = theirs.copy()
        for _ in range(rng.randrange(60)):
            offset, data = rng.randrange(400), rng.randbytes(rng.choice([1, 1, 2, 3, 20]))
            changes.write(offset, data)
            expected += bytes(max(0, offset - len(expected)))
            expected[offset : offset + len(data)] = theirs[offset : offset + len(data)] = data

        file, writes = bytearray(base), list(plan_writes(uncommitted(changes, ()), rules))
        done = writes[: rng.randrange(len(writes) + 1)]  # by an earlier daemon
        committed = [(write.parts[0].offset, write.parts[-1].end - write.parts[0].offset) for write in done]
        for write in [*done, *plan_writes(uncommitted(changes, committed), rules)]:
            send(file, write, rules)
        assert file == expected, seed

        changed = {offset for span in changed_spans(changes) for offset in span}
        assert all(start in changed for write in writes for start, _ in write.filled), seed

        for write in plan_safe_writes(uncommitted(changes, ()), rules):
            send(contended, write, rules)
        assert contended == theirs, seed


def test_the_memory_size_covers_the_overhead_of_tiny_ranges() -> None:
    tracemalloc.start()
    try:
        changes = DirtyRanges(0)
        for offset in range(0, 50_000, 10):
            changes.write(offset, b"x")
        allocated, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert allocated <= changes.memory_size < 4 * allocated
