"""A rehearsed restore reports exactly the files whose chunks are missing, and changes nothing."""

import json
from pathlib import Path

import click
import pytest

from dfs.admin.local.backup_rehearsal import Rehearsal, rehearse
from dfs.chunk.storage.backups import backup_path
from dfs.cli.admin.backup_inspection import list_backups, verify_backups
from dfs.cli.context import Cli
from dfs.master.state.queries.files import extent_window
from dfs.net import messages as m
from dfs.rules.ids import ChunkHandle
from tests.support.in_process.backups import BackupCluster

pytestmark = pytest.mark.guarantee("A restore can be rehearsed")


GRACE_S = 600


def handle_of(cluster: BackupCluster, path: str) -> ChunkHandle:
    return extent_window(cluster.leader.state.parts, path, 0, 1, 0).extents[0].handle


def problems(result: Rehearsal) -> tuple[list[str], ...]:
    return result.unreadable.paths, result.unknown.paths, result.under_replicated.paths


def cli_of(cluster: BackupCluster) -> Cli:
    class ClusterCli(Cli):
        cluster_config = staticmethod(lambda: cluster.config)
        access = staticmethod(lambda: (cluster.access(), 30.0))

    return ClusterCli(environ={})


def test_rehearsal_names_the_files_with_missing_replicas(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(m, "FIND_CHUNKS_MAX", 2)
    with BackupCluster(tmp_path) as cluster, cluster.client() as client:
        client.make_directory("/d")
        for path in ("/whole", "/d/lost", "/short", "/trashed"):
            cluster.put(path)
        cluster.put("/inline", 10)
        lost, short, trashed = (handle_of(cluster, path) for path in ("/d/lost", "/short", "/trashed"))
        client.snapshots.create("/d", "s")
        client.delete("/trashed")
        state = cluster.leader.state
        result = rehearse(state, cluster.config, cluster.key)
        assert (result.is_restorable, result.file_count, result.chunk_count) == (True, 4, 4)
        cluster.chunk_server("c1").store.delete(short)
        result = rehearse(state, cluster.config, cluster.key)
        assert (result.is_restorable, problems(result)) == (True, ([], [], ["/short"]))
        for server in cluster.chunk_servers:
            server.store.delete(lost)
            server.store.delete(trashed)
        gone = ["/d/lost", "/d/.snapshot/s/lost", "trash:/trashed"]
        assert problems(rehearse(state, cluster.config, cluster.key)) == (gone, [], ["/short"])
        cluster.chunk_server("c3").intercept = lambda _: False
        result = rehearse(state, cluster.config, cluster.key)
        assert (result.is_restorable, list(result.unsearched)) == (False, ["c3"])
        assert problems(result) == ([], gone, ["/short", "/whole"]), "an unreachable server may have the chunks"


def test_rehearsal_finds_replicas_that_moved_since_the_backup(tmp_path: Path) -> None:
    with BackupCluster(tmp_path) as cluster:
        cluster.put("/a")
        cluster.take_backup()
        state = cluster.restored_state()
        for server in cluster.chunk_servers:
            state.parts.chunks.drop_replica(handle_of(cluster, "/a"), server.store.server_id)
        assert problems(rehearse(state, cluster.config, cluster.key)) == ([], [], [])


def test_rehearsal_checks_open_tails(tmp_path: Path) -> None:
    with BackupCluster(tmp_path) as cluster, cluster.client() as client:
        with client.appender("/log") as appender:
            appender.append(b"record").result()
            cluster.take_backup()
            state = cluster.restored_state()
            (tail,) = state.parts.tails.all()
            assert problems(rehearse(state, cluster.config, cluster.key)) == ([], [], [])
        cluster.run(cluster.leader.tails.seal("/log", tail.handle))
        for server in cluster.chunk_servers:
            server.service.tails.drop(tail.handle)
        assert problems(rehearse(state, cluster.config, cluster.key)) == ([], [], []), "it was sealed"
        for server in cluster.chunk_servers:
            server.store.delete(tail.handle)
        assert problems(rehearse(state, cluster.config, cluster.key)) == (["/log"], [], [])


def test_verify_and_list_agree_and_work_without_a_leader(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    with BackupCluster(tmp_path) as cluster:
        cli = cli_of(cluster)
        cluster.put("/kept")
        damaged = cluster.take_backup()
        cluster.put("/deleted")
        cluster.take_backup()
        cluster.delete("/deleted")
        newest = cluster.take_backup()
        cluster.pass_time(GRACE_S + 1)
        list_backups(cli, as_json=True)
        assert [it["chunks"] for it in json.loads(capsys.readouterr().out)] == ["pinned", "collected", "complete"]
        for name, backup in (("c1", newest), ("c1", damaged), ("c2", damaged), ("c3", damaged)):
            backup_path(tmp_path / name, backup).write_bytes(b"damaged")
        for master in cluster.masters:
            cluster.stop_master(master.name)
        verify_backups(cli, None, is_all=False, as_json=False)
        text = capsys.readouterr().out
        assert (": fully restorable" in text, "c1 damaged, c2 intact" in text) == (True, True)
        with pytest.raises(click.exceptions.Exit) as raised:
            verify_backups(cli, None, is_all=True, as_json=True)
        results = json.loads(capsys.readouterr().out)
        assert (raised.value.exit_code, [it["verdict"] for it in results]) == (
            1,
            ["restorable", "incomplete", "damaged"],
        )
        assert results[1]["files"]["unreadable"] == {"count": 1, "paths": ["/deleted"]}
        cli.timeout_s = 0.05
        list_backups(cli, as_json=False)
        assert capsys.readouterr().out.count("unknown, use --verify") == 3
