"""Handlers for OPENDIR, READDIR, READDIRPLUS and RELEASEDIR."""

from __future__ import annotations

import contextlib
import errno
import itertools
import stat
import threading
import time
from bisect import bisect_right
from typing import Final

from dfs import errors, paths
from dfs.mount import protocol as k
from dfs.mount.client import MountClient
from dfs.mount.handover.records import Record
from dfs.mount.handover.state import HandleNote, HandoverState
from dfs.mount.names import TRACKED_VALID_S, Handler, Names, os_error
from dfs.mount.nodes import Listing, Node, Nodes
from dfs.mount.status import is_growing
from dfs.net.parts import FileStatus

LISTED_S: Final = TRACKED_VALID_S - 10.0  # how long the kernel caches a listing; its attributes must outlast it


class _OpenDirectory:
    """A directory that is read page by page. An offset is an entry's index, which concurrent changes do not shift."""

    def __init__(self, node: Node, request: int) -> None:
        self.node = node
        self.request = request  # the OPENDIR
        self.slot: int | None = None  # of its record in the handover state
        self.lock = threading.Lock()
        self.firsts = [0]  # for each known page, the index of its first entry
        self.afters = [""]  # and the name that precedes it
        self.number = -1  # of the current page
        self.entries: tuple[FileStatus, ...] = ()  # empty after a handover
        self.names: tuple[str, ...] = ()
        self.asked_s, self.changes = 0.0, 0  # when the page was requested, and `node.changes` at that time


class OpenDirectories:
    """Thread-safe. Each handler returns the body of its reply, or raises."""

    def __init__(self, client: MountClient, nodes: Nodes, names: Names, handover: HandoverState) -> None:
        self._client, self._nodes, self._names, self._handover = client, nodes, names, handover
        self._directories: dict[int, _OpenDirectory] = {}
        self.handlers: dict[type[k.Body], Handler] = {
            k.OpenDirectory: self._open,
            k.ReadDirectory: self._read,
            k.ReleaseDirectory: self._release,
        }

    def restore(self, node: Node, record: Record, note: HandleNote) -> None:
        """Continue with a handle of the previous daemon."""
        directory = self._directories[record.key] = _OpenDirectory(node, record.extra)
        directory.slot = record.slot
        if note.pages:
            directory.firsts = [first for first, _ in note.pages]
            directory.afters = [after for _, after in note.pages]
            directory.number, directory.names = note.number, note.names

    def nodes(self) -> list[Node]:
        """Return the open directories."""
        return [directory.node for directory in tuple(self._directories.values())]

    def _open(self, header: k.Header, _body: k.Body) -> tuple[bytes, ...]:
        handle, node, now_s = self._handover.new_handle(), self._nodes[header.node], time.monotonic()
        directory = self._directories[handle] = _OpenDirectory(node, header.unique)
        directory.slot = self._handover.save_handle(handle, header.unique, HandleNote(node.id))
        if not self._nodes.is_tracked(now_s):
            return (k.opened(handle, 0),)
        is_kept = self._nodes.is_tracked(node.listed_s, node) and now_s - node.listed_s < LISTED_S
        node.listed_s = node.listed_s if is_kept else now_s
        return (k.opened(handle, k.OPEN_CACHE_DIRECTORY | (k.OPEN_KEEP_CACHE if is_kept else 0)),)

    def _release(self, _header: k.Header, body: k.Body) -> tuple[bytes, ...]:
        directory = self._directories.pop(body[0], None)
        if directory is not None and directory.slot is not None:
            self._handover.records.drop([directory.slot])
        return ()

    def _read(self, _header: k.Header, body: k.Body) -> tuple[bytes, ...]:
        handle, offset, size, is_plus = body
        directory = self._directories.get(handle)
        if directory is None:
            raise os_error(errno.EBADF)
        node, found, room = directory.node, [], min(size, k.ENTRIES_SIZE_MAX)
        no_entry = k.entry(0, None, 0) if is_plus else b""  # the kernel looks the name up when it is used
        with directory.lock:
            for index, (name, owner) in itertools.islice(enumerate(((b".", node), (b"..", node.parent))), offset, 2):
                inode = (owner or node).shown_inode((owner or node).inode)
                found.append(k.directory_entry(name, inode, index + 1, stat.S_IFDIR, no_entry))
                room -= len(found[-1])
            index = max(0, offset - 2)
            entries = self._entries(handle, directory, index, is_plus=is_plus)
            has_attributes = is_plus and self._is_current(directory)
            for status in entries:
                index += 1
                name = paths.encode_name(status.path)
                if room < k.entry_size(name, is_plus=is_plus):
                    break
                plus = no_entry
                if has_attributes and not (
                    is_growing(status) or self._nodes.is_outdated(status.inode, directory.asked_s)
                ):
                    with contextlib.suppress(errors.Conflict):  # it has just been released
                        plus = self._names.entry(node, status.path, status, directory.asked_s)
                found.append(k.directory_entry(name, node.shown_inode(status.inode), index + 2, status.mode, plus))
                room -= len(found[-1])
        return tuple(found)

    def _entries(self, handle: int, directory: _OpenDirectory, index: int, *, is_plus: bool) -> tuple[FileStatus, ...]:
        """Return some entries from `index` on, and none at the end. With `is_plus`, refresh an outdated page."""
        if not index:  # a rewind must show the current entries
            directory.firsts, directory.afters = [0], [""]
        number = bisect_right(directory.firsts, index) - 1
        done = index - directory.firsts[number]
        is_inherited = directory.number == number and not directory.entries  # names may have been removed since
        is_outdated = is_inherited or (is_plus and directory.number == number and not self._is_current(directory))
        if is_outdated and 0 < done < len(directory.names) + is_inherited:
            number += 1  # start a new page after the last name that was returned
            directory.firsts[number:], directory.afters[number:] = [index], [directory.names[done - 1]]
        if directory.number != number or is_inherited or not index:
            self._fetch(handle, directory, number)
        return directory.entries[index - directory.firsts[number] :]

    def _fetch(self, handle: int, directory: _OpenDirectory, number: int) -> None:
        """Fetch a page, and save the position before any of its entries is returned."""
        node, after = directory.node, directory.afters[number]
        directory.asked_s, directory.changes = time.monotonic(), node.changes
        reply = self._client.list_page(node.path, after)
        directory.number, directory.entries = number, reply.entries
        directory.names = tuple(status.path for status in reply.entries)
        if not after and not reply.has_more:
            self._nodes.cache_listing(node, Listing(reply.entries, directory.asked_s), directory.changes)
        if reply.has_more and number + 1 == len(directory.firsts):
            directory.firsts.append(directory.firsts[-1] + len(reply.entries))
            directory.afters.append(reply.entries[-1].path)
        pages = tuple(zip(directory.firsts, directory.afters, strict=True))
        note = HandleNote(node.id, pages=pages, number=number, names=directory.names)
        directory.slot = self._handover.save_handle(handle, directory.request, note, directory.slot)

    def _is_current(self, directory: _OpenDirectory) -> bool:
        return directory.node.changes == directory.changes and self._nodes.is_current(directory.asked_s)
