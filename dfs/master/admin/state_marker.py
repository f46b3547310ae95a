"""A file in `run_dir` that shows that a master's data directory has held files. It outlives an unmounted disk."""

from __future__ import annotations

import asyncio
import os
from pathlib import Path
from typing import Final

from dfs.config import MasterConfig
from dfs.log import get_logger
from dfs.master.raft_state import MasterState
from dfs.system.files import Sync, make_directory, publish_file

POLL_S: Final = 0.1

log = get_logger(__name__)


class StateMarker:
    """The marker contains the path of the data directory, because clusters may share a `run_dir`."""

    def __init__(self, run_dir: Path, master: MasterConfig) -> None:
        self._path, self._content = run_dir / f"{master.name}.used", os.fsencode(master.data_dir)

    def exists(self) -> bool:
        try:
            return self._path.read_bytes() == self._content
        except OSError:
            return False

    async def create_once_used(self, state: MasterState) -> None:
        """Wait until the first file or directory has been created, and then create the marker."""
        while state.parts.is_untouched:  # noqa: ASYNC110 - an observer would cost every later command a call
            await asyncio.sleep(POLL_S)
        await asyncio.to_thread(self._create)

    def _create(self) -> None:
        try:
            if not self.exists():
                make_directory(self._path.parent)
                publish_file(self._path, self._content, Sync.FULL)
        except OSError as error:
            log.warning("state_marker_not_written", path=self._path, reason=error.strerror or str(error))
