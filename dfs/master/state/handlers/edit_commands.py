"""Command handlers that change part of a file: append, truncate, overwrite and concat.

Each handler validates first and then modifies the state, so a handler that raises `DfsError` has changed nothing.
"""

from collections.abc import Sequence
from copy import copy

from dfs.errors import Conflict, InvalidArgument, IsADirectory, LimitExceeded, NotFound
from dfs.master.state import error_texts, file_extents
from dfs.master.state.content import extent_tree
from dfs.master.state.content import extents as packing
from dfs.master.state.content.edits import Edit, EditKind
from dfs.master.state.content.extent_tree import Piece
from dfs.master.state.content.spans import Span, Spans
from dfs.master.state.handlers.content_commands import (
    attributes_at,
    beyond_link_budget,
    clear_set_ids,
    existing_file,
    live_node,
    require_extents,
    too_many_links,
)
from dfs.master.state.handlers.new_content import add_chunks, add_unreferenced, check_content, pack_new
from dfs.master.state.handlers.preconditions import require_revision
from dfs.master.state.handlers.tree_commands import require_expected, stat_reply
from dfs.master.state.levels import (
    LEVEL_HOLES,
    LEVEL_KEPT_RANGES,
)
from dfs.master.state.operations import effects
from dfs.master.state.operations.batches import Atomic
from dfs.master.state.operations.declarations import Change, mutation
from dfs.master.state.operations.lookups import follow
from dfs.master.state.operations.rights import APPEND, READ, WRITE, Need, Rights, on_path, write_or_append
from dfs.master.state.operations.version_effects import Effects
from dfs.master.state.parts import TIME_MAX_MS, StateParts
from dfs.master.state.queries import lineage
from dfs.master.state.queries.files import require_content
from dfs.master.state.tree.namespace import ResolvedPath
from dfs.master.state.tree.nodes import NANOSECONDS, Directory, File, stored_size_of
from dfs.master.state.tree.quotas import Growth, growths
from dfs.master.state.versions.rule import Effect
from dfs.net import messages as m
from dfs.net.parts import HOLE_NUMBER, KEPT_EXTENTS_MAX, KEPT_NUMBER, NewExtent
from dfs.paths import shown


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
    """Give a file a new revision in which `pieces` replace the byte range `span`. An `mtime_ns` of 0 means now."""
    assert isinstance(resolved.node, File), "cannot set the content of a directory"
    content = copy(resolved.node)
    file_extents.replace_range(parts, content, *span, pieces)
    if not keeps_times:
        content.mtime_us, rest = divmod(mtime_ns, 1000) if mtime_ns else (parts.now_us, 0)
        content.mtime_rest_ns, content.ctime_us = NANOSECONDS[rest], parts.now_us
    parts.namespace.set_content(resolved, content)  # `replace_range` has released what it removed
    parts.edits.record(resolved.node.version, edit)


def _check_time(command: m.AppendExtents | m.Truncate | m.WriteRange) -> None:
    if not 0 <= command.mtime_ns <= TIME_MAX_MS * 1_000_000:
        raise InvalidArgument(f"modification time {command.mtime_ns} ns is not between 1970 and the year 9999")


@mutation(
    m.AppendExtents,
    paths={"path": follow(on_deleted=True)},
    rights=on_path(APPEND),
    seals=True,
    changes={"path": Change.CONTENT},
    shares=(),
    new_chunks="chunks",
    versions={"path": Effect.APPEND},
    batch="atomic; at most COMMIT_CHUNKS_MAX extents of one file",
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
    parts.require_file_room(int(file is None), size * replication, resolved)
    if file is None:
        packed = pack_new(content.extents, content.lengths)
        file = File(0, 0, parts.now_us, parts.now_us, attributes, size, packed, hole_size=holes)
        add_chunks(parts, command.chunks, content, replication)
        file_extents.page_if_long(parts, file, content.extents)
        parts.namespace.create_file(resolved, file, parts.now_us)
    elif content.extents:
        add_unreferenced(parts, command.chunks)
        edit = Edit(EditKind.APPEND, file.version, file.size)
        _write(parts, resolved, (file.size, file.size), content.extents, edit, command.mtime_ns)
        if command.attributes is not None and command.attributes.umask is not None:
            clear_set_ids(parts, resolved)
    return stat_reply(resolved)


def _range_effects(parts: StateParts, _sent: m.Message, found: m.Truncate | m.WriteRange) -> Effects:
    """`is_same_content` is only the client's claim, so it makes no difference."""
    if isinstance(found, m.Truncate):
        start, effect = found.size, Effect.SHORTEN if found.size else Effect.REWRITE
    else:
        start, effect = found.offset, Effect.OVERWRITE
    file = effects.find(parts, found.path)
    return {found.path: effect if file is not None and start < file.size else Effect.APPEND}


@mutation(
    m.Truncate,
    paths={"path": follow(on_deleted=True)},
    rights=write_or_append(effects.extends),
    seals=True,
    changes={"path": Change.CONTENT},
    shares=(),
    new_chunks=None,
    versions=_range_effects,
    is_user_change=True,
)
def truncate(parts: StateParts, command: m.Truncate) -> m.StatReply:
    """Shorten a file, or extend it with a hole. Truncated content is released immediately."""
    resolved, file = existing_file(parts, command.path)
    require_revision(parts, command, file)
    _check_time(command)
    if command.size > file.size and parts.level >= LEVEL_HOLES:
        return _extend_with_hole(parts, command, resolved, file)
    if not 0 <= command.size <= file.size:
        raise InvalidArgument(
            error_texts.BAD_TRUNCATION(path=shown(command.path), size=file.size, new_size=command.size)
        )
    if command.size < file.size:
        parts.quotas.check(growths(resolved, 0, (command.size - file.size) * file.replication))  # for a kept version
        edit = Edit(EditKind.RESIZE, file.version, file.size)
        _write(parts, resolved, (command.size, file.size), (), edit, command.mtime_ns)
    return stat_reply(resolved)


def _extend_with_hole(parts: StateParts, command: m.Truncate, resolved: ResolvedPath, file: File) -> m.StatReply:
    file_extents.require_room(parts, command.path, file, packing.count(file.extents) + 1)
    gap = command.size - file.size
    parts.require_file_room(0, gap * file.replication, resolved)
    edit = Edit(EditKind.RESIZE, file.version, file.size)
    _write(parts, resolved, (file.size, file.size), [(packing.HOLE, 0, gap)], edit, command.mtime_ns)
    return stat_reply(resolved)


@mutation(
    m.WriteRange,
    paths={"path": follow(on_deleted=True)},
    rights=write_or_append(effects.writes_past_end),
    seals=True,
    changes={"path": Change.CONTENT},
    shares=(),
    new_chunks="chunks",
    versions=_range_effects,
    batch="atomic; at most COMMIT_CHUNKS_MAX extents of one file",
    is_user_change=True,
)
def write_range(parts: StateParts, command: m.WriteRange) -> m.StatReply:
    """Overwrite a byte range with new extents. O(log extents + new extents) for a paged list."""
    resolved, file = existing_file(parts, command.path)
    require_revision(parts, command, file)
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
    parts.require_file_room(0, (size - file.size) * file.replication, resolved)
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


def _concat_effects(_parts: StateParts, _sent: m.Concat, found: m.Concat) -> Effects:
    removed = () if found.keep_sources else found.sources[: m.CONCAT_SOURCES_MAX]
    return {found.target: Effect.APPEND, **dict.fromkeys(removed, Effect.PUT)}


@mutation(
    m.Concat,
    paths={"target": follow(on_deleted=True), "sources": follow(on_deleted="keep_sources")},
    rights=Rights(_needs_to_concat),
    seals=True,
    changes={"target": Change.CONTENT, "sources": Change.ENTRY},
    shares=["sources"],
    new_chunks=None,
    versions=_concat_effects,
    batch=Atomic("sources"),
    is_user_change=True,
)
def concat(parts: StateParts, command: m.Concat) -> m.StatReply:
    """Append the sources' extents to the target. Removed sources bypass the trash, because no data is lost."""
    resolved, file = existing_file(parts, command.target)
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
    parts.require_file_size((file.size + added) * file.replication)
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
    if beyond_link_budget((live_node(parts, path), 0) for path in removed):
        raise too_many_links(command.target)
    with parts.namespace.remembering_directories():
        return [existing_file(parts, path, with_aliases=not command.keep_sources) for path in command.sources]
