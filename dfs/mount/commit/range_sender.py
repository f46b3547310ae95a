"""Commits the frozen ranges of one open file, and reports the result to its state machine.

The calls to the masters are recorded in the call journal (dfs.mount.handover.calls). If one gets no reply, the next
attempt, or the next daemon, *replays* them under the same IDs, so that none takes effect twice. They carry the fencing
token of the writers' locks. dfs.mount.commit defines the terms.
"""

import time
from collections.abc import Callable

from dfs.mount.buffers.layers import Layers
from dfs.mount.cache.nodes import Node
from dfs.mount.commit import machine, rules
from dfs.mount.commit.base_revision import BaseRevision
from dfs.mount.commit.changes import Changes, Committed
from dfs.mount.commit.outcome import Yielding
from dfs.mount.commit.performer import Performer
from dfs.mount.commit.services import Services
from dfs.mount.remote.drafts import drafting
from dfs.mount.remote.fencing import changing
from dfs.net.parts import NewAttributes
from dfs.runtime.log import get_logger

log = get_logger(__name__)


class RangeSender:
    """A part of one `Commit`, which calls it for one attempt at a time, and passes it `Commit.yielding`."""

    def __init__(
        self,
        services: Services,
        node: Node,
        layers: Layers,
        *,
        base: BaseRevision,
        performer: Performer,
        yielding: Callable[[], Yielding | None],
    ) -> None:
        self._services = services
        self._client = services.client
        self._calls = services.handover.calls
        self._node = node
        self._layers = layers
        self._base = base
        self._performer = performer
        self._yielding = yielding

    def send(self, access: NewAttributes | None) -> None:
        """Commit the frozen ranges with the queued attributes and `access`, a chmod or the like, or raise."""
        with self._calls.recording(self._performer.journal.commit_key), changing(self._performer.scope):
            self._send_recorded(access)

    def _send_recorded(self, access: NewAttributes | None) -> None:
        layers = self._layers
        asked_s = time.monotonic()
        with layers.lock:
            is_replay = bool(self._calls.pending)  # its calls may predate some queued attributes, so those stay queued
            sent_attributes = None if is_replay else layers.queued_attributes
            changes = rules.changes_to_send(self._performer.state, layers, access, self._yielding())
        done = self._store(changes)
        stored = machine.RangesStored(
            ranges=changes.ranges, done=done, sent_attributes=sent_attributes, last_call=self._calls.last_success
        )
        with layers.lock:
            self._performer.report(stored)
            # The result becomes the base, unless it is a truncation that must be committed again with later data.
            is_new_base = self._performer.state.history.stored_truncation is None
        if is_new_base:
            self._services.nodes.cache_change(self._node, done.status, asked_s)
        if access is not None:
            self._node.acls = dict(done.status.xattrs)
            layers.show_stored_ctime()

    def _store(self, changes: Changes) -> Committed:
        """Commit ranges, or save a copy of them if they are superseded. Report a failure, and raise it."""
        is_guarded = False  # whether the writers hold a lock, and so have a fencing token
        try:
            is_guarded = bool(self._client.delegations.fence())
            self._base.require_records_not_lost()
            with drafting(changes.ranges.draft):
                done = self._services.committer.apply(self._node.path, changes, self._services.chunk_size)
            if done.is_superseded:
                saved_as = self._base.save_copy("superseded", changes.ranges, done.status.path)
                log.error("mount_changes_superseded", path=done.status.path, saved_as=saved_as)
        except BaseException as error:
            self._report_failure(error, is_guarded=is_guarded)
            raise
        return done

    def _report_failure(self, error: BaseException, *, is_guarded: bool) -> None:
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
            self._performer.report(failure)
