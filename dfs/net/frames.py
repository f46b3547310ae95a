"""Encoding and parsing of frames, the unit of transfer on every connection.

docs/internals/wire-protocol.md describes the layout, and golden frames in the tests pin it.

All integers are little-endian. A frame consists of a prefix, a header and a payload. The prefix CRC covers the 32 bytes
before it and is checked before any size is trusted. The header CRC covers the header. The payload is raw chunk data
whose checksums are sent in a header (dfs.rules.checksum), so it is streamed and never buffered here.

The CRCs exist because the TCP checksum misses some errors, and a flipped bit in a size would make the receiver wait for
data that never comes.
"""

import struct

import msgspec

from dfs.errors import FrameCorrupt, FrameTooLarge, VersionMismatch
from dfs.rules.checksum import Buffer, crc32c

MAGIC = b"DFSf"
VERSION = 1
HEADER_SIZE_MAX = 8 * 1024 * 1024  # bytes
PAYLOAD_SIZE_MAX = 256 * 1024 * 1024  # bytes; the largest possible chunk

_FIELDS = struct.Struct("<4sBBHQIIII")  # magic version flags type request_id timeout_ms header payload header_crc
_CRC = struct.Struct("<I")
_PREFIX = struct.Struct(_FIELDS.format + "I")
PREFIX_SIZE = _PREFIX.size
assert PREFIX_SIZE == 36
TYPE_CODE = slice(6, 8)  # the type field within a prefix


class FrameHead(msgspec.Struct, frozen=True, gc=False):
    """The validated fixed-size prefix of a frame.

    `timeout_ms` is how long the sender will wait for the reply; 0 means unspecified.
    """

    type_code: int
    request_id: int
    timeout_ms: int
    header_size: int
    payload_size: int
    header_crc: int

    def check_header(self, header: Buffer) -> None:
        """Raise `FrameCorrupt` if `header` does not match the checksum in the prefix."""
        if crc32c(header) != self.header_crc:
            raise FrameCorrupt(f"header checksum mismatch in a frame of type {self.type_code:#06x}; retry the call")


def encode_frame(
    type_code: int, header: Buffer, *, request_id: int = 0, timeout_ms: int = 0, payload_size: int = 0
) -> bytes:
    """Encode a frame's fixed-size prefix and its header. The caller must then send `payload_size` bytes."""
    size = len(header)
    if size > HEADER_SIZE_MAX:
        raise FrameTooLarge(f"a header of {size} bytes exceeds the limit of {HEADER_SIZE_MAX}; use smaller requests")
    if payload_size > PAYLOAD_SIZE_MAX:
        raise FrameTooLarge(f"a payload of {payload_size} bytes exceeds the limit of {PAYLOAD_SIZE_MAX}")
    fields = _FIELDS.pack(
        MAGIC, VERSION, 0, type_code, request_id, min(timeout_ms, 0xFFFFFFFF), size, payload_size, crc32c(header)
    )
    return b"".join((fields, _CRC.pack(crc32c(fields)), header))


def decode_prefix(prefix: Buffer) -> FrameHead:
    """Decode and validate the first `PREFIX_SIZE` bytes of a frame; raise a `ProtocolError` if they are invalid."""
    magic, version, flags, type_code, request_id, timeout_ms, header, payload, header_crc, crc = _PREFIX.unpack(prefix)
    if magic != MAGIC:
        raise FrameCorrupt(f"not a dfs frame (starts with {magic!r}); is this another service's port?")
    if crc32c(prefix[: _FIELDS.size]) != crc:
        raise FrameCorrupt("prefix checksum mismatch in a frame; retry the call")
    if version != VERSION or flags:
        raise VersionMismatch(
            f"received frame version {version} (flags {flags}), expected {VERSION} (flags 0); upgrade the older side"
        )
    if header > HEADER_SIZE_MAX:
        raise FrameTooLarge(f"the frame declares a header of {header} bytes; the limit is {HEADER_SIZE_MAX}")
    if payload > PAYLOAD_SIZE_MAX:
        raise FrameTooLarge(f"the frame declares a payload of {payload} bytes; the limit is {PAYLOAD_SIZE_MAX}")
    return FrameHead(type_code, request_id, timeout_ms, header, payload, header_crc)


def whole_frame[DataT: (bytes, memoryview)](data: DataT) -> tuple[int, int, int, int, DataT] | None:
    """Return (type code, request ID, timeout_ms, payload size, header) of the frame at the start of `data`.

    This is the fast path for `decode_prefix` and `check_header`. It returns None if the header is incomplete or the
    frame is invalid; those functions then report the cause.
    """
    if len(data) < PREFIX_SIZE:
        return None
    magic, version, flags, type_code, request_id, timeout_ms, size, payload, header_crc, crc = _PREFIX.unpack_from(data)
    header = data[PREFIX_SIZE : PREFIX_SIZE + size]
    is_valid = crc32c(data[: _FIELDS.size]) == crc and magic == MAGIC and version == VERSION and not flags
    if not is_valid or max(size - HEADER_SIZE_MAX, payload - PAYLOAD_SIZE_MAX) > 0 or len(header) != size:
        return None
    return None if crc32c(header) != header_crc else (type_code, request_id, timeout_ms, payload, header)


class FrameParser:
    """An incremental parser that splits a byte stream into frames, for ports that accept no payloads.

    It buffers at most one prefix and one header of validated size. A payload is discarded as it arrives, and shows only
    in the frame's `payload_size`.
    """

    def __init__(self) -> None:
        self._buffer = bytearray()
        self.head: FrameHead | None = None  # the prefix of a frame whose header is incomplete
        self._skip_left = 0  # payload bytes still to discard; the buffer is empty meanwhile

    @property
    def has_partial(self) -> bool:
        """Whether an incomplete frame has been received."""
        return self.head is not None or bool(self._buffer or self._skip_left)

    def feed(self, data: Buffer) -> list[tuple[FrameHead, bytes]]:
        """Return the frames that `data` completes; raise a `ProtocolError` for an invalid prefix or header checksum."""
        if self._skip_left:
            skipped = min(self._skip_left, len(data))
            self._skip_left -= skipped
            data = data[skipped:]
        source: Buffer = data
        if self._buffer:
            self._buffer += data
            source = self._buffer
        frames: list[tuple[FrameHead, bytes]] = []
        start, head = 0, self.head
        while True:
            if head is None:
                if len(source) - start < PREFIX_SIZE:
                    break
                head = decode_prefix(source[start : start + PREFIX_SIZE])
                start += PREFIX_SIZE
            if len(source) - start < head.header_size:
                break
            header = bytes(source[start : start + head.header_size])
            start += head.header_size
            head.check_header(header)
            frames.append((head, header))
            if head.payload_size:
                self._skip_left = max(start + head.payload_size - len(source), 0)
                start += head.payload_size - self._skip_left
            head = None
        self.head = head
        if source is self._buffer:
            del self._buffer[:start]
        else:
            self._buffer += source[start:]
        return frames
