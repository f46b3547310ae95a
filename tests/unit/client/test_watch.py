"""The decisions of a watch: which paths it looks up, and which events it reports."""

import random

import pytest

from dfs import paths
from dfs.client.watch import schedule as s
from dfs.client.watch.schedule import Schedule
from dfs.client.watch.table import Table, WatchEvent
from dfs.errors import LimitExceeded, NoQuorum
from dfs.net import messages as m
from dfs.net.parts import FileStatus, Kind

TOP, SUB, FILE, LINKED, OUTSIDE = 10, 11, 12, 13, 99  # inodes
LATER_S = 100.0


def file(inode: int, version: int = 1, size: int = 0, mtime_ms: int = 0, mode: int = 0o100644) -> FileStatus:
    return FileStatus("", Kind.FILE, size, size, mtime_ms, inode, version, 1, 1, mode=mode)


def directory(inode: int) -> FileStatus:
    return FileStatus("", Kind.DIRECTORY, 0, 0, 0, inode, 0, 0, 0)


TREE = {"/w": directory(TOP), "/w/d": directory(SUB), "/w/d/f": file(FILE, size=5)}
TREE |= {"/w/one": file(LINKED), "/w/d/two": file(LINKED)}


def known_table(settle_s: float = 0.0) -> Table:
    table = Table("/w", settle_s)
    table.update("/w", TREE.items(), 0.0)
    table.skip_events()
    return table


def taken(table: Table, now_s: float = LATER_S) -> list[str]:
    return [f"{event.kind} {event.path}" for event in table.take_events(now_s)]


def feed(*inodes: tuple[int, str, int], named: tuple[str, ...] = (), is_gap: bool = False) -> m.FollowChangesReply:
    return m.FollowChangesReply(1, 1, named, is_gap, inodes[::-1])


def work(schedule: Schedule, now_s: float) -> list[str]:
    due = schedule.due(now_s)
    for path in due:
        schedule.finish(path, now_s)
    return due


@pytest.fixture
def schedule() -> Schedule:
    made = Schedule(known_table())
    made.ancestors = {1, TOP}
    return made


@pytest.mark.parametrize(
    "status", [file(OUTSIDE, size=5), file(FILE, 2, 4), file(FILE, size=6), file(FILE, size=5, mtime_ms=7)]
)
def test_a_new_inode_version_size_or_time_is_one_change(status):
    table = known_table()
    table.update("/w/d/f", [("/w/d/f", status)], 0.0)
    assert table.take_events(0.0) == [WatchEvent("changed", "/w/d/f", status.size, status.mtime_ms)]
    assert not taken(table)


@pytest.mark.parametrize("status", [file(FILE, size=5, mode=0o100600), file(FILE, size=2)])
def test_permissions_and_an_unreachable_tail_are_no_change(status):
    table = known_table()
    table.update("/w/d/f", [("/w/d/f", status)], 0.0)
    assert not taken(table)


def test_removals_precede_the_files_that_take_their_place():
    table = known_table()
    table.update("/w/d", [("/w/d", file(20))], 0.0)
    table.update("/w/one", [("/w/one", directory(21)), ("/w/one/x", file(22))], 0.0)
    assert taken(table) == ["removed /w/d/f", "removed /w/d/two", "removed /w/one", "changed /w/d", "changed /w/one/x"]


def test_a_failed_listing_removes_nothing():
    def listing():
        yield "/w", TREE["/w"]
        raise NoQuorum("no leader")

    table = known_table()
    with pytest.raises(NoQuorum):
        table.update("/w", listing(), 0.0)
    assert not taken(table)


def test_a_file_is_reported_once_it_has_settled_and_a_temporary_one_never():
    table = known_table(settle_s=2.0)
    for path, inode in ("/w/slow", 20), ("/w/quick", 21), ("/w/temporary", 22):
        table.update(path, [(path, file(inode))], 0.0)
    table.update("/w/slow", [("/w/slow", file(20, 2))], 1.0)
    table.update("/w/temporary", [], 1.0)
    assert [taken(table, now_s) for now_s in (1.9, 2.0)] == [[], ["changed /w/quick"]]
    Schedule(table).record(feed((0, "", 20)), 2.5)  # a change that has not been looked up yet
    assert [taken(table, now_s) for now_s in (4.4, 4.5)] == [[], ["changed /w/slow"]]


def test_a_tree_beyond_the_limit_is_refused(monkeypatch):
    monkeypatch.setattr("dfs.client.watch.table.ENTRIES_MAX", len(TREE) - 1)
    table = known_table()
    with pytest.raises(LimitExceeded, match="dfs snapshot diff"):
        table.update("/w/new", [("/w/new", file(20))], 0.0)


@pytest.mark.parametrize("seed", range(20))
def test_events_of_random_lookups_apply_in_order_and_end_with_the_tree(seed):
    rng, table, copy = random.Random(seed), Table("/w", seed % 3), {}

    def draw(path: str):
        if path == "/w" or (len(path) < 8 and rng.random() < 0.5):
            yield path, directory(rng.randrange(5))
            for name in rng.sample("abc", 2):
                yield from draw(f"{path}/{name}")
        elif rng.random() < 0.8:
            yield path, file(rng.randrange(5, 9), version := rng.randrange(3), version)

    def consume(now_s: float) -> None:
        for event in table.take_events(now_s):
            if event.kind == "removed":
                del copy[event.path]
            else:
                copy[event.path] = event.size
                assert [path for path in copy if paths.overlap(path, event.path)] == [event.path]

    for now_s in range(200):
        top = "/".join(["/w", *rng.choices("abc", k=rng.randrange(4))])
        table.update(top, draw(top), now_s)
        consume(now_s)
    tree = dict(draw("/w"))
    table.update("/w", tree.items(), 200)
    consume(300)
    assert copy == {path: status.size for path, status in tree.items() if status.kind is Kind.FILE}
    assert {(path, inode) for inode in table.inodes for path in table.paths_of(inode)} == {
        (path, status.inode) for path, status in tree.items()
    }


@pytest.mark.parametrize(
    ("reply", "due"),
    [
        (feed((SUB, "new", 20)), ["/w/d/new"]),
        (feed((TOP, "d", SUB), (TOP, "e", SUB)), ["/w/d", "/w/e"]),
        (feed((0, "", LINKED)), ["/w/one", "/w/d/two"]),
        (feed(named=("/w/one",)), ["/w/one", "/w/d/two"]),
        (feed((1, "w", TOP)), ["/w"]),
        (feed(is_gap=True), ["/w"]),
        (feed((1, "other", OUTSIDE), (OUTSIDE, "f", 20), (0, "", 20), named=("/other/f",)), []),
        (feed((0, "", SUB), (0, "", TOP), (SUB, "", 0), named=("/w", "/w/d")), []),
        (feed((TOP, ".s3-uploads", 20), (TOP, ".snapshot", 0)), []),
        (feed((TOP, ".a.0123456789ab.dfs-part", 20), (TOP, ".a.0123456789ab.upload.dfs-part", 21)), []),
        (feed((TOP, ".a.dfs-part", 20)), ["/w/.a.dfs-part"]),
    ],
)
def test_only_the_paths_that_a_change_concerns_are_looked_up(schedule, reply, due):
    schedule.record(reply, 0.0)
    assert schedule.due(0.0) == due  # they stay due if the lookups fail
    assert work(schedule, 0.0) == due
    assert not work(schedule, 1.0)
    assert schedule.is_idle


def test_too_many_stale_paths_become_one_listing(schedule, monkeypatch):
    monkeypatch.setattr(s, "STALE_PATHS_MAX", 2)
    schedule.record(feed(*((TOP, name, 20) for name in "abc")), 0.0)
    assert [work(schedule, now_s) for now_s in (0.0, 1.0)] == [["/w"], []]


def test_listings_of_the_whole_tree_are_spaced_and_repeated_once_for_open_tails(schedule, monkeypatch):
    monkeypatch.setattr(s, "RESCAN_PAUSE_S", 1 / len(TREE))
    schedule.record(feed(is_gap=True), 0.0)
    assert work(schedule, 0.0) == ["/w"]
    schedule.record(feed((TOP, "new", 20), is_gap=True), 0.5)
    times_s = 0.5, 1.0, 2.0, 1.0 + s.TAIL_REPORT_S, LATER_S
    assert [work(schedule, now_s) for now_s in times_s] == [["/w/new"], ["/w"], [], ["/w"], []]


def test_files_with_open_tails_are_polled_at_a_limited_rate(schedule):
    schedule.growing = {"/w/d/f"}
    assert [len(work(schedule, now_s * s.TAIL_POLL_S)) for now_s in (0, 0.5, 1)] == [1, 0, 1]
    schedule.growing = {f"/w/{number}" for number in range(2 * s.TAIL_POLLS_PER_S)}
    assert [bool(work(schedule, now_s)) for now_s in (10, 11, 12)] == [True, False, True]


def test_a_delegated_directory_and_its_new_siblings_are_not_looked_up_until_the_mount_pauses(schedule):
    schedule.record(feed((SUB, "new", 20), (20, "", 0), (20, "deeper", 21), (TOP, "upload", 30)), 0.0)
    schedule.record(feed((SUB, "sibling", 23)), 0.0)
    assert work(schedule, 0.0) == ["/w/upload"]
    schedule.record(feed((21, "f", 22)), 0.9 * s.BURST_QUIET_S)
    schedule.record(feed((OUTSIDE, "", 0), (OUTSIDE, "f", 40)), 1.5 * s.BURST_QUIET_S)
    assert [work(schedule, share * s.BURST_QUIET_S) for share in (1.5, 2)] == [[], ["/w/d/new", "/w/d/sibling"]]


def test_a_mount_that_never_pauses_delays_lookups_for_a_limited_time(schedule):
    schedule.record(feed((SUB, "", 0)), 0.0)
    schedule.record(feed((0, "", FILE), (SUB, "f", FILE)), s.BURST_MAX_S - 0.1)
    assert [work(schedule, s.BURST_MAX_S - early_s) for early_s in (0.1, 0)] == [[], ["/w/d/f"]]
