"""The invariant checker of the simulation, which runs after every step and at the end.

It checks Raft's safety properties (Ongaro's thesis, figure 3.2), durability and the staleness bound:

- A master votes at most once per term, even across restarts.
- Each term has at most one leader, elected by votes that are on disk.
- A committed entry is on a quorum of disks, never changes, and is in the log of every later leader.
- All masters have the same state after the same entry.
- A master's state is no staler than it reports.
"""

import bisect
import hashlib
from collections.abc import Callable, Iterable

from dfs.raft.configuration import Configuration
from dfs.raft.engine import LEADER
from tests.support.sim.raft.configurations import ConfigurationModel
from tests.support.sim.raft.world import Incarnation, RaftWorld

AGE_EVERY = 16  # steps between checks of the staleness bound
CLOCK_RATE_MIN = 0.94  # lower bound on the rate of a machine's clock, relative to true time
DIGEST_EVERY = 4  # applied log indexes between comparisons of the whole state


class InvariantViolation(AssertionError):
    """An invariant was violated; the message says which and how."""


class InvariantChecker:
    """The checker, which inspects a master after each of its steps and remembers everything ever committed."""

    def __init__(self, world: RaftWorld) -> None:
        self._world = world
        self.leaders: dict[int, str] = {}  # by term
        self.committed: dict[int, tuple[bytes, int]] = {}  # log index: command, term
        self.committed_in_term: dict[int, int] = {}  # log index: term of the first master that reported it committed
        self.committed_at: list[tuple[float, int]] = []  # (time, log index) of each new highest commit index
        self.states: dict[int, tuple[bytes, str]] = {}  # log index: state digest after it, reporting master
        self.votes: dict[tuple[int, str], str] = {}  # (term, computer): candidate, once the vote is on disk
        self.entries: dict[tuple[int, int], tuple[bytes, int | None]] = {}  # (log index, term): command, previous term
        self.stored: dict[tuple[str, int], int] = {}  # (computer, term): highest log index ever on its disk
        self.on_vote: Callable[[Incarnation], None] = lambda _incarnation: None
        self.on_commit: Callable[[Incarnation], None] = lambda _incarnation: None
        self.configurations = ConfigurationModel(world, self.committed)
        self.on_configuration: Callable[[Incarnation, Configuration], None] = lambda _leader, _configuration: None

    def check_step(self, process: Incarnation) -> None:
        if not process.log.node.is_running:
            self._check_removal(process)
            return
        engine = process.engine
        journal = engine.journal
        process.host.has_joined = process.log.node.membership.is_member
        if journal.sequence != process.seen_sequence:
            process.seen_sequence = journal.sequence
            self._check_entries(process)
            process.host.highest_index = max(process.host.highest_index, journal.last_index)
            if self.configurations.entries:
                self._check_configuration(process)
        if journal.vote is not None and (journal.term, journal.vote) != process.seen_vote:
            process.seen_vote = (journal.term, journal.vote)
            process.new_votes.append((journal.vote_sequence, journal.term, journal.vote))
        while process.new_ends and process.new_ends[0][0] <= journal.durable:
            _, index, term = process.new_ends.popleft()
            key = (process.host.computer, term)
            self.stored[key] = max(index, self.stored.get(key, 0))
        while process.new_votes and process.new_votes[0][0] <= journal.durable:
            _, term, candidate = process.new_votes.popleft()
            self._check_vote(process, term, candidate)
        if engine.role == LEADER and process.log.node.is_solo and journal.durable < journal.vote_sequence:
            return  # a single voter elects itself before its vote is on disk, but sends nothing until then
        if engine.role == LEADER and journal.term != process.led_term:
            self._check_leader(process)
        elif process.log._proposals and engine.role != LEADER:
            raise InvariantViolation(f"{process.host.name} lost leadership but still has pending proposals")
        if engine.commit_index != process.seen_commit:
            self._check_commits(process)
        if self._world.loop.steps % AGE_EVERY == 0:
            self._check_age(process)
            if process.log._preferred and self.configurations.entries:
                self._check_read_quorum(process)
        applied = engine.applied_index
        if applied != process.seen_applied:
            if applied < process.seen_applied:
                raise InvariantViolation(
                    f"{process.host.name}: the applied index went from {process.seen_applied} to {applied}"
                )
            process.seen_applied = applied
            if applied % DIGEST_EVERY == 0:
                self._compare_state(process, applied)

    def _check_entries(self, process: Incarnation) -> None:
        """Check log matching: entries with the same index and term are identical, as are all earlier entries."""
        journal, seen, known = process.engine.journal, process.seen_terms, self.entries
        entries, last_term = journal.entries, 0
        for position in range(len(entries) - 1, -1, -1):
            command, index, term = entries[position]
            if seen.get(index) == term:
                break
            seen[index] = term
            if self.configurations.is_new(command, index, term):
                for rule in self.configurations.broken_rules(process, index):
                    raise InvariantViolation(f"{process.host.name} {rule}")
                self.on_configuration(process, self.configurations.entries[index, term])
            if term != last_term:
                last_term = term
                process.new_ends.append((journal.sequence, index, term))
            before = entries[position - 1][2] if position else None
            first = known.setdefault((index, term), (command, before))
            if first[1] is None:
                known[index, term] = (first[0], before)
            elif before is not None and first[1] != before:
                raise InvariantViolation(
                    f"{process.host.name}: entry {index} of term {term} follows term {before}, elsewhere {first[1]}"
                )
            if first[0] != command:
                raise InvariantViolation(
                    f"{process.host.name}: entry {index} of term {term} differs from another master's"
                )

    def _check_configuration(self, process: Incarnation) -> None:
        """Check that the configuration in effect is a function of the master's checkpoint and log."""
        wanted, actual = self.configurations.of(process)[1], process.engine.configurations.latest
        if (wanted.version or actual.version) and wanted != actual:
            raise InvariantViolation(
                f"{process.host.name} uses configuration {actual.version}, but its log has {wanted.version}"
            )

    def _check_read_quorum(self, process: Incarnation) -> None:
        """Check that the masters that last confirmed a leader's reads are a quorum of its voters."""
        name, voters = process.host.name, self.configurations.of(process)[1].voters
        confirmed = {name, *process.log._preferred}
        if 2 * len(confirmed.intersection(voters)) <= len(voters):
            raise InvariantViolation(f"{name} serves reads confirmed by {sorted(confirmed)}, of the voters {voters}")

    def _check_removal(self, process: Incarnation) -> None:
        """Check that a master stops as removed only if it is."""
        node = process.log.node
        member = None if node.removed_by is None else self.configurations.last_committed.get(node.name)
        if member is not None and member.disk == node.identity.disk and not process.host.is_replaced:
            raise InvariantViolation(f"{node.name} considers itself removed, but is a member")

    def _check_vote(self, process: Incarnation, term: int, candidate: str) -> None:
        """Check that a master votes once per term, across restarts."""
        name = process.host.computer
        first = self.votes.setdefault((term, name), candidate)
        if first != candidate:
            raise InvariantViolation(f"{name} votes for {candidate} in term {term}, in which it voted for {first}")
        if candidate != process.host.name:
            self.on_vote(process)

    def _check_leader(self, process: Incarnation) -> None:
        """Check election safety and leader completeness."""
        name, journal = process.host.name, process.engine.journal
        term = process.led_term = journal.term
        first = self.leaders.setdefault(term, process.host.computer)
        if first != process.host.computer:
            raise InvariantViolation(f"two leaders in term {term}: {first} and {process.host.computer}")
        electorate = self.configurations.of(process)[1].voters
        voters = [voter for voter in electorate if self.votes.get((term, voter)) == name]
        if name not in electorate:
            raise InvariantViolation(f"{name} leads term {term}, but the voters are {', '.join(electorate)}")
        if 2 * len(voters) <= len(electorate):
            raise InvariantViolation(f"{name} leads term {term} with durable votes from only {', '.join(voters)}")
        for index, (command, entry_term) in self.committed.items():
            if (
                index < journal.first_index or self.committed_in_term[index] >= term
            ):  # a stale leader may lack later commits
                continue
            held = journal.entries[index - journal.first_index] if index <= journal.last_index else None
            if held is None or (held[0], held[2]) != (command, entry_term):
                raise InvariantViolation(
                    f"{name} leads term {term} without the committed entry {index} of term {entry_term} (it has {held})"
                )

    def _check_commits(self, process: Incarnation) -> None:
        """Check state machine safety: the entry committed at an index is the same on all masters and never changes."""
        name, journal = process.host.name, process.engine.journal
        commit = process.engine.commit_index
        if commit < process.seen_commit:
            raise InvariantViolation(f"{name}: the commit index went from {process.seen_commit} to {commit}")
        for index in range(max(process.seen_commit + 1, journal.first_index), commit + 1):
            if index > journal.last_index:
                raise InvariantViolation(f"{name} commits {index}, its log ends at {journal.last_index}")
            command, _, term = journal.entries[index - journal.first_index]
            known = self.committed.setdefault(index, (command, term))
            self.committed_in_term.setdefault(index, journal.term)
            if known != (command, term):
                raise InvariantViolation(
                    f"{name} commits {index} with term {term}, but it was committed with term {known[1]}"
                )
        if not self.committed_at or commit > self.committed_at[-1][1]:
            self.committed_at.append((self._world.loop.now_s, commit))
        term = journal.term
        if process.engine.role == LEADER and journal.term_at(commit) == term:
            voters = self.configurations.of(process)[1].voters
            holders = [host for host in voters if self.stored.get((host, term), 0) >= commit]
            if 2 * len(holders) <= len(voters):
                raise InvariantViolation(f"{name} commits {index} of term {term}, durable on only {', '.join(holders)}")
        process.seen_commit = commit
        if process.engine.role == LEADER:
            self.on_commit(process)

    def _check_age(self, process: Incarnation) -> None:
        """Check that the state includes everything committed before its reported staleness bound."""
        age_s = process.machine.run(process.log.staleness_s)
        if age_s is None:
            return
        as_of_s = self._world.loop.now_s - age_s / CLOCK_RATE_MIN
        place = bisect.bisect_left(self.committed_at, (as_of_s, 0))
        if place and self.committed_at[place - 1][1] > process.engine.applied_index:
            raise InvariantViolation(
                f"{process.host.name} reports a staleness of at most {age_s:.2f} s, but lacks the older entry "
                f"{self.committed_at[place - 1][1]}"
            )

    def _compare_state(self, process: Incarnation, applied: int) -> None:
        digest = state_digest(process)
        known, teller = self.states.setdefault(applied, (digest, process.host.name))
        if known != digest:
            raise InvariantViolation(f"the states of {teller} and {process.host.name} differ after entry {applied}")

    def check_end(self, processes: Iterable[Incarnation]) -> None:
        """Compare the logs and states of all masters, once they have caught up."""
        for process in processes:
            journal = process.engine.journal
            for command, index, term in journal.entries:
                if index <= process.seen_commit and self.committed.get(index, (command, term)) != (command, term):
                    raise InvariantViolation(f"{process.host.name}: entry {index} differs from the committed one")
            if process.engine.applied_index < max(self.committed, default=0):
                raise InvariantViolation(f"{process.host.name} has not applied all committed entries")
            self._compare_state(process, process.engine.applied_index)
            process.state.check_invariants()
            if process.state.fault is not None:
                raise InvariantViolation(f"{process.host.name}: a bug in the state machine: {process.state.fault}")


def state_digest(process: Incarnation) -> bytes:
    digest = hashlib.blake2b(digest_size=16)
    for piece in process.state.dump():
        digest.update(piece)
    return digest.digest()
