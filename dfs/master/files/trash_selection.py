"""Choose the trash entries of an access key that give way on a full cluster. Only reads the state."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator
from typing import Final

from dfs.ids import ChunkHandle
from dfs.master.state.content import extents
from dfs.master.state.parts import StateParts
from dfs.master.state.tree.key_trash import STEP_MAX
from dfs.master.state.tree.nodes import Directory
from dfs.master.state.tree.trash import Trashed
from dfs.paths import is_saved_path

SCANNED_MAX: Final = 10_000  # entries and extents that one search for useful entries reads


def oldest_entries(parts: StateParts, key_id: bytes, wanted_size: int) -> dict[int, Trashed]:
    """Return, by ascending ID, a key's oldest entries that free `wanted_size` bytes, but at most `STEP_MAX`."""
    found: dict[int, Trashed] = {}
    for entries, size in _useful_sets(parts, _candidates(parts, key_id)):
        if wanted_size <= 0 or len(found) >= STEP_MAX:
            break
        found |= entries
        wanted_size -= size
    return dict(sorted(found.items())[:STEP_MAX])


def _candidates(parts: StateParts, key_id: bytes) -> Iterator[tuple[int, Trashed]]:
    """Leave out the data of failed writes, because it is the only copy and nobody has deleted it."""
    for charge in parts.trash.of_keys.charges_of(key_id):
        if (entry := parts.trash.get(charge.trash_id)) is not None and not is_saved_path(entry.path):
            yield charge.trash_id, entry


def _useful_sets(
    parts: StateParts, candidates: Iterable[tuple[int, Trashed]]
) -> Iterator[tuple[dict[int, Trashed], int]]:
    """Yield the sets of entries that together hold all references to a chunk on the servers, each with its size.

    The chunks of directories and paged files are too many to count, so they are assumed to be useful, except for a
    directory that still shares its entries. So is everything after `SCANNED_MAX`.
    """
    holders: defaultdict[ChunkHandle, list[tuple[int, Trashed]]] = defaultdict(list)
    scanned_count = 0
    for trash_id, entry in candidates:
        node = entry.node
        scanned_count += 1 + (0 if isinstance(node, Directory) else extents.weight(node.extents))
        if scanned_count > SCANNED_MAX:
            yield {trash_id: entry}, node.size
        elif isinstance(node, Directory):
            if node.size and node.entries.sharers == 1:
                yield {trash_id: entry}, node.size
        elif extents.is_paged(node.extents):
            yield {trash_id: entry}, node.size
        else:
            freed: dict[int, Trashed] = {}
            freed_size = 0
            for handle in extents.handles(node.extents):
                holders[handle].append((trash_id, entry))
                chunk = parts.chunks.view(handle)
                if chunk and (chunk.servers or chunk.group) and chunk.reference_count == len(holders[handle]):
                    freed.update(holders[handle])
                    freed_size += chunk.length
            if freed:
                yield freed, freed_size
