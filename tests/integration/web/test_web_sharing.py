"""Share links and directory downloads of `dfs web`, at the HTTP level and in Chromium, against a real cluster."""

import http.client
import io
import json
import random
import stat
import zipfile
from contextlib import closing
from urllib.parse import parse_qsl, urlencode, urlsplit

import pytest

from dfs.admin.local.ports import free_ports
from dfs.errors import Conflict, NotFound
from dfs.http.messages import Request
from dfs.net.messages import LIST_LIMIT_MAX
from dfs.net.parts import NewAttributes
from dfs.rules.partial_names import upload_name
from dfs.rules.upload_names import UPLOADS
from dfs.testing.cluster import wait_until
from dfs.web import archives, shares
from dfs.web.sessions import Sessions
from dfs.web.shares import SHARE_LIFETIME_MAX_S
from tests.support.frontends.archives import extract, readers_that_accept
from tests.support.frontends.share_links import GONE, INVALID, REVOKED, fetch, files_in, refusal, share
from tests.support.frontends.web import Visitor, running_dashboard

pytestmark = pytest.mark.full

DATA = random.Random(0).randbytes(5 * 1024 * 1024 + 7)
MTIME_S = 1_700_000_001  # odd, so a DOS time cannot hold it
NO_EXTRA_ACCESS = pytest.mark.guarantee("The dashboard grants no extra access")
COMPLETE = pytest.mark.guarantee("An archive is complete or unreadable")


@pytest.fixture
def user(client, dashboard, home):
    """A function that logs in with a new key for `home`. The key's name is in `key_name`."""

    def log_in(rights="read,list", **options):
        key = client.keys.create(f"{home[1:].replace('/', '')}-{rights.replace(',', '-')}", home, rights, **options)
        visitor = Visitor(dashboard.url)
        assert visitor.log_in(key_file=client.keys.key_file(key).to_text()).status == 200
        visitor.key_name = key.name
        return visitor

    return log_in


# --- share links


def test_link_sends_the_file_as_an_attachment_with_ranges(client, home, user):
    client.put(DATA, path := f'{home}/é "1" & 100%+\n.html')
    url = share(user("read"), path)
    whole = fetch(url)
    assert (whole.status, whole.body, whole.headers.get_content_type()) == (200, DATA, "application/octet-stream")
    assert whole.headers["Content-Disposition"].startswith('attachment; filename="_ _1_ & 100_+_.html"; filename*=')
    assert whole.headers["Content-Security-Policy"].startswith("sandbox")
    assert "Set-Cookie" not in whole.headers
    for text, start, stop in (("0-0", 0, 1), ("3-4200000", 3, 4_200_001), ("-9", len(DATA) - 9, len(DATA))):
        part = fetch(url, Range=f"bytes={text}", If_Range=whole.headers["ETag"])
        assert (part.status, part.body) == (206, DATA[start:stop])
        assert part.headers["Content-Range"] == f"bytes {start}-{stop - 1}/{len(DATA)}"
    assert fetch(url, Range=f"bytes={len(DATA)}-").status == 416
    head = fetch(url, "HEAD", Origin=url.partition("/share")[0])
    assert (head.status, head.headers["Content-Length"], head.body) == (200, str(len(DATA)), b"")
    client.put(b"newer content", path, overwrite=True)
    resumed = fetch(url, Range="bytes=3-", If_Range=whole.headers["ETag"])
    assert (resumed.status, resumed.body) == (200, b"newer content")


def test_file_that_changes_at_the_start_of_a_download_is_not_reported_as_an_outage(client, home, user, monkeypatch):
    client.append_record(path := f"{home}/log", b"record\n")
    request, send_file = Request("GET", "", urlsplit(share(user(), path)).query, {}, iter(())), shares.send_file

    def after_change(*arguments):
        client.append(b"seals the tail\n", path)
        return send_file(*arguments)

    monkeypatch.setattr(shares, "send_file", after_change)
    with closing(shares.ShareLinks(client, "", lambda *_: None)) as links:
        response = links.download(request)
    assert (response.status, b"The file has just changed" in response.body) == (409, True)


@NO_EXTRA_ACCESS
def test_link_opens_nothing_else_and_reveals_no_secret(cluster, client, dashboard, home, user):
    client.put(b"shared", f"{home}/shared")
    other = client.put(b"private", f"{home}/private")
    visitor = user()
    url = share(visitor, f"{home}/shared")
    query = dict(parse_qsl(urlsplit(url).query))
    changes = [{name: "1" + value} for name, value in query.items()]
    for change in (*changes, {"path": other.path, "inode": other.inode}, {"key": ""}, {"signature": "é"}):
        assert refusal(f"{dashboard.url}/share?{urlencode(query | change)}") == INVALID
    assert refusal(url[:-1]) == refusal(f"{dashboard.url}/share?path=%ff") == INVALID
    assert Visitor(dashboard.url).get("file", **query, token=query["signature"]).status == 401
    assert fetch(url, "PUT").status == 403
    assert fetch(f"{url}&utm_source=mail").body == b"shared"
    secret = client.keys.key_file(client.keys.get(bytes.fromhex(query["key"]))).key.secret.hex()
    assert not [text for text in (secret, visitor.headers["X-Dfs-Token"]) if text in url]

    client.keys.revoke(visitor.key_name)
    assert refusal(url) == REVOKED

    def audit():
        return "".join(path.read_text() for path in cluster.folder.rglob("audit.jsonl"))

    def is_audited():
        lines = [json.loads(line) for line in audit().split("\n")[:-1]]
        return any((line["request"], line["key"]) == ("GET /share", visitor.key_name) for line in lines)

    wait_until(is_audited, 30, "the refusal is in the audit log")
    assert "share_link_created" in dashboard.log_path.read_text()
    assert query["signature"] not in dashboard.log_path.read_text() + audit()


@NO_EXTRA_ACCESS
def test_only_what_a_key_can_download_can_be_shared(client, dashboard, home, user):
    client.put(b"x", f"{home}/f")
    client.symlink("/data/three", f"{home}/outside")
    reader, lister = user("read"), user("list,write")
    for visitor, path in ((lister, f"{home}/f"), (lister, home), (reader, home), (reader, f"{home}/outside")):
        assert visitor.send("POST", "/api/share", path=path, lifetime_s=60).status == 403
    assert reader.get("archive", path=home).status == lister.get("archive", path=home).status == 403
    assert Visitor(dashboard.url).send("POST", "/api/share", path=f"{home}/f", lifetime_s=60).status == 401
    for lifetime_s in (0, -1, "soon", SHARE_LIFETIME_MAX_S + 1):
        assert reader.send("POST", "/api/share", path=f"{home}/f", lifetime_s=lifetime_s).status == 400


def test_link_ends_at_its_time_and_with_its_key(client, home, user):
    client.put(b"x", path := f"{home}/f")
    expires_ms = (client.keys.now_ms() // 1000 + 600) * 1000
    visitor = user(expires_ms=expires_ms)
    assert visitor.send("POST", "/api/share", path=path, lifetime_s=3600).json["expires_ms"] == expires_ms
    brief, lasting = share(visitor, path, 1), share(visitor, path)
    wait_until(lambda: refusal(brief) == (403, "This link has expired"), 30, "the link expires")
    assert fetch(lasting).body == b"x"
    client.keys.rotate(visitor.key_name)
    assert refusal(lasting) == REVOKED


@NO_EXTRA_ACCESS
@pytest.mark.parametrize("is_directory", [False, True])
def test_link_never_leads_to_another_entry_at_its_path(client, home, operator, is_directory):
    path = f"{home}/shared"
    client.put(b"x", f"{path}/f" if is_directory else path, parents=True)
    url = share(operator, path)
    client.rename(path, f"{home}/moved")
    assert refusal(url) == GONE
    for target in ("moved", "/data" if is_directory else "/data/three"):
        client.symlink(target, path)
        assert refusal(url) == GONE
        client.delete(path)
    client.copy(f"{home}/moved", path, recursive=True)
    assert refusal(url) == GONE
    client.delete(path, recursive=True)
    client.rename(f"{home}/moved", path)
    client.delete(path, recursive=True)
    client.undelete(path)
    assert fetch(url).status == 200


@NO_EXTRA_ACCESS
def test_link_never_leads_to_a_later_snapshot_of_the_same_name(client, home, operator, user):
    client.put(b"shared", f"{home}/f")
    client.snapshots.create(home, "s")
    urls = [share(operator, f"{home}/.snapshot/s"), share(user("read"), f"{home}/.snapshot/s/f")]
    assert files_in(fetch(urls[0]).body) == {"f": fetch(urls[1]).body} == {"f": b"shared"}
    client.snapshots.remove(home, "s")
    client.append(b" and private", f"{home}/f")
    client.snapshots.create(home, "s")
    assert [refusal(url) for url in urls] == [GONE, GONE]


def test_links_work_on_a_dashboard_that_starts_later(cluster, client, home, operator, user):
    client.put(b"x", path := f"{home}/f")
    urls = [share(operator, path), share(user(), path)]
    (port,) = free_ports(1)
    with running_dashboard(cluster, "--listen", f"127.0.0.1:{port}", "--url", f"http://localhost:{port}") as second:
        visitor = Visitor(f"http://127.0.0.1:{port}")
        assert [fetch(url, origin=visitor.url).body for url in urls] == [b"x", b"x"]
        visitor.log_in(code=second.code)
        assert share(visitor, path).startswith(f"http://localhost:{port}/share?")


def test_symbolic_link_is_resolved_when_it_is_shared_or_downloaded(client, home, operator):
    client.put(DATA, f"{home}/real/f", parents=True)
    client.symlink("real", link := f"{home}/link")
    assert files_in(operator.get("archive", path=link).body) == {"f": DATA}
    of_directory, of_file = share(operator, link), share(operator, f"{link}/f")
    client.delete(link)
    assert files_in(fetch(of_directory).body) == {"f": fetch(of_file).body} == {"f": DATA}


# --- archives


@pytest.mark.parametrize("program", ["unzip", "bsdtar"])
def test_archive_of_a_snapshot_keeps_names_modes_times_and_links(client, home, user, tmp_path, program):
    files = {"large": DATA, "empty": b"", "sub/größe 日本.txt": b"text", "sub/run": DATA[:70_000]}
    for name, content in files.items():
        mode = NewAttributes(mode=0o750 if name == "sub/run" else 0o640)
        client.put(content, f"{home}/{name}", parents=True, mtime_ms=MTIME_S * 1000, attributes=mode)
    client.make_directory(f"{home}/void", attributes=NewAttributes(mode=0o700))
    client.symlink("/data/three", f"{home}/outside")
    client.snapshots.create(home, "daily")
    client.delete(f"{home}/large")
    reply = user().get("archive", path=f"{home}/.snapshot/daily")
    top = extract(program, reply.body, tmp_path) / f"{home.rpartition('/')[2]}-daily"
    assert f'filename="{top.name}.zip"' in reply.headers["Content-Disposition"]
    assert {str(path.relative_to(top)) for path in top.rglob("*")} == {*files, "sub", "void", "outside"}
    assert {name: (top / name).read_bytes() for name in files} == files
    assert {(top / name).stat().st_mtime for name in files} == {MTIME_S}
    assert [stat.S_IMODE((top / name).stat().st_mode) for name in ("large", "sub/run", "void")] == [0o640, 0o750, 0o700]
    assert str((top / "outside").readlink()) == "/data/three"


def test_link_to_a_directory_sends_its_current_files(client, home, user):
    visitor = user()
    url = share(visitor, home)
    assert files_in(fetch(url).body) == {}
    client.put(b"later", f"{home}/sub/f", parents=True)
    client.append_record(f"{home}/log", b"record")
    assert files_in(fetch(url).body) == {"log": b"record", "sub/f": b"later"}
    assert fetch(url, "HEAD", Origin=url.partition("/share")[0]).status == 200
    assert visitor.get("archive", path=f"{home}/log").status == 409


@COMPLETE
def test_revocation_during_a_download_breaks_the_response_and_the_archive(client, dashboard, home, user, tmp_path):
    client.put(b"", f"{home}/a")
    client.truncate(f"{home}/a", 64 * 1024 * 1024)  # more than the socket buffers hold
    client.put(b"after the revocation", f"{home}/b")
    visitor = user()
    with closing(http.client.HTTPConnection(urlsplit(dashboard.url).netloc, timeout=60)) as connection:
        connection.request("GET", share(visitor, home).removeprefix(dashboard.url))
        response = connection.getresponse()
        start = response.read(1024)
        client.keys.revoke(visitor.key_name)
        with pytest.raises(http.client.IncompleteRead) as cut:
            response.read()
    assert not readers_that_accept(start + cut.value.partial, tmp_path)


def paused_archive(client, path):
    """Return the pieces so far and the rest of the operator's download, which has listed one page and begun `a`."""
    if not client.exists(f"{path}/a"):
        client.put(DATA, f"{path}/a")
    session = Sessions(client).begin_as_operator(client.access.load_key().ring.refresh().current)
    body = archives.send_archive(Request("GET", "", "", {}, iter(())), session, client.stat(path)).body
    pieces = [next(body)]
    while b"/a" not in pieces[-1]:
        pieces.append(next(body))
    return pieces, body


def _replace_by_link(client, path, target):
    client.delete(path, recursive=True)
    client.symlink(target, path)


CHANGES = {
    "file deleted": lambda client, top: client.delete(f"{top}/sub/three"),
    "file becomes a link": lambda client, top: _replace_by_link(client, f"{top}/sub/three", "/data/three"),
    "parent becomes a link": lambda client, top: _replace_by_link(client, f"{top}/sub", "/data"),
    "directory renamed": lambda client, top: client.rename(top, f"{top}-renamed"),
}


@COMPLETE
@NO_EXTRA_ACCESS
@pytest.mark.parametrize("size", [10, 2 * 1024 * 1024])
@pytest.mark.parametrize("change", CHANGES)
def test_archive_fails_if_a_listed_file_is_no_longer_there(client, home, tmp_path, change, size):
    client.put(bytes(size), f"{home}/sub/three", parents=True)
    pieces, rest = paused_archive(client, home)
    CHANGES[change](client, home)
    with pytest.raises((NotFound, Conflict)):
        pieces.extend(rest)
    assert b"sub/three" not in b"".join(pieces)
    assert not readers_that_accept(b"".join(pieces), tmp_path)


@COMPLETE
def test_archive_has_a_file_that_moves_to_an_earlier_page_of_the_listing(client, home):
    kept = ["c/d", "c-d", "c\nd", "é", *(f"m{number:04}" for number in range(LIST_LIMIT_MAX))]
    client.put_many({f"{home}/{name}": b"" for name in (*kept, "x/moved", "y")}, parents=True)
    pieces, rest = paused_archive(client, home)
    client.rename(f"{home}/x", f"{home}/b")
    client.rename(f"{home}/y", f"{home}/z")
    client.touch(f"{home}/new")
    with zipfile.ZipFile(io.BytesIO(b"".join((*pieces, *rest)))) as opened:
        names = [name.partition("/")[2] for name in opened.namelist()]
    assert sorted(names) == sorted([*kept, "", "a", "b/", "b/moved", "c/", "new", "z"])


@COMPLETE
@pytest.mark.parametrize("source", ["x", "x/moved"])
def test_archive_fails_if_an_unlisted_entry_takes_an_archived_name(client, home, source):
    names = "0", *(f"m{number:04}" for number in range(LIST_LIMIT_MAX)), "x/moved"
    client.put_many({f"{home}/{name}": b"" for name in names}, parents=True)
    pieces, rest = paused_archive(client, home)
    client.rename(f"{home}/0", f"{home}/0.old")
    client.rename(f"{home}/{source}", f"{home}/0")
    with pytest.raises(Conflict):
        pieces.extend(rest)


@COMPLETE
def test_archive_does_not_continue_in_a_later_snapshot_of_the_same_name(client, home):
    client.put_many({f"{home}/a": DATA, f"{home}/b": b"old"})
    client.snapshots.create(home, "latest")
    pieces, rest = paused_archive(client, f"{home}/.snapshot/latest")
    client.snapshots.remove(home, "latest")
    client.put(b"private", f"{home}/b", overwrite=True)
    client.snapshots.create(home, "latest")
    with pytest.raises(Conflict):
        pieces.extend(rest)
    assert b"private" not in b"".join(pieces)


def test_archive_omits_unfinished_uploads_and_cannot_escape_on_windows(client, home, operator):
    names = (f"{UPLOADS}/id/00001", f"sub/{UPLOADS}/id/00001", f"{upload_name('f')}/f", "..\\..\\x", "a\\b")
    client.put_many({f"{home}/{name}": b"" for name in names}, parents=True)
    assert set(files_in(operator.get("archive", path=home).body)) == {"..%5C..%5Cx", "a\\b"}


def test_archive_streams_a_file_that_has_grown_since_the_listing(client, home):
    client.put(b"small", f"{home}/b")
    client.link(f"{home}/b", f"{home}/c")
    pieces, rest = paused_archive(client, home)
    client.append(DATA, f"{home}/b")
    assert files_in(b"".join((*pieces, *rest))) == {"a": DATA, "b": b"small" + DATA, "c": b"small" + DATA}


# --- in Chromium


@pytest.mark.parametrize("rights", ["", "read,list"], ids=["operator", "key"])
def test_page_downloads_a_directory_and_shares_a_file(client, home, page, page_with_key, rights):
    client.put_many({f"{home}/dir/inner": b"inner", f"{home}/a.html": b"<script>alert(1)</script>"}, parents=True)
    page = page_with_key(rights) if rights else page
    page.open(f"files?path={home}")
    page.act("dir", "Download archive")
    assert files_in(page.downloaded("dir.zip")) == {"inner": b"inner"}

    page.act("a.html", "Share…")
    page.choose("Expires after", "7 days")
    page.submit("Create link")
    url = page.find("dialog .copy input").get_property("value")
    assert int(dict(parse_qsl(url))["expires"]) > client.stat(home).mtime_ms // 1000 + 6 * 24 * 3600
    page.press("Copy Share link")
    page.shows("dialog [role=status]", "Copied.")
    page.press("Close")
    page.press("Log out")
    page.shows("#login")
    page.browser.get(url)
    assert page.downloaded("a.html") == b"<script>alert(1)</script>"
    client.delete(f"{home}/a.html")
    page.browser.get(url)
    page.shows("h1", GONE[1])
