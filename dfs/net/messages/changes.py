"""Between those who keep names and attributes, as a mounted folder does, and the leader: what others have changed."""

from __future__ import annotations

from dfs.ids import SessionId
from dfs.net.messages.base import Message, message

__all__ = ["FOLLOW_WAIT_MAX_MS", "FollowChanges", "FollowChangesReply"]
FOLLOW_WAIT_MAX_MS = 1000  # a leader that says nothing for longer may have been cut off


@message(0x01A0)
class FollowChanges(Message, frozen=True, array_like=True):
    """Ask what other sessions changed after the change number `after`; wait for one, but not longer than `wait_ms`.

    `feed` is that of the last reply, 0 at first: numbers of one feed mean nothing in another one.
    """

    feed: int
    after: int
    session: SessionId  # whose changes are not told
    wait_ms: int


@message(0x01A1)
class FollowChangesReply(Message, frozen=True, array_like=True):
    """All changes up to number `last`, as paths without symbolic links: what is there, its directory, or both changed.

    A path may be told often. `is_gap`: there were others, of which nothing is known any more.
    """

    feed: int
    last: int
    paths: tuple[str, ...]
    is_gap: bool
    # From feature level 3 on, the same changes as (directory inode, name, inode). With a directory, that entry was
    # added or removed. With directory 0 and no name, the content or the attributes of the inode changed. The name
    # `.snapshot` with inode 0 means that a snapshot of the directory was created or removed.
    inodes: tuple[tuple[int, str, int], ...] = ()
