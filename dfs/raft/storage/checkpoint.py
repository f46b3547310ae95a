"""Checkpoints (Raft snapshots): the whole replicated state in one checksummed file.

Format: `MAGIC`, frames of `size crc32c data`, and a trailer with the BLAKE2b digest of everything before it. The first
frame holds the last two log entries that the state includes and, once the membership has changed, the configuration
as of those entries. A file is renamed to `checkpoint-<log index>.dfs` only after it has been fsynced, and never
overwrites an older checkpoint.

A forked child writes the checkpoint. The leader sends it to a follower in pieces of bounded size. The follower verifies
and loads it in a single pass, in short steps that do not block the event loop, and replaces its state only after the
whole file has been verified.
"""

import contextlib
import hashlib
import os
import re
import signal
import struct
import time
from collections.abc import Callable, Generator, Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import BinaryIO

import msgspec

from dfs.errors import StorageCorrupt
from dfs.raft.configuration import Configuration
from dfs.raft.entry import Entry
from dfs.raft.replicated_log import CheckedLoading, CheckpointFile, IncrementalLoader, Loading, StateMachine
from dfs.raft.storage.forks import EXIT_NOT_OS, check_parent, fork_child, while_child_of
from dfs.raft.storage.journal import CHECKPOINTS
from dfs.rules.checksum import crc32c
from dfs.runtime.log import get_logger
from dfs.system import presence
from dfs.system.files import make_directory, sync_directory

MAGIC = b"DFScp\r\n\x01"  # the last byte is the format version
FRAME_SIZE_MAX = 64 * 1024 * 1024  # bytes; a state machine must dump its state in smaller pieces
PIECE_SIZE = 256 * 1024  # bytes sent to a follower per message
KEPT = 2  # checkpoints retained: the newest and the previous one
WRITE_TIMEOUT_S = 1800.0  # a child that takes longer is killed, and the checkpoint fails
_SYNC_EVERY = 2 * 1024 * 1024  # bytes received per fdatasync; kept small because each one blocks the event loop
_DIGEST_SIZE = 32
_FRAME = struct.Struct("<II")  # size, crc
_TRAILER = 0xFFFFFFFF  # value of the size field that marks the trailer
_FILE_NAME = re.compile(r"checkpoint-(\d{20})\.dfs")

_log = get_logger(__name__)


@dataclass(frozen=True, slots=True)
class CheckpointHead:
    """The log position of a checkpoint: it includes all entries up to `last`. `previous` is the entry before that."""

    previous: Entry
    last: Entry
    configuration: Configuration | None = None  # in effect after `last`; None if cluster.ini applies

    @property
    def index(self) -> int:
        return self.last[1]


class _StoredHead(msgspec.Struct, array_like=True, forbid_unknown_fields=True):
    previous: Entry
    last: Entry
    configuration: Configuration | None = None


_HEAD_DECODER = msgspec.msgpack.Decoder(_StoredHead)


def _damaged(path: Path, why: str) -> StorageCorrupt:
    return StorageCorrupt(f"checkpoint {path} is damaged: {why}")


def write_checkpoint(path: Path, head: CheckpointHead, pieces: Iterable[bytes], *, fsync: bool) -> None:
    """Write and fsync a checkpoint file. The caller must fsync the directory."""
    digest = hashlib.blake2b(digest_size=_DIGEST_SIZE)

    def put(data: bytes) -> None:
        digest.update(data)
        file.write(data)

    with path.open("wb") as file:
        put(MAGIC)
        for piece in _with_head(head, pieces):
            if len(piece) > FRAME_SIZE_MAX:
                raise AssertionError(f"a checkpoint frame of {len(piece)} bytes exceeds the limit of {FRAME_SIZE_MAX}")
            put(_FRAME.pack(len(piece), crc32c(piece)))
            put(piece)
        put(_FRAME.pack(_TRAILER, 0))
        file.write(digest.digest())
        file.flush()
        if fsync:
            os.fsync(file.fileno())


def _with_head(head: CheckpointHead, pieces: Iterable[bytes]) -> Iterator[bytes]:
    configuration = () if head.configuration is None else (head.configuration,)
    yield msgspec.msgpack.encode((head.previous, head.last, *configuration))
    yield from pieces


def read_frames(path: Path) -> Generator[bytes]:
    """Yield the checksummed frames of a checkpoint file, header first, or raise `StorageCorrupt`.

    The digest of the whole file is verified only after the last frame.
    """
    digest = hashlib.blake2b(digest_size=_DIGEST_SIZE)
    with path.open("rb") as file:
        magic = file.read(len(MAGIC))
        if magic != MAGIC:
            raise _damaged(path, f"unknown magic number {magic!r}; if a newer version of dfs wrote it, upgrade")
        digest.update(magic)
        while True:
            start = file.read(_FRAME.size)
            digest.update(start)
            size, crc = _FRAME.unpack(start) if len(start) == _FRAME.size else (0, -1)
            if size == _TRAILER:
                break
            data = file.read(size) if size <= FRAME_SIZE_MAX else b""
            if len(data) != size or crc32c(data) != crc:
                raise _damaged(path, f"the checksum of the frame before byte {file.tell()} does not match")
            digest.update(data)
            yield data
        if file.read(_DIGEST_SIZE + 1) != digest.digest():
            raise _damaged(path, "the digest of the whole file does not match")


def verify_checkpoint(path: Path) -> CheckpointHead:
    """Verify the whole file and return its header, or raise `StorageCorrupt`."""
    head, pieces = open_checkpoint(path)
    for _ in pieces:
        pass
    return head


def open_checkpoint(path: Path) -> tuple[CheckpointHead, Generator[bytes]]:
    """Return a checkpoint's header and a generator of the serialized state, piece by piece.

    Both this call and the generator raise `StorageCorrupt`. The file is verified only when the generator is exhausted.
    """
    frames = read_frames(path)
    frame = next(frames, None)
    if frame is None:
        raise _damaged(path, "it is empty")
    try:
        return CheckpointHead(*msgspec.structs.astuple(_HEAD_DECODER.decode(frame))), frames
    except msgspec.DecodeError as error:
        frames.close()
        raise _damaged(path, f"its header cannot be decoded ({error})") from None


def read_pieces(path: Path) -> Iterator[bytes]:
    """Yield the serialized state, piece by piece. Like `open_checkpoint`, verify the file along the way."""
    return open_checkpoint(path)[1]


class CheckpointDirectory:
    """The directory that holds the newest checkpoint and the previous one."""

    def __init__(self, directory: Path, *, fsync: bool) -> None:
        self.root = directory
        self.fsync = fsync
        make_directory(directory)
        for leftover in presence.matching(directory, "*.tmp"):
            leftover.unlink()

    def path(self, index: int) -> Path:
        return self.root / f"checkpoint-{index:020d}.dfs"

    def indexes(self) -> list[int]:
        """Return the log indexes of the checkpoints, oldest first."""
        names = (_FILE_NAME.fullmatch(name) for name in os.listdir(self.root))  # noqa: PTH208 - names are enough
        return sorted(int(name[1]) for name in names if name)

    def find(self, index: int | None = None) -> CheckpointFile | None:
        """Return the checkpoint at `index` (default: the newest), or None if it does not exist."""
        indexes = self.indexes()
        wanted = index if index is not None else indexes[-1] if indexes else 0
        try:
            facts = self.path(wanted).stat()
        except FileNotFoundError:
            return None
        return CheckpointFile(wanted, facts.st_size, max(0.0, time.time() - facts.st_mtime), self.path(wanted))

    def newest(self) -> Path | None:
        indexes = self.indexes()
        return self.path(indexes[-1]) if indexes else None

    def publish(self, draft: Path, index: int) -> None:
        """Rename a finished file into place, and delete all but the two newest checkpoints."""
        draft.rename(self.path(index))
        if self.fsync:
            sync_directory(self.root)
        for old in self.indexes()[:-KEPT]:
            self.path(old).unlink(missing_ok=True)


class CheckpointWriter:
    """A writer of one checkpoint at a time, using a forked child that sees the state as of the fork."""

    def __init__(self, directory: CheckpointDirectory) -> None:
        self._directory = directory
        self._child = 0
        self._begun_s = 0.0
        self._deadline_s = 0.0
        self.index = 0  # log index of the checkpoint being written, or last written

    @property
    def is_writing(self) -> bool:
        return self._child != 0

    def start(self, head: CheckpointHead, dump: Callable[[], Iterator[bytes]]) -> None:
        if self._child:
            raise AssertionError("a checkpoint is already being written")
        self.index = head.index
        self._begun_s = time.monotonic()
        self._deadline_s = self._begun_s + WRITE_TIMEOUT_S
        parent = os.getpid()
        self._child = fork_child(lambda: self._write(head, dump, parent))

    def _write(self, head: CheckpointHead, dump: Callable[[], Iterator[bytes]], parent: int) -> None:
        """In the forked child, write the checkpoint and rename it into place."""
        draft = self._draft(head.index)
        write_checkpoint(draft, head, while_child_of(parent, dump()), fsync=self._directory.fsync)
        check_parent(parent)  # after a restart of the master, the temporary file may belong to its new child
        self._directory.publish(draft, head.index)

    def poll(self) -> bool | None:
        """Return True (once) if the checkpoint completed, False (once) if it failed, and None otherwise."""
        if not self._child:
            return None
        try:
            found, status = os.waitpid(self._child, os.WNOHANG)
        except ChildProcessError:  # the child was reaped elsewhere; it succeeded if the file exists
            found, status = self._child, 0 if presence.exists(self._directory.path(self.index)) else 1
        if not found:
            if time.monotonic() > self._deadline_s:
                self.stop()
                _log.error("checkpoint_timeout", index=self.index, timeout_s=WRITE_TIMEOUT_S)
                return False
            return None
        self._child = 0
        if not status:
            CHECKPOINTS.observe(time.monotonic() - self._begun_s)
        else:
            code = os.waitstatus_to_exitcode(status)
            why = os.strerror(code) if 0 < code < EXIT_NOT_OS else f"exit status {code}"
            _log.error("checkpoint_failed", index=self.index, folder=str(self._directory.root), why=why)
        return not status

    def stop(self) -> None:
        """Kill the child process that is writing a checkpoint, if any, and delete its unfinished file."""
        child, self._child = self._child, 0
        if child:
            with contextlib.suppress(ProcessLookupError, ChildProcessError):
                os.kill(child, signal.SIGKILL)
                os.waitpid(child, 0)
            self._draft(self.index).unlink(missing_ok=True)

    def _draft(self, index: int) -> Path:
        return self._directory.root / f"checkpoint-{index:020d}.tmp"


@dataclass(frozen=True, slots=True)
class CheckpointPiece:
    """A byte range of a checkpoint file, sent to a follower. `index` is the log index of the checkpoint."""

    index: int
    offset: int
    data: bytes
    is_last: bool


class CheckpointSender:
    """A reader of one checkpoint, piece by piece. It keeps the file open, so deleting the checkpoint is harmless."""

    def __init__(self, path: Path, index: int) -> None:
        self._file: BinaryIO = path.open("rb")
        self._size = os.fstat(self._file.fileno()).st_size
        self._index = index
        self._offset = 0

    def next_piece(self) -> CheckpointPiece:
        offset, data = self._offset, self._file.read(PIECE_SIZE)
        self._offset += len(data)
        return CheckpointPiece(self._index, offset, data, self._offset >= self._size)

    def close(self) -> None:
        self._file.close()


class CheckpointReceiver:
    """Assembles a checkpoint file from the byte ranges that the leader sends.

    A gap, or a range of a different checkpoint, abandons the transfer.
    """

    def __init__(self, directory: CheckpointDirectory) -> None:
        self._directory = directory
        self._draft = directory.root / "received.tmp"
        self._file: BinaryIO | None = None
        self._index = self._offset = self._synced = 0

    def take(self, piece: CheckpointPiece) -> Path | None:
        """Write a received range of a checkpoint. After the last, return the temporary file, fsynced but unverified."""
        if piece.offset == 0:
            self.close()
            self._file, self._index, self._offset, self._synced = self._draft.open("wb"), piece.index, 0, 0
        if self._file is None or (piece.index, piece.offset) != (self._index, self._offset):
            self.close()
            return None
        self._file.write(piece.data)
        self._offset += len(piece.data)
        if self._directory.fsync and (piece.is_last or self._offset - self._synced >= _SYNC_EVERY):
            self._file.flush()
            os.fdatasync(self._file.fileno())
            self._synced = self._offset
        if not piece.is_last:
            return None
        self.close()
        return self._draft

    def close(self) -> None:
        if self._file is not None:
            self._file.close()
            self._file = None


class Installation:
    """A received checkpoint that is being loaded into the state machine.

    Call `loading.step` until it returns True, which means loaded and verified. Then call `loading.install`, and `step`
    again until it returns True, to free the old state.
    """

    def __init__(self, draft: Path, machine: StateMachine) -> None:
        """Open the file; raise `StorageCorrupt` if its header is unreadable."""
        self.draft = draft
        self.head, self._pieces = open_checkpoint(draft)
        self.loading: Loading
        if isinstance(machine, IncrementalLoader):
            self.loading = machine.begin_load(self._pieces)
        else:
            self.loading = _SingleStepLoading(machine.load, self._pieces)

    @property
    def loses_changes(self) -> bool:
        """Whether the loaded state is known to lack changes of the current one, which Raft itself rules out."""
        return isinstance(self.loading, CheckedLoading) and self.loading.loses_changes

    def close(self) -> None:
        """Stop loading the received checkpoint."""
        self._pieces.close()


class _SingleStepLoading:
    """A `Loading` adapter for a state machine that cannot load incrementally."""

    def __init__(self, load: Callable[[list[bytes]], None], pieces: Iterator[bytes]) -> None:
        self._load, self._pieces = load, pieces
        self._loaded: list[bytes] = []

    def step(self) -> bool:
        piece = next(self._pieces, None)
        if piece is not None:
            self._loaded.append(piece)
        return piece is None

    def install(self) -> None:
        self._load(self._loaded)
