"""`pull`: check the mirror, choose the snapshots, repeat attempts that were overtaken, verify, and apply retention."""

from collections.abc import Mapping
from contextlib import nullcontext, suppress
from dataclasses import dataclass
from functools import partial
from itertools import count
from typing import Final

from msgspec.structs import asdict, replace

from dfs import errors
from dfs.client import DfsClient
from dfs.client.api.snapshots import name_for_now
from dfs.client.core import Core, core_of
from dfs.client.filesystem import client_of
from dfs.mirror import guards
from dfs.mirror.attempt import SAVED_MAX, Attempt, OutdatedError
from dfs.mirror.history import History, taken_ms
from dfs.mirror.omissions import Omissions, summary
from dfs.mirror.plan import prefixes
from dfs.mirror.reader import SourceReader
from dfs.mirror.site import Site
from dfs.mirror.verification import Verification
from dfs.net import messages as m
from dfs.net.parts import CallId, NewAttributes, SnapshotStatus
from dfs.paths import AnyPath, shown
from dfs.rules.formatting import shell_quote
from dfs.runtime.log import get_logger

RETENTION: Final = m.Retention(last=12, hourly=24, daily=30, weekly=12)
MAX_AGE_S: Final = 26 * 3600  # suits a daily schedule
ATTEMPTS_MAX: Final = 100  # each keeps the progress of the earlier ones
STAGES_MAX: Final = 8  # per pull; on a slow link, new ones can appear as fast as they are pulled
VERIFICATIONS_MAX: Final = 3  # one is repeated if the mirror has changed before its repair
SAVED_PER_PULL_MAX: Final = 3  # with more local changes than this during one pull, a client is still writing
_OVERTAKEN: Final = (errors.Conflict, errors.NotFound, errors.NotADirectory, errors.IsADirectory)
_GENERAL: Final = (errors.Fenced, errors.NoQuorum, errors.OutcomeUnknown, ConnectionError, TimeoutError)

log = get_logger(__name__)


class PullEvents:
    """Override these methods to follow a pull."""

    def started(self, snapshot: SnapshotStatus, base: str, is_first: bool) -> None:
        """An attempt begins. `base` is the common snapshot, or "". `is_first` marks the first pull of the mirror."""

    def verifying(self) -> None:
        """The verification begins."""

    def received(self, size: int) -> None:
        """Bytes of file data have arrived. Called from any thread."""

    def saved(self, snapshot: str) -> None:
        """Local changes were saved in this snapshot of the target, and are about to be reverted."""

    def kept(self, snapshot: str) -> None:
        """The source has lost a state that was pulled. This snapshot of the target keeps it, and never expires."""

    def omitted(self, path: str, reason: str) -> None:
        """The pulled snapshot lacks this entry, or has an older version. `pull` raises after the last such call."""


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
    kept: tuple[str, ...] = ()  # new snapshots with a state that the source has lost
    newer: str = ""  # a pulled snapshot that is newer than `snapshot`, and that the source no longer has
    omitted_versions: str = ""  # why the mirror lacks the old file versions of the source, or ""


def pull(
    source: DfsClient,
    source_directory: AnyPath,
    target: DfsClient,
    target_directory: AnyPath,
    *,
    verify: bool = False,
    rate: int = 0,
    retention: m.Retention | Mapping[str, int] | None = None,
    max_age_s: int | None = None,
    force: bool = False,
    events: PullEvents | None = None,
) -> PullResult:
    """Make the target directory equal to the source's newest snapshot, and take the same snapshot there.

    `source` needs the rights read and list, and `target` the cluster secret. After an error, call this again to resume.
    `rate` limits the traffic with the source, in bytes per second. `force` allows a target that was promoted, has
    another source or has unrelated files.

    `retention` and `max_age_s` stay in effect for later pulls. A mapping such as `{"weekly": 52}` changes only the
    periods that it names, whereas a `Retention` sets all four, by default to 0.

    Raise `NotFound` if the source has no snapshots, and `Fenced` if `force` is needed, another pull takes over, or the
    target has object lock or is inside a versioned directory. If some entries cannot be pulled or verified, finish the
    others, and then raise the first error.
    """
    counts = dict(asdict(retention) if isinstance(retention, m.Retention) else retention or {})
    if unknown := counts.keys() - asdict(RETENTION).keys():
        raise errors.InvalidArgument(f"unknown retention {min(unknown)!r}; use last, hourly, daily or weekly")
    numbers = rate, max_age_s or 0, *counts.values()
    if not all(isinstance(number, int) and 0 <= number < 1 << 53 for number in numbers) or max_age_s == 0:
        raise errors.InvalidArgument(
            "the rate and retention must be integers from 0, and the maximum age from 1 second"
        )
    with _limited(source, rate) if rate else nullcontext(source) as remote:
        sites = Site(remote, source_directory, "source"), Site(target, target_directory, "target")
        puller = _Puller(*sites, rate, _Settings(counts, max_age_s), events)
        puller.prepare(force=force)
        return puller.run(verify=verify)


def _limited(client: DfsClient, rate: int) -> DfsClient:
    """Return a new client with the same settings, whose connections share a bandwidth limit."""
    return client_of(Core(client.access, bandwidth_max=rate, **core_of(client).options))


def _concerns_snapshot(error: errors.DfsError) -> bool:
    """Whether a newer snapshot may avoid an error, such as an exceeded quota or an unreadable chunk."""
    return "handle" in error.details or not (isinstance(error, _GENERAL) or m.MODIFIED_LOCALLY in error.details)


def _keep_request(directory: str, name: str, new_name: str, call: CallId) -> m.KeepPulled:
    return m.KeepPulled(call, directory, name, new_name)


@dataclass(frozen=True, slots=True)
class _Settings:
    """Only the settings that the caller gave. Another pull can change the others at any time."""

    retention: Mapping[str, int]
    max_age_s: int | None

    def over(self, stored: m.Origin | None) -> tuple[m.Retention, int]:
        retention, max_age_s = (RETENTION, MAX_AGE_S) if stored is None else (stored.retention, stored.max_age_s)
        return replace(retention, **self.retention), self.max_age_s or max_age_s


@dataclass(frozen=True, slots=True)
class _Damage:
    """The files that a repair replaces. Damage that was found earlier may be at or below any `unverified` path."""

    snapshot: str  # the one that was verified
    differing: frozenset[str]
    unverified: frozenset[str]

    def __contains__(self, path: object) -> bool:
        return m.reported_path(str(path)) in self.differing or not self.unverified.isdisjoint(prefixes(str(path)))


class _Puller:
    def __init__(self, source: Site, target: Site, rate: int, settings: _Settings, events: PullEvents | None) -> None:
        self._source, self._target, self._events = source, target, events or PullEvents()
        self._reader = SourceReader(source.core, rate, self._events.received)
        self._name = f"{source.client.access.cluster}:{source.directory}"
        self._settings = settings
        self._was_suspect = self._is_suspect = False  # the mirror, before and after the last attempt
        self._overridden = 0  # the serial of the state that `force` was given for
        self._result, self._omissions = PullResult(), Omissions()  # of the last attempt

    def prepare(self, *, force: bool) -> None:
        """Refuse what cannot work before anything changes, then create the target."""
        source, target = self._source, self._target
        guards.check_sites(source, target)
        newest = self._source_history().complete()[-1]
        if source.versioned_above():
            why = "the source is a subdirectory of a versioned directory; mirror that directory to include them"
            self._result.omitted_versions = why
        known = None
        with suppress(errors.NotFound):
            known = target.history().origin
        if known is None or known.is_promoted:
            guards.check_versioned(target)
        if known is None:
            guards.check_not_nested(target)
            target.client.make_directory(target.directory, parents=True, attributes=NewAttributes(drops_xattrs=True))
            if not force:
                guards.check_related(source, newest.status.name, target)
        self._overridden = known.serial if known is not None and force else 0

    def run(self, *, verify: bool) -> PullResult:
        result = self._result
        source, unverified = self._pull(), dict[str, errors.DfsError]()
        try:
            if verify or self._is_suspect:
                source, unverified = self._verify_and_repair(source)
        except errors.Fenced:
            raise
        except errors.DfsError:
            with suppress(errors.DfsError):
                self._apply_settings(source)  # or a repair that keeps failing would stop retention
            raise
        self._apply_settings(source)
        for path, error in self._omissions.errors.items():
            self._events.omitted(m.reported_path(path), error.message)
        failed = set(map(m.reported_path, self._omissions.errors))
        copied = sum(failed.isdisjoint(prefixes(path)) for path in result.differences)
        repaired = f"; {copied} differed at the target, and were copied again" if copied else ""
        if self._omissions.errors:
            raise summary(self._omissions.errors, "pull", f"snapshot {result.snapshot!r} has everything else{repaired}")
        if unverified:
            raise summary(unverified, "verify", f"all other entries were compared{repaired}")
        return result

    def _verify_and_repair(self, source: History) -> tuple[History, dict[str, errors.DfsError]]:
        """Return the source's latest snapshots, and the files that it cannot read."""
        result, target = self._result, self._target
        for _ in range(VERIFICATIONS_MAX):
            self._events.verifying()
            check = Verification(
                self._source, result.source_snapshot, target, result.snapshot, self._reader, self._make_suspect
            )
            differing = frozenset(check.run(self._omissions))
            result.differences = tuple(sorted(differing.union(result.differences)))
            if not (differing or self._is_suspect):
                return source, check.unreadable
            skipped = frozenset([*check.unreadable, *self._omissions.errors] if self._was_suspect else ())
            try:
                return self._pull(_Damage(result.snapshot, differing, skipped)), check.unreadable
            except OutdatedError:
                source = self._pull()
        advice = "stop the other pulls, and the clients that write to it"
        raise errors.Conflict(f"{shown(target.directory)} keeps changing during its repair; {advice}")

    def _make_suspect(self) -> None:
        target = self._target
        target.core.change(lambda call: m.SetMirror(call, target.directory, is_suspect=True), m.ListMirrorsReply)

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

    def _pull(self, damaged: _Damage | None = None) -> History:
        """Pull the newest snapshot, after any stages. Return the source's snapshots."""
        result, uses_base, staged = self._result, not damaged, set[str]()
        verified = damaged.snapshot if damaged else ""  # until the damage is marked
        for number in count():
            theirs, ours = self._source_history(), self._target_history()
            if verified and (ours.latest is None or ours.latest.status.name != verified):
                raise OutdatedError
            self._was_suspect = self._is_suspect = ours.is_suspect
            self._keep_lost(theirs, ours)
            stages = [] if damaged or len(staged) >= STAGES_MAX else ours.stages(theirs)
            newest = theirs.complete()[-1]
            wanted = next((it for it in stages if it.snapshot_id not in staged), newest)
            result.source_snapshot = wanted.status.name
            self._omissions = Omissions()
            if not damaged and wanted is newest and (copy := self._current_copy(ours, wanted)) is not None:
                result.snapshot = copy.status.name
                self._omissions.inherit(wanted.notes)
                break
            attempt = Attempt(
                source=self._source,
                target=self._target,
                reader=self._reader,
                history=ours,
                wanted=wanted,
                base=ours.base(theirs) if uses_base else None,
                damaged=damaged,
                position=theirs.position and replace(theirs.position, snapshot_ms=wanted.status.created_ms),
                omissions=self._omissions,
                on_saved=self._report_saved,
            )
            try:
                self._run(attempt)
            except errors.DfsError as error:
                verified = "" if attempt.has_marked else verified
                may_repeat = number + 1 < ATTEMPTS_MAX and len(result.saved) < SAVED_PER_PULL_MAX
                if may_repeat and isinstance(error, _OVERTAKEN):
                    if m.MODIFIED_LOCALLY in error.details or not attempt.has_snapshots():
                        continue
                    if attempt.base is not None:
                        log.warning("pull_base_rejected", directory=self._target.directory, reason=error.message)
                        uses_base = False
                        continue
                if wanted is newest or not _concerns_snapshot(error):
                    raise
                log.warning("pull_stage_failed", snapshot=wanted.status.name, reason=error.message)
            if wanted is newest:
                break
            staged.add(wanted.snapshot_id)
        return theirs

    def _current_copy(self, ours: History, wanted: m.IdentifiedSnapshot) -> m.IdentifiedSnapshot | None:
        """A copy that was stored before feature level 6 lacks the old versions, and is pulled again."""
        copy = ours.current_copy(wanted, self._name)
        lacks_versions = copy is not None and copy.status.file_count < wanted.status.file_count
        return None if lacks_versions else copy

    def _keep_lost(self, theirs: History, ours: History) -> None:
        """Keep what the source has lost since it was pulled, before a pull deletes it and retention forgets it."""
        target = self._target
        for snapshot in ours.unconfirmed(theirs):
            if (position := snapshot.notes.position) is None or not self._source.has_lost(position):
                continue
            if ours.count(m.LOST_AT_SOURCE) >= SAVED_MAX:
                raise errors.LimitExceeded(
                    f"the source has lost changes again, and {SAVED_MAX} snapshots keep earlier ones; remove some: "
                    f"dfs snapshot ls {shell_quote(target.directory)}"
                )
            names = snapshot.status.name, target.history().free_name(name_for_now(m.LOST_AT_SOURCE))
            target.core.change(partial(_keep_request, target.directory, *names), m.SnapshotReply)
            self._result.kept += (names[1],)
            self._events.kept(names[1])

    def _run(self, attempt: Attempt) -> None:
        result, wanted, received_size = self._result, attempt.wanted, self._reader.received_size
        settings = self._settings.over(attempt.history.origin)
        origin = m.Origin(self._name, wanted.snapshot_id, taken_ms(wanted), *settings)
        result.base = "" if attempt.base is None else attempt.base.source.status.name
        self._events.started(wanted.status, result.base, attempt.history.latest is None and attempt.base is None)
        try:
            result.snapshot, result.is_new = attempt.run(origin), True
            self._is_suspect |= attempt.has_damage
        finally:
            result.change_count += attempt.change_count
            result.received_size += self._reader.received_size - received_size

    def _report_saved(self, name: str) -> None:
        self._result.saved += (name,)
        self._events.saved(name)

    def _apply_settings(self, source: History) -> None:
        target, history = self._target, self._target_history()
        retention, max_age_s = self._settings.over(history.origin)
        target.store_settings(history.origin, retention, max_age_s)
        self._result.newer = history.newer_than(self._result.snapshot)
        for name in history.expired(retention, source):
            if name != self._result.snapshot:
                with suppress(errors.NotFound):
                    target.client.snapshots.remove(target.directory, name)
                    self._result.removed += (name,)
