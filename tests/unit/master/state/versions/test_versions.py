"""File versions in the replicated state. Sizes tell the contents apart, and None is a delete marker."""

from itertools import islice

import pytest

from dfs import errors
from dfs.master.state.commands import BeginTail, CommitTail, ExpireVersions, SetCalendar
from dfs.master.state.handlers.put_checks import check_put
from dfs.master.state.operations.levels import in_logged_form
from dfs.master.state.operations.request_paths import followed
from dfs.master.state.queries import listings
from dfs.master.state.queries.files import content_below
from dfs.master.state.queries.object_listing import list_objects
from dfs.master.state.versions.expiry import ExpiryScan
from dfs.net import messages as m
from dfs.net.parts import CallId, NewAttributes, PackedFile
from dfs.net.stamps import (
    HISTORY,
    HISTORY_MARK,
    STAMP_XATTR,
    LockMode,
    VersionLock,
    entry_name,
    public_path,
    stamp_of,
    version_path,
)
from dfs.paths import at_inode
from tests.support.in_process.keys import World
from tests.support.in_process.single_master import SERVERS, SESSION
from tests.support.in_process.versioned_master import ENABLED, OFF, SUSPENDED, VersionedMaster

GOVERNANCE, COMPLIANCE = LockMode.GOVERNANCE, LockMode.COMPLIANCE
CALL = CallId(SESSION, 1, 1)
CHANGES = {
    "put": lambda it: it.put("/v/f", 3),
    "truncate": lambda it: it.do(m.Truncate, "/v/f", 3),
    "delete": lambda it: it.do(m.Delete, "/v/f", skip_trash=True),
    "backup": lambda it: it.do(m.Rename, "/v/f", "/v/f~"),
    "leave": lambda it: it.do(m.Rename, "/v/f", "/g"),
    "overwrite": lambda it: it.do(m.WriteRange, "/v/f", 9, *it.content(3)),
    "rename": lambda it: it.do(m.Rename, "/v/f", "/v/g"),
    "append": lambda it: it.append("/v/f", 3),
}


@pytest.fixture
def master():
    made = VersionedMaster()
    made.enable("/v")
    return made


def expire(master):
    scan = ExpiryScan("/v")
    while seen := list(islice(scan.advance(master.state.parts.find("/v"), master.now_ms), 2)):
        master.apply(ExpireVersions("/v", master.state.parts.keeper.settings("/v"), tuple(filter(None, seen))))


@pytest.mark.parametrize(
    ("kind", "unkept"),
    [
        ("whole", ""),
        ("fresh", "overwrite rename append"),
        ("settled", ""),
        ("fresh locked", "rename append"),
        ("settled locked", ""),
    ],
)
def test_what_each_change_keeps(kind, unkept):
    for name, change in CHANGES.items():
        master = VersionedMaster()
        master.enable("/v", retention=m.DefaultRetention(GOVERNANCE, 1) if "locked" in kind else None)
        version_id = stamp_of((master.put if kind == "whole" else master.write)("/v/f", 10)).version_id
        master.now_ms += 60_001 if "settled" in kind else 59_000
        change(master)
        assert (version_id in master.ids("/v/f")) == (name not in unkept.split()), name


def test_a_log_gets_one_version_and_appends_do_not_expose_it_to_an_overwrite(master):
    master.write("/v/f", 10)
    master.now_ms += 61_000
    master.append("/v/f", 1)
    master.now_ms += 61_000
    master.append("/v/f", 1)
    master.do(m.WriteRange, "/v/f", 1, *master.content(19))
    assert master.sizes("/v/f") == [20, 12, 10]


def test_content_settles_although_its_name_has_versions_from_a_time_that_was_reset(master):
    real_ms = master.now_ms
    master.now_ms += m.DAY_MS
    master.put("/v/f", 1)
    master.do(m.WriteRange, "/v/f", 0, *master.content(2))
    master.apply(SetCalendar(real_ms))
    for size, pause_ms in (3, 0), (4, 0), (5, 61_000):
        master.now_ms += pause_ms
        master.do(m.WriteRange, "/v/f", 0, *master.content(size))
    assert master.sizes("/v/f") == [5, 4, 2, 1]


def test_temporary_files_leave_nothing(master):
    master.write("/v/.f.XYZ", 5)
    master.put("/v/.dfs-cp-0123abcd/g")
    master.put("/v/.s3-uploads/u/00001")
    master.do(m.Rename, "/v/.f.XYZ", "/v/f")
    master.do(m.Rename, "/v/.dfs-cp-0123abcd", "/v/d")
    master.do(m.Delete, "/v/.s3-uploads", True)
    assert [(path, stamp_of(it).is_null) for path, it, _ in master.listing()[0]] == [("/v/d/g", False), ("/v/f", False)]


def test_a_temporary_name_above_the_directory_does_not_end_its_versioning(master):
    master.put("/v/f", 1)
    master.do(m.Rename, "/v", "/.s3-uploads")
    master.put("/.s3-uploads/f", 2)
    assert master.sizes("/.s3-uploads/f") == [2, 1]


@pytest.mark.parametrize("name", [".a.dfs-part", ".dfs-cp-0123abcd", ".s3-uploads"])
def test_a_file_in_a_temporary_directory_gets_no_id_that_it_would_lose(master, name):
    assert stamp_of(master.put(f"/v/{name}/f")).is_null


def test_versions_count_towards_the_limit_on_files_but_a_delete_succeeds(master, monkeypatch):
    master.put("/v/d/f")
    monkeypatch.setattr("dfs.master.state.parts.NODES_MAX", master.state.parts.node_count)
    assert master.error(m.Truncate, "/v/d/f", 1) == master.error(m.Rename, "/v/d", "/v/e") == "limit_exceeded"
    master.do(m.Delete, "/v/d", True)


def test_a_directory_that_has_left_its_mirror_keeps_versions_from_its_first_change(master):
    master.enable("/unwanted")
    for root in "/v", "/unwanted":
        master.put(f"{root}/f", 1)
        master.state.parts.versioned[root] = True
    master.do(m.Delete, "/unwanted", True)
    master.put("/v/f", 2)
    assert master.sizes("/v/f") == [2, 1]


def test_the_history_is_hidden_and_read_only_and_reserves_no_ordinary_name(master):
    path = "/v/.dfs-versions"
    old = stamp_of(master.put(path, 1)).version_id
    master.put(path, 2)
    parts, stored = master.state.parts, f"/v/{HISTORY}/.dfs-versions/{entry_name(old)}"
    assert listings.list_directory(parts, "/v", "", 1)[1] is False
    assert [it.names for it in listings.list_directories(parts, "/v", "")[0]] == [b"\0.dfs-versions"]
    assert [it.path for it in list_objects(parts, m.ListObjects("/v", 1)).entries] == [".dfs-versions"]
    assert [it[0] for it in content_below(parts, "/v", "")] == [".dfs-versions"]
    assert master.do(m.Copy, "/v", "/copy", True).size == 2
    master.do(m.CopyStep, "/v", "/steps", 0)
    assert (master.stat("/steps").size, master.ids("/steps/.dfs-versions")) == (2, ["null"])
    assert public_path(stored) == version_path(path, old)
    for name in (stored, version_path(path, old), at_inode(master.stat(stored).inode)):
        assert all([master.error(m.Truncate, name, 0), master.error(m.Delete, name), master.error(m.Link, name, "/x")])
    assert master.sizes(path) == [2, 1]


@pytest.mark.guarantee("A locked version cannot be removed")
@pytest.mark.parametrize("kind", [m.Copy, m.CopyStep])
def test_a_copy_of_a_history_brings_no_reserved_name_into_the_live_tree(master, kind):
    master.put("/v/d/f", 1)
    master.do(m.Delete, "/v/d/f")
    master.do(m.CreateSnapshot, "/v", "s")
    inside = f"/v/{HISTORY}/d/f"
    for number, source in enumerate([inside, at_inode(master.stat(inside).inode), f"/v/.snapshot/s/{HISTORY}"]):
        master.send(kind, source, f"/v/copy{number}", kind is m.Copy or 0)
    assert not [it for it in listings.list_tree(master.state.parts, "/v", "", 100)[0] if HISTORY_MARK in it.path]


def test_a_suspended_directory_has_one_null_version_per_name():
    master = VersionedMaster(reloads=True)
    master.put("/v/f", 1)
    master.enable("/v")
    master.put("/v/f", 2)
    master.do(m.SetVersioning, "/v", SUSPENDED)
    master.put("/v/f", 3)
    master.put("/v/f", 4)
    assert (master.sizes("/v/f"), master.state.parts.trash.size) == ([4, 2], 1)
    master.delete_version("/v/f")
    master.delete_version("/v/f")
    master.enable("/v")
    master.put("/v/f", 5)
    assert (master.sizes("/v/f"), master.ids("/v/f")[1]) == ([5, None, 2], "null")


def test_deleting_the_newest_version_promotes_the_next_unless_its_path_is_taken(master):
    master.put("/v/d/f", 1)
    master.put("/v/d/f", 2)
    master.do(m.Delete, "/v/d", True)
    marker, second, _ = master.ids("/v/d/f")
    with pytest.raises(errors.NotFound) as missing:
        master.stat("/v/d/f")
    assert missing.value.details == {"marker_id": marker}
    master.put("/v/d")
    assert master.delete_version("/v/d/f", marker) == "already_exists"
    master.do(m.Delete, "/v/d")
    assert master.delete_version("/v/d/f", marker, only_old=True) == "conflict"
    assert master.delete_version("/v/d/f", marker) is None
    assert master.stat("/v/d/f").size == 2
    assert master.delete_version("/v/d/f", second) is None
    assert master.stat("/v/d/f").size == 1


@pytest.mark.usefixtures("tiny_steps")
def test_requests_wait_for_a_sweep_which_survives_checkpoints_and_an_emptied_trash(master):
    inodes = [master.put(f"/v/d/{number}", 5).inode for number in range(9)]
    master.reloads = True
    master.do(m.Delete, "/v/d", True)
    master.do(m.EmptyTrash)
    master.keep_open(*inodes)
    master.put("/v/other")
    with pytest.raises(errors.Overloaded):
        followed(master.state.parts, m.Stat("/v/d/8"))
    master.do(m.Truncate, at_inode(inodes[-1]), 1)
    assert [master.sizes(f"/v/d/{number}") for number in range(9)] == [[None, 5]] * 9


def test_versioned_directories_neither_nest_nor_go_with_their_files(master):
    master.enable("/top/w")
    master.put("/top/w/d/f")
    assert [master.error(m.SetVersioning, path, ENABLED) for path in ("/top", "/top/w/d")] == ["conflict"] * 2
    assert master.error(m.Rename, "/top", "/v/top") == "not_permitted"
    assert master.error(m.Delete, "/top", True) == "directory_not_empty"
    master.do(m.Delete, "/top/w/d", True)
    assert master.error(m.RemoveDirectory, "/top/w") == "directory_not_empty"
    assert master.error(m.SetVersioning, "/top/w", OFF) == "conflict"
    for version_id in reversed(master.ids("/top/w/d/f")):
        master.delete_version("/top/w/d/f", version_id)
    master.do(m.Delete, "/top", True)
    master.do(m.SetVersioning, "/v", OFF)
    master.do(m.Undelete, "/top")
    assert (master.state.parts.versioned, master.stat("/").directory_count) == ({}, 3)


def test_a_versioned_directory_can_change_places_with_a_hard_link_of_its_file(master):
    master.put("/w/f")
    master.do(m.Link, "/w/f", "/g")
    master.enable("/w")
    master.do(m.Exchange, "/g", "/w")
    master.do(m.Truncate, "/w", 1)
    assert master.sizes("/g/f") == [1, 10]


def test_a_snapshot_restore_keeps_what_it_displaces_and_brings_back_a_removed_directory(master):
    master.do(m.CreateSnapshot, "/", "early")
    master.enable("/w", keep_count=7)
    master.put("/w/f", 1)
    master.put("/w/f", 2)
    ids = master.ids("/w/f")
    master.do(m.CreateSnapshot, "/", "s")
    master.put("/w/f", 3)
    master.put("/w/g", 4)
    assert master.error(m.RestoreSnapshot, "/", "early") == "not_permitted"
    master.do(m.RestoreSnapshot, "/", "s")
    assert (master.sizes("/w/f"), master.sizes("/w/g")) == ([2, 3, 2, 1], [None, 4])
    assert master.stat(version_path("/.snapshot/s/w/f", ids[1])).size == 1
    master.do(m.Rename, "/w", "/moved")
    master.do(m.RestoreSnapshot, "/", "s", "w")
    master.put("/w/f", 5)
    assert (master.ids("/w/f")[1:], master.state.parts.keeper.settings("/w").keep_count) == (ids, 7)


def test_versions_count_at_their_directory_and_above_and_deletes_are_never_refused(master):
    for name in "abc":
        master.put(f"/v/d/{name}")
    master.do(m.SetQuota, "/v/d", -1, 30)
    master.do(m.SetQuota, "/", -1, 55)
    chunks, extents = master.content(10)
    reply = master.do(m.CommitMany, chunks, tuple(PackedFile(f"/v/d/{name}", extents) for name in "abc"), 1, True)
    assert [(it.index, it.code) for it in reply.failures] == [(2, "quota_exceeded")]
    with pytest.raises(errors.QuotaExceeded, match=r"Old versions take 20 B.*dfs versions rm"):
        check_put(master.state.parts, m.CheckPut("/v/d/c", 1, 10, overwrite=True))
    assert master.error(m.Rename, "/v/d", "/v/e") == master.error(m.Truncate, "/v/d/c", 9) == "quota_exceeded"
    master.do(m.SetQuota, "/", 1, 1)
    assert [master.delete_version("/v/d/a") for _ in range(2)] == [None, "quota_exceeded"], "markers cannot pile up"
    master.do(m.Delete, "/v/d", True)
    assert master.stat("/").size == 50


@pytest.mark.guarantee("Quotas are exact")
def test_a_tail_reserves_room_for_the_version_that_its_records_replace(master):
    status = master.put("/v/log", 10)
    master.do(m.SetQuota, "/v", -1, 25)
    assert master.state.parts.room_at("/v/log") == (5, "/v")
    tail = "/v/log", status.inode, status.version, (handle := master.content(1)[0][0].handle), SERVERS
    assert master.apply(BeginTail(*tail, 6, True)).code == "quota_exceeded"
    assert master.apply(BeginTail(*tail, 5, True)) == m.Done()
    assert master.apply(CommitTail("/v/log", handle, 5, 9, SERVERS, (), ())) == m.Done()
    assert master.sizes("/v/log") == [15, 10]


@pytest.mark.parametrize(
    ("settings", "left"),
    [
        ({}, [5, 4, 3, 2, 1]),
        ({"keep_s": 25}, [5, 4, 3, 1]),
        ({"keep_count": 1}, [5, 4, 1]),
        ({"keep_s": 25, "keep_count": 1}, [5, 4, 3, 1]),
        ({"keep_s": 1, "keep_count": 2}, [5, 4, 3, 1]),
    ],
)
def test_old_versions_expire_unless_a_setting_or_a_lock_keeps_them(master, settings, left):
    master.enable("/v", enables_locks=True, **settings)
    for size in range(1, 6):
        master.put("/v/d/f", size, lock=VersionLock(is_held=size == 1))
        master.now_ms += 10_000
    expire(master)
    assert master.sizes("/v/d/f") == left


def test_the_marker_of_a_deleted_file_expires_after_its_versions(master):
    master.enable("/v", keep_s=5)
    master.put("/v/d/f")
    master.now_ms += 9000
    master.do(m.Delete, "/v/d", True)
    for expected in [None, 10], [None], []:
        expire(master)
        assert master.sizes("/v/d/f") == expected
        master.now_ms += 5000
    master.do(m.RemoveDirectory, "/v")


@pytest.mark.guarantee("A locked version cannot be removed")
@pytest.mark.parametrize("mode", [GOVERNANCE, COMPLIANCE])
def test_a_retention_can_only_grow_until_it_ends(master, mode):
    assert master.error(m.CommitFile, "/v/f", (), (), 1, lock=VersionLock(mode, 5000)) == "invalid_argument"
    master.enable("/v", retention=m.DefaultRetention(mode, days=1))
    first, second = (stamp_of(master.put("/v/f")).version_id for _ in range(2))
    assert master.error(m.SetVersioning, "/v", SUSPENDED) == "conflict"
    assert master.error(m.SetVersioning, "/v", retention=m.DefaultRetention()) == "not_permitted"
    assert master.error(m.ChangeVersion, "/v/f", 1, first, (mode, 5000)) == "not_permitted"
    assert master.delete_version("/v/f", second) == "not_permitted"
    assert master.delete_version("/v/f", second, bypass=True) == (None if mode is GOVERNANCE else "not_permitted")
    master.do(m.ChangeVersion, "/v/f", 1, first, (mode, 2 * m.DAY_MS))
    master.now_ms = 2 * m.DAY_MS - 1
    assert master.delete_version("/v/f", first) == "not_permitted"
    master.now_ms += 1
    assert master.delete_version("/v/f", first) is None


def test_the_leader_drops_stamps():
    new = NewAttributes(xattrs=((STAMP_XATTR, b"forged"), ("user.a", b"")))
    logged = in_logged_form(m.CommitMany(CALL, (), (PackedFile("/f", (), attributes=new),), 1), 7, 1)
    assert logged.files[0].attributes.xattrs == (("user.a", b""),)


def test_a_key_reads_only_the_versions_of_its_paths_and_cannot_lock_for_decades():
    with World(compliance_consent=False) as world:
        user, owner = world.key("k", "/data/own"), world.key("owner", "/data")
        owner.do(m.SetVersioning, "/data", ENABLED, enables_locks=True)
        paths = ["/data/own/f", "/data/other"] * 2
        own, other, *_ = (version_path(path, stamp_of(owner.put(path, overwrite=True)).version_id) for path in paths)
        assert user.do(m.Copy, own, "/data/own/copy").size
        assert user.code(m.Copy, other, "/data/own/stolen") == "access_denied"
        assert owner.code(m.Stat, f"/data/{HISTORY}/other") == "invalid_name"
        (status,) = user.do(m.ListVersioning, "/data/own/f", is_effective=True).entries
        assert (status.path, status.size, status.settings.state) == ("/data/own", 0, ENABLED)
        far = world.state.parts.calendar_ms + 4000 * m.DAY_MS
        assert {
            owner.code(m.SetVersioning, "/data", retention=m.DefaultRetention(COMPLIANCE, years=11)),
            owner.code(m.ChangeVersion, "/data/other", 1, retention=(COMPLIANCE, far)),
            owner.code(m.CommitFile, "/data/new", (), (), 1, lock=VersionLock(COMPLIANCE, far)),
        } == {"invalid_argument"}
        owner.do(m.SetVersioning, "/data", retention=m.DefaultRetention(COMPLIANCE, years=10))
