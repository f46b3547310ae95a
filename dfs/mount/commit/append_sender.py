"""Commits the O_APPEND data of one open file exactly once.

The data is normally appended as new extents, with one call to the masters. If the file is used as a log, it goes as a
*record* directly to the chunk servers of the file's last chunk, its open *tail* (dfs.mount.commit.appenders).

Data is *frozen* from its first attempt until its outcome is known: it is the first `sending_size` bytes of the buffer.
A retry sends exactly these bytes under the same ID, and the cluster recognizes the repeat. If the masters have
forgotten the session of the first call, they cannot, and the append is *uncertain*.
"""

import time
from contextlib import suppress
from typing import Final

from msgspec import structs

from dfs.errors import DfsError, LimitExceeded
from dfs.mount.buffers.dirty_ranges import DirtyRanges
from dfs.mount.buffers.layers import Layers
from dfs.mount.cache.nodes import Node
from dfs.mount.commit import machine
from dfs.mount.commit.appenders import LogFile
from dfs.mount.commit.base_revision import BaseRevision
from dfs.mount.commit.lost_revisions import lost_error
from dfs.mount.commit.outcome import is_changed
from dfs.mount.commit.performer import Performer
from dfs.mount.commit.services import Services
from dfs.mount.handover.calls import COMMIT
from dfs.mount.remote.fencing import changing
from dfs.mount.status import Revision
from dfs.net.parts import TIME_NOW, FileStatus, NewAttributes
from dfs.runtime.log import get_logger

TOUCH_INTERVAL_S: Final = 1.0  # between mtime updates of a file that receives records

log = get_logger(__name__)


class AppendSender:
    """Sends the appends of one file, and reports each result to its state machine. `Commit` serializes the calls."""

    def __init__(
        self, services: Services, node: Node, layers: Layers, *, base: BaseRevision, performer: Performer
    ) -> None:
        self._services = services
        self._client = services.client
        self._calls = services.handover.calls
        self._node = node
        self._layers = layers
        self._base = base
        self._performer = performer

    def send(self) -> None:
        """Commit the frozen appends, or else all appended data. If the outcome cannot be determined, save a copy."""
        appended = self._layers.appended
        with self._layers.lock:
            if not appended.sending_size:
                appended.await_whole()
                if not appended.data:
                    return
                self._performer.report(machine.AppendsDue())  # freezes the data
            data = bytes(appended.data[: appended.sending_size])
        revision_before = self._performer.state.uncertain_append
        if revision_before is not None:
            self._settle_uncertain(data, revision_before)
            self.send()  # the data that is left
            return
        with self._calls.recording(self._performer.journal.commit_key), changing(self._performer.scope):
            self._append_once(data)

    def is_overtaken(self) -> bool:
        """Return whether another client has certainly changed the file since the base of the appended data."""
        appended = self._layers.appended
        base = self._layers.base
        if not appended.data:
            return False
        now = self._services.committer.facts(self._node.path, base).now
        if now is None:
            return False
        # Sealing a tail changes the revision, but not the size.
        if now.size == base.size and (self._base.tail_serial or not is_changed(base, now)):
            return False
        if appended.record is not None:  # an unanswered record may itself be the change
            return not self._services.appenders.has_record(self._log_file(), *appended.record)
        return not appended.sending_size  # an unanswered append may itself be the change

    def _append_once(self, data: bytes) -> None:
        layers = self._layers
        asked_s = time.monotonic()
        is_record = self._should_send_as_record(len(data))
        try:
            status = self._append_record(data) if is_record else None
            if status is None:
                is_record = False
                self._base.require_records_not_lost()
                status = self._services.committer.append_to(self._node.path, layers.base, data, layers.mtime_ns)
        except DfsError as error:
            with layers.lock:
                self._performer.report(machine.AppendsFailed(error=error, is_unanswered=self._calls.is_unanswered))
            raise
        with layers.lock:
            self._performer.report(machine.AppendsStored(status=status, is_record=is_record))
        if is_record:
            self._update_mtime()
        else:
            self._services.nodes.cache_change(self._node, status, asked_s)

    def _should_send_as_record(self, size: int) -> bool:
        """Choose the form of an append. An unanswered attempt must be sent again in the same form."""
        if self._layers.appended.record is not None:
            return True
        if self._calls.is_unanswered:
            return False
        return self._services.appenders.is_log_append(self._layers.base, size)

    def _settle_uncertain(self, data: bytes, revision_before: Revision) -> None:
        """Let an uncertain append be sent again if the file is unchanged. Otherwise save a copy of its data.

        The masters have refused the call's session or key, so they cannot apply the earlier attempt any more.
        """
        path = self._node.shown_path
        # One revision can have several such copies, so the name has the commit's number: its key without the flag bit.
        label = f"uncertain-{self._performer.journal.commit_key & ~COMMIT}"
        try:
            is_unchanged = self._base.has_revision(revision_before)
            saved_as = "" if is_unchanged else self._base.save_copy(label, _ranges_of(data))
        except DfsError as error:
            with self._layers.lock:
                self._performer.report(machine.Failed(error=error))
            raise
        if is_unchanged:
            with self._layers.lock:
                self._performer.report(machine.AppendRuledOut())
            return
        loss = DfsError(f"an append to {path!r} may be missing; the log names the copy of its data")
        with self._layers.lock:
            self._performer.report(machine.AppendSaved(loss))
        log.error("mount_append_uncertain", path=path, saved_as=saved_as)

    # --- records --------------------------------------------------------------------------------------------

    def _log_file(self) -> LogFile:
        base = self._layers.base
        return LogFile(self._node.path, base.inode, max(base.version, self._base.tail_serial))

    def _append_record(self, data: bytes) -> FileStatus | None:
        """Append a record to the open tail, unless an earlier attempt has done so. Return the file's status with it.

        Return None if nothing was stored because of a limit, such as that on the open tails of an access key.
        """
        layers = self._layers
        file = self._log_file()
        self._client.write_back.flush()  # records bypass the masters, and must not overtake earlier changes
        if self._base.is_rejected:
            raise lost_error(self._node.shown_path)
        if layers.appended.record is not None:
            self._base.require_not_lost()
            offset, serial = self._services.appenders.append_again(file, data, *layers.appended.record)
        elif (position := self._append_new_record(file, data)) is not None:
            offset, serial = position
        else:
            return None
        layers.appended.record = None
        if serial:
            self._base.tail_serial = serial
        if offset is None:  # an earlier attempt has stored it, at an unknown offset
            with suppress(DfsError):  # the record is stored, so the commit must not fail
                return self._client.lookup(file.path)
            offset = layers.base.size
        return structs.replace(layers.base, size=offset + len(data))

    def _append_new_record(self, file: LogFile, data: bytes) -> tuple[int | None, int] | None:
        """Return the offset of a new record and the serial number of its tail, or None if a limit refuses it."""
        layers = self._layers
        appenders = self._services.appenders
        try:
            return appenders.append(file, data, self._save_record_id, self._base.require_not_lost)
        except DfsError as error:
            if error.may_have_happened:
                raise
            layers.appended.record = None
            if not isinstance(error, LimitExceeded):
                raise
            appenders.note_refusal()
            with layers.lock:
                self._performer.journal.save_state()  # or the next daemon would send it as a record too
            return None

    def _save_record_id(self, identity: bytes, sequence: int) -> None:
        """Record the ID under which a record is about to be sent, so that a retry or a successor uses the same."""
        with self._layers.lock:
            self._layers.appended.record = identity, sequence
            self._performer.journal.save_state()

    def _update_mtime(self) -> None:
        """Update the mtime of a file with an open tail, whose records the masters do not see. Rate-limited.

        An explicit time would seal the tail, so the masters use their own clock.
        """
        node = self._node
        now_s = time.monotonic()
        if now_s - node.touched_s < TOUCH_INTERVAL_S or self._layers.queued_attributes.mtime_us is not None:
            return
        node.touched_s = now_s
        with suppress(DfsError), self._calls.unrecorded():  # the record is stored; sealing sets the mtime, too
            new = NewAttributes(mtime_us=TIME_NOW)
            self._client.set_attributes(node.path, new, follow_symlinks=False, inode=self._layers.base.inode)


def _ranges_of(data: bytes) -> DirtyRanges:
    ranges = DirtyRanges(0)
    ranges.write(0, memoryview(data))
    return ranges
