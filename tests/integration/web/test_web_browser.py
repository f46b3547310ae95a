"""Tests of the dashboard in headless Chromium, against a real cluster. The tests share it and leave it healthy."""

import json
import random

import pytest

from dfs.testing.cluster import WAIT_S, wait_until
from dfs.web.files import PAGE_SIZE
from tests.support.doubles.mirrors import make_mirror
from tests.support.frontends.web import new_code

pytestmark = pytest.mark.long

DATA = random.Random(0).randbytes(6 * 1024 * 1024)
VIEWS = ("overview", "servers", "durability", "space", "history", "files", "trash")


@pytest.mark.full
def test_views_agree_with_status_after_a_chunk_server_is_killed(cluster, page):
    def status():
        return json.loads(cluster.run_cli("status", "--json").stdout)

    def problems_agree():
        now = status()
        is_degraded = page.texts("#verdict") == [now["health"]] == ["degraded"]
        return is_degraded and page.texts("#problems")[0].lower() == "; ".join(now["problems"])

    def servers_agree():
        names, states = (page.texts(f"#servers td:nth-child({column})") for column in (1, 2))
        return dict(zip(names, states, strict=True)) == {one["name"]: one["state"] for one in status()["chunk_servers"]}

    def chunks_agree():
        return page.texts("#chunks-3-2 strong") == [str(status()["space"]["under_replicated_live"])] != ["0"]

    cluster.kill("c2")
    page.shows("#problems", "c2 is dead")
    # The page shows an earlier sample, in which another server may have been late.
    wait_until(problems_agree, WAIT_S, "the page shows the problems that `dfs status` reports")
    page.shows("#advice .todo", "Start the server")
    page.press("Servers")
    page.shows("#disks")
    wait_until(servers_agree, WAIT_S, "the page shows the server states that `dfs status` reports")
    page.press("Durability")
    page.shows("#matrix")
    wait_until(chunks_agree, WAIT_S, "the page counts the under-replicated chunks that `dfs status` reports")
    cluster.start("c2")
    page.shows("#verdict", "healthy")
    wait_until(lambda: not page.texts("#chunks-3-2"), WAIT_S, "the page shows no under-replicated chunks")


@pytest.mark.full
def test_stale_mirror_is_shown_with_escaped_names(client, page, home):
    make_mirror(client, home, age_s=86_400, source="main:/<b>\u202e")
    try:
        page.shows("#advice", "mirror_stale")
        page.press("Durability")
        page.shows("#mirrors .badge.bad", "stale")
        assert page.texts("#mirrors .note") == ["From main:/<b>\\u202e"]
    finally:
        client.snapshots.remove(home, "s1")


@pytest.mark.full
def test_page_reports_that_all_masters_are_down_and_recovers(cluster, page):
    page.browser.execute_script("window.isSamePage = true")
    cluster.kill("m1")
    page.shows("#problems", "No master answers")
    assert page.texts("#verdict") == ["unreachable"]
    assert not page.texts(".tile"), "old figures must not look current"
    cluster.start("m1")
    page.shows("#health", "Healthy")
    assert page.browser.execute_script("return window.isSamePage")


def test_dropped_files_come_back_identical_and_never_replace_silently(client, page, tmp_path):
    (tmp_path / "tree" / "empty").mkdir(parents=True)
    (tmp_path / "tree" / "inner.txt").write_bytes(b"inner")
    (tmp_path / "résumé 1.bin").write_bytes(DATA)
    client.make_directory("/up")
    page.open("files?path=/up")
    page.shows(".empty", "This directory is empty")
    page.drop(tmp_path / "résumé 1.bin", tmp_path / "tree")
    page.shows("h2", "2 of 2 files uploaded")
    page.press("Actions for résumé 1.bin")
    page.press("Download")
    assert page.downloaded("résumé 1.bin") == DATA
    assert client.read_file("/up/tree/inner.txt")[1] == b"inner"
    wait_until(lambda: client.exists("/up/tree/empty"), WAIT_S, "the empty directory is created")

    (tmp_path / "résumé 1.bin").write_bytes(b"new")
    page.find("#chooser").send_keys(str(tmp_path / "résumé 1.bin"))
    page.shows("#uploads", "Already exists")
    assert client.read_file("/up/résumé 1.bin")[1] == DATA
    page.press("Replace")
    page.shows("h2", "3 of 3 files uploaded")
    assert client.read_file("/up/résumé 1.bin")[1] == b"new"


@pytest.mark.guarantee("The dashboard grants no extra access")
def test_file_names_are_text_and_the_trash_restores(client, page):
    name = "<img src=x onerror=document.title=1>"
    client.put(b"x", f"/{name}/{name}", parents=True)
    page.open("files")
    page.press(name)
    page.shows(".crumbs", name)
    page.shows("#files", name)
    assert not page.texts("main img")
    client.delete(f"/{name}/{name}")
    page.press("Trash")
    page.shows("#trash", name)
    page.press("Restore")
    page.shows(".notice", f"Restored /{name}/{name}")
    assert not page.texts("main img")
    assert client.exists(f"/{name}/{name}")


@pytest.mark.full
def test_every_view_fits_a_phone(page):
    metrics = {"width": 400, "height": 800, "deviceScaleFactor": 1, "mobile": False}
    page.browser.execute_cdp_cmd("Emulation.setDeviceMetricsOverride", metrics)
    for view in VIEWS:
        page.open(view)
        page.shows(f".tabs [aria-current][href='#/{view}']")
        wait_until(lambda: "Loading…" not in page.texts(".empty"), WAIT_S, "the view is loaded")
        assert page.browser.execute_script("return document.documentElement.scrollWidth") <= 400, view
    page.browser.execute_cdp_cmd("Emulation.clearDeviceMetricsOverride", {})


def test_user_logs_in_with_a_key_file_until_it_is_revoked(client, page, tmp_path):
    client.keys.key_file(client.keys.create("ada", "/data", "read,list")).write(tmp_path / "ada.key")
    page.press("Log out")
    page.find("#key-file").send_keys(str(tmp_path / "ada.key"))
    page.shows("#files", "three")
    assert page.texts(".tabs a") == ["Files", "Trash"]
    assert "Upload" not in page.texts("button")
    client.keys.revoke("ada")
    page.shows("#login .notice", "revoked")


@pytest.mark.full
def test_directory_of_100000_entries_is_paged(client, page):
    client.put_many({f"/many/{number:06}": b"" for number in range(100_000)}, parents=True)

    def shows_page(first):
        names = [f"{number:06}" for number in range(first, min(first + PAGE_SIZE, 100_000))]
        wait_until(lambda: page.texts("#files .entry") == names, WAIT_S, f"the page starts at {first}")

    page.open("files?path=/many")
    shows_page(0)
    page.shows("footer", "100,000 files")
    page.press("Next")
    shows_page(PAGE_SIZE)
    page.press("Previous")
    shows_page(0)
    page.open("files?path=/many&after=099949")
    shows_page(99_950)
    page.fill("Filter by name", "09999\n")
    matches = ["009999", *(f"09999{digit}" for digit in range(10))]
    wait_until(lambda: page.texts("#files .entry") == matches, WAIT_S, "the first and last pages are searched")
    page.browser.back()
    shows_page(99_950)
    assert "Next" in page.texts(".pager [aria-disabled]")
    page.press("Name")
    wait_until(lambda: page.texts("#files .entry")[:2] == ["099999", "099998"], WAIT_S, "the order is reversed")


@pytest.mark.full
def test_operator_logs_in_with_a_link_that_leaves_the_address_bar(cluster, page):
    page.press("Log out")
    page.shows("#login")
    page.browser.get(f"{page.url}/#login={new_code(cluster)}")
    page.shows("#health", "Healthy")
    assert "login=" not in page.browser.current_url
