"""The effects that dfs.mount.commit.machine orders, and dfs.mount.commit.performer performs. Pure.

None of them waits for the cluster, so an event and its effects happen under one hold of the layers' lock.

The *layers* (dfs.mount.buffers.layers) are a file's committed *base* revision and the changes on top of it. Changes are
*frozen* while a commit sends them, and *thawed* if it fails. The *handover state* is the shared memory from which the
next daemon continues after a crash.
"""

import msgspec

from dfs.errors import DfsError
from dfs.mount.buffers.dirty_ranges import DirtyRanges
from dfs.mount.commit.changes import Committed
from dfs.mount.commit.state import Savepoint
from dfs.net.parts import FileStatus, NewAttributes


class Effect(msgspec.Struct, frozen=True):
    """Something that must be done to the buffers, the handover state or the mount's tables."""


# --- dirty ranges ---------------------------------------------------------------------------------------------------


class FreezeRanges(Effect, frozen=True):
    """Hand the dirty ranges to a commit, and start a new layer on top of them."""


class ThawRanges(Effect, frozen=True):
    """Merge the frozen ranges with the later ones, so that they are dirty again."""

    forgets_min_size: bool = False  # reset `DirtyRanges.min_size`, so that it reflects only the later truncations


class AbortCommit(Effect, frozen=True):
    """Record in the handover state that the thawed ranges are no longer being committed."""


class AdoptCommit(Effect, frozen=True, kw_only=True):
    """Release the frozen ranges, and continue from the revision in which their commit has resulted."""

    done: Committed
    sent_attributes: NewAttributes | None  # those in the queue that the commit is known to have stored
    overwrites: DirtyRanges | None  # the ranges, unless they truncate; cached locations outside them then stay valid


class AdoptPart(Effect, frozen=True, kw_only=True):
    """Continue from the revision that the first calls of a failed commit have made. Its ranges stay dirty."""

    status: FileStatus
    has_truncation: bool  # the ranges include a truncation, which the first of those calls has committed


# --- appended data --------------------------------------------------------------------------------------------------


class FreezeAppends(Effect, frozen=True):
    """Hand the appended data to a commit."""


class ThawAppends(Effect, frozen=True):
    """Let the next commit send the frozen appends as a new call."""


class AdoptAppends(Effect, frozen=True, kw_only=True):
    """Release the frozen appends, and continue from the revision that has them."""

    status: FileStatus
    is_record: bool  # they went directly to the chunk servers; see dfs.mount.commit.append_sender


class DropFrozenAppends(Effect, frozen=True):
    """Release the frozen appends, of which a copy is saved."""


class ForgetCalls(Effect, frozen=True):
    """Drop the recorded calls of the commit, so that they are not replayed."""


# --- the base -------------------------------------------------------------------------------------------------------


class FollowRevision(Effect, frozen=True):
    """Make another client's revision the base, under the dirty ranges."""

    status: FileStatus


class RestartFrom(Effect, frozen=True):
    """Drop the dirty ranges, and continue from a revision that a program is about to truncate to size 0."""

    status: FileStatus


class RestoreSavepoint(Effect, frozen=True):
    """Undo a truncation in the layers."""

    saved: Savepoint


class DropChanges(Effect, frozen=True):
    """Drop all uncommitted changes, with their handover records and recorded calls."""


class ForgetExtents(Effect, frozen=True):
    """Make the next read locate the file again."""


class ForgetPages(Effect, frozen=True):
    """Make the next open drop the pages and the size that the kernel has cached."""


class ShowQueuedMtime(Effect, frozen=True):
    """Stop hiding the mtime that a program has set. It was hidden while the file's data could not be stored."""


# --- the handover state ---------------------------------------------------------------------------------------------


class SaveState(Effect, frozen=True):
    """Record the file's state for the next daemon."""


class RefreshState(Effect, frozen=True):
    """Do what `SaveState` does, if the file has a record already.

    That is enough for a fact that matters only together with changes, because the first change saves the state anyway.
    """


class SaveRanges(Effect, frozen=True):
    """Replace the recorded writes and truncations by the present dirty ranges."""


# --- retries and reports --------------------------------------------------------------------------------------------


class ListAsFailed(Effect, frozen=True):
    """Add the file to those for whose retry an unlock waits."""


class UnlistAsFailed(Effect, frozen=True):
    """Undo `ListAsFailed` and `RecordRefusal`."""


class RecordRefusal(Effect, frozen=True):
    """Count the file's data as waiting, so that the mount can refuse further writes early."""

    error: BaseException


class ScheduleRetry(Effect, frozen=True):
    """Restart the timer of the background commit. Meanwhile, the cached pages have no committed revision."""


class ReportLoss(Effect, frozen=True):
    """Make each open handle report an error once."""

    error: DfsError


class ReportAbandoned(Effect, frozen=True):
    """Make a later fsync fail once, because no writer is left to get an error."""


class LogDiscard(Effect, frozen=True):
    """Log that changes are not applied."""

    reason: str


class LogLostBytes(Effect, frozen=True):
    """Log that a file is released although it is dirty."""
