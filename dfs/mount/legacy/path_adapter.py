"""Translates inode paths for a cluster that does not accept them yet, that is, before feature level 3.

The rest of the mount addresses everything by inode. This adapter sits in front of all calls to the masters, and
passes them through once `KeepOpen` has succeeded. Until then it does the following:

- A request on a file uses the file's last known path and is conditional on its inode or revision. If it fails,
  `FindFiles` tells where the file is, and the request is repeated there.
- A request on a directory entry cannot be conditional on the directory, so `FindFiles` confirms its path first.
- Before this mount removes the name of an open file, the adapter copies the file to a hidden name in the mounted
  directory. The copy shares the chunks, takes the file's place, and is deleted at the last close.
- Paths in the change feed become inodes.

An open file that another client deletes, or whose move the masters have forgotten, fails with `ESTALE`.
"""

import threading
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, nullcontext
from typing import Any, Final

from msgspec.structs import replace

from dfs import errors, paths
from dfs.client.rpc.interceptors import Ask, Interceptor, Mutate
from dfs.client.write.upload import NO_CALL
from dfs.mount.cache.nodes import Node, Nodes
from dfs.mount.changes.commit_plan import BY_INODE, Strategy
from dfs.mount.fuse.protocol import ROOT
from dfs.mount.handover.calls import CallJournal
from dfs.mount.handover.state import Orphan
from dfs.mount.status import GONE
from dfs.net import messages as m
from dfs.net.parts import CallId, FileStatus, Kind
from dfs.runtime.clock import Deadline
from dfs.runtime.log import get_logger

HIDDEN_PREFIX: Final = ".dfs-unlinked-"
MOVES_MAX: Final = 20  # how often one request follows a file that keeps moving
_BY_PATH: Final = Strategy(
    may_keep=False, may_inline=False, may_accept_later=False, follows_copies=False, detects_loss=False
)
_FIELDS: Final = ("path", "source", "target")
_UNCONDITIONAL: Final = (m.ListDirectory, m.ListQuotas)  # neither the request nor the reply names the inode
_NEEDS_INODES: Final = (m.Link, m.Exchange, m.CreateTemporary, m.Concat)  # Concat has no conditions
_LOCK_COUNT: Final = 64

type _Bases = dict[str, tuple[Node, str]]  # by path field: the node at which it starts, and the rest

log = get_logger(__name__)


class PathAdapter(Interceptor):
    """Thread-safe."""

    def __init__(
        self, journal: CallJournal | None, timeout_s: float, rescue: Callable[[Orphan, str], FileStatus]
    ) -> None:
        """`rescue` stores the content of an orphan at a path."""
        self._ask: Ask  # the later stages, which take cluster paths
        self._change: Mutate
        self._journal, self._timeout_s, self._rescue = journal, timeout_s, rescue
        self._locks = [threading.RLock() for _ in range(_LOCK_COUNT)]  # keep commits away while a file is copied
        self._nodes: Nodes  # no inode path is sent before `attach`
        self._on_switch: Callable[[], None] = lambda: None
        self.has_inodes = False

    @property
    def strategy(self) -> Strategy:
        """The strategy for a commit that begins now. Inode paths imply `LEVEL_KEPT_RANGES`."""
        return BY_INODE if self.has_inodes else _BY_PATH

    def wrap_ask(self, ask: Ask) -> Ask:
        self._ask = ask
        return self.ask

    def wrap_change(self, change: Mutate) -> Mutate:
        self._change = change
        return self.change

    def attach(self, nodes: Nodes, on_switch: Callable[[], None], *, has_inodes: bool) -> None:
        """Start translating for a node table. `on_switch` is called when the cluster first accepts inodes."""
        self._nodes, self._on_switch, self.has_inodes = nodes, on_switch, has_inodes

    def keep_open(self, nodes: Iterable[Node] = ()) -> bool:
        """Renew the lease on open files, or else update their paths. Return whether the cluster accepts inodes."""
        live = [node for node in nodes if not node.is_in_snapshot and not node.copy_inode and node.orphan is None]
        try:
            for start in range(0, len(live) or 1, m.OPEN_INODES_MAX):
                inodes = tuple(node.inode for node in live[start : start + m.OPEN_INODES_MAX])
                self._ask(m.KeepOpen(inodes), m.Done, Deadline.after(self._timeout_s))
        except errors.Unsupported:
            self._follow([node for node in live if node not in self._nodes.unlinked])
            return False
        if not self.has_inodes:
            self.has_inodes = True
            self._on_switch()
        return True

    # --- requests -------------------------------------------------------------------------------------------

    def ask[T: m.Message](
        self, message: m.Message, reply: type[T], deadline: Deadline, *, is_patient: bool = True
    ) -> T:
        if (self.has_inodes and self._nodes.is_regular) or not (bases := self._bases(message)):
            return self._ask(message, reply, deadline, is_patient=is_patient)
        return self._send(message, bases, lambda sent: self._ask(sent, reply, deadline, is_patient=is_patient))

    def change[T: m.Message](self, build: Callable[[CallId], m.Mutation], reply: type[T], deadline: Deadline) -> T:
        if (self.has_inodes and self._nodes.is_regular) or not (bases := self._bases(message := build(NO_CALL))):
            return self._change(build, reply, deadline)

        def send(sent: Any) -> T:
            return self._change(lambda call: replace(sent, call=call), reply, deadline)

        if (victim := self._open_victim(message, bases)) is not None:
            return self._keeping(victim, lambda: self._send(message, bases, send))
        node, rest = next(iter(bases.values()))
        with nullcontext() if rest else self._lock(node):
            return self._send(message, bases, send)

    def _bases(self, message: m.Message) -> _Bases:
        """Return the path fields of a request that need translation."""
        if isinstance(message, _NEEDS_INODES):
            named = [getattr(message, field) for field in _FIELDS if hasattr(message, field)]
            if any(path.startswith(paths.INODE_MARK) for path in named) and not (self.has_inodes or self.keep_open()):
                raise errors.Unsupported(f"{type(message).__name__} by inode requires `dfs admin finish-upgrade`")
        if isinstance(message, m.Concat) and not all(map(self._is_native, message.sources)):
            raise errors.Unsupported("the source file cannot be addressed by inode")
        bases = {}
        for field in _FIELDS:
            if not self._is_native(path := getattr(message, field, "")):
                number, rest = paths.split_inode(path)
                if (node := self._nodes.by_number(number)) is None:
                    raise errors.Conflict(f"the kernel has forgotten inode {number}")
                bases[field] = node, rest
        return bases

    def _is_native(self, path: str) -> bool:
        """Return whether the masters understand a request path as it is."""
        if not path.startswith(paths.INODE_MARK):
            return True
        number, _ = paths.split_inode(path)
        node = self._nodes.by_number(number)
        return self.has_inodes and (node is None or (node.inode == number and node not in self._nodes.relocated))

    def _send[T: m.Message](self, message: m.Message, bases: _Bases, send: Callable[[Any], T]) -> T:
        """Send a request by path, and again whenever it has failed because one of its nodes moved."""
        node, rest = next(iter(bases.values()))
        is_on_node = not rest and not isinstance(message, _UNCONDITIONAL)
        where = self._resolve(bases, is_confirmed=not is_on_node)
        for _ in range(MOVES_MAX):
            try:
                if not is_on_node:
                    return _without_hidden(send(replace(message, **where)))
                expected = {"inode": node.copy_inode or node.inode} if hasattr(message, "inode") else {}
                return _checked(node, send(replace(message, **where, **expected)))
            except GONE:
                before, where = where, self._resolve(bases, is_confirmed=True)
                if where == before:
                    raise
        raise errors.Conflict(f"{node.name!r} is being moved too often to follow")

    def _resolve(self, bases: _Bases, *, is_confirmed: bool) -> dict[str, str]:
        found = {node: self._path(node, is_confirmed=is_confirmed) for node, _ in bases.values()}
        return {field: found[node].rstrip("/") + rest or paths.ROOT for field, (node, rest) in bases.items()}

    # --- where a node is ------------------------------------------------------------------------------------

    def _lock(self, node: Node) -> AbstractContextManager[object]:
        return nullcontext() if node.kind is Kind.DIRECTORY else self._locks[node.id % _LOCK_COUNT]

    def _path(self, node: Node, *, is_confirmed: bool) -> str:
        """Return the path of a node: the last known one, or with `is_confirmed` the one that the masters report."""
        if node.orphan is not None:
            self._adopt(node)
        if self.has_inodes:
            return paths.at_inode(node.copy_inode or node.inode)
        if not is_confirmed or (node.id == ROOT and node.name == paths.ROOT):
            return _trace(node).path
        with self._lock(node):
            seen = _trace(node)
            (path,) = self._find([seen])
            if path is None:
                raise errors.Conflict(
                    f"{seen.path!r} was moved or deleted, and cannot be followed before `dfs admin finish-upgrade`"
                )
            if not path:
                raise (errors.NotFound if node.kind is Kind.DIRECTORY else errors.Conflict)(
                    f"{seen.path!r} was deleted"
                )
            if path != seen.path:
                log.info("open_file_moved_elsewhere", path=seen.path, now=path)
                self._nodes.relocate(node, path)
            return path

    def _find(self, files: Iterable[m.SeenFile]) -> tuple[str | None, ...]:
        return self._ask(m.FindFiles(tuple(files)), m.FindFilesReply, Deadline.after(self._timeout_s)).paths

    def _follow(self, nodes: list[Node]) -> None:
        """Update the paths of nodes that have moved, while the masters still remember the move."""
        for start in range(0, len(nodes), m.FOUND_FILES_MAX):
            seen = {node: _trace(node) for node in nodes[start : start + m.FOUND_FILES_MAX]}
            for (node, before), path in zip(seen.items(), self._find(seen.values()), strict=True):
                if path and path != before.path:
                    self._current_path(node)

    def _current_path(self, node: Node) -> str | None:
        try:
            return self._path(node, is_confirmed=True)
        except GONE:
            return None

    def is_unique(self, parent: Node, name: str, inode: int) -> bool:
        """Return whether an entry is the same file as the node that already has its inode, if there is one."""
        if self.has_inodes:
            return True
        node = self._nodes.by_number(inode)
        if node is None or parent.children.get(name) is node or parent.is_in_snapshot or node.orphan is not None:
            return False
        return self.keep_open() or self._current_path(node) == paths.join(_trace(parent).path, name)

    # --- deleted open files ---------------------------------------------------------------------------------

    def _open_victim(self, message: m.Message, bases: _Bases) -> Node | None:
        """Return the open file whose name a request removes, if the cluster would not keep it."""
        is_replacing = isinstance(message, m.Rename) and message.overwrite
        base = bases.get("path" if isinstance(message, m.Delete) else "target" if is_replacing else "")
        node = None if base is None else base[0].children.get(base[1][1:])
        if node is None or not node.is_open or self.has_inodes or self.keep_open():
            return None
        pending = [] if self._journal is None else self._journal.pending
        name = _hidden_name(node)
        if pending and not any(isinstance(call, m.Copy) and call.target.endswith(name) for call in pending):
            return None  # the previous daemon got further, so another file may have the name by now
        return node

    def _keeping[T: m.Message](self, node: Node, remove: Callable[[], T]) -> T:
        """Copy an open file to its hidden name, call `remove`, and continue with the copy."""
        with self._lock(node):
            try:
                path = self._hidden_path(node)
                is_replayed = self._journal is not None and bool(self._journal.pending)
                source = self._path(node, is_confirmed=not is_replayed)
                deadline = Deadline.after(self._timeout_s)
                copy = self._change(lambda call: m.Copy(call, source, path), m.StatReply, deadline).status
            except (*GONE, errors.AlreadyExists, errors.QuotaExceeded, errors.LimitExceeded) as error:
                log.warning("mount_open_file_not_kept", path=node.name, reason=error.message)
                return remove()
            try:
                reply = remove()
            except errors.DfsError as error:
                if not error.may_have_happened:
                    self._delete(copy.path, copy.inode)
                raise
            self._nodes.relocate(node, copy.path, copy.inode)
            return reply

    def _adopt(self, node: Node) -> None:
        """Create the hidden copy of a deleted open file that a daemon of an earlier release held in memory."""
        with self._lock(node), self._unrecorded():
            if (orphan := node.orphan) is not None:
                copy = self._rescue(orphan, self._hidden_path(node))
                self._nodes.relocate(node, copy.path, copy.inode)

    def _hidden_path(self, node: Node) -> str:
        return paths.join(self._path(self._nodes.root, is_confirmed=True), _hidden_name(node))

    def release(self, node: Node) -> None:
        """Delete the hidden copy of a file, if it has one, after its last close."""
        if node.copy_inode:
            self._delete(_trace(node).path, node.copy_inode)

    def _delete(self, path: str, inode: int) -> None:
        try:
            with self._unrecorded():
                deadline = Deadline.after(self._timeout_s)
                self._change(lambda call: m.Delete(call, path, skip_trash=True, inode=inode), m.DeleteReply, deadline)
        except errors.DfsError as error:
            log.warning("mount_hidden_copy_left", path=path, reason=error.message)

    def _unrecorded(self) -> AbstractContextManager[None]:
        return nullcontext() if self._journal is None else self._journal.unrecorded()

    # --- the change feed ------------------------------------------------------------------------------------

    def with_inodes(self, reply: m.FollowChangesReply) -> m.FollowChangesReply:
        """Return a reply of the change feed in which `inodes` covers all changes."""
        if self.has_inodes:
            return reply
        root = _trace(self._nodes.root).path
        if root != paths.ROOT and any(paths.is_below(root, path) for path in reply.paths):
            return replace(reply, is_gap=True)  # the mounted directory may have moved
        tops = [(node, _trace(node).path) for node in {self._nodes.root, *tuple(self._nodes.relocated)}]
        changes = (change for path in reply.paths for top in tops for change in _changes_below(*top, path))
        return replace(reply, inodes=(*reply.inodes, *changes))


def _trace(node: Node) -> m.SeenFile:
    """Return the last known path of a node, with its inode and those of its ancestors."""
    names: list[str] = []
    inodes: list[int] = []
    for above in node.lineage():
        if above.seen is not None or above.id == ROOT:
            path, rest = above.seen or (above.name, (above.inode,))
            return m.SeenFile(paths.join(path, "/".join(reversed(names))) if names else path, (*inodes, *rest))
        names.append(above.name)
        inodes.append(above.inode)
    return m.SeenFile(f"/{_hidden_name(node)}", (node.inode,))  # unknown; the masters search by inode


def _hidden_name(node: Node) -> str:
    return f"{HIDDEN_PREFIX}{node.inode}-{node.id}"


def _checked[T: m.Message](node: Node, reply: T) -> T:
    """Raise `Conflict` if a reply is about another file. Present a hidden copy as the deleted file."""
    if not isinstance(reply, m.StatReply | m.LocateReply):
        return reply
    if reply.status.inode != (node.copy_inode or node.inode):
        raise errors.Conflict(f"{reply.status.path!r} has been replaced by another file")
    return replace(reply, status=replace(reply.status, inode=node.inode, link_count=0)) if node.copy_inode else reply


def _without_hidden[T: m.Message](reply: T) -> T:
    if not isinstance(reply, m.ListDirectoryReply):
        return reply
    entries = tuple(entry for entry in reply.entries if not entry.path.startswith(HIDDEN_PREFIX))
    return replace(reply, entries=entries) if entries or not reply.has_more else reply  # paging needs a last name


def _changes_below(node: Node, top: str, path: str) -> Iterator[tuple[int, str, int]]:
    """Translate a changed path at or below `top`, the path of `node`, into items of `FollowChangesReply.inodes`."""
    if path == top:
        yield 0, "", node.inode
    elif paths.is_below(path, top):
        names = path[len(top) :].lstrip("/").split("/")
        for depth, name in enumerate(names, 1):
            child = None if name == paths.SNAPSHOTS else node.children.get(name)
            if child is None or depth == len(names):
                yield node.inode, name, 0 if child is None else child.inode
                return
            node = child
