"""Translation between the numeric user and group IDs that the cluster stores and the names on this machine."""

from functools import lru_cache

import click

from dfs.system import users

NAMES_MAX = 4096  # cache size; lookups in a directory service can be slow

user_name = lru_cache(maxsize=NAMES_MAX)(users.user_name)
group_name = lru_cache(maxsize=NAMES_MAX)(users.group_name)


def user_number(text: str) -> tuple[int, int | None]:
    """Return the uid and login gid of a user; the gid is None if `text` is a numeric ID."""
    return users.find_user(text) or (_number("user", text), None)


def group_number(text: str) -> int:
    gid = users.find_group(text)
    return _number("group", text) if gid is None else gid


def _number(kind: str, text: str) -> int:
    if not text.isdecimal():
        raise click.BadParameter(f"unknown {kind} {text!r} on this machine; use a numeric ID")
    return int(text)
