"""The live directory tree, with exact usage totals in every directory.

A node stores neither its name nor its parent. Each operation walks its path from the root and updates the totals of the
directories that it passes. A rename is thus O(depth), a subtree in the trash needs no maintenance, and there are no
reference cycles.

From feature level 3 on, the inode index maps an inode back to its paths. Subtrees in the trash and in the unlinked list
(deleted files that may still be open) have internal *detached* paths, so command handlers work on them as on live
files. Each name of a file with hard links has its own `File` record. `locate` resolves all of them, and `changed`
copies a change to the others, so totals, chunk references and snapshots need no special case.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from itertools import islice

from msgspec import structs

from dfs.errors import InvalidName, NotADirectory, NotFound, ReadOnly
from dfs.master.state import error_texts
from dfs.master.state.tree.detached import (
    TRASH_MARK,
    components,
    detached_name,
    is_detached,
    trash_path,
    unlinked_id,
    unlinked_path,
)
from dfs.master.state.tree.inodes import DETACHED, ROOT_INODE, InodeIndex
from dfs.master.state.tree.nodes import Directory, EntryTable, File, Node, account, node_below
from dfs.master.state.tree.sharing import Sharing
from dfs.master.state.tree.tails import TailTable
from dfs.master.state.tree.trash import Trash, Trashed
from dfs.master.state.tree.unlinked import Unlinked, UnlinkedList
from dfs.net.attributes import (
    NO_INHERITANCE,
    UMASK,
    Attributes,
    changed,
    inheritance_of,
    new_directory,
    with_replication,
    without_content_xattrs,
)
from dfs.net.parts import NewAttributes, saturated
from dfs.net.stamps import HISTORY_MARK, split_version
from dfs.paths import (
    INODE_MARK,
    ROOT,
    SNAPSHOTS,
    SNAPSHOTS_MARK,
    check_canonical,
    is_in_trash,
    join,
    shown,
    split,
    split_snapshot,
)
from dfs.rules.inheritance import Inheritance
from dfs.rules.upload_names import UPLOADS

FIRST_ID = 2  # the first inode or revision number to be allocated; the root has inode 1
_NAMES_EXAMINED = 8  # by `unlinked_name`, whose cost must not grow with the number of hard links

type _Chains = dict[str, list[Directory]]  # the directories from the root down to each of some paths
type _Prefixes = dict[int, tuple[str, int]]  # by directory: the prefix of it or of a descendant, and its own length
_TOP_PREFIXES: _Prefixes = {ROOT_INODE: (ROOT, len(ROOT)), DETACHED: (INODE_MARK, len(INODE_MARK))}


@dataclass(slots=True)
class ResolvedPath:
    """A resolved path: the directories from the root to the parent (`chain`), and the node at the path, if any.

    `missing` names the ancestors below the end of `chain` that do not exist yet. It is set only with `parents=True`.
    """

    path: str
    chain: list[Directory]
    missing: tuple[str, ...]
    name: str  # "" for the root
    node: Node | None
    aliases: Sequence[ResolvedPath] = ()  # the other names of a file with hard links; set only by `locate`
    breaks_link: bool = False  # the command replaces this name with a new file and leaves the other names alone
    umask: int = UMASK  # with which `link` creates the missing ancestors

    @property
    def is_root(self) -> bool:
        return not self.chain

    def parent(self) -> ResolvedPath:
        """Return the existing parent directory of a live path other than the root."""
        path = self.path.rpartition("/")[0]
        return ResolvedPath(path or ROOT, self.chain[:-1], (), path.rpartition("/")[2], self.chain[-1])


class _KnownLinks:
    """All names of one file, live and resolved for writing, so that the next change need not resolve them again.

    They are current until the file or an ancestor gains or loses a name, or until anything on their paths may be
    shared. A shared entry table has several sharers, and copying it advances the generation of the share counts.
    """

    def __init__(self, inode: int, index: InodeIndex, sharing: Sharing) -> None:
        self.names: dict[str, ResolvedPath] = {}  # by path, oldest first; the values must not be modified
        self.inode, self._index = inode, index
        self._counts, self._generation = sharing.counts, sharing.counts.generation
        self._tables: dict[Directory, EntryTable[Node]] = {}  # of the ancestors
        self._watched = {inode}

    @property
    def is_current(self) -> bool:
        is_unchanged = self._index.watched is self._watched and self._counts.generation == self._generation
        return is_unchanged and all(it.entries is table and table.sharers == 1 for it, table in self._tables.items())

    def add(self, name: ResolvedPath) -> None:
        """Follow the index, which has gained this name."""
        if name.chain[-1] not in self._tables:
            self._tables.update((it, it.entries) for it in name.chain)
            self._watched.update(it.inode for it in name.chain)
        self.names[name.path], self._index.watched = name, self._watched

    def remove(self, path: str) -> None:
        """Follow the index, which has lost this name."""
        del self.names[path]
        self._index.watched = self._watched


def walk(node: Node) -> Iterator[Node]:
    """Yield a node and its descendants, each directory before its entries, in the same order on every master."""
    stack = [node]
    while stack:
        node = stack.pop()
        yield node
        if isinstance(node, Directory):
            stack += node.entries.nodes()


def files_below(node: Node) -> Iterator[File]:
    """Yield `node` if it is a file, or else all files below it."""
    return (found for found in walk(node) if isinstance(found, File))


def descend(root: Directory, parts: Sequence[str], path: str) -> Node:
    """Return the node at components `parts` below `root`; raise `NotFound` or `NotADirectory`, citing `path`."""
    node: Node = root
    for name in parts:
        if isinstance(node, File):
            raise NotADirectory(error_texts.PARENT_IS_FILE(path=shown(path), name=shown(name)))
        child = node.entries.get(name)
        if child is None:
            raise NotFound(f"{shown(path)} does not exist: there is no {shown(name)}")
        node = child
    return node


def _prefix_of(directory: int, index: InodeIndex, known: _Prefixes) -> str:
    """Return how the paths of a directory's entries begin, or "" in an expired tree. Add its ancestors to `known`."""
    top, below = directory, []
    while top not in known and top > ROOT_INODE and (above := index.first(top)):
        below.append((top, above[1] + "/"))
        top = above[0]
    text, length = known.get(top) or _TOP_PREFIXES.get(top, ("", 0))
    text = text[:length] + "".join([name for _, name in reversed(below)]) if text else ""
    for inode, name in reversed(below):
        length += len(name)
        known[inode] = text, length
    return text


class Namespace:
    """The live directory tree, the trash, and the deleted files that may still be open (the unlinked list).

    The methods that modify them assume that the caller has validated the operation. `sharing` clones the entry
    tables and nodes on a path before a change if a snapshot shares them.
    """

    def __init__(self, sharing: Sharing) -> None:
        self.sharing = sharing
        self.root = Directory(ROOT_INODE, 0, 0)
        self.trash = Trash()
        self.unlinked = UnlinkedList()
        self.tails = TailTable()
        self.next_id = FIRST_ID  # one counter for inodes and revisions, so that new content never reuses a revision
        self.reserved_id: int | None = None  # while set, it takes the place of the next number
        self.index: InodeIndex | None = None  # None before feature level 3
        self.adopt: Callable[[Directory, str, Node], None] | None = None  # set while the index is being built
        self.check_alias: Callable[[str], None] | None = None  # set during a restore: `Restore.check`
        self.has_inheritance = False  # True from LEVEL_INHERITANCE on
        self.has_versions = False  # True from LEVEL_VERSIONS on
        self.has_timelines = False  # True from LEVEL_TIMELINES on
        self.has_former_directories = False  # True from LEVEL_TRASHED_DIRECTORIES on
        self.has_private_uploads = False  # True from LEVEL_PRIVATE_COPIES on
        # The entries other than regular files that the current command has linked (None) or unlinked, in order.
        self.moves: list[tuple[str, Attributes | None]] = []
        self._are_histories_open = False
        self._are_owners_inherited = False
        self._chains: _Chains | None = None  # see `remembering_directories`
        self._read_chains: _Chains | None = None  # see `reading`
        self._read_prefixes: _Prefixes | None = None
        self._known_links: _KnownLinks | None = None  # of the last file with hard links that was resolved for writing
        # Called with the path of each linked subtree that brings directories, its root, and the ancestors created.
        self.on_directories: Callable[[str, Node, int], None] | None = None
        self.has_hard_links = False  # until one exists, batches skip looking for them
        self.changes: list[tuple[int, str, int]] = []  # by the current command, as in `FollowChangesReply.inodes`

    def allocate_id(self) -> int:
        if (reserved := self.reserved_id) is not None:
            self.reserved_id = None
            return reserved
        self.next_id += 1
        return self.next_id - 1

    def reserve_ids(self, count: int) -> tuple[int, int]:
        """Return a half-open range of numbers for later use as `reserved_id`."""
        self.next_id += count
        return self.next_id - count, self.next_id

    # --- lookup

    def locate(self, path: str, *, parents: bool = False, with_aliases: bool = True) -> ResolvedPath:
        """Resolve a path for writing. Directories shared with snapshots are copied, so the result may be modified.

        Raise `InvalidName`, `ReadOnly` (inside a snapshot), `NotADirectory` (an ancestor is a file), `NotFound` (an
        ancestor is missing and `parents` is false) or `Overloaded` (a directory is still being copied, or another name
        of the file is being restored). If `with_aliases` is false, the file's other hard links are not resolved, so it
        may be removed but not changed.
        """
        if SNAPSHOTS_MARK in path or HISTORY_MARK in path:
            self.check_changeable(path)
        resolved = self._walk(path, self._split(path), parents, self.sharing.unshare, self._chains)
        if resolved.node is None:
            if self.index is not None and not path.isascii():
                for name in (*resolved.missing, resolved.name):
                    check_canonical(name.removeprefix(HISTORY_MARK) if self._are_histories_open else name)
        elif with_aliases:
            self._add_aliases(resolved, self.sharing.unshare, self.check_alias)
        return resolved

    def locate_known(self, path: str) -> ResolvedPath:
        """Resolve, for writing, a path that comes from stored metadata, not from a client. Raises only `Overloaded`.

        The path is not validated: earlier feature levels accepted names and path lengths that `locate` refuses.
        """
        resolved = self._walk(path, components(path), False, self.sharing.unshare)
        return self._add_aliases(resolved, self.sharing.unshare)

    def locate_entry(self, directory: ResolvedPath, name: str) -> ResolvedPath:
        """Like `locate_known`, for an entry of a live directory that is resolved for writing and not shared since."""
        assert isinstance(directory.node, Directory), "only a directory has entries"
        assert self.adopt is None, "the inode index is incomplete"
        self.sharing.unshare(directory.node)
        node = directory.node.entries.own(name, self.sharing.clone)
        resolved = ResolvedPath(join(directory.path, name), [*directory.chain, directory.node], (), name, node)
        return self._add_aliases(resolved, self.sharing.unshare)

    def force(self, path: str, *, parents: bool = False, with_aliases: bool = True) -> ResolvedPath:
        """Resolve a valid path for writing. Unlike `locate` this never fails, however much copy-on-write it takes."""
        resolved = self._walk(path, components(path), parents, self.sharing.unshare_now, self._chains)
        return self._add_aliases(resolved, self.sharing.unshare_now) if with_aliases else resolved

    def _add_aliases(
        self,
        resolved: ResolvedPath,
        unshare: Callable[[Directory], None] | None,
        check: Callable[[str], None] | None = None,
    ) -> ResolvedPath:
        node = resolved.node
        if not isinstance(node, File) or node.link_count == 1:
            return resolved
        if check is not None:
            for path in self.paths_of(node.inode):
                if path != resolved.path:
                    check(path)
        names = self._resolve_names(node.inode, unshare)
        names.pop(resolved.path, None)
        resolved.aliases = list(names.values())
        return resolved

    def _resolve_names(self, inode: int, unshare: Callable[[Directory], None] | None) -> dict[str, ResolvedPath]:
        if (known := self._current_links(inode)) is not None:
            return known.names.copy()
        chains: _Chains = {}
        names = {path: self._walk(path, components(path), False, unshare, chains) for path in self.paths_of(inode)}
        if unshare is not None and self.index is not None and not any(map(is_detached, names)):
            self._known_links = _KnownLinks(inode, self.index, self.sharing)
            for name in names.values():
                self._known_links.add(name)
        return names

    def _current_links(self, inode: int) -> _KnownLinks | None:
        known = self._known_links
        return known if known is not None and known.inode == inode and known.is_current else None

    def look(self, path: str, *, parents: bool = False, with_aliases: bool = False) -> ResolvedPath:
        """Resolve a path for reading."""
        resolved = self._walk(path, self._split(path), parents, None, self._read_chains)
        return self._add_aliases(resolved, None) if with_aliases else resolved

    def look_former(self, path: str) -> ResolvedPath:
        """Resolve, for reading, the original path of a deleted entry; raise `NotADirectory`."""
        former = self.former_path(path)
        return self._walk(former, components(former), True, None)

    def split_snapshot(self, path: str) -> tuple[str, tuple[str, ...]] | None:
        """Like `dfs.paths.split_snapshot`, with the current feature level's rules for names.

        The internal path of a deleted file never refers to a snapshot.
        """
        if SNAPSHOTS_MARK not in path:
            return None
        self._split(path)
        return None if is_detached(path) else split_snapshot(path)

    def check_changeable(self, path: str) -> None:
        """Raise `ReadOnly` if a path is a snapshot or inside one, and `InvalidName` if it is `.snapshot` itself."""
        self.check_outside_history(path)
        in_snapshot = self.split_snapshot(path)
        if in_snapshot is None:
            return
        if split_version(path) and self.has_versions:
            raise ReadOnly(f"{shown(path)} is a file version, which is read-only; see `dfs versions`")
        if self.has_former_directories and is_in_trash(path):
            raise ReadOnly(f"{shown(path)} is in the trash, which is read-only; copy it, or see `dfs undelete`")
        directory, inner = in_snapshot
        if not inner:
            raise InvalidName(
                f"{shown(path)}: the name {SNAPSHOTS!r} is reserved for the snapshots of {shown(directory)}; "
                "choose another"
            )
        if len(inner) == 1:
            raise ReadOnly(error_texts.SNAPSHOT_READ_ONLY(path=shown(path)))
        raise ReadOnly(error_texts.INSIDE_SNAPSHOT(path=shown(path)))

    def check_outside_history(self, path: str) -> None:
        if HISTORY_MARK in path and self.has_versions and not self._are_histories_open:
            raise InvalidName(f"{shown(path)} has a name that is reserved for old file versions")

    @contextmanager
    def histories_opened(self) -> Iterator[None]:
        """Enclose a command that treats the old versions of files as ordinary files."""
        self._are_histories_open = self.has_versions
        try:
            yield
        finally:
            self._are_histories_open = False

    @contextmanager
    def remembering_directories(self) -> Iterator[None]:
        """Enclose changes that share no directory with a snapshot, so that they resolve each directory only once."""
        self._chains = {}
        try:
            yield
        finally:
            self._chains = None

    @contextmanager
    def reading(self) -> Iterator[None]:
        """Enclose lookups between which nothing is resolved for writing, so that they resolve each directory once."""
        self._read_chains, self._read_prefixes = {}, {}
        try:
            yield
        finally:
            self._read_chains = self._read_prefixes = None

    def _split(self, path: str) -> Sequence[str]:
        if self.index is None:
            return split(path, has_escapes=False)
        return components(path) if path.startswith(INODE_MARK) else split(path)

    def _walk(
        self,
        path: str,
        names: Sequence[str],
        parents: bool,
        unshare: Callable[[Directory], None] | None,
        chains: _Chains | None = None,
    ) -> ResolvedPath:
        if not names:
            return ResolvedPath(path, [], (), "", self.root)
        adopt = self.adopt if unshare is not None else None
        chain: list[Directory] = []
        node: Node | None = self.root
        if chains and (known := chains.get(path.rpartition("/")[0])) is not None:
            *chain, node = known
        for depth, name in enumerate(names[len(chain) :], len(chain)):
            if node is None:
                if parents:
                    return ResolvedPath(path, chain, tuple(names[depth - 1 : -1]), names[-1], None)
                raise NotFound(f"{shown(path)}: directory {shown('/' + '/'.join(names[:depth]))} does not exist")
            if isinstance(node, File):
                raise NotADirectory(f"{shown(path)}: {shown('/' + '/'.join(names[:depth]))} is a file")
            if not depth and path.startswith(INODE_MARK):
                directory, entry = self._detached(name)
                node = entry.node
            else:
                directory = node
                if unshare is None:
                    node = directory.entries.get(name)
                else:
                    if directory.entries.sharers > 1:
                        unshare(directory)
                    node = directory.entries.own(name, self.sharing.clone)
            chain.append(directory)
            if adopt is not None and node is not None:
                adopt(directory, name, node)
        if chains is not None and adopt is None and len(chain) > 1:
            chains[path.rpartition("/")[0]] = chain.copy()
        return ResolvedPath(path, chain, (), names[-1], node)

    def _detached(self, name: str) -> tuple[Directory, Trashed | Unlinked]:
        """Look up a deleted file or tree by the first component of its internal path.

        Return the usage totals of the area that holds it (the trash or the unlinked list), and its entry there.
        """
        area = self.trash if name.startswith(TRASH_MARK) else self.unlinked
        entry = area.get(int(name[1:])) if name[1:].isascii() and name[1:].isdigit() else None
        if entry is None:
            raise NotFound("the file was deleted")
        return area.totals, entry

    def find(self, path: str) -> Node:
        """Return the node at a path, for reading only; raise `NotFound`, `NotADirectory` or `InvalidName`."""
        must_walk = self._read_chains is not None or path.startswith(INODE_MARK)
        node = None if must_walk else node_below(self.root, split(path, self.index is not None))
        if node is None:
            node = self.look(path).node  # raises a more specific error if an ancestor is the problem
        if node is None:
            raise NotFound(f"{shown(path)} does not exist")
        return node

    def node_at(self, path: str) -> Node | None:
        """Return the node at a path from `paths_of`, for reading only. The path may exceed the length limits."""
        return self._walk(path, components(path), False, None, self._read_chains).node

    def former_path(self, path: str) -> str:
        """Return the original path of the deleted entry that contains an internal path."""
        return self._detached(detached_name(path))[1].path

    def paths_of(self, inode: int) -> list[str]:
        """Return all paths of an inode, live ones first. The list is empty if the inode has been released."""
        known = self._current_links(inode)
        return sorted(self._paths(inode), key=is_detached) if known is None else list(known.names)

    def path_of(self, inode: int) -> str | None:
        """Return the first of `paths_of`, or None, without resolving the names after it."""
        detached = None
        for path in self._paths(inode):
            if not is_detached(path):
                return path
            detached = detached or path
        return detached

    def has_other_live_path(self, inode: int, path: str) -> bool:
        return any(other != path and not is_detached(other) for other in self._paths(inode))

    def _paths(self, inode: int) -> Iterator[str]:
        """Yield the paths of an inode, oldest name first."""
        if inode == ROOT_INODE:
            yield ROOT
            return
        assert self.index is not None, "inodes are not indexed before feature level 3"
        prefixes = {} if self._read_prefixes is None else self._read_prefixes
        previous, prefix = None, ""
        for parent, name in self.index.entries(inode):
            if parent != previous:
                previous, prefix = parent, _prefix_of(parent, self.index, prefixes)
            if prefix:
                yield prefix + name

    def unlinked_name(self, inode: int) -> str | None:
        """Return the internal path of a deleted file that must be kept while it is open.

        Return None if a live name or the trash already keeps the file. Only its oldest hard links are examined; keeping
        a name needlessly merely delays its release.
        """
        paths = []
        for path in islice(self._paths(inode), _NAMES_EXAMINED):
            if unlinked_id(path) is None:
                return None
            paths.append(path)
        return paths[0] if paths else None

    # --- names

    def inheritance(self, directory: Directory) -> Inheritance:
        """Return what the new entries of a directory inherit."""
        own = directory.attributes
        inheritance = inheritance_of(own) if self.has_inheritance else NO_INHERITANCE
        return inheritance._replace(owner=(own.uid, own.gid)) if self._are_owners_inherited and own.uid else inheritance

    @contextmanager
    def owners_inherited(self, is_enabled: bool) -> Iterator[None]:
        """Enclose a command whose new entries belong to the owner of their directory, unless that is root."""
        self._are_owners_inherited = is_enabled
        try:
            yield
        finally:
            self._are_owners_inherited = False

    def inheritance_at(self, resolved: ResolvedPath) -> Inheritance:
        """Return what a new entry at a path inherits. Missing ancestors pass it on unchanged."""
        return NO_INHERITANCE if resolved.is_root else self.inheritance(resolved.chain[-1])

    def link(self, resolved: ResolvedPath, node: Node, now_us: int) -> None:
        """Insert `node` at a vacant path. Missing ancestors are created as if by the node's owner.

        A node with inode 0 gets a new inode number. Only the node itself is indexed, not its descendants.
        """
        missing_count = len(resolved.missing)
        for name in resolved.missing:
            owner = node.attributes.uid, node.attributes.gid
            attributes = new_directory(self.inheritance_at(resolved), *owner, resolved.umask)
            if name == UPLOADS and self.has_private_uploads:  # the names in it reveal the keys of objects
                attributes = changed(attributes, NewAttributes(mode=0o700))
            directory = Directory(self.allocate_id(), now_us, now_us, attributes)
            self._link(resolved, name, directory, now_us)
            resolved.chain.append(directory)
        resolved.missing = ()
        node.inode = node.inode or self.allocate_id()
        known = self._current_links(node.inode)
        self._link(resolved, resolved.name, node, now_us)
        if known is not None and not is_detached(resolved.path):
            known.add(ResolvedPath(resolved.path, resolved.chain.copy(), (), resolved.name, node))
        if resolved.chain[-1].extend_bounds(resolved.name, node):
            self.propagate_bounds(resolved)
        resolved.node = node
        if missing_count and self._records_moves(resolved):
            self.moves += [(resolved.path.rsplit("/", count)[0], None) for count in range(missing_count, 0, -1)]
        if not node.attributes.is_regular and self._records_moves(resolved):
            self.moves.append((resolved.path, None))
        if self.on_directories is not None and (missing_count or isinstance(node, Directory)):
            self.on_directories(resolved.path, node, missing_count)

    def _records_moves(self, resolved: ResolvedPath) -> bool:
        return self.has_timelines and HISTORY_MARK not in resolved.path

    def _link(self, resolved: ResolvedPath, name: str, node: Node, now_us: int) -> None:
        chain = resolved.chain
        chain[-1].entries.add(name, node)
        chain[-1].entries_changed(now_us)
        account(chain, node, 1)
        if self.index is not None:
            self.index.add(node.inode, chain[-1].inode, name)
            self.changes.append((chain[-1].inode, name, node.inode))

    def propagate_bounds(self, resolved: ResolvedPath) -> None:
        """Propagate the parent directory's path length and depth bounds up to the root."""
        names, chain = components(resolved.path), resolved.chain
        for index in range(len(chain) - 2, -1, -1):
            if not chain[index].extend_bounds(names[index], chain[index + 1]):
                return

    def unlink(self, resolved: ResolvedPath, now_us: int) -> Node:
        """Remove and return the node at a path other than the root. The caller must relink or release it."""
        node, parent = resolved.node, resolved.chain[-1]
        assert node is not None, "nothing to unlink"
        parent.entries.remove(resolved.name)
        parent.entries_changed(now_us)
        account(resolved.chain, node, -1)
        resolved.node = None
        if isinstance(node, Directory):
            self.trash.directories.refresh(node)
            if self._chains:
                self._chains.clear()
        if not node.attributes.is_regular and self._records_moves(resolved):
            self.moves.append((resolved.path, node.attributes))
        if self.index is not None:
            known = self._current_links(node.inode)
            self.index.remove(node.inode, parent.inode, resolved.name)
            if known is not None:
                known.remove(resolved.path)
            self.changes.append((parent.inode, resolved.name, node.inode))
        return node

    def add_name(self, source: ResolvedPath, target: ResolvedPath, now_us: int) -> None:
        """Make the vacant path `target` a hard link to the file at `source`."""
        assert isinstance(source.node, File), "only a file can have hard links"
        file = self.sharing.clone_file(source.node)
        file.ctime_us, self.has_hard_links = now_us, True
        self.link(target, file, now_us)
        target.aliases = [source, *source.aliases]
        file.link_count = link_count = 1 + len(target.aliases)
        for alias in target.aliases:  # no other field changes, so this replaces the much slower `changed`
            record: File = alias.node  # type: ignore[assignment]
            record.ctime_us = now_us
            record.link_count = link_count
        self.changes.append((0, "", file.inode))

    def discard(self, resolved: ResolvedPath, now_us: int) -> None:
        """Remove a name without using the trash.

        Unless the file has another live hard link, it goes to the unlinked list, because it may still be open.
        """
        node, aliases = self.unlink(resolved, now_us), resolved.aliases
        resolved.aliases = ()
        if self.index is None:
            self.sharing.release(node)
        elif aliases and not is_detached(aliases[0].path):
            self.sharing.release(node)
            survivor = replace(aliases[0], aliases=aliases[1:])
            assert survivor.node is not None, "an indexed path does not exist"
            survivor.node.ctime_us = now_us
            self.changed(survivor)
        else:
            self.keep_unlinked(resolved.path, node)

    def keep_unlinked(self, former_path: str, node: Node) -> str:
        """Keep a node that has no name, because a mount may have it open; return its internal path."""
        return self._index_detached(unlinked_path(self.unlinked.add(former_path, node)), node)

    def take_out(self, path: str, now_us: int) -> None:
        """Split a node that is still in use off from its deleted tree, so that the rest of the tree can be freed."""
        resolved = self._walk(path, components(path), False, self.sharing.unshare)
        self.tails.move(path, self.keep_unlinked(self.former_path(path), self.unlink(resolved, now_us)))

    def move_to_trash(self, resolved: ResolvedPath, now_us: int, now_ms: int) -> int:
        """Move the subtree at a path to the trash; return the ID of its entry."""
        return self.add_to_trash(resolved.path, self.unlink(resolved, now_us), now_ms, resolved.chain)

    def copy_to_trash(self, resolved: ResolvedPath, now_ms: int) -> int:
        """Put a copy of the file at a path in the trash, with an inode of its own; return the ID of its entry."""
        assert isinstance(resolved.node, File), "only a file is copied to the trash"
        copy = self.sharing.clone_file(resolved.node)
        copy.inode = copy.version = self.allocate_id()
        copy.link_count = 1
        return self.add_to_trash(resolved.path, copy, now_ms)

    def add_to_trash(self, former_path: str, node: Node, now_ms: int, chain: Sequence[Directory] = ()) -> int:
        """Put a node that has no name in the trash; return the ID of its entry. Its `chain` saves a walk."""
        directories = self._directories_along(former_path, node, chain) if self.has_former_directories else ()
        trash_id = self.trash.add(Trashed(former_path, node, now_ms, self.trash.directories.record(directories)))
        self._index_detached(trash_path(trash_id), node)
        return trash_id

    def _directories_along(self, former_path: str, node: Node, chain: Sequence[Directory]) -> list[Directory]:
        """Return the directories from the root down to and including a deleted node, as far as they exist."""
        found = list(chain or (self._chains or {}).get(former_path.rpartition("/")[0], [self.root]))
        for name in components(former_path)[len(found) - 1 : -1]:
            if not isinstance(child := found[-1].entries.get(name), Directory):
                return found
            found.append(child)
        return [*found, node] if isinstance(node, Directory) else found

    def _index_detached(self, path: str, node: Node) -> str:
        if self.index is not None:
            self.index.add(node.inode, DETACHED, detached_name(path))
        return path

    def purge(self, trash_ids: list[int]) -> int:
        """Remove entries from the trash, by ascending ID; return their logical size in bytes."""
        for trash_id in trash_ids if self.adopt is not None else ():
            self.force(trash_path(trash_id))
        entries = self.trash.remove(trash_ids)
        size = saturated(sum(entry.node.size for entry in entries))
        for trash_id, entry in zip(trash_ids, entries, strict=True):
            if self.index is None:
                self.sharing.release(entry.node)
            else:
                path = trash_path(trash_id)
                self.index.remove(entry.node.inode, DETACHED, detached_name(path))
                self.tails.move(path, self.keep_unlinked(entry.path, entry.node))
        return size

    def attach(self, source: ResolvedPath, target: ResolvedPath, now_us: int) -> None:
        """Move a file or tree that is in the trash, or has no name, to the vacant path `target`."""
        node = source.node
        assert node is not None, "nothing to attach"
        if len(source.chain) > 1:  # the rest of its deleted tree stays
            self.unlink(source, now_us)
        else:
            self._remove_detached(source.name, node)
        self.link(target, node, now_us)
        target.aliases = source.aliases
        self.tails.move(source.path, target.path)

    def _remove_detached(self, name: str, node: Node) -> None:
        if name.startswith(TRASH_MARK):
            self.trash.remove([int(name[1:])])
        else:
            self.unlinked.remove(int(name[1:]))
        if self.index is not None:
            self.index.remove(node.inode, DETACHED, name)

    # --- files

    def create_file(self, resolved: ResolvedPath, file: File, now_us: int) -> None:
        """Insert a new file at a vacant path and allocate its inode number, which is also its first revision."""
        self.link(resolved, file, now_us)
        file.version = file.inode

    def changed(self, resolved: ResolvedPath) -> None:
        """Finish a change to a node: apply it to the file's other hard links, and record it for cache invalidation."""
        node = resolved.node
        assert node is not None, "the path does not exist"
        if self.index is not None:
            self.changes.append((0, "", node.inode))
        if isinstance(node, File):
            node.link_count = 1 + len(resolved.aliases)
            if resolved.aliases:
                self._copy_to_aliases(node, resolved.aliases)

    def _copy_to_aliases(self, file: File, aliases: Sequence[ResolvedPath]) -> None:
        first, ctime_us, link_count = aliases[0].node, file.ctime_us, file.link_count
        assert isinstance(first, File), "an indexed path does not exist"
        relinked = structs.replace(file, ctime_us=first.ctime_us, link_count=first.link_count)
        for alias in aliases:
            record = alias.node
            assert isinstance(record, File), "an indexed path does not exist"
            if record == relinked:  # no other field differs, as after rename(2) or unlink(2)
                record.ctime_us, record.link_count = ctime_us, link_count
                continue
            if (record.size, record.replication) != (file.size, file.replication):
                account(alias.chain, record, -1)
                account(alias.chain, file, 1)
            self.sharing.assign(record, file)

    def set_content(self, resolved: ResolvedPath, content: File) -> File:
        """Replace a file's extents, attributes and times with those of `content`, keeping its inode.

        Return a detached file that holds the old content. The attributes that describe the old content are dropped.
        """
        if self.index is not None:
            content.attributes = without_content_xattrs(content.attributes)
        return self._replace_content(resolved, content)

    def _replace_content(self, resolved: ResolvedPath, content: File) -> File:
        file = resolved.node
        assert isinstance(file, File), "cannot set the content of a directory"
        old = File(file.inode, file.version, file.mtime_us, file.ctime_us, file.attributes, file.size, file.extents)
        account(resolved.chain, old, -1)
        file.extents, file.size, file.hole_size = content.extents, content.size, content.hole_size
        file.attributes, file.version = content.attributes, self.allocate_id()
        file.mtime_us, file.mtime_rest_ns, file.ctime_us = content.mtime_us, content.mtime_rest_ns, content.ctime_us
        account(resolved.chain, file, 1)
        self.changed(resolved)
        return old

    def put(self, resolved: ResolvedPath, file: File, now_us: int) -> None:
        """Create the file at a path, or replace its content and release the old content."""
        if resolved.breaks_link:
            self.discard(resolved, now_us)
        if resolved.node is None:
            self.create_file(resolved, file, now_us)
        else:
            self.sharing.release(self._replace_content(resolved, file))

    def set_replication(self, resolved: ResolvedPath, replication: int) -> None:
        """Set the replication factor of all files at or below a path, and update the stored size totals."""
        node = resolved.node
        assert node is not None, "the path does not exist"
        before = node.stored_size if isinstance(node, Directory) else node.size * node.replication
        for found in walk(node):
            if isinstance(found, File):
                found.attributes = with_replication(found.attributes, replication)
            else:
                found.stored_size = found.size * replication
        for directory in resolved.chain:
            directory.stored_size += node.size * replication - before
