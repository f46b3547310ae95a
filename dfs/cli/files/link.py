"""The `ln` command: create hard and symbolic links."""

import contextlib

import click

from dfs import paths as path_rules
from dfs.cli.context import Cli
from dfs.cli.group import command, pass_cli
from dfs.cli.operands import REMOTE, NewNames, Operand, operands
from dfs.client.links import is_link_to, leads_to
from dfs.errors import AlreadyExists, LocalError, NotFound
from dfs.net.parts import Kind


@command("ln")
@click.argument("paths", nargs=-1, required=True, type=REMOTE, metavar="TARGET... [LINK]")
@click.option("-s", "--symbolic", is_flag=True, help="Create symbolic links instead of hard links.")
@click.option("-f", "--force", is_flag=True, help="Replace an existing file or link.")
@click.option(
    "-n",
    "--no-dereference",
    "is_itself",
    is_flag=True,
    help="Do not follow LINK if it is a symbolic link to a directory.",
)
@click.option("-L", "--logical", "follows", is_flag=True, help="If TARGET is a symbolic link, link to its target.")
@pass_cli
def ln_command(cli: Cli, paths: tuple[str, ...], symbolic: bool, force: bool, is_itself: bool, follows: bool) -> None:
    """Create LINK as a hard link to the file TARGET, or with -s as a symbolic link that stores TARGET verbatim.

    If LINK is omitted or is a directory, each link gets the base name of its target.
    """
    targets, link = (paths, ".") if len(paths) == 1 else (paths[:-1], paths[-1])
    place = cli.resolve(link)
    try:
        status = cli.client.lstat(place) if is_itself else cli.client.stat(place)
        is_directory = status.kind is Kind.DIRECTORY
    except NotFound:
        is_directory = False
    if (len(targets) > 1 or link.endswith("/")) and not is_directory:
        raise LocalError(f"{link!r} is not a directory; create it with `dfs mkdir`")

    def link_path(target: str) -> str:
        return path_rules.join(place, path_rules.basename(target.rstrip("/"))) if is_directory else place

    if symbolic:
        for target in map(path_rules.from_local, targets):
            with cli.failures.catch():
                _symbolic_link(cli, target, link_path(target), force=force)
    else:
        sources = operands(cli, targets)
        if len(sources) > 1 and not is_directory:
            raise LocalError(f"{link!r} is not a directory; create it with `dfs mkdir`")
        names = NewNames()
        for source in sources:
            with cli.failures.catch():
                if names.take(link_path(source.path), source.path):
                    _hard_link(cli, source, link_path(source.path), force=force, follows=follows)


def _symbolic_link(cli: Cli, target: str, path: str, *, force: bool) -> None:
    if force:
        with contextlib.suppress(NotFound):  # nothing to replace
            if leads_to(cli.client, path_rules.normalise(target, path_rules.parent(path)), path):
                raise LocalError(f"{target!r} would be replaced by a link to itself")
            cli.client.delete(path)
    cli.client.symlink(target, path)


def _hard_link(cli: Cli, source: Operand, path: str, *, force: bool, follows: bool) -> None:
    if force and (source.path == path or (not follows and is_link_to(cli.client, source.path, path))):
        raise LocalError(f"{source.typed!r} and {path!r} are the same file")
    try:
        cli.client.link(source.path, path, follow_symlinks=follows, overwrite=force)
    except AlreadyExists as error:
        if force:
            raise
        raise LocalError(f"{path!r} exists; add -f to replace it") from error
