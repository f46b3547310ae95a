"""A random command generator for the replicated state, and helpers that read a state into plain values."""

import stat
from collections.abc import Callable
from random import Random
from typing import Any

import msgspec

from dfs.errors import DfsError
from dfs.master.raft_state import MasterState
from dfs.master.state.commands import (
    ChangeReplicas,
    ExpireTrash,
    ForgetGarbage,
    ForgetServer,
    InlineMove,
    MoveInline,
    PutServer,
    RaiseLevel,
    ReplicaChange,
    SetBalance,
    SetOptions,
    SetServerMode,
    TrimReplicas,
)
from dfs.master.state.levels import LEVEL_ATTRIBUTES, LEVEL_FIRST, LEVEL_HOLES
from dfs.master.state.operations.request_paths import followed
from dfs.master.state.queries.files import extent_window
from dfs.master.state.queries.listings import list_directory, stat_path
from dfs.net import messages as m
from dfs.net import parts
from dfs.paths import join
from dfs.rules.feature_level import LEVEL
from dfs.rules.ids import ChunkHandle, ServerId, SessionId
from tests.support.models.naive_attributes import PRESENT, NaiveAttributes
from tests.support.models.naive_snapshots import NaiveWholeState
from tests.support.models.naive_state import NaiveFile

SERVERS = [ServerId(bytes([number]) * 16) for number in (9, 3, 7, 1)]
STRANGER = ServerId(b"?" * 16)
SESSIONS = [SessionId(bytes([0xA0 + number]) * 16) for number in range(3)]
KEEP_MS = 5_000

NAMES = ["a", "b", "ä ", "c\n"]
BAD_PATHS = ["", "a", "/a//b", "/..", "/a/", "/a\0", "/" + "x" * 256]


class Chooser:
    """Generates random commands for the model's current tree. Most target existing paths; some have a single defect.

    `rng` is a seeded `Random`, or Hypothesis's shrinking one. `present` is the value used for a precondition that is
    meant to hold. Pass `PRESENT` if the commands will go through `with_present`.
    """

    def __init__(self, rng: Random, model: NaiveWholeState, *, present: int = 0) -> None:
        self.rng = rng
        self.model = model
        self.expected = [0] * 9 + [present] * 9 + [1 << 40]
        self.next_number = 1

    def step(self) -> tuple[Callable[[parts.CallId], m.Message] | m.Message, SessionId, int, str]:
        rng = self.rng
        kinds: list[Callable[[], Callable[[parts.CallId], m.Message] | m.Message]] = [
            self.tree,
            self.tree,
            self.content,
            self.content,
            self.trash,
            self.ranges,
            self.snapshots,
            self.snapshots,
            self.internal_command,
            self.moves,
            *([self.attributes, self.attributes, self.conditions] if self.model.level >= LEVEL_ATTRIBUTES else []),
        ]
        what = rng.choice(kinds)()
        return what, rng.choice(SESSIONS), rng.choice([0, 1, 700, 2_000]), rng.choice(["", "", "replay", "reload"])

    def flag(self) -> bool:
        return self.rng.random() < 0.6

    def path(self, *, fresh: bool = False) -> str:
        rng = self.rng
        known = sorted(self.model.tree)
        path = rng.choice(known[1:] or known)
        mode = rng.randrange(20)
        if mode == 0:
            return rng.choice(BAD_PATHS)
        if mode == 1:
            return "/"
        if mode == 2:
            return join(join(path, rng.choice(NAMES)), rng.choice(NAMES))
        if mode < 8 or (fresh and mode < 16):
            directories = [known for known in known if isinstance(self.model.tree[known], int)]
            return join(rng.choice(directories), rng.choice(NAMES))
        return path

    def tree(self) -> Callable[[parts.CallId], m.Message]:
        path, target, fresh = self.path(), self.path(fresh=True), self.path(fresh=True)
        x, y = self.flag(), self.flag()
        makers: list[Callable[[parts.CallId], m.Message]] = [
            lambda call: m.MakeDirectory(call, fresh, x),
            lambda call: m.MakeDirectory(call, fresh, x),
            lambda call: m.RemoveDirectory(call, path),
            lambda call: m.Delete(call, path, x, self.rng.random() < 0.3),
            lambda call: m.Rename(call, path, target, y),
            lambda call: m.Rename(call, path, target, y),
            lambda call: m.Copy(call, path, target, x, y),
            lambda call: m.Copy(call, path, target, x, y, self.model.level >= 6),
            lambda call: m.Touch(call, fresh, self.rng.choice([0, 5, 5, -7]), x),
        ]
        return self.rng.choice(makers)

    def content(self) -> Callable[[parts.CallId], m.Message]:
        path, x, y = self.path(), self.flag(), self.flag()
        chunks, extents = self.chunks_and_extents()
        goal = self.rng.choice([1, 2, 3, 3, 4, 16, 0, 17, -1])
        mtime_ms = self.rng.choice([0, 0, 0, 77, 77, -1, 1 << 60])
        makers: list[Callable[[parts.CallId], m.Message]] = [
            lambda call: m.CommitFile(call, self.path(fresh=True), chunks, extents, goal, x, y, mtime_ms),
            lambda call: m.CommitFile(call, path, chunks, extents, 3, True, True),
            lambda call: m.CommitMany(call, chunks, self.packed(extents), goal, x, y),
            lambda call: m.CommitMany(call, chunks, self.packed(extents), 2, True, True),
            lambda call: m.CommitTogether(call, chunks, self.packed(extents), goal, x, y),
            lambda call: m.CommitTogether(call, chunks, self.packed(extents), 2, True, True),
            lambda call: m.AppendExtents(call, path, chunks, extents, x),
            lambda call: m.AppendExtents(call, self.path(fresh=True), chunks, extents, x),
            lambda call: m.SetReplication(call, path, goal, x),
        ]
        return self.rng.choice(makers)

    def attributes(self) -> Callable[[parts.CallId], m.Message]:
        """Generate an attribute change, a new file with attributes, or a symbolic link."""
        rng, new, path, fresh = self.rng, self.new_attributes(), self.path(), self.path(fresh=True)
        chunks, extents = self.chunks_and_extents()
        x, y = self.flag(), self.flag()
        inode, version = rng.choice(self.expected), rng.choice(self.expected)
        links = [b"a", b"b", b"../b", b"/a", b"/a/b", "ä /a".encode(), b"/.snapshot/s/a", b".", fresh.encode()]
        link = rng.choice([link for link in links if link])
        makers: list[Callable[[parts.CallId], m.Message]] = [
            lambda call: m.SetAttributes(call, path, new, x, inode, version),
            lambda call: m.SetAttributes(call, path, new, x),
            lambda call: m.MakeDirectory(call, fresh, x, new),
            lambda call: m.CommitFile(call, path, chunks, extents, 2, x, y, 0, new, version),
            lambda call: m.CommitMany(call, chunks, self.packed(extents), 2, x, y),
            lambda call: m.AppendExtents(call, fresh, chunks, extents, True, new),
            lambda call: m.Touch(call, fresh, 0, False, new),
            lambda call: m.CreateFile(call, fresh, new, x, y),
            lambda call: m.CreateFile(call, fresh, new, True, y, link),
            lambda call: m.CreateFile(call, fresh, None, True, y, link),
            lambda call: m.CreateFile(call, fresh, None, True, y, link),
        ]
        return rng.choice(makers)

    def conditions(self) -> Callable[[parts.CallId], m.Message]:
        """Generate a command with an inode or version precondition, usually on a file."""
        rng, tree = self.rng, self.model.tree
        files = [known for known in tree if isinstance(tree[known], NaiveFile)] or ["/"]
        path, target = (self.path() if rng.random() < 0.2 else rng.choice(files) for _ in range(2))
        inode, version, other = (rng.choice(self.expected) for _ in range(3))
        chunks, extents = self.chunks_and_extents()
        size, x = getattr(tree.get(path), "size", 0), self.flag()
        start = rng.randint(0, max(0, size - sum(extent.length for extent in extents)))
        makers: list[Callable[[parts.CallId], m.Message]] = [
            lambda call: m.CommitFile(call, path, chunks, extents, 2, x, version=version),
            lambda call: m.AppendExtents(call, path, chunks, extents, inode=inode),
            lambda call: m.Delete(call, path, x, False, inode, version),
            lambda call: m.Rename(call, path, target, x, inode, version, other),
            lambda call: m.Truncate(call, path, rng.randint(0, size + 1), version),
            lambda call: m.WriteRange(call, path, start, chunks, extents, version, x),
        ]
        return rng.choice(makers)

    def new_attributes(self) -> parts.NewAttributes:
        rng = self.rng
        names = rng.choices(["user.a", "user.b", ""], [9, 9, 1], k=rng.choice([0, 0, 1, 2]))
        xattrs = tuple((name, rng.choice([None, b"", b"x", b"y" * 9_000])) for name in names)
        mode = rng.choice([None, 0, 0o600, 0o7777, 0o10600, 0o140777, 0o100644, 0o60644, -1])
        return parts.NewAttributes(
            mode,
            rng.choice([None, 0, 7, 1 << 32]) if self.flag() else None,
            rng.choice([None, 0, 8]),
            rng.choice([None, None, None, -1, 77_123, -2]),
            xattrs,
            self.flag(),
            rng.choice([0, 0, 0, 1, 2]),
            rng.choice([None, (5, 6)]),
        )

    def packed(self, extents: tuple[parts.NewExtent, ...]) -> tuple[parts.PackedFile, ...]:
        """Distribute the extents over files with new, existing, invalid and duplicate paths."""
        rng = self.rng
        files: list[parts.PackedFile] = []
        while extents or rng.random() < 0.3:
            count = rng.randint(0, 2)
            version, mtime_ms = rng.choice([*self.expected, m.ABSENT]), rng.choice([0, 0, 9, -1])
            path = rng.choice(files).path if files and rng.random() < 0.2 else self.path(fresh=True)
            new = self.new_attributes() if self.model.level >= LEVEL_ATTRIBUTES and self.flag() else None
            files.append(parts.PackedFile(path, extents[:count], mtime_ms, version, new))
            extents = extents[count:]
        return tuple(files)

    def ranges(self) -> Callable[[parts.CallId], m.Message]:
        """Generate a truncate, overwrite or concat command."""
        rng, path, tree = self.rng, self.path(), self.model.tree
        node = tree.get(path)
        size = node.size if isinstance(node, NaiveFile) else 5
        offset = rng.choice([0, size, size + 1, size + 7, -1, *[rng.randint(0, size) for _ in range(8)]])
        chunks, extents = self.chunks_and_extents()
        version = rng.choice(self.expected)
        files = [known for known in tree if isinstance(tree[known], NaiveFile)]
        sources = tuple(rng.sample(files, min(len(files), rng.randint(0, 3)))) + (
            (self.path(),) if rng.random() < 0.2 else ()
        )
        keep, merging = self.flag(), rng.random() < (0.5 if version else 0.05)
        makers: list[Callable[[parts.CallId], m.Message]] = [
            lambda call: m.Truncate(call, path, offset, version),
            lambda call: m.WriteRange(call, path, offset, chunks, extents, version, merging),
            lambda call: m.WriteRange(call, path, offset, chunks, extents),
            lambda call: m.Concat(call, path, sources, keep),
        ]
        return rng.choice(makers)

    def snapshots(self) -> Callable[[parts.CallId], m.Message]:
        """Generate a snapshot or quota command, a copy from a snapshot, or an attempt to modify a snapshot."""
        rng, model = self.rng, self.model
        known = [(path, name) for path, snapshot_dir in model.snapshots.items() for name in snapshot_dir]
        path, name = rng.choice(known) if known and rng.random() < 0.8 else (self.path(), rng.choice(["s", "t", "."]))
        inner = self.inner(path, name)
        inside = "/".join([path.rstrip("/"), ".snapshot", *[name][: rng.choice([1, 1, 1, 0])]])
        deep = f"{inside}/{inner}" if inner else inside
        safety = rng.choice(["", "", "safe", "s", ".snapshot", "x/y"])
        target, x, y = self.path(fresh=True), self.flag(), self.flag()
        limit = rng.choice([0, -1, 2, 5, 9, -2])
        size = rng.choice([0, -1, 20, 60, 200, 1 << 60])
        makers: list[Callable[[parts.CallId], m.Message]] = [
            lambda call: m.CreateSnapshot(call, self.path(), rng.choice(["s", "t", "u", "", "a/b"])),
            lambda call: m.CreateSnapshot(call, self.path(), "s"),
            lambda call: m.RemoveSnapshot(call, path, name),
            lambda call: m.RestoreSnapshot(call, path, name, "", safety),
            lambda call: m.RestoreSnapshot(call, path, name, inner, safety),
            lambda call: m.Copy(call, deep, target, x, y),
            lambda call: m.Delete(call, deep, x),
            lambda call: m.Truncate(call, deep, 0),
            lambda call: m.Rename(call, deep, target, x),
            lambda call: m.Rename(call, target, deep, x),
            lambda call: m.SetQuota(call, self.path(), limit, size),
            lambda call: m.SetQuota(call, self.path(), limit, size),
        ]
        return rng.choice(makers)

    def inner(self, path: str, name: str) -> str:
        """Return a relative path that may or may not exist in the snapshot."""
        snapshot = self.model.snapshots.get(path, {}).get(name)
        known = sorted(snapshot.tree) if snapshot else []
        return self.rng.choice([*known, "/a", "/a/b"])[1:]

    def handle(self) -> ChunkHandle:
        """Return a previously used handle, which may be live, garbage or unknown. Handle 0 is reserved for holes."""
        return ChunkHandle(self.rng.randrange(1, max(2, self.next_number)).to_bytes(16, "big"))

    def chunks_and_extents(self) -> tuple[tuple[parts.NewChunk, ...], tuple[parts.NewExtent, ...]]:
        rng = self.rng
        chunks: list[parts.NewChunk] = []
        extents: list[parts.NewExtent] = []
        for index in range(rng.choice([0, 1, 1, 2, 3])):
            handle = ChunkHandle(self.next_number.to_bytes(16, "big"))
            self.next_number += 1
            length, servers = rng.randint(1, 9), rng.sample(SERVERS[:3], rng.randint(1, 3))
            if rng.random() < 0.3:
                chunks.append(parts.NewChunk(handle, length, handle[15] * 7, (), rng.randbytes(length)))
            else:
                chunks.append(parts.NewChunk(handle, length, handle[15] * 7, tuple(servers)))
            for _ in range(rng.randint(0, 2)):
                offset = rng.randrange(length)
                extents.append(parts.NewExtent(index, offset, rng.randint(1, length - offset)))
            extents.append(parts.NewExtent(index, 0, length))
        if self.model.level >= LEVEL_HOLES and rng.random() < 0.2:
            extents.append(parts.NewExtent(-1, rng.choice([0, 0, 0, 1]), rng.choice([1, 5, 9, 0])))
        rng.shuffle(extents)
        if chunks and rng.random() < 0.15:
            self.break_one(chunks, extents)
        return tuple(chunks), tuple(extents)

    def break_one(self, chunks: list[parts.NewChunk], extents: list[parts.NewExtent]) -> None:
        chunk, rng = chunks[0], self.rng
        handle, length, crc, servers = chunk.handle, chunk.length, chunk.crc, chunk.servers or (SERVERS[0],)
        wrong_extents = [parts.NewExtent(0, length, 1), parts.NewExtent(len(chunks), 0, 1), parts.NewExtent(0, -1, 1)]
        wrong_chunks = [
            parts.NewChunk(handle, length, crc, ()),
            parts.NewChunk(handle, length, crc, (*servers, STRANGER)),
            parts.NewChunk(handle, length, crc, (servers[0], servers[0])),
            parts.NewChunk(ChunkHandle(b"short"), length, crc, servers),
            parts.NewChunk(handle, (1 << 28) + 1, crc, servers),
            parts.NewChunk(handle, length, 1 << 32, servers),
            parts.NewChunk(self.handle(), length, crc, servers),
            parts.NewChunk(handle, length, crc, servers, bytes(length)),
            parts.NewChunk(handle, length, crc, (), bytes(length + 1)),
            chunks[-1],
        ]
        if rng.random() < 0.3:
            extents.append(rng.choice(wrong_extents))
        elif rng.random() < 0.1:
            extents[:] = [extent for extent in extents if extent.chunk]
        else:
            chunks[0] = rng.choice(wrong_chunks)

    def trash(self) -> Callable[[parts.CallId], m.Message]:
        rng, trash = self.rng, self.model.trash
        number = rng.choice([*trash, 99, -1])
        path = trash[number].path if number in trash and rng.random() < 0.9 else self.path()
        if rng.random() < 0.6:
            return lambda call: m.Undelete(call, path, rng.choice([0, number]))
        if rng.random() < 0.6:
            return lambda call: m.Delete(call, self.path(), recursive=True)
        return lambda call: m.EmptyTrash(call, rng.choice([0, number, number]))

    def moves(self) -> m.Message:
        """Generate a `MoveInline` for inline and ordinary chunks, listing servers with and without a replica."""
        rng, chunks = self.rng, self.model.chunks
        moves = []
        for handle in (*rng.sample(sorted(chunks), rng.randint(0, len(chunks))), self.handle()):
            has_it = handle in chunks and rng.random() < 0.5
            known = sorted(chunks[handle].servers if has_it else self.model.servers)
            known += [STRANGER] if rng.random() < 0.02 else []
            moves.append(InlineMove(handle, tuple(rng.sample(known, min(len(known), rng.randint(0, 3))))))
        return MoveInline(tuple(moves))

    def internal_command(self) -> m.Message:
        rng = self.rng
        server_id = rng.choice([*SERVERS, STRANGER])
        handles = [self.handle() for _ in range(rng.randrange(8))]
        chunks = self.model.chunks
        changes = [
            ReplicaChange(handle, self.flag(), chunks[handle].length if handle in chunks else 1, handle[15] * 7)
            for handle in handles
        ]
        makers: list[Callable[[], m.Message]] = [
            lambda: PutServer(rng.choice(SERVERS), "c", "h:1", ""),
            lambda: ChangeReplicas(server_id, tuple(changes)),
            lambda: ChangeReplicas(server_id, tuple(changes)),
            lambda: ForgetGarbage(server_id, tuple(handles)),
            lambda: SetServerMode(server_id, self.flag(), rng.choice([0, 5, -1])),
            lambda: TrimReplicas(server_id, tuple(handles)),
            lambda: TrimReplicas(server_id, tuple(chunks)),
            lambda: ForgetServer(rng.choice([SERVERS[3], server_id])),
            lambda: SetBalance(rng.choice([0, 1, 2, 3]), rng.choice([0, 7, -1])),
            lambda: ExpireTrash(rng.choice([-1, 1, 9])),
            lambda: RaiseLevel(rng.choice([LEVEL_FIRST, LEVEL])),
            lambda: SetOptions(rng.choice([0, KEEP_MS, KEEP_MS, KEEP_MS]), rng.randint(1, 3)),
        ]
        return rng.choice(makers)()


def with_present(state: MasterState, command: m.Message) -> m.Message:
    """Return `command` with each `PRESENT` placeholder replaced by the actual inode or version."""
    try:
        found: Any = followed(state.parts, command)
    except DfsError:
        return command
    changes: dict[str, Any] = {}
    path = getattr(found, "source", getattr(found, "path", ""))
    for field, target, of in (("inode", path, "inode"), ("version", path, "version")):
        if getattr(command, field, 0) == PRESENT:
            changes[field] = _present(state, target, of)
    if getattr(command, "target_version", 0) == PRESENT:
        changes["target_version"] = _present(state, found.target, "version")
    if any(getattr(file, "version", 0) == PRESENT for file in getattr(found, "files", ())):
        changes["files"] = tuple(
            msgspec.structs.replace(file, version=_present(state, at.path, "version"))
            if file.version == PRESENT
            else file
            for file, at in zip(command.files, found.files, strict=True)  # type: ignore[attr-defined]
        )
    return msgspec.structs.replace(command, **changes) if changes else command


def _present(state: MasterState, path: str, field: str) -> int:
    try:
        return getattr(stat_path(state.parts, path), field) or PRESENT  # no file has this inode or version
    except DfsError:
        return PRESENT


def tree_of(state: MasterState, root: str = "") -> dict[str, object]:
    """Read a whole tree through the public queries, in small pages; return it by path relative to `root`."""
    top = stat_path(state.parts, root or "/", with_xattrs=True)
    found: dict[str, object] = {"/": (top.mtime_ms, _attributes(top))}
    todo = ["/"]
    while todo:
        directory = todo.pop()
        after, has_more = "", True
        while has_more:
            entries, has_more = list_directory(
                state.parts, (root + directory).rstrip("/") or "/", after, 2, with_xattrs=True
            )
            for entry in entries:
                after, path = entry.path, f"{directory.rstrip('/')}/{entry.path}"
                if entry.kind is parts.Kind.DIRECTORY:
                    found[path] = entry.mtime_ms, _attributes(entry)
                    todo.append(path)
                else:
                    extents = _extents_of(state, root + path, entry) if stat.S_ISREG(entry.mode) else []
                    found[path] = extents, entry.replication, entry.mtime_ms, _attributes(entry)
    return found


def _attributes(entry: parts.FileStatus) -> NaiveAttributes:
    return NaiveAttributes(entry.mode, entry.uid, entry.gid, entry.link, entry.xattrs)


def _extents_of(state: MasterState, path: str, entry: parts.FileStatus) -> list[tuple[ChunkHandle, int, int]]:
    found: list[tuple[ChunkHandle, int, int]] = []
    offset, has_more = 0, True
    while has_more:
        view = extent_window(state.parts, path, len(found), 2, entry.version)
        assert view.first_offset == offset
        found += [(extent.handle, extent.chunk_offset, extent.length) for extent in view.extents]
        offset += sum(extent.length for extent in view.extents)
        has_more = view.has_more
    assert (offset, len(found)) == (entry.size, entry.extent_count)
    return found


def without_sessions(state: MasterState) -> list[object]:
    """Return the checkpoint rows without sessions. Shared subtrees are expanded: a failed command may unshare them."""
    pieces = [msgspec.msgpack.decode(piece) for piece in state.dump()][1:-1]
    nodes = [row for tag, rows in pieces if tag == 4 for row in rows]
    nodes += [[*node, rest] for tag, rows in pieces if tag in (15, 20) for node, *rest in rows]
    trees = _nest_rows(nodes)
    return [*[row for tag, rows in pieces if tag not in (4, 6, 15, 16, 20) for row in rows], trees]


def _nest_rows(rows: list[list[Any]]) -> list[Any]:
    """Nest node rows (depth, name, inode, mtime, version, replication, ...) into trees. Replication 0: a directory."""
    top: list[Any] = []
    stack = [top]
    directories: list[list[Any]] = []
    is_copy = False  # incremental copies are skipped, because a failed command may start one
    for depth, *fields in rows:
        is_copy = fields[0] == "separation" if depth == 0 else is_copy
        if is_copy:
            continue
        del stack[depth + 1 :]
        if isinstance(fields[-1], list) and len(fields[-1]) > 9 and (run := fields[-1][9]):  # shared entries
            stack[depth] += directories[run[0] - 1][run[1] : run[1] + run[2]]
            continue
        children: list[Any] = []
        if not fields[4]:
            children = directories[fields[3] - 1] if fields[3] else children
            directories.append(children)
            fields[3] = 0
        stack[depth].append((fields, children))
        stack.append(children)
    return top
