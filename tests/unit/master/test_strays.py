"""`dfs admin delete-strays` deletes only what no state that is still wanted refers to."""

from __future__ import annotations

import json
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from dfs import errors
from dfs.clock import Deadline
from dfs.ids import new_session_id
from dfs.master.backup.newer_copies import request_keep
from dfs.master.export import export_lines, load_export
from dfs.master.raft_state import MasterState
from dfs.master.state.commands import RecordRollback
from dfs.net import messages as m
from dfs.net.caller import NODE
from dfs.net.parts import CallId, NewChunk, NewExtent
from tests.support.in_process.backups import BackupCluster
from tests.support.in_process.commands import Dfs


def exported(cluster: BackupCluster) -> MasterState:
    return load_export(export_lines(cluster.leader.state.dump(), cluster="c", log_index=1), "the export")


def lead(cluster: BackupCluster, name: str) -> None:
    cluster.lead(name)
    cluster.pass_time(1)
    cluster.run(cluster.leader.history.run_once())


def open_tail(cluster: BackupCluster, path: str) -> None:
    cluster.run(cluster.leader.tails.open(m.OpenTail(path, create=True), Deadline.after(10), NODE))


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[BackupCluster]:
    """A cluster that was imported from an export of /kept and /pinned. The two files stored after that are strays."""
    with BackupCluster(tmp_path, backup_interval_s=0.0) as cluster:
        cluster.put("/kept")
        cluster.put("/pinned")
        state = exported(cluster)
        cluster.put("/lost1")
        cluster.put("/lost2")
        cluster.install(state)
        lead(cluster, "m1")
        yield cluster


def test_strays_are_deleted_in_pages_and_everything_else_stays(
    cluster: BackupCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(m, "STORED_PAGE_MAX", 2)
    data = cluster.put("/new")
    cluster.delete("/pinned")  # garbage, which is not this command's to delete
    with cluster.client() as client, client.appender("/log") as appender:
        dfs = Dfs(client)
        appender.append(b"open").result(30)
        assert "c3: would delete 2 stray replicas (195.3 KiB)" in dfs("admin", "delete-strays", "--plan").decode()
        assert "--yes" in dfs.error("admin", "delete-strays")
        assert (cluster.replica_count(), cluster.leader.reports.stray_count) == (15, 6)
        result = json.loads(dfs("admin", "delete-strays", "--yes", "--json"))
        assert (result["count"], result["size"], result["is_complete"]) == (6, 600_000, True)
        assert (cluster.replica_count(), cluster.leader.reports.stray_count) == (9, 0)
        assert dfs("admin", "delete-strays") == b"no stray replicas were found\n"
        assert (dfs("cat", "/new"), dfs("cat", "/log"), len(dfs("cat", "/kept"))) == (data, b"open", 100_000)


def test_stray_tail_is_deleted_and_an_imported_one_is_kept(cluster: BackupCluster) -> None:
    with cluster.client() as client:
        open_tail(cluster, "/imported")
        state = exported(cluster)
        open_tail(cluster, "/lost")
        cluster.install(state)
        lead(cluster, "m1")
        assert [it.count for it in client.servers.delete_strays(client.servers.count_strays())] == [3] * 3
        tail = cluster.leader.state.tails.at("/imported")
        assert tail is not None
        assert [list(server.service.tails.paths()) for server in cluster.chunk_servers] == [[tail.handle]] * 3


def test_deleted_stray_cannot_be_committed_by_a_client_that_outlived_the_import(cluster: BackupCluster) -> None:
    store, state = cluster.chunk_servers[0].store, cluster.leader.state
    stray = store.replica(next(handle for handle in store.handles() if state.chunk(handle) is None))
    assert stray is not None
    with cluster.client() as client:
        client.servers.delete_strays(client.servers.count_strays())
    chunk = NewChunk(stray.handle, stray.length, stray.crc, (store.server_id,))
    commit = m.CommitFile(
        CallId(new_session_id(), 1, 1), "/late", (chunk,), (NewExtent(0, 0, stray.length),), replication=1
    )
    with pytest.raises(errors.Conflict, match="write the data again"):
        cluster.run(cluster.leader.leadership.propose_or_raise(commit))


def test_stopped_server_is_skipped_and_a_new_leader_finishes(cluster: BackupCluster) -> None:
    with cluster.client() as client:
        counted = client.servers.count_strays()
        lead(cluster, "m2")
        cluster.chunk_server("c2").stop()
        deleted = client.servers.delete_strays(counted)
        assert [(it.count, bool(it.failure)) for it in deleted] == [(2, False), (0, True), (2, False)]
        assert "again later" in Dfs(client).error("admin", "delete-strays", "--yes")
        cluster.chunk_server("c2").start()
        assert Dfs(client)("admin", "delete-strays", "--yes") == b"c2: deleted 2 stray replicas (195.3 KiB)\n"


@pytest.mark.parametrize("doubt", ["empty masters", "rollback", "newer copy", "another import"])
def test_nothing_is_deleted_while_the_state_is_in_doubt(cluster: BackupCluster, tmp_path: Path, doubt: str) -> None:
    with cluster.client() as client:
        counted = client.servers.count_strays()
        if doubt == "empty masters":
            cluster.install(MasterState())
        elif doubt == "rollback":
            cluster.run(cluster.leader.leadership.propose_or_raise(RecordRollback("c1", 1, 7)))
        elif doubt == "newer copy":
            request_keep(tmp_path / "m3", [m.NewerCopy("an export", cluster.clock.wall_ms())])
        else:
            cluster.install(exported(cluster))
        lead(cluster, "m2")
        with pytest.raises(errors.Conflict, match="dfs admin recover"):
            client.servers.delete_strays(counted)
        if doubt != "another import":
            assert "dfs admin recover" in Dfs(client).error("admin", "delete-strays", "--yes")
        assert cluster.replica_count() == 12


def test_nothing_is_deleted_while_a_master_with_another_state_is_running(
    cluster: BackupCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    leadership = cluster.masters[2].service.leadership
    status = replace(leadership.status(), excluded="it began with another state")
    monkeypatch.setattr(leadership, "status", lambda: status)
    with cluster.client() as client, pytest.raises(errors.Conflict, match=r"master m3 .* `dfs admin recover`"):
        client.servers.delete_strays(client.servers.count_strays())
    assert cluster.replica_count() == 12


@pytest.mark.parametrize("backups", ["not listed yet", "on stopped servers"])
def test_masters_that_started_empty_delete_nothing_before_they_know_of_the_backups(
    tmp_path: Path, backups: str
) -> None:
    with BackupCluster(tmp_path, chunk_servers=5) as cluster:
        cluster.put("/lost")
        cluster.take_backup()
        cluster.install(MasterState())
        cluster.run(cluster.leader.upgrade.raise_level("a new cluster"))
        for number in range(3):  # more chunks than strays, so that only the backup reveals the loss
            cluster.put(f"/new{number}")
        cluster.lead("m2")
        if backups == "on stopped servers":
            cluster.down.update(cluster.stored_backups())
            for name in cluster.down:
                cluster.chunk_server(name).stop()
            cluster.pass_time(60)
        cluster.run(cluster.leader.history.run_once())
        before = cluster.replica_count()
        with cluster.client() as client, pytest.raises(errors.Conflict, match="strays cannot be deleted"):
            client.servers.delete_strays(client.servers.count_strays())
        assert cluster.replica_count() == before
