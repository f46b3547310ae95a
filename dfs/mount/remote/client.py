"""The cluster operations that a mount needs, and the interceptors through which its requests pass.

`MountClient` is built on the core of the client library. What a mount needs beyond the library, such as waiting out an
outage, deferring a change or fencing it, is added by *interceptors* (dfs.client.rpc.interceptors). Each of them wraps
the requests to the masters, so the operations here only build a message and unpack its reply.

A file has an *open tail* while records are being appended to it. The masters then know only its *sealed* part, and the
chunk servers know the size of the rest.
"""

import contextlib
from collections.abc import Iterable, Sequence
from typing import Final, NamedTuple, Self

from dfs import errors
from dfs.client import ClusterAccess
from dfs.client.api.keys import Keys
from dfs.client.api.quotas import Quotas
from dfs.client.api.servers import room
from dfs.client.appender import Appender
from dfs.client.calls.locks import LockHolder
from dfs.client.core import Core
from dfs.client.namespace import NamespaceCalls
from dfs.client.object_metadata import portable
from dfs.client.read.download import is_hole
from dfs.client.read.open_file import DfsFile, extent_at, sealed_size_of
from dfs.client.rpc.cluster_identity import ClusterIdentity
from dfs.client.rpc.interceptors import Interceptor
from dfs.mount.buffers.authors import CallerUid
from dfs.mount.cache.directory_ctimes import DirectoryCtimes
from dfs.mount.handover.calls import CallJournal
from dfs.mount.layout import Layout, layout_of
from dfs.mount.remote.ctime_requests import CtimeRequests
from dfs.mount.remote.delegation_calls import DelegationCalls
from dfs.mount.remote.drafts import DraftSecret
from dfs.mount.remote.fencing import current_change
from dfs.mount.remote.fencing_tokens import FencingObserver, FencingToken
from dfs.mount.remote.full_cluster import FullCluster
from dfs.mount.remote.outages import OutageWaits, Resends
from dfs.mount.status import GONE, growing
from dfs.mount.write_back.router import Router
from dfs.net import messages as m
from dfs.net.blocking.channel import expect
from dfs.net.messages.changes import coarsened
from dfs.net.parts import FileLock, FileStatus, NewAttributes
from dfs.runtime.clock import Deadline

OPEN_EXTENTS: Final = 64  # extents located with a file's status, unless the range being read has more


def status_of(reader: DfsFile) -> FileStatus:
    """Return the status of a file when it was opened; a `GrowingStatus` if it has records in an open tail."""
    return growing(reader.status) if sealed_size_of(reader) < reader.size else reader.status


def skip_run(reader: DfsFile, offset: int, *, of_holes: bool) -> int:
    """Return the end of the run of holes, or of data, that starts at `offset`. Only its extents are located."""
    while offset < sealed_size_of(reader):
        located = extent_at(reader, offset)
        if is_hole(located.extent) != of_holes:
            return offset
        offset = located.end
    if of_holes:
        return offset
    return max(offset, reader.size)  # an open tail is data


def _current_change() -> tuple[int | None, tuple[int, ...]]:
    """Return the file that this thread is changing, if any, and the sessions that have made the change."""
    scope = current_change.get()
    if scope is None:
        return None, ()
    return scope.inode, scope.sessions.ids


class Space(NamedTuple):
    """Capacity and free space, in bytes of file content and in inodes."""

    size: int
    free_size: int
    inodes: int
    free_inodes: int


class _RecordedLocation:
    """Stands in for the masters when a file in the write-back queue is opened: it answers `Locate` with `reply`."""

    def __init__(self, reply: m.LocateReply) -> None:
        self._reply = reply

    def call[T: m.Message](self, message: m.Message, reply: type[T], _deadline: Deadline) -> T:
        if not isinstance(message, m.Locate):
            raise errors.Conflict(f"{self._reply.status.path!r} was deleted")
        return expect(self._reply, reply)

    call_any = call


class MountClient:
    """The mount's connection to the cluster. Thread-safe.

    It records its mutations in `journal`, so that the next daemon can replay them. `interceptors` see the requests as
    they are sent.
    """

    def __init__(
        self,
        access: ClusterAccess,
        *,
        timeout_s: float,
        journal: CallJournal | None = None,
        interceptors: Sequence[Interceptor] = (),
        identity: ClusterIdentity | None = None,
    ) -> None:
        self.access = access
        self.journal = journal
        self.ctimes = DirectoryCtimes()
        self.waits = OutageWaits(timeout_s)
        self.write_back = Router(
            timeout_s,
            may_defer=lambda: not self.delegations.fence(),  # a change that depends on a lock is never deferred
            current_change=_current_change,
            observe=self.ctimes.observe,
        )
        core = Core(access, timeout_s=timeout_s, interceptors=self._interceptors(interceptors), identity=identity)
        self.core = core
        self._transfers = core.transfers  # import them now: an upgrade may replace the files of a running daemon
        self.lock_holder = LockHolder(core.masters, core.calls, timeout_s)
        self.delegations: DelegationCalls = DelegationCalls(
            core.masters, core.calls, timeout_s, holder=self.lock_holder, journal=journal
        )
        self.keys = Keys(core.masters, core.calls, timeout_s, core.key)
        self._quotas = Quotas(core.masters, core.calls, timeout_s)
        namespace = NamespaceCalls(core)  # these calls are the same as in the library
        self.make_directory = namespace.make_directory
        self.remove_directory = namespace.remove_directory
        self.stored_time_ns = namespace.stored_time_ns
        self.rename = namespace.rename
        self.set_attributes = namespace.set_attributes

    def _interceptors(self, additional: Sequence[Interceptor]) -> tuple[Interceptor, ...]:
        """Return the interceptors in the order in which a request passes them. Exactly-once replay depends on it.

        `self.delegations` does not exist yet, so they reach it through lambdas.
        """
        return (
            # Waits out an outage. It comes first, so that it also repeats a wait for the write-back queue.
            self.waits,
            # A deferred mutation ends here, before it gets a call ID.
            self.write_back,
            # The UID is recorded with the call, so a replay keeps it.
            CallerUid(),
            # The token is recorded with the call, so a replay is fenced by the lock under which it was first sent.
            FencingToken(lambda: self.delegations, self.journal),
            # A replayed call ends here if its reply is recorded. Otherwise the recorded message goes on in its place.
            self.journal or Interceptor(),
            # It sees the token that was really sent, and no recorded rejection that has already been handled.
            FencingObserver(lambda token: self.delegations.on_fenced(token)),  # noqa: PLW0108
            DraftSecret(),
            FullCluster(),
            Resends(self.waits),
            *additional,
            # It unwraps the reply, so the journal records the same one in every release.
            CtimeRequests(self.ctimes.observe),
        )

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_error: object) -> None:
        self.close()

    def close(self) -> None:
        """Flush open appenders, release all locks and close all connections."""
        if self.write_back.is_enabled:
            self.write_back.sender.stop()
        self.core.close(self.lock_holder)

    def flush(self) -> None:
        """Wait until the masters have all deferred changes."""
        if self.write_back.is_enabled:
            self.waits.repeat(self.write_back.flush)

    def keep_open(self, inodes: Sequence[int], timeout_s: float, holder: bytes = b"") -> None:
        """Renew the lease on open files. With `holder`, replace the retained files; see dfs.mount.remote.lease."""
        self.core.masters.call(m.KeepOpen(tuple(inodes), holder), m.Done, Deadline.after(timeout_s))

    # --- reads ------------------------------------------------------------------------------------------------

    def cluster_status(self) -> m.GetClusterStatusReply:
        return self.core.ask(m.GetClusterStatus(), m.GetClusterStatusReply)

    def held_locks(self) -> tuple[FileLock, ...]:
        """Return the locks that the masters hold for this client."""
        return self.core.ask(m.ListLocks(self.lock_holder.id), m.ListLocksReply).locks

    def lookup(self, path: str) -> FileStatus:
        """Return a status with the current cluster path, without following a final symbolic link."""
        reply = self.core.ask(m.Stat(path, is_itself=True), m.StatReply)
        if reply.is_open:  # the masters do not know the size of an open tail
            return growing(self.waits.repeat(self.core.download.status, path))
        return reply.status

    def xattrs(self, path: str) -> tuple[tuple[str, bytes], ...]:
        """Return all extended attributes and the portable form of S3 metadata. A symbolic link is not followed."""
        status = self.core.ask(m.Stat(path, is_itself=True, with_xattrs=True), m.StatReply).status
        return tuple(portable.exported(status).items())

    def list_page(self, path: str, after: str, *, is_patient: bool = True) -> m.ListDirectoryReply:
        """Return one page of the entries of a directory that follow the name `after`.

        If another mount has unsent changes there, wait for them, or with `is_patient=False` raise `Overloaded`.
        """
        request = m.ListDirectory(path, after, m.LIST_LIMIT_MAX)
        deadline = Deadline.after(self.core.timeout_s)
        return self.core.masters.call(request, m.ListDirectoryReply, deadline, is_patient=is_patient)

    def layout(self, path: str) -> Layout | None:
        """Return the extents of a file, or None if it has an open tail or more extents than fit in one reply."""
        locate = m.Locate(path, takes_inline=True, knows_holes=True, offset=0, count=m.LOCATE_EXTENTS_MAX)
        reply = self.core.ask(locate, m.LocateReply)
        if reply.has_more or reply.tail:
            return None
        return layout_of(reply.status, reply.extents)

    def open_range(self, path: str, wanted: range, *, retain: bool = False) -> DfsFile:
        """Open the current revision of a file, and locate the byte range `wanted`.

        With `retain`, the leader keeps this revision available while the file changes. Otherwise, reading another range
        raises `Conflict` once it has changed.
        """
        return self.waits.repeat(self._open_range, path, wanted, retain=retain)

    def _open_range(self, path: str, wanted: range, *, retain: bool) -> DfsFile:
        if (queued := self.write_back.locate(path)) is not None:
            return self.core.download.located_by(_RecordedLocation(queued)).open(path)
        return self.core.download.open(path, wanted, OPEN_EXTENTS, retain=retain)

    def read_start(self, path: str, size: int) -> bytes:
        """Return at most `size` bytes from the start of the current revision of a file."""
        with self.open_range(path, range(size)) as file:
            return self.waits.repeat(file.read_at, 0, size)

    def changes_since(
        self, feed: int, after: int, wait_ms: int, timeout_s: float, watch: int = 0
    ) -> m.FollowChangesReply:
        """Wait for changes by other clients after the sequence number `after` of the change feed (dfs.mount.feed).

        A `watch` from `watch_inodes` limits them to its inodes.
        """
        message = m.FollowChanges(feed, after, session=self.core.calls.session_id, wait_ms=wait_ms, watch=watch)
        return self.core.masters.call(message, m.FollowChangesReply, Deadline.after(timeout_s), is_patient=False)

    def watch_inodes(
        self, feed: int, after: int, watch: int, inodes: Iterable[int], timeout_s: float, *, is_new: bool = False
    ) -> m.FollowChangesReply:
        """Add inodes to a watch and return their changes since `after`, or replace the watch if `is_new`."""
        ranges, shift = coarsened(set(inodes))  # the distinct values of `inode >> shift`
        message = m.WatchInodes(
            feed=feed,
            after=after,
            session=self.core.calls.session_id,
            watch=watch,
            inode_ranges=tuple(ranges),
            shift=shift,
            is_new=is_new,
        )
        return self.core.masters.call(message, m.FollowChangesReply, Deadline.after(timeout_s), is_patient=False)

    def space(self, path: str) -> Space:
        """Return the space for files below a path: that of the cluster, limited by the quotas that apply."""
        status = self.cluster_status()
        replication = max(1, status.replication)
        capacity, room_left = room(server for server in status.servers if server.state != "dead")
        size = capacity // replication
        free_size = room_left // replication
        inodes = status.space.inode_limit
        free_inodes = inodes - status.space.inode_count
        # No quota is reported if the file is gone, or if the access key has rights only below the path.
        with contextlib.suppress(*GONE, errors.AccessDenied):
            for quota in self._quotas.effective(path):
                if quota.stored_size:
                    quota_size = quota.stored_size // replication
                    used_size = quota.stored_size_used // replication
                    size = min(size, quota_size)
                    free_size = min(free_size, quota_size - used_size)
                if quota.names:
                    inodes = min(inodes, quota.names)
                    free_inodes = min(free_inodes, quota.names - quota.names_used)
        return Space(size=size, free_size=max(0, free_size), inodes=inodes, free_inodes=max(0, free_inodes))

    # --- the namespace ----------------------------------------------------------------------------------------

    def create_directory(self, path: str, attributes: NewAttributes) -> FileStatus:
        """Create a directory. Unlike `make_directory`, send no umask, so that the caller owns it in any directory."""
        reply = self.core.change(
            lambda call: m.MakeDirectory(call, path, parents=False, attributes=attributes), m.StatReply
        )
        return reply.status

    def create_entry(self, path: str, attributes: NewAttributes, link: bytes = b"") -> FileStatus:
        """Create an empty file, a special file or a symbolic link to `link`; raise `AlreadyExists`."""
        reply = self.core.change(
            lambda call: m.CreateFile(call, path, attributes, is_exclusive=True, parents=False, link=link), m.StatReply
        )
        return reply.status

    def create_unnamed(self, directory: str, attributes: NewAttributes) -> FileStatus:
        """Create an empty file without a name, under the quotas of a directory."""
        return self.core.change(lambda call: m.CreateTemporary(call, directory, attributes), m.StatReply).status

    def add_link(self, source: str, target: str) -> FileStatus:
        return self.core.change(lambda call: m.Link(call, source, target), m.StatReply).status

    def rename_with_whiteout(self, source: str, target: str, owner: tuple[int, int], *, overwrite: bool) -> FileStatus:
        """Rename an entry and leave an overlayfs whiteout in its place, atomically; return the status of `target`."""
        reply = self.core.change(
            lambda call: m.Rename(call, source, target, overwrite=overwrite, whiteout=owner), m.StatReply
        )
        return reply.status

    def swap(self, source: str, target: str) -> FileStatus:
        """Exchange two entries atomically; return the new status of `target`."""
        return self.core.change(lambda call: m.Exchange(call, source, target), m.StatReply).status

    def concat(self, target: str, sources: Sequence[str], *, keep_sources: bool) -> FileStatus:
        """Append files to the file `target` atomically, without transferring data."""
        return self.core.change(lambda call: m.Concat(call, target, tuple(sources), keep_sources), m.StatReply).status

    def unlink(self, path: str, scratch_inode: int = 0) -> m.DeleteReply:
        """Remove a name.

        `scratch_inode` is the inode of a temporary file that need not go to the trash. If it is given, and the name now
        has another inode, raise `Conflict`.
        """
        is_scratch = bool(scratch_inode)
        return self.core.change(
            lambda call: m.Delete(call, path, skip_trash=is_scratch, inode=scratch_inode), m.DeleteReply
        )

    # --- appends ----------------------------------------------------------------------------------------------

    def appender_to(self, path: str, inode: int, seen: int, identity: bytes | None = None) -> Appender:
        """Return an appender of records to an existing file. `identity` continues an earlier appender.

        `seen` is the latest revision or tail serial number that the writer has used; see `OpenTail`.
        """
        return self._transfers.appender(path, create=False, identity=identity, inode=inode, seen=seen)
