"""The most recent chunks that contain copies of other chunks' bytes.

Their sources are too large to replicate (dfs.master.files.recent_relocations). This table tells a master that has lost
them whether it can answer `TraceExtents` nevertheless.
"""

from __future__ import annotations

from collections import OrderedDict
from typing import Final

import msgspec

from dfs.ids import ChunkHandle, allocated_ms
from dfs.master.state.table import UNCHANGED, Table, hex_field

COPIED_CHUNKS_MAX: Final = 20_000  # about 4 MB of memory, and 0.6 MB of a checkpoint


class CopiedChunks:
    def __init__(self) -> None:
        self.times_ms: OrderedDict[bytes, int] = OrderedDict()  # by the state clock, oldest first

    def record(self, handle: bytes, now_ms: int) -> None:
        """Record that a file has started to use a copy. Compaction may take several commands for one chunk."""
        self.times_ms[handle] = now_ms
        self.times_ms.move_to_end(handle)
        if len(self.times_ms) > COPIED_CHUNKS_MAX:
            self.times_ms.popitem(last=False)

    def latest_ms(self, handle: bytes) -> int:
        """Return the latest time at which a chunk can have been recorded, or 0 if it is not a copy."""
        if handle in self.times_ms or len(self.times_ms) < COPIED_CHUNKS_MAX:
            return self.times_ms.get(handle, 0)
        oldest_ms = next(iter(self.times_ms.values()))
        return oldest_ms if allocated_ms(ChunkHandle(handle)) <= oldest_ms else 0

    def check_invariants(self) -> None:
        assert len(self.times_ms) <= COPIED_CHUNKS_MAX, f"{len(self.times_ms)} copied chunks exceed the limit"


class CopiedChunkRow(msgspec.Struct, frozen=True, array_like=True, gc=False):
    handle: bytes
    time_ms: int


class CopiedChunkRows(msgspec.Struct, frozen=True, array_like=True, tag=213):
    rows: list[CopiedChunkRow]  # absent before LEVEL_TRACED_GAPS


COPIED_CHUNKS: Final = Table[CopiedChunks, CopiedChunkRow](
    piece=CopiedChunkRows,
    export_name="copied_chunk",
    export_fields={"handle": hex_field("handle")},
    rows=lambda table: ((32, CopiedChunkRow(*item)) for item in table.times_ms.items()),
    restore=lambda table, row: table.record(row.handle, row.time_ms),
    check_invariants=CopiedChunks.check_invariants,
    on_restore=UNCHANGED,
    on_rollback=UNCHANGED,
    on_incarnation_end=UNCHANGED,
    on_directory_rename=UNCHANGED,
)
