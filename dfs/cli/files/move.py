"""The verbs `rm`, `cp` and `mv`."""

from __future__ import annotations

import contextlib
import os
import sys
from collections.abc import Callable, Iterable
from typing import Any

import click

from dfs import paths as path_rules
from dfs.cli import output
from dfs.cli.context import Cli, without_address
from dfs.cli.exit_codes import LocalError, report
from dfs.cli.files.trash import grace_text
from dfs.cli.group import json_option, pass_cli, verb
from dfs.cli.operands import REMOTE, NewNames, Operand, expand, has_magic, operands
from dfs.client.links import is_link_to
from dfs.errors import AlreadyExists, InvalidName, IsADirectory, NotADirectory, NotFound
from dfs.formatting import shell_quote
from dfs.net.messages import DeleteReply
from dfs.net.parts import FileStatus, Kind


@verb("rm")
@click.argument("paths", nargs=-1, type=REMOTE)
@click.option("-r", "-R", "--recursive", is_flag=True, help="Directories with all they hold.")
@click.option("-f", "--force", is_flag=True, help="What does not exist is no failure.")
@click.option("--skip-trash", "-skipTrash", is_flag=True, help="Give the space back at once; no way back.")
@click.option("-q", "--quiet", is_flag=True, help="Print nothing.")
@click.option("-i", "--interactive", "asks", is_flag=True, help="Ask before each.")
@click.option("-v", "--verbose", is_flag=True, expose_value=False, hidden=True, help="Each is told anyway.")
@json_option
@pass_cli
def rm_verb(
    cli: Cli,
    paths: tuple[str, ...],
    recursive: bool,
    force: bool,
    skip_trash: bool,
    quiet: bool,
    asks: bool,
    as_json: bool,
) -> None:
    """Move PATHS to the trash, from where `dfs undelete PATH` brings them back until they expire."""
    if not paths and not force:
        raise click.UsageError("nothing to remove; give one or more paths")
    failures = cli.failures()
    removed: list[dict[str, Any]] = []
    grace = grace_text(cli) if skip_trash and not (as_json or quiet) else ""
    for operand in operands(cli, _present(cli, paths) if force else paths, failures):
        if asks and not is_agreed(f"remove {operand.shown}?"):
            continue
        with failures.catch():
            try:
                reply = cli.client.delete(operand.path, recursive=recursive, skip_trash=skip_trash)
            except NotFound:
                if force:
                    continue
                raise
            except IsADirectory as error:
                raise _directory_error(error, operand, recursive) from error
            removed.append(_removal(operand, reply))
            if not as_json and not quiet:
                output.line(_removal_text(operand, reply, grace))
    if as_json:
        output.print_json(removed)
    failures.finish()


def is_agreed(question: str) -> bool:
    """Ask on stderr; anything but a yes, as the end of stdin, is a no."""
    print(f"{question} [y/N] ", end="", file=sys.stderr, flush=True)
    return sys.stdin.readline().strip().lower() in ("y", "yes")


def _present(cli: Cli, typed: Iterable[str]) -> Iterable[str]:
    """Leave out the patterns that match nothing."""
    for text in typed:
        try:
            if has_magic(text):
                expand(cli, text)
        except NotFound:
            continue
        yield text


def _directory_error(error: IsADirectory, operand: Operand, recursive: bool) -> LocalError:
    return LocalError(f"{error}" if recursive else f"{operand.typed!r} is a directory; add -r")


def _removal(operand: Operand, reply: DeleteReply) -> dict[str, Any]:
    return {
        "path": operand.path,
        "type": reply.kind.name.lower(),
        **output.fields(reply, "file_count size"),
        "trash_id": reply.trash_id or None,
        "expires": output.utc_time(reply.expires_ms) if reply.expires_ms else None,
        "expires_ms": reply.expires_ms or None,
    }


def _removal_text(operand: Operand, reply: DeleteReply, grace: str) -> str:
    what, size = operand.shown, output.size_text(reply.size)
    if reply.kind is Kind.DIRECTORY:
        what += f" ({output.count_text(reply.file_count, 'file')}, {size})"
    if not reply.expires_ms:
        return f"removed {what}: {size} released{grace}"
    return f"removed {what}: in the trash until {output.local_time(reply.expires_ms)}, see `dfs undelete`"


@verb("cp")
@click.argument("paths", nargs=-1, required=True, type=REMOTE, metavar="SOURCE... TARGET")
@click.option("-r", "-R", "-a", "--recursive", is_flag=True, help="Directories with all they hold.")
@click.option("-f", "--force", is_flag=True, help="Replace existing files.")
@click.option("-T", "--no-target-directory", "exact", is_flag=True, help="TARGET is the new name, never a place.")
@click.option("-i", "--interactive", "asks", is_flag=True, help="Ask before a file is replaced.")
@click.option("-v", "--verbose", is_flag=True, help="Say what was copied.")
@click.option("-p", "--preserve", is_flag=True, expose_value=False, hidden=True, help="Times are always kept.")
@pass_cli
def cp_verb(
    cli: Cli, paths: tuple[str, ...], recursive: bool, force: bool, exact: bool, asks: bool, verbose: bool
) -> None:
    """Copy SOURCE... TARGET inside the cluster: no bytes move, the copy shares the chunks of its source.

    An existing directory as TARGET gets the copies under their own names.
    """

    def copy(source: Operand, target: str) -> bool:
        try:
            cli.client.copy(source.path, target, recursive=recursive, overwrite=force or asks)
        except AlreadyExists as error:
            if force or asks:
                raise
            raise LocalError(f"{target!r} exists; add -f to replace it") from error
        except IsADirectory as error:
            raise _directory_error(error, source, recursive) from error
        return True

    _to_target(cli, paths, copy, exact=exact, asks=asks, verbose=verbose)


@verb("mv")
@click.argument("paths", nargs=-1, required=True, type=REMOTE, metavar="SOURCE... TARGET")
@click.option("-f", "--force", is_flag=True, help="Replace an existing file (this is the default, as in Unix).")
@click.option("-n", "--no-clobber", is_flag=True, help="Leave a source alone whose target exists.")
@click.option("-T", "--no-target-directory", "exact", is_flag=True, help="TARGET is the new name, never a place.")
@click.option("-i", "--interactive", "asks", is_flag=True, help="Ask before a file is replaced.")
@click.option("-v", "--verbose", is_flag=True, help="Say what was moved.")
@pass_cli
def mv_verb(
    cli: Cli, paths: tuple[str, ...], force: bool, no_clobber: bool, exact: bool, asks: bool, verbose: bool
) -> None:
    """Move or rename SOURCE... TARGET, each in one atomic step.

    An existing directory as TARGET takes the sources in under their own names. An existing file is replaced; a
    directory never is.
    """
    if force and no_clobber:
        raise click.UsageError("-f and -n contradict each other; give one of them")

    def move(source: Operand, target: str) -> bool:
        try:
            cli.client.rename(source.path, target)
        except AlreadyExists:
            if no_clobber:
                return False
            if is_link_to(cli.client, source.path, target):
                raise LocalError(f"{source.typed!r} and {target!r} are the same file: nothing is moved") from None
            cli.client.rename(source.path, target, overwrite=True)
        return True

    _to_target(cli, paths, move, exact=exact, asks=asks, verbose=verbose)


def _to_target(
    cli: Cli, typed: tuple[str, ...], act: Callable[[Operand, str], bool], *, exact: bool, asks: bool, verbose: bool
) -> None:
    """Call `act(source, full target path)` for each source of a `SOURCE... TARGET` line; it returns whether it did."""
    if len(typed) < 2:
        raise click.UsageError("give one or more sources and a target")
    failures = cli.failures()
    sources = list(operands(cli, typed[:-1], failures))
    if exact and (len(typed) > 2 or len(sources) > 1):
        raise click.UsageError("with -T give one source and one target")
    target = cli.resolve(typed[-1])
    status = None if exact else _status_or_none(cli, target)
    is_directory = status is not None and status.kind is Kind.DIRECTORY
    if not is_directory and (len(typed) > 2 or len(sources) > 1):
        raise NotADirectory(f"target {typed[-1]!r} is not a directory; several sources need one (`dfs mkdir` makes it)")
    if not is_directory and typed[-1].endswith("/") and status is not None:
        raise NotADirectory(f"target {typed[-1]!r} is a file, not a directory")
    with contextlib.suppress(InvalidName):  # already reported as a failed operand
        _warn_of_local_operand(cli, typed)
    names = NewNames()
    for source in sources:
        with failures.catch():
            if not is_directory and typed[-1].endswith("/") and cli.client.stat(source.path).kind is Kind.FILE:
                raise NotFound(f"target directory {typed[-1]!r} does not exist; `dfs mkdir` makes it")
            if is_directory and source.path == "/":
                raise LocalError("the root directory has no name to put it under; name its entries, as in /*")
            own = path_rules.join(target, path_rules.basename(source.path)) if is_directory else target
            if not names.take(own, source.path):
                continue
            try:
                if not (asks and _is_declined(cli, own)) and act(source, own) and verbose:
                    output.line(f"{source.shown} -> {output.display(own)}")
            except NotFound as error:
                names.free(own)
                if not os.path.lexists(source.typed) or cli.client.exists(source.path):
                    raise
                raise NotFound(f"{error}; the local file of that name is stored with `dfs put`") from error
    failures.finish()


def _warn_of_local_operand(cli: Cli, typed: tuple[str, ...]) -> None:
    """Warn if only one side has a `dfs:` prefix: the user probably takes the other side for a local path."""
    *sources, target = typed
    prefixed = [without_address(source) != source for source in sources]
    if without_address(target) == target:
        if not any(prefixed):
            return
        is_tree = any(_is_directory(cli, cli.resolve(source)) for source in sources)
        operand, action, command = target, "download", "get -r" if is_tree else "get"
    elif not any(prefixed) and all(os.path.lexists(one) and cli.client.exists(cli.resolve(one)) for one in sources):
        operand, action, command = sources[0], "upload", "put -r" if any(map(os.path.isdir, sources)) else "put"
    else:
        return
    words = ["dfs", command, *(["--"] if any(word.startswith("-") for word in typed) else []), *map(shell_quote, typed)]
    where = f"{operand!r} is {cli.resolve(operand)!r} in the cluster, not a local path"
    report(cli.verb, f"warning: {where}; to {action}, use `{' '.join(words)}`")


def _is_directory(cli: Cli, path: str) -> bool:
    return cli.client.exists(path) and cli.client.stat(path).kind is Kind.DIRECTORY


def _is_declined(cli: Cli, target: str) -> bool:
    """Ask when a file would be replaced; return whether it shall stay."""
    status = _status_or_none(cli, target)
    return status is not None and status.kind is Kind.FILE and not is_agreed(f"replace {output.display(target)}?")


def _status_or_none(cli: Cli, path: str) -> FileStatus | None:
    try:
        return cli.client.stat(path)
    except NotFound:
        return None
