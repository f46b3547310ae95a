"""Rolling upgrade and rollback between the last release and this one, while clients of both keep writing.

Releases are taken from the git history, so a shallow clone skips these tests. CI upgrades on loopback. The
full tier adds one network namespace per node, which requires root, and the refusal of still older releases.
"""

import contextlib
import io
import os
import re
import subprocess
import sys
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest

from dfs.admin.local.cluster import LocalCluster
from dfs.client import ClusterAccess, DfsClient
from dfs.rules.feature_level import LEVEL, LEVEL_PREVIOUS
from dfs.runtime.clock import Deadline
from dfs.testing.cluster import wait_until
from tests.compat.clusters import give_free_ports, release, running
from tests.compat.commands import ROOT, Commands
from tests.compat.releases import LAST_RELEASE, last_release_at, source_of
from tests.support.chaos import mounts
from tests.support.chaos.namespaces import Namespaces, is_permitted

pytestmark = [pytest.mark.long, pytest.mark.guarantee("Upgrades are rolling and reversible"), pytest.mark.timeout(300)]
CLUSTER_INI = ROOT / "tests" / "data" / "compat" / "cluster-v1.ini"
WRITER = ROOT / "tests" / "compat" / "programs" / "steady_writer.py"
MASTERS, SERVERS = ("m1", "m2", "m3"), ("c1", "c2", "c3", "c4")
ROUNDS_BETWEEN = 3  # rounds that each writer must complete before the next daemon is replaced
WAIT_S = 60.0
STOP_ALL = "stop all nodes, and upgrade them"


@pytest.fixture(scope="module")
def earlier(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return source_of(LAST_RELEASE, tmp_path_factory)


class Upgrade:
    """A cluster with nodes of mixed releases, and its writer processes."""

    def __init__(self, daemons: LocalCluster, launchers: dict[str, tuple[str, ...]], place: Path) -> None:
        self.daemons, self._launchers, self._place = daemons, launchers, place
        self._writers: dict[str, subprocess.Popen[str]] = {}

    def start_writer(self, name: str, tree: Path, pause_s: float) -> None:
        """Start a writer that uses the library in `tree`."""
        directory = self._place / name
        directory.mkdir()
        self._writers[name] = subprocess.Popen(
            [sys.executable, "-P", WRITER, self.daemons.config.source, f"/{name}", directory, str(pause_s)],
            env={**os.environ, "PYTHONPATH": str(tree)},
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )

    def start_as(self, name: str, tree: Path) -> None:
        """Stop a node cleanly and restart it from the source in `tree`."""
        self.daemons.stop(name)
        self._launchers[name] = release(tree, self._launchers[name][2:])
        self.daemons.start(name)

    def replace(self, name: str, tree: Path) -> None:
        """Restart a node from `tree`, then wait until the cluster is healthy and all writers make progress."""
        self.start_as(name, tree)
        self.daemons.wait_healthy(Deadline.after(WAIT_S))
        self.wait_for_progress()

    def wait_for_progress(self) -> None:
        before = {writer: self._rounds(writer) for writer in self._writers}
        wait_until(
            lambda: all(
                self._rounds(writer) >= count + ROUNDS_BETWEEN or self._writers[writer].poll() is not None
                for writer, count in before.items()
            ),
            WAIT_S,
            "all writers make progress",
        )

    def end_writers(self) -> dict[str, str]:
        """Make the writers verify their data and exit. Return the output of those that failed."""
        for name in self._writers:
            (self._place / name / "stop").touch()
        output = {name: writer.communicate(timeout=WAIT_S)[0] for name, writer in self._writers.items()}
        return {name: text for name, text in output.items() if text or self._writers[name].returncode}

    def kill_writers(self) -> None:
        for writer in self._writers.values():
            if writer.poll() is None:
                writer.kill()
                writer.communicate()

    def _rounds(self, writer: str) -> int:
        with contextlib.suppress(FileNotFoundError, ValueError):  # the file is being written
            return int((self._place / writer / "rounds").read_text())
        return 0


@contextlib.contextmanager
def cluster_of(
    tree: Path, place: Path, network: Namespaces | None = None, *, must_be_healthy: bool = True
) -> Iterator[Upgrade]:
    """Run a cluster from the source in `tree`. With a `network`, each node has its own namespace."""
    cluster_ini = place / "cluster.ini"
    cluster_ini.write_text(CLUSTER_INI.read_text())
    give_free_ports(cluster_ini)
    if network is not None:
        head, *nodes = re.split(r"(?m)^(?=\[.+:.+\])", cluster_ini.read_text())
        moved = [
            node.replace("127.0.0.1", network.address(name))
            for name, node in zip((*MASTERS, *SERVERS), nodes, strict=True)
        ]
        cluster_ini.write_text("".join([head, *moved]))
    launchers = {
        name: release(tree, network.launcher(name) if network is not None else ()) for name in (*MASTERS, *SERVERS)
    }
    with running(cluster_ini, launchers, must_be_healthy=must_be_healthy) as daemons:
        upgrade = Upgrade(daemons, launchers, place)
        try:
            yield upgrade
        finally:
            upgrade.kill_writers()


def client_of(cluster: Upgrade) -> DfsClient:
    return DfsClient(ClusterAccess.from_config(cluster.daemons.config))


def test_upgrade_from_the_last_release_and_rollback_fail_no_call(earlier: Path, tmp_path: Path) -> None:
    with cluster_of(earlier, tmp_path) as cluster:
        check_upgrade_and_rollback(cluster, earlier, pause_s=0.3)


@pytest.mark.full
def test_multi_host_upgrade_and_rollback_fail_no_call(earlier: Path, tmp_path: Path) -> None:
    if not is_permitted():
        pytest.skip("network namespaces require root and iproute2")
    with Namespaces((*MASTERS, *SERVERS)) as network, cluster_of(earlier, tmp_path, network) as cluster:
        check_upgrade_and_rollback(cluster, earlier, pause_s=0.0)


@pytest.mark.full
def test_upgrade_encrypts_a_cluster_that_omits_the_setting_and_fails_no_call(earlier: Path, tmp_path: Path) -> None:
    """The nodes and clients of 0.7.0 dial plaintext. One chunk server is dead throughout."""
    if not (is_permitted() and mounts.is_permitted()):
        pytest.skip("requires root, iproute2 and FUSE")
    with (
        Namespaces((*MASTERS, *SERVERS)) as network,
        cluster_of(earlier, tmp_path, network) as cluster,
        client_of(cluster) as client,
        Commands(cluster.daemons.config.source, earlier) as old_dfs,
        old_mount(old_dfs, tmp_path / "mount") as mount,
    ):
        assert b"all nodes accept plaintext" in old_dfs.do("status")
        cluster.daemons.kill("c4")
        cluster.start_writer("old", earlier, 0.0)
        cluster.start_writer("new", ROOT, 0.0)
        with (mount / "log").open("wb", buffering=0) as log:
            for name in (*MASTERS, *SERVERS[:3]):
                cluster.replace(name, ROOT)
                log.write(name.encode())
                os.fsync(log.fileno())
            assert b"TLS is required by all nodes" in old_dfs.run("status").stdout
            client.servers.remove("c4", is_forced=True)
            wait_until(lambda: not client.admin.finish_upgrade().missing, WAIT_S, "all nodes report the new level")
            cluster.wait_for_progress()
        assert cluster.end_writers() == {}
        assert old_dfs.do("cat", "/log") == b"m1m2m3c1c2c3"
        without_ini = ClusterAccess(client.access.cluster, client.access.masters, client.access.secret_file)
        with DfsClient(without_ini) as other:
            assert b"".join(other.read("/log")) == b"m1m2m3c1c2c3"


@contextlib.contextmanager
def old_mount(dfs: Commands, mount_point: Path) -> Iterator[Path]:
    mount_point.mkdir()
    dfs.do("mount", "-o", "soft", mount_point)  # a hard mount would hide an outage
    try:
        yield mount_point
    finally:
        dfs.do("umount", "--force", mount_point)


def has_run_for_some_marks(client: DfsClient, name: str) -> bool:
    return any(it.name == name and it.status and it.status.uptime_s > 3 for it in client.admin.masters())


def check_upgrade_and_rollback(cluster: Upgrade, earlier: Path, *, pause_s: float) -> None:
    cluster.start_writer("old", earlier, pause_s)
    cluster.start_writer("new", ROOT, pause_s)
    with client_of(cluster) as client:
        leader = next(
            answer.name for answer in client.admin.masters() if answer.status and answer.status.role == "leader"
        )
        order = [*(name for name in MASTERS if name != leader), leader, *SERVERS]
        for number, name in enumerate(order):
            cluster.replace(name, ROOT)
            if number == 0:
                client.admin.transfer_leadership(
                    name
                )  # an upgraded leader with old followers, as an election may produce
        for number, name in enumerate(reversed(order)):
            cluster.replace(name, earlier)
            if number == len(SERVERS):
                # A master that leads before it has seen a history mark waits for the chunk servers. Released clients
                # do not retry a put that meets this wait while they avoid a restarted server.
                wait_until(partial(has_run_for_some_marks, client, name), WAIT_S, f"{name} has a history mark")
                client.admin.transfer_leadership(name)
    assert cluster.end_writers() == {}


def test_older_master_refuses_to_start_after_finish_upgrade(earlier: Path, tmp_path: Path) -> None:
    with cluster_of(earlier, tmp_path) as cluster, client_of(cluster) as client:
        client.put(io.BytesIO(b"of then"), "/file")
        for name in cluster.daemons.names:
            cluster.start_as(name, ROOT)
        cluster.daemons.wait_healthy(Deadline.after(WAIT_S))
        wait_until(lambda: not client.admin.finish_upgrade().missing, WAIT_S, "all nodes report the new feature level")
        assert client.cluster_status().level == LEVEL
        cluster.start_as("m1", earlier)
        wait_until(lambda: cluster.daemons.died() == ["m1"], WAIT_S, "the old master exits")
        assert "upgrade" in cluster.daemons.log_tail("m1"), "the log must say what to do"
        cluster.start_as("m1", ROOT)
        cluster.daemons.wait_healthy(Deadline.after(WAIT_S))
        assert b"".join(client.read("/file")) == b"of then"


@pytest.mark.full
def test_empty_cluster_with_masters_of_both_releases_begins_at_their_common_level(
    earlier: Path, tmp_path: Path
) -> None:
    cluster_ini = tmp_path / "cluster.ini"
    cluster_ini.write_text(CLUSTER_INI.read_text())
    give_free_ports(cluster_ini)
    with (
        running(cluster_ini, {"m2": release(earlier)}, names=[*MASTERS, *SERVERS]) as daemons,
        DfsClient(ClusterAccess.from_config(daemons.config)) as client,
    ):
        daemons.wait_healthy(Deadline.after(WAIT_S))
        wait_until(lambda: all(it.status.state_level > 1 for it in client.admin.masters()), WAIT_S, "a level is set")
        client.make_directory("/first")
        assert client.cluster_status().level == LEVEL_PREVIOUS
        assert not daemons.died()


@pytest.mark.full
@pytest.mark.parametrize("level", [1, LEVEL_PREVIOUS - 1])
def test_servers_of_older_releases_are_refused(
    level: int, tmp_path: Path, tmp_path_factory: pytest.TempPathFactory
) -> None:
    older = source_of(last_release_at(level), tmp_path_factory)
    with (
        cluster_of(older, tmp_path, must_be_healthy=False) as cluster,  # this release cannot ask the first one
        Commands(cluster.daemons.config.source, older) as old_dfs,
    ):
        daemons = cluster.daemons
        wait_until(lambda: old_dfs.run("status").returncode == 0, WAIT_S, "the old cluster is healthy")
        old_dfs.do("put", "-", "/file", stdin=bytes(100_000))
        for name in ("m1", "m2", *SERVERS[1:]):
            cluster.start_as(name, ROOT)
        logs = MASTERS[:2] if level == 1 else ("m3", "c1")  # the first release cannot receive the reason
        for name in logs:
            wait_until(lambda name=name: STOP_ALL in daemons.log_tail(name, 1000), WAIT_S, f"{name} logs the reason")
        for name in ("m3", "c1"):
            cluster.start_as(name, ROOT)
        daemons.wait_healthy(Deadline.after(WAIT_S))
        with client_of(cluster) as client:
            assert client.cluster_status().level == LEVEL_PREVIOUS
            assert b"".join(client.read("/file")) == bytes(100_000)
