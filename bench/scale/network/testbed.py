"""The hosts, links and clusters of the network benchmark, and the timing of jobs on them."""

import json
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final, NamedTuple

from bench.demo import Failure, directory_with_space
from bench.groups import cluster_in
from bench.harness.machine import Ticks, settle
from bench.harness.moosefs import MooseFs
from bench.harness.network import Host, Network, limit_link, separate_hosts
from bench.harness.signals import signals_blocked
from bench.scale.network import client
from bench.scale.network.client import MB, Task
from bench.scale.network.results import LIBRARY, MOOSEFS, MOUNT, REPLICAS
from bench.workloads.mount import cluster_mount
from dfs.testing.cluster import ClusterUnderTest, wait_until

UNLIMITED_MBIT: Final = 10_000
REPAIR_WAIT_S: Final = 1800.0
DETECTION_WAIT_S: Final = 60.0
SETTINGS: Final = {"repair_after": "10 s"}  # as soon as a server is dead; the wait is not part of the measured time


class Timing(NamedTuple):
    rate: float  # MB/s
    cpu: float


class Stopwatch:
    def __init__(self) -> None:
        self._began_s, self._before = time.monotonic(), Ticks.now()

    def timing(self, size: int) -> Timing:
        now, before = Ticks.now(), self._before
        used_s = now.busy_s + now.stolen_s - before.busy_s - before.stolen_s
        return Timing(size / MB / (time.monotonic() - self._began_s), used_s / max(now.total_s - before.total_s, 0.01))


@dataclass
class Testbed:
    """Running clusters, and the rate of each link in Mbit/s."""

    directory: Path
    cluster: ClusterUnderTest
    moosefs: MooseFs
    servers: list[Host]
    clients: list[Host]
    size_mb: int
    seconds: float
    links: dict[Host, float] = field(default_factory=dict)
    filled: set[str] = field(default_factory=set)  # the subjects that have a file of every client

    def limit_links(self, links: dict[Host, float]) -> None:
        for host, mbit in links.items():
            limit_link(host, mbit)
        self.links = self.links | links

    def fill(self, subject: str) -> None:
        """Write the files that reads and repair need at full speed, unless a write job has left them."""
        if subject not in self.filled:
            links = self.links
            self.limit_links(dict.fromkeys(links, UNLIMITED_MBIT))
            self.run("write", subject, len(self.clients))
            self.limit_links(links)

    def run(self, job: str, subject: str, count: int) -> Timing:
        """Time a job from the simultaneous start of `count` new clients until the last one has finished."""
        if job.endswith("read"):
            self.fill(subject)
        if job == "later-write":
            if subject not in self.filled:  # the leader checks no link of an idle cluster
                self.run("write", subject, len(self.clients))
            self._await_slow_server()
            job = "write"
        with ExitStack() as stack:
            processes = []
            for number, host in enumerate(self.clients[:count]):
                root = "" if subject == LIBRARY else stack.enter_context(self._mounted(subject, host))
                task = Task(job, number, count, len(self.clients), self.size_mb, self.seconds, root)
                processes.append(stack.enter_context(self._started(task, host)))
            for process in processes:
                _reply(process)
            settle(self.directory)
            watch = Stopwatch()
            for process in processes:
                print(file=process.stdin, flush=True)
            timing = watch.timing(sum(int(_reply(process)) for process in processes))
        if job == "write" and count == len(self.clients):
            self.filled.add(subject)
        return timing

    def repair(self) -> tuple[int, Timing]:
        """Kill the fullest server. Return the number of copies, timed from the first order until all have finished."""
        self.fill(LIBRARY)
        self.cluster.wait_settled()
        with self.cluster.client() as admin:
            status = admin.cluster_status
            lost = max(status().servers, key=lambda server: server.chunk_count)
            self.cluster.kill(lost.info.name)
            del self.links[self.servers.pop(int(lost.info.name.removeprefix("c")) - 1)]

            def has_started() -> bool:
                healing = status().healing
                return healing.copying_count + healing.copied_count > 0

            def has_finished() -> bool:
                now = status()
                return now.space.under_replicated_live + now.healing.copying_count == 0

            wait_until(has_started, REPAIR_WAIT_S, "re-replication starts")
            watch = Stopwatch()
            wait_until(has_finished, REPAIR_WAIT_S, "all chunks are repaired")
            healing = status().healing
            return healing.copied_count, watch.timing(healing.copied_size)

    def _await_slow_server(self) -> None:
        """Return when the status shows a slow server, or after `DETECTION_WAIT_S`, since a release may find none."""
        until_s = time.monotonic() + DETECTION_WAIT_S
        with self.cluster.client() as admin:

            def is_over() -> bool:
                return time.monotonic() > until_s or any(it.state == "slow" for it in admin.cluster_status().servers)

            wait_until(is_over, 2 * DETECTION_WAIT_S, "the leader reports its status")

    @contextmanager
    def _mounted(self, subject: str, host: Host) -> Iterator[str]:
        """Start a mount with default options. It is new, so it has cached nothing."""
        root = Path(tempfile.mkdtemp(prefix="mount-", dir=self.directory))
        own = cluster_mount(self.cluster, "/mounted", root, network=host.namespace, log=self.directory / "mounts.log")
        with own if subject == MOUNT else self.moosefs.mounted(root, host):
            yield str(root)

    @contextmanager
    def _started(self, task: Task, host: Host) -> Iterator[subprocess.Popen[str]]:
        command, pipe = [*host.launcher(), sys.executable, "-P", client.__file__, json.dumps(task)], subprocess.PIPE
        environ = {**os.environ, "DFS_CONFIG": str(self.cluster.config_path)}
        with subprocess.Popen(command, stdin=pipe, stdout=pipe, text=True, env=environ) as process:
            try:
                yield process
            finally:
                process.kill()


def _reply(process: subprocess.Popen[str]) -> str:
    assert process.stdout is not None, "it has a pipe"
    if not (line := process.stdout.readline()):
        raise Failure(f"a client exited with status {process.wait()}")
    return str(line)


@contextmanager
def new_testbed(count: int, mbit: float, size_mb: int, seconds: float, subjects: list[str]) -> Iterator[Testbed]:
    """Start `count` chunk servers of each system, with as many hosts for clients, and remove everything on exit."""
    parent = directory_with_space(2 * count * size_mb * MB * REPLICAS * len(subjects))
    servers, clients = ([f"{prefix}{number + 1}" for number in range(count)] for prefix in "cu")
    with ExitStack() as stack:
        temporary = tempfile.TemporaryDirectory(prefix="dfs-bench-", dir=parent)
        stack.callback(signals_blocked()(temporary.cleanup))
        directory = Path(temporary.name)
        hosts = stack.enter_context(separate_hosts(["masters", *servers, *clients]))
        masters, server_hosts = hosts["masters"], [hosts[name] for name in servers]
        network = Network(masters.namespace, address=masters.address, hosts=hosts)
        cluster = stack.enter_context(cluster_in(directory, network, count, **SETTINGS))
        peer = MooseFs(directory / "moosefs", masters, server_hosts, hosts[clients[0]])
        if MOOSEFS in subjects:
            stack.enter_context(peer.running())
        testbed = Testbed(directory, cluster, peer, server_hosts, [hosts[name] for name in clients], size_mb, seconds)
        testbed.limit_links(dict.fromkeys([*testbed.servers, *testbed.clients], mbit))
        yield testbed
