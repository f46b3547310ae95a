"""The form "Restore to a time" in Chromium: a listed time selects its version, and an impossible time is refused."""

from datetime import UTC, datetime

import pytest

from dfs.client import VersioningState
from dfs.testing.cluster import WAIT_S, wait_until

pytestmark = pytest.mark.full
CONTENTS = [b"first", b"second", b"third"]


@pytest.fixture
def path(client, home):
    client.versioning.set(home, VersioningState.ENABLED)
    return f"{home}/f"


@pytest.fixture
def in_berlin(browser):
    browser.execute_cdp_cmd("Emulation.setTimezoneOverride", {"timezoneId": "Europe/Berlin"})
    yield
    browser.execute_cdp_cmd("Emulation.setTimezoneOverride", {"timezoneId": ""})


def put_in_one_second(client, home):
    """Return a new file that got each of `CONTENTS` in the same second, but in another millisecond."""
    names = []

    def is_stored():
        names.append(name := f"{home}/f{len(names)}")
        times_ms = {client.put(content, name, overwrite=True).mtime_ms for content in CONTENTS}
        return len(times_ms) == len(CONTENTS) and min(times_ms) // 1000 == max(times_ms) // 1000

    wait_until(is_stored, WAIT_S, "three versions fall in one second")
    return names[-1]


@pytest.mark.usefixtures("in_berlin", "path")
def test_the_listed_time_of_each_version_of_one_second_restores_it(client, home, page_with_key):
    path = put_in_one_second(client, home)
    page = page_with_key("read,list,write")
    page.open(f"files?path={path}/.snapshot")
    page.shows("#history")
    for content, listed in zip(CONTENTS, reversed(page.texts("#history .entry")), strict=True):
        page.press("Restore to a time…")
        page.submit("Show the plan", Time=listed)
        page.shows("dialog", f"Plan for {listed}: 1 file restored")
        page.submit("Restore")
        page.lacks("dialog")
        assert client.read_file(path)[1] == content


def test_the_listed_time_of_a_deletion_restores_the_directory_with_that_file(client, home, path, page):
    client.put(b"deleted", path)
    page.open(f"files?path={home}/.snapshot")
    page.shows(".empty", "No deleted file")
    client.delete(path)
    page.browser.refresh()
    listed = page.find("#deleted td.num").text
    page.press("Restore to a time…")
    page.submit("Show the plan", Time=listed)
    page.submit("Restore")
    page.shows(".outcome .notice.good", "1 file restored")
    assert client.read_file(path)[1] == b"deleted"


@pytest.mark.usefixtures("in_berlin")
def test_an_impossible_or_future_time_is_refused(client, path, page):
    client.put(b"only", path)
    page.open(f"files?path={path}/.snapshot")
    page.press("Restore to a time…")
    for typed, reason in (
        ("2025-02-30 12:00", "does not exist"),
        ("2999-01-01 12:00", "in the future"),
        ("2025-03-30 02:30", "does not exist"),  # summer time skips it
        ("1969-01-01 12:00", "before 1970"),
        ("yesterday", "not a time"),
    ):
        page.submit("Show the plan", Time=typed)
        page.shows("dialog .notice.bad:not([hidden])", reason)


@pytest.mark.usefixtures("in_berlin")
def test_the_hour_that_repeats_at_the_end_of_summer_time_is_not_ambiguous(page):
    first_ms = int(datetime(2026, 10, 25, 0, 30, tzinfo=UTC).timestamp()) * 1000 + 7
    times_ms = [first_ms, first_ms + 3_600_000]
    script = """
        return Promise.all([import("/static/format.js"), import("/static/fields.js")]).then(([format, fields]) => {
            const texts = arguments[0].map(format.versionTime);
            return [texts, texts.map(fields.parseTime)];
        });
    """
    listed = ["2026-10-25 02:30:00.007", "2026-10-25 02:30:00.007+01:00"]
    assert page.browser.execute_script(script, times_ms) == [listed, times_ms]
