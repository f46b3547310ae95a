"""A common interface to the dfs client library and to any directory, so that one workload runs on both."""

import io
import os
import subprocess
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Protocol

from bench.harness.aims import COLOCATED, DFS
from bench.harness.network import Network
from dfs.client import ClusterAccess, DfsClient
from dfs.config import MIB
from dfs.testing.cluster import wait_until

TIMEOUT_S = 120.0
DRAIN_WAIT_S = 60.0

ReadAt = Callable[[int, int], int]  # (offset, size) -> bytes read


class Target(Protocol):
    """The operations of a file system under test. Paths are absolute."""

    def put(self, path: str, data: bytes) -> None: ...

    def put_file(self, source: Path, path: str) -> None: ...

    def sync(self, path: str) -> None: ...

    def get(self, path: str) -> int: ...

    def get_file(self, path: str, target: Path) -> None: ...

    def mkdir(self, path: str) -> None: ...

    def touch(self, path: str) -> None: ...

    def stat(self, path: str) -> None: ...

    def rename(self, source: str, target: str) -> None: ...

    def count(self, path: str) -> int: ...

    def remove(self, path: str) -> None: ...

    def remove_tree(self, path: str) -> None: ...

    def opened(self, path: str) -> ReadAt: ...

    def evict(self, path: str) -> None: ...

    def drain(self) -> None: ...


class DfsTarget:
    """The cluster, accessed through the client library."""

    def __init__(self, client: DfsClient) -> None:
        self.client = client

    def put(self, path: str, data: bytes) -> None:
        self.client.put(io.BytesIO(data), path)

    def put_file(self, source: Path, path: str) -> None:
        self.client.put(source, path)

    def sync(self, path: str) -> None:
        """Do nothing: a put is durable when it returns."""

    def get(self, path: str) -> int:
        return sum(map(len, self.client.read(path)))

    def get_file(self, path: str, target: Path) -> None:
        self.client.get(path, target)

    def mkdir(self, path: str) -> None:
        self.client.make_directory(path)

    def touch(self, path: str) -> None:
        self.client.touch(path)

    def stat(self, path: str) -> None:
        self.client.stat(path)

    def rename(self, source: str, target: str) -> None:
        self.client.rename(source, target)

    def count(self, path: str) -> int:
        return sum(1 for _ in self.client.list(path))

    def remove(self, path: str) -> None:
        self.client.delete(path, skip_trash=True)

    def remove_tree(self, path: str) -> None:
        self.client.delete(path, recursive=True, skip_trash=True)

    def opened(self, path: str) -> ReadAt:
        file = self.client.open(path)
        return lambda offset, size: len(file.read_at(offset, size))

    def evict(self, path: str) -> None:
        """Do nothing: the client library does not cache file data."""

    def drain(self) -> None:
        """Wait until deleted chunks have been removed from the disks.

        The newest metadata backup may pin a small amount of garbage for a whole `backup_interval`. A new backup
        releases it.
        """

        def is_collected() -> bool:
            status = self.client.cluster_status()
            if status.backup.pinned_size:
                self.client.admin.take_backup()
            return status.space.garbage_count == 0

        wait_until(is_collected, DRAIN_WAIT_S, "all garbage is collected")


class DirectoryTarget:
    """A directory on the local disk or on a mount. With `is_synced`, `put` calls fsync to match dfs's durability."""

    def __init__(self, root: Path, *, is_synced: bool = True) -> None:
        self._root, self._is_synced = root, is_synced

    def _resolve(self, path: str) -> str:
        return f"{self._root}{path}"

    def put(self, path: str, data: bytes) -> None:
        fd = os.open(self._resolve(path), os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
        try:
            os.write(fd, data)
            if self._is_synced:
                os.fsync(fd)
        finally:
            os.close(fd)

    def put_file(self, source: Path, path: str) -> None:
        copy(source, Path(self._resolve(path)))

    def sync(self, path: str) -> None:
        sync_file(Path(self._resolve(path)))

    def get(self, path: str) -> int:
        size, buffer = 0, bytearray(MIB)
        with open(self._resolve(path), "rb", buffering=0) as file:  # noqa: PTH123 - Path would add overhead
            while count := file.readinto(buffer):
                size += count
        return size

    def get_file(self, path: str, target: Path) -> None:
        copy(Path(self._resolve(path)), target)

    def mkdir(self, path: str) -> None:
        os.mkdir(self._resolve(path))  # noqa: PTH102

    def touch(self, path: str) -> None:
        os.close(os.open(self._resolve(path), os.O_WRONLY | os.O_CREAT, 0o600))

    def stat(self, path: str) -> None:
        os.stat(self._resolve(path))  # noqa: PTH116

    def rename(self, source: str, target: str) -> None:
        os.rename(self._resolve(source), self._resolve(target))  # noqa: PTH104

    def count(self, path: str) -> int:
        return len([entry.stat() for entry in os.scandir(self._resolve(path))])

    def remove(self, path: str) -> None:
        os.unlink(self._resolve(path))  # noqa: PTH108

    def remove_tree(self, path: str) -> None:
        subprocess.run(["rm", "-rf", self._resolve(path)], check=True)

    def opened(self, path: str) -> ReadAt:
        fd = os.open(self._resolve(path), os.O_RDONLY)
        return lambda offset, size: len(os.pread(fd, size, offset))

    def evict(self, path: str) -> None:
        """Evict a file from the page cache, so that a mount has to fetch it again."""
        fd = os.open(self._resolve(path), os.O_RDONLY)
        try:
            os.posix_fadvise(fd, 0, 0, os.POSIX_FADV_DONTNEED)
        finally:
            os.close(fd)

    def drain(self) -> None:
        """Do nothing: deletion is immediate."""


@dataclass(frozen=True, slots=True)
class Endpoint:
    """What a client process needs to open a target: a cluster or a directory, and the network namespace to enter.

    The namespace does not matter for a mount, whose traffic comes from the mount's own daemon.
    """

    subject: str
    access: ClusterAccess | None = None
    root: Path | None = None
    namespace: str = ""
    is_synced: bool = True  # whether small files written to a directory are fsynced

    @contextmanager
    def opened(self) -> Iterator[Target]:
        if self.access is None:
            assert self.root is not None, "neither a cluster nor a directory"
            yield DirectoryTarget(self.root, is_synced=self.is_synced)
            return
        with DfsClient(self.access, timeout_s=TIMEOUT_S) as client:
            client.stat("/")  # connect before the timing starts; a mount is already connected too
            yield DfsTarget(client)


def clients_of(access: ClusterAccess, network: Network) -> list[Endpoint]:
    """Return the remote client, if network namespaces are available, followed by the client on the servers' host."""
    beside = Endpoint(COLOCATED, access, namespace=network.servers)
    return [Endpoint(DFS, access, namespace=network.clients), beside] if network.clients else [beside]


def copy(source: Path, target: Path) -> None:
    """Copy a file with `cp`, without reflinks."""
    subprocess.run(["cp", "--reflink=never", str(source), str(target)], check=True)


def sync_file(path: Path) -> None:
    fd = os.open(path, os.O_RDONLY)
    try:
        os.fsync(fd)
    finally:
        os.close(fd)
