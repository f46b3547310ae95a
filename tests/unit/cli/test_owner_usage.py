"""`dfs du --by-owner` divides the usage of `du` and of a quota among owners; it, `df` and `find` follow grants."""

import itertools
import json

import pytest
from click.testing import CliRunner

from dfs.cli.context import Cli
from dfs.cli.group import cli
from dfs.client import DfsClient, VersioningState
from dfs.client.rpc.connections import ClusterAccess
from tests.support.in_process.cluster import MemoryCluster
from tests.support.in_process.commands import Dfs

pytestmark = pytest.mark.long

ANN, BOB = 54321, 54322  # without names on this machine
_numbers = itertools.count()


@pytest.fixture(scope="module")
def admin(tmp_path_factory):
    with MemoryCluster(tmp_path_factory.mktemp("cluster"), chunk_servers=2, replication=2) as made, made.client() as it:
        yield it


@pytest.fixture
def top(admin):
    admin.make_directory(path := f"/project{next(_numbers)}")
    admin.quotas.set(path, names=1000)
    return path


def put(client, path, size, uid, **options):
    client.put(bytes(size), path, parents=True, overwrite=True, **options)
    client.chown(path, uid, uid)


def by_owner(client, *arguments):
    """Return (uid, size, stored size, stored size of old versions, names) for each row."""
    fields = "uid", "size", "stored_size", "versions_stored_size", "names"
    return [tuple(map(it.get, fields)) for it in json.loads(Dfs(client)("du", "--by-owner", "--json", *arguments))]


def assert_adds_up(client, path):
    _, size, stored_size, _, names = zip(*by_owner(client, path), strict=True)
    (total,), (quota,) = json.loads(Dfs(client)("du", "-s", "--json", path)), client.quotas.list(path)
    assert (sum(size), sum(stored_size)) == (total["size"], total["stored_size"])
    assert (sum(stored_size), sum(names)) == (quota.stored_size_used, quota.names_used)


def test_entries_count_as_for_the_quota(admin, top):
    admin.make_directory(uploads := f"{top}/.s3-uploads")
    admin.chown(uploads, BOB, BOB)
    put(admin, f"{uploads}/00001", 300, BOB)
    put(admin, f"{top}/.big.dfs-part", 20, BOB)
    admin.symlink("abc", f"{top}/symbolic")
    admin.chown(f"{top}/symbolic", BOB, BOB, follow_symlinks=False)
    put(admin, f"{top}/linked", 100, ANN, replication=1)
    admin.link(f"{top}/linked", f"{top}/link")
    put(admin, f"{top}/sparse", 0, ANN, replication=1)
    admin.truncate(f"{top}/sparse", 400)
    put(admin, f"{top}/deleted", 5000, ANN)
    admin.snapshots.create(top, "kept")
    admin.delete(f"{top}/deleted")
    assert by_owner(admin, top) == [(BOB, 320, 640, 0, 4), (ANN, 600, 600, 0, 3)]
    assert_adds_up(admin, top)


def test_old_versions_count_for_their_owners(admin, top):
    admin.make_directory(inner := f"{top}/versioned")
    admin.chown(inner, ANN, ANN)
    admin.versioning.set(inner, VersioningState.ENABLED)
    put(admin, f"{inner}/replaced", 100, ANN)
    put(admin, f"{inner}/replaced", 10, BOB)
    put(admin, f"{inner}/deleted", 1000, BOB)
    admin.delete(f"{inner}/deleted")
    *owned, rest = by_owner(admin, top)
    assert owned == [(BOB, 1010, 2020, 2000, 2), (ANN, 100, 200, 200, 2)]
    assert rest[:4] == (None, 0, 0, 0)
    assert Dfs(admin).warnings("du", "--by-owner", top) == ""
    assert_adds_up(admin, top)
    admin.symlink(top, f"{top}-link")
    assert by_owner(admin, f"{top}-link") == [*owned, rest]
    admin.snapshots.create(top, "kept")
    assert "old versions that cannot be listed" in Dfs(admin).warnings("du", "--by-owner", f"{top}/.snapshot/kept")
    assert "old versions, which --stale cannot list" in Dfs(admin).warnings("du", "--by-owner", "--stale", "9", top)


def test_versions_of_unfinished_uploads_are_not_lost(admin, top):
    admin.versioning.set(top, VersioningState.ENABLED)
    for size in (100, 10):
        put(admin, f"{top}/.s3-uploads/part", size, ANN)
    assert_adds_up(admin, top)


def test_options_and_several_paths(admin, top):
    dfs = Dfs(admin)
    assert by_owner(admin, top) == []
    assert dfs("du", "--by-owner", "-c", top).split()[5:] == [b"0", b"0", b"0", b"0", b"total"]
    put(admin, f"{top}/a/f", 1024, ANN)
    put(admin, f"{top}/b/f", 2048, 0)
    put(admin, f"{top}/f", 512, ANN)
    assert dfs("du", "--by-owner", "-sch", f"{top}/*").decode().splitlines() == [
        "SIZE  STORED  VERSIONS  NAMES  OWNER",
        "2.0K    4.0K         0      1  root",
        "1.5K    3.0K         0      2  54321",
        "3.5K    7.0K         0      3  total",
    ]
    assert "mutually exclusive" in dfs.error("du", "--by-owner", "-d", "1", top)
    assert f"{top}/missing" in dfs.error("du", "--by-owner", top, f"{top}/missing")


def test_overlapping_paths_count_once(admin, top):
    put(admin, f"{top}/a/b/f", 100, ANN)
    put(admin, f"{top}/ab/f", 7, BOB)
    admin.symlink("a", f"{top}/alias")
    admin.symlink("../ab", f"{top}/a/outside")
    admin.snapshots.create(f"{top}/a", "kept")

    def sizes(*names):
        rows = by_owner(admin, *(f"{top}/{name}" for name in names))
        return {uid: size for uid, size, *_ in rows if size}

    for names in ("a a", "a a/b", "a/b/f a", "alias a/b", "a alias/b/*", "a/b/f alias/b/f"):
        assert sizes(*names.split()) == {ANN: 100}, names
    assert by_owner(admin, top, f"{top}/*") == by_owner(admin, top)
    assert sizes("a", "ab") == sizes("a", "a/outside") == {ANN: 100, BOB: 7}
    assert sizes("a", "a/.snapshot/kept", "a/.snapshot/kept/b") == {ANN: 200}


@pytest.fixture
def member(admin, top):
    """Yield the client of a key that has two of the three directories in `top`. One of them has an old version."""
    for name, size, uid in (("home/ann/f", 1, ANN), ("home/bob/f", 7000, BOB), ("work/f", 200, BOB)):
        put(admin, f"{top}/{name}", size, uid)
    admin.versioning.set(f"{top}/work", VersioningState.ENABLED)
    put(admin, f"{top}/work/f", 30, ANN)
    file = admin.keys.key_file(admin.keys.create(top[1:], f"{top}/home/ann", "read,list,write"))
    admin.keys.grant(top[1:], f"{top}/work", "read,list,write")
    with DfsClient(ClusterAccess(file.key.cluster, file.masters, key=file.key)) as client:
        yield client


def test_ancestors_show_the_usage_and_files_of_the_grants(member, top):
    dfs = Dfs(member)
    assert by_owner(member, "/")[:2] == [(BOB, 200, 400, 400, 1), (ANN, 31, 62, 0, 2)]
    assert sum(row[1] for row in by_owner(member, "/")) == 231
    assert dfs("du", top).decode().split() == ["1", "2", f"{top}/home", "230", "460", f"{top}/work"]
    assert "200 B in 1 old version" in dfs.warnings("du", "-s", "/")
    space = json.loads(dfs("df", "--json", top))
    assert (space["live_size"], space["versions"]["size"]) == (231, 200)
    files = [f"{top}/home/ann/f", f"{top}/work/f"]
    for tests in ("-type f", f"-user {ANN}", "-size +0", "-type f -mmin -60", "-maxdepth 9 -size +0"):
        assert dfs("find", "/", *tests.split()).decode().split() == files, tests
    dfs("find", "/", "-size", "+0", "-delete")
    assert dfs("find", "/", "-empty").decode().split() == [f"{top}/home/ann", f"{top}/work"]


def test_a_grant_without_the_list_right_does_not_hide_the_others(admin, member, top):
    put(admin, f"{top}/inbox/secret", 9000, BOB)
    put(admin, f"{top}/inbox/ann/f", 4, ANN)
    put(admin, f"{top}/drop/secret", 9000, BOB)
    for name, rights in (("drop", "write"), ("inbox", "write"), ("inbox/ann", "list")):
        admin.keys.grant(top[1:], f"{top}/{name}", rights)

    def run(*words):
        result = CliRunner().invoke(cli, words, obj=Cli(client=member), catch_exceptions=False)
        (error,) = [line for line in result.stderr.splitlines() if "old version" not in line]
        assert result.exit_code, result.output
        assert f"{top}/drop" in error
        return result.stdout

    files = [f"{top}/{name}/f" for name in ("home/ann", "inbox/ann", "work")]
    assert run("find", "/", "-size", "+0").split() == files
    assert run("find", "/", "-mindepth", "4").split() == files[:2]
    assert sum(it["size"] for it in json.loads(run("du", "--by-owner", "--json", "/"))) == 235
    assert run("du", "-d", "3", "/").split()[:3] == ["235", "470", top]
