"""Find the extents that answer a `Locate`, in the current revision of a file or in one that is retained for readers.

A reader of a long file fetches its extents in several requests, and the file may change in between. Extent pages are
immutable, so a master retains such a revision by keeping its root page. It also remembers the chunks that leave the
chunk map meanwhile: their replicas remain until garbage collection deletes them. This is soft state. It needs no log
entry and delays no deletion, and a new leader does not have it (docs/internals/extents.md).
"""

from collections import OrderedDict
from typing import Final, NamedTuple

from msgspec.structs import replace

from dfs.errors import Conflict, InvalidArgument, IsADirectory, NotADirectory, NotFound
from dfs.master.raft_state import MasterState
from dfs.master.state.content import extent_tree, extents
from dfs.master.state.content.extent_tree import PAGE_MAX, Page
from dfs.master.state.queries.files import extent_window, regular_file
from dfs.master.state.queries.statuses import status_of
from dfs.master.state.views import ChunkView, ExtentsView
from dfs.net import messages as m
from dfs.net.parts import FileStatus
from dfs.paths import shown
from dfs.rules.ids import ChunkHandle, allocated_ms
from dfs.runtime.clock import Clock

RETAIN_S: Final = 3600.0  # after the last request for a revision, and after the release of a chunk
REVISIONS_MAX: Final = 4096  # the least recently used revision is dropped first
RENEWABLE_MAX: Final = 16_384  # revisions of at most PAGE_MAX extents that are retained only to renew a key's tokens
EXTENTS_MAX: Final = 10_000_000  # in all retained revisions but the newest; 400 MB if no file shares their pages
RELEASED_SIZE_MAX: Final = 64 * 1024 * 1024  # bytes of memory for released chunks, including inline data
_RELEASED_ENTRY_SIZE: Final = 400


class _Retained(NamedTuple):
    status: FileStatus
    root: Page
    until_s: float


class _Released(NamedTuple):
    chunk: ChunkView
    content: bytes
    until_s: float


class RetainedExtents:
    """The extents of the current and the retained revisions of files, as one master knows them."""

    def __init__(self, state: MasterState, clock: Clock) -> None:
        self._state, self._clock = state, clock
        # The key includes the path, because access to a file is granted by path.
        self._retained: OrderedDict[tuple[str, int], _Retained] = OrderedDict()
        self._renewable: OrderedDict[tuple[str, int], _Retained] = OrderedDict()  # these displace no long file
        self._extent_count = 0
        self._newest_ms = 0  # no retained revision has a chunk that was allocated later
        self._released: OrderedDict[ChunkHandle, _Released] = OrderedDict()
        self._released_size = 0

    def find(self, message: m.Locate) -> ExtentsView:
        """Return the extents that a request asks for; raise `Conflict` if its revision is no longer available."""
        if message.offset < 0:
            return self._by_index(message)
        if message.length < 0 or message.count < 0:
            raise InvalidArgument(f"length and count must not be negative, got {message.length} and {message.count}")
        if self._retained or self._renewable:
            self._trim()
        try:
            file = regular_file(self._state.parts, message.path)
            if message.version and not self._state.parts.tails.is_prefix(file, message.version):
                raise _changed(message, file.version)
        except Conflict, NotFound, NotADirectory, IsADirectory:
            key = message.path, message.version
            known = (self._retained.get(key) or self._renewable.get(key)) if message.takes_retained else None
            if known is None:
                raise
            self._retain(message, known.status, known.root)
            return self._readable(message, _window(message, known.status, known.root))
        root = self._state.parts.chunks.pages.root(file.extents, file.size)
        found = _window(message, status_of(message.path, file), root)
        if message.retain and _may_ask_again(message, found):
            self._newest_ms = self._state.clock_ms
            self._retain(message, found.status, root)
        return found

    def _by_index(self, message: m.Locate) -> ExtentsView:
        """Answer a client that pages by extent index, as those of 0.7.0 do for some operations.

        Compaction changes the indexes within a revision, so such a client gets the layout revision as `version`.
        """
        state, revision = self._state, message.version
        file = regular_file(state.parts, message.path)
        layout_revision = extents.layout_revision(file.extents)
        if 0 < revision < layout_revision:
            raise _changed(message, max(file.version, layout_revision))
        expected = 0 if revision == layout_revision else revision
        found = extent_window(state.parts, message.path, message.first_extent, m.LOCATE_EXTENTS_MAX, expected)
        if layout_revision > file.version:
            return found._replace(status=replace(found.status, version=layout_revision))
        return found

    def _readable(self, message: m.Locate, found: ExtentsView) -> ExtentsView:
        """Cut a window of a retained revision short before the first chunk that has been deleted."""
        for number, extent in enumerate(found.extents):
            if extent.handle != extents.HOLE and self.chunk(extent.handle) is None:
                if not number:
                    raise Conflict(
                        f"{shown(message.path)} changed, and the data of version {message.version} at offset "
                        f"{message.offset} has been deleted; read it again from the start"
                    )
                return found._replace(extents=found.extents[:number], has_more=True)
        return found

    def chunk(self, handle: ChunkHandle) -> ChunkView | None:
        """Return a chunk of the chunk map, or a released chunk that can still be read."""
        chunk = self._state.parts.chunks.view(handle)
        if chunk is not None or (released := self._released.get(handle)) is None:
            return chunk
        servers = self._state.parts.chunks.garbage_servers(handle)
        return released.chunk._replace(servers=servers) if servers or released.content else None

    def inline_content(self, handle: ChunkHandle) -> bytes:
        """Return the data of a chunk for which `chunk` reports `is_inline`."""
        released = self._released.get(handle)
        return self._state.parts.chunks.inline.get(handle) if released is None else released.content

    def _retain(self, message: m.Locate, status: FileStatus, root: Page) -> None:
        key = message.path, message.version or status.version
        entry = _Retained(status, root, self._clock.monotonic() + RETAIN_S)
        self._renewable.pop(key, None)
        if message.takes_retained and not message.version and root.count <= PAGE_MAX:  # see `KeyTokens.admit`
            self._renewable[key] = entry
        else:
            if (known := self._retained.pop(key, None)) is not None:
                self._extent_count -= known.root.count
            self._retained[key] = entry
            self._extent_count += root.count
        self._state.parts.chunks.on_release = self._remember
        self._trim()

    def _remember(self, handle: ChunkHandle) -> None:
        """Keep what a reader needs to know about a chunk that is about to leave the chunk map."""
        if allocated_ms(handle) <= self._newest_ms and (chunk := self._state.parts.chunks.view(handle)) is not None:
            content = self._state.parts.chunks.inline.get(handle) if chunk.is_inline else b""
            self._released[handle] = _Released(chunk, content, self._clock.monotonic() + RETAIN_S)
            self._released_size += _RELEASED_ENTRY_SIZE + len(content)
            self._trim()

    def _trim(self) -> None:
        """Enforce the limits on time and size."""
        now_s, retained, released = self._clock.monotonic(), self._retained, self._released
        while retained:
            is_large = len(retained) > REVISIONS_MAX or (self._extent_count > EXTENTS_MAX and len(retained) > 1)
            if not is_large and next(iter(retained.values())).until_s > now_s:
                break
            self._extent_count -= retained.popitem(last=False)[1].root.count
        renewable = self._renewable
        while renewable and (len(renewable) > RENEWABLE_MAX or next(iter(renewable.values())).until_s <= now_s):
            renewable.popitem(last=False)
        if not retained and not renewable:
            self._state.parts.chunks.on_release, self._released_size = None, 0
            released.clear()
        while released and (self._released_size > RELEASED_SIZE_MAX or next(iter(released.values())).until_s <= now_s):
            self._released_size -= _RELEASED_ENTRY_SIZE + len(released.popitem(last=False)[1].content)


def _window(message: m.Locate, status: FileStatus, root: Page) -> ExtentsView:
    first = extent_tree.position_of(root, message.offset) if message.offset else 0
    count = max(1, message.count)
    if message.length:
        count = max(count, extent_tree.position_of(root, message.offset + message.length - 1) + 1 - first)
    offset, found = extent_tree.window(root, first, min(count, m.LOCATE_EXTENTS_MAX))
    return ExtentsView(status, offset, found, first + len(found) < root.count, first)


def _may_ask_again(message: m.Locate, found: ExtentsView) -> bool:
    """Whether the reader may need another reply. A long one can be cut short by its inline data."""
    if message.takes_retained or len(found.extents) > PAGE_MAX:
        return True
    end = found.first_offset + sum([extent.length for extent in found.extents])
    return found.has_more and end < message.offset + message.length


def _changed(message: m.Locate, found: int) -> Conflict:
    return Conflict(
        f"{shown(message.path)} changed: expected version {message.version}, found {found}; "
        "read it again from the start"
    )
