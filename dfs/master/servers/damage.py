"""The leader's table of damaged replicas, which chunk servers keep in quarantine and report in heartbeats.

A damaged replica is not in the chunk map, so it never counts toward a chunk's replication factor. Readers and copies
still use its good blocks. The table lasts for one leadership term: a server reports it again after it registers.
"""

from collections.abc import Iterable
from itertools import islice

from dfs.master.state.views import ChunkView
from dfs.rules.ids import ChunkHandle, ServerId

DAMAGED_MAX = 200_000  # replicas tracked per server; further ones stay in its quarantine until it registers again


class DamagedReplicas:
    """The damaged replicas by chunk and by server."""

    def __init__(self) -> None:
        self._by_chunk: dict[ChunkHandle, tuple[ServerId, ...]] = {}
        self._by_server: dict[ServerId, dict[ChunkHandle, None]] = {}

    def __len__(self) -> int:
        """Return the number of chunks that have a damaged replica."""
        return len(self._by_chunk)

    def __contains__(self, handle: ChunkHandle) -> bool:
        return handle in self._by_chunk

    def servers_of(self, handle: ChunkHandle) -> tuple[ServerId, ...]:
        return self._by_chunk.get(handle, ())

    def extra_servers(self, handle: ChunkHandle, chunk: ChunkView) -> tuple[ServerId, ...]:
        """Return the servers that have only a damaged replica of a chunk."""
        servers = self._by_chunk.get(handle)
        return tuple(server_id for server_id in servers if server_id not in chunk.servers) if servers else ()

    def handles(self) -> list[ChunkHandle]:
        return list(self._by_chunk)

    def handles_on(self, server_id: ServerId) -> list[ChunkHandle]:
        return list(self._by_server.get(server_id, ()))

    def next_on(self, server_id: ServerId, limit: int) -> list[ChunkHandle]:
        """Return up to `limit` of a server's damaged replicas. Successive calls cycle through all of them."""
        handles = self._by_server.get(server_id, {})
        taken = list(islice(handles, limit))
        for handle in taken:
            handles[handle] = handles.pop(handle)
        return taken

    def update(self, server_id: ServerId, added: Iterable[ChunkHandle], removed: Iterable[ChunkHandle]) -> None:
        """Apply the changes from a server's heartbeat."""
        for handle in added:
            handles = self._by_server.setdefault(server_id, {})
            if handle not in handles and len(handles) < DAMAGED_MAX:
                handles[handle] = None
                self._by_chunk[handle] = (*self.servers_of(handle), server_id)
        for handle in removed:
            if handle in self._by_server.get(server_id, ()):
                del self._by_server[server_id][handle]
                self._by_chunk[handle] = tuple(other for other in self._by_chunk[handle] if other != server_id)
                if not self._by_chunk[handle]:
                    del self._by_chunk[handle]

    def drop_server(self, server_id: ServerId) -> None:
        """Forget the replicas of a server that restarted or was removed."""
        self.update(server_id, (), self.handles_on(server_id))
        self._by_server.pop(server_id, None)

    def clear(self) -> None:
        self._by_chunk.clear()
        self._by_server.clear()
