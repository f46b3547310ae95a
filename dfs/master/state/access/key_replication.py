"""The replication factors that an access key may choose.

A factor above the number of chunk servers leaves the cluster degraded, and a key without the write right could not even
undo it. A key's new files and copies therefore get a lower factor instead. They have as many replicas as they would
have had, and no upload fails at its end. Only a request to change the factor is refused.
"""

from contextlib import suppress
from typing import Any

from msgspec.structs import replace

from dfs.errors import DfsError, InvalidArgument
from dfs.master.state.handlers.tree_steps import copied_paths
from dfs.master.state.operations.declarations import COMMANDS, Change
from dfs.master.state.parts import StateParts
from dfs.master.state.tree.namespace import ResolvedPath, files_below, walk
from dfs.master.state.tree.nodes import File, stored_size_of
from dfs.net import messages as m
from dfs.net.attributes import with_replication
from dfs.rules.formatting import count_text


def limit_replication(parts: StateParts, key: m.KeyRecord, command: Any) -> Any:
    """Return a key's resolved command with a factor that the cluster can hold, or raise `InvalidArgument`.

    Files that already have a higher factor, which only an administrator can have set, keep it when they are rewritten.
    """
    if not hasattr(command, "replication"):
        return command
    if not parts.replication < command.replication <= m.REPLICATION_MAX:
        return command  # the handler refuses an invalid factor
    if command.replication <= (limit := parts.replication_max):
        return command
    declared = COMMANDS[type(command)]
    if not declared.makes(Change.CONTENT):
        raise InvalidArgument(
            f"access key {key.name!r} can set a replication of at most {limit}, because the cluster has "
            f"{count_text(parts.staying_server_count, 'chunk server')}"
        )
    existing = min((_replication_at(parts, path) for path in declared.changed(command, Change.CONTENT)), default=0)
    return replace(command, replication=min(command.replication, max(limit, existing)))


def limit_copies(parts: StateParts, command: m.Message) -> None:
    """Lower the factor of the files that a key's successful command has copied to what the cluster can hold."""
    namespace, declared = parts.namespace, COMMANDS[type(command)]
    for target in declared.changed(command, Change.COPY):
        _lower(parts, namespace.force(target), parts.replication_max)
    if declared.makes(Change.COPY_STEP):
        limit = parts.replication_max
        for path in copied_paths(parts):
            if isinstance(node := namespace.node_at(path), File) and node.replication > limit:
                copy = namespace.force(path)
                for name in (copy, *copy.aliases):
                    _lower(parts, name, limit)


def _lower(parts: StateParts, copy: ResolvedPath, limit: int) -> None:
    """Lower the factors of the names in a new file or tree, which is in no snapshot."""
    assert copy.node is not None, "the copy does not exist"
    if all(file.replication <= limit for file in files_below(copy.node)):
        return
    before = stored_size_of(copy.node)
    for node in reversed(list(walk(copy.node))):
        if not isinstance(node, File):
            node.stored_size = sum(map(stored_size_of, node.entries.nodes()))
        elif node.replication > limit:
            parts.chunks.change_file_replication(node.extents, node.replication, limit)
            node.attributes = with_replication(node.attributes, limit)
    for directory in copy.chain:
        directory.stored_size += stored_size_of(copy.node) - before


def _replication_at(parts: StateParts, path: str) -> int:
    with suppress(DfsError):
        return parts.find(path).attributes.replication
    return 0
