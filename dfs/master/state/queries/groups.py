"""The conditions under which a chunk may rely on its erasure group, or on its replicas again."""

from collections import Counter
from collections.abc import Iterable, Sequence

from dfs.master.state.levels import LEVEL_MACHINES
from dfs.master.state.old_formats.racks import layout_by_labels, why_labels_are_unsafe
from dfs.master.state.parts import StateParts
from dfs.master.state.views import ChunkView, Group
from dfs.rules.erasure import Code
from dfs.rules.ids import ChunkHandle, ServerId
from dfs.rules.protection import domain_limit, why_unplaceable


def why_code_is_refused(parts: StateParts, code: Code) -> str:
    """Return why the registered servers cannot hold a full group safely, or "" if they can."""
    if parts.level >= LEVEL_MACHINES:
        return why_unplaceable(code, parts.servers.layout)
    servers = parts.servers.all()
    return why_unplaceable(code, layout_by_labels(servers)) or why_labels_are_unsafe(servers)


def are_homes_safe(parts: StateParts, code: Code, homes: Sequence[ServerId]) -> bool:
    """Whether each member has a staying server of its own, and no failure domain has too many."""
    servers = [server for server in map(parts.servers.get, set(homes)) if server and not server.is_leaving]
    if len(servers) < len(homes):
        return False
    layout = parts.servers.layout if parts.level >= LEVEL_MACHINES else layout_by_labels(parts.servers.all())
    most = max(Counter(it.domain for it in layout.of(homes)).values())
    return most <= code.parity_count or most <= domain_limit(layout.domain_sizes, code.parity_count, len(homes))


def is_backed_up(parts: StateParts, changed_ms: int) -> bool:
    """Whether the newest durable backup contains a change. A restore from an earlier one would not know the parity."""
    newest = parts.backups.newest
    return newest is not None and newest.incarnation == parts.writers.incarnation and newest.taken_ms > changed_ms


def is_protecting(parts: StateParts, group: Group) -> bool:
    """Whether the members of a group can do without their other replicas."""
    homes = [member.home for member in parts.chunks.members(group)]
    return are_homes_safe(parts, group.code, homes) and is_backed_up(parts, group.changed_ms)


def may_trim(parts: StateParts, chunk: ChunkView, server_id: ServerId) -> bool:
    """Whether a server's replica of a chunk is surplus."""
    if server_id not in chunk.servers or len(chunk.servers) <= chunk.goal:
        return False
    return chunk.group is None or (server_id != chunk.home and is_protecting(parts, chunk.group))


def replicas_to_leave(parts: StateParts, chunk: ChunkView) -> int:
    """Return how many replicas a member needs before it may leave its group."""
    return min(chunk.replication, max(1, parts.staying_server_count)) if chunk.replication else 0


def code_to_keep(parts: StateParts, handles: Iterable[ChunkHandle]) -> Code | None:
    """Return the code that a copy of these chunks needs, because their files' replicas would survive fewer losses."""
    groups = ((handle, parts.chunks.group_of(handle)) for handle in handles)
    codes = [
        it.code for handle, it in groups if it and 0 < parts.chunks.replication_min(handle) <= it.code.parity_count
    ]
    return max(codes, key=lambda code: code.parity_count, default=None)
