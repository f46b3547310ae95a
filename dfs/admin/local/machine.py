"""Inspect this machine's data directories, disks, resource limits and memory, in bounded time and leaving no files.

dfs.health.checks.machine evaluates the results.
"""

import math
import os
import select
import signal
import stat
import sys
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
lazy import resource

from dfs.admin.local import sync_probe
from dfs.admin.local.cluster import LocalCluster
from dfs.config import ClusterConfig
from dfs.errors import DfsError
from dfs.health.checks.machine import DirectoryFacts, MachineFacts
from dfs.net.sockets import NAME_WAIT_S, is_own_address, loopback_address_of
from dfs.rules.addresses import split_address
from dfs.runtime.data_mounts import find_unmounted
from dfs.system.host import IS_LINUX
from dfs.system.mounts import read_mounts
from dfs.system.syscalls import unnamed_file_flags
from dfs.system.users import HAS_OWNERS

SYNC_WAIT_S = 10.0  # for a measurement, after which the disk counts as hanging
_PROC = Path("/proc")
_DEVICES = Path("/sys/dev/block")
_VIRTUAL_DISKS = ("vd", "xvd", "nbd", "rbd", "loop", "dm-", "zd")  # devices whose underlying medium is unknown
_VIRTUAL_VENDORS = frozenset({"QEMU", "VMware", "Msft", "VBOX", "Google", "AMAZON", "Nutanix"})
_TEXT_SIZE_MAX = 1 << 20  # bytes read from one file in /proc
_Mount = tuple[str, frozenset[str]]  # file system type and mount options


def inspect_machine(config: ClusterConfig) -> MachineFacts:
    """Collect the facts about this machine that affect the nodes which `config` assigns to it."""
    if not IS_LINUX:  # no node can run here
        return MachineFacts()
    mounts = _mounts()
    synced: dict[int, float | None] = {}  # fsync latency by device, so that each disk is measured once
    directories = tuple(
        _inspect_directory(node, path, is_master=is_master, mounts=mounts, synced=synced)
        for node, path, is_master in _local_directories(config)
    )
    return MachineFacts(
        directories=directories,
        descriptors=_descriptor_limits(config),
        swap_size=_swap_size(),
        swappiness=_number(_PROC / "sys/vm/swappiness"),
        overcommit=_number(_PROC / "sys/vm/overcommit_memory"),
        has_master=any(directory.is_master for directory in directories),
        loopback_names=_loopback_names(config),
    )


def _loopback_names(config: ClusterConfig) -> dict[str, str]:
    """Return the nodes' host names that resolve to a loopback address on this machine, mapped to that address."""
    addresses = [address for master in config.masters for address in (master.address, master.raft_address)]
    addresses += [server.address for server in config.chunk_servers]
    found = {
        host: loopback_address_of(host) for host in dict.fromkeys(split_address(address)[0] for address in addresses)
    }
    return {host: address for host, address in found.items() if address}


def is_writable_by_others(directory: Path) -> bool:
    """Return whether users other than the owner can replace files in a directory (not so with the sticky bit)."""
    try:
        mode = directory.stat().st_mode
    except OSError:
        return False
    return HAS_OWNERS and bool(mode & 0o022) and not mode & stat.S_ISVTX


def _local_directories(config: ClusterConfig) -> Iterator[tuple[str, Path, bool]]:
    for master in config.masters:
        if is_own_address(master.address, NAME_WAIT_S):
            yield master.name, master.data_dir, True
    for server in config.chunk_servers:
        if is_own_address(server.address, NAME_WAIT_S):
            for path in server.data_dirs:
                yield server.name, path, False


def _inspect_directory(
    node: str, path: Path, *, is_master: bool, mounts: dict[int, _Mount], synced: dict[int, float | None]
) -> DirectoryFacts:
    if point := find_unmounted([path]).get(path):
        return DirectoryFacts(str(path), node, is_master, exists=False, missing_mount=str(point))
    try:
        device = path.stat().st_dev
        space = os.statvfs(path)
    except FileNotFoundError, NotADirectoryError:
        return DirectoryFacts(str(path), node, is_master, exists=False)
    except OSError as error:
        return DirectoryFacts(
            str(path),
            node,
            is_master,
            exists=True,
            error=error.strerror or str(error),
            is_foreign=isinstance(error, PermissionError) and _belongs_to_another_user(path),
        )
    is_writable = os.access(path, os.W_OK | os.X_OK)
    if is_writable and device not in synced:
        synced[device] = measure_sync(path)
    if synced.get(device) == math.inf:
        text = f"a write hangs for {SYNC_WAIT_S:g} s"
        return DirectoryFacts(str(path), node, is_master, exists=True, error=text, is_hanging=True)
    file_system, mount_options = mounts.get(device, ("", frozenset()))
    return DirectoryFacts(
        path=str(path),
        node=node,
        is_master=is_master,
        exists=True,
        is_writable=is_writable,
        device=device,
        capacity=space.f_blocks * space.f_frsize,
        free=space.f_bavail * space.f_frsize,
        files_left=space.f_favail if space.f_files else 1 << 40,  # some file systems report no inode count
        file_system=file_system,
        mount_options=mount_options,
        is_spinning=_is_spinning(device),
        sync_s=synced.get(device),
        is_foreign=not is_writable and _belongs_to_another_user(path),
    )


def _belongs_to_another_user(path: Path) -> bool:
    """Return whether another non-root user owns the path or its nearest visible ancestor. Always False for root."""
    for directory in (path, *path.parents):
        with suppress(PermissionError):
            return os.geteuid() not in {0, owner := directory.stat().st_uid} and owner != 0
    return False


def measure_sync(directory: Path) -> float | None:
    """Return the median latency in seconds of a small write with fdatasync, or None if O_TMPFILE is unavailable.

    The result is infinite if the disk hangs. A process that waits for such a disk cannot exit, so a child does the
    writing.
    """
    source, sink = os.pipe()
    with open(source, "rb") as pipe:  # noqa: PTH123 - a descriptor
        try:
            actions = [(os.POSIX_SPAWN_DUP2, sink, 1), (os.POSIX_SPAWN_OPEN, 2, os.devnull, os.O_WRONLY, 0)]
            command = [sys.executable, "-I", "-S", sync_probe.__file__, str(directory), str(unnamed_file_flags())]
            pid = os.posix_spawn(sys.executable, command, os.environ, file_actions=actions)
        finally:
            os.close(sink)
        if not select.select([pipe], [], [], SYNC_WAIT_S)[0]:
            os.kill(pid, signal.SIGKILL)
            return math.inf
        output = pipe.read()
    return None if os.waitpid(pid, 0)[1] or not output else float(output)


def _is_spinning(device: int) -> bool | None:
    """Return whether a device is a rotational disk, or None if that is unknown."""
    try:
        block = (_DEVICES / f"{os.major(device)}:{os.minor(device)}").resolve(strict=True)
    except OSError:
        return None
    for directory in (block, block.parent):  # a partition's queue attributes are in its parent disk
        text = _text(directory / "queue" / "rotational").strip()
        if text:
            vendor = _text(directory / "device" / "vendor").strip()
            is_virtual = directory.name.startswith(_VIRTUAL_DISKS) or vendor in _VIRTUAL_VENDORS
            return None if is_virtual else text == "1"  # virtual disks claim to be rotational regardless
    return None


def _mounts() -> dict[int, _Mount]:
    """Return the mounted file systems by device number."""
    found: dict[int, _Mount] = {}
    with suppress(OSError):
        for it in read_mounts():
            major, minor = map(int, it.device.split(":"))
            found[os.makedev(major, minor)] = it.kind, frozenset(f"{it.options},{it.super_options}".split(","))
    return found


def _descriptor_limits(config: ClusterConfig) -> dict[str, int]:
    """Return the open file limit of each running `dfs up` daemon, and the limit that a new daemon would get."""
    limits = {"this shell": _limit(resource.getrlimit(resource.RLIMIT_NOFILE)[1])}
    try:
        pids = LocalCluster(config).pids()
    except DfsError:
        return limits
    for name, pid in pids.items():
        for line in _text(_PROC / str(pid) / "limits").splitlines():
            if line.startswith("Max open files"):
                soft = line.split()[3]
                limits[name] = int(soft) if soft.isdigit() else _limit(-1)
    return limits


def _limit(value: int) -> int:
    return 1 << 40 if value < 0 else value  # RLIM_INFINITY


def _swap_size() -> int:
    """Return the total size of active swap, in bytes."""
    sizes = (line.split()[2:3] for line in _text(_PROC / "swaps").splitlines()[1:])
    return sum(int(size[0]) * 1024 for size in sizes if size and size[0].isdigit())


def _number(path: Path) -> int:
    text = _text(path).strip()
    return int(text) if text.isdigit() else 0


def _text(path: Path) -> str:
    """Return the content of a file in /proc or /sys, or an empty string if it cannot be read."""
    try:
        with path.open(encoding="utf-8", errors="replace") as file:
            return file.read(_TEXT_SIZE_MAX)
    except OSError:
        return ""
