"""Patches for the daemons of sixth_release.py and seventh_release.py: simulated machines, and postponed tasks.

They change what a daemon sees and when it proposes a command, never the result of a command. An unpatched master
therefore computes the same state from the journal.
"""

import os
from pathlib import Path
from typing import Any, Final
from unittest import mock

from dfs.master.files.upload_expiry import UploadExpiryTask
from dfs.master.files.version_sweeps import SweepDriver
from dfs.master.housekeeping import TrashTask
from dfs.master.state.commands import ContinueSweep
from dfs.runtime import data_mounts

# Relative to the directory of cluster.ini
MOUNT_TABLE: Final = "mountinfo"
MACHINE_ID: Final = "data/machine-id"
SWEEPS_HELD: Final = "sweeps-held"  # while this file exists, the leader continues no sweep
TURN_GRANTED: Final = "turn-granted"  # creating this file lets the leader take one turn although sweeps are held
TURN_TAKEN: Final = "turn-taken"  # the leader then creates this one
TURN_LIMIT: Final = 5  # the entries of that turn
BOOT_ID_VARIABLE: Final = "FIXTURE_BOOT_ID"


def install(directory: str) -> None:
    """Patch this process. A `sitecustomize` module calls this with the directory of cluster.ini."""
    place = Path(directory)
    mock.patch.multiple(data_mounts, MOUNT_TABLE=place / MOUNT_TABLE, _MACHINE_ID=place / MACHINE_ID).start()
    if boot_id := os.environ.get(BOOT_ID_VARIABLE):
        mock.patch("dfs.chunk.assembly.boot_id", return_value=boot_id).start()
    for task in (SweepDriver, TrashTask):
        _hold(task, place / SWEEPS_HELD)


def install_level7(directory: str) -> None:
    """Patch a master of seventh_release.py. Unfinished uploads never expire, because the archive outlives them."""
    place = Path(directory)
    mock.patch.object(UploadExpiryTask, "run_once", mock.AsyncMock()).start()
    _hold(SweepDriver, place / SWEEPS_HELD)
    run_once = SweepDriver.run_once

    async def take_granted_turn(self: SweepDriver) -> None:
        if (place / TURN_GRANTED).exists():
            (place / TURN_GRANTED).unlink()
            newest = len(self._state.parts.sweeps) - 1
            await self._leadership.propose_or_raise(ContinueSweep(newest, TURN_LIMIT))
            (place / TURN_TAKEN).touch()
        await run_once(self)

    mock.patch.object(SweepDriver, "run_once", take_granted_turn).start()


def _hold(task: Any, flag: Path) -> None:
    run_once = task.run_once

    async def run_unless_held(self: object) -> None:
        if not flag.exists():  # noqa: ASYNC240 - a local file
            await run_once(self)

    task.run_once = run_unless_held
