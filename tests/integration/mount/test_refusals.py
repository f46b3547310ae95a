"""A full quota, cluster or buffer refuses its writer early, spares the others, and leaves the old content of a file."""

import errno
import os
import threading
from contextlib import suppress
from itertools import count

import pytest

from dfs import errors
from dfs.client import VersioningState
from dfs.mount.commit import refusals
from dfs.mount.device import STORED
from dfs.mount.fuse import protocol as k
from dfs.testing.cluster import wait_until
from tests.support.mount.counting import CountedMachine
from tests.support.mount.failed_close import resize
from tests.support.mount.machine import CHUNK

pytestmark = pytest.mark.long

UNCHECKED = 20_000
ROOM = 10_000
MEMORY = 400_000
OLD = b"o" * 100

_names = (f"home{number}" for number in count())


@pytest.fixture(params=[False], ids=["sync"])
def mount(cluster, monkeypatch, request):
    monkeypatch.setattr(refusals, "UNCHECKED_SIZE", UNCHECKED)
    monkeypatch.setattr(refusals, "UNCHECKED_SIZE_MIN", 100)
    monkeypatch.setattr(refusals, "WAITING_FILES_MAX", 3)
    monkeypatch.setattr(refusals, "REFUSING_S", 3600)
    monkeypatch.setattr(refusals, "CHECK_TIMEOUT_S", 30)
    monkeypatch.setattr("dfs.mount.buffers.memory.OVERDRAFT_SIZE", MEMORY // 4)
    machine = CountedMachine(cluster, monkeypatch, memory_size=MEMORY, is_async=request.param)
    yield machine
    machine.end()


both_modes = pytest.mark.parametrize("mount", [False, True], ids=["sync", "async"], indirect=True)


class Home:
    """A directory with `old_count` stored files, and a quota that has room for `room` more bytes of content."""

    def __init__(self, mount, other, room=ROOM, old_count=1):
        self.mount, self.other, self.path = mount, other, f"/{next(_names)}"
        for number in range(old_count):
            self.replication = other.put(OLD, f"{self.path}/old{number}", parents=True).replication
        if room is not None:
            self.limit(old_count * len(OLD) + room)
        self.node = mount.look(self.path[1:])

    def limit(self, size):
        self.other.quotas.set(self.path, stored_size=size * self.replication)

    def create(self, name, flags=os.O_WRONLY):
        return int.from_bytes(self.mount.ask(k.Create(name, flags, 0o100644, 0), self.node)[-16:-8], "little")

    def open(self, name, flags=os.O_WRONLY):
        return self.mount.open(k.node_of(self.mount.ask(k.Lookup(name), self.node)), flags)

    def fill(self, handle, size):
        try:
            for offset in range(0, size, 5000):
                self.mount.write(handle, b"n" * min(5000, size - offset), offset)
        finally:
            self.mount.close(handle)

    def copy(self, name, size, flags=os.O_WRONLY):
        self.fill(self.create(name, flags), size)

    def save(self, name, size):
        self.fill(self.open(name, os.O_WRONLY | os.O_TRUNC), size)

    def overfill(self, size=ROOM + 1, flags=os.O_WRONLY):
        """Copy three files, which are refused at `close`, at `write` and at `open`."""
        for number in range(3):
            with pytest.raises(errors.QuotaExceeded):
                self.copy(f"refused{number}", size, flags)

    def stored(self, name):
        self.mount.client.flush()
        return self.other.read_file(f"{self.path}/{name}")[1]


def held_size(mount):
    return mount.filesystem._files._services.memory._size


@both_modes
@pytest.mark.parametrize("flags", [os.O_WRONLY, os.O_WRONLY | os.O_APPEND], ids=["write", "append"])
def test_a_copy_into_a_full_quota_is_refused_with_one_read_per_file(mount, other, flags):
    home = Home(mount, other)
    home.overfill(flags=flags)
    mount.calls.clear()
    for number in range(20):
        with pytest.raises(errors.QuotaExceeded):
            home.copy(f"photo{number}", ROOM + 1)
    assert mount.calls == {"ListQuotas": 20}
    assert held_size(mount) < UNCHECKED
    home.limit(10 * ROOM)
    mount.ask(k.GetXattr(STORED, 128))
    assert home.stored("refused0") == b"n" * (ROOM + 1)


@pytest.mark.parametrize("mount", [True], ids=["async"], indirect=True)
def test_a_check_sends_deferred_changes_only_if_they_count_towards_the_quota(mount, other):
    full, healthy = Home(mount, other, room=10), Home(mount, other, room=100 * ROOM)
    full.overfill()
    for number in range(20):
        healthy.copy(f"source{number}", 10)
    queued_count = len(queue := mount.client.write_back.sender.queue)
    with pytest.raises(errors.QuotaExceeded):
        full.create("photo")
    assert len(queue) == queued_count > 0
    mount.ask(k.StatFs(), healthy.node)
    assert not queue


def test_a_full_quota_of_entries_refuses_files_without_a_mutation(mount, other):
    home = Home(mount, other, room=None)
    other.quotas.set(home.path, names=1)
    home.overfill()
    assert (mount.calls["CreateFile"], mount.calls["ListQuotas"]) == (1, 2)
    mount.ask(k.Unlink("old0"), home.node)
    home.copy("new", 1)


@both_modes
@pytest.mark.parametrize("remedy", ["raise", "clear", "delete", "delete elsewhere", "open", "ftruncate", "wait"])
def test_the_refusals_end_as_soon_as_there_is_room(mount, other, monkeypatch, remedy):
    home = Home(mount, other, room=10)
    home.overfill()
    match remedy:
        case "raise":
            home.limit(ROOM)
        case "clear":
            other.quotas.clear(home.path)
        case "delete":
            mount.ask(k.Unlink("old0"), home.node)
        case "delete elsewhere":
            other.delete(f"{home.path}/old0")
        case "open":
            home.save("old0", 0)
        case "ftruncate":
            mount.ask(resize(handle := home.open("old0"), 0), mount.filesystem._files.by_handle(handle).node.id)
            mount.close(handle)
        case "wait":
            monkeypatch.setattr(refusals, "REFUSING_S", 0)
    home.copy("new", size := 10 if remedy == "wait" else 110)
    assert home.stored("new") == b"n" * size


@pytest.mark.parametrize("room", [5 * UNCHECKED, 2 * CHUNK + 5000])
def test_a_large_file_fills_the_quota_and_nothing_waits(mount, other, room):
    home = Home(mount, other, room)
    with pytest.raises(errors.QuotaExceeded):
        home.copy("large", 4 * CHUNK)
    assert 0 <= room - len(home.stored("large")) < 5000
    assert not held_size(mount)


def test_a_write_succeeds_if_its_check_fails(mount, other, monkeypatch):
    def fail(*_arguments, **_options):
        raise errors.NoQuorum("not now")

    handle = Home(mount, other, 5 * UNCHECKED).create("f")
    with monkeypatch.context() as patch:
        patch.setattr(mount.client.tap, "ask", fail)
        mount.write(handle, bytes(2 * UNCHECKED))
    mount.close(handle)


@both_modes
def test_many_full_quotas_leave_room_for_another_user(mount, other):
    for _ in range(MEMORY // UNCHECKED + 6):  # without further limits, they would exhaust the memory
        with pytest.raises(errors.QuotaExceeded):
            Home(mount, other, room=1).copy("photo", UNCHECKED)
    assert held_size(mount) < 0.6 * MEMORY
    home = Home(mount, other, room=None)
    mount.calls.clear()
    home.save("old0", 5 * UNCHECKED)
    assert home.stored("old0") == b"n" * 5 * UNCHECKED
    assert mount.calls["CommitFile"] + mount.calls["WriteRange"] == 1


@both_modes
@pytest.mark.parametrize("room", [10, ROOM])
@pytest.mark.parametrize("is_known", [True, False])
def test_a_save_that_exceeds_a_quota_fails_at_a_write_and_changes_nothing(mount, other, room, is_known):
    home = Home(mount, other, room)
    if is_known:
        with pytest.raises(errors.QuotaExceeded):
            home.copy("waiting", ROOM + 1)
    for _ in range(2):
        handle = home.open("old0", os.O_WRONLY | os.O_TRUNC)
        accepted = 0
        for offset in range(0, 5 * UNCHECKED, 5000):  # like a program that ignores errors
            with suppress(errors.QuotaExceeded):
                mount.write(handle, b"n" * 5000, offset)
                accepted += 5000
        with pytest.raises(errors.QuotaExceeded):
            mount.close(handle)
        assert accepted == (room // 5000 * 5000 if is_known else UNCHECKED)
        is_known = True
    other.quotas.clear(home.path)
    mount.ask(k.GetXattr(STORED, 128))
    assert home.stored("old0") == OLD
    home.save("old0", ROOM)
    assert home.stored("old0") == b"n" * ROOM


def test_a_cancelled_rewrite_leaves_readers_and_appenders_working(mount, other):
    home = Home(mount, other)
    reader, appender = home.open("old0", os.O_RDONLY), home.open("old0", os.O_WRONLY | os.O_APPEND)
    with pytest.raises(errors.QuotaExceeded):
        home.save("old0", 5 * UNCHECKED)
    assert bytes(mount.ask(k.Read(reader, 0, 1000))) == OLD
    mount.write(appender, b"line", len(OLD))
    with pytest.raises(errors.QuotaExceeded):  # each writer learns of the cancellation once
        mount.close(appender)
    assert home.stored("old0") == OLD + b"line"


def test_a_save_that_fails_only_at_close_keeps_both_contents(mount, other):
    home = Home(mount, other, room=10)
    with pytest.raises(errors.QuotaExceeded):
        home.save("old0", ROOM)
    assert home.stored("old0") == OLD
    other.quotas.clear(home.path)
    mount.ask(k.GetXattr(STORED, 128))
    assert home.stored("old0") == b"n" * ROOM


def test_a_slow_save_into_a_full_quota_keeps_the_old_content(mount, other, monkeypatch):
    home = Home(mount, other, room=10)
    home.overfill()
    handle = home.open("old0", os.O_WRONLY | os.O_TRUNC)
    monkeypatch.setattr("dfs.mount.commit.file_commit.COMMIT_AFTER_S", 0.0)
    mount.filesystem.commit_due()
    wait_until(lambda: not mount.filesystem._files.background_commits._queued, 30, "the background commits have ended")
    with pytest.raises(errors.QuotaExceeded):
        home.fill(handle, ROOM)
    assert home.stored("old0") == OLD


def test_a_refused_copy_within_the_mount_does_not_empty_its_target(mount, other):
    home = Home(mount, other, room=10)
    source = mount.open(mount.put(next(_names), bytes(ROOM)), os.O_RDONLY)
    target = home.open("old0", os.O_WRONLY | os.O_TRUNC)
    with pytest.raises(OSError, match=os.strerror(errno.EOPNOTSUPP)):
        mount.ask(k.CopyRange(source, 0, 0, target, 0, ROOM, 0))
    with pytest.raises(errors.QuotaExceeded):
        home.fill(target, ROOM)
    assert home.stored("old0") == OLD


@pytest.mark.parametrize("remedy", ["raise", "delete a waiting file"])
def test_few_saves_wait_for_one_quota_and_further_ones_fail_before_they_truncate(mount, other, remedy):
    home = Home(mount, other, room=10, old_count=5)
    other.versioning.set(home.path, VersioningState.ENABLED)  # the old version takes the room that the truncation frees
    for number in range(3):
        with pytest.raises(errors.QuotaExceeded):
            home.save(f"old{number}", len(OLD))
    with pytest.raises(errors.QuotaExceeded):
        home.open("old3", os.O_WRONLY | os.O_TRUNC)
    node = k.node_of(mount.ask(k.Lookup("old3"), home.node))
    with pytest.raises(errors.QuotaExceeded):
        mount.ask(resize(handle := home.open("old3"), 0), node)
    mount.close(handle)
    assert home.stored("old3") == OLD
    mount.ask(resize(handle := home.open("old3", os.O_WRONLY | os.O_NONBLOCK), 0), node)  # as `truncate -s 0` does
    mount.close(handle)
    assert home.stored("old3") == b""
    if remedy == "raise":
        home.limit(10 * ROOM)
    else:
        mount.ask(k.Unlink("old0"), home.node)
    home.save("old4", 0)
    assert home.stored("old4") == b""


def test_an_overwrite_is_refused_for_waiting_files_only_while_memory_is_scarce(mount, other, monkeypatch):
    monkeypatch.setattr(refusals, "WAITING_FILES_MAX", 1)
    home = Home(mount, other, room=10)
    home.overfill()
    home.fill(home.open("old0"), 10)
    assert home.stored("old0") == b"n" * 10 + OLD[10:]
    monkeypatch.setattr("dfs.mount.buffers.memory.Memory.is_scarce", True)
    with pytest.raises(errors.QuotaExceeded):
        home.fill(home.open("old0"), 20)


def refuse_commits(mount, patch, error):
    def refuse(*_arguments):
        raise error

    patch.setattr(mount.committer, "apply", refuse)


def test_a_save_fails_before_it_truncates_if_a_full_cluster_has_filled_the_memory(mount, other, monkeypatch):
    home = Home(mount, other, room=None)
    with monkeypatch.context() as patch:
        refuse_commits(mount, patch, errors.DiskFull("the cluster is full"))
        for number in range(MEMORY // ROOM * 2):
            with pytest.raises(errors.DiskFull):
                home.copy(f"photo{number}", ROOM)
    with pytest.raises(errors.DiskFull):
        home.save("old0", 10)
    assert home.stored("old0") == OLD


@pytest.mark.parametrize(
    "error", [errors.AccessDenied("the key was revoked"), errors.LimitExceeded("too many extents")]
)
def test_a_program_that_ignores_errors_holds_about_one_chunk(mount, other, monkeypatch, error):
    handle = Home(mount, other, room=None).create("stuck")
    with monkeypatch.context() as patch:
        refuse_commits(mount, patch, error)
        mount.write(handle, b"first")
        with pytest.raises(type(error)):
            mount.ask(k.Fsync(handle))
        mount.filesystem._files._services.memory._size_max = 100 * CHUNK
        for offset in range(0, 10 * CHUNK, ROOM):
            with suppress(errors.DfsError):
                mount.write(handle, bytes(ROOM), offset)
        assert held_size(mount) < CHUNK + 2 * ROOM


def test_a_file_whose_commit_hangs_does_not_delay_other_background_commits(mount, other, monkeypatch):
    home, resume, apply = Home(mount, other, room=None), threading.Event(), mount.committer.apply
    stuck, healthy, hanging = home.create("stuck"), home.create("healthy"), threading.Event()

    def hang_once(*arguments):
        if not hanging.is_set():
            hanging.set()
            resume.wait(60)
        return apply(*arguments)

    monkeypatch.setattr(mount.committer, "apply", hang_once)
    monkeypatch.setattr("dfs.mount.commit.file_commit.COMMIT_AFTER_S", 0.0)
    try:
        for offset in range(10):
            mount.write(stuck, b"x", offset)
            mount.filesystem.commit_due()
            assert hanging.wait(30)
            other.stat(home.path)  # lets a free thread take the task
        mount.write(healthy, b"data")
        wait_until(lambda: mount.filesystem.commit_due() or home.stored("healthy"), 30, "the other file is stored")
    finally:
        resume.set()
