"""The table of the nodes that the kernel references, and of the dentries that it may have cached.

Each reply that names a node adds a reference to it, and the kernel drops references with FORGET. A node is removed with
its last reference. The table also records the long-lived *negative* dentries, by which the kernel remembers that a name
is absent. Both are written to the handover state, from which the next daemon restores them after a restart.

File handles contain node IDs, so an ID never refers to two files, even across mounts. A *durable* ID derives from the
inode number. A node in a snapshot gets a random ID that ends with the node.

The table also decides which deleted files were temporary (`is_scratch`), because that depends on the history of names.

`dfs.mount.cache` defines the shared terms. The mount uses the subclass `dfs.mount.cache.nodes.Nodes`, which adds the
cached metadata under the same lock.
"""

import itertools
import math
import threading
import time
import zlib
from collections import OrderedDict
from collections.abc import Callable
from typing import Final

from dfs import paths
from dfs.errors import Conflict
from dfs.mount.cache.freshness import NEVER, Freshness
from dfs.mount.cache.node import NO_NAMES, Node, young_until_s
from dfs.mount.fuse.barriers import Barriers
from dfs.mount.fuse.protocol import ROOT
from dfs.mount.handover.formats import NodeNote
from dfs.mount.handover.state import HandoverState
from dfs.net.parts import FileStatus, Kind
from dfs.runtime.clock import random_fraction

ABSENT_MAX: Final = 1000  # long-lived negative dentries per directory
VACATED_MAX: Final = 4096  # remembered vacated names; see `NodeTable.is_scratch`
RANDOM_BASE: Final = 1 << 60  # the lowest random node ID
DURABLE_BASE: Final = 1 << 61  # a durable node ID is this plus the inode
DURABLE_END: Final = 1 << 62
NOWHERE: Final = paths.at_inode(DURABLE_END)  # a path that does not exist; requests for it fail with ESTALE


def durable_inode(node_id: int) -> int:
    """Return the inode of a durable node ID, and 0 for any other."""
    return node_id - DURABLE_BASE if DURABLE_BASE < node_id < DURABLE_END else 0


class NodeTable:
    """The nodes of one mount, by node ID and by inode. Thread-safe."""

    def __init__(self, root: FileStatus, handover: HandoverState | None = None, *, is_successor: bool = False) -> None:
        """Restore the nodes in `handover`, if there are any. A *successor* has taken over from an earlier daemon."""
        self.root = Node(ROOT, parent=None, name=root.path, kind=root.kind, inode=root.inode)
        self.root.known_ctime_us = root.ctime_us
        self.root.is_uncached = not is_successor  # until `record_root_used`
        self.unlinked: set[Node] = set()  # removed by this mount and still referenced, as by an O_PATH descriptor
        self.on_growth: Callable[[], None] = lambda: None  # called under the lock, when `entry_count` grows
        self.freshness = Freshness()
        self.barriers = Barriers()  # delay path resolution in a directory while its dentries are being invalidated
        self._handover = handover or HandoverState()
        self._lock = threading.Lock()
        self._nodes = {ROOT: self.root}  # by node ID
        self._by_inode: dict[int, Node] = {}  # the nodes outside the snapshots
        self._absent_count = 0  # long-lived negative dentries in all directories
        # Advances when any node loses a name. While it is unchanged, `_retire_name` need not check a node's aliases.
        # A directory has no aliases, so the loss of its name need not be counted.
        self._lost_names = 0
        self._vacated: OrderedDict[tuple[int, str], bool] = OrderedDict()  # by directory ID and name, oldest first
        # No file that was created before this time skips the trash. A successor does not know which names were vacated,
        # so it cannot tell whether its first files replace others.
        self._scratch_since_s = young_until_s(time.monotonic()) if is_successor else -math.inf
        with self._lock:
            self._bind_root()
            self._restore_nodes()
            self._restore_absent()
        self._random_ids = itertools.count(RANDOM_BASE + int(random_fraction() * RANDOM_BASE / 2))

    # --- finding nodes --------------------------------------------------------------------------------------

    def __getitem__(self, node_id: int) -> Node:
        """Return a node, or raise `Conflict`, which the kernel gets as ESTALE."""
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
        """Return whether a node exists and its attributes need no invalidation (`Node.may_be_cached` is false)."""
        node = self._nodes.get(node_id)
        return node is not None and not node.may_be_cached()

    # --- references -----------------------------------------------------------------------------------------

    def record_root_used(self) -> None:
        """Let the kernel cache the root. A lookup or a listing shows that it has accepted the root's attributes.

        The kernel's root starts with mode 0. If an invalidation overtook the first reply with its attributes, the
        kernel would discard that reply, and check the permissions of the waiting request against mode 0.
        """
        self.root.is_uncached = False

    def refer(
        self, parent: Node, name: str, status: FileStatus, *, asked_s: float = math.inf, is_new: bool = False
    ) -> Node:
        """Return the node of an entry, and count one more reference by the kernel.

        `asked_s`: when `status` was requested; by default, now. `is_new`: this mount has just created the inode.
        """
        with self._lock:
            node = parent.children.get(name)
            if node is not None and node.inode == status.inode and node.kind is status.kind:
                node.references += 1
                # `StaleRetries.check_path` needs the name by which the kernel has last reached a symbolic link.
                if status.link and (node.parent is not parent or node.name != name):
                    self._link(parent, name, node)
                    self._save(node)
                elif node.slot is not None:
                    self._handover.records.set_extra(node.slot, node.references)  # saves only the count
            else:  # the name is new, or it refers to another file now
                is_in_snapshot = parent.is_in_snapshot or name == paths.SNAPSHOTS
                node = None if is_in_snapshot else self._by_inode.get(status.inode)
                if node is None:
                    node = self._add(parent, name, status, is_in_snapshot=is_in_snapshot)
                    self._watch(node, asked_s, is_new=is_new)
                self._link(parent, name, node)
                node.references += 1
                self._save(node)
            node.dentry_invalidated_s = math.inf
            return node

    def refer_by_inode(self, status: FileStatus, asked_s: float = math.inf) -> Node:
        """Return the node of an inode that was reached without a name, and count one more reference by the kernel."""
        with self._lock:
            node = self._by_inode.get(status.inode)
            if node is None:
                node = self._add(parent=None, name="", status=status)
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
            if node.references <= 0:
                self._remove(node)
            elif node.slot is not None:
                self._handover.records.set_extra(node.slot, node.references)

    def _add(self, parent: Node | None, name: str, status: FileStatus, *, is_in_snapshot: bool = False) -> Node:
        """Create a node without references, and give it an ID and a request path."""
        node_id = DURABLE_BASE + status.inode
        if is_in_snapshot or node_id in self._nodes:  # a node that `_index` has displaced may still have the ID
            node_id = next(self._random_ids)
        node = Node(node_id, parent, name, status.kind, status.inode)
        if status.kind is Kind.DIRECTORY:
            node.known_ctime_us = status.ctime_us
        node.remote_change_s = self.freshness.last_change_s(status.inode)
        self._nodes[node.id] = node
        self.on_growth()
        if is_in_snapshot and parent is not None:
            node.is_in_snapshot = True
            node.path = parent.entry_path(name)
            # `basename`, because the `name` of the mount's root is its full path.
            is_snapshot_root = paths.basename(parent.name) == paths.SNAPSHOTS
            node.salt = _salt_of_snapshot(node.path) if is_snapshot_root else parent.salt
        else:
            self._index(node)
        return node

    def _watch(self, node: Node, asked_s: float, *, is_new: bool = False) -> None:
        """Make the change feed report a node. Every new node needs this."""
        assert self._lock.locked()
        if node.is_in_trash and node.kind is Kind.DIRECTORY:
            node.watched_s = math.inf  # the feed never reports the trash, so the kernel caches it only briefly
        elif (interest := self.freshness.interest) is not None:
            node.watched_s = interest.add(node.inode, asked_s, is_new=is_new)

    def _remove(self, node: Node) -> None:
        """Remove a node that has no references, with its handover records and its dentries."""
        assert self._lock.locked()
        del self._nodes[node.id]
        self.barriers.forget(node.id)
        self._unindex(node)
        slots = [] if node.slot is None else [node.slot]
        slots += node.absent.values()
        self._handover.records.drop(slots)
        node.slot = None
        self._absent_count -= len(node.absent)
        node.absent = NO_NAMES  # so that `add_absent` refuses a lookup that still runs for a killed process
        self.unlinked.discard(node)
        for parent, name in node.names():
            del parent.children[name]
        if node.children:  # those that remain, such as open files, have lost these dentries
            self._lost_names += 1
            node.children.clear()

    # --- the index by inode ---------------------------------------------------------------------------------

    def rebind_root(self, status: FileStatus) -> None:
        """Continue with the directory that is at the mounted path, after the root's inode has ceased to exist."""
        with self._lock:
            root = self.root
            self._unindex(root)
            root.inode = status.inode
            root.listing = None
            self._bind_root()
            self._watch(root, asked_s=math.inf)

    def _bind_root(self) -> None:
        """Set the root's request path. A mounted snapshot has the inodes of the live tree, so it keeps its own path."""
        root = self.root
        root.is_in_snapshot = paths.split_snapshot(root.name) is not None
        if root.is_in_snapshot:
            root.path = root.name
        else:
            root.path = paths.at_inode(root.inode)
            self._index(root)

    def _index(self, node: Node) -> None:
        """Enter a node in `_by_inode`.

        After `rebind_root`, the root can have the inode of another node, as when a subdirectory has been moved to the
        mounted path. The root then wins, and the requests for the other node fail with ESTALE.
        """
        displaced = self._by_inode.get(node.inode)
        if displaced is self.root:
            node.path = NOWHERE
            return
        self._by_inode[node.inode] = node
        if displaced is not None:
            displaced.path = NOWHERE

    def _unindex(self, node: Node) -> None:
        if self._by_inode.get(node.inode) is node:
            del self._by_inode[node.inode]

    # --- names ----------------------------------------------------------------------------------------------

    def _link(self, parent: Node, name: str, node: Node) -> None:
        """Make a name the most recent one of a node."""
        assert self._lock.locked()
        if node.id == ROOT:
            return
        was_vacated = self._vacated.pop((parent.id, name), False)  # see `is_scratch`
        if was_vacated:
            node.has_replaced = True
        if node.parent is not parent or node.name != name:
            self._retire_name(node, parent, name)
            node.parent = parent
            node.name = name
        previous = parent.children.get(name)
        parent.children[name] = node
        if previous is not None and previous is not node:
            self._lost_names += 1
        self._clear_absent(parent, name)
        self.unlinked.discard(node)

    def _retire_name(self, node: Node, new_parent: Node, new_name: str) -> None:
        """Make room for a new most recent name: a file keeps the present one as an alias, and a directory loses it."""
        assert self._lock.locked()
        is_new_name = new_parent.children.get(new_name) is not node
        are_names_current = node.aliases_checked == self._lost_names
        if is_new_name and are_names_current and node.parent is not None:
            # No alias needs to be removed. Checking them all for each new link, as below, would take quadratic time.
            node.aliases += ((node.parent, node.name),)
            node.alias_ids += ((node.parent.id, node.name),)
            return
        other_names = [known for known in node.names() if known != (new_parent, new_name)]
        if node.kind is Kind.DIRECTORY:  # it has no aliases, because the kernel moves its dentry
            for parent, name in other_names:
                del parent.children[name]
            return
        node.aliases = tuple(other_names)
        node.alias_ids = tuple([(parent.id, name) for parent, name in other_names])
        node.aliases_checked = self._lost_names

    def drop_entry(self, directory: Node, name: str, asked_s: float) -> None:
        """Forget a name, whichever node has it, after a lookup at `asked_s` has not found it.

        The kernel drops its dentry. The name stays if the change feed does not prove that the lookup is still current.
        """
        with self._lock:
            if self.freshness.is_tracked(asked_s, directory) and name in directory.children:
                self._lost_names += 1
                del directory.children[name]

    def drop_name(self, parent: Node, name: str, node: Node) -> None:
        """Forget a name if it is recorded for this node. The kernel is about to revalidate the dentry."""
        with self._lock:
            if parent.children.get(name) is node:
                self._lost_names += 1
                del parent.children[name]

    # --- temporary files ------------------------------------------------------------------------------------

    def is_scratch(self, node: Node) -> bool:
        """Return whether a file skips the trash: it is young and has replaced nothing, like a temporary file.

        A file replaces another if it is renamed over it, exchanged with it, or given a name that was *vacated*, as when
        an editor renames `a` to `a~` and writes a new `a`. A name is vacated by the rename of a file that is not
        scratch, and by the deletion of one that is not young.

        The deletion of a young file vacates nothing, even if that file is not scratch. Consider a lock file that is
        created and deleted repeatedly, and once lives too long. The next one replaces it, and so is not scratch. If
        deleting that one vacated the name again, all later ones would go to the trash too.
        """
        if not node.is_young or node.has_replaced:
            return False
        return (node.created_s or 0.0) >= self._scratch_since_s

    def _vacate(self, parent: Node, name: str) -> None:
        """Remember that the next file with this name replaces an earlier one. `Nodes` calls this; `_link` reads it."""
        self._vacated[parent.id, name] = True
        if len(self._vacated) > VACATED_MAX:
            self._vacated.popitem(last=False)

    # --- negative dentries ----------------------------------------------------------------------------------

    def add_absent(self, directory: Node, name: str, asked_s: float) -> bool:
        """Record a negative lookup. Return whether the kernel may cache it until it is invalidated."""
        with self._lock:
            if not self.freshness.is_tracked(asked_s, directory):
                return False
            if directory.is_in_trash or name == paths.SNAPSHOTS:
                return False
            is_forgotten = directory.absent is NO_NAMES  # set by `_remove`
            if is_forgotten or len(directory.absent) >= ABSENT_MAX:
                return False
            if name not in directory.absent:
                directory.absent[name] = self._handover.save_absent(directory.id, name)
                self._absent_count += 1
                self.on_growth()
            return True

    def prepare_invalidation(self, directory: Node, name: str) -> bool:
        """Forget the negative dentry for a name. Return whether there is a dentry that the caller must invalidate."""
        with self._lock:
            was_absent = self._clear_absent(directory, name)
            return was_absent or name in directory.children

    def take_absent(self, directory: Node) -> list[str]:
        """Forget the negative dentries of a directory, and return their names. The caller must invalidate them."""
        with self._lock:
            names = list(directory.absent)
            for name in names:
                self._clear_absent(directory, name)
        return names

    def _clear_absent(self, directory: Node, name: str) -> bool:
        """Forget a negative dentry, and return whether there was one."""
        slot = directory.absent.pop(name, None)
        if slot is None:
            return False
        self._absent_count -= 1
        self._handover.records.drop([slot])
        return True

    # --- the handover state ---------------------------------------------------------------------------------

    def _save(self, node: Node) -> None:
        """Write a node to the handover state, unless it is the root or has been removed."""
        assert self._lock.locked()
        if node.id == ROOT or self._nodes.get(node.id) is not node:
            return
        parent_id = 0 if node.parent is None else node.parent.id
        path = "" if self._by_inode.get(node.inode) is node else node.path  # "" if it follows from the inode
        note = NodeNote(parent_id, node.name, node.kind, node.inode, node.salt, aliases=node.alias_ids, path=path)
        node.slot = self._handover.save_node(node.id, node.references, note, node.slot)

    def _restore_nodes(self) -> None:
        """Restore the previous daemon's nodes. Each step needs the result of the one before for all nodes."""
        restored: list[tuple[Node, NodeNote]] = []
        for record, note in list(self._handover.nodes()):
            node = Node(record.key, parent=None, name=note.name, kind=note.kind, inode=note.inode)
            node.slot = record.slot
            node.references = record.extra
            node.salt = note.salt
            node.is_in_snapshot = bool(note.salt) or note.name == paths.SNAPSHOTS or self.root.is_in_snapshot
            # The record does not say what the kernel has cached or locked.
            node.has_pages = True
            node.may_be_locked = True
            node.kernel_size.forget()
            self._nodes[node.id] = node
            restored.append((node, note))
        for node, note in restored:  # oldest first, so the latest claim to a name wins
            self._restore_names(node, note)
            if note.path:
                node.path = note.path
            elif not node.is_in_snapshot:
                self._index(node)
        for node, note in restored:
            if node.is_in_snapshot and not note.path:
                node.path = _path_in_snapshot(node)
            if node.is_in_trash:
                self._watch(node, asked_s=NEVER)

    def _restore_names(self, node: Node, note: NodeNote) -> None:
        for parent_id, name in (*note.aliases, (note.parent, note.name)):
            parent = self._nodes.get(parent_id)
            if parent is not None and parent.kind is Kind.DIRECTORY:
                self._link(parent, name, node)

    def _restore_absent(self) -> None:
        for record, name in self._handover.absent():
            directory = self._nodes.get(record.key)
            if directory is None:
                self._handover.records.drop([record.slot])
                continue
            if name not in directory.absent:
                self._absent_count += 1
            directory.absent[name] = record.slot


def _salt_of_snapshot(path: str) -> int:
    """Return the `Node.salt` of a snapshot. It is never 0, and it changes only the upper 32 bits of st_ino."""
    return (zlib.crc32(path.encode()) | 1) << 32


def _path_in_snapshot(node: Node) -> str:
    """Derive the path of a node in a snapshot. If its names are lost, return one that does not exist."""
    names: list[str] = []
    for ancestor in node.lineage():
        if not ancestor.is_in_snapshot or ancestor.id == ROOT:
            return "/".join((ancestor.path, *reversed(names)))
        names.append(ancestor.name)
    return NOWHERE
