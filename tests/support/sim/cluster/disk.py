"""What a simulated chunk server stores. Data has no bytes: only a length, and the blocks that are intact."""

from dataclasses import dataclass, field
from itertools import pairwise
from typing import NamedTuple

from dfs.net.messages import BackupFile, HistoryMark
from dfs.net.parts import ReplicaReport
from dfs.rules.ids import ChunkHandle
from dfs.rules.small_data import VOLUME_CHUNK_MAX

BLOCKS = (1, 2, 4)  # every chunk has three blocks; a set of them is a bit mask
WHOLE = sum(BLOCKS)


def block_pieces(offset: int, length: int, chunk_length: int) -> dict[int, tuple[int, int]]:
    """Return the offset and length of the part of a range that is in each block."""
    cuts = [min(max(offset, chunk_length * it // len(BLOCKS)), offset + length) for it in range(len(BLOCKS) + 1)]
    return {it: (start, stop - start) for it, (start, stop) in zip(BLOCKS, pairwise(cuts), strict=True) if start < stop}


class Copy(NamedTuple):
    """Bytes of one chunk. An unsealed tail has the chunk at any length up to its own."""

    length: int
    intact: int = WHOLE
    is_tail: bool = False
    is_sealed: bool = True

    def blocks_at(self, length: int) -> int:
        return self.intact if self.length == length or (not self.is_sealed and self.length > length) else 0


@dataclass(slots=True)
class Tail:
    length: int = 0
    is_fresh: bool = True  # its server has not restarted
    is_open: bool = True
    is_sealed: bool = False
    size_max: int = 0  # on the head, if a quota allows less than a chunk

    @property
    def has_data(self) -> bool:
        """A seal copies a small tail, and moves a large one. Of that, only the record of the seal remains."""
        return not self.is_sealed or self.length <= VOLUME_CHUNK_MAX


def report_of(handle: ChunkHandle, length: int) -> ReplicaReport:
    """A tail that is sealed at two lengths has two checksums."""
    return ReplicaReport(handle, length, length ^ 7)


@dataclass(slots=True)
class Disk:
    replicas: dict[ChunkHandle, Copy] = field(default_factory=dict)  # corruption in these has not been noticed
    damaged: dict[ChunkHandle, list[Copy]] = field(default_factory=dict)
    tails: dict[ChunkHandle, Tail] = field(default_factory=dict)
    backups: dict[BackupFile, bytes] = field(default_factory=dict)
    mark: HistoryMark | None = None

    @property
    def used(self) -> int:
        return sum(copy.length for copy in self.replicas.values())

    def handles(self) -> list[ChunkHandle]:
        return sorted({*self.replicas, *self.damaged, *self.tails})

    def copies(self, handle: ChunkHandle) -> list[Copy]:
        found = list(self.damaged.get(handle, ()))
        if (replica := self.replicas.get(handle)) is not None:
            found.append(replica)
        if (tail := self.tails.get(handle)) is not None and tail.has_data:
            found.append(Copy(tail.length, is_tail=True, is_sealed=tail.is_sealed))
        return found
