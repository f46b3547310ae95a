"""Real programs in a versioned directory on a mount."""

import shutil

import pytest

from dfs.net import messages as m
from dfs.net.stamps import LockMode, version_path
from tests.support.mount.fuse_mounts import mounted_pair
from tests.support.tiers import sampled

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


def contents(client, directory, key):
    versions = client.objects(directory).list_versions(key, is_exact=True).versions
    paths = [version_path(f"{directory}/{key}", it.stamp.version_id) for it in versions if not it.stamp.is_marker]
    return [client.read_file(path)[1].decode().strip() for path in paths]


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
    script = "cd locked; echo kept > f; ! ln f g 2>&1; exec 3<>f; rm f; echo lost >&3; cat /dev/fd/3; exec 3>&-"
    assert pair.shell(script).endswith("Operation not permitted\nlost\n")
    assert contents(client, "/locked", "f") == ["kept"]


@pytest.mark.full
def test_git_and_mv_work(pair, client, mount_point, tmp_path):
    (place := mount_point / tmp_path.name).mkdir()
    client.versioning.set(f"/{place.name}", m.VersioningState.ENABLED)
    assert pair.shell(GIT, place) == "b\n"
    assert contents(client, f"/{place.name}", "one/a/7") == contents(client, f"/{place.name}", "one/b/7") == ["7"]
