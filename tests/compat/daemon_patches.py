"""Patches for the daemons of sixth_release.py: simulated machines and mounts, and a way to postpone sweeps.

They change what a daemon sees and when it proposes a command, never the result of a command. An unpatched master
therefore computes the same state from the journal.
"""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any, Final
from unittest import mock

from dfs.master.files.version_sweeps import SweepDriver
from dfs.master.housekeeping import TrashTask
from dfs.runtime import data_mounts

# Relative to the directory of cluster.ini
MOUNT_TABLE: Final = "mountinfo"
MACHINE_ID: Final = "data/machine-id"
SWEEPS_HELD: Final = "sweeps-held"  # while this file exists, the leader continues no sweep
BOOT_ID_VARIABLE: Final = "FIXTURE_BOOT_ID"


def install(directory: str) -> None:
    """Patch this process. A `sitecustomize` module calls this with the directory of cluster.ini."""
    place = Path(directory)
    mock.patch.multiple(data_mounts, MOUNT_TABLE=place / MOUNT_TABLE, _MACHINE_ID=place / MACHINE_ID).start()
    if boot_id := os.environ.get(BOOT_ID_VARIABLE):
        mock.patch("dfs.chunk.assembly.boot_id", return_value=boot_id).start()
    for task in (SweepDriver, TrashTask):
        _hold(task, place / SWEEPS_HELD)


def _hold(task: Any, flag: Path) -> None:
    run_once = task.run_once

    async def run_unless_held(self: object) -> None:
        if not flag.exists():  # noqa: ASYNC240 - a local file
            await run_once(self)

    task.run_once = run_unless_held
