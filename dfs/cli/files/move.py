"""The commands `rm`, `cp` and `mv`."""

import contextlib
import os
import sys
from collections.abc import Callable, Iterable
from functools import cache, partial
from typing import Any

import click

from dfs import paths as path_rules
from dfs.cli import output
from dfs.cli.context import Cli, without_address
from dfs.cli.exit_codes import report
from dfs.cli.files.trash import grace_text
from dfs.cli.files.version_space import roots_below
from dfs.cli.group import command, json_option, pass_cli
from dfs.cli.operands import REMOTE, NewNames, Operand, expand, operands
from dfs.client.links import are_hard_links, is_link_to
from dfs.client.versioning.replacement import keeps_versions
from dfs.errors import (
    AlreadyExists,
    DfsError,
    DirectoryNotEmpty,
    InvalidName,
    IsADirectory,
    LocalError,
    NotADirectory,
    NotFound,
)
from dfs.net.attributes import inheritance_of
from dfs.net.messages import DeleteReply, VersioningStatus
from dfs.net.parts import FileStatus, Kind
from dfs.rules import acl
from dfs.rules.formatting import shell_quote
from dfs.rules.wildcards import has_magic


@command("rm")
@click.argument("paths", nargs=-1, type=REMOTE)
@click.option("-r", "-R", "--recursive", is_flag=True, help="Remove directories and their contents.")
@click.option("-f", "--force", is_flag=True, help="Ignore nonexistent paths.")
@click.option(
    "--skip-trash", "-skipTrash", is_flag=True, help="Bypass the trash; only snapshots and file versions remain."
)
@click.option("-q", "--quiet", is_flag=True, help="Print nothing.")
@click.option("-i", "--interactive", "asks", is_flag=True, help="Prompt before each removal.")
@click.option(
    "-v", "--verbose", is_flag=True, expose_value=False, hidden=True, help="Ignored; removals are printed by default."
)
@json_option
@pass_cli
def rm_command(
    cli: Cli,
    paths: tuple[str, ...],
    recursive: bool,
    force: bool,
    skip_trash: bool,
    quiet: bool,
    asks: bool,
    as_json: bool,
) -> None:
    """Move PATHS to the trash. `dfs undelete PATH` can restore them until they expire."""
    if not paths and not force:
        raise click.UsageError("nothing to remove; specify at least one path")
    removed: list[dict[str, Any]] = []
    grace = grace_text(cli) if skip_trash and not (as_json or quiet) else ""
    root_at = cache(partial(_versioned_directory, cli))
    for operand in operands(cli, _present(cli, paths) if force else paths):
        if asks and not confirm(f"remove {operand.shown}?"):
            continue
        with cli.failures.catch():
            try:
                reply = cli.client.delete(operand.path, recursive=recursive, skip_trash=skip_trash)
            except NotFound:
                if force:
                    continue
                raise
            except IsADirectory as error:
                raise _directory_error(error, operand, recursive) from error
            except DirectoryNotEmpty as error:
                raise DirectoryNotEmpty(f"{error}{_emptying_advice(cli, operand.path)}", **error.details) from error
            removed.append(_removal(operand, reply))
            if not as_json and not quiet:
                output.message(_removal_text(operand, reply, grace, root_at))
    if as_json:
        output.print_json(removed)


def confirm(question: str) -> bool:
    """Prompt on stderr; any answer other than yes, including end of input, means no."""
    print(f"{output.escape_controls(question)} [y/N] ", end="", file=sys.stderr, flush=True)
    return sys.stdin.readline().strip().lower() in ("y", "yes")


def _present(cli: Cli, typed: Iterable[str]) -> Iterable[str]:
    """Yield the arguments, omitting patterns that match nothing."""
    for text in typed:
        try:
            if has_magic(text):
                expand(cli, text)
        except NotFound:
            continue
        yield text


def _directory_error(error: IsADirectory, operand: Operand, recursive: bool) -> LocalError:
    return LocalError(f"{error}" if recursive else f"{operand.typed!r} is a directory; add -r")


def _emptying_advice(cli: Cli, path: str) -> str:
    """Return the commands for the first versioned directory that prevents the removal of a path."""
    for root in roots_below(cli, path):
        if not root.is_mirrored and cli.client.stat(root.path).file_count:
            quoted, has_locks = shell_quote(root.path), root.settings.has_locks
            bypass = " --bypass-governance" if has_locks else ""
            move = f"; to keep its locked versions instead, run `dfs mv {quoted} NEW_PATH`" if has_locks else ""
            return (
                f". To do both, run `dfs find {quoted} -mindepth 1 -delete && dfs versions rm{bypass} {quoted}`{move}"
            )
    return ""


def _removal(operand: Operand, reply: DeleteReply) -> dict[str, Any]:
    return {
        "path": operand.path,
        "type": reply.kind.name.lower(),
        **output.fields(reply, "file_count size"),
        "trash_id": reply.trash_id or None,
        "expires": output.utc_time(reply.expires_ms) if reply.expires_ms else None,
        "expires_ms": reply.expires_ms or None,
    }


def _versioned_directory(cli: Cli, path: str) -> VersioningStatus | None:
    with contextlib.suppress(DfsError):  # the deletion itself succeeded, so do not fail the command
        return cli.client.versioning.effective(path)
    return None


def _removal_text(
    operand: Operand, reply: DeleteReply, grace: str, root_at: Callable[[str], VersioningStatus | None]
) -> str:
    if reply.kind is Kind.FILE and not reply.file_count and not reply.trash_id:
        return f"removed {operand.shown}: not in the trash, because the file has other hard links"
    what, size = operand.shown, output.size_text(reply.size)
    if reply.kind is Kind.DIRECTORY:
        what += f" ({output.count_text(reply.file_count, 'file')}, {size})"
    if not reply.expires_ms and (root := root_at(path_rules.parent(operand.path))):
        kept = "versioning keeps the data" if keeps_versions(root) else "earlier versions may remain"
        return f"removed {what}: not in the trash, but {kept}; see `dfs versions ls` and `dfs versions rm`"
    if not reply.expires_ms:
        return f"removed {what}: {size} released{grace}"
    return f"removed {what}: in the trash until {output.local_time(reply.expires_ms)}, see `dfs undelete`"


@command("cp")
@click.argument("paths", nargs=-1, required=True, type=REMOTE, metavar="SOURCE... TARGET")
@click.option("-r", "-R", "--recursive", is_flag=True, help="Copy directories recursively.")
@click.option("-p", "--preserve", is_flag=True, help="Keep modification times, groups, ACLs and hard links.")
@click.option("-a", "--archive", is_flag=True, help="Make an exact copy; the same as -r -p.")
@click.option("-f", "--force", is_flag=True, help="Replace existing files.")
@click.option(
    "-T",
    "--no-target-directory",
    "exact",
    is_flag=True,
    help="Treat TARGET as the final name, not a directory to copy into.",
)
@click.option("-i", "--interactive", "asks", is_flag=True, help="Prompt before replacing a file.")
@click.option("-v", "--verbose", is_flag=True, help="Print each path copied.")
@pass_cli
def cp_command(
    cli: Cli,
    paths: tuple[str, ...],
    recursive: bool,
    preserve: bool,
    archive: bool,
    force: bool,
    exact: bool,
    asks: bool,
    verbose: bool,
) -> None:
    """Copy SOURCE... to TARGET within the cluster.

    No data is transferred: a copy shares the chunks of its source. If TARGET is an existing directory, the sources are
    copied into it. With -a or -p, hard links are kept within each source, but not between sources.
    """
    recursive, preserve = recursive or archive, preserve or archive

    def copy(source: Operand, target: str) -> bool:
        if source.typed.rstrip("/").endswith("/.") and target != cli.resolve(paths[-1]):
            problem = f"cannot merge {source.typed!r} into the existing directory {paths[-1]!r}"
            raise LocalError(f"{problem}; copy it to a new name")
        if recursive and (force or asks) and is_link_to(cli.client, source.path, target):
            raise LocalError(f"{source.typed!r} and {target!r} are the same file; nothing was copied")
        try:
            made = cli.client.copy(source.path, target, recursive=recursive, overwrite=force or asks, preserve=preserve)
        except AlreadyExists as error:
            if force or asks:
                raise
            raise LocalError(f"{target!r} exists; add -f to replace it") from error
        except IsADirectory as error:
            raise _directory_error(error, source, recursive) from error
        if preserve:
            _warn_of_missing_inheritance(cli, made)
        return True

    _to_target(cli, paths, copy, exact=exact, asks=asks, verbose=verbose)


def _warn_of_missing_inheritance(cli: Cli, copy: FileStatus) -> None:
    """Warn if an exact copy lacks the group or the ACL that gives the users of a shared directory access to it."""
    with contextlib.suppress(DfsError):  # the copy itself succeeded, so do not fail the command
        parent = cli.client.stat(path_rules.parent(copy.path))
        _, gid, acls = inheritance_of(parent).apply(copy.mode, copy.gid, 0)
        missing = ["group"] if gid != copy.gid else []
        access = dict(acls).get(acl.ACCESS)
        if access and acl.with_mode(access, copy.mode) != dict(copy.xattrs).get(acl.ACCESS):
            missing.append("default ACL")
        if missing:
            problem = f"{copy.path!r} does not inherit the {' and the '.join(missing)} of its directory"
            report(cli.command, f"warning: {problem}; to share a copy, use -r without -a or -p")


@command("mv")
@click.argument("paths", nargs=-1, required=True, type=REMOTE, metavar="SOURCE... TARGET")
@click.option("-f", "--force", is_flag=True, help="Replace an existing file (the default).")
@click.option("-n", "--no-clobber", is_flag=True, help="Skip a source if its target exists.")
@click.option(
    "-T",
    "--no-target-directory",
    "exact",
    is_flag=True,
    help="Treat TARGET as the final name, not a directory to move into.",
)
@click.option("-i", "--interactive", "asks", is_flag=True, help="Prompt before replacing a file.")
@click.option("-v", "--verbose", is_flag=True, help="Print each path moved.")
@pass_cli
def mv_command(
    cli: Cli, paths: tuple[str, ...], force: bool, no_clobber: bool, exact: bool, asks: bool, verbose: bool
) -> None:
    """Move or rename SOURCE... to TARGET. Each move is atomic.

    If TARGET is an existing directory, the sources are moved into it. An existing file is replaced; an existing
    directory is never replaced.
    """
    if force and no_clobber:
        raise click.UsageError("-f and -n are mutually exclusive")

    def move(source: Operand, target: str) -> bool:
        try:
            cli.client.rename(source.path, target)
        except AlreadyExists:
            if no_clobber:
                return False
            if is_link_to(cli.client, source.path, target) or are_hard_links(cli.client, source.path, target):
                raise LocalError(f"{source.typed!r} and {target!r} are the same file; nothing was moved") from None
            cli.client.rename(source.path, target, overwrite=True)
        return True

    _to_target(cli, paths, move, exact=exact, asks=asks, verbose=verbose)


def _to_target(
    cli: Cli, typed: tuple[str, ...], act: Callable[[Operand, str], bool], *, exact: bool, asks: bool, verbose: bool
) -> None:
    """Call `act(source, target path)` for each source in `SOURCE... TARGET`; `act` returns False if it skipped."""
    if len(typed) < 2:
        raise click.UsageError("specify at least one source and a target")
    sources = operands(cli, typed[:-1])
    if exact and (len(typed) > 2 or len(sources) > 1):
        raise click.UsageError("-T requires exactly one source and one target")
    target = cli.resolve(typed[-1])
    status = None if exact else _status_or_none(cli, target)
    is_directory = status is not None and status.kind is Kind.DIRECTORY
    if not is_directory and (len(typed) > 2 or len(sources) > 1):
        raise NotADirectory(
            f"target {typed[-1]!r} is not a directory, which multiple sources require; create it with `dfs mkdir`"
        )
    if not is_directory and typed[-1].endswith("/") and status is not None:
        raise NotADirectory(f"target {typed[-1]!r} is a file, not a directory")
    with contextlib.suppress(InvalidName):  # already reported as a failed operand
        _warn_of_local_operand(cli, typed)
    names = NewNames()
    for source in sources:
        with cli.failures.catch():
            if not is_directory and typed[-1].endswith("/") and cli.client.stat(source.path).kind is Kind.FILE:
                raise NotFound(f"target directory {typed[-1]!r} does not exist; create it with `dfs mkdir`")
            if is_directory and source.path == "/":
                raise LocalError("cannot place the root directory inside another directory; use /* for its entries")
            own = path_rules.join(target, path_rules.basename(source.path)) if is_directory else target
            if not names.take(own, source.path):
                continue
            try:
                if not (asks and _is_declined(cli, own)) and act(source, own) and verbose:
                    output.line(f"{source.shown} -> {output.display(own)}")
            except NotFound as error:
                names.free(own)
                if not os.path.lexists(path_rules.to_local(source.typed)) or cli.client.exists(source.path):
                    raise
                raise NotFound(f"{error}; to upload the local file of that name, use `dfs put`") from error


def _warn_of_local_operand(cli: Cli, typed: tuple[str, ...]) -> None:
    """Warn if only one of the source and target has a `dfs:` prefix: the user probably thinks the other is local."""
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
    report(cli.command, f"warning: {where}; to {action}, use `{' '.join(words)}`")


def _is_directory(cli: Cli, path: str) -> bool:
    return cli.client.exists(path) and cli.client.stat(path).kind is Kind.DIRECTORY


def _is_declined(cli: Cli, target: str) -> bool:
    """Prompt if `target` is an existing file; return True if the user declines to replace it."""
    status = _status_or_none(cli, target)
    return status is not None and status.kind is Kind.FILE and not confirm(f"replace {output.display(target)}?")


def _status_or_none(cli: Cli, path: str) -> FileStatus | None:
    try:
        return cli.client.stat(path)
    except NotFound:
        return None
