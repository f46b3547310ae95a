"""The mounts and the network of the node, which keep Kubernetes from changing the host. Runs in the new namespaces."""

import socket
import subprocess
import sys
from pathlib import Path

from dfs.mount import device
from tests.support.kubernetes import cgroups
from tests.support.kubernetes.components import NODE_ADDRESS, NODE_NAME

OVERLAID = ("/var/lib", "/var/log")  # the kubelet and the CNI plugins write to fixed paths there
# The kubelet sets these sysctls, which no namespace isolates. It finds them in ordinary files instead.
KUBELET_SYSCTLS = {
    "vm/overcommit_memory": 1,
    "vm/panic_on_oom": 0,
    "kernel/panic": 10,
    "kernel/panic_on_oops": 1,
    "kernel/keys/root_maxkeys": 1_000_000,
    "kernel/keys/root_maxbytes": 25_000_000,
}


def isolate(directory: Path) -> None:
    socket.sethostname(NODE_NAME)
    _detach_dfs_mounts(needed=(directory, Path.cwd(), Path(sys.prefix)))
    _mount_sysfs()
    _protect_sysctls(directory / "sysctls")
    _run("mount", "-t", "tmpfs", "-o", "mode=755", "tmpfs", "/run")
    for path in OVERLAID:
        upper, work = (directory / "overlays" / f"{Path(path).name}-{part}" for part in ("upper", "work"))
        upper.mkdir(parents=True)
        work.mkdir()
        _run("mount", "-t", "overlay", "-o", f"lowerdir={path},upperdir={upper},workdir={work}", "overlay", path)
    _run("mount", "--make-rshared", "/")
    _create_network()


def _detach_dfs_mounts(needed: tuple[Path, ...]) -> None:
    """Drop this namespace's copies of the host's dfs mounts, which the host does not notice.

    The unmount of a private mount does not reach its copies, so its daemon would run until the node ends.
    """
    for mount in reversed(device.mounts()):
        if not any(path.is_relative_to(mount.mount_point) for path in needed):
            device.detach_all(mount.mount_point)


def _mount_sysfs() -> None:
    """Mount /sys read-only, and each cgroup hierarchy with the node's own group as its root."""
    hierarchies = cgroups.hierarchies()
    root = Path("/sys/fs/cgroup")
    _run("umount", "--lazy", "/sys")
    _run("mount", "-t", "sysfs", "-o", "ro", "sysfs", "/sys")
    _run("mount", "-t", "tmpfs", "-o", "mode=755", "tmpfs", root)
    for mount_point, kind, options in hierarchies:
        mount_point.mkdir(exist_ok=True)
        _run("mount", "-t", kind, "-o", options, kind, mount_point)
    if (root / "cgroup.controllers").exists():  # in v2, the root must be empty before pods can use its controllers
        (root / "system").mkdir()
        for pid in (root / "cgroup.procs").read_text().split():
            (root / "system/cgroup.procs").write_text(pid)


def _protect_sysctls(directory: Path) -> None:
    """Make all sysctls read-only, except those of the network namespace."""
    _run("mount", "--bind", "/proc/sys/net", "/proc/sys/net")
    _run("mount", "--rbind", "/proc/sys", "/proc/sys")
    _run("mount", "-o", "remount,bind,ro", "/proc/sys")
    directory.mkdir()
    for name, value in KUBELET_SYSCTLS.items():
        file = directory / Path(name).name
        file.write_text(f"{value}\n")
        _run("mount", "--bind", file, f"/proc/sys/{name}")


def _create_network() -> None:
    """Give the node an address and a default route. The interface is connected to nothing."""
    _run("ip", "link", "set", "lo", "up")
    _run("ip", "link", "add", "node0", "type", "veth", "peer", "name", "node1")
    _run("ip", "address", "add", f"{NODE_ADDRESS}/24", "dev", "node0")
    for name in ("node0", "node1"):
        _run("ip", "link", "set", name, "up")
    _run("ip", "route", "add", "default", "dev", "node0")
    Path("/proc/sys/net/ipv4/ip_forward").write_text("1")


def _run(*command: str | Path) -> None:
    subprocess.run(command, check=True)
