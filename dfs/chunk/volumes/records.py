"""The bytes of a volume: records of small replicas and of their deletions, the index of a full volume (format:
docs/internals/chunk-format.md), and reading them at start, whatever power cuts or disks did to them.

A record is a header and, for a replica, what a plain file would hold (dfs.chunk.layout). The CRC of a header is seeded
with the volume's salt, and it says its own offset: bytes that users store cannot pass for a record.
"""

from __future__ import annotations

import enum
import errno
import os
import struct
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple

from dfs.checksum import Buffer, combine_blocks, crc32c, first_bad_block
from dfs.chunk.descriptors import opened_fd
from dfs.chunk.layout import CHUNK_SIZE_MAX, decode_footer, file_size
from dfs.chunk.writeback import PAGE_SIZE
from dfs.errors import ChunkCorrupt, VersionMismatch
from dfs.ids import ChunkHandle
from dfs.log import get_logger
from dfs.system.file_handle import write_at

RECORD_MAGIC = b"DFSr"
RECORD_VERSION = 1
SALT_SIZE = 8
_FIELDS = struct.Struct("<4sHHQ16sIIQIQI")  # the fields of `RecordHeader` after magic and version; reserved; the CRC
HEADER_SIZE = _FIELDS.size
_PLACE = struct.Struct("<4s4xQ")  # magic and offset: with the CRC, what every version of a header has in its place
_BODY_SIZE = HEADER_SIZE - 4  # the CRC of the header covers these bytes
assert HEADER_SIZE == 64

INDEX_MAGIC = b"DFSi"
_INDEX_HEAD = struct.Struct("<4sHHIQ")  # magic, version, reserved, number of headers, end of the volume
_CRC = struct.Struct("<I")


class RecordKind(enum.IntEnum):
    """What a record says: here is a replica, or: that one is gone."""

    REPLICA = 1
    TOMBSTONE = 2


class RecordHeader(NamedTuple):
    """What stands before a record at `offset` of its volume.

    Of a tombstone, `target_volume` and `target_offset` are the record that it ends; length and CRC are 0.
    """

    kind: RecordKind
    offset: int
    handle: ChunkHandle
    length: int = 0  # bytes of data
    crc: int = 0  # CRC32C of the data
    moment_ms: int = 0  # when it was published or deleted, wall-clock time
    target_volume: int = 0
    target_offset: int = 0

    @property
    def size(self) -> int:
        """Bytes of the whole record."""
        return HEADER_SIZE + (file_size(self.length) if self.kind is RecordKind.REPLICA else 0)

    @property
    def start(self) -> int:
        """Where the data begins in the volume."""
        return self.offset + HEADER_SIZE


@dataclass(frozen=True, slots=True)
class VolumeName:
    """A volume's number, which grows with each new one on a disk and is never used again, and its salt."""

    number: int
    salt: bytes

    @property
    def text(self) -> str:
        return f"{self.number:08x}-{self.salt.hex()}"

    @classmethod
    def parse(cls, text: str) -> VolumeName | None:
        """Return the name, or None when this is none."""
        number, _, salt = text.partition("-")
        try:
            name = cls(int(number, 16), bytes.fromhex(salt))
        except ValueError:
            return None
        return name if name.text == text and len(name.salt) == SALT_SIZE else None


def encode_header(header: RecordHeader, salt: bytes) -> bytes:
    fields = (RECORD_MAGIC, RECORD_VERSION, header.kind, header.offset, header.handle, header.length, header.crc)
    rest = (header.moment_ms, header.target_volume, header.target_offset, 0)
    body = _FIELDS.pack(*fields, *rest)[:_BODY_SIZE]
    return body + _CRC.pack(crc32c(body, crc32c(salt)))


def decode_header(data: Buffer, salt: bytes, offset: int) -> RecordHeader | None:
    """Return the header of the record at `offset`, or None when the bytes are not one of this volume.

    The CRC is asked before the version: raise `VersionMismatch` for a header that is whole and says what is not known
    here. It was acknowledged by a newer program, and to call it nothing would destroy it.
    """
    if len(data) != HEADER_SIZE:
        return None
    body, place = memoryview(data)[:_BODY_SIZE], _PLACE.unpack_from(data)
    if place != (RECORD_MAGIC, offset) or crc32c(body, crc32c(salt)) != _CRC.unpack_from(data, _BODY_SIZE)[0]:
        return None
    return _understood(data)


def _understood(data: Buffer) -> RecordHeader:
    _, version, kind, offset, handle, length, crc, moment_ms, volume, target, _ = _FIELDS.unpack(data)
    is_known = version == RECORD_VERSION and kind in (RecordKind.REPLICA, RecordKind.TOMBSTONE)
    if not is_known or (kind == RecordKind.REPLICA) != (0 < length <= CHUNK_SIZE_MAX):
        raise VersionMismatch(
            f"the record at byte {offset} has version {version} and kind {kind}, which this program does not know"
        )
    return RecordHeader(RecordKind(kind), offset, ChunkHandle(handle), length, crc, moment_ms, volume, target)


def encode_index(headers: list[bytes], end: int) -> bytes:
    """Return the index of a full volume of `end` bytes from the headers of its records, in order."""
    body = _INDEX_HEAD.pack(INDEX_MAGIC, RECORD_VERSION, 0, len(headers), end) + b"".join(headers)
    return body + _CRC.pack(crc32c(body))


def decode_index(data: bytes) -> tuple[Iterator[RecordHeader], int]:
    """Return the headers of all records and the size of the volume; raise `ChunkCorrupt` when a bit is wrong.

    The headers raise `VersionMismatch` where they are not known here.
    """
    body = memoryview(data)[: -_CRC.size]
    if len(body) < _INDEX_HEAD.size or crc32c(body) != _CRC.unpack_from(data, len(body))[0]:
        raise ChunkCorrupt("the index of a volume is damaged")
    magic, version, _, count, end = _INDEX_HEAD.unpack_from(body)
    if (magic, version) != (INDEX_MAGIC, RECORD_VERSION) or len(body) != _INDEX_HEAD.size + count * HEADER_SIZE:
        raise ChunkCorrupt("the index of a volume is of another format")
    return _headers(body[_INDEX_HEAD.size :]), end


def _headers(body: memoryview) -> Iterator[RecordHeader]:
    for start in range(0, len(body), HEADER_SIZE):
        yield _understood(body[start : start + HEADER_SIZE])


SEARCH_WINDOW = 1024 * 1024  # bytes read at a time when the next sound record is searched
BAD_PAGES_MAX = 8  # that cannot be read, in one go: with more it is the disk

log = get_logger(__name__)


@dataclass(slots=True)
class ScannedVolume:
    """`headers` of all sound records in order; `damaged`: header and reason; `end`: where the last sound one ends.

    `bad_pages`: where there are pages that cannot be read; `end` is behind them.
    """

    headers: list[RecordHeader] = field(default_factory=list)
    damaged: list[tuple[RecordHeader, str]] = field(default_factory=list)
    end: int = 0
    has_index: bool = False
    bad_pages: list[int] = field(default_factory=list)


def read_volume(path: Path, index_path: Path, name: VolumeName, *, is_patient: bool = False) -> ScannedVolume:
    """Return what a volume holds; raise `OSError`, or `VersionMismatch` when a newer program has written to it.

    `is_patient`: when BAD_PAGES_MAX pages or fewer cannot be read, go on without them.
    """
    with opened_fd(path, os.O_RDONLY | os.O_NOFOLLOW) as fd:
        size = os.fstat(fd).st_size
        try:
            scan = _scan_around if is_patient else scan_volume
            return _read_index(index_path, size) or scan(fd, size, name)
        except VersionMismatch as error:
            raise VersionMismatch(f"{path}: {error.message}; upgrade this chunk server, nothing was cut off") from None


def _read_index(path: Path, size: int) -> ScannedVolume | None:
    try:
        headers, end = decode_index(path.read_bytes())
        if end <= size:
            return ScannedVolume(list(headers), end=end, has_index=True)
        log.error("volume_cut_off", index=path, size=size, expected=end)
    except FileNotFoundError:
        return None
    except (ChunkCorrupt, OSError) as error:
        if isinstance(error, OSError) and error.errno != errno.EIO:
            raise
        log.error("volume_index_damaged", index=path, reason=error, action="the volume itself is read instead")
    return None


def _scan_around(fd: int, size: int, name: VolumeName) -> ScannedVolume:
    """Scan a copy that has zeros for the pages that cannot be read."""
    data, bad_pages = read_around(fd, 0, size)
    copy = os.memfd_create("volume")
    try:
        write_at(copy, data, 0)
        return scan_volume(copy, size, name, bad_pages)
    finally:
        os.close(copy)


def read_around(fd: int, start: int, size: int) -> tuple[bytes, list[int]]:
    """Return bytes of a file with zeros for the pages that cannot be read, and where those are.

    Raise `OSError` when there are more than BAD_PAGES_MAX: each may take a drive many seconds.
    """
    data, bad_pages, position, step = bytearray(), list[int](), start, SEARCH_WINDOW
    while position < start + size:
        length = min(step - position % step, start + size - position)
        try:
            data += os.pread(fd, length, position)
        except OSError as error:
            if error.errno != errno.EIO or len(bad_pages) == BAD_PAGES_MAX:
                raise
            if step > PAGE_SIZE:
                step = PAGE_SIZE
                continue
            bad_pages.append(position - position % PAGE_SIZE)
            data += bytes(length)
        position += length
    return bytes(data), bad_pages


def scan_volume(fd: int, size: int, name: VolumeName, bad_pages: Sequence[int] = ()) -> ScannedVolume:
    """Read a volume record by record and verify every block.

    Damage with a sound record behind it is set apart; without one it is a torn end, which was never acknowledged. But
    that leaves no `bad_pages`.
    """
    found = ScannedVolume(bad_pages=list(bad_pages))
    torn: list[tuple[RecordHeader, str]] = []  # damaged records with nothing sound behind them so far
    for header in _records_found(fd, size, name):
        reason = damage_of(os.pread(fd, header.size - HEADER_SIZE, header.start), header)
        if reason:
            torn.append((header, reason))
            continue
        found.damaged += torn
        torn.clear()
        found.headers.append(header)
        found.end = header.offset + header.size
    if bad_pages and bad_pages[-1] + PAGE_SIZE > found.end:
        found.damaged += torn
        found.end = size
    elif torn or not _is_zero(fd, found.end, size):  # earlier releases wrote zeros ahead of records
        lost = ",".join(header.handle.hex() for header, _ in torn)
        log.warning("volume_end_torn", volume=name.text, end=found.end, size=size, records=lost)
    return found


def _records_found(fd: int, size: int, name: VolumeName) -> Iterator[RecordHeader]:
    position = 0
    while position < size:
        header = decode_header(os.pread(fd, HEADER_SIZE, position), name.salt, position)
        if header is not None:
            yield header
            position += header.size
            continue
        following = _next_header(fd, position + 1, size, name)
        if following is None:
            return
        log.error("volume_damaged", volume=name.text, offset=position, size=following - position)
        position = following


def _is_zero(fd: int, start: int, end: int) -> bool:
    for position in range(start, end, SEARCH_WINDOW):
        if os.pread(fd, min(SEARCH_WINDOW, end - position), position).strip(b"\0"):
            return False
    return True


def _next_header(fd: int, position: int, size: int, name: VolumeName) -> int | None:
    """Return where the next sound header at or behind `position` is."""
    while position + HEADER_SIZE <= size:
        window = os.pread(fd, SEARCH_WINDOW, position)
        start = window.find(RECORD_MAGIC)
        while start >= 0:
            place = position + start
            if decode_header(os.pread(fd, HEADER_SIZE, place), name.salt, place) is not None:
                return place
            start = window.find(RECORD_MAGIC, start + 1)
        position += max(1, len(window) - len(RECORD_MAGIC) + 1)
    return None


def damage_of(body: bytes, header: RecordHeader) -> str:
    """Return what is wrong with the bytes that follow a header, `""` when nothing is; raise `VersionMismatch`."""
    if header.kind is RecordKind.TOMBSTONE:
        return ""
    if len(body) != header.size - HEADER_SIZE:
        return f"its volume ends {header.size - HEADER_SIZE - len(body)} bytes too early"
    view = memoryview(body)
    try:
        footer = decode_footer(view[header.length :], header.length, header.handle)
    except ChunkCorrupt as error:
        return error.message
    if footer.crc != header.crc or combine_blocks(footer.checksums, footer.length) != footer.crc:
        return "its checksums do not add up to the chunk's"
    if (bad := first_bad_block(view[: header.length], footer.checksums)) is not None:
        return f"its block number {bad} does not match its checksum"
    return ""
