"""The output of `dfs admin masters --verify`."""

from collections.abc import Mapping
from dataclasses import asdict, replace

import click

from dfs.cli import output
from dfs.cli.context import Cli
from dfs.cli.exit_codes import EXIT_FAILED


def verify_masters(cli: Cli, names: Mapping[str, str], *, as_json: bool) -> None:
    """Compare the masters' states and print the results. `names` holds the names in cluster.ini by address."""
    named = (replace(it, name=it.name or names.get(it.address, it.address)) for it in cli.client.admin.verify_masters())
    found = sorted(named, key=lambda it: it.name)
    if as_json:
        output.print_json([asdict(it) for it in found])
    else:
        rows = [(it.name, it.result, str(it.index or "-"), it.checksum or "-") for it in found]
        output.lines(output.keyed_table([("NAME", "RESULT", "INDEX", "CHECKSUM"), *rows], right=(2,)))
        for reason in (it.reason for it in found if it.reason):
            output.notice(f"dfs: admin masters: {output.escape_controls(reason)}")
    if any(it.result != "equal" for it in found):
        raise click.exceptions.Exit(EXIT_FAILED)
