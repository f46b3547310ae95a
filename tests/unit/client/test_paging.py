"""The request that follows each kind of page."""

from types import SimpleNamespace as Entry
from unittest import mock

import pytest
from msgspec.structs import replace

from dfs.client.rpc.paging import paged
from dfs.net import messages as m

PATHS = Entry(path="a"), Entry(path="b")
SNAPSHOTS = Entry(directory="/a", name="x"), Entry(directory="/b", name="y")
ORIGINS = tuple(Entry(status=it) for it in SNAPSHOTS)
SPACE = m.SnapshotSpace(tuple(Entry(snapshot=it) for it in SNAPSHOTS), 0, 0, 0)
TREE = m.ListTree("/", "", 7, stale_ms=9)
SURVEY = m.SurveyFiles("/", "a", 1, 7)
AFTER_SNAPSHOT = {"after_directory": "/b", "after_name": "y"}
CONTINUED = [
    (TREE, m.ListDirectoryReply(PATHS, True), {"after": "b"}),
    (m.ListQuotas("/", "", True), m.ListQuotasReply(PATHS, True), {"after": "b"}),
    (m.ListVersioning("/"), m.ListVersioningReply(PATHS, True), {"after": "b"}),
    (m.ListMirrors("/"), m.ListMirrorsReply(SNAPSHOTS, True), {"after": "/b"}),
    (m.ListSchedules("/"), m.ListSchedulesReply(SNAPSHOTS, True), {"after": "/b"}),
    (m.ListOrigins("/"), m.ListOriginsReply(ORIGINS, True, 0), {"after": "y"}),
    (m.ListKeys(), m.ListKeysReply((Entry(key_id=b"1"), Entry(key_id=b"2")), True), {"after": b"2"}),
    (m.LocateMany("/"), m.LocateManyReply(PATHS, (), (), True), {"after": "b"}),
    (m.ListSnapshots("/", inner="/f"), m.ListSnapshotsReply(SNAPSHOTS, True), AFTER_SNAPSHOT),
    (m.MeasureSnapshots(), m.MeasureSnapshotsReply(SPACE, True), AFTER_SNAPSHOT),
    (m.ListTrash(), m.ListTrashReply((Entry(trash_id=3), Entry(trash_id=4)), True), {"after": 4}),
    (m.ListTrash(), m.ListTrashReply((Entry(trash_id=3),), True, after=8), {"after": 8}),
    (m.Locate("/", offset=6), m.LocateReply(None, 5, (Entry(length=2),) * 2, (), True), {"offset": 9}),
    # These pages are empty, but have a cursor.
    (m.ListTrash(containing="/f"), m.ListTrashReply((), True, after=8), {"after": 8}),
    (m.ListObjects("/", 0, start="a"), m.ListObjectsReply((), (), ""), {"start": ""}),
    (m.ListVersions("/", 0), m.ListVersionsReply((), (), "b", after_id="v"), {"start": "b", "after_id": "v"}),
    (m.ListPast("/", 1), m.ListPastReply((), ("b", True)), {"after": "b", "is_in_history": True}),
    (m.DiffFile("/a", "/b", 1, 2), m.DiffFileReply((), 9), {"offset": 9}),
    (SURVEY, m.SurveyFilesReply((), (), (), 0, "a", 2, True), {"extents_told": 2}),
]


def type_name(value: object) -> str:
    return type(value).__name__


@pytest.mark.parametrize(("first", "page", "cursor"), CONTINUED, ids=type_name)
def test_only_the_cursor_changes_until_the_last_page(first: m.Message, page: m.Message, cursor: dict) -> None:
    ends = {"has_more": False, "next": None, "next_offset": None}
    last = replace(page, **{name: end for name, end in ends.items() if hasattr(page, name)})
    ask = mock.Mock(side_effect=[page, last])
    assert list(paged(ask, first, type(page))) == [page, last]
    assert ask.call_args_list == [mock.call(first, type(page)), mock.call(replace(first, **cursor), type(page))]


@pytest.mark.parametrize(
    ("first", "page"),
    [
        (TREE, m.ListDirectoryReply((), True)),
        (m.ListSchedules("/"), m.ListSchedulesReply((), True)),
        (m.ListSnapshots("/"), m.ListSnapshotsReply((), True)),
        (m.LocateMany("/"), m.LocateManyReply((), (), (), True)),
        (m.ListTrash(3), m.ListTrashReply((), True)),
        (SURVEY, m.SurveyFilesReply((), (), (), 0, "a", 1, True)),
    ],
    ids=type_name,
)
def test_page_without_a_new_cursor_ends_the_listing(first: m.Message, page: m.Message) -> None:
    assert list(paged(mock.Mock(side_effect=[page]), first, type(page))) == [page]


def test_page_is_requested_only_when_it_is_needed() -> None:
    ask = mock.Mock(return_value=m.ListDirectoryReply(PATHS, True))
    replies = paged(ask, TREE, m.ListDirectoryReply)
    assert ask.call_count == 0
    next(replies)
    assert ask.call_count == 1


def test_unknown_reply_is_not_taken_for_the_last_page() -> None:
    with pytest.raises(TypeError, match="Done is not a page"):
        list(paged(mock.Mock(return_value=m.Done()), TREE, m.Done))
