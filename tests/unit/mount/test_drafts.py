"""When a file handle renews its secret, and which secret the changes of a commit have."""

import pytest

from dfs.mount.buffers.dirty_ranges import DirtyRanges
from dfs.mount.remote.drafts import Draft


@pytest.mark.parametrize(
    ("is_creator", "is_synced", "pause_s", "write_continues", "truncation_continues"),
    [
        (True, False, 60, True, True),
        (True, True, 59, True, True),
        (True, True, 60, False, False),
        (False, False, 59, True, True),
        (False, False, 60, False, False),
        (False, True, 0, False, True),
    ],
)
def test_a_draft_ends_when_its_content_may_be_complete(
    is_creator, is_synced, pause_s, write_continues, truncation_continues
):
    for change, continues in (Draft.for_write, write_continues), (Draft.for_truncation, truncation_continues):
        draft = Draft(is_creator=is_creator)
        first = draft.for_write(1000)
        if is_synced:
            draft.record_sync()
        assert (change(draft, 1000 + pause_s) == first) == continues


def test_a_creator_that_has_finished_once_changes_an_existing_file():
    draft = Draft(is_creator=True)
    secrets = set()
    for now_s in 0, 60, 61:
        secrets.add(draft.for_write(now_s))
        draft.record_sync()
    assert len(secrets) == 3


def written_by(draft):
    ranges = DirtyRanges(1)
    ranges.attribute_to(draft)
    ranges.write(0, b"x")
    return ranges


@pytest.mark.parametrize(
    ("newer", "wanted"), [(written_by(b"a"), b"a"), (written_by(b"b"), b""), (DirtyRanges(1), b"a")]
)
def test_the_retry_of_a_commit_has_a_secret_only_if_one_writer_has_made_all_changes(newer, wanted):
    failed = written_by(b"a")
    failed.add(newer)
    assert failed.copy().draft == wanted
