"""Three machines made of namespaces, each with a master and a chunk server on one disk, and a client machine.

The cluster has the default timeouts. This process is a fifth host on the network, which monitors the others.
"""

import contextlib
import json
import os
import shutil
import signal
import subprocess
import sys
import uuid
from pathlib import Path

from dfs.admin.chaos.journal import run_subprocess
from dfs.admin.local.cluster import LocalCluster
from dfs.client import ClusterAccess, DfsClient
from dfs.config import load_config
from dfs.net.parts import MasterStatus
from dfs.testing.cluster import WAIT_S, wait_until
from tests.support.chaos import clocks, namespaces, small_disks
from tests.support.partial import load
from tests.support.tiers import ROOT

MACHINES, CLIENT = ("1", "2", "3"), "client"  # machine N runs mN and cN
LINK_MBIT, CLIENT_MBIT = 100, 1000
SYNC_S = 0.008  # as on a hard disk, so that the leader syncs in a thread and its heartbeats do not wait for the disk
DISK_MIB = 4096
RAFT_PORT = 7411
DFS = (sys.executable, "-P", "-m", "dfs")
PROGRAMS = ("ip", "tc", "nft", "nsenter", "fsfreeze", "fusermount3", "promtool")
# Deleted data is freed early, so that the disks suffice for hours.
CLUSTER = """[cluster]
name = partial
secret_file = secret
run_dir = {run_dir}
encrypt = yes
hard_mounts = yes
disk_reserve = 64 MiB
trash_keep = 0 s
garbage_grace = 1 m
"""
NODES = """[master:m{machine}]
address = {host}:7401
raft_address = {host}:{raft_port}
metrics_address = {host}:7431
data_dir = disks/{machine}/master
[chunk:c{machine}]
address = {host}:7421
metrics_address = {host}:7441
data_dirs = disks/{machine}/chunks
"""
# Delays each sync by as many microseconds as the file $DFS_TEST_SYNC has bytes.
SLOW_SYNC = r"""
#define _GNU_SOURCE
#include <dlfcn.h>
#include <stdlib.h>
#include <sys/stat.h>
#include <unistd.h>

static int delayed(const char *name, int fd) {
    struct stat delay;
    if (!stat(getenv("DFS_TEST_SYNC"), &delay)) usleep(delay.st_size);
    return ((int (*)(int))dlsym(RTLD_NEXT, name))(fd);
}
int fsync(int fd) { return delayed("fsync", fd); }
int fdatasync(int fd) { return delayed("fdatasync", fd); }
"""
# $0 is the machine's home directory.
BOOT = """mount --bind "$0/boot_id" /proc/sys/kernel/random/boot_id &&
HOME="$0" DFS_TEST_SYNC="$0/sync" LD_PRELOAD="$LD_PRELOAD $0/../sync.so" exec "$@"
"""


def obstacle() -> str:
    """Return why this machine cannot run a site, or an empty string."""
    if os.geteuid() or not Path("/dev/fuse").exists():
        return "partial failures require root and FUSE"
    if missing := [program for program in PROGRAMS if not shutil.which(program)]:
        return f"partial failures require {', '.join(missing)}"
    if not (namespaces.is_permitted() and small_disks.is_permitted() and clocks.is_possible()):
        return "partial failures require network namespaces, loop devices and a C compiler"
    return ""


def nodes_of(machine: str) -> tuple[str, str]:
    return f"m{machine}", f"c{machine}"


class Site(contextlib.ExitStack):
    """A context manager for the cluster and its load. The logs are in `directory`/logs."""

    def __init__(self, directory: Path) -> None:
        super().__init__()
        self.directory, self.logs = directory, directory / "logs"
        self.steps = load.StepLog(self.logs / "steps.jsonl")
        self._client_processes: dict[str, subprocess.Popen] = {}

    def __enter__(self) -> Site:
        with contextlib.ExitStack() as on_failure:
            on_failure.callback(self.close)
            self._start_cluster()
            self._start_load()
            on_failure.pop_all()
        return self

    def _start_cluster(self) -> None:
        self.logs.mkdir(mode=0o700)
        self.network = self.enter_context(namespaces.Namespaces([*MACHINES, CLIENT]))
        self.disks = self.enter_context(small_disks.SmallDisks([self.disk(it) for it in MACHINES], DISK_MIB))
        self.clocks = clocks.Clocks(self.directory, MACHINES)
        clocks.build_library(self.directory / "sync.so", SLOW_SYNC)
        self.network.limit(CLIENT, CLIENT_MBIT)
        nodes, launchers = "", {}
        for machine in MACHINES:
            home = self.directory / f"home{machine}"
            home.mkdir()
            (home / "boot_id").write_text(f"{uuid.uuid4()}\n")
            self.delay_syncs(machine, SYNC_S)
            self.network.limit(machine, LINK_MBIT)
            nodes += NODES.format(machine=machine, host=self.network.address(machine), raft_port=RAFT_PORT)
            launcher = (*self.network.launcher(machine), *self.clocks.launcher(machine), "sh", "-c", BOOT, str(home))
            launchers |= dict.fromkeys(nodes_of(machine), launcher)
        (self.directory / "cluster.ini").write_text(CLUSTER.format(run_dir="logs") + nodes)
        # `dfs status` would quote the daemons' logs, which a real client machine does not have.
        (self.directory / "client.ini").write_text(CLUSTER.format(run_dir="unused") + nodes)
        self.config = load_config(self.directory / "cluster.ini")
        self.local = LocalCluster(self.config, launchers)
        self.callback(self.local.down, 0)
        self.local.up()
        self.client = self.enter_context(DfsClient(ClusterAccess.from_config(self.config)))

    def _start_load(self) -> None:
        mount = self.directory / "mount"
        for name in load.LOOPS:
            self.client.make_directory(f"/{name}")
        self.callback(subprocess.call, ["umount", "--lazy", "--no-canonicalize", mount], stderr=subprocess.DEVNULL)
        self.callback(self._stop_load)
        self._spawn("mount", *DFS, "mount", "--foreground", str(mount))
        self._spawn("s3", *DFS, "s3", "--listen", load.S3_ADDRESS, "--workers", "1", "--no-request-log")
        wait_until(mount.is_mount, WAIT_S, "the cluster is mounted")
        self._spawn("load", sys.executable, "-m", load.__name__, str(mount), str(self.steps.path))
        wait_until(lambda: self.steps.all_loops_ran(0), WAIT_S, "every loop has run")

    def _on_client(self, *command: str) -> list[str]:
        variables = {"HOME": self.directory, "DFS_CONFIG": self.directory / "client.ini", **load.S3_VARIABLES}
        return [*self.network.network_launcher(CLIENT), "env", *(f"{k}={v}" for k, v in variables.items()), *command]

    def _spawn(self, name: str, *command: str) -> None:
        with (self.logs / f"{name}.log").open("w") as log:
            self._client_processes[name] = subprocess.Popen(
                self._on_client(*command), cwd=ROOT, stdin=subprocess.DEVNULL, stdout=log, stderr=log, process_group=0
            )

    def _stop_load(self) -> None:
        """Kill all processes before waiting for one, because the load may be blocked until the mount's daemon exits."""
        for process in self._client_processes.values():
            os.killpg(process.pid, signal.SIGKILL)
        for process in self._client_processes.values():
            process.wait()

    def disk(self, machine: str) -> Path:
        return self.directory / "disks" / machine

    def delay_syncs(self, machine: str, seconds: float) -> None:
        with (self.directory / f"home{machine}" / "sync").open("ab") as file:
            file.truncate(round(seconds * 1e6))

    def nft(self, machine: str, script: str) -> None:
        run_subprocess((*self.network.network_launcher(machine), "nft", script))

    def kill(self, machine: str) -> None:
        for name in self.local.pids().keys() & nodes_of(machine):
            self.local.kill(name)

    def start(self, machine: str) -> None:
        """Start those daemons of a machine that are not running."""
        self.local.start_all(nodes_of(machine))

    def leader(self) -> tuple[str, int]:
        """Return the leader's machine and term."""
        found: list[MasterStatus] = []

        def has_leader() -> bool:
            found[:] = [it for it in self.client.master_statuses() if getattr(it, "role", "") == "leader"]
            return len(found) == 1

        wait_until(has_leader, WAIT_S, "exactly one master is the leader", interval_s=0.5)
        return found[0].name.removeprefix("m"), found[0].term

    def status(self) -> dict:
        """Return the output of `dfs status --json` on the client machine."""
        done = subprocess.run(self._on_client(*DFS, "status", "--json"), capture_output=True, text=True, check=False)
        if not done.stdout:
            return {"health": "unreachable", "problems": [done.stderr.strip()], "findings": []}
        return json.loads(done.stdout)

    def resident_mib(self) -> dict[str, int]:
        """Return the resident set size of each running daemon."""
        pids = self.local.pids() | {name: self._client_processes[name].pid for name in ("mount", "s3")}
        return {name: _resident_size(pid) >> 20 for name, pid in pids.items()}


def _resident_size(pid: int | str) -> int:
    """Return the bytes of a process and its children. The mount, for example, is a child of its supervisor."""
    try:
        pages = int(Path(f"/proc/{pid}/statm").read_text().split()[1])
        children = Path(f"/proc/{pid}/task/{pid}/children").read_text().split()
    except OSError:  # it has exited
        return 0
    return pages * os.sysconf("SC_PAGE_SIZE") + sum(map(_resident_size, children))
