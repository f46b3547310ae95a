"""Does a lock keep others out, whoever asks in whatever way? A cluster in memory."""

from __future__ import annotations

import sys
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner

from dfs.cli.context import Cli
from dfs.cli.group import cli
from dfs.client import DfsClient, locks
from dfs.client.write.upload import NO_CALL
from dfs.errors import Conflict, DeadlineExceeded
from dfs.master.state.commands import ExpireLocks
from dfs.net import messages as m
from dfs.net.parts import LOCK_END, CallId, FileLock
from tests.support.in_process.cluster import MemoryCluster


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


def test_only_one_program_at_a_time_has_a_lock(client: DfsClient, other: DfsClient) -> None:
    with client.lock("/one"):
        assert not is_free(other, "/one")
        assert not is_free(client, "/one", shared=True)
        assert is_free(other, "/two")
        client.rename("/one", "/renamed")
        assert not is_free(other, "/renamed")
    assert is_free(other, "/renamed")


def test_shared_locks_keep_only_exclusive_ones_out(client: DfsClient, other: DfsClient) -> None:
    with client.lock("/shared", shared=True):
        assert is_free(other, "/shared", shared=True)
        assert not is_free(other, "/shared")


def test_who_waits_gets_in_when_the_block_ends_however_it_does(client: DfsClient, other: DfsClient) -> None:
    got = threading.Event()

    def wait() -> None:
        with other.lock("/queue", timeout_s=20):
            got.set()

    def fail() -> None:
        with client.lock("/queue"):
            thread.start()
            assert not got.wait(0.1)
            raise KeyError

    thread = threading.Thread(target=wait)
    with pytest.raises(KeyError):
        fail()
    thread.join(20)
    assert got.is_set()


def test_many_clients_that_count_under_a_lock_count_right(shared: MemoryCluster) -> None:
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


def test_a_client_that_ends_leaves_no_lock(shared: MemoryCluster, client: DfsClient) -> None:
    gone = shared.client()
    held = gone.lock("/left")
    held.__enter__()
    assert not is_free(client, "/left")
    gone.close()
    assert is_free(client, "/left")


def test_a_process_goes_on_with_the_locks_of_one_that_was_killed(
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


def test_a_lock_is_renewed_and_whoever_lost_it_hears_of_that(
    shared: MemoryCluster, client: DfsClient, other: DfsClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    master = shared.master("m1")

    def expire() -> None:  # everybody who was not heard since the one before
        shared.run(master.service.leadership.propose_or_raise(ExpireLocks(1, 1, 100)))

    def work() -> None:
        with client.lock("/renewed"):
            while not is_free(other, "/renewed"):
                expire()

    monkeypatch.setattr(locks, "RENEW_S", 3600.0)
    with pytest.raises(Conflict, match="lost"):
        work()
    with client.lock("/renewed"):
        assert not is_free(other, "/renewed")


def act_at_first(patch: pytest.MonkeyPatch, kind: type[m.Mutation], act: Callable[[locks.LockHolder], None]) -> None:
    """Let something happen when the first change of a kind was made, before its program hears of it."""
    change, done = locks.LockHolder._change, []

    def changed(holder: locks.LockHolder, build: Callable[[CallId], m.Mutation], reply: type[Any]) -> Any:
        answer = change(holder, build, reply)
        if not done and isinstance(build(NO_CALL), kind):
            done.append(kind)
            act(holder)
        return answer

    patch.setattr(locks.LockHolder, "_change", changed)


def test_a_lock_that_could_not_be_given_back_is_free_soon(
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
    with other.lock("/owed", timeout_s=10):
        pass


def test_silent_masters_are_waited_for_once_by_who_wants_a_lock(
    client: DfsClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    waits: list[object] = []

    def wait_in_vain(_holder: locks.LockHolder, build: object, _reply: object) -> None:
        waits.append(build)
        raise DeadlineExceeded("the masters are away")

    with monkeypatch.context() as patch:
        patch.setattr(locks.LockHolder, "_change", wait_in_vain)
        with pytest.raises(DeadlineExceeded), client.lock("/away"):
            pass
        assert len(waits) == 1


def test_a_lock_that_came_while_its_client_began_anew_is_taken_anew(
    client: DfsClient, other: DfsClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    act_at_first(
        monkeypatch, m.LockFile, lambda holder: holder._lose(holder.id, Conflict("heard before the lock came"))
    )
    with client.lock("/anew", timeout_s=10):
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
