"""Counts the calls of Python functions in daemons, by thread and function. Unlike times, counts ignore a busy machine.

Each process keeps its counters in a file `PID.counts`, which the test reads while the process runs. Each line of the
file `PID.names` describes one counter.
"""

import itertools
import mmap
import os
import re
import sys
import threading
from collections import Counter
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path

COUNTERS_MAX = 1 << 15
SHOWN_MAX = 25
UNCOUNTED = ("asyncio.", "selectors.")  # uvloop, which is optional, replaces most of these
# Far fewer calls mean an outdated figure.
LOWEST, HIGHEST = 0.75, 1.1


def count_calls_of_daemons(directory: Path) -> None:
    """Count in each process that loads the module `sitecustomize` of `directory`."""
    with (directory / "sitecustomize.py").open("a", encoding="utf-8") as module:
        module.write(f"\nfrom {__name__} import start\n\nstart({str(directory)!r})\n")


def start(directory: str) -> None:
    """Count the calls of this process and its forks. The resumption of a generator or coroutine is a call too."""

    def begin() -> None:
        # No lock: a daemon thread that held it when the interpreter exits would block the main thread forever.
        path, indexes, numbers = Path(directory, f"{os.getpid()}.counts"), {}, itertools.count()
        names = os.open(path.with_suffix(".names"), os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_APPEND)
        with path.open("w+b") as file:
            file.truncate(8 * COUNTERS_MAX)
            counts = memoryview(mmap.mmap(file.fileno(), 0)).cast("Q")

        def begin_thread(*_):
            thread, known = re.sub(r"[-_]\d+.*", "", threading.current_thread().name), {}

            def count(frame, event, _):
                if event != "call":
                    return
                if (index := known.get(code := frame.f_code)) is None:
                    name = f"{thread}\t{frame.f_globals.get('__name__')}.{code.co_qualname}\n"
                    index = known[code] = indexes.setdefault(name, new := next(numbers))
                    if index == new:
                        os.write(names, f"{index}\t{name}".encode())
                counts[index] += 1

            sys.setprofile(count)

        threading.setprofile(begin_thread)
        begin_thread()

    os.register_at_fork(after_in_child=begin)
    begin()


def sample(directory: Path, pids: Iterable[int | str] = "*") -> dict[Path, bytes]:
    """Copy the counters of some processes or of all. This is quick, so few timers run between two samples."""
    return {path: path.read_bytes() for pid in pids for path in directory.glob(f"{pid}.counts")}


def calls_in(counters: dict[Path, bytes]) -> Counter[tuple[str, str]]:
    """Return the calls of a sample by thread name and function."""
    calls = Counter[tuple[str, str]]()
    for path, data in counters.items():
        counts = memoryview(data).cast("Q")
        for line in path.with_suffix(".names").read_text(encoding="utf-8").split("\n")[:-1]:
            index, thread, function = line.split("\t")
            if not function.startswith(UNCOUNTED):
                calls[thread, function] += counts[int(index)]
    return calls


@contextmanager
def counted_here() -> Iterator[Counter[tuple[str, str]]]:
    """Count the calls of this thread."""
    calls, before = Counter[tuple[str, str]](), sys.getprofile()

    def count(frame, event, _):
        if event == "call":
            calls["", f"{frame.f_globals.get('__name__')}.{frame.f_code.co_qualname}"] += 1

    sys.setprofile(count)
    try:
        yield calls
    finally:
        sys.setprofile(before)


def deviation(job: str, calls: Counter[tuple[str, str]], operations: float, expected: int) -> str:
    """Return "" if the calls per operation are about as expected, and otherwise the most frequent ones."""
    if LOWEST * expected <= (actual := calls.total() / operations) <= HIGHEST * expected:
        return ""
    rows = (f"{count / operations:8.1f} {' '.join(key)}\n" for key, count in calls.most_common(SHOWN_MAX))
    return f"{job}: {actual:.0f} Python calls instead of {expected}\n{''.join(rows)}"
