"""Reports the open files of a mount to the masters, which keep a deleted file for as long as it is reported."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterable
from typing import Final

from dfs.errors import DfsError
from dfs.log import get_logger
from dfs.mount.nodes import Node
from dfs.mount.path_adapter import PathAdapter
from dfs.net.messages import KEEP_OPEN_EVERY_MS

RENEW_S: Final = KEEP_OPEN_EVERY_MS / 1000
RETRY_S: Final = 1.0  # after a failed renewal

log = get_logger(__name__)


class OpenFileLease:
    """Renews the lease in a thread of its own, so that slow commits cannot delay it."""

    def __init__(self, adapter: PathAdapter, open_nodes: Callable[[], Iterable[Node]]) -> None:
        self._adapter, self._open_nodes = adapter, open_nodes
        self._has_ended = threading.Event()

    def start(self, *, is_renewed: bool) -> None:
        """Start the background thread. Unless `is_renewed`, it renews the lease immediately."""
        pause_s = RENEW_S if is_renewed else 0.0
        threading.Thread(target=self._run, args=(pause_s,), name="dfs-mount-lease", daemon=True).start()

    def close(self) -> None:
        """Stop renewing. The masters release the deleted files when the lease expires."""
        self._has_ended.set()

    def renew(self) -> None:
        """Report the open files once."""
        self._adapter.keep_open(self._open_nodes())

    def _run(self, pause_s: float) -> None:
        while not self._has_ended.wait(pause_s):
            try:
                self.renew()
                pause_s = RENEW_S
            except DfsError as error:
                log.debug("mount_lease_not_renewed", reason=error.message)
                pause_s = RETRY_S
            except Exception:  # deleted open files would be lost without this thread
                log.exception("mount_lease_crashed")
                pause_s = RENEW_S
