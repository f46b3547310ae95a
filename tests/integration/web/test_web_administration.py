"""Tests of the operator's views of keys, snapshots and quotas, and of the charts, in headless Chromium."""

import json
import time

import pytest

from dfs.net.key_file import KeyFile
from dfs.testing.cluster import wait_until
from dfs.web import administration
from tests.support.frontends.web import WAIT_S, Visitor

pytestmark = [pytest.mark.full, pytest.mark.timeout(300)]  # the first test also starts the browser

MARKUP = "<img src=x onerror=document.title=1> &+%#?"


@pytest.fixture
def odd(client, home):
    """A directory whose name has markup and characters that are special in URLs."""
    client.make_directory(path := f"{home}/{MARKUP}")
    return path


def cancel_then_confirm(page, opener, action, is_unchanged):
    page.press(opener)
    page.press("Cancel")
    page.lacks("dialog")
    assert is_unchanged()
    page.press(opener)
    page.shows("dialog[open]")  # until then, the opener itself can have the label of the action
    page.press(action)


def test_key_is_created_rotated_and_revoked(client, dashboard, page, odd):
    def shown_credentials():
        page.shows("dialog", "shown only once")
        values = page.browser.execute_script("return [...document.querySelectorAll('.copy input')].map(i => i.value)")
        return dict(zip(("key_id", "secret"), values, strict=True))

    def logs_in(**credential):
        return Visitor(dashboard.url).log_in(**credential).status == 200

    page.open("keys?search=console")
    page.press("Create key")
    page.toggle("Read: download files")
    page.toggle("Write: change, rename and delete")
    page.submit("Create", Name="console", Directory=f"{odd}/new", Expires="soon")
    page.shows("dialog .notice", "'soon' is not an expiry time")
    page.submit("Create", Expires="2d")
    first = shown_credentials()
    page.press("Copy Secret access key")
    page.shows("dialog .note", "Copied")
    page.press("Download key file")
    file = KeyFile.parse(page.downloaded("console.key"), "downloaded")
    page.press("Close")
    page.shows("#keys", f"{odd}/new")
    page.lacks("dialog, main img")
    record = client.keys.get(file.key.id)
    assert (record.name, record.root) == ("console", f"{odd}/new")
    assert record.expires_ms == pytest.approx(record.created_ms + 2 * 86_400_000, abs=3_600_000)
    assert page.texts("#keys .grants .note") == ["list, append, write"]
    assert file.to_text() == client.keys.key_file(record).to_text()
    assert first["secret"] not in page.browser.page_source + dashboard.log_path.read_text()

    cancel_then_confirm(page, "Rotate console", "Rotate", lambda: logs_in(**first))
    second, user = shown_credentials(), Visitor(dashboard.url)
    assert not logs_in(**first)
    assert user.log_in(**second).status == 200
    page.press("Close")

    cancel_then_confirm(page, "Revoke console", "Revoke", lambda: user.get("session").status == 200)
    page.shows(".empty", "No access key matches")
    assert user.get("session").status == 401
    page.press("Show revoked")
    page.shows("#keys .badge", "revoked")


def test_snapshot_is_created_opened_and_deleted(client, page, home, odd):
    def names():
        return [snapshot.name for snapshot in client.snapshots.list(odd)]

    client.put(b"x", f"{odd}/kept")
    page.open("snapshots")
    page.fill("Filter by directory", f"{home}\n")
    page.shows(".empty", "There are no snapshots")
    page.press("Create snapshot")
    page.submit("Create", Directory=f"{odd}/missing", Name=MARKUP)
    page.shows("dialog .notice", "missing")
    page.submit("Create", Directory=odd)
    page.shows(".notice.good", f"Created the snapshot {MARKUP} of {odd}")
    client.delete(f"{odd}/kept")
    page.press(MARKUP)
    page.shows("#files", "kept")
    page.browser.back()
    cancel_then_confirm(page, f"Delete {MARKUP} of {odd}", "Delete", lambda: names() == [MARKUP])
    page.shows(".notice.good", "Deleted")
    assert not page.texts("main img")
    assert names() == []


def test_schedule_is_created_changed_and_removed(client, page, home, odd):
    def keeps():
        return {one.period: one.keep for one in client.snapshots.schedules(odd)}

    page.open(f"snapshots?path={home}")
    page.press("Create schedule")
    page.submit("Save", Directory=odd, Hourly="100000")
    page.shows("dialog .notice", "1,000")
    page.submit("Save", Hourly="24", Weekly="4")
    page.shows("#schedules", "of 24")
    assert keeps() == {"hourly": 24, "weekly": 4}
    page.press(f"Edit the schedule of {odd}")
    page.submit("Save", Hourly="0", Daily="7", Weekly="2")
    page.shows("dialog", "permanently delete its older snapshots, and keep 2 weekly")
    page.press("Cancel")
    page.shows("dialog .notice", "not changed")
    assert keeps() == {"hourly": 24, "weekly": 4}
    page.press("Save")
    page.press("Keep fewer")
    page.shows("#schedules", "of 7")
    cancel_then_confirm(page, f"Remove the schedule of {odd}", "Remove", lambda: keeps() == {"daily": 7, "weekly": 2})
    page.shows(".empty", "There are no snapshot schedules")
    assert keeps() == {}


def test_interval_schedule_is_created_and_changed(client, page, home):
    page.open(f"snapshots?path={home}")
    page.press("Create schedule")
    page.submit("Save", Interval_in_minutes="5")
    page.shows("dialog .notice", "specify both")
    page.submit("Save", Interval_snapshots="12")
    page.shows("#schedules", "of 12, every 5 min")
    page.press(f"Edit the schedule of {home}")
    page.submit("Save", Interval_snapshots="3")
    page.press("Keep fewer")
    page.shows("#schedules", "of 3, every 5 min")
    assert [(one.period, one.keep) for one in client.snapshots.remove_schedule(home)] == [("every-5m", 3)]


def test_quota_is_set_changed_and_removed(client, page, home, odd):
    def limits():
        return [(quota.stored_size, quota.names) for quota in client.quotas.list(odd)]

    client.put(b"x", f"{odd}/one")
    page.open(f"quotas?path={home}")
    page.press("Set quota")
    page.submit("Save", Directory=odd, Size_limit="lots")
    page.shows("dialog .notice", "'lots' is not a size")
    page.submit("Save", Size_limit="1048577K")
    page.shows("#quotas", "of 1.0 GiB")
    page.press(f"Edit the quota of {odd}")
    page.submit("Save", Entry_limit="10")
    page.shows("#quotas", "1 of 10")
    assert limits() == [(1048577 * 1024, 10)], "an untouched limit is not rounded"
    page.press(f"Edit the quota of {odd}")
    page.submit("Save", Size_limit="")
    page.shows("#quotas", "no limit")
    cancel_then_confirm(page, f"Remove the quota of {odd}", "Remove", lambda: limits() == [(0, 10)])
    page.shows(".empty", "There are no quotas")
    assert limits() == []


@pytest.mark.guarantee("The dashboard grants no extra access")
def test_key_with_all_rights_can_administer_nothing(client, page_with_key, home):
    def state():
        lists = client.keys.list(), client.snapshots.list(home), client.quotas.list(home)
        return [*map(list, lists), list(client.snapshots.schedules(home))]

    client.snapshots.create(home, "almighty")
    client.quotas.set(home, names=5)
    page = page_with_key("read,list,write", root="/", name="almighty")
    before = state()
    for view in ("keys", "snapshots", "quotas", "history"):
        page.open(view)
        page.shows(".tabs [aria-current]", "Files")
        assert page.texts(".tabs a") == ["Files", "Trash"]
    script = """
        const [routes, query] = arguments;
        return import("/static/api.js").then((api) => Promise.all(routes.map(([method, path]) =>
            api[method.toLowerCase()](path.slice(5), query).then(() => "accepted", (error) => error.code))));
    """
    routes = [*administration.ROUTES, ("GET", "/api/history")]
    codes = page.browser.execute_script(script, routes, {"path": home, "name": "almighty"})
    assert codes == ["access_denied"] * len(routes)
    assert state() == before


def test_login_form_takes_s3_credentials_until_the_key_is_revoked(client, page, home):
    key = client.keys.key_file(client.keys.create("typed", home, "list")).key
    page.press("Log out")
    page.submit("Log in", Access_key_ID=key.id.hex().upper(), Secret_access_key="wrong")
    page.shows("#login .notice", "wrong")
    page.submit("Log in", Secret_access_key=key.secret.hex())
    page.shows(".account", "typed")
    client.keys.revoke("typed")
    page.shows("#login .notice", "revoked")


def test_charts_show_client_throughput_on_labelled_axes(client, page, home):
    def write_rate():
        client.put(bytes(100_000), f"{home}/f", overwrite=True)
        return page.texts("#chart-read_rate .readings strong")[1]

    page.open("history")
    page.shows("#chart-read_rate", "Write")
    wait_until(lambda: write_rate().endswith("iB/s"), WAIT_S, "the chart shows the writes")
    units = page.texts(".chart .unit")
    assert len(units) == len(page.texts(".chart")) > 1
    assert all(units)
    assert units[0].endswith("iB/s")
    assert len(page.texts("#chart-read_rate .time")) >= 2

    def axis(name, *arguments):
        script = f"return import('/static/charts.js').then((charts) => charts.{name}(...arguments))"
        return page.browser.execute_script(script, *arguments)

    rate, count = {"unit": "/s", "isBytes": True}, {"unit": "chunks", "isCount": True}
    assert axis("valueAxis", 2.5 * 2**20, rate) == {"title": "MiB/s", "labels": ["0", "1", "2", "3"], "top": 3 * 2**20}
    assert axis("valueAxis", 0, rate) == {"title": "B/s", "labels": ["0", "1"], "top": 1}
    assert axis("valueAxis", 1, count)["labels"] == ["0", "1"]
    assert axis("valueAxis", 12_000, count)["labels"] == ["0", "5K", "10K", "15K"]
    assert axis("valueAxis", 0.03, {"unit": "ms"})["labels"] == ["0", "0.01", "0.02", "0.03"]
    quarters = [[1000 * at_s, time.strftime("%H:%M", time.localtime(at_s))] for at_s in (900, 1800, 2700, 3600)]
    assert axis("timeAxis", 1000, 3_601_000) == quarters


def test_views_fit_a_phone(client, page, home):
    client.make_directory(path := f"{home}/{'w' * 80}")
    client.keys.create("w" * 60, path, "read,list,write")
    client.snapshots.create(path, "w" * 80)
    client.snapshots.set_schedule(path, weekly=1000)
    client.quotas.set(path, names=10**6, stored_size=10**12)
    metrics = {"width": 400, "height": 800, "deviceScaleFactor": 1, "mobile": False}
    page.browser.execute_cdp_cmd("Emulation.setDeviceMetricsOverride", metrics)
    overflows = "return [...document.querySelectorAll('html, .scroll')].some((it) => it.scrollWidth > it.clientWidth)"
    try:
        for view in ("keys", "snapshots", "quotas"):
            page.open(view)
            page.shows(f"#{view}", path)
            assert not page.browser.execute_script(overflows), view
    finally:
        page.browser.execute_cdp_cmd("Emulation.clearDeviceMetricsOverride", {})


# --- the API


@pytest.mark.parametrize(
    ("route", "body"),
    [
        ("keys/create", {"name": "bad name", "rights": ["read"]}),
        ("keys/create", {"name": "none", "rights": []}),
        ("keys/create", {"name": "unknown", "rights": ["admin"]}),
        ("keys/create", {"name": "past", "rights": ["read"], "expires": "2001-01-01"}),
        ("keys/create", {"name": "\ud800", "rights": ["read"]}),
        ("keys/create", []),
        ("schedules/set", {"hourly": " "}),
        ("schedules/set", {"hourly": "-1"}),
        ("quotas/set", {"names": "0", "stored_size": ""}),
        ("quotas/set", {"names": "", "stored_size": "1.5"}),
        ("quotas/set", {"names": "9" * 30}),
        ("quotas/set", {"names": "1", "stored_size": "9" * 19 + "T"}),
    ],
)
def test_invalid_input_is_refused_and_changes_nothing(client, operator, home, route, body):
    quota, keys = client.quotas.set(home, names=5, stored_size=5), client.keys.list()
    assert operator.send("POST", f"/api/{route}", json.dumps(body), path=home).status == 400
    assert ([*client.quotas.list(home)], client.keys.list(), [*client.snapshots.schedules(home)]) == ([quota], keys, [])


def test_new_quota_keeps_the_limit_that_it_does_not_name(client, operator, home):
    client.quotas.set(home, names=5)
    quota = operator.send("POST", "/api/quotas/set", '{"stored_size": "1K"}', path=home).json
    assert (quota["names"], quota["stored_size"]) == (5, 1024)


def test_stale_page_cannot_revoke_a_newer_key_of_the_same_name(client, operator, home):
    old = client.keys.create("reused", home, "read")
    client.keys.revoke("reused")
    new = client.keys.create("reused", home, "read")
    assert operator.send("POST", "/api/keys/revoke", name="reused", id=old.key_id.hex()).status == 404
    assert client.keys.get(new.key_id) == new


def test_lists_are_paged(client, page, home):
    names = [f"{number:03}" for number in range(administration.PAGE_SIZE + 1)]
    for name in names:
        client.snapshots.create(home, name)
    page.open(f"snapshots?path={home}")
    page.shows("#snapshots")
    assert page.texts("#snapshots strong") == names[:-1]
    page.press("Next")
    page.shows("#snapshots strong", names[-1])
    assert page.texts("#snapshots strong") == names[-1:]
    assert "Next" in page.texts(".pager [aria-disabled]")
