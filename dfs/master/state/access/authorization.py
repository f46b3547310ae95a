"""Authorization of the requests of access keys. Whatever the declared `rights` do not permit is denied.

`authorize` runs in the same step as the read or the apply, so no rename or revocation can intervene. It changes
nothing, and its errors do not depend on anything outside the key's grants.
"""

from collections.abc import Sequence
from typing import Final

from dfs.errors import OUTSIDE, AccessDenied, AuthenticationFailed, LimitExceeded, NotFound
from dfs.master.state import error_texts
from dfs.master.state.access import append_only
from dfs.master.state.access.key_attributes import restricted
from dfs.master.state.access.outline import is_outlined
from dfs.master.state.clients.keys import KEY_SHARE, KeyTable, is_crowded
from dfs.master.state.commands import BeginTail
from dfs.master.state.levels import LEVEL_EFFECTS, LEVEL_KEY_LIMITS
from dfs.master.state.operations.declarations import OPERATIONS
from dfs.master.state.operations.request_paths import followed, takes_inode_paths
from dfs.master.state.operations.rights import APPEND, LIST, WRITE, Attempt, Need, Rights, needs_secret
from dfs.master.state.parts import StateParts
from dfs.master.state.queries.confinement import OutsideRoot, Reach
from dfs.master.state.queries.symlinks import follow
from dfs.master.state.tree.tails import OPEN_TAILS_MAX
from dfs.net import messages as m
from dfs.net.security.caller import Caller
from dfs.net.stamps import HISTORY_MARK
from dfs.paths import INODE_MARK, ROOT, SNAPSHOTS_MARK, is_in_trash, parent, shown, split, split_inode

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
    """Check a request's type and literal paths, and that the key has the rights somewhere; return what it needs.

    This needs no state. An inode path also needs the list right: inode numbers are sequential, so trying them reveals
    names. With `by_effect`, the lesser rights of a need pass here, and `authorize` decides.
    """
    declared, grants = _rights(key, request), key.grants
    if (option := declared.node_only_flag) is not None and getattr(request, option):
        raise needs_secret(key, f"{type(request).__name__} ({option})")
    needs = declared.needs(request)
    for need in needs:
        path, rights = key.root if need.path is None else need.path, need.rights
        if by_effect and need.lesser is not None and not need.lesser & ~grants.rights:
            rights = need.lesser
        if path.startswith(INODE_MARK) and takes_inode_paths(request):
            split_inode(path)
            rights |= LIST
        elif need.path is not None:
            split(path)
            if is_outlined(key, request, path):
                continue
            if not grants.covering(path):
                raise _outside(key, need, path)
        if rights & ~grants.rights:
            raise _lacks(key, rights, grants.rights_at(path) or grants.rights, path)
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
    reach, by_effect = Reach(parts, key.grants), parts.level >= LEVEL_EFFECTS
    if isinstance(request, BeginTail):  # the leader's command for an authorized `OpenTail`; its path is resolved
        _check_new_tail(parts, reach, key, request.path)
        return request
    needs, declared = check_request(key, request, by_effect=by_effect), _rights(key, request)
    if declared.needs_directory and not any(reach.directory(grant.path) for grant in key.grants):
        raise _missing_directory(parts, key, key.root)
    try:
        found = followed(parts, request, key)
        if isinstance(request, m.Undelete):
            _check_undelete(parts, reach, key, request.path, request.trash_id)
        elif isinstance(request, m.UndeleteMany):
            for entry in request.entries:
                _check_undelete(parts, reach, key, entry.path, entry.trash_id)
    except OutsideRoot as error:
        raise _outside(key, next(need for need in needs if need.path == error.path), "") from None
    left = needs if found is request else declared.needs(found)  # of a batch, only the first entries may be left
    checks = []
    for need, resolved in zip(needs[: len(left)], left, strict=True):
        if need.path is None or resolved.path is None:
            continue
        if is_outlined(key, found, resolved.path):
            if declared.on_ancestors and declared.on_ancestors(found):
                _check_whole_tree(reach, key, resolved.rights, resolved.path)
            continue
        checks.append((need.path, resolved, resolved.path, _rights_on(parts, reach, key, need, resolved.path)))
        if HISTORY_MARK in need.path and f"{SNAPSHOTS_MARK}/" not in need.path:
            parts.namespace.check_outside_history(need.path)  # a gateway of release 0.5 would take it for a public key
    scoped: MessageT = restricted(parts, key, declared.confine(parts, key, found) if declared.confine else found)
    if not by_effect:
        return scoped
    for requested, need, path, held in checks:
        if is_in_trash(path) and not held & LIST:
            raise _lacks(key, LIST, held, requested)
        _check_effect(Attempt(parts, key, scoped, path), need, held, requested)
        if need.origin is not None and key.granted:
            _check_gain(reach, key, need.origin, path)
    return append_only.without_overwrite(scoped, (held for *_, held in checks))


def _rights_on(parts: StateParts, reach: Reach, key: m.KeyRecord, need: Need, path: str) -> int:
    """Return the key's rights on the resolved `path` of a need; raise `AccessDenied` if it has none that could help."""
    if not (held := reach.rights_at(path)):
        if (root := key.grants.root_of(path)) is not None and reach.directory(root) is None:
            raise _missing_directory(parts, key, root)
        raise _outside(key, need, path)
    if need.is_entry and key.grants.get(path) and (path == ROOT or not reach.rights_at(parent(path)) & WRITE):
        raise _denied(key, need.rights, need.path or "", "a key cannot remove, rename or replace its own directory")
    return held


def _check_effect(attempt: Attempt, need: Need, held: int, requested: str) -> None:
    """Deny a request unless the rights `held` on its path suffice, for its type or for its effect."""
    parts, key, request, path = attempt
    has_lesser = need.lesser is not None and not need.lesser & ~held
    if need.rights & ~held and not (has_lesser and need.when and need.when(attempt)):
        raise _lacks(key, need.rights, held, requested)
    if need.rights & (APPEND | WRITE) and not held & WRITE and append_only.misuses_upload(parts, key, request, path):
        raise _denied(key, WRITE, requested, "the path leads into a multipart upload")


def _check_whole_tree(reach: Reach, key: m.KeyRecord, rights: int, ancestor: str) -> None:
    """Deny a recursive read of an ancestor that would silently omit a directory of the key."""
    for path in (ancestor, *(grant.path for grant in key.grants.below(ancestor))):
        if (held := reach.rights_at(path)) and rights & ~held:
            raise _lacks(key, rights, held, path)


def _check_gain(reach: Reach, key: m.KeyRecord, origin: str, target: str) -> None:
    """Deny a new name through which the key would have more rights on an entry, or on something in it."""
    if gained := key.grants.rights_within(target) & ~reach.rights_at(origin):
        raise _denied(key, gained, origin, f"a move or link to {shown(target)} would give it more access")


def _check_new_tail(parts: StateParts, reach: Reach, key: m.KeyRecord, path: str) -> None:
    if not (held := _rights_on(parts, reach, key, Need(APPEND, path), path)) & APPEND:
        raise _lacks(key, APPEND, held, path)
    tails = parts.tails.all() if len(parts.tails) >= KEY_TAILS_MAX else ()
    own = sum(bool(reach.rights_at(tail.path) & APPEND) for tail in tails)
    if own >= KEY_TAILS_MAX or (parts.level >= LEVEL_KEY_LIMITS and is_crowded(own, len(tails), OPEN_TAILS_MAX)):
        raise LimitExceeded(
            f"access key {key.name!r} has reached its limit of {own} files open for append; close some appenders"
        )


def _check_undelete(parts: StateParts, reach: Reach, key: m.KeyRecord, requested: str, trash_id: int) -> None:
    """Check where the path leads now. A trash entry with another path or directory does not exist for the key."""
    path = follow(parts, requested, is_followed=False, root=key.grants.root_of(requested) or key.root)
    if not (held := _rights_on(parts, reach, key, Need(WRITE, requested, is_entry=True), path)) & WRITE:
        raise _lacks(key, WRITE, held, requested)
    paths = requested, path
    found_id = trash_id or parts.trash.newest_of_any(paths)
    entry = parts.trash.get(found_id)
    inner = None if entry is None else entry.inner_path(paths, parts.level)
    if entry is not None and inner is not None and reach.has_trash_entry(found_id, WRITE):
        if key.granted and entry.path + inner != path:  # a symbolic link makes it a move
            _check_gain(reach, key, requested, path)
        return
    if trash_id:
        raise NotFound(error_texts.ENTRY_NOT_IN_TRASH(path=shown(requested), trash_id=trash_id))
    if entry is not None:
        parts.require_returned(path)  # a mount may have yet to send a later deletion
        raise NotFound(error_texts.NOT_IN_TRASH(path=shown(requested)))


def _denied(key: m.KeyRecord, rights: int, path: str, reason: str) -> AccessDenied:
    names = m.KeyRights(rights).names
    lacks = f"lacks the {' and '.join(names)} right{'s' if len(names) > 1 else ''} on" if names else "has no rights on"
    return AccessDenied(f"access key {key.name!r} {lacks} {shown(path)}: {reason}", right=",".join(names), path=path)


def _lacks(key: m.KeyRecord, needed: int, held: int, path: str) -> AccessDenied:
    error = _denied(key, needed & ~held, path, f"its rights are {', '.join(m.KeyRights(held).names)}")
    if needed & ~held & LIST and key.grants.is_ancestor(path):
        error.details[OUTSIDE] = "ancestor"
    return error


def _outside(key: m.KeyRecord, need: Need, resolved: str) -> AccessDenied:
    if not key.granted:
        return _denied(key, need.rights, need.path or "", f"the path leads outside its directory {shown(key.root)}")
    is_ancestor = key.grants.is_ancestor(resolved)
    reason = "the path only leads to its directories" if is_ancestor else "the path leads outside its directories"
    error = _denied(key, need.rights, need.path or "", reason)
    error.details[OUTSIDE] = "ancestor" if is_ancestor else "yes"
    return error


def _missing_directory(parts: StateParts, key: m.KeyRecord, root: str) -> AccessDenied:
    parts.require_returned(root)
    text = f"the directory {shown(root)} of access key {key.name!r} does not exist; ask the administrator"
    return AccessDenied(text, path=root)


def authorize_caller[MessageT: m.Message](parts: StateParts, message: MessageT, caller: Caller) -> MessageT:
    """Return a caller's request with its paths resolved; check it with `authorize` unless it is a node's."""
    if caller.is_node:
        return followed(parts, message)
    return authorize(parts, valid_key(parts.keys, caller, parts.calendar_ms), message)
