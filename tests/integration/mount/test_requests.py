"""The mount's request handlers with concurrent processes, several mounts, and a failing cluster.

The tests call the request handlers in place of the kernel, so nothing is mounted.
"""

import errno
import gc
import os
import stat
import struct
import threading
import weakref
from contextlib import suppress
from types import SimpleNamespace
from typing import Any

import pytest
from msgspec import structs

import dfs.mount.handlers.closing
import dfs.mount.handlers.names
from dfs import errors
from dfs.mount.cache.freshness import Freshness
from dfs.mount.data.content import Content
from dfs.mount.feed import ChangeFeed
from dfs.mount.filesystem import Filesystem
from dfs.mount.fuse import protocol as k
from dfs.mount.fuse.error_numbers import error_number
from dfs.mount.handlers.closing import has_descriptor
from dfs.mount.handlers.open_files import SHUTDOWN_S
from dfs.net.parts import LOCK_END
from dfs.rules import acl
from dfs.testing.cluster import wait_until
from tests.support.in_process.cluster import MemoryCluster
from tests.support.mount.counting import CountedMachine
from tests.support.mount.machine import HEADER, MANUAL_FEED, Machine
from tests.support.mount.requests import names

pytestmark = pytest.mark.long

NOCTO = {"has_close_to_open": False}


def test_mounting_a_missing_directory_suggests_mkdir(here: Machine) -> None:
    with pytest.raises(
        errors.NotFound, match="'/missing' does not exist in the cluster; create it with `dfs mkdir -p`"
    ):
        Filesystem(here.client, "/missing", memory_size=1 << 26, notify=lambda _: None)


def last_offset(answer: bytes) -> int:
    """Return the offset at which a listing continues after a READDIRPLUS reply."""
    size = k.entry_size(names(answer)[-1][0].encode(), is_plus=True)
    return struct.unpack_from("<Q", answer, len(answer) - size + 128 + 8)[0]


def test_a_stale_readdir_page_does_not_displace_an_open_file(here: Machine) -> None:
    for name in ("list-a", "list-b"):
        here.put(name, b"old")
    directory = int.from_bytes(here.ask(k.OpenDirectory(0))[:8], "little")
    first = here.ask(k.ReadDirectory(directory, 0, 500, True))
    offset = last_offset(first)
    here.ask(k.Unlink("list-b"))
    _, handle = here.create("list-b")
    here.write(handle, b"new")
    here.ask(k.ReadDirectory(directory, offset, 4096, True))
    here.close(handle)
    assert here.client.read_file("/list-b")[1] == b"new"


def test_a_late_lookup_reply_does_not_displace_an_open_file(here: Machine, monkeypatch: pytest.MonkeyPatch) -> None:
    here.put("late", b"old")
    handles = []
    look = here.client.lookup

    def delayed(path: str) -> Any:
        status = look(path)
        if not handles:
            monkeypatch.setattr(here.client, "lookup", look)
            _, handle = here.create("late.new")
            handles.append(handle)
            here.ask(k.Rename("late.new", k.ROOT, "late", 0))

        return status

    monkeypatch.setattr(here.client, "lookup", delayed)
    here.look("late")
    here.write(handles[0], b"new")
    here.close(handles[0])
    assert here.client.read_file("/late")[1] == b"new"


def test_a_late_listing_does_not_resurrect_a_deleted_name(here: Machine, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in "gone", "one", "two":
        here.put(name, b"")
    list_page = here.client.list_page

    def delayed(path: str, after: str, **options: Any) -> Any:
        reply = list_page(path, after, **options)
        here.ask(k.Unlink("gone"))
        return reply

    monkeypatch.setattr(here.client, "list_page", delayed)
    monkeypatch.setattr(dfs.mount.handlers.names, "LOOKUPS_WITHIN_S", 60.0)
    here.look("one")
    here.look("two")  # fetches the directory whole
    monkeypatch.setattr(here.client, "list_page", list_page)
    assert here.look("gone") == 0


def test_a_remote_append_between_two_commits_is_preserved(here: Machine, monkeypatch: pytest.MonkeyPatch) -> None:
    handle = here.open(here.put("grown", b"0123456789"))
    apply = here.committer.apply

    def delayed(*arguments: Any, **named: Any) -> Any:
        monkeypatch.setattr(here.committer, "apply", apply)
        here.client.append(b" and more", "/grown")
        here.write(handle, b"y", 1)  # while the first commit is in flight
        return apply(*arguments, **named)

    here.write(handle, b"x", 0)
    monkeypatch.setattr(here.committer, "apply", delayed)
    here.ask(k.Flush(handle))
    here.close(handle)
    assert here.client.read_file("/grown")[1] == b"xy23456789 and more"


def test_a_truncation_does_not_reach_the_file_that_took_the_name(here: Machine) -> None:
    handle = here.open(here.put("taken", b"0123456789"))
    here.ask(k.SetAttributes(k.SET_SIZE | k.SET_HANDLE, handle, 3, 0, 0, 0, 0, 0))
    here.client.put(b"a file of somebody else", "/taken.new")
    here.client.rename("/taken.new", "/taken", overwrite=True)
    here.close(handle)  # its own file is deleted
    assert here.client.read_file("/taken")[1] == b"a file of somebody else"


def test_a_commit_follows_a_renamed_directory(here: Machine) -> None:
    here.client.make_directory("/job")
    answer = here.ask(k.Create("file", os.O_RDWR, 0o100644, 0), here.look("job"))
    handle = int.from_bytes(answer[-16:-8], "little")
    here.write(handle, b"content")
    here.client.rename("/job", "/done")
    here.client.put(b"another file", "/job/file", parents=True)
    here.look("job")
    here.close(handle)
    assert here.client.read_file("/done/file")[1] == b"content"
    assert here.client.read_file("/job/file")[1] == b"another file"


def test_concurrent_releases_lose_no_data(here: Machine, monkeypatch: pytest.MonkeyPatch) -> None:
    """A mapping can write after `close`, so that only RELEASE commits the data."""
    node = here.put("both", b"old")
    first, second = here.open(node), here.open(node)
    commit, began = Content.commit_quietly, threading.Event()

    def delayed(content: Content) -> Any:
        monkeypatch.setattr(Content, "commit_quietly", commit)
        done = commit(content)
        third = here.open(node)
        here.write(third, b"new")
        here.ask(k.Release(third))
        began.set()
        return done

    here.write(first, b"now")
    here.ask(k.Release(first))
    monkeypatch.setattr(Content, "commit_quietly", delayed)
    here.ask(k.Release(second))
    assert began.is_set()
    assert here.client.read_file("/both")[1] == b"new"


def test_shutdown_waits_for_a_running_release(
    cluster: MemoryCluster, here: Machine, monkeypatch: pytest.MonkeyPatch
) -> None:
    machine = Machine(cluster)
    handle = machine.open(machine.put("last", b"old"))
    apply, began, go_on = machine.committer.apply, threading.Event(), threading.Event()

    def delayed(*arguments: Any, **named: Any) -> Any:
        began.set()
        go_on.wait(30)
        return apply(*arguments, **named)

    monkeypatch.setattr(machine.committer, "apply", delayed)
    machine.write(handle, b"new")
    closing = threading.Thread(target=machine.ask, args=(k.Release(handle),))
    closing.start()
    assert began.wait(30)
    commit = Content.commit_quietly
    monkeypatch.setattr(Content, "commit_quietly", lambda content: go_on.set() or commit(content))  # by the shutdown
    machine.filesystem.close()
    assert here.client.read_file("/last")[1] == b"new"
    closing.join()
    machine.end()


def test_a_failed_append_is_not_applied_later(here: Machine, monkeypatch: pytest.MonkeyPatch) -> None:
    handle = here.open(here.put("log", b""), os.O_WRONLY | os.O_APPEND)
    append, line = here.committer.append_to, b"x" * (1 << 20)

    def refuse(*_: Any, **__: Any) -> Any:
        raise errors.NotEnoughServers("not now")

    monkeypatch.setattr(here.committer, "append_to", refuse)
    taken = 0
    for _ in range(3):
        try:
            here.write(handle, line)
            taken += 1
        except errors.NotEnoughServers:
            pass
    monkeypatch.setattr(here.committer, "append_to", append)
    here.close(handle)
    assert here.client.lookup("/log").size == taken * len(line)


def test_each_handle_reports_an_append_with_an_unknown_outcome(here: Machine, monkeypatch: pytest.MonkeyPatch) -> None:
    node = here.put("lines", b"")
    handles = [here.open(node, os.O_WRONLY | os.O_APPEND) for _ in range(2)]

    def fail(*_: Any, **__: Any) -> Any:
        raise errors.DeadlineExceeded("no answer", may_have_happened="yes")

    monkeypatch.setattr(here.committer, "append_to", fail)
    for handle in handles:
        here.write(handle, b"line\n")
    with pytest.raises(errors.DeadlineExceeded):
        here.ask(k.Fsync(handles[0]))
    here.client.append(b"theirs\n", "/lines")  # now the file does not show whether the append was applied
    for handle in handles:
        with pytest.raises(errors.DfsError, match="may be missing"):
            here.ask(k.Fsync(handle))
    for handle in handles:
        here.close(handle)  # the error is reported only once


def test_appends_to_a_deleted_file_are_readable(here: Machine) -> None:
    node = here.put("deleted", b"one ")
    reader, writer = here.open(node), here.open(node, os.O_WRONLY | os.O_APPEND)
    here.write(writer, b"two ")
    here.ask(k.Unlink("deleted"))
    here.write(writer, b"three")
    assert here.ask(k.Read(reader, 0, 100)) == b"one two three"


def test_rewinddir_returns_all_current_entries(here: Machine, monkeypatch: pytest.MonkeyPatch) -> None:
    node = int.from_bytes(here.ask(k.MakeDirectory("many", 0o755, 0))[:8], "little")
    list_page = here.client.list_page

    def short(path: str, after: str, **_options: Any) -> Any:
        reply = list_page(path, after)
        return structs.replace(reply, entries=reply.entries[:2], has_more=len(reply.entries) > 2)

    def listed() -> list[str]:
        found: list[str] = []
        offset = 0
        while answer := here.ask(k.ReadDirectory(directory, offset, 4096, True)):
            found, offset = found + [name for name, _ in names(answer)], last_offset(answer)
        return found[2:]

    monkeypatch.setattr(here.client, "list_page", short)
    directory = int.from_bytes(here.ask(k.OpenDirectory(0), node)[:8], "little")
    for name in "cdef":
        here.client.put(b"", f"/many/{name}")
    assert listed() == list("cdef")
    for name in "ab":
        here.client.put(b"", f"/many/{name}")
    assert listed() == list("abcdef")


def test_lookups_in_sorted_order_are_batched(counted: CountedMachine, monkeypatch: pytest.MonkeyPatch) -> None:
    wanted = [f"name-{number:03d}" for number in range(100)]
    counted.client.put_many({f"/{name}": b"x" for name in wanted})
    list_page, asked = counted.client.list_page, []

    def short(path: str, after: str, **_options: Any) -> Any:
        """Return at most 20 entries per page."""
        asked.append(after)
        reply = list_page(path, after)
        return structs.replace(reply, entries=reply.entries[:20], has_more=len(reply.entries) > 20)

    monkeypatch.setattr(counted.client, "list_page", short)
    look = counted.client.lookup
    monkeypatch.setattr(counted.client, "lookup", lambda path: asked.append(path) or look(path))
    assert all(counted.look(name) for name in wanted)
    assert not counted.look("name-050.missing")
    assert len(asked) < 20


@pytest.mark.parametrize("counted", [NOCTO], indirect=True)
def test_creating_a_file_with_nocto_needs_no_read_request(counted, monkeypatch) -> None:
    directory_node = int.from_bytes(counted.ask(k.MakeDirectory("made", 0o755, 0))[:8], "little")
    counted.ask(k.GetAttributes(0, 0), directory_node)
    counted.ask(k.Lookup("one"), directory_node)
    counted.ask(k.Lookup("two"), directory_node)  # fetches the directory whole
    monkeypatch.setattr(counted.client, "lookup", None)  # any call now fails
    monkeypatch.setattr(counted.client, "list_page", None)
    monkeypatch.setattr(counted.client, "xattrs", None)
    for name in ("one", "two"):
        assert counted.ask(k.Lookup(name), directory_node)[:8] == bytes(8)
        made = counted.ask(k.Create(name, os.O_RDWR | os.O_EXCL, 0o100644, 0), directory_node)
        node, handle = (int.from_bytes(part, "little") for part in (made[:8], made[-16:-8]))
        with pytest.raises(OSError, match="No data"):
            counted.ask(k.GetXattr("security.capability", 0), node)
        counted.write(handle, b"x")
        counted.close(handle)
    reported = counted.ask(k.GetAttributes(0, 0), directory_node)
    monkeypatch.undo()
    seconds, rest_ns = struct.unpack_from("<Q", reported, 48)[0], struct.unpack_from("<I", reported, 68)[0]
    assert counted.client.lookup("/made").mtime_us == seconds * 10**6 + rest_ns // 1000


def test_closing_the_last_descriptor_commits_a_truncation(here: Machine, monkeypatch: pytest.MonkeyPatch) -> None:
    node = here.put("emptied", b"old")
    with open("/proc/self/status", "rb"):  # noqa: PTH123 - a descriptor with a name
        assert has_descriptor(os.getpid(), "status")
        assert not has_descriptor(os.getpid(), "emptied")
    for has_more, left in ((True, b"old"), (False, b"")):
        monkeypatch.setattr(
            dfs.mount.handlers.closing, "has_descriptor", lambda _pid, _name, has_more=has_more: has_more
        )
        handle = here.open(node, os.O_WRONLY | os.O_TRUNC)
        here.ask(k.Flush(handle))
        assert here.client.read_file("/emptied")[1] == left
        here.write(handle, b"old")
        here.close(handle)


def test_getattr_of_a_dirty_file_shows_an_earlier_chmod(here: Machine) -> None:
    node = here.put("mode", b"old")
    handle = here.open(node)
    here.ask(k.SetAttributes(k.SET_MODE, 0, 0, 0, 0, 0o600, 0, 0), node)
    here.write(handle, b"new")
    assert int.from_bytes(here.ask(k.GetAttributes(0, 0), node)[76:80], "little") == 0o100600
    here.close(handle)
    assert here.client.lookup("/mode").mode == 0o100600


def test_remote_changes_invalidate_the_kernel_caches(cluster: MemoryCluster, there: Machine) -> None:
    here, notifications = Machine(cluster, features=MANUAL_FEED, **NOCTO), list[bytes]()
    feed = ChangeFeed(here.client, here.filesystem._nodes, lambda parts: notifications.append(b"".join(parts)))

    def poll() -> None:
        notifications.clear()
        while not notifications:
            feed.poll()

    try:
        feed.poll()
        directory_node = int.from_bytes(here.ask(k.MakeDirectory("heard", 0o755, 0))[:8], "little")
        assert here.ask(k.Lookup("theirs"), directory_node)[:8] == bytes(8)
        made = there.ask(k.Create("theirs", os.O_RDWR, 0o100644, 0), there.look("heard"))
        poll()
        wait_until(
            lambda: any(b"theirs" in notification for notification in notifications),
            30,
            "the negative dentry is invalidated",
        )
        found = here.ask(k.Lookup("theirs"), directory_node)
        assert int.from_bytes(found[16:24], "little") > 1, "a long entry timeout"
        there.ask(k.SetAttributes(k.SET_MODE, 0, 0, 0, 0, 0o600, 0, 0), int.from_bytes(made[:8], "little"))
        poll()
        reported = here.ask(k.GetAttributes(0, 0), int.from_bytes(found[:8], "little"))
        assert int.from_bytes(reported[76:80], "little") == 0o100600
    finally:
        here.end()


def test_disjoint_writes_from_two_mounts_are_both_preserved(here: Machine, there: Machine) -> None:
    for size in (0, 3):
        name = f"parts-{size}"
        first = here.open(here.put(name, b"x" * size))
        second = there.open(there.look(name))
        here.write(first, b"a" * 10, 0)
        there.write(second, b"b" * 10, 15)
        here.close(first)
        there.close(second)
        assert here.client.read_file(f"/{name}")[1] == b"a" * 10 + bytes(5) + b"b" * 10


def test_ftruncate_removes_data_that_was_appended_remotely(here: Machine, there: Machine) -> None:
    node = here.put("cut", b"")
    there.client.append(b"0123456789", "/cut")
    handle = here.open(node, os.O_WRONLY | os.O_APPEND)
    here.ask(k.SetAttributes(k.SET_SIZE | k.SET_HANDLE, handle, 0, 0, 0, 0, 0, 0), node)
    here.close(handle)
    assert here.client.lookup("/cut").size == 0


def test_a_device_node_keeps_its_number(here: Machine, there: Machine) -> None:
    number = os.makedev(8, 300)
    here.ask(k.MakeNode("disk", 0o060640, number, 0o022))
    reported = there.ask(k.Lookup("disk"))
    assert struct.unpack_from("<I", reported, 40 + 60) == (0o060640,)
    assert struct.unpack_from("<I", reported, 40 + 76) == (number,)
    here.ask(k.Unlink("disk"))


def test_an_explicit_atime_is_reported(here: Machine) -> None:
    node = here.put("read", b"")
    here.ask(k.SetAttributes(k.SET_ATIME, 0, 0, 7 * 10**9 + 5, 0, 0, 0, 0), node)
    reported = here.ask(k.GetAttributes(0, 0), node)
    assert struct.unpack_from("<Q16xI", reported, 16 + 24) == (7, 5)


def test_an_overlong_path_gives_enametoolong(here: Machine) -> None:
    node = k.ROOT
    for _ in range(16):
        node = int.from_bytes(here.ask(k.MakeDirectory("d" * 250, 0o755, 0), node)[:8], "little")
    with pytest.raises(errors.InvalidName) as raised:
        here.ask(k.Lookup("d" * 250), node)
    assert error_number(raised.value) == errno.ENAMETOOLONG


def test_chown_clears_set_id_bits_of_non_directories(here: Machine) -> None:
    for name, kind, left in ("pipe", stat.S_IFIFO, 0o555), ("plain", stat.S_IFREG, 0o555):
        answer = here.ask(k.MakeNode(name, kind | 0o6555, 0, 0))
        changed = here.ask(k.SetAttributes(k.SET_UID, 0, 0, 0, 0, 0, 7, 0), int.from_bytes(answer[:8], "little"))
        assert struct.unpack_from("<I4xI", changed, 16 + 60) == (kind | left, 7)


def test_new_entries_inherit_the_default_acl(here: Machine) -> None:
    def listed(owner: int, user: int, group: int, mask: int, others: int) -> bytes:
        rest = 0xFFFFFFFF
        entries = (1, owner, rest), (2, user, 1000), (4, group, rest), (16, mask, rest), (32, others, rest)
        return acl.VERSION + b"".join(struct.pack("<HHI", *entry) for entry in entries)

    def mode(node: int) -> int:
        return int(struct.unpack_from("<I", here.ask(k.GetAttributes(0, 0), node), 16 + 60)[0]) & 0o7777

    directory_node = int.from_bytes(here.ask(k.MakeDirectory("shared", 0o755, 0))[:8], "little")
    here.ask(k.SetXattr(acl.DEFAULT, listed(7, 6, 5, 7, 0), 0), directory_node)
    file = int.from_bytes(here.ask(k.MakeNode("f", 0o100666, 0, 0o077), directory_node)[:8], "little")
    assert mode(file) == 0o660, "the umask is ignored"
    assert here.ask(k.GetXattr(acl.ACCESS, 100), file) == listed(6, 6, 5, 6, 0)
    inner = int.from_bytes(here.ask(k.MakeDirectory("d", 0o700, 0), directory_node)[:8], "little")
    assert here.ask(k.GetXattr(acl.DEFAULT, 100), inner) == listed(7, 6, 5, 7, 0)
    here.ask(k.SetAttributes(k.SET_MODE, 0, 0, 0, 0, 0o604, 0, 0), file)
    assert here.ask(k.GetXattr(acl.ACCESS, 100), file) == listed(6, 6, 5, 0, 4)
    here.ask(k.SetXattr(acl.ACCESS, listed(4, 4, 4, 4, 4), 0), file)
    assert mode(file) == 0o444
    with pytest.raises(errors.InvalidArgument):
        here.ask(k.SetXattr(acl.ACCESS, acl.VERSION, 0), file)
    plain = acl.VERSION + b"".join(struct.pack("<HHI", kind, 5, 0xFFFFFFFF) for kind in (1, 4, 32))
    here.ask(k.SetXattr(acl.ACCESS, plain, 0), file)
    assert mode(file) == 0o555
    with pytest.raises(OSError, match=os.strerror(errno.ENODATA)):
        here.ask(k.GetXattr(acl.ACCESS, 100), file)


def test_copy_file_range_of_a_whole_file_shares_its_chunks(here: Machine, monkeypatch: pytest.MonkeyPatch) -> None:
    source, (node, handle) = here.open(here.put("original", bytes(range(256)) * 2000), os.O_RDONLY), here.create("copy")
    with monkeypatch.context() as patched:
        for name in "apply", "append_to":
            patched.setattr(here.committer, name, None)
        answer = here.ask(k.CopyRange(source, 0, node, handle, 0, 1 << 30, 0))
        assert int.from_bytes(answer[:4], "little") == 512_000
        with pytest.raises(OSError, match=os.strerror(errno.EOPNOTSUPP)):
            here.ask(k.CopyRange(source, 5, node, handle, 512_000, 1 << 30, 0))
    monkeypatch.setattr(k, "COPY_SIZE_MAX", 511_999)
    with pytest.raises(OSError, match=os.strerror(errno.EOPNOTSUPP)):
        here.ask(k.CopyRange(source, 0, node, handle, 512_000, 1 << 62, 0))
    here.write(handle, b"own", 1)
    assert here.ask(k.Read(handle, 0, 5)) == b"\0own\4"
    assert here.ask(k.Read(source, 0, 5)) == b"\0\1\2\3\4"
    here.close(handle)
    here.close(source)


def test_local_changes_update_the_cached_attributes(here: Machine, monkeypatch: pytest.MonkeyPatch) -> None:
    def reported(node: int) -> tuple[int, int]:
        answer = here.ask(k.GetAttributes(0, 0), node)
        return struct.unpack_from("<Q", answer, 16 + 8)[0], struct.unpack_from("<I", answer, 16 + 60)[0] & 0o7777

    source, (node, handle) = here.open(here.put("from", b"12345"), os.O_RDONLY), here.create("to")
    monkeypatch.setattr(Freshness, "is_current", lambda _nodes, asked_s: asked_s > 0)
    assert reported(node) == (0, 0o644)
    here.ask(k.CopyRange(source, 0, node, handle, 0, 1 << 30, 0))
    assert reported(node) == (5, 0o644)
    here.ask(k.SetAttributes(k.SET_MODE, 0, 0, 0, 0, 0o4755, 0, 0), node)
    here.ask(k.Write(handle, 0, memoryview(b"x"), k.WRITE_KILL_SUIDGID, 0))
    here.close(handle)
    assert reported(node) == (5, 0o755)


def test_acquiring_a_lock_revalidates_the_file(here: Machine, there: Machine, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(dfs.mount.feed.ChangeFeed, "_changed", lambda *_: iter(()))  # the feed is late
    node = here.put("counted", b"1")
    handle, other = here.open(node), there.open(there.look("counted"))
    monkeypatch.setattr(Freshness, "is_current", lambda _nodes, asked_s: asked_s > 0)
    assert here.ask(k.Read(handle, 0, 10)) == b"1"
    there.write(other, b"23")
    lock = k.SetLock(other, 1, 0, LOCK_END - 1, k.EXCLUSIVE, 1, is_flock=False, is_waiting=False)
    there.ask(lock, there.look("counted"))
    there.ask(lock._replace(kind=k.UNLOCKED), there.look("counted"))
    here.filesystem.handlers[k.SetLock](HEADER._replace(node=node, unique=8), lock._replace(handle=handle))
    locked = b"".join(k.reply(8))
    wait_until(lambda: locked in here.notifications, 30, "it is locked")
    assert b"".join(k.invalidate_inode(node, with_pages=True)) in here.notifications[: here.notifications.index(locked)]
    assert here.ask(k.GetAttributes(0, 0), node)[24] == 2
    assert here.ask(k.Read(handle, 0, 10)) == b"23"
    here.close(handle)
    there.close(other)


def test_an_oversized_xattr_gives_enospc(here: Machine) -> None:
    node = here.put("described", b"")
    with pytest.raises(OSError, match=os.strerror(errno.ENOSPC)):
        here.ask(k.SetXattr("user.novel", bytes(60_000), 0), node)


@pytest.mark.parametrize(
    ("counted", "reads"), [({}, {"Stat": 51}), (NOCTO, {"Stat": 2, "ListDirectory": 1})], indirect=["counted"]
)
def test_small_files_need_few_requests(counted: CountedMachine, reads) -> None:
    node = int.from_bytes(counted.ask(k.MakeDirectory(f"frugal-{len(reads)}", 0o755, 0))[:8], "little")
    for number in range(50):
        counted.ask(k.Lookup(f"f{number}"), node)
        made = counted.ask(k.Create(f"f{number}", os.O_WRONLY, 0o100644, 0), node)
        handle = int.from_bytes(made[-16:-8], "little")
        counted.write(handle, b"little")
        counted.close(handle)
    assert counted.calls == {"MakeDirectory": 1, "CreateFile": 50, "CommitFile": 50, **reads}
    counted.calls.clear()
    for number in range(50):
        counted.ask(k.Lookup(f"f{number}"), node)
    assert counted.calls == ({} if "ListDirectory" in reads else {"Stat": 1, "ListDirectory": 1})


def test_a_deleted_open_file_has_link_count_zero(here: Machine) -> None:
    node, handle = here.create("gone")
    here.ask(k.Unlink("gone"))
    assert struct.unpack_from("<I", here.ask(k.GetAttributes(0, handle), node), 16 + 64) == (0,)
    here.close(handle)


def test_an_undelivered_readdirplus_reply_leaks_no_nodes(here: Machine) -> None:
    here.client.put(b"", "/listed")
    count = len(here.filesystem._nodes)
    listing = k.ReadDirectory(int.from_bytes(here.ask(k.OpenDirectory(0))[:8], "little"), 0, 1 << 16, True)
    answer = here.filesystem.handlers[k.ReadDirectory](HEADER, listing)
    assert len(here.filesystem._nodes) > count
    here.filesystem.undo(HEADER, listing, answer)
    assert len(here.filesystem._nodes) == count


def test_a_partly_failed_commit_is_completed_by_the_next(here: Machine, monkeypatch: pytest.MonkeyPatch) -> None:
    handle = here.open(here.put("half", b"0123456789"))
    write, calls = here.committer._calls._write_planned, []

    def once(*arguments: Any) -> Any:
        calls.append(arguments)
        if len(calls) == 2:
            raise errors.NotEnoughServers("not now")
        return write(*arguments)

    monkeypatch.setattr(here.committer._calls, "_write_planned", once)
    monkeypatch.setattr("dfs.mount.commit.commit_plan.KEPT_EXTENTS_MAX", 0)  # one call per range
    here.ask(k.SetAttributes(k.SET_SIZE | k.SET_HANDLE, handle, 8, 0, 0, 0, 0, 0))
    here.write(handle, b"a", 1)
    here.write(handle, b"bcd", 7)
    with pytest.raises(errors.NotEnoughServers):
        here.ask(k.Flush(handle))
    here.write(handle, b"e", 3)
    assert here.ask(k.Read(handle, 0, 100)) == b"0a2e456bcd"
    here.close(handle)
    assert here.client.read_file("/half")[1] == b"0a2e456bcd"


def test_nearby_writes_are_committed_by_one_call(here: Machine, monkeypatch: pytest.MonkeyPatch) -> None:
    content, handle = bytearray(200_000), here.open(here.put("scattered", bytes(200_000)))
    write, joined, calls = here.committer._calls._write, here.committer._calls._fill, []

    def counted(*arguments: Any, **named: Any) -> Any:
        calls.append(arguments)
        return write(*arguments, **named)

    def while_others_write(*arguments: Any) -> Any:
        region = joined(*arguments)
        here.client.write_at("/scattered", 5, b"others")
        return region

    monkeypatch.setattr(here.committer._calls, "_write", counted)
    for letter in b"xy":
        for offset in range(0, 200_000, 20_000):
            here.write(handle, bytes([letter]), offset)
            content[offset] = letter
        here.ask(k.Flush(handle))
        assert here.client.read_file("/scattered")[1] == content
        assert letter != b"x"[0] or len(calls) == 1
        content[5:11] = b"others"
        monkeypatch.setattr(here.committer._calls, "_fill", while_others_write)
    here.close(handle)


def test_shutdown_is_bounded_while_the_cluster_is_unreachable(
    cluster: MemoryCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    machine, tried, skipped_s = Machine(cluster), [], list[float]()
    for number in range(12):
        machine.write(machine.create(f"away-{number}")[1], b"x")

    def fail(path: str, *_: Any, **__: Any) -> Any:
        tried.append(path)
        skipped_s.append(SHUTDOWN_S)  # each attempt uses up the whole time limit
        raise errors.DeadlineExceeded("no answer")

    monkeypatch.setattr(machine.committer, "apply", fail)
    monkeypatch.setattr("dfs.mount.handlers.open_files.time", SimpleNamespace(monotonic=lambda: sum(skipped_s)))
    machine.end()
    assert 0 < len(tried) < 12
    assert len(tried) == len(set(tried))


def test_background_commits_do_not_pile_up_while_the_cluster_is_unreachable(
    here: Machine, monkeypatch: pytest.MonkeyPatch
) -> None:
    handles = [here.create(f"due-{number}")[1] for number in range(6)]
    apply, go_on = here.committer.apply, threading.Event()

    def delayed(*arguments: Any, **named: Any) -> Any:
        go_on.wait(30)
        return apply(*arguments, **named)

    monkeypatch.setattr(here.committer, "apply", delayed)
    monkeypatch.setattr("dfs.mount.commit.file_commit.COMMIT_AFTER_S", 0.0)
    for handle in handles:
        here.write(handle, b"x")
    try:
        for _ in range(50):
            here.filesystem.commit_due()
        assert here.filesystem._files._background._work_queue.qsize() <= 2 * len(handles)
    finally:
        go_on.set()


@pytest.fixture
def inline_data(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make a file's data arrive with its status, as it does for an inline file."""
    monkeypatch.setattr("dfs.mount.data.content.inline_bytes", lambda file: memoryview(file.read_at(0, file.size)))


@pytest.mark.usefixtures("inline_data")
def test_the_first_open_prefills_the_page_cache_with_inline_data(here: Machine, there: Machine) -> None:
    there.put("tiny", b"abc")
    node = here.look("tiny")
    assert here.ask(k.Open(os.O_RDONLY), node)[8] & k.OPEN_KEEP_CACHE
    assert here.notifications.count(b"".join(k.store(node, b"abc"))) == 1
    there.put("tiny.new", b"abcd")
    there.ask(k.Rename("tiny.new", k.ROOT, "tiny", 0))
    node = here.look("tiny")
    assert here.ask(k.Open(os.O_RDONLY), node)[8] & k.OPEN_KEEP_CACHE
    there.write(there.open(there.look("tiny"), os.O_WRONLY), b"new")
    there.close(there.open(there.look("tiny"), os.O_WRONLY))
    assert not here.ask(k.Open(os.O_RDONLY), node)[8] & k.OPEN_KEEP_CACHE, "its pages are of an older version"


@pytest.mark.usefixtures("inline_data")
def test_no_write_overlaps_the_prefill_of_the_page_cache(
    here: Machine, there: Machine, monkeypatch: pytest.MonkeyPatch
) -> None:
    there.put("given", b"abc")
    files, is_locked = here.filesystem._files, list[bool]()
    node = here.look("given")
    monkeypatch.setattr(files.caches, "_notify", lambda _notification: is_locked.append(files._lock.locked()))
    here.open(node, os.O_RDONLY)
    assert is_locked == [True], "a writer needs this lock to open the file"


def test_attribute_caching_stops_only_for_a_remotely_changed_file(here: Machine, there: Machine) -> None:
    node = here.put("told", b"here")
    handle = here.open(node, os.O_RDONLY)
    assert not here.filesystem._nodes.is_uncached(node), "the kernel tracks its own writes"
    here.close(handle)
    writing = there.open(there.look("told"), os.O_WRONLY)
    there.write(writing, b"there")
    there.close(writing)
    handle = here.open(node, os.O_RDONLY)
    assert here.filesystem._nodes.is_uncached(node)
    here.close(handle)


def test_a_failed_commit_keeps_no_copy_of_its_data(here: Machine, monkeypatch: pytest.MonkeyPatch) -> None:
    """The frames of an attempt refer to the old buffers, and the memory limit does not count those."""
    buffers = []

    def fail(*_: Any) -> Any:
        buffer = memoryview(b"sent")
        buffers.append(weakref.ref(buffer))
        raise errors.NotEnoughServers("all are down")

    _, handle = here.create("retried-often")
    here.write(handle, b"data")
    with monkeypatch.context() as patch:
        patch.setattr(here.committer, "apply", fail)
        gc.disable()
        try:
            with suppress(errors.NotEnoughServers):
                here.ask(k.Flush(handle))
            assert [buffer() for buffer in buffers] == [None]
        finally:
            gc.enable()
    here.close(handle)
