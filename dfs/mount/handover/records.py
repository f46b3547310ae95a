"""Records in memory that outlives the process which writes them, so that the next one can go on from them.

The memory is a file without a name that another process keeps open, too. A record is there, whole, from one moment to
the next: its kind is written last, and a kind of 0 frees its place. Places have few sizes, so that each is used again.

The process may be killed between any two instructions, and `struct` writes zeros before the values. So what others
depend on is changed as one number: the size class of a place, by which the next one is found, and the length and extra
number of a record that is there.
"""

from __future__ import annotations

import mmap
import os
import struct
import threading
from collections.abc import Iterable
from typing import Final, NamedTuple

from dfs.checksum import Buffer
from dfs.system.syscalls import memfd_create

MEMORY_SIZE: Final = 64 * 1024**3  # bytes of addresses; only what is written takes memory
LARGE_SIZE: Final = 64 * 1024  # bytes of a record from which on its memory may be given back
SIZE_CLASSES: Final = 74  # up to `MEMORY_SIZE`
SPARE_SIZE: Final = 128 * 1024 * 1024  # bytes of free large places that keep their memory, since new memory is slow
_HEADER: Final = struct.Struct("=BB6xQQQQ")  # kind, size class of the place, length, key, number, extra
_NUMBERS: Final = struct.Struct("=QQQQ")  # those behind the size class
_NUMBERS_AT: Final = 8
_LENGTH_INDEX: Final = 1  # in 8 bytes from the place
_EXTRA_INDEX: Final = 4
_BODY_AT: Final = _HEADER.size


class Record(NamedTuple):
    """`number` tells which of two records was written first. `body` is valid until the record is dropped."""

    place: int
    kind: int
    key: int
    number: int
    extra: int
    body: memoryview


def make_memory() -> int:
    """Return a new descriptor of empty memory."""
    fd = memfd_create("dfs-mount")
    os.ftruncate(fd, MEMORY_SIZE)
    return fd


class Records:
    """Thread-safe."""

    def __init__(self, fd: int) -> None:
        self._map = mmap.mmap(fd, MEMORY_SIZE)
        self._view = memoryview(self._map)
        self._numbers = self._view.cast("Q")
        self._lock = threading.Lock()
        self._free: list[list[int]] = [[] for _ in range(SIZE_CLASSES)]  # places
        self._spare: dict[int, int] = {}  # large ones among them: how much memory each keeps
        self._spare_size = 0
        self._end = 0  # of all places
        self._last = 0  # number of the last record
        self.found = self._scan()  # what an earlier process has written, in no order

    def _scan(self) -> list[Record]:
        """Learn which places there are; return the records."""
        found, place = [], 0
        while size_class := self._map[place + 1]:
            kind, _, length, key, number, extra = _HEADER.unpack_from(self._map, place)
            self._last = max(self._last, number)
            if kind:
                start = place + _BODY_AT
                found.append(Record(place, kind, key, number, extra, self._view[start : start + length]))
            else:
                self._keep(size_class, place, length)
            place += _size_of(size_class)
        self._end = place
        return found

    def put(self, kind: int, key: int, extra: int = 0, body: Buffer = b"", *, room: int = 0) -> int:
        """Add a record; return its place. `room`: for so many bytes more that `extend` may add."""
        length = len(body)
        size_class = _class_of(_BODY_AT + length + room)
        with self._lock:
            self._last = number = self._last + 1
            free = self._free[size_class]
            if free:
                place = free.pop()
                if self._spare:
                    self._spare_size -= self._spare.pop(place, 0)
            else:
                place = self._end
                if place + _size_of(size_class) > MEMORY_SIZE:
                    raise MemoryError("no more can be noted of what programs do in a mounted folder")
                self._end += _size_of(size_class)
                self._map[place + 1] = size_class  # before anything behind it
        if length:
            self._view[place + _BODY_AT : place + _BODY_AT + length] = body
        _NUMBERS.pack_into(self._map, place + _NUMBERS_AT, length, key, number, extra)
        self._map[place] = kind
        return place

    def extend(self, place: int, data: Buffer) -> bool:
        """Add bytes to a record, if there is room."""
        _, size_class, length, _, _, _ = _HEADER.unpack_from(self._map, place)
        start, longer = place + _BODY_AT + length, length + len(data)
        if _BODY_AT + longer > _size_of(size_class):
            return False
        self._view[start : start + len(data)] = data
        self._numbers[place // 8 + _LENGTH_INDEX] = longer
        return True

    def drop(self, places: Iterable[int]) -> None:
        """Take records away."""
        for place in places:
            _, size_class, length, _, _, _ = _HEADER.unpack_from(self._map, place)
            self._map[place] = 0
            if length < LARGE_SIZE:
                self._free[size_class].append(place)
            else:
                with self._lock:
                    self._keep(size_class, place, length)

    def _keep(self, size_class: int, place: int, length: int) -> None:
        """Note that a place is free; the lock is held."""
        if length >= LARGE_SIZE and self._spare_size + length <= SPARE_SIZE:
            self._spare[place] = length
            self._spare_size += length
        elif length >= LARGE_SIZE:
            start = -(-(place + _BODY_AT) // mmap.PAGESIZE) * mmap.PAGESIZE
            end = (place + _BODY_AT + length) // mmap.PAGESIZE * mmap.PAGESIZE
            self._map.madvise(mmap.MADV_REMOVE, start, end - start)
        self._free[size_class].append(place)

    def set_kind(self, place: int, kind: int) -> None:
        """Change the kind of a record: one of kind 0 is not there yet."""
        self._map[place] = kind

    def set_extra(self, place: int, extra: int) -> None:
        """Change the extra number of a record."""
        self._numbers[place // 8 + _EXTRA_INDEX] = extra

    def mark(self) -> int:
        """Return a number that is greater than those of all records so far, and less than those of all to come."""
        with self._lock:
            self._last += 1
            return self._last


def _class_of(size: int) -> int:
    """Return the class of the smallest places that hold so many bytes: of 64, 96, 128, 192, 256 bytes, and so on."""
    bits = max(6, (size - 1).bit_length())
    return 2 * bits - 1 if bits > 6 and size <= 3 << (bits - 2) else 2 * bits


def _size_of(size_class: int) -> int:
    return 3 << (size_class // 2 - 1) if size_class % 2 else 1 << (size_class // 2)
