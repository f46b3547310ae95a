"""A file that a program writes as it writes any other: its bytes are sent meanwhile, and it is there when it is closed.

Up to `HEAD_SIZE` bytes are stored by one small put. More go chunk by chunk: each is sent while it is written, and kept
in memory until all its servers have it on disk, because another chain may have to get it anew. A program that pauses
keeps no server waiting: from then on its chunks are sent when they are whole.
"""

from __future__ import annotations

import contextlib
import io
import mmap
import threading
import warnings
from collections import deque
from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING, Final, Protocol, cast

from dfs.client.local_files import PIECE_SIZE
from dfs.client.parallel import Cancellation, CancelledTransfer, begin
from dfs.client.rpc.connections import ForkGuard
from dfs.client.write.allocation import KEPT_SIZE
from dfs.client.write.upload import Commit, Upload, check_count
from dfs.errors import InvalidArgument
from dfs.net.parts import FileStatus, NewChunk

if TYPE_CHECKING:
    from _typeshed import ReadableBuffer

HEAD_SIZE: Final = PIECE_SIZE  # bytes; a file of up to so many needs no thread, and a name that is taken shows soon
WAITING_SIZE: Final = 64 * 1024  # bytes that a closed file keeps until others are committed with it: it is one of 1,000
AHEAD_SIZE: Final = 32 * 1024 * 1024  # bytes that may be written while the chunk before them is not on disk yet
MEMORY_SIZE: Final = 4 * PIECE_SIZE  # bytes asked of the system at once: two huge pages
SENDERS_MAX: Final = 2  # chunks of one file on their way; each goes to several servers
PAUSE_S: Final = 1.0  # without a further piece, after which no server waits for this program any more
HELD_S: Final = 20.0  # the same for one that waits for us; servers wait for a minute


def checked_mode(mode: str, *text_options: str | None) -> str:
    """Return what a mode of `open` asks for: r, w, x or a; raise `InvalidArgument` for one that cannot be had."""
    action = mode.replace("b", "", 1).replace("t", "", 1)
    if "+" in mode:
        raise InvalidArgument(
            f"mode {mode!r}: a file is read or written, not both at once; write_at changes parts of one"
        )
    if action not in ("r", "w", "x", "a") or ("b" in mode and "t" in mode):
        raise InvalidArgument(f"mode {mode!r} is not known; r, w, x and a are, each also with b for bytes")
    if "b" in mode and any(option is not None for option in text_options):
        raise InvalidArgument(f"mode {mode!r}: bytes have no encoding and no line ends; leave the b out for text")
    return action


class Discardable(Protocol):
    """A binary file that stores nothing unless it is closed in good order."""

    mode: str

    @property
    def closed(self) -> bool: ...

    def tell(self) -> int: ...

    def close(self) -> None: ...

    def discard(self) -> None: ...

    def forget(self) -> None: ...


class StoredWhenClosed:
    """A file whose `with` block stores nothing when it fails."""

    def __exit__(self: Discardable, kind: object, *_: object) -> None:
        if kind is None:
            self.close()
        else:
            self.discard()


class DfsWriter(StoredWhenClosed, io.BufferedIOBase):
    """A file open for writing (`DfsClient.open`): a binary stream without seeking.

    The file is there, whole, when `close` returns. Nothing is stored after `discard`, a failed `with` block or a failed
    `close`, and nothing of a file that is never closed.
    """

    status: FileStatus | None = None  # after `close`: of the file as it was stored

    def __init__(
        self,
        upload: Upload,
        commit: Commit,
        replication: int,
        *,
        mode: str,
        start: int = 0,
        finish: Callable[[FileStatus], FileStatus] | None = None,
        waits: bool = False,
    ) -> None:
        """`commit` lacks only the chunks; `start`: where the file ends to which this adds; `finish`: what remains to be
        done after the commit; `waits`: `close` leaves that to a call of `commit`."""
        super().__init__()
        self.name = commit.path
        self.mode = mode
        self.upload = upload
        self._commit = commit
        self.replication = replication
        self._finish = finish
        self._waits = waits
        self._position = start
        self.head = bytearray()
        self._sending: _Sending | None = None
        self._error: BaseException | None = None  # that a `write` or `close` ended in
        self._is_over = False  # it is the file, or never will be
        self._owner = ForkGuard()
        self._lock = threading.RLock()

    def write(self, data: ReadableBuffer) -> int:
        """Take all of `data`; waits while too much is on its way. Raise what ended the sending."""
        with memoryview(data) as given, given.cast("B") as view, self._lock:
            self._check_open()
            try:
                self._add(view)
            except BaseException as error:
                self._error = error  # some of it may be missing: this will never be a file
                raise
            self._position += len(view)
            return len(view)

    def _add(self, view: memoryview) -> None:
        if self._sending is None and len(self.head) + len(view) <= HEAD_SIZE:
            self.head += view
            return
        (self._sending or self._send_head()).add(view)

    def _send_head(self) -> _Sending:
        sending = self._sending = _Sending(self.upload, self._commit, self.replication)
        sending.add(memoryview(self.head))
        self.head = bytearray()
        return sending

    def tell(self) -> int:
        """Return where the next byte goes."""
        self._check_open()
        return self._position

    def writable(self) -> bool:
        self._check_open()
        return True

    def close(self) -> None:
        """Make what was written the file, at once; raise when it cannot be. Again is harmless."""
        if self.closed:
            return
        with self._lock:
            if not self._owner.is_here:  # it is the file of the process before the fork
                super().close()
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

    def commit(self) -> None:
        """Make what was written the file, if it waits for that: it was opened so, and closed."""
        if self._error is not None:
            raise self._error
        if self._is_over:
            raise InvalidArgument(f"{self.name!r} was stored or discarded already; open it again to write it anew")
        if self._sending is None:
            status = self.upload.store(io.BytesIO(self.head), self._commit, self.replication)
        else:
            status = self.upload.finish(self._commit, self._sending.end())
        self.settle()
        self.status = status if self._finish is None else self._finish(status)

    @property
    def is_wanted(self) -> bool:
        """Whether this is to be committed with others: not when the program discarded it. One that could not be written
        is, and so keeps the others from being there."""
        return not self._is_over or self._error is not None

    def stored(self) -> tuple[NewChunk, ...]:
        """Return the chunks of a closed file that waits for its commit; what is in none yet is `head`."""
        if not self.closed:
            raise InvalidArgument(f"{self.name!r} is still open; close it before it is committed")
        if self._error is not None:
            raise self._error
        return () if self._sending is None else self._sending.end()

    def settle(self) -> None:
        """Hear that others made this the file."""
        if self._sending is not None:
            self._sending.leave(is_abandoned=False)
        self._sending, self.head, self._is_over = None, bytearray(), True

    def discard(self) -> None:
        """Close, and store nothing. Harmless when it is the file already."""
        sending, self._sending, self.head, self._is_over = self._sending, None, bytearray(), True
        super().close()
        if sending is not None and self._owner.is_here:
            sending.leave(is_abandoned=True)

    def __del__(self) -> None:
        self.forget()

    def forget(self) -> None:
        """Hear that nobody holds this any more."""
        was_closed, text = self.closed, f"{self.name!r} was never closed, and nothing of it is stored"
        if not was_closed:
            self._error = InvalidArgument(text)  # for the others of its transaction
        self.discard()
        if not was_closed and self._owner.is_here:
            warnings.warn(f"{text}; open it in a `with` block", RuntimeWarning, stacklevel=2, source=self)

    def _check_open(self) -> None:
        if self.closed:
            raise ValueError("the file is closed")  # as every file object says it
        self._owner.check()


class TextWriter(StoredWhenClosed, io.TextIOWrapper):
    """Text for a `DfsWriter` and its like. A failed `with` block stores nothing, as there."""

    def __init__(self, writer: Discardable, encoding: str, errors: str | None, newline: str | None) -> None:
        self.writer = writer
        with contextlib.suppress(OSError):  # some compressors do not tell where they are
            writer.tell()
            # So the base class asks for that, and puts the mark of an encoding at the start of a file only.
            vars(writer)["seekable"] = lambda: True
        try:
            super().__init__(cast(io.BytesIO, writer), encoding, errors, newline)
        except BaseException:  # an encoding that nobody knows
            writer.discard()
            raise
        finally:
            vars(writer).pop("seekable", None)

    @property
    def mode(self) -> str:
        return self.writer.mode.replace("b", "")

    def tell(self) -> int:
        """Return the byte where the next character goes."""
        self.flush()
        return self.writer.tell()

    def close(self) -> None:
        """Write what is left, and close the file; that of the base class would do so without the text that failed."""
        if not self.closed:
            try:
                self.flush()
            except BaseException:
                self.discard()
                raise
        super().close()

    def discard(self) -> None:
        """Close, and store nothing. Harmless after `close`."""
        self.writer.discard()

    def __del__(self) -> None:  # that of the base class would close the file, and so store what there is of it
        if not self.writer.closed:  # a closed one may wait for the end of a transaction
            self.writer.forget()


def _new_pieces() -> list[memoryview]:
    """Return memory that the system has back when it is let go of: an allocator might keep a chunk's worth of it. It is
    asked for in huge pages, because to clear small ones costs more than all else that is done with the bytes here."""
    memory = mmap.mmap(-1, MEMORY_SIZE, flags=mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS)
    with contextlib.suppress(OSError, AttributeError):  # a system without them
        memory.madvise(mmap.MADV_HUGEPAGE)
    view = memoryview(memory)
    return [view[start : start + PIECE_SIZE] for start in reversed(range(0, MEMORY_SIZE, PIECE_SIZE))]


class _Pause(Exception):
    """The program writes too slowly to send while it does. Never leaves this module."""


class _GrowingChunk:
    """A chunk that is sent while it is written; the chain sees a `ChunkSource`. `changed` guards all of it."""

    def __init__(self, offset: int, changed: threading.Condition, cancellation: Cancellation) -> None:
        self.offset = offset  # in the file
        self.length = 0
        self.is_whole = False
        self.has_sender = False
        self.is_held = False  # the program waits for memory, which is no pause of its own
        self.memory: list[memoryview] = []  # pieces, all full but the last
        self.stored: NewChunk | None = None
        self._changed = changed
        self._cancellation = cancellation

    def pieces(self) -> Iterator[memoryview]:
        """Yield the bytes in pieces as they come; may be called again. Raise `_Pause` when none come."""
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
            if not self.is_held or waited_s > HELD_S:
                raise _Pause
        self._cancellation.check()


class _Sending:
    """The chunks of one file: the program's thread fills them, and each has a thread that sends it."""

    def __init__(self, upload: Upload, commit: Commit, replication: int) -> None:
        """Raise what the commit would raise by now."""
        self._upload = upload
        self._path = commit.path
        self._allocator = upload.begin(commit, replication, HEAD_SIZE)
        self._chunk_size = self._allocator.chunk_size()
        self._cancellation = Cancellation()
        self._changed = threading.Condition()
        self._chunks: list[_GrowingChunk] = []
        self._threads: deque[threading.Thread] = deque()
        self._free: list[memoryview] = []  # pieces to use again
        self._left = -(-(self._chunk_size + AHEAD_SIZE) // PIECE_SIZE)  # pieces that may still be taken
        self._room = memoryview(b"")  # what is free of the last piece
        self._is_slow = False
        self._error: BaseException | None = None  # what a sender died of

    def add(self, view: memoryview) -> None:
        """Take bytes; waits while too many are on their way. Raise what ended the sending."""
        while view:
            if not self._room:
                self._room = self._next_piece()
            size = min(len(view), len(self._room))
            self._room[:size] = view[:size]
            self._room, view = self._room[size:], view[size:]
            self._grow(size)

    def end(self) -> tuple[NewChunk, ...]:
        """Wait until all is on disk; return the chunks."""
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
        self._free, self._room = [], memoryview(b"")
        self._allocator.check_commit_time()
        return tuple(chunk.stored for chunk in self._chunks if chunk.stored is not None)

    def keep(self) -> None:
        """Let the masters keep what is stored until others are committed with it."""
        self._allocator.keep(0, waits=True)

    def leave(self, *, is_abandoned: bool) -> None:
        """Let go of everything. `is_abandoned`: what was sent will never be a file."""
        if is_abandoned:
            self._cancellation.cancel()
            with self._changed:
                self._changed.notify_all()
        self._allocator.end(is_abandoned=is_abandoned)

    def _next_piece(self) -> memoryview:
        """Return memory for the next bytes of the last chunk, or of a new one."""
        if not self._chunks or self._chunks[-1].is_whole:
            check_count(len(self._chunks) + 1, self._chunk_size, self._path)
            offset = len(self._chunks) * self._chunk_size
            self._chunks.append(_GrowingChunk(offset, self._changed, self._cancellation))
        chunk = self._chunks[-1]
        with self._changed:
            chunk.is_held = True
            self._changed.wait_for(lambda: self._left or self._error or self._cancellation.is_cancelled)
            chunk.is_held = False
            self._check()
            self._left -= 1
            self._free = self._free or _new_pieces()
            piece = self._free.pop()
            chunk.memory.append(piece)
        return piece[: self._chunk_size - chunk.length]

    def _grow(self, size: int) -> None:
        """Count new bytes of the last chunk; at the end of a piece its sender hears of them, or is started."""
        chunk = self._chunks[-1]
        if self._room:
            chunk.length += size  # nobody looks before the piece is full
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
        """Raise what ended the sending: another thread may have discarded the file, and then chunks are missing."""
        if self._error is not None:
            raise self._error
        if self._cancellation.is_cancelled:
            raise ValueError("the file is closed")

    def _send(self, chunk: _GrowingChunk) -> None:
        """Store a chunk: the root of a thread."""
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
            self._allocator.keep(KEPT_SIZE)  # this may last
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
        return self._upload.store_part(chunk, self._path, self._allocator, self._allocator.keep, self._cancellation)
