"""A key without the write right adds files through the command line and the library, and changes none."""

import os
import stat
from collections.abc import Iterator
from pathlib import Path

import pytest

from dfs.client import DfsClient
from dfs.errors import AccessDenied
from dfs.master.state.handlers import tree_commands, tree_steps
from tests.support.in_process.cluster import MemoryCluster
from tests.support.in_process.commands import Dfs

pytestmark = pytest.mark.long


@pytest.fixture(scope="module")
def admin(tmp_path_factory: pytest.TempPathFactory) -> Iterator[DfsClient]:
    with MemoryCluster(tmp_path_factory.mktemp("cluster")) as cluster, cluster.client() as client:
        yield client


@pytest.fixture
def client(admin: DfsClient, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[DfsClient]:
    """Yield the client of an append key for the empty /backup. The current directory has the tree `src`."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("dfs.config.SYSTEM_CONFIG", tmp_path / "no-cluster.ini")
    Path("src/sub/empty").mkdir(parents=True)
    Path("src/small").write_bytes(b"one")
    Path("src/sub/large").write_bytes(os.urandom(2_000_000))
    with admin.as_key(admin.keys.create(os.urandom(4).hex(), "/backup", "read,list,append")) as made:
        yield made
    admin.delete("/backup", recursive=True, skip_trash=True)


def test_sync_adds_a_tree_with_its_attributes_and_hard_links(client: DfsClient) -> None:
    Path("src/link").symlink_to("small")
    os.link("src/small", "src/sub/name")
    os.mkfifo("src/pipe")
    Path("src/sub").chmod(0o775)
    local = [Path("src"), *Path("src").rglob("*")]
    for path in local:
        os.chown(
            path,
            *((12, 34) if os.geteuid() == 0 else (-1, max([os.getegid(), *os.getgroups()]))),
            follow_symlinks=False,
        )
        os.utime(path, ns=(0, 1_000_000_000_123_456_789), follow_symlinks=False)
    Dfs(client)("sync", "-aH", "src", "dfs:/backup/src")
    for path in local:
        old, new = path.lstat(), client.lstat(f"/backup/{path}")
        assert (new.mode, new.uid, new.gid, new.mtime_ns) == (old.st_mode, old.st_uid, old.st_gid, old.st_mtime_ns), (
            path
        )
        assert not stat.S_ISREG(new.mode) or client.read_file(f"/backup/{path}")[1] == path.read_bytes()
    assert client.stat("/backup/src/small").link_count == 2
    assert len(list(client.walk("/backup"))) == len(local)
    assert Dfs(client)("sync", "-aHn", "-q", "src", "dfs:/backup/src") == b""


@pytest.mark.guarantee("A key without the write right can add data and cannot destroy any")
@pytest.mark.parametrize("options", [[], ["-c"], ["--delete"]])
def test_sync_reports_changed_files_and_still_adds_new_ones(client: DfsClient, options: list[str]) -> None:
    Dfs(client)("sync", "src", "dfs:/backup")
    Path("src/small").write_bytes(b"two")
    os.utime("src/small", (5, 5))
    Path("src/sub/large").rename("src/sub/moved")
    message = Dfs(client).error("sync", *options, "src", "dfs:/backup")
    assert "cannot replace 'small': it differs from the stored file, and the access key lacks the write" in message
    assert client.read_file("/backup/small")[1] == b"one"
    assert [entry.path for entry in client.list("/backup/sub")] == ["empty", "large", "moved"]


def test_a_dry_run_with_a_read_only_key_lists_the_changed_files(client: DfsClient, admin: DfsClient) -> None:
    Dfs(client)("sync", "src", "dfs:/backup")
    Path("src/small").write_bytes(b"changed")
    with admin.as_key(admin.keys.create("reader", "/backup", "read,list")) as reader:
        assert Dfs(reader)("sync", "-n", "src", "dfs:/backup") == Dfs(admin)("sync", "-n", "src", "dfs:/backup")


def test_overwriting_commands_work_where_nothing_exists(client: DfsClient) -> None:
    dfs = Dfs(client)
    for command in ("put -f src/small /backup/a", "cp -f /backup/a /backup/b", "ln -f /backup/a /backup/c"):
        dfs(*command.split())
    assert "lacks the write right" in dfs.error("put", "-f", "src/small", "/backup/a")
    dfs("put", "-rf", "src", "/backup")
    Path("src/new").write_bytes(b"new")
    assert "lacks the write right" in dfs.error("put", "-rf", "src", "/backup")
    assert client.read_file("/backup/src/new")[1] == b"new"


def test_a_transaction_adds_all_files_or_none(client: DfsClient) -> None:
    def store(*names: str) -> None:
        with client.transaction() as transaction:
            for name in names:
                transaction.put(b"data", f"/backup/{name}", overwrite=True)

    store("a", "b")
    with pytest.raises(AccessDenied):
        store("c", "a")
    assert [entry.path for entry in client.list("/backup")] == ["a", "b"]


def test_a_large_tree_is_copied_without_a_draft(client: DfsClient, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tree_commands, "SUBTREE_MAX", 2)
    monkeypatch.setattr(tree_steps, "STEP_MAX", 2)
    Dfs(client)("put", "-r", "src", "/backup")
    assert client.copy("/backup/src", "/backup/copy", recursive=True).size == 2_000_003
    assert [entry.path for entry in client.list("/backup")] == ["copy", "src"]


@pytest.mark.parametrize("pattern", ["/backup/**/*.txt", "/backup/*.txt", "/**/a*"])
def test_fsspec_glob_reports_a_denial(client: DfsClient, admin: DfsClient, pattern: str) -> None:
    fsspec = pytest.importorskip("fsspec")
    client.put(b"a", "/backup/a.txt")
    Dfs(admin)("key", "create", os.urandom(4).hex(), "--path", "/backup", "--rights", "read", "--output", "key")
    files = fsspec.filesystem("dfs", key_file=str(Path("key").resolve()), skip_instance_cache=True)
    with files.client:
        with pytest.raises(AccessDenied):
            files.glob(pattern)
        assert files.glob(pattern, on_error="omit") == []


def test_fsspec_adds_files(client: DfsClient, admin: DfsClient) -> None:
    fsspec = pytest.importorskip("fsspec")
    Dfs(admin)("key", "create", "fsspec", "--path", "/backup", "--rights", "read,list,append", "--output", "key")
    files = fsspec.filesystem("dfs", key_file="key", skip_instance_cache=True)
    with files.client:
        files.pipe({"/backup/a": b"a", "/backup/b": b"b"})
        files.put("src", "/backup/src", recursive=True)
        files.copy("/backup/a", "/backup/c")
        files.touch("/backup/d")
        with files.transaction, files.open("/backup/e", "wb") as file:
            file.write(b"e")
        with pytest.raises(PermissionError):
            files.pipe_file("/backup/a", b"changed")
        assert files.cat(["/backup/a", "/backup/c", "/backup/e"]) == {
            "/backup/a": b"a",
            "/backup/c": b"a",
            "/backup/e": b"e",
        }
