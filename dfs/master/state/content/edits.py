"""The most recent changes of parts of files, from which a delayed truncation or a retry learns what it must keep.

Every command that gives a file a new version records an `Edit`, unless it replaces the whole content. Of a dropped
edit one bit remains, so that its version is not taken for such a replacement.
"""

from __future__ import annotations

import enum
from collections import OrderedDict
from collections.abc import Iterator
from typing import Final, NamedTuple

import msgspec

from dfs.master.state.content.spans import Span
from dfs.master.state.table import UNCHANGED, Table, hex_field, require

EDITS_SIZE_MAX: Final = 4 * 1024 * 1024  # about 50,000 simple edits, which take 12 MB of memory
_OVERHEAD: Final = 64  # what an edit counts towards that in addition to its encoded size
BLOCK_VERSIONS: Final = 4096  # consecutive versions per block of the bitmap of dropped edits
BLOCKS_MAX: Final = 2048  # 1 MiB
_BLOCK_SIZE: Final = BLOCK_VERSIONS // 8


class EditKind(enum.IntEnum):
    WRITE = 0
    APPEND = 1
    RESIZE = 2
    DELAYED_TRUNCATION = 3


class Edit(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """How a version was made from `old_version`."""

    kind: EditKind
    old_version: int
    old_size: int
    written: tuple[Span, ...] = ()  # the new data of a write or a delayed truncation
    end: int = 0  # the size to which these would have extended an empty file
    moved_size: int = 0  # appended bytes that a delayed truncation has moved to the new end of the file


class Trace(NamedTuple):
    """The edits since `version`, which had `size` bytes. They are newest first, each with the size after it."""

    edits: list[tuple[Edit, int]]
    version: int
    size: int
    steps: int  # the edits, or their spans


_encode: Final = msgspec.msgpack.Encoder().encode
_decode: Final = msgspec.msgpack.Decoder(Edit).decode


class Edits:
    def __init__(self) -> None:
        self.encoded: OrderedDict[int, bytes] = OrderedDict()  # by the version that each has made, oldest first
        self.first_version = 0  # the next version when the cluster reached `LEVEL_EDITS`; 0 before that level
        self.dropped: dict[int, int] = {}  # a bitmap of the versions whose edits were dropped, by block number
        self.forgotten_version = 0  # the bitmap is complete only above this version
        self._size = 0

    def get(self, version: int) -> Edit | None:
        return None if (encoded := self.encoded.get(version)) is None else _decode(encoded)

    def trace(self, old_version: int, version: int, size: int, steps_max: int) -> Trace:
        """Go back from `version`, which has `size` bytes, until `old_version`, a missing edit or too many steps."""
        found: list[tuple[Edit, int]] = []
        steps = 0
        while version > old_version and steps <= steps_max and (edit := self.get(version)) is not None:
            found.append((edit, size))
            version, size, steps = edit.old_version, edit.old_size, steps + max(1, len(edit.written))
        return Trace(found, version, size, steps)

    def record(self, version: int, edit: Edit) -> None:
        if not self.first_version:
            return
        self.encoded[version] = encoded = _encode(edit)
        self._size += _OVERHEAD + len(encoded)
        while self._size > EDITS_SIZE_MAX:
            oldest, encoded = self.encoded.popitem(last=False)
            self._size -= _OVERHEAD + len(encoded)
            self._mark_dropped(oldest)

    def _mark_dropped(self, version: int) -> None:
        if version <= self.forgotten_version:
            return
        block, bit = divmod(version, BLOCK_VERSIONS)
        self.dropped[block] = self.dropped.get(block, 0) | 1 << bit
        if len(self.dropped) > BLOCKS_MAX:
            del self.dropped[lowest := min(self.dropped)]
            self.forgotten_version = (lowest + 1) * BLOCK_VERSIONS - 1

    def may_have_dropped(self, version: int) -> bool:
        block, bit = divmod(version, BLOCK_VERSIONS)
        return version <= self.forgotten_version or bool(self.dropped.get(block, 0) >> bit & 1)

    def restore(self, row: EditRow) -> None:
        require(self.first_version > 0 and row.version not in self.encoded, "an edit is misplaced or repeated")
        self.record(row.version, _decode(row.edit))

    def restore_bounds(self, row: EditBoundsRow) -> None:
        self.first_version, self.forgotten_version = row.first_version, row.forgotten_version

    def dropped_rows(self) -> Iterator[tuple[int, DroppedEditsRow]]:
        for block, bits in sorted(self.dropped.items()):
            yield 16 + _BLOCK_SIZE, DroppedEditsRow(block, bits.to_bytes(_BLOCK_SIZE, "little"))

    def restore_dropped(self, row: DroppedEditsRow) -> None:
        is_valid = row.block not in self.dropped and len(row.bits) == _BLOCK_SIZE
        require(is_valid, "a block of dropped edits is repeated or has the wrong size")
        self.dropped[row.block] = int.from_bytes(row.bits, "little")

    def check_invariants(self) -> None:
        size = _OVERHEAD * len(self.encoded) + sum(map(len, self.encoded.values()))
        assert size == self._size, f"the edits take {size} bytes, but {self._size} are counted"


class EditBoundsRow(msgspec.Struct, frozen=True, array_like=True, gc=False):
    first_version: int
    forgotten_version: int


class EditBoundsRows(msgspec.Struct, frozen=True, array_like=True, tag=213):
    rows: list[EditBoundsRow]  # one row; absent before LEVEL_EDITS


class EditRow(msgspec.Struct, frozen=True, array_like=True, gc=False):
    version: int
    edit: bytes  # an `Edit` in MessagePack


class EditRows(msgspec.Struct, frozen=True, array_like=True, tag=214):
    rows: list[EditRow]


class DroppedEditsRow(msgspec.Struct, frozen=True, array_like=True, gc=False):
    block: int
    bits: bytes  # little-endian


class DroppedEditsRows(msgspec.Struct, frozen=True, array_like=True, tag=215):
    rows: list[DroppedEditsRow]


EDIT_BOUNDS: Final = Table[Edits, EditBoundsRow](
    piece=EditBoundsRows,
    export_name="edit_bounds",
    export_fields={},
    rows=lambda it: [(24, EditBoundsRow(it.first_version, it.forgotten_version))] if it.first_version else [],
    restore=Edits.restore_bounds,
    check_invariants=Edits.check_invariants,
    on_restore=UNCHANGED,
    on_rollback=UNCHANGED,
    on_incarnation_end=UNCHANGED,
    on_directory_rename=UNCHANGED,
)
EDITS: Final = Table[Edits, EditRow](
    piece=EditRows,
    export_name="edit",
    export_fields={"edit": hex_field("edit")},
    rows=lambda it: ((16 + len(edit), EditRow(version, edit)) for version, edit in it.encoded.items()),
    restore=Edits.restore,
    check_invariants=Edits.check_invariants,
    on_restore=UNCHANGED,
    on_rollback=UNCHANGED,
    on_incarnation_end=UNCHANGED,
    on_directory_rename=UNCHANGED,
)
DROPPED_EDITS: Final = Table[Edits, DroppedEditsRow](
    piece=DroppedEditsRows,
    export_name="dropped_edits",
    export_fields={"bits": hex_field("bits")},
    rows=Edits.dropped_rows,
    restore=Edits.restore_dropped,
    check_invariants=Edits.check_invariants,
    on_restore=UNCHANGED,
    on_rollback=UNCHANGED,
    on_incarnation_end=UNCHANGED,
    on_directory_rename=UNCHANGED,
)
