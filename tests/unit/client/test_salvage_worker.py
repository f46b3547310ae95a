"""The compaction worker saves exactly the readable bytes of damaged chunks, and says where each came from."""

from random import Random
from unittest.mock import patch

import pytest

from dfs.client.workers import compaction
from dfs.errors import Conflict
from dfs.net.parts import NewExtent
from dfs.rules.checksum import BLOCK_SIZE

BLOCK_COUNT = 9
CHUNKS = [Random(number).randbytes(BLOCK_COUNT * BLOCK_SIZE) for number in range(2)]


def reader(bad):
    def read(chunk, start, stop):
        if any((chunk, block) in bad for block in range(start // BLOCK_SIZE, (stop - 1) // BLOCK_SIZE + 1)):
            raise compaction._Unreadable(chunk, Conflict("corrupt"))
        return memoryview(CHUNKS[chunk])[start:stop]

    return read


def content(ranges):
    return b"".join(CHUNKS[it.chunk][it.offset : it.offset + it.length] for it in ranges)


@pytest.mark.parametrize("seed", range(20))
def test_only_the_bad_blocks_are_omitted(seed):
    rng, ranges, expected = Random(seed), [], []
    bad = {(rng.randrange(2), rng.randrange(1, BLOCK_COUNT)) for _ in range(3)}
    for chunk in (1, 0):
        cuts = [rng.randrange(BLOCK_SIZE), *sorted(rng.sample(range(BLOCK_SIZE, len(CHUNKS[chunk])), 3))]
        for start, stop in zip(cuts[::2], cuts[1::2], strict=True):
            ranges.append(NewExtent(chunk, start, stop - start))
            for block in range(BLOCK_COUNT):
                first, last = max(start, block * BLOCK_SIZE), min(stop, (block + 1) * BLOCK_SIZE)
                if first < last and (chunk, block) not in bad:
                    expected.append(NewExtent(chunk, first, last - first))
    data, found = compaction._salvaged(reader(bad), ranges)
    assert data == content(found) == content(expected)


def test_the_deadline_keeps_what_was_read():
    ranges = [NewExtent(0, 5, 100), NewExtent(1, 0, 100)]
    with patch.object(compaction, "SALVAGE_S", 0):
        assert compaction._salvaged(reader(()), ranges) == (content(ranges[:1]), (ranges[0],))


def test_nothing_readable_is_an_error():
    with pytest.raises(compaction._Unreadable):
        compaction._salvaged(reader({(0, 0), (0, 1)}), [NewExtent(0, 5, BLOCK_SIZE)])
