"""The work that one command may do, so that no command pauses a master for long.

Work is computed from the request and the logical state, never from what the code did, so that all masters and all
releases end a batch at the same entry. dfs.rules.work has the unit. The figures affect how log entries replay, and can
change only with a new feature level.
"""

import math
from typing import Final

from dfs.master.state.content import extents
from dfs.master.state.tree.nodes import File, Node
from dfs.rules import work
from dfs.rules.feature_level import LEVEL_WORK_BUDGET

WORK_MAX = work.WORK_MAX
LINKED_NAMES_MAX: Final = 4_000  # hard links that one command updates
_EXTENT_WORK: Final = 2
XATTR_WORK: Final = 2


class Budget:
    """What is left of the work of one command or step. The first entry always fits, so that a batch makes progress."""

    def __init__(self, level: int = LEVEL_WORK_BUDGET) -> None:
        """At a lower feature `level`, the budget is never spent."""
        self._left = WORK_MAX if level >= LEVEL_WORK_BUDGET else math.inf

    @property
    def is_spent(self) -> bool:
        return self._left <= 0

    def spend(self, units: int) -> None:
        self._left -= units


def work_at(path: str, node: Node | None = None) -> int:
    """Return the work of changing the entry at a full path. `node` is what is there, or is being put there."""
    total = work.path_work(path)
    if node is not None:
        total += XATTR_WORK * len(node.attributes.xattrs)
    if isinstance(node, File):
        return (total + _EXTENT_WORK * extents.weight(node.extents)) * node.link_count
    return total
