"""With close=async, small files that are closed together are committed in one pack, exactly once."""

from __future__ import annotations

import itertools
import os
import random
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

from dfs import errors
from dfs.client import DfsClient
from dfs.client.rpc.masters import Masters
from dfs.mount.data import close_batches
from dfs.mount.fuse import protocol as k
from dfs.mount.handover.records import Records
from dfs.net import messages as m
from dfs.net.parts import LOCK_END, PackedFile
from dfs.testing.cluster import wait_until
from tests.support.in_process.cluster import MemoryCluster
from tests.support.mount.daemon import Killed, Server, begin, copy
from tests.support.mount.requests import setattr_

CHUNK = 256 * 1024
Send = Callable[[], tuple[m.Message, bool]]


class Network:
    """Counts the mutations of all clients, and lets a test intercept `CommitFiles`."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.sent: Counter[str] = Counter()
        self.on_pack: Callable[[Send], tuple[m.Message, bool]] = lambda send: send()
        real = Masters.call_reporting_resends

        def call(masters: Masters, message: m.Message, *arguments: Any, **options: Any) -> tuple[m.Message, bool]:
            if isinstance(message, m.Mutation):
                self.sent[type(message).__name__] += 1
            if isinstance(message, m.CommitFiles):
                return self.on_pack(lambda: real(masters, message, *arguments, **options))
            return real(masters, message, *arguments, **options)

        monkeypatch.setattr(Masters, "call_reporting_resends", call)


@pytest.fixture
def network(monkeypatch: pytest.MonkeyPatch) -> Network:
    monkeypatch.setattr("dfs.mount.data.close_batches.IDLE_S", 1e9)  # only a full batch or a flush starts
    return Network(monkeypatch)


@pytest.fixture
def here(cluster: MemoryCluster, network: Network) -> Iterator[Server]:
    begin(cluster).end()
    server = Server(cluster, is_async=True)
    yield server
    server.end()


def write_files(server: Server, files: dict[str, bytes]) -> list[int]:
    """Create and write files, and return their handles."""
    handles = [server.create(name)[1] for name in files]
    for handle, data in zip(handles, files.values(), strict=True):
        server.write(handle, data)
    return handles


def close_together(server: Server, handles: list[int], meanwhile: Callable[[], object] = lambda: None) -> None:
    """Release the handles in one batch, in order. `meanwhile` runs before the batch starts."""
    batches = server.filesystem._files._batches
    with ThreadPoolExecutor(len(handles)) as pool:
        try:
            releases = []
            for count, handle in enumerate(handles, 1):
                server.ask(k.Flush(handle))
                releases.append(pool.submit(server.ask, k.Release(handle)))
                wait_until(lambda n=count: batches._open and len(batches._open.contents) == n, 30, "the release waits")  # type: ignore[misc]
            meanwhile()
        finally:
            batches.flush()
        for release in releases:
            release.result()


def contents(client: DfsClient) -> dict[str, bytes]:
    return {entry.path: client.read_file(f"/{entry.path}")[1] for entry in client.list("/")}


def test_closed_files_share_chunks_and_one_commit(here: Server, other: DfsClient, network: Network) -> None:
    rng = random.Random(1)
    files = {f"f{size}": rng.randbytes(size) for size in (5000, 1, 100_000, 150_000, 9000, CHUNK - 1)}
    handles = write_files(here, files)
    node = here.node("f9000")
    here.ask(setattr_(k.SET_MODE | k.SET_MTIME, mode=0o600)._replace(mtime_ns=1_234_567_891), node)
    network.sent.clear()
    close_together(here, handles)
    assert network.sent == {"CommitFiles": 1}
    assert contents(other) == files
    status = here.client.lookup("/f9000")
    assert (status.mode, status.mtime_ns) == (0o100600, 1_234_567_891)
    assert here.filesystem._nodes[node].committed_version == (status.version, status.size)
    chunks = {name: here.client._download.extents(f"/{name}")[1][0].handle for name in files}
    assert chunks["f5000"] == chunks["f100000"] == chunks["f150000"] != chunks["f9000"] != chunks[f"f{CHUNK - 1}"]
    assert not here.filesystem._contents
    assert not here.handover.calls.keys


def test_a_full_batch_starts_without_waiting(here: Server, other: DfsClient, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("dfs.mount.data.close_batches.BATCH_FILES_MAX", 2)
    files = {"a": b"a", "b": b"b"}
    with ThreadPoolExecutor(2) as pool:
        list(pool.map(lambda handle: here.ask(k.Release(handle)), write_files(here, files)))
    assert contents(other) == files


@pytest.mark.parametrize("is_busy", [True, False])
def test_a_batch_waits_while_files_are_closed_but_not_indefinitely(
    here: Server, monkeypatch: pytest.MonkeyPatch, *, is_busy: bool
) -> None:
    write_files(here, {f"f{number}": b"data" for number in range(close_batches.INTERVALS_MAX + 2)})
    first, *others = here.filesystem._contents.values()
    batches, batch = here.filesystem._files._batches, close_batches._Batch()
    waits: list[float] = []

    def wait(timeout_s: float) -> bool:
        waits.append(timeout_s)
        if is_busy:
            batch.contents[others.pop()] = None
        return False

    monkeypatch.setattr(batch.is_due, "wait", wait)
    monkeypatch.setattr(close_batches, "_Batch", lambda: batch)
    batches.commit(first)
    assert len(waits) == (close_batches.INTERVALS_MAX if is_busy else 1)


def test_fsync_of_a_directory_commits_the_waiting_batch(here: Server, other: DfsClient, network: Network) -> None:
    files = {"a": b"a", "b": b"b"}

    def sync() -> None:
        here.ask(k.FsyncDirectory(0))
        assert contents(other) == files

    close_together(here, write_files(here, files), sync)
    assert network.sent["CommitFile"] == 0


def test_files_that_do_not_fit_a_pack_are_committed_individually(
    here: Server, other: DfsClient, network: Network
) -> None:
    files = {"a": b"a", "b": b"b", "large": bytes(CHUNK - 1), "sparse": b"s", "deleted": b"d", "reopened": b"r"}
    handles = write_files(here, files)
    here.write(handles[3], b"e", 10)
    here.ask(setattr_(k.SET_SIZE | k.SET_HANDLE, size=CHUNK + 1, handle=handles[2]), here.node("large"))
    here.ask(k.Unlink("deleted"))
    reopened = int.from_bytes(here.ask(k.Open(os.O_RDWR), here.node("reopened"))[:8], "little")
    network.sent.clear()
    close_together(here, handles)
    here.ask(k.Fsync(reopened))
    assert network.sent == {"CommitFiles": 1, "CommitFile": 4}
    del files["deleted"]
    assert contents(other) == files | {"large": bytes(CHUNK + 1), "sparse": b"s" + bytes(9) + b"e"}


def test_files_that_depend_on_a_lock_are_not_packed(here: Server, other: DfsClient, network: Network) -> None:
    node, locked = here.create("locked")
    lock = k.SetLock(locked, 7, 0, LOCK_END - 1, k.EXCLUSIVE, 1, True, is_waiting=False)
    here.ask(lock, node)
    close_together(here, write_files(here, {"a": b"a", "b": b"b"}))
    assert (network.sent["CommitFiles"], network.sent["CommitFile"]) == (0, 2), "each commit needs its fencing token"
    here.ask(lock._replace(kind=k.UNLOCKED), node)


@pytest.mark.parametrize("change", ["write", "delete", "rename"])
def test_a_concurrent_change_of_one_file_loses_nothing(here: Server, other: DfsClient, change: str) -> None:
    files = {"a": b"a" * 5000, "b": b"bb", "c": b"c" * 5000}
    handles = write_files(here, files)
    match change:
        case "write":
            other.write_at("/b", 0, b"....")
            files["b"] = b"bb.."
        case "delete":
            other.delete("/b", skip_trash=True)
            del files["b"]
        case _:
            other.rename("/b", "/moved")
            files["moved"] = files.pop("b")
    close_together(here, handles)
    assert contents(other) == files


def test_a_file_over_quota_is_retried_and_its_error_is_reported(here: Server, other: DfsClient) -> None:
    handles = write_files(here, {"small": b"s", "large": bytes(100_000), "last": b"l"})
    other.quotas.set("/", stored_size=10_000)
    try:
        close_together(here, handles)
        assert contents(other) == {"small": b"s", "large": b"", "last": b"l"}
        with pytest.raises(errors.QuotaExceeded):
            here.ask(k.FsyncDirectory(0))
    finally:
        other.quotas.clear("/")
    here.ask(k.FsyncDirectory(0))
    assert contents(other)["large"] == bytes(100_000)


@pytest.mark.guarantee("Requests are applied exactly once")
@pytest.mark.parametrize("is_applied", [True, False])
@pytest.mark.parametrize("is_restarted", [True, False])
def test_a_pack_with_an_unknown_outcome_is_applied_once(
    here: Server, other: DfsClient, network: Network, *, is_applied: bool, is_restarted: bool
) -> None:
    def lose(send: Send) -> tuple[m.Message, bool]:
        if is_applied:
            send()
        raise errors.DeadlineExceeded("no reply", may_have_happened="yes")

    files = {"a": b"a" * 5000, "b": b"b" * 5000}
    network.on_pack = lose
    close_together(here, write_files(here, files))
    with pytest.raises(errors.DeadlineExceeded):
        here.ask(k.FsyncDirectory(0))
    if is_applied:
        other.write_at("/a", 0, b"later")
        files["a"] = b"later" + files["a"][5:]
    network.on_pack = lambda send: send()
    server = here.successor() if is_restarted else here
    server.ask(k.FsyncDirectory(0))
    if is_restarted:
        server.end()
    assert contents(other) == files
    assert network.sent["CommitFile"] == 0
    assert not server.handover.calls.keys


def test_changes_during_the_commit_of_a_pack_follow_it(here: Server, other: DfsClient, network: Network) -> None:
    handles, opened = write_files(here, {"a": b"aaaa", "b": b"b"}), []

    def write_meanwhile(send: Send) -> tuple[m.Message, bool]:
        node = here.node("a")
        opened.append(int.from_bytes(here.ask(k.Open(os.O_WRONLY), node)[:8], "little"))
        here.write(opened[0], b"X", 1)
        here.ask(setattr_(k.SET_MODE, mode=0o600), node)
        return send()

    network.on_pack = write_meanwhile
    close_together(here, handles)
    assert contents(other) == {"a": b"aaaa", "b": b"b"}
    here.ask(k.Fsync(opened[0]))
    assert (contents(other)["a"], other.stat("/a").mode) == (b"aXaa", 0o100600)


@pytest.mark.guarantee("Requests are applied exactly once")
@pytest.mark.long
def test_a_pack_is_applied_once_wherever_the_daemon_dies(
    cluster: MemoryCluster, other: DfsClient, network: Network, monkeypatch: pytest.MonkeyPatch
) -> None:
    for step in itertools.count(1):
        begin(cluster).end()
        first, files = Server(cluster, is_async=True), {"a": b"a" * 5000, "b": b"b"}
        handles = write_files(first, files)
        first.ask(setattr_(k.SET_MODE, mode=0o600), first.node("b"))
        if not dies_in_pack(first, monkeypatch, step):
            first.end()
            break
        if other.stat("/a").size:  # a second commit would undo this write
            other.write_at("/a", 0, b"later")
            files["a"] = b"later" + files["a"][5:]
        second = first.successor()
        for handle in handles:
            second.ask(k.Release(handle))
        assert (contents(other), other.stat("/b").mode) == (files, 0o100600), step
        assert not second.handover.calls.keys
        second.end()
    assert step > 10


def dies_in_pack(server: Server, monkeypatch: pytest.MonkeyPatch, step: int) -> bool:
    """Commit all open files in a pack, but die before update number `step` of the handover state."""
    updates = itertools.count(1)

    def dying(change: Callable[..., Any]) -> Callable[..., Any]:
        def changed(records: Records, *arguments: Any) -> Any:
            if records is server.handover.records and next(updates) == step:
                server.left = copy(records)
                raise Killed
            return change(records, *arguments)

        return changed

    with monkeypatch.context() as patch:
        for name in ("put", "drop"):
            patch.setattr(Records, name, dying(getattr(Records, name)))
        try:
            server.filesystem._files._batches._commit_pack([*server.filesystem._contents.values()])
        except Killed:
            return True
    return False


def test_the_masters_limit_the_files_of_one_command(here: Server) -> None:
    files = tuple(PackedFile(f"/{number}", ()) for number in range(m.COMMIT_FILES_MAX + 1))
    with pytest.raises(errors.LimitExceeded):
        here.client._change(lambda call: m.CommitFiles(call, (), files, 1), m.CommitFilesReply)
    assert not contents(here.client)
