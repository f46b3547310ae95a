"""The mount avoids common problems of distributed FUSE file systems.

The others have their tests where they belong: programs that hang, old contents, lost lines and dead servers in
test_end_to_end.py; corrupt files in test_programs.py; slow small files in test_requests.py.
"""

import os
import subprocess
import sys
from collections.abc import Iterator

import pytest

from dfs.config import DEFAULT_CONFIG
from tests.support.memory_use import peak_size
from tests.support.mount.fuse_mounts import TIMEOUT_S, MountPair, mounted_pair

pytestmark = pytest.mark.long

CALL_TIMEOUT_S = 6  # of the mount whose chunk servers are stopped
MEMORY_MIB = 2  # the dirty data limit of one mount


@pytest.fixture(scope="module")
def pair(tmp_path_factory: pytest.TempPathFactory) -> Iterator[MountPair]:
    with mounted_pair(tmp_path_factory.mktemp("pains").resolve()) as found:
        yield found


@pytest.mark.full
def test_stopping_the_cluster_reports_its_mounts(pair: MountPair) -> None:
    config = pair.first.parent / "its own" / "cluster.ini"
    config.parent.mkdir()
    text = DEFAULT_CONFIG.read_text("utf-8")
    config.write_text(text.replace("name = dfs", f"name = {pair.cluster.access().cluster}"), "utf-8")
    said = pair.dfs("--config", str(config), "down").splitlines()
    for folder in (pair.first, pair.second):  # other tests may have mounted clusters of this name
        assert f"still mounted: {folder} (if it belongs to this cluster: dfs umount {folder})" in said
    config.write_text(text.replace("name = dfs", "name = another"), "utf-8")
    assert "mounted" not in pair.dfs("--config", str(config), "down")


@pytest.mark.full
def test_remote_namespace_changes_become_visible(pair: MountPair) -> None:
    script = """
        first=$PWD; second=$0; mkdir names; seq 20 | sed s,^,names/, | xargs touch
        cd $second; until [ "$(ls names 2>&1 | wc -l)" = 20 ]; do sleep 0.1; done
        for i in $(seq 20); do mv names/$i names/moved$i; done
        cd $first; until [ -e names/moved20 -a ! -e names/20 ]; do sleep 0.1; done; ls names | wc -l; rm -r names
        cd $second; until [ ! -e names ]; do sleep 0.1; done
    """
    assert pair.run("bash", "-euc", script, str(pair.second)) == "20\n"


def test_no_commit_is_acknowledged_without_chunk_servers(pair: MountPair) -> None:
    place = pair.first.parent / "impatient"
    pair.mount(place, CALL_TIMEOUT_S)
    program = """
import os, sys
fd = os.open("f", os.O_RDWR | os.O_CREAT)
os.write(fd, b"first")
os.fsync(fd)
print("stored", flush=True)
sys.stdin.readline()
os.pwrite(fd, b"later", 5)
for end in os.fsync, os.fsync, os.close:
    try:
        end(fd)
        print("ok")
    except OSError as error:
        print("failed", flush=True)
sys.stdin.readline()
fd = os.open("f", os.O_RDWR)
os.pwrite(fd, b"later", 5)
os.close(fd)
"""
    writer = subprocess.Popen(
        [sys.executable, "-c", program], cwd=place, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    )
    assert writer.stdin is not None
    assert writer.stdout is not None
    assert writer.stdout.readline() == "stored\n"
    for server in pair.cluster.chunk_servers:
        server.stop()
    try:
        writer.stdin.write("\n")
        writer.stdin.flush()
        assert [writer.stdout.readline() for _ in range(3)] == ["failed\n"] * 3
    finally:
        for server in pair.cluster.chunk_servers:
            server.start()
    assert writer.communicate("\n", timeout=TIMEOUT_S) == ("", None)
    assert writer.returncode == 0
    assert pair.shell("cat f; rm f") == "firstlater"
    pair.dfs("umount", str(place))


@pytest.mark.full
def test_dirty_data_stays_within_the_memory_limit(pair: MountPair) -> None:
    place = pair.first.parent / "small"
    place.mkdir()
    pair.dfs("mount", "-o", f"log={place}.log,memory={MEMORY_MIB}MiB", str(place))
    pid = place.with_suffix(".log").read_text(encoding="utf-8").rpartition("pid=")[2].split()[0]
    program = """
import sys
files = [open(f"large{number}", "wb", 0) for number in range(int(sys.argv[1]))]
for file in files:
    file.write(bytes(200_000))
"""
    pair.run(sys.executable, "-c", program, "10", cwd=place)
    before = peak_size(pid)
    pair.run(sys.executable, "-c", program, "120", cwd=place)
    assert peak_size(pid) - before < 12_000_000, "half of what was written"
    pair.dfs("umount", str(place))


@pytest.mark.full
def test_df_and_stat_report_space_and_owners(pair: MountPair) -> None:
    pair.shell("mkdir limited")
    with pair.cluster.client() as client:
        client.quotas.set("/limited", stored_size=3 << 20)
    free = "stat -f -c %f limited;"
    said = pair.shell(f"{free} head -c 409600 /dev/zero > limited/f; {free} rm limited/f; {free}")
    assert said.split() == ["256", "156", "256"]
    owner = "7:8" if not os.geteuid() else f"{os.getuid()}:{os.getgid()}"
    pair.shell(f"touch ../own; chown {owner} ../own; cp -a ../own limited/")
    assert pair.shell("stat -c %u:%g limited/own; rm -r limited") == f"{owner}\n"
