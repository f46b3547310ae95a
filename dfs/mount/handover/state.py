"""What the next server of a folder has to know of this one: which files and directories the kernel refers to, which are
open, and what programs have written that the masters do not know yet.

Each server begins with what the one before it has noted; the first one finds nothing.
"""

from __future__ import annotations

import os
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from operator import attrgetter
from typing import Final, NamedTuple

import msgspec

from dfs.checksum import Buffer
from dfs.mount import protocol as k
from dfs.mount.dirty_ranges import DirtyRanges
from dfs.mount.handover.calls import COMMIT, CallJournal
from dfs.mount.handover.records import Record, Records, make_memory
from dfs.mount.truncation import Layout
from dfs.net.parts import FileStatus, Kind, NewAttributes

# Kinds of records; those of the calls are 1 and 2. The key is a node, or the number of a handle.
FOLDER: Final = 3
NODE: Final = 4  # extra: how often the kernel refers to it
HANDLE: Final = 5  # extra: the request that opened it
STATE: Final = 6  # of an open file with changes; extra: all changes that were noted before this number are committed
WRITTEN: Final = 7  # extra: the offset
CUT: Final = 8  # extra: the new size
WHOLE: Final = 9  # in the place of all changes before it
APPENDED: Final = 10  # extra: the request
SENDING: Final = 11  # extra: what was noted before this number is being committed
LOCKS: Final = 14  # the name of who has the locks of this folder
ABSENT: Final = 15  # a name that the kernel keeps as absent from a directory
LOCK_OWNER: Final = 16  # an owner that has locked through the handle `key`
_CHANGES: Final = (WRITTEN, CUT, WHOLE, APPENDED, SENDING)

RUN_SIZE: Final = 64 * 1024  # bytes of room for what is written bit by bit
WASTE_MAX: Final = 4 * 1024 * 1024  # bytes noted of a file that were written over since, beyond as many as are left

_encode: Final = msgspec.msgpack.Encoder().encode


class FolderNote(msgspec.Struct, array_like=True):
    """What the first daemon learned from the cluster, and the features negotiated with the kernel."""

    root: FileStatus
    chunk_size: int
    # Earlier releases did not record them. Only a kernel with HAS_RESEND allows a handover, and it has the others too.
    features: int = k.WANTED.value
    has_inodes: bool = False  # the cluster accepts inode paths


class Orphan(msgspec.Struct, array_like=True):
    """A deleted open file that a daemon of an earlier release held in memory. `located`: an encoded `LocateReply`."""

    status: FileStatus
    located: bytes


class NodeNote(msgspec.Struct, array_like=True):
    """The persistent fields of `dfs.mount.nodes.Node`. `parent` is a node ID, or 0."""

    parent: int
    name: str
    kind: Kind
    inode: int
    salt: int
    place: str = ""  # written by earlier releases: the path to which another client has moved it
    seen: tuple[str, tuple[int, ...]] | None = None
    aliases: tuple[tuple[int, str], ...] = ()
    path: str = ""  # of a twin or a node in a snapshot
    copy_inode: int = 0
    orphan: Orphan | None = None


class HandleNote(msgspec.Struct, array_like=True):
    """`status` is that of a file, None for a directory, of which `pages` are known. `names`: of its page `number`,
    which was told last."""

    node: int
    flags: int = 0
    status: FileStatus | None = None
    pages: tuple[tuple[int, str], ...] = ()
    number: int = -1
    names: tuple[str, ...] = ()


class LockOwnerNote(msgspec.Struct, array_like=True):
    """The fields of `dfs.mount.lock_owners.Owner`."""

    inode: int
    owner: int
    is_flock: bool


class FileState(msgspec.Struct, array_like=True):
    """The persistent fields of `dfs.mount.content.Content`. Only earlier releases set `is_deleted` and `located`."""

    status: FileStatus
    new: NewAttributes
    mtime_us: int
    is_deleted: bool = False
    located: bytes = b""
    record: tuple[bytes, int] | None = None
    tried_size: int = 0
    emptied: Layout | None = None
    is_cut_refused: bool = False
    mtime_rest_ns: int = 0


class RecoveredFile(NamedTuple):
    """An open file as the previous daemon left it. See `dfs.mount.content` for the layers."""

    state: FileState
    frozen: DirtyRanges | None
    dirty: DirtyRanges
    appended: bytes
    replayed_size: int  # bytes of `appended` that were being committed
    records: list[Record]


class FileJournal:
    """What is noted of one open file while it has changes. The caller locks. `tell` returns its present state."""

    def __init__(self, records: Records, node: int, get_state: Callable[[], FileState]) -> None:
        self._records = records
        self._node = node
        self._get_state = get_state
        self._state: int | None = None  # the place of its record, as all below
        self._settled = 0
        self._changes: list[int] = []
        self._size = 0  # bytes noted in them
        self._run_end = -1  # where the bytes of the last one end in the file, if they may go on there
        self._sending: list[int] = []  # changes that are being committed,
        self._mark = 0  # and the number that ends them
        self._has_whole = False  # whether those that came later were noted anew
        self._answered: list[int] = []  # lines that were appended, whose programs may still wait for an answer

    def resume(self, records: Iterable[Record]) -> None:
        """Go on from the records of an earlier server."""
        for record in records:
            if record.kind == STATE:
                self._state, self._settled = record.place, record.extra
            elif record.kind == SENDING:
                self._mark, self._sending = record.extra, [*self._changes, record.place]
                self._changes, self._size, self._has_whole = [], 0, False
            else:
                self._has_whole |= record.kind == WHOLE
                self._changes.append(record.place)
                self._size += len(record.body)

    def save_state(self) -> None:
        """Note the state of the file, which must be done before its first change."""
        if self._state is None and not self._mark:
            self._settled = self._records.mark()
        before, self._state = (
            self._state,
            self._records.put(STATE, self._node, self._settled, _encode(self._get_state())),
        )
        if before is not None:
            self._records.drop([before])

    def refresh_state(self) -> None:
        """Note what others have made of the file, if its state is noted: the next changes are made upon that."""
        if self._state is not None:
            self.save_state()

    def write(self, offset: int, data: Buffer, changes: DirtyRanges) -> None:
        """Note bytes that were written; `changes` has them already."""
        if offset == self._run_end and self._records.extend(self._changes[-1], data):
            self._size += len(data)
        else:
            self._add(WRITTEN, offset, data, RUN_SIZE if offset == self._run_end and len(data) < RUN_SIZE else 0)
        self._run_end = offset + len(data)
        if self._size > 2 * changes.written + WASTE_MAX:
            self.replace(changes)

    def truncate(self, size: int) -> None:
        self._add(CUT, size)

    def append(self, request: int, data: Buffer) -> None:
        self._add(APPENDED, request, data)

    def _add(self, kind: int, extra: int, data: Buffer = b"", room: int = 0) -> None:
        if self._state is None:
            self.save_state()
        self._run_end = -1
        self._changes.append(self._records.put(kind, self._node, extra, data, room=room))
        self._size += len(data)

    def replace(self, changes: DirtyRanges) -> None:
        """Note all changes anew, but for those that are being committed."""
        if self._state is None:
            self.save_state()
        runs = changes.runs()
        head = _encode((changes.kept, changes.size, [(start, len(run)) for start, run in runs]))
        place = self._records.put(0, self._node, len(head), head, room=changes.written)
        for _, run in runs:
            self._records.extend(place, run)
        self._records.set_kind(place, WHOLE)
        before, self._changes, self._size, self._run_end = self._changes, [place], changes.written, -1
        self._has_whole = True
        self._records.drop(before)

    # --- committing -----------------------------------------------------------------------------------------

    def begin_commit(self) -> None:
        """Note that all changes so far are being committed."""
        if self._state is None:
            self.save_state()
        self._mark, self._run_end = self._records.mark(), -1
        self._sending, self._changes = [*self._changes, self._records.put(SENDING, self._node, self._mark)], []
        self._size, self._has_whole = 0, False

    @property
    def commit_key(self) -> int:
        """The key of the calls that the present commit makes."""
        return self._mark | COMMIT

    def abort_commit(self, changes: DirtyRanges | None = None) -> None:
        """Note that the commit failed: its changes wait as before, and are `changes` with those that came later."""
        if not self._mark:
            return
        if changes is not None and self._has_whole:  # it would stand in the place of what was being committed, too
            self.replace(changes)
            self._records.drop(self._sending)
            self._sending = []
        else:
            self._records.drop([self._sending.pop()])
        self._changes, self._sending, self._mark, self._run_end = [*self._sending, *self._changes], [], 0, -1

    def end_commit(self, *, keeps_appends: bool = False) -> None:
        """Note that the commit has happened. `keeps_appends`: it must still be known which lines were appended."""
        self._settled = max(self._mark, self._settled)
        self.save_state()
        sent, self._sending, self._mark = self._sending, [], 0
        self._records.drop(self._answered if keeps_appends else sent)
        if keeps_appends:
            self._answered = sent

    def close(self) -> None:
        """Forget the file."""
        places = [self._state] if self._state is not None else []
        self._records.drop([*places, *self._sending, *self._changes, *self._answered])
        self._state, self._sending, self._changes, self._answered, self._mark = None, [], [], [], 0


class HandoverState:
    """Thread-safe, but for what is found, which is asked for once, before anything else."""

    def __init__(self, fd: int | None = None) -> None:
        """`fd`: of the memory that outlives this process; without it nothing does."""
        memory = make_memory() if fd is None else fd
        self.records = Records(memory)
        if fd is None:
            os.close(memory)
        found = sorted(self.records.found, key=attrgetter("number"))
        self.records.found = []
        self.calls = CallJournal(self.records, found)
        self._found: defaultdict[int, list[Record]] = defaultdict(list)
        for record in found:
            self._found[record.kind].append(record)
        self._lock_holder, self._lock_holder_at = b"", None if not self._found[LOCKS] else self._found[LOCKS][-1].place
        self.appended = {record.extra for record in self._found[APPENDED]}  # requests whose lines were taken

    def _latest(self, kind: int) -> Iterator[Record]:
        """Yield the last record of each key; others were being replaced."""
        latest: dict[int, Record] = {}
        for record in self._found.pop(kind, ()):
            if (older := latest.pop(record.key, None)) is not None:
                self.records.drop([older.place])
            latest[record.key] = record
        return iter(latest.values())

    # --- the folder and its nodes -----------------------------------------------------------------------------

    def mount_info(self) -> FolderNote | None:
        """Return what the previous daemon recorded about the mount, or None in the first daemon."""
        return next((_decode_folder(record.body) for record in self._latest(FOLDER)), None)

    def save_mount_info(self, info: FolderNote) -> None:
        """Record the mount's description. The latest record counts."""
        self.records.put(FOLDER, 0, 0, _encode(info))

    def lock_holder(self) -> bytes | None:
        """Return the name under which an earlier server has taken locks."""
        return next((bytes(record.body) for record in self._latest(LOCKS)), None)

    def save_lock_holder(self, name: bytes) -> None:
        """Note the name under which locks are taken, when it is another one."""
        if name != self._lock_holder:
            before, self._lock_holder = self._lock_holder_at, name
            self._lock_holder_at = self.records.put(LOCKS, 0, 0, name)
            if before is not None:
                self.records.drop([before])

    def lock_owners(self) -> Iterator[tuple[Record, LockOwnerNote]]:
        """Yield the lock owners of each handle."""
        return ((record, _decode_lock_owner(record.body)) for record in self._found.pop(LOCK_OWNER, ()))

    def save_lock_owner(self, handle: int, owner: LockOwnerNote) -> int:
        """Record that an owner locks through a handle; return the place."""
        return self.records.put(LOCK_OWNER, handle, 0, _encode(owner))

    def nodes(self) -> Iterator[tuple[Record, NodeNote]]:
        """Yield the nodes that the kernel refers to."""
        return ((record, _decode_node(record.body)) for record in self._latest(NODE))

    def save_node(self, number: int, references: int, node: NodeNote, before: int | None = None) -> int:
        """Note a node, in the place of an earlier record; return the place."""
        place = self.records.put(NODE, number, references, _encode(node))
        if before is not None:
            self.records.drop([before])
        return place

    def absent(self) -> Iterator[tuple[Record, str]]:
        """Yield the names that the kernel keeps as absent."""
        return (
            (record, bytes(record.body).decode("utf-8", "surrogateescape")) for record in self._found.pop(ABSENT, ())
        )

    def save_absent(self, directory: int, name: str) -> int:
        """Note that the kernel keeps a name of a directory as absent; return the place."""
        return self.records.put(ABSENT, directory, 0, name.encode("utf-8", "surrogateescape"))

    # --- open files -------------------------------------------------------------------------------------------

    def new_handle(self) -> int:
        """Return a file or directory handle that no daemon of this mount has used."""
        return self.records.mark()

    def handles(self) -> Iterator[tuple[Record, HandleNote]]:
        """Yield the open files and directories."""
        return ((record, _decode_handle(record.body)) for record in self._latest(HANDLE))

    def save_handle(self, number: int, request: int, handle: HandleNote, before: int | None = None) -> int:
        """Note a handle, in the place of an earlier record; return the place."""
        place = self.records.put(HANDLE, number, request & ~k.RESENT, _encode(handle))
        if before is not None:
            self.records.drop([before])
        return place

    def file(self, node: int, get_state: Callable[[], FileState]) -> FileJournal:
        """Return the notes of a file that is opened."""
        return FileJournal(self.records, node, get_state)

    def files(self) -> dict[int, RecoveredFile]:
        """Return the open files with changes, by node."""
        states = {record.key: record for record in self._latest(STATE)}
        changes: defaultdict[int, list[Record]] = defaultdict(list)
        for record in sorted((r for kind in _CHANGES for r in self._found.pop(kind, ())), key=lambda r: r.number):
            state = states.get(record.key)
            if state is None or record.number < state.extra:
                self.records.drop([record.place])  # it is committed
            else:
                changes[record.key].append(record)
        return {node: _found_file(state, changes[node]) for node, state in states.items()}


def _found_file(state: Record, records: list[Record]) -> RecoveredFile:
    """Return a file as its records tell it, which are in order."""
    known = _decode_state(state.body)
    changes, sending = DirtyRanges(known.status.size), None
    appended, appended_first = bytearray(), 0
    for record in records:
        if record.kind == SENDING:
            appended_first = len(appended)
            if changes.is_dirty:
                sending, changes = changes, DirtyRanges(changes.size)
        elif record.kind == WRITTEN:
            changes.write(record.extra, record.body)
        elif record.kind == CUT:
            changes.truncate(record.extra)
        elif record.kind == APPENDED and known.is_deleted:  # the masters place it no more
            changes.write(changes.size, record.body)
        elif record.kind == APPENDED:
            appended += record.body
        else:
            appended.clear()
            changes = _whole(DirtyRanges(known.status.size if sending is None else sending.size), record)
    return RecoveredFile(known, sending, changes, bytes(appended), appended_first, [state, *records])


def _whole(changes: DirtyRanges, record: Record) -> DirtyRanges:
    """Return all changes that a record tells."""
    kept, size, runs = msgspec.msgpack.decode(record.body[: record.extra])
    changes.truncate(kept)
    changes.truncate(size)
    at = record.extra
    for start, length in runs:
        changes.write(start, record.body[at : at + length])
        at += length
    return changes


_decode_folder: Final = msgspec.msgpack.Decoder(FolderNote).decode
_decode_node: Final = msgspec.msgpack.Decoder(NodeNote).decode
_decode_handle: Final = msgspec.msgpack.Decoder(HandleNote).decode
_decode_lock_owner: Final = msgspec.msgpack.Decoder(LockOwnerNote).decode
_decode_state: Final = msgspec.msgpack.Decoder(FileState).decode
