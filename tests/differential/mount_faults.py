"""A `close=async` mount that defers as many changes as it can, and the faults that it must hide from programs."""

import contextlib
import threading
from collections import Counter
from pathlib import Path

from dfs.testing.cluster import ClusterUnderTest
from tests.support.chaos.mounts import Mount
from tests.support.swarm.patches import MOUNT_PROBES, python_path
from tests.support.swarm.probes import MountProbe

WRITE_BACK = "write-back"  # the name of the mount
FAULT_S = 0.2  # the length of a pause or a cut
SHARED_CONSTANTS = [
    ("dfs.master", "CONTESTED_S", "constant", 0.0),  # no step runs while the second client waits
    ("dfs.net", "RECALL_TIMEOUT_MS", "constant", 100_000),  # a slow restart must not cause a revocation
]
MOUNT_CONSTANTS = [
    ("dfs.mount", "ACQUIRE_AFTER_CHANGES", "constant", 0),
    ("dfs.mount", "REFUSED_PAUSE_S", "constant", 0.0),
    ("dfs.mount", "WRITE_BACK_AFTER_S", "constant", 0.5),
]


def master_launcher(directory: Path) -> tuple[str, ...]:
    """Return the command prefix of the master. `directory` gets a Python module."""
    return "/usr/bin/env", f"PYTHONPATH={python_path(directory, SHARED_CONSTANTS)}"


class FaultyMount:
    """`injected` counts the faults by name. `directory` gets a Python module."""

    def __init__(self, cluster: ClusterUnderTest, base: Path, directory: Path) -> None:
        self.probe, self.injected = MountProbe(base / WRITE_BACK), Counter[str]()
        path = python_path(directory, [*SHARED_CONSTANTS, *MOUNT_CONSTANTS, *MOUNT_PROBES])
        launcher = (*self.probe.launcher, f"PYTHONPATH={path}")
        self.mount = Mount(cluster, base / WRITE_BACK, launcher, root="/", options="timeout=2m,close=async")
        self._timer: threading.Timer | None = None

    def inject(self, fault: str) -> None:
        """Kill the daemon, or begin a pause or a cut, which ends by itself."""
        self._await_end()
        self.injected[fault] += 1
        if fault != "kill":
            stack = contextlib.ExitStack()
            stack.enter_context(self.mount.paused() if fault == "pause" else self.probe.cut_off())
            self._timer = threading.Timer(FAULT_S, stack.close)
            self._timer.start()
        elif self.mount.can_restart:
            self.mount.crash()

    def close(self) -> None:
        self._await_end()
        self.mount.abort()

    def _await_end(self) -> None:
        if self._timer is not None:
            self._timer.join()
