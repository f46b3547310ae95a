"""Asks the masters what has happened to a file since the revision that its uncommitted changes are based on.

This module collects the facts. `outcome.py` decides what they mean for the changes. Normally they are merged with
those of other clients. Changes that *yield* go to the trash instead, and the other client's revision stays whole.
"""

from contextlib import suppress

from dfs import errors
from dfs.mount.commit.calls.target import Target
from dfs.mount.commit.lost_revisions import is_lost, lost_error
from dfs.mount.commit.outcome import Facts, Footprint, Outcome, Yielding, outcome_of
from dfs.mount.remote.client import MountClient
from dfs.mount.status import GONE
from dfs.net import messages as m
from dfs.net.parts import FileStatus


class SupersededError(Exception):
    """Ends a commit whose changes must yield to the later revision `now`."""

    def __init__(self, now: FileStatus) -> None:
        self.now = now


class RevisionChecks:
    """Compares the base revision of changes with the current revision of their file. Thread-safe."""

    def __init__(self, client: MountClient) -> None:
        self._core = client.core
        self._write_back = client.write_back
        self._lookup = client.lookup

    def refresh(self, target: Target, base: FileStatus) -> FileStatus:
        """Return the current status of a file, on which its commit can continue.

        Raise `SupersededError` if the commit must yield instead, and the errors of `judge`.
        """
        outcome, now = self.judge(target.path, base, yields=target.yields)
        if outcome is Outcome.SUPERSEDED:
            raise SupersededError(now)
        if target.outcomes is not None:
            target.outcomes.add(outcome)
        return now

    def judge(self, path: str, base: FileStatus, *, yields: Yielding | None) -> tuple[Outcome, FileStatus]:
        """Return the outcome of changes that were made on `base`, and the current status of their file.

        Raise `Conflict` if another file has taken its place, or if `base` no longer exists because of a restore of the
        masters (*lost*), or because they have refused a change that write-back had deferred (*rejected*).
        """
        now = self._lookup(path)
        if now.inode != base.inode:
            raise errors.Conflict(f"{now.path!r} has been replaced by another file")
        outcome = outcome_of(self._collect_facts(base, now, yields=yields))
        if outcome.is_stale:
            raise lost_error(now.path)
        if outcome is Outcome.SUPERSEDED and yields and yields.footprint:
            # These changes yield only if the other client has touched the same bytes, which takes another request.
            has_conflict = self.has_conflict(path, base, yields.footprint)
            outcome = Outcome.SUPERSEDED if has_conflict else Outcome.MERGED
        return outcome, now

    def has_conflict(self, path: str, base: FileStatus, footprint: Footprint) -> bool:
        """Return whether the edits of a file since `base` may conflict with uncommitted changes."""
        edits = self._core.ask(m.SummarizeEdits(path, base.version), m.EditSummary)
        return footprint.conflicts_with(edits)

    def facts(self, path: str, base: FileStatus) -> Facts:
        """Return what has become of a revision. The file may be gone."""
        now = None
        with suppress(*GONE):
            now = self._lookup(path)
        return self._collect_facts(base, now, yields=None)

    def _collect_facts(self, base: FileStatus, now: FileStatus | None, *, yields: Yielding | None) -> Facts:
        is_rejected = self._write_back.is_rejected(base.version)
        was_lost = not is_rejected and is_lost(self._core, base, now)
        return Facts(base=base, now=now, is_rejected=is_rejected, is_lost=was_lost, yields=yields)
