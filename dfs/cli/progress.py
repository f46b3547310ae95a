"""The progress bar of the commands that transfer data, and the progress lines of those that wait."""

import sys
import threading
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from typing import Final, NamedTuple

lazy from rich.console import Console, Group, RenderableType
lazy from rich.live import Live
lazy from rich.progress_bar import ProgressBar
lazy from rich.table import Table
lazy from rich.text import Text

from dfs.cli import output
from dfs.errors import DfsError
from dfs.rules.formatting import duration_text, size_text

APPEARS_AFTER_S: Final = 1.0  # shorter transfers show no progress bar
SPEED_WINDOW_S: Final = 20.0  # the speed is an average over at least this time
BAR_WIDTH_MIN: Final = 5  # terminal cells
_ELLIPSIS: Final = "..."


class Figures(NamedTuple):
    """The state that a progress bar shows. While `is_counting`, `total` is a lower bound."""

    done: int
    total: int | None
    is_counting: bool
    speed: float  # bytes per second

    @property
    def fraction(self) -> float | None:
        return min(1.0, self.done / self.total) if self.total and not self.is_counting else None

    def text(self, width: int) -> str:
        """Return as many of the figures as fit, omitting the least useful first."""
        size, percent, left = size_text(self.done), "", ""
        if self.total is not None:
            size += f" of {size_text(max(self.done, self.total))}{'+' if self.is_counting else ''}"
        if self.total and self.fraction is not None:
            percent = f"{int(self.fraction * 100)}%"
            if self.speed and self.done < self.total:
                left = f"{duration_text((self.total - self.done) / self.speed)} left"
        speed = f"{size_text(self.speed)}/s" if self.speed else ""
        choices = (percent, size, speed, left), (percent, size, left), (percent, left) if percent else (size,)
        texts = ("  ".join(filter(None, choice)) for choice in choices)
        return next((text for text in texts if len(text) <= width), percent)


def shortened(text: str, width: int) -> str:
    """Fit a line by removing its beginning, because the end of a path identifies the file."""
    if output.width(text) <= width:
        return text
    text = text[-width:]
    while text and output.width(text) > width - len(_ELLIPSIS):
        text = text[1:]
    return _ELLIPSIS[:width] + text


class Progress:
    """A thread-safe byte counter that shows a progress bar on a terminal after one second.

    `total` is None if the size is unknown, as for a pipe, or if `count` provides it.
    """

    def __init__(self, label: str, total: int | None) -> None:
        self._label = label
        self._started_s = time.monotonic()
        # For the figures and names; never held while drawing. The garbage collector may end a `working_on` block.
        self._lock = threading.RLock()
        self._total = total
        self._uncounted: Iterable[int] | None = None
        self._done = self._transferred = 0
        self._samples = deque([(self._started_s, 0)])  # times, and the bytes transferred until then
        self._names: list[str] = []  # the files in progress, oldest first
        self._last_name = ""
        self._terminal_lock = threading.Lock()  # for the following
        self._may_show = sys.stderr.isatty()
        self._timer: threading.Timer | None = None
        self._bar: Live | None = None

    def __enter__(self) -> Progress:
        return self

    def __exit__(self, *_error: object) -> None:
        with self._terminal_lock:
            self._may_show = False
            if self._timer is not None:
                self._timer.cancel()
            if self._bar is not None:
                self._bar.stop()
                self._bar = None

    def count(self, sizes: Iterable[int]) -> None:
        """Add `sizes` to the total in a background thread, if the bar appears. Call this before the transfer begins."""
        self._total, self._uncounted = self._total or 0, sizes

    def expect(self, size: int) -> None:
        """Add `size` bytes to the total, if there is one."""
        with self._lock:
            if self._total is not None:
                self._total += size

    def advance(self, size: int) -> None:
        """Add `size` transferred bytes; a negative value rolls progress back."""
        with self._lock:
            self._done += size
            self._transferred += max(0, size)
        if self._may_show and self._bar is None and time.monotonic() - self._started_s > APPEARS_AFTER_S:
            self._show_bar()

    def skip_ahead(self, size: int) -> None:
        """Add `size` bytes that need no transfer, and so do not count toward the speed."""
        with self._lock:
            self._done += size

    def working_on(self, name: str) -> AbstractContextManager[None]:
        """Name a file in progress. The bar shows the oldest one, and appears even if no bytes are reported."""
        return self._naming(name) if self._may_show else nullcontext()

    @contextmanager
    def _naming(self, name: str) -> Iterator[None]:
        with self._lock:
            self._names.append(name)
            self._last_name = name
        if self._timer is None and self._total is not None:
            self._start_timer()
        try:
            yield
        finally:
            with self._lock:
                self._names.remove(name)

    def figures(self) -> Figures:
        """Return the current state, and record it for later estimates of the speed.

        A batch of small files is reported at once, so the average always starts at a time when progress was seen.
        """
        with self._lock:
            now_s = time.monotonic()
            while len(self._samples) > 1 and now_s - self._samples[1][0] >= SPEED_WINDOW_S:
                self._samples.popleft()
            then_s, transferred = self._samples[0]
            if self._transferred != self._samples[-1][1]:
                self._samples.append((now_s, self._transferred))
            speed = (self._transferred - transferred) / (now_s - then_s) if now_s > then_s else 0.0
            return Figures(self._done, self._total, self._uncounted is not None, speed)

    def note(self, text: str) -> None:
        """Print a line to stderr without corrupting the progress bar."""
        with self._terminal_lock:
            if self._bar is None:
                output.notice(text)
            else:
                self._bar.console.print(
                    output.wrap(text, stream=sys.stderr), markup=False, highlight=False, soft_wrap=True
                )

    def _start_timer(self) -> None:
        with self._terminal_lock, suppress(RuntimeError):  # no thread is available; `advance` shows the bar
            if self._may_show and self._timer is None:
                self._timer = threading.Timer(APPEARS_AFTER_S, self._show_bar)
                self._timer.start()

    def _show_bar(self) -> None:
        with self._terminal_lock:
            if not self._may_show or self._bar is not None:
                return
            if self._uncounted is not None:
                threading.Thread(target=self._count, args=(self._uncounted,), name="dfs-total", daemon=True).start()
            self._bar = Live(
                console=Console(stderr=True),
                get_renderable=self._render,
                transient=True,
                redirect_stdout=sys.stdout.isatty(),  # otherwise piped output would be redirected to stderr
            )
            self._bar.start(refresh=True)

    def _count(self, sizes: Iterable[int]) -> None:
        with suppress(DfsError, OSError):  # the total remains a lower bound, and the transfer reports the error
            for size in sizes:
                if not self._may_show:
                    return
                self.expect(size)
            self._uncounted = None

    def _render(self) -> RenderableType:
        """Return two lines: the label with the current file, and the bar with the figures."""
        with self._lock:
            name = self._names[0] if self._names else self._last_name
        figures, width = self.figures(), output.terminal_width(sys.stderr) or output.LINE_WIDTH
        name = shortened(output.escape_controls(name), max(1, width - output.width(self._label) - 1))
        text, row = figures.text(width), Table.grid(padding=(0, 1))
        bar_width = min(width // 4, width - len(text) - 1)
        if figures.fraction is not None and bar_width >= BAR_WIDTH_MIN:
            row.add_row(ProgressBar(1.0, figures.fraction, bar_width), Text(text))
        else:
            row.add_row(Text(text))
        return Group(Text(f"{self._label} {name}", no_wrap=True, overflow="crop"), row)


def waiting_printer(*, as_json: bool) -> Callable[[str], None]:
    """Return a callback that prints each new reason for waiting."""
    shown = [""]

    def show(reason: str) -> None:
        if not as_json and reason != shown[0]:
            shown[0] = reason
            output.notice(f"waiting: {output.escape_controls(reason)}")

    return show
