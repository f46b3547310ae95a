"""The result of a search for copies of the metadata, and what it means for a restore or an import."""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from enum import StrEnum
from pathlib import Path

from dfs.admin.recovery.copies import CopyKind, MetadataCopy, best_first, contains, is_abandoned, is_empty
from dfs.config import MasterConfig
from dfs.net.messages import NewerCopy, StateSummary

MAY_BE_LOADING = "it does not respond; it may still be loading its state"


class Presence(StrEnum):
    RUNNING = "running"
    STOPPED = "stopped"  # on this machine, so its data directory was read
    SILENT = "silent"  # on another machine, and it does not respond


@dataclass(frozen=True, slots=True)
class MasterCondition:
    """One master of cluster.ini. Without a `copy`, its state is unknown if there is a `problem`, and else missing."""

    master: MasterConfig
    is_local: bool
    presence: Presence
    role: str = ""
    copy: MetadataCopy | None = None
    problem: str = ""
    is_excluded: bool = False  # the other masters reject its state
    newer_copies: tuple[NewerCopy, ...] = ()  # that it keeps as the leader, including the state lost in a rollback
    has_strays: bool = False  # known only to the leader
    is_unconfirmed: bool = False  # it leads, and waits for the chunk servers to confirm its state

    @property
    def is_leader(self) -> bool:
        return self.role == "leader"

    @property
    def has_state(self) -> bool:
        return self.copy is not None and not is_empty(self.copy.summary)


@dataclass(frozen=True, slots=True)
class Inventory:
    """`copies` includes those of the masters. `unread` has the reason for each other place that could not be read."""

    masters: Sequence[MasterCondition]
    copies: Sequence[MetadataCopy]
    unread: Mapping[str, str]
    outvoted: Collection[Path | None] = ()  # directories whose state checksum differed from a quorum's

    @property
    def candidates(self) -> list[MetadataCopy]:
        """The copies to choose from. That of an excluded master may be corrupt, so it counts only if it has more."""
        excluded = [it.copy for it in self.masters if it.is_excluded]
        sound = [it for it in self.copies if it not in excluded and it.path not in self.outvoted]
        return [it for it in self.copies if it in sound or not any(contains(x.summary, it.summary) for x in sound)]

    @property
    def leader(self) -> MasterCondition | None:
        return next((master for master in self.masters if master.is_leader), None)

    def out_of_reach(self) -> list[NewerCopy]:
        """Return the newer copies that the leader knows of, unless that copy or a later one was found."""
        listed = {it.backup.taken_ms if it.backup else it.summary.changed_ms for it in self.copies}
        times = [max(it.summary.clock_ms, it.backup.taken_ms if it.backup else 0) for it in self._passed_over()]
        kept = () if self.leader is None else self.leader.newer_copies
        return [copy for copy in kept if copy.time_ms > max(times, default=0) and copy.time_ms not in listed]

    def last_resort(self) -> MetadataCopy | None:
        """Return the best given-up copy whose parity or compacted chunks may still be among the strays."""
        if self.leader is None or not self.leader.has_strays:
            return None
        abandoned = [it for it in self.copies if it.summary.rewrite_count and is_abandoned(it, self.copies)]
        return next(iter(best_first(abandoned)), None)

    @property
    def serves_everything(self) -> bool:
        """Whether the leader has the changes of all copies. It also keeps those that only an excluded master lacks."""
        return self.leader is not None and not (self._passed_over() or self.out_of_reach())

    def _passed_over(self) -> list[MetadataCopy]:
        served = self.leader and self.leader.copy
        return [copy for copy in self.copies if served and not contains(served.summary, copy.summary)]

    def running_ahead_of(self, state: StateSummary) -> list[MasterCondition]:
        """Return the running masters whose state is, or may be, newer than the one that is about to be restored."""

        def is_ahead(master: MasterCondition) -> bool:
            if master.copy is None:
                return bool(master.problem)
            own = master.copy.summary
            return not is_empty(own) and (own.clock_ms > state.clock_ms or not contains(state, own))

        return [master for master in self.masters if master.presence is Presence.RUNNING and is_ahead(master)]

    def newer_than(self, state: StateSummary) -> list[MetadataCopy]:
        """Return the stored copies with changes that `state` lacks, latest first."""
        found = [it for it in self.copies if it.kind is not CopyKind.RUNNING and not contains(state, it.summary)]
        later = [it for it in found if it.summary.changed_ms > state.user_changed_ms]  # the others were given up
        return sorted(later, key=lambda copy: -copy.summary.changed_ms)
