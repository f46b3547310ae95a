"""Applies dfs.rules.protection to the whole cluster, and to the open tails, which repair does not see."""

from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator
from functools import reduce
from typing import Final

from dfs.master.healing.group_survey import GroupSurvey
from dfs.master.healing.server_set import ServerSet
from dfs.master.servers.view import ClusterView, why_ineligible
from dfs.master.state.content.chunkmap import Tally
from dfs.master.state.parts import StateParts
from dfs.master.state.tree.nodes import File
from dfs.net.parts import ProtectionStatus
from dfs.rules.ids import ChunkHandle, ServerId, allocated_ms
from dfs.rules.protection import Location, Losses, disk_losses, promised_losses, replica_losses
from dfs.runtime.clock import Clock

WEAK_TAIL_MS: Final = 20_000  # the age at which a weak tail is sealed; its successor may get the same chain


def protection_status(
    parts: StateParts, server_set: ServerSet, replicated: list[Tally], groups: GroupSurvey | None, replication: int
) -> ProtectionStatus:
    """Compare all data with its promise. `replication` is the cluster's default."""
    domains = {it.server_id: it.domain for it in server_set if it.availability.is_live}
    domain_count, found = len(server_set.domain_sizes), list[Losses]()
    for _, live_count, goal, _, _ in replicated:
        if goal > 1:
            found.append(promised_losses(goal, 0, domain_count).at_most(Losses(live_count - 1, live_count - 1)))
    confined = list(parts.chunks.single_domain_sets(domains)) if domain_count > 1 else []
    found += [Losses(confined[0].goal - 1, 0)] if confined else []
    weak_tail_count = 0
    for (chain, factor), tails in _by_chain(parts).items():
        promise = promised_losses(factor, 0, domain_count)
        survived = replica_losses([server_set[it] for it in chain if it in domains])
        weak_tail_count += 0 if survived.covers(promise) else len(tails)
        found += [survived.at_most(promise)] if promise.servers else []
    found += [Losses(it.server_losses, it.rack_losses) for it in groups.status().groups] if groups else []
    singles = [(count, size) for _, _, goal, count, size in replicated if goal == 1 < replication]
    unverified = (it for it in server_set if it.availability.is_live and not it.is_verified)
    fewest = reduce(Losses.at_most, found) if found else (None, None)
    return ProtectionStatus(
        server_losses=fewest[0],
        rack_losses=fewest[1],
        single_rack_count=sum([it.count for it in confined if sum(map(domains.__contains__, it.servers)) >= it.goal]),
        weak_tail_count=weak_tail_count,
        single_copy_count=sum([count for count, _ in singles]),
        single_copy_size=sum([size for _, size in singles]),
        is_current=not parts.chunks.groups or _is_current(parts, server_set, groups),
        unchecked_servers=tuple(sorted(it.name for it in unverified if parts.chunks.has_replica_on(it.server_id))),
        domain_kind=parts.servers.layout.topology.domain_kind,
        is_one_machine=parts.servers.layout.topology.is_one_machine,
        disk_losses=None if fewest[0] is None else min([fewest[0], *_disk_losses(parts, domains)]),
    )


def _disk_losses(parts: StateParts, live: Collection[ServerId]) -> Iterator[int]:
    """Yield the disk losses that the data with redundancy survives; nothing if no servers share a disk."""
    layout = parts.servers.layout
    disks = {it.server_id: it.disk for it in layout.of(live)}
    if len(set(disks.values())) == len(disks):
        return

    def places(servers: Iterable[ServerId]) -> list[Location]:
        return layout.of(it for it in servers if it in live)

    for rows in parts.chunks.sets_to_heal():  # nearly every chunk of a large cluster is a set, so this loop is inlined
        yield from {len({*map(disks.get, row.servers), None}) - 2 for row in rows if row.goal > 1}
    for shape in parts.chunks.groups.shapes():
        if shape.ids and any(slot.replication for slot in shape.slots):
            yield disk_losses([places(slot.servers) for slot in shape.slots], shape.code.parity_count)
    yield from (disk_losses([places(chain)], 0) for chain, factor in _by_chain(parts) if factor > 1)


def _is_current(parts: StateParts, server_set: ServerSet, groups: GroupSurvey | None) -> bool:
    if groups is None or groups.weakening_count != parts.chunks.groups.weakening_count:
        return False
    return groups.server_set.topology() == server_set.topology()


def _by_chain(parts: StateParts) -> dict[tuple[frozenset[ServerId], int], list[ChunkHandle]]:
    """Return the open tails by their servers and replication factor."""
    found = defaultdict[tuple[frozenset[ServerId], int], list[ChunkHandle]](list)
    for tail in parts.tails.all():
        if isinstance(file := parts.find(tail.path), File):
            found[frozenset(tail.servers), file.replication].append(tail.handle)
    return found


def improvable_tails(parts: StateParts, view: ClusterView, clock: Clock, size: int) -> set[ChunkHandle]:
    """Return the tails that lack their promised protection, and would have more on the servers that can take `size`."""
    now_s, now_ms, servers = clock.monotonic(), parts.clock_at(clock.wall_ms()), parts.servers.all()
    able = (it for it in servers if not why_ineligible(it, view, now_s, now_ms, size))
    layout, found = parts.servers.layout, set[ChunkHandle]()
    possible = replica_losses(layout.of(it.server_id for it in able if not view.is_failing(it.server_id)))
    for (chain, factor), tails in _by_chain(parts).items():
        survived = replica_losses(layout.of(chain))
        if not survived.covers(possible.at_most(promised_losses(factor, 0, layout.domain_count))):
            found.update(it for it in tails if now_ms - allocated_ms(it) >= WEAK_TAIL_MS)
    return found
