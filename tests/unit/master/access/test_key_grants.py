"""Keys with several grants: ancestors, moves between grants, and the end of a grant."""

import itertools
import random

import pytest

from dfs.master.raft_state import MasterState
from dfs.net import messages as m
from dfs.net.grants import GRANTS_MAX, GROUPS_MAX
from dfs.net.parts import LOCK_END, FileLock, NewAttributes, PackedFile
from dfs.paths import ancestry, at_inode, is_below, join
from dfs.rules.feature_level import LEVEL_PREVIOUS
from tests.support.in_process.delegates import Delegate
from tests.support.in_process.keys import ALL, EXTENTS, World, content

pytestmark = [pytest.mark.long, pytest.mark.guarantee("A key is confined to its grants")]

READ, LIST, APPEND, WRITE, GOVERN = map(int, m.KeyRights)
HOLDER = b"h" * 16
DIRECTORIES = ["/a", "/a/b", "/a/b/c", "/a/bb", "/a/d", "/e", "/e/f", "/e/f/g", "/h"]


@pytest.fixture
def world():
    with World() as made:
        yield made


def member(world, **grants):
    """Return a key with the home /home and these further grants, each a directory in /p."""
    user = world.key("k", "/home")
    for name, rights in grants.items():
        world.admin.do(m.SetGrant, "k", f"/p/{name}", rights)
    return user


@pytest.mark.parametrize("seed", range(10))
def test_listings_and_totals_match_a_naive_model(world, seed):
    rng, files = random.Random(seed), [f"{path}/file" for path in DIRECTORIES]
    inodes = {path: world.admin.put(path).inode for path in files}
    inodes |= {path: world.admin.do(m.Stat, path).inode for path in ["/", *DIRECTORIES]}
    user, grants = world.key("k", "/h"), {"/h": ALL}
    for path in rng.sample(DIRECTORIES[:-1], 3):
        grants[path] = rng.choice([READ, LIST, APPEND, READ | LIST, ALL])
        world.admin.do(m.SetGrant, "k", path, grants[path])

    def has(right, path):
        return any(rights & right for granted, rights in grants.items() if is_below(path, granted))

    on_the_way = {above for granted in grants for above in ancestry(granted)}
    visible = {path for path in inodes if path in on_the_way or has(LIST, path.rpartition("/")[0] or "/")}
    for path in ["/", *DIRECTORIES]:
        below = sorted(it for it in visible if it != path and is_below(it, path))
        is_ancestor = any(is_below(granted, path) and granted != path for granted in grants)
        for route in (path, at_inode(inodes[path])):
            page, tree = user.send(m.ListDirectory, route, "", 100), user.send(m.ListTree, route, "", 100)
            if not (has(LIST, path) or is_ancestor):
                assert {page.code, tree.code} <= {"access_denied", "conflict"}
                continue
            assert [join(path, it.path) for it in page.entries] == [it for it in below if ancestry(it)[-2] == path]
            assert user.do(m.Stat, route).file_count == sum(it in files for it in below)
            if all(has(LIST, it) or not has(ALL, it) for it in [path, *below]):
                assert sorted(join(path, it.path) for it in tree.entries) == below
            else:
                assert tree.code == "access_denied"
    for path in files:
        assert (user.code(m.Locate, path, takes_inline=True) == "ok") == has(READ, path)


def test_key_sees_ancestors_only_after_its_first_grant(world):
    user = world.key("k", "/home/k")
    assert user.code(m.Stat, "/home") == user.code(m.ListDirectory, "/", "", 10) == "access_denied"
    world.admin.do(m.SetAttributes, "/home", NewAttributes(0o700, 7, 7, xattrs=(("user.a", b"1"),)))
    world.admin.do(m.SetGrant, "k", "/p", READ)
    world.admin.do(m.RemoveGrant, "k", "/p")
    status = user.do(m.Stat, "/home", with_xattrs=True)
    assert (status.mode, status.uid, status.xattrs) == (0o40755, 0, ())
    assert user.send(m.Touch, "/home").details["outside"] == "ancestor"
    assert user.send(m.Stat, "/home/.snapshot").details["outside"] == "yes"
    world.admin.do(m.SetGrant, "k", "/home", APPEND)
    assert user.send(m.ListQuotas, "/home").details["outside"] == "ancestor"


def test_no_move_or_link_gains_a_right(world):
    kinds = {"r": READ | LIST, "a": APPEND, "ra": READ | APPEND, "w": WRITE | APPEND, "all": ALL, "g": ALL | GOVERN}
    user = member(world, **kinds)
    needed = {m.Rename: (WRITE, WRITE), m.Exchange: (WRITE, WRITE), m.Link: (READ | APPEND, APPEND)}
    for number, (source, target, kind) in enumerate(itertools.product(kinds, kinds, [*needed, m.Copy])):
        old, new, before, after = f"/p/{source}/old{number}", f"/p/{target}/new{number}", kinds[source], kinds[target]
        for path in (old, new) if kind is m.Exchange else (old,):
            world.admin.put(path)
        at_source, at_target = needed.get(kind, (READ, APPEND))
        gained = {m.Copy: 0, m.Exchange: before ^ after}.get(kind, after & ~before)
        is_denied = at_source & ~before or at_target & ~after or gained
        assert user.code(kind, old, new) == ("access_denied" if is_denied else "ok"), (kind, source, target)


def test_directory_cannot_move_onto_the_path_of_a_nested_grant(world):
    user = member(world, w=WRITE)
    world.admin.do(m.SetGrant, "k", "/p/w/x/open", READ)
    world.admin.put("/p/w/closed/open/f")
    user.do(m.Delete, "/p/w/x", True)
    assert "more access" in user.send(m.Rename, "/p/w/closed", "/p/w/x").text


def test_undelete_through_a_symbolic_link_gains_no_right(world):
    user = member(world, w=WRITE)
    world.admin.do(m.SetGrant, "k", "/p/w/open", READ)
    world.admin.put("/p/w/closed/f")
    user.do(m.Delete, "/p/w/closed/f")
    user.do(m.RemoveDirectory, "/p/w/closed")
    user.symlink("open", "/p/w/closed")
    assert user.code(m.Undelete, "/p/w/closed/f") == "access_denied"
    world.admin.do(m.SetGrant, "k", "/p/w", READ | WRITE)
    assert user.do(m.Undelete, "/p/w/closed/f").path == "/p/w/open/f"


def test_comparison_shows_extended_attributes_where_the_key_may_read(world):
    user, xattrs = member(world, box=LIST | APPEND), (("user.a", b"1"),)
    for directory, expected in (("/home", xattrs), ("/p/box", ())):
        world.admin.do(m.MakeDirectory, f"{directory}/old")
        world.admin.put(f"{directory}/new/f", attributes=NewAttributes(xattrs=xattrs))
        (found,) = user.do(m.DiffDirectories, f"{directory}/old", f"{directory}/new", (("", ""),)).differences
        assert found.new.status.xattrs == expected


def test_quotas_stay_exact_after_moves_between_grants(world):
    user = member(world, x=ALL)
    for path in ("/home", "/p/x"):
        world.admin.do(m.SetQuota, path, stored_size=8)
    for path in ("/home/a", "/home/b", "/p/x/c"):
        user.put(path)
    user.do(m.Rename, "/home/a", "/p/x/a")
    for kind in (m.Rename, m.Link, m.Copy):
        assert user.send(kind, "/home/b", "/p/x/b").details["directory"] == "/p/x"
    assert [user.do(m.ListQuotas, path).entries[0].stored_size_used for path in ("/home", "/p/x")] == [4, 8]


def test_symbolic_link_leads_neither_to_another_grant_nor_to_more_rights(world):
    user = member(world, x=READ | LIST)
    world.admin.do(m.SetGrant, "k", "/p/x/drafts", ALL)
    user.put("/home/secret")
    world.admin.put("/p/x/final/f")
    world.admin.put("/p/x/final/gone")
    world.admin.do(m.Delete, "/p/x/final/gone")
    user.symlink("/home", "/p/x/drafts/home")
    user.symlink("../final", "/p/x/drafts/final")
    user.do(m.Stat, "/p/x/drafts/final/f")
    for request in ((m.Stat, "home/secret"), (m.Delete, "final/f"), (m.Undelete, "final/gone")):
        assert user.code(request[0], f"/p/x/drafts/{request[1]}") == "access_denied"


def test_batch_overwrites_nothing_where_the_key_may_only_append(world):
    user = member(world, box=APPEND)
    world.admin.put("/p/box/f", b"first")
    files = PackedFile("/home/f", EXTENTS), PackedFile("/p/box/f", EXTENTS)
    (failure,) = user.do(m.CommitMany, content()[0], files, 1, True).failures
    assert (failure.index, failure.code, user.do(m.Stat, "/p/box/f").size) == (1, "access_denied", 5)


def test_missing_directory_disables_only_its_grant(world):
    user = member(world, x=ALL)
    world.admin.do(m.Delete, "/p/x", True)
    assert "'/p/x' of access key 'k' does not exist" in user.send(m.MakeDirectory, "/p/x/d", True).text
    assert [it.path for it in user.do(m.ListDirectory, "/", "", 10).entries] == ["home"]
    assert user.code(m.Stat, "/p") == "not_found"
    user.put("/home/f")


def test_trash_shows_what_was_deleted_where_the_key_may_list(world):
    user = member(world, x=READ | LIST, box=APPEND)
    for directory in ("/home", "/p/x", "/p/box", "/p/other", "/p"):
        world.admin.put(f"{directory}/f")
        world.admin.do(m.Delete, f"{directory}/f")
    assert [entry.path for entry in user.do(m.ListTrash).entries] == ["/home/f", "/p/x/f"]
    assert [user.code(m.Undelete, path) for path in ("/home/f", "/p/x/f")] == ["ok", "access_denied"]


@pytest.mark.parametrize("change", [(m.RemoveGrant,), (m.SetGrant, READ)], ids=["removed", "reduced"])
def test_lost_rights_end_their_locks_tokens_and_feed(world, change):
    user, admin = member(world, x=ALL), world.admin
    kept, lost = (FileLock(user.put(path).inode, 1, True, True, 0, LOCK_END) for path in ("/home/f", "/p/x/f"))
    user.do(m.LockFile, HOLDER, kept, True)
    user.do(m.LockFile, HOLDER, lost, True)
    feed = user.do(m.FollowChanges, 0, 0, user.session, 0)
    token = user.do(m.Allocate, 1).chunks[0].token
    admin.do(m.SetGrant, "k", "/p/y", ALL)
    assert world.state.parts.keys.reductions(world.state.parts.calendar_ms) == ()
    admin.do(change[0], "k", "/p/x", *change[1:])
    assert [admin.do(m.GetLock, HOLDER, it).blocker is None for it in (kept, lost)] == [False, True]
    assert user.code(m.KeepLocks, HOLDER) == "conflict"
    loaded = MasterState()
    loaded.load(world.state.dump())
    assert not loaded.parts.locks.is_expired(user.caller.key_id + HOLDER)
    assert user.do(m.FollowChanges, feed.feed, feed.last, user.session, 0).is_gap
    assert world.state.parts.keys.reductions(world.state.parts.calendar_ms) == ((user.caller.key_id, 2),)
    assert (token[26], user.do(m.Allocate, 1).chunks[0].token[26]) == (1, 2), "the generations of the tokens"
    states = [admin.do(m.GetKey, user.caller.key_id, knows).key.state for knows in (True, False)]
    assert states == [m.KeyState.ACTIVE, m.KeyState.DISABLED], "a gateway of release 0.7 would keep the old rights"


@pytest.mark.parametrize("change", [(m.RemoveGrant,), (m.SetGrant, READ)], ids=["removed", "reduced"])
def test_trash_of_a_lost_grant_does_not_expire_early(world, change):
    user, admin = member(world, x=ALL), world.admin
    admin.do(m.SetQuota, "/home", stored_size=4)
    admin.put("/p/x/f", b"the project")
    user.do(m.Delete, "/p/x/f")
    admin.do(change[0], "k", "/p/x", *change[1:])
    for path in ("/home/a", "/home/b"):
        user.put(path)
        user.do(m.Delete, path)
    assert [entry.path for entry in admin.do(m.ListTrash).entries] == ["/p/x/f", "/home/b"]
    parts = world.state.parts
    assert parts.trash.of_keys.size_of(parts.yielding_accounts(user.caller.key_id)) == 4, "on a full cluster"


@pytest.mark.parametrize("change", [(m.RemoveGrant,), (m.SetGrant, READ)], ids=["removed", "reduced"])
def test_no_mount_delays_the_loss_of_a_right(world, change):
    user, mount = member(world, x=ALL), Delegate(world.key("colleague", "/p/x"))
    mount.do(m.MakeDirectory, "/p/x/d")
    mount.acquire("/p/x/d")
    world.admin.do(change[0], "k", "/p/x", *change[1:])
    assert user.code(m.MakeDirectory, "/p/x/e") == "access_denied"
    assert not mount.is_recalled
    assert world.admin.code(m.SetGrant, "k", "/p/x/d/new", ALL) == "overloaded"


def test_unsent_data_of_a_lost_grant_is_not_saved_in_another(world):
    mount, colleague = Delegate(member(world, x=ALL)), world.key("colleague", "/a")
    world.admin.do(m.SetGrant, "k", "/a", ALL)
    mount.do(m.MakeDirectory, "/p/x/d")
    change = mount.acquire("/p/x/d").change(m.Action.CREATE_FILE, "/p/x/d/secret")
    write = mount.change(m.Action.REPLACE_CONTENT, "/p/x/d/secret")
    world.admin.do(m.RemoveGrant, "k", "/p/x")
    assert mount.write_back(change, write).rejected_from == 0
    assert colleague.do(m.ListTrash).entries == ()
    (saved,) = world.admin.do(m.ListTrash).entries
    assert (saved.path.partition("-")[0], saved.size) == ("/unnamed.rejected", 4)


def test_first_remaining_grant_becomes_the_key_s_directory(world):
    user = member(world, x=READ | LIST)
    key = world.admin.do(m.RemoveGrant, "k", "/home").key
    assert (key.root, key.rights) == ("/p/x", READ | LIST)
    assert user.code(m.Stat, "/home") == "access_denied"
    assert "dfs key revoke" in world.admin.send(m.RemoveGrant, "k", "/p/x").text
    assert world.admin.code(m.RemoveGrant, "k", "/home") == "not_found"
    loaded = MasterState()
    loaded.load(world.state.dump())
    assert list(loaded.parts.keys) == [key]


def test_owner_has_the_groups_of_its_grants_while_they_last(world):
    user = world.key("k", "/home", owner=(1000, 1000))
    world.key("other", "/other", owner=(1001, 1001))
    world.admin.do(m.SetGrant, "other", "/p", ALL, (50,))
    status = world.admin.do(m.Stat, "/p")
    assert (status.mode, status.gid) == (0o42770, 50)
    assert world.admin.do(m.SetGrant, "k", "/p", ALL).key.grants.groups == {50}
    assert user.put("/home/a", attributes=NewAttributes(gid=50)).gid == 50
    assert user.do(m.Copy, "/home/a", "/home/b", preserve=True).gid == 50
    assert user.put("/home/c").gid == 1000
    world.admin.do(m.RemoveGrant, "k", "/p")
    assert user.code(m.SetAttributes, "/home/c", NewAttributes(gid=50)) == "access_denied"


def test_invalid_grant_changes_nothing(world):
    member(world, **{f"d{number}": READ for number in range(GRANTS_MAX - 1)})
    world.admin.put("/home/f")
    world.key("small", "/home")
    before = world.files()
    for code, *fields in (
        ("limit_exceeded", "k", "/new", READ),
        ("limit_exceeded", "small", "/new", READ, tuple(range(GROUPS_MAX + 1))),
        ("invalid_argument", "small", "/new", READ, (-1,)),
        ("invalid_argument", "small", "/new", 0),
        ("not_a_directory", "small", "/home/f", READ),
        ("not_found", "nobody", "/new", READ),
    ):
        assert world.admin.code(m.SetGrant, *fields) == code
    assert world.files() == before
    world.admin.do(m.SetGrant, "k", "/p/d0", ALL)


def test_stale_follower_does_not_deny_a_new_grant():
    with World(("m1", "m2", "m3")) as world:
        user = member(world)
        world.trio.group.cut_off("m2")
        world.admin.do(m.SetGrant, "k", "/p", ALL)
        assert world.run(user.request(m.Stat("/p"), "m2")).code in ("not_leader", "no_quorum")


def test_grants_wait_for_the_end_of_an_upgrade():
    with World(level=LEVEL_PREVIOUS) as world:
        world.key("k")
        assert "finish-upgrade" in world.admin.send(m.SetGrant, "k", "/p", READ).text
