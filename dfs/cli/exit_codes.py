"""Exit codes and error reporting: each failure becomes one line on stderr and a documented exit code."""

import os
import sys
import traceback
from collections.abc import Callable, Iterable
from typing import Final

import click

from dfs import errors
from dfs.cli.output import escape_controls, notice
from dfs.errors import DfsError, LocalError, TargetExists
lazy from dfs.runtime.log import for_stderr
lazy from dfs.system.file_names import without_prefix

EXIT_OK: Final = 0
EXIT_FAILED: Final = 1
EXIT_USAGE: Final = 2
EXIT_NOT_FOUND: Final = 3
EXIT_UNREACHABLE: Final = 4
EXIT_REFUSED: Final = 5
EXIT_CONFIG: Final = 6
EXIT_DATA_MISSING: Final = 7
EXIT_INTERRUPTED: Final = 130
EXIT_BROKEN_PIPE: Final = 141
EXIT_TERMINATED: Final = 143

_DONE = "success (`test`: true; `status`, `fsck`: healthy; `doctor`: no failures; `chaos`: all guarantees held)"
_FAILED = "an operation failed (`test`: false; `status`: degraded; `fsck`: NOT healthy; `chaos`: guarantee violated)"

# A stable interface for scripts; docs/reference/cli.md and `dfs --help` print this table.
EXIT_CODES: Final = (
    (EXIT_OK, _DONE),
    (EXIT_FAILED, _FAILED),
    (EXIT_USAGE, "unknown command, invalid option or invalid argument (`chaos`: refused or inconclusive)"),
    (EXIT_NOT_FOUND, "a file, directory, snapshot or server does not exist (remote or local)"),
    (EXIT_UNREACHABLE, "the cluster is unreachable: no quorum, connection failure or timeout"),
    (EXIT_REFUSED, "the cluster refused this client: wrong secret or incompatible version"),
    (EXIT_CONFIG, "cluster.ini or metadata.json is missing or invalid"),
    (EXIT_DATA_MISSING, "`fsck`: data is unreadable because a chunk has no valid live replica"),
    (EXIT_INTERRUPTED, "interrupted with Ctrl-C"),
    (EXIT_BROKEN_PIPE, "broken pipe: the reader closed stdout"),
    (EXIT_TERMINATED, "terminated by SIGTERM"),
)

_NO_ANSWER: Final = (errors.NoQuorum, errors.NotLeader, errors.ConnectionFailed, errors.DeadlineExceeded)
_CODE_OF: Final[tuple[tuple[type[BaseException] | tuple[type[BaseException], ...], int], ...]] = (
    ((errors.AuthenticationFailed, errors.TokenInvalid, errors.VersionMismatch), EXIT_REFUSED),
    (errors.ConfigError, EXIT_CONFIG),
    (errors.NotFound, EXIT_NOT_FOUND),
    ((*_NO_ANSWER, errors.OutcomeUnknown, errors.Overloaded), EXIT_UNREACHABLE),
    (DfsError, EXIT_FAILED),
    ((FileNotFoundError, errors.LocalNotFound), EXIT_NOT_FOUND),
)
FAILURES_KEPT_MAX: Final = 1000  # a large tree can produce millions of failures; JSON lists only the first ones


class CommandError(LocalError):
    """A failure for which the command chooses the exit code."""

    def __init__(self, message: str, exit_code: int) -> None:
        super().__init__(message)
        self.exit_code = exit_code


EXPECTED: Final = (DfsError, LocalError, OSError)  # any other exception is a bug


def exit_code_of(error: BaseException) -> int:
    if isinstance(error, CommandError):
        return error.exit_code
    return next((code for kinds, code in _CODE_OF if isinstance(error, kinds)), EXIT_FAILED)


def is_fatal(error: BaseException) -> bool:
    """Return whether an error would also occur for the command's remaining paths, so that the command should stop."""
    return exit_code_of(error) in (EXIT_UNREACHABLE, EXIT_REFUSED, EXIT_CONFIG)


def describe(error: BaseException) -> str:
    """Format an error as one line, escaping control characters so that names cannot inject lines or sequences."""
    if isinstance(error, DfsError | LocalError | ValueError) or not isinstance(error, OSError):
        text = str(error) or type(error).__name__
    else:
        is_named = isinstance(error.filename, str | bytes)
        where = f"local file {without_prefix(os.fsdecode(error.filename))!r}" if is_named else "stdout or a local file"
        text = f"{where}: {error.strerror or error}"
    if isinstance(error, errors.AccessDenied) and error.details.get(errors.OUTSIDE) == "yes":
        text += "; `dfs doctor` lists the directories of your key, and `dfs cd` changes to the first"
    return escape_controls(text)


def report(command: str, text: str) -> None:
    """Flush stdout, then print one error line to stderr."""
    sys.stdout.flush()
    notice(for_stderr(f"dfs: {command}: {text}" if command else f"dfs: {text}"))


class Failures:
    """Collects per-operand failures, so that a command can continue and set its exit code at the end.

    All `TargetExists` errors are combined into one line. Thread-safe. `say` replaces the default way to print
    an error line, for use with a progress bar.
    """

    def __init__(self, command: str, *, debug: bool = False, say: Callable[[str], None] | None = None) -> None:
        self._command = command
        self._debug = debug
        self.say = say
        self._codes: set[int] = set()
        self._existing = ("", "")  # (message, target) of the first `TargetExists`
        self.existing_count = 0
        self.count = 0
        self.kept: list[dict[str, str]] = []  # the first FAILURES_KEPT_MAX, for JSON

    def catch(self) -> Failures:
        """Return a context manager that reports and suppresses the error of one operand.

        Errors that would affect every operand (see `is_fatal`) and unexpected exceptions propagate.
        """
        return self

    def __enter__(self) -> None:
        pass

    def __exit__(self, _kind: object, error: BaseException | None, _trace: object) -> bool:
        if not isinstance(error, EXPECTED) or isinstance(error, BrokenPipeError) or is_fatal(error):
            return False
        self.add(error)
        return True

    def add(self, error: BaseException, label: str = "") -> None:
        """Record and report a failure; `label` names the operand if the error message does not."""
        if self._debug:
            traceback.print_exception(error)
        text = describe(error)
        if label and label not in str(error):
            text = f"{escape_controls(label)}: {text}"
        if isinstance(error, TargetExists):
            if not self.existing_count:
                self._existing = text, escape_controls(error.target)
            self.existing_count += 1
        else:
            self._report(text)
        self.count += 1
        self._codes.add(exit_code_of(error))
        if len(self.kept) < FAILURES_KEPT_MAX:
            code = error.code if isinstance(error, DfsError) else "local"
            self.kept.append({"path": label, "code": code, "message": str(error)})

    def _report(self, text: str) -> None:
        if self.say is None:
            report(self._command, text)
        else:
            self.say(f"dfs: {self._command}: {text}")

    def as_json(self) -> dict[str, object]:
        return {"failure_count": self.count, "failures": self.kept}

    def absorb(self, other: Failures) -> None:
        """Merge in the failures from another phase of the same command."""
        self._existing = self._existing if self.existing_count else other._existing
        self.existing_count += other.existing_count
        self.count += other.count
        self._codes |= other._codes
        self.kept += other.kept[: FAILURES_KEPT_MAX - len(self.kept)]

    def finish(self) -> None:
        """Exit if there were failures: with their exit code if they all have the same one, otherwise with 1."""
        text, first = self._existing
        if self.existing_count > 1:
            text = f"{self.existing_count} files already exist (first: {first}); add -f to replace them"
            text += " or --skip-existing to keep them"
        if self.existing_count:
            self._report(text)
        if self._codes:
            raise click.exceptions.Exit(self._codes.pop() if len(self._codes) == 1 else EXIT_FAILED)


def confirm(question: str, lines: Iterable[str], plan: str, exit_code: int) -> None:
    """Show `lines` and ask, or raise `CommandError`. Without a terminal, the error refers the user to `plan`."""
    if sys.stdin is None or not sys.stdin.isatty():
        raise CommandError(f"refused: no terminal to ask for confirmation; review {plan}, then use --yes", exit_code)
    for text in lines:
        notice(text)
    if not click.confirm(question, err=True):
        raise CommandError("refused: not confirmed; nothing was changed", exit_code)
