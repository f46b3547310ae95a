"""The leader's table of the chunks that servers hold but that were not committed. Pure."""

from collections.abc import Callable, Iterator
from itertools import batched

from dfs.rules.ids import ChunkHandle, ServerId

UNCLAIMED_MAX = 100_000  # chunks tracked; any others reappear in the next full report


class Unclaimed:
    """Chunks that servers hold but no file references, from puts that are in progress or were interrupted.

    Entries are kept in the order reported. A chunk stays tracked after its servers lose it, because a commit may still
    reference it.
    """

    def __init__(self) -> None:
        self._found: dict[ChunkHandle, tuple[int, tuple[ServerId, ...]]] = {}  # length, servers
        self.is_partial = False  # some chunks were not tracked because of UNCLAIMED_MAX

    def __contains__(self, handle: ChunkHandle) -> bool:
        return handle in self._found

    def servers_of(self, handle: ChunkHandle) -> tuple[ServerId, ...]:
        return self._found.get(handle, (0, ()))[1]

    def stored_size(self, handle: ChunkHandle) -> int:
        """Return the total size of a chunk's reported replicas."""
        length, servers = self._found.get(handle, (0, ()))
        return length * len(servers)

    def record(self, server_id: ServerId, handle: ChunkHandle, length: int) -> None:
        """Record that a server holds a chunk."""
        _, servers = self._found.get(handle, (0, ()))
        if handle not in self._found and len(self._found) >= UNCLAIMED_MAX:
            self.is_partial = True
        elif server_id not in servers:
            self._found[handle] = length, (*servers, server_id)

    def watch(self, handle: ChunkHandle) -> None:
        """Track a chunk's replicas even if no server has reported one, so that a missing replica is noticed."""
        if len(self._found) < UNCLAIMED_MAX // 2:
            self._found.setdefault(handle, (0, ()))

    def remove(self, server_id: ServerId, handle: ChunkHandle) -> None:
        """Record that a server no longer holds a chunk."""
        self.watch(handle)
        if handle in self._found:
            length, servers = self._found[handle]
            self._found[handle] = length, tuple(known for known in servers if known != server_id)

    def drop(self, handle: ChunkHandle) -> None:
        """Stop tracking a chunk that was committed or can no longer be committed."""
        self._found.pop(handle, None)

    def drop_server(self, server_id: ServerId) -> None:
        """Forget the replicas of a server that restarted or was removed."""
        for handle in [handle for handle, (_, servers) in self._found.items() if server_id in servers]:
            self.remove(server_id, handle)

    def clear(self) -> None:
        self._found.clear()
        self.is_partial = False

    def slices(self, size: int) -> Iterator[tuple[ChunkHandle, ...]]:
        """Yield the current handles in batches. The collection may be modified between batches."""
        yield from batched(list(self._found), size)

    def space(self, is_claimed: Callable[[ChunkHandle], bool]) -> tuple[int, int]:
        """Return the number of uncommitted chunks that servers hold, and the total size of their replicas."""
        rest = [found for handle, found in self._found.items() if found[1] and not is_claimed(handle)]
        return len(rest), sum(length * len(servers) for length, servers in rest)
