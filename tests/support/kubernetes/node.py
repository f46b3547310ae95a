"""The node as the host sees it: one process tree in private mount, network, PID, UTS, IPC and cgroup namespaces.

All its files are in one directory. When its first process ends, the kernel ends the others and frees the namespaces.
"""

import contextlib
import os
import shlex
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

from dfs.testing.cluster import wait_until
from tests.support.kubernetes import cgroups, components
from tests.support.kubernetes.programs import PATH

ROOT = Path(__file__).parents[3]
NAMESPACES = ("--mount", "--net", "--pid", "--uts", "--ipc")
BOOT_WAIT_S = 600.0
# Arguments: the control groups, `--`, and a command.
JOIN_GROUPS = 'while [ "$1" != -- ]; do echo $$ >"$1/cgroup.procs" || exit; shift; done; shift; exec "$@"'


@contextlib.contextmanager
def running_node(directory: Path) -> Iterator[Path]:
    """Start Kubernetes, and yield a script that runs its arguments, or else a shell, on the node."""
    environment = {"PATH": PATH, "HOME": str(directory), "KUBECONFIG": str(components.kubeconfig(directory))}
    unshare = ["setpriv", "--pdeathsig=KILL", "unshare", *NAMESPACES, "--cgroup", "--mount-proc", "--kill-child"]
    # With slave propagation, the node does not keep a file system busy that the host has unmounted.
    boot = ["--propagation=slave", "catatonit", "--", sys.executable, "-m", f"{__package__}.boot", directory]
    with cgroups.temporary_groups() as groups:
        command = ["sh", "-c", JOIN_GROUPS, "sh", *groups, "--", *unshare, *boot]
        process = subprocess.Popen(command, cwd=ROOT, env=environment, stdin=subprocess.DEVNULL, start_new_session=True)
        try:
            wait_until(lambda: _is_ready(process, directory), BOOT_WAIT_S, "Kubernetes is ready")
            yield _write_enter_script(directory / "enter", process.pid, environment)
        finally:
            _stop(process)


def _is_ready(process: subprocess.Popen, directory: Path) -> bool:
    assert process.poll() is None, "the node failed to start"
    return (directory / "ready").exists()


def _children(pid: int) -> list[int]:
    found = subprocess.run(["ps", "--ppid", str(pid), "-o", "pid="], capture_output=True, check=False)
    return [int(word) for word in found.stdout.split()]


def _write_enter_script(path: Path, unshare_pid: int, environment: dict[str, str]) -> Path:
    (init,) = _children(unshare_pid)
    variables = [f"{name}={value}" for name, value in environment.items()]
    nsenter = shlex.join(["nsenter", f"--target={init}", *NAMESPACES])
    env = f'env -i -C "$PWD" TERM="$TERM" {shlex.join(variables)}'
    path.write_text(f'#!/bin/sh\n[ $# -gt 0 ] || set -- bash\nexec {nsenter} {env} "$@"\n')
    path.chmod(0o755)
    return path


def _stop(process: subprocess.Popen) -> None:
    """Kill the first process of the PID namespace. `unshare` exits when all its processes are gone."""
    if process.poll() is None:
        for pid in _children(process.pid) or [process.pid]:
            os.kill(pid, signal.SIGKILL)
    process.wait()
