"""A table by path whose lookups of a subtree, or of the ancestors of a path, do not depend on its other rows."""

from bisect import bisect_left
from collections.abc import Mapping
from typing import Any

from dfs.paths import ROOT, known_ancestry


class PathTable[ValueT](dict[str, ValueT]):
    """A dict with a sorted index of its keys. Change it only by assignment, `update`, `del` and `pop`."""

    def __init__(self) -> None:
        super().__init__()
        self._paths: list[str] = []
        self._length_max = 0  # at least that of the longest path

    def __setitem__(self, path: str, value: ValueT) -> None:
        super().__setitem__(path, value)
        index = bisect_left(self._paths, path)
        if self._paths[index : index + 1] != [path]:
            self._paths.insert(index, path)
            self._length_max = max(self._length_max, len(path))

    def update(self, rows: Mapping[str, ValueT], /) -> None:  # type: ignore[override]
        for path, value in rows.items():
            self[path] = value

    def __delitem__(self, path: str) -> None:
        self.pop(path)

    def pop(self, path: str, /, *default: Any) -> Any:
        if path in self:
            del self._paths[bisect_left(self._paths, path)]
        return super().pop(path, *default)

    def paths_below(self, path: str, limit: int | None = None) -> list[str]:
        """Return the sorted paths at or below `path`. Of those below it, return only the first `limit`."""
        if not self._paths:
            return []
        prefix = "" if path == ROOT else path
        start, stop = bisect_left(self._paths, prefix + "/"), bisect_left(self._paths, prefix + "0")  # "0" follows "/"
        below = self._paths[start : stop if limit is None else min(stop, start + limit)]
        return [path, *below] if prefix in self else below

    def paths_above(self, path: str) -> list[str]:
        """Return the sorted paths at or above `path`."""
        return known_ancestry(path, self, self._length_max)
