"""Local files as upload sources and download targets.

A source that changes while it is read is detected. A target appears atomically. Errors of the local file system are
converted to `LocalFileError` or a more specific `DfsError`.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import hashlib
import io
import os
import re
import secrets
import stat
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import TYPE_CHECKING, BinaryIO, Final

from dfs.errors import AlreadyExists, Conflict, DfsError, IsADirectory, LocalFileError, NotADirectory, NotFound
from dfs.system.descriptors import write_at
from dfs.system.files import PUBLIC_MODE

if TYPE_CHECKING:
    from _typeshed import WriteableBuffer

TEMPORARY_NAME_MAX = 50  # characters of the target's name used in a temporary name, which must fit in 255 bytes
_NO_LINKS = frozenset({errno.EPERM, errno.EOPNOTSUPP, errno.ENOSYS, errno.EMLINK})  # link(2) is not available
_REPLACE_TRIES_MAX: Final = 100  # retries when several processes replace the same file concurrently
_SYMLINKS_MAX: Final = 40  # as in the kernel's path resolution
_DESCRIPTOR_DIRECTORY: Final = re.compile(r"/dev/fd|/proc/(\d+)(?:/task/\d+)?/fd")  # macOS, Linux
_STAT_BLOCK_SIZE: Final = 512  # the unit of st_blocks
PIECE_SIZE = 1024 * 1024  # bytes read, sent and written at a time (a multiple of the block size)
FIRST_READ_SIZE = 64 * 1024  # initial buffer size for a stream, in bytes; doubles as data arrives


_KINDS: Final[dict[int, type[NotFound | AlreadyExists | IsADirectory | NotADirectory | LocalFileError]]] = {
    errno.ENOENT: NotFound,
    errno.EEXIST: AlreadyExists,
    errno.EISDIR: IsADirectory,
    errno.ENOTDIR: NotADirectory,
}


class SharedFd:
    """A reference-counted file descriptor, closed when the last reference is dropped.

    An explicit close would be unsafe: the number is soon reused, and a slow thread would read another file.
    """

    __slots__ = ("fd",)

    def __init__(self, fd: int) -> None:
        self.fd = fd

    def __del__(self) -> None:
        with contextlib.suppress(OSError):  # close(2) releases the descriptor even on error
            os.close(self.fd)

    def is_deleted(self) -> bool:
        """Return whether the file has been unlinked; also True if fstat fails."""
        try:
            return os.fstat(self.fd).st_nlink == 0
        except OSError:
            return True


def local_error(error: OSError, action: str, name: object) -> DfsError:
    """Convert the error of a local file operation to a `DfsError`; return a `DfsError` unchanged."""
    if isinstance(error, DfsError):
        return error
    text = f"cannot {action} the local file {str(name)!r}: {error.strerror or error}"
    if error.errno in (errno.ENOSPC, errno.EDQUOT):
        text += "; free some space there, or choose another location"
    found = _KINDS.get(error.errno or 0, LocalFileError)(text)
    found.about(str(name))
    found.errno, found.strerror = error.errno, error.strerror
    return found


def _opened(file: SharedFd | None, name: object) -> SharedFd:
    """Return `file`, which stays open while the caller holds the reference; raise if it was closed."""
    if file is None:
        raise LocalFileError(f"the local file {str(name)!r} is closed because its transfer has ended")
    return file


class FileRange(io.RawIOBase):
    """A byte range of a regular local file. It is a stream, but uploads read it in parallel like a file."""

    def __init__(self, path: Path, offset: int, length: int) -> None:
        super().__init__()
        self.path = path
        self.offset = offset
        self.length = length
        self._file: io.FileIO | None = None

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: WriteableBuffer) -> int:
        """Read the next bytes; the first read opens the file."""
        if self._file is None:
            self._file = io.FileIO(self.path)
            self._file.seek(self.offset)
        left = self.offset + self.length - self._file.tell()
        return self._file.readinto(memoryview(buffer).cast("B")[: max(0, left)])

    def close(self) -> None:
        if self._file is not None:
            self._file.close()
        super().close()


class SourceFile:
    """A regular local file that several threads read by range. `check_unchanged` detects concurrent changes."""

    def __init__(self, path: Path, start: int = 0, length: int | None = None) -> None:
        """Open the file, or `length` bytes of it from `start`; raise a `DfsError` if it cannot be opened."""
        self.path = path
        self._start = start
        try:
            self._file: SharedFd | None = SharedFd(os.open(path, os.O_RDONLY | os.O_CLOEXEC))
        except OSError as error:
            raise local_error(error, "open", path) from None
        self._before = os.fstat(self._file.fd)
        self.size = self._before.st_size if length is None else length

    def pieces(self, offset: int, length: int) -> Iterator[memoryview]:
        """Yield a byte range in buffers, each valid until the next; raise `Conflict` if the file was truncated."""
        buffer = memoryview(bytearray(min(PIECE_SIZE, length)))
        end = offset + length
        while offset < end:
            piece = buffer[: min(PIECE_SIZE, end - offset)]
            self.read_into(piece, offset)
            yield piece
            offset += len(piece)

    def read_into(self, view: memoryview, offset: int) -> None:
        """Fill `view` with the bytes at `offset`; raise `Conflict` if the file was truncated."""
        file, got = _opened(self._file, self.path), 0
        while got < len(view):
            try:
                count = os.preadv(file.fd, [view[got:]], self._start + offset + got)
            except OSError as error:
                raise local_error(error, "read", self.path) from None
            if not count:
                raise self._changed()
            got += count

    @property
    def fraction(self) -> float:
        """The size of the byte range being uploaded, as a fraction of the size of the whole local file."""
        return self.size / max(1, self.size, self._before.st_size)

    def holes(self) -> Iterator[range]:
        """Yield the holes in order. If the file system cannot report them, the rest of the file counts as data."""
        if not hasattr(os, "SEEK_HOLE") or self._before.st_blocks * _STAT_BLOCK_SIZE >= self._before.st_size:
            return
        file, position = _opened(self._file, self.path), self._start
        end = min(self._start + self.size, self._before.st_size)
        with contextlib.suppress(OSError):
            while position < end and (start := os.lseek(file.fd, position, os.SEEK_HOLE)) < end:
                try:
                    stop = min(end, os.lseek(file.fd, start, os.SEEK_DATA))
                except OSError as error:
                    if error.errno != errno.ENXIO:  # ENXIO: the file ends in this hole
                        raise
                    stop = end
                if not position <= start < stop:  # the file is being written, or the file system ignores `whence`
                    return
                yield range(start - self._start, stop - self._start)
                position = stop

    def check_unchanged(self) -> None:
        """Raise `Conflict` if the size or modification time has changed since the file was opened."""
        now = os.fstat(_opened(self._file, self.path).fd)
        if (now.st_size, now.st_mtime_ns) != (self._before.st_size, self._before.st_mtime_ns):
            raise self._changed()

    def close(self) -> None:
        """Drop the reference to the descriptor. A thread that is still reading keeps it open until it finishes."""
        self._file = None

    def _changed(self) -> Conflict:
        return Conflict(
            f"{str(self.path)!r} changed while it was read; nothing was stored: retry when no program is writing to it"
        )


@contextlib.contextmanager
def open_source(source: Path | BinaryIO) -> Iterator[SourceFile | BinaryIO]:
    """Open an upload source: a regular file or `FileRange` as a `SourceFile`, anything else as a stream.

    Pipes, devices and files that report size 0 are read once, sequentially.
    """
    if isinstance(source, FileRange):
        part = SourceFile(source.path, source.offset, source.length)
        try:
            yield part
        finally:
            part.close()
        return
    if not isinstance(source, Path):
        yield source
        return
    try:
        status = source.stat()
    except OSError as error:
        raise local_error(error, "read", source) from None
    mode = status.st_mode
    if stat.S_ISDIR(mode):
        raise IsADirectory(f"the local path {str(source)!r} is a directory; store its files individually").about(
            str(source)
        )
    if not stat.S_ISREG(mode) or not status.st_size:  # files in /proc report size 0 but have content
        try:
            stream = source.open("rb", buffering=0)
        except OSError as error:
            raise local_error(error, "open", source) from None
        with stream:
            yield stream
        return
    file = SourceFile(source)
    try:
        yield file
    finally:
        file.close()


class StreamChunk:
    """One chunk of data read from a stream, held in buffers of `PIECE_SIZE` bytes so that it can be resent.

    The buffer grows as data arrives, so a short stream does not allocate a whole chunk.
    """

    def __init__(self) -> None:
        self._pieces: list[bytearray] = []
        self._has_ended = False
        self.length = 0

    def fill(self, stream: BinaryIO, size: int) -> bool:
        """Read until `size` bytes are buffered or the stream ends; return whether the buffer has any data."""
        while self.length < size and not self._has_ended:
            if not self._pieces or len(self._pieces[-1]) == PIECE_SIZE:
                self._pieces.append(bytearray())
            piece = self._pieces[-1]
            before = len(piece)
            wanted = min(PIECE_SIZE - before, size - self.length, max(FIRST_READ_SIZE, before))
            piece.extend(bytes(wanted))
            with memoryview(piece) as whole, whole[before:] as rest:
                got = _read_fully(stream, rest)
            del piece[before + got :]
            self.length += got
            self._has_ended = got < wanted
        return self.length > 0

    def pieces(self) -> Iterator[memoryview]:
        """Yield the buffers that hold the chunk's data; may be called repeatedly."""
        return (memoryview(piece) for piece in self._pieces if piece)


def copy_all(source: Path | BinaryIO, write: Callable[[memoryview], object]) -> None:
    """Pass all bytes of a source to `write`; raise `Conflict` if the source changed while it was read."""
    with open_source(source) as opened:
        if isinstance(opened, SourceFile):
            for piece in opened.pieces(0, opened.size):
                write(piece)
            opened.check_unchanged()
            return
        while (chunk := StreamChunk()).fill(opened, PIECE_SIZE):
            for piece in chunk.pieces():
                write(piece)


def _read_fully(stream: BinaryIO, view: memoryview) -> int:
    """Fill `view` despite short reads; return the byte count, which is smaller only at the end of the stream."""
    got = 0
    read_into = getattr(stream, "readinto", None)
    while got < len(view):
        try:
            if read_into is not None:
                count = read_into(view[got:])
            else:
                data = stream.read(len(view) - got)
                count = len(data)
                view[got : got + count] = data
        except OSError as error:
            name = getattr(stream, "name", "stream")
            # The name is 0 if stdin was closed.
            raise local_error(error, "read", "<stdin>" if name == 0 else name) from None
        if not count:  # None: a non-blocking stream has no data
            if count is None:
                raise LocalFileError("the source is a non-blocking stream without data; use a blocking stream")
            break
        got += count
    return got


class NewFile:
    """A local file that appears atomically when it is published. Threads may write ranges concurrently.

    The file is created with O_TMPFILE, so a killed process leaves nothing behind. On file systems without O_TMPFILE
    (NFS, FUSE), it has a temporary name in the target's directory and is locked with flock while it is written. The
    next `NewFile` for the same target removes unlocked leftovers.
    """

    def __init__(self, target: Path, mode: int = PUBLIC_MODE) -> None:
        """Create the file; raise if the directory is not writable, or `IsADirectory` if `target` is a directory."""
        self._target = target
        self._temporary: Path | None = None
        self._file: SharedFd | None = None
        if target.is_dir():
            raise IsADirectory(f"the local target {str(target)!r} is a directory; give the name of a file in it").about(
                str(target)
            )
        with contextlib.suppress(OSError):  # fall back to a named file, which reports any real error
            self._file = SharedFd(_open_unnamed(target.parent, mode))
        if self._file is None or not Path(_proc_name(self._file.fd)).exists():
            self._make_named(mode)

    def _make_named(self, mode: int) -> None:
        flags = os.O_RDWR | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC
        while True:
            temporary = _temporary_path(self._target, secrets.token_hex(6))
            try:
                self._file = SharedFd(os.open(temporary, flags, mode))
            except OSError as error:
                raise local_error(error, "make", self._target) from None
            self._temporary = temporary
            try:
                fcntl.flock(self._file.fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                continue  # another process took it for a leftover and is removing it
            except OSError:
                return  # without flock, leftovers cannot be identified and are kept
            if temporary.exists():  # it was not removed as a leftover before the lock was taken
                _clear_leftovers(self._target)
                return

    def reserve(self, size: int, *, has_holes: bool = False) -> None:
        """Reset the file to `size` zero bytes. Unless it `has_holes`, preallocate it to detect a full disk early."""
        fd = self._open_file().fd
        try:
            os.ftruncate(fd, 0)
            if size and (has_holes or not _allocate(fd, size)):
                os.ftruncate(fd, size)
        except OSError as error:
            raise local_error(error, "reserve space for", self._target) from None

    def write(self, data: memoryview, offset: int) -> None:
        file = self._open_file()
        try:
            write_at(file.fd, data, offset)
        except OSError as error:
            raise local_error(error, "write", self._target) from None

    @contextlib.contextmanager
    def stream(self) -> Iterator[BinaryIO]:
        """Yield a stream that writes the file from the start; fsync it when the block ends."""
        with os.fdopen(os.dup(self._open_file().fd), "wb") as stream:
            yield stream
            stream.flush()
            os.fsync(stream.fileno())

    def publish(self, *, overwrite: bool) -> None:
        """Link the file to its target name; raise `AlreadyExists` if that exists and `overwrite` is false.

        The file inherits the mode and, where permitted, the owner of the file it replaces.
        """
        fd = self._open_file().fd
        try:
            if overwrite:
                take_over(fd, self._target)
            self._link_target(fd, overwrite=overwrite)
        except AlreadyExists:  # also an OSError
            raise
        except OSError as error:
            raise local_error(error, "make", self._target) from None

    def _link_target(self, fd: int, *, overwrite: bool) -> None:
        if self._temporary is None:
            try:
                _link_unnamed(fd, self._target)
            except FileExistsError:
                if not overwrite:
                    raise
                _replace(fd, self._target)
            return
        if not overwrite:
            try:
                os.link(self._temporary, self._target)
                return
            except OSError as error:
                if error.errno not in _NO_LINKS:
                    raise
            check_absent(self._target)  # without hard links, a short race between check and rename remains
        self._temporary.replace(self._target)

    def close(self) -> None:
        """Drop the reference to the descriptor, as `SourceFile.close` does. An unpublished file is deleted."""
        if self._temporary is not None:
            with contextlib.suppress(OSError):
                self._temporary.unlink()
        self._file = None

    def _open_file(self) -> SharedFd:
        return _opened(self._file, self._target)


def settle(target: Path) -> None:
    """Flush a downloaded file to disk with fsync; call this before setting its modification time.

    The file is preallocated. After a power failure it could otherwise have the right size and time but contain zeros,
    and every later sync would consider it up to date.
    """
    with contextlib.suppress(PermissionError), target.open("rb") as file:  # an inherited mode may forbid reading
        os.fsync(file.fileno())


def write_new(target: Path, data: memoryview, *, overwrite: bool) -> None:
    """Create a small local file atomically; replace an existing file only with `overwrite`."""
    rest = data
    with contextlib.suppress(OSError):  # on any error, such as no O_TMPFILE support, use the slow path below
        directory = os.path.dirname(target) or os.curdir  # noqa: PTH120 - a Path for each small file costs as much as the call
        fd = _open_unnamed(directory, PUBLIC_MODE)
        try:
            while rest:
                rest = rest[os.write(fd, rest) :]
            _link_unnamed(fd, target)
            return
        finally:
            os.close(fd)
    if overwrite and is_special(target):
        with replacing(target) as stream:
            stream.write(data)
        return
    file = NewFile(target)
    try:
        file.write(data, 0)
        file.publish(overwrite=overwrite)
    finally:
        file.close()


def check_absent(target: Path) -> None:
    """Raise `AlreadyExists` if `target` exists, even as a dangling symbolic link."""
    if os.path.lexists(target):
        raise AlreadyExists(f"the local file {str(target)!r} already exists; allow overwriting, or choose another name")


def _descriptor_entry(target: Path) -> tuple[int, bool] | None:
    """Return (descriptor, whether it is this process's) if `target` leads to one, as /dev/stdout and /dev/fd/3 do.

    `realpath` cannot be used, because it also follows the descriptor's link in /proc to the open file.
    """
    for _ in range(_SYMLINKS_MAX):
        is_number = target.name.isascii() and target.name.isdigit() and len(target.name) < 10
        if is_number and (match := _DESCRIPTOR_DIRECTORY.fullmatch(os.path.realpath(target.parent))):
            is_own = match[1] is None or match[1] == Path(os.path.realpath("/proc/self")).name
            return int(target.name), is_own
        try:
            target = target.parent / target.readlink()
        except OSError:
            break
    return None


def own_descriptor(target: Path) -> int | None:
    """Return the descriptor of this process that `target` leads to, if any."""
    entry = _descriptor_entry(target)
    return entry[0] if entry is not None and entry[1] else None


def open_special(target: Path, buffering: int = -1) -> BinaryIO:
    """Open a device, FIFO or inherited descriptor (see `is_special`) for writing, without truncating it."""
    try:
        if (fd := own_descriptor(target)) is not None:  # reopening would lose the offset, and fails for a socket
            return open(target, "wb", buffering, opener=lambda *_: os.dup(fd))
        return target.open("ab" if target.is_file() else "wb", buffering)
    except OSError as error:
        raise local_error(error, "open", target) from None


def is_special(target: Path) -> bool:
    """Whether `target` leads to an open stream, a device, a FIFO or a socket: it is written into, never replaced."""
    if _descriptor_entry(target) is not None:
        return not target.is_dir()
    try:
        mode = target.stat().st_mode
    except OSError:
        return False
    return not (stat.S_ISREG(mode) or stat.S_ISDIR(mode))


def drop_special_link(target: Path) -> None:
    """Remove a symbolic link to a special file, so that a tree download replaces it instead of writing through it."""
    if target.is_symlink() and is_special(target):
        target.unlink()


@contextlib.contextmanager
def replacing(target: Path, mode: int = PUBLIC_MODE) -> Iterator[BinaryIO]:
    """Yield a stream whose content replaces `target` atomically if the block succeeds.

    A symbolic link is followed. An open descriptor, a device or a FIFO receives the bytes as they are written.
    """
    try:
        if is_special(target):
            with open_special(target) as special:
                yield special
            return
        file = NewFile(Path(os.path.realpath(target)), mode)
        try:
            with file.stream() as stream:
                yield stream
            file.publish(overwrite=True)
        finally:
            file.close()
    except BrokenPipeError:
        raise  # the pipe's reader has exited; the front end decides how to handle that
    except OSError as error:
        raise local_error(error, "write", target) from None


def _temporary_path(target: Path, tag: str) -> Path:
    """Return a temporary name in the same directory as `target`."""
    return target.with_name(f".{target.name[:TEMPORARY_NAME_MAX]}.{tag}.part")


def _allocate(fd: int, size: int) -> bool:
    """Preallocate an empty file; return False if unsupported. This is twice as fast before the size is set."""
    if not hasattr(os, "posix_fallocate"):
        return False
    try:
        os.posix_fallocate(fd, 0, size)
    except OSError as error:
        if error.errno in (errno.EOPNOTSUPP, errno.EINVAL, errno.ENOSYS):
            return False
        raise
    return True


def _open_unnamed(directory: str | Path, mode: int) -> int:
    """Create an unnamed file in `directory`; raise `OSError` if the system or the file system lacks O_TMPFILE."""
    if not hasattr(os, "O_TMPFILE"):
        raise OSError(errno.EOPNOTSUPP, os.strerror(errno.EOPNOTSUPP))
    return os.open(directory, os.O_RDWR | os.O_TMPFILE | os.O_CLOEXEC, mode)


def _proc_name(fd: int) -> str:
    return f"/proc/self/fd/{fd}"


def _link_unnamed(fd: int, target: str | Path) -> None:
    """Link an O_TMPFILE file to `target`, which must not exist."""
    os.link(_proc_name(fd), target, src_dir_fd=fd, follow_symlinks=True)  # following needs src_dir_fd


def _replace(fd: int, target: Path) -> None:
    """Replace `target` with an O_TMPFILE file atomically.

    rename(2) needs a temporary name. The name is derived from the target, so a leftover of a killed process is reused.
    If two processes replace the target concurrently, the later one wins.
    """
    tag = hashlib.sha256(os.fsencode(target.name)).hexdigest()[:12]
    temporary = _temporary_path(target, tag)
    for _ in range(_REPLACE_TRIES_MAX):
        try:
            _link_unnamed(fd, temporary)
        except FileExistsError:
            temporary.unlink(missing_ok=True)
            continue
        with contextlib.suppress(FileNotFoundError):
            temporary.replace(target)
            return
    raise LocalFileError(f"other processes keep replacing the local file {str(target)!r}; choose another name")


def take_over(fd: int, target: Path) -> None:
    """Copy the mode, group and owner of `target` to the file that will replace it, as far as permitted."""
    try:
        old = os.lstat(target)
    except OSError:
        return
    if not stat.S_ISREG(old.st_mode):
        return
    mode = stat.S_IMODE(old.st_mode)
    new = os.fstat(fd)
    if new.st_uid != old.st_uid:
        with contextlib.suppress(OSError):
            os.fchown(fd, old.st_uid, -1)
    if new.st_gid != old.st_gid:
        try:
            os.fchown(fd, -1, old.st_gid)
        except OSError:
            mode &= ~0o070  # do not grant the old group's permissions to a different group
    if os.fstat(fd).st_uid != old.st_uid:
        mode &= ~(stat.S_ISUID | stat.S_ISGID)
    with contextlib.suppress(OSError):  # file systems without modes
        os.fchmod(fd, mode)


def _clear_leftovers(target: Path) -> None:
    """Remove the temporary files of `target` that no running process has locked."""
    is_leftover = re.compile(re.escape(f".{target.name[:TEMPORARY_NAME_MAX]}") + r"\.[0-9a-f]{12}\.part").fullmatch
    for name in os.listdir(target.parent):  # noqa: PTH208 - names are enough
        if not is_leftover(name):
            continue
        path = target.parent / name
        with contextlib.suppress(OSError):
            fd = os.open(path, os.O_RDWR | os.O_CLOEXEC | os.O_NOFOLLOW)
            try:
                fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
                path.unlink()
            finally:
                os.close(fd)
