"""The state that the files of one transfer share, and the interface through which it reports to a front end."""

import threading
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass, field
from functools import cached_property, partial
from pathlib import Path
from typing import Any, BinaryIO, Final, Protocol

from dfs import paths
from dfs.client import DfsClient
from dfs.client.calls.attributes import set_local
from dfs.client.filesystem import Resume
from dfs.client.local_files import is_special, settle
from dfs.client.resume.download import download_file
from dfs.client.resume.progress import RESUMABLE_SIZE_MIN, FileProgress
from dfs.errors import DfsError, LocalError
from dfs.net.parts import FileStatus
from dfs.sync.workers import Workers

FILE_ERRORS: Final = (DfsError, LocalError, OSError)  # any other exception is a bug, and aborts the transfer


class Reporter(Protocol):
    """Receives the progress and the failures of a transfer. Its methods are called from any thread."""

    def advance(self, size: int) -> None:
        """Count transferred bytes; a negative size rolls progress back."""

    def skip_ahead(self, size: int) -> None:
        """Count bytes of the total that need no transfer."""

    def expect(self, size: int) -> None:
        """Add bytes to the total."""

    def count(self, sizes: Iterable[int]) -> None:
        """Add the sizes to the total. They are read in another thread, and only if the progress is shown."""

    def working_on(self, name: str) -> AbstractContextManager[None]:
        """Name a file that is in progress during a `with` block."""

    def completed(self, name: str) -> None:
        """Report a file that `put` or `get` has copied."""

    def planned(self, action: str, path: str) -> None:
        """Report a change that a verbose sync is about to make. The path of a directory ends with a slash."""

    def note(self, text: str) -> None:
        """Report a skipped entry or a warning."""

    def failed(self, error: BaseException, label: str) -> None:
        """Report the failure of one file, which `label` names unless it is empty. The transfer continues."""

    def is_fatal(self, error: BaseException) -> bool:
        """Return whether an error must abort the transfer, because the remaining files would fail too."""


class Transfer:
    """One multi-file transfer: runs its tasks, reports failures immediately and counts completed work."""

    def __init__(self, connect: Callable[[], DfsClient], reporter: Reporter) -> None:
        self._connect = connect
        self._workers: Workers | None = None
        self.reporter = reporter
        self.tally = Tally()
        self.began_s = time.time()  # wall clock, for comparison with file mtimes

    @cached_property
    def client(self) -> DfsClient:
        """The client, created on first use, so that a missing local file is reported even without a cluster."""
        return self._connect()

    @contextmanager
    def in_parallel(self) -> Iterator[None]:
        """Run the tasks that the block passes to `do` on worker threads, and wait for them when it ends."""
        with Workers() as self._workers:
            yield
            self._workers.finish()

    def do(self, label: str, task: Callable[[], None]) -> None:
        """Run a task now, or on a worker thread."""
        if self._workers is None:
            with self.catch(), self.reporter.working_on(label):
                task()
        else:
            self._workers.submit(partial(self._run_labelled, label, task))

    def _run_labelled(self, label: str, task: Callable[[], None]) -> None:
        try:
            with self.reporter.working_on(label):
                task()
        except FILE_ERRORS as error:
            self.failed(label, error)

    @contextmanager
    def catch(self) -> Iterator[None]:
        """Report and suppress the error of one file. A fatal error or a broken pipe propagates."""
        try:
            yield
        except BrokenPipeError:
            raise
        except FILE_ERRORS as error:
            self.failed("", error)

    def failed(self, label: str, error: BaseException) -> None:
        """Report the failure of one file, or raise the error if it is fatal."""
        if self.reporter.is_fatal(error):
            raise error
        self.reporter.failed(error, label)

    def advance(self, size: int) -> None:
        """Count transferred bytes; raise `Stopped` if the transfer was aborted."""
        if self._workers is not None:
            self._workers.check()
        self.reporter.advance(size)

    def skip_ahead(self, size: int) -> None:
        """Like `advance`, for bytes that are not sent, such as holes or the stored part of a resumed file.

        They do not count toward the speed.
        """
        if self._workers is not None:
            self._workers.check()
        self.reporter.skip_ahead(size)

    def get(self, path: str, size: int, target: Path, *, overwrite: bool, preserve: bool) -> FileStatus:
        """Download a file, whose listed size is `size`. A large one continues an interrupted download.

        With `preserve`, the file gets the mode, owner and time of its source.
        """
        if size >= RESUMABLE_SIZE_MIN and not is_special(target):
            progress = FileProgress(self.advance, self.skip_ahead)
            status = download_file(self.client, path, target, progress, overwrite=overwrite, flushes=preserve)
        else:
            status = self.client.get(path, target, overwrite=overwrite, progress=self.advance)
            if preserve:
                settle(target)
        if preserve:
            set_local(target, status)
        return status

    def put(self, source: Path | BinaryIO, target: str, **options: Any) -> FileStatus:
        """Call `DfsClient.put` with the transfer's progress. A local file continues an interrupted upload."""
        resume: Resume = "auto" if isinstance(source, Path) else False
        return self.client.put(source, target, progress=self.advance, resume=resume, resumed=self.skip_ahead, **options)

    def completed(self, name: str, size: int) -> None:
        self.tally.add(files=1, size=size)
        self.reporter.completed(name)

    def skipped(self, reason: str = "") -> None:
        """Count an entry that is not copied, and report the reason if there is one."""
        self.tally.add(skipped=1)
        if reason:
            self.reporter.note(reason)


@dataclass(slots=True)
class Tally:
    """Thread-safe counters of completed work."""

    file_count: int = 0
    directory_count: int = 0
    size: int = 0
    removed_count: int = 0  # from the target of a sync; a directory counts once, whatever it contains
    removed_file_count: int = 0  # the removed entries that are not directories, at any depth
    skipped_count: int = 0  # links, sockets, devices, and existing files with --skip-existing
    uncertain: set[str] = field(default_factory=set)  # counted directories that a failure may have left uncreated
    lock: threading.Lock = field(default_factory=threading.Lock)

    def add(self, *, files: int = 0, size: int = 0, directories: int = 0, skipped: int = 0) -> None:
        with self.lock:
            self.file_count += files
            self.size += size
            self.directory_count += directories
            self.skipped_count += skipped

    def add_removed(self, file_count: int) -> None:
        """Count a removed entry that was or contained `file_count` files."""
        with self.lock:
            self.removed_count += 1
            self.removed_file_count += file_count

    def mark_uncertain(self, directory: str) -> None:
        with self.lock:
            self.uncertain.add(directory)

    def subtract_missing_directories(self, exists: Callable[[str], bool]) -> None:
        """Reduce the count of created directories by those that do not exist because the uploads into them failed."""
        seen: set[str] = set()
        for uncertain in self.uncertain:
            directory = uncertain
            while directory not in seen and not exists(directory):
                seen.add(directory)
                self.directory_count -= 1
                directory = paths.parent(directory)
