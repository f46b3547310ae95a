"""The entry point for the requests with which a mount changes the content of its open files, or asks about it.

`Committer.apply` makes one attempt at the commit of dirty ranges; `attempt.py` has its steps. The committer keeps no
state about a file. Its caller decides when to commit, and what to do after a failure. dfs.mount.commit defines the
terms.
"""

from typing import Final

from msgspec.structs import replace

from dfs import errors
from dfs.client.write.sources import opened
from dfs.client.write.upload import NO_CALL
from dfs.mount.buffers.dirty_ranges import DirtyRanges
from dfs.mount.commit.calls.attempt import Attempt
from dfs.mount.commit.calls.content_calls import ContentCalls
from dfs.mount.commit.calls.replay import Replay
from dfs.mount.commit.calls.revision_checks import RevisionChecks, SupersededError
from dfs.mount.commit.calls.target import Target, mtime_for_change
from dfs.mount.commit.calls.trash_copies import TrashCopies
from dfs.mount.commit.changes import Changes, Committed, CutPolicy
from dfs.mount.commit.lost_revisions import is_number_lost
from dfs.mount.commit.outcome import Facts, Footprint, Outcome, Yielding
from dfs.mount.remote.client import MountClient
from dfs.mount.status import NOT_STORED, revision_of
from dfs.net import messages as m
from dfs.net.parts import HOLE_NUMBER, FileStatus, NewExtent

_REFUSALS: Final = (errors.AccessDenied, errors.QuotaExceeded, *NOT_STORED)  # can occur before a conflict shows


class Committer:
    """Changes the content of a mount's open files in the cluster. Thread-safe."""

    def __init__(self, client: MountClient) -> None:
        self._client = client
        self._core = client.core
        self._write_back = client.write_back
        self._checks = RevisionChecks(client)
        self._replay = Replay(client)
        self._calls = ContentCalls(client, self._checks)
        self._trash_copies = TrashCopies(client, self._calls, self._replay)

    # --- the commit of dirty ranges -------------------------------------------------------------------------

    def apply(self, path: str, changes: Changes, chunk_size: int) -> Committed:
        """Store and commit the changes of a file.

        Concurrent changes by other clients survive outside the written ranges. A complete replacement of the content is
        atomic, unless it has more holes than one call can take. Raise `Conflict` if the file no longer exists.
        """
        attempt = Attempt(
            path,
            changes,
            chunk_size,
            client=self._client,
            calls=self._calls,
            checks=self._checks,
            replay=self._replay,
            store_in_trash=self.store_in_trash,
        )
        try:
            try:
                done = attempt.run()
            except SupersededError as superseded:
                return Committed(superseded.now, is_alone=False, is_superseded=True)
            except _REFUSALS as refusal:
                later = self._find_superseding_revision(path, changes, refusal)
                if later is None:
                    raise
                return Committed(later, is_alone=False, is_superseded=True)
        except errors.NotFound:
            text = f"{changes.base.path!r} no longer exists, so its changes cannot be committed"
            raise errors.Conflict(text) from None
        if attempt.has_merged:
            return done._replace(is_merged=True)
        return done

    def _find_superseding_revision(self, path: str, changes: Changes, refusal: errors.DfsError) -> FileStatus | None:
        """Return the revision to which the changes of a refused commit must yield, if there is one.

        A commit can fail, as for a full quota, before any call has revealed the conflict. If a part of it may be
        stored, a later revision proves nothing, because it may be this commit's own.
        """
        may_be_stored = self._replay.has_changed_file() or refusal.may_have_happened or self._replay.pending()
        if not changes.yields or may_be_stored:
            return None
        if changes.cuts_base and changes.cut_policy is not CutPolicy.DELAYED:  # it is sent before any data can yield
            return None
        outcome, now = self._checks.judge(path, changes.base, yields=changes.yields)
        return now if outcome is Outcome.SUPERSEDED else None

    # --- changes that take one call -------------------------------------------------------------------------

    def append_to(self, path: str, base: FileStatus, data: bytes, mtime_ns: int) -> FileStatus:
        """Append bytes atomically, as new extents."""
        message = m.AppendExtents(
            call=NO_CALL,
            path=path,
            chunks=(),
            extents=(),
            inode=base.inode,
            mtime_ns=mtime_for_change(base, mtime_ns),
            seen=revision_of(base),
        )
        if len(data) <= self._write_back.file_size_max:
            reply = self._write_back.defer(message, data)
            if isinstance(reply, m.StatReply):
                return reply.status
        return self._core.upload.store(opened(data), message, replication=0)

    def truncate_revision(self, path: str, base: FileStatus, size: int) -> None:
        """Truncate a file that still has the revision of `base`; raise `Conflict` otherwise."""
        self._calls.truncate(Target(path), base, size, tries=1)

    def free_range(self, path: str, base: FileStatus, offset: int, length: int) -> FileStatus:
        """Turn a range of a file into a hole."""

        def send(expected: FileStatus, accepts_later: bool) -> FileStatus:
            message = m.WriteRange(
                call=NO_CALL,
                path=path,
                offset=offset,
                chunks=(),
                extents=(NewExtent(HOLE_NUMBER, offset=0, length=length),),
                version=expected.version,
                accepts_later=accepts_later,
            )
            return self._core.change(lambda call: replace(message, call=call), m.StatReply).status

        return self._calls.retry_conflicts(Target(path), base, send).status

    # --- copies of changes that cannot be applied -----------------------------------------------------------

    def store_in_trash(self, path: str, label: str, base: FileStatus, ranges: DirtyRanges, chunk_size: int) -> str:
        """Store uncommitted changes of `base` as a deleted file, and return its path. See `TrashCopies.store`."""
        return self._trash_copies.store(path, label, base, ranges, chunk_size)

    # --- questions to the masters ---------------------------------------------------------------------------

    def check_room(
        self, path: str, base: FileStatus, size: int, appended_size: int, *, yields: Yielding | None
    ) -> None:
        """Raise `QuotaExceeded` if a file cannot grow to `size` and then take an append. The commit checks again."""
        outcome, now = self._checks.judge(path, base, yields=yields)
        if outcome is Outcome.SUPERSEDED:
            return
        growth = size - now.size if size else 0  # `size` is 0 if there are only appends
        self._core.upload.check_quota(path, (growth + appended_size) * now.replication)

    def has_conflict(self, path: str, base: FileStatus, footprint: Footprint) -> bool:
        """Return whether the edits of a file since `base` may conflict with uncommitted changes."""
        return self._checks.has_conflict(path, base, footprint)

    def facts(self, path: str, base: FileStatus) -> Facts:
        """Return what has become of a revision. The file may be gone."""
        return self._checks.facts(path, base)

    def is_tail_lost(self, serial: int) -> bool:
        """Return whether a restore of the masters has lost the tail, a chunk for record appends, with this number."""
        return is_number_lost(self._core, serial)
