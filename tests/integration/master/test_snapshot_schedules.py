"""Snapshot schedules, through the library and the CLI, on three masters with a fake clock."""

import io
import json
from datetime import UTC, datetime

import pytest
from click.testing import CliRunner

from dfs.cli.context import Cli
from dfs.cli.group import cli
from dfs.errors import InvalidArgument, LimitExceeded, NotADirectory, NotFound, ReadOnly
from dfs.health.checks.schedules import check_schedules
from dfs.health.codes import Level
from dfs.health.observation import Observation
from dfs.master.admin.export import export_lines, load_export
from dfs.master.files import schedules
from dfs.master.state.handlers import schedule_commands, snapshot_commands
from dfs.master.state.handlers.schedule_commands import due_schedules, list_schedules
from dfs.net import messages as m
from dfs.testing.cluster import ClusterUnderTest, wait_until
from tests.support.in_process.cluster import MemoryCluster

pytestmark = [pytest.mark.long, pytest.mark.guarantee("A schedule takes one snapshot per period")]


HOUR_MS = 3_600_000
SUNDAY_MS = int(datetime(2040, 1, 1, 22, 30, tzinfo=UTC).timestamp() * 1000)


class World:
    """A cluster whose leaders give their commands the timestamp `now_ms`."""

    def __init__(self, cluster, client):
        self.cluster, self.client, self.snapshots = cluster, client, client.snapshots
        self.leader, self.now_ms = "m1", SUNDAY_MS
        client.make_directory("/d")

    def fake_time(self, monkeypatch):
        for master in self.cluster.masters:
            monkeypatch.setattr(master.leadership, "now_ms", lambda: self.now_ms)

    def run(self, hours=0.0, minutes=0):
        self.now_ms += int(hours * HOUR_MS) + 60_000 * minutes
        master = self.cluster.master(self.leader)
        self.cluster.run(master.schedules.run_once())
        master.state.check_invariants()

    def names(self, path="/"):
        return [snapshot.name for snapshot in self.snapshots.list(path)]


@pytest.fixture
def real_time(tmp_path):
    with MemoryCluster(tmp_path, masters=3) as cluster, cluster.client() as client:
        yield World(cluster, client)


@pytest.fixture
def world(real_time, monkeypatch):
    real_time.fake_time(monkeypatch)
    return real_time


def test_schedules_take_one_snapshot_per_period_and_keep_the_newest(world):
    world.snapshots.set_schedule("/d", hourly=2, daily=3, weekly=1)
    world.run()
    world.run(0.4)
    assert world.names() == ["daily-20400101-2230", "hourly-20400101-2230", "weekly-20400101-2230"]
    world.run(0.1)
    world.run(1)
    assert world.names() == [
        *("daily-20400101-2230", "daily-20400102-0000"),
        *("hourly-20400101-2300", "hourly-20400102-0000"),
        "weekly-20400102-0000",
    ]
    assert [(one.period, (one.due_ms - world.now_ms) // HOUR_MS) for one in world.snapshots.schedules()] == [
        ("hourly", 1),
        ("daily", 24),
        ("weekly", 168),
    ]


def test_schedule_runs_once_per_period_through_leader_changes_and_outages(world):
    world.snapshots.set_schedule("/d", hourly=3)
    (command,) = due_schedules(world.cluster.master("m1").state.parts, world.now_ms)
    world.run()
    world.cluster.lead("m2")
    world.leader = "m2"
    world.run(0.1)
    assert world.cluster.run(world.cluster.master("m2").leadership.propose_or_raise(command)) == m.Done()
    assert world.names() == ["hourly-20400101-2230"]
    world.run(1000)
    world.run()
    assert world.names() == ["hourly-20400101-2230", "hourly-20400212-1436"], "an outage expires and repeats nothing"
    state = world.cluster.master("m2").state
    imported = load_export(export_lines(state.dump(), cluster="c", log_index=1), "the export")
    assert list_schedules(imported.parts, m.ListSchedules("/")) == list_schedules(state.parts, m.ListSchedules("/"))
    imported.check_invariants()


def test_schedule_never_removes_a_snapshot_that_it_did_not_take(world):
    world.snapshots.create("/d", "hourly-20400101-2230")
    world.snapshots.set_schedule("/d", hourly=1)
    world.run()
    assert world.names() == ["hourly-20400101-2230", "hourly-20400101-2230.1"]
    world.run(1)
    world.snapshots.remove("/d", "hourly-20400101-2330")
    world.snapshots.create("/d", "hourly-20400101-2330")
    world.run(1)
    world.snapshots.remove_schedule("/d")
    world.run(1)
    world.snapshots.set_schedule("/d", hourly=1)
    world.run(1)
    world.run(1)
    assert [name[-4:] for name in world.names()] == ["2230", "2330", "0030", "0330"]


def test_schedule_follows_its_directory_through_rename_and_trash(world):
    client = world.client
    client.make_directory("/d/e")
    world.snapshots.set_schedule("/d/e", hourly=1)
    client.rename("/d", "/moved")
    client.make_directory("/d/e", parents=True)
    client.delete("/moved", recursive=True)
    world.run()
    assert (world.names(), [*world.snapshots.schedules()]) == ([], [])
    client.undelete("/moved")
    world.run()
    assert [snapshot.directory for snapshot in world.snapshots.list()] == ["/moved/e"]
    world.snapshots.remove("/moved/e", world.names()[0])
    client.remove_directory("/moved/e")
    world.run(1)
    assert not len(world.cluster.master("m1").state._parts.schedules)


def test_failing_schedule_is_reported_and_recovers(world, monkeypatch):
    monkeypatch.setattr(snapshot_commands, "SNAPSHOTS_MAX", 2)
    monkeypatch.setattr(schedules, "RETRY_S", 0.0)
    world.snapshots.create("/d", "manual")
    world.snapshots.set_schedule("/d", hourly=2)
    world.run()
    world.run(1)
    (finding,) = check_schedules(Observation(schedules=[*world.snapshots.schedules()], asked_ms=(world.now_ms, 0)))
    assert (finding.level, finding.where, "limit of 2 snapshots" in finding.what) == (Level.FAIL, "/d", True)
    assert world.names() == ["hourly-20400101-2230", "manual"]
    world.snapshots.remove("/d", "manual")
    world.run()
    world.run(1)  # at the limit, a snapshot can still replace an expired one
    assert world.names() == ["hourly-20400101-2330", "hourly-20400102-0030"]
    found = [*world.snapshots.schedules()]
    seen = [Observation(schedules=found, asked_ms=(world.now_ms + late, 0)) for late in (0, HOUR_MS)]
    levels = [one.level for observation in seen for one in check_schedules(observation)]
    assert levels == [Level.OK, Level.WARN]


def test_scheduled_snapshot_has_the_appended_records(real_time):
    client = real_time.client
    client.touch("/d/log")
    client.snapshots.set_schedule("/d", daily=1)
    with client.appender("/d/log") as appender:
        appender.append(b"record").result()
        real_time.run()
    client.get(f"/d/.snapshot/{real_time.names()[0]}/log", content := io.BytesIO())
    assert content.getvalue() == b"record"


def test_invalid_schedules_are_refused_and_listings_are_paged(world, monkeypatch):
    monkeypatch.setattr(schedule_commands, "SCHEDULES_MAX", 3)
    monkeypatch.setattr(m, "SCHEDULES_PAGE_MAX", 1)
    world.client.touch("/f")
    world.snapshots.create("/d", "s")
    for path, keep, error in [
        ("/f", 1, NotADirectory),
        ("/none", 1, NotFound),
        ("/d/.snapshot/s", 1, ReadOnly),
        ("/d", -1, InvalidArgument),
        ("/d", 1001, InvalidArgument),
    ]:
        with pytest.raises(error):
            world.snapshots.set_schedule(path, daily=keep)
    world.snapshots.set_schedule("/d", hourly=1, daily=1)
    with pytest.raises(LimitExceeded):
        world.snapshots.set_schedule("/", hourly=1, daily=1)
    world.snapshots.set_schedule("/", weekly=1)
    assert [one.directory for one in world.snapshots.schedules()] == ["/", "/d", "/d"]
    assert [one.directory for one in world.snapshots.schedules("/d")] == ["/d", "/d"]


def test_schedule_commands(world, tmp_path):
    def dfs(*arguments):
        runner = CliRunner(env={"DFS_SETTINGS": str(tmp_path / "settings.json")})
        with world.cluster.client() as client:
            return runner.invoke(cli, ["snapshot", "schedule", *arguments], obj=Cli(client=client))

    assert dfs().output == "there are no snapshot schedules\n"
    assert dfs("set", "/d").exit_code == 2
    dfs("set", "/d", "--hourly", "24", "--daily", "7")
    world.run()
    (found,) = json.loads(dfs("set", "/d", "--hourly", "0", "--json").output)
    assert (found["period"], found["keep"], found["newest"], found["error"]) == (
        "daily",
        7,
        "daily-20400101-2230",
        None,
    )
    assert dfs("ls").output.splitlines()[1].split()[:4] == ["daily", "7", "1", "daily-20400101-2230"]
    assert dfs("rm", "/d").output == "removed the daily schedule of /d; kept 1 snapshot\n"
    assert "has no snapshot schedule" in dfs("rm", "/d").output
    assert [dfs("set", "/d", "--every", text, "--keep", "1").exit_code for text in ("90s", "0m", "5")] == [2, 2, 2]
    (found,) = json.loads(dfs("set", "/d", "--every", "5m", "--keep", "12", "--json").output)
    assert (found["period"], found["period_s"], found["keep"]) == ("every-5m", 300, 12)
    assert dfs("rm", "/d").output == "removed the every-5m schedule of /d; kept 0 snapshots\n"
    assert dfs().output == "there are no snapshot schedules\n"


def test_interval_schedule_runs_beside_the_others_and_avoids_taken_names(world):
    for name in ("every-5m-20400101-2240", "every-5m-20400101-2240.1"):
        world.snapshots.create("/d", name)
    world.snapshots.set_schedule("/d", every_s=300, keep=2, hourly=1)
    for _ in range(14):
        world.run(minutes=1)
    times = ("2235", "2240", "2240.1", "2240.2")
    assert world.names() == [*(f"every-5m-20400101-{time}" for time in times), "hourly-20400101-2231"]
    state = world.cluster.master("m1").state
    imported = load_export(export_lines(state.dump(), cluster="c", log_index=1), "the export")
    assert [*imported.parts.schedules] == [*state.parts.schedules]


def test_changed_interval_applies_at_once_and_expires_the_earlier_snapshots(world):
    world.snapshots.set_schedule("/d", every_s=6 * 3600, keep=5)
    world.run()
    world.snapshots.set_schedule("/d", every_s=60)
    world.run(minutes=1)
    assert world.names() == ["every-1m-20400101-2231", "every-6h-20400101-2230"]
    world.snapshots.set_schedule("/d", keep=1)
    world.run(minutes=1)
    world.now_ms += 60_000
    world.snapshots.set_schedule("/d", every_s=1800)  # while a snapshot is due
    world.run()
    world.run(minutes=26)
    assert world.names() == ["every-30m-20400101-2233"]


def test_invalid_interval_schedule_changes_nothing(world):
    intervals = [(every_s, 1) for every_s in (None, 0, -60, 90, 60.5, 86_460, float("nan"), float("inf"))]
    for every_s, keep in [*intervals, (60, None), (60, -1), (60, 1001)]:
        with pytest.raises(InvalidArgument):
            world.snapshots.set_schedule("/d", hourly=1, every_s=every_s, keep=keep)
    with pytest.raises(InvalidArgument):
        world.snapshots._change(lambda call: m.SetSchedules(call, "/d", 1, 1, 1, 1, 1), m.ListSchedulesReply)
    assert not [*world.snapshots.schedules()]


def test_request_of_released_clients_neither_changes_nor_returns_an_interval_schedule(world):
    world.snapshots.set_schedule("/d", every_s=300, keep=2, daily=1)
    assert not world.snapshots._change(lambda call: m.SetSchedule(call, "/d", 0, 0, 0), m.ListSchedulesReply).entries
    assert [one.period for one in world.snapshots.schedules()] == ["every-5m"]


@pytest.mark.parametrize(("period", "minutes"), [("every-1m", 2), ("every-5m", 5), ("every-6h", 10), ("daily", 10)])
def test_lateness_depends_on_the_period(period, minutes):
    found = [m.ScheduleStatus("/d", period, 1, 0, "", due_ms=0)]
    seen = [Observation(schedules=found, asked_ms=(60_000 * minutes + more, 0)) for more in (0, 1)]
    assert [one.level for observation in seen for one in check_schedules(observation)] == [Level.OK, Level.WARN]


def test_real_leader_runs_a_schedule_and_doctor_reports_it(tmp_path):
    with ClusterUnderTest(tmp_path, masters=1, chunk_servers=1) as cluster, cluster.client() as client:
        client.snapshots.set_schedule("/", weekly=2)
        wait_until(lambda: any(client.snapshots.list()), 30, "the first snapshot exists")
        assert b"1 snapshot schedule on time" in cluster.run_cli("doctor").stdout
