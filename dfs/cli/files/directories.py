"""The `pwd`, `cd`, `mkdir` and `rmdir` commands. Each terminal session has its own remote current directory."""

from collections.abc import Iterator

import click

from dfs.cli import output
from dfs.cli.context import Cli
from dfs.cli.group import command, json_option, pass_cli
from dfs.cli.operands import REMOTE, REMOTE_DIRECTORY, expand, operands
from dfs.errors import DirectoryNotEmpty, LocalError, NotADirectory, NotFound
lazy from dfs.cli.login import follow_first_grant
lazy from dfs.net.parts import Kind


@command("pwd")
@json_option
@pass_cli
def pwd_command(cli: Cli, as_json: bool) -> None:
    """Print the remote current directory, against which relative paths are resolved."""
    if as_json:
        output.print_json({"path": cli.cwd})
    else:
        output.line(output.display(cli.cwd))


@command("cd")
@click.argument("path", required=False, type=REMOTE_DIRECTORY)
@pass_cli
def cd_command(cli: Cli, path: str | None) -> None:
    """Change the remote current directory to PATH; `-` selects the previous one.

    The default is /, or the first directory of your access key.
    The change applies to this terminal and its scripts. Other terminals and cron jobs start at the setting `cwd`.
    """
    if path is None:
        target = cli.root if cli.find_key_file() is None else cli.client.keys.own().root
        if target != cli.root:
            follow_first_grant(cli, target)
    elif path == "-":
        _, target = cli.settings.directories()
    else:
        found = expand(cli, path)
        if len(found) > 1:
            raise LocalError(f"the pattern {path!r} matches {len(found)} paths; specify one directory")
        target = found[0].path
    if target == "/":
        target = cli.top
    elif cli.namespace.stat(target).kind is not Kind.DIRECTORY:
        raise NotADirectory(f"{target!r} is a file, not a directory")
    with cli.changing_settings() as settings:
        settings.change_directory(target, cli.cwd, cli.key_id())
    if path == "-":
        output.line(output.display(target))


@command("mkdir")
@click.argument("paths", nargs=-1, required=True, type=REMOTE)
@click.option("-p", "--parents", is_flag=True, help="Create missing parents; no error if the directory exists.")
@click.option("-v", "--verbose", is_flag=True, help="Print each of PATHS, but not the parents that -p creates.")
@pass_cli
def mkdir_command(cli: Cli, paths: tuple[str, ...], parents: bool, verbose: bool) -> None:
    """Create the directories PATHS."""
    for typed in paths:
        with cli.failures.catch():
            path = cli.resolve(typed)
            try:
                status = cli.namespace.make_directory(path, parents=parents)
            except NotFound as error:
                if parents or path.count("/") == 1:  # the root cannot be created
                    raise
                raise NotFound(f"{error.message}; -p creates missing parents", **error.details) from error
            if verbose:
                output.line(f"made {output.display(status.path)}")


@command("rmdir")
@click.argument("paths", nargs=-1, required=True, type=REMOTE_DIRECTORY)
@click.option("-p", "--parents", is_flag=True, help="Also remove the parents named in PATHS: a/b/c, a/b, a.")
@click.option("--ignore-fail-on-non-empty", "tolerant", is_flag=True, help="Ignore directories that are not empty.")
@pass_cli
def rmdir_command(cli: Cli, paths: tuple[str, ...], parents: bool, tolerant: bool) -> None:
    """Remove the empty directories PATHS."""
    for operand in operands(cli, paths):
        with cli.failures.catch():
            try:
                cli.namespace.remove_directory(operand.path)
                for typed in _named_parents(operand.typed) if parents else ():
                    cli.namespace.remove_directory(cli.resolve(typed))
            except DirectoryNotEmpty:
                if not tolerant:
                    raise


def _named_parents(typed: str) -> Iterator[str]:
    """Yield a/b and a for a/b/c: only the parents named in the argument, never `.`, `..` or the root."""
    while True:
        typed = typed.rstrip("/").rpartition("/")[0].rstrip("/")
        if typed.rpartition("/")[2] in ("", ".", ".."):
            return
        yield typed
