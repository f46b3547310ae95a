"""When a leader yields to a master that is doing better, and which masters campaign last. Pure.

Heartbeats continue while a leader's disk hangs or its machine is too slow to be useful, so Raft alone would keep it.
These rules only choose when an ordinary leadership transfer or election begins; safety does not depend on them. Each
compares the leader with its followers, so leadership stays where it is if all masters are equally slow.
"""

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from statistics import median_low
from typing import Final, NamedTuple

SYNCS_KEPT: Final = 16  # journal syncs by which a master's disk is judged
SLOW_FACTOR: Final = 5  # the leader's usual sync against the slowest recent one of a follower
SLOW_SYNC_S: Final = 0.2  # a faster sync is never a reason to yield
HANGING_S: Final = 4.0  # a single write that waits this long is one
HANGING_MAX_S: Final = 7.0  # or this long, if the followers have had long syncs too
REPORT_AGE_MAX_S: Final = 1.5  # a follower reports four times a second
CAMPAIGN_LAST_S: Final = 60.0  # for how long a master campaigns last after it was found to limp


class FollowerReport(NamedTuple):
    """What a follower has told the leader about itself at `at_s`."""

    at_s: float
    worst_s: float  # as in `Disk`
    usual_s: float
    stranded_count: int
    campaigns_last: bool
    has_bad_link: bool = False  # that is why it has recently yielded


class Disk(NamedTuple):
    """The durations of a master's recent journal syncs, and of the one in progress."""

    syncs_s: Collection[float]
    wait_s: float

    @property
    def worst_s(self) -> float:
        return max(self.wait_s, *self.syncs_s, 0.0)

    @property
    def usual_s(self) -> float:
        return median_low(self.syncs_s) if len(self.syncs_s) == SYNCS_KEPT else 0.0


class Handover(NamedTuple):
    successor: str
    reason: str


@dataclass(slots=True)
class Fitness:
    """The evidence about the masters. All but `reports` comes from outside Raft (dfs.master.healing.suspicion)."""

    suspects: frozenset[str] = frozenset()  # on the leader: the masters on the suspect machine
    has_bad_link: bool = False  # on the leader: that is why its own machine is suspect
    heard_count: int = 0  # on the leader: the chunk servers whose heartbeats arrive
    stranded: tuple[int, int] = 0, 0  # on a follower: a term, and how many chunk servers cannot reach its leader
    reports: dict[str, FollowerReport] = field(default_factory=dict)

    def handover(self, disk: Disk, followers: Mapping[str, bool], quorum: int, now_s: float) -> Handover | None:
        """Return to whom the leader should yield, if to anyone.

        `followers` says of each other voter whether it has stored entries that the leader has not. A quorum without
        the leader must be working, because a leader whose disk hangs cannot even vote.
        """
        reports = {
            peer: report
            for peer, report in self.reports.items()
            if peer in followers and now_s - report.at_s <= REPORT_AGE_MAX_S
        }
        if len(reports) < quorum:
            return None
        rank = {peer: (peer in self.suspects, it.campaigns_last, it.worst_s) for peer, it in reports.items()}
        best_first = sorted(rank, key=rank.__getitem__)
        patience_s = {it: min(SLOW_FACTOR * reports[it].worst_s, HANGING_MAX_S) for it in reports}
        ahead = [it for it in best_first if followers[it] and patience_s[it] < disk.wait_s]
        if disk.wait_s >= HANGING_S and len(ahead) >= quorum:
            return Handover(ahead[0], f"a journal write has waited for {disk.wait_s:.1f} s")
        # Slowness is no emergency. Sparing the masters that have just limped keeps the leadership from circling.
        fit = [it for it in best_first if it not in self.suspects and not reports[it].campaigns_last]
        faster = [it for it in best_first if _is_far_slower(disk.usual_s, reports[it].worst_s)]
        if len(faster) >= quorum and fit and fit[0] in faster:
            return Handover(fit[0], f"a journal sync takes {disk.usual_s:.2f} s")
        for peer in fit:
            if reports[peer].stranded_count > self.heard_count:
                return Handover(peer, f"most chunk servers reach {peer}, but not this master")
        return Handover(fit[0], "its machine has a bad link") if fit and self.has_bad_link else None

    def is_limping(self, follower: str, disk: Disk) -> bool:
        """Return whether a follower should campaign last, given the leader's disk."""
        report = self.reports.get(follower)
        return follower in self.suspects or (report is not None and _is_far_slower(report.usual_s, disk.worst_s))


def _is_far_slower(slow_s: float, fast_s: float) -> bool:
    return slow_s >= max(SLOW_SYNC_S, SLOW_FACTOR * fast_s)
