"""One file in a fake cluster, behind the interfaces of `Committer` and `CallJournal`.

`Cluster.apply` follows the steps of `Attempt.run`, but takes effect at once, and has at most two calls.
"""

from collections.abc import Iterable
from contextlib import AbstractContextManager, nullcontext
from functools import cache
from typing import Final, NamedTuple

from dfs import errors
from dfs.client.write.upload import NO_CALL
from dfs.mount.buffers.dirty_ranges import DirtyRanges
from dfs.mount.commit.changes import Changes, Committed
from dfs.mount.commit.lost_revisions import DISTANCE_MIN, lost_error
from dfs.mount.commit.outcome import Facts, Footprint, Outcome, outcome_of
from dfs.net import messages as m
from dfs.net.parts import FileStatus, Kind
from tests.support.mount.commit_search.choices import Choices, Fault, require
from tests.support.mount.commit_search.oracle import UNTRACKED, Oracle

PATH: Final = "/file"
INODE: Final = 2
RESTORED_REVISION: Final = 2 * DISTANCE_MIN  # the first one after a restore, which loses all earlier ones
_REPLACEMENT: Final = m.CommitFile(call=NO_CALL, path=PATH, chunks=(), extents=(), replication=1)
_CALL_FAULTS: Final = (Fault.REFUSED, Fault.OVER_QUOTA, Fault.REQUEST_LOST, Fault.REPLY_LOST, Fault.CRASH)


class Crash(BaseException):
    """The daemon dies during a request."""


@cache
def status_of(revision: int, size: int) -> FileStatus:
    return FileStatus(
        path=PATH,
        kind=Kind.FILE,
        size=size,
        stored_size=size,
        mtime_ms=0,
        inode=INODE,
        version=revision,
        replication=1,
        extent_count=size,
        ctime_us=revision,
    )


class Unanswered(NamedTuple):
    """A call without a reply. `result` is what its replay returns if it has taken effect."""

    result: Committed | None = None
    is_replacement: bool = False


class Calls:
    """Stands in for `CallJournal`. It outlives a daemon."""

    def __init__(self, unanswered: Unanswered | None) -> None:
        self.unanswered = unanswered
        self.last_status: FileStatus | None = None
        self.last_success: m.Message | None = None

    @property
    def is_unanswered(self) -> bool:
        return self.unanswered is not None

    @property
    def pending(self) -> list[Unanswered]:
        return [] if self.unanswered is None else [self.unanswered]

    def recording(self, _key: int) -> AbstractContextManager[None]:
        self.last_status = None
        self.last_success = None
        return nullcontext()

    def unrecorded(self) -> AbstractContextManager[None]:
        return nullcontext()

    def forget(self, _keys: Iterable[int]) -> None:
        self.unanswered = None

    def answer(self, result: Committed, *, is_replacement: bool) -> Committed:
        self.unanswered = None
        self.last_status = result.status
        self.last_success = _REPLACEMENT if is_replacement else None
        return result


class Cluster:
    """Stands in for `Committer`, and holds the stored file."""

    def __init__(
        self, content: bytes, revision: int, *, size_max: int, calls: Calls, choices: Choices, oracle: Oracle
    ) -> None:
        self.content = content
        self.revision = revision
        self.size_max = size_max
        self.calls = calls
        self._choices = choices
        self._oracle = oracle
        self.has_received_data = False  # during this action
        self.has_crashed = False  # the daemon has died, so it saves nothing while `Crash` unwinds its stack

    @property
    def status(self) -> FileStatus:
        return status_of(self.revision, len(self.content))

    @property
    def is_restored(self) -> bool:
        return self.revision >= RESTORED_REVISION

    def store(self, content: bytes) -> None:
        self.content = content
        self.revision += 1

    def restore(self) -> None:
        """Return to a backup, which has neither the known revisions nor the replies to the calls that made them."""
        self.content = UNTRACKED
        self.revision = RESTORED_REVISION
        if self.calls.is_unanswered:
            self.calls.unanswered = Unanswered()

    # --- requests without data ------------------------------------------------------------------------------

    def lookup(self) -> FileStatus:
        if self._choices.choose(Fault.UNREACHABLE):
            raise errors.DeadlineExceeded("no master answers")
        return self.status

    def facts(self, _path: str, base: FileStatus) -> Facts:
        return Facts(base=base, now=self.lookup(), is_rejected=False, is_lost=self._is_lost(base), yields=None)

    def has_conflict(self, _path: str, _base: FileStatus, _footprint: Footprint) -> bool:
        return not self._choices.choose(Fault.NO_CONFLICT)

    def check_room(self, _path: str, base: FileStatus, *_sizes: int, yields: object) -> None:
        if self._is_lost(base):
            raise lost_error(PATH)
        if self._choices.choose(Fault.OVER_QUOTA):
            raise errors.QuotaExceeded("the quota is still full")

    def _is_lost(self, base: FileStatus) -> bool:
        return self.is_restored and base.version < RESTORED_REVISION

    # --- requests with data ---------------------------------------------------------------------------------

    def append_to(self, _path: str, base: FileStatus, data: bytes, _mtime_ns: int) -> FileStatus:
        replayed = self._start(base)
        if replayed is not None:
            return replayed.status
        fault = self._choices.choose(*_CALL_FAULTS)
        try:
            done = self._call(self.content + data, Committed(self.status, is_alone=False), fault, is_replacement=False)
        finally:
            self._oracle.append_stored(self.content)
        return done.status

    def apply(self, _path: str, changes: Changes, _chunk_size: int) -> Committed:
        replayed = self._start(changes.base)
        if replayed is not None:
            return replayed
        ranges = changes.ranges
        history = changes.history
        base = self._starting_revision(changes)
        is_behind = base.version != self.revision
        is_cut = ranges.kept < base.size
        is_forced = is_cut and history.old_layout is None and not history.is_cut_refused
        is_forced_replacement = is_forced and not ranges.kept
        if not is_forced_replacement and self._is_superseded(changes):
            self.calls.unanswered = None
            return Committed(self.status, is_alone=False, is_superseded=True)

        is_truncated = is_forced or not is_behind
        has_emptied = not ranges.kept and (history.old_layout is not None or history.empty_revision != 0)
        faults = list(_CALL_FAULTS)
        if is_truncated:
            content = _with_ranges(self.content[: ranges.kept] if is_cut else self.content, ranges)
        elif has_emptied:
            content = self._merged_with_appends(changes)
            if not history.may_keep_old:
                faults.append(Fault.TOO_LATE)
        else:
            content = _with_ranges(self.content, ranges)
        if not is_behind and _takes_two_calls(ranges, is_cut=is_cut):
            faults.append(Fault.PART_STORED)

        is_replacement = not ranges.kept and (is_truncated or has_emptied)
        is_cut_skipped = not is_truncated and changes.is_cut_conditional
        done = Committed(base, is_alone=not is_behind, is_merged=is_behind, is_cut_skipped=is_cut_skipped)
        fault = self._choices.choose(*faults)
        if fault is Fault.PART_STORED:
            first_part = content[:1] if is_cut else content[:1] + self.content[1:]
            self._call(first_part, done, fault=None, is_replacement=is_replacement)
            raise errors.NotEnoughServers("the second call is refused")
        return self._call(content, done, fault, is_replacement=is_replacement)

    def _start(self, base: FileStatus) -> Committed | None:
        """Replay the unanswered call, and check the base. Return the result if the call had taken effect."""
        self.has_received_data = True
        unanswered = self.calls.unanswered
        if unanswered is not None:
            fault = self._choices.choose(Fault.REQUEST_LOST, Fault.FORGOTTEN)
            if fault is Fault.REQUEST_LOST:
                raise errors.OutcomeUnknown("the replay has no reply")
            self.calls.unanswered = None
            if fault is Fault.FORGOTTEN:
                raise errors.OutcomeUnknown("the session has expired")
            if unanswered.result is not None:
                return self.calls.answer(unanswered.result, is_replacement=unanswered.is_replacement)
        if self._is_lost(base):
            raise lost_error(PATH)
        return None

    def _starting_revision(self, changes: Changes) -> FileStatus:
        """See `Attempt._starting_revision`."""
        history = changes.history
        if not history.is_uncertain or history.tried_size <= changes.ranges.min_size:
            return changes.base
        requires_unchanged_file = history.is_cut_refused and history.old_layout is None
        if requires_unchanged_file or len(self.content) > history.tried_size:
            return changes.base
        return self.status

    def _is_superseded(self, changes: Changes) -> bool:
        ranges = changes.ranges
        yields = changes.yields
        adds_bytes = ranges.written > 0 or ranges.size > ranges.kept
        if yields is None or not adds_bytes:
            return False
        facts = Facts(base=changes.base, now=self.status, is_rejected=False, is_lost=False, yields=yields)
        if outcome_of(facts) is not Outcome.SUPERSEDED:
            return False
        return yields.footprint is None or self.has_conflict(PATH, changes.base, yields.footprint)

    def _merged_with_appends(self, changes: Changes) -> bytes:
        """Return the data of a rewrite, followed by what was appended since its truncation, as far as that fits."""
        emptied = changes.history.old_layout
        removed_size = 0 if emptied is None else emptied.status.size
        data = _with_ranges(b"", changes.ranges)
        appended_size = len(self.content) - removed_size
        return data + UNTRACKED * min(appended_size, self.size_max - len(data))

    def _call(self, content: bytes, done: Committed, fault: Fault | None, *, is_replacement: bool) -> Committed:
        """Make the call that results in `content`. Return `done` with the new status, or raise."""
        match fault:
            case Fault.REFUSED:
                raise errors.NotEnoughServers("no chunk server has room")
            case Fault.OVER_QUOTA:
                raise errors.QuotaExceeded("the quota is full")
            case Fault.TOO_LATE:
                raise errors.Conflict("the edits are forgotten", too_late="yes")
            case Fault.REQUEST_LOST:
                self.calls.unanswered = Unanswered()
                raise errors.OutcomeUnknown("no reply")

        require(not self.is_restored, "changes of a lost revision have reached the restored file")
        self.store(content)
        result = done._replace(status=self.status)
        if fault is None:
            return self.calls.answer(result, is_replacement=is_replacement)
        self.calls.unanswered = Unanswered(result, is_replacement)
        if fault is Fault.CRASH:
            self.has_crashed = True
            raise Crash
        raise errors.OutcomeUnknown("no reply")


def _with_ranges(content: bytes, ranges: DirtyRanges) -> bytes:
    """Return a content with the writes and the extension of `ranges`, but without their truncation."""
    if ranges.size > ranges.kept:
        content = content.ljust(ranges.size, UNTRACKED)
    for offset, run in ranges.runs():
        content = content[:offset].ljust(offset, UNTRACKED) + run + content[offset + len(run) :]
    return content


def _takes_two_calls(ranges: DirtyRanges, *, is_cut: bool) -> bool:
    """Return whether a commit changes something up to the first byte, and also something after it."""
    changes_start = is_cut or any(not part.is_base for part in ranges.parts(0, 1))
    changes_rest = any(not part.is_base for part in ranges.parts(1, ranges.size))
    return changes_start and changes_rest
