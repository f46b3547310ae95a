"""Queries about the content of files."""

from __future__ import annotations

from dfs.master.state.parts import StateParts
from dfs.master.state.tree.nodes import File


def is_held(parts: StateParts, file: File) -> bool:
    """Whether a file has a held version, or extends one by record appends. Any other change invalidates its readers."""
    if not parts.holds:
        return False
    history = parts.tails.histories.get(file.inode)
    oldest = history.versions[0] if history is not None and file.version in history.versions else file.version
    return parts.holds.until_ms(file.inode, oldest) > parts.clock_ms
