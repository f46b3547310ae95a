"""The `ln` command: create symbolic links."""

from __future__ import annotations

import click

from dfs import paths as path_rules
from dfs.cli.context import Cli
from dfs.cli.exit_codes import LocalError
from dfs.cli.group import command, pass_cli
from dfs.cli.operands import REMOTE
from dfs.client.links import leads_to
from dfs.errors import NotFound
from dfs.net.parts import Kind


@command("ln")
@click.argument("paths", nargs=-1, required=True, type=REMOTE, metavar="TARGET... [LINK]")
@click.option("-s", "--symbolic", is_flag=True, help="Create symbolic links (required; hard links are not supported).")
@click.option("-f", "--force", is_flag=True, help="Replace an existing file or link.")
@click.option(
    "-n",
    "--no-dereference",
    "is_itself",
    is_flag=True,
    help="Do not follow LINK if it is a symbolic link to a directory.",
)
@pass_cli
def ln_command(cli: Cli, paths: tuple[str, ...], symbolic: bool, force: bool, is_itself: bool) -> None:
    """Create a symbolic link LINK that points to TARGET. TARGET is stored verbatim.

    If LINK is omitted or is a directory, each link gets the base name of its target.
    """
    if not symbolic:
        raise click.UsageError(
            "hard links are not supported; add -s, or use `dfs cp` for a copy that takes no extra space"
        )
    targets, link = (paths, ".") if len(paths) == 1 else (paths[:-1], paths[-1])
    place = cli.resolve(link)
    try:
        status = cli.client.lstat(place) if is_itself else cli.client.stat(place)
        is_directory = status.kind is Kind.DIRECTORY
    except NotFound:
        is_directory = False
    if (len(targets) > 1 or link.endswith("/")) and not is_directory:
        raise LocalError(f"{link!r} is not a directory; create it with `dfs mkdir`")
    failures = cli.failures()
    for target in targets:
        with failures.catch():
            path = path_rules.join(place, path_rules.basename(target.rstrip("/"))) if is_directory else place
            if force:
                try:
                    if leads_to(cli.client, path_rules.normalise(target, path_rules.parent(path)), path):
                        raise LocalError(f"{target!r} would be replaced by a link to itself")
                    cli.client.delete(path)
                except NotFound:
                    pass  # nothing to replace
            cli.client.symlink(target, path)
    failures.finish()
