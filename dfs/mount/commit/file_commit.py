"""Sends the changes of one open file to the cluster, and reports each result to its state machine.

A commit starts at close or fsync, after `COMMIT_AFTER_S`, or when a chunk or the memory limit is full.
`Commit._attempt` lists its requests in order, and dfs.mount.commit.machine decides what their results mean. With
close=async, a request may succeed by entering the write-back queue (dfs.mount.write_back). dfs.mount.commit defines the
terms, and `machine` documents each event that is passed to `report`.

Writes from a mapping whose descriptor is closed are not committed before their reply, so programs need `msync`. The
kernel sends scattered pages in many requests and does not mark the last, so 2,000 pages would take about 300 Raft
entries instead of two.
"""

import stat
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Final

from dfs.errors import AccessDenied, DfsError, QuotaExceeded
from dfs.mount.buffers.layers import NOTHING_NEW, Layers
from dfs.mount.cache.nodes import Node, Nodes
from dfs.mount.commit import machine, rules
from dfs.mount.commit.append_sender import AppendSender
from dfs.mount.commit.base_revision import BaseRevision
from dfs.mount.commit.changes import Changes, Committed
from dfs.mount.commit.handover_record import state_of
from dfs.mount.commit.lost_revisions import lost_error
from dfs.mount.commit.outcome import Yielding
from dfs.mount.commit.performer import BaseReader, Performer
from dfs.mount.commit.services import Services
from dfs.mount.commit.state import Phase, State
from dfs.mount.handover.formats import FileState
from dfs.mount.remote.client import MountClient
from dfs.mount.remote.drafts import drafting
from dfs.mount.remote.fencing import Scope, changing
from dfs.mount.status import GONE, revision_of
from dfs.net.parts import FileStatus, NewAttributes
from dfs.rules.inheritance import without_set_ids
from dfs.runtime.log import get_logger

COMMIT_AFTER_S: Final = 5.0  # the age of the oldest dirty change at which a background commit starts

log = get_logger(__name__)


class Commit:
    """Runs all commits of one open file. Thread-safe.

    `lock` admits one commit at a time. It is taken before the lock of the layers, never after it.
    """

    def __init__(
        self,
        services: Services,
        node: Node,
        layers: Layers,
        *,
        reader: BaseReader,
        scope: Scope,
        update: Callable[..., object],
    ) -> None:
        """`update` passes a status from the masters to the file's `Content`, which may make it the base."""
        self._services = services
        self._client = services.client
        self._calls = services.handover.calls
        self._node = node
        self._layers = layers
        self._scope = scope
        self._update = update
        self.base = BaseRevision(services, node, layers, scope)
        self._performer = Performer(services, node, layers, reader=reader, base=self.base, scope=scope)
        self.report = self._performer.report
        self.journal = self._performer.journal
        layers.prepare_changes(self.journal)
        self._appends = AppendSender(services, node, layers, base=self.base, performer=self._performer)
        self.lock = threading.RLock()
        self.count = 0  # successful commits of all earlier changes
        self._inherited_ns = 0  # no later than the last write that an earlier daemon has received

    def resume(self, record: FileState) -> None:
        """Continue the commit of the previous daemon."""
        self.report(machine.Resumed(state_of(record, is_outdated=self._services.handover.is_outdated)))
        self.base.tail_serial = record.tail_serial
        self._inherited_ns = (record.mtime_us or record.status.ctime_us) * 1000

    @property
    def state(self) -> State:
        return self._performer.state

    @property
    def losses(self) -> tuple[DfsError, ...]:
        """The errors of discarded changes and uncertain appends. Each open handle reports the last one once."""
        return self._performer.losses

    def require_usable(self) -> None:
        if self._performer.state.phase is Phase.STALE:
            raise lost_error(self._node.shown_path)

    # --- when a commit starts -------------------------------------------------------------------------------

    def is_due(self, now_s: float) -> bool:
        """Return whether a background commit should start."""
        since_s = self._layers.dirty_since_s
        if not since_s or now_s - since_s < COMMIT_AFTER_S * self.state.backoff:
            return False
        return self._layers.is_dirty

    def run(self, access: NewAttributes | None = None) -> bool:
        """Commit all earlier changes, if possible together with a change of `access`. Return whether it was included.

        `access` is a chmod, a chown or the like. It is not kept for a retry.
        """
        with self.lock:
            self.require_usable()
            try:
                return self._client.waits.repeat(self._attempt, access)
            except DfsError as error:
                if "too_late" in error.details:  # the masters no longer have the edits since a delayed truncation
                    if self._relax_truncation():
                        return self.run(access)
                    self._set_aside()
                elif isinstance(error, GONE) or self.base.is_rejected:  # the base may be lost
                    with suppress(DfsError):  # the next attempt checks again
                        self.check_lost()
                    self.require_usable()
                raise

    def run_quietly(self, work: Callable[[], None] | None = None) -> bool:
        """Commit, or do only `work`, and return whether that succeeded. After a failure the file stays dirty."""
        try:
            with self.lock:
                (work or self.run)()
            return True
        except DfsError as error:
            log.warning("mount_commit_failed", path=self._node.shown_path, code=error.code, reason=error.message)
        except Exception:  # the executor would swallow it
            log.exception("mount_commit_crashed", path=self._node.shown_path)
        return False

    def start_chunk(self) -> None:
        """Start committing a full chunk while the program writes on. Wait for the previous chunk first."""
        with self.lock:
            self.finish_frozen()
            with self._layers.lock:
                if self._layers.dirty.written < self._services.chunk_size:
                    return  # another thread was faster
                self.report(machine.RangesDue())
        self._services.background.submit(self.run_quietly, self._commit_frozen)

    def finish_frozen(self) -> None:
        """Commit only the ranges that are frozen already."""
        self._client.waits.repeat(self._commit_frozen)

    # --- the requests of a commit ---------------------------------------------------------------------------

    def _attempt(self, access: NewAttributes | None) -> bool:
        """Commit the changes in program order: those of an earlier attempt, the later ones, and then the attributes."""
        layers = self._layers
        with layers.lock:
            self.report(machine.Started())
        if self._has_pod_left() and self._is_behind_other_pods():
            self._give_way()
        if self.state.is_outdated and not self._confirm_inheritance():  # another daemon may have committed them
            self._set_aside()
            return False
        if self.state.is_over_quota:
            self._check_room()

        self._commit_frozen()  # what an earlier attempt has left
        with layers.lock:
            if layers.dirty.is_dirty:
                self.report(machine.RangesDue())  # freezes the dirty ranges
            if access is not None and not rules.may_include_access(self.state, layers, access):
                access = None
        self._commit_frozen(access)

        if layers.appended.sending_size:  # what an earlier attempt has left
            self._appends.send()
        if layers.appended.data:
            self._appends.send()

        self._send_queued_attributes()
        with layers.lock:
            self.report(machine.Finished())
        self.count += 1
        return access is not None

    def _confirm_inheritance(self) -> bool:
        """Return whether the file is as it was when the handover state was copied, or has no changes to commit."""
        layers = self._layers
        if layers.is_dirty and not self.base.has_revision(revision_of(layers.base)):
            return False
        with layers.lock:
            self.report(machine.InheritanceConfirmed())
        return True

    def _check_room(self) -> None:
        """Raise if the quota is still full, before the data is uploaded again.

        The chunks of refused commits count against an access key's quota.
        """
        layers = self._layers
        with layers.lock:
            base = layers.base
            size = layers.dirty.size if layers.has_ranges else 0
            appended_size = len(layers.appended.data)
            yields = self.yielding() if layers.has_ranges else None
        with self._preparing():
            self._services.committer.check_room(self._node.path, base, size, appended_size, yields=yields)

    def _commit_frozen(self, access: NewAttributes | None = None) -> None:
        """Commit the frozen ranges, if any. The calls are recorded, so that a retry or a successor replays them."""
        assert self.lock.locked()
        if self.state.clears_set_ids and self._layers.has_changes:
            self._clear_set_ids()
        if self._layers.frozen is not None:
            with self._calls.recording(self.journal.commit_key), changing(self._scope):
                self._send_frozen(access)

    def _send_frozen(self, access: NewAttributes | None) -> None:
        layers = self._layers
        asked_s = time.monotonic()
        with layers.lock:
            # The recorded calls of a replay may predate some of the queued attributes, so those stay queued.
            sent_attributes = None if self._calls.pending else layers.new
            changes = rules.changes_to_send(self.state, layers, access, self.yielding())
        done = self._store(changes)
        stored = machine.RangesStored(
            ranges=changes.ranges, done=done, sent_attributes=sent_attributes, last_call=self._calls.last_success
        )
        with layers.lock:
            self.report(stored)
            is_base = self.state.history.truncated is None  # otherwise it is a truncation that will be repeated
        if is_base:
            self._services.nodes.cache_change(self._node, done.status, asked_s)
        if access is not None:
            self._node.acls = dict(done.status.xattrs)
            layers.show_stored_ctime()

    def _store(self, changes: Changes) -> Committed:
        """Commit ranges, or save a copy of them if they are superseded. Report a failure, and raise it."""
        is_guarded = False  # whether the writers hold a lock, and so have a fencing token
        try:
            is_guarded = bool(self._client.delegations.fence())
            self.base.require_records()
            with drafting(changes.ranges.draft):
                done = self._services.committer.apply(self._node.path, changes, self._services.chunk_size)
            if done.is_superseded:
                saved_as = self.base.save_copy("superseded", changes.ranges, done.status.path)
                log.error("mount_changes_superseded", path=done.status.path, saved_as=saved_as)
        except BaseException as error:
            self._report_failed_ranges(error, is_guarded=is_guarded)
            raise
        return done

    def _report_failed_ranges(self, error: BaseException, *, is_guarded: bool) -> None:
        """Report that the frozen ranges were not committed.

        Do not inline this. The error's traceback refers to the frame of `_store`, so an event in a variable there would
        form a reference cycle that keeps the attempt's buffers alive.
        """
        failure = machine.RangesFailed(
            error=error,
            is_guarded=is_guarded,
            is_unanswered=self._calls.is_unanswered,
            stored=self._calls.last_status,
        )
        with self._layers.lock:
            self.report(failure)

    def _clear_set_ids(self) -> None:
        """Clear the stored set-id bits. For an access key, which may be denied that, the masters clear them."""
        with self._preparing(), suppress(AccessDenied, *GONE):
            asked_s = time.monotonic()
            status = self._client.lookup(self._node.path)
            self._update(status, asked_s)
            mode = without_set_ids(status.mode)
            if mode != status.mode:
                new = NewAttributes(mode=stat.S_IMODE(mode))
                status = send_attributes(self._client, self._services.nodes, self._node, new)
                self._update(status, is_own=True)
                self._services.on_new_attributes(self._node)
        self.require_usable()
        with self._layers.lock:
            self.report(machine.SetIdsMarked(must_clear=False))

    def _send_queued_attributes(self) -> None:
        """Commit the attributes that no data has taken along."""
        layers = self._layers
        new = layers.new
        if new == NOTHING_NEW:
            return
        try:
            with self._calls.unrecorded(), changing(self._scope):
                status = send_attributes(self._client, self._services.nodes, self._node, new)
        except DfsError as error:
            with layers.lock:
                self.report(machine.Failed(error=error))
            raise
        with layers.lock:
            layers.release_attributes(new, status)
            self.journal.end_commit()
        self._update(status)

    @contextmanager
    def _preparing(self) -> Iterator[None]:
        """Run a step that precedes the data. Its failure is that of the commit."""
        with self._calls.unrecorded(), changing(self._scope):
            is_guarded = bool(self._client.delegations.fence())
            try:
                yield
            except DfsError as error:
                with self._layers.lock:
                    self.report(machine.Failed(error=error, is_guarded=is_guarded))
                raise

    def _relax_truncation(self) -> bool:
        """Let a truncation remove what it can if no writer is left to get an error. Return whether to try again."""
        with self._layers.lock:
            if not rules.may_truncate_inexactly(self.state, self._layers) or self._services.has_writers(self._node):
                return False
            self.report(machine.TruncationRelaxed())
            return True

    # --- later revisions of other clients -------------------------------------------------------------------

    def yielding(self) -> Yielding | None:
        """Return to which later revisions the changes yield. See `rules.yielding`."""
        assert self._layers.lock.locked()
        is_orphaned = self._services.handover.is_unmounted or self._has_pod_left()
        return rules.yielding(self.state, self._layers, is_orphaned=is_orphaned)

    def check_conflicts(self, later: FileStatus) -> None:
        """Let the base follow a later revision if the failed part of a rewrite does not conflict with it."""
        with self._layers.lock:
            base = self._layers.base
            yields = self.yielding()
        if yields is None or yields.footprint is None or not rules.yields_to(self.state, later, yields):
            return
        with suppress(DfsError):  # the next status or commit checks again
            if not self._services.committer.has_conflict(self._node.path, base, yields.footprint):
                with self._layers.lock:
                    self.report(machine.ConflictRuledOut(revision_of(later)))

    def merge(self, later: FileStatus) -> None:
        """Commit now if the file was emptied and written here, and another client has appended to it (`later`).

        The commit moves those appends behind the written data. No program may see them at their old offsets first.
        """
        if not self._needs_merge(later):
            return
        with self.lock:
            if self._needs_merge(later) and not self.run_quietly():
                with self._layers.lock:
                    self.report(machine.MergeFailed())

    def _needs_merge(self, later: FileStatus) -> bool:
        with self._layers.lock:
            if not rules.precedes_appends(self.state, self._layers):
                return False
            return not rules.yields_to(self.state, later, self.yielding())

    def settle(self) -> None:
        """Before a new change, finish a failed commit that keeps a later revision from becoming the base, or raise.

        The new change must apply to that revision, and must not go to the trash with changes that it supersedes.
        """
        layers = self._layers
        with layers.lock:
            ahead = layers.ahead
            if ahead is None:
                return
            is_superseded = rules.is_superseded(self.state, layers, self.yielding())
            if not is_superseded and not rules.hides_revision(self.state, layers):
                return
        try:
            self.run()
        except QuotaExceeded:  # a program must be able to truncate what exceeds its quota
            if is_superseded and self.state.phase is Phase.LATE:
                raise
        self._update(ahead)  # a replayed commit returns an earlier revision

    # --- the pods of a Kubernetes volume (dfs.mount.succession) ---------------------------------------------

    @property
    def _written_ns(self) -> int:
        """The time of the last write. After an unmount, only the previous daemon's record tells."""
        return self._inherited_ns if self._services.handover.is_unmounted else self._layers.mtime_ns

    def _has_pod_left(self) -> bool:
        """Return whether failed or unsent changes belong to a pod that has left the mount.

        A mount cannot tell its pods apart. It assumes so if the writer has ended, and any pod has left since its write.
        """
        services = self._services
        is_unmounted = services.handover.is_unmounted
        if self._performer.state.phase is Phase.NORMAL and not is_unmounted:
            return False
        if not self._layers.is_dirty or not services.pods.has_left(self._written_ns):
            return False
        return is_unmounted or not services.is_writer_running(self._node)

    def _is_behind_other_pods(self) -> bool:
        """Return whether a pod has started elsewhere since the last write, or the file has changed under its appends.

        Dirty ranges need no such check here, because their commit detects a later revision and yields to it.
        """
        with self._preparing():
            if self._written_ns < self._services.pods.last_start_ns():
                return True
            return not self._layers.has_ranges and self._appends.is_overtaken()

    def _give_way(self) -> None:
        """Move a departed pod's changes to the trash."""
        change_count = self._layers.change_count
        self.base.save_changes(is_superseded=True)
        error = DfsError(f"unstored changes of {self._node.shown_path!r} were moved to the trash")
        with self._layers.lock:
            self.report(machine.GaveWay(change_count=change_count, error=error))
        self._services.on_new_attributes(self._node)

    # --- changes that are given up --------------------------------------------------------------------------

    def check_lost(self) -> None:
        """Make the file stale if its base is lost. Its changes would otherwise mix with the restored content."""
        if not self._node.is_in_snapshot and self.base.outcome().is_stale:
            self._set_aside()

    def _set_aside(self) -> None:
        """Save a copy of the changes, and become stale."""
        layers = self._layers
        with self.lock:
            with layers.lock:
                phase_before = self.state.phase
                if phase_before is Phase.STALE:
                    return
                self.report(machine.BaseLost())
            try:
                self.base.save_changes(is_superseded=False)
            except BaseException:
                with layers.lock:
                    self.report(machine.LostChangesNotSaved(phase_before))
                raise
            saved = machine.LostChangesSaved(
                phase_before=phase_before,
                is_rejected=self.base.is_rejected,
                has_writers=self._services.has_writers(self._node),
            )
            with layers.lock:
                self.report(saved)
            self._services.on_stale(self._node)

    def cancel_rewrite(self, refusal: QuotaExceeded) -> None:
        """Keep the stored content if its truncation is uncommitted, because only a part of the new one would follow.

        That part is dropped. No `close` or `fsync` has succeeded for it, and all later calls of its writers fail.
        """
        with self.lock:
            with self._layers.lock:
                if not rules.may_cancel_rewrite(self.state, self._layers):
                    return
            self._services.on_cancelled(self._node, refusal)
            with self._layers.lock:
                self.report(machine.RewriteCancelled(refusal))
        self._services.on_new_content(self._node)

    def discard(self, error: DfsError) -> None:
        """Drop all uncommitted changes. Each open handle reports `error` once."""
        with self.lock, self._layers.lock:
            if self._layers.is_dirty:
                self.report(machine.Discarded(error=error, has_writers=self._services.has_writers(self._node)))


def send_attributes(client: MountClient, nodes: Nodes, node: Node, new: NewAttributes, revision: int = 0) -> FileStatus:
    """Change the attributes of a node on the masters, and cache the result. A `revision` is a precondition."""
    asked_s = time.monotonic()
    status = client.set_attributes(node.path, new, follow_symlinks=False, inode=node.inode, version=revision)
    node.acls = dict(status.xattrs)
    nodes.cache_change(node, status, asked_s)
    return status
