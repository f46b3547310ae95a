"""The replicated log interface that the master uses, and the application of log entries to the state machine.

`dfs.raft.log.RaftLog` implements `ReplicatedLog`, as does the test double `tests.support.doubles.memory_log`. Both pass
tests/contract/test_replicated_log.py. If a command fails partway, the master exits, and on restart rebuilds its state
from the checkpoint and the log.
"""

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final, Protocol, runtime_checkable

import msgspec

from dfs.errors import DfsError, InternalError, StorageCorrupt, VersionMismatch
from dfs.raft.change_plan import MemberChange
from dfs.raft.configuration import CONFIGURATION, Configuration
from dfs.raft.fitness import Fitness
from dfs.rules.feature_level import LEVEL


class StateMachine(Protocol):
    """The deterministic replicated state. An exception from `apply_encoded` stops this master."""

    @property
    def level(self) -> int:
        """The cluster's feature level, as set by the commands applied so far (dfs.rules.feature_level)."""

    def apply_encoded(self, command: bytes) -> Any:
        """Apply one command and return its result for the proposer."""

    def dump(self) -> Iterator[bytes]:
        """Yield the whole state in pieces of bounded size, to be loaded in the same order."""

    def load(self, pieces: Iterable[bytes]) -> None:
        """Replace the whole state with a dump; if the dump is damaged, raise `StorageCorrupt` and change nothing.

        Exhaust `pieces` first, because the digest of a checkpoint file is verified after its last piece.
        """


@runtime_checkable
class TimedState(Protocol):
    """A state machine that knows the time of its last change."""

    @property
    def clock_ms(self) -> int: ...


@runtime_checkable
class ComparableState(Protocol):
    """A state machine whose copies on the masters can be compared (dfs.raft.checksums)."""

    def canonical_dump(self) -> Iterator[bytes]:
        """Yield bytes that depend only on the commands applied, whatever checkpoints were loaded in between."""


class Loading(Protocol):
    """An incremental load of a new state, during which the state machine keeps serving its current state."""

    def step(self) -> bool:
        """Do a few milliseconds of work and return True when done. `StorageCorrupt` leaves the state unchanged."""

    def install(self) -> None:
        """Switch atomically to the new state, after the last step. Further steps free the old state."""


@runtime_checkable
class CheckedLoading(Protocol):
    """A `Loading` that can tell, before `install`, whether the new state descends from the current one."""

    @property
    def loses_changes(self) -> bool: ...


@runtime_checkable
class IncrementalLoader(Protocol):
    """A state machine that loads incrementally, because a blocking load would make the master appear dead."""

    def begin_load(self, pieces: Iterable[bytes]) -> Loading:
        """Start loading a checkpoint in short steps, each of which consumes part of the serialized state."""


@dataclass(frozen=True, slots=True)
class ChecksumStatus:
    """A master's latest state `checksum` and its log `index`; 0 if it has none.

    `pending_index` is the log index of the checksum that is being computed, or 0. `dispute` describes checksums that
    differ although no quorum agrees. `is_unconfirmed` means that `checksum` does not count towards a quorum.
    """

    index: int = 0
    checksum: str = ""
    pending_index: int = 0
    dispute: str = ""
    is_unconfirmed: bool = False


@dataclass(frozen=True, slots=True)
class LogStatus:
    """A node's Raft status. `leader` is a name or None.

    `role` is leader, follower, candidate, joining, learner, removed or stopped. `excluded` says why the master serves
    nothing, if that is because its state differs from the other masters'.
    """

    role: str
    term: int
    commit_index: int
    applied_index: int
    leader: str | None
    excluded: str = ""
    connection_count: int = 0  # grows whenever another master connects, as it does after a restart
    disk_wait_s: float = 0.0  # for how long the write in progress has been waiting for the disk


@dataclass(frozen=True, slots=True)
class CheckpointFile:
    """A checkpoint on this master's disk that includes the log up to `index`. `size` is in bytes."""

    index: int
    size: int
    age_s: float
    path: Path


class Waiter(Protocol):
    """A completion callback for a log operation. It is called at most once, and costs less than an asyncio task."""

    @property
    def deadline_s(self) -> float:
        """The `time.monotonic()` value at which the operation times out."""

    @property
    def is_done(self) -> bool:
        """Whether the operation has finished or was cancelled. A cancelled command that is still queued is dropped."""

    def on_complete(self, result: Any, error: DfsError | None) -> None:
        """Receive the result or the error. This method must not raise or call back into the replicated log."""


class ReplicatedLog(Protocol):
    """A linearizable sequence of commands, replicated on a quorum of masters. Use it from a single asyncio loop."""

    fitness: Fitness  # the master adds what it knows about the chunk servers, and the log acts on it

    async def start(self) -> None:
        """Load the state on disk and join the cluster; raise `StorageCorrupt` rather than start with partial state."""

    async def propose(self, command: bytes, timeout_s: float) -> Any:
        """Return the state machine's result once the command is committed and applied locally.

        Raise `NotLeader` (the command had no effect) or `OutcomeUnknown` (it may still be committed).
        """

    async def read_barrier(self, timeout_s: float) -> None:
        """Wait until the local state includes every change acknowledged before the call (ReadIndex).

        The caller must read the state before its next `await`. Raise `NotLeader` or `NoQuorum`.
        """

    def submit(self, command: bytes, waiter: Waiter) -> None:
        """Propose a command with a callback. An immediate rejection is raised; any other outcome goes to `waiter`."""

    def read_index(self, waiter: Waiter) -> None:
        """Start a ReadIndex barrier with a callback. An immediate rejection is raised; otherwise `waiter` is called."""

    @property
    def is_leader(self) -> bool:
        """Whether this node considers itself the leader. This is a hint; only a read barrier confirms it."""

    @property
    def levels(self) -> Mapping[str, int]:
        """The highest feature level supported by this master and each connected master, by name."""

    @property
    def disk_levels(self) -> Mapping[str, int]:
        """The feature level of each master's on-disk state, by name. Older versions refuse to start on that disk."""

    @property
    def configuration(self) -> Configuration | None:
        """The masters according to the log, or None if the membership has never changed and cluster.ini applies."""

    async def change_members(self, change: MemberChange, wait_s: float) -> str:
        """Work on a membership change for about `wait_s`; return "" if it is complete, or else what it waits for.

        The call is idempotent. Raise `NotLeader`, or the reason why the change is refused.
        """

    def status(self) -> LogStatus: ...

    @property
    def checksum_status(self) -> ChecksumStatus: ...

    def begin_comparison(self) -> int:
        """Have all masters compute the checksum of their state, and return the log index at which they do.

        Raise `NotLeader`, `Overloaded` or `Unsupported`.
        """

    def staleness_s(self) -> float | None:
        """Return an upper bound on the staleness of the local state, in seconds, or None if it is unknown.

        The bound relies only on the local clock, and keeps growing while there is no leader.
        """

    async def hand_over(self, target: str, timeout_s: float) -> None:
        """Transfer leadership to `target` and wait until it leads. No change is lost or applied twice.

        Raise `NotLeader`, `InvalidArgument` (no such master) or `NoQuorum` (timeout). After a timeout, either this
        master remains the leader or an election follows.
        """

    async def write_checkpoint(self, timeout_s: float) -> CheckpointFile:
        """Write a checkpoint of the current state and wait for it; raise `DiskFailed` or `DeadlineExceeded`."""

    def checkpoint_file(self, index: int | None = None) -> CheckpointFile | None:
        """Return the local checkpoint at `index` (default: the newest), or None if it does not exist."""

    async def close(self) -> None:
        """Shut the node down. Like a kill, this is safe at any time."""


COMMANDS: Final = b"\x00"  # first byte of a log entry; the library's REGULAR: a msgpack list of commands follows
NOTHING: Final = b"\x01"  # the library's NO_OP
CHECKSUM: Final = NOTHING + b"checksum"  # changes nothing; each master computes the checksum of its state here
_DECODER = msgspec.msgpack.Decoder(list[bytes])


def encode_commands(commands: list[bytes]) -> bytes:
    return COMMANDS + msgspec.msgpack.encode(commands)


def apply_entry(machine: StateMachine, entry: bytes, index: int) -> list[Any] | None:
    """Apply the log entry at `index` and return the results of its commands.

    After any error the master must stop before applying anything else, since a command may be partially applied.
    """
    kind = entry[:1]
    if kind in (NOTHING, CONFIGURATION):
        return None
    if kind != COMMANDS:
        raise StorageCorrupt(
            f"log entry {index} has unknown type {kind!r} and was written by a newer version: upgrade this master"
        )
    try:
        results = [machine.apply_encoded(one) for one in _DECODER.decode(entry[1:])]
    except DfsError:
        raise  # its message already says what to do
    except MemoryError:
        raise out_of_memory(f"applying log entry {index}") from None
    except Exception as error:
        raise InternalError(f"applying log entry {index} raised {error!r}; report this bug with the log") from error
    check_level(machine)
    return results


def check_level(machine: StateMachine) -> None:
    """Raise `VersionMismatch` if the state has a feature level that this version does not support."""
    if machine.level > LEVEL:
        raise VersionMismatch(
            f"the cluster's feature level is {machine.level}, but this version supports {LEVEL}: upgrade this master"
        )


def out_of_memory(doing: str) -> DfsError:
    return InternalError(
        f"out of memory while {doing}; make more memory available and restart this master. No data was lost"
    )
