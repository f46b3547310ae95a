"""Runs a temporary GlusterFS volume and its FUSE mounts on the hosts of a benchmark network.

The volume has its default options. Its number of bricks must be a multiple of the replicas, so only the hosts of the
first three chunk servers have one. Each of these hosts runs glusterd, which starts its bricks as daemons and has
compiled-in paths. It therefore gets a PID namespace, which ends with it, and a mount namespace, in which those paths
lead to the cluster's directory.

With every sync of the servers delayed by strace, `fsync` of a file waits for `fsync` on all three bricks. `create`,
`mkdir`, `close` and `fsync` of a directory sync nothing. A mount writes to all bricks, and continues with two of them.
"""

import os
from pathlib import Path
from typing import Final

from bench.harness.network import Host
from bench.harness.peer import REPLICAS, Command, Peer

VOLUME: Final = "bench"
# The copies of FUSE mounts are dropped, because they would keep the daemons of other programs from exiting.
ISOLATE: Final = """set -e
findmnt --list --noheadings --output FSTYPE,TARGET | while read -r type target; do
    case $type in fuse | fuse.*) umount --lazy --no-mtab --no-canonicalize "$target" || true ;; esac
done
for path in /var/lib/glusterd /var/log /run; do
    mkdir -p "$1$path"
    mount --no-mtab --bind "$1$path" "$path"
done
mkdir -p /var/log/glusterfs
shift
exec "$@"
"""


class GlusterFs(Peer):
    NAME = "GlusterFS"
    PACKAGES = "glusterfs-server glusterfs-client"
    PROGRAMS = ("glusterd", "gluster", "glusterfs", "unshare", "findmnt")
    VERSION_COMMAND = ("glusterfs", "--version")
    FAILS_OVER = True
    GUARANTEES = "syncs files at `fsync`, not at `close`, and no directories. It has no master, and fails over."

    def _start(self) -> None:
        (self._directory / "isolate.sh").write_text(ISOLATE, encoding="utf-8")
        hosts = self._chunk_servers[:REPLICAS]
        _, *others = distinct = list(dict.fromkeys(hosts))
        for host in distinct:
            self._start_glusterd(host)
        for host in others:
            self._gluster("peer", "probe", host.address)
        joined = "Peer in Cluster (Connected)"
        self._wait(lambda: self._gluster("peer", "status").count(joined) == len(others), "has joined its servers")
        bricks = [f"{host.address}:{self._directory}/brick{number}" for number, host in enumerate(hosts)]
        self._gluster("volume", "create", VOLUME, "replica", str(REPLICAS), *bricks, "force")
        self._gluster("volume", "start", VOLUME)
        with self.mounted(root := self._directory / "mount"):
            self._wait(lambda: self._is_replicated(root), f"writes {REPLICAS} replicas")

    def _mount_command(self) -> Command:
        server, log = self._chunk_servers[0].address, self._directory / "mounts.events"
        return "glusterfs", "--no-daemon", f"--volfile-server={server}", f"--volfile-id={VOLUME}", f"--log-file={log}"

    def _start_glusterd(self, host: Host) -> None:
        log = self._directory / f"{host.address}.log"
        self._serve(host, log, *self._isolated(host), "glusterd", "--no-daemon", "--log-file=-")
        self._wait(lambda: b"end-volume" in log.read_bytes(), "has started glusterd")  # it logs its final graph

    def _is_replicated(self, root: Path) -> bool:
        (probe := root / f"probe-{os.urandom(4).hex()}").write_bytes(b"x")
        return len(list(self._directory.glob(f"brick*/{probe.name}"))) == REPLICAS

    def _gluster(self, *arguments: str) -> str:
        host = self._chunk_servers[0]
        return self._run(host, *self._isolated(host), "gluster", "--mode=script", *arguments)

    def _isolated(self, host: Host) -> Command:
        """Return the command prefix that gives a program its own processes and the state directories of `host`."""
        unshare = ("unshare", "--mount", "--propagation=private", "--pid", "--mount-proc", "--kill-child")
        return *unshare, "sh", self._directory / "isolate.sh", self._directory / host.address
