"""Handlers for cluster-wide `flock` and `fcntl` locks.

The next holder of a lock sees what was written under it: the daemon commits a file before it releases a lock, and
revalidates the file after it acquires one. If that commit fails, the unlock is deferred
(dfs.mount.data.deferred_unlocks). One thread polls for all blocked requests. It also updates the kernel's pages and
size of the file, which blocks on running requests and therefore must not happen in a request thread.
"""

import errno
import threading
import time
from collections import deque
from collections.abc import Callable, Iterable, Mapping
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from functools import partial
from typing import Final

from dfs.client.calls.locks import PAUSE_MAX_S, PAUSE_MIN_S
from dfs.errors import ConnectionFailed, DeadlineExceeded, DfsError, LimitExceeded, NoQuorum, Overloaded
from dfs.mount.cache.nodes import Node, Nodes
from dfs.mount.data.content import Content
from dfs.mount.data.deferred_unlocks import DeferredUnlocks
from dfs.mount.data.page_cache import refresh_pages, refresh_size
from dfs.mount.fuse import protocol as k
from dfs.mount.fuse.error_numbers import error_number
from dfs.mount.fuse.inode_sizes import InodeSizes
from dfs.mount.handlers.lock_owners import LockOwners, Owner
from dfs.mount.handlers.names import Handler, os_error
from dfs.mount.handlers.open_files import Notify
from dfs.mount.handlers.sqlite_locks import ConnectionLocks, is_connection_lock, wal_files
from dfs.mount.handover.state import HandoverState
from dfs.mount.remote.delegations import DelegatingHolder
from dfs.mount.remote.outages import OutageWaits
from dfs.mount.status import GONE
from dfs.net import messages as m
from dfs.net.lock_ranges import lock_inode
from dfs.net.parts import LOCK_END, FileLock
from dfs.runtime.log import get_logger
from dfs.system.waits import Condition

SIGNALS_KEPT: Final = 256  # INTERRUPT requests that overtook the request they refer to
_OUTAGES: Final = (ConnectionFailed, DeadlineExceeded, NoQuorum, Overloaded)  # a blocked request outlasts these

log = get_logger(__name__)


@dataclass(slots=True, eq=False)
class _Waiting:
    """A blocked lock request. `blocker` is the owner of the conflicting lock, if it is on this mount."""

    unique: int
    node: Node
    lock: FileLock
    blocker: int | None = None
    is_taken: bool = False
    is_uncertain: bool = False  # an attempt with an unknown outcome may have taken the lock
    is_signalled: bool = False
    pause_s: float = PAUSE_MIN_S
    due_s: float = 0.0


@dataclass(slots=True, eq=False)
class _Taking:
    """A lock request in flight to the masters. `is_closed`: its owner has closed the file since, or was killed."""

    owner: Owner
    is_closed: bool = False


def _inode_of(node: Node) -> int:
    return lock_inode(node.path, node.inode)


def _owner_of(lock: FileLock) -> Owner:
    return Owner(lock.inode, lock.owner, lock.is_flock)


class LockRequests:
    """Thread-safe. A handler returns None if it replies later."""

    def __init__(
        self,
        holder: DelegatingHolder,
        nodes: Nodes,
        notify: Notify,
        handlers: dict[type[k.Body], Handler],
        locking: Callable[[int, Node], None] = lambda _handle, _node: None,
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
        """`handlers` has the FLUSH and RELEASE handlers, which this class wraps. `locking` is called with the handle
        before each lock. `catch_up` makes the names that other clients have changed visible. `flush` writes back the
        deferred changes. `contents` holds the open files. `inherited` lists the locks of an earlier daemon, if any.
        `sizes` is None if there is no kernel. `read_start` returns the first committed bytes of a file."""
        self._sizes, self._waits = sizes, waits or OutageWaits(0.0)
        self._holder, self._nodes, self._notify = holder, nodes, notify
        self._locking, self._catch_up, self._write_back = locking, catch_up, flush
        self._contents = {} if contents is None else contents
        handover = handover or HandoverState()
        self._owners = LockOwners(handover)
        self._connections = ConnectionLocks(holder, partial(self._after_releases, self._take), read_start)
        self._list_inherited = inherited
        self._inherited: dict[int, set[Owner]] = {}  # by inode
        self._flush_file, self._release_file = handlers[k.Flush], handlers[k.Release]
        self._changed = Condition()
        self._waiting: dict[int, _Waiting] = {}  # by request
        self._taking: set[_Taking] = set()
        self._signalled: deque[int] = deque(maxlen=SIGNALS_KEPT)
        self._thread: threading.Thread | None = None
        self._leaving: list[_Waiting] = []  # cancelled requests that may still have a place in the queue, or the lock
        self._is_closed = False
        self._deferred = DeferredUnlocks(handover, nodes, self._contents, self._release_lock, holder.is_lost)
        self.handlers: dict[type[k.Body], Handler] = {
            k.GetLock: self._get,
            k.SetLock: self._set,
            k.Flush: self._flush,
            k.Release: self._release,
        }

    def close(self) -> None:
        """Stop sending deferred unlocks, and stop waiting for masters that are away."""
        self._is_closed = True
        self._deferred.close()

    # --- requests -------------------------------------------------------------------------------------------

    def _get(self, header: k.Header, body: k.Body) -> tuple[bytes, ...]:
        reply = self._after_releases(self._holder.blocker, self._wanted(self._nodes[header.node], body))
        if reply.blocker is None:
            return (k.lock(0, LOCK_END - 1, k.UNLOCKED, 0),)
        found = reply.blocker
        pid = found.pid if reply.holder == self._holder.id else 0  # a remote PID means nothing here
        return (k.lock(found.start, found.end - 1, k.EXCLUSIVE if found.is_exclusive else k.SHARED, pid),)

    @staticmethod
    def _wanted(node: Node, body: k.Body) -> FileLock:
        _, owner, start, last, kind, pid, is_flock, _ = body
        return FileLock(_inode_of(node), owner, is_flock, kind == k.EXCLUSIVE, start, last + 1, pid)

    def _set(self, header: k.Header, body: k.Body) -> tuple[bytes, ...] | None:
        node = self._nodes[header.node]
        lock, node.may_be_locked = self._wanted(node, body), True
        node.kernel_size.end_change(header.pid)
        if body[4] == k.UNLOCKED:
            if not self._holder.may_have(lock.inode, lock.owner, is_flock=lock.is_flock):
                return ()
            if (content := self._contents.get(node)) is not None and content.is_dirty:
                try:
                    content.commit()
                except BaseException:
                    self._deferred.add(lock, content)
                    raise
            self._try_write_back()
            self._release_lock(lock)
            return ()
        self._await_cancelled(_owner_of(lock))
        self._locking(body[0], node)
        waiting = _Waiting(header.unique, node, lock)
        self._owners.add(body[0], _owner_of(lock))
        self._commit_before_lock(node, lock)
        try:
            if body[7]:
                with self._waits.suspended():  # the polling thread waits instead, so that any signal ends the wait
                    reply = self._take(lock, waits=True)
            elif is_connection_lock(lock) and not node.is_in_snapshot:
                reply = self._connections.take(node, lock)
            else:
                reply = self._after_releases(self._take, lock)
            if reply.blocker is not None and not body[7]:
                raise os_error(errno.EAGAIN)
            waiting.is_taken = reply.blocker is None
            if waiting.is_taken and self._revalidate(node, lock):
                return ()
        except DfsError as error:
            if not body[7] or not self._keeps_blocking(error):
                if waiting.is_taken:
                    self._release_lock(lock)
                raise
            waiting.is_uncertain = error.may_have_happened
        with self._changed:
            self._wake_thread()
            self._waiting[header.unique] = waiting
            is_signalled = header.unique in self._signalled
        if is_signalled:
            self.interrupt(header.unique)
        return None

    def _keeps_blocking(self, error: DfsError) -> bool:
        return isinstance(error, _OUTAGES) or self._waits.outlasts(error)

    def _await_cancelled(self, owner: Owner) -> None:
        """Wait until the cancelled requests of an owner are undone, which could otherwise release its next lock."""
        with self._changed:
            self._changed.wait_for(lambda: all(_owner_of(waiting.lock) != owner for waiting in self._leaving))

    def _after_releases(self, ask: Callable[[FileLock], m.LockReply], lock: FileLock) -> m.LockReply:
        """Take or test a lock, and try again if the conflicting lock belongs to a file that was just closed here."""
        awaited: set[Owner] = set()
        while True:
            reply = ask(lock)
            if reply.blocker is None or reply.holder != self._holder.id:
                return reply
            owner = _owner_of(reply.blocker)
            if owner in awaited or not self._owners.await_release(owner):
                return reply
            awaited.add(owner)

    def _take(self, lock: FileLock, *, waits: bool = False) -> m.LockReply:
        taking = _Taking(_owner_of(lock))
        with self._changed:
            self._taking.add(taking)
        try:
            return self._holder.take(lock, waits=waits)
        except LimitExceeded as error:
            log.warning("lock_refused", reason=error.message)
            raise os_error(errno.ENOLCK) from None
        finally:
            with self._changed:
                self._taking.remove(taking)
            if taking.is_closed:  # the masters may have unlocked it first
                self._release_owner(*taking.owner)

    def _flush(self, header: k.Header, body: k.Body) -> tuple[bytes | bytearray | memoryview, ...] | None:
        """Close a descriptor, and release the `fcntl` locks of its process on that file."""
        node = self._nodes.get(header.node)  # None: the process that opened it was killed, and the node is forgotten
        try:
            return self._flush_file(header, body)
        finally:
            if node is not None:
                node.kernel_size.end_change(header.pid)
            if node is not None and self._may_be_locked(node):
                process = Owner(_inode_of(node), body[1], is_flock=False)
                self._unlock(node, [process])
                self._owners.flushed(body[0], process)

    def _release(self, header: k.Header, body: k.Body) -> tuple[bytes | bytearray | memoryview, ...] | None:
        """Release the `flock` and OFD locks of an open file, then close it."""
        node, handle = self._nodes.get(header.node), body[0]
        if node is not None and not self._may_be_locked(node) and handle not in self._owners:
            return self._release_file(header, body)
        try:
            named = [] if node is None else [Owner(_inode_of(node), body[1], is_flock=True), *self._orphans(node)]
            self._unlock(node, self._owners.begin_release(handle, self._with_locks(named)))
        finally:
            self._owners.end_release(handle)
            answer = self._release_file(header, body)
        if node is not None:
            self._deferred.release(_inode_of(node))
        return answer

    def _may_be_locked(self, node: Node) -> bool:
        """Return whether a close may have to release locks. Nodes in snapshots can share their locks."""
        return node.may_be_locked or node.is_in_snapshot

    def _orphans(self, node: Node) -> set[Owner]:
        """Return the owners that the previous daemon left on a file, if its last handle is being released."""
        if (content := self._contents.get(node)) is None or content.user_count > 1:
            return set()
        if (list_inherited := self._list_inherited) is not None:
            with suppress(DfsError):  # the next RELEASE tries again
                for lock in list_inherited():
                    self._inherited.setdefault(lock.inode, set()).add(_owner_of(lock))
                self._list_inherited = None
        return self._inherited.pop(_inode_of(node), set())

    def _with_locks(self, owners: list[Owner]) -> list[Owner]:
        return [owner for owner in owners if self._holder.may_have(owner.inode, owner.id, is_flock=owner.is_flock)]

    def _unlock(self, node: Node | None, owners: list[Owner]) -> None:
        """Commit a file and release all locks of these owners, if they have any."""
        owners = self._with_locks(owners)
        content = None if node is None else self._contents.get(node)
        has_failed = bool(owners) and content is not None and content.is_dirty and not content.commit_quietly()
        if owners:
            self._commit_wal(node)
            self._try_write_back()
        for owner in owners:
            with self._changed:
                for taking in self._taking:
                    taking.is_closed |= taking.owner == owner
            if has_failed and content is not None:
                self._deferred.add(FileLock(*owner, False, 0, LOCK_END), content)
            else:
                self._release_owner(*owner)

    def _commit_wal(self, node: Node | None) -> None:
        """Commit the log of a SQLite database. A process that exits closes it only after the locked file."""
        for file in () if node is None else wal_files(node):
            if (content := self._contents.get(file)) is not None and content.is_dirty:
                content.commit_quietly()

    def _try_write_back(self) -> None:
        with suppress(DfsError):  # deferred changes depend on no lock, and the next holder recalls them
            self._write_back()

    def interrupt(self, unique: int) -> None:
        """Cancel a blocked request because its process received a signal."""
        with self._changed:
            waiting = self._waiting.get(unique)
            if waiting is None:
                self._signalled.append(unique)
                return
            waiting.is_signalled = True
            if waiting.is_taken:
                return
            del self._waiting[unique]
            self._leaving.append(waiting)
            self._changed.notify_all()
        self._notify(k.failure(unique, errno.EINTR))

    def _commit_before_lock(self, node: Node, lock: FileLock) -> None:
        """Commit a file before a request that may downgrade a lock, or that a deferred unlock would undo."""
        self._deferred.release(lock.inode)
        if (content := self._contents.get(node)) is None:
            return
        try:
            if content.is_dirty and (self._deferred.has(lock.inode) or self._with_locks([_owner_of(lock)])):
                content.commit()
        finally:
            self._deferred.release(lock.inode)

    # --- revalidation ---------------------------------------------------------------------------------------

    def _revalidate(self, node: Node, lock: FileLock, *, invalidates: bool = False) -> bool:
        """Revalidate a file that was just locked, if necessary. Return whether the kernel's caches are current."""
        content = self._contents.get(node)
        if content is None:
            return True
        if (mark_done := self._holder.revalidation(lock)) is None:
            if content.is_dirty:  # the lock may have been downgraded
                content.commit()
            return True
        if self._holder.may_follow_others(lock):
            self._catch_up()
        is_current = self._refresh(content, invalidates=invalidates)
        if is_current:
            mark_done()
        return is_current

    def _refresh(self, content: Content, *, invalidates: bool) -> bool:
        with suppress(*GONE):  # a stale handle can still be locked
            if content.is_dirty:
                content.commit()
        notify = self._notify if invalidates else None
        if not refresh_pages(content, notify, may_commit=True):
            return False
        return self._sizes is None or refresh_size(content, self._sizes, notify)

    # --- waiting --------------------------------------------------------------------------------------------

    def _blocker(self, reply: m.LockReply) -> int | None:
        """Return the owner of the conflicting lock if it is on this mount."""
        return reply.blocker.owner if reply.blocker is not None and reply.holder == self._holder.id else None

    def _is_deadlock(self, waiting: _Waiting) -> bool:
        """Return whether the chain of blocked owners leads back to this request."""
        with self._changed:
            others = {item.lock.owner: item for item in self._waiting.values() if not item.lock.is_flock}
        chain: list[_Waiting] = []
        item: _Waiting | None = waiting
        while item is not None and item not in chain:
            chain.append(item)
            item = None if item.blocker is None else others.get(item.blocker)
        # The links were observed at different times. In a real deadlock all of them still hold.
        return item is waiting and all(one.blocker == self._blocker(self._holder.blocker(one.lock)) for one in chain)

    def _wake(self, inode: int) -> None:
        """Make the requests that are blocked on a file retry immediately."""
        with self._changed:
            for waiting in self._waiting.values():
                if waiting.lock.inode == inode:
                    waiting.due_s = 0.0
            self._changed.notify_all()

    def _wake_thread(self) -> None:
        """Start or wake the polling thread. The caller holds the lock."""
        if self._thread is None:
            thread = threading.Thread(target=self._poll, name="dfs-mount-locks", daemon=True)
            thread.start()  # can fail, so `_thread` is set afterwards
            self._thread = thread
        self._changed.notify_all()

    def _on_turn(self, lock: FileLock) -> None:
        """Make a request retry immediately, because its turn has come."""
        with self._changed:
            for waiting in self._waiting.values():
                if waiting.lock == lock:
                    waiting.due_s = 0.0
            self._changed.notify_all()

    def _poll(self) -> None:
        """Poll for the blocked requests until none is left."""
        with ExitStack() as stack:
            is_following = False
            while (due := self._next_due()) is not None:
                if not is_following and not all(waiting.is_taken for waiting in due):
                    stack.enter_context(self._holder.following(self._on_turn))
                    is_following = True
                for waiting in due:
                    self._leave_queues()
                    if waiting.unique in self._waiting and (number := self._outcome(waiting)) is not None:
                        self._answer(waiting, number)
                self._leave_queues()

    def _next_due(self) -> list[_Waiting] | None:
        """Return the requests to retry now, or wait for one. Return None if the thread is no longer needed."""
        with self._changed:
            if not self._waiting and not self._leaving:
                self._thread = None
                return None
            now_s = time.monotonic()
            due = [waiting for waiting in self._waiting.values() if waiting.due_s <= now_s]
            if not due and not self._leaving:
                self._changed.wait(min(waiting.due_s for waiting in self._waiting.values()) - now_s)
            for waiting in due:
                waiting.due_s, waiting.pause_s = now_s + waiting.pause_s, min(2 * waiting.pause_s, PAUSE_MAX_S)
            return due

    def _leave_queues(self) -> None:
        """Give up the places of cancelled requests, and the locks that they may have taken."""
        while self._leaving:
            waiting = self._leaving[0]
            try:
                self._holder.leave(waiting.lock)
                if waiting.is_uncertain and not self._holder.has(waiting.lock):
                    self._release_lock(waiting.lock)
            except Exception:  # without this thread, the other requests would get no reply
                log.exception("mount_lock_crashed")
            with self._changed:
                del self._leaving[0]
                self._changed.notify_all()

    def _outcome(self, waiting: _Waiting) -> int | None:
        """Retry a blocked request. Return 0 on success, an errno on failure, or None if it is still blocked."""
        try:
            return self._try(waiting)
        except (DfsError, OSError) as error:
            if not isinstance(error, DfsError) or not self._keeps_blocking(error):
                return error_number(error)
            waiting.is_uncertain |= error.may_have_happened
            return errno.EINTR if waiting.is_signalled else error_number(error) if self._is_closed else None
        except Exception:  # the blocked process needs a reply even after a bug
            log.exception("mount_lock_crashed")
            return errno.EIO

    def _try(self, waiting: _Waiting) -> int | None:
        if not waiting.is_taken:
            reply = self._holder.blocker(waiting.lock, waits=True)
            if reply.blocker is None:
                reply = self._take(waiting.lock, waits=True)
            waiting.blocker = self._blocker(reply)
            if reply.blocker is not None:
                return errno.EDEADLK if not waiting.lock.is_flock and self._is_deadlock(waiting) else None
            with self._changed:
                waiting.is_taken = True
        self._revalidate(waiting.node, waiting.lock, invalidates=True)
        return 0

    def _answer(self, waiting: _Waiting, number: int) -> None:
        with self._changed:
            is_wanted = self._waiting.pop(waiting.unique, None) is not None
            if is_wanted and not waiting.is_taken:
                self._leaving.append(waiting)
        if waiting.is_taken and (number or not is_wanted):
            self._release_lock(waiting.lock)
        if is_wanted:
            self._notify(k.failure(waiting.unique, number) if number else k.reply(waiting.unique))

    def _release_owner(self, inode: int, owner: int, is_flock: bool) -> None:
        """Release all locks of an owner on a file."""
        self._release_lock(FileLock(inode, owner, is_flock, False, 0, LOCK_END))

    def _release_lock(self, lock: FileLock) -> None:
        """Release a lock, and wake the requests that are blocked on its file."""
        self._holder.give_up(lock)
        self._wake(lock.inode)
