"""Authorization of the requests of access keys. Whatever the declared `rights` do not permit is denied.

`authorize` runs in the same step as the read or the apply, so no rename or revocation can intervene. It changes
nothing, and its errors do not depend on anything outside the key's directory.
"""

from collections.abc import Sequence
from typing import Final

from dfs.errors import AccessDenied, AuthenticationFailed, LimitExceeded, NotFound
from dfs.master.state import error_texts
from dfs.master.state.access import append_only
from dfs.master.state.access.key_attributes import restricted
from dfs.master.state.clients.keys import KEY_SHARE, KeyTable, is_crowded
from dfs.master.state.commands import BeginTail
from dfs.master.state.levels import LEVEL_EFFECTS, LEVEL_KEY_LIMITS
from dfs.master.state.operations.declarations import OPERATIONS
from dfs.master.state.operations.request_paths import followed, takes_inode_paths
from dfs.master.state.operations.rights import APPEND, LIST, WRITE, Attempt, Need, Rights, needs_secret
from dfs.master.state.parts import StateParts
from dfs.master.state.queries.confinement import OutsideRoot, Subtree
from dfs.master.state.queries.symlinks import follow
from dfs.master.state.tree.tails import OPEN_TAILS_MAX
from dfs.net import messages as m
from dfs.net.security.caller import Caller
from dfs.net.stamps import HISTORY_MARK
from dfs.paths import INODE_MARK, SNAPSHOTS_MARK, is_below, shown, split, split_inode

KEY_TAILS_MAX: Final = OPEN_TAILS_MAX // KEY_SHARE

_REASONS: Final = {
    "revoked": "was revoked",
    "expired": "has expired",
    "disabled": "was disabled when the cluster's metadata was imported, restored or rolled back",
}
_ASK: Final = "ask the administrator for a new key file"


def is_known(keys: KeyTable, caller: Caller) -> bool:
    """Whether this copy of the table is recent enough to judge a key. Otherwise, only an up-to-date leader can."""
    key = keys.get(caller.key_id)
    return key is not None and caller.generation <= key.generation


def valid_key(keys: KeyTable, caller: Caller, now_ms: int) -> m.KeyRecord:
    """Return the record of the calling key; raise `AuthenticationFailed` with the reason if it is not valid."""
    key = keys.get(caller.key_id)
    if key is None:
        todo = _ASK if len(keys) else f"{_ASK}, or to run `dfs status`, because the masters have no keys at all"
        raise AuthenticationFailed(f"the cluster has no access key with the ID {caller.key_id.hex()}; {todo}")
    if (status := key.status(now_ms)) != "active":
        todo = (
            "ask the administrator to check `dfs status` and to run `dfs key enable`" if status == "disabled" else _ASK
        )
        raise AuthenticationFailed(f"access key {key.name!r} {_REASONS[status]}; {todo}")
    if (caller.generation, caller.secret_number) != (key.generation, key.secret_number):
        raise AuthenticationFailed(f"access key {key.name!r} was rotated, and this secret is no longer valid; {_ASK}")
    return key


def check_request(key: m.KeyRecord, request: m.Message, *, by_effect: bool = True) -> Sequence[Need]:
    """Check a request's type, rights and literal paths, which needs no state, and return what it needs.

    An inode path also needs the list right: inode numbers are sequential, so trying them reveals names.
    With `by_effect`, the lesser rights of a need pass here, and `authorize` decides.
    """
    declared = _rights(key, request)
    if (option := declared.node_only_flag) is not None and getattr(request, option):
        raise needs_secret(key, f"{type(request).__name__} ({option})")
    needs = declared.needs(request)
    for need in needs:
        path, rights = key.root if need.path is None else need.path, need.rights
        if by_effect and need.lesser is not None and not need.lesser & ~key.rights:
            rights = need.lesser
        if path.startswith(INODE_MARK) and takes_inode_paths(request):
            split_inode(path)
            rights |= LIST
        elif need.path is not None:
            split(path)
            if not is_below(path, key.root):
                raise _outside(key, need)
        if missing := rights & ~key.rights:
            raise _lacks(key, missing, path)
    return needs


def _rights(key: m.KeyRecord, request: m.Message) -> Rights:
    operation = OPERATIONS.get(type(request))
    if operation is None or operation.rights is None:
        raise needs_secret(key, type(request).__name__)
    return operation.rights


def authorize[MessageT: m.Message](parts: StateParts, key: m.KeyRecord, request: MessageT) -> MessageT:
    """Return a key's request with its paths resolved and its attributes restricted, or raise `AccessDenied`.

    Also raise the errors of `request_paths.followed`.
    """
    subtree, by_effect = Subtree(parts, key.root), parts.level >= LEVEL_EFFECTS
    if isinstance(request, BeginTail):  # the leader's command for an authorized `OpenTail`; its path is resolved
        _require_directory(parts, subtree, key)
        _check_new_tail(parts, subtree, key, request.path)
        return request
    needs, declared = check_request(key, request, by_effect=by_effect), _rights(key, request)
    if declared.needs_directory:
        _require_directory(parts, subtree, key)
    try:
        found = followed(parts, request, key)
        if isinstance(request, m.Undelete):
            _check_undelete(parts, subtree, key, request)
        elif isinstance(request, m.UndeleteMany):
            for entry in request.entries:
                _check_undelete(parts, subtree, key, m.Undelete(request.call, entry.path, entry.trash_id))
    except OutsideRoot as error:
        raise _outside(key, next(need for need in needs if need.path == error.path)) from None
    left = needs if found is request else declared.needs(found)  # of a batch, only the first entries may be left
    pairs = list(zip(needs[: len(left)], left, strict=True))
    for need, resolved in pairs:
        if resolved.path is not None and not subtree.contains(resolved.path):
            raise _outside(key, need)
        if need.path is not None and HISTORY_MARK in need.path and f"{SNAPSHOTS_MARK}/" not in need.path:
            parts.namespace.check_outside_history(need.path)  # a gateway of release 0.5 would take it for a public key
        if resolved.is_entry and resolved.path == key.root:
            raise _own_directory(key, need)
    scoped: MessageT = restricted(parts, key, declared.confine(parts, key, found) if declared.confine else found)
    if not by_effect:
        return scoped
    _check_effect(parts, key, scoped, pairs)
    return append_only.without_overwrite(key, scoped)


def _require_directory(parts: StateParts, subtree: Subtree, key: m.KeyRecord) -> None:
    if subtree.directory() is None:
        parts.require_returned(key.root)
        raise AccessDenied(
            f"the directory {shown(key.root)} of access key {key.name!r} does not exist; ask the administrator",
            path=key.root,
        )


def _check_effect(parts: StateParts, key: m.KeyRecord, request: m.Message, needs: list[tuple[Need, Need]]) -> None:
    """Deny what `check_request` has left undecided. Each need is given as requested and with its path resolved."""
    for need, resolved in needs:
        if need.path is None or resolved.path is None:
            continue
        missing = resolved.rights & ~key.rights
        if missing and not (resolved.when and resolved.when(Attempt(parts, key, request, resolved.path))):
            raise _lacks(key, missing, need.path)
        is_change = resolved.rights & (APPEND | WRITE)
        if is_change and not key.rights & WRITE and append_only.misuses_upload(parts, key, request, resolved.path):
            raise _denied(key, WRITE, need.path, "the path leads into a multipart upload")


def _check_new_tail(parts: StateParts, subtree: Subtree, key: m.KeyRecord, path: str) -> None:
    if not subtree.contains(path):
        raise _outside(key, Need(APPEND, path))
    tails = parts.tails.all() if len(parts.tails) >= KEY_TAILS_MAX else ()
    own = sum(subtree.contains(tail.path) for tail in tails)
    if own >= KEY_TAILS_MAX or (parts.level >= LEVEL_KEY_LIMITS and is_crowded(own, len(tails), OPEN_TAILS_MAX)):
        raise LimitExceeded(
            f"access key {key.name!r} has reached its limit of {own} files open for append; close some appenders"
        )


def _check_undelete(parts: StateParts, subtree: Subtree, key: m.KeyRecord, request: m.Undelete) -> None:
    """Check where the path leads now. A trash entry with another path or directory does not exist for the key."""
    path = follow(parts, request.path, is_followed=False, root=subtree.root)
    if path == key.root:
        raise _own_directory(key, _rights(key, request).needs(request)[0])
    paths = request.path, path
    trash_id = request.trash_id or parts.trash.newest_of_any(paths)
    entry = parts.trash.get(trash_id)
    if entry is not None and entry.inner_path(paths, parts.level) is not None and subtree.has_trash_entry(trash_id):
        return
    if request.trash_id:
        raise NotFound(error_texts.ENTRY_NOT_IN_TRASH(path=shown(request.path), trash_id=request.trash_id))
    if entry is not None:
        parts.require_returned(path)  # a mount may have yet to send a later deletion
        raise NotFound(error_texts.NOT_IN_TRASH(path=shown(request.path)))


def _denied(key: m.KeyRecord, rights: int, path: str, reason: str) -> AccessDenied:
    names = m.KeyRights(rights).names
    lacks = f"lacks the {' and '.join(names)} right{'s' if len(names) > 1 else ''} on" if names else "has no rights on"
    return AccessDenied(f"access key {key.name!r} {lacks} {shown(path)}: {reason}", right=",".join(names), path=path)


def _lacks(key: m.KeyRecord, rights: int, path: str) -> AccessDenied:
    return _denied(key, rights, path, f"its rights are {', '.join(m.KeyRights(key.rights).names)}")


def _outside(key: m.KeyRecord, need: Need) -> AccessDenied:
    return _denied(key, need.rights, need.path or "", f"the path leads outside its directory {shown(key.root)}")


def _own_directory(key: m.KeyRecord, need: Need) -> AccessDenied:
    return _denied(key, need.rights, need.path or "", "a key cannot remove, rename or replace its own directory")


def authorize_caller[MessageT: m.Message](parts: StateParts, message: MessageT, caller: Caller) -> MessageT:
    """Return a caller's request with its paths resolved; check it with `authorize` unless it is a node's."""
    if caller.is_node:
        return followed(parts, message)
    return authorize(parts, valid_key(parts.keys, caller, parts.calendar_ms), message)
