"""Divides the changes of a commit into calls, and decides what to do with the gaps between written ranges. Pure.

A gap is sent in one of three ways:

- *Kept*: an extent that leaves the file's bytes as they are. One call can have `KEPT_EXTENTS_MAX` of them.
- *Filled*: its bytes, read from the file or zeros beyond its end, are stored again. This saves extents and calls.
- A *hole*, beyond the end of the file.

A call with a filled gap or a hole would overwrite the data of another client, so it is valid for only one revision.
"""

from collections.abc import Iterable, Iterator
from typing import Final, NamedTuple

from dfs.mount.buffers.dirty_ranges import DirtyRanges, Part, Range
from dfs.net.messages import COMMIT_CHUNKS_MAX
from dfs.net.parts import KEPT_EXTENTS_MAX

CONFLICTS_MAX: Final = 50  # retries of one call; each conflict means that another client has made progress
GAP_SIZE_MAX: Final = 64 * 1024  # the largest gap that is filled
SMALL_GAP_SIZE_MAX: Final = 4096  # the same, in a commit that would otherwise store too many filled bytes
FILLED_SIZE_MAX: Final = 16 * 1024 * 1024  # too many is more than this, and more than the program has written
READ_SIZE_MAX: Final = 4 * 1024 * 1024  # bytes that one call may read to fill its gaps
GAP_COST_MIN: Final = 512  # the least that a gap counts towards that, which limits the gaps that a call lists
DENSE_COUNT_MIN: Final = 5  # the gaps between this many nearby ranges are filled even if they could be kept
HOLES_MAX: Final = COMMIT_CHUNKS_MAX // 4  # in one call, which leaves enough extents for the data between them


class Rules(NamedTuple):
    """How one commit treats gaps."""

    gap_size_max: int

    def is_hole(self, part: Part) -> bool:
        return part.is_zero and part.length > self.gap_size_max


class Write(NamedTuple):
    """The contiguous parts of one call. A part of the base content is kept, unless it is among the `filled`."""

    parts: list[Part]
    filled: list[Range]


def rules_for(changes: DirtyRanges) -> Rules:
    """Choose the rules of a commit."""
    if changes.written == changes.size:  # no gaps
        return Rules(GAP_SIZE_MAX)
    gaps = (part.length for part in changes.parts(0, changes.size) if part.data is None)
    filled_size = sum(length for length in gaps if length <= GAP_SIZE_MAX)
    is_wasteful = filled_size > max(FILLED_SIZE_MAX, changes.written)
    return Rules(SMALL_GAP_SIZE_MAX if is_wasteful else GAP_SIZE_MAX)


def uncommitted(changes: DirtyRanges, committed: Iterable[Range]) -> Iterator[Part]:
    """Yield the data and the zeros of `changes` that lie outside the `committed` ranges, in order."""
    start = 0
    for offset, length in [*sorted(committed), (changes.size, 0)]:
        yield from (part for part in changes.parts(start, offset) if not part.is_base)
        start = max(start, offset + length)


def plan_writes(parts: Iterable[Part], rules: Rules) -> Iterator[Write]:
    """Divide ordered parts into as few calls as possible, for a file that no other client changes."""
    return _joined(_pieces(parts, rules), rules)


def plan_safe_writes(parts: Iterable[Part], rules: Rules) -> Iterator[Write]:
    """Divide the data among ordered parts into calls that are valid for any revision of the file."""
    return _joined((Write([part], []) for part in parts if part.data is not None), rules)


def plan_delayed_truncation(changes: DirtyRanges) -> tuple[list[Part], bool]:
    """Return the parts of the call that merges an emptied file, and whether they are all of its `changes`.

    If they are too many, the call has only the last data, which makes room in front of the appends of other clients.
    """
    parts = list(changes.parts(0, changes.size))
    if sum(part.is_zero for part in parts) > HOLES_MAX:
        last = parts[-2:] if parts[-1].is_zero else parts[-1:]
        return [Part(0, last[0].offset, is_zero=True), *last], False
    return parts, True


def changed_spans(changes: DirtyRanges) -> Iterator[range]:
    """Yield ranges outside of which no plan replaces an extent."""
    start = end = -1
    for part in uncommitted(changes, ()):
        if end < 0 or part.offset - end > GAP_SIZE_MAX:
            if end >= 0:
                yield range(start, end)
            start = part.offset
        end = part.end
    if end >= 0:
        yield range(start, end)


def _pieces(parts: Iterable[Part], rules: Rules) -> Iterator[Write]:
    """Yield each dense group of parts with its gaps filled, and each other part alone."""
    for group, gaps in _nearby(parts, rules):
        if len(gaps) + 1 >= DENSE_COUNT_MIN:
            yield Write(group, gaps)
        else:
            yield from (Write([part], []) for part in group if not part.is_base)


def _cost(gap: int) -> int:
    return gap and max(gap, GAP_COST_MIN)


def _nearby(parts: Iterable[Part], rules: Rules) -> Iterator[Write]:
    """Group parts whose gaps are short enough to be filled. A hole ends its group."""
    group, read_size = Write([], []), 0
    for part in parts:
        if group.parts:
            last = group.parts[-1]
            gap = part.offset - last.end
            if gap > rules.gap_size_max or read_size + _cost(gap) > READ_SIZE_MAX or rules.is_hole(last):
                yield group
                group, read_size = Write([], []), 0
            elif gap:
                group.parts.append(Part(last.end, gap))
                group.filled.append((last.end, gap))
                read_size += _cost(gap)
        group.parts.append(part)
    if group.parts:
        yield group


def _joined(pieces: Iterable[Write], rules: Rules) -> Iterator[Write]:
    """Join pieces with kept gaps, up to the limits of one call."""
    write, kept_count, hole_count, read_size = Write([], []), 0, 0, 0
    for piece in pieces:
        end = write.parts[-1].end if write.parts else piece.parts[0].offset
        gap, size = piece.parts[0].offset - end, sum(_cost(length) for _, length in piece.filled)
        holes = rules.is_hole(piece.parts[-1])
        has_too_many = kept_count + bool(gap) > KEPT_EXTENTS_MAX or hole_count + holes > HOLES_MAX
        if has_too_many or read_size + size > READ_SIZE_MAX:
            yield write
            write, kept_count, hole_count, read_size = Write([], []), 0, 0, 0
        elif gap:
            write.parts.append(Part(end, gap))
            kept_count += 1
        write.parts.extend(piece.parts)
        write.filled.extend(piece.filled)
        hole_count, read_size = hole_count + holes, read_size + size
    if write.parts:
        yield write
