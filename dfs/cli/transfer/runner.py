"""The terminal side of the transfer commands: progress bar, failures and the final summary."""

import time
from collections.abc import Iterable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import Final

from dfs.cli import output
from dfs.cli.context import Cli
from dfs.cli.exit_codes import Failures, is_fatal
from dfs.cli.progress import Progress
from dfs.client.resume import leftovers
from dfs.sync.transfer import Transfer

STREAM: Final = "-"  # stdin as a source, stdout as a target


class TerminalReporter:
    """A `Reporter` that prints notes and failures to stderr, and with --verbose each change to stdout."""

    def __init__(self, cli: Cli, progress: Progress, *, is_verbose: bool) -> None:
        self._command = cli.command
        self._progress = progress
        self._is_verbose = is_verbose
        self.failures = Failures(cli.command, debug=cli.debug, say=progress.note)  # the summary counts only these

    def advance(self, size: int) -> None:
        self._progress.advance(size)

    def skip_ahead(self, size: int) -> None:
        self._progress.skip_ahead(size)

    def expect(self, size: int) -> None:
        self._progress.expect(size)

    def count(self, sizes: Iterable[int]) -> None:
        self._progress.count(sizes)

    def working_on(self, name: str) -> AbstractContextManager[None]:
        return self._progress.working_on(name)

    def completed(self, name: str) -> None:
        if self._is_verbose:
            output.line(output.display(name))

    def planned(self, action: str, path: str) -> None:
        output.line(f"{action:7}  {output.display(path)}")

    def note(self, text: str) -> None:
        self._progress.note(f"dfs: {self._command}: {output.escape_controls(text)}")

    def failed(self, error: BaseException, label: str) -> None:
        self.failures.add(error, label)

    def is_fatal(self, error: BaseException) -> bool:
        return is_fatal(error)


class Run(Transfer):
    """The transfer of one command."""

    def __init__(self, cli: Cli, reporter: TerminalReporter) -> None:
        super().__init__(lambda: cli.client, reporter)
        self.cli = cli
        self.failures = reporter.failures
        self.started_s = time.monotonic()

    def summary(
        self, done: str, as_json: bool, prints_text: bool, *, includes_removed: bool = False, is_dry: bool = False
    ) -> None:
        """Print the transfer's final summary; for a dry run, omit the duration and throughput."""
        tally, seconds = self.tally, time.monotonic() - self.started_s
        if as_json:
            names = "removed_count removed_file_count" if includes_removed else "directory_count"
            counts = output.fields(tally, f"file_count {names} size skipped_count")
            output.print_json({**counts, **self.failures.as_json(), "seconds": round(seconds, 3)})
        elif prints_text:
            parts = [output.count_text(tally.file_count, "file")]
            if tally.directory_count:
                parts.append(f"in {output.count_text(tally.directory_count, 'directory', 'directories')}")
            rate = f", {output.size_text(tally.size / seconds)}/s" if seconds > 0 else ""
            speed = "" if is_dry else f" in {output.duration_text(seconds)}{rate}"
            parts.append(f"({output.size_text(tally.size)}{speed})")
            if tally.removed_file_count:
                parts.append(f"- {tally.removed_file_count} removed")
            if tally.skipped_count:
                parts.append(f"- {tally.skipped_count} skipped")
            if self.failures.count:
                parts.append(f"- {self.failures.count} failed")
            output.message(f"{done} {' '.join(parts)}")


@contextmanager
def run_transfer(cli: Cli, total: int | None, *, in_parallel: bool, is_verbose: bool = False) -> Iterator[Run]:
    """Yield the state of a multi-file transfer, with progress bar and worker threads; wait for the workers on exit."""
    leftovers.remove_expired()
    with Progress(cli.command, total) as progress:
        run = Run(cli, TerminalReporter(cli, progress, is_verbose=is_verbose))
        with run.in_parallel() if in_parallel else nullcontext():
            yield run
