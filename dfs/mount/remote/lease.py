"""Reports the open files of a mount to the masters, so that a file stays readable after its deletion.

There are two reports, and both are `KeepOpen` requests:

- The *lease* names all open files, and is renewed every `RENEW_S`. The masters keep a deleted file for as long as it is
  reported.
- The list of *retained* files is sent under an ID of the mount. The masters keep these files beyond the lease if the
  mount falls silent, as when its machine is suspended. It follows each renewal, and each deletion of an open file.
"""

import threading
import time
from collections.abc import Callable, Collection, Iterable
from contextlib import suppress
from typing import Final

from dfs.client.calls.locks import END_TIMEOUT_S
from dfs.errors import DfsError
from dfs.mount.cache.nodes import Node
from dfs.mount.remote.client import MountClient
from dfs.net import messages as m
from dfs.runtime.log import get_logger
from dfs.system.waits import Event

RENEW_S: Final = m.KEEP_OPEN_EVERY_MS / 1000
RETRY_S: Final = 1.0  # after a failed renewal
CHECK_GAP_S: Final = 0.02  # between two checks for newly deleted open files
REPORT_GAP_S: Final = 0.5  # between two reports of them, each of which is a Raft log entry

log = get_logger(__name__)


class OpenFileLease:
    """Renews the lease in a thread of its own, so that slow commits cannot delay it."""

    def __init__(
        self, client: MountClient, holder: bytes, open_nodes: Callable[[], Iterable[Node]], unlinked: Collection[Node]
    ) -> None:
        """`holder` is the ID of the mount. `unlinked` holds the nodes that the mount has deleted."""
        self._client = client
        self._mount_id = holder
        self._open_nodes = open_nodes
        self._unlinked = unlinked
        self._has_ended = Event()
        self._wakeup = Event()
        self._reporting = threading.Lock()  # keeps the reports of retained files in order
        self._masters_may_retain = False  # their last list of retained files from this mount may not be empty
        self._reported_deleted: set[int] = set()  # the inodes of the deleted open files at the last report

    def start(self, *, is_successor: bool) -> None:
        """Start the background thread.

        A daemon that takes over from another (`is_successor`) renews the lease immediately, and assumes that the
        masters retain files for its predecessor.
        """
        self._masters_may_retain = is_successor
        pause_s = 0.0 if is_successor else RENEW_S
        threading.Thread(target=self._run, args=(pause_s,), name="dfs-mount-lease", daemon=True).start()

    def stop_renewing(self) -> None:
        """Stop renewing. Unlike after `end`, the masters keep the retained files."""
        self._has_ended.set()
        self._wakeup.set()

    def end(self) -> None:
        """Stop renewing, and withdraw the retained files, so that the masters release them when the lease expires."""
        self.stop_renewing()
        if self._reporting.acquire(timeout=END_TIMEOUT_S):
            try:
                with suppress(DfsError):  # the masters retain files only for a limited time anyway
                    self._send_retained(inodes=(), timeout_s=END_TIMEOUT_S)
            finally:
                self._reporting.release()

    def note_deletion(self) -> None:
        """Report soon if an open file has lost its name, because the machine may be suspended at any time."""
        if self._unlinked and not self._wakeup.is_set():
            self._wakeup.set()

    def renew(self) -> None:
        """Send both reports."""
        inodes = [node.inode for node in self._open_nodes() if not node.is_in_snapshot]
        report_size = m.OPEN_INODES_MAX
        for start in range(0, max(len(inodes), 1), report_size):  # an empty report renews the lease too
            self._client.keep_open(inodes[start : start + report_size], self._client.core.timeout_s)
        self._report_retained()

    def _deleted_open_inodes(self) -> set[int]:
        return {node.inode for node in tuple(self._unlinked) if node.is_open}

    def _report_retained(self) -> None:
        """Have the masters retain the open files that this mount has deleted.

        Add as many other open files as fit, because another client may have deleted them.
        """
        with self._reporting:
            if self._has_ended.is_set():
                return
            deleted = self._deleted_open_inodes()
            others = {node.inode for node in self._open_nodes() if not node.is_in_snapshot} - deleted
            inodes = (*deleted, *others)[: m.OPEN_INODES_MAX]
            self._send_retained(inodes, timeout_s=RENEW_S)
            self._reported_deleted = deleted

    def _send_retained(self, inodes: tuple[int, ...], timeout_s: float) -> None:
        """Replace the list of retained files. An empty list is sent only if the masters may have another."""
        assert self._reporting.locked()
        if inodes or self._masters_may_retain:
            self._masters_may_retain = True  # in case the call fails with an unknown outcome
            self._client.keep_open(inodes, timeout_s, self._mount_id)
            self._masters_may_retain = bool(inodes)

    def _run(self, pause_s: float) -> None:
        """Renew the lease periodically, first after `pause_s`. In between, report newly deleted open files."""
        due_s = time.monotonic() + pause_s
        while True:
            self._wakeup.wait(due_s - time.monotonic())
            self._wakeup.clear()
            if self._has_ended.is_set():
                return
            try:
                if time.monotonic() >= due_s:
                    self.renew()
                    due_s = time.monotonic() + RENEW_S
                elif self._deleted_open_inodes().issubset(self._reported_deleted):  # there is nothing new to report
                    self._has_ended.wait(CHECK_GAP_S)
                else:
                    self._report_retained()
                    self._has_ended.wait(REPORT_GAP_S)
            except DfsError as error:
                log.debug("mount_lease_not_renewed", reason=error.message)
                due_s = time.monotonic() + RETRY_S
            except Exception:  # deleted open files would be lost without this thread
                log.exception("mount_lease_crashed")
                due_s = time.monotonic() + RENEW_S
