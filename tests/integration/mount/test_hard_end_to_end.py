"""Real programs on real mounts while the whole cluster is stopped."""

import os
import subprocess
import sys

import pytest

from dfs.client.rpc.masters import UNREACHABLE_GRACE_S
from dfs.mount.device import mounts
from dfs.testing.cluster import wait_until
from tests.support.mount.fuse_mounts import servers, why_not_mountable
from tests.support.mount.hard_mounts import WRITE, logged, running_site, start

pytestmark = [
    pytest.mark.long,
    pytest.mark.guarantee("A hard mount waits"),
    pytest.mark.skipif(bool(why_not_mountable()), reason="needs FUSE"),
]
APPEND = "[ -e results ] || echo header >results; echo row >>results"
MAP = "import mmap; f = open('mapped'); m = mmap.mmap(f.fileno(), 0, prot=1); print(flush=True); input(); print(m[-1])"


@pytest.fixture
def site(tmp_path, monkeypatch):
    with running_site(tmp_path, monkeypatch) as running:
        yield running


def unmount(point):
    subprocess.run(["fusermount3", "-u", point] if os.geteuid() else ["umount", point], check=True, timeout=60)


def test_the_cluster_sets_the_default_also_for_a_key(site):
    site.dfs("key", "create", "app", "--path", "/", "--rights", "read,list", "-o", key := site.base / "app.key")
    assert logged(site.mount("key", f"key_file={key}"), "hard=True")
    assert logged(site.mount("soft", "timeout=1m"), "hard=False")


def test_programs_wait_until_the_cluster_returns(site):
    point = site.mount("hard", "hard,timeout=1s")
    with site.cluster.client() as client:
        client.put(b"old\n", "/results")
        client.put(b"x" * 300_000, "/mapped")
    site.dfs("mount", "--restart", point)
    with start(point, sys.executable, "-c", MAP) as mapping:
        mapping.stdout.readline()
        site.stop()
        print(file=mapping.stdin, flush=True)
        with start(point, "sh", "-c", APPEND) as job:
            wait_until(lambda: logged(point, "mount_waiting"), 60, "the timeout has passed")
            site.cluster.up()
            assert (job.wait(60), mapping.communicate(timeout=60)[0]) == (0, "120\n")
    with site.cluster.client() as client:
        assert client.read_file("/results")[1] == b"old\nrow\n"


def test_a_waiting_process_can_be_killed_and_the_mount_ends(site):
    point = site.mount("hard", "hard,timeout=1s")
    with start(point, sys.executable, "-c", WRITE) as writer:
        writer.stdout.readline()
        site.stop()
        print(file=writer.stdin, flush=True)
        wait_until(lambda: logged(point, "mount_waiting"), 60, "close waits")
        refusal = site.cluster.run_cli("umount", str(point))
        assert (refusal.returncode, b"--force" in refusal.stderr, writer.poll()) == (1, True, None)
        assert b"already mounted" in site.cluster.run_cli("mount", str(point)).stderr
        writer.terminate()
        writer.wait(60)
    unmount(point)
    wait_until(lambda: logged(point, "mount_changes_saved"), 60, "the data is saved")
    site.cluster.up()
    wait_until(lambda: logged(point, "unmounted"), 90, "the data is sent")
    with site.cluster.client() as client:
        assert client.read_file("/unsent")[1] == b"data"


@pytest.mark.full
def test_a_shutdown_ends_the_wait(site):
    point = site.mount("hard", "hard,timeout=1s")
    site.stop()
    with start(point, "ls") as waiter:
        wait_until(lambda: logged(point, "mount_waiting"), 60, "the call waits")
        subprocess.run(["kill", str(servers(point)[0])], check=True)
        assert waiter.wait(60) != 0
    assert point not in [found.mount_point for found in mounts()]


@pytest.mark.full
def test_a_soft_mount_uses_its_whole_timeout_while_connections_are_refused(site):
    point, unused = site.mount("soft", "timeout=10m"), site.mount("unused", "timeout=10m")
    site.stop()
    unmount(unused)
    with start(point, "sh", "-c", APPEND) as job:
        with pytest.raises(subprocess.TimeoutExpired):
            job.wait(2 * UNREACHABLE_GRACE_S)
        site.cluster.up()
        assert job.wait(60) == 0
