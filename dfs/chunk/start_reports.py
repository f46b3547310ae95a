"""Shows the progress of a chunk server's start, in its log and to the leader, until the server has registered.

The leader postpones repairs that are not urgent for as long as the progress changes. The start never waits for these
threads.
"""

import contextlib
import threading
from collections.abc import Callable
from typing import Final

from dfs.chunk.heartbeat import LeaderConnection
from dfs.chunk.master_addresses import MasterAddresses
from dfs.config import ChunkServerConfig, ClusterConfig
from dfs.errors import DfsError
from dfs.net import messages as m
from dfs.net.parts import StartProgress
from dfs.net.security.auth import ClusterKey
from dfs.runtime.log import get_logger
from dfs.system.waits import Event

LOG_EVERY_S: Final = 10.0

log = get_logger(__name__)


class StartReports:
    """Reports `progress` from two threads, so that unreachable masters do not delay the log."""

    def __init__(
        self, config: ClusterConfig, server: ChunkServerConfig, key: ClusterKey, progress: Callable[[], StartProgress]
    ) -> None:
        self._config, self._server, self._key, self._progress = config, server, key, progress
        self._is_loaded = Event()
        self._is_ended = Event()

    def begin(self) -> None:
        for name, work in (("start log", self._log), ("start reports", self._send)):
            threading.Thread(target=work, name=f"dfs {name}", daemon=True).start()

    def end_log(self) -> None:
        self._is_loaded.set()

    def end(self) -> None:
        """Stop reporting, because the server has registered or is stopping."""
        self._is_loaded.set()
        self._is_ended.set()

    def _log(self) -> None:
        while not self._is_loaded.wait(LOG_EVERY_S):
            progress = self._progress()
            log.info("store_loading", replicas=progress.loaded_count, percent=int(100 * progress.fraction))

    def _send(self) -> None:
        server = self._server
        masters = MasterAddresses([master.address for master in self._config.masters], lambda: server.data_dirs)
        with contextlib.closing(LeaderConnection(masters, self._key, is_logged=False)) as leader:
            while not self._is_ended.is_set():
                try:
                    leader.call(m.ReportStart(server.name, server.address, self._progress()), m.Done)
                except DfsError as error:
                    log.debug("start_not_reported", code=error.code, reason=error.message)
                self._is_ended.wait(self._config.heartbeat_interval_s)
