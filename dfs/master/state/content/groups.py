"""The erasure groups of the chunk map, indexed by shape (docs/internals/erasure.md).

Groups whose members are on the same servers and have the same targets share a *shape*. Each set of six servers has 15
healthy shapes for 4+2, so the leader assesses the groups without visiting them. Only the chunk map modifies this table.
"""

from collections.abc import Iterable, Iterator
from functools import lru_cache
from typing import Final, NamedTuple

import msgspec

from dfs.master.state.views import Group
from dfs.rules.erasure import Code
from dfs.rules.ids import ChunkHandle, ServerId

SLOTS_CACHED_MAX: Final = 4096  # equal slots share one object; a server has about three distinct ones


class Slot(NamedTuple):
    """A member of a group, without its identity."""

    home: ServerId  # one of `servers`, or NO_HOME
    servers: tuple[ServerId, ...]
    replication: int  # the highest factor of its files; 0 for parity and for a member that no file uses
    goal: int  # the number of replicas that it should have


slot_of: Final = lru_cache(SLOTS_CACHED_MAX)(Slot)


class Shape(msgspec.Struct, gc=False):
    """The groups that have the same code and sorted slots. `sizes` has the total length of each slot's members."""

    code: Code
    slots: tuple[Slot, ...]
    sizes: tuple[int, ...]
    ids: dict[ChunkHandle, None]


class GroupTable:
    """The groups by ID, in the order of their creation, and by shape."""

    def __init__(self) -> None:
        self._groups: dict[ChunkHandle, Group] = {}
        self._shapes: dict[tuple[Code, tuple[Slot, ...]], Shape] = {}
        self.change_token = object()  # replaced by every change
        self.parity_size = 0  # of all replicas
        self.weakening_count = 0  # of lost replicas and raised replication factors; not part of the replicated state

    def __len__(self) -> int:
        return len(self._groups)

    def __iter__(self) -> Iterator[Group]:
        return iter(self._groups.values())

    def get(self, group_id: ChunkHandle) -> Group | None:
        return self._groups.get(group_id)

    def shapes(self) -> list[Shape]:
        """Return the shapes. Later commands update them in place, and may leave them empty."""
        return list(self._shapes.values())

    def add(self, group: Group) -> None:
        self._groups[group.id] = group

    def remove(self, group: Group) -> None:
        del self._groups[group.id]

    def count(self, group: Group, members: list[tuple[Slot, int]], sign: int) -> None:
        """Add a group to its shape, or subtract it if `sign` is -1. `members` has the slot and length of each."""
        self.change_token = object()
        self.parity_size += sign * sum([len(slot.servers) * size for slot, size in members[-group.code.parity_count :]])
        slots, lengths = zip(*sorted(members), strict=True)
        shape = self._shapes.get((group.code, slots))
        if shape is None:
            shape = self._shapes[group.code, slots] = Shape(group.code, slots, lengths, {})
        else:
            shape.sizes = tuple([size + sign * length for size, length in zip(shape.sizes, lengths, strict=True)])
        if sign > 0:
            shape.ids[group.id] = None
        else:
            del shape.ids[group.id]
        if not shape.ids:
            del self._shapes[group.code, slots]

    def free_in_steps(self, step: int) -> Iterator[None]:
        for table in (self._shapes, self._groups):
            while table:
                for _ in range(min(step, len(table))):
                    table.popitem()
                yield

    def check_shapes(self, groups: Iterable[tuple[Group, list[tuple[Slot, int]]]]) -> None:
        """Raise AssertionError unless the homes are valid and the index matches the members of `groups`."""
        expected = GroupTable()
        for group, members in groups:
            homes = [slot.home for slot, _ in members if slot.home]
            assert len(set(homes)) == len(homes), f"two members of {group} have the same home"
            assert all(slot.home in slot.servers for slot, _ in members if slot.home), f"{group}: a home has no replica"
            expected.count(group, members, 1)
        assert (self._shapes, self.parity_size) == (expected._shapes, expected.parity_size), "the shapes are outdated"
