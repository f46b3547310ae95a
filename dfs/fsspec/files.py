"""The file objects and the transaction class of `DfsFileSystem`.

A written file is not committed if its `with` block raises. This also holds below a compressor or a text wrapper,
and for the context managers of fsspec and pandas, which close the file normally even if their `with` block raised.
"""

import contextlib
import io
import sys
from collections import deque
from collections.abc import Buffer, Callable
from typing import Any, Final, cast

from fsspec.spec import AbstractBufferedFile
from fsspec.transaction import Transaction
lazy from fsspec import AbstractFileSystem

from dfs.client import DfsFile, DfsWriter
from dfs.client.rpc.connections import ForkGuard
from dfs.client.transactions import commit_together
from dfs.client.write.failed_blocks import WRAPPERS, is_closed_by_failed_block
from dfs.client.writer import StoredWhenClosed, TextWriter
from dfs.errors import Conflict, DfsError
from dfs.fsspec.unclosed import Opening, release

BUFFER_SIZE: Final = 256 * 1024  # bytes of readahead for small sequential reads


class _Handle:
    """An open `DfsFile` that is reopened on first use in a forked child, which cannot use the parent's connections."""

    def __init__(self, fs: AbstractFileSystem, file: DfsFile) -> None:
        self.status = file.status
        self._fs = fs
        self._file = file
        self._owner = ForkGuard()

    @property
    def file(self) -> DfsFile:
        if not self._owner.is_here and not self._file.closed:
            file = self._fs.client.open(self.status.path)
            if (file.status.inode, file.version) != (self.status.inode, self.status.version):
                file.close()  # otherwise the caller would read a mix of two versions
                raise Conflict(f"{file.name!r} changed after the parent process opened it; open it again")
            self._file, self._owner = file, ForkGuard()
        return self._file

    def close(self) -> None:
        self._file.close()


class ReadFile(io.BufferedIOBase):
    """A file open for reading. Random reads fetch only the requested bytes; sequential reads use readahead."""

    mode = "rb"

    def __init__(self, fs: AbstractFileSystem, raw: DfsFile) -> None:
        super().__init__()
        self.fs = fs
        self.path = self.name = raw.name
        self.size = raw.size
        self.blocksize = BUFFER_SIZE
        self._handle = _Handle(fs, raw)
        self._position = 0
        self._sequential_offset = 0  # the offset at which a read counts as sequential
        self._buffer = b""
        self._buffer_start = 0

    @property
    def details(self) -> dict[str, Any]:
        return cast(dict[str, Any], self.fs.describe(self._handle.status))

    def info(self) -> dict[str, Any]:
        return self.details

    @property
    def full_name(self) -> str:
        return cast(str, self.fs.unstrip_protocol(self.path))

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return True

    def _check_open(self) -> None:
        if self.closed:
            raise ValueError("I/O operation on closed file")

    def tell(self) -> int:
        self._check_open()
        return self._position

    def seek(self, offset: int, whence: int = io.SEEK_SET) -> int:
        self._check_open()
        bases = {io.SEEK_SET: 0, io.SEEK_CUR: self._position, io.SEEK_END: self.size}
        if whence not in bases or bases[whence] + offset < 0:
            raise ValueError(f"invalid seek in {self.path!r}: offset {offset}, whence {whence}")
        self._position = bases[whence] + offset
        return self._position

    def read(self, size: int | None = -1) -> bytes:
        self._check_open()
        start, left = self._position, max(0, self.size - self._position)
        length = left if size is None or size < 0 else min(size, left)
        inner = start - self._buffer_start
        if inner >= 0 and inner + length <= len(self._buffer):
            data = self._buffer[inner : inner + length]
        elif start != self._sequential_offset:
            data = self._handle.file.read_at(start, length)
        elif length >= BUFFER_SIZE:
            self._handle.file.seek(start)
            data = self._handle.file.read(length)
        else:
            rest = self._buffer[inner:] if inner >= 0 else b""
            self._handle.file.seek(start + len(rest))
            self._buffer, self._buffer_start = rest + self._handle.file.read(BUFFER_SIZE), start
            data = self._buffer[:length]
        self._position = self._sequential_offset = start + len(data)
        return data

    def read1(self, size: int | None = -1) -> bytes:
        return self.read(BUFFER_SIZE if size is None or size < 0 else size)

    def readinto(self, buffer: Buffer) -> int:
        view = memoryview(buffer).cast("B")
        data = self.read(len(view))
        view[: len(data)] = data
        return len(data)

    def peek(self, _size: int = 0) -> bytes:
        """Return the next bytes without advancing the position."""
        position = self.tell()
        inner = position - self._buffer_start
        if not 0 <= inner < len(self._buffer):
            self._sequential_offset = position  # makes the next read fill the buffer
            self.read(1)
            self._position = self._sequential_offset = position
            inner = position - self._buffer_start
        return self._buffer[inner : self.size - self._buffer_start]

    def close(self) -> None:
        self._handle.close()
        super().close()

    def __reduce__(self) -> tuple[Callable[..., ReadFile], tuple[object, ...]]:
        return _reopened, (self.fs, self.path, self._position)

    def __repr__(self) -> str:
        return f"<file {self.full_name} of {self.size} bytes>"


def _reopened(fs: AbstractFileSystem, path: str, position: int) -> ReadFile:
    file = cast(ReadFile, fs.open(path))
    file.seek(position)
    return file


class CachedFile(AbstractBufferedFile):
    """A file open for reading through one of fsspec's caches. Used when the caller passes `cache_type`."""

    def __init__(self, fs: AbstractFileSystem, raw: DfsFile, **options: Any) -> None:
        self._handle = _Handle(fs, raw)
        self._details = fs.describe(raw.status)
        super().__init__(fs, raw.name, "rb", **{**options, "size": raw.size})

    def _fetch_range(self, start: int, end: int) -> bytes:
        return self._handle.file.read_at(start, max(0, min(end, self.size) - start))

    def readlines(self) -> list[bytes]:
        return io.BytesIO(self.read()).readlines()  # the base class returns [b""] at the end of the file

    def close(self) -> None:
        super().close()
        self._handle.close()


class WrittenFile(StoredWhenClosed, io.BufferedIOBase):
    """A file open for writing, optionally through a compressor."""

    def __init__(self, fs: AbstractFileSystem, raw: DfsWriter, compress: Callable[..., Any] | None) -> None:
        super().__init__()
        self.fs = fs
        self.path = self.name = raw.name
        self.mode = raw.mode
        self.raw = raw
        self._top: Any = raw
        if compress is not None:
            try:
                self._top = compress(raw, mode=raw.mode[0])
            except BaseException:
                self.discard()
                raise
        self._opening = Opening(self, raw, self._top)

    def write(self, data: Buffer) -> int:
        return cast(int, self._top.write(data))

    def flush(self) -> None:
        """Do nothing: the data is not visible before the file is closed."""

    def tell(self) -> int:
        return cast(int, self._top.tell())

    def writable(self) -> bool:
        return True

    def seekable(self) -> bool:
        """Return False, unless the caller is one of the modules in `WRAPPERS`.

        `TextIOWrapper` checks the position only of a seekable file, and would otherwise write a byte order mark in the
        middle of a file that is opened for appending.
        """
        caller = sys._getframe().f_back  # None in a thread that Python did not start
        return caller is not None and caller.f_globals.get("__name__") in WRAPPERS

    def close(self) -> None:
        if self.closed:
            return
        if (error := sys.exception()) is not None and is_closed_by_failed_block(error):
            self.discard()
            return
        try:
            self._top.close()
            self.raw.close()
        except BaseException:
            self.raw.discard()
            raise
        finally:
            super().close()

    def commit(self) -> None:
        """Commit the file at the end of a transaction."""
        self.raw.commit()

    def discard(self) -> None:
        """Close the file without committing it."""
        self.raw.discard()  # first, because some compressors close the underlying file
        self._close_without_output()

    def forget(self) -> None:
        """Discard the file, and warn if it was never closed."""
        self.raw.forget()
        self._close_without_output()

    def _close_without_output(self) -> None:
        if not self.closed and self._top is not self.raw:
            vars(self.raw)["write"] = len  # a compressor that cannot empty its buffer fails again when it is collected
            with contextlib.suppress(DfsError, OSError, ValueError):
                self._top.close()
        super().close()

    def __del__(self) -> None:
        if not self.closed:
            release(self, self._opening)


class WrittenText(TextWriter):
    """A file open for writing text."""

    def __init__(self, writer: WrittenFile, encoding: str, errors: str | None, newline: str | None) -> None:
        super().__init__(writer, encoding, errors, newline)
        self._opening = Opening(self, writer)

    def __del__(self) -> None:
        if not self.writer.closed:
            release(self, self._opening)


class AtomicTransaction(Transaction):
    """A transaction that commits its files atomically."""

    files: deque[WrittenFile]

    def complete(self, commit: bool = True) -> None:
        fs = self.fs
        try:
            self._complete(commit=commit)
        finally:  # fsspec before 2026 leaves the transaction open after an error, so later writes would be lost
            fs._intrans, fs._transaction = False, None
            while self.files:
                self.files.popleft().discard()

    def _complete(self, *, commit: bool) -> None:
        self.files = deque(file for file in self.files if file.raw.is_wanted)
        whole = [file.raw for file in self.files if file.mode != "ab"]
        try:
            if commit:
                commit_together(whole, parents=self.fs.auto_mkdir)
                self.files = deque(file for file in self.files if file.mode == "ab")
        except BaseException:
            super().complete(commit=False)
            raise
        super().complete(commit=commit)
