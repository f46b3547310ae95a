"""The age of mirrors in the health checks, the commands and the metrics."""

import json
from dataclasses import replace

import pytest
from click.testing import CliRunner
from prometheus_client.parser import text_string_to_metric_families

from dfs.admin.health_collector import Extra, observe
from dfs.cli.context import Cli
from dfs.cli.group import cli
from dfs.documents import mirror_json
from dfs.health import selections
from dfs.health.checks.mirrors import check_mirrors
from dfs.health.codes import Code
from dfs.health.observation import Observation
from dfs.master.metrics import MasterMetrics
from dfs.mirror import promote
from dfs.net import messages as m
from dfs.net.metrics_port import metrics_renderer
from tests.support.doubles.mirrors import make_mirror
from tests.support.in_process.cluster import MemoryCluster

ODD = '/a "b"\n\x1b[2J\u202e\\'
DAY_S = 86_400


@pytest.fixture
def cluster(tmp_path):
    with MemoryCluster(tmp_path) as made:
        yield made


@pytest.fixture
def client(cluster):
    with cluster.client() as made:
        yield made


@pytest.fixture
def dfs(cluster, tmp_path):
    def run(*arguments):
        with cluster.client() as client:
            runner = CliRunner(env={"DFS_SETTINGS": str(tmp_path / "settings.json")})
            return runner.invoke(cli, arguments, obj=Cli(client=client), catch_exceptions=False)

    return run


@pytest.mark.parametrize(
    ("now_ms", "is_incomplete", "is_promoted", "state", "age_s", "codes"),
    [
        (0, False, False, "ok", 0, [None]),
        (61_000, True, False, "incomplete", 60, [None]),
        (61_001, True, False, "stale", 60.001, [Code.MIRROR_STALE]),
        (61_001, False, True, "promoted", None, []),
    ],
)
def test_state_and_finding_follow_the_age(now_ms, is_incomplete, is_promoted, state, age_s, codes):
    mirror = m.MirrorStatus("/m", "main:/d", "s", 1000, 50_000, 60, is_incomplete, is_promoted, 0)
    document = mirror_json(mirror, now_ms)
    assert (document["state"], document["age_s"]) == (state, age_s)
    assert [it.code for it in check_mirrors(Observation(mirrors=[mirror], asked_ms=(now_ms, now_ms)))] == codes


def test_only_the_metrics_select_mirror_findings():
    codes = {Code.MIRROR_STALE, Code.MIRROR_LOCAL_CHANGES}
    assert [name for name, it in vars(selections).items() if name.isupper() and it & codes] == ["LEADER_EXPORTS"]


def test_stale_mirror_degrades_the_status_until_it_is_promoted(client, dfs):
    make_mirror(client, "/m", age_s=DAY_S)
    client.snapshots.create("/m", f"{m.LOCAL_CHANGES}1")
    result = dfs("status")
    assert result.exit_code == 1
    assert "mirror '/m' is 1d00h old" in result.output.splitlines()[0]
    assert result.output.splitlines()[-1].split() == ["/m", "stale", "1d00h", "1h00m", "1", "s1", "main:/data"]
    assert result.output.endswith(dfs("snapshot", "mirrors").output)
    promote(client, "/m")
    status = json.loads(dfs("status", "--json").output)
    assert not [problem for problem in status["problems"] if "mirror" in problem]
    assert [it["code"] for it in status["findings"] if it["topic"] == "mirror"] == ["mirror_local_changes"]
    assert status["mirrors"] == json.loads(dfs("snapshot", "mirrors", "--json").output) != []


def test_mirrors_command_lists_one_subtree(client, dfs):
    assert dfs("snapshot", "mirrors").output == "there are no mirrors\n"
    make_mirror(client, "/a/m", age_s=DAY_S, snapshot="")
    make_mirror(client, "/b")
    (found,) = json.loads(dfs("snapshot", "mirrors", "/a", "--json").output)
    assert [found[key] for key in ("directory", "state", "snapshot", "pulled")] == ["/a/m", "incomplete", None, None]
    assert dfs("snapshot", "mirrors", "/none").exit_code == 3


def test_names_are_escaped(client, dfs):
    make_mirror(client, ODD, age_s=DAY_S, source=ODD, snapshot=ODD[1:])
    client.snapshots.create(ODD, f"{m.LOCAL_CHANGES}1")
    assert dfs("status").output.count(r'a "b"\n\x1b[2J\u202e') == 4
    findings = check_mirrors(observe(client, None, Extra.MIRRORS))
    assert [(it.what + it.why + it.todo).isprintable() for it in findings] == [True, True]


def test_age_does_not_depend_on_the_clock_of_the_observer(client):
    make_mirror(client, "/m", age_s=DAY_S)
    seen = replace(observe(client, None, Extra.MIRRORS), asked_ms=(0, 0))
    assert [it.code for it in check_mirrors(seen)] == [Code.MIRROR_STALE]


def test_metrics_have_the_age_of_mirrors_that_are_not_promoted(cluster, client):
    for path in (ODD, "/promoted"):
        make_mirror(client, path, age_s=DAY_S)
    promote(client, "/promoted")

    async def scrape():
        return metrics_renderer(MasterMetrics(cluster.master("m1"), lambda: 0).families)().decode()

    families = text_string_to_metric_families(cluster.run(scrape()))
    found = {it.name: {tuple(one.labels.values()): one.value for one in it.samples} for it in families}
    assert {labels: age_s // DAY_S for labels, age_s in found["dfs_mirror_age_seconds"].items()} == {(ODD,): 1}
    assert found["dfs_mirror_max_age_seconds"] == {(ODD,): 3600}
    assert found["dfs_health_findings"]["mirror_stale", "fail"] == 1


def test_schedule_of_a_mirror_neither_collides_with_a_pulled_snapshot_nor_hides_the_age(cluster, client, monkeypatch):
    master, name = cluster.master("m1"), "every-5m-20400101-0000"
    monkeypatch.setattr(master.leadership, "now_ms", lambda: 2_208_988_800_000)
    make_mirror(client, "/m", age_s=DAY_S, snapshot=name)
    before = [*client.snapshots.mirrors()]
    client.snapshots.set_schedule("/m", every_s=300, keep=1)
    cluster.run(master.schedules.run_once())
    assert [snapshot.name for snapshot in client.snapshots.list("/m")] == [name, f"{name}.1"]
    assert [*client.snapshots.mirrors()] == before
