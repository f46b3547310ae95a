"""`.snapshot/.snapshot/trash` shows what was deleted from a directory, and no more than its former path did."""

import random
import stat

import pytest

from dfs.master.raft_state import MasterState
from dfs.master.state.queries.listings import list_tree
from dfs.master.state.tree import trash_index, trash_view
from dfs.net import messages as m
from dfs.net.parts import NewAttributes
from dfs.net.stamps import stamp_of
from dfs.rules import acl
from dfs.rules.feature_level import LEVEL_PREVIOUS
from tests.support.in_process.keys import World

T = "/.snapshot/.snapshot/trash"
READ, LIST = m.KeyRights.READ, m.KeyRights.LIST
ACL = bytes.fromhex("02000000 01000700ffffffff 02000500d2040000 04000500ffffffff 10000500ffffffff 20000000ffffffff")


@pytest.fixture
def world():
    with World() as made:
        yield made
        loaded = MasterState()
        loading = loaded.begin_load(list(made.state.dump()))
        while not loading.step():
            pass
        loading.install()
        loaded.check_invariants()
        for directory in ["/", *(f"/{it.path}" for it in tree(made.state, "/") if stat.S_ISDIR(it.mode))]:
            assert tree(loaded, directory.rstrip("/") + T) == tree(made.state, directory.rstrip("/") + T)


@pytest.fixture
def admin(world):
    return world.admin


def tree(state, path):
    return list_tree(state.parts, path, "", 1000)[0]


def names(user, path):
    return [entry.path for entry in user.do(m.ListTree, path, "", 1000).entries]


def delete_new(user, path, data=b"data"):
    user.put(path, data)
    return user.do(m.Delete, path).trash_id


def change(user, path, **attributes):
    user.do(m.SetAttributes, path, NewAttributes(**attributes))


def test_an_entry_is_shown_until_it_is_restored_or_expires(admin):
    delete_new(admin, "/d/f"), delete_new(admin, "/d/g"), delete_new(admin, "/d/live/h")
    assert names(admin, "/d" + T) == ["f", "g"]
    assert admin.code(m.Locate, f"/d{T}/f", takes_inline=True) == "ok"
    admin.do(m.Undelete, "/d/f")
    assert names(admin, "/d" + T) == ["g"]
    admin.do(m.EmptyTrash)
    assert names(admin, "/d" + T) == []
    assert admin.code(m.Stat, "/d/.snapshot") == "not_found"


def test_no_listing_leads_to_the_trash_and_snapshots_keep_their_names(admin):
    delete_new(admin, "/d/f")
    assert names(admin, "/d") == names(admin, "/d/.snapshot") == names(admin, "/d/.snapshot/.snapshot") == []
    admin.do(m.CreateSnapshot, "/d", "trash")
    assert names(admin, "/d/.snapshot") == ["trash"]
    assert names(admin, "/d" + T) == ["f"]


@pytest.mark.parametrize("name", ["f", "null", "é" * 127])
def test_the_last_deletion_has_the_name_and_earlier_ones_are_numbered(admin, name):
    first, _ = delete_new(admin, f"/d/{name}", b"1"), delete_new(admin, f"/d/{name}", b"22")
    sizes = {entry.path: entry.size for entry in admin.do(m.ListDirectory, "/d" + T, "", 10).entries}
    assert sizes == {name: 2, f"{name[:48]}.deleted-{first}": 1}
    assert {it: admin.do(m.Stat, f"/d{T}/{it}").size for it in sizes} == sizes
    admin.do(m.Undelete, f"/d/{name}")
    assert names(admin, "/d" + T) == [name]
    assert admin.do(m.Stat, f"/d{T}/{name}").size == 1


@pytest.mark.parametrize("expired_count", [1, 2, 3, 4])
def test_entries_of_one_name_leave_the_index_together(admin, world, monkeypatch, expired_count):
    ids = [delete_new(admin, "/d/f") for _ in range(4)]
    sizes, delete = [], trash_index.delete_sorted
    monkeypatch.setattr(trash_index, "delete_sorted", lambda *it: sizes.append(len(it[1])) or delete(*it))
    world.state.parts.namespace.purge(ids[:expired_count])
    assert (sizes[0], len(names(admin, "/d" + T))) == (expired_count, 4 - expired_count)


def test_long_names_of_one_renamed_directory_get_different_numbered_names(admin):
    first, second = "/d/" + "x" * 254 + "1", "/d/" + "x" * 254 + "2"
    delete_new(admin, f"{first}/f"), admin.do(m.Rename, first, second)
    delete_new(admin, f"{second}/g"), admin.do(m.RemoveDirectory, second)
    delete_new(admin, first), delete_new(admin, second)
    assert sorted(it.rpartition("/")[2] for it in names(admin, "/d" + T) if "/" in it) == ["f", "g"]
    assert len(set(names(admin, "/d" + T))) == 6


def test_a_lookup_examines_a_limited_number_of_former_directories_of_a_name(admin, monkeypatch):
    for number in range(50):
        delete_new(admin, f"/d/build/f{number}"), admin.do(m.RemoveDirectory, "/d/build")
    assert sum("/" in it for it in names(admin, "/d" + T)) == 50
    examined, is_shown = [], trash_view._Deleted._is_shown
    monkeypatch.setattr(trash_view._Deleted, "_is_shown", lambda *it: examined.append(it) or is_shown(*it))
    admin.do(m.Stat, f"/d{T}/build/f49")
    assert len(examined) < 20


def test_a_tree_that_was_deleted_by_entries_is_put_together(admin):
    first = delete_new(admin, "/p/d/s/f", b"old")
    change(admin, "/p/d", mode=0o710, uid=7)
    delete_new(admin, "/p/d/s/f"), delete_new(admin, "/p/d/g")
    admin.do(m.RemoveDirectory, "/p/d/s"), admin.do(m.RemoveDirectory, "/p/d")
    assert names(admin, "/p" + T) == ["d", "d/g", "d/s", "d/s/f"]
    assert names(admin, f"/p{T}/d/s{T}") == ["f", f"f.deleted-{first}"]
    status = admin.do(m.Stat, f"/p{T}/d")
    assert (stat.S_IMODE(status.mode), status.uid) == (0o710, 7)


def test_pages_list_each_name_that_can_be_looked_up_once(admin):
    rand, count = random.Random(1), 0
    for _ in range(120):
        path = "/d/" + rand.choice(["a", "a.b", "a.deleted-3", "a.e", "b"])
        if rand.random() < 0.3:
            delete_new(admin, path + "/f"), admin.do(m.RemoveDirectory, path)
        elif (trash_id := delete_new(admin, path)) and rand.random() < 0.2:
            admin.do(m.EmptyTrash, trash_id)
            continue
        count += 1
    found = []
    while (page := admin.do(m.ListDirectory, "/d" + T, found[-1].path if found else "", 7)).entries:
        found += page.entries
    assert [it.path for it in found] == sorted({it.path for it in found})
    assert count - 1 <= len({it.inode for it in found}) == len(found) <= count  # `a.deleted-3` can hide an `a`
    assert all(admin.do(m.Stat, f"/d{T}/{it.path}").inode == it.inode for it in found)


def test_a_listing_examines_only_its_directory_and_a_limited_number_of_hidden_names(admin, monkeypatch):
    monkeypatch.setattr(trash_view, "SKIPPED_MAX", 2)
    for name in "abc":
        delete_new(admin, f"/d/{name}/f")
    assert names(admin, "/d/a" + T) == ["f"]
    assert admin.code(m.ListDirectory, "/d" + T, "", 10) == "limit_exceeded"
    monkeypatch.undo()


# --- permissions


@pytest.mark.parametrize("changed", ["/p", "/p/d"])
@pytest.mark.parametrize(
    ("attributes", "is_shown"),
    [
        ({"mode": 0o700}, True),
        ({"mode": 0o2770}, True),
        ({"mode": 0o751}, False),
        ({"uid": 9}, False),
        ({"gid": 9}, False),
        ({"xattrs": ((acl.ACCESS, ACL),)}, False),
    ],
)
def test_a_directory_that_admits_more_users_hides_earlier_deletions(admin, changed, attributes, is_shown):
    admin.put("/p/d/old")
    change(admin, changed, mode=0o750)
    admin.do(m.Delete, "/p/d/old")
    change(admin, changed, **attributes)
    assert names(admin, "/p/d" + T) == ["old"] * is_shown
    delete_new(admin, "/p/d/new")
    assert names(admin, "/p/d" + T) == ["new"] + ["old"] * is_shown
    assert (admin.code(m.Stat, f"/p/d{T}/old") == "ok") == is_shown
    admin.do(m.RemoveDirectory, "/p/d")
    assert names(admin, "/p" + T) == ["d", "d/new"] + ["d/old"] * is_shown


def test_a_directory_that_is_opened_before_its_removal_is_hidden(admin):
    admin.put("/p/d/f")
    change(admin, "/p/d", mode=0o700)
    admin.do(m.Delete, "/p/d/f")
    change(admin, "/p/d", mode=0o755)
    admin.do(m.RemoveDirectory, "/p/d")
    assert names(admin, "/p" + T) == []


def test_entries_stay_with_their_former_path_and_directory(world, admin):
    delete_new(admin, "/private/d/f")
    admin.do(m.Rename, "/private/d", "/d"), admin.do(m.MakeDirectory, "/private/d")
    assert names(admin, "/d" + T) == names(admin, "/private/d" + T) == []
    assert names(world.key("new", "/private/d"), "/private/d" + T) == []
    assert names(world.key("above", "/private"), "/private" + T) == ["d", "d/f"]


def test_a_file_that_changes_through_another_link_is_shown_only_to_its_owner(admin):
    admin.put("/p/d/f"), admin.do(m.Link, "/p/d/f", "/other"), admin.do(m.Delete, "/p/d", recursive=True)
    assert stat.S_IMODE(admin.do(m.Stat, f"/p{T}/d/f").mode) == 0o644
    change(admin, "/other", mode=0o664)
    assert stat.S_IMODE(admin.do(m.Stat, f"/p{T}/d/f").mode) == 0o600
    assert [stat.S_IMODE(it.mode) for it in admin.do(m.ListDirectory, f"/p{T}/d", "", 10).entries] == [0o600]


def test_a_deleted_old_version_is_not_shown(world, admin):
    admin.do(m.MakeDirectory, "/d"), admin.do(m.SetVersioning, "/d", m.VersioningState.ENABLED)
    old = stamp_of(admin.put("/d/f"))
    admin.put("/d/f", overwrite=True)
    admin.do(m.DeleteVersions, (m.DeletedVersion("/d/f", version_id=old.version_id),), 1)
    assert len(world.state.parts.trash) == 1
    assert names(admin, "/d" + T) == []


@pytest.mark.parametrize(("rights", "code"), [(READ | LIST, "ok"), (READ, "access_denied"), (LIST, "access_denied")])
def test_a_key_needs_the_read_and_list_rights(world, admin, rights, code):
    delete_new(admin, "/p/d/f"), admin.symlink(f"/p/d{T}/f", "/p/d/link")
    key = world.key("k", "/p/d", rights)
    assert [key.code(m.Locate, path, takes_inline=True) for path in (f"/p/d{T}/f", "/p/d/link")] == [code, code]
    assert key.code(m.ListDirectory, "/p" + T, "", 10) == "access_denied"


# --- commands


def test_only_a_copy_of_a_file_may_name_the_trash(world, admin):
    delete_new(admin, "/d/f"), delete_new(admin, "/d/s/f"), admin.do(m.RemoveDirectory, "/d/s")
    before, file = world.files(), f"/d{T}/f"
    assert admin.code(m.Copy, f"/d{T}/s", "/s", recursive=True) == "invalid_argument"
    assert admin.code(m.Copy, "/d/.snapshot", "/s", recursive=True) == "not_found"
    assert admin.code(m.RestoreSnapshot, "/d", ".snapshot", inner="trash/f") == "not_found"
    assert admin.code(m.Link, file, "/f") == admin.code(m.Rename, file, "/f") == "read_only"
    assert admin.code(m.Delete, file) == admin.code(m.SetAttributes, file, NewAttributes(mode=0)) == "read_only"
    assert world.files() == before
    admin.do(m.Copy, file, "/f"), admin.do(m.EmptyTrash)
    assert admin.do(m.Stat, "/f").size == 4


def test_the_paths_do_not_exist_before_the_upgrade_is_finished():
    with World(level=LEVEL_PREVIOUS) as world:
        delete_new(admin := world.admin, "/d/f")
        assert admin.code(m.Copy, f"/d{T}/f", "/f") == admin.code(m.Stat, "/d" + T) == "not_found"
