"""Translation between the numeric user and group IDs that the cluster stores and the names on this machine."""

from __future__ import annotations

import grp
import pwd
from functools import lru_cache

import click

NAMES_MAX = 4096  # cache size; lookups in a directory service can be slow


def user_number(text: str) -> tuple[int, int | None]:
    """Return the uid and login gid of a user; the gid is None if `text` is a numeric ID."""
    try:
        found = pwd.getpwnam(text)
    except KeyError:
        if not text.isdecimal():
            raise click.BadParameter(f"unknown user {text!r} on this machine; use a numeric ID") from None
        return int(text), None
    return found.pw_uid, found.pw_gid


def group_number(text: str) -> int:
    try:
        return grp.getgrnam(text).gr_gid
    except KeyError:
        if not text.isdecimal():
            raise click.BadParameter(f"unknown group {text!r} on this machine; use a numeric ID") from None
        return int(text)


@lru_cache(maxsize=NAMES_MAX)
def user_name(uid: int) -> str:
    """Return the user name for `uid`, or the number if this machine has no such user."""
    try:
        return pwd.getpwuid(uid).pw_name
    except (KeyError, OverflowError):
        return str(uid)


@lru_cache(maxsize=NAMES_MAX)
def group_name(gid: int) -> str:
    try:
        return grp.getgrgid(gid).gr_name
    except (KeyError, OverflowError):
        return str(gid)
