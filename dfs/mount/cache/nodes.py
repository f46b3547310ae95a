"""The node table: the inodes that the kernel references, the names that it caches, and cached metadata.

There is one node per cluster inode, however many names it has. Requests address a node by `Node.path`, which never
changes. Names are tracked only to invalidate the kernel's dentries, and for messages.

A node in a snapshot shares its inode number with the live file, so it is addressed by its path below the snapshot's
directory.

File handles contain node IDs, so an ID never refers to two files, even across mounts. A *durable* ID derives from the
inode number. A node in a snapshot gets a random ID that ends with the node.
"""

import itertools
import math
import threading
import time
import zlib
from collections import OrderedDict
from collections.abc import Callable, Iterable
from typing import Final

from msgspec.structs import replace

from dfs import paths
from dfs.errors import Conflict
from dfs.mount.cache.freshness import NEVER, Freshness
from dfs.mount.cache.interest import ALWAYS, Interest
from dfs.mount.cache.kernel_size import KernelSize
from dfs.mount.fuse.barriers import Barriers
from dfs.mount.fuse.protocol import ROOT
from dfs.mount.handover.formats import NodeNote
from dfs.mount.handover.state import HandoverState
from dfs.mount.status import NO_REVISION, GrowingStatus, LastRecord, growing, is_growing, is_set_back
from dfs.net.parts import FileStatus, Kind
from dfs.net.stamps import VERSION_INFIX
from dfs.runtime.clock import random_fraction

LISTED_MAX: Final = 100_000  # entries in all cached listings, about 50 MiB
ABSENT_MAX: Final = 1000  # long-lived negative dentries per directory
CACHED_MAX: Final = 10_000  # nodes with a cached status, about 500 bytes each
YOUNG_S: Final = 5.0  # the longest life of a scratch file
VACATED_MAX: Final = 4096  # remembered names whose next file replaces an earlier one
RANDOM_BASE: Final = 1 << 60  # the lowest random node ID
DURABLE_BASE: Final = 1 << 61  # a durable node ID is this plus the inode
DURABLE_END: Final = 1 << 62
NOWHERE: Final = paths.at_inode(DURABLE_END)  # a path that does not exist; requests for it fail with ESTALE

# Shared by all nodes that need none of their own, and never modified:
NO_ACLS: Final[dict[str, bytes]] = {}
_NO_CHILDREN: Final[dict[str, Node]] = {}
_NO_NAMES: Final[dict[str, int]] = {}


def durable_inode(node_id: int) -> int:
    """Return the inode of a durable node ID, and 0 for any other."""
    return node_id - DURABLE_BASE if DURABLE_BASE < node_id < DURABLE_END else 0


class Listing:
    """The entries of a directory after the name `after`, up to `last` ("": to the end), requested at `asked_s`.

    An entry is None if the name exists but its status cannot be cached.
    """

    __slots__ = ("after", "asked_s", "entries", "last")

    def __init__(self, entries: Iterable[FileStatus], asked_s: float, after: str = "", last: str = "") -> None:
        self.entries: dict[str, FileStatus | None] = {
            status.path: None if is_growing(status) else status for status in entries
        }
        self.asked_s = asked_s
        self.after = after
        self.last = last

    def inodes(self) -> list[int]:
        return [status.inode for status in self.entries.values() if status is not None]

    def covers(self, name: str) -> bool:
        """Return whether the name is in the listed range, so that a missing entry means that it does not exist."""
        return self.after < name and (not self.last or name <= self.last)


class Node:
    """A file or directory that the kernel references.

    `parent` and `name` are its most recent name, which may have been removed since; the root's `name` is the mounted
    path. A name is current only while `parent.children` maps it to this node.
    """

    __slots__ = (
        "absent",
        "acls",
        "alias_ids",
        "aliases",
        "aliases_checked",
        "atime_ns",
        "attributes_s",
        "cached_revision",
        "changed_s",
        "changes",
        "children",
        "committed_revision",
        "created_s",
        "has_pages",
        "has_replaced",
        "id",
        "inherited_gid",
        "inode",
        "is_in_snapshot",
        "is_large",
        "is_open",
        "is_uncached",
        "kernel_revision",
        "kernel_size",
        "kind",
        "known_ctime_us",
        "last_record",
        "listed_s",
        "listing",
        "lookup_name",
        "lookup_run",
        "lookup_s",
        "may_be_locked",
        "name",
        "no_xattrs_s",
        "paged_s",
        "pages_s",
        "parent",
        "path",
        "references",
        "remote_change_s",
        "replied_s",
        "salt",
        "slot",
        "touched_s",
        "unnamed_s",
        "validated",
        "watched_s",
    )

    def __init__(self, node_id: int, parent: Node | None, name: str, kind: Kind, inode: int) -> None:
        self.id = node_id  # the FUSE node ID
        self.inode = inode
        self.kind = kind
        self.path = paths.at_inode(inode)  # for requests to the masters
        self.is_in_snapshot = False  # also true for a `.snapshot` directory
        self.salt = 0  # gives each snapshot its own st_ino values, or `cp` would refuse to copy a file back
        self.references = 0  # the kernel's lookup count
        self.replied_s = time.monotonic()  # the kernel has had no reply about it since then
        self.slot: int | None = None  # of its record in the handover state
        self.created_s: float | None = None  # if this mount created it
        self.has_replaced = False  # it has taken the name of another file
        # Names
        self.parent = parent
        self.name = name
        self.aliases: tuple[tuple[Node, str], ...] = ()  # other cached names, oldest first
        self.alias_ids: tuple[tuple[int, str], ...] = ()  # the same, as the handover state has them
        self.aliases_checked = -1  # `Nodes._lost_names` when all its names were last known to be current
        self.validated: str | tuple[int, int] = ""  # see `Names.is_still_named` and `StalePaths.check`
        self.unnamed_s = math.inf  # when the invalidation of its dentry was queued, unless it was looked up since
        # Attributes
        self.attributes_s = NEVER  # when the status was requested from which the next two fields come
        self.inherited_gid: int | None = None  # the group of new entries, in a setgid directory
        self.acls = NO_ACLS  # the system.* extended attributes, which come with each status
        self.no_xattrs_s = NEVER  # when it was last known to have no extended attributes
        self.atime_ns: int | None = None  # as set by utimensat(2); the cluster does not store it
        self.changed_s = 0.0  # when the last local change completed; a status requested earlier is stale
        self.remote_change_s = 0.0  # when the change feed last reported it or one of its entries
        self.watched_s = ALWAYS  # the change feed may have omitted its changes before this time
        self.is_uncached = False  # the kernel requests its attributes on each use, and gets no invalidations
        # Regular files
        self.is_open = False
        self.may_be_locked = False  # a process on this mount has requested a lock, or may have under an earlier daemon
        self.committed_revision = NO_REVISION  # of the last local commit
        self.kernel_revision = NO_REVISION  # of the attributes that the kernel has
        self.kernel_size = KernelSize()
        self.cached_revision = NO_REVISION  # of the kernel's page cache
        self.has_pages = False  # whether the page cache may hold any of its data
        self.pages_s = NEVER  # when the status was requested that last confirmed `cached_revision`
        self.paged_s = NEVER  # when the kernel last read into the page cache
        self.last_record: LastRecord | None = None
        self.touched_s = -math.inf  # when this mount last updated the mtime for such a record
        # Directories
        self.children = {} if kind is Kind.DIRECTORY else _NO_CHILDREN
        self.absent = {} if kind is Kind.DIRECTORY else _NO_NAMES  # long-lived negative dentries, with their slots
        self.known_ctime_us = 0  # the caches reflect all changes of its entries up to this ctime
        self.listing: Listing | None = None
        self.changes = 0  # counts changes of its entries; a listing requested before one is stale
        self.listed_s = 0.0  # when the kernel began to cache its entries
        self.is_large = False  # it has more than one page of entries
        self.lookup_s = 0.0  # the time of the last lookup in it,
        self.lookup_name = ""  # its name,
        self.lookup_run = 0  # and how many lookups before it were in ascending order

    @property
    def is_in_trash(self) -> bool:
        """Whether it is at or below `.snapshot/.snapshot`. The change feed omits that, so the daemon caches nothing."""
        return self.is_in_snapshot and VERSION_INFIX in f"{self.path}/"

    def may_be_cached(self) -> bool:
        """Return whether the kernel may cache the attributes, and so needs invalidations."""
        if self.is_in_trash:  # any deletion can take a name in a `trash`, and any write can make a file private
            return self.kind is Kind.DIRECTORY and self.path.split("/")[-2] != paths.TRASH_NAMES[-1]
        return not (self.is_uncached or self.kernel_size.is_refreshing(time.monotonic()))

    def names(self) -> list[tuple[Node, str]]:
        """Return the names under which the kernel may have cached this node, oldest first."""
        known = self.aliases if self.parent is None else (*self.aliases, (self.parent, self.name))
        return [(parent, name) for parent, name in known if parent.children.get(name) is self]

    def lineage(self) -> list[Node]:
        """Return this node and its last known ancestors. The depth is bounded, because stale names can form a cycle."""
        nodes = [self]
        while (parent := nodes[-1].parent) is not None and len(nodes) <= paths.PATH_DEPTH_MAX:
            nodes.append(parent)
        return nodes

    def cached_path(self) -> str:
        """Return the cluster path according to the last known names, or "" if they do not lead to the root."""
        names: list[str] = []
        for node in self.lineage():
            if node.id == ROOT:
                return paths.join(node.name, "/".join(reversed(names))) if names else node.name
            names.append(node.name)
        return ""

    @property
    def shown_path(self) -> str:
        """The path for messages."""
        return self.cached_path() or self.name

    def entry_path(self, name: str) -> str:
        """Return the request path of an entry of this directory."""
        return f"{self.path}/{name}"

    def shown_inode(self, inode: int) -> int:
        """Return the st_ino of this node or of one of its entries."""
        return (inode ^ self.salt) & 0xFFFF_FFFF_FFFF_FFFF

    @property
    def is_young(self) -> bool:
        """Whether this mount created the file within `YOUNG_S`, and no other client is known to have changed it."""
        created_s = self.created_s
        return created_s is not None and self.remote_change_s <= created_s >= time.monotonic() - YOUNG_S


class Nodes:
    """The node table. Thread-safe. Times are those of `time.monotonic`."""

    def __init__(self, root: FileStatus, handover: HandoverState | None = None, *, is_successor: bool = False) -> None:
        """Restore the nodes of the previous daemon from `handover`, if there are any."""
        self.root = Node(ROOT, None, root.path, root.kind, root.inode)
        self.unlinked: set[Node] = set()  # removed by this mount and still referenced, as by an O_PATH descriptor
        self.on_growth: Callable[[], None] = lambda: None  # called under the lock, when `entry_count` grows
        self._absent_count = 0
        self._lost_names = 0  # how often any node has lost a name
        self._handover = handover or HandoverState()
        self._lock = threading.Lock()
        self._nodes = {ROOT: self.root}
        self._by_inode: dict[int, Node] = {}
        self._cached: dict[int, tuple[FileStatus, float]] = {}  # by node ID: a status, and when it was requested
        self._listed: dict[int, int] = {}  # by node ID, oldest first: the size of each cached listing
        self._listed_count = 0
        self._vacated: OrderedDict[tuple[int, str], bool] = OrderedDict()  # by directory ID and name, oldest first
        # A successor does not know the vacated names, so its first files may replace others.
        self._scratch_since_s = time.monotonic() + YOUNG_S if is_successor else -math.inf
        self.freshness = Freshness()
        self.barriers = Barriers()
        self.root.known_ctime_us = root.ctime_us
        self._bind_root()
        self._restore()
        self._ids = itertools.count(RANDOM_BASE + int(random_fraction() * RANDOM_BASE / 2))

    def _bind_root(self) -> None:
        """Set the root's request path. A mounted snapshot has the inodes of the live tree, so it keeps its own path."""
        root = self.root
        root.is_in_snapshot = paths.split_snapshot(root.name) is not None
        root.path = root.name if root.is_in_snapshot else paths.at_inode(root.inode)
        if not root.is_in_snapshot:
            self._index(root)

    def _restore(self) -> None:
        found = list(self._handover.nodes())
        for record, note in found:
            node = self._nodes[record.key] = Node(record.key, None, note.name, note.kind, note.inode)
            node.slot, node.references, node.salt, node.has_pages = record.slot, record.extra, note.salt, True
            node.may_be_locked = True
            node.kernel_size.forget()
            node.is_in_snapshot = bool(note.salt) or note.name == paths.SNAPSHOTS or self.root.is_in_snapshot
        for record, note in found:  # oldest first, so the latest claim to a name wins
            node = self._nodes[record.key]
            for parent_id, name in (*note.aliases, (note.parent, note.name)):
                if (parent := self._nodes.get(parent_id)) is not None and parent.kind is Kind.DIRECTORY:
                    self._link(parent, name, node)
            if note.path:
                node.path = note.path
            elif not node.is_in_snapshot:
                self._index(node)
        for record, note in found:
            if (node := self._nodes[record.key]).is_in_snapshot and not note.path:
                node.path = self._snapshot_path(node)
            if node.is_in_trash:
                self._watch(node, NEVER)
        for record, name in self._handover.absent():
            if (directory := self._nodes.get(record.key)) is None:
                self._handover.records.drop([record.slot])
            else:
                self._absent_count += name not in directory.absent
                directory.absent[name] = record.slot

    @staticmethod
    def _snapshot_path(node: Node) -> str:
        """Derive the path of a node in a snapshot. If its names are lost, return one that does not exist."""
        names: list[str] = []
        for above in node.lineage():
            if not above.is_in_snapshot or above.id == ROOT:
                return "/".join((above.path, *reversed(names)))
            names.append(above.name)
        return NOWHERE

    def _index(self, node: Node) -> None:
        """Make a node the one of its inode. The root can take the inode of another node, which then becomes stale."""
        if (displaced := self._by_inode.get(node.inode)) is self.root:
            node.path = NOWHERE
            return
        self._by_inode[node.inode] = node
        if displaced is not None:
            displaced.path = NOWHERE

    def _unindex(self, node: Node) -> None:
        if self._by_inode.get(node.inode) is node:
            del self._by_inode[node.inode]

    def _save(self, node: Node) -> None:
        """Write a node to the handover state. The caller holds the lock."""
        if node.id != ROOT and self._nodes.get(node.id) is node:
            parent = 0 if node.parent is None else node.parent.id
            path = "" if self._by_inode.get(node.inode) is node else node.path
            note = NodeNote(parent, node.name, node.kind, node.inode, node.salt, aliases=node.alias_ids, path=path)
            node.slot = self._handover.save_node(node.id, node.references, note, node.slot)

    # --- finding nodes --------------------------------------------------------------------------------------

    def __getitem__(self, node_id: int) -> Node:
        node = self._nodes.get(node_id)
        if node is None:
            raise Conflict(f"the kernel has forgotten node {node_id}")
        return node

    def get(self, node_id: int) -> Node | None:
        return self._nodes.get(node_id)

    def __len__(self) -> int:
        return len(self._nodes)

    @property
    def entry_count(self) -> int:
        """The number of nodes and long-lived negative dentries."""
        return len(self._nodes) + self._absent_count

    def all(self) -> list[Node]:
        with self._lock:
            return list(self._nodes.values())

    def by_number(self, inode: int) -> Node | None:
        """Return the node of an inode outside the snapshots."""
        return self._by_inode.get(inode)

    def is_uncached(self, node_id: int) -> bool:
        """Return whether the attributes of a node need no invalidation."""
        node = self._nodes.get(node_id)
        return node is not None and not node.may_be_cached()

    def is_scratch(self, node: Node) -> bool:
        """Return whether a file skips the trash: it is young and has replaced nothing, like a temporary file.

        A file replaces another if it is renamed over it, exchanged with it, or given a name that was *vacated*. The
        rename of any other file vacates its name, and so does the deletion of a file that is not young. If every
        deletion did, one slow step would send all later lock files of that name to the trash.
        """
        return node.is_young and not node.has_replaced and (node.created_s or 0.0) >= self._scratch_since_s

    # --- references -----------------------------------------------------------------------------------------

    def refer(
        self, parent: Node, name: str, status: FileStatus, *, asked_s: float = math.inf, is_new: bool = False
    ) -> Node:
        """Return the node of an entry, and count one more reference by the kernel.

        `asked_s`: when `status` was requested; by default, now. `is_new`: this mount has just created the inode.
        """
        with self._lock:
            node = parent.children.get(name)
            if node is None or node.inode != status.inode or node.kind is not status.kind:
                is_in_snapshot = parent.is_in_snapshot or name == paths.SNAPSHOTS
                node = None if is_in_snapshot else self._by_inode.get(status.inode)
                if node is None:
                    node = self._add(parent, name, status, is_in_snapshot=is_in_snapshot)
                    self._watch(node, asked_s, is_new=is_new)
                self._link(parent, name, node)
                node.references += 1
                self._save(node)
            else:
                node.references += 1
                if status.link and (node.parent, node.name) != (parent, name):  # `StalePaths` checks the latest name
                    self._link(parent, name, node)
                    self._save(node)
                elif node.slot is not None:
                    self._handover.records.set_extra(node.slot, node.references)
            node.unnamed_s = math.inf
            return node

    def refer_by_inode(self, status: FileStatus, asked_s: float = math.inf) -> Node:
        """Return the node of an inode that was reached without a name, and count one more reference by the kernel."""
        with self._lock:
            node = self._by_inode.get(status.inode) or self._add(None, "", status)
            self._watch(node, asked_s)
            node.references += 1
            self._save(node)
            return node

    def add_unnamed(self, directory: Node, status: FileStatus, asked_s: float = math.inf) -> Node:
        """Return a new node, with one reference, for a file that was created without a name."""
        with self._lock:
            node = self._add(directory, "", status)
            self._watch(node, asked_s, is_new=True)
            node.references = 1
            self.unlinked.add(node)
            self._save(node)
            return node

    def _add(self, parent: Node | None, name: str, status: FileStatus, *, is_in_snapshot: bool = False) -> Node:
        is_durable = not is_in_snapshot and DURABLE_BASE + status.inode not in self._nodes
        node_id = DURABLE_BASE + status.inode if is_durable else next(self._ids)
        node = Node(node_id, parent, name, status.kind, status.inode)
        node.known_ctime_us = status.ctime_us if status.kind is Kind.DIRECTORY else 0
        node.remote_change_s = self.freshness.last_change_s(status.inode)
        self._nodes[node.id] = node
        self.on_growth()
        if is_in_snapshot and parent is not None:
            node.is_in_snapshot, node.path = True, parent.entry_path(name)
            is_top = paths.basename(parent.name) == paths.SNAPSHOTS
            node.salt = (zlib.crc32(node.path.encode()) | 1) << 32 if is_top else parent.salt
        else:
            self._index(node)
        return node

    def _watch(self, node: Node, asked_s: float, *, is_new: bool = False) -> None:
        """Make the change feed report a node. Every new node needs this. The caller holds the lock."""
        if node.is_in_trash and node.kind is Kind.DIRECTORY:
            node.watched_s = math.inf  # the kernel caches it as briefly as while the feed is down
        elif (interest := self.freshness.interest) is not None:
            node.watched_s = interest.add(node.inode, asked_s, is_new=is_new)

    def _link(self, parent: Node, name: str, node: Node) -> None:
        """Make a name the most recent one of a node. The caller holds the lock."""
        if node.id == ROOT:
            return
        node.has_replaced |= self._vacated.pop((parent.id, name), False)
        if node.parent is not parent or node.name != name:
            self._make_alias(node, parent, name)
            node.parent, node.name = parent, name
        if parent.children.setdefault(name, node) is not node:
            parent.children[name] = node
            self._lost_names += 1
        self._clear_absent(parent, name)
        self.unlinked.discard(node)

    def _make_alias(self, node: Node, parent: Node, name: str) -> None:
        """Turn the most recent name of a node into an alias, before it gets another. The caller holds the lock."""
        is_new = parent.children.get(name) is not node
        if is_new and node.aliases_checked == self._lost_names and node.parent is not None:
            node.aliases += ((node.parent, node.name),)  # checking all names for each new link would be quadratic
            node.alias_ids += ((node.parent.id, node.name),)
            return
        others = [known for known in node.names() if known != (parent, name)]
        if node.kind is Kind.DIRECTORY:  # the kernel moves the dentry of a directory
            for directory, former in others:
                del directory.children[former]
            return
        node.aliases, node.alias_ids = tuple(others), tuple([(directory.id, alias) for directory, alias in others])
        node.aliases_checked = self._lost_names

    def hold(self, node: Node) -> None:
        """Add a reference of the daemon's own; `forget` drops it."""
        with self._lock:
            node.references += 1

    def forget(self, node_id: int, count: int) -> None:
        """Drop references, and remove the node with the last one."""
        with self._lock:
            node = self._nodes.get(node_id)
            if node is None or node_id == ROOT:
                return
            node.references -= count
            if node.references > 0:
                if node.slot is not None:
                    self._handover.records.set_extra(node.slot, node.references)
                return
            del self._nodes[node_id]
            self.barriers.forget(node_id)
            self._unindex(node)
            self._handover.records.drop([*([] if node.slot is None else [node.slot]), *node.absent.values()])
            self._absent_count -= len(node.absent)
            self._listed_count -= self._listed.pop(node_id, 0)
            node.slot, node.absent, node.listing = None, _NO_NAMES, None  # a killed process's lookup may be running
            self._cached.pop(node_id, None)
            self.unlinked.discard(node)
            for parent, name in node.names():
                del parent.children[name]
            self._lost_names += bool(node.children)
            node.children.clear()  # those that remain, such as open files, have lost these dentries

    def rebind_root(self, status: FileStatus) -> None:
        """Continue with the directory that is at the mounted path, after the root's inode has ceased to exist."""
        with self._lock:
            root = self.root
            self._unindex(root)
            root.inode, root.listing = status.inode, None
            self._bind_root()
            self._watch(root, math.inf)

    # --- local changes --------------------------------------------------------------------------------------

    def entry_added(self, parent: Node, name: str, status: FileStatus) -> None:
        """Update the caches for an entry that this mount has created."""
        with self._lock:
            self._add_entry(parent, name, status)

    def entry_removed(self, parent: Node, name: str, changed_us: int = 0) -> None:
        """Update the caches for an entry that this mount has removed. `changed_us` is the new time of `parent`."""
        with self._lock:
            removed = self._remove_entry(parent, name, changed_us)
            if removed is None or not removed.is_young:
                self._vacate(parent, name)
            self._unlinked(removed)

    def entry_moved(self, parent: Node, name: str, new_parent: Node, new_name: str, status: FileStatus) -> Node | None:
        """Update the caches for a rename by this mount. Idempotent.

        Return the renamed node, or None if the kernel had cached a different file under the old name.
        """
        with self._lock:
            source = self._remove_entry(parent, name, status.ctime_us)
            target = self._remove_entry(new_parent, new_name, status.ctime_us)
            moved = next((node for node in (source, target) if node is not None and node.inode == status.inode), None)
            self._add_entry(new_parent, new_name, status)
            if source is None or not self.is_scratch(source):
                self._vacate(parent, name)
            if target is not None:
                self._vacate(new_parent, new_name)
            if moved is not None:
                self._link(new_parent, new_name, moved)
                self._save(moved)
            if target is not moved:
                self._unlinked(target)
            return moved if source in (None, moved) else None

    def entries_exchanged(self, first: tuple[Node, str], second: tuple[Node, str], status: FileStatus) -> None:
        """Update the caches for an exchange by this mount; `status` is what `second` names now. Idempotent."""
        with self._lock:
            one, other = (self._remove_entry(*entry, status.ctime_us) for entry in (first, second))
            if other is not None and other.inode == status.inode:
                one, other = other, one
            for (parent, name), node in ((second, one), (first, other)):
                if parent.listing is not None:
                    parent.listing.entries[name] = None
                if node is not None:
                    node.has_replaced = True
                    self._link(parent, name, node)
                    self._outdate(node)
                    self._save(node)

    def _add_entry(self, parent: Node, name: str, status: FileStatus) -> None:
        self._entries_changed(parent, status.ctime_us)
        if parent.listing is not None:
            parent.listing.entries[name] = status

    def _remove_entry(self, parent: Node, name: str, changed_us: int) -> Node | None:
        self._entries_changed(parent, changed_us)
        if parent.listing is not None:
            parent.listing.entries.pop(name, None)
        self._lost_names += name in parent.children
        return parent.children.pop(name, None)

    def _vacate(self, parent: Node, name: str) -> None:
        self._vacated[parent.id, name] = True
        if len(self._vacated) > VACATED_MAX:
            self._vacated.popitem(last=False)

    def _unlinked(self, node: Node | None) -> None:
        if node is not None:
            self._outdate(node)
            if not node.names():
                self.unlinked.add(node)

    def _outdate(self, node: Node) -> None:
        """Discard the cached status of a node after a local change whose reply had none."""
        node.changed_s, node.attributes_s = time.monotonic(), NEVER
        self._cached.pop(node.id, None)
        self.freshness.inode_changed(node.inode)

    def _entries_changed(self, directory: Node, changed_us: int) -> None:
        """Advance the times of a directory to `changed_us`, by the masters' clock; 0 if that is unknown."""
        directory.changes += 1
        directory.changed_s = time.monotonic()
        cached = self._cached.pop(directory.id, None)
        if cached is not None and changed_us and not is_set_back(changed_us, cached[0].ctime_us):
            status, asked_s = cached
            if changed_us > status.ctime_us:
                status = replace(status, mtime_us=changed_us, mtime_rest_ns=0, ctime_us=changed_us)
            self._cached[directory.id] = status, asked_s
        self.freshness.inode_changed(directory.inode)

    # --- cached statuses and listings -----------------------------------------------------------------------

    def cached(self, node: Node) -> tuple[FileStatus, float] | None:
        """Return the cached status of a node and when it was requested, if it is still valid."""
        cached = self._cached.get(node.id)
        return cached if cached is not None and self.freshness.is_current(cached[1]) else None

    def mounted_path(self, node: Node, status: FileStatus) -> str:
        """Return the path of a file below the mount point: that of `status`, or else its last known names."""
        if not status.path.startswith(paths.INODE_MARK) and paths.is_below(status.path, self.root.name):
            return status.path.removeprefix(self.root.name).lstrip("/")
        return "/".join(reversed([one.name for one in node.lineage() if one.id != ROOT]))

    def cache(self, node: Node, status: FileStatus, asked_s: float) -> None:
        """Cache a status that was requested at `asked_s`, unless the node has changed since."""
        with self._lock:
            cached = self._cached.get(node.id)
            if self.freshness.is_latest(asked_s, node) and (cached is None or asked_s >= cached[1]):
                self._store(node, status, asked_s)

    def cache_change(self, node: Node, status: FileStatus, asked_s: float) -> None:
        """Cache the result of a local change that began at `asked_s`, and invalidate all earlier requests."""
        with self._lock:
            cached, node.changed_s = self._cached.get(node.id), time.monotonic()
            is_undisturbed = self.freshness.is_undisturbed(asked_s, node)
            is_latest = is_undisturbed and (cached is None or status.ctime_us >= cached[0].ctime_us)
            if is_latest:
                self._store(node, status, node.changed_s if self.freshness.is_tracked(asked_s) else asked_s)
            elif not is_undisturbed or (cached is not None and is_set_back(status.ctime_us, cached[0].ctime_us)):
                self._cached.pop(node.id, None)
            parent = node.parent
            entries = {} if parent is None or parent.listing is None else parent.listing.entries
            listed = entries.get(node.name)
            if parent is not None and is_latest and listed and listed.inode == node.inode and status.link_count == 1:
                entries[node.name] = status
                parent.changes += 1
            else:
                self.freshness.inode_changed(node.inode)

    def _store(self, node: Node, status: FileStatus, asked_s: float) -> None:
        if self._nodes.get(node.id) is not node:  # it was forgotten, and a new node may have its ID
            return
        if node.is_in_trash:
            return
        cached = self._cached.pop(node.id, None)
        if cached is not None and isinstance(cached[0], GrowingStatus) and cached[0].version == status.version:
            status = growing(status)  # the tail stays open until the revision changes
        self._cached[node.id] = status, asked_s
        if len(self._cached) > CACHED_MAX:
            del self._cached[next(iter(self._cached))]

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
            self._listed_count += len(listing.entries) - self._listed.pop(directory.id, 0)
            self._listed[directory.id] = len(listing.entries)
            while self._listed_count > LISTED_MAX and len(self._listed) > 1:
                oldest = next(iter(self._listed))
                self._listed_count -= self._listed.pop(oldest)
                if oldest in self._nodes:
                    self._nodes[oldest].listing = None

    def drop_listings(self, node: Node) -> None:
        """Discard the cached listings that lead to a node, which may no longer be there."""
        with self._lock:
            for directory in {*(parent for parent, _ in node.names()), *node.lineage()[1:]}:
                directory.changes += 1
                directory.listing = None

    # --- remote changes -------------------------------------------------------------------------------------

    def track(self, since_s: float) -> None:
        """Record since when the change feed has had no gap (`inf` while it is down)."""
        with self._lock:
            self.freshness.track(since_s)

    def watch_listed(self, entries: Iterable[FileStatus], asked_s: float) -> None:
        """Make the change feed report entries that the caller keeps. `Freshness.is_listed_current` requires this."""
        with self._lock:
            if (interest := self.freshness.interest) is not None:
                interest.add_all((status.inode for status in entries), asked_s)

    @property
    def cached_count(self) -> int:
        """The number of nodes and of entries in cached listings."""
        return len(self._nodes) + self._listed_count

    def reset_interest(self, interest: Interest) -> list[int]:
        """Set `interest` to the inodes that are cached now, and return them. It grows with the cache until a gap."""
        with self._lock:
            inodes = [node.inode for node in self._nodes.values()]
            for node in self._nodes.values():
                if (listing := node.listing) is not None:
                    inodes += listing.inodes()
            if self.root.is_in_snapshot:
                inodes.append(0)  # the creation and removal of snapshots
            if interest is self.freshness.interest:
                interest.retain(inodes)
            else:
                interest.since_s = dict.fromkeys(inodes, ALWAYS)
                self.freshness.interest = interest
            return inodes

    def changed_remotely(self, inode: int) -> Node | None:
        """Discard what is cached about an inode that another client has changed; return its node."""
        with self._lock:
            self.freshness.inode_changed(inode)
            if (node := self._by_inode.get(inode)) is not None:
                self._drop_cached(node)
            return node

    def snapshots_changed(self, node: Node) -> None:
        """Discard what is cached about a `.snapshot` directory."""
        with self._lock:
            self._drop_cached(node)

    def _drop_cached(self, node: Node) -> None:
        node.remote_change_s, node.no_xattrs_s = time.monotonic(), NEVER
        node.changes += 1
        node.listing = None
        self._cached.pop(node.id, None)

    def drop_entry(self, directory: Node, name: str, asked_s: float) -> None:
        """Forget a name that a request at `asked_s` has not found. The kernel drops its dentry."""
        with self._lock:
            if self.freshness.is_tracked(asked_s, directory):
                self._lost_names += name in directory.children
                directory.children.pop(name, None)

    def add_absent(self, directory: Node, name: str, asked_s: float) -> bool:
        """Record a negative lookup. Return whether the kernel may cache it until it is invalidated."""
        with self._lock:
            if not self.freshness.is_tracked(asked_s, directory) or directory.is_in_trash or name == paths.SNAPSHOTS:
                return False
            if len(directory.absent) >= ABSENT_MAX or directory.absent is _NO_NAMES:
                return False
            if name not in directory.absent:
                directory.absent[name] = self._handover.save_absent(directory.id, name)
                self._absent_count += 1
                self.on_growth()
            return True

    def has_dentry(self, directory: Node, name: str) -> bool:
        """Return whether the kernel may have a long-lived dentry for a name. The caller must then invalidate it."""
        with self._lock:
            return self._clear_absent(directory, name) or name in directory.children

    def _clear_absent(self, directory: Node, name: str) -> bool:
        if (slot := directory.absent.pop(name, None)) is not None:
            self._absent_count -= 1
            self._handover.records.drop([slot])
        return slot is not None

    def take_absent(self, directory: Node) -> list[str]:
        """Return the negative dentries of a directory, which the caller must invalidate."""
        with self._lock:
            found = list(directory.absent)
            for name in found:
                self._clear_absent(directory, name)
        return found

    def drop_name(self, parent: Node, name: str, node: Node) -> None:
        """Forget a name that no longer refers to a node, and whose dentry the kernel is about to revalidate."""
        with self._lock:
            if parent.children.get(name) is node:
                del parent.children[name]
