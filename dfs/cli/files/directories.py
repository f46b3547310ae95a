"""The verbs `pwd`, `cd`, `mkdir` and `rmdir`: directories. The remote current one is kept in the user's settings."""

from __future__ import annotations

from collections.abc import Iterator

import click

from dfs.cli import output
from dfs.cli.context import Cli
from dfs.cli.exit_codes import LocalError
from dfs.cli.group import json_option, pass_cli, verb
from dfs.cli.operands import REMOTE, REMOTE_DIRECTORY, expand, operands
from dfs.errors import DirectoryNotEmpty, NotADirectory


@verb("pwd")
@json_option
@pass_cli
def pwd_verb(cli: Cli, as_json: bool) -> None:
    """Print the remote current directory; relative paths start there."""
    if as_json:
        output.print_json({"path": cli.settings.cwd})
    else:
        output.line(output.display(cli.settings.cwd))


@verb("cd")
@click.argument("path", default="/", type=REMOTE_DIRECTORY)
@pass_cli
def cd_verb(cli: Cli, path: str) -> None:
    """Change the remote current directory to PATH (default: /); `-` goes back to the one before.

    It is kept in your settings and holds for every later command, in any terminal.
    """
    from dfs.net.parts import Kind

    settings = cli.settings
    if path == "-":
        target = settings.previous_cwd
    else:
        found = expand(cli, path)
        if len(found) > 1:
            raise LocalError(f"the pattern {path!r} matches {len(found)} paths; name one directory")
        target = found[0].path
    if target != "/" and cli.client.stat(target).kind is not Kind.DIRECTORY:
        raise NotADirectory(f"{target!r} is a file; give a directory")
    settings.previous_cwd, settings.cwd = settings.cwd, target
    cli.save_settings()
    if path == "-":
        output.line(output.display(target))


@verb("mkdir")
@click.argument("paths", nargs=-1, required=True, type=REMOTE)
@click.option("-p", "--parents", is_flag=True, help="Make missing parents; an existing directory is fine.")
@click.option("-v", "--verbose", is_flag=True, help="Say what was made.")
@pass_cli
def mkdir_verb(cli: Cli, paths: tuple[str, ...], parents: bool, verbose: bool) -> None:
    """Make the directories PATHS."""
    failures = cli.failures()
    for typed in paths:
        with failures.catch():
            status = cli.client.make_directory(cli.resolve(typed), parents=parents)
            if verbose:
                output.line(f"made {output.display(status.path)}")
    failures.finish()


@verb("rmdir")
@click.argument("paths", nargs=-1, required=True, type=REMOTE_DIRECTORY)
@click.option("-p", "--parents", is_flag=True, help="Remove the parents named in PATHS, too: a/b/c, a/b, a.")
@click.option("--ignore-fail-on-non-empty", "tolerant", is_flag=True, help="A directory with content is no failure.")
@pass_cli
def rmdir_verb(cli: Cli, paths: tuple[str, ...], parents: bool, tolerant: bool) -> None:
    """Remove the empty directories PATHS."""
    failures = cli.failures()
    for operand in operands(cli, paths, failures):
        with failures.catch():
            try:
                cli.client.remove_directory(operand.path)
                for typed in _named_parents(operand.typed) if parents else ():
                    cli.client.remove_directory(cli.resolve(typed))
            except DirectoryNotEmpty:
                if not tolerant:
                    raise
    failures.finish()


def _named_parents(typed: str) -> Iterator[str]:
    """Yield a/b, a for a/b/c: what stands in the path, never the current directory and what is above it."""
    while True:
        typed = typed.rstrip("/").rpartition("/")[0].rstrip("/")
        if typed.rpartition("/")[2] in ("", ".", ".."):
            return
        yield typed
