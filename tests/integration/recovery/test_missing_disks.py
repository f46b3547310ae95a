"""Daemons refuse to start without their disk, and a master that has run on another one gets steps to rejoin."""

import os
import re
import shutil
import subprocess
import sys

import pytest

from dfs.admin.local.machine import inspect_machine
from dfs.testing.cluster import WAIT_S, ClusterUnderTest, wait_until
from tests.support.disks import mountable_disk
from tests.support.frontends.serve import running_serve

pytestmark = [pytest.mark.long, pytest.mark.guarantee("A missing disk is not a first start")]


def run(cluster, *arguments):
    done = cluster.run_cli(*arguments)
    return done.returncode, (done.stdout + done.stderr).decode()


def paste(commands, cluster=None):
    """Run printed commands in a shell."""
    environ = {**os.environ, "DFS_CONFIG": str(cluster.config.source) if cluster else ""}
    script = f'dfs() {{ {sys.executable} -P -m dfs "$@"; }}\n{commands}'
    done = subprocess.run(["sh", "-ec", script], env=environ, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr


def test_a_master_that_has_run_on_another_disk_rejoins_by_the_printed_steps(tmp_path):
    with ClusterUnderTest(tmp_path, chunk_servers=1, settings={"replication": "1"}) as cluster:
        data_dir = cluster.config.master("m3").data_dir
        with cluster.client() as client:
            client.put(b"one", "/one")
            cluster.wait_settled()
            cluster.stop("m3")
            data_dir.rename(tmp_path / "disk")
            cluster.start("m3")
            cluster.wait_settled()
            client.put(b"two", "/two")
        cluster.stop("m3")
        shutil.rmtree(data_dir)
        (tmp_path / "disk").rename(data_dir)
        cluster.start("m3")
        wait_until(lambda: "master_excluded" in cluster.log_of("m3"), WAIT_S, "m3 learns that it was replaced")
        cluster.leader()
        others = {name: pid for name, pid in cluster.local.pids().items() if name != "m3"}

        paste("\n".join(re.findall(r"(?m)^ +((?:dfs|mv) .*)", run(cluster, "admin", "recover")[1])), cluster)

        cluster.wait_settled()
        assert run(cluster, "ls", "/")[1].split() == ["one", "two"]
        assert others.items() <= cluster.local.pids().items(), "the other nodes keep running"
        (kept,) = data_dir.glob("raft.replaced.*")
        assert any((kept / "log").iterdir())


def test_nodes_and_dfs_up_create_nothing_without_their_disk(tmp_path):
    with mountable_disk(tmp_path) as disk:
        cluster = ClusterUnderTest(disk.point, masters=1, chunk_servers=1, settings={"replication": "1"})
        config = shutil.copy(cluster.config.source, tmp_path)
        with cluster:
            pass
        disk.unmount()
        cluster.folder.mkdir()
        shutil.copy(config, cluster.config.source)  # as if it were on another disk
        for command in "master", "chunk", "up":
            code, text = run(cluster, command)
            assert (code, f"{disk.point} is not mounted" in text) == (6, True), text
            assert list(cluster.folder.iterdir()) == [cluster.config.source]
        assert text.count("\n") == 1
        assert {it.missing_mount for it in inspect_machine(cluster.config).directories} == {str(disk.point)}

        paste(text.partition("run: ")[2])
        try:
            assert "new, empty cluster" in run(cluster, "up")[1]
            assert "new, empty cluster" not in run(cluster, "up")[1]
        finally:
            cluster.local.down()
        assert not list(disk.point.rglob("new-disk"))


@pytest.mark.full
def test_serve_says_that_a_cluster_is_new_and_keeps_to_its_disk(tmp_path, monkeypatch):
    def banner():
        with running_serve(disk.point) as serve:
            serve.wait_for("dfs is ready")
            serve.stop()
            return serve.log

    def refusal():
        with running_serve(disk.point) as serve:
            assert serve.process.wait(WAIT_S) == 6
            assert not list(disk.point.iterdir())
            (line,) = serve.log.splitlines()
            return line

    with mountable_disk(tmp_path) as disk:
        monkeypatch.setenv("DFS_NO_CREATE", "1")
        assert "holds no cluster" in refusal()
        monkeypatch.delenv("DFS_NO_CREATE")
        assert "new, empty cluster" in banner()
        disk.unmount()
        assert f"{disk.point} is not mounted" in refusal()
        disk.mount()
        monkeypatch.setenv("DFS_NO_CREATE", "1")
        assert "new, empty cluster" not in banner()
