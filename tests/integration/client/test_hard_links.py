"""Hard links in the library and the commands, against real masters and chunk servers."""

import json
import os
import stat
from collections.abc import Iterator
from pathlib import Path

import pytest

from dfs import paths
from dfs.client import DfsClient
from dfs.client.api.snapshots import ChangeKind
from dfs.errors import AlreadyExists, IsADirectory, LimitExceeded, NotFound
from dfs.net import messages as m
from dfs.testing.cluster import ClusterUnderTest
from dfs.testing.memory_client import MemoryClient
from tests.support.in_process.cluster import MemoryCluster
from tests.support.in_process.commands import Dfs

pytestmark = pytest.mark.long


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[MemoryCluster]:
    with MemoryCluster(tmp_path_factory.mktemp("links")) as cluster:
        yield cluster


@pytest.fixture
def client(cluster: MemoryCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[DfsClient]:
    """Yield a client of an empty namespace, and change to an empty local directory."""
    monkeypatch.chdir(tmp_path)
    with cluster.client() as client:
        yield client
        for snapshot in list(client.snapshots.list()):
            client.snapshots.remove(snapshot.directory, snapshot.name)
        for entry in list(client.list("/")):
            client.delete(entry.path, recursive=True, skip_trash=True)
        client.empty_trash()


@pytest.fixture
def dfs(client: DfsClient) -> Dfs:
    return Dfs(client)


def content(client: DfsClient | MemoryClient, path: str) -> bytes:
    return b"".join(client.read(path))


@pytest.mark.parametrize("is_fake", [False, True])
def test_names_share_writes_but_not_replacement(client: DfsClient, is_fake: bool) -> None:
    files = MemoryClient() if is_fake else client
    Path("local").write_bytes(b"one")
    files.put(Path("local"), "/a")
    assert files.link("/a", "/b").link_count == 2
    files.append(Path("local"), "/b")
    assert content(files, "/a") == b"oneone"
    files.rename("/b", "/c")
    files.rename("/a", "/c", overwrite=True)
    assert files.stat("/a").inode == files.stat("/c").inode
    assert files.copy("/a", "/copy").link_count == 1
    with pytest.raises(AlreadyExists):
        files.link("/a", "/copy")
    with pytest.raises(IsADirectory):
        files.link("/", "/root")
    with pytest.raises(NotFound):
        files.link("/missing", "/new")
    assert files.link("/a", "/copy", overwrite=True).link_count == 3
    files.put(Path("local"), "/a", overwrite=True)
    assert (content(files, "/a"), content(files, "/c")) == (b"one", b"oneone")
    assert (files.delete("/c").file_count, files.delete("/copy").file_count) == (0, 1)
    assert [entry.path for entry in files.list_trash()][-2:] == ["/c", "/copy"]


def test_every_kind_of_replacement_leaves_other_links_alone(client: DfsClient, dfs: Dfs) -> None:
    client.put(b"old", "/backup")
    client.make_directory("/tree")
    for name in ("open", "together", "many", "put", "cp", "tree/small"):
        client.link("/backup", name)
    with client.open("/open", "wb") as file:
        file.write(b"new")
    with client.transaction() as together:
        together.put(b"new", "/together", overwrite=True)
    client.put_many({"/many": b"new"}, overwrite=True)
    Path("tree").mkdir()
    Path("tree/small").write_bytes(b"new")
    dfs("put", "-f", "tree/small", "/put")
    dfs("put", "-rf", "tree", "/")
    dfs("cp", "-f", "/put", "/cp")
    assert (content(client, "/backup"), client.stat("/backup").link_count) == (b"old", 1)
    os.link("tree/small", "kept")
    dfs("get", "-f", "/backup", "tree/small")
    assert (Path("tree/small").read_bytes(), Path("kept").read_bytes()) == (b"old", b"new")


def test_inode_path_follows_a_file_through_rename_and_deletion(
    client: DfsClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(m, "LOCATE_EXTENTS_MAX", 2)
    data = os.urandom(2 << 20)
    client.make_directory("/d")
    path = paths.at_inode(client.put(data, "/d/f").inode)
    with client.open(path) as file:
        client.rename("/d/f", "/d/g")
        client.put(b"another file", "/d/f")
        assert file.read_at(1 << 20, 10) == data[1 << 20 :][:10]
        client.delete("/d/g")
        assert file.read() == data
    client.write_at(path, 0, data[::-1])
    client.append(b"a", path)
    client.append(b"b", path)
    client.compact(path)
    client.append_record(path, b"c")
    assert client.read_file(path)[1] == data[::-1] + b"abc"
    assert content(client, "/d/f") == b"another file"


def test_ln_stat_rm_and_mv(client: DfsClient, dfs: Dfs) -> None:
    client.put(b"data", "/a")
    client.put(b"other", "/c")
    dfs("mkdir", "/d")
    dfs("ln", "/a", "/b")
    dfs("ln", "/[ab]", "/d")
    assert "add -f" in dfs.error("ln", "/a", "/c")
    assert "same file" in dfs.error("ln", "-f", "/a", "/a")
    assert "directory" in dfs.error("ln", "/d", "/e")
    dfs("ln", "-f", "/a", "/c")
    assert dfs("stat", "-c", "%h", "/d/b") == b"5\n"
    assert [b"links", b"5"] in [line.split() for line in dfs("stat", "/a").splitlines()]
    assert {entry["link_count"] for entry in json.loads(dfs("ls", "--json", "/d"))} == {5}
    assert "same file" in dfs.error("mv", "/a", "/b")
    assert dfs("rm", "/d/a").startswith(b"removed /d/a: in the trash until")
    assert json.loads(dfs("rm", "--json", "/d/b"))[0]["file_count"] == 0
    dfs("ln", "-sf", "/a", "/c")  # /c is another name of /a, so the data survives
    assert "same file" in dfs.error("ln", "-f", "/c", "/a")
    assert "itself" in dfs.error("ln", "-sf", "/c", "/a")
    dfs("ln", "/c", "/symbolic")
    dfs("ln", "-L", "/c", "/followed")
    assert client.readlink("/symbolic") == "/a"
    assert client.lstat("/followed").inode == client.stat("/a").inode
    dfs("rm", "/b", "/followed")
    assert b"in the trash until" in dfs("rm", "/a")


def test_compact_and_du_with_links(client: DfsClient, dfs: Dfs) -> None:
    client.put(b"1", "/d/a", parents=True)
    client.link("/d/a", "/d/b")
    client.append(b"2", "/d/a")
    dfs("compact", "/d/b")
    assert (client.stat("/d/a").extent_count, client.stat("/d/a").link_count) == (1, 2)
    assert json.loads(dfs("du", "-s", "--json", "/d"))[0]["size"] == 4, "each name counts, as for quotas"


def test_snapshot_diff_ignores_a_restore_and_matches_renamed_links(client: DfsClient) -> None:
    inode = client.put(b"old", "/d/a", parents=True).inode
    client.link("/d/a", "/d/b")
    client.snapshots.create("/d", "s")
    client.rename("/d/a", "/d/x")
    client.rename("/d/b", "/d/y")
    assert [(change.kind, change.source, change.path) for change in client.snapshots.changes("/d", "s")] == [
        (ChangeKind.RENAMED, "a", "x"),
        (ChangeKind.RENAMED, "b", "y"),
    ]
    client.snapshots.restore("/d", "s")
    assert client.stat("/d/a").inode != inode
    assert list(client.snapshots.changes("/d", "s")) == []


def test_df_shows_inodes_and_unlinked_files(tmp_path: Path) -> None:
    with MemoryCluster(tmp_path) as cluster, cluster.client() as other:
        assert b"unlinked" not in Dfs(other)("df")
        other._ask(m.KeepOpen(), m.Done)
        other.put(b"12345", "/f")
        other.delete("/f", skip_trash=True)
        assert [b"unlinked", b"5"] in [line.split()[:2] for line in Dfs(other)("df").splitlines()]
        totals = json.loads(Dfs(other)("df", "--json"))
        limit, used, free, _ = Dfs(other)("df", "-i").splitlines()[1].split()
    assert (totals["unlinked_count"], totals["unlinked_size"]) == (1, 5)
    assert (int(limit), int(used)) == (totals["inode_limit"], totals["inode_count"])
    assert 0 < int(free) == int(limit) - int(used) < int(limit)


@pytest.mark.parametrize("is_upload", [True, False])
@pytest.mark.parametrize("flags", ["-ac", "-acH"])
@pytest.mark.parametrize("change", ["content", "large", "mode", "time"])
def test_sync_never_changes_a_backup_made_of_links(
    client: DfsClient, dfs: Dfs, monkeypatch: pytest.MonkeyPatch, is_upload: bool, flags: str, change: str
) -> None:
    if change == "large":
        monkeypatch.setattr("dfs.client.write.pace.STEP_S", 0.0)
    newer = b"newer" * (500_000 if change == "large" else 1)
    Path("tree").mkdir()
    Path("tree/a").write_bytes(b"old")
    Path("tree/a").chmod(0o644)
    os.link("tree/a", "tree/b")
    dfs("sync", "-aH", "tree", "dfs:/tree")
    if is_upload:
        before = client.link("/tree/a", "/backup")
        if change in ("content", "large"):
            Path("tree/a").write_bytes(newer)
        elif change == "mode":
            Path("tree/a").chmod(0o600)
        else:
            os.utime("tree/a", ns=(0, 10**18 + 1))
        dfs("sync", flags, "tree", "dfs:/tree")
        after = client.stat("/backup")
        assert (content(client, "/backup"), after.mode, after.mtime_ns) == (b"old", before.mode, before.mtime_ns)
    else:
        os.link("tree/a", "backup")
        mtime_ns = Path("backup").stat().st_mtime_ns
        if change in ("content", "large"):
            client.write_at("/tree/a", 0, newer)
        elif change == "mode":
            client.chmod("/tree/a", 0o600)
        else:
            client.utime("/tree/a", ns=(0, 10**18 + 1))
        dfs("sync", flags, "dfs:/tree", "tree")
        kept = Path("backup").stat()
        assert (Path("backup").read_bytes(), stat.S_IMODE(kept.st_mode), kept.st_mtime_ns) == (b"old", 0o644, mtime_ns)
    for name in ("tree/a", "tree/b"):
        local, remote = Path(name).stat(), client.stat(name)
        assert (local.st_mode, local.st_mtime_ns) == (remote.mode, remote.mtime_ns)
        assert Path(name).read_bytes() == content(client, name)
        if "H" in flags:
            assert local.st_nlink == remote.link_count == 2
    assert Path("tree").stat().st_mtime_ns == client.stat("/tree").mtime_ns


def test_sync_links_a_new_name_without_a_transfer(client: DfsClient, dfs: Dfs) -> None:
    Path("tree/new").mkdir(parents=True)
    Path("tree/old").write_bytes(b"data")
    dfs("sync", "-H", "tree", "dfs:/tree")
    os.link("tree/old", "tree/new/name")
    summary = json.loads(dfs("sync", "-H", "--json", "tree", "dfs:/tree"))
    assert (summary["file_count"], summary["size"]) == (1, 0)
    assert client.stat("/tree/new/name").inode == client.stat("/tree/old").inode


def test_sync_copies_and_reports_names_beyond_the_link_limit(
    client: DfsClient, dfs: Dfs, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(m, "LINKS_MAX", 2)
    Path("tree").mkdir()
    Path("tree/a").write_bytes(b"data")
    for name in "bc":
        os.link("tree/a", f"tree/{name}")
    assert "hard links" in dfs.error("sync", "-H", "tree", "dfs:/tree")
    assert [content(client, f"/tree/{name}") for name in "abc"] == [b"data"] * 3
    with pytest.raises(LimitExceeded):
        client.link("/tree/a", "/more")


def test_sync_does_not_link_to_a_file_whose_transfer_failed(client: DfsClient, dfs: Dfs) -> None:
    client.put(b"old a", "/tree/a", parents=True)
    client.put(b"old b", "/tree/b")
    client.quotas.set("/tree", stored_size=100)
    Path("tree").mkdir()
    Path("tree/a").write_bytes(bytes(1000))
    os.link("tree/a", "tree/b")
    assert "quota" in dfs.error("sync", "-H", "tree", "dfs:/tree")
    assert content(client, "/tree/b") == b"old b"


def test_links_survive_export_and_import_and_pass_fsck(tmp_path: Path) -> None:
    data, exported = os.urandom(1_500_000), str(tmp_path / "state.jsonl")
    with ClusterUnderTest(tmp_path, masters=1, chunk_servers=3) as cluster:
        with cluster.client() as client:
            client.put(data, "/d/a", parents=True)
            client.utime("/d/a", ns=(0, 10**18 + 1))
            for name in (b"/d/caf\xe9", b"/outside"):
                client.link("/d/a", name)
            client.snapshots.create("/d", "s")
        assert cluster.run_cli("admin", "export", exported).returncode == 0
        for name in cluster.names():
            cluster.stop(name)
        directory = cluster.config.masters[0].data_dir
        directory.rename(directory.with_suffix(".old"))
        assert cluster.run_cli("admin", "import", exported).returncode == 0
        cluster.up()
        with cluster.client() as client:
            assert (client.stat("/outside").link_count, client.stat("/outside").mtime_ns) == (3, 10**18 + 1)
            client.append(b"more", "/outside")
            client.delete("/d/a")
            assert content(client, os.fsdecode(b"/d/caf\xe9")) == data + b"more"
            assert content(client, "/d/.snapshot/s/a") == data
        assert b"It has 2 hard links" in cluster.run_cli("explain", "/outside").stdout
        summary = json.loads(cluster.run_cli("fsck", "--json", "/").stdout)["summary"]
        assert (summary["is_healthy"], summary["file_count"]) == (True, 2)
