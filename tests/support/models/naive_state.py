"""A naive reference model of the replicated state, against which tests compare the real one.

The model favours simplicity over speed: it keeps full paths in dicts and recomputes all derived values by scanning.
"""

import re
import stat
from dataclasses import dataclass, field, replace
from typing import Any

from dfs import errors
from dfs.master.state.levels import LEVEL_FIRST
from dfs.net import messages as m
from dfs.net import parts
from dfs.paths import ROOT, ancestry, is_below, join, parent, split
from dfs.rules.feature_level import LEVEL_WORK_BUDGET
from dfs.rules.ids import ChunkHandle, ServerId
from tests.support.models.naive_attributes import (
    DIRECTORY,
    FILE,
    AttributeModel,
    NaiveAttributes,
    NaiveDirectory,
    changed,
    replaced,
)

Extents = list[tuple[ChunkHandle, int, int]]
HOLE = ChunkHandle(bytes(16))
CHUNK_LENGTH_MAX = 256 * 1024 * 1024


@dataclass
class NaiveFile:
    """A file as a plain list of extents."""

    extents: Extents
    replication: int
    mtime_ms: int
    attrs: NaiveAttributes = FILE

    @property
    def size(self) -> int:
        return sum(length for _, _, length in self.extents)


@dataclass
class NaiveChunk:
    """A chunk with its registered replicas. References are counted on demand."""

    length: int
    crc: int
    servers: set[ServerId]
    content: bytes = b""  # the data of an inline chunk


Tree = dict[str, NaiveFile | int]  # path -> file, or the mtime of a directory


@dataclass
class NaiveTrash:
    """A deleted subtree by relative path."""

    path: str
    deleted_ms: int
    tree: Tree  # by path relative to `path`; "" is the root of the subtree
    ancestors: list[int] = field(default_factory=list)  # inodes from the root down, from feature level 8 on


@dataclass
class NaiveState(AttributeModel):
    """The model of the namespace and chunk map. `apply` returns the expected error code, or "" on success."""

    trash_keep_ms: int
    replication: int
    now_ms: int = 0
    tree: Tree = field(default_factory=lambda: {ROOT: NaiveDirectory(0)})
    trash: dict[int, NaiveTrash] = field(default_factory=dict)
    next_trash_id: int = 1
    former: dict[int, NaiveAttributes] = field(default_factory=dict)  # of the directories above trash entries, by inode
    stand_ins: dict[int, int] = field(default_factory=dict)  # the inode of the directory that was recreated for each
    chunks: dict[ChunkHandle, NaiveChunk] = field(default_factory=dict)
    garbage: dict[ChunkHandle, set[ServerId]] = field(default_factory=dict)
    servers: set[ServerId] = field(default_factory=set)
    failures: list[tuple[int, str]] = field(default_factory=list)  # (index, code) from the last multi-file commit
    modes: dict[ServerId, tuple[bool, int]] = field(default_factory=dict)
    balance: tuple[int, int] = (0, 0)
    level: int = LEVEL_FIRST

    def apply(self, now_ms: int, command: Any) -> str:
        self.now_ms = max(self.now_ms, now_ms)
        try:
            if isinstance(command, m.Mutation):
                command = self._through_links(command)
            getattr(self, re.sub("(?=[A-Z])", "_", type(command).__name__).lower())(command)
        except errors.DfsError as error:
            return error.code
        self._collect()
        return ""

    # --- derived values

    def references(self) -> dict[ChunkHandle, list[int]]:
        """Return, for each referenced chunk, the replication factor of each reference."""
        found: dict[ChunkHandle, list[int]] = {}
        for file in (file for tree in self.trees() for file in tree.values() if isinstance(file, NaiveFile)):
            for handle, _, _ in file.extents:
                if any(handle):  # a hole has no chunk
                    found.setdefault(handle, []).append(file.replication)
        return found

    def trees(self) -> list[Tree]:
        return [self.tree, *(entry.tree for entry in self.trash.values())]

    def _collect(self) -> None:
        used = self.references()
        for handle in [handle for handle in self.chunks if handle not in used]:
            chunk = self.chunks.pop(handle)
            if chunk.servers:
                self.garbage[handle] = chunk.servers

    def size_of(self, tree: Tree) -> int:
        return sum(file.size for file in tree.values() if isinstance(file, NaiveFile))

    # --- namespace

    def _look(self, path: str, *, parents: bool = False) -> NaiveFile | int | None:
        parts = split(path)
        ancestor = ROOT
        for name in parts[:-1]:
            ancestor = join(ancestor, name)
            if isinstance(self.tree.get(ancestor), NaiveFile):
                raise errors.NotADirectory(ancestor)
            if ancestor not in self.tree and not parents:
                raise errors.NotFound(ancestor)
        return self.tree.get(path)

    def _need(self, path: str) -> NaiveFile | int:
        found = self._look(path)
        if found is None:
            raise errors.NotFound(path)
        return found

    def _put(self, path: str, node: NaiveFile | int, parent_xattrs: tuple[tuple[str, bytes], ...] = ()) -> None:
        missing = []
        ancestor = parent(path)
        while ancestor not in self.tree:
            missing.append(ancestor)
            ancestor = parent(ancestor)
        attrs = getattr(node, "attrs", DIRECTORY)
        for directory in reversed(missing):
            owned = DIRECTORY._replace(uid=attrs.uid, gid=attrs.gid, xattrs=parent_xattrs)
            self.tree[directory] = NaiveDirectory(self.now_ms, self._inherited(directory, owned))
            self._stamp(parent(directory))
        if path not in self.tree:
            self._stamp(parent(path))
        self.tree[path] = node

    def _stamp(self, directory: str) -> None:
        """Update a directory's mtime after an entry was added or removed."""
        self.tree[directory] = NaiveDirectory(self.now_ms, self.tree[directory].attrs, self.tree[directory].inode)

    def _below(self, path: str) -> Tree:
        """Return the subtree at `path` by relative path."""
        return {
            known[len(path) :]: node
            for known, node in self.tree.items()
            if known == path or known.startswith(path.rstrip("/") + "/")
        }

    def _detach(self, path: str) -> Tree:
        found = self._below(path)
        if isinstance(found[""], int):
            self.former[found[""].inode] = found[""].attrs
        for known in found:
            del self.tree[path + known]
        self._stamp(parent(path))
        return found

    def _make_directory(self, command: m.MakeDirectory) -> None:
        found = self._look(command.path, parents=command.parents)
        if isinstance(found, int) and command.parents:
            return
        if found is not None:
            raise errors.AlreadyExists(command.path)
        mtime_ms = self._mtime(0, command.attributes)
        self._put(command.path, NaiveDirectory(mtime_ms, self._created(command.path, DIRECTORY, command.attributes)))

    def _remove_directory(self, command: m.RemoveDirectory) -> None:
        found = self._need(command.path)
        if command.path == ROOT:
            raise errors.InvalidArgument(command.path)
        if isinstance(found, NaiveFile):
            raise errors.NotADirectory(command.path)
        if len(self._below(command.path)) > 1:
            raise errors.DirectoryNotEmpty(command.path)
        tree = self._detach(command.path)
        has_entries = any(f"{entry.path}/".startswith(command.path + "/") for entry in self.trash.values())
        if self.level >= 8 and self.trash_keep_ms and self.now_ms - found >= 2000 and not has_entries:
            self._add_to_trash(command.path, tree)

    def _delete(self, command: m.Delete) -> None:
        found = self._need(command.path)
        self._check_expected(found, command.inode, command.version)
        if command.path == ROOT:
            raise errors.InvalidArgument(command.path)
        if isinstance(found, int) and not command.recursive:
            raise errors.IsADirectory(command.path)
        tree = self._detach(command.path)
        if not command.skip_trash and self.trash_keep_ms:
            self._add_to_trash(command.path, tree)

    def _replaceable(self, target: str, source: NaiveFile | int, overwrite: bool) -> None:
        found = self._look(target)
        if found is not None and (isinstance(found, int) or isinstance(source, int) or not overwrite):
            raise errors.AlreadyExists(target)

    def _rename(self, command: m.Rename) -> None:
        found = self._need(command.source)
        self._check_expected(found, command.inode, command.version)
        if command.source == ROOT:
            raise errors.InvalidArgument(command.source)
        if command.source == command.target:
            return
        if isinstance(found, int) and command.target.startswith(command.source + "/"):
            raise errors.InvalidArgument(command.target)
        target = self._look(command.target)
        if command.target_version:
            self._check_expected(0 if target is None else target, 0, command.target_version)
        are_directories = isinstance(found, int) and isinstance(target, int) and len(self._below(command.target)) == 1
        if not (self.level > LEVEL_FIRST and command.overwrite and are_directories):
            self._replaceable(command.target, found, command.overwrite or command.target_version > 0)
        tree = self._detach(command.source)
        if command.target in self.tree:
            self._detach(command.target)
        for path, node in tree.items():
            self.tree[command.target + path] = node
        self._stamp(parent(command.target))

    def _read(self, path: str) -> tuple[NaiveFile | int, Tree]:
        """Return the node at a path, and its subtree by relative path."""
        return self._need(path), self._below(path)

    def _copy(self, command: m.Copy) -> None:
        found, tree = self._read(command.source)
        if isinstance(found, NaiveFile):
            if command.source == command.target:
                raise errors.InvalidArgument(command.target)
        elif not command.recursive:
            raise errors.IsADirectory(command.source)
        elif command.source == ROOT or (command.target + "/").startswith(command.source + "/"):
            raise errors.InvalidArgument(command.target)
        self._replaceable(command.target, found, command.overwrite)
        is_new = command.target not in self.tree
        for path, node in tree.items():
            is_file, attrs = (
                isinstance(node, NaiveFile),
                self._inherited(command.target, getattr(node, "attrs", DIRECTORY)),
            )
            copied = replace(node, mtime_ms=self.now_ms, attrs=attrs) if is_file else NaiveDirectory(self.now_ms, attrs)
            if command.preserve:
                copied = replace(node) if is_file else NaiveDirectory(node, getattr(node, "attrs", DIRECTORY))
            elif not is_new and self.level >= 8:
                old = self.tree[command.target].attrs
                if stat.S_ISREG(old.mode) and stat.S_ISREG(attrs.mode):
                    copied.attrs = old._replace(mode=replaced(old.mode, attrs.mode), xattrs=attrs.xattrs)
            self.tree[command.target + path] = copied
        if is_new:
            self._stamp(parent(command.target))

    def _touch(self, command: m.Touch) -> None:
        mtime_ms = self._time(command.mtime_ms)
        found = self._look(command.path)
        if isinstance(found, NaiveFile):
            found.mtime_ms = mtime_ms
        elif found is not None:
            self.tree[command.path] = NaiveDirectory(mtime_ms, found.attrs, found.inode)
        elif command.no_create:
            raise errors.NotFound(command.path)
        else:
            self._put(command.path, self._empty_file(self._created(command.path, FILE, command.attributes), mtime_ms))

    def _empty_file(self, attrs: NaiveAttributes, mtime_ms: int) -> NaiveFile:
        return NaiveFile([], self.replication, mtime_ms, attrs)

    @property
    def time_ms_min(self) -> int:
        return -30_610_224_000_000 if self.level >= 4 else 0

    def _time(self, mtime_ms: int) -> int:
        if not self.time_ms_min <= mtime_ms <= 253_402_300_799_999:
            raise errors.InvalidArgument("time")
        return mtime_ms or self.now_ms

    # --- content

    def _content(
        self, chunks: tuple[parts.NewChunk, ...], extents: tuple[parts.NewExtent, ...], *, allows_unused: bool = False
    ) -> Extents:
        if len(chunks) > m.COMMIT_CHUNKS_MAX or len(extents) > m.COMMIT_CHUNKS_MAX:
            raise errors.LimitExceeded("count")
        for chunk in chunks:
            if len(chunk.handle) != 16:
                raise errors.InvalidArgument("handle")
            if chunk.handle in self.chunks or chunk.handle in self.garbage:
                raise errors.ChunkExists("handle")
            sound = 0 < chunk.length <= CHUNK_LENGTH_MAX and 0 <= chunk.crc < 1 << 32
            placed = 0 < len(chunk.servers) <= 16 and len(set(chunk.servers)) == len(chunk.servers)
            if chunk.content:
                placed = not chunk.servers and len(chunk.content) == chunk.length
            if not (sound and placed and self.servers.issuperset(chunk.servers)):
                raise errors.InvalidArgument("chunk")
        if len({chunk.handle for chunk in chunks}) < len(chunks):
            raise errors.InvalidArgument("twice")
        holes = [e for e in extents if self.level > 1 and e.chunk == -1 and e.offset == 0 < e.length <= 1 << 59]
        for extent in extents:
            if extent in holes:
                continue
            if extent.chunk not in range(len(chunks)) or extent.offset < 0 or extent.length <= 0:
                raise errors.InvalidArgument("extent")
            if extent.offset + extent.length > chunks[extent.chunk].length:
                raise errors.InvalidArgument("extent")
        if {extent.chunk for extent in extents} - {-1} != set(range(len(chunks))) and not allows_unused:
            raise errors.InvalidArgument("unused")
        handles = [*(chunk.handle for chunk in chunks), HOLE]
        return [(handles[extent.chunk], extent.offset, extent.length) for extent in extents]

    def _learn(self, chunks: tuple[parts.NewChunk, ...]) -> None:
        for chunk in chunks:
            self.chunks[chunk.handle] = NaiveChunk(chunk.length, chunk.crc, set(chunk.servers), chunk.content)

    def _commit_file(self, command: m.CommitFile) -> None:
        replication = self._goal(command.replication or self.replication)
        mtime_ms = self._mtime(command.mtime_ms, command.attributes)
        found = self._look(command.path, parents=command.parents)
        self._need_content(command.path, found)
        self._check_overwrite(found, command.version, command.overwrite)
        extents = self._content(command.chunks, command.extents)
        self._learn(command.chunks)
        self._put(
            command.path,
            NaiveFile(extents, replication, mtime_ms, self._attributes(command.path, found, command.attributes)),
        )

    def _check_overwrite(self, found: NaiveFile | int | None, version: int, overwrite: bool) -> None:
        if version:
            self._check_expected(0 if found is None else found, 0, version)
        elif found is not None and not overwrite:
            raise errors.AlreadyExists("file")

    def _need_content(self, path: str, found: NaiveFile | int | None) -> None:
        if isinstance(found, int):
            raise errors.IsADirectory(path)
        if found is not None and found.attrs.mode & 0o170000 != 0o100000:
            raise errors.InvalidArgument(path)

    def _attributes(self, path: str, found: NaiveFile | None, new: parts.NewAttributes | None) -> NaiveAttributes:
        return self._created(path, FILE, new) if found is None else changed(found.attrs, new)

    def _commit_many(self, command: m.CommitMany) -> None:
        if len(command.files) > m.PACKED_FILES_MAX:
            raise errors.LimitExceeded("files")
        replication = self._goal(command.replication or self.replication)
        used = tuple(extent for file in command.files for extent in file.extents)
        extents = self._content(command.chunks, used, allows_unused=self.level >= LEVEL_WORK_BUDGET)
        self._learn(command.chunks)
        self.failures = []
        done: set[str] = set()  # paths that this call has committed, so that their versions have changed
        for index, file in enumerate(command.files):
            file_extents, extents = extents[: len(file.extents)], extents[len(file.extents) :]
            try:
                mtime_ms = self._mtime(file.mtime_ms, file.attributes)
                found = self._look(file.path, parents=command.parents)
                self._need_content(file.path, found)
                self._check_overwrite(found, file.version << (file.path in done), command.overwrite)
                attrs, goal = self._attributes(file.path, found, file.attributes), replication
                if file.version and file.attributes is None and self.level > LEVEL_FIRST:  # a repack
                    mtime_ms, goal = found.mtime_ms, found.replication
                self._put_one(file.path, NaiveFile(file_extents, goal, mtime_ms, attrs))
                done.add(file.path)
            except errors.DfsError as error:
                self.failures.append((index, error.code))

    def _commit_together(self, command: m.CommitTogether) -> None:
        replication = self._goal(command.replication or self.replication)
        extents = self._content(command.chunks, tuple(extent for file in command.files for extent in file.extents))
        paths = {file.path for file in command.files}
        if len(paths) < len(command.files):
            raise errors.InvalidArgument("twice")
        files = []
        for file in command.files:
            mtime_ms = self._mtime(file.mtime_ms, file.attributes)
            found = self._look(file.path, parents=command.parents)
            self._need_content(file.path, found)
            is_new = file.version == m.ABSENT
            self._check_overwrite(found, 0 if is_new else file.version, command.overwrite and not is_new)
            file_extents, extents = extents[: len(file.extents)], extents[len(file.extents) :]
            files.append(
                (
                    file.path,
                    NaiveFile(file_extents, replication, mtime_ms, self._attributes(file.path, found, file.attributes)),
                )
            )
            above = parent(file.path)
            while above not in self.tree:
                if above in paths:
                    raise errors.NotADirectory(file.path)
                above = parent(above)
        self._learn(command.chunks)
        self.failures = []
        for path, made in files:
            self._put(path, made)

    def _put_one(self, path: str, file: NaiveFile) -> None:
        self._put(path, file)

    def _append_extents(self, command: m.AppendExtents) -> None:
        found = self._look(command.path)
        if found is None and not command.create:
            raise errors.NotFound(command.path)
        if isinstance(found, NaiveFile):
            self._check_expected(found, command.inode, 0)
        self._need_content(command.path, found)
        extents = self._content(command.chunks, command.extents)
        self._learn(command.chunks)
        if found is None:
            attrs = self._created(command.path, FILE, command.attributes)
            self._put(command.path, NaiveFile(extents, self.replication, self.now_ms, attrs))
        elif extents:
            self._put(command.path, replace(found, extents=found.extents + extents, mtime_ms=self.now_ms))

    def _goal(self, replication: int) -> int:
        if not 1 <= replication <= m.REPLICATION_MAX:
            raise errors.InvalidArgument("replication")
        return replication

    def _set_replication(self, command: m.SetReplication) -> None:
        self._goal(command.replication)
        if isinstance(self._need(command.path), int) and not command.recursive:
            raise errors.IsADirectory(command.path)
        for node in self._below(command.path).values():
            if isinstance(node, NaiveFile):
                node.replication = command.replication

    # --- trash

    def _add_to_trash(self, path: str, tree: Tree) -> None:
        above = [self.tree[known] for known in ancestry(path)[:-1] if known in self.tree and self.level >= 8]
        self.former |= {directory.inode: directory.attrs for directory in above}
        self.trash[self.next_trash_id] = NaiveTrash(path, self.now_ms, tree, [directory.inode for directory in above])
        self.next_trash_id += 1

    def _undelete(self, command: m.Undelete) -> int:
        """Return the ID of the entry."""
        paths = command.path, self._resolve(command.path, False)
        same = [number for number, entry in self.trash.items() if entry.path in paths]
        number = command.trash_id or max(same, default=0)
        if number not in self.trash:
            raise errors.NotFound(command.path)
        entry, inner = self.trash[number], ""
        if entry.path not in paths:
            inside = [path for path in paths if is_below(path, entry.path)]
            if not inside or self.level < 8 or isinstance(entry.tree[""], NaiveFile):
                raise errors.InvalidArgument(command.path)
            if (inner := inside[0].removeprefix(entry.path)) not in entry.tree:
                raise errors.NotFound(command.path)
        target = self._resolve(entry.path + inner, False)
        if self._look(target, parents=True) is not None:
            self._check_stand_in(target, entry, inner)
        ancestors = self._former_ancestors(entry, inner)
        tree = {path[len(inner) :]: entry.tree.pop(path) for path in list(entry.tree) if is_below(path, inner)}
        if inner:
            holder = entry.tree[path := inner.rpartition("/")[0]]
            entry.tree[path] = NaiveDirectory(self.now_ms, holder.attrs, holder.inode)
        else:
            del self.trash[number]
        missing = [path for path in ancestry(target)[:-1] if path not in self.tree]
        adopted = [target + path for path in self._below(target) if path not in tree]
        self.tree.pop(target, None)
        self._put(target, tree.pop(""), (("system.dfs.implicit", b""),) if self.level >= 4 else ())
        for path, node in tree.items():
            self.tree[target + path] = node
        for path in adopted:
            if parent(path) not in adopted:
                self._stamp(parent(path))
        if self.level >= 8:
            self._restore_permissions(target, missing, ancestors)
        return number

    def _check_stand_in(self, target: str, entry: NaiveTrash, inner: str) -> None:
        deleted, live = entry.tree[""], self._below(target)
        if inner or not entry.ancestors or not isinstance(deleted, int) or not isinstance(live[""], int):
            raise errors.AlreadyExists(target)
        shared = [node for path in live.keys() & entry.tree.keys() for node in (live[path], entry.tree[path])]
        if self.stand_ins.get(deleted.inode) != live[""].inode or not all(isinstance(node, int) for node in shared):
            raise errors.AlreadyExists(target)

    def _former_ancestors(self, entry: NaiveTrash, inner: str) -> list[tuple[int, NaiveAttributes | None]]:
        trashed = [node for other in self.trash.values() for node in other.tree.values() if isinstance(node, int)]
        known = self.former | {directory.inode: directory.attrs for directory in trashed}
        inside = [node.inode for path, node in sorted(entry.tree.items()) if inner.startswith(path + "/")]
        inodes = entry.ancestors + [0] * (len(split(entry.path)) - len(entry.ancestors)) + inside
        return [(inode, known.get(inode)) for inode in inodes]

    def _restore_permissions(
        self, target: str, missing: list[str], ancestors: list[tuple[int, NaiveAttributes | None]]
    ) -> None:
        nearest_first = ancestors[:0:-1] + [(0, None)] * len(missing)
        for path, (inode, attrs) in zip(reversed(missing), nearest_first, strict=False):
            made = self.tree[path]
            made.attrs = attrs or made.attrs._replace(mode=made.attrs.mode & ~0o077)
            self.stand_ins[inode] = made.inode
        present, node = [self.tree[path] for path in ancestry(target)[:-1]], self.tree[target]
        for inode, attrs in ancestors:
            is_private = attrs is not None and attrs.mode & 0o011 != 0o011 and not node.attrs.link
            if is_private and not any(inode == above.inode or attrs[:3] == above.attrs[:3] for above in present):
                node.attrs = node.attrs._replace(mode=node.attrs.mode & ~0o077)

    def _empty_trash(self, command: m.EmptyTrash) -> None:
        if command.trash_id and command.trash_id not in self.trash:
            raise errors.NotFound("trash")
        for number in [command.trash_id] if command.trash_id else list(self.trash):
            del self.trash[number]

    # --- the leader's internal commands

    def _move_inline(self, command: Any) -> None:
        for move in command.moves:
            chunk = self.chunks.get(move.handle)
            if move.servers and chunk is not None and chunk.content and chunk.servers.issuperset(move.servers):
                chunk.content = b""

    def _put_server(self, command: Any) -> None:
        self.servers.add(command.server_id)

    def _set_options(self, command: Any) -> None:
        self.trash_keep_ms, self.replication = command.trash_keep_ms, command.replication

    def _expire_trash(self, command: Any) -> None:
        for number in list(self.trash)[: max(0, command.limit)]:
            if self.trash[number].deleted_ms + self.trash_keep_ms <= self.now_ms:
                del self.trash[number]

    def _change_replicas(self, command: Any) -> None:
        for change in command.changes if command.server_id in self.servers else ():
            chunk = self.chunks.get(change.handle)
            if chunk is None:
                if not change.is_added:
                    self._forget(change.handle, command.server_id)
            elif not change.is_added:
                chunk.servers.discard(command.server_id)
            elif (chunk.length, chunk.crc) == (change.length, change.crc):
                chunk.servers.add(command.server_id)

    def _forget_garbage(self, command: Any) -> None:
        for handle in command.handles:
            self._forget(handle, command.server_id)

    def _forget(self, handle: ChunkHandle, server_id: ServerId) -> None:
        servers = self.garbage.get(handle, set())
        servers.discard(server_id)
        if not servers:
            self.garbage.pop(handle, None)

    def _set_server_mode(self, command: Any) -> None:
        if command.server_id not in self.servers:
            raise errors.NotFound("server")
        if not 0 <= command.maintenance_until_ms <= 253_402_300_799_999:
            raise errors.InvalidArgument("time")
        self.modes[command.server_id] = (command.is_leaving, command.maintenance_until_ms)

    def _forget_server(self, command: Any) -> None:
        if command.server_id not in self.servers:
            raise errors.NotFound("server")
        naming = [chunk.servers for chunk in self.chunks.values()] + list(self.garbage.values())
        if any(command.server_id in servers for servers in naming):
            raise errors.Conflict("server")
        self.servers.discard(command.server_id)
        self.modes.pop(command.server_id, None)

    def _trim_replicas(self, command: Any) -> None:
        used = self.references()
        for handle in command.handles:
            chunk = self.chunks.get(handle)
            if chunk is not None and len(chunk.servers) > max(used[handle]):
                chunk.servers.discard(command.server_id)

    def _raise_level(self, command: Any) -> None:
        self.level = max(self.level, command.level)

    def _set_balance(self, command: Any) -> None:
        if command.mode not in (0, 1, 2) or not 0 <= command.threshold_ppm <= 1_000_000:
            raise errors.InvalidArgument("balance")
        self.balance = (command.mode, command.threshold_ppm)

    def _expire_sessions(self, command: Any) -> None:
        """Sessions are not modelled."""
