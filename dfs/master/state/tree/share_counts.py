"""Reference counts for the blocks and nodes that several entry tables share (dfs.master.state.tree.sharing).

Only objects with more than one holder have a count, so a namespace without snapshots pays nothing for it.
"""

from collections.abc import Iterable, Iterator
from typing import Final

_SHARDS: Final = 61  # keeps the pause of a dict resize short; prime, because addresses are aligned


class ShareCounts:
    """The number of holders beyond the first, by object identity. Tables hold blocks, and blocks hold nodes."""

    __slots__ = ("_shards", "generation")

    def __init__(self) -> None:
        self._shards: tuple[dict[int, int], ...] = tuple({} for _ in range(_SHARDS))
        self.generation = 0  # increases whenever an object may have gained a holder

    def __contains__(self, item: object) -> bool:
        """Whether an object has more than one holder."""
        key = id(item)
        return key in self._shards[key % _SHARDS]

    def add(self, items: Iterable[object]) -> None:
        """Add one holder to each object."""
        shards = self._shards
        self.generation += 1
        for key in map(id, items):
            shard = shards[key % _SHARDS]
            shard[key] = shard.get(key, 0) + 1

    def drop(self, item: object) -> bool:
        """Remove one holder of an object; return whether another one remains."""
        key = id(item)
        shard = self._shards[key % _SHARDS]
        count = shard.pop(key, 0)
        if count > 1:
            shard[key] = count - 1
        return count > 0

    def items(self) -> Iterator[tuple[int, int]]:
        """Yield (id(), number of holders) for each shared object."""
        return ((key, count + 1) for shard in self._shards for key, count in shard.items())
