"""The most recent changes of parts of files, from which a delayed truncation or a retry learns what it must keep.

Every command that gives a file a new revision records an `Edit`, unless it replaces the whole content. Of a dropped
edit one bit remains, so that its revision is not taken for such a replacement.
"""

import enum
from collections import OrderedDict
from collections.abc import Iterator
from typing import Final, NamedTuple

import msgspec

from dfs.master.state.content.spans import Span
from dfs.master.state.table import UNCHANGED, Table, hex_field, require

EDITS_SIZE_MAX: Final = 4 * 1024 * 1024  # about 50,000 simple edits, which take 12 MB of memory
_OVERHEAD: Final = 64  # what an edit counts towards that in addition to its encoded size
BLOCK_REVISIONS: Final = 4096  # consecutive revisions per block of the bitmap of dropped edits
BLOCKS_MAX: Final = 2048  # 1 MiB
_BLOCK_SIZE: Final = BLOCK_REVISIONS // 8


class EditKind(enum.IntEnum):
    WRITE = 0
    APPEND = 1
    RESIZE = 2
    DELAYED_TRUNCATION = 3


class Edit(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """How a revision was made from `old_version`."""

    kind: EditKind
    old_version: int
    old_size: int
    written: tuple[Span, ...] = ()  # the new data of a write or a delayed truncation
    end: int = 0  # the size to which these would have extended an empty file
    moved_size: int = 0  # appended bytes that a delayed truncation has moved to the new end of the file


class Trace(NamedTuple):
    """The edits since `revision`, which had `size` bytes. They are newest first, each with the size after it."""

    edits: list[tuple[Edit, int]]
    revision: int
    size: int
    steps: int  # the edits, or their spans


_encode: Final = msgspec.msgpack.Encoder().encode
_decode: Final = msgspec.msgpack.Decoder(Edit).decode


class Edits:
    def __init__(self) -> None:
        self.encoded: OrderedDict[int, bytes] = OrderedDict()  # by the revision that each has made, oldest first
        self.first_revision = 0  # the next revision when the cluster reached `LEVEL_EDITS`; 0 before that level
        self.dropped: dict[int, int] = {}  # a bitmap of the revisions whose edits were dropped, by block number
        self.forgotten_revision = 0  # the bitmap is complete only above this revision
        self._size = 0

    def get(self, revision: int) -> Edit | None:
        return None if (encoded := self.encoded.get(revision)) is None else _decode(encoded)

    def trace(self, old_revision: int, revision: int, size: int, steps_max: int) -> Trace:
        """Go back from `revision`, which has `size` bytes, until `old_revision`, a missing edit or too many steps."""
        found: list[tuple[Edit, int]] = []
        steps = 0
        while revision > old_revision and steps <= steps_max and (edit := self.get(revision)) is not None:
            found.append((edit, size))
            revision, size, steps = edit.old_version, edit.old_size, steps + max(1, len(edit.written))
        return Trace(found, revision, size, steps)

    def record(self, revision: int, edit: Edit) -> None:
        if not self.first_revision:
            return
        self.encoded[revision] = encoded = _encode(edit)
        self._size += _OVERHEAD + len(encoded)
        while self._size > EDITS_SIZE_MAX:
            oldest, encoded = self.encoded.popitem(last=False)
            self._size -= _OVERHEAD + len(encoded)
            self._mark_dropped(oldest)

    def _mark_dropped(self, revision: int) -> None:
        if revision <= self.forgotten_revision:
            return
        block, bit = divmod(revision, BLOCK_REVISIONS)
        self.dropped[block] = self.dropped.get(block, 0) | 1 << bit
        if len(self.dropped) > BLOCKS_MAX:
            del self.dropped[lowest := min(self.dropped)]
            self.forgotten_revision = (lowest + 1) * BLOCK_REVISIONS - 1

    def may_have_dropped(self, revision: int) -> bool:
        block, bit = divmod(revision, BLOCK_REVISIONS)
        return revision <= self.forgotten_revision or bool(self.dropped.get(block, 0) >> bit & 1)

    def restore(self, row: EditRow) -> None:
        require(self.first_revision > 0 and row.version not in self.encoded, "an edit is misplaced or repeated")
        self.record(row.version, _decode(row.edit))

    def restore_bounds(self, row: EditBoundsRow) -> None:
        self.first_revision, self.forgotten_revision = row.first_version, row.forgotten_version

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
    rows=lambda it: [(24, EditBoundsRow(it.first_revision, it.forgotten_revision))] if it.first_revision else [],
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
    rows=lambda it: ((16 + len(edit), EditRow(revision, edit)) for revision, edit in it.encoded.items()),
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
