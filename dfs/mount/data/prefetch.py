"""Prefetches the statuses, locations and data of the files of a directory that is read in name order.

It needs the mount option `nocto`, with which an open may use a cached status instead of asking the masters.

Two calls fetch a *window*: the statuses and locations of the next files, with their inline data. Small files that share
a chunk form a *run*, which is read as a whole when a program reads the first of them. A prefetched file is used for one
open.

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
    """A prefetched file."""

    status: FileStatus
    located: LocatedFile  # its entry in `reply`
    reply: m.LocateManyReply  # that located its window
    asked_s: float  # when its window was requested
    changes: int  # how often the entries of its directory had changed by then (`Node.changes`)
    run: Run | None = None  # the read that also covers its neighbors, until it has been tried
    data: bytes = b""  # its content, once the run has been read


@dataclass(slots=True, eq=False)
class _Directory:
    """The access pattern in a directory, and its window."""

    last_name: str = ""  # of the last file that was wanted
    in_order_count: int = 0  # how many files in a row had ascending names
    in_order_min: int = 1  # how many it takes to fetch a window
    window_size: int = WINDOW_MIN  # the number of entries in the next window
    window_end: str = ""  # the last name that the window covers; a miss before it starts no new one
    files: dict[str, _File] = field(default_factory=dict)  # of the window, by name


class Prefetcher:
    """The windows of the directories that were read last. Thread-safe: a race can only waste a prefetch."""

    def __init__(self, client: MountClient, nodes: Nodes) -> None:
        self._client = client
        self._nodes = nodes
        self._lock = threading.Lock()  # guards the order of `_directories`
        self._directories: OrderedDict[Node, _Directory] = OrderedDict()

    def status(self, node: Node) -> FileStatus | None:
        """Return the prefetched status of a file that is being opened, if any, and cache it."""
        file = self._find(node, may_fetch=True)
        if file is None:
            return None
        self._nodes.cache(node, file.status, file.asked_s)
        return file.status

    def reader(self, node: Node, *, may_wait: bool) -> DfsFile | None:
        """Return a reader of the prefetched revision of a file, if any.

        Unless `may_wait`, send no request, and return a reader only if the data is in memory.
        """
        file = self._find(node, may_fetch=may_wait)
        if file is None:
            return None
        run = file.run  # another thread may reset the field
        if may_wait and run is not None:
            self._read_run(node, file.reply, run)
        extents = _extents(file)
        if not may_wait and not all(extent.content for extent in extents):
            return None
        reply = m.LocateReply(file.status, first_offset=0, extents=extents, servers=file.reply.servers, has_more=False)
        return self._client.core.download.assume(node.path, file.status, located_in(reply))

    def discard(self, node: Node) -> None:
        """Drop what was prefetched for a file that is no longer open."""
        if (directory := self._directory_of(node)) is not None:
            directory.files.pop(node.name, None)

    def _directory_of(self, node: Node) -> _Directory | None:
        return None if node.parent is None else self._directories.get(node.parent)

    def _find(self, node: Node, *, may_fetch: bool) -> _File | None:
        """Return the prefetched file of a node. With `may_fetch`, record the access, and fetch a window if due."""
        file = self._current_file(node)
        parent = node.parent
        if not may_fetch or parent is None:
            return file
        directory = self._use_directory(parent)
        previous_name = directory.last_name
        directory.last_name = node.name
        if not previous_name or node.name < previous_name:  # a new sequence starts
            directory.in_order_count = 0
            directory.window_end = ""
        elif node.name > previous_name:
            directory.in_order_count += 1
            is_read_in_order = directory.in_order_count >= directory.in_order_min
            if file is None and is_read_in_order and node.name > directory.window_end:
                self._fetch_window(parent, directory, previous_name, node.name)
                file = self._current_file(node)
        return file

    def _use_directory(self, parent: Node) -> _Directory:
        """Return the state of a directory, which may be new, and make it the most recently used one."""
        with self._lock:
            directory = self._directories.get(parent)
            if directory is None:
                directory = _Directory()
                self._directories[parent] = directory
                if len(self._directories) > DIRECTORIES_MAX:
                    self._directories.popitem(last=False)
            self._directories.move_to_end(parent)
            return directory

    def _current_file(self, node: Node) -> _File | None:
        """Return the prefetched file of a node, unless it may have changed since."""
        parent = node.parent
        directory = self._directory_of(node)
        if parent is None or directory is None:
            return None
        file = directory.files.get(node.name)
        if file is None or file.status.inode != node.inode or file.changes != parent.changes:
            return None
        asked_s = file.asked_s
        freshness = self._nodes.freshness
        if not (freshness.is_latest(asked_s, node) and freshness.is_listed_current(asked_s, node.inode)):
            return None  # a change of the file was reported since, or may have been missed
        if time.monotonic() - asked_s > AGE_MAX_S:
            self._use_directory(parent).window_end = ""  # so that this miss can start a new window
            return None
        return file if freshness.is_current(asked_s) else None  # while the change feed is down, it expires sooner

    def _fetch_window(self, parent: Node, directory: _Directory, previous_name: str, name: str) -> None:
        """Replace the window of a directory by one that starts at `name`, if that follows `previous_name` closely."""
        path = parent.cached_path()
        asked_s = time.monotonic()
        changes = parent.changes
        if not path:
            return
        files: dict[str, _File] = {}
        is_cut_short = False  # the reply has omitted files, because it limits its inline data
        try:
            request = m.ListDirectory(parent.path, after=previous_name, limit=directory.window_size)
            entries = self._client.core.ask(request, m.ListDirectoryReply).entries  # each `path` is only a name
            if any(entry.path == name for entry in entries[: SKIPPED_MAX + 1]):
                self._nodes.watch_listed(entries, asked_s)  # so that the change feed reports them
                files = self._locate(path, [entry for entry in entries if entry.path >= name], asked_s, changes)
                is_cut_short = any(file.reply.has_more for file in files.values())
                directory.window_end = max(files) if is_cut_short else entries[-1].path
        except DfsError as error:
            log.debug("mount_prefetch_failed", path=path, reason=error.message)
        if not files:  # require a longer sequence next time, so that random access wastes few calls
            directory.window_size = WINDOW_MIN
            directory.in_order_count = 0
            directory.in_order_min *= 2
        elif is_cut_short:
            directory.window_size = max(WINDOW_MIN, len(files))
        else:
            directory.window_size = min(2 * directory.window_size, WINDOW_MAX)
        directory.files = files

    def _locate(self, path: str, entries: list[FileStatus], asked_s: float, changes: int) -> dict[str, _File]:
        """Locate the listed files of the directory `path`, and return them by name.

        An empty file is left out, because it may become a log.
        """
        listed = {
            paths.join(path, entry.path): entry
            for entry in entries
            if stat.S_ISREG(entry.mode) and entry.size and not is_growing(entry)
        }
        if not listed:
            return {}
        reply = self._client.core.ask(m.LocateFiles(tuple(listed)), m.LocateManyReply)
        files: dict[str, _File] = {}
        for located in reply.files:
            entry = listed[located.path]
            is_same_revision = located.inode == entry.inode and (located.version, located.size) == revision_of(entry)
            if located.is_partial or not is_same_revision:
                continue  # `path` is outdated, or the file has changed between the two calls
            status = replace(entry, path=located.path)
            files[entry.path] = _File(status=status, located=located, reply=reply, asked_s=asked_s, changes=changes)
        _assign_runs(files, reply)
        return files

    def _read_run(self, node: Node, reply: m.LocateManyReply, run: Run) -> None:
        """Read the files of a run into memory. Try only once, so that one damaged file does not delay the others."""
        directory = self._directory_of(node)
        window = {} if directory is None else directory.files
        candidates = [window.get(item.target.name) for item in run.items]
        files = [file for file in candidates if file is not None and file.run is run]
        for file in files:
            file.run = None
        with contextlib.suppress(DfsError):
            data = read_run(self._client.core.reader, reply, run, Cancellation())
            for file in files:
                start = file.located.extents[0].offset - run.start
                file.data = bytes(data[start : start + file.located.size])


def _assign_runs(files: dict[str, _File], reply: m.LocateManyReply) -> None:
    """Give the small files of a window that share a chunk the run that reads them together."""
    small_files: list[UnpackItem] = []
    room = WINDOW_DATA_SIZE_MAX
    for name, file in files.items():
        located = file.located
        if is_packable(located) and located.size <= min(SHARED_SIZE_MAX, room):
            room -= located.size
            small_files.append(UnpackItem(located, located.path, Path(name)))
    for run in plan_runs(small_files, [chunk.length for chunk in reply.chunks]):
        if len(run.items) > 1 and not reply.chunks[run.chunk].content:  # inline data needs no read
            for item in run.items:
                files[item.target.name].run = run


def _extents(file: _File) -> tuple[LocatedExtent, ...]:
    """Return the extents of a file. Data that is in memory takes the form of an inline chunk."""
    if data := file.data:
        chunk = file.reply.chunks[file.located.extents[0].chunk]
        inline = LocatedExtent(
            handle=chunk.handle,
            chunk_offset=0,
            length=len(data),
            chunk_length=len(data),
            chunk_crc=crc32c(data),
            token=b"",
            replicas=(),
            content=data,
        )
        return (inline,)
    extents = []
    for extent in file.located.extents:
        chunk = file.reply.chunks[extent.chunk]
        located = LocatedExtent(
            handle=chunk.handle,
            chunk_offset=extent.offset,
            length=extent.length,
            chunk_length=chunk.length,
            chunk_crc=chunk.crc,
            token=chunk.token,
            replicas=chunk.replicas,
            content=chunk.content,
            decoders=chunk.decoders,
        )
        extents.append(located)
    return tuple(extents)
