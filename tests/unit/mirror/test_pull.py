"""What happens when a pull is interrupted, overtaken or refused."""

import itertools
import os
import stat

import pytest
from msgspec.structs import replace

from dfs import errors
from dfs.client import NewAttributes
from dfs.client.core import core_of
from dfs.master.admin.export import export_lines, import_pieces
from dfs.master.raft_state import MasterState
from dfs.mirror import Retention, attempt, promote, pull
from dfs.mirror.history import History
from dfs.mirror.reader import SourceReader
from dfs.mirror.retention import DAY_MS, HOUR_MS, expired_names
from dfs.net import messages as m
from dfs.net.parts import SnapshotStatus
from tests.support.in_process.cluster import MemoryCluster
from tests.support.in_process.mirror import Killed, Sites, picture

pytestmark = pytest.mark.long

EXACT = pytest.mark.guarantee("A pulled snapshot equals its original")
SAVES = pytest.mark.guarantee("A pull loses no local change")
CONFINED = pytest.mark.guarantee("A source cannot destroy its mirror's history")
STEPS = m.BeginPull | m.ApplyPull | m.FinishPull
ORIGIN = m.Origin("other:/", "id", 1, Retention(), 1)


@pytest.fixture
def mirrored(sites):
    sites.source.put_many({f"{sites.root}/{name}/f": name.encode() for name in "ab"}, parents=True)
    sites.mirror()
    return sites


def change(sites):
    """Swap two directories, replace a file of several batches that has a hard link, and take a snapshot."""
    source, root = sites.source, sites.root
    for old, new in "at", "ba", "tb":
        source.rename(f"{root}/{old}", f"{root}/{new}")
    source.link(source.put(os.urandom(200_000), f"{root}/large", overwrite=True).path, f"{root}/a/link", overwrite=True)
    return sites.snapshot()


def interrupt(sites):
    name = change(sites)
    sites.requests.kill_at(4, STEPS)
    with pytest.raises(Killed):
        sites.pull()
    return name


def steps_of(sites, kind=STEPS):
    change(sites)
    sites.pull()
    return range(sum(count for name, count in sites.requests.counts.items() if issubclass(getattr(m, name), kind)))


@EXACT
def test_a_pull_resumes_after_each_step(mirrored):
    for step in steps_of(mirrored):
        name = change(mirrored)
        mirrored.requests.kill_at(step, STEPS)
        with pytest.raises(Killed):
            mirrored.pull()
        assert name not in mirrored.names()
        assert mirrored.checked(mirrored.pull()).saved == ()


def test_a_higher_factor_of_a_mirror_and_its_snapshots_is_no_local_change(clusters, tmp_path):
    cluster = MemoryCluster(tmp_path, chunk_servers=2, replication=1, chunk_size=128 * 1024)
    with cluster, clusters[0].client() as source, cluster.client() as target:
        sites = Sites(source, target, "/raised", (clusters[0], cluster))
        source.put_many({f"/raised/{name}/f": name.encode() for name in "ab"}, parents=True)
        sites.mirror()
        target.set_replication("/", 2, recursive=True, retained=True)
        assert {it.replication for _, it in target.walk("/raised/.snapshot")} == {0, 2}
        change(sites)
        assert sites.checked(sites.pull()).saved == ()


@SAVES
def test_a_local_change_at_any_step_is_saved(mirrored):
    target, root = mirrored.target, mirrored.root
    for step in steps_of(mirrored):
        change(mirrored)
        mirrored.requests.at(step, lambda: target.put(b"mine", f"{root}/large", overwrite=True), STEPS)
        (saved,) = mirrored.checked(mirrored.pull(retention=Retention(last=1))).saved
        assert target.read_file(f"{root}/.snapshot/{saved}/large")[1] == b"mine"
    assert next(target.snapshots.mirrors(root)).saved_count == step + 1


@SAVES
def test_a_directory_with_files_is_saved_before_its_first_pull(sites):
    sites.target.put(b"mine", f"{sites.root}/f", parents=True)
    sites.target.append_record(f"{sites.root}/f", b" too")
    with pytest.raises(errors.Fenced, match="--force"):
        sites.mirror()
    (saved,) = sites.mirror(force=True).saved
    assert sites.target.read_file(f"{sites.root}/.snapshot/{saved}/f")[1] == b"mine too"


def test_a_client_that_keeps_writing_stops_the_pull(mirrored, monkeypatch):
    change(mirrored)
    mirrored.requests.before = lambda it: isinstance(it, m.ApplyPull) and mirrored.target.touch(f"{mirrored.root}/x")
    with pytest.raises(errors.Conflict, match="another client is changing"):
        mirrored.pull()
    monkeypatch.setattr(attempt, "SAVED_MAX", 3)
    with pytest.raises(errors.LimitExceeded, match="stop writing"):
        mirrored.pull()


def test_a_failed_command_is_no_local_change(mirrored):
    with pytest.raises(errors.AlreadyExists):
        mirrored.target.make_directory(f"{mirrored.root}/a")
    assert mirrored.mirror().saved == ()
    assert len(mirrored.names()) == 2


@EXACT
@pytest.mark.parametrize("position", [-2, -1], ids=["base", "wanted"])
def test_a_snapshot_that_is_replaced_during_the_pull_is_not_mixed(mirrored, position):
    source, root, reads = mirrored.source, mirrored.root, m.DiffFile | m.Locate | m.ApplyPull

    def replace_snapshot():
        name = [*source.snapshots.list(root)][position].name
        source.snapshots.remove(root, name)
        source.write_at(f"{root}/large", 0, os.urandom(200_000))
        source.snapshots.create(root, name)
        mirrored.snapshot()

    for step in steps_of(mirrored, reads):
        change(mirrored)
        mirrored.requests.at(step, replace_snapshot, reads)
        mirrored.checked(mirrored.pull())


@EXACT
def test_a_hard_link_that_arrives_with_its_directory_is_linked(mirrored):
    source, root = mirrored.source, mirrored.root
    source.link(f"{root}/a/f", source.make_directory(f"{root}-outside").path + "/f")
    mirrored.mirror()
    source.rename(f"{root}-outside", f"{root}/arrived")
    mirrored.mirror()
    assert mirrored.target.stat(f"{root}/a/f").link_count == 2


def test_a_second_pull_fences_the_first(mirrored):
    name, root = change(mirrored), mirrored.root
    mirrored.requests.at(2, lambda: pull(mirrored.source, root, mirrored.target, root), STEPS)
    with pytest.raises(errors.Fenced):
        mirrored.pull()
    result = mirrored.checked(mirrored.pull())
    assert (result.snapshot, result.is_new) == (name, False)


def test_a_snapshot_that_cannot_be_pulled_does_not_block_later_ones(mirrored):
    mirrored.target.quotas.set(mirrored.root, stored_size=150_000)
    change(mirrored)
    with pytest.raises(errors.QuotaExceeded, match="cannot pull 'large'"):
        mirrored.pull()
    mirrored.source.put(os.urandom(70_000), f"{mirrored.root}/large", overwrite=True)
    mirrored.source.delete(f"{mirrored.root}/a/link")
    mirrored.mirror()


@SAVES
def test_promotion_rolls_back_an_unfinished_pull_and_refuses_later_ones(mirrored):
    target, root = mirrored.target, mirrored.root
    before = picture(target, root)
    interrupt(mirrored)
    target.put(b"mine", f"{root}/early")
    done = promote(target, root)
    assert picture(target, root) == before
    assert target.exists(f"{root}/.snapshot/{done.saved}/early")
    target.put(b"mine", f"{root}/late")
    assert not promote(target, root).rolled_back_to
    with pytest.raises(errors.Fenced, match="--force"):
        mirrored.pull()
    assert target.exists(f"{root}/late")
    assert mirrored.checked(mirrored.pull(force=True)).saved


def test_verification_finds_and_replaces_wrong_and_lost_data(sites, clusters, monkeypatch):
    source, root, server = sites.source, sites.root, clusters[1].chunk_servers[0]
    source.put_many({f"{root}/small": b"x" * 5000, f"{root}/large": os.urandom(1_100_000)})
    sites.snapshot()
    with monkeypatch.context() as patched:
        patched.setattr(SourceReader, "read_files", lambda _, files, __: (bytes(5000) for _ in files))
        patched.setattr(SourceReader, "read_ranges", lambda *given: [bytes(len(it)) for it in given[3]])
        sites.pull()
    assert sites.checked(sites.pull(verify=True)).differences == ("large", "small")
    handle = core_of(sites.target).ask(m.Locate(f"{root}/large"), m.LocateReply).extents[0].handle
    clusters[1].masters[0].state.parts.chunks.drop_replica(handle, server.store.server_id)
    assert sites.checked(sites.pull(verify=True)).differences == ("large",)
    assert sites.pull(verify=True).differences == ()


@CONFINED
def test_a_name_that_recurs_does_not_replace_the_earlier_snapshot(mirrored):
    source, root, (name,) = mirrored.source, mirrored.root, mirrored.names()
    source.snapshots.remove(root, name)
    source.delete(f"{root}/a", recursive=True)
    source.snapshots.create(root, name)
    assert mirrored.checked(mirrored.pull()).snapshot == f"{name}.1"
    assert mirrored.target.exists(f"{root}/.snapshot/{name}/a/f")


@CONFINED
def test_many_snapshots_cannot_displace_the_first_of_a_period():
    times = [day * DAY_MS + hour * HOUR_MS for day in (10, 11, 13) for hour in (1, 2)]
    times += [13 * DAY_MS + 3 * HOUR_MS + number for number in range(50)]
    snapshots = [
        m.IdentifiedSnapshot(SnapshotStatus("/", str(n), time_ms, 0, 0, 0, 0), "", replace(ORIGIN, serial=n))
        for n, time_ms in enumerate(times)
    ]

    def kept(**counts):
        return {*range(len(times))} - {*map(int, expired_names(History(snapshots, times[-1]), Retention(**counts)))}

    assert kept() == {55}
    assert kept(last=2, daily=2) == {2, 4, 54, 55}
    assert kept(hourly=2, weekly=5) == {0, 2, 5, 6, 55}  # day 11 is a Monday


def test_settings_stay_in_effect_and_only_pulled_snapshots_expire(mirrored):
    mirrored.target.snapshots.create(mirrored.root, "own")
    assert not mirrored.pull(retention=Retention(last=2), max_age_s=60).is_new
    names = [mirrored.mirror().snapshot for _ in range(3)]
    assert mirrored.names() == ["own", *names[1:]]
    assert next(mirrored.target.snapshots.mirrors(mirrored.root)).max_age_s == 60


@CONFINED
def test_no_change_leaves_the_mirror(sites):
    target, root, core = sites.target, sites.root, core_of(sites.target)
    other = target.put(b"x", f"{root}-other/f", parents=True).path.removesuffix("/f")
    sites.source.symlink(other, f"{root}/link")
    name, before = sites.mirror().snapshot, picture(target, other)
    serial = core.ask(m.ListOrigins(root), m.ListOriginsReply).entries[0].origin.serial
    reply = core.change(lambda call: m.BeginPull(call, root, serial, name, ORIGIN), m.PullReply)
    for action, path in itertools.product(m.PullAction, ("link/f", f"..{other}/f", other, f".snapshot/{name}/link")):
        changes = (m.PulledChange(action, path, path, NewAttributes(stat.S_IFREG), donor=path),)
        reply = core.change(lambda call: m.ApplyPull(call, root, reply.serial, changes, (), 1), m.PullReply)  # noqa: B023
        assert reply.failure is not None
    assert picture(target, other) == before


def test_each_site_keeps_its_own_trusted_attributes(mirrored):
    source, target, root = mirrored.source, mirrored.target, mirrored.root
    source.setxattr(f"{root}/a", "trusted.theirs", b"")
    source.chmod(f"{root}/a", 0o700)
    target.setxattr(f"{root}/a", "trusted.ours", b"")
    mirrored.snapshot()
    assert pull(source, root, target, root, verify=True).differences == ()
    assert target.listxattr(f"{root}/a") == ["trusted.ours"]


def test_a_checkpoint_and_an_export_keep_the_state_of_a_pull(mirrored, clusters):
    name, state = interrupt(mirrored), clusters[1].masters[0].state
    pieces, imported = [*state.dump()], MasterState()
    imported.load(import_pieces(export_lines(pieces, cluster="memory", log_index=1)))
    assert [*imported.dump()] == pieces
    state.load(pieces)
    result = mirrored.checked(mirrored.pull())
    assert (result.snapshot, result.saved) == (name, ())
    assert result.received_size <= 200_000


def test_mistakes_are_refused_before_anything_changes(sites):
    source, target, root = sites.source, sites.target, sites.root
    with pytest.raises(errors.NotFound, match=f"dfs snapshot schedule set {root} "):
        sites.pull()
    sites.snapshot()
    with pytest.raises(errors.InvalidArgument, match="overlap"):
        pull(source, root, source, f"{root}/copy")
    with source.as_key(source.keys.create("lister", root, "list")) as lister:
        with pytest.raises(errors.AccessDenied, match="read and list"):
            pull(lister, root, target, root)
        with pytest.raises(errors.AccessDenied, match="cluster secret"):
            pull(target, root, lister, root)
    assert not target.exists(root)
    sites.pull()
    other = source.snapshots.create(source.make_directory(f"{root}-2").path, "s").directory
    with pytest.raises(errors.Fenced, match="to change its source"):
        pull(source, other, target, root)
    for nested in "/", f"{root}/inner":
        with pytest.raises(errors.InvalidArgument, match="overlaps the mirror"):
            pull(source, other, target, nested, force=True)


def test_a_mirror_without_its_snapshots_is_compared_in_full(mirrored):
    mirrored.target.snapshots.remove(mirrored.root, *mirrored.names())
    result = mirrored.mirror()
    assert (result.base, result.received_size) == ("", 0)


def test_a_promotion_that_cannot_roll_back_names_the_alternative(mirrored):
    mirrored.target.snapshots.create(f"{mirrored.root}/a", "own")
    interrupt(mirrored)
    with pytest.raises(errors.HasSnapshots, match=f"dfs cp -r {mirrored.root}/.snapshot/s1000 "):
        promote(mirrored.target, mirrored.root)


@EXACT
def test_equal_versions_in_two_clusters_are_different_content(sites, clusters):
    source, target, path = sites.source, sites.target, f"{sites.root}/f"
    target.make_directory(sites.root)
    namespaces = [cluster.masters[0].state.parts.namespace for cluster in clusters]
    namespaces[0].next_id = namespaces[1].next_id = max(it.next_id for it in namespaces)  # as in two new clusters
    assert source.put(b"one", path, mtime_ms=1).version == target.put(b"two", path, mtime_ms=1).version
    assert sites.mirror().received_size == 3


@SAVES
def test_a_promotion_returns_to_the_state_before_the_unfinished_pull(mirrored):
    mirrored.target.put(b"mine", f"{mirrored.root}/a/f", overwrite=True)
    before = picture(mirrored.target, mirrored.root)
    interrupt(mirrored)
    mirrored.requests.kill_at(1, STEPS)
    with pytest.raises(Killed):
        mirrored.pull()
    assert promote(mirrored.target, mirrored.root).rolled_back_to.startswith(m.LOCAL_CHANGES)
    assert picture(mirrored.target, mirrored.root) == before


def test_an_outage_does_not_abandon_the_unfinished_snapshot(mirrored):
    def fail():
        raise errors.NoQuorum("no leader")

    names = [interrupt(mirrored), change(mirrored)]
    mirrored.requests.at(0, fail, m.DiffDirectories)
    with pytest.raises(errors.NoQuorum):
        mirrored.pull()
    mirrored.checked(mirrored.pull())
    assert mirrored.names()[1:] == names


@CONFINED
def test_an_older_snapshot_does_not_expire_a_newer_one(mirrored):
    names = [change(mirrored), change(mirrored)]
    mirrored.source.snapshots.remove(mirrored.root, mirrored.pull(retention=Retention(last=1)).snapshot)
    mirrored.checked(mirrored.pull())
    assert mirrored.names() == names
