"""A rename with a whiteout is one command, under the same limits and rights as its two parts."""

import stat

import pytest

from dfs import errors
from dfs.master.state import parts
from dfs.net import messages as m
from dfs.net.parts import DEVICE_XATTR, CallId, NewAttributes
from tests.support.in_process.keys import ALL, World
from tests.support.in_process.single_master import SESSION, Master

OWNER = (7, 8)
DEVICE = NewAttributes(mode=stat.S_IFCHR)


@pytest.mark.parametrize("source", ["/d/file", "/d/linked", "/d/tree"])
def test_whiteout_replaces_only_the_live_source_name(source):
    master = Master(reloads=True)
    for path in ("/d/file", "/d/tree/file"):
        master.put(path)
    master.do(m.Link, "/d/tree/file", "/d/linked")
    master.do(m.CreateSnapshot, "/d", "s")
    before, changes = master.stat(source), []
    master.state.on_inode_change = lambda _, found: changes.extend(found)
    moved, left = master.do(m.Rename, source, "/moved", whiteout=OWNER), master.stat(source)
    assert (moved.inode, moved.link_count) == (before.inode, before.link_count)
    assert (left.mode, left.uid, left.gid, left.link_count, left.xattrs) == (stat.S_IFCHR, *OWNER, 1, ())
    name = source.removeprefix("/d/")
    assert (master.stat("/d").inode, name, left.inode) in changes
    assert master.stat(f"/d/.snapshot/s/{name}").inode == before.inode != left.inode


def test_resent_rename_does_not_move_the_whiteout():
    master = Master()
    file = master.put("/a")
    command = m.Rename(CallId(SESSION, 2, 2), "/a", "/b", overwrite=True, whiteout=OWNER)
    assert master.apply(command) == master.apply(command)
    assert master.stat("/b").inode == file.inode


def test_rename_without_effect_leaves_no_whiteout():
    master = Master()
    file = master.put("/a")
    master.do(m.Link, "/a", "/b")
    for target in ("/a", "/b"):
        master.do(m.Rename, "/a", target, overwrite=True, whiteout=OWNER)
    assert master.stat("/a").inode == file.inode


def test_whiteout_needs_room_and_a_valid_owner(monkeypatch):
    master = Master()
    for path in ("/d/a", "/d/b"):
        master.put(path)
    master.do(m.SetQuota, "/d", names=2)
    assert master.error(m.Rename, "/d/a", "/d/c", whiteout=OWNER) == errors.QuotaExceeded.code
    assert master.error(m.Rename, "/d/a", "/c", whiteout=(-1, 0)) == errors.InvalidArgument.code
    master.do(m.Rename, "/d/a", "/d/b", overwrite=True, whiteout=OWNER)  # the replaced name makes room
    monkeypatch.setattr(parts, "NODES_MAX", master.state.parts.node_count)
    assert master.error(m.Rename, "/d/b", "/c", whiteout=OWNER) == errors.LimitExceeded.code
    assert master.stat("/d/b").size == 10


def test_key_may_create_and_copy_whiteouts_but_no_other_device():
    with World() as world:
        world.admin.put("/data/d/a")
        null = NewAttributes(mode=stat.S_IFCHR, xattrs=((DEVICE_XATTR, b"1:3"),))
        world.admin.do(m.CreateFile, "/data/null", null)
        user, adder = world.key("user", owner=OWNER), world.key("adder", rights=ALL & ~m.KeyRights.WRITE)
        assert adder.code(m.Rename, "/data/d/a", "/data/b", whiteout=OWNER) == errors.AccessDenied.code
        user.do(m.Rename, "/data/d/a", "/data/b", whiteout=(0, 0))
        left = user.do(m.Stat, "/data/d/a")
        assert (left.uid, left.gid) == OWNER
        user.do(m.CreateFile, "/data/d/made", DEVICE)
        user.do(m.Copy, "/data/d", "/data/copy", recursive=True)
        refused = [
            user.code(m.CreateFile, "/data/new", null),
            user.code(m.CreateFile, "/data/new", NewAttributes(mode=stat.S_IFBLK)),
            user.code(m.SetAttributes, "/data/d/made", null),
            user.code(m.Copy, "/data/null", "/data/new"),
        ]
        assert refused == [errors.AccessDenied.code] * 4
