"""The cached statuses and directory listings of the nodes, and their updates after each change.

`Nodes` adds these caches to the node table (`dfs.mount.cache.node_table`). One lock covers both, so a change updates
the names and the metadata in one step. A change by this mount updates the caches from its reply where it can. A change
by another client, which the change feed reports, discards them.

Each cached reply keeps `asked_s`, the time at which it was requested from the masters. `dfs.mount.cache.freshness`
decides from that time whether the reply may be stored (`is_latest`) and still be used (`is_current`).
`dfs.mount.cache` defines the other shared terms.
"""

import time
from collections.abc import Iterable
from typing import Final, override

from msgspec.structs import replace

from dfs import paths
from dfs.mount.cache.freshness import NEVER
from dfs.mount.cache.interest import ALWAYS, Interest
from dfs.mount.cache.node import NO_ACLS, Listing, Node
from dfs.mount.cache.node_table import NOWHERE, NodeTable, durable_inode
from dfs.mount.fuse.protocol import ROOT
from dfs.mount.handover.state import HandoverState
from dfs.mount.status import GrowingStatus, growing, is_set_back
from dfs.net.parts import FileStatus

__all__ = ["NOWHERE", "NO_ACLS", "Listing", "Node", "Nodes", "durable_inode"]

LISTED_MAX: Final = 100_000  # entries in all cached listings, about 50 MiB
CACHED_MAX: Final = 10_000  # nodes with a cached status, about 500 bytes each
_NO_STATUS: Final = (None, NEVER)  # in place of a cached status and its `asked_s`
_SNAPSHOT_EVENTS: Final = 0  # the change feed reports the creation and removal of any snapshot under this inode


class Nodes(NodeTable):
    """The node table with its cached metadata. Thread-safe. Times are those of `time.monotonic`."""

    def __init__(self, root: FileStatus, handover: HandoverState | None = None, *, is_successor: bool = False) -> None:
        super().__init__(root, handover, is_successor=is_successor)
        self._statuses: dict[int, tuple[FileStatus, float]] = {}  # by node ID, oldest first: a status, and `asked_s`
        self._listing_sizes: dict[int, int] = {}  # by node ID, oldest first
        self._listed_count = 0  # the sum of `_listing_sizes`

    @override
    def _remove(self, node: Node) -> None:
        super()._remove(node)
        self._listed_count -= self._listing_sizes.pop(node.id, 0)
        node.listing = None
        self._statuses.pop(node.id, None)

    def mounted_path(self, node: Node, status: FileStatus) -> str:
        """Return the path of a file below the mount point: that of `status`, or else its last known names."""
        if not status.path.startswith(paths.INODE_MARK) and paths.is_below(status.path, self.root.name):
            return status.path.removeprefix(self.root.name).lstrip("/")
        names = [ancestor.name for ancestor in node.lineage() if ancestor.id != ROOT]
        return "/".join(reversed(names))

    # --- statuses -------------------------------------------------------------------------------------------

    def cached(self, node: Node) -> tuple[FileStatus, float] | None:
        """Return the cached status of a node and when it was requested, if it is still valid."""
        cached = self._statuses.get(node.id)
        if cached is None:
            return None
        _, asked_s = cached
        return cached if self.freshness.is_current(asked_s) else None

    def cache(self, node: Node, status: FileStatus, asked_s: float) -> None:
        """Cache a status that was requested at `asked_s`, unless the node has changed or a later one is cached."""
        with self._lock:
            _, cached_asked_s = self._statuses.get(node.id, _NO_STATUS)
            if self.freshness.is_latest(asked_s, node) and asked_s >= cached_asked_s:
                self._store(node, status, asked_s)

    def cache_change(self, node: Node, status: FileStatus, asked_s: float) -> None:
        """Cache the result of a local change that began at `asked_s`, and make the replies to earlier requests stale.

        The replies to two concurrent changes can arrive in either order, so the status with the later ctime stays.
        """
        with self._lock:
            cached, _ = self._statuses.get(node.id, _NO_STATUS)
            node.changed_s = time.monotonic()
            is_undisturbed = self.freshness.is_undisturbed(asked_s, node)  # by other clients, and by gaps in the feed
            if is_undisturbed and (cached is None or status.ctime_us >= cached.ctime_us):
                # If the feed has covered the whole call, the status counts as requested now.
                valid_at_s = node.changed_s if self.freshness.is_tracked(asked_s) else asked_s
                self._store(node, status, valid_at_s)
                # A file with one name is in only one listing, which can be updated.
                parent = node.parent
                if status.link_count == 1 and parent is not None and (listing := parent.listing) is not None:
                    listed = listing.entries.get(node.name)
                    if listed is not None and listed.inode == node.inode:
                        listing.entries[node.name] = status
                        parent.changes += 1
                        return
            elif not is_undisturbed or (cached is not None and is_set_back(status.ctime_us, cached.ctime_us)):
                # Another client may have changed it, or the cluster time may have been reset between the two ctimes.
                self._statuses.pop(node.id, None)  # it is unknown which of the two statuses is the later one
            self.freshness.inode_changed(node.inode)  # no listing may supply its status any more

    def _store(self, node: Node, status: FileStatus, asked_s: float) -> None:
        """Cache a status, and evict the oldest one if the cache is full."""
        if self._nodes.get(node.id) is not node:  # it was forgotten, and a new node may have its ID
            return
        if node.is_in_trash:
            return
        previous, _ = self._statuses.pop(node.id, _NO_STATUS)
        # A `GrowingStatus` marks a file that grows by record appends, which the feed omits. The mark is kept until the
        # version changes.
        if isinstance(previous, GrowingStatus) and previous.version == status.version:
            status = growing(status)
        self._statuses[node.id] = status, asked_s
        if len(self._statuses) > CACHED_MAX:
            oldest_id = next(iter(self._statuses))
            del self._statuses[oldest_id]

    # --- listings -------------------------------------------------------------------------------------------

    def listing(self, directory: Node) -> Listing | None:
        """Return the cached listing of a directory, if it is still valid."""
        listing = directory.listing
        if listing is None or self.freshness.is_current(listing.asked_s):
            return listing
        directory.listing = None
        return None

    def cache_listing(self, directory: Node, listing: Listing, changes: int) -> None:
        """Cache a listing, unless `directory.changes` has advanced from `changes` since it was requested."""
        with self._lock:
            if directory.changes != changes or directory.is_in_trash:
                return
            if (interest := self.freshness.interest) is not None:
                interest.add_all(listing.inodes(), listing.asked_s)
            directory.listing = listing
            self._listed_count -= self._listing_sizes.pop(directory.id, 0)
            self._listed_count += len(listing.entries)
            self._listing_sizes[directory.id] = len(listing.entries)
            while self._listed_count > LISTED_MAX and len(self._listing_sizes) > 1:
                self._evict_oldest_listing()

    def _evict_oldest_listing(self) -> None:
        oldest_id = next(iter(self._listing_sizes))
        self._listed_count -= self._listing_sizes.pop(oldest_id)
        if oldest_id in self._nodes:
            self._nodes[oldest_id].listing = None

    def drop_listings(self, node: Node) -> None:
        """Discard the cached listings that lead to a node, which may no longer be there."""
        with self._lock:
            parents = [parent for parent, _ in node.names()]
            ancestors = node.lineage()[1:]
            for directory in {*parents, *ancestors}:
                directory.changes += 1
                directory.listing = None

    # --- local changes --------------------------------------------------------------------------------------

    def entry_added(self, parent: Node, name: str, status: FileStatus) -> None:
        with self._lock:
            self._add_entry(parent, name, status)

    def entry_removed(self, parent: Node, name: str, changed_us: int = 0) -> None:
        """Update the caches for an entry that this mount has removed. `changed_us`: the new ctime of `parent`, or 0."""
        with self._lock:
            removed = self._remove_entry(parent, name, changed_us)
            if removed is None or not removed.is_young:  # `is_scratch` explains which names are vacated
                self._vacate(parent, name)
            if removed is not None:
                self._record_unlink(removed)

    def entry_moved(self, parent: Node, name: str, new_parent: Node, new_name: str, status: FileStatus) -> Node | None:
        """Update the caches for a rename by this mount. Idempotent.

        `status` is that of the renamed file. The result depends on what the kernel had cached under the old name:

        - That file: return its node.
        - Another file: return None. The kernel moves that one to the new name, so the caller must invalidate it.
        - Nothing: return the file's node if it has the new name already, as in a repeated call, and otherwise None.
        """
        with self._lock:
            source = self._remove_entry(parent, name, status.ctime_us)
            target = self._remove_entry(new_parent, new_name, status.ctime_us)
            if source is not None and source.inode == status.inode:
                moved = source
            elif target is not None and target.inode == status.inode:  # the rename has been recorded before
                moved = target
            else:
                moved = None
            self._add_entry(new_parent, new_name, status)
            if source is None or not self.is_scratch(source):
                self._vacate(parent, name)
            if target is not None:
                self._vacate(new_parent, new_name)
            if moved is not None:
                self._link(new_parent, new_name, moved)
                self._save(moved)
            if target is not None and target is not moved:
                self._record_unlink(target)
            if source is not None and source is not moved:  # the kernel had another file under the old name
                return None
            return moved

    def entries_exchanged(self, first: tuple[Node, str], second: tuple[Node, str], status: FileStatus) -> None:
        """Update the caches for an exchange by this mount; `status` is what `second` names now. Idempotent."""
        with self._lock:
            first_parent, first_name = first
            second_parent, second_name = second
            moves_to_second = self._remove_entry(first_parent, first_name, status.ctime_us)
            moves_to_first = self._remove_entry(second_parent, second_name, status.ctime_us)
            if moves_to_first is not None and moves_to_first.inode == status.inode:
                # The exchange has been recorded before, so both keep their names.
                moves_to_first, moves_to_second = moves_to_second, moves_to_first
            self._add_exchanged(second_parent, second_name, moves_to_second)
            self._add_exchanged(first_parent, first_name, moves_to_first)

    def _add_exchanged(self, parent: Node, name: str, node: Node | None) -> None:
        """Record one of the two entries after an exchange. `node` is None if the kernel has not cached its file."""
        if parent.listing is not None:
            parent.listing.entries[name] = None  # the name exists, but its status must be fetched
        if node is not None:
            node.has_replaced = True
            self._link(parent, name, node)
            self._drop_after_local_change(node)
            self._save(node)

    def _add_entry(self, parent: Node, name: str, status: FileStatus) -> None:
        self._entries_changed(parent, status.ctime_us)
        if parent.listing is not None:
            parent.listing.entries[name] = status

    def _remove_entry(self, parent: Node, name: str, changed_us: int) -> Node | None:
        """Remove a name from a directory and its listing, and return the node that had it."""
        self._entries_changed(parent, changed_us)
        if parent.listing is not None:
            parent.listing.entries.pop(name, None)
        removed = parent.children.pop(name, None)
        if removed is not None:
            self._lost_names += 1
        return removed

    def _record_unlink(self, node: Node) -> None:
        """Record that a node has lost a name, which changes its link count and may have been its last one."""
        self._drop_after_local_change(node)
        if not node.names():
            self.unlinked.add(node)

    def _drop_after_local_change(self, node: Node) -> None:
        """Discard the cached status of a node, because the reply to the change had no new one."""
        node.changed_s = time.monotonic()
        node.acls_s = NEVER
        self._statuses.pop(node.id, None)
        self.freshness.inode_changed(node.inode)

    def _entries_changed(self, directory: Node, changed_us: int) -> None:
        """Advance the times in the cached status of a directory to `changed_us`, by the masters' clock.

        The status is discarded instead if that time is unknown (0), or if the cluster time may have been reset.
        """
        directory.changes += 1
        directory.changed_s = time.monotonic()
        status, asked_s = self._statuses.pop(directory.id, _NO_STATUS)
        if status is not None and changed_us and not is_set_back(changed_us, status.ctime_us):
            if changed_us > status.ctime_us:
                status = replace(status, mtime_us=changed_us, mtime_rest_ns=0, ctime_us=changed_us)
            self._statuses[directory.id] = status, asked_s
        self.freshness.inode_changed(directory.inode)

    # --- remote changes -------------------------------------------------------------------------------------

    def track(self, since_s: float) -> None:
        """Record since when the change feed has had no gap (`inf` while it is down)."""
        with self._lock:
            self.freshness.track(since_s)

    def watch_listed(self, entries: Iterable[FileStatus], asked_s: float) -> None:
        """Watch the entries of a listing that the caller caches itself, as `Freshness.is_listed_current` requires."""
        with self._lock:
            if (interest := self.freshness.interest) is not None:
                interest.add_all((status.inode for status in entries), asked_s)

    @property
    def cached_count(self) -> int:
        """The number of nodes and of entries in cached listings."""
        return len(self._nodes) + self._listed_count

    def reset_interest(self, interest: Interest) -> list[int]:
        """Set `interest` to the inodes that are cached now, and return them.

        The feed calls this when it replaces the leader's watch: after a gap, or to drop inodes that are no longer
        cached. Until the next gap, each newly cached inode is added to `interest`.
        """
        with self._lock:
            inodes = [node.inode for node in self._nodes.values()]
            for node in self._nodes.values():
                if (listing := node.listing) is not None:
                    inodes += listing.inodes()
            if self.root.is_in_snapshot:
                inodes.append(_SNAPSHOT_EVENTS)
            if interest is self.freshness.interest:
                interest.retain(inodes)
            else:
                # The first watch after a gap. Without a watch, the feed has reported all inodes, and `freshness`
                # rejects the replies from before the gap.
                interest.since_s = dict.fromkeys(inodes, ALWAYS)
                self.freshness.interest = interest
            return inodes

    def changed_remotely(self, inode: int) -> Node | None:
        """Discard what is cached about an inode that another client has changed; return its node."""
        with self._lock:
            self.freshness.inode_changed(inode)
            node = self._by_inode.get(inode)
            if node is not None:
                self._drop_after_remote_change(node)
            return node

    def snapshots_changed(self, node: Node) -> None:
        """Discard what is cached about a `.snapshot` directory."""
        with self._lock:
            self._drop_after_remote_change(node)

    def _drop_after_remote_change(self, node: Node) -> None:
        node.remote_change_s = time.monotonic()
        node.no_xattrs_s = NEVER
        node.changes += 1
        node.listing = None
        self._statuses.pop(node.id, None)
