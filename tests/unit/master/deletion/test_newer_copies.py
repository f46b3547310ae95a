"""A copy of the metadata that is newer than the restored state stays restorable until an administrator gives it up."""

import dataclasses
from pathlib import Path

import pytest

from dfs import errors
from dfs.master.admin.export import export_lines, load_export
from dfs.master.deletion.newer_copies import ABSENT_WAIT_MS, REQUEST_FILE, request_keep
from dfs.master.raft_state import MasterState
from dfs.master.state.cluster.backups import NEWER_COPIES_MAX, KeptCopies
from dfs.master.state.commands import AcceptNewerCopies, KeepNewerCopies
from dfs.master.state.queries.lineage import summarize
from dfs.net import messages as m
from dfs.rules.feature_level import LEVEL
from tests.support.in_process.backups import BackupCluster
from tests.support.in_process.commands import Dfs
from tests.support.in_process.single_master import Master

pytestmark = pytest.mark.long

GRACE_S = 600


def imported(state: MasterState) -> MasterState:
    return load_export(export_lines(state.dump(), cluster="c", log_index=1), "the export")


def newer_copies(cluster: BackupCluster) -> tuple[m.NewerCopy, ...]:
    return cluster.leader.backups.status().newer_copies


def accept(cluster: BackupCluster) -> tuple[m.NewerCopy, ...]:
    with cluster.client() as client:
        return client.admin.accept_older_state().newer_copies


@pytest.mark.guarantee("A newer copy stays restorable")
def test_copy_that_one_master_knows_keeps_earlier_chunks_until_it_is_given_up(tmp_path: Path) -> None:
    with BackupCluster(tmp_path) as cluster:
        cluster.put("/a")
        cluster.install(imported(cluster.leader.state))
        copy = m.NewerCopy("the data directory of m4", cluster.clock.wall_ms() - 1500)
        for _ in range(2):
            request_keep(tmp_path / "m3", [copy])
        cluster.put("/later")
        cluster.delete("/a")
        cluster.delete("/later")
        cluster.pass_time(GRACE_S + 1, runs_backups=False)
        assert cluster.replica_count() == 3, "the leader has not asked the masters yet"
        cluster.pass_time(1)
        cluster.take_backup()
        cluster.stop_master("m3")
        cluster.lead("m2")
        cluster.pass_time(ABSENT_WAIT_MS / 1000)
        assert (newer_copies(cluster), cluster.replica_count()) == ((copy,), 3)
        assert cluster.leader.backups.status().pinned_size == 3 * 100_000
        assert copy.description in cluster.leader.trust.current().reason
        assert cluster.restored_state().parts.kept_copies.newer == (copy,), "a second restore does not give it up"
        assert accept(cluster) == (copy,)
        request_keep(tmp_path / "m1", [copy])
        cluster.lead("m1")
        cluster.pass_time(1)
        assert (newer_copies(cluster), cluster.replica_count(), accept(cluster)) == ((), 0, ())
        assert not cluster.leader.trust.current().reason


def test_leader_waits_a_limited_time_for_a_master_that_has_not_started(tmp_path: Path) -> None:
    with BackupCluster(tmp_path, backup_interval_s=0.0) as cluster:
        cluster.put("/a")
        cluster.install(imported(cluster.leader.state))
        cluster.stop_master("m3")
        cluster.delete("/a")
        cluster.pass_time(GRACE_S + 1)
        assert (cluster.replica_count(), "not yet heard" in cluster.leader.trust.current().reason) == (3, True)
        cluster.pass_time(ABSENT_WAIT_MS / 1000)
        assert cluster.replica_count() == 0


@pytest.mark.guarantee("A newer copy stays restorable")
@pytest.mark.parametrize("level", [3, LEVEL])
def test_leader_finds_a_newer_backup_and_keeps_it_restorable(tmp_path: Path, level: int) -> None:
    with BackupCluster(tmp_path) as cluster:
        files = {"/a": cluster.put("/a")}
        cluster.take_backup()
        older = imported(cluster.leader.state)
        if level == 3:
            older.parts.level, older.parts.kept_copies = level, KeptCopies()
        files["/b"] = cluster.put("/b")
        newer = cluster.take_backup()
        cluster.install(older)
        cluster.delete("/a")
        for leader in ("m2", "m1"):
            cluster.pass_time(2 * 3600)
            cluster.take_backup()
            cluster.lead(leader)
            cluster.pass_time(GRACE_S + 1)
            assert (newer_copies(cluster), cluster.restored_files(newer)) == ((newer.as_newer_copy(),), files)
        with cluster.client() as client, pytest.raises(errors.Conflict, match="newer than the restored state"):
            client.admin.delete_backup(newer.id, force=True)
        assert accept(cluster) == (newer.as_newer_copy(),)
        cluster.lead("m2")
        cluster.pass_time(1)
        assert (newer_copies(cluster), cluster.replica_count()) == ((), 3), "/b is a stray, and /a is collected"
        with cluster.client() as client:
            client.admin.delete_backup(newer.id)
        assert newer not in cluster.stored_backups()["c1"]


def test_draining_server_stays_while_it_may_hold_chunks_of_a_newer_copy(tmp_path: Path) -> None:
    with BackupCluster(tmp_path, backup_interval_s=0.0) as cluster:
        cluster.put("/a")
        older = imported(cluster.leader.state)
        cluster.put("/stray")
        cluster.install(older)
        request_keep(tmp_path / "m1", [m.NewerCopy("an export", cluster.clock.wall_ms())])
        cluster.pass_time(1)
        server_id = cluster.chunk_server("c1").store.server_id
        assert cluster.leader.backups.depends_on(server_id), "a drain does not copy strays"
        accept(cluster)
        assert not cluster.leader.backups.depends_on(server_id)


def test_restore_of_the_newest_backup_keeps_nothing(tmp_path: Path) -> None:
    with BackupCluster(tmp_path) as cluster:
        cluster.put("/a")
        for _ in range(3):
            cluster.take_backup()
            cluster.install(cluster.restored_state())
            cluster.pass_time(1)
            assert (newer_copies(cluster), cluster.leader.trust.current().reason) == ((), "")


def test_later_backup_that_the_restore_has_examined_is_not_added(tmp_path: Path) -> None:
    with BackupCluster(tmp_path) as cluster:
        cluster.put("/a")
        first, unchanged = cluster.take_backup(), cluster.take_backup()
        cluster.install(cluster.restored_state(first))
        request_keep(tmp_path / "m3", [], examined=[unchanged])
        cluster.pass_time(1)
        cluster.stop_master("m3")
        cluster.lead("m2")
        cluster.pass_time(1)
        assert newer_copies(cluster) == ()


def test_unreadable_request_counts_as_a_newer_copy(tmp_path: Path) -> None:
    with BackupCluster(tmp_path) as cluster:
        cluster.put("/a")
        cluster.install(imported(cluster.leader.state))
        (tmp_path / "m2" / REQUEST_FILE).write_text("[[")
        cluster.pass_time(1)
        with cluster.client() as client:
            assert b"gave up a copy that the unreadable file" in Dfs(client)("admin", "accept-rollback")
            assert b"nothing to do" in Dfs(client)("admin", "accept-rollback")


def test_table_is_bounded_and_survives_checkpoint_and_export() -> None:
    master = Master(reloads=True)
    copies = tuple(m.NewerCopy("x", time_ms) for time_ms in range(NEWER_COPIES_MAX + 5, 0, -1))
    master.apply(KeepNewerCopies(copies))
    assert master.state.parts.kept_copies.newer == copies[:NEWER_COPIES_MAX]
    master.apply(AcceptNewerCopies(copies[1].time_ms))
    master.apply(KeepNewerCopies(copies))
    assert master.state.parts.kept_copies.newer == imported(master.state).parts.kept_copies.newer == copies[:1]
    assert imported(master.state).parts.kept_copies.accepted_ms == 0, "each restore needs its own decision"


@pytest.mark.parametrize("is_newer", [True, False])
def test_state_of_a_returning_master_is_kept_if_it_is_newer(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_newer: bool
) -> None:
    with BackupCluster(tmp_path, backup_interval_s=0.0) as cluster:
        cluster.put("/a")
        older = imported(cluster.leader.state)
        if is_newer:
            cluster.put("/stray")
        lost = summarize(cluster.leader.state.parts)
        cluster.install(older)
        cluster.pass_time(1)

        async def summarize_lost(*_: object) -> m.Message:
            return m.SummarizeStateReply(lost)

        leadership = cluster.master("m3").leadership
        status = dataclasses.replace(leadership.status(), excluded="it began with another state")
        monkeypatch.setattr(leadership, "status", lambda: status)
        monkeypatch.setattr("dfs.master.admin.master_status.summarize_state", summarize_lost)
        cluster.pass_time(60)
        monkeypatch.undo()  # the operator sets it aside
        cluster.delete("/a")
        cluster.pass_time(GRACE_S + 1)
        expected = ([lost.changed_ms], 6) if is_newer else ([], 0)
        assert ([copy.time_ms for copy in newer_copies(cluster)], cluster.replica_count()) == expected


def test_backup_that_the_state_descends_from_is_identified_whatever_its_description(tmp_path: Path) -> None:
    with BackupCluster(tmp_path) as cluster:
        cluster.put("/a")
        backup = cluster.take_backup()
        reworded, unrelated = m.NewerCopy("reworded", backup.taken_ms), m.NewerCopy("an export", backup.taken_ms)
        cluster.pass_time(1)
        cluster.put("/b")
        cluster.install(cluster.restored_state())
        request_keep(tmp_path / "m3", [reworded], backups=[m.NewerBackup(reworded, backup)])
        request_keep(tmp_path / "m3", [unrelated])
        cluster.pass_time(1)
        assert newer_copies(cluster) == (unrelated,)


def test_copy_that_the_state_descends_from_is_not_newer_although_a_minority_says_so(tmp_path: Path) -> None:
    with BackupCluster(tmp_path) as cluster:
        cluster.put("/a")
        taken = [cluster.take_backup() for _ in range(2)]
        backups = [m.NewerCopy(f"backup {it.id} (1 file)", it.taken_ms) for it in taken]  # as release 0.4 records them
        same = m.NewerCopy("the same state", summarize(cluster.leader.state.parts).changed_ms)
        cluster.put("/b")
        later = m.NewerCopy("a later state", summarize(cluster.leader.state.parts).changed_ms)
        cluster.install(cluster.restored_state())
        request_keep(tmp_path / "m3", [*backups, same, later])  # as a restore of an older copy on m3 does
        cluster.pass_time(1)
        assert newer_copies(cluster) == (later,)
