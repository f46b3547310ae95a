"""The leader's table of surplus replicas in their grace period. Pure; the current time is an argument."""

from collections import Counter
from collections.abc import Iterator
from functools import partial
from itertools import takewhile

from dfs.rules.ids import ChunkHandle, ServerId

TRIMS_WAITING_MAX = 20_000  # per server: unlisted replicas awaiting deletion


class SurplusReplicas:
    """Replicas of over-replicated chunks that were removed from the chunk map and await deletion.

    They leave the map immediately, so that no new reader is sent to them, and are deleted after `garbage_grace`, so
    that reads in progress can finish. They stay intact until then, and return to the map if the chunk needs them.
    """

    def __init__(self) -> None:
        self._due_s: dict[ServerId, dict[ChunkHandle, float]] = {}
        self._servers: dict[ChunkHandle, tuple[ServerId, ...]] = {}
        self._lengths: dict[ChunkHandle, int] = {}
        self._sizes = Counter[ServerId]()
        self._early_s: dict[ServerId, float] = {}

    def __len__(self) -> int:
        return sum(map(len, self._due_s.values()))

    def __iter__(self) -> Iterator[tuple[ServerId, ChunkHandle, float]]:
        """Yield (server, chunk, earliest deletion time). The collection may be modified during iteration."""
        for server_id, handles in list(self._due_s.items()):
            for handle, due_s in list(handles.items()):
                yield server_id, handle, due_s

    def due(self, now_s: float) -> Iterator[tuple[ServerId, ChunkHandle, float]]:
        """Yield the surplus replicas whose grace period has ended. All wait equally long, so these are the oldest."""
        for server_id, handles in list(self._due_s.items()):
            due = list(takewhile(partial(self.is_due, server_id, now_s=now_s), handles))
            yield from [(server_id, handle, handles[handle]) for handle in due]

    def hasten(self, server_id: ServerId, early_s: float) -> None:
        """Let all grace periods on a server end this much earlier, until the next call."""
        self._early_s[server_id] = early_s

    def size_on(self, server_id: ServerId) -> int:
        return self._sizes[server_id]

    def room(self, server_id: ServerId) -> int:
        return TRIMS_WAITING_MAX - len(self._due_s.get(server_id, ()))

    def add(self, server_id: ServerId, handle: ChunkHandle, due_s: float, length: int = 0) -> None:
        handles = self._due_s.setdefault(server_id, {})
        if handles.pop(handle, None) is None:
            self._servers[handle] = (*self._servers.get(handle, ()), server_id)
            self._sizes[server_id] += self._lengths.setdefault(handle, length)
        handles[handle] = due_s  # reinsert to keep the dict ordered by due time

    def holds(self, server_id: ServerId, handle: ChunkHandle) -> bool:
        return handle in self._due_s.get(server_id, ())

    def servers_of(self, handle: ChunkHandle) -> set[ServerId]:
        """Return the servers on which a replica of this chunk awaits deletion."""
        return set(self._servers.get(handle, ()))

    def is_due(self, server_id: ServerId, handle: ChunkHandle, now_s: float) -> bool:
        due_s = self._due_s.get(server_id, {}).get(handle)
        return due_s is not None and due_s - self._early_s.get(server_id, 0.0) <= now_s

    def drop(self, server_id: ServerId, handle: ChunkHandle) -> None:
        handles = self._due_s.get(server_id)
        if handles is None or handles.pop(handle, None) is None:
            return
        self._sizes[server_id] -= self._lengths[handle]
        if not handles:
            del self._due_s[server_id]
        if rest := tuple(other for other in self._servers.pop(handle) if other != server_id):
            self._servers[handle] = rest
        else:
            del self._lengths[handle]

    def drop_server(self, server_id: ServerId) -> None:
        self._early_s.pop(server_id, None)
        for handle in list(self._due_s.get(server_id, ())):
            self.drop(server_id, handle)
