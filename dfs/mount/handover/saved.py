"""A handover state on disk, which outlives a shutdown.

A mount that ends with unsent changes saves its handover state in a directory of its own, below the user's state
directory. The process that sends the changes (dfs.mount.unsent) keeps that directory locked. A hosted mount
(dfs.mount.hosted), which serves the pods of a Kubernetes volume, has its directory from the start.

The file `STATE` is a gzip stream without compression: one line with the task of the mount (dfs.mount.task), followed
by the records.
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
from pathlib import Path
from typing import BinaryIO, Final, cast

import platformdirs

from dfs.errors import StorageCorrupt
from dfs.mount.handover.records import dump_memory, load_memory
from dfs.system.files import sync_directory

# The files in the directory of a saved state
STATE: Final = "state"
DRAFT: Final = "state.tmp"  # becomes `STATE` when complete; a failed write leaves it empty, as a sign of unsaved data
REPORT: Final = "not-applied.log"  # lists the changes that went to the trash; it stays until the user removes it
# Exists from the start of an attempt to send the changes until the state is saved again. The cluster may then have some
# of the changes in `STATE` already, and they must not be applied twice.
OUTDATED: Final = "outdated"
# Exists while a hosted mount is running, or has changes that are only in memory. Its mtime is when a pod last left.
MOUNTED: Final = "mounted"


def saved_directories() -> list[Path]:
    """Return the directories of this user that have a state or its draft, oldest first."""
    files = _find(DRAFT) + _find(STATE)
    return sorted({file.parent for file in files})


def reports() -> list[Path]:
    """Return the `REPORT` files of this user."""
    return _find(REPORT)


def copies_directory() -> Path:
    """Return the directory of dfs.mount.handover.local_copies."""
    return _unsent_directory() / "copies"


def has_copies() -> bool:
    return bool(glob.glob("*", root_dir=copies_directory()))  # noqa: PTH207 - as in `_find`


def sync_parents(path: Path) -> None:
    """Make the name of a new file or directory durable."""
    for directory in path.parents:
        with suppress(OSError):
            sync_directory(directory)


def _find(name: str) -> list[Path]:
    """Return the files with a name in all saved directories.

    Unlike `Path.glob`, this does not raise if the home directory is inaccessible.
    """
    root = _unsent_directory()
    return sorted(root / found for found in glob.glob(f"*/{name}", root_dir=root))  # noqa: PTH207


def _unsent_directory() -> Path:
    return Path(platformdirs.user_state_dir("dfs")) / "unsent"


class SavedState:
    """The directory of one saved state. It is used through a descriptor, because a later mount may hide its path."""

    def __init__(self, directory: Path, fd: int | None = None) -> None:
        """`fd` is another process's descriptor of the directory, whose lock this one then shares."""
        self.directory = directory
        self._fd = os.open(directory, os.O_RDONLY | os.O_DIRECTORY) if fd is None else fd

    @classmethod
    def create(cls) -> SavedState:
        """Return a new, locked directory that only this user can read."""
        _unsent_directory().mkdir(parents=True, exist_ok=True)
        timestamp = time.strftime("%Y%m%dT%H%M%SZ-", time.gmtime())  # so that the names sort by age
        saved = cls(Path(tempfile.mkdtemp(prefix=timestamp, dir=_unsent_directory())))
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
        """Try to lock the directory. Return False if another process has it."""
        try:
            fcntl.flock(self._fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            return False
        return True

    @property
    def is_removed(self) -> bool:
        """Whether the directory is gone. Users remove it to give up the changes."""
        return not os.fstat(self._fd).st_nlink

    @property
    def touched_ns(self) -> int:
        """A time that `touch` changes."""
        return os.fstat(self._fd).st_mtime_ns

    def touch(self) -> None:
        """Ask the process that sends the changes to try again now."""
        os.utime(self._fd)

    # --- marker files ---------------------------------------------------------------------------------------

    @property
    def has_state(self) -> bool:
        return os.access(STATE, os.F_OK, dir_fd=self._fd)

    @property
    def is_outdated(self) -> bool:
        return os.access(OUTDATED, os.F_OK, dir_fd=self._fd)

    def set_outdated(self, *, is_outdated: bool) -> None:
        self._set_marker(OUTDATED, exists=is_outdated)
        os.fsync(self._fd)

    @property
    def is_mounted(self) -> bool:
        return os.access(MOUNTED, os.F_OK, dir_fd=self._fd)

    def set_mounted(self, *, is_mounted: bool) -> None:
        self._set_marker(MOUNTED, exists=is_mounted)

    @property
    def mount_id(self) -> bytes:
        """Identifies a hosted mount among those of all machines."""
        return self.directory.name.encode()

    @property
    def departure_ns(self) -> int:
        """When a pod last left the hosted mount. If none has left, when the mount began."""
        try:
            return os.stat(MOUNTED, dir_fd=self._fd).st_mtime_ns
        except FileNotFoundError:  # the user has removed the directory
            return 0

    def record_departure(self) -> None:
        """Record that a pod is leaving the hosted mount."""
        now_ns = time.time_ns()  # the file system's own clock can be behind that of the last write
        with suppress(FileNotFoundError):
            os.utime(MOUNTED, ns=(now_ns, now_ns), dir_fd=self._fd)

    def _set_marker(self, name: str, *, exists: bool) -> None:
        if exists:
            os.close(self._open(name, os.O_WRONLY | os.O_CREAT))
        else:
            with suppress(FileNotFoundError):
                os.unlink(name, dir_fd=self._fd)

    # --- contents -------------------------------------------------------------------------------------------

    def _open(self, name: str, flags: int) -> int:
        """Open a file in the directory. This is an `opener` for `open`."""
        return os.open(name, flags, mode=0o600, dir_fd=self._fd)

    def write(self, task: str, memory: int) -> None:
        """Replace the state atomically and durably. `memory` is a descriptor of shared memory. Raise `OSError`."""
        try:
            with open(DRAFT, "wb", opener=self._open) as raw:
                with io.BufferedWriter(gzip.GzipFile(fileobj=raw, mode="wb", compresslevel=0)) as file:
                    file.write(f"{task}\n".encode())
                    dump_memory(memory, file)
                raw.flush()
                os.fsync(raw.fileno())
        except OSError:
            with suppress(OSError):
                os.close(self._open(DRAFT, os.O_WRONLY | os.O_TRUNC))  # see `DRAFT`
            raise
        os.rename(DRAFT, STATE, src_dir_fd=self._fd, dst_dir_fd=self._fd)
        os.fsync(self._fd)

    def report(self, line: str) -> None:
        """Append a line to `REPORT`, if the disk allows it."""
        with suppress(OSError), open(REPORT, "ab", opener=self._open) as file:
            file.write(f"{line}\n".encode(errors="backslashreplace"))

    def task(self) -> str:
        """Return the task of the mount; raise `StorageCorrupt` or `OSError`."""
        with self._reading() as file:
            return file.readline().decode()

    def memory(self) -> int:
        """Load the records into a new shared memory, and return its descriptor; raise `StorageCorrupt` or `OSError`."""
        with self._reading() as file:
            file.readline()  # the task
            return load_memory(file)

    @contextmanager
    def _reading(self) -> Iterator[BinaryIO]:
        try:
            with open(STATE, "rb", opener=self._open) as raw, gzip.open(raw) as file:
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
        """Remove the state and the directory. If that has a `REPORT`, it is not empty and stays."""
        self.clear()
        self.set_mounted(is_mounted=False)
        with suppress(OSError):
            os.rmdir(f"../{self.directory.name}", dir_fd=self._fd)
