"""Real peers of releases before the last one either work correctly with this release, or are refused with advice."""

import contextlib
import os
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from dfs.admin.local.cluster import LocalCluster
from dfs.rules.feature_level import LEVEL_PREVIOUS
from dfs.testing.cluster import WAIT_S, wait_until
from tests.compat.clusters import give_free_ports, release, running
from tests.compat.commands import ROOT, Commands, summary
from tests.compat.releases import LAST_RELEASE, last_release_at, source_of

pytestmark = [pytest.mark.full, pytest.mark.timeout(300)]
FIRST, SIXTH = last_release_at(1), last_release_at(6)
DATA = os.urandom(300_000)
CLUSTER_INI = """\
[cluster]
name = mixed
secret_file = data/cluster.secret
run_dir = data/run
replication = 1
disk_reserve = 16 MiB
client_timeout = 10 s

[master:m1]
address = 127.0.0.1:1
raft_address = 127.0.0.1:11
data_dir = data/m1

[chunk:c1]
address = 127.0.0.1:31
data_dirs = data/c1
"""


class Mixed:
    """A cluster of one master and one chunk server, each of which can be restarted from another release."""

    def __init__(self, daemons: LocalCluster, launchers: dict[str, tuple[str, ...]]) -> None:
        self.daemons, self._launchers = daemons, launchers

    def restart(self, name: str, tree: Path) -> None:
        self.daemons.stop(name)
        self._launchers[name] = release(tree)
        self.daemons.start(name)

    def commands(self, tree: Path) -> Commands:
        return Commands(self.daemons.config.source, tree)

    def wait_logged(self, name: str, pattern: str) -> None:
        wait_until(lambda: re.search(pattern, self.daemons.log_tail(name, 1000)), WAIT_S, f"{name} logs {pattern}")

    def stored(self) -> dict[Path, bytes]:
        """Return the chunk server's files that hold a part of `DATA`."""
        files = (path for path in (self.daemons.config.source.parent / "data" / "c1").rglob("*") if path.is_file())
        return {path: content for path in files if DATA[:1000] in (content := path.read_bytes())}


@contextlib.contextmanager
def cluster_of(tree: Path, place: Path) -> Iterator[Mixed]:
    """Run a cluster from the source in `tree`, with `DATA` in the file /file."""
    cluster_ini = place / "cluster.ini"
    cluster_ini.write_text(CLUSTER_INI)
    give_free_ports(cluster_ini)
    (place / "file").write_bytes(DATA)
    launchers = dict.fromkeys(("m1", "c1"), release(tree))
    with running(cluster_ini, launchers, must_be_healthy=False) as daemons, Commands(cluster_ini, tree) as own:
        wait_until(lambda: not own.run("status").returncode, WAIT_S, "the cluster is healthy")
        own.do("put", place / "file", "/file")
        yield Mixed(daemons, launchers)


def check_refused(commands: Commands, advice: str, *words: str) -> None:
    done = commands.run(*words)
    assert done.returncode, summary(done)
    assert re.search(advice, (done.stdout + done.stderr).decode()), summary(done)


def test_a_client_of_the_first_release_is_refused(tmp_path: Path, tmp_path_factory: pytest.TempPathFactory) -> None:
    with cluster_of(ROOT, tmp_path) as cluster, cluster.commands(source_of(FIRST, tmp_path_factory)) as old:
        check_refused(old, "upgrade the older one", "mkdir", "/new")
        with cluster.commands(ROOT) as new:
            assert [entry["path"] for entry in new.json("ls", "/")] == ["/file"]


def test_a_client_of_release_0_6_works(tmp_path: Path, tmp_path_factory: pytest.TempPathFactory) -> None:
    with cluster_of(ROOT, tmp_path) as cluster, cluster.commands(source_of(SIXTH, tmp_path_factory)) as old:
        assert old.do("cat", "/file") == DATA
        old.do("put", tmp_path / "file", "/copy")
        old.do("mv", "/copy", "/moved")
        with cluster.commands(ROOT) as new:
            assert new.do("cat", "/moved") == DATA


@pytest.mark.parametrize(("commit", "node", "advice"), [(FIRST, "m1", "upgrade it"), (SIXTH, "c1", "stop all nodes")])
def test_an_old_chunk_server_is_refused(
    tmp_path: Path, tmp_path_factory: pytest.TempPathFactory, commit: str, node: str, advice: str
) -> None:
    with cluster_of(source_of(commit, tmp_path_factory), tmp_path) as cluster, cluster.commands(ROOT) as new:
        cluster.restart("m1", ROOT)
        cluster.wait_logged(node, advice)
        cluster.restart("c1", ROOT)
        wait_until(lambda: new.run("cat", "/file").stdout == DATA, WAIT_S, "the upgraded server serves the file")


@pytest.mark.parametrize(
    ("commit", "advice"), [(FIRST, "too old and must be upgraded"), (SIXTH, "stop all nodes, and upgrade them")]
)
def test_a_chunk_server_refuses_old_masters_and_keeps_its_data(
    tmp_path: Path, tmp_path_factory: pytest.TempPathFactory, commit: str, advice: str
) -> None:
    tree = source_of(commit, tmp_path_factory)
    with cluster_of(tree, tmp_path) as cluster, cluster.commands(tree) as old:
        cluster.daemons.stop("c1")
        assert (before := cluster.stored())
        cluster.restart("c1", ROOT)
        cluster.wait_logged("c1", advice)
        assert cluster.stored() == before
        cluster.restart("c1", tree)
        wait_until(lambda: old.run("cat", "/file").stdout == DATA, WAIT_S, "the old server serves the file again")


@pytest.mark.parametrize(
    ("commit", "advice"),
    [(FIRST, "too old and must be upgraded"), (SIXTH, "feature level .*stop all nodes, and upgrade them")],
)
def test_a_client_refuses_an_old_cluster(
    tmp_path: Path, tmp_path_factory: pytest.TempPathFactory, commit: str, advice: str
) -> None:
    tree = source_of(commit, tmp_path_factory)
    with cluster_of(tree, tmp_path) as cluster, cluster.commands(ROOT) as new, cluster.commands(tree) as old:
        for words in ("rm", "/file"), ("put", str(tmp_path / "file"), "/copy"):
            check_refused(new, advice, *words)
        if commit != FIRST:  # whose masters do not answer at all
            check_refused(new, advice, "status")
        assert old.do("cat", "/file") == DATA
        assert old.run("stat", "/copy").returncode


def test_up_starts_no_node_beside_old_masters(tmp_path: Path, tmp_path_factory: pytest.TempPathFactory) -> None:
    with cluster_of(source_of(SIXTH, tmp_path_factory), tmp_path) as cluster, cluster.commands(ROOT) as new:
        cluster.daemons.stop("c1")
        for words in ("up", "c1"), ("up",), ("status",), ("doctor",):
            result = new.run(*words)
            output = (result.stdout + result.stderr).decode()
            assert result.returncode
            assert "stop all nodes, and upgrade them; see `dfs help upgrade`" in output
            assert not re.search("one at a time|try again|admin recover", output)
            assert "c1" not in cluster.daemons.pids()


def test_a_client_can_finish_the_upgrade_to_the_last_release(
    tmp_path: Path, tmp_path_factory: pytest.TempPathFactory
) -> None:
    with cluster_of(source_of(SIXTH, tmp_path_factory), tmp_path) as cluster, cluster.commands(ROOT) as new:
        for name in cluster.daemons.names:
            cluster.restart(name, source_of(LAST_RELEASE, tmp_path_factory))
        check_refused(new, "run `dfs admin finish-upgrade`", "cat", "/file")
        wait_until(lambda: not new.run("admin", "finish-upgrade").returncode, WAIT_S, "the upgrade finishes")
        assert new.json("admin", "finish-upgrade")["level"] == LEVEL_PREVIOUS
        assert new.do("cat", "/file") == DATA
