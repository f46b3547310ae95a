"""Feature level 3 under stress: restore isolation, steps that must not fail, bounded work, and timely release."""

import pytest

from dfs.errors import InvalidName, LimitExceeded, Overloaded
from dfs.master.raft_state import MasterState
from dfs.master.state.commands import BeginTail, CommitTail, ExpireLocks, ExpireTrash, RaiseLevel
from dfs.master.state.content import extents
from dfs.master.state.content.extent_tree import PAGE_MAX
from dfs.master.state.handlers import content_commands
from dfs.master.state.levels import LEVEL_ATTRIBUTES, LEVEL_FIRST
from dfs.master.state.old_formats import index_build
from dfs.master.state.operations.request_paths import followed
from dfs.master.state.queries.listings import list_directory
from dfs.master.state.queries.open_files import plan_pins
from dfs.master.state.queries.space import space_status
from dfs.master.state.tree import restore, sharing
from dfs.master.state.tree.inodes import InodeIndex
from dfs.net import messages as m
from dfs.net.parts import HOLE_NUMBER, NewExtent, PackedFile
from dfs.paths import at_inode, decode_name
from dfs.rules.feature_level import LEVEL
from dfs.rules.ids import ChunkHandle
from tests.support.in_process.single_master import SERVERS, Master

pytestmark = pytest.mark.long

TAIL = ChunkHandle(b"t" * 16)


def begin_tail(master, path, size_max=100):
    status = master.stat(path)
    return master.apply(BeginTail(status.path, status.inode, status.version, TAIL, SERVERS, size_max, True))


def count_calls(monkeypatch, owner, name):
    calls, original = [], getattr(owner, name)
    monkeypatch.setattr(owner, name, lambda *arguments: calls.append(1) or original(*arguments))
    return calls


def link_many(master, path, count):
    master.do(m.MakeDirectory, "/links", True)
    for number in range(count):
        master.do(m.Link, path, f"/links/{path.replace('/', '-')}{number}")


# --- restore


def slow_restore(master):
    """Snapshot /d with many files that sort between `a` and `z`, and change them all."""
    for number in range(12):
        master.put(f"/d/m{number}")
    master.do(m.CreateSnapshot, "/d", "s")
    for number in range(12):
        master.put(f"/d/m{number}")


@pytest.mark.usefixtures("tiny_steps")
def test_write_through_outside_link_waits_for_restore():
    master = Master()
    master.put("/d/a", 5)
    master.do(m.Link, "/d/a", "/d/z")
    master.do(m.Link, "/d/a", "/outside")
    slow_restore(master)
    master.do(m.RestoreSnapshot, "/d", "s")
    master.append("/outside", 1)
    assert [master.stat(path).size for path in ("/d/a", "/d/z", "/outside")] == [6, 6, 6]


@pytest.mark.usefixtures("tiny_steps")
def test_symlink_in_partly_restored_tree_is_not_followed():
    master = Master()
    master.put("/right", 1)
    master.put("/wrong", 1)
    master.do(m.CreateFile, "/d/z", None, True, True, b"/right")
    master.do(m.CreateFile, "/via", link=b"/d/z")
    slow_restore(master)
    master.do(m.Delete, "/d/z")
    master.do(m.CreateFile, "/d/z", link=b"/wrong")
    master.do(m.RestoreSnapshot, "/d", "s")
    master.append("/via", 1)
    assert (master.stat("/right").size, master.stat("/wrong").size) == (2, 1)


@pytest.mark.usefixtures("tiny_steps")
def test_undelete_does_not_see_entry_that_restore_removes():
    master = Master()
    slow_restore(master)
    master.put("/d/z", 1)
    master.do(m.Delete, "/d/z")
    master.put("/d/z", 2)
    master.do(m.RestoreSnapshot, "/d", "s")
    assert master.do(m.Undelete, "/d/z").size == 1


@pytest.mark.usefixtures("tiny_steps")
def test_quota_listing_waits_for_restore():
    master = Master()
    slow_restore(master)
    master.do(m.RestoreSnapshot, "/d", "s")
    with pytest.raises(Overloaded):
        followed(master.state.parts, m.ListQuotas("/"))
    followed(master.state.parts, m.ListQuotas("/", is_effective=True))


def test_restore_recreates_name_that_is_no_longer_accepted():
    master, name = Master(LEVEL_ATTRIBUTES), "\U0010fec3\U0010fea9"
    master.put(f"/d/{name}")
    master.do(m.CreateSnapshot, "/d", "s")
    master.do(m.Delete, f"/d/{name}")
    master.apply(RaiseLevel(LEVEL))
    master.do(m.RestoreSnapshot, "/d", "s")
    assert master.stat(f"/d/{name}").size == 10


@pytest.mark.parametrize("extra", ["", "n" * 250])
def test_restore_finishes_near_path_limit_of_level_1_tree(extra):
    """Level 1 let a rename push live paths, and the paths into snapshots, over the limit."""
    master, deep = Master(LEVEL_FIRST), ("/" + "n" * 254) * 16
    master.put("/d/f", 1)
    master.do(m.CreateSnapshot, "/d", "snapshot-name")
    master.put("/d/f", 2)
    if extra:
        master.put(f"/d/{extra}")
    master.do(m.MakeDirectory, deep, True)
    master.do(m.Rename, "/d", f"{deep}/d")
    master.apply(RaiseLevel(LEVEL))
    reply = master.send(m.RestoreSnapshot, f"{deep}/d", "snapshot-name")
    assert master.state._parts.restore is None
    assert (reply.status.file_count, master.stat(f"{deep}/d/f").size) == (1, 1)


# --- bounded work


def test_restore_step_counts_the_links_of_displaced_files(monkeypatch):
    master = Master()
    master.do(m.MakeDirectory, "/d")
    master.do(m.CreateSnapshot, "/d", "s")
    for number in range(6):
        master.put(f"/d/{number}")
        link_many(master, f"/d/{number}", 10)
    monkeypatch.setattr(restore, "STEP_MAX", 20)
    updates = count_calls(monkeypatch, sharing.Sharing, "assign")
    master.do(m.RestoreSnapshot, "/d", "s")
    assert len(updates) <= 20
    assert master.stat("/d").file_count == 0


@pytest.mark.parametrize("kind", [m.CommitMany, m.CommitTogether])
def test_batch_defers_link_counts_beyond_its_budget(kind, monkeypatch):
    monkeypatch.setattr(content_commands, "LINKED_NAMES_MAX", 5)
    master, paths = Master(reloads=True), [f"/{number}" for number in range(4)]
    master.keep_open()
    for path in paths:
        master.put(path)
        link_many(master, path, 4)
    master.reloads, updates = False, count_calls(monkeypatch, sharing.Sharing, "assign")
    assert master.do(kind, (), tuple(PackedFile(path, ()) for path in paths), 1, True).failures == ()
    assert len(updates) <= 5
    assert {(master.stat(path).size, master.stat(path).link_count) for path in paths} == {(0, 1)}
    master.reloads = True
    master.serve(60)
    assert {(entry.size, entry.link_count) for entry in list_directory(master.state.parts, "/links", "", 99)[0]} == {
        (10, 4)
    }


def test_commands_that_update_too_many_links_are_refused(monkeypatch):
    monkeypatch.setattr(content_commands, "LINKED_NAMES_MAX", 5)
    master, paths = Master(), ("/d/a", "/d/b")
    master.put("/target")
    for path in paths:
        master.put(path)
        link_many(master, path, 4)
    files = tuple(PackedFile(path, (), 0, master.stat(path).version) for path in paths)
    assert master.error(m.SetReplication, "/d", 2, True) == LimitExceeded.code
    assert master.error(m.Concat, "/target", paths) == LimitExceeded.code
    assert master.error(m.CommitTogether, (), files, 1, True) == LimitExceeded.code
    failures = master.do(m.CommitMany, (), files, 1, True).failures
    assert [(failure.index, failure.code) for failure in failures] == [(1, LimitExceeded.code)]
    assert master.do(m.SetReplication, "/d/b", 2).file_count == 1
    assert master.do(m.Concat, "/target", paths, True).size == 20


@pytest.mark.parametrize("way", ["write", "expiry"])
def test_change_to_many_links_after_a_snapshot_clones_only_their_paths(way, monkeypatch):
    master = Master()
    master.keep_open()
    master.put("/gone/f")
    for number in range(12):
        for other in range(5):
            master.put(f"/backups/{number}/other{other}")
        master.do(m.Link, "/gone/f", f"/backups/{number}/f")
    master.do(m.CreateSnapshot, "/backups", "s")
    master.put("/backups/new")
    master.do(m.Delete, "/gone", True, True)
    master.reloads, clones = False, count_calls(monkeypatch, sharing.Sharing, "clone")
    if way == "write":
        master.do(m.Truncate, "/backups/0/f", 1)
    else:
        master.apply(ExpireLocks(m.HOLDER_LEASE_MS, 60_000, 1))
    assert len(clones) == 2 * 12
    master.reloads = True
    master.do(m.Truncate, "/backups/0/f", 1)
    master.serve(60)
    assert (master.stat("/backups/11/f").size, master.stat("/backups/11/f").link_count) == (1, 12)
    assert master.stat("/backups/.snapshot/s/11/f").link_count == 13


def test_migration_step_counts_the_entries_of_renumbered_directories(monkeypatch):
    master = Master(LEVEL_ATTRIBUTES)
    files = tuple(PackedFile(f"/d/{directory}/{name}", ()) for directory in range(10) for name in range(100))
    master.do(m.CommitMany, (), files, 1, False, True)
    master.do(m.CreateSnapshot, "/", "s")
    master.do(m.Rename, "/d", "/aside")
    master.do(m.RestoreSnapshot, "/", "s", "d")
    monkeypatch.setattr(index_build, "STEP_MAX", 150)
    monkeypatch.setattr(master.state, "check_invariants", lambda: None)
    lookups = count_calls(monkeypatch, InodeIndex, "has")
    master.apply(RaiseLevel(LEVEL))
    while not master.state.parts.is_indexed:
        assert len(lookups) < 500
        lookups.clear()
        master.apply(ExpireTrash(0))
    MasterState.check_invariants(master.state)


def test_keep_open_and_stat_by_inode_do_not_resolve_every_link(monkeypatch):
    master = Master()
    inode = master.put("/d/f").inode
    link_many(master, "/d/f", 40)
    master.keep_open()
    lookups = count_calls(monkeypatch, InodeIndex, "entries")
    assert plan_pins(master.state.parts, [inode]) is None
    assert master.stat(at_inode(inode)).path == "/d/f"
    assert len(lookups) < 10


def test_hole_size_is_maintained_without_scanning_the_file(monkeypatch):
    master = Master()
    chunks, (data,) = master.content(3)
    master.do(m.CommitFile, "/f", chunks, (NewExtent(HOLE_NUMBER, 0, 100), data) * 500, 1)
    scanned = [0]
    monkeypatch.setattr(master.state, "check_invariants", lambda: None)
    monkeypatch.setattr(extents, "RECORD", Counting(extents.RECORD, scanned))
    assert master.do(m.WriteRange, "/f", 10, *master.content(5)).hole_size == 49_995
    assert master.do(m.Truncate, "/f", 52_500).hole_size == master.stat("/f").hole_size == 50_995
    assert scanned[0] < 2 * PAGE_MAX
    type(master.state).check_invariants(master.state)


class Counting:
    """A `struct.Struct` that counts the records that are unpacked one by one."""

    def __init__(self, record, count):
        self._record, self._count = record, count

    def __getattr__(self, name):
        self._count[0] += name == "unpack_from"
        return getattr(self._record, name)


# --- deleted files and open tails


def test_tail_of_linked_file_does_not_keep_deleted_tree():
    master = Master(reloads=True)
    master.put("/log", 1)
    master.put("/backup/big", 1000)
    master.do(m.Link, "/log", "/backup/log")
    master.do(m.Delete, "/backup", True)
    assert begin_tail(master, "/log") == m.Done()
    master.do(m.EmptyTrash)
    master.serve(60)
    assert space_status(master.state.parts, None).unlinked_size <= 1
    assert master.apply(CommitTail("/log", TAIL, 5, 9, SERVERS, (), ())) == m.Done()
    master.serve(60)
    assert (master.stat("/log").size, master.stat("/log").link_count) == (6, 1)


def test_tail_of_deleted_file_does_not_block_commands_on_root():
    """An administrator has no path with which to discard such a tail if its servers are lost."""
    master = Master()
    inode = master.put("/log").inode
    master.do(m.Delete, "/log")
    assert begin_tail(master, at_inode(inode)) == m.Done()
    assert master.error(m.CreateSnapshot, "/", "s") is None
    assert master.state.parts.tails.below("/") == []


@pytest.mark.parametrize("way", ["other name", "two names", "deleted"])
def test_room_for_tail_is_what_begin_tail_accepts(way):
    master = Master()
    master.keep_open()
    path = at_inode(master.put("/q/f", 10).inode)
    if way == "deleted":
        master.do(m.Delete, "/q/f")
    else:
        path = "/outside" if way == "other name" else "/q/g"
        master.do(m.Link, "/q/f", path)
    master.do(m.SetQuota, "/q", stored_size=50)
    left, where = master.state.parts.room_at(master.stat(path).path)
    assert where == "/q"
    assert begin_tail(master, path, left + 1).code == "quota_exceeded"
    assert begin_tail(master, path, left) == m.Done()


def test_temporary_file_in_deepest_directory_can_be_written():
    master, deepest = Master(), "/d" * 512
    master.do(m.MakeDirectory, deepest, True)
    master.do(m.SetQuota, "/d", stored_size=50)
    assert master.append(at_inode(master.do(m.CreateTemporary, deepest).inode), 5).size == 5


def test_deleted_file_with_name_like_snapshot_directory_is_usable():
    master = Master()
    master.keep_open()
    inode = master.put("/d/.snapshots/f").inode
    master.do(m.Delete, "/d", True, True)
    assert master.stat(at_inode(inode)).size == 10
    master.keep_open(inode)
    assert master.append(at_inode(inode), 1).size == 11


# --- requests


def test_replacing_content_by_inode_keeps_hard_links():
    master = Master()
    inode = master.put("/a", 1).inode
    master.do(m.Link, "/a", "/b")
    assert master.put(at_inode(inode), 2).inode == inode
    assert master.stat("/b").size == 2
    assert master.error(m.CommitFile, at_inode(inode), (), (), 1) == "already_exists"


@pytest.mark.parametrize("level", [LEVEL_FIRST, LEVEL_ATTRIBUTES])
def test_escaped_name_in_snapshot_path_has_its_stored_size_before_level_3(level):
    """Masters of the previous release store this error in the session table."""
    master, name = Master(level), decode_name(b"\xe9" * 100)
    master.put("/d/f")
    master.do(m.CreateSnapshot, "/d", "s")
    path = f"/d/.snapshot/s/{name}"
    for kind, *arguments in (
        (m.Touch, path),
        (m.Copy, path, "/g"),
        (m.SetQuota, path),
        (m.CreateSnapshot, path, "t"),
        (m.RestoreSnapshot, "/d", "s", name),
    ):
        assert master.error(kind, *arguments) == InvalidName.code, kind
