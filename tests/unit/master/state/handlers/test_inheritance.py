"""Every command that creates an entry applies the group, the setgid bit and the default ACL of its directory."""

import itertools
import os
import shutil
import stat
import struct
import subprocess

import pytest

from dfs.master.state.commands import BeginTail
from dfs.master.state.queries.files import regular_file
from dfs.master.state.queries.listings import stat_path
from dfs.net import messages as m
from dfs.net.parts import NewAttributes, PackedFile
from dfs.rules import acl
from dfs.rules.ids import ChunkHandle
from tests.support.in_process.keys import World
from tests.support.in_process.single_master import SERVERS, Master

GROUP = 4321
CREATOR = NewAttributes(creator=(7, 8))


def acl_of(owner, group, other, named=None):
    entries = [(acl.OWNER, owner, 0xFFFFFFFF), (acl.OWNING_GROUP, group, 0xFFFFFFFF), (acl.OTHERS, other, 0xFFFFFFFF)]
    if named is not None:
        entries += [(acl.GROUP, named, 99), (acl.MASK, named | group, 0xFFFFFFFF)]
    return acl.VERSION + b"".join(struct.pack("<HHI", *entry) for entry in sorted(entries))


SHARED = acl_of(7, 5, 0, named=7)


def shared(master, mode=0o2770, default=SHARED, gid=GROUP):
    xattrs = () if default is None else ((acl.DEFAULT, default),)
    master.do(m.MakeDirectory, "/d", attributes=NewAttributes(mode=mode, gid=gid, xattrs=xattrs))
    return master


def described(status):
    return status.mode, status.gid, {name: value for name, value in status.xattrs if name in (acl.ACCESS, acl.DEFAULT)}


def described_locally(path):
    names = [name for name in os.listxattr(path, follow_symlinks=False) if name in (acl.ACCESS, acl.DEFAULT)]
    return path.lstat().st_mode, path.lstat().st_gid, {name: os.getxattr(path, name) for name in names}


@pytest.mark.parametrize(
    ("mode", "default"), list(itertools.product([0o770, 0o2770], [None, SHARED, acl_of(7, 7, 1), acl_of(7, 0, 0, 4)]))
)
def test_new_entries_equal_those_of_the_local_file_system(tmp_path, mode, default):
    gid = GROUP if os.geteuid() == 0 else os.getgroups()[-1] if os.getgroups() else os.getegid()
    local = tmp_path / "d"
    local.mkdir()
    os.chown(local, -1, gid)
    local.chmod(mode)
    try:
        if default is not None:
            os.setxattr(local, acl.DEFAULT, default)
    except OSError:
        pytest.skip("the temporary directory does not support ACLs")
    if shutil.which("mkfifo") is None:
        pytest.skip("coreutils is not installed")
    script = """umask 022; mkdir -p a/b ../source/sub; touch a/b/f ../source/sub/f; ln -s f a/link
        mkfifo a/fifo; chmod 644 a/fifo; touch kept; chmod 604 kept; chmod 750 ../source/sub/f; cp -r ../source copy"""
    subprocess.run(["sh", "-ec", script], cwd=local, check=True)

    master, own = shared(Master(reloads=True), mode, default, gid), (os.geteuid(), os.getegid())
    master.put("/d/a/b/f", attributes=NewAttributes(creator=own))
    master.do(m.CreateFile, "/d/a/link", NewAttributes(creator=own), link=b"f")
    master.do(m.CreateFile, "/d/a/fifo", NewAttributes(mode=stat.S_IFIFO | 0o644, creator=own))
    master.put("/d/kept", attributes=NewAttributes(mode=0o604, creator=own))
    master.put("/source/sub/f", attributes=NewAttributes(mode=0o750, creator=own))
    master.do(m.Copy, "/source", "/d/copy", recursive=True)
    names = [str(path.relative_to(tmp_path)) for path in local.rglob("*")]
    assert len(names) == 9
    assert {name: described(master.stat(f"/{name}")) for name in names} == {
        name: described_locally(tmp_path / name) for name in names
    }


FILES = {
    "CommitFile": lambda master: master.put("/d/x", attributes=CREATOR),
    "CommitMany": lambda master: master.do(m.CommitMany, (), (PackedFile("/d/x", ()),), 1),
    "CommitFiles": lambda master: master.do(m.CommitFiles, (), (PackedFile("/d/x", ()),), 1),
    "CommitTogether": lambda master: master.do(m.CommitTogether, (), (PackedFile("/d/x", ()),), 1),
    "ComposeFile": lambda master: master.do(m.ComposeFile, "/d/x", 1, ()),
    "AppendExtents": lambda master: master.do(m.AppendExtents, "/d/x", (), (), create=True),
    "Touch": lambda master: master.do(m.Touch, "/d/x"),
    "CreateFile": lambda master: master.do(m.CreateFile, "/d/x"),
    "BeginTail": lambda master: master.apply(BeginTail("/d/x", 0, 0, ChunkHandle(b"\1" * 16), SERVERS, 100, True)),
    "CreateTemporary": lambda master: master.do(m.Link, f"/\0{master.do(m.CreateTemporary, '/d').inode}", "/d/x"),
}
DIRECTORIES = {
    "MakeDirectory": lambda master: master.do(m.MakeDirectory, "/d/x"),
    "PutDirectory": lambda master: master.do(m.PutDirectory, "/d/x", 1),
    "CreateKey": lambda master: master.do(m.CreateKey, b"k" * 16, "k", "/d/x", 1, creator=(7, 8)),
    "parent": lambda master: master.do(m.MakeDirectory, "/d/x/y", True),
    "implicit parent": lambda master: master.do(m.ComposeFile, "/d/x/y", 1, ()),
}


@pytest.mark.parametrize("name", [*FILES, *DIRECTORIES])
def test_every_command_applies_the_rule_from_level_4(name):
    new, old = shared(Master()), shared(Master(3))
    for master in (new, old):
        (FILES | DIRECTORIES)[name](master)
    if name in FILES:
        assert described(new.stat("/d/x")) == (0o100660, GROUP, {acl.ACCESS: acl.with_mode(SHARED, 0o660)})
    else:
        assert described(new.stat("/d/x")) == (0o42770, GROUP, {acl.ACCESS: SHARED, acl.DEFAULT: SHARED})
    assert described(old.stat("/d/x")) in itertools.product([0o100644, 0o40755], [0, 8], [{}])


def test_explicit_attributes_win_and_existing_entries_keep_theirs():
    master, own = shared(Master()), acl_of(6, 0, 0, named=4)
    new = NewAttributes(gid=5, xattrs=((acl.ACCESS, own),))
    assert described(master.put("/d/f", attributes=new)) == (0o100640, 5, {acl.ACCESS: own})
    assert described(master.put("/d/f")) == (0o100640, 5, {acl.ACCESS: own})
    assert master.do(m.MakeDirectory, "/d/private", attributes=NewAttributes(mode=0o700)).mode == 0o42700
    master.put("/moved")
    assert described(master.do(m.Rename, "/moved", "/d/moved", whiteout=(0, 0))) == (0o100644, 0, {})
    master.do(m.Rename, "/d/moved", "/moved", overwrite=True, whiteout=(0, 0))
    assert described(master.stat("/d/moved"))[:2] == (stat.S_IFCHR, GROUP)


def test_a_copy_in_steps_equals_an_atomic_copy_and_loses_setgid_with_its_group():
    master = shared(Master())
    master.put("/source/sub/program", attributes=NewAttributes(mode=0o2755, gid=5))
    master.do(m.Copy, "/source", "/d/atomic", recursive=True)
    master.do(m.CopyStep, "/source", "/d/steps", 0, "")
    for name in ("", "/sub", "/sub/program"):
        assert described(master.stat(f"/d/steps{name}")) == described(master.stat(f"/d/atomic{name}"))
    assert described(master.stat("/d/steps/sub/program"))[:2] == (0o100750, GROUP)
    assert described(master.stat("/source/sub/program")) == (0o102755, 5, {})


def test_an_access_key_with_an_owner_inherits_the_group():
    with World() as world:
        user = world.key("team", "/d", owner=(7, 8))
        user.put("/d/source/f")
        world.admin.do(m.SetAttributes, "/d", NewAttributes(mode=0o2775, gid=GROUP))
        user.put("/d/put/f")
        user.do(m.Copy, "/d/source", "/d/atomic", recursive=True)
        user.do(m.CopyStep, "/d/source", "/d/steps", 0, "")
        paths = [f"/d/{name}{inner}" for name in ("put", "atomic", "steps") for inner in ("", "/f")]
        assert {(status.uid, status.gid) for status in (stat_path(world.state.parts, path) for path in paths)} == {
            (7, GROUP)
        }


def test_a_copy_step_into_the_root_directory_gets_the_owner_of_the_key():
    with World() as world:
        user = world.key("team", "/", owner=(7, 8))
        world.admin.put("/source/program", attributes=NewAttributes(mode=0o4755))
        user.do(m.CopyStep, "/source", "/", 0, "a")
        status = stat_path(world.state.parts, "/program")
        assert (status.mode, status.uid, status.gid) == (0o100755, 7, 8)


@pytest.mark.parametrize("default", [b"", b"junk", SHARED + struct.pack("<HHI", acl.MASK, 7, 0)])
def test_a_malformed_default_acl_of_an_earlier_release_is_ignored(default):
    master = shared(Master(), default=default)
    assert described(master.put("/d/a/f")) == (0o100644, GROUP, {})


def test_files_with_an_inherited_acl_share_their_attributes():
    master = shared(Master())
    for name in "ab":
        master.put(f"/d/{name}", attributes=CREATOR)
    assert regular_file(master.state.parts, "/d/a").attributes is regular_file(master.state.parts, "/d/b").attributes
