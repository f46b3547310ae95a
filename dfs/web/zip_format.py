"""The encoding of a ZIP archive as a stream (PKWARE's APPNOTE 6.3), with ZIP64 and Unix attributes.

`zipfile` keeps an object for each entry until the end. Here the central directory goes to a file instead, so that
memory does not grow with the number of entries.
"""

import stat
import struct
import zlib
from collections.abc import Iterable, Iterator
from datetime import UTC, datetime
from functools import partial
from typing import IO, Final, NamedTuple

COPY_SIZE: Final = 256 * 1024  # bytes of the central directory in one piece
ZIP64_FROM: Final = 0xFFFFFFFF  # sizes and offsets from here on need ZIP64
_IN_ZIP64: Final = 0xFFFFFFFF  # replaces such a value in its 32-bit field
_COUNT_IN_ZIP64: Final = 0xFFFF
_END_SEARCH_SIZE: Final = 128 * 1024  # more than the tail of a file in which readers look for the end record

_STORED, _DEFLATED = 0, 8
_HAS_DESCRIPTOR, _IS_UTF8 = 1 << 3, 1 << 11
_VERSION, _VERSION_ZIP64, _MADE_ON_UNIX = 20, 45, 3 << 8
_DOS_DIRECTORY: Final = 0x10
_DOS_FIRST_S, _DOS_LAST_S = 315_532_800, 4_354_819_198  # the years 1980 to 2107

_SHARED = struct.Struct("<HHHIIIIHH")  # version, flags, method, time, CRC, both sizes, lengths of name and extra
_CENTRAL_REST = struct.Struct("<HHHII")  # comment length, disk, internal and external attributes, offset
_END64 = struct.Struct("<4sQHHIIQQQQ")
_END64_LOCATOR = struct.Struct("<4sIQI")
_END = struct.Struct("<4sHHHHIIH")


class Member(NamedTuple):
    """An entry. The name of a directory ends with a slash, and `mode` includes the file type."""

    name: bytes
    mode: int
    mtime_s: int


class _Content(NamedTuple):
    method: int
    crc: int
    compressed_size: int
    size: int


class ZipEncoder:
    """Returns the bytes of an archive in order. `central` is an empty file, which collects the central directory."""

    def __init__(self, central: IO[bytes]) -> None:
        self._central = central
        self._offset = self._count = 0

    def whole(self, member: Member, data: bytes) -> bytes:
        """Encode an entry whose content is in memory. The content of a symbolic link is its target."""
        content = _Content(_STORED, zlib.crc32(data), len(data), len(data))
        encoded = _local_header(member, content, is_zip64=False) + data
        self._register(member, content, len(encoded), is_zip64=False)
        return encoded

    def streamed(self, member: Member, size: int, pieces: Iterable[bytes]) -> Iterator[bytes]:
        """Encode a file of `size` bytes, whose CRC follows its content.

        Streaming readers find the end of such an entry only if it is deflated. Level 0 only frames the data.
        """
        is_zip64 = size + size // 1000 >= ZIP64_FROM  # with room for the framing
        header = _local_header(member, _Content(_DEFLATED, 0, 0, 0), is_zip64=is_zip64)
        yield header
        deflater, crc, compressed_size = zlib.compressobj(0, wbits=-zlib.MAX_WBITS), 0, 0
        for piece in pieces:
            crc, framed = zlib.crc32(piece, crc), deflater.compress(piece)
            compressed_size += len(framed)
            yield framed
        rest = deflater.flush()
        content = _Content(_DEFLATED, crc, compressed_size + len(rest), size)
        descriptor = struct.pack("<4sIQQ" if is_zip64 else "<4sIII", b"PK\7\x08", *content[1:])
        self._register(member, content, len(header) + content.compressed_size + len(descriptor), is_zip64=is_zip64)
        yield rest + descriptor

    def end(self) -> Iterator[bytes]:
        """Yield the central directory and the end records, without which no reader accepts the archive."""
        count, size, offset = self._count, self._central.tell(), self._offset
        self._central.seek(0)
        yield from iter(partial(self._central.read, COPY_SIZE), b"")
        records = b""
        if count >= _COUNT_IN_ZIP64 or max(size, offset) >= ZIP64_FROM:
            versions = _MADE_ON_UNIX | _VERSION_ZIP64, _VERSION_ZIP64
            records = _END64.pack(b"PK\6\6", _END64.size - 12, *versions, 0, 0, count, count, size, offset)
            records += _END64_LOCATOR.pack(b"PK\6\7", 0, offset + size, 1)
        count = min(count, _COUNT_IN_ZIP64)
        yield records + _END.pack(b"PK\5\6", 0, 0, count, count, _narrow(size), _narrow(offset), 0)

    def _register(self, member: Member, content: _Content, length: int, *, is_zip64: bool) -> None:
        """Add the central header of an entry that takes `length` bytes of the archive."""
        is_zip64 = is_zip64 or self._offset >= ZIP64_FROM
        shared, variable = _fields(member, content, (self._offset,) if is_zip64 else None)
        attributes = member.mode << 16 | (_DOS_DIRECTORY if stat.S_ISDIR(member.mode) else 0)
        rest = _CENTRAL_REST.pack(0, 0, 0, attributes, _IN_ZIP64 if is_zip64 else self._offset)
        self._central.write(struct.pack("<4sH", b"PK\1\2", _MADE_ON_UNIX | _VERSION_ZIP64) + shared + rest + variable)
        self._offset, self._count = self._offset + length, self._count + 1


def failure_trailer() -> bytes:
    """Return bytes that make readers reject an archive that has been cut off, wherever the cut is.

    Merely stopping is not enough. A streaming reader may accept an end between two entries, and a seeking reader may
    find the end record of a ZIP file that is stored in the archive. So this begins an entry, and never completes it.
    """
    member = Member(b"DOWNLOAD-FAILED", stat.S_IFREG, 0)
    return _local_header(member, _Content(_DEFLATED, 0, 0, 0), is_zip64=False) + bytes(_END_SEARCH_SIZE)


def _narrow(value: int) -> int:
    return _IN_ZIP64 if value >= ZIP64_FROM else value


def _local_header(member: Member, content: _Content, *, is_zip64: bool) -> bytes:
    return b"".join((b"PK\3\4", *_fields(member, content, () if is_zip64 else None)))


def _fields(member: Member, content: _Content, zip64: tuple[int, ...] | None) -> tuple[bytes, bytes]:
    """Return what local and central headers share: the fixed fields, and the name with the extra fields.

    Unless `zip64` is None, the sizes go into a ZIP64 field, followed by its values.
    """
    method, crc, compressed_size, size = content
    extra = _unix_time(member.mtime_s)
    if zip64 is not None:
        values = (size, compressed_size, *zip64)
        extra = struct.pack(f"<HH{len(values)}Q", 1, 8 * len(values), *values) + extra
        compressed_size = size = _IN_ZIP64
    flags = (_HAS_DESCRIPTOR if method == _DEFLATED else 0) | (_IS_UTF8 if _is_utf8(member.name) else 0)
    version, time = _VERSION if zip64 is None else _VERSION_ZIP64, _dos_time(member.mtime_s)
    fixed = _SHARED.pack(version, flags, method, time, crc, compressed_size, size, len(member.name), len(extra))
    return fixed, member.name + extra


def _is_utf8(name: bytes) -> bool:
    return name.decode(errors="replace").encode() == name


def _dos_time(time_s: int) -> int:
    at = datetime.fromtimestamp(min(max(time_s, _DOS_FIRST_S), _DOS_LAST_S), UTC)
    return (at.year - 1980) << 25 | at.month << 21 | at.day << 16 | at.hour << 11 | at.minute << 5 | at.second // 2


def _unix_time(time_s: int) -> bytes:
    """Return Info-ZIP's extended timestamp, which has seconds and no time zone. Readers take it as unsigned."""
    return struct.pack("<HHBI", 0x5455, 5, 1, min(max(time_s, 0), 0xFFFFFFFF))
