"""Lock delegations and fencing of mounts whose request handlers are called in place of the kernel."""

import errno
import itertools
import os
import subprocess
import sys
import threading
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

from dfs import errors
from dfs.master.state.commands import ExpireLocks
from dfs.master.state.queries.listings import stat_path
from dfs.mount.filesystem import Filesystem
from dfs.mount.fuse import protocol as k
from dfs.mount.fuse.error_numbers import error_number
from dfs.mount.handover.formats import HELD_LOCKS
from dfs.mount.handover.records import make_memory
from dfs.mount.handover.state import HandoverState
from dfs.mount.remote import delegation_policy, lock_delegate
from dfs.net import messages as m
from dfs.net.lock_ranges import LockKey
from dfs.net.parts import LOCK_END
from dfs.testing.cluster import wait_until
from tests.support.in_process.cluster import MemoryCluster
from tests.support.mount.client import TappedMountClient
from tests.support.mount.machine import HEADER, Machine
from tests.support.mount.requests import setattr_

pytestmark = pytest.mark.long

WAIT_S = 30
_requests = itertools.count(2, 2)


class Mount(Machine):
    """A mount that has the file `/db` open. Its requests to the masters are counted, and can be cut off."""

    def __init__(self, cluster: MemoryCluster) -> None:
        self.cluster, self.memory = cluster, make_memory()
        self.pid = os.getpid()  # of the process that sends the requests
        self.sent: Counter[str] = Counter()
        self.is_cut_off, self.drops_replies = False, False
        self.replies: dict[int, threading.Event] = {}
        self._start()
        self.node = self.look("db")
        self.handle = self.open(self.node)

    def _start(self) -> None:
        self.handover = HandoverState(self.memory)
        client = self.client = TappedMountClient(self.cluster.access(), timeout_s=WAIT_S, journal=self.handover.calls)
        send = client.core.masters.call_reporting_resends

        def observed(message: m.Message, *arguments: Any, **keywords: Any) -> Any:
            if self.is_cut_off or client is not self.client:
                raise errors.ConnectionFailed("cut off")
            if not getattr(message, "wait_ms", 0):
                self.sent[type(message).__name__] += 1
            reply = send(message, *arguments, **keywords)
            if self.drops_replies and isinstance(message, m.Mutation):
                raise errors.DeadlineExceeded("no reply", may_have_happened="yes")
            return reply

        client.core.masters.call_reporting_resends = observed  # type: ignore[method-assign]
        client.tap.send = observed
        self.filesystem = Filesystem(client, "/", memory_size=1 << 26, notify=self._notify, handover=self.handover)
        self.committer = self.filesystem._files.committer

    def ask(self, body: Any, node: int = k.ROOT) -> bytes:
        return b"".join(self.filesystem.handlers[type(body)](HEADER._replace(node=node, pid=self.pid), body))

    def _notify(self, parts: list[Any]) -> None:
        if event := self.replies.get(int.from_bytes(b"".join(parts)[8:16], "little")):
            event.set()

    def restart(self) -> None:
        """Abandon the daemon without any cleanup, and start its successor."""
        old, client = self.filesystem, self.client
        self.cut_off()
        old._holder._delegate._has_ended.set()
        if (thread := old._holder._delegate._thread) is not None:
            thread.join()
        old._feed.close()
        old._lease.stop_renewing()
        old._locks.close()
        self.client, self.is_cut_off = None, False  # type: ignore[assignment]
        client.close()
        self._start()

    def cut_off(self) -> None:
        self.is_cut_off = True

    def lock(self, kind: int = k.EXCLUSIVE, start: int = 0, last: int = LOCK_END - 1, owner: int = 7) -> int:
        """Lock or unlock without blocking; return 0 or an errno."""
        unique = next(_requests)
        replied = self.replies[unique] = threading.Event()
        body = k.SetLock(self.handle, owner, start, last, kind, self.pid, False, False)
        try:
            if self.filesystem.handlers[k.SetLock](HEADER._replace(node=self.node, unique=unique), body) is None:
                assert replied.wait(WAIT_S)
        except (OSError, errors.DfsError) as error:
            return error_number(error)
        return 0

    def wait(self, owner: int = 7) -> threading.Event:
        """Make a lock request that blocks; return an event for its reply."""
        unique = next(_requests)
        replied = self.replies[unique] = threading.Event()
        body = k.SetLock(self.handle, owner, 0, LOCK_END - 1, k.EXCLUSIVE, self.pid, False, True)
        assert self.filesystem.handlers[k.SetLock](HEADER._replace(node=self.node, unique=unique), body) is None
        return replied

    def unlock(self) -> int:
        return self.lock(k.UNLOCKED)

    @property
    def is_delegate(self) -> bool:
        state = self.cluster.master("m1").state
        entry = state.parts.locks.delegation(LockKey(stat_path(state.parts, "/db").inode, False))
        return entry is not None and entry.holder == self.filesystem._holder._delegate.id

    def become_delegate(self) -> None:
        for _ in range(delegation_policy.UNLOCKS_MIN + 1):
            assert self.lock() == self.unlock() == 0
        assert self.is_delegate

    def end(self) -> None:
        self.is_cut_off = self.drops_replies = False
        super().end()
        os.close(self.memory)


@pytest.fixture
def cluster(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[MemoryCluster]:
    monkeypatch.setattr(delegation_policy, "KEEP_S", 3600.0)
    monkeypatch.setattr(lock_delegate, "WAIT_MS", 50)
    with MemoryCluster(tmp_path, masters=3, chunk_servers=1, replication=1) as running:
        with running.client() as client:
            client.put(b"first", "/db")
        yield running


@pytest.fixture
def here(cluster: MemoryCluster) -> Iterator[Mount]:
    mount = Mount(cluster)
    mount.become_delegate()
    yield mount
    mount.end()


@pytest.fixture
def there(cluster: MemoryCluster) -> Iterator[Mount]:
    mount = Mount(cluster)
    yield mount
    mount.end()


@pytest.fixture
def short_recall(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(m, "RECALL_TIMEOUT_MS", 0)


def stored(cluster: MemoryCluster, path: str = "/db") -> bytes:
    with cluster.client() as client:
        return b"".join(client.read(path))


def test_the_locks_of_a_sqlite_transaction_take_two_reads_and_no_log_entry(here: Mount) -> None:
    pending, reserved, shared = (1 << 30, 1 << 30), ((1 << 30) + 1,) * 2, ((1 << 30) + 2, (1 << 30) + 511)
    steps = [(k.SHARED, *pending), (k.SHARED, *shared), (k.UNLOCKED, *pending), (k.EXCLUSIVE, *reserved)]
    steps += [(k.EXCLUSIVE, *pending), (k.EXCLUSIVE, *shared), (k.SHARED, *shared)]
    steps += [(k.UNLOCKED, pending[0], reserved[1]), (k.UNLOCKED,)]
    here.sent.clear()
    assert [here.lock(*step) for step in steps * 5] == [0] * 45
    for periodic in "KeepOpen", "KeepLocks":
        del here.sent[periodic]
    assert here.sent == {"FollowRecalls": 5, "Stat": 5}


@pytest.mark.guarantee("A lost lock on a mount is fenced")
def test_an_idle_delegation_does_not_fail_a_nonblocking_lock(here: Mount, there: Mount) -> None:
    assert here.lock() == 0
    here.write(here.handle, b"newer")
    assert here.unlock() == 0
    assert there.lock() == 0
    assert there.ask(k.Read(there.handle, 0, 9), there.node) == b"newer"
    assert here.lock() == errno.EAGAIN


@pytest.mark.guarantee("Locks are cluster-wide")
def test_recalled_locks_keep_excluding_others(here: Mount, there: Mount) -> None:
    assert here.lock(k.EXCLUSIVE, 0, 9) == here.lock(k.SHARED, 10, 19, owner=8) == 0
    assert here.lock(k.SHARED, 5, 5, owner=8) == errno.EAGAIN
    assert here.is_delegate
    assert there.lock(k.SHARED, 10, 99) == 0
    assert there.lock(k.SHARED, 9, 9) == there.lock(k.EXCLUSIVE, 19, 19) == errno.EAGAIN
    here.ask(k.Flush(here.handle, 7), here.node)
    assert there.lock(k.EXCLUSIVE, 0, 9) == 0


def test_a_downgrade_commits_the_file(here: Mount) -> None:
    assert here.lock() == 0
    here.write(here.handle, b"newer")
    assert here.lock(k.SHARED) == 0
    assert stored(here.cluster) == b"newer"


def test_an_old_delegation_is_returned(here: Mount, there: Mount, monkeypatch: pytest.MonkeyPatch) -> None:
    assert here.lock() == 0
    monkeypatch.setattr(delegation_policy, "KEEP_S", 0.0)
    wait_until(lambda: not here.is_delegate, WAIT_S, "the delegation is returned")
    here.cut_off()
    assert there.lock() == errno.EAGAIN


def test_many_locks_move_to_the_masters(here: Mount, there: Mount) -> None:
    for start in range(0, 2 * m.DELEGATED_LOCKS_MAX + 2, 2):
        assert here.lock(k.EXCLUSIVE, start, start) == 0
    assert not here.is_delegate
    assert len(here.client.held_locks()) == m.DELEGATED_LOCKS_MAX + 1


def test_a_delegation_survives_a_leader_change(here: Mount, there: Mount) -> None:
    assert here.lock() == 0
    here.cluster.lead("m2")
    assert here.is_delegate
    assert there.lock() == errno.EAGAIN
    assert here.unlock() == there.lock() == 0


def test_delegated_locks_survive_a_daemon_restart(here: Mount, there: Mount) -> None:
    assert here.lock(k.EXCLUSIVE, 0, 9) == 0
    here.restart()
    assert here.lock(k.SHARED, 0, 0, owner=8) == there.lock() == errno.EAGAIN
    assert here.unlock() == there.lock() == 0


def test_an_unlock_during_an_uncertain_return_is_not_lost(here: Mount, there: Mount) -> None:
    assert here.lock() == 0
    here.drops_replies = True
    assert there.lock() == errno.EAGAIN
    assert here.unlock() == 0
    here.drops_replies = False
    wait_until(lambda: there.lock() == 0, WAIT_S, "the lock is free")


def test_an_unlock_during_an_uncertain_acquisition_is_not_lost(
    here: Mount, there: Mount, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert there.lock() == 0
    holder: Any = there.filesystem._holder
    monkeypatch.setattr(holder._usage, "is_worth_delegating", lambda _key: True)
    monkeypatch.setattr(holder, "_can_delegate", lambda _key: True)  # as if it was checked before that lock
    there.cut_off()
    assert there.lock(owner=8) == errno.ETIMEDOUT
    assert there.unlock() == 0
    monkeypatch.setattr(holder, "_can_delegate", lambda _key: False)
    there.is_cut_off = False
    there.client.lock_holder._send_owed()
    assert here.lock() == 0


def test_a_cut_off_mount_grants_no_lock(here: Mount, there: Mount, short_recall: None) -> None:
    here.cut_off()
    assert there.lock() == 0
    assert here.lock() == errno.ETIMEDOUT
    here.is_cut_off = False
    assert here.lock() == errno.EAGAIN
    here.put("other", b"data")
    assert stored(here.cluster, "/other") == b"data", "losing an idle delegation causes no error"


@pytest.mark.guarantee("A lost lock on a mount is fenced")
@pytest.mark.parametrize("event", ["", "restart", "early unlock"])
def test_writes_under_a_lost_lock_are_never_committed(
    here: Mount, there: Mount, short_recall: None, event: str
) -> None:
    _, journal = here.create("journal")
    assert here.lock() == 0
    here.write(here.handle, b"stale")
    here.write(journal, b"stale")
    here.cut_off()
    if event == "early unlock":
        assert here.unlock() == errno.ETIMEDOUT
    assert there.lock() == 0
    there.write(there.handle, b"newer")
    assert there.unlock() == 0
    if event == "restart":
        here.restart()
    here.is_cut_off = False
    for body in k.Fsync(here.handle), k.Fsync(journal):
        with pytest.raises(errors.Fenced):
            here.ask(body)
    if event != "early unlock":
        with pytest.raises(errors.Fenced):
            here.ask(k.Unlink("journal"))
        assert here.lock(k.SHARED) == here.unlock() == errno.EIO
    assert here.lock() == 0
    assert here.ask(k.Read(here.handle, 0, 9), here.node) == b"newer"
    here.filesystem._files.commit_all()
    assert (stored(here.cluster), stored(here.cluster, "/journal")) == (b"newer", b"")
    here.put("other", b"data")


def test_appends_under_a_lost_lock_are_never_committed(here: Mount, there: Mount, short_recall: None) -> None:
    handle = here.open(here.node, os.O_WRONLY | os.O_APPEND)
    for _ in range(40):  # enough for the mount to switch to record appends
        here.write(handle, b".")
        here.ask(k.Fsync(handle))
    assert here.lock() == 0
    here.write(handle, b"stale")
    here.cut_off()
    assert there.lock() == 0
    here.is_cut_off = False
    assert here.unlock() == errno.EIO
    here.filesystem._files.commit_all()
    assert stored(here.cluster) == b"first" + b"." * 40


def test_no_two_owners_hold_a_lock_while_delegations_move(
    here: Mount, there: Mount, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(delegation_policy, "BACKOFF_S", 0.0)
    monkeypatch.setattr(delegation_policy, "UNLOCKS_MIN", 1)
    inside = threading.Lock()

    def work(mount: Mount, owner: int) -> None:
        for _ in range(60):
            if (result := mount.lock(owner=owner)) != errno.EAGAIN:
                assert result == 0
                assert inside.acquire(blocking=False)
                mount.client.lookup("/db")
                inside.release()
            assert mount.lock(k.UNLOCKED, owner=owner) == 0

    with ThreadPoolExecutor(4) as threads:
        for done in [threads.submit(work, mount, owner) for mount in (here, there) for owner in (7, 8)]:
            done.result()
    assert here.lock() == here.unlock() == there.lock() == 0


@pytest.fixture(params=["ordinary", "delegated"])
def holder(request: pytest.FixtureRequest, cluster: MemoryCluster) -> Iterator[Mount]:
    mount = Mount(cluster)
    if request.param == "delegated":
        mount.become_delegate()
    yield mount
    mount.end()


@pytest.fixture
def unrelated_pid() -> Iterator[int]:
    """A process in another session."""
    with subprocess.Popen(
        [sys.executable, "-c", "import sys; sys.stdin.read()"], stdin=subprocess.PIPE, start_new_session=True
    ) as process:
        yield process.pid


def take_over(holder: Mount, there: Mount) -> None:
    """Let the leases of `holder` expire while it is cut off, and write to the file under a lock of `there`."""
    holder.cut_off()
    holder.cluster.run(holder.cluster.master("m1").leadership.propose_or_raise(ExpireLocks(1, 1, 100)))
    assert there.lock() == 0
    there.write(there.handle, b"newer")
    assert there.unlock() == 0


@pytest.mark.guarantee("A failed commit does not release a lock")
@pytest.mark.parametrize(
    ("how", "outcome"),
    [("unlock", "committed"), ("unlock", "locked again"), ("downgrade", "committed"), ("close", "retried")],
)
def test_a_lock_is_kept_while_the_commit_of_its_file_fails(
    holder: Mount, there: Mount, monkeypatch: pytest.MonkeyPatch, how: str, outcome: str
) -> None:
    def refuse(*_arguments: object, **_keywords: object) -> None:
        raise errors.QuotaExceeded("over quota")

    assert holder.lock() == 0
    holder.write(holder.handle, b"later")
    with monkeypatch.context() as patch:
        patch.setattr(holder.committer, "apply", refuse)
        if how == "close":
            with pytest.raises(errors.QuotaExceeded):
                holder.ask(k.Flush(holder.handle, 7), holder.node)
        else:
            assert holder.lock(k.UNLOCKED if how == "unlock" else k.SHARED) == errno.EDQUOT
        assert there.lock(k.SHARED) == errno.EAGAIN
        if outcome == "retried":
            holder.ask(k.Release(holder.handle), holder.node)
            assert there.lock(k.SHARED) == errno.EAGAIN
    if outcome == "locked again":
        assert holder.lock() == 0
        assert not holder.filesystem._locks._deferred._unlocks
        assert there.lock(k.SHARED) == errno.EAGAIN
        assert holder.unlock() == 0
    elif outcome == "committed":
        holder.ask(k.Fsync(holder.handle))
        assert how != "downgrade" or holder.lock(k.SHARED) == 0
    else:
        holder.filesystem._files.commit_all()
    wait_until(lambda: there.lock(k.SHARED) == 0, WAIT_S, "the lock is released")
    assert stored(holder.cluster) == b"later"


@pytest.mark.guarantee("A lost lock on a mount is fenced")
@pytest.mark.parametrize("first", ["fsync", "unlock", "lock", "early unlock"])
def test_an_expired_lock_is_fenced(there: Mount, cluster: MemoryCluster, first: str) -> None:
    here = Mount(cluster)
    try:
        _, journal = here.create("journal")
        assert here.lock(k.EXCLUSIVE, 0, 9) == 0
        here.write(journal, b"stale")
        if first in ("fsync", "early unlock"):
            here.write(here.handle, b"stale")
        if first == "early unlock":
            here.cut_off()
            assert here.unlock() == errno.ETIMEDOUT
        take_over(here, there)
        here.is_cut_off = False
        if first == "lock":
            assert here.lock(k.EXCLUSIVE, 10, 19) == errno.EIO
            assert there.lock() == there.unlock() == 0
        elif first != "unlock":
            with pytest.raises(errors.Fenced):
                here.ask(k.Fsync(here.handle))
        if first != "early unlock":
            assert here.unlock() == (errno.EIO if first == "fsync" else 0)
        assert here.lock() == 0
        with pytest.raises(errors.Fenced):
            here.ask(k.Fsync(journal))
        here.put("other", b"data")
    finally:
        here.end()
    assert (stored(cluster), stored(cluster, "/journal")) == (b"newer", b"")


@pytest.mark.guarantee("A lost lock on a mount is fenced")
def test_a_lock_stays_fenced_after_its_delegation_is_returned(here: Mount, there: Mount) -> None:
    assert here.lock() == 0
    assert there.lock() == errno.EAGAIN
    wait_until(lambda: not here.filesystem._holder._delegations, WAIT_S, "the delegation is returned")
    here.write(here.handle, b"stale")
    take_over(here, there)
    here.is_cut_off = False
    assert here.unlock() == errno.EIO
    here.filesystem._files.commit_all()
    assert stored(here.cluster) == b"newer"


def test_a_redundant_chmod_is_fenced(here: Mount, there: Mount) -> None:
    node, _ = here.create("journal")
    assert here.lock() == 0
    take_over(here, there)
    here.is_cut_off = False
    with pytest.raises(errors.Fenced):
        here.ask(setattr_(k.SET_MODE, mode=0o644), node)


def test_a_resent_copy_after_a_redundant_chmod_keeps_its_range(here: Mount) -> None:
    here.client.write_at("/db", 0, b"0123456789")
    node, handle = here.create("copy")
    here.ask(setattr_(k.SET_MODE, mode=0o644), node)
    body, header = k.CopyRange(here.handle, 4, node, handle, 0, 3, 0), HEADER._replace(node=here.node, unique=1000)
    unanswered = here.filesystem.recording(header, body)
    unanswered.__enter__()
    with pytest.raises(OSError, match="not supported"):
        here.filesystem.handlers[k.CopyRange](header, body)
    here.restart()
    header = header._replace(unique=header.unique | k.RESENT)
    with here.filesystem.recording(header, body), pytest.raises(OSError, match="not supported"):
        here.filesystem.handlers[k.CopyRange](header, body)
    assert stored(here.cluster, "/copy") == b""


@pytest.mark.guarantee("A lost lock on a mount is fenced")
def test_a_lost_lock_does_not_affect_other_sessions(holder: Mount, there: Mount, unrelated_pid: int) -> None:
    holder.pid = unrelated_pid
    (_, early), (_, late) = holder.create("early"), holder.create("late")
    for handle in early, late:
        holder.write(handle, b"data")
    holder.pid = os.getpid()
    _, journal = holder.create("journal")
    assert holder.lock() == 0
    holder.write(journal, b"stale")
    holder.pid = unrelated_pid
    holder.write(holder.handle, b"stale")
    take_over(holder, there)
    holder.is_cut_off = False
    for handle in holder.handle, journal:
        with pytest.raises(errors.Fenced):
            holder.ask(k.Fsync(handle))
    holder.close(early)
    holder.put("large", bytes(range(256)) * 8192)
    holder.pid = os.getpid()
    with pytest.raises(errors.Fenced):
        holder.ask(k.Unlink("journal"))
    assert holder.unlock() == errno.EIO
    holder.close(late)
    holder.filesystem._files.commit_all()
    found = [stored(holder.cluster, path) for path in ("/db", "/journal", "/early", "/late")]
    assert found == [b"newer", b"", b"data", b"data"]


@pytest.fixture
def plain(cluster: MemoryCluster) -> Iterator[Mount]:
    mount = Mount(cluster)
    yield mount
    mount.end()


def suspend(mount: Mount) -> None:
    """Cut a mount off, and let its leases expire."""
    mount.cut_off()
    command = ExpireLocks(m.RETENTION_MS, m.HOLDER_LEASE_MS, 100)
    mount.cluster.run(mount.cluster.master("m1").leadership.propose_or_raise(command))


@pytest.mark.guarantee("A lost lock on a mount is fenced")
@pytest.mark.parametrize("restart", ["before the loss", "after the loss", "before the lock is recorded"])
def test_a_lost_lock_is_fenced_across_a_restart(plain: Mount, there: Mount, restart: str) -> None:
    assert plain.lock() == 0
    if restart == "before the lock is recorded":
        records = plain.handover.records
        records.drop([record.slot for record in records._scan() if record.kind == HELD_LOCKS])
    if restart != "after the loss":
        plain.restart()
        plain.client.lock_holder.verify()
    take_over(plain, there)
    if restart == "after the loss":
        plain.restart()
    plain.is_cut_off = False
    plain.write(plain.handle, b"stale")
    with pytest.raises(errors.Fenced):
        plain.ask(k.Fsync(plain.handle))
    assert plain.unlock() == errno.EIO
    plain.put("other", b"data")
    assert stored(plain.cluster) == b"newer"


@pytest.mark.guarantee("A failed commit does not release a lock")
@pytest.mark.parametrize("is_dirty", [False, True])
def test_an_unsent_unlock_survives_a_restart(plain: Mount, there: Mount, is_dirty: bool) -> None:
    assert plain.lock() == 0
    if is_dirty:
        plain.write(plain.handle, b"later")
    plain.cut_off()
    assert plain.unlock() == (errno.ETIMEDOUT if is_dirty else 0)
    plain.restart()
    plain.ask(k.Fsync(plain.handle))
    wait_until(lambda: there.lock() == 0, WAIT_S, "the lock is released")
    assert stored(plain.cluster) == (b"later" if is_dirty else b"first")


@pytest.mark.guarantee("Locks are cluster-wide")
@pytest.mark.parametrize("is_other_lost", [False, True])
def test_a_suspended_mount_keeps_the_lock_that_nobody_wants(
    plain: Mount, there: Mount, unrelated_pid: int, is_other_lost: bool
) -> None:
    assert plain.lock() == 0
    plain.pid = unrelated_pid
    plain.node, plain.handle = plain.create("kept")
    assert plain.lock() == 0
    plain.write(plain.handle, b"data")
    suspend(plain)
    assert not is_other_lost or there.lock() == 0
    plain.is_cut_off = False
    plain.client.lock_holder._renewed_s -= m.HOLDER_LEASE_MS / 1000
    plain.ask(k.Fsync(plain.handle))
    assert stored(plain.cluster, "/kept") == b"data"
    there.node = there.look("kept")
    there.handle = there.open(there.node)
    assert there.lock() == errno.EAGAIN


def test_a_lost_lock_spares_other_sessions_after_a_restart(plain: Mount, there: Mount, unrelated_pid: int) -> None:
    assert plain.lock() == 0
    _, journal = plain.create("journal")
    plain.write(journal, b"stale")
    plain.pid, own_pid = unrelated_pid, plain.pid
    _, unrelated = plain.create("unrelated")
    plain.write(unrelated, b"data")
    take_over(plain, there)
    plain.restart()
    plain.pid = own_pid
    with pytest.raises(errors.Fenced):
        plain.ask(k.Fsync(journal))
    assert plain.unlock() == 0
    plain.ask(k.Fsync(unrelated))
    assert (stored(plain.cluster, "/unrelated"), stored(plain.cluster, "/journal")) == (b"data", b"")


def test_an_expired_delegation_is_not_confirmed(plain: Mount) -> None:
    """Another client could evict it without a recall, and so get a lock that the mount has just granted."""
    calls, delegate = plain.client.delegations, os.urandom(16)
    delegation = m.Delegation(plain.client.stat("/db").inode, False, 1)
    calls.acquire(delegate, delegation, is_new=True)
    assert calls.recalls(delegate, 0) == ()
    suspend(plain)
    plain.is_cut_off = False
    assert calls.recalls(delegate, 0) == (delegation,)
    calls.end(delegate)


def test_a_deleted_open_file_is_retained_until_the_unmount(cluster: MemoryCluster) -> None:
    mount, retained = Mount(cluster), cluster.master("m1").state.parts.unlinked.retained
    try:
        mount.ask(k.CreateTemporary(os.O_RDWR, 0o100666, 0o027))
        wait_until(lambda: len(retained) == 1, WAIT_S, "the file is reported")
    finally:
        mount.end()
    assert not retained


def test_a_file_in_a_snapshot_has_its_own_locks(plain: Mount, there: Mount, cluster: MemoryCluster) -> None:
    with cluster.client() as client:
        for name in "monday", "tuesday":
            client.snapshots.create("/", name)
        assert plain.lock() == 0
        live = plain.node, plain.handle
        for name in "monday", "tuesday":
            plain.node = k.ROOT
            for part in ".snapshot", name, "db":
                plain.node = k.node_of(plain.ask(k.Lookup(part), plain.node))
            plain.handle = plain.open(plain.node, os.O_RDONLY)
            assert plain.lock(owner=len(name)) == 0
        plain.ask(k.Flush(plain.handle, 7), plain.node)
        assert there.lock() == errno.EAGAIN
        assert len({lock.inode for lock in plain.client.held_locks()}) == 2
        plain.node, plain.handle = live
        with client.lock("/db"), client.lock("/.snapshot/monday/db", timeout_s=0):
            pass


def test_a_close_releases_the_locks_taken_through_another_node(plain: Mount, cluster: MemoryCluster) -> None:
    nodes, parent, path = plain.filesystem._nodes, k.ROOT, "/.snapshot/monday/db"
    with cluster.client() as client:
        client.snapshots.create("/", "monday")
        for part in path.split("/")[1:]:
            parent = plain.node = k.node_of(plain.ask(k.Lookup(part), parent))
        plain.handle = plain.open(plain.node, os.O_RDONLY)
        assert plain.lock() == 0
        directory = nodes[plain.node].parent
        del directory.children["db"]  # as when the name has referred to another file in between
        second = nodes.refer(directory, "db", client.stat(path)).id
        assert second != plain.node
        plain.ask(k.Flush(plain.open(second, os.O_RDONLY), 7), second)
        assert plain.lock(owner=8) == 0


def test_a_remote_waiter_is_not_overtaken_by_a_local_handoff(plain: Mount, there: Mount) -> None:
    assert plain.lock() == 0
    remote, local = there.wait(), plain.wait(owner=8)
    assert plain.unlock() == 0
    assert remote.wait(WAIT_S)
    assert not local.is_set()
    assert there.unlock() == 0
    assert local.wait(WAIT_S)


def test_a_blocked_request_outlasts_an_outage(plain: Mount, there: Mount) -> None:
    plain.cut_off()
    replied = plain.wait()
    requests = plain.filesystem._locks._blocked._waiting
    wait_until(lambda: any(one.pause_s > 0.05 for one in tuple(requests.values())), WAIT_S, "several polls have failed")
    plain.is_cut_off = False
    assert replied.wait(WAIT_S)
    assert there.lock() == errno.EAGAIN
