"""A file open for writing. Data is uploaded as it is written and committed atomically on close.

A file of up to `HEAD_SIZE` bytes is buffered and stored with one small upload. A larger file is streamed chunk by
chunk. Each chunk stays in memory until all of its servers have it on disk, because a retry must resend it. If the
program pauses, the writer switches to sending only complete chunks, so that no server is kept waiting.
"""

import contextlib
import io
import sys
import threading
import warnings
from collections import deque
from collections.abc import Buffer, Iterator
from typing import Final, Protocol, cast

from msgspec.structs import replace

from dfs.client.calls.attributes import with_creator
from dfs.client.local_files import PIECE_SIZE
from dfs.client.parallel import Cancellation, CancelledTransfer, begin
from dfs.client.rpc.connections import ForkGuard
from dfs.client.write.allocation import KEPT_SIZE, Allocator
from dfs.client.write.failed_blocks import is_closed_by_failed_block
from dfs.client.write.upload import Commit, Upload, check_count
from dfs.errors import InvalidArgument
from dfs.net.messages import ABSENT, CommitFile
from dfs.net.parts import FileStatus, NewAttributes, NewChunk, NewExtent, PackedFile
from dfs.system.memory import map_memory
from dfs.system.waits import Condition

HEAD_SIZE: Final = PIECE_SIZE  # bytes buffered before streaming starts; a smaller file needs no thread
WAITING_SIZE: Final = 64 * 1024  # bytes that a closed file may buffer; a transaction has up to 1,000 such files
AHEAD_SIZE: Final = 32 * 1024 * 1024  # bytes that may be buffered while the previous chunk is not yet on disk
MEMORY_SIZE: Final = 4 * PIECE_SIZE  # bytes per mmap call: two huge pages
SPARE_SIZE: Final = 64 * 1024 * 1024  # bytes that a process keeps for its next writers with a `buffer_size`
SENDERS_MAX: Final = 2  # chunks of one file in flight; each involves several servers
PAUSE_S: Final = 1.0  # stop streaming a chunk if the program does not fill a piece within this time
BLOCKED_S: Final = 20.0  # the same limit while the program is blocked by backpressure; servers wait a minute


def checked_mode(mode: str, *text_options: str | None) -> str:
    """Validate a mode of `open` and return its action: r, w, x or a. Raise `InvalidArgument` if unsupported."""
    action = mode.replace("b", "", 1).replace("t", "", 1)
    if "+" in mode:
        raise InvalidArgument(
            f"mode {mode!r}: a file cannot be open for both reading and writing; use write_at to change part of it"
        )
    if action not in ("r", "w", "x", "a") or ("b" in mode and "t" in mode):
        raise InvalidArgument(f"invalid mode {mode!r}; use r, w, x or a, with b for binary")
    if "b" in mode and any(option is not None for option in text_options):
        raise InvalidArgument(f"mode {mode!r}: binary mode takes no encoding, errors or newline; omit the b for text")
    return action


class Discardable(Protocol):
    """A binary file that stores its data only if it is closed successfully."""

    @property
    def mode(self) -> str: ...

    @property
    def closed(self) -> bool: ...

    def tell(self) -> int: ...

    def close(self) -> None: ...

    def discard(self) -> None: ...

    def forget(self) -> None: ...


class StoredWhenClosed:
    """Mixin for a file that is closed if its `with` block succeeds and discarded if the block raises."""

    def __exit__(self: Discardable, kind: object, *_: object) -> None:
        if kind is None:
            self.close()
        else:
            self.discard()


class DfsWriter(StoredWhenClosed, io.BufferedIOBase):
    """A non-seekable binary file open for writing, returned by `DfsClient.open`.

    `close` commits the data atomically. Nothing is stored after `discard`, if the `with` block raises, or if the file
    is never closed. If `close` raises, nothing is stored unless the error has `may_have_happened` set.
    """

    status: FileStatus | None = None  # the stored file's status; set by the commit
    is_checked = False  # whether the caller has confirmed that the masters would accept the file

    def __init__(
        self,
        upload: Upload,
        commit: Commit,
        replication: int,
        *,
        mode: str,
        start: int = 0,
        waits: bool = False,
        buffer_size: int = 0,
    ) -> None:
        """Create a writer. On commit, it fills in the request `commit` with its chunks and sends it.

        `start` is the initial position (the file size when appending). If `waits` is true, `close` does not commit, and
        the caller must call the method `commit`. A nonzero `buffer_size` bounds the bytes in memory, and thereby the
        size of chunks.
        """
        super().__init__()
        self.name = commit.path
        self.mode = mode
        self.upload = upload
        self._commit = commit
        self.replication = replication
        self._waits = waits
        self._buffer_size = buffer_size
        self._position = start
        self.head = bytearray()
        self._sending: _StreamingUpload | None = None
        self._error: BaseException | None = None  # the error of a failed `write` or `close`
        self._is_finished = False  # committed or discarded
        self._owner = ForkGuard()
        self._lock = threading.RLock()

    def write(self, data: Buffer) -> int:
        """Write all of `data`, blocking while the upload buffer is full. Raise any error of the background upload."""
        with memoryview(data) as given, given.cast("B") as view, self._lock:
            self._check_open()
            try:
                self._add(view)
            except BaseException as error:
                self._error = error  # data may be missing, so the file must never be committed
                raise
            self._position += len(view)
            return len(view)

    def _add(self, view: memoryview) -> None:
        if self._sending is None and len(self.head) + len(view) <= HEAD_SIZE:
            self.head += view
            return
        (self._sending or self._send_head()).add(view)

    def _send_head(self) -> _StreamingUpload:
        allocator = self.upload.begin(self._commit, self.replication, None if self.is_checked else HEAD_SIZE)
        sending = self._sending = _StreamingUpload(self.upload, self.name, allocator, self._buffer_size)
        sending.add(memoryview(self.head))
        self.head = bytearray()
        return sending

    def tell(self) -> int:
        """Return the file offset of the next byte to be written."""
        self._check_open()
        return self._position

    def writable(self) -> bool:
        self._check_open()
        return True

    def close(self) -> None:
        """Commit the file atomically, unless it was opened with `commit=False`, and close it. Idempotent."""
        if self.closed:
            return
        with self._lock:
            if not self._owner.is_here:  # after a fork, only the parent may commit
                super().close()
                return
            if (handled := sys.exception()) is not None and is_closed_by_failed_block(handled):
                self.discard()
                return
            try:
                if not self._waits:
                    self.commit()
                elif len(self.head) > WAITING_SIZE:
                    self._send_head()
                if self._waits and self._sending is not None:
                    self._sending.end()
                    self._sending.keep()
            except BaseException as error:
                self._error = error
                self.discard()
                raise
            super().close()

    def commit(self, *, attributes: NewAttributes | None = None, version: int = 0) -> None:
        """Commit a closed file that was opened with `commit=False`.

        `attributes` are set in the same step, so they can hold a digest of the data. A nonzero `version` replaces only
        that version of the file and raises `Conflict` otherwise. Neither applies to a file opened for appending.
        """
        if self._error is not None:
            raise self._error
        if self._is_finished:
            raise InvalidArgument(f"{self.name!r} was already committed or discarded; open it again to rewrite it")
        self.prepare(attributes=attributes, version=version)
        if self._sending is None:
            status = self.upload.store(io.BytesIO(self.head), self._commit, self.replication)
        else:
            status = self.upload.finish(self._commit, self._sending.end())
        self.settle()
        self.status = status

    def prepare(self, *, attributes: NewAttributes | None = None, version: int = 0) -> None:
        """Set the arguments of `commit` in advance, for a file that `close` or a transaction commits."""
        if attributes is None and not version:
            return
        if not isinstance(self._commit, CommitFile):
            raise InvalidArgument(f"{self.name!r} is open for appending, which takes no attributes or version")
        if attributes is not None:
            self._commit = replace(self._commit, attributes=with_creator(attributes))
        if version:
            self._commit = replace(self._commit, version=version)

    def as_packed(self, extents: tuple[NewExtent, ...]) -> PackedFile:
        """Return the file's entry in the commit of a transaction."""
        assert isinstance(self._commit, CommitFile), "a transaction cannot append"
        version = self._commit.version or (0 if self._commit.overwrite else ABSENT)
        return PackedFile(self.name, extents, 0, version, self._commit.attributes)

    @property
    def is_wanted(self) -> bool:
        """Whether a transaction must include this file.

        True unless it was committed or deliberately discarded. A file that failed is included, so that the transaction
        fails too.
        """
        return not self._is_finished or self._error is not None

    def stored(self) -> tuple[NewChunk, ...]:
        """Return the uploaded chunks of a closed, uncommitted file. A small file has none; its data is in `head`."""
        if not self.closed:
            raise InvalidArgument(f"{self.name!r} is still open; close it before it is committed")
        if self._error is not None:
            raise self._error
        return () if self._sending is None else self._sending.end()

    def settle(self) -> None:
        """Mark the file as committed and release its buffers. Transactions call this after their commit."""
        if self._sending is not None:
            self._sending.leave(is_abandoned=False)
        self._sending, self.head, self._is_finished = None, bytearray(), True

    def discard(self) -> None:
        """Close the file without storing it. Has no effect after the commit."""
        sending, self._sending, self.head, self._is_finished = self._sending, None, bytearray(), True
        super().close()
        # At exit, frozen threads may hold the upload's locks. Its chunks then expire.
        if sending is not None and self._owner.is_here and not sys.is_finalizing():
            sending.leave(is_abandoned=True)

    def __del__(self) -> None:
        self.forget()

    def forget(self) -> None:
        """Discard the file on garbage collection, with a `RuntimeWarning` if it was never closed."""
        was_closed, text = self.closed, f"{self.name!r} was never closed, so it was not stored"
        if not was_closed:
            self._error = InvalidArgument(text)  # makes its transaction fail
        self.discard()
        if not was_closed and self._owner.is_here:
            warnings.warn(f"{text}; open it in a `with` block", RuntimeWarning, stacklevel=2, source=self)

    def _check_open(self) -> None:
        if self.closed:
            raise ValueError("the file is closed")  # ValueError, as for built-in file objects
        self._owner.check()


class TextWriter(StoredWhenClosed, io.TextIOWrapper):
    """A text wrapper for a `DfsWriter` or another `Discardable`. Nothing is stored if its `with` block raises."""

    def __init__(self, writer: Discardable, encoding: str, errors: str | None, newline: str | None) -> None:
        self.writer = writer
        with contextlib.suppress(OSError):  # some compressors do not support tell()
            writer.tell()
            # TextIOWrapper checks the position only if seekable; it then writes a BOM only at offset 0.
            vars(writer)["seekable"] = lambda: True
        try:
            super().__init__(cast(io.BytesIO, writer), encoding, errors, newline)
        except BaseException:  # for example, an unknown encoding
            writer.discard()
            raise
        finally:
            vars(writer).pop("seekable", None)

    @property
    def mode(self) -> str:
        return self.writer.mode.replace("b", "")

    def tell(self) -> int:
        """Return the byte offset of the next character to be written."""
        self.flush()
        return self.writer.tell()

    def close(self) -> None:
        """Flush and close. If the flush fails, discard the file; the base class would commit it incomplete."""
        if not self.closed:
            try:
                self.flush()
            except BaseException:
                self.discard()
                raise
        super().close()

    def discard(self) -> None:
        """Close the file without storing it. Has no effect after the commit."""
        self.writer.discard()

    def forget(self) -> None:
        """Discard the file, and warn if it was never closed."""
        self.writer.forget()

    def __del__(self) -> None:  # the base class would close the file and thereby commit partial data
        if not self.writer.closed:  # a closed file may be waiting for its transaction
            self.forget()


_spare_memory: deque[memoryview] = deque(maxlen=SPARE_SIZE // MEMORY_SIZE)  # new pages cost more than filling them


class _Pause(Exception):
    """Raised when the program writes too slowly for a chunk to be streamed to the servers. Internal to this module."""


class _GrowingChunk:
    """The data of a chunk that is sent while the program is still writing it. The condition `changed` guards it."""

    def __init__(self, offset: int, changed: Condition, cancellation: Cancellation) -> None:
        self.offset = offset  # in the file
        self.length = 0
        self.is_whole = False
        self.has_sender = False
        self.is_blocked = False  # the program is blocked by backpressure, which does not count as a pause
        self.memory: list[memoryview] = []  # pieces, all full but the last
        self.stored: NewChunk | None = None
        self._changed = changed
        self._cancellation = cancellation

    def pieces(self) -> Iterator[memoryview]:
        """Yield the chunk's buffers as they fill; raise `_Pause` if the program stops writing. May be called again."""
        sent = 0
        while True:
            with self._changed:
                self._wait_for(sent + PIECE_SIZE)
                size = min(PIECE_SIZE, self.length - sent)
            if not size:
                return
            yield self.memory[sent // PIECE_SIZE][:size]
            sent += size

    def _wait_for(self, length: int) -> None:
        waited_s = 0.0
        while not self._changed.wait_for(lambda: self.is_whole or self.length >= length, PAUSE_S):
            self._cancellation.check()
            waited_s += PAUSE_S
            if not self.is_blocked or waited_s > BLOCKED_S:
                raise _Pause
        self._cancellation.check()


class _StreamingUpload:
    """The streaming upload of one file. The program's thread fills chunks, and one thread per chunk sends them."""

    def __init__(self, upload: Upload, path: str, allocator: Allocator, buffer_size: int) -> None:
        self._upload, self._path, self._allocator = upload, path, allocator
        self._chunk_size = self._allocator.chunk_size()
        if buffer_size:
            self._chunk_size = min(self._chunk_size, max(PIECE_SIZE, buffer_size // 2))
        self._cancellation = Cancellation()
        self._changed = Condition()
        self._chunks: list[_GrowingChunk] = []
        self._threads: deque[threading.Thread] = deque()
        self._memory: list[memoryview] = []
        self._returns_memory = bool(buffer_size)  # as in a server, where more uploads follow
        self._free: list[memoryview] = []  # reusable pieces of that memory
        ahead_size = self._chunk_size if buffer_size else AHEAD_SIZE
        self._left = -(-(self._chunk_size + ahead_size) // PIECE_SIZE)  # remaining buffer budget, in pieces
        self._room = memoryview(b"")  # the unused part of the last piece
        self._is_slow = False
        self._error: BaseException | None = None  # the first error of a sender thread

    def add(self, view: memoryview) -> None:
        """Buffer data for sending, blocking while the buffer is full. Raise any error of a sender thread."""
        while view:
            if not self._room:
                self._room = self._next_piece()
            size = min(len(view), len(self._room))
            self._room[:size] = view[:size]
            self._room, view = self._room[size:], view[size:]
            self._grow(size)

    def end(self) -> tuple[NewChunk, ...]:
        """Wait until all chunks are on disk and return them."""
        last = self._chunks[-1]
        if not last.is_whole:
            with self._changed:
                last.is_whole = True
                self._changed.notify_all()
            if not last.has_sender:
                with contextlib.suppress(CancelledTransfer):
                    self._store(last)
        for thread in self._threads:
            thread.join()
        self._check()
        if self._returns_memory:  # no sender refers to it any more
            _spare_memory.extend(self._memory)
        self._memory, self._free, self._room = [], [], memoryview(b"")
        self._allocator.check_commit_time()
        return tuple(chunk.stored for chunk in self._chunks if chunk.stored is not None)

    def keep(self) -> None:
        """Send keepalives, so that the masters do not expire the stored chunks before a deferred commit."""
        self._allocator.keep(0, waits=True)

    def leave(self, *, is_abandoned: bool) -> None:
        """End the upload. With `is_abandoned`, cancel the senders and release the stored chunks."""
        if is_abandoned:
            self._cancellation.cancel()
            with self._changed:
                self._changed.notify_all()
        self._allocator.end(is_abandoned=is_abandoned)

    def _next_piece(self) -> memoryview:
        """Return a buffer for the next bytes, starting a new chunk if the last one is complete."""
        if not self._chunks or self._chunks[-1].is_whole:
            check_count(len(self._chunks) + 1, self._chunk_size, self._path)
            offset = len(self._chunks) * self._chunk_size
            self._chunks.append(_GrowingChunk(offset, self._changed, self._cancellation))
        chunk = self._chunks[-1]
        with self._changed:
            chunk.is_blocked = True
            self._changed.wait_for(lambda: self._left or self._error or self._cancellation.is_cancelled)
            chunk.is_blocked = False
            self._check()
            self._left -= 1
            self._free = self._free or self._new_pieces()
            piece = self._free.pop()
            chunk.memory.append(piece)
        return piece[: self._chunk_size - chunk.length]

    def _new_pieces(self) -> list[memoryview]:
        try:
            view = _spare_memory.pop()
        except IndexError:
            view = memoryview(map_memory(MEMORY_SIZE))
        self._memory.append(view)
        return [view[start : start + PIECE_SIZE] for start in reversed(range(0, MEMORY_SIZE, PIECE_SIZE))]

    def _grow(self, size: int) -> None:
        """Add `size` bytes to the last chunk. When a buffer is full, wake or start the thread that sends the chunk."""
        chunk = self._chunks[-1]
        if self._room:
            chunk.length += size  # no lock: the sender waits until the piece is full
            return
        with self._changed:
            chunk.length += size
            chunk.is_whole = chunk.length == self._chunk_size
            self._changed.notify_all()
        if not chunk.has_sender and (chunk.is_whole or not self._is_slow):
            while len(self._threads) >= SENDERS_MAX:
                self._threads.popleft().join()
            self._check()
            chunk.has_sender = True
            thread = threading.Thread(target=self._send, args=(chunk,), name="dfs-write", daemon=True)
            self._threads.append(begin(thread))

    def _check(self) -> None:
        """Raise the error of a sender thread, or `ValueError` if another thread has discarded the file."""
        if self._error is not None:
            raise self._error
        if self._cancellation.is_cancelled:
            raise ValueError("the file is closed")

    def _send(self, chunk: _GrowingChunk) -> None:
        """Store a chunk and record any error (thread entry point)."""
        try:
            self._store(chunk)
        except CancelledTransfer:
            pass
        except BaseException as error:  # noqa: BLE001 - the program's thread raises it
            with self._changed:
                self._error = self._error or error
                self._changed.notify_all()

    def _store(self, chunk: _GrowingChunk) -> None:
        try:
            stored = self._store_once(chunk)
        except _Pause:
            self._is_slow = True
            self._allocator.keep(KEPT_SIZE)  # the pause may be long, so start keepalives
            with self._changed:
                self._changed.wait_for(lambda: chunk.is_whole or self._cancellation.is_cancelled)
            stored = self._store_once(chunk)
        with self._changed:
            chunk.stored = stored
            self._free += chunk.memory
            self._left += len(chunk.memory)
            chunk.memory = []
            self._changed.notify_all()

    def _store_once(self, chunk: _GrowingChunk) -> NewChunk:
        allocator = self._allocator
        return self._upload.store_part(chunk, self._path, allocator, allocator.keep, self._cancellation, is_file=True)
