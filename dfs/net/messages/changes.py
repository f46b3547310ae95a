"""The change feed, which a caching client such as a mount polls to invalidate its metadata cache."""

from __future__ import annotations

from dfs.ids import SessionId
from dfs.net.messages.base import Message, message

__all__ = ["FOLLOW_WAIT_MAX_MS", "FollowChanges", "FollowChangesReply"]
FOLLOW_WAIT_MAX_MS = 1000  # if the leader takes longer to reply, it may be partitioned


@message(0x01A0)
class FollowChanges(Message, frozen=True, array_like=True):
    """Long-poll for changes that other sessions made after change number `after`, waiting at most `wait_ms`.

    `feed` identifies the sequence of changes that the number belongs to. It is the value from the previous reply, or 0
    in the first request.
    """

    feed: int
    after: int
    session: SessionId  # changes made by this session are omitted
    wait_ms: int


@message(0x01A1)
class FollowChangesReply(Message, frozen=True, array_like=True):
    """All changes up to number `last`.

    Each path is free of symbolic links and means that the entry, its parent directory or both changed. A path may be
    repeated. `is_gap` means that some changes are missing, so the client must invalidate its whole cache.
    """

    feed: int
    last: int
    paths: tuple[str, ...]
    is_gap: bool
    # From feature level 3 on, the same changes as (directory inode, name, inode). With a directory, that entry was
    # added or removed. With directory 0 and no name, the content or the attributes of the inode changed. The name
    # `.snapshot` with inode 0 means that a snapshot of the directory was created or removed.
    inodes: tuple[tuple[int, str, int], ...] = ()
