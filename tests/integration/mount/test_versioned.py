"""Real programs in a versioned directory on a mount."""

import os
import shutil
import zipfile

import pytest

from dfs.net import messages as m
from dfs.net.stamps import LockMode, version_path
from tests.support.mount.fuse_mounts import mounted_pair
from tests.support.tiers import sampled

pytestmark = pytest.mark.long

TIMEOUT_S = 900.0
SAVES = {  # each changes the file f from the text $old to $new
    "redirect": "echo $new > f",
    "sed": "sed -i s/$old/$new/ f",
    "rsync": "echo $new > $LOCAL; rsync -I $LOCAL f",
    "vim by rename": "vim -Nu NONE -i NONE -es +'set backupskip= backupcopy=no' +s/$old/$new/ +wq f </dev/null",
    "vim in place": "vim -Nu NONE -i NONE -es +'set backupskip= backupcopy=yes' +s/$old/$new/ +wq f </dev/null",
    "cp": "echo $new > $LOCAL; cp $LOCAL f",
}
GIT = """
    export GIT_CONFIG_GLOBAL=/dev/null EMAIL=a@a GIT_AUTHOR_NAME=a GIT_COMMITTER_NAME=a
    git init -q --template= one; cd one; mkdir a
    for i in $(seq 120); do echo $i > a/$i; done
    git add .; git commit -qm first; git mv a b; git commit -qm second
    cd ..; git clone -q one two; mv two three; mv three ..; mv ../three .
    cd three; git gc -q; git fsck --strict; git status --porcelain; ls; cd ..; rm -rf one three; ls -A
"""
LINKS = """
    mkdir tree; echo one > tree/a; ln tree/a tree/b; echo two > tree/c; tar -cf tree.tar tree
    mkdir untarred; tar -xf tree.tar -C untarred; cp -a tree copied
    rsync -aH tree/ monday; echo three > tree/c; rsync -aH --link-dest=../monday tree/ tuesday
    echo four > new; ln new published; rm new; echo more >> untarred/tree/a
    for name in $(find . -type f ! -name '*.tar' | sort); do echo $name $(stat -c %h $name) $(cat $name); done
"""


@pytest.fixture(scope="module")
def pair(tmp_path_factory):
    with mounted_pair(tmp_path_factory.mktemp("versioned").resolve(), TIMEOUT_S) as found:
        found.timeout_s = TIMEOUT_S
        yield found


@pytest.fixture
def client(pair):
    with pair.cluster.client() as made:
        yield made


@pytest.fixture(scope="module", params=sampled(["sync", "async"], ["sync"]))
def mount_point(pair, request):
    if request.param == "sync":
        yield pair.first
        return
    (place := pair.first.with_name("async")).mkdir()
    pair.dfs("mount", "-o", "close=async", str(place))
    yield place
    pair.dfs("umount", str(place))


@pytest.fixture
def locked(client, mount_point, tmp_path):
    """A directory on the mount with a default retention."""
    (place := mount_point / tmp_path.name).mkdir()
    retention = m.DefaultRetention(LockMode.COMPLIANCE, 1)
    client.versioning.set(f"/{place.name}", m.VersioningState.ENABLED, retention=retention)
    return place


def versions(client, directory, key):
    found = client.objects(directory).list_versions(key, is_exact=True).versions
    paths = [version_path(f"{directory}/{key}", it.stamp.version_id) for it in found if not it.stamp.is_marker]
    return [client.read_file(path)[1] for path in paths]


def contents(client, directory, key):
    return [it.decode().strip() for it in versions(client, directory, key)]


def write_and_sync(file, data, offset=0):
    os.pwrite(file.fileno(), data, offset)
    os.fsync(file)


@pytest.mark.guarantee("A version keeps its bytes")
@pytest.mark.parametrize("name", SAVES)
def test_each_save_leaves_one_version(pair, client, mount_point, tmp_path, name):
    if name != "redirect" and shutil.which(name.split()[0]) is None:
        pytest.skip(f"{name.split()[0]} is not installed")
    (place := mount_point / tmp_path.name).mkdir()
    pair.shell("echo one > f", place)
    client.versioning.set(f"/{place.name}", m.VersioningState.ENABLED)
    steps = [f"old={old} new={new}; {SAVES[name]}" for old, new in (("one", "two"), ("two", "three"), ("three", "4"))]
    assert pair.shell("\n".join([f"LOCAL={tmp_path}/f", *steps, "ls -A"]), place) == "f\n"
    assert contents(client, f"/{place.name}", "f") == ["4", "three", "two", "one"]


def test_a_descriptor_of_a_deleted_file_cannot_change_its_version(pair, client):
    client.make_directory("/locked")
    client.versioning.set("/locked", m.VersioningState.ENABLED, retention=m.DefaultRetention(LockMode.COMPLIANCE, 1))
    script = "cd locked; echo kept > f; exec 3<>f; rm f; echo lost >&3; cat /dev/fd/3; exec 3>&-"
    assert pair.shell(script) == "lost\n"
    assert contents(client, "/locked", "f") == ["kept"]


@pytest.mark.parametrize("existing", [[], [b"old"]])
def test_an_archive_that_is_being_written_is_one_version(client, locked, existing):
    for data in existing:
        (locked / "f").write_bytes(data)
    with (locked / "f").open("wb") as file, zipfile.ZipFile(file, "w") as archive:
        for number in range(4):
            with archive.open(f"table{number}", "w") as member:  # its header is completed afterwards
                member.write(os.urandom(100 * 16**number))
                file.flush()
                os.fsync(file)
            os.close(os.dup(file.fileno()))  # as when the program starts another
    assert versions(client, f"/{locked.name}", "f") == [(locked / "f").read_bytes(), *existing]


def test_a_preallocated_download_is_one_version(client, locked):
    with (locked / "f").open("wb") as file:
        file.truncate(6)
        for offset in 4, 0, 2:
            write_and_sync(file, b"%02d" % offset, offset)
        (locked / "f").touch()
        file.truncate(5)
    assert contents(client, f"/{locked.name}", "f") == ["00020"]


@pytest.mark.guarantee("A locked version cannot be removed")
def test_no_other_handle_continues_a_file(client, locked):
    with (locked / "f").open("wb") as creator:
        write_and_sync(creator, b"1")
        with (locked / "f").open("r+b") as other:
            write_and_sync(other, b"2")
            write_and_sync(other, b"3")
            os.pwrite(other.fileno(), b"4", 1)
            write_and_sync(creator, b"5")  # this commit has both writes, so neither writer may discard it
        write_and_sync(creator, b"6")
    with (locked / "f").open("r+b") as later:
        write_and_sync(later, b"7")
    assert contents(client, f"/{locked.name}", "f") == ["74", "64", "54", "3", "2", "1"]


def test_a_save_that_truncates_after_its_fsync_leaves_no_mixture(client, mount_point, tmp_path):
    (place := mount_point / tmp_path.name).mkdir()
    client.versioning.set(f"/{place.name}", m.VersioningState.ENABLED)
    (place / "f").write_bytes(b"the old text")
    for text in b"shorter", b"short", b"a longer text", b"last":
        with (place / "f").open("r+b") as file:
            write_and_sync(file, text)
            file.truncate(len(text))
    # The longer text has not settled, and nothing distinguishes it from a change of a database.
    assert contents(client, f"/{place.name}", "f") == ["last", "short", "shorter", "the old text"]


def test_a_save_that_truncates_first_is_kept(client, mount_point, tmp_path):
    (place := mount_point / tmp_path.name).mkdir()
    client.versioning.set(f"/{place.name}", m.VersioningState.ENABLED)
    (place / "f").write_bytes(b"the old text")
    with (place / "f").open("r+b") as file:
        file.truncate(3)
        write_and_sync(file, b"one")
    with (place / "f").open("r+b") as file:
        write_and_sync(file, b"two")
    assert contents(client, f"/{place.name}", "f") == ["two", "one", "the old text"]


@pytest.mark.skipif(not shutil.which("rsync"), reason="rsync is not installed")
def test_hard_links_work_as_in_a_local_directory(pair, locked, tmp_path):
    assert pair.shell(LINKS, locked) == pair.shell(LINKS, tmp_path)


@pytest.mark.full
def test_git_and_mv_work(pair, client, mount_point, tmp_path):
    (place := mount_point / tmp_path.name).mkdir()
    client.versioning.set(f"/{place.name}", m.VersioningState.ENABLED)
    assert pair.shell(GIT, place) == "b\n"
    assert contents(client, f"/{place.name}", "one/a/7") == contents(client, f"/{place.name}", "one/b/7") == ["7"]
