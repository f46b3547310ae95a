"""The data of open files: failed commits, large appends, holes, readahead, change times and size limits.

The tests call the request handlers in place of the kernel, so nothing is mounted.
"""

import errno
import os
import struct
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from dfs import errors
from dfs.client.appender import Appender
from dfs.client.read.open_file import DfsFile
from dfs.client.write.upload import Upload
from dfs.mount import control
from dfs.mount.commit.commit_plan import Rules
from dfs.mount.device import STORED, UNSTORED
from dfs.mount.fuse import protocol as k
from dfs.mount.fuse.error_numbers import error_number
from dfs.net import messages as m
from dfs.net.parts import LOCK_END
from dfs.testing.cluster import wait_until
from tests.support.mount.daemon import Server
from tests.support.mount.machine import HEADER, Machine

pytestmark = pytest.mark.long

PART = k.WRITE_SIZE_MAX


def over_quota(machine, directory, name="f"):
    """Create a file in a directory that has no room for data; return its node, its handle and that of the directory."""
    machine.client.make_directory(f"/{directory}", parents=True)
    machine.client.quotas.set(f"/{directory}", stored_size=1)
    parent = machine.look(directory)
    made = machine.ask(k.Create(name, os.O_RDWR, 0o100644, 0), parent)
    return k.node_of(made), int.from_bytes(made[-16:-8], "little"), parent


def eventually(machine, condition, what):
    wait_until(lambda: machine.filesystem.commit_due() or condition(), 30, what)


@pytest.mark.guarantee("A mount keeps the data of a failed commit")
def test_data_is_kept_and_retried_although_close_has_reported_the_error(here, monkeypatch):
    """The close may be that of an exiting process, which cannot see its result."""
    monkeypatch.setattr("dfs.mount.commit.file_commit.COMMIT_AFTER_S", 0.0)
    node, handle, _ = over_quota(here, "kept")
    here.write(handle, b"result")
    with pytest.raises(errors.QuotaExceeded):
        here.close(handle)
    here.filesystem._nodes.forget(node, 1)
    with pytest.raises(errors.QuotaExceeded):
        here.ask(k.GetXattr(STORED, 128))  # as `dfs umount` does first
    here.client.quotas.set("/kept", stored_size=1 << 30)
    eventually(here, lambda: here.client.read_file("/kept/f")[1] == b"result", "the data is stored")
    eventually(here, lambda: not here.filesystem._contents, "the file is released")


@pytest.mark.parametrize("flags", [os.O_WRONLY, os.O_WRONLY | os.O_APPEND])
def test_a_retry_uploads_nothing_while_the_quota_has_no_room(here, monkeypatch, flags):
    """Refused chunks would use up what an access key may have uncommitted, and so block its other writes."""
    handle, data = here.open(over_quota(here, f"full-{flags}")[0], flags), os.urandom(100_000)
    here.write(handle, data)
    with pytest.raises(errors.QuotaExceeded):
        here.ask(k.Fsync(handle))
    with monkeypatch.context() as patch:
        patch.setattr(Upload, "store_part", None)
        with pytest.raises(errors.QuotaExceeded, match="and the file needs at least"):
            here.ask(k.Fsync(handle))
    here.client.quotas.set(f"/full-{flags}", stored_size=len(data) * here.client.stat(f"/full-{flags}/f").replication)
    here.close(handle)
    assert here.client.read_file(f"/full-{flags}/f")[1] == data


@pytest.mark.parametrize("flags", [os.O_RDWR, os.O_WRONLY | os.O_APPEND], ids=["write", "append"])
def test_a_file_above_its_quota_moves_only_to_a_new_name_that_has_room(here, flags):
    node, created, parent = over_quota(here, f"small-{flags}")
    here.close(created)
    here.write(handle := here.open(node, flags), b"result")
    with pytest.raises(errors.QuotaExceeded):
        here.close(handle)
    here.client.put(b"old", f"/taken-{flags}")
    for target in (parent, "g"), (over_quota(here, f"also-small-{flags}")[2], "g"), (k.ROOT, f"taken-{flags}"):
        with pytest.raises(errors.QuotaExceeded):
            here.ask(k.Rename("f", *target, 0), parent)
    assert here.client.read_file(f"/taken-{flags}")[1] == b"old"
    here.ask(k.Rename("f", k.ROOT, f"moved-{flags}", 0), parent)
    assert here.client.read_file(f"/moved-{flags}")[1] == b"result"


def refused_draft(machine, directory):
    """Close a file whose commit fails, then remove the cause. Return its node."""
    node, handle, _ = over_quota(machine, directory)
    machine.write(handle, b"draft")
    with pytest.raises(errors.QuotaExceeded):
        machine.close(handle)
    machine.client.quotas.set(f"/{directory}", stored_size=1 << 30)
    return node


@pytest.mark.parametrize("then", ["retry", "read", "rewrite", "truncate"])
def test_a_late_commit_is_not_merged_into_a_later_version(here, there, then):
    path, node = f"/late-{then}/f", refused_draft(here, f"late-{then}")
    there.client.put(expected := b"a later and longer version", path, overwrite=True)
    if then == "read":
        assert here.ask(k.Read(here.open(node, os.O_RDONLY), 0, 100)) == expected
    elif then == "rewrite":
        handle = here.open(node, os.O_WRONLY | os.O_TRUNC)
        here.write(handle, expected := b"final")
        here.close(handle)
    elif then == "truncate":
        here.ask(k.SetAttributes(k.SET_SIZE, 0, len(expected := b"a later"), 0, 0, 0, 0, 0), node)
    here.ask(k.GetXattr(STORED, 128))
    assert there.client.read_file(path)[1] == expected
    (saved,) = (entry.path for entry in there.client.list_trash() if entry.path.startswith(path))
    there.client.undelete(saved)
    assert there.client.read_file(saved)[1] == b"draft"


@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize("is_overwritten", [False, True])
def test_a_late_commit_yields_to_the_next_holder_of_a_lock_file(cluster, there, monkeypatch, restarts, is_overwritten):
    """Two calls commit the ranges. The first succeeds, so the retry must recognize that version as its own."""
    name, daemon, sent = f"guarded-{restarts}-{is_overwritten}", Server(cluster), []
    there.put(name, bytes(100_000))
    lock_node, lock_handle = daemon.create(f"{name}.lock")
    lock = k.SetLock(lock_handle, 1, 0, LOCK_END - 1, k.EXCLUSIVE, 0, is_flock=True, is_waiting=False)
    daemon.ask(lock, lock_node)
    handle = int.from_bytes(daemon.ask(k.Open(os.O_RDWR), daemon.node(name))[:8], "little")
    daemon.write(handle, b"first")
    daemon.write(handle, b"last", 99_996)
    change = daemon.client.tap.change

    def refuse_later_writes(build, *arguments):
        if isinstance(message := build(None), m.WriteRange) and message.offset:
            raise errors.NotEnoughServers("not now")
        sent.append(type(message))
        return change(build, *arguments)

    with monkeypatch.context() as patch:
        patch.setattr("dfs.mount.commit.calls.attempt.rules_for", lambda _changes: Rules(0))
        patch.setattr("dfs.mount.commit.commit_plan.KEPT_EXTENTS_MAX", 0)
        patch.setattr(daemon.client.tap, "change", refuse_later_writes)
        daemon.ask(k.Release(handle))
    assert m.WriteRange in sent
    daemon.ask(lock._replace(kind=k.UNLOCKED), lock_node)
    if is_overwritten:
        there.client.write_at(f"/{name}", 99_996, b"next")
    daemon = daemon.successor() if restarts else daemon
    try:
        daemon.ask(k.GetXattr(STORED, 128))
        assert there.client.read_file(f"/{name}")[1][-4:] == (b"next" if is_overwritten else b"last")
    finally:
        daemon.end()


def test_a_truncation_during_a_partly_failed_commit_is_not_lost(here, monkeypatch):
    node = here.put("trimmed", b"0123456789")
    handle, change = here.open(node), here.client.tap.change
    content = here.filesystem._files._files[handle].content

    def refuse_attributes(build, *arguments):
        if isinstance(build(None), m.SetAttributes):
            with content._lock:  # as a concurrent ftruncate does before it waits for this commit
                content.layers.truncate(12, b"")
            raise errors.NoQuorum("not now")
        return change(build, *arguments)

    here.write(handle, b"abcdef", 10)
    here.ask(k.SetAttributes(k.SET_MTIME, 0, 0, 0, 7 * 10**9, 0, 0, 0), node)
    with monkeypatch.context() as patch:
        patch.setattr(here.client.tap, "change", refuse_attributes)
        with pytest.raises(errors.NoQuorum):
            here.ask(k.Fsync(handle))
    content.revalidate()
    here.close(handle)
    assert here.client.read_file("/trimmed")[1] == b"0123456789ab"


def test_refused_data_does_not_hide_a_later_version(here, there):
    node, handle, parent = over_quota(here, "hidden")
    here.client.quotas.set("/hidden", stored_size=1000)
    here.write(handle, bytes(2000))
    with pytest.raises(errors.QuotaExceeded):
        here.close(handle)
    assert here.ask(k.GetXattr(UNSTORED, 128)) == b"'/hidden/f'"
    there.client.put(b"later", "/hidden/f", overwrite=True)
    assert here.ask(k.Read(here.open(node, os.O_RDONLY), 0, 100)) == b"later"
    here.filesystem._nodes.changed_remotely(here.filesystem._nodes[node].inode)  # unless the feed was faster
    here.ask(k.Unlink("f"), parent)
    assert "/hidden/f" in {entry.path for entry in there.client.list_trash()}, "another client's data skipped the trash"


def test_an_unmount_is_refused_while_the_key_cannot_commit(here, monkeypatch):
    def refuse(*_arguments):
        raise errors.AuthenticationFailed("the key was rotated")

    here.write(here.create("rotated")[1], b"data")
    with monkeypatch.context() as patch:
        patch.setattr(here.client.tap, "change", refuse)
        patch.setattr(os, "getxattr", lambda _folder, name: here.ask(k.GetXattr(name, 128)))
        with pytest.raises(errors.LocalFileError, match=r"still mounted: .* of '/rotated'"):
            control._wait_until_stored(Path("/mounted"))


@pytest.mark.parametrize("is_stored", [False, True])
def test_a_log_record_with_an_unknown_outcome_is_appended_exactly_once(here, monkeypatch, is_stored):
    monkeypatch.setattr("dfs.mount.commit.appenders.EXTENTS_MIN", 1)
    name, append = f"doubtful-{is_stored}", Appender.append
    handle = here.open(here.put(name, b"first\n"), os.O_WRONLY | os.O_APPEND)

    def lose_reply(appender, data):
        if is_stored:
            append(appender, data).result()
        raise errors.DeadlineExceeded("no answer", may_have_happened="yes")

    here.write(handle, b"second\n")
    with monkeypatch.context() as patch:
        patch.setattr(Appender, "append", lose_reply)
        with pytest.raises(errors.DeadlineExceeded):
            here.ask(k.Fsync(handle))
    here.write(handle, b"third\n")
    here.close(handle)
    assert here.client.read_file(f"/{name}")[1] == b"first\nsecond\nthird\n"


def test_o_trunc_replaces_the_data_of_a_failed_commit(here, there):
    node, handle, _ = over_quota(here, "retried")
    here.write(handle, b"draft")
    with pytest.raises(errors.QuotaExceeded):
        here.ask(k.Fsync(handle))
    here.client.quotas.set("/retried", stored_size=1 << 30)
    there.client.put(b"a later and longer version", "/retried/f", overwrite=True)
    second = here.open(node, os.O_WRONLY | os.O_TRUNC)
    here.write(second, b"final")
    here.close(second)
    assert there.client.read_file("/retried/f")[1] == b"final"


@pytest.mark.parametrize("size", [3, 100])
def test_a_truncation_that_returned_an_error_is_not_applied_later(here, monkeypatch, size):
    def fail(*_arguments):
        raise errors.NoQuorum("not now")

    node = here.put(f"precious-{size}", b"precious")
    with monkeypatch.context() as patch:
        patch.setattr(here.client.tap, "change", fail)
        with pytest.raises(errors.NoQuorum):
            here.ask(k.SetAttributes(k.SET_SIZE, 0, size, 0, 0, 0, 0, 0), node)
    here.ask(k.GetXattr(STORED, 128))
    assert here.client.read_file(f"/precious-{size}")[1] == b"precious"


def test_a_successor_keeps_the_node_of_a_closed_file_until_its_commit(cluster, there, monkeypatch):
    first = Server(cluster)
    node, handle = first.create("closing")
    first.write(handle, b"data")
    first.handover.records.drop([first.filesystem._files._files[handle].slot])  # its RELEASE was under way
    with monkeypatch.context() as patch:
        patch.setattr(ThreadPoolExecutor, "submit", lambda *_: None)  # no thread is free
        second = first.successor()
    second.filesystem.forget(k.Forget(((node, 1),)))
    third = second.successor()
    try:
        wait_until(lambda: there.client.read_file("/closing")[1] == b"data", 30, "the data is stored")
    finally:
        third.end()


def test_deleting_a_file_frees_the_data_that_could_not_be_committed(here):
    _, handle, parent = over_quota(here, "dropped")
    here.write(handle, b"result")
    with pytest.raises(errors.QuotaExceeded):
        here.close(handle)
    here.ask(k.Unlink("f"), parent)
    assert here.ask(k.GetXattr(STORED, 128)) == b"yes"
    eventually(here, lambda: not here.filesystem._contents, "the file is released")


@pytest.mark.guarantee("A mount keeps the data of a failed commit")
def test_data_that_cannot_be_committed_does_not_exceed_the_memory_bound(cluster, monkeypatch):
    monkeypatch.setattr("dfs.mount.buffers.memory.OVERDRAFT_SIZE", 30_000)
    machine, refused = Machine(cluster, memory_size=20_000), []
    try:
        for number in range(8):
            handle = over_quota(machine, f"bounded{number}")[1]
            for offset in 0, 10_000, 20_000:  # a program that ignores errors
                try:
                    machine.write(handle, bytes(10_000), offset)
                except errors.DfsError as error:
                    refused.append(error_number(error))
        assert machine.filesystem._files._services.memory._size < 60_000
        assert (refused[0], refused[-1]) == (errno.EDQUOT, errno.ENOSPC)
        for number in range(8):
            machine.client.quotas.set(f"/bounded{number}", stored_size=1 << 30)
        machine.ask(k.GetXattr(STORED, 128))
        machine.write(handle, b"room again")
    finally:
        machine.end()


@pytest.mark.parametrize("first_size", [PART, PART - 48], ids=["aligned", "unaligned"])
def test_the_parts_of_a_large_append_are_committed_together(here, there, monkeypatch, first_size):
    monkeypatch.setattr("dfs.mount.buffers.append_buffer.PART_WAIT_S", 60.0)
    name = f"log-{first_size}"
    handle = here.open(here.put(name, b""), os.O_WRONLY | os.O_APPEND)
    here.write(handle, b"short\n")
    here.write(handle, b"a" * first_size)
    fsync = here.filesystem.handlers[k.Fsync]
    other_thread = threading.Thread(target=fsync, args=(HEADER._replace(pid=1), k.Fsync(handle)))
    other_thread.start()
    for part in b"a" * PART, b"a" * PART, b"\n":
        there.client.append(b"b\n", f"/{name}")
        here.write(handle, part)
    other_thread.join()
    here.close(handle)
    assert sorted(map(len, there.client.read_file(f"/{name}")[1].split())) == [1, 1, 1, 5, first_size + 2 * PART]


def test_an_append_that_ends_with_a_full_part_is_committed(here, monkeypatch):
    handle = here.open(here.put("full", b""), os.O_WRONLY | os.O_APPEND)
    monkeypatch.setattr("dfs.mount.buffers.append_buffer.PART_WAIT_S", 3600.0)
    here.write(handle, bytes(PART))
    here.ask(k.Fsync(handle))  # by the same thread, so the write has ended
    assert here.client.lookup("/full").size == PART
    monkeypatch.setattr("dfs.mount.buffers.append_buffer.PART_WAIT_S", 0.01)
    here.write(handle, bytes(PART))
    here.ask(k.GetXattr(STORED, 128))
    assert here.client.lookup("/full").size == 2 * PART


def test_a_chmod_does_not_wait_for_more_of_its_own_threads_append(here, monkeypatch):
    handle = here.open(node := here.put("full-then-mode", b""), os.O_WRONLY | os.O_APPEND)
    monkeypatch.setattr("dfs.mount.buffers.append_buffer.PART_WAIT_S", 3600.0)
    here.write(handle, bytes(PART))
    here.ask(k.SetAttributes(k.SET_MODE, 0, 0, 0, 0, 0o600, 0, 0), node)
    assert here.client.lookup("/full-then-mode").size == PART


def test_a_stream_of_full_parts_is_committed_in_bounded_pieces(here, monkeypatch):
    monkeypatch.setattr("dfs.mount.buffers.append_buffer.WHOLE_SIZE_MAX", 2 * PART)
    handle = here.open(here.put("stream", b""), os.O_WRONLY | os.O_APPEND)
    for _ in range(3):
        here.write(handle, bytes(PART))
    assert here.client.lookup("/stream").size == 2 * PART
    here.close(handle)


def test_a_large_append_stays_whole_across_a_restart(cluster, there):
    first = Server(cluster)
    _, handle = first.create("restarted-log", os.O_WRONLY | os.O_APPEND)
    first.write(handle, b"a" * PART)
    second = first.successor()
    try:
        second.write(handle, b"a\n")
        there.client.append(b"b\n", "/restarted-log")
        second.ask(k.Flush(handle))
        assert sorted(map(len, there.client.read_file("/restarted-log")[1].split())) == [1, PART + 1]
    finally:
        second.end()


def test_holes_are_reported_in_whole_blocks(here):
    here.client.put(b"", "/image")
    here.client.truncate("/image", (1 << 20) + 100)
    for offset in 300_000, 303_000, 1 << 20:
        here.client.write_at("/image", offset, b"x" * 10)
    handle = here.open(here.look("image"), os.O_RDONLY)

    def seek(offset, whence):
        return int.from_bytes(here.ask(k.Seek(handle, offset, whence)), "little")

    assert [seek(offset, os.SEEK_DATA) for offset in (0, 299_500, 301_000, 303_104)] == [
        299_008,
        299_500,
        301_000,
        1 << 20,
    ]
    assert [seek(offset, os.SEEK_HOLE) for offset in (7, 299_008, 303_200, 1 << 20)] == [
        7,
        303_104,
        303_200,
        (1 << 20) + 100,
    ]


def test_only_sequential_direct_reads_read_ahead(counted, monkeypatch):
    data, fetched, fill = os.urandom(2 << 20), [], DfsFile._fill
    counted.client.put(data, "/database")
    handle = counted.open(counted.look("database"), os.O_RDONLY | os.O_DIRECT)
    monkeypatch.setattr(DfsFile, "_fill", lambda file, wanted: fetched.append(len(wanted[0][1])) or fill(file, wanted))
    for pages, sizes in ((300, 7, 150), [4096] * 3), (range(151, 200), [512 * 1024]):
        fetched.clear()
        for page in pages:
            assert counted.ask(k.Read(handle, page * 4096, 4096)) == data[page * 4096 :][:4096]
        assert fetched == sizes


@pytest.mark.parametrize("flags", [os.O_WRONLY, os.O_WRONLY | os.O_APPEND])
def test_a_commit_does_not_move_the_times_of_a_file_that_stays_open(here, flags):
    def times():
        return struct.unpack_from("<QQ4xII", here.ask(k.GetAttributes(0, 0), node), 16 + 32)

    node = here.put(f"times-{flags}", b"old data")
    reader, writer = here.open(node, os.O_RDONLY), here.open(node, flags)
    before = times()
    here.write(writer, b"new")
    written = times()
    here.ask(k.Fsync(writer))
    assert before != written == times()
    here.ask(k.SetAttributes(k.SET_MODE, 0, 0, 0, 0, 0o600, 0, 0), node)
    changed = times()
    assert (changed[1], changed[3]) > (written[1], written[3])
    here.close(writer)
    assert times() == changed
    here.close(reader)


def test_a_size_that_the_cluster_cannot_store_fails_at_the_call(here):
    node, handle = here.create("huge")
    truncation = k.SetAttributes(k.SET_SIZE | k.SET_HANDLE, handle, 2**63 - 1, 0, 0, 0, 0, 0)
    for request in k.Write(handle, 2**63 - 2, memoryview(b"a"), 0, 0), truncation, k.Allocate(handle, 2**62, 1, 0):
        with pytest.raises(errors.LimitExceeded) as raised:
            here.ask(request, node)
        assert error_number(raised.value) == errno.EFBIG
    here.close(handle)
    assert here.client.lookup("/huge").size == 0
