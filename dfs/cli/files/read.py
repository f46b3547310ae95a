"""The `cat`, `head` and `tail` commands. They download only about as much data as they print."""

import re
import sys
from collections.abc import Generator, Iterable, Iterator
from contextlib import closing
from typing import Any, Final

import click

from dfs.cli import output
from dfs.cli.context import Cli
from dfs.cli.group import command, pass_cli, stale_option
from dfs.cli.operands import REMOTE, Operand, operands, with_contents
from dfs.cli.quantities import Seconds, Size
from dfs.errors import Conflict, IsADirectory
from dfs.net.parts import Kind
from dfs.paths import encode_name
from dfs.rules.quantities import parse_size

FIRST_READ_SIZE: Final = 256 * 1024  # enough for `head` of a typical text file
BACKWARD_READ_SIZE: Final = 64 * 1024  # size of the first backward read of `tail`; doubles with each read
BACKWARD_READ_SIZE_MAX: Final = 4 * 1024 * 1024
DEFAULT_LINES: Final = 10
LINES_MAX: Final = 1 << 40
INTERVAL_HELP: Final = "Polling interval for -f, in seconds."


@command("cat")
@click.argument("paths", nargs=-1, required=True, type=REMOTE)
@stale_option
@pass_cli
def cat_command(cli: Cli, paths: tuple[str, ...]) -> None:
    """Concatenate the files PATHS to stdout."""
    for operand, content in with_contents(cli, operands(cli, paths)):
        with cli.failures.catch():
            _print(cli.client.read(operand.path) if content is None else [content])


def _print(pieces: Iterable[memoryview | bytes]) -> int:
    """Stream bytes to stdout and return their count."""
    size = 0
    for piece in pieces:
        sys.stdout.buffer.write(piece)
        size += len(piece)
    sys.stdout.buffer.flush()
    return size


def _with_headers(cli: Cli, paths: tuple[str, ...], quiet: bool) -> Iterator[tuple[Operand, bytes | None]]:
    """Yield the operands as `with_contents` does; print `==> name <==` before each when there are several."""
    found = operands(cli, paths)
    for index, (operand, content) in enumerate(with_contents(cli, found, BACKWARD_READ_SIZE)):
        if len(found) > 1 and not quiet:
            separator = "\n" if index else ""
            sys.stdout.buffer.write(encode_name(f"{separator}==> {operand.shown} <==\n"))
        yield operand, content


def _only_one(lines: object, size: object) -> None:
    if lines is not None and size is not None:
        raise click.UsageError("-n and -c are mutually exclusive")


class _FromStart(click.IntRange):
    """The option type for the line count of `head -n`."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        if str(value).startswith("-"):
            self.fail("negative line counts are not supported", param, ctx)
        return super().convert(value, param, ctx)


@command("head", count_option="-n")
@click.argument("paths", nargs=-1, required=True, type=REMOTE)
@click.option(
    "-n", "--lines", type=_FromStart(0, LINES_MAX), metavar="N", help="Print N lines (default 10); -5 is -n 5."
)
@click.option("-c", "--bytes", "size", type=Size(), help="Print the first SIZE bytes; K, M and G are powers of 1024.")
@click.option("-q", "--quiet", is_flag=True, help="Do not print file name headers.")
@pass_cli
def head_command(cli: Cli, paths: tuple[str, ...], lines: int | None, size: int | None, quiet: bool) -> None:
    """Print the beginning of the files PATHS, without downloading the rest."""
    _only_one(lines, size)
    count = DEFAULT_LINES if lines is None else lines
    for operand, content in _with_headers(cli, paths, quiet):
        with cli.failures.catch():
            if content is not None:
                _print([content[: _after_lines(content, count)[0] if size is None else size]])
            elif size is not None:
                _print(cli.client.read(operand.path, length=size))
            else:
                _print(_first_lines(cli, operand.path, count))


def _first_lines(cli: Cli, path: str, count: int) -> Iterator[bytes]:
    start = b"".join(cli.client.read(path, length=FIRST_READ_SIZE))
    end, missing = _after_lines(start, count)
    if not missing or len(start) < FIRST_READ_SIZE:
        yield start[:end]
        return
    with closing(_closable(cli.client.read(path))) as pieces:  # start over, to read a single version of the file
        for piece in pieces:
            end, count = _after_lines(piece, count)
            yield piece[:end]
            if count == 0:
                return


def _closable(pieces: Iterator[memoryview] | Iterator[bytes]) -> Generator[bytes]:
    """Wrap an iterator of file data in a generator that can be closed, so that readahead stops when printing does."""
    for piece in pieces:
        yield bytes(piece)


def _after_lines(data: bytes, count: int) -> tuple[int, int]:
    """Return (the offset after `count` lines, how many lines are still missing)."""
    position = 0
    while count:
        found = data.find(b"\n", position)
        if found < 0:
            return len(data), count
        position, count = found + 1, count - 1
    return position, 0


class _From(click.ParamType):  # type: ignore[type-arg]
    """The option type for a count of `tail`: `N` (from the end) or `+N` (from the start, 1-based).

    The value is parsed to (is_from_start, N).
    """

    name = "count"

    def __init__(self, *, is_size: bool) -> None:
        self._is_size = is_size

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> tuple[bool, int]:
        value = value.removeprefix("-")  # `-n -5` is the same as `-n 5`
        is_from_start, number = value.startswith("+"), value.removeprefix("+")
        if self._is_size:
            try:
                return is_from_start, parse_size(number)
            except ValueError as error:
                self.fail(str(error), param, ctx)
        if not re.fullmatch(r"\d{1,12}", number):
            self.fail(f"invalid line count {value!r}; use 5 for the last five lines, or +5 to start at line five")
        return is_from_start, int(number)


@command("tail", count_option="-n")
@click.argument("paths", nargs=-1, required=True, type=REMOTE)
@click.option(
    "-n", "--lines", type=_From(is_size=False), help="Print the last N lines (default 10); +N starts at line N."
)
@click.option("-c", "--bytes", "size", type=_From(is_size=True), help="Print the last N bytes; +N starts at byte N.")
@click.option("-f", "-F", "--follow", is_flag=True, help="Keep printing appended data until interrupted.")
@click.option(
    "-s", "--sleep-interval", "pause_s", type=Seconds(0.05, 3600), metavar="SECONDS", default=0.2, help=INTERVAL_HELP
)
@click.option("-q", "--quiet", is_flag=True, help="Do not print file name headers.")
@pass_cli
def tail_command(
    cli: Cli,
    paths: tuple[str, ...],
    lines: tuple[bool, int] | None,
    size: tuple[bool, int] | None,
    follow: bool,
    pause_s: float,
    quiet: bool,
) -> None:
    """Print the end of the files PATHS, without downloading the rest."""
    _only_one(lines, size)
    if follow and len(paths) > 1:
        raise click.UsageError("-f accepts only one file")
    is_from_start, count = size or lines or (False, DEFAULT_LINES)
    for operand, content in _with_headers(cli, paths, quiet):
        with cli.failures.catch():
            if content is not None and not follow:
                _print([_end_of(content, count, is_from_start=is_from_start, in_bytes=size is not None)])
                continue
            status = cli.client.stat(operand.path)
            if status.kind is Kind.DIRECTORY:
                raise IsADirectory(f"{operand.typed!r} is a directory, not a file")
            if size is not None:
                start = max(0, count - 1 if is_from_start else status.size - count)
            elif is_from_start:
                start = _offset_of_line(cli, operand.path, count)
            else:
                start = _offset_of_last_lines(cli, operand.path, status.size, count)
            end = start + _print(cli.client.read(operand.path, offset=start))
            if follow:
                _follow(cli, operand, end, pause_s)


def _end_of(content: bytes, count: int, *, is_from_start: bool, in_bytes: bool) -> bytes:
    total = len(content) if in_bytes else content.removesuffix(b"\n").count(b"\n") + 1
    skipped = max(0, count - 1 if is_from_start else total - count)
    return content[skipped if in_bytes else _after_lines(content, skipped)[0] :]


def _offset_of_line(cli: Cli, path: str, number: int) -> int:
    missing, offset = max(0, number - 1), 0
    if missing == 0:
        return 0
    with closing(_closable(cli.client.read(path))) as pieces:
        for piece in pieces:
            end, missing = _after_lines(piece, missing)
            offset += end
            if missing == 0:
                break
    return offset


def _offset_of_last_lines(cli: Cli, path: str, end: int, count: int) -> int:
    """Search backwards from the end for the newline before the last `count` lines."""
    if count == 0:
        return end
    is_last, step, position = True, BACKWARD_READ_SIZE, end
    while position > 0:
        start = max(0, position - step)
        block = b"".join(cli.client.read(path, offset=start, length=position - start))
        found = len(block) - (1 if is_last and block.endswith(b"\n") else 0)
        while (found := block.rfind(b"\n", 0, found)) >= 0:
            count -= 1
            if count == 0:
                return start + found + 1
        is_last, step, position = False, min(step * 2, BACKWARD_READ_SIZE_MAX), start
    return 0


def _follow(cli: Cli, operand: Operand, position: int, pause_s: float) -> None:
    """Print appended data as it commits, indefinitely; restart at offset 0 if the file shrinks."""
    while True:
        try:
            with closing(_closable(cli.client.follow(operand.path, offset=position, pause_s=pause_s))) as pieces:
                for piece in pieces:
                    position += _print(iter((piece,)))
        except Conflict:
            if cli.client.stat(operand.path).size < position:
                position = 0
            where = f"byte {position} on" if position else "its start"
            how = "" if position else " by a shorter file"
            output.notice(f"dfs: tail: {operand.shown} was replaced{how}; printing from {where}")
