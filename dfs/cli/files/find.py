"""The command `find`: search trees by name, type, size and age."""

import fnmatch
import re
import time
from collections.abc import Callable, Iterator
from typing import Any, Final

import click
from msgspec.structs import replace

from dfs.cli import output
from dfs.cli.context import Cli
from dfs.cli.exit_codes import Failures
from dfs.cli.files.version_space import emptiness_test
from dfs.cli.group import command, json_option, pass_cli, stale_option
from dfs.cli.operands import REMOTE, Operand, statuses
from dfs.cli.quantities import AgeBound, Bound, Count, SizeBound
from dfs.net.parts import FileStatus, Kind
from dfs.paths import from_local
from dfs.rules.formatting import shell_quote

Condition = Callable[[Operand, FileStatus], bool]

TYPES: Final = {"f": "file", "d": "directory", "l": "link"}


def _unsupported[F: Callable[..., Any]](name: str, advice: str) -> Callable[[F], F]:
    """Declare an unsupported find(1) option that fails with `advice`."""

    def refuse(_ctx: click.Context, _parameter: click.Parameter, value: bool) -> None:
        if value:
            raise click.UsageError(f"{name} is not supported; {advice}")

    return click.option(name, is_flag=True, is_eager=True, expose_value=False, hidden=True, callback=refuse)


@command("find")
@click.argument("paths", nargs=-1, type=REMOTE)
@click.option("-name", "--name", metavar="GLOB", help="Match the base name against GLOB.")
@click.option("-iname", "--iname", metavar="GLOB", help="Like -name, but case-insensitive.")
@click.option("-path", "--path", "whole", metavar="GLOB", help="Match the printed path against GLOB; * also matches /.")
@click.option(
    "-type",
    "--type",
    "kind",
    type=click.Choice([*TYPES]),
    help="Match only files (f), directories (d) or symbolic links (l).",
)
@click.option(
    "-size", "--size", type=SizeBound(), metavar="[+-]N[kMG]", help="Match files larger (+) or smaller (-) than N."
)
@click.option(
    "-mtime",
    "--mtime",
    type=AgeBound(86400),
    metavar="[+-]N",
    help="Match entries modified more (+) or less (-) than N days ago.",
)
@click.option("-mmin", "--mmin", type=AgeBound(60), metavar="[+-]N", help="Like -mtime, in minutes.")
@click.option("-empty", "--empty", is_flag=True, help="Match empty files and directories.")
@click.option("-maxdepth", "--maxdepth", type=Count(0), metavar="N", help="Descend at most N levels.")
@click.option(
    "-mindepth", "--mindepth", type=Count(0), metavar="N", default=0, help="Skip entries fewer than N levels deep."
)
@click.option("-print", "--print", is_flag=True, expose_value=False, hidden=True)
@click.option("-delete", "--delete", "deletes", is_flag=True, help="Delete the matches; files go to the trash.")
@click.option(
    "-0", "--null", "-print0", "--print0", "is_raw", is_flag=True, help="Print unescaped names, each terminated by NUL."
)
@_unsupported("-exec", "use `dfs find … -0 | xargs -0 COMMAND`")
@_unsupported("-ls", "use `dfs find … -0 | xargs -0 dfs ls -ld`")
@_unsupported("-newer", "use -mtime or -mmin to compare with the current time")
@_unsupported("-o", "all conditions must match; run one search per alternative")
@_unsupported("-not", "conditions cannot be negated")
@json_option
@stale_option
@pass_cli
def find_command(
    cli: Cli,
    /,
    paths: tuple[str, ...],
    maxdepth: int | None,
    mindepth: int,
    deletes: bool,
    is_raw: bool,
    as_json: bool,
    **wanted: Any,
) -> None:
    """Search PATHS (default: the current directory) for entries that match all conditions.

    Options take one or two dashes. Names are escaped as in `ls`; use -0 in scripts. -delete prints nothing, and removes
    a directory only if it is empty by then.
    """
    conditions = list(_conditions(cli, **wanted))
    may_change = any(wanted[name] for name in ("empty", "size", "mtime", "mmin"))

    def is_wanted(operand: Operand, status: FileStatus) -> bool:
        return all(condition(operand, status) for condition in conditions)

    failures = cli.failures()
    found = (
        (operand, status)
        for root, root_status in statuses(cli, paths or (".",), failures)
        for operand, status, depth in _walk(cli, root, root_status, maxdepth, failures)
        if depth >= mindepth and is_wanted(operand, status)
    )
    if deletes:
        for operand, status in reversed(list(found)):  # children before their parent
            with failures.catch():
                if status.kind is Kind.DIRECTORY:
                    cli.client.remove_directory(operand.path)
                elif may_change and not status.link and not is_wanted(operand, _current_status(cli, operand.path)):
                    continue
                else:
                    cli.client.delete(operand.path)
    elif is_raw:
        for operand, _ in found:
            output.raw(operand.typed)
    elif as_json:
        output.print_json_array(output.file_json(status, operand.path) for operand, status in found)
    else:
        output.lines(operand.shown for operand, _ in found)
    codes = [failure["code"] for failure in failures.kept]
    if codes == ["not_found"] and len(paths) == 1 and not (conditions or "/" in paths[0]):
        command = f"dfs find -name {shell_quote(paths[0])}"
        output.notice(f"dfs: {cli.command}: `{command}` searches for that name recursively")
    failures.finish()


def _current_status(cli: Cli, path: str) -> FileStatus:
    """Return a file's up-to-date status. A directory listing can miss recent appends, which do not update the mtime."""
    status = cli.client.stat(path)
    pages = cli.client.inspection.survey(path, with_tails=True)
    is_growing = any(chunk.is_open for page in pages for chunk in page.chunks)
    return replace(status, mtime_ms=round(time.time() * 1000)) if is_growing else status


def _conditions(
    cli: Cli,
    *,
    name: str | None,
    iname: str | None,
    whole: str | None,
    kind: str | None,
    size: Bound | None,
    mtime: Bound | None,
    mmin: Bound | None,
    empty: bool,
) -> Iterator[Condition]:
    if name is not None:
        matches = re.compile(fnmatch.translate(from_local(name))).match
        yield lambda operand, _: matches(_basename(operand)) is not None
    if iname is not None:
        matches_any_case = re.compile(fnmatch.translate(from_local(iname)), re.IGNORECASE).match
        yield lambda operand, _: matches_any_case(_basename(operand)) is not None
    if whole is not None:
        matches_whole = re.compile(fnmatch.translate(from_local(whole))).match
        yield lambda operand, _: matches_whole(operand.typed) is not None
    if kind is not None:
        yield lambda _, status: output.type_name(status) == TYPES[kind]
    if size is not None:
        yield lambda _, status: status.kind is Kind.FILE and size.holds_for_size(status.size)
    now_s = time.time()
    if mtime is not None:
        yield lambda _, status: mtime.holds_for_age(now_s - status.mtime_ms / 1000)
    if mmin is not None:
        yield lambda _, status: mmin.holds_for_age(now_s - status.mtime_ms / 1000)
    if empty:
        is_empty = emptiness_test(cli)
        yield lambda it, status: output.type_name(status) in ("file", "directory") and is_empty(it.path, status)


def _basename(operand: Operand) -> str:
    return operand.path.rpartition("/")[2] or "/"


def _walk(
    cli: Cli, root: Operand, status: FileStatus, depth_max: int | None, failures: Failures
) -> Iterator[tuple[Operand, FileStatus, int]]:
    """Yield (operand, status, depth) in pre-order, holding one listing page per level in memory."""
    yield root, status, 0
    stack: list[tuple[Operand, Iterator[FileStatus]]] = []
    if status.kind is Kind.DIRECTORY and depth_max != 0:
        stack.append((root, cli.client.list(root.path)))
    while stack:
        operand, entries = stack[-1]
        entry: FileStatus | None = None
        with failures.catch():
            entry = next(entries, None)
        if entry is None:
            stack.pop()
            continue
        child = operand.child(entry.path)
        yield child, entry, len(stack)
        if entry.kind is Kind.DIRECTORY and (depth_max is None or len(stack) < depth_max):
            stack.append((child, cli.client.list(child.path)))
