"""Divides the changes of a commit into calls, and decides what to do with the gaps between written ranges. Pure.

The changes are a sequence of *parts*: written data, zeros where the file has grown without a write, and *gaps* of
unchanged bytes (`is_base`). One call changes one contiguous range of a file, so it must describe every part in it:

- A gap is *kept*: an extent leaves the file's bytes as they are. One call can have `KEPT_EXTENTS_MAX` of them.
- Or it is *filled*: its bytes are read from the file and stored again. This saves extents and calls.
- Zeros are stored like data if they are as short as a filled gap. Longer ones become a *hole*.

A call with a filled gap or zeros would overwrite the data of another client, so it is valid for only one revision.

`plan_writes` has two stages. `_pieces` makes one *piece* of each dense group of parts, by filling its gaps, and one of
each other part. `_joined` joins pieces into calls, with kept gaps. A group, a piece and a call are each a `Write`.
"""

from collections.abc import Iterable, Iterator
from typing import Final, NamedTuple

from dfs.mount.buffers.dirty_ranges import DirtyRanges, Part, Range
from dfs.net.messages import COMMIT_CHUNKS_MAX
from dfs.net.parts import KEPT_EXTENTS_MAX

CONFLICTS_MAX: Final = 50  # retries of one call; each conflict means that another client has made progress
GAP_SIZE_MAX: Final = 64 * 1024  # the largest gap that is filled
SMALL_GAP_SIZE_MAX: Final = 4096  # the largest gap that is filled in a wasteful commit
FILLED_SIZE_MAX: Final = 16 * 1024 * 1024  # a commit is wasteful if it fills more than this, and more than it writes
READ_SIZE_MAX: Final = 4 * 1024 * 1024  # bytes that one call may read to fill its gaps
GAP_COST_MIN: Final = 512  # the least that a gap counts towards `READ_SIZE_MAX`; this limits the gaps of a call
DENSE_COUNT_MIN: Final = 5  # this many nearby ranges are *dense*: their gaps are filled, not kept
HOLES_MAX: Final = COMMIT_CHUNKS_MAX // 4  # in one call, which leaves enough extents for the data between them


class Rules(NamedTuple):
    """How one commit treats gaps and zeros."""

    gap_size_max: int  # the largest gap that is filled, and the most zeros that are stored

    def is_hole(self, part: Part) -> bool:
        """Return whether a part consists of too many zeros to store them."""
        return part.is_zero and part.length > self.gap_size_max


class Write(NamedTuple):
    """The contiguous parts of one call. A part of the base content is kept, unless it is among the `filled`."""

    parts: list[Part]
    filled: list[Range]


def rules_for(changes: DirtyRanges) -> Rules:
    """Choose the rules of a commit. A *wasteful* one, which would store too many unwritten bytes, fills fewer gaps."""
    if changes.written == changes.size:  # no gaps or zeros
        return Rules(GAP_SIZE_MAX)
    filled_size = 0  # of the gaps and zeros that would be stored
    for part in changes.parts(0, changes.size):
        if part.data is None and part.length <= GAP_SIZE_MAX:
            filled_size += part.length
    is_wasteful = filled_size > max(FILLED_SIZE_MAX, changes.written)
    return Rules(SMALL_GAP_SIZE_MAX if is_wasteful else GAP_SIZE_MAX)


def uncommitted(changes: DirtyRanges, committed: Iterable[Range]) -> Iterator[Part]:
    """Yield the data and the zeros of `changes` that lie outside the `committed` ranges, in order."""
    end_of_file = (changes.size, 0)
    start = 0
    for offset, length in [*sorted(committed), end_of_file]:
        for part in changes.parts(start, offset):
            if not part.is_base:
                yield part
        start = max(start, offset + length)


def plan_writes(parts: Iterable[Part], rules: Rules) -> Iterator[Write]:
    """Divide ordered parts into as few calls as possible, for a file that no other client changes.

    `parts` must be only data and zeros, as from `uncommitted`. The gaps are derived from their offsets.
    """
    return _joined(_pieces(parts, rules), rules)


def plan_safe_writes(parts: Iterable[Part], rules: Rules) -> Iterator[Write]:
    """Divide ordered parts into calls that store only written data, and so are valid for any revision of the file.

    Zeros become kept gaps or are left out. If the parts end with zeros, the caller must extend the file itself.
    """
    pieces = (Write([part], filled=[]) for part in parts if part.data is not None)
    return _joined(pieces, rules)


def plan_replacement(changes: DirtyRanges, rules: Rules) -> list[Part]:
    """Return the first parts of a completely rewritten file, as many as fit in one call. Such a file has no gaps."""
    parts = list(changes.parts(0, changes.size))
    if len(parts) <= 1:
        return parts
    first_write = next(plan_writes(parts, rules))
    return first_write.parts


def plan_delayed_truncation(changes: DirtyRanges) -> tuple[list[Part], bool]:
    """Return the parts to send with a truncation to size 0, and whether they are all of the `changes` after it.

    The masters put the appends of other clients behind these parts, so the parts must reach the file's full size. If
    the changes have too many holes for one call, it has one long hole and the last data. Later calls fill that hole.
    For example, `A.B.C.` is sent as `....C.`, where a dot is a hole.
    """
    parts = list(changes.parts(0, changes.size))
    hole_count = sum(part.is_zero for part in parts)  # this call sends even short zeros as holes
    if hole_count <= HOLES_MAX:
        return parts, True
    last_parts = parts[-2:] if parts[-1].is_zero else parts[-1:]  # zeros are never adjacent, so data comes first
    hole = Part(offset=0, length=last_parts[0].offset, is_zero=True)
    return [hole, *last_parts], False


def changed_spans(changes: DirtyRanges) -> Iterator[range]:
    """Yield the ranges that a commit may store: the changes, and the gaps between them that it may fill."""
    span: range | None = None
    for part in uncommitted(changes, committed=()):
        if span is None:
            span = range(part.offset, part.end)
        elif part.offset - span.stop <= GAP_SIZE_MAX:  # the gap may be filled
            span = range(span.start, part.end)
        else:
            yield span
            span = range(part.offset, part.end)
    if span is not None:
        yield span


def _pieces(parts: Iterable[Part], rules: Rules) -> Iterator[Write]:
    """Yield each dense group of parts with its gaps filled, and each other part alone."""
    for group in _nearby_groups(parts, rules):
        range_count = len(group.filled) + 1
        if range_count >= DENSE_COUNT_MIN:
            yield group
            continue
        for part in group.parts:
            if not part.is_base:
                yield Write([part], filled=[])


def _read_cost(gap_size: int) -> int:
    """Return how much a filled gap counts towards `READ_SIZE_MAX`."""
    return max(gap_size, GAP_COST_MIN) if gap_size else 0


def _nearby_groups(parts: Iterable[Part], rules: Rules) -> Iterator[Write]:
    """Group parts whose gaps are short enough to be filled. A hole ends its group."""
    group = Write(parts=[], filled=[])
    read_size = 0
    for part in parts:
        if group.parts:
            previous = group.parts[-1]
            gap_size = part.offset - previous.end
            gap_cost = _read_cost(gap_size)
            can_fill = gap_size <= rules.gap_size_max and read_size + gap_cost <= READ_SIZE_MAX
            if not can_fill or rules.is_hole(previous):
                yield group
                group = Write(parts=[], filled=[])
                read_size = 0
            elif gap_size:
                group.parts.append(Part(previous.end, gap_size))
                group.filled.append((previous.end, gap_size))
                read_size += gap_cost
        group.parts.append(part)
    if group.parts:
        yield group


def _joined(pieces: Iterable[Write], rules: Rules) -> Iterator[Write]:
    """Join pieces with kept gaps, up to the limits of one call."""
    write = Write(parts=[], filled=[])
    kept_count = 0
    hole_count = 0
    read_size = 0
    for piece in pieces:
        piece_start = piece.parts[0].offset
        gap_start = write.parts[-1].end if write.parts else piece_start
        gap_size = piece_start - gap_start
        added_kept_count = 1 if gap_size else 0
        added_hole_count = 1 if rules.is_hole(piece.parts[-1]) else 0
        added_read_size = sum([_read_cost(length) for _, length in piece.filled])
        fits = (
            kept_count + added_kept_count <= KEPT_EXTENTS_MAX
            and hole_count + added_hole_count <= HOLES_MAX
            and read_size + added_read_size <= READ_SIZE_MAX
        )
        if not fits:
            yield write
            write = Write(parts=[], filled=[])
            kept_count = 0
            hole_count = 0
            read_size = 0
        elif gap_size:
            write.parts.append(Part(gap_start, gap_size))
            kept_count += 1
        write.parts.extend(piece.parts)
        write.filled.extend(piece.filled)
        hole_count += added_hole_count
        read_size += added_read_size
    if write.parts:
        yield write
