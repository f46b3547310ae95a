"""The versioning settings of a bucket or another directory in Chromium."""

import json

import pytest

from dfs.client import DefaultRetention, LockMode, VersioningState
from tests.support.frontends.web import Visitor

pytestmark = pytest.mark.full
SWITCH = "Keep replaced and deleted files as versions"
DAYS = "Days to keep an old version"
COUNT = "Old versions to keep of each file"


def settings(client, path):
    root = client.versioning.effective(path)
    return root and (root.settings.state, root.settings.keep_s, root.settings.keep_count)


def switch(page):
    page.press("Edit versioning")
    page.toggle(SWITCH)
    page.submit("Save")


def test_a_bucket_has_the_switch_beside_its_other_settings(client, page):
    client.make_directory(bucket := "/versioned-bucket")
    page.open(f"files?path={bucket}")
    page.press("Bucket settings")
    page.shows("dialog", "Versioning is off")
    assert page.texts("dialog h3") == ["Access", "CORS", "Expiry", "Versioning"]
    switch(page)
    page.shows("dialog .setting", "Versioning is enabled")
    page.shows("#versioning-notice", "Versioning is enabled")
    assert settings(client, bucket) == (VersioningState.ENABLED, 0, 0)
    switch(page)
    page.shows("dialog .setting", "Versioning is off")
    assert settings(client, bucket) is None
    client.delete(bucket, recursive=True, skip_trash=True)


def test_a_key_enables_limits_and_suspends_the_versioning_of_its_directory(client, home, page_with_key):
    page = page_with_key("read,list,write")
    page.press("Settings")
    page.press("Edit versioning")
    page.shows("dialog .notice.warn", "cannot be undone")
    page.fill(DAYS, "30")
    page.submit("Save")
    page.shows("dialog .notice.bad", "switch it on")
    page.toggle(SWITCH)
    page.fill(COUNT, "0")
    page.submit("Save")
    page.shows("dialog .notice.bad", "whole number")
    assert settings(client, home) is None
    page.fill(COUNT, "5")
    page.submit("Save")
    page.shows("dialog .setting", "expire after 30 d, except the newest 5")
    for content in b"old", b"new":
        client.put(content, f"{home}/f", overwrite=True)
    page.press("Edit versioning")
    page.fill(DAYS, "")
    page.submit("Save")
    page.shows("dialog .setting", "3 B in 1 old version")
    assert settings(client, home) == (VersioningState.ENABLED, 0, 5)
    switch(page)
    page.shows("dialog .setting", "Versioning is suspended")
    assert settings(client, home) == (VersioningState.SUSPENDED, 0, 5)


def test_a_save_keeps_and_reports_what_the_form_did_not_change(client, home, page):
    retention = DefaultRetention(LockMode.GOVERNANCE, 7)
    client.versioning.set(home, VersioningState.ENABLED, keep_s=5000, retention=retention)
    page.open(f"files?path={home}")
    page.press("Settings")
    page.press("Edit versioning")
    page.shows("dialog form", "has object lock")
    assert not page.find("dialog [role=switch]").is_enabled()
    client.versioning.set(home, keep_count=9)
    page.submit("Save")
    page.shows("dialog .setting", "except the newest 9 of each file. New versions are locked for 7 days")
    assert settings(client, home) == (VersioningState.ENABLED, 5000, 9)


def test_versioned_directories_do_not_nest(client, home, page):
    client.make_directory(f"{home}/root/inner", parents=True)
    client.versioning.set(f"{home}/root", VersioningState.ENABLED)
    page.open(f"files?path={home}")
    page.press("Settings")
    switch(page)
    page.shows("dialog .notice.bad", "is versioned")
    page.open(f"files?path={home}/root/inner")
    page.lacks("dialog")
    page.shows("#versioning-notice", "Versioning is enabled")
    page.press("Settings")
    page.shows("dialog .setting", f"This is set for {home}/root.")
    assert page.texts("dialog button") == ["Close"]


def test_a_request_needs_the_rights_and_the_directory_that_the_form_showed(client, dashboard, home, operator):
    form = {"inode": client.stat(home).inode, "state": "enabled"}
    key = client.keys.create(f"reader{home.replace('/', '-')}", home, "read,list")
    reader = Visitor(dashboard.url)
    reader.log_in(key_file=client.keys.key_file(key).to_text())

    def status(visitor, **change):
        return visitor.send("POST", "/api/versioning", json.dumps(form | change), path=home).status

    assert status(reader) == 403
    assert status(operator, inode=form["inode"] + 1) == 409
    for change in {"state": "on"}, {"keep_s": -1}, {"keep_s": 1 << 70}, {"keep_count": 1 << 40}, {"bypass": True}:
        assert status(operator, **change) == 400
    assert settings(client, home) is None
