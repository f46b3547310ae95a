"""Who owns what an access key creates, and which group it gets."""

import stat

import pytest

from dfs.net import messages as m
from dfs.net.parts import NewAttributes, PackedFile
from tests.support.in_process.keys import EXTENTS, World, content

ALICE, BOB, GATEWAY, LAB = (2001, 2001), (2002, 2002), (999, 999), 5000
BY_GATEWAY = NewAttributes(creator=GATEWAY, umask=0o022)


@pytest.fixture
def world():
    with World() as made:
        made.admin.do(m.MakeDirectory, "/data")
        made.admin.do(m.MakeDirectory, "/data/home", True, NewAttributes(0o700, *ALICE))
        made.admin.do(m.MakeDirectory, "/data/lab", True, NewAttributes(0o2770, 0, LAB))
        made.admin.put("/data/source/file", attributes=NewAttributes(0o6755, creator=BOB))
        yield made


def status_of(world, path):
    return world.admin.do(m.Stat, path, is_itself=True)


def owner_of(world, path):
    status = status_of(world, path)
    return status.uid, status.gid


def create_all(user, top, new):
    """Create entries with each kind of command, and return their paths."""
    user.put(f"{top}/implied/put", attributes=new, root_depth=1)
    user.do(m.CommitMany, content()[0], (PackedFile(f"{top}/packed", EXTENTS, attributes=new),), 1)
    user.do(m.ComposeFile, f"{top}/composed", 1, (m.FileRange("/data/source/file", 0, 0, 4),), attributes=new)
    user.do(m.MakeDirectory, f"{top}/directory", attributes=new)
    user.do(m.PutDirectory, f"{top}/object", 1, attributes=new)
    user.do(m.CreateFile, f"{top}/link", new, link=b"put")
    user.do(m.Touch, f"{top}/touched", attributes=new)
    names = "implied", "implied/put", "packed", "composed", "directory", "object", "link", "touched"
    return [f"{top}/{name}" for name in names]


def test_what_a_key_creates_belongs_to_the_owner_of_the_directory(world):
    paths = create_all(world.key("k"), "/data/home", BY_GATEWAY)
    assert {path: owner_of(world, path) for path in paths} == dict.fromkeys(paths, ALICE)


@pytest.mark.parametrize("case", ["mount", "cluster secret", "directory of root", "key with an owner"])
def test_the_creator_stays_the_owner(world, case):
    user = world.key("k", owner=GATEWAY if case == "key with an owner" else None)
    paths = create_all(
        world.admin if case == "cluster secret" else user,
        "/data" if case == "directory of root" else "/data/home",
        NewAttributes(creator=GATEWAY) if case == "mount" else BY_GATEWAY,
    )
    assert {owner_of(world, path) for path in paths} == {GATEWAY}


def test_a_key_cannot_make_a_program_that_runs_as_the_owner_of_the_directory(world):
    user = world.key("k")
    user.put("/data/home/put", attributes=NewAttributes(0o6755, creator=GATEWAY, umask=0))
    user.do(m.CreateFile, "/data/home/created", NewAttributes(0o6755, creator=GATEWAY, umask=0))
    user.do(m.Copy, "/data/source", "/data/home/copy", recursive=True)
    for path in ("/data/home/put", "/data/home/created", "/data/home/copy/file"):
        assert (owner_of(world, path), stat.S_IMODE(status_of(world, path).mode)) == (ALICE, 0o755)


def test_replaced_files_and_preserving_copies_keep_their_owner(world):
    user = world.key("k")
    user.do(m.Copy, "/data/source/file", "/data/home/file", preserve=True)
    user.put("/data/home/file", attributes=BY_GATEWAY, overwrite=True)
    user.do(m.Copy, "/data/source/file", "/data/home/file", overwrite=True)
    assert owner_of(world, "/data/home/file") == BOB


@pytest.mark.parametrize(("requested", "given"), [(LAB, LAB), (0, LAB), (ALICE[1], ALICE[1])])
def test_a_group_that_a_key_cannot_preserve_gives_way_to_that_of_a_setgid_directory(world, requested, given):
    user = world.key("k", owner=ALICE)
    paths = create_all(user, "/data/lab", NewAttributes(uid=BOB[0], gid=requested, umask=0o022))
    assert {owner_of(world, path) for path in paths[1:]} == {(ALICE[0], given)}


def test_a_key_with_an_owner_can_set_only_the_group_that_it_could_inherit(world):
    user = world.key("k", owner=ALICE)
    user.put("/data/lab/file", attributes=NewAttributes(gid=ALICE[1]))
    user.put("/data/home/file")
    assert user.code(m.SetAttributes, "/data/lab/file", NewAttributes(gid=LAB + 1)) == "access_denied"
    assert user.code(m.SetAttributes, "/data/home/file", NewAttributes(gid=LAB)) == "access_denied"
    assert user.do(m.SetAttributes, "/data/lab/file", NewAttributes(gid=LAB)).gid == LAB


@pytest.mark.parametrize(
    ("path", "owner", "expected"),
    [
        ("/home/bob", BOB, (0o700, *BOB)),
        ("/data/lab/bob", BOB, (0o2700, BOB[0], LAB)),
        ("/home/service", None, (0o755, 0, 0)),
        ("/data/lab", BOB, (0o2770, 0, LAB)),
    ],
)
def test_only_the_new_directory_of_a_key_with_an_owner_is_private(world, path, owner, expected):
    world.key("k", path, owner=owner)
    status = status_of(world, path)
    assert (stat.S_IMODE(status.mode), status.uid, status.gid) == expected
    parent = status_of(world, path.rpartition("/")[0])
    assert (parent.uid, parent.mode & 0o050) == (0, 0o050)
