"""Mirrors of versioned directories: versions, locks and settings, failover and failback."""

import stat
from random import Random

import msgspec
import pytest

from dfs import errors
from dfs.client import NewAttributes
from dfs.client.api.snapshots import ChangeKind
from dfs.client.core import core_of
from dfs.client.diff.pages import MasterDiffer
from dfs.client.diff.trees import entries_below
from dfs.master.state.versions.roots import SETTINGS_XATTR
from dfs.mirror import promote, pull
from dfs.mirror.site import Site
from dfs.net import messages as m
from dfs.net.attributes import XATTRS_SIZE_MAX
from dfs.net.parts import TIME_MS_MAX
from dfs.net.stamps import HISTORY, STAMP_XATTR, LockMode, Stamp, entry_name, version_path
from tests.support.in_process.cluster import MemoryCluster
from tests.support.in_process.mirror import Killed, versioning_of, versions_in

ENABLED = m.VersioningState.ENABLED
COMPLIANCE = m.DefaultRetention(LockMode.COMPLIANCE, days=1)
SIZE = 300_000


def versioned(sites, name="", **settings):
    """Give the source a versioned directory with a version `null`, an ordinary old version and a delete marker."""
    path = sites.source.make_directory(sites.root + name, parents=True).path
    tree = sites.source.objects(path)
    tree.put("d/f", b"null")
    sites.source.versioning.set(path, ENABLED, **settings)
    tree.put("d/f", b"current")
    tree.put("gone", b"deleted")
    sites.source.delete(f"{path}/gone")
    return tree


def interrupt(sites, **options):
    sites.snapshot()
    sites.requests.kill_at(0, m.FinishPull)
    with pytest.raises(Killed):
        sites.pull(**options)


def apply(sites, *changes):
    serial = Site(sites.target, sites.root, "target").history().origin.serial
    fields = sites.root, serial, changes, (), 1, True
    return core_of(sites.target).change(lambda call: m.ApplyPull(call, *fields), m.PullReply)


@pytest.mark.parametrize("name", ["", "/bucket"])
def test_a_failover_keeps_versions_locks_and_settings(sites, name):
    versioned(sites, name, retention=COMPLIANCE, keep_count=7).change_version("d/f", "null", is_held=True)
    result, path = sites.mirror(verify=True), sites.root + name
    assert (result.differences, result.omitted_versions) == ((), "")
    assert sites.target.versioning.effective(path).is_mirrored
    promote(sites.target, sites.root)
    assert sites.target.versioning.effective(path) == sites.source.versioning.effective(path)
    before, tree = versions_in(sites.source, path), sites.target.objects(path)
    locked = [m.DeletedVersion(f"{path}/{key}", version_id=stamp.version_id) for key, stamp, data in before if data]
    assert [type(it) for it in tree.delete_versions(locked, bypass=True)] == [errors.NotPermitted] * 3
    tree.put("d/f", b"after the failover")
    assert versions_in(sites.target, path)[1:] == before


@pytest.mark.parametrize(("root", "target"), [("", ""), ("/locked", ""), ("", "/new")])
def test_a_pull_cannot_reach_locked_versions(sites, root, target):
    client, root, target = sites.target, sites.root + root, sites.root + target
    client.make_directory(root, parents=True)
    client.versioning.set(root, ENABLED, retention=None if "new" in target else COMPLIANCE)
    client.put(b"kept", f"{root}/f")
    sites.snapshot()
    before = client.stat(sites.root)
    with pytest.raises(errors.Fenced, match="pull into a new directory"):
        pull(sites.source, sites.root, client, target, force=True)
    assert (client.stat(sites.root), sites.names()) == (before, [])
    client.make_directory(target, parents=True)
    fields = target, 0, client.snapshots.create(target, "s").name, m.Origin("a:/b", "id", 1, m.Retention(), 1)
    with pytest.raises(errors.Fenced, match="pull into a new directory"):
        core_of(client).change(lambda call: m.BeginPull(call, *fields, with_versions=True), m.PullReply)


def test_an_unfinished_pull_cannot_continue_once_its_locks_are_in_force(sites):
    versioned(sites, retention=COMPLIANCE)
    interrupt(sites)
    promote(sites.target, sites.root)
    with pytest.raises(errors.Fenced):
        apply(sites, m.PulledChange(m.PullAction.REMOVE, HISTORY))


def test_a_promotion_rolls_back_the_versions_of_an_unfinished_pull(sites):
    tree = versioned(sites, "/a", retention=COMPLIANCE)
    sites.mirror()
    before = versioning_of(sites.source, sites.root), versions_in(sites.source, sites.root)
    tree.put("d/f", b"later")
    sites.source.rename(f"{sites.root}/a", f"{sites.root}/moved")
    versioned(sites, "/b")
    interrupt(sites)
    assert promote(sites.target, sites.root).rolled_back_to
    assert (versioning_of(sites.target, sites.root), versions_in(sites.target, sites.root)) == before
    assert not sites.target.versioning.effective(f"{sites.root}/a").is_mirrored


def test_promotion_keeps_an_earlier_snapshot_that_was_restored_after_an_unfinished_pull(sites):
    tree = versioned(sites, "/a", retention=COMPLIANCE)
    good, before = sites.mirror().snapshot, versions_in(sites.source, sites.root)
    tree.put("d/f", b"encrypted")
    sites.mirror()
    versioned(sites, "/b")
    interrupt(sites)
    sites.target.snapshots.restore(sites.root, good)
    done = promote(sites.target, sites.root)
    assert (done.rolled_back_to, done.saved, versions_in(sites.target, sites.root)) == (good, "", before)
    assert not sites.target.versioning.effective(f"{sites.root}/a").is_mirrored


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("/a", ""),
        ("", "/a"),
    ],
)
def test_a_promotion_rolls_back_versioning_that_has_moved_up_or_down(sites, old, new):
    client, root = sites.source, sites.root
    client.make_directory(f"{root}/a")
    client.versioning.set(root + old, ENABLED)
    sites.mirror()
    client.versioning.set(root + old, m.VersioningState.OFF)
    client.versioning.set(root + new, ENABLED)
    interrupt(sites)
    assert [*versioning_of(sites.target, root)] == [root + new]
    promote(sites.target, root)
    assert [*versioning_of(sites.target, root)] == [root + old]


def test_a_failback_saves_the_versions_that_were_never_pulled(sites):
    tree, first, second, root = versioned(sites), sites.source, sites.target, sites.root
    sites.mirror()
    tree.put("late", b"only an old version has this")
    first.delete(f"{root}/late")
    unpulled = versions_in(first, root)
    promote(second, root)
    second.put(b"new", f"{root}/d/f", overwrite=True)
    second.snapshots.create(root, "back")
    result = pull(second, root, first, root, verify=True)
    promote(first, root)
    assert (result.received_size, result.differences) == (3, ())
    assert versions_in(first, root) == versions_in(second, root)
    assert versions_in(first, first.snapshots.path(root, *result.saved)) == unpulled
    assert first.versioning.effective(root) == second.versioning.effective(root)


def test_old_versions_share_the_bytes_that_the_target_has(sites):
    client, root, rng = sites.source, sites.root, Random(0)
    tree = versioned(sites)
    sites.mirror()
    for name in "d/replaced", "d/deleted", "d/edited", "temporary":
        tree.put(name, rng.randbytes(SIZE))
    client.rename(f"{root}/temporary", f"{root}/renamed")
    client.delete(f"{root}/renamed")
    client.write_at(f"{root}/d/edited", 5, b"ab")
    assert sites.mirror().received_size == 4 * SIZE + 2
    client.touch(f"{root}/d/replaced")
    tree.put("d/replaced", b"new")
    client.delete(f"{root}/d/deleted")
    assert sites.mirror().received_size == 3
    chunk_count = len(sites.clusters[1].masters[0].state.parts.chunks)
    client.rename(f"{root}/d", f"{root}/e")
    client.rename(f"{root}/e", f"{root}/f")
    assert sites.mirror().received_size == 0
    client.delete(f"{root}/f", recursive=True)
    assert sites.mirror().received_size == 0
    assert len(sites.clusters[1].masters[0].state.parts.chunks) <= chunk_count


@pytest.mark.parametrize("is_interrupted", [False, True])
def test_each_hard_link_keeps_its_own_lock(sites, is_interrupted):
    client, root = sites.source, sites.root
    client.put(b"shared", f"{root}/a")
    tree = versioned(sites, "/bucket", retention=COMPLIANCE)
    client.link(f"{root}/a", tree.path_of("monday"))
    client.link(f"{root}/a", tree.path_of("tuesday"))
    assert not sites.mirror(verify=True).differences
    tree.change_version("tuesday", is_held=True)
    if is_interrupted:
        interrupt(sites)
    sites.mirror()
    assert sites.target.stat(f"{root}/a").link_count == 3


@pytest.mark.parametrize("name", ["", "/bucket"])
def test_restored_files_share_the_bytes_of_their_versions(sites, name):
    client, path, rng = sites.source, sites.root + name, Random(0)
    tree = versioned(sites, name)
    for key in "d/replaced", "d/deleted", "d/lookalike":
        tree.put(key, rng.randbytes(SIZE))
        client.utime(f"{path}/{key}", (1, 1))
    client.delete(f"{path}/d/deleted")
    tree.put("d/replaced", b"damaged")
    tree.put("d/lookalike", b"damaged")
    sites.mirror()
    for key in "d/replaced", "d/deleted":
        client.versioning.restore(client.versioning.find(f"{path}/{key}"))
    tree.put("d/lookalike", rng.randbytes(SIZE))
    client.utime(f"{path}/d/lookalike", (1, 1))
    result = sites.mirror(verify=True)
    assert (result.received_size, result.differences) == (SIZE, ())


def test_a_file_that_keeps_its_size_and_mtime_sends_only_its_last_change(sites):
    path = versioned(sites, retention=COMPLIANCE).path_of("container")
    sites.source.put(Random(0).randbytes(SIZE), path)
    sizes = []
    for number in range(4):
        sites.source.write_at(path, number * 1000, b"x" * 1000)
        sites.source.utime(path, (1, 1))
        sizes.append(sites.mirror().received_size)
    assert sizes[1:] == [1000] * 3


def test_damaged_versions_are_reported_by_their_public_paths_and_repaired(sites):
    sites.source.put(Random(0).randbytes(SIZE), f"{sites.root}/large")
    versioned(sites).put("large", b"new")
    name = version_path("large", "null")
    with sites.damaged(name), pytest.raises(errors.ChunkCorrupt, match=f"cannot pull '{name}'"):
        sites.mirror()
    assert [it.path for it in sites.status().missing] == [name]
    sites.mirror()
    sites.zero_block(sites.target, f"{sites.root}/{name}")
    assert sites.checked(sites.pull(verify=True)).differences == (name,)


def test_a_stamp_does_not_make_attributes_too_large_for_a_mirror(sites):
    versioned(sites).put("full", b"x", attributes=NewAttributes(xattrs=(("user.a", bytes(XATTRS_SIZE_MAX - 6)),)))
    assert not sites.mirror(verify=True).differences


def test_malformed_histories_are_refused(sites):
    def file(path, stamp=None, kind=stat.S_IFREG):
        xattrs = ((STAMP_XATTR, stamp.encode()),) if stamp else ()
        return m.PulledChange(m.PullAction.FILE, path, attributes=NewAttributes(kind, xattrs=xattrs))

    def directory(path, state=ENABLED, **settings):
        xattrs = ((SETTINGS_XATTR, msgspec.msgpack.encode(m.VersioningSettings(state, **settings))),)
        return m.PulledChange(m.PullAction.DIRECTORY, path, attributes=NewAttributes(xattrs=xattrs))

    versioned(sites, "/a")
    versioned(sites, "/b")
    interrupt(sites)
    history, name = f"a/{HISTORY}", entry_name(Stamp(5).version_id)
    version = f"{history}/gone/{name}"
    for change in [
        *(file(path, Stamp(5)) for path in (HISTORY, name, f"{history}/{name}", f"{history}/d/plain")),
        *(file(version), file(version, Stamp(6)), file(version, Stamp(5), stat.S_IFIFO)),
        file("a/late", Stamp(TIME_MS_MAX * 1000)),
        *map(directory, (version, f"a/d/{HISTORY}", f"{history}/{HISTORY}")),
        directory(history, m.VersioningState.OFF),
        directory(history, retention=m.DefaultRetention(LockMode.COMPLIANCE, days=-99_999)),
        m.PulledChange(m.PullAction.LINK, version, "a/d/f"),
        m.PulledChange(m.PullAction.LINK, "link", f"{history}/d/f/{entry_name('null')}"),
        *(m.PulledChange(m.PullAction.PLACE, *pair) for pair in (("x", history), (HISTORY, "b"), ("a/d", "b"))),
    ]:
        assert apply(sites, change).failure, change
    apply(sites, m.PulledChange(m.PullAction.SET_ASIDE, "x", donor=f"{m.PULL_PROGRESS}/{history}"))
    assert versions_in(sites.target, sites.root) == versions_in(sites.source, sites.root)
    assert not apply(sites, directory(HISTORY)).failure
    assert [*versioning_of(sites.target, sites.root)] == [sites.root]
    sites.mirror()


def test_a_mirror_of_a_subdirectory_says_that_it_omits_versions(sites):
    versioned(sites)
    path = f"{sites.root}/d"
    sites.source.snapshots.create(path, "s")
    with sites.source.as_key(sites.source.keys.create("inner", path, "read,list")) as keyed:
        result = pull(keyed, path, sites.target, sites.root, verify=True)
    assert "subdirectory" in result.omitted_versions
    assert (result.differences, b"".join(sites.target.read(f"{sites.root}/f"))) == ((), b"current")


def test_a_target_at_level_5_gets_the_versions_after_its_conversion(sites, tmp_path, monkeypatch):
    versioned(sites, "/a").put("d/f", b"one")
    sites.source.put(b"two", f"{sites.root}/a/d/f", overwrite=True)
    sites.snapshot()
    monkeypatch.setattr("dfs.master.conversion.LEVEL_PREVIOUS", 5)
    monkeypatch.setattr("dfs.mirror.site.MasterDiffer", lambda *arguments, **_: MasterDiffer(*arguments))  # as in 0.5.0
    with MemoryCluster(tmp_path, chunk_servers=1, replication=1, level=5) as cluster, cluster.client() as sites.target:
        sites.pull()
        monkeypatch.undo()
        cluster.run(cluster.masters[0].conversion.run_once())
        assert versions_in(sites.target, sites.root) != versions_in(sites.source, sites.root)
        result = sites.pull(verify=True)
        assert (result.differences, result.omitted_versions) == ((), "")
        assert versions_in(sites.target, sites.root) == versions_in(sites.source, sites.root)
        assert not sites.pull().is_new


def test_a_diff_without_versions_has_totals_that_match_the_entries(sites):
    versioned(sites, "/a")
    path = sites.source.snapshots.path(sites.root, sites.snapshot())
    differ = MasterDiffer(core_of(sites.source).ask, path, path)
    assert [it.path for it in entries_below(differ)] == ["a", "a/d", "a/d/f"]
    _, root = differ.roots()
    assert (root.file_count, root.directory_count, root.size) == (1, 2, len(b"current"))


def test_a_diff_shows_neither_histories_nor_stamps(sites):
    client, root, empty = sites.source, sites.root, sites.snapshot()
    versioned(sites)
    name = sites.snapshot()
    client.rename(f"{root}/d", f"{root}/e")
    assert [(it.kind, it.path) for it in client.snapshots.changes(root, name)] == [(ChangeKind.RENAMED, "e")]
    assert [*client.snapshots.changed_paths(root, empty)] == ["e", "e/f"]
