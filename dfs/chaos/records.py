"""What the clients of a run asked and were answered, and the records that they appended.

Records say who wrote them and whether they are whole, so every promise about a file of them can be checked here. What
the other calls mean is judged in dfs.chaos.verdict.
"""

from __future__ import annotations

import itertools
import struct
import threading
import time
from collections import Counter
from collections.abc import Callable, Hashable, Iterable
from random import Random
from typing import Any, NamedTuple, TypeVar

from dfs.chaos.linearizability import UNKNOWN, Call
from dfs.checksum import crc32c
from dfs.errors import DfsError
from dfs.formatting import count_text

T = TypeVar("T")
DEFINITE: dict[str, str] = {"already_exists": "exists", "not_found": "missing"}  # error codes that are results
_HEAD = struct.Struct("<4sIIII")  # magic, appender, sequence, size of the body, CRC32C of these three and the body
_MAGIC = b"rec:"
HEAD_SIZE = _HEAD.size


# --- calls


class TimedCall(NamedTuple):
    """A call by the clock. `outcome`: done, unknown, or the code of the error that says that nothing happened."""

    key: Hashable
    name: str
    argument: Any
    result: Any
    outcome: str
    begun_s: float  # monotonic clock
    ended_s: float
    is_read: bool


class History:
    """Written by many client threads at once."""

    def __init__(self) -> None:
        self.calls: list[Call] = []
        self.timed: list[TimedCall] = []  # by their ends
        self.counts: Counter[str] = Counter()  # "name outcome"
        self.changed_s: list[tuple[float, float]] = []  # begin and end of each successful change, monotonic clock
        self.failed_reads: list[tuple[float, float, str]] = []  # begin, end, what was answered
        self._lock = threading.RLock()
        self._events = itertools.count(1)  # of all threads, in their order

    def run(self, key: Hashable, name: str, argument: Any, ask: Callable[[], Any], *, is_read: bool = False) -> Any:
        """Do one call and write it down; return its result, `UNKNOWN`, or None where it surely did nothing.

        An error that does not say "it may have happened" promises that nothing did, so such a call is left out of the
        history: if it did happen after all, the reads after it find no explanation.
        """
        begun = next(self._events)
        call = TimedCall(key, name, argument, None, "done", time.monotonic(), 0.0, is_read)
        try:
            result = ask()
        except DfsError as error:
            if _did_nothing(error):
                self._note_failure(call, error)
                return None
            result = DEFINITE.get(error.code, UNKNOWN)
        is_known = result is not UNKNOWN
        with self._lock:
            call = self._note(call._replace(result=result, outcome="done" if is_known else "unknown"))
            self.calls.append(Call(key, name, argument, result, begun, next(self._events) if is_known else None))
            if is_known and not is_read:
                self.changed_s.append((call.begun_s, call.ended_s))
        return result

    def count(
        self, name: str, ask: Callable[[], T], *, is_read: bool = False, key: Hashable = "", argument: Any = None
    ) -> T | None:
        """Do one call that is judged elsewhere; return its result, None where it failed or found no file."""
        call = TimedCall(key, name, argument, None, "done", time.monotonic(), 0.0, is_read)
        try:
            result = ask()
        except DfsError as error:
            if _did_nothing(error):
                self._note_failure(call, error)
            else:
                self._note(call._replace(outcome=DEFINITE.get(error.code, "unknown")))
            return None
        self._note(call._replace(result=result if isinstance(result, int) else None))  # not whole contents
        return result

    def _note(self, call: TimedCall, outcome: str = "") -> TimedCall:
        """Write down that a call ends now. `outcome`: as it is counted."""
        with self._lock:
            call = call._replace(ended_s=time.monotonic())
            self.timed.append(call)
            self.counts[f"{call.name} {outcome or call.outcome}"] += 1
            return call

    def _note_failure(self, call: TimedCall, error: DfsError) -> None:
        call = self._note(call._replace(outcome=error.code), f"failed ({error.code})")
        if call.is_read:
            self.failed_reads.append((call.begun_s, call.ended_s, f"{call.name}: {error.code}: {error.message}"))


def _did_nothing(error: DfsError) -> bool:
    return error.code not in DEFINITE and not error.may_have_happened


# --- records


class Acknowledged(NamedTuple):
    """Record `sequence` of an appender stands at `offset`: it was told so, or the file shows it."""

    appender: int
    sequence: int
    offset: int


class Copied(NamedTuple):
    """What was read of the file, or of a copy of it, while records were appended, and what had to be in it at least."""

    size: int  # bytes
    crc: int  # CRC32C of all of it
    acknowledged: int  # bytes that had been acknowledged or read before the copy or the reading began


def make_record(appender: int, sequence: int, size: int) -> bytes:
    """Return record `sequence` of an appender, about `size` bytes; the same arguments give the same bytes."""
    body = Random(appender << 32 | sequence).randbytes(max(0, size - HEAD_SIZE))  # noqa: S311 - to be told apart
    return _HEAD.pack(_MAGIC, appender, sequence, len(body), _crc(appender, sequence, body)) + body


def _crc(appender: int, sequence: int, body: bytes) -> int:
    return crc32c(body, crc32c(struct.pack("<III", appender, sequence, len(body))))


def _require(holds: bool, words: str) -> None:
    """Judge also under `python -O`."""
    if not holds:
        raise AssertionError(words)


def parse_records(content: bytes) -> list[Acknowledged]:
    """Return the records of a file; raise AssertionError at the first byte that belongs to no whole record."""
    found, offset = [], 0
    while offset < len(content):
        left = len(content) - offset
        _require(left >= HEAD_SIZE, f"a torn record at {offset}: {count_text(left, 'byte is', 'bytes are')} left")
        magic, appender, sequence, size, crc = _HEAD.unpack_from(content, offset)
        _require(magic == _MAGIC, f"at {offset} begins no record: {content[offset : offset + 16]!r}")
        body = content[offset + HEAD_SIZE : offset + HEAD_SIZE + size]
        what = f"record {sequence} of appender {appender} at {offset}"
        _require(len(body) == size, f"{what} is torn: {len(body)} of {size}")
        _require(_crc(appender, sequence, body) == crc, f"{what} has other bytes")
        found.append(Acknowledged(appender, sequence, offset))
        offset += HEAD_SIZE + size
    return found


def check_exactly_once(content: bytes, acknowledged: Iterable[Acknowledged]) -> list[Acknowledged]:
    """Raise AssertionError unless a file keeps every promise of record append; return its records.

    Every byte belongs to a whole record; each record is there at most once; those of one appender stand in order and
    without a gap; each acknowledged one stands at the offset that was told.
    """
    found = parse_records(content)
    last: dict[int, int] = {}
    for appender, sequence, offset in found:
        before = last.get(appender, 0)
        what = f"record {sequence} of appender {appender} at {offset}"
        _require(sequence > before, f"{what} comes after record {before}: it is doubled or out of order")
        _require(sequence == before + 1, f"{what} follows record {before}: one is missing")
        last[appender] = sequence
    places = {(appender, sequence): offset for appender, sequence, offset in found}
    for appender, sequence, offset in acknowledged:
        actual = places.get((appender, sequence))
        _require(
            actual == offset,
            f"record {sequence} of appender {appender} was acknowledged at {offset}, it is at {actual}",
        )
    return found


def check_copies(content: bytes, copies: Iterable[Copied]) -> None:
    """Raise AssertionError unless each copy is a beginning of the file with all that was acknowledged before it."""
    crc, at = 0, 0
    for copy in sorted(copies):
        size = count_text(copy.size, "byte")
        _require(
            copy.size >= copy.acknowledged,
            f"a copy has {size}, though {copy.acknowledged} had been acknowledged or read before",
        )
        crc, at = crc32c(content[at : copy.size], crc), copy.size
        _require(
            copy.size <= len(content) and crc == copy.crc,
            f"a copy of {size} was no beginning of the file, which has {len(content)} in the end",
        )


def check_order(appends: Iterable[tuple[int, float, float]]) -> None:
    """Raise AssertionError when a record stands before one that was acknowledged before the first was sent.

    `appends`: the offset of each acknowledged record, when it was sent, and when it was acknowledged.
    """
    first_s = float("inf")  # of all records further behind: when the first of them was acknowledged
    for offset, sent_s, acknowledged_s in sorted(appends, reverse=True):
        _require(sent_s <= first_s, f"a record behind {offset} was acknowledged before the one there was sent")
        first_s = min(first_s, acknowledged_s)
