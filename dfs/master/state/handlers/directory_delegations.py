"""Command handlers that grant and end directory delegations, and the allowances that come with them."""

from typing import Final

from dfs.errors import Conflict, Fenced, InvalidArgument
from dfs.master.state.clients.delegates import Delegate
from dfs.master.state.clients.working_sets import DIRECTORIES_MAX, WorkingSet
from dfs.master.state.commands import NarrowDirectories, RevokeDirectories
from dfs.master.state.operations import identities
from dfs.master.state.operations.declarations import leader_command, mutation
from dfs.master.state.operations.lookups import no_follow
from dfs.master.state.operations.rights import ANY, APPEND, LIST, READ, WRITE, Need, Rights, on_path
from dfs.master.state.parts import NODES_MAX, StateParts
from dfs.master.state.tree.nodes import Directory
from dfs.net import messages as m
from dfs.paths import ROOT, is_below, shown
from dfs.rules.ids import ID_SIZE

ALLOWED_NAMES_MAX: Final = 2048
ALLOWED_SIZE_MAX: Final = 32 * 1024 * 1024  # bytes, without replicas
NUMBERS_MIN: Final = 256  # a reservation grows with the delegate's use, so that few identifiers are wasted
NUMBERS_MAX: Final = 4096
KEY_EXPIRY_MARGIN_MS: Final = 60_000  # a key that expires sooner gets no allowance


def require_delegable(parts: StateParts, command: m.AcquireDirectory) -> None:
    """Raise `Conflict` if a mount could not know the result of its changes below a path. The request is resolved."""
    path, delegates = command.path, parts.delegates
    parts.require_index()
    parts.namespace.check_changeable(path)
    if not isinstance(parts.namespace.find(path), Directory):
        raise Conflict(f"{shown(path)} is not a directory")
    if (above := delegates.subtree_of(path)) is not None and delegates.holders[above] != command.delegate:
        raise Conflict(f"{shown(path)} is below another mount's delegation")
    if parts.versioned.overlapping(path):
        raise Conflict(f"{shown(path)} cannot be delegated, because it overlaps a versioned directory")
    obstacles = {
        "another mount's delegation": any(
            delegates.holders[subtree] != command.delegate for subtree in delegates.subtrees_below(path)
        ),
        "a quota": any(
            known != path for table in (parts.quotas, parts.quotas.removed) for known in table.paths_below(path, 2)
        ),
        "a snapshot": any(inner for inner, _ in parts.snapshots.below(path)),
        "a file under record append": bool(parts.tails.below(path)),
        "a snapshot restore": parts.restore is not None and is_below(parts.restore.path, path),
        "a sweep of versions": parts.sweeps.is_concurrent and parts.sweeps.want(parts.namespace, [path]) is not None,
    }
    for obstacle, is_present in obstacles.items():
        if is_present:
            raise Conflict(f"{shown(path)} cannot be delegated, because there is {obstacle} below it")


def valid_delegate(parts: StateParts, delegate: bytes) -> Delegate:
    """Return a delegate; raise `Fenced` if it is unknown or was revoked."""
    if (found := parts.delegates.get(delegate)) is None or not found.directories:
        raise Fenced("this mount did not respond in time and lost its directory delegations")
    return found


@mutation(
    m.AcquireDirectory,
    paths={"path": no_follow(is_shallow=True)},
    rights=on_path(READ | LIST | APPEND | WRITE, confine=identities.own_delegate),
    seals=False,
    changes={},
    shares=(),
    new_chunks=None,
    versions={},
    is_user_change=False,
)
def acquire(parts: StateParts, command: m.AcquireDirectory) -> m.DirectoryGrant:
    if len(command.call.under) != ID_SIZE or command.delegate[-ID_SIZE:] != command.call.under:
        raise InvalidArgument("a directory delegation must be requested under the ID of its delegate")
    if len(command.delegate) != ID_SIZE and parts.keys.get(command.delegate[:-ID_SIZE]) is None:
        raise InvalidArgument(f"delegate ID must be {ID_SIZE} bytes, got {len(command.delegate)}")
    require_delegable(parts, command)
    if command.is_new and command.delegate not in parts.delegates:
        parts.delegates.require_room(command.delegate)
        parts.delegates.add(delegate := Delegate(command.delegate, parts.replication, parts.now_us))
        if command.has_working_set:
            parts.delegates.working_sets[delegate.id] = WorkingSet()
    elif len((delegate := valid_delegate(parts, command.delegate)).directories) >= m.DELEGATED_DIRECTORIES_MAX:
        raise Conflict(f"a mount can have at most {m.DELEGATED_DIRECTORIES_MAX} directory delegations")
    elif parts.delegates.is_narrowed(delegate.id):
        raise Fenced("this mount did not respond in time and must return its directory delegations")
    inode = parts.namespace.find(command.path).inode
    parts.delegates.grant(delegate, command.path)
    if (working := parts.delegates.working_sets.get(delegate.id)) is not None:
        working.subtrees = delegate.directories
        parts.delegates.working_sets.include(delegate.id, (inode,))
    delegate.time_us, delegate.names, delegate.size, delegate.numbers = parts.now_us, 0, 0, ()
    replenish(parts, delegate)
    parts.namespace.changes.append((inode, "", 0))  # other mounts drop what they know about its entries
    return m.DirectoryGrant(command.path, delegate.directories, delegate.allowance, parts.now_us, delegate.replication)


def replenish(parts: StateParts, delegate: Delegate) -> None:
    """Raise an allowance by at most half of what is left under each limit. It never shrinks: it may be in use."""
    delegate.silent_ms, key = 0, parts.keys.get(delegate.id[:-ID_SIZE])
    if key is not None and key.status(parts.calendar_ms + KEY_EXPIRY_MARGIN_MS) != "active":
        delegate.must_return = True
    if (working := parts.delegates.working_sets.get(delegate.id)) and len(working.directories) >= DIRECTORIES_MAX:
        delegate.must_return = True
    if delegate.must_return:
        return
    names = min(
        ALLOWED_NAMES_MAX - delegate.names, NODES_MAX * 99 // 100 - parts.node_count - parts.delegates.reserved(ROOT)[0]
    )
    size = ALLOWED_SIZE_MAX - delegate.size
    for path in {path for subtree in delegate.directories for path in parts.quotas.paths_above(subtree)}:
        directory = parts.namespace.find(path)
        assert isinstance(directory, Directory), "a file has a quota"
        free_names, free_size = parts.quotas.unreserved(path, directory)
        names = names if free_names is None else min(names, free_names // 2)
        size = size if free_size is None else min(size, free_size // delegate.replication // 2)
    delegate.names += max(0, names)
    delegate.size += max(0, size)
    count = min(NUMBERS_MAX, max(NUMBERS_MIN, 2 * delegate.count))
    if sum(end - start for start, end in delegate.numbers) < count // 2:
        delegate.numbers = (*delegate.numbers, parts.namespace.reserve_ids(count))


@mutation(
    m.ReturnDirectories,
    paths={},
    rights=Rights(lambda _: (Need(ANY),), identities.own_delegate, needs_directory=False),
    seals=False,
    changes={},
    shares=(),
    new_chunks=None,
    versions={},
    is_user_change=False,
)
def give_back(parts: StateParts, command: m.ReturnDirectories) -> m.Done:
    parts.delegates.forget(command.delegate)
    return m.Done()


@leader_command(RevokeDirectories, changes={}, shares=(), new_chunks=None, versions={}, is_user_change=False)
def revoke(parts: StateParts, command: RevokeDirectories) -> m.Done:
    if (delegate := parts.delegates.get(command.delegate)) is not None:
        parts.delegates.revoke(delegate, parts.now_us)
    return m.Done()


@leader_command(NarrowDirectories, changes={}, shares=(), new_chunks=None, versions={}, is_user_change=False)
def narrow(parts: StateParts, command: NarrowDirectories) -> m.Done:
    if (working := parts.delegates.working_sets.get(command.delegate)) is not None and not working.revoked_us:
        parts.delegates.working_sets.include(command.delegate, command.inodes)
        working.is_narrowed, working.address = True, command.address
    return m.Done()
