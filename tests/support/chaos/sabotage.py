"""Seeded bugs: run a daemon with a safety mechanism disabled, to show that the chaos checks detect the result.

Usage: `python -m tests.support.chaos.sabotage PATCH ... dfs master --name m1`. Arguments between the patch names and
`dfs` are ignored.
"""

import asyncio
import contextlib
import itertools
import os
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator
from typing import Any
from unittest import mock

from msgspec.structs import replace

from dfs.chunk.tails.open_tail import OpenTail
from dfs.client.read import local_replicas as local_reads
from dfs.client.read import requests as read_requests
from dfs.errors import DfsError
from dfs.master.files.retained_extents import RetainedExtents
from dfs.master.proposals import ReadIndexQueue
from dfs.master.raft_state import MasterState
from dfs.master.service import MasterService
from dfs.master.state.views import ExtentsView
from dfs.mount.data.content import Content
from dfs.net.aio.server import DirectFuture, RequestContext
from dfs.net.messages import Locate, Message
from dfs.net.security.caller import Caller
from dfs.raft.storage import journal
from dfs.runtime.clock import Deadline
from tests.support.chaos.wrapping import run_dfs, words_before, wrapped

SMALL_PAGES = "small_pages"
SMALL_PUSHES = "small_pushes"
LOCAL_PUSHES = "local_pushes"
PUSH_SIZE_MIN = 2000  # bytes, with SMALL_PUSHES; the chunks are too small for records of the real size
MOUNT_COMMIT = "mount_commit"  # applied to the mounts instead of the cluster
PAGE_PAUSE_S = 0.05  # delay between two Locate pages, so that the file is likely to be replaced in between
LATE_S = 1.0  # how long a write that was reported as durable is withheld


def _fsync_gate() -> contextlib.AbstractContextManager[Any]:
    """Acknowledge journal records immediately but write them a second later."""
    waiting: deque[tuple[float, Any, bytes, int]] = deque()
    write = journal.write_all

    def write_later() -> None:
        while True:
            while waiting and waiting[0][0] <= time.monotonic():
                _, fd, data, offset = waiting.popleft()
                write(fd, data, offset)
                os.close(fd)
            time.sleep(LATE_S / 20)

    def pretend(fd: int, data: bytes, offset: int) -> None:
        if offset == 0:  # a master would immediately notice a missing segment header
            write(fd, data, offset)
            return
        waiting.append((time.monotonic() + LATE_S, os.dup(fd), bytes(data), offset))  # its segment may be closed

    threading.Thread(target=write_later, daemon=True).start()
    return mock.patch.object(journal, "write_all", pretend)


def _read_barrier() -> contextlib.AbstractContextManager[Any]:
    """Serve metadata reads from the local state without confirming leadership (no ReadIndex)."""
    wait = ReadIndexQueue.wait

    def answer(
        self: ReadIndexQueue, message: Message, read: Callable[[Any], Message], deadline: Deadline, caller: Caller
    ) -> DirectFuture:
        if not hasattr(message, "stale_ms"):
            return wait(self, message, read, deadline, caller)
        known = DirectFuture()
        try:
            known.set_result(read(message))
        except DfsError as error:
            known.fail(error)
        return known

    return mock.patch.multiple(ReadIndexQueue, wait=answer, fast_path=lambda *_: lambda *_: False)


def _session_dedupe() -> contextlib.AbstractContextManager[Any]:
    """Apply a retried call a second time."""
    return mock.patch.object(MasterState, "_apply_once", lambda self, *call: self._run(*call))


def _block_checksums() -> contextlib.AbstractContextManager[Any]:
    """Skip checksum verification in the client."""
    stack = contextlib.ExitStack()
    for module, name in (
        (read_requests, "first_bad_block"),
        (read_requests, "first_bad_range_block"),
        (local_reads, "first_bad_block"),
    ):
        stack.enter_context(mock.patch.object(module, name, return_value=None))
    return stack


def _sealing_fence() -> contextlib.AbstractContextManager[Any]:
    """Report a tail's length for sealing but keep accepting appends to it."""
    return mock.patch.multiple(OpenTail, fence=lambda self: self.durable, end=lambda _self: None)


def _version_pin() -> contextlib.AbstractContextManager[Any]:
    """Serve later Locate pages after a delay, ignoring the file version that the reader started with."""
    find, handle = RetainedExtents.find, MasterService.handle

    def unpinned(self: RetainedExtents, message: Locate) -> ExtentsView:
        return find(self, replace(message, version=0))

    async def locate_late(self: MasterService, message: Message, context: RequestContext) -> Message:
        if isinstance(message, Locate) and message.version:
            await asyncio.sleep(PAGE_PAUSE_S)
        return await handle(self, message, context)

    stack = contextlib.ExitStack()
    stack.enter_context(mock.patch.object(RetainedExtents, "find", unpinned))
    stack.enter_context(mock.patch.object(MasterService, "handle", locate_late))
    return stack


def _local_pushes() -> contextlib.AbstractContextManager[Any]:
    """Make a chunk server push records to servers on the same machine too."""
    return mock.patch("dfs.chunk.tails.pushes.is_on_this_machine", return_value=False)


@contextlib.contextmanager
def _small_pushes() -> Iterator[None]:
    """Make a chunk server push small records too, in several pieces."""
    with (
        _local_pushes(),
        mock.patch("dfs.chunk.tails.service.PUSH_SIZE_MIN", PUSH_SIZE_MIN),
        mock.patch("dfs.chunk.tails.pushes.PIECE_SIZE_MIN", PUSH_SIZE_MIN // 2),
    ):
        yield


def _mount_commit() -> contextlib.AbstractContextManager[Any]:
    """Return from fsync and close without committing, unless the file is new. The background commit still runs."""
    commit = Content.commit
    return mock.patch.object(Content, "commit", lambda self: None if self.status.size else commit(self))


def _small_pages() -> contextlib.AbstractContextManager[Any]:
    """Return one extent per Locate page, so that small files have several pages. This is not a bug."""
    return mock.patch("dfs.net.messages.LOCATE_EXTENTS_MAX", 1)


_SAFETIES: dict[str, Callable[[], contextlib.AbstractContextManager[Any]]] = {
    "fsync_gate": _fsync_gate,
    "read_barrier": _read_barrier,
    "session_dedupe": _session_dedupe,
    "block_checksums": _block_checksums,
    "sealing_fence": _sealing_fence,
    "version_pin": _version_pin,
}
SAFETIES = tuple(_SAFETIES)
OF_CLIENTS = frozenset({"block_checksums"})
_PATCHES = {
    **_SAFETIES,
    SMALL_PAGES: _small_pages,
    SMALL_PUSHES: _small_pushes,
    LOCAL_PUSHES: _local_pushes,
    MOUNT_COMMIT: _mount_commit,
}


def without(action: str) -> contextlib.AbstractContextManager[Any]:
    """Return a context manager that applies the named patch to this process."""
    return _PATCHES[action]()


def launcher(*actions: str) -> tuple[str, ...]:
    """Return the command prefix that runs a daemon with the named patches."""
    return wrapped("tests.support.chaos.sabotage", *actions) if actions else ()


def main() -> None:
    """Run `dfs` with the patches named in the arguments before it."""
    with contextlib.ExitStack() as stack:
        for action in itertools.takewhile(_PATCHES.__contains__, words_before()):
            stack.enter_context(without(action))
        run_dfs()


if __name__ == "__main__":
    main()
