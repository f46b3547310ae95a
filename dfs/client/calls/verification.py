"""An immediate comparison of the masters' states, as seen from a client."""

import time
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Final, Protocol

from dfs.errors import DfsError
from dfs.net.parts import MasterStatus
from dfs.runtime.clock import Deadline

POLL_S: Final = 0.1
ROUNDS_MAX: Final = 3  # a master misses a round if it restarts or receives a checkpoint meanwhile
LEADERLESS_WAIT_S: Final = 5.0  # how long a master may take to find the leader


class Answer(Protocol):
    """The status that a master reported, or the error of the request."""

    @property
    def address(self) -> str: ...
    @property
    def status(self) -> MasterStatus | None: ...
    @property
    def error(self) -> DfsError | None: ...


@dataclass(frozen=True, slots=True)
class MasterChecksum:
    """One master's part in a comparison of the states at log index `index`.

    `result` is `equal` (to a quorum of the masters), `differs`, `excluded` (it has stopped serving) or `unchecked`.
    `reason` explains the last two.
    """

    address: str
    name: str
    result: str
    index: int = 0
    checksum: str = ""
    reason: str = ""


def compare_masters(
    begin_round: Callable[[], int], survey: Callable[[], Sequence[Answer]], deadline: Deadline
) -> list[MasterChecksum]:
    """Start a round, wait for every master that can take part, and return the results."""
    wanted, rounds, leaderless = begin_round(), 1, Deadline.after(LEADERLESS_WAIT_S)
    while True:
        answers = survey()
        serving = [answer.status for answer in answers if answer.status is not None and not answer.status.excluded]
        index = max([wanted, *(max(status.checksum_index, status.checksum_pending) for status in serving)])
        missing = [status for status in serving if status.checksum_index < index]
        is_waiting = any(_is_working(status, index, is_patient=not leaderless.has_passed) for status in missing)
        if deadline.has_passed:
            return results_of(answers, index)
        if is_waiting:
            time.sleep(POLL_S)
        elif rounds < ROUNDS_MAX and any(status.applied >= index for status in missing):
            wanted, rounds = begin_round(), rounds + 1
        else:
            return results_of(answers, index)


def _is_working(status: MasterStatus, index: int, *, is_patient: bool) -> bool:
    return status.checksum_pending == index or (status.applied < index and (is_patient or bool(status.leader)))


def results_of(answers: Sequence[Answer], index: int) -> list[MasterChecksum]:
    """Return each master's result in the round at a log index."""
    statuses = [answer.status for answer in answers if answer.status is not None]
    voters = [it for it in statuses if it.checksum_index == index and it.role != "learner"]
    votes = Counter((it.level, it.checksum) for it in voters)
    distinct = Counter(level for level, _ in votes)
    # A copy of a leader's state does not decide a difference. `subtract` keeps the keys whose count drops to 0.
    votes.subtract((it.level, it.checksum) for it in voters if it.is_checksum_unconfirmed and distinct[it.level] > 1)
    voter_count = len(answers) - sum(status.role == "learner" for status in statuses)
    return [_result(answer, index, votes, voter_count) for answer in answers]


def _result(answer: Answer, index: int, votes: Counter[tuple[int, str]], voter_count: int) -> MasterChecksum:
    status = answer.status
    if status is None:
        return MasterChecksum(answer.address, "", "unchecked", reason=answer.error.message if answer.error else "")
    master, found = (answer.address, status.name), (status.checksum_index, status.checksum)
    if status.excluded:
        return MasterChecksum(*master, "excluded", *found, status.excluded)
    if status.checksum_index != index:
        return MasterChecksum(*master, "unchecked", reason=f"master {status.name} has not computed the checksum")
    if 2 * votes[status.level, status.checksum] > voter_count:
        return MasterChecksum(*master, "equal", *found)
    if any(level == status.level and checksum != status.checksum for level, checksum in votes):
        return MasterChecksum(*master, "differs", *found)
    return MasterChecksum(
        *master, "unchecked", *found, f"too few masters of its release answered to check {status.name}"
    )
