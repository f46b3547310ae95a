"""The space that snapshots hold."""

from dfs.net.messages.base import Message, message
from dfs.net.parts import Part, SnapshotStatus


class SnapshotUsage(Part, frozen=True, array_like=True):
    """The data that a snapshot holds and no live or deleted file does, in bytes including replicas, without parity.

    Removing the snapshot releases the chunks of `freed_stored_size`, which may include bytes that are dead already. The
    rest of its exclusive data is in chunks that stay in use or are erasure-coded, and is freed if they are rewritten.
    """

    snapshot: SnapshotStatus
    exclusive_stored_size: int  # in no other snapshot
    freed_stored_size: int  # the replicated chunks that nothing else refers to
    shared_stored_size: int  # also in other snapshots, and freed only when the last of them is removed


class SnapshotSpace(Part, frozen=True, array_like=True):
    """The space that snapshots hold. The sizes cover the whole cluster, and count each byte of each replica once."""

    entries: tuple[SnapshotUsage, ...]  # sorted by directory and name
    stored_size: int  # used only by snapshots, as in `dfs df`
    shared_stored_size: int  # the part of it that several snapshots hold
    trash_stored_size: int  # in addition, data of deleted files that snapshots keep when the trash is emptied


@message(0x0C40)
class MeasureSnapshots(Message, frozen=True, array_like=True):
    """Compute the space that each snapshot after the given pair holds. It is a task, like `TakeBackup`."""

    after_directory: str = ""
    after_name: str = ""
    run: bytes = b""


@message(0x0C41)
class MeasureSnapshotsReply(Message, frozen=True, array_like=True):
    space: SnapshotSpace
    has_more: bool
