"""Directory quotas on the number of names and on stored bytes.

The name quota counts the files and directories below a directory, excluding the directory itself. The space quota
counts size times replication factor, as in HDFS. Data in the trash or in snapshots does not count. The maximum size of
an open tail chunk is reserved in advance, because sealing the chunk must not fail and must not exceed a quota.
The allowances of write-back mounts are reserved too. A command that needs reserved room recalls the allowances and,
from feature level 7 on, has the leader seal the tails.

From feature level 4 on, the quota of a removed directory is set aside, and returns when an undelete brings the
directory back. If an access key removed the directory, the quota returns with any directory that takes its path.
"""

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Final, NamedTuple

import msgspec

from dfs.errors import RESERVED_MAX, QuotaExceeded, TailOpen
from dfs.master.state import error_texts
from dfs.master.state.clients.delegates import DelegateTable
from dfs.master.state.error_texts import Size
from dfs.master.state.path_table import PathTable
from dfs.master.state.table import UNCHANGED, Table, require
from dfs.master.state.tree.detached import components, is_detached
from dfs.master.state.tree.namespace import ResolvedPath
from dfs.master.state.tree.nodes import Directory, Node, node_below
from dfs.net.parts import QuotaStatus, saturated
from dfs.paths import is_below, parent, shown
from dfs.rules.formatting import shell_quote

QUOTAS_MAX = 10_000  # directories with a quota
REMOVED_MAX = 10_000  # quotas of removed directories; beyond it the oldest is dropped


class Quota(NamedTuple):
    """The limits of one directory; 0 means unlimited."""

    names: int
    stored_size: int

    def within(self, other: Quota | None) -> Quota:
        """Return the lower of each limit of two quotas."""
        return Quota(*(min(one or two, two or one) for one, two in zip(self, other or self, strict=True)))


class RemovedQuota(NamedTuple):
    """The quota of a removed directory."""

    quota: Quota
    next_trash_id: int  # only the trash entries before this one can have been in the directory
    is_waiting: bool  # an access key removed the directory, so the quota applies to the next one at its path


class Growth(NamedTuple):
    """The usage that a command adds to each ancestor of a path. Negative values reduce usage.

    With `is_inside`, the usage also counts towards the directory at the path itself.
    """

    resolved: ResolvedPath
    names: int
    stored_size: int
    is_inside: bool = False


def growths(resolved: ResolvedPath, names: int, stored_size: int, *, is_inside: bool = False) -> list[Growth]:
    """Return the added quota usage at a path, and at each other hard link of the file. Quotas count every link."""
    aliases = () if resolved.breaks_link else resolved.aliases
    return [Growth(resolved, names, stored_size, is_inside), *(Growth(alias, 0, stored_size) for alias in aliases)]


class QuotaTable(PathTable[Quota]):
    """Quotas by the path of their directory."""

    def __init__(
        self, reserved: Callable[[str], int], delegates: DelegateTable, advice: Callable[[str, Directory], str]
    ) -> None:
        """Create an empty quota table.

        `reserved(path)` returns the bytes, counting replicas, reserved for unsealed chunks at or below a path.
        `advice` returns what an error says about the old file versions in a directory.
        """
        super().__init__()
        self._reserved, self._delegates, self._advice = reserved, delegates, advice
        self._to_keep: dict[str, tuple[str, int, int]] = {}  # see `keeping`
        self._kept: dict[str, tuple[int, int]] = {}  # by versioned directory, for the changes that `check` has passed
        self.removed = PathTable[RemovedQuota]()  # oldest first
        self.is_protected = False
        self.tails_yield = False  # see `LEVEL_YIELDING_TAILS`

    def __bool__(self) -> bool:
        """Whether any command can be affected, by the quota of an existing or a removed directory."""
        return bool(len(self) or self.removed)

    @contextmanager
    def protected(self, is_protected: bool) -> Iterator[None]:
        """Enclose the command of an access key, which must not get rid of a quota."""
        self.is_protected = is_protected
        try:
            yield
        finally:
            self.is_protected = False

    @contextmanager
    def keeping(self, usage: Mapping[str, tuple[str, int, int]]) -> Iterator[None]:
        """Enclose a command after which a change of each path adds names and stored bytes to a versioned directory."""
        self._to_keep = dict(usage)
        try:
            yield
        finally:
            self._to_keep, self._kept = {}, {}

    def check(self, growths: Sequence[Growth]) -> None:
        """Raise `QuotaExceeded` if the net growth of one command exceeds any quota that it affects.

        Raise `TailOpen` if it fits only without the reservations of tails.
        """
        if not self:
            return
        sums: dict[str, tuple[Directory, int, int]] = {}
        for growth in growths:
            for path, directory in self._limited(growth):
                _, names, stored_size = sums.get(path, (directory, 0, 0))
                sums[path] = directory, names + growth.names, stored_size + growth.stored_size
            for path, created_count in self._waiting_above(growth.resolved):
                directory, names, stored_size = sums.get(path, (Directory(0, 0, 0), -created_count, 0))
                sums[path] = directory, names + growth.names, stored_size + growth.stored_size
        kept, changed = dict(self._kept), self._to_keep.keys() & {it.resolved.path for it in growths}
        for root, names, stored_size in map(self._to_keep.__getitem__, changed):
            earlier = kept.get(root, (0, 0))
            kept[root] = earlier[0] + names, earlier[1] + stored_size
        sizes = []
        for path, (directory, *own) in sums.items():
            added = [own, *(usage for root, usage in kept.items() if is_below(root, path))]
            stored_size = sum(it[1] for it in added)
            self._check_limits(path, directory, sum(it[0] for it in added), stored_size)
            sizes.append((path, directory, stored_size))
        for path, directory, stored_size in sizes:  # last, so that no tail is sealed for a command that cannot fit
            self._require_unreserved(path, directory, stored_size)
        self._kept = kept
        for path in changed:
            del self._to_keep[path]

    def check_directory(self, path: str, directory: Directory, names: int, stored_size: int) -> None:
        """Do the same for the quota of `directory` alone. Ancestors are not checked."""
        self._check_limits(path, directory, names, stored_size)
        self._require_unreserved(path, directory, stored_size)

    def _quota_of(self, path: str) -> Quota:
        return self.get(path) or self.removed[path].quota

    def _check_limits(self, path: str, directory: Directory, names: int, stored_size: int) -> None:
        self.reclaim(path, directory, names, stored_size)
        quota = self._quota_of(path)
        used = directory.file_count + directory.directory_count
        if names > 0 and 0 < quota.names < used + names:
            raise QuotaExceeded(
                error_texts.NAME_QUOTA_EXCEEDED(
                    path=shown(path),
                    limit=quota.names,
                    used=used,
                    names=names,
                    versions=self._advice(path, directory),
                    argument=shell_quote(path),
                ),
                directory=path,
            )
        used, reserved = directory.stored_size, 0 if self.tails_yield else self._reserved(path)
        if stored_size > 0 and 0 < quota.stored_size < used + reserved + stored_size:
            raise QuotaExceeded(
                error_texts.SPACE_QUOTA_EXCEEDED(
                    path=shown(path),
                    limit=Size(quota.stored_size),
                    used=Size(used),
                    kept=Size(reserved, ", {} are kept for records being appended" if reserved else ""),
                    stored_size=Size(stored_size),
                    versions=self._advice(path, directory),
                    argument=shell_quote(path),
                ),
                directory=path,
            )

    def _require_unreserved(self, path: str, directory: Directory, stored_size: int) -> None:
        if stored_size > 0 and (limit := self._quota_of(path).stored_size):
            self.limit_reservations(path, limit - directory.stored_size - stored_size)

    def limit_reservations(self, path: str, reserved_max: int) -> None:
        """Raise `TailOpen` if the tails at or below a path reserve more than `reserved_max` stored bytes.

        The leader then seals some of them, and proposes the command again.
        """
        reserved_max = max(0, reserved_max)
        if self.tails_yield and self._reserved(path) > reserved_max:
            raise TailOpen(
                "records that are being appended have reserved the quota; their tails must be sealed first",
                **{"directory": path, RESERVED_MAX: str(reserved_max)},
            )

    def require_unreserved(self, growths: Iterable[Growth], freed_size: int = 0) -> None:
        """Raise `TailOpen` if a reservation could refuse any of several writes, which may each fail alone.

        No tail is sealed for a write that cannot fit even after the others have freed `freed_size` stored bytes.
        """
        sums: Counter[tuple[str, Directory]] = Counter()
        for growth in growths:
            for path, directory in self._limited(growth):
                if growth.stored_size <= self[path].stored_size - directory.stored_size + freed_size:
                    sums[path, directory] += growth.stored_size
        for (path, directory), stored_size in sums.items():
            self._require_unreserved(path, directory, stored_size)

    def unreserved(self, path: str, directory: Directory) -> tuple[int | None, int | None]:
        """Return the names and the stored bytes of a quota that are neither used nor reserved; None if unlimited."""
        quota, (names, size) = self[path], self._delegates.reserved(path)
        names += directory.file_count + directory.directory_count
        size += directory.stored_size + self._reserved(path)
        return quota.names - names if quota.names else None, quota.stored_size - size if quota.stored_size else None

    def reclaim(self, path: str, directory: Directory, names: int, stored_size: int) -> None:
        """Recall the delegations under a quota unless this growth fits beside their allowances."""
        if path in self and (subtrees := self._delegates.subtrees_below(path)):
            for needed, free in zip((names, stored_size), self.unreserved(path, directory), strict=True):
                if free is not None and needed > max(0, free):
                    self._delegates.recall(subtrees, path)

    def check_arrival(self, path: str, node: Node, *, is_replacing: bool = False) -> None:
        """Raise `QuotaExceeded` if a subtree that is moved or copied to `path` exceeds a quota that waits there.

        `is_replacing`: the subtree replaces an empty directory, whose quota it gets in the command of an access key.
        """
        found = [(known, inner) for known, inner in self._removed_in(path, node) if self.removed[known].is_waiting]
        if len(found) > 1:  # oldest first, because the session table stores the error
            inners = dict(found)
            found = [(known, inners[known]) for known in self.removed if known in inners]
        if is_replacing and self.is_protected and path in self and isinstance(node, Directory):
            found.append((path, node))
        for known, inner in found:
            self.check_directory(known, Directory(0, 0, 0), inner.file_count + inner.directory_count, inner.stored_size)

    def _waiting_above(self, resolved: ResolvedPath) -> Iterator[tuple[str, int]]:
        """Yield each missing ancestor that a quota waits for, and the number of missing directories down to it."""
        path = resolved.path
        for count in range(len(resolved.missing) if self.removed else 0, 0, -1):
            path = parent(path)
            if path in self.removed and self.removed[path].is_waiting:
                yield path, count

    def _removed_in(self, path: str, node: Node) -> Iterator[tuple[str, Directory]]:
        """Yield the directories of a subtree at `path` whose paths have the quota of a removed directory."""
        if not isinstance(node, Directory):
            return
        for known in self.removed.paths_below(path) if node.directory_count else self.removed.keys() & {path}:
            inner = node_below(node, known[len(path) :].split("/")[1:])
            if isinstance(inner, Directory):
                yield known, inner

    def room(self, names: Sequence[ResolvedPath]) -> tuple[int, str]:
        """Return how many bytes, counting replicas, a file with these names can grow by, and the limiting directory.

        The directory is "" if no space quota applies.
        """
        least, where = 0, ""
        limited = Counter(found for resolved in names for found in self._limited(Growth(resolved, 0, 0)))
        for (path, directory), count in limited.items():
            limit = self[path].stored_size
            left = max(0, limit - directory.stored_size - self._reserved(path)) // count
            if limit and (not where or left < least):
                least, where = left, path
        return least, where

    def _limited(self, growth: Growth) -> Iterator[tuple[str, Directory]]:
        """Yield (path, directory) for each ancestor directory whose quota applies to an increase in usage."""
        resolved = growth.resolved
        for path in () if is_detached(resolved.path) else self.paths_above(resolved.path):
            if (depth := len(components(path))) < len(resolved.chain):
                yield path, resolved.chain[depth]
            elif growth.is_inside and isinstance(resolved.node, Directory):
                yield path, resolved.node

    def set(self, path: str, quota: Quota) -> None:
        """Set a directory's quota, or remove it if both limits are 0."""
        if quota == (0, 0):
            self.pop(path, None)
        else:
            self[path] = quota

    def drop(self, path: str) -> None:
        """Remove the quotas at and below `path`."""
        for known in self.paths_below(path):
            del self[known]

    def set_aside(self, path: str, first_trash_id: int, next_trash_id: int) -> None:
        """Keep the quotas at and below a removed directory for `reinstate`. The IDs delimit the trash's entries."""
        for known in () if self.is_protected else self.removed.paths_below(path):
            self.removed[known] = self.removed[known]._replace(is_waiting=False)
        if not (below := self.paths_below(path)):
            return
        for known in below:
            self.removed.pop(known, None)
            self.removed[known] = RemovedQuota(self.pop(known), next_trash_id, self.is_protected)
        usable = [it for it in self.removed.items() if it[1].is_waiting or it[1].next_trash_id > first_trash_id]
        by_importance = sorted(usable, key=lambda it: it[1].is_waiting)
        for known in self.removed.keys() - {known for known, _ in by_importance[-REMOVED_MAX:]}:
            del self.removed[known]

    def reinstate(self, path: str, node: Node, created_count: int, trash_id: int | None = None) -> None:
        """Return quotas to a subtree that was linked at `path`, and to the `created_count` new directories above it.

        `trash_id` is the entry that the subtree comes from, if it was undeleted.
        """
        if not self.removed:
            return
        found = [known for known, _ in self._removed_in(path, node)]
        for _ in range(created_count):
            path = parent(path)
            found += [path] if path in self.removed else []
        for known in found:
            removed = self.removed[known]
            if removed.is_waiting or (trash_id is not None and trash_id < removed.next_trash_id):
                self[known] = self.removed.pop(known).quota.within(self.get(known))

    def rename(self, source: str, target: str) -> None:
        """Move the quotas at and below a renamed directory to their new paths."""
        for path in self.paths_below(source):
            moved = target + path[len(source) :]
            self[moved] = self.pop(path).within(self.get(moved) if self.is_protected else None)

    def check_invariants(self) -> None:
        for path, quota in (*self.items(), *((path, removed.quota) for path, removed in self.removed.items())):
            assert min(quota) >= 0, f"{path} has the quota {quota}"
            assert any(quota), f"{path} has an empty quota"


def status(path: str, quota: Quota, directory: Directory) -> QuotaStatus:
    used = directory.file_count + directory.directory_count
    return QuotaStatus(path, quota.names, quota.stored_size, used, saturated(directory.stored_size))


# --- checkpoint rows


class QuotaRow(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The quota of a directory."""

    path: str
    names: int
    stored_size: int


class QuotaRows(msgspec.Struct, frozen=True, array_like=True, tag=10):
    rows: list[QuotaRow]  # sorted by path


class RemovedQuotaRow(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The quota of a removed directory (`RemovedQuota`)."""

    path: str
    names: int
    stored_size: int
    next_trash_id: int
    is_waiting: bool


class RemovedQuotaRows(msgspec.Struct, frozen=True, array_like=True, tag=160):
    rows: list[RemovedQuotaRow]  # oldest first


def _restore_quota(quotas: QuotaTable, row: QuotaRow) -> None:
    require(row.names >= 0 and row.stored_size >= 0, "a quota is negative")
    quotas.set(row.path, Quota(row.names, row.stored_size))


def _removed_rows(quotas: QuotaTable) -> Iterator[tuple[int, RemovedQuotaRow]]:
    for path, (quota, next_trash_id, is_waiting) in quotas.removed.items():
        yield 48 + len(path), RemovedQuotaRow(path, *quota, next_trash_id, is_waiting)


def _restore_removed(quotas: QuotaTable, row: RemovedQuotaRow) -> None:
    quota = Quota(row.names, row.stored_size)
    require(min(quota) >= 0 and any(quota), "the quota of a removed directory is negative or empty")
    quotas.removed[row.path] = RemovedQuota(quota, row.next_trash_id, row.is_waiting)


QUOTAS: Final = Table[QuotaTable, QuotaRow](
    piece=QuotaRows,
    export_name="quota",
    export_fields={},
    rows=lambda quotas: ((32 + len(path), QuotaRow(path, *quota)) for path, quota in sorted(quotas.items())),
    restore=_restore_quota,
    check_invariants=QuotaTable.check_invariants,
    on_restore=UNCHANGED,
    on_rollback=UNCHANGED,
    on_incarnation_end=UNCHANGED,
    on_directory_rename=QuotaTable.rename,
)

REMOVED_QUOTAS: Final = Table[QuotaTable, RemovedQuotaRow](
    piece=RemovedQuotaRows,
    export_name="removed_quota",
    export_fields={},
    rows=_removed_rows,
    restore=_restore_removed,
    check_invariants=QuotaTable.check_invariants,
    on_restore=UNCHANGED,
    on_rollback=UNCHANGED,
    on_incarnation_end=UNCHANGED,
    on_directory_rename=UNCHANGED,  # like the trash entry, it keeps the path at which the directory was removed
)
