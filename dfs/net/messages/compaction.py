"""Requests to the leader's compactor (docs/internals/extents.md)."""

from dfs.net.messages.base import Message, message
from dfs.net.parts import Part


class SpaceUsage(Part, frozen=True, array_like=True):
    """What the bytes of all chunks are used for, counting every replica. Shared bytes count in the first field."""

    live_stored_size: int
    trash_stored_size: int  # including deleted files that are still open
    snapshot_stored_size: int
    dead_stored_size: int  # overwritten, truncated or deleted bytes in chunks that are still in use


class CompactionStatus(Part, frozen=True, array_like=True):
    """The state of the leader's compactor."""

    state: str = ""  # "idle", "running" or "off"
    usage: SpaceUsage | None = None  # from the last survey; None before the first
    usage_age_s: float = -1.0
    is_usage_stale: bool = False  # files have changed since the survey
    left_size: int = 0  # bytes that the current pass still has to copy, without replicas
    copied_size: int = 0  # bytes copied since this master started
    copied_count: int = 0  # chunks written since this master started
    extent_count: int = 0  # extents in long extent lists, which dominate the memory of fragmented files
    error: str = ""  # why the last pass failed


@message(0x0740)
class Compact(Message, frozen=True, array_like=True):
    """Start a compaction run, or wait briefly for it to finish. The client repeats the request until it has.

    `run` is a random ID of 16 bytes. A leader that does not know it starts the run, and stops a run that is no longer
    polled. With `is_repack`, `path` is a directory whose chunks are rewritten if they hold enough dead bytes. Otherwise
    it is a file, whose small extents are merged too.
    """

    path: str
    run: bytes
    is_repack: bool


@message(0x0741)
class CompactReply(Message, frozen=True, array_like=True):
    """The progress of a run."""

    is_done: bool
    file_count: int  # files whose data was moved, excluding those in snapshots
    size: int  # bytes copied, without replicas
    chunk_count: int  # chunks selected because of their dead bytes
    conflict_count: int  # files that no longer used the data when it had been copied


@message(0x0742)
class SurveySpace(Message, frozen=True, array_like=True):
    """Update the space figures of `CompactionStatus` if that takes little time. Reply: Done."""
