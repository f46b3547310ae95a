"""The --bwlimit option of the transfer commands."""

from collections.abc import Callable
from typing import Any, Final

import click

from dfs.cli.context import Cli
from dfs.cli.quantities import Rate

HELP: Final = "Transfer at most RATE per second, such as 500K or 1.5M. A plain number means KiB, and 0 no limit."


def bwlimit_option[F: Callable[..., Any]](function: F) -> F:
    """Add --bwlimit, which limits all connections of the command's client together."""

    def store(ctx: click.Context, _parameter: click.Parameter, rate: int | None) -> None:
        ctx.ensure_object(Cli).bandwidth_max = rate or 0

    option = click.option("--bwlimit", type=Rate(), metavar="RATE", callback=store, expose_value=False, help=HELP)
    return option(function)
