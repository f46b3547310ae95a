"""Random histories of edits and overlapping delayed truncations. Each byte is an extent whose handle names it."""

from random import Random

import pytest

from dfs.master.state.content import extent_tree
from dfs.master.state.content.delayed_truncation import data_spans, merged_content, survivors_of
from dfs.master.state.content.edits import Edit, EditKind, Edits
from dfs.master.state.content.extents import HOLE
from dfs.master.state.content.spans import Spans


class Root(list):
    size = property(len)


def data(version, size):
    return [(version, number) for number in range(size)]


def extents_of(content):
    return [(byte or HOLE, 0, 1) for byte in content]


def truncate(edits, old, version, emptied_version, new):
    """Return the result of a delayed truncation of `old`, which has `version`, and its edit."""
    kept = survivors_of(edits, "/file", emptied_version, version, len(old))
    written = tuple(Spans(span for span, _ in data_spans(extents_of(new))))
    end = kept.admit(written, len(new))
    pieces = merged_content("/file", Root(old), kept, extents_of(new))
    result = [None if handle == HOLE else handle for handle, _, length in pieces for _ in range(length)]
    assert len(new) <= len(result) == kept.end + kept.appended_size
    covered = {offset for offset, byte in enumerate(new) if byte}
    assert all(result[offset] == new[offset] for offset in covered)
    later = {offset: byte for offset, byte in enumerate(old) if byte and byte[0] > emptied_version}
    expected = [byte for offset, byte in later.items() if offset not in covered or byte in result]
    assert [byte for byte in result if byte and byte not in new] == expected
    return result, Edit(EditKind.DELAYED_TRUNCATION, version, len(old), written, end, kept.appended_size)


def change(rng, edits, old, version):
    size, new = len(old), data(version + 1, rng.randint(1, 4))
    match rng.choice([*EditKind, EditKind.APPEND, EditKind.DELAYED_TRUNCATION]):
        case EditKind.APPEND as kind:
            return old + new, Edit(kind, version, size)
        case EditKind.WRITE as kind:
            stop = (start := rng.randint(0, size + 2)) + len(new)
            return (old + [None] * 2)[:start] + new + old[stop:], Edit(kind, version, size, ((start, stop),), stop)
        case EditKind.RESIZE as kind:
            return (old + [None] * 3)[: rng.randint(0, size + 3)], Edit(kind, version, size)
    new = [None] * rng.choice([0, 0, 2]) + rng.choice([[], new, new]) + [None] * rng.choice([0, 0, 2, 5])
    return truncate(edits, old, version, rng.choice([1, rng.randint(1, version)]), new)


@pytest.mark.parametrize("seed", range(3))
def test_later_bytes_keep_their_order_and_only_new_data_replaces_them(monkeypatch, seed):
    monkeypatch.setattr(extent_tree, "cut", lambda root, start, stop: extents_of(root[start:stop]))
    rng = Random(seed)
    for _ in range(1000):
        content, edits = data(1, rng.choice([0, 2, 4])), Edits()
        edits.first_revision = 1
        for version in range(1, 10):
            content, edit = change(rng, edits, content, version)
            edits.record(version + 1, edit)
