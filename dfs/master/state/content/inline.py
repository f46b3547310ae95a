"""Inline chunks: small chunks whose data is temporarily stored in the replicated state instead of on chunk servers.

They have ordinary entries in the chunk map, so the code that handles extents needs no special case for them.
"""

from collections.abc import Iterator
from typing import Final

from dfs.rules.ids import ChunkHandle, ServerId

INLINE: Final = ServerId(b"")  # pseudo server ID that marks a replica set as inline; sorts before all real IDs
MEMORY_MAX: Final = 64 * 1024 * 1024  # bytes for all inline chunks on each master; further data goes to chunk servers
OVERHEAD: Final = 256  # average bytes of memory per chunk in addition to its data (bench/scale/state_scale.py)


class InlineTable:
    """The data of inline chunks, oldest first. Only the chunk map modifies it."""

    def __init__(self) -> None:
        self._contents: dict[ChunkHandle, bytes] = {}
        self.size = 0  # total bytes of data

    def __len__(self) -> int:
        return len(self._contents)

    def __contains__(self, handle: ChunkHandle) -> bool:
        return handle in self._contents

    @property
    def memory_size(self) -> int:
        """Estimated memory use in bytes. The estimate is identical on all masters."""
        return self.size + OVERHEAD * len(self._contents)

    def has_room(self, count: int, size: int) -> bool:
        """Whether `count` more chunks totalling `size` bytes fit within the memory limit."""
        return self.memory_size + size + OVERHEAD * count <= MEMORY_MAX

    def get(self, handle: ChunkHandle) -> bytes:
        """Return a chunk's data, or b"" if the chunk is not inline."""
        return self._contents.get(handle, b"")

    def items(self) -> Iterator[tuple[ChunkHandle, bytes]]:
        """Yield (handle, data), oldest first. No command may be applied during iteration."""
        yield from self._contents.items()

    def put(self, handle: ChunkHandle, content: bytes) -> None:
        self._contents[handle] = content
        self.size += len(content)

    def drop(self, handle: ChunkHandle) -> None:
        self.size -= len(self._contents.pop(handle))

    def free_in_steps(self, step: int) -> Iterator[None]:
        """Empty the table, `step` chunks at a time."""
        while self._contents:
            for _ in range(min(step, len(self._contents))):
                self._contents.popitem()
            yield


def on_servers(servers: tuple[ServerId, ...]) -> tuple[ServerId, ...]:
    """Return a chunk's server IDs without the `INLINE` pseudo-ID, which marks data stored on the masters."""
    return servers[1:] if is_inline(servers) else servers


def is_inline(servers: tuple[ServerId, ...]) -> bool:
    """Whether a chunk's server IDs start with the `INLINE` pseudo-ID, which marks data stored on the masters."""
    return bool(servers) and servers[0] == INLINE
