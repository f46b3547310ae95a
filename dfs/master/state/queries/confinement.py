"""What the grants of an access key reach in the current state, and the queries that are filtered by that.

A grant applies only while its directory exists, and never through a symbolic link in the directory's place.

An entry of the trash or of the unlinked list belongs to the directory from which it was deleted. From
`LEVEL_TRASHED_DIRECTORIES` on, a later directory with the same path does not get that trash. A file with hard links is
inside if any of its names is.
"""

from collections.abc import Iterator
from typing import Final

from dfs.master.state.parts import StateParts
from dfs.master.state.queries.files import LOOKUPS_MAX
from dfs.master.state.queries.listings import trash_entry
from dfs.master.state.queries.statuses import status_below
from dfs.master.state.reply_budget import ReplyBudget
from dfs.master.state.tree.detached import is_detached, trash_id_of
from dfs.master.state.tree.nodes import Directory, node_below
from dfs.net import messages as m
from dfs.net.grants import Grants, KeyGrant
from dfs.net.parts import FileStatus, TrashEntry
from dfs.paths import ROOT, ancestry, parent, split

TRASH_SCAN_MAX: Final = 20_000  # trash entries examined for one page, which takes about 10 ms
EVERYTHING: Final = Grants([KeyGrant(ROOT, sum(m.KeyRights))], shows_ancestors=False)  # as for the cluster secret
_LIST, _APPEND, _WRITE = m.KeyRights.LIST.value, m.KeyRights.APPEND.value, m.KeyRights.WRITE.value


class OutsideRoot(Exception):
    """Resolving the request path `path` would leave the granted directory."""

    def __init__(self, path: str) -> None:
        super().__init__(path)
        self.path = path


def place_of(parts: StateParts, path: str) -> str:
    """Return the live path that decides which keys may use a resolved path."""
    return parent(parts.namespace.former_path(path)) if is_detached(path) else path


def places_of(parts: StateParts, inode: int) -> Iterator[str]:
    """Yield the `place_of` each name of an inode."""
    return (place_of(parts, path) for path in parts.namespace.paths_of(inode))


class Reach:
    """A read-only view of the state through `grants`. Use it only until the next command is applied."""

    def __init__(self, parts: StateParts, grants: Grants) -> None:
        self._parts, self.grants = parts, grants
        self._directories: dict[str, Directory | None] = {}

    def directory(self, granted: str) -> Directory | None:
        """Return the directory of a grant, or None if it is missing."""
        if granted not in self._directories:
            node = node_below(self._parts.namespace.root, split(granted))
            self._directories[granted] = node if isinstance(node, Directory) else None
        return self._directories[granted]

    def rights_at(self, path: str) -> int:
        """Return the rights on a resolved path."""
        if (trash_id := trash_id_of(path)) is not None:
            return self._trash_rights(trash_id)
        rights = 0
        for grant in self.grants.covering(place_of(self._parts, path)):
            if self.directory(grant.path) is not None:
                rights |= grant.rights
        return rights

    def _trash_rights(self, trash_id: int) -> int:
        trash, rights = self._parts.trash, 0
        if (entry := trash.get(trash_id)) is None:
            return 0
        for grant in self.grants.covering(parent(entry.path)):
            is_any = grant.path == ROOT or not self._parts.namespace.has_former_directories
            if (directory := self.directory(grant.path)) and (is_any or trash.is_from(entry, grant.path, directory)):
                rights |= grant.rights
        return rights

    def has_trash_entry(self, trash_id: int, rights: int = _LIST) -> bool:
        return not rights & ~self._trash_rights(trash_id)

    def path_of(self, inode: int, rights: int = 0) -> str | None:
        """Return a name of an inode on which the key has `rights`, or any, or None if there is none.

        Prefer a live name, and then the one with the most rights.
        """
        namespace = self._parts.namespace
        first = namespace.path_of(inode)
        if first is None or self.rights_at(first) == self.grants.rights | rights:
            return first
        found = {path: held for path in namespace.paths_of(inode) if (held := self.rights_at(path)) & rights == rights}
        return max(filter(found.get, found), key=lambda path: (not is_detached(path), found[path]), default=None)

    def known_path_of(self, inode: int) -> str | None:
        """Like `path_of`, for an inode whose name the key may know: one that it can list, a grant or an ancestor."""
        if (found := self.path_of(inode, _LIST)) is not None:
            return found
        path = self._parts.namespace.path_of(inode)
        if path is not None and (self.grants.is_ancestor(path) or self.grants.get(path)):
            return path if isinstance(self._parts.namespace.node_at(path), Directory) else None
        return None

    def list_trash(self, query: m.ListTrash) -> m.ListTrashReply:
        """Return a page of the entries that were deleted from inside. A page may be empty and have a successor."""
        trash, after = self._parts.trash, query.after
        if query.newest_of:
            if (newest := trash.newest(query.newest_of)) is None or not self.has_trash_entry(newest, _WRITE):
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
        inside = [(depth, above) for depth, above in enumerate(ancestry(path)) if self.grants.rights_at(parent(above))]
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
        """Return how many bytes, including replicas, the quotas let the key store at most, or 0 if they do not."""
        quotas, total = self._parts.quotas, 0
        for root in self.grants.roots(_APPEND) if quotas else ():
            limit = min(filter(None, (quotas[path].stored_size for path in quotas.paths_above(root))), default=0)
            if not limit:
                return 0
            total += limit
        return total
