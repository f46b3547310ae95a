"""The audit log and the trash name the Unix user who made a change on a mount, and never another one."""

import json
import os

import pytest

from dfs.mount.fuse import protocol as k
from tests.support.mount import machine as machines
from tests.support.mount.machine import Machine
from tests.support.mount.requests import setattr_

pytestmark = pytest.mark.long

ALICE, BOB = 2001, 2002
WRITES = {"CommitFile": "write", "WriteRange": "write", "AppendExtents": "write", "Truncate": "write"}


class SharedMount(Machine):
    """A mount of an empty directory, and the audit log of its cluster."""

    def __init__(self, cluster, root, monkeypatch, *, is_async):
        super().__init__(cluster, is_async=is_async, path=root)
        self.root, self._monkeypatch, self._lines = root, monkeypatch, []
        monkeypatch.setattr(cluster.masters[0].access_control._audit, "_file", AuditLines(self._lines))

    def as_user(self, uid):
        self._monkeypatch.setattr(machines, "HEADER", machines.HEADER._replace(uid=uid))
        return self

    def take_changes(self):
        """Return the request, the first name and the UID of the changes since the last call."""
        self.client.flush()
        lines = [line for line in map(json.loads, self._lines) if line["paths"] and line["outcome"] == "ok"]
        self._lines.clear()
        return [
            (WRITES.get(line["request"], line["request"]), name, line.get("uid"))
            for line in lines
            if (name := line["paths"][0].removeprefix(self.root).lstrip("/"))
        ]


class AuditLines:
    queued_size = 0

    def __init__(self, lines):
        self.write = lines.append


@pytest.fixture(params=["sync", "async"])
def mount(cluster, other, monkeypatch, request, tmp_path):
    monkeypatch.setattr("dfs.mount.write_back.sender.WRITE_BACK_AFTER_S", 3600.0)
    monkeypatch.setattr("dfs.mount.write_back.activity.ACQUIRE_AFTER_CHANGES", 0)
    other.make_directory(root := f"/{tmp_path.name}")
    if not other.keys.list():
        other.keys.create("first", root, ["read"])  # starts the audit log
    machine = SharedMount(cluster, root, monkeypatch, is_async=request.param == "async")
    yield machine
    machine.end()


@pytest.fixture
def shared(mount):
    """Return the node of a file that both users have opened for writing, and their handles."""
    node = mount.as_user(ALICE).put("f", b"old")
    handles = {user: mount.as_user(user).open(node) for user in (ALICE, BOB)}
    mount.take_changes()
    return node, handles


def test_each_change_of_a_batch_has_its_own_user(mount, other):
    other.put(b"old", f"{mount.root}/old")
    mount.look("old")
    mount.take_changes()
    mount.as_user(ALICE).put("a", b"of alice")
    mount.as_user(BOB).put("b", b"of bob")
    mount.as_user(0).ask(k.MakeDirectory("d", 0o755, 0))
    mount.as_user(ALICE).ask(k.Rename("a", k.ROOT, "c", 0))
    mount.as_user(BOB).ask(k.Unlink("old"))
    assert mount.take_changes() == [
        ("CreateFile", "a", ALICE),
        ("write", "a", ALICE),
        ("CreateFile", "b", BOB),
        ("write", "b", BOB),
        ("MakeDirectory", "d", 0),
        ("Rename", "a", ALICE),
        ("Delete", "old", BOB),
    ]
    *_, entry = other.list_trash()
    assert (entry.path, entry.uid) == (f"{mount.root}/old", BOB)


def test_a_commit_names_the_writer_and_not_the_user_who_causes_it(mount, shared):
    node, handles = shared
    for writer, closer in (ALICE, BOB), (BOB, ALICE):
        mount.as_user(writer).write(handles[writer], b"new")
        mount.as_user(closer).ask(setattr_(k.SET_MODE, mode=0o600 if closer == BOB else 0o640), node)
        assert mount.take_changes() == [("write", "f", writer), ("SetAttributes", "f", closer)]


def test_an_open_that_truncates_names_its_user(mount, shared):
    mount.close(mount.as_user(BOB).open(shared[0], os.O_WRONLY | os.O_TRUNC))
    assert mount.take_changes() == [("write", "f", BOB)]


def test_a_commit_of_the_writes_of_two_users_names_neither(mount, shared):
    for offset, (user, handle) in enumerate(shared[1].items()):
        mount.as_user(user).write(handle, b"x", offset)
    mount.close(shared[1][BOB])
    assert mount.take_changes() == [("write", "f", None)]


@pytest.mark.parametrize(("uid", "flags"), [(0, k.WRITE_FROM_CACHE), (k.NO_ID, 0)])
def test_a_request_without_a_user_is_not_attributed_to_root(mount, shared, uid, flags):
    mount.as_user(uid).ask(k.Write(shared[1][ALICE], 0, memoryview(b"x"), flags, 0))
    mount.as_user(BOB).close(shared[1][BOB])
    mount.as_user(ALICE).close(shared[1][ALICE])
    assert mount.take_changes() == [("write", "f", None)]
