"""Commits a contested truncation: a delayed truncation of a file that another client has changed since.

The commit must remove the *old* bytes, which the file had when the program emptied it, and keep the other client's.
Normally the masters do that in one command, a *merge*. They tell the two kinds of bytes apart by their record of recent
*edits*, which has the kind and range of each change. If they refuse the merge, `by_extents` may take over.

dfs.mount.commit.history explains the fields of `history` with an example.
"""

from dfs import errors
from dfs.client.core import Core
from dfs.mount.commit.truncation.by_extents import TruncationByExtents, has_only_grown
from dfs.mount.commit.truncation.steps import ContestedTruncation, Steps, Truncated
from dfs.mount.layout import Layout
from dfs.net.parts import FileStatus


def commit_truncation(core: Core, contested: ContestedTruncation, steps: Steps, earlier: Truncated) -> Truncated:
    """Commit a truncation, or continue one. `earlier` is the result of replaying the writes of a failed attempt."""
    truncation = TruncationByEdits(core, contested, steps)
    if earlier.replayed:
        # The failed attempt has committed the truncation, because that precedes the writes. A second truncation would
        # take those writes for another client's data. Only the remaining writes are needed, at their own offsets.
        truncation.save_overwritten(earlier.replayed)
        return earlier

    now = steps.refresh()
    stored = contested.history.stored_truncation
    if stored is not None and stored.extents:
        # `by_extents` has already committed the truncation, by replacing the content with a copy of the other clients'
        # appends. The masters have recorded that as a write, so a merge would not move those appends behind the data.
        return truncation.insert_before_appends(stored)
    return truncation.commit(now)


class TruncationByEdits(TruncationByExtents):
    """Tries a merge by the masters before it falls back to the comparison of extents in the base class."""

    def commit(self, now: FileStatus) -> Truncated:
        status = self._try_merge(now)
        if status is None:
            return super().commit(now)
        return Truncated(status, is_complete=self._contested.is_complete)

    def _try_merge(self, now: FileStatus) -> FileStatus | None:
        """Return the status after the merge. If the masters refuse it, return None to allow the fallback, or raise."""
        history = self._contested.history
        old_layout = history.old_layout  # None if the file had no old bytes
        emptied_revision = old_layout.status.version if old_layout else history.empty_revision
        try:
            return self._steps.merge(now, emptied_revision)
        except errors.Unsupported:  # the file was changed before the cluster was upgraded to record edits
            return None
        except errors.AccessDenied:  # as for an append-only key, which may write beyond the end but not remove bytes
            if old_layout:
                raise
            return None
        except errors.Conflict as error:
            are_edits_unavailable = "too_late" in error.details  # there have been too many writes since
            if not are_edits_unavailable:
                raise
            if self._layout_to_remove is None:  # the data becomes an ordinary write, which may overwrite appends
                self.save_overwritten()
                return None
            if self._may_compare_extents(self._layout_to_remove):
                return None
            raise  # a wrong guess would keep old bytes or overwrite an append, so the file must be opened again

    def _may_compare_extents(self, old: Layout) -> bool:
        """Return whether the old bytes may be identified by their extents, although that is less exact than edits."""
        no_writer_is_left = self._contested.history.may_keep_old
        has_data = self._contested.ranges.size > 0
        if no_writer_is_left and not has_data:  # no program would get the error, so remove what can be identified
            return True
        return has_only_grown(self._core, self._contested.path, old)  # the growth then counts as an append
