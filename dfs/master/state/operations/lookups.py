"""How a path field of a request is resolved: the `paths` property of a declaration."""

from dataclasses import dataclass
from typing import Final


@dataclass(frozen=True, slots=True, kw_only=True)
class Lookup:
    """See `follow`. dfs.master.state.operations.request_paths does the resolution."""

    is_resolved: bool = True
    is_optional: bool = False
    follows: bool = False
    unless: str | None = None
    on_deleted: bool | str = False
    is_shallow: bool | str = False
    skips_sweeps: bool = (
        False  # the reply shows no versions, or the handler awaits the sweeps for the names in its page
    )


LITERAL: Final = Lookup(is_resolved=False)  # the handler gets the path as it was sent; it cannot start at an inode
LITERAL_OR_EMPTY: Final = Lookup(is_resolved=False, is_optional=True)
LISTED: Final = Lookup(follows=True, skips_sweeps=True)
LISTED_LITERAL: Final = Lookup(is_resolved=False, skips_sweeps=True)


def is_set(request: object, option: bool | str) -> bool:
    """Return the value of an option of a `Lookup`, which may name a flag of the request."""
    return getattr(request, option) if isinstance(option, str) else option


def follow(*, unless: str | None = None, on_deleted: bool | str = False, is_shallow: bool | str = False) -> Lookup:
    """Resolve a leading inode and all symbolic links. A string names a flag of the request that decides an option.

    - `unless`: a link in the last component is not followed if this flag is set.
    - `on_deleted`: the path may name a deleted file by its inode. Otherwise, it needs a live name.
    - `is_shallow`: the request does not look below the path's entries, so a restore or a directory delegation
      further down does not delay it.
    """
    return Lookup(follows=True, unless=unless, on_deleted=on_deleted, is_shallow=is_shallow)


def no_follow(*, is_shallow: bool = False) -> Lookup:
    """Like `follow`, but a symbolic link in the last component stands for itself."""
    return Lookup(is_shallow=is_shallow)
