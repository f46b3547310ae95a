"""A disposable cluster of real processes on loopback, with its own ports, secret and directory."""

import contextlib
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

from dfs.admin.local.cluster import LocalCluster
from dfs.admin.local.ports import cluster_ini
from dfs.client import ClusterAccess, DfsClient, ReadRules
from dfs.config import MIB, load_config
from dfs.errors import DeadlineExceeded, DfsError
from dfs.net.parts import MasterStatus
from dfs.runtime.clock import Deadline
from dfs.testing.replicas import StoredReplica, stored_in

WAIT_S = 60.0  # default timeout; generous, for busy test machines


class ClusterUnderTest:
    """A test cluster in `folder`/cluster, or in a temporary directory. A `with` block starts and stops it.

    `settings` holds keys of the [cluster] section, such as {"dead_after": "2 s"}. Masters are named m1, m2, … and chunk
    servers c1, c2, … To run nodes elsewhere than on loopback, pass their addresses in `hosts` and command prefixes that
    start them in `launchers`. With `has_metrics`, all nodes serve metrics.
    """

    def __init__(
        self,
        folder: Path | None = None,
        *,
        masters: int = 3,
        chunk_servers: int = 4,
        disks: int = 1,
        chunk_size: int = MIB,
        settings: Mapping[str, str] | None = None,
        hosts: Mapping[str, str] | None = None,
        launchers: Mapping[str, Sequence[str]] | None = None,
        has_metrics: bool = False,
    ) -> None:
        self._owned = Path(tempfile.mkdtemp(prefix="dfs-test-")) if folder is None else None
        self.folder = (folder or self._owned or Path()) / "cluster"
        self.folder.mkdir(exist_ok=True)  # disks may be mounted in it
        self.config_path = self.folder / "cluster.ini"
        settings = {"chunk_size": f"{chunk_size} B", **(settings or {})}
        text = cluster_ini(masters, chunk_servers, disks, settings, hosts or {}, has_metrics=has_metrics)
        self.config_path.write_text(text, encoding="utf-8")
        self.config = load_config(self.config_path)
        self.local = LocalCluster(self.config, launchers)
        self.access = ClusterAccess.from_config(self.config)

    def __enter__(self) -> ClusterUnderTest:
        try:
            self.up()
        except BaseException:
            self.show_logs()
            self.close()
            raise
        return self

    def __exit__(self, kind: object, *_: object) -> None:
        if kind is not None:
            self.show_logs()
        self.close()

    def names(self) -> tuple[str, ...]:
        """Return the names of all nodes, masters first."""
        return self.local.names

    def up(self, wait_s: float = WAIT_S) -> None:
        """Start all stopped nodes and wait until the cluster is healthy."""
        self.local.up(wait_s)

    def client(
        self,
        *,
        timeout_s: float | None = None,
        replication: int = 0,
        parallel: int = 4,
        stale_s: float = 0.0,
        reads: ReadRules | None = None,
    ) -> DfsClient:
        """Return a new client; the caller closes it."""
        return DfsClient(
            self.access,
            timeout_s=self.config.client_timeout_s if timeout_s is None else timeout_s,
            replication=replication,
            parallel=parallel,
            stale_s=stale_s,
            reads=reads or ReadRules(),
        )

    def run_cli(
        self, *arguments: str, stdin: bytes = b"", timeout_s: float = 100
    ) -> subprocess.CompletedProcess[bytes]:
        """Run the `dfs` command against this cluster and capture its output. A nonzero exit code does not raise."""
        environ = {
            **os.environ,
            "DFS_CONFIG": str(self.config_path),
            "DFS_KEY_FILE": "",
            "DFS_SETTINGS": str(self.folder / "metadata.json"),
            "PYTHONFAULTHANDLER": "1",  # print a traceback if an extension module crashes
        }
        command = [sys.executable, "-P", "-m", "dfs", *arguments]
        return subprocess.run(  # noqa: S603 - the caller is a test
            command, input=stdin, capture_output=True, env=environ, timeout=timeout_s, check=False
        )

    def log_of(self, name: str) -> str:
        """Return the whole log of a node."""
        return self.local.log_path(name).read_text(encoding="utf-8", errors="replace")

    def replicas(self, name: str) -> list[StoredReplica]:
        """Return the replicas on a chunk server's disks, oldest first within each disk."""
        folders = self.config.chunk_server(name).data_dirs
        return [replica for folder in folders for replica in stored_in(folder)]

    def start(self, name: str) -> None:
        """Start one node; does not wait until it is healthy."""
        self.local.start(name)

    def stop(self, name: str) -> None:
        """Stop one node gracefully."""
        self.local.stop(name)

    def kill(self, name: str, number: signal.Signals = signal.SIGKILL) -> None:
        """Send a signal to a node and, if it is fatal, wait for the exit. SIGSTOP and SIGCONT pause and resume."""
        self.local.kill(name, number)

    def restart(self, name: str, *, wait_s: float = WAIT_S) -> None:
        """Kill `name` if it runs, start it, and wait until all running nodes are healthy."""
        if name in self.local.pids():
            self.local.kill(name)
        self.local.start(name)
        self.wait_healthy(wait_s)

    def wait_healthy(self, wait_s: float = WAIT_S) -> None:
        """Wait until the nodes that should be running agree on a leader that sees all running chunk servers."""
        self.local.wait_healthy(Deadline.after(wait_s))

    def wait_settled(self, wait_s: float = WAIT_S) -> None:
        """Wait until the cluster is healthy and has dealt with all earlier starts and failures.

        The leader then sees each running chunk server as alive and each stopped one as dead, and repair is finished as
        far as the number of running servers allows.
        """
        self.local.wait_healthy(Deadline.after(wait_s), must_settle=True)

    def leader(self, wait_s: float = WAIT_S) -> str:
        """Wait until exactly one master reports that it is the leader, and return its name."""
        found: list[str] = []

        def is_led() -> bool:
            with self.client(timeout_s=3) as client:
                statuses = [status for status in client.master_statuses() if isinstance(status, MasterStatus)]
            found[:] = [status.name for status in statuses if status.role == "leader"]
            return len(found) == 1

        wait_until(is_led, wait_s, "exactly one master is the leader")
        return found[0]

    def close(self) -> None:
        """Kill all nodes, and remove the directory if it is a temporary one."""
        for name in self.local.names:
            with contextlib.suppress(DfsError):  # usually because the node is not running
                self.local.kill(name)
        if self._owned is not None:
            shutil.rmtree(self._owned, ignore_errors=True)

    def show_logs(self) -> None:
        """Print the end of every log to stderr."""
        for name in self.local.names:
            print(f"--- {name}\n{self.local.log_tail(name, 40)}", file=sys.stderr)  # noqa: T201 - pytest shows it


def copy_living(source: Path, target: Path) -> None:
    """Copy the data directory of a running server, skipping files that are deleted during the copy."""

    def copied(path: str, to: str) -> None:
        with contextlib.suppress(FileNotFoundError):
            shutil.copy2(path, to)

    shutil.copytree(source, target, copy_function=copied)


def wait_until(condition: Callable[[], bool], wait_s: float, what: str, *, interval_s: float = 0.05) -> None:
    """Poll until `condition()` is true; after `wait_s`, raise `DeadlineExceeded` with the description `what`."""
    deadline = Deadline.after(wait_s)
    while not condition():
        if deadline.has_passed:
            raise DeadlineExceeded(f"timed out after {wait_s:g} s waiting until {what}")
        time.sleep(interval_s)
