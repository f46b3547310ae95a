"""`dfs admin delete-strays` deletes only what no state that is still wanted refers to."""

import json
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from unittest import mock

import pytest

from dfs import errors
from dfs.client import DfsClient
from dfs.master.admin.export import export_lines, load_export
from dfs.master.deletion.newer_copies import request_keep
from dfs.master.files.sealing.reports import LOST_REPORT_S
from dfs.master.files.tails import TailTask
from dfs.master.raft_state import MasterState
from dfs.master.state.cluster.backups import LOST_MAX, KeptCopies
from dfs.master.state.commands import ChangeReplicas, RecordRollback, ReplicaChange, SetServerMode
from dfs.master.state.content import extents
from dfs.master.write_guard import WriteGuard
from dfs.net import messages as m
from dfs.net.parts import CallId, Kind, NewChunk, NewExtent
from dfs.net.security.caller import NODE
from dfs.rules.ids import new_chunk_handle, new_session_id
from dfs.runtime.clock import Deadline
from tests.support.in_process.backups import BackupCluster
from tests.support.in_process.commands import Dfs

pytestmark = pytest.mark.long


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


def test_strays_stay_while_chunks_are_missing_unless_forced(cluster: BackupCluster) -> None:
    """The strays may be the parity or the compacted copy of the missing chunks."""
    parts = cluster.leader.state.parts
    (handle,) = extents.handles(parts.find("/kept").extents)
    for server_id in parts.chunks.view(handle).servers:
        change = ChangeReplicas(server_id, (ReplicaChange(handle, False),))
        cluster.run(cluster.leader.leadership.propose_or_raise(change))
    with cluster.client() as client:
        assert "1 chunk has no live replica" in Dfs(client).error("admin", "delete-strays", "--yes")
        assert cluster.leader.reports.stray_count == 6
        Dfs(client)("admin", "delete-strays", "--yes", "--force")
        assert cluster.leader.reports.stray_count == 0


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
        tail = cluster.leader.state.parts.tails.at("/imported")
        assert tail is not None
        assert [list(server.service.tails.paths()) for server in cluster.chunk_servers] == [[tail.handle]] * 3


RECORDS = b"before the import\nafter the import\n"


def lose_tails(cluster: BackupCluster, count: int = 1) -> MasterState:
    """Import a state that lacks some tails, which then acknowledge a record. Return the newer state."""
    older = exported(cluster)
    with cluster.client() as client:
        appenders = [client.appender(f"/log{number}") for number in range(count)]
        for appender in appenders:
            appender.append(b"before the import\n").result(30)
        newer = exported(cluster)
        cluster.install(older)
        lead(cluster, "m1")
        for appender in appenders:
            appender.append(b"after the import\n").result(30)
            appender.abandon()
    report_tails(cluster)
    return newer


def report_tails(cluster: BackupCluster) -> None:
    for server in cluster.chunk_servers:
        report = m.TailReport(server.store.server_id, server.service.tails.held())
        for handle in cluster.run(cluster.leader.tails.reports.report(report, Deadline.after(10))).drops:
            server.service.tails.drop(handle)


def tail_count(cluster: BackupCluster) -> int:
    return sum(len(server.service.tails.paths()) for server in cluster.chunk_servers)


def saved(client: DfsClient) -> dict[str, bytes]:
    return {path: bytes(client.read_file(path)[1]) for path, it in client.walk("/lost+found") if it.kind is Kind.FILE}


@pytest.mark.guarantee("Records appended while the masters are lost are kept")
def test_records_of_lost_tails_are_saved_as_files(cluster: BackupCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("dfs.master.admin.strays.TAILS_PER_PAGE", 2)
    lose_tails(cluster, 3)
    with cluster.client() as client:
        dfs = Dfs(client)
        assert client.cluster_status().lost_tail_count == 3
        plan = json.loads(dfs("admin", "delete-strays", "--plan", "--json"))
        output = dfs("admin", "delete-strays", "--yes").decode()
        assert saved(client) == {it["path"]: RECORDS for it in plan["lost_tails"]}
        assert (len(plan["lost_tails"]), plan["count"], client.cluster_status().lost_tail_count) == (3, 6, 0)
        for path in saved(client):
            assert f"saved 35 B of appended records as {path}\n" in output
            assert client.stat(path).mode & 0o777 == 0o600
        assert dfs("admin", "delete-strays", "--yes") == b"no stray replicas were found\n"
    report_tails(cluster)
    assert (tail_count(cluster), cluster.replica_count()) == (0, 6 + 9)
    cluster.leader.state.check_invariants()


def test_lost_tail_stays_intact_for_a_newer_copy(cluster: BackupCluster) -> None:
    newer, changes = lose_tails(cluster), cluster.leader.state.parts.lineage.change_count
    with cluster.client() as client:
        assert b"would save 35 B of appended records" in Dfs(client)("admin", "delete-strays", "--plan")
        assert cluster.leader.state.parts.lineage.change_count == changes
        cluster.install(newer)
        lead(cluster, "m1")
        assert client.read_file("/log0")[1] == RECORDS


@pytest.mark.guarantee("Records appended while the masters are lost are kept")
@pytest.mark.parametrize("damaged", [b"before the", b"after the"], ids=["corrupt", "torn"])
def test_lost_tail_is_not_saved_while_a_server_may_have_a_better_copy(cluster: BackupCluster, damaged: bytes) -> None:
    """After a restart, a server takes damage in its last record for an unacknowledged write."""
    lose_tails(cluster)
    tails = cluster.chunk_server("c2").service.tails
    (path,) = tails.paths().values()
    with path.open("r+b") as file:
        file.seek(file.read(1 << 20).index(damaged))
        file.write(b"X")
    tails._open.clear()
    with cluster.client() as client:
        for name in ("c1", "c3"):
            cluster.chunk_server(name).stop()
        assert "again later" in Dfs(client).error("admin", "delete-strays", "--yes")
        assert not client.exists("/lost+found")
        for name in ("c1", "c3"):
            cluster.chunk_server(name).start()
        Dfs(client)("admin", "delete-strays", "--yes")
        assert list(saved(client).values()) == [RECORDS]


@pytest.mark.parametrize("error", [errors.Conflict, errors.NotEnoughServers])
def test_interrupted_save_is_finished_by_the_next_leader(
    cluster: BackupCluster, monkeypatch: pytest.MonkeyPatch, error: type[errors.DfsError]
) -> None:
    async def interrupt(*_: object) -> None:
        raise error("interrupted")

    lose_tails(cluster)
    monkeypatch.setattr(cluster.leader.strays._lost_tails, "_seal", interrupt)
    with cluster.client() as client:
        assert "again later" in Dfs(client).error("admin", "delete-strays", "--yes")
        lead(cluster, "m2")
        Dfs(client)("admin", "delete-strays", "--yes")
        leader = cluster.leader
        cluster.run(TailTask(leader.tails, leader.state, leader.leadership).run_once())
        assert (list(saved(client).values()), len(leader.state.parts.tails)) == ([RECORDS], 0)


@pytest.mark.guarantee("Records appended while the masters are lost are kept")
@pytest.mark.parametrize("obstacle", ["a file", "unreadable"])
def test_lost_tail_that_cannot_be_saved_is_kept(
    cluster: BackupCluster, monkeypatch: pytest.MonkeyPatch, obstacle: str
) -> None:
    def fail(_handle: object) -> None:
        raise errors.DiskFailed("input/output error")

    lose_tails(cluster)
    with cluster.client() as client:
        client.put(b"", "/lost+found" if obstacle == "a file" else "/other")
        for server in cluster.chunk_servers if obstacle == "unreadable" else ():
            monkeypatch.setattr(server.service.tails, "_fence", fail)
        assert "again later" in Dfs(client).error("admin", "delete-strays", "--yes")
        assert (tail_count(cluster), cluster.leader.reports.stray_count) == (3, 0)
        monkeypatch.undo()
        client.delete("/lost+found" if obstacle == "a file" else "/other")
        Dfs(client)("admin", "delete-strays", "--yes")
        assert list(saved(client).values()) == [RECORDS]


def test_last_server_with_a_lost_tail_is_needed(cluster: BackupCluster) -> None:
    lose_tails(cluster)
    cluster.clock.advance(LOST_REPORT_S)
    report_tails(cluster)
    ids, needed = [server.store.server_id for server in cluster.chunk_servers], []
    for server_id in ids:
        cluster.run(cluster.leader.leadership.propose_or_raise(SetServerMode(server_id, True, 0)))
        needed.append(cluster.leader.tails.reports.depends_on(server_id))
    assert needed == [False, False, True]
    lead(cluster, "m2")
    assert cluster.leader.tails.reports.depends_on(ids[0]), "a new leader has no report of tails yet"


def test_deleted_stray_cannot_be_committed_by_a_client_that_outlived_the_import(cluster: BackupCluster) -> None:
    store, state = cluster.chunk_servers[0].store, cluster.leader.state
    stray = store.replica(next(handle for handle in store.handles() if state.parts.chunks.view(handle) is None))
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
    leadership = cluster.masters[2].leadership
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
        with cluster.client() as client:  # one replica is on a server without the backup
            client.put(bytes(range(250)) * 400, "/lost", replication=4)
        cluster.take_backup()
        cluster.install(MasterState())
        with mock.patch.object(WriteGuard, "_is_state_missing", return_value=False):  # as in an earlier release
            for number in range(5):  # more chunks than strays, so that only the backup reveals the loss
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


@pytest.mark.parametrize("is_stray", [True, False], ids=["stray", "orphan"])
@pytest.mark.parametrize("is_deleted_first", [True, False], ids=["garbage", "live"])
def test_chunk_of_a_backup_is_kept_when_its_removed_server_returns(
    tmp_path: Path, is_stray: bool, is_deleted_first: bool
) -> None:
    with BackupCluster(tmp_path, chunk_servers=4, replication=1) as cluster, cluster.client() as client:
        files = {"/only": cluster.put("/only")}
        (holder,) = (server for server in cluster.chunk_servers if server.store.handles())
        if is_stray:
            cluster.install(exported(cluster))
            lead(cluster, "m1")
        cluster.clock.advance(2 * cluster.config.orphan_grace_s)
        cluster.pass_time(1, runs_backups=False)
        backup = cluster.take_backup()
        if is_deleted_first:
            cluster.delete("/only")
        holder.stop()
        cluster.down.add(holder.name)
        cluster.pass_time(60, runs_backups=False)
        Dfs(client)("admin", "remove", holder.name, "--force")
        if not is_deleted_first:
            cluster.delete("/only")
        holder.start()
        cluster.down.clear()
        cluster.lead("m2")
        cluster.run(cluster.leader.history.run_once())
        cluster.run(cluster.leader.backups._search_newer_copies())  # the whole task could replace the backup
        cluster.pass_time(1, runs_backups=False)
        client.servers.delete_strays(client.servers.count_strays())
        assert cluster.restored_files(backup) == files
        cluster.take_backup()
        cluster.report(holder)
        cluster.pass_time(60, runs_backups=False)
        client.servers.delete_strays(client.servers.count_strays())
        assert cluster.replica_count() == 0, "the next backup does not need it"


def test_list_of_lost_chunks_is_bounded_and_survives_an_export(cluster: BackupCluster) -> None:
    *handles, later = (new_chunk_handle(time_ms) for time_ms in range(1, LOST_MAX + 7))
    cluster.leader.state.parts.kept_copies = KeptCopies().losing(handles[:3]).losing(handles[3:])
    kept = exported(cluster).parts.kept_copies
    assert (len(kept.lost), all(map(kept.may_be_lost, handles)), kept.may_be_lost(later)) == (LOST_MAX, True, False)


@pytest.mark.parametrize("command", ["remove {server} --force", "seal /log --discard --force"])
def test_tail_of_a_backup_is_kept_when_its_removed_server_returns(tmp_path: Path, command: str) -> None:
    with BackupCluster(tmp_path, chunk_servers=4, replication=1) as cluster, cluster.client() as client:
        client.put(b"", "/log", replication=1)
        client.append_record("/log", b"record\n")
        (holder,) = (server for server in cluster.chunk_servers if server.service.tails.paths())
        cluster.clock.advance(2 * cluster.config.orphan_grace_s)
        cluster.pass_time(1, runs_backups=False)
        cluster.take_backup()
        holder.stop()
        cluster.down.add(holder.name)
        cluster.pass_time(60, runs_backups=False)
        Dfs(client)("admin", *command.format(server=holder.name).split())
        holder.start()
        cluster.down.clear()
        cluster.lead("m2")
        cluster.run(cluster.leader.history.run_once())
        report_tails(cluster)
        assert (len(cluster.leader.state.parts.tails), tail_count(cluster)) == (0, 1)
        cluster.take_backup()
        report_tails(cluster)
        assert tail_count(cluster) == 0, "the next backup does not need it"
