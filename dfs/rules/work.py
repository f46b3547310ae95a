"""The work that the paths of a command cause on a master. A unit takes about a microsecond.

Clients size their batches with these figures, and the masters enforce them (dfs.master.state.tree.budget). They affect
how log entries replay, and can change only with a new feature level.
"""

from typing import Final

WORK_MAX: Final = 80_000
ENTRY_WORK: Final = 30  # of creating, changing or removing one name
COMPONENT_WORK: Final = 3  # of each component of its path
DIRECTORY_WORK: Final = 12  # of creating or pruning one of its directories
VERSIONED_FACTOR: Final = 3  # a versioned directory keeps the old file and records the change


def path_work(path: str) -> int:
    return ENTRY_WORK + COMPONENT_WORK * path.count("/")


class BatchWork:
    """The work of the entries of one batch. Each directory counts once, because it may be created or pruned."""

    def __init__(self) -> None:
        self.total = 0
        self.directories = {""}

    def add(self, path: str, *, is_versioned: bool = False) -> None:
        work, directory = path_work(path), path
        while (directory := directory.rpartition("/")[0]) not in self.directories:
            self.directories.add(directory)
            work += DIRECTORY_WORK
        self.total += work * (VERSIONED_FACTOR if is_versioned else 1)
