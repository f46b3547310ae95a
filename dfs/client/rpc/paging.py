"""Fetch a listing from the masters, one page at a time."""

from collections.abc import Callable, Iterator

from msgspec.structs import replace

from dfs.net import messages as m
from dfs.net.parts import SnapshotStatus


def paged[T: m.Message](ask: Callable[[m.Message, type[T]], T], first: m.Message, reply_type: type[T]) -> Iterator[T]:
    """Yield the replies to `first` and to the requests that continue it. Each is sent only when its reply is needed."""
    request: m.Message | None = first
    while request is not None:
        reply = ask(request, reply_type)
        yield reply
        request = _following(request, reply)


def _following(request: m.Message, reply: m.Message) -> m.Message | None:
    """Return the request for the next page, or None. Only a page with a cursor of its own can be empty and continue."""
    match reply:
        case m.ListDirectoryReply() | m.ListQuotasReply() | m.ListVersioningReply():
            return replace(request, after=reply.entries[-1].path) if reply.has_more and reply.entries else None
        case m.ListMirrorsReply() | m.ListSchedulesReply():
            return replace(request, after=reply.entries[-1].directory) if reply.has_more and reply.entries else None
        case m.ListOriginsReply():
            return replace(request, after=reply.entries[-1].status.name) if reply.has_more and reply.entries else None
        case m.ListKeysReply():
            return replace(request, after=reply.keys[-1].key_id) if reply.has_more and reply.keys else None
        case m.LocateManyReply():
            return replace(request, after=reply.files[-1].path) if reply.has_more and reply.files else None
        case m.ListSnapshotsReply():
            return _after_snapshot(request, reply.entries[-1]) if reply.has_more and reply.entries else None
        case m.MeasureSnapshotsReply(space):
            return _after_snapshot(request, space.entries[-1].snapshot) if reply.has_more and space.entries else None
        case m.ListTrashReply(entries):
            after = reply.after or (entries[-1].trash_id if entries else 0)
            return replace(request, after=after) if reply.has_more and after else None
        case m.ListVersionsReply():  # before its base class
            return None if reply.next is None else replace(request, start=reply.next, after_id=reply.after_id)
        case m.ListObjectsReply():
            return None if reply.next is None else replace(request, start=reply.next)
        case m.ListPastReply():
            return None if reply.next is None else replace(request, after=reply.next[0], is_in_history=reply.next[1])
        case m.DiffFileReply():
            return None if reply.next_offset is None else replace(request, offset=reply.next_offset)
        case m.LocateReply() if isinstance(request, m.Locate):
            end = reply.first_offset + sum(extent.length for extent in reply.extents)
            return replace(request, offset=end) if reply.has_more else None
        case m.SurveyFilesReply():
            following = replace(request, after=reply.after, extents_told=reply.extents_told)
            return following if reply.has_more and following != request else None
    raise TypeError(f"{type(reply).__name__} is not a page of a listing")


def _after_snapshot(request: m.Message, last: SnapshotStatus) -> m.Message:
    return replace(request, after_directory=last.directory, after_name=last.name)
