"""Degraded reads: present a data member without an intact replica as if this server had one.

The other members may belong to other users. Every block is therefore verified against the writer's checksum before it
leaves this module, and an error names no other member; the details go to the log.

A client asks with `must_decode` when the home fails it. A restarted server decodes only after a leader has answered
its heartbeat.

A read does not rebuild the member, because that needs a spare server, and every restart would trigger it.
"""

import contextlib
import threading
from collections.abc import Callable
from functools import partial
from itertools import pairwise
from typing import Final, Self

from msgspec.structs import replace

from dfs import errors
from dfs.chunk.erasure.layouts import LayoutCache
from dfs.chunk.erasure.parity import read_description
from dfs.chunk.erasure.sources import MemberAccess
from dfs.chunk.erasure.stripes import REQUEST_SIZE, StripeReader
from dfs.chunk.storage.layout import Footer
from dfs.chunk.storage.replicas import ReplicaData, checksums_of
from dfs.chunk.streams import Slots
from dfs.net.parts import GroupLayout
from dfs.rules.checksum import BLOCK_SIZE, EdgeChecksumCache, block_checksums, covering
from dfs.rules.ids import ChunkHandle, id_text
from dfs.runtime.log import get_logger
from dfs.runtime.metrics import CountersByLabel

DECODES_MAX: Final = 16  # concurrent decodes; each has a connection to k servers, and never waits for a client
DECODE_WAIT_S: Final = 4.0  # for one of these slots; less than a client's stall timeout
READ_STALLS_S: Final = (1.0, 3.0)  # like `BACKGROUND_STALLS_S`, but within a client's stall timeout
FOOTERS_MAX: Final = 1024  # cached checksum lists, of 64 bytes per MiB of a chunk


log = get_logger(__name__)


class Decoder:
    """Opens data members for degraded reads. Thread-safe."""

    def __init__(self, access: MemberAccess, layouts: LayoutCache, decoded: CountersByLabel) -> None:
        self._access, self._layouts, self._decoded = access, layouts, decoded
        self._slots = Slots("decodes", DECODES_MAX, DECODE_WAIT_S)
        self._lock = threading.Lock()
        self._footers: dict[ChunkHandle, Footer] = {}

    def open(self, handle: ChunkHandle, *, must_decode: bool = False) -> DecodedReplica | None:
        """Open a chunk of which this server has no intact replica, or return None if it should not be decoded.

        Without `must_decode`, a chunk with a healthy home is refused, which makes the client locate it again.
        """
        found = self._layouts.get(handle)
        if found.group is None or all(member.handle != handle for member in found.group.data):
            return None
        if not (must_decode or found.is_degraded or handle in self._access.store.changes.damage):
            return None
        footer = self._footers.get(handle)
        if footer is None:
            footer = self._run(handle, found.group, self._read_footer)
            with self._lock:
                self._footers[handle] = footer
                if len(self._footers) > FOOTERS_MAX:
                    del self._footers[next(iter(self._footers))]
        return DecodedReplica(footer, partial(self._read, footer, found.group))

    def _read(self, footer: Footer, group: GroupLayout, start: int, end: int) -> bytes:
        def read(reader: StripeReader, position: int) -> bytes:
            spans = pairwise((*range(start, end, REQUEST_SIZE), end))
            return b"".join(
                reader.verified_range(position, low, high, checksums_of(footer, low, high - low)) for low, high in spans
            )

        return self._run(footer.handle, self._layouts.get(footer.handle).group or group, read)

    def _read_footer(self, reader: StripeReader, position: int) -> Footer:
        """Return a member's checksums from its damaged replica, from a description, or by decoding all of it."""
        store, member = self._access.store, reader.members[position]
        with contextlib.suppress(errors.DfsError), store.open(member.handle) as opened:
            if opened.footer.length == member.length:
                return reader.checked_footer(position, opened.footer.checksums)
        for parity in reader.preferred(reader.parity_positions):
            with contextlib.suppress(errors.ChunkCorrupt, errors.ChunkNotFound):
                return read_description(reader, parity).members[position]
        blocks = (reader.data((position,), offset)[0] for offset in range(0, member.length, BLOCK_SIZE))
        return reader.checked_footer(position, b"".join(map(block_checksums, blocks)))

    def _run[T](self, handle: ChunkHandle, group: GroupLayout, read: Callable[[StripeReader, int], T]) -> T:
        """Call `read` with a reader and the chunk's position. After a failure, retry if the layout has changed."""
        try:
            try:
                return self._run_once(handle, group, read)
            except errors.ChunkCorrupt, errors.ChunkNotFound:
                current = self._layouts.get(handle, refresh=True).group
                if current is None or _placement(current) == _placement(group):
                    raise
                return self._run_once(handle, current, read)
        except errors.Overloaded, errors.Unsupported:
            raise
        except errors.DfsError as error:
            log.warning("decode_failed", handle=handle, code=error.code, reason=error.message)
            raise (errors.ChunkCorrupt if isinstance(error, errors.ChunkCorrupt) else errors.ChunkNotFound)(
                f"chunk {id_text(handle)} cannot be decoded: too few members of its erasure group are reachable and "
                "intact"
            ) from None

    def _run_once[T](self, handle: ChunkHandle, group: GroupLayout, read: Callable[[StripeReader, int], T]) -> T:
        with self._slots, StripeReader(self._access, _bypassing(group, handle), READ_STALLS_S) as reader:
            result = read(reader, reader.position_of(handle))
        self._decoded.add("read", reader.decoded_size)
        return result


def _bypassing(group: GroupLayout, handle: ChunkHandle) -> GroupLayout:
    """Make the replicas of a member the last resort. They have failed its reader, and may stall this server too."""
    data = (
        replace(it, sources=(), fallbacks=it.sources + it.fallbacks) if it.handle == handle else it for it in group.data
    )
    return replace(group, data=tuple(data))


def _placement(group: GroupLayout) -> list[tuple[ChunkHandle, set[str]]]:
    return [(member.handle, {*member.sources, *member.fallbacks}) for member in (*group.data, *group.parity)]


class DecodedReplica:
    """A `ReplicaReader` without a file, for one request. Slices of its `data` are decoded on demand."""

    fd = -1
    start = 0
    is_shared = True
    edges: EdgeChecksumCache | None = None

    def __init__(self, footer: Footer, read_blocks: Callable[[int, int], bytes]) -> None:
        self.footer = footer
        self.data: ReplicaData = _DecodedData(footer.length, read_blocks)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_error: object) -> None:
        """Do nothing: no connection or slot is held between reads."""


class _DecodedData:
    """Keeps the blocks of the last slice, because the ranges of one request are often adjacent."""

    def __init__(self, length: int, read_blocks: Callable[[int, int], bytes]) -> None:
        self._length, self._read_blocks = length, read_blocks
        self._start, self._blocks = 0, b""

    def __getitem__(self, span: slice, /) -> bytes:
        if span.start < self._start or span.stop > self._start + len(self._blocks):
            start, end = covering(span.start, span.stop - span.start, self._length)
            self._start, self._blocks = start, self._read_blocks(start, end)
        return self._blocks[span.start - self._start : span.stop - self._start]
