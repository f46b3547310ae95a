"""The command `find`: search trees by name, type, owner, size and age."""

import time
from collections.abc import Callable, Iterator
from functools import cache, lru_cache, partial
from itertools import islice
from typing import Any, Final, NamedTuple

import click
from msgspec.structs import replace

from dfs.cli import output
from dfs.cli.context import Cli
from dfs.cli.files.traversal import walk
from dfs.cli.files.version_space import emptiness_test
from dfs.cli.group import Command, command, json_option, pass_cli, stale_option
from dfs.cli.operands import REMOTE, Operand, statuses
from dfs.cli.owners import group_number, user_number
from dfs.cli.quantities import AgeBound, Count, SizeBound
from dfs.cli.windows_arguments import check_cluster_patterns
from dfs.errors import InvalidArgument
from dfs.net.messages import KeyRights
from dfs.net.parts import FileStatus, Kind
from dfs.paths import from_local, join
from dfs.rules.formatting import shell_quote
from dfs.rules.wildcards import compile_pattern

Condition = Callable[[Operand, FileStatus], bool]

TYPES: Final = {"f": "file", "d": "directory", "l": "link"}
TESTS: Final = ("name", "iname", "whole", "kind", "user", "group", "size", "mtime", "mmin", "empty")  # parameters
CONTENT_TESTS: Final = ("size", "mtime", "mmin", "empty")  # an append changes their result


class Test(NamedTuple):
    """One test of the command line. `name` is one of `TESTS`."""

    name: str
    value: Any
    is_negated: bool


class FindCommand(Command):
    """Combines the tests into the parameter `tests`. click alone would take `!` for a path."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        if ctx.resilient_parsing:
            return super().parse_args(ctx, args)
        options = {name: option for option in self.params if isinstance(option, click.Option) for name in option.opts}
        try:
            words, negations = _without_negations(args, options)
        except click.UsageError:
            super().parse_args(ctx, args)  # an unsupported option explains more than its value, which looks like a path
            raise
        rest = super().parse_args(ctx, words)
        for name in ("name", "iname", "whole"):
            check_cluster_patterns(ctx.ensure_object(Cli), ctx.params[name])
        values = {name: iter(ctx.params.pop(name)) for name in TESTS}
        ctx.params["tests"] = [Test(name, next(values[name]), is_negated) for name, is_negated in negations]
        return rest


def _without_negations(args: list[str], options: dict[str, click.Option]) -> tuple[list[str], list[tuple[str, bool]]]:
    """Return the arguments without `!`, and the name of each test with whether it is negated.

    A path after a test usually comes from a pattern that the shell has expanded. It is accepted only in the form
    `dfs find TESTS PATHS` without `!`, where the rest of such a pattern cannot make more entries match.
    """
    kept: list[str] = []
    negations: list[tuple[str, bool]] = []
    is_negated = has_leading_path = False
    words = iter(args)
    for word in words:
        if word in ("!", "-not"):
            is_negated = not is_negated
            continue
        kept.append(word)
        option = options.get(word.partition("=")[0])
        if option is not None and not option.is_flag and "=" not in word:
            kept.extend(islice(words, 1))
        if option is not None and option.name in TESTS:
            negations.append((option.name, is_negated))
            is_negated = False
        elif word in ("(", ")", ","):
            raise click.UsageError(f"{word!r} is not supported; all tests must match, and ! negates one test")
        elif is_negated:
            break
        elif word == "--":
            kept.extend(words)
        elif word.startswith("-"):
            continue
        elif not negations:
            has_leading_path = True
        elif has_leading_path or any(negated for _, negated in negations):
            raise click.UsageError(f"the path {word!r} must precede the tests; if it comes from a pattern, quote that")
    if is_negated:
        raise click.UsageError("! must be followed by a test, such as -name")
    return kept, negations


def _unsupported[F: Callable[..., Any]](name: str, advice: str) -> Callable[[F], F]:
    """Declare an unsupported find(1) option that fails with `advice`."""

    def refuse(_ctx: click.Context, _parameter: click.Parameter, value: bool) -> None:
        if value:
            raise click.UsageError(f"{name} is not supported; {advice}")

    return click.option(name, is_flag=True, is_eager=True, expose_value=False, hidden=True, callback=refuse)


_test = partial(click.option, multiple=True)


@command("find", cls=FindCommand)
@click.argument("paths", nargs=-1, type=REMOTE)
@_test("-name", "--name", metavar="GLOB", help="Match the base name against GLOB.")
@_test("-iname", "--iname", metavar="GLOB", help="Like -name, but case-insensitive.")
@_test("-path", "--path", "whole", metavar="GLOB", help="Match the printed path against GLOB; * also matches /.")
@_test(
    "-type",
    "--type",
    "kind",
    type=click.Choice([*TYPES]),
    help="Match only files (f), directories (d) or symbolic links (l).",
)
@_test("-user", "--user", metavar="USER", help="Match entries owned by USER, a name on this machine or a numeric ID.")
@_test("-group", "--group", metavar="GROUP", help="Like -user, for the group.")
@_test(
    "-size",
    "--size",
    type=SizeBound(),
    metavar="[+-]N[kMG]",
    help="Match files larger (+) or smaller (-) than N bytes, KiB, MiB or GiB.",
)
@_test(
    "-mtime",
    "--mtime",
    type=AgeBound(86400),
    metavar="[+-]N",
    help="Match entries modified more (+) or less (-) than N days ago.",
)
@_test("-mmin", "--mmin", type=AgeBound(60), metavar="[+-]N", help="Like -mtime, in minutes.")
@_test("-empty", "--empty", is_flag=True, help="Match empty files and directories.")
@click.option("-not", is_flag=True, expose_value=False, help="Negate the next test; the same as !.")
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
@_unsupported("-o", "all tests must match; run one search per alternative")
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
    tests: list[Test],
) -> None:
    """Search PATHS (default: the current directory) for entries that match all tests. `!` negates the next test.

    Options take one or two dashes. Names are escaped as in `ls`; use -0 in scripts. -delete prints nothing, and removes
    a directory only if it is empty by then.
    """
    now_ms = round(time.time() * 1000)
    try:
        conditions = [(_condition(cli, test, now_ms), test.is_negated) for test in tests]
    except InvalidArgument as error:
        raise click.UsageError(str(error)) from None
    tests_content = any(test.name in CONTENT_TESTS for test in tests)
    growing_files = lru_cache(maxsize=1)(partial(_growing_files, cli))
    grants = cache(lambda: cli.client.grants() if cli.client.access.uses_key else None)

    def is_wanted(operand: Operand, status: FileStatus) -> bool:
        return all(condition(operand, status) != is_negated for condition, is_negated in conditions)

    def is_still_wanted(root: Operand, operand: Operand, status: FileStatus) -> bool:
        """Check a match again. A listing lacks the records of an open tail, which do not update the mtime either."""
        if not tests_content or status.kind is Kind.DIRECTORY or status.link or (cli.stale_s and not deletes):
            return True
        with cli.failures.catch():
            # One survey of the tree takes far fewer requests than one for each file, but has no depth limit.
            surveyed = operand if deletes or maxdepth is not None else root
            granted = (held := grants()) and held.root_of(operand.path, KeyRights.LIST)  # ancestors have no survey
            if operand.path in growing_files(max(surveyed.path, granted or "", key=len)):
                return is_wanted(operand, replace(cli.client.stat(operand.path), mtime_ms=now_ms))
            return not deletes or is_wanted(operand, cli.client.stat(operand.path))
        return False

    matches: Iterator[tuple[Operand, Operand, FileStatus]] = (
        (root, operand, status)
        for root, root_status in statuses(cli, paths or (".",), follows_links=False)
        for operand, status, depth in walk(cli, root, root_status, maxdepth)
        if depth >= mindepth and is_wanted(operand, status)
    )
    if deletes:
        matches = reversed(list(matches))  # children before their parent
    found = ((operand, status) for root, operand, status in matches if is_still_wanted(root, operand, status))
    if deletes:
        for operand, status in found:
            with cli.failures.catch():
                if status.kind is Kind.DIRECTORY:
                    cli.client.remove_directory(operand.path)
                else:
                    cli.client.delete(operand.path)
    elif is_raw:
        for operand, _ in found:
            output.raw(operand.typed)
    elif as_json:
        output.print_json_array(output.file_json(status, operand.path) for operand, status in found)
    else:
        output.lines(operand.shown for operand, _ in found)
    codes = [failure["code"] for failure in cli.failures.kept]
    if codes == ["not_found"] and len(paths) == 1 and not (conditions or "/" in paths[0]):
        command = f"dfs find -name {shell_quote(paths[0])}"
        output.notice(f"dfs: {cli.command}: `{command}` searches for that name recursively")


def _growing_files(cli: Cli, path: str) -> set[str]:
    """Return the files at and below `path` that have an open tail."""
    return {
        join(path, file.path) if file.path else path
        for page in cli.client.inspection.survey(path, with_tails=True)
        for file in page.files
        if file.extents and page.chunks[file.extents[-1].chunk].is_open
    }


def _condition(cli: Cli, test: Test, now_ms: int) -> Condition:
    """Return the condition of a test, without its negation. Raise `InvalidArgument` for an invalid pattern."""
    match test.name:
        case "name" | "iname":
            pattern = compile_pattern(from_local(test.value), ignores_case=test.name == "iname")
            return lambda operand, _: pattern.fullmatch(_basename(operand)) is not None
        case "whole":
            pattern = compile_pattern(from_local(test.value))
            return lambda operand, _: pattern.fullmatch(operand.typed) is not None
        case "kind":
            return lambda _, status: output.type_name(status) == TYPES[test.value]
        case "user":
            uid, _ = user_number(test.value)
            return lambda _, status: status.uid == uid
        case "group":
            gid = group_number(test.value)
            return lambda _, status: status.gid == gid
        case "size":
            return lambda _, status: status.kind is Kind.FILE and test.value.holds_for_size(status.size)
        case "mtime" | "mmin":
            return lambda _, status: test.value.holds_for_age((now_ms - status.mtime_ms) / 1000)
    assert test.name == "empty", test
    is_empty = emptiness_test(cli)
    return lambda operand, status: output.type_name(status) in ("file", "directory") and is_empty(operand.path, status)


def _basename(operand: Operand) -> str:
    return operand.path.rpartition("/")[2] or "/"
