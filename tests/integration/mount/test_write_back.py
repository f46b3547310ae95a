"""With close=async, a mount answers changes locally, and the masters get them in order, once, and as computed."""

import contextlib
import errno
import io
import itertools
import json
import math
import os
import random
import struct
from collections import Counter
from functools import partial

import pytest
from msgspec.structs import replace

from dfs import errors
from dfs.client import ClusterAccess, DfsClient
from dfs.master.state.clients.rejections import REJECTIONS_MAX, Rejections
from dfs.master.state.commands import RevokeDirectories, SetOptions
from dfs.master.state.queries.listings import stat_path
from dfs.mount.device import STORED
from dfs.mount.fuse import protocol as k
from dfs.mount.handover.state import HandoverState
from dfs.net import messages as m
from dfs.net.parts import LOCK_END, Kind
from dfs.paths import at_inode
from dfs.rules import acl
from dfs.testing.cluster import wait_until
from tests.support.credentials import both_credentials
from tests.support.in_process.cluster import MemoryCluster
from tests.support.in_process.commands import Dfs
from tests.support.mount.daemon import Server
from tests.support.mount.requests import errno_of, resolve, setattr_

pytestmark = pytest.mark.long

NEVER = 3600.0
APPEND = os.O_WRONLY | os.O_APPEND
ACL_ENTRIES = (1, 7, -1), (2, 6, 9), (4, 5, -1), (16, 7, -1), (32, 0, -1)
ACL = acl.VERSION + b"".join(struct.pack("<HHi", *entry) for entry in ACL_ENTRIES)


@pytest.fixture(autouse=True)
def without_timers(monkeypatch):
    """Delegations are acquired at the first change, and batches are sent only when something waits for them."""
    monkeypatch.setattr("dfs.mount.write_back.sender.WRITE_BACK_AFTER_S", NEVER)
    monkeypatch.setattr("dfs.mount.write_back.sender.RETURN_AFTER_S", NEVER)
    monkeypatch.setattr("dfs.mount.write_back.activity.ACQUIRE_AFTER_CHANGES", 0)
    monkeypatch.setattr("dfs.master.files.delegation_policy.CONTESTED_S", 0)
    monkeypatch.setattr("dfs.mount.remote.lease.RENEW_S", NEVER)
    monkeypatch.setattr(m, "RECALL_TIMEOUT_MS", 1000 * NEVER)


@pytest.fixture
def cluster(tmp_path):
    with MemoryCluster(tmp_path) as running:
        yield running
    assert running.masters[0].state.fault is None
    running.masters[0].state.check_invariants()


@pytest.fixture
def admin(cluster):
    with DfsClient(ClusterAccess.from_config(cluster.config)) as client:
        yield client


class Mount(Server):
    """Counts its mutations in `sent`. `on_batch` gets the function that sends a batch."""

    def __init__(self, cluster):
        super().__init__(cluster, is_async=True)
        self.sender, self.sent, self.on_batch = self.client.write_back.sender, Counter(), lambda send: send()
        real = self.client.tap.send

        def send(message, deadline):
            self.sent[type(message).__name__] += 1
            is_batch = isinstance(message, m.WriteBack)
            return self.on_batch(lambda: real(message, deadline)) if is_batch else real(message, deadline)

        self.client.tap.send = send

    def open(self, name, flags=os.O_RDWR, directory=k.ROOT):
        return int.from_bytes(self.ask(k.Create(name, flags, 0o100644, 0), directory)[-16:-8], "little")

    def reopen(self, name, flags=os.O_RDWR):
        return int.from_bytes(self.ask(k.Open(flags), self.node(name))[:8], "little")

    def put(self, name, data, flags=os.O_WRONLY | os.O_TRUNC, directory=k.ROOT):
        handle = self.open(name, flags, directory)
        try:
            if data:
                self.write(handle, data)
            self.ask(k.Flush(handle))
        finally:
            self.ask(k.Release(handle))

    def sync(self):
        self.ask(k.FsyncDirectory(0))

    def cut_off(self):
        """Fail all batches, and revoke the delegations."""
        self.on_batch, master = fail, self.cluster.masters[0]
        (delegate,) = master.state.parts.delegates
        self.cluster.run(master.leadership.propose_or_raise(RevokeDirectories(delegate)))
        wait_until(lambda: self.sender.failure, 30, "the mount has tried to write back")

    def reconnect(self):
        self.on_batch = lambda send: send()


def fail(_send):
    raise errors.NotEnoughServers("not now")


@pytest.fixture
def here(cluster):
    mount = Mount(cluster)
    yield mount
    mount.end()


def stored(cluster):
    """Return the sizes in the root directory, without a recall."""
    return {name: node.size for name, node in cluster.masters[0].state.parts.namespace.root.entries.items()}


def contents(client):
    return {entry.path: client.read_file(f"/{entry.path}")[1] for entry in client.list("/")}


@both_credentials
@pytest.mark.guarantee("Other clients see deferred changes")
def test_many_files_take_one_entry_when_another_client_recalls_them(cluster, here, other):
    files = {f"f{number}": random.Random(number).randbytes(number * 150) for number in range(50)}
    for name, data in files.items():
        here.put(name, data)
    handle = int.from_bytes(here.ask(k.Open(os.O_RDONLY), here.node("f49"))[:8], "little")
    assert (here.read(handle), stored(cluster)) == (files["f49"], {})
    assert contents(other) == files
    assert here.sent == {"AcquireDirectory": 1, "WriteBack": 1, "ReturnDirectories": 1}


@pytest.mark.parametrize("old_count", [0, 60], ids=["new", "large"])
def test_creates_need_no_lookups_in_a_directory_of_any_size(here, other, monkeypatch, old_count):
    monkeypatch.setattr("dfs.mount.write_back.view.VIEW_ENTRIES_MAX", 100)
    monkeypatch.setattr(m, "LIST_LIMIT_MAX", 20)
    other.put_many({f"/old{number}": b"" for number in range(old_count)})
    asked, ask = Counter(), here.client.tap.ask
    for number in range(400):
        if number == 50:
            here.client.tap.ask = lambda message, *more, **options: (
                asked.update([type(message).__name__]) or ask(message, *more, **options)
            )
        here.put(f"new{number}", b"")
    assert asked["Stat"] + asked["ListDirectory"] <= 8, "at most two each time that the view is full"
    for name in "new0", "new399", *["old0", "old59"] * bool(old_count):
        assert errno_of(here, k.Create(name, os.O_WRONLY | os.O_EXCL, 0o100644, 0)) == errno.EEXIST
    assert len(list(other.list("/"))) == old_count + 400


def lock_and_unlock(here, handle):
    for kind in k.EXCLUSIVE, k.UNLOCKED:
        here.ask(k.SetLock(handle, 7, 0, LOCK_END - 1, kind, 1, True, is_waiting=False), here.node("open"))


@pytest.mark.guarantee("Write-back keeps the order of changes")
@pytest.mark.parametrize(
    "barrier",
    [
        lambda here, handle: here.ask(k.Fsync(handle)),
        lambda here, handle: here.ask(k.Write(handle, 0, memoryview(b"x"), 0, os.O_DSYNC)),
        lambda here, _: here.sync(),
        lambda here, _: here.ask(k.GetXattr(STORED, 128)),
        lambda here, _: here.filesystem.close(),
        lambda here, _: here.ask(k.Link(here.node("open"), "direct")),
        lock_and_unlock,
    ],
    ids=["fsync", "O_DSYNC", "directory", "dfs umount", "umount", "direct mutation", "unlock"],
)
def test_a_barrier_waits_for_all_earlier_changes(cluster, here, barrier):
    handle = here.open("open")
    here.sync()
    here.put("earlier", b"data")
    assert "earlier" not in stored(cluster)
    barrier(here, handle)
    assert stored(cluster)["earlier"] == 4


@pytest.mark.parametrize("copy", [lambda it: it.fetch_state(io.BytesIO()), lambda it: it.take_backup()])
def test_a_copy_of_the_metadata_recalls_first(cluster, here, admin, copy):
    here.put("f", b"data")
    with contextlib.suppress(errors.DfsError):  # masters in process write no checkpoints
        copy(admin.admin)
    assert stored(cluster) == {"f": 4}


def test_idle_delegations_are_written_back_and_returned(cluster, here, monkeypatch):
    monkeypatch.setattr("dfs.mount.write_back.sender.WRITE_BACK_AFTER_S", 0.01)
    monkeypatch.setattr("dfs.mount.write_back.sender.RETURN_AFTER_S", 0.1)
    here.put("f", b"data")
    wait_until(lambda: not cluster.masters[0].state.parts.delegates, 30, "the delegation is returned")
    assert stored(cluster) == {"f": 4}


def test_nothing_is_deferred_without_a_lease_or_under_a_lock(cluster, here, monkeypatch):
    handle = here.open("open")
    with monkeypatch.context() as patch:
        patch.setattr("dfs.mount.write_back.delegate.boot_s", lambda: 1e12)
        here.put("after a suspend", b"1")
        assert stored(cluster)["after a suspend"] == 1
    here.ask(k.SetLock(handle, 7, 0, LOCK_END - 1, k.EXCLUSIVE, 1, True, is_waiting=False), here.node("open"))
    here.put("under a lock", b"1")
    assert stored(cluster)["under a lock"] == 1


@both_credentials
@pytest.mark.parametrize("limit", [{"names": 10}, {"stored_size": 3000}])
def test_a_quota_fails_the_call_that_exceeds_it(here, admin, limit):
    admin.quotas.set("/", **limit)
    for number in range(10):
        here.put(f"f{number}", b"x" * 100)
    with pytest.raises(errors.QuotaExceeded):
        here.put("too much", b"x")
    assert here.sent["WriteBack"]
    assert admin.stat("/").size == 1000


@pytest.mark.guarantee("Write-back keeps the order of changes")
def test_no_change_overtakes_a_failed_batch(cluster, here, other):
    other.put(b"data", "/source")
    here.put("copy", b"data")
    here.on_batch = fail
    assert errno_of(here, k.FsyncDirectory(0)) == errno_of(here, k.Unlink("source")) == errno.EIO
    assert (stored(cluster), here.filesystem._files.failed_paths()) == ({"source": 4}, ["/copy"])
    here.reconnect()
    here.ask(k.Unlink("source"))
    assert contents(other) == {"copy": b"data"}


@pytest.mark.guarantee("Requests are applied exactly once")
@pytest.mark.parametrize("is_killed", [False, True])
def test_a_batch_whose_reply_is_lost_is_applied_once(here, other, is_killed):
    def lose_reply(send):
        send()
        raise errors.DeadlineExceeded("no reply", may_have_happened="yes")

    here.put("log", b"once", os.O_WRONLY | os.O_APPEND)
    here.on_batch = lose_reply
    assert errno_of(here, k.FsyncDirectory(0)) == errno.ETIMEDOUT
    last = here.successor() if is_killed else here
    here.reconnect()
    last.ask(k.FsyncDirectory(0))
    assert contents(other) == {"log": b"once"}
    last.end()


@pytest.mark.guarantee("Requests are applied exactly once")
@pytest.mark.parametrize(
    ("request_for", "expected"),
    [
        (lambda _: k.Create("g", os.O_RDWR | os.O_EXCL, 0o100644, 0), {"f": b"old", "g": b""}),
        (lambda _: k.Rename("f", k.ROOT, "g", 0), {"g": b"old"}),
        (lambda _: k.Unlink("f"), {}),
        (k.Flush, {"f": b"old"}),
    ],
    ids=["create", "rename", "unlink", "close"],
)
def test_a_change_is_applied_once_wherever_the_daemon_dies(cluster, other, monkeypatch, request_for, expected):
    for step in itertools.count(1):
        first = Mount(cluster)
        first.put("f", b"old")
        handle = first.open("log", os.O_WRONLY | os.O_APPEND)
        first.write(handle, b"once")
        has_died = first.dies(monkeypatch, step, request_for(handle))
        second = first.successor()
        if has_died:
            second.ask(request_for(handle), again=first.unique)
        second.filesystem.close()
        second.end()
        assert contents(other) == expected | {"log": b"once"}, step
        for name in (*expected, "log"):
            other.delete(f"/{name}")
        if not has_died:
            break
    assert step > 3


@both_credentials
@pytest.mark.guarantee("A revoked mount overwrites nothing")
def test_changes_without_a_conflict_survive_a_revocation(here, other):
    here.put("temporary", b"mine")
    here.ask(setattr_(k.SET_MODE, mode=0o600), here.node("temporary"))
    here.ask(k.Rename("temporary", k.ROOT, "f", 0))
    here.cut_off()
    other.put(b"theirs", "/g")
    here.reconnect()
    here.sync()
    assert contents(other) == {"f": b"mine", "g": b"theirs"}


@both_credentials
@pytest.mark.guarantee("A revoked mount overwrites nothing")
def test_rejected_changes_are_reported_and_their_data_is_in_the_trash(here, other):
    other.put(b"intact", "/target")
    handle = here.open("temporary")
    here.put("f", b"mine")
    here.write(handle, b"replacement")
    here.ask(k.Flush(handle))
    here.ask(k.Release(handle))
    still_open = here.open("open")
    here.write(still_open, b"uncommitted")
    here.cut_off()
    other.put(b"theirs", "/f")
    here.reconnect()
    assert errno_of(here, k.Rename("temporary", k.ROOT, "target", 0)) == errno.EIO
    second = here.successor()
    assert errno_of(second, k.Flush(still_open)) == errno.ESTALE
    assert errno_of(second, k.FsyncDirectory(0)) == errno.EIO
    second.ask(k.FsyncDirectory(0))
    second.filesystem.close()
    second.end()
    assert set(contents(other)) == {"f", "target", "temporary"}
    for entry in list(other.list_trash()):
        other.undelete(entry.path)
    assert {name.split("-")[0]: data for name, data in contents(other).items()} == {
        "f": b"theirs",
        "target": b"intact",
        "temporary": b"",
        "f.rejected": b"mine",
        "temporary.rejected": b"replacement",
        "open.lost": b"uncommitted",
    }


@both_credentials
def test_uncommitted_uploads_of_a_key_do_not_block_its_batches(cluster, here, admin, other):
    admin.quotas.set("/", stored_size=100_000)
    here.put("f", data := random.Random(1).randbytes(10_000))
    for key in cluster.masters[0].state.parts.keys:
        cluster.masters[0].access_control._limits._usage[key.key_id].uncommitted.size = 10**9
    here.client.core.upload._reserve.forget()
    here.sync()
    assert contents(other) == {"f": data}


def test_a_directory_that_replaces_a_removed_one_keeps_its_entries(here, other):
    for path in "/w/d/x", "/new/x":
        other.put(path.encode(), path, parents=True)
    inside = here.node("w")
    here.put("f", b"", directory=inside)
    here.ask(k.Unlink("x"), resolve(here, "w/d"))
    here.ask(k.RemoveDirectory("d"), inside)
    here.client.write_back._activity.pause(1, math.inf)  # the root is not delegated
    here.ask(k.Rename("new", inside, "d", 0))
    assert errno_of(here, k.Rename("f", resolve(here, "w/d"), "x", 1), inside) == errno.EEXIST


def test_the_directory_above_a_subtree_shows_its_unsent_attributes(here, other):
    other.make_directory("/d")
    directory = here.node("d")
    here.ask(setattr_(k.SET_MODE, mode=0o700), directory)
    assert here.client.lookup(at_inode(1, "d")).mode == 0o40700
    here.ask(setattr_(k.SET_MODE, mode=0o711), directory)
    assert [entry.mode for entry in here.client.list_page(at_inode(1), "").entries] == [0o40711]


@pytest.mark.guarantee("Write-back keeps the order of changes")
def test_a_program_cannot_continue_unaware_of_a_rejection(here, other):
    other.put(b"data", "/source")
    other.make_directory("/d")
    here.put("f", b"mine")
    here.put("copy", b"data", directory=here.node("d"))
    here.cut_off()
    other.put(b"theirs", "/f")
    here.reconnect()
    assert errno_of(here, k.Unlink("source")) == errno.EIO
    assert errno_of(here, k.Rename("d", k.ROOT, "published", 0)) == errno.EIO
    here.ask(k.Unlink("source"))


@pytest.mark.guarantee("A revoked mount overwrites nothing")
def test_a_late_change_follows_its_directory_and_does_not_enter_another_of_the_same_name(here, other):
    other.make_directory("/d")
    here.put("private", b"data", directory=here.node("d"))
    here.cut_off()
    other.rename("/d", "/old")
    other.make_directory("/d")
    here.reconnect()
    here.sync()
    assert (list(other.list("/d")), other.read_file("/old/private")[1]) == ([], b"data")


@pytest.mark.guarantee("A revoked mount overwrites nothing")
def test_a_late_replacement_spares_a_file_that_was_set_aside(here, other):
    other.put(b"old", "/f")
    here.put("f", b"mine")
    here.cut_off()
    other.rename("/f", "/f.bak")
    here.reconnect()
    assert errno_of(here, k.FsyncDirectory(0)) == errno.EIO
    assert contents(other) == {"f.bak": b"old"}


@pytest.mark.guarantee("A revoked mount overwrites nothing")
def test_a_token_that_another_client_has_taken_and_put_back_is_rejected(here, other):
    other.put(b"", "/token")
    here.ask(k.Rename("token", k.ROOT, "token.mine", 0))
    here.cut_off()
    other.rename("/token", "/token.theirs")
    other.rename("/token.theirs", "/token")
    here.reconnect()
    assert errno_of(here, k.FsyncDirectory(0)) == errno.EIO
    assert [*contents(other)] == ["token"]


def test_one_key_cannot_displace_the_rejections_of_another():
    table = Rejections()
    for key, number in (b"a", 0), *((b"b", number) for number in range(2 * REJECTIONS_MAX)):
        table.record(16 * key + number.to_bytes(16), "/path", 0)
    assert (len(table), next(iter(table))[:1]) == (REJECTIONS_MAX, b"a")


@both_credentials
def test_a_late_append_follows_that_of_another_client(here, other):
    other.put(b"old ", "/log")
    handle = here.reopen("log", APPEND)
    here.write(handle, b"mine ")
    here.ask(k.Flush(handle))
    here.cut_off()
    other.append(b"theirs ", "/log")
    here.reconnect()
    here.sync()
    here.write(handle, b"more")
    here.ask(k.Flush(handle))
    here.sync()
    assert contents(other) == {"log": b"old theirs mine more"}


@pytest.mark.guarantee("A revoked mount overwrites nothing")
@pytest.mark.parametrize("lock", [k.MakeDirectory("lock", 0o755, 0), k.MakeSymlink("lock", "me")], ids=["mkdir", "ln"])
def test_a_lock_that_another_client_has_held_meanwhile_is_rejected(here, other, lock):
    other.put(b"1", "/counter")
    here.ask(lock)
    here.put("result", b"computed from 1")
    here.cut_off()
    other.make_directory("/lock")
    other.remove_directory("/lock")
    here.reconnect()
    assert errno_of(here, k.FsyncDirectory(0)) == errno.EIO
    assert [*contents(other)] == ["counter"]


def test_a_program_that_ignores_the_report_of_a_rejected_lock_continues_without_the_lock(here, other):
    """`Path.touch` does so: it ignores any error of `utime`, and then opens the file."""
    other.put(b"5", "/counter")
    here.ask(k.MakeDirectory("lock", 0o755, 0))
    here.cut_off()
    other.make_directory("/lock")
    other.put_many({"/counter": b"26", "/job": b""}, overwrite=True)
    other.remove_directory("/lock")
    here.reconnect()
    assert errno_of(here, setattr_(k.SET_MTIME, mtime_s=1), here.node("job")) == errno.EIO
    here.write(handle := here.reopen("counter"), b"6")
    here.ask(k.Flush(handle))
    assert errno_of(here, k.FsyncDirectory(0)) == errno.EIO
    assert contents(other) == {"counter": b"66", "job": b""}


@both_credentials
def test_a_conflict_leaves_the_changes_of_other_sessions_alone(here, admin, other, monkeypatch):
    def put_as(session, name, data):
        for module in "handlers.opening", "handlers.file_io", "filesystem":
            monkeypatch.setattr(f"dfs.mount.{module}.session_of", lambda _: session)
        here.put(name, data)

    put_as(1, "earlier", b"kept")
    reject_after(here, other, lambda: (put_as(2, "unrelated", b"kept"), put_as(1, "dependent", b"saved")))
    assert contents(other) == {"conflict": b"theirs", "earlier": b"kept", "unrelated": b"kept"}
    (rejection,) = admin.cluster_status().rejections
    assert (rejection.path, rejection.change_count, rejection.file_count) == ("/conflict", 4, 2)
    assert rejection.saved_path in {entry.path for entry in admin.list_trash()}


def reject_after(here, other, change):
    here.put("conflict", b"mine")
    change()
    here.cut_off()
    other.put(b"theirs", "/conflict")
    here.reconnect()
    here.client.write_back.flush()


def in_another_session(here, monkeypatch, body, node=k.ROOT):
    with monkeypatch.context() as patch:
        patch.setattr("dfs.mount.handlers.rejections.session_of", lambda _: 12345)
        return errno_of(here, body, node)


@pytest.mark.parametrize("call", ["open", "create", "rename", "copy"])
def test_a_file_whose_rename_was_rejected_is_not_overwritten_unawares(here, other, call):
    other.put(b"the only copy", "/doc")
    other.put(b"new", "/new")
    source, target = here.reopen("new"), here.reopen("doc")
    reject_after(here, other, lambda: here.ask(k.Rename("doc", k.ROOT, "doc.bak", 0)))
    assert errno_of(here, k.MakeDirectory("takes the report of the session", 0o755, 0)) == errno.EIO
    body, node, number = {
        "open": (k.Open(os.O_WRONLY | os.O_TRUNC), here.node("doc"), errno.EIO),
        "create": (k.Create("doc", os.O_WRONLY | os.O_TRUNC, 0o100644, 0), k.ROOT, errno.ESTALE),  # OPEN follows
        "rename": (k.Rename("new", k.ROOT, "doc", 0), k.ROOT, errno.EIO),
        "copy": (k.CopyRange(source, 0, here.node("doc"), target, 0, 3, 0), here.node("new"), errno.EIO),
    }[call]
    assert (errno_of(here, body, node), contents(other)["doc"]) == (number, b"the only copy")


def lost_data(client):
    lost = [entry.path for entry in client.list_trash() if ".lost-" in entry.path]
    return [client.read_file(client.undelete(path).path)[1] for path in lost]


@pytest.mark.guarantee("A revoked mount overwrites nothing")
@pytest.mark.parametrize("opened", [None, os.O_RDONLY, os.O_WRONLY], ids=["alone", "reader", "writer"])
def test_a_rejected_version_does_not_mix_with_that_of_another_client(here, other, opened):
    other.put(b"", "/f")
    handle = here.reopen("f")
    here.write(handle, b"mine")
    here.ask(k.Flush(handle))
    here.cut_off()
    other.put(b"theirs", "/f", overwrite=True)
    here.reconnect()
    here.client.write_back.flush()
    if opened is not None:
        with contextlib.suppress(errors.DfsError):
            here.reopen("f", opened)
    with contextlib.suppress(errors.Conflict):
        here.write(handle, b"more")
    assert (errno_of(here, k.Flush(handle)), contents(other)["f"]) == (errno.ESTALE, b"theirs")


@pytest.mark.guarantee("A revoked mount overwrites nothing")
@pytest.mark.parametrize("flags", [os.O_RDWR, os.O_RDWR | os.O_TRUNC, APPEND], ids=["write", "replace", "record"])
@pytest.mark.parametrize("is_reported", [False, True])
def test_data_under_a_rejected_lock_file_goes_to_the_trash(here, other, monkeypatch, flags, is_reported):
    monkeypatch.setattr("dfs.mount.commit.appenders.EXTENTS_MIN", 1)
    other.put(b"old", "/data")
    here.put("data.lock", b"", os.O_WRONLY | os.O_EXCL)
    handle = here.reopen("data", flags)
    here.write(handle, b"mine")
    here.cut_off()
    other.put(b"", "/data.lock")
    other.put(b"theirs", "/data", overwrite=True)
    here.reconnect()
    if is_reported:
        assert errno_of(here, k.Unlink("data.lock")) == errno.EIO
    assert errno_of(here, k.Flush(handle)) == errno.ESTALE
    assert (contents(other)["data"], lost_data(other)) == (b"theirs", [b"mine"])


def test_data_is_not_stored_without_a_rejected_chmod(here, other):
    other.put(b"", "/f")
    handle = here.reopen("f")
    reject_after(here, other, lambda: here.ask(setattr_(k.SET_MODE, mode=0o600), here.node("f")))
    assert errno_of(here, k.MakeDirectory("takes the report of the session", 0o755, 0)) == errno.EIO
    here.write(handle, b"secret")
    assert errno_of(here, k.Flush(handle)) == errno.ESTALE
    assert (contents(other)["f"], lost_data(other)) == (b"", [b"secret"])


def test_a_rejection_leaves_the_data_of_other_sessions_alone(here, other, monkeypatch):
    other.put(b"", "/f")
    with monkeypatch.context() as patch:
        for module in "opening", "file_io":
            patch.setattr(f"dfs.mount.handlers.{module}.session_of", lambda _: 12345)
        here.write(handle := here.reopen("f"), b"unrelated")
    reject_after(here, other, lambda: None)
    assert errno_of(here, k.Unlink("conflict")) == errno.EIO
    here.ask(k.Flush(handle))
    assert contents(other)["f"] == b"unrelated"


def test_neither_the_daemon_nor_another_session_takes_the_report(here, other, monkeypatch):
    other.put(b"data", "/source")
    reject_after(here, other, lambda: here.write(here.open("log"), b"dirty"))
    (content,) = here.filesystem._contents.values()
    assert not content.commit_quietly()
    assert in_another_session(here, monkeypatch, k.FsyncDirectory(0)) == errno.EIO
    assert errno_of(here, k.Unlink("source")) == errno.EIO
    assert [*contents(other)] == ["conflict", "source"]


def test_the_fsync_of_the_directory_reports_a_rejection_also_after_a_crash(here, other):
    other.make_directory("/d")
    directory = here.node("d")
    reject_after(here, other, lambda: here.put("f", b"", directory=directory))
    assert errno_of(here, k.FsyncDirectory(0)) == errno_of(here, k.FsyncDirectory(0), directory) == errno.EIO
    second = here.successor()
    with pytest.raises(errors.Fenced):
        second.ask(k.FsyncDirectory(0), directory, again=here.unique)
    second.ask(k.FsyncDirectory(0), directory)
    second.end()


@both_credentials
def test_without_a_trash_rejected_data_stays_beside_its_file(cluster, here, other):
    cluster.run(cluster.masters[0].leadership.propose_or_raise(SetOptions(0, 3)))
    here.put("f", b"mine")
    here.cut_off()
    other.put(b"theirs", "/f")
    here.reconnect()
    assert errno_of(here, k.FsyncDirectory(0)) == errno.EIO
    assert [*contents(other).values()] == [b"theirs", b"mine"]


def test_an_unmount_outlasts_a_failed_batch(cluster, here, monkeypatch):
    monkeypatch.setattr("dfs.mount.write_back.sender.RETRY_S", 0.01)
    here.put("f", b"data")
    here.on_batch = lambda send: here.reconnect() or fail(send)
    here.filesystem.close()
    assert stored(cluster) == {"f": 4}


def change_randomly(here, rng):
    def place():
        path = rng.choice(["", "d", "d", "e", "d/e"])
        return resolve(here, path) if path else k.ROOT

    directory, (name, other_name), (inner, other_inner) = place(), rng.sample("abc", 2), rng.sample("de", 2)
    file = k.node_of(here.ask(k.Lookup(name), directory))
    either, data = rng.choice([file, directory]), rng.randbytes(rng.choice([0, 10, 5000, 70_000]))
    rng.choice(
        [
            lambda: here.put(name, data, directory=directory),
            lambda: here.put(name, data, os.O_WRONLY | os.O_APPEND, directory),
            lambda: here.put(name, data, os.O_WRONLY, directory),
            lambda: here.ask(k.MakeDirectory(inner, 0o777, 0o22), directory),
            lambda: here.ask(k.MakeSymlink("s", "target"), directory),
            lambda: here.ask(k.MakeNode("s", 0o10666, 0, 0o22), directory),
            lambda: here.ask(k.Unlink(rng.choice([name, "s"])), directory),
            lambda: here.ask(k.RemoveDirectory(inner), directory),
            lambda: here.ask(k.Rename(name, place(), other_name, rng.choice([0, 0, 1, 2])), directory),
            lambda: here.ask(k.Rename(inner, place(), other_inner, 0), directory),
            lambda: here.ask(k.Link(file, other_name), place()),
            lambda: here.ask(setattr_(k.SET_MODE, mode=rng.choice([0o600, 0o2775, 0o4755])), either),
            lambda: here.ask(setattr_(k.SET_UID | k.SET_MTIME, uid=rng.choice([0, 7]), mtime_s=-5), either),
            lambda: here.ask(k.SetXattr(rng.choice(["user.a", "trusted.b", acl.ACCESS]), ACL, 0), either),
            lambda: here.ask(k.SetXattr(acl.DEFAULT, ACL, 0), directory),
            lambda: here.ask(k.RemoveXattr(rng.choice(["user.a", acl.DEFAULT])), either),
        ]
    )()


def comparable(status):
    is_directory = status is not None and status.kind is Kind.DIRECTORY
    return replace(status, size=0, stored_size=0, file_count=0, directory_count=0) if is_directory else status


@pytest.mark.parametrize("seed", range(int(os.environ.get("SEEDS", "3"))))
def test_the_masters_store_exactly_what_the_mount_has_computed(cluster, admin, monkeypatch, seed):
    if seed % 3:
        key = admin.keys.create("k", "/", "read,list,append,write", owner=(7, 8) if seed % 3 == 2 else None)
        access = ClusterAccess(admin.access.cluster, admin.access.masters, key=admin.keys.key_file(key).key)
        monkeypatch.setattr(cluster, "access", lambda: access)
    here, rng, parts, compared = Mount(cluster), random.Random(seed), cluster.masters[0].state.parts, 0
    if seed % 2:  # then only subdirectories are delegated
        here.client.write_back._activity.pause(1, math.inf)
    here.put("first", b"")
    for path in "/d/e", "/e":
        admin.make_directory(path, parents=True)
    for _ in range(80):
        for _ in range(rng.randrange(8)):
            with contextlib.suppress(errors.DfsError, OSError):
                change_randomly(here, rng)
        here.client.write_back.flush()
        assert not here.sender.rejections.revisions
        assert not here.sender.rejections.marks
        known = {} if here.sender.delegate is None else dict(here.sender.delegate.view._statuses)
        for path, status in known.items():
            found = None
            with contextlib.suppress(errors.NotFound):
                found = stat_path(parts, path, with_xattrs=True)
            if status is None or status.link_count == 1:
                assert comparable(status) == comparable(found), path
                compared += 1
    here.end()
    assert compared > 20
    assert here.sent["WriteBack"] > 5


def test_a_full_cluster_takes_the_queue_and_lets_files_be_deleted(cluster, here, other, monkeypatch):
    def refuse(*_):
        raise errors.DiskFull("no room")

    other.put(b"", "/spare")
    here.put("f", data := random.Random(1).randbytes(200_000))
    monkeypatch.setattr(here.sender.batches._upload, "store_small_file", refuse)
    here.ask(k.Unlink("spare"))
    here.sync()
    assert contents(other) == {"f": data}


def test_the_commands_show_a_delegation_and_where_rejected_data_is(here, admin, other):
    dfs = Dfs(admin)
    here.put("conflict", b"mine")
    assert [(one["state"], one["directories"]) for one in json.loads(dfs("admin", "delegations", "--json"))] == [
        ("active", ["/"])
    ]
    here.cut_off()
    assert dfs("admin", "delegations").decode().splitlines()[1].split()[:2] == ["/", "revoked"]
    other.put(b"theirs", "/conflict")
    here.reconnect()
    here.client.write_back.flush()
    (entry,) = other.list_trash()
    assert f"in the trash (1 file, such as '{entry.path}')" in dfs("status").decode()
    other.undelete(entry.path)
    assert "rejected" not in dfs("status").decode()


@pytest.mark.parametrize("has_crashed", [False, True])
@pytest.mark.parametrize("fate", ["applied", "lost", "overtaken"])
def test_an_append_outlives_its_session_and_is_not_repeated(cluster, other, monkeypatch, fate, has_crashed):
    def expire(message, deadline):
        if type(message) is not m.AppendExtents:
            return send(message, deadline)
        if fate == "applied":
            send(message, deadline)
        return m.ErrorReply.of(errors.SessionExpired("expired")), True

    mount = Server(cluster)
    other.put(b"old ", "/log")
    handle = int.from_bytes(mount.ask(k.Open(APPEND), mount.node("log"))[:8], "little")
    mount.write(handle, b"mine")
    if fate == "overtaken":
        other.append(b"theirs", "/log")
    send = mount.client.tap.send
    with monkeypatch.context() as patch:
        patch.setattr(mount.client.tap, "send", expire)
        patch.setattr(mount.committer, "facts", lambda *_: fail(None))
        errno_of(mount, k.Flush(handle))
        errno_of(mount, k.Flush(handle))
    mount = mount.successor() if has_crashed else mount
    mount.filesystem.close()
    mount.end()
    saved = [other.read_file(other.undelete(entry.path).path)[1] for entry in list(other.list_trash())]
    assert contents(other)["log"] == (b"old theirs" if fate == "overtaken" else b"old mine")
    assert saved == ([] if fate == "lost" else [b"mine"])


def test_an_outdated_file_that_cannot_be_set_aside_does_not_block_the_others(cluster, other, monkeypatch):
    for path in "/full/log", "/log":
        other.put(b"old ", path, parents=True)
    first = Server(cluster)
    for node in resolve(first, "full/log"), first.node("log"):
        first.write(int.from_bytes(first.ask(k.Open(APPEND), node)[:8], "little"), b"mine")
    other.append(b"mine", "/full/log")
    other.quotas.set("/full", stored_size=24)
    monkeypatch.setattr("tests.support.mount.daemon.HandoverState", partial(HandoverState, is_outdated=True))
    monkeypatch.setenv("XDG_STATE_HOME", os.devnull)
    second = first.successor()
    second.filesystem.close()
    assert [path.partition("-")[0] for path in second.filesystem.unsent_paths()] == ["/full/log.lost"]
    second.end()
    assert other.read_file("/log")[1] == other.read_file("/full/log")[1] == b"old mine"
