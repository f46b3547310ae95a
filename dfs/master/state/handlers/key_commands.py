"""Command handlers that create, rotate and revoke access keys, change their grants, and end share links.

Each handler validates first and then modifies the state, so a handler that raises `DfsError` has changed nothing.
"""

import stat
from typing import Final

from msgspec.structs import replace

from dfs.errors import AlreadyExists, InvalidArgument, LimitExceeded, NotADirectory, NotFound
from dfs.master.state.clients.ended_links import EndedLink
from dfs.master.state.clients.keys import FIRST_GENERATION
from dfs.master.state.handlers.tree_commands import make_directory
from dfs.master.state.levels import LEVEL_ENABLED_KEYS, LEVEL_VERSIONS
from dfs.master.state.operations.declarations import Change, mutation
from dfs.master.state.operations.identities import own_link
from dfs.master.state.operations.lookups import LITERAL, follow
from dfs.master.state.operations.rights import ANY, APPEND, LIST, NODE_ONLY, READ, WRITE, Need, Rights
from dfs.master.state.parts import TIME_MAX_MS, StateParts
from dfs.master.state.queries.confinement import Reach
from dfs.master.state.tree.nodes import File
from dfs.net import messages as m
from dfs.net.attributes import changed, creator_of
from dfs.net.grants import GRANT_PATHS_SIZE_MAX, GRANTS_MAX, GROUPS_MAX, KeyGrant
from dfs.net.lock_ranges import SNAPSHOT_INODES
from dfs.net.parts import NewAttributes
from dfs.net.security.access_key import GENERATION_MAX, KEY_ID_SIZE, SECRET_NUMBER_MAX, check_key_name
from dfs.paths import shown
from dfs.rules.feature_level import LEVEL_DIRECTORY_OWNERS, LEVEL_ENDED_LINKS, LEVEL_GRANTS
from dfs.rules.ids import ID_SIZE

OWN_LINKS: Final = Rights(lambda _: [Need(ANY)], confine=own_link, needs_directory=False)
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
    rights = _checked_rights(command.rights)
    _check_validity(parts, command.secret_number, command.expires_ms)
    creator_of(NewAttributes(creator=command.owner or command.creator))  # validates the IDs
    if parts.keys.has_name(command.name):
        raise AlreadyExists(
            f"access key {command.name!r} already exists; `dfs key rotate` replaces its secret, and `dfs key revoke` "
            "frees its name"
        )
    parts.keys.require_room()
    _make_key_directory(parts, command, command.owner)
    key = m.KeyRecord(
        command.key_id,
        command.name,
        command.path,
        rights,
        FIRST_GENERATION,
        command.secret_number,
        m.KeyState.ACTIVE,
        parts.calendar_ms,
        parts.calendar_ms,
        command.expires_ms,
        command.owner,
    )
    return _store(parts, key)


def _checked_rights(rights: int) -> int:
    if not 0 < rights <= _ALL_RIGHTS:
        raise InvalidArgument("an access key needs one or more of the rights read, list, append and write")
    return rights | (APPEND if rights & WRITE else 0)


def _make_key_directory(
    parts: StateParts, command: m.CreateKey | m.SetGrant, owner: tuple[int, int] | None, group: int | None = None
) -> None:
    """Create a missing directory. It is shared by its `group`, or else private to an `owner` who may write in it.

    Nobody else becomes its owner, because a mount with the cluster secret lets the owner do anything there.
    """
    node = parts.namespace.locate(command.path, parents=True, with_aliases=False).node
    if isinstance(node, File):
        raise NotADirectory(f"{shown(command.path)} is a file; an access key needs a directory")
    is_new = node is None and parts.level >= LEVEL_DIRECTORY_OWNERS
    creator = command.creator if is_new else owner or command.creator
    make_directory(parts, m.MakeDirectory(command.call, command.path, True, NewAttributes(creator=creator)))
    if not is_new:
        return
    made = parts.namespace.force(command.path).node
    assert made is not None, "the directory was created"
    setgid = made.attributes.mode & stat.S_ISGID
    if group is not None:
        made.attributes = changed(made.attributes, NewAttributes(0o2770, gid=group))
    elif owner is not None and command.rights & (APPEND | WRITE):
        uid, gid = owner
        made.attributes = changed(made.attributes, NewAttributes(0o700 | setgid, uid, None if setgid else gid))


@mutation(
    m.SetGrant,
    since=LEVEL_GRANTS,
    paths={"path": follow()},
    rights=NODE_ONLY,
    seals=False,
    changes={"path": Change.ENTRY},
    shares=(),
    new_chunks=None,
    versions={},
    batch="at most GROUPS_MAX groups",
    is_user_change=True,
)
def set_grant(parts: StateParts, command: m.SetGrant) -> m.KeyReply:
    key, path = parts.keys.named(command.name), command.path
    grant = KeyGrant(path, _checked_rights(command.rights), _groups(parts, key, command))
    grants = [*({it.path: it for it in key.grants} | {path: grant}).values()]
    if len(grants) > GRANTS_MAX or sum(len(it.path) for it in grants) > GRANT_PATHS_SIZE_MAX:
        raise LimitExceeded(
            f"an access key can have {GRANTS_MAX} grants, with {GRANT_PATHS_SIZE_MAX} characters in their paths; "
            "grant a directory that contains several of them"
        )
    creator_of(NewAttributes(creator=command.creator))  # validates the IDs
    _make_key_directory(parts, command, key.owner, next(iter(grant.groups), None))
    return _store_grants(parts, key, grants)


def _groups(parts: StateParts, key: m.KeyRecord, command: m.SetGrant) -> tuple[int, ...]:
    if command.groups is not None:
        if len(command.groups) > GROUPS_MAX:
            raise LimitExceeded(f"a grant can have {GROUPS_MAX} groups, got {len(command.groups)}")
        for gid in command.groups:
            creator_of(NewAttributes(creator=(0, gid)))  # validates the ID
        return tuple(dict.fromkeys(command.groups))
    if (known := key.grants.get(command.path)) is not None:
        return known.groups
    node = parts.namespace.look(command.path, parents=True).node
    return (node.attributes.gid,) if node is not None and node.attributes.mode & stat.S_ISGID else ()


@mutation(
    m.RemoveGrant,
    since=LEVEL_GRANTS,
    paths={"path": LITERAL},
    rights=NODE_ONLY,
    seals=False,
    changes={},
    shares=(),
    new_chunks=None,
    versions={},
    is_user_change=True,
)
def remove_grant(parts: StateParts, command: m.RemoveGrant) -> m.KeyReply:
    key = parts.keys.named(command.name)
    if key.grants.get(command.path) is None:
        raise NotFound(f"access key {key.name!r} has no grant for {shown(command.path)}; `dfs key ls` lists its grants")
    if len(key.grants) == 1:
        raise InvalidArgument(f"this is the only grant of access key {key.name!r}; end the key with `dfs key revoke`")
    return _store_grants(parts, key, [grant for grant in key.grants if grant.path != command.path])


def _store_grants(parts: StateParts, old: m.KeyRecord, grants: list[KeyGrant]) -> m.KeyReply:
    key = replace(old, root=grants[0].path, rights=grants[0].rights, granted=tuple(grants))
    if any(grant.rights & ~key.grants.rights_at(grant.path) for grant in old.grants):
        _release_unreachable(parts, key)
        key = replace(key, reductions=key.reductions + 1)
    return _store(parts, replace(key, changed_ms=parts.calendar_ms))


def _release_unreachable(parts: StateParts, key: m.KeyRecord) -> None:
    """End the locks and delegations that a key could no longer take. Their holders are fenced, and keep the others."""
    reach = Reach(parts, key.grants)
    for holder in [holder for holder, _ in parts.locks.holders() if holder[:-ID_SIZE] == key.key_id]:
        needed = {(file, APPEND if lock.is_exclusive else READ) for file, lock in parts.locks.held_by(holder)}
        lost = {file for file, rights in needed if reach.path_of(file.inode, rights) is None}
        for file in sorted(file for file in lost if file.inode < SNAPSHOT_INODES):  # the others have no known place
            parts.locks.evict(file, holder, keeps_lease=True)
    for delegate in parts.delegates.values():
        held = map(reach.rights_at, delegate.directories if delegate.id[:-ID_SIZE] == key.key_id else ())
        if any((READ | LIST | WRITE) & ~rights for rights in held):
            parts.delegates.revoke(delegate, parts.now_us)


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
    parts.ended_links.pop(key.key_id, None)  # all its links end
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
    parts.ended_links.pop(key.key_id, None)
    parts.delegates.revoke_key(key.key_id, parts.now_us)
    return _store(parts, replace(key, state=m.KeyState.REVOKED, changed_ms=parts.calendar_ms))


@mutation(
    m.EndShareLink,
    since=LEVEL_ENDED_LINKS,
    paths={},
    rights=OWN_LINKS,
    seals=False,
    changes={},
    shares=(),
    new_chunks=None,
    versions={},
    is_user_change=True,
)
def end_share_link(parts: StateParts, command: m.EndShareLink) -> m.Done:
    if len(command.link_id) != ID_SIZE or (command.key_id and parts.keys.get(command.key_id) is None):
        raise InvalidArgument(f"a share link needs an ID of {ID_SIZE} bytes, and a known access key or none")
    parts.ended_links.add(EndedLink(command.key_id, command.link_id, command.expires_ms), parts.calendar_ms)
    return m.Done()


def _check_validity(parts: StateParts, secret_number: int, expires_ms: int) -> None:
    if not 0 <= secret_number <= SECRET_NUMBER_MAX:
        raise InvalidArgument(f"the secret number must be between 0 and {SECRET_NUMBER_MAX}, got {secret_number}")
    if expires_ms and not parts.calendar_ms < expires_ms <= TIME_MAX_MS:
        raise InvalidArgument("the expiry time of an access key must be in the future, and not after the year 9999")


def _store(parts: StateParts, key: m.KeyRecord) -> m.KeyReply:
    parts.keys.put(key)
    return m.KeyReply(key)
