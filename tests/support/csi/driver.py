"""The driver's processes on this machine, with the calls that the kubelet would make."""

import contextlib
import os
import signal
import subprocess
import sys
import tempfile
import urllib.error
import urllib.request
from collections.abc import Iterator, Sequence
from pathlib import Path

from dfs.admin.local.ports import free_ports
from dfs.client import ClusterAccess, DfsClient
from dfs.csi.channel import Message
from dfs.csi.keeper import Keeper
from dfs.csi.node_key import key_text
from dfs.csi.state import NodeState
from dfs.errors import ConnectionFailed
from dfs.mount.device import detach_all, mounts
from dfs.testing.cluster import wait_until
from tests.support.csi.client import Provisioner, call, capability

ROOT = "/volumes"
WAIT_S = 90.0
AS_ON_AN_OLD_KERNEL = """
from dfs.csi.__main__ import main
from dfs.mount import lifecycle, server
from dfs.mount.fuse.protocol import Feature
lifecycle.begin = lambda *arguments: server.begin(*arguments) & ~Feature.HAS_RESEND
main()
"""
WITHOUT_ID_MAPPING = """
from dfs.csi.__main__ import main
from dfs.mount import lifecycle, server
from dfs.mount.fuse.protocol import Feature
lifecycle.begin = lambda fd, more: server.begin(fd, more & ~Feature.ALLOW_IDMAP)
main()
"""


class Driver:
    """`base` stands for the kubelet's directory. Each role has a process group, as it would have a container."""

    def __init__(self, base: Path, key_file: Path, launcher: Sequence[str] = ()) -> None:
        self.base, self.state, self.key_file, self._launcher = base, base / "state", key_file, launcher
        self.provisioner, self.socket = Provisioner(base / "controller.sock"), base / "node.sock"
        self._metrics = f"127.0.0.1:{free_ports(1)[0]}"
        self.processes: dict[str, subprocess.Popen] = {}
        on_node = [f"--state={self.state}", f"--key-file={self.key_file}"]
        self._arguments = {
            "node": ["--name=dfs.csi", f"--socket={self.socket}", "--node=one", f"--metrics={self._metrics}", *on_node],
            "mounts": on_node,
        }

    def use_cluster(self, access: ClusterAccess) -> None:
        """Prepare for provisioned volumes."""
        cluster = [f"--cluster={access.cluster}", f"--secret-file={access.secret_file}", f"--root={ROOT}"]
        cluster += [f"--master={address}" for address in access.masters]
        self._arguments["controller"] = ["--name=dfs.csi", f"--socket={self.provisioner.socket}", *cluster]
        with DfsClient(access) as client:
            self.key_file.touch(0o600)
            self.key_file.write_text(key_text(client, ROOT))

    def start(self, *roles: str, can_resend: bool = True, can_map_ids: bool = True) -> None:
        program = ("-m", "dfs.csi") if can_map_ids else ("-c", WITHOUT_ID_MAPPING)
        if not can_resend:
            program = ("-c", AS_ON_AN_OLD_KERNEL)
        for role in roles:
            with (self.base / f"{role}.log").open("a") as log:
                command = [*self._launcher, sys.executable, *program, role, *self._arguments[role]]
                self.processes[role] = subprocess.Popen(command, stdout=log, stderr=log, start_new_session=True)

    def pid(self, role: str) -> int:
        return self.processes[role].pid

    def stop(self, role: str, number: signal.Signals = signal.SIGKILL) -> None:
        """Signal the main process, and then kill the rest, as a container runtime does."""
        process = self.processes.pop(role)
        process.send_signal(number)
        assert process.wait(WAIT_S) == (-number if number == signal.SIGKILL else 0)
        with contextlib.suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)

    def close(self) -> None:
        for role in tuple(self.processes):
            self.stop(role)
        for mount in mounts():
            if mount.mount_point.is_relative_to(self.base):
                detach_all(mount.mount_point, aborts=True)

    def log_of(self, role: str) -> str:
        return (self.base / f"{role}.log").read_text()

    def get(self, path: str) -> str | None:
        """Return a page of the node plugin, or None if that fails."""
        try:
            with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(
                f"http://{self._metrics}{path}"
            ) as it:
                return it.read().decode()
        except urllib.error.HTTPError as error:
            error.close()
        except OSError:
            pass
        return None

    def service_answers(self) -> bool:
        try:
            return not Keeper(NodeState(self.state, self.key_file)).ask(Message())
        except ConnectionFailed:
            return False

    def wait_ready(self) -> None:
        wait_until(lambda: self.get("/-/ready") is not None, WAIT_S, "the node plugin is ready")

    def wait_metric(self, name: str, value: int) -> None:
        line = f"\ndfs_csi_{name} {value}.0\n"
        wait_until(lambda: line in (self.get("/metrics") or ""), WAIT_S, f"the metrics have {line.strip()}")

    def staging_path(self, volume_id: str) -> Path:
        return self.base / f"staged-{volume_id}"

    def stage(self, volume_id: str, *flags: str, **fields) -> None:
        with contextlib.suppress(FileExistsError):
            self.staging_path(volume_id).mkdir()
        self._call("NodeStageVolume", volume_id, volume_capability=capability(*flags), **fields)

    def unstage(self, volume_id: str) -> None:
        self._call("NodeUnstageVolume", volume_id)

    def publish(self, volume_id: str, pod: str, *flags: str, **fields) -> Path:
        target, fields = self.base / pod, {"volume_capability": capability(*flags)} | fields
        self._call("NodePublishVolume", volume_id, target_path=str(target), **fields)
        return target

    def unpublish(self, volume_id: str, pod: str) -> None:
        call(self.socket, "NodeUnpublishVolume", volume_id=volume_id, target_path=str(self.base / pod))

    def statistics(self, volume_id: str, pod: str):
        return call(self.socket, "NodeGetVolumeStats", volume_id=volume_id, volume_path=str(self.base / pod))

    def _call(self, method: str, volume_id: str, **fields) -> None:
        fields = {"staging_target_path": str(self.staging_path(volume_id))} | fields
        call(self.socket, method, volume_id=volume_id, **fields)


@contextlib.contextmanager
def running_driver(access: ClusterAccess, *roles: str) -> Iterator[Driver]:
    """The directory is not pytest's, whose paths are too long for a socket."""
    with tempfile.TemporaryDirectory(prefix="dfs-csi-") as base:
        driver = Driver(Path(base).resolve(), Path(base, "key"))
        driver.use_cluster(access)
        try:
            driver.start(*roles)
            if "node" in roles:
                driver.wait_ready()
            yield driver
        finally:
            driver.close()
            for log in driver.base.glob("*.log"):
                print(f"--- {log.name}\n{log.read_text()}")
