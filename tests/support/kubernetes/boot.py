"""The main process of the node: it starts Kubernetes, and exits if a component does. node.py starts it."""

import os
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

from dfs.testing.cluster import wait_until
from tests.support.kubernetes import components
from tests.support.kubernetes.images import import_command, write_sandbox_image
from tests.support.kubernetes.isolation import isolate
from tests.support.kubernetes.kubectl import run, succeeds
from tests.support.kubernetes.volumes import create_volumes

START_WAIT_S = 300.0


class Components:
    def __init__(self, logs: Path) -> None:
        self._logs = logs
        self._processes: dict[str, subprocess.Popen] = {}

    def start(self, commands: dict[str, list[str]]) -> None:
        for name, command in commands.items():
            with (self._logs / f"{name}.log").open("w") as log:
                self._processes[name] = subprocess.Popen(command, stdout=log, stderr=log)

    def check(self) -> None:
        for name, process in self._processes.items():
            if process.poll() is not None:
                sys.exit(f"{name} exited with code {process.returncode}; see {self._logs / name}.log")

    def wait_until(self, condition: Callable[[], bool], what: str) -> None:
        wait_until(lambda: self.check() or condition(), START_WAIT_S, what, interval_s=1.0)


def main(directory: Path) -> None:
    assert os.getppid() == 1, "this module changes mounts and the network, and must run in the node's namespaces"
    isolate(directory)
    (directory / "logs").mkdir()
    running = Components(directory / "logs")
    running.start(components.control_plane(directory))
    running.wait_until(lambda: succeeds("ctr", "version"), "containerd is ready")
    run(*import_command(write_sandbox_image(directory / "sandbox.tar")))
    running.wait_until(lambda: succeeds("kubectl", "get", "--raw=/readyz"), "the API server is ready")
    running.start(components.api_clients(directory))
    create_volumes(directory / "volumes")
    is_ready = ("kubectl", "wait", "--for=condition=Ready", f"node/{components.NODE_NAME}")
    running.wait_until(lambda: succeeds(*is_ready), "the node is ready")
    (directory / "ready").touch()
    os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOWAIT)
    running.check()


if __name__ == "__main__":
    main(Path(sys.argv[1]))
