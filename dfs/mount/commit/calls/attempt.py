"""One attempt at the commit of dirty ranges: which calls it makes, and in which order.

1. If an earlier attempt has failed, check what has happened to the file since.
2. Commit the truncation, or the content of a new or emptied file (`truncation_step.py`). That may complete the commit.
3. If an earlier attempt was interrupted, replay its recorded writes, so that none takes effect twice (`replay.py`).
4. Write the remaining ranges (`content_calls.py`).
5. Set the attributes.

If another client has changed the file since the *base* revision of the changes, the attempt normally continues on top
of that client's revision. But the retry of a failed commit could damage newer content, so its changes may have to
*yield* (`Changes.yields`). `RevisionChecks.refresh` then raises `SupersededError`, which ends the attempt.
"""

from collections.abc import Sequence
from typing import Final

from dfs.mount.buffers.dirty_ranges import Range
from dfs.mount.commit.calls.content_calls import ContentCalls
from dfs.mount.commit.calls.replay import Replay
from dfs.mount.commit.calls.revision_checks import RevisionChecks
from dfs.mount.commit.calls.target import Target
from dfs.mount.commit.calls.truncation_step import TruncationStep
from dfs.mount.commit.changes import Changes, Committed, CutPolicy
from dfs.mount.commit.commit_plan import plan_writes, rules_for, uncommitted
from dfs.mount.commit.outcome import Outcome, Yielding
from dfs.mount.commit.truncation.steps import StoreInTrash
from dfs.mount.remote.client import MountClient
from dfs.net.parts import FileStatus, NewAttributes

_NO_ATTRIBUTES: Final = NewAttributes()


class Attempt:
    """Commits `changes` to the file at `path`. It is used once, by one thread."""

    def __init__(
        self,
        path: str,
        changes: Changes,
        chunk_size: int,
        *,
        client: MountClient,
        calls: ContentCalls,
        checks: RevisionChecks,
        replay: Replay,
        store_in_trash: StoreInTrash,
    ) -> None:
        self._changes = changes
        self._calls = calls
        self._checks = checks
        self._replay = replay
        self._outcomes: set[Outcome] = set()  # `RevisionChecks.refresh` adds the result of each check, via the target
        self._target = Target(
            path,
            chunk_size,
            mtime_ns=changes.mtime_ns,
            rules=rules_for(changes.ranges),
            yields=_yielding_of_calls(changes),
            outcomes=self._outcomes,
        )
        self._truncation = TruncationStep(
            self._target,
            changes,
            client=client,
            calls=calls,
            checks=checks,
            replay=replay,
            store_in_trash=store_in_trash,
        )

    @property
    def has_merged(self) -> bool:
        """Whether a check has found another client's revision, and the attempt has continued on top of it."""
        return Outcome.MERGED in self._outcomes

    def run(self) -> Committed:
        changes = self._changes
        pending = self._replay.pending()  # the recorded calls of an interrupted attempt

        base = changes.base
        if not pending:  # otherwise the attempt that recorded the calls has made these checks
            if self._target.yields:
                self._check_overtaken()
            base = self._starting_revision()

        progress = self._truncation.run(base, pending)
        if progress.is_complete:
            return progress.done
        done = progress.done
        committed_ranges = progress.committed_ranges

        if pending:
            done, replayed = self._replay.finish_writes(self._target.path, done)
            committed_ranges = [*committed_ranges, *replayed]

        if self._target.yields and self._is_anything_left(committed_ranges):
            self._checks.refresh(self._target, done.status)  # yield before any more of the changes are sent
        done = self._calls.write_ranges(self._target, done, changes.ranges, committed_ranges)

        done = self._set_attributes(done, base.inode)
        if progress.has_conflicted and changes.is_cut_conditional:
            return done._replace(is_cut_skipped=True)
        return done

    # --- step 1: the checks after a failed attempt ----------------------------------------------------------

    def _check_overtaken(self) -> None:
        """Yield if the changes are *overtaken*: since they failed, another client's revision has become their base.

        The calls expect the base, so none of them would conflict with that revision. It needs a check of its own.
        """
        yields = self._changes.yields
        if yields and yields.is_overtaken:
            self._checks.refresh(self._target._replace(yields=yields), self._changes.base)

    def _starting_revision(self) -> FileStatus:
        """Return the base, or the current revision if a failed attempt may have stored bytes that must be cut off.

        For example, that attempt wrote up to byte 100 (`tried_size`) and timed out. The program has since truncated the
        file to 40 bytes (`min_size`). The other 60 may be stored, although the base does not have them.
        """
        changes = self._changes
        history = changes.history
        if not history.is_uncertain or history.tried_size <= changes.ranges.min_size:
            return changes.base
        now = self._checks.refresh(self._target, changes.base)
        if changes.cut_policy is CutPolicy.CONDITIONAL:
            # The truncation to 40 has returned an error, so it must conflict with any later revision. From `now`, it
            # would succeed even if another client had rewritten the file with 80 bytes.
            return changes.base
        if now.size > history.tried_size:  # only another client can have made the file that long
            return changes.base
        return now

    # --- steps 4 and 5: the rest ----------------------------------------------------------------------------

    def _is_anything_left(self, committed: Sequence[Range]) -> bool:
        """Return whether the changes have attributes, or need a write outside the `committed` ranges."""
        if self._changes.attributes != _NO_ATTRIBUTES:
            return True
        return any(plan_writes(uncommitted(self._changes.ranges, committed), self._target.rules))

    def _set_attributes(self, done: Committed, inode: int) -> Committed:
        attributes = self._changes.attributes
        if attributes == _NO_ATTRIBUTES:
            return done
        status = self._calls.set_attributes(self._target.path, attributes, follow_symlinks=False, inode=inode)
        return Committed(status, is_alone=done.is_alone and status.version == done.status.version)


def _yielding_of_calls(changes: Changes) -> Yielding | None:
    """Return to which revisions the calls of an attempt yield: those after the base, if the changes add any bytes."""
    yields = changes.yields
    ranges = changes.ranges
    adds_bytes = ranges.written > 0 or ranges.size > ranges.kept
    if yields is None or not adds_bytes:
        return None
    # `Attempt._check_overtaken` judges the base once. With the flag, every check would count the file as changed.
    return yields._replace(is_overtaken=False)
