"""Files of the caller's machine: what is stored from them, and what is fetched into them.

A source must not change unnoticed while it is read; a target appears whole or not at all. Errors of the local file
system leave this module as `LocalFileError` and its kin.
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

from dfs.client.read.local_replicas import SharedFd
from dfs.errors import AlreadyExists, Conflict, DfsError, IsADirectory, LocalFileError, NotADirectory, NotFound
from dfs.system.file_handle import write_at

if TYPE_CHECKING:
    from _typeshed import WriteableBuffer

TEMPORARY_NAME_MAX = 50  # characters of the target's name in its temporary's: the whole must stay below 255 bytes
_NO_LINKS = frozenset({errno.EPERM, errno.EOPNOTSUPP, errno.ENOSYS, errno.EMLINK})  # no hard links can be made
_REPLACE_TRIES_MAX: Final = 100  # of several programs that replace one file at the same moment each goes on at once
_SYMLINKS_MAX: Final = 40  # as in the kernel's path resolution
_DESCRIPTOR_DIRECTORY: Final = re.compile(r"/dev/fd|/proc/(\d+)(?:/task/\d+)?/fd")  # macOS, Linux
PUBLIC_MODE: Final = 0o666  # less what the user's umask takes away
PIECE_SIZE = 1024 * 1024  # bytes read, sent and written at a time (a multiple of the block size)
FIRST_READ_SIZE = 64 * 1024  # bytes of room for what a stream brings; twice as many as there are each further time


_KINDS: Final[dict[int, type[NotFound | AlreadyExists | IsADirectory | NotADirectory | LocalFileError]]] = {
    errno.ENOENT: NotFound,
    errno.EEXIST: AlreadyExists,
    errno.EISDIR: IsADirectory,
    errno.ENOTDIR: NotADirectory,
}


def local_error(error: OSError, doing: str, name: object) -> DfsError:
    """Return our error for a failed operation on a local file; one that is ours already says more."""
    if isinstance(error, DfsError):
        return error
    text = f"cannot {doing} the local file {str(name)!r}: {error.strerror or error}"
    if error.errno in (errno.ENOSPC, errno.EDQUOT):
        text += "; free some space there, or choose another place"
    found = _KINDS.get(error.errno or 0, LocalFileError)(text)
    found.about(str(name))
    found.errno, found.strerror = error.errno, error.strerror
    return found


def _opened(file: SharedFd | None, name: object) -> SharedFd:
    """Return a file to use it, for as long as the caller refers to it."""
    if file is None:
        raise LocalFileError(f"the local file {str(name)!r} is not used any more: its transfer is over")
    return file


class FileRange(io.RawIOBase):
    """Some bytes of a regular local file, as a source of their own: a stream, and read in ranges by those who can."""

    def __init__(self, path: Path, offset: int, length: int) -> None:
        super().__init__()
        self.path = path
        self.offset = offset
        self.length = length
        self._file: io.FileIO | None = None

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: WriteableBuffer) -> int:
        """Read on; the file is opened by the first read."""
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
    """A regular local file that is read in ranges by several threads. It must not change until `check_unchanged`."""

    def __init__(self, path: Path, start: int = 0, length: int | None = None) -> None:
        """Open it, or a part of it; raise when it cannot be read, and `IsADirectory` for a directory."""
        self.path = path
        self._start = start
        try:
            self._file: SharedFd | None = SharedFd(os.open(path, os.O_RDONLY | os.O_CLOEXEC))
        except OSError as error:
            raise local_error(error, "open", path) from None
        self._before = os.fstat(self._file.fd)
        self.size = self._before.st_size if length is None else length

    def pieces(self, offset: int, length: int) -> Iterator[memoryview]:
        """Yield the bytes of a range in pieces, each valid until the next; raise `Conflict` when some are gone."""
        buffer = memoryview(bytearray(min(PIECE_SIZE, length)))
        end = offset + length
        while offset < end:
            piece = buffer[: min(PIECE_SIZE, end - offset)]
            self.read_into(piece, offset)
            yield piece
            offset += len(piece)

    def read_into(self, view: memoryview, offset: int) -> None:
        """Fill `view` with the bytes from `offset` on; raise `Conflict` when some are gone."""
        file, got = _opened(self._file, self.path), 0
        while got < len(view):
            try:
                count = os.preadv(file.fd, [view[got:]], self._start + offset + got)
            except OSError as error:
                raise local_error(error, "read", self.path) from None
            if not count:
                raise self._changed()
            got += count

    def check_unchanged(self) -> None:
        """Raise `Conflict` when the file is not as it was when it was opened."""
        now = os.fstat(_opened(self._file, self.path).fd)
        if (now.st_size, now.st_mtime_ns) != (self._before.st_size, self._before.st_mtime_ns):
            raise self._changed()

    def close(self) -> None:
        """Let go of it; a thread that still reads, because the wait for it was interrupted, reads to its end."""
        self._file = None

    def _changed(self) -> Conflict:
        return Conflict(f"{str(self.path)!r} changed while it was read; nothing was stored: try again when it rests")


@contextlib.contextmanager
def open_source(source: Path | BinaryIO) -> Iterator[SourceFile | BinaryIO]:
    """Open a source: a regular file or a part of one for reading in ranges, anything else (pipe, device, stream, a file
    that claims to be empty) for reading once."""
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
        raise IsADirectory(f"the local {str(source)!r} is a directory; its files are stored one by one").about(
            str(source)
        )
    if not stat.S_ISREG(mode) or not status.st_size:  # files of /proc say that they are empty, and are not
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
    """The next bytes of a stream, kept so that they can be sent again, in pieces of `PIECE_SIZE` but for the last.

    Its memory grows with what came: a short stream never costs a whole chunk.
    """

    def __init__(self) -> None:
        self._pieces: list[bytearray] = []
        self._has_ended = False
        self.length = 0

    def fill(self, stream: BinaryIO, size: int) -> bool:
        """Read on until there are `size` bytes, or the stream ends; return whether there are any."""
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
        """Yield the kept bytes in pieces; may be called again."""
        return (memoryview(piece) for piece in self._pieces if piece)


def copy_all(source: Path | BinaryIO, write: Callable[[memoryview], object]) -> None:
    """Give all bytes of a source to `write`; raise `Conflict` when it changed while it was read."""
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
    """Fill `view` from a stream that may give less at a time; return the bytes got, less only at its end."""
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
            raise local_error(error, "read", "<stdin>" if name == 0 else name) from None  # 0: it was closed
        if not count:  # None: a non-blocking stream without data is not waited for
            if count is None:
                raise LocalFileError("the source is a non-blocking stream without data; give a blocking one")
            break
        got += count
    return got


class NewFile:
    """A local file in the making: it appears whole when it is published. Threads may write parts of it.

    It has no name until then, so that a killed program leaves nothing. Some file systems (NFS, FUSE) have no unnamed
    files. There it has a temporary one beside the target's, and is locked for as long as somebody writes it: the next
    file for that target removes those that nobody holds.
    """

    def __init__(self, target: Path, mode: int = PUBLIC_MODE) -> None:
        """Make it; raise when the folder cannot be written, and `IsADirectory` for a directory."""
        self._target = target
        self._temporary: Path | None = None
        self._file: SharedFd | None = None
        if target.is_dir():
            raise IsADirectory(f"the local target {str(target)!r} is a directory; give the name of a file in it").about(
                str(target)
            )
        with contextlib.suppress(OSError):  # if the folder is to blame, a named one fails with the reason
            self._file = SharedFd(_open_unnamed(target.parent, mode))
        if self._file is None or not Path(_proc_name(self._file.fd)).exists():
            self._make_named(mode)

    def _make_named(self, mode: int) -> None:
        flags = os.O_RDWR | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC
        while True:
            temporary = _beside(self._target, secrets.token_hex(6))
            try:
                self._file = SharedFd(os.open(temporary, flags, mode))
            except OSError as error:
                raise local_error(error, "make", self._target) from None
            self._temporary = temporary
            try:
                fcntl.flock(self._file.fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                continue  # somebody takes it for a leftover, and removes it
            except OSError:
                return  # no locks here: what is left over stays
            if temporary.exists():  # nobody took it for a leftover before it was locked
                _clear_leftovers(self._target)
                return

    def reserve(self, size: int, *, has_holes: bool = False) -> None:
        """Set the size, of zeros, and reserve the space for it, so that a full disk is known before the bytes come; not
        where some of them never will."""
        fd = self._held().fd
        try:
            os.ftruncate(fd, 0)
            if size and (has_holes or not _allocate(fd, size)):
                os.ftruncate(fd, size)
        except OSError as error:
            raise local_error(error, "reserve space for", self._target) from None

    def write(self, data: memoryview, offset: int) -> None:
        file = self._held()
        try:
            write_at(file.fd, data, offset)
        except OSError as error:
            raise local_error(error, "write", self._target) from None

    @contextlib.contextmanager
    def stream(self) -> Iterator[BinaryIO]:
        """Yield a stream that writes the file from its start; it is on disk when that ends."""
        with os.fdopen(os.dup(self._held().fd), "wb") as stream:
            yield stream
            stream.flush()
            os.fsync(stream.fileno())

    def publish(self, *, overwrite: bool) -> None:
        """Give the file its name; raise `AlreadyExists` when that is taken and `overwrite` is not asked for.

        One that it replaces leaves it its mode and, where that is allowed, its owner.
        """
        fd = self._held().fd
        try:
            if overwrite:
                take_over(fd, self._target)
            self._give_name(fd, overwrite=overwrite)
        except AlreadyExists:  # an OSError, too
            raise
        except OSError as error:
            raise local_error(error, "make", self._target) from None

    def _give_name(self, fd: int, *, overwrite: bool) -> None:
        if self._temporary is None:
            try:
                _name(fd, self._target)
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
            check_absent(self._target)  # no hard links here: a small window stays open
        self._temporary.replace(self._target)

    def close(self) -> None:
        """Let go of it, as `SourceFile` does; what was not published is gone."""
        if self._temporary is not None:
            with contextlib.suppress(OSError):
                self._temporary.unlink()
        self._file = None

    def _held(self) -> SharedFd:
        return _opened(self._file, self._target)


def settle(target: Path) -> None:
    """Return when the bytes of a fetched file are on its disk.

    Its size is there long before, since its space was reserved. If it had its time, too, a file of zeros that a power
    cut leaves would look like the right one to every later sync.
    """
    with contextlib.suppress(PermissionError), target.open("rb") as file:  # its mode may be that of the older one
        os.fsync(file.fileno())


def write_new(target: Path, data: memoryview, *, overwrite: bool) -> None:
    """Make a small local file appear whole; what has its name already is replaced with `overwrite`."""
    rest = data
    with contextlib.suppress(OSError):  # no unnamed files here
        folder = os.path.dirname(target) or os.curdir  # noqa: PTH120 - a Path for each small file costs as much as the call
        fd = _open_unnamed(folder, PUBLIC_MODE)
        try:
            while rest:
                rest = rest[os.write(fd, rest) :]
            _name(fd, target)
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
    """Raise `AlreadyExists` when something has the name `target`."""
    if os.path.lexists(target):
        raise AlreadyExists(f"the local file {str(target)!r} exists already; allow overwriting, or choose another name")


def _descriptor_entry(target: Path) -> tuple[int, bool] | None:
    """Return (descriptor, whether it is this process's) if `target` leads to one, as /dev/stdout and /dev/fd/3 do.

    `realpath` cannot tell: it goes on to the file behind the descriptor.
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
    """Open a target for which `is_special` holds. An open stream is continued, not truncated."""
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
    """Remove a link to a device or a pipe: in a tree a file takes its place, and nothing is written through it."""
    if target.is_symlink() and is_special(target):
        target.unlink()


@contextlib.contextmanager
def replacing(target: Path, mode: int = PUBLIC_MODE) -> Iterator[BinaryIO]:
    """Yield a stream for the content of a local file that the user named: it appears whole when the block ends well.

    A symbolic link is followed. An open stream, a device or a FIFO receives the bytes as they are written.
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
        raise  # the reader of a pipe left: a front end's business, not a failure
    except OSError as error:
        raise local_error(error, "write", target) from None


def _beside(target: Path, mark: str) -> Path:
    """Return the name of a temporary of this target."""
    return target.with_name(f".{target.name[:TEMPORARY_NAME_MAX]}.{mark}.part")


def _allocate(fd: int, size: int) -> bool:
    """Allocate an empty file's bytes (before its size is set: twice as fast); False where that is not possible."""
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


def _name(fd: int, target: str | Path) -> None:
    """Give an unnamed file a name that nobody has."""
    os.link(_proc_name(fd), target, src_dir_fd=fd, follow_symlinks=True)  # not followed without the descriptor


def _replace(fd: int, target: Path) -> None:
    """Put an unnamed file in the place of another one.

    That takes a name for a moment. It is the same each time for one target, so that one which a killed program left is
    used again; of two programs that replace the target at once the later one wins.
    """
    mark = hashlib.sha256(os.fsencode(target.name)).hexdigest()[:12]
    draft = _beside(target, mark)
    for _ in range(_REPLACE_TRIES_MAX):
        try:
            _name(fd, draft)
        except FileExistsError:
            draft.unlink(missing_ok=True)
            continue
        with contextlib.suppress(FileNotFoundError):
            draft.replace(target)
            return
    raise LocalFileError(f"the local file {str(target)!r} is replaced by others all the time; choose another name")


def take_over(fd: int, target: Path) -> None:
    """Give a file the mode, group and owner of the one that it is to replace, as far as this user may."""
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
            mode &= ~0o070  # those rights were another group's
    if os.fstat(fd).st_uid != old.st_uid:
        mode &= ~(stat.S_ISUID | stat.S_ISGID)
    with contextlib.suppress(OSError):  # file systems without modes
        os.fchmod(fd, mode)


def _clear_leftovers(target: Path) -> None:
    """Remove the temporaries of this target that no living program writes."""
    is_one = re.compile(re.escape(f".{target.name[:TEMPORARY_NAME_MAX]}") + r"\.[0-9a-f]{12}\.part").fullmatch
    for name in os.listdir(target.parent):  # noqa: PTH208 - names are enough
        if not is_one(name):
            continue
        path = target.parent / name
        with contextlib.suppress(OSError):
            fd = os.open(path, os.O_RDWR | os.O_CLOEXEC | os.O_NOFOLLOW)
            try:
                fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
                path.unlink()
            finally:
                os.close(fd)
