"""Shared machinery of transfer commands: worker threads, progress bar, failures and the final summary."""

from __future__ import annotations

import queue
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any, Final

from dfs import paths
from dfs.cli import output
from dfs.cli.context import Cli
from dfs.cli.exit_codes import EXPECTED, is_fatal
from dfs.client.parallel import begin
from dfs.errors import Overloaded

STREAM: Final = "-"  # stdin as a source, stdout as a target
APPEARS_AFTER_S: Final = 1.0  # shorter transfers show no progress bar
WORKERS: Final = 8  # concurrent files; small files are bound by the servers' fsync latency, not by the client
QUEUE_MAX: Final = 64  # queued tasks; keeps the tree walk just ahead of the workers
STOP_WAIT_S: Final = 5.0  # for running transfers to notice an interruption and remove their temporary files


class Run:
    """One multi-file transfer: reports failures immediately and counts completed work."""

    def __init__(self, cli: Cli, progress: Progress) -> None:
        self.cli = cli
        self.progress = progress
        self.tally = Tally()
        self.is_verbose = False
        self.failures = cli.failures(say=progress.note)
        self.workers: Workers | None = None
        self.started_s = time.monotonic()
        self.began_s = time.time()  # wall clock, for comparison with file mtimes

    def advance(self, size: int) -> None:
        """Count transferred bytes; raise `Stopped` if the transfer was aborted."""
        if self.workers is not None:
            self.workers.check()
        self.progress.advance(size)

    def arrived(self, name: str, size: int) -> None:
        """Count a completed file, and print its name with --verbose."""
        self.tally.add(files=1, size=size)
        if self.is_verbose:
            output.line(output.display(name))

    def failed(self, label: str, error: BaseException) -> None:
        if is_fatal(error):
            raise error
        self.failures.add(error, label)

    def skip(self, text: str) -> None:
        self.progress.note(f"dfs: {self.cli.command}: {output.escape_controls(text)}")

    def do(self, label: str, task: Callable[[], None]) -> None:
        """Run a task now, or on a worker thread."""
        if self.workers is None:
            with self.failures.catch():
                task()
        else:
            self.workers.submit(label, task)

    def summary(
        self, done: str, as_json: bool, prints_text: bool, *, includes_removed: bool = False, is_dry: bool = False
    ) -> None:
        """Print the transfer's final summary; for a dry run, omit the duration and throughput."""
        tally, seconds = self.tally, time.monotonic() - self.started_s
        if as_json:
            names = "file_count removed_count size" if includes_removed else "file_count directory_count size"
            counts = output.fields(tally, f"{names} skipped_count")
            failures = {"failure_count": self.failures.count, "failures": self.failures.kept}
            output.print_json({**counts, **failures, "seconds": round(seconds, 3)})
        elif prints_text:
            parts = [output.count_text(tally.file_count, "file")]
            if tally.directory_count:
                parts.append(f"in {output.count_text(tally.directory_count, 'directory', 'directories')}")
            rate = f", {output.size_text(tally.size / seconds)}/s" if seconds > 0 else ""
            speed = "" if is_dry else f" in {output.duration_text(seconds)}{rate}"
            parts.append(f"({output.size_text(tally.size)}{speed})")
            if tally.removed_count:
                parts.append(f"- {tally.removed_count} removed")
            if tally.skipped_count:
                parts.append(f"- {tally.skipped_count} skipped")
            if self.failures.count:
                parts.append(f"- {self.failures.count} failed")
            output.line(f"{done} {' '.join(parts)}")


@contextmanager
def run_transfer(cli: Cli, total: int | None, *, in_parallel: bool) -> Iterator[Run]:
    """Yield the state of a multi-file transfer, with progress bar and worker threads; wait for the workers on exit."""
    with Progress(cli.command, total) as progress:
        run = Run(cli, progress)
        if not in_parallel:
            yield run
            return
        with Workers(run.failed) as run.workers:
            yield run
            run.workers.finish()


@dataclass(slots=True)
class Tally:
    """Thread-safe counters of completed work."""

    file_count: int = 0
    directory_count: int = 0
    size: int = 0
    removed_count: int = 0  # from the target of a sync
    skipped_count: int = 0  # links, sockets, devices, and existing files with --skip-existing
    uncertain: set[str] = field(
        default_factory=set
    )  # counted remote directories that a failure may have left uncreated
    lock: threading.Lock = field(default_factory=threading.Lock)

    def add(self, *, files: int = 0, size: int = 0, directories: int = 0, skipped: int = 0, removed: int = 0) -> None:
        with self.lock:
            self.file_count += files
            self.size += size
            self.directory_count += directories
            self.skipped_count += skipped
            self.removed_count += removed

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


class Progress:
    """A thread-safe byte counter that shows a progress bar on a terminal after one second.

    `total` is None if the size is unknown, as for a pipe.
    """

    def __init__(self, label: str, total: int | None) -> None:
        self._label = label
        self._total = total
        self._lock = threading.Lock()
        self._done = 0
        self._started_s = time.monotonic()
        self._may_show = sys.stderr.isatty()
        self._bar: Any = None
        self._task: Any = None

    def __enter__(self) -> Progress:
        return self

    def __exit__(self, *_error: object) -> None:
        with self._lock:
            self._may_show = False
            if self._bar is not None:
                self._bar.stop()
                self._bar = None

    def advance(self, size: int) -> None:
        """Add `size` bytes; a negative value rolls progress back."""
        with self._lock:
            self._done += size
            if self._bar is not None:
                self._bar.update(self._task, completed=self._done, speed=self._speed())
            elif self._may_show and time.monotonic() - self._started_s > APPEARS_AFTER_S:
                self._show_bar()

    def note(self, text: str) -> None:
        """Print a line to stderr without corrupting the progress bar."""
        with self._lock:
            if self._bar is None:
                print(text, file=sys.stderr, flush=True)
            else:
                self._bar.console.print(text, markup=False, highlight=False, soft_wrap=True)

    def _show_bar(self) -> None:
        from rich import progress
        from rich.console import Console

        known = [progress.BarColumn(), progress.TaskProgressColumn()] if self._total is not None else []
        self._bar = progress.Progress(
            progress.TextColumn("{task.description}", markup=False),
            *known,
            progress.DownloadColumn(binary_units=True),
            progress.TextColumn("{task.fields[speed]}", style="progress.data.speed", markup=False),
            progress.TimeRemainingColumn() if known else progress.TimeElapsedColumn(),
            console=Console(stderr=True),
            transient=True,
            redirect_stdout=sys.stdout.isatty(),  # otherwise piped output would be redirected to stderr
        )
        self._task = self._bar.add_task(self._label, total=self._total, completed=self._done, speed=self._speed())
        self._bar.start()

    def _speed(self) -> str:
        """Return the average throughput, formatted as in the final summary."""
        return f"{output.size_text(self._done / (time.monotonic() - self._started_s))}/s"


class Stopped(Exception):
    """Raised inside a worker thread to cancel its file when the whole transfer is aborted."""


class Workers:
    """A context manager that runs submitted tasks on `count` threads.

    An expected error goes to `on_failure(label, error)` and the other tasks continue. A fatal error (no quorum, wrong
    secret) or a bug aborts all tasks and is raised by `finish`.
    """

    def __init__(self, on_failure: Callable[[str, BaseException], None], count: int = WORKERS) -> None:
        self._on_failure = on_failure
        self._tasks: queue.Queue[tuple[str, Callable[[], None]] | None] = queue.Queue(QUEUE_MAX)
        self._stop = threading.Event()
        self._lock = threading.Lock()
        self._fatal: BaseException | None = None
        self._count = count
        self._threads: list[threading.Thread] = []

    def __enter__(self) -> Workers:
        for index in range(self._count):
            thread = threading.Thread(target=self._run, name=f"dfs-worker-{index}", daemon=True)
            try:
                self._threads.append(begin(thread))
            except Overloaded:
                if not self._threads:
                    raise
                break  # continue with the threads that did start
        return self

    def __exit__(self, *_error: object) -> None:
        """Stop the workers, waiting briefly for running tasks to notice."""
        self._stop.set()
        for thread in self._threads:
            thread.join(STOP_WAIT_S)

    def check(self) -> None:
        """Raise `Stopped` if the transfer was aborted; tasks call this as they make progress."""
        if self._stop.is_set():
            raise Stopped

    def submit(self, label: str, task: Callable[[], None]) -> None:
        """Queue a task, blocking while the queue is full; raise the error that aborted the transfer, if any."""
        if not self._put((label, task)):
            self._raise_fatal()
            raise Stopped

    def finish(self) -> None:
        """Wait for all tasks; raise the error that aborted the transfer, if any."""
        for _ in self._threads:
            self._put(None)
        for thread in self._threads:
            thread.join()
        self._raise_fatal()

    def _put(self, item: tuple[str, Callable[[], None]] | None) -> bool:
        """Enqueue `item` for the worker threads; return False if the transfer was aborted first."""
        while not self._stop.is_set():
            try:
                self._tasks.put(item, timeout=0.2)
                return True
            except queue.Full:
                continue  # check for an abort, then wait again
        return False

    def _raise_fatal(self) -> None:
        if self._fatal is not None:
            raise self._fatal

    def _run(self) -> None:
        while not self._stop.is_set():
            try:
                item = self._tasks.get(timeout=0.2)
            except queue.Empty:
                continue
            if item is None:
                return
            try:
                self._do(*item)
            except Stopped:
                return
            except Exception as error:  # noqa: BLE001 - top of the thread; `finish` re-raises the error
                with self._lock:
                    self._fatal = self._fatal or error
                self._stop.set()

    def _do(self, label: str, task: Callable[[], None]) -> None:
        try:
            task()
        except EXPECTED as error:
            if is_fatal(error):
                raise
            self._on_failure(label, error)
