"""The history of client operations in a chaos run, and the format and checks of appended records.

Each record carries its appender, a sequence number and a checksum, so the record append guarantees can be checked from
the file's content. dfs.admin.chaos.verdict checks the other operations.
"""

import itertools
import struct
import threading
import time
from collections import Counter
from collections.abc import Callable, Hashable, Iterable
from random import Random
from typing import Any, NamedTuple

from dfs.admin.chaos.linearizability import UNKNOWN, Call
from dfs.errors import DfsError
from dfs.rules.checksum import crc32c
from dfs.rules.formatting import count_text

DEFINITE: dict[str, str] = {"already_exists": "exists", "not_found": "missing"}  # errors treated as results
_HEAD = struct.Struct("<4sIIII")  # magic, appender, sequence, body size, CRC32C of the last three and the body
_MAGIC = b"rec:"
HEAD_SIZE = _HEAD.size


# --- calls


class TimedCall(NamedTuple):
    """A call with timestamps. `outcome` is "done", "unknown", or the error code of a call that had no effect."""

    key: Hashable
    name: str
    argument: Any
    result: Any
    outcome: str
    begun_s: float  # monotonic clock
    ended_s: float
    is_read: bool


class History:
    """A thread-safe record of all client operations."""

    def __init__(self) -> None:
        self.calls: list[Call] = []
        self.timed: list[TimedCall] = []  # in order of completion
        self.counts: Counter[str] = Counter()  # "name outcome"
        self.changed_s: list[tuple[float, float]] = []  # monotonic start and end time of each successful write
        self.failed_reads: list[tuple[float, float, str]] = []  # start time, end time, error
        self._lock = threading.RLock()
        self._events = itertools.count(1)  # orders invocations and responses across threads

    def run(
        self, key: Hashable, name: str, argument: Any, perform_call: Callable[[], Any], *, is_read: bool = False
    ) -> Any:
        """Perform and record a call; return its result, `UNKNOWN`, or None if it definitely had no effect.

        An error without `may_have_happened` guarantees that the call had no effect, so the call is omitted from the
        checked history. If it took effect anyway, later reads fail the linearizability check.
        """
        begun = next(self._events)
        call = TimedCall(key, name, argument, None, "done", time.monotonic(), 0.0, is_read)
        try:
            result = perform_call()
        except DfsError as error:
            if _had_no_effect(error):
                self._record_failure(call, error)
                return None
            result = DEFINITE.get(error.code, UNKNOWN)
        is_known = result is not UNKNOWN
        with self._lock:
            call = self._record(call._replace(result=result, outcome="done" if is_known else "unknown"))
            self.calls.append(Call(key, name, argument, result, begun, next(self._events) if is_known else None))
            if is_known and not is_read:
                self.changed_s.append((call.begun_s, call.ended_s))
        return result

    def count[T](
        self,
        name: str,
        perform_call: Callable[[], T],
        *,
        is_read: bool = False,
        key: Hashable = "",
        argument: Any = None,
    ) -> T | None:
        """Perform and record a call that is not checked for linearizability; return its result, or None on error."""
        call = TimedCall(key, name, argument, None, "done", time.monotonic(), 0.0, is_read)
        try:
            result = perform_call()
        except DfsError as error:
            if _had_no_effect(error):
                self._record_failure(call, error)
            else:
                self._record(call._replace(outcome=DEFINITE.get(error.code, "unknown")))
            return None
        self._record(call._replace(result=result if isinstance(result, int) else None))  # do not keep file contents
        return result

    def _record(self, call: TimedCall, outcome: str = "") -> TimedCall:
        """Add a completed call to the history. `outcome` overrides the label under which the statistics count it."""
        with self._lock:
            call = call._replace(ended_s=time.monotonic())
            self.timed.append(call)
            self.counts[f"{call.name} {outcome or call.outcome}"] += 1
            return call

    def _record_failure(self, call: TimedCall, error: DfsError) -> None:
        call = self._record(call._replace(outcome=error.code), f"failed ({error.code})")
        if call.is_read:
            self.failed_reads.append((call.begun_s, call.ended_s, f"{call.name}: {error.code}: {error.message}"))


def _had_no_effect(error: DfsError) -> bool:
    return error.code not in DEFINITE and not error.may_have_happened


# --- records


class Acknowledged(NamedTuple):
    """The offset of an appender's record number `sequence`, as acknowledged or as found in the file."""

    appender: int
    sequence: int
    offset: int


class Copied(NamedTuple):
    """A read of the shared record-append file, or of a copy of it, made while records were being appended."""

    size: int  # bytes
    crc: int  # CRC32C of the content
    acknowledged: int  # the minimum valid size: bytes acknowledged or read before the copy or read began


def make_record(appender: int, sequence: int, size: int) -> bytes:
    """Return a deterministic record of about `size` bytes for this appender and sequence number."""
    body = Random(appender << 32 | sequence).randbytes(max(0, size - HEAD_SIZE))  # noqa: S311 - test data
    return _HEAD.pack(_MAGIC, appender, sequence, len(body), _crc(appender, sequence, body)) + body


def _crc(appender: int, sequence: int, body: bytes) -> int:
    return crc32c(body, crc32c(struct.pack("<III", appender, sequence, len(body))))


def _require(holds: bool, description: str) -> None:
    """Raise AssertionError unless the condition holds. Unlike `assert`, this works under `python -O`."""
    if not holds:
        raise AssertionError(description)


def parse_records(content: bytes) -> list[Acknowledged]:
    """Parse a file into records; raise AssertionError at the first incomplete or corrupt one."""
    found, offset = [], 0
    while offset < len(content):
        left = len(content) - offset
        _require(left >= HEAD_SIZE, f"a torn record at {offset}: {count_text(left, 'byte is', 'bytes are')} left")
        magic, appender, sequence, size, crc = _HEAD.unpack_from(content, offset)
        _require(magic == _MAGIC, f"no record header at offset {offset}: {content[offset : offset + 16]!r}")
        body = content[offset + HEAD_SIZE : offset + HEAD_SIZE + size]
        what = f"record {sequence} of appender {appender} at {offset}"
        _require(len(body) == size, f"{what} is torn: {len(body)} of {size} bytes")
        _require(_crc(appender, sequence, body) == crc, f"{what} has a checksum mismatch")
        found.append(Acknowledged(appender, sequence, offset))
        offset += HEAD_SIZE + size
    return found


def check_exactly_once(content: bytes, acknowledged: Iterable[Acknowledged]) -> list[Acknowledged]:
    """Check the record append guarantees and return the file's records; raise AssertionError on a violation.

    Every byte must belong to a complete record. Each appender's records must be in order, without duplicates or gaps.
    Each acknowledged record must be at its acknowledged offset.
    """
    found = parse_records(content)
    last: dict[int, int] = {}
    for appender, sequence, offset in found:
        before = last.get(appender, 0)
        what = f"record {sequence} of appender {appender} at {offset}"
        _require(sequence > before, f"{what} follows record {before}: it is duplicated or out of order")
        _require(sequence == before + 1, f"{what} follows record {before}: one is missing")
        last[appender] = sequence
    offsets = {(appender, sequence): offset for appender, sequence, offset in found}
    for appender, sequence, offset in acknowledged:
        actual = offsets.get((appender, sequence))
        _require(
            actual == offset,
            f"record {sequence} of appender {appender} was acknowledged at offset {offset} but "
            + ("is missing" if actual is None else f"is at offset {actual}"),
        )
    return found


def check_copies(content: bytes, copies: Iterable[Copied]) -> None:
    """Check the reads made during the appends against the final file; raise AssertionError on a violation.

    Each read must be a prefix of the final content and include all records acknowledged before the read began.
    """
    crc, at = 0, 0
    for copy in sorted(copies):
        size = count_text(copy.size, "byte")
        _require(
            copy.size >= copy.acknowledged,
            f"a read of the appended file returned {size}, but {copy.acknowledged} were acknowledged or read before",
        )
        crc, at = crc32c(content[at : copy.size], crc), copy.size
        _require(
            copy.size <= len(content) and crc == copy.crc,
            f"a read returned {size}, not a prefix of the final file of {len(content)} bytes",
        )


def check_order(appends: Iterable[tuple[int, float, float]]) -> None:
    """Raise AssertionError if the order of records in the file contradicts their real-time order.

    `appends` holds the offset, send time and acknowledgement time of each acknowledged record.
    """
    first_s = float("inf")  # the earliest acknowledgement among the records at higher offsets
    for offset, sent_s, acknowledged_s in sorted(appends, reverse=True):
        _require(sent_s <= first_s, f"the record at offset {offset} was sent after a later record was acknowledged")
        first_s = min(first_s, acknowledged_s)
