"""Every read method returns the same data for every file layout. Uses an in-memory cluster."""

import io
import os
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from dfs.client import DfsClient
from dfs.rules.checksum import crc32c
from tests.support.in_process.cluster import MemoryCluster

pytestmark = pytest.mark.full

CHUNK = 128 * 1024
SMALL, LARGE = os.urandom(500), os.urandom(2 * CHUNK + 777)


@pytest.fixture(scope="module")
def client(tmp_path_factory: pytest.TempPathFactory) -> Iterator[DfsClient]:
    directory = tmp_path_factory.mktemp("cluster")
    with MemoryCluster(directory, masters=2, chunk_servers=3, chunk_size=CHUNK) as cluster:
        cluster.run(cluster.master("m1").upgrade.raise_level("a test"))
        with cluster.client() as made:
            yield made


def make_all(client: DfsClient) -> dict[str, bytes]:
    """Create files from inline, regular, shared and partial chunks and holes. Return the content of each."""
    made: dict[str, bytes] = {}

    def put(name: str, data: bytes) -> str:
        path = f"/ways/{name}"
        client.put(data, path, parents=True)
        made[path] = data
        return path

    for name, data in [("empty", b""), ("small", SMALL), ("large", LARGE)]:
        put(name, data)
        path = put(f"cut {name}", data)
        client.truncate(path, len(data) // 2)
        made[path] = data[: len(data) // 2]
        path = put(f"longer {name}", data)
        client.truncate(path, len(data) + 100_000)
        made[path] = data + bytes(100_000)
        path = put(f"twice {name}", data)
        client.append(SMALL, path)
        made[path] = data + SMALL
        path = put(f"over {name}", data + b"0123456789")
        client.write_at(path, 3, b"abc")
        made[path] = (data + b"0123456789")[:3] + b"abc" + (data + b"0123456789")[6:]
        if len(data) > 400:
            path = put(f"hole in {name}", data)
            client.punch_hole(path, 100, 200)
            made[path] = data[:100] + bytes(200) + data[300:]
            path = put(f"hole before {name}", data)
            client.punch_hole(path, 0, 200)
            made[path] = bytes(200) + data[200:]
            path = put(f"only a hole of {name}", data)
            client.punch_hole(path, 0, len(data))
            made[path] = bytes(len(data))
    for size in (1, 5000, 100_000, 3 * CHUNK):
        path = put(f"nothing but {size}", b"")
        client.truncate(path, size)
        made[path] = bytes(size)
    packed = {f"/ways/packed {number}": os.urandom(number * 1000) for number in range(20)}
    client.put_many(packed)
    made |= packed
    for path in list(packed)[::2]:
        client.copy(path, f"{path} copy")
        made[f"{path} copy"] = packed[path]
    written = os.urandom(9 * CHUNK + 100)  # the last chunk is inline
    with client.open("/ways/written", "wb") as file:
        file.write(written)
    with client.open("/ways/written", "ab") as file:
        file.write(SMALL)
    with client.transaction() as together:
        together.put(SMALL, "/ways/small one of several")
        together.put(written, "/ways/large one of several")
    made |= {"/ways/written": written + SMALL, "/ways/small one of several": SMALL}
    made["/ways/large one of several"] = written
    client.append_record("/ways/records", b"one")
    client.append_record("/ways/records", b"two")
    made["/ways/records"] = b"onetwo"
    return made


def by_get(client: DfsClient, path: str, directory: Path) -> bytes:
    client.get(path, directory / "got")
    return (directory / "got").read_bytes()


def by_stream(client: DfsClient, path: str, _: Path) -> bytes:
    target = io.BytesIO()
    client.get(path, target)
    return target.getvalue()


def by_pieces(client: DfsClient, path: str, _: Path) -> bytes:
    size = client.stat(path).size
    return b"".join(b"".join(client.read(path, offset=at, length=200_003)) for at in range(0, size, 200_003))


def by_small_reads(client: DfsClient, path: str, _: Path) -> bytes:
    with client.open(path) as file:
        return b"".join(iter(lambda: file.read(150_001), b""))


def by_read_at(client: DfsClient, path: str, _: Path) -> bytes:
    with client.open(path) as file:
        return b"".join(file.read_at(at, 120_001) for at in range(0, file.size, 120_001))


def by_ranges(client: DfsClient, path: str, _: Path) -> bytes:
    with client.open(path) as file:
        return b"".join(file.read_ranges([(at, 19_999) for at in range(0, file.size, 19_999)]))


def by_many(client: DfsClient, path: str, _: Path) -> bytes:
    return client.get_many([path, "/ways/small"])[path]


def by_files(client: DfsClient, path: str, directory: Path) -> bytes:
    client.get_files({"/ways/small": directory / "other", path: directory / "one"})
    return (directory / "one").read_bytes()


METHODS: list[Callable[[DfsClient, str, Path], bytes]] = [
    *(by_get, by_stream, by_pieces, by_small_reads, by_read_at, by_ranges, by_many, by_files),
    lambda client, path, _: client.read_file(path)[1],
    lambda client, path, _: b"".join(client.read(path)),
]


def test_every_read_method_returns_the_same_bytes(client: DfsClient, tmp_path: Path) -> None:
    expected = make_all(client)

    def check(*methods: Callable[[DfsClient, str, Path], bytes]) -> None:
        assert client.get_many(expected) == expected
        for path, data in expected.items():
            assert client.checksum(path).value == f"{crc32c(data):08x}", path
            for method in methods:
                assert method(client, path, tmp_path) == data, (path, method)

    check(*METHODS)
    for path in [path for path in expected if "packed" in path and not path.endswith("0")]:
        client.delete(path, skip_trash=True)
        del expected[path]
    client.repack("/ways")
    for path in expected:
        client.compact(path)
    check(by_ranges)
