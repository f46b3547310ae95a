"""If the mount gives up the changes of a closed file, neither `sync FILE` nor `dfs umount` is silent about it."""

import os
from contextlib import suppress
from itertools import count

import pytest

from dfs import errors
from dfs.mount.data import ordered_attributes
from dfs.mount.device import ABANDONED, STORED
from dfs.mount.fuse import protocol as k
from dfs.net import messages as m
from dfs.net.parts import NewAttributes
from tests.support.mount.daemon import begin
from tests.support.mount.failed_close import close_without_reply, fail_the_rest, open_without_room, resize
from tests.support.mount.machine import refuse
from tests.support.mount.requests import setattr_

pytestmark = pytest.mark.long

_names = (f"file-{number}" for number in count())


@pytest.mark.parametrize("cause", ["supersede", "supersede_without_room", "lose_lock", "lose_version"])
@pytest.mark.parametrize("flags", [os.O_RDONLY, os.O_WRONLY])
@pytest.mark.parametrize("is_restarted", [False, True])
def test_the_next_fsync_fails_once(failed, cause, flags, is_restarted):
    getattr(failed, cause)()
    if is_restarted:
        assert failed.warning() == repr(failed.path)
        failed.server = failed.server.successor()
    sync = k.Fsync(failed.open(flags))
    with pytest.raises(errors.DfsError, match="not applied"):
        failed.server.ask(sync, failed.node)
    if is_restarted and flags == os.O_RDONLY:  # before the reply
        request, failed.server = failed.server.unique, failed.server.successor()
        failed.server.unique = request
        with pytest.raises(errors.DfsError, match="not applied"):
            failed.server.ask(sync, failed.node, again=request)
    failed.server.ask(sync, failed.node)
    assert failed.warning() == ""


@pytest.mark.parametrize("flags", [0, os.O_APPEND, os.O_TRUNC])
def test_a_later_writer_gets_no_error_and_only_a_rewrite_ends_the_warning(failed, flags):
    failed.supersede()
    failed.server.write(handle := failed.open(os.O_WRONLY | flags), b"new")
    failed.server.ask(k.Fsync(handle))
    failed.server = failed.server.successor()
    failed.server.ask(k.Fsync(handle))
    assert failed.warning() == ("" if flags == os.O_TRUNC else repr(failed.path))


@pytest.mark.parametrize("failed", [[(0,), True]], indirect=True)
@pytest.mark.parametrize("cause", ["supersede", "lose_lock", "lose_version"])
def test_a_reader_does_not_prevent_the_report(failed, cause):
    getattr(failed, cause)()
    assert failed.warning() == repr(failed.path)


@pytest.mark.parametrize("kind", ["symbolic link", "hard link", "earlier attempt"])
def test_the_copy_for_the_trash_replaces_no_other_file(failed, other, kind):
    status = other.stat(failed.path)
    name = f"{failed.path[1:]}.superseded-{status.inode}-{status.version}"
    node, handle = failed.server.create("kept")
    failed.server.write(handle, b"kept")
    failed.server.ask(k.Release(handle))
    if kind == "earlier attempt":
        other.copy("/kept", f"/{name}")
    else:
        failed.server.ask(k.Link(node=node, name=name) if kind == "hard link" else k.MakeSymlink(name, "kept"))
    failed.supersede()
    assert failed.warning()
    (saved,) = (entry.path for entry in other.list_trash() if entry.path.startswith(f"{failed.path}.superseded-"))
    other.undelete(saved)
    assert (other.read_file("/kept")[1], other.read_file(saved)[1]) == (b"kept", b"draft")
    assert saved != f"/{name}"


def test_the_warning_counts_the_files_that_it_does_not_name(failed):
    for number in range(7):
        failed.server.filesystem._files.abandoned.add(number, f"/{number}")
    assert failed.warning().endswith("'/4' and 2 more")


def test_a_successful_retry_is_not_reported(failed):
    failed.server.ask(k.Fsync(failed.open()))
    assert (failed.warning(), failed.other.read_file(failed.path)[1]) == ("", b"draft")


def test_the_changes_of_a_deleted_file_are_not_reported(failed):
    failed.server.ask(k.Unlink(failed.path[1:]))
    assert failed.warning() == ""


@pytest.mark.parametrize("failed", [[range(0, 60 * 70_000, 70_000)]], indirect=True)
def test_changes_that_exceed_one_call_reach_the_trash(failed, other, monkeypatch):
    monkeypatch.setattr("dfs.mount.commit.commit_plan.HOLES_MAX", 2)
    monkeypatch.setattr(m, "COMMIT_CHUNKS_MAX", 100)
    failed.lose_version()
    (saved,) = (entry.path for entry in other.list_trash() if entry.path.startswith(f"{failed.path}.lost-"))
    other.undelete(saved)
    assert other.read_file(saved)[1] == bytes(69_995).join([b"draft"] * 60)


@pytest.mark.parametrize("attempts", [1, 2])
@pytest.mark.parametrize("is_closed", [False, True])
@pytest.mark.parametrize("is_restarted", [False, True])
@pytest.mark.parametrize("error", [errors.QuotaExceeded, errors.DiskFull])
def test_a_retry_does_not_take_a_later_version_for_its_own(
    cluster, other, monkeypatch, attempts, is_closed, is_restarted, error
):
    def fail(*_):
        raise error("no room")

    monkeypatch.setattr("dfs.mount.commit.file_commit.COMMIT_AFTER_S", 3600)
    server = begin(cluster)
    other.put(b"old", path := f"/{next(_names)}")
    with monkeypatch.context() as patch:
        patch.setattr(server.committer, "apply", fail)
        for _ in range(attempts):
            handle = int.from_bytes(server.ask(k.Open(os.O_WRONLY | os.O_TRUNC), server.node(path[1:]))[:8], "little")
            server.write(handle, b"a long draft")
            with pytest.raises(error):
                server.ask(k.Flush(handle))
            if is_closed:
                server.ask(k.Release(handle))
    other.append(b" later", path)
    server = server.successor() if is_restarted else server
    server.ask(k.GetXattr(STORED, 128))
    server.end()
    assert other.read_file(path)[1] == (b"old later" if is_closed else b"a long draft later")


@pytest.mark.parametrize("start", ["created", "emptied", "empty", "reopened"])
@pytest.mark.parametrize("commits", [0, 1, 2])
@pytest.mark.parametrize("hole_size", [0, 100_000])
@pytest.mark.parametrize("is_restarted", [False, True])
def test_a_rewrite_yields_to_a_later_version_after_any_number_of_commits(
    cluster, other, monkeypatch, start, commits, hole_size, is_restarted
):
    def open_(flags):
        return int.from_bytes(server.ask(k.Open(flags), server.node(name))[:8], "little")

    monkeypatch.setattr("dfs.mount.commit.file_commit.COMMIT_AFTER_S", 3600)
    server, name = begin(cluster), next(_names)
    if start == "created":
        _, handle = server.create(name)
    else:
        other.put(b"" if start == "empty" else b"old", f"/{name}")
        handle = open_(os.O_WRONLY | os.O_TRUNC)
    if start == "reopened":  # the next writer only changes a part
        open_(os.O_RDONLY)
        server.write(handle, b"first", 0)
        server.ask(k.Flush(handle))
        server.ask(k.Release(handle))
        handle = open_(os.O_WRONLY)
    for number in range(commits):
        server.write(handle, b"draft", 5 * number)
        server.ask(setattr_(k.SET_SIZE, size=5 * number + 5 + hole_size), server.node(name))
        server.ask(k.Fsync(handle))
    server.write(handle, b"tail", 5 * commits + hole_size)
    with monkeypatch.context() as patch:
        patch.setattr(server.committer, "apply", refuse)
        server.ask(k.Release(handle))
    other.put(b"the later version", f"/{name}", overwrite=True)
    server = server.successor() if is_restarted else server
    server.ask(k.GetXattr(STORED, 128))
    warning, content = server.ask(k.GetXattr(ABANDONED, 128)), other.read_file(f"/{name}")[1]
    server.end()
    assert (content == b"the later version") == bool(warning) == (start != "reopened")


@pytest.mark.parametrize("is_punched", [False, True])
def test_a_final_hole_does_not_extend_a_later_version(failed, other, is_punched):
    fail_the_rest(failed, lambda handle: is_punched and failed.server.ask(k.Allocate(handle, 1, 1, 3)), is_hole=True)
    other.put(b"the later one", failed.path, overwrite=True)
    assert (failed.warning(), other.read_file(failed.path)[1]) == (repr(failed.path), b"the later one")


@pytest.mark.parametrize(
    ("change", "expected"),
    [
        (lambda handle: k.Write(handle, 0, memoryview(b"L"), 0, 0), b"Later"),
        (lambda handle: resize(handle, 7), b"later\0\0"),
        (lambda handle: resize(handle, 2), b"la"),
        (lambda handle: resize(handle, 0), b""),
        (lambda handle: k.Allocate(handle, 0, 7, 0), b"later\0\0"),
        (lambda _: setattr_(k.SET_SIZE, size=2), b"la"),
        (lambda _: setattr_(k.SET_SIZE, size=0), b""),
    ],
)
@pytest.mark.parametrize("is_partly_committed", [False, True])
def test_a_new_change_is_kept_apart_from_superseded_ones(failed, other, change, expected, is_partly_committed):
    if is_partly_committed:
        fail_the_rest(failed)
    other.put(b"later", failed.path, overwrite=True)
    failed.server.ask(change(handle := open_without_room(failed)), failed.node)
    failed.server.ask(k.Flush(handle))
    assert other.read_file(failed.path)[1] == expected


def test_an_extension_by_a_new_writer_is_not_superseded(failed, other):
    fail_the_rest(failed)
    failed.server.ask(resize(handle := open_without_room(failed), 11), failed.node)
    other.write_at(failed.path, 0, b"F")
    failed.server.ask(k.Flush(handle))
    assert other.read_file(failed.path)[1] == b"Firstrest\0\0"


@pytest.mark.parametrize(("later", "size"), [(b"", 3), (b"a much longer version", 0), (b"x", 0)])
@pytest.mark.parametrize("is_partly_committed", [False, True])
def test_a_truncation_needs_no_room_for_what_it_removes(failed, other, monkeypatch, later, size, is_partly_committed):
    if is_partly_committed:
        fail_the_rest(failed)
    replication = other.put(later, failed.path, overwrite=True).replication
    if not size:  # not even on the local disk
        monkeypatch.setenv("XDG_STATE_HOME", os.devnull)
    other.quotas.set("/", stored_size=size * replication + 1)
    try:
        failed.server.ask(setattr_(k.SET_SIZE, size=size), failed.node)
    finally:
        other.quotas.clear("/")
    assert other.stat(failed.path).size == size


@pytest.mark.parametrize("later", [b"", b"new", b"a longer version"])
@pytest.mark.parametrize("size", [2, 9, 11])
@pytest.mark.parametrize("is_released", [False, True])
def test_a_truncation_after_a_lost_reply_applies_to_the_later_version(failed, other, later, size, is_released):
    handle = close_without_reply(failed, is_released=is_released)
    other.put(later, failed.path, overwrite=True)
    failed.server.ask(resize(handle, size), failed.node)
    failed.server.ask(k.Flush(handle))
    assert other.read_file(failed.path)[1] == later[:size].ljust(size, b"\0")


def test_a_truncation_after_a_lost_reply_needs_no_room_for_later_writes(failed, other, monkeypatch):
    def apply_if_small(path, changes, chunk_size):
        return refuse() if changes.ranges.size > 9 else apply(path, changes, chunk_size)

    handle, apply = close_without_reply(failed, is_released=False), failed.server.committer.apply
    monkeypatch.setattr(failed.server.committer, "apply", apply_if_small)
    failed.server.write(handle, b"too much", 9)
    other.put(b"", failed.path, overwrite=True)
    failed.server.ask(resize(handle, 2), failed.node)
    failed.server.ask(k.Flush(handle))
    assert other.read_file(failed.path)[1] == bytes(2)


def test_an_extension_does_not_revive_an_unanswered_commit(failed, other):
    failed.server.ask(resize(close_without_reply(failed, is_applied=False), 11), failed.node)
    other.put(b"a longer version", failed.path, overwrite=True)
    assert (failed.warning(), other.read_file(failed.path)[1]) == (repr(failed.path), b"a longer version")


def test_a_commit_whose_reply_was_lost_is_not_superseded(failed, other):
    close_without_reply(failed)
    other.write_at(failed.path, 5, b"R")
    assert (failed.warning(), other.read_file(failed.path)[1]) == ("", b"firstRest")


def test_the_retry_for_a_file_that_was_already_shared_is_merged(failed, other):
    def share(handle):
        failed.server.write(handle, b"I", 1)
        other.write_at(failed.path, 0, b"F")
        failed.server.ask(k.Fsync(handle))

    fail_the_rest(failed, share)
    other.write_at(failed.path, 2, b"R")
    assert (failed.warning(), other.read_file(failed.path)[1]) == ("", b"FIRstrest")


def test_with_write_back_the_fsync_of_a_directory_above_fails_once(failed):
    failed.supersede()
    failed.server.is_async = True
    server = failed.server = failed.server.successor()
    failed.other.make_directory("/unrelated")
    server.ask(k.FsyncDirectory(0), server.node("unrelated"))
    with pytest.raises(errors.DfsError, match="not applied"):
        server.ask(k.FsyncDirectory(0))
    server.ask(k.FsyncDirectory(0))


@pytest.mark.parametrize("other_writes", ["never", "before", "after"])
@pytest.mark.parametrize("size", [None, 50, 250_000])
@pytest.mark.parametrize("is_restarted", [False, True])
def test_a_retry_continues_from_its_partial_commit(failed, other, monkeypatch, other_writes, size, is_restarted):
    def write_other(when):
        if when == other_writes:
            other.write_at(failed.path, 20, b"other")
            expected[20:25] = b"other"

    monkeypatch.setattr("dfs.mount.commit.commit_plan.HOLES_MAX", 1)
    failed.warning()
    handle, expected = failed.open(os.O_WRONLY | os.O_TRUNC), bytearray(99_999).join([b"x"] * 4)
    for number in range(4):
        failed.server.write(handle, b"x", number * 100_000)
    write_other("before")
    with monkeypatch.context() as patch:
        patch.setattr(failed.server.committer._calls, "write_ranges", refuse)
        with pytest.raises(errors.QuotaExceeded):
            failed.server.ask(k.Fsync(handle))
    write_other("after")
    failed.server = failed.server.successor() if is_restarted else failed.server
    if size:
        failed.server.ask(setattr_(k.SET_SIZE | k.SET_HANDLE, handle=handle, size=size), failed.node)
    failed.server.ask(k.Flush(handle))
    assert other.read_file(failed.path)[1] == expected[:size]


def test_a_partial_commit_can_be_truncated_after_a_crash_at_any_step(cluster, other, monkeypatch):
    monkeypatch.setattr("dfs.mount.commit.commit_plan.HOLES_MAX", 1)
    for step in count(1):
        server, has_died = begin(cluster), False
        other.put(b"old", path := f"/{next(_names)}")
        handle = int.from_bytes(server.ask(k.Open(os.O_RDWR | os.O_TRUNC), node := server.node(path[1:]))[:8], "little")
        for number in range(4):
            server.write(handle, b"x", number * 100_000)
        monkeypatch.setattr(server.committer._calls, "write_ranges", refuse)
        with suppress(errors.QuotaExceeded):
            has_died = server.dies(monkeypatch, step, k.Fsync(handle))
        server = server.successor()
        server.ask(setattr_(k.SET_SIZE | k.SET_HANDLE, handle=handle, size=2), node)
        server.ask(k.Flush(handle))
        server.end()
        assert other.read_file(path)[1] == b"x\0", step
        if not has_died:
            break


def test_a_failed_close_yields_although_the_daemon_restarts_before_its_release(failed, monkeypatch):
    failed.open()
    failed.server.write(handle := failed.open(os.O_WRONLY), b"DRAFT")
    monkeypatch.setattr(failed.server.committer, "apply", refuse)
    with pytest.raises(errors.QuotaExceeded):
        failed.server.ask(k.Flush(handle))
    failed.server = failed.server.successor()
    failed.server.ask(k.Release(handle))
    failed.supersede()
    assert (failed.warning(), failed.other.read_file(failed.path)[1]) == (repr(failed.path), b"later")


def test_failed_data_never_shows_the_second_of_its_queued_mtime(failed):
    (content,) = failed.server.filesystem._contents.values()
    second = content.dirty_status().mtime_us // 1_000_000
    ordered_attributes.set_attributes(content, NewAttributes(mtime_us=second * 1_000_000))
    failed.monkeypatch.setattr(failed.server.committer, "apply", refuse)
    with pytest.raises(errors.QuotaExceeded):
        content.commit()
    assert content.dirty_status().mtime_us // 1_000_000 != second
