"""The verbs `chmod`, `chown` and `chgrp`: modes as coreutils read them, owners by name or number."""

from __future__ import annotations

import re
import stat
from collections.abc import Callable, Iterator
from typing import Final

import click

from dfs.cli.context import Cli
from dfs.cli.group import pass_cli, verb
from dfs.cli.operands import REMOTE, operands
from dfs.cli.owners import group_number, user_number
from dfs.client.parallel import Cancellation, in_order
from dfs.errors import DfsError
from dfs.net.parts import FileStatus, Kind, NewAttributes

AT_ONCE: Final = 16  # changes of a tree that are under way
_OCTAL: Final = re.compile(r"[0-7]{1,5}")
_CLAUSE: Final = re.compile(r"([ugoa]*)((?:[-+=](?:[rwxXst]+|[ugo]|))+)")
_STEP: Final = re.compile(r"([-+=])([rwxXstugo]*)")
_SHIFTS: Final = {"u": 6, "g": 3, "o": 0}
_BITS: Final = {"r": 0o444, "w": 0o222, "x": 0o111, "X": 0o111, "s": 0o6000, "t": 0o1000}
_AFFECTED: Final = {"u": 0o4700, "g": 0o2070, "o": 0o1007}
_ALL: Final = 0o7777
Change = Callable[[FileStatus], NewAttributes | None]


class Mode(click.ParamType):  # type: ignore[type-arg]
    """A mode as it is typed, checked."""

    name = "mode"

    def convert(self, value: str, param: click.Parameter | None, ctx: click.Context | None) -> str:
        if not _OCTAL.fullmatch(value) and not all(_CLAUSE.fullmatch(clause) for clause in value.split(",")):
            self.fail(f"{value!r} is no mode; write 644, u+x, go-w, a=rX", param, ctx)
        return value


def changed_mode(text: str, mode: int, umask: int) -> int:
    """Return the permissions that a typed mode makes of `mode` (as st_mode), as chmod(1) does.

    A directory keeps its set-ID bits unless they are named, or there are five digits. A clause that names nobody is for
    all, but for the bits of `umask`.
    """
    set_ids = stat.S_ISUID | stat.S_ISGID if stat.S_ISDIR(mode) else 0
    if _OCTAL.fullmatch(text):
        value = int(text, 8)
        return value | (mode & set_ids if len(text) < 5 else 0)
    is_directory, mode = bool(set_ids), mode & _ALL
    for clause in text.split(","):
        match = _CLAUSE.fullmatch(clause)
        assert match is not None, "it was checked when it was typed"
        affected = _ALL if "a" in match[1] else sum({_AFFECTED[person] for person in match[1]})
        for operator, letters in _STEP.findall(match[2]):
            value = _meant(letters, mode, is_directory=is_directory)
            kept = set_ids & ~(value & (affected or _ALL))
            value &= (affected or ~umask) & ~kept
            if operator == "+":
                mode |= value
            elif operator == "-":
                mode &= ~value
            else:
                mode = mode & ((~affected if affected else 0) | kept) | value
    return mode


def _meant(letters: str, mode: int, *, is_directory: bool) -> int:
    """Return the bits that letters stand for, for everybody."""
    value = 0
    for letter in letters:
        if letter in _SHIFTS:
            value |= (mode >> _SHIFTS[letter] & 0o7) * 0o111
        elif letter != "X" or is_directory or mode & 0o111:
            value |= _BITS[letter]
    return value


@verb("chmod")
@click.argument("mode", type=Mode())
@click.argument("paths", nargs=-1, required=True, type=REMOTE)
@click.option("-R", "--recursive", is_flag=True, help="All that is below, too; symbolic links stay as they are.")
@pass_cli
def chmod_verb(cli: Cli, mode: str, paths: tuple[str, ...], recursive: bool) -> None:
    """Set the permissions of PATHS: MODE is octal (755) or symbolic (u+x, go-w, a=rX).

    They are kept and shown. They refuse nobody anything.
    """
    umask = current_umask()

    def change(status: FileStatus) -> NewAttributes | None:
        return None if stat.S_ISLNK(status.mode) else NewAttributes(mode=changed_mode(mode, status.mode, umask))

    _change(cli, paths, change, recursive=recursive)


@verb("chown")
@click.argument("owner", metavar="OWNER[:GROUP]")
@click.argument("paths", nargs=-1, required=True, type=REMOTE)
@click.option("-R", "--recursive", is_flag=True, help="All that is below, too.")
@click.option("-h", "--no-dereference", "is_itself", is_flag=True, help="Symbolic links, not what they name.")
@pass_cli
def chown_verb(cli: Cli, owner: str, paths: tuple[str, ...], recursive: bool, is_itself: bool) -> None:
    """Set the owner of PATHS, and with `:GROUP` their group; `OWNER:` takes the owner's own group.

    Names are those of this machine; the cluster keeps numbers.
    """
    user, colon, group = owner.partition(":")
    uid, own_gid = user_number(user) if user else (None, None)
    gid = group_number(group) if group else own_gid if colon else None
    _change(cli, paths, lambda _: NewAttributes(uid=uid, gid=gid), recursive=recursive, is_itself=is_itself)


@verb("chgrp")
@click.argument("group")
@click.argument("paths", nargs=-1, required=True, type=REMOTE)
@click.option("-R", "--recursive", is_flag=True, help="All that is below, too.")
@click.option("-h", "--no-dereference", "is_itself", is_flag=True, help="Symbolic links, not what they name.")
@pass_cli
def chgrp_verb(cli: Cli, group: str, paths: tuple[str, ...], recursive: bool, is_itself: bool) -> None:
    """Set the group of PATHS, by its name on this machine or its number."""
    gid = group_number(group)
    _change(cli, paths, lambda _: NewAttributes(gid=gid), recursive=recursive, is_itself=is_itself)


def current_umask() -> int:
    import os

    umask = os.umask(0o022)
    os.umask(umask)
    return umask


def _change(cli: Cli, paths: tuple[str, ...], change: Change, *, recursive: bool, is_itself: bool = False) -> None:
    """Give each path, and with `recursive` all below it, what `change` makes of its status."""
    failures = cli.failures()
    client = cli.client

    def found() -> Iterator[tuple[str, FileStatus, bool]]:
        for operand in operands(cli, paths, failures):
            with failures.catch():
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

    for shown, error in in_order(apply, found(), Cancellation(), workers=AT_ONCE, window=2 * AT_ONCE):
        if error is not None:
            failures.add(error, shown)
    failures.finish()
