"""The on-disk format and crash recovery of a tail: the last, unsealed chunk of a file under record append.

See docs/internals/record-append.md. The file is `tails/<32 hex>.tail`. Record data starts at offset 0, as in a sealed
replica, so a tail can be sealed in place by truncating it. Records are committed in batches. The journal, with one
frame per batch, starts at JOURNAL_START (268,500,992), after a hole. The integers of a frame are little-endian:

    size  field
    16    chunk handle
    4     size of the body
    4     0; in format 1, the size of the data
    4     CRC32C of both sizes and the body
    any   the body, a msgpack array, which the code calls the head

The first body is a `TailStart`, `[base, size_max, record_size_max, appenders, 2]`, and each appender in it is `[ID,
last sequence number, offsets]`. Each later body is a `Round`, `[offset, groups]`, with one group per append request:
`[appender ID, first sequence number, first unacknowledged number, lengths, CRC32Cs, is_closing]`.

One fsync covers both data and journal; separate files would need two. The order in which they reach the disk does not
matter, because a batch is valid only if its data matches its checksums. In format 1, which is still readable, the file
has no suffix, the journal starts at offset 0, and the data of each batch follows its frame.

`<32 hex>.seal` is a single frame with a `Seal`, `[length, crc, appenders, closed]`. It is made durable before the tail
is truncated; from then on the length is fixed and the journal is not needed. An empty `<32 hex>.copy` marks a tail that
was copied along with its data directory.

Reflinking the blocks of an append log into the replica (FICLONERANGE) instead would copy the data on ext4.
"""

import os
import struct
import threading
from array import array
from bisect import bisect_right
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from pathlib import Path

import msgspec

from dfs.chunk.storage.identity import TAIL_SUFFIX
from dfs.chunk.storage.layout import CHUNK_SIZE_MAX, FOOTER_SIZE_MAX
from dfs.chunk.storage.writeback import rewrite_pages, start_writeback
from dfs.chunk.tails.order import Sequencer
from dfs.errors import ChunkCorrupt, DfsError, TailClosed, VersionMismatch
from dfs.net.parts import AppenderState, RecordGroup
from dfs.rules.checksum import BLOCK_SIZE, Buffer, combine, crc32c
from dfs.rules.ids import ID_SIZE, ChunkHandle, id_text
from dfs.system.descriptors import write_at
from dfs.system.files import opened_fd, sync_directory

FORMAT_VERSION = 2
JOURNAL_START = CHUNK_SIZE_MAX + -(-FOOTER_SIZE_MAX // BLOCK_SIZE) * BLOCK_SIZE  # past the largest sealed replica
WRITEBACK_SIZE = 256 * 1024  # for batches of at least this size, start writeback before the fsync
READ_SIZE = 16 * BLOCK_SIZE  # bytes per read when computing block checksums

_SIZES = struct.Struct("<III")  # head size, data size, CRC32C of both and the head
FRAME_SIZE = ID_SIZE + _SIZES.size
HEAD_SIZE_MAX = 16 * 1024 * 1024  # bytes; a larger size indicates corruption


class TailStart(msgspec.Struct, frozen=True, array_like=True):
    """The first journal entry of a record append chunk (tail).

    It holds the chunk's offset in the file, its size limits, and each appending client's last sequence number and
    record offsets, which are used to detect retried records.
    """

    base: int
    size_max: int
    record_size_max: int
    appenders: tuple[AppenderState, ...]
    format: int = 1

    def sequencer(self) -> Sequencer:
        """Return a `Sequencer`, which assigns record offsets and detects retries, for the still empty chunk."""
        return Sequencer(self.base, self.size_max, self.record_size_max, self.appenders)


class Round(msgspec.Struct, frozen=True, array_like=True):
    """The journal entry for a batch of appended records that share one fsync, starting at `offset` in the chunk."""

    offset: int
    groups: tuple[RecordGroup, ...]

    @property
    def size(self) -> int:
        return sum(sum(group.lengths) for group in self.groups)

    def records(self) -> Iterator[tuple[int, int]]:
        """Yield (length, CRC) of each record."""
        for group in self.groups:
            yield from zip(group.lengths, group.crcs, strict=True)


@dataclass(slots=True)
class TailContent:
    """The parsed journal of a record append chunk (tail)."""

    start: TailStart
    batches: list[tuple[Round, int]] = field(default_factory=list)  # each with the file offset of its data
    length: int = 0  # bytes of records
    end: int = 0  # end of the last complete frame, relative to the journal


_ENCODER = msgspec.msgpack.Encoder()
_START: msgspec.msgpack.Decoder[TailStart] = msgspec.msgpack.Decoder(TailStart)
_ROUND: msgspec.msgpack.Decoder[Round] = msgspec.msgpack.Decoder(Round)


def check_records(groups: Iterable[RecordGroup], data: Buffer) -> None:
    """Raise `ChunkCorrupt` unless `data` matches the lengths and checksums of the records in `groups`."""
    view, position = memoryview(data), 0
    for group in groups:
        if len(group.lengths) != len(group.crcs) or min(group.lengths, default=1) < 1:
            raise ChunkCorrupt(f"invalid group of {len(group.lengths)} records and {len(group.crcs)} checksums")
        for length, crc in zip(group.lengths, group.crcs, strict=True):
            if crc32c(view[position : position + length]) != crc:
                raise ChunkCorrupt(f"a record of {length} bytes does not match its checksum on arrival; send it again")
            position += length
    if position != len(view):
        raise ChunkCorrupt(f"expected {position} bytes of records, got {len(view)}; send them again")


class TailFile:
    """The file of a record append chunk (tail) that this process created, open for appending and reading.

    Only one batch of records may be written at a time.
    """

    def __init__(self, path: Path, handle: ChunkHandle, fd: int, end: int) -> None:
        self.path = path
        self.handle = handle
        self.length = 0  # bytes of fsynced records
        self.end = end  # file offset of the end of the journal
        self._fd = fd
        self._writing = threading.Lock()
        self._is_ended = False
        self._ends = array("Q")  # end offset of each record
        self._crcs = array("I")

    @classmethod
    def create(cls, path: Path, handle: ChunkHandle, start: TailStart) -> TailFile:
        """Durably create the file of a record append chunk. Raise `OSError` (`FileExistsError` if it exists)."""
        fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
        try:
            frame = encode_start(handle, start)
            write_at(fd, frame, JOURNAL_START)
            os.fdatasync(fd)
            sync_directory(path.parent)
        except BaseException:
            os.close(fd)
            path.unlink(missing_ok=True)
            raise
        return cls(path, handle, fd, JOURNAL_START + len(frame))

    def stage(self, *parts: Buffer) -> None:
        """Write the data of the next batch of records, which stays uncommitted until `append`.

        Raise `OSError`, or `TailClosed` after `end_writing`.
        """
        size = 0
        with self._writing:
            self._check_open()
            for data in parts:
                write_at(self._fd, memoryview(data).cast("B"), self.length + size)
                size += len(data)
        if size >= WRITEBACK_SIZE:
            start_writeback(self._fd, self.length, size)

    def append(self, item: Round) -> None:
        """Commit the records that `stage` wrote, by writing their journal entry and calling fsync.

        Raise like `stage`. After an error, the caller must not append again.
        """
        frame = encode_batch(self.handle, item)
        with self._writing:
            self._check_open()
            try:
                write_at(self._fd, frame, self.end)
                os.fdatasync(self._fd)
            except OSError:
                os.ftruncate(self._fd, self.end)  # otherwise recovery would accept the batch; this call can fail too
                raise
        for length, crc in item.records():
            self.length += length
            self._ends.append(self.length)
            self._crcs.append(crc)
        self.end += len(frame)

    def _check_open(self) -> None:
        if self._is_ended:
            raise TailClosed(f"tail {id_text(self.handle)} was sealed during an append")

    def end_writing(self) -> None:
        """Reject further writes, because the file is about to become a sealed replica."""
        with self._writing:
            self._is_ended = True

    def read(self, offset: int, committed: int, size_max: int) -> tuple[int, list[int], list[int], bytes]:
        """Read whole records, from the one that contains `offset` up to at most the `committed` length.

        Return (offset of the first record, record lengths, record CRCs, data).
        """
        first = index = bisect_right(self._ends, offset)
        start = position = self._ends[index - 1] if index else 0
        lengths: list[int] = []
        while index < len(self._ends) and self._ends[index] <= committed:
            length = self._ends[index] - position
            if lengths and position + length - start > size_max:
                break
            lengths.append(length)
            position, index = self._ends[index], index + 1
        return start, lengths, list(self._crcs[first:index]), _read_all(self._fd, start, position - start)

    def __del__(self) -> None:
        os.close(self._fd)  # only after the last reader is gone, because the descriptor number could be reused


class TailLog:
    """The file of a record append chunk (tail), parsed from disk after a restart or in order to seal it."""

    def __init__(self, path: Path, handle: ChunkHandle, *, is_checked: bool = False) -> None:
        """Read and verify the file; raise `ChunkCorrupt` if it is corrupt, or `OSError` if it cannot be read.

        With `is_checked`, read only the journal; the caller must verify the data against `crc`.
        """
        self.path = path
        self._handle = handle
        with path.open("rb", buffering=0) as file:
            is_inline = path.suffix != TAIL_SUFFIX
            self._content = parse_tail(file.fileno(), handle, is_inline=is_inline, is_checked=is_checked)
        self.length = self._content.length

    def make_durable(self) -> None:
        """Make the file durable even if its writer crashed or its last fsync failed. May raise `OSError`.

        Only the journal and the last batch's data are rewritten, because no frame is written until the previous batch
        is fsynced. The caller must ensure that the file is not sealed concurrently.
        """
        journal = JOURNAL_START if self.path.suffix == TAIL_SUFFIX else 0
        with opened_fd(self.path, os.O_RDWR | os.O_NOFOLLOW) as fd:
            rewrite_pages(fd, journal, journal + self._content.end)
            for item, position in self._content.batches[-1:]:
                rewrite_pages(fd, position, position + item.size)
            os.fdatasync(fd)

    def sequencer(self, length: int) -> Sequencer:
        """Replay the journal for the first `length` bytes; return the next record offset and retry detection state."""
        sequencer = self._content.start.sequencer()
        for item, _ in self._batches(length):
            for group in item.groups:
                if sequencer.admit(group).fresh != group:
                    raise ChunkCorrupt(f"the journal of tail {id_text(self._handle)} contains a duplicate record")
        return sequencer

    def record_count(self, length: int) -> int:
        return sum(len(group.lengths) for item, _ in self._batches(length) for group in item.groups)

    def crc(self, length: int) -> int:
        """Return the CRC32C of the first `length` bytes by combining the record CRCs (a few microseconds each)."""
        crc = 0
        for item, _ in self._batches(length):
            for size, record_crc in item.records():
                crc = combine(crc, record_crc, size)
        return crc

    def content(self, length: int) -> bytes:
        """Return the first `length` bytes of the chunk."""
        batches = self._batches(length)
        with self.path.open("rb", buffering=0) as file:
            return b"".join(_read_all(file.fileno(), position, item.size) for item, position in batches)

    def _batches(self, length: int) -> list[tuple[Round, int]]:
        taken = [(item, position) for item, position in self._content.batches if item.offset + item.size <= length]
        if sum(item.size for item, _ in taken) != length:
            raise ChunkCorrupt(f"no batch of records in tail chunk {id_text(self._handle)} ends at byte {length}")
        return taken


def read_data(path: Path, length: int) -> Iterator[bytes]:
    """Yield the first `length` data bytes of a format 2 file in block-aligned pieces. May raise `OSError`."""
    with path.open("rb", buffering=0) as file:
        for start in range(0, length, READ_SIZE):
            yield _read_all(file.fileno(), start, min(READ_SIZE, length - start))


def encode_start(handle: ChunkHandle, start: TailStart) -> bytes:
    """Encode the first journal entry of a record append chunk, which holds its initial state."""
    return encode_frame(handle, _ENCODER.encode(msgspec.structs.replace(start, format=FORMAT_VERSION)))


def encode_batch(handle: ChunkHandle, item: Round) -> bytes:
    return encode_frame(handle, _ENCODER.encode(item))


def encode_frame(handle: ChunkHandle, head: bytes) -> bytes:
    """Encode one journal entry: chunk handle, sizes, CRC and the msgpack body `head`."""
    sizes = struct.pack("<II", len(head), 0)
    return handle + sizes + struct.pack("<I", crc32c(head, crc32c(sizes))) + head


def decode_head[HeadT](decoder: msgspec.msgpack.Decoder[HeadT], head: bytes, handle: ChunkHandle) -> HeadT:
    """Decode the msgpack body of a journal entry; raise `VersionMismatch` for an unknown type or extra fields.

    The decoder silently drops extra fields, so they are detected by re-encoding the result and comparing sizes.
    """
    try:
        found = decoder.decode(head)
        if len(_ENCODER.encode(found)) >= len(head):
            return found
        reason = "it has unknown fields"
    except (msgspec.MsgspecError, RecursionError) as error:
        reason = str(error)
    raise VersionMismatch(f"a newer version of dfs wrote tail {id_text(handle)} ({reason}); upgrade this chunk server")


def parse_tail(fd: int, handle: ChunkHandle, *, is_inline: bool = False, is_checked: bool = False) -> TailContent:
    """Parse the journal of a record append chunk, up to the first incomplete or corrupt batch of records.

    That batch must be a torn final write.

    `is_inline` selects format 1, and `is_checked` skips verifying the data. Raise `ChunkCorrupt` if the first frame is
    missing or an intact frame follows a corrupt batch, and `VersionMismatch` for a newer format.
    """
    start = 0 if is_inline else JOURNAL_START
    journal = _read_all(fd, start, max(0, os.fstat(fd).st_size - start))
    found = _next_frame(journal, 0, handle)
    if found is None:
        raise ChunkCorrupt(f"the journal of tail chunk {id_text(handle)} has no valid first entry")
    head, position, _ = found
    content = TailContent(decode_head(_START, head, handle), end=position)
    if content.start.format != (1 if is_inline else FORMAT_VERSION):
        raise VersionMismatch(
            f"tail {id_text(handle)} has format {content.start.format}, this chunk server reads formats 1 and "
            f"{FORMAT_VERSION}; upgrade it"
        )
    while (taken := _next_batch(fd, journal, content, handle, is_checked)) is not None:
        item, position, end = taken
        content.batches.append((item, position))
        content.length += item.size
        content.end = end
    if _has_frame(journal, content.end + 1, handle):
        raise ChunkCorrupt(
            f"tail {id_text(handle)} is corrupt at byte {content.end} of its journal: intact batches follow, so this "
            "is not a torn write"
        )
    return content


def _next_batch(
    fd: int, journal: bytes, content: TailContent, handle: ChunkHandle, is_checked: bool
) -> tuple[Round, int, int] | None:
    """Return the next valid batch of records, its data offset and the end of its journal entry, or None."""
    found = _next_frame(journal, content.end, handle)
    if found is None:
        return None
    head, end, inline_size = found
    is_inline = content.start.format == 1
    item = decode_head(_ROUND, head, handle)
    position = end if is_inline else item.offset
    try:
        if item.offset != content.length or not 0 <= item.size <= CHUNK_SIZE_MAX - item.offset:
            return None
        if not is_checked:
            check_records(item.groups, _read_all(fd, position, inline_size if is_inline else item.size))
    except DfsError:
        return None
    return item, position, end + inline_size


def _next_frame(data: bytes, position: int, handle: ChunkHandle) -> tuple[bytes, int, int] | None:
    """Return (msgpack body, data offset, data size) of the intact journal entry at `position`, or None.

    The body is verified by its CRC. The data is only checked to be present.
    """
    if data[position : position + ID_SIZE] != handle or len(data) < position + FRAME_SIZE:
        return None
    head_size, data_size, crc = _SIZES.unpack_from(data, position + ID_SIZE)
    start = position + FRAME_SIZE
    head = data[start : start + head_size]
    if head_size > HEAD_SIZE_MAX or len(data) < start + head_size + data_size:
        return None
    sizes = data[position + ID_SIZE : position + ID_SIZE + 8]
    return (head, start + head_size, data_size) if crc32c(head, crc32c(sizes)) == crc else None


def _has_frame(data: bytes, position: int, handle: ChunkHandle) -> bool:
    """Return whether an intact journal entry starts at or after `position`."""
    while (position := data.find(handle, position)) >= 0:
        if _next_frame(data, position, handle) is not None:
            return True
        position += 1
    return False


def _read_all(fd: int, offset: int, size: int) -> bytes:
    """Read `size` bytes, or fewer at the end of the file."""
    data = os.pread(fd, size, offset)
    while 0 < len(data) < size and (more := os.pread(fd, size - len(data), offset + len(data))):
        data += more
    return data


SEAL_SUFFIX = ".seal"


class Seal(msgspec.Struct, frozen=True, array_like=True):
    """The content of a seal file, which fixes the final length and CRC32C of a record append chunk.

    `appenders` holds the retry detection state of the appending clients that are still open, and `closed` the IDs of
    those that have closed.
    """

    length: int
    crc: int
    appenders: tuple[AppenderState, ...]
    closed: tuple[bytes, ...]


_SEAL: msgspec.msgpack.Decoder[Seal] = msgspec.msgpack.Decoder(Seal)


def seal_path(path: Path, handle: ChunkHandle) -> Path:
    return path.with_name(id_text(handle) + SEAL_SUFFIX)


def write_seal(path: Path, handle: ChunkHandle, seal: Seal) -> None:
    """Durably write the seal file, which fixes the final length and CRC of a record append chunk.

    A file left by a crash or a failed fsync is overwritten. May raise `OSError`.

    The file is not opened with O_TRUNC: the existing seal may be valid and the chunk's journal already removed.
    """
    with opened_fd(path, os.O_WRONLY | os.O_CREAT) as fd:
        frame = encode_frame(handle, _ENCODER.encode(seal))
        write_at(fd, frame, 0)
        os.ftruncate(fd, len(frame))
        os.fdatasync(fd)
    sync_directory(path.parent)


def read_seal(path: Path, handle: ChunkHandle) -> Seal | None:
    """Read the seal file, which fixes the final length and CRC of a record append chunk.

    Return None if it is missing or incomplete; the chunk's journal is then still intact.

    Raise `OSError`, or `VersionMismatch` for a seal in a newer format, whose chunk file may already be truncated.
    """
    try:
        found = _next_frame(path.read_bytes(), 0, handle)
    except FileNotFoundError:
        return None
    return None if found is None else decode_head(_SEAL, found[0], handle)
