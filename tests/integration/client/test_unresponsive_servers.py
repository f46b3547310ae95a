"""The caller's timeout ends every call when servers accept connections and never respond.

The library's internal timeouts are made effectively infinite, so only the caller's timeout can end a call. The tests do
not measure how long that takes.
"""

import asyncio
import io
import os
import pkgutil
import socket
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from importlib import import_module
from pathlib import Path
from typing import Any

import pytest

import dfs.client
from dfs.client import ClusterAccess, DfsClient, packs
from dfs.client.read.chunks import ReplicaReader
from dfs.client.write.upload import Upload
from dfs.errors import ConnectionFailed, DfsError
from dfs.fsspec import DfsFileSystem
from dfs.fsspec.clients import close_clients
from dfs.net.blocking.channel import Channel
from dfs.net.key_file import KeyFile
from dfs.net.probes import Finding
from dfs.runtime.clock import Deadline
from tests.support.credentials import key_access
from tests.support.in_process.cluster import MemoryChunkServer, MemoryCluster

pytestmark = pytest.mark.long

TIMEOUT_S = 0.5
ENDLESS_S = 86_400.0
WAIT_S = 60.0  # for all calls of a test, on a busy machine
CHUNK = 256 * 1024
DATA = os.urandom(2 * CHUNK + 12_345)
COUNT = 60  # chunks in a batch; each could time out separately

OWN, NEW = ([f"/{name}{number}" for number in range(COUNT)] for name in ("many/of its own ", "new "))

Call = Callable[[DfsClient, Path], object]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[MemoryCluster]:
    with MemoryCluster(tmp_path_factory.mktemp("cluster"), chunk_size=CHUNK) as running:
        key_access(running)
        with running.client() as client:
            client.make_directory("/many")
            client.put(DATA, "/file")
            client.put(DATA, "/other")
            client.put_many({f"/many/{number}": bytes([number]) * 60_000 for number in range(40)})
            for number in range(COUNT):
                client.put(bytes([number]) * 70_000, f"/many/of its own {number}")
            client.append_record("/log", b"a record")
        for server in running.chunk_servers:
            open_local_socket(server)
        yield running
        close_clients()


def open_local_socket(server: MemoryChunkServer) -> None:
    """Open the server's local socket and apply `intercept` to its connections too."""
    answer = server.service.local.handle

    def handle(channel: Channel) -> None:
        if server.intercept is None or server.intercept(channel):
            answer(channel)

    vars(server.service.local)["handle"] = handle
    server.open_local_socket()


@contextmanager
def no_internal_timeouts() -> Iterator[None]:
    with pytest.MonkeyPatch.context() as patch:
        for found in pkgutil.walk_packages(dfs.client.__path__, "dfs.client."):
            module = import_module(found.name)
            for name in dir(module):
                if name.endswith(("_TIMEOUT_S", "_STALL_S")):
                    patch.setattr(module, name, ENDLESS_S)
        yield


@contextmanager
def unresponsive_chunk_servers(cluster: MemoryCluster, count: int = 3) -> Iterator[None]:
    """Make chunk servers accept new connections and never respond."""
    is_over = threading.Event()

    def hang(_channel: Channel) -> bool:
        is_over.wait()
        return False

    for server in cluster.chunk_servers[:count]:
        server.intercept = hang
    try:
        yield
    finally:
        is_over.set()
        for server in cluster.chunk_servers:
            server.intercept = None


@contextmanager
def unresponsive_masters(cluster: MemoryCluster) -> Iterator[None]:
    """Block the masters' event loop, so that only the kernel accepts connections."""
    is_over = threading.Event()

    async def hang() -> None:
        loop = asyncio.get_running_loop()  # shared by all masters
        loop.call_soon(loop.call_soon, is_over.wait)  # block only after `run` has returned

    cluster.run(hang())
    try:
        yield
    finally:
        is_over.set()


def calls_without_error(cluster: MemoryCluster, directory: Path, calls: dict[str, Call]) -> list[str]:
    """Run all calls concurrently, once per credential. Return those that did not fail with an error."""
    accesses = {"secret": cluster.access(), "key": key_access(cluster)}
    cases = {f"{name}, {kind}": (call, access) for name, call in calls.items() for kind, access in accesses.items()}
    left, lock = set(cases), threading.Lock()

    def make(name: str, call: Call, access: ClusterAccess) -> None:
        own = directory / name
        own.mkdir()
        with DfsClient(access, timeout_s=TIMEOUT_S) as client:
            try:
                call(client, own)
            except DfsError:
                with lock:
                    left.discard(name)

    threads = [threading.Thread(target=make, args=(name, *case), daemon=True) for name, case in cases.items()]
    for thread in threads:
        thread.start()
    deadline = Deadline.after(WAIT_S)
    for thread in threads:
        thread.join(deadline.remaining_s())
    return sorted(left)


def fsspec_of(client: DfsClient, directory: Path) -> DfsFileSystem:
    access = client.access
    if access.key is not None:
        KeyFile(access.key, access.masters, "/", "test", 0).write(directory / "key")
        return DfsFileSystem(key_file=str(directory / "key"), timeout_s=TIMEOUT_S)
    return DfsFileSystem(
        masters=access.masters, cluster=access.cluster, secret_file=str(access.secret_file), timeout_s=TIMEOUT_S
    )


def written(client: DfsClient, _folder: Path) -> None:
    with client.open("/written", "wb") as file:
        for _ in range(20):
            file.write(DATA)


def together(client: DfsClient, _folder: Path) -> None:
    with client.transaction() as files:
        files.put(DATA, "/together 1")
        files.put(DATA, "/together 2")


def read_sequentially(client: DfsClient, _folder: Path) -> None:
    with client.open("/file") as file:
        file.seek(10)
        while file.read(1000):
            pass


def read_text(client: DfsClient, _folder: Path) -> None:
    with client.open("/file", "r", encoding="latin-1") as file:
        file.read()


def verified(client: DfsClient, _folder: Path) -> None:
    (page,) = client.inspection.survey("/file", with_tokens=True)
    if Finding.UNASKED in client.inspection.verify("/file", page).values():
        raise ConnectionFailed("a replica could not be verified")


WRITES: dict[str, Call] = {
    "put": lambda client, _: client.put(DATA, "/put"),
    "put small": lambda client, _: client.put(DATA[:50_000], "/put small"),
    "put file": lambda client, directory: client.put(local(directory), "/put file"),
    "append": lambda client, _: client.append(DATA, "/file"),
    "write_at": lambda client, _: client.write_at("/file", 10, DATA),
    "open": written,
    "transaction": together,
    "put_many": lambda client, _: client.put_many({f"/{number}": DATA for number in range(30)}),
    "put_many small": lambda client, _: client.put_many({f"/s{number}": DATA[:90_000] for number in range(400)}),
    "fsspec": lambda client, directory: fsspec_of(client, directory).pipe("/piped", DATA),
    "append_record": lambda client, _: client.append_record("/log", b"another one"),
    "append_record new": lambda client, _: client.append_record("/new log", b"the first one"),
}
READS: dict[str, Call] = {
    "read": lambda client, _: b"".join(client.read("/file")),
    "read_file": lambda client, _: client.read_file("/file"),
    "get": lambda client, directory: client.get("/file", directory / "file"),
    "get stream": lambda client, _: client.get("/file", io.BytesIO()),
    "open": read_sequentially,
    "open text": read_text,
    "read_at": lambda client, _: client.open("/file").read_at(1000, 1000),
    "read_ranges": lambda client, _: client.open("/file").read_ranges([(0, 10), (CHUNK, 10), (2 * CHUNK, 10)]),
    "get_many": lambda client, _: client.get_many([f"/many/{number}" for number in range(40)]),
    "get_many large": lambda client, _: client.get_many(["/file", "/other"] * 20),
    "get_files": lambda client, directory: client.get_files(
        {f"/many/{number}": directory / str(number) for number in range(40)}
    ),
    "fsspec": lambda client, directory: fsspec_of(client, directory).cat("/file"),
    "read the tail": lambda client, _: b"".join(client.read("/log")),
    "stat the tail": lambda client, _: client.stat("/log"),
    "verify": verified,
    "follow": lambda client, _: next(client.follow("/log")),
}


def locked(client: DfsClient, _folder: Path) -> None:
    with client.lock("/lock"):
        pass


NAMES: dict[str, Call] = {
    "stat": lambda client, _: client.stat("/file"),
    "exists": lambda client, _: client.exists("/file"),
    "list": lambda client, _: list(client.list("/")),
    "walk": lambda client, _: list(client.walk("/")),
    "make_directory": lambda client, _: client.make_directory("/new"),
    "rename": lambda client, _: client.rename("/file", "/new"),
    "delete": lambda client, _: client.delete("/file"),
    "touch": lambda client, _: client.touch("/file"),
    "chmod": lambda client, _: client.chmod("/file", 0o600),
    "lock": locked,
    "checksum": lambda client, _: client.checksum("/file"),
    "repack": lambda client, _: client.repack("/"),
    "compact": lambda client, _: client.compact("/file"),
    "list_trash": lambda client, _: list(client.list_trash()),
    "empty_trash": lambda client, _: client.empty_trash(),
    "snapshot": lambda client, _: client.snapshots.create("/", "now"),
    "quota": lambda client, _: client.quotas.set("/", names=1),
    "status": lambda client, _: client.cluster_status(),
    "report": lambda client, _: client.inspection.report(),
    "survey": lambda client, _: list(client.inspection.survey("/")),
    "finish_upgrade": lambda client, _: client.admin.finish_upgrade(),
    "transfer_leadership": lambda client, _: client.admin.transfer_leadership(),
    "fetch_state": lambda client, _: client.admin.fetch_state(io.BytesIO()),
    "write_checkpoint": lambda client, _: client.admin.write_checkpoint(client.access.masters[0]),
    "decommission": lambda client, _: client.servers.decommission("c1"),
    "remove": lambda client, _: client.servers.remove("c1"),
}


def local(directory: Path) -> Path:
    path = directory / "source"
    path.write_bytes(DATA)
    return path


@pytest.mark.parametrize("calls", [WRITES, READS], ids=["writes", "reads"])
def test_calls_time_out_on_unresponsive_chunk_servers(
    cluster: MemoryCluster, tmp_path: Path, calls: dict[str, Call]
) -> None:
    with no_internal_timeouts(), unresponsive_chunk_servers(cluster):
        assert calls_without_error(cluster, tmp_path, calls) == []


def test_calls_time_out_on_unresponsive_masters(cluster: MemoryCluster, tmp_path: Path) -> None:
    with no_internal_timeouts(), unresponsive_masters(cluster):
        assert (
            calls_without_error(cluster, tmp_path, NAMES | WRITES | {f"{name} ": call for name, call in READS.items()})
            == []
        )


def test_client_fails_over_from_one_unresponsive_chunk_server_within_its_timeout(tmp_path: Path) -> None:
    with (
        MemoryCluster(tmp_path, chunk_servers=4, chunk_size=CHUNK) as cluster,
        no_internal_timeouts(),
        unresponsive_chunk_servers(cluster, 1),
        cluster.client(timeout_s=10.0) as client,
    ):
        client.put(DATA, "/file")
        assert b"".join(client.read("/file")) == DATA


def test_stale_reads_fail_over_from_an_unresponsive_master(cluster: MemoryCluster) -> None:
    access = cluster.access()
    with socket.create_server(("127.0.0.1", 0)) as silent:
        masters = (f"127.0.0.1:{silent.getsockname()[1]}", *access.masters)
        with DfsClient(replace(access, masters=masters), stale_s=60) as client:
            for _ in masters:  # each call starts with a different master
                assert client.stat("/file").size == len(DATA)


@pytest.mark.parametrize(
    ("place", "call"),
    [
        (
            (Upload, "store_part"),
            lambda client, _: client.put_many({f"/{name}": DATA[:90_000] for name in range(COUNT)}),
        ),
        ((ReplicaReader, "read"), lambda client, _: client.get_many(OWN)),
        (
            (ReplicaReader, "read"),
            lambda client, directory: client.get_files({path: directory / path[-2:] for path in OWN}),
        ),
    ],
    ids=["put_many", "get_many", "get_files"],
)
def test_batch_does_not_time_out_once_per_part(
    cluster: MemoryCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, place: tuple[type, str], call: Call
) -> None:
    monkeypatch.setattr(packs, "PACK_SIZE", 100_000)
    waits, wait = [], getattr(*place)

    def counted(*arguments: Any, **options: Any) -> object:
        waits.append(1)
        return wait(*arguments, **options)

    monkeypatch.setattr(*place, counted)
    with unresponsive_chunk_servers(cluster), cluster.client(timeout_s=TIMEOUT_S) as client, pytest.raises(DfsError):
        call(client, tmp_path)
    assert len(waits) < COUNT / 2
