"""The `ls` and `tree` commands."""

import stat
import sys
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from typing import Any, Final
lazy import shutil

import click

from dfs.cli import output
from dfs.cli.context import Cli
from dfs.cli.group import command, human_option, json_option, pass_cli, stale_option
from dfs.cli.operands import REMOTE, REMOTE_DIRECTORY, Operand, operands, statuses
from dfs.cli.quantities import Count
from dfs.net.parts import FileStatus, Kind
from dfs.paths import PATH_DEPTH_MAX, decode_name
lazy from dfs.cli.owners import group_name, user_name

LONG_ROWS: Final = 1000  # rows aligned together; larger directories are printed in batches
Entry = tuple[Operand, FileStatus]


@dataclass(frozen=True, slots=True, kw_only=True)
class Style:
    """The output options of `ls`."""

    form: str  # json, null, long, columns, lines
    human: bool
    recursive: bool
    by_time: bool
    by_size: bool
    is_reversed: bool
    as_themselves: bool
    with_owners: bool
    in_numbers: bool


@command("ls")
@click.argument("paths", nargs=-1, type=REMOTE)
@click.option("-l", "--long", "is_long", is_flag=True, help="Show mode, replicas, owner, group, size, time and name.")
@click.option(
    "-n",
    "--numeric-uid-gid",
    "in_numbers",
    is_flag=True,
    help="Like -l, with numeric IDs, and all columns even in a pipe.",
)
@human_option
@click.option("-R", "--recursive", is_flag=True, help="List subdirectories recursively.")
@click.option("-t", "by_time", is_flag=True, help="Sort by time, newest first.")
@click.option("-S", "by_size", is_flag=True, help="Sort by size, largest first.")
@click.option("-r", "--reverse", "is_reversed", is_flag=True, help="Reverse the order.")
@click.option(
    "-d", "--directory", "as_themselves", is_flag=True, help="List directories themselves, not their contents."
)
@click.option("-1", "in_lines", is_flag=True, help="Print one name per line (default in a pipe).")
@click.option("-C", "in_columns", is_flag=True, help="Print names in columns (default on a terminal).")
@click.option(
    "-0", "--null", "is_raw", is_flag=True, help="Print unescaped names, each terminated by NUL (for xargs -0)."
)
@click.option(
    "-a", "-A", "--all", is_flag=True, expose_value=False, hidden=True, help="Ignored; dot files are always listed."
)
@json_option
@stale_option
@pass_cli
def ls_command(
    cli: Cli,
    /,
    paths: tuple[str, ...],
    is_long: bool,
    in_lines: bool,
    in_columns: bool,
    is_raw: bool,
    as_json: bool,
    in_numbers: bool,
    **style: bool,
) -> None:
    """List PATHS (default: the current directory).

    In a pipe, `-l` prints a fixed set of columns: type, replicas, size, date, time and name. `-n` prints all columns.

    Control characters in names are escaped (`\\n`) and backslashes are doubled; `-0` and `--json` preserve names
    exactly. The size of a directory is the total size of the files under it.
    """
    form = "columns" if in_columns or (sys.stdout.isatty() and not in_lines) else "lines"
    form = "null" if is_raw else "json" if as_json else "long" if is_long or in_numbers else form
    with_owners = in_numbers or sys.stdout.isatty()
    _list(cli, paths or (".",), Style(form=form, with_owners=with_owners, in_numbers=in_numbers, **style))


def _list(cli: Cli, typed: tuple[str, ...], style: Style) -> None:
    files: list[Entry] = []
    directories: list[Operand] = []
    for operand, status in statuses(cli, typed):
        if status.kind is Kind.DIRECTORY and not style.as_themselves:
            directories.append(operand)
        else:
            files.append((operand, status))
    files = _ordered(files, style)
    groups = _groups(cli, directories, style)
    if style.form == "json":

        def entries_below() -> Iterator[Entry]:
            for _, entries in groups:
                with cli.failures.catch():
                    yield from entries

        found = (entry for part in (files, entries_below()) for entry in part)
        output.print_json_array(output.file_json(status, operand.path) for operand, status in found)
        return
    has_headers = style.recursive or len(directories) > 1 or (bool(directories) and bool(files))
    _print(files, style, shows_paths=True)
    is_first = not files
    for operand, entries in groups:
        if has_headers and style.form != "null":
            output.line(f"{operand.shown}:" if is_first else f"\n{operand.shown}:")
        is_first = False
        with cli.failures.catch():
            _print(entries, style, shows_paths=has_headers and style.form == "null")


def _groups(cli: Cli, directories: list[Operand], style: Style) -> Iterator[tuple[Operand, Iterable[Entry]]]:
    """Yield each directory with its sorted entries; if recursive, subdirectories follow their parent."""

    def listed(operand: Operand) -> Iterator[Entry]:
        entries = ((operand.child(status.path), status) for status in cli.namespace.list(operand.path))
        is_in_order = not (style.recursive or style.by_time or style.by_size or style.is_reversed)
        yield from entries if is_in_order else _ordered(entries, style)

    stack = list(reversed(directories))
    while stack:
        operand = stack.pop()
        if not style.recursive:
            yield operand, listed(operand)
            continue
        below: list[Entry] = []
        with cli.failures.catch():
            below = list(listed(operand))
        stack.extend(child for child, status in reversed(below) if status.kind is Kind.DIRECTORY)
        yield operand, below


def _ordered(entries: Iterable[Entry], style: Style) -> list[Entry]:
    def rank(entry: Entry) -> tuple[int, str]:
        operand, status = entry
        return -status.mtime_ns if style.by_time else -status.size if style.by_size else 0, operand.typed

    return sorted(entries, key=rank)[:: -1 if style.is_reversed else 1]


def _print(entries: Iterable[Entry], style: Style, *, shows_paths: bool) -> None:
    def name(operand: Operand, status: FileStatus) -> str:
        return operand.typed if shows_paths else status.path.rpartition("/")[2] or operand.typed

    if style.form == "null":
        for entry in entries:
            output.raw(name(*entry))
    elif style.form == "lines":
        output.lines(output.display(name(*entry)) for entry in entries)
    elif style.form == "columns":
        line_width = shutil.get_terminal_size((output.LINE_WIDTH, 24)).columns
        names = [(output.display(name(*entry)), entry[1].kind) for entry in entries]
        shown = [output.coloured(text, "directory") if kind is Kind.DIRECTORY else text for text, kind in names]
        output.lines(output.columns(shown, line_width))
    else:
        rows: list[tuple[str, ...]] = []
        to_right = (1, 4) if style.with_owners else (1, 2)
        for operand, status in entries:
            rows.append(_long_row(output.display(name(operand, status)), status, style))
            if len(rows) >= LONG_ROWS:
                output.lines(output.table(rows, right=to_right))
                rows.clear()
        output.lines(output.table(rows, right=to_right))


def _long_row(name: str, status: FileStatus, style: Style) -> tuple[str, ...]:
    size, time = output.size_column(status.size, human=style.human), output.local_time(status.mtime_ms)
    is_directory = status.kind is Kind.DIRECTORY
    name = output.coloured(name, "directory") if is_directory else name
    if status.link:
        name += f" -> {output.display(decode_name(status.link))}"
    mode = stat.filemode(status.mode) if status.mode else "d" if is_directory else "-"
    replicas = "-" if is_directory else str(status.replication)
    if not style.with_owners:
        return mode[0], replicas, size, time, name
    user, group = (str, str) if style.in_numbers else (user_name, group_name)
    return mode, replicas, user(status.uid), group(status.gid), size, time, name


@command("tree")
@click.argument("paths", nargs=-1, type=REMOTE_DIRECTORY)
@click.option("-L", "--level", type=Count(1), metavar="N", help="Descend at most N levels.")
@click.option("-d", "directories_only", is_flag=True, help="List directories only.")
@click.option("-s", "--size", "with_sizes", is_flag=True, help="Show sizes.")
@human_option
@json_option
@stale_option
@pass_cli
def tree_command(cli: Cli, /, paths: tuple[str, ...], as_json: bool, **options: Any) -> None:
    """Print the directory tree of PATHS (default: the current directory)."""
    tree = _Tree(cli, **options)
    found: list[dict[str, Any]] = []
    if as_json:
        sys.setrecursionlimit(max(sys.getrecursionlimit(), 10 * PATH_DEPTH_MAX))  # the JSON nests as deeply as the tree
    for operand in operands(cli, paths or (".",)):
        with cli.failures.catch():
            status = cli.namespace.stat(operand.path)
            if as_json:
                found.append(tree.as_json(operand, status, 0))
            else:
                tree.draw(operand, status)
    if as_json:
        output.print_json(found)
    else:
        directories = output.count_text(tree.counts[Kind.DIRECTORY], "directory", "directories")
        files = "" if tree.directories_only else f", {output.count_text(tree.counts[Kind.FILE], 'file')}"
        output.line(f"\n{directories}{files}")


class _Tree:
    """One traversal of `tree`, with counts of the entries printed."""

    def __init__(self, cli: Cli, level: int | None, directories_only: bool, with_sizes: bool, human: bool) -> None:
        self._client = cli.namespace
        self._level = level
        self.directories_only = directories_only
        self._with_sizes = with_sizes or human
        self._human = human
        self.counts = {Kind.DIRECTORY: 0, Kind.FILE: 0}

    def draw(self, operand: Operand, status: FileStatus) -> None:
        """Print a tree line by line, holding one listing per level in memory."""
        output.line(self._label(operand.shown, status))
        if status.kind is Kind.FILE:
            self.counts[Kind.FILE] += 1
            return
        stack = [("", self._children(operand, 0))]
        while stack:
            indent, children = stack[-1]
            found = next(children, None)
            if found is None:
                stack.pop()
                continue
            child, entry, is_last = found
            output.line(f"{indent}{'└── ' if is_last else '├── '}{self._label(output.display(entry.path), entry)}")
            self.counts[entry.kind] += 1
            if entry.kind is Kind.DIRECTORY:
                stack.append((indent + ("    " if is_last else "│   "), self._children(child, len(stack))))

    def as_json(self, operand: Operand, status: FileStatus, depth: int) -> dict[str, Any]:
        value = output.file_json(status, operand.path)
        if status.kind is Kind.DIRECTORY:
            children = self._children(operand, depth)
            value["children"] = [self.as_json(child, entry, depth + 1) for child, entry, _ in children]
        return value

    def _label(self, shown: str, status: FileStatus) -> str:
        if not self._with_sizes:
            return shown
        return f"[{output.size_column(status.size, human=self._human):>6}]  {shown}"

    def _children(self, operand: Operand, depth: int) -> Iterator[tuple[Operand, FileStatus, bool]]:
        """Yield (child, status, is_last) for a directory; nothing beyond the depth limit."""
        if self._level is not None and depth >= self._level:
            return
        held: FileStatus | None = None
        for entry in self._client.list(operand.path):
            if self.directories_only and entry.kind is not Kind.DIRECTORY:
                continue
            if held is not None:
                yield operand.child(held.path), held, False
            held = entry
        if held is not None:
            yield operand.child(held.path), held, True
