"""The journal of an open file's uncommitted changes, and its replay by the next daemon."""

from collections.abc import Callable, Iterable
from typing import Final, NamedTuple

import msgspec

from dfs.mount.buffers.dirty_ranges import RUN_OVERHEAD, DirtyRanges
from dfs.mount.handover.calls import COMMIT
from dfs.mount.handover.formats import APPENDED, CUT, SENDING, STATE, WHOLE, WRITTEN, FileState
from dfs.mount.handover.records import Record, Records
from dfs.rules.checksum import Buffer

CHANGE_KINDS: Final = (WRITTEN, CUT, WHOLE, APPENDED, SENDING)
RUN_SIZE: Final = 64 * 1024  # spare bytes in a record, so that small sequential writes can extend it
WASTE_MAX: Final = 4 * 1024 * 1024  # a file's records are compacted beyond this plus twice its dirty bytes

_encode: Final = msgspec.msgpack.Encoder().encode
_decode_state: Final = msgspec.msgpack.Decoder(FileState).decode


class RecoveredFile(NamedTuple):
    """An open file as the previous daemon left it. See `dfs.mount.buffers.layers`."""

    state: FileState
    frozen: DirtyRanges | None
    dirty: DirtyRanges
    appended: bytes
    replayed_size: int  # bytes of `appended` that were being committed
    records: list[Record]


class FileJournal:
    """The journal of one open file's uncommitted changes. Not thread-safe."""

    def __init__(self, records: Records, node: int, get_state: Callable[[], FileState]) -> None:
        self._records = records
        self._node = node
        self._get_state = get_state
        self._state: int | None = None  # this and the lists below hold slots
        self._committed_below = 0
        self._changes: list[int] = []
        self._size = 0  # bytes in `_changes`
        self._run_end = -1  # the file offset at which a write can extend the last record
        self._committing: list[int] = []  # changes that are being committed
        self._commit_sequence = 0  # the sequence number that separates them from later ones
        self._has_whole = False  # `_changes` has a WHOLE record
        self._answered: list[int] = []  # committed appends, whose WRITE requests the kernel may still resend

    def resume(self, records: Iterable[Record]) -> None:
        """Continue from the records of the previous daemon."""
        for record in records:
            if record.kind == STATE:
                self._state, self._committed_below = record.slot, record.extra
            elif record.kind == SENDING:
                self._commit_sequence, self._committing = record.extra, [*self._changes, record.slot]
                self._changes, self._size, self._has_whole = [], 0, False
            else:
                self._has_whole |= record.kind == WHOLE
                self._changes.append(record.slot)
                self._size += len(record.body)

    def save_state(self) -> None:
        """Record the file's state. This must precede its first change."""
        if self._state is None and not self._commit_sequence:
            self._committed_below = self._records.next_sequence()
        before, self._state = (
            self._state,
            self._records.put(STATE, self._node, self._committed_below, _encode(self._get_state())),
        )
        if before is not None:
            self._records.drop([before])

    def refresh_state(self) -> None:
        """Update the recorded state, if there is one, after another client has changed the base revision."""
        if self._state is not None:
            self.save_state()

    def write(self, offset: int, data: Buffer, changes: DirtyRanges) -> None:
        """Record a write that has already been applied to `changes`."""
        if offset == self._run_end and self._records.extend(self._changes[-1], data):
            self._size += len(data)
        else:
            self._add(WRITTEN, offset, data, RUN_SIZE if offset == self._run_end and len(data) < RUN_SIZE else 0)
        self._run_end = offset + len(data)
        has_too_many = RUN_OVERHEAD * len(self._changes) > 2 * changes.memory_size + WASTE_MAX  # tiny overwrites
        if has_too_many or self._size > 2 * changes.written + WASTE_MAX:
            self.replace(changes)

    def truncate(self, size: int, *, keeps_base: bool = False) -> None:
        """Record a truncation. With `keeps_base`, it must not shorten a base that grows before the replay."""
        self._add(CUT, size, b"+" if keeps_base else b"")

    def append(self, request: int, data: Buffer) -> None:
        self._add(APPENDED, request, data)

    def _add(self, kind: int, extra: int, data: Buffer = b"", room: int = 0) -> None:
        if self._state is None:
            self.save_state()
        self._run_end = -1
        self._changes.append(self._records.put(kind, self._node, extra, data, room=room))
        self._size += len(data)

    def replace(self, changes: DirtyRanges) -> None:
        """Replace the recorded changes by one record, except for those that are being committed."""
        if self._state is None:
            self.save_state()
        runs = changes.runs()
        head = _encode((changes.kept, changes.size, [(start, len(run)) for start, run in runs], changes.base_size))
        slot = self._records.put(0, self._node, len(head), head, room=changes.written)
        for _, run in runs:
            self._records.extend(slot, run)
        self._records.set_kind(slot, WHOLE)
        before, self._changes, self._size, self._run_end = self._changes, [slot], changes.written, -1
        self._has_whole = True
        self._records.drop(before)

    # --- committing -----------------------------------------------------------------------------------------

    def begin_commit(self) -> None:
        """Record that all changes so far are being committed."""
        if self._state is None:
            self.save_state()
        self._commit_sequence, self._run_end = self._records.next_sequence(), -1
        self._committing, self._changes = (
            [*self._changes, self._records.put(SENDING, self._node, self._commit_sequence)],
            [],
        )
        self._size, self._has_whole = 0, False

    @property
    def commit_key(self) -> int:
        """The key under which the calls of the current commit are journaled."""
        return self._commit_sequence | COMMIT

    def abort_commit(self, changes: DirtyRanges | None = None) -> None:
        """Record that the commit failed. `changes` are its ranges, merged with the later ones."""
        if not self._commit_sequence:
            return
        if changes is not None and self._has_whole:  # that record would hide the failed commit's changes
            self.replace(changes)
            self._records.drop(self._committing)
            self._committing = []
        else:
            self._records.drop([self._committing.pop()])
        self._changes, self._committing, self._commit_sequence, self._run_end = (
            [*self._committing, *self._changes],
            [],
            0,
            -1,
        )

    def end_commit(self, *, keeps_appends: bool = False) -> None:
        """Record that the commit succeeded. `keeps_appends`: keep its records, to recognize a resent WRITE."""
        self._committed_below = max(self._commit_sequence, self._committed_below)
        self.save_state()
        sent, self._committing, self._commit_sequence = self._committing, [], 0
        self._records.drop(self._answered if keeps_appends else sent)
        if keeps_appends:
            self._answered = sent

    def close(self) -> None:
        """Drop all records of the file."""
        slots = [self._state] if self._state is not None else []
        self._records.drop([*slots, *self._committing, *self._changes, *self._answered])
        self._state, self._committing, self._changes, self._answered, self._commit_sequence = None, [], [], [], 0


def replay(state: Record, records: list[Record]) -> RecoveredFile:
    """Replay the ordered records of a file."""
    known = _decode_state(state.body)
    changes, frozen = DirtyRanges(known.status.size), None
    appended, replayed_size = bytearray(), 0
    for record in records:
        if record.kind == SENDING:
            replayed_size = len(appended)
            if changes.is_dirty:
                frozen, changes = changes, DirtyRanges(changes.size)
        elif record.kind == WRITTEN:
            changes.write(record.extra, record.body)
        elif record.kind == CUT and record.body and record.extra < changes.kept:
            base_size = changes.base_size
            changes.rebase(record.extra)
            changes.truncate(record.extra)
            changes.rebase(base_size)
        elif record.kind == CUT:
            changes.truncate(record.extra)
        elif record.kind == APPENDED:
            appended += record.body
        else:
            appended.clear()
            changes = _whole(known.status.size if frozen is None else frozen.size, record)
    return RecoveredFile(known, frozen, changes, bytes(appended), replayed_size, [state, *records])


def _whole(base_size: int, record: Record) -> DirtyRanges:
    """Return the changes of a WHOLE record on top of a base, whose size may have changed since it was written."""
    kept, size, runs, *recorded = msgspec.msgpack.decode(record.body[: record.extra])
    changes = DirtyRanges(recorded[0] if recorded else base_size)  # earlier releases did not record the size
    changes.truncate(kept)
    changes.truncate(size)
    at = record.extra
    for start, length in runs:
        changes.write(start, record.body[at : at + length])
        at += length
    changes.rebase(base_size)
    return changes
