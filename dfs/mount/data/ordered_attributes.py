"""Changes the attributes of an open file, in order with its uncommitted data.

An mtime waits in the queue behind dirty data, whose commit would otherwise overwrite it. Any other change is stored
before its call returns.

A change of *access* (mode, owner, ACL or capabilities) must not expose bytes that the dirty data has replaced: a
program may overwrite a secret and then make the file readable. The data is therefore committed first, in the same call
if possible. A change that is stored before earlier data *overtakes* it.
"""

import time
from collections.abc import Callable
from contextlib import suppress

from dfs.errors import DfsError, NoAttribute
from dfs.mount.buffers.authors import current_uid
from dfs.mount.cache.nodes import Node
from dfs.mount.commit import machine, rules
from dfs.mount.commit.access import exposes_nothing, is_redundant, may_join_commit, sets_access
from dfs.mount.commit.file_commit import send_attributes
from dfs.mount.data.content import Content
from dfs.mount.status import GONE
from dfs.net.attributes import CAPABILITY, SET_IDS
from dfs.net.parts import NewAttributes


def set_attributes(content: Content, new: NewAttributes) -> None:
    """Change attributes, ordered after all earlier changes. `NOTHING_NEW` changes only the ctime."""
    commit = content.get_commit()
    layers = content.layers
    is_access = sets_access(new)
    is_only_mtime = not is_access and new.mtime_us is not None and not new.xattrs
    with layers.lock:
        commit.require_usable()
        if is_only_mtime and layers.has_changes:
            layers.queue(new)
            return
    with commit.lock:
        if is_access and _queue_ctime_instead(content, new):
            return
        is_stored = is_access and _commit_earlier_changes(content, new)
        if not is_stored:
            _send(content, new)


def _send(content: Content, new: NewAttributes) -> None:
    """Store attributes with a call of their own."""
    commit = content.get_commit()
    commit.require_usable()
    try:
        status = send_attributes(content.services.client, content.services.nodes, content.node, new)
        content.update(status, is_own=True)
    except DfsError as error:
        if error.may_have_happened:  # it may yet be applied, so `_queue_ctime_instead` must not trust a lookup any more
            content.is_created = False
        raise
    if commit.state.clears_set_ids and _has_set_ids(new):  # the next commit must not clear bits that were just set
        with content.layers.lock:
            commit.report(machine.SetIdsMarked(must_clear=False))
    if any(name == CAPABILITY for name, _ in new.xattrs):
        content.may_have_capability = True


def _queue_ctime_instead(content: Content, new: NewAttributes) -> bool:
    """Queue a change of only the ctime if a new file has these attributes already. Return whether it is queued.

    rsync sets the mode that it has created a file with, and tar and SQLite the owner. A lookup, which needs no Raft
    entry, confirms that no other client has changed them since.
    """
    commit = content.get_commit()
    client = content.services.client
    if not content.is_new or commit.state.clears_set_ids or not is_redundant(content.status, new):
        return False
    # If the caller holds a lock, it has a fencing token, which the masters check in a mutation but not in a lookup.
    if new.mode is not None and client.delegations.fence():
        return False
    asked_s = time.monotonic()
    status = client.lookup(content.node.path)
    content.update(status, asked_s)
    content.services.nodes.cache_change(content.node, status, asked_s)
    with content.layers.lock:
        commit.require_usable()
        if commit.state.has_started or not is_redundant(status, new):
            return False
        content.layers.queue_ctime()
        return True


def _commit_earlier_changes(content: Content, new: NewAttributes) -> bool:
    """Commit the changes that precede a change of access. Return whether that commit has also set `new`.

    If `_may_overtake` allows it, two kinds of changes stay uncommitted: a truncation to size 0 that no data has
    followed yet, and changes whose commit fails.
    """
    layers = content.layers
    client = content.services.client
    with layers.lock:
        if not layers.has_changes:
            return False
        if not layers.size and _may_overtake(content, new):
            return False
    try:
        # A commit has the fencing token and the UID of the file's writers, which may not be those of the caller.
        needs_own_call = bool(client.delegations.fence()) or layers.author.uid != current_uid.get()
        return content.get_commit().run(None if needs_own_call else new)
    except DfsError as error:
        if error.may_have_happened:
            raise
        content.update(client.lookup(content.node.path))  # `_may_overtake` compares `new` with the base
        with layers.lock:
            if not _may_overtake(content, new):
                raise
        return False


def _may_overtake(content: Content, new: NewAttributes) -> bool:
    """Return whether a change of access may be stored before the uncommitted changes."""
    layers = content.layers
    assert layers.lock.locked()
    state = content.get_commit().state
    # The commit of the earlier changes may set attributes too, and undo `new`.
    if layers.is_in_flight or sets_access(layers.queued_attributes):
        return False
    if new.mtime_us is not None or not may_join_commit(new):  # it sets more than the mode, the owner or a minimal ACL
        return False
    if state.clears_set_ids and _has_set_ids(new):  # their commit would clear the bits again
        return False
    return rules.only_adds(state, layers) or exposes_nothing(layers.base, new)


# --- privileges that a write removes --------------------------------------------------------------------------------


def _has_set_ids(new: NewAttributes) -> bool:
    return new.mode is not None and bool(new.mode & SET_IDS)


def clear_set_ids_at_commit(content: Content) -> None:
    """Make the next commit clear any set-id bits before it stores data. This makes no request."""
    commit = content.get_commit()
    with content.layers.lock:
        commit.report(machine.SetIdsMarked(must_clear=True))


def drop_capability(content: Content, xattrs: Callable[[Node], dict[str, bytes]]) -> None:
    """Remove the file capabilities, if there are any. `xattrs` returns the extended attributes of a node."""
    if content.may_have_capability:
        with suppress(NoAttribute, *GONE):
            if CAPABILITY in xattrs(content.node):
                set_attributes(content, NewAttributes(xattrs=((CAPABILITY, None),)))
        content.may_have_capability = False
