"""What the mount knows about one inode that the kernel references: its names, and the state of its caches.

There is one `Node` per cluster inode, however many names it has. Requests to the masters address a node by `Node.path`,
which contains the inode number and so does not change with a rename. Names are tracked only to invalidate the kernel's
dentries (its cached directory entries), and for messages.

A node in a snapshot shares its inode number with the live file, so it is addressed by its path below the snapshot's
directory.

Fields that end in `_s` are times of `time.monotonic`. `dfs.mount.cache.freshness` explains how they decide whether a
cached reply may be used. `dfs.mount.cache` defines the terms of the change feed.

A node is mostly a record that other modules update: `NodeTable` its names and references, `Nodes` its listing and the
times of its changes, and the request handlers the rest. A *slot* locates a record in the handover state, from which the
next daemon restores the nodes after a restart.
"""

import math
import time
from collections.abc import Iterable
from typing import Final

from dfs import paths
from dfs.mount.cache.freshness import NEVER
from dfs.mount.cache.interest import ALWAYS
from dfs.mount.cache.kernel_size import KernelSize
from dfs.mount.fuse.protocol import ROOT
from dfs.mount.status import NO_REVISION, LastRecord, is_growing
from dfs.net.parts import FileStatus, Kind
from dfs.net.stamps import VERSION_INFIX

YOUNG_S: Final = 5.0  # a file that is deleted this soon after its creation may skip the trash (`NodeTable.is_scratch`)
_ST_INO_MASK: Final = (1 << 64) - 1

# Shared by all nodes that need none of their own, and never modified:
NO_ACLS: Final[dict[str, bytes]] = {}
NO_NAMES: Final[dict[str, int]] = {}
_NO_CHILDREN: Final[dict[str, Node]] = {}


def young_until_s(created_s: float) -> float:
    """Return the time at which a file stops being young."""
    return created_s + YOUNG_S


class Listing:
    """A range of the entries of a directory, as the masters returned it for a request at `asked_s`.

    The range begins after the name `after`, and ends with the name `last`, or with the directory if `last` is empty.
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
        """Return the inodes of the entries that have a status."""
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
        "acls_s",
        "alias_ids",
        "aliases",
        "aliases_checked",
        "atime_ns",
        "cached_revision",
        "changed_s",
        "changes",
        "children",
        "committed_revision",
        "created_s",
        "dentry_invalidated_s",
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
        "last_page_read_s",
        "last_record",
        "listed_s",
        "listing",
        "lookup_name",
        "lookup_run",
        "lookup_s",
        "may_be_locked",
        "name",
        "no_xattrs_s",
        "pages_confirmed_s",
        "parent",
        "path",
        "references",
        "remote_change_s",
        "replied_s",
        "salt",
        "slot",
        "touched_s",
        "validated",
        "watched_s",
    )

    def __init__(self, node_id: int, parent: Node | None, name: str, kind: Kind, inode: int) -> None:
        self.id = node_id  # the FUSE node ID
        self.inode = inode
        self.kind = kind
        self.path = paths.at_inode(inode)  # for requests to the masters
        self.is_in_snapshot = False  # also true for a `.snapshot` directory
        # XORed into st_ino in a snapshot. Otherwise `cp` would take a file for its live version, and refuse to copy it.
        self.salt = 0
        self.references = 0  # the kernel's lookup count
        self.replied_s = time.monotonic()  # when the kernel last got a reply about it, or eviction last tried it
        self.slot: int | None = None  # of its record in the handover state
        self.created_s: float | None = None  # if this mount created it
        self.has_replaced = False  # it has taken the name of another file, so it never skips the trash

        # Names
        self.parent = parent
        self.name = name
        self.aliases: tuple[tuple[Node, str], ...] = ()  # other cached names, oldest first
        self.alias_ids: tuple[tuple[int, str], ...] = ()  # the same with the parents' IDs, for the handover state
        self.aliases_checked = -1  # `NodeTable._lost_names` when all its names were last known to be current
        # The result of the handlers' last check that its cached names are not stale, which saves repeating the check:
        # the path that the masters had for it, the (link count, ctime) of a hard-linked file, or "" for no result.
        self.validated: str | tuple[int, int] = ""
        self.dentry_invalidated_s = math.inf  # when that invalidation was queued; `inf` again after a lookup

        # Attributes
        self.acls_s = NEVER  # the request time of the status from which `inherited_gid` and `acls` come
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
        self.pages_confirmed_s = NEVER  # the request time of the status that last confirmed `cached_revision`
        self.last_page_read_s = NEVER  # when the kernel last read into the page cache
        self.last_record: LastRecord | None = None  # that this mount has appended
        self.touched_s = -math.inf  # when this mount last updated the mtime at the masters for an appended record

        # Directories
        self.children = {} if kind is Kind.DIRECTORY else _NO_CHILDREN
        self.absent = {} if kind is Kind.DIRECTORY else NO_NAMES  # the handover slot of each long-lived negative dentry
        self.known_ctime_us = 0  # the caches reflect all changes of its entries up to this ctime
        self.listing: Listing | None = None
        self.changes = 0  # advances with each change of its entries, so that a listing in flight is not cached
        self.listed_s = 0.0  # when the kernel began to cache its entries
        # From these four, `dfs.mount.handlers.names` decides whether to fetch a listing instead of a single name.
        self.is_large = False  # it has more than one page of entries
        self.lookup_s = 0.0  # when the last lookup in it arrived
        self.lookup_name = ""  # the name in that lookup
        self.lookup_run = 0  # how many lookups before that one were in ascending order

    @property
    def is_in_trash(self) -> bool:
        """Whether it is at or below `.snapshot/.snapshot`, whose subdirectory `trash` shows deleted entries.

        The change feed does not report changes there, so the daemon caches nothing.
        """
        return self.is_in_snapshot and VERSION_INFIX in f"{self.path}/"

    def may_be_cached(self) -> bool:
        """Return whether the kernel may cache the attributes, and so needs invalidations."""
        if self.is_in_trash:
            if self.kind is not Kind.DIRECTORY:
                return False  # a write through a hard link or a descriptor can restrict its permissions to the owner
            parent_name = self.path.split("/")[-2]
            return parent_name != paths.TRASH_NAMES[-1]  # directly in `trash`, a later deletion can reuse the name
        return not (self.is_uncached or self.kernel_size.is_refreshing(time.monotonic()))

    def names(self) -> list[tuple[Node, str]]:
        """Return the names under which the kernel may have cached this node, oldest first."""
        known = self.aliases if self.parent is None else (*self.aliases, (self.parent, self.name))
        return [(parent, name) for parent, name in known if parent.children.get(name) is self]

    def lineage(self) -> list[Node]:
        """Return this node and its last known ancestors. The depth is bounded, because stale names can form a cycle."""
        nodes = [self]
        ancestor = self.parent
        while ancestor is not None and len(nodes) <= paths.PATH_DEPTH_MAX:
            nodes.append(ancestor)
            ancestor = ancestor.parent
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
        return (inode ^ self.salt) & _ST_INO_MASK

    @property
    def is_young(self) -> bool:
        """Whether this mount created the file within `YOUNG_S`, and no other client is known to have changed it."""
        created_s = self.created_s
        if created_s is None or self.remote_change_s > created_s:
            return False
        return created_s >= time.monotonic() - YOUNG_S
