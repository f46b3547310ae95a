"""Compare the replicas that a chunk server reports with the chunk map. Pure: the current time is an argument.

A replica that is in the map but not in a report is not necessarily missing, because a chunk can be written and
committed while the report is in transit. Any replica written before the comparison appears in a heartbeat, at the
latest in the second one that arrives afterwards (the first may have been assembled earlier). The leader therefore waits
for two heartbeats and ignores replicas that heartbeats have mentioned in the meantime.
"""

import enum
import struct
from array import array
from bisect import bisect_left
from collections.abc import Iterable, Iterator, Sequence
from itertools import islice, pairwise, takewhile

from dfs.errors import InvalidArgument
from dfs.master.state.views import ChunkView
from dfs.net.messages import ChunkReport
from dfs.net.parts import ReplicaReport
from dfs.rules.ids import ID_SIZE, ChunkHandle, ServerId, allocated_ms

HEARTBEATS_AWAITED = 2  # after a comparison, before a replica counts as missing (see the module docstring)
CHANGE_MEMORY_S = 60.0  # four times the timeout after which a chunk server restarts an unanswered report
CHANGES_KEPT_MAX = 200_000  # per server; covers more than 30 s of heartbeats at their maximum size
STALLED_AFTER_S = 30.0  # request a new report if an unfinished one makes no progress for this long
ORPHANS_MAX = 100  # up to this many orphans on one server are deleted regardless of what else it holds
_HALVES = struct.Struct(">QQ")


class Verdict(enum.Enum):
    """The classification of one reported replica, which determines what the leader does with it."""

    KEEP = "keep"  # matches the chunk map
    LIST = "list"  # valid, but the map does not list this server: add it to the map
    STALE = "stale"  # length or CRC differs from the map: delete
    GARBAGE = "garbage"  # no longer referenced: delete after the grace period
    ORPHAN = "orphan"  # never committed, and too old to be committed: delete
    GIVEN_UP = "given up"  # its put was abandoned, so it cannot be committed: delete
    YOUNG = "young"  # unknown, but its writer may still commit it
    FOREIGN = "foreign"  # predates the masters' state, so it belongs to an earlier cluster incarnation: keep

    @property
    def is_delete(self) -> bool:
        return self in (Verdict.STALE, Verdict.GARBAGE, Verdict.ORPHAN, Verdict.GIVEN_UP)


def classify(
    replica: ReplicaReport,
    server_id: ServerId,
    chunk: ChunkView | None,
    *,
    is_garbage: bool,
    began_ms: int,
    horizon_ms: int,
    is_abandoned: bool,
) -> Verdict:
    """Classify a replica held by `server_id`; `chunk` is the chunk map's entry for the same handle.

    A replica length of 0 means that only the handle is known. `is_abandoned` means that the replicated state records
    the chunk's upload as abandoned. That is true only of handles that this state allocated, so any number of such
    replicas may be deleted.

    An unknown replica is kept if it was allocated before `began_ms`, the creation time of the replicated state.
    Otherwise it is an orphan if it was allocated before `horizon_ms`, the cutoff time for commits. Both times come from
    the replicated state: a chunk server's clock never determines a replica's age.
    """
    if chunk is not None:
        if replica.length and (replica.length, replica.crc) != (chunk.length, chunk.crc):
            return Verdict.STALE
        return Verdict.KEEP if server_id in chunk.servers else Verdict.LIST
    if is_garbage:
        return Verdict.GARBAGE
    if is_abandoned:
        return Verdict.GIVEN_UP
    if allocated_ms(replica.handle) < began_ms:
        return Verdict.FOREIGN
    return Verdict.ORPHAN if allocated_ms(replica.handle) < horizon_ms else Verdict.YOUNG


class ReportTally:
    """Counts the replicas on one chunk server that the masters do not know, per page of its last full report and since.

    Interrupted uploads leave a few orphans (chunks that were never committed). If most of a server's replicas look like
    orphans, and there are many, the masters have probably lost their metadata and started again with a lagging clock,
    so that the old replicas appear newer than the metadata. They are then included in `stray_count` and are not
    deleted.
    """

    def __init__(self) -> None:
        self._pages: dict[int, tuple[int, int, int]] = {}
        self.has_too_many_orphans = False  # so many that metadata may have been lost, which makes deletion unsafe

    def begin(self, page: int) -> None:
        """Reset the replica counts for one page of a chunk report. Page 0 starts a new report and resets all pages."""
        if page == 0:
            self._pages.clear()
        self._pages.pop(page, None)
        self._count_orphans()

    def record(self, page: int, verdicts: Sequence[Verdict]) -> None:
        foreign, orphans, count = self._pages.get(page, (0, 0, 0))
        self._pages[page] = (
            foreign + verdicts.count(Verdict.FOREIGN),
            orphans + verdicts.count(Verdict.ORPHAN),
            count + len(verdicts),
        )
        if verdicts:
            self._count_orphans()

    def clear_strays(self) -> None:
        self._pages = {page: (0, 0, count) for page, (_, _, count) in self._pages.items()}
        self._count_orphans()

    def _count_orphans(self) -> None:
        orphans, count = (sum(page[index] for page in self._pages.values()) for index in (1, 2))
        self.has_too_many_orphans = orphans > ORPHANS_MAX and 2 * orphans > count

    @property
    def foreign_count(self) -> int:
        return sum(page[0] for page in self._pages.values())

    @property
    def stray_count(self) -> int:
        orphans = sum(page[1] for page in self._pages.values()) if self.has_too_many_orphans else 0
        return self.foreign_count + orphans


class HandleColumn:
    """A sorted set of chunk handles that uses 16 bytes per handle.

    A Python set would use six times as much memory, and all servers report to a new leader concurrently. The handles
    are stored as two arrays of 64-bit halves, so that a lookup is a binary search in C.
    """

    def __init__(self) -> None:
        self._high = array("Q")
        self._low = array("Q")

    def extend(self, handles: Sequence[bytes]) -> None:
        """Append sorted handles that are greater than all existing ones."""
        halves = struct.unpack(f">{2 * len(handles)}Q", b"".join(handles))
        self._high.extend(halves[0::2])
        self._low.extend(halves[1::2])

    @property
    def last(self) -> bytes | None:
        return _HALVES.pack(self._high[-1], self._low[-1]) if self._high else None

    def __len__(self) -> int:
        return len(self._high)

    def __iter__(self) -> Iterator[bytes]:
        return (_HALVES.pack(high, low) for high, low in zip(self._high, self._low, strict=True))

    def __contains__(self, handle: bytes) -> bool:
        high, low = _HALVES.unpack(handle)
        index = bisect_left(self._high, high)
        while index < len(self._high) and self._high[index] == high:
            if self._low[index] == low:
                return True
            index += 1
        return False


class ReportReceiver:
    """Collects the pages of one full chunk report. Only `accept` modifies it."""

    def __init__(self, report_id: int, now_s: float) -> None:
        self.report_id = report_id
        self.handles = HandleColumn()
        self.last_seen_s = now_s
        self.is_complete = False
        self._page = -1

    def accept(self, report: ChunkReport, now_s: float) -> None:
        """Add the next page of the report, or accept a retransmission of the previous one.

        Raise `InvalidArgument` if the page is out of order.
        """
        handles = [replica.handle for replica in report.replicas]
        is_resend = report.page == self._page
        follows = is_resend or (report.page == self._page + 1 and not self.is_complete)
        if report.report_id != self.report_id or not follows:
            raise InvalidArgument(
                f"page {report.page} of chunk report {report.report_id} does not follow page {self._page} of report "
                f"{self.report_id}; start a new report at page 0"
            )
        check_handles(handles)
        before = [self.handles.last] if self.handles.last is not None and not is_resend else []
        if any(low >= high for low, high in pairwise([*before, *handles])):
            raise InvalidArgument(f"page {report.page} of chunk report {report.report_id} is not in ascending order")
        if not is_resend:
            self.handles.extend(handles)
            self._page = report.page
        self.last_seen_s = now_s
        self.is_complete = report.is_last


def check_handles(handles: Iterable[bytes]) -> None:
    """Raise `InvalidArgument` if any handle has the wrong length."""
    for handle in handles:
        if len(handle) != ID_SIZE:
            raise InvalidArgument(f"chunk handle must be {ID_SIZE} bytes, got {len(handle)}")


class RecentChanges:
    """Replica additions and removals from a server's recent heartbeats, which override any report in transit."""

    def __init__(self) -> None:
        self._last: dict[ChunkHandle, tuple[bool, float]] = {}  # handle -> (is held, time received), oldest first

    def record(self, handles: Iterable[ChunkHandle], now_s: float, *, is_held: bool) -> None:
        change = (is_held, now_s)  # shared to save memory: a busy leader tracks 100,000 handles
        for handle in handles:
            self._last.pop(handle, None)
            self._last[handle] = change
        self._forget_oldest(len(self._last) - CHANGES_KEPT_MAX)

    def was_added(self, handle: ChunkHandle) -> bool:
        return self._last.get(handle, (False, 0.0))[0]

    def was_removed(self, handle: ChunkHandle) -> bool:
        return not self._last.get(handle, (True, 0.0))[0]

    def forget_before(self, moment_s: float) -> None:
        self._forget_oldest(sum(1 for _ in takewhile(lambda change: change[1] < moment_s, self._last.values())))

    def _forget_oldest(self, count: int) -> None:
        for handle in list(islice(self._last, max(0, count))):
            del self._last[handle]

    def __len__(self) -> int:
        return len(self._last)
