"""A restore selects the listed version, keeps what it replaces, and exposes nothing."""

import json
import re
import struct
from types import SimpleNamespace

import pytest

from dfs.client import VersioningState
from dfs.errors import Conflict, QuotaExceeded
from dfs.net.parts import BUCKET_XATTRS, NewAttributes
from dfs.rules import acl
from dfs.rules.feature_level import LEVEL, LEVEL_SAFE_RESTORES
from dfs.web.history import restore_at
from dfs.web.versions import restore_copy
from tests.support.in_process.commands import Dfs
from tests.support.in_process.timed_cluster import TimedCluster

FILE = "/top/d/f"
PRINTED_TIME = re.compile(r"\d{4}-\d\d-\d\d[ T]\d\d:\d\d(?::\d\d(?:\.\d{3}Z?)?)?")


@pytest.fixture
def cluster(tmp_path):
    with TimedCluster(tmp_path) as made:
        made.clock.advance(90.25 - made.clock.wall_ms() / 1000 % 60)  # every listing rounds this time
        yield made


@pytest.fixture
def client(cluster):
    with cluster.client() as made:
        made.make_directory("/top/d", parents=True)
        yield made


def read(client, path=FILE):
    return bytes(client.read_file(path)[1])


def write(cluster, client, data, path=FILE):
    """Return a time at which the file has this content."""
    client.put(data, path, overwrite=True)
    return cluster.mark()


def snapshot(cluster, client, name="s"):
    client.snapshots.create("/top", name)
    cluster.mark()


def dashboard_call(client, path, **query):
    return SimpleNamespace(client=client, path=path, query=query, number=lambda name: query.get(name, 0))


# --- a file that is not versioned


def test_the_content_of_a_time_comes_from_the_file_the_trash_or_a_snapshot(cluster, client):
    times_ms = {b"draft": write(cluster, client, b"draft")}
    snapshot(cluster, client)
    times_ms[b"a week of work"] = write(cluster, client, b"a week of work")
    assert client.versioning.restore_at(FILE, cluster.mark()).unchanged_count == 1
    for data in [*times_ms] * 2:
        assert not client.versioning.restore_at(FILE, times_ms[data], force=True).failures
        assert read(client) == data
        cluster.mark()


def test_an_older_snapshot_does_not_replace_a_file_that_may_be_right(cluster, client):
    write(cluster, client, b"draft")
    snapshot(cluster, client)
    at_ms = write(cluster, client, b"a week of work")
    client.chmod(FILE, 0o600)
    with pytest.raises(Conflict, match="/top@s"):
        client.versioning.restore_at(FILE, at_ms, force=True)
    assert read(client) == b"a week of work"


@pytest.mark.parametrize("change", ["moved parent", "unsealed record"])
def test_a_file_with_an_old_ctime_is_not_taken_for_unchanged(cluster, client, change):
    client.put(b"other", "/top/new/f", parents=True)
    with client.appender(FILE, create=True) as log:
        log.append(b"good").result()
        snapshot(cluster, client)
        if change == "unsealed record":
            log.append(b"more").result()
        at_ms = cluster.mark()
        if change == "unsealed record":
            log.append(b"bad").result()
        else:
            client.rename("/top/d", "/top/old")
            client.rename("/top/new", "/top/d")
        client.versioning.restore_at(FILE, at_ms, target="/top/copy")
    assert read(client, "/top/copy") == read(client, "/top/.snapshot/s/d/f")


# --- what a restore replaces


def test_a_restore_that_fails_leaves_the_current_file(cluster, client):
    write(cluster, client, b"a long draft")
    snapshot(cluster, client)
    write(cluster, client, b"new")
    client.quotas.set("/top", stored_size=5)
    with pytest.raises(QuotaExceeded):
        client.versioning.restore(client.versioning.find(FILE), force=True)
    assert ([*cluster.tree("/top/d")], read(client)) == (["", "/f"], b"new")


def test_a_suspended_directory_gets_its_null_version_back(cluster, client):
    write(cluster, client, b"null")
    client.versioning.set("/top", VersioningState.ENABLED)
    write(cluster, client, b"later")
    client.versioning.set("/top", VersioningState.SUSPENDED)
    client.versioning.restore(client.versioning.find(FILE, "null"), force=True)
    assert (read(client), read(client, client.versioning.find(FILE).status.path)) == (b"null", b"later")


def test_trying_several_times_makes_no_content_expire(cluster, client):
    client.versioning.set("/top", VersioningState.ENABLED, keep_count=2)
    times_ms = {data: write(cluster, client, data) for data in (b"1", b"2", b"3")}
    for data in b"2", b"1":
        assert not client.versioning.restore_at("/top", times_ms[data]).failures
        cluster.mark()
        cluster.expire("/top")
    client.versioning.restore(client.versioning.find(FILE))
    cluster.expire("/top")
    contents = set()
    for number, version in enumerate([*client.versions(FILE, with_history=True)]):
        contents.add(read(client, client.versioning.restore(version, target=f"/{number}").path))
    assert contents == times_ms.keys()


def test_the_library_saves_what_a_snapshot_restore_replaces(cluster, client):
    snapshot(cluster, client)
    write(cluster, client, b"only copy")
    client.snapshots.restore("/top", "s")
    client.snapshots.restore("/top", "s", safety_name="")
    (saved,) = {found.name for found in client.snapshots.list("/top")} - {"s"}
    assert read(client, f"/top/.snapshot/{saved}/d/f") == b"only copy"


# --- listed times


@pytest.mark.parametrize("is_versioned", [False, True])
@pytest.mark.parametrize(
    "listing",
    [f"ls -l {FILE}", f"versions ls {FILE}", f"versions ls --json {FILE}", "snapshot ls /top", "trash ls"],
)
def test_a_listed_time_selects_its_version(cluster, client, listing, is_versioned):
    if is_versioned:
        client.versioning.set("/top", VersioningState.ENABLED)
    write(cluster, client, b"earlier")
    snapshot(cluster, client, "earlier")
    cluster.clock.advance(120)
    write(cluster, client, b"wanted")
    if listing == "trash ls":
        cluster.clock.advance(120)
        client.delete(FILE)
    else:
        snapshot(cluster, client, "wanted")
    printed = Dfs(client)(*listing.split()).decode()
    if "--json" in listing:
        printed = json.loads(printed)["versions"][0]["time"]
    times = PRINTED_TIME.findall(printed)
    cluster.clock.advance(120)
    write(cluster, client, b"later")
    Dfs(client)("versions", "restore", FILE, "-f", "--at", times[0] if listing == "trash ls" else max(times))
    assert read(client) == b"wanted"


@pytest.mark.parametrize(("precision_ms", "expected"), [(60_000, b"before"), (1000, b"listed"), (1, b"before")])
def test_a_directory_returns_to_the_end_of_a_second_but_the_start_of_a_minute(cluster, client, precision_ms, expected):
    client.versioning.set("/top", VersioningState.ENABLED)
    write(cluster, client, b"before")
    cluster.clock.advance(120)
    listed_ms = client.put(b"listed", FILE, overwrite=True).mtime_ms
    cluster.mark()
    write(cluster, client, b"later")
    at_ms = listed_ms - listed_ms % max(1000, precision_ms)
    restore_at(client, dashboard_call(client, "/top", at_ms=at_ms, precision_ms=precision_ms))
    assert read(client) == expected


# --- permissions


def acl_for(user_id, group_bits):
    """Return an ACL that lets one more user read."""
    entries = (1, 7, -1), (2, 5, user_id), (4, group_bits, -1), (16, 5, -1), (32, 0, -1)
    return struct.pack("<I", 2) + b"".join(struct.pack("<HHi", *entry) for entry in entries)


def permissions(client, paths):
    statuses = (client.stat(path, with_xattrs=True) for path in paths)
    return [
        (status.mode, status.uid, status.gid, [xattr for xattr in status.xattrs if ".dfs." not in xattr[0]])
        for status in statuses
    ]


def by_id(client, _at_ms, path):
    client.versioning.restore(client.versioning.find(path))


def by_time(client, at_ms, path):
    client.versioning.restore_at(path, at_ms)


def tree_by_time(client, at_ms, _path):
    client.versioning.restore_at("/top/d/private", at_ms)


def in_the_dashboard(client, _at_ms, path):
    restore_copy(dashboard_call(client, client.versioning.find(path).status.path, target=path))


def by_the_masters(client, _at_ms, path):
    client.snapshots.restore("/top", "s", path.removeprefix("/top"))


def as_advised(client, _at_ms, path):
    Dfs(client)(*re.search(r"`dfs ([^`]*)` restores it", Dfs(client).error("undelete", path))[1].split())


@pytest.mark.parametrize(
    ("source", "restore"),
    [
        *((source, way) for source in ("history", "trash", "snapshot") for way in (by_id, by_time, tree_by_time)),
        ("history", in_the_dashboard),
        *(("snapshot", way) for way in (in_the_dashboard, by_the_masters, as_advised)),
    ],
)
def test_a_file_returns_with_the_permissions_of_its_directories(cluster, client, source, restore):
    if source == "history":
        client.versioning.set("/top", VersioningState.ENABLED)
    paths = "/top/d/private", "/top/d/private/e", "/top/d/private/e/secret"
    xattrs = (acl.ACCESS, acl_for(7, 0)), (acl.DEFAULT, acl_for(7, 5)), ("user.a", b"b")
    client.make_directory(paths[0], attributes=NewAttributes(0o750, 5, 6, xattrs=xattrs))
    client.make_directory(paths[1], attributes=NewAttributes(0o750, 5, 8, drops_xattrs=True))
    client.put(b"secret", paths[2])
    client.set_attributes(paths[2], NewAttributes(0o640, 5, 6))
    client.setxattr("/top/d", acl.DEFAULT, acl_for(9, 5))
    if source == "snapshot":
        client.snapshots.create("/top", "s")
    before, at_ms = permissions(client, paths), cluster.mark()
    client.delete(paths[0], recursive=True, skip_trash=source != "trash")
    restore(client, at_ms, paths[2])
    assert permissions(client, paths) == before


def test_a_copy_in_the_dashboard_inherits_no_readers(cluster, client):
    write(cluster, client, b"secret")
    client.chmod(FILE, 0o640)
    snapshot(cluster, client)
    client.setxattr("/top/d", acl.DEFAULT, acl_for(9, 5))
    for target in "/top/d/copy", "/top/new/copy":
        restore_copy(dashboard_call(client, "/top/.snapshot/s/d/f", target=target))
        assert permissions(client, [target]) == permissions(client, [FILE])
    assert client.stat("/top/new").mode & 0o777 == 0o700


@pytest.mark.parametrize(("level", "mode"), [(LEVEL_SAFE_RESTORES - 1, 0o755), (LEVEL, 0o700)])
def test_the_masters_restore_the_parents_only_from_their_feature_level(tmp_path, level, mode):
    with TimedCluster(tmp_path, level) as cluster, cluster.client() as client:
        client.put(b"secret", FILE, parents=True)
        client.chmod("/top/d", 0o700)
        client.setxattr("/top/d", f"{BUCKET_XATTRS}policy", b"public")
        client.snapshots.create("/top", "s")
        client.delete("/top/d", recursive=True)
        client.snapshots.restore("/top", "s", "d/f")
        assert (client.stat("/top/d").mode & 0o777, client.listxattr("/top/d")) == (mode, [])
        cluster.masters[0].state.check_invariants()


def test_concurrent_snapshot_restores_save_under_different_names(cluster, client, monkeypatch):
    monkeypatch.setattr("dfs.client.api.snapshots.name_for_now", lambda prefix: f"{prefix}same-millisecond")
    snapshot(cluster, client)
    client.snapshots.restore("/top", "s")
    client.snapshots.restore("/top", "s")
    assert len(list(client.snapshots.list("/top"))) == 3
