"""The join protocol, which decides when a master with an empty disk may vote.

A master that lost its disk has lost its votes and the entries it acknowledged. It rejoins in two stages:

1. All other masters have reported their terms, and at least half of all masters are voting members. It then rejects
   messages below the highest reported term, so it may accept and acknowledge entries.
2. It has on disk everything that a leader of its current term had in its log when asked. Then it may vote and campaign.

If all masters are empty, the cluster is new and all become members immediately. A copied data directory may be stale,
so its master also loses membership; the copied log only shortens the catch-up.

Once the membership has changed, "all other masters" are those of the configuration that the most up-to-date member
reports. A learner skips stage 1: a committed entry names its disk, which proves that it has no votes to forget.

This is safe for three reasons:

- Any election or commit in which the lost disk took part needed a quorum, which overlaps the members that replied. The
  replies therefore include its term. All other masters must reply, because a candidate may still hold its vote.
- Its acknowledgements may count after stage 1, because a leader that the members elected has every committed entry.
- Everything that the lost disk acknowledged is in the log that the master holds after stage 2.

The protocol needs no `--join` option, which an operator could omit in the one case where it matters.
"""

import enum
import os
from collections.abc import Collection
from dataclasses import dataclass
from pathlib import Path

import msgspec

from dfs.errors import StorageCorrupt
from dfs.raft.configuration import EPOCH_SHIFT, Configuration
from dfs.raft.storage.records import RECOVER, RECOVERY_ADVICE
from dfs.runtime.log import get_logger
from dfs.system.files import Sync, replace_file, sync_directory

MARKER = "member"
QUERY_INTERVAL_S = 0.1
ROUND_TIMEOUT_S = 1.0  # an incomplete round of queries is restarted after this time
WARNING_INTERVAL_S = 10.0  # between warnings from a master that cannot join

ONLY_COPIES = (
    "the data directories of all masters are copies or new, so the last acknowledged change is unknown. If the "
    "original directories still exist, stop all masters and put them back. Otherwise, {longest} has the longest log, "
    "and changes acknowledged after that copy was made are lost: stop all masters, keep every data_dir, and "
    f"{RECOVER}"
)

_log = get_logger(__name__)


class PeerStatus(enum.IntEnum):
    """The status that a master reports to a joining master."""

    EMPTY = 0  # not a member
    BLANK = 1  # a member that has never voted or held an entry: the cluster is bootstrapping
    MEMBER = 2
    LEADER = 3  # a member that considers itself the leader


class _Marker(msgspec.Struct, frozen=True):
    """The content of the file `member`, whose presence allows a master to vote."""

    format: int
    master: str


_DECODER: msgspec.json.Decoder[_Marker] = msgspec.json.Decoder(_Marker)


@dataclass(frozen=True, slots=True)
class _Answer:
    term: int
    standing: PeerStatus
    log_end: tuple[int, int]  # term and index
    has_log: bool
    configurations: tuple[Configuration, ...] = ()  # committed and latest; empty if the membership never changed


class Membership:
    """Tracks whether this master may vote, which it may not after starting with an empty or copied disk.

    With `may_follow` it may acknowledge log entries; with `is_member` it may also vote.
    """

    def __init__(self, directory: Path, name: str, peers: Collection[str], *, fsync: bool) -> None:
        self._marker = directory / MARKER
        self._directory, self._name, self._peers, self._fsync = directory, name, frozenset(peers), fsync
        self._listed = self._peers  # the other masters in cluster.ini; `_peers` are those that must answer
        self.is_member = self._load()
        self.may_follow = self.is_member
        self.term = 0  # the highest term reported by any other master
        self.round = int.from_bytes(os.urandom(6), "big")  # random, so that replies to an earlier process are ignored
        self._answers: dict[str, _Answer] = {}  # replies in the current round
        self._queried_at_s = self._round_begun_s = self._warned_at_s = float("-inf")
        self._goal: tuple[int, int] | None = None  # (term, last log index) reported by a leader
        self.matched = (0, 0)  # (term, log index) up to which the log matches the leader of that term
        self.log_end = (0, 1)  # (term, log index) of the local log, which is not empty in a copied directory
        self._is_new_cluster = not self._peers
        self.disk = ""  # the ID of the data directory
        self.is_cluster_known = False  # a configuration exists, so the cluster is not new whatever cluster.ini says
        self.configurations: tuple[Configuration, ...] = ()  # those of the most up-to-date member that has answered
        self._configurations_end = (0, 0)  # the log position of that member
        self._announced: dict[str, tuple[Configuration, ...]] = {}  # configurations in the current round, by peer

    def _load(self) -> bool:
        try:
            data = self._marker.read_bytes()
        except FileNotFoundError:
            return False
        try:
            marker = _DECODER.decode(data)
        except msgspec.MsgspecError, UnicodeDecodeError, RecursionError:
            marker = _Marker(0, "")
        if marker != _Marker(1, self._name):
            raise StorageCorrupt(
                f"{self._marker} does not belong to master {self._name!r} (it contains {data[:100]!r}); correct "
                f"data_dir in the configuration, or {RECOVERY_ADVICE}"
            )
        return True

    def check(self, *, has_journal: bool) -> None:
        """Raise `StorageCorrupt` if a voting master has lost its Raft journal, and with it its earlier votes."""
        if self.is_member and not has_journal:
            why = f"shows that master {self._name} had a Raft journal, but the journal is missing"
            raise StorageCorrupt(f"{self._marker} {why}; {RECOVERY_ADVICE}")

    def admit(self) -> None:
        """Durably record that this master is a voting member of the Raft group."""
        write_marker(self._directory, self._name, fsync=self._fsync)
        self.is_member = self.may_follow = True
        self._answers.clear()

    def leave(self) -> None:
        """Durably revoke this master's right to vote, because its disk may have lost votes or acknowledged entries."""
        self._marker.unlink(missing_ok=True)
        if self._fsync:
            sync_directory(self._directory)
        self.is_member = self.may_follow = False

    def round_due(self, now_s: float) -> int | None:
        """If this joining master should query its peers' status now, return the query's number; otherwise None."""
        if self.is_member or now_s - self._queried_at_s < QUERY_INTERVAL_S:
            return None
        self._queried_at_s = now_s
        if self._answers.keys() >= self._peers or now_s - self._round_begun_s >= ROUND_TIMEOUT_S:
            self._warn_cannot_join(now_s)
            self._round_begun_s = now_s
            self._answers.clear()
            self._announced.clear()
            self.round += 1
        return self.round

    def announced(self, peer: str, number: int, committed: Configuration, latest: Configuration) -> None:
        """Record the configurations that a peer sent ahead of its reply."""
        if not self.is_member and number == self.round:
            self._announced[peer] = committed, latest
            self.is_cluster_known = True

    def answered(
        self,
        peer: str,
        number: int,
        term: int,
        standing: PeerStatus,
        last_index: int,
        last_term: int = 0,
        *,
        has_log: bool = False,
    ) -> bool:
        """Record a peer's reply to this joining master's query; return True if it may now start accepting entries."""
        if self.is_member or number != self.round or (peer not in self._peers and peer not in self._announced):
            return False
        answer = _Answer(term, standing, (last_term, last_index), has_log, self._announced.get(peer, ()))
        self._answers[peer] = answer
        self.term = max(self.term, term)
        if standing is PeerStatus.LEADER and (self._goal is None or term > self._goal[0]):
            self._goal = (term, last_index)
        if self.may_follow:
            return False
        if standing >= PeerStatus.MEMBER and answer.log_end >= self._configurations_end:
            self._use_configurations(answer)
        if self.configurations:
            self.may_follow = self._is_admitted_learner() or self._have_all_answered()
            return self.may_follow
        if not self._answers.keys() >= self._peers:
            return False
        if all(answer.standing <= PeerStatus.BLANK for answer in self._answers.values()):
            self._is_new_cluster = not self._has_logs
            return False
        self.may_follow = self._member_count() >= self._members_needed
        return self.may_follow

    def _use_configurations(self, answer: _Answer) -> None:
        self._configurations_end, self.configurations = answer.log_end, answer.configurations
        names = {name for configuration in answer.configurations for name in configuration.replicas}
        self._peers = frozenset(names - {self._name}) if answer.configurations else self._listed

    def _is_admitted_learner(self) -> bool:
        """Return whether the committed configuration names this very disk as a learner's."""
        own = self.configurations[0].get(self._name)
        return own is not None and not own.is_voter and own.disk == self.disk

    def _have_all_answered(self) -> bool:
        """Return whether this master is a voter that lost its disk, and all other masters have answered it."""
        voting = [one for one in self.configurations if self._name in one.voters]
        if not voting or not self._answers.keys() >= self._peers:
            return False
        own = voting[-1].get(self._name)
        admitted = 0 if own is None else own.generation >> EPOCH_SHIFT
        members = {peer for peer in self._peers if self._answers[peer].standing >= PeerStatus.MEMBER}
        for peer in members:  # a peer that has yet to learn of the admission would then revert to the admitted disk
            known = self._answers[peer].configurations
            if (known[0].version if known else 0) < admitted:
                return False
        return all(2 * len(members.intersection(one.voters)) >= len(one.voters) for one in voting if one.voters[1:])

    @property
    def _has_logs(self) -> bool:
        """Whether a master that may not vote has log entries, in which case the cluster is not new."""
        logs = (answer.has_log for answer in self._answers.values() if answer.standing is PeerStatus.EMPTY)
        return self.log_end[1] > 1 or any(logs)

    def start_over(self) -> None:
        """Forget all replies, because they came from the masters of another cluster."""
        self._answers.clear()
        self._announced.clear()
        self.round += 1
        self.term, self._goal, self._peers = 0, None, self._listed
        self.configurations, self._configurations_end, self.is_cluster_known = (), (0, 0), False

    def forget_answer(self, peer: str) -> None:
        self._answers.pop(peer, None)

    def _member_count(self) -> int:
        return sum(answer.standing >= PeerStatus.MEMBER for answer in self._answers.values())

    @property
    def _members_needed(self) -> int:
        """How many voting masters must reply to overlap every quorum that this master may have been part of."""
        total = len(self._peers) + 1
        return total - total // 2

    @property
    def is_founder(self) -> bool:
        """Whether all masters have empty disks, so that the cluster is new and this master may vote immediately."""
        return not self.is_member and self._is_new_cluster and not (self.may_follow or self.is_cluster_known)

    def is_caught_up(self, term: int, durable_index: int) -> bool:
        """Return whether the durable log has caught up far enough, in the current term, for this master to vote."""
        if self.is_member or not self.may_follow or self._goal is None:
            return False
        goal_term, goal = self._goal
        return self.matched[0] == term == goal_term >= self.term and min(self.matched[1], durable_index) >= goal

    def _warn_cannot_join(self, now_s: float) -> None:
        if self.may_follow or now_s - self._warned_at_s < WARNING_INTERVAL_S:
            return
        is_first, self._warned_at_s = self._warned_at_s < 0, now_s
        if is_first:
            return  # just started; the other masters may still be starting
        if self._answers.keys() >= self._peers and not self._member_count() and self._has_logs:
            ends = {peer: answer.log_end for peer, answer in self._answers.items()} | {self._name: self.log_end}
            longest = max(sorted(ends), key=ends.__getitem__)
            _log.error("only_copies", node=self._name, longest=longest, why=ONLY_COPIES.format(longest=longest))
            return
        _log.warning(
            "master_cannot_join",
            node=self._name,
            silent=",".join(sorted(self._peers - self._answers.keys())),
            empty=",".join(sorted(peer for peer, a in self._answers.items() if a.standing is PeerStatus.EMPTY)),
            why=f"this master's data directory is empty or a copy, so it cannot vote yet: all other masters must be "
            f"reachable, and {self._members_needed} of them must have their original data directory. A new master "
            "waits for `dfs admin add-master`",
        )


def write_marker(directory: Path, name: str, *, fsync: bool) -> None:
    """Atomically write the file `member`, whose presence allows a master to vote."""
    replace_file(directory / MARKER, msgspec.json.encode(_Marker(1, name)), Sync.full_if(fsync))
