"""A crash-safe record store in shared memory, which outlives the daemon because the supervisor holds its descriptor.

The memory is a sequence of slots, and a slot is identified by its byte offset. Each has a header and room for a body.
The header has the slot's size class, which gives its size and so locates the next slot. Size class 0 ends the sequence.
A slot keeps its size class when it is freed and reused.

A record has a kind, a key, a sequence number, an `extra` number and a body. Their meaning is up to the caller
(dfs.mount.handover.formats). A record appears atomically, because its kind is written last.

The process can be killed between any two instructions, and `struct.pack_into` zeroes its target first. Fields that a
successor depends on are therefore updated by a single store: a slot's size class, and the length and `extra` of an
existing record.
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
FREE: Final = 0  # the kind of a slot that holds no record

_HEADER: Final = struct.Struct("=BB6xQQQQ")  # kind, size class, length, key, sequence number, extra
_NUMBERS: Final = struct.Struct("=QQQQ")  # the fields after the size class
_SIZE_CLASS_AT: Final = 1  # in bytes from the start of the slot
_NUMBERS_AT: Final = 8
_BODY_AT: Final = _HEADER.size
_WORD_SIZE: Final = 8
_LENGTH_INDEX: Final = 1  # in words from the start of the slot
_EXTRA_INDEX: Final = 4
_SLOT_BITS_MIN: Final = 6  # the smallest slot has 64 bytes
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
        while size_class := memory[slot + _SIZE_CLASS_AT]:
            kind, _, length, *_ = _HEADER.unpack_from(memory, slot)
            body_size = 0 if kind == FREE else length
            file.write(memory[slot : slot + _BODY_AT + body_size])
            slot += _size_of(size_class)


def load_memory(file: BinaryIO) -> int:
    """Return a new shared memory with the slots that `dump_memory` has written. Raise `ValueError` for invalid ones."""
    fd = make_memory()
    slot = 0
    while header := file.read(_BODY_AT):
        kind, size_class, length, *_ = _HEADER.unpack(header.ljust(_BODY_AT, b"\0"))
        is_valid_class = 0 < size_class < SIZE_CLASSES
        if not is_valid_class or (kind != FREE and _BODY_AT + length > _size_of(size_class)):
            raise ValueError("invalid record")
        body_size = 0 if kind == FREE else length
        os.pwritev(fd, [header, file.read(body_size)], slot)
        slot += _size_of(size_class)
    # Make room for the empty header after the last slot: `ulimit -v` may have been higher when the slots were saved.
    os.ftruncate(fd, max(os.fstat(fd).st_size, slot + _BODY_AT))
    return fd


class Records:
    """The record store in the shared memory `fd`. Thread-safe."""

    def __init__(self, fd: int) -> None:
        self._map = mmap.mmap(fd, 0)
        self._view = memoryview(self._map)
        self._words = self._view.cast("Q")  # for updating a header field by a single store
        self._lock = threading.Lock()
        self._free: list[list[int]] = [[] for _ in range(SIZE_CLASSES)]  # slots, by size class
        self._spare: dict[int, int] = {}  # by free large slot: its bytes that are still resident
        self._spare_size = 0  # the sum of `_spare`
        self._end = 0  # the offset after the last slot
        self._last_sequence = 0
        self.found = self._scan()  # the records of earlier daemons, unordered

    def _scan(self) -> list[Record]:
        """Rebuild the free lists, and return the records."""
        found = []
        slot = 0
        with self._lock:
            while size_class := self._map[slot + _SIZE_CLASS_AT]:
                kind, _, length, key, number, extra = _HEADER.unpack_from(self._map, slot)
                self._last_sequence = max(self._last_sequence, number)
                if kind == FREE:
                    self._free_slot(size_class, slot, length)
                else:
                    start = slot + _BODY_AT
                    body = self._view[start : start + length]
                    found.append(Record(slot, kind, key, number, extra, body))
                slot += _size_of(size_class)
            self._end = slot
        return found

    def put(self, kind: int, key: int, extra: int = 0, body: Buffer = b"", *, room: int = 0) -> int:
        """Add a record and return its slot. `room` reserves bytes for `extend`."""
        length = len(body)
        size = _BODY_AT + length + room
        size_class = _SMALL_CLASSES[size] if size < _SMALL_SIZE else _class_of(size)
        with self._lock:
            number = self._last_sequence + 1
            self._last_sequence = number
            free = self._free[size_class]
            if free:
                slot = free.pop()
                if self._spare:
                    self._spare_size -= self._spare.pop(slot, 0)
            else:
                slot = self._end
                end = slot + _size_of(size_class)
                if end + _BODY_AT > len(self._map):  # an empty header must follow the last slot
                    raise MemoryError("the mount's handover state is full; if `ulimit -v` is set, raise it")
                self._end = end
                self._map[slot + _SIZE_CLASS_AT] = size_class  # under the lock: 0 would hide later slots from `_scan`
        if length:
            start = slot + _BODY_AT
            self._map[start : start + length] = body
        _NUMBERS.pack_into(self._map, slot + _NUMBERS_AT, length, key, number, extra)
        self._map[slot] = kind
        return slot

    def extend(self, slot: int, data: Buffer) -> bool:
        """Append bytes to a record; return False if its slot is too small."""
        _, size_class, length, _, _, _ = _HEADER.unpack_from(self._map, slot)
        new_length = length + len(data)
        if _BODY_AT + new_length > _size_of(size_class):
            return False
        start = slot + _BODY_AT + length
        self._view[start : start + len(data)] = data
        self._words[slot // _WORD_SIZE + _LENGTH_INDEX] = new_length
        return True

    def drop(self, slots: Iterable[int]) -> None:
        """Free the slots of records."""
        for slot in slots:
            size_class = self._map[slot + _SIZE_CLASS_AT]
            length = self._words[slot // _WORD_SIZE + _LENGTH_INDEX]
            self._map[slot] = FREE
            if length < LARGE_SIZE:
                self._free[size_class].append(slot)  # atomic, so the common case needs no lock
            else:
                with self._lock:
                    self._free_slot(size_class, slot, length)

    def _free_slot(self, size_class: int, slot: int, length: int) -> None:
        """Add a slot to its free list. A large one stays resident only within `SPARE_SIZE`."""
        assert self._lock.locked()
        if length >= LARGE_SIZE:
            if self._spare_size + length <= SPARE_SIZE:
                self._spare[slot] = length
                self._spare_size += length
            else:
                self._release_pages(slot + _BODY_AT, length)
        self._free[size_class].append(slot)

    def _release_pages(self, start: int, length: int) -> None:
        """Return the pages that lie entirely within a range to the kernel."""
        first_page = (start + mmap.PAGESIZE - 1) // mmap.PAGESIZE
        end_page = (start + length) // mmap.PAGESIZE
        self._map.madvise(mmap.MADV_REMOVE, first_page * mmap.PAGESIZE, (end_page - first_page) * mmap.PAGESIZE)

    def set_kind(self, slot: int, kind: int) -> None:
        """Set the kind of a record. This publishes one that was added as `FREE`."""
        self._map[slot] = kind

    def set_extra(self, slot: int, extra: int) -> None:
        """Set the `extra` field of a record atomically."""
        self._words[slot // _WORD_SIZE + _EXTRA_INDEX] = extra

    def next_sequence(self) -> int:
        """Allocate a sequence number: above those of all existing records, and below those of all later ones."""
        with self._lock:
            self._last_sequence += 1
            return self._last_sequence


def _class_of(size: int) -> int:
    """Return the smallest size class for `size` bytes."""
    bits = max(_SLOT_BITS_MIN, (size - 1).bit_length())  # of the next power of two
    three_quarters = 3 << (bits - 2)
    if bits > _SLOT_BITS_MIN and size <= three_quarters:
        return 2 * bits - 1
    return 2 * bits


def _size_of(size_class: int) -> int:
    """Return the bytes of a slot: 64, 96, 128, 192, 256, and so on. Class 2n has 2**n, and class 2n + 1 half more."""
    bits = size_class // 2
    return 3 << (bits - 1) if size_class % 2 else 1 << bits


_SMALL_CLASSES: Final = tuple(map(_class_of, range(_SMALL_SIZE)))
