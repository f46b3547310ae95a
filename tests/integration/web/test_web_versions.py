"""The file versions of a versioned directory in the dashboard. SCREENSHOTS=DIRECTORY saves the views."""

import os
from datetime import UTC, datetime

import pytest

from dfs.client import DefaultRetention, LockMode, VersioningState
from dfs.testing.cluster import wait_until
from dfs.web.files import PAGE_SIZE
from tests.support.frontends.web import Visitor

pytestmark = pytest.mark.full
MARKUP = "<img src=x onerror=document.title=1> $& #?%2F"


@pytest.fixture
def root(client, home):
    client.make_directory(path := f"{home}/projects")
    retention = DefaultRetention(LockMode.GOVERNANCE, 7)
    client.versioning.set(path, VersioningState.ENABLED, keep_s=30 * 86400, retention=retention)
    return path


def screenshot(page, name):
    if directory := os.environ.get("SCREENSHOTS"):
        assert page.browser.save_screenshot(f"{directory}/{name}.png")


def put(client, path, *contents):
    """Store each content in turn, and return the versions of the path, oldest first."""
    for content in contents:
        client.put(content, path, parents=True, overwrite=True)
    return list(client.versioning.history(path))[::-1]


def test_a_user_previews_downloads_and_restores_a_version(client, home, root, page_with_key):
    first, _ = put(client, path := f"{root}/plan.txt", b"Release on Friday.", b"oops")
    client.snapshots.create(root, "monday")
    page = page_with_key("read,list,write")
    page.open(f"files?path={home}")
    page.shows("#files tbody tr", "versioned")
    page.shows("#files tbody tr", "1 file")
    screenshot(page, "parent")
    page.press("projects")
    page.shows("#versioning-notice", "expire after 30 d. New versions are locked for 7 days in governance mode")
    page.shows("footer", "1 file, 4 B in total, and 18 B in old versions")
    screenshot(page, "directory")
    page.act("plan.txt", "Versions")
    page.shows("#versions", "monday")
    page.act(row := f"version {first.version_id}", "Preview")
    page.shows("dialog pre", "Release on Friday.")
    assert page.texts("dialog h2") == ["plan.txt"]
    page.press("Close")
    page.act(row, "Download")
    assert page.downloaded("plan.txt") == b"Release on Friday."
    page.act(row, "Restore a copy…")
    page.submit("Restore a copy", New_path=f"{root}/copy")
    page.shows(".notice.good", "Restored a copy")
    page.act(row, "Restore…")
    page.submit("Restore")
    page.shows("#history tbody tr:nth-child(3)", first.version_id)
    screenshot(page, "history")
    assert client.read_file(path)[1] == client.read_file(f"{root}/copy")[1] == b"Release on Friday."
    size = page.browser.get_window_size()
    try:
        page.browser.set_window_size(390, 800)
        screenshot(page, "phone")
        assert page.browser.execute_script("return document.documentElement.scrollWidth <= innerWidth")
    finally:
        page.browser.set_window_size(**size)
    client.snapshots.remove(root, "monday")


def test_deleted_files_are_listed_once_and_restored(client, root, page):
    for name in MARKUP, "gone/inner", "kept/file":
        put(client, f"{root}/{name}", b"1")
    client.delete(f"{root}/gone", recursive=True, skip_trash=True)
    page.open(f"files?path={root}")
    page.act(MARKUP, "Delete…")
    page.shows("dialog", "keeps deleted files as versions")
    page.press("Move to trash")
    page.shows(".notice.good", "Moved")
    page.press("Versions of this path")
    page.shows("#deleted")
    assert page.texts("#deleted .entry") == [MARKUP, "gone"]
    screenshot(page, "deleted")
    page.press(MARKUP)
    page.shows("#history", "deleted")
    assert not page.texts("#trash")
    screenshot(page, "marker")
    page.browser.back()
    page.press("gone")
    page.press("Restore inner")
    page.shows(".notice.good", "Restored")
    assert client.read_file(f"{root}/gone/inner")[1] == b"1"


def test_long_lists_have_pages(client, root, page, operator):
    oldest, *_ = put(client, f"{root}/a", *[b""] * (PAGE_SIZE + 1))
    page.open(f"files?path={root}/a/.snapshot")
    page.press("Next")
    page.shows("#history tbody tr:only-child", oldest.version_id)
    names = ["a", *(f"d{number:03}" for number in range(PAGE_SIZE))]
    client.put_many({f"{root}/{name}": b"1" for name in names[1:]})
    assert not client.objects(root).delete_many(names, skip_trash=True)
    found, start = [], ""
    while start is not None:
        reply = operator.get("versions/history/deleted", path=root, start=start).json
        found, start = found + [entry["name"] for entry in reply["entries"]], reply["next"]
    assert found == names


def test_no_request_loses_content_or_shares_a_version(client, dashboard, home, operator):
    client.versioning.set(home, VersioningState.ENABLED, keep_count=9)
    old, _ = put(client, path := f"{home}/f", b"secret", b"public")
    client.symlink(old.status.path, f"{home}/link")
    for shared in old.status.path, f"{home}/link":
        assert b"cannot be shared" in operator.send("POST", "/api/share", path=shared, lifetime_s=60).body
    client.delete(f"{home}/link")
    for shared in path, home:
        target = operator.send("POST", "/api/share", path=shared, lifetime_s=60).json["url"].removeprefix(dashboard.url)
        body = Visitor(dashboard.url).send("GET", target).body
        assert (b"public" in body, b"secret" in body) == (True, False)
        assert Visitor(dashboard.url).send("GET", target.replace(shared, old.status.path, 1)).status == 403
    assert operator.send("POST", "/api/delete", path=old.status.path).status == 403
    assert operator.get("versions/history", path=path, after="nonsense").status == 400
    client.versioning.set(home, VersioningState.SUSPENDED)
    put(client, path, b"only copy")
    assert operator.send("POST", "/api/versions/history/restore", path=path, id=old.version_id).status == 409
    assert client.read_file(path)[1] == b"only copy"


def test_a_change_that_versioning_forbids_is_403(client, home, root, operator):
    client.make_directory(other := f"{home}/other")
    client.versioning.set(other, VersioningState.ENABLED, keep_count=1)
    reply = operator.send("POST", "/api/move", path=other, directory=root)
    assert (reply.status, reply.json["code"]) == (403, "not_permitted")


def test_a_user_sees_the_plan_and_the_differences_of_a_restore_to_a_time(client, root, page_with_key):
    put(client, f"{root}/plan.txt", b"good")
    (lost,) = put(client, f"{root}/{MARKUP}", b"good")
    wait_until(lambda: client.touch(root).mtime_ms > lost.time_ms, 60, "a later time")
    for name in "plan.txt", MARKUP, "junk":
        put(client, f"{root}/{name}", b"bad")
    client.versioning.remove(lost.path, lost.version_id, skip_trash=True, bypass=True)
    page = page_with_key("read,list,write")
    page.open(f"files?path={root}/.snapshot")
    page.press("Restore to a time…")
    page.submit("Show the plan", Time=datetime.fromtimestamp(lost.time_ms / 1000, UTC).isoformat(" ", "milliseconds"))
    page.shows("dialog", f"delete {root}/junk")
    page.shows("dialog .message .notice.bad", MARKUP)
    screenshot(page, "plan")
    assert client.exists(f"{root}/junk")
    page.submit("Restore")
    page.shows(".outcome .notice.bad", "1 file restored, 1 deleted, 0 unchanged. The restore is not exact")
    screenshot(page, "inexact")
    assert client.read_file(f"{root}/plan.txt")[1] == b"good"
