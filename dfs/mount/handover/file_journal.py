"""The journal of an open file's uncommitted changes, and its replay by the next daemon.

A file with changes has one STATE record, which describes its *base*: the committed revision to which the changes apply.
Each write, append and truncation since then has a record too. When these grow much larger than the dirty data, one
WHOLE record replaces them. All records have sequence numbers, which give their order.

A commit adds a SENDING record, which separates the changes that it sends from later ones. If it succeeds, a new STATE
record marks those changes as committed in one step, so a daemon that dies while it drops them leaves nothing to be
applied twice. dfs.mount.handover.formats describes the records.
"""

from collections import defaultdict
from collections.abc import Callable, Iterable
from operator import attrgetter
from typing import Final, NamedTuple

import msgspec

from dfs.mount.buffers.dirty_ranges import RUN_OVERHEAD, DirtyRanges
from dfs.mount.handover.calls import COMMIT
from dfs.mount.handover.formats import APPENDED, CUT, SENDING, STATE, WHOLE, WRITTEN, FileState
from dfs.mount.handover.records import FREE, Record, Records
from dfs.rules.checksum import Buffer

CHANGE_KINDS: Final = (WRITTEN, CUT, WHOLE, APPENDED, SENDING)
RUN_SIZE: Final = 64 * 1024  # spare bytes in a record, so that small sequential writes can extend it
WASTE_MAX: Final = 4 * 1024 * 1024  # a file's records are compacted beyond this plus twice its dirty bytes
_KEEPS_BASE: Final = b"+"  # the body of a CUT record that removed no byte of the base
_NO_RUN: Final = -1  # the value of `_run_end` if the last record is not a write that can be extended

_encode: Final = msgspec.msgpack.Encoder().encode
_decode_state: Final = msgspec.msgpack.Decoder(FileState).decode


class RecoveredFile(NamedTuple):
    """An open file as the previous daemon left it. See `dfs.mount.buffers.layers`."""

    state: FileState
    frozen: DirtyRanges | None  # the changes that a commit was sending, if there was one
    dirty: DirtyRanges  # the later changes, which apply on top of `frozen`
    appended: bytes  # the data of O_APPEND writes, for which the masters choose the offset
    sending_size: int  # bytes of `appended` that were being committed
    records: list[Record]  # for `FileJournal.resume`


class FileJournal:
    """The journal of one open file's uncommitted changes. Not thread-safe."""

    def __init__(self, records: Records, node: int, get_state: Callable[[], FileState]) -> None:
        self._records = records
        self._node = node
        self._get_state = get_state
        self._state_slot: int | None = None
        self._committed_below = 0  # changes with a lower sequence number are committed

        # The changes that no commit has taken yet
        self._change_slots: list[int] = []
        self._changes_size = 0  # the bytes in their records
        self._has_whole_record = False
        self._run_end = _NO_RUN  # the file offset at which a write can extend the last record

        # The commit in progress
        self._commit_slots: list[int] = []  # its changes, and then its SENDING record
        self._commit_sequence = 0  # separates its changes from later ones; 0 if there is no commit

        self._kept_append_slots: list[int] = []  # of the last committed appends; see `end_commit`

    def resume(self, records: Iterable[Record]) -> None:
        """Continue from the records of the previous daemon."""
        for record in records:
            if record.kind == STATE:
                self._state_slot = record.slot
                self._committed_below = record.extra
            elif record.kind == SENDING:
                self._commit_sequence = record.extra
                self._move_changes_to_commit(record.slot)
            else:
                if record.kind == WHOLE:
                    self._has_whole_record = True
                self._change_slots.append(record.slot)
                self._changes_size += len(record.body)

    def save_state(self) -> None:
        """Record the file's state. This must precede its first change."""
        old_slot = self._state_slot
        if old_slot is None and not self._commit_sequence:  # the journal starts here, so no older record counts
            self._committed_below = self._records.next_sequence()
        self._state_slot = self._records.put(STATE, self._node, self._committed_below, _encode(self._get_state()))
        if old_slot is not None:
            self._records.drop([old_slot])

    def refresh_state(self) -> None:
        """Update the recorded state, if there is one, after another client has changed the base revision."""
        if self._state_slot is not None:
            self.save_state()

    # --- changes --------------------------------------------------------------------------------------------

    def write(self, offset: int, data: Buffer, changes: DirtyRanges) -> None:
        """Record a write. `changes` are the file's dirty ranges, which already include it."""
        is_sequential = offset == self._run_end
        if is_sequential and self._records.extend(self._change_slots[-1], data):
            self._changes_size += len(data)
        else:
            room = RUN_SIZE if is_sequential and len(data) < RUN_SIZE else 0
            self._add(WRITTEN, offset, data, room)
        self._run_end = offset + len(data)
        # Overwrites leave obsolete records behind. Tiny ones waste more in their headers than in their data.
        has_too_many_records = RUN_OVERHEAD * len(self._change_slots) > 2 * changes.memory_size + WASTE_MAX
        if has_too_many_records or self._changes_size > 2 * changes.written + WASTE_MAX:
            self.replace(changes)

    def truncate(self, size: int, *, keeps_base: bool = False) -> None:
        """Record a truncation. `keeps_base` means that it removes no byte of the base; see `_replay_truncation`."""
        self._add(CUT, size, _KEEPS_BASE if keeps_base else b"")

    def append(self, request: int, data: Buffer) -> None:
        """Record the data that the WRITE request with the ID `request` appends."""
        self._add(APPENDED, request, data)

    def _add(self, kind: int, extra: int, data: Buffer = b"", room: int = 0) -> None:
        if self._state_slot is None:
            self.save_state()
        self._run_end = _NO_RUN
        self._change_slots.append(self._records.put(kind, self._node, extra, data, room=room))
        self._changes_size += len(data)

    def replace(self, changes: DirtyRanges) -> None:
        """Replace the recorded changes by one record, except for those that are being committed."""
        if self._state_slot is None:
            self.save_state()
        slot = _put_whole(self._records, self._node, changes)
        old_slots = self._change_slots
        self._change_slots = [slot]
        self._changes_size = changes.written
        self._has_whole_record = True
        self._run_end = _NO_RUN
        self._records.drop(old_slots)

    # --- committing -----------------------------------------------------------------------------------------

    def begin_commit(self) -> None:
        """Record that all changes so far are being committed."""
        if self._state_slot is None:
            self.save_state()
        self._commit_sequence = self._records.next_sequence()
        self._run_end = _NO_RUN
        sending_slot = self._records.put(SENDING, self._node, self._commit_sequence)
        self._move_changes_to_commit(sending_slot)

    def _move_changes_to_commit(self, sending_slot: int) -> None:
        self._commit_slots = [*self._change_slots, sending_slot]
        self._change_slots = []
        self._changes_size = 0
        self._has_whole_record = False

    @property
    def commit_key(self) -> int:
        """The key under which the calls of the current commit are journaled."""
        return self._commit_sequence | COMMIT

    def abort_commit(self, changes: DirtyRanges | None = None) -> None:
        """Record that the commit failed. `changes` are its ranges merged with the later ones, or None for appends."""
        if not self._commit_sequence:
            return
        if changes is not None and self._has_whole_record:
            # Without the SENDING record before it, that WHOLE record would replace the failed commit's changes too.
            self.replace(changes)
            self._records.drop(self._commit_slots)
        else:
            sending_slot = self._commit_slots.pop()
            self._records.drop([sending_slot])
            self._change_slots = [*self._commit_slots, *self._change_slots]
        self._commit_slots = []
        self._commit_sequence = 0
        self._run_end = _NO_RUN

    def end_commit(self, *, keeps_appends: bool = False) -> None:
        """Record that the commit succeeded.

        With `keeps_appends`, its records stay until the next such commit. They have the IDs of the WRITE requests, so
        a successor does not append the data again if the kernel resends one of them.
        """
        self._committed_below = max(self._commit_sequence, self._committed_below)
        self.save_state()
        committed_slots = self._commit_slots
        self._commit_slots = []
        self._commit_sequence = 0
        if keeps_appends:
            self._records.drop(self._kept_append_slots)
            self._kept_append_slots = committed_slots
        else:
            self._records.drop(committed_slots)

    def close(self) -> None:
        """Drop all records of the file."""
        state_slots = [] if self._state_slot is None else [self._state_slot]
        self._records.drop([*state_slots, *self._commit_slots, *self._change_slots, *self._kept_append_slots])
        self._state_slot = None
        self._commit_slots = []
        self._change_slots = []
        self._kept_append_slots = []
        self._commit_sequence = 0


# --- the replay ---------------------------------------------------------------------------------------------


def recover_files(records: Records, states: Iterable[Record], changes: Iterable[Record]) -> dict[int, RecoveredFile]:
    """Replay the journals of the previous daemon, and drop the committed changes. Return the files by node ID."""
    state_by_node = {state.key: state for state in states}
    uncommitted: defaultdict[int, list[Record]] = defaultdict(list)
    for change in sorted(changes, key=attrgetter("number")):
        state = state_by_node.get(change.key)
        is_committed = state is None or change.number < state.extra  # `extra` is the journal's `_committed_below`
        if is_committed:
            records.drop([change.slot])
        else:
            uncommitted[change.key].append(change)
    return {node: _replay(state, uncommitted[node]) for node, state in state_by_node.items()}


def _replay(state_record: Record, changes: list[Record]) -> RecoveredFile:
    """Replay the changes of one file, oldest first."""
    state = _decode_state(state_record.body)
    frozen: DirtyRanges | None = None
    dirty = DirtyRanges(state.status.size)
    appended = bytearray()
    sending_size = 0
    for record in changes:
        if record.kind == SENDING:
            sending_size = len(appended)
            if dirty.is_dirty:
                frozen = dirty
                dirty = DirtyRanges(frozen.size)
        elif record.kind == WRITTEN:
            dirty.write(record.extra, record.body)
        elif record.kind == CUT:
            _replay_truncation(dirty, record.extra, keeps_base=bool(record.body))
        elif record.kind == APPENDED:
            appended += record.body
        else:  # WHOLE, which replaces the earlier changes
            appended.clear()
            base_size = state.status.size if frozen is None else frozen.size
            dirty = _read_whole(record, base_size)
    return RecoveredFile(
        state=state,
        frozen=frozen,
        dirty=dirty,
        appended=bytes(appended),
        sending_size=sending_size,
        records=[state_record, *changes],
    )


def _replay_truncation(dirty: DirtyRanges, size: int, *, keeps_base: bool) -> None:
    """Apply a truncation, without removing what another client has since added to the base.

    For example, a program extends a file from 100 bytes to 300, and truncates it to 200. If the base has 500 bytes at
    the time of the replay, only the program's own data is cut.
    """
    if keeps_base and size < dirty.kept:  # `kept` bytes of the base are visible
        base_size = dirty.base_size
        dirty.rebase(size)  # as if the base ended there
        dirty.truncate(size)
        dirty.rebase(base_size)
    else:
        dirty.truncate(size)


# --- WHOLE records: an index of the sizes and the runs, followed by the data of the runs --------------------


def _put_whole(records: Records, node: int, changes: DirtyRanges) -> int:
    """Add a WHOLE record, which appears only once it is complete. Return its slot."""
    runs = changes.runs()
    spans = [(start, len(run)) for start, run in runs]
    index = _encode((changes.kept, changes.size, spans, changes.base_size))
    slot = records.put(FREE, node, len(index), index, room=changes.written)
    for _, run in runs:
        records.extend(slot, run)
    records.set_kind(slot, WHOLE)
    return slot


def _read_whole(record: Record, base_size: int) -> DirtyRanges:
    """Return the changes of a WHOLE record on top of a base, whose size may have changed since it was written."""
    index_size = record.extra
    kept, size, spans, *optional = msgspec.msgpack.decode(record.body[:index_size])
    recorded_base_size = optional[0] if optional else base_size  # earlier releases did not record it
    changes = DirtyRanges(recorded_base_size)
    changes.truncate(kept)  # hides the rest of the base
    changes.truncate(size)  # extends the file with zeros
    position = index_size
    for start, length in spans:
        changes.write(start, record.body[position : position + length])
        position += length
    changes.rebase(base_size)
    return changes
