"""A simulated disk on which a power loss drops, tears or keeps data that was not fsynced.

A file's data survives a power loss once fsync or fdatasync on it has returned, and its name once fsync on its directory
has; no stronger file system guarantee is assumed. Each 512-byte sector of a later write is either old or new, and a
prefix of the later directory changes survives. Creating a directory is durable immediately. Killing a process loses
nothing that it had passed to the kernel.
"""

import errno
import os
import random
import stat
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from types import SimpleNamespace, TracebackType
from typing import Self

from tests.support.doubles.virtual_loop import Machine, MachineDied, current_machine

SECTOR_SIZE = 512
_NEVER = 1 << 60


@dataclass(eq=False, slots=True)
class _Inode:
    """A file. `pending` holds writes since the last fsync as (offset, bytes), and truncations as (size, None).

    `handle` represents the inode number and generation, and is never shared with another file or a copy.
    """

    handle: int
    live: bytearray = field(default_factory=bytearray)
    durable: bytes = b""
    pending: list[tuple[int, bytes | None]] = field(default_factory=list)

    def write(self, offset: int, data: bytes) -> None:
        _put(self.live, offset, data)
        self.pending.append((offset, data))

    def truncate(self, size: int) -> None:
        _resize(self.live, size)
        self.pending.append((size, None))

    def sync(self) -> None:
        content = bytearray(self.durable)
        for offset, data in self.pending:
            if data is None:
                _resize(content, offset)
            else:
                _put(content, offset, data)
        self.durable = bytes(content)
        self.pending.clear()

    def lose_power(self, rng: random.Random, survival: float) -> None:
        content = bytearray(self.durable)
        for offset, data in self.pending:
            if data is None:
                if rng.random() < survival:
                    _resize(content, offset)
                continue
            start = 0
            while start < len(data):
                end = min(len(data), start + SECTOR_SIZE - (offset + start) % SECTOR_SIZE)
                if rng.random() < survival:
                    _put(content, offset + start, data[start:end])
                start = end
        self.live, self.durable = content, bytes(content)
        self.pending.clear()


def _put(content: bytearray, offset: int, data: bytes) -> None:
    if len(content) < offset:
        content.extend(bytes(offset - len(content)))
    content[offset : offset + len(data)] = data


def _resize(content: bytearray, size: int) -> None:
    if size < len(content):
        del content[size:]
    else:
        content.extend(bytes(size - len(content)))


@dataclass(slots=True)
class _Directory:
    """A directory. `pending` holds changes since the last fsync: (name, inode or None if removed, renamed from)."""

    live: dict[str, _Inode] = field(default_factory=dict)
    durable: dict[str, _Inode] = field(default_factory=dict)
    pending: list[tuple[str, _Inode | None, str | None]] = field(default_factory=list)

    def change(self, name: str, inode: _Inode | None, old: str | None = None) -> None:
        change = (name, inode, old)
        _rename(self.live, *change)
        self.pending.append(change)

    def sync(self) -> None:
        self.durable = dict(self.live)
        self.pending.clear()

    def lose_power(self, rng: random.Random) -> None:
        for change in self.pending[: rng.randint(0, len(self.pending))]:
            _rename(self.durable, *change)
        self.live = dict(self.durable)
        self.pending.clear()


def _rename(names: dict[str, _Inode], name: str, inode: _Inode | None, old: str | None) -> None:
    if old is not None:
        names.pop(old, None)
    if inode is None:
        names.pop(name, None)
    else:
        names[name] = inode


Files = dict[str, dict[str, bytes]]  # a directory tree: directory path -> file name -> content


class VirtualDisk:
    """The disk of one host. `on_power_cut` is called when `operations_left` runs out."""

    def __init__(self, rng: random.Random) -> None:
        self._rng = rng
        self._directories: dict[str, _Directory] = {}
        self.capacity = _NEVER  # bytes
        self.fails_next_sync = False
        self.operations_left = _NEVER  # writes, syncs and renames until the power fails
        self.operation_count = 0
        self.on_power_cut: Callable[[], None] = lambda: None

    def root(self) -> VirtualPath:
        return VirtualPath(self, "/disk")

    @property
    def used(self) -> int:
        inodes = {id(one): one for directory in self._directories.values() for one in directory.live.values()}
        return sum(len(inode.live) for inode in inodes.values())

    def lose_power(self) -> None:
        """Keep the fsynced data and a random part of the rest."""
        survival = self._rng.choice((0.0, 1.0, 0.5, self._rng.random()))
        seen: set[int] = set()
        for directory in self._directories.values():
            for inode in [*directory.live.values(), *directory.durable.values(), *(c[1] for c in directory.pending)]:
                if inode is not None and id(inode) not in seen:
                    seen.add(id(inode))
                    inode.lose_power(self._rng, survival)
            directory.lose_power(self._rng)
        self.operations_left = _NEVER

    def copy_files(self) -> Files:
        """Return a copy of the current content, like `cp -a`."""
        return {path: {name: bytes(one.live) for name, one in f.live.items()} for path, f in self._directories.items()}

    def put_back(self, files: Files) -> None:
        """Replace all content with durable copies of these files, which get new file handles."""
        self._directories.clear()
        for path, contents in files.items():
            names = {name: self._make_inode(content) for name, content in contents.items()}
            self._directories[path] = _Directory(live=names, durable=dict(names))

    def set_back(self, files: Files) -> None:
        """Roll all files back to this content, like a disk snapshot. Existing files keep their handles."""
        for path, contents in files.items():
            directory = self._directories[path]
            names = {name: directory.live.get(name) or self._make_inode() for name in contents}
            for name, inode in names.items():
                inode.live, inode.durable = bytearray(contents[name]), contents[name]
                inode.pending.clear()
            self._directories[path] = _Directory(live=names, durable=dict(names))

    def _make_inode(self, content: bytes = b"") -> _Inode:
        return _Inode(self._rng.getrandbits(64), bytearray(content), content)

    # --- operations used by VirtualPath and VirtualOs

    def operate(self) -> None:
        """Count a modifying operation, and fail the power just before it if `operations_left` has run out."""
        machine = current_machine()
        if machine is not None and not machine.is_alive:
            raise MachineDied
        self.operation_count += 1
        self.operations_left -= 1
        if self.operations_left < 0:
            self.on_power_cut()
            raise MachineDied

    def directory(self, path: str) -> _Directory:
        try:
            return self._directories[path]
        except KeyError:
            raise _error(errno.ENOENT, path) from None

    def make_directory(self, path: str) -> None:
        self._directories.setdefault(path, _Directory())

    def is_directory(self, path: str) -> bool:
        return path in self._directories

    def inode(self, path: VirtualPath) -> _Inode:
        inode = self.directory(path.dirname).live.get(path.name)
        if inode is None:
            raise _error(errno.ENOENT, str(path))
        return inode

    def open(self, path: VirtualPath, *, create: bool, truncate: bool) -> _Inode:
        directory = self.directory(path.dirname)
        inode = directory.live.get(path.name)
        if inode is None:
            if not create:
                raise _error(errno.ENOENT, str(path))
            self.operate()
            inode = self._make_inode()
            directory.change(path.name, inode)
        elif truncate and inode.live:
            self.operate()
            inode.truncate(0)
        return inode

    def write(self, inode: _Inode, offset: int, data: bytes) -> None:
        self.operate()
        growth = offset + len(data) - len(inode.live)
        if growth > 0 and self.capacity != _NEVER and self.used + growth > self.capacity:
            raise _error(errno.ENOSPC, "the virtual disk")
        inode.write(offset, data)

    def sync(self, inode: _Inode) -> None:
        self.operate()
        if self.fails_next_sync:
            self.fails_next_sync = False
            if self._rng.random() < 0.5:  # the kernel either drops the unwritten pages or keeps them marked clean
                inode.live = bytearray(inode.durable)
            inode.pending.clear()
            raise _error(errno.EIO, "the virtual disk")
        inode.sync()


def _error(number: int, what: str) -> OSError:
    return OSError(number, os.strerror(number), what)


class VirtualPath:
    """The subset of `pathlib.Path` that code running on a virtual disk may use."""

    __slots__ = ("dirname", "disk", "name")

    def __init__(self, disk: VirtualDisk, path: str) -> None:
        self.disk = disk
        self.dirname, _, self.name = path.rpartition("/")

    def __str__(self) -> str:
        return f"{self.dirname}/{self.name}"

    def __truediv__(self, name: str) -> VirtualPath:
        return VirtualPath(self.disk, f"{self}/{name}")

    @property
    def stem(self) -> str:
        return self.name.rpartition(".")[0] or self.name

    @property
    def parent(self) -> VirtualPath:
        """The parent directory; a top-level directory is its own parent."""
        return VirtualPath(self.disk, self.dirname) if self.dirname else self

    @property
    def parents(self) -> tuple[VirtualPath, ...]:
        return (self.parent, *self.parent.parents) if self.dirname else ()

    def mkdir(self, mode: int = 0o777, parents: bool = False, exist_ok: bool = False) -> None:
        del mode, parents, exist_ok
        for path in (self, *self.parents):
            self.disk.make_directory(str(path))

    def exists(self) -> bool:
        return self.disk.is_directory(str(self)) or (
            self.disk.is_directory(self.dirname) and self.name in self.disk.directory(self.dirname).live
        )

    def iterdir(self) -> Iterator[VirtualPath]:
        return iter([self / name for name in self.disk.directory(str(self)).live])

    def stat(self) -> SimpleNamespace:
        if self.disk.is_directory(str(self)):
            return SimpleNamespace(st_mode=stat.S_IFDIR)
        return SimpleNamespace(st_mode=stat.S_IFREG, st_size=len(self.disk.inode(self).live))

    def read_bytes(self) -> bytes:
        return bytes(self.disk.inode(self).live)

    def open(self, mode: str) -> VirtualFile:
        return VirtualFile(self, self.disk.open(self, create="w" in mode, truncate="w" in mode))

    def unlink(self, missing_ok: bool = False) -> None:
        directory = self.disk.directory(self.dirname)
        if self.name in directory.live:
            self.disk.operate()
            directory.change(self.name, None)
        elif not missing_ok:
            raise _error(errno.ENOENT, str(self))

    def rename(self, target: VirtualPath) -> None:
        assert target.dirname == self.dirname, "moving between directories is not modelled"
        inode = self.disk.inode(self)
        self.disk.operate()
        self.disk.directory(self.dirname).change(target.name, inode, self.name)


class VirtualFile:
    """A buffered binary file. Unflushed data is lost when the process dies."""

    def __init__(self, path: VirtualPath, inode: _Inode) -> None:
        self._disk, self._inode = path.disk, inode
        self._position = 0
        self._buffer = bytearray()
        self._descriptor = -1

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if error is None or isinstance(error, Exception):
            self.close()

    def write(self, data: bytes) -> int:
        self._buffer += data
        return len(data)

    def flush(self) -> None:
        if self._buffer:
            data = bytes(self._buffer)
            self._buffer.clear()
            self._disk.write(self._inode, self._position, data)
            self._position += len(data)

    def read(self, size: int = -1) -> bytes:
        end = len(self._inode.live) if size < 0 else self._position + size
        data = bytes(self._inode.live[self._position : end])
        self._position += len(data)
        return data

    def tell(self) -> int:
        return self._position

    def fileno(self) -> int:
        if self._descriptor < 0:
            self._descriptor = VirtualOs.register(self._disk, self._inode)
        return self._descriptor

    def close(self) -> None:
        self.flush()
        if self._descriptor >= 0:
            VirtualOs.close(self._descriptor)
            self._descriptor = -1


@dataclass(frozen=True, slots=True)
class _Status:
    st_size: int


class VirtualOs:
    """A replacement for the `os` module that works on virtual paths. Descriptor numbers are never reused."""

    O_RDONLY, O_RDWR, O_CREAT, O_TRUNC = os.O_RDONLY, os.O_RDWR, os.O_CREAT, os.O_TRUNC
    O_WRONLY, O_DIRECTORY, O_CLOEXEC, O_EXCL = os.O_WRONLY, os.O_DIRECTORY, os.O_CLOEXEC, os.O_EXCL
    _descriptors: dict[int, tuple[VirtualDisk, _Inode | _Directory]] = {}  # noqa: RUF012 - one table for the process
    _next_descriptor = 1_000_000

    def __init__(self, rng_of: Callable[[Machine | None], random.Random]) -> None:
        self._rng_of = rng_of

    @classmethod
    def register(cls, disk: VirtualDisk, target: _Inode | _Directory) -> int:
        VirtualOs._next_descriptor += 1  # shared with subclasses
        cls._descriptors[cls._next_descriptor] = (disk, target)
        return cls._next_descriptor

    @classmethod
    def dup(cls, descriptor: int) -> int:
        return cls.register(*cls._descriptors[descriptor])

    @classmethod
    def close(cls, descriptor: int) -> None:
        cls._descriptors.pop(descriptor, None)

    @classmethod
    def forget(cls) -> None:
        """Close the descriptors of killed machines after a run, so that the run can be garbage collected."""
        cls._descriptors.clear()

    def open(self, path: VirtualPath, flags: int, mode: int = 0o777) -> int:
        del mode
        disk = path.disk
        if flags & self.O_DIRECTORY:
            return self.register(disk, disk.directory(str(path)))
        inode = disk.open(path, create=bool(flags & self.O_CREAT), truncate=bool(flags & self.O_TRUNC))
        return self.register(disk, inode)

    def _inode(self, descriptor: int) -> tuple[VirtualDisk, _Inode]:
        disk, inode = self._descriptors[descriptor]
        assert isinstance(inode, _Inode)
        return disk, inode

    def pwrite(self, descriptor: int, data: bytes | memoryview, offset: int) -> int:
        disk, inode = self._inode(descriptor)
        disk.write(inode, offset, bytes(data))
        return len(data)

    def fdatasync(self, descriptor: int) -> None:
        disk, inode = self._inode(descriptor)
        disk.sync(inode)

    def fsync(self, descriptor: int) -> None:
        disk, target = self._descriptors[descriptor]
        if isinstance(target, _Inode):
            disk.sync(target)
        else:
            disk.operate()
            target.sync()

    def truncate(self, path: VirtualPath, size: int) -> None:
        inode = path.disk.inode(path)
        path.disk.operate()
        inode.truncate(size)

    def ftruncate(self, descriptor: int, size: int) -> None:
        disk, inode = self._inode(descriptor)
        disk.operate()
        inode.truncate(size)

    def fstat(self, descriptor: int) -> _Status:
        return _Status(len(self._inode(descriptor)[1].live))

    @staticmethod
    def file_handle(path: VirtualPath) -> bytes:
        """Return the file's handle, like dfs.system.file_handle."""
        return path.disk.inode(path).handle.to_bytes(8, "big")

    def listdir(self, path: VirtualPath) -> list[str]:
        return sorted(path.disk.directory(str(path)).live)

    def urandom(self, size: int) -> bytes:
        return self._rng_of(current_machine()).randbytes(size)
