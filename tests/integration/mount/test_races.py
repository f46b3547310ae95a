"""Open files under concurrent renames, deletions, truncations and failed commits, local and remote.

The tests call the request handlers in place of the kernel, so nothing is mounted.
"""

import errno
import os
from typing import Any

import pytest

from dfs import errors
from dfs.mount.cache import freshness
from dfs.mount.device import STORED
from dfs.mount.fuse import protocol as k
from dfs.testing.cluster import wait_until
from tests.support.in_process.cluster import MemoryCluster
from tests.support.mount.machine import HEADER, Machine
from tests.support.mount.requests import names

pytestmark = pytest.mark.long


def test_a_read_succeeds_during_a_rename_or_unlink(here: Machine, monkeypatch: pytest.MonkeyPatch) -> None:
    look, handles = here.client.open_range, {}
    changes = {"named": k.Rename("named", k.ROOT, "renamed", 0), "unnamed": k.Unlink("unnamed")}
    for name in changes:
        _, handles[name] = here.create(name)
        here.write(handles[name], b"abc")
        here.ask(k.Flush(handles[name]))

    def delayed(*arguments: Any, **options: Any) -> Any:
        here.ask(changes.pop(next(iter(changes))))
        return look(*arguments, **options)

    monkeypatch.setattr(here.client, "open_range", delayed)
    for handle in handles.values():
        assert here.ask(k.Read(handle, 0, 100)) == b"abc"
    assert not changes


def test_a_read_stops_at_the_end_after_a_remote_truncation(here: Machine, there: Machine) -> None:
    _, handle = here.create("end")
    here.write(handle, b"0123456789")
    here.ask(k.Flush(handle))
    there.ask(k.SetAttributes(k.SET_SIZE, 0, 3, 0, 0, 0, 0, 0), there.look("end"))
    assert here.ask(k.Read(handle, 0, 100)) == b"012"


def test_ftruncate_follows_a_concurrent_rename(here: Machine, monkeypatch: pytest.MonkeyPatch) -> None:
    node, look, changed = here.put("cut", b"abc"), here.client.lookup, []
    handle = here.open(node)

    def delayed(path: str) -> Any:
        if not changed:
            changed.append(here.ask(k.Rename("cut", k.ROOT, "cut.old", 0)))
            here.put("cut", b"new")
        return look(path)

    monkeypatch.setattr(here.client, "lookup", delayed)
    here.ask(k.SetAttributes(k.SET_SIZE | k.SET_HANDLE, handle, 1, 0, 0, 0, 0, 0), node)
    assert changed
    here.close(handle)
    assert here.client.read_file("/cut.old")[1] == b"a"
    assert here.client.read_file("/cut")[1] == b"new"


def test_mode_and_times_of_a_deleted_open_file_can_be_set(here: Machine) -> None:
    node = here.put("nameless", b"abc")
    handle = here.open(node)
    here.ask(k.Unlink("nameless"))
    here.ask(k.SetAttributes(k.SET_MODE | k.SET_MTIME, handle, 0, 0, 7 * 10**9, 0o600, 0, 0), node)
    reported = here.ask(k.GetAttributes(0, 0), node)
    assert int.from_bytes(reported[16 + 60 : 16 + 64], "little") == 0o100600
    assert int.from_bytes(reported[16 + 32 : 16 + 40], "little") == 7


def test_o_creat_does_not_bypass_the_permission_check(here: Machine) -> None:
    here.ask(k.SetAttributes(k.SET_MODE, 0, 0, 0, 0, 0o600, 0, 0), here.put("private", b"of root"))
    here.ask(k.MakeSymlink("link", "private"))
    for uid, name in (1000, "private"), (0, "link"):
        with pytest.raises(errors.Conflict):  # the kernel repeats the lookup
            here.filesystem.handlers[k.Create](HEADER._replace(uid=uid), k.Create(name, os.O_RDWR, 0o100644, 0))
    here.ask(k.Create("private", os.O_RDWR, 0o100644, 0))


def test_a_write_clears_setuid_even_on_a_deleted_file(here: Machine) -> None:
    for name in "named-suid", "deleted-suid":
        node = here.put(name, b"abc")
        here.ask(k.SetAttributes(k.SET_MODE, 0, 0, 0, 0, 0o4755, 0, 0), node)
        handle = here.open(node)
        if name == "deleted-suid":
            here.ask(k.Unlink(name))
        here.ask(k.Write(handle, 0, memoryview(b"x"), k.WRITE_KILL_SUIDGID, 0))
        assert int.from_bytes(here.ask(k.GetAttributes(0, 0), node)[76:80], "little") == 0o100755
        here.close(handle)
    assert here.client.lookup("/named-suid").mode == 0o100755


def test_the_page_cache_is_not_trusted_until_the_kernel_has_dropped_old_pages(here: Machine, there: Machine) -> None:
    def opened(node: int) -> tuple[int, bool]:
        answer = here.ask(k.Open(os.O_RDONLY), node)
        return int.from_bytes(answer[:8], "little"), bool(answer[8] & k.OPEN_KEEP_CACHE)

    node = here.put("paged", b"old")
    handle, _ = opened(node)
    here.ask(k.Read(handle, 0, 10))
    assert opened(node)[1]
    there.write(there.open(there.look("paged")), b"new")
    there.close(there.open(there.look("paged")))
    first, is_kept = opened(node)
    assert not is_kept
    assert not opened(node)[1], "the kernel may not have processed the first reply yet"
    assert here.ask(k.Read(first, 0, 10)) == b"new"
    assert opened(node)[1]


def test_truncation_clears_set_id_bits(here: Machine) -> None:
    node = here.put("cut-suid", b"abc")

    def mode() -> int:
        return int.from_bytes(here.ask(k.GetAttributes(0, 0), node)[76:80], "little")

    def cut_by_name() -> None:
        here.ask(k.SetAttributes(k.SET_SIZE | k.SET_KILL_SUIDGID, 0, 1, 0, 0, 0, 0, 0), node)

    def cut_by_opening() -> None:
        here.close(int.from_bytes(here.ask(k.Open(os.O_WRONLY | os.O_TRUNC, k.OPEN_KILL_SUIDGID), node)[:8], "little"))

    for cut in cut_by_name, cut_by_opening:
        here.ask(k.SetAttributes(k.SET_MODE, 0, 0, 0, 0, 0o6755, 0, 0), node)
        assert mode() == 0o106755
        cut()
        assert mode() == here.client.lookup("/cut-suid").mode == 0o100755


def test_a_remotely_renamed_open_file_keeps_its_node(here: Machine, there: Machine) -> None:
    node = here.put("before", b"one ")
    handle = here.open(node)
    here.write(handle, b"two ", 4)
    there.client.rename("/before", "/after")
    assert here.look("after") == node
    other = here.open_retrying(node, os.O_WRONLY | os.O_APPEND)
    here.write(other, b"three")
    assert here.ask(k.Read(handle, 0, 100)) == b"one two three"
    here.close(other)
    here.close(handle)
    assert here.client.read_file("/after")[1] == b"one two three"


def test_an_open_file_that_is_undeleted_keeps_its_node(here: Machine, there: Machine) -> None:
    there.client.put(b"old", "/is-back")
    node = here.look("is-back")
    handle = here.open(node)
    here.ask(k.Unlink("is-back"))
    there.client.undelete("/is-back")
    again = here.look("is-back")
    assert again == node
    other = here.open(again)
    here.write(other, b"new")
    here.close(other)
    here.close(handle)
    assert here.client.read_file("/is-back")[1] == b"new"


def test_a_failed_time_change_behind_an_append_is_retried(here: Machine, monkeypatch: pytest.MonkeyPatch) -> None:
    node = here.put("time-later", b"")
    handle = here.open(node, os.O_WRONLY | os.O_APPEND)
    here.write(handle, b"line")
    here.ask(k.SetAttributes(k.SET_MTIME, 0, 0, 0, 7 * 10**9, 0, 0, 0), node)

    def fail(*_: Any, **__: Any) -> Any:
        raise errors.NoQuorum("not now")

    with monkeypatch.context() as patch:
        patch.setattr(here.client, "set_attributes", fail)
        with pytest.raises(errors.NoQuorum):
            here.ask(k.Fsync(handle))
    monkeypatch.setattr("dfs.mount.commit.file_commit.COMMIT_AFTER_S", 0.0)
    here.filesystem.commit_due()
    wait_until(lambda: here.client.lookup("/time-later").mtime_us == 7_000_000, 30, "the time is set")


def test_an_append_is_committed_while_the_file_stays_open(
    here: Machine, there: Machine, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("dfs.mount.commit.file_commit.COMMIT_AFTER_S", 0.0)
    here.write(here.open(here.create("new.log")[0], os.O_WRONLY | os.O_APPEND), b"line")
    here.filesystem.commit_due()
    wait_until(lambda: there.client.lookup("/new.log").size == 4, 30, "the line is stored")
    assert there.client.read_file("/new.log")[1] == b"line"


def test_open_after_a_restore_reads_the_restored_file(here: Machine) -> None:
    here.ask(k.MakeDirectory("kept", 0o755, 0))
    made = here.ask(k.Create("f", os.O_RDWR, 0o100644, 0), here.look("kept"))
    node, handle = int.from_bytes(made[:8], "little"), int.from_bytes(made[-16:-8], "little")
    here.write(handle, b"old")
    here.ask(k.Flush(handle))
    here.client.snapshots.create("/kept", "s")
    here.write(handle, b"new and longer")
    here.ask(k.Flush(handle))
    here.client.snapshots.restore("/kept", "s")
    with pytest.raises(errors.Conflict):  # the kernel looks the name up again
        here.open(node, os.O_RDONLY)
    restored = k.node_of(here.ask(k.Lookup("f"), here.look("kept")))
    assert here.ask(k.Read(here.open(restored, os.O_RDONLY), 0, 100)) == b"old"
    assert here.ask(k.Read(handle, 0, 100)) == b"new and longer"


@pytest.mark.guarantee("A mount keeps the data of a failed commit")
def test_a_failed_commit_at_release_is_retried(cluster: MemoryCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    machine = Machine(cluster)
    node, handle = machine.create("left")
    machine.write(handle, b"closed")

    def fail(*_: Any, **__: Any) -> Any:
        raise errors.NotEnoughServers("not now")

    with monkeypatch.context() as patch:
        patch.setattr(machine.committer, "apply", fail)
        machine.ask(k.Release(handle))
        machine.filesystem._nodes.forget(node, 1)
        assert machine.ask(k.Read(machine.open(machine.look("left")), 0, 10)) == b"closed"
    monkeypatch.setattr("dfs.mount.commit.file_commit.COMMIT_AFTER_S", 0.0)
    machine.filesystem.commit_due()
    wait_until(lambda: machine.client.lookup("/left").size == 6, 30, "the file is stored")
    wait_until(
        lambda: machine.filesystem.commit_due() or not machine.filesystem._files.background_commits.retrying,
        30,
        "retries end",
    )
    machine.end()


def test_rename_commits_the_source_before_it_replaces_the_target(
    cluster: MemoryCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    machine = Machine(cluster)
    machine.client.put(b"old", "/replaced")
    machine.look("replaced")
    _, handle = machine.create("replacing")
    machine.write(handle, b"new")

    def fail(*_: Any, **__: Any) -> Any:
        raise errors.NotEnoughServers("not now")

    rename = k.Rename("replacing", k.ROOT, "replaced", 0)
    with monkeypatch.context() as patch:
        patch.setattr(machine.committer, "apply", fail)
        with pytest.raises(errors.NotEnoughServers):
            machine.ask(rename)
    assert machine.client.read_file("/replaced")[1] == b"old"
    machine.ask(rename)
    assert machine.client.read_file("/replaced")[1] == b"new"
    machine.end()


def test_fsync_of_a_directory_ignores_quota_errors_elsewhere(
    cluster: MemoryCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    machine = Machine(cluster, is_async=True)
    for name in "full", "other":
        machine.ask(k.MakeDirectory(name, 0o755, 0))
    made = machine.ask(k.Create("f", os.O_RDWR, 0o100644, 0), machine.look("full"))
    machine.write(int.from_bytes(made[-16:-8], "little"), b"too much")

    def fail(*_: Any, **__: Any) -> Any:
        raise errors.QuotaExceeded("no more")

    with monkeypatch.context() as patch:
        patch.setattr(machine.committer, "apply", fail)
        machine.ask(k.FsyncDirectory(0), machine.look("other"))
        with pytest.raises(errors.QuotaExceeded):
            machine.ask(k.FsyncDirectory(0), machine.look("full"))
    machine.end()


def test_a_restored_file_is_distinct_from_the_renamed_original(here: Machine, there: Machine) -> None:
    there.client.make_directory("/tidy")
    there.client.put(b"kept", "/tidy/plan")
    there.client.snapshots.create("/tidy", "s")
    there.client.rename("/tidy/plan", "/tidy/draft")
    directory_node = here.look("tidy")
    handle = here.open(int.from_bytes(here.ask(k.Lookup("draft"), directory_node)[:8], "little"))
    there.client.snapshots.restore("/tidy", "s", "plan")
    here.ask(k.Lookup("plan"), directory_node)
    here.write(handle, b"mine")
    here.close(handle)
    assert here.client.read_file("/tidy/plan")[1] == b"kept"
    assert here.client.read_file("/tidy/draft")[1] == b"mine"


def test_merged_writes_are_correct_after_a_remote_truncation(
    here: Machine, there: Machine, monkeypatch: pytest.MonkeyPatch
) -> None:
    node, apply = here.put("cut-twice", b"." * 100), here.committer.apply
    handle = here.open(node)

    def delayed(*arguments: Any, **named: Any) -> Any:
        monkeypatch.setattr(here.committer, "apply", apply)
        there.ask(k.SetAttributes(k.SET_SIZE, 0, 50, 0, 0, 0, 0, 0), there.look("cut-twice"))
        here.ask(k.SetAttributes(k.SET_SIZE | k.SET_HANDLE, handle, 90, 0, 0, 0, 0, 0), node)
        here.write(handle, b"b", 10)
        here.write(handle, b"c", 80)
        return apply(*arguments, **named)

    monkeypatch.setattr(here.committer, "apply", delayed)
    here.write(handle, b"a")
    here.ask(k.Flush(handle))
    here.close(handle)
    assert here.client.read_file("/cut-twice")[1] == b"a.........b" + b"." * 39 + bytes(30) + b"c" + bytes(9)


def test_an_unreadable_gap_does_not_block_a_commit(here: Machine, monkeypatch: pytest.MonkeyPatch) -> None:
    handle = here.open(here.put("part-lost", b"." * 100))

    def fail(*_: Any) -> Any:
        raise errors.ChunkNotFound("no server has it")

    with monkeypatch.context() as patch:
        patch.setattr("dfs.client.read.open_file.DfsFile.read_ranges", fail)
        for offset in 0, 50:
            here.write(handle, b"new", offset)
        here.close(handle)
    assert here.client.read_file("/part-lost")[1] == b"new" + b"." * 47 + b"new" + b"." * 47


@pytest.mark.parametrize("flags", [os.O_RDONLY, os.O_WRONLY, os.O_RDWR])
def test_open_of_a_remotely_deleted_name_is_retried(here: Machine, there: Machine, flags: int) -> None:
    node = here.put("deleted", b"abc")
    for _ in range(3):
        here.look("deleted")  # fetches the whole directory
    there.ask(k.Unlink("deleted"))
    with pytest.raises(errors.Conflict):  # ENOENT would make O_CREAT fail
        here.open(node, flags)
    assert not here.look("deleted")


def test_open_finds_the_file_that_took_the_name(here: Machine, there: Machine) -> None:
    for change in k.Unlink("given"), k.Rename("given", k.ROOT, "given.old", 0):
        node = here.put("given", b"old")
        handle = here.open(node, os.O_RDONLY)
        assert there.look("given")
        there.ask(change)
        there.put("given", b"new")
        with pytest.raises(errors.Conflict):  # the kernel repeats the lookup
            here.open(node, os.O_RDONLY)
        assert here.ask(k.Read(here.open(here.look("given"), os.O_RDONLY), 0, 10)) == b"new"
        assert here.ask(k.Read(handle, 0, 10)) == b"old"
        here.ask(k.Unlink("given"))


def test_a_remotely_deleted_file_has_no_links(here: Machine, there: Machine) -> None:
    node = here.put("asked", b"abc")
    there.ask(k.Unlink("asked"))
    wait_until(lambda: here.ask(k.GetAttributes(0, 0), node)[80:84] == bytes(4), 30, "the link count is 0")


def test_readdir_survives_a_concurrent_write_and_delete(
    here: Machine, there: Machine, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("dfs.mount.feed.ChangeFeed._changed", lambda *_: iter(()))  # the feed is late
    node, list_page = here.put("listed", b"abc"), here.client.list_page

    def delayed(*arguments: Any) -> Any:
        reply = list_page(*arguments)
        handle = here.open(node)
        here.write(handle, b"new")
        here.close(handle)
        there.client.delete("/listed")
        return reply

    monkeypatch.setattr(here.client, "list_page", delayed)
    directory = int.from_bytes(here.ask(k.OpenDirectory(0))[:8], "little")
    assert "listed" in dict(names(here.ask(k.ReadDirectory(directory, 0, 1 << 20, True))))


@pytest.mark.parametrize("stored", [b"", b"0123456789"])
@pytest.mark.parametrize("cut", [0, 4, 12])
def test_truncation_removes_the_data_of_unanswered_commits(
    here: Machine, monkeypatch: pytest.MonkeyPatch, stored: bytes, cut: int
) -> None:
    change = here.client.tap.change

    def lose_reply(*arguments: Any) -> Any:
        change(*arguments)
        raise errors.DeadlineExceeded("no answer came")

    for count in range(1, 5):
        name = f"unanswered-{len(stored)}-{cut}-{count}"
        node = here.put(name, stored)
        handle = here.open(node)
        here.write(handle, b"a" * 20, 5)
        here.write(handle, b"a" * 20, 40)
        with monkeypatch.context() as patch:
            patch.setattr(here.client.tap, "change", lose_reply)
            for _ in range(count):
                with pytest.raises(errors.DeadlineExceeded):
                    here.ask(k.Flush(handle))
        here.ask(k.SetAttributes(k.SET_SIZE | k.SET_HANDLE, handle, cut, 0, 0, 0, 0, 0), node)
        here.write(handle, b"b", 15)
        expected = here.ask(k.Read(handle, 0, 100))
        here.close(handle)
        assert here.client.read_file(f"/{name}")[1] == expected


@pytest.mark.parametrize("flags", [os.O_RDWR, os.O_WRONLY | os.O_APPEND])
@pytest.mark.parametrize("count", [1, 3])
@pytest.mark.parametrize("happens", [True, False])
def test_an_unanswered_commit_is_applied_once_and_keeps_later_remote_writes(
    here: Machine, there: Machine, monkeypatch: pytest.MonkeyPatch, flags: int, count: int, happens: bool
) -> None:
    name, is_line = f"once-{flags}-{count}-{happens}", bool(flags & os.O_APPEND)
    mine, other = here.open(here.put(name, b"......"), flags), there.open(there.look(name))
    here.write(mine, b"here", 0)

    def lose_reply(message: Any, deadline: Any) -> Any:
        if happens:
            here.client.core.masters.call_reporting_resends(message, deadline)
        raise errors.DeadlineExceeded("no answer came", may_have_happened="yes")

    with monkeypatch.context() as patch:
        patch.setattr(here.client.tap, "send", lose_reply)
        for _ in range(count):
            with pytest.raises(errors.DeadlineExceeded):
                here.ask(k.Flush(mine))
    if happens:
        there.write(other, b"there", 0)
        there.close(other)
    if is_line:
        here.write(mine, b"!", 0)
    here.close(mine)
    expected = {
        (False, False): b"here..",
        (False, True): b"......here!",
        (True, False): b"there.",
        (True, True): b"there.here!",
    }
    assert here.client.read_file(f"/{name}")[1] == expected[happens, is_line]


def test_attributes_set_after_an_unanswered_commit_are_applied(here: Machine, monkeypatch: pytest.MonkeyPatch) -> None:
    node, mine = here.create("time-after-silence")
    here.write(mine, b"1")
    here.ask(k.SetAttributes(k.SET_MTIME, 0, 0, 0, 5 * 10**9, 0, 0, 0), node)

    def lose_reply(message: Any, deadline: Any) -> Any:
        here.client.core.masters.call_reporting_resends(message, deadline)
        raise errors.DeadlineExceeded("no answer came", may_have_happened="yes")

    with monkeypatch.context() as patch:
        patch.setattr(here.client.tap, "send", lose_reply)
        with pytest.raises(errors.DeadlineExceeded):
            here.ask(k.Flush(mine))
    here.ask(k.SetAttributes(k.SET_MTIME, 0, 0, 0, 7 * 10**9, 0, 0, 0), node)
    here.close(mine)
    assert here.client.lookup("/time-after-silence").mtime_us == 7_000_000


def test_a_retried_commit_keeps_the_data_of_a_client_that_set_the_same_size(
    here: Machine, there: Machine, monkeypatch: pytest.MonkeyPatch
) -> None:
    handles = [(here, here.open(here.put("shared", b"")), b"here", 0)]
    handles.append((there, there.open(there.look("shared")), b"there", 50))
    for machine, handle, data, offset in handles:
        machine.ask(k.SetAttributes(k.SET_SIZE | k.SET_HANDLE, handle, 100, 0, 0, 0, 0, 0), machine.look("shared"))
        machine.write(handle, data, offset)
    with monkeypatch.context() as patched:

        def full(*_arguments: Any) -> None:
            raise errors.DiskFull("no server has room")

        patched.setattr(here.committer._calls, "_store", full)
        with pytest.raises(errors.DiskFull):
            here.ask(k.Flush(handles[0][1]))
    there.close(handles[1][1])
    here.close(handles[0][1])
    assert here.client.read_file("/shared")[1] == b"here".ljust(50, b"\0") + b"there".ljust(50, b"\0")


def test_the_kernel_refetches_the_size_after_a_concurrent_remote_append(here: Machine, there: Machine) -> None:
    node = here.put("appended", b"first\n")
    writing, appending = here.open(node), here.open(node, os.O_WRONLY | os.O_APPEND)
    here.write(appending, b"here\n")
    here.ask(k.GetAttributes(0, 0), node)
    there.client.append(b"there\n", "/appended")
    here.ask(k.Fsync(appending))
    here.write(writing, b"F")
    here.ask(k.Flush(writing))
    reading = here.open(node, os.O_RDONLY)
    assert here.filesystem._nodes.is_uncached(node)
    for handle in writing, appending, reading:
        here.close(handle)


def test_lookup_returns_the_current_mtime_of_a_directory(here: Machine, there: Machine) -> None:
    def is_right(machine: Machine) -> bool:
        entry = machine.ask(k.Lookup("timed"))
        seconds, nanoseconds = int.from_bytes(entry[72:80], "little"), int.from_bytes(entry[92:96], "little")
        return seconds * 1_000_000 + nanoseconds // 1000 == here.client.stat("/timed").mtime_us

    here.ask(k.MakeDirectory("timed", 0o755, 0))
    for machine in (here, there):
        machine.look("one")
        machine.look("two")  # fetches the directory whole
        assert is_right(machine)
    before_us = here.client.stat("/timed").mtime_us
    here.ask(k.MakeDirectory("entry", 0o755, 0), here.look("timed"))
    assert here.client.stat("/timed").mtime_us > before_us
    assert is_right(here)
    wait_until(lambda: is_right(there), 60, "the change feed has reported it")


def test_o_trunc_updates_the_mtime_of_an_empty_file(here: Machine) -> None:
    node = here.put("stamp", b"")
    here.client.utime("/stamp", ns=(0, 10**18))
    here.close(here.open(node, os.O_WRONLY | os.O_TRUNC))  # as `: > stamp` in a Makefile
    assert here.client.lookup("/stamp").mtime_us > 10**15


def test_an_explicit_mtime_survives_unlink(here: Machine) -> None:
    node, handle = here.create("timed-and-deleted")
    here.write(handle, b"1")
    here.ask(k.Fsync(handle))
    here.ask(k.SetAttributes(k.SET_MTIME, 0, 0, 0, 10**18, 0, 0, 0), node)
    here.ask(k.Unlink("timed-and-deleted"))
    status = here.client.lookup(here.filesystem._nodes[node].path)
    assert (status.mtime_us, status.size) == (10**15, 1)
    here.close(handle)


def test_unmount_waits_for_all_commits(cluster: MemoryCluster) -> None:
    machine = Machine(cluster, is_async=True)
    try:
        _, handle = machine.create("closed-last")
        machine.write(handle, b"x")
        assert machine.client.lookup("/closed-last").size == 0
        machine.ask(k.GetXattr(STORED, 128))  # as `dfs umount` does first
        assert machine.client.lookup("/closed-last").size == 1
    finally:
        machine.end()


def test_a_file_that_replaced_a_young_one_goes_to_the_trash(here: Machine) -> None:
    here.put("replaced-elsewhere", b"young")
    with here.client.__class__(here.client.access, timeout_s=30) as another:
        another.put(b"the only copy", "/from-elsewhere")
        another.rename("/from-elsewhere", "/replaced-elsewhere", overwrite=True)
        here.ask(k.Unlink("replaced-elsewhere"))  # before the change feed reports the rename
        another.undelete("/replaced-elsewhere")
        assert another.read_file("/replaced-elsewhere")[1] == b"the only copy"


@pytest.mark.parametrize("flags", [os.O_WRONLY, os.O_WRONLY | os.O_APPEND])
def test_an_o_dsync_write_is_committed_when_it_returns(here: Machine, flags: int) -> None:
    handle = here.open(here.create(f"journal-{flags}")[0], flags)
    here.ask(k.Write(handle, 0, memoryview(b"entry"), 0, flags | os.O_DSYNC))
    assert here.client.read_file(f"/journal-{flags}")[1] == b"entry"
    here.close(handle)


def test_clearing_o_append_restores_positional_writes(here: Machine) -> None:
    node = here.put("ceases", b"0123456789")
    handle = here.open(node, os.O_WRONLY | os.O_APPEND)
    here.ask(k.Write(handle, 2, memoryview(b"XY"), 0, os.O_WRONLY))  # after `fcntl` with F_SETFL
    here.close(handle)
    assert here.client.read_file("/ceases")[1] == b"01XY456789"


def test_concurrent_copies_to_one_target_are_not_concatenated(
    here: Machine, there: Machine, monkeypatch: pytest.MonkeyPatch
) -> None:
    ours, theirs = b"ours" * 1000, b"theirs" * 1000
    source, (node, handle) = here.open(here.put("copied", ours), os.O_RDONLY), here.create("target")
    there.put("copied-there", theirs)
    concat = here.client.concat

    def late(*arguments: Any, **options: Any) -> Any:
        there.client.concat("/target", ["/copied-there"], keep_sources=True)
        return concat(*arguments, **options)

    monkeypatch.setattr(here.client, "concat", late)
    with pytest.raises(OSError, match=os.strerror(errno.EOPNOTSUPP)):  # the kernel copies the bytes
        here.ask(k.CopyRange(source, 0, node, handle, 0, 1 << 30, 0))
    assert there.client.read_file("/target")[1] == theirs
    here.write(handle, ours)
    here.close(handle)
    assert there.client.read_file("/target")[1] == ours + theirs[len(ours) :]


@pytest.mark.parametrize("is_tried", [False, True])
def test_a_failed_commit_of_a_mapping_is_retried_after_close(
    here: Machine, monkeypatch: pytest.MonkeyPatch, is_tried: bool
) -> None:
    name = f"mapped-{is_tried}"
    handle = here.open(here.put(name, b"before"))
    here.ask(k.Flush(handle))  # the mapping stays

    def fail(*_: Any, **__: Any) -> Any:
        raise errors.NotEnoughServers("not now")

    monkeypatch.setattr("dfs.mount.commit.file_commit.COMMIT_AFTER_S", 0.0)
    with monkeypatch.context() as patch:
        patch.setattr(here.committer, "apply", fail)
        here.ask(k.Write(handle, 0, memoryview(b"mapped"), k.WRITE_FROM_CACHE, 0))
        if is_tried:
            here.filesystem.commit_due()
            wait_until(lambda: here.filesystem._files._files[handle].content.has_failed, 30, "a commit has failed")
        here.ask(k.Release(handle))
    here.filesystem.commit_due()
    wait_until(lambda: here.client.read_file(f"/{name}")[1] == b"mapped", 30, "the file is stored")
    wait_until(
        lambda: here.filesystem.commit_due() or not here.filesystem._files.background_commits.retrying,
        30,
        "retries end",
    )


def test_an_unanswered_copy_does_not_fall_back_to_copying_bytes(here: Machine, monkeypatch: pytest.MonkeyPatch) -> None:
    source, (node, handle) = here.open(here.put("unanswered", b"bytes"), os.O_RDONLY), here.create("copied-once")

    def fail(*_: Any, **__: Any) -> Any:
        raise errors.DeadlineExceeded("no answer came", may_have_happened="yes")

    monkeypatch.setattr(here.client, "concat", fail)
    with pytest.raises(errors.DeadlineExceeded):  # it could still be applied after the kernel's own copy
        here.ask(k.CopyRange(source, 0, node, handle, 0, 1 << 30, 0))


def test_old_kernels_write_through_the_page_cache(
    here: Machine, there: Machine, monkeypatch: pytest.MonkeyPatch
) -> None:
    def open_flags(flags: int) -> int:
        answer = here.ask(k.Open(flags), node)
        here.close(int.from_bytes(answer[:8], "little"))
        return int.from_bytes(answer[8:12], "little")

    there.put("paged-before", b"before")
    node = here.look("paged-before")
    assert open_flags(os.O_WRONLY) & k.OPEN_DIRECT_IO
    monkeypatch.setattr(here.filesystem._opening, "_has_direct_writes", False)
    assert not open_flags(os.O_WRONLY | os.O_APPEND) & k.OPEN_DIRECT_IO
    there.client.write_at("/paged-before", 0, b"others")
    assert not open_flags(os.O_RDONLY) & k.OPEN_KEEP_CACHE, "the writes may have left pages in the cache"


@pytest.mark.parametrize("is_above", [False, True])
def test_a_commit_follows_a_file_whose_path_was_reused(here: Machine, there: Machine, is_above: bool) -> None:
    name = f"taken-{is_above}"
    there.client.put(b"old", f"/{name}/file", parents=True)
    directory_node = here.look(name)
    handle = here.open(int.from_bytes(here.ask(k.Lookup("file"), directory_node)[:8], "little"))
    there.client.rename(f"/{name}/file", f"/{name}-moved")
    if is_above:
        there.client.remove_directory(f"/{name}")
        there.client.put(b"a file", f"/{name}")
    else:
        there.client.make_directory(f"/{name}/file")
    here.write(handle, b"new")
    here.close(handle)
    assert here.client.read_file(f"/{name}-moved")[1] == b"new"


@pytest.mark.parametrize("taken_by", ["nothing", "a file", "a directory"])
def test_a_log_stays_readable_after_its_name_is_reused(
    here: Machine, there: Machine, taken_by: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    node = here.put("log", b"old")
    writer, reader = here.open(node, os.O_WRONLY | os.O_APPEND), here.open(node, os.O_RDONLY)
    assert here.ask(k.Read(reader, 0, 100)) == b"old"
    there.client.rename("/log", "/log-moved")
    if taken_by == "a file":
        there.client.put(b"other", "/log")
    elif taken_by == "a directory":
        there.client.make_directory("/log")
    monkeypatch.setattr(freshness, "ANSWER_AGE_MAX_S", -1.0)  # each read at the end fetches the size
    assert here.ask(k.Read(reader, 0, 100)) == b"old"
    for handle in (reader, writer):
        here.close(handle)
    there.client.delete("/log-moved")
    if taken_by != "nothing":
        there.client.delete("/log", recursive=True)


def test_readdirplus_returns_the_attributes_of_a_nonempty_directory(here: Machine) -> None:
    here.client.put(b"content", "/filled/file", parents=True)  # a remote change would race with the listing
    here.filesystem._nodes.track(0.0)
    directory = int.from_bytes(here.ask(k.OpenDirectory(0))[:8], "little")
    assert dict(names(here.ask(k.ReadDirectory(directory, 0, 1 << 20, True))))["filled"] != 0
