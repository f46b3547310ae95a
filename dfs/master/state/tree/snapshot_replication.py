"""Raises the replication factor of files in snapshots, without losing the metadata that the snapshots share.

The snapshots of one directory are walked and changed together, path by path. A file or directory that several of them
share is replaced once, by a node that they share again. Other trees, such as the live one, keep the old node. Changing
one snapshot after the other would instead give each a full copy of its metadata.

A minimum factor per chunk would leave the snapshots untouched, but would outlive the snapshot that needed it.
"""

import heapq
from collections.abc import Iterable, Iterator, Sequence
from itertools import groupby
from operator import itemgetter
from typing import TypeGuard

from dfs.master.state.content.chunkmap import ChunkMap
from dfs.master.state.tree.file_walk import entries_in
from dfs.master.state.tree.nodes import Directory, EntryTable, File, Node, node_below
from dfs.master.state.tree.sharing import Sharing, share
from dfs.net.attributes import with_replication

type Names = tuple[str, ...]  # the components of a path, relative to the root of each snapshot


def paths_after(roots: Sequence[Directory], after: Names) -> Iterator[tuple[Names, list[Node]]]:
    """Yield each path that follows `after` in any of the trees, in depth-first order, with its nodes.

    Entries that trees share as a whole are read once. The trees must not change during iteration.
    """
    levels: list[tuple[Names, Iterator[tuple[str, list[Node]]]]] = []
    directories = _distinct(roots)
    for depth, name in enumerate(after):
        levels.append((after[:depth], _merged(directories, name)))
        directories = _distinct(it.entries.get(name) for it in directories)
    levels.append((after, _merged(directories, "")))
    while levels:
        prefix, entries = levels[-1]
        if (entry := next(entries, None)) is None:
            levels.pop()
            continue
        names, nodes = (*prefix, entry[0]), entry[1]
        yield names, nodes
        if directories := _distinct(nodes):
            levels.append((names, _merged(directories, "")))


def _distinct(nodes: Iterable[Node | None]) -> list[Directory]:
    """Return one directory for each entry table."""
    return list({id(node.entries): node for node in nodes if isinstance(node, Directory)}.values())


def _merged(directories: Sequence[Directory], after: str) -> Iterator[tuple[str, list[Node]]]:
    entries = heapq.merge(*(entries_in(it, after) for it in directories), key=itemgetter(0))
    return ((name, [node for _, node in found]) for name, found in groupby(entries, itemgetter(0)))


class FactorRaise:
    """Raises files to the factor `replication` in the snapshots `roots`."""

    def __init__(self, sharing: Sharing, chunks: ChunkMap, roots: Sequence[Directory], replication: int) -> None:
        self._sharing, self._chunks, self._roots, self._replication = sharing, chunks, roots, replication

    def apply(self, parent: Names, names: Sequence[str]) -> None:
        """Raise the files `names` of the directory `parent`, in each snapshot in which their factor is lower."""
        found = [(root, node) for root in self._roots if isinstance(node := node_below(root, parent), Directory)]
        growth = {id(it.entries): self._growth(it, names) for it in _distinct(node for _, node in found)}
        chains = [([root], size) for root, node in found if (size := growth[id(node.entries)]) is not None]
        for name in parent:
            tables = self._own_tables(chain[-1] for chain, _ in chains)
            for old, is_freed in EntryTable.replace_in(tables, name, _shared, self._sharing.counts):
                if is_freed and isinstance(old, Directory):
                    self._sharing.leave(old.entries)
            for chain, _ in chains:
                child = chain[-1].entries.get(name)
                assert isinstance(child, Directory), "a directory has disappeared from a snapshot"
                chain.append(child)
        tables = self._own_tables(chain[-1] for chain, _ in chains)
        for name in names:
            self._raise_file(tables, name)
        for directory, size in {it: size for chain, size in chains for it in chain}.items():
            directory.stored_size += size

    def _growth(self, directory: Directory, names: Sequence[str]) -> int | None:
        """Return by how much the stored size of a directory grows, or None if none of the files changes."""
        files = [it for it in map(directory.entries.get, names) if self._is_lower(it)]
        return sum([it.size * (self._replication - it.replication) for it in files]) if files else None

    def _is_lower(self, node: Node | None) -> TypeGuard[File]:
        return isinstance(node, File) and node.replication < self._replication

    def _own_tables(self, directories: Iterable[Directory]) -> list[EntryTable[Node]]:
        """Return the entry tables of some directories, after forking those that other directories use too."""
        users: dict[EntryTable[Node], list[Directory]] = {}
        for directory in dict.fromkeys(directories):
            users.setdefault(directory.entries, []).append(directory)
        for table, group in users.items():
            if table.sharers > len(group):
                fork = table.forked(self._sharing.counts)
                fork.sharers, table.sharers = len(group), table.sharers - len(group)
                for directory in group:
                    directory.entries = fork
        return [group[0].entries for group in users.values()]

    def _raise_file(self, tables: Sequence[EntryTable[Node]], name: str) -> None:
        tables = [table for table in tables if self._is_lower(table.get(name))]
        for old, is_freed in EntryTable.replace_in(tables, name, self._raised, self._sharing.counts):
            assert isinstance(old, File), "only a file has a replication factor"
            if is_freed:
                self._chunks.change_file_replication(old.extents, old.replication, self._replication)
            else:
                self._chunks.reference_file(old.extents, self._replication)

    def _raised(self, file: Node) -> Node:
        made: File = file.__copy__()  # type: ignore[union-attr]
        made.attributes = with_replication(made.attributes, self._replication)
        return made


def _shared(directory: Node) -> Node:
    assert isinstance(directory, Directory), "the parent of a file is not a directory"
    return share(directory)
