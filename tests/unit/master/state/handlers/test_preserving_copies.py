"""`Copy` and `CopyStep` with `preserve`. tests/differential/test_copy.py compares their results with GNU cp."""

import stat

import pytest

from dfs.master.state.handlers import tree_steps
from dfs.master.state.queries.listings import stat_path
from dfs.net import messages as m
from dfs.net.parts import NewAttributes
from dfs.rules.upload_names import UPLOADS
from tests.support.in_process.keys import World
from tests.support.in_process.single_master import Master

OLD = NewAttributes(mtime_us=5, mtime_rest_ns=7)


def linked_tree(user, top="", **attributes):
    user.put(f"{top}/t/d/a", attributes=NewAttributes(mtime_us=5, mtime_rest_ns=7, **attributes))
    user.do(m.Link, f"{top}/t/d/a", f"{top}/t/z")
    user.do(m.SetAttributes, f"{top}/t/d", OLD)
    return user


def at_once(user, source, target):
    user.do(m.Copy, source, target, recursive=True, preserve=True)


def in_steps(user, source, target):
    groups = {}
    for identity, path in user.do(m.CopyStep, source, target, 0, preserve=True).linked:
        groups.setdefault(identity, []).append(path)
    assert not user.do(m.CopyStep, source, target, 0, "", True, tuple(map(tuple, groups.values()))).has_more


both_ways = pytest.mark.parametrize("copy", [at_once, in_steps])


@both_ways
def test_a_copy_has_the_old_mtime_but_a_new_ctime_and_version(copy):
    master = linked_tree(Master(reloads=True))
    copy(master, "/t", "/c")
    assert master.stat("/c/d").mtime_ns == master.stat("/c/z").mtime_ns == 5007
    assert master.stat("/").mtime_us > master.stat("/t/d").ctime_us
    assert min(master.stat(path).ctime_us for path in ("/c/d", "/c/z")) > master.stat("/t/d").ctime_us
    assert master.stat("/c/z").version > master.stat("/t/z").version
    master.append("/c/z", 3)
    assert [master.stat(path).size for path in ("/c/d/a", "/t/z")] == [13, 10]


def test_a_replaced_file_gets_the_time_and_holes_of_the_source_and_a_new_version():
    master = linked_tree(Master(reloads=True))
    master.do(m.Truncate, "/t/z", 1 << 20)
    source, old = master.do(m.SetAttributes, "/t/z", OLD), master.put("/f")
    new = master.do(m.Copy, "/t/z", "/f", overwrite=True, preserve=True)
    assert (new.mtime_ns, new.link_count, new.hole_size) == (5007, 1, source.hole_size)
    assert source.hole_size
    assert new.version > old.version


@both_ways
def test_versions_of_a_file_in_different_snapshots_are_not_linked(copy):
    master = linked_tree(Master())
    master.do(m.CreateSnapshot, "/t", "one")
    master.append("/t/z", 3)
    master.do(m.CreateSnapshot, "/t", "two")
    copy(master, "/t/.snapshot", "/c")
    found = [master.stat(f"/c/{snapshot}/{name}") for snapshot in ("one", "two") for name in ("d/a", "z")]
    assert [(one.size, one.link_count) for one in found] == [(10, 2), (10, 2), (13, 2), (13, 2)]


def test_names_that_changed_after_they_were_listed_are_copied_as_they_are_now():
    master = linked_tree(Master())
    for name in ("gone", "other"):
        master.do(m.Link, "/t/z", f"/t/{name}")
    group = tuple(path for _, path in master.do(m.CopyStep, "/t", "/c", 0, preserve=True).linked)
    master.do(m.Delete, "/t/gone")
    master.put("/t/other", 3)
    master.do(m.CreateSnapshot, "/c", "meanwhile")
    master.do(m.CopyStep, "/t", "/c", 0, "", True, ((*group, "z", "../t/z", "", "d"),))
    found = [master.stat(f"/c/{name}") for name in ("d/a", "other", "z")]
    assert [(one.size, one.link_count) for one in found] == [(10, 2), (3, 1), (10, 2)]
    assert (master.stat("/c").file_count, master.stat("/c/.snapshot/meanwhile").file_count) == (3, 0)


def test_a_group_of_links_is_copied_whole_or_not_at_all():
    master = linked_tree(Master())
    master.put("/t/first")
    master.do(m.Link, "/t/first", "/outside")
    master.do(m.CopyStep, "/t", "/c", 0, preserve=True)
    master.do(m.SetQuota, "/c", -1, 25)
    groups = ("first",), ("d/a", "z")
    assert master.do(m.CopyStep, "/t", "/c", 0, "", True, groups) == m.TreeStepReply(1, "", True)
    assert master.error(m.CopyStep, "/t", "/c", 0, "", True, groups[1:]) == "quota_exceeded"
    master.put("/c/z", 1)
    assert master.error(m.CopyStep, "/t", "/c", 0, "", True, groups[1:]) == "already_exists"
    assert (master.stat("/c/d").file_count, master.stat("/c/first").link_count) == (0, 1)


def test_every_command_is_bounded(monkeypatch):
    master = linked_tree(Master())
    monkeypatch.setattr(m, "COPIED_LINKS_MAX", 1)
    assert master.error(m.Copy, "/t", "/c", recursive=True, preserve=True) == "limit_exceeded"
    master.do(m.CopyStep, "/t", "/c", 0, preserve=True)
    assert master.error(m.CopyStep, "/t", "/c", 0, "", True, (("d/a", "z"),)) == "limit_exceeded"
    monkeypatch.undo()
    monkeypatch.setattr(tree_steps, "STEP_MAX", 1)
    assert master.do(m.CopyStep, "/t", "/c", 0, "", True, (("d/a",), ("z",))).has_more
    monkeypatch.setattr(tree_steps, "SUBTREE_EXTENTS_MAX", 0)
    assert master.error(m.CopyStep, "/t", "/c", 0, "", True, (("z",),)) == "limit_exceeded"


@both_ways
@pytest.mark.parametrize(("gid", "expected_gid"), [(8, 8), (9, 4321)])
def test_the_restrictions_of_a_key_apply_to_every_name(copy, gid, expected_gid):
    with World() as world:
        user = world.key("team", owner=(7, 8))
        xattrs = ("security.capability", b"x"), ("trusted.note", b"x"), ("user.note", b"x")
        linked_tree(world.admin, "/data", mode=0o6755, uid=1, gid=gid, xattrs=xattrs)
        world.admin.do(m.SetReplication, "/data/t/z", 5)
        world.admin.do(m.SetAttributes, "/data", NewAttributes(mode=0o2775, gid=4321))
        copy(user, "/data/t", "/data/c")
        for path in ("/data/c/d/a", "/data/c/z"):
            one = world.admin.do(m.Stat, path, with_xattrs=True)
            assert (one.mode, one.uid, one.gid, one.xattrs) == (0o100755, 7, expected_gid, xattrs[2:])
            assert (one.replication, one.link_count, one.mtime_ns) == (world.state.parts.replication_max, 2, 5007)
        assert stat_path(world.state.parts, "/data/t/z").mode == 0o106755


def test_a_key_cannot_name_a_device_or_an_upload_as_a_link():
    with World() as world:
        user, part = (
            world.key("backup", rights=m.KeyRights.READ | m.KeyRights.LIST | m.KeyRights.APPEND),
            f"{UPLOADS}/{'a' * 40}/f",
        )
        world.admin.put(f"/data/t/{part}")
        world.admin.put(f"/data/c/{part}-other")
        world.admin.do(m.CreateFile, "/data/t/disk", NewAttributes(mode=stat.S_IFBLK | 0o600))
        for name in ("disk", part):
            assert user.code(m.CopyStep, "/data/t", "/data/c", 0, "z", True, ((name,),)) == "access_denied"
