"""The `chmod`, `chown` and `chgrp` commands, with the mode and owner syntax of coreutils."""

import re
import stat
from collections.abc import Callable, Iterator
from typing import Final

import click

from dfs.cli.context import Cli
from dfs.cli.group import command, pass_cli
from dfs.cli.operands import REMOTE, operands
from dfs.cli.owners import group_number, user_number
from dfs.client.parallel import Cancellation, in_order
from dfs.errors import DfsError
from dfs.net.parts import FileStatus, Kind, NewAttributes
from dfs.system.users import current_umask

CONCURRENCY: Final = 16  # concurrent requests during a recursive change
_OCTAL: Final = re.compile(r"[0-7]{1,5}")
_CLAUSE: Final = re.compile(r"([ugoa]*)((?:[-+=](?:[rwxXst]+|[ugo]|))+)")
_STEP: Final = re.compile(r"([-+=])([rwxXstugo]*)")
_SHIFTS: Final = {"u": 6, "g": 3, "o": 0}
_BITS: Final = {"r": 0o444, "w": 0o222, "x": 0o111, "X": 0o111, "s": 0o6000, "t": 0o1000}
_AFFECTED: Final = {"u": 0o4700, "g": 0o2070, "o": 0o1007}
_ALL: Final = 0o7777
Change = Callable[[FileStatus], NewAttributes | None]


class Mode(click.ParamType):  # type: ignore[type-arg]
    """An octal or symbolic mode, validated but not yet applied."""

    name = "mode"

    def convert(self, value: str, param: click.Parameter | None, ctx: click.Context | None) -> str:
        if not _OCTAL.fullmatch(value) and not all(_CLAUSE.fullmatch(clause) for clause in value.split(",")):
            self.fail(f"invalid mode {value!r}; examples: 644, u+x, go-w, a=rX", param, ctx)
        return value


def changed_mode(text: str, mode: int, umask: int) -> int:
    """Apply the mode expression `text` to the st_mode value `mode`, as chmod(1) does; return the permission bits.

    A directory keeps its set-ID bits unless the expression names them or has five digits. A clause without u, g, o or a
    applies to all, except for the bits in `umask`.
    """
    set_ids = stat.S_ISUID | stat.S_ISGID if stat.S_ISDIR(mode) else 0
    if _OCTAL.fullmatch(text):
        value = int(text, 8)
        return value | (mode & set_ids if len(text) < 5 else 0)
    is_directory, mode = bool(set_ids), mode & _ALL
    for clause in text.split(","):
        match = _CLAUSE.fullmatch(clause)
        assert match is not None, "Mode.convert validated the clause"
        affected = _ALL if "a" in match[1] else sum({_AFFECTED[person] for person in match[1]})
        for operator, letters in _STEP.findall(match[2]):
            value = _permission_bits(letters, mode, is_directory=is_directory)
            kept = set_ids & ~(value & (affected or _ALL))
            value &= (affected or ~umask) & ~kept
            if operator == "+":
                mode |= value
            elif operator == "-":
                mode &= ~value
            else:
                mode = mode & ((~affected if affected else 0) | kept) | value
    return mode


def _permission_bits(letters: str, mode: int, *, is_directory: bool) -> int:
    """Return the bits that permission letters denote, for user, group and others alike."""
    value = 0
    for letter in letters:
        if letter in _SHIFTS:
            value |= (mode >> _SHIFTS[letter] & 0o7) * 0o111
        elif letter != "X" or is_directory or mode & 0o111:
            value |= _BITS[letter]
    return value


@command("chmod")
@click.argument("mode", type=Mode())
@click.argument("paths", nargs=-1, required=True, type=REMOTE)
@click.option("-R", "--recursive", is_flag=True, help="Change directories recursively, skipping symbolic links.")
@pass_cli
def chmod_command(cli: Cli, mode: str, paths: tuple[str, ...], recursive: bool) -> None:
    """Set the permissions of PATHS. MODE is octal (755) or symbolic (u+x, go-w, a=rX).

    The masters store permissions but do not enforce them. On a mount, the kernel enforces them.
    """
    umask = current_umask()

    def change(status: FileStatus) -> NewAttributes | None:
        return None if stat.S_ISLNK(status.mode) else NewAttributes(mode=changed_mode(mode, status.mode, umask))

    _change(cli, paths, change, recursive=recursive)


@command("chown")
@click.argument("owner", metavar="OWNER[:GROUP]")
@click.argument("paths", nargs=-1, required=True, type=REMOTE)
@click.option("-R", "--recursive", is_flag=True, help="Change directories recursively.")
@click.option(
    "-h", "--no-dereference", "is_itself", is_flag=True, help="Change symbolic links instead of their targets."
)
@pass_cli
def chown_command(cli: Cli, owner: str, paths: tuple[str, ...], recursive: bool, is_itself: bool) -> None:
    """Set the owner, and optionally the group, of PATHS.

    `OWNER:` selects the owner's login group. Names are resolved on this machine; the cluster stores numeric IDs.
    """
    user, colon, group = owner.partition(":")
    uid, own_gid = user_number(user) if user else (None, None)
    gid = group_number(group) if group else own_gid if colon else None
    _change(cli, paths, lambda _: NewAttributes(uid=uid, gid=gid), recursive=recursive, is_itself=is_itself)


@command("chgrp")
@click.argument("group")
@click.argument("paths", nargs=-1, required=True, type=REMOTE)
@click.option("-R", "--recursive", is_flag=True, help="Change directories recursively.")
@click.option(
    "-h", "--no-dereference", "is_itself", is_flag=True, help="Change symbolic links instead of their targets."
)
@pass_cli
def chgrp_command(cli: Cli, group: str, paths: tuple[str, ...], recursive: bool, is_itself: bool) -> None:
    """Set the group of PATHS. GROUP is a group name on this machine or a numeric ID."""
    gid = group_number(group)
    _change(cli, paths, lambda _: NewAttributes(gid=gid), recursive=recursive, is_itself=is_itself)


def _change(cli: Cli, paths: tuple[str, ...], change: Change, *, recursive: bool, is_itself: bool = False) -> None:
    """Set the attributes returned by `change(status)` on each path and, if `recursive`, on its descendants."""
    client = cli.client

    def found() -> Iterator[tuple[str, FileStatus, bool]]:
        for operand in operands(cli, paths):
            with cli.failures.catch():
                status = client.lstat(operand.path) if is_itself else client.stat(operand.path)
                yield operand.shown, status, is_itself
                if recursive and status.kind is Kind.DIRECTORY:
                    for path, below in client.walk(operand.path):
                        yield path, below, True

    def apply(item: tuple[str, FileStatus, bool]) -> tuple[str, DfsError | None]:
        shown, status, of_link = item
        new = change(status)
        try:
            if new is not None:
                client.set_attributes(status.path, new, follow_symlinks=not of_link)
        except DfsError as error:
            return shown, error
        return shown, None

    for shown, error in in_order(apply, found(), Cancellation(), workers=CONCURRENCY, window=2 * CONCURRENCY):
        if error is not None:
            cli.failures.add(error, shown)
