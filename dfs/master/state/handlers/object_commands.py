"""Command handlers for object trees (dfs.net.messages.objects).

Each handler validates first and then modifies the state. `delete_many` applies this rule per entry.
"""

from collections.abc import Callable, Iterable, Sequence
from functools import partial

from msgspec.structs import replace

from dfs import errors
from dfs.master.state import error_texts, file_extents
from dfs.master.state.content import extent_tree, extents
from dfs.master.state.content.extent_tree import Piece
from dfs.master.state.handlers import tree_commands
from dfs.master.state.handlers.content_commands import (
    FAILURE_TEXT_MAX,
    SINCE_TRASHED_REPLACEMENTS,
    attributes_at,
    check_replication,
    put_file,
    resolve_file,
)
from dfs.master.state.handlers.tree_commands import existing, modification_us, require_expected, rest_ns
from dfs.master.state.implicit_directories import Pruner, is_key, mark_implicit, require_root, with_implicit
from dfs.master.state.levels import (
    LEVEL_EMPTIED_DIRECTORIES,
    LEVEL_HIDDEN_UPLOADS,
)
from dfs.master.state.operations import effects
from dfs.master.state.operations.batches import Atomic, Batch, defers_links
from dfs.master.state.operations.declarations import Change, mutation
from dfs.master.state.operations.lookups import LITERAL, LITERAL_OR_EMPTY
from dfs.master.state.operations.rights import LIST, READ, WRITE, Need, Rights, need_to_put, need_unless_upload, on_path
from dfs.master.state.parts import SUBTREE_MAX, StateParts
from dfs.master.state.queries.files import require_content
from dfs.master.state.tree.budget import LINKED_NAMES_MAX
from dfs.master.state.tree.file_walk import visible_in
from dfs.master.state.tree.link_batch import LinkBatch
from dfs.master.state.tree.namespace import ResolvedPath
from dfs.master.state.tree.nodes import Directory, File, Node, count_nodes, node_below, stored_size_of
from dfs.master.state.tree.quotas import Growth, growths
from dfs.master.state.versions.rule import Effect
from dfs.net import messages as m
from dfs.net.attributes import changed, with_xattr
from dfs.net.directory_keys import USED, is_stored
from dfs.net.parts import CONTENT_XATTRS, FileFailure, NewAttributes
from dfs.paths import PATH_DEPTH_MAX, is_below, join, parent, shown, split
from dfs.rules.feature_level import LEVEL_USED_DIRECTORIES
from dfs.rules.partial_names import is_saved_upload

COMPOSE_EXTENTS_MAX = 100_000  # extents that one command copies, not counting shared pages; takes about 0.3 s
COMPOSE_SIZE_MAX = 20 * m.COMPOSE_RANGES_MAX  # path components of the sources, which are only read


def _needs_to_compose(request: m.ComposeFile) -> Sequence[Need]:
    needs = [need_to_put(request.path, request.overwrite or request.version > 0, effects.creates_or_replaces_own_part)]
    needs += [need_unless_upload(READ, source.path, effects.is_own_part) for source in request.ranges]
    if request.removed:
        needs.append(need_unless_upload(WRITE, request.removed, effects.completes_own_upload, is_entry=True))
    return needs


def _pruned_after_compose(command: m.ComposeFile) -> Sequence[str]:
    return _with_prunable([command.removed], command.root_depth)[:-1]


def _with_prunable(deleted: Iterable[str], root_depth: int) -> list[str]:
    """Return each path once, after the directories that deleting it may prune: those below the root of its tree."""
    found: dict[str, None] = {}
    for path in deleted:
        new, ancestor = [path], path
        for _ in range(min(path.count("/") - 1, PATH_DEPTH_MAX) - max(0, root_depth)):
            if (ancestor := parent(ancestor)) in found:
                break
            new.append(ancestor)
        found |= dict.fromkeys(reversed(new))
    return list(found)


@mutation(
    m.ComposeFile,
    since=SINCE_TRASHED_REPLACEMENTS,
    paths={"path": LITERAL, "ranges": LITERAL, "removed": LITERAL_OR_EMPTY},
    rights=Rights(_needs_to_compose),
    seals=True,
    changes={"path": Change.CONTENT, _pruned_after_compose: Change.ENTRY, "removed": Change.TREE},
    shares=["ranges"],
    new_chunks=None,
    versions={"path": Effect.PUT, "removed": Effect.PUT},
    batch=Atomic("ranges", COMPOSE_SIZE_MAX),
    is_user_change=True,
)
def compose_file(parts: StateParts, command: m.ComposeFile) -> m.StatReply:
    replication = command.replication or parts.replication
    check_replication(replication)
    mtime_us = modification_us(parts, 0, command.attributes)
    with parts.namespace.reading():
        pieces = _pieces(parts, command.ranges)
    resolved = resolve_file(parts, command, command.path, command.version)
    attributes = attributes_at(parts, resolved, replication, command.attributes)
    file_extents.require_room(parts, command.path, None, extent_tree.count_of(pieces))
    replaced_size = 0 if resolved.node is None else stored_size_of(resolved.node)
    size = sum(source.length for source in command.ranges)
    parts.require_file_size(size * replication)
    growth = growths(resolved, len(resolved.missing) + (resolved.node is None), size * replication - replaced_size)
    removed = _removed_directory(parts, command) if command.removed else None
    if removed is not None and removed.node is not None:
        growth.append(Growth(removed, -count_nodes(removed.node), -stored_size_of(removed.node)))
    parts.quotas.check(growth)
    parts.require_total(growth[0].names, sum(item.stored_size for item in growth))
    file = File(0, 0, mtime_us, parts.changed_us(mtime_us), attributes, 0, extents.EMPTY, rest_ns(command.attributes))
    file_extents.replace_range(parts, file, 0, 0, pieces)
    reply = put_file(parts, command, resolved, file)
    if removed is not None and removed.node is not None:
        parts.forget_directory(removed.path, removed.node)
        parts.namespace.discard(removed, parts.now_us)
        Pruner(parts, command.root_depth).prune(parent(removed.path))
    return reply


def _pieces(parts: StateParts, ranges: tuple[m.FileRange, ...]) -> list[Piece]:
    if len(ranges) > m.COMPOSE_RANGES_MAX:
        raise errors.LimitExceeded(f"request has {len(ranges)} ranges, the limit is {m.COMPOSE_RANGES_MAX}")
    pieces: list[Piece] = []
    for source in ranges:
        file = parts.find(source.path)
        if isinstance(file, Directory):
            raise errors.IsADirectory(f"{shown(source.path)} is a directory; only files have content")
        require_content(source.path, file)
        require_expected(source.path, file, 0, source.version)
        if source.offset < 0 or source.length < 0 or source.offset + source.length > file.size:
            raise errors.InvalidArgument(
                f"range [{source.offset}, +{source.length}) is not within the {file.size} bytes of {shown(source.path)}"
            )
        if source.length:
            pieces += file_extents.pieces_of(parts.chunks, file, source.offset, source.offset + source.length)
        if len(pieces) > COMPOSE_EXTENTS_MAX:
            raise errors.LimitExceeded(
                f"the ranges have more than {COMPOSE_EXTENTS_MAX} extents; merge them with `dfs compact`"
            )
    return pieces


def _removed_directory(parts: StateParts, command: m.ComposeFile) -> ResolvedPath:
    path = command.removed
    if is_below(command.path, path) or split(path)[: command.root_depth] != split(command.path)[: command.root_depth]:
        raise errors.InvalidArgument(f"{shown(path)} must be in the same tree as the new file, and must not contain it")
    resolved, node = existing(parts, path)
    if not isinstance(node, Directory):
        raise errors.NotADirectory(f"{shown(path)} is a file")
    parts.require_removable(path, "removed")
    return resolved


@mutation(
    m.PutDirectory,
    paths={"path": LITERAL},
    rights=Rights(lambda it: [need_to_put(it.path, it.overwrite, effects.creates)]),
    seals=False,
    changes={"path": Change.ENTRY},
    shares=(),
    new_chunks=None,
    versions={},
    is_user_change=True,
)
def put_directory(parts: StateParts, command: m.PutDirectory) -> m.StatReply:
    require_root(parts, command.path, command.root_depth)
    resolved = parts.namespace.locate(command.path, parents=True)
    if isinstance(resolved.node, Directory) and (command.overwrite or _only_adds_key(parts, resolved.node, command)):
        new = command.attributes or NewAttributes()
        attributes = changed(with_implicit(resolved.node.attributes, is_implicit=False), new)
        resolved.node.attributes, resolved.node.ctime_us = attributes, parts.now_us
        parts.namespace.changed(resolved)
        return tree_commands.stat_reply(resolved)
    if resolved.node is not None:
        raise errors.AlreadyExists(error_texts.ALREADY_EXISTS(path=shown(command.path)))
    reply = tree_commands.make_directory(parts, m.MakeDirectory(command.call, command.path, True, command.attributes))
    mark_implicit(parts.namespace.force(command.path).chain[len(resolved.chain) :])
    return reply


def _only_adds_key(parts: StateParts, directory: Directory, command: m.PutDirectory) -> bool:
    """Whether the command makes a key of an existing directory that is none, and changes nothing else about it."""
    new = command.attributes or NewAttributes()
    content = tuple(xattr for xattr in new.xattrs if xattr[0].startswith(CONTENT_XATTRS))
    is_content_only = bool(content) and new == NewAttributes(xattrs=content, creator=new.creator, umask=new.umask)
    return parts.level >= LEVEL_EMPTIED_DIRECTORIES and is_content_only and not is_key(directory)


@mutation(
    m.KeepDirectory,
    since=LEVEL_USED_DIRECTORIES,
    paths={"path": LITERAL},
    rights=on_path(LIST),
    seals=False,
    changes={"path": Change.ENTRY},
    shares=(),
    new_chunks=None,
    versions={},
    is_user_change=False,
)
def keep_directory(parts: StateParts, command: m.KeepDirectory) -> m.Done:
    """The list right suffices, as it does for a watch. The ctime stays, so that no lifecycle rule is delayed."""
    resolved, node = existing(parts, command.path)
    if not isinstance(node, Directory):
        raise errors.NotADirectory(f"{shown(command.path)} is a file")
    if not parts.snapshots.is_in_mirror(command.path):
        node.attributes = with_xattr(node.attributes, *USED)
        parts.namespace.changed(resolved)
    return m.Done()


def _needs_to_delete_many(request: m.DeleteMany) -> Sequence[Need]:
    return [
        need_unless_upload(WRITE, entry.path, partial(effects.deletes_uploads_directory, index), is_entry=True)
        for index, entry in enumerate(request.entries)
    ] or [Need(WRITE)]


def deleted_or_pruned(command: m.DeleteMany | m.ExpireObjects | m.DeleteVersions) -> Sequence[str]:
    return _with_prunable((entry.path for entry in command.entries), command.root_depth)


def _deleted_root(command: m.DeleteMany) -> Sequence[str]:
    return [entry.path for entry in command.entries if entry.path.count("/") == command.root_depth]


@mutation(
    m.DeleteMany,
    paths={"entries": LITERAL},
    rights=Rights(_needs_to_delete_many),
    seals=True,
    changes={deleted_or_pruned: Change.ENTRY, _deleted_root: Change.TREE},
    shares=(),
    new_chunks=None,
    versions={"entries": Effect.DELETE},
    batch=Batch("entries", m.DELETE_ENTRIES_MAX),
    is_user_change=True,
)
def delete_many(parts: StateParts, command: m.DeleteMany) -> m.CommitManyReply:
    def delete(index: int, pruner: Pruner) -> int:
        entry = command.entries[index]
        if len(split(entry.path)) > command.root_depth:
            return len(delete_key(parts, command, entry, pruner).aliases)
        if not entry.is_directory or len(command.entries) > 1:
            raise errors.InvalidArgument(f"{shown(entry.path)} is the root of the tree; delete it by itself")
        _require_no_objects(parts, entry.path, command.hidden)
        tree_commands.delete(parts, m.Delete(command.call, entry.path, recursive=True, skip_trash=True))
        return 0

    return m.CommitManyReply(delete_each(parts, command, delete))


def delete_each(
    parts: StateParts, command: m.DeleteMany | m.DeleteVersions, delete: Callable[[int, Pruner], int]
) -> tuple[FileFailure, ...]:
    """Call `delete` with the index of each entry, and collect its errors. It returns the hard links that it updated."""
    _check_count(command.entries)
    for entry in command.entries:
        require_root(parts, entry.path, command.root_depth)
    pruner, failures, link_count = Pruner(parts, command.root_depth), [], 0
    links = LinkBatch(parts.namespace, parts.now_us)
    with parts.namespace.remembering_directories():
        for index, entry in enumerate(command.entries):
            pruner.links = links if defers_links(parts, entry) else None
            if pruner.links is None:
                links.finish()
            try:
                if link_count + links.alias_count >= LINKED_NAMES_MAX:
                    raise errors.Overloaded("the earlier files of this request had too many hard links; try again")
                updated_count = delete(index, pruner)
                link_count += 0 if pruner.links else updated_count
            except errors.NotADirectory as error:
                failures.append(FileFailure(index, errors.NotFound.code, error.message[:FAILURE_TEXT_MAX]))
            except errors.DfsError as error:
                failures.append(FileFailure(index, error.code, error.message[:FAILURE_TEXT_MAX]))
        links.finish()
    return tuple(failures)


def _check_count(entries: Sequence[m.DeletedEntry]) -> None:
    if len(entries) > m.DELETE_ENTRIES_MAX:
        raise errors.LimitExceeded(f"request has {len(entries)} entries, the limit is {m.DELETE_ENTRIES_MAX}")


def _require_no_objects(parts: StateParts, root: str, hidden: str) -> None:
    """Raise `DirectoryNotEmpty` if a tree has a file, or a directory that `PutDirectory` stored, outside `hidden`."""
    pending, visited = [(root, parts.find(root))], 0
    while pending:
        path, directory = pending.pop()
        assert isinstance(directory, Directory)
        for name, node in visible_in(directory, ""):
            if (visited := visited + 1) > SUBTREE_MAX:
                raise errors.LimitExceeded(f"{shown(root)} has more than {SUBTREE_MAX} directories; delete some first")
            is_hidden = name == hidden or (hidden and parts.level >= LEVEL_HIDDEN_UPLOADS and is_saved_upload(name))
            if isinstance(node, Directory) and is_hidden:
                continue
            if isinstance(node, File) or is_stored(node.attributes.xattrs):
                raise errors.DirectoryNotEmpty(f"{shown(root)} is not empty: it contains {shown(join(path, name))}")
            pending.append((join(path, name), node))


def delete_key(
    parts: StateParts, command: m.DeleteMany | m.DeleteVersions, entry: m.DeletedEntry, pruner: Pruner
) -> ResolvedPath:
    resolved, node = existing(parts, entry.path, with_aliases=pruner.links is None)
    if isinstance(node, Directory) and entry.is_directory:
        pruner.delete_key(resolved, skip_trash=command.skip_trash)
    elif isinstance(node, File) and node.attributes.is_regular and not entry.is_directory:
        deletion = m.Delete(command.call, entry.path, False, command.skip_trash, 0, entry.version)
        tree_commands.delete(parts, deletion, pruner.links)
        pruner.prune(parent(entry.path))
    else:
        raise errors.NotFound(f"{shown(entry.path)} is not a {'directory' if entry.is_directory else 'regular file'}")
    return resolved


@mutation(
    m.ExpireObjects,
    paths={"entries": LITERAL},
    rights=Rights(lambda it: [Need(WRITE, entry.path, is_entry=True) for entry in it.entries] or [Need(WRITE)]),
    seals=True,
    changes={deleted_or_pruned: Change.ENTRY},
    shares=(),
    new_chunks=None,
    versions={"entries": Effect.DELETE},
    batch=Batch("entries", m.DELETE_ENTRIES_MAX),
    is_user_change=True,
)
def expire_objects(parts: StateParts, command: m.ExpireObjects) -> m.CommitManyReply:
    """Check all preconditions first, because deleting one entry changes the ctime of its directory and hard links."""
    _check_count(command.entries)
    unchanged, failures = [], []
    for index, entry in enumerate(command.entries):
        require_rules(parts, entry.path, command.root_depth, command.rules)
        if _is_unchanged(parts.namespace.root, split(entry.path), entry):
            unchanged.append(index)
        else:
            failures.append(FileFailure(index, errors.Conflict.code, "the entry was changed, moved or removed"))
    entries = tuple(command.entries[index] for index in unchanged)
    deleted = delete_many(parts, m.DeleteMany(command.call, entries, command.root_depth, command.skip_trash))
    failures += [replace(failure, index=unchanged[failure.index]) for failure in deleted.failures]
    return m.CommitManyReply(tuple(sorted(failures, key=lambda failure: failure.index)))


def require_rules(parts: StateParts, path: str, root_depth: int, rules: bytes) -> None:
    """Raise `Conflict` unless the root of a path has these lifecycle rules."""
    names = split(path)
    if not 0 <= root_depth < len(names):
        raise errors.InvalidArgument(f"{shown(path)} is not below a root of {root_depth} components")
    root = node_below(parts.namespace.root, names[:root_depth])
    if root is None or (m.RULES_XATTR, rules) not in root.attributes.xattrs:
        raise errors.Conflict(f"the lifecycle rules for {shown(path)} have changed")


def _is_unchanged(node: Node | None, names: Sequence[str], entry: m.ExpiredEntry) -> bool:
    for name in names:
        if not isinstance(node, Directory) or node.moved_us >= entry.moved_before_us:
            return False
        node = node.entries.get(name)
    return node is not None and node.ctime_us == entry.ctime_us
