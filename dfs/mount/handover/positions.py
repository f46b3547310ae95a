"""Directory offsets, and the handover records that map them back to names.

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

REPLY: Final = 23  # the record kind. Body: a count, the offsets and the names; extra: the handle that pins it, or 0
DOTS: Final = 2  # the offset of "..", after which the entries begin; that of "." is 1
HASHED: Final = 1 << 62  # the lowest hash
END: Final = (1 << 63) - 1  # the offset of the last entry, so that reaching the end needs no record
RECORDED_SIZE_MAX: Final = 4 * 1024 * 1024  # bytes of all records, about 150,000 names
_OVERHEAD: Final = 200  # bytes that a record costs besides its body
_WORD: Final = struct.Struct("=Q")


def offset_of(name: bytes) -> int:
    """Return the offset at which a listing continues after a name."""
    return HASHED + int.from_bytes(blake2b(name, digest_size=8).digest(), "little") % (END - HASHED)


class Positions:
    """The names in recent READDIR replies. The last reply of an open handle is never evicted. Thread-safe."""

    def __init__(self, handover: HandoverState) -> None:
        self._records = handover.records
        self._lock = threading.Lock()
        self._replies: OrderedDict[int, bytes] = OrderedDict()  # by slot, oldest first
        self._size = 0
        self._last: dict[int, tuple[int, bytes]] = {}  # by open handle: the slot and the body of its last reply
        for record in handover.latest(REPLY):
            self._add(record.extra, record.slot, bytes(record.body))
            if not record.extra:
                self._retire(0)

    def record(self, handle: int, offsets: Sequence[int], names: Sequence[bytes]) -> None:
        """Record names with their offsets. This must precede the reply that contains them."""
        body = struct.pack(f"={1 + len(offsets)}Q", len(offsets), *offsets) + b"/".join(names)
        with self._lock:
            self._add(handle, self._records.put(REPLY, self._records.next_sequence(), handle, body), body)

    def _add(self, handle: int, slot: int, body: bytes) -> None:
        self._retire(handle)
        self._last[handle] = slot, body

    def release(self, handle: int) -> None:
        """Allow the eviction of the last reply of a closed handle."""
        with self._lock:
            self._retire(handle)

    def _retire(self, handle: int) -> None:
        if (last := self._last.pop(handle, None)) is None:
            return
        self._records.set_extra(last[0], 0)
        self._replies[last[0]] = last[1]
        self._size += len(last[1]) + _OVERHEAD
        while self._size > RECORDED_SIZE_MAX:
            slot, body = self._replies.popitem(last=False)
            self._size -= len(body) + _OVERHEAD
            self._records.drop([slot])

    def name_at(self, handle: int, offset: int) -> str | None:
        """Return the name that has an offset, if it is recorded. Any handle may have returned it."""
        with self._lock:
            if (own := self._last.get(handle)) is not None and (name := _find(own[1], offset)) is not None:
                return name
            replies = [*self._replies.values(), *(body for _, body in self._last.values())]
        return next(filter(None, (_find(body, offset) for body in reversed(replies))), None)


def _find(body: bytes, offset: int) -> str | None:
    size, wanted = _WORD.size, _WORD.pack(offset)
    end = size * (1 + _WORD.unpack_from(body)[0])
    start = body.find(wanted, size, end)
    while start > 0 and start % size:
        start = body.find(wanted, start + 1, end)
    return None if start < 0 else paths.decode_name(body[end:].split(b"/")[start // size - 1])
