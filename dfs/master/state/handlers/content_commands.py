"""Command handlers for file content: commit of one or many files, append, setrep, truncate, overwrite and concat.

Each handler validates first and then modifies the state, so a handler that raises `DfsError` has changed nothing.
`commit_many` applies this rule per file: a file that fails is left unchanged, and the others are committed.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from copy import copy
from functools import partial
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
from dfs.feature_level import (
    LEVEL_ATTRIBUTES,
    LEVEL_EDITS,
    LEVEL_FIRST,
    LEVEL_HOLES,
    LEVEL_ID_SKIPS,
    LEVEL_KEPT_RANGES,
    LEVEL_LATER_VERSIONS,
    LEVEL_OBJECT_LINKS,
    LEVEL_OBJECTS,
)
from dfs.ids import ID_SIZE, ChunkHandle, ServerId, allocated_ms, id_text
from dfs.master.state import error_texts, file_extents
from dfs.master.state.content import extent_tree
from dfs.master.state.content import extents as packing
from dfs.master.state.content.chunkmap import CHUNK_LENGTH_MAX
from dfs.master.state.content.delayed_truncation import data_spans, merged_content, survivors_of
from dfs.master.state.content.edits import Edit, EditKind
from dfs.master.state.content.extent_tree import PAGE_MAX, Piece
from dfs.master.state.content.extents import Packable
from dfs.master.state.content.inline import MEMORY_MAX
from dfs.master.state.content.spans import Span, Spans
from dfs.master.state.handlers.preconditions import require_version
from dfs.master.state.handlers.tree_commands import (
    check_subtree,
    existing,
    modification_us,
    require_expected,
    rest_ns,
    stat_reply,
)
from dfs.master.state.implicit_directories import mark_implicit, require_root
from dfs.master.state.legacy.level1_errors import stored_text
from dfs.master.state.operations import effects
from dfs.master.state.operations.declarations import Change, Since, mutation
from dfs.master.state.operations.lookups import follow
from dfs.master.state.operations.rights import APPEND, READ, WRITE, Need, Rights, need_to_put, on_path, write_or_append
from dfs.master.state.parts import TIME_MAX_MS, StateParts
from dfs.master.state.queries import lineage
from dfs.master.state.queries.files import require_content
from dfs.master.state.tree.detached import is_detached
from dfs.master.state.tree.namespace import ResolvedPath, files_below
from dfs.master.state.tree.nodes import NANOSECONDS, Directory, File, Node, node_below, stored_size_of
from dfs.master.state.tree.quotas import Growth, growths
from dfs.net import messages as m
from dfs.net.attributes import Attributes, changed, new_file, with_replication, without_content_xattrs
from dfs.net.parts import (
    HOLE_NUMBER,
    KEPT_EXTENTS_MAX,
    KEPT_NUMBER,
    SIZE_TOTAL_MAX,
    FileFailure,
    NewAttributes,
    NewChunk,
    NewExtent,
    PackedFile,
)
from dfs.paths import is_below, shown
from dfs.small_data import INLINE_ACCEPTED_SIZE_MAX

LINKED_NAMES_MAX = 4_000  # hard links that one command updates, which takes about 0.2 s
_EXTENTS_PER_NAME = 64  # referencing this many extents costs as much as updating a name
CRC_MAX = 0xFFFFFFFF
FAILURE_TEXT_MAX = 300  # characters; the session table stores the reply until the client acknowledges it


class Content(NamedTuple):
    """Validated new content: its extents, the number of extents that use each new chunk, and the chunk lengths."""

    extents: list[Packable]
    counts: list[int]
    lengths: dict[ChunkHandle, int]

    @property
    def size(self) -> int:
        return sum(length for _, _, length in self.extents)


@mutation(
    m.CommitFile,
    since=Since(
        LEVEL_FIRST,
        refuses={"version": LEVEL_ATTRIBUTES, "root_depth": LEVEL_OBJECTS, "emptied_version": LEVEL_EDITS},
        drops={"accepts_later": LEVEL_LATER_VERSIONS},
    ),
    paths={"path": follow(on_deleted=True)},
    rights=Rights(lambda it: [need_to_put(it.path, it.overwrite or it.version > 0, effects.commits_without_loss)]),
    seals=True,
    changes={"path": Change.CONTENT},
    shares=(),
    new_chunks="chunks",
    is_user_change=True,
)
def commit_file(parts: StateParts, command: m.CommitFile) -> m.StatReply:
    """Create or replace a file. Replaced content is released immediately; only `Delete` uses the trash."""
    if command.emptied_version or command.accepts_later:
        return _commit_in_place(parts, command)
    replication = command.replication or parts.replication
    check_replication(replication)
    mtime_us = modification_us(parts, command.mtime_ms, command.attributes)
    resolved = resolve_file(parts, command, command.path, command.version)
    content = check_content(parts, command.chunks, command.extents)
    attributes = attributes_at(parts, resolved, replication, command.attributes)
    _require_room_for(parts, resolved, content.size * replication)
    require_extents(parts, resolved, len(content.extents))
    packed = _pack(content.extents, content.lengths)
    file = File(
        0, 0, mtime_us, parts.changed_us(mtime_us), attributes, content.size, packed, rest_ns(command.attributes)
    )
    file.hole_size = packing.holes_in(content.extents)
    if len(file.extents) == ID_SIZE:
        file.size = command.chunks[0].length  # share the chunk map's int object, which saves 32 bytes per file
    add_chunks(parts, command.chunks, content, replication)
    file_extents.page_if_long(parts, file)
    return put_file(parts, resolved, file, is_object=command.root_depth is not None)


def _commit_in_place(parts: StateParts, command: m.CommitFile) -> m.StatReply:
    """Replace the content of an existing file, or that of its `emptied_version`. The file keeps its replication."""
    if command.version <= 0 or command.emptied_version < 0 or command.root_depth is not None or command.mtime_ms:
        raise InvalidArgument("accepts_later and emptied_version need a version, and exclude root_depth and mtime_ms")
    resolved, file = _existing_file(parts, command.path)
    require_version(parts, command, file)
    content = check_content(parts, command.chunks, command.extents)
    if not command.emptied_version:
        _replace_from(parts, command, resolved, 0, content.extents, content.size)
        return stat_reply(resolved)
    if lineage.is_lost(parts, command.emptied_version):
        raise Conflict(error_texts.VERSION_GONE(path=shown(command.path), version=command.emptied_version))
    kept = survivors_of(parts.edits, command.path, command.emptied_version, file.version, file.size)
    written = tuple(Spans(span for span, _ in data_spans(content.extents)))
    end = kept.admit(written, content.size)
    pieces = merged_content(command.path, parts.chunks.pages.root(file.extents, file.size), kept, content.extents)
    edit = Edit(EditKind.DELAYED_TRUNCATION, file.version, file.size, written, end, kept.appended_size)
    _replace_from(parts, command, resolved, 0, pieces, kept.end + kept.appended_size)
    parts.edits.record(file.version, edit)
    return stat_reply(resolved)


def put_file(parts: StateParts, resolved: ResolvedPath, file: File, *, is_object: bool) -> m.StatReply:
    """Create or replace a validated file. The directories that are created for an object are implicit."""
    existing_depth = len(resolved.chain)
    parts.namespace.put(resolved, file, parts.now_us)
    if is_object:
        mark_implicit(resolved.chain[existing_depth:])
    return stat_reply(resolved)


def needs_to_commit_many(request: m.CommitMany | m.CommitTogether) -> Sequence[Need]:
    return [
        need_to_put(file.path, request.overwrite or file.version > 0, partial(effects.commits_one_without_loss, index))
        for index, file in enumerate(request.files)
    ] or [Need(APPEND)]


@mutation(
    m.CommitMany,
    since=LEVEL_FIRST,
    paths={"files": follow()},
    rights=Rights(needs_to_commit_many),
    seals=True,
    changes={"files": Change.CONTENT},
    shares=(),
    new_chunks="chunks",
    is_user_change=True,
)
def commit_many(parts: StateParts, command: m.CommitMany | m.CommitTogether) -> m.CommitManyReply:
    """Create or replace many files that share chunks. Replaced content is released immediately."""
    if len(command.files) > m.PACKED_FILES_MAX:
        raise LimitExceeded(error_texts.TOO_MANY_FILES(count=len(command.files), limit=m.PACKED_FILES_MAX))
    replication = command.replication or parts.replication
    check_replication(replication)
    content = check_content(parts, command.chunks, [extent for file in command.files for extent in file.extents])
    costly = costly_files(parts, command)
    _unshare_parents(parts, command, costly)
    _reclaim_quotas(parts, command, content.size * replication)
    # Hold a reference to each chunk until the end, because a later file may replace an earlier one of this call.
    for chunk in command.chunks:
        parts.chunks.add(chunk.handle, chunk.length, chunk.crc, chunk.servers, replication, 1, chunk.content)
    failures = []
    start = 0
    for index, packed in enumerate(command.files):
        extents = content.extents[start : start + len(packed.extents)]
        start += len(extents)
        try:
            mtime_us = modification_us(parts, packed.mtime_ms, packed.attributes)
            resolved = resolve_file(parts, command, packed.path, packed.version, is_costly=index in costly)
            goal, mtime_rest_ns, repack = replication, rest_ns(packed.attributes), None
            if resolved.node is not None and _is_repack(parts, command, packed):
                mtime_us, goal = resolved.node.mtime_us, resolved.node.attributes.replication
                mtime_rest_ns, repack = resolved.node.mtime_rest_ns, copy(resolved.node)
            require_extents(parts, resolved, len(extents))
            size = sum(length for _, _, length in extents)
            attributes = attributes_at(parts, resolved, goal, packed.attributes)
            if not isinstance(command, m.CommitTogether):  # checked as a group: one file may shrink to fit another
                _require_room_for(parts, resolved, size * goal)
            packed_extents = _pack(extents, content.lengths)
            file = File(0, 0, mtime_us, parts.changed_us(mtime_us), attributes, size, packed_extents, mtime_rest_ns)
            file.hole_size = packing.holes_in(extents)
        except DfsError as error:
            text = stored_text(error, parts.level)[:FAILURE_TEXT_MAX]
            failures.append(FileFailure(index, error.code, text, error.details.get("directory", "")))
            continue
        for handle, _, _ in extents:
            if handle != packing.HOLE:
                parts.chunks.reference(handle, goal)
        file_extents.page_if_long(parts, file)
        parts.namespace.put(resolved, file, parts.now_us)
        if isinstance(repack, File) and isinstance(resolved.node, File) and repack.size == size:
            parts.edits.record(resolved.node.version, Edit(EditKind.WRITE, repack.version, size))
    for chunk in command.chunks:
        parts.chunks.dereference(chunk.handle, replication, parts.clock_ms)
    return m.CommitManyReply(tuple(failures))


def _is_repack(parts: StateParts, command: m.CommitMany | m.CommitTogether, file: PackedFile) -> bool:
    """Whether the commit only moves the file's data to another chunk, so the file keeps its mtime and replication."""
    is_move = isinstance(command, m.CommitMany) and file.version and file.attributes is None
    return bool(is_move) and parts.level >= LEVEL_ATTRIBUTES


def _beyond_link_budget(files: Iterable[tuple[Node | None, int]]) -> set[int]:
    """Return the indexes of the (node, extent count) pairs that exceed one command's limit on hard link updates."""
    spent, beyond = 0, set()
    for index, (node, count) in enumerate(files):
        if isinstance(node, File) and node.link_count > 1:
            if spent >= LINKED_NAMES_MAX:
                beyond.add(index)
            spent += node.link_count * (1 + count // _EXTENTS_PER_NAME)
    return beyond


def _too_many_links(path: str) -> LimitExceeded:
    return LimitExceeded(
        f"{shown(path)}: the files of this command have more than {LINKED_NAMES_MAX} hard links in total; "
        "run it on fewer files at a time"
    )


def costly_files(parts: StateParts, command: m.CommitMany | m.CommitTogether) -> set[int]:
    """Return the indexes of the files in a multi-file commit that exceed its limit on hard link updates."""
    files = command.files if parts.namespace.has_hard_links else ()
    return _beyond_link_budget((_live_node(parts, file.path), min(len(file.extents), PAGE_MAX)) for file in files)


def _unshare_parents(parts: StateParts, command: m.CommitMany | m.CommitTogether, costly: set[int]) -> None:
    """Do copy-on-write for all parent directories of a multi-file commit first.

    `Overloaded` then fails the whole call instead of single files, and the client retries it.
    """
    found: set[str] = set()
    for index, file in enumerate(command.files):
        directory = file.path.rpartition("/")[0]
        if directory in found and not (parts.namespace.has_hard_links and _has_links(parts, file.path)):
            continue
        try:
            parts.namespace.locate(file.path, parents=command.parents, with_aliases=index not in costly)
        except Overloaded:
            raise
        except DfsError:
            continue  # reported later as this file's failure
        found.add(directory)


def _reclaim_quotas(parts: StateParts, command: m.CommitMany | m.CommitTogether, stored_size: int) -> None:
    """Recall the allowances that a multi-file commit may need first, so that the client retries the whole call."""
    if not (parts.quotas and parts.delegates.holders):
        return
    directories = {file.path.rpartition("/")[0] for file in command.files}
    names = len(command.files) + sum(directory.count("/") for directory in directories if command.parents)
    for path in parts.quotas:
        if parts.delegates.subtrees_below(path) and any(is_below(directory, path) for directory in directories):
            limited = parts.namespace.find(path)
            assert isinstance(limited, Directory), "a file has a quota"
            parts.quotas.reclaim(path, limited, names, stored_size)


def _has_links(parts: StateParts, path: str) -> bool:
    """Whether the file at a path has other hard links, whose directories need copy-on-write as well."""
    node = _live_node(parts, path)
    return isinstance(node, File) and node.link_count > 1


def _live_node(parts: StateParts, path: str) -> Node | None:
    return node_below(parts.namespace.root, path.split("/")[1:])


def resolve_file(
    parts: StateParts,
    command: m.CommitFile | m.CommitMany | m.CommitTogether | m.ComposeFile,
    path: str,
    version: int = 0,
    *,
    is_costly: bool = False,
) -> ResolvedPath:
    """Resolve the path of a file to create or replace, checking the overwrite flag or the expected `version`.

    With a version the file is updated in place, under all of its names. Without one, or for an object, only this name
    is replaced, so that `put -f` does not overwrite the other hard links of a `cp -al` backup.

    `is_costly` means that the command has reached its limit on hard link updates. The file's other names are then not
    resolved, so it cannot be updated in place. If it is replaced, the old name is kept like a deleted but open file,
    and the link count drops when that entry expires.
    """
    if (root_depth := getattr(command, "root_depth", None)) is not None:
        require_root(parts, path, root_depth)
    parents = isinstance(command, m.ComposeFile) or command.parents
    resolved = parts.namespace.locate(path, parents=parents, with_aliases=not is_costly)
    old = resolved.node
    if isinstance(old, Directory):
        raise IsADirectory(f"{shown(path)} is a directory")
    if old is not None:
        require_content(path, old)
    if version == m.ABSENT and isinstance(command, m.CommitTogether):
        if old is not None:
            raise AlreadyExists(error_texts.ALREADY_EXISTS(path=shown(path)))
    elif version:
        if old is None or not file_extents.has_version(old, version):
            raise Conflict(error_texts.VERSION_GONE(path=shown(path), version=version))
    elif old is not None and not command.overwrite:
        raise AlreadyExists(error_texts.NEEDS_OVERWRITE(path=shown(path)))
    is_linked = bool(resolved.aliases) or (is_costly and old is not None and old.link_count > 1)
    is_in_place = bool(version) and (root_depth is None or parts.level < LEVEL_OBJECT_LINKS)
    if is_linked and is_costly and is_in_place:
        raise _too_many_links(path)
    resolved.breaks_link = is_linked and not is_in_place and not is_detached(resolved.path)
    return resolved


def attributes_at(parts: StateParts, resolved: ResolvedPath, replication: int, new: NewAttributes | None) -> Attributes:
    """Return the attributes for a new or replaced file. A replaced file keeps those that `new` does not set."""
    if resolved.node is None:
        return new_file(parts.namespace.inheritance_at(resolved), replication, new)
    old = resolved.node.attributes
    return changed(
        with_replication(without_content_xattrs(old) if parts.level >= LEVEL_OBJECTS else old, replication), new
    )


def _require_room_for(parts: StateParts, resolved: ResolvedPath, stored_size: int) -> None:
    """Check quotas and global limits for a file of `stored_size` bytes that replaces any existing file at the path.

    Call this before `_pack`: holes can be arbitrarily large, and `_pack` cannot encode offsets beyond 64 bits.
    """
    replaced_size = 0 if resolved.node is None else stored_size_of(resolved.node)
    parts.require_room(len(resolved.missing) + (resolved.node is None), stored_size - replaced_size, resolved)


def require_extents(parts: StateParts, resolved: ResolvedPath, count: int) -> None:
    """Raise `LimitExceeded` unless the file at a path may be created or replaced with `count` extents."""
    file = resolved.node
    file_extents.require_room(parts, resolved.path, file if isinstance(file, File) else None, count)


def _write(
    parts: StateParts,
    resolved: ResolvedPath,
    span: tuple[int, int],
    pieces: Sequence[Piece],
    edit: Edit,
    mtime_ns: int = 0,
    *,
    keeps_times: bool = False,
) -> None:
    """Give a file a new version in which `pieces` replace the byte range `span`. An `mtime_ns` of 0 means now."""
    assert isinstance(resolved.node, File), "cannot set the content of a directory"
    content = copy(resolved.node)
    file_extents.replace_range(parts, content, *span, pieces)
    if not keeps_times:
        content.mtime_us, rest = divmod(mtime_ns, 1000) if mtime_ns else (parts.now_us, 0)
        content.mtime_rest_ns, content.ctime_us = NANOSECONDS[rest], parts.now_us
    parts.namespace.set_content(resolved, content)  # `replace_range` has released what it removed
    parts.edits.record(resolved.node.version, edit)


def write_stored(parts: StateParts, command: m.CommitFile | m.AppendExtents, extents: Sequence[Packable]) -> m.Done:
    """Replace or extend the content of an existing file with extents whose chunks are already in the chunk map."""
    resolved, file = _existing_file(parts, command.path)
    if (parts.namespace.reserved_id or parts.namespace.next_id) <= file.version:
        raise InvalidArgument(f"the new version of {shown(command.path)} must be above {file.version}")
    append = Edit(EditKind.APPEND, file.version, file.size) if isinstance(command, m.AppendExtents) else None
    start = file.size if append else 0
    _replace_from(parts, command, resolved, start, extents, start + sum(length for _, _, length in extents))
    if append:
        parts.edits.record(file.version, append)
    return m.Done()


def _replace_from(
    parts: StateParts,
    command: m.CommitFile | m.AppendExtents,
    resolved: ResolvedPath,
    start: int,
    pieces: Sequence[Piece],
    size: int,
) -> None:
    """Give a file the attributes of `command`, and `pieces` from `start` up to its new `size`."""
    file = resolved.node
    assert isinstance(file, File), "cannot set the content of a directory"
    content = copy(file)
    content.attributes, content.ctime_us = changed(file.attributes, command.attributes), parts.now_us
    content.mtime_us, content.mtime_rest_ns = modification_us(parts, 0, command.attributes), rest_ns(command.attributes)
    require_extents(parts, resolved, (packing.count(file.extents) if start else 0) + extent_tree.count_of(pieces))
    _require_room_for(parts, resolved, size * file.replication)
    add_unreferenced(parts, command.chunks)
    file_extents.replace_range(parts, content, start, file.size, pieces)
    parts.namespace.set_content(resolved, content)


def _check_time(command: m.AppendExtents | m.Truncate | m.WriteRange) -> None:
    if not 0 <= command.mtime_ns <= TIME_MAX_MS * 1_000_000:
        raise InvalidArgument(f"modification time {command.mtime_ns} ns is not between 1970 and the year 9999")


@mutation(
    m.AppendExtents,
    since=Since(LEVEL_FIRST, refuses={"inode": LEVEL_ATTRIBUTES}, drops={"seen": LEVEL_ID_SKIPS}),
    paths={"path": follow(on_deleted=True)},
    rights=on_path(APPEND),
    seals=True,
    changes={"path": Change.CONTENT},
    shares=(),
    new_chunks="chunks",
    is_user_change=True,
)
def append_extents(parts: StateParts, command: m.AppendExtents) -> m.StatReply:
    """Append extents to a file. An empty append leaves an existing file unchanged."""
    _check_time(command)
    resolved = parts.namespace.locate(command.path)
    file = resolved.node
    if isinstance(file, Directory):
        raise IsADirectory(f"{shown(command.path)} is a directory")
    if file is None and not command.create:
        raise NotFound(error_texts.NEEDS_CREATE(path=shown(command.path)))
    if file is not None:
        require_expected(command.path, file, command.inode, 0)
        require_content(command.path, file)
        seen = command.seen
        if seen is not None and ((file.version, file.size) < seen or lineage.is_lost(parts, seen[0])):
            raise Conflict(f"version {seen[0]} of {shown(command.path)} was lost when the metadata was restored")
    content = check_content(parts, command.chunks, command.extents)
    attributes = (
        attributes_at(parts, resolved, parts.replication, command.attributes) if file is None else file.attributes
    )
    replication, size = attributes.replication, content.size
    holes = packing.holes_in(content.extents)
    held = 0 if file is None else packing.count(file.extents)
    if file_extents.exceeds_file_limit(parts, held + len(content.extents)):
        raise LimitExceeded(
            error_texts.APPEND_TOO_FRAGMENTED(path=shown(command.path), held=held, limit=packing.EXTENTS_MAX)
        )
    require_extents(parts, resolved, held + len(content.extents))
    parts.require_room(int(file is None), size * replication, resolved)
    if file is None:
        packed = _pack(content.extents, content.lengths)
        file = File(0, 0, parts.now_us, parts.now_us, attributes, size, packed, hole_size=holes)
        add_chunks(parts, command.chunks, content, replication)
        file_extents.page_if_long(parts, file)
        parts.namespace.create_file(resolved, file, parts.now_us)
    elif content.extents:
        add_unreferenced(parts, command.chunks)
        edit = Edit(EditKind.APPEND, file.version, file.size)
        _write(parts, resolved, (file.size, file.size), content.extents, edit, command.mtime_ns)
    return stat_reply(resolved)


@mutation(
    m.SetReplication,
    since=LEVEL_FIRST,
    paths={"path": follow()},
    rights=on_path(WRITE),
    seals=True,
    changes={},
    shares=(),
    new_chunks=None,
    is_user_change=True,
)
def set_replication(parts: StateParts, command: m.SetReplication) -> m.SetReplicationReply:
    """Set the replication factor of all files at or below a path. O(extents), which `check_subtree` bounds."""
    check_replication(command.replication)
    resolved, node = existing(parts, command.path)
    if isinstance(node, Directory) and not command.recursive:
        raise IsADirectory(f"{shown(command.path)} is a directory; setrep -R changes all files below it")
    check_subtree(node, command.path)
    linked = _locate_linked(parts, resolved) if isinstance(node, Directory) else [resolved]
    growth = [Growth(resolved, 0, node.size * command.replication - stored_size_of(node), is_inside=True)]
    growth += [
        Growth(name, 0, name.node.size * (command.replication - name.node.replication))
        for one in linked
        for name in one.aliases
        if isinstance(name.node, File) and not is_below(name.path, command.path)
    ]
    parts.quotas.check(growth)
    parts.require_total(0, sum(item.stored_size for item in growth))
    for path in parts.quotas.paths_below(command.path):
        inner = parts.namespace.find(path)
        if isinstance(inner, Directory):
            parts.quotas.check_directory(path, inner, 0, inner.size * command.replication - inner.stored_size)
    parts.sharing.unshare_subtree(node)
    for file in files_below(node):
        parts.chunks.change_file_replication(file.extents, file.replication, command.replication)
    parts.namespace.set_replication(resolved, command.replication)
    for one in linked:
        parts.namespace.changed(one)
    return m.SetReplicationReply(node.file_count if isinstance(node, Directory) else 1)


def _locate_linked(parts: StateParts, directory: ResolvedPath) -> list[ResolvedPath]:
    """Resolve one path for each hard-linked file below `directory`, so that each inode is handled once."""
    assert directory.node is not None, "the path does not exist"
    inodes = {file.inode: file for file in files_below(directory.node) if file.link_count > 1}
    if _beyond_link_budget((file, packing.weight(file.extents)) for file in inodes.values()):
        raise _too_many_links(directory.path)
    names = (
        next(path for path in parts.namespace.paths_of(inode) if is_below(path, directory.path)) for inode in inodes
    )
    return [parts.namespace.locate(path) for path in names]


def check_replication(replication: int) -> None:
    if not 1 <= replication <= m.REPLICATION_MAX:
        raise InvalidArgument(f"replication {replication} is not between 1 and {m.REPLICATION_MAX}")


def check_content(parts: StateParts, chunks: Sequence[NewChunk], extents: Sequence[NewExtent]) -> Content:
    """Validate a request's content: each chunk must be new, valid and used, and each extent a hole or within a chunk.

    The largest possible request, with 65,536 chunks and extents, takes 70 ms.
    """
    for what, count in (("chunks", len(chunks)), ("extents", len(extents))):
        if count > m.COMMIT_CHUNKS_MAX:
            raise LimitExceeded(error_texts.REQUEST_TOO_LARGE(count=count, what=what, limit=m.COMMIT_CHUNKS_MAX))
    validated: set[tuple[ServerId, ...]] = set()  # server lists already validated; most chunks repeat a few
    inline: list[NewChunk] = []
    for chunk in chunks:
        _check_chunk(parts, chunk)
        if chunk.content:
            inline.append(chunk)
        elif chunk.servers not in validated:
            _check_servers(parts, chunk)
            validated.add(chunk.servers)
    if inline:
        _check_inline(parts, inline)
    lengths = {chunk.handle: chunk.length for chunk in chunks}
    if len(lengths) != len(chunks):
        raise InvalidArgument(error_texts.DUPLICATE_HANDLE())
    found: list[Packable] = []
    counts = [0] * len(chunks)
    for extent in extents:
        number, offset, length = extent.chunk, extent.offset, extent.length
        if number == HOLE_NUMBER and not offset and 1 <= length <= SIZE_TOTAL_MAX and parts.level >= LEVEL_HOLES:
            found.append((packing.HOLE, 0, length))
            continue
        if not 0 <= number < len(chunks):
            raise InvalidArgument(error_texts.BAD_CHUNK_INDEX(number=number, count=len(chunks)))
        chunk = chunks[number]
        if offset < 0 or length < 1 or offset + length > chunk.length:
            raise InvalidArgument(
                error_texts.EXTENT_OUTSIDE_CHUNK(offset=offset, length=length, chunk_length=chunk.length)
            )
        counts[number] += 1
        found.append((chunk.handle, offset, length))
    if 0 in counts:
        raise InvalidArgument(error_texts.UNUSED_CHUNK())
    return Content(found, counts, lengths)


def _check_chunk(parts: StateParts, chunk: NewChunk) -> None:
    handle = chunk.handle
    if len(handle) != ID_SIZE:
        raise InvalidArgument(f"chunk handle {id_text(handle[: ID_SIZE + 1])} has {len(handle)} bytes, not {ID_SIZE}")
    is_tail = parts.tails.of_handle(handle) is not None  # an open tail enters the chunk map when it is sealed
    if is_tail or handle in parts.chunks or parts.chunks.is_garbage(handle):
        text = id_text(handle)
        raise ChunkExists(error_texts.CHUNK_EXISTS(handle=text), handle=text)
    if parts.level >= LEVEL_ID_SKIPS and allocated_ms(handle) < parts.horizon_ms == parts.began_ms:
        raise Conflict(
            f"chunk {id_text(handle)} was allocated before the metadata was restored, and `dfs admin delete-strays` "
            "may have deleted its replicas; write the data again",
            given_up="yes",
        )
    if allocated_ms(handle) < parts.horizon_ms:
        raise Conflict(error_texts.CHUNK_EXPIRED(handle=id_text(handle), seconds=parts.orphan_grace_ms / 1000))
    if parts.is_abandoned(handle):
        raise Conflict(error_texts.CHUNK_ABANDONED(handle=id_text(handle)), given_up="yes")
    if not 1 <= chunk.length <= CHUNK_LENGTH_MAX:
        raise InvalidArgument(
            error_texts.BAD_CHUNK_LENGTH(handle=id_text(handle), limit=CHUNK_LENGTH_MAX, chunk_length=chunk.length)
        )
    if not 0 <= chunk.crc <= CRC_MAX:
        raise InvalidArgument(f"chunk {id_text(handle)} has the checksum {chunk.crc}, which is not a CRC32C")


def _check_inline(parts: StateParts, chunks: Sequence[NewChunk]) -> None:
    """Validate inline chunks and check that they fit within the memory limit.

    Readers verify the CRC. Verifying it here would let a master with faulty memory diverge from the others.
    """
    for chunk in chunks:
        text, size = id_text(chunk.handle), len(chunk.content)
        if size != chunk.length or chunk.servers or size > INLINE_ACCEPTED_SIZE_MAX:
            raise InvalidArgument(
                error_texts.BAD_INLINE_CHUNK(
                    handle=text,
                    size=size,
                    servers=len(chunk.servers),
                    chunk_length=chunk.length,
                    limit=INLINE_ACCEPTED_SIZE_MAX,
                )
            )
    if not parts.chunks.inline.has_room(len(chunks), sum(chunk.length for chunk in chunks)):
        raise LimitExceeded(
            error_texts.INLINE_MEMORY_FULL(limit=MEMORY_MAX),
            inline="full",
        )


def _check_servers(parts: StateParts, chunk: NewChunk) -> None:
    text, servers = id_text(chunk.handle), chunk.servers
    if not 1 <= len(servers) <= m.REPLICATION_MAX:
        raise InvalidArgument(error_texts.BAD_SERVER_COUNT(handle=text, limit=m.REPLICATION_MAX, servers=len(servers)))
    if len(set(servers)) != len(servers):
        raise InvalidArgument(error_texts.DUPLICATE_SERVER(handle=text))
    for server_id in servers:
        if server_id not in parts.servers:
            raise InvalidArgument(f"chunk {text} is on server {id_text(server_id)[:64]}, which is not registered")


def _pack(extents: Sequence[Packable], lengths: dict[ChunkHandle, int]) -> bytes:
    """Pack extents of new chunks into an extent list, using the single-chunk form where possible."""
    if len(extents) == 1:
        handle, _, length = extents[0]
        if length == lengths.get(handle):
            return handle
    return packing.pack(extents)


def add_chunks(parts: StateParts, chunks: Sequence[NewChunk], content: Content, replication: int) -> None:
    add = parts.chunks.add
    for chunk, count in zip(chunks, content.counts, strict=True):
        add(chunk.handle, chunk.length, chunk.crc, chunk.servers, replication, count, chunk.content)


def add_unreferenced(parts: StateParts, chunks: Sequence[NewChunk]) -> None:
    """Add validated chunks to the chunk map. The same command must go on to reference each of them."""
    for chunk in chunks:
        parts.chunks.add(chunk.handle, chunk.length, chunk.crc, chunk.servers, content=chunk.content)


@mutation(
    m.Truncate,
    since=Since(LEVEL_FIRST, refuses={"version": LEVEL_ATTRIBUTES}, drops={"accepts_later": LEVEL_LATER_VERSIONS}),
    paths={"path": follow(on_deleted=True)},
    rights=write_or_append(effects.extends),
    seals=True,
    changes={"path": Change.CONTENT},
    shares=(),
    new_chunks=None,
    is_user_change=True,
)
def truncate(parts: StateParts, command: m.Truncate) -> m.StatReply:
    """Shorten a file, or extend it with a hole. Truncated content is released immediately."""
    resolved, file = _existing_file(parts, command.path)
    require_version(parts, command, file)
    _check_time(command)
    if command.size > file.size and parts.level >= LEVEL_HOLES:
        return _extend_with_hole(parts, command, resolved, file)
    if not 0 <= command.size <= file.size:
        raise InvalidArgument(
            error_texts.BAD_TRUNCATION(path=shown(command.path), size=file.size, new_size=command.size)
        )
    if command.size < file.size:
        edit = Edit(EditKind.RESIZE, file.version, file.size)
        _write(parts, resolved, (command.size, file.size), (), edit, command.mtime_ns)
    return stat_reply(resolved)


def _extend_with_hole(parts: StateParts, command: m.Truncate, resolved: ResolvedPath, file: File) -> m.StatReply:
    file_extents.require_room(parts, command.path, file, packing.count(file.extents) + 1)
    gap = command.size - file.size
    parts.require_room(0, gap * file.replication, resolved)
    edit = Edit(EditKind.RESIZE, file.version, file.size)
    _write(parts, resolved, (file.size, file.size), [(packing.HOLE, 0, gap)], edit, command.mtime_ns)
    return stat_reply(resolved)


@mutation(
    m.WriteRange,
    since=Since(LEVEL_FIRST, drops={"filled": LEVEL_EDITS, "accepts_later": LEVEL_LATER_VERSIONS}),
    paths={"path": follow(on_deleted=True)},
    rights=write_or_append(effects.writes_past_end),
    seals=True,
    changes={"path": Change.CONTENT},
    shares=(),
    new_chunks="chunks",
    is_user_change=True,
)
def write_range(parts: StateParts, command: m.WriteRange) -> m.StatReply:
    """Overwrite a byte range with new extents. O(log extents + new extents) for a paged list."""
    resolved, file = _existing_file(parts, command.path)
    require_version(parts, command, file)
    _check_time(command)
    gap = max(0, command.offset - file.size) if parts.level >= LEVEL_HOLES else 0
    if not 0 <= command.offset <= file.size + gap:
        raise InvalidArgument(
            error_texts.BAD_WRITE_OFFSET(path=shown(command.path), size=file.size, offset=command.offset)
        )
    pieces, length = _written_pieces(parts, command, file)
    stop = min(command.offset + length, file.size)
    size = max(command.offset + length, file.size)
    if command.is_same_content and (not command.version or size > file.size):
        raise InvalidArgument(error_texts.BAD_MERGE())
    if not pieces:
        return stat_reply(resolved)
    span, new = (command.offset - gap, stop), [*([(packing.HOLE, 0, gap)] if gap else []), *pieces]
    count = file_extents.count_after(parts.chunks, file, *span, extent_tree.count_of(new))
    file_extents.require_room(parts, command.path, file, count)
    parts.require_room(0, (size - file.size) * file.replication, resolved)
    written = () if command.is_same_content else _written_spans(command)
    end = command.offset + length if written or size > file.size else 0  # punching a hole extends no file
    edit = Edit(EditKind.WRITE, file.version, file.size, written, end)
    add_unreferenced(parts, command.chunks)
    _write(parts, resolved, span, new, edit, command.mtime_ns, keeps_times=command.is_same_content)
    return stat_reply(resolved)


def _written_spans(command: m.WriteRange) -> tuple[Span, ...]:
    """Return where a write with valid extents has new data. Validate `filled`."""
    if len(command.filled) > m.COMMIT_CHUNKS_MAX:
        raise LimitExceeded(f"request fills {len(command.filled)} ranges, the limit is {m.COMMIT_CHUNKS_MAX}; split it")
    spans, end = Spans(), command.offset
    for extent in command.extents:
        if extent.chunk >= 0:
            spans.add(end, end + extent.length)
        end += extent.length
    previous = command.offset
    for start, length in command.filled:
        if not previous <= start < start + length <= end:
            raise InvalidArgument("the filled ranges of a write must be in order, and within its extents")
        spans.remove(start, previous := start + length)
    return tuple(spans)


def _written_pieces(parts: StateParts, command: m.WriteRange, file: File) -> tuple[Sequence[Piece], int]:
    """Validate the extents of a write, and return its pieces and its length.

    A kept extent stands for the file's current bytes at that offset, and for a hole beyond the end of the file.
    """
    kept = [extent for extent in command.extents if extent.chunk == KEPT_NUMBER]
    if not kept or parts.level < LEVEL_KEPT_RANGES:
        content = check_content(parts, command.chunks, command.extents)
        return content.extents, content.size
    if len(kept) > KEPT_EXTENTS_MAX:
        raise LimitExceeded(f"request keeps {len(kept)} ranges, the limit is {KEPT_EXTENTS_MAX}; split it")
    as_holes = [NewExtent(HOLE_NUMBER, e.offset, e.length) if e.chunk == KEPT_NUMBER else e for e in command.extents]
    content, root = check_content(parts, command.chunks, as_holes), parts.chunks.pages.root(file.extents, file.size)
    pieces: list[Piece] = []
    start = command.offset
    for extent, checked in zip(command.extents, content.extents, strict=True):
        stop = start + extent.length
        if extent.chunk != KEPT_NUMBER:
            pieces.append(checked)
        else:
            pieces += extent_tree.cut(root, start, stop)
            pieces += [(packing.HOLE, 0, stop - max(start, file.size))] if stop > file.size else []
        start = stop
    return pieces, content.size


def _needs_to_concat(request: m.Concat) -> Sequence[Need]:
    rights = READ if request.keep_sources else READ | WRITE
    return [*(Need(rights, source) for source in request.sources), Need(APPEND, request.target)]


@mutation(
    m.Concat,
    since=LEVEL_FIRST,
    paths={"target": follow(on_deleted=True), "sources": follow(on_deleted="keep_sources")},
    rights=Rights(_needs_to_concat),
    seals=True,
    changes={"target": Change.CONTENT, "sources": Change.ENTRY},
    shares=["sources"],
    new_chunks=None,
    is_user_change=True,
)
def concat(parts: StateParts, command: m.Concat) -> m.StatReply:
    """Append the sources' extents to the target. Removed sources bypass the trash, because no data is lost."""
    resolved, file = _existing_file(parts, command.target)
    sources = _concat_sources(parts, command)
    held = packing.count(file.extents) + sum(packing.count(source.extents) for _, source in sources)
    file_extents.require_room(parts, command.target, file, held)
    if (flat := sum(packing.weight(source.extents) for _, source in sources)) > packing.EXTENTS_MAX:
        raise LimitExceeded(
            f"the sources have {flat} extents to convert from an earlier feature level, more than the limit of "
            f"{packing.EXTENTS_MAX} per command; concatenate fewer files at a time"
        )
    inodes = {file.inode, *(source.inode for _, source in sources)}
    if parts.is_indexed and not command.keep_sources and len(inodes) <= len(sources):
        raise InvalidArgument("concat cannot remove sources that are hard links to each other or to the target")
    added = sum(source.size for _, source in sources)
    growth = growths(resolved, 0, added * file.replication)
    parts.require_former_room(resolved, added * file.replication)
    if not command.keep_sources:
        growth += [Growth(found, -1, -stored_size_of(source)) for found, source in sources]
    parts.quotas.check(growth)
    parts.require_total(0, sum(item.stored_size for item in growth))
    if added:
        pieces = [piece for _, source in sources for piece in file_extents.pieces_of(parts.chunks, source)]
        if command.keep_sources:  # as for a mount's `copy_file_range`, whose caller has chosen this offset
            edit = Edit(EditKind.WRITE, file.version, file.size, ((file.size, file.size + added),), file.size + added)
        else:
            edit = Edit(EditKind.APPEND, file.version, file.size)
        _write(parts, resolved, (file.size, file.size), pieces, edit)
    if not command.keep_sources:
        for found, _ in sources:
            parts.namespace.discard(found, parts.now_us)
    return stat_reply(resolved)


def _concat_sources(parts: StateParts, command: m.Concat) -> list[tuple[ResolvedPath, File]]:
    if not 1 <= len(command.sources) <= m.CONCAT_SOURCES_MAX:
        raise InvalidArgument(error_texts.BAD_SOURCE_COUNT(limit=m.CONCAT_SOURCES_MAX, count=len(command.sources)))
    if len(set(command.sources)) != len(command.sources) or command.target in command.sources:
        raise InvalidArgument(error_texts.DUPLICATE_SOURCE())
    removed = command.sources if parts.namespace.has_hard_links and not command.keep_sources else ()
    if _beyond_link_budget((_live_node(parts, path), 0) for path in removed):
        raise _too_many_links(command.target)
    return [_existing_file(parts, path, with_aliases=not command.keep_sources) for path in command.sources]


def _existing_file(parts: StateParts, path: str, *, with_aliases: bool = True) -> tuple[ResolvedPath, File]:
    resolved, node = existing(parts, path, with_aliases=with_aliases)
    if isinstance(node, Directory):
        raise IsADirectory(f"{shown(path)} is a directory; only files have content")
    require_content(path, node)
    return resolved, node
