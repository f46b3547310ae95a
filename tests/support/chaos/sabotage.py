"""Start a daemon with one of its safeties taken out: a chaos run against it must find a broken promise.

A judge that never calls anything broken proves nothing. Run as
`python -m tests.support.chaos.sabotage DEED … dfs master --name m1`; what stands between the deeds
and `dfs` is left out.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import os
import threading
import time
from collections import deque
from collections.abc import Callable
from typing import Any
from unittest import mock

from dfs.chunk.tails.open_tail import OpenTail
from dfs.client.read import local_replicas as local_reads
from dfs.client.read import requests as read_requests
from dfs.clock import Deadline
from dfs.errors import DfsError
from dfs.master.proposals import ReadIndexQueue
from dfs.master.raft_state import MasterState
from dfs.master.service import MasterService
from dfs.master.state.views import ExtentsView
from dfs.net.aio_server import DirectFuture, RequestContext
from dfs.net.messages import Locate, Message
from dfs.raft import journal
from tests.support.chaos.wrapping import run_dfs, words_before, wrapped

SMALL_PAGES = "small_pages"
PAGE_PAUSE_S = 0.05  # between two pages of a file, so that somebody surely writes it anew meanwhile
LATE_S = 1.0  # how long a lying disk holds back what it called durable


def _fsync_gate() -> contextlib.AbstractContextManager[Any]:
    """Acknowledge journal records before they are on disk: they are written a second later."""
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
        if offset == 0:  # the head of a segment: without it a master would notice at once
            write(fd, data, offset)
            return
        waiting.append((time.monotonic() + LATE_S, os.dup(fd), bytes(data), offset))  # its segment may be closed

    threading.Thread(target=write_later, daemon=True).start()
    return mock.patch.object(journal, "write_all", pretend)


def _read_barrier() -> contextlib.AbstractContextManager[Any]:
    """Answer reads of names and places from the local state, whoever leads."""
    wait = ReadIndexQueue.wait

    def answer(
        self: ReadIndexQueue, message: Message, read: Callable[[Any], Message], deadline: Deadline
    ) -> DirectFuture:
        if not hasattr(message, "stale_ms"):
            return wait(self, message, read, deadline)
        known = DirectFuture()
        try:
            known.give(read(message))
        except DfsError as error:
            known.fail(error)
        return known

    return mock.patch.multiple(ReadIndexQueue, wait=answer, short_way=lambda *_: lambda *_: False)


def _session_dedupe() -> contextlib.AbstractContextManager[Any]:
    """Apply a resent call again."""
    return mock.patch.object(MasterState, "_apply_once", lambda self, *call: self._run(*call))


def _block_checksums() -> contextlib.AbstractContextManager[Any]:
    """Believe any bytes that a chunk server sends; for clients."""
    stack = contextlib.ExitStack()
    for module, name in (
        (read_requests, "first_bad_block"),
        (read_requests, "first_bad_cut"),
        (local_reads, "first_bad_block"),
    ):
        stack.enter_context(mock.patch.object(module, name, return_value=None))
    return stack


def _sealing_fence() -> contextlib.AbstractContextManager[Any]:
    """Tell a master how long a tail is, and go on appending to it."""
    return mock.patch.multiple(OpenTail, fence=lambda self: self.durable, end=lambda _self: None)


def _version_pin() -> contextlib.AbstractContextManager[Any]:
    """Locate the next page of a file whatever version of it the reader began with, and not too soon."""
    extents, handle = MasterState.extents, MasterService.handle

    def unpinned(self: MasterState, path: str, first_extent: int, count: int, _version: int) -> ExtentsView:
        return extents(self, path, first_extent, count, 0)

    async def locate_late(self: MasterService, message: Message, context: RequestContext) -> Message:
        if isinstance(message, Locate) and message.first_extent:
            await asyncio.sleep(PAGE_PAUSE_S)
        return await handle(self, message, context)

    stack = contextlib.ExitStack()
    stack.enter_context(mock.patch.object(MasterState, "extents", unpinned))
    stack.enter_context(mock.patch.object(MasterService, "handle", locate_late))
    return stack


def _small_pages() -> contextlib.AbstractContextManager[Any]:
    """No safety: tell readers one extent at a time, so that files of a test have many pages."""
    extents = MasterState.extents

    def only_one(self: MasterState, path: str, first_extent: int, _count: int, version: int) -> ExtentsView:
        return extents(self, path, first_extent, 1, version)

    return mock.patch.object(MasterState, "extents", only_one)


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
_DEEDS = {**_SAFETIES, SMALL_PAGES: _small_pages}


def without(deed: str) -> contextlib.AbstractContextManager[Any]:
    """Do without a safety in this process, of a daemon or of the clients, as long as the `with` block lasts."""
    return _DEEDS[deed]()


def launcher(*deeds: str) -> tuple[str, ...]:
    """Return the words before a daemon's command that do this to it."""
    return wrapped("tests.support.chaos.sabotage", *deeds) if deeds else ()


def main() -> None:
    """Run `dfs` without what the words before it name."""
    with contextlib.ExitStack() as stack:
        for deed in itertools.takewhile(_DEEDS.__contains__, words_before()):
            stack.enter_context(without(deed))
        run_dfs()


if __name__ == "__main__":
    main()
