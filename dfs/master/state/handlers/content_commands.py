"""Command handlers for whole files: commit of one or many files, and setrep.

Each handler validates first and then modifies the state, so a handler that raises `DfsError` has changed nothing.
`commit_many` applies this rule per file: a file that fails is left unchanged, and the others are committed.
"""

from collections.abc import Iterable, Iterator, Sequence
from copy import copy
from functools import partial

from dfs.errors import AlreadyExists, Conflict, DfsError, InvalidArgument, IsADirectory, LimitExceeded, Overloaded
from dfs.master.state import error_texts, file_extents
from dfs.master.state.content import extent_tree
from dfs.master.state.content import extents as packing
from dfs.master.state.content.delayed_truncation import data_spans, merged_content, survivors_of
from dfs.master.state.content.edits import Edit, EditKind
from dfs.master.state.content.extent_tree import PAGE_MAX, Piece
from dfs.master.state.content.extents import Packable
from dfs.master.state.content.spans import Spans
from dfs.master.state.handlers.new_content import (
    add_chunks,
    add_unreferenced,
    check_content,
    pack_new,
    require_unreserved,
)
from dfs.master.state.handlers.preconditions import require_revision
from dfs.master.state.handlers.tree_commands import check_subtree, existing, modification_us, rest_ns, stat_reply
from dfs.master.state.implicit_directories import mark_implicit, require_root
from dfs.master.state.levels import (
    LEVEL_ATTRIBUTES,
    LEVEL_OBJECT_LINKS,
    LEVEL_OBJECTS,
)
from dfs.master.state.old_formats.level1_errors import stored_text
from dfs.master.state.operations import effects
from dfs.master.state.operations.batches import Batch
from dfs.master.state.operations.declarations import RELEASED, Change, Since, mutation
from dfs.master.state.operations.lookups import follow
from dfs.master.state.operations.rights import APPEND, WRITE, Need, Rights, need_to_put, on_path
from dfs.master.state.operations.version_effects import Effects
from dfs.master.state.parts import StateParts
from dfs.master.state.queries import lineage
from dfs.master.state.queries.files import require_content
from dfs.master.state.tree.budget import LINKED_NAMES_MAX
from dfs.master.state.tree.detached import is_detached
from dfs.master.state.tree.namespace import ResolvedPath, files_below
from dfs.master.state.tree.nodes import Directory, File, Node, node_below, stored_size_of
from dfs.master.state.tree.quotas import Growth
from dfs.master.state.versions.rule import Effect
from dfs.net import messages as m
from dfs.net.attributes import Attributes, changed, new_file, umask_of, with_replication, without_content_xattrs
from dfs.net.parts import FileFailure, NewAttributes, PackedFile
from dfs.paths import INODE_MARK, is_below, shown
from dfs.rules.feature_level import LEVEL_SAFE_RESTORES, LEVEL_WORK_BUDGET
from dfs.rules.ids import ID_SIZE
from dfs.rules.inheritance import without_set_ids

_EXTENTS_PER_NAME = 64  # referencing this many extents costs as much as updating a name
FAILURE_TEXT_MAX = 300  # characters; the session table stores the reply until the client acknowledges it


def _commit_effects(_parts: StateParts, sent: m.CommitFile, found: m.CommitFile) -> Effects:
    """A mount names an open file by its inode, and may commit only the first part of what a program is writing."""
    return {found.path: Effect.REWRITE if sent.path.startswith(INODE_MARK) and sent.lock is None else Effect.PUT}


SINCE_TRASHED_REPLACEMENTS = Since(RELEASED.level, drops={"trashes_replaced": LEVEL_SAFE_RESTORES})


@mutation(
    m.CommitFile,
    since=SINCE_TRASHED_REPLACEMENTS,
    paths={"path": follow(on_deleted=True)},
    rights=Rights(lambda it: [need_to_put(it.path, it.overwrite or it.version > 0, effects.commits_without_loss)]),
    seals=True,
    changes={"path": Change.CONTENT},
    shares=(),
    new_chunks="chunks",
    versions=_commit_effects,
    batch="atomic; at most COMMIT_CHUNKS_MAX extents of one file",
    is_user_change=True,
)
def commit_file(parts: StateParts, command: m.CommitFile) -> m.StatReply:
    """Create or replace a file. Without `trashes_replaced`, replaced content is released immediately."""
    if command.emptied_version or command.accepts_later:
        return _commit_in_place(parts, command)
    replication = command.replication or parts.replication
    check_replication(replication)
    mtime_us = modification_us(parts, command.mtime_ms, command.attributes)
    resolved = resolve_file(parts, command, command.path, command.version)
    content = check_content(parts, command.chunks, command.extents)
    attributes = attributes_at(parts, resolved, replication, command.attributes)
    _require_room_for(parts, resolved, (size := content.size) * replication)
    require_extents(parts, resolved, len(content.extents))
    packed = pack_new(content.extents, content.lengths)
    file = File(0, 0, mtime_us, parts.changed_us(mtime_us), attributes, size, packed, rest_ns(command.attributes))
    file.hole_size = packing.holes_in(content.extents)
    if len(file.extents) == ID_SIZE:
        file.size = command.chunks[0].length  # share the chunk map's int object, which saves 32 bytes per file
    add_chunks(parts, command.chunks, content, replication)
    file_extents.page_if_long(parts, file, content.extents)
    return put_file(parts, command, resolved, file)


def _commit_in_place(parts: StateParts, command: m.CommitFile) -> m.StatReply:
    """Replace the content of an existing file, or that of its `emptied_version`. The file keeps its replication."""
    if command.version <= 0 or command.emptied_version < 0 or command.root_depth is not None or command.mtime_ms:
        raise InvalidArgument("accepts_later and emptied_version need a version, and exclude root_depth and mtime_ms")
    resolved, file = existing_file(parts, command.path)
    require_revision(parts, command, file)
    content = check_content(parts, command.chunks, command.extents)
    if not command.emptied_version:
        _replace_from(parts, command, resolved, 0, content.extents, content.size)
        return stat_reply(resolved)
    if lineage.is_lost(parts, command.emptied_version):
        raise Conflict(error_texts.REVISION_GONE(path=shown(command.path), version=command.emptied_version))
    kept = survivors_of(parts.edits, command.path, command.emptied_version, file.version, file.size)
    written = tuple(Spans(span for span, _ in data_spans(content.extents)))
    end = kept.admit(written, content.size)
    pieces = merged_content(command.path, parts.chunks.pages.root(file.extents, file.size), kept, content.extents)
    edit = Edit(EditKind.DELAYED_TRUNCATION, file.version, file.size, written, end, kept.appended_size)
    _replace_from(parts, command, resolved, 0, pieces, kept.end + kept.appended_size)
    parts.edits.record(file.version, edit)
    return stat_reply(resolved)


def put_file(
    parts: StateParts, command: m.CommitFile | m.ComposeFile, resolved: ResolvedPath, file: File
) -> m.StatReply:
    """Create or replace a validated file. The directories that are created for an object are implicit."""
    existing_depth = len(resolved.chain)
    if command.trashes_replaced and resolved.node is not None and parts.trash_keep_ms:
        versioning = parts.keeper.settings(parts.versioned.governing(resolved.path))
        if versioning.state is not m.VersioningState.ENABLED:
            parts.namespace.copy_to_trash(resolved, parts.clock_ms)
    parts.namespace.put(resolved, file, parts.now_us)
    if command.root_depth is not None:
        mark_implicit(resolved.chain[existing_depth:])
    return stat_reply(resolved)


def needs_to_commit_many(request: m.CommitMany | m.CommitTogether) -> Sequence[Need]:
    return [
        need_to_put(file.path, request.overwrite or file.version > 0, partial(effects.commits_one_without_loss, index))
        for index, file in enumerate(request.files)
    ] or [Need(APPEND)]


@mutation(
    m.CommitMany,
    paths={"files": follow()},
    rights=Rights(needs_to_commit_many),
    seals=True,
    changes={"files": Change.CONTENT},
    shares=(),
    new_chunks="chunks",
    versions={"files": Effect.PUT},
    batch=Batch("files", m.PACKED_FILES_MAX),
    is_user_change=True,
)
def commit_many(parts: StateParts, command: m.CommitMany | m.CommitTogether) -> m.CommitManyReply:
    """Create or replace many files that share chunks. Replaced content is released immediately."""
    with parts.namespace.remembering_directories():
        return _commit_many(parts, command)


def _commit_many(parts: StateParts, command: m.CommitMany | m.CommitTogether) -> m.CommitManyReply:
    if len(command.files) > m.PACKED_FILES_MAX:
        raise LimitExceeded(error_texts.TOO_MANY_FILES(count=len(command.files), limit=m.PACKED_FILES_MAX))
    replication = command.replication or parts.replication
    check_replication(replication)
    used = [extent for file in command.files for extent in file.extents]
    may_be_cut = type(command) is m.CommitMany and parts.level >= LEVEL_WORK_BUDGET  # then a chunk can be unused
    content = check_content(parts, command.chunks, used, allows_unused=may_be_cut)
    costly = costly_files(parts, command)
    _unshare_parents(parts, command, costly)
    _reclaim_quotas(parts, command, content.size * replication)
    if not isinstance(command, m.CommitTogether):
        require_unreserved(parts, _stored_sizes(parts, command, replication), costly)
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
            packed_extents = pack_new(extents, content.lengths)
            file = File(0, 0, mtime_us, parts.changed_us(mtime_us), attributes, size, packed_extents, mtime_rest_ns)
            file.hole_size = packing.holes_in(extents)
        except DfsError as error:
            text = stored_text(error, parts.level)[:FAILURE_TEXT_MAX]
            failures.append(FileFailure(index, error.code, text, error.details.get("directory", "")))
            continue
        for handle, _, _ in extents:
            if handle != packing.HOLE:
                parts.chunks.reference(handle, goal)
        file_extents.page_if_long(parts, file, extents)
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


def _stored_sizes(parts: StateParts, command: m.CommitMany, replication: int) -> Iterator[tuple[str, int]]:
    """Yield the path and the new stored size of each file."""
    for file in command.files:
        old = live_node(parts, file.path)
        goal = old.replication if isinstance(old, File) and _is_repack(parts, command, file) else replication
        yield file.path, sum(extent.length for extent in file.extents) * goal


def beyond_link_budget(files: Iterable[tuple[Node | None, int]]) -> set[int]:
    """Return the indexes of the (node, extent count) pairs that exceed one command's limit on hard link updates."""
    spent, beyond = 0, set()
    for index, (node, count) in enumerate(files):
        if isinstance(node, File) and node.link_count > 1:
            if spent >= LINKED_NAMES_MAX:
                beyond.add(index)
            spent += node.link_count * (1 + count // _EXTENTS_PER_NAME)
    return beyond


def too_many_links(path: str) -> LimitExceeded:
    return LimitExceeded(
        f"{shown(path)}: the files of this command have more than {LINKED_NAMES_MAX} hard links in total; "
        "run it on fewer files at a time"
    )


def costly_files(parts: StateParts, command: m.CommitMany | m.CommitTogether) -> set[int]:
    """Return the indexes of the files in a multi-file commit that exceed its limit on hard link updates."""
    files = command.files if parts.namespace.has_hard_links else ()
    return beyond_link_budget((live_node(parts, file.path), min(len(file.extents), PAGE_MAX)) for file in files)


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
    for path in sorted({path for directory in directories for path in parts.quotas.paths_above(directory)}):
        if parts.delegates.subtrees_below(path):
            limited = parts.namespace.find(path)
            assert isinstance(limited, Directory), "a file has a quota"
            parts.quotas.reclaim(path, limited, names, stored_size)


def _has_links(parts: StateParts, path: str) -> bool:
    """Whether the file at a path has other hard links, whose directories need copy-on-write as well."""
    node = live_node(parts, path)
    return isinstance(node, File) and node.link_count > 1


def live_node(parts: StateParts, path: str) -> Node | None:
    return node_below(parts.namespace.root, path.split("/")[1:])


def resolve_file(
    parts: StateParts,
    command: m.CommitFile | m.CommitMany | m.CommitTogether | m.ComposeFile,
    path: str,
    revision: int = 0,
    *,
    is_costly: bool = False,
) -> ResolvedPath:
    """Resolve the path of a file to create or replace, checking the overwrite flag or the expected `revision`.

    With a revision the file is updated in place, under all of its names. Without one, or for an object, only this name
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
    if revision == m.ABSENT and isinstance(command, m.CommitTogether):
        if old is not None:
            raise AlreadyExists(error_texts.ALREADY_EXISTS(path=shown(path)))
    elif revision:
        if old is None or not file_extents.has_revision(old, revision):
            raise Conflict(error_texts.REVISION_GONE(path=shown(path), version=revision))
    elif old is not None and not command.overwrite:
        raise AlreadyExists(error_texts.NEEDS_OVERWRITE(path=shown(path)))
    is_linked = bool(resolved.aliases) or (is_costly and old is not None and old.link_count > 1)
    is_in_place = bool(revision) and (root_depth is None or parts.level < LEVEL_OBJECT_LINKS)
    if is_linked and is_costly and is_in_place:
        raise too_many_links(path)
    resolved.breaks_link = is_linked and not is_in_place and not is_detached(resolved.path)
    return resolved


def attributes_at(parts: StateParts, resolved: ResolvedPath, replication: int, new: NewAttributes | None) -> Attributes:
    """Return the attributes for a new or replaced file. A replaced file keeps those that `new` does not set.

    Also note the umask for its missing ancestors in `resolved`.
    """
    if resolved.node is None:
        resolved.umask = umask_of(new)
        return new_file(parts.namespace.inheritance_at(resolved), replication, new)
    old = resolved.node.attributes
    return changed(
        with_replication(without_content_xattrs(old) if parts.level >= LEVEL_OBJECTS else old, replication), new
    )


def clear_set_ids(parts: StateParts, resolved: ResolvedPath) -> None:
    """Clear the setuid and setgid bits of a file that is appended to.

    Call this only for a request with a umask. A mount sends none, and clears the bits itself unless its caller may keep
    them.
    """
    file = resolved.node
    assert isinstance(file, File), "only a file can be appended to"
    if (mode := without_set_ids(file.attributes.mode)) != file.attributes.mode:
        file.attributes = changed(file.attributes, NewAttributes(mode=mode))
        parts.namespace.changed(resolved)


def _require_room_for(parts: StateParts, resolved: ResolvedPath, stored_size: int) -> None:
    """Check quotas and global limits for a file of `stored_size` bytes that replaces any existing file at the path.

    Call this before `pack_new`: holes can be arbitrarily large, and `pack_new` cannot encode offsets beyond 64 bits.
    """
    replaced_size = 0 if resolved.node is None else stored_size_of(resolved.node)
    parts.require_file_room(len(resolved.missing) + (resolved.node is None), stored_size - replaced_size, resolved)


def require_extents(parts: StateParts, resolved: ResolvedPath, count: int) -> None:
    """Raise `LimitExceeded` unless the file at a path may be created or replaced with `count` extents."""
    file = resolved.node
    file_extents.require_room(parts, resolved.path, file if isinstance(file, File) else None, count)


def write_stored(parts: StateParts, command: m.CommitFile | m.AppendExtents, extents: Sequence[Packable]) -> m.Done:
    """Replace or extend the content of an existing file with extents whose chunks are already in the chunk map."""
    resolved, file = existing_file(parts, command.path)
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


@mutation(
    m.SetReplication,
    paths={"path": follow()},
    rights=on_path(WRITE),
    seals=True,
    changes={},
    shares=(),
    new_chunks=None,
    versions={},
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
    with parts.namespace.reading():
        limited = {path: parts.namespace.find(path) for path in parts.quotas.paths_below(command.path)}
    for path, inner in limited.items():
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
    if beyond_link_budget((file, packing.weight(file.extents)) for file in inodes.values()):
        raise too_many_links(directory.path)
    names = (
        next(path for path in parts.namespace.paths_of(inode) if is_below(path, directory.path)) for inode in inodes
    )
    return [parts.namespace.locate(path) for path in names]


def check_replication(replication: int) -> None:
    if not 1 <= replication <= m.REPLICATION_MAX:
        raise InvalidArgument(f"replication {replication} is not between 1 and {m.REPLICATION_MAX}")


def existing_file(parts: StateParts, path: str, *, with_aliases: bool = True) -> tuple[ResolvedPath, File]:
    resolved, node = existing(parts, path, with_aliases=with_aliases)
    if isinstance(node, Directory):
        raise IsADirectory(f"{shown(path)} is a directory; only files have content")
    require_content(path, node)
    return resolved, node
