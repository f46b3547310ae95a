"""Compares two checkouts in one run by alternating between them, which cancels out drift in the machine's speed.

Each side is a process that runs this checkout's benchmarks against its own `dfs` package and its own cluster. Only one
side measures at a time, in the order A B, B A, A B and so on. Clients are remote if network namespaces are available.
"""

import contextlib
import os
import statistics
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Sequence
from pathlib import Path
from types import TracebackType
from typing import Final

import msgspec
from rich.console import Console
from rich.table import Table

from bench.groups import Plan, measure
from bench.harness.checkouts import ROOT, python_path
from bench.harness.figures import Figure, Report, quartiles
from bench.harness.signals import exit_on_signals, signals_blocked
from bench.report.table import machine_line, noise_lines, number
from dfs.errors import DfsError

TURN: Final = b"turn\n"
END_WAIT_S: Final = 60.0  # time to stop a cluster and remove its files
HEADINGS: Final = ("workload", "clients", "subject", "other", "this", "this is", "quartiles")


class Side:
    """A context manager for the process that measures one checkout. The process runs only during its turn."""

    def __init__(self, name: str, checkout: Path, plan: Plan, directory: Path) -> None:
        self._name = name
        self._report = directory / f"{name}.json"
        code = directory / name
        code.mkdir()
        (directory / "plan.json").write_bytes(msgspec.json.encode(plan))
        self._process = subprocess.Popen(
            [sys.executable, "-P", "-m", "bench.pair", str(directory / "plan.json"), str(self._report)],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            env={**os.environ, "PYTHONPATH": python_path(checkout, code)},
        )

    def __enter__(self) -> Side:
        return self

    def __exit__(self, kind: type[BaseException] | None, _: BaseException | None, __: TracebackType | None) -> None:
        """Wait for the process to exit. Terminate it first if the run failed."""
        assert self._process.stdin is not None, "it has a pipe"
        assert self._process.stdout is not None, "it has a pipe"
        if kind is not None:
            self._process.terminate()
        with signals_blocked():
            try:
                self._process.wait(END_WAIT_S)
            except subprocess.TimeoutExpired:
                self._process.kill()
                self._process.wait()
        for pipe in (self._process.stdin, self._process.stdout):
            with contextlib.suppress(BrokenPipeError):  # the process died before its turn
                pipe.close()

    def work(self) -> bool:
        """Run the side until its next measurement. Return False when it is finished; raise `DfsError` if it failed."""
        assert self._process.stdin is not None, "it has a pipe"
        assert self._process.stdout is not None, "it has a pipe"
        try:
            self._process.stdin.write(TURN)
            self._process.stdin.flush()
        except BrokenPipeError:
            pass  # the process died; the read below detects that
        if self._process.stdout.readline() == TURN:
            return True
        if code := self._process.wait():
            raise DfsError(f"the benchmark of the {self._name} checkout exited with status {code}")
        return False

    def report(self) -> Report:
        return Report.load(self._report)


def measure_pair(plan: Plan, other: Path) -> tuple[Report, Report]:
    """Return the reports of this checkout and of the other one."""
    with (
        tempfile.TemporaryDirectory(prefix="dfs-pair-") as directory,
        Side("this", ROOT, plan, Path(directory)) as this,
        Side("other", other, plan, Path(directory)) as that,
    ):
        waiting = [that, this]
        while waiting:
            waiting = [side for side in waiting if side.work()]
            waiting.reverse()
        return this.report(), that.report()


def pairs(this: Report, other: Report) -> Iterator[tuple[Figure, Figure]]:
    """Yield the results that both reports contain."""
    for figure in this.figures:
        if (beside := other.figure(figure.key)) is not None:
            yield figure, beside


def rows(this: Report, other: Report) -> list[tuple[str, ...]]:
    """Return a table row for each pair: both medians, then the median and quartiles of the per-round ratios.

    A slow period affects both sides of a round but not all rounds, so it would distort the ratio of the medians.
    """
    found: list[tuple[str, ...]] = []
    for figure, beside in pairs(this, other):
        key = figure.key
        ratios = tuple(a / b for a, b in zip(figure.samples, beside.samples, strict=True))
        low, high = quartiles(ratios)
        found.append(
            (
                key.workload,
                str(key.clients),
                key.subject,
                f"{number(beside.median)} {figure.unit}/s",
                f"{number(figure.median)} {figure.unit}/s",
                f"{statistics.median(ratios):.2f}x",
                f"{low:.2f} - {high:.2f}",
            )
        )
    return found


def show(this: Report, other: Report, console: Console) -> None:
    """Print the comparison and any noise warnings."""
    title = f"this checkout ({this.commit}) against the other ({other.commit}), {this.when}"
    table = Table(title=title, caption=machine_line(this.machine))
    for heading in HEADINGS:
        table.add_column(heading, justify="left" if heading in ("workload", "subject") else "right", no_wrap=True)
    for row in rows(this, other):
        table.add_row(*row)
    console.print(table)
    for line in noise_lines(this):
        console.print(line, markup=False, highlight=False)


def _wait() -> None:
    if sys.stdin.buffer.readline() != TURN:
        raise DfsError("the other run has ended")


def main(words: Sequence[str]) -> None:
    """Entry point of a side's process."""
    exit_on_signals()
    plan, report = map(Path, words)

    def take_turn() -> None:
        """Signal readiness to the parent and wait for this side's turn."""
        sys.stdout.buffer.write(TURN)
        sys.stdout.buffer.flush()
        _wait()
        print(f"{report.stem:6}", end="", file=sys.stderr, flush=True)  # prefix for the next progress line

    try:
        _wait()
        measure(msgspec.json.decode(plan.read_bytes(), type=Plan), take_turn).save(report)
    except (DfsError, OSError) as error:
        sys.exit(f"FAILED: {error}")


if __name__ == "__main__":
    main(sys.argv[1:])
