"""Compare `dfs cp -a` with GNU `cp -a` on generated trees, in one command and in steps.

SEEDS=500 runs more cases and SEED=7 repeats one. Owners and devices are included only when the test runs as root.
"""

import os
import random
import stat
import struct
import subprocess
from pathlib import Path

import pytest
from click.testing import CliRunner

from dfs.cli.context import Cli
from dfs.cli.group import cli
from dfs.master.state.handlers import tree_commands, tree_steps
from dfs.net.parts import DEVICE_XATTR, NewAttributes
from dfs.rules import acl
from tests.differential.differences import seeds
from tests.support.in_process.cluster import MemoryCluster

pytestmark = pytest.mark.long

IS_ROOT = os.geteuid() == 0
KINDS = ["directory"] * 3 + ["file"] * 3 + ["hard link"] * 4 + ["symlink", "fifo"] + ["device"] * IS_ROOT


@pytest.fixture(scope="module")
def client(tmp_path_factory):
    with MemoryCluster(tmp_path_factory.mktemp("cluster")) as cluster, cluster.client() as client:
        yield client
        cluster.masters[0].state.check_invariants()


def access_list(user):
    entries = [(acl.OWNER, 7, -1), (acl.USER, 5, user), (acl.OWNING_GROUP, 4, -1), (acl.MASK, 6, -1)]
    return acl.VERSION + b"".join(struct.pack("<HHi", *entry) for entry in [*entries, (acl.OTHERS, 0, -1)])


def create(rng, client, top):
    """Create the same entries at the same paths on the local disk and in the cluster; return the paths."""
    directories, files = [f"{top}/tree", f"{top}/shared"], []
    for path in directories:
        Path(path).mkdir()
        client.make_directory(path, parents=True)
    for number in range(40):
        parent = rng.choice([directories[0], *directories[2:]])
        path, kind = f"{parent}/{rng.choice('amz')}{number}", rng.choice(KINDS)
        if kind == "directory":
            Path(path).mkdir()
            client.make_directory(path)
        elif kind == "hard link" and files:
            path, other = rng.choice([path] * 4 + [f"{top}/outside{number}"]), rng.choice(files)
            os.link(other, path, follow_symlinks=False)
            client.link(other, path, follow_symlinks=False)
        elif kind == "symlink":
            Path(path).symlink_to("../a1")
            client.symlink("../a1", path)
        elif kind in ("fifo", "device"):
            mode, device = (stat.S_IFIFO, 0) if kind == "fifo" else (stat.S_IFCHR, os.makedev(1, 3))
            os.mknod(path, mode, device)
            client.create_file(path, NewAttributes(mode=mode, xattrs=((DEVICE_XATTR, b"1:3"),) if device else ()))
        else:
            Path(path).write_bytes(content := rng.randbytes(rng.randrange(50)))
            client.put(content, path)
        (directories if kind == "directory" else files).append(path)
    return directories + files


def decorate(rng, system, path):
    """Set random attributes through `os` or a client."""
    mode, is_shared = os.lstat(path).st_mode, path.endswith("/shared")
    if IS_ROOT:
        system.chown(path, rng.randrange(3), 9 if is_shared else rng.randrange(3), follow_symlinks=False)
    if not stat.S_ISLNK(mode):
        if rng.random() < 0.3:
            system.setxattr(path, acl.ACCESS, access_list(rng.randrange(9)))
        if stat.S_ISDIR(mode) and (is_shared or rng.random() < 0.3):
            system.setxattr(path, acl.DEFAULT, access_list(rng.randrange(9)))
        system.chmod(path, 0o2770 if is_shared else rng.randrange(0o10000) | 0o700)
    if stat.S_ISDIR(mode) or stat.S_ISREG(mode):
        system.setxattr(path, "user.note", rng.randbytes(4))
    system.utime(path, ns=(0, rng.randrange(-(10**18), 2 * 10**18)), follow_symlinks=False)


def local_entry(path):
    one = os.lstat(path)
    xattrs = {
        name: os.getxattr(path, name, follow_symlinks=False) for name in os.listxattr(path, follow_symlinks=False)
    }
    if one.st_rdev:
        xattrs[DEVICE_XATTR] = b"%d:%d" % (os.major(one.st_rdev), os.minor(one.st_rdev))
    content = bytes(Path(path).readlink()) if stat.S_ISLNK(one.st_mode) else b""
    if stat.S_ISREG(one.st_mode):
        content = Path(path).read_bytes()
    count = 1 if stat.S_ISDIR(one.st_mode) else one.st_nlink
    return one.st_ino, one.st_mode, one.st_uid, one.st_gid, one.st_mtime_ns, count, xattrs, content


def stored_entry(client, path):
    one, names = client.lstat(path), client.listxattr(path, follow_symlinks=False)
    xattrs = {name: client.getxattr(path, name, follow_symlinks=False) for name in names}
    content = bytes(client.read_file(path)[1]) if stat.S_ISREG(one.mode) else one.link
    return one.inode, one.mode, one.uid, one.gid, one.mtime_ns, one.link_count, xattrs, content


def described(entries):
    """Replace each inode number with the first path that has it."""
    firsts = {}
    return {path: (firsts.setdefault(inode, path), *rest) for path, (inode, *rest) in sorted(entries.items())}


@pytest.mark.parametrize("seed", seeds(4))
def test_archive_copy_equals_that_of_gnu_cp(client, tmp_path, monkeypatch, seed):
    rng, top = random.Random(seed), str(tmp_path)
    if seed % 2:
        monkeypatch.setattr(tree_commands, "SUBTREE_MAX", 5)
        monkeypatch.setattr(tree_steps, "STEP_MAX", rng.randint(1, 5))
    try:
        for path in create(rng, client, top):
            for system in (os, client):
                decorate(random.Random(f"{seed}{path[len(top) :]}"), system, path)
    except (PermissionError, NotImplementedError) as error:
        pytest.skip(f"the local file system refuses an attribute or a device: {error}")
    client.snapshots.create(top, "s")
    source, target = f"{top}/.snapshot/s/tree" if seed % 4 > 1 else f"{top}/tree", f"{top}/shared/copy"

    # GNU cp runs outside the setgid directory, because it fails to clear that bit on some of the directories it copies.
    subprocess.run(["cp", "-a", f"{top}/tree", f"{top}/copy"], check=True)
    Path(top, "copy").rename(target)
    result = CliRunner().invoke(cli, ["cp", "-a", source, target], obj=Cli(client=client), catch_exceptions=False)

    assert (result.exit_code, result.stdout) == (0, "")
    local = [str(path) for path in tmp_path.rglob("*") if path.name != "shared"]
    stored = [path for path, _ in client.walk(top) if not path.endswith("/shared")]
    expected = described({path: local_entry(path) for path in local})
    assert described({path: stored_entry(client, path) for path in stored}) == expected


@pytest.mark.parametrize("inherited", ["group", "default ACL"])
def test_archive_copy_warns_if_it_lacks_what_its_directory_passes_on(client, tmp_path, inherited):
    def warnings(flag, source, target):
        result = CliRunner().invoke(cli, ["cp", flag, f"{top}/{source}", f"{top}/{target}"], obj=Cli(client=client))
        assert result.exit_code == 0
        return result.stderr

    top = str(tmp_path)
    client.put(b"", f"{top}/private/file", parents=True)
    client.make_directory(f"{top}/team")
    if inherited == "group":
        client.set_attributes(f"{top}/team", NewAttributes(mode=0o2770, gid=54321))
    else:
        client.setxattr(f"{top}/team", acl.DEFAULT, access_list(7))
    for source in "private", "private/file":
        assert f"does not inherit the {inherited} of" in warnings("-a", source, "team")
    assert warnings("-a", "private", "elsewhere") == warnings("-r", "private", "team/shared") == ""
    client.chmod(f"{top}/team/shared/file", 0o777)
    assert warnings("-a", "team/shared", "team/again") == warnings("-p", "team/shared/file", "team/program") == ""
