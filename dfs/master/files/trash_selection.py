"""Choose the trash entries of an access key that give way on a full cluster. Only reads the state."""

from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from typing import Final

from dfs.master.state.content import extents
from dfs.master.state.parts import StateParts
from dfs.master.state.tree.nodes import Directory, EntryTable, File, Node
from dfs.master.state.tree.trash import Trashed
from dfs.paths import is_saved_path
from dfs.rules.ids import ChunkHandle

SCANNED_MAX: Final = 10_000  # files, directories and extents that one selection reads
SELECTED_MAX: Final = 20_000  # entries


@dataclass(slots=True)
class Selection:
    """Entries by ID, and the logical bytes that their expiry frees."""

    entries: dict[int, Trashed] = field(default_factory=dict)
    freed_size: int = 0


def oldest_entries(parts: StateParts, accounts: Sequence[bytes], wanted_size: int) -> Selection:
    """Select the accounts' oldest entries that free `wanted_size` bytes. Stop after about `SELECTED_MAX` entries.

    The data of failed writes is left out, because it is the only copy and nobody has deleted it.
    """
    counter = _ReferenceCounter(parts)
    for charge in parts.trash.of_keys.charges_of(accounts):
        if counter.selection.freed_size >= wanted_size or len(counter.selection.entries) >= SELECTED_MAX:
            break
        if (entry := parts.trash.get(charge.trash_id)) is not None and not is_saved_path(entry.path):
            counter.add(charge.trash_id, entry)
    return counter.selection


class _ReferenceCounter:
    """Selects entries once they together hold all references to a chunk on the servers, or to an erasure group.

    What is too large to count, or comes after `SCANNED_MAX`, is assumed to free its size.
    """

    def __init__(self, parts: StateParts) -> None:
        self.selection = Selection()
        self._chunks, self._budget = parts.chunks, SCANNED_MAX
        self._holders: defaultdict[ChunkHandle, list[tuple[int, Trashed]]] = defaultdict(list)

    def add(self, trash_id: int, entry: Trashed) -> None:
        for node in _unshared_nodes(entry.node):
            if self._budget <= 0:
                self._select([(trash_id, entry)], entry.node.size)
                return
            self._budget -= 1
            if isinstance(node, File):
                self._add_file(trash_id, entry, node)

    def _add_file(self, trash_id: int, entry: Trashed, file: File) -> None:
        if extents.is_paged(file.extents) or extents.count(file.extents) > self._budget:
            self._select([(trash_id, entry)], file.size - file.hole_size)
            return
        self._budget -= extents.count(file.extents)
        for handle in extents.handles(file.extents):
            self._holders[handle].append((trash_id, entry))
            chunk = self._chunks.view(handle)
            if chunk is None or chunk.reference_count != len(self._holders[handle]):
                continue
            if chunk.group is None:
                freed = {handle: chunk} if chunk.servers else {}
            else:
                freed = {key: it for key, it in self._chunks.member_views(chunk.group).items() if it.reference_count}
            if all(it.reference_count == len(self._holders[key]) for key, it in freed.items()):
                for key, it in freed.items():
                    self._select(self._holders[key], it.length)

    def _select(self, entries: list[tuple[int, Trashed]], freed_size: int) -> None:
        self.selection.entries.update(entries)
        self.selection.freed_size += freed_size


def _unshared_nodes(root: Node) -> Iterator[Node]:
    """Yield the files and directories of a subtree, without those that it shares with a snapshot."""
    pending: list[Iterator[Node]] = [iter([root])]
    while pending:
        if (node := next(pending[-1], None)) is None:
            pending.pop()
        elif not isinstance(node, Directory):
            yield node
        elif node.entries.sharers == 1:
            yield node
            pending.append(_unshared_children(node.entries))


def _unshared_children(table: EntryTable[Node]) -> Iterator[Node]:
    return (node for _, block in table.blocks() if not table.shares(block) for node in block if not table.shares(node))
