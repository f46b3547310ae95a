"""Advisory locks through the library and `dfs lock`. Uses an in-memory cluster."""

import sys
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner

from dfs.cli.context import Cli
from dfs.cli.group import cli
from dfs.client import DfsClient
from dfs.client.calls import locks
from dfs.client.write.upload import NO_CALL
from dfs.errors import Conflict, DeadlineExceeded
from dfs.master.state.commands import ExpireLocks
from dfs.net import messages as m
from dfs.net.parts import LOCK_END, CallId, FileLock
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


@pytest.fixture
def other(shared: MemoryCluster) -> Iterator[DfsClient]:
    with shared.client() as found:
        yield found


def is_free(client: DfsClient, path: str, *, shared: bool = False) -> bool:
    try:
        with client.lock(path, shared=shared, timeout_s=0):
            return True
    except BlockingIOError:
        return False


def test_exclusive_lock_has_one_holder(client: DfsClient, other: DfsClient) -> None:
    with client.lock("/one"):
        assert not is_free(other, "/one")
        assert not is_free(client, "/one", shared=True)
        assert is_free(other, "/two")
        client.rename("/one", "/renamed")
        assert not is_free(other, "/renamed")
    assert is_free(other, "/renamed")


def test_shared_lock_blocks_only_exclusive_locks(client: DfsClient, other: DfsClient) -> None:
    with client.lock("/shared", shared=True):
        assert is_free(other, "/shared", shared=True)
        assert not is_free(other, "/shared")


def test_waiter_acquires_the_lock_when_the_holder_raises(
    client: DfsClient, other: DfsClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    got, is_waiting = threading.Event(), threading.Event()
    blocker = other._locks.blocker

    def poll(lock: FileLock, *, waits: bool) -> m.LockReply:
        """Record that the waiter was refused and has found the lock still held."""
        reply = blocker(lock, waits=waits)
        if reply.blocker is not None:
            is_waiting.set()
        return reply

    monkeypatch.setattr(other._locks, "blocker", poll)

    def wait() -> None:
        with other.lock("/queue", timeout_s=20):
            got.set()

    def fail() -> None:
        with client.lock("/queue"):
            thread.start()
            assert is_waiting.wait(20)
            assert not got.is_set()
            raise KeyError

    thread = threading.Thread(target=wait)
    with pytest.raises(KeyError):
        fail()
    thread.join(20)
    assert got.is_set()


def test_lock_serializes_concurrent_clients(shared: MemoryCluster) -> None:
    counted = []

    def count() -> None:
        with shared.client() as client:
            for _ in range(5):
                with client.lock("/counter"):
                    before = len(counted)
                    client.stat("/")
                    assert len(counted) == before
                    counted.append(before)

    threads = [threading.Thread(target=count) for _ in range(4)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(30)
    assert counted == list(range(20))


def test_closing_a_client_releases_its_locks(shared: MemoryCluster, client: DfsClient) -> None:
    gone = shared.client()
    held = gone.lock("/left")
    held.__enter__()
    assert not is_free(client, "/left")
    gone.close()
    assert is_free(client, "/left")


def test_client_resumes_the_locks_of_a_killed_process(
    shared: MemoryCluster, client: DfsClient, other: DfsClient
) -> None:
    killed = shared.client()
    held = killed.lock("/inherited")
    held.__enter__()
    client._locks.resume(killed._locks.id)
    inode = client.stat("/inherited").inode
    assert not is_free(other, "/inherited")
    assert client._locks.may_have(inode, 1, is_flock=True)
    client._locks.release(FileLock(inode, 1, True, True, 0, LOCK_END))
    assert is_free(other, "/inherited")
    killed.close()


def test_expired_lock_raises_conflict_in_its_holder(
    shared: MemoryCluster, client: DfsClient, other: DfsClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    master = shared.master("m1")

    def expire() -> None:  # expires every holder that has not renewed since the previous call
        shared.run(master.leadership.propose_or_raise(ExpireLocks(1, 1, 100)))

    def work() -> None:
        with client.lock("/renewed"):
            while not is_free(other, "/renewed"):
                expire()

    monkeypatch.setattr(locks, "RENEW_S", 3600.0)
    with pytest.raises(Conflict, match="lost"):
        work()
    with client.lock("/renewed"):
        assert not is_free(other, "/renewed")


def after_first_mutation(
    patch: pytest.MonkeyPatch, kind: type[m.Mutation], act: Callable[[locks.LockHolder], None]
) -> None:
    """Run `act` after the first mutation of type `kind` is applied, before the client sees the reply."""
    change, done = locks.LockHolder._change, []

    def changed(holder: locks.LockHolder, build: Callable[[CallId], m.Mutation], reply: type[Any]) -> Any:
        answer = change(holder, build, reply)
        if not done and isinstance(build(NO_CALL), kind):
            done.append(kind)
            act(holder)
        return answer

    patch.setattr(locks.LockHolder, "_change", changed)


def test_failed_unlock_is_retried_in_the_background(
    client: DfsClient, other: DfsClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(_holder: locks.LockHolder, _build: object, _reply: object) -> None:
        raise DeadlineExceeded("the masters are away")

    monkeypatch.setattr(locks, "RENEW_S", 0.01)
    with monkeypatch.context() as patch:
        held = client.lock("/owed")
        held.__enter__()
        patch.setattr(locks.LockHolder, "_change", fail)
        with pytest.raises(DeadlineExceeded):
            held.__exit__(None, None, None)
    with other.lock("/owed", timeout_s=30):  # less than the lease
        pass


def test_lock_waits_only_once_for_unresponsive_masters(client: DfsClient, monkeypatch: pytest.MonkeyPatch) -> None:
    waits: list[object] = []

    def time_out(_holder: locks.LockHolder, build: object, _reply: object) -> None:
        waits.append(build)
        raise DeadlineExceeded("the masters are away")

    with monkeypatch.context() as patch:
        patch.setattr(locks.LockHolder, "_change", time_out)
        with pytest.raises(DeadlineExceeded), client.lock("/away"):
            pass
        assert len(waits) == 1


def test_lock_granted_during_a_lease_expiry_is_acquired_again(
    client: DfsClient, other: DfsClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    after_first_mutation(
        monkeypatch,
        m.LockFile,
        lambda holder: holder.lose(holder.id, Conflict("lease expired before the grant arrived")),
    )
    with client.lock("/anew", timeout_s=30):  # less than the lease
        assert len(client._ask(m.ListLocks(client._locks.id), m.ListLocksReply).locks) == 1
        assert not is_free(other, "/anew")
    assert is_free(other, "/anew")


def test_dfs_lock_runs_a_command_while_the_file_is_locked(client: DfsClient, other: DfsClient, tmp_path: Path) -> None:
    runner = CliRunner(env={"DFS_SETTINGS": str(tmp_path / "metadata.json")})

    def run(*arguments: str) -> int:
        return runner.invoke(cli, ["lock", *arguments], obj=Cli(client=client)).exit_code

    exits = [sys.executable, "-c", "import sys; sys.exit(int(sys.argv[1]))"]
    assert run("/cron", "--", *exits, "7") == 7
    assert run("/cron", *exits, "0") == 0
    assert run("/cron", "no-such-program") == 3
    assert run("/cron", "--") == 2
    with other.lock("/cron"):
        assert run("-n", "/cron", *exits, "0") == 1
        assert run("--wait", "0.01", "-E", "9", "/cron", *exits, "0") == 9
