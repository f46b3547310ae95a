"""Layers of dirty ranges read and commit like a plain byte array."""

import random

import pytest

from dfs.mount.buffers.dirty_ranges import DirtyRanges
from dfs.mount.commit.commit_plan import uncommitted

SEEDS = 300


def read(layers: list[DirtyRanges], older: bytes, start: int, length: int) -> bytes:
    """Read like an open file: from the newest layer down to the base."""
    found = bytearray(max(0, min(length, layers[-1].size - start)))
    wanted = [(start, len(found))]
    for layer in reversed(layers):
        wanted = layer.copy_into(memoryview(found), start, wanted)
    for offset, count in wanted:
        found[offset - start : offset - start + count] = older[offset : offset + count]
    return bytes(found)


def stored(changes: DirtyRanges, older: bytes) -> bytes:
    """Store the changes as a commit does."""
    content = bytearray(older[: changes.kept])
    end = 0
    for part in uncommitted(changes, ()):
        assert end <= part.offset <= len(content), "the parts are ordered, and leave no gap at the end"
        content[part.offset : part.end] = bytes(part.length) if part.data is None else part.data
        end = part.end
    return bytes(content)


@pytest.mark.parametrize("part", range(4))
def test_random_changes_match_a_plain_array(part: int) -> None:
    for seed in range(part * SEEDS, (part + 1) * SEEDS):
        chance = random.Random(seed)
        older = chance.randbytes(chance.randrange(60))
        model, layers = bytearray(older), [DirtyRanges(len(older))]
        for _ in range(chance.randrange(1, 25)):
            top, choice, offset = layers[-1], chance.random(), chance.randrange(80)
            if choice < 0.6:
                data = chance.randbytes(chance.randrange(1, 20))
                top.write(offset, data)
                model += bytes(max(0, offset - len(model)))
                model[offset : offset + len(data)] = data
            elif choice < 0.85:
                top.truncate(offset)
                del model[offset:]
                model += bytes(offset - len(model))
            elif len(layers) == 1:
                layers.append(DirtyRanges(top.size))  # a commit begins,
            else:
                layers[0].add(layers.pop())  # and fails
            start = chance.randrange(90)
            assert layers[-1].size == len(model), seed
            assert read(layers, older, start, 30) == model[start : start + 30], seed
        if len(layers) > 1:
            layers[0].add(layers.pop())
        assert stored(layers[0], older) == model, seed


def test_a_clean_file_has_nothing_to_commit() -> None:
    changes = DirtyRanges(100)
    changes.write(5, b"")
    changes.truncate(100)
    assert not changes.is_dirty
    assert not list(uncommitted(changes, ()))


def test_sequential_writes_form_one_part() -> None:
    changes = DirtyRanges(0)
    for offset in range(0, 100, 10):
        changes.write(offset, b"x" * 10)
    (part,) = uncommitted(changes, ())
    assert (part.offset, part.length, changes.written) == (0, 100, 100)


def test_ranges_can_grow_while_a_failed_commit_holds_views() -> None:
    frozen, newer = DirtyRanges(0), DirtyRanges(3)
    frozen.write(0, b"abc")
    (part,) = uncommitted(frozen, ())
    newer.write(3, b"def")
    frozen.add(newer)
    assert stored(frozen, b"") == b"abcdef"
    assert bytes(part.data or b"") == b"abc"
