"""Directory offsets, and the handover records that map them back to names.

READDIR gives each entry an offset, which the kernel passes back to continue the listing, as does seekdir(3).

A listing is in name order, and an entry's offset is a hash of its name. It means "continue after this name" in every
handle, in every daemon and in every state of the directory. The name may have been removed by the time the offset is
used, so the names of recent READDIR replies are recorded. The hash and the record are a compatibility surface.

Offsets have 63 bits, so a 32-bit program needs large file support. An offset whose name is neither recorded nor in the
directory gives EIO.
"""

import struct
import threading
from collections import OrderedDict
from collections.abc import Sequence
from hashlib import blake2b
from typing import Final

from dfs import paths
from dfs.mount.handover.state import HandoverState

# The kind of the record of a READDIR reply. Its body has a count, the offsets, and the names joined by slashes. Its
# `extra` is the handle that pins it, or `_UNPINNED`.
REPLY: Final = 23
_UNPINNED: Final = 0  # no handle has this number

DOTS: Final = 2  # the offset of "..", after which the entries begin; that of "." is 1
HASHED: Final = 1 << 62  # the lowest hash
END: Final = (1 << 63) - 1  # the offset of the last entry, so that reaching the end needs no record
RECORDED_SIZE_MAX: Final = 4 * 1024 * 1024  # bytes of all records, about 150,000 names
_OVERHEAD: Final = 200  # bytes that a record costs besides its body
_WORD: Final = struct.Struct("=Q")


def offset_of(name: bytes) -> int:
    """Return the offset at which a listing continues after a name."""
    digest = blake2b(name, digest_size=8).digest()
    return HASHED + int.from_bytes(digest, "little") % (END - HASHED)


class Positions:
    """The names in recent READDIR replies. Thread-safe.

    Each open handle pins its last reply. The other replies are evicted, oldest first, beyond `RECORDED_SIZE_MAX`.
    """

    def __init__(self, handover: HandoverState) -> None:
        self._records = handover.records
        self._lock = threading.Lock()
        self._pinned: dict[int, tuple[int, bytes]] = {}  # by open handle: the slot and the body of its last reply
        self._unpinned: OrderedDict[int, bytes] = OrderedDict()  # bodies by slot, oldest first
        self._unpinned_size = 0
        for record in handover.latest(REPLY):
            if record.extra == _UNPINNED:
                self._add_unpinned(record.slot, bytes(record.body))
            else:
                self._pin(record.extra, record.slot, bytes(record.body))

    def record(self, handle: int, offsets: Sequence[int], names: Sequence[bytes]) -> None:
        """Record names with their offsets. This must precede the reply that contains them."""
        body = struct.pack(f"={1 + len(offsets)}Q", len(offsets), *offsets) + b"/".join(names)
        with self._lock:
            unique_key = self._records.next_sequence()
            slot = self._records.put(REPLY, unique_key, handle, body)
            self._pin(handle, slot, body)

    def release(self, handle: int) -> None:
        """Allow the eviction of the last reply of a closed handle."""
        with self._lock:
            self._unpin(handle)

    def _pin(self, handle: int, slot: int, body: bytes) -> None:
        self._unpin(handle)
        self._pinned[handle] = slot, body

    def _unpin(self, handle: int) -> None:
        pinned = self._pinned.pop(handle, None)
        if pinned is None:
            return
        slot, body = pinned
        self._records.set_extra(slot, _UNPINNED)
        self._add_unpinned(slot, body)

    def _add_unpinned(self, slot: int, body: bytes) -> None:
        self._unpinned[slot] = body
        self._unpinned_size += len(body) + _OVERHEAD
        while self._unpinned_size > RECORDED_SIZE_MAX:
            oldest_slot, oldest_body = self._unpinned.popitem(last=False)
            self._unpinned_size -= len(oldest_body) + _OVERHEAD
            self._records.drop([oldest_slot])

    def name_at(self, handle: int, offset: int) -> str | None:
        """Return the name that has an offset, if it is recorded. Any handle may have returned it."""
        with self._lock:
            if (pinned := self._pinned.get(handle)) is not None:  # the usual case: the listing continues
                _, body = pinned
                if (name := _find_name(body, offset)) is not None:
                    return name
            bodies = list(self._unpinned.values())
            bodies += [body for _, body in self._pinned.values()]
        for body in reversed(bodies):
            if name := _find_name(body, offset):
                return name
        return None


def _find_name(body: bytes, offset: int) -> str | None:
    """Return the name that has an offset in the body of a record, if there is one."""
    (count,) = _WORD.unpack_from(body)
    offsets_start = _WORD.size
    names_start = offsets_start + count * _WORD.size
    wanted = _WORD.pack(offset)
    match = body.find(wanted, offsets_start, names_start)
    while match >= 0 and match % _WORD.size:  # an unaligned match spans two offsets
        match = body.find(wanted, match + 1, names_start)
    if match < 0:
        return None
    index = (match - offsets_start) // _WORD.size
    names = body[names_start:].split(b"/")
    return paths.decode_name(names[index])
