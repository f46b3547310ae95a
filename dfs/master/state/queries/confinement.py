"""What lies inside the directory of an access key (its *root*), and the queries that are filtered by it.

An entry of the trash or of the unlinked list belongs to the directory from which it was deleted. From
`LEVEL_TRASHED_DIRECTORIES` on, a later directory with the same path does not get that trash. A file with hard links is
inside if any of its names is.
"""

from collections.abc import Iterator
from functools import cached_property
from typing import Final

from dfs.master.state.parts import StateParts
from dfs.master.state.queries.files import LOOKUPS_MAX
from dfs.master.state.queries.listings import trash_entry
from dfs.master.state.queries.statuses import status_below
from dfs.master.state.reply_budget import ReplyBudget
from dfs.master.state.tree.detached import is_detached, trash_id_of
from dfs.master.state.tree.nodes import Directory, node_below
from dfs.net import messages as m
from dfs.net.parts import FileStatus, TrashEntry
from dfs.paths import ROOT, ancestry, is_below, parent, split

TRASH_SCAN_MAX: Final = 20_000  # trash entries examined for one page, which takes about 10 ms


class OutsideRoot(Exception):
    """Resolving the request path `path` would leave the key's directory."""

    def __init__(self, path: str) -> None:
        super().__init__(path)
        self.path = path


def place_of(parts: StateParts, path: str) -> str:
    """Return the live path that decides which keys may use a resolved path."""
    return parent(parts.namespace.former_path(path)) if is_detached(path) else path


def places_of(parts: StateParts, inode: int) -> Iterator[str]:
    """Yield the `place_of` each name of an inode."""
    return (place_of(parts, path) for path in parts.namespace.paths_of(inode))


class Subtree:
    """A read-only view of the state below `root`. Use it only until the next command is applied."""

    def __init__(self, parts: StateParts, root: str) -> None:
        self._parts, self.root = parts, root

    def directory(self) -> Directory | None:
        """Return the root directory, or None if it is missing. Symbolic links are not followed."""
        node = node_below(self._parts.namespace.root, split(self.root))
        return node if isinstance(node, Directory) else None

    def contains(self, path: str) -> bool:
        """Whether a resolved path is inside."""
        if not is_below(place_of(self._parts, path), self.root):
            return False
        trash_id = trash_id_of(path)
        return trash_id is None or self.has_trash_entry(trash_id)

    def path_of(self, inode: int) -> str | None:
        """Return a name of an inode that is inside, preferably a live one, or None if there is none."""
        namespace = self._parts.namespace
        first = namespace.path_of(inode)
        if first is None or self.contains(first):
            return first
        return next(filter(self.contains, namespace.paths_of(inode)), None)

    def has_trash_entry(self, trash_id: int) -> bool:
        entry = self._parts.trash.get(trash_id)
        if entry is None or not is_below(parent(entry.path), self.root):
            return False
        if self.root == ROOT or not self._parts.namespace.has_former_directories:
            return True
        return self._directory is not None and self._parts.trash.is_from(entry, self.root, self._directory)

    @cached_property
    def _directory(self) -> Directory | None:
        return self.directory()

    def list_trash(self, query: m.ListTrash) -> m.ListTrashReply:
        """Return a page of the entries that were deleted from inside. A page may be empty and have a successor."""
        trash, after = self._parts.trash, query.after
        if query.newest_of:
            if (newest := trash.newest(query.newest_of)) is None or not self.has_trash_entry(newest):
                return m.ListTrashReply((), has_more=False)
            return m.ListTrashReply((trash_entry(self._parts, newest),), has_more=False)
        if query.containing:
            return self._trash_containing(query.containing, after)
        found: list[TrashEntry] = []
        budget = ReplyBudget()
        for _ in range(TRASH_SCAN_MAX):
            if (trash_id := trash.next_after(after)) is None:
                return m.ListTrashReply(tuple(found), has_more=False)
            if len(found) == m.LIST_LIMIT_MAX or budget.is_spent:
                break
            if self.has_trash_entry(trash_id):
                found.append(budget.spend(trash_entry(self._parts, trash_id)))
            after = trash_id
        return m.ListTrashReply(tuple(found), has_more=True, after=after)

    def _trash_containing(self, path: str, after: int) -> m.ListTrashReply:
        trash, names, limit = self._parts.trash, split(path), m.LIST_LIMIT_MAX
        inside = [(depth, above) for depth, above in enumerate(ancestry(path)) if is_below(parent(above), self.root)]
        depths = {number: depth for depth, above in inside for number in trash.ids_at(above, after, limit + 1)}
        entries: list[TrashEntry] = []
        statuses: list[FileStatus] = []
        budget, lookups = ReplyBudget(), LOOKUPS_MAX
        for count, number in enumerate(sorted(depths)):
            if count == limit or budget.is_spent or lookups <= 0:
                return m.ListTrashReply(tuple(entries), True, after, tuple(statuses))
            entry, after, lookups = trash.get(number), number, lookups - len(names)
            if entry and self.has_trash_entry(number) and (status := status_below(entry.node, names[depths[number] :])):
                entries.append(budget.spend(trash_entry(self._parts, number)))
                statuses.append(budget.spend(status))
        return m.ListTrashReply(tuple(entries), False, max(depths, default=0), tuple(statuses))

    def space_quota(self) -> int:
        """Return the lowest space quota at or above the root, in bytes including replicas, or 0 if there is none."""
        names = split(self.root) if self._parts.quotas else ()
        quotas = (self._parts.quotas.get("/" + "/".join(names[:depth])) for depth in range(len(names) + 1))
        return min((quota.stored_size for quota in quotas if quota is not None and quota.stored_size), default=0)
