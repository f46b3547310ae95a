"""`dfs admin recover`, `restore` and `import` on a cluster of real processes, following docs/admin/recovery.md."""

import json
import os
import pty
import shlex
import shutil
import subprocess
import sys
from collections import Counter
from random import Random

import pytest

from dfs.errors import DfsError
from dfs.testing.cluster import ClusterUnderTest, wait_until
from tests.support.erasure.cluster import CHUNK_SIZE, CodedCluster

pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]


def dfs(cluster, *arguments, code=0):
    done = cluster.run_cli(*map(str, arguments))
    text = (done.stdout + done.stderr).decode()
    assert done.returncode == code, text
    return text


def recover(cluster, *arguments):
    return json.loads(cluster.run_cli("admin", "recover", "--json", *map(str, arguments)).stdout)


def follow(cluster, plan, home):
    """Run the printed commands, and return what they printed."""
    lines = [command["line"] for step in plan["steps"] for command in step["commands"]]
    return "".join(dfs(cluster, *shlex.split(line.replace("~/", f"{home}/"))[1:]) for line in lines)


def answer_on_a_terminal(cluster, answer, *arguments):
    ours, theirs = pty.openpty()
    try:
        os.write(ours, answer)
        command = [sys.executable, "-P", "-m", "dfs", "--config", cluster.config.source, *arguments]
        return subprocess.run(command, stdin=theirs, stderr=theirs, stdout=subprocess.DEVNULL, check=False).returncode
    finally:
        os.close(ours)
        os.close(theirs)


def names(cluster):
    return dfs(cluster, "ls", "/").split()


def tree(directory):
    return {path: path.stat().st_mtime_ns for path in directory.rglob("*")}


@pytest.fixture
def cluster(tmp_path):
    with ClusterUnderTest(tmp_path, chunk_servers=1, settings={"replication": "1"}) as cluster:
        yield cluster


@pytest.mark.full
@pytest.mark.guarantee("A newer copy stays restorable")
def test_a_restore_of_the_older_copy_is_refused_then_questioned_then_undone(cluster, tmp_path):
    m1, m2, m3 = cluster.config.masters
    dfs(cluster, "touch", "/old")
    dfs(cluster, "admin", "backup")
    dfs(cluster, "touch", "/new")
    wait_until(lambda: [it["state"] for it in recover(cluster)["copies"]].count("newest") == 3, 60, "all have /new")
    assert recover(cluster)["action"] == "none"
    for master in (m1, m2, m3):
        cluster.kill(master.name)
    for master in (m1, m2):
        shutil.rmtree(master.data_dir)
    cluster.start("m3")  # alone, so it cannot apply its log
    wait_until(lambda: recover(cluster)["copies"][0]["kind"] == "running", 60, "m3 answers")
    plan = recover(cluster)
    assert (plan["use"], plan["copies"][0]["file_count"]) == ("m3", 2)
    backup = next(it["name"] for it in plan["copies"] if it["kind"] == "backup")
    refusal = dfs(cluster, "admin", "restore", "--name", "m1", "--backup", backup, code=1)
    assert "a master is running whose state may be newer" in refusal

    cluster.kill("m3")
    before = tree(m3.data_dir)
    assert recover(cluster)["use"] == "m3"
    assert answer_on_a_terminal(cluster, b"n\n", "admin", "restore", "--replace") == 1
    assert (tree(m3.data_dir), m1.data_dir.exists()) == (before, False)
    for _ in range(2):
        assert "is newer than backup" in dfs(cluster, "admin", "restore", "--replace")
    cluster.up()
    wait_until(lambda: "raft.replaced.1" in cluster.run_cli("status").stdout.decode(), 60, "status names the copy")
    dfs(cluster, "admin", "backup")  # later than every other copy, but it has nothing new
    assert names(cluster) == ["old"]

    assert "warning" not in follow(cluster, recover(cluster), tmp_path)
    assert names(cluster) == ["new", "old"]
    plan = recover(cluster)
    assert (plan["action"], plan["out_of_reach"]) == ("none", [])


@pytest.mark.guarantee("No identifier is issued twice")
def test_an_older_survivor_loses_to_the_backup_and_old_conditions_fail(cluster, tmp_path):
    dfs(cluster, "touch", "/old")
    dfs(cluster, "admin", "export", tmp_path / "older")
    dfs(cluster, "touch", "/new")
    dfs(cluster, "admin", "backup")
    with cluster.client() as client:
        lost = client.put(b"lost", "/lost")
        assert "every file would be readable" in dfs(cluster, "admin", "import", "--verify", tmp_path / "older")
        for master in cluster.config.masters:
            cluster.kill(master.name)
            shutil.rmtree(master.data_dir)
        assert "warning: backup" in dfs(cluster, "admin", "import", tmp_path / "older")
        plan = recover(cluster, tmp_path / "older")
        assert {it["kind"]: it["state"] for it in plan["copies"]} == {
            "backup": "newest",
            "export": "older",
            "directory": "older",
        }
        follow(cluster, plan, tmp_path)
        assert names(cluster) == ["new", "old"]
        client.put(b"another file", "/lost")
        with pytest.raises(DfsError, match="version"):
            client.put(b"x", "/lost", overwrite=True, version=lost.version)


@pytest.mark.full
def test_an_export_from_before_erasure_coding_loses_to_the_backup_with_the_parity(tmp_path):
    """Both copies have the same files, but only the backup can decode the chunk of a lost server."""
    content, export = Random(1).randbytes(4 * CHUNK_SIZE), tmp_path / "older"
    with CodedCluster(tmp_path, masters=1) as cluster:
        cluster.admin.put(content, "/cold/file", parents=True)
        with cluster.breakpoints.holding("during EncodeParity"):
            cluster.set_policy("/cold")
            dfs(cluster, "admin", "export", export)
        (group,) = cluster.wait_converted("/cold")
        cluster.destroy("m1", group.servers[0][0])
        assert "warning: backup" in dfs(cluster, "admin", "import", export)
        cluster.up()

        def is_replicated():
            counts = Counter(handle for handle, _ in cluster.stored())
            return all(counts[handle] >= 3 for handle in group.members[1:4])

        wait_until(is_replicated, 120, "the imported state has repaired the surviving chunks")
        wait_until(lambda: b"may recover the missing" in cluster.run_cli("status").stdout, 120, "status advises it")
        *steps, _fsck = recover(cluster, export)["steps"]  # fsck fails until the lost chunk is rebuilt
        dfs(cluster, "admin", "accept-rollback")
        assert "may recover them from the strays" in dfs(cluster, "admin", "recover")
        follow(cluster, {"steps": steps}, tmp_path)
        wait_until(lambda: group.members[0] in dict(cluster.stored()), 120, "the lost chunk is rebuilt")
        assert cluster.run("cat", "/cold/file") == content
