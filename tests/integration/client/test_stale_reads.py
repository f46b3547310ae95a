"""Stale reads work without a leader and never exceed the staleness bound. Uses real processes."""

import io
import time
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest
from click.testing import CliRunner

from dfs.cli.context import Cli
from dfs.cli.group import cli
from dfs.errors import InvalidArgument, NoQuorum, NotFound
from dfs.testing.cluster import ClusterUnderTest, wait_until

pytestmark = [pytest.mark.long, pytest.mark.timeout(240)]
CONTENT = bytes(range(256)) * 1000


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[ClusterUnderTest]:
    with ClusterUnderTest(tmp_path, chunk_servers=2, settings={"replication": "2"}) as running:
        yield running


def test_single_master_serves_stale_reads_until_the_bound_expires(cluster: ClusterUnderTest) -> None:
    with cluster.client() as client:
        client.put(io.BytesIO(CONTENT), "/d/file", parents=True)
        leader = cluster.leader()
        left = next(name for name in ("m1", "m2", "m3") if name != leader)

        def is_known() -> bool:
            return any(a.name == left and a.status and 0 <= a.status.stale_s < 5 for a in client.admin.masters())

        written_s = time.monotonic()
        wait_until(lambda: is_known() and time.monotonic() - written_s > 1, 30, f"{left} reports its staleness")
    for name in ("m1", "m2", "m3"):
        if name != left:
            cluster.kill(name)
    killed_s = time.monotonic()
    with cluster.client(stale_s=3600) as client:
        assert client.stat("/d/file").size == len(CONTENT)
        assert [entry.path for entry in client.list("/d")] == ["file"]
        assert b"".join(client.read("/d/file")) == CONTENT
        with pytest.raises(NotFound):
            client.stat("/nowhere")
    for arguments in (["ls", "/d"], ["stat", "/d/file"], ["cat", "/d/file"], ["find", "/"], ["tree", "/"], ["du", "/"]):
        done = cluster.run_cli(*arguments, "--stale", "3600")
        assert done.returncode == 0, done.stderr
    wait_until(lambda: time.monotonic() - killed_s > 0.5, 30, "the bound elapses")
    with cluster.client(stale_s=0.5, timeout_s=5) as client, pytest.raises(NoQuorum):
        client.stat("/d/file")
    with cluster.client(timeout_s=5) as client, pytest.raises(NoQuorum):
        client.stat("/d/file")


@pytest.mark.guarantee("Replacing a master loses nothing")
def test_a_stale_search_for_empty_directories_does_not_ask_for_the_grants(
    cluster: ClusterUnderTest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """That request needs a leader. None is killed here, because a follower then serves a key for only one second."""
    with cluster.client() as client:
        client.put(b"x", "/d/file", parents=True)
        client.keys.key_file(client.keys.create("reader", "/", "read,list")).write(key_file := tmp_path / "key")
    monkeypatch.setattr("dfs.cli.files.version_space.roots_below", lambda *_: pytest.fail("it has asked the leader"))
    environ = {"DFS_KEY_FILE": str(key_file), "DFS_SETTINGS": str(tmp_path / "metadata.json")}
    with closing(Cli(environ=environ)) as context:
        found = CliRunner().invoke(cli, ["find", "/", "-empty", "--stale", "3600"], obj=context)
    assert found.exit_code == 0, found.output


def test_stale_reads_respect_the_staleness_bound(cluster: ClusterUnderTest) -> None:
    """Once the staleness bound has elapsed, every master's reply includes the change."""
    stale_s = 1.0
    with cluster.client() as writer, cluster.client(stale_s=stale_s) as reader:
        for number in range(5):
            writer.make_directory(f"/{number}")
            acknowledged_s = time.monotonic()
            wait_until(lambda then=acknowledged_s: time.monotonic() - then > stale_s, 30, "the bound elapses")  # type: ignore[misc]
            for _ in range(9):  # three reads per master
                assert reader.exists(f"/{number}")


def test_invalid_staleness_bound_is_refused(tmp_path: Path) -> None:
    cluster = ClusterUnderTest(tmp_path)  # never started
    for wrong in (-1.0, 1e9):
        with pytest.raises(InvalidArgument, match="allowed staleness"):
            cluster.client(stale_s=wrong)
    assert cluster.run_cli("ls", "--stale", "-1", "/").returncode == 2
