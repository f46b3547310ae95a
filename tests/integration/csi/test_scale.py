"""The driver with a large volume, and with many volumes on one node."""

import os
import re
import shutil
import subprocess
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from dfs.client.calls.trees import DRAFT_PREFIX
from dfs.testing.cluster import ClusterUnderTest, wait_until
from tests.support.csi.client import MIB, code_of, pairs
from tests.support.csi.driver import ROOT, WAIT_S, running_driver
from tests.support.mount.fuse_mounts import why_not_mountable

REASON = "bind mounts need root" if os.geteuid() else why_not_mountable()
pytestmark = [pytest.mark.full, pytest.mark.skipif(bool(REASON), reason=REASON)]

FILES, FILES_PER_DIRECTORY = 100_000, 1000
CAPACITY = 2048 * MIB  # which also sets the limit of files
IDLE_VOLUMES, IDLE_SIZE_MAX = 100, 25 * MIB
POPULATE = """
mkdir 0 && cd 0 && for n in $(seq 995); do echo "$n" >"$n"; done
head -c 3M /dev/urandom >large && truncate -s 1M sparse && ln 1 link && ln -s /etc/passwd symlink && mkfifo fifo
chown 7:8 2 && chmod 600 3 && touch -d @981173106.123456789 4 && setfattr -n user.colour -v blue 5
setfacl -m u:9:r 6 && setfacl -d -m g:10:rx . && chmod g+s .. && setfattr -n user.root -v yes ..
"""


@pytest.fixture
def cluster(tmp_path):
    with ClusterUnderTest(tmp_path, masters=1, chunk_servers=1, settings={"replication": "1"}) as running:
        running.wait_settled()
        yield running


@pytest.mark.timeout(3600)  # rsync makes a million requests
@pytest.mark.skipif(not all(map(shutil.which, ("rsync", "setfacl", "setfattr"))), reason="needs rsync, acl and attr")
def test_a_restore_of_100000_files_equals_its_snapshot_although_the_controller_is_killed(cluster):
    with running_driver(cluster.access, "controller", "node", "mounts") as driver, cluster.client() as client:
        csi, data = driver.provisioner, f"{ROOT}/old/data"
        csi.create("old", CAPACITY)
        driver.stage("old")
        subprocess.run(["sh", "-ec", f"cd {driver.publish('old', 'live')}; {POPULATE}"], check=True)
        for number in range(1, FILES // FILES_PER_DIRECTORY):
            client.copy(f"{data}/0", f"{data}/{number}", recursive=True, preserve=True)
        client.link(f"{data}/0/7", f"{data}/99/distant link")
        assert client.stat(data).file_count > FILES
        snapshot = csi.snapshot("old", "monday")
        client.put(b"later", f"{data}/0/later")

        def has_draft(file_count=0):
            entries = client.list(f"{ROOT}/new") if client.exists(f"{ROOT}/new") else ()
            return any(DRAFT_PREFIX in it.path and it.file_count >= file_count for it in entries)

        with ThreadPoolExecutor() as pool:
            first = pool.submit(code_of, csi.create, "new", CAPACITY, snapshot=snapshot.snapshot_id)
            wait_until(lambda: has_draft(FILES // 2), WAIT_S, "half of the files are copied")
            driver.stop("controller")
        assert (first.result(), client.exists(f"{ROOT}/new/data")) == ("UNAVAILABLE", False)
        driver.start("controller")
        csi.create("new", CAPACITY, snapshot=snapshot.snapshot_id)
        assert not has_draft()

        driver.stage("new")
        secrets, path = pairs({"key": driver.key_file.read_text()}), f"{ROOT}/old/.snapshot/monday/data"
        driver.stage("snapshot", secrets=secrets, volume_context=pairs({"path": path}))
        restored = driver.publish("new", "restored")
        original = driver.publish("snapshot", "original", volume_context=pairs({"path": path}))

        def differences(source, target):
            command = ["rsync", "-naHAX", "--delete", "--itemize-changes", "--modify-window=-1", f"{source}/", target]
            return subprocess.run(command, capture_output=True, text=True, check=True).stdout

        assert differences(original, restored) == ""
        assert "later" in differences(driver.base / "live/0", restored / "0")
        subprocess.run(["cmp", original / "99/large", restored / "99/large"], check=True)


def test_100_idle_volumes_take_less_than_25_mib_each_and_survive_a_restart(cluster):
    with running_driver(cluster.access, "controller", "node", "mounts") as driver:
        names = [f"v{number}" for number in range(IDLE_VOLUMES)]
        for name in names:
            driver.provisioner.create(name)
            driver.stage(name)
            driver.publish(name, name)
        each_pod = f'for pod in "$@"; do (cd {driver.base}/$pod && %s); done'
        subprocess.run(["sh", "-ec", each_pod % "echo $pod >file", "sh", *names], check=True)
        groups = f"{driver.pid('node')},{driver.pid('mounts')}"
        pids = subprocess.run(["pgrep", "--pgroup", groups], capture_output=True, text=True, check=True).stdout.split()
        rollups = (Path(f"/proc/{pid}/smaps_rollup").read_text() for pid in pids)
        size = sum(1024 * int(re.search(r"^Pss: +(\d+)", text, re.MULTILINE)[1]) for text in rollups) / IDLE_VOLUMES
        print(f"{len(pids)} processes take {size / MIB:.1f} MiB per volume")  # noqa: T201 - for docs/reference/performance.md
        assert size < IDLE_SIZE_MAX
        driver.stop("mounts")
        driver.start("mounts")
        found = subprocess.run(["sh", "-ec", each_pod % "cat file", "sh", *names], capture_output=True, check=True)
        assert found.stdout.decode().split() == names
