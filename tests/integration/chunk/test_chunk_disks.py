"""Full, unmounted, wiped and copied disks cause no data loss. Uses real processes and a tmpfs."""

import contextlib
import io
import os
import re
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from dfs.chunk.storage.identity import IDENTITY_FILE, MOVED_FILE
from dfs.chunk.storage.layout import data_length, decode_footer
from dfs.client import DfsClient
from dfs.errors import DfsError
from dfs.net.parts import DiskReport, ServerStatus
from dfs.rules.checksum import first_bad_block
from dfs.rules.ids import ChunkHandle
from dfs.testing.cluster import ClusterUnderTest, copy_living, wait_until
from dfs.testing.replicas import flip

pytestmark = [pytest.mark.long, pytest.mark.timeout(240)]
MIB = 1 << 20
DISK_SIZE = 64 * MIB
WAIT_S = 60.0


def run(*command: str) -> str:
    """Run a system command. Return "" on success, or its error message."""
    try:
        done = subprocess.run(command, capture_output=True, text=True, timeout=30, check=False)
    except OSError as error:
        return str(error)
    return "" if done.returncode == 0 else done.stderr.strip() or f"{command[0]} failed"


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[ClusterUnderTest]:
    """A new cluster of one master and three chunk servers, in which the disk of c1 is a small tmpfs."""
    made = ClusterUnderTest(
        tmp_path,
        masters=1,
        chunk_servers=3,
        chunk_size=4 * MIB,
        settings={"disk_reserve": "1 MiB", "scrub_period": "1 s", "scrub_rate": "512 MiB"},
    )
    disk = disk_of(made, "c1")
    disk.mkdir(parents=True)
    if error_text := run("mount", "-t", "tmpfs", "-o", f"size={DISK_SIZE}", "tmpfs", str(disk)):
        made.close()
        pytest.skip(f"a tmpfs cannot be mounted here: {error_text}")
    try:
        with made:
            yield made
    finally:
        run("umount", "-l", str(disk))


def disk_of(cluster: ClusterUnderTest, name: str) -> Path:
    (directory,) = cluster.config.chunk_server(name).data_dirs
    return directory


def servers_named(client: DfsClient, name: str) -> list[ServerStatus]:
    return [server for server in client.cluster_status().servers if server.info.name == name]


def report_of(client: DfsClient, name: str) -> DiskReport:
    (server,) = [server for server in servers_named(client, name) if server.state != "dead"]
    (disk,) = server.disks
    return disk


def check_intact(path: Path) -> None:
    """Assert that every block of a replica file matches its checksum."""
    data = path.read_bytes()
    length = data_length(len(data))
    tail = decode_footer(data[length:], length, ChunkHandle(bytes.fromhex(path.name)))
    assert first_bad_block(data[:length], tail.checksums) is None


@pytest.mark.full
@pytest.mark.guarantee("Disk failures are isolated")
def test_full_disk_fails_no_put_and_leaves_no_partial_chunk(cluster: ClusterUnderTest) -> None:
    disk = disk_of(cluster, "c1")
    ballast = disk / "ballast"
    assert disk.is_mount(), "this test must fill only the tmpfs"

    def fill(_size: int) -> None:
        """Fill the disk while chunks are being written to it."""
        with contextlib.suppress(OSError), ballast.open("ab", buffering=0) as file:
            while file.write(bytes(MIB)):
                pass

    files = {f"/full-{number}": os.urandom(24 * MIB) for number in range(3)}
    with cluster.client() as client:
        for path, data in files.items():
            client.put(io.BytesIO(data), path, progress=fill)
        for path, data in files.items():
            assert b"".join(client.read(path)) == data
        assert "disk_full" in cluster.log_of("c1"), "a write hit the full disk"
        wait_until(lambda: not list((disk / "tmp").iterdir()), WAIT_S, "partial files are removed")
        fill(0)
        wait_until(lambda: report_of(client, "c1").state == "full", WAIT_S, "the leader sees the full disk")
        assert report_of(client, "c2").state == "ok"
        status = cluster.run_cli("status")
        assert status.returncode == 1
        assert f"disk {disk} of chunk server c1 is full" in status.stdout.decode()
        for replica in cluster.replicas("c1"):
            check_intact(replica.path)
        ballast.unlink()
        wait_until(lambda: report_of(client, "c1").state == "ok", WAIT_S, "the disk is usable again")


@pytest.mark.guarantee("Corruption is found without reads")
def test_scrubber_finds_and_reports_corruption(cluster: ClusterUnderTest) -> None:
    data = os.urandom(12 * MIB)
    with cluster.client() as client:
        before = {replica.path for replica in cluster.replicas("c2")}
        client.put(io.BytesIO(data), "/scrubbed")
        flipped, cut_off, removed = sorted({replica.path for replica in cluster.replicas("c2")} - before)
        flip(flipped, 3 * MIB)
        os.truncate(cut_off, 1000)
        removed.unlink()
        wait_until(
            lambda: all(f"/quarantine/{path.name}.0" in cluster.log_of("c2") for path in (flipped, cut_off)),
            WAIT_S,
            "both damaged replicas are quarantined",
        )
        wait_until(
            lambda: f"replica_vanished path={removed}" in cluster.log_of("c2"), WAIT_S, "the removed file is detected"
        )
        assert b"".join(client.read("/scrubbed")) == data


@pytest.mark.full
@pytest.mark.guarantee("A copied data directory never replaces its original")
def test_copied_data_directory_is_refused_and_the_original_keeps_running(cluster: ClusterUnderTest) -> None:
    data = os.urandom(8 * MIB)
    with cluster.client() as client:
        client.put(io.BytesIO(data), "/copied")
        cluster.kill("c3")
        own, copied = disk_of(cluster, "c3"), disk_of(cluster, "c2")
        kept = own.with_name("kept")
        own.rename(kept)
        copy_living(copied, own)
        (own / MOVED_FILE).touch()  # the operator wrongly declares that the original is gone
        cluster.start("c3")
        wait_until(lambda: "registration_refused" in cluster.log_of("c3"), WAIT_S, "the copy is refused")
        (line,) = [line for line in cluster.log_of("c3").splitlines() if "registration_refused" in line][:1]
        for words in ("a data directory was copied", cluster.config.chunk_server("c2").address, "Stop one of them"):
            assert words in line
        (original,) = servers_named(client, "c2")
        assert original.state != "dead"
        assert b"".join(client.read("/copied")) == data
        wait_until(lambda: cluster.run_cli("status").returncode == 1, WAIT_S, "the status says that c3 is missing")
        cluster.kill("c3")
        shutil.rmtree(own)
        kept.rename(own)
        cluster.start("c3")
        cluster.wait_healthy(WAIT_S)
        assert b"".join(client.read("/copied")) == data


@pytest.mark.full
@pytest.mark.guarantee("A copied data directory never replaces its original")
@pytest.mark.parametrize("are_others_gone", [False, True])
def test_stale_disk_copy_cannot_seal_a_tail(cluster: ClusterUnderTest, are_others_gone: bool) -> None:
    """After a power failure, the first server to return runs on an older copy of its disk."""
    kept = disk_of(cluster, "c2").with_name("kept")
    with cluster.client() as client:
        appender = client.appender("/log")
        appender.append(b"before").result(WAIT_S)
        copy_living(disk_of(cluster, "c2"), kept)
        appender.append(b", after").result(WAIT_S)
        for name in ("c1", "c2", "c3"):
            cluster.kill(name)
        with contextlib.suppress(DfsError):
            appender.close()
    shutil.rmtree(disk_of(cluster, "c2"))
    (kept / MOVED_FILE).touch()
    kept.rename(disk_of(cluster, "c2"))

    def is_refused() -> bool:
        asked = cluster.run_cli("admin", "seal", "/log")
        assert asked.returncode, asked.stdout
        return b"the disk of c2 was copied and may lack the last records" in asked.stderr

    for _ in range(2):  # the disk is still recognized as a copy after a restart
        cluster.start("c2")
        wait_until(is_refused, WAIT_S, "the seal is refused because of the copy")
        cluster.kill("c2")
    if are_others_gone:
        cluster.start("c2")
        wait_until(is_refused, WAIT_S, "the seal is refused because of the copy")
        reported = cluster.run_cli("admin", "seal", "/log", "--discard", "--force")
        assert (reported.returncode, reported.stderr) == (0, b"")
    else:
        cluster.up()
    with cluster.client() as client:
        assert b"".join(client.read("/log")) == (b"before" if are_others_gone else b"before, after")


@pytest.mark.full
def test_unmounted_disk_fails_and_a_wiped_server_rejoins_empty(cluster: ClusterUnderTest) -> None:
    data = os.urandom(8 * MIB)
    disk = disk_of(cluster, "c1")
    with cluster.client() as client:
        client.put(io.BytesIO(data), "/before")
        assert cluster.replicas("c1")
        (before,) = servers_named(client, "c1")
        assert run("umount", "-l", str(disk)) == ""
        wait_until(lambda: report_of(client, "c1").state == "failed", WAIT_S, "the leader sees the failed disk")
        assert "vanished" in report_of(client, "c1").reason
        assert list(disk.iterdir()) == [], "nothing may be written to the bare mount point"
        assert b"".join(client.read("/before")) == data
        client.put(io.BytesIO(data), "/meanwhile")
        cluster.kill("c1")
        cluster.start("c1")
        wait_until(lambda: "c1" in cluster.local.died(), WAIT_S, "the server refuses to start")
        assert cluster.local.reasons()["c1"].startswith(f"{disk} is not mounted")
        (disk / "new-disk").touch()
        cluster.start("c1")

        def is_back() -> bool:
            found = {server.info.server_id: server for server in servers_named(client, "c1")}
            old = found.pop(before.info.server_id, None)
            has_reported = [server.state != "dead" for server in found.values() if server.disks] == [True]
            return has_reported and (old is None or old.state == "dead")

        wait_until(is_back, WAIT_S, "the server has a new ID and the old ID is dead")
        assert cluster.log_of("c1").count("new_chunk_server") == 2
        assert (disk / IDENTITY_FILE).exists()
        client.put(io.BytesIO(data), "/after")
        for path in ("/before", "/meanwhile", "/after"):
            assert b"".join(client.read(path)) == data
        assert cluster.replicas("c1"), "the server accepts new chunks"


@pytest.mark.full
def test_disk_is_drained_to_a_smaller_disk_and_to_another_server_despite_a_crash(tmp_path: Path) -> None:
    settings = {"disk_reserve": "1 MiB", "garbage_grace": "0 s", "replication": "1"}
    cluster = ClusterUnderTest(tmp_path, masters=1, chunk_servers=2, chunk_size=MIB, settings=settings)
    old, small, data = disk_of(cluster, "c1"), tmp_path / "small", os.urandom(32 * MIB)

    def restart_with(*directories: Path) -> None:
        line = f"data_dirs = {', '.join(map(str, directories))}"
        cluster.config.source.write_text(re.sub("data_dirs = .*", line, cluster.config.source.read_text(), count=1))
        cluster.restart("c1")
        cluster.wait_settled()

    small.mkdir()
    if error_text := run("mount", "-t", "tmpfs", "-o", f"size={8 * MIB}", "tmpfs", str(small)):
        cluster.close()
        pytest.skip(f"a tmpfs cannot be mounted here: {error_text}")
    try:
        with cluster, cluster.client() as client:
            client.put(io.BytesIO(data), "/file")
            restart_with(old, small)
            plan = client.servers.drain_disk("c1", str(old))
            assert plan.disk.left_size > plan.room > 0
            cluster.kill("c1")
            cluster.start("c1")
            cluster.wait_settled()
            wait_until(lambda: servers_named(client, "c1")[0].disks[0].state == "drained", WAIT_S, "the drain")
            restart_with(small)
            assert cluster.run_cli("status").stdout.startswith(b"healthy")
            assert b"".join(client.read("/file")) == data
    finally:
        run("umount", "-l", str(small))
