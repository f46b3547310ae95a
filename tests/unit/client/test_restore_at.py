"""The sources and the report of a restore to a time. test_generated_restores.py checks that it claims nothing false."""

import json
from unittest import mock

import pytest
from click.testing import CliRunner

from dfs.cli.context import Cli
from dfs.cli.group import cli
from dfs.client import DefaultRetention, LockMode, VersioningState
from dfs.client.core import core_of
from dfs.client.versioning import sources, tree_restore
from dfs.errors import Conflict, NotFound
from dfs.master.state.levels import LEVEL_VERSIONS
from dfs.master.state.versions import spans
from dfs.net import messages as m
from dfs.net.parts import NewAttributes
from tests.support.in_process.commands import Dfs
from tests.support.in_process.timed_cluster import TimedCluster

pytestmark = pytest.mark.guarantee("A restore to a time is exact, or fails")


@pytest.fixture
def cluster(tmp_path):
    with TimedCluster(tmp_path) as made:
        yield made


@pytest.fixture
def client(cluster):
    with cluster.client() as made:
        made.make_directory("/v")
        yield made


def enable(client, **settings):
    client.versioning.set("/v", VersioningState.ENABLED, **settings)


def put(client, *names, data=b"good"):
    for name in names:
        client.put(data, f"/v/{name}", parents=True, overwrite=True)


def restore(client, at_ms, path="/v"):
    """Return the message for each path that is not exact."""
    return {name: str(error) for name, error in client.versioning.restore_at(path, at_ms).failures}


def run(client, at_ms, *options):
    arguments = ["versions", "restore", "/v", f"--at=@{at_ms / 1000}", *options]
    return CliRunner().invoke(cli, arguments, obj=Cli(client=client), catch_exceptions=False)


def test_empty_directories_and_links_return_and_only_newer_ones_go(cluster, client):
    client.make_directory("/v/refs/heads", parents=True)
    enable(client)
    client.make_directory("/v/private", attributes=NewAttributes(0o710, 5, 6, xattrs=(("user.a", b"b"),)))
    client.symlink("refs", "/v/link")
    before, at_ms = cluster.tree("/v"), cluster.mark()
    put(client, "refs/heads/main", "new/file")
    client.remove_directory("/v/private")
    client.delete("/v/link", skip_trash=True)
    damaged, plan = cluster.tree("/v"), run(client, at_ms, "--dry-run")
    assert [line.split() for line in plan.stdout.splitlines()[:-1]] == [
        *(["delete", it] for it in ("/v/new/file", "/v/refs/heads/main", "/v/new")),
        ["mkdir", "/v/private"],
        ["restore", "/v/link"],
    ]
    assert (plan.exit_code, cluster.tree("/v")) == (0, damaged)
    assert (run(client, at_ms).exit_code, cluster.tree("/v")) == (0, before)
    private = client.stat("/v/private", with_xattrs=True)
    assert (private.uid, private.gid, private.xattrs) == (5, 6, (("user.a", b"b"),))


def test_a_recreated_directory_does_not_expose_the_restored_files(cluster, client):
    enable(client)
    put(client, "d/secret")
    client.chmod("/v/d", 0o700)
    before, at_ms = cluster.tree("/v"), cluster.mark()
    client.delete("/v/d", recursive=True)
    client.make_directory("/v/d")
    assert (restore(client, at_ms), cluster.tree("/v")) == ({}, before)


@pytest.mark.parametrize("is_snapshot_later", [False, True])
def test_a_snapshot_has_what_a_write_in_place_did_not_keep(cluster, client, is_snapshot_later):
    enable(client)
    client.append(b"rows", "/v/db", create=True)
    before, earlier_ms = cluster.tree("/v"), cluster.mark()
    client.snapshots.create("/v", "s")
    later_ms = cluster.mark()
    client.write_at("/v/db", 0, b"none")
    result = run(client, earlier_ms if is_snapshot_later else later_ms)
    assert cluster.tree("/v") == before
    assert (result.exit_code, "'/v@s'" in result.stderr) == ((0, False) if is_snapshot_later else (1, True))


@pytest.mark.parametrize("setting", ["keep_s", "keep_count"])
def test_expired_versions_are_named_whatever_the_settings_are_now(cluster, client, setting):
    enable(client, **{setting: 1})
    put(client, "untouched", "edited", "deleted")
    at_ms = cluster.mark()
    put(client, "edited", "edited", "deleted", "added", data=b"later")
    client.delete("/v/deleted", skip_trash=True)
    cluster.clock.advance(2)
    for _ in range(2):
        cluster.expire("/v")
    enable(client, **{setting: 0})
    result = run(client, at_ms, "--json")
    assert (result.exit_code, json.loads(result.stdout)["skipped"]) == (1, ["/v/deleted", "/v/edited"])
    assert [*cluster.tree("/v")] == ["", "/edited", "/untouched"]


@pytest.mark.parametrize("listing", ["history", "_records"])
def test_a_version_that_expires_during_the_restore_is_named(cluster, client, listing):
    enable(client, keep_count=1)
    put(client, "f", "other")
    at_ms, original = cluster.mark(), getattr(sources, listing)
    put(client, "f", "f", data=b"bad")

    def after_expiry(*arguments, **options):
        cluster.expire("/v")
        return original(*arguments, **options)

    with mock.patch.object(sources, listing, after_expiry):
        assert [*restore(client, at_ms)] == ["/v/f"]
    assert client.exists("/v/f")


@pytest.mark.parametrize("is_name_reused", [False, True])
def test_a_restore_does_not_make_its_own_source_expire(cluster, client, is_name_reused):
    enable(client, keep_count=1)
    put(client, *["a"] * is_name_reused)
    client.append(b"good", "/v/z", create=True)
    at_ms, copy = cluster.mark(), client.copy
    client.rename("/v/z", "/v/a", overwrite=True)
    client.versioning.set("/v", keep_count=1 + is_name_reused)
    put(client, "a", data=b"bad")

    def after_expiry(*arguments, **options):
        cluster.expire("/v")
        return copy(*arguments, **options)

    with mock.patch.object(client, "copy", after_expiry), mock.patch.object(tree_restore, "REQUESTS_MAX", 1):
        report = client.versioning.restore_at("/v", at_ms)
    assert (report.steps[0].path, report.failures) == ("/v/z", [])
    assert client.read_file("/v/z")[1] == b"good"


def test_a_null_version_that_a_suspended_directory_replaces_is_named(cluster, client):
    put(client, "f")
    cluster.mark()
    put(client, "older")
    enable(client)
    at_ms = cluster.mark()
    client.delete("/v/f")
    cluster.mark()
    client.versioning.set("/v", VersioningState.SUSPENDED)
    client.rename("/v/older", "/v/f")  # it arrives with a time before that of the deletion
    client.empty_trash()
    enable(client)
    assert "/v/f" in restore(client, at_ms)


def test_a_file_that_a_suspended_directory_deletes_is_named(cluster, client):
    client.versioning.set("/v", VersioningState.SUSPENDED)
    client.append(b"good", "/v/f", create=True)
    enable(client)
    at_ms = cluster.mark()
    client.versioning.set("/v", VersioningState.SUSPENDED)
    client.delete("/v/f", skip_trash=True)
    assert "/v/f" in restore(client, at_ms)


def test_the_directories_of_objects_return_after_the_removal_of_their_tree(cluster, client):
    enable(client)
    client.objects("/v").put("data/51/pack", b"good")
    at_ms, before = cluster.mark(), cluster.tree("/v")
    client.delete("/v/data", recursive=True, skip_trash=True)
    assert (restore(client, at_ms), cluster.tree("/v")) == ({}, before)


def test_newer_files_make_room_in_the_quota_of_a_subdirectory(cluster, client):
    enable(client)
    put(client, "home/f")
    client.quotas.set("/v/home", stored_size=5)
    at_ms = cluster.mark()
    client.delete("/v/home/f")
    put(client, "home/f.enc", data=b"evil")
    assert restore(client, at_ms) == {}


def test_an_empty_directory_returns_after_its_deletion_through_s3(cluster, client):
    enable(client)
    client.make_directory("/v/refs/tags", parents=True)
    at_ms, before = cluster.mark(), cluster.tree("/v")
    client.objects("/v").delete_many(["refs/tags/", "refs/"])
    assert not client.exists("/v/refs")
    assert (restore(client, at_ms), cluster.tree("/v")) == ({}, before)


def test_a_deleted_version_returns_exactly_from_the_trash_or_a_snapshot(cluster, client):
    enable(client)
    put(client, "saved")
    client.snapshots.create("/v", "s")
    put(client, "trashed")
    before, at_ms = cluster.tree("/v"), cluster.mark()
    put(client, "saved", "trashed", data=b"bad")
    client.versioning.remove("/v/saved", skip_trash=True)
    client.versioning.remove("/v/trashed")
    assert (restore(client, at_ms), cluster.tree("/v")) == ({}, before)


def test_a_time_before_versioning_uses_snapshots_and_the_trash_but_fails(cluster, client):
    put(client, "kept", "saved")
    client.snapshots.create("/v", "s")
    put(client, "d/trashed")
    before, at_ms = cluster.tree("/v"), cluster.mark()
    client.delete("/v/saved", skip_trash=True)
    client.delete("/v/d", recursive=True)
    enable(client)
    assert ([*restore(client, at_ms)], cluster.tree("/v")) == (["/v", "/v/saved"], before)


def test_a_file_from_before_versioning_returns_although_it_was_touched(cluster, client):
    put(client, "f")
    enable(client)
    before, at_ms = cluster.tree("/v"), cluster.mark()
    client.touch("/v/f")
    put(client, "f", data=b"bad")
    assert (restore(client, at_ms), cluster.tree("/v")) == ({}, before)


def test_an_unchanged_directory_that_arrived_with_its_parent_is_not_exact(cluster, client):
    put(client, "new/d/f")
    at_ms = cluster.mark()
    client.rename("/v/new", "/v/site")
    enable(client)
    assert "/v/site/d" in restore(client, at_ms, "/v/site/d")


def test_a_history_of_level_6_is_complete_only_from_the_upgrade(tmp_path, monkeypatch):
    monkeypatch.setattr("dfs.master.conversion.LEVEL_PREVIOUS", LEVEL_VERSIONS)  # to write a history at that level
    with TimedCluster(tmp_path, LEVEL_VERSIONS) as cluster, cluster.client() as client:
        client.make_directory("/v/empty", parents=True)
        enable(client)
        put(client, "f")
        old_ms = cluster.mark()
        put(client, "f", "empty/unknown", data=b"bad")
        cluster.upgrade()
        upgraded, new_ms = cluster.tree("/v"), cluster.mark()
        assert [*restore(client, old_ms)] == ["/v", "/v/empty/unknown"]
        assert (client.read_file("/v/f")[1], client.exists("/v/empty/unknown")) == (b"good", True)
        assert (restore(client, new_ms), cluster.tree("/v")) == ({}, upgraded)


def test_a_key_restores_a_deleted_directory_that_is_not_versioned(cluster, client):
    put(client, "d/e/f")
    client.symlink("e", "/v/d/link")
    before, at_ms = cluster.tree("/v"), cluster.mark()
    client.delete("/v/d", recursive=True)
    with client.as_key(client.keys.create("user", "/v", "read,list,write")) as user:
        assert (restore(user, at_ms, "/v/d"), cluster.tree("/v")) == ({}, before)


@pytest.mark.parametrize("command", ["ls", "restore"])
def test_a_directory_that_was_deleted_file_by_file_is_found_in_the_trash(client, command):
    put(client, "d/f")
    client.delete("/v/d/f")
    client.remove_directory("/v/d")
    error = Dfs(client).error("versions", command, "/v/d")
    assert ("dfs undelete --below /v/d" in error, "has no versions" in error) == (True, False)


@pytest.mark.parametrize("target", ["/v/final", "/v/d/final"])
@pytest.mark.parametrize("by_link", [False, True])
def test_a_temporary_file_takes_no_version_and_still_returns(cluster, client, target, by_link):
    enable(client)
    client.make_directory("/v/d")
    client.append(b"new", "/v/draft", create=True)
    before, at_ms = cluster.tree("/v"), cluster.mark()
    if by_link:
        client.link("/v/draft", target)
        client.delete("/v/draft")
    else:
        client.rename("/v/draft", target)
    assert client.versioning.effective("/v").version_count == 0
    assert (restore(client, at_ms), cluster.tree("/v")) == ({}, before)


def test_a_key_does_not_see_a_former_name_outside_its_directory(client):
    enable(client)
    client.make_directory("/v/bob/empty", parents=True)
    client.append(b"x", "/v/secret", create=True)
    client.rename("/v/secret", "/v/bob/f")
    request = m.DiffDirectories("/v/bob/empty", "/v/bob", (("", ""),), with_versions=True)
    with client.as_key(client.keys.create("bob", "/v/bob", "read,list")) as bob:
        replies = [m.encode(core_of(it).ask(request, m.DiffDirectoriesReply)) for it in (client, bob)]
    assert [b"secret" in it for it in replies] == [True, False]


def test_records_that_are_not_sealed_yet_count_as_a_change(cluster, client):
    enable(client)
    put(client, "log")
    before, at_ms = cluster.tree("/v"), cluster.mark()
    with client.appender("/v/log") as log:
        log.append(b"first").result()
        between_ms = cluster.mark()
        log.append(b"second").result()
        assert (restore(client, at_ms), cluster.tree("/v")) == ({}, before)
    assert [*restore(client, between_ms)] == ["/v/log"]


def test_a_full_timeline_becomes_a_gap(cluster, client, monkeypatch):
    monkeypatch.setattr(spans, "TIMELINE_SIZE_MAX", 200)
    enable(client)
    times_ms = []
    for number in range(10):
        client.symlink(str(number), "/v/current")
        times_ms.append(cluster.mark())
        client.delete("/v/current", skip_trash=True)
    assert [*restore(client, times_ms[0])] == ["/v/current"]
    assert (restore(client, times_ms[-2]), client.readlink("/v/current")) == ({}, "8")


@pytest.mark.parametrize("way", ["expiry", "request"])
def test_records_of_directories_are_freed_but_not_during_the_default_retention(cluster, client, way):
    def free():
        cluster.expire("/v") if way == "expiry" else client.versioning.remove("/v")
        return client.versioning.effective("/v").names

    enable(client, keep_s=1, retention=DefaultRetention(LockMode.GOVERNANCE, 1))
    client.make_directory("/v/d/e", parents=True)
    at_ms = cluster.mark()
    client.delete("/v/d", recursive=True, skip_trash=True)
    cluster.clock.advance(86000)
    assert free() == 3
    cluster.clock.advance(1000)
    assert free() == 1
    assert [*restore(client, at_ms)] == ["/v/d"]


def test_a_time_that_a_metadata_restore_has_lost_is_refused(cluster, client):
    enable(client)
    at_ms = cluster.mark()
    with mock.patch.object(cluster.parts.lineage, "gaps", ((at_ms, at_ms + 100),)):
        with pytest.raises(Conflict, match="metadata was restored"):
            restore(client, at_ms + 1)
        assert restore(client, at_ms) == {}


def test_a_path_that_did_not_exist_is_not_deleted(cluster, client):
    enable(client)
    at_ms = cluster.mark()
    put(client, "d/f")
    with pytest.raises(NotFound, match="did not exist"):
        restore(client, at_ms, "/v/d")
    assert client.exists("/v/d/f")
