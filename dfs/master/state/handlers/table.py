"""The table of all commands. Importing a handler module runs the declarations in it, so each must be listed here."""

from typing import Final

from dfs.master.state.handlers import (  # noqa: F401
    atomic_commits,
    attribute_commands,
    backup_commands,
    batch_commands,
    calendar,
    content_commands,
    delegations,
    directory_delegations,
    edit_commands,
    erasure_commands,
    history_commands,
    hold_commands,
    key_commands,
    link_commands,
    lock_commands,
    mirror_commands,
    object_commands,
    relocation,
    retained_replication,
    schedule_commands,
    server_commands,
    snapshot_commands,
    tail_commands,
    tree_commands,
    tree_steps,
    undelete,
    version_commands,
    versioning_commands,
    write_back,
)
from dfs.master.state.operations.declarations import COMMANDS
from dfs.net import messages as m

__all__ = ["COMMANDS", "MUTATIONS"]

MUTATIONS: Final = frozenset(kind for kind in COMMANDS if issubclass(kind, m.Mutation))
