"""The handover state, in which each part of a daemon saves what its successor needs.

The methods come in pairs. `save_node` and the like record a value while the daemon runs, and `nodes` and the like
return what the previous daemon has left. Most `save_` methods return the slot of the new record. The caller keeps it,
either to drop the record, or to pass it as `before` to the next call, which then replaces the record.

A new record is always added before the old one is dropped, so a crash can leave both but never neither.
dfs.mount.handover.formats describes the records.
"""

import os
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from operator import attrgetter
from typing import Final

import msgspec

from dfs.client.rpc.cluster_identity import ClusterIdentity
from dfs.mount.fuse import protocol as k
from dfs.mount.handover.calls import CallJournal
from dfs.mount.handover.file_journal import CHANGE_KINDS, FileJournal, RecoveredFile, recover_files
from dfs.mount.handover.formats import (
    ABSENT,
    APPENDED,
    CLUSTER_IDENTITY,
    DEFERRED_UNLOCK,
    DELEGATION,
    DEVICE_NUMBER,
    HANDLE,
    HELD_LOCKS,
    LEASE,
    LOCK_OWNER,
    LOCKS,
    MOUNT,
    NODE,
    OWED_UNLOCKS,
    QUEUE_END,
    REFUSAL,
    STALE_PATH,
    STATE,
    DelegationNote,
    FileState,
    HandleNote,
    HeldLocksNote,
    LockOwnerNote,
    MountNote,
    NodeNote,
)
from dfs.mount.handover.records import Record, Records, make_memory
from dfs.net.parts import FileLock
from dfs.rules.ids import new_session_id

_NO_KEY: Final = 0  # for a kind of which there is one record
_REQUEST_ID_SIZE: Final = 8

_encode: Final = msgspec.msgpack.Encoder().encode
_decode_mount: Final = msgspec.msgpack.Decoder(MountNote).decode
_decode_node: Final = msgspec.msgpack.Decoder(NodeNote).decode
_decode_handle: Final = msgspec.msgpack.Decoder(HandleNote).decode
_decode_lock_owner: Final = msgspec.msgpack.Decoder(LockOwnerNote).decode
_decode_held_locks: Final = msgspec.msgpack.Decoder(HeldLocksNote).decode
_decode_file_lock: Final = msgspec.msgpack.Decoder(FileLock).decode
_decode_file_locks: Final = msgspec.msgpack.Decoder(list[FileLock]).decode
_decode_delegation: Final = msgspec.msgpack.Decoder(DelegationNote).decode


class HandoverState:
    """Typed access to the records of one mount. Thread-safe.

    The *recovered* records are those that earlier daemons have left. They are read during startup. A method that
    returns them also forgets them, so a second call returns nothing. The exceptions are `lock_owners` and
    `deferred_unlocks`, each of which two modules read.
    """

    def __init__(self, fd: int | None = None, *, is_outdated: bool = False, is_unmounted: bool = False) -> None:
        """`fd` is the shared memory that the supervisor holds. Without it, the state ends with this process.

        The two flags are only kept here for other modules. `is_unmounted` means that this daemon only sends the
        changes that are left after an unmount (dfs.mount.unsent). `is_outdated` is set only with it: the memory was
        loaded from a copy on disk, and another daemon may have stored some of the changes after that copy was made.
        """
        self.is_outdated = is_outdated
        self.is_unmounted = is_unmounted
        memory = make_memory() if fd is None else fd
        self.records = Records(memory)
        if fd is None:
            os.close(memory)  # the mapping keeps the memory

        found = sorted(self.records.found, key=attrgetter("number"))
        self.records.found = []
        self._recovered: defaultdict[int, list[Record]] = defaultdict(list)  # by kind, oldest first
        for record in found:
            self._recovered[record.kind].append(record)

        queue_end = max((record.extra for record in self._recovered[QUEUE_END]), default=0)
        self.calls = CallJournal(self.records, found, queue_end)
        # The IDs of the WRITE requests whose data an earlier daemon has appended. The kernel may resend them.
        self.appended = {record.extra for record in self._recovered[APPENDED]}
        self._lock_holder = b""
        self._lock_holder_slot = self._recovered[LOCKS][-1].slot if self._recovered[LOCKS] else None
        self._owed_unlocks_slot: int | None = None
        self._mount_slot: int | None = None

    def latest(self, kind: int) -> Iterator[Record]:
        """Take the recovered records of a kind: the newest of each key. Drop older ones that a crash has left."""
        newest: dict[int, Record] = {}
        for record in self._recovered.pop(kind, ()):
            if (older := newest.pop(record.key, None)) is not None:
                self.records.drop([older.slot])
            newest[record.key] = record
        return iter(newest.values())

    def _single(self, kind: int) -> Record | None:
        """Take the recovered record of a kind that has no key."""
        return next(self.latest(kind), None)

    def replace(self, before: int | None, kind: int, key: int, value: object) -> int:
        """Record a value, replacing the record in the slot `before`; return the new slot."""
        slot = self.records.put(kind, key, 0, _encode(value))
        if before is not None:
            self.records.drop([before])
        return slot

    # --- the mount --------------------------------------------------------------------------------------------

    def mount_info(self) -> MountNote | None:
        """Return what the previous daemon recorded about the mount, or None in the first daemon."""
        record = self._single(MOUNT)
        if record is None:
            return None
        self._mount_slot = record.slot
        return _decode_mount(record.body)

    def save_mount_info(self, info: MountNote) -> None:
        self._mount_slot = self.replace(self._mount_slot, MOUNT, _NO_KEY, info)

    def device_number(self, current: str) -> str:
        """Return the recorded device number of the mount. If there is none yet, record `current`."""
        if (record := self._single(DEVICE_NUMBER)) is not None:
            return bytes(record.body).decode()
        self.records.put(DEVICE_NUMBER, _NO_KEY, body=current.encode())
        return current

    def cluster_identity(self) -> ClusterIdentity:
        """Return the cluster's identity. If it is not known yet, it is recorded once it is learned. Call this once."""
        record = self._single(CLUSTER_IDENTITY)
        known = 0 if record is None else record.extra
        return ClusterIdentity(known, partial(self.records.put, CLUSTER_IDENTITY, _NO_KEY))

    def lease_id(self) -> bytes:
        """Return the ID under which all daemons of this mount report its open files."""
        if (record := self._single(LEASE)) is not None:
            return bytes(record.body)
        lease_id = bytes(new_session_id())
        self.records.put(LEASE, _NO_KEY, body=lease_id)
        return lease_id

    # --- locks ------------------------------------------------------------------------------------------------

    def lock_holder(self) -> bytes | None:
        """Return the lock holder ID of the previous daemon, if it had one."""
        record = self._single(LOCKS)
        return None if record is None else bytes(record.body)

    def save_lock_holder(self, name: bytes) -> None:
        """Record the lock holder ID if it has changed."""
        if name == self._lock_holder:
            return
        before = self._lock_holder_slot
        self._lock_holder = name
        self._lock_holder_slot = self.records.put(LOCKS, _NO_KEY, body=name)
        if before is not None:
            self.records.drop([before])

    def lock_owners(self) -> Iterator[tuple[Record, LockOwnerNote]]:
        """Yield the lock owners of each handle."""
        return ((record, _decode_lock_owner(record.body)) for record in self._recovered[LOCK_OWNER])

    def save_lock_owner(self, handle: int, owner: LockOwnerNote) -> int:
        """Record that an owner locks through a handle."""
        return self.records.put(LOCK_OWNER, handle, body=_encode(owner))

    def held_locks(self) -> Iterator[tuple[Record, HeldLocksNote]]:
        """Yield the locks that are not delegated."""
        return ((record, _decode_held_locks(record.body)) for record in self.latest(HELD_LOCKS))

    def save_held_locks(self, number: int, note: HeldLocksNote, before: int | None) -> int:
        """Record the locks on one file that are not delegated."""
        return self.replace(before, HELD_LOCKS, number, note)

    def deferred_unlocks(self) -> Iterator[tuple[Record, FileLock]]:
        """Yield the unlocks that wait for a commit."""
        return ((record, _decode_file_lock(record.body)) for record in self._recovered[DEFERRED_UNLOCK])

    def save_deferred_unlock(self, node: int, lock: FileLock, before: int | None) -> int:
        return self.replace(before, DEFERRED_UNLOCK, node, lock)

    def owed_unlocks(self) -> list[FileLock]:
        """Return the unlocks that the previous daemon could not send."""
        record = self._single(OWED_UNLOCKS)
        if record is None:
            return []
        self._owed_unlocks_slot = record.slot
        return _decode_file_locks(record.body)

    def save_owed_unlocks(self, locks: Sequence[FileLock]) -> None:
        """Record all unlocks that have not reached the masters. Not thread-safe."""
        self._owed_unlocks_slot = self.replace(self._owed_unlocks_slot, OWED_UNLOCKS, _NO_KEY, locks)

    def delegations(self) -> Iterator[tuple[int, DelegationNote]]:
        """Yield the lock delegations with their slots."""
        return ((record.slot, _decode_delegation(record.body)) for record in self.latest(DELEGATION))

    def save_delegation(self, note: DelegationNote, before: int | None) -> int:
        return self.replace(before, DELEGATION, note.delegation.number, note)

    # --- nodes and names --------------------------------------------------------------------------------------

    def nodes(self) -> Iterator[tuple[Record, NodeNote]]:
        """Yield the nodes that the kernel references."""
        return ((record, _decode_node(record.body)) for record in self.latest(NODE))

    def save_node(self, number: int, references: int, node: NodeNote, before: int | None = None) -> int:
        """Record a node, with the kernel's lookup count `references`."""
        slot = self.records.put(NODE, number, references, _encode(node))
        if before is not None:
            self.records.drop([before])
        return slot

    def absent(self) -> Iterator[tuple[Record, str]]:
        """Yield the long-lived negative dentries."""
        return ((record, _name_in(record)) for record in self._recovered.pop(ABSENT, ()))

    def save_absent(self, directory: int, name: str) -> int:
        return self.records.put(ABSENT, directory, body=name.encode("utf-8", "surrogateescape"))

    # --- requests that failed with ESTALE ---------------------------------------------------------------------

    def refusals(self) -> Iterator[tuple[Record, int]]:
        """Yield the last request of each thread that failed with ESTALE."""
        return ((record, int.from_bytes(record.body, "little")) for record in self.latest(REFUSAL))

    def save_refusal(self, thread: int, request: int, ended_by: int) -> int:
        """Record that a request fails with ESTALE. `ended_by` is explained in dfs.mount.handlers.retry_table."""
        return self.records.put(REFUSAL, thread, ended_by, request.to_bytes(_REQUEST_ID_SIZE, "little"))

    def stale_paths(self) -> Iterator[tuple[Record, str]]:
        """Yield the last refusal of a stale path for each thread, with the name that it concerned."""
        return ((record, _name_in(record)) for record in self.latest(STALE_PATH))

    def save_stale_path(self, thread: int, node: int, name: str) -> int:
        return self.records.put(STALE_PATH, thread, node, name.encode("utf-8", "surrogateescape"))

    # --- open files -------------------------------------------------------------------------------------------

    def new_handle(self) -> int:
        """Return a file or directory handle that no daemon of this mount has used."""
        return self.records.next_sequence()

    def handles(self) -> Iterator[tuple[Record, HandleNote]]:
        """Yield the open files and directories."""
        return ((record, _decode_handle(record.body)) for record in self.latest(HANDLE))

    def save_handle(self, number: int, request: int, handle: HandleNote, before: int | None = None) -> int:
        """Record a handle, and the ID of the request that opened it, without the bit that marks a resent request."""
        slot = self.records.put(HANDLE, number, request & ~k.RESENT, _encode(handle))
        if before is not None:
            self.records.drop([before])
        return slot

    def file(self, node: int, get_state: Callable[[], FileState]) -> FileJournal:
        """Return the journal for a file that is being opened."""
        return FileJournal(self.records, node, get_state)

    def files(self) -> dict[int, RecoveredFile]:
        """Return the open files that have a journal, by node ID."""
        states = self.latest(STATE)
        changes: list[Record] = []
        for kind in CHANGE_KINDS:
            changes += self._recovered.pop(kind, ())
        return recover_files(self.records, states, changes)


def _name_in(record: Record) -> str:
    return bytes(record.body).decode("utf-8", "surrogateescape")
