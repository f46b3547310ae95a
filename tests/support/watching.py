"""A local copy of a directory that only the events of a watch keep up to date."""

import contextlib
import stat
import threading
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from typing import NamedTuple

from dfs import paths
from dfs.client import DfsClient, Kind, WatchEvent
from dfs.errors import DeadlineExceeded, DfsError, InvalidArgument
from dfs.rules.upload_names import UPLOADS
from dfs.testing.cluster import wait_until

WAIT_S = 60.0


class Copied(NamedTuple):
    size: int
    mtime_ms: int
    content: bytes | None  # None if it is no regular file, or could not be read as the event describes it


class LocalCopy:
    """Applies events in order, and fails at one that a local file system would refuse."""

    def __init__(self, client: DfsClient, root: str) -> None:
        self._client, self._root = client, root
        self.files: dict[str, Copied] = {}
        self.events: list[tuple[str, str]] = []
        self.outages: list[DfsError] = []
        self.is_consuming = threading.Event()  # cleared for a slow consumer
        self.is_consuming.set()
        self.job: Future[None] = Future()

    def consume(self, events: Iterator[WatchEvent]) -> None:
        with contextlib.suppress(InvalidArgument):  # the client was closed
            for event in events:
                self._apply(event)
                self.events.append((event.kind, event.path))
                self.is_consuming.wait()

    def _apply(self, event: WatchEvent) -> None:
        if event.kind == "removed":
            del self.files[event.path]
            return
        obstacles = [path for path in self.files if path != event.path and paths.overlap(path, event.path)]
        assert not obstacles, f"{event} conflicts with {obstacles}"
        self.files[event.path] = Copied(event.size, event.mtime_ms, self._read(event))

    def _read(self, event: WatchEvent) -> bytes | None:
        with contextlib.suppress(DfsError):
            if stat.S_ISREG(self._client.lstat(event.path).mode):
                status, content = self._client.read_file(event.path)
                if (status.size, status.mtime_ms) == (event.size, event.mtime_ms):
                    return content
        return None

    def differences(self, admin: DfsClient) -> list[str]:
        copied, found = dict(self.files), []
        for path, listed in admin.walk(self._root):
            if listed.kind is Kind.DIRECTORY or UPLOADS in path.split("/"):
                continue
            status, own = listed if listed.link else admin.stat(path), copied.pop(path, None)
            if own is None or (own.size, own.mtime_ms) != (status.size, status.mtime_ms):
                found.append(f"{path!r} is {status.size, status.mtime_ms}, but was reported as {own and own[:2]}")
            elif own.content is not None and own.content != admin.read_file(path)[1]:
                found.append(f"{path!r} has other content")
        return found + [f"{path!r} was not reported as removed" for path in copied]

    def wait_equal(self, admin: DfsClient, wait_s: float = WAIT_S) -> None:
        with contextlib.suppress(DeadlineExceeded):
            wait_until(lambda: self.job.done() or not self.differences(admin), wait_s, "the copy is equal")
        assert not self.job.done(), f"the watch has ended with {self.job.exception()!r}"
        assert not (differences := self.differences(admin)), differences

    def wait_for(self, kind: str, path: str) -> None:
        wait_until(lambda: (kind, path) in self.events, WAIT_S, f"{path!r} is reported as {kind}")


@contextlib.contextmanager
def copying(client: DfsClient, root: str) -> Iterator[LocalCopy]:
    """Keep a copy during the block, and then close `client`, which ends the watch."""
    copy = LocalCopy(client, root)
    with ThreadPoolExecutor(1) as pool, client:
        copy.job = pool.submit(copy.consume, client.watch(root, initial=True, on_outage=copy.outages.append))
        try:
            yield copy
        finally:
            copy.is_consuming.set()
