"""A mount daemon in process that a test can kill at any update of its handover state, and its successors."""

import os
from collections.abc import Callable
from typing import Any

import pytest

from dfs.mount.filesystem import Filesystem
from dfs.mount.fuse import protocol as k
from dfs.mount.handover.records import Records, make_memory
from dfs.mount.handover.state import HandoverState
from tests.support.in_process.cluster import MemoryCluster
from tests.support.mount.client import TappedMountClient
from tests.support.mount.machine import HEADER


class Killed(BaseException):
    """Simulates SIGKILL: no handler catches it."""


class Server:
    """One mount daemon. `left` is the descriptor of the handover state at its simulated death."""

    def __init__(self, cluster: MemoryCluster, memory: int | None = None, *, is_async: bool = False) -> None:
        self.cluster, self.is_async = cluster, is_async
        self.notifications: list[bytes] = []  # notifications to the kernel
        self.handover = HandoverState(memory)
        self.client = TappedMountClient(cluster.access(), timeout_s=30, journal=self.handover.calls)
        self.filesystem = Filesystem(
            self.client,
            "/",
            memory_size=1 << 26,
            notify=lambda parts: self.notifications.append(b"".join(parts)),
            is_async=is_async,
            handover=self.handover,
        )
        self.committer = self.filesystem._files.committer
        self.left = 0
        self.unique = 2

    def ask(self, body: Any, node: int = k.ROOT, *, again: int = 0) -> bytes:
        """Handle a request. `again` is the ID of an earlier request that is being resent."""
        self.unique += 2
        header = HEADER._replace(node=node, unique=again | k.RESENT if again else self.unique)
        with self.filesystem.recording(header, body):
            if again:
                self.filesystem.prepare_resent(header)
            return b"".join(self.filesystem.handlers[type(body)](header, body))

    def dies(self, monkeypatch: pytest.MonkeyPatch, step: int, body: Any, node: int = k.ROOT) -> bool:
        """Handle a request, but die before update number `step` of the handover state. Return whether it died."""
        left = step

        def dying(change: Callable[..., Any]) -> Callable[..., Any]:
            def changed(records: Records, *arguments: Any, **options: Any) -> Any:
                nonlocal left
                left -= records is self.handover.records
                if not left:
                    self.left = copy(records)
                    raise Killed
                return change(records, *arguments, **options)

            return changed

        with monkeypatch.context() as patch:
            for name in ("put", "drop", "set_extra", "set_kind"):
                patch.setattr(Records, name, dying(getattr(Records, name)))
            try:
                self.ask(body, node)
            except Killed:
                return True
        return False

    def successor(self) -> Server:
        """End this daemon and return its successor."""
        server = Server(self.cluster, self.left or copy(self.handover.records), is_async=self.is_async)
        self.end()
        return server

    def end(self) -> None:
        """Stop without committing or unlocking anything."""
        self.client.lock_holder._held.clear()
        self.filesystem._feed.close()  # otherwise it would poll until the test session ends
        self.filesystem._lease.stop_renewing()
        self.filesystem._grants.close()
        self.filesystem._files._background.shutdown()
        self.client.close()

    def node(self, name: str) -> int:
        return int.from_bytes(self.ask(k.Lookup(name))[:8], "little")

    def create(self, name: str, flags: int = os.O_RDWR | os.O_EXCL) -> tuple[int, int]:
        answer = self.ask(k.Create(name, flags, 0o100644, 0))
        return int.from_bytes(answer[:8], "little"), int.from_bytes(answer[-16:-8], "little")

    def write(self, handle: int, data: bytes, offset: int = 0) -> None:
        self.ask(
            k.Write(handle, offset, memoryview(data), 0, os.O_APPEND)
        )  # effective only if the handle has O_APPEND too

    def read(self, handle: int) -> bytes:
        return self.ask(k.Read(handle, 0, 1 << 20))


def copy(records: Records) -> int:
    memory = make_memory()
    os.pwrite(memory, records._view[: records._end], 0)
    return memory


def begin(cluster: MemoryCluster) -> Server:
    """Empty the cluster, and return the first daemon of a mount."""
    with cluster.client() as client:
        for entry in client.list("/"):
            client.delete(f"/{entry.path}", recursive=True)
    return Server(cluster)
