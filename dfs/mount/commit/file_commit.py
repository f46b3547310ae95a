"""The commits of one open file: what is frozen, sent, retried and replayed, and what the file continues from.

A commit starts at close or fsync, after `COMMIT_AFTER_S`, or when a chunk or the memory limit is full. It freezes the
dirty ranges, and programs write on into a new layer (dfs.mount.buffers.layers). On success the result becomes the base.
After an error the frozen ranges are merged back; if the outcome is unknown, they stay frozen and the same calls are
replayed. `State` is what the attempts so far mean for the next one, and dfs.mount.commit.outcome decides its result.

With close=async, a commit may succeed by entering the write-back queue (dfs.mount.write_back).

At most one commit runs, under `Commit.lock`, and the frozen ranges do not change until it ends.

Writes from a mapping whose descriptor is closed are not committed before their reply, so programs need `msync`. The
kernel sends scattered pages in many requests and does not mark the last, so 2,000 pages would take about 300 Raft
entries instead of two.
"""

import enum
import math
import stat
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Any, Final, NamedTuple

from dfs.client.read.open_file import DfsFile
from dfs.errors import AccessDenied, DeadlineExceeded, DfsError, QuotaExceeded, Retry
from dfs.mount.buffers.dirty_ranges import DirtyRanges
from dfs.mount.buffers.layers import NOTHING_NEW, Layers, merged
from dfs.mount.cache.freshness import NEVER
from dfs.mount.cache.nodes import Node, Nodes
from dfs.mount.commit.access import may_join_commit
from dfs.mount.commit.append_sender import AppendSender
from dfs.mount.commit.base_revision import BaseRevision
from dfs.mount.commit.changes import Changes, Committed
from dfs.mount.commit.commit_plan import changed_spans
from dfs.mount.commit.history import NO_HISTORY, History
from dfs.mount.commit.lost_revisions import lost_error
from dfs.mount.commit.outcome import Facts, Footprint, Outcome, Yielding, is_changed, outcome_of
from dfs.mount.commit.services import Services
from dfs.mount.handover.formats import FileState
from dfs.mount.layout import Layout, layout_after
from dfs.mount.remote.client import MountClient
from dfs.mount.remote.drafts import drafting
from dfs.mount.remote.fencing import Scope, changing
from dfs.mount.status import DIRTY_REVISION, GONE, NO_REVISION, Revision, revision_of
from dfs.net import messages as m
from dfs.net.parts import FileStatus, NewAttributes
from dfs.rules.inheritance import without_set_ids
from dfs.runtime.log import get_logger

COMMIT_AFTER_S: Final = 5.0  # the age of the oldest dirty change at which a background commit starts
BACKOFF_MAX: Final = 12  # times that age, while the cluster refuses the commit

log = get_logger(__name__)


class State(enum.Enum):
    """The state of an open file. Only `Commit._enter` changes it."""

    NORMAL = enum.auto()  # no commit has failed since the last success; the file may be clean, dirty or committing
    FAILED = enum.auto()  # the last commit has failed; the next close or fsync retries, and reports the error
    LATE = enum.auto()  # the file was closed with uncommitted changes and not written since; they may be superseded
    STALE = enum.auto()  # its base cannot be built on. This is final: the changes go to the trash, and all calls fail


class Savepoint(NamedTuple):
    """The uncommitted changes of a file before a truncation."""

    base: FileStatus
    ranges: DirtyRanges
    new: NewAttributes
    mtime_ns: int
    history: History
    own_revision: int
    is_late: bool
    change_count: int
    committed_revision: Revision


class Commit:
    """Thread-safe, except where the caller holds a lock. The lock of the layers guards the fields."""

    def __init__(
        self,
        services: Services,
        node: Node,
        layers: Layers,
        reader: Any,
        *,
        scope: Scope,
        update: Callable[..., object],
    ) -> None:
        """`update` takes in a status that may have the changes of other clients. The caller holds the layers' lock."""
        self._update = update
        self._services, self._client, self._calls = services, services.client, services.handover.calls
        self._node, self._layers, self._reader, self.scope = node, layers, reader, scope
        self._journal = services.handover.file(node.id, self.record)
        layers.prepare_changes(self._journal)
        self.base = BaseRevision(services, node, layers, scope)
        self._appends = AppendSender(
            services,
            node,
            layers,
            self.base,
            scope=scope,
            on_success=self._set_base,
            on_failure=self._mark_failed,
            on_loss=self.record_loss,
        )
        self.lock = threading.RLock()
        self.count = 0  # successful commits of all earlier changes
        self.is_first = True  # no commit has started
        self.clears_set_ids = False  # as in `FileState`
        self.losses: tuple[DfsError, ...] = ()  # discarded changes and uncertain appends; reported once per handle
        self._backoff = 1
        self._is_over_quota = False  # that is why the last attempt failed
        self.state = State.NORMAL
        self.history = NO_HISTORY
        is_new = node.created_s is not None and not layers.base.size
        self._own_revision = layers.base.version if is_new else 0  # as in `FileState`
        self._mergeable = NO_REVISION  # the latest revision that is known not to conflict with the failed changes
        self._is_outdated = False  # the inherited changes may be committed already; see `HandoverState`
        self._is_unmounted = services.handover.is_unmounted
        self._inherited_ns = 0  # no later than the last write that an earlier daemon has received

    # --- state ----------------------------------------------------------------------------------------------

    def record(self) -> FileState:
        """Return the file's record for the handover state."""
        layers, history = self._layers, self.history
        mtime_us, rest_ns = divmod(layers.mtime_ns, 1000)
        return FileState(
            layers.base,
            layers.new,
            mtime_us,
            record=layers.appended.record,
            tried_size=history.tried_size,
            emptied=history.emptied,
            is_cut_refused=history.is_cut_refused,
            mtime_rest_ns=rest_ns,
            is_late=self.state is State.LATE,
            is_guarded=history.is_guarded,
            writers=self.scope.sessions.ids,
            tail_serial=self.base.tail_serial,
            uncertain=self._appends.uncertain,
            clears_set_ids=self.clears_set_ids,
            empty_version=history.empty_revision,
            is_uncertain=history.is_uncertain,
            has_failed=self.state is State.FAILED and layers.has_ranges,
            own_version=self._own_revision,
            is_overtaken=history.is_overtaken,
            truncated=history.truncated,
        )

    def resume(self, record: FileState) -> None:
        """Continue the commit of the previous daemon."""
        self.history = History(
            record.tried_size,
            record.emptied,
            record.is_cut_refused,
            record.is_guarded,
            record.empty_version,
            record.is_uncertain,
            is_overtaken=record.is_overtaken,
            truncated=record.truncated,
        )
        self._enter(State.LATE if record.is_late else State.FAILED if record.has_failed else State.NORMAL)
        self.base.tail_serial, self._appends.uncertain = record.tail_serial, record.uncertain
        self.clears_set_ids, self._own_revision = record.clears_set_ids, record.own_version
        self._is_outdated = self._services.handover.is_outdated
        self._inherited_ns = (record.mtime_us or record.status.ctime_us) * 1000

    def resume_stale(self) -> None:
        """Become stale, for a handle that was so under the previous daemon."""
        self._enter(State.STALE)

    def _enter(self, state: State) -> None:
        before, self.state = self.state, state
        if state is State.FAILED or state is State.LATE:
            self._services.failed.add(self)
        else:
            self._services.failed.discard(self)
            if before is State.FAILED or before is State.LATE:
                self._services.refusals.forget(self._node)

    def keep_for_retry(self) -> bool:
        """Prepare a closed file for later commits. Return False if its only change is one truncation for which the
        program got an error, which must not take effect at some later time. The caller holds the layers' lock."""
        had_failed_changes = self.state is State.LATE or self.history.tried_size > self._layers.size
        is_kept = bool(self._layers.written) or not self.history.is_cut_refused or had_failed_changes
        if is_kept and self.state is not State.STALE:
            self._enter(State.LATE)
            self._journal.save_state()
        return is_kept

    def record_close(self) -> None:
        """Treat a file as closed after its last writer, although a reader or an earlier retry may still use it."""
        with self._layers.lock:
            if self.state is State.FAILED and not self._services.has_writers(self._node):
                self.keep_for_retry()
            elif self._own_revision and not self._layers.has_ranges and not self._services.has_writers(self._node):
                self._own_revision = 0
                self._journal.refresh_state()

    def record_write(self) -> None:
        """Record that a program changes the file again. The caller holds the layers' lock."""
        if self.state is State.LATE:
            self._enter(State.FAILED)
            self._journal.save_state()

    def record_cut(self, *, is_refused: bool) -> None:
        """Record whether the program got an error for the waiting truncation. The caller holds the layers' lock."""
        if is_refused != self.history.is_cut_refused:
            self.history = self.history._replace(is_cut_refused=is_refused)
            self._journal.save_state()

    def record_clearing(self, *, is_due: bool) -> None:
        """Record whether the next commit must clear the set-id bits. The caller holds the layers' lock."""
        if is_due != self.clears_set_ids:
            self.clears_set_ids = is_due
            self._journal.refresh_state()

    def record_emptied(self, layout: Layout) -> None:
        """Record the revision that is about to be truncated to size 0. The caller holds the layers' lock."""
        if layout.status.size:
            self.history = History(self.history.tried_size, layout, is_guarded=self.history.is_guarded)
        else:
            self.history = History(is_guarded=self.history.is_guarded)
        if self.state is State.LATE:
            self._enter(State.FAILED)

    def record_empty(self) -> None:
        """Record that a program has emptied the file, if the base is empty. The caller holds the layers' lock."""
        if not self._layers.base.size and self._layers.frozen is None:
            self.history = self.history._replace(empty_revision=self._layers.base.version)
            self._own_revision = self._layers.base.version
            self._journal.save_state()

    def record_own(self, status: FileStatus) -> None:
        """Record a revision that a writer made from the base without a commit. The caller holds the layers' lock."""
        if self._own_revision == self._layers.base.version:
            self._own_revision = status.version

    def record_following(self, status: FileStatus) -> None:
        """Record that another client's revision is about to become the base. The caller holds the layers' lock."""
        if self.state is not State.NORMAL and self._layers.has_ranges:
            if is_changed(self._layers.base, status) and status.size:
                self.history = self.history._replace(is_overtaken=True)
            if self.state is State.LATE:  # a rewrite still yields to a later conflict
                self.record_own(status)

    def record_base(self) -> None:
        """Let later writes replace the data that a new base shows. The caller holds the layers' lock."""
        if self.history.empty_revision and self._layers.base.size:
            self.history = self.history._replace(empty_revision=0)

    @property
    def is_in_flight(self) -> bool:
        """Whether a commit is running, or has an unknown outcome. The caller holds the layers' lock."""
        return self._layers.frozen is not None or bool(self._layers.appended.sending_size)

    @property
    def is_cut(self) -> bool:
        """Whether a truncation of bytes that are or may be stored is waiting. The caller holds the layers' lock."""
        dirty, history = self._layers.dirty, self.history
        return dirty.kept < self._layers.base.size or dirty.min_size < history.tried_size or history.emptied is not None

    @property
    def precedes_appends(self) -> bool:
        """Whether the commit of an empty file will move the appends of others. The caller holds the layers' lock."""
        return bool(self.history.empty_revision) and self._layers.has_ranges

    def is_past(self, status: FileStatus) -> bool:
        """Return whether a revision precedes the base or a committed truncation. The caller holds the layers' lock."""
        truncated = self.history.truncated
        return revision_of(status) < revision_of(self._layers.base if truncated is None else truncated.status)

    def yields_to(self, status: FileStatus) -> bool:
        """Return whether a later revision may supersede the changes. The caller holds the layers' lock."""
        return revision_of(status) > self._mergeable and self._yielding() is not None

    def _yielding(self) -> Yielding | None:
        """The caller holds the layers' lock, unless the ranges are frozen."""
        if self.state is State.NORMAL:
            return None
        is_orphaned = self._is_unmounted or self._has_pod_left()
        if not (is_orphaned or self.state is State.LATE):
            return None
        ranges = self._layers.frozen or self._layers.dirty
        is_partial = ranges.is_dirty and ranges.kept > 0 and ranges.written < ranges.size
        own = None if self.history.truncated is None else self.history.truncated.status
        if is_orphaned or self.history.is_guarded or (ranges.is_whole and own is None):
            is_overtaken = is_orphaned and self.history.is_overtaken
            return Yielding(is_overtaken=is_overtaken, is_partial=is_partial, own=own)
        return Yielding(Footprint.of(ranges), is_partial=is_partial) if self._is_rewrite() else None

    @property
    def _written_ns(self) -> int:
        return self._inherited_ns if self._is_unmounted else self._layers.mtime_ns

    def _has_pod_left(self) -> bool:
        """A mount cannot tell its pods apart. A writer that has ended counts as part of any that has left since."""
        services, is_unmounted = self._services, self._is_unmounted
        if not self._layers.is_dirty or (self.state is State.NORMAL and not is_unmounted):
            return False
        return services.pods.has_left(self._written_ns) and (is_unmounted or not services.is_writer_running(self._node))

    def _is_behind_other_pods(self) -> bool:
        """Apply the rules of dfs.mount.succession. Dirty ranges yield to a later revision as they commit."""
        with self._preparing():
            has_successor = self._written_ns < self._services.pods.last_start_ns()
            return has_successor or (not self._layers.has_ranges and self._appends.is_overtaken())

    def _is_rewrite(self) -> bool:
        """Whether these and earlier commits write the whole content. The caller holds the layers' lock."""
        layers = self._layers
        ranges = layers.frozen or layers.dirty
        if self.history.truncated is not None:  # it has kept data of other clients
            return False
        if ranges.is_whole or (not ranges.kept and self.history.emptied is not None):
            return True
        return self._own_revision == layers.base.version and not layers.appended.data

    def is_due(self, now_s: float) -> bool:
        """Return whether a background commit should start."""
        since_s = self._layers.dirty_since_s
        return bool(since_s) and now_s - since_s >= COMMIT_AFTER_S * self._backoff and self._layers.is_dirty

    def _mark_failed(self, error: BaseException, *, is_guarded: bool = False) -> None:
        """`is_guarded`: the writers held a lock when the attempt began. The caller holds the layers' lock."""
        if is_guarded and not self.history.is_guarded:
            self.history = self.history._replace(is_guarded=True)
            self._journal.save_state()
        is_refused = isinstance(error, DfsError) and error.retry is Retry.NEVER
        is_refused &= not isinstance(error, DeadlineExceeded)
        self._backoff = min(2 * self._backoff, BACKOFF_MAX) if is_refused else 1
        self._is_over_quota = isinstance(error, QuotaExceeded)
        if self.state is State.NORMAL:
            self._enter(State.FAILED)
        if self.state is not State.STALE:
            self._services.refusals.record_failure(self._node, error, self._layers.written)
        self._node.cached_revision, self._layers.dirty_since_s = NO_REVISION, time.monotonic()

    def _mark_succeeded(self) -> None:
        self._backoff, self._is_over_quota = 1, False
        if self._layers.hides_mtime:
            self._layers.hides_mtime = False
            self._services.on_new_attributes(self._node)
        if self.state is State.FAILED or self.state is State.LATE:
            self.history = self.history._replace(is_guarded=False)
            self._enter(State.NORMAL)

    def record_abandoned(self, *, is_late: bool) -> None:
        """Record that the changes are about to be dropped, unless their writer is still there to get an error."""
        if is_late or (self._layers.has_writes and not self._services.has_writers(self._node)):
            self._services.abandoned.add(self._node.inode, self._node.shown_path)

    def record_loss(self, error: DfsError) -> None:
        """Make each open handle report an error once. The caller holds the layers' lock."""
        self.losses = (*self.losses, error)

    def discard(self) -> None:
        """Drop all uncommitted changes, with their records and calls. The caller holds the layers' lock."""
        self._calls.forget([self._journal.commit_key])
        self._journal.close()
        self.history, self._appends.uncertain = NO_HISTORY, None
        self._layers.clear()
        self._mark_succeeded()

    def fail_changes(self, error: DfsError) -> None:
        """Discard the changes and the cached pages, and report `error` once per handle. The caller holds both locks."""
        self.discard()
        self.record_loss(error)
        self._reader.file = None
        self._node.cached_revision = self._node.kernel_revision = NO_REVISION
        self._node.pages_s = NEVER

    # --- starting a commit ----------------------------------------------------------------------------------

    def run(self, access: NewAttributes | None = None) -> bool:
        """Commit all earlier changes, if possible together with a change of `access`. Return whether it was included.

        `access` is not kept for a retry.
        """
        with self.lock:
            self.require_usable()
            try:
                return self._client.waits.repeat(self._run, access)
            except DfsError as error:
                if "too_late" in error.details:
                    if self._allow_inexact_truncation():
                        return self.run(access)
                    self._set_aside()
                elif isinstance(error, GONE) or self.base.is_rejected:
                    with suppress(DfsError):  # the next attempt checks again
                        self.check_lost()
                    self.require_usable()
                raise

    def _allow_inexact_truncation(self) -> bool:
        """Let a truncation remove what it can if no writer is left to get an error. Return whether to try again."""
        with self._layers.lock:
            if self._layers.size or self.history.may_keep_old or self._services.has_writers(self._node):
                return False
            self.record_abandoned(is_late=True)
            self.history = self.history._replace(may_keep_old=True)
            return True

    def _run(self, access: NewAttributes | None) -> bool:
        layers, self.is_first = self._layers, False
        if self._has_pod_left() and self._is_behind_other_pods():
            self._give_way()
        if self._is_outdated and layers.is_dirty and not self.base.has_revision(revision_of(layers.base)):
            self._set_aside()
            return False
        self._is_outdated = False
        if self._is_over_quota:
            self._check_room()
        self._commit_frozen()
        with layers.lock:
            if layers.dirty.is_dirty:
                self._freeze()
            # Late changes may be superseded, which would drop `access` too.
            if access and (layers.frozen is None or self.state is State.LATE or not may_join_commit(access)):
                access = None
        self._commit_frozen(access)
        if layers.appended.sending_size:  # a replay
            self._appends.send()
        if layers.appended.data:
            self._appends.send()
        self._send_queued()
        self._mark_succeeded()
        self.count += 1
        return access is not None

    def _check_room(self) -> None:
        """Fail without uploading the data again. The chunks of refused commits count against an access key's quota."""
        layers = self._layers
        with layers.lock:
            sizes = layers.dirty.size if layers.has_ranges else 0, len(layers.appended.data)
            base, yields = layers.base, self._yielding() if layers.has_ranges else None
        with self._preparing():
            self._services.committer.check_room(self._node.path, base, *sizes, yields=yields)

    @contextmanager
    def _preparing(self) -> Iterator[None]:
        """Run a step that precedes the data. Its failure is that of the commit."""
        with self._calls.unrecorded(), changing(self.scope):
            is_guarded = bool(self._client.delegations.fence())
            try:
                yield
            except DfsError as error:
                with self._layers.lock:
                    self._mark_failed(error, is_guarded=is_guarded)
                raise

    def run_quietly(self, work: Callable[[], None] | None = None) -> bool:
        """Commit, and return whether that succeeded. After a failure the file stays dirty."""
        try:
            with self.lock:
                (work or self.run)()
            return True
        except DfsError as error:
            log.warning("mount_commit_failed", path=self._node.shown_path, code=error.code, reason=error.message)
        except Exception:  # the executor would swallow it
            log.exception("mount_commit_crashed", path=self._node.shown_path)
        return False

    def check_conflicts(self, later: FileStatus) -> None:
        """Let the base follow a later revision if the failed part of a rewrite does not conflict with it."""
        with self._layers.lock:
            base, yields = self._layers.base, self._yielding()
        if yields and yields.footprint and revision_of(later) > self._mergeable:
            with suppress(DfsError):  # the next status or commit checks again
                if not self._services.committer.has_conflict(self._node.path, base, yields.footprint):
                    with self._layers.lock:
                        self._mergeable = max(self._mergeable, revision_of(later))

    def merge(self, later: FileStatus) -> None:
        """Commit if `precedes_appends` hides a later revision. Bytes must not move once a program has seen them, so
        after a failure the changes are ordinary writes."""
        if not self._needs_merge(later):
            return
        with self.lock:
            if self._needs_merge(later) and not self.run_quietly():
                with self._layers.lock:
                    if not self.is_in_flight:
                        self.history = self.history._replace(empty_revision=0)
                        self._journal.refresh_state()

    def _needs_merge(self, later: FileStatus) -> bool:
        with self._layers.lock:
            return self.precedes_appends and not self.yields_to(later)

    @contextmanager
    def truncating(self, size: int, layout: Layout | None, *, is_immediate: bool) -> Iterator[None]:
        """Hold the layers' lock for a truncation. If it is immediate, or removes stored or frozen bytes, finish the
        running commit, or raise: behind an unanswered one it would fail, and yet take effect later.

        If `layout` has a later revision than the base, try to finish it, so that the truncation can start from there.
        """
        with self._layers.lock:
            must_finish = is_immediate or size < self._layers.dirty.kept
            is_behind = layout is not None and revision_of(layout.status) > revision_of(self._layers.base)
            if not (must_finish or is_behind):
                yield
                return
        with self.lock:
            try:
                if self._layers.frozen is not None:
                    self._client.waits.repeat(self._commit_frozen)
            except DfsError:
                if must_finish and self._layers.frozen is not None:
                    raise
            with self._layers.lock:
                is_delayed = self.history.emptied or self.history.empty_revision
                if layout is not None and is_delayed and self._layers.frozen is not None:  # see `_keep_truncation`
                    self.history = self.history._replace(empty_revision=layout.status.version)
                    self._journal.save_state()
                yield

    def savepoint(self) -> Savepoint | None:
        """Prepare to undo a truncation if its commit fails. The caller holds the layers' lock."""
        layers = self._layers
        if self.is_in_flight:
            return None
        return Savepoint(
            layers.base,
            layers.dirty.copy(),
            layers.new,
            layers.mtime_ns,
            self.history,
            self._own_revision,
            self.state is State.LATE,
            layers.change_count,
            self._node.committed_revision,
        )

    def roll_back(self, saved: Savepoint) -> bool:
        """Undo a truncation if it is the last change and has had no effect. The caller holds both locks."""
        layers, history = self._layers, self.history
        if self.is_in_flight or (history.is_uncertain and not saved.history.is_uncertain):
            return False
        if layers.change_count != saved.change_count + 1 or self._node.committed_revision != saved.committed_revision:
            return False
        if revision_of(later := layers.base) != revision_of(saved.base):
            layers.base, self._reader.file = saved.base, None
            layers.follow_access(later)
        layers.dirty, layers.new, layers.mtime_ns = saved.ranges, saved.new, saved.mtime_ns
        self.history = saved.history._replace(is_guarded=history.is_guarded)
        self._own_revision, self._node.kernel_revision = saved.own_revision, NO_REVISION
        if not layers.is_dirty:
            layers.dirty_since_s = 0.0
            self._mark_succeeded()
        elif saved.is_late:
            self._enter(State.LATE)
        self._journal.save_state()
        self._journal.replace(layers.dirty)
        layers.account()
        return True

    def settle(self) -> None:
        """Commit failed changes that are superseded or hide a later revision, or raise. New changes apply to that."""
        with self._layers.lock:
            yields = self._yielding() if (ahead := self._layers.ahead) and self.yields_to(ahead) else None
            facts = Facts(self._layers.base, ahead, is_rejected=False, is_lost=False, yields=yields)
            hides_revision = self.state is not State.NORMAL and self.is_in_flight and facts.now is not None
        is_superseded = outcome_of(facts) is Outcome.SUPERSEDED
        if hides_revision or is_superseded:
            try:
                self.run()
            except QuotaExceeded:  # a program must be able to truncate what exceeds its quota
                if is_superseded and self.state is State.LATE:
                    raise
            self._update(facts.now)  # a replayed commit returns an earlier revision

    def start_chunk(self) -> None:
        """Start committing a full chunk while the program writes on. Wait for the previous chunk first."""
        with self.lock:
            self._client.waits.repeat(self._commit_frozen)
            with self._layers.lock:
                if self._layers.dirty.written < self._services.chunk_size:
                    return  # another thread was faster
                self._freeze()
        self._services.background.submit(self.run_quietly, self._commit_frozen)

    # --- a base that a restore or a rejection has lost ------------------------------------------------------

    def require_usable(self) -> None:
        if self.state is State.STALE:
            raise lost_error(self._node.shown_path)

    def check_lost(self) -> None:
        """Make the file stale if its base is lost. Its changes would otherwise mix with the restored content."""
        if not self._node.is_in_snapshot and self.base.outcome().is_stale:
            self._set_aside()

    def cancel_rewrite(self, refusal: QuotaExceeded) -> None:
        """Keep the stored content if its truncation is uncommitted, because only a part of the new one would follow.

        That part is dropped. No `close` or `fsync` has succeeded for it, and all later calls of its writers fail.
        """
        with self.lock:
            with self._layers.lock:
                may_be_stored = self.is_in_flight or self.history.is_uncertain
                if self.history.emptied is None or self.state is State.LATE or may_be_stored:
                    return
            self._services.on_cancelled(self._node, refusal)
            with self._layers.lock:
                self.fail_changes(refusal)
        self._services.on_new_content(self._node)

    def _set_aside(self) -> None:
        """Save a copy of the changes, and become stale."""
        node, layers = self._node, self._layers
        with self.lock:
            with layers.lock:
                if (before := self.state) is State.STALE:
                    return
                self._enter(State.STALE)
            try:
                self.base.save_changes(is_superseded=False)
            except BaseException:  # keep the changes; the next use of the file finds the loss again
                self._enter(before)
                raise
            if not self.base.is_rejected:  # which has its own report
                self.record_abandoned(is_late=before is State.LATE)
            with layers.lock:
                self.discard()
                self._reader.file = None
            self._services.on_stale(node)

    def _give_way(self) -> None:
        """Move a departed pod's changes to the trash, unless another pod writes on.

        Open handles remain usable, but report an error once, because their data may have been among the changes.
        """
        count = self._layers.change_count
        self.base.save_changes(is_superseded=True)
        with self._layers.lock:
            if self._layers.change_count == count:
                self.fail_changes(DfsError(f"unstored changes of {self._node.shown_path!r} were moved to the trash"))
        self._services.on_new_attributes(self._node)

    # --- ranges ---------------------------------------------------------------------------------------------

    def _freeze(self) -> None:
        """Hand the dirty ranges to the next commit, and start a new layer on top. The caller holds both locks."""
        layers = self._layers
        assert layers.frozen is None, "one commit at a time"
        self._journal.begin_commit()
        layers.frozen, layers.dirty = layers.dirty, DirtyRanges(layers.dirty.size)
        layers.dirty_since_s = 0.0

    def _unfreeze(self, frozen: DirtyRanges) -> None:
        frozen.add(self._layers.dirty)
        self._layers.dirty, self._layers.frozen = frozen, None

    def _commit_frozen(self, access: NewAttributes | None = None) -> None:
        """Commit the frozen ranges, if any. The caller holds `lock`."""
        if self.clears_set_ids and self._layers.has_changes:
            self._clear_set_ids()
        if self._layers.frozen is not None:
            with self._calls.recording(self._journal.commit_key), changing(self.scope):
                self._send_frozen(self._layers.frozen, access)

    def _send_frozen(self, frozen: DirtyRanges, access: NewAttributes | None) -> None:
        layers, queued, asked_s = self._layers, self._layers.new, time.monotonic()
        new = queued if access is None else merged(queued, access)
        changes = Changes(layers.base, frozen, new, layers.mtime_ns, self.history, self._yielding())
        is_replay = bool(self._calls.pending)  # the recorded calls may predate some of the queued attributes
        is_guarded = False
        try:
            is_guarded = bool(self._client.delegations.fence())
            self.base.require_records()
            with drafting(frozen.draft):
                done = self._services.committer.apply(self._node.path, changes, self._services.chunk_size)
            if done.is_superseded:
                saved_as = self.base.save_copy("superseded", frozen, done.status.path)
                log.error("mount_changes_superseded", path=done.status.path, saved_as=saved_as)
        except BaseException as error:
            with layers.lock:
                self._mark_failed(error, is_guarded=is_guarded)
                if self._calls.is_unanswered:  # the next commit replays the same calls
                    self._journal.save_state()
                else:
                    self._thaw(frozen, is_certain=isinstance(error, DfsError) and not error.may_have_happened)
            raise
        if done.is_superseded:
            self.record_abandoned(is_late=True)
        elif done.is_cut_skipped and self.state is State.LATE:
            reason = "a truncation that had returned an error may not have been applied, because the file has changed"
            log.error("mount_changes_discarded", path=self._node.shown_path, reason=reason)
            self.record_abandoned(is_late=True)
        self._end(frozen, done, queued, asked_s, is_replay=is_replay)
        if access is not None:
            self._node.acls = dict(done.status.xattrs)
            layers.show_stored_ctime()

    def _thaw(self, frozen: DirtyRanges, *, is_certain: bool) -> None:
        """Merge the ranges of a failed commit with the later ones. The caller holds both locks."""
        if not self.history.tried_size:
            frozen.min_size = math.inf  # only a truncation after the first attempt matters
        before, own = self.history, self._calls.last_status
        if own is not None and self._layers.dirty.kept < frozen.size:  # a truncation has arrived during the commit
            own, is_certain = None, False
        self.history = before._replace(
            tried_size=max(before.tried_size, frozen.size), is_uncertain=before.is_uncertain or not is_certain
        )
        self._journal.save_state()
        self._unfreeze(frozen)
        if own is None:
            self._journal.abort_commit(frozen)
            return
        # The retry continues from the calls that have succeeded.
        self._own_revision = own.version if self._is_rewrite() else 0
        if self.is_cut:  # the first of them has committed the truncation
            frozen.forget_truncation()
        self._journal.replace(frozen)
        self.history = self.history._replace(
            emptied=None, truncated=None, is_cut_refused=False, is_uncertain=not is_certain
        )
        self._set_base(own)
        self._journal.end_commit()  # one record sets the base and ends the replay of the calls

    def _end(
        self, frozen: DirtyRanges, done: Committed, new: NewAttributes, asked_s: float, *, is_replay: bool
    ) -> None:
        """Continue from the result of committing `frozen` and `new`. After a replay, `new` stays queued."""
        layers, node = self._layers, self._node
        with layers.lock:
            if self._keep_truncation(frozen, done.status):
                return
            file = self._file_after(frozen, done)
            if done.is_alone:
                layers.keep_ctime(done.status)
            is_own = not (done.is_superseded or done.is_merged) and self._is_rewrite()
            self._own_revision = done.status.version if is_own else 0
            layers.frozen = None
            self.history = NO_HISTORY if done.status.size else History(empty_revision=done.status.version)
            self._mark_succeeded()
            has_more = layers.dirty.is_dirty or layers.appended.data  # their commit would overwrite the mtime
            left = NewAttributes(mtime_us=new.mtime_us, mtime_rest_ns=new.mtime_rest_ns) if has_more else NOTHING_NEW
            layers.new = left if layers.new is new and not is_replay else layers.new
            if layers.new != NOTHING_NEW:
                layers.dirty_since_s = layers.dirty_since_s or time.monotonic()
            before, after = revision_of(layers.base), revision_of(done.status) if done.is_alone else NO_REVISION
            node.cached_revision = after if node.cached_revision == before else NO_REVISION
            # The kernel tracks the size through its own writes.
            node.kernel_revision = after if node.kernel_revision in (before, DIRTY_REVISION) else NO_REVISION
            self._set_base(done.status, file)
            self._journal.end_commit()
        self._services.nodes.cache_change(node, done.status, asked_s)

    def _keep_truncation(self, frozen: DirtyRanges, status: FileStatus) -> bool:
        """Keep a committed truncation dirty if the writes behind it could replace appends that it has kept. Its repeat
        with those writes moves the appends. Return whether it is kept. The caller holds both locks."""
        is_emptied_since = self.history.empty_revision > status.version  # a replay returns an earlier revision
        if frozen.size or not (status.size and (self._layers.dirty.written or is_emptied_since)):
            return False
        if not isinstance(call := self._calls.last_success, m.CommitFile):  # it has only erased bytes in place
            return False
        self.history = self.history._replace(truncated=layout_after(call, status))
        self._journal.save_state()
        self._unfreeze(frozen)
        self._journal.abort_commit(frozen)
        return True

    def _file_after(self, frozen: DirtyRanges, done: Committed) -> DfsFile | None:
        """Return the committed revision with the extents that are still valid, if any. The caller holds both locks."""
        reader, base = self._reader, self._layers.base
        if reader.file is None or revision_of(reader.file.status) != revision_of(base) or reader.is_growing:
            return None
        is_overwrite = 0 < base.size == frozen.kept and not self.history.tried_size
        if not is_overwrite or not done.is_alone or reader.newest_revision > done.status.version:
            return None
        return self._client.core.download.successor(reader.file, self._node.path, done.status, changed_spans(frozen))

    def _set_base(self, status: FileStatus, file: DfsFile | None = None) -> None:
        """Continue from a revision that this mount has committed. The caller holds both locks."""
        self._node.committed_revision = revision_of(status)  # before any thread can see the file as clean
        self._reader.file = file
        self._layers.set_base(status)
        self.record_base()

    # --- attributes -----------------------------------------------------------------------------------------

    def _clear_set_ids(self) -> None:
        """Clear the stored set-id bits. For an access key, which may be denied that, the masters clear them."""
        with self._preparing(), suppress(AccessDenied, *GONE):
            asked_s, status = time.monotonic(), self._client.lookup(self._node.path)
            self._update(status, asked_s)
            if (mode := without_set_ids(status.mode)) != status.mode:
                new = NewAttributes(mode=stat.S_IMODE(mode))
                self._update(send_attributes(self._client, self._services.nodes, self._node, new), is_own=True)
                self._services.on_new_attributes(self._node)
        self.require_usable()
        with self._layers.lock:
            self.record_clearing(is_due=False)

    def _send_queued(self) -> None:
        """Commit the attributes that no data has taken along."""
        layers = self._layers
        if (new := layers.new) == NOTHING_NEW:
            return
        try:
            with self._calls.unrecorded(), changing(self.scope):
                status = send_attributes(self._client, self._services.nodes, self._node, new)
        except DfsError as error:
            with layers.lock:
                self._mark_failed(error)
            raise
        with layers.lock:
            if revision_of(status) == revision_of(layers.base):
                layers.keep_ctime(status)
            layers.new = NOTHING_NEW if layers.new is new else layers.new
            if not layers.is_dirty:
                layers.mtime_ns, layers.dirty_since_s = 0, 0.0
            self._journal.end_commit()
        self._update(status)


def send_attributes(client: MountClient, nodes: Nodes, node: Node, new: NewAttributes, revision: int = 0) -> FileStatus:
    """Change the attributes of a node on the masters, and cache the result. A `revision` is a precondition."""
    asked_s = time.monotonic()
    status = client.set_attributes(node.path, new, follow_symlinks=False, inode=node.inode, version=revision)
    node.acls = dict(status.xattrs)
    nodes.cache_change(node, status, asked_s)
    return status
