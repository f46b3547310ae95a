"""The options --include, --exclude, --include-from and --exclude-from, which apply in command-line order."""

import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import click

from dfs.cli.exit_codes import report
from dfs.cli.group import Command
from dfs.cli.windows_arguments import local_argument
from dfs.errors import InvalidArgument
from dfs.paths import decode_name, from_local
from dfs.sync.patterns import Rule, Rules, read_patterns
from dfs.system.host import IS_WINDOWS

_OPTIONS = (
    ("--exclude", "GLOB", "Skip paths matching GLOB, in rsync syntax: '*.tmp', 'cache/', '/top/*.log' (repeatable)."),
    ("--include", "GLOB", "Do not exclude paths matching GLOB. The first matching rule wins."),
    ("--exclude-from", "FILE", "Read exclude patterns from FILE, one per line; - is stdin."),
    ("--include-from", "FILE", "Read include patterns from FILE, one per line; - is stdin."),
)
_PARAMETERS = [name[2:].replace("-", "_") for name, _, _ in _OPTIONS]


def pattern_options[F: Callable[..., Any]](function: F) -> F:
    """Add the filter options to a `PatternCommand`, whose function receives them as `rules`."""
    for name, metavar, text in reversed(_OPTIONS):
        kind = click.Path(allow_dash=True, readable=False) if metavar == "FILE" else None  # for shell completion
        function = click.option(name, multiple=True, type=kind, metavar=metavar, help=text)(function)
    return function


class PatternCommand(Command):
    """A command with `pattern_options`."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Combine the filter options into the parameter `rules`."""
        _, _, order = self.make_parser(ctx).parse_args(list(args))
        rest = super().parse_args(ctx, args)
        values = {name: list(ctx.params.pop(name, None) or ()) for name in _PARAMETERS}
        if ctx.resilient_parsing:  # shell completion must not read stdin
            return rest
        stdin_count = [*values["exclude_from"], *values["include_from"]].count("-")
        if stdin_count and stdin_count + ctx.params.get("paths", ())[:-1].count("-") > 1:
            raise click.UsageError("stdin (-) can be read only once", ctx)
        rules: list[Rule] = []
        try:
            for name in (option.name for option in order if option.name in values):
                value = values[name].pop(0)
                patterns = _read_file(local_argument(value)) if name.endswith("_from") else [from_local(value)]
                rules += [Rule(pattern, name.startswith("include")) for pattern in patterns]
            ctx.params["rules"] = Rules(rules, is_windows=IS_WINDOWS)
        except InvalidArgument as error:
            raise click.UsageError(str(error), ctx) from None
        for pattern, _ in rules:
            if pattern[-1:].isspace():
                warning = f"warning: the pattern {pattern!r} ends with whitespace, which must be part of the name"
                report(self.name or "", warning)
        return rest


def _read_file(name: str) -> list[str]:
    """Return the patterns in a file. Raise `InvalidArgument` with the file name and line number."""
    label = "stdin" if name == "-" else repr(name)
    try:
        lines = read_patterns(sys.stdin.buffer.read() if name == "-" else Path(name).read_bytes())
    except InvalidArgument as error:
        raise InvalidArgument(f"cannot read patterns from {label}: {error}") from None
    except OSError as error:
        raise InvalidArgument(f"cannot read patterns from {label}: {error.strerror}") from None
    for number, pattern in lines:
        try:
            Rules([Rule(pattern, is_included=False)], is_windows=IS_WINDOWS)
        except InvalidArgument as error:
            raise InvalidArgument(f"{label}, line {number}: {error}") from None
    return [decode_name(pattern.encode()) for _, pattern in lines]
