"""Real processes drain and balance chunk servers through the command line, and refuse a copied data directory.

The leader's decisions are tested in tests/sim/test_healing_scenarios.py.

The tests share one cluster and may run in any order, so each leaves c1 to c4 healthy. c5 may be left running: a test
calls `ensure_running` if it needs that server, or `ensure_removed` if it must be absent.
"""

import io
import json
import random
import shutil
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from dfs.client import DfsClient
from dfs.net.messages import GetClusterStatusReply
from dfs.testing.cluster import ClusterUnderTest, copy_living, wait_until

pytestmark = [pytest.mark.long, pytest.mark.timeout(180)]
KIB = 1024
WAIT_S = 60.0
QUICK = {
    "heartbeat_interval": "200 ms",
    "dead_after": "3 s",  # long enough for a busy machine
    "repair_after": "4500 ms",
    "garbage_grace": "1 s",
}


class Harness:
    """The cluster, a client and the expected files."""

    def __init__(self, cluster: ClusterUnderTest, client: DfsClient) -> None:
        self.cluster, self.client = cluster, client
        rng = random.Random(4)
        self.files = {f"/large{number}": rng.randbytes(4 * 256 * KIB) for number in range(8)}
        self.files |= {f"/small{number}": rng.randbytes(rng.randrange(5 * KIB, 9 * KIB)) for number in range(30)}

    def store(self) -> None:
        for path, content in self.files.items():
            self.client.put(io.BytesIO(content), path)

    def check_bytes(self) -> None:
        for path, content in self.files.items():
            assert b"".join(self.client.read(path)) == content, path

    def status(self) -> GetClusterStatusReply:
        return self.client.cluster_status()

    def names(self) -> list[str]:
        return sorted(server.info.name for server in self.status().servers)

    def is_trimmed(self) -> bool:
        """Whether the chunk map lists exactly three replicas of all data."""
        stored = sum(server.stored_size for server in self.status().servers)
        return stored == 3 * sum(map(len, self.files.values()))

    def wait_state(self, name: str, *states: str) -> None:
        def has_state() -> bool:
            return any(server.info.name == name and server.state in states for server in self.status().servers)

        wait_until(has_state, WAIT_S, f"{name} is {' or '.join(states)}")

    def wait_alive(self, *names: str) -> None:
        for name in names:
            self.wait_state(name, "alive", "slow")

    def ensure_running(self, name: str) -> None:
        """Start a server unless an earlier test left it running."""
        if name not in self.names():
            self.cluster.start(name)
        self.wait_alive(name)
        wait_until(
            lambda: all(server.free for server in self.status().servers), WAIT_S, f"{name} has reported its disk"
        )

    def remove(self, name: str) -> None:
        """Stop a server, remove it from the cluster and wipe its disks."""
        self.cluster.stop(name)
        self.wait_state(name, "dead")
        done = self.cluster.run_cli("admin", "remove", name)
        assert done.returncode == 0, done.stderr
        self.wipe(name)

    def ensure_removed(self, name: str) -> None:
        """Make sure that a server is unregistered and empty, whatever earlier tests did."""
        if name in self.names():
            self.remove(name)
            self.cluster.wait_settled()
        self.wipe(name)

    def wipe(self, name: str) -> None:
        for directory in self.cluster.config.chunk_server(name).data_dirs:
            shutil.rmtree(directory, ignore_errors=not directory.exists())

    def cli_json(self, *arguments: str) -> Any:
        done = self.cluster.run_cli(*arguments, "--json")
        assert done.stdout, done.stderr
        return json.loads(done.stdout)


@pytest.fixture(scope="module")
def harness(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Harness]:
    directory = tmp_path_factory.mktemp("healing")
    with (
        ClusterUnderTest(directory, chunk_servers=5, chunk_size=256 * KIB, settings=QUICK) as cluster,
        cluster.client(timeout_s=30) as client,
    ):
        harness = Harness(cluster, client)
        harness.remove("c5")
        harness.store()
        yield harness


def test_a_copied_data_directory_is_refused_with_the_reason(harness: Harness) -> None:
    harness.ensure_removed("c5")
    (original,) = harness.cluster.config.chunk_server("c2").data_dirs
    (copied,) = harness.cluster.config.chunk_server("c5").data_dirs
    copy_living(original, copied)
    (copied / "moved-here").touch()  # the operator wrongly declares that the original is gone
    harness.cluster.start("c5")
    wait_until(lambda: "registration_refused" in harness.cluster.log_of("c5"), WAIT_S, "the copy is refused")
    assert "a data directory was copied" in harness.cluster.log_of("c5")
    assert harness.names() == ["c1", "c2", "c3", "c4"]
    harness.cluster.stop("c5")
    harness.wipe("c5")
    harness.check_bytes()


@pytest.mark.full
@pytest.mark.guarantee("Disk usage is balanced")
def test_balancing_never_exceeds_balance_rate(tmp_path: Path) -> None:
    """Compares the bytes moved with what the rate allows for the elapsed time, so a slow machine cannot fail it."""
    rate, chunk = 512 * KIB, 64 * KIB
    settings = {**QUICK, "repair_after": "1 h", "balance_rate": f"{rate} B/s"}  # only the balancer copies
    with (
        ClusterUnderTest(tmp_path, masters=1, chunk_servers=4, chunk_size=chunk, settings=settings) as cluster,
        cluster.client(timeout_s=30) as client,
    ):
        harness = Harness(cluster, client)
        harness.remove("c4")
        harness.files = {f"/f{number}": random.Random(number).randbytes(chunk) for number in range(60)}
        harness.store()
        harness.cluster.wait_settled()
        cluster.start("c4")
        harness.wait_alive("c4")
        wait_until(lambda: all(server.free for server in harness.status().servers), WAIT_S, "c4 has reported its disk")
        room = min(server.free for server in harness.status().servers)
        began_s = time.monotonic()
        harness.cli_json("admin", "balance", "--threshold", f"{100 * 2 * chunk / room:.9f}")
        samples: list[tuple[float, int]] = []

        def is_even() -> bool:
            servers = harness.status().servers
            stored = {server.info.name: server.stored_size for server in servers}
            samples.append((time.monotonic() - began_s, stored["c4"]))
            return max(stored.values()) - min(stored.values()) <= 0.1 * max(stored.values()) and harness.is_trimmed()

        wait_until(is_even, WAIT_S, "usage differs by at most 10%")
        assert samples[-1][1] >= 40 * chunk
        burst = 4 * chunk  # the token bucket's burst and overdraft
        for passed_s, arrived in samples:
            assert arrived <= rate * passed_s + burst
        harness.check_bytes()


@pytest.mark.guarantee("Decommissioning is safe")
def test_a_drained_server_is_safe_to_power_off(harness: Harness) -> None:
    harness.ensure_running("c5")
    refused = harness.cluster.run_cli("admin", "remove", "c5")
    assert refused.returncode == 1
    assert b"drain it (dfs admin decommission c5)" in refused.stderr
    done = harness.cluster.run_cli("admin", "decommission", "c5", "--wait")
    assert b"safe to power off" in done.stdout, done.stderr
    shown = harness.cluster.run_cli("status")
    assert b"safe to power off" in shown.stdout
    harness.cluster.kill("c5")
    harness.wait_state("c5", "dead")
    harness.check_bytes()
    removed = harness.cluster.run_cli("admin", "remove", "c5")
    assert removed.returncode == 0, removed.stderr
    assert harness.names() == ["c1", "c2", "c3", "c4"]
    harness.cluster.wait_settled()
    wait_until(harness.is_trimmed, WAIT_S, "nothing is missing")
    too_few = harness.cluster.run_cli("setrep", "4", "/large0")
    assert too_few.returncode == 0, too_few.stderr

    def is_refused_for_the_fourth_replica() -> bool:  # the message counts fewer servers while one is late
        refusal = harness.cluster.run_cli("admin", "decommission", "c4")
        assert refusal.returncode == 1
        return b"chunks need 4 replicas, but only 3 of the other servers" in refusal.stderr

    try:
        wait_until(is_refused_for_the_fourth_replica, WAIT_S, "the refusal names the missing replica")
    finally:
        harness.client.set_replication("/large0", 3)


def test_status_json_reports_healing_counters(harness: Harness) -> None:
    harness.cluster.wait_settled()
    healing = harness.cli_json("status")["healing"]
    assert healing["waiting"] == {"none": 0, "one": 0, "more": 0}
    assert healing["is_surveyed"] is True
    assert healing["balance"]["state"] in ("off", "even", "running")
