"""What an access key needs for a request: the `rights` property of a declaration.

dfs.master.state.access.authorization enforces it. docs/reference/access.md lists the rules for users.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, Final, NamedTuple

from dfs.errors import AccessDenied
from dfs.master.state.parts import StateParts
from dfs.net import messages as m
from dfs.rules.upload_names import UPLOADS

ANY: Final = 0  # every key has at least one right
READ, LIST, APPEND, WRITE, GOVERN = (right.value for right in m.KeyRights)


class Attempt(NamedTuple):
    """A key's resolved request, and a path on which the key has only the lesser rights of a `Need`."""

    parts: StateParts
    key: m.KeyRecord
    request: Any
    path: str


type Effect = Callable[[Attempt], bool]  # see dfs.master.state.operations.effects
type Confine = Callable[[StateParts, m.KeyRecord, Any], Any]  # see dfs.master.state.operations.identities


class Need(NamedTuple):
    """The rights that a request needs on a path. None is any of the key's directories.

    `is_entry` means that the request adds, removes or replaces the entry, for which its own grant is not enough.
    `lesser` are the rights that suffice instead `when` the request has a harmless effect.
    `origin` is a path whose entry gets this path as a name. The key must gain no right on the entry by that.
    """

    rights: int
    path: str | None = None
    is_entry: bool = False
    lesser: int | None = None
    when: Effect | None = None
    origin: str | None = None


@dataclass(frozen=True, slots=True)
class Rights:
    """The conditions under which an access key may make a type of request."""

    needs: Callable[[Any], Sequence[Need]]  # must cover every path of the request
    confine: Confine | None = None  # replaces or checks the lock holders, inodes, owners and key IDs in the request
    node_only_flag: str | None = None  # a flag that needs the cluster secret, because its effect is cluster-wide
    needs_directory: bool = True  # the request is denied if none of the key's directories exists
    # For a read that an ancestor answers (dfs.master.state.access.outline): whether it looks into subdirectories.
    on_ancestors: Callable[[Any], bool] | None = None


NODE_ONLY: Final = None  # the request needs the cluster secret
EVERY_KEY: Final = Rights(lambda _: (Need(ANY),), needs_directory=False)


def on_root(rights: int, *, confine: Confine | None = None) -> Rights:
    """Require rights in any of the key's directories, for a request that names no path."""
    return Rights(lambda _: (Need(rights),), confine)


def on_path(
    rights: int, *, is_entry: bool = False, confine: Confine | None = None, node_only_flag: str | None = None
) -> Rights:
    """Require rights on the `path` of the request."""
    return Rights(lambda request: (Need(rights, request.path, is_entry),), confine, node_only_flag)


def to_read_tree(rights: int) -> Rights:
    """Require rights for a recursive read of `path`. If that is an ancestor, every grant below must have them."""
    return Rights(lambda request: (Need(rights, request.path),), on_ancestors=lambda _: True)


def write_or_append(when: Effect) -> Rights:
    """Require the write right on the `path` of the request, or the append right `when` the request only adds."""
    return Rights(lambda request: (Need(WRITE, request.path, lesser=APPEND, when=when),))


def need_to_put(path: str, is_replacing: bool, when: Effect) -> Need:
    """Return the need to create an entry. Replacing one needs the write right, except `when` nothing is lost."""
    return Need(WRITE, path, lesser=APPEND, when=when) if is_replacing else Need(APPEND, path)


def need_unless_upload(rights: int, path: str, when: Effect, *, is_entry: bool = False) -> Need:
    """Return a need for which the append right suffices `when` the path is in one of the key's multipart uploads."""
    return Need(rights, path, is_entry, APPEND, when) if UPLOADS in path else Need(rights, path, is_entry)


def needs_to_move(request: m.Rename | m.Exchange) -> Sequence[Need]:
    source = Need(WRITE, request.source, is_entry=True, origin=request.target if type(request) is m.Exchange else None)
    return source, Need(WRITE, request.target, is_entry=True, origin=request.source)


def needs_to_lock(request: m.LockFile | m.GetLock) -> Sequence[Need]:
    return (Need(APPEND if request.lock.is_exclusive else READ),)


def needs_secret(key: m.KeyRecord, what: str) -> AccessDenied:
    return AccessDenied(f"{what} requires the cluster secret; access key {key.name!r} cannot do this")
