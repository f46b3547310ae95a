"""One entry that cannot be pulled stops nothing else."""

import itertools
import os
from contextlib import nullcontext
from unittest import mock

import pytest

from dfs import errors
from dfs.client import NewAttributes
from dfs.client.core import core_of
from dfs.documents import mirror_state
from dfs.health.checks.mirrors import check_mirrors
from dfs.health.codes import Code
from dfs.health.fsck import classify_chunk
from dfs.health.observation import Observation
from dfs.master.admin.export import export_lines, read_export
from dfs.master.housekeeping import TrashTask
from dfs.mirror import PullEvents, Retention, promote, pull
from dfs.mirror.omissions import LOST_DATA
from dfs.mirror.site import Site
from dfs.mirror.verification import Verification
from dfs.net import messages as m
from dfs.net.parts import SIZE_TOTAL_MAX
from dfs.rules.protection import UNKNOWN_LAYOUT
from dfs.runtime.clock import SYSTEM_CLOCK
from tests.support.in_process.mirror import Killed, picture, refused_files

pytestmark = [pytest.mark.full, pytest.mark.guarantee("One bad entry stops nothing else")]
KIB = 1024


class Events(PullEvents):
    def __init__(self):
        self.paths, self.size = [], 0

    def omitted(self, path, reason):
        self.paths.append(path)

    def received(self, size):
        self.size += size


def pull_partly(sites, error, **options):
    events = Events()
    with pytest.raises(error, match="has everything else"):
        sites.pull(events=events, **options)
    status = sites.status()
    assert ([it.path[:400] for it in status.missing], status.is_incomplete) == (
        [it[:400] for it in events.paths],
        False,
    )
    return events


def content(sites, name):
    return sites.target.read_file(f"{sites.root}/{name}")[1]


def test_a_damaged_file_keeps_its_older_version_and_the_rest_survives_a_failover(sites):
    source, root = sites.source, sites.root
    source.put(b"old", f"{root}/log")
    whole = sites.mirror(retention=Retention(last=1)).snapshot
    source.link(source.put(os.urandom(100 * KIB), f"{root}/log", overwrite=True).path, f"{root}/same")
    source.put(b"signed", f"{root}/contract")
    name = sites.snapshot()
    sites.zero_block(source, f"{root}/log")
    for _ in range(2):
        assert pull_partly(sites, LOST_DATA, verify=True).paths == ["log", "same"]
        assert sites.names() == [whole, name]
    assert promote(sites.target, root).missing == ("log", "same")
    assert (content(sites, "log"), content(sites, "contract")) == (b"old", b"signed")


def test_files_without_a_replica_cost_one_timeout(sites, clusters):
    source, root, state = sites.source, sites.root, clusters[0].masters[0].state
    source.put_many({f"{root}/{number}": os.urandom(6 * KIB) for number in range(60)})
    located = (core_of(source).ask(m.Locate(f"{root}/{number}"), m.LocateReply) for number in range(60))
    for handle in {it.extents[0].handle for it in located}:
        state.parts.chunks.drop_replica(handle, clusters[0].chunk_servers[0].store.server_id)
    source.put(b"x", f"{root}/intact")
    sites.snapshot()
    sites.timeout_s = 3
    with pytest.raises(errors.ChunkNotFound, match="and 59 other entries"):
        sites.pull()
    assert sites.requests.counts["Locate"] < 3 * 60  # a timeout repeats the lookup
    assert (content(sites, "intact"), sites.status().missing_count) == (b"x", 60)


def test_a_failure_of_the_link_omits_nothing(sites, monkeypatch):
    def fail(*_, **__):
        raise errors.ConnectionFailed("the link is down", handle="00")

    sites.source.put(os.urandom(100 * KIB), f"{sites.root}/f")
    sites.snapshot()
    monkeypatch.setattr("dfs.client.read.chunks.ReplicaReader.read", fail)
    monkeypatch.setattr("dfs.client.read.chunks.ReplicaReader.read_range", fail)
    with pytest.raises(errors.ConnectionFailed):
        sites.pull()
    assert sites.names() == [m.PULL_PROGRESS]


def test_the_intact_beginning_of_a_damaged_file_is_sent_once(sites):
    sites.source.put(os.urandom(1024 * KIB), f"{sites.root}/large")
    name = sites.snapshot()
    with sites.damaged("large", offset=900 * KIB):
        assert [pull_partly(sites, errors.ChunkCorrupt).size for _ in range(2)] == [896 * KIB, 0]
    result = sites.checked(sites.pull())
    assert (result.received_size, sites.names(), sites.status().missing) == (128 * KIB, [name, f"{name}.1"], ())


def test_a_file_beyond_the_quota_leaves_its_room_to_others_and_is_not_sent_again(sites):
    source, root = sites.source, sites.root
    sites.target.quotas.set(sites.target.make_directory(root).path, stored_size=300 * KIB)
    source.put_many({f"{root}/a": os.urandom(1024 * KIB), f"{root}/b": os.urandom(200 * KIB), f"{root}/c": b"c"})
    sites.snapshot()
    assert pull_partly(sites, errors.QuotaExceeded).paths == ["a"]
    assert pull_partly(sites, errors.QuotaExceeded).size == 0
    assert sorted(picture(sites.target, root)) == ["", "/b", "/c"]
    sites.target.quotas.clear(root)
    sites.checked(sites.pull())


def test_a_directory_stands_for_its_contents_and_their_hard_links(sites):
    source, root = sites.source, sites.root
    source.put_many({f"{root}/{name}/f": b"x" for name in "ab"}, parents=True)
    sites.mirror()
    sites.target.quotas.set(f"{root}/a", names=1)
    source.put_many({f"{root}/a/new/{name}": b"x" for name in "fg"}, parents=True)
    source.make_directory(f"{root}/b/c/d", parents=True)
    source.link(f"{root}/a/new/f", f"{root}/b/c/d/link")
    sites.snapshot()
    assert pull_partly(sites, errors.QuotaExceeded).paths == ["a/new", "b/c/d/link"]


def test_a_directory_with_snapshots_stays(sites):
    sites.source.make_directory(f"{sites.root}/d")
    sites.mirror()
    sites.target.snapshots.create(f"{sites.root}/d", "own")
    sites.source.delete(f"{sites.root}/d", recursive=True)
    sites.source.put_many({f"{sites.root}/{name}": b"x" for name in "de"})
    sites.snapshot()
    assert pull_partly(sites, errors.HasSnapshots).paths == ["d"]
    assert content(sites, "e") == b"x"


@pytest.mark.parametrize("name", ["x" * 200, "x"], ids=["long", "deep"])
def test_paths_at_the_limit_stop_neither_snapshots_nor_pulls(sites, name):
    source, root = sites.source, sites.root
    path = (root + f"/{name}" * 511)[:4096].rstrip("/")
    source.put(b"deep", path, parents=True)
    source.put(b"x", f"{root}/f")
    snapshot = sites.snapshot()
    assert all(path.startswith(f"{root}/{it}") for it in pull_partly(sites, errors.InvalidName, verify=True).paths)
    assert content(sites, "f") == b"x"
    assert sum(len(page.files) for page in source.inspection.survey(f"{root}/.snapshot/{snapshot}", page_size=7)) == 2
    source.delete(f"{root}/{name}", recursive=True)
    source.rename(root, moved := root.replace("m", "n"))
    source.snapshots.restore(moved, snapshot)
    cluster = sites.clusters[0]
    master = cluster.masters[0]  # it runs no tasks, and a deep restore takes several steps
    cluster.run(TrashTask(master.state, master.leadership, SYSTEM_CLOCK).run_once())
    assert source.read_file(moved + path.removeprefix(root))[1] == b"deep"


def test_a_hard_link_at_the_path_limit_stops_no_verification(sites, damaged):
    link = (sites.root + ("/" + "x" * 200) * 30)[:4045]
    sites.source.make_directory(link.rpartition("/")[0], parents=True)
    sites.source.link(sites.source.put(os.urandom(100 * KIB), f"{sites.root}/linked").path, link)
    sites.source.snapshots.create(sites.root, "z" * 60)
    with pytest.raises(errors.InvalidName, match="all other entries were compared; 1 differed"):
        sites.pull(verify=True)
    assert (content(sites, "f"), sites.status().is_suspect) == (sites.source.read_file(damaged)[1], False)


def test_a_huge_sparse_file_prevents_no_snapshot(sites):
    source, root = sites.source, sites.root
    source.truncate(source.touch(f"{root}/sparse").path, SIZE_TOTAL_MAX // 2)
    for _ in range(70):
        sites.snapshot()
    assert source.stat(f"{root}/.snapshot").size == source.cluster_status().space.snapshot_size == SIZE_TOTAL_MAX
    assert len([*source.list(f"{root}/.snapshot")]) == 70
    source.delete(f"{root}/sparse", skip_trash=True)


def test_verification_replaces_every_file_in_a_damaged_chunk(sites):
    root, target = sites.root, sites.target
    sites.source.put_many({f"{root}/{name}": os.urandom(size * KIB) for name, size in (("a", 64), ("b", 30))})
    sites.mirror()
    sites.zero_block(target, f"{root}/a")
    assert sites.checked(sites.pull(verify=True)).differences == ("a", "b")
    (page,) = target.inspection.survey(root, with_tokens=True)
    findings = target.inspection.verify(root, page)
    assert all(classify_chunk(chunk, page.servers, findings, UNKNOWN_LAYOUT).is_healthy for chunk in page.chunks)


def test_verification_goes_on_after_a_file_that_the_source_has_lost(sites):
    sites.source.put_many({f"{sites.root}/{name}": b"x" for name in "ab"})
    sites.mirror()
    with sites.damaged("a"), pytest.raises(errors.ChunkCorrupt, match="cannot verify 'a'; all other entries were"):
        sites.pull(verify=True)


@pytest.mark.parametrize("is_base_expired", [False, True])
def test_an_intact_copy_outlasts_the_renaming_of_its_damaged_original(sites, is_base_expired):
    source, root = sites.source, sites.root
    sites.mirror(retention=Retention(last=1))
    source.put_many({f"{root}/bad": b"bad", f"{root}/d/doc": b"precious"}, parents=True)
    name = sites.snapshot()
    with sites.damaged("bad"):
        pull_partly(sites, errors.ChunkCorrupt)
    if is_base_expired:
        source.snapshots.remove(root, name)
    source.rename(f"{root}/d", f"{root}/e")
    for _ in range(2):
        sites.snapshot()
        with sites.damaged("bad", "e/doc"):
            assert pull_partly(sites, errors.ChunkCorrupt).paths == ["bad", "e/doc"][: 1 + is_base_expired]
    assert content(sites, f".snapshot/{name}/d/doc" if is_base_expired else "e/doc") == b"precious"


def test_a_retry_that_achieves_nothing_takes_no_snapshot(sites):
    sites.source.link(sites.source.put(b"x", f"{sites.root}/a").path, f"{sites.root}/b")
    sites.source.put(b"bad", f"{sites.root}/bad")
    name = sites.snapshot()
    with sites.damaged("bad"):
        assert [pull_partly(sites, errors.ChunkCorrupt).paths for _ in range(3)] == [["bad"]] * 3
    assert sites.names() == [name]


def test_a_mirror_of_a_partial_mirror_is_partial(sites):
    sites.source.put(b"bad", f"{sites.root}/bad")
    sites.snapshot()
    with sites.damaged("bad"):
        pull_partly(sites, errors.ChunkCorrupt)
    for _ in range(2):
        with pytest.raises(errors.ChunkNotFound, match="is a mirror that lacks it"):
            pull(sites.target, sites.root, sites.source, third := f"{sites.root}-third")
    assert promote(sites.source, third).missing == ("bad",)


def test_an_omission_does_not_keep_out_a_small_change_near_the_quota(sites):
    path = sites.source.put(os.urandom(1024 * KIB), f"{sites.root}/image").path
    sites.source.put(b"bad", f"{sites.root}/bad")
    sites.target.quotas.set(sites.target.make_directory(sites.root).path, stored_size=1500 * KIB)
    name = sites.snapshot()
    with sites.damaged("bad"):
        pull_partly(sites, errors.ChunkCorrupt)
    sites.source.snapshots.remove(sites.root, name)
    sites.source.write_at(path, 0, b"x")
    assert sites.mirror().received_size < 10 * KIB


def test_retries_take_no_change_of_their_own_for_a_local_one(sites):
    source, root, deep = sites.source, sites.root, "/".join(["d" * 200] * 3)
    source.put_many({f"{root}/{deep}/bad": b"bad", f"{root}/other": b"x"}, parents=True)
    source.link(source.put(b"x", f"{root}/{deep}/a").path, f"{root}/{deep}/b")
    sites.snapshot()
    with sites.damaged(f"{deep}/bad"):
        for number in range(6):
            if number == 3:
                assert len(sites.names()) == 1
                sites.target.delete(f"{root}/other")
            with pytest.raises(errors.ChunkCorrupt):
                sites.pull()
    assert (sites.status().saved_count, len(sites.names())) == (1, 3)


def test_a_damaged_copy_that_could_not_be_replaced_is_sent_later(sites):
    path = sites.source.put(os.urandom(400 * KIB), f"{sites.root}/f").path
    sites.mirror()
    sites.zero_block(sites.target, path)
    sites.target.quotas.set(sites.root, stored_size=500 * KIB)
    assert pull_partly(sites, errors.QuotaExceeded, verify=True).paths == ["f"]
    assert sites.target.stat(path).size == 400 * KIB
    sites.target.quotas.clear(sites.root)
    assert sites.checked(sites.pull()).received_size == 400 * KIB


@pytest.mark.parametrize("step", [0, 2])
def test_an_interrupted_repair_is_completed_by_a_plain_pull(sites, damaged, step):
    sites.requests.kill_at(step, m.ApplyPull)
    with pytest.raises(Killed):
        sites.pull(verify=True)
    events = Events()
    events.verifying = mock.Mock(side_effect=Killed)
    with pytest.raises(Killed):
        sites.pull(events=events)
    assert sites.checked(sites.pull()).received_size + events.size >= 100 * KIB
    assert not sites.pull(events=events).is_new


@pytest.fixture
def damaged(sites):
    """The path of a pulled file whose copy is damaged."""
    path = sites.source.put(os.urandom(100 * KIB), f"{sites.root}/f").path
    sites.mirror(retention=Retention(last=1))
    sites.zero_block(sites.target, path)
    return path


def kill_repair(sites, kind):
    sites.requests.kill_at(0, kind)
    with pytest.raises(Killed):
        sites.pull(verify=True)


def test_a_repair_that_keeps_failing_is_repeated_without_adding_snapshots(sites, damaged):
    with refused_files():
        for number in range(5):
            if number != 1:
                newest = sites.snapshot()
            with pytest.raises(errors.LimitExceeded, match="cannot repair 'f'"):
                sites.pull(verify=not number)
            assert sorted(sites.names()) == [m.PULL_PROGRESS, newest]
    assert sites.checked(sites.pull()).differences == ("f",)


def test_a_file_that_an_interrupted_repair_has_copied_is_not_sent_again(sites, damaged):
    kill_repair(sites, m.FinishPull)
    assert sites.checked(sites.pull()).received_size == 0


def test_damage_is_recorded_before_the_repair_begins(sites, damaged):
    kill_repair(sites, m.BeginPull)
    assert sites.checked(sites.pull()).differences == ("f",)


def test_the_suspicion_outlives_the_damaged_snapshots(sites, damaged):
    kill_repair(sites, m.ApplyPull)
    sites.target.snapshots.remove(sites.root, sites.status().snapshot)
    assert sites.checked(sites.pull()).differences == ("f",)


@pytest.mark.parametrize("step", [m.BeginPull, m.ApplyPull])
@pytest.mark.parametrize("was_promoted", [False, True])
def test_the_record_of_damage_outlives_all_snapshots(sites, damaged, step, was_promoted):
    kill_repair(sites, step)
    if was_promoted:
        assert promote(sites.target, sites.root).is_suspect
    remove_all(sites)
    sites.target.rename(sites.root, f"{sites.root}-moved")
    state = sites.clusters[1].masters[0].state
    exported = read_export(export_lines([*state.dump()], cluster="test", log_index=1), "test")
    assert exported.parts.snapshots.awaits_repair(sites.target.stat(f"{sites.root}-moved").inode)
    sites.target.rename(f"{sites.root}-moved", sites.root)
    assert sites.checked(sites.pull()).differences == ("f",)
    remove_all(sites)
    events = Events()
    events.verifying = mock.Mock(side_effect=AssertionError("the repair has finished"))
    sites.checked(sites.pull(events=events))


@pytest.mark.parametrize("way", ["restore", "restore one", "copy"])
def test_damage_that_returns_from_a_snapshot_is_repaired(sites, damaged, way):
    name = sites.status().snapshot
    sites.pull(verify=True, retention={"last": 9})
    if way == "copy":
        sites.target.copy(f"{sites.root}/.snapshot/{name}/f", damaged, overwrite=True)
    else:
        sites.target.snapshots.restore(sites.root, name, **({"inner": "f"} if way == "restore one" else {}))
    sites.snapshot()
    sites.checked(sites.pull())


@pytest.mark.parametrize(("directory", "inner"), [("", "mirror/d/f"), ("/mirror/d", "f")])
def test_damage_that_returns_from_the_snapshot_of_another_directory_is_repaired(sites, directory, inner):
    directory, sites.root = sites.root + directory, f"{sites.root}/mirror"
    path = sites.source.put(os.urandom(100 * KIB), f"{sites.root}/d/f", parents=True).path
    sites.mirror()
    sites.zero_block(sites.target, path)
    sites.target.snapshots.create(directory, "damaged")
    sites.pull(verify=True)
    sites.target.snapshots.create(directory, "repaired")
    sites.target.snapshots.restore(directory, "repaired", inner)
    assert not sites.status().is_suspect
    sites.target.snapshots.restore(directory, "damaged", inner)
    assert sites.checked(sites.pull()).differences == ("d/f",)


def test_damage_that_returns_as_a_new_directory_is_repaired(sites):
    parent, sites.root = sites.root, f"{sites.root}/mirror"
    path = sites.source.put(os.urandom(100 * KIB), f"{sites.root}/f", parents=True).path
    sites.mirror()
    sites.zero_block(sites.target, path)
    sites.target.snapshots.create(parent, "damaged")
    sites.pull(verify=True)
    sites.target.rename(sites.root, f"{parent}/moved")
    sites.target.snapshots.restore(parent, "damaged", "mirror")
    kill_verification(sites)
    assert sites.checked(sites.pull()).differences == ("f",)


def test_damage_that_returns_during_a_verification_is_repaired(sites, damaged):
    name, events = sites.status().snapshot, Events()
    sites.pull(verify=True, retention={"last": 9})
    other = sites.source.put(os.urandom(100 * KIB), f"{sites.root}/g").path
    sites.mirror()
    sites.zero_block(sites.target, other)
    pending = [name]
    events.verifying = lambda: pending and sites.target.snapshots.restore(sites.root, pending.pop(), "f")
    assert sites.checked(sites.pull(verify=True, events=events)).differences == ("f", "g")


@pytest.mark.parametrize("step", [m.BeginPull, m.FinishPull])
def test_a_mirror_is_reported_as_damaged_until_the_repair(sites, damaged, step):
    def reported():
        status = sites.status()
        findings = check_mirrors(Observation(mirrors=(status,)))
        return mirror_state(status, status.pulled_ms), [it.code for it in findings if it.code]

    kill_repair(sites, step)
    assert reported() == ("damaged", [Code.MIRROR_DAMAGED])
    sites.pull()
    assert reported() == ("ok", [])


def test_a_verification_does_not_wait_for_damage_that_the_masters_know(sites, monkeypatch):
    mirror_and_lose(sites)
    monkeypatch.setattr(Verification, "_without_replicas", lambda *_: ())  # as for a chunk with a damaged replica
    monkeypatch.setattr(Verification, "_record_loss", mock.Mock(side_effect=AssertionError("the chunk was read")))
    assert sites.checked(sites.pull(verify=True)).differences == ("f",)


def test_the_record_of_damage_that_the_masters_knew_stays(sites):
    mirror_and_lose(sites)
    name = kill_verification(sites)
    for site in sites.source, sites.target:
        site.snapshots.remove(sites.root, name)
    assert sites.status().is_suspect
    assert sites.checked(sites.pull()).differences == ("f",)


def test_a_mirror_without_its_repaired_snapshot_is_damaged_until_the_next_pull(sites, damaged):
    sites.target.snapshots.remove(sites.root, sites.pull(verify=True, retention={"last": 9}).snapshot)
    assert sites.status().is_suspect
    sites.checked(sites.pull())
    assert not sites.status().is_suspect


def test_an_interrupted_pull_that_holds_the_record_follows_its_source_back(sites):
    sites.mirror()
    names = mirror_and_lose(sites), kill_verification(sites)
    kill_repair(sites, m.ApplyPull)
    for name, site in itertools.product(names, (sites.source, sites.target)):
        site.snapshots.remove(sites.root, name)
    sites.checked(sites.pull())
    assert not sites.status().is_suspect


def remove_all(sites):
    """Remove the newest snapshot first."""
    while name := m.PULL_PROGRESS if m.PULL_PROGRESS in sites.names() else max(sites.names(), default=""):
        sites.target.snapshots.remove(sites.root, name)


def mirror_and_lose(sites):
    """Pull a new file, and make the target's masters lose its chunk. Return the name of the snapshot."""
    path, cluster = sites.source.put(os.urandom(100 * KIB), f"{sites.root}/f").path, sites.clusters[1]
    name = sites.mirror().snapshot
    (extent,) = core_of(sites.target).ask(m.Locate(path), m.LocateReply).extents
    cluster.masters[0].state.parts.chunks.drop_replica(extent.handle, cluster.chunk_servers[0].store.server_id)
    return name


def kill_verification(sites):
    """Pull a new snapshot without `verify`, and return its name."""
    name, events = sites.snapshot(), Events()
    events.verifying = mock.Mock(side_effect=Killed)
    with pytest.raises(Killed):
        sites.pull(events=events)
    return name


@pytest.mark.parametrize("keeps_snapshots", [True, False])
def test_a_pull_that_shares_a_lost_chunk_is_repaired_despite_an_interruption(sites, keeps_snapshots):
    name = mirror_and_lose(sites)
    if not keeps_snapshots:
        sites.target.snapshots.remove(sites.root, name)
    kill_verification(sites)
    assert sites.checked(sites.pull()).differences == ("f",)


def test_a_suspect_mirror_follows_its_source_back_to_a_trusted_snapshot(sites):
    sites.mirror()
    for name in mirror_and_lose(sites), kill_verification(sites):
        sites.source.snapshots.remove(sites.root, name)
    assert [sites.checked(sites.pull()).is_new for _ in range(2)] == [True, False]


def test_a_lost_chunk_casts_no_doubt_on_a_file_that_only_the_source_has_lost(sites):
    sites.source.put(b"intact", f"{sites.root}/g")
    sites.mirror()
    mirror_and_lose(sites)
    sites.snapshot()
    with sites.damaged("g"):
        with pytest.raises(errors.ChunkCorrupt, match="cannot verify 'g'"):
            sites.pull()
        sites.mirror()


def test_a_retry_that_achieves_nothing_keeps_the_retention_of_an_interrupted_pull(sites):
    sites.source.put(b"bad", f"{sites.root}/bad")
    sites.snapshot()
    with sites.damaged("bad"):
        pull_partly(sites, errors.ChunkCorrupt, retention={"last": 1})
        sites.requests.kill_at(0, m.ApplyPull)
        with pytest.raises(Killed):
            sites.pull(retention={"last": 50})
        pull_partly(sites, errors.ChunkCorrupt)
    assert Site(sites.target, sites.root, "target").history().origin.retention.last == 50


def test_a_promotion_keeps_what_an_unfinished_repair_has_copied(sites, damaged):
    kill_repair(sites, m.FinishPull)
    done = promote(sites.target, sites.root)
    assert (done.is_suspect, bool(done.rolled_back_to), bool(done.saved)) == (True, True, True)
    assert content(sites, f".snapshot/{done.saved}/f") == sites.source.read_file(damaged)[1]


def test_a_repair_starts_only_from_the_snapshot_that_was_verified(sites, damaged):
    def rename_and_pull():
        events.verifying = lambda: None
        sites.source.rename(damaged, f"{damaged}2")
        sites.snapshot()
        sites.pull(retention={"last": 9})

    events = Events()
    events.verifying = rename_and_pull
    assert sites.checked(sites.pull(verify=True, events=events)).differences == ("f", "f2")


def test_a_pull_notices_damage_that_was_found_after_its_start(sites, damaged):
    sites.requests.at(2, lambda: kill_repair(sites, m.BeginPull), m.ListOrigins)
    assert sites.checked(sites.pull()).differences == ("f",)


@pytest.mark.parametrize("is_fenced", [False, True])
def test_a_pull_keeps_the_retention_that_a_later_one_has_set(sites, is_fenced):
    path = sites.source.put(os.urandom(100 * KIB), f"{sites.root}/f").path
    sites.mirror(retention=Retention(last=1))
    events, names = Events(), []

    def take_over():
        sites.requests.before = lambda _: None
        names.extend(sites.mirror(retention={"last": 50}).snapshot for _ in range(3))

    if is_fenced:
        sites.zero_block(sites.target, path)
        sites.requests.at(0, take_over, m.FinishPull)
    else:
        events.verifying = take_over
    with pytest.raises(errors.Fenced) if is_fenced else nullcontext():
        sites.pull(verify=True, events=events)
    assert {*names} <= {*sites.names()}
    assert Site(sites.target, sites.root, "target").history().origin.retention.last == 50


def test_further_copies_of_a_snapshot_do_not_displace_earlier_ones(sites):
    path = sites.source.put(os.urandom(100 * KIB), f"{sites.root}/f").path
    earlier, _ = (sites.mirror(retention=Retention(last=2)).snapshot for _ in range(2))
    for _ in range(2):
        sites.zero_block(sites.target, path)
        assert sites.pull(verify=True).differences == ("f",)
    assert (sites.names()[0], len(sites.names())) == (earlier, 3)


def test_a_former_source_does_not_reuse_the_damage_in_its_own_snapshots(sites):
    source, target, root = sites.source, sites.target, sites.root
    path = target.put(os.urandom(400 * KIB), f"{root}/f", parents=True).path
    target.snapshots.create(root, "own")
    pull(target, root, source, root)
    promote(source, root)
    name = sites.mirror().snapshot
    sites.zero_block(target, path)
    assert sites.pull(verify=True).differences == ("f",)
    source.snapshots.remove(root, name)
    source.write_at(path, 300 * KIB, b"x")
    sites.snapshot()
    assert not sites.pull(verify=True).differences


def test_a_repair_does_not_trust_a_file_that_was_not_verified(sites, damaged):
    kill_repair(sites, m.ApplyPull)
    sites.source.set_attributes(damaged, NewAttributes(mode=0o600))
    sites.snapshot()
    with refused_files(), pytest.raises(errors.LimitExceeded):
        sites.pull()
    assert sites.checked(sites.pull()).received_size == 100 * KIB


def test_the_snapshot_before_a_gap_stays_when_the_entry_is_renamed(sites):
    source, root = sites.source, sites.root
    source.put_many({f"{root}/bad": b"bad", f"{root}/log": b"precious"})
    first = sites.snapshot()
    for old, new in (None, "bad"), ("log", "log.1"), ("log.1", "log.2"):
        if old:
            source.write_at(f"{root}/{old}", 0, b"P")
            source.rename(f"{root}/{old}", f"{root}/{new}")
            sites.snapshot()
        with sites.damaged("bad", new):
            pull_partly(sites, errors.ChunkCorrupt, retention=Retention(last=1))
    assert content(sites, f".snapshot/{first}/log") == b"precious"


def test_a_rollback_keeps_the_snapshot_before_an_omission(sites):
    source, root = sites.source, sites.root
    sites.mirror(retention=Retention(last=1))
    roll_back = sites.back_up_source()
    source.put(b"precious", f"{root}/doc")
    sites.mirror()
    source.rename(f"{root}/doc", f"{root}/edited")
    source.write_at(f"{root}/edited", 0, b"P")
    sites.snapshot()
    with sites.damaged("edited"):
        pull_partly(sites, errors.ChunkCorrupt)
    roll_back()
    assert content(sites, f".snapshot/{sites.mirror().kept[0]}/doc") == b"precious"
