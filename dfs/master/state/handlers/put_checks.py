"""The handler for `CheckPut`, which only reads the state."""

from contextlib import suppress

from dfs.errors import AlreadyExists, InvalidArgument, IsADirectory, TailOpen
from dfs.master.state import error_texts
from dfs.master.state.handlers.content_commands import check_replication
from dfs.master.state.handlers.tree_commands import require_expected
from dfs.master.state.implicit_directories import require_root
from dfs.master.state.operations.version_effects import kept_usage
from dfs.master.state.parts import StateParts
from dfs.master.state.queries.files import require_content
from dfs.master.state.tree.nodes import Directory, stored_size_of
from dfs.master.state.versions.rule import Effect
from dfs.net import messages as m
from dfs.paths import shown


def check_put(parts: StateParts, query: m.CheckPut) -> m.Done:
    path, replication = query.path, query.replication or parts.replication
    check_replication(replication)
    if query.size < 0:
        raise InvalidArgument(f"the size must not be negative, got {query.size}")
    require_root(parts, path, query.root_depth)
    parts.namespace.check_changeable(path)
    resolved = parts.namespace.look(path, parents=True, with_aliases=False)
    old = resolved.node
    if isinstance(old, Directory):
        raise IsADirectory(f"{shown(path)} is a directory")
    if old is not None:
        require_content(path, old)
        require_expected(path, old, 0, query.version)
        if not (query.overwrite or query.version):
            raise AlreadyExists(error_texts.ALREADY_EXISTS(path=shown(path)))
    growth = query.size * replication - (0 if old is None else stored_size_of(old))
    # Tails that reserve the room are sealed only for the commit.
    with suppress(TailOpen), parts.quotas.keeping(kept_usage(parts, {path: Effect.PUT})):
        parts.require_file_room(len(resolved.missing) + (old is None), growth, resolved)
    return m.Done()
