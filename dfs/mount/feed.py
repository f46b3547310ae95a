"""What other machines change, told by the masters as it happens, so that the kernel may keep names and attributes for
long: it gets a notice for each, and asks anew.

Notices have threads of their own (dfs.mount.notices): one that answers requests must not wait for others' answers.
"""

from __future__ import annotations

import math
import threading
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from typing import Final

from dfs.errors import DfsError
from dfs.log import get_logger
from dfs.mount import protocol as k
from dfs.mount.cluster import MountClient
from dfs.mount.nodes import NOTHING, Node, Nodes
from dfs.mount.notices import Notice, Notices
from dfs.paths import ROOT

WAIT_MS: Final = 300  # that the leader waits for a change before it says that there is none
TIMEOUT_S: Final = 1.0  # without a word from it the kernel is told to ask for everything
PAUSE_S: Final = 0.3  # before the next try
AGAIN_S: Final = 0.5  # after which a notice is repeated: an older answer may have been on its way to the kernel

log = get_logger(__name__)


class ChangeFeed:
    """Follows the changes of others from `start` until `close`."""

    def __init__(self, client: MountClient, nodes: Nodes, notify: Callable[[Notice], None]) -> None:
        self._notify = notify
        self._client, self._nodes, self._notices = client, nodes, Notices(self._tell)
        self._feed, self._last = 0, 0
        self._is_kept = True  # the kernel may keep names for long, be it since an earlier server
        self._sent: deque[tuple[float, int, Notice]] = deque()  # notices that are to be repeated, and when
        self._has_ended = threading.Event()

    def start(self) -> None:
        """Start the background thread. Requires a kernel with `Feature.HAS_EXPIRE_ONLY`."""
        threading.Thread(target=self._run, name="dfs-mount-feed", daemon=True).start()

    def _tell(self, notice: Notice) -> None:
        if not self._nodes.is_asked(k.outdated(notice)):
            self._notify(notice)

    def close(self) -> None:
        """End soon."""
        self._has_ended.set()
        self._notices.close()

    def _run(self) -> None:
        """The root of the thread."""
        try:
            while not self._has_ended.is_set():
                try:
                    self.hear()
                except DfsError as error:  # also of masters of an earlier release, until they are upgraded
                    self._lose(error.message)
                    self._has_ended.wait(PAUSE_S)
        except Exception:
            log.exception("mount_feed_crashed")
            self._lose("a bug")
        finally:
            self._nodes.follow(math.inf)

    def hear(self) -> None:
        """Wait for the next changes, and tell the kernel."""
        reply = self._client.changes_since(self._feed, self._last, WAIT_MS, TIMEOUT_S)
        self._is_kept = True
        if reply.is_gap:
            self._forget_all(self._nodes.follow(time.monotonic()))
        notices: dict[bytes, tuple[int, Notice]] = {}  # many of them are about one directory
        for path in reply.paths:
            for directory, notice in self._changed(path):
                notices[b"".join(notice)] = directory, notice
        for directory, notice in notices.values():
            self._notices.send(directory, notice)
            self._sent.append((time.monotonic() + AGAIN_S, directory, notice))
        self._feed, self._last = reply.feed, reply.last
        while self._sent and self._sent[0][0] <= time.monotonic():
            self._notices.send(*self._sent.popleft()[1:])

    def _changed(self, path: str) -> Iterator[tuple[int, Notice]]:
        """Yield what the kernel must hear of a change, and where: as little as can be, since names wait."""
        found, root = self._nodes.changed_elsewhere(path), self._nodes.root.name
        if root != ROOT and f"{root}/".startswith(f"{path.rstrip('/')}/"):  # all that is mounted has another place
            self._forget_all(self._nodes.follow(time.monotonic()))
        elif found is not None:
            yield from self._about(*found)

    @staticmethod
    def _about(directory: Node, name: str, child: Node | None) -> Iterator[tuple[int, Notice]]:
        yield directory.id, k.invalidate_inode(directory.id, with_pages=True)  # the names in it
        if name:
            yield directory.id, k.invalidate_entry(directory.id, name)
        if child is not None:
            yield directory.id, k.invalidate_inode(child.id, with_pages=False)

    def _lose(self, reason: str) -> None:
        """Let the kernel ask for everything, once: changes may pass unheard."""
        if self._is_kept:
            log.info("mount_changes_lost", reason=reason)
            self._feed, self._last, self._is_kept = 0, 0, False
            self._forget_all(self._nodes.follow(math.inf))

    def _forget_all(self, nodes: Iterable[Node]) -> None:
        for node in nodes:
            parent = node.parent
            if parent is not None:
                self._notices.send(parent.id, k.invalidate_entry(parent.id, node.name))
            for name in self._nodes.forget_absent(node) if node.absent else ():
                self._notices.send(node.id, k.invalidate_entry(node.id, name))
            self._notices.send(node.id, k.invalidate_inode(node.id, with_pages=node.children is not NOTHING))
