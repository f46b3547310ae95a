"""Runs the state machine of one open file, and performs its effects. It makes no request to the cluster.

dfs.mount.commit.effects says what each effect is for, and dfs.mount.commit defines the terms. An effect changes up to
three things: the file's layers, its `journal` in the handover state, and what its node says about the kernel's caches.
There, `cached_revision` is the revision of the pages and `kernel_revision` that of the attributes. `NO_REVISION` marks
them as invalid.
"""

import math
import time
from typing import Protocol

from dfs.client.read.open_file import DfsFile
from dfs.errors import DfsError
from dfs.mount.buffers.dirty_ranges import DirtyRanges
from dfs.mount.buffers.layers import Layers
from dfs.mount.cache.freshness import NEVER
from dfs.mount.cache.nodes import Node
from dfs.mount.commit import effects
from dfs.mount.commit.base_revision import BaseRevision
from dfs.mount.commit.commit_plan import changed_spans
from dfs.mount.commit.effects import Effect
from dfs.mount.commit.handover_record import record_of
from dfs.mount.commit.machine import Event, step
from dfs.mount.commit.services import Services
from dfs.mount.commit.state import Savepoint, State
from dfs.mount.handover.formats import FileState
from dfs.mount.remote.fencing import Scope
from dfs.mount.status import DIRTY_REVISION, NO_REVISION, LastRecord, revision_of
from dfs.net.parts import FileStatus
from dfs.runtime.log import get_logger

log = get_logger(__name__)


class BaseReader(Protocol):
    """The part of `dfs.mount.data.reader.Reader` that must be updated when the base revision changes."""

    file: DfsFile | None  # None makes the next read ask the masters for the file's locations
    newest_revision: int

    @property
    def is_growing(self) -> bool: ...


class Performer:
    """Holds the current state of one file's commit.

    `report` replaces `state` and `losses` under the lock of the layers. Any thread may read them without it.
    """

    def __init__(
        self, services: Services, node: Node, layers: Layers, *, reader: BaseReader, base: BaseRevision, scope: Scope
    ) -> None:
        self._services = services
        self._node = node
        self._layers = layers
        self._reader = reader
        self._base = base
        self.scope = scope
        self.journal = services.handover.file(node.id, self._record)
        is_new = node.created_s is not None and not layers.base.size  # this mount has created it, so a rewrite begins
        self.state = State(rewrite_revision=layers.base.version if is_new else 0)
        self.losses: tuple[DfsError, ...] = ()  # see `effects.ReportLoss`

    def _record(self) -> FileState:
        return record_of(self.state, self._layers, writers=self.scope.sessions.ids, tail_serial=self._base.tail_serial)

    def report(self, event: Event) -> None:
        """Enter the state that follows an event, and perform its effects."""
        assert self._layers.lock.locked()
        result = step(self.state, event, self._layers)
        self.state = result.state
        for effect in result.effects:
            self._perform(effect)
        if result.then is not None:
            self.report(result.then)

    def _perform(self, effect: Effect) -> None:
        """Perform an effect. The cases are tried in order, so the frequent ones come first."""
        layers = self._layers
        node = self._node
        match effect:
            case effects.SaveState():
                self.journal.save_state()
            case effects.FreezeRanges():
                self.journal.begin_commit()
                layers.freeze()
            case effects.AdoptCommit():
                self._adopt_commit(effect)
            case effects.DropChanges():
                self._forget_calls()
                self.journal.close()
                layers.clear()
            case effects.FreezeAppends():
                self.journal.begin_commit()
                layers.appended.sending_size = len(layers.appended.data)
            case effects.AdoptAppends():
                self._adopt_appends(effect)
            case effects.RefreshState():
                self.journal.refresh_state()
            case effects.FollowRevision(status):
                if layers.is_dirty:
                    node.kernel_revision = NO_REVISION  # the kernel has the size of the old base with the changes
                layers.set_base(status)
                self._reader.file = None
            case effects.RestartFrom(status):
                layers.restart_from(status)
                self._reader.file = None
            case _:
                self._perform_rare(effect)

    def _perform_rare(self, effect: Effect) -> None:
        layers = self._layers
        node = self._node
        match effect:
            case effects.ThawRanges(forgets_min_size):
                if forgets_min_size:
                    layers.oldest_ranges.min_size = math.inf
                layers.thaw()
            case effects.AbortCommit():
                self.journal.abort_commit(layers.dirty)
            case effects.AdoptPart():
                self._adopt_part(effect)
            case effects.ThawAppends():
                layers.appended.sending_size = 0
                self.journal.abort_commit()
            case effects.DropFrozenAppends():
                layers.appended.drop_sent()
                self.journal.end_commit(keeps_appends=True)
                layers.account()
            case effects.ForgetCalls():
                self._forget_calls()
            case effects.RestoreSavepoint(saved):
                self._restore(saved)
            case effects.SaveRanges():
                self.journal.replace(layers.dirty)
                layers.account()
            case effects.ForgetExtents():
                self._reader.file = None
            case effects.ForgetPages():
                node.cached_revision = NO_REVISION
                node.kernel_revision = NO_REVISION
                node.pages_confirmed_s = NEVER
            case effects.ShowQueuedMtime():
                layers.hides_mtime = False
                self._services.on_new_attributes(node)
            case _:
                self._notify(effect)

    def _notify(self, effect: Effect) -> None:
        """Tell the rest of the mount, or the file's users, about a failure."""
        services = self._services
        node = self._node
        match effect:
            case effects.ListAsFailed():
                services.failed.add(self)
            case effects.UnlistAsFailed():
                services.failed.discard(self)
                services.refusals.forget(node)
            case effects.RecordRefusal(error):
                services.refusals.record_failure(node, error, self._layers.written)
            case effects.ScheduleRetry():
                node.cached_revision = NO_REVISION
                self._layers.dirty_since_s = time.monotonic()
            case effects.ReportLoss(loss):
                self.losses = (*self.losses, loss)
            case effects.ReportAbandoned():
                services.abandoned.add(node.inode, node.shown_path)
            case effects.LogDiscard(reason):
                log.error("mount_changes_discarded", path=node.shown_path, reason=reason)
            case effects.LogLostBytes():
                log.error("mount_bytes_lost", path=node.shown_path, size=self._layers.written)
            case _:
                raise AssertionError(f"unknown effect: {effect!r}")

    def _forget_calls(self) -> None:
        self._services.handover.calls.forget([self.journal.commit_key])

    def _restore(self, saved: Savepoint) -> None:
        """Return the layers to their state before a truncation."""
        layers = self._layers
        later = layers.base
        if revision_of(later) != revision_of(saved.base):
            layers.base = saved.base
            layers.follow_access(later)
            self._reader.file = None
        layers.dirty = saved.ranges
        layers.queued_attributes = saved.new
        layers.mtime_ns = saved.mtime_ns
        if not layers.is_dirty:
            layers.dirty_since_s = 0.0
        self._node.kernel_revision = NO_REVISION

    # --- continuing from a committed revision ---------------------------------------------------------------

    def _adopt_commit(self, effect: effects.AdoptCommit) -> None:
        layers = self._layers
        node = self._node
        done = effect.done
        file = None
        if done.is_alone:
            if effect.overwrites is not None:
                file = self._reader_file_after(effect.overwrites, done.status)
            layers.keep_ctime(done.status)
        layers.release_frozen(effect.sent_attributes)

        # The kernel has seen the writes, so its pages and its size stay valid if nobody else has changed the file
        # (`is_alone`). `DIRTY_REVISION` means that it has the attributes of the file with the uncommitted changes.
        before = revision_of(layers.base)
        after = revision_of(done.status) if done.is_alone else NO_REVISION
        node.cached_revision = after if node.cached_revision == before else NO_REVISION
        node.kernel_revision = after if node.kernel_revision in (before, DIRTY_REVISION) else NO_REVISION
        self._set_base(done.status, file)
        self.journal.end_commit()

    def _reader_file_after(self, ranges: DirtyRanges, status: FileStatus) -> DfsFile | None:
        """Return a reader of the revision `status` that reuses the cached locations outside the committed `ranges`.

        Return None if those locations are not of the base, or if the file may have changed in other ways too.
        """
        reader = self._reader
        if reader.file is None or revision_of(reader.file.status) != revision_of(self._layers.base):
            return None
        if reader.is_growing or reader.newest_revision > status.version:
            return None
        spans = changed_spans(ranges)
        return self._services.client.core.download.successor(reader.file, self._node.path, status, spans)

    def _adopt_part(self, effect: effects.AdoptPart) -> None:
        ranges = self._layers.dirty
        if effect.has_truncation:
            ranges.forget_truncation()
        self.journal.replace(ranges)
        self._set_base(effect.status)
        self.journal.end_commit()  # one record sets the base and ends the replay of the calls

    def _adopt_appends(self, effect: effects.AdoptAppends) -> None:
        layers = self._layers
        status = effect.status
        if effect.is_record:
            self._node.last_record = LastRecord(revision_of(status), self._base.tail_serial, layers.mtime_ns)
        elif status.size == layers.base.size + layers.appended.sending_size:  # no other client has appended
            layers.keep_ctime(status)
        layers.appended.drop_sent()
        layers.dirty_since_s = time.monotonic() if layers.is_dirty else 0.0
        self._node.kernel_revision = NO_REVISION  # other clients may have appended too
        self._set_base(status)
        self.journal.end_commit(keeps_appends=True)

    def _set_base(self, status: FileStatus, file: DfsFile | None = None) -> None:
        self._node.committed_revision = revision_of(status)  # before any thread can see the file as clean
        self._reader.file = file
        self._layers.set_base(status)
