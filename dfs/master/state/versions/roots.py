"""The table of versioned directories, the *roots*. They cannot nest.

The settings of a root are an attribute of its history, so snapshots and mirrors carry them with the versions.

In a *mirrored* root, no rule applies and nothing expires, because a pull copies the history as files.
"""

from functools import lru_cache
from typing import Final

import msgspec

from dfs.master.state.path_table import PathTable
from dfs.master.state.table import UNCHANGED, Table
from dfs.master.state.tree.detached import components, is_detached
from dfs.master.state.tree.nodes import Directory, Node, count_nodes, node_below
from dfs.net.messages import VersioningSettings, VersioningState, old_versions_text
from dfs.net.stamps import HISTORY, is_temporary
from dfs.paths import ROOT, join, parent

ROOTS_MAX: Final = 10_000  # per cluster
SETTINGS_XATTR: Final = "system.dfs.versioning"


class RootTable(PathTable[bool]):
    """For the path of each root, whether it is *mirrored*: only pulls change its versions, and no rule applies."""

    def above(self, path: str) -> str | None:
        """Return the root at or above a path."""
        return None if not self or is_detached(path) else max(self.paths_above(path), default=None)

    def below(self, path: str) -> list[str]:
        """Return the sorted roots at or below a path."""
        return self.paths_below(path)

    def overlapping(self, path: str) -> list[str]:
        return self.below(path) if (above := self.above(path)) is None else [above]

    def governing(self, path: str) -> str | None:
        """Return the root that keeps the versions of a path, or None if changes of the path keep none."""
        root = self.above(path)
        if root is None or root == path or self[root] or is_temporary(path, root):
            return None
        return root

    def in_history(self, path: str) -> str:
        """Return the directory of a history that has the old versions of a path."""
        root = self.above(path)
        assert root is not None, "the path is in no versioned directory"
        return join(root, HISTORY) + path[len(root.rstrip("/")) :].rstrip("/")

    def rename(self, source: str, target: str) -> None:
        for path in self.below(source):
            self[target + path[len(source) :]] = self.pop(path)

    def usage(self, path: str, directory: Node) -> tuple[int, int]:
        """Return the names and the stored bytes that old versions take in the directory at a path."""
        depth = len(components(path))
        roots = (node_below(directory, components(root)[depth:]) for root in self.below(path) or [path])
        histories = [history for history in map(history_of, roots) if history is not None]
        return sum(map(count_nodes, histories)), sum(history.stored_size for history in histories)

    def quota_advice(self, path: str, directory: Directory) -> str:
        """Return what the error of an exceeded quota says about old versions."""
        names, stored_size = self.usage(path, directory) if self else (0, 0)
        return old_versions_text(names, stored_size) if names > len(self.below(path)) else ""

    def check_invariants(self) -> None:
        for path in self:
            assert path == ROOT or self.above(parent(path)) is None, f"the versioned directory {path} is in another"


def history_of(root: Node | None) -> Directory | None:
    """Return the history that a directory has."""
    history = root.entries.get(HISTORY) if isinstance(root, Directory) else None
    return history if isinstance(history, Directory) else None


def settings_of(history: Directory | None) -> VersioningSettings:
    return VersioningSettings() if history is None else _decoded(history.attributes.xattrs)


@lru_cache(maxsize=1024)
def _decoded(xattrs: tuple[tuple[str, bytes], ...]) -> VersioningSettings:
    try:
        return msgspec.msgpack.decode(dict(xattrs).get(SETTINGS_XATTR, b""), type=VersioningSettings)
    except msgspec.MsgspecError, UnicodeDecodeError:  # a pull was interrupted before it set the attribute
        return VersioningSettings(VersioningState.ENABLED)


class RootRow(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A versioned directory."""

    path: str
    is_mirrored: bool


class RootRows(msgspec.Struct, frozen=True, array_like=True, tag=231):
    rows: list[RootRow]  # sorted by path; absent before LEVEL_VERSIONS


VERSIONED_ROOTS: Final = Table[RootTable, RootRow](
    piece=RootRows,
    export_name="versioned_directory",
    export_fields={},
    rows=lambda roots: ((16 + len(path), RootRow(path, roots[path])) for path in sorted(roots)),
    restore=lambda roots, row: roots.update({row.path: row.is_mirrored}),
    check_invariants=RootTable.check_invariants,
    on_restore=UNCHANGED,
    on_rollback=UNCHANGED,
    on_incarnation_end=UNCHANGED,
    on_directory_rename=RootTable.rename,
)
