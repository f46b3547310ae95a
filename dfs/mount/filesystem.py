"""A mounted directory of the cluster: assembles the handlers for all FUSE requests, and shuts them down.

`Filesystem` creates the parts of one daemon: the node table and the change feed, the handlers for names, directories,
file data, attributes and locks, and the lease that keeps open files alive. `dfs.mount.server` reads the requests, and
calls the handlers.

A *successor* is a daemon that takes over a running mount after a restart. Each part restores itself from the *handover
state*, which the earlier daemon has left in shared memory. The kernel *resends* the requests that have no reply, with
the bit `k.RESENT` added to their IDs.
"""

import os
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
from dfs.mount.handlers.attribute_changes import AttributeChanges
from dfs.mount.handlers.attributes import AttributeRequests
from dfs.mount.handlers.closing import CloseRequests
from dfs.mount.handlers.file_io import FileIo
from dfs.mount.handlers.handler import Answer, Handler, Notify
from dfs.mount.handlers.locks import LockRequests
from dfs.mount.handlers.names import Names
from dfs.mount.handlers.namespace import NamespaceRequests
from dfs.mount.handlers.open_directories import OpenDirectories
from dfs.mount.handlers.open_files import OpenFiles
from dfs.mount.handlers.opening import OpenRequests
from dfs.mount.handlers.rejections import RejectionReports
from dfs.mount.handlers.sqlite_locks import is_spent_journal
from dfs.mount.handlers.statuses import Statuses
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

type _Reply = tuple[bytes | bytearray | memoryview, ...]  # the parts of its body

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
_NOT_RECORDED: Final = nullcontext(enter_result=0)
# The requests whose replies add a reference to a node:
_REFERENCING: Final = (k.Lookup, k.Create, k.CreateTemporary, k.Link, k.MakeDirectory, k.MakeNode, k.MakeSymlink)
# The requests whose replies contain a handle, each with the request that closes it:
_OPENING: Final = {
    k.Open: k.Release,
    k.Create: k.Release,
    k.CreateTemporary: k.Release,
    k.OpenDirectory: k.ReleaseDirectory,
}


class Filesystem:
    """The parts of one daemon. Thread-safe. `handlers` maps the class of a request body to its handler."""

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
        while the cluster is unreachable.

        `is_async`: the option `close=async`, which defers changes (`dfs.mount.write_back`). `is_hard`: requests wait
        out an outage instead of failing; None for the cluster's setting. `has_close_to_open`: False with `nocto`.
        """
        handover = handover or HandoverState()
        inherited = handover.mount_info()
        is_successor = inherited is not None
        info = inherited or _fetch_mount_info(client, path, features, is_hard=is_hard)
        features = k.Feature(info.features)
        self._calls = handover.calls
        self._delegation_calls = client.delegations
        self.waits = client.waits
        self.waits.is_hard = info.is_hard

        # The caches, and what keeps them current
        self._nodes = Nodes(info.root, handover, is_successor=is_successor)
        if not is_successor:
            handover.save_mount_info(info)
            client.keep_open((), client.core.timeout_s)  # the lease must begin before the first file is opened
        self._ctimes = client.ctimes
        self._ctimes.attach(self._nodes)
        self._contents: dict[Node, Content] = {}  # of the open files
        self._grants = MountGrants(client, handover, info)
        self._feed = ChangeFeed(client, self._nodes, notify, on_gap=self._grants.expire)
        self._write_back = client.write_back
        if is_async:
            self._enable_write_back(client, handover, info, memory_size=memory_size, pods=pods)

        # Names, open directories and open files
        self._metadata = ObjectMetadata(client, self._nodes, handover.calls)
        self._make_names(client, handover, notify, is_nocto=not has_close_to_open)
        self._files = OpenFiles(
            client,
            self._nodes,
            self._statuses,
            self._contents,
            grants=self._grants,
            metadata=self._metadata,
            chunk_size=info.chunk_size,
            memory=Memory(memory_size),
            notify=notify,
            handover=handover,
            has_close_to_open=has_close_to_open,
            pods=pods,
        )
        # The holder of locks and delegations must exist before `_restore_handles` starts commits, which may need its
        # fencing token.
        self._holder = DelegatingHolder(
            client, handover, self._files.locked_files, self._may_write, self._grants.refresh
        )
        self._restored_handles = self._restore_handles(handover)
        self._lease = OpenFileLease(client, handover.lease_id(), self._open_nodes, self._nodes.unlinked)
        self._start_background_work(is_successor=is_successor, has_feed=k.Feature.HAS_EXPIRE_ONLY in features)
        self._evictor = Evictor(self._nodes, notify, limit=cached_inodes)

        # The table of handlers
        file_handlers = self._make_file_handlers(
            client,
            handover,
            notify,
            is_async=is_async,
            has_direct_writes=k.Feature.DIRECT_IO_ALLOW_MMAP in features,
            shows_s3_metadata=shows_s3_metadata,
        )
        name_handlers = self._names.handlers | self._namespace.handlers | self._directories.handlers
        self.handlers = self._wrapped(self._statuses.handlers | name_handlers | file_handlers)
        self._add_lock_handlers(client, handover, notify, sizes, is_successor=is_successor)
        self._holder.start()

    def _make_names(self, client: MountClient, handover: HandoverState, notify: Notify, *, is_nocto: bool) -> None:
        """Create the parts that look up, change and list names."""
        self._statuses = Statuses(
            client,
            self._nodes,
            self._contents,
            grants=self._grants,
            invalidate=lambda directory: self._feed.invalidate_directories([directory]),
        )
        self._names = Names(
            client,
            self._nodes,
            self._statuses,
            grants=self._grants,
            handover=handover,
            expire=self._feed.expire,
            is_nocto=is_nocto,
        )
        self._namespace = NamespaceRequests(
            client,
            self._nodes,
            self._statuses,
            self._contents,
            grants=self._grants,
            metadata=self._metadata,
            retries=self._names.retries,
            expire=self._feed.expire,
            is_spent=lambda parent, name: is_spent_journal(self._holder, parent, name),  # `_holder` is created later
        )
        self._directories = OpenDirectories(
            client, self._nodes, self._statuses, names=self._names, handover=handover, notify=notify
        )

    def _make_file_handlers(
        self,
        client: MountClient,
        handover: HandoverState,
        notify: Notify,
        *,
        is_async: bool,
        has_direct_writes: bool,
        shows_s3_metadata: bool,
    ) -> dict[type[k.Body], Handler]:
        """Create and return the handlers that use the table of open files."""
        shared = (client, self._nodes, self._statuses, self._files)  # the first arguments of most constructors
        changes = AttributeChanges(
            *shared,
            contents=self._contents,
            grants=self._grants,
            metadata=self._metadata,
            calls=handover.calls,
            notify=notify,
        )
        self._opening = OpenRequests(
            *shared,
            names=self._names,
            namespace=self._namespace,
            changes=changes,
            grants=self._grants,
            metadata=self._metadata,
            notify=notify,
            has_direct_writes=has_direct_writes,
        )
        self._closing = CloseRequests(
            client,
            self._nodes,
            self._files,
            self._contents,
            metadata=self._metadata,
            handover=handover,
            is_async=is_async,
        )
        io = FileIo(*shared, names=self._names, changes=changes, closing=self._closing, handover=handover)
        attributes = AttributeRequests(
            *shared,
            changes=changes,
            io=io,
            contents=self._contents,
            grants=self._grants,
            shows_s3_metadata=shows_s3_metadata,
        )
        return self._opening.handlers | self._closing.handlers | io.handlers | attributes.handlers

    def _add_lock_handlers(
        self,
        client: MountClient,
        handover: HandoverState,
        notify: Notify,
        sizes: InodeSizes | None,
        *,
        is_successor: bool,
    ) -> None:
        """Complete `handlers`. The lock handlers come last, because they wrap some of the others."""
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
            inherited=client.held_locks if is_successor else None,
            sizes=sizes,
            waits=self.waits,
        )
        self.handlers |= self._locks.handlers

    def _start_background_work(self, *, is_successor: bool, has_feed: bool) -> None:
        """Start renewing the lease of the open files, and following the change feed and the grants."""
        self._lease.start(is_successor=is_successor)
        if has_feed:
            if not is_successor:  # a successor does not wait for the cluster
                self._feed.subscribe()
            self._feed.start()
        self._grants.start(self._follow_grants, has_feed=has_feed)

    def _enable_write_back(
        self, client: MountClient, handover: HandoverState, info: MountNote, *, memory_size: int, pods: Pods
    ) -> None:
        """Let the mount defer its changes in the directories that the masters delegate to it."""
        rejections = Rejections(handover, self._nodes)
        sender = Sender(client.core, handover, rejections, info.chunk_size, self._feed.invalidate)
        if handover.is_unmounted:  # changes left by an unmount are not applied if a pod has since started elsewhere
            sender.reject_queue_before(pods.last_start_ns())
        credentials = Credentials() if info.owners is None else Credentials(is_key=True, owner=info.owners.owner)
        may_delegate = partial(self._grants.has, right=KeyRights.READ | KeyRights.WRITE)
        self._write_back.enable(sender, self._nodes, handover.calls, credentials, memory_size, may_delegate)

    def _may_write(self, inode: int) -> bool:
        node = self._nodes.by_number(inode)
        return node is None or self._grants.has(node, KeyRights.READ | KeyRights.APPEND)

    def _follow_grants(self) -> None:
        """React to a change of the grants, on which the fencing token and the owners shown depend."""
        self._delegation_calls.grant_changes += 1
        self._feed.invalidate_all()

    def _wrapped(self, handlers: dict[type[k.Body], Handler]) -> dict[type[k.Body], Handler]:
        """Wrap the handlers of changes in the steps that they share, from the innermost to the outermost."""
        for request in (*_MUTATING, k.Open, k.Write):  # attribute the change to the caller's UID
            handlers[request] = partial(run_as_caller, handlers[request])
        for request in _MUTATING:
            handlers[request] = partial(self._mutate, handlers[request])
        for request in _DELETING:  # the lease must cover a file that is open without a name
            handlers[request] = _followed_by(handlers[request], self._lease.note_deletion)
        if self._write_back.is_enabled:  # report the deferred changes that the masters have rejected
            reports = RejectionReports(self._write_back.sender.rejections, self._nodes, self._contents, self._calls)
            handlers |= reports.around(handlers, _MUTATING)
        return handlers

    def _mutate(self, handler: Handler, header: k.Header, body: k.Body) -> Answer:
        """Run a handler whose mutations fail if the caller's session has lost a lock (`dfs.mount.remote.fencing`).

        Whether it succeeds or fails, the masters' reply may reveal an earlier change by another client in the request's
        directories (`dfs.mount.cache.directory_ctimes`). That change is then made visible too.
        """
        # This is the context manager `fencing.changing`, inlined for speed.
        scope = Scope(None, Sessions(session_of(header.pid)))
        token = current_change.set(scope)
        try:
            return handler(header, body)
        finally:
            current_change.reset(token)
            if self._ctimes.behind:
                self._reveal_remote_changes(header, body)

    def _reveal_remote_changes(self, header: k.Header, body: k.Body) -> None:
        """Update the caches of the directories of a request that lack a change by another client."""
        node_ids = [header.node]
        if isinstance(body, k.Rename):
            node_ids.append(body.new_parent)
        directories = []
        for node_id in node_ids:
            directory = self._ctimes.behind.pop(node_id, None)
            if directory is not None:
                directories.append(directory)
        if directories:
            self._feed.reveal(directories, header)

    def _restore_handles(self, handover: HandoverState) -> dict[int, int]:
        """Reopen the previous daemon's handles. Return them by the request that opened each, which may be resent."""
        files = []
        handle_by_request = {}
        for record, note in handover.handles():
            node = self._nodes.get(note.node)
            if node is None:
                handover.records.drop([record.slot])
                continue
            handle_by_request[record.extra] = record.key  # the record's key is the handle, and its extra the request ID
            if note.status is None:  # only a file has one
                self._directories.restore(node, record)
            else:
                files.append((node, record, note))
        self._files.restore(files)
        return handle_by_request

    def _open_nodes(self) -> set[Node]:
        """Return the nodes that the lease must keep. The collections are copied, because other threads change them."""
        return {*tuple(self._contents), *self._directories.nodes(), *tuple(self._nodes.unlinked)}

    # --- for the server -------------------------------------------------------------------------------------

    def recording(self, header: k.Header, body: k.Body) -> AbstractContextManager[int]:
        """Journal a request's calls to the masters, so that a successor can repeat them with the same call IDs.

        Yield how many earlier daemons started the request. A new request needs this only if it changes something.
        """
        if header.unique & k.RESENT:
            return self._calls.recording(header.unique & ~k.RESENT, is_resent=True)
        return self._calls.recording(header.unique) if type(body) in _MUTATING else _NOT_RECORDED

    def prepare_resent(self, header: k.Header) -> None:
        """Close the handle that the previous daemon opened for a request without replying, if any."""
        handle = self._restored_handles.pop(header.unique & ~k.RESENT, None)
        if handle is not None:  # it is of a file or of a directory; the other handler ignores it
            self._closing.handlers[k.Release](header, k.Release(handle))
            self._directories.handlers[k.ReleaseDirectory](header, k.ReleaseDirectory(handle))

    def forget(self, body: k.Forget) -> None:
        """Drop the kernel's references to nodes."""
        for node_id, count in body.nodes:
            self._nodes.forget(node_id, count)

    def interrupt(self, unique: int) -> None:
        """Handle a signal to the process that waits for a request."""
        self._locks.interrupt(unique)

    def undo(self, header: k.Header, body: k.Body, answer: _Reply) -> None:
        """Forget the size, the handle and the references in a reply that a killed process did not receive."""
        resized = self._nodes.get(_resized_node(header, body, answer))
        if resized is not None:
            resized.kernel_size.forget()
        if type(body) in _OPENING:
            handle = k.handle_of(answer[-1])  # in the reply to CREATE, it follows the entry
            release = _OPENING[type(body)]
            self.handlers[release](header, release(handle))
        if isinstance(body, _REFERENCING):
            self._nodes.forget(k.node_of(answer[0]), count=1)
        if isinstance(body, k.ReadDirectory) and body.is_plus:
            for entry in answer:
                self._nodes.forget(k.node_of(entry), count=1)

    def commit_due(self) -> None:
        """Start background commits of old dirty data."""
        self._files.commit_due()

    # --- unmounting -----------------------------------------------------------------------------------------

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
        # These two are read last, because dirty data moves there and would otherwise be missed.
        copied = self._files.copies.unsent_paths()
        deferred = self._write_back.unsent_paths()
        return sorted({*dirty, *copied, *deferred})

    def close(self) -> None:
        """Try once to store all changes. What is left stays in the handover state, and so do the locks."""
        self._feed.close()
        self._grants.close()
        self._locks.close()
        try:
            self._files.close()
        finally:
            self._write_back.close()
            if self.unsent_paths():  # the masters must keep the deleted open files and the locks for a later attempt
                self._lease.stop_renewing()
            else:
                self._lease.end()
                self._holder.close()


def _resized_node(header: k.Header, body: k.Body, answer: _Reply) -> int:
    """Return the ID of the node whose cached size the kernel sets when it receives a reply, or 0."""
    match body:
        case k.Write() | k.Allocate() | k.SetAttributes():
            return header.node
        case k.CopyRange():
            return body.target_node
        case k.Open() if body.flags & os.O_TRUNC:
            return header.node
        case k.Create() if body.flags & os.O_TRUNC:
            return k.node_of(answer[0])
    return 0


def _followed_by(handler: Handler, after: Callable[[], None]) -> Handler:
    """Return a handler that calls `after` if it succeeds."""

    def handle(header: k.Header, body: k.Body) -> Answer:
        answer = handler(header, body)
        after()
        return answer

    return handle


def _fetch_mount_info(client: MountClient, path: str, features: k.Feature, *, is_hard: bool | None) -> MountNote:
    """Ask the cluster for what a new mount needs to know."""
    try:
        root = client.lookup(path)
    except NotFound as error:
        raise NotFound(f"{error.message} in the cluster; create it with `dfs mkdir -p`") from None
    if root.kind is not Kind.DIRECTORY:
        raise InvalidArgument(f"{path!r} is a file; only a directory can be mounted")
    keep_directory(client.core, root.path)
    status = client.cluster_status()
    if is_hard is None:
        is_hard = status.has_hard_mounts
    info = MountNote(root, status.chunk_size, features.value, has_inodes=True, is_hard=is_hard)
    if client.access.uses_key:
        return with_key(info, client, client.keys.own())
    return info
