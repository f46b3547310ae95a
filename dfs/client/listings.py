"""The listings of many directories of one tree, with one request for many small directories."""

from collections.abc import Iterator
from contextlib import suppress
from typing import Final

from dfs import paths
from dfs.client.namespace import NamespaceCalls
from dfs.errors import AccessDenied
from dfs.net.parts import FileStatus, Kind

ENTRIES_PER_REQUEST: Final = 50  # the number of listed entries that costs about as much as one more request
READ_AHEAD_MAX: Final = 200_000  # entries of a tree that is listed at once; this limits the memory use


class Listings:
    """Lists directories for a traversal that may skip some of them.

    Whole trees are read ahead, but never at a higher total cost than one request for each expected directory.
    """

    def __init__(self, namespace: NamespaceCalls) -> None:
        self._namespace = namespace
        self._due: set[str] = set()  # trees to read when the first of their subdirectories is listed
        self._ahead: dict[str, dict[str, FileStatus]] = {}
        self._credit = 0  # the entries that may still be read ahead
        self._last_size: int | None = None  # entries in the tree of the last listing; None if it was read ahead

    def take(self, path: str) -> Iterator[tuple[str, FileStatus]]:
        """Yield the entries of a directory with their names. The `path` of a status is unspecified."""
        if (parent := paths.parent(path)) in self._due:
            self._due.remove(parent)
            with suppress(AccessDenied):  # a grant below it lacks the list right
                self._read_ahead(parent)
        self._last_size, size = None, 0
        if path in self._ahead:
            yield from self._ahead.pop(path).items()
            return
        for entry in self._namespace.list(path):
            size += 1 + entry.file_count + entry.directory_count
            yield entry.path, entry
        self._last_size = size

    def expect(self, path: str, count: int) -> None:
        """Announce that `count` subdirectories of `path`, the directory taken last, will be taken."""
        if self._last_size is None or not count:
            return
        self._credit += count * ENTRIES_PER_REQUEST
        cost = self._last_size + 2 * ENTRIES_PER_REQUEST  # `walk` sends two requests
        if cost <= min(self._credit, READ_AHEAD_MAX):
            self._credit -= cost
            self._due.add(path)

    def discard(self) -> None:
        """Discard the listings that were read ahead."""
        self._ahead.clear()

    def _read_ahead(self, root: str) -> None:
        tree: dict[str, dict[str, FileStatus]] = {}
        for path, status in self._namespace.walk(root):
            directory, _, name = path.rpartition("/")
            if status.kind is Kind.DIRECTORY:
                tree[path] = {}
            if directory in tree:
                tree[directory][name] = status
        self._ahead |= tree
