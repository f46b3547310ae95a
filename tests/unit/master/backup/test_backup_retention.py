"""Several metadata backups are kept: which ones, what is known about their chunks, and how they are deleted."""

import os
from pathlib import Path

import msgspec
import pytest

from dfs import errors
from dfs.chunk.storage.backups import backup_path
from dfs.master.backup.retention import surplus
from dfs.master.deletion.newer_copies import request_keep
from dfs.net import messages as m
from tests.support.in_process.backups import BackupCluster
from tests.support.in_process.commands import Dfs

GRACE_S = 600


def kept(cluster: BackupCluster) -> list[tuple[m.BackupFile, str]]:
    """Return the leader's list, after checking that each chunk server has exactly those backups."""
    found = cluster.leader.backups.status().kept
    for name, backups in cluster.stored_backups().items():
        assert set(backups) == {it.backup for it in found if name in it.servers}
    return [(it.backup, it.chunks) for it in found]


@pytest.mark.guarantee("The metadata is backed up automatically")
@pytest.mark.parametrize(
    ("count", "times", "left"),
    [
        (3, [0, 60, 120, 180], [60, 120, 180]),
        (3, [0, 60, 120, *range(121, 170)], [60, 120, 169]),
        (3, list(range(200)), [121, 181, 199]),
        (3, [0, 1, 2, 3], [0, 1, 3]),
        (2, [0, 60, 61, 62], [60, 62]),
        (1, [0, 60, 61], [61]),
    ],
)
def test_early_backups_do_not_replace_the_history(count: int, times: list[int], left: list[int]) -> None:
    backups: list[m.BackupFile] = []
    for time_ms in times:
        backups.append(m.BackupFile(time_ms, 1, 1, 1))
        dropped = surplus(backups, count, 60)
        backups = [backup for backup in backups if backup not in dropped]
    assert [backup.taken_ms for backup in backups] == left


def test_leader_knows_which_older_backups_are_complete(tmp_path: Path) -> None:
    with BackupCluster(tmp_path) as cluster:
        files = {"/a": cluster.put("/a")}
        first = cluster.take_backup()
        cluster.put("/b")
        second = cluster.take_backup()
        cluster.delete("/b")
        third = cluster.take_backup()
        assert kept(cluster) == [(third, "pinned"), (second, "complete"), (first, "complete")]
        cluster.lead("m2")
        cluster.pass_time(GRACE_S + 1)
        assert kept(cluster) == [(third, "pinned"), (second, "collected"), (first, "complete")]
        assert (cluster.replica_count(), cluster.restored_files(first)) == (3, files)
        for _ in range(3):
            cluster.pass_time(3600)
        cluster.pass_time(1)
        assert [backup.taken_ms > third.taken_ms for backup, _ in kept(cluster)] == [True] * 3


def test_older_backups_give_way_on_a_full_server(tmp_path: Path) -> None:
    with BackupCluster(tmp_path) as cluster:
        cluster.put("/a")
        older, newest = cluster.take_backup(), cluster.take_backup()
        cluster.free["c1"] = 0
        cluster.pass_time(1)
        assert [it.servers for it in cluster.leader.backups.status().kept] == [("c1", "c2", "c3"), ("c2", "c3")]
        assert kept(cluster) == [(newest, "pinned"), (older, "complete")]
        cluster.free.update(c2=0, c3=0)
        cluster.pass_time(1)
        assert (kept(cluster), cluster.leader.state.parts.kept_copies.older) == ([(newest, "pinned")], ())


@pytest.mark.guarantee("The metadata is backed up automatically")
def test_damaged_newest_backup_leaves_an_older_one(tmp_path: Path) -> None:
    with BackupCluster(tmp_path) as cluster, cluster.client() as client:
        files = {"/a": cluster.put("/a")}
        older, newest = cluster.take_backup(), cluster.take_backup()
        for name in cluster.stored_backups():
            backup_path(tmp_path / name, newest).write_bytes(b"damaged")
        with pytest.raises(errors.StorageCorrupt, match=f"--backup {older.id}"):
            cluster.restored_state()
        cluster.lead("m2")
        with pytest.raises(errors.Conflict, match="lacks copies"):
            client.admin.delete_backup(older.id)
        assert cluster.restored_files(older) == files


def test_restored_state_goes_on_replacing_the_backups_that_it_knows(tmp_path: Path) -> None:
    with BackupCluster(tmp_path) as cluster:
        cluster.put("/a")
        inherited = [cluster.take_backup() for _ in range(4)]
        cluster.install(cluster.restored_state())
        cluster.pass_time(1)
        assert kept(cluster) == [(inherited[number], "unknown") for number in (3, 1, 0)]
        for _ in range(3):
            cluster.pass_time(3600)
        cluster.pass_time(1)
        assert [chunks for _, chunks in kept(cluster)] == ["pinned", "complete", "complete"]


def test_delete_refuses_what_may_be_a_last_copy_and_reaches_a_server_that_was_down(tmp_path: Path) -> None:
    with BackupCluster(tmp_path) as cluster, cluster.client() as client:
        cluster.put("/a")
        own = cluster.take_backup()
        lost = msgspec.structs.replace(own, taken_ms=own.taken_ms - 1, incarnation=own.incarnation ^ 1)
        for name in ("c1", "c2"):
            os.link(backup_path(tmp_path / name, own), backup_path(tmp_path / name, lost))
        cluster.pass_time(11)
        with pytest.raises(errors.Conflict, match="it is the newest backup"):
            client.admin.delete_backup(own.id, force=True)
        with pytest.raises(errors.Conflict, match="may be the last copy"):
            client.admin.delete_backup(lost.id)
        for options in (["--all"], ["--force"], ["--list", "--verify"], ["--verify", "--all", "--backup", own.id]):
            assert "--help" in Dfs(client).error("admin", "backup", *options)
        with pytest.raises(errors.NotFound):
            client.admin.delete_backup("1-00000001")
        cluster.chunk_server("c2").intercept = lambda _: False
        Dfs(client)("admin", "backup", "--delete", lost.id, "--force")
        assert [lost in backups for backups in cluster.stored_backups().values()] == [False, True, False]
        cluster.chunk_server("c2").intercept = None
        cluster.pass_time(11)
        assert kept(cluster) == [(own, "pinned")]


@pytest.mark.parametrize("has_newer_copy", [False, True])
def test_restored_backup_outlasts_the_first_backups_of_the_new_state(tmp_path: Path, has_newer_copy: bool) -> None:
    with BackupCluster(tmp_path) as cluster:
        cluster.put("/a")
        earlier = [cluster.take_backup() for _ in range(3)]
        cluster.install(cluster.restored_state())
        if has_newer_copy:
            request_keep(tmp_path / "m1", [m.NewerCopy("an export", cluster.clock.wall_ms())])
        cluster.pass_time(1)
        for _ in range(4):
            cluster.take_backup()
        left = [backup for backup in earlier if backup in cluster.stored_backups()["c1"]]
        assert (earlier[-1] in left, left == earlier) == (True, has_newer_copy)


def test_older_backup_is_kept_while_its_servers_are_dead(tmp_path: Path) -> None:
    with BackupCluster(tmp_path, chunk_servers=6) as cluster:
        files = {"/a": cluster.put("/a")}
        older = cluster.take_backup()
        cluster.down.update(cluster.stored_backups())
        for name in cluster.down:
            cluster.chunk_server(name).stop()
        cluster.lead("m2")
        cluster.pass_time(60)
        cluster.run(cluster.leader.history.run_once())
        cluster.pass_time(1)
        assert cluster.leader.state.parts.backups.newest != older
        for name in cluster.down:
            cluster.chunk_server(name).start()
        cluster.down.clear()
        cluster.lead("m1")
        cluster.run(cluster.leader.history.run_once())
        cluster.pass_time(1)
        assert [backup for backup, _ in kept(cluster)][1:] == [older]
        assert cluster.restored_files(older) == files
