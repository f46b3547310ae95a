"""What the table of edits knows about those that it has dropped."""

from random import Random

import pytest

from dfs.master.state.content import edits as module
from dfs.master.state.content.edits import DROPPED_EDITS, DroppedEditsRow, Edit, EditKind, Edits

EDIT = Edit(EditKind.APPEND, 1, 0)


@pytest.fixture
def edits(monkeypatch):
    monkeypatch.setattr(module, "EDITS_SIZE_MAX", 0)
    made = Edits()
    made.first_revision = 1
    return made


@pytest.mark.parametrize("blocks_max", [0, 2, 5])
def test_a_dropped_edit_is_never_taken_for_a_put(edits, monkeypatch, blocks_max):
    monkeypatch.setattr(module, "BLOCKS_MAX", blocks_max)
    versions = range(1, 5 * module.BLOCK_REVISIONS)
    edited = Random(1).sample(versions, 5000)  # write-back uses versions out of order
    for version in edited:
        edits.record(version, EDIT)
    unknown = range(1, (5 - blocks_max) * module.BLOCK_REVISIONS)
    assert set(filter(edits.may_have_dropped, versions)) == {*edited, *unknown}
    assert len(edits.dropped) == blocks_max


def test_the_stored_form_of_dropped_edits(edits):
    edits.record(8192 + 9, EDIT)
    ((_, row),) = DROPPED_EDITS.rows(edits)
    assert row == DroppedEditsRow(2, b"\0\2".ljust(512, b"\0"))
    DROPPED_EDITS.restore(restored := Edits(), row)
    assert restored.dropped == edits.dropped
    for invalid in row, DroppedEditsRow(3, b"short"):
        with pytest.raises(ValueError, match="dropped edits"):
            DROPPED_EDITS.restore(restored, invalid)
