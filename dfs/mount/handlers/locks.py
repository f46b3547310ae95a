"""Handlers for cluster-wide `flock` and `fcntl` locks: GETLK, SETLK and SETLKW, and the unlocks at FLUSH and RELEASE.

The next holder of a lock sees what was written under it: the daemon commits a file before it releases a lock, and
*revalidates* the file, which updates its caches, after it acquires one. If that commit fails, the unlock is deferred
(dfs.mount.data.deferred_unlocks).

A request thread makes only the first attempt to take a lock. If the request must wait, or the kernel's caches of the
file must be invalidated, the *polling thread* of dfs.mount.handlers.blocked_locks takes it over.

FLUSH releases the `fcntl` locks of the closing process, and RELEASE those of the open file. RELEASE arrives after
close(2) has returned, so the program may already be locking again. From `begin_release` to `end_release`, the lock
requests that concern its owners therefore wait (dfs.mount.handlers.lock_owners).

The *holder* (dfs.mount.remote.delegations) has all locks of this mount. It asks the masters for each, or grants them
itself if the masters have *delegated* a file's locks to it. An *owner* is a process or an open file on this mount.
"""

import errno
import threading
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from functools import partial

from dfs.errors import DfsError, LimitExceeded
from dfs.mount.cache.nodes import Node, Nodes
from dfs.mount.data.content import Content
from dfs.mount.data.deferred_unlocks import DeferredUnlocks
from dfs.mount.data.page_cache import refresh_pages, refresh_size
from dfs.mount.fuse import protocol as k
from dfs.mount.fuse.inode_sizes import InodeSizes
from dfs.mount.handlers.blocked_locks import BlockedLocks, LockRequest
from dfs.mount.handlers.handler import Answer, Handler, Notify, os_error
from dfs.mount.handlers.lock_owners import LockOwners, Owner, owner_of
from dfs.mount.handlers.sqlite_locks import ConnectionLocks, is_connection_lock, wal_files
from dfs.mount.handover.state import HandoverState
from dfs.mount.remote.delegations import DelegatingHolder
from dfs.mount.remote.outages import OutageWaits
from dfs.mount.status import GONE
from dfs.net import messages as m
from dfs.net.lock_ranges import lock_inode
from dfs.net.parts import LOCK_END, FileLock
from dfs.runtime.log import get_logger

log = get_logger(__name__)


@dataclass(slots=True, eq=False)
class _InFlight:
    """A lock request that the masters have not answered yet."""

    owner: Owner
    is_closed: bool = False  # its owner has closed the file since, or was killed


class LockRequests:
    """Thread-safe. A handler returns None if it replies later."""

    def __init__(
        self,
        holder: DelegatingHolder,
        nodes: Nodes,
        notify: Notify,
        handlers: dict[type[k.Body], Handler],
        before_lock: Callable[[int, Node], None] = lambda _handle, _node: None,
        *,
        read_start: Callable[[str, int], bytes],
        catch_up: Callable[[], None] = lambda: None,
        flush: Callable[[], None] = lambda: None,
        contents: Mapping[Node, Content] | None = None,
        handover: HandoverState | None = None,
        inherited: Callable[[], Iterable[FileLock]] | None = None,
        sizes: InodeSizes | None = None,
        waits: OutageWaits | None = None,
    ) -> None:
        """Wrap the FLUSH and RELEASE handlers in `handlers`, so that a close releases locks.

        - `before_lock` is called with the handle and the node before each lock.
        - `read_start` returns the first committed bytes of a file.
        - `catch_up` makes the names that other clients have changed visible.
        - `flush` waits until the masters have the changes that close=async has queued.
        - `contents` holds the open files.
        - `inherited` lists the locks of an earlier daemon, if there was one.
        - `sizes` is None if there is no kernel.
        - `waits` decides how long a request waits for a cluster that does not answer.
        """
        handover = handover or HandoverState()
        self._holder = holder
        self._nodes = nodes
        self._notify = notify
        self._wrapped_flush = handlers[k.Flush]
        self._wrapped_release = handlers[k.Release]
        self._before_lock = before_lock
        self._catch_up = catch_up
        self._write_back = flush
        self._contents = {} if contents is None else contents
        self._sizes = sizes
        self._waits = waits or OutageWaits(0.0)
        self._list_inherited = inherited  # None once `_inherited_owners` has its result
        self._inherited_owners: dict[int, set[Owner]] = {}  # by inode
        self._in_flight: set[_InFlight] = set()
        self._in_flight_lock = threading.Lock()
        self._owners = LockOwners(handover)
        self._connections = ConnectionLocks(holder, partial(self._ask_awaiting_closes, self._take), read_start)
        self._blocked = BlockedLocks(
            holder,
            notify,
            self._waits,
            take=partial(self._take, waits=True),
            revalidate=partial(self._revalidate, may_invalidate=True),
            release=self._unlock,
        )
        self._deferred = DeferredUnlocks(handover, nodes, self._contents, self._unlock, holder.is_lost)
        self.handlers: dict[type[k.Body], Handler] = {
            k.GetLock: self._get,
            k.SetLock: self._set,
            k.Flush: self._flush,
            k.Release: self._release,
        }

    def interrupt(self, unique: int) -> None:
        self._blocked.interrupt(unique)

    def close(self) -> None:
        """Stop sending deferred unlocks, and let blocked requests fail if the masters do not answer."""
        self._blocked.close()
        self._deferred.close()

    # --- locking --------------------------------------------------------------------------------------------

    def _get(self, header: k.Header, body: k.Body) -> tuple[bytes, ...]:
        """Report a lock that conflicts with the given one, if there is any."""
        wanted = _requested_lock(self._nodes[header.node], body)
        reply = self._ask_awaiting_closes(self._holder.blocker, wanted)
        blocker = reply.blocker
        if blocker is None:
            return (k.lock(start=0, last=LOCK_END - 1, kind=k.UNLOCKED, pid=0),)
        kind = k.EXCLUSIVE if blocker.is_exclusive else k.SHARED
        pid = blocker.pid if reply.holder == self._holder.id else 0  # a remote PID means nothing here
        return (k.lock(start=blocker.start, last=blocker.end - 1, kind=kind, pid=pid),)

    def _set(self, header: k.Header, body: k.Body) -> Answer:
        """Take or release a lock."""
        assert isinstance(body, k.SetLock), "the table of handlers"
        node = self._nodes[header.node]
        lock = _requested_lock(node, body)
        node.may_be_locked = True
        # The thread's last write has returned, so the kernel has its size. `_revalidate` then need not update that.
        node.kernel_size.end_change(header.pid)
        if body.kind == k.UNLOCKED:
            self._commit_and_unlock_range(node, lock)
            return ()
        owner = owner_of(lock)
        self._blocked.await_cancelled(owner)
        self._before_lock(body.handle, node)
        self._owners.add(body.handle, owner)
        self._commit_before_lock(node, lock)
        request = LockRequest(header.unique, node, lock)
        if self._first_attempt(request, may_block=body.is_waiting):
            return ()
        self._blocked.add(request)
        return None

    def _commit_before_lock(self, node: Node, lock: FileLock) -> None:
        """Commit a dirty file before a lock request, in two cases.

        If the owner has a lock already, the request may downgrade it to a shared one, which admits readers. If an
        unlock is still waiting for the commit, it must be sent first, or it would later release the new lock.
        """
        self._deferred.release(lock.inode)  # sends only the unlocks that no longer have to wait
        content = self._contents.get(node)
        if content is None:
            return
        try:
            if content.is_dirty and (self._deferred.has(lock.inode) or self._owners_with_locks([owner_of(lock)])):
                content.commit()
        finally:
            self._deferred.release(lock.inode)

    def _first_attempt(self, request: LockRequest, *, may_block: bool) -> bool:
        """Try to take a lock and to revalidate its file. Return True if both are done, and raise if the request fails.

        Return False if the polling thread has to continue: to wait for the lock or for the end of an outage, both only
        with `may_block`, or to invalidate the kernel's caches.
        """
        node = request.node
        lock = request.lock
        try:
            if may_block:
                # Do not wait out an outage here. The polling thread does, so that any signal ends the wait.
                with self._waits.suspended():
                    reply = self._take(lock, waits=True)
            elif is_connection_lock(lock) and not node.is_in_snapshot:  # SQLite's SHARED lock has a rule of its own
                reply = self._connections.take(node, lock)
            else:
                reply = self._ask_awaiting_closes(self._take, lock)
            if reply.blocker is not None:
                if not may_block:
                    raise os_error(errno.EAGAIN)
                return False
            request.is_taken = True
            return self._revalidate(node, lock)
        except DfsError as error:
            if may_block and self._blocked.outlasts(error):  # an outage, during which a blocking request goes on
                request.is_uncertain = error.may_have_happened  # the masters may have granted the lock
                return False
            if request.is_taken:
                self._unlock(lock)
            raise

    def _ask_awaiting_closes(self, ask: Callable[[FileLock], m.LockReply], lock: FileLock) -> m.LockReply:
        """Take or test a lock, and try again if the conflicting lock belongs to a file that was just closed here."""
        awaited: set[Owner] = set()
        while True:
            reply = ask(lock)
            if reply.blocker is None or reply.holder != self._holder.id:
                return reply
            owner = owner_of(reply.blocker)
            if owner in awaited or not self._owners.await_release(owner):
                return reply
            awaited.add(owner)

    def _take(self, lock: FileLock, *, waits: bool = False) -> m.LockReply:
        """Try once to take a lock. With `waits`, join the masters' queue after a conflict."""
        request = _InFlight(owner_of(lock))
        with self._in_flight_lock:
            self._in_flight.add(request)
        try:
            return self._holder.take(lock, waits=waits)
        except LimitExceeded as error:
            log.warning("lock_refused", reason=error.message)
            raise os_error(errno.ENOLCK) from None
        finally:
            with self._in_flight_lock:
                self._in_flight.remove(request)
            if request.is_closed:  # the unlock of that close may have reached the masters before this request
                self._unlock(_whole_file(request.owner))

    def _revalidate(self, node: Node, lock: FileLock, *, may_invalidate: bool = False) -> bool:
        """Revalidate a file that was just locked, if necessary. Return whether the kernel's caches are current.

        Outdated caches are updated only with `may_invalidate`. That waits for running requests, so only the polling
        thread may pass it. A request thread gets False instead, and hands its request over.
        """
        content = self._contents.get(node)
        if content is None:
            return True
        mark_done = self._holder.revalidation(lock)
        if mark_done is None:  # the file's locks have stayed delegated to this mount since its last revalidation
            if content.is_dirty:  # the lock may have been downgraded
                content.commit()
            return True
        if self._holder.may_have_been_held_elsewhere(lock):  # that holder may have changed names under the lock
            self._catch_up()
        # Dirty data can keep reads at an old revision, so commit it. If the file is gone, the lock still succeeds.
        # `may_commit` covers what another thread writes in the meantime.
        with suppress(*GONE):
            if content.is_dirty:
                content.commit()
        notify = self._notify if may_invalidate else None
        if not refresh_pages(content, notify, may_commit=True):
            return False
        if self._sizes is not None and not refresh_size(content, self._sizes, notify):
            return False
        mark_done()
        return True

    # --- unlocking ------------------------------------------------------------------------------------------

    def _commit_and_unlock_range(self, node: Node, lock: FileLock) -> None:
        """Commit a file and release a range of it. If the commit fails, defer the unlock and raise the error."""
        if not self._holder.may_have(lock.inode, lock.owner, is_flock=lock.is_flock):
            return
        content = self._contents.get(node)
        if content is not None and content.is_dirty:
            try:
                content.commit()
            except BaseException:
                self._deferred.add(lock, content)
                raise
        self._try_write_back()
        self._unlock(lock)

    def _flush(self, header: k.Header, body: k.Body) -> Answer:
        """Close a descriptor, and release the `fcntl` locks of its process on that file."""
        handle, owner_id = body
        node = self._nodes.get(header.node)  # None: the process that opened it was killed, and the node is forgotten
        try:
            return self._wrapped_flush(header, body)
        finally:
            if node is not None:
                node.kernel_size.end_change(header.pid)  # as in `_set`, for a later lock by another thread
                if _may_be_locked(node):
                    process = Owner(_inode_of(node), owner_id, is_flock=False)
                    self._commit_and_unlock_owners(node, [process])
                    self._owners.record_flush(handle, process)

    def _release(self, header: k.Header, body: k.Body) -> Answer:
        """Release the `flock` and OFD locks of an open file, then close it."""
        handle, owner_id = body
        node = self._nodes.get(header.node)
        if node is not None and not _may_be_locked(node) and handle not in self._owners:
            return self._wrapped_release(header, body)
        try:
            # `_owners` has those that have locked through the handle. Add the `flock` owner that the request names,
            # and the owners whose handle is unknown.
            candidates: list[Owner] = []
            if node is not None:
                candidates = [Owner(_inode_of(node), owner_id, is_flock=True), *self._pop_inherited_owners(node)]
            owners = self._owners.begin_release(handle, self._owners_with_locks(candidates))
            self._commit_and_unlock_owners(node, owners)
        finally:
            self._owners.end_release(handle)
            answer = self._wrapped_release(header, body)
        if node is not None:  # the close may have committed the data for which an unlock was deferred
            self._deferred.release(_inode_of(node))
        return answer

    def _pop_inherited_owners(self, node: Node) -> set[Owner]:
        """Return the owners that the previous daemon left on a file, if its last handle is being released.

        A daemon of an older release did not record which handle holds an OFD lock, so nothing else would release it.
        """
        content = self._contents.get(node)
        if content is None or content.user_count > 1:
            return set()
        if (list_inherited := self._list_inherited) is not None:
            with suppress(DfsError):  # the next RELEASE tries again
                for lock in list_inherited():
                    self._inherited_owners.setdefault(lock.inode, set()).add(owner_of(lock))
                self._list_inherited = None
        return self._inherited_owners.pop(_inode_of(node), set())

    def _owners_with_locks(self, owners: list[Owner]) -> list[Owner]:
        """Return those of the owners that may hold a lock."""
        return [owner for owner in owners if self._holder.may_have(owner.inode, owner.id, is_flock=owner.is_flock)]

    def _commit_and_unlock_owners(self, node: Node | None, owners: list[Owner]) -> None:
        """Commit a file and release all locks of these owners, if they have any. Defer that if the commit fails."""
        owners = self._owners_with_locks(owners)
        if not owners:
            return
        uncommitted = None
        if node is not None:
            content = self._contents.get(node)
            if content is not None and content.is_dirty and not content.commit_quietly():
                uncommitted = content
            self._commit_wal(node)
        self._try_write_back()
        for owner in owners:
            with self._in_flight_lock:
                for request in self._in_flight:
                    if request.owner == owner:
                        request.is_closed = True
            if uncommitted is None:
                self._unlock(_whole_file(owner))
            else:
                self._deferred.add(_whole_file(owner), uncommitted)

    def _commit_wal(self, database: Node) -> None:
        """Commit the log of a SQLite database, because an exiting process closes the log after the locked file."""
        for node in wal_files(database):
            content = self._contents.get(node)
            if content is not None and content.is_dirty:
                content.commit_quietly()

    def _try_write_back(self) -> None:
        """With close=async, try to send the queued changes before an unlock."""
        # A failure does no harm: they depend on no lock, and the masters recall them when the next holder needs them.
        with suppress(DfsError):
            self._write_back()

    def _unlock(self, lock: FileLock) -> None:
        """Release a lock, and wake the requests that are blocked on its file."""
        self._holder.give_up(lock)
        self._blocked.wake(lock.inode)


def _inode_of(node: Node) -> int:
    """Return the number under which the masters keep the locks of a node."""
    return lock_inode(node.path, node.inode)


def _may_be_locked(node: Node) -> bool:
    """Return whether a close may have to release locks. In a snapshot, they may have been taken via another node."""
    return node.may_be_locked or node.is_in_snapshot


def _requested_lock(node: Node, body: k.Body) -> FileLock:
    """Return the lock in the body of a `k.GetLock` or `k.SetLock`."""
    _handle, owner, start, last, kind, pid, is_flock, _is_waiting = body
    return FileLock(
        inode=_inode_of(node),
        owner=owner,
        is_flock=is_flock,
        is_exclusive=kind == k.EXCLUSIVE,
        start=start,
        end=last + 1,
        pid=pid,
    )


def _whole_file(owner: Owner) -> FileLock:
    """Return the range whose unlock releases all locks of an owner."""
    return FileLock(
        inode=owner.inode, owner=owner.id, is_flock=owner.is_flock, is_exclusive=False, start=0, end=LOCK_END
    )
