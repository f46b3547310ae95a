"""The options --include and --exclude, whose order matters."""

from __future__ import annotations

import click

from dfs.cli.group import F, Verb
from dfs.errors import InvalidArgument
from dfs.sync.patterns import Rule, Rules

_EXCLUDE = "Leave out what matches, with all it holds: '*.tmp', 'cache/', '/top/*.log' (repeatable)."
_INCLUDE = "Take what matches though a later --exclude does, too (repeatable)."


def pattern_options(function: F) -> F:
    """Add the options to a verb of the class `PatternVerb`, which gets them as `rules`."""
    include = click.option("--include", multiple=True, metavar="GLOB", help=_INCLUDE)
    return click.option("--exclude", multiple=True, metavar="GLOB", help=_EXCLUDE)(include(function))


class PatternVerb(Verb):
    """A verb with `pattern_options`."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Put both options together, as typed."""
        _, _, order = self.make_parser(ctx).parse_args(list(args))
        rest = super().parse_args(ctx, args)
        typed = {name: iter(ctx.params.pop(name, None) or ()) for name in ("include", "exclude")}
        names = [option.name for option in order if option.name in typed]
        try:
            ctx.params["rules"] = Rules(Rule(next(typed[name]), name == "include") for name in names if name)
        except InvalidArgument as error:
            raise click.UsageError(str(error), ctx) from None
        return rest
