"""A mirror keeps what its source has lost, and what it needs after an outage."""

import os

import pytest

from dfs import errors
from dfs.mirror import Retention, puller
from dfs.mirror.history import History
from dfs.mirror.omissions import LOST_DATA
from dfs.mirror.retention import DAY_MS
from dfs.mirror.selection import intermediate_snapshots
from dfs.net import messages as m
from dfs.net.parts import SnapshotStatus
from tests.support.in_process.mirror import Killed, Sites, picture, start_cluster

pytestmark = pytest.mark.long

KIB = 1024
LAST = Retention(last=1)
KEEPS = pytest.mark.guarantee("A mirror keeps what its source has lost")
CHEAP = pytest.mark.guarantee("A pull costs what changed")


def remove_all(sites, prefix=""):
    for snapshot in [*sites.source.snapshots.list(sites.root)]:
        if snapshot.name.startswith(prefix):
            sites.source.snapshots.remove(sites.root, snapshot.name)


def interrupt(sites, step):
    sites.requests.kill_at(step, m.ApplyPull | m.FinishPull)
    with pytest.raises(Killed):
        sites.pull()


@KEEPS
@pytest.mark.parametrize("change_count", [0, 10], ids=["at once", "after more changes than were lost"])
@pytest.mark.parametrize("restarts", [True, False], ids=["from disk", "from a memory image"])
def test_the_state_that_a_source_has_lost_never_expires(sites, change_count, restarts):
    source, target, root = sites.source, sites.target, sites.root
    sites.mirror(retention=LAST)
    roll_back = sites.back_up_source(restarts=restarts)
    source.put(b"only copy", f"{root}/friday")
    sites.mirror()
    lost = picture(target, root)
    target.delete(f"{root}/friday")  # so the directory itself does not have the state
    roll_back()
    for number in range(change_count):
        source.make_directory(f"{root}/{number}")
        sites.snapshot()
    (kept,) = sites.pull().kept
    assert [sites.mirror().kept for _ in range(2)] == [(), ()]
    assert (picture(target, f"{root}/.snapshot/{kept}"), sites.status().kept_count) == (lost, 1)


@KEEPS
def test_a_memory_image_from_before_the_first_snapshot_is_noticed(tmp_path_factory, clusters):
    with start_cluster(tmp_path_factory) as new, new.client() as source, clusters[1].client() as target:
        sites = Sites(source, target, "/first", (new, clusters[1]))
        source.put(b"x", "/first/old", parents=True)
        roll_back = sites.back_up_source(restarts=False)
        source.put(b"only copy", "/first/friday")
        sites.mirror(retention=LAST)
        roll_back()
        for number in range(10):
            source.make_directory(f"/first/{number}")
        (kept,) = sites.mirror().kept
        assert target.read_file(f"/first/.snapshot/{kept}/friday")[1] == b"only copy"


@KEEPS
def test_an_unfinished_pull_of_a_lost_state_is_kept(sites, monkeypatch):
    sites.mirror()
    roll_back = sites.back_up_source()
    sites.source.put(b"only copy", f"{sites.root}/friday")
    sites.snapshot()
    interrupt(sites, 2)
    roll_back()
    with monkeypatch.context() as patched:
        patched.setattr(puller, "SAVED_MAX", 0)
        with pytest.raises(errors.LimitExceeded, match="has lost changes again"):
            sites.pull()
    (kept,) = sites.checked(sites.pull()).kept
    assert sites.target.read_file(f"{sites.root}/.snapshot/{kept}/friday")[1] == b"only copy"


@pytest.mark.parametrize("is_removed", [False, True])
def test_a_rollback_to_after_the_last_pull_loses_nothing(sites, is_removed):
    sites.mirror()
    roll_back = sites.back_up_source()
    sites.source.touch(f"{sites.root}/never-pulled")
    roll_back()
    if is_removed:
        remove_all(sites)
    assert sites.mirror().kept == ()


@CHEAP
def test_an_outage_keeps_the_snapshot_of_a_longer_schedule(sites):
    path = sites.source.put(os.urandom(1024 * KIB), f"{sites.root}/disk.img").path
    daily, _, _ = (sites.scheduled(period) for period in ("daily", "hourly", "every-5m"))
    assert sites.pull(retention=LAST).received_size == 1024 * KIB
    sites.source.write_at(path, 0, os.urandom(4 * KIB))
    hourly, newest = sites.scheduled("hourly"), sites.scheduled("every-5m")
    assert sites.pull().received_size == 4 * KIB
    assert sites.names() == [daily, newest, hourly]
    for period in "every", "hourly":
        remove_all(sites, period)
    sites.source.write_at(path, 500 * KIB, os.urandom(4 * KIB))
    sites.source.rename(path, f"{sites.root}/renamed.img")
    assert (result := sites.mirror()).base == daily
    assert result.received_size == 8 * KIB


def test_an_older_scheduled_snapshot_does_not_take_the_mirror_back():
    def snapshot(name, time_ms, origin=None):
        return m.IdentifiedSnapshot(SnapshotStatus("/", name, time_ms, 0, 0, 0, 0), name, origin)

    times = {"weekly": -20 * DAY_MS, "daily": -5000, "hourly": -1000, "every-5m": 0}
    theirs = History(tuple(snapshot(f"{it}-20260101-0000", 30 * DAY_MS + ms) for it, ms in times.items()), 30 * DAY_MS)
    assert intermediate_snapshots(theirs, History()) == [*theirs.snapshots[1:3]]  # the weekly schedule has ended
    expired = snapshot("expired", 0, m.Origin("", "expired", 30 * DAY_MS - 3000, LAST, 1))
    assert intermediate_snapshots(theirs, History((expired,))) == [theirs.snapshots[2]]


@CHEAP
@pytest.mark.parametrize("has_base", [False, True])
def test_bytes_of_an_expired_snapshot_are_not_sent_again(sites, has_base):
    path = sites.source.put(os.urandom(1024 * KIB), f"{sites.root}/disk.img").path
    if has_base:
        sites.scheduled("daily")
        sites.pull()
        sites.source.write_at(path, 0, os.urandom(896 * KIB))
    sites.mirror()
    remove_all(sites, "s")
    sites.source.write_at(path, 70 * KIB, os.urandom(4 * KIB))
    assert sites.mirror().received_size == 4 * KIB


@CHEAP
def test_a_file_that_changes_faster_than_it_is_sent_arrives(sites, monkeypatch):
    """Each attempt can receive three chunks of twenty, and then loses its snapshot."""
    monkeypatch.setattr("dfs.mirror.transfer.CONCURRENT_BATCHES", 1)
    size, sizes = 20 * 128 * KIB, []
    path = sites.source.put(os.urandom(size), f"{sites.root}/disk.img").path

    class SlowLink(puller.PullEvents):
        def received(self, size):
            sizes.append(size)
            if sum(sizes) > limit:
                raise Killed

    for number in range(12):
        remove_all(sites)
        sites.source.write_at(path, number * 77 * KIB, os.urandom(4 * KIB))
        sites.snapshot()
        limit = sum(sizes) + 3 * 128 * KIB
        try:
            sites.checked(sites.pull(events=SlowLink()))
            break
        except Killed:
            continue
    else:
        pytest.fail("the pull does not converge")


def test_a_corrupt_source_block_does_not_match_the_target(sites):
    """Zeros are the likeliest content of both a bad block and a disk image."""
    path = sites.source.put(bytes(512 * KIB), f"{sites.root}/disk.img").path
    sites.mirror()
    remove_all(sites)
    sites.source.write_at(path, 0, os.urandom(100 * KIB))
    sites.snapshot()
    sites.zero_block(sites.source, path)
    with pytest.raises(LOST_DATA, match=r"cannot pull 'disk\.img'"):
        sites.pull()


def test_a_daily_snapshot_that_is_taken_during_a_pull_is_pulled(sites):
    taken = [sites.scheduled("daily"), sites.scheduled("every-5m")]
    sites.requests.at(0, lambda: taken.extend(map(sites.scheduled, ("daily", "every-5m"))), m.ApplyPull)
    sites.checked(sites.pull(retention=LAST))
    assert sites.names() == taken[2:]


def test_a_snapshot_from_before_a_repair_is_no_base(sites):
    path = sites.source.put(os.urandom(400 * KIB), f"{sites.root}/f").path
    sites.scheduled("daily")
    sites.mirror()
    sites.zero_block(sites.target, path)
    assert sites.pull(verify=True).differences == ("f",)
    remove_all(sites, "s")
    sites.source.write_at(path, 300 * KIB, b"x")
    assert sites.mirror().base == ""


def test_written_zeros_do_not_match_a_hole(sites):
    path = sites.source.put(os.urandom(128 * KIB), f"{sites.root}/f").path
    sites.source.truncate(path, 1024 * KIB)
    sites.mirror()
    remove_all(sites)
    sites.source.write_at(path, 512 * KIB, bytes(128 * KIB))
    assert sites.mirror().received_size == 128 * KIB


def test_a_draft_follows_its_file_when_another_takes_the_name(sites):
    data, root = os.urandom(1024 * KIB), sites.root
    sites.source.put(data, f"{root}/z")
    sites.snapshot()
    interrupt(sites, 6)
    remove_all(sites)
    sites.source.rename(f"{root}/z", f"{root}/a")
    sites.source.put(data, f"{root}/z")
    assert sites.mirror().received_size < 2 * len(data)
