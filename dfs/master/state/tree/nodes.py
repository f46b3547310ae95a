"""The nodes of the namespace: files, directories, and the sorted entry table of a directory.

A node stores neither its name nor its parent, so it can belong to several trees (dfs.master.state.tree.sharing).

An entry table is compact at any size, from empty to millions of entries. Names are sorted in code point order, which is
UTF-8 byte order, in blocks of at most `BLOCK_MAX`. A block's names form one bytes object, delimited and enclosed by NUL
bytes, so a name costs its length plus one byte and is found by `bytes.find`. A block's nodes form a parallel tuple,
which the garbage collector stops tracking if it holds only files. There is no hash table and no separate sorted index,
a listing page costs O(page size), and all masters iterate in the same order. Block boundaries depend on a master's
history, so no result may depend on them.
"""

import re
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import chain, filterfalse, islice
from typing import TypeGuard

import msgspec

from dfs.master.state.tree.share_counts import ShareCounts
from dfs.net.attributes import DIRECTORY, Attributes

BLOCK_MAX = 64  # names per block; a larger block is split. An insertion copies the block, which takes 2 microseconds
_NUL = b"\0"
_PAST = b"\0\xff"  # name + _PAST sorts after any block that starts with the name, because UTF-8 never contains 0xff


NANOSECONDS = tuple(range(1000))  # shared int objects for `mtime_rest_ns`, which saves 32 bytes per file


class EntryTable[NodeT]:
    """The entries of a directory: a sorted map from name to node, stored in blocks of consecutive names.

    There is always at least one block, and a block is empty only if it is the only one. `sharers` is the number of
    directories, live or in snapshots, that share these entries copy-on-write (dfs.master.state.tree.sharing).

    Different tables can share blocks and nodes as well. Only a node that `own` returned may be modified or removed.
    """

    __slots__ = ("_count", "_names", "_nodes", "_shares", "sharers")

    def __init__(self) -> None:
        self.sharers = 1
        self._count = 0
        self._names: list[bytes] = [_NUL]
        self._nodes: list[tuple[NodeT, ...]] = [()]
        self._shares: ShareCounts | None = None  # None until the table first shares a block or node

    def __len__(self) -> int:
        return self._count

    @property
    def may_share(self) -> bool:
        """Whether other tables may contain some of these nodes. Differs between masters; only for fast paths."""
        return self._shares is not None

    def shares(self, item: NodeT | tuple[NodeT, ...]) -> bool:
        """Whether a block of this table is also in another table, or a node of this table also in another block."""
        return self._shares is not None and item in self._shares

    def _block(self, key: bytes) -> int:
        """Return the index of the block for `key`: the last block whose first name is not greater than it."""
        if len(self._names) == 1:
            return 0
        return max(0, bisect_right(self._names, _NUL + key + _PAST) - 1)

    def get(self, name: str) -> NodeT | None:
        key = name.encode("utf-8", "surrogatepass")
        block = self._block(key) if len(self._names) > 1 else 0
        names = self._names[block]
        offset = names.find(_NUL + key + _NUL)
        return None if offset < 0 else self._nodes[block][names.count(_NUL, 0, offset)]

    def own(self, name: str, clone: Callable[[NodeT], NodeT]) -> NodeT | None:
        """Like `get`, but first replace a node that another table also contains with `clone(node)`."""
        key = name.encode("utf-8", "surrogatepass")
        block = self._block(key) if len(self._names) > 1 else 0
        names, nodes, shares = self._names[block], self._nodes[block], self._shares
        offset = names.find(_NUL + key + _NUL)
        if offset < 0:
            return None
        index = names.count(_NUL, 0, offset)
        node = nodes[index]
        if shares is not None and (nodes in shares or node in shares):
            self._leave_block(nodes)
            shares.drop(node)
            node = clone(node)
            self._nodes[block] = (*nodes[:index], node, *nodes[index + 1 :])
        return node

    @staticmethod
    def replace_in(
        tables: Iterable[EntryTable[NodeT]], name: str, make: Callable[[NodeT], NodeT], shares: ShareCounts
    ) -> list[tuple[NodeT, bool]]:
        """Replace the entry `name` of distinct tables with `make(node)`. They share what they have shared before.

        Return each old node, and whether it has lost its last holder.
        """
        key = name.encode("utf-8", "surrogatepass")
        holders: dict[int, list[tuple[EntryTable[NodeT], int]]] = {}  # by id() of a block
        for table in tables:
            block = table._block(key)
            holders.setdefault(id(table._nodes[block]), []).append((table, block))
        made: dict[int, NodeT] = {}  # by id() of an old node
        replaced: dict[int, tuple[NodeT, bool]] = {}
        for group in holders.values():
            table, block = group[0]
            names, nodes = table._names[block], table._nodes[block]
            index = names.count(_NUL, 0, names.index(_NUL + key + _NUL))
            old = nodes[index]
            if id(old) in made:
                shares.add((made[id(old)],))
            else:
                made[id(old)] = make(old)
            new = (*nodes[:index], made[id(old)], *nodes[index + 1 :])
            shares.add([new] * (len(group) - 1))
            for table, block in group:
                table._nodes[block], is_kept = new, shares.drop(nodes)
            if is_kept:
                shares.add(nodes)
            replaced[id(old)] = old, not shares.drop(old)
        return list(replaced.values())

    def _leave_block(self, nodes: tuple[NodeT, ...]) -> None:
        """Prepare to replace a block with a copy. If another table keeps the block, its nodes gain a holder."""
        if self._shares is not None and self._shares.drop(nodes):
            self._shares.add(nodes)

    def add(self, name: str, node: NodeT) -> None:
        """Add an entry. The name must not exist."""
        key = name.encode("utf-8", "surrogatepass")
        block = self._block(key) if len(self._names) > 1 else 0
        names, nodes = self._names[block], self._nodes[block]
        self._count += 1
        if key > names[names.rfind(_NUL, 0, -1) + 1 : -1]:
            if len(nodes) >= BLOCK_MAX and block == len(self._names) - 1:
                # Start a new block instead of splitting, so that insertions in sorted order leave full blocks.
                self._names.append(_NUL + key + _NUL)
                self._nodes.append((node,))
                return
            names, nodes = names + key + _NUL, (*nodes, node)
        else:
            known = names.split(_NUL)
            index = bisect_left(known, key, 1, len(known) - 1)
            known.insert(index, key)
            names, nodes = _NUL.join(known), (*nodes[: index - 1], node, *nodes[index - 1 :])
        if self._shares is not None:
            self._leave_block(self._nodes[block])
        self._names[block], self._nodes[block] = names, nodes
        if len(nodes) > BLOCK_MAX:
            self._split(block)

    def extend(self, names: Sequence[str], nodes: Sequence[NodeT]) -> None:
        """Append entries whose names are sorted and follow all present ones. The blocks are as after `add`."""
        start = 0
        while start < len(nodes):
            if len(self._nodes[-1]) >= BLOCK_MAX:
                self._names.append(_NUL)
                self._nodes.append(())
            stop = start + BLOCK_MAX - len(self._nodes[-1])
            self._leave_block(self._nodes[-1])
            self._names[-1] += "\0".join(names[start:stop]).encode("utf-8", "surrogatepass") + _NUL
            self._nodes[-1] += tuple(nodes[start:stop])
            start = stop
        self._count += len(nodes)

    def _split(self, block: int) -> None:
        known, nodes = self._names[block].split(_NUL), self._nodes[block]
        middle = len(nodes) // 2
        first, second = known[: middle + 1], known[middle + 1 :]
        self._names[block : block + 1] = [_NUL.join([*first, b""]), _NUL.join([b"", *second])]
        self._nodes[block : block + 1] = [nodes[:middle], nodes[middle:]]

    def remove(self, name: str) -> None:
        """Remove an entry. The name must exist."""
        key = name.encode("utf-8", "surrogatepass")
        block = self._block(key)
        names, nodes = self._names[block], self._nodes[block]
        start = names.index(_NUL + key + _NUL)
        index, stop = names.count(_NUL, 0, start), start + 1 + len(key)
        self._count -= 1
        self._leave_block(nodes)
        if len(nodes) == 1 and len(self._names) > 1:
            del self._names[block], self._nodes[block]
        else:
            self._names[block] = names[:start] + names[stop:]
            self._nodes[block] = (*nodes[:index], *nodes[index + 1 :])

    def items(self) -> Iterator[tuple[str, NodeT]]:
        for names, nodes in zip(self._names, self._nodes, strict=True):
            yield from zip(decode_names(names), nodes, strict=True)

    def unshared_items(self, other: EntryTable[NodeT], after: str) -> Iterator[tuple[str, NodeT]]:
        """Yield the entries after the name `after`, except those in blocks that `other` contains too."""
        if other is self:
            return
        shared = set(map(id, other._nodes))
        for block in range(self._block(after.encode("utf-8", "surrogatepass")), len(self._names)):
            if id(nodes := self._nodes[block]) not in shared:
                entries = zip(decode_names(self._names[block]), nodes, strict=True)
                yield from (entry for entry in entries if entry[0] > after)

    def nodes(self) -> Iterator[NodeT]:
        return chain.from_iterable(self._nodes)

    def blocks(self) -> Iterator[tuple[bytes, tuple[NodeT, ...]]]:
        """Yield the encoded names (see `decode_names`) and the nodes of each block."""
        return zip(self._names, self._nodes, strict=True)

    def joined_names(self) -> bytes:
        """Return all names in order, each preceded by a NUL byte."""
        return b"".join([names[:-1] for names in self._names])

    def select[FoundT](
        self, is_wanted: Callable[[NodeT], TypeGuard[FoundT]], after: str
    ) -> Iterator[tuple[str, FoundT]]:
        """Yield the directory entries after the name `after` whose node passes `is_wanted`.

        Blocks of names without a match are not decoded.
        """
        first = self._block(after.encode("utf-8", "surrogatepass")) if after else 0
        for names, nodes in zip(self._names[first:], self._nodes[first:], strict=True):
            if any(map(is_wanted, nodes)):
                entries = zip(decode_names(names), nodes, strict=True)
                yield from ((name, node) for name, node in entries if is_wanted(node) and name > after)

    def has_name_over(self, size: int) -> bool:
        """Whether any name is longer than `size` bytes. Takes 20 ms per million names."""
        find = re.compile(rb"[^\0]{%d}" % (max(0, size) + 1)).search
        return any(map(find, self._names))

    def page(self, after: str, limit: int) -> tuple[list[tuple[str, NodeT]], bool]:
        """Return up to `limit` entries whose names sort after `after`, and whether more follow."""
        key = after.encode("utf-8", "surrogatepass")
        block = self._block(key)
        known = self._names[block].split(_NUL)
        start = bisect_right(known, key, 1, len(known) - 1) - 1
        found: list[tuple[str, NodeT]] = []
        for number in range(block, len(self._names)):
            entries = zip(decode_names(self._names[number]), self._nodes[number], strict=True)
            found += islice(entries, start, start + limit + 1 - len(found))
            start = 0
            if len(found) > limit:
                del found[limit:]
                return found, True
        return found, False

    def free_in_steps(self) -> Iterator[tuple[NodeT, ...]]:
        """Remove all entries, one block at a time from the end, and yield the nodes that no other table contains."""
        while len(self._names) > 1:
            self._names.pop()
            yield self._release_block(self._nodes.pop())
        nodes = self._nodes[0]
        self._names, self._nodes, self._count = [_NUL], [()], 0
        yield self._release_block(nodes)

    def release(self) -> list[NodeT]:
        """Give up all entries of a table that is no longer used; return the nodes that no other table contains."""
        freed: list[NodeT] = []
        for nodes in self._nodes:
            freed += self._release_block(nodes)
        return freed

    def _release_block(self, nodes: tuple[NodeT, ...]) -> tuple[NodeT, ...]:
        if self._shares is None:
            return nodes
        return () if self._shares.drop(nodes) else tuple(filterfalse(self._shares.drop, nodes))

    def first(self) -> tuple[str, NodeT] | None:
        """Return the first entry, or None if the table is empty."""
        if not self._count:
            return None
        names = self._names[0]
        return names[1 : names.index(_NUL, 1)].decode("utf-8", "surrogatepass"), self._nodes[0][0]

    def before(self, name: str) -> tuple[str, NodeT] | None:
        """Return the last entry whose name sorts before `name`, or None."""
        for block in range(self._block(name.encode("utf-8", "surrogatepass")), -1, -1):
            names = decode_names(self._names[block])
            if index := bisect_left(names, name):
                return names[index - 1], self._nodes[block][index - 1]
        return None

    def last_name(self) -> str:
        """Return the last name, or "" if the table is empty."""
        names = self._names[-1]
        return names[names.rfind(_NUL, 0, -1) + 1 : -1].decode("utf-8", "surrogatepass")

    def mapped(self, clone: Callable[[NodeT], NodeT]) -> EntryTable[NodeT]:
        """Return a private copy of the directory entries in which each node is replaced by `clone(node)`."""
        made: EntryTable[NodeT] = EntryTable()
        made._count = self._count
        made._names = self._names.copy()
        made._nodes = [tuple([clone(node) for node in nodes]) for nodes in self._nodes]
        return made

    def forked(self, shares: ShareCounts) -> EntryTable[NodeT]:
        """Return a table that shares all blocks with this one, copy-on-write. Takes 5 ms per million entries."""
        made: EntryTable[NodeT] = EntryTable()
        if self._count:
            made._count, made._names, made._nodes = self._count, self._names.copy(), self._nodes.copy()
            made._shares = self._shares = shares
            shares.add(self._nodes)
        return made

    def append_shared(
        self, source: EntryTable[NodeT], block: int, start: int, stop: int, shares: ShareCounts
    ) -> tuple[bytes, tuple[NodeT, ...]]:
        """Append the entries `start:stop` of a block of `source`, sharing their nodes, and return them as a block.

        Raise ValueError unless they sort after all present names.
        """
        names, nodes = source._names[block], source._nodes[block]
        is_whole = not start and stop >= len(nodes)
        if not is_whole:
            names, nodes = _NUL.join([b"", *names[1:-1].split(_NUL)[start:stop], b""]), nodes[start:stop]
        last_names, last_nodes = self._names[-1], self._nodes[-1]
        if names[1 : names.index(_NUL, 1)] <= last_names[last_names.rfind(_NUL, 0, -1) + 1 : -1]:
            raise ValueError("directory entries are out of order")
        self._shares = source._shares = shares
        shares.add((nodes,) if is_whole else nodes)
        if not last_nodes:
            self._names[-1], self._nodes[-1] = names, nodes
        elif is_whole or last_nodes in shares or len(last_nodes) + len(nodes) > BLOCK_MAX:
            self._names.append(names)
            self._nodes.append(nodes)
        else:
            self._names[-1], self._nodes[-1] = last_names + names[1:], last_nodes + nodes
        self._count += len(nodes)
        return names, nodes

    def check_invariants(self) -> None:
        """Raise AssertionError if the blocks are malformed or unsorted."""
        assert len(self._names) == len(self._nodes) >= 1, "block lists differ in length"
        names = [name for block in self._names for name in decode_names(block)]
        assert len(names) == self._count, f"{len(names)} names are stored, the counter is {self._count}"
        assert names == sorted(set(names)), "names are not strictly ascending"
        for block, nodes in zip(self._names, self._nodes, strict=True):
            count = len(list(decode_names(block)))
            assert block.startswith(_NUL), f"a block begins with {block[:1]!r}"
            assert block.endswith(_NUL), f"a block of directory entries has an invalid terminator: {block[-1:]!r}"
            assert count or len(self._names) == 1, "one of several blocks is empty"
            assert count <= BLOCK_MAX, f"a block holds {count} names"
            assert count == len(nodes), "a block has different numbers of names and nodes"


def decode_names(names: bytes) -> list[str]:
    """Return the names of a block of directory entries."""
    return names[1:-1].decode("utf-8", "surrogatepass").split("\0") if len(names) > 1 else []


def time_us(time_ms: int, rest_us: int = 0) -> int:
    """Convert a time to microseconds, as a compact int object.

    CPython over-allocates the result of a product or sum by 16 bytes, but not that of a difference. The `- 0` saves
    these bytes in each of millions of files.
    """
    return time_ms * 1000 + rest_us - 0


class File(msgspec.Struct, gc=False):
    """A file's attributes and extent list. It cannot be part of a reference cycle, so GC tracking is off."""

    inode: int
    version: int
    mtime_us: int
    ctime_us: int  # nearly always shares its int object with `mtime_us` or with other files
    attributes: Attributes
    size: int
    extents: bytes  # see dfs.master.state.content.extents
    mtime_rest_ns: int = 0
    link_count: int = 1  # each name of a file has its own, identical record
    hole_size: int = 0  # derived from `extents`; kept here because every status reports it

    @property
    def mtime_ms(self) -> int:
        return self.mtime_us // 1000

    @property
    def replication(self) -> int:
        return self.attributes.replication


# msgspec overrides these two only to maintain GC tracking, which is off. With the defaults, CPython specializes the
# assignment of a field, which is then three times as fast. Each new hard link assigns to all records of its file.
File.__setattr__, File.__delattr__ = object.__setattr__, object.__delattr__  # type: ignore[method-assign]


@dataclass(slots=True, eq=False)
class Directory:
    """A directory, with usage totals for its subtree that exclude the directory itself."""

    inode: int
    mtime_us: int
    ctime_us: int
    attributes: Attributes = DIRECTORY
    entries: EntryTable[Node] = field(default_factory=EntryTable)
    file_count: int = 0
    directory_count: int = 0
    size: int = 0
    stored_size: int = 0  # size times replication, summed over files
    reach_depth: int = 0  # upper bound on the components of any relative path below (dfs.master.state.tree.path_bounds)
    reach_size: int = 0  # upper bound on the bytes of such a path, including a slash before each component
    mtime_rest_ns: int = 0
    moved_us: int = 0  # the last rename, exchange or undelete; unlike the ctime, it ignores changes of the entries

    @property
    def mtime_ms(self) -> int:
        return self.mtime_us // 1000

    def directories(self, after: str = "") -> Iterator[tuple[str, Directory]]:
        """Yield the subdirectories whose names sort after `after`, in order."""
        return self.entries.select(_is_directory, after) if self.directory_count else iter(())

    def entries_changed(self, now_us: int) -> None:
        self.mtime_us = self.ctime_us = now_us
        self.mtime_rest_ns = 0

    def extend_bounds(self, name: str, node: Node) -> bool:
        """Raise the upper bounds on path depth and length below this directory to cover the entry `name`.

        Return whether either bound (`reach_depth`, `reach_size`) grew.
        """
        depth, size = 1, 1 + name_size(name)
        if isinstance(node, Directory):
            depth, size = depth + node.reach_depth, size + node.reach_size
        if depth <= self.reach_depth and size <= self.reach_size:
            return False
        self.reach_depth, self.reach_size = max(self.reach_depth, depth), max(self.reach_size, size)
        return True


type Node = File | Directory


def _is_directory(node: Node) -> TypeGuard[Directory]:
    return isinstance(node, Directory)


def name_size(name: str) -> int:
    return len(name) if name.isascii() else len(name.encode("utf-8", "surrogatepass"))


def account(chain: Sequence[Directory], node: Node, sign: int) -> None:
    """Add (`sign` 1) or subtract (`sign` -1) the usage of `node` in the totals of its ancestors, `chain`."""
    if isinstance(node, File):
        file_count, size = sign, sign * node.size
        stored_size = size * node.attributes.replication
    else:
        file_count, directory_count = sign * node.file_count, sign * (node.directory_count + 1)
        size, stored_size = sign * node.size, sign * node.stored_size
        for directory in chain:
            directory.directory_count += directory_count
    for directory in chain if file_count or size else ():
        directory.file_count += file_count
        directory.size += size
        directory.stored_size += stored_size


def account_files(directory: Directory, files: Sequence[File], longest_name_size: int) -> None:
    """Add some of its own files to the totals and path bounds of a directory, but not to those of its ancestors."""
    directory.file_count += len(files)
    directory.size += sum([file.size for file in files])
    directory.stored_size += sum([file.size * file.attributes.replication for file in files])
    directory.reach_depth = max(directory.reach_depth, 1)
    directory.reach_size = max(directory.reach_size, 1 + longest_name_size)


def count_nodes(node: Node) -> int:
    """Return the number of files and directories in a subtree, including its root."""
    return 1 if isinstance(node, File) else node.file_count + node.directory_count + 1


def stored_size_of(node: Node) -> int:
    """Return the size of a subtree in bytes, counting all replicas."""
    return node.size * node.attributes.replication if isinstance(node, File) else node.stored_size


def node_below(node: Node | None, names: Iterable[str]) -> Node | None:
    """Return the node at the path components `names` below `node`, or None if there is none."""
    for name in names:
        node = node.entries.get(name) if isinstance(node, Directory) else None
    return node
