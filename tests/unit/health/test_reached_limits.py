"""A cluster that has reached a cluster-wide limit is degraded."""

from click.testing import CliRunner

from dfs.cli.context import Cli
from dfs.cli.group import cli
from dfs.master.state.clients.sessions import IDLE_KEPT_MS, SessionTable
from dfs.master.state.queries import limits
from dfs.net import messages as m
from dfs.net.parts import NewExtent
from tests.support.in_process.cluster import MemoryCluster
from tests.support.in_process.keys import World
from tests.support.in_process.single_master import Master


def test_status_names_the_limit_and_the_remedy(tmp_path, monkeypatch):
    monkeypatch.setattr(limits, "NODES_MAX", 1)
    with MemoryCluster(tmp_path) as cluster, cluster.client() as client:
        client.touch("/f")
        result = CliRunner().invoke(cli, ["status"], obj=Cli(client=client), catch_exceptions=False)
    text = " ".join(result.output.split())
    assert result.exit_code
    assert "limit on files and directories" in text
    assert "dfs trash empty" in text


def test_a_key_learns_why_its_writes_fail(monkeypatch):
    monkeypatch.setattr(limits, "NODES_MAX", 1)
    with World() as world:
        assert world.key("k").do(m.GetClusterStatus).reached_limits == ("entries",)


def test_a_limit_is_reported_only_while_it_applies(monkeypatch):
    monkeypatch.setattr(limits, "EXTENTS_TOTAL_MAX", 100)
    master = Master()
    parts = master.state.parts
    parts.sessions = SessionTable(1)
    assert limits.reached_limits(parts, master.now_ms) == ()
    master.do(m.CommitFile, "/f", master.content(1)[0], (NewExtent(0, 0, 1),) * 99, 1)
    master.do(m.Truncate, "/f", 1000)
    assert limits.reached_limits(parts, master.now_ms) == ("extents", "sessions")
    assert limits.reached_limits(parts, master.now_ms + IDLE_KEPT_MS) == ("extents",)
