"""A local cluster starts and stops cleanly, and never signals a process that it did not start."""

import os
import signal
import socket
import stat
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from dfs.admin.local.cluster import LocalCluster, locked
from dfs.admin.local.ports import cluster_ini, free_ports
from dfs.admin.local.process import ProcessIdentity, spawn
from dfs.client import ReadRules
from dfs.config import ClusterConfig, load_config
from dfs.errors import ConfigError, DeadlineExceeded, DfsError, InvalidArgument, Overloaded
from dfs.runtime.clock import Deadline
from dfs.testing.cluster import ClusterUnderTest, wait_until

pytestmark = pytest.mark.long

SLEEPER = [sys.executable, "-c", "import time; print('awake', flush=True); time.sleep(600)"]
SIGTERM_IGNORING_SLEEPER = [
    sys.executable,
    "-c",
    "import signal, time; signal.signal(15, signal.SIG_IGN); print('awake', flush=True); time.sleep(600)",
]


@pytest.fixture
def config(tmp_path: Path) -> ClusterConfig:
    """Return a configuration whose daemons are not started."""
    path = tmp_path / "cluster.ini"
    path.write_text(cluster_ini(1, 1, 1, {"replication": "1"}))
    (tmp_path / "run").mkdir()
    return load_config(path)


@pytest.fixture
def unrelated() -> Iterator[subprocess.Popen[bytes]]:
    """A process that no cluster started."""
    process = subprocess.Popen(SLEEPER, stdout=subprocess.PIPE)
    assert process.stdout is not None
    process.stdout.readline()
    yield process
    process.kill()
    process.wait()
    process.stdout.close()


def is_alive(pid: int) -> bool:
    return ProcessIdentity.of(pid) is not None


def spawn_ready(command: list[str], output: Path) -> ProcessIdentity:
    mark = spawn(command, os.environ, output)
    wait_until(lambda: output.exists() and "awake" in output.read_text(), 30, "the process runs")
    return mark


def test_cluster_comes_up_healthy_and_goes_down_without_a_trace(tmp_path: Path) -> None:
    with ClusterUnderTest(tmp_path) as cluster:
        pids = cluster.local.pids()
        assert set(pids) == {"m1", "m2", "m3", "c1", "c2", "c3", "c4"}
        assert cluster.local.up() == [], "running daemons are not started again"
        assert cluster.local.pids() == pids
        assert stat.S_IMODE(cluster.config.secret_file.stat().st_mode) == 0o600
        with cluster.client() as client:
            assert client.make_directory("/a").path == "/a"
        assert set(cluster.local.down()) == set(pids)
        assert not any(is_alive(pid) for pid in pids.values())
        assert not list(cluster.config.run_dir.glob("*.pid"))
        assert cluster.local.down() == []


def test_daemons_change_to_the_root_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise they would keep that directory's file system from being unmounted."""
    (tmp_path / "used").mkdir()
    monkeypatch.chdir(tmp_path / "used")
    with ClusterUnderTest(tmp_path) as cluster:
        directories = {name: str(Path(f"/proc/{pid}/cwd").readlink()) for name, pid in cluster.local.pids().items()}
    assert set(directories.values()) == {"/"}, directories


@pytest.mark.skipif(not socket.has_dualstack_ipv6(), reason="this machine has no IPv6")
def test_cluster_at_ipv6_addresses_stores_and_reads(tmp_path: Path) -> None:
    hosts, data = dict.fromkeys(("m1", "m2", "m3", "c1"), "[::1]"), os.urandom(300_000)
    with ClusterUnderTest(tmp_path, chunk_servers=1, settings={"replication": "1"}, hosts=hosts) as cluster:
        for is_local in (True, False):
            with cluster.client(reads=ReadRules(local=is_local)) as client:
                client.put(data, "/file", overwrite=True)
                with client.open("/file") as file:
                    assert file.read() == data


def test_everything_killed_and_started_again_is_healthy_and_has_its_files(tmp_path: Path) -> None:
    with ClusterUnderTest(tmp_path) as cluster:
        with cluster.client() as client:
            client.make_directory("/kept")
        for name in cluster.names():
            cluster.kill(name)
        assert cluster.local.pids() == {}
        cluster.up()
        with cluster.client() as client:
            assert client.exists("/kept")


def test_crashed_node_is_distinguished_from_a_stopped_one(tmp_path: Path) -> None:
    with ClusterUnderTest(tmp_path, masters=1, chunk_servers=2, settings={"replication": "1"}) as cluster:
        cluster.stop("c2")
        assert cluster.local.died() == []
        cluster.wait_healthy()
        os.kill(cluster.local.pids()["c1"], signal.SIGKILL)
        wait_until(lambda: cluster.local.died() == ["c1"], 30, "the death of c1 is seen")
        with pytest.raises(DfsError, match=r"c1 exited"):
            cluster.wait_healthy()
        assert cluster.local.up() == ["c1", "c2"]


def test_startup_failure_includes_the_logged_reason(config: ClusterConfig) -> None:
    config.masters[0].data_dir.write_text("a file where a directory belongs")
    cluster = LocalCluster(config)
    cluster.log_path("m1").write_text("what an earlier run said\n")
    try:
        with pytest.raises(DfsError, match=r"m1 exited during cluster startup: master m1 cannot use its data dir"):
            cluster.up(wait_s=30)
        assert "data directory" in cluster.reasons()["m1"]
    finally:
        cluster.down()
    assert cluster.pids() == {}


def test_master_refuses_a_data_directory_with_foreign_files(config: ClusterConfig) -> None:
    directory = config.masters[0].data_dir
    directory.mkdir()
    (directory / "journal").write_text("of another version")
    cluster = LocalCluster(config)
    try:
        with pytest.raises(DfsError, match=r"m1 exited[^\n]*contains 'journal' but no state"):
            cluster.up(wait_s=30)
    finally:
        cluster.down()
    assert [path.name for path in directory.iterdir()] == ["journal"]


@pytest.mark.guarantee("Unrelated processes are never signalled")
def test_recycled_pid_is_never_signalled(config: ClusterConfig, unrelated: subprocess.Popen[bytes]) -> None:
    cluster = LocalCluster(config)
    mark = ProcessIdentity.of(unrelated.pid)
    assert mark is not None
    ProcessIdentity(mark.pid, mark.start_ticks - 1, mark.boot_id).save(cluster.pid_path("m1"))
    ProcessIdentity(mark.pid, mark.start_ticks, "another-boot").save(cluster.pid_path("c1"))
    assert cluster.pids() == {}
    assert cluster.died() == ["m1", "c1"]
    for name in ("m1", "c1"):
        with pytest.raises(InvalidArgument, match="not running"):
            cluster.kill(name)
    assert cluster.down() == []
    assert unrelated.poll() is None
    assert not cluster.pid_path("m1").exists()


@pytest.mark.parametrize("content", ["", "12", "abc def ghi", "1 2", "\0\0\0"])
def test_corrupt_pid_file_is_ignored(config: ClusterConfig, content: str) -> None:
    cluster = LocalCluster(config)
    cluster.pid_path("m1").write_text(content)
    assert ProcessIdentity.load(cluster.pid_path("m1")) is None
    assert cluster.pids() == {}
    assert cluster.down() == []


def test_process_that_ignores_sigterm_is_killed_after_the_grace(config: ClusterConfig, tmp_path: Path) -> None:
    cluster = LocalCluster(config)
    mark = spawn_ready(SIGTERM_IGNORING_SLEEPER, tmp_path / "out")
    mark.save(cluster.pid_path("c1"))
    assert cluster.pids() == {"c1": mark.pid}
    assert cluster.down(grace_s=0.2) == ["c1"]
    assert not mark.is_running


def test_down_stops_a_paused_process(config: ClusterConfig, tmp_path: Path) -> None:
    cluster = LocalCluster(config)
    mark = spawn_ready(SLEEPER, tmp_path / "out")
    mark.save(cluster.pid_path("c1"))
    cluster.kill("c1", signal.SIGSTOP)
    assert cluster.pids() == {"c1": mark.pid}
    assert cluster.down(grace_s=0.2) == ["c1"]
    assert not mark.is_running


def test_spawned_process_has_a_session_of_its_own_and_no_input(tmp_path: Path) -> None:
    program = (
        "import os, sys, time; print('awake', os.getsid(0) == os.getpid(), repr(sys.stdin.read()), flush=True)"
        "; time.sleep(2)"  # stay alive until spawn has identified the process
    )
    mark = spawn([sys.executable, "-c", program], os.environ, tmp_path / "out")
    assert mark.wait_exited(30)
    assert (tmp_path / "out").read_text() == "awake True ''\n"


def test_spawn_works_without_pidfd_and_setsid_support(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Some builds, such as conda's, lack pidfd functions and the `setsid` option of `posix_spawn`."""
    real = os.posix_spawn

    def refuse_session(*arguments: Any, **options: Any) -> int:
        if "setsid" in options:
            raise NotImplementedError("posix_spawn: setsid unavailable on this platform")
        return real(*arguments, **options)

    monkeypatch.setattr(os, "posix_spawn", refuse_session)
    monkeypatch.delattr(os, "pidfd_open", raising=False)
    monkeypatch.delattr(signal, "pidfd_send_signal", raising=False)
    test_spawned_process_has_a_session_of_its_own_and_no_input(tmp_path)
    mark = spawn_ready(SLEEPER, tmp_path / "sleeper")
    assert os.getsid(mark.pid) == mark.pid
    assert not mark.wait_exited(0.0)
    assert mark.send(signal.SIGTERM)
    assert mark.wait_exited(30)
    assert not mark.send(signal.SIGTERM)


def test_concurrent_up_or_down_is_rejected(config: ClusterConfig) -> None:
    cluster = LocalCluster(config)
    with locked(cluster.config.run_dir), pytest.raises(Overloaded, match="another dfs up or down"):
        LocalCluster(config).down()
    assert LocalCluster(config).down() == []


def test_a_forked_child_does_not_keep_the_lock_of_up_and_down(tmp_path: Path) -> None:
    """A child that another thread starts has all descriptors until its `exec`. This one keeps the lock's for longer."""
    with locked(tmp_path):
        (fd,) = [int(link.name) for link in Path("/proc/self/fd").iterdir() if link.resolve() == tmp_path / "lock"]
        child = subprocess.Popen(["cat"], stdin=subprocess.PIPE, pass_fds=[fd])
    with child, locked(tmp_path):
        assert child.poll() is None


def test_unknown_node_error_lists_the_known_nodes(config: ClusterConfig) -> None:
    with pytest.raises(InvalidArgument, match="m1, c1"):
        LocalCluster(config).start("m9")


def test_health_timeout_names_the_unresponsive_node(config: ClusterConfig, unrelated: subprocess.Popen[bytes]) -> None:
    cluster = LocalCluster(config)
    cluster.config.secret_file.touch(mode=0o600)
    cluster.config.secret_file.write_text("0" * 64)
    mark = ProcessIdentity.of(unrelated.pid)
    assert mark is not None
    mark.save(cluster.pid_path("m1"))  # a running process that is not a master
    try:
        with pytest.raises(DeadlineExceeded, match="master m1 does not respond"):
            cluster.wait_healthy(Deadline.after(0.2))
    finally:
        cluster.pid_path("m1").unlink()


def test_free_ports_are_different_and_free() -> None:
    ports = free_ports(20)
    assert len(set(ports)) == 20


def test_nothing_is_started_when_an_address_is_taken_and_the_error_names_node_and_address(
    config: ClusterConfig,
) -> None:
    server = config.chunk_servers[0]
    host, _, port = server.address.rpartition(":")
    cluster = LocalCluster(config)
    with (
        socket.create_server((host, int(port))),
        pytest.raises(ConfigError, match=f"c1 of .*{server.address}") as caught,
    ):
        cluster.up(wait_s=30)
    assert "\n" not in caught.value.message
    assert cluster.pids() == {}


def test_a_lost_secret_is_not_replaced_while_daemons_run_with_it(
    config: ClusterConfig, unrelated: subprocess.Popen[bytes]
) -> None:
    cluster = LocalCluster(config)
    mark = ProcessIdentity.of(unrelated.pid)
    assert mark is not None
    mark.save(cluster.pid_path("m1"))
    with pytest.raises(ConfigError, match=r"secret file .* is missing but still in use by m1"):
        cluster.up(wait_s=30)
    assert not config.secret_file.exists()
    cluster.pid_path("m1").unlink()
