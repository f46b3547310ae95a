"""The on-disk format of the Raft journal, and its integrity checks.

All integers are little-endian. A record is `magic crc size kind a b payload`. The CRC32C covers everything after the
CRC field and is seeded with a random salt of the writing process, so neither stale bytes from an earlier process nor a
record forged inside a command can pass as a record. A segment starts with a HEAD record (seed 0) that holds the salt.

`LogChecksums` is a running checksum of the log. Raft assumes that two logs with the same index and term are identical
up to that entry. The checksum detects violations caused by a bug, or by a master that forgot a term in which it voted
or led.

`SegmentNote` distinguishes a journal from a copy of it. A master started from an older copy of its data directory has
lost votes and acknowledged entries, which Raft cannot detect. A copied file, however, has a different file handle
(dfs.system.file_handle). Each segment's handle is durably recorded before the segment is renamed into place, so even
after a crash, a segment without a matching recorded handle must be a copy. Segments from versions that record no
handles are recognized by their first VOTE record and skipped; the newest remaining segment decides.

A copy is not detected if the journal was last written where handles are unavailable. An original whose handles have
become unavailable counts as a copy.
"""

import enum
import struct
from array import array
from collections.abc import Iterable
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple

import msgspec

from dfs.errors import StorageCorrupt
from dfs.raft.entry import Entry
from dfs.rules.checksum import crc32c
from dfs.system import presence
from dfs.system.file_handle import file_handle

MAGIC = b"dRj1"
FORMAT_FIRST = 1  # segment format that feature level 1 can read (dfs.rules.feature_level)
FORMAT_NEWEST = 2  # same records, but the log may hold commands that feature level 1 cannot interpret

RECOVER = "run `dfs admin recover`, which compares all copies of the metadata (see `dfs help recovery`)"
RECOVERY_ADVICE = (  # an old copy is worse than an empty directory: it has lost votes and acknowledged entries
    f"keep this data_dir, do not put an old copy in its place, and {RECOVER}"
)
_HEADER = struct.Struct("<4sIIBQQ")
_CHECKED = struct.Struct("<IBQQ")  # the header fields that the CRC covers
_HEAD = struct.Struct("<HI")  # format version, salt; then the node's name in UTF-8
HEADER_SIZE = _HEADER.size


class Kind(enum.IntEnum):
    """The record types. Each comment gives the meaning of the fields `a` and `b`."""

    ENTRY = 1  # a: log index; b: term; payload: the command
    TRUNCATE = 2  # a: first log index removed
    VOTE = 3  # a: current term; b: see HAS_SEGMENT_INFO; payload: name of the master voted for, or empty
    MARK = 4  # a: offset up to which this segment is known to be on disk; b: commit index, limited to durable entries
    HEAD = 5  # a: segment number; b: end offset of the previous segment; payload: format, salt, master name
    RESET = 6  # all earlier entries are discarded, because the leader's checkpoint replaced them


class Record(NamedTuple):
    """One valid record; `end` is the offset just after it."""

    kind: int
    a: int
    b: int
    payload: bytes
    end: int


def encode_record(kind: Kind, a: int, b: int, payload: bytes = b"", *, salt: int) -> bytes:
    checked = _CHECKED.pack(len(payload), kind, a, b)
    crc = crc32c(payload, crc32c(checked, salt))
    return b"".join((MAGIC, crc.to_bytes(4, "little"), checked, payload))


def parse_record(data: bytes, offset: int, salt: int) -> Record | None:
    """Return the record at `offset`, or `None` if there is no record with a valid CRC."""
    if offset + HEADER_SIZE > len(data):
        return None
    magic, crc, size, kind, a, b = _HEADER.unpack_from(data, offset)
    start = offset + HEADER_SIZE
    if magic != MAGIC or start + size > len(data):
        return None
    payload = data[start : start + size]
    if crc32c(payload, crc32c(data[offset + 8 : start], salt)) != crc:
        return None
    return Record(kind, a, b, payload, start + size)


@dataclass(frozen=True, slots=True)
class SegmentHead:
    """The header of a journal segment file. `previous_end` is the size of the valid part of the previous one."""

    number: int
    previous_end: int
    version: int
    salt: int
    node: str
    size: int  # bytes of the HEAD record


def encode_head(number: int, previous_end: int, salt: int, node: str, version: int = FORMAT_FIRST) -> bytes:
    payload = _HEAD.pack(version, salt) + node.encode()
    return encode_record(Kind.HEAD, number, previous_end, payload, salt=0)


def parse_head(data: bytes) -> SegmentHead | None:
    record = parse_record(data, 0, 0)
    if record is None or record.kind != Kind.HEAD or len(record.payload) < _HEAD.size:
        return None
    version, salt = _HEAD.unpack_from(record.payload)
    try:
        return SegmentHead(record.a, record.b, version, salt, record.payload[_HEAD.size :].decode(), record.end)
    except UnicodeDecodeError:
        return None


@dataclass(slots=True)
class Replay:
    """The log, term and vote reconstructed from the segments read so far.

    `marked` is the offset up to which the last segment is known to be fsynced, and `committed` the highest recorded
    commit index. `was_emptied` means that the log was emptied, so it does not continue the log that preceded the first
    segment.
    """

    entries: list[Entry] = field(default_factory=list)
    term: int = 0
    vote: str | None = None
    marked: int = 0
    committed: int = 0
    was_emptied: bool = False

    def read_segment(self, data: bytes, head: SegmentHead, limit: int | None, where: str) -> int:
        """Replay the records of a journal segment file and return the offset just after the last one.

        `limit` is the known end of a closed segment, below which every record must be valid. The newest segment has no
        limit: an invalid record is a torn tail and ends it, unless a later fsync marker (MARK record) shows that those
        bytes had been fsynced. Raise `StorageCorrupt` for either kind of corruption.
        """
        offset = head.size
        self.marked = 0
        while limit is None or offset < limit:
            record = parse_record(data, offset, head.salt)
            if record is None:
                break
            self._take(record, where, offset)
            offset = record.end
        if limit is not None:
            if offset != limit:
                raise _damaged(where, offset, f"the valid records do not end at byte {limit}, the end of the segment")
        elif (mark := _covering_mark(data, offset, head.salt)) is not None:
            raise _damaged(where, offset, f"invalid record, although the data up to byte {mark} had been fsynced")
        return offset

    def _take(self, record: Record, where: str, offset: int) -> None:
        kind, index = record.kind, record.a
        if kind == Kind.ENTRY:
            if self.entries and index != self.entries[-1][1] + 1:
                raise _damaged(where, offset, f"log index {index} follows {self.entries[-1][1]}")
            self.entries.append((record.payload, index, record.b))
        elif kind == Kind.TRUNCATE:
            if self.entries:
                del self.entries[max(0, index - self.entries[0][1]) :]
            self.was_emptied |= not self.entries
        elif kind == Kind.VOTE:
            try:
                self.term, self.vote = record.a, record.payload.decode() or None
            except UnicodeDecodeError:
                raise _damaged(where, offset, "a vote record holds a name that is not valid UTF-8") from None
        elif kind == Kind.RESET:
            self.entries, self.was_emptied = [], True
        elif kind == Kind.MARK:
            self.marked = record.a
            self.committed = max(self.committed, record.b)  # older versions write 0
        else:
            raise _damaged(where, offset, f"record kind {kind} is unknown; was this written by a newer version?")


def _covering_mark(data: bytes, offset: int, salt: int) -> int | None:
    """Search past `offset` for a record that proves it was fsynced; return that fsynced offset, or None."""
    position = data.find(MAGIC, offset)
    while position >= 0:
        record = parse_record(data, position, salt)
        if record is not None and record.kind == Kind.MARK and record.a > offset:
            return record.a
        position = data.find(MAGIC, position + 1)
    return None


def _damaged(where: str, offset: int, why: str) -> StorageCorrupt:
    return StorageCorrupt(
        f"the Raft journal is damaged: {where} at byte {offset}: {why}. This master will not start, because guessing "
        f"could undo acknowledged changes; {RECOVERY_ADVICE}"
    )


class LogChecksums:
    """A running CRC32C of the Raft log at each entry in memory, used to detect diverged logs.

    It covers the log from index `start` (0: none). Checksums with different start indexes are not comparable, so a
    follower adopts its leader's start.
    """

    def __init__(self) -> None:
        self.start = self._first = 0
        self._sums = array("I")

    def append(self, command: bytes, index: int, term: int) -> None:
        """Extend the running checksum with the log entry at `index`, discarding any values from that index on."""
        sums = self._sums
        position = index - self._first
        if position != len(sums) or not sums:
            if 0 < position < len(sums):
                del sums[position:]
            else:
                self._begin(index)
                sums = self._sums
        sums.append(crc32c(command, (sums[-1] if sums else 0) ^ term & 0xFFFFFFFF))

    def _begin(self, index: int) -> None:
        self.start = self._first = index
        self._sums = array("I")

    def at(self, index: int) -> int | None:
        """Return the checksum up to and including `index`, or None if it is not available."""
        position = index - self._first
        return self._sums[position] if 0 <= position < len(self._sums) else None

    def adopt(self, start: int, index: int, value: int, following: Iterable[Entry]) -> None:
        """Continue from another master's checksum, which is `value` at `index`."""
        self.start, self._first, self._sums = start, index, array("I", (value,))
        for entry in following:
            self.append(*entry)

    def forget_before(self, index: int) -> None:
        count = min(index - self._first, len(self._sums))
        if count > 0:
            del self._sums[:count]
            self._first += count

    def reset(self) -> None:
        """Discard all checksums; the next entry starts a new sequence."""
        self._begin(0)


SEGMENT_INFO_FILE = "segments.json"
HAS_SEGMENT_INFO = 1  # field `b` of a segment's first VOTE record if the segment was recorded in segments.json
SEGMENT_GLOB = "[0-9]" * 16 + ".seg"
_START_SIZE = 4096  # bytes; a segment's first two records


class SegmentNote(msgspec.Struct, frozen=True, kw_only=True):
    """An entry of segments.json: a journal segment's file handle and the running log checksum at its start.

    The handle (name_to_handle_at) is in hex, and empty if the file system has none.
    """

    number: int
    handle: str
    sum_start: int = 0
    last_index: int = 0
    sum: int = 0


class _Notes(msgspec.Struct, frozen=True):
    format: int
    segments: list[SegmentNote]


_DECODER: msgspec.json.Decoder[_Notes] = msgspec.json.Decoder(_Notes)


def encode_segment_info(infos: dict[int, SegmentNote]) -> bytes:
    return msgspec.json.encode(_Notes(1, list(infos.values())))


def read_segment_info(directory: Path) -> dict[int, SegmentNote]:
    """Return the entries of segments.json by segment number; empty if it is unreadable. Recovery does not need it."""
    path = directory / SEGMENT_INFO_FILE
    try:
        return {info.number: info for info in _DECODER.decode(path.read_bytes()).segments}
    except FileNotFoundError, msgspec.MsgspecError, UnicodeDecodeError, RecursionError:
        return {}


def handle_of(path: Path) -> str:
    return file_handle(path).hex()


def is_copy(directory: Path, *, fsync: bool) -> bool:
    """Return whether the journal files are copies, by comparing their file handles with those in segments.json.

    Without `fsync`, segments.json may lack the newest segments. A segment for which no handle was available counts as
    an original.
    """
    infos = read_segment_info(directory)
    paths = presence.matching(directory, SEGMENT_GLOB)
    verdict = False
    for path in reversed(paths if infos else []):
        info = infos.get(int(path.stem))
        if info is None and not _has_segment_info(path):
            continue
        verdict = info is None or info.handle not in ("", handle_of(path))
        if fsync or not verdict:
            break
    return verdict


def _has_segment_info(path: Path) -> bool:
    with path.open("rb") as file:
        start = file.read(_START_SIZE)
    head = parse_head(start)
    record = None if head is None else parse_record(start, head.size, head.salt)
    return record is not None and record.kind == Kind.VOTE and record.b == HAS_SEGMENT_INFO
