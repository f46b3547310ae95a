"""A mount of an ancestor follows the grants of its key, and the removal of one does not disturb the others."""

import errno
import os
from contextlib import nullcontext
from types import SimpleNamespace

import pytest

from dfs.client import ClusterAccess
from dfs.master.state.commands import RevokeDirectories
from dfs.mount.fuse import protocol as k
from dfs.mount.remote.delegation_policy import UNLOCKS_MIN
from dfs.net import messages as m
from dfs.net.parts import LOCK_END, FileLock
from dfs.testing.cluster import WAIT_S, wait_until
from tests.support.in_process.cluster import MemoryCluster
from tests.support.mount.daemon import Server
from tests.support.mount.requests import errno_of, resolve

pytestmark = pytest.mark.long

ALL = "read,list,write"
APPEND = os.O_WRONLY | os.O_APPEND
LARGE = b"x" * 20_000  # too large to be sent inline


@pytest.fixture
def admin(cluster: MemoryCluster):
    with cluster.client() as client:
        yield client


@pytest.fixture
def key(cluster, admin, request, monkeypatch):
    """A key with the grants /NAME/home and /NAME/project. Deferred changes wait until a request needs them sent."""
    monkeypatch.setattr("dfs.mount.write_back.sender.WRITE_BACK_AFTER_S", 3600.0)
    monkeypatch.setattr("dfs.mount.write_back.sender.RETURN_AFTER_S", 3600.0)
    monkeypatch.setattr("dfs.mount.write_back.activity.ACQUIRE_AFTER_CHANGES", 0)
    name = f"k{abs(hash(request.node.name))}"
    secret = admin.keys.key_file(admin.keys.create(name, f"/{name}/home", ALL)).key
    admin.keys.grant(name, f"/{name}/project", ALL)
    access = ClusterAccess(admin.access.cluster, admin.access.masters, key=secret)
    return SimpleNamespace(name=name, access=lambda: access, home=f"/{name}/home", project=f"/{name}/project")


def open_at(mount, path, flags):
    return int.from_bytes(mount.ask(k.Open(flags), resolve(mount, path[1:]))[:8], "little")


def written(mount, directory, name, data):
    """Create a file in a directory, given by its path or node ID, and write to it; return its handle."""
    node = resolve(mount, directory[1:]) if isinstance(directory, str) else directory
    answer = mount.ask(k.Create(name, os.O_WRONLY | os.O_TRUNC, 0o100644, 0), node)
    mount.write(handle := int.from_bytes(answer[-16:-8], "little"), data)
    return handle


def close(mount, handle):
    mount.ask(k.Flush(handle))
    mount.ask(k.Release(handle))


def test_each_grant_has_its_own_rights_also_in_the_next_daemon(admin, key):
    admin.put(b"old", path := f"{key.project}/file")
    admin.keys.grant(key.name, key.project, "read,list")
    mount = Server(key)
    try:
        assert errno_of(mount, k.Open(APPEND), resolve(mount, path[1:])) == errno.EACCES
        admin.keys.grant(key.name, key.project, "read,list,append")
        handle = open_at(mount, path, os.O_WRONLY)
        mount = mount.successor()
        assert errno_of(mount, k.Write(handle, 0, memoryview(b"new"), 0, 0)) == errno.EACCES
        mount.write(handle, b"er", 3)
        close(mount, handle)
        mount.write(handle := written(mount, key.home, "file", b"old"), b"new")
        close(mount, handle)
    finally:
        mount.end()
    assert [admin.read_file(f"{it}/file")[1] for it in (key.home, key.project)] == [b"new", b"older"]


def test_a_grant_without_the_list_right_is_closed_and_gets_no_empty_file(admin, key):
    admin.keys.grant(key.name, key.project, "read,write")
    admin.keys.grant(key.name, inner := f"{key.project}/way/inner", ALL)
    mount = Server(key)
    try:
        for request in k.Lookup("file"), k.Create("file", os.O_WRONLY, 0o100644, 0):
            assert errno_of(mount, request, resolve(mount, key.project[1:])) == errno.EACCES
        close(mount, written(mount, inner, "file", LARGE))
    finally:
        mount.end()
    assert [it.path for it in admin.list(key.project)] == ["way"]


def test_no_delegation_is_requested_without_its_rights(admin, key):
    """The audit log would show each request as a denial."""
    admin.put(b"", f"{key.project}/file")
    admin.keys.grant(key.name, key.home, "read,list,append")
    admin.keys.grant(key.name, key.project, "read,list")
    mount, sent = Server(key, is_async=True), set()
    send = mount.client.tap.send
    mount.client.tap.send = lambda message, deadline: sent.add(type(message)) or send(message, deadline)
    try:
        close(mount, written(mount, key.home, "file", b"data"))
        inode = mount.filesystem._nodes[resolve(mount, f"{key.project[1:]}/file")].inode
        for _ in range(UNLOCKS_MIN + 1):
            mount.filesystem._holder.take(lock := FileLock(inode, 1, True, False, 0, LOCK_END))
            mount.filesystem._holder.give_up(lock)
    finally:
        mount.end()
    assert m.LockFile in sent
    assert sent.isdisjoint({m.AcquireDirectory, m.AcquireDelegation})


@pytest.mark.parametrize("rights", ["", "read,list", "read,write"])
def test_accepted_data_waits_for_the_return_of_its_grant(admin, key, rights, monkeypatch):
    monkeypatch.setattr("dfs.mount.write_back.activity.ACQUIRE_AFTER_CHANGES", 1000)
    mount = Server(key, is_async=True)
    try:
        denied, kept = (written(mount, directory, "file", LARGE) for directory in (key.project, key.home))
        if rights:
            admin.keys.grant(key.name, key.project, rights)
        else:
            admin.keys.remove_grant(key.name, key.project)
        content = mount.filesystem._files.by_handle(denied).content
        wait_until(lambda: not mount.filesystem._files.may_change(content.node), WAIT_S, "the mount has the new key")
        assert errno_of(mount, k.Write(denied, 0, memoryview(b"more"), 0, 0)) == errno.EACCES
        assert errno_of(mount, k.Flush(denied)) in (errno.EACCES, errno.ESTALE)
        mount.ask(k.Release(denied))
        mount.ask(k.FsyncDirectory(0), resolve(mount, key.home[1:]))
        assert admin.read_file(f"{key.home}/file")[1] == LARGE
        close(mount, kept)
        assert mount.filesystem.unsent_paths() == [f"{key.project}/file"]
        admin.keys.grant(key.name, key.project, ALL)
        mount.filesystem.commit_quietly()
    finally:
        mount.end()
    assert admin.read_file(f"{key.project}/file")[1] == LARGE


@pytest.mark.parametrize("is_cut_off", [False, True], ids=["recalled", "cut off"])
def test_a_removed_grant_fails_no_deferred_change_of_another(cluster, admin, key, is_cut_off, monkeypatch):
    admin.make_directory(gone := f"{key.home}/sub")
    mount = Server(key, is_async=True)
    try:
        _, node = directories = [resolve(mount, path[1:]) for path in (gone, key.project)]
        for directory in directories:  # acquiring a delegation sends the queue
            close(mount, written(mount, directory, "first", b""))
        for session, directory in enumerate(directories, 1):
            for module in "filesystem", "handlers.opening", "handlers.file_io", "handlers.rejections":
                monkeypatch.setattr(f"dfs.mount.{module}.session_of", lambda _, session=session: session)
            close(mount, written(mount, directory, "file", LARGE))
        assert {f"{gone}/file", f"{key.project}/file"} <= set(mount.client.write_back.unsent_paths())
        with mount.client.write_back.sender.lock if is_cut_off else nullcontext():
            for delegate in tuple(cluster.masters[0].state.parts.delegates) if is_cut_off else ():
                cluster.run(cluster.masters[0].leadership.propose_or_raise(RevokeDirectories(delegate)))
            admin.keys.remove_grant(key.name, key.home)
        close(mount, written(mount, key.project, "later", LARGE))
        if is_cut_off:
            assert errno_of(mount, k.FsyncDirectory(0), node) == errno.EIO
        mount.ask(k.FsyncDirectory(0), node)
        mount.client.write_back.close()
    finally:
        mount.end()
    assert [admin.read_file(f"{key.project}/{name}")[1] for name in ("file", "later")] == [LARGE] * 2
    saved = [entry.size for entry in admin.list_trash() if entry.path.startswith("/unnamed.rejected-")]
    assert (saved, admin.exists(f"{gone}/file")) == (([len(LARGE)], False) if is_cut_off else ([], True))
