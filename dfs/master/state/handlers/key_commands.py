"""Command handlers that create, rotate and revoke access keys.

Each handler validates first and then modifies the state, so a handler that raises `DfsError` has changed nothing.
"""

import stat
from typing import Final

from msgspec.structs import replace

from dfs.errors import AlreadyExists, InvalidArgument, LimitExceeded, NotADirectory, NotFound
from dfs.master.state.clients.keys import FIRST_GENERATION
from dfs.master.state.handlers.tree_commands import make_directory
from dfs.master.state.levels import LEVEL_ENABLED_KEYS, LEVEL_VERSIONS
from dfs.master.state.operations.declarations import Change, mutation
from dfs.master.state.operations.lookups import follow
from dfs.master.state.operations.rights import NODE_ONLY
from dfs.master.state.parts import TIME_MAX_MS, StateParts
from dfs.master.state.tree.nodes import File
from dfs.net import messages as m
from dfs.net.attributes import changed, creator_of
from dfs.net.parts import NewAttributes
from dfs.net.security.access_key import GENERATION_MAX, KEY_ID_SIZE, SECRET_NUMBER_MAX, check_key_name
from dfs.paths import shown
from dfs.rules.feature_level import LEVEL_DIRECTORY_OWNERS

_ALL_RIGHTS: Final = sum(m.KeyRights)


@mutation(
    m.CreateKey,
    paths={"path": follow()},
    rights=NODE_ONLY,
    seals=False,
    changes={"path": Change.ENTRY},
    shares=(),
    new_chunks=None,
    versions={},
    is_user_change=True,
)
def create_key(parts: StateParts, command: m.CreateKey) -> m.KeyReply:
    """Add a key, and create its directory if it is missing."""
    check_key_name(command.name)
    if len(command.key_id) != KEY_ID_SIZE or not any(command.key_id) or parts.keys.get(command.key_id):
        raise InvalidArgument(f"the ID of a new access key must be {KEY_ID_SIZE} random bytes")
    if command.rights & m.KeyRights.GOVERN and parts.level < LEVEL_VERSIONS:
        raise InvalidArgument(f"the govern right needs feature level {LEVEL_VERSIONS}; run `dfs admin finish-upgrade`")
    if not 0 < command.rights <= _ALL_RIGHTS:
        raise InvalidArgument("an access key needs one or more of the rights read, list, append and write")
    _check_validity(parts, command.secret_number, command.expires_ms)
    creator_of(NewAttributes(creator=command.owner or command.creator))  # validates the IDs
    if parts.keys.has_name(command.name):
        raise AlreadyExists(
            f"access key {command.name!r} already exists; `dfs key rotate` replaces its secret, and `dfs key revoke` "
            "frees its name"
        )
    parts.keys.require_room()
    if isinstance(parts.namespace.locate(command.path, parents=True, with_aliases=False).node, File):
        raise NotADirectory(f"{shown(command.path)} is a file; an access key needs a directory")
    _make_key_directory(parts, command)
    key = m.KeyRecord(
        command.key_id,
        command.name,
        command.path,
        command.rights | (m.KeyRights.APPEND.value if command.rights & m.KeyRights.WRITE else 0),
        FIRST_GENERATION,
        command.secret_number,
        m.KeyState.ACTIVE,
        parts.calendar_ms,
        parts.calendar_ms,
        command.expires_ms,
        command.owner,
    )
    return _store(parts, key)


def _make_key_directory(parts: StateParts, command: m.CreateKey) -> None:
    """Create a missing directory. With an owner, it is private, and its new parents stay the creator's."""
    is_missing = parts.namespace.look(command.path, parents=True).node is None
    home_owner = command.owner if is_missing and parts.level >= LEVEL_DIRECTORY_OWNERS else None
    creator = command.creator if home_owner else command.owner or command.creator
    make_directory(parts, m.MakeDirectory(command.call, command.path, True, NewAttributes(creator=creator)))
    if home_owner:
        home = parts.namespace.force(command.path).node
        assert home is not None, "the directory was created"
        setgid = home.attributes.mode & stat.S_ISGID
        uid, gid = home_owner
        home.attributes = changed(home.attributes, NewAttributes(0o700 | setgid, uid, None if setgid else gid))


@mutation(
    m.RotateKey,
    paths={},
    rights=NODE_ONLY,
    seals=True,  # existing logs take a `name` that starts with a slash for a path
    changes={},
    shares=(),
    new_chunks=None,
    versions={},
    is_user_change=True,
)
def rotate_key(parts: StateParts, command: m.RotateKey) -> m.KeyReply:
    """Move a key to a new generation.

    A disabled key comes from an older copy of the state, so its next generations may have been issued and leaked since.
    It skips them by continuing at the state clock in seconds. So does any key that may have been enabled since.
    """
    key = parts.keys.named(command.name)
    expires_ms = key.expires_ms if command.expires_ms is None else command.expires_ms
    if command.expires_ms is None and 0 < expires_ms <= parts.calendar_ms:
        raise InvalidArgument(f"access key {key.name!r} has expired; rotate it with a new expiry time (--expires)")
    _check_validity(parts, command.secret_number, expires_ms)
    may_be_old = key.state is m.KeyState.DISABLED or (parts.level >= LEVEL_ENABLED_KEYS and parts.writers.is_imported)
    generation = max(key.generation + 1, parts.clock_ms // 1000 if may_be_old else 0)
    if generation > GENERATION_MAX:
        raise LimitExceeded(f"access key {key.name!r} cannot be rotated again; revoke it and create a new one")
    key = replace(key, generation=generation, secret_number=command.secret_number, expires_ms=expires_ms)
    return _store(parts, replace(key, state=m.KeyState.ACTIVE, changed_ms=parts.calendar_ms))


@mutation(
    m.EnableKey,
    paths={},
    rights=NODE_ONLY,
    seals=False,
    changes={},
    shares=(),
    new_chunks=None,
    versions={},
    is_user_change=True,
)
def enable_key(parts: StateParts, command: m.EnableKey) -> m.KeyReply:
    key = parts.keys.named(command.name)
    if key.state is not m.KeyState.DISABLED:
        return m.KeyReply(key)
    return _store(parts, replace(key, state=m.KeyState.ACTIVE, changed_ms=parts.calendar_ms))


@mutation(
    m.RevokeKey,
    paths={},
    rights=NODE_ONLY,
    seals=True,  # existing logs take a `name` that starts with a slash for a path
    changes={},
    shares=(),
    new_chunks=None,
    versions={},
    is_user_change=True,
)
def revoke_key(parts: StateParts, command: m.RevokeKey) -> m.KeyReply:
    key = parts.keys.named(command.name)
    if command.key_id not in (b"", key.key_id):
        raise NotFound(f"access key {key.name!r} has another ID")
    parts.sessions.forget_key(key.key_id)
    parts.locks.forget_key(key.key_id)
    parts.delegates.revoke_key(key.key_id, parts.now_us)
    return _store(parts, replace(key, state=m.KeyState.REVOKED, changed_ms=parts.calendar_ms))


def _check_validity(parts: StateParts, secret_number: int, expires_ms: int) -> None:
    if not 0 <= secret_number <= SECRET_NUMBER_MAX:
        raise InvalidArgument(f"the secret number must be between 0 and {SECRET_NUMBER_MAX}, got {secret_number}")
    if expires_ms and not parts.calendar_ms < expires_ms <= TIME_MAX_MS:
        raise InvalidArgument("the expiry time of an access key must be in the future, and not after the year 9999")


def _store(parts: StateParts, key: m.KeyRecord) -> m.KeyReply:
    parts.keys.put(key)
    return m.KeyReply(key)
