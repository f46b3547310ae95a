"""Keys with several grants in the dashboard: its API, share links, and the Keys and Files views in Chromium."""

import http.client
import json
import random
from contextlib import closing, contextmanager
from types import SimpleNamespace
from urllib.parse import urlsplit

import pytest

from dfs.net.messages import VersioningState
from tests.support.frontends.archives import readers_that_accept
from tests.support.frontends.share_links import REVOKED, fetch, files_in, refusal, share
from tests.support.frontends.web import Visitor

pytestmark = pytest.mark.long

MARKUP = "<img src=x onerror=document.title=1> &+%#?"
NO_EXTRA_ACCESS = pytest.mark.guarantee("The dashboard grants no extra access")


@pytest.fixture
def ada(client, dashboard, home):
    """A user who logged in with one grant, and has two more since. `secret` is beside them."""
    own, work, docs = f"{home}/ada", f"{home}/projects/work", f"{home}/projects/docs"
    files = {f"{directory}/f": b"1" for directory in (own, work, docs)} | {f"{home}/projects/secret/f": b"secret"}
    client.put_many(files, parents=True)
    key, visitor = client.keys.create(f"ada{home.rpartition('/')[2]}", own, "read,list,write"), Visitor(dashboard.url)
    key_file = client.keys.key_file(key).to_text()
    assert visitor.log_in(key_file=key_file).status == 200
    client.keys.grant(key.name, work, "read,list,write", groups=[4000])
    client.keys.grant(key.name, docs, "read,list")
    names = {"own": own, "work": work, "docs": docs, "projects": f"{home}/projects"}
    return SimpleNamespace(name=key.name, id=key.key_id.hex(), visitor=visitor, key_file=key_file, **names)


def grants_of(client, user):
    return {it.path: (it.rights, it.groups) for it in client.keys.get(bytes.fromhex(user.id)).grants}


@contextmanager
def started_download(url):
    """Yield a response of which only the start has been read, and that start."""
    parts = urlsplit(url)
    with closing(http.client.HTTPConnection(parts.netloc, timeout=60)) as connection:
        connection.request("GET", f"{parts.path}?{parts.query}")
        response = connection.getresponse()
        assert response.status == 200
        yield response, response.read(1024)


def test_operator_finds_a_key_by_any_grant_and_bad_changes_are_refused(client, operator, ada):
    def change(action, path, *rights, visitor=operator, key_id=ada.id):
        return visitor.send("POST", f"/api/keys/grants/{action}", json.dumps({"rights": rights}), id=key_id, path=path)

    assert [key["name"] for key in operator.get("keys", search=ada.docs.upper()).json["entries"]] == [ada.name]
    before = grants_of(client, ada)
    for reply, status in (
        (change("set", ada.work), 400),
        (change("set", ada.work, "admin"), 400),
        (change("set", "relative", "read"), 400),
        (change("set", ada.work, "read", key_id=""), 400),
        (change("set", f"{ada.work}/f", "read"), 409),
        (change("remove", ada.projects), 404),
        (change("set", ada.projects, "read", visitor=ada.visitor), 403),
        (change("remove", ada.work, visitor=ada.visitor), 403),
    ):
        assert reply.status == status, reply.body
    assert grants_of(client, ada) == before

    client.keys.revoke(ada.name)
    newer = client.keys.create(ada.name, ada.own, "read")
    assert change("set", ada.work, "read").status == 409, "a stale page must not change a newer key of that name"
    assert client.keys.get(newer.key_id) == newer


@NO_EXTRA_ACCESS
def test_session_sees_only_its_current_grants(client, home, ada):
    def names(path, **query):
        return [entry["name"] for entry in ada.visitor.get("list", path=path, **query).json["entries"]]

    def move(path, directory):
        return ada.visitor.send("POST", "/api/move", path=path, directory=directory).status

    client.versioning.set(ada.docs, VersioningState.ENABLED)
    client.versioning.set(f"{ada.projects}/secret", VersioningState.ENABLED)
    assert (names("/"), names(home), names(ada.projects)) == (["home"], ["ada", "projects"], ["docs", "work"])
    assert names(ada.projects, filter="r", sort="size") == ["work"]
    assert [it["path"] for it in ada.visitor.get("list", path=home).json["versioned"]] == [ada.docs]
    assert ada.visitor.get("stat", path=ada.projects).json["file_count"] == 2
    assert ada.visitor.get("versions/history", path=ada.projects).json["root"] is None
    for route in ("archive", "bucket"):
        assert ada.visitor.get(route, path=ada.projects).status == 403, route
    assert ada.visitor.send("POST", "/api/selection", '["work"]', path=ada.projects).status == 403
    assert ada.visitor.send("POST", "/api/share", path=ada.projects, lifetime_s=60).status == 403
    assert files_in(ada.visitor.get("archive", path=ada.docs).body) == {"f": b"1"}
    client.keys.grant(ada.name, home, "append")  # an ancestor that has rights, but not `list`
    assert (names(home), names(ada.projects)) == (["ada", "projects"], ["docs", "work"])
    client.keys.remove_grant(ada.name, home)

    client.snapshots.create(ada.work, "monday")
    assert [it["name"] for it in ada.visitor.get("versions", path=f"{ada.work}/f").json["entries"]] == ["monday"]
    for path in (f"{ada.work}/f", f"{ada.projects}/secret/f"):
        client.delete(path)
    assert [it["path"] for it in ada.visitor.get("trash").json["entries"]] == [f"{ada.work}/f"]
    assert [move(f"{ada.own}/f", to) for to in (ada.projects, ada.docs, ada.work)] == [403, 403, 200]

    client.keys.remove_grant(ada.name, ada.work)
    client.keys.remove_grant(ada.name, ada.own)
    session = ada.visitor.get("session").json
    assert (session["root"], session["grants"]) == (ada.docs, [{"path": ada.docs, "rights": ["read", "list"]}])
    assert (names(ada.projects), ada.visitor.get("trash").json["entries"]) == (["docs"], [])
    assert ada.visitor.get("file", path=f"{ada.work}/f").status == 403


@NO_EXTRA_ACCESS
def test_bucket_settings_follow_the_grants(client, operator, dashboard, home):
    def settings(visitor, path):
        return visitor.get("bucket", path=path).status

    client.make_directory(f"{(bucket := '/granted-bucket')}/inner", parents=True)
    key, user = client.keys.create("bucket-user", home, "list"), Visitor(dashboard.url)
    user.log_in(key_file=client.keys.key_file(key).to_text())
    client.keys.grant(key.name, bucket, "read,list,write")
    assert user.get("list", path=bucket).json["marks"]["is_configurable"]
    change = {"version": user.get("bucket", path=bucket).json["version"], "prefix": "other/", "days": "1"}
    change["key"] = client.keys.create("bucket-owner", bucket, "read,list,write").key_id.hex()
    assert operator.send("POST", "/api/bucket/expiry", json.dumps(change), path=bucket).status == 200
    assert user.get("marks", path=bucket).json["self"]["expiring"] == "some"

    client.keys.grant(key.name, f"{bucket}/inner", "read,list,write")
    client.keys.remove_grant(key.name, bucket)
    assert settings(user, bucket) == 403
    assert user.get("marks", path=bucket).json == {"self": None, "entries": {}, "is_configurable": False}
    assert user.get("list", path="/").json["marks"]["entries"] == {}

    client.keys.grant(key.name, "/", "read,list")
    client.symlink("/", f"{bucket}/inner/top")
    assert settings(user, f"{bucket}/inner/top{bucket}") == 403
    client.delete(bucket, recursive=True, skip_trash=True)


@NO_EXTRA_ACCESS
def test_link_ends_with_the_rights_that_it_needs(client, ada):
    client.keys.grant(ada.name, f"{ada.work}/inner", "read,list")
    of_directory, of_file, other = (share(ada.visitor, it) for it in (ada.work, f"{ada.work}/f", f"{ada.docs}/f"))
    client.keys.grant(ada.name, ada.work, "read")
    assert (refusal(of_directory), fetch(of_file).body) == (REVOKED, b"1")
    client.keys.grant(ada.name, ada.work, "list,write")
    assert refusal(of_directory) == refusal(of_file) == REVOKED
    client.keys.remove_grant(ada.name, ada.work)  # the key still sees it, as the ancestor of `inner`
    assert refusal(of_directory) == refusal(of_file) == REVOKED
    client.rename(f"{ada.work}/f", f"{ada.own}/moved")
    client.symlink(f"{ada.own}/moved", f"{ada.work}/f")
    assert refusal(of_file) == REVOKED
    assert fetch(other).body == b"1"


@NO_EXTRA_ACCESS
def test_removing_a_grant_ends_its_downloads_and_no_others(client, ada, tmp_path):
    large = random.Random(0).randbytes(32 * 1024 * 1024)  # more than the socket buffers hold
    client.put(large, f"{ada.docs}/large")
    client.keys.grant(ada.name, f"{ada.work}/inner", "read,list")
    for target in (f"{ada.work}/large", f"{ada.work}/inner/large"):
        client.copy(f"{ada.docs}/large", target)
    with (
        started_download(share(ada.visitor, f"{ada.work}/large")) as (of_file, _),
        started_download(share(ada.visitor, ada.work)) as (of_directory, archive_start),
        started_download(share(ada.visitor, f"{ada.docs}/large")) as (other, other_start),
    ):
        client.keys.remove_grant(ada.name, ada.work)
        client.keys.wait_for_servers()
        with pytest.raises(http.client.IncompleteRead):
            of_file.read()
        with pytest.raises(http.client.IncompleteRead) as cut:
            of_directory.read()
        assert other_start + other.read() == large
    assert not readers_that_accept(archive_start + cut.value.partial, tmp_path)


# --- in Chromium


def test_operator_adds_changes_and_removes_grants(client, page, home, ada):
    before, odd = grants_of(client, ada), f"{home}/{MARKUP}"
    page.open(f"keys?search={ada.docs}")
    page.press(f"Add grant to {ada.name}")
    page.submit("Grant", Directory=odd)
    page.shows("#keys .grants a", odd)
    page.press(f"Edit the grant of {ada.name} on {ada.work}")
    page.toggle("Write: change, rename and delete")
    page.submit("Save")
    page.shows("#keys .note", "read, list, append · GID 4000")
    changed = before | {odd: (3, ()), ada.work: (7, (4000,))}

    page.press(remove := f"Remove the grant of {ada.name} on {odd}")
    page.shows("dialog h2", odd)
    assert not page.texts("main img, dialog img")
    page.press("Cancel")
    page.lacks("dialog")
    assert grants_of(client, ada) == changed
    page.press(remove)
    page.submit("Remove")
    page.lacks("dialog")
    page.shows(".notice.good", f"The access key {ada.name} is active")
    assert grants_of(client, ada) | {odd: (3, ())} == changed != grants_of(client, ada)


def test_files_view_offers_the_actions_of_each_grant_and_follows_changes(client, any_page, home, ada):
    def offered(name):
        page.press(f"Actions for {name}")
        found = page.texts(".menu > :not([aria-disabled])")
        page.browser.switch_to.active_element.send_keys("\ue00c")  # Escape
        page.lacks(".menu")
        return set(found)

    def tools():
        return page.texts(".toolbar > :is(button, .button)")

    (page := any_page).log_in(key_file=ada.key_file)
    page.shows("#files .entry", "f")
    assert tools() == ["Snapshots", "End a share link…", "New directory", "Upload directory", "Upload", "Settings"]
    page.press(home.rpartition("/")[2])
    page.press("projects")
    page.shows("#files .entry", "work")
    assert (page.texts("#files .entry"), tools(), page.texts("#files input, #files th button")) == (
        ["docs", "work"],
        ["End a share link…"],
        [],
    )
    assert offered("work") == {"Download archive", "Share…", "Versions in snapshots"}
    page.press(ada.docs)
    page.shows("#files .entry", "f")
    assert (tools(), "Delete…" in offered("f")) == (["Snapshots", "End a share link…"], False)

    client.keys.grant(ada.name, ada.docs, "read,list,write")
    client.keys.grant(ada.name, odd := f"{home}/{MARKUP}", "append")
    page.shows("#grants a", odd)
    page.shows("#files .entry", "f")
    assert "Delete…" in offered("f")
    assert not page.texts("main img")
    client.keys.remove_grant(ada.name, ada.docs)
    page.shows(".empty", "Your key has no access to this path")
    page.lacks("#files")
    page.press(odd)
    page.shows(".empty", "Your key may not list files here")
    assert tools() == ["End a share link…", "New directory", "Upload directory", "Upload"]
