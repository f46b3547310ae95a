"""Commits a contested truncation: a delayed truncation of a file that another client has changed since.

The commit must remove the *old* bytes, which the file had when the program emptied it, and keep the other client's. The
masters record the recent *edits* of each file, the kind and range of each change, so they can do that in one command.
If they no longer have the edits, the result depends on the file:

- If it had no old bytes, the data is an ordinary write. The bytes that this replaces go to the trash first.
- If it has only grown behind its old bytes, the growth counts as an append, and `by_extents` commits the truncation.
- If no data follows the truncation, and no writer is left to get an error (`History.may_keep_old`), `by_extents`
  removes the old bytes that it can identify.
- In any other case the commit fails, and the file must be opened again. A wrong guess would keep old bytes or
  overwrite an append.

`by_extents` also takes over if the cluster did not yet record edits when the file was emptied, or if an append-only key
may not ask for the merge. dfs.mount.commit explains the fields of the history with an example.
"""

from dfs import errors
from dfs.client.core import Core
from dfs.mount.commit.truncation.by_extents import TruncationByExtents, has_only_grown
from dfs.mount.commit.truncation.steps import ContestedTruncation, Steps, Truncated
from dfs.mount.layout import Layout
from dfs.net.parts import FileStatus


def commit_truncation(core: Core, contested: ContestedTruncation, steps: Steps, earlier: Truncated) -> Truncated:
    """Commit a truncation. `earlier` is the result of replaying the writes of an earlier attempt."""
    truncation = TruncationByEdits(core, contested, steps)
    if earlier.replayed:
        # That attempt committed the truncation before its writes. A repeat would take them for another client's data.
        # The remaining writes go to their offsets, so whatever another client has there is saved in the trash first.
        truncation.save_overwritten(earlier.replayed)
        return earlier
    now = steps.refresh()
    truncated = contested.history.stored_truncation
    if truncated is not None and truncated.extents:
        # `by_extents` has committed it before, and stored the appends of others again. The masters saw a replacement of
        # the whole content, so their edits no longer identify those appends.
        return truncation.repeat(truncated)
    return truncation.commit(now)


class TruncationByEdits(TruncationByExtents):
    """Lets the masters merge the truncation with the file's edits, and compares extents only if they cannot."""

    def commit(self, now: FileStatus) -> Truncated:
        """Ask the masters to merge. Each handler below that does not raise falls back to the base class."""
        history = self._contested.history
        # `old_layout` is set if the file had old bytes, and only `empty_revision` if it had none.
        emptied_revision = history.old_layout.status.version if history.old_layout else history.empty_revision
        try:
            status = self._steps.merge(now, emptied_revision)
        except errors.Unsupported:
            pass  # the file was emptied before the cluster was upgraded to record edits
        except errors.AccessDenied:
            if history.old_layout:  # without old bytes to remove, an append-only key may still write beyond the end
                raise
        except errors.Conflict as error:
            if "too_late" not in error.details:  # the detail means that the masters lack the edits
                raise
            if self._old is None:  # nothing to remove, but the data may overwrite the appends of others
                self.save_overwritten()
            elif not self._may_compare_extents(self._old):
                raise
        else:
            return Truncated(status, is_complete=self._contested.is_complete)
        return super().commit(now)

    def _may_compare_extents(self, old: Layout) -> bool:
        """Return whether the extents can replace the edits that the masters lack."""
        has_data = self._contested.ranges.size > 0
        if self._contested.history.may_keep_old and not has_data:
            return True
        return has_only_grown(self._core, self._contested.path, old)
