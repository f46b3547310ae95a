"""Data that the trash cannot take is kept on the local disk."""

import os
import shutil
from contextlib import suppress
from unittest.mock import Mock

import pytest

from dfs import errors, paths
from dfs.client.write.upload import NO_CALL
from dfs.mount import device, earlier_mounts
from dfs.mount.buffers.dirty_ranges import DirtyRanges
from dfs.mount.fuse import protocol as k
from dfs.net import messages as m
from dfs.net.parts import NewAttributes
from dfs.testing.cluster import wait_until
from tests.support.mount.machine import refuse

pytestmark = pytest.mark.long


def copies(home):
    return list(home.glob(".local/state/dfs/unsent/copies/*"))


def disable_trash(cluster, monkeypatch):
    for master in cluster.masters:
        monkeypatch.setattr(master.state.parts, "trash_keep_ms", 0)


def ranges_of(data):
    (ranges := DirtyRanges(0)).write(0, data)
    return ranges


def stored_copies(failed):
    """Return the contents of the file's copies in the cluster, including the trash."""
    other, prefix = failed.other, f"{failed.path}."
    found = [other.read_file(path)[1] for entry in other.list("/") if (path := f"/{entry.path}").startswith(prefix)]
    for entry in [entry for entry in other.list_trash() if entry.path.startswith(prefix)]:
        found.append(other.read_file(other.undelete(entry.path).path)[1])
        other.delete(entry.path, skip_trash=True)
    return found


@pytest.mark.parametrize("failed", [[(0,)], [(0, 100_000)]], indirect=True)
@pytest.mark.parametrize("cause", ["supersede", "lose_version"])
@pytest.mark.parametrize("obstacle", ["names", "stored_size", "no trash"])
def test_the_data_is_copied_and_hides_no_later_version(
    cluster, failed, other, monkeypatch, isolated_home, cause, obstacle
):
    draft = failed.server.read(failed.open())
    failed.supersede()
    if obstacle == "no trash":
        disable_trash(cluster, monkeypatch)
    else:
        other.quotas.set("/", **{obstacle: 1})
    try:
        if cause == "lose_version":
            failed.lose_version()
        assert failed.warning() == repr(failed.path)
    finally:
        other.quotas.clear("/")
    assert failed.server.read(failed.open()) == b"later"
    (copy,) = copies(isolated_home)
    assert (copy.read_bytes(), copy.stat().st_mode & 0o777) == (draft, 0o600)
    assert failed.path[1:] in copy.name
    assert [str(copy.parent) in warning for warning in earlier_mounts.retry()] == [True]
    copy.unlink()
    assert not list(earlier_mounts.retry())


@pytest.mark.guarantee("A mount keeps its write contract")
@pytest.mark.parametrize("kind", [errors.NotEnoughServers, errors.ChainBroken, errors.DiskFull, errors.QuotaExceeded])
def test_data_that_the_cluster_cannot_take_hides_no_later_version(failed, monkeypatch, isolated_home, kind):
    server, data = failed.server, os.urandom(100_000)
    server.ask(k.Fsync(failed.open()))
    monkeypatch.setattr(server.committer._calls, "replace_content", Mock(side_effect=kind("no room")))
    server.write(handle := failed.open(os.O_WRONLY | os.O_TRUNC), data, 0)
    with pytest.raises(kind):
        server.ask(k.Flush(handle))
    server.ask(k.Release(handle))
    failed.other.write_at(failed.path, 0, b"later")
    assert server.read(failed.open()) == b"later"
    assert [copy.read_bytes() for copy in copies(isolated_home)] == [data]


@pytest.mark.parametrize("obstacle", ["full", "not a directory", "on a mount", "write error"])
def test_superseded_data_waits_if_the_local_disk_refuses_it_too(failed, monkeypatch, isolated_home, obstacle):
    failed.supersede_without_room()
    with monkeypatch.context() as patch:
        if obstacle == "full":
            usage = shutil.disk_usage(isolated_home)._replace(free=100)
            patch.setattr(shutil, "disk_usage", lambda _: usage)
        elif obstacle == "on a mount":
            patch.setattr(device, "mounts", lambda: [device.Mount(isolated_home, "", "", "", 0)])
        elif obstacle == "write error":
            patch.setattr("dfs.mount.handover.local_copies._write", refuse)
        else:
            patch.setenv("XDG_STATE_HOME", os.devnull)
        with pytest.raises(errors.QuotaExceeded):
            failed.warning()
    assert not copies(isolated_home)
    assert failed.warning()
    assert [copy.read_bytes() for copy in copies(isolated_home)] == [b"draft"]


@pytest.fixture
def no_room(failed, other, monkeypatch):
    """Neither the trash nor the local disk takes a copy."""
    monkeypatch.setenv("XDG_STATE_HOME", os.devnull)
    other.quotas.set("/", names=1)
    yield
    other.quotas.clear("/")


@pytest.mark.usefixtures("no_room")
@pytest.mark.parametrize("failed", [[(0,)], [(0, 100_000)]], indirect=True)
@pytest.mark.parametrize("cause", ["supersede", "lose_version"])
@pytest.mark.parametrize("remedy", ["quota", "disk"])
@pytest.mark.parametrize("restarts", [False, True])
def test_a_copy_waits_for_room_apart_from_its_file(failed, other, monkeypatch, isolated_home, cause, remedy, restarts):
    draft = failed.server.read(failed.open())
    failed.supersede()
    if cause == "lose_version":
        failed.lose_version()
    with pytest.raises(errors.QuotaExceeded):
        failed.warning()
    if restarts:
        failed.server = failed.server.successor()
    server, memory = failed.server, failed.server.filesystem._files._services.memory
    handle = failed.open(os.O_RDWR)
    assert server.read(handle) == b"later"
    server.write(handle, b"L")
    server.ask(k.Flush(handle))
    (path,) = server.filesystem.unsent_paths()
    assert path.startswith(f"{failed.path}.")
    assert server.ask(k.GetXattr(device.UNSTORED, 128)).decode() == repr(path)
    assert memory._size

    other.quotas.clear("/") if remedy == "quota" else monkeypatch.delenv("XDG_STATE_HOME")
    assert failed.warning() == repr(failed.path)
    assert [copy.read_bytes() for copy in copies(isolated_home)] + stored_copies(failed) == [draft]
    assert other.read_file(failed.path)[1] == b"Later"
    assert not memory._size
    failed.server = server.successor()
    assert not failed.server.filesystem.unsent_paths()


@pytest.mark.usefixtures("no_room")
@pytest.mark.parametrize("trigger", ["commit_due", "close"])
def test_a_waiting_copy_is_stored_without_a_request(failed, other, monkeypatch, trigger):
    failed.lose_version()
    other.quotas.clear("/")
    monkeypatch.setattr("dfs.mount.commit.copies.RETRY_S", 0)
    getattr(failed.server.filesystem, trigger)()
    wait_until(lambda: not failed.server.filesystem.unsent_paths(), 30, "the copy is stored")
    assert stored_copies(failed) == [b"draft"]


def test_a_waiting_copy_outlives_its_directory(failed, other, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", os.devnull)
    failed.supersede()
    other.make_directory("/full")
    other.rename(failed.path, f"/full{failed.path}")
    other.quotas.set("/full", names=1)
    with pytest.raises(errors.QuotaExceeded):
        failed.warning()
    other.delete("/full", recursive=True)
    failed.warning()
    assert stored_copies(failed) == [b"draft"]


@pytest.mark.parametrize("cause", ["supersede", "lose_version"])
def test_without_a_trash_and_a_local_disk_the_copy_stays_in_its_directory(cluster, failed, monkeypatch, cause):
    disable_trash(cluster, monkeypatch)
    monkeypatch.setenv("XDG_STATE_HOME", os.devnull)
    getattr(failed, cause)()
    assert failed.warning()
    assert stored_copies(failed) == [b"draft"]


@pytest.mark.parametrize("fault", ["lost reply", "replaced", "deleted"])
@pytest.mark.parametrize("has_trash", [False, True])
def test_a_copy_counts_only_if_it_is_known_to_exist(
    cluster, failed, other, monkeypatch, isolated_home, fault, has_trash
):
    def change(build, reply):
        if isinstance(message := build(NO_CALL), m.Delete):
            monkeypatch.setattr(core, "change", real)
            if fault == "lost reply":
                real(build, reply)
                raise errors.DeadlineExceeded("no reply", may_have_happened="yes")
            other.write_at(message.path, 0, b"other")
            if fault == "deleted":
                other.delete(message.path)
        return real(build, reply)

    real = (core := failed.server.client.core).change
    monkeypatch.setattr(core, "change", change)
    if not has_trash:
        disable_trash(cluster, monkeypatch)
    failed.supersede()
    with suppress(errors.DeadlineExceeded, errors.Conflict):
        failed.warning()
    assert failed.warning()
    assert b"draft" in [copy.read_bytes() for copy in copies(isolated_home)] + stored_copies(failed)


def test_a_copy_does_not_replace_that_of_another_mount(failed, other):
    base = other.stat(failed.path)
    taken = paths.saved_path(failed.path, "superseded", base.inode, base.version)
    other.put(b"other", taken, attributes=NewAttributes(uid=base.uid))
    failed.supersede()
    assert failed.warning()
    assert sorted(stored_copies(failed)) == [b"draft", b"other"]


@pytest.mark.usefixtures("no_room")
def test_a_waiting_copy_counts_towards_the_memory_limit_and_is_not_uploaded(failed, monkeypatch):
    server = failed.server
    monkeypatch.setattr(server.committer._calls, "_store", upload := Mock(wraps=server.committer._calls._store))
    failed.lose_version()
    assert not upload.called
    monkeypatch.setattr("dfs.mount.buffers.memory.OVERDRAFT_SIZE", 0)
    server.filesystem._files._services.memory._size_max = len(b"draft")
    with pytest.raises(errors.DiskFull):
        server.write(failed.open(os.O_WRONLY), b"more")


def test_waiting_copies_are_independent(failed, other, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", os.devnull)
    for directory in "/a", "/b", "/c":
        base = other.put(b"later", f"{directory}/f", parents=True)
        other.quotas.set(directory, names=1)
        failed.server.filesystem._files.copies.save([directory], base.path, "lost", base, ranges_of(b"draft"))
    failed.server = failed.server.successor()
    other.quotas.clear("/b")
    with pytest.raises(errors.QuotaExceeded):
        failed.warning()
    assert [paths.parent(path) for path in failed.server.filesystem.unsent_paths()] == ["/a", "/c"]


@pytest.mark.parametrize("obstacle", ["unlinked", "trashed"])
def test_a_copy_skips_a_deleted_directory_that_still_has_an_inode(failed, other, obstacle):
    base = other.stat(failed.path)
    other.make_directory("/gone")
    directory = paths.at_inode(other.stat("/gone").inode)
    other.remove_directory("/gone") if obstacle == "unlinked" else other.delete("/gone", recursive=True)
    failed.server.filesystem._files.copies.save([directory], failed.path, "lost", base, ranges_of(b"draft"))
    assert stored_copies(failed) == [b"draft"]


def test_a_failed_attempt_removes_its_partial_copy(failed, monkeypatch):
    monkeypatch.setattr(failed.server.committer._calls, "write_ranges", refuse)
    failed.lose_version()
    assert not stored_copies(failed)


@pytest.mark.parametrize("flags", [0, os.O_TRUNC], ids=["empty", "rewritten"])
def test_a_write_is_superseded_although_its_upload_is_refused(failed, other, monkeypatch, isolated_home, flags):
    """The masters allocate no chunks for an access key with too many uncommitted ones."""
    server = failed.server
    if flags:
        assert not failed.warning()
    monkeypatch.setattr(server.committer._calls, "_store", refuse)
    server.write(handle := failed.open(os.O_WRONLY | flags), b"second")
    with pytest.raises(errors.QuotaExceeded):
        server.ask(k.Flush(handle))
    server.ask(k.Release(handle))
    other.put(b"later", failed.path, overwrite=True)
    assert failed.warning()
    assert server.read(failed.open()) == b"later"
    assert [copy.read_bytes() for copy in copies(isolated_home)] == [b"second"]
