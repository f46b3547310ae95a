"""Decide when to take a metadata backup, where to store it, and when to release an export's pin. Pure."""

from collections import Counter
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from typing import Final

from dfs.master.deletion.pins import GarbageUsage
from dfs.rules.ids import ServerId

COPIES_MIN: Final = 3  # copies of a backup, even if files have fewer replicas
COPIES_DURABLE: Final = 2  # copies without which a backup does not replace the previous one
FIRST_DELAY_S: Final = 60.0  # from the first file to the first backup, so that it does not capture an empty tree
PAUSE_MIN_S: Final = 2.0  # between the end of one attempt and the next
PAUSE_FACTOR: Final = 20  # the pause before an early backup, in multiples of the last attempt's duration
URGENT_PAUSE_FACTOR: Final = 1
PAUSE_MAX_S: Final = 900.0


@dataclass(frozen=True, slots=True)
class Server:
    """A chunk server as the backup schedule sees it."""

    server_id: ServerId
    name: str
    address: str
    domain: str
    is_live: bool  # not dead
    is_staying: bool  # neither draining nor replaced
    is_reachable: bool  # sends heartbeats, answers probes, and its release supports backups
    room: int  # bytes free for a chunk
    shortfall: int  # bytes by which it is below its low watermark (dfs.master.deletion.garbage)

    @property
    def accepts_backups(self) -> bool:
        return self.is_reachable and self.is_staying


@dataclass(frozen=True, slots=True)
class Reason:
    """Why a backup is due."""

    text: str
    is_urgent: bool = False

    def pause_s(self, last_duration_s: float) -> float:
        """Return the required time since the last attempt, which bounds the share of time spent on backups."""
        factor = URGENT_PAUSE_FACTOR if self.is_urgent else PAUSE_FACTOR
        return min(PAUSE_MAX_S, max(PAUSE_MIN_S, factor * last_duration_s))


def copies_wanted(servers: Collection[Server], replication: int) -> int:
    return max(1, min(max(COPIES_MIN, replication), sum(server.is_staying for server in servers)))


def choose_targets(
    servers: Collection[Server], holders: Collection[ServerId], used: Collection[Server], count: int
) -> list[Server]:
    """Choose up to `count` servers besides those in `used`, spread across failure domains.

    Servers that hold the previous backup are preferred, because they have space preallocated for the next.
    """
    pool = [server for server in servers if server.accepts_backups]
    domains = Counter(server.domain for server in used)
    chosen: list[Server] = []
    while pool and len(chosen) < count:
        best = min(pool, key=lambda it: (domains[it.domain], it.server_id not in holders, -it.room, it.name))
        pool.remove(best)
        domains[best.domain] += 1
        chosen.append(best)
    return chosen


def blocking_servers(servers: Collection[Server], replication: int, chunk_size: int) -> list[Server]:
    """Return the full servers if too few others have room for a fully replicated chunk, else an empty list."""
    usable = [server for server in servers if server.is_live and server.is_staying]
    full = [server for server in usable if server.room < chunk_size]
    return full if len(usable) - len(full) < min(replication, len(usable)) else []


def early_reason(
    servers: Collection[Server], usage: GarbageUsage, full: Collection[Server], chunk_size: int, backup_cost: int
) -> Reason | None:
    """Return why the garbage that the newest backup pins calls for a new backup, which writes `backup_cost` bytes."""
    for server in full:
        free_soon = server.room + usage.pending[server.server_id]
        if free_soon < chunk_size <= free_soon + usage.backup[server.server_id]:
            return Reason("the cluster is full and the backup pins space", is_urgent=True)
    if any(usage.backup[server.server_id] and not (server.is_live and server.is_staying) for server in servers):
        return Reason("a dead or draining server holds pinned chunks", is_urgent=True)  # garbage is not re-replicated
    freed = sum((usage.backup if server.shortfall else usage.expired)[server.server_id] for server in servers)
    return Reason("the backup pins more space than a new one takes") if freed >= backup_cost else None


def exports_block_writes(usage: GarbageUsage, full: Sequence[Server], chunk_size: int) -> bool:
    """Whether a server of a full cluster can regain room for a chunk only if exports are unpinned."""
    for server in full:
        free_soon = server.room + usage.pending[server.server_id] + usage.backup[server.server_id]
        if free_soon < chunk_size <= free_soon + usage.export[server.server_id]:
            return True
    return False
