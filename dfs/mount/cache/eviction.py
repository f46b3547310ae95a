"""Bounds the node table, by asking the kernel to drop the inodes that have gone longest without a reply.

A node is removed only when the kernel forgets it, so an inode that is in use stays, whatever the limit.
Eviction runs in rounds, on a thread that starts when the table has grown beyond the limit. A round sends the *prune*
notification of Linux 6.18, which drops the unused ones of the given inodes. On older kernels it removes their dentries.

An *entry* is a node or a negative dentry (a name that the kernel has cached as absent).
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

ROUNDS_PER_LIMIT: Final = 10  # the limit divided by this is the size of a round
PRUNED_MAX: Final = 1000  # nodes in one notification

log = get_logger(__name__)


class Evictor:
    """Keeps the nodes and the negative dentries at about `limit` in all. Thread-safe."""

    def __init__(self, nodes: Nodes, notify: Callable[[Notification], None], limit: int) -> None:
        self._nodes = nodes
        self._notify = notify
        self._limit = limit
        # A round runs after this many new entries, and makes room for as many.
        self._round_size = max(1, limit // ROUNDS_PER_LIMIT)
        self._added_count = 0  # entries since the last round
        self._can_prune = True  # until the kernel refuses
        self._running = threading.Lock()  # acquired to start the thread, which releases it when it ends
        nodes.on_growth = self._count_new_entry

    def _count_new_entry(self) -> None:
        """Start a round if one is due. A round blocks on running requests, so it needs its own thread."""
        self._added_count += 1
        if self._is_due and self._running.acquire(blocking=False):
            try:
                threading.Thread(target=self._run, name="dfs-mount-evictor", daemon=True).start()
            except RuntimeError:  # no more threads; the next entry tries again
                self._running.release()

    @property
    def _is_due(self) -> bool:
        return self._added_count >= self._round_size and self._nodes.entry_count > self._limit

    def _run(self) -> None:
        try:
            while self._is_due:
                self._added_count = 0
                self.run_once()
        except Exception:
            log.exception("mount_eviction_failed")
        finally:
            self._running.release()

    def run_once(self) -> None:
        """Ask the kernel to drop the oldest entries, until there is room for `_round_size` new ones."""
        excess = self._nodes.entry_count - self._limit + self._round_size
        now_s = time.monotonic()
        victims = []
        for node in sorted(self._nodes.all(), key=attrgetter("replied_s")):
            if excess <= 0:
                break
            node.replied_s = now_s  # if the kernel keeps it, the next round tries other nodes first
            if node.absent:
                excess -= len(node.absent)
                for name in self._nodes.take_absent(node):
                    self._notify(k.invalidate_entry(node.id, name))
            if not node.is_open and not node.children and node.id != k.ROOT:
                victims.append(node)
                excess -= 1
        if self._can_prune:
            self._can_prune = self._prune(victims)
        if not self._can_prune:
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
        """Remove the dentries of files, on a kernel that cannot prune.

        The kernel removes a dentry even if it is in use. That would break getcwd(3) in a directory, and detach a mount
        on the name, so both are skipped.
        """
        mount_points = mount_point_names()
        for node in victims:
            if node.kind is Kind.DIRECTORY or node.is_open:
                continue
            for parent, name in node.names():
                if name not in mount_points:
                    self._notify(k.invalidate_entry(parent.id, name, flags=0))
