"""`dfs key enable` waits until the chunk servers know of the keys, and reports what it has enabled."""

import json
from unittest.mock import patch

import pytest
from click.testing import CliRunner

from dfs.cli.context import Cli
from dfs.cli.group import cli
from dfs.errors import DeadlineExceeded, NoQuorum
from dfs.net import messages as m
from dfs.runtime.clock import Deadline
from tests.support.in_process.cluster import CAPACITY, MemoryCluster

pytestmark = pytest.mark.long


@pytest.fixture
def cluster(tmp_path):
    with MemoryCluster(tmp_path, chunk_servers=1) as cluster:
        yield cluster


def beat(cluster):
    (master,), server_id = cluster.masters, cluster.chunk_servers[0].store.server_id
    heartbeat = m.Heartbeat(server_id, master.view.get(server_id).incarnation, CAPACITY, CAPACITY, 0, 0, ())
    assert not cluster.run(master.reports.heartbeat(heartbeat)).must_register


def report(cluster):
    (master,), server_id = cluster.masters, cluster.chunk_servers[0].store.server_id
    page = m.ChunkReport(server_id, master.view.get(server_id).incarnation, 2, 0, is_last=True, replicas=())
    cluster.run(master.reports.report(page, Deadline.after(60)))


def elect(cluster):
    cluster.masters[0].view.reset(cluster.masters[0].clock.monotonic())


def register(cluster):
    """Register the server again; it also sends one heartbeat."""
    cluster.lead("m1")


def die(cluster):
    cluster.masters[0].view.get(cluster.chunk_servers[0].store.server_id).last_seen_s -= 2 * cluster.config.dead_after_s


@pytest.mark.parametrize(
    "events",
    [(beat, beat), (report, report, beat, beat), (elect, elect, register, beat), (beat, die)],
    ids=["heartbeats", "reports", "election", "dead"],
)
def test_the_wait_ends_with_the_second_heartbeat_or_the_death_of_a_server(cluster, events):
    left = list(events)
    with cluster.client() as client, patch("dfs.client.api.keys.time") as time:
        time.sleep.side_effect = lambda _: left.pop(0)(cluster)
        client.keys.wait_for_servers()
    assert not left


def test_the_wait_names_a_silent_server_at_its_deadline(cluster):
    with (
        cluster.client() as client,
        patch("dfs.client.api.keys.Deadline", **{"after.return_value": Deadline.after(0)}),
        pytest.raises(DeadlineExceeded, match=r"next heartbeat: c1$"),
    ):
        client.keys.wait_for_servers()


@pytest.mark.parametrize("failing", ["wait_for_servers", "enable"])
def test_an_error_does_not_hide_the_enabled_keys(cluster, failing):
    def enable(*options):
        outcomes = [key, NoQuorum("no leader")] if failing == "enable" else NoQuorum("no leader")
        with patch.object(type(client.keys), failing, side_effect=outcomes):
            result = CliRunner().invoke(cli, ["key", "enable", "a", "unknown", *options], obj=Cli(client=client))
        assert (result.exit_code, "no leader" in result.stderr) == (4, True)
        return result.stdout

    with cluster.client() as client:
        key = client.keys.create("a", "/a", "read")
        assert enable() == "enabled access key a\n"
        assert [it["name"] for it in json.loads(enable("--json"))] == ["a"]
