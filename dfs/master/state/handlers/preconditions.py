"""The `version` and `if_extents` preconditions of the commands that change the content of a file."""

from __future__ import annotations

from itertools import zip_longest

from dfs.errors import Conflict, LimitExceeded
from dfs.master.state import error_texts, file_extents
from dfs.master.state.parts import StateParts
from dfs.master.state.queries import lineage
from dfs.master.state.tree.nodes import File
from dfs.net import messages as m
from dfs.net.messages.relocations import IF_EXTENTS_MAX
from dfs.paths import shown

Conditional = m.CommitFile | m.Truncate | m.WriteRange


def require_version(parts: StateParts, command: Conditional, file: File) -> None:
    """Raise `Conflict` unless a command accepts the current version of a file."""
    if command.version and not file_extents.has_version(file, command.version) and not _is_later(parts, command, file):
        raise Conflict(
            error_texts.VERSION_DIFFERS(path=shown(command.path), expected=command.version, version=file.version)
        )


def _is_later(parts: StateParts, command: Conditional, file: File) -> bool:
    """Return whether the file has a successor of the expected version that satisfies `if_extents`."""
    expected = command.if_extents
    if expected is None or not 0 < command.version < file.version or lineage.is_lost(parts, command.version):
        return False
    if len(expected) > IF_EXTENTS_MAX:
        raise LimitExceeded(f"a request can expect at most {IF_EXTENTS_MAX} extents, not {len(expected)}")
    if not expected:
        return True
    if isinstance(command, m.Truncate):
        start, stop = command.size, file.size
    else:
        start = command.offset if isinstance(command, m.WriteRange) else 0
        stop = start + sum(length for _, _, length in expected)
    if not 0 <= start < stop <= file.size:
        return False
    found = (extent for _, extent in file_extents.extents_in(parts.chunks, file, start, stop))
    return all(one == other for one, other in zip_longest(found, expected))
