"""Computes from the simulated disks which losses each chunk survives. It shares no code with `GroupHealth`.

Faults may weaken a chunk, but an action of the master must leave it as strong as it was or as its files ask for. An
action is not blamed for a fault that the master cannot have noticed: a stopped server counts until it can be declared
dead, and a lost replica until the chunk map has dropped it. A replica stops counting when its deletion is ordered.
"""

from __future__ import annotations

import contextlib
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from functools import lru_cache
from itertools import combinations
from typing import TYPE_CHECKING, NamedTuple, TypeAlias

from dfs.ids import ChunkHandle
from dfs.master.state.commands import FormGroups
from dfs.master.state.content.chunkmap import ChunkMap
from dfs.master.state.handlers.relocation import RelocateExtents
from dfs.net import messages as m
from tests.support.sim.erasure.servers import SimServer

if TYPE_CHECKING:
    from tests.support.sim.erasure.cluster import SimCluster

Disks: TypeAlias = Mapping[SimServer, Collection[ChunkHandle]]


class Tolerance(NamedTuple):
    """How many servers, or racks, may fail in the worst case; -1 if the chunk is unreadable."""

    servers: int
    racks: int


@lru_cache(10_000)
def survived(own: frozenset[object], others: Sequence[frozenset[object]], parity_count: int) -> int:
    """A chunk is lost with all holders of itself and of `parity_count` other members. Try every such set."""
    return min(len(own.union(*lost)) for lost in combinations(others, parity_count)) - 1


def factor_of(chunks: ChunkMap, handle: ChunkHandle) -> int:
    chunk = chunks.view(handle)
    return chunk.replication if chunk is not None and chunk.reference_count else 0


def used_chunks(chunks: ChunkMap) -> list[ChunkHandle]:
    return [handle for handle, chunk in chunks.chunks() if chunk.reference_count]


class Oracle:
    """Collects `violations`, because the master would catch an exception that is raised during a command."""

    def __init__(self, cluster: SimCluster) -> None:
        self._cluster = cluster
        self.encoded: dict[ChunkHandle, tuple[ChunkHandle, ...]] = {}  # parity -> the members it was computed for
        self.wrong_parity: set[ChunkHandle] = set()
        self.violations: list[str] = []

    def presumed_disks(self) -> Disks:
        cluster = self._cluster
        for server in cluster.servers:
            views = {handle: cluster.chunks.view(handle) for handle in server.lost}
            server.lost = {handle for handle, it in views.items() if it is None or server.server_id in it.servers}
        return {it: it.kept() | it.lost for it in cluster.servers if it.is_up or not cluster.is_known_dead(it)}

    def actual_disks(self) -> dict[SimServer, set[ChunkHandle]]:
        """Return the disks that exist, including those of stopped servers."""
        return {it: it.kept() for it in self._cluster.servers if not it.is_destroyed}

    def tolerance(self, chunks: ChunkMap, handle: ChunkHandle, disks: Disks) -> Tolerance:
        group = chunks.group_of(handle)
        members, parity = (group.members, group.parity) if group else ((handle,), ())
        useless = [it for it in parity if it in self.wrong_parity or self.encoded.get(it) != members]
        holders = {it: [server for server in disks if it in disks[server] and it not in useless] for it in members}

        def losses(domain: str) -> int:
            domains = {it: frozenset(getattr(server, domain) for server in holders[it]) for it in members}
            return survived(domains.pop(handle), tuple(domains.values()), len(parity))

        return Tolerance(losses("server_id"), losses("rack"))

    def weakest(self, chunks: ChunkMap, disks: Disks) -> int:
        """Return the server losses that all chunks of files survive."""
        return min((self.tolerance(chunks, it, disks).servers for it in used_chunks(chunks)), default=len(disks))

    def _measure(self, chunks: ChunkMap, handles: Iterable[ChunkHandle]) -> dict[ChunkHandle, Tolerance]:
        """Return the tolerance of the used chunks among `handles` and the other members of their groups."""
        related = [it for one in handles for it in getattr(chunks.group_of(one), "members", (one,))]
        disks = self.presumed_disks()
        return {it: self.tolerance(chunks, it, disks) for it in related if factor_of(chunks, it)}

    # --- actions of the master

    @contextlib.contextmanager
    def deletion(self, server: SimServer, handle: ChunkHandle) -> Iterator[None]:
        chunks, backup = self._cluster.chunks, self._cluster.backup.parts.chunks
        before, restorable = self._measure(chunks, [handle]), self._measure(backup, [handle])
        for member in before.keys() - {handle}:  # the other members promise it no more than the code does
            before[member] = before[member]._replace(
                servers=min(before[member].servers, len(chunks.group_of(handle).parity))
            )
        yield
        action = f"deleting {handle.hex()[:6]} on {server}"
        self._compare(action, before, checks_racks=chunks.group_of(handle) is not None)
        for member, after in self._measure(backup, [handle]).items():
            if after.servers < min(1, restorable[member].servers):
                self.violations.append(f"{action} leaves {member.hex()[:6]} of the newest backup with {after}")

    @contextlib.contextmanager
    def command(self, command: m.Message) -> Iterator[None]:
        chunks, before = self._cluster.chunks, {}
        if isinstance(command, FormGroups):
            before = self._measure(chunks, [*command.replaced, *(it for new in command.groups for it in new.members)])
        elif isinstance(command, RelocateExtents):
            sources = [it.handle for it in command.sources]
            measured = [it for handle, it in self._measure(chunks, sources).items() if handle in sources]
            before = {command.chunk.handle: min(measured)} if measured else {}
        yield
        self._compare(type(command).__name__, before, checks_racks=isinstance(command, FormGroups))

    def _compare(self, action: str, before: Mapping[ChunkHandle, Tolerance], *, checks_racks: bool) -> None:
        chunks, disks = self._cluster.chunks, self.presumed_disks() if before else {}
        for handle, old in before.items():
            new, factor = self.tolerance(chunks, handle, disks), factor_of(chunks, handle)
            is_exposed = checks_racks and new.racks < min(old.racks, 1, factor - 1) and self.can_span_racks(handle)
            if is_exposed or new.servers < min(old.servers, factor - 1):
                self.violations.append(f"{action} takes {handle.hex()[:6]} (factor {factor}) from {old} to {new}")

    def can_span_racks(self, handle: ChunkHandle) -> bool:
        """Whether the registered servers allow a placement that survives the loss of a rack."""
        staying = {it.address: it.rack for it in self._cluster.parts.servers.all() if not it.is_leaving}
        sizes, group = Counter(staying.values()).values(), self._cluster.chunks.group_of(handle)
        return sum(min(it, len(group.parity)) for it in sizes) >= len(group.members) if group else len(sizes) > 1

    def check_status(self, status: m.ErasureStatus) -> None:
        """The n-th weakest group of the status must not be stronger than the n-th weakest on the disks."""
        chunks, disks = self._cluster.chunks, self.presumed_disks()
        groups = [
            [self.tolerance(chunks, it, disks) for it in one.data if factor_of(chunks, it)] for one in chunks.groups
        ]
        for index, field in enumerate(("server_losses", "rack_losses")):
            actual = sorted(min(it[index] for it in members) for members in groups if members)
            reported = sorted(getattr(row, field) for row in status.groups for _ in range(row.count))
            if len(reported) != len(actual) or any(map(int.__gt__, reported, actual)):
                self.violations.append(f"the status has {field} {reported}, but the disks have {actual}")
