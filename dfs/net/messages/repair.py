"""Messages about damaged replicas and about masters that went back in time."""

from dfs.net.messages.backups import NewerCopy
from dfs.net.messages.base import Message, message
from dfs.net.parts import Part
from dfs.rules.ids import ChunkHandle

DAMAGE_CHANGES_MAX = 5000  # changes to the damaged replicas in one Heartbeat


class DeleteDamaged(Part, frozen=True, array_like=True):
    """An order to delete the damaged replicas of a chunk. The server confirms it in `Heartbeat.damaged_removed`.

    With `is_replaced`, the server deletes nothing unless it has another replica of the chunk and finds it intact. With
    `keeper`, the server at that address must first find its replica intact.
    """

    handle: ChunkHandle
    is_replaced: bool
    keeper: str = ""
    token: bytes = b""  # READ token, for VerifyReplica


class HistoryMark(Part, frozen=True, array_like=True, gc=False):
    """A point in the history of the replicated state: mark number `count` of the epoch with the random ID `epoch`."""

    epoch: int
    count: int
    time_ms: int


class RollbackStatus(Part, frozen=True, array_like=True):
    """Evidence that the masters went back in time: chunk server `server` has seen their state as of `lost_ms`."""

    server: str
    lost_ms: int
    detected_ms: int


@message(0x0710)
class AcceptRollback(Message, frozen=True, array_like=True):
    """Continue with the masters' current state after a rollback, and resume deleting replicas. Idempotent."""


@message(0x0711)
class AcceptRollbackReply(Message, frozen=True, array_like=True):
    rollback: RollbackStatus | None  # the rollback that was accepted; None if there was none
    newer_copies: tuple[NewerCopy, ...] = ()  # the newer copies of the metadata that were given up
    is_empty_start: bool = False  # the masters had started empty beside existing data, and that was accepted
    was_unconfirmed: bool = False  # the masters were waiting for the chunk servers to confirm their state
