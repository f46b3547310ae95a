"""The on-disk format and recovery scan of volumes, the append-only files that pack small replicas.

A volume is a sequence of replica records and tombstones; a full volume also has an index file. A record is a header
followed, for a replica, by the content of a plain replica file (dfs.chunk.storage.layout). The header contains its own
offset and its CRC is seeded with the volume's salt, so user data cannot be mistaken for a record. See
docs/internals/chunk-format.md.

A volume is named `<number, 8 hex>-<salt, 16 hex>.vol`. A header has 64 bytes, and its integers are little-endian:

    offset  size  field
    0       4     magic, `DFSr`
    4       2     record version, 1
    6       2     kind: 1 for a replica, 2 for a tombstone
    8       8     offset of this record in the volume
    16      16    chunk handle
    32      4     length of the data; 0 in a tombstone
    36      4     CRC32C of the data; 0 in a tombstone
    40      8     time of publication or deletion, in milliseconds since 1970
    48      4     volume number of the deleted record; 0 in a replica
    52      8     offset of the deleted record; 0 in a replica
    60      4     CRC32C of the preceding 60 bytes, seeded with the CRC32C of the 8 bytes of the salt

Every future version must keep the magic, the offset and the CRC at these positions, so that an older release can tell
it from corruption. The last record of a chunk, by volume number and then offset, is its current replica, unless a
tombstone names that location.

The index has the volume's name with the suffix `.idx`. It consists of the magic `DFSi`, u16 version 1, u16 0, u32
number of records, u64 size of the volume, all headers in order, and a CRC32C of the preceding bytes. An index may be
deleted at any time; the volume is then scanned.
"""

import contextlib
import enum
import errno
import os
import struct
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple

from dfs.chunk.storage.layout import CHUNK_SIZE_MAX, MAGIC, TRAILER_SIZE, decode_footer, file_size, trailer_fields
from dfs.chunk.storage.writeback import PAGE_SIZE
from dfs.errors import ChunkCorrupt, VersionMismatch
from dfs.rules.checksum import Buffer, combine_blocks, crc32c, first_bad_block
from dfs.rules.ids import ChunkHandle
from dfs.runtime.log import get_logger
from dfs.system.descriptors import write_at
from dfs.system.files import opened_fd
from dfs.system.syscalls import memfd_create

RECORD_MAGIC = b"DFSr"
RECORD_VERSION = 1
SALT_SIZE = 8
_FIELDS = struct.Struct("<4sHHQ16sIIQIQI")  # magic, version, the fields of `RecordHeader`, CRC
HEADER_SIZE = _FIELDS.size
_MAGIC_AND_OFFSET = struct.Struct(
    "<4s4xQ"
)  # magic and offset; like the CRC, at the same position in every header version
_BODY_SIZE = HEADER_SIZE - 4  # the CRC of the header covers these bytes
assert HEADER_SIZE == 64

INDEX_MAGIC = b"DFSi"
_INDEX_HEAD = struct.Struct("<4sHHIQ")  # magic, version, reserved, number of headers, end of the volume
_CRC = struct.Struct("<I")


class RecordKind(enum.IntEnum):
    """The type of a record: a replica, or a tombstone that deletes one."""

    REPLICA = 1
    TOMBSTONE = 2


class RecordHeader(NamedTuple):
    """The header of the record (a replica or a tombstone) at `offset` in a volume file.

    In a tombstone, `target_volume` and `target_offset` identify the deleted record, and `length` and `crc` are 0.
    """

    kind: RecordKind
    offset: int
    handle: ChunkHandle
    length: int = 0  # bytes of data
    crc: int = 0  # CRC32C of the data
    moment_ms: int = 0  # wall-clock time of publication or deletion
    target_volume: int = 0
    target_offset: int = 0

    @property
    def size(self) -> int:
        """The size of the whole record in bytes."""
        return HEADER_SIZE + (file_size(self.length) if self.kind is RecordKind.REPLICA else 0)

    @property
    def start(self) -> int:
        """The offset of the replica's data in the volume file."""
        return self.offset + HEADER_SIZE


@dataclass(frozen=True, slots=True)
class VolumeName:
    """The parts of a volume file's name: its number, and the random salt that seeds its header checksums.

    Numbers increase per disk and are never reused.
    """

    number: int
    salt: bytes

    @property
    def text(self) -> str:
        return f"{self.number:08x}-{self.salt.hex()}"

    @classmethod
    def parse(cls, text: str) -> VolumeName | None:
        """Parse the name of a volume file, without its suffix; return None if it is malformed."""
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
    """Decode the record header at `offset`; return None if it is not a valid header of this volume file.

    The CRC is checked before the version. An intact header of an unknown version or kind raises `VersionMismatch`: a
    newer version of dfs acknowledged that record, and treating it as garbage would destroy it.
    """
    if len(data) != HEADER_SIZE:
        return None
    body, location = memoryview(data)[:_BODY_SIZE], _MAGIC_AND_OFFSET.unpack_from(data)
    if location != (RECORD_MAGIC, offset) or crc32c(body, crc32c(salt)) != _CRC.unpack_from(data, _BODY_SIZE)[0]:
        return None
    return _parse_header(data)


def _parse_header(data: Buffer) -> RecordHeader:
    _, version, kind, offset, handle, length, crc, moment_ms, volume, target, _ = _FIELDS.unpack(data)
    is_known = version == RECORD_VERSION and kind in (RecordKind.REPLICA, RecordKind.TOMBSTONE)
    if not is_known or (kind == RecordKind.REPLICA) != (0 < length <= CHUNK_SIZE_MAX):
        raise VersionMismatch(
            f"the record at byte {offset} has version {version} and kind {kind}, which this server does not support"
        )
    return RecordHeader(RecordKind(kind), offset, ChunkHandle(handle), length, crc, moment_ms, volume, target)


def encode_index(headers: list[bytes], end: int) -> bytes:
    """Encode the index file of a full volume file of `end` bytes from its record headers, in order."""
    body = _INDEX_HEAD.pack(INDEX_MAGIC, RECORD_VERSION, 0, len(headers), end) + b"".join(headers)
    return body + _CRC.pack(crc32c(body))


def decode_index(data: bytes) -> tuple[Iterator[RecordHeader], int]:
    """Return the record headers and the volume file's size from its index file; raise `ChunkCorrupt` if corrupt.

    The iterator raises `VersionMismatch` at a header of an unknown version or kind.
    """
    body = memoryview(data)[: -_CRC.size]
    if len(body) < _INDEX_HEAD.size or crc32c(body) != _CRC.unpack_from(data, len(body))[0]:
        raise ChunkCorrupt("the volume index is corrupt")
    magic, version, _, count, end = _INDEX_HEAD.unpack_from(body)
    if (magic, version) != (INDEX_MAGIC, RECORD_VERSION) or len(body) != _INDEX_HEAD.size + count * HEADER_SIZE:
        raise ChunkCorrupt("the volume index has an unsupported format")
    return _headers(body[_INDEX_HEAD.size :]), end


def _headers(body: memoryview) -> Iterator[RecordHeader]:
    for start in range(0, len(body), HEADER_SIZE):
        yield _parse_header(body[start : start + HEADER_SIZE])


SEARCH_WINDOW = 1024 * 1024  # bytes per read when searching for the next valid header
BAD_PAGES_MAX = 8  # unreadable pages tolerated in one scan; more indicate a failing disk

log = get_logger(__name__)


@dataclass(slots=True)
class ScannedVolume:
    """The records found in a volume file, from its index file or by scanning it.

    `headers` lists the valid records in order, and `damaged` the corrupt ones with a reason. `torn` lists the corrupt
    records after `end`, which is the end of the last valid record, or the file size if bad pages follow it. `bad_pages`
    holds the offsets of unreadable pages.
    """

    headers: list[RecordHeader] = field(default_factory=list)
    damaged: list[tuple[RecordHeader, str]] = field(default_factory=list)
    torn: list[tuple[RecordHeader, str]] = field(default_factory=list)
    end: int = 0
    has_index: bool = False
    bad_pages: list[int] = field(default_factory=list)


def read_volume(path: Path, index_path: Path, name: VolumeName, *, skip_bad_pages: bool = False) -> ScannedVolume:
    """List the records of a volume file from its index file, or by scanning it if it has no valid index.

    With `skip_bad_pages`, skip up to BAD_PAGES_MAX unreadable pages. Raise `OSError`, or `VersionMismatch` if a newer
    version of dfs has written to the volume.
    """
    with opened_fd(path, os.O_RDONLY | os.O_NOFOLLOW) as fd:
        size = os.fstat(fd).st_size
        try:
            scan = _scan_skipping_bad_pages if skip_bad_pages else scan_volume
            return _read_index(index_path, size) or scan(fd, size, name)
        except VersionMismatch as error:
            raise VersionMismatch(
                f"{path}: {error.message}; upgrade this chunk server (nothing was truncated)"
            ) from None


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
        log.error("volume_index_damaged", index=path, reason=error, action="scanning the volume instead")
    return None


def _scan_skipping_bad_pages(fd: int, size: int, name: VolumeName) -> ScannedVolume:
    """Scan an in-memory copy of a volume file in which unreadable pages are replaced with zeros."""
    data, bad_pages = read_skipping_bad_pages(fd, 0, size)
    copy = memfd_create("volume")
    try:
        write_at(copy, data, 0)
        return scan_volume(copy, size, name, bad_pages)
    finally:
        os.close(copy)


def read_skipping_bad_pages(fd: int, start: int, size: int, *, gives_up: bool = True) -> tuple[bytes, list[int]]:
    """Read a range with zeros in place of unreadable pages, and return the data and the offsets of those pages.

    With `gives_up`, raise `OSError` after BAD_PAGES_MAX bad pages, because each can stall the drive for seconds.
    """
    data, bad_pages, position, step = bytearray(), list[int](), start, SEARCH_WINDOW
    while position < start + size:
        length = min(step - position % step, start + size - position)
        try:
            data += os.pread(fd, length, position)
        except OSError as error:
            if error.errno != errno.EIO or (gives_up and len(bad_pages) == BAD_PAGES_MAX):
                raise
            if step > PAGE_SIZE:
                step = PAGE_SIZE
                continue
            bad_pages.append(position - position % PAGE_SIZE)
            data += bytes(length)
        position += length
    return bytes(data), bad_pages


def scan_volume(fd: int, size: int, name: VolumeName, bad_pages: Sequence[int] = ()) -> ScannedVolume:
    """Read a volume file record by record and verify every block checksum.

    A corrupt record that is followed by a valid one is listed in `damaged`. Corruption at the end is usually a torn
    write, and is excluded from `end`, unless that region has `bad_pages`, which torn writes do not cause. It can also
    be damage to an acknowledged replica, so its records are listed in `torn`.
    """
    found = ScannedVolume(bad_pages=list(bad_pages))
    torn: list[tuple[RecordHeader, str]] = []  # corrupt records not yet followed by a valid one
    for header, fault in _records_found(fd, size, name):
        reason = fault or record_corruption(os.pread(fd, header.size - HEADER_SIZE, header.start), header)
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
    elif torn or not _is_zero(fd, found.end, size):  # older versions zero-filled ahead of the records
        found.torn = torn
        lost = ",".join(header.handle.hex() for header, _ in torn)
        log.warning("volume_end_torn", volume=name.text, end=found.end, size=size, records=lost)
    return found


def _records_found(fd: int, size: int, name: VolumeName) -> Iterator[tuple[RecordHeader, str]]:
    """Yield each record, with a description of the fault if its header is corrupt and had to be rebuilt."""
    position = 0
    while position < size:
        header = decode_header(os.pread(fd, HEADER_SIZE, position), name.salt, position)
        if header is not None:
            yield header, ""
            position += header.size
            continue
        following = _next_header(fd, position + 1, size, name)
        for rebuilt in _headerless_records(os.pread(fd, (following or size) - position, position), position):
            yield rebuilt, "the record's header is corrupt"
        if following is None:
            return
        log.error("volume_damaged", volume=name.text, offset=position, size=following - position)
        position = following


def _headerless_records(gap: bytes, offset: int) -> list[RecordHeader]:
    """Find the replicas in a part of a volume that starts at `offset` and has no valid header, by their trailers.

    The search runs backwards and skips the data of each replica that it finds.
    """
    found: list[RecordHeader] = []
    limit = len(gap)
    while (start := gap.rfind(MAGIC, 0, limit)) >= 0:
        limit, end = start, start + TRAILER_SIZE
        with contextlib.suppress(ChunkCorrupt, VersionMismatch, struct.error):
            handle, length = trailer_fields(gap[start:end])
            if length > 0 and (first := end - file_size(length) - HEADER_SIZE) >= 0:
                footer = decode_footer(gap[first + HEADER_SIZE + length : end], length, handle)
                found.append(RecordHeader(RecordKind.REPLICA, offset + first, handle, length, footer.crc))
                limit = first
    return found[::-1]


def _is_zero(fd: int, start: int, end: int) -> bool:
    for position in range(start, end, SEARCH_WINDOW):
        if os.pread(fd, min(SEARCH_WINDOW, end - position), position).strip(b"\0"):
            return False
    return True


def _next_header(fd: int, position: int, size: int, name: VolumeName) -> int | None:
    """Return the offset of the first valid record header at or after `position`, or None."""
    while position + HEADER_SIZE <= size:
        window = os.pread(fd, SEARCH_WINDOW, position)
        start = window.find(RECORD_MAGIC)
        while start >= 0:
            location = position + start
            if decode_header(os.pread(fd, HEADER_SIZE, location), name.salt, location) is not None:
                return location
            start = window.find(RECORD_MAGIC, start + 1)
        position += max(1, len(window) - len(RECORD_MAGIC) + 1)
    return None


def record_corruption(body: bytes, header: RecordHeader) -> str:
    """Verify one replica in a volume file; describe any corruption, or return `""`. May raise `VersionMismatch`."""
    if header.kind is RecordKind.TOMBSTONE:
        return ""
    if len(body) != header.size - HEADER_SIZE:
        return f"the volume is truncated: {header.size - HEADER_SIZE - len(body)} bytes of the record are missing"
    view = memoryview(body)
    try:
        footer = decode_footer(view[header.length :], header.length, header.handle)
    except ChunkCorrupt as error:
        return error.message
    if footer.crc != header.crc or combine_blocks(footer.checksums, footer.length) != footer.crc:
        return "the block checksums do not combine to the chunk CRC"
    if (bad := first_bad_block(view[: header.length], footer.checksums)) is not None:
        return f"block {bad} does not match its checksum"
    return ""
