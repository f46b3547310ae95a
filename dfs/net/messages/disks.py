"""Messages that free space on chunk servers: draining one disk, and deleting stray replicas.

An administrator sends a request to the leader, which checks it and calls the chunk server. Those calls carry a token
with `Rights.SEAL` for `DISKS_HANDLE`. All requests are idempotent.
"""

from typing import Final

from dfs.net.messages.base import Message, message
from dfs.net.parts import DiskReport, Part
from dfs.rules.ids import ChunkHandle

DISKS_HANDLE: Final = ChunkHandle(b"disks and strays")  # the subject of the tokens; no chunk has this handle
STORED_PAGE_MAX: Final = 1000  # chunks in one ListStoredReply or DeleteStored
LOST_TAILS_DIRECTORY: Final = "/lost+found"
EVICTING_MAX: Final = 500  # handles in `Heartbeat.evicting`


@message(0x0A60)
class DrainDisk(Message, frozen=True, array_like=True):
    """Empty the data directory `path` of chunk server `name`.

    `is_plan` only reports its state, and `is_cancel` returns it to service. Fails with `Conflict` if its data would fit
    neither on the server's other disks nor on other servers.
    """

    name: str
    path: str
    is_plan: bool = False
    is_cancel: bool = False
    run: bytes = b""  # as in TakeBackup


@message(0x0A61)
class DrainDiskReply(Message, frozen=True, array_like=True):
    name: str
    disk: DiskReport  # its `left_count` and `left_size` are set in every state
    room: int  # bytes that the server's other disks can take


@message(0x0A62)
class SetDiskMode(Message, frozen=True, array_like=True):
    """Tell a chunk server to start or stop draining a disk; with None, only ask about it. Reply: DrainDiskReply."""

    token: bytes
    path: str
    is_draining: bool | None = None


@message(0x0A64)
class DeleteStrays(Message, frozen=True, array_like=True):
    """Delete the stray replicas among the next page of chunks on chunk server `name`. `is_plan` only counts them.

    `after` comes from the previous page. `began_ms` comes from a plan, so that a confirmation does not apply to a state
    that was restored since. Fails with `Conflict` while the strays may belong to a state that is still wanted, and
    unless `is_forced`, while chunks are missing.
    """

    name: str
    after: bytes = b""
    began_ms: int = 0
    is_plan: bool = False
    is_forced: bool = False
    run: bytes = b""  # as in TakeBackup


class LostTail(Part, frozen=True, array_like=True, gc=False):
    """A stray tail that holds `size` bytes of appended records. It is saved as the file `path` instead of deleted."""

    path: str
    size: int = 0
    failure: str = ""  # why it cannot be saved now; it is then kept


@message(0x0A65)
class DeleteStraysReply(Message, frozen=True, array_like=True):
    began_ms: int  # identifies the incarnation of the masters' state
    count: int = 0
    size: int = 0
    kept_count: int = 0  # strays that a backup may need, or that the server could not delete
    after: bytes = b""  # empty after the last page
    failure: str = ""  # why the server could not be asked
    lost_tails: tuple[LostTail, ...] = ()  # not included in the counts


class StoredChunk(Part, frozen=True, array_like=True, gc=False):
    """What a chunk server has of a chunk: `size` bytes as a replica, as a tail or in the quarantine."""

    handle: ChunkHandle
    size: int
    is_damaged: bool  # it is only in the quarantine
    is_tail: bool = False


@message(0x0A66)
class ListStored(Message, frozen=True, array_like=True):
    """List the chunks on a chunk server whose handles follow `after`, in ascending order."""

    token: bytes
    after: bytes = b""


@message(0x0A67)
class ListStoredReply(Message, frozen=True, array_like=True):
    chunks: tuple[StoredChunk, ...]
    after: bytes  # for the next page; empty after the last one


@message(0x0A68)
class DeleteStored(Message, frozen=True, array_like=True):
    """Delete everything that a chunk server has of these chunks."""

    token: bytes
    handles: tuple[ChunkHandle, ...]


@message(0x0A69)
class DeleteStoredReply(Message, frozen=True, array_like=True):
    kept: tuple[ChunkHandle, ...]  # those that could not be deleted
