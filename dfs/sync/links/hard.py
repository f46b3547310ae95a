"""Determine which hard links a sync with -H must create.

Files with several names (hard links) are deferred until the whole tree has been compared. One name, the primary, is
then transferred unless it is up to date, and the other names become hard links to it. One `Step` per such name is held
in memory.

With -H, as with -X, each directory is listed separately, which is slower on large trees.
"""

from collections.abc import Iterator

from dfs.sync.plan import Action, Entry, Step

_COSTS = {Action.UNCHANGED: 0, Action.COMPARE: 1, Action.REPLACE: 2, Action.ADD: 2}  # the cheapest step is the primary


class HardLinks:
    """The names of the source files that have hard links. Only `record` may be called from several threads."""

    def __init__(self) -> None:
        self._by_entry: dict[Entry, list[Step]] = {}  # the size and time in the key guard against a reused inode number
        self._by_path: dict[str, list[Step]] = {}
        self._is_replaced: dict[str, bool] = {}  # by primary whose target is up to date: whether it is a new inode

    def hold(self, step: Step) -> bool:
        """Defer the sync action `step` if its source file has several hard links; return whether it was deferred."""
        if not step.entry.inode or step.action not in _COSTS:
            return False
        names = self._by_path[step.path] = self._by_entry.setdefault(step.entry, [])
        names.insert(0 if names and _COSTS[step.action] < _COSTS[names[0].action] else len(names), step)
        return True

    def primaries(self) -> list[Step]:
        """Return one sync action per hard-linked file, for the name whose data is transferred, sorted by path."""
        return sorted((names[0] for names in self._by_entry.values()), key=lambda step: step.path.split("/"))

    def names(self, path: str) -> list[str]:
        """Return all hard links of the source file `path`, starting with the one whose data is transferred."""
        return [step.path for step in self._by_path.get(path, ())] or [path]

    def existing_count(self, step: Step) -> int:
        """Return how many hard links of the source file already exist in the target, including this path."""
        names = self._by_path.get(step.path, ()) if step.target_inode else ()
        return sum(other.target_inode == step.target_inode for other in names) or 1

    def record(self, path: str, *, is_replaced: bool) -> None:
        """Record that `path` is up to date in the target, so that the file's other names can be linked to it."""
        if path in self._by_path:
            self._is_replaced[path] = is_replaced

    def take_links(self) -> Iterator[tuple[str, Step]]:
        """Yield (existing path, action) for each hard link to create to the files recorded since the last call."""
        recorded, self._is_replaced = self._is_replaced, {}
        for primary, *others in self._by_entry.values():
            if primary.path in recorded:
                inode = 0 if recorded[primary.path] else primary.target_inode
                yield from ((primary.path, step) for step in others if not inode or step.target_inode != inode)
