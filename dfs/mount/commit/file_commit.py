"""Runs the commits of one open file: `Commit._attempt` makes their requests to the cluster, in order.

A commit starts at close or fsync, after `COMMIT_AFTER_S`, or when a chunk or the memory limit is full. With
close=async, a request may succeed by entering the write-back queue (dfs.mount.write_back).

The file's *layers* are its *base*, the committed revision, and the uncommitted changes on top of it. A commit *freezes*
the changes that it sends, so that programs can go on writing. If the changes can never be applied to the base, as after
a restore of the masters, the file becomes *stale*: a copy of the changes is saved, and its handles fail.

This module does not change the buffered data. It passes each event to `report`, which enters the next state of
dfs.mount.commit.machine and performs the effects, such as freezing or dropping changes. `report` requires the lock of
the layers. dfs.mount.commit defines the other terms.
"""

import stat
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Final, Protocol

from dfs.errors import AccessDenied, DfsError, QuotaExceeded
from dfs.mount.buffers.layers import NOTHING_NEW, Layers
from dfs.mount.cache.nodes import Node, Nodes
from dfs.mount.commit import machine, rules
from dfs.mount.commit.append_sender import AppendSender
from dfs.mount.commit.base_revision import BaseRevision
from dfs.mount.commit.departed_pods import DepartedPods
from dfs.mount.commit.handover_record import state_of
from dfs.mount.commit.lost_revisions import lost_error
from dfs.mount.commit.outcome import Yielding
from dfs.mount.commit.performer import BaseReader, Performer
from dfs.mount.commit.range_sender import RangeSender
from dfs.mount.commit.services import Services
from dfs.mount.commit.state import Phase, State
from dfs.mount.handover.formats import FileState
from dfs.mount.remote.client import MountClient
from dfs.mount.remote.fencing import Scope, changing
from dfs.mount.status import GONE, revision_of
from dfs.net.parts import FileStatus, NewAttributes
from dfs.rules.inheritance import without_set_ids
from dfs.runtime.log import get_logger

COMMIT_AFTER_S: Final = 5.0  # the age of the oldest dirty change at which a background commit starts

log = get_logger(__name__)


class UpdateBase(Protocol):
    """Passes a status from the masters to the file's `Content`, which may make it the base. See `Content.update`."""

    def __call__(self, status: FileStatus, asked_s: float = ..., *, is_own: bool = False) -> None: ...


class Commit:
    """Thread-safe. `lock` admits one commit at a time, and is always taken before the lock of the layers."""

    def __init__(
        self,
        services: Services,
        node: Node,
        layers: Layers,
        *,
        reader: BaseReader,
        scope: Scope,
        update_base: UpdateBase,
    ) -> None:
        self.services = services
        self.node = node
        self.layers = layers
        self.update_base = update_base
        self._client = services.client
        self._call_journal = services.handover.calls  # lets a retry repeat calls to the masters under the same IDs
        self._scope = scope  # tells on which file locks the changes depend
        self.base = BaseRevision(services, node, layers, scope)  # checks the base with the masters, and saves copies
        performer = Performer(services, node, layers, reader=reader, base=self.base, scope=scope)
        self._performer = performer
        self.report = performer.report
        self.journal = performer.journal  # records the changes and the state, for the next daemon
        layers.prepare_changes(self.journal)
        self._appends = AppendSender(services, node, layers, base=self.base, performer=performer)
        self._pods = DepartedPods(services, node, layers, base=self.base, performer=performer, appends=self._appends)
        self._ranges = RangeSender(services, node, layers, base=self.base, performer=performer, yielding=self.yielding)
        self.lock = threading.RLock()
        self.success_count = 0  # successful commits of all earlier changes

    def resume(self, record: FileState) -> None:
        """Continue the commit of the previous daemon."""
        self.report(machine.Resumed(state_of(record, is_outdated=self.services.handover.is_outdated)))
        self.base.tail_serial = record.tail_serial
        # If the record has no time of a write, the ctime of the base serves as a lower bound.
        self._pods.inherited_ns = (record.mtime_us or record.status.ctime_us) * 1000

    @property
    def state(self) -> State:
        return self._performer.state

    @property
    def losses(self) -> tuple[DfsError, ...]:
        """The errors of discarded changes and uncertain appends. Each open handle reports the last one once."""
        return self._performer.losses

    def require_usable(self) -> None:
        if self._performer.state.phase is Phase.STALE:
            raise lost_error(self.node.shown_path)

    def yielding(self) -> Yielding | None:
        """Return which revisions of other clients would supersede the changes, or None if all are merged with them."""
        assert self.layers.lock.locked()
        is_orphaned = self.services.handover.is_unmounted or self._pods.has_writer_left()
        return rules.yielding(self.state, self.layers, is_orphaned=is_orphaned)

    # --- when a commit starts -------------------------------------------------------------------------------

    def is_due(self, now_s: float) -> bool:
        """Return whether a background commit should start."""
        since_s = self.layers.dirty_since_s
        if not since_s or now_s - since_s < COMMIT_AFTER_S * self.state.backoff:
            return False
        return self.layers.is_dirty

    def run(self, access: NewAttributes | None = None) -> bool:
        """Commit all earlier changes, or raise. On a `hard` mount, repeat the attempt for as long as an outage lasts.

        `access` is a chmod, a chown or the like, to be sent with the data if possible. Return whether it was sent. It
        is not kept for a retry.
        """
        with self.lock:
            self.require_usable()
            try:
                return self._client.waits.repeat(self._attempt, access)
            except DfsError as error:
                if not _is_truncation_too_old(error):
                    self._raise_if_lost(error)
                    raise
                if self._relax_truncation():  # at most once, so the recursion ends
                    return self.run(access)
                self._become_stale()  # a guess could keep old bytes, or overwrite another client's append
                raise

    def _raise_if_lost(self, error: DfsError) -> None:
        """If a lost base is the cause of an error, become stale and raise that instead."""
        if isinstance(error, GONE) or self.base.is_rejected:
            with suppress(DfsError):  # the next attempt checks again
                self.check_lost()
            self.require_usable()

    def run_quietly(self, work: Callable[[], None] | None = None) -> bool:
        """Call `work`, by default `run`, and log any error instead of raising it. Return whether it succeeded."""
        try:
            with self.lock:
                (work or self.run)()
            return True
        except DfsError as error:
            log.warning("mount_commit_failed", path=self.node.shown_path, code=error.code, reason=error.message)
        except Exception:  # the executor would swallow it
            log.exception("mount_commit_crashed", path=self.node.shown_path)
        return False

    def commit_chunk_in_background(self) -> None:
        """Start a background commit of the dirty ranges if they fill a chunk. Wait for the previous chunk first."""
        with self.lock:
            self.finish_frozen()
            with self.layers.lock:
                if self.layers.dirty.written < self.services.chunk_size:
                    return  # another thread was faster
                self.report(machine.RangesDue())
        self.services.background.submit(self.run_quietly, self._commit_frozen)

    def finish_frozen(self) -> None:
        """Commit only the ranges that are frozen already. Like `run`, outlast an outage on a `hard` mount."""
        self._client.waits.repeat(self._commit_frozen)

    # --- the requests of a commit ---------------------------------------------------------------------------

    def _attempt(self, access: NewAttributes | None) -> bool:
        """Commit the changes in program order: those of an earlier attempt, the later ones, and then the attributes."""
        layers = self.layers
        with layers.lock:
            self.report(machine.Started())
        if self._pods.has_writer_left():
            self._give_way_to_successor_pod()  # what another pod has written here meanwhile is committed below
        if self.state.is_outdated:
            # The changes were loaded from disk, and another daemon may have committed them since they were saved. Only
            # an unchanged revision rules that out.
            if layers.is_dirty and not self.base.has_revision(revision_of(layers.base)):
                self._become_stale()  # this saves and reports a copy, so there is no error to raise
                return False
            with layers.lock:
                self.report(machine.SavedStateConfirmed())
        if self.state.is_over_quota:
            self._check_quota()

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
        self.success_count += 1
        return access is not None

    def _give_way_to_successor_pod(self) -> None:
        """Move the changes of a Kubernetes pod that has left to a copy, if another pod has taken over its volume."""
        with self._preliminary_request():
            has_successor = self._pods.has_successor()
        if has_successor:
            self._pods.save_and_drop()

    def _check_quota(self) -> None:
        """Raise if the quota is still full. Uploading in vain would add chunks that count against a key's quota."""
        layers = self.layers
        with layers.lock:
            base = layers.base
            size = layers.dirty.size if layers.has_ranges else 0
            appended_size = len(layers.appended.data)
            yields = self.yielding() if layers.has_ranges else None
        with self._preliminary_request():
            self.services.committer.check_room(self.node.path, base, size, appended_size, yields=yields)

    def _commit_frozen(self, access: NewAttributes | None = None) -> None:
        """Commit the frozen ranges, if any. Set-id bits that the writes must remove are cleared first."""
        assert self.lock.locked()
        if self.state.clears_set_ids and self.layers.has_changes:
            self._clear_set_ids()
        if self.layers.frozen is not None:
            self._ranges.send(access)

    def _clear_set_ids(self) -> None:
        """Clear the stored set-id bits. For an access key, which may be denied that, the masters clear them."""
        with self._preliminary_request(), suppress(AccessDenied, *GONE):
            asked_s = time.monotonic()
            status = self._client.lookup(self.node.path)
            self.update_base(status, asked_s)
            mode = without_set_ids(status.mode)
            if mode != status.mode:
                new = NewAttributes(mode=stat.S_IMODE(mode))
                status = send_attributes(self._client, self.services.nodes, self.node, new)
                self.update_base(status, is_own=True)
                self.services.on_new_attributes(self.node)
        self.require_usable()
        with self.layers.lock:
            self.report(machine.SetIdsMarked(must_clear=False))

    def _send_queued_attributes(self) -> None:
        """Commit the queued attributes, such as an mtime, that were not sent with the data."""
        layers = self.layers
        new = layers.queued_attributes
        if new == NOTHING_NEW:
            return
        try:
            with self._call_journal.unrecorded(), changing(self._scope):
                status = send_attributes(self._client, self.services.nodes, self.node, new)
        except DfsError as error:
            with layers.lock:
                self.report(machine.Failed(error=error))
            raise
        with layers.lock:
            layers.release_attributes(new, status)
            self.journal.end_commit()
        self.update_base(status)

    @contextmanager
    def _preliminary_request(self) -> Iterator[None]:
        """Run an idempotent request that precedes the data. Report its failure as a failure of the commit."""
        with self._call_journal.unrecorded(), changing(self._scope):
            is_guarded = bool(self._client.delegations.fence())  # the writers hold a file lock
            try:
                yield
            except DfsError as error:
                with self.layers.lock:
                    self.report(machine.Failed(error=error, is_guarded=is_guarded))
                raise

    def _relax_truncation(self) -> bool:
        """Allow a delayed truncation to leave some old bytes, if no writer can get an error. Return whether it may."""
        with self.layers.lock:
            if not rules.may_relax_truncation(self.state, self.layers) or self.services.has_writers(self.node):
                return False
            self.report(machine.TruncationRelaxed())
            return True

    # --- changes that are given up --------------------------------------------------------------------------

    def check_lost(self) -> None:
        """Make the file stale if its base is lost. Its changes would otherwise mix with the restored content."""
        if not self.node.is_in_snapshot and self.base.outcome().is_stale:
            self._become_stale()

    def _become_stale(self) -> None:
        """Save a copy of the changes, and drop them. If the copy fails, the file returns to its previous phase."""
        layers = self.layers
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
                has_writers=self.services.has_writers(self.node),
            )
            with layers.lock:
                self.report(saved)
            self.services.on_stale(self.node)

    def cancel_rewrite(self, refusal: QuotaExceeded) -> None:
        """Drop an uncommitted `O_TRUNC` and the data after it, because a quota refuses the rest of the new content.

        The file keeps its old content. No `close` or `fsync` has succeeded for the dropped data, and all later calls of
        its writers fail.
        """
        with self.lock:
            with self.layers.lock:
                if not rules.may_cancel_rewrite(self.state, self.layers):
                    return
            self.services.on_cancelled(self.node, refusal)
            with self.layers.lock:
                self.report(machine.RewriteCancelled(refusal))
        self.services.on_new_content(self.node)

    def discard(self, error: DfsError) -> None:
        """Drop all uncommitted changes. Each open handle reports `error` once."""
        with self.lock, self.layers.lock:
            if self.layers.is_dirty:
                self.report(machine.Discarded(error=error, has_writers=self.services.has_writers(self.node)))


def _is_truncation_too_old(error: DfsError) -> bool:
    """Return whether the masters can no longer tell the bytes that a delayed `O_TRUNC` removes from later ones."""
    return "too_late" in error.details


def send_attributes(client: MountClient, nodes: Nodes, node: Node, new: NewAttributes, revision: int = 0) -> FileStatus:
    """Change the attributes of a node on the masters, and cache the result. A `revision` is a precondition."""
    asked_s = time.monotonic()
    status = client.set_attributes(node.path, new, follow_symlinks=False, inode=node.inode, version=revision)
    node.acls = dict(status.xattrs)
    nodes.cache_change(node, status, asked_s)
    return status
