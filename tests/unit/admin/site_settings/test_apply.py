"""`dfs admin settings save` and `apply` between two clusters."""

import json
import stat
from unittest import mock

import pytest
from msgspec.structs import replace

from dfs import paths
from dfs.admin.site_settings.document import EPOCH, MILLISECOND, Directory, Key, Lifecycle, Quota, SiteSettings
from dfs.admin.site_settings.plan import Consent, Target, make_plan
from dfs.admin.site_settings.site import Applier
from dfs.client import DfsClient
from dfs.errors import ConnectionFailed, LimitExceeded
from dfs.net.messages import MirrorStatus
from dfs.s3 import setting_survey
from dfs.s3.bucket_settings import BucketSettings, Setting
from dfs.s3.credentials import Choice
from dfs.s3.key_binding import bind
from tests.support.frontends.expiry import expire_at
from tests.support.in_process.site import LIFECYCLE, Site, new_site, public_policy

pytestmark = pytest.mark.long

APPLY = "dfs admin settings apply ../../site.json --key-dir keys"
ALL = f"{APPLY} --yes --allow-public"
ODD = paths.decode_name(b'/caf\xc3\xa9 \xe9"\n\x1b[2J\xef\xbb\xbf')
DIRECTORIES = ("/s3/web", "/home/bob", ODD)
CONFIGURATIONS = {
    "policy": public_policy("web"),
    "lifecycle": LIFECYCLE.replace(b"<ID>tmp", b"<ID>a&#xd;&amp;b"),
    "cors": (
        "<CORSConfiguration><CORSRule><AllowedMethod>GET</AllowedMethod><AllowedOrigin>*</AllowedOrigin></CORSRule>"
        "</CORSConfiguration>"
    ).encode("utf-16"),
    "tagging": "<Tagging><TagSet><Tag><Key>é</Key><Value>v</Value></Tag></TagSet></Tagging>".encode(),
}


def save(site):
    site.run("dfs admin settings save -f ../../site.json")


def actions(site, options="", code=0):
    steps = json.loads(site.run(f"{APPLY} --json {options}", code=code).stdout)["steps"]
    return {(it["kind"], it["name"]): it["action"] for it in steps if it["action"] != "unchanged"}


@pytest.fixture
def filled(a, b):
    """Site A has every kind of setting, and both sites have its directories."""
    for site in a, b:
        for path in DIRECTORIES:
            site.client.put(b"x", f"{path}/tmp/f", parents=True)
    a.run("dfs key create app --path /s3 --rights read,list,write -o app.key")
    a.client.keys.create("bob", ODD, "read", expires_ms=4_000_000_000_123, owner=(7, 8))
    a.client.quotas.set(ODD, names=10, stored_size=2**40)
    a.client.snapshots.set_schedule("/home/bob", every_s=7200, keep=3, weekly=2)
    a.client.erasure.set("/home", "2+1", after_s=0.25)
    for name, content in CONFIGURATIONS.items():
        assert a.s3("app.key", "PUT", f"/web?{name}", content, "/s3")[0] in (200, 204)
    save(a)


@pytest.mark.usefixtures("filled")
def test_every_setting_arrives_and_works(a, b):
    text = (a.folder / "../../site.json").read_text("utf-8")
    for key in a.client.keys.list():
        assert key.key_id.hex() not in text
        assert a.client.keys.key_file(key).key.secret.hex() not in text
    assert text.replace("\n", "").isprintable()
    output = b.run(ALL).stdout_bytes
    assert b"DELETES all files under 'tmp/' after 7 days" in output
    assert b"PUBLISHES the bucket: anonymous s3:GetObject" in output
    assert b"\x1b" not in output
    assert (b.saved(), actions(b)) == (text.encode(), {})
    assert [stat.S_IMODE((b.folder / it).stat().st_mode) for it in ("keys", "keys/bob.key")] == [0o700, 0o600]
    with DfsClient.connect(key_file=b.folder / "keys/bob.key") as bob:
        key = bob.keys.own()
        assert (key.root, key.rights, key.expires_ms, key.owner) == (ODD, 1, 4_000_000_000_123, (7, 8))
    assert [(it.path, it.names, it.stored_size) for it in b.client.quotas.list()] == [(ODD, 10, 2**40)]
    assert {it.period: it.keep for it in b.client.snapshots.schedules()} == {"every-2h": 3, "weekly": 2}
    assert [(it.path, it.code, it.after_s) for it in b.client.erasure.list()] == [("/home", "2+1", 0.25)]
    for name in CONFIGURATIONS:
        parse = json.loads if name == "policy" else bytes
        found = (site.s3(key, "GET", f"/web?{name}", root="/s3") for site, key in ((a, "app.key"), (b, "keys/app.key")))
        theirs, ours = ((status, parse(body)) for status, body in found)
        assert ours == theirs == (200, theirs[1])
    assert b.s3(None, "GET", "/web/tmp/f", root="/s3") == (200, b"x")
    assert expire_at(b.client, "/s3", b.client.keys.now_ms() + 9 * 86_400_000).objects == 1


@pytest.mark.usefixtures("filled")
def test_nothing_changes_without_confirmation_and_a_place_for_the_keys(b):
    before = b.saved()
    assert "DELETES" in b.run(f"{APPLY} --allow-public --plan").stdout
    assert "use --yes" in b.run(APPLY, code=5).stderr
    assert "--key-dir" in b.run("dfs admin settings apply ../../site.json --yes", code=2).stderr
    (b.folder / "file").touch()
    assert "cannot be written" in b.run(f"{ALL} --key-dir file/keys", code=1).stderr
    with mock.patch("click.testing._NamedTextIOWrapper.isatty", return_value=True):
        assert "DELETES" in b.run(f"{APPLY} --json", code=5, input="n\n").stderr
        assert (b.saved(), (b.folder / "keys").exists()) == (before, False)
        b.run(f"{APPLY} --allow-public", input="y\n")
    assert b.saved() != before


@pytest.mark.usefixtures("filled")
def test_a_bucket_is_published_only_on_request(b):
    b.run(f"{APPLY} --yes", code=1)
    assert b.s3(None, "GET", "/web/tmp/f", root="/s3")[0] == 403
    assert actions(b, code=1) == {("policy", "/s3/web"): "blocked"}


@pytest.mark.usefixtures("filled")
def test_a_policy_that_only_denies_needs_no_consent(a, b):
    file = a.folder / "../../site.json"
    file.write_text(file.read_text("utf-8").replace('"Allow"', '"Deny"'), "utf-8")
    assert b"PUBLISHES" not in b.run(f"{APPLY} --yes").stdout_bytes
    assert b"Deny" in b.s3("keys/app.key", "GET", "/web?policy", root="/s3")[1]


@pytest.mark.usefixtures("filled")
def test_the_settings_of_a_revoked_key_do_not_pass_to_a_new_key_of_that_name(a, b):
    a.run("dfs key revoke app", "dfs key create app --path /s3 --rights read,list,write", "dfs key revoke bob")
    save(a)
    skipped = {step for step, action in actions(b, "--yes --allow-public").items() if action == "skip"}
    assert skipped == {("key", "bob"), ("policy", "/s3/web"), ("lifecycle", "/s3/web")}
    assert [key.name for key in b.client.keys.list()] == ["app"]
    assert b.s3(None, "GET", "/web/tmp/f", root="/s3")[0] == 403


@pytest.mark.usefixtures("filled")
def test_an_apply_that_is_interrupted_after_any_change_is_completed_by_the_next(a, b):
    apply, done = Applier.apply, []

    def interrupted(applier, step):
        apply(applier, step)
        done.append((step.kind, step.name))
        raise ConnectionFailed("interrupted")

    with mock.patch.object(Applier, "apply", interrupted):
        for _ in range(11):
            b.run(ALL, code=4)
        b.run(ALL)
    assert (len(set(done)), b.saved()) == (11, a.saved())
    assert b.s3("keys/app.key", "GET", "/web/tmp/f", root="/s3") == (200, b"x")


@pytest.mark.usefixtures("filled")
def test_a_failed_key_fails_only_what_depends_on_it(b):
    with mock.patch("dfs.client.api.keys.Keys.create", side_effect=LimitExceeded("too many keys")):
        report = json.loads(b.run(f"{ALL} --json", code=1).stdout)
    failed = {it["kind"] for it in report["steps"] if it["error"]}
    assert (failed, report["is_complete"]) == ({"key", "key-file", "policy", "lifecycle"}, False)
    assert {kind for kind, _ in actions(b, "--yes --allow-public")} == failed


@pytest.mark.usefixtures("filled")
def test_what_a_small_and_different_cluster_cannot_take_is_blocked(tmp_path):
    with new_site(tmp_path / "small") as small:
        small.run("dfs mkdir -p /elsewhere/web /home/bob keys", "dfs ln -s /elsewhere /s3")
        small.client.make_directory(ODD)
        (small.folder / "keys").mkdir()
        (small.folder / "keys/bob.key").write_text("of another cluster")
        applied = {step for step, action in actions(small, "--yes --allow-public", 1).items() if action != "blocked"}
        assert applied == {("quota", ODD), ("schedules", "/home/bob")}
        assert "2+1 needs 3 chunk servers" in small.run(APPLY, code=1).stdout
        assert (small.client.keys.list(), (small.folder / "keys/bob.key").read_text()) == ([], "of another cluster")


@pytest.mark.usefixtures("filled")
def test_a_directory_that_is_replaced_during_the_confirmation_gets_no_key(b):
    def redirect(*_, **__):
        b.client.rename("/s3", "/old")
        b.client.symlink("/", "/s3")

    with mock.patch("dfs.cli.admin.settings.confirm", redirect):
        assert "was moved or replaced" in b.run(APPLY, code=1).stderr
    assert [key.name for key in b.client.keys.list()] == ["bob"]


@pytest.mark.parametrize("chosen_id", ["admin", "not/a/name"])
def test_chosen_credentials_act_as_the_applied_key_until_it_is_revoked(a, b, chosen_id):
    choices = [Choice("test", chosen_id, "made-up-secret")]
    bind(a.client, "/", choices)
    save(a)
    b.run(ALL)
    (credential,), (key,) = bind(b.client, "/", choices), b.client.keys.list()
    assert credential.key_id == key.key_id
    b.client.keys.revoke(key.name)
    assert "stay refused" in b.run(f"{ALL} --recreate-revoked --key-dir again").stdout
    assert [it.status(0) for it in b.client.keys.list() if it.key_id == key.key_id] == ["revoked"]


def test_grants_arrive_despite_interruptions_and_a_removed_one_is_not_revived_unasked(a, b):
    for site in a, b:
        site.run("dfs mkdir -p /home /s3/web", "dfs chmod 2770 /s3")
    a.run("dfs key create ada --path /home --rights read --owner 7:8 -o ada.key")
    a.run(
        "dfs key grant ada /home --rights read --group 9", "dfs key grant ada /s3 --rights read,list,write --group ''"
    )
    setting_survey.record_root(a.client, "/s3")
    setting = Setting(a.client.keys.list()[0].key_id, a.client.stat("/s3/web").inode, LIFECYCLE)
    BucketSettings(a.client, "/s3").store("web", "lifecycle", setting)
    save(a)
    apply = Applier.apply

    def interrupted(applier, step):
        apply(applier, step)
        raise ConnectionFailed("interrupted")

    with mock.patch.object(Applier, "apply", interrupted):
        for _ in range(5):
            b.run(ALL, code=4)
    assert (b.saved(), json.loads(b.saved())["format"], actions(b)) == (a.saved(), 4, {})
    assert [*b.client.keys.list()[0].grants] == [*a.client.keys.list()[0].grants]

    b.run("dfs key grant ada /s3 --remove", "dfs key grant ada /own --rights read")
    b.run("dfs key grant ada /home --rights list")
    expected = {("grant", "ada:/s3"): "blocked", ("grant", "ada:/home"): "blocked", ("grant", "ada:/own"): "keep"}
    assert actions(b, "--yes", 1) == expected
    b.run(b.run(APPLY, code=1).stdout.partition("to change that, run: ")[2].partition("\n")[0])
    b.run("dfs key grant ada /own --remove", f"{ALL} --recreate-revoked")
    assert b.saved() == a.saved()


def test_what_only_the_target_has_is_kept(a, b):
    a.run("dfs mkdir /d", "dfs quota set /d --names 1", "dfs snapshot schedule set /d --every 5m --keep 2 --daily 3")
    b.run("dfs mkdir -p /d/x/y", "dfs quota set /d --bytes 1K", "dfs quota set /d/x --names 9")
    b.run("dfs snapshot schedule set /d --every 1h --keep 9 --weekly 4", "dfs key create own --path /d --rights read")
    save(a)
    output = b.run(ALL).stdout
    assert ("already exceeds" in output, "DELETES existing snapshots" in output) == (True, True)
    assert json.loads(b.saved())["directories"] == {
        "/d": {"quota": {"names": 1, "bytes": 1024}, "schedules": {"every-5m": 2, "daily": 3, "weekly": 4}},
        "/d/x": {"quota": {"names": 9}},
    }
    assert actions(b) == {("key", "own"): "keep", ("quota", "/d/x"): "keep"}


@pytest.mark.usefixtures("filled")
def test_edited_bucket_settings_are_validated_and_applied_once(b):
    file = b.folder / "../../site.json"
    content = json.loads(file.read_bytes())
    web = content["directories"]["/s3/web"]
    web["lifecycle"]["rules"] = ["<Rule> <Status>Enabled</Status> <Expiration><Days>1</Days></Expiration> </Rule>"]
    web["policy"]["document"] = json.loads(public_policy("other"))
    web["cors"], web["tags"] = ["<CORSRule>\ud800"], {"aws:x": ""}
    file.write_text(json.dumps(content))
    assert "DELETES all files after 1 day" in b.run(ALL, code=1).stdout
    assert actions(b, "--allow-public", 1) == {(kind, "/s3/web"): "blocked" for kind in ("policy", "cors", "tags")}


@pytest.mark.usefixtures("filled")
def test_save_finds_all_buckets_and_keeps_the_old_file_if_it_fails(a, monkeypatch):
    file = a.folder / "../../site.json"
    monkeypatch.setattr(setting_survey, "ENTRIES_MAX", 0)
    assert a.saved() == (before := file.read_bytes())
    assert "add -f" in a.run(f"dfs admin settings save {file}", code=1).stderr
    with DfsClient.connect(key_file=a.folder / "app.key") as user:
        assert "cluster secret" in Site(user, a.folder).run(f"dfs admin settings save -f {file}", code=1).stderr
    assert file.read_bytes() == before


@pytest.mark.parametrize("chosen_id", ["admin", "not/a/name"])
def test_chosen_credentials_that_were_revoked_stay_refused_at_the_other_site(a, b, chosen_id):
    choices = [Choice("test", chosen_id, "made-up-secret")]
    bind(a.client, "/", choices)
    a.client.keys.revoke(a.client.keys.list()[0].name)
    save(a)
    b.run("dfs admin settings apply ../../site.json --yes")
    (credential,) = bind(b.client, "/", choices)
    assert [(it.key_id, it.status(0)) for it in b.client.keys.list()] == [(credential.key_id, "revoked")]
    assert set(actions(b).values()) == {"skip"}


def test_buckets_of_a_root_that_was_replaced_by_a_link_are_saved_at_their_real_path(a, b):
    a.run("dfs mkdir -p /s3/web", "dfs key create app --path / --rights read,list,write -o app.key")
    assert a.s3("app.key", "PUT", "/web?lifecycle", LIFECYCLE, "/s3")[0] == 200
    a.run("dfs mv /s3 /moved", "dfs ln -s /moved /s3")
    save(a)
    b.run("dfs mkdir -p /moved/web", "dfs ln -s /moved /s3", ALL)
    assert list(json.loads(b.saved())["directories"]) == ["/moved/web"]


# --- the plan alone

KEY = Key("/b", "read,list,append,write", "active")
RULES = Lifecycle("k", (LIFECYCLE.decode().partition(">")[2].rpartition("<")[0],))
KEYS = {
    "none": None,
    "active": KEY,
    "due": replace(KEY, expires=EPOCH + MILLISECOND),
    "expired": replace(KEY, expires=EPOCH + MILLISECOND, status="expired"),
    "disabled": replace(KEY, status="disabled"),
    "revoked": replace(KEY, status="revoked"),
    "wider": replace(KEY, path="/"),
}


def planned(key, directory, known=None, consent=None, **facts):
    present = SiteSettings({"k": known} if known else {}, {})
    target = Target(present, 1000, {"/b": mock.Mock(file_count=0, directory_count=0), "/": mock.Mock()}, **facts)
    return [
        step.action for step in make_plan(SiteSettings({"k": key}, {"/b": directory}), target, consent or Consent())
    ]


@pytest.mark.parametrize("here", [name for name in KEYS if name != "due"])
@pytest.mark.parametrize("in_file", ["active", "due", "expired", "disabled", "revoked"])
@pytest.mark.parametrize("recreates", [False, True])
def test_no_key_is_revived_unasked(in_file, here, recreates):
    found = planned(KEYS[in_file], Directory(lifecycle=RULES), KEYS[here], Consent(revoked_keys=recreates))
    if in_file != "active":
        assert found == ["blocked" if here in ("active", "wider") else "skip"] * 2
    elif here == "none" or (here == "revoked" and recreates):
        assert found == ["create", "create"]
    else:
        assert found == (["unchanged", "create"] if here == "active" else ["blocked", "blocked"])


def test_lifecycle_rules_are_not_applied_to_a_bucket_that_contains_a_mirror():
    mirror = MirrorStatus("/b/m", "other:/m", "s", 0, 0, 0, False, False, 0)
    assert planned(KEY, Directory(Quota(5), lifecycle=RULES), mirrors=[mirror]) == ["create", "create", "blocked"]


@pytest.mark.parametrize(
    ("key", "facts", "expected"),
    [
        (KEY, {"key_problem": "no encryption"}, ["blocked", "blocked"]),
        (replace(KEY, rights="read"), {}, ["create", "blocked"]),
        (replace(KEY, path="/gone"), {}, ["blocked", "skip"]),
    ],
)
def test_lifecycle_rules_need_a_key_that_can_run_them(key, facts, expected):
    assert planned(key, Directory(lifecycle=RULES), **facts) == expected


@pytest.mark.parametrize(
    ("new", "deletes"),
    [({"every-5m": 30}, True), ({"every-24h": 29}, True), ({"every-6h": 60}, False), ({"hourly": 1}, False)],
)
def test_the_plan_warns_of_a_schedule_that_shortens_the_history(new, deletes):
    present = SiteSettings({}, {"/b": Directory(schedules={"every-12h": 30})})
    saved = SiteSettings({}, {"/b": Directory(schedules=new)})
    (step,) = make_plan(saved, Target(present, 0, {"/b": mock.Mock()}), Consent())
    assert any("DELETES" in note for note in step.notes) == deletes


@pytest.mark.parametrize("is_prepared", [False, True])
@pytest.mark.parametrize("key_id", ["admin", "made-up-secret"], ids=["named as chosen", "named by ID"])
def test_revoked_credentials_stay_revoked_although_their_name_was_reused(a, b, key_id, is_prepared):
    choices = [Choice("test", key_id, "made-up-secret")]
    (revoked,) = bind(a.client, "/", choices)
    name = a.client.keys.get(revoked.key_id).name
    save(a)
    if is_prepared:
        b.run(ALL)
    a.client.keys.revoke(name)
    a.run(f"{ALL} --recreate-revoked")
    save(a)
    if is_prepared:
        assert f"run: dfs key revoke {name}" in b.run(ALL, code=1).stdout
        return
    b.run(ALL, ALL)
    bind(b.client, "/", choices)
    assert b.client.keys.get(revoked.key_id).status(0) == "revoked"
