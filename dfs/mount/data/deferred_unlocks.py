"""Unlocks that wait because the commit of their file has failed.

The mount commits a file before it releases a lock on it. If that commit fails, the mount keeps the lock, because a
retry must not overwrite the data of the next holder. The unlock is sent once the data is committed or dropped, or the
lock is lost. A deferred unlock survives a restart of the daemon.
"""

import threading
from collections.abc import Callable, Mapping
from typing import Final, NamedTuple

from dfs.mount.cache.nodes import Node, Nodes
from dfs.mount.data.content import Content
from dfs.mount.handover.state import HandoverState
from dfs.net.parts import FileLock
from dfs.runtime.log import get_logger
from dfs.system.waits import Event

POLL_S: Final = 0.2  # between checks of the deferred unlocks

log = get_logger(__name__)


class _Deferred(NamedTuple):
    content: Content | None  # None if the file was not open after a restart
    commit_count: int  # of `content` when the unlock was deferred; a later commit ends the wait
    slot: int  # of the unlock's record in the handover state


class DeferredUnlocks:
    """The waiting unlocks of a mount. A thread checks them for as long as there are any. Thread-safe."""

    def __init__(
        self,
        handover: HandoverState,
        nodes: Nodes,
        contents: Mapping[Node, Content],
        unlock: Callable[[FileLock], None],
        is_lost: Callable[[FileLock], bool],
    ) -> None:
        """`contents` holds the open files, including those of the previous daemon."""
        self._handover = handover
        self._contents = contents
        self._unlock = unlock
        self._is_lost = is_lost
        self._lock = threading.Lock()  # guards changes of `_unlocks` and `_thread`
        self._send_lock = threading.Lock()  # held while unlocks are sent
        self._unlocks: dict[FileLock, _Deferred] = {}
        self._thread: threading.Thread | None = None
        self._is_closed = Event()
        for record, lock in handover.deferred_unlocks():
            node = nodes.get(record.key)
            content = None if node is None else contents.get(node)
            commit_count = 0 if content is None else content.commit_count
            if (older := self._unlocks.get(lock)) is not None:
                handover.records.drop([older.slot])
            self._unlocks[lock] = _Deferred(content, commit_count, record.slot)
        if self._unlocks:
            self._start_thread()

    def close(self) -> None:
        self._is_closed.set()

    def has(self, inode: int) -> bool:
        """Return whether an unlock of a file is waiting."""
        return any(lock.inode == inode for lock in tuple(self._unlocks))

    def add(self, lock: FileLock, content: Content) -> None:
        """Keep a lock after a failed commit."""
        if self._is_lost(lock):  # there is nothing to keep, and the unlock discards the data
            self._unlock(lock)
            return
        log.warning("mount_unlock_deferred", inode=lock.inode)
        with self._lock:
            older = self._unlocks.get(lock)
            older_slot = None if older is None else older.slot
            slot = self._handover.save_deferred_unlock(content.node.id, lock, older_slot)
            self._unlocks[lock] = _Deferred(content, content.commit_count, slot)
            self._start_thread()

    def release(self, inode: int) -> None:
        """Send the unlocks of a file that no longer have to wait."""
        if not self.has(inode):
            return
        with self._send_lock:
            for lock, deferred in tuple(self._unlocks.items()):
                if lock.inode != inode:
                    continue
                if self._awaits_commit(deferred) and not self._is_lost(lock):
                    continue
                self._unlock(lock)
                with self._lock:
                    sent = self._unlocks.pop(lock)
                    self._handover.records.drop([sent.slot])

    def _awaits_commit(self, deferred: _Deferred) -> bool:
        """Return whether the file is still open, with the changes whose commit has failed."""
        content = deferred.content
        if content is None or self._contents.get(content.node) is not content:
            return False
        return content.is_dirty and content.commit_count == deferred.commit_count

    def _start_thread(self) -> None:
        if self._thread is None:
            thread = threading.Thread(target=self._poll, name="dfs-mount-unlocks", daemon=True)
            thread.start()  # can fail, so `_thread` is set afterwards
            self._thread = thread

    def _poll(self) -> None:
        while not self._is_closed.wait(POLL_S):
            with self._lock:
                inodes = {lock.inode for lock in self._unlocks}
                if not inodes:
                    self._thread = None
                    return
            try:
                for inode in inodes:
                    self.release(inode)
            except Exception:  # without this thread, the locks would be kept
                log.exception("mount_lock_crashed")
