"""Metadata backup and restore on clusters of real processes, following docs/admin/backup.md."""

import contextlib
import io
import json
import random
import shutil
import threading
from pathlib import Path

import pytest

from dfs.chunk.storage.backups import backup_path, backups_in
from dfs.client import DfsClient
from dfs.errors import DfsError
from dfs.net.messages import BackupFile
from dfs.testing.cluster import ClusterUnderTest, wait_until

pytestmark = [
    pytest.mark.long,
    pytest.mark.guarantee("Every file of the newest backup can be restored"),
    pytest.mark.timeout(300),
]

FAST = {"garbage_grace": "0 s", "heartbeat_interval": "200 ms", "dead_after": "3 s"}


def dfs(cluster: ClusterUnderTest, *arguments: str, code: int = 0) -> str:
    done = cluster.run_cli(*arguments)
    text = (done.stdout + done.stderr).decode()
    assert done.returncode == code, text
    return text


def stop_masters(cluster: ClusterUnderTest) -> None:
    for master in cluster.config.masters:
        cluster.kill(master.name)


def lose_masters(cluster: ClusterUnderTest) -> None:
    stop_masters(cluster)
    for master in cluster.config.masters:
        shutil.rmtree(master.data_dir)


def copies(cluster: ClusterUnderTest) -> dict[str, list[BackupFile]]:
    found = {server.name: backups_in(server.data_dirs[0]) for server in cluster.config.chunk_servers}
    return {name: backups for name, backups in found.items() if backups}


def read(client: DfsClient, path: str) -> bytes:
    return b"".join(client.read(path))


@pytest.mark.full
def test_dfs_up_points_to_the_restore_which_brings_back_the_files(tmp_path: Path) -> None:
    settings = {**FAST, "backup_interval": "1 s", "replication": "1"}
    with ClusterUnderTest(tmp_path, masters=1, chunk_servers=1, settings=settings) as cluster:
        assert "no chunk server has a metadata backup" in dfs(cluster, "admin", "restore", code=3)
        with cluster.client() as client:
            client.make_directory("/only a name")  # no chunk reveals that the masters' state is missing
            wait_until(lambda: client.cluster_status().backup.state == "ok", 60, "the first backup is automatic")
            first = client.cluster_status().backup.newest
            wait_until(lambda: first not in copies(cluster).get("c1", [first]), 60, "the next backup replaces it")

        def is_reported() -> bool:
            done = cluster.run_cli("status")  # exits with 1 while a heartbeat is late
            return done.returncode == 0 and b"metadata backup: taken" in done.stdout

        wait_until(is_reported, 60, "`dfs status` reports the backup of a healthy cluster")
        stop_masters(cluster)
        assert "may hold the newest metadata" in dfs(cluster, "admin", "restore", code=1)
        shutil.rmtree(cluster.config.master("m1").data_dir)
        newest = max(copies(cluster)["c1"], key=lambda backup: backup.taken_ms)
        assert "dfs admin recover" in dfs(cluster, "up", code=1)
        assert "stop its master first" in dfs(cluster, "admin", "restore", code=6)
        dfs(cluster, "down")
        restored = json.loads(dfs(cluster, "admin", "restore", "--json"))
        assert restored["backup"]["taken_ms"] == newest.taken_ms
        cluster.up()
        with cluster.client() as client:
            assert client.exists("/only a name")
            wait_until(lambda: newest not in copies(cluster).get("c1", [newest]), 60, "a new backup replaces it")


def test_every_file_of_the_last_backup_survives_the_loss_of_all_masters_under_load(tmp_path: Path) -> None:
    rng, stop = random.Random(27), threading.Event()
    with (
        ClusterUnderTest(tmp_path, chunk_servers=4, settings=FAST) as cluster,
        cluster.client() as client,
        cluster.client(timeout_s=10) as impatient,
    ):
        # Inline data makes the backup larger than the garbage below, so the leader takes no early backup.
        files = {f"/inline/{number}": rng.randbytes(4000) for number in range(400)}
        files |= {"/deleted": rng.randbytes(300_000), "/replaced": rng.randbytes(300_000)}
        files |= {"/patched": rng.randbytes(1_500_000), "/unchanged": rng.randbytes(3_000_000)}
        for path, data in files.items():
            client.put(io.BytesIO(data), path, parents=True)
        packed = {f"/packed/{number}": rng.randbytes(20_000) for number in range(10)}
        client.put_many(packed, parents=True)
        for number in range(2, 10):
            client.delete(f"/packed/{number}", skip_trash=True)
        files |= {path: packed[path] for path in ("/packed/0", "/packed/1")}
        for path in ("/open log", "/deleted log"):
            files[path] = rng.randbytes(1000)
        logs = [impatient.appender("/open log"), client.appender("/deleted log")]
        for log, path in zip(logs, ("/open log", "/deleted log"), strict=True):
            log.append(files[path]).result()

        def write_until_stopped() -> None:
            with cluster.client(timeout_s=3) as writer:
                for number in range(100_000):
                    with contextlib.suppress(DfsError):
                        writer.put(io.BytesIO(load_file(number)), f"/load/{number}", parents=True)
                        acknowledged.append(number)
                    if stop.wait(0.02):
                        return

        acknowledged: list[int] = []
        load = threading.Thread(target=write_until_stopped)
        load.start()
        try:
            wait_until(lambda: len(acknowledged) > 3, 60, "the load is running")
            files |= {f"/load/{number}": load_file(number) for number in list(acknowledged)}
            backup = client.admin.take_backup()
            assert backup.newest is not None
            logs[1].close()
            client.put(io.BytesIO(b"x" * 100_000), "/short-lived")
            for path in ("/deleted", "/deleted log", "/inline/0", "/short-lived"):
                client.delete(path, skip_trash=True)
            client.put(io.BytesIO(b"new" * 100_000), "/replaced", overwrite=True)
            client.write_at("/patched", 1_048_576, b"y" * 451_424)
            client.repack("/packed")

            def is_only_pinned_garbage_left() -> bool:
                status = client.cluster_status()
                return status.backup.pinned_size == status.space.garbage_stored_size > 3 * 1_000_000

            wait_until(is_only_pinned_garbage_left, 60, "garbage from after the backup is deleted")
            assert client.cluster_status().backup.newest == backup.newest
            lose_masters(cluster)
        finally:
            stop.set()
            load.join()
        with contextlib.suppress(DfsError):
            logs[0].close()  # its tail stays open, because no master can seal it
        lost, damaged, _ = backup.servers
        cluster.kill(lost)
        shutil.rmtree(cluster.config.chunk_server(lost).data_dirs[0])
        path = backup_path(cluster.config.chunk_server(damaged).data_dirs[0], backup.newest)
        path.write_bytes(path.read_bytes()[:-100] + bytes(100))
        survivors = [server.name for server in cluster.config.chunk_servers if server.name != lost]
        newer = {replica.handle for name in survivors for replica in cluster.replicas(name)}

        assert f"--backup {backup.newest.id}" in dfs(cluster, "admin", "restore", "--name", "m1", code=1)
        assert f"chunk server {lost} was not searched" in dfs(cluster, "admin", "restore", "--list")
        dfs(cluster, "admin", "restore", "--name", "m1", "--backup", backup.newest.id)
        assert f"(backup {backup.newest.id}," in dfs(cluster, "admin", "restore")
        for master in cluster.config.masters:
            cluster.start(master.name)
        cluster.leader()  # a client soon gives up if no master is listening
        with cluster.client(timeout_s=60) as restored:
            for path, data in files.items():
                assert read(restored, path) == data, path
            for entry in restored.list("/load"):
                assert read(restored, f"/load/{entry.path}") == load_file(int(entry.path))
            wait_until(lambda: restored.cluster_status().stray_count > 0, 60, "newer chunks are reported as foreign")
            cluster.wait_healthy()  # reads need only one of the survivors
            after = restored.admin.take_backup()
            assert after.servers == tuple(survivors)
        kept = {replica.handle for name in survivors for replica in cluster.replicas(name)}
        assert len(newer - kept) <= 1, "only the chunk that was garbage in the backup may be deleted"


def load_file(number: int) -> bytes:
    return random.Random(number).randbytes(70_000)
