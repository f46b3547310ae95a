"""The work that one command may do, so that no command pauses a master for long.

Work is computed from the request and the logical state, never from what the code did, so that all masters and all
releases end a batch at the same entry. A unit takes about a microsecond. The figures affect how log entries replay, and
can change only with a new feature level.
"""

from collections.abc import Iterable
from typing import Final

from dfs.master.state.content import extents
from dfs.master.state.tree.nodes import File, Node

WORK_MAX = 80_000
ENTRY_WORK: Final = 40  # of creating, changing or removing one name
COMPONENT_WORK: Final = 2  # of each component of its path
_EXTENT_WORK: Final = 2
_XATTR_WORK: Final = 1


class Budget:
    """What is left of the work of one command or step. The first entry always fits, so that a batch makes progress."""

    def __init__(self) -> None:
        self._left = WORK_MAX

    @property
    def is_spent(self) -> bool:
        return self._left <= 0

    def spend(self, work: int) -> None:
        self._left -= work


def work_at(path: str, node: Node | None = None) -> int:
    """Return the work of changing the entry at a full path. `node` is what is there, or is being put there."""
    work = ENTRY_WORK + COMPONENT_WORK * path.count("/")
    if node is not None:
        work += _XATTR_WORK * len(node.attributes.xattrs)
    if isinstance(node, File):
        return (work + _EXTENT_WORK * extents.weight(node.extents)) * node.link_count
    return work


def fitting_count(works: Iterable[int]) -> int:
    """Return how many of these entries one command handles. `works` is consumed no further."""
    budget, count = Budget(), 0
    for count, work in enumerate(works, 1):  # noqa: B007
        budget.spend(work)
        if budget.is_spent:
            break
    return count
