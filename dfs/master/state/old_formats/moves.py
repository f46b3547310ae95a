"""A log of recent renames and deletions, which lets a client find an open file after another client moved it.

Files are indexed by path only, because an inode index would cost about 100 bytes per file. A bounded log is enough for
clients that poll every few seconds. It is not checkpointed, so a restarted master may have to answer "unknown".

A client discards its unwritten data when it learns that the file was deleted, so that answer must be certain. Two cases
make it uncertain. A file may have left a deleted directory in a rename that is no longer in the log. And two files can
have the same inode: one restored from a snapshot, and the original, which had been moved elsewhere.
"""

from collections import deque
from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple

from dfs.master.state.tree.nodes import Directory, Node
from dfs.paths import is_below

MOVES_MAX: Final = 20_000  # log entries; about 500 bytes each
DIRECTORIES_MAX: Final = 1_000  # log entries for directories; each lookup scans all of these
SOURCES_MAX: Final = 8  # former paths recorded per entry
CANDIDATES_MAX: Final = 30  # candidate paths per lookup


class Move(NamedTuple):
    """A rename, or a deletion if `target` is "". `sources` are the node's former paths, newest first."""

    number: int
    time_us: int
    inode: int
    sources: tuple[str, ...]
    target: str
    is_directory: bool


class MoveLog:
    """Recent renames and deletions, oldest first."""

    def __init__(self) -> None:
        self._count = 0
        self._moves: deque[Move] = deque()
        self._directories: deque[Move] = deque()  # the entries for directories
        self._latest: dict[int, Move] = {}  # by inode
        self._duplicates_below = 0  # inode numbers below this may have been duplicated by a snapshot restore
        self.forgotten_us = 0  # time of the newest change that is no longer in the log

    def record(self, node: Node, source: str, target: str, time_us: int) -> None:
        """Record that a node was renamed, deleted (`target` is "") or undeleted."""
        self._count += 1
        before = self._latest.get(node.inode)
        earlier = before.sources[: SOURCES_MAX - 1] if before is not None and before.target == source else ()
        move = Move(self._count, time_us, node.inode, (source, *earlier), target, isinstance(node, Directory))
        self._moves.append(move)
        self._latest[node.inode] = move
        if move.is_directory:
            self._directories.append(move)
        while len(self._moves) > MOVES_MAX or len(self._directories) > DIRECTORIES_MAX:
            self._forget()

    def _forget(self) -> None:
        oldest = self._moves.popleft()
        self.forgotten_us = oldest.time_us
        if self._latest[oldest.inode] is oldest:
            del self._latest[oldest.inode]
        if oldest.is_directory:
            self._directories.popleft()

    def forget(self, now_us: int, next_inode: int) -> None:
        """Clear the list of recent renames after a snapshot restore or a checkpoint load.

        A restore brings back inodes that are listed as moved or deleted, and a checkpoint may follow a restore.
        """
        self._moves.clear()
        self._directories.clear()
        self._latest.clear()
        self.forgotten_us, self._duplicates_below = now_us, next_inode

    def find(self, path: str, inodes: Sequence[int], as_of_us: int) -> str | None:
        """Return the current path of the file that was at `path`, "" if it was deleted, or None if unknown.

        `inodes` are those of the file and its ancestors, innermost first. `as_of_us` is no later than the last time at
        which the file was known to be at `path`.
        """
        names, is_sure = path.split("/"), as_of_us >= self.forgotten_us
        for height, inode in enumerate(inodes):
            first = self._latest.get(inode)
            if first is None:
                continue
            if inode >= self._duplicates_below or "/".join(names[: len(names) - height]) in first.sources:
                break  # the innermost node that has moved since the client saw the file
            is_sure = False  # another node with this inode moved, and its entry may hide a move of this one
        else:
            return None
        if not first.target:
            return "" if not height or is_sure else None
        candidate = "/".join((first.target, *names[len(names) - height :]))
        gone: Move | None = None
        for move in self._directories_since(first):
            source = move.sources[0]
            is_back = gone is not None and (gone.inode, gone.sources[0]) == (move.inode, source)
            if is_back or (gone is None and is_below(candidate, source)):
                gone = None if move.target else move
                candidate = (move.target or source) + candidate[len(source) :]
        if gone is None:
            return candidate
        return "" if is_sure else None

    def candidate_paths(self, path: str) -> tuple[str, ...]:
        """Return the paths to which renames of ancestor directories may have moved the file at `path`.

        This serves clients that do not know the ancestors' inodes. The caller must check the inode at each path.
        """
        found, above = {path: None}, set(_above(path))
        for move in self._directories:
            source, target = move.sources[0], move.target
            if not target or source not in above:
                continue
            for candidate in [known for known in found if is_below(known, source)]:
                if len(found) <= CANDIDATES_MAX:
                    found[target + candidate[len(source) :]] = None
                    above.update(_above(target + candidate[len(source) :]))
        return tuple(found)[1:]

    def _directories_since(self, first: Move) -> list[Move]:
        found = []
        for move in reversed(self._directories):
            if move.number <= first.number:
                break
            found.append(move)
        found.reverse()
        return found


def _above(path: str) -> Iterator[str]:
    """Yield the ancestors of a path, innermost first, excluding the root."""
    while path := path.rpartition("/")[0]:
        yield path
