"""The mount avoids common problems of distributed FUSE file systems.

The others have their tests where they belong: programs that hang, old contents, lost lines and dead servers in
test_end_to_end.py; corrupt files in test_programs.py; slow small files in test_requests.py.
"""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Iterator

import pytest

from dfs.config import DEFAULT_CONFIG
from tests.support.memory_use import peak_size
from tests.support.mount.fuse_mounts import TIMEOUT_S, Folders, mounted_folders

CALL_TIMEOUT_S = 3  # of the mount whose chunk servers are stopped
MEMORY_MIB = 2  # the dirty data limit of one mount


@pytest.fixture(scope="module")
def folders(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Folders]:
    with mounted_folders(tmp_path_factory.mktemp("pains").resolve()) as found:
        yield found


def test_stopping_the_cluster_reports_its_mounts(folders: Folders) -> None:
    config = folders.first.parent / "its own" / "cluster.ini"
    config.parent.mkdir()
    text = DEFAULT_CONFIG.read_text("utf-8")
    config.write_text(text.replace("name = dfs", f"name = {folders.cluster.access().cluster}"), "utf-8")
    said = folders.dfs("--config", str(config), "down").splitlines()
    for folder in (folders.first, folders.second):  # other tests may have mounted clusters of this name
        assert f"still mounted: {folder} (to unmount: dfs umount {folder})" in said
    config.write_text(text.replace("name = dfs", "name = another"), "utf-8")
    assert "mounted" not in folders.dfs("--config", str(config), "down")


def test_remote_namespace_changes_become_visible(folders: Folders) -> None:
    script = """
        first=$PWD; second=$0; mkdir names; seq 20 | sed s,^,names/, | xargs touch
        cd $second; until [ "$(ls names 2>&1 | wc -l)" = 20 ]; do sleep 0.1; done
        for i in $(seq 20); do mv names/$i names/moved$i; done
        cd $first; until [ -e names/moved20 -a ! -e names/20 ]; do sleep 0.1; done; ls names | wc -l; rm -r names
        cd $second; until [ ! -e names ]; do sleep 0.1; done
    """
    assert folders.run("bash", "-euc", script, str(folders.second)) == "20\n"


def test_no_commit_is_acknowledged_without_chunk_servers(folders: Folders) -> None:
    place = folders.first.parent / "impatient"
    folders.mount(place, CALL_TIMEOUT_S)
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
    for server in folders.cluster.chunk_servers:
        server.stop()
    try:
        writer.stdin.write("\n")
        writer.stdin.flush()
        assert [writer.stdout.readline() for _ in range(3)] == ["failed\n"] * 3
    finally:
        for server in folders.cluster.chunk_servers:
            server.start()
    assert writer.communicate("\n", timeout=TIMEOUT_S) == ("", None)
    assert writer.returncode == 0
    assert folders.shell("cat f; rm f") == "firstlater"
    folders.dfs("umount", str(place))


def test_dirty_data_stays_within_the_memory_limit(folders: Folders) -> None:
    place = folders.first.parent / "small"
    place.mkdir()
    folders.dfs("mount", "-o", f"log={place}.log,memory={MEMORY_MIB}MiB", str(place))
    pid = place.with_suffix(".log").read_text(encoding="utf-8").rpartition("pid=")[2].split()[0]
    program = """
import sys
files = [open(f"large{number}", "wb", 0) for number in range(int(sys.argv[1]))]
for file in files:
    file.write(bytes(200_000))
"""
    folders.run(sys.executable, "-c", program, "10", folder=place)
    before = peak_size(pid)
    folders.run(sys.executable, "-c", program, "120", folder=place)
    assert peak_size(pid) - before < 12_000_000, "half of what was written"
    folders.dfs("umount", str(place))


def test_df_and_stat_report_space_and_owners(folders: Folders) -> None:
    folders.shell("mkdir limited")
    with folders.cluster.client() as client:
        client.quotas.set("/limited", stored_size=3 << 20)
    free = "stat -f -c %f limited;"
    said = folders.shell(f"{free} head -c 409600 /dev/zero > limited/f; {free} rm limited/f; {free}")
    assert said.split() == ["256", "156", "256"]
    owner = "7:8" if not os.geteuid() else f"{os.getuid()}:{os.getgid()}"
    folders.shell(f"touch ../own; chown {owner} ../own; cp -a ../own limited/")
    assert folders.shell("stat -c %u:%g limited/own; rm -r limited") == f"{owner}\n"
