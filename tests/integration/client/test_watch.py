"""A copy that applies the events of `client.watch` becomes equal to the cluster."""

import threading
from collections import Counter
from collections.abc import Iterator

import pytest

from dfs import errors, paths
from dfs.client import ClusterAccess, DfsClient, VersioningState
from dfs.client.read.download import Download
from dfs.client.watch.polling import Watcher
from dfs.testing.cluster import wait_until
from tests.support.credentials import both_credentials, client_with_key
from tests.support.in_process.cluster import MemoryCluster
from tests.support.mount.machine import Machine
from tests.support.watching import WAIT_S, LocalCopy, copying

pytestmark = pytest.mark.long

NEVER = 3600.0


@pytest.fixture(autouse=True)
def without_timers(monkeypatch):
    """Only a gap leads to a listing of the whole tree, which would hide a missed change."""
    monkeypatch.setattr("dfs.client.watch.schedule.TAIL_REPORT_S", NEVER)
    monkeypatch.setattr("dfs.client.watch.polling.WAIT_MS", 50)
    monkeypatch.setattr("dfs.client.watch.polling.POLL_INTERVAL_S", 0.01)


@pytest.fixture
def cluster(tmp_path) -> Iterator[MemoryCluster]:
    with MemoryCluster(tmp_path, masters=3) as running:
        yield running


@pytest.fixture
def admin(cluster) -> Iterator[DfsClient]:
    with DfsClient(ClusterAccess.from_config(cluster.config)) as client:
        client.make_directory("/up/w/d", parents=True)
        client.put_many({"/up/w/a": b"a", "/up/w/d/b": b"b", "/up/outside": b"outside"})
        yield client


@pytest.fixture
def copy(cluster, admin) -> Iterator[LocalCopy]:
    with copying(cluster.client(timeout_s=5), "/up/w") as running:
        running.wait_equal(admin)
        running.events.clear()
        yield running


@pytest.fixture
def lookups(monkeypatch) -> Counter[str]:
    counts, read = Counter[str](), Watcher._read

    def counted(self, top):
        counts[top] += 1
        return read(self, top)

    monkeypatch.setattr(Watcher, "_read", counted)
    return counts


def stall(copy: LocalCopy, admin: DfsClient) -> None:
    """Stop the consumer, so that it gets the next changes all at once."""
    copy.is_consuming.clear()
    admin.put(b"", "/up/w/stall")
    copy.wait_for("changed", "/up/w/stall")


def test_the_watching_client_sees_its_own_changes_after_the_call(admin):
    admin.symlink("up/w", "/link")
    events = admin.watch("/link")
    admin.chmod("/up/w/a", 0o600)
    status = admin.put(b"new", "/up/w/new")
    event = next(events)
    assert (event.kind, event.path, event.size, event.mtime_ms) == ("changed", "/up/w/new", 3, status.mtime_ms)


@both_credentials
def test_names_links_and_contents_are_followed_without_a_listing(admin, copy, lookups):
    for change in (
        lambda: admin.put(b"longer", "/up/w/a", overwrite=True),
        lambda: admin.put(b"odd", b"/up/w/d/line\nbreak \xff"),
        lambda: admin.rename("/up/w/d", "/up/w/e"),
        lambda: admin.truncate("/up/w/e/b", 9),
        lambda: admin.copy("/up/w/e", "/up/w/f", recursive=True),
        lambda: admin.rename("/up/w/e", "/up/e"),
        lambda: admin.link("/up/outside", "/up/w/f/linked"),
        lambda: admin.link("/up/outside", "/up/w/linked"),
        lambda: admin.truncate("/up/outside", 2),
        lambda: admin.symlink("/up/e", "/up/w/symbolic"),
        lambda: admin.touch("/up/w/a", mtime_ms=1000),
        lambda: admin.delete("/up/w/f", recursive=True),
    ):
        count = len(copy.events)
        change()
        copy.wait_equal(admin)
        assert len(copy.events) > count
    assert "/up/w" not in lookups


@both_credentials
def test_files_directories_and_symbolic_links_replace_each_other(admin, copy):
    stall(copy, admin)
    admin.truncate("/up/w/d/b", 3)
    admin.rename("/up/w/d", "/up/d")
    admin.symlink("/up/d", "/up/w/d")
    admin.delete("/up/w/a")
    admin.copy("/up/d", "/up/w/a", recursive=True)
    copy.is_consuming.set()
    copy.wait_equal(admin)
    assert sorted(copy.events[1:3]) == [("removed", "/up/w/a"), ("removed", "/up/w/d/b")]
    assert sorted(copy.events[3:]) == [("changed", "/up/w/a/b"), ("changed", "/up/w/d")]


@both_credentials
def test_restores_are_reported_but_snapshots_histories_and_uploads_are_not(admin, copy):
    admin.snapshots.create("/up/w", "before")
    admin.make_directory("/up/w/.s3-uploads/one", parents=True)
    admin.put(b"part", "/up/w/.s3-uploads/one/1")
    for change in (
        lambda: admin.delete("/up/w/d", recursive=True),
        lambda: admin.undelete("/up/w/d"),
        lambda: admin.truncate("/up/w/d/b", 0),
        lambda: admin.snapshots.restore("/up/w", "before"),
        lambda: admin.versioning.set("/up/w", state=VersioningState.ENABLED),
        lambda: admin.put(b"second", "/up/w/a", overwrite=True),
        lambda: admin.versioning.restore(list(admin.versioning.history("/up/w/a"))[-1]),
    ):
        change()
        copy.wait_equal(admin)
    assert {path for _, path in copy.events} == {"/up/w/a", "/up/w/d/b"}
    assert copy.files["/up/w/a"].content == b"a"


@both_credentials
@pytest.mark.parametrize("path", ["/up/w/a", "/up/w/new"])
def test_records_are_reported_while_their_tail_is_open(admin, copy, path):
    with admin.appender(path) as appender:
        for _ in range(3):
            appender.append(b"record").result()
            copy.wait_equal(admin)
    assert copy.files[path].content.endswith(b"record" * 3)


def test_a_tail_that_was_open_at_the_start_is_found_once_the_leader_knows_its_length(cluster, admin, monkeypatch):
    monkeypatch.setattr("dfs.client.watch.schedule.TAIL_REPORT_S", 0.1)
    master = cluster.master("m1")
    with admin.appender("/up/w/a") as appender:
        appender.append(b"first").result()
        tail = master.state.parts.tails.at("/up/w/a")
        master.tails.reports._seen[tail.handle] = 1, 0.0  # as after a report of its chunk server
        with copying(cluster.client(), "/up/w") as copy:
            copy.wait_equal(admin)
            appender.append(b"second").result()
            copy.wait_equal(admin)
            assert copy.files["/up/w/a"].content == b"afirstsecond"


def test_a_hanging_chunk_server_delays_other_events_only_once(cluster, admin, monkeypatch):
    monkeypatch.setattr("dfs.client.watch.polling.TAIL_TIMEOUT_S", 0.2)
    monkeypatch.setattr("dfs.client.watch.polling.TAILS_PAUSE_S", NEVER)
    monkeypatch.setattr("dfs.client.watch.polling.FAILED_TAIL_PAUSE_S", NEVER)
    asked, has_ended, status = [], threading.Event(), Download.status
    with cluster.client(timeout_s=NEVER) as client:
        events = client.watch("/up/w")
        for number in range(6):
            admin.append_record(f"/up/w/log{number}", b"record")
        for server in cluster.chunk_servers:
            server.intercept = lambda _channel: has_ended.wait()
        monkeypatch.setattr(Download, "status", lambda self, path: asked.append(path) or status(self, path))
        try:
            admin.rename("/up/w/d/b", "/up/w/d/c")
            assert "/up/w/d/c" in (event.path for event in events)
            assert len(asked) == 1
        finally:
            has_ended.set()


def test_a_key_that_may_only_list_gets_events_beside_an_open_tail(admin):
    with client_with_key(admin, "up", "list") as client, admin.appender("/up/w/a") as appender:
        events = client.watch("/up/w")
        appender.append(b"record").result()
        admin.put(b"new", "/up/w/new")
        assert next(events).path == "/up/w/new"


@both_credentials
def test_a_write_back_mount_keeps_its_delegation_until_it_pauses(cluster, admin, copy, monkeypatch):
    monkeypatch.setattr("dfs.mount.write_back.activity.ACQUIRE_AFTER_CHANGES", 0)
    monkeypatch.setattr("dfs.mount.write_back.sender.RETURN_AFTER_S", NEVER)
    mount = Machine(cluster, is_async=True, path="/up/w/d")
    parts = cluster.master("m1").state.parts
    try:
        with monkeypatch.context() as patch:
            patch.setattr("dfs.client.watch.schedule.BURST_QUIET_S", NEVER)
            patch.setattr("dfs.client.watch.schedule.BURST_MAX_S", NEVER)
            for number in range(20):
                mount.put(f"file{number}", b"deferred")
            wait_until(lambda: parts.find("/up/w/d").file_count == 21, WAIT_S, "the changes are written back")
            admin.put(b"", "/up/w/other")
            copy.wait_for("changed", "/up/w/other")
            assert (list(parts.delegates.holders), len(copy.events)) == (["/up/w/d"], 1)
        copy.wait_for("changed", "/up/w/d/file19")
        copy.wait_equal(admin)
    finally:
        mount.end()


@both_credentials
@pytest.mark.guarantee("A watch converges")
def test_a_slow_consumer_that_loses_the_feed_gets_only_the_differences(admin, copy, lookups, monkeypatch):
    stall(copy, admin)
    with monkeypatch.context() as patch:
        patch.setattr("dfs.master.files.recent_changes.SUBSCRIPTION_TIMEOUT_S", 0.0)
        admin.delete("/up/w/a")
        admin.put(b"new", "/up/w/d/new")
    copy.is_consuming.set()
    copy.wait_equal(admin)
    assert copy.events[1:] == [("removed", "/up/w/a"), ("changed", "/up/w/d/new")]
    assert lookups["/up/w"] == 1


@both_credentials
def test_other_directories_that_overflow_the_feed_cause_no_listing(admin, copy, lookups, monkeypatch):
    monkeypatch.setattr("dfs.master.files.recent_changes.PATHS_MAX", 10)
    stall(copy, admin)
    admin.make_directory("/busy")
    admin.put_many({f"/busy/{number}": b"" for number in range(20)})
    admin.delete("/up/w/a")
    copy.is_consuming.set()
    copy.wait_equal(admin)
    assert set(lookups) == {"/up/w/stall", "/up/w/a"}


@both_credentials
@pytest.mark.guarantee("A watch converges")
def test_an_outage_is_announced_once_and_removes_nothing(cluster, admin):
    with copying(cluster.client(timeout_s=1), "/up/w") as copy:
        copy.wait_equal(admin)
        copy.events.clear()
        copy.outages.clear()
        cluster.stop_master("m1")
        wait_until(lambda: bool(copy.outages), WAIT_S, "the outage is announced")
        cluster.lead("m2")
        admin.put(b"new", "/up/w/new")
        copy.wait_equal(admin)
        assert (copy.events, len(copy.outages)) == ([("changed", "/up/w/new")], 1)


@both_credentials
@pytest.mark.parametrize("path", ["/up", "/up/w"])
@pytest.mark.parametrize("is_renamed", [True, False])
def test_the_watch_ends_when_its_directory_is_gone(admin, copy, path, is_renamed):
    if is_renamed:
        admin.rename(path, "/elsewhere")
    else:
        admin.delete(path, recursive=True)
    with pytest.raises(errors.NotFound, match="'/up/w' was removed or renamed"):
        copy.job.result(WAIT_S)
    assert not copy.files


def test_a_directory_that_replaces_the_watched_one_is_watched(admin, copy):
    stall(copy, admin)
    admin.rename("/up", "/old")
    admin.copy("/old", "/up", recursive=True)
    copy.is_consuming.set()
    copy.wait_for("changed", "/up/w/a")
    admin.put(b"new", "/up/w/new")
    copy.wait_equal(admin)


@pytest.mark.parametrize(
    ("end", "error"),
    [
        (lambda admin: admin.keys.revoke("up"), errors.AuthenticationFailed),
        (lambda admin: admin.rename("/up", "/old"), errors.AccessDenied),
    ],
)
def test_the_watch_ends_with_its_key_and_removes_nothing(admin, end, error):
    with client_with_key(admin, "up", "list") as client:
        events = client.watch("/up/w")
        end(admin)
        with pytest.raises(error):
            next(events)


def test_the_root_can_be_watched(cluster, admin):
    with copying(cluster.client(), paths.ROOT) as copy:
        admin.put(b"new", "/new")
        admin.delete("/up", recursive=True)
        copy.wait_equal(admin)
        assert list(copy.files) == ["/new"]


def test_what_cannot_be_watched_is_refused_by_the_call(admin):
    admin.snapshots.create("/up", "s")
    for path, error in ("/none", errors.NotFound), ("/up/w/a", errors.NotADirectory), ("/up/.snapshot/s", ValueError):
        with pytest.raises(error):
            admin.watch(path)
    with pytest.raises(errors.InvalidArgument, match="settle"):
        admin.watch("/up", settle_s=float("nan"))
