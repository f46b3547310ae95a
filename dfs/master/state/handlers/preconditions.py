"""The `version` precondition of the commands that change the content of a file."""

from dfs.errors import Conflict
from dfs.master.state import error_texts, file_extents
from dfs.master.state.parts import StateParts
from dfs.master.state.queries import lineage
from dfs.master.state.tree.nodes import File
from dfs.net import messages as m
from dfs.paths import shown


def require_revision(parts: StateParts, command: m.CommitFile | m.Truncate | m.WriteRange, file: File) -> None:
    """Raise `Conflict` unless a command accepts the current revision of a file."""
    if not command.version or file_extents.has_revision(file, command.version):
        return
    if not (command.accepts_later and 0 < command.version < file.version) or lineage.is_lost(parts, command.version):
        raise Conflict(
            error_texts.REVISION_DIFFERS(path=shown(command.path), expected=command.version, version=file.version)
        )
