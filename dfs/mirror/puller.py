"""`pull`: check the mirror, choose the snapshots, repeat attempts that were overtaken, verify, and apply retention."""

from __future__ import annotations

from collections.abc import Collection
from contextlib import suppress
from dataclasses import dataclass
from typing import Final

from msgspec.structs import astuple

from dfs import errors
from dfs.client import DfsClient
from dfs.formatting import shell_quote
from dfs.log import get_logger
from dfs.mirror import guards
from dfs.mirror.attempt import Attempt
from dfs.mirror.history import History
from dfs.mirror.reader import SourceReader
from dfs.mirror.site import Site
from dfs.mirror.verification import Verification
from dfs.net import messages as m
from dfs.net.parts import NewAttributes, SnapshotStatus
from dfs.paths import AnyPath, shown

RETENTION: Final = m.Retention(last=12, hourly=24, daily=30, weekly=12)
MAX_AGE_S: Final = 26 * 3600  # suits a daily schedule
ATTEMPTS_MAX: Final = 100  # each keeps the progress of the earlier ones
SAVED_PER_PULL_MAX: Final = 3  # with more local changes than this during one pull, a client is still writing
_OVERTAKEN: Final = (errors.Conflict, errors.NotFound, errors.NotADirectory, errors.IsADirectory)
_GENERAL: Final = (errors.Fenced, errors.NoQuorum, errors.OutcomeUnknown, ConnectionError, TimeoutError)

log = get_logger(__name__)


class PullEvents:
    """Override these methods to follow a pull."""

    def started(self, snapshot: SnapshotStatus, base: str, is_first: bool) -> None:
        """An attempt begins. `base` is "" without a common snapshot; with `is_first`, no pull has come before it."""

    def verifying(self) -> None:
        """The verification begins."""

    def received(self, size: int) -> None:
        """Bytes of file data have arrived. Called from any thread."""

    def saved(self, snapshot: str) -> None:
        """Local changes were saved in this snapshot of the target, and are about to be reverted."""


@dataclass(slots=True)
class PullResult:
    """What a pull did. `is_new` is false if the target already had the source's newest snapshot."""

    snapshot: str = ""  # at the target; it has a suffix if the name was taken
    source_snapshot: str = ""
    base: str = ""  # the common snapshot, or ""
    is_new: bool = False
    change_count: int = 0
    received_size: int = 0  # bytes of file data, without those for verification
    saved: tuple[str, ...] = ()  # new snapshots with local changes
    removed: tuple[str, ...] = ()  # snapshots that have expired
    differences: tuple[str, ...] = ()  # paths that failed verification; `snapshot` has new copies of them


def pull(
    source: DfsClient,
    source_directory: AnyPath,
    target: DfsClient,
    target_directory: AnyPath,
    *,
    verify: bool = False,
    rate: int = 0,
    retention: m.Retention | None = None,
    max_age_s: int | None = None,
    force: bool = False,
    events: PullEvents | None = None,
) -> PullResult:
    """Make the target directory equal to the source's newest snapshot, and take the same snapshot there.

    `source` needs the rights read and list, and `target` the cluster secret. After an error, call this again to resume.
    `rate` limits file data, in bytes per second. `retention` and `max_age_s` stay in effect for later pulls. `force`
    allows a target that was promoted, has another source or has unrelated files. Raise `NotFound` if the source has no
    snapshots, and `Fenced` if `force` is needed or another pull takes over.
    """
    numbers = rate, max_age_s or 0, *astuple(retention or RETENTION)
    if not all(isinstance(number, int) and 0 <= number < 1 << 53 for number in numbers) or max_age_s == 0:
        raise errors.InvalidArgument(
            "the rate and retention must be integers from 0, and the maximum age from 1 second"
        )
    puller = _Puller(Site(source, source_directory, "source"), Site(target, target_directory, "target"), rate, events)
    puller.prepare(retention, max_age_s, force=force)
    return puller.run(verify=verify)


def _concerns_snapshot(error: errors.DfsError) -> bool:
    """Whether a newer snapshot may avoid an error, such as an exceeded quota or an unreadable chunk."""
    return "handle" in error.details or not (isinstance(error, _GENERAL) or m.MODIFIED_LOCALLY in error.details)


class _Puller:
    def __init__(self, source: Site, target: Site, rate: int, events: PullEvents | None) -> None:
        self._source, self._target, self._events = source, target, events or PullEvents()
        self._reader = SourceReader(source.core, rate, self._events.received)
        self._name = f"{source.client.access.cluster}:{source.directory}"
        self._retention, self._max_age_s = RETENTION, MAX_AGE_S
        self._overridden = 0  # the serial of the state that `force` was given for
        self._result = PullResult()

    def prepare(self, retention: m.Retention | None, max_age_s: int | None, *, force: bool) -> None:
        """Refuse what cannot work before anything changes, then create the target and choose its settings."""
        source, target = self._source, self._target
        guards.check_sites(source, target)
        newest = self._source_history().complete()[-1]
        known = None
        with suppress(errors.NotFound):
            known = target.history().origin
        if known is None:
            guards.check_not_nested(target)
            target.client.make_directory(target.directory, parents=True, attributes=NewAttributes(drops_xattrs=True))
            if not force:
                guards.check_related(source, newest.status.name, target)
        self._retention = retention or (RETENTION if known is None else known.retention)
        self._max_age_s = max_age_s or (MAX_AGE_S if known is None else known.max_age_s)
        self._overridden = known.serial if known is not None and force else 0

    def run(self, *, verify: bool) -> PullResult:
        result = self._result
        self._resume()
        self._pull()
        if verify:
            self._events.verifying()
            check = Verification(self._source, result.source_snapshot, self._target, result.snapshot, self._reader)
            result.differences = tuple(check.run())
            if result.differences:
                self._pull(damaged=frozenset(result.differences))
        self._apply_settings()
        return result

    def _source_history(self) -> History:
        history, directory = self._source.history(), self._source.directory
        if not history.complete():
            raise errors.NotFound(
                f"the source {shown(directory)} has no snapshots; schedule them in the source cluster: "
                f"dfs snapshot schedule set {shell_quote(directory)} --every 5m --keep 12 --hourly 24 --daily 7"
            )
        return history

    def _target_history(self) -> History:
        history, directory = self._target.history(), shown(self._target.directory)
        known = history.origin
        if known is not None and known.serial != self._overridden:
            if known.is_promoted:
                raise errors.Fenced(f"{directory} was promoted; to make it a mirror again, pull once with --force")
            if known.source != self._name:
                raise errors.Fenced(
                    f"{directory} mirrors {shown(known.source)}; to change its source, pull once with --force"
                )
        return history

    def _resume(self) -> None:
        """Finish an interrupted pull of an older snapshot, because a newer one can invalidate its partial files."""
        unfinished = self._target_history().unfinished_id
        if unfinished and any(it.snapshot_id == unfinished for it in self._source_history().complete()[:-1]):
            try:
                self._pull(unfinished)
            except errors.DfsError as error:
                if not _concerns_snapshot(error):
                    raise
                log.warning("pull_not_resumed", directory=self._target.directory, reason=error.message)

    def _pull(self, preferred_id: str = "", damaged: Collection[str] = ()) -> None:
        """Pull the preferred snapshot while it exists, and otherwise the newest."""
        result, uses_base = self._result, not damaged
        for attempts_left in reversed(range(ATTEMPTS_MAX)):
            theirs, ours = self._source_history(), self._target_history()
            wanted = next((it for it in theirs.complete() if it.snapshot_id == preferred_id), theirs.complete()[-1])
            result.source_snapshot = wanted.status.name
            if not damaged and (copy := ours.current_copy(wanted, self._name)) is not None:
                result.snapshot = copy.status.name
                return
            attempt = Attempt(
                source=self._source,
                target=self._target,
                reader=self._reader,
                history=ours,
                wanted=wanted,
                base=ours.base(theirs) if uses_base else None,
                damaged=damaged,
                on_saved=self._report_saved,
            )
            try:
                self._run(attempt)
            except _OVERTAKEN as error:
                if not attempts_left or len(result.saved) >= SAVED_PER_PULL_MAX:
                    raise
                if m.MODIFIED_LOCALLY not in error.details and attempt.has_snapshots():
                    if attempt.base is None:
                        raise
                    log.warning("pull_base_rejected", directory=self._target.directory, reason=error.message)
                    uses_base = False
            else:
                return

    def _run(self, attempt: Attempt) -> None:
        result, wanted, received_size = self._result, attempt.wanted, self._reader.received_size
        taken_ms = wanted.status.created_ms if wanted.origin is None else wanted.origin.taken_ms
        origin = m.Origin(self._name, wanted.snapshot_id, taken_ms, self._retention, self._max_age_s)
        result.base = "" if attempt.base is None else attempt.base.source.status.name
        self._events.started(wanted.status, result.base, attempt.history.latest is None and attempt.base is None)
        try:
            result.snapshot, result.is_new = attempt.run(origin), True
        finally:
            result.change_count += attempt.change_count
            result.received_size += self._reader.received_size - received_size

    def _report_saved(self, name: str) -> None:
        self._result.saved += (name,)
        self._events.saved(name)

    def _apply_settings(self) -> None:
        target, history, settings = self._target, self._target_history(), (self._retention, self._max_age_s)
        if history.origin is not None and (history.origin.retention, history.origin.max_age_s) != settings:
            target.core.change(lambda call: m.SetMirror(call, target.directory, *settings), m.ListMirrorsReply)
        for name in history.expired(self._retention):
            if name != self._result.snapshot:
                with suppress(errors.NotFound):
                    target.client.snapshots.remove(target.directory, name)
                    self._result.removed += (name,)
