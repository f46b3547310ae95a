"""Handlers of the mutations that change content: put of one file or many, append, setrep, truncate, overwrite, concat.

Each handler checks everything, then changes everything; it raises a DfsError before the first change or not at all. So
does a put of many files for each of them; one that fails changed nothing, and the others go on.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from dfs.errors import (
    AlreadyExists,
    ChunkExists,
    Conflict,
    DfsError,
    InvalidArgument,
    IsADirectory,
    LimitExceeded,
    NotFound,
    Overloaded,
)
from dfs.feature_level import LEVEL_ATTRIBUTES, LEVEL_HOLES
from dfs.ids import ID_SIZE, ChunkHandle, ServerId, allocated_ms, id_text
from dfs.master.state import extents as packing
from dfs.master.state.attributes import Attributes, changed, new_file, with_replication
from dfs.master.state.chunkmap import CHUNK_LENGTH_MAX
from dfs.master.state.extents import Packable
from dfs.master.state.inline import CONTENT_SIZE_MAX, MEMORY_MAX
from dfs.master.state.namespace import Place, files_below, shown
from dfs.master.state.nodes import Directory, File, stored_size_of
from dfs.master.state.parts import SIZE_TOTAL_MAX, StateParts
from dfs.master.state.quotas import Growth
from dfs.master.state.tree_commands import (
    check_subtree,
    existing,
    modification_us,
    require_content,
    require_expected,
    stat_reply,
)
from dfs.net import messages as m
from dfs.net.parts import HOLE_NUMBER, FileFailure, NewAttributes, NewChunk, NewExtent, PackedFile

CRC_MAX = 0xFFFFFFFF
FAILURE_TEXT_MAX = 300  # characters; the reply is kept in the state until the client has it


class Content(NamedTuple):
    """New content that was checked: its extents, how many of them use each new chunk, and the lengths of the chunks."""

    extents: list[Packable]
    counts: list[int]
    lengths: dict[ChunkHandle, int]

    @property
    def size(self) -> int:
        return sum(length for _, _, length in self.extents)


def commit_file(parts: StateParts, command: m.CommitFile) -> m.StatReply:
    """Create or replace a file. What is replaced is released at once: only delete goes to the trash."""
    replication = command.replication or parts.replication
    check_replication(replication)
    mtime_us = modification_us(parts, command.mtime_ms, command.attributes)
    place = place_of_file(parts, command, command.path, command.version)
    brought = check_content(parts, command.chunks, command.extents)
    attributes = attributes_at(place, replication, command.attributes)
    _require_room_for(parts, place, brought.size * replication)
    packed = _pack(brought.extents, brought.lengths)
    file = File(0, 0, mtime_us, parts.changed_us(mtime_us), attributes, brought.size, packed)
    if len(file.extents) == ID_SIZE:
        file.size = command.chunks[0].length  # the int object that the chunk map keeps, too: 32 bytes less per file
    add_chunks(parts, command.chunks, brought, replication)
    _put(parts, place, file)
    return stat_reply(place)


def commit_many(parts: StateParts, command: m.CommitMany | m.CommitTogether) -> m.CommitManyReply:
    """Create or replace many files that share chunks. What is replaced is released at once, as by `commit_file`."""
    if len(command.files) > m.PACKED_FILES_MAX:
        raise LimitExceeded(f"a call brings {len(command.files)} files, the limit is {m.PACKED_FILES_MAX}; call again")
    replication = command.replication or parts.replication
    check_replication(replication)
    content = check_content(parts, command.chunks, [extent for file in command.files for extent in file.extents])
    _own_directories(parts, command)
    # The chunks are in use until the end of the call: a later file may replace an earlier one of the same call.
    for chunk in command.chunks:
        parts.chunks.add(chunk.handle, chunk.length, chunk.crc, chunk.servers, replication, 1, chunk.content)
    failures = []
    start = 0
    for index, packed in enumerate(command.files):
        extents = content.extents[start : start + len(packed.extents)]
        start += len(extents)
        try:
            mtime_us = modification_us(parts, packed.mtime_ms, packed.attributes)
            place = place_of_file(parts, command, packed.path, packed.version)
            goal = replication
            if place.node is not None and _is_stored_anew(parts, command, packed):
                mtime_us, goal = place.node.mtime_us, place.node.attributes.replication
            size = sum(length for _, _, length in extents)
            attributes = attributes_at(place, goal, packed.attributes)
            if not isinstance(command, m.CommitTogether):  # these were looked at together: one may shrink for another
                _require_room_for(parts, place, size * goal)
            packed_extents = _pack(extents, content.lengths)
            file = File(0, 0, mtime_us, parts.changed_us(mtime_us), attributes, size, packed_extents)
        except DfsError as error:
            failures.append(FileFailure(index, error.code, error.message[:FAILURE_TEXT_MAX]))
            continue
        for handle, _, _ in extents:
            if handle != packing.HOLE:
                parts.chunks.reference(handle, goal)
        _put(parts, place, file)
    for chunk in command.chunks:
        parts.chunks.dereference(chunk.handle, replication, parts.clock_ms)
    return m.CommitManyReply(tuple(failures))


def _is_stored_anew(parts: StateParts, command: m.CommitMany | m.CommitTogether, file: PackedFile) -> bool:
    """Whether a file only moves to another chunk (repacking): it keeps what was set since its bytes were read."""
    is_move = isinstance(command, m.CommitMany) and file.version and file.attributes is None
    return bool(is_move) and parts.level >= LEVEL_ATTRIBUTES


def _own_directories(parts: StateParts, command: m.CommitMany | m.CommitTogether) -> None:
    """Raise `Overloaded` now, before the first file, while a large directory is being copied: all come again then."""
    found: set[str] = set()
    for file in command.files:
        directory = file.path.rpartition("/")[0]
        if directory in found:
            continue
        try:
            parts.namespace.locate(file.path, parents=command.parents)
        except Overloaded:
            raise
        except DfsError:
            continue  # told when it is the file's turn
        found.add(directory)


def place_of_file(
    parts: StateParts, command: m.CommitFile | m.CommitMany | m.CommitTogether, path: str, version: int = 0
) -> Place:
    """Return where a file may be created, or replaced; only the `version` of it that is given, if one is."""
    place = parts.namespace.locate(path, parents=command.parents)
    old = place.node
    if isinstance(old, Directory):
        raise IsADirectory(f"{shown(path)} is a directory")
    if old is not None:
        require_content(path, old)
    if version == m.ABSENT and isinstance(command, m.CommitTogether):
        if old is not None:
            raise AlreadyExists(f"{shown(path)} exists already")
    elif version:
        if old is None or old.version != version:
            raise Conflict(f"{shown(path)} changed: it has no longer version {version}")
    elif old is not None and not command.overwrite:
        raise AlreadyExists(f"{shown(path)} exists already; replacing it must be asked for (overwrite)")
    return place


def attributes_at(place: Place, replication: int, new: NewAttributes | None) -> Attributes:
    """Return the attributes of a file that is made, or of one that is replaced: what is not given stays."""
    if place.node is None:
        return new_file(replication, new)
    return changed(with_replication(place.node.attributes, replication), new)


def _require_room_for(parts: StateParts, place: Place, stored_size: int) -> None:
    """Raise as `require_room` does unless a file may stand at a place, in the stead of the one that is there.

    Call it before `_pack`, which cannot tell offsets beyond 64 bits: holes can be of any size."""
    replaced_size = 0 if place.node is None else stored_size_of(place.node)
    parts.require_room(len(place.missing) + (place.node is None), stored_size - replaced_size, place)


def _put(parts: StateParts, place: Place, file: File) -> None:
    if place.node is None:
        parts.namespace.create_file(place, file, parts.now_us)
    else:
        parts.release(parts.namespace.set_content(place, file))


def append_extents(parts: StateParts, command: m.AppendExtents) -> m.StatReply:
    """Add content at the end of a file. Nothing to add changes nothing."""
    place = parts.namespace.locate(command.path)
    file = place.node
    if isinstance(file, Directory):
        raise IsADirectory(f"{shown(command.path)} is a directory")
    if file is None and not command.create:
        raise NotFound(f"{shown(command.path)} does not exist; creating it must be asked for (create)")
    if file is not None:
        require_expected(command.path, file, command.inode, 0)
        require_content(command.path, file)
    content = check_content(parts, command.chunks, command.extents)
    attributes = new_file(parts.replication, command.attributes) if file is None else file.attributes
    replication, size = attributes.replication, content.size
    held = 0 if file is None else packing.count(file.extents)
    if held + len(content.extents) > packing.EXTENTS_MAX:
        raise LimitExceeded(
            f"{shown(command.path)} has {held} extents and would get over {packing.EXTENTS_MAX}; "
            "put it anew (get, then put) to merge its extents, or append larger pieces"
        )
    parts.require_room(int(file is None), size * replication, place)
    if file is None:
        packed = _pack(content.extents, content.lengths)
        file = File(0, 0, parts.now_us, parts.now_us, attributes, size, packed)
        add_chunks(parts, command.chunks, content, replication)
        parts.namespace.create_file(place, file, parts.now_us)
    elif content.extents:
        joined = packing.expand(file.extents, file.size) + packing.pack(content.extents, file.size)
        packed = joined if file.size else _pack(content.extents, content.lengths)
        add_chunks(parts, command.chunks, content, replication)
        # The old list's references stay: they are the new list's, so the detached old content is not released.
        parts.namespace.set_content(place, File(0, 0, parts.now_us, parts.now_us, attributes, file.size + size, packed))
    return stat_reply(place)


def set_replication(parts: StateParts, command: m.SetReplication) -> m.SetReplicationReply:
    """Set the goal of all files below a path, O(extents of the subtree), which is bounded."""
    check_replication(command.replication)
    place, node = existing(parts, command.path)
    if isinstance(node, Directory) and not command.recursive:
        raise IsADirectory(f"{shown(command.path)} is a directory; setrep -R changes all files below it")
    check_subtree(node, command.path)
    parts.require_room(0, node.size * command.replication - stored_size_of(node), place, is_inside=True)
    for path in parts.quotas.paths_below(command.path):
        inner = parts.namespace.find(path)
        if isinstance(inner, Directory):
            parts.quotas.check_directory(path, inner, 0, inner.size * command.replication - inner.stored_size)
    parts.sharing.own_below(node)
    for file in files_below(node):
        for handle in packing.handles(file.extents):
            parts.chunks.renew(handle, file.replication, command.replication)
    parts.namespace.set_replication(place, command.replication)
    return m.SetReplicationReply(node.file_count if isinstance(node, Directory) else 1)


def check_replication(replication: int) -> None:
    if not 1 <= replication <= m.REPLICATION_MAX:
        raise InvalidArgument(f"replication {replication} is not between 1 and {m.REPLICATION_MAX}")


def check_content(parts: StateParts, chunks: Sequence[NewChunk], extents: Sequence[NewExtent]) -> Content:
    """Return what the call brings; raise unless every chunk is new, sound and used, and every extent lies in one.

    The most a call can bring, 65,536 chunks and extents, takes 70 ms here.
    """
    for what, count in (("chunks", len(chunks)), ("extents", len(extents))):
        if count > m.COMMIT_CHUNKS_MAX:
            raise LimitExceeded(f"a call brings {count} {what}, the limit is {m.COMMIT_CHUNKS_MAX}; append the rest")
    sound: set[tuple[ServerId, ...]] = set()  # combinations of servers that were checked; they are few
    inline: list[NewChunk] = []
    for chunk in chunks:
        _check_chunk(parts, chunk)
        if chunk.content:
            inline.append(chunk)
        elif chunk.servers not in sound:
            _check_servers(parts, chunk)
            sound.add(chunk.servers)
    if inline:
        _check_inline(parts, inline)
    lengths = {chunk.handle: chunk.length for chunk in chunks}
    if len(lengths) != len(chunks):
        raise InvalidArgument("a chunk handle stands twice in one call")
    found: list[Packable] = []
    counts = [0] * len(chunks)
    for extent in extents:
        number, offset, length = extent.chunk, extent.offset, extent.length
        if number == HOLE_NUMBER and not offset and 1 <= length <= SIZE_TOTAL_MAX and parts.level >= LEVEL_HOLES:
            found.append((packing.HOLE, 0, length))
            continue
        if not 0 <= number < len(chunks):
            raise InvalidArgument(f"an extent names chunk number {number} of {len(chunks)}")
        chunk = chunks[number]
        if offset < 0 or length < 1 or offset + length > chunk.length:
            raise InvalidArgument(f"extent [{offset}, +{length}) leaves its chunk of {chunk.length} bytes")
        counts[number] += 1
        found.append((chunk.handle, offset, length))
    if 0 in counts:
        raise InvalidArgument("a chunk of the call is not used by any of its extents")
    return Content(found, counts, lengths)


def _check_chunk(parts: StateParts, chunk: NewChunk) -> None:
    handle = chunk.handle
    if len(handle) != ID_SIZE:
        raise InvalidArgument(f"chunk handle {id_text(handle[: ID_SIZE + 1])} has {len(handle)} bytes, not {ID_SIZE}")
    is_tail = parts.tails.of_handle(handle) is not None  # its seal comes for sure, and makes it a chunk
    if is_tail or handle in parts.chunks or parts.chunks.is_garbage(handle):
        text = id_text(handle)
        raise ChunkExists(f"chunk {text} is known already; handles are never reused: allocate a new one", handle=text)
    if allocated_ms(handle) < parts.horizon_ms:
        raise Conflict(
            f"chunk {id_text(handle)} was allocated longer ago than uncommitted chunks are kept, "
            f"{parts.orphan_grace_ms / 1000:g} s: its replicas may be gone; store the bytes again, over a faster "
            "connection or in smaller files"
        )
    if parts.is_given_up(handle):
        raise Conflict(
            f"chunk {id_text(handle)} was given up: its writer was not heard for minutes (a suspended computer, a "
            "network that was down), and its replicas may be gone; store the bytes again",
            given_up="yes",
        )
    if not 1 <= chunk.length <= CHUNK_LENGTH_MAX:
        raise InvalidArgument(f"chunk {id_text(handle)} has {chunk.length} bytes; 1 to {CHUNK_LENGTH_MAX} are possible")
    if not 0 <= chunk.crc <= CRC_MAX:
        raise InvalidArgument(f"chunk {id_text(handle)} has the checksum {chunk.crc}, which is not a CRC32C")


def _check_inline(parts: StateParts, chunks: Sequence[NewChunk]) -> None:
    """Raise unless the state can take the bytes of these chunks. Readers check their sum: a master whose
    memory fails must not answer otherwise than the others."""
    for chunk in chunks:
        text, size = id_text(chunk.handle), len(chunk.content)
        if size != chunk.length or chunk.servers or size > CONTENT_SIZE_MAX:
            raise InvalidArgument(
                f"chunk {text} comes with {size} bytes and {len(chunk.servers)} servers; {chunk.length} and none are "
                f"possible, and at most {CONTENT_SIZE_MAX} bytes"
            )
    if not parts.chunks.inline.has_room(len(chunks), sum(chunk.length for chunk in chunks)):
        raise LimitExceeded(
            f"the masters keep as many small chunks as they may, {MEMORY_MAX} bytes; store the bytes on chunk servers",
            inline="full",
        )


def _check_servers(parts: StateParts, chunk: NewChunk) -> None:
    text, servers = id_text(chunk.handle), chunk.servers
    if not 1 <= len(servers) <= m.REPLICATION_MAX:
        raise InvalidArgument(f"chunk {text} is on {len(servers)} servers; 1 to {m.REPLICATION_MAX} are possible")
    if len(set(servers)) != len(servers):
        raise InvalidArgument(f"chunk {text} is said to be twice on one server")
    for server_id in servers:
        if server_id not in parts.servers:
            raise InvalidArgument(f"chunk {text} is on server {id_text(server_id)[:64]}, which is not registered")


def _pack(extents: Sequence[Packable], lengths: dict[ChunkHandle, int]) -> bytes:
    """Return the list of a file with these extents of new chunks, in its shortest form."""
    if len(extents) == 1:
        handle, _, length = extents[0]
        if length == lengths.get(handle):
            return handle
    return packing.pack(extents)


def add_chunks(parts: StateParts, chunks: Sequence[NewChunk], content: Content, replication: int) -> None:
    add = parts.chunks.add
    for chunk, count in zip(chunks, content.counts, strict=True):
        add(chunk.handle, chunk.length, chunk.crc, chunk.servers, replication, count, chunk.content)


def truncate(parts: StateParts, command: m.Truncate) -> m.StatReply:
    """Cut a file short, or make it longer by a hole. What is cut off is released at once, as by an overwriting put."""
    place, file = _existing_file(parts, command.path)
    _require_version(command, file)
    if command.size > file.size and parts.level >= LEVEL_HOLES:
        return _lengthened(parts, command, place, file)
    if not 0 <= command.size <= file.size:
        raise InvalidArgument(
            f"{shown(command.path)} has {file.size} bytes and cannot be cut to {command.size}: files have no holes; "
            "append to make it longer"
        )
    if command.size < file.size:
        cut = packing.cut(file.extents, file.size, command.size, file.size)
        rest = b"" if cut.before is None else packing.pack([cut.before], _end(cut))
        _replace(parts, place, cut, rest, command.size, (parts.now_us, parts.now_us))
    return stat_reply(place)


def _require_version(command: m.Truncate | m.WriteRange, file: File) -> None:
    if command.version not in (0, file.version):
        raise Conflict(
            f"{shown(command.path)} changed: it has version {file.version}, {command.version} was expected; look again"
        )


def _lengthened(parts: StateParts, command: m.Truncate, place: Place, file: File) -> m.StatReply:
    if packing.count(file.extents) >= packing.EXTENTS_MAX:
        raise _too_many(command.path, packing.EXTENTS_MAX + 1)
    gap = command.size - file.size
    parts.require_room(0, gap * file.replication, place)
    records = packing.expand(file.extents, file.size) + packing.pack([(packing.HOLE, 0, gap)], file.size)
    # The old list's references stay: they are the new list's, so the detached old content is not released.
    content = File(0, 0, parts.now_us, parts.now_us, file.attributes, command.size, records)
    parts.namespace.set_content(place, content)
    return stat_reply(place)


def write_range(parts: StateParts, command: m.WriteRange) -> m.StatReply:
    """Replace a range by new extents, O(log extents of the file + extents replaced + bytes of the list)."""
    place, file = _existing_file(parts, command.path)
    _require_version(command, file)
    gap = max(0, command.offset - file.size) if parts.level >= LEVEL_HOLES else 0
    if not 0 <= command.offset <= file.size + gap:
        raise InvalidArgument(
            f"{shown(command.path)} has {file.size} bytes; bytes at {command.offset} would leave a gap, and files have "
            "no holes: write from an offset up to its size"
        )
    content = check_content(parts, command.chunks, command.extents)
    length = content.size
    stop = min(command.offset + length, file.size)
    size = max(command.offset + length, file.size)
    if command.is_same_content and (not command.version or size > file.size):
        raise InvalidArgument("extents can only be merged within a file, of a version that is given")
    if not content.extents:
        return stat_reply(place)
    cut = packing.cut(file.extents, file.size, command.offset - gap, stop)
    holes = [(packing.HOLE, 0, gap)] if gap else []
    middle = [*([cut.before] if cut.before else []), *holes, *content.extents, *([cut.after] if cut.after else [])]
    count = (len(cut.head) + len(cut.tail)) // packing.RECORD.size + len(middle)
    if count > packing.EXTENTS_MAX:
        raise _too_many(command.path, count)
    parts.require_room(0, (size - file.size) * file.replication, place)
    add_chunks(parts, command.chunks, content, file.replication)
    times = (file.mtime_us, file.ctime_us) if command.is_same_content else (parts.now_us, parts.now_us)
    _replace(parts, place, cut, packing.pack(middle, _end(cut)) + cut.tail, size, times)
    return stat_reply(place)


def concat(parts: StateParts, command: m.Concat) -> m.StatReply:
    """Join files, O(their extents), which are bounded. The sources do not go to the trash: nothing of them is lost."""
    place, file = _existing_file(parts, command.target)
    sources = _concat_sources(parts, command)
    held = packing.count(file.extents) + sum(packing.count(source.extents) for _, source in sources)
    if held > packing.EXTENTS_MAX:
        raise _too_many(command.target, held)
    added = sum(source.size for _, source in sources)
    growth = [Growth(place, 0, added * file.replication)]
    if not command.keep_sources:
        growth += [Growth(found, -1, -stored_size_of(source)) for found, source in sources]
    parts.quotas.check(growth)
    parts.require_total(0, sum(item.stored_size for item in growth))
    packed, size = [packing.expand(file.extents, file.size)], file.size
    for _, source in sources:
        packed.append(packing.shifted(source.extents, source.size, size))
        size += source.size
        for handle in packing.handles(source.extents):
            parts.chunks.reference(handle, file.replication)
    if added:
        content = File(0, 0, parts.now_us, parts.now_us, file.attributes, size, _tidy(parts, b"".join(packed)))
        parts.namespace.set_content(place, content)  # its old references are among the new list's
    if not command.keep_sources:
        for found, _ in sources:
            parts.release(parts.namespace.unlink(found, parts.now_us))
    return stat_reply(place)


def _concat_sources(parts: StateParts, command: m.Concat) -> list[tuple[Place, File]]:
    if not 1 <= len(command.sources) <= m.CONCAT_SOURCES_MAX:
        raise InvalidArgument(
            f"{len(command.sources)} files are to be joined; 1 to {m.CONCAT_SOURCES_MAX} go in one call"
        )
    if len(set(command.sources)) != len(command.sources) or command.target in command.sources:
        raise InvalidArgument("a file is named twice; each can be joined once, and not to itself (cp makes a copy)")
    return [_existing_file(parts, path) for path in command.sources]


def _existing_file(parts: StateParts, path: str) -> tuple[Place, File]:
    place, node = existing(parts, path)
    if isinstance(node, Directory):
        raise IsADirectory(f"{shown(path)} is a directory; only files have content")
    require_content(path, node)
    return place, node


def _end(cut: packing.Cut) -> int:
    """Return the file offset where the untouched head of a list ends."""
    return packing.end(cut.head) if cut.head else 0


def _replace(parts: StateParts, place: Place, cut: packing.Cut, rest: bytes, size: int, times: tuple[int, int]) -> None:
    """Give a file the list `cut.head` + `rest`; count what is left of cut extents anew, and release the whole ones."""
    file = place.node
    assert isinstance(file, File), "only a file has content"
    for left in (cut.before, cut.after):
        if left is not None and left.handle != packing.HOLE:
            parts.chunks.reference(left.handle, file.replication)
    content = File(0, 0, *times, file.attributes, size, _tidy(parts, cut.head + rest))
    old = parts.namespace.set_content(place, content)
    if cut.removed:
        old.extents = packing.pack(cut.removed)
        old.size = packing.end(old.extents)
        parts.release(old)


def _tidy(parts: StateParts, records: bytes) -> bytes:
    """Return a list in its shortest form: one extent that is a whole chunk is the chunk's handle alone."""
    if len(records) == packing.RECORD.size:
        handle, offset, end = packing.RECORD.unpack(records)
        chunk = parts.chunks.view(ChunkHandle(handle))
        if chunk is not None and not offset and end == chunk.length:
            return bytes(handle)
    return records


def _too_many(path: str, count: int) -> LimitExceeded:
    return LimitExceeded(
        f"{shown(path)} would get {count} extents, the limit is {packing.EXTENTS_MAX}; merge them first: `dfs compact`"
    )
