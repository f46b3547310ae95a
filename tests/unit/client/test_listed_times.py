"""The time that a list shows for a version selects that version in `dfs versions restore --at`."""

import re
import time
from datetime import UTC, datetime

import pytest

from dfs.cli.output import exact_time
from dfs.cli.quantities import parse_time
from dfs.client import VersioningState
from tests.support.in_process.commands import Dfs
from tests.support.in_process.timed_cluster import TimedCluster

FILE = "/top/f"
CONTENTS = [b"first", b"second", b"third"]
PRINTED_TIME = re.compile(r"\d{4}-\d\d-\d\d \S+")
STEP_S = 0.05  # all changes of a test fall in one second


@pytest.fixture
def cluster(tmp_path):
    with TimedCluster(tmp_path) as made:
        yield made


@pytest.fixture
def client(cluster):
    with cluster.client() as made:
        made.make_directory("/top")
        yield made


def restored_contents(client, listing, path=FILE):
    """Restore the first time of each row of a list, oldest first."""
    dfs = Dfs(client)
    rows = dfs(*listing.split()).decode().splitlines()
    times = sorted(found[0] for row in rows if (found := PRINTED_TIME.search(row)))
    contents = []
    for number, listed in enumerate(times):
        dfs("versions", "restore", path, "--at", listed, "--to", f"/{number}")
        contents.append(bytes(client.read_file(f"/{number}{FILE.removeprefix(path)}")[1]))
    return contents


@pytest.mark.parametrize(("listing", "path"), [(f"versions ls {FILE}", FILE), ("versions ls -r /top", "/top")])
def test_each_file_version_of_one_second_is_selected_by_its_time(cluster, client, listing, path):
    client.versioning.set("/top", VersioningState.ENABLED)
    for content in CONTENTS:
        cluster.clock.advance(STEP_S)
        client.put(content, FILE, overwrite=True)
    assert restored_contents(client, listing, path) == CONTENTS


@pytest.mark.parametrize("listing", [f"versions ls {FILE}", "snapshot ls /top", f"snapshot ls --versions {FILE}"])
def test_each_snapshot_of_one_second_is_selected_by_its_time(cluster, client, listing):
    for content in CONTENTS:
        cluster.clock.advance(STEP_S)
        client.put(content, FILE, overwrite=True)
        cluster.clock.advance(STEP_S)
        client.snapshots.create("/top", content.decode())
    assert restored_contents(client, listing) == CONTENTS


@pytest.mark.parametrize("listing", [f"versions ls {FILE}", "trash ls", f"snapshot ls --versions {FILE}"])
def test_each_trash_entry_of_one_second_is_selected_by_its_time(cluster, client, listing):
    for content in CONTENTS:
        cluster.clock.advance(STEP_S)
        client.put(content, FILE)
        cluster.clock.advance(STEP_S)
        client.delete(FILE)
    assert restored_contents(client, listing) == CONTENTS


def test_the_time_of_a_deletion_below_a_directory_selects_what_was_deleted(cluster, client):
    client.versioning.set("/top", VersioningState.ENABLED)
    cluster.clock.advance(STEP_S)
    client.put(b"deleted", FILE)
    cluster.clock.advance(STEP_S)
    client.delete(FILE)
    assert restored_contents(client, "trash ls", "/top") == [b"deleted"]


@pytest.fixture
def central_european_time():
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("TZ", "CET-1CEST,M3.5.0,M10.5.0/3")
        time.tzset()
        yield
    time.tzset()


@pytest.mark.usefixtures("central_european_time")
def test_the_hour_that_repeats_at_the_end_of_summer_time_is_not_ambiguous():
    first_ms = int(datetime(2026, 10, 25, 0, 30, tzinfo=UTC).timestamp()) * 1000 + 7
    times_ms = [first_ms, first_ms + 3_600_000]
    printed = [exact_time(time_ms) for time_ms in times_ms]
    assert printed == ["2026-10-25 02:30:00.007", "2026-10-25 02:30:00.007+01:00"]
    assert [parse_time(text) for text in printed] == times_ms
