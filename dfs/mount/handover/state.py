"""The records from which a daemon restores the nodes, open handles, lock owners and dirty data of its predecessor.

The record kinds and the structs are a compatibility surface: a running mount is upgraded by handing them to a daemon of
a later release. Fields may only be appended, and unused ones keep their positions.
"""

import os
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from operator import attrgetter
from typing import Final, NamedTuple

import msgspec

from dfs.client.rpc.cluster_identity import ClusterIdentity
from dfs.mount.access_key import OwnerMap
from dfs.mount.buffers.dirty_ranges import RUN_OVERHEAD, DirtyRanges
from dfs.mount.fuse import protocol as k
from dfs.mount.handover.calls import COMMIT, CallJournal
from dfs.mount.handover.records import Record, Records, make_memory
from dfs.mount.layout import Layout
from dfs.net.grants import KeyGrant
from dfs.net.lock_ranges import Lock, LockKey
from dfs.net.messages import Delegation
from dfs.net.parts import FileLock, FileStatus, Kind, NewAttributes
from dfs.rules.checksum import Buffer
from dfs.rules.ids import new_session_id

# Record kinds; 1, 2, 13 and 24 belong to the call journal. The key is a node ID or a handle.
MOUNT: Final = 3
NODE: Final = 4  # extra: the kernel's lookup count
HANDLE: Final = 5  # extra: the request that opened it
STATE: Final = 6  # of an open file; extra: changes with a lower sequence number are committed
WRITTEN: Final = 7  # extra: the offset
CUT: Final = 8  # a truncation; extra: the new size; it has a body if it removed no byte of the base
WHOLE: Final = 9  # all dirty ranges; replaces the earlier changes
APPENDED: Final = 10  # extra: the request
SENDING: Final = 11  # extra: changes with a lower sequence number are being committed
LOCKS: Final = 14  # the mount's lock holder ID
ABSENT: Final = 15  # a long-lived negative dentry of the directory `key`
LOCK_OWNER: Final = 16  # an owner that has locked through the handle `key`
REFUSAL: Final = 17  # a request of the thread `key` that failed with ESTALE; extra: the request that ended its retry
DELEGATION: Final = 18  # the key is its number
HELD_LOCKS: Final = 19  # the locks on one file that are not delegated
DEFERRED_UNLOCK: Final = 20  # an unlock that waits for a commit of the node `key`
OWED_UNLOCKS: Final = 21  # the unlocks that have not reached the masters
LEASE: Final = 22  # the ID under which the mount reports its open files
QUEUED: Final = 25  # a deferred change (dfs.mount.write_back.queue); the key is its index
QUEUE_END: Final = 26  # extra: the index of the next deferred change
DELEGATE: Final = 27  # the ID of the mount's directory delegations
REJECTIONS: Final = 28  # the deferred changes that the masters have rejected
DEVICE_NUMBER: Final = 29  # of the mounted file system
CLUSTER_IDENTITY: Final = 30  # as in `GetMasterStatusReply`
ABANDONED_FILE: Final = 31  # the key is its inode; extra: the request that has reported it
WAITING_COPY: Final = 32  # data that neither the trash nor the local disk has taken (dfs.mount.commit.copies)
STALE_PATH: Final = 33  # a refusal of the thread `key` (dfs.mount.handlers.stale_paths); extra: the node
_CHANGES: Final = (WRITTEN, CUT, WHOLE, APPENDED, SENDING)

RELEASED_FEATURES: Final = 0x985054E069  # the FUSE features of a mount whose release did not record them
RUN_SIZE: Final = 64 * 1024  # spare bytes in a record, so that small sequential writes can extend it
WASTE_MAX: Final = 4 * 1024 * 1024  # a file's records are compacted beyond this plus twice its dirty bytes

_encode: Final = msgspec.msgpack.Encoder().encode


class MountNote(msgspec.Struct, array_like=True):
    """What the mount has learned from the cluster, and the features negotiated with the kernel."""

    root: FileStatus
    chunk_size: int
    # Earlier releases did not record them. Only a kernel with HAS_RESEND allows a handover, and it has the others too.
    features: int = RELEASED_FEATURES
    has_inodes: bool = False  # always written as true, for release 0.7.0, which otherwise addresses files by path
    owners: OwnerMap | None = None  # for a mount with an access key
    is_append_only: bool = False  # the access key has the write right nowhere
    is_hard: bool = False
    grants: tuple[KeyGrant, ...] = ()  # of the access key; release 0.7.0 recorded none


class Orphan(msgspec.Struct, array_like=True):
    """The type of an unused field."""

    status: FileStatus
    located: bytes


class NodeNote(msgspec.Struct, array_like=True):
    """The persistent fields of `dfs.mount.cache.nodes.Node`. `parent` is a node ID, or 0."""

    parent: int
    name: str
    kind: Kind
    inode: int
    salt: int
    place: str = ""  # unused
    seen: tuple[str, tuple[int, ...]] | None = None  # unused
    aliases: tuple[tuple[int, str], ...] = ()
    path: str = ""  # of a stale node or a node in a snapshot
    copy_inode: int = 0  # unused
    orphan: Orphan | None = None  # unused


class HandleNote(msgspec.Struct, array_like=True):
    """An open handle. Only a file has a `status`. `pages`, `number` and `names` are unused."""

    node: int
    flags: int = 0
    status: FileStatus | None = None
    pages: tuple[tuple[int, str], ...] = ()
    number: int = -1
    names: tuple[str, ...] = ()
    writers: tuple[int, ...] | None = None  # as in `FileState`, at the time of the open
    is_stale: bool = False  # a restore has lost the revision that it used


class LockOwnerNote(msgspec.Struct, array_like=True):
    """The fields of `dfs.mount.handlers.lock_owners.Owner`."""

    inode: int
    owner: int
    is_flock: bool


class DelegationNote(msgspec.Struct, array_like=True):
    """A lock delegation, and the `locks` that are held under it (dfs.mount.remote.delegations)."""

    delegate: bytes
    delegation: Delegation
    locks: tuple[Lock, ...] = ()
    returned: tuple[Lock, ...] | None = None  # the locks at the time when the mount began to return it
    unlocks: tuple[FileLock, ...] = ()  # since then
    has_dirty_data: bool = False  # data that was written under a lock may have outlived the last unlock
    sessions: tuple[int, ...] = ()  # of the processes that have locked; earlier releases did not record them
    has_double_tokens: bool = False  # always written as true, for release 0.7.0


class HeldLocksNote(msgspec.Struct, array_like=True):
    """The locks on one file that the masters have granted to `holder`, and the sessions that have taken them."""

    key: LockKey
    holder: bytes
    sessions: tuple[int, ...]
    locks: tuple[Lock, ...]


class FileState(msgspec.Struct, array_like=True):
    """The persistent fields of an open file (`Commit.state`). `is_deleted`, `located` and `pack` are unused."""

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
    pack: tuple[int, int] | None = None
    is_late: bool = False
    is_guarded: bool = False
    writers: tuple[int, ...] | None = None  # their sessions; earlier releases did not record them
    tail_serial: int = 0
    uncertain: tuple[int, int] | None = None  # the revision before an append whose outcome the masters cannot tell
    clears_set_ids: bool = False  # the writes must not be stored while the file is setuid or setgid
    empty_version: int = 0
    is_uncertain: bool = True  # earlier releases did not record it
    has_failed: bool = False
    own_version: int = 0  # the last revision of a rewrite, which began when the writers created or emptied the file
    is_overtaken: bool = False
    truncated: Layout | None = None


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


class HandoverState:
    """The handover state. Thread-safe. Recovered records are read during startup, and most kinds only once."""

    def __init__(self, fd: int | None = None, *, is_outdated: bool = False, is_unmounted: bool = False) -> None:
        """`fd` is the shared memory that the supervisor holds. Without it, the state ends with this process.

        `is_outdated` means that it is a copy, and that a later daemon may have stored some of its changes.
        `is_unmounted` means that this daemon only sends the changes that are left after an unmount.
        """
        self.is_outdated, self.is_unmounted = is_outdated, is_unmounted
        memory = make_memory() if fd is None else fd
        self.records = Records(memory)
        if fd is None:
            os.close(memory)
        found = sorted(self.records.found, key=attrgetter("number"))
        self.records.found = []
        self._found: defaultdict[int, list[Record]] = defaultdict(list)
        for record in found:
            self._found[record.kind].append(record)
        queue_end = max((record.extra for record in self._found[QUEUE_END]), default=0)
        self.calls = CallJournal(self.records, found, queue_end)
        self._lock_holder, self._lock_holder_at = b"", None if not self._found[LOCKS] else self._found[LOCKS][-1].slot
        self._owed_at: int | None = None
        self._mount_at: int | None = None
        self.appended = {record.extra for record in self._found[APPENDED]}  # WRITE requests that were applied

    def latest(self, kind: int) -> Iterator[Record]:
        """Yield the newest record of each key, and drop older ones that a crash has left."""
        latest: dict[int, Record] = {}
        for record in self._found.pop(kind, ()):
            if (older := latest.pop(record.key, None)) is not None:
                self.records.drop([older.slot])
            latest[record.key] = record
        return iter(latest.values())

    # --- the mount and its nodes ------------------------------------------------------------------------------

    def mount_info(self) -> MountNote | None:
        """Return what the previous daemon recorded about the mount, or None in the first daemon."""
        for record in self.latest(MOUNT):
            self._mount_at = record.slot
            return _decode_mount(record.body)
        return None

    def save_mount_info(self, info: MountNote) -> None:
        """Record the mount's description. The latest record counts."""
        self._mount_at = self.replace(self._mount_at, MOUNT, 0, info)

    def device_number(self, current: str) -> str:
        """Return the recorded device number of the mount. If there is none yet, record `current`."""
        for record in self.latest(DEVICE_NUMBER):
            return bytes(record.body).decode()
        self.records.put(DEVICE_NUMBER, 0, 0, current.encode())
        return current

    def cluster_identity(self) -> ClusterIdentity:
        """Return the identity of the mounted cluster, which records itself once it is known. Call this once."""
        known = next((record.extra for record in self.latest(CLUSTER_IDENTITY)), 0)
        return ClusterIdentity(known, partial(self.records.put, CLUSTER_IDENTITY, 0))

    def lock_holder(self) -> bytes | None:
        """Return the lock holder ID of the previous daemon, if it had one."""
        return next((bytes(record.body) for record in self.latest(LOCKS)), None)

    def save_lock_holder(self, name: bytes) -> None:
        """Record the lock holder ID if it has changed."""
        if name != self._lock_holder:
            before, self._lock_holder = self._lock_holder_at, name
            self._lock_holder_at = self.records.put(LOCKS, 0, 0, name)
            if before is not None:
                self.records.drop([before])

    def lock_owners(self) -> Iterator[tuple[Record, LockOwnerNote]]:
        """Yield the lock owners of each handle."""
        return ((record, _decode_lock_owner(record.body)) for record in self._found[LOCK_OWNER])

    def save_lock_owner(self, handle: int, owner: LockOwnerNote) -> int:
        """Record that an owner locks through a handle; return the slot."""
        return self.records.put(LOCK_OWNER, handle, 0, _encode(owner))

    def held_locks(self) -> Iterator[tuple[Record, HeldLocksNote]]:
        """Yield the locks that are not delegated."""
        return ((record, _decode_held_locks(record.body)) for record in self.latest(HELD_LOCKS))

    def save_held_locks(self, number: int, note: HeldLocksNote, before: int | None) -> int:
        """Record the locks on a file, replacing the record in the slot `before`; return the new slot."""
        return self.replace(before, HELD_LOCKS, number, note)

    def deferred_unlocks(self) -> Iterator[tuple[Record, FileLock]]:
        """Yield the unlocks that wait for a commit."""
        return ((record, _decode_file_lock(record.body)) for record in self._found[DEFERRED_UNLOCK])

    def save_deferred_unlock(self, node: int, lock: FileLock, before: int | None) -> int:
        """Record an unlock that waits for a commit, replacing the record in the slot `before`; return the new slot."""
        return self.replace(before, DEFERRED_UNLOCK, node, lock)

    def owed_unlocks(self) -> list[FileLock]:
        """Return the unlocks that the previous daemon could not send."""
        for record in self.latest(OWED_UNLOCKS):
            self._owed_at = record.slot
            return _decode_file_locks(record.body)
        return []

    def save_owed_unlocks(self, locks: Sequence[FileLock]) -> None:
        """Record all unlocks that have not reached the masters. Not thread-safe."""
        self._owed_at = self.replace(self._owed_at, OWED_UNLOCKS, 0, locks)

    def lease_id(self) -> bytes:
        """Return the ID under which all daemons of this mount report its open files."""
        for record in self.latest(LEASE):
            return bytes(record.body)
        self.records.put(LEASE, 0, 0, new := bytes(new_session_id()))
        return new

    def replace(self, before: int | None, kind: int, key: int, value: object) -> int:
        """Record a value, replacing the record in the slot `before`; return the new slot."""
        slot = self.records.put(kind, key, 0, _encode(value))
        if before is not None:
            self.records.drop([before])
        return slot

    def delegations(self) -> Iterator[tuple[int, DelegationNote]]:
        """Yield the lock delegations with their slots."""
        return ((record.slot, _decode_delegation(record.body)) for record in self.latest(DELEGATION))

    def save_delegation(self, note: DelegationNote, before: int | None) -> int:
        """Record a delegation, replacing the record in the slot `before`; return the new slot."""
        return self.replace(before, DELEGATION, note.delegation.number, note)

    def nodes(self) -> Iterator[tuple[Record, NodeNote]]:
        """Yield the nodes that the kernel references."""
        return ((record, _decode_node(record.body)) for record in self.latest(NODE))

    def save_node(self, number: int, references: int, node: NodeNote, before: int | None = None) -> int:
        """Record a node, replacing the record in the slot `before`; return the new slot."""
        slot = self.records.put(NODE, number, references, _encode(node))
        if before is not None:
            self.records.drop([before])
        return slot

    def absent(self) -> Iterator[tuple[Record, str]]:
        """Yield the long-lived negative dentries."""
        return (
            (record, bytes(record.body).decode("utf-8", "surrogateescape")) for record in self._found.pop(ABSENT, ())
        )

    def save_absent(self, directory: int, name: str) -> int:
        """Record a long-lived negative dentry; return the slot."""
        return self.records.put(ABSENT, directory, 0, name.encode("utf-8", "surrogateescape"))

    # --- open files -------------------------------------------------------------------------------------------

    def refusals(self) -> Iterator[tuple[Record, int]]:
        """Yield the last request of each thread that failed with ESTALE."""
        return ((record, int.from_bytes(record.body, "little")) for record in self.latest(REFUSAL))

    def save_refusal(self, thread: int, request: int, ended_by: int) -> int:
        """Record that a request fails with ESTALE; return the slot."""
        return self.records.put(REFUSAL, thread, ended_by, request.to_bytes(8, "little"))

    def stale_paths(self) -> Iterator[tuple[Record, str]]:
        """Yield the last refusal of a stale path for each thread, with the name that it concerned."""
        return ((record, bytes(record.body).decode("utf-8", "surrogateescape")) for record in self.latest(STALE_PATH))

    def save_stale_path(self, thread: int, node: int, name: str) -> int:
        """Record that a request is refused because of a stale path; return the slot."""
        return self.records.put(STALE_PATH, thread, node, name.encode("utf-8", "surrogateescape"))

    def new_handle(self) -> int:
        """Return a file or directory handle that no daemon of this mount has used."""
        return self.records.next_sequence()

    def handles(self) -> Iterator[tuple[Record, HandleNote]]:
        """Yield the open files and directories."""
        return ((record, _decode_handle(record.body)) for record in self.latest(HANDLE))

    def save_handle(self, number: int, request: int, handle: HandleNote, before: int | None = None) -> int:
        """Record a handle, replacing the record in the slot `before`; return the new slot."""
        slot = self.records.put(HANDLE, number, request & ~k.RESENT, _encode(handle))
        if before is not None:
            self.records.drop([before])
        return slot

    def file(self, node: int, get_state: Callable[[], FileState]) -> FileJournal:
        """Return the journal for a file that is being opened."""
        return FileJournal(self.records, node, get_state)

    def files(self) -> dict[int, RecoveredFile]:
        """Return the open files that have a journal, by node ID."""
        states = {record.key: record for record in self.latest(STATE)}
        changes: defaultdict[int, list[Record]] = defaultdict(list)
        for record in sorted((r for kind in _CHANGES for r in self._found.pop(kind, ())), key=lambda r: r.number):
            state = states.get(record.key)
            if state is None or record.number < state.extra:
                self.records.drop([record.slot])  # it is committed
            else:
                changes[record.key].append(record)
        return {node: _replay(state, changes[node]) for node, state in states.items()}


def _replay(state: Record, records: list[Record]) -> RecoveredFile:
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


_decode_mount: Final = msgspec.msgpack.Decoder(MountNote).decode
_decode_node: Final = msgspec.msgpack.Decoder(NodeNote).decode
_decode_handle: Final = msgspec.msgpack.Decoder(HandleNote).decode
_decode_lock_owner: Final = msgspec.msgpack.Decoder(LockOwnerNote).decode
_decode_held_locks: Final = msgspec.msgpack.Decoder(HeldLocksNote).decode
_decode_file_lock: Final = msgspec.msgpack.Decoder(FileLock).decode
_decode_file_locks: Final = msgspec.msgpack.Decoder(list[FileLock]).decode
_decode_delegation: Final = msgspec.msgpack.Decoder(DelegationNote).decode
_decode_state: Final = msgspec.msgpack.Decoder(FileState).decode
