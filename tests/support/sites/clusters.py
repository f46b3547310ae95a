"""Start the two sites. Each has a network namespace, three masters, a chunk server and a mount."""

import contextlib
import os
import shutil
import subprocess
from collections.abc import Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import NamedTuple

import pytest

from dfs.admin.local.cluster import dfs_command
from dfs.testing.cluster import WAIT_S, ClusterUnderTest
from tests.support.chaos.namespaces import Namespaces, is_permitted
from tests.support.mount.fuse_mounts import cut, require_permission, why_not_mountable
from tests.support.sites.link import Link
from tests.support.timeouts import PATIENT_HEARTBEATS

MASTERS = ("m1", "m2", "m3")
NODES = (*MASTERS, "c1")
CHUNK_SIZE = 1024 * 1024
COMMAND_TIMEOUT_S = 180.0
SETTINGS = {
    **PATIENT_HEARTBEATS,
    "encrypt": "yes",  # access keys require it on a network
    "replication": "1",
    "client_timeout": "60 s",
    "trash_keep": "0 s",
    "compaction_min_gain": "1 B",
}


class Site:
    def __init__(self, base: Path, name: str, spaces: Namespaces, settings: Mapping[str, str]) -> None:
        self.name, self.address, self.launcher = name, spaces.address(name), spaces.network_launcher(name)
        self.mount_point = base / f"{name}-mount"
        (base / name).mkdir()
        self.cluster = ClusterUnderTest(
            base / name,
            chunk_servers=1,
            chunk_size=CHUNK_SIZE,
            settings={**SETTINGS, "name": name, **settings},
            hosts=dict.fromkeys(NODES, self.address),
            launchers=dict.fromkeys(NODES, self.launcher),
        )
        self.environ = {**os.environ, "DFS_KEY_FILE": "", "DFS_SETTINGS": str(base / name / "settings.json")}

    def start(self, stack: contextlib.ExitStack) -> None:
        stack.enter_context(self.cluster)
        self.cluster.wait_settled()
        self.client = stack.enter_context(self.cluster.client(timeout_s=WAIT_S))
        self.dfs("mount", "-o", f"timeout=2m,log={self.mount_point}.log", str(self.mount_point))

    def dfs(self, *arguments: str) -> None:
        command = [*self.launcher, *dfs_command(self.cluster.config, *arguments)]
        done = subprocess.run(command, env=self.environ, capture_output=True, timeout=COMMAND_TIMEOUT_S, check=False)
        assert done.returncode == 0, done

    def mounted(self, path: str) -> Path:
        return self.mount_point / path.lstrip("/")

    def snapshots(self, directory: str) -> set[str]:
        return {snapshot.name for snapshot in self.client.snapshots.list(directory)}


class Sites(NamedTuple):
    source: Site
    target: Site
    link: Link


@contextlib.contextmanager
def two_sites(base: Path, settings: Mapping[str, str]) -> Iterator[Sites]:
    """Run both sites below `base`, or skip the test if this machine cannot."""
    if missing := [program for program in ("ip", "nsenter", "rsync") if shutil.which(program) is None]:
        pytest.skip(f"not installed: {', '.join(missing)}")
    if os.geteuid() or not is_permitted():
        pytest.skip("network namespaces require root with CAP_SYS_ADMIN")
    if reason := why_not_mountable():
        pytest.skip(reason)
    require_permission(base / "try")
    names = ("source", "target")
    with Namespaces(names) as spaces, contextlib.ExitStack() as stack:
        source, target = (Site(base, name, spaces, settings) for name in names)
        try:
            with ThreadPoolExecutor() as executor:
                list(executor.map(lambda site: site.start(stack), (source, target)))
            yield Sites(source, target, Link(spaces, *names))
        finally:
            cut(base)
