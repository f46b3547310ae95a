"""Commits a delayed truncation to size 0 of a file that another client has changed since.

If the masters no longer have the file's edits, the result depends on the file. Growth after all of its old bytes counts
as an append. If it had no old bytes, the data is an ordinary write, and the bytes that this replaces go to the trash
first. A truncation without data falls back to comparing extents. In any other case the file becomes stale, because a
wrong guess would keep old bytes or overwrite an append.
"""

from dfs import errors
from dfs.client.core import Core
from dfs.mount.commit.truncation.by_extents import TruncationByExtents, has_only_grown
from dfs.mount.commit.truncation.steps import LateTruncation, Steps, Truncated
from dfs.net.parts import FileStatus


def commit_truncation(core: Core, late: LateTruncation, steps: Steps, earlier: Truncated) -> Truncated:
    """Commit a truncation. `earlier` has the writes of an earlier attempt."""
    now = earlier.status if earlier.replayed else steps.refresh()
    strategy = TruncationByEdits(core, late, steps)
    if earlier.replayed:  # the truncation has preceded them, and its repeat would take them for another client's data
        strategy.save_overwritten(earlier.replayed)
        return earlier
    if (truncated := late.history.truncated) is not None and truncated.extents:
        return strategy.repeat(truncated)
    return strategy.commit(now)


class TruncationByEdits(TruncationByExtents):
    """Lets the masters merge the truncation with the file's edits, and compares extents only if they cannot."""

    def commit(self, now: FileStatus) -> Truncated:
        history = self._late.history
        emptied_revision = history.emptied.status.version if history.emptied else history.empty_revision
        try:
            return Truncated(self._steps.merge(now, emptied_revision), self._late.is_complete)
        except errors.Unsupported:
            pass  # the changes come from a saved state, and the file's edits precede the conversion of its cluster
        except errors.AccessDenied:
            if history.emptied:  # otherwise an append-only key may still write beyond the end
                raise
        except errors.Conflict as error:
            if "too_late" not in error.details:
                raise
            may_keep_old = history.may_keep_old and not self._late.ranges.size
            if self._old is None:
                self.save_overwritten()  # the file may have been appended to
            elif not (may_keep_old or has_only_grown(self._core, self._late.path, self._old)):
                raise
        return super().commit(now)
