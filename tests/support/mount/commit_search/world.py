"""One open file with its real `Content`, `Commit` and `Performer`, and the checks that follow each action."""

from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final

from msgspec.structs import replace

from dfs import errors
from dfs.mount.buffers.dirty_ranges import DirtyRanges
from dfs.mount.buffers.layers import NOTHING_NEW
from dfs.mount.commit import machine
from dfs.mount.commit.handover_record import record_of
from dfs.mount.commit.state import Phase, State
from dfs.mount.data import writing
from dfs.mount.data.content import Content
from dfs.mount.handover.file_journal import RecoveredFile
from dfs.mount.handover.formats import STATE
from dfs.mount.handover.records import Record
from dfs.mount.status import revision_of
from dfs.net.parts import FileStatus
from tests.support.mount.commit_search.choices import Choices, Fault, require
from tests.support.mount.commit_search.cluster import Calls, Cluster, Crash, status_of
from tests.support.mount.commit_search.oracle import UNTRACKED, Oracle
from tests.support.mount.commit_search.services import Node, Saved, services_of
from tests.support.mount.commit_search.snapshots import (
    Buffers,
    Snapshot,
    essential,
    rename_bytes,
    with_ranks,
    without_time,
)

_FAR_FUTURE_NS: Final = 2**63
_STATE_RECORD: Final = Record(slot=0, kind=STATE, key=0, number=0, extra=0, body=memoryview(b""))


class World:
    """`load` puts it into a state, `perform` runs one action, and `snapshot` returns the resulting state."""

    def __init__(self, *, size_max: int, holds_lock: bool, may_restart: bool) -> None:
        self.size_max = size_max
        self.holds_lock = holds_lock
        self._may_restart = may_restart
        self.is_loading = False
        self._services = services_of(self)

    def opened(self, size: int) -> Snapshot:
        """Return the state in which a writer has just opened a stored file."""
        base = status_of(1, size)
        self._open(base)
        return Snapshot(
            state=State(),
            buffers=Buffers.of(self.layers),
            has_writer=True,
            is_sending=False,
            saved=None,
            unanswered=None,
            content=UNTRACKED * size,
            revision=base.version,
            owed=(),
        )

    def _open(self, base: FileStatus) -> None:
        self._services.failed.clear()
        node: Any = Node()
        self.content = Content(self._services, node, base, asked_s=0.0)
        self.content.user_count = 1
        self.commit = self.content.get_commit()
        self.layers = self.content.layers

    def load(self, snapshot: Snapshot, choices: Choices) -> None:
        self.choices = choices
        self.oracle = Oracle(snapshot.owed)
        self.cluster = Cluster(
            snapshot.content,
            snapshot.revision,
            size_max=self.size_max,
            calls=Calls(snapshot.unanswered),
            choices=choices,
            oracle=self.oracle,
        )
        self.saved: Saved | None = snapshot.saved
        self.has_writer = snapshot.has_writer
        self.is_sending = snapshot.is_sending
        self._open(snapshot.buffers.base)
        snapshot.buffers.copy_to(self.layers)
        self.is_loading = True
        self.report(machine.Resumed(snapshot.state))
        self.is_loading = False

        # These last for one action.
        self.is_quota_full = False
        self.has_pod_left = False
        self.is_released = False
        self._is_abandoned = False
        self._is_logged = False

    def snapshot(self) -> Snapshot:
        owed, renaming = rename_bytes(tuple(self.oracle.owed))
        saved = self.saved
        if saved is not None and self._may_restart:
            saved = Saved(essential(saved.state, saved.base), saved.base, without_time(saved.new))
        elif saved is not None:  # only `_check_retry` reads it
            saved = Saved(State(), saved.base, NOTHING_NEW)
        snapshot = Snapshot(
            state=essential(self.commit.state, self.layers.base),
            buffers=Buffers.of(self.layers, renaming),
            has_writer=self.has_writer,
            is_sending=self.is_sending,
            saved=saved,
            unanswered=self.cluster.calls.unanswered,
            content=self.cluster.content.translate(renaming),
            revision=self.cluster.revision,
            owed=owed,
        )
        return with_ranks(snapshot)

    # --- one action -----------------------------------------------------------------------------------------

    def perform(self, action: Callable[[World], None]) -> None:
        """Run an action, and check the contract. An error for the program is a regular result."""
        was_stale = self.content.is_stale
        try:
            action(self)
        except errors.DfsError:
            pass
        except Crash:
            self._check_bytes()  # the next daemon does not know which errors this one has ordered
            self.restart(is_outdated=False)
        if self.cluster.has_received_data or not self.layers.is_in_flight:
            self.is_sending = False

        if was_stale:
            require(self.content.is_stale, "a stale file has become usable again")
            require(not self.cluster.has_received_data, "a stale file has sent data")
        self._check_bytes()
        self._check_retry()

    def _check_bytes(self) -> None:
        layers = self.layers
        buffered = bytes(layers.appended.data) + _data_of(layers.dirty)
        if layers.frozen is not None:
            buffered += _data_of(layers.frozen)
        has_error = bool(self.commit.losses) or self.content.is_stale
        is_reported = self._is_abandoned or self._is_logged or (self.has_writer and has_error)
        self.oracle.check(
            stored=self.cluster.content, buffered=buffered, is_dirty=layers.has_writes, is_reported=is_reported
        )

    def _check_retry(self) -> None:
        """Check that this daemon and the next one would commit the changes without a request from a program."""
        layers = self.layers
        is_listed = bool(self._services.failed)
        require(is_listed == self.commit.state.needs_retry, "the list of failed commits disagrees with the phase")
        if not layers.has_writes:
            return
        require(not self.content.is_stale, "a stale file keeps changes that it can never send")
        require(layers.dirty_since_s or self.is_sending, "no commit is scheduled for the changes")
        saved_base = None if self.saved is None else revision_of(self.saved.base)
        require(saved_base == revision_of(layers.base), "the next daemon would apply the changes to another base")

    # --- for the actions ------------------------------------------------------------------------------------

    def report(self, event: machine.Event) -> None:
        with self.layers.lock:
            self.commit.report(event)

    def write(self, offset: int) -> None:
        value = self.oracle.new_value()
        writing.write(self.content, offset, memoryview(value))
        self.oracle.written(value, offset)

    def restart(self, *, is_outdated: bool) -> None:
        """Continue in a new daemon, as `OpenFiles.restore` does. `is_outdated`: from a copy of the handover state."""
        old_layers = self.layers
        was_stale = self.content.is_stale
        self.is_sending = False
        self.cluster.has_crashed = False
        self._open(old_layers.base)
        if was_stale:
            self.content.resume_stale()
            return
        if self.saved is None:
            return
        state, base, new = self.saved
        record = record_of(state, old_layers, writers=(), tail_serial=0)
        found = RecoveredFile(
            state=replace(record, status=base, new=new, has_failed=state.phase is Phase.FAILED),
            frozen=old_layers.frozen,
            dirty=old_layers.dirty if old_layers.has_ranges else DirtyRanges(base.size),
            appended=bytes(old_layers.appended.data),
            sending_size=old_layers.appended.sending_size,
            records=[_STATE_RECORD],
        )
        self._services.handover.is_outdated = is_outdated
        self.content.resume(found)

    # --- for the services -----------------------------------------------------------------------------------

    def copy(self, label: str, ranges: DirtyRanges) -> str:
        """Save a copy, and return its path."""
        faults = [Fault.COPY_FAILS]
        write_needs_commit = bool(self.layers.appended.data) or self.layers.ahead is not None
        if self.has_writer and not write_needs_commit:  # that would wait for the end of the copy
            faults.append(Fault.WRITE_DURING_COPY)
        fault = self.choices.choose(*faults)
        if fault is Fault.COPY_FAILS:
            raise errors.DiskFull("there is no room for the copy")
        if fault is Fault.WRITE_DURING_COPY:
            with suppress(errors.DfsError):
                self.write(offset=0)
        self.oracle.copied += _data_of(ranges)
        is_of_departed_pod = label == "superseded" and ranges is not self.layers.frozen
        if is_of_departed_pod or label.startswith("uncertain"):
            self._is_logged = True  # if no writer is left, only the log reports these copies
        return f"/trash/{label}"

    def last_pod_start_ns(self) -> int:
        return 0 if self.choices.choose(Fault.NO_OTHER_POD) else _FAR_FUTURE_NS

    def record_abandonment(self) -> None:
        self._is_abandoned = True

    def cancel_rewrite(self) -> None:
        is_partly_stored = any(byte.value in self.cluster.content for byte in self.oracle.owed)
        require(not is_partly_stored, "a rewrite is cancelled although it has replaced the old content")
        self.oracle.may_drop = True


def _data_of(ranges: DirtyRanges) -> bytes:
    return b"".join([run for _, run in ranges.runs()])
