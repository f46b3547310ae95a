"""`DfsClient.versioning` and `dfs versions` list, restore and delete the versions of a path."""

import itertools
import json
import re
from unittest import mock

import pytest
from click.testing import CliRunner

from dfs.cli.context import Cli
from dfs.cli.group import cli
from dfs.client import DefaultRetention, DfsClient, Kind, LockMode, VersioningState, VersionsReport
from dfs.client.rpc.connections import ClusterAccess
from dfs.errors import DeadlineExceeded, NotFound, QuotaExceeded
from dfs.fsspec import DfsFileSystem
from dfs.net import messages as m
from tests.support.in_process.cluster import MemoryCluster
from tests.support.in_process.commands import Dfs

_numbers = itertools.count()


@pytest.fixture(scope="module")
def admin(tmp_path_factory):
    with MemoryCluster(tmp_path_factory.mktemp("cluster"), chunk_servers=1, replication=1) as made, made.client() as it:
        yield it


@pytest.fixture
def home(admin):
    admin.make_directory(path := f"/home{next(_numbers)}")
    return path


@pytest.fixture
def root(admin, home):
    admin.versioning.set(home, VersioningState.ENABLED)
    return home


def key_client(admin, root, rights="read,list,write"):
    file = admin.keys.key_file(admin.keys.create(f"key{next(_numbers)}", root, rights))
    return DfsClient(ClusterAccess(file.key.cluster, file.masters, key=file.key))


@pytest.fixture
def client(admin, home):
    with key_client(admin, home) as made:
        yield made


@pytest.fixture
def dfs(client):
    return Dfs(client)


def put(client, path, *contents):
    for one in contents:
        client.put(one, path, parents=True, overwrite=True)


def read(client, path):
    return bytes(client.read_file(path)[1])


def tree(client, root):
    """Return the content of each file, the target of each link, and None for each directory."""
    return {
        path.removeprefix(f"{root}/"): None if it.kind is Kind.DIRECTORY else it.link or read(client, path)
        for path, it in client.walk(root)
    }


def now(client, root):
    """Return a time of the masters that separates all earlier changes from all later ones."""
    at_ms = client.touch(root).mtime_ms
    while client.touch(root).mtime_ms == at_ms:
        pass
    return at_ms


def listed(dfs, *arguments):
    return json.loads(dfs("versions", "ls", "--json", *arguments))["versions"]


# --- listing


def test_one_list_has_all_three_sources_and_each_deleted_file_once(admin, client, dfs, home):
    put(client, path := f"{home}/f", b"trashed")
    client.delete(path)
    now(client, home)
    put(client, path, b"null")
    now(client, home)
    admin.snapshots.create(home, "s")
    dfs("versions", "set", home)
    client.delete(path)
    put(client, path, b"1")
    client.delete(path)

    found = [(it["source"], it["entry"] and it["entry"]["size"]) for it in listed(dfs, path)]
    assert found == [
        ("history", None),
        ("history", 1),
        ("history", None),
        ("snapshot", 4),
        ("history", 4),
        ("trash", 7),
    ]
    assert [bool(it.snapshot) + bool(it.trash_entry) for it in client.versions(path)] == [1] * 4
    released = json.loads(dfs("snapshot", "ls", "--versions", "--json", path))
    assert {tuple(it) for it in released} == {("path", "time_ms", "time", "entry", "snapshot", "trash_entry")}
    for number, version in enumerate(it for it in listed(dfs, path) if it["entry"]):
        dfs("versions", "restore", path, version["id"], "--to", f"{home}/new/{number}")
    assert list(tree(client, f"{home}/new").values()) == [b"1", b"null", b"null", b"trashed"]


def test_a_history_is_read_page_by_page(client, root):
    put(client, path := f"{root}/f", *(bytes(size) for size in range(9)))
    request = m.ListVersions
    with mock.patch.object(m, "ListVersions", lambda *it, **more: request(*it, **more, limit=2)):
        with mock.patch.object(client, "_ask", wraps=client._ask) as ask:
            next(client.versions(path, with_history=True))
        assert sum(isinstance(call.args[0], request) for call in ask.call_args_list) == 1
        found = list(client.versioning.history(root, recursive=True))
        assert [it.status.size for it in found] == list(range(9))[::-1]
        assert list(client.versioning.history(path, after=found[2].version_id)) == found[3:]


def test_ls_shows_settings_share_and_deleted_files(admin, client, dfs, home):
    put(client, f"{home}/plain", b"x")
    client.make_directory(root := f"{home}/v")
    assert b"after 30 days, except the newest 2" in dfs("versions", "set", root, "--keep", "30d", "--keep-count", "2")
    put(client, f"{root}/d/f", b"12345")
    client.delete(f"{root}/d", recursive=True, skip_trash=True)
    assert b"5 B in 2 old versions" in dfs("versions", "ls", home)
    assert root.encode() in Dfs(admin)("versions")
    assert [(it["path"], it["is_marker"]) for it in listed(dfs, "-r", home)] == [(f"{root}/d/f", it) for it in (1, 0)]
    assert b"has no versions" in dfs("versions", "ls", f"{home}/plain")
    assert "add -r" in dfs.error("versions", "ls", f"{root}/d")
    assert "does not exist" in dfs.error("versions", "ls", f"{root}/never")


@pytest.mark.parametrize(
    "options",
    [
        "--lock governance",
        "--retain 1d",
        "--lock none --retain 1d",
        "--lock compliance --retain 36h",
        "--off --suspend",
    ],
)
def test_set_refuses_inconsistent_options(admin, home, options):
    assert "--" in Dfs(admin).error("versions", "set", home, *options.split())
    assert admin.versioning.effective(home) is None


# --- restoring one version


def test_restore_takes_the_previous_content_and_keeps_the_replaced_one(admin, client, dfs, root):
    put(client, path := f"{root}/d/f", b"1", b"2", b"3")
    admin.snapshots.create(root, "current")
    dfs("versions", "rm", path, listed(dfs, path)[-1]["id"])  # now the newest entry of the trash
    for expected in b"2", b"3":
        dfs("versions", "restore", path)
        assert read(client, path) == expected
    client.delete(f"{root}/d", recursive=True)
    assert "delete marker" in dfs.error("versions", "restore", path, listed(dfs, path)[0]["id"])
    dfs("versions", "restore", path)
    assert read(client, path) == b"3"
    assert "--at" in dfs.error("versions", "restore", root)
    for wrong in "", "null", "f" * 16, "0" * 16, "trash:0":
        assert "has no version" in dfs.error("versions", "restore", path, wrong)
        assert "has no version" in dfs.error("versions", "rm", path, wrong)


@pytest.mark.parametrize("source", ["suspended", "snapshot", "trash"])
def test_content_that_would_be_lost_is_replaced_only_by_force(admin, client, dfs, home, source):
    if source == "suspended":
        dfs("versions", "set", home)
    put(client, path := f"{home}/f", b"old")
    if source == "suspended":
        dfs("versions", "set", home, "--suspend")
    elif source == "snapshot":
        admin.snapshots.create(home, "s")
    else:
        client.delete(path)
    put(client, path, b"only copy")
    assert "-f" in dfs.error("versions", "restore", path)
    assert read(client, path) == b"only copy"
    dfs("versions", "restore", path, "-f")
    assert read(client, path) == b"old"
    client.rename(path, f"{path}.restored")
    assert read(client, client.undelete(path).path) == b"only copy"


@pytest.mark.parametrize("link", ["other", "missing", "f", "/outside"])
def test_restore_does_not_write_through_a_symbolic_link(admin, client, dfs, root, link):
    put(client, path := f"{root}/f", b"mine")
    client.delete(path)
    put(client, f"{root}/other", b"1", b"2")
    admin.symlink(link, path)
    assert "symbolic link" in dfs.error("versions", "restore", path)
    dfs("versions", "restore", path, "-f")
    assert tree(client, root) == {"f": b"mine", "other": b"2"}


def test_a_deleted_directory_returns_whole_or_one_file_at_a_time(client, dfs, home):
    put(client, f"{home}/d/f", b"f")
    put(client, f"{home}/d/g", b"g")
    client.delete(f"{home}/d", recursive=True)
    dfs("versions", "restore", f"{home}/d/f", "--to", f"{home}/f")
    dfs("versions", "restore", f"{home}/d")
    assert tree(client, home) == {"d": None, "d/f": b"f", "d/g": b"g", "f": b"f"}


def test_the_history_in_a_snapshot_can_be_restored(admin, client, dfs, root):
    put(client, f"{root}/f", b"1")
    at_ms = now(client, root)
    put(client, f"{root}/f", b"2")
    admin.snapshots.create(root, "s")
    dfs("versions", "rm", "--skip-trash", root)
    oldest = listed(dfs, saved := f"{root}/.snapshot/s/f")[-1]["id"]
    assert "read-only" in dfs.error("versions", "restore", saved, oldest)
    dfs("versions", "restore", saved, oldest, "--to", f"{root}/g")
    client.versioning.restore_at(f"{root}/.snapshot/s", at_ms, target=f"{root}/d")
    assert tree(client, root) == {"d": None, "d/f": b"1", "f": b"2", "g": b"1"}


# --- restoring a tree


def test_an_interrupted_restore_continues_and_sees_through_forged_times(client, root):
    for name in "a", "b", "d/c":
        put(client, f"{root}/{name}", b"good")
    client.make_directory(f"{root}/empty")
    before, at_ms, mtime_ns = tree(client, root), now(client, root), client.stat(f"{root}/a").mtime_ns
    client.delete(f"{root}/d", recursive=True)
    client.delete(f"{root}/b")
    for name in "a", "b/junk", "d", "new/deep/junk":
        put(client, f"{root}/{name}", b"evil")
    client.utime(f"{root}/a", ns=(mtime_ns, mtime_ns))
    outage = itertools.chain([mock.DEFAULT], itertools.repeat(DeadlineExceeded("no leader")))
    with mock.patch.object(client, "copy", wraps=client.copy, side_effect=outage), pytest.raises(DeadlineExceeded):
        client.versioning.restore_at(root, at_ms)
    assert client.versioning.restore_at(root, at_ms) == VersionsReport(restored_count=2, unchanged_count=1)
    assert tree(client, root) == before


def test_a_tree_restore_follows_no_link_and_can_be_undone(client, root):
    for name in "d/e/f", "f", "other/e/f":
        put(client, f"{root}/{name}", name.encode())
    before, at_ms = tree(client, root), now(client, root)
    for name, link in ("d", "other"), ("f", "other/e/f"):
        client.delete(f"{root}/{name}", recursive=True)
        client.symlink(link, f"{root}/{name}")
    client.symlink("f", f"{root}/link")
    damaged, damaged_ms = tree(client, root), now(client, root)
    assert (client.versioning.restore_at(root, at_ms).failures, tree(client, root)) == ([], before)
    assert (client.versioning.restore_at(root, damaged_ms).failures, tree(client, root)) == ([], damaged)


def test_a_tree_restore_deletes_nothing_that_could_be_lost_or_older(client, dfs, home):
    put(client, f"{home}/touched", b"from before versioning")
    dfs("versions", "set", home)
    put(client, f"{home}/f", b"1")
    at_ms = now(client, home)
    client.touch(f"{home}/touched")
    assert client.versioning.restore_at(home, at_ms) == VersionsReport(unchanged_count=2)
    with pytest.raises(NotFound):
        client.versioning.restore_at(home, at_ms - 86_400_000)
    put(client, f"{home}/added", b"x")
    dfs("versions", "set", home, "--suspend")
    put(client, f"{home}/f", b"2")
    assert "-f" in dfs.error("versions", "restore", home, f"--at=@{at_ms / 1000}")
    assert "added' is newer, but stays" in dfs.error("versions", "restore", home, f"--at=@{at_ms / 1000}", "-f")
    assert tree(client, home) == {"added": b"x", "f": b"1", "touched": b"from before versioning"}


def test_only_a_directory_that_took_the_name_of_a_file_gives_way(client, root):
    put(client, path := f"{root}/f", b"1")
    at_ms = now(client, root)
    client.delete(path)
    for name in "f", "target":
        client.make_directory(f"{root}/{name}")
    client.symlink("nowhere", f"{path}/link")
    assert client.versioning.restore_at(path, at_ms, target=f"{root}/target", force=True).failures
    assert not client.versioning.restore_at(path, at_ms).failures
    assert tree(client, root) == {"f": b"1", "target": None}


def test_a_key_below_the_versioned_directory_restores_its_own(admin, root):
    with key_client(admin, mine := f"{root}/mine") as client:
        put(client, f"{mine}/f", b"1")
        at_ms = now(client, mine)
        client.delete(f"{mine}/f")
        assert b"enabled" in Dfs(client)("versions", "ls", mine)
        assert client.versioning.restore_at(mine, at_ms).restored_count == 1
        assert client.versioning.remove(mine).removed_count == 2


# --- deleting


def test_rm_deletes_old_versions_but_no_current_file(client, dfs, root):
    put(client, f"{root}/f", b"1", b"2")
    put(client, f"{root}/d/gone", b"1", b"2")
    client.delete(f"{root}/d", recursive=True, skip_trash=True)
    assert "old versions" in dfs.error("versions", "set", root, "--off")
    assert json.loads(dfs("versions", "rm", root, "--json"))["removed_count"] == 4
    dfs("versions", "set", root, "--off")
    assert tree(client, root) == {"f": b"2"}
    assert read(client, client.undelete(f"{root}/d/gone").path) == b"2"
    assert "does not exist" in dfs.error("versions", "rm", f"{root}/never")


def test_locked_versions_and_their_markers_stay_without_the_govern_right(admin, client, dfs, home):
    client.versioning.set(home, VersioningState.ENABLED, retention=DefaultRetention(LockMode.GOVERNANCE, 1))
    put(client, path := f"{home}/f", b"1")
    client.delete(path)
    put(client, path, b"2")
    before = listed(dfs, path)
    assert "locked in governance mode" in dfs.error("versions", "rm", home)
    assert "locked in governance mode" in dfs.error("versions", "rm", path, before[0]["id"])
    assert "govern" in dfs.error("versions", "rm", home, "--bypass-governance")
    assert "--bypass-governance" in dfs.error("versions", "set", home, "--lock", "none")
    assert listed(dfs, path) == before
    with key_client(admin, home, "read,list,write,govern") as governor:
        assert b"removed 2 versions" in Dfs(governor)("versions", "rm", home, "--bypass-governance")


# --- other commands


def notes(client, *arguments):
    return CliRunner().invoke(cli, arguments, obj=Cli(client=client), catch_exceptions=False).output


def test_totals_show_the_share_of_old_versions(admin, client, root):
    put(client, f"{root}/d/f", b"12345", b"12")
    dfs = Dfs(admin)
    admin.quotas.set(root, names=100)
    for command in ("du", "-s", root), ("quota", "ls", root):
        assert re.search(r"5 B in 1 old version.*dfs versions rm", notes(admin, *command))
        assert json.loads(dfs(*command, "--json"))[0]["versions"]["size"] == 5
    assert re.search(rb"\n  versions .*dfs versions rm", dfs("df"))
    assert json.loads(dfs("df", "--json"))["versions"]["size"] == sum(it.size for it in admin.versioning.list())
    assert b"5 B in 1 old version" in dfs("stat", root)
    assert dfs("count", root).split()[:3] == [b"2", b"1", b"2"]
    assert client.listxattr(f"{root}/d/f") == []
    with mock.patch.object(DfsFileSystem, "client", client):
        assert DfsFileSystem(skip_instance_cache=True).du(root) == 2


def test_a_deleted_file_is_not_said_to_be_gone(admin, client, dfs, root):
    put(client, path := f"{root}/d/f", b"1")
    assert b"versioning keeps the data" in dfs("rm", "-r", "--skip-trash", f"{root}/d")
    assert Dfs(admin)("find", root, "-empty").decode() == f"{root}\n"
    assert dfs.error("test", "-s", root) == ""
    assert "dfs versions ls -r" in dfs.error("undelete", f"{root}/d")
    command = re.search(r"`dfs (versions restore [^`]*)`", dfs.error("undelete", path))[1]
    assert command in notes(admin, "explain", path)
    dfs(*command.split())
    assert read(client, path) == b"1"


def test_fsck_and_explain_give_advice_that_works_for_an_old_version(tmp_path):
    with MemoryCluster(tmp_path) as cluster, cluster.client() as client:
        client.versioning.set("/", VersioningState.ENABLED)
        client.put(bytes(range(256)) * 400, "/f", replication=1)
        put(client, "/f", b"")
        old = client.versioning.find("/f").status.path
        for text in notes(client, "fsck"), notes(client, "explain", old):
            assert old in text
            assert "whole versioned directory" in text
        Dfs(client)("setrep", "-R", "2", "/")
        assert client.stat(old).replication == 2


def test_a_restore_to_a_time_leaves_files_whose_version_of_that_time_is_unknown(client, root):
    client.versioning.set(root, keep_count=1)
    client.touch(f"{root}/empty")
    client.touch(f"{root}/log")
    client.write_at(f"{root}/log", 0, b"a")
    put(client, f"{root}/saved", b"1")
    at_ms = client.put(b"same", f"{root}/same").mtime_ms
    while client.touch(root).mtime_ms <= at_ms:
        pass
    client.write_at(f"{root}/log", 1, b"b")
    put(client, f"{root}/saved", b"2", b"3")
    put(client, f"{root}/added", b"junk")
    *_, oldest = client.versioning.history(f"{root}/saved")
    client.versioning.remove(oldest.path, oldest.version_id, skip_trash=True)  # as the leader would
    client.delete(f"{root}/empty")
    report = client.versioning.restore_at(root, at_ms)
    assert (report.inexact, report.skipped) == ([f"{root}/log"], [f"{root}/saved"])
    assert client.versioning.find(f"{root}/saved").version_id in str(dict(report.failures)[f"{root}/saved"])
    assert tree(client, root) == {"empty": b"", "log": b"ab", "same": b"same", "saved": b"3"}


def test_a_restore_elsewhere_says_that_a_directory_is_not_versioned(admin, home):
    with pytest.raises(NotFound, match="is not versioned"):
        admin.versioning.restore_at(home, now(admin, home), target=f"{home}-copy")


def test_a_restored_file_is_not_exposed_by_its_new_directory(client, root):
    put(client, path := f"{root}/private/f", b"secret")
    client.chmod(f"{root}/private", 0o750)
    client.delete(f"{root}/private", recursive=True)
    client.versioning.restore(client.versioning.find(path))
    assert (read(client, path), client.stat(f"{root}/private").mode & 0o777) == (b"secret", 0o750)


@pytest.mark.parametrize("size", [10, 2 << 20], ids=["by the masters", "before the upload"])
def test_a_quota_error_shows_the_share_of_old_versions(admin, client, root, size):
    put(client, f"{root}/f", b"old", b"new")
    admin.quotas.set(root, stored_size=8)
    with pytest.raises(QuotaExceeded, match=r"Old versions take 3 B.*dfs versions rm"):
        put(client, f"{root}/g", b"x" * size)


def test_a_key_that_cannot_list_versions_gets_the_quota_error(admin, home):
    admin.quotas.set(home, stored_size=8)
    with key_client(admin, home, "write") as client, pytest.raises(QuotaExceeded):
        put(client, f"{home}/f", b"x" * (2 << 20))


def test_a_restore_beyond_a_quota_does_not_advise_deleting_versions(admin, root):
    put(admin, path := f"{root}/f", b"good", b"junk")
    admin.quotas.set(root, stored_size=8)
    with pytest.raises(QuotaExceeded, match="the restore is incomplete") as refusal:
        admin.versioning.restore(admin.versioning.find(path))
    assert "versions rm" not in str(refusal.value)


def test_keep_refuses_a_unit_that_could_mean_months():
    result = CliRunner().invoke(cli, ["versions", "set", "--keep", "6m"])
    assert (result.exit_code, "minutes or months" in result.output) == (2, True)
