"""What the files of the Raft journal hold, and how it can be believed later.

All integers are little-endian. A record is `magic crc size kind a b payload`; the CRC32C covers everything after itself
and is seeded with the salt of the run that wrote it, so that neither bytes of an older run nor a record forged inside
a command can pass for a record. A segment starts with a HEAD (seeded with 0) that carries the salt.

`LogSums` is a running checksum of the log. Raft compares the term of one entry and concludes that all before it are the
same. That holds unless a master forgot a term in which it voted or led, or there is a bug; then this is the only trace.

`SegmentNote` tells a journal from a copy of it. A master that goes on from an older copy of its folder has forgotten
votes and entries that it promised to keep, and nothing that it or the others remember can tell. But a copy of a file
has another handle (dfs.system.file_handle). A segment is noted, on disk, before it gets its name,
so whatever a crash leaves,
a segment without its note was copied here. Those of programs that note nothing are known by their first record; the
newest one that was noted decides then.
"""

from __future__ import annotations

import enum
import struct
from array import array
from collections.abc import Iterable
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple, TypeAlias

import msgspec

from dfs.checksum import crc32c
from dfs.errors import StorageCorrupt
from dfs.system.file_handle import file_handle

MAGIC = b"dRj1"
FORMAT_FIRST = 1  # of segments that a program of level 1 reads (dfs.feature_level)
FORMAT_NEWEST = 2  # the same records; says that the log holds what such a program does not understand
Entry: TypeAlias = tuple[bytes, int, int]  # command, log index, term; the shape that pysyncobj uses

WAY_OUT = (  # an old copy of the directory would be worse than none: it has forgotten votes and acknowledgements
    "replace this master as docs/admin/operating.md describes (the others have the data); do not bring back an old copy"
)
_HEADER = struct.Struct("<4sIIBQQ")
_CHECKED = struct.Struct("<IBQQ")  # the part of the header under the CRC
_HEAD = struct.Struct("<HI")  # format version, salt; then the node's name in UTF-8
HEADER_SIZE = _HEADER.size


class Kind(enum.IntEnum):
    """`a` and `b` of each kind are named in its comment."""

    ENTRY = 1  # a log index, b term; payload: the command
    TRUNCATE = 2  # a first log index that is no more
    VOTE = 3  # a current term, b see NOTED; payload: name of the node voted for, empty for none
    MARK = 4  # a offset of this segment below which all is known to be on disk, b the same for the commit index
    HEAD = 5  # a segment number, b end of the previous segment; payload: version, salt, node name
    RESET = 6  # the log is empty from here (a checkpoint of the leader replaced it)


class Record(NamedTuple):
    """One sound record; `end` is the offset after it."""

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
    """Return the record at `offset`, `None` when there is none that its CRC vouches for."""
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
    """What a segment says of itself. `previous_end`: where the segment before it ends, tail cut off."""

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
    """The log, the term and the vote as far as the segments were read. `marked`: the last MARK of the last segment.

    `committed`: a log index up to which the entries are committed. `is_begun_anew`: the first entry does not follow the
    log that was there before the first segment.
    """

    entries: list[Entry] = field(default_factory=list)
    term: int = 0
    vote: str | None = None
    marked: int = 0
    committed: int = 0
    is_begun_anew: bool = False

    def read_segment(self, data: bytes, head: SegmentHead, limit: int | None, where: str) -> int:
        """Take in the records after the head; return the offset after the last one.

        `limit` is the known end of an older segment: every record below it must be sound. The newest segment has none:
        a record that is not sound ends it, unless a later MARK says that its bytes were on disk once.
        Raise `StorageCorrupt` in both cases of damage.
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
                raise _damaged(where, offset, f"this segment is sound only below its end at {limit}")
        elif (mark := _later_mark(data, offset, head.salt)) is not None:
            raise _damaged(where, offset, f"bytes below {mark} had reached the disk")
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
            self.is_begun_anew |= not self.entries
        elif kind == Kind.VOTE:
            try:
                self.term, self.vote = record.a, record.payload.decode() or None
            except UnicodeDecodeError:
                raise _damaged(where, offset, "a vote is for a name that cannot be one") from None
        elif kind == Kind.RESET:
            self.entries, self.is_begun_anew = [], True
        elif kind == Kind.MARK:
            self.marked = record.a
            self.committed = max(self.committed, record.b)  # older programs write 0
        else:
            raise _damaged(where, offset, f"record kind {kind} is unknown; was this written by a newer version?")


def _later_mark(data: bytes, offset: int, salt: int) -> int | None:
    """Return the position of a sound MARK after `offset` that covers `offset`, if there is one."""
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
        f"could undo acknowledged changes; {WAY_OUT}"
    )


class LogSums:
    """The CRC32C of all entries from `start` (0: none) up to each one that is held.

    Sums of another start say nothing about these: a master takes over those of its leader, and compares from there on.
    """

    def __init__(self) -> None:
        self.start = self._first = 0
        self._sums = array("I")

    def append(self, command: bytes, index: int, term: int) -> None:
        """Add the entry `index`; what was held from there on is no more."""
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
        """Return the sum up to and with the entry `index`, None when it is not held."""
        position = index - self._first
        return self._sums[position] if 0 <= position < len(self._sums) else None

    def adopt(self, start: int, index: int, value: int, following: Iterable[Entry]) -> None:
        """Go on from the sum of another master, which is `value` at `index`."""
        self.start, self._first, self._sums = start, index, array("I", (value,))
        for entry in following:
            self.append(*entry)

    def forget_before(self, index: int) -> None:
        count = min(index - self._first, len(self._sums))
        if count > 0:
            del self._sums[:count]
            self._first += count

    def reset(self) -> None:
        """Forget all: the next entry begins another log."""
        self._begin(0)


NOTES = "segments.json"
NOTED = 1  # `b` of the VOTE record that a segment begins with: it was noted
SEGMENT_GLOB = "[0-9]" * 16 + ".seg"
_START_SIZE = 4096  # bytes; a segment's first two records


class SegmentNote(msgspec.Struct, frozen=True, kw_only=True):
    """`handle`: in hex; empty where the file system has none. The rest: the sum of the log where the segment begins."""

    number: int
    handle: str
    sum_start: int = 0
    last_index: int = 0
    sum: int = 0


class _Notes(msgspec.Struct, frozen=True):
    format: int
    segments: list[SegmentNote]


_DECODER: msgspec.json.Decoder[_Notes] = msgspec.json.Decoder(_Notes)


def encode_notes(notes: dict[int, SegmentNote]) -> bytes:
    return msgspec.json.encode(_Notes(1, list(notes.values())))


def read_notes(folder: Path) -> dict[int, SegmentNote]:
    """Return the notes by segment number; none when there are none that can be read: they are a witness, no data."""
    path = folder / NOTES
    try:
        return {note.number: note for note in _DECODER.decode(path.read_bytes()).segments}
    except (FileNotFoundError, msgspec.MsgspecError, UnicodeDecodeError, RecursionError):
        return {}


def handle_of(path: Path) -> str:
    return file_handle(path).hex()


def is_copy(folder: Path, *, fsync: bool) -> bool:
    """Whether the journal in `folder` was copied there. Without `fsync` a power cut may have taken the last notes."""
    notes = read_notes(folder)
    paths = sorted(folder.glob(SEGMENT_GLOB), key=str) if folder.exists() else []
    verdict = False
    for path in reversed(paths if notes else []):
        note = notes.get(int(path.stem))
        if note is None and not _was_noted(path):
            continue
        verdict = note is None or note.handle != handle_of(path)
        if fsync or not verdict:
            break
    return verdict


def _was_noted(path: Path) -> bool:
    with path.open("rb") as file:
        start = file.read(_START_SIZE)
    head = parse_head(start)
    record = None if head is None else parse_record(start, head.size, head.salt)
    return record is not None and record.kind == Kind.VOTE and record.b == NOTED
