"""What the master asks of a replicated log, and how a log entry changes the state machine.

`ReplicatedLog` is implemented by `dfs.raft.log.RaftLog` and, for tests, by
`tests.support.doubles.memory_log`; both
pass tests/contract/test_replicated_log.py. A command is applied whole or the master ends: it begins again from its
checkpoint and its log, which hold all of it.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final, Protocol, runtime_checkable

import msgspec

from dfs.errors import DfsError, InternalError, StorageCorrupt, VersionMismatch
from dfs.feature_level import LEVEL


class StateMachine(Protocol):
    """What is replicated. Deterministic; what `apply_encoded` raises ends this master: it replays the log later."""

    @property
    def level(self) -> int:
        """The common level that the commands so far have raised the state to (dfs.feature_level)."""

    def apply_encoded(self, command: bytes) -> Any:
        """Apply one command; return its result for the proposer."""

    def dump(self) -> Iterator[bytes]:
        """Yield the whole state in pieces of bounded size, each loadable in order."""

    def load(self, pieces: Iterable[bytes]) -> None:
        """Replace the whole state by a dumped one; raise `StorageCorrupt` and change nothing when it is damaged."""


class Loading(Protocol):
    """A state on its way into a state machine that goes on meanwhile with the one it has."""

    def step(self) -> bool:
        """Do milliseconds of work; return True when there is none. Raise `StorageCorrupt`: nothing has changed."""

    def install(self) -> None:
        """Replace the state, at once, after the last step. Further steps clear the old one away."""


@runtime_checkable
class LoadsInSteps(Protocol):
    """A state machine so large that loading it in one go would be taken for its death."""

    def begin_load(self, pieces: Iterable[bytes]) -> Loading:
        """Return the steps that do what `StateMachine.load` does; they take the pieces one by one."""


@dataclass(frozen=True, slots=True)
class LogStatus:
    """`role`: leader, follower, candidate, joining or stopped. `leader`: a name or None. Indexes are of the log."""

    role: str
    term: int
    commit_index: int
    applied_index: int
    leader: str | None


@dataclass(frozen=True, slots=True)
class CheckpointFile:
    """A checkpoint on this master's disk; it holds the log up to and with `index`. `size` in bytes."""

    index: int
    size: int
    age_s: float
    path: Path


class Waiter(Protocol):
    """Who waits for the log without a task: told how it ended, once, in the step of the loop that knows it."""

    @property
    def deadline_s(self) -> float:
        """When the wait ends whatever comes, on time.monotonic()."""

    @property
    def is_known(self) -> bool:
        """Whether nobody waits any more: it was told, or has given up. A command not yet in the log never happens."""

    def ended(self, result: Any, error: DfsError | None) -> None:
        """Take the result, or the error; must neither raise nor call the log."""


class ReplicatedLog(Protocol):
    """A linearizable sequence of commands over a majority of masters. All calls from one asyncio loop."""

    async def start(self) -> None:
        """Load what is on disk and join the others; raise `StorageCorrupt` rather than start with less."""

    async def propose(self, command: bytes, timeout_s: float) -> Any:
        """Return the state machine's result once the command is committed and applied here.

        Raise `NotLeader` (nothing happened, ask the leader), or `OutcomeUnknown` (it may still happen).
        """

    async def read_barrier(self, timeout_s: float) -> None:
        """Return when the local state holds all that was acknowledged before the call; the caller then reads it
        without awaiting in between. Raise `NotLeader` or `NoQuorum`."""

    def submit(self, command: bytes, waiter: Waiter) -> None:
        """Do what `propose` does, without a task: raise what refuses it at once, and tell `waiter` all else."""

    def prove(self, waiter: Waiter) -> None:
        """Do what `read_barrier` does, likewise; the result is None."""

    @property
    def is_leader(self) -> bool:
        """Whether this node believes that it leads (a hint; only a proof shows it)."""

    @property
    def levels(self) -> Mapping[str, int]:
        """The newest level that each master's program understands, by name: of this one and of those connected."""

    @property
    def disk_levels(self) -> Mapping[str, int]:
        """The state's level on each master's disk, where no older program starts any more; as `levels`, by name."""

    def status(self) -> LogStatus: ...

    def staleness_s(self) -> float | None:
        """Return how old the local state is at most: it holds all that was acknowledged so long ago. None: unknown.

        Proved without the clock of another machine, and it goes on growing when there is no leader.
        """

    async def hand_over(self, target: str, timeout_s: float) -> None:
        """Let the master `target` lead; return when this one knows that it does. No change is lost or doubled.

        Raise `NotLeader`, `InvalidArgument` (no such master), or `NoQuorum` when it did not come to it in time; then
        this master leads on, or there is an election.
        """

    async def write_checkpoint(self, timeout_s: float) -> CheckpointFile:
        """Write the present state to disk and return when it is there; raise `DiskFailed` or `DeadlineExceeded`."""

    def checkpoint_file(self, index: int | None = None) -> CheckpointFile | None:
        """Return the checkpoint `index` on this master's disk, or the newest one; None when it is not there."""

    async def close(self) -> None:
        """Stop taking part; safe at any moment, as is a kill."""


COMMANDS: Final = b"\x00"  # first byte of a log entry; the library's REGULAR: a msgpack list of commands follows
NOTHING: Final = b"\x01"  # the library's NO_OP
_DECODER = msgspec.msgpack.Decoder(list[bytes])


def encode_commands(commands: list[bytes]) -> bytes:
    return COMMANDS + msgspec.msgpack.encode(commands)


def apply_entry(machine: StateMachine, entry: bytes, index: int) -> list[Any] | None:
    """Apply the log entry `index`; return the results of its commands.

    Any error must end this master before it applies anything else: the state may have half of a command.
    """
    kind = entry[:1]
    if kind == NOTHING:
        return None
    if kind != COMMANDS:
        raise StorageCorrupt(
            f"log entry {index} has the unknown kind {kind!r}, of a newer version: upgrade this master"
        )
    try:
        results = [machine.apply_encoded(one) for one in _DECODER.decode(entry[1:])]
    except DfsError:
        raise  # it says what to do
    except MemoryError:
        raise out_of_memory(f"applying log entry {index}") from None
    except Exception as error:
        raise InternalError(f"applying log entry {index} raised {error!r}: a bug, report it with the log") from error
    check_level(machine)
    return results


def check_level(machine: StateMachine) -> None:
    """Raise `VersionMismatch` for a state that this program does not understand."""
    if machine.level > LEVEL:
        raise VersionMismatch(
            f"the cluster's level is {machine.level}, and this program knows {LEVEL}: upgrade this master"
        )


def out_of_memory(doing: str) -> DfsError:
    return InternalError(
        f"no memory for {doing}; free some, or give this master more, and start it again: nothing is lost"
    )
