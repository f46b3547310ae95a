"""A crash-safe record store in shared memory, which outlives the daemon because the supervisor holds its descriptor.

Records live in slots of a few size classes, and a slot is identified by its byte offset. A record appears atomically
because its kind is written last; kind 0 marks a free slot.

The process can be killed between any two instructions, and `struct.pack_into` zeroes its target first. Fields that a
successor depends on are therefore updated by a single store: a slot's size class, which locates the next slot, and the
length and `extra` of an existing record.
"""

import mmap
import os
import resource
import struct
import threading
from collections.abc import Iterable
from typing import BinaryIO, Final, NamedTuple

from dfs.rules.checksum import Buffer
from dfs.system.syscalls import memfd_create

MEMORY_SIZE: Final = 64 * 1024**3  # address space; only pages that were written use memory
LIMIT_DIVISOR: Final = 4  # the memory takes at most this fraction of a limited address space (`ulimit -v`)
LARGE_SIZE: Final = 64 * 1024  # the memory of a dropped record of this size may be returned to the kernel
SIZE_CLASSES: Final = 74  # up to `MEMORY_SIZE`
SPARE_SIZE: Final = 128 * 1024 * 1024  # bytes of free large slots that stay resident, to avoid page faults
_HEADER: Final = struct.Struct("=BB6xQQQQ")  # kind, size class, length, key, sequence number, extra
_NUMBERS: Final = struct.Struct("=QQQQ")  # the fields after the size class
_NUMBERS_AT: Final = 8
_LENGTH_INDEX: Final = 1  # in 8-byte words from the start of the slot
_EXTRA_INDEX: Final = 4
_BODY_AT: Final = _HEADER.size
_SMALL_SIZE: Final = 1024  # the size classes of smaller records are precomputed


class Record(NamedTuple):
    """A recovered record. `number` is its sequence number. `body` is valid until the record is dropped."""

    slot: int
    kind: int
    key: int
    number: int
    extra: int
    body: memoryview


def make_memory() -> int:
    """Create the shared memory and return its descriptor."""
    fd = memfd_create("dfs-mount")
    limit, _ = resource.getrlimit(resource.RLIMIT_AS)
    size = MEMORY_SIZE if limit == resource.RLIM_INFINITY else min(MEMORY_SIZE, limit // LIMIT_DIVISOR)
    os.ftruncate(fd, size - size % mmap.PAGESIZE)
    return fd


def dump_memory(fd: int, file: BinaryIO) -> None:
    """Write the slots of a shared memory that no daemon is using, without their unused bytes."""
    with mmap.mmap(fd, 0, prot=mmap.PROT_READ) as memory:
        slot = 0
        while size_class := memory[slot + 1]:
            kind, _, length, *_ = _HEADER.unpack_from(memory, slot)
            file.write(memory[slot : slot + _BODY_AT + (length if kind else 0)])
            slot += _size_of(size_class)


def load_memory(file: BinaryIO) -> int:
    """Return a new shared memory with the slots that `dump_memory` has written. Raise `ValueError` for invalid ones."""
    fd, slot = make_memory(), 0
    while header := file.read(_BODY_AT):
        kind, size_class, length, *_ = _HEADER.unpack(header.ljust(_BODY_AT, b"\0"))
        if not 0 < size_class < SIZE_CLASSES or (kind and _BODY_AT + length > _size_of(size_class)):
            raise ValueError("invalid record")
        os.pwritev(fd, [header, file.read(length if kind else 0)], slot)
        slot += _size_of(size_class)
    os.ftruncate(fd, max(os.fstat(fd).st_size, slot + _BODY_AT))  # the limit may have been higher when they were saved
    return fd


class Records:
    """The record store in the shared memory `fd`. Thread-safe."""

    def __init__(self, fd: int) -> None:
        self._map = mmap.mmap(fd, 0)
        self._view = memoryview(self._map)
        self._numbers = self._view.cast("Q")
        self._lock = threading.Lock()
        self._free: list[list[int]] = [[] for _ in range(SIZE_CLASSES)]  # slots, by size class
        self._spare: dict[int, int] = {}  # resident bytes of the large ones
        self._spare_size = 0
        self._end = 0  # of the last slot
        self._last = 0  # the last sequence number
        self.found = self._scan()  # the records of earlier daemons, unordered

    def _scan(self) -> list[Record]:
        """Rebuild the free lists, and return the records."""
        found, slot = [], 0
        while size_class := self._map[slot + 1]:
            kind, _, length, key, number, extra = _HEADER.unpack_from(self._map, slot)
            self._last = max(self._last, number)
            if kind:
                start = slot + _BODY_AT
                found.append(Record(slot, kind, key, number, extra, self._view[start : start + length]))
            else:
                self._free_slot(size_class, slot, length)
            slot += _size_of(size_class)
        self._end = slot
        return found

    def put(self, kind: int, key: int, extra: int = 0, body: Buffer = b"", *, room: int = 0) -> int:
        """Add a record and return its slot. `room` reserves bytes for `extend`."""
        length = len(body)
        size = _BODY_AT + length + room
        size_class = _SMALL_CLASSES[size] if size < _SMALL_SIZE else _class_of(size)
        with self._lock:
            self._last = number = self._last + 1
            free = self._free[size_class]
            if free:
                slot = free.pop()
                if self._spare:
                    self._spare_size -= self._spare.pop(slot, 0)
            else:
                slot = self._end
                if (end := slot + _size_of(size_class)) + _BODY_AT > len(self._map):  # an empty header ends the slots
                    raise MemoryError("the mount's handover state is full; if `ulimit -v` is set, raise it")
                self._end = end
                self._map[slot + 1] = size_class  # before any later slot is used
        if length:
            start = slot + _BODY_AT
            self._map[start : start + length] = body
        _NUMBERS.pack_into(self._map, slot + _NUMBERS_AT, length, key, number, extra)
        self._map[slot] = kind
        return slot

    def extend(self, slot: int, data: Buffer) -> bool:
        """Append bytes to a record; return False if its slot is too small."""
        _, size_class, length, _, _, _ = _HEADER.unpack_from(self._map, slot)
        start, longer = slot + _BODY_AT + length, length + len(data)
        if _BODY_AT + longer > _size_of(size_class):
            return False
        self._view[start : start + len(data)] = data
        self._numbers[slot // 8 + _LENGTH_INDEX] = longer
        return True

    def drop(self, slots: Iterable[int]) -> None:
        """Free the slots of records."""
        for slot in slots:
            size_class, length = self._map[slot + 1], self._numbers[slot // 8 + _LENGTH_INDEX]
            self._map[slot] = 0
            if length < LARGE_SIZE:
                self._free[size_class].append(slot)
            else:
                with self._lock:
                    self._free_slot(size_class, slot, length)

    def _free_slot(self, size_class: int, slot: int, length: int) -> None:
        """Add a slot to its free list, and limit the resident memory. The caller holds the lock."""
        if length >= LARGE_SIZE and self._spare_size + length <= SPARE_SIZE:
            self._spare[slot] = length
            self._spare_size += length
        elif length >= LARGE_SIZE:
            start = -(-(slot + _BODY_AT) // mmap.PAGESIZE) * mmap.PAGESIZE
            end = (slot + _BODY_AT + length) // mmap.PAGESIZE * mmap.PAGESIZE
            self._map.madvise(mmap.MADV_REMOVE, start, end - start)
        self._free[size_class].append(slot)

    def set_kind(self, slot: int, kind: int) -> None:
        """Set the kind of a record. This publishes one that was added with kind 0."""
        self._map[slot] = kind

    def set_extra(self, slot: int, extra: int) -> None:
        """Set the `extra` field of a record atomically."""
        self._numbers[slot // 8 + _EXTRA_INDEX] = extra

    def next_sequence(self) -> int:
        """Allocate a sequence number: above those of all existing records, and below those of all later ones."""
        with self._lock:
            self._last += 1
            return self._last


def _class_of(size: int) -> int:
    """Return the smallest size class for `size` bytes. The classes have 64, 96, 128, 192, 256 bytes, and so on."""
    bits = max(6, (size - 1).bit_length())
    return 2 * bits - 1 if bits > 6 and size <= 3 << (bits - 2) else 2 * bits


def _size_of(size_class: int) -> int:
    return 3 << (size_class // 2 - 1) if size_class % 2 else 1 << (size_class // 2)


_SMALL_CLASSES: Final = tuple(map(_class_of, range(_SMALL_SIZE)))
