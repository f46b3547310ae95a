"""The progress bar of the commands that transfer data, and the progress lines of those that wait."""

from __future__ import annotations

import sys
import threading
import time
from collections.abc import Callable
from typing import Any, Final

from dfs.cli import output

APPEARS_AFTER_S: Final = 1.0  # shorter transfers show no progress bar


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
                output.notice(text)
            else:
                self._bar.console.print(
                    output.wrap(text, stream=sys.stderr), markup=False, highlight=False, soft_wrap=True
                )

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


def waiting_printer(*, as_json: bool) -> Callable[[str], None]:
    """Return a callback that prints each new reason for waiting."""
    shown = [""]

    def show(reason: str) -> None:
        if not as_json and reason != shown[0]:
            shown[0] = reason
            output.notice(f"waiting: {output.escape_controls(reason)}")

    return show
