"""A mounted directory of the cluster: assembles the handlers for all FUSE requests."""

import os
import struct
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext, suppress
from functools import partial
from typing import Final

from dfs.client.core.used_directories import keep_directory
from dfs.errors import DfsError, InvalidArgument, NotFound
from dfs.mount.buffers.authors import run_as_caller
from dfs.mount.buffers.memory import Memory
from dfs.mount.cache.eviction import Evictor
from dfs.mount.cache.nodes import Node, Nodes
from dfs.mount.commit.services import NO_PODS, Pods
from dfs.mount.data.content import Content
from dfs.mount.data.object_metadata import ObjectMetadata
from dfs.mount.feed import ChangeFeed
from dfs.mount.fuse import protocol as k
from dfs.mount.fuse.inode_sizes import InodeSizes
from dfs.mount.grants import MountGrants, with_key
from dfs.mount.handlers.attributes import AttributeRequests
from dfs.mount.handlers.file_io import FileIo
from dfs.mount.handlers.locks import LockRequests
from dfs.mount.handlers.names import Handler, Names
from dfs.mount.handlers.open_directories import OpenDirectories
from dfs.mount.handlers.open_files import Notify, OpenFiles
from dfs.mount.handlers.rejections import RejectionReports
from dfs.mount.handlers.sqlite_locks import is_spent_journal
from dfs.mount.handover.formats import MountNote
from dfs.mount.handover.state import HandoverState
from dfs.mount.options import CACHED_INODES
from dfs.mount.remote.client import MountClient
from dfs.mount.remote.delegations import DelegatingHolder
from dfs.mount.remote.fencing import Scope, Sessions, current_change, session_of
from dfs.mount.remote.lease import OpenFileLease
from dfs.mount.write_back.plan import Credentials
from dfs.mount.write_back.rejections import Rejections
from dfs.mount.write_back.sender import Sender
from dfs.net.messages import KeyRights
from dfs.net.parts import Kind

_MUTATING: Final = frozenset(
    {
        k.Allocate,
        k.CopyRange,
        k.Create,
        k.CreateTemporary,
        k.Link,
        k.MakeDirectory,
        k.MakeNode,
        k.MakeSymlink,
        k.RemoveDirectory,
        k.RemoveXattr,
        k.Rename,
        k.SetAttributes,
        k.SetXattr,
        k.Unlink,
    }
)
_DELETING: Final = (k.CreateTemporary, k.Rename, k.Unlink)  # can leave an open file without a name
_NOT_RECORDED: Final = nullcontext(0)
_ID: Final = struct.Struct("=Q")
# Requests whose replies reference a node, and those whose replies contain a handle:
_REFERENCING: Final = (k.Lookup, k.Create, k.CreateTemporary, k.Link, k.MakeDirectory, k.MakeNode, k.MakeSymlink)
_OPENING: Final = {
    k.Open: k.Release,
    k.Create: k.Release,
    k.CreateTemporary: k.Release,
    k.OpenDirectory: k.ReleaseDirectory,
}


class Filesystem:
    """Thread-safe. `handlers` maps the class of a request body to its handler."""

    def __init__(
        self,
        client: MountClient,
        path: str,
        *,
        memory_size: int,
        notify: Notify,
        is_async: bool = False,
        is_hard: bool | None = False,
        has_close_to_open: bool = True,
        shows_s3_metadata: bool = True,
        cached_inodes: int = CACHED_INODES,
        handover: HandoverState | None = None,
        features: k.Feature = k.WANTED,
        sizes: InodeSizes | None = None,
        pods: Pods = NO_PODS,
    ) -> None:
        """Raise `NotFound` or `InvalidArgument` unless `path` is a directory of the cluster.

        A successor takes everything from `handover`, including the `features` negotiated by INIT, so it can start
        while the cluster is unreachable. If `is_hard` is None, the cluster's setting applies.
        """
        handover = handover or HandoverState()
        inherited = handover.mount_info()
        info = inherited or _describe(client, path, features, is_hard=is_hard)
        features = k.Feature(info.features)
        self._calls, self.waits = handover.calls, client.waits
        self.waits.is_hard = info.is_hard
        self._nodes = Nodes(info.root, handover, is_successor=inherited is not None)
        if inherited is None:
            handover.save_mount_info(info)
            client.keep_open((), client.core.timeout_s)
        self._ctimes = client.ctimes
        self._ctimes.attach(self._nodes)
        self._contents: dict[Node, Content] = {}
        self._grants = MountGrants(client, handover, info)
        self._feed = ChangeFeed(client, self._nodes, notify, self._grants.expire)
        self._write_back = client.write_back
        if is_async:
            self._enable_write_back(client, handover, info, memory_size, pods)
        metadata = ObjectMetadata(client, self._nodes, handover.calls)
        names = Names(
            client,
            self._nodes,
            self._contents,
            self._feed.expire,
            lambda directory: self._feed.invalidate([(directory.inode, "", 0)]),
            handover,
            self._grants,
            metadata,
            caches_absence=not has_close_to_open,
            is_spent=lambda parent, name: is_spent_journal(self._holder, parent, name),
        )
        self._directories = OpenDirectories(client, self._nodes, names, handover, notify)
        self._files = OpenFiles(
            client,
            self._nodes,
            names,
            self._contents,
            chunk_size=info.chunk_size,
            memory=Memory(memory_size),
            notify=notify,
            handover=handover,
            is_async=is_async,
            has_close_to_open=has_close_to_open,
            pods=pods,
            has_direct_writes=k.Feature.DIRECT_IO_ALLOW_MMAP in features,
        )
        self._delegation_calls = client.delegations
        # This comes before any commit, which may need its token.
        self._holder = DelegatingHolder(client, handover, self._files, self._may_write, self._grants.refresh)
        self._unanswered = self._restore_handles(handover)
        self._lease = OpenFileLease(client, handover.lease_id(), self._open_nodes, self._nodes.unlinked)
        self._lease.start(is_renewed=inherited is None)
        if k.Feature.HAS_EXPIRE_ONLY in features:
            if inherited is None:  # a successor does not wait for the cluster
                self._feed.subscribe()
            self._feed.start()
        self._grants.start(self._follow_grants, has_feed=k.Feature.HAS_EXPIRE_ONLY in features)
        self._evictor = Evictor(self._nodes, notify, cached_inodes)
        io = FileIo(client, self._nodes, names, self._files, handover)
        attributes = AttributeRequests(
            self._nodes, names, self._files, io, self._contents, shows_s3_metadata=shows_s3_metadata
        )
        self.handlers = self._wrapped(
            names.handlers | self._directories.handlers | self._files.handlers | io.handlers | attributes.handlers
        )
        self._locks = LockRequests(
            self._holder,
            self._nodes,
            notify,
            self.handlers,
            self._files.before_lock,
            read_start=client.read_start,
            catch_up=self._feed.catch_up,
            flush=client.flush,
            contents=self._contents,
            handover=handover,
            inherited=None if inherited is None else client.held_locks,
            sizes=sizes,
            waits=self.waits,
        )
        self.handlers |= self._locks.handlers
        self._holder.start()

    def _enable_write_back(
        self, client: MountClient, handover: HandoverState, info: MountNote, memory_size: int, pods: Pods
    ) -> None:
        rejections = Rejections(handover, self._nodes)
        sender = Sender(client.core, handover, rejections, info.chunk_size, self._feed.invalidate)
        if handover.is_unmounted:
            sender.reject_queue_before(pods.last_start_ns())
        credentials = Credentials() if info.owners is None else Credentials(is_key=True, owner=info.owners.owner)
        may_delegate = partial(self._grants.has, right=KeyRights.READ | KeyRights.WRITE)
        self._write_back.enable(sender, self._nodes, handover.calls, credentials, memory_size, may_delegate)

    def _may_write(self, inode: int) -> bool:
        node = self._nodes.by_number(inode)
        return node is None or self._grants.has(node, KeyRights.READ | KeyRights.APPEND)

    def _follow_grants(self) -> None:
        self._delegation_calls.grant_changes += 1
        self._feed.invalidate_all()

    def _wrapped(self, handlers: dict[type[k.Body], Handler]) -> dict[type[k.Body], Handler]:
        """Add the caller's UID, fencing, revealing, the lease of unlinked files and the reports of rejected changes."""
        handlers |= {body: partial(run_as_caller, handlers[body]) for body in (*_MUTATING, k.Open, k.Write)}
        handlers |= {body: partial(self._mutate, handlers[body]) for body in _MUTATING}
        handlers |= {body: _followed(handlers[body], self._lease.note_deletion) for body in _DELETING}
        if self._write_back.is_enabled:
            reports = RejectionReports(self._write_back.sender.rejections, self._nodes, self._contents, self._calls)
            handlers |= reports.around(handlers, _MUTATING)
        return handlers

    def _mutate(
        self, handler: Handler, header: k.Header, body: k.Body
    ) -> tuple[bytes | bytearray | memoryview, ...] | None:
        """Run a handler whose mutations depend on the locks of the caller's session. Whether it succeeds or fails,
        reveal the earlier changes of other clients in its directories."""
        token = current_change.set(Scope(None, Sessions(session_of(header.pid))))  # as `changing`, which is slower
        try:
            return handler(header, body)
        finally:
            current_change.reset(token)
            if behind := self._ctimes.behind:
                held = header.node, body.new_parent if isinstance(body, k.Rename) else 0
                if directories := [node for one in held if (node := behind.pop(one, None)) is not None]:
                    self._feed.reveal(directories, header)

    def _restore_handles(self, handover: HandoverState) -> dict[int, int]:
        """Reopen the previous daemon's handles. Return them by the request that opened each, which may be resent."""
        files, handles = [], {}
        for record, note in handover.handles():
            if (node := self._nodes.get(note.node)) is None:
                handover.records.drop([record.slot])
                continue
            handles[record.extra] = record.key
            if note.status is None:
                self._directories.restore(node, record)
            else:
                files.append((node, record, note))
        self._files.restore(files)
        return handles

    def _open_nodes(self) -> set[Node]:
        return {*tuple(self._contents), *self._directories.nodes(), *tuple(self._nodes.unlinked)}

    def recording(self, header: k.Header, body: k.Body) -> AbstractContextManager[int]:
        """Journal the calls that a request makes until it is answered. Yield how many earlier daemons started it."""
        if header.unique & k.RESENT:
            return self._calls.recording(header.unique & ~k.RESENT, is_resent=True)
        return self._calls.recording(header.unique) if type(body) in _MUTATING else _NOT_RECORDED

    def prepare_resent(self, header: k.Header) -> None:
        """Close the handle that the previous daemon opened for a request without replying, if any."""
        if (handle := self._unanswered.pop(header.unique & ~k.RESENT, None)) is not None:
            self._files.handlers[k.Release](header, k.Release(handle))
            self._directories.handlers[k.ReleaseDirectory](header, k.ReleaseDirectory(handle))

    def forget(self, body: k.Forget) -> None:
        """Drop the kernel's references to nodes."""
        for node_id, count in body.nodes:
            self._nodes.forget(node_id, count)

    def interrupt(self, unique: int) -> None:
        """Handle a signal to the process that waits for a request."""
        self._locks.interrupt(unique)

    def undo(self, header: k.Header, body: k.Body, answer: tuple[bytes | bytearray | memoryview, ...]) -> None:
        """Forget the size, the handle and the references in a reply that a killed process did not receive."""
        if (resized := self._nodes.get(_resized_node(header, body, answer))) is not None:
            resized.kernel_size.forget()
        if type(body) in _OPENING:
            (handle,) = _ID.unpack_from(answer[-1])
            release = _OPENING[type(body)]
            self.handlers[release](header, release(handle))
        if isinstance(body, _REFERENCING):
            self._nodes.forget(_ID.unpack_from(answer[0])[0], 1)
        if isinstance(body, k.ReadDirectory) and body.is_plus:
            for entry in answer:
                self._nodes.forget(_ID.unpack_from(entry)[0], 1)

    def commit_due(self) -> None:
        """Start background commits of old dirty data."""
        self._files.commit_due()

    def commit_quietly(self) -> None:
        """Try to store all changes, without ending any lock or lease. What fails stays in the handover state."""
        for content in tuple(self._contents.values()):
            if content.is_dirty:
                content.commit_quietly()
        with suppress(DfsError):
            self._write_back.flush()

    def unsent_paths(self) -> list[str]:
        """Return the cluster paths of the files and deferred changes that the masters do not have."""
        dirty = [content.node.shown_path for content in tuple(self._contents.values()) if content.is_dirty]
        moved = *self._files.copies.unsent_paths(), *self._write_back.unsent_paths()  # last, because data moves there
        return sorted({*dirty, *moved})

    def close(self) -> None:
        """Try once to store all changes. What is left stays in the handover state, and so do the locks."""
        self._feed.close()
        self._grants.close()
        self._locks.close()
        try:
            self._files.close()
        finally:
            self._write_back.close()
            if self.unsent_paths():
                self._lease.close()
            else:
                self._lease.end()
                self._holder.close()


def _resized_node(header: k.Header, body: k.Body, answer: tuple[bytes | bytearray | memoryview, ...]) -> int:
    """Return the ID of the node whose cached size the kernel sets when it receives a reply, or 0."""
    match body:
        case k.Write() | k.Allocate() | k.SetAttributes():
            return header.node
        case k.CopyRange():
            return body.target_node
        case k.Open() if body.flags & os.O_TRUNC:
            return header.node
        case k.Create() if body.flags & os.O_TRUNC:
            return int(_ID.unpack_from(answer[0])[0])
    return 0


def _followed(handler: Handler, after: Callable[[], None]) -> Handler:
    """Return a handler that calls `after` if it succeeds."""

    def handle(header: k.Header, body: k.Body) -> tuple[bytes | bytearray | memoryview, ...] | None:
        answer = handler(header, body)
        after()
        return answer

    return handle


def _describe(client: MountClient, path: str, features: k.Feature, *, is_hard: bool | None) -> MountNote:
    """Ask the cluster for what a new mount needs to know."""
    try:
        root = client.lookup(path)
    except NotFound as error:
        raise NotFound(f"{error.message} in the cluster; create it with `dfs mkdir -p`") from None
    if root.kind is not Kind.DIRECTORY:
        raise InvalidArgument(f"{path!r} is a file; only a directory can be mounted")
    keep_directory(client.core, root.path)
    status = client.cluster_status()
    is_hard = status.has_hard_mounts if is_hard is None else is_hard
    info = MountNote(root, status.chunk_size, features.value, has_inodes=True, is_hard=is_hard)
    return with_key(info, client, client.keys.own()) if client.access.uses_key else info
