"""`pull`: choose the snapshots to pull, run the attempts, verify and repair, and apply the retention.

A pull copies the source's newest snapshot. It first copies some older, *intermediate* ones (dfs.mirror.selection). Each
snapshot takes one or more attempts (dfs.mirror.attempt). An attempt is *overtaken* if a client writes to the mirror, or
if a snapshot that it reads is removed. It is then retried with the snapshots that exist by then.

If asked to, or if the mirror is *suspect* (it may have damaged files), the pull then compares the copy with its
original (dfs.mirror.verification). A *repair* is a further series of attempts that replaces the files that differ.
"""

from collections.abc import Mapping
from contextlib import nullcontext, suppress
from dataclasses import dataclass, field
from enum import Enum, auto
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
from dfs.mirror.retention import expired_names, possibly_lost
from dfs.mirror.selection import current_copy, find_base, intermediate_snapshots
from dfs.mirror.site import Site
from dfs.mirror.verification import Verification
from dfs.net import messages as m
from dfs.net.parts import NewAttributes, SnapshotStatus
from dfs.paths import AnyPath, shown
from dfs.rules.formatting import shell_quote
from dfs.runtime.log import get_logger

RETENTION: Final = m.Retention(last=12, hourly=24, daily=30, weekly=12)
MAX_AGE_S: Final = 26 * 3600  # suits a daily schedule
ATTEMPTS_MAX: Final = 100  # each keeps the progress of the earlier ones
INTERMEDIATES_MAX: Final = 8  # per pull; on a slow link, new ones can appear as fast as they are pulled
VERIFICATIONS_MAX: Final = 3  # one is repeated if the mirror has changed before its repair
SAVED_PER_PULL_MAX: Final = 3  # with more local changes than this during one pull, a client is still writing
_NUMBER_LIMIT: Final = 1 << 53  # the rate and the settings must be below this
# The errors that an overtaken attempt can raise.
_OVERTAKEN: Final = (errors.Conflict, errors.NotFound, errors.NotADirectory, errors.IsADirectory)
# The errors that any other snapshot would meet too.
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
    settings = _checked_settings(rate, retention, max_age_s)
    source_context = _limited(source, rate) if rate else nullcontext(source)
    with source_context as source_client:
        puller = _Puller(
            source=Site(source_client, source_directory, role="source"),
            target=Site(target, target_directory, role="target"),
            rate=rate,
            settings=settings,
            events=events or PullEvents(),
        )
        puller.prepare(force=force)
        return puller.run(verify=verify)


def _checked_settings(rate: int, retention: m.Retention | Mapping[str, int] | None, max_age_s: int | None) -> _Settings:
    """Raise `InvalidArgument` unless these arguments of `pull` are valid."""
    if isinstance(retention, m.Retention):
        retention = asdict(retention)
    counts = dict(retention or {})
    if unknown := counts.keys() - asdict(RETENTION).keys():
        raise errors.InvalidArgument(f"unknown retention {min(unknown)!r}; use last, hourly, daily or weekly")
    numbers = [rate, max_age_s or 0, *counts.values()]
    are_in_range = all(isinstance(number, int) and 0 <= number < _NUMBER_LIMIT for number in numbers)
    if not are_in_range or max_age_s == 0:
        raise errors.InvalidArgument(
            "the rate and retention must be integers from 0, and the maximum age from 1 second"
        )
    return _Settings(counts, max_age_s)


def _limited(client: DfsClient, rate: int) -> DfsClient:
    """Return a new client with the same settings, whose connections share a bandwidth limit."""
    return client_of(Core(client.access, bandwidth_max=rate, **core_of(client).options))


def _is_specific_to_snapshot(error: errors.DfsError) -> bool:
    """Return whether a newer snapshot may avoid an error, such as an exceeded quota or an unreadable chunk."""
    if "handle" in error.details:  # the error concerns one chunk
        return True
    return not isinstance(error, _GENERAL) and m.MODIFIED_LOCALLY not in error.details


@dataclass(frozen=True, slots=True)
class _Settings:
    """Only the settings that the caller gave. Another pull can change the others at any time."""

    retention: Mapping[str, int]
    max_age_s: int | None

    def merged_with(self, stored: m.Origin | None) -> tuple[m.Retention, int]:
        """Return the retention and the maximum age. What the caller did not give is as stored, or else the default."""
        retention = RETENTION if stored is None else stored.retention
        max_age_s = MAX_AGE_S if stored is None else stored.max_age_s
        return replace(retention, **self.retention), self.max_age_s or max_age_s


class _Suspicion(Enum):
    """Whether the mirror is suspect at the end of a series of attempts, and since when."""

    NONE = auto()
    NEW = auto()  # the last attempt has made it suspect, because the target's masters know of damaged files
    INHERITED = auto()  # it was already suspect before that attempt, so the damage may be in any file


@dataclass(frozen=True, slots=True)
class _Damage:
    """The files that a repair replaces."""

    snapshot: str  # the one that was verified
    differing: frozenset[str]
    unverified: frozenset[str]  # damage that was found earlier may be at or below any of these paths

    def __contains__(self, path: object) -> bool:
        return m.reported_path(str(path)) in self.differing or not self.unverified.isdisjoint(prefixes(str(path)))


@dataclass(slots=True, kw_only=True)
class _Series:
    """The state of a series of attempts, which ends when the target has the source's newest snapshot."""

    damage: _Damage | None  # set if the series is a repair
    # In a repair, the snapshot in which `damage` was found, and which must still be the mirror's latest. "" in other
    # series, and once an attempt has marked the damaged files, because any pull then replaces them.
    verified_snapshot: str
    uses_base: bool  # false in a repair, and after an attempt with the base has failed for no other apparent reason
    attempt_count: int = 0
    tried_intermediates: set[str] = field(default_factory=set)  # by ID


class _Puller:
    """One call of `pull`."""

    def __init__(self, *, source: Site, target: Site, rate: int, settings: _Settings, events: PullEvents) -> None:
        self._source = source
        self._target = target
        self._settings = settings
        self._events = events
        self._reader = SourceReader(source.core, rate, events.received)
        self._source_name = f"{source.client.access.cluster}:{source.directory}"
        self._result = PullResult()
        self._forced_serial = 0  # `force` applies only to the mirror's state with this serial, not to a later promotion
        self._suspicion = _Suspicion.NONE  # valid after a `_pull` that is not a repair
        self._omissions = Omissions()  # of the last attempt

    def prepare(self, *, force: bool) -> None:
        """Refuse what cannot work before anything changes, then create the target."""
        source = self._source
        target = self._target
        guards.check_sites(source, target)
        newest = self._source_history().pullable()[-1]
        if source.versioned_above():
            why = "the source is a subdirectory of a versioned directory; mirror that directory to include them"
            self._result.omitted_versions = why
        origin = None
        with suppress(errors.NotFound):
            origin = target.history().origin
        if origin is None or origin.is_promoted:
            guards.check_versioned(target)
        if origin is None:
            guards.check_not_nested(target)
            target.client.make_directory(target.directory, parents=True, attributes=NewAttributes(drops_xattrs=True))
            if not force:
                guards.check_related(source, newest.status.name, target)
        elif force:
            self._forced_serial = origin.serial

    def run(self, *, verify: bool) -> PullResult:
        source_history = self._pull()
        unverified: dict[str, errors.DfsError] = {}
        try:
            if verify or self._suspicion is not _Suspicion.NONE:
                source_history, unverified = self._verify_and_repair(source_history)
        except errors.Fenced:
            raise  # this pull no longer controls the mirror, so it must not remove snapshots
        except errors.DfsError:
            with suppress(errors.DfsError):
                self._apply_settings(source_history)  # or a repair that keeps failing would stop retention
            raise
        self._apply_settings(source_history)
        self._raise_if_incomplete(unverified)
        return self._result

    def _raise_if_incomplete(self, unverified: Mapping[str, errors.DfsError]) -> None:
        """Report the entries that could not be pulled or verified, and raise the first error."""
        omitted = self._omissions.errors
        for path, error in omitted.items():
            self._events.omitted(m.reported_path(path), error.message)
        omitted_paths = set(map(m.reported_path, omitted))
        repaired_count = sum(omitted_paths.isdisjoint(prefixes(path)) for path in self._result.differences)
        repairs = f"; {repaired_count} differed at the target, and were copied again" if repaired_count else ""
        if omitted:
            outcome = f"snapshot {self._result.snapshot!r} has everything else{repairs}"
            raise summary(omitted, verb="pull", outcome=outcome)
        if unverified:
            raise summary(unverified, verb="verify", outcome=f"all other entries were compared{repairs}")

    # --- the snapshots of both sides

    def _source_history(self) -> History:
        """Return the source's snapshots. Raise `NotFound` if none can be pulled."""
        history = self._source.history()
        if not history.pullable():
            directory = self._source.directory
            raise errors.NotFound(
                f"the source {shown(directory)} has no snapshots; schedule them in the source cluster: "
                f"dfs snapshot schedule set {shell_quote(directory)} --every 5m --keep 12 --hourly 24 --daily 7"
            )
        return history

    def _target_history(self) -> History:
        """Return the target's snapshots. Raise `Fenced` if a pull needs `force`."""
        history = self._target.history()
        origin = history.origin
        if origin is None or origin.serial == self._forced_serial:
            return history
        directory = shown(self._target.directory)
        if origin.is_promoted:
            raise errors.Fenced(f"{directory} was promoted; to make it a mirror again, pull once with --force")
        if origin.source != self._source_name:
            raise errors.Fenced(
                f"{directory} mirrors {shown(origin.source)}; to change its source, pull once with --force"
            )
        return history

    def _keep_lost(self, source_history: History, target_history: History) -> None:
        """Keep the pulled states that the source has lost, for example because it was restored from an older backup.

        The mirror may have the only copy. This pull would revert it, and its snapshot would eventually expire.
        """
        for snapshot in possibly_lost(source_history, target_history):
            position = snapshot.notes.position
            if position is None or not self._source.has_lost(position):
                continue
            if target_history.count_with_prefix(m.LOST_AT_SOURCE) >= SAVED_MAX:
                raise errors.LimitExceeded(
                    f"the source has lost changes again, and {SAVED_MAX} snapshots keep earlier ones; remove some: "
                    f"dfs snapshot ls {shell_quote(self._target.directory)}"
                )
            self._keep(snapshot.status.name)

    def _keep(self, name: str) -> None:
        """Copy a pulled snapshot to one that never expires."""
        target = self._target
        new_name = target.history().free_name(name_for_now(m.LOST_AT_SOURCE))
        target.core.change(lambda call: m.KeepPulled(call, target.directory, name, new_name), m.SnapshotReply)
        self._result.kept += (new_name,)
        self._events.kept(new_name)

    def _apply_settings(self, source_history: History) -> None:
        """Store the caller's settings, and remove the snapshots that have expired."""
        target = self._target
        history = self._target_history()
        retention, max_age_s = self._settings.merged_with(history.origin)
        target.store_settings(history.origin, retention, max_age_s)
        self._result.newer = history.newer_than(self._result.snapshot)
        for name in expired_names(history, retention, source_history):
            if name != self._result.snapshot:
                with suppress(errors.NotFound):
                    target.client.snapshots.remove(target.directory, name)
                    self._result.removed += (name,)

    # --- attempts

    def _pull(self, damage: _Damage | None = None) -> History:
        """Pull the newest snapshot, after any intermediate ones. Return the source's snapshots.

        With `damage`, this is a repair. It raises `OutdatedError` if the mirror has changed since its verification.
        """
        verified_snapshot = "" if damage is None else damage.snapshot
        series = _Series(damage=damage, verified_snapshot=verified_snapshot, uses_base=damage is None)
        while True:
            source_history = self._source_history()
            target_history = self._target_history()
            _require_verified_state(series, target_history)
            self._suspicion = _Suspicion.INHERITED if target_history.is_suspect else _Suspicion.NONE
            self._keep_lost(source_history, target_history)

            intermediate = _next_intermediate(series, source_history, target_history)
            wanted = intermediate or source_history.pullable()[-1]
            self._result.source_snapshot = wanted.status.name
            self._omissions = Omissions()
            if damage is None and intermediate is None and self._use_current_copy(target_history, wanted):
                return source_history

            attempt = self._new_attempt(series, wanted, source_history, target_history)
            series.attempt_count += 1
            try:
                self._run(attempt)
            except errors.DfsError as error:
                if self._prepare_retry(series, attempt, error):
                    continue
                if intermediate is None or not _is_specific_to_snapshot(error):
                    raise
                log.warning("pull_stage_failed", snapshot=wanted.status.name, reason=error.message)
            if intermediate is None:
                return source_history
            series.tried_intermediates.add(intermediate.snapshot_id)

    def _use_current_copy(self, target_history: History, wanted: m.IdentifiedSnapshot) -> bool:
        """Make the target's copy of a snapshot the result, if that leaves nothing to do. Return whether it does."""
        copy = current_copy(target_history, wanted, self._source_name)
        if copy is None:
            return False
        if copy.status.file_count < wanted.status.file_count:
            return False  # it was stored before feature level 6, and lacks the old versions
        self._result.snapshot = copy.status.name
        self._omissions.inherit(wanted.notes)
        return True

    def _new_attempt(
        self, series: _Series, wanted: m.IdentifiedSnapshot, source_history: History, target_history: History
    ) -> Attempt:
        position = source_history.position
        if position is not None:
            position = replace(position, snapshot_ms=wanted.status.created_ms)
        return Attempt(
            source=self._source,
            target=self._target,
            reader=self._reader,
            history=target_history,
            wanted=wanted,
            base=find_base(source_history, target_history) if series.uses_base else None,
            damaged=series.damage,
            position=position,
            omissions=self._omissions,
            on_saved=self._report_saved,
        )

    def _run(self, attempt: Attempt) -> None:
        """Run an attempt, and add its work to the result even if it fails."""
        result = self._result
        wanted = attempt.wanted
        received_before = self._reader.received_size
        retention, max_age_s = self._settings.merged_with(attempt.history.origin)
        origin = m.Origin(
            source=self._source_name,
            snapshot_id=wanted.snapshot_id,
            taken_ms=taken_ms(wanted),
            retention=retention,
            max_age_s=max_age_s,
        )
        result.base = "" if attempt.base is None else attempt.base.source.status.name
        is_first = attempt.history.last_started_pull is None and attempt.base is None
        self._events.started(wanted.status, result.base, is_first)
        try:
            result.snapshot = attempt.run(origin)
            result.is_new = True
            if attempt.has_damage:  # set only if the mirror was not suspect yet
                self._suspicion = _Suspicion.NEW
        finally:
            result.change_count += attempt.change_count
            result.received_size += self._reader.received_size - received_before

    def _prepare_retry(self, series: _Series, attempt: Attempt, error: errors.DfsError) -> bool:
        """Update a series after an attempt has failed, and return whether another attempt can avoid the error."""
        if attempt.has_marked_damage:
            series.verified_snapshot = ""
        if series.attempt_count >= ATTEMPTS_MAX or len(self._result.saved) >= SAVED_PER_PULL_MAX:
            return False
        if not isinstance(error, _OVERTAKEN):
            return False
        if m.MODIFIED_LOCALLY in error.details or not attempt.snapshots_exist():
            return True
        if attempt.base is None:
            return False
        # Nothing has overtaken the attempt, so the two copies of the base may differ.
        log.warning("pull_base_rejected", directory=self._target.directory, reason=error.message)
        series.uses_base = False
        return True

    def _report_saved(self, name: str) -> None:
        self._result.saved += (name,)
        self._events.saved(name)

    # --- verification

    def _verify_and_repair(self, source_history: History) -> tuple[History, dict[str, errors.DfsError]]:
        """Verify the pulled snapshot, and repair it if it differs or the mirror is suspect.

        Return the source's snapshots as of the last attempt, and the files that it cannot read.
        """
        result = self._result
        for _ in range(VERIFICATIONS_MAX):
            self._events.verifying()
            verification = Verification(
                source=self._source,
                original=result.source_snapshot,
                target=self._target,
                copy=result.snapshot,
                reader=self._reader,
                on_damage=self._make_suspect,
            )
            differing = frozenset(verification.run(self._omissions))
            result.differences = tuple(sorted(differing.union(result.differences)))
            if not differing and self._suspicion is _Suspicion.NONE:
                return source_history, verification.unreadable
            unverified: list[str] = []
            if self._suspicion is _Suspicion.INHERITED:
                # The damage that was found earlier may be in the entries that could not be compared this time.
                unverified = [*verification.unreadable, *self._omissions.errors]
            damage = _Damage(result.snapshot, differing, frozenset(unverified))
            try:
                return self._pull(damage), verification.unreadable
            except OutdatedError:
                source_history = self._pull()  # catch up, and verify again
        advice = "stop the other pulls, and the clients that write to it"
        raise errors.Conflict(f"{shown(self._target.directory)} keeps changing during its repair; {advice}")

    def _make_suspect(self) -> None:
        target = self._target
        target.core.change(lambda call: m.SetMirror(call, target.directory, is_suspect=True), m.ListMirrorsReply)


def _require_verified_state(series: _Series, target_history: History) -> None:
    """Raise `OutdatedError` if another pull has changed the mirror between a verification and its repair."""
    if not series.verified_snapshot:
        return
    last = target_history.last_started_pull
    if last is None or last.status.name != series.verified_snapshot:
        raise OutdatedError


def _next_intermediate(
    series: _Series, source_history: History, target_history: History
) -> m.IdentifiedSnapshot | None:
    """Return the intermediate snapshot to pull next, if any. A repair pulls only the newest snapshot."""
    if series.damage is not None or len(series.tried_intermediates) >= INTERMEDIATES_MAX:
        return None
    for intermediate in intermediate_snapshots(source_history, target_history):
        if intermediate.snapshot_id not in series.tried_intermediates:
            return intermediate
    return None
