"""The replicated table of access keys. It holds no secrets.

A revoked key stays in the table, so that its user gets a precise error and the audit log can be interpreted. It is
dropped when the table is full.
"""

from collections.abc import Iterator
from heapq import nsmallest
from itertools import takewhile
from typing import Final

import msgspec
from msgspec.structs import replace

from dfs.errors import LimitExceeded, NotFound
from dfs.master.state.path_table import PathTable
from dfs.master.state.reply_budget import first_page
from dfs.master.state.table import UNCHANGED, ExportField, ExtendedTable, Table, hex_field, require
from dfs.net.messages import KEYS_PAGE_MAX, KeyRecord, KeyState
from dfs.net.security.access_key import GENERATION_MAX
from dfs.rules.ids import ID_SIZE

KEYS_MAX: Final = 10_000  # including revoked keys
KEY_SHARE: Final = 10  # one key may use a tenth of each of the cluster's limits
CROWDED_SHARE: Final = 4  # and a quarter of what the other clients leave, which is less once they use half
FIRST_GENERATION: Final = 1
REVOCATIONS_MIN: Final = 1_000  # the latest revocations and rotations are always sent to chunk servers
REVOCATIONS_KEPT_MS: Final = 600_000  # so are all within this time, which is twice the lifetime of a key's tokens


def is_crowded(own: int, used: int, capacity: int) -> bool:
    """Whether a key that holds `own` of the `used` units of a resource must leave the rest to other clients.

    With fixed shares alone, ten keys could take everything. Keys never get the last share, which is reserved for nodes.
    """
    return CROWDED_SHARE * own >= capacity - capacity // KEY_SHARE - (used - own)


class KeyTable:
    """Access keys by ID, in the order of their last change."""

    def __init__(self) -> None:
        self._keys: dict[bytes, KeyRecord] = {}
        self._names: dict[str, bytes] = {}  # the keys that are not revoked
        self._revocations: tuple[tuple[bytes, int], ...] | None = None  # a cache
        self.by_root = PathTable[dict[bytes, None]]()  # the IDs of all keys by granted path, including revoked ones

    def __len__(self) -> int:
        return len(self._keys)

    def __iter__(self) -> Iterator[KeyRecord]:
        return iter(self._keys.values())

    def get(self, key_id: bytes) -> KeyRecord | None:
        return self._keys.get(key_id)

    def covering(self, path: str) -> Iterator[KeyRecord]:
        """Yield the key of each grant at or above a path."""
        return (self._keys[key_id] for root in self.by_root.paths_above(path) for key_id in self.by_root[root])

    def has_name(self, name: str) -> bool:
        return name in self._names

    def named(self, name: str) -> KeyRecord:
        """Return the key that has this name and is not revoked; raise `NotFound`."""
        if name not in self._names:
            raise NotFound(f"there is no access key {name[:80]!r}; `dfs key ls` lists the keys")
        return self._keys[self._names[name]]

    def page(self, after: bytes) -> tuple[tuple[KeyRecord, ...], bool]:
        """Return a page of the keys whose ID sorts after `after`, and whether more follow."""
        ids = nsmallest(KEYS_PAGE_MAX + 1, (key_id for key_id in self._keys if key_id > after))
        return first_page((self._keys[key_id] for key_id in ids), KEYS_PAGE_MAX)

    def require_room(self) -> None:
        if len(self._names) >= KEYS_MAX:
            raise LimitExceeded(f"the cluster has reached its limit of {KEYS_MAX} access keys; revoke unused ones")

    def put(self, key: KeyRecord) -> None:
        """Add or replace a record. If the table is full, drop the key that was revoked first."""
        old = self._keys.pop(key.key_id, None)
        if old is not None:
            del self._names[old.name]
        elif len(self._keys) >= KEYS_MAX:
            old = self._keys.pop(next(known.key_id for known in self if known.state is KeyState.REVOKED))
        if old is not None:
            for path in _granted_paths(old):
                del self.by_root[path][old.key_id]
                if not self.by_root[path]:
                    del self.by_root[path]
        for path in _granted_paths(key):
            if path not in self.by_root:
                self.by_root[path] = {}
            self.by_root[path][key.key_id] = None
        self._keys[key.key_id] = key
        if key.state is not KeyState.REVOKED:
            self._names[key.name] = key.key_id
        self._revocations = None

    def disable_all(self, now_ms: int) -> None:
        """Disable all active keys. An older copy of the table lacks the later revocations and rotations."""
        for key in [key for key in self if key.state is KeyState.ACTIVE]:
            self.put(replace(key, state=KeyState.DISABLED, changed_ms=now_ms))

    def limit_times(self, now_ms: int) -> None:
        """Move creation and change times that are in the future back to `now_ms`. Expiry times stay."""
        self._keys = {
            key_id: replace(key, created_ms=min(key.created_ms, now_ms), changed_ms=min(key.changed_ms, now_ms))
            for key_id, key in self._keys.items()
        }
        self._revocations = None

    def revocations(self) -> tuple[tuple[bytes, int], ...]:
        """Return (key ID, lowest valid generation) for the keys that were most recently revoked or rotated."""
        if self._revocations is None:
            changed = [key for key in self if _lowest_generation(key) > FIRST_GENERATION][::-1]
            self._revocations = tuple(
                (key.key_id, _lowest_generation(key))
                for index, key in enumerate(changed)
                if index < REVOCATIONS_MIN or changed[0].changed_ms - key.changed_ms < REVOCATIONS_KEPT_MS
            )
        return self._revocations

    def activations(self, now_ms: int) -> tuple[tuple[bytes, int, int], ...]:
        """Return (key ID, generation, time) for the active keys whose revocation a chunk server may still remember."""
        active = (key for key in self._recent(now_ms) if key.state is KeyState.ACTIVE)
        return tuple((key.key_id, key.generation, key.changed_ms) for key in active if key.changed_ms != key.created_ms)

    def reductions(self, now_ms: int) -> tuple[tuple[bytes, int], ...]:
        """Return (key ID, lowest valid token generation) for the keys that may have tokens for rights they lost."""
        return tuple((key.key_id, key.token_generation) for key in self._recent(now_ms) if key.reductions)

    def _recent(self, now_ms: int) -> Iterator[KeyRecord]:
        return takewhile(lambda key: now_ms - key.changed_ms < REVOCATIONS_KEPT_MS, reversed(self._keys.values()))

    def check_invariants(self) -> None:
        assert len(self._keys) <= KEYS_MAX, f"{len(self._keys)} access keys exceed the limit"
        names = sorted((key.name, key.key_id) for key in self if key.state is not KeyState.REVOKED)
        assert names == sorted(self._names.items()), "the index of access key names is wrong"


def _granted_paths(key: KeyRecord) -> list[str]:
    """Return the paths of `key.grants` without building that index, whose cost grows with their depth."""
    return sorted({grant.path for grant in key.granted} or {key.root})


def _lowest_generation(key: KeyRecord) -> int:
    return GENERATION_MAX + 1 if key.state is KeyState.REVOKED else key.generation + (key.state is KeyState.DISABLED)


# --- checkpoint rows


class KeyRows(msgspec.Struct, frozen=True, array_like=True, tag=119):
    rows: list[KeyRecord]  # in the order of their last change; absent before LEVEL_KEYS


def _restore(keys: KeyTable, key: KeyRecord) -> None:
    require(len(key.key_id) == ID_SIZE and keys.get(key.key_id) is None, "invalid access key ID")
    keys.put(key)


KEYS: Final[Table[KeyTable, KeyRecord]] = ExtendedTable[KeyTable, KeyRecord](
    piece=KeyRows,
    export_name="key",
    export_fields={
        "key_id": hex_field("key_id"),
        "granted": ExportField("granted", is_omitted_if_empty=True),
        "reductions": ExportField("reductions", is_omitted_if_empty=True),
    },
    rows=lambda keys: (
        (160 + len(key.root) + sum(100 + len(it.path) for it in key.granted), KEYS.stored(key)) for key in keys
    ),
    restore=_restore,
    check_invariants=KeyTable.check_invariants,
    on_restore=lambda keys, restore: keys.disable_all(restore.calendar_ms),
    on_rollback=lambda keys, rollback: keys.disable_all(rollback.calendar_ms),
    on_incarnation_end=UNCHANGED,
    on_directory_rename=UNCHANGED,  # the rights of a key belong to a path
    added_count=2,
)
