"""`dfs sync` against a cluster: protected entries, content comparison, rsync flags, appends and warnings."""

import os
import shlex
import socket
import stat
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from click.testing import CliRunner, Result

from dfs.cli.context import Cli
from dfs.cli.group import cli
from dfs.cli.transfer import cluster_directories, sync
from dfs.client import DfsClient
from dfs.config import DEFAULT_CONFIG
from dfs.mount import device
from dfs.rules.checksum import crc32c
from dfs.sync import remote_tree
from dfs.sync.download import BULK_FILES_MIN
from tests.support.in_process.cluster import MemoryCluster
from tests.support.progress import recorded_progress

pytestmark = pytest.mark.long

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


def test_target_that_refuses_attributes_gets_the_data_and_one_warning(
    run: Sync, client: DfsClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(*_: object, **__: object) -> None:
        raise PermissionError(1, "Operation not permitted")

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
    monkeypatch.setattr("dfs.client.batch_reads.LOCATE_FILES_MAX", 2)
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


# --- --update, --size-only and --modify-window


def test_update_keeps_a_file_that_was_uploaded_later_without_its_time(run: Sync, client: DfsClient) -> None:
    write("s/older", "s/newer", content=b"sixteen of local")
    put(client, "/t/older", "/t/newer")
    os.utime("s/older", (1000, 1000))
    os.utime("s/newer", (2**32, 2**32))
    result = run("-auv s dfs:/t")
    assert "older: skipped: it is newer in the target" in result.stderr
    assert "1 skipped" in result.stdout
    assert client.read_file("/t/older")[1] == b"from the cluster"
    assert client.read_file("/t/newer")[1] == b"sixteen of local"


def test_update_keeps_a_newer_name_of_a_file_with_hard_links(run: Sync, client: DfsClient) -> None:
    put(client, "/s/a")
    for name in "bc":
        client.link("/s/a", f"/s/{name}")
    write("t/b")
    os.utime("t/b", (2**32, 2**32))
    run("-aHu dfs:/s t")
    assert Path("t/b").read_bytes() == b"local"
    assert Path("t/a").samefile("t/c")


def test_size_only_without_times_hides_no_change_from_a_later_sync(run: Sync, client: DfsClient) -> None:
    put(client, "/s/file")
    write("t/file", content=b"sixteen of local")
    os.utime("t/file", (1000, 1000))
    run("-p --size-only dfs:/s t")
    assert Path("t/file").read_bytes() == b"sixteen of local"
    run("dfs:/s t")
    assert Path("t/file").read_bytes() == b"from the cluster"


def test_update_with_a_window_keeps_a_target_that_is_newer_within_it(run: Sync, client: DfsClient) -> None:
    write("s/f")
    os.utime("s/f", (5000, 5000))
    client.put(b"edited later", "/t/f", parents=True, mtime_ms=6_000_000)
    run("-u --modify-window 3601 s dfs:/t")
    assert client.read_file("/t/f")[1] == b"edited later"


def test_update_with_a_window_copies_an_edit_within_the_window(run: Sync, client: DfsClient) -> None:
    write("s/file")
    os.utime("s/file", (6000, 6000))
    client.put(b"from the cluster", "/t/file", parents=True, mtime_ms=5_000_000)
    run("-u --modify-window 3600 s dfs:/t")
    assert client.read_file("/t/file")[1] == b"local"
    assert "--modify-window" in run("--modify-window -5 s dfs:/t", 2).stderr


# --- -L

UNRESOLVED = {"dangling": "nowhere", "itself": "itself", "parent": "..", "sub/root": "..", "sub/in-file": "../file/x"}


@pytest.mark.parametrize("filters", ["", "--include */ --include stale --include file --exclude *"])
def test_unresolved_link_fails_alone_and_deletes_nothing(run: Sync, client: DfsClient, filters: str) -> None:
    write("s/file", "s/sub/file", "t/stale", *(f"t/{name}/file" for name in UNRESOLVED))
    put(client, "/s/file", "/s/sub/file", "/t/stale", *(f"/t/{name}/file" for name in UNRESOLVED))
    for name, referent in UNRESOLVED.items():
        Path("s", name).symlink_to(referent)
        client.symlink(referent, f"/s/{name}")
    for operands in ("s dfs:/t", "dfs:/s t"):
        stderr = run(f"-aL --delete {filters} {operands}", 0 if filters else 1).stderr
        assert [name for name in UNRESOLVED if f"cannot copy {name!r}" in stderr] == ([] if filters else [*UNRESOLVED])
    for name in (*UNRESOLVED, "sub"):
        assert Path("t", name, "file").exists()
        assert client.exists(f"/t/{name}/file")
    assert not Path("t/stale").exists()
    assert not client.exists("/t/stale")


def test_loop_through_two_links_is_copied_once(run: Sync, client: DfsClient) -> None:
    write("s/a/file", "outside/file")
    Path("s/a/out").symlink_to("../../outside")
    Path("outside/back").symlink_to("../s/a")
    assert "'a/out/back': the symbolic link points to a directory that contains it" in run("-L s dfs:/t", 1).stderr
    assert [path for path, _ in client.walk("/t")] == ["/t/a", "/t/a/file", "/t/a/out", "/t/a/out/file"]


def test_unreadable_referent_does_not_replace_a_directory(
    run: Sync, client: DfsClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    write("s/file", "secret")
    Path("s/link").symlink_to("../secret")
    put(client, "/t/file", "/t/link/kept")
    monkeypatch.setattr(os, "access", lambda path, _mode: Path(path).name != "link")
    assert "Permission denied" in run("-L --delete s dfs:/t", 1).stderr
    assert client.exists("/t/link/kept")


def test_links_do_not_lead_into_the_directories_of_the_cluster(
    run: Sync, client: DfsClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    write("s/file", "home/thesis", "home/data/m1/log", "home/mnt/file")
    mount_at(monkeypatch, "home/mnt")
    Path("cluster.ini").write_text(DEFAULT_CONFIG.read_text("utf-8").replace("dfs-data", "home/data"))
    for name, referent in {"home": "../home", "log": "../home/data/m1/log", "mnt": "../home/mnt"}.items():
        Path("s", name).symlink_to(referent)
    assert run("-aL s dfs:/t", 1).stderr.count("a mount or a node directory") == 4
    assert [path for path, _ in client.walk("/t")] == ["/t/file", "/t/home", "/t/home/data", "/t/home/thesis"]


def test_links_do_not_lead_into_the_target_through_a_mount(
    run: Sync, client: DfsClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    write("mnt/s/file", "mnt/other/file", "mnt/t/file")
    put(client, "/s/file", "/other/file", "/t/file")
    mount_at(monkeypatch, "mnt")
    for name in ("other", "t"):
        Path("mnt/s", name).symlink_to(f"../{name}")
        client.symlink(f"../{name}", f"/s/{name}")
    for operands in ("mnt/s dfs:/t", "dfs:/s mnt/t"):
        assert "cannot copy 't': it leads to a mount" in run(f"-L {operands}", 1).stderr
    assert [entry.path for entry in client.list("/t")] == ["file", "other"]
    assert sorted(path.name for path in Path("mnt/t").iterdir()) == ["file", "other"]


def test_batched_download_copies_referents(run: Sync, client: DfsClient) -> None:
    put(client, "/referent", "/s/file")
    for number in range(BULK_FILES_MIN):
        client.symlink("../referent", f"/s/{number}")
    run("-L dfs:/s t")
    assert {path.read_bytes() for path in Path("t").iterdir()} == {b"from the cluster"}


def test_stored_link_to_an_outside_directory_gets_one_note_whose_advice_works(run: Sync, client: DfsClient) -> None:
    write("s/sub/file", "outside/file")
    for name, referent in {
        "a-inside": "sub",
        "a-file": "../outside/file",
        "b": "../outside",
        "c": "../outside",
    }.items():
        Path("s", name).symlink_to(referent)
    for number, flag in enumerate(("-a", "-l", "-q", "-L")):
        assert run(f"{flag} s dfs:/{number}").stderr == ""
    assert run("s dfs:/t").stderr == "dfs: sync: note: 'b' is copied as a symbolic link; add -L to copy its directory\n"
    assert run("s dfs:/t").stderr == run("dfs:/t back").stderr == ""
    run("-L s dfs:/t")
    assert [status.path for status in client.list("/t") if status.link] == []
    assert client.exists("/t/b/file")


# --- the total of the progress bar


@pytest.mark.parametrize("operands", ["s dfs:/t", "dfs:/s t"])
@pytest.mark.parametrize("flags", ["", "-H", "-L"])
def test_total_is_known_at_the_first_file_and_is_reached(
    run: Sync, client: DfsClient, monkeypatch: pytest.MonkeyPatch, operands: str, flags: str
) -> None:
    write("s/same", content=bytes(7000))
    run("s dfs:/t")
    run("s dfs:/s")
    run("dfs:/s t")
    write("s/a/first", "s/a.b", "s/z/deep/last", "s/z/skipped.tmp", content=b"x" * 100)
    os.link("s/a.b", "s/z/name")
    Path("s/z/link").symlink_to("deep")
    run("-H s dfs:/s")
    recorded = recorded_progress(monkeypatch)
    run(f"{flags} --exclude *.tmp {operands}")
    size = {"": 400, "-H": 300, "-L": 500}[flags]
    assert (recorded[0].total, recorded[-1].total, recorded[-1].done) == (size, size, size)
