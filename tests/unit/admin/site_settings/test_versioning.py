"""Versioning and the govern right in saved settings."""

import json

import pytest

from dfs.admin.site_settings.document import Directory, Key, Lifecycle, Retention, SiteSettings, Versioning, decode
from dfs.admin.site_settings.plan import Action, Consent, Target, make_plan
from dfs.errors import InvalidArgument
from dfs.net import messages as m
from dfs.net.stamps import LockMode

PLAIN = Versioning("enabled")
RIGHTS = "read,list,append,write"


def locked(mode, days):
    return Versioning("enabled", object_lock=True, retention=Retention(mode, days))


def settings(versioning, path="/d"):
    return SiteSettings({}, {path: Directory(versioning=versioning)})


def plan(saved, present, **facts):
    return make_plan(saved, Target(present, 0, {"/d": None}, **facts), Consent())


def test_versioning_and_the_govern_right_are_saved_and_applied(a, b):
    for site in a, b:
        site.run("dfs mkdir /locked /paused")
    assert json.loads(a.saved())["format"] == 1
    retention = m.DefaultRetention(LockMode.GOVERNANCE, years=1)
    a.client.versioning.set("/locked", m.VersioningState.ENABLED, keep_s=86400, keep_count=3, retention=retention)
    a.client.versioning.set("/paused", m.VersioningState.SUSPENDED)
    a.client.keys.create("officer", "/locked", "write,govern")
    assert json.loads(a.saved())["format"] == 2
    a.client.versioning.set("/locked", allow_compliance_days=7)
    assert json.loads(a.saved())["format"] == 3
    (b.folder / "site.json").write_bytes(a.saved())
    apply = "dfs admin settings apply site.json --key-dir keys --yes"
    output = b.run(apply).output
    assert "DELETES unlocked old versions after 1 day beyond the newest 3" in output
    assert "LOCKS new versions in governance mode for 1 year" in output
    assert b.saved() == a.saved()
    assert [*b.client.versioning.list()] == [*a.client.versioning.list()]
    assert "plan: 4 unchanged" in b.run(apply).output


@pytest.mark.parametrize(
    ("new", "present", "action", "note"),
    [
        (None, settings(PLAIN), Action.KEEP, ""),
        (PLAIN, settings(Versioning("enabled", object_lock=True)), Action.BLOCKED, "weaken"),
        (locked("governance", 9), settings(locked("compliance", 2)), Action.BLOCKED, "weaken"),
        (locked("compliance", 1), settings(locked("governance", 2)), Action.BLOCKED, "weaken"),
        (locked("compliance", 2), settings(locked("governance", 2)), Action.CHANGE, "LOCKS"),
        (Versioning("enabled", keep_count=1), settings(PLAIN), Action.CHANGE, "DELETES"),
        (Versioning("suspended"), settings(PLAIN), Action.CHANGE, "SUSPENDS"),
        (PLAIN, settings(PLAIN, "/d/inner"), Action.BLOCKED, "nested"),
    ],
)
def test_a_plan_weakens_no_lock_and_announces_each_loss(new, present, action, note):
    step = plan(settings(new), present)[0]
    assert step.action is action
    assert note in " ".join(step.notes)


def test_a_plan_announces_lifecycle_rules_for_old_versions():
    expiry = "<NoncurrentVersionExpiration><NoncurrentDays>3</NoncurrentDays></NoncurrentVersionExpiration>"
    rules = Lifecycle("k", (f"<Rule><ID>r</ID><Status>Enabled</Status><Prefix/>{expiry}</Rule>",))
    saved = SiteSettings({"k": Key("/d", RIGHTS, "active")}, {"/d": Directory(lifecycle=rules)})
    assert plan(saved, settings(None))[-1].notes == ("DELETES unlocked old versions after 3 days (rule 'r')",)


@pytest.mark.parametrize(("key_id", "action"), [("ab" * 16, Action.UNCHANGED), ("", Action.BLOCKED)])
def test_only_the_key_of_a_gateway_may_differ_in_the_govern_right(key_id, action):
    old, new = (SiteSettings({"k": Key("/d", it, "active", id=key_id)}, {}) for it in (RIGHTS, f"{RIGHTS},govern"))
    assert [it.action for it in plan(old, new)] == [action]


@pytest.mark.parametrize(
    "fields",
    [
        {"state": "off"},
        {"keep_s": -1},
        {"state": "suspended", "object_lock": True},
        {"retention": {"mode": "compliance", "days": 1}},
        {"object_lock": True, "retention": {"mode": "compliance"}},
    ],
)
def test_invalid_versioning_is_refused(fields):
    document = {"format": 2, "directories": {"/d": {"versioning": {"state": "enabled", **fields}}}}
    with pytest.raises(InvalidArgument, match="directory '/d'"):
        decode(json.dumps(document).encode(), "site.json")
