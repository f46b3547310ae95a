"""What the dashboard's forms do with typed text, and what they report afterwards, in headless Chromium."""

import json
from contextlib import suppress
from datetime import UTC, datetime

import pytest

from dfs.errors import InvalidArgument
from dfs.net.messages import SCHEDULE_KEEP_MAX
from dfs.runtime.clock import SYSTEM_CLOCK
from dfs.testing.cluster import WAIT_S, wait_until
from dfs.web.bucket_presets import policy_content

pytestmark = [pytest.mark.full, pytest.mark.timeout(300)]  # the first test also starts the browser

HOUR_MS = 3_600_000
PREFIX = "Only_for_names_that_begin_with"


@pytest.fixture
def label(home):
    """A name for a key or a bucket that no other test uses."""
    return f"form-{home.rpartition('/')[2]}-x"


@pytest.fixture
def bucket(client, label):
    """The path of a bucket. The key `label` owns it, and every other bucket whose name it may get."""
    client.make_directory(path := f"/{label}")
    client.keys.create(label, "/", "read,list,write")
    yield path
    for name in names_in(client, "/"):
        if name.startswith(label):
            client.delete(f"/{name}", recursive=True, skip_trash=True)
    client.keys.revoke(label)


@pytest.fixture
def zone(page):
    """A function that sets the browser's time zone until the test ends."""

    def set_zone(name):
        page.browser.execute_cdp_cmd("Emulation.setTimezoneOverride", {"timezoneId": name})

    yield set_zone
    set_zone("")


def reports(page, text):
    page.shows(".notices .notice.good", text)
    page.lacks("dialog")


def refuses(page, text):
    page.shows("dialog .notice.bad:not([hidden])", text)


def key_named(client, name):
    return next(key for key in client.keys.list() if key.name == name)


def names_in(client, directory):
    return [entry.path for entry in client.list(directory)]


# --- reports


def test_emptied_field_stops_its_schedule(client, page, home):
    client.snapshots.set_schedule(home, hourly=24, daily=7, every_s=300, keep=3)
    page.open(f"snapshots?path={home}")
    page.press(f"Edit the schedule of {home}")
    page.submit("Save", Hourly="")
    reports(page, "keeps these snapshots: 3 taken every 5 min, 7 daily.")
    wait_until(lambda: "of 24" not in page.texts("#schedules")[0], WAIT_S, "the list has been loaded again")
    page.press(f"Edit the schedule of {home}")
    page.submit("Save", Interval_in_minutes="")
    reports(page, "keeps these snapshots: 7 daily.")
    assert [(kind.period, kind.keep) for kind in client.snapshots.remove_schedule(home)] == [("daily", 7)]


def test_schedule_that_keeps_nothing_is_reported_as_none(page, home):
    page.open(f"snapshots?path={home}")
    page.press("Create schedule")
    page.submit("Save", Hourly="0")
    reports(page, f"{home} has no snapshot schedule.")


def test_form_keeps_and_reports_a_change_made_while_it_was_open(client, page, home):
    client.quotas.set(home, names=5)
    page.open(f"quotas?path={home}")
    page.press(f"Edit the quota of {home}")
    page.shows("dialog form")
    client.quotas.set(home, names=9, stored_size=1024)
    page.submit("Save", Entry_limit="7")
    reports(page, f"The quota of {home} is 1.0 KiB and 7 entries.")


def test_quota_takes_a_fraction_and_ends_when_both_fields_are_empty(client, page, home):
    page.open(f"quotas?path={home}")
    page.press("Set quota")
    page.submit("Save", Size_limit="1.5G", Entry_limit="10")
    reports(page, "is 1.5 GiB and 10 entries.")
    assert [quota.stored_size for quota in client.quotas.list(home)] == [3 << 29]
    page.press(f"Edit the quota of {home}")
    page.submit("Save", Size_limit="", Entry_limit="")
    reports(page, f"{home} has no quota.")
    assert not list(client.quotas.list(home))


def test_grant_is_reported_with_the_rights_that_the_key_has(client, page, home, label):
    client.keys.create(label, home, "read")
    page.open(f"keys?search={label}")
    page.press(f"Add grant to {label}")
    page.toggle("Write: change, rename and delete")
    page.submit("Grant", Directory=f"{home}/more ")
    reports(page, f"It has read on {home}; read, list, append, write on {home}/more.")


def test_schedule_messages_use_the_words_of_the_form(client, page, home):
    client.snapshots.set_schedule(home, every_s=60, keep=5)
    page.open(f"snapshots?path={home}")
    page.press(f"Edit the schedule of {home}")
    page.submit("Save", Interval_snapshots=str(SCHEDULE_KEEP_MAX + 1))
    refuses(page, f"“Interval snapshots” must be a whole number from 0 to {SCHEDULE_KEEP_MAX:,}")
    page.submit("Save", Interval_snapshots="1")
    page.shows("dialog", "keep 1 of the interval snapshots")
    assert "every-1m" not in "".join(page.texts("dialog, #schedules"))
    client.snapshots.remove_schedule(home)


# --- spaces


def test_new_names_are_trimmed(client, page, home):
    client.put(b"x", f"{home}/logs/file", parents=True)
    page.open(f"files?path={home}")
    page.press("New directory")
    page.submit("Create", Name="  ")
    refuses(page, "“Name” contains only spaces")
    page.submit("Create", Name="logs ")
    refuses(page, "already exists")
    page.submit("Create", Name=" new ")
    reports(page, "Created")
    page.act("new", "Rename…")
    page.submit("Rename", New_name="newer ")
    reports(page, "to “newer”")
    page.act("newer", "Move…")
    page.submit("Move", Destination_directory=" logs /")
    reports(page, "Moved")
    page.open("snapshots")
    page.press("Create snapshot")
    page.submit("Create", Directory=f" {home}/logs ", Name="monday ")
    reports(page, f"Created the snapshot monday of {home}/logs.")
    assert (names_in(client, home), names_in(client, f"{home}/logs")) == (["logs"], ["file", "newer"])


def test_existing_name_that_ends_in_a_space_stays_reachable(client, page, home):
    client.put_many({f"{home}/{name}": b"x" for name in ("logs/a", "logs /b", "file ")}, parents=True)
    page.open(f"files?path={home}")
    page.act("file ", "Rename…")
    page.submit("Rename")
    page.lacks("dialog")
    page.act("file ", "Move…")
    page.submit("Move", Destination_directory="logs ")
    reports(page, "Moved")
    assert names_in(client, f"{home}/logs ") == ["b", "file "]
    page.open("quotas")
    page.press("Set quota")
    page.submit("Save", Directory=f"{home}/logs ", Entry_limit="5")
    reports(page, "5 entries")
    assert [quota.path for quota in client.quotas.list(home)] == [f"{home}/logs "]


def test_key_that_may_only_write_gets_trimmed_names_too(client, page_with_key, home):
    client.make_directory(root := f"{home}/team /own", parents=True)
    script = "return import('/static/fields.js').then((fields) => fields.trimmedPath(arguments[0], '/'))"
    assert page_with_key("write", root).browser.execute_script(script, f"{root}/new ") == f"{root}/new"


def test_prefix_that_would_match_nothing_is_trimmed_or_refused(page, bucket):
    page.open(f"files?path={bucket}")
    page.press("Bucket settings")
    page.press("Add an expiry rule")
    page.submit("Add rule", Days_after_the_last_change="7", **{PREFIX: "logs/*"})
    refuses(page, "without *, ? or extra slashes")
    page.submit("Add rule", **{PREFIX: " "})
    refuses(page, "contains only spaces")
    page.submit("Add rule", **{PREFIX: "logs/ "})
    page.shows("dialog .setting li", "begins with logs/ expire after 7 days")
    page.press("Edit access")
    page.choose("Access", "Everyone can read files")
    page.submit("Save", **{PREFIX: "/images/"})
    refuses(page, "without *, ? or extra slashes")
    page.submit("Save", **{PREFIX: "images/ "})
    page.shows("dialog .setting", "begins with images/.")


# --- keys


def test_expiry_is_typed_in_the_zone_of_the_browser(client, page, zone, home, label):
    zone("America/New_York")
    page.open(f"keys?search={label}")
    page.press("Create key")
    for typed, error in [
        ("2090-02-30", "does not exist"),
        ("2090-03-12 02:30", "does not exist"),  # daylight saving time begins
        ("20900701", "is not a time"),
        ("2001-01-01", "“2001-01-01” is in the past"),
    ]:
        page.submit("Create", Name=label, Directory=home, Expires=typed)
        refuses(page, typed)
        refuses(page, error)
    page.submit("Create", Expires="2090-07-01 12:00")
    page.press("Close")
    reports(page, "expires at 2090-07-01 12:00.")
    assert key_named(client, label).expires_ms == 1000 * datetime(2090, 7, 1, 16, tzinfo=UTC).timestamp()
    page.press(f"Rotate {label}")
    page.submit("Rotate", Expires="2090-07-01T12:00Z")
    page.press("Close")
    reports(page, "expires at 2090-07-01 08:00.")
    page.press(f"Rotate {label}")
    page.submit("Rotate")
    page.shows("dialog", "shown only once")
    assert key_named(client, label).expires_ms == 1000 * datetime(2090, 7, 1, 12, tzinfo=UTC).timestamp()


def test_expired_key_is_rotated_with_a_new_expiry(client, operator, page, home, label):
    def is_created():
        with suppress(InvalidArgument):  # the time can pass before the masters get the request
            return bool(client.keys.create(label, home, "read", expires_ms=SYSTEM_CLOCK.wall_ms() + 500))
        return False

    wait_until(is_created, WAIT_S, "the key is created")
    key = key_named(client, label)
    wait_until(lambda: key.status(client.keys.now_ms()) == "expired", WAIT_S, "the key has expired")
    page.open(f"keys?search={label}")
    page.shows("#keys .badge", "expired")
    assert "enter a new expiry" in operator.send("POST", "/api/keys/rotate", id=key.key_id.hex()).json["message"]
    page.press(f"Rotate {label}")
    page.submit("Rotate", Expires="never")
    page.press("Close")
    reports(page, "is active, and never expires.")


def test_stale_page_does_not_rotate_a_newer_key_of_the_same_name(client, page, home, label):
    client.keys.create(label, home, "read")
    page.open(f"keys?search={label}")
    page.press(f"Rotate {label}")
    page.shows("dialog form")
    client.keys.revoke(label)
    newer = client.keys.create(label, home, "read")
    page.press("Rotate")
    refuses(page, "has been revoked")
    assert client.keys.get(newer.key_id) == newer


def test_grant_of_a_renamed_directory_is_listed_as_without_effect(client, page, home, label):
    client.keys.create(label, f"{home}/first", "read")
    client.keys.grant(label, f"{home}/second", "read")
    client.rename(f"{home}/first", f"{home}/renamed")
    page.open(f"keys?search={label}")
    page.shows("#keys li", f"{home}/firstreadNo effect")
    assert page.texts("#keys .badge") == ["active"]
    client.rename(f"{home}/second", f"{home}/renamed/second")
    page.browser.refresh()
    page.shows("#keys .badge", "no effect")


# --- buckets


def test_public_access_acts_as_the_key_that_lasts_longest(client, page, bucket, label):
    client.keys.create(f"0-{label}", bucket, "read,list,write", expires_ms=SYSTEM_CLOCK.wall_ms() + HOUR_MS)
    page.open(f"files?path={bucket}")
    page.press("Bucket settings")
    page.press("Edit access")
    page.choose("Access", "Everyone can read files")
    page.submit("Save")
    page.shows("dialog .setting .note", "which never expires.")
    page.press("Edit access")
    page.choose("Acts as the access key", f"0-{label}")
    page.submit("Save")
    page.shows("dialog .setting .notice.warn", f"Acts as the access key 0-{label}, which expires at")


def test_policy_of_a_renamed_bucket_has_no_effect_until_it_is_saved_again(client, operator, page, bucket, label):
    version = operator.get("bucket", path=bucket).json["version"]
    change = {"version": version, "access": "read", "key": key_named(client, label).key_id.hex()}
    assert operator.send("POST", "/api/bucket/access", json.dumps(change), path=bucket).status == 200
    client.rename(bucket, renamed := f"{bucket}-renamed")
    page.open(f"files?path={renamed}")
    page.press("Bucket settings")
    page.shows("dialog .notice.warn", "has no effect, because the policy names the bucket as it was")
    page.press("Edit access")
    page.submit("Save")
    page.shows("dialog .setting .note", f"Acts as the access key {label}")
    document = operator.get("bucket", path=renamed).json["policy"]["document"]
    assert document.encode() == policy_content("read", renamed[1:], "")


# --- sessions


def test_logout_without_a_connection_says_that_the_session_is_still_valid(page):
    page.browser.set_network_conditions(offline=True, latency=0, throughput=0)
    try:
        page.press("Log out")
        page.shows(".notice.bad", "the session is still valid")
        assert not page.texts("#login")
    finally:
        page.browser.delete_network_conditions()
    page.press("Log out")
    page.shows("#login")


def test_login_explains_that_a_file_is_not_a_key_file(page, tmp_path):
    (tmp_path / "notes.txt").write_text("notes")
    page.press("Log out")
    page.find("#key-file").send_keys(str(tmp_path / "notes.txt"))
    page.shows("#login .notice", "The file that you chose is not a key file")
