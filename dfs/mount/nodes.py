"""The files and directories that the kernel refers to: a number for each, its place in the tree, and what is known.

A node stays while the kernel has references to it, also when its name is gone. Calls to the cluster are made by path,
which is that of the moment.
"""

from __future__ import annotations

import itertools
import math
import threading
import time
import zlib
from collections.abc import Iterable, Iterator
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from dfs import paths
from dfs.errors import Conflict
from dfs.mount.cluster import GrowingStatus, growing, is_growing
from dfs.mount.notes import NodeNote, Notes
from dfs.mount.protocol import ROOT
from dfs.net.parts import FileStatus, Kind

if TYPE_CHECKING:
    from dfs.mount.content import Content

ANSWER_AGE_MAX_S: Final = 0.3  # of what the masters said, when it answers another question
LISTED_MAX: Final = 100_000  # entries of all listings that are kept: some 50 MiB
ABSENT_MAX: Final = 1000  # names of a directory that the kernel keeps as absent for long
KNOWN_MAX: Final = 10_000  # nodes whose last status is kept: some 500 bytes each
YOUNG_S: Final = 3600.0


Mark = tuple[int, int]  # version and size: what is appended to an open tail makes a file longer under one version
NO_MARK: Final[Mark] = (0, 0)
HERE: Final[Mark] = (-1, 0)  # of what waits in this mount, and nobody else knows


def mark_of(status: FileStatus) -> Mark:
    """Return what tells one content of a file from another; later ones are greater."""
    return status.version, status.size


class Listing:
    """The entries of a directory behind the name `after`, up to the name `last` ("": all), as they were at `asked_s`;
    None for one that has to be asked for."""

    __slots__ = ("after", "asked_s", "entries", "last")

    def __init__(self, entries: Iterable[FileStatus], asked_s: float, after: str = "", last: str = "") -> None:
        self.entries: dict[str, FileStatus | None] = {
            status.path: None if is_growing(status) else status for status in entries
        }
        self.asked_s = asked_s
        self.after = after
        self.last = last

    def covers(self, name: str) -> bool:
        """Whether it tells of a name, be it that there is none."""
        return self.after < name and (not self.last or name <= self.last)


NO_ACLS: Final[dict[str, bytes]] = {}


class Node:
    """`name` is its name in `parent`; that of the root is the path that is mounted."""

    __slots__ = (
        "absent",
        "acls",
        "appended_us",
        "asked_name",
        "asked_run",
        "asked_s",
        "atime_ns",
        "bare_s",
        "cached_mark",
        "changed_s",
        "changes",
        "children",
        "content",
        "foreign_s",
        "group",
        "id",
        "inode",
        "is_asked",
        "is_large",
        "is_paged",
        "is_told",
        "kind",
        "last_status",
        "listed_s",
        "listing",
        "made_s",
        "mark",
        "moved_s",
        "name",
        "noted_at",
        "parent",
        "place",
        "references",
        "salt",
        "seen",
        "told_mark",
        "touched_s",
        "verified_s",
    )

    def __init__(self, number: int, parent: Node | None, name: str, status: FileStatus) -> None:
        self.id = number
        self.parent = parent
        self.name = name
        self.kind = status.kind
        self.inode = status.inode  # the cluster's
        self.references = 0
        self.noted_at: int | None = None  # of what is noted of it
        self.is_told = False  # whether group and ACLs are known: not after a change elsewhere, nor in a new server
        self.group: int | None = None  # of what is made in it, where its mode says so
        self.children: dict[str, Node] = {} if status.kind is Kind.DIRECTORY else NOTHING
        self.content: Content | None = None  # while it is open
        self.last_status: FileStatus | None = None  # when it was closed; enough for who only appends
        self.mark = NO_MARK  # of what was committed here last: an answer about something older came too late
        self.told_mark = NO_MARK  # of the attributes that the kernel has
        self.cached_mark = NO_MARK  # of the pages that the kernel may have
        self.is_asked = False  # whether the kernel asks for its attributes each time, and hears of no change
        self.is_paged = False  # whether it may have any: somebody has opened the file for reading
        self.acls: dict[str, bytes] = NO_ACLS  # extended attributes of the system, told with the status
        self.atime_ns: int | None = None  # as a program has set it; the cluster keeps none
        self.appended_us = 0  # when this mount last appended a record to the open tail
        self.touched_s = -math.inf  # when it last updated the mtime on the masters for such a record
        self.listing: Listing | None = None
        self.changes = 0  # of its entries, made here: what was asked for before one is not current
        self.changed_s = 0.0  # when the last change of its own status was done, likewise
        self.foreign_s = 0.0  # when others changed it, or one of its entries, as far as was heard
        self.moved_s = 0.0  # when another client may last have renamed or replaced it
        self.verified_s = 0.0  # when its path was last known to lead to it
        self.absent = {} if status.kind is Kind.DIRECTORY else NO_NAMES  # that the kernel keeps as such: where noted
        self.listed_s = 0.0  # when the kernel began to keep its names
        self.bare_s = 0.0  # when it was known to have no extended attributes
        self.place = ""  # where others have moved it while it was open; it has no parent then
        self.seen: tuple[str, tuple[int, ...]] | None = None  # what `trace` was when another file came to its place
        self.made_s: float | None = None  # when it was made, if that was here
        self.asked_s = 0.0  # when a name in this directory was last asked for,
        self.asked_name = ""  # which one,
        self.asked_run = 0  # and how many before it were in order
        self.is_large = False  # more entries than the masters tell at once
        self.salt = 0  # makes the same inode another one in each snapshot: `cp` takes equal numbers for the same file
        if parent is not None:
            in_snapshots = parent.name == paths.SNAPSHOTS
            self.salt = (zlib.crc32(parent.path().encode() + name.encode()) | 1) << 32 if in_snapshots else parent.salt

    def path(self) -> str:
        """Return the present path; raise `Conflict` when it has none any more."""
        names: list[str] = []
        node = self
        while node.parent is not None:
            names.append(node.name)
            node = node.parent
        if node.place:
            return "/".join([node.place, *reversed(names)])
        if node.id != ROOT:
            raise Conflict(f"{'/'.join(reversed(names)) or node.name!r} was deleted")
        root = "" if node.name == paths.ROOT else node.name
        return f"{root}/{'/'.join(reversed(names))}" if names else node.name

    def trace(self) -> tuple[str, tuple[int, ...]]:
        """Return where it was seen last, and its inode with those of the directories above, the innermost first."""
        names: list[str] = []
        inodes: list[int] = []
        node: Node | None = self
        while node is not None:
            if node.seen is not None:
                path, above = node.seen
                return "/".join([path, *reversed(names)]), (*inodes, *above)
            names.append(node.name)
            inodes.append(node.inode)
            node = node.parent
        return self.path(), tuple(inodes)

    @property
    def may_have_moved(self) -> bool:
        """Whether this node or a directory above it may have been renamed or replaced since its path was verified."""
        node: Node | None = self
        while node is not None and node.moved_s <= self.verified_s:
            node = node.parent
        return node is not None and self.id != ROOT

    def is_below(self, directory: Node) -> bool:
        node = self.parent
        while node is not None and node is not directory:
            node = node.parent
        return node is not None

    def shown_inode(self, inode: int) -> int:
        return (inode ^ self.salt) & 0xFFFF_FFFF_FFFF_FFFF

    @property
    def is_young(self) -> bool:
        """Whether the file was made here within `YOUNG_S`."""
        return self.made_s is not None and time.monotonic() - self.made_s <= YOUNG_S


NOTHING: Final[dict[str, Node]] = {}  # what is in a file
NO_NAMES: Final[dict[str, int]] = {}


class Nodes:
    """Thread-safe."""

    def __init__(self, root: FileStatus, notes: Notes | None = None) -> None:
        """`notes` may have nodes of an earlier server."""
        self.root = Node(ROOT, None, root.path, root)
        self._notes = notes or Notes()
        self._lock = threading.Lock()
        self._nodes = {ROOT: self.root}
        self._open: dict[int, Node] = {}  # by inode: files that are open
        self._known: dict[int, tuple[FileStatus, float]] = {}  # by node: its status, and when that was asked for
        self._listed: dict[int, int] = {}  # by directory: how many entries are kept of it, the oldest first
        self._listed_count = 0
        self._followed_s = math.inf  # since when all changes that others make are heard of
        self._take_over()
        self._numbers = itertools.count(ROOT + self._notes.records.mark())  # no earlier server has given these

    def _take_over(self) -> None:
        """Make the nodes that are noted."""
        found = list(self._notes.nodes())
        for record, note in found:
            status = FileStatus(note.name, note.kind, 0, 0, 0, note.inode, 0, 0, 0)
            node = self._nodes[record.key] = Node(record.key, None, note.name, status)
            node.noted_at, node.references, node.salt = record.place, record.extra, note.salt
            node.place, node.seen, node.is_paged = note.place, note.seen, True
        for record, note in found:
            node, parent = self._nodes[record.key], self._nodes.get(note.parent)
            if parent is not None:
                node.parent = parent
                parent.children[node.name] = node
        for record, name in self._notes.absent():
            if (directory := self._nodes.get(record.key)) is None:
                self._notes.records.drop([record.place])
            else:
                directory.absent[name] = record.place

    def _save(self, node: Node) -> None:
        """Note what a node is by now; the lock is held."""
        if node.id != ROOT and self._nodes.get(node.id) is node:
            parent = 0 if node.parent is None else node.parent.id
            note = NodeNote(parent, node.name, node.kind, node.inode, node.salt, node.place, node.seen)
            node.noted_at = self._notes.note_node(node.id, node.references, note, node.noted_at)

    def __getitem__(self, number: int) -> Node:
        node = self._nodes.get(number)
        if node is None:
            raise Conflict(f"the kernel asks for node {number}, which it has given up")
        return node

    def get(self, number: int) -> Node | None:
        return self._nodes.get(number)

    def __len__(self) -> int:
        return len(self._nodes)

    def refer(self, parent: Node, name: str, status: FileStatus, moved: Node | None = None) -> Node:
        """Return the node of an entry, with one more reference of the kernel. `moved`: of a file that is open here and
        that others have moved to this place."""
        with self._lock:
            node = parent.children.get(name)
            if node is None or node.inode != status.inode or node.kind is not status.kind:
                if node is not None:  # another file has come to its place
                    node.seen = node.trace()
                    node.parent = None
                    self._save(node)
                self._exists(parent, name)
                if moved is None or not self._take(parent, name, moved):
                    moved = Node(next(self._numbers), parent, name, status)
                node = moved
                parent.children[name] = node
                self._nodes[node.id] = node
            node.references += 1
            if node.noted_at is None:
                self._save(node)
            else:
                self._notes.records.set_extra(node.noted_at, node.references)
            return node

    def opened(self, inode: int) -> Node | None:
        """Return the node of a file that is open here, be it under another name."""
        return self._open.get(inode)

    def _take(self, parent: Node, name: str, node: Node) -> bool:
        """Let the node of an open file that others have moved be that of its new place: a second one would not see what
        is written through the first. Return False when it is not open any more. The lock is held."""
        if node.content is None or node.content.is_deleted:
            return False
        if node.parent is not None and node.parent.children.get(node.name) is node:
            del node.parent.children[node.name]
        node.parent, node.name, node.place, node.seen = parent, name, "", None
        node.content.name_changes += 1
        self._save(node)
        return True

    def use(self, node: Node, content: Content | None) -> None:
        """Note the content of a file that is opened, None when it is closed."""
        with self._lock:
            node.content = content
            if content is not None and not node.salt:
                self._open[node.inode] = node
            elif self._open.get(node.inode) is node:
                del self._open[node.inode]
            node.is_asked &= content is not None

    def is_asked(self, number: int) -> bool:
        """Whether the kernel needs no notice about the attributes of a node."""
        node = self._nodes.get(number)
        return node is not None and node.is_asked

    def hold(self, node: Node) -> None:
        """Keep a node though the kernel may drop all its references, until `forget` is told of one more."""
        with self._lock:
            node.references += 1

    def forget(self, number: int, count: int) -> None:
        """Drop references; a node without any goes."""
        with self._lock:
            node = self._nodes.get(number)
            if node is None or number == ROOT:
                return
            node.references -= count
            if node.noted_at is not None and node.references > 0:
                self._notes.records.set_extra(node.noted_at, node.references)
            if node.references <= 0:
                del self._nodes[number]
                if node.noted_at is not None:
                    self._notes.records.drop([node.noted_at])
                    node.noted_at = None  # the kernel may ask for it again while it is being closed
                self._notes.records.drop(node.absent.values())
                node.absent = {}  # who is killed while it looks for one of them may still be answered
                self._known.pop(number, None)
                if node.parent is not None and node.parent.children.get(node.name) is node:
                    del node.parent.children[node.name]

    def place(self, node: Node, path: str) -> None:
        """Note where a file is that others have moved."""
        with self._lock:
            if node.parent is not None and node.parent.children.get(node.name) is node:
                del node.parent.children[node.name]
            node.parent, node.place, node.seen = None, path, None
            self._known.pop(node.id, None)
            self._save(node)

    def child(self, parent: Node, name: str) -> Node | None:
        """Return the node of an entry, if the kernel knows it."""
        return parent.children.get(name)

    def remove(self, parent: Node, name: str, changed_us: int) -> None:
        """Note that an entry is gone since `changed_us`, by the masters' clock; 0: nobody said when."""
        with self._lock:
            self._note_entry(parent, changed_us)
            node = parent.children.pop(name, None)
            if node is not None:
                node.parent = None
                self._save(node)
            if parent.listing is not None:
                parent.listing.entries.pop(name, None)

    def move(self, parent: Node, name: str, new_parent: Node, new_name: str, status: FileStatus) -> None:
        """Note that an entry has another place; what was there is gone. Again is harmless."""
        there = new_parent.children.get(new_name)
        if there is None or there.inode != status.inode:
            self.remove(new_parent, new_name, status.ctime_us)
        with self._lock:
            self._note_entry(parent, status.ctime_us)
            node = parent.children.pop(name, None)
            if node is not None:
                node.parent, node.name = new_parent, new_name
                new_parent.children[new_name] = node
                self._save(node)
            if parent.listing is not None:
                parent.listing.entries.pop(name, None)
        self.note(new_parent, new_name, status)

    def note(self, parent: Node, name: str, status: FileStatus, *, is_new: bool = True) -> None:
        """Note what an entry is since a change that was made here; one that `is_new` has changed its directory, too."""
        with self._lock:
            if is_new:
                self._note_entry(parent, status.ctime_us)
            else:
                parent.changes += 1
            if parent.listing is not None:
                parent.listing.entries[name] = status

    def _note_entry(self, directory: Node, changed_us: int) -> None:
        """Note that entries of a directory came or went, which shows in its times; the lock is held."""
        directory.changes += 1
        directory.changed_s = time.monotonic()
        known = self._known.pop(directory.id, None)
        if known is not None and changed_us:
            status, asked_s = known
            if changed_us > status.ctime_us:
                status = replace(status, mtime_us=changed_us, ctime_us=changed_us)
            self._known[directory.id] = status, asked_s
        self._outdate(directory)

    @staticmethod
    def _outdate(directory: Node) -> None:
        """Let what was listed of a directory itself, with the times of before, be asked for again."""
        if (above := directory.parent) is not None:
            above.changes += 1
            if above.listing is not None and directory.name in above.listing.entries:
                above.listing.entries[directory.name] = None

    def keep(self, directory: Node, listing: Listing, changes: int) -> None:
        """Keep all entries of a directory, asked for after so many `changes`, unless there was another one since."""
        with self._lock:
            if directory.changes != changes:
                return
            directory.listing = listing
            self._listed_count += len(listing.entries) - self._listed.pop(directory.id, 0)
            self._listed[directory.id] = len(listing.entries)
            while self._listed_count > LISTED_MAX and len(self._listed) > 1:
                oldest = next(iter(self._listed))
                self._listed_count -= self._listed.pop(oldest)
                if oldest in self._nodes:
                    self._nodes[oldest].listing = None

    def doubt(self, node: Node) -> None:
        """Hear that a node is not at its place any more: what was listed there is to be asked for again."""
        with self._lock:
            if node.parent is not None:
                node.parent.changes += 1
                node.parent.listing = None
                node.parent.moved_s = time.monotonic()

    def listing(self, directory: Node) -> Listing | None:
        """Return the entries of a directory that are known, if that is not long ago."""
        listing = directory.listing
        if listing is None or self.is_current(listing.asked_s):
            return listing
        directory.listing = None
        return None

    def is_current(self, asked_s: float) -> bool:
        """Whether an answer of that time may still answer others, if nothing else was heard of since."""
        return asked_s >= self._followed_s or time.monotonic() - asked_s <= ANSWER_AGE_MAX_S

    def is_followed(self, asked_s: float, *nodes: Node) -> bool:
        """Whether an answer of that time about nodes is right until something else is heard."""
        if asked_s < self._followed_s:
            return False
        for node in nodes:  # noqa: SIM110 - it is asked with each request, and `all` takes longer
            if asked_s < node.foreign_s:
                return False
        return True

    def follow(self, since_s: float) -> list[Node]:
        """Note since when all changes are heard of (`inf`: they are not); return the nodes that may have others."""
        with self._lock:
            self._followed_s = since_s
            self.root.moved_s = time.monotonic()  # renames may have been missed
            return list(self._nodes.values())

    def keeps_absent(self, directory: Node, name: str, asked_s: float) -> bool:
        """Whether the kernel may keep for long that there was no such name at `asked_s`; then it will hear of one."""
        with self._lock:
            if not self.is_followed(asked_s, directory) or len(directory.absent) >= ABSENT_MAX:
                return False
            if name not in directory.absent:
                directory.absent[name] = self._notes.note_absent(directory.id, name)
            return True

    def _exists(self, directory: Node, name: str) -> None:
        """Note that the kernel will not keep a name as absent; the lock is held."""
        if (place := directory.absent.pop(name, None)) is not None:
            self._notes.records.drop([place])

    def forget_absent(self, directory: Node) -> list[str]:
        """Return the names that the kernel keeps as absent, for it to forget them."""
        with self._lock:
            found = directory.absent
            directory.absent = {}
            self._notes.records.drop(found.values())
        return list(found)

    def changed_elsewhere(self, path: str) -> tuple[Node, str, Node | None] | None:
        """Hear that others changed what is at a path; return the last directory on the way to it that is known, the
        name in there, and what it stands for. The name is "" where the kernel knows nothing of it. None: the path is
        not in this folder."""
        root = self.root.name if self.root.name != paths.ROOT else ""
        if not f"{path}/".startswith(f"{root}/"):
            return None
        names, now_s = path[len(root) + 1 :].split("/"), time.monotonic()
        with self._lock:
            node = self.root
            for depth, name in enumerate(names, 1):
                child = node.children.get(name)
                if child is None or depth == len(names):
                    break
                node = child
            for one in (node, child):
                if one is not None:
                    one.foreign_s, one.bare_s = now_s, 0.0
                    one.changes += 1
                    one.listing = None
                    self._known.pop(one.id, None)
            self._outdate(node)
            if child is not None:
                child.is_told, child.moved_s = False, now_s
            is_kept = child is not None or name in node.absent
            self._exists(node, name)
            return node, name if is_kept else "", child

    def known(self, node: Node) -> tuple[FileStatus, float] | None:
        """Return the status of a node that the masters told a moment ago, and when they were asked."""
        known = self._known.get(node.id)
        if known is None or node.place:  # what others change there is not heard of here
            return None
        return known if known[1] >= self._followed_s or self.is_current(known[1]) else None

    def hear(self, node: Node, status: FileStatus, asked_s: float, *, is_change: bool = False) -> None:
        """Keep what the masters said at `asked_s` or later. After an own change (`is_change`) what was asked for before
        counts no more."""
        with self._lock:
            known = self._known.get(node.id)
            if asked_s < node.foreign_s:
                return
            if is_change:
                node.changed_s = time.monotonic()
                asked_s = node.changed_s if asked_s >= self._followed_s else asked_s
                if known is not None and status.ctime_us < known[0].ctime_us:
                    return  # another change came later, and its answer earlier
            elif asked_s < node.changed_s or (known is not None and asked_s < known[1]):
                return
            if known is not None and isinstance(known[0], GrowingStatus) and known[0].version == status.version:
                status = growing(status)  # its tail is open until it has another version
            self._known.pop(node.id, None)
            self._known[node.id] = status, asked_s
            listing = node.parent.listing if is_change and node.parent is not None else None
            if listing is not None and node.name in listing.entries:
                listing.entries[node.name] = status
            if len(self._known) > KNOWN_MAX:
                del self._known[next(iter(self._known))]

    def change(self, node: Node, status: FileStatus, asked_s: float) -> None:
        """Hear what a node is since a change that was made here after `asked_s`, but for commits of its content."""
        node.acls = dict(status.xattrs)
        if node.parent is not None:
            self.note(node.parent, node.name, status, is_new=False)
        self.hear(node, status, asked_s, is_change=True)
        if node.content is not None:
            node.content.see(status)

    def open_below(self, node: Node) -> Iterator[Node]:
        """Yield the open files at and below a node."""
        stack = [node]
        while stack:
            node = stack.pop()
            if node.content is not None:
                yield node
            stack += list(node.children.values())
