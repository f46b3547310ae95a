"""Child processes of the leader, for work that must not run in its event loop.

`fork_state` runs a function on a copy-on-write snapshot of the master's memory. `start_worker` runs client code, which
the master may not import. Either child is killed when its block ends or the leadership does, and exits by itself if the
master dies.
"""

import asyncio
import contextlib
import os
import pickle
import signal
import socket
import subprocess
import sys
from collections.abc import AsyncIterator, Callable, Iterable
from dataclasses import replace
from pathlib import Path
from typing import Final

from dfs.errors import NotLeader
from dfs.master.leadership import Leadership
from dfs.raft.storage.forks import fork_child
from dfs.system.child_frames import DATA, FINISHED, HEAD, ChildFailed, content_of, cut_short, send_failure, send_frame

__all__ = ["Child", "ChildFailed", "fork_state", "start_worker"]

LEADERSHIP_POLL_S: Final = 0.1
_PACKAGE_PARENT: Final = str(Path(__file__).resolve().parents[2])


class Child:
    """The leader's connection to a child process."""

    def __init__(self, connection: socket.socket) -> None:
        self.connection = connection
        self.is_deposed = False
        self._streams: tuple[asyncio.StreamReader, asyncio.StreamWriter] | None = None

    async def _open(self) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        """Start reading on first use, because the connection may instead be handed to a worker."""
        if self._streams is None:
            self._streams = await asyncio.open_unix_connection(sock=self.connection)
        return self._streams

    async def send(self, data: bytes) -> None:
        """Send a frame to a worker; raise `ChildFailed` or `NotLeader`."""
        _, writer = await self._open()
        try:
            writer.write(HEAD.pack(DATA, len(data)) + data)
            await writer.drain()
        except OSError, RuntimeError:  # uvloop raises RuntimeError on a closed transport
            raise self._lost() from None

    async def receive(self) -> bytes | None:
        """Return the child's next frame, or None if it has finished; raise `ChildFailed` or `NotLeader`."""
        reader, _ = await self._open()
        try:
            kind, size = HEAD.unpack(await reader.readexactly(HEAD.size))
            data = await reader.readexactly(size)
        except OSError, asyncio.IncompleteReadError:
            raise self._lost() from None
        if self.is_deposed:
            raise self._lost()
        return content_of(kind, data)

    def _lost(self) -> ChildFailed | NotLeader:
        return NotLeader("this master lost its leadership during background work") if self.is_deposed else cut_short()

    def close(self) -> None:
        if self._streams is None:
            self.connection.close()
        else:
            self._streams[1].transport.abort()


@contextlib.asynccontextmanager
async def fork_state(leadership: Leadership | None, produce: Callable[[], Iterable[bytes]]) -> AsyncIterator[Child]:
    """Run `produce` in a forked child, which sends each item as a frame. Nothing is awaited before the fork.

    `produce` must not log or use the event loop: other threads may hold locks at the time of the fork. Without
    `leadership`, the child does not depend on this master's role.
    """
    ours, theirs = socket.socketpair()
    with ours, theirs:
        pid = fork_child(lambda: _send_items(theirs, produce), keep=theirs.fileno())
        theirs.close()
        async with _supervised(leadership, ours, lambda: _kill(pid), lambda: _reap(pid)) as child:
            yield child


@contextlib.asynccontextmanager
async def start_worker(leadership: Leadership, module: str, *, source: Child | None = None) -> AsyncIterator[Child]:
    """Run a module that calls `dfs.client.workers.entry.run_worker`. It can read the frames of the fork `source`."""
    ours, theirs = socket.socketpair()
    with ours, theirs:
        descriptors = [theirs.fileno()] if source is None else [theirs.fileno(), source.connection.fileno()]
        process = subprocess.Popen(  # noqa: S603, ASYNC220 - our own module; vfork returns at once
            [sys.executable, "-m", module, *map(str, descriptors)],
            stdin=subprocess.PIPE,  # never written: the worker exits at end of file, when the master is gone
            stdout=subprocess.DEVNULL,
            pass_fds=descriptors,
            cwd=_PACKAGE_PARENT,  # `-m` searches the working directory first, so the worker runs this copy of dfs
        )
        theirs.close()
        assert process.stdin is not None
        with process.stdin:
            async with _supervised(leadership, ours, process.kill, process.wait) as child:
                # The file may have been edited since the start, and may not list the current masters.
                await child.send(pickle.dumps(replace(leadership.config, masters=leadership.masters)))
                yield child


@contextlib.asynccontextmanager
async def _supervised(
    leadership: Leadership | None, connection: socket.socket, kill: Callable[[], None], reap: Callable[[], object]
) -> AsyncIterator[Child]:
    child, term = Child(connection), 0 if leadership is None else leadership.status().term

    async def watch() -> None:
        if leadership is None:
            return
        while leadership.is_leader and leadership.status().term == term:  # noqa: ASYNC110 - there is no event for it
            await asyncio.sleep(LEADERSHIP_POLL_S)
        child.is_deposed = True
        kill()

    watcher = asyncio.create_task(watch())
    try:
        yield child
    finally:
        watcher.cancel()
        kill()
        child.close()
        await asyncio.shield(asyncio.to_thread(reap))  # freeing the memory of a large fork takes a while


def _kill(pid: int) -> None:
    with contextlib.suppress(ProcessLookupError):
        os.kill(pid, signal.SIGKILL)


def _reap(pid: int) -> None:
    with contextlib.suppress(ChildProcessError):
        os.waitpid(pid, 0)


def _send_items(connection: socket.socket, produce: Callable[[], Iterable[bytes]]) -> None:
    """In the forked child, send the items of `produce`. If the master dies, the next send fails."""
    try:
        for item in produce():
            send_frame(connection, DATA, item)
        send_frame(connection, FINISHED)
    except Exception as error:  # noqa: BLE001 - reported to the master
        send_failure(connection, error)
