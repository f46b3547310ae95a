"""`dfs sync` against a cluster: protected entries, content comparison, rsync flags, appends and warnings."""

from __future__ import annotations

import os
import shlex
import socket
import stat
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from click.testing import CliRunner, Result

from dfs.checksum import crc32c
from dfs.cli.context import Cli
from dfs.cli.group import cli
from dfs.cli.transfer import cluster_directories, sync
from dfs.client import DfsClient
from dfs.config import DEFAULT_CONFIG
from dfs.errors import Unsupported
from dfs.mount import device
from dfs.sync import remote_tree
from dfs.sync.large_files import download_large, download_part_name, time_ms, upload_large
from dfs.sync.plan import Entry, Type, part_name
from tests.support.in_process.cluster import MemoryCluster

Sync = Callable[..., Result]

as_user = pytest.mark.skipif(os.geteuid() == 0, reason="permissions do not restrict root")


@pytest.fixture(scope="module")
def shared_client(tmp_path_factory: pytest.TempPathFactory) -> Iterator[DfsClient]:
    with MemoryCluster(tmp_path_factory.mktemp("cluster")) as cluster, cluster.client() as client:
        yield client


@pytest.fixture
def client(shared_client: DfsClient) -> DfsClient:
    for entry in list(shared_client.list("/")):
        shared_client.delete(f"/{entry.path}", recursive=True, skip_trash=True)
    return shared_client


@pytest.fixture
def run(client: DfsClient, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Sync:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("dfs.config.SYSTEM_CONFIG", tmp_path / "no-cluster.ini")

    def run_sync(arguments: str, code: int = 0, stdin: str = "") -> Result:
        words = ["sync", *shlex.split(arguments)]
        result = CliRunner().invoke(cli, words, input=stdin, obj=Cli(client=client), catch_exceptions=False)
        assert result.exit_code == code, result.output
        return result

    return run_sync


def write(*names: str, content: bytes = b"local") -> None:
    for name in names:
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        Path(name).write_bytes(content)


def put(client: DfsClient, *paths: str) -> None:
    for path in paths:
        client.put(b"from the cluster", path, parents=True, overwrite=True)


def mode(path: str) -> int:
    return stat.S_IMODE(Path(path).lstat().st_mode)


def with_own_crc(data: bytes) -> bytes:
    return data + crc32c(data).to_bytes(4, "little")


def mount_at(monkeypatch: pytest.MonkeyPatch, path: str, *, responds: bool = True) -> None:
    """Make an ordinary directory look like a mount of the cluster's root."""

    def is_mount_of(*_: object) -> bool:
        if not responds:
            raise OSError("Transport endpoint is not connected")
        return True

    Path("cluster.ini").write_bytes(DEFAULT_CONFIG.read_bytes())
    monkeypatch.setattr(device, "mounts", lambda: [device.Mount(Path(path).resolve(), "dfs:/", "1", "")])
    monkeypatch.setattr(cluster_directories, "is_mount_of", is_mount_of)


# --- a download does not remove or replace what an upload skips


@pytest.mark.parametrize(("backup", "code"), [("other", 0), ("data/m1/log", 0), ("data/m1", 0), ("data", 1)])
def test_download_leaves_node_directories_alone(run: Sync, client: DfsClient, backup: str, code: int) -> None:
    Path("cluster.ini").write_text(DEFAULT_CONFIG.read_text("utf-8").replace("dfs-data", "home/data"))
    kept = ["home/data/m1/log", "home/data/c1/chunks/1", "home/data/run/m1.pid"]
    write(*kept, "home/data/stray", "home/thesis")
    put(client, "/home/thesis", f"/home/{backup}")
    assert "belongs to the cluster" in run("-a --delete dfs:/home home", code).stderr
    assert [Path(name).read_bytes() for name in kept] == [b"local"] * 3
    assert not Path("home/data/stray").exists()
    assert "node data directory" in run("--delete --force dfs:/home home/data/c1/chunks", 1).stderr
    assert Path(kept[1]).exists()


@pytest.mark.parametrize("responds", [True, False])
def test_download_does_not_write_through_a_mount(
    run: Sync, client: DfsClient, monkeypatch: pytest.MonkeyPatch, responds: bool
) -> None:
    write("home/mnt/files/only-copy", "home/thesis")
    mount_at(monkeypatch, "home/mnt/files", responds=responds)
    put(client, "/home/thesis")
    run("--delete dfs:/home home")
    put(client, "/home/mnt/files/only-copy")
    run("--delete dfs:/home home")
    assert Path("home/mnt/files/only-copy").read_bytes() == b"local"


def test_sync_does_not_delete_its_own_source_through_a_mount(
    run: Sync, client: DfsClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    write("files/a/b/file")
    put(client, "/a/b/file")
    mount_at(monkeypatch, "files")
    assert "it is the source directory" in run("--delete --force dfs:/a/b files").stderr
    assert Path("files/a/b/file").exists()
    run("--delete --force files/a/b dfs:/a")
    assert client.exists("/a/b/file")


def test_download_keeps_special_files_unless_it_copies_them(run: Sync, client: DfsClient) -> None:
    write("t/old/deep/file", "t/same")
    os.mkfifo("t/old/deep/pipe")
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind("t/socket")
    put(client, "/t/same")
    assert "old/deep/pipe: not deleted" in run("--delete dfs:/t t").stderr
    assert [path.name for path in Path("t/old/deep").iterdir()] == ["pipe"]
    put(client, "/t/socket", "/t/old")
    run("--delete dfs:/t t", 1)
    assert Path("t/socket").is_socket()
    assert Path("t/old/deep/pipe").is_fifo()
    run("-a --delete dfs:/t t")
    assert Path("t/socket").is_file()
    assert Path("t/old").is_file()


def test_download_keeps_devices(run: Sync, client: DfsClient) -> None:
    write("t/same", "t/dev/file")
    try:
        os.mknod("t/dev/null", stat.S_IFCHR | 0o666, os.makedev(1, 3))
    except PermissionError:
        pytest.skip("this process cannot create devices")
    run("-a t dfs:/t")
    assert not client.exists("/t/dev/null")
    client.delete("/t/dev", recursive=True)
    run("-a --delete dfs:/t t")
    assert Path("t/dev/null").is_char_device()


def test_download_keeps_names_that_the_cluster_cannot_store(run: Sync) -> None:
    name = ".snapshot"
    write("t/same", f"t/{name}")
    run("t dfs:/t", 1)
    write(f"t/new/{name}/file")
    run("--delete dfs:/t t")
    assert Path("t", name).exists()
    assert Path("t/new", name, "file").exists()


def test_download_keeps_unreadable_entries(run: Sync, client: DfsClient, monkeypatch: pytest.MonkeyPatch) -> None:
    unreadable = ["t/old/secret", "t/replaced", "t/closed"]
    write(*unreadable[:2], "t/closed/file", "t/old/readable")
    put(client, "/t/replaced")
    if os.geteuid() == 0:
        monkeypatch.setattr(os, "access", lambda path, _mode: str(path) not in unreadable)
    for name in unreadable:
        Path(name).chmod(0o200)
    result = run("--delete dfs:/t t", 1)
    for name in unreadable:
        Path(name).chmod(0o700)
    assert "cannot replace 'replaced': it is not readable" in result.stderr
    assert [Path(name).read_bytes() for name in (*unreadable[:2], "t/closed/file")] == [b"local"] * 3
    assert not Path("t/old/readable").exists()


def test_download_does_not_write_through_an_excluded_link(run: Sync, client: DfsClient) -> None:
    write("outside/a.txt", "t/b.txt")
    Path("t/d").symlink_to("../outside")
    put(client, "/t/d/a.txt", "/t/b.txt")
    assert "is excluded" in run("--include=*/ --include=*.txt --exclude=* dfs:/t t", 1).stderr
    assert Path("outside/a.txt").read_bytes() == b"local"


def test_directory_named_like_a_partial_file_is_an_ordinary_directory(run: Sync, client: DfsClient) -> None:
    name = ".x.0123456789ab.dfs-part/file"
    write(f"t/{name}")
    put(client, "/t/other")
    run("dfs:/t t")
    run("t dfs:/t")
    assert client.read_file(f"/t/{name}")[1] == b"local"


# --- an equal CRC is no proof of equal content


@pytest.mark.parametrize("arguments", ["-c t dfs:/t", "-c dfs:/t t", "t dfs:/t"])
def test_files_with_equal_crc_are_compared_by_content(run: Sync, client: DfsClient, arguments: str) -> None:
    write("t/control", content=with_own_crc(b"checkpoint=999"))
    os.utime("t/control", (5, 5))
    client.put(with_own_crc(b"checkpoint=100"), "/t/control", parents=True)
    run(arguments)
    assert client.read_file("/t/control")[1] == Path("t/control").read_bytes()


def test_upload_does_not_resume_other_content_with_equal_crc(client: DfsClient, tmp_path: Path) -> None:
    source = tmp_path / "big"
    source.write_bytes(with_own_crc(b"new!") + b"the rest")
    entry = Entry(Type.FILE, 16, time_ms(source.stat()))
    client.put(with_own_crc(b"old!"), f"/{part_name('big', entry)}")
    upload_large(client, source, "/big", entry, lambda _: None, 8)
    assert client.read_file("/big")[1] == source.read_bytes()


def test_download_does_not_resume_other_content_with_equal_crc(client: DfsClient, tmp_path: Path) -> None:
    old = client.put(with_own_crc(b"old!") + b"the rest", "/big", mtime_ms=5000)
    (tmp_path / download_part_name("big", old)).write_bytes(with_own_crc(b"old!"))
    client.put(with_own_crc(b"new!") + b"the rest", "/big", mtime_ms=5000, overwrite=True)
    download_large(client, "/big", tmp_path / "big", lambda _: None)
    assert (tmp_path / "big").read_bytes() == with_own_crc(b"new!") + b"the rest"


# --- flags


def test_archive_preserves_directories_and_mode_changes(run: Sync) -> None:
    write("s/private/diary", "s/key")
    Path("s/link").symlink_to("key")
    Path("s/private").chmod(0o700)
    for name in ("s/link", "s/private", "s"):
        os.utime(name, (5, 5), follow_symlinks=False)
    run("-a s dfs:/s")
    run("-a dfs:/s back")
    Path("s/key").chmod(0o600)
    assert run("-anq s dfs:/s").stdout == "attrs    key\n"
    assert run("-avh s/ dfs:/s").stdout.startswith("attrs    key\nstored 0 files")
    run("dfs:/s back")
    assert mode("back/key") != 0o600, "without -p, a change of mode is not copied"
    run("-a dfs:/s back")
    assert (mode("back/private"), mode("back/key")) == (0o700, 0o600)
    assert [Path(name).lstat().st_mtime for name in ("back/link", "back/private", "back")] == [5, 5, 5]


def test_private_directory_is_private_before_it_is_filled(
    run: Sync, client: DfsClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("dfs.sync.direction.plan_attributes", lambda *_: ())  # as if interrupted
    write("s/private/diary")
    Path("s/private").chmod(0o700)
    run("-a s dfs:/s")
    run("-a dfs:/s back")
    assert (stat.S_IMODE(client.stat("/s/private").mode), mode("back/private")) == (0o700, 0o700)


@as_user
@pytest.mark.parametrize("flags", ["-a", ""])
def test_user_updates_read_only_directories(run: Sync, client: DfsClient, flags: str) -> None:
    put(client, "/t/d/changed", "/t/d/gone/deep/file")
    for path in ("/t", "/t/d", "/t/d/gone", "/t/d/gone/deep"):
        client.chmod(path, 0o555)
    run("-a dfs:/t t")
    client.delete("/t/d/gone", recursive=True)
    put(client, "/t/d/changed", "/t/d/new")
    run(f"{flags} --delete dfs:/t t")
    assert sorted(path.name for path in Path("t/d").iterdir()) == ["changed", "new"]
    assert (mode("t"), mode("t/d")) == (0o555, 0o555)


@pytest.mark.parametrize("error", [PermissionError(1, "Operation not permitted"), Unsupported("finish the upgrade")])
def test_target_that_refuses_attributes_gets_the_data_and_one_warning(
    run: Sync, client: DfsClient, monkeypatch: pytest.MonkeyPatch, error: Exception
) -> None:
    def refuse(*_: object, **__: object) -> None:
        raise error

    write("s/a/file", "s/b/file")
    monkeypatch.setattr(client, "set_attributes", refuse)
    assert run("-a s dfs:/s").stderr.count("some attributes were not preserved") == 1
    assert client.exists("/s/b/file")


def test_directory_with_only_skipped_entries_is_created(run: Sync, client: DfsClient) -> None:
    Path("s/run").mkdir(parents=True)
    os.mkfifo("s/run/pipe")
    run("s dfs:/s")
    assert [path for path, _ in client.walk("/s")] == ["/s/run"]


@pytest.mark.parametrize(("subtree_max", "listed"), [(100, 1), (5, 2), (0, 8)])
def test_attributes_of_small_subtrees_are_read_in_one_walk(
    run: Sync, client: DfsClient, monkeypatch: pytest.MonkeyPatch, subtree_max: int, listed: int
) -> None:
    files = [f"s/top/{name}/deep/file" for name in "abc"]
    write(*files)
    run("-a s dfs:/s")
    for name in files:
        Path(name).chmod(0o400)
    calls, list_directory = [], client.list
    monkeypatch.setattr(remote_tree, "SUBTREE_ENTRIES_MAX", subtree_max)
    monkeypatch.setattr(client, "list", lambda path, **more: calls.append(path) or list_directory(path, **more))
    run("-a s dfs:/s")
    assert [stat.S_IMODE(client.stat(name).mode) for name in files] == [0o400] * 3
    assert len(calls) == listed


def test_h_is_help_only_without_operands(run: Sync, client: DfsClient) -> None:
    write("s/file")
    assert run("-h").stdout.startswith("Usage:")
    assert run("-hP s dfs:/s").stdout.startswith("new      file\nstored 1 file")
    assert run("-azq --progress s dfs:/again").output == ""
    assert client.exists("/again/file")


# --- appends


@pytest.mark.parametrize("flags", ["", "-a", "-c"])
def test_acknowledged_appends_are_downloaded(
    run: Sync, client: DfsClient, monkeypatch: pytest.MonkeyPatch, flags: str
) -> None:
    monkeypatch.setattr(remote_tree, "LOCATE_FILES_MAX", 2)
    put(client, "/logs/d/a", "/logs/d/b", "/logs/d/c")
    with client.appender("/logs/d/events") as appender:
        for count in range(1, 4):
            appender.append(b"line\n").result()
            run(f"{flags} dfs:/logs copy")
            assert Path("copy/d/events").read_bytes() == b"line\n" * count


# --- warnings


@pytest.mark.parametrize(
    ("source", "existing"),
    [("cat.jpg", "taxes"), ("lost+found/x", "lost+found/x"), ("README", "my photos/cat.jpg")],
    ids=["no shared name", "only lost+found", "parent of the intended target"],
)
def test_delete_into_the_wrong_directory_warns_and_asks_on_a_terminal(
    run: Sync, client: DfsClient, monkeypatch: pytest.MonkeyPatch, source: str, existing: str
) -> None:
    write(f"my photos/{source}")
    put(client, "/backup/taxes", "/backup/README", f"/backup/{existing}")
    arguments = "--delete 'my photos' dfs:/backup/"
    with monkeypatch.context() as patch:
        patch.setattr(sync, "_is_interactive", lambda: True)
        assert "Continue?" not in run(f"-n {arguments}").output
        assert "cancelled" in run(arguments, 1, stdin="\n").stderr
        assert client.exists("/backup/taxes")
        run(arguments, stdin="y\n")
        assert not client.exists("/backup/taxes")
    client.delete("/backup", recursive=True)
    put(client, "/backup/taxes")
    assert "`dfs sync 'my photos' 'dfs:/backup/my photos'`" in run(f"-q {arguments}").stderr
    assert not client.exists("/backup/taxes"), "a script is not stopped"
    assert run(f"-q {arguments}").output == ""


def test_host_operand_is_a_local_directory_with_a_warning(run: Sync, client: DfsClient) -> None:
    put(client, "/d/file")
    assert "not as a path on another host" in run("dfs:/d nas:/backup").stderr
    assert Path("nas:/backup/file").exists()
    assert run("dfs:/d ./nas:/backup").stderr == ""


def test_source_that_is_no_directory_is_explained(run: Sync) -> None:
    write("file")
    assert "'nope' does not exist" in run("nope dfs:/d", 3).stderr
    assert "'file' is a file; use `dfs put`" in run("file dfs:/d", 3).stderr
