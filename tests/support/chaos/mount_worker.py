"""The workload on one mount: `python -m tests.support.chaos.mount_worker ROOT HISTORY SEED THINK_S WRITER...`.

Each writer is a thread that holds files and a directory open and uses them through their descriptors. Between those
calls it renames, replaces, links and deletes the shared paths, and with them whatever the other writers hold open. The
process records every operation in HISTORY and exits when its standard input is closed. It is separate from the harness,
which therefore cannot block on a hung mount.
"""

import contextlib
import errno
import itertools
import os
import random
import sys
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Any, BinaryIO

from tests.support.chaos.mount_history import (
    FILE_SIZE_MAX,
    MARKER,
    PENDING,
    STRIDES,
    Operation,
    encode,
    new_file,
    parse,
    slot_block,
    slot_offset,
    token_of,
)

FILES, STAGING, KEPT = "files", "staging", "kept"  # these directories must exist, and are never renamed
DIRECTORY_PATHS = ("p", "q")
FILE_PATHS = (f"{FILES}/a", f"{FILES}/b", "p/a", "q/a")
BATCH_FILES = 3
OPEN_FILES_MAX = 3  # per writer; the first stays open for the whole run, long after it has lost its name


@dataclass(slots=True)
class _Descriptor:
    """An open file or directory. `unsynced` is the sequence number of the write that the next fsync or close covers."""

    fd: int
    path: str
    opened_s: float
    subject: int = 0
    stride: int = 0
    unsynced: int = 0


class Writer:
    """One thread of the workload."""

    def __init__(self, root: Path, number: int, seed: int, history: BinaryIO) -> None:
        self._root, self._number, self._history = root, number, history
        self._rng = random.Random(f"mount {seed} {number}")
        self._numbers = itertools.count((number + 1) * 1_000_000)  # IDs, unique names and sequence numbers
        self._files: list[_Descriptor] = []
        self._directory: _Descriptor | None = None

    def run(self, stop: threading.Event, think_s: float) -> None:
        """Perform random steps until `stop` is set, then read and close every descriptor."""
        weights: dict[Callable[[], None], float] = {
            self._open_file: 10,
            self._use_file: 30,
            self._open_directory: 1,
            self._use_directory: 12,
            self._replace_file: 6,
            self._create_batch: 1,
            self._change_file_name: 5,
            self._swap_directories: 1.5,
            self._replace_directory: 0.5,
        }
        self._replace_directory(DIRECTORY_PATHS[self._number % len(DIRECTORY_PATHS)])
        while not stop.wait(think_s):
            self._rng.choices(list(weights), list(weights.values()))[0]()
        for file in self._files:
            self._read(file)
            self._sync("close", file, os.close)
        if self._directory is not None:
            os.close(self._directory.fd)
        self._sync_mount()

    @contextlib.contextmanager
    def _record(self, name: str, descriptor: _Descriptor | None = None, **fields: Any) -> Iterator[Operation]:
        """Record the block as one operation. An `OSError` becomes the operation's error and is not raised."""
        if descriptor is not None:
            fields |= {"path": descriptor.path, "subject": descriptor.subject, "opened_s": descriptor.opened_s}
        operation = Operation(name=name, writer=self._number, begun_s=time.monotonic(), error=PENDING, **fields)
        self._history.write(encode(operation))
        try:
            yield operation
            operation.error = ""
        except OSError as error:
            operation.error = errno.errorcode[error.errno or errno.EIO]
        operation.ended_s = time.monotonic()
        self._history.write(encode(operation))

    def _unique(self, directory: str) -> str:
        return f"{directory}/{next(self._numbers)}"

    # --- open files

    def _open_file(self) -> None:
        if len(self._files) == OPEN_FILES_MAX:
            closing = self._files.pop(self._rng.randrange(1, OPEN_FILES_MAX))
            if self._rng.random() < 0.5:  # leave a write for the close to commit
                self._write(closing)
            self._sync("close", closing, os.close)
        path = self._rng.choice(FILE_PATHS)
        with self._record("open", path=path) as operation:
            file = _Descriptor(os.open(self._root / path, os.O_RDWR), path, operation.begun_s)
        if operation.error:
            return
        self._read(file)
        if file.subject:
            self._files.append(file)
        else:
            self._sync("close", file, os.close)

    def _use_file(self) -> None:
        if not self._files:
            return
        file, choice = self._rng.choice(self._files), self._rng.random()
        if choice < 0.45:
            self._write(file)
            if choice < 0.3:
                self._sync("fsync", file, os.fsync)
        elif choice < 0.75:
            self._read(file)
        else:
            self._reopen(file)

    def _read(self, file: _Descriptor) -> None:
        with self._record("read", file) as operation:
            if file.subject and self._rng.random() < 0.5:  # make the read reach the daemon
                os.posix_fadvise(file.fd, 0, 0, os.POSIX_FADV_DONTNEED)
            data = b""
            while piece := os.pread(file.fd, FILE_SIZE_MAX, len(data)):  # an I/O error first shows as a short read
                data += piece
            operation.content = content = parse(data)
            operation.sample = "" if content else f"{len(data)} bytes, starting with {data[:24].hex()}"
            operation.is_unlinked = os.fstat(file.fd).st_nlink == 0
            if content is not None and not file.subject:
                file.subject, file.stride = content.file, content.stride

    def _write(self, file: _Descriptor) -> None:
        sequence = next(self._numbers)
        with self._record("write", file, sequence=sequence):
            block = slot_block(file.subject, file.stride, self._number, sequence)
            _write_all(file.fd, block, slot_offset(file.stride, self._number))
            file.unsynced = sequence

    def _sync(self, name: str, file: _Descriptor, call: Callable[[int], None]) -> None:
        """Call fsync or close. As on Linux, a success after a failure promises nothing about the earlier writes."""
        sequence, file.unsynced = file.unsynced, 0
        with self._record(name, file, sequence=sequence):
            call(file.fd)

    def _reopen(self, file: _Descriptor) -> None:
        """Open the file again and read it. This applies close-to-open consistency to a file that may have no name."""
        with self._record("reopen", file) as operation:
            fd = os.open(f"/proc/self/fd/{file.fd}", os.O_RDONLY)
        if not operation.error:
            again = _Descriptor(fd, file.path, operation.begun_s, file.subject)
            self._read(again)
            self._sync("close", again, os.close)

    # --- open directories

    def _open_directory(self) -> None:
        if self._directory is not None:
            os.close(self._directory.fd)
        self._directory = self._identified_directory(self._rng.choice(DIRECTORY_PATHS))

    def _identified_directory(self, path: str) -> _Descriptor | None:
        """Open a directory and read its ID; return None if it is missing or is being removed."""
        with self._record("open directory", path=path) as operation, contextlib.ExitStack() as on_error:
            fd = os.open(self._root / path, os.O_RDONLY | os.O_DIRECTORY)
            on_error.callback(os.close, fd)
            operation.subject = int(os.readlink(MARKER, dir_fd=fd))
            on_error.pop_all()
        return None if operation.error else _Descriptor(fd, path, operation.begun_s, operation.subject)

    def _use_directory(self) -> None:
        if self._directory is None:
            self._open_directory()
            return
        fd, token = self._directory.fd, token_of(self._number)
        name = self._rng.choice(("createat", "createat", "unlinkat", "unlinkat", "readlinkat", "readdir"))
        with self._record(name, self._directory) as operation:
            if name == "createat":
                os.close(os.open(token, os.O_WRONLY | os.O_CREAT | os.O_EXCL, dir_fd=fd))
            elif name == "unlinkat":
                os.unlink(token, dir_fd=fd)
            elif name == "readlinkat":
                operation.directory = int(os.readlink(MARKER, dir_fd=fd))
            else:
                operation.entries = tuple(os.listdir(fd))  # noqa: PTH208 - a descriptor

    # --- changes of the shared paths

    def _rename(self, source: str, target: str, name: str = "rename") -> bool:
        with self._record(name, path=target) as operation:
            (self._root / source).rename(self._root / target)
        return not operation.error

    def _replace_file(self) -> None:
        """Create a complete file under a private name, then rename it over a shared one."""
        staged = self._unique(STAGING)
        with self._record("create", path=staged) as operation:
            self._create(staged, is_synced=True)
        if not operation.error:
            self._rename(staged, self._rng.choice(FILE_PATHS))

    def _create_batch(self) -> None:
        """Fill a new directory without fsync. With close=async, the mount defers these changes."""
        directory = self._unique(KEPT)
        paths = tuple(self._unique(directory) for _ in range(BATCH_FILES))
        with self._record("create batch", path=directory, entries=paths):
            (self._root / directory).mkdir()
            for path in paths:
                self._create(path, is_synced=False)

    def _sync_mount(self) -> None:
        """Make the deferred changes durable, because the mount is killed before the final read."""
        with self._record("fsync directory", path=KEPT):
            fd = os.open(self._root / KEPT, os.O_RDONLY | os.O_DIRECTORY)
            try:
                os.fsync(fd)
            finally:
                os.close(fd)

    def _create(self, path: str, *, is_synced: bool) -> None:
        fd = os.open(self._root / path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o644)
        try:
            _write_all(fd, new_file(next(self._numbers), self._rng.choice(STRIDES)), 0)
            if is_synced:
                os.fsync(fd)
        finally:
            os.close(fd)

    def _change_file_name(self) -> None:
        """Rename, link or delete a shared file. Names in `KEPT` are never removed, so the final read checks them."""
        source, target = self._rng.sample(FILE_PATHS, 2)
        action = self._rng.choice(("rename", "rename to kept", "link", "link to kept", "link to kept", "unlink"))
        if action.endswith("kept"):
            target = self._unique(KEPT)
        if action.startswith("rename"):
            self._rename(source, target, action)
        elif action.startswith("link"):
            with self._record(action, path=target):
                os.link(self._root / source, self._root / target)
        else:
            with self._record(action, path=source):
                (self._root / source).unlink()

    def _swap_directories(self) -> None:
        (first, second), aside = self._rng.sample(DIRECTORY_PATHS, 2), self._unique(STAGING)
        if self._rename(first, aside, "rename directory"):
            self._rename(second, first, "rename directory")
            self._rename(aside, second, "rename directory")

    def _replace_directory(self, path: str = "") -> None:
        """Put a new directory in the place of a shared one, and sometimes remove the old one."""
        path, staged, aside = path or self._rng.choice(DIRECTORY_PATHS), self._unique(STAGING), self._unique(STAGING)
        with self._record("mkdir", path=staged) as operation:
            (self._root / staged).mkdir()
            (self._root / staged / MARKER).symlink_to(str(next(self._numbers)))
        if operation.error:
            return
        is_moved = self._rename(path, aside, "rename directory")
        self._rename(staged, path, "rename directory")
        if is_moved and self._rng.random() < 0.5 and (old := self._identified_directory(aside)):
            with self._record("remove directory", old):
                for entry in os.listdir(old.fd):  # noqa: PTH208 - a descriptor
                    os.unlink(entry, dir_fd=old.fd)
                (self._root / aside).rmdir()
            os.close(old.fd)


def _write_all(fd: int, data: bytes, offset: int) -> None:
    if os.pwrite(fd, data, offset) != len(data):
        raise OSError(errno.EIO, "short write")


def main() -> None:
    """Run the writers until standard input is closed."""
    root, path, seed, think_s, *writers = sys.argv[1:]
    stop = threading.Event()
    with Path(path).open("ab", buffering=0) as history, ThreadPoolExecutor(len(writers)) as pool:
        running = [
            pool.submit(Writer(Path(root), int(number), int(seed), history).run, stop, float(think_s))
            for number in writers
        ]
        try:
            sys.stdin.read()
        finally:
            stop.set()
        for future in running:
            future.result()


if __name__ == "__main__":
    main()
