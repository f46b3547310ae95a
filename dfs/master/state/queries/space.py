"""The space usage and replication counters of the cluster."""

from collections.abc import Collection, Iterable

from dfs.master.state.content.chunkmap import Tally
from dfs.master.state.parts import NODES_MAX, StateParts
from dfs.net.parts import SIZE_TOTAL_MAX, SpaceStatus, saturated
from dfs.rules.ids import ServerId


def space_status(parts: StateParts, live: Collection[ServerId] | None, coded: Iterable[Tally] = ()) -> SpaceStatus:
    """Return space usage and replication counters in O(replica sets). `live=None` treats all servers as live.

    `coded` is the health of the members of erasure groups, which only the leader assesses.
    """
    return tallied_space(parts, list(parts.chunks.tallies(live)), coded)


def tallied_space(parts: StateParts, replicated: Collection[Tally], coded: Iterable[Tally]) -> SpaceStatus:
    """Do the same for a caller that has the tallies of the chunk map."""
    root = parts.namespace.root
    stored = sum([registered * size for registered, _, _, _, size in replicated])
    stored += sum([len(row.servers) * row.size for row in parts.chunks.coded_sets()])
    under = under_live = missing = single = 0
    for registered, alive, goal, count, _ in (*replicated, *coded):
        under += count if registered < goal else 0
        under_live += count if alive < goal else 0
        missing += 0 if alive else count
        single += count if alive == 1 < goal else 0
    return SpaceStatus(
        file_count=root.file_count,
        directory_count=root.directory_count,
        live_size=saturated(root.size),
        trash_size=saturated(parts.trash.size),
        trash_count=len(parts.trash),
        chunk_count=len(parts.chunks),
        chunk_stored_size=stored,
        garbage_count=parts.chunks.garbage_count,
        garbage_stored_size=parts.chunks.garbage_stored_size,
        under_replicated=under,
        under_replicated_live=under_live,
        missing=missing,
        snapshot_count=parts.snapshots.count,
        snapshot_size=min(parts.snapshots.size, SIZE_TOTAL_MAX),
        single=single,
        inline_count=len(parts.chunks.inline),
        inline_size=parts.chunks.inline.size,
        unlinked_count=parts.unlinked.totals.file_count,
        unlinked_size=saturated(parts.unlinked.totals.size),
        inode_count=parts.node_count + 1,
        inode_limit=NODES_MAX,
    )
