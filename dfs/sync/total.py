"""The number of bytes that a sync copies, for its progress bar.

The plan of a sync runs only a few files ahead of the transfers. Once a bar appears, a second plan therefore counts the
rest in the background, and changes nothing. Both plans visit the paths in the same order, so the one that reaches a
path first counts it, and a file that has been copied in the meantime is not missed.
"""

import threading
from collections.abc import Callable, Iterator
from functools import partial

from dfs.sync.plan import Action, Entry, Listing, PlanOptions, Step, Type, plan_tree


class Total:
    """Thread-safe. The methods return the sizes to add to the total."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._position: list[str] = []  # the last path that was counted
        self._linked: set[Entry] = set()  # the counted files that have several hard links
        self._size = 0
        self._is_final = False

    def add(self, step: Step) -> int:
        """Count a step of either plan, unless the other one is further ahead."""
        if step.entry.type is not Type.FILE or step.action not in (Action.ADD, Action.REPLACE, Action.UNCHANGED):
            return 0
        position = step.path.split("/")
        with self._lock:
            if self._is_final or position <= self._position or step.entry in self._linked:
                return 0
            self._position = position
            if step.entry.inode:
                self._linked.add(step.entry)
            size = 0 if step.action is Action.UNCHANGED else step.entry.size
            self._size += size
        return size

    def finish(self, size: int) -> int:
        """Replace the estimate with the size that the real plan has found."""
        with self._lock:
            self._is_final = True
            return size - self._size

    def count_ahead(
        self, list_source: Callable[[str], Listing], list_target: Callable[[str], Listing], plan_options: PlanOptions
    ) -> Iterator[int]:
        """Run the second plan."""
        source, target = partial(self._list, list_source), partial(self._list, list_target)
        return map(self.add, plan_tree(source, target, plan_options._replace(is_forced=True)))

    def _list(self, lister: Callable[[str], Listing], directory: str) -> Listing | None:
        """List a directory, unless it has been counted or cannot be read."""
        names = directory.split("/") if directory else []
        if self._is_final or names < self._position[: len(names)]:
            return None
        try:
            return lister(directory)
        except FileNotFoundError, NotADirectoryError, PermissionError:
            return None
