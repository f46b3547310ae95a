"""The library follows Python's conventions for arguments and errors. Uses an in-memory cluster."""

import errno
import io
import os
import pickle
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path, PurePosixPath

import pytest

from dfs.client import DfsClient
from dfs.client.settings import Settings
from dfs.client.unpacking import UnpackEvents, UnpackItem, is_packable
from dfs.errors import (
    AlreadyExists,
    ConfigError,
    DfsError,
    InvalidArgument,
    InvalidName,
    IsADirectory,
    NotADirectory,
    NotFound,
)
from tests.support.in_process.cluster import MemoryCluster

pytestmark = pytest.mark.long


@pytest.fixture(scope="module")
def shared(tmp_path_factory: pytest.TempPathFactory) -> Iterator[MemoryCluster]:
    with MemoryCluster(tmp_path_factory.mktemp("cluster")) as running:
        yield running


@pytest.fixture
def client(shared: MemoryCluster) -> Iterator[DfsClient]:
    with shared.client() as found:
        yield found


APPEND_WITHOUT_FLUSH = """
import pickle, sys
client = pickle.loads(bytes.fromhex(sys.argv[1]))
appender = client.appender("/forgotten")
for number in range(5000):
    appender.append(b"%04d" % number)
"""


@pytest.mark.parametrize("end", ["", "client.close()"])
def test_pending_appends_are_flushed_at_exit(client: DfsClient, end: str) -> None:
    command = [sys.executable, "-c", APPEND_WITHOUT_FLUSH + end, pickle.dumps(client).hex()]
    done = subprocess.run(command, check=True, capture_output=True, text=True)
    assert not done.stderr
    assert client.read_file("/forgotten")[1] == b"".join(b"%04d" % number for number in range(5000))
    client.delete("/forgotten")


# --- arguments ----------------------------------------------------------------------------------------------


def test_all_common_path_and_content_types_are_accepted(client: DfsClient, tmp_path: Path) -> None:
    local = tmp_path / "local"
    local.write_bytes(b"content")
    client.make_directory(Path("/ways"))
    for number, source in enumerate(
        [local, str(local), b"content", bytearray(b"content"), memoryview(b"content"), io.BytesIO(b"content")]
    ):
        client.put(source, PurePosixPath("/ways") / str(number))
    assert [b"".join(client.read(f"/ways/{number}".encode())) for number in range(6)] == [b"content"] * 6
    client.get(b"/ways/0", str(tmp_path / "back"))
    assert (tmp_path / "back").read_bytes() == b"content"
    client.append(b", more", "ways/1")
    with client.open(Path("/ways/1")) as file:
        assert file.read() == b"content, more"
    client.rename(Path("/ways/2"), b"/ways/renamed")
    assert client.exists(Path("/ways/renamed"))


@pytest.mark.parametrize(
    "misused",
    [
        lambda client: client.put(io.StringIO("text"), "/x"),
        lambda client: client.put(7, "/x"),
        lambda client: client.get("/", io.StringIO()),
        lambda client: client.get("/", 7),
        lambda client: client.stat(7),
        lambda client: client.stat("/\ud800"),
        lambda _: DfsClient("cluster.ini"),  # type: ignore[arg-type]
    ],
)
def test_invalid_argument_types_get_a_clear_error(client: DfsClient, misused: Callable[[DfsClient], object]) -> None:
    with pytest.raises((InvalidArgument, InvalidName), match=r"give|UTF-8|connect"):
        misused(client)


def test_list_supports_after_and_limit(client: DfsClient) -> None:
    for name in "abcde":
        client.touch(client.make_directory("/names", parents=True).path + "/" + name)

    def names(after: str = "", limit: int | None = None) -> str:
        return "".join(status.path for status in client.list("/names", after=after, limit=limit))

    assert (names(), names("b"), names("b", 2), names(limit=0), names("bb", 1), names("e")) == (
        *("abcde", "cde", "cd", "", "c", ""),
    )


def test_walk_is_paged_and_in_directory_order(client: DfsClient, monkeypatch: pytest.MonkeyPatch) -> None:
    for path in ["a/b/c", "a/b.c", "a/b/d/e", "a/z", "b"]:
        client.put(path.encode(), f"/tree/{path}", parents=True)
    expected = [f"/tree/{path}" for path in ["a", "a/b", "a/b/c", "a/b/d", "a/b/d/e", "a/b.c", "a/z", "b"]]
    assert list(client.walk("/tree")) == [(path, client.stat(path)) for path in expected]
    monkeypatch.setattr("dfs.net.messages.LIST_LIMIT_MAX", 1)
    assert [path for path, _ in client.walk("/tree")] == expected
    assert [path for path, _ in client.walk("/tree/b")] == ["/tree/b"]
    walk = client.walk("/tree")
    next(walk)
    client.delete("/tree", recursive=True)
    assert not list(walk)


# --- errors -------------------------------------------------------------------------------------------------------


def test_errors_have_errno_and_filename_like_oserror(client: DfsClient, tmp_path: Path) -> None:
    client.put(b"", "/errors/file", parents=True)
    calls: list[tuple[Callable[[], object], int, str, str | None]] = [
        (lambda: client.stat("/nothing"), errno.ENOENT, "/nothing", None),
        (lambda: client.open("/nothing"), errno.ENOENT, "/nothing", None),
        (lambda: client.put(b"", "/errors/file"), errno.EEXIST, "/errors/file", None),
        (lambda: client.remove_directory("/errors"), errno.ENOTEMPTY, "/errors", None),
        (lambda: list(client.list("/errors/file")), errno.ENOTDIR, "/errors/file", None),
        (lambda: client.open("/errors/file", "x"), errno.EEXIST, "/errors/file", None),
        (lambda: client.put(bytes(2 << 20), "/errors"), errno.EISDIR, "/errors", None),
        (lambda: client.rename("/nothing", "/else"), errno.ENOENT, "/nothing", "/else"),
        (lambda: client.put(tmp_path / "none", "/x"), errno.ENOENT, str(tmp_path / "none"), None),
        (lambda: client.put(tmp_path, "/x"), errno.EISDIR, str(tmp_path), None),
    ]
    for call, number, name, second in calls:
        with pytest.raises(OSError) as caught:  # noqa: PT011 - the subclass varies
            call()
        for error in (caught.value, pickle.loads(pickle.dumps(caught.value))):
            assert isinstance(error, DfsError)
            assert (error.errno, error.strerror) == (number, os.strerror(number))
            assert (error.filename, error.filename2) == (name, second)
            assert str(error) == error.message


# --- finding the cluster ------------------------------------------------------------------------------------


def test_connect_finds_the_same_cluster_as_the_cli(
    shared: MemoryCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("DFS_SETTINGS", str(tmp_path / "metadata.json"))
    monkeypatch.delenv("DFS_CONFIG", raising=False)
    monkeypatch.setattr("dfs.config.SYSTEM_CONFIG", tmp_path / "none")
    with pytest.raises(ConfigError, match="no cluster is known"):
        DfsClient.connect()
    access = shared.access()
    known = Settings(masters=access.masters, cluster=access.cluster, secret_file=str(access.secret_file), replication=2)
    known.save(tmp_path / "metadata.json")
    with DfsClient.connect() as client:
        assert client.put(b"1", "/connected").replication == 2
    with DfsClient.connect(replication=1, timeout_s=20) as client:
        assert client.put(b"1", "/connected", overwrite=True).replication == 1
    with pytest.raises(ConfigError, match=r"other\.ini"):
        DfsClient.connect("other.ini")


def test_pickled_client_reconnects_and_omits_the_secret(shared: MemoryCluster, client: DfsClient) -> None:
    client.touch("/pickled")
    data = pickle.dumps(client)
    with pickle.loads(data) as again:
        assert again.exists("/pickled")
    assert shared.access().secret_file.read_bytes().strip() not in data


# --- batches ------------------------------------------------------------------------------------------------


def test_batch_put_and_get_round_trip(client: DfsClient, tmp_path: Path) -> None:
    files = {f"/many/{number // 10}/{number}": os.urandom(100 * number) for number in range(60)}
    files["/many/large"] = os.urandom(2 << 20)
    files["/many/empty"] = b""
    client.put_many(files, parents=True)
    assert client.get_many(files) == files
    assert dict(client.read_many(files)) == files
    assert client.stat("/many").file_count == 62
    local = tmp_path / "local"
    local.write_bytes(b"1")
    client.put_many({Path("/many/local"): local, "/many/held": bytearray(b"2")})
    assert client.get_many(["/many/held", "/many/local", "/many/held"]) == {"/many/held": b"2", "/many/local": b"1"}


def test_put_many_preserves_mtimes_for_all_sizes(client: DfsClient, tmp_path: Path) -> None:
    for name, size in [("small", 3), ("large", 3 << 20)]:
        (tmp_path / name).write_bytes(bytes(size))
        os.utime(tmp_path / name, (5, 5))
    files = {f"/timed/{name}": tmp_path / name for name in ("small", "large")}
    client.put_many(files, parents=True, keeps_time=True)
    assert [status.mtime_ms for status in client.list("/timed")] == [5000, 5000]


def test_get_many_takes_paths_or_with_events_located_pages(client: DfsClient, tmp_path: Path) -> None:
    files = {"/documented/a": b"1", "/documented/b": b"2"}
    client.put_many(files, parents=True)
    assert client.get_many(path for path, _ in client.walk("/documented")) == files

    pages = []
    for page in client.locate_many("/documented"):
        packable = filter(is_packable, page.files)
        pages.append((page, [UnpackItem(file, f"/documented/{file.path}", tmp_path / file.path) for file in packable]))
    fetched: list[UnpackItem] = []
    client.get_many(pages, UnpackEvents(fetched.append, lambda _, error: pytest.fail(str(error)), pytest.fail))
    assert {item.path: item.target.read_bytes() for item in fetched} == files


def test_get_many_follows_symlinks(client: DfsClient) -> None:
    client.put_many({"/linked/in/a": b"1", "/linked/in/b": b"2"}, parents=True)
    client.symlink("in", "/linked/there")
    client.symlink("in/a", "/linked/one")
    paths = ["/linked/one", "/linked/there/b", "/linked/in/a"]
    assert client.get_many(paths) == dict(zip(paths, [b"1", b"2", b"1"], strict=True))
    assert [path for path, _ in client.walk("/linked/there")] == ["/linked/there/a", "/linked/there/b"]


def test_files_of_a_batch_fail_independently(client: DfsClient) -> None:
    client.put(b"old", "/each/old", parents=True)
    with pytest.raises(AlreadyExists, match="/each/old"):
        client.put_many({"/each/new": b"1", "/each/old": b"2", "/each/large": bytes(2 << 20)})
    names = ["/each/new", "/each/none", "/each/old", "/each/old/below", "/each", "/each/large"]
    found = dict(client.read_many(names))
    assert [found[name] for name in ("/each/new", "/each/old", "/each/large")] == [b"1", b"old", bytes(2 << 20)]
    assert [type(found[name]) for name in ("/each/none", "/each/old/below", "/each")] == [
        NotFound,
        NotADirectory,
        IsADirectory,
    ]
    with pytest.raises(NotFound):
        client.get_many(names)
    with pytest.raises(InvalidArgument, match="use put for a stream"):
        client.put_many({"/each/stream": io.BytesIO()})


def test_get_many_pages(client: DfsClient, monkeypatch: pytest.MonkeyPatch) -> None:
    files = {f"/pages/{number}": os.urandom(number) for number in range(20)}
    client.put_many(files, parents=True)
    with monkeypatch.context() as patch:
        patch.setattr("dfs.master.files.chunk_locator.LOCATE_MANY_EXTENTS_MAX", 3)
        patch.setattr("dfs.client.batch_reads.HELD_SIZE_MAX", 10)
        patch.setattr("dfs.client.batch_reads.PATHS_SIZE_MAX", 50)
        assert client.get_many(files) == files


def test_get_files_writes_local_files(client: DfsClient, tmp_path: Path) -> None:
    files = {f"/fetched/{number}": os.urandom(100 * number) for number in range(30)}
    files["/fetched/large"] = os.urandom(2 << 20)
    client.put_many(files, parents=True)
    reported: list[str] = []
    client.get_files({path: tmp_path / path[9:] for path in files}, lambda path, _: reported.append(path))
    assert sorted(reported) == sorted(files)
    assert {f"/fetched/{path.name}": path.read_bytes() for path in tmp_path.iterdir()} == files
    with pytest.raises(NotFound):
        client.get_files({"/fetched/none": tmp_path / "none", "/fetched/1": tmp_path / "one"})
    assert (tmp_path / "one").exists()


@pytest.mark.parametrize("size", [3, 3 << 20], ids=["small", "large"])
def test_get_files_does_not_report_a_failed_file_as_done(client: DfsClient, tmp_path: Path, size: int) -> None:
    client.put(bytes(size), "/unmade/file", parents=True, overwrite=True)
    client.make_directory("/unmade/directory", parents=True)
    (tmp_path / "directory").mkdir()
    (tmp_path / "file").touch()
    reported: list[str] = []
    with pytest.raises(IsADirectoryError):
        client.get_files({"/unmade/file": tmp_path / "directory"}, lambda path, _: reported.append(path))
    with pytest.raises(AlreadyExists):
        client.get_files({"/unmade/directory": tmp_path / "file"}, lambda path, _: reported.append(path))
    assert not reported


def test_read_file_returns_matching_status_and_content(client: DfsClient) -> None:
    stored = client.put(b"content", "/one")
    assert client.read_file("/one") == (stored, b"content")
