"""The `confine` functions of declarations, which keep an access key from acting as another client or user.

Each takes a key's resolved request, and returns the request to serve or raises an error.
"""

from typing import Any

from msgspec.structs import replace

from dfs.errors import AccessDenied, InvalidArgument
from dfs.master.state.levels import LEVEL_LOCK_RETENTION
from dfs.master.state.operations.rights import ANY, APPEND, LIST, READ, needs_secret, needs_to_lock
from dfs.master.state.parts import StateParts
from dfs.master.state.queries.confinement import Reach
from dfs.net import messages as m
from dfs.net.lock_ranges import SNAPSHOT_INODES, inode_for_key
from dfs.rules.ids import ID_SIZE


def own_holder(_parts: StateParts, key: m.KeyRecord, request: Any) -> Any:
    return replace(request, holder=_own_holder(key, request.holder))


def own_delegate(_parts: StateParts, key: m.KeyRecord, request: Any) -> Any:
    return replace(request, delegate=_own_holder(key, request.delegate))


def own_lock(parts: StateParts, key: m.KeyRecord, request: Any) -> Any:
    """A key can release its lock even if the file has left its directory."""
    if _is_in_snapshot(parts, request.lock.inode):
        request = replace(request, lock=replace(request.lock, inode=inode_for_key(request.lock.inode, key.root)))
    return own_holder(parts, key, request)


def own_new_lock(parts: StateParts, key: m.KeyRecord, request: m.LockFile | m.GetLock) -> Any:
    if not _is_in_snapshot(parts, request.lock.inode):
        is_probe = isinstance(request, m.GetLock) and not request.waits
        _require_lockable(parts, key, request.lock.inode, ANY if is_probe else needs_to_lock(request)[0].rights)
    return own_lock(parts, key, request)


def own_new_delegation(parts: StateParts, key: m.KeyRecord, request: m.AcquireDelegation) -> Any:
    _require_lockable(parts, key, request.delegation.inode, READ | APPEND)
    return own_delegate(parts, key, request)


def own_returned_delegation(parts: StateParts, key: m.KeyRecord, request: m.ReturnDelegation) -> Any:
    return own_delegate(parts, key, own_holder(parts, key, request) if request.locks else request)


def own_open_files(parts: StateParts, key: m.KeyRecord, request: m.KeepOpen) -> m.KeepOpen:
    reach = Reach(parts, key.grants)
    with parts.namespace.reading():
        inodes = tuple(inode for inode in request.inodes if reach.path_of(inode, LIST) is not None)
    return m.KeepOpen(inodes, request.holder and _own_holder(key, request.holder))


def own_key(_parts: StateParts, key: m.KeyRecord, request: m.GetKey) -> m.GetKey:
    if request.key_id not in (b"", key.key_id):
        raise needs_secret(key, "looking up another key")
    return m.GetKey(key.key_id, knows_grants=True)


def own_link(_parts: StateParts, key: m.KeyRecord, request: m.EndShareLink | m.CheckShareLink) -> Any:
    return replace(request, key_id=key.key_id)


def own_creator(_parts: StateParts, key: m.KeyRecord, request: m.OpenTail) -> m.OpenTail:
    return request if key.owner is None else replace(request, creator=key.owner)


def own_whiteout(_parts: StateParts, key: m.KeyRecord, request: m.Rename) -> m.Rename:
    return request if key.owner is None or request.whiteout is None else replace(request, whiteout=key.owner)


def _is_in_snapshot(parts: StateParts, inode: int) -> bool:
    return inode >= SNAPSHOT_INODES and parts.level >= LEVEL_LOCK_RETENTION


def _require_lockable(parts: StateParts, key: m.KeyRecord, inode: int, rights: int) -> None:
    parts.require_index()
    if inode < 1 or Reach(parts, key.grants).path_of(inode, rights) is None:
        raise AccessDenied(f"access key {key.name!r} cannot lock inode {inode}: its grants do not permit that")


def _own_holder(key: m.KeyRecord, holder: bytes) -> bytes:
    if len(holder) != ID_SIZE:
        raise InvalidArgument(f"lock holder ID must be {ID_SIZE} bytes, got {len(holder)}")
    return key.key_id + holder
