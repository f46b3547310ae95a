"""The chunk map: the replica locations and reference count of every sealed chunk.

A chunk that loses its last reference is tracked as garbage until every server has confirmed deleting its replica.
A member of an erasure group stays in the map until the group is dissolved, because the other members need it.

The map is designed for millions of chunks. A chunk takes 150 bytes including its key and dict slot, and the map is
sharded so that neither a resize nor a scan causes a long pause. Python's garbage collector tracks none of the records,
and skips the shards, which exist when the master freezes its objects at startup.

Unlike GFS (SOSP 2003, section 2.6.1), replica locations are part of the replicated state.
"""

from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from itertools import islice
from typing import Final

import msgspec

from dfs.master.state.content import extents
from dfs.master.state.content.extent_pages import PageRow, PageRows, PageTable
from dfs.master.state.content.groups import GroupTable, Slot, slot_of
from dfs.master.state.content.inline import INLINE, InlineTable, is_inline, on_servers
from dfs.master.state.table import UNCHANGED, ExportField, Table, hex_field, hex_list_field, require
from dfs.master.state.views import NO_HOME, ChunkView, GarbageChunk, Group
from dfs.net.frames import PAYLOAD_SIZE_MAX
from dfs.rules.ids import ID_SIZE, ChunkHandle, ServerId, id_text

CHUNK_LENGTH_MAX = PAYLOAD_SIZE_MAX  # bytes
SETS_PER_PIECE = 300  # replica sets checked before yielding to the event loop: about 3 ms
FREE_STEP_MAX = 4_000  # objects of a replaced state that are freed per step: about 1 ms
type Tally = tuple[int, int, int, int, int]  # registered, live and target replicas; chunk count; bytes
_INTERNED_SHARDS = 16
_SHARDS = 256  # indexed by the first byte of the handle, which is random


class ReplicaSet(msgspec.Struct, gc=False):
    """The chunks that have the same servers and replication factor (`goal`): `count` chunks, `size` bytes in total."""

    servers: tuple[ServerId, ...]
    goal: int
    count: int = 0
    size: int = 0
    is_coded: bool = False  # they are members of erasure groups, and so need fewer replicas


class Chunk(msgspec.Struct, gc=False):
    """A sealed chunk. It cannot be part of a reference cycle, so GC tracking is off."""

    length: int
    crc: int
    reference_count: int
    replicas: ReplicaSet


class CodedChunk(Chunk, gc=False):
    """A chunk in an erasure group. With `is_expanding`, it regains its replicas in order to leave the group."""

    group: Group
    home: ServerId
    is_expanding: bool = False

    def slot(self) -> Slot:
        factor = self.replicas.goal
        is_replicated = factor and (self.is_expanding or not self.group.code.covers(factor))
        return slot_of(self.home, self.replicas.servers, factor, factor if is_replicated else 1)

    def view(self) -> ChunkView:
        home, servers, factor, goal = self.slot()
        return ChunkView(self.length, self.crc, goal, servers, self.reference_count, False, self.group, home, factor)


class Garbage(msgspec.Struct, gc=False):
    """An unreferenced chunk whose deletion `servers` have not confirmed yet."""

    length: int
    servers: tuple[ServerId, ...]
    since_ms: int


class InternTable:
    """The handles and server tuples of a checkpoint that is being loaded, so that later rows share their objects."""

    def __init__(self) -> None:
        # Sharded so that no dict resize causes a long pause, but into few enough shards that their memory is returned
        # to the operating system when freed.
        self._handles: list[dict[ChunkHandle, ChunkHandle]] = [{} for _ in range(_INTERNED_SHARDS)]
        self._servers: dict[tuple[ServerId, ...], tuple[ServerId, ...]] = {}
        self.server_ids: set[ServerId] = set()  # of all tuples

    def add_handle(self, handle: ChunkHandle) -> None:
        handles = self._handles[handle[0] % _INTERNED_SHARDS]
        if len(handle) != ID_SIZE or handle in handles:
            raise ValueError("invalid or duplicate chunk handle")
        handles[handle] = handle

    def handle(self, handle: bytes) -> ChunkHandle:
        """Return the chunk map's object for a handle; raise KeyError if the chunk is unknown."""
        return self._handles[handle[0] % _INTERNED_SHARDS][handle]  # type: ignore[index]

    def servers(self, servers: tuple[ServerId, ...]) -> tuple[ServerId, ...]:
        self.server_ids.update(servers)
        return self._servers.setdefault(servers, servers)

    def free_in_steps(self) -> Iterator[None]:
        for handles in self._handles:
            handles.clear()
            yield
        self._servers.clear()


class ChunkMap:
    """Referenced chunks and garbage chunks. Both iterate in the same order on every master.

    Chunks are ordered by the first byte of the handle, then by insertion. Garbage is ordered oldest first.

    A chunk's target replica count (`goal`) is the highest replication factor of the files that reference it, including
    files in the trash, in snapshots and in deleted trees that are not freed yet. Nearly all chunks are referenced with
    a single factor; `_by_factor` holds the per-factor reference counts of the others.
    """

    def __init__(self) -> None:
        self._shards: tuple[dict[ChunkHandle, Chunk], ...] = tuple({} for _ in range(_SHARDS))
        self._count = 0
        self._sets: dict[int, dict[tuple[ServerId, ...], ReplicaSet]] = {}  # goal -> servers -> set
        self._coded_sets: dict[int, dict[tuple[ServerId, ...], ReplicaSet]] = {}  # the same, for members
        self._ids: dict[ServerId, ServerId] = {}  # interned server IDs
        self._by_factor: dict[ChunkHandle, dict[int, int]] = {}  # handle -> replication factor -> references
        self._garbage: dict[ChunkHandle, Garbage] = {}
        self._garbage_counts: Counter[ServerId] = Counter()
        self.garbage_stored_size = 0
        self.inline = InlineTable()
        self.pages = PageTable()
        self.groups = GroupTable()
        self.interned = InternTable()  # emptied after a checkpoint was loaded
        self.on_release: Callable[[ChunkHandle], None] | None = None  # called before a chunk leaves the map

    # --- reads

    def __len__(self) -> int:
        return self._count

    def __contains__(self, handle: ChunkHandle) -> bool:
        return self._find(handle) is not None

    def is_garbage(self, handle: ChunkHandle) -> bool:
        return handle in self._garbage

    @property
    def unused_count(self) -> int:
        """The number of chunks added but not yet referenced; 0 between commands. O(replica sets)."""
        return sum(replicas.count for replicas in self._sets.get(0, {}).values())

    @property
    def garbage_count(self) -> int:
        return len(self._garbage)

    def _find(self, handle: ChunkHandle) -> Chunk | None:
        return self._shards[handle[0]].get(handle) if handle else None

    def view(self, handle: ChunkHandle) -> ChunkView | None:
        chunk = self._find(handle)
        if chunk is None:
            return None
        if type(chunk) is CodedChunk:
            return chunk.view()
        replicas = chunk.replicas
        servers = replicas.servers
        if is_inline(servers):
            return ChunkView(chunk.length, chunk.crc, replicas.goal, servers[1:], chunk.reference_count, is_inline=True)
        return ChunkView(chunk.length, chunk.crc, replicas.goal, servers, chunk.reference_count)

    def handles(self, first_piece: int = 0) -> Iterator[list[ChunkHandle]]:
        """Yield all handles, one shard at a time. The map may change between shards.

        A chunk that exists throughout the scan is yielded exactly once. The scan starts at shard `first_piece` and
        wraps around. The number of shards is fixed, so each has about 4,000 handles per million chunks.
        """
        for number in range(_SHARDS):
            yield list(self._shards[(first_piece + number) % _SHARDS])

    def handles_on(self, server_id: ServerId) -> Iterator[list[ChunkHandle]]:
        """Yield the handles of the chunks that have a registered replica on a server, one shard at a time."""
        for shard in self._shards:
            yield [handle for handle, chunk in shard.items() if server_id in chunk.replicas.servers]

    def replicas_on(self, servers: Collection[ServerId]) -> Iterator[list[tuple[ServerId, ChunkHandle]]]:
        """Yield (server, chunk) for the registered replicas on a set of servers, one shard at a time."""
        for shard in self._shards:
            yield [(it, handle) for handle, chunk in shard.items() for it in chunk.replicas.servers if it in servers]

    def chunks(self) -> Iterator[tuple[ChunkHandle, Chunk]]:
        for shard in self._shards:
            yield from shard.items()

    def garbage(self, start_at: int = 0) -> Iterator[GarbageChunk]:
        """Yield garbage chunks, oldest first, from index `start_at`. Skipping a million takes 10 ms.

        The caller must consume a bounded number and apply no command while iterating.
        """
        for handle, item in islice(self._garbage.items(), start_at, None):
            yield GarbageChunk(handle, item.length, item.servers, item.since_ms)

    def garbage_since(self, since_ms: int) -> Iterator[GarbageChunk]:
        """Yield the garbage released at or after `since_ms`, newest first. The rules of `garbage` apply."""
        for handle, item in reversed(self._garbage.items()):
            if item.since_ms < since_ms:
                return
            yield GarbageChunk(handle, item.length, item.servers, item.since_ms)

    def garbage_of(self, handle: ChunkHandle) -> GarbageChunk | None:
        item = self._garbage.get(handle)
        return None if item is None else GarbageChunk(handle, item.length, item.servers, item.since_ms)

    def garbage_handles(self) -> list[ChunkHandle]:
        return list(self._garbage)

    def garbage_servers(self, handle: ChunkHandle) -> tuple[ServerId, ...]:
        """Return the servers that may still hold a replica of a garbage chunk."""
        item = self._garbage.get(handle)
        return () if item is None else item.servers

    def is_garbage_on(self, handle: ChunkHandle, server_id: ServerId) -> bool:
        item = self._garbage.get(handle)
        return item is not None and server_id in item.servers

    def tallies(self, live: Collection[ServerId] | None) -> Iterator[Tally]:
        """Yield (registered replicas, live replicas, target replicas, chunk count, bytes), grouped by the first three.

        The cost is linear in the number of distinct server combinations: 45 ms for 115,000, which a large cluster of
        100 servers can have. Chunks stored on the masters (inline) are reported with a target of 0 and with their real
        target as the live count, so they never appear under-replicated. Members of erasure groups are omitted.
        """
        dead = frozenset(() if live is None else self._ids.keys() - frozenset(live))
        for goal, sets in self._sets.items():
            totals: dict[tuple[int, int], list[int]] = {}
            for servers, replicas in sets.items():
                count = len(servers)
                if is_inline(servers):
                    yield count - 1, goal, 0, replicas.count, replicas.size
                    continue
                key = (count, count if dead.isdisjoint(servers) else count - len(dead.intersection(servers)))
                total = totals.get(key)
                if total is None:
                    totals[key] = [replicas.count, replicas.size]
                else:
                    total[0] += replicas.count
                    total[1] += replicas.size
            for (count, live_count), (chunk_count, size) in totals.items():
                yield count, live_count, goal, chunk_count, size

    def single_domain_sets(self, domains: Mapping[ServerId, str]) -> Iterator[ReplicaSet]:
        """Yield the sets that should have several replicas, and have some, but in only one domain of these servers."""
        for goal, sets in self._sets.items():
            for servers, replicas in sets.items() if goal > 1 else ():
                first, last = (
                    domains.get(servers[0]) if servers else None,
                    domains.get(servers[-1]) if servers else None,
                )
                if first and last and first != last:  # the fast path for nearly all of them
                    continue
                if not is_inline(servers) and len({domains[it] for it in servers if it in domains}) == 1:
                    yield replicas

    def replication_min(self, handle: ChunkHandle) -> int:
        """Return the lowest replication factor of the files that use a chunk."""
        return min(self._by_factor.get(handle) or (self._shards[handle[0]][handle].replicas.goal,))

    def sets_to_heal(self) -> Iterator[list[ReplicaSet]]:
        """Yield batches of replica sets (chunks with the same servers and factor), except inline and coded ones.

        The chunk map may change between batches.
        """
        sets = [replicas for sets in self._sets.values() for replicas in sets.values()]
        for start in range(0, len(sets), SETS_PER_PIECE):
            piece = sets[start : start + SETS_PER_PIECE]
            yield [replicas for replicas in piece if replicas.count and not is_inline(replicas.servers)]

    def sets_on(self, server_id: ServerId) -> list[ReplicaSet]:
        """Return the replica sets that include a server, without the coded ones. O(replica sets)."""
        return [found for sets in self._sets.values() for found in sets.values() if server_id in found.servers]

    def coded_sets(self) -> list[ReplicaSet]:
        """Return the replica sets of the members of erasure groups."""
        return [found for sets in self._coded_sets.values() for found in sets.values()]

    def select[KeyT](
        self, handles: Iterable[ChunkHandle], wanted: Mapping[tuple[tuple[ServerId, ...], int], KeyT]
    ) -> list[tuple[ChunkHandle, KeyT]]:
        """Return (handle, value in `wanted`) for each chunk whose (servers, replication factor) is in `wanted`."""
        found = []
        for handle in handles:
            chunk = self._find(handle)
            if chunk is not None and not chunk.replicas.is_coded:
                key = wanted.get((chunk.replicas.servers, chunk.replicas.goal))
                if key is not None:
                    found.append((handle, key))
        return found

    def replica_count_of(self, server_id: ServerId) -> int:
        """Count the chunks that have a registered replica on a server. O(replica sets)."""
        return sum(it.count for it in (*self.sets_on(server_id), *self.coded_sets()) if server_id in it.servers)

    def has_replica_on(self, server_id: ServerId) -> bool:
        by_goal = (*self._sets.values(), *self._coded_sets.values())
        return any(server_id in servers for sets in by_goal for servers in sets)

    def garbage_count_of(self, server_id: ServerId) -> int:
        return self._garbage_counts.get(server_id, 0)

    # --- changes

    def add(
        self,
        handle: ChunkHandle,
        length: int,
        crc: int,
        servers: Sequence[ServerId],
        replication: int = 0,
        reference_count: int = 0,
        content: bytes = b"",
    ) -> None:
        """Add a chunk that is referenced by `reference_count` extents of files with this replication factor.

        If both are 0, the same command must go on to reference the chunk. `content` is the data of an inline chunk.
        `restore` keeps the same counters for the chunks of a checkpoint; it does not call this method, for speed.
        """
        if content:
            self.inline.put(handle, content)
            servers = (INLINE, *servers)
        replicas = self._intern(tuple(sorted(servers)), replication)
        self._shards[handle[0]][handle] = Chunk(length, crc, reference_count, replicas)
        self._count += 1
        replicas.count += 1
        replicas.size += length

    def restore(self, row: ChunkRow) -> None:
        """Add a chunk of a checkpoint, without references; raise ValueError if it is invalid."""
        handle, length = row.handle, row.length
        self.interned.add_handle(handle)
        try:
            replicas = self._sets[0][row.servers]
        except KeyError:
            self.interned.server_ids.update(row.servers)
            replicas = self._intern(tuple(sorted(row.servers)), 0)
        self._shards[handle[0]][handle] = Chunk(length, row.crc, 0, replicas)
        self._count += 1
        replicas.count += 1
        replicas.size += length

    def reference(self, handle: ChunkHandle, replication: int) -> int:
        """Add a reference from a file with this replication factor; return the chunk's length."""
        chunk = self._shards[handle[0]][handle]
        self._recount(handle, chunk, replication, 1)
        return chunk.length

    def reference_file(self, packed: bytes, replication: int) -> None:
        """Add the references of a file's extent list, with a fast path for the common single-chunk file."""
        chunk = self._shards[packed[0]].get(ChunkHandle(packed)) if packed else None
        if chunk is not None and chunk.replicas.goal == replication and not self._by_factor and chunk.reference_count:
            chunk.reference_count += 1
            return
        if extents.is_paged(packed):
            self.pages.reference(packed, replication)
            return
        for handle in extents.handles(packed):
            self.reference(handle, replication)

    def change_file_replication(self, packed: bytes, old: int, new: int) -> None:
        """Update the references of an extent list after its file's replication factor changed from `old` to `new`."""
        if extents.is_paged(packed):
            self.pages.reference(packed, new)
            self.pages.reference(packed, old, -1)
            return
        for handle in extents.handles(packed):
            self.change_replication(handle, old, new)

    def dereference(self, handle: ChunkHandle, replication: int, now_ms: int) -> None:
        """Drop a reference. Dropping the last one turns the chunk into garbage."""
        chunk = self._shards[handle[0]][handle]
        self._recount(handle, chunk, replication, -1)
        if chunk.reference_count:
            return
        if type(chunk) is CodedChunk:
            chunk.group.released_ms = now_ms
            self._move(chunk, chunk.replicas.servers, 0)
        else:
            self._release(handle, chunk, now_ms)

    def _release(self, handle: ChunkHandle, chunk: Chunk, now_ms: int) -> None:
        if self.on_release is not None:
            self.on_release(handle)
        self._leave(chunk.replicas, chunk.length)
        del self._shards[handle[0]][handle]
        self._count -= 1
        if is_inline(chunk.replicas.servers):
            self.inline.drop(handle)
        if servers := on_servers(chunk.replicas.servers):
            self.add_garbage(GarbageChunk(handle, chunk.length, servers, now_ms))

    def add_garbage(self, item: GarbageChunk) -> None:
        self._garbage[item.handle] = Garbage(item.length, item.servers, item.since_ms)
        self._garbage_counts.update(item.servers)
        self.garbage_stored_size += item.length * len(item.servers)

    def add_replica(self, handle: ChunkHandle, server_id: ServerId, length: int, crc: int) -> None:
        """Register a replica, unless the chunk is unknown or the length or CRC differs from the sealed chunk's."""
        chunk = self._find(handle)
        if chunk is None or chunk.length != length or chunk.crc != crc or server_id in chunk.replicas.servers:
            return
        self._move(chunk, tuple(sorted((*chunk.replicas.servers, server_id))), chunk.replicas.goal)

    def restore_content(self, handle: ChunkHandle, content: bytes) -> None:
        """Attach inline data from a checkpoint to its chunk; raise KeyError or ValueError if they do not match."""
        chunk = self._shards[handle[0]][handle]
        if len(content) != chunk.length or handle in self.inline:
            raise ValueError("inline data is duplicated or does not match the chunk's length")
        self.inline.put(handle, content)
        self._move(chunk, (INLINE, *chunk.replicas.servers), chunk.replicas.goal)

    def drop_inline_data(self, handle: ChunkHandle, wanted: Collection[ServerId]) -> None:
        """Drop the masters' copy of a chunk's data if `wanted` is not empty and all its servers have a replica."""
        chunk = self._find(handle)
        if chunk is not None and handle in self.inline and wanted:
            known = on_servers(chunk.replicas.servers)
            if all(server_id in known for server_id in wanted):
                self.inline.drop(handle)
                self._move(chunk, known, chunk.replicas.goal)

    def drop_replica(self, handle: ChunkHandle, server_id: ServerId, *, is_surplus: bool = False) -> None:
        """Unregister a replica of a chunk or garbage chunk, if present. Garbage is removed with its last replica."""
        chunk = self._find(handle)
        if chunk is None:
            self.forget_garbage(handle, server_id)
        elif server_id in chunk.replicas.servers:
            self.groups.weakening_count += chunk.replicas.is_coded and not is_surplus
            rest = tuple(known for known in chunk.replicas.servers if known != server_id)
            self._move(chunk, rest, chunk.replicas.goal)

    def forget_garbage(self, handle: ChunkHandle, server_id: ServerId) -> None:
        item = self._garbage.get(handle)
        if item is None or server_id not in item.servers:
            return
        item.servers = tuple(known for known in item.servers if known != server_id)
        self.garbage_stored_size -= item.length
        self._garbage_counts[server_id] -= 1
        if not self._garbage_counts[server_id]:
            del self._garbage_counts[server_id]
        if not item.servers:
            del self._garbage[handle]

    def _recount(self, handle: ChunkHandle, chunk: Chunk, replication: int, change: int) -> None:
        goal = chunk.replicas.goal
        if goal == replication and not self._by_factor:  # fast path
            chunk.reference_count += change
            return
        levels = self._by_factor.get(handle)
        if levels is None and (replication == goal or chunk.reference_count == 0):
            wanted = replication
        else:
            if levels is None:
                levels = self._by_factor[handle] = {goal: chunk.reference_count}
            levels[replication] = levels.get(replication, 0) + change
            if not levels[replication]:
                del levels[replication]
            wanted = max(levels)
            if len(levels) == 1:
                del self._by_factor[handle]
        chunk.reference_count += change
        if wanted != goal:
            self._move(chunk, chunk.replicas.servers, wanted)

    def change_replication(self, handle: ChunkHandle, old: int, new: int) -> None:
        """Update one reference after its file's replication factor changed from `old` to `new`."""
        chunk = self._shards[handle[0]][handle]
        if chunk.reference_count == 1:
            self._move(chunk, chunk.replicas.servers, new)
        else:
            self._recount(handle, chunk, new, 1)
            self._recount(handle, chunk, old, -1)

    def _sets_of(self, is_coded: bool) -> dict[int, dict[tuple[ServerId, ...], ReplicaSet]]:
        return self._coded_sets if is_coded else self._sets

    def _intern(self, servers: tuple[ServerId, ...], goal: int, is_coded: bool = False) -> ReplicaSet:
        by_goal = self._sets_of(is_coded)
        try:
            return by_goal[goal][servers]
        except KeyError:
            servers = tuple(self._ids.setdefault(server_id, server_id) for server_id in servers)
            replicas = by_goal.setdefault(goal, {})[servers] = ReplicaSet(servers, goal, is_coded=is_coded)
            return replicas

    def _move(self, chunk: Chunk, servers: tuple[ServerId, ...], goal: int) -> None:
        """Give a chunk these servers and this replication factor."""
        if type(chunk) is CodedChunk:
            self.groups.weakening_count += goal > chunk.replicas.goal and not chunk.group.code.covers(goal)
            with self._reshaping(chunk.group):
                self._join(chunk, servers, goal)
                chunk.home = chunk.home if chunk.home in servers else NO_HOME
        else:
            self._join(chunk, servers, goal)

    def _join(self, chunk: Chunk, servers: tuple[ServerId, ...], goal: int) -> None:
        before = chunk.replicas
        chunk.replicas = replicas = self._intern(servers, goal, type(chunk) is CodedChunk)
        replicas.count += 1
        replicas.size += chunk.length
        self._leave(before, chunk.length)

    def _leave(self, replicas: ReplicaSet, length: int) -> None:
        """Subtract a chunk from a replica set, and remove the set when it becomes empty."""
        replicas.count -= 1
        replicas.size -= length
        if not replicas.count:
            by_goal = self._sets_of(replicas.is_coded)
            del by_goal[replicas.goal][replicas.servers]
            if not by_goal[replicas.goal]:
                del by_goal[replicas.goal]

    # --- erasure groups

    def group_of(self, handle: ChunkHandle) -> Group | None:
        chunk = self._find(handle)
        return chunk.group if type(chunk) is CodedChunk else None

    def members(self, group: Group) -> list[CodedChunk]:
        return list(map(self._member, group.members))

    def member_views(self, group: Group) -> dict[ChunkHandle, ChunkView]:
        return {handle: self._member(handle).view() for handle in group.members}

    def slots(self, group: Group) -> list[Slot]:
        return [member.slot() for member in self.members(group)]

    def form_group(self, group: Group, homes: Sequence[ServerId]) -> None:
        """Add a group. Its members must be in the map, and in no other group."""
        for handle, home in zip(group.members, homes, strict=True):
            old = self._shards[handle[0]][handle]
            self._replace(
                handle,
                CodedChunk(old.length, old.crc, old.reference_count, old.replicas, group, self._ids.get(home, NO_HOME)),
            )
        self.groups.add(group)
        self.groups.count(group, self._sized_slots(group), 1)

    def dissolve_group(self, group: Group, now_ms: int) -> None:
        """Remove a group. Its parity and its unused members become garbage."""
        self.groups.count(group, self._sized_slots(group), -1)
        self.groups.remove(group)
        for handle, old in zip(group.members, self.members(group), strict=True):
            chunk = Chunk(old.length, old.crc, old.reference_count, old.replicas)
            self._replace(handle, chunk)
            if not chunk.reference_count:
                self._release(handle, chunk, now_ms)

    def set_home(self, handle: ChunkHandle, server_id: ServerId, now_ms: int) -> None:
        member = self._member(handle)
        with self._reshaping(member.group):
            member.home, member.group.changed_ms = self._ids[server_id], now_ms

    def set_expanding(self, handle: ChunkHandle, *, is_expanding: bool) -> None:
        member = self._member(handle)
        with self._reshaping(member.group):
            member.is_expanding = is_expanding

    def _member(self, handle: ChunkHandle) -> CodedChunk:
        member = self._shards[handle[0]][handle]
        assert type(member) is CodedChunk, "the chunk is in no group"
        return member

    def _replace(self, handle: ChunkHandle, chunk: Chunk) -> None:
        self._shards[handle[0]][handle] = chunk
        self._join(chunk, chunk.replicas.servers, chunk.replicas.goal)

    def _sized_slots(self, group: Group) -> list[tuple[Slot, int]]:
        return [(member.slot(), member.length) for member in self.members(group)]

    @contextmanager
    def _reshaping(self, group: Group) -> Iterator[None]:
        """Enclose a change of a member, which may give its group another shape."""
        self.groups.count(group, self._sized_slots(group), -1)
        yield
        self.groups.count(group, self._sized_slots(group), 1)

    # --- freeing and checking

    def free_in_steps(self) -> Iterator[None]:
        """Free the map in steps of about 1 ms per million chunks. The map is unusable after the first step."""
        for shard in self._shards:
            shard.clear()
            yield
        yield from self.groups.free_in_steps(FREE_STEP_MAX)
        while self._garbage:
            for _ in range(min(FREE_STEP_MAX, len(self._garbage))):
                self._garbage.popitem()
            yield
        yield from self.pages.free_in_steps(FREE_STEP_MAX)
        yield from self.inline.free_in_steps(FREE_STEP_MAX)

    def check_references(self, expected: dict[ChunkHandle, dict[int, int]]) -> None:
        """Raise AssertionError unless the reference counts match `expected` (handle -> factor -> references)."""
        chunks = {
            handle: chunk
            for handle, chunk in self.chunks()
            if not chunk.replicas.is_coded or chunk.reference_count or chunk.replicas.goal
        }
        assert expected.keys() == chunks.keys(), (
            f"chunks used but unknown: {[id_text(h) for h in expected.keys() - chunks.keys()]}, "
            f"known but unused: {[id_text(h) for h in chunks.keys() - expected.keys()]}"
        )
        for handle, chunk in chunks.items():
            levels, text = expected[handle], id_text(handle)
            count, goal = chunk.reference_count, chunk.replicas.goal
            assert count == sum(levels.values()), f"{text}: {count} references, used with {levels}"
            assert goal == max(levels), f"{text}: goal {goal}, used with {levels}"
            assert self._by_factor.get(handle) == (levels if len(levels) > 1 else None), f"{text}: levels {levels}"

    def check_invariants(self) -> None:
        """Raise AssertionError unless the replica sets, the inline data and the garbage match their counters."""
        chunks = dict(self.chunks())
        assert len(chunks) == self._count, f"{len(chunks)} chunks are stored, the counter is {self._count}"
        tallies: dict[tuple[bool, int, tuple[ServerId, ...]], tuple[int, int]] = {}
        for handle, chunk in chunks.items():
            text, goal = id_text(handle), chunk.replicas.goal
            servers = chunk.replicas.servers
            is_coded = type(chunk) is CodedChunk
            assert self._sets_of(is_coded)[goal].get(servers) is chunk.replicas, (
                f"{text}: its replica set is not interned"
            )
            assert list(servers) == sorted(set(servers)), f"{text}: servers are unsorted or duplicated"
            number, size = tallies.get((is_coded, goal, servers), (0, 0))
            tallies[is_coded, goal, servers] = number + 1, size + chunk.length
        inline = {handle: chunk.length for handle, chunk in chunks.items() if is_inline(chunk.replicas.servers)}
        lengths = {handle: len(content) for handle, content in self.inline.items()}
        assert inline == lengths, f"inline chunks have lengths {inline}, their data has {lengths}"
        assert sum(lengths.values()) == self.inline.size, f"the inline size counter, {self.inline.size}, is wrong"
        kept = {
            (replicas.is_coded, goal, servers): (replicas.count, replicas.size)
            for goal, sets in (*self._sets.items(), *self._coded_sets.items())
            for servers, replicas in sets.items()
        }
        assert kept == tallies, f"tallies are {kept}, the chunks add up to {tallies}"
        assert self._by_factor.keys() <= chunks.keys(), "reference counts exist for unknown chunks"
        assert not self._garbage.keys() & chunks.keys(), "a chunk is both referenced and garbage"
        assert all(item.servers for item in self._garbage.values()), "a garbage chunk has no servers"
        stored = sum(item.length * len(item.servers) for item in self._garbage.values())
        assert stored == self.garbage_stored_size, f"garbage counted {self.garbage_stored_size} B, adds up to {stored}"
        counts = Counter(server for item in self._garbage.values() for server in item.servers)
        assert counts == self._garbage_counts, f"garbage by server is {self._garbage_counts}, adds up to {counts}"
        since = [item.since_ms for item in self._garbage.values()]
        assert since == sorted(since), "garbage is not ordered oldest first"

    def check_groups(self) -> None:
        """Raise AssertionError unless the groups, their members and their shapes agree."""
        members = {handle: chunk.group.id for handle, chunk in self.chunks() if type(chunk) is CodedChunk}
        listed = [(handle, group.id) for group in self.groups for handle in group.members]
        assert sorted(members.items()) == sorted(listed), "the groups and their members disagree"
        self.groups.check_shapes((group, self._sized_slots(group)) for group in self.groups)


# --- checkpoint rows


class ChunkRow(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A chunk and its registered replicas. Its reference count and replication factor are derived from the files."""

    handle: ChunkHandle
    length: int
    crc: int
    servers: tuple[ServerId, ...]


class Chunks(msgspec.Struct, frozen=True, array_like=True, tag=2):
    rows: list[ChunkRow]  # in the chunk map's iteration order


class GarbageRow(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A chunk that no file references and whose replicas await deletion; the fields of `GarbageChunk`."""

    handle: ChunkHandle
    length: int
    servers: tuple[ServerId, ...]
    since_ms: int


class GarbageRows(msgspec.Struct, frozen=True, array_like=True, tag=3):
    rows: list[GarbageRow]  # garbage, oldest first


class InlineRow(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The data of an inline chunk."""

    handle: ChunkHandle
    content: bytes


class InlineRows(msgspec.Struct, frozen=True, array_like=True, tag=17):
    rows: list[InlineRow]  # oldest first; absent before LEVEL_INLINE


def _chunk_rows(chunks: ChunkMap) -> Iterator[tuple[int, ChunkRow]]:
    for handle, chunk in chunks.chunks():
        servers = on_servers(chunk.replicas.servers)
        yield 32 + 18 * len(servers), ChunkRow(handle, chunk.length, chunk.crc, servers)


def _restore_garbage(chunks: ChunkMap, row: GarbageRow) -> None:
    chunks.add_garbage(GarbageChunk(row.handle, row.length, chunks.interned.servers(row.servers), row.since_ms))


def _restore_inline(chunks: ChunkMap, row: InlineRow) -> None:
    require(bool(row.content), "an inline chunk is empty")
    chunks.restore_content(chunks.interned.handle(row.handle), row.content)


_CRC: Final = ExportField("crc32c", "{:08x}".format, lambda text: int(text, 16))
_RECORDS: Final = ExportField(
    "extents", lambda records: extents.to_json(records, 0), lambda listed: extents.pack(extents.from_json(listed))
)
CHUNKS: Final = Table[ChunkMap, ChunkRow](
    piece=Chunks,
    export_name="chunk",
    export_fields={"handle": hex_field("chunk"), "servers": hex_list_field("servers"), "crc": _CRC},
    rows=_chunk_rows,
    restore=ChunkMap.restore,
    check_invariants=ChunkMap.check_invariants,
    on_restore=UNCHANGED,
    on_rollback=UNCHANGED,
    on_incarnation_end=UNCHANGED,
    on_directory_rename=UNCHANGED,
)

PAGES: Final = Table[ChunkMap, PageRow](
    piece=PageRows,
    export_name="page",
    export_fields={"records": _RECORDS},
    rows=lambda chunks: chunks.pages.rows(),
    restore=lambda chunks, row: chunks.pages.restore(row, chunks),
    check_invariants=lambda chunks: chunks.pages.check_invariants(),
    on_restore=UNCHANGED,
    on_rollback=UNCHANGED,
    on_incarnation_end=UNCHANGED,
    on_directory_rename=UNCHANGED,
)

GARBAGE: Final = Table[ChunkMap, GarbageRow](
    piece=GarbageRows,
    export_name="garbage",
    export_fields={"handle": hex_field("chunk"), "servers": hex_list_field("servers")},
    rows=lambda chunks: ((80 + 18 * len(item.servers), GarbageRow(*item)) for item in chunks.garbage()),
    restore=_restore_garbage,
    check_invariants=ChunkMap.check_invariants,
    on_restore=UNCHANGED,
    on_rollback=UNCHANGED,
    on_incarnation_end=UNCHANGED,
    on_directory_rename=UNCHANGED,
)

INLINE_CHUNKS: Final = Table[ChunkMap, InlineRow](
    piece=InlineRows,
    export_name="inline",
    export_fields={"handle": hex_field("chunk"), "content": hex_field("content")},
    rows=lambda chunks: ((24 + len(content), InlineRow(handle, content)) for handle, content in chunks.inline.items()),
    restore=_restore_inline,
    check_invariants=ChunkMap.check_invariants,
    on_restore=UNCHANGED,
    on_rollback=UNCHANGED,
    on_incarnation_end=UNCHANGED,
    on_directory_rename=UNCHANGED,
)
