"""Patterns, fsspec's traversals and sparse files need few requests, and give the same results as the slow way."""

import itertools
import os
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

import pytest
from click.testing import CliRunner
from fsspec import AbstractFileSystem

from dfs.cli.context import Cli
from dfs.cli.group import cli
from dfs.client import DfsClient
from dfs.client.rpc.masters import Masters
from dfs.fsspec import DfsFileSystem
from dfs.fsspec.clients import close_clients
from dfs.rules.checksum import combine, crc32c, crc_of_zeros
from dfs.sync.same_size import has_same_content
from tests.support.in_process.cluster import MemoryCluster

pytestmark = pytest.mark.long

CONTENTS = [b"", b"\n", b"a", b"a\nb", b"a\n\nb\n", b"line\n" * 3000]
FILES = {f"/t/d{number:02}/f{number:02}": CONTENTS[number % len(CONTENTS)] for number in range(30)}
FEW = 10  # requests, for the 30 files and directories
TIB = 1 << 40


@pytest.fixture(scope="module")
def fs(tmp_path_factory: pytest.TempPathFactory) -> Iterator[DfsFileSystem]:
    with MemoryCluster(tmp_path_factory.mktemp("cluster")) as cluster:
        access = cluster.access()
        fs = DfsFileSystem(masters=access.masters, cluster=access.cluster, secret_file=str(access.secret_file))
        fs.pipe(FILES | {f"/mixed/{a}/{b}/{c}": b"x" for a, b, c in itertools.product("abc", "ab", ("a", ".h"))})
        for name, target in (("to-file", "a/a/a"), ("to-directory", "a"), ("b/to-directory", "a")):
            fs.client.symlink(target, f"/mixed/{name}")
        fs.mkdir("/mixed/c/empty")
        fs.client.snapshots.create("/mixed/a", "s")
        yield fs
        close_clients()


@pytest.fixture
def requests(monkeypatch: pytest.MonkeyPatch) -> Counter[str]:
    counts, call = Counter[str](), Masters.call

    def counted(self, message, *arguments, **options):
        counts[type(message).__name__] += 1
        return call(self, message, *arguments, **options)

    monkeypatch.setattr(Masters, "call", counted)
    return counts


def dfs(client: DfsClient, directory: Path, *words: str) -> bytes:
    context = Cli(client=client, environ={"DFS_SETTINGS": str(directory / "settings.json")})
    result = CliRunner().invoke(cli, words, obj=context, catch_exceptions=False)
    assert result.exit_code == 0, result.stderr
    return result.stdout_bytes


@pytest.mark.parametrize(
    "command",
    [
        *("ls -l {}", "ls --json {}", "find {}", "du {}", "count {}", "cat {}", "get {} -", "getmerge -nl {} -"),
        *("checksum {}", "checksum --sha256 {}", "head -n 2 {}", "head -c 2 {}"),
        *("tail -n 0 {}", "tail -n 2 {}", "tail -n +2 {}", "tail -c 2 {}", "tail -c +2 {}"),
    ],
)
def test_pattern_prints_the_same_as_its_matches(fs, tmp_path: Path, requests: Counter[str], command: str) -> None:
    printed = dfs(fs.client, tmp_path, *command.format("/t/*/*").split())
    assert 0 < requests.total() <= FEW, requests
    assert printed == dfs(fs.client, tmp_path, *command.format(" ".join(FILES)).split())


def test_get_downloads_the_matches_of_a_pattern_in_batches(fs, tmp_path: Path, requests: Counter[str]) -> None:
    (target := tmp_path / "target").mkdir()
    (target / "f00").write_bytes(b"old")
    dfs(fs.client, tmp_path, "get", "-f", "-p", "/t/*/*", str(target))
    assert 0 < requests.total() <= FEW, requests
    assert {it.name: it.read_bytes() for it in target.iterdir()} == {Path(it).name: FILES[it] for it in FILES}
    assert (target / "f05").stat().st_mtime_ns == fs.client.stat("/t/d05/f05").mtime_ns


def test_fsspec_lists_small_directories_in_batches(fs, requests: Counter[str]) -> None:
    for call in (lambda: fs.du("/t"), lambda: fs.glob("/t/*/*"), lambda: fs.glob("/t/**"), lambda: list(fs.walk("/t"))):
        requests.clear()
        assert call()
        assert 0 < requests.total() <= FEW, requests


def test_fsspec_get_sends_no_request_for_each_directory(fs, tmp_path: Path, requests: Counter[str]) -> None:
    fs.get("/t", str(tmp_path / "t"), recursive=True)
    assert 0 < requests.total() <= 2 * FEW, requests
    assert {it: (tmp_path / it[1:]).read_bytes() for it in FILES} == FILES


def test_find_lists_small_directories_in_batches(fs, tmp_path: Path, requests: Counter[str]) -> None:
    for root in ("/t", "/mixed", "/mixed/to-directory/", "/mixed/a/.snapshot", "/"):
        requests.clear()
        printed = dfs(fs.client, tmp_path, "find", root)
        assert 0 < requests.total() <= FEW, requests
        assert printed == dfs(fs.client, tmp_path, "find", root, "-maxdepth", "600")


def test_glob_lists_only_candidates(fs, requests: Counter[str]) -> None:
    assert fs.glob("/t/*07/*") == ["/t/d07/f07"]
    assert requests == {"Stat": 1, "ListDirectory": 2}


class Inherited(DfsFileSystem):
    """The traversals as fsspec implements them."""

    du, find, glob, walk = (getattr(AbstractFileSystem, name) for name in ("du", "find", "glob", "walk"))


def test_fsspec_traversals_equal_the_inherited_ones(fs) -> None:
    inherited = Inherited(**fs.storage_options)
    patterns = [f"/mixed/{a}/{b}" for a, b in itertools.product(("*", "**", "[ab]"), ("", "*/", "**", "a/*", "**/a"))]
    patterns += ["/mixed/to-directory/**", "/mixed/to-file/*", "/mixed/*/to-directory/*", "/mixed/*/.snapshot/*"]
    for maxdepth in (None, 2):
        for pattern in patterns:
            assert fs.glob(pattern, maxdepth, detail=True) == inherited.glob(pattern, maxdepth, detail=True), pattern
        for path, flag in itertools.product(("/mixed", "/mixed/to-file", "/mixed/to-directory", "/no"), (False, True)):
            assert fs.du(path, False, maxdepth, flag) == inherited.du(path, False, maxdepth, flag)
            assert list(fs.walk(path, maxdepth, flag)) == list(inherited.walk(path, maxdepth, flag))


def test_walk_sees_the_changes_of_its_caller(fs) -> None:
    fs.copy("/t", "/changed", recursive=True)
    seen = []
    for path, _, _ in fs.walk("/changed"):
        seen.append(path)
        if path == "/changed/d00":
            fs.rm("/changed/d01", recursive=True)
    assert seen[:3] == ["/changed", "/changed/d00", "/changed/d02"]


def test_walk_and_glob_reach_the_deepest_directory(fs) -> None:
    fs.makedirs(deepest := "/deep" + "/d" * 510, exist_ok=True)
    assert next(fs.walk("/deep", topdown=False))[0] == deepest
    assert fs.glob("/deep/" + "**/d/" * 6 + "*0" * 20) == []  # backtracking would never end


def test_holes_are_not_read(fs, tmp_path: Path) -> None:
    """Reading a hole of 4 TiB would exceed the timeout of the test."""
    local = tmp_path / "image"

    def write(offset: int, data: bytes) -> None:
        with local.open("r+b") as file:
            os.pwrite(file.fileno(), data, offset)

    local.write_bytes(b"abc")
    write(4 * TIB, b"xyz")
    fs.client.put(local, "/image")
    crc = crc32c(b"xyz", combine(crc32c(b"abc"), crc_of_zeros(4 * TIB - 3), 4 * TIB - 3))
    assert fs.client.checksum("/image").value == f"{crc:08x}"
    assert has_same_content(fs.client, "/image", local)
    for data, is_same in ((b"1", False), (b"\0", True)):
        write(TIB, data)
        assert has_same_content(fs.client, "/image", local) == is_same
    for data, is_same in ((b"1", False), (b"\0", True)):
        fs.client.write_at("/image", 2 * TIB, data)
        assert has_same_content(fs.client, "/image", local) == is_same
    write(4 * TIB + 3, b"\0")
    assert not has_same_content(fs.client, "/image", local)


def test_sync_reads_the_modes_of_new_directories_in_one_walk(fs, requests, tmp_path):
    for number in range(30):
        fs.client.make_directory(f"/modes/new/{number}", parents=True)
    fs.client.chmod("/modes/new/7", 0o700)
    requests.clear()
    dfs(fs.client, tmp_path, "sync", "dfs:/modes", str(tmp_path))
    assert requests["Stat"] < FEW
    assert [it.name for it in (tmp_path / "new").iterdir() if not it.stat().st_mode & 0o077] == ["7"]
