"""Random histories of one open file, checked against a reference model of its bytes.

The test plays the kernel. Commits fail at random, daemons are replaced, and another client renames, replaces and
restores the file's names.
"""

import os
import random
from collections.abc import Callable, Iterator
from typing import Any

import pytest

from dfs import paths
from dfs.errors import Conflict, NoQuorum
from dfs.mount.fuse import protocol as k
from tests.support.in_process.cluster import MemoryCluster
from tests.support.mount.daemon import begin
from tests.support.mount.machine import Machine

pytestmark = pytest.mark.long

STEPS = 100
CHANGES = (
    "_write",
    "_write_planned",
    "truncate",
    "replace_content",
    "append_to",
    "set_attributes",
)  # methods of the committer and of its content calls that may fail
FAILING = 0.3  # their failure rate, in the steps that inject failures


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[MemoryCluster]:
    with MemoryCluster(tmp_path_factory.mktemp("cluster"), chunk_size=256 * 1024) as running:
        yield running


class History:
    """One file, its expected content, and its open handles."""

    def __init__(self, cluster: MemoryCluster, seed: int) -> None:
        self.rng = random.Random(seed)
        self.server = begin(cluster)
        self.elsewhere = Machine(cluster)
        self.node, handle = self.server.create("f")
        self.handles = [handle]
        self.name = "f"  # its current name, or "" after it was deleted
        self.path = paths.at_inode(self.server.client.lookup("/f").inode)
        self.bystanders: dict[str, bytes] = {}  # files that took one of its names
        self.remote_node = self.elsewhere.look("f")
        self.content = bytearray()
        self.failing = 0.0
        self._let_fail()

    def _let_fail(self) -> None:
        def failing(call: Callable[..., Any]) -> Callable[..., Any]:
            def called(*arguments: Any, **named: Any) -> Any:
                if self.rng.random() < self.failing:
                    raise NoQuorum("not at this moment")
                return call(*arguments, **named)

            return called

        client = self.server.client
        client.set_attributes = failing(client.set_attributes)
        for name in CHANGES:
            owner = self.server.committer if name == "append_to" else self.server.committer._calls
            setattr(owner, name, failing(getattr(owner, name)))

    def end(self) -> None:
        self.failing = 0.0
        self.server.end()
        self.elsewhere.end()

    def open(self, flags: int) -> int:
        """Open the file as through /proc/self/fd; the kernel retries once after ESTALE."""
        try:
            return k.node_of(self.server.ask(k.Open(flags), self.node))
        except Conflict:
            self.server.ask(k.GetAttributes(0, 0), self.node)  # for the permission check
            return k.node_of(self.server.ask(k.Open(flags), self.node))

    def resize(self, size: int) -> None:
        self.content = self.content[:size] + bytes(max(0, size - len(self.content)))

    def put(self, data: bytes, at: int) -> None:
        self.resize(max(at + len(data), len(self.content)))
        self.content[at : at + len(data)] = data

    # --- operations of programs

    def write(self, handle: int) -> None:
        data = self.rng.randbytes(self.rng.choice((7, 50, 300_000)))
        at = self.rng.randrange(self.rng.choice((len(self.content) + 100, 300_000)))
        try:
            self.server.write(handle, data, at)
        except NoQuorum:  # the program retries
            self.failing = 0.0
            self.server.write(handle, data, at)
        self.put(data, at)

    def append(self, _handle: int) -> None:
        self.failing = 0.0
        opened = self.open(os.O_WRONLY | os.O_APPEND)
        data = self.rng.randbytes(self.rng.randrange(1, 30))
        self.server.write(opened, data)
        self.put(data, len(self.content))
        if self.rng.random() < 0.5:
            self.server.ask(k.Flush(opened))
        self.server.ask(k.Release(opened))

    def truncate(self, handle: int) -> None:
        self.failing = 0.0
        size = self.rng.choice((0, self.rng.randrange(len(self.content) + 100)))
        self.server.ask(k.SetAttributes(k.SET_SIZE | k.SET_HANDLE, handle, size, 0, 0, 0, 0, 0), self.node)
        self.resize(size)

    def punch(self, handle: int) -> None:
        self.failing = 0.0
        at, size = self.rng.randrange(len(self.content) + 1), self.rng.randrange(1, 100_000)
        self.server.ask(k.Allocate(handle, at, size, 3), self.node)  # punch a hole, keep the size
        end = min(at + size, len(self.content))
        self.content[at:end] = bytes(end - at)

    def rename(self, _handle: int) -> None:
        self.failing = 0.0
        if self.name:
            self.server.ask(k.Rename(self.name, k.ROOT, "g", 0))
            self.server.ask(k.Rename("g", k.ROOT, self.name, 0))

    def reopen(self, _handle: int) -> None:
        self.failing = 0.0
        self.handles.append(self.open(os.O_RDWR))
        if len(self.handles) > 3:
            closed = self.handles.pop(0)
            self.server.ask(k.Flush(closed))
            self.server.ask(k.Release(closed))

    def flush(self, handle: int) -> None:
        try:
            self.server.ask(k.Flush(handle))
        except NoQuorum:
            return
        assert self.server.client.read_file(self.path)[1] == self.content

    def read(self, handle: int) -> None:
        self.failing = 0.0
        at, size = self.rng.randrange(len(self.content) + 10), self.rng.randrange(200_000)
        assert self.server.ask(k.Read(handle, at, size)) == self.content[at : at + size]
        assert int.from_bytes(self.server.ask(k.GetAttributes(0, 0), self.node)[24:32], "little") == len(self.content)

    def read_elsewhere(self, handle: int) -> None:
        self.failing = 0.0
        self.server.ask(k.Flush(handle))
        opened = self.elsewhere.open_retrying(self.remote_node, os.O_RDONLY)
        assert self.elsewhere.ask(k.Read(opened, 0, 1 << 22)) == self.content
        self.elsewhere.close(opened)

    def change_elsewhere(self, handle: int) -> None:
        """Write or truncate through another mount. The next open must see the change."""
        self.failing = 0.0
        self.server.ask(k.Flush(handle))
        node = self.remote_node
        opened = self.elsewhere.open_retrying(node)
        data, at = self.rng.randbytes(self.rng.choice((7, 50, 100_000))), self.rng.randrange(len(self.content) + 100)
        if self.rng.random() < 0.5:
            self.elsewhere.write(opened, data, at)
            self.put(data, at)
        else:
            self.elsewhere.ask(k.SetAttributes(k.SET_SIZE | k.SET_HANDLE, opened, at, 0, 0, 0, 0, 0), node)
            self.resize(at)
        self.elsewhere.close(opened)
        self.reopen(handle)

    # --- external events

    def take_name(self, _handle: int) -> None:
        """Let another client rename or delete the file, and restore or create a different one under its name."""
        if not self.name:
            return
        other, old = self.elsewhere.client, f"/{self.name}"
        other.snapshots.create("/", "before")
        self.name = f"moved-{len(self.bystanders)}" if self.rng.random() < 0.8 else ""
        if self.name:
            other.rename(old, f"/{self.name}")
        if self.rng.random() < 0.5:
            other.snapshots.restore("/", "before", old[1:], safety_name="")
        else:
            other.put(b"unrelated", "/new")
            other.rename("/new", old, overwrite=True)
        other.snapshots.remove("/", "before")
        self.bystanders[old] = other.read_file(old)[1]
        if other.lookup(self.path).path == old:  # restoring an identical file changes nothing
            self.name = old[1:]
            del self.bystanders[old]

    def replace_server(self, _handle: int) -> None:
        self.server.filesystem._files._background.shutdown(
            wait=True
        )  # otherwise `end` would interrupt a call, unlike a kill
        self.server = self.server.successor()
        self._let_fail()


@pytest.mark.parametrize("seed", range(6))
def test_a_file_matches_the_reference_model(cluster: MemoryCluster, seed: int) -> None:
    history = History(cluster, seed)
    steps = [history.write] * 5 + [history.append, history.truncate, history.read] * 2
    steps += [history.punch, history.rename, history.reopen, history.flush, history.read_elsewhere]
    steps += [history.change_elsewhere, history.take_name]
    steps.append(history.replace_server)
    done: list[str] = []
    try:
        for _ in range(STEPS):
            step, handle = history.rng.choice(steps), history.rng.choice(history.handles)
            history.failing = FAILING if history.rng.random() < 0.4 else 0.0
            done.append(step.__name__)
            step(handle)
        history.failing = 0.0
        history.server.ask(k.Flush(history.handles[0]))
        assert history.server.client.read_file(history.path)[1] == history.content
        for path, content in history.bystanders.items():
            assert history.server.client.read_file(path)[1] == content, path
    except AssertionError as error:
        raise AssertionError(f"after {done}") from error
    finally:
        history.end()
