"""Times before 1970 are stored through every interface, and clamped below the feature level that has them."""

import json
import os
from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path

import pytest

from dfs.client import DfsClient
from dfs.fsspec import DfsFileSystem
from dfs.fsspec.clients import close_clients
from dfs.net.parts import TIME_MS_MIN
from dfs.s3.protocol.conditions import http_date, is_modified
from dfs.s3.protocol.documents import timestamp
from tests.support.in_process.cluster import MemoryCluster
from tests.support.in_process.commands import Dfs

pytestmark = pytest.mark.long

IN_1960_NS = -315_619_200_000_000_000 + 123_456_789
TIMES_NS = (IN_1960_NS, -1_000_000, -1001, -1000, -1, 0, 1)  # -1 microsecond is TIME_NOW, and 0 ms means "now"


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[MemoryCluster]:
    with MemoryCluster(tmp_path_factory.mktemp("times")) as cluster:
        yield cluster


@pytest.fixture
def client(cluster: MemoryCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[DfsClient]:
    monkeypatch.chdir(tmp_path)
    with cluster.client() as client:
        yield client
        for entry in list(client.list("/")):
            client.delete(entry.path, recursive=True, skip_trash=True)


def make_tree() -> dict[str, int]:
    """Create a file and a directory with each time below `tree`, and return the times by name."""
    Path("tree").mkdir()
    times = {f"{kind}{index}": time_ns for index, time_ns in enumerate(TIMES_NS) for kind in "fd"}
    for name, time_ns in times.items():
        path = Path("tree", name)
        path.mkdir() if name.startswith("d") else path.write_text("old")
        os.utime(path, ns=(time_ns, time_ns))
    return times


def local_times(directory: str) -> dict[str, int]:
    return {path.name: path.stat().st_mtime_ns for path in Path(directory).iterdir()}


def test_utime_stores_every_nanosecond_around_1970(client: DfsClient) -> None:
    client.touch("/f")
    for time_ns in TIMES_NS:
        client.utime("/f", ns=(0, time_ns))
        assert client.stat("/f").mtime_ns == time_ns
    client.utime("/f", ns=(0, -(10**30)))
    assert client.stat("/f").mtime_ms == TIME_MS_MIN


def test_put_and_get_preserve_early_times(client: DfsClient) -> None:
    dfs, times = Dfs(client), {name: ns for name, ns in make_tree().items() if name.startswith("f")}
    dfs("put", "-r", "--preserve", "tree", "/")
    assert times.items() <= {entry.path: entry.mtime_ns for entry in client.list("/tree")}.items()
    dfs("get", "-r", "-p", "/tree", "back")
    assert times.items() <= local_times("back").items()


def test_put_many_preserves_early_times(client: DfsClient) -> None:
    times = {name: time_ns for name, time_ns in make_tree().items() if name.startswith("f")}
    client.put_many({f"/{name}": Path("tree", name) for name in times}, keeps_time=True)
    assert {entry.path: entry.mtime_ns for entry in client.list("/")} == times


def test_sync_preserves_early_times_and_then_finds_nothing_to_do(client: DfsClient) -> None:
    dfs, times = Dfs(client), make_tree()
    dfs("sync", "-a", "tree/", "dfs:/tree")
    assert {entry.path: entry.mtime_ns for entry in client.list("/tree")} == times
    dfs("sync", "-a", "dfs:/tree/", "back")
    assert local_times("back") == times
    for pair in ("tree/", "dfs:/tree"), ("dfs:/tree/", "back"), ("dfs:/tree/", "tree"):
        assert json.loads(dfs("sync", "-a", "--json", *pair))["file_count"] == 0


def test_sync_tells_two_early_times_apart(client: DfsClient) -> None:
    dfs, _ = Dfs(client), make_tree()
    dfs("sync", "tree/", "dfs:/tree")
    Path("tree/f0").write_text("new")
    os.utime("tree/f0", (-5, -5))
    dfs("sync", "tree/", "dfs:/tree")
    assert dfs("cat", "/tree/f0") == b"new"


def test_touch_sets_early_times_and_listings_show_them(client: DfsClient, cluster: MemoryCluster) -> None:
    dfs = Dfs(client)
    dfs("touch", "-d", "@0", "/f")
    assert client.stat("/f").mtime_ns == 0
    assert "years 1000 and 9999" in dfs.error("touch", "-d", "0999-06-01", "/f")
    dfs("touch", "-d", "@-0.25", "/f")
    assert json.loads(dfs("stat", "--json", "/f"))[0]["mtime"] == "1969-12-31T23:59:59.750Z"
    dfs("touch", "-d", "1601-06-15T12:00Z", "/f")
    assert b" 1601-06-1" in dfs("ls", "-l", "/f")
    access = cluster.access()
    fs = DfsFileSystem(masters=access.masters, cluster=access.cluster, secret_file=str(access.secret_file))
    try:
        assert fs.modified("/f") == datetime(1601, 6, 15, 12, tzinfo=UTC)
    finally:
        close_clients()


def test_s3_formats_and_compares_the_earliest_time() -> None:
    time_s = TIME_MS_MIN // 1000
    assert timestamp(TIME_MS_MIN) == "1000-01-01T00:00:00.000Z"
    assert not is_modified({"if-modified-since": http_date(time_s)}, "", time_s)
    assert is_modified({"if-modified-since": http_date(time_s)}, "", time_s + 1)
