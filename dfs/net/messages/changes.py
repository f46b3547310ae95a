"""The change feed, which a caching client such as a mount polls to invalidate its metadata cache."""

from dfs.net.messages.base import Message, message
from dfs.rules.ids import SessionId

__all__ = ["FOLLOW_WAIT_MAX_MS", "FollowChanges", "FollowChangesReply", "VersionedReply", "WatchInodes"]
FOLLOW_WAIT_MAX_MS = 1000  # if the leader takes longer to reply, it may be partitioned
WATCH_RANGES_MAX = 8192  # per request and per watch; each takes about 100 bytes of the leader's memory
WATCH_SHIFT_MAX = 64  # one range then has all inodes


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
    watch: int = 0  # from `WatchInodes`; if the leader has this watch, it omits `paths` and the changes of other inodes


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
    # The same changes as (directory inode, name, inode). With a directory, that entry was added or removed. With
    # directory 0 and no name, the content or the attributes of the inode changed. The name `.snapshot` with inode 0
    # means that a snapshot of the directory was created or removed. A directory with no name and inode 0 was delegated
    # to a mount, which may change its entries before they are reported.
    inodes: tuple[tuple[int, str, int], ...] = ()
    watch: int = 0  # the ID of the request's watch; 0 if the leader does not have it


@message(0x01A2)
class WatchInodes(Message, frozen=True, array_like=True):
    """Add inodes to a watch of a feed. Reply: FollowChangesReply, with their changes after number `after`.

    With `is_new`, replace the watch (0: none) by a new one that has only these inodes; the reply has its ID and no
    changes. A change concerns both its directory and its inode, so inode 0 selects the changes of all snapshots.
    """

    feed: int
    after: int
    session: SessionId  # changes made by this session are omitted
    watch: int
    inode_ranges: tuple[int, ...]  # the values of `inode >> shift`
    shift: int
    is_new: bool


@message(0x01A3)
class VersionedReply(Message, frozen=True, array_like=True):
    """The reply to a mutation with `wants_versions`, which may be an error, in its encoded form.

    `versions` has (inode, ctime before the call, ctime after it) for each directory at which a path of the request
    starts. The ctime of a directory changes with each of its entries. A retry gives the plain reply instead.
    """

    code: int
    header: bytes
    versions: tuple[tuple[int, int, int], ...]


def coarsened(ranges: set[int], shift: int = 0, ranges_max: int = WATCH_RANGES_MAX) -> tuple[set[int], int]:
    """Return at most `ranges_max` ranges that cover the given ones, and their shift.

    Inode numbers are sequential, so the files of one tree tend to share ranges.
    """
    while len(ranges) > ranges_max:
        step = ((len(ranges) - 1) // ranges_max).bit_length()
        ranges, shift = {one >> step for one in ranges}, shift + step
    return ranges, shift
