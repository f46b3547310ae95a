"""`dfs admin reset-time` corrects the dates, and leaves every duration and every order as it was."""

import json
from collections.abc import Iterator
from itertools import permutations
from pathlib import Path

import pytest
from click.testing import CliRunner

from dfs.cli.context import Cli
from dfs.cli.group import cli
from dfs.client import DfsClient
from dfs.errors import AuthenticationFailed, Conflict, InvalidArgument
from dfs.master.admin.export import export_lines, load_export
from dfs.master.cluster_clock import ALONE_AFTER_S
from dfs.master.housekeeping import OptionsTask, TrashTask
from dfs.master.state.commands import SetCalendar
from dfs.net import messages as m
from dfs.net.aio.server import RequestContext
from dfs.net.parts import NewChunk, NewExtent
from dfs.net.security.caller import NODE
from dfs.rules.ids import allocated_ms
from dfs.runtime.clock import Deadline
from tests.support.in_process.backups import BackupCluster
from tests.support.in_process.keys import World

DAY_S = 86_400
DAY_MS = 1000 * DAY_S
YEAR_S = 365 * DAY_S
HINT = "365 days ahead of the clocks; correct it with `dfs admin reset-time`"


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[BackupCluster]:
    with BackupCluster(tmp_path) as made:
        made.put("/before")
        yield made
        for master in made.masters:
            master.state.check_invariants()


@pytest.fixture
def client(cluster: BackupCluster) -> Iterator[DfsClient]:
    with cluster.client() as made:
        yield made


def step_clocks(cluster: BackupCluster, seconds: float) -> None:
    """Step all clocks, and let the masters sample each other."""
    cluster.clock.step_wall(seconds)
    for master, other in permutations(cluster.masters, 2):
        master.leadership.clock.record(other.name, cluster.clock.wall_ms())


def jump(cluster: BackupCluster) -> None:
    """Let all clocks be a year ahead for one command."""
    cluster.pass_time(ALONE_AFTER_S + 1, runs_backups=False)
    step_clocks(cluster, YEAR_S)
    with cluster.client() as client:
        client.touch("/future")
    step_clocks(cluster, -YEAR_S)
    assert cluster.leader.state.parts.calendar_ms == cluster.clock.wall_ms() + 1000 * YEAR_S


def admin(client: DfsClient, tmp_path: Path, *words: str) -> str:
    result = CliRunner().invoke(cli, words, obj=Cli(environ={"DFS_SETTINGS": str(tmp_path / "s")}, client=client))
    assert result.exit_code == 0, result.output
    return result.stdout


def test_new_files_get_the_right_time_on_every_leader(cluster: BackupCluster, client: DfsClient) -> None:
    for round_number in range(2):
        jump(cluster)
        future = client.make_directory(f"/ahead{round_number}")
        assert client.admin.reset_time().ahead_ms == pytest.approx(1000 * YEAR_S, abs=10_000)
        for leader in ("m2", "m1"):
            cluster.lead(leader)
            cluster.put("/new")
            cluster.clock.advance(60)
            client.snapshots.create("/", name := f"{leader}-{round_number}")
            snapshot = next(it for it in client.snapshots.list("/") if it.name == name)
            assert snapshot.created_ms == cluster.clock.wall_ms()
            assert client.stat("/new").mtime_ms == cluster.clock.wall_ms() - 60_010
        assert client.stat(f"/ahead{round_number}") == future
        assert client.admin.reset_time().ahead_ms == client.cluster_status().time_ahead_ms == 0


def test_plan_and_right_time_change_nothing(cluster: BackupCluster, client: DfsClient, tmp_path: Path) -> None:
    count = len(cluster.group.entries)
    assert admin(client, tmp_path, "admin", "reset-time").startswith("nothing to do")
    assert len(cluster.group.entries) == count
    jump(cluster)
    count = len(cluster.group.entries)
    assert "would set the cluster time back by 365 days" in admin(client, tmp_path, "admin", "reset-time", "--plan")
    assert len(cluster.group.entries) == count
    assert json.loads(admin(client, tmp_path, "admin", "reset-time", "--json"))["changed"]


def test_repeated_command_resets_once(cluster: BackupCluster) -> None:
    jump(cluster)
    for _ in range(2):
        cluster.run(cluster.leader.leadership.propose_or_raise(SetCalendar(cluster.clock.wall_ms())))
    assert cluster.leader.state.parts.calendar_ms == cluster.clock.wall_ms()


def test_reset_is_refused_while_a_clock_disagrees(
    cluster: BackupCluster, client: DfsClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    jump(cluster)
    wrong_ms = cluster.clock.wall_ms() + 60_000
    cluster.leader.leadership.clock.record(cluster.chunk_server("c2").store.server_id, wrong_ms)
    monkeypatch.setattr(cluster.master("m3").leadership.clock, "own_ms", lambda: wrong_ms - 120_000)
    with pytest.raises(Conflict, match=r"chunk server c2 by \+60 s, master m3 by -60 s"):
        client.admin.reset_time()
    assert not cluster.leader.state.clock_offset_ms
    cluster.stop_master("m3")
    cluster.down.add("c2")
    cluster.pass_time(20, runs_backups=False)
    assert client.admin.reset_time().ahead_ms


def test_old_samples_on_a_follower_do_not_move_the_time_ahead_again(cluster: BackupCluster, client: DfsClient) -> None:
    jump(cluster)
    for node in ("m1", "m3", "c1"):
        cluster.master("m2").leadership.clock.record(node, cluster.clock.wall_ms() + 1000 * YEAR_S)
    client.admin.reset_time()
    cluster.lead("m2")
    assert client.make_directory("/new").mtime_ms == cluster.clock.wall_ms()


def test_orphans_stay_orphans_and_chunks_in_flight_can_be_committed() -> None:
    with World() as world:
        server = world.server

        def allocate() -> NewChunk:
            return NewChunk(world.admin.do(m.Allocate, 1, 1).chunks[0].handle, 10, 7, (server.server_id,))

        def commit(path: str, chunk: NewChunk) -> str:
            return world.admin.code(m.CommitFile, path, (chunk,), (NewExtent(0, 0, 10),), 1)

        orphan = allocate()
        world.trio.clock.advance(ALONE_AFTER_S + 1)
        world.trio.clock.step_wall(YEAR_S)
        world.admin.do(m.MakeDirectory, "/future")
        world.trio.clock.step_wall(-YEAR_S)
        world.run(server.beat())
        in_flight = allocate()
        assert allocated_ms(orphan.handle) < world.state.parts.horizon_ms
        assert world.admin.do(m.ResetTime).ahead_ms
        new, late = allocate(), allocate()
        assert [commit("/a", orphan), commit("/b", in_flight), commit("/c", new)] == ["conflict", "ok", "ok"]
        world.trio.clock.advance(world.state.parts.orphan_grace_ms / 1000 + 1)
        assert commit("/d", late) == "conflict"


def test_trash_and_garbage_keep_the_time_that_they_have_left(tmp_path: Path) -> None:
    with BackupCluster(tmp_path, backup_interval_s=0.0) as cluster, cluster.client() as client:
        leader, keep_s = cluster.leader, cluster.config.trash_keep_s
        for path in ("/trashed", "/garbage"):
            cluster.put(path)
        jump(cluster)
        client.delete("/trashed")
        cluster.delete("/garbage")
        client.admin.reset_time()
        (entry,) = client.list_trash()
        assert entry.expires_ms == pytest.approx(cluster.clock.wall_ms() + 1000 * keep_s, abs=10_000)
        found = []
        for seconds in (cluster.config.garbage_grace_s - 20, 40, keep_s - cluster.config.garbage_grace_s - 40, 40):
            cluster.pass_time(seconds)
            cluster.run(TrashTask(leader.state, leader.leadership, cluster.clock).run_once())
            found.append((cluster.replica_count(), len(leader.state.parts.trash)))
        assert found == [(6, 1), (3, 1), (3, 1), (3, 0)]


def test_schedule_resumes_and_keeps_its_snapshots(cluster: BackupCluster, client: DfsClient) -> None:
    def names() -> list[str]:
        cluster.run(cluster.leader.schedules.run_once())
        return [snapshot.name for snapshot in client.snapshots.list("/")]

    client.snapshots.set_schedule("/", daily=5)
    jump(cluster)
    assert len(names()) == 1
    assert client.admin.reset_time().schedule_count == 1
    assert len(names()) == len(names()) == 2
    cluster.clock.advance(DAY_S)
    assert len(names()) == 3


def test_keys_that_expired_early_are_explained_and_return(
    cluster: BackupCluster, client: DfsClient, tmp_path: Path
) -> None:
    expires_ms = cluster.clock.wall_ms() + 90 * DAY_MS
    key = client.keys.create("ada", "/ada", "read", expires_ms=expires_ms)
    client.keys.create("old", "/old", "read", expires_ms=cluster.clock.wall_ms() + 1000)
    cluster.clock.advance(2)
    jump(cluster)
    with client.as_key(key) as user, pytest.raises(AuthenticationFailed, match=HINT):
        user.stat("/ada")
    with pytest.raises(InvalidArgument, match=HINT):
        client.keys.create("bob", "/bob", "read", expires_ms=expires_ms)
    with pytest.raises(InvalidArgument, match=HINT):
        client.keys.rotate("ada")
    with pytest.raises(InvalidArgument, match=r"\(--expires\)$"):
        client.keys.rotate("old")
    assert {it["status"] for it in json.loads(admin(client, tmp_path, "key", "ls", "--json"))} == {"expired"}
    assert "reset-time" in admin(client, tmp_path, "key", "ls")
    assert client.admin.reset_time().keys == ("ada",)
    client.keys.create("bob", "/bob", "read", expires_ms=expires_ms)
    with client.as_key(key) as user:
        assert user.stat("/ada")
        cluster.clock.advance(91 * DAY_S)
        with pytest.raises(AuthenticationFailed, match="has expired"):
            user.stat("/ada")


def test_later_backup_supersedes_one_from_the_future(cluster: BackupCluster, client: DfsClient) -> None:
    jump(cluster)
    future = cluster.take_backup()
    client.admin.reset_time()
    cluster.put("/after")
    assert cluster.take_backup().taken_ms > future.taken_ms
    assert "/after" in cluster.restored_files()


@pytest.mark.parametrize("is_reset_first", [True, False])
@pytest.mark.parametrize("is_import", [True, False])
def test_restored_state_has_or_can_get_the_right_time(
    cluster: BackupCluster, client: DfsClient, *, is_reset_first: bool, is_import: bool
) -> None:
    jump(cluster)
    if is_reset_first:
        client.admin.reset_time()
    cluster.take_backup()
    state = cluster.restored_state()
    if is_import:
        state = load_export(list(export_lines(cluster.leader.state.dump(), cluster="c", log_index=1)), "the export")
    cluster.install(state)
    with cluster.client() as restarted:
        assert bool(restarted.admin.reset_time().ahead_ms) != is_reset_first
        cluster.clock.advance(1)
        assert restarted.make_directory("/new").mtime_ms == cluster.clock.wall_ms()
    assert cluster.put("/file")


def test_idle_cluster_advances_its_clock_at_full_speed(cluster: BackupCluster, client: DfsClient) -> None:
    jump(cluster)
    client.admin.reset_time()
    leader = cluster.leader
    before_ms = leader.state.clock_ms
    cluster.clock.advance(DAY_S)
    cluster.run(OptionsTask(cluster.config, leader.state, leader.leadership).run_once())
    assert leader.state.clock_ms == before_ms + DAY_MS


def test_change_feed_reports_a_gap(cluster: BackupCluster, client: DfsClient) -> None:
    def poll(feed: int, after: int) -> m.FollowChangesReply:
        return cluster.run(
            cluster.leader.service.handle(
                m.FollowChanges(session=bytes(16), feed=feed, after=after, wait_ms=0), context
            )
        )

    context = RequestContext("test:1", 1, Deadline.after(30), NODE)
    jump(cluster)
    first = poll(0, 0)
    assert not poll(first.feed, first.last).is_gap
    client.admin.reset_time()
    assert poll(first.feed, first.last).is_gap


def test_backups_and_the_pins_of_exports_follow_their_intervals(cluster: BackupCluster, client: DfsClient) -> None:
    jump(cluster)
    first = cluster.take_backup()
    client.admin.reset_time()
    cluster.put("/after")
    state, request = cluster.leader.state, m.KeepExport(0, 0, cluster.clock.wall_ms())
    cluster.run(cluster.leader.service.handle(request, RequestContext("test:1", 1, Deadline.after(30), NODE)))
    cluster.pass_time(cluster.config.backup_interval_s - 60)
    assert (state.parts.backups.newest, len(state.parts.backups.export_pins)) == (first, 1)
    cluster.pass_time(120)
    assert state.parts.backups.newest != first
    cluster.pass_time(cluster.config.export_keep_s)
    assert not state.parts.backups.export_pins


def test_maintenance_ends_on_time(cluster: BackupCluster, client: DfsClient) -> None:
    jump(cluster)
    client.admin.reset_time()
    cluster.clock.advance(5)
    until_ms = cluster.clock.wall_ms() + 60_000
    assert client.servers.maintain("c1", 60).until_ms == until_ms
    for seconds, expected in ((59, until_ms), (2, 0)):
        cluster.pass_time(seconds, runs_backups=False)
        assert max(server.mode_until_ms for server in client.cluster_status().servers) == expected
