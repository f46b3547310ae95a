"""Commits the O_APPEND data of one open file, as new extents or as a record."""

import time
from collections.abc import Callable
from contextlib import suppress
from typing import Final

from msgspec import structs

from dfs.errors import DfsError, LimitExceeded
from dfs.mount.buffers.dirty_ranges import DirtyRanges
from dfs.mount.buffers.layers import Layers
from dfs.mount.cache.nodes import Node
from dfs.mount.commit.appenders import LogFile
from dfs.mount.commit.base_revision import BaseRevision
from dfs.mount.commit.lost_revisions import lost_error
from dfs.mount.commit.outcome import is_changed
from dfs.mount.commit.services import Services
from dfs.mount.handover.calls import COMMIT
from dfs.mount.remote.fencing import Scope, changing
from dfs.mount.status import NO_REVISION, LastRecord, Revision, revision_of
from dfs.net.parts import TIME_NOW, FileStatus, NewAttributes
from dfs.runtime.log import get_logger

TOUCH_INTERVAL_S: Final = 1.0  # between mtime updates of a file that receives records

log = get_logger(__name__)


class AppendSender:
    """The caller holds `Commit.lock`. The callbacks run under the layers' lock."""

    def __init__(
        self,
        services: Services,
        node: Node,
        layers: Layers,
        base: BaseRevision,
        *,
        scope: Scope,
        on_success: Callable[[FileStatus], None],
        on_failure: Callable[[DfsError], None],
        on_loss: Callable[[DfsError], None],
    ) -> None:
        self._services, self._client, self._calls = services, services.client, services.handover.calls
        self._node, self._layers, self._journal, self._base, self._scope = node, layers, layers.journal, base, scope
        self._on_success, self._on_failure, self._on_loss = on_success, on_failure, on_loss
        self.uncertain: Revision | None = None  # as in `FileState`

    def send(self) -> None:
        """Commit the appended data exactly once. If the outcome cannot be determined, save a copy."""
        appended = self._layers.appended
        with self._layers.lock:
            if not appended.sending_size:
                appended.await_whole()
                if not appended.data:
                    return
                self._journal.begin_commit()
                appended.sending_size = len(appended.data)
            data = bytes(appended.data[: appended.sending_size])
        if self.uncertain is not None:
            self._settle_append(data, self.uncertain)
            self.send()
            return
        with self._calls.recording(self._journal.commit_key), changing(self._scope):
            self._append_once(data)

    def is_overtaken(self) -> bool:
        """Return whether another client has certainly changed the file since the base of the appended data."""
        appended, base = self._layers.appended, self._layers.base
        if not appended.data or (now := self._services.committer.facts(self._node.path, base).now) is None:
            return False
        # Sealing a tail changes the revision, but not the size.
        if now.size == base.size and (self._base.tail_serial or not is_changed(base, now)):
            return False
        if appended.record is not None:
            return not self._services.appenders.has_record(self._log_file(), *appended.record)
        return not appended.sending_size  # an unanswered append may itself be the change

    def _log_file(self) -> LogFile:
        base = self._layers.base
        return LogFile(self._node.path, base.inode, max(base.version, self._base.tail_serial))

    def _append_once(self, data: bytes) -> None:
        layers, node, asked_s = self._layers, self._node, time.monotonic()
        is_record = layers.appended.record is not None or (  # an unanswered call must be sent again as it was
            not self._calls.is_unanswered and self._services.appenders.is_log_append(layers.base, len(data))
        )
        try:
            status = self._append_record(data) if is_record else None
            if status is None:
                is_record = False
                self._base.require_records()
                status = self._services.committer.append_to(node.path, layers.base, data, layers.mtime_ns)
        except DfsError as error:
            with layers.lock:
                self._append_failed(error)
            raise
        with layers.lock:
            if is_record:
                node.last_record = LastRecord(revision_of(status), self._base.tail_serial, layers.mtime_ns)
            elif status.size == layers.base.size + len(data):
                layers.keep_ctime(status)
            layers.appended.drop_sent()
            layers.dirty_since_s = time.monotonic() if layers.is_dirty else 0.0
            node.kernel_revision = NO_REVISION  # other clients may have appended too
            self._on_success(status)
            self._journal.end_commit(keeps_appends=True)
        if is_record:
            self._touch()
        else:
            self._services.nodes.cache_change(node, status, asked_s)

    def _append_failed(self, error: DfsError) -> None:
        layers = self._layers
        self._on_failure(error)
        if self._calls.is_unanswered or layers.appended.record is not None:  # the next commit replays it
            return
        if error.may_have_happened:
            self.uncertain = revision_of(layers.base)
            self._journal.save_state()
        else:
            layers.appended.sending_size = 0
            self._journal.abort_commit()

    def _settle_append(self, data: bytes, before: Revision) -> None:
        """Let an uncertain append be sent again if the file is unchanged. Otherwise save a copy of its data.

        The masters have refused the call's session or key, so they cannot apply the earlier attempt any more.
        """
        layers, path = self._layers, self._node.shown_path
        label = f"uncertain-{self._journal.commit_key & ~COMMIT}"  # one revision can have several
        try:
            saved_as = None if self._base.has_revision(before) else self._base.save_copy(label, _ranges_of(data))
        except DfsError as error:
            with layers.lock:
                self._on_failure(error)
            raise
        with layers.lock:
            self.uncertain = None
            self._calls.forget([self._journal.commit_key])
            if saved_as is None:
                layers.appended.sending_size = 0
                self._journal.abort_commit()
                self._journal.save_state()
                return
            layers.appended.drop_sent()
            self._journal.end_commit(keeps_appends=True)
            layers.account()
            text = f"an append to {path!r} may be missing; the log names the copy of its data"
            self._on_loss(DfsError(text))
        log.error("mount_append_uncertain", path=path, saved_as=saved_as)

    def _append_record(self, data: bytes) -> FileStatus | None:
        """Append a record to the open tail, unless an earlier attempt has done so.

        Return None if nothing was stored because of a limit, such as that on the open tails of an access key.
        """
        layers, appenders = self._layers, self._services.appenders

        def save(identity: bytes, sequence: int) -> None:
            with layers.lock:
                layers.appended.record = identity, sequence
                self._journal.save_state()

        file = self._log_file()
        self._client.write_back.flush()  # records bypass the masters, and must not overtake earlier changes
        if self._base.is_rejected:
            raise lost_error(self._node.shown_path)
        if layers.appended.record is not None:
            self._base.require_kept()
            offset, serial = appenders.append_again(file, data, *layers.appended.record)
        else:
            try:
                offset, serial = appenders.append(file, data, save, self._base.require_kept)
            except DfsError as error:
                if error.may_have_happened:
                    raise
                layers.appended.record = None
                if not isinstance(error, LimitExceeded):
                    raise
                appenders.note_refusal()
                with layers.lock:
                    self._journal.save_state()  # or a successor would also send the record
                return None
        layers.appended.record, self._base.tail_serial = None, serial or self._base.tail_serial
        if offset is None:
            with suppress(DfsError):  # the record is stored, so this must not cause a retry
                return self._client.lookup(file.path)
        return structs.replace(layers.base, size=(layers.base.size if offset is None else offset) + len(data))

    def _touch(self) -> None:
        """Update the mtime of a file with an open tail, whose records the masters do not see. Rate-limited.

        An explicit time would seal the tail, so the masters use their own clock.
        """
        node, now_s = self._node, time.monotonic()
        if now_s - node.touched_s >= TOUCH_INTERVAL_S and self._layers.new.mtime_us is None:
            node.touched_s = now_s
            with suppress(DfsError), self._calls.unrecorded():  # the record is stored; sealing sets the mtime, too
                new = NewAttributes(mtime_us=TIME_NOW)
                self._client.set_attributes(node.path, new, follow_symlinks=False, inode=self._layers.base.inode)


def _ranges_of(data: bytes) -> DirtyRanges:
    ranges = DirtyRanges(0)
    ranges.write(0, memoryview(data))
    return ranges
