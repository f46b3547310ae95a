"""The node table stays near its limit, and eviction does not disturb what is in use."""

import errno
import os
import subprocess
import sys
from pathlib import Path

import pytest

from dfs.mount.device import detach, mount
from dfs.mount.filesystem import Filesystem
from dfs.mount.fuse import protocol as k
from dfs.mount.fuse.invalidation import Notification
from dfs.mount.remote.client import MountClient
from dfs.mount.server import Server, begin, notify
from dfs.testing.cluster import wait_until
from tests.support.in_process.cluster import MemoryCluster
from tests.support.mount.fuse_mounts import TIMEOUT_S, require_permission, why_not_mountable

pytestmark = pytest.mark.long

LIMIT = 100
PROGRAM = """
import os, subprocess, sys
os.chdir(sys.argv[1] + "/used")
held = os.open("open", os.O_RDONLY)
subprocess.run(["mount", "--bind", "/dev/null", "covered"], check=True)
for directory in range(10):
    for name in range(60):
        assert os.path.exists(f"../{directory}/{name}") and not os.path.exists(f"../{directory}/no-{name}")
print(flush=True)
input()
assert os.readlink(f"/proc/self/fd/{held}") == os.getcwd() + "/open" == sys.argv[1] + "/used/open"
assert (os.read(held, 9), open("covered").read(), open("../0/0").read()) == (b"x", "", "x")
subprocess.run(["umount", "covered"], check=True)
"""


@pytest.mark.skipif(bool(why_not_mountable()) or os.geteuid() != 0, reason="requires root and FUSE")
@pytest.mark.parametrize("can_prune", [True, False], ids=["this kernel", "before Linux 6.18"])
def test_unused_entries_are_evicted(tmp_path: Path, can_prune: bool) -> None:
    def send(notification: Notification) -> None:
        if not can_prune and notification[0][4:8] == k.prune([])[0][4:8]:
            raise OSError(errno.EINVAL, "unknown notification")
        notify(fd, notification)

    folder = tmp_path.resolve() / "mount"
    require_permission(folder)
    with MemoryCluster(tmp_path) as cluster, MountClient(cluster.access(), timeout_s=30) as client:
        names = ["used/open", "used/covered", *(f"{number // 60}/{number % 60}" for number in range(600))]
        with cluster.client() as other:
            other.put_many({f"/{name}": b"x" for name in names}, parents=True)
        fd = mount(folder, "eviction")
        filesystem = Filesystem(client, "/", memory_size=1 << 20, notify=send, cached_inodes=LIMIT, features=begin(fd))
        server, nodes = Server(fd, filesystem), filesystem._nodes
        server.start()
        command = [sys.executable, "-c", PROGRAM, str(folder)]
        try:
            with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as program:
                program.stdout.readline()
                wait_until(lambda: nodes.entry_count <= 2 * LIMIT, 30, "the kernel forgets unused inodes")
                program.communicate(b"\n", TIMEOUT_S)
            assert program.returncode == 0
            wait_until(lambda: nodes.entry_count == sum(1 + len(one.absent) for one in nodes.all()), 30, "it is exact")
        finally:
            detach(folder)
            server.run(TIMEOUT_S)
