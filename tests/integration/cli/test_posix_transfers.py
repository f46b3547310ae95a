"""Transfers preserve names of any bytes, nanosecond times and holes."""

import json
import os
import pty
import random
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from dfs import paths
from dfs.client import DfsClient
from dfs.client.local_files import SourceFile
from dfs.client.write import sparse
from dfs.testing.cluster import ClusterUnderTest
from tests.support.in_process.cluster import MemoryCluster
from tests.support.in_process.commands import Dfs
from tests.support.resuming import CountedTransfer, short_steps

pytestmark = pytest.mark.long

MIB = 1024 * 1024
BLOCK = 64 * 1024
TIME_NS = 1_234_567_890_123_456_789
NAMES = (b"caf\xe9", b"\xff\xfe", "\U0010fee9".encode(), b"\xe9", "é".encode())


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[MemoryCluster]:
    with MemoryCluster(tmp_path_factory.mktemp("posix")) as cluster:
        yield cluster


@pytest.fixture
def client(cluster: MemoryCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[DfsClient]:
    """Yield a client of an empty namespace, and change to an empty local directory."""
    monkeypatch.chdir(tmp_path)
    with cluster.client() as client:
        yield client
        for entry in list(client.list("/")):
            client.delete(entry.path, recursive=True, skip_trash=True)


@pytest.fixture
def dfs(client: DfsClient) -> Dfs:
    return Dfs(client)


def files_below(root: str) -> dict[Path, bytes]:
    return {path.relative_to(root): path.read_bytes() for path in Path(root).rglob("*") if path.is_file()}


# --- names


@pytest.fixture
def tree(client: DfsClient) -> dict[Path, bytes]:
    for directory in NAMES:
        for name in NAMES:
            path = Path("tree", os.fsdecode(directory), os.fsdecode(name))
            try:
                path.parent.mkdir(parents=True, exist_ok=True)
                path.write_bytes(directory + name)
            except OSError:
                pytest.skip("the local file system refuses names that are not UTF-8")
    return files_below("tree")


def test_names_survive_put_get_and_sync(dfs: Dfs, tree: dict[Path, bytes]) -> None:
    dfs("put", "-r", "tree", "/")
    dfs("sync", "dfs:/tree", "synced")
    dfs("sync", "--delete", "synced", "dfs:/again")
    dfs("get", "-r", "/again", "got")
    assert files_below("got") == tree
    assert dfs("sync", "-nq", "--delete", "synced", "dfs:/again") == b""
    for name in map(os.fsdecode, NAMES):
        dfs("put", f"tree/{name}/{name}", "/")
        dfs("get", f"/{name}", ".")
        assert dfs("cat", f"/{name}") == Path(name).read_bytes() == os.fsencode(name) * 2


def test_pipes_get_the_original_bytes_and_json_stays_valid(
    dfs: Dfs, client: DfsClient, tree: dict[Path, bytes]
) -> None:
    dfs("put", "-r", "tree", "/")
    assert sorted(dfs("ls", "/tree").splitlines()) == sorted(NAMES)
    assert sorted(dfs("ls", "-0", "/tree").split(b"\0")[:-1]) == sorted(NAMES)
    assert dfs("find", "/tree", "-maxdepth", "1", "-name", os.fsdecode(b"*f\xe9")) == b"/tree/caf\xe9\n"
    assert dfs("ls", "-d", os.fsdecode(b"/tree/\xff*")) == b"/tree/\xff\xfe\n"
    for command in (("ls", "--json", "/tree"), ("tree", "--json", "/tree")):
        listed = json.loads(dfs(*command).decode())
        entries = listed[0].get("children", listed)
        assert sorted(paths.encode_name(entry["name"]) for entry in entries) == sorted(NAMES)
    assert "/missing\\351" in dfs.error("cat", os.fsdecode(b"/missing\xe9"))
    assert client.read_file(b"/tree/caf\xe9/\xe9")[1] == b"caf\xe9\xe9"
    dfs("sync", "--exclude", os.fsdecode(b"*\xe9"), "tree", "dfs:/filtered")
    assert len(list(client.list("/filtered"))) == 3


def test_snapshots_and_headers_accept_any_bytes(dfs: Dfs) -> None:
    name = os.fsdecode(b"caf\xe9")
    dfs("mkdir", "/d")
    dfs("touch", f"/d/{name}", "/d/other")
    assert b"==> /d/caf\xe9 <==" in dfs("head", "/d/*")
    dfs("snapshot", "create", "/d", name)
    dfs("rm", f"/d/{name}")
    assert dfs("snapshot", "diff", "/d", name) == b"-  caf\xe9\n"
    dfs("snapshot", "restore", "--no-safety", "/d", name, name)
    assert dfs("snapshot", "diff", "/d", name) == b""
    dfs("snapshot", "rm", "/d", name)


def test_link_targets_keep_their_bytes(dfs: Dfs, tree: dict[Path, bytes]) -> None:
    dfs("put", "-r", "tree", "/")
    for number, name in enumerate(NAMES):
        dfs("ln", "-s", os.fsdecode(name + b"/" + name), f"/tree/link{number}")
        assert dfs("cat", f"/tree/link{number}") == name * 2
        assert b" -> %s/%s\n" % (name, name) in dfs("ls", "-l", "/tree")
    dfs("get", "-r", "/tree", "got")
    for number, name in enumerate(NAMES):
        assert Path(f"got/link{number}").read_bytes() == name * 2


def test_terminal_gets_octal_escapes(tmp_path: Path) -> None:
    with ClusterUnderTest(tmp_path, masters=1, chunk_servers=3) as cluster:
        assert cluster.run_cli("mkdir", os.fsdecode(b"/caf\xe9")).returncode == 0
        assert cluster.run_cli("find", "/").stdout == b"/\n/caf\xe9\n"
        reader, writer = pty.openpty()
        with os.fdopen(reader, "rb", 0) as screen, os.fdopen(writer, "wb", 0) as terminal:
            command = [sys.executable, "-m", "dfs", "--config", str(cluster.config_path), "ls", "/"]
            subprocess.run(command, stdout=terminal, env={**os.environ, "NO_COLOR": "1"}, check=True)
            assert screen.readline() == b"caf\\351\r\n"


# --- times


def test_times_keep_their_nanoseconds(dfs: Dfs, client: DfsClient) -> None:
    Path("tree").mkdir()
    Path("tree/small").write_bytes(b"1")
    Path("tree/large").write_bytes(b"1" * (MIB + 1))
    for name in ("tree/small", "tree/large", "tree"):
        os.utime(name, ns=(0, TIME_NS))
    if Path("tree").stat().st_mtime_ns != TIME_NS:
        pytest.skip("the local file system does not store nanoseconds")
    dfs("put", "-r", "--preserve", "tree", "/put")
    dfs("get", "-rp", "/put", "got")
    dfs("sync", "-a", "tree", "dfs:/synced")
    dfs("sync", "-a", "dfs:/synced", "back")
    dfs("put", "-r", "tree", "/undated")
    dfs("sync", "-c", "tree", "dfs:/undated")
    for name in ("small", "large"):
        assert Path("got", name).stat().st_mtime_ns == Path("back", name).stat().st_mtime_ns == TIME_NS
        assert dfs("stat", "-c", "%J", f"/undated/{name}") == b"%d\n" % TIME_NS
    with short_steps():
        dfs("sync", "tree", "dfs:/parts")
    assert client.stat("/parts/large").mtime_ns == TIME_NS
    assert Path("back").stat().st_mtime_ns == json.loads(dfs("stat", "--json", "/synced"))[0]["mtime_ns"] == TIME_NS
    ctime_us = client.stat("/synced").ctime_us
    dfs("sync", "-a", "tree", "dfs:/synced")
    assert client.stat("/synced").ctime_us == ctime_us, "a second sync changes nothing"


# --- holes


def write_sparse(path: Path, size: int, data_ranges: list[tuple[int, int]]) -> bytes:
    with path.open("wb") as file:
        file.truncate(size)
        for offset, length in data_ranges:
            file.seek(offset)
            file.write(os.urandom(length))
    source = SourceFile(path)
    if not list(source.holes()):
        pytest.skip("the local file system does not report holes")
    source.close()
    return path.read_bytes()


def stored_bytes(client: DfsClient, path: str) -> int:
    return sum(extent.length for extent in client._download.extents(path)[1] if any(extent.handle))


@pytest.mark.parametrize("seed", range(6))
def test_put_and_get_keep_holes(client: DfsClient, seed: int) -> None:
    rng, size = random.Random(seed), 8 * MIB + seed
    ranges = [(rng.randrange(size - 400_000), rng.choice((1, 5000, 400_000))) for _ in range(seed)]
    data = write_sparse(Path("image"), size, [*ranges, *[(0, 1), (size - 1, 1)][: seed % 3]])
    progress: list[int] = []
    client.put("image", "/image", progress=progress.append)
    client.get("/image", "got")
    assert sum(progress) == size
    assert Path("got").read_bytes() == data
    assert stored_bytes(client, "/image") < 3 * MIB
    assert Path("got").stat().st_blocks * 512 < 3 * MIB


def test_trees_parts_appends_and_compaction_keep_holes(dfs: Dfs, client: DfsClient) -> None:
    Path("tree").mkdir()
    source = Path("tree/image")
    data = write_sparse(source, 12 * MIB, [(MIB, 10), (4 * MIB - 5, 10), (11 * MIB, 10)])
    dfs("put", "-r", "tree", "/put")
    dfs("sync", "tree", "dfs:/synced")
    dfs("append", str(source), "/appended")
    CountedTransfer(client).upload(source, "/parts")
    for path in ("/put/image", "/synced/image", "/appended", "/parts"):
        assert client.read_file(path)[1] == data
        assert stored_bytes(client, path) < MIB
    dfs("get", "-r", "/put", "got")
    CountedTransfer(client).download("/parts", Path("got/parts"))
    for path in Path("got").iterdir():
        assert (path.read_bytes(), path.stat().st_blocks * 512 < MIB) == (data, True)
    client.compact("/put/image")
    assert client.read_file("/put/image")[1] == data
    assert stored_bytes(client, "/put/image") < 3 * MIB, "only holes below 2 MiB are filled"

    dfs("put", "--no-sparse", str(source), "/dense")
    assert stored_bytes(client, "/dense") == len(data)


def test_only_the_largest_holes_are_kept(client: DfsClient, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sparse, "HOLES_MAX", 2)
    data = write_sparse(Path("image"), 64 * BLOCK, [(number * BLOCK, BLOCK) for number in (0, 3, 20, 24, 28, 63)])
    client.put("image", "/image")
    assert client.read_file("/image")[1] == data
    assert stored_bytes(client, "/image") == (64 - 16 - 34) * BLOCK


def test_file_is_stored_whole_if_holes_cannot_be_queried(client: DfsClient, monkeypatch: pytest.MonkeyPatch) -> None:
    data = write_sparse(Path("image"), 2 * MIB, [(MIB, 10)])
    monkeypatch.setattr(os, "SEEK_HOLE", 99)  # lseek(2) fails with EINVAL, as on a system without SEEK_HOLE
    client.put("image", "/image")
    assert (client.read_file("/image")[1], stored_bytes(client, "/image")) == (data, len(data))
