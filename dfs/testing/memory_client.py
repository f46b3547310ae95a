"""An in-memory fake of `DfsClient` for unit tests.

It implements a subset of the API, and fails only where the real client would or a test injects an error.
"""

import builtins
import io
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import BinaryIO

import msgspec

from dfs import __version__, paths
from dfs.client import FileChecksum
from dfs.client.calls.attributes import kept_time_ns, kept_time_us
from dfs.client.calls.undelete import undelete
from dfs.client.calls.versions import Version
from dfs.client.filesystem import Resume
from dfs.client.rpc.connections import ClusterAccess
from dfs.errors import (
    AlreadyExists,
    Conflict,
    DfsError,
    DirectoryNotEmpty,
    InvalidArgument,
    IsADirectory,
    NotADirectory,
    NotFound,
    Unsupported,
)
from dfs.net.messages import (
    DeleteReply,
    EmptyTrashReply,
    GetClusterStatusReply,
    ListDirectoriesReply,
    MirrorStatus,
    ScheduleStatus,
    VersioningStatus,
)
from dfs.net.parts import (
    FileStatus,
    Kind,
    MasterStatus,
    NewAttributes,
    QuotaStatus,
    ServerInfo,
    ServerStatus,
    SnapshotStatus,
    SpaceStatus,
    TrashEntry,
)
from dfs.rules import checksum
from dfs.rules.feature_level import LEVEL
from dfs.system import presence
from dfs.testing.memory_inspection import MemoryInspection
from dfs.testing.memory_packing import MemoryPacking

START_MS = 1_700_000_000_000  # initial value of the fake clock; each change advances it by a second
TRASH_KEEP_MS = 3 * 86_400_000
PIECE_SIZE = 64 * 1024  # bytes per piece from `read`; small, so that tests get several pieces


@dataclass(slots=True)
class Node:
    """A file (`content`) or a directory (`content` is `None`)."""

    content: bytes | None
    mtime_ms: int
    inode: int
    replication: int = 3
    version: int = 1
    is_stand_in: bool = False  # an undelete has created this directory, so the deleted one can replace it


@dataclass(slots=True)
class _Trashed:
    entry: TrashEntry
    nodes: dict[str, Node] = field(default_factory=dict)


def healthy_status(space: SpaceStatus) -> GetClusterStatusReply:
    """Return a cluster status with four live chunk servers."""
    servers = tuple(
        ServerStatus(
            ServerInfo(bytes([number]) * 16, f"c{number}", f"127.0.0.1:742{number}", f"r{number % 2}", is_alive=True),  # type: ignore[arg-type]
            "alive",
            0.4,
            10 << 30,
            6 << 30,
            12,
            (),
            level=LEVEL,
        )
        for number in range(1, 5)
    )
    return GetClusterStatusReply(servers, space, 3, 64 << 20, level=LEVEL)


class MemoryQuotas:
    """A fake of `DfsClient.quotas` that reports no quotas."""

    def effective(self, path: str) -> Iterator[QuotaStatus]:
        paths.normalise(path)
        yield from ()


class MemorySnapshots:
    """A fake of `DfsClient.snapshots` that reports no snapshots, schedules or mirrors."""

    def list(self, path: str = "/") -> Iterator[SnapshotStatus]:
        paths.normalise(path)
        yield from ()

    def schedules(self, path: str = "/") -> Iterator[ScheduleStatus]:
        paths.normalise(path)
        yield from ()

    def mirrors(self) -> Iterator[MirrorStatus]:
        yield from ()


class MemoryVersioning:
    """A fake of `DfsClient.versioning` that reports no versioned directories."""

    def effective(self, path: str) -> VersioningStatus | None:
        return next(self.list(path), None)

    def list(self, path: str = "/") -> Iterator[VersioningStatus]:
        paths.normalise(path)
        yield from ()

    def history(self, path: str, *, recursive: bool = False, after: str = "") -> Iterator[Version]:  # noqa: ARG002
        paths.normalise(path)
        yield from ()


class MemoryClient(MemoryPacking):
    """An in-memory fake of `DfsClient`.

    To inject errors, map a path to an error in `faults`, or set `down` to fail all file operations. `calls` logs the
    operations. Local files must be given as `Path` objects, and content as binary streams.
    """

    def __init__(self) -> None:
        self.nodes: dict[str, Node] = {"/": Node(None, START_MS, 1)}
        self.faults: dict[str, DfsError] = {}
        self.down: DfsError | None = None
        self.masters: list[MasterStatus | tuple[str, DfsError]] = [
            MasterStatus(name, role, 7, 42, 42, "m1", __version__, 61.0, level=LEVEL, state_level=LEVEL)
            for name, role in (("m1", "leader"), ("m2", "follower"), ("m3", "follower"))
        ]
        self.status_reply: GetClusterStatusReply | None = None
        self.quotas = MemoryQuotas()
        self.snapshots = MemorySnapshots()
        self.versioning = MemoryVersioning()
        self.access = ClusterAccess("test", ("m1:7400", "m2:7400", "m3:7400"), Path("cluster.secret"))
        self.calls: list[str] = []
        self.inspection = MemoryInspection(self._files, self._servers, self._check)
        self._trash: list[_Trashed] = []
        self._linked: set[int] = set()  # inodes that have had hard links; all names of a file share one `Node`
        self._now_ms = START_MS
        self._last_inode = 1
        self._last_trash_id = 0
        self._lock = threading.RLock()

    def close(self) -> None:
        self.calls.append("close")

    # --- metadata reads -----------------------------------------------------------------------------

    def stat(self, path: str, *, with_xattrs: bool = False) -> FileStatus:  # noqa: ARG002 - there are none
        path = paths.normalise(path)
        with self._lock:
            return self._status(path, self._node("stat", path))

    lstat = stat  # symbolic links are not supported

    def listxattr(self, path: str = "/", *, follow_symlinks: bool = True) -> builtins.list[str]:  # noqa: ARG002
        """Return an empty list; extended attributes are not supported."""
        self.stat(path)
        return []

    def exists(self, path: str) -> bool:
        try:
            self.stat(path)
        except NotFound, NotADirectory:
            return False
        return True

    def list(self, path: str, *, with_xattrs: bool = False) -> Iterator[FileStatus]:  # noqa: ARG002 - as in `stat`
        path = paths.normalise(path)
        with self._lock:
            if self._node("list", path).content is not None:
                raise NotADirectory(f"{path!r} is a file, not a directory")
            children = sorted(child for child in self.nodes if child != "/" and paths.parent(child) == path)
            entries = [self._status(child, self.nodes[child]) for child in children]
        for entry in entries:
            yield _renamed(entry, paths.basename(entry.path))

    def list_directories(self, path: str, start: str = "") -> ListDirectoriesReply:
        """Raise `Unsupported`; use `list` or `walk`."""
        raise Unsupported(f"MemoryClient does not support list_directories: {path!r}, {start!r}")

    def walk(self, path: str) -> Iterator[tuple[str, FileStatus]]:
        path = paths.normalise(path)
        for entry in self.list(path):
            full = paths.join(path, entry.path)
            yield full, _renamed(entry, full)
            if entry.kind is Kind.DIRECTORY:
                yield from self.walk(full)

    # --- namespace changes ----------------------------------------------------------------------------

    def make_directory(
        self,
        path: str,
        *,
        parents: bool = False,
        attributes: NewAttributes | None = None,  # noqa: ARG002 - attributes are not stored
    ) -> FileStatus:
        path = paths.normalise(path)
        with self._lock:
            self._check("make_directory", path)
            if path in self.nodes:
                if not parents or self.nodes[path].content is not None:
                    raise AlreadyExists(f"{path!r} already exists")
            else:
                self._check_parent(path, make=parents)
                self._add(path, None)
            return self._status(path, self.nodes[path])

    def remove_directory(self, path: str) -> None:
        path = paths.normalise(path)
        with self._lock:
            if self._node("remove_directory", path).content is not None:
                raise NotADirectory(f"{path!r} is a file, not a directory")
            if len(self._below(path)) > 1:
                raise DirectoryNotEmpty(f"directory {path!r} is not empty")
            del self.nodes[path]

    def delete(self, path: str, *, recursive: bool = False, skip_trash: bool = False) -> DeleteReply:
        path = paths.normalise(path)
        with self._lock:
            node = self._node("delete", path)
            if node.content is None and not recursive:
                raise IsADirectory(f"{path!r} is a directory")
            if path == "/":
                raise InvalidArgument("the root directory cannot be removed")
            status = self._status(path, node)
            files = status.file_count if status.kind is Kind.DIRECTORY else 1
            removed = {key: self.nodes.pop(key) for key in self._below(path)}
            if status.link_count > 1 and any(other is node for other in self.nodes.values()):
                self._last_inode += 1
                files, removed = 0, {path: replace(node, inode=self._last_inode)}
            if skip_trash:
                return DeleteReply(status.kind, files, status.size, 0, 0)
            self._last_trash_id += 1
            now_ms = self._tick()
            expires_ms = now_ms + TRASH_KEEP_MS
            entry = TrashEntry(self._last_trash_id, path, status.kind, status.size, now_ms, expires_ms)
            self._trash.append(_Trashed(entry, removed))
            return DeleteReply(status.kind, files, status.size, expires_ms, entry.trash_id)

    def rename(self, source: str, target: str, *, overwrite: bool = False) -> FileStatus:
        source, target = paths.normalise(source), paths.normalise(target)
        with self._lock:
            self._transplant("rename", source, target, overwrite=overwrite, keeps_source=False)
            return self._status(target, self.nodes[target])

    def copy(
        self,
        source: str,
        target: str,
        *,
        recursive: bool = False,
        overwrite: bool = False,
        preserve: bool = False,  # noqa: ARG002 - times are always kept, and hard links never
    ) -> FileStatus:
        source, target = paths.normalise(source), paths.normalise(target)
        with self._lock:
            if self._node("copy", source).content is None and not recursive:
                raise IsADirectory(f"{source!r} is a directory")
            self._transplant("copy", source, target, overwrite=overwrite, keeps_source=True)
            return self._status(target, self.nodes[target])

    def link(self, src: str, dst: str, *, follow_symlinks: bool = True, overwrite: bool = False) -> FileStatus:  # noqa: ARG002 - symbolic links are not supported
        source, target = paths.normalise(src), paths.normalise(dst)
        with self._lock:
            node = self._node("link", source)
            self._check("link", target)
            if node.content is None:
                raise IsADirectory(f"{source!r} is a directory; only files can have hard links")
            self._check_parent(target)
            if target in self.nodes and (not overwrite or self.nodes[target].content is None):
                raise AlreadyExists(f"{target!r} already exists")
            self.nodes[target] = node
            self._linked.add(node.inode)
            return self._status(target, node)

    def touch(self, path: str, *, mtime_ms: int = 0, no_create: bool = False) -> FileStatus:
        path = paths.normalise(path)
        with self._lock:
            self._check("touch", path)
            if path not in self.nodes:
                if no_create:
                    raise NotFound(f"no such file: {path!r}")
                self._check_parent(path)
                self._add(path, b"")
            self.nodes[path].mtime_ms = mtime_ms or self._tick()
            return self._status(path, self.nodes[path])

    def utime(self, path: str, *, ns: tuple[int, int]) -> None:
        """Set the modification time, in milliseconds."""
        self.touch(path, mtime_ms=max(1, kept_time_us(ns[1]) // 1000), no_create=True)

    def stored_time_ns(self, time_ns: int) -> int:
        """Clamp a time to the years 1970 to 9999."""
        return kept_time_ns(max(0, time_ns))

    def set_replication(self, path: str, replication: int, *, recursive: bool = False, retained: bool = False) -> int:  # noqa: ARG002
        """`retained` has no effect, because this client keeps no replicas."""
        path = paths.normalise(path)
        with self._lock:
            if self._node("set_replication", path).content is None and not recursive:
                raise IsADirectory(f"{path!r} is a directory; use recursive=True to change its files")
            files = [self.nodes[key] for key in self._below(path) if self.nodes[key].content is not None]
            for node in files:
                node.replication = replication
            return len(files)

    # --- content ----------------------------------------------------------------------------------------

    def put(
        self,
        source: Path | BinaryIO,
        path: str,
        *,
        overwrite: bool = False,
        parents: bool = False,
        replication: int | None = None,
        mtime_ms: int = 0,
        attributes: NewAttributes | None = None,  # noqa: ARG002 - attributes are not stored
        progress: Callable[[int], None] | None = None,
        sparse: bool = True,  # noqa: ARG002 - holes are stored as zeros
        resume: Resume = False,  # noqa: ARG002 - nothing interrupts an upload
        resumed: Callable[[int], None] | None = None,  # noqa: ARG002
    ) -> FileStatus:
        path = paths.normalise(path)
        data = _read_all(source, progress)
        with self._lock:
            self._check("put", path)
            node = self.nodes.get(path)
            if node is not None and node.content is None:
                raise IsADirectory(f"{path!r} is a directory")
            if node is not None and not overwrite:
                raise AlreadyExists(f"{path!r} already exists")
            self._check_parent(path, make=parents)
            self._add(path, data, replication or 3, mtime_ms)
            return self._status(path, self.nodes[path])

    def append(
        self, source: Path | BinaryIO, path: str, *, create: bool = True, progress: Callable[[int], None] | None = None
    ) -> FileStatus:
        path = paths.normalise(path)
        data = _read_all(source, progress)
        with self._lock:
            if path not in self.nodes and create:
                self._check_parent(path)
                self._add(path, b"")
            node = self._node("append", path)
            if node.content is None:
                raise IsADirectory(f"{path!r} is a directory")
            node.content += data
            node.version += 1
            node.mtime_ms = self._tick()
            return self._status(path, node)

    def write_at(
        self,
        path: str,
        offset: int,
        data: Path | BinaryIO,
        *,
        version: int = 0,
        progress: Callable[[int], None] | None = None,
    ) -> FileStatus:
        path = paths.normalise(path)
        written = _read_all(data, progress)
        with self._lock:
            node = self._node("write_at", path)
            if node.content is None:
                raise IsADirectory(f"{path!r} is a directory")
            if version not in (0, node.version):
                raise Conflict(f"{path!r} has version {node.version}, not {version}")
            if offset > len(node.content):
                raise InvalidArgument(f"{path!r} has {len(node.content)} bytes; writing at {offset} would leave a gap")
            node.content = node.content[:offset] + written + node.content[offset + len(written) :]
            node.version += 1
            node.mtime_ms = self._tick()
            return self._status(path, node)

    def appender(self, path: str, *, create: bool = True, identity: bytes | None = None) -> MemoryAppender:
        path = paths.normalise(path)
        if not create:
            self.stat(path)
        return MemoryAppender(self, path, identity or b"m" * 16)

    def get(
        self,
        path: str,
        target: Path | BinaryIO,
        *,
        overwrite: bool = True,
        offset: int = 0,
        length: int | None = None,
        progress: Callable[[int], None] | None = None,
    ) -> FileStatus:
        status = self.stat(path)
        data = b"".join(self.read(path, offset=offset, length=length))
        if progress is not None:
            progress(len(data))
        if not isinstance(target, Path):
            target.write(data)
        elif not overwrite and presence.exists(target):
            raise AlreadyExists(f"the local file {str(target)!r} exists")
        else:
            temporary = target.with_name(f".{target.name}.part")
            temporary.write_bytes(data)
            temporary.replace(target)
        return status

    def read(self, path: str, *, offset: int = 0, length: int | None = None) -> Iterator[memoryview]:
        path = paths.normalise(path)
        with self._lock:
            content = self._node(f"read({offset}, {length})", path).content
        if content is None:
            raise IsADirectory(f"{path!r} is a directory; only files have content")
        view = memoryview(content)[offset : None if length is None else offset + length]
        return (view[start : start + PIECE_SIZE] for start in range(0, len(view), PIECE_SIZE))

    def follow(self, path: str, *, offset: int = 0, pause_s: float = 0.2) -> Iterator[bytes]:
        while True:
            content = self._node("follow", paths.normalise(path)).content
            assert content is not None, "only files are followed"
            if len(content) < offset:
                raise Conflict(f"{path!r} has {len(content)} bytes, fewer than the {offset} already read")
            if offset < len(content):
                yield content[offset:]
                offset = len(content)
            time.sleep(pause_s)

    def checksum(self, path: str) -> FileChecksum:
        data = b"".join(self.read(path))
        return FileChecksum("crc32c", f"{checksum.crc32c(data):08x}", len(data))

    # --- trash --------------------------------------------------------------------------------------------

    def undelete(
        self,
        path: str,
        *,
        trash_id: int = 0,
        on_entry: Callable[[TrashEntry], None] | None = None,
        below: bool | None = None,
    ) -> FileStatus:
        path = paths.normalise(path)
        return undelete(
            path, trash_id, self._undelete_entry, lambda _: self.list_trash(), self.stat, on_entry, below=below
        )

    def _undelete_entry(self, path: str, trash_id: int) -> FileStatus:
        with self._lock:
            self._check("undelete", path)
            found = [item for item in self._trash if item.entry.path == path and trash_id in (0, item.entry.trash_id)]
            if not found:
                raise NotFound(f"nothing deleted from {path!r} is in the trash")
            deleted = found[-1].nodes
            for key in deleted.keys() & self.nodes.keys():
                if deleted[key].content is not None or not self.nodes[key].is_stand_in:
                    raise AlreadyExists(f"{key!r} already exists")
            missing = [above for above in paths.ancestry(path)[:-1] if above not in self.nodes]
            self._check_parent(path, make=True)
            for above in missing:
                self.nodes[above].is_stand_in = True
            self._trash.remove(found[-1])
            self.nodes.update(deleted)
            return self._status(path, self.nodes[path])

    def list_trash(self) -> Iterator[TrashEntry]:
        self._check("list_trash", "")
        yield from [item.entry for item in self._trash]

    def versions(
        self,
        path: str,
        *,
        with_trash: bool = True,
        with_absent: bool = False,  # noqa: ARG002 - snapshots are not supported
        with_history: bool = False,  # noqa: ARG002 - nor are file versions
    ) -> Iterator[Version]:
        path = paths.normalise(path)
        with self._lock:
            self._check("versions", path)
            found = [
                Version(path, item.entry.deleted_ms, self._status(path, node, item.nodes), trash_entry=item.entry)
                for item in self._trash
                if with_trash and (node := item.nodes.get(path)) is not None
            ]
        yield from reversed(found)

    def empty_trash(self, trash_id: int = 0) -> EmptyTrashReply:
        self._check("empty_trash", "")
        gone = [item for item in self._trash if trash_id in (0, item.entry.trash_id)]
        if trash_id and not gone:
            raise NotFound(f"the trash has no entry {trash_id}")
        self._trash = [item for item in self._trash if item not in gone]
        return EmptyTrashReply(len(gone), sum(item.entry.size for item in gone), has_more=False)

    # --- the cluster ----------------------------------------------------------------------------------------

    def cluster_status(self) -> GetClusterStatusReply:
        self._check("cluster_status", "")
        if self.status_reply is not None:
            return self.status_reply
        root = self.stat("/")
        trash_size = sum(item.entry.size for item in self._trash)
        files, directories = root.file_count, root.directory_count
        stored = 3 * (root.size + trash_size)
        return healthy_status(
            SpaceStatus(files, directories, root.size, trash_size, len(self._trash), files, stored, 0, 0, 0, 0, 0)
        )

    def master_statuses(self) -> builtins.list[MasterStatus | tuple[str, DfsError]]:
        return self.masters

    def _files(self) -> Iterator[tuple[str, bytes, int]]:
        for path, node in self.nodes.items():
            if node.content is not None:
                yield path, node.content, node.replication

    def _servers(self) -> tuple[ServerInfo, ...]:
        return tuple(server.info for server in self.cluster_status().servers)

    # --- internal ---------------------------------------------------------------------------------------------

    def _check(self, call: str, path: str) -> None:
        self.calls.append(f"{call} {path}")
        if self.down is not None:
            raise self.down
        if path in self.faults:
            raise self.faults[path]

    def _node(self, call: str, path: str) -> Node:
        self._check(call, path)
        if path not in self.nodes:
            raise NotFound(f"no such file or directory: {path!r}")
        return self.nodes[path]

    def _check_parent(self, path: str, *, make: bool = False) -> None:
        parent = paths.parent(path)
        if parent not in self.nodes:
            if not make:
                raise NotFound(f"no such directory: {parent!r}")
            self._check_parent(parent, make=True)
            self._add(parent, None)
        elif self.nodes[parent].content is not None:
            raise NotADirectory(f"{parent!r} is a file, not a directory")

    def _add(self, path: str, content: bytes | None, replication: int = 3, mtime_ms: int = 0) -> None:
        old = self.nodes.get(path)
        self._last_inode += 1
        version = old.version + 1 if old else 1
        self.nodes[path] = Node(content, mtime_ms or self._tick(), self._last_inode, replication, version)

    def _transplant(self, call: str, source: str, target: str, *, overwrite: bool, keeps_source: bool) -> None:
        self._node(call, source)
        self._check(call, target)
        if target.startswith(source + "/"):
            raise InvalidArgument(f"cannot move or copy {source!r} into itself")
        if source == target:
            return
        self._check_parent(target)
        if target in self.nodes:
            if self.nodes[target].content is None or self.nodes[source].content is None or not overwrite:
                raise AlreadyExists(f"{target!r} already exists")
            if self.nodes[target] is self.nodes[source] and not keeps_source:
                return
            self.delete(target)
        for key in self._below(source):
            if keeps_source:
                self._last_inode += 1
            node = replace(self.nodes[key], inode=self._last_inode) if keeps_source else self.nodes.pop(key)
            self.nodes[target + key[len(source) :]] = node

    def _below(self, path: str) -> builtins.list[str]:
        prefix = "/" if path == "/" else path + "/"
        return [key for key in self.nodes if key == path or key.startswith(prefix)]

    def _status(self, path: str, node: Node, nodes: dict[str, Node] | None = None) -> FileStatus:
        """Return the status of a node of `nodes`, by default the live tree."""
        if node.content is not None:
            size = len(node.content)
            extents = 1 if size else 0
            stored = size * node.replication
            status = FileStatus(
                path, Kind.FILE, size, stored, node.mtime_ms, node.inode, node.version, node.replication, extents
            )
            if node.inode not in self._linked:
                return status
            tables = [self.nodes, *(item.nodes for item in self._trash)]
            link_count = sum(other is node for table in tables for other in table.values())
            return msgspec.structs.replace(status, link_count=link_count)
        below = [child for key, child in (nodes or self.nodes).items() if key != path and paths.is_below(key, path)]
        files = [child for child in below if child.content is not None]
        size = sum(len(child.content or b"") for child in files)
        stored = sum(len(child.content or b"") * child.replication for child in files)
        return FileStatus(
            path, Kind.DIRECTORY, size, stored, node.mtime_ms, node.inode, 1, 0, 0, len(files), len(below) - len(files)
        )

    def _tick(self) -> int:
        self._now_ms += 1000
        return self._now_ms


def _renamed(status: FileStatus, path: str) -> FileStatus:
    return msgspec.structs.replace(status, path=path)


def _read_all(source: Path | BinaryIO, progress: Callable[[int], None] | None) -> bytes:
    data = source.read_bytes() if isinstance(source, Path) else source.read()
    if progress is not None:
        progress(len(data))
    return data


class MemoryAppender:
    """Appends records to a file of a `MemoryClient`, synchronously."""

    def __init__(self, client: MemoryClient, path: str, identity: bytes) -> None:
        self.path = path
        self.identity = identity
        self._client = client

    def append(self, data: bytes) -> Future[int]:
        outcome: Future[int] = Future()
        try:
            outcome.set_result(self._client.append(io.BytesIO(data), self.path).size - len(data))
        except DfsError as error:
            outcome.set_exception(error)
        return outcome

    def __enter__(self) -> MemoryAppender:
        return self

    def __exit__(self, *_: object) -> None:
        """Do nothing: there are no pending records."""
