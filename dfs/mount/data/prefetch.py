"""With `nocto`, prefetches the statuses, locations and data of the files of a directory that is read in name order.

Two calls fetch a *window*: the statuses and locations of the next files, with their inline data. Small files that share
a chunk are read together when a program reads the first of them. A prefetched file is used for one open.

A prefetched status is as valid as any cached one: until this mount or the change feed invalidates it. Locations and
data belong to a revision, which is immutable. After any error, files are opened and read one at a time.
"""

import contextlib
import stat
import threading
import time
from collections import OrderedDict
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from dfs import paths
from dfs.client.parallel import Cancellation
from dfs.client.plan import located_in
from dfs.client.read.open_file import DfsFile
from dfs.client.unpacking import Run, UnpackItem, is_packable, plan_runs, read_run
from dfs.errors import DfsError
from dfs.mount.cache.nodes import Node, Nodes
from dfs.mount.remote.client import MountClient
from dfs.mount.status import is_growing, revision_of
from dfs.net import messages as m
from dfs.net.parts import FileStatus, LocatedExtent, LocatedFile
from dfs.rules.checksum import crc32c
from dfs.runtime.log import get_logger

AGE_MAX_S: Final = 5.0  # of a window
DIRECTORIES_MAX: Final = 16  # with a window; the least recently used one is dropped first
WINDOW_MIN: Final = 32  # directory entries; each further window of a directory is twice as large
WINDOW_MAX: Final = 256
SKIPPED_MAX: Final = 8  # entries that a program may skip between two files and still count as reading in order
SHARED_SIZE_MAX: Final = 256 * 1024  # a larger file is read alone
WINDOW_DATA_SIZE_MAX: Final = 4 * 1024 * 1024  # bytes of the files that are read together, per window

log = get_logger(__name__)


@dataclass(slots=True, eq=False)
class _File:
    """A prefetched file. `run` is the read that also covers its neighbors, until it has been tried."""

    status: FileStatus
    located: LocatedFile
    reply: m.LocateManyReply
    asked_s: float
    changes: int  # of its directory at that time
    run: Run | None = None
    data: bytes = b""


@dataclass(slots=True, eq=False)
class _Directory:
    """The access pattern in a directory, and its window."""

    last_name: str = ""  # of the last file that was wanted
    in_order: int = 0  # how many files in a row had ascending names
    in_order_min: int = 1  # doubles after each window that was not wanted, so that random access wastes few calls
    window: int = WINDOW_MIN
    window_end: str = ""  # the last name that the window covers; a miss before it starts no new one
    files: dict[str, _File] = field(default_factory=dict)  # by name


class Prefetcher:
    """Thread-safe. A race between threads can only waste a prefetch."""

    def __init__(self, client: MountClient, nodes: Nodes) -> None:
        self._client, self._nodes = client, nodes
        self._lock = threading.Lock()  # guards the order of `_directories`
        self._directories: OrderedDict[Node, _Directory] = OrderedDict()

    def status(self, node: Node) -> FileStatus | None:
        """Return the prefetched status of a file that is being opened, if any, and cache it."""
        if (file := self._find(node, may_fetch=True)) is None:
            return None
        self._nodes.cache(node, file.status, file.asked_s)
        return file.status

    def reader(self, node: Node, *, may_wait: bool) -> DfsFile | None:
        """Return a reader of the prefetched revision of a file, if any. Unless `may_wait`, send no request, and return
        a reader only if the data is in memory."""
        if (file := self._find(node, may_fetch=may_wait)) is None:
            return None
        if may_wait and (run := file.run) is not None:
            self._read_run(node, file.reply, run)
        extents = _extents(file)
        if not may_wait and not all(extent.content for extent in extents):
            return None
        located = located_in(m.LocateReply(file.status, 0, extents, file.reply.servers, False))
        return self._client.core.download.assume(node.path, file.status, located)

    def discard(self, node: Node) -> None:
        """Drop what was prefetched for a file that is no longer open."""
        if (directory := self._directory_of(node)) is not None:
            directory.files.pop(node.name, None)

    def _directory_of(self, node: Node) -> _Directory | None:
        return None if node.parent is None else self._directories.get(node.parent)

    def _find(self, node: Node, *, may_fetch: bool) -> _File | None:
        file = self._valid(node)
        if may_fetch and (parent := node.parent) is not None:
            directory = self._use(parent)
            previous, directory.last_name = directory.last_name, node.name
            if not previous or node.name < previous:
                directory.in_order, directory.window_end = 0, ""
            elif node.name > previous:
                directory.in_order += 1
                if file is None and directory.in_order >= directory.in_order_min and node.name > directory.window_end:
                    self._fetch(parent, directory, previous, node.name)
                    file = self._valid(node)
        return file

    def _use(self, parent: Node) -> _Directory:
        with self._lock:
            if (directory := self._directories.get(parent)) is None:
                directory = self._directories[parent] = _Directory()
                if len(self._directories) > DIRECTORIES_MAX:
                    self._directories.popitem(last=False)
            self._directories.move_to_end(parent)
            return directory

    def _valid(self, node: Node) -> _File | None:
        """Return the prefetched file of a node, unless it may have changed since."""
        parent, directory = node.parent, self._directory_of(node)
        file = None if directory is None else directory.files.get(node.name)
        if file is None or parent is None or file.status.inode != node.inode or file.changes != parent.changes:
            return None
        asked_s, freshness = file.asked_s, self._nodes.freshness
        if not (freshness.is_latest(asked_s, node) and freshness.is_listed_current(asked_s, node.inode)):
            return None
        if time.monotonic() - asked_s > AGE_MAX_S:
            self._use(parent).window_end = ""
            return None
        return file if freshness.is_current(asked_s) else None

    def _fetch(self, parent: Node, directory: _Directory, previous: str, name: str) -> None:
        """Replace the window of a directory by one that starts at `name`, if that follows `previous` closely."""
        path, asked_s, changes = parent.cached_path(), time.monotonic(), parent.changes
        if not path:
            return
        files: dict[str, _File] = {}
        is_cut = False
        try:
            page = self._client.core.ask(m.ListDirectory(parent.path, previous, directory.window), m.ListDirectoryReply)
            if any(status.path == name for status in page.entries[: SKIPPED_MAX + 1]):
                self._nodes.watch_listed(page.entries, asked_s)
                files = self._locate(path, [one for one in page.entries if one.path >= name], asked_s, changes)
                is_cut = any(file.reply.has_more for file in files.values())  # by the limit on inline data
                directory.window_end = max(files) if is_cut else page.entries[-1].path
        except DfsError as error:
            log.debug("mount_prefetch_failed", path=path, reason=error.message)
        if files:
            directory.window = max(WINDOW_MIN, len(files)) if is_cut else min(2 * directory.window, WINDOW_MAX)
        else:
            directory.window, directory.in_order, directory.in_order_min = WINDOW_MIN, 0, 2 * directory.in_order_min
        directory.files = files

    def _locate(self, path: str, entries: list[FileStatus], asked_s: float, changes: int) -> dict[str, _File]:
        """Locate the listed files of the directory `path`. An empty file is left out, because it may become a log."""
        wanted = {
            paths.join(path, status.path): status
            for status in entries
            if stat.S_ISREG(status.mode) and status.size and not is_growing(status)
        }
        if not wanted:
            return {}
        reply = self._client.core.ask(m.LocateFiles(tuple(wanted)), m.LocateManyReply)
        files, shared, room = {}, [], WINDOW_DATA_SIZE_MAX
        for located in reply.files:
            status = wanted[located.path]
            if located.is_partial or (located.inode, located.version, located.size) != (
                status.inode,
                *revision_of(status),
            ):
                continue  # `path` is outdated, or the file has changed between the two calls
            files[status.path] = _File(replace(status, path=located.path), located, reply, asked_s, changes)
            if is_packable(located) and located.size <= min(SHARED_SIZE_MAX, room):
                room -= located.size
                shared.append(UnpackItem(located, located.path, Path(status.path)))
        for run in plan_runs(shared, [chunk.length for chunk in reply.chunks]):
            for item in run.items if len(run.items) > 1 and not reply.chunks[run.chunk].content else ():
                files[item.target.name].run = run
        return files

    def _read_run(self, node: Node, reply: m.LocateManyReply, run: Run) -> None:
        """Read the files of a run into memory. It is tried once, because a neighbor's data may be damaged."""
        directory = self._directory_of(node)
        found = [None if directory is None else directory.files.get(item.target.name) for item in run.items]
        files = [file for file in found if file is not None and file.run is run]
        for file in files:
            file.run = None
        with contextlib.suppress(DfsError):
            data = read_run(self._client.core.reader, reply, run, Cancellation())
            for file in files:
                start = file.located.extents[0].offset - run.start
                file.data = bytes(data[start : start + file.located.size])


def _extents(file: _File) -> tuple[LocatedExtent, ...]:
    """Return the extents of a file. Data that is in memory takes the form of an inline chunk."""
    found = []
    for extent in file.located.extents:
        chunk = file.reply.chunks[extent.chunk]
        if data := file.data:
            return (LocatedExtent(chunk.handle, 0, len(data), len(data), crc32c(data), b"", (), data),)
        place = chunk.handle, extent.offset, extent.length
        sources = chunk.replicas, chunk.content, chunk.decoders
        found.append(LocatedExtent(*place, chunk.length, chunk.crc, chunk.token, *sources))
    return tuple(found)
