"""The trash entries that each access key has deleted, and which of them must expire early.

A delete by a key is never refused. If it takes the key over its limit, the key's oldest entries expire. The key could
have deleted those permanently itself, which is not true of other entries in its directory, so only they are charged to
it. The entries of the command that exceeded the limit are kept. The oldest entries also give way to the key's writes on
a full cluster (dfs.master.files.reclamation).

Entries are charged to an *account*, which is normally the ID of a key. What the cluster secret deletes with `yields_to`
goes to a second account of the key, which has no limits, and so gives way only on a full cluster.
"""

from bisect import bisect_left
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Final, NamedTuple

import msgspec

from dfs.net.messages import KeyRecord

KEY_TRASH_NODES_MAX = 2_000_000  # files and directories: a tenth of the cluster's limit
STEP_MAX = 1_000  # entries expired after each command, as many as one `DeleteMany` adds


class TrashCharge(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The account of a trash entry, and the entry's files, directories and logical bytes at that time."""

    trash_id: int
    key_id: bytes
    node_count: int
    size: int


class TrashExcess(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A key whose entries before `kept_id` are expiring until it is within its limits. `size_max` 0 is unlimited."""

    key_id: bytes
    kept_id: int
    size_max: int


class EarlyExpiry(NamedTuple):
    """Entries of one key that expired early, for the leader's log. `last_path` is the original path of the newest."""

    key_id: bytes
    entry_count: int
    size: int
    last_id: int
    last_path: str


@dataclass(slots=True)
class _Usage:
    ids: list[int] = field(default_factory=list)  # ascending
    node_count: int = 0
    size: int = 0


_UNUSED: Final = _Usage()


def trash_account(key: KeyRecord) -> bytes:
    """Return a key's own account. A loss of rights starts a new one: the key may no longer delete what the old has."""
    return key.key_id + key.reductions.to_bytes(8) if key.reductions else key.key_id


def yielding_account(key_name: str) -> bytes:
    """Return a key's second account. It goes by name, so that it passes to the replacement of a revoked key."""
    return b"yields to the key " + key_name.encode()  # longer than a key ID


class KeyTrash:
    """The usage of the trash by access key. `Trash` reports every removal, so the sums follow its content."""

    def __init__(self) -> None:
        self._charges: dict[int, TrashCharge] = {}  # by ascending trash ID
        self._usage: dict[bytes, _Usage] = {}
        self.excesses: dict[bytes, TrashExcess] = {}  # by key ID, in the order in which they are served

    def rows(self) -> Iterator[TrashCharge]:
        return iter(self._charges.values())

    @property
    def last_id(self) -> int:
        """The ID of the newest counted entry, or 0."""
        return next(reversed(self._charges), 0)

    def charge(self, charge: TrashCharge) -> None:
        """Count an entry, whose ID must be greater than those of all counted entries."""
        self._charges[charge.trash_id] = charge
        usage = self._usage.setdefault(charge.key_id, _Usage())
        usage.ids.append(charge.trash_id)
        usage.node_count += charge.node_count
        usage.size += charge.size

    def forget(self, trash_ids: Iterable[int]) -> None:
        """Stop counting entries that have left the trash. The IDs must be ascending."""
        removed: defaultdict[bytes, list[int]] = defaultdict(list)
        for trash_id in trash_ids:
            if (charge := self._charges.pop(trash_id, None)) is not None:
                removed[charge.key_id].append(trash_id)
                self._usage[charge.key_id].node_count -= charge.node_count
                self._usage[charge.key_id].size -= charge.size
        for key_id, ids in removed.items():
            delete_sorted(self._usage[key_id].ids, ids)
            if not self._usage[key_id].ids:
                del self._usage[key_id]

    def size_of(self, accounts: Sequence[bytes]) -> int:
        return sum(self._usage.get(account, _UNUSED).size for account in accounts)

    def charges_of(self, accounts: Sequence[bytes]) -> Iterator[TrashCharge]:
        """Yield the entries of one account after another, oldest first."""
        return (self._charges[it] for account in accounts for it in self._usage.get(account, _UNUSED).ids)

    def is_charged(self, trash_id: int, accounts: Sequence[bytes]) -> bool:
        return trash_id in self._charges and self._charges[trash_id].key_id in accounts

    def enforce(self, excess: TrashExcess) -> None:
        """Schedule the expiry of a key's oldest entries if it is over a limit."""
        if self._due(excess, 1):
            self.excesses[excess.key_id] = excess
        else:
            self.excesses.pop(excess.key_id, None)

    def take_due(self) -> tuple[bytes, list[int]]:
        """Return the next key of `excesses`, and up to `STEP_MAX` of its entries, which the caller must remove."""
        excess = self.excesses.pop(next(iter(self.excesses)))
        due = self._due(excess, STEP_MAX + 1)
        if len(due) > STEP_MAX:
            self.excesses[excess.key_id] = excess
        return excess.key_id, due[:STEP_MAX]

    def _due(self, excess: TrashExcess, limit: int) -> list[int]:
        usage = self._usage.get(excess.key_id, _UNUSED)
        node_count, size = usage.node_count, usage.size
        due: list[int] = []
        for trash_id in usage.ids:
            is_over = node_count > KEY_TRASH_NODES_MAX or 0 < excess.size_max < size
            if not is_over or trash_id >= excess.kept_id or len(due) == limit:
                break
            due.append(trash_id)
            node_count -= self._charges[trash_id].node_count
            size -= self._charges[trash_id].size
        return due

    def check_invariants(self, trash_ids: Iterable[int]) -> None:
        charged = [trash_id for trash_id in trash_ids if trash_id in self._charges]
        assert list(self._charges) == charged, "a key is charged for an entry that is not in the trash"
        recounted = KeyTrash()
        for charge in self.rows():
            recounted.charge(charge)
        assert recounted._usage == self._usage, "the trash usage of an access key does not add up"


def delete_sorted(ids: list[int], removed: Sequence[int]) -> None:
    """Delete some of the IDs of a sorted list, given in ascending order.

    The list is modified only once, because each deletion from a million IDs takes 1 ms.
    """
    kept: list[int] = []
    start = position = bisect_left(ids, removed[0]) if removed else 0
    for trash_id in removed:
        found = bisect_left(ids, trash_id, position)
        kept += ids[position:found]
        position = found + 1
    ids[start:position] = kept
