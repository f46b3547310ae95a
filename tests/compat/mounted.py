"""The handover state of a killed mount daemon: writes it for the archives, and takes it over from them.

`dfs mount --restart` starts a later release with this state and with the supervisor's command line. This module calls
the request handlers in place of the kernel, so nothing is mounted.
"""

import contextlib
import json
import os
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from dfs.client import ClusterAccess
from dfs.config import ClusterConfig
from dfs.mount.daemon import Task
from dfs.mount.filesystem import Filesystem
from dfs.mount.fuse import protocol as k
from dfs.mount.handover.records import make_memory
from dfs.mount.handover.state import HandoverState
from dfs.mount.options import MountOptions
from dfs.mount.supervisor import TRIAL, Held
from tests.compat.commands import ROOT
from tests.support.mount.client import TappedMountClient

HEADER = k.Header(0, 0, 0, k.ROOT, 0, 0, 0)
RENAME = k.Rename("made-in-a-folder", k.ROOT, "moved-in-a-folder", 0)  # applied, but not answered
UNANSWERED = 1 << 20  # its request ID
LINE = b"noted, and not stored yet\n"
SIZE = 6000  # the size to which the file was then truncated
OWNER = 7  # of the locks
LOCKS = ((10, 19, k.EXCLUSIVE), (100, 199, k.SHARED))  # their byte ranges and kinds
TASK, MEMORY = "mounted.json", "mounted.memory"


class Server:
    """One mount daemon. `left` is a file with the handover state of its predecessor."""

    def __init__(
        self, config: ClusterConfig, path: str, left: Path | None = None, *, is_hard: bool | None = False
    ) -> None:
        self.memory = memory = make_memory()
        if left is not None:
            os.pwrite(memory, left.read_bytes(), 0)
        self.handover = HandoverState(memory)
        self.client = TappedMountClient(ClusterAccess.from_config(config), timeout_s=30, journal=self.handover.calls)
        self.filesystem = Filesystem(
            self.client, path, memory_size=1 << 26, notify=lambda _: None, handover=self.handover, is_hard=is_hard
        )
        self._unique = 2 * UNANSWERED if left else 2

    def ask(self, body: Any, node: int = k.ROOT, *, unique: int = 0, before: Callable[[], object] = bool) -> bytes:
        """Handle a request, and call `before` just before the reply."""
        self._unique += 2
        header = HEADER._replace(node=node, unique=unique or self._unique)
        with self.filesystem.recording(header, body):
            if unique & k.RESENT:
                self.filesystem.prepare_resent(header)
            answer = self.filesystem.handlers[type(body)](header, body)
            before()
            return b"".join(answer)

    def create(self, name: str) -> tuple[int, int]:
        """Create a file; return its node ID and handle."""
        answer = self.ask(k.Create(name, os.O_RDWR | os.O_EXCL, 0o100640, 0))
        return int.from_bytes(answer[:8], "little"), int.from_bytes(answer[-16:-8], "little")

    def open(self, name: str, flags: int) -> tuple[int, int]:
        """Open a file; return its node ID and handle."""
        node = int.from_bytes(self.ask(k.Lookup(name))[:8], "little")
        return node, int.from_bytes(self.ask(k.Open(flags), node)[:8], "little")

    def write(self, handle: int, data: bytes, offset: int) -> None:
        self.ask(k.Write(handle, offset, memoryview(data), 0, 0))

    def read(self, handle: int) -> bytes:
        return self.ask(k.Read(handle, 0, 1 << 20))

    def save(self, target: Path) -> None:
        """Write the handover state to a file."""
        target.write_bytes(self.handover.records._view[: self.handover.records._end])

    def end(self) -> None:
        """Stop like a killed daemon, without committing or unlocking anything."""
        self.filesystem._feed.close()
        self.filesystem._lease.stop_renewing()
        self.client.lock_holder._held.clear()
        self.filesystem._files._background.shutdown()
        self.client.close()


def leave_folder(config: ClusterConfig, path: str, target: Path, look: Callable[[], None]) -> dict[str, int]:
    """Use a mount, kill its daemon, and save the handover state in `target`; return the open file.

    `look` is called just before the kill.
    """
    server = Server(config, path)
    server.ask(k.MakeDirectory("made-in-a-folder", 0o750, 0))
    node, handle = server.create("written-in-a-folder")

    def look_and_leave() -> None:
        look()
        server.save(target / MEMORY)

    for first, last, kind in LOCKS:
        server.ask(k.SetLock(handle, OWNER, first, last, kind, 1, False, is_waiting=False), node)
    server.write(handle, b"stored\n" * 1000, 0)
    server.ask(k.Flush(handle))
    server.write(handle, LINE, 700)
    server.ask(k.SetAttributes(k.SET_SIZE | k.SET_HANDLE, handle, SIZE, 0, 0, 0, 0, 0), node)
    server.ask(RENAME, unique=UNANSWERED, before=look_and_leave)
    task = Task(server.client.access, path, Path("/nowhere"), MountOptions(), None)
    (target / TASK).write_text(task.to_text(Held(3, 4, can_resend=True)))
    server.end()
    return {"node": node, "handle": handle}


@contextlib.contextmanager
def next_server(config: ClusterConfig, path: str, left: Path) -> Iterator[Server]:
    """Run the successor, which keeps its predecessor's locks."""
    server = Server(config, path, left / MEMORY)
    try:
        yield server
    finally:
        server.end()


def check_programs_go_on(server: Server, path: str, node: int, handle: int) -> None:
    """Continue the programs that were using the killed daemon, and check their data and locks."""
    expected = bytearray((b"stored\n" * 1000)[:SIZE])
    expected[700 : 700 + len(LINE)] = LINE
    assert server.read(handle) == expected, "the dirty data is preserved"
    server.ask(RENAME, unique=UNANSWERED | k.RESENT)  # it would fail if it were applied again
    for first, last, kind in LOCKS:
        wanted = k.GetLock(handle, OWNER + 1, first, last, k.EXCLUSIVE, 2, False, is_waiting=False)
        assert server.ask(wanted, node) == k.lock(first, last, kind, 1)
    server.ask(k.Flush(handle, OWNER))
    server.ask(k.Release(handle), node)
    assert server.client.read_file(f"{path}/written-in-a-folder")[1] == expected, "and stored"


def check_later_program_can_take_over(config: ClusterConfig, left: Path) -> None:
    """Run the trial of `dfs mount --restart` with the command line that the earlier release wrote."""
    words = json.loads((left / TASK).read_text())
    words["access"]["secret_file"] = str(config.secret_file)
    command = [sys.executable, "-P", "-m", "dfs.mount.daemon", json.dumps(words), TRIAL]
    subprocess.run(command, env={**os.environ, "PYTHONPATH": str(ROOT)}, check=True)
