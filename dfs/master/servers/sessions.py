"""The leader's record of each chunk server process: how far its report has been compared with the chunk map. Pure."""

from collections import deque

from dfs.master.servers.chunk_report import STALLED_AFTER_S, RecentChanges, ReportReceiver, ReportTally
from dfs.master.servers.delete_queue import DeleteOrders
from dfs.rules.ids import ChunkHandle, ServerId

REPORT_EVERY_S = 3600.0  # interval between full reports, which find new orphans and any missed changes


class ServerSession:
    """What the leader keeps in memory about one chunk server process: report progress and pending deletions."""

    def __init__(self) -> None:
        self.queue = DeleteOrders()
        self.recent = RecentChanges()
        self.heartbeat_count = 0  # heartbeats that were answered in full
        self.needs_report = True
        self.reported_s = 0.0  # when its last full report was complete
        self.receiver: ReportReceiver | None = None
        self.missing: deque[ChunkHandle] = deque()  # in the chunk map, but not in the last report
        self.removing_count = 0  # taken from `missing`, with a removal that is not committed yet
        self.heartbeats_awaited = 0  # before `missing` can be trusted
        self.expected: dict[ChunkHandle, int] = {}  # committed but not reported -> heartbeats left to mention it
        self.was_compared = False  # a full report has been compared with the chunk map
        self.held_losses: list[ChunkHandle] = []  # lost garbage whose record keeps the server until a hold has ended
        self.tally = ReportTally()
        self.unused_since_ms: dict[ChunkHandle, int] = {}  # when a damaged or lost chunk was first found unreferenced

    def must_report(self, now_s: float) -> bool:
        """Return whether a full report is due and none is in progress."""
        is_coming = self.receiver is not None and now_s - self.receiver.last_seen_s < STALLED_AFTER_S
        is_due = self.needs_report or now_s - self.reported_s > REPORT_EVERY_S
        return is_due and not is_coming

    def check_expected(self) -> None:
        """Count a heartbeat, and request a full report if a committed replica is overdue.

        The leader does not track every uncommitted replica, so only a full report shows that one is missing.
        """
        waiting = {handle: left - 1 for handle, left in self.expected.items() if not self.recent.was_added(handle)}
        self.expected = {handle: left for handle, left in waiting.items() if left}
        self.needs_report |= len(self.expected) < len(waiting)

    @property
    def is_confirmed(self) -> bool:
        """Whether a full report was processed and the replicas that it lacked were removed from the chunk map."""
        return not self.needs_report and self.is_idle

    @property
    def is_idle(self) -> bool:
        """Whether no report is being received, compared or applied."""
        return self.receiver is None and not self.has_missing

    @property
    def has_missing(self) -> bool:
        """Whether the chunk map still lists replicas that the last report lacked."""
        return bool(self.missing or self.removing_count)


class Sessions(dict[ServerId, ServerSession]):
    """The sessions of the servers that have registered with this leader."""

    def is_confirmed(self, server_id: ServerId) -> bool:
        """Return whether the chunk map agrees with a server's last full report, and no other report is due."""
        session = self.get(server_id)
        return session is not None and session.is_confirmed

    def is_verified(self, server_id: ServerId) -> bool:
        """Return whether a full report since the server's last start is in the chunk map. A later one may be due."""
        session = self.get(server_id)
        return session is not None and session.was_compared and not session.has_missing
