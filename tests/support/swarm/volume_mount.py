"""A mount that the CSI driver serves as a static volume. Its faults hit the whole mount service."""

import contextlib
import signal
import tempfile
from collections.abc import Sequence
from pathlib import Path

from dfs.csi.state import name_for
from tests.support.chaos.mounts import Mount
from tests.support.csi.client import pairs
from tests.support.csi.driver import Driver


class VolumeMount(Mount):
    def __init__(self, point: Path, launcher: Sequence[str], key_file: Path, root: str, options: str) -> None:
        self.point, self.log = point, point.with_suffix(".log")
        self._base = tempfile.TemporaryDirectory(prefix="dfs-csi-")  # with a path that is short enough for sockets
        # `signal_daemon` looks for the mount point in the command line.
        self._driver = driver = Driver(Path(self._base.name), point.with_suffix(".unused"), launcher)
        (driver.base / "mounts.log").symlink_to(self.log)
        driver.start("node", "mounts")
        driver.wait_ready()
        point.mkdir(exist_ok=True)
        static = {"secrets": pairs({"key": key_file.read_text()}), "volume_context": pairs({"path": root})}
        driver.stage(point.name, options, staging_target_path=str(point), **static)
        copy = driver.state / "volumes" / name_for(point.resolve()) / "key"
        copy.unlink()
        copy.symlink_to(key_file)  # so that the mount follows a rotation

    @property
    def process(self):
        return self._driver.processes["mounts"]

    def crash(self) -> None:
        self._replace_service(signal.SIGKILL)

    def restart(self) -> None:
        self._replace_service(signal.SIGTERM)

    def _replace_service(self, number: signal.Signals) -> None:
        count = len(self._daemon_pids())
        self._driver.stop("mounts", number)
        self._driver.start("mounts")
        self.wait_started(count + 1)

    def abort(self) -> None:
        with contextlib.closing(self._driver):
            super().abort()
        self._base.cleanup()
