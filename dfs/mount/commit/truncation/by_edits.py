"""Commits a delayed truncation to size 0 of a file that another client has changed since.

The masters record the recent *edits* of each file, so they can remove the old bytes and keep the other client's in one
command. If they no longer have the edits, the result depends on the file:

- If it had no old bytes, the data is an ordinary write. The bytes that this replaces go to the trash first.
- If it has only grown behind its old bytes, the growth counts as an append, and `by_extents` commits the truncation.
- If the truncation has no data and `History.may_keep_old` is set, `by_extents` commits it too.
- In any other case the file becomes stale, because a wrong guess would keep old bytes or overwrite an append.
"""

from dfs import errors
from dfs.client.core import Core
from dfs.mount.commit.truncation.by_extents import TruncationByExtents, has_only_grown
from dfs.mount.commit.truncation.steps import LateTruncation, Steps, Truncated
from dfs.mount.layout import Layout
from dfs.net.parts import FileStatus


def commit_truncation(core: Core, late: LateTruncation, steps: Steps, earlier: Truncated) -> Truncated:
    """Commit a truncation. `earlier` is the result of replaying the writes of an earlier attempt."""
    truncation = TruncationByEdits(core, late, steps)
    if earlier.replayed:
        # That attempt committed the truncation before its writes. A repeat would take them for another client's data.
        truncation.save_overwritten(earlier.replayed)
        return earlier
    now = steps.refresh()
    truncated = late.history.truncated
    if truncated is not None and truncated.extents:  # this mount has committed the truncation and copied appends
        return truncation.repeat(truncated)
    return truncation.commit(now)


class TruncationByEdits(TruncationByExtents):
    """Lets the masters merge the truncation with the file's edits, and compares extents only if they cannot."""

    def commit(self, now: FileStatus) -> Truncated:
        history = self._late.history
        emptied_revision = history.emptied.status.version if history.emptied else history.empty_revision
        try:
            status = self._steps.merge(now, emptied_revision)
        except errors.Unsupported:
            pass  # the changes come from a saved state, and the file's edits precede the conversion of its cluster
        except errors.AccessDenied:
            if history.emptied:  # without old bytes to remove, an append-only key may still write beyond the end
                raise
        except errors.Conflict as error:
            if "too_late" not in error.details:  # the detail means that the masters lack the edits
                raise
            if self._old is None:
                self.save_overwritten()  # the file may have been appended to
            elif not self._may_compare_extents(self._old):
                raise
        else:
            return Truncated(status, is_complete=self._late.is_complete)
        return super().commit(now)

    def _may_compare_extents(self, old: Layout) -> bool:
        """Return whether the extents can stand in for the edits that the masters lack."""
        has_data = self._late.ranges.size > 0
        if self._late.history.may_keep_old and not has_data:
            return True
        return has_only_grown(self._core, self._late.path, old)
