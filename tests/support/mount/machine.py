"""A mount whose request handlers a test calls in place of the kernel."""

import os
import struct
from typing import Any

from msgspec import structs

from dfs import errors
from dfs.mount.filesystem import Filesystem
from dfs.mount.fuse import protocol as k
from dfs.mount.handover.state import HandoverState
from dfs.testing.cluster import wait_until
from tests.support.in_process.cluster import MemoryCluster
from tests.support.mount.client import TappedMountClient

HEADER = k.Header(0, 0, 0, k.ROOT, 0, 0, 0)
CHUNK = 256 * 1024  # the chunk size of most clusters in the tests of the mount
MANUAL_FEED = k.WANTED & ~k.Feature.HAS_EXPIRE_ONLY  # features with which no thread follows the change feed


class Machine:
    """One mount, driven in place of its kernel."""

    def __init__(
        self,
        cluster: MemoryCluster,
        *,
        is_async: bool = False,
        has_close_to_open: bool = True,
        has_cached_sizes: bool = False,
        features: k.Feature = k.WANTED,
        memory_size: int = 1 << 26,
        path: str = "/",
        handover: HandoverState | None = None,
        sizes: Any = None,
    ) -> None:
        self.handover = handover or HandoverState()
        self.client = TappedMountClient(cluster.access(), timeout_s=30, journal=self.handover.calls)
        self.notifications: list[bytes] = []  # notifications to the kernel
        notify = lambda parts: self.notifications.append(b"".join(parts))  # noqa: E731
        self.filesystem = Filesystem(
            self.client,
            path,
            memory_size=memory_size,
            notify=notify,
            is_async=is_async,
            has_close_to_open=has_close_to_open,
            handover=self.handover,
            features=features,
            sizes=sizes,
        )
        self.committer = self.filesystem._files.committer
        if not has_cached_sizes:  # then no open has to be retried to refresh one
            self.filesystem._opening._require_size = lambda *_: None

    def ask(self, body: Any, node: int = k.ROOT) -> bytes:
        return b"".join(self.filesystem.handlers[type(body)](HEADER._replace(node=node), body))

    def look(self, name: str) -> int:
        """Look up a name in the root; return its node ID, or 0."""
        return int.from_bytes(self.ask(k.Lookup(name))[:8], "little")

    def create(self, name: str) -> tuple[int, int]:
        """Create a file; return its node ID and a handle."""
        answer = self.ask(k.Create(name, os.O_RDWR | os.O_EXCL, 0o100644, 0))
        return int.from_bytes(answer[:8], "little"), int.from_bytes(answer[-16:-8], "little")

    def open(self, node: int, flags: int = os.O_RDWR) -> int:
        return int.from_bytes(self.ask(k.Open(flags), node)[:8], "little")

    def open_retrying(self, node: int, flags: int = os.O_RDWR) -> int:
        """Open a file, and retry once after ESTALE as the kernel does."""
        try:
            return self.open(node, flags)
        except errors.Conflict:
            return self.open(node, flags)

    def write(self, handle: int, data: bytes, offset: int = 0) -> None:
        self.ask(
            k.Write(handle, offset, memoryview(data), 0, os.O_APPEND)
        )  # effective only if the handle has O_APPEND too

    def close(self, handle: int) -> None:
        try:
            self.ask(k.Flush(handle))
        finally:
            self.ask(k.Release(handle))

    def put(self, name: str, data: bytes) -> int:
        """Create, write and close a file; return its node ID."""
        node, handle = self.create(name)
        self.write(handle, data)
        self.close(handle)
        return node

    def end(self) -> None:
        self.filesystem.close()
        self.client.close()


def node_on(machine, path):
    wait_until(lambda: machine.look(path[1:]), 30, "the mount sees the file")
    return machine.look(path[1:])


def mtime_us_in(machine, node):
    answer = machine.ask(k.GetAttributes(0, 0), node)
    return struct.unpack_from("=Q", answer, 48)[0] * 10**6 + struct.unpack_from("=I", answer, 68)[0] // 1000


def refuse(*_arguments, **_options):
    raise errors.QuotaExceeded("the quota is full")


def mark_guarded(content):
    """Make the changes of an open file count as those of a lock holder."""
    performer = content._commit._performer
    performer.state = structs.replace(performer.state, history=performer.state.history._replace(is_guarded=True))
