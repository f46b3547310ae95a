"""The handler for `CommitTogether`, which commits many files atomically.

All paths, revisions and the combined quota use are validated before any change. The files are then committed by
`commit_many`, in which none of them can fail any more.
"""

from dfs.errors import InvalidArgument, LimitExceeded, NotADirectory
from dfs.master.state.handlers.content_commands import (
    attributes_at,
    check_replication,
    commit_many,
    costly_files,
    needs_to_commit_many,
    require_extents,
    resolve_file,
)
from dfs.master.state.handlers.new_content import check_content
from dfs.master.state.handlers.tree_commands import modification_us
from dfs.master.state.operations.batches import Atomic
from dfs.master.state.operations.declarations import Change, mutation
from dfs.master.state.operations.lookups import follow
from dfs.master.state.operations.rights import Rights
from dfs.master.state.parts import StateParts
from dfs.master.state.tree.namespace import ResolvedPath
from dfs.master.state.tree.nodes import stored_size_of
from dfs.master.state.tree.quotas import Growth, growths
from dfs.master.state.versions.rule import Effect
from dfs.net import messages as m
from dfs.paths import parent, shown
from dfs.rules.feature_level import LEVEL_WORK_BUDGET

NEW_DIRECTORIES_MAX = 5_000


@mutation(
    m.CommitTogether,
    paths={"files": follow()},
    rights=Rights(needs_to_commit_many),
    seals=True,
    changes={"files": Change.CONTENT},
    shares=(),
    new_chunks="chunks",
    versions={"files": Effect.PUT},
    batch=Atomic("files"),
    is_user_change=True,
)
def commit_together(parts: StateParts, command: m.CommitTogether) -> m.CommitManyReply:
    """Create or replace all files, or raise the error of the first invalid one and change nothing."""
    with parts.namespace.remembering_directories():
        _validate(parts, command)
    reply = commit_many(parts, command)
    assert not reply.failures, "a file failed after validation"
    return reply


def _validate(parts: StateParts, command: m.CommitTogether) -> None:
    replication = command.replication or parts.replication
    check_replication(replication)
    check_content(parts, command.chunks, [extent for file in command.files for extent in file.extents])
    paths = {file.path for file in command.files}
    if len(paths) != len(command.files):
        raise InvalidArgument("duplicate file path in request")
    growth: list[Growth] = []
    updated: set[int] = set()  # inodes with hard links that are updated in place
    made: set[str] = set()  # parent directories that this call will create
    costly = costly_files(parts, command)
    for index, file in enumerate(command.files):
        modification_us(parts, file.mtime_ms, file.attributes)
        resolved = resolve_file(parts, command, file.path, file.version, is_costly=index in costly)
        attributes_at(parts, resolved, replication, file.attributes)
        if resolved.aliases and resolved.node is not None and not resolved.breaks_link:
            if resolved.node.inode in updated:
                raise InvalidArgument(f"{shown(file.path)} is a hard link to another file in the same request")
            updated.add(resolved.node.inode)
            require_extents(parts, resolved, len(file.extents))
        new = _missing_directories(resolved, made)
        if conflicts := [above for above in new if above in paths]:
            raise NotADirectory(f"{shown(file.path)}: the same request commits {shown(conflicts[-1])} as a file")
        made.update(new)
        if len(made) > NEW_DIRECTORIES_MAX and parts.level >= LEVEL_WORK_BUDGET:
            raise LimitExceeded(f"a transaction can create at most {NEW_DIRECTORIES_MAX} directories")
        names = len(new) + (resolved.node is None)
        size = sum(extent.length for extent in file.extents) * replication
        parts.require_file_size(size)
        growth += growths(resolved, names, size - (0 if resolved.node is None else stored_size_of(resolved.node)))
    parts.quotas.check(growth)
    parts.require_total(sum(item.names for item in growth), sum(item.stored_size for item in growth))


def _missing_directories(resolved: ResolvedPath, made: set[str]) -> list[str]:
    """Return the missing ancestors of a file that no earlier file needs, deepest first."""
    found, path = [], resolved.path
    for _ in resolved.missing:
        if (path := parent(path)) in made:
            break
        found.append(path)
    return found
