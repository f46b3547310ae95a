"""Ordering of appended records and detection of retried ones (docs/internals/record-append.md).

The logic is deterministic and does no I/O: the same append requests produce the same offsets and deduplication state on
every server and after every restart.
"""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass

import msgspec

from dfs.errors import AppenderUnknown, Conflict, InvalidArgument, LimitExceeded, TailClosed
from dfs.net import messages as m
from dfs.net.parts import AppenderState, RecordGroup
from dfs.rules.ids import ID_SIZE, id_text


@dataclass(slots=True)
class _AppenderEntry:
    """The state that detects one appending client's retries. `offsets` are the file offsets of its last records."""

    last_sequence: int
    offsets: list[int]
    is_touched: bool = False  # whether the appender has written to this tail
    is_closed: bool = False


@dataclass(frozen=True, slots=True)
class Admission:
    """The file offsets assigned to the records of one append request.

    `offsets` covers all its records. The first `skipped` records are retries of records already stored, and `fresh`
    holds the rest.
    """

    offsets: tuple[int, ...]
    last_sequence: int
    skipped: int
    fresh: RecordGroup | None


class Sequencer:
    """Assigns file offsets to the records appended to one chunk, and detects retried records.

    Only `admit` modifies the state, and it changes nothing if it raises. Admitted records are not yet durable, but no
    rollback is needed, because the chunk accepts no more records after a failed write.
    """

    def __init__(self, base: int, size_max: int, record_size_max: int, appenders: Iterable[AppenderState] = ()) -> None:
        self.length = 0  # bytes admitted
        self._base = base
        self._size_max = size_max
        self._record_size_max = record_size_max
        self._known = {
            state.appender: _AppenderEntry(state.last_sequence, list(state.offsets), False) for state in appenders
        }
        self._kept = sum(len(known.offsets) for known in self._known.values())

    def admit(self, group: RecordGroup) -> Admission:
        """Assign offsets at the end of the chunk to the records of an append request, skipping retried ones.

        Raise `Conflict` for a sequence gap or for a retry of an acknowledged record whose offset was discarded, and
        `TailClosed` if the records do not fit. May also raise `AppenderUnknown`, `InvalidArgument` or `LimitExceeded`.
        """
        check_group(group, self._record_size_max)
        known = self._known.get(group.appender)
        last = 0 if known is None else known.last_sequence
        name = id_text(group.appender)
        if known is None and group.first_sequence != 1:
            raise AppenderUnknown(
                f"appender {name} sent record {group.first_sequence} but is unknown to this file; check which records "
                "the file contains, then continue with a new appender"
            )
        if group.first_sequence > last + 1:
            raise Conflict(f"appender {name} sent record {group.first_sequence}, but its last record was {last}")
        skipped = min(len(group.lengths), last + 1 - group.first_sequence)
        repeated = self._repeated(group, known, skipped) if skipped and known is not None else ()
        fresh_lengths = group.lengths[skipped:]
        is_closing = group.is_closing and not (known is not None and known.is_closed)
        if not fresh_lengths and (not is_closing or known is None):
            return Admission(repeated, last, skipped, None)
        self._check_space(group, known, sum(fresh_lengths), last)
        if known is None:
            known = self._known[group.appender] = _AppenderEntry(0, [])
        offsets = self._enter(known, group, fresh_lengths)
        fresh = msgspec.structs.replace(
            group, first_sequence=last + 1, lengths=fresh_lengths, crcs=group.crcs[skipped:]
        )
        return Admission((*repeated, *offsets), known.last_sequence, skipped, fresh)

    def _repeated(self, group: RecordGroup, known: _AppenderEntry, count: int) -> tuple[int, ...]:
        """Return the offsets originally assigned to the first `count` records of a request, which are retries."""
        start = group.first_sequence - (known.last_sequence - len(known.offsets) + 1)
        if start < 0:
            raise Conflict(
                f"record {group.first_sequence} of appender {id_text(group.appender)} was already appended and "
                "acknowledged; its offset is no longer kept"
            )
        return tuple(known.offsets[start : start + count])

    def _check_space(self, group: RecordGroup, known: _AppenderEntry | None, size: int, last: int) -> None:
        count = len(group.lengths)
        if size > self._record_size_max * m.RECORDS_PER_CHUNK_MIN:
            raise LimitExceeded(f"an append of {size} bytes exceeds the chunk size; send fewer records")
        if self.length + size > self._size_max:
            text = f"the tail chunk is full ({self.length} of {self._size_max} bytes used); request a new tail"
            raise TailClosed(text, room=str(size))
        if last + count - group.first_unacked >= m.RESULTS_MAX or self._kept + count > m.OFFSETS_MAX:
            raise LimitExceeded(
                f"too many unacknowledged records: {last + count + 1 - group.first_unacked} for appender "
                f"{id_text(group.appender)} (limit {m.RESULTS_MAX}) and {self._kept} for the file (limit "
                f"{m.OFFSETS_MAX}); acknowledge earlier records first"
            )
        if known is None and len(self._known) >= m.APPENDERS_MAX:
            raise LimitExceeded(
                f"this file has reached the limit of {m.APPENDERS_MAX} appenders that are open and were active in the "
                "last day; close some, or share one appender"
            )

    def _enter(self, known: _AppenderEntry, group: RecordGroup, lengths: Sequence[int]) -> list[int]:
        offsets = []
        for length in lengths:
            offsets.append(self._base + self.length)
            self.length += length
        before = len(known.offsets)
        known.last_sequence += len(lengths)
        known.offsets += offsets
        surplus = len(known.offsets) - (known.last_sequence - group.first_unacked + 1)
        del known.offsets[: max(0, min(surplus, before))]
        self._kept += len(known.offsets) - before
        known.is_touched = True
        known.is_closed = group.is_closing
        return offsets

    def changed(self) -> tuple[AppenderState, ...]:
        """Return the retry detection state of the clients that appended to this chunk and have not closed."""
        return tuple(
            AppenderState(appender, known.last_sequence, tuple(known.offsets))
            for appender, known in self._known.items()
            if known.is_touched and not known.is_closed
        )

    def closed(self) -> tuple[bytes, ...]:
        return tuple(appender for appender, known in self._known.items() if known.is_closed)


def check_group(group: RecordGroup, record_size_max: int) -> None:
    """Validate the IDs, counts and sizes in an append request; raise `InvalidArgument` or `LimitExceeded`."""
    if len(group.appender) != ID_SIZE:
        raise InvalidArgument(f"appender ID must be {ID_SIZE} bytes, got {len(group.appender)}")
    if not 1 <= group.first_unacked <= group.first_sequence:
        raise InvalidArgument(
            f"first unacknowledged sequence number must be 1 to {group.first_sequence}, got {group.first_unacked}"
        )
    if len(group.lengths) > m.GROUP_RECORDS_MAX or len(group.crcs) != len(group.lengths):
        raise InvalidArgument(
            f"invalid group of {len(group.lengths)} records and {len(group.crcs)} checksums: expected at most "
            f"{m.GROUP_RECORDS_MAX} records with one checksum each"
        )
    if any(not 1 <= length <= record_size_max for length in group.lengths):
        raise LimitExceeded(
            f"a record must be 1 to {record_size_max} bytes (a quarter of a chunk); append larger data as a file"
        )
    if len(group.lengths) > 1 and sum(group.lengths) > m.GROUP_SIZE_MAX:
        raise LimitExceeded(f"a batch of records must not exceed {m.GROUP_SIZE_MAX} bytes")
