"""The main flows of the dashboard, over plain HTTP and over HTTPS behind the proxy that the manual recommends."""

import random

import pytest

from tests.support.frontends.previewed_files import BLUE, CODECS, RED, pdf, video, wait_for_area
from tests.support.frontends.share_links import files_in
from tests.support.frontends.web import new_code, running_dashboard

pytestmark = pytest.mark.full
LARGE = random.Random(0).randbytes(40 * 1024 * 1024)  # far above the default limit and buffers of a proxy


@pytest.fixture(scope="module", params=["http", "https"])
def scheme(request):
    return request.param


@pytest.fixture(scope="module")
def dashboard(cluster, proxy, scheme):
    options = ("--listen", proxy.dashboard_address) if scheme == "http" else proxy.dashboard_options
    with running_dashboard(cluster, *options) as process:
        assert process.url.startswith(f"{scheme}://")
        yield process


def upload(page, path, content):
    path.write_bytes(content)
    page.find("#chooser").send_keys(str(path))


def test_user_logs_in_with_the_form_and_logs_out(any_page, client, home, scheme):
    page = any_page
    client.put(b"", f"{home}/listed")
    key = client.keys.key_file(client.keys.create(f"form{home.replace('/', '-')}", home, "read,list")).key
    page.browser.get(f"{page.url}/static/api.js")
    page.browser.execute_script("localStorage.clear()")
    page.browser.get(page.url)
    page.submit("Log in", Access_key_ID=key.id.hex(), Secret_access_key=key.secret.hex())
    page.shows("#files", "listed")
    token = page.browser.execute_script("return localStorage.getItem('token')")
    page.browser.get(f"{page.url}/api/session")
    assert {cookie["secure"] for cookie in page.browser.get_cookies()} == {scheme == "https"}

    page.browser.get(page.url)
    page.press("Log out")
    page.shows("#login")
    status = "return fetch(`/api/session?token=${arguments[0]}`).then((response) => response.status)"
    assert page.browser.execute_script(status, token) == 401


def test_file_is_uploaded_replaced_and_downloaded(client, home, page, tmp_path):
    upload(page, tmp_path / "résumé 1.bin", b"old")
    page.shows("#files", "résumé 1.bin")
    assert b"".join(client.read(f"{home}/résumé 1.bin")) == b"old"
    page.press("Clear")
    upload(page, tmp_path / "résumé 1.bin", LARGE)
    page.press("Replace")
    page.shows("#uploads", "Stored, 40.0 MiB")
    assert b"".join(client.read(f"{home}/résumé 1.bin")) == LARGE
    page.act("résumé 1.bin", "Download")
    assert page.downloaded("résumé 1.bin") == LARGE


def test_directory_is_downloaded_as_an_archive(client, home, page):
    client.put_many({f"{home}/photos/small": b"small", f"{home}/photos/large": LARGE}, parents=True)
    page.browser.refresh()
    page.act("photos", "Download archive")
    assert files_in(page.downloaded("photos.zip")) == {"small": b"small", "large": LARGE}


def test_file_is_renamed_deleted_and_restored(client, home, page):
    client.put(b"content", f"{home}/draft")
    page.browser.refresh()
    page.act("draft", "Rename…")
    page.submit("Rename", New_name="final")
    page.act("final", "Delete…")
    page.submit("Move to trash")
    page.shows(".outcome", "Moved “final”")
    assert not list(client.list(home))
    page.press("Trash")
    page.press(f"Restore {home}/final")
    page.shows(".outcome", "Restored")
    assert b"".join(client.read(f"{home}/final")) == b"content"


def test_pdf_and_video_are_previewed(client, home, page, tmp_path):
    client.put(video(tmp_path / "a.webm", *CODECS["webm"]), f"{home}/a.webm")
    client.put(pdf(), f"{home}/b.pdf")
    page.browser.refresh()
    page.press("a.webm")
    wait_for_area(page.browser, RED)
    page.press("Next file")
    wait_for_area(page.browser, BLUE)


def test_share_link_works_without_a_login_and_is_not_logged(client, home, page, proxy):
    client.put(b"shared", f"{home}/report")
    page.browser.refresh()
    page.act("report", "Share…")
    page.submit("Create link")
    link = page.find("dialog .copy input").get_property("value")
    assert link.startswith(f"{page.url}/share?")
    page.press("Close")
    page.press("Log out")
    page.shows("#login")
    page.browser.execute_script("location = arguments[0]", link)  # Firefox's driver would wait for a new page
    assert page.downloaded("report") == b"shared"
    assert "?" not in proxy.access_log()


def test_operator_opens_a_login_link_and_sets_a_quota(any_page, client, cluster, home, proxy):
    page = any_page
    page.browser.get(f"{page.url}/#login={new_code(cluster, proxy.dashboard_address)}")
    page.press("Quotas")
    page.press("Set quota")
    page.submit("Save", Directory=home, Entry_limit="10")
    page.shows("#quotas", home)
    assert [quota.names for quota in client.quotas.list(home)] == [10]
    client.quotas.clear(home)
