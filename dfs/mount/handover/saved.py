"""A handover state on disk, which outlives a shutdown.

Each has a directory of its own, which the process that sends its changes keeps locked. The file in it is a gzip stream
without compression: one line with the task of the mount, followed by the records. A hosted mount (dfs.mount.hosted) has
its directory from the start.
"""

import fcntl
import glob
import gzip
import io
import os
import tempfile
import time
import zlib
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import BinaryIO, Final, cast

import platformdirs

from dfs.errors import StorageCorrupt
from dfs.mount.handover.records import dump_memory, load_memory
from dfs.system.files import sync_directory

STATE: Final = "state"
DRAFT: Final = "state.tmp"  # a failed write leaves it empty, to show that there are unsaved changes
REPORT: Final = "not-applied.log"  # lists the changes that went to the trash; it stays until the user removes it
OUTDATED: Final = "outdated"  # exists while some of the saved changes may have been stored already
MOUNTED: Final = "mounted"  # exists while a hosted mount needs its descriptors; a pod that leaves sets its mtime


def saved_directories() -> list[Path]:
    """Return the directories of this user that have a state or its draft, oldest first."""
    return sorted({file.parent for name in (DRAFT, STATE) for file in _find(name)})


def reports() -> list[Path]:
    return _find(REPORT)


def copies_directory() -> Path:
    """Return the directory of dfs.mount.handover.local_copies."""
    return _base() / "copies"


def has_copies() -> bool:
    return bool(glob.glob("*", root_dir=copies_directory()))  # noqa: PTH207 - as in `_find`


def sync_parents(path: Path) -> None:
    """Make the name of a new file or directory durable."""
    for directory in path.parents:
        with suppress(OSError):
            sync_directory(directory)


def _find(name: str) -> list[Path]:
    """Unlike `Path.glob`, this does not raise if the home directory is inaccessible."""
    return sorted(_base() / found for found in glob.glob(f"*/{name}", root_dir=_base()))  # noqa: PTH207


def _base() -> Path:
    return Path(platformdirs.user_state_dir("dfs")) / "unsent"


class SavedState:
    """One directory. It is used through a descriptor, because a later mount may hide its path."""

    def __init__(self, directory: Path, fd: int | None = None) -> None:
        """`fd` is another process's descriptor of the directory, whose lock this one then shares."""
        self.directory = directory
        self._fd = os.open(directory, os.O_RDONLY | os.O_DIRECTORY) if fd is None else fd

    @classmethod
    def create(cls) -> SavedState:
        """Return a new, locked directory that only this user can read."""
        _base().mkdir(parents=True, exist_ok=True)
        saved = cls(Path(tempfile.mkdtemp(prefix=time.strftime("%Y%m%dT%H%M%SZ-", time.gmtime()), dir=_base())))
        saved.lock()
        sync_parents(saved.directory)
        return saved

    def __enter__(self) -> SavedState:
        return self

    def __exit__(self, *_error: object) -> None:
        os.close(self._fd)

    def fileno(self) -> int:
        return self._fd

    def lock(self) -> bool:
        """Return whether this process now has the directory for itself."""
        try:
            fcntl.flock(self._fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            return False
        return True

    @property
    def is_removed(self) -> bool:
        return not os.fstat(self._fd).st_nlink

    @property
    def touched_ns(self) -> int:
        """A time that `touch` changes."""
        return os.fstat(self._fd).st_mtime_ns

    def touch(self) -> None:
        os.utime(self._fd)

    @property
    def has_state(self) -> bool:
        return os.access(STATE, os.F_OK, dir_fd=self._fd)

    @property
    def is_outdated(self) -> bool:
        return os.access(OUTDATED, os.F_OK, dir_fd=self._fd)

    def set_outdated(self, *, is_outdated: bool) -> None:
        self._mark(OUTDATED, exists=is_outdated)
        os.fsync(self._fd)

    @property
    def is_mounted(self) -> bool:
        return os.access(MOUNTED, os.F_OK, dir_fd=self._fd)

    def set_mounted(self, *, is_mounted: bool) -> None:
        self._mark(MOUNTED, exists=is_mounted)

    @property
    def mount_id(self) -> bytes:
        """Identifies a hosted mount among those of all machines."""
        return self.directory.name.encode()

    @property
    def departure_ns(self) -> int:
        """When a pod has last left the hosted mount, or else when that began."""
        try:
            return os.stat(MOUNTED, dir_fd=self._fd).st_mtime_ns
        except FileNotFoundError:  # the user has removed the directory
            return 0

    def record_departure(self) -> None:
        now_ns = time.time_ns()  # the file system's own clock can be behind that of the last write
        with suppress(FileNotFoundError):
            os.utime(MOUNTED, ns=(now_ns, now_ns), dir_fd=self._fd)

    def _mark(self, name: str, *, exists: bool) -> None:
        if exists:
            os.close(os.open(name, os.O_WRONLY | os.O_CREAT, 0o600, dir_fd=self._fd))
        else:
            with suppress(FileNotFoundError):
                os.unlink(name, dir_fd=self._fd)

    def write(self, task: str, memory: int) -> None:
        """Replace the state atomically and durably; raise `OSError`."""
        try:
            with open(DRAFT, "wb", opener=partial(os.open, mode=0o600, dir_fd=self._fd)) as raw:
                with io.BufferedWriter(gzip.GzipFile(fileobj=raw, mode="wb", compresslevel=0)) as file:
                    file.write(f"{task}\n".encode())
                    dump_memory(memory, file)
                raw.flush()
                os.fsync(raw.fileno())
        except OSError:
            with suppress(OSError):
                os.close(os.open(DRAFT, os.O_WRONLY | os.O_TRUNC, dir_fd=self._fd))
            raise
        os.rename(DRAFT, STATE, src_dir_fd=self._fd, dst_dir_fd=self._fd)
        os.fsync(self._fd)

    def report(self, line: str) -> None:
        with suppress(OSError), open(REPORT, "ab", opener=partial(os.open, mode=0o600, dir_fd=self._fd)) as file:
            file.write(f"{line}\n".encode(errors="backslashreplace"))

    def task(self) -> str:
        """Return the task of the mount; raise `StorageCorrupt` or `OSError`."""
        with self._reading() as file:
            return file.readline().decode()

    def memory(self) -> int:
        """Return a shared memory with the records; raise `StorageCorrupt` or `OSError`."""
        with self._reading() as file:
            file.readline()
            return load_memory(file)

    @contextmanager
    def _reading(self) -> Iterator[BinaryIO]:
        try:
            with open(STATE, "rb", opener=partial(os.open, dir_fd=self._fd)) as raw, gzip.open(raw) as file:
                yield cast("BinaryIO", file)
        except (EOFError, ValueError, gzip.BadGzipFile, zlib.error) as error:
            raise StorageCorrupt(f"the unsent changes in {str(self.directory)!r} are damaged: {error}") from None

    def clear(self) -> None:
        """Remove the state durably, so that its changes are not sent again."""
        for name in STATE, DRAFT:
            with suppress(FileNotFoundError):
                os.unlink(name, dir_fd=self._fd)
        os.fsync(self._fd)
        self.set_outdated(is_outdated=False)

    def remove(self) -> None:
        """Remove the state and, unless it has a report, the directory."""
        self.clear()
        self.set_mounted(is_mounted=False)
        with suppress(OSError):
            os.rmdir(f"../{self.directory.name}", dir_fd=self._fd)
