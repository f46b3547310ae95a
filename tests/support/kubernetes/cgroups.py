"""Temporary control groups, which become the root of the node's cgroup namespace."""

import contextlib
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from dfs.testing.cluster import wait_until

EMPTY_WAIT_S = 60.0
CPU_SHARES = 16 * 1024  # the node has about 16 busy processes, and would otherwise be scheduled like one


class Hierarchy(NamedTuple):
    mount_point: Path
    kind: str  # "cgroup" (v1) or "cgroup2"
    options: str


def hierarchies() -> list[Hierarchy]:
    mounts = (line.split() for line in Path("/proc/self/mounts").read_text().splitlines())
    return [
        Hierarchy(Path(path), kind, options)
        for _, path, kind, options, *_ in mounts
        if kind in ("cgroup", "cgroup2") and path.startswith("/sys/fs/cgroup")
    ]


@contextlib.contextmanager
def temporary_groups() -> Iterator[list[Path]]:
    """Create a group in each hierarchy, and remove it with its descendants afterwards."""
    with contextlib.ExitStack() as stack:
        groups = []
        for hierarchy in hierarchies():
            group = Path(tempfile.mkdtemp(prefix="dfs-kubernetes-", dir=_parent(hierarchy)))
            stack.callback(_remove, group)
            group.chmod(0o755)
            for name in ("cpuset.cpus", "cpuset.mems"):  # an empty v1 cpuset accepts no process
                if (group / name).exists():
                    (group / name).write_text((group.parent / name).read_text())
            if (group / "cpu.shares").exists():
                (group / "cpu.shares").write_text(str(CPU_SHARES))
            groups.append(group)
        yield groups


def _parent(hierarchy: Hierarchy) -> Path:
    """Return the caller's group, so that its limits apply; in v2 the root, which can always delegate controllers."""
    for line in Path("/proc/self/cgroup").read_text().splitlines():
        _, controllers, path = line.split(":", 2)
        if controllers.split(",")[0] in hierarchy.options.split(","):
            return hierarchy.mount_point / path.lstrip("/")
    return hierarchy.mount_point


def _remove(group: Path) -> None:
    for child in group.iterdir():
        if child.is_dir():
            _remove(child)
    wait_until(lambda: not (group / "cgroup.procs").read_text(), EMPTY_WAIT_S, f"{group} has no processes")
    group.rmdir()
