"""The replicated state as one bundle of its parts, for the handlers of commands, and rules that need several parts."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import replace

from dfs.errors import HasSnapshots, InvalidArgument, LimitExceeded, NotADirectory
from dfs.feature_level import LEVEL_ATTRIBUTES, LEVEL_FIRST, LEVEL_WRITERS
from dfs.ids import ID_SIZE, ChunkHandle, ServerId
from dfs.master.state import extents
from dfs.master.state.chunkmap import TAKEN_APART_STEP, ChunkMap
from dfs.master.state.commands import BALANCE_AUTOMATIC, ORPHAN_GRACE_MS
from dfs.master.state.extents import EXTENTS_MAX
from dfs.master.state.inline import on_servers
from dfs.master.state.locks import LockTable
from dfs.master.state.moves import MoveLog
from dfs.master.state.namespace import Contents, Namespace, Place, check_file, check_tree, shown
from dfs.master.state.nodes import Directory, EntryTable, File, Node, time_us
from dfs.master.state.quotas import Growth, QuotaTable
from dfs.master.state.sessions import SessionTable, WriterTable
from dfs.master.state.sharing import Sharing
from dfs.master.state.snapshots import SnapshotTable
from dfs.master.state.tails import TailTable
from dfs.master.state.trash import ReleaseQueue, Trash
from dfs.master.state.views import RegisteredServer
from dfs.paths import SNAPSHOTS_MARK, split_snapshot

NODES_MAX = 20_000_000  # files and directories in tree and trash (about 8 GB of memory on each master)
SIZE_TOTAL_MAX = 1 << 59  # bytes, stored and in the trash together; keeps every sum within 64 bits
SUBTREE_MAX = 25_000  # files and directories that one copy -r or setrep -R touches: a quarter of a second at most
SUBTREE_EXTENTS_MAX = EXTENTS_MAX  # extents, likewise; the largest single file can still be copied
TIME_MAX_MS = 253_402_300_799_999  # the end of the year 9999
SERVERS_MAX = 10_000
LABEL_SIZE_MAX = 255  # bytes of UTF-8 in a name, an address or a rack


class ServerRegistry(dict[ServerId, RegisteredServer]):
    """Chunk servers that joined and were not removed, alive or not, by id; in the order they joined."""

    def put(self, server: RegisteredServer) -> None:
        """Add a server or change its labels; raise `InvalidArgument` or `LimitExceeded`."""
        if len(server.server_id) != ID_SIZE:
            raise InvalidArgument(f"a server id has {ID_SIZE} bytes, not {len(server.server_id)}")
        for what, label in (("name", server.name), ("address", server.address), ("rack", server.rack)):
            _check_label(what, label)
        old = self.get(server.server_id)
        if old is None and len(self) >= SERVERS_MAX:
            raise LimitExceeded(f"{SERVERS_MAX} chunk servers are registered, the most a cluster can have")
        if old is not None:  # what an administrator wants of it outlives a new address
            server = replace(server, is_leaving=old.is_leaving, maintenance_until_ms=old.maintenance_until_ms)
        self[server.server_id] = server


def _check_label(what: str, label: str) -> None:
    try:
        size = len(label.encode())
    except UnicodeEncodeError:
        raise InvalidArgument(f"the {what} of a server is not valid Unicode: {label[:60]!r}") from None
    if size > LABEL_SIZE_MAX or (not size and what != "rack"):
        raise InvalidArgument(f"the {what} of a server has {size} bytes; 1 to {LABEL_SIZE_MAX} are allowed")


class StateParts:
    """Everything that is replicated. Only handlers change it, and only after all their checks."""

    def __init__(self, trash_keep_ms: int, replication: int) -> None:
        self.level = LEVEL_FIRST  # what all nodes understand (dfs.feature_level); it never falls
        self.clock_ms = 0  # the state clock: the latest leader's time seen; it never goes back
        self.now_us = 0  # the time of a command on files, in microseconds: its own, from LEVEL_ATTRIBUTES on
        self.born_ms = 0  # the state clock at the first command: no chunk of this state was allocated before
        self.horizon_ms = 0  # chunks allocated before it can no longer be committed; it never goes back
        self.orphan_grace_ms = ORPHAN_GRACE_MS
        self.trash_keep_ms = trash_keep_ms
        self.replication = replication
        self.balance_mode = BALANCE_AUTOMATIC
        self.balance_threshold_ppm = 0
        self.chunks = chunks = ChunkMap()
        self.released = ReleaseQueue()
        # Nothing in here knows this object: a state that was replaced goes at once, not with the garbage collector.
        self.sharing = Sharing(lambda file: chunks.reference_file(file.extents, file.replication), self.released.append)
        self.namespace = Namespace(self.sharing)
        self.has_links = False  # whether there ever was a symbolic link: most clusters never look for them
        self.snapshots = SnapshotTable()
        self.servers = ServerRegistry()
        self.sessions = SessionTable()
        self.tails = TailTable()
        self.quotas = QuotaTable(self.tails.reserved)
        self.trash = Trash()
        self.writers = WriterTable()
        self.locks = LockTable()
        self.moves = MoveLog()  # the only thing here that is not dumped

    def tick(self, now_ms: int) -> None:
        """Take the time of a command in.

        The horizon is what makes deleting orphans safe: a leader calls a replica an orphan only when its chunk was
        allocated before the horizon of the state it knows, and no command after that state can commit such a chunk.
        """
        self.clock_ms = max(self.clock_ms, now_ms)
        self.born_ms = self.born_ms or self.clock_ms
        self.horizon_ms = max(self.horizon_ms, self.clock_ms - self.orphan_grace_ms)

    def begin_change(self) -> None:
        """Draw the time that the next change gives to files: a later one for each, so that `make` can tell them apart.

        On the first level it has whole milliseconds, and may be that of the change before.
        """
        later_us = self.now_us + (self.level >= LEVEL_ATTRIBUTES)
        self.now_us = time_us(self.clock_ms, max(0, later_us - self.clock_ms * 1000))

    def changed_us(self, mtime_us: int) -> int:
        """Return the change time of a node that has this modification time now; the first level knows only that."""
        return self.now_us if self.level >= LEVEL_ATTRIBUTES else mtime_us

    def is_given_up(self, handle: ChunkHandle) -> bool:
        """Whether an unknown chunk names a writer that can no longer commit it. Once true, it stays so."""
        return self.level >= LEVEL_WRITERS and self.writers.is_given_up(handle)

    def raise_level(self, level: int) -> None:
        """Begin to behave as programs of this level do."""
        self.level = self.sessions.level = max(self.level, level)

    def find(self, path: str) -> Node:
        """Return the node at a path, to look at it, also in a snapshot; raise `NotFound` and its like."""
        cut = split_snapshot(path) if SNAPSHOTS_MARK in path else None
        if cut is None:
            return self.namespace.find(path)
        directory, inner = cut
        if isinstance(self.namespace.find(directory), File):
            raise NotADirectory(f"{shown(path)}: {shown(directory)} is a file; only directories have snapshots")
        return self.snapshots.find(directory, inner, path)

    def require_room(self, nodes: int, stored_size: int, place: Place, *, is_inside: bool = False) -> None:
        """Raise `QuotaExceeded` or `LimitExceeded` unless so much more may be at a place (`is_inside`: in it)."""
        if self.quotas:
            self.quotas.check((Growth(place, nodes, stored_size, is_inside),))
        self.require_total(nodes, stored_size)

    def require_total(self, nodes: int, stored_size: int) -> None:
        """Raise `LimitExceeded` unless the whole tree may grow by this much."""
        root = self.namespace.root
        if nodes and root.file_count + root.directory_count + self.trash.node_count + nodes > NODES_MAX:
            raise LimitExceeded(
                f"the file system and its trash hold {NODES_MAX} files and directories, the most they can; "
                "delete some files and empty the trash"
            )
        if stored_size > 0 and root.stored_size + self.trash.size + stored_size > SIZE_TOTAL_MAX:
            raise LimitExceeded(
                f"the file system would hold more than {SIZE_TOTAL_MAX} bytes with its copies and trash; "
                "delete some files and empty the trash"
            )

    def forget_directory(self, path: str, node: Node) -> None:
        """Forget the quotas of a directory that leaves the tree, and of those in it."""
        if self.quotas and isinstance(node, Directory):
            self.quotas.drop(path)

    def require_no_snapshots(self, path: str, verb: str) -> None:
        """Raise `HasSnapshots` when a directory with snapshots is at a path or below it."""
        first = self.snapshots.first_below(path)
        if first is not None:
            raise HasSnapshots(
                f"{shown(path)} cannot be {verb}: {shown(first)} has snapshots, which would go with it; remove them "
                "first: `dfs snapshot ls`, `dfs snapshot rm`"
            )

    def step(self) -> None:
        """Go on with what commands began and left to be done in bounded steps."""
        if self.sharing.separations:
            self.sharing.step()
        if self.released:
            self.released.step(self.chunks, self.clock_ms, self.sharing.leave)

    @property
    def has_steps(self) -> bool:
        return bool(self.released) or self.sharing.is_pending

    def release(self, node: Node) -> None:
        """Give up a detached subtree: its chunks are dereferenced in bounded steps, the first after this command."""
        self.released.append(node)

    def release_trash(self, trash_ids: list[int]) -> int:
        """Release these trash entries; return the bytes (logical) they hold."""
        size = 0
        for entry in self.trash.remove(trash_ids):
            size += entry.node.size
            self.release(entry.node)
        return size

    def take_apart(self) -> Iterator[None]:
        """Free a state that was replaced, in steps of about a millisecond; it is useless from the first one on.

        A table that several directories share is empty when the second of them is met.
        """
        yield from self.chunks.take_apart()
        stack = [self.namespace.root, *(entry.node for _, entry in self.trash.items()), *self.released]
        stack.extend(shelf.content for _, shelf in self.snapshots.shelves())
        stack.extend(separation.made for separation in self.sharing.separations.values())
        self.namespace.root, self.trash, self.released = Directory(1, 0, 0), Trash(), ReleaseQueue()
        self.snapshots = SnapshotTable()
        budget = TAKEN_APART_STEP
        while stack:
            node = stack.pop()
            budget -= 1
            if isinstance(node, Directory):
                for block in node.entries.take_apart():
                    stack.extend(child for child in block if isinstance(child, Directory))
                    budget -= len(block)
                    if budget <= 0:
                        budget = TAKEN_APART_STEP
                        yield


def check_invariants(parts: StateParts) -> None:
    """Raise AssertionError with the story unless all parts agree with themselves and with each other."""
    seen: Contents = {}
    next_id = parts.namespace.next_id
    check_tree(parts.namespace.root, next_id, seen)
    for trash_id, entry in parts.trash.items():
        assert entry.deleted_ms <= parts.clock_ms, f"trash entry {trash_id} was deleted in the future"
        if isinstance(entry.node, File):
            check_file(f"trash {trash_id}", entry.node, next_id, seen)
        else:
            check_tree(entry.node, next_id, seen, f"trash {trash_id}")
    for path, shelf in parts.snapshots.shelves():
        assert isinstance(parts.namespace.find(path), Directory), f"{path} has snapshots but is a file"
        check_tree(shelf.content, next_id, seen, f"{path}/.snapshot")
    for path, quota in sorted(parts.quotas.items()):
        assert isinstance(parts.namespace.find(path), Directory), f"{path} has a quota but is a file"
        assert min(quota) >= 0, f"{path} has the quota {quota}"
        assert any(quota), f"{path} has an empty quota"
    parts.trash.check_invariants()
    parts.snapshots.check_invariants()
    parts.sessions.check_invariants()
    parts.locks.check_invariants()
    for separation in parts.sharing.separations.values():
        assert separation.table.sharers > 1, "a table is being copied that nobody shares"
        names = [name for name, _ in separation.made.entries.items()]
        assert names == [name for name, _ in separation.table.items()][: len(names)], "a copy is not what is copied"
    parts.tails.check_invariants()
    for tail in parts.tails.all():
        assert isinstance(parts.namespace.look(tail.path).node, File), f"the tail of {tail.path} belongs to no file"
        assert tail.handle not in parts.chunks, f"the tail of {tail.path} is a sealed chunk, too"
    _check_chunks(parts)


def _check_chunks(parts: StateParts) -> None:
    expected: dict[ChunkHandle, dict[int, int]] = {}
    trashed = (entry.node for _, entry in parts.trash.items())
    snapshots = (root for _, _, _, root in parts.snapshots.roots())
    copies = (separation.made for separation in parts.sharing.separations.values())
    for file in _files_once([parts.namespace.root, *trashed, *snapshots, *copies, *parts.released]):
        _check_content(parts, file)
        for handle in extents.handles(file.extents):
            levels = expected.setdefault(handle, {})
            levels[file.replication] = levels.get(file.replication, 0) + 1
    parts.chunks.check_invariants(expected)
    for handle, chunk in parts.chunks.chunks():
        assert all(server in parts.servers for server in on_servers(chunk.replicas.servers)), (
            f"{handle.hex()}: unknown server"
        )


def _files_once(trees: Iterable[Node]) -> Iterator[File]:
    """Yield all files, those of a shared table once; raise AssertionError unless tables count their sharers right."""
    tables: dict[int, tuple[EntryTable[Node], int]] = {}
    stack = list(trees)
    while stack:
        node = stack.pop()
        if isinstance(node, File):
            yield node
            continue
        _, count = tables.get(id(node.entries), (node.entries, 0))
        tables[id(node.entries)] = node.entries, count + 1
        if not count:
            stack.extend(node.entries.nodes())
    for table, count in tables.values():
        assert table.sharers == count, f"a table counts {table.sharers} sharers, {count} directories have it"


def _check_content(parts: StateParts, file: File) -> None:
    """The extents lie in their chunks and add up to the file's size."""
    _, found = extents.window(file.extents, file.size, 0, extents.EXTENTS_MAX)
    total = 0
    for handle, offset, length in found:
        total += length
        if handle == extents.HOLE:
            assert offset == 0 < length, f"inode {file.inode}: a hole [{offset}, +{length})"
            continue
        chunk = parts.chunks.view(handle)
        assert chunk is not None, f"inode {file.inode} uses unknown chunk {handle.hex()}"
        assert 0 <= offset < offset + length <= chunk.length, f"inode {file.inode}: an extent leaves its chunk"
    assert total == file.size, f"inode {file.inode}: size {file.size}, its extents add up to {total}"
