"""Bounds the node table, by asking the kernel to drop the inodes that it has not asked about for longest.

A node is removed only when the kernel forgets it, so an inode that is in use stays, whatever the limit.
"""

import errno
import threading
import time
from collections.abc import Callable
from itertools import batched
from operator import attrgetter
from typing import Final

from dfs.mount.cache.nodes import Node, Nodes
from dfs.mount.device import mount_point_names
from dfs.mount.fuse import protocol as k
from dfs.mount.fuse.invalidation import Notification
from dfs.net.parts import Kind
from dfs.runtime.log import get_logger

ROUNDS_PER_LIMIT: Final = 10  # a round follows each tenth of the limit in new entries, and makes room for as many
PRUNED_MAX: Final = 1000  # nodes in one notification

log = get_logger(__name__)


class Evictor:
    """Keeps the nodes and the negative dentries at about `limit` in all. Thread-safe."""

    def __init__(self, nodes: Nodes, notify: Callable[[Notification], None], limit: int) -> None:
        self._nodes, self._notify, self._limit = nodes, notify, limit
        self._step = max(1, limit // ROUNDS_PER_LIMIT)
        self._added = 0  # entries since the last round
        self._can_prune = True  # until the kernel refuses
        self._is_running = threading.Lock()
        nodes.on_growth = self._count

    def _count(self) -> None:
        """Count a new entry, and start a round if one is due. It blocks on requests, so it needs its own thread."""
        self._added += 1
        if self._is_due and self._is_running.acquire(blocking=False):
            try:
                threading.Thread(target=self._run, name="dfs-mount-evictor", daemon=True).start()
            except RuntimeError:  # no more threads; the next entry tries again
                self._is_running.release()

    @property
    def _is_due(self) -> bool:
        return self._added >= self._step and self._nodes.entry_count > self._limit

    def _run(self) -> None:
        try:
            while self._is_due:
                self._added = 0
                self.run_once()
        except Exception:
            log.exception("mount_eviction_failed")
        finally:
            self._is_running.release()

    def run_once(self) -> None:
        """Ask the kernel to drop the oldest entries. Those that are in use become the newest."""
        excess, now_s = self._nodes.entry_count - self._limit + self._step, time.monotonic()
        victims = []
        for node in sorted(self._nodes.all(), key=attrgetter("replied_s")):
            if excess <= 0:
                break
            node.replied_s, excess = now_s, excess - len(node.absent)
            for name in self._nodes.take_absent(node) if node.absent else ():
                self._notify(k.invalidate_entry(node.id, name))
            if not node.is_open and not node.children and node.id != k.ROOT:
                victims.append(node)
                excess -= 1
        if not (self._can_prune and self._prune(victims)):
            self._can_prune = False
            self._remove_dentries(victims)

    def _prune(self, victims: list[Node]) -> bool:
        """Make the kernel drop those nodes that are unused. Return False if it does not support that."""
        try:
            for batch in batched(victims, PRUNED_MAX):
                self._notify(k.prune([node.id for node in batch]))
        except OSError as error:
            if error.errno != errno.EINVAL:
                raise
            return False
        return True

    def _remove_dentries(self, victims: list[Node]) -> None:
        """Remove dentries even if they are in use. That would break getcwd(3) in a directory, and detach a mount."""
        mounted = mount_point_names()
        for node in victims:
            if node.kind is not Kind.DIRECTORY and not node.is_open:
                for parent, name in node.names():
                    if name not in mounted:
                        self._notify(k.invalidate_entry(parent.id, name, flags=0))
