"""Tests of the file browser's actions in Chromium, as the operator and with access keys."""

import base64
import random

import pytest
from selenium.webdriver import Keys

from dfs.testing.cluster import WAIT_S, ClusterUnderTest, wait_until
from dfs.web.files import PAGE_SIZE
from dfs.web.previews import IMAGE_SIZE_MAX, TEXT_SIZE_MAX
from tests.support.frontends.web import Page, Visitor, running_dashboard

pytestmark = pytest.mark.full

MARKUP = "<img src=x onerror=document.title=1> `a` $& #?%2F"
GIF = base64.b64decode("R0lGODlhAQABAIAAAAAAAP///yH5BAEAAAAALAAAAAABAAEAAAIBRAA7")  # one pixel
SCRIPT = "<script>localStorage.setItem('ran', 1)</script>"
SVG = f'<svg xmlns="http://www.w3.org/2000/svg" width="7" height="7">{SCRIPT}</svg>'


def store(client, home, files):
    client.put_many({f"{home}/{name}": data for name, data in files.items()}, parents=True)


def contents(client, home):
    files = [path for path, status in client.walk(home) if status.kind.name == "FILE"]
    return {path.removeprefix(f"{home}/"): client.read_file(path)[1] for path in files}


def lists(page, names, table="files"):
    wait_until(lambda: page.texts(f"#{table} .entry") == names, WAIT_S, f"the page lists {names[:3]}")


def refusals(page, name):
    """Return the disabled actions of a row with their reasons, after trying to activate each."""
    page.press(f"Actions for {name}")
    page.shows(".menu")
    for item in page.browser.find_elements("css selector", ".menu [aria-disabled]"):
        item.send_keys("\n")
    reasons = page.texts(".menu [aria-disabled] small")
    found = zip(page.texts(".menu [aria-disabled]"), reasons, strict=True)
    assert not page.texts("dialog")
    page.browser.switch_to.active_element.send_keys(Keys.ESCAPE)
    page.lacks(".menu")
    return {text.removesuffix(reason): reason for text, reason in found}


def error_of(page, method, name, /, **query):
    """Send a request from the page, as a button would, and return the error code."""
    script = """const [method, name, query] = arguments;
        return import("/static/api.js").then((api) => api[method](name, query))
            .then(() => null, (error) => error.code)"""
    return page.browser.execute_script(script, method, name, query)


def focused(page):
    return page.browser.execute_script("return document.activeElement.ariaLabel ?? document.activeElement.textContent")


def test_delete_asks_first_and_says_where_each_entry_went(client, home, page):
    files = {MARKUP: b"1", "dir/inner": b"2", "held/x": b"3", "kept": b"4"}
    store(client, home, files)
    client.link(f"{home}/kept", f"{home}/linked")
    client.snapshots.create(f"{home}/held", "s")
    page.open(f"files?path={home}")
    page.act(MARKUP, "Delete…")
    page.shows("dialog", "stay in the trash for 3 d")
    page.browser.switch_to.active_element.send_keys("\n")  # the dialog starts on Cancel
    page.lacks("dialog")
    assert focused(page) == f"Actions for {MARKUP}"
    assert contents(client, home) == files | {"linked": b"4"}

    page.toggle("Select all on this page")
    page.shows(".selection", "5 selected")
    page.toggle("Select kept")
    page.shows(".selection", "4 selected")
    page.press("Delete…")
    page.shows("dialog", "stay in the trash")
    assert MARKUP in page.texts("dialog li span")
    page.press("Move to trash")
    lists(page, ["held", "kept"])
    page.shows(".notice.good", "Moved 3 items to the trash, until")
    page.shows(".notice.bad", "Could not delete “held”")
    page.shows(".selection", "1 selected")
    page.press("Dismiss")
    page.lacks(".notice")
    for name in (MARKUP, "dir"):
        client.undelete(f"{home}/{name}")
    assert contents(client, home) == files


def test_delete_does_not_take_a_directory_for_the_file_that_was_shown(client, home, page):
    store(client, home, {"a": b"1"})
    page.open(f"files?path={home}")
    page.act("a", "Delete…")
    page.shows("dialog")
    client.delete(f"{home}/a")
    store(client, home, {"a/new": b"2"})
    page.press("Move to trash")
    page.shows("dialog .notice", "is a directory")
    assert contents(client, home) == {"a/new": b"2"}


def test_delete_warns_if_the_trash_is_disabled(browser, tmp_path):
    with (
        ClusterUnderTest(
            tmp_path, masters=1, chunk_servers=1, settings={"trash_keep": "0 s", "replication": "1"}
        ) as own,
        own.client() as client,
        running_dashboard(own) as dashboard,
    ):
        key = client.keys.key_file(client.keys.create("ada", "/ada", "list,write"))
        client.touch("/ada/a")
        page = Page(browser, dashboard, tmp_path)
        page.log_in(key_file=key.to_text())
        page.act("a", "Delete…")
        page.shows("dialog", "only what a snapshot contains can be restored")
        page.press("Delete permanently")
        page.shows(".notice.good", "Deleted “a” permanently")
        assert not client.exists("/ada/a")
        browser.get("about:blank")
        browser.get_log("performance")  # the next test would take these for requests to another origin


def test_rename_and_move_never_replace(client, home, page):
    store(client, home, {"a.txt": b"a", "b.txt": b"b", "sub/b.txt": b"other"})
    page.open(f"files?path={home}")
    page.act("a.txt", "Rename…")
    for name, error in (("b.txt", "was not replaced"), ("sub/x", "slash"), ("..", "cannot be the name")):
        page.submit("Rename", New_name=name)
        page.shows("dialog .notice", error)
    page.submit("Rename", New_name=MARKUP)
    page.shows(".notice.good", f"Renamed “a.txt” to “{MARKUP}”")
    lists(page, [MARKUP, "b.txt", "sub"])

    page.toggle(f"Select {MARKUP}")
    page.toggle("Select b.txt")
    page.shows(".selection", "2 selected")
    page.press("Move…")
    page.submit("Move", Destination_directory="missing")
    page.shows("dialog .notice", "does not exist")
    page.submit("Move", Destination_directory="sub")
    page.shows(".notice.bad", "Could not move “b.txt”")
    assert contents(client, home) == {"b.txt": b"b", "sub/b.txt": b"other", f"sub/{MARKUP}": b"a"}


def test_rename_without_an_edit_keeps_a_line_break(client, home, page):
    store(client, home, files := {"new\nline": b"a"})
    page.open(f"files?path={home}")
    page.find("#files tbody .more").click()
    page.press("Rename…")
    page.submit("Rename")
    page.lacks("dialog")
    assert contents(client, home) == files


def test_key_without_write_is_not_offered_to_replace_a_file(client, home, page_with_key, tmp_path):
    store(client, home, {"a": b"old"})
    (tmp_path / "a").write_bytes(b"new")
    page = page_with_key("list,append")
    page.find("#chooser").send_keys(str(tmp_path / "a"))
    page.shows("#uploads", "lacks the “write” right")
    assert page.texts("#uploads button") == ["Skip"]


@pytest.mark.parametrize("name", ["a", "link/a"])
def test_replacing_a_file_leaves_its_other_hard_links_unchanged(client, home, operator, name):
    version = client.put(b"old", f"{home}/a").version
    client.link(f"{home}/a", f"{home}/backup")
    client.symlink(".", f"{home}/link")
    for content, status in ((b"new", 200), (b"stale", 409)):
        assert operator.send("PUT", "/api/file", content, path=f"{home}/{name}", version=version).status == status
    assert [client.read_file(f"{home}/{one}")[1] for one in ("a", "backup")] == [b"new", b"old"]


def test_key_with_write_works_by_keyboard_within_its_directory(client, home, page_with_key):
    store(client, home, {"a.txt": b"a"})
    page = page_with_key("read,list,write")
    page.press("New directory")
    page.submit("Create", Name="new")
    lists(page, ["a.txt", "new"])
    page.press("Actions for a.txt")
    page.shows(".menu")
    page.browser.switch_to.active_element.send_keys(Keys.END, Keys.ARROW_UP, Keys.ARROW_UP)
    assert focused(page) == "Rename…"
    page.browser.switch_to.active_element.send_keys("\n")
    page.shows("dialog")
    page.browser.switch_to.active_element.send_keys("b\n")  # replaces the name, but not the extension
    lists(page, ["b.txt", "new"])
    page.act("b.txt", "Move…")
    page.submit("Move", Destination_directory="..")
    page.shows("dialog .notice", "key")
    page.submit("Move", Destination_directory=f"{home}/new")
    lists(page, ["new"])
    assert contents(client, home) == {"new/b.txt": b"a"}


def test_new_directory_and_restore_from_the_trash_need_their_rights(client, home, page, page_with_key):
    page.open(f"files?path={home}")
    page.press("New directory")
    page.submit("Create", Name="new")
    lists(page, ["new"])
    client.delete(path := f"{home}/new", recursive=True)

    page = page_with_key("read,list")
    page.shows(".empty")
    assert not {"Upload", "New directory"} & set(page.texts("button"))
    page.open("trash")
    page.shows("#trash", path)
    assert "Restore" not in page.texts("button")
    assert {error_of(page, "post", name, path=path) for name in ("directory", "restore")} == {"access_denied"}
    assert not client.exists(path)


def test_sort_covers_the_whole_directory(client, home, page):
    sizes = random.Random(0).choices(range(50), k=PAGE_SIZE + 30)
    store(client, home, {f"{number:03}": bytes(size) for number, size in enumerate(sizes)})
    client.utime(f"{home}/120", (-5, -5))
    client.utime(f"{home}/110", (4e9, 4e9))
    by_size = [f"{number:03}" for _, number in sorted(zip(sizes, range(len(sizes)), strict=True), reverse=True)]
    page.open(f"files?path={home}")
    page.press("Size")
    lists(page, by_size[:PAGE_SIZE])
    assert (page.texts("[aria-sort=descending]"), focused(page)) == (["Size"], "Size")
    page.press("Next")
    lists(page, by_size[PAGE_SIZE:])
    for column, first in (("Modified", "110"), ("Modified", "120"), ("Name", "000"), ("Name", "129")):
        page.press(column)
        wait_until(lambda: page.texts("#files .entry")[:1] == [first], WAIT_S, f"{first} is first")  # noqa: B023


def test_text_preview_handles_encodings_and_large_files(client, home, page):
    long = "a" + "é" * TEXT_SIZE_MAX
    files = {"bom": "Größe\r\n".encode("utf-16"), "koi": "привет".encode("koi8-r"), "long": long.encode()}
    store(client, home, files | {"zeros": bytes(9), "huge.gif": GIF})
    client.truncate(f"{home}/huge.gif", IMAGE_SIZE_MAX + 1)
    page.open(f"files?path={home}")
    for name, selector, text in (
        ("bom", "pre", "Größe\n"),
        ("long", "pre", long[: TEXT_SIZE_MAX // 2]),
        ("zeros", ".preview", "This file's format has no preview."),
        ("huge.gif", ".preview", "An image above 32.0 MiB has no preview; download it"),
    ):
        page.press(name)
        page.shows(selector, text)
        assert page.texts(selector) == [text]
        assert ("First 256.0 KiB of 512.0 KiB" in page.texts("dialog")[0]) == (name == "long")
        page.press("Close")
    page.press("koi")
    page.shows("dialog [role=status]", "UTF-8")
    page.choose("Text encoding", "KOI8-R")
    page.shows("pre", "привет")
    page.press("Download")
    assert page.downloaded("koi") == files["koi"]


@pytest.mark.guarantee("The dashboard grants no extra access")
def test_previewed_files_never_run(client, home, page):
    store(client, home, {"a.html": SCRIPT.encode(), "html.png": SCRIPT.encode(), "a.svg": SVG.encode()})
    store(client, home, {"gif.html": GIF + SCRIPT.encode()})
    page.open(f"files?path={home}")
    for name in ("a.html", "html.png"):
        page.press(name)
        page.shows("pre", SCRIPT)
        page.press("Close")
        assert error_of(page, "get", "media", path=f"{home}/{name}") == "not_media"
    for name, width in (("gif.html", 1), ("a.svg", 7)):
        page.press(name)
        image = page.find(".preview img")
        wait_until(lambda: image.get_property("naturalWidth") == width, WAIT_S, "the image is shown")  # noqa: B023
        source = image.get_property("src")
        page.press("Close")
    page.browser.get(source)  # as with "Open image in new tab"
    assert page.downloaded("a.svg") == SVG.encode()
    assert page.browser.execute_script("return localStorage.getItem('ran')") is None


def test_operator_restores_from_a_snapshot_and_keeps_the_current_state(client, home, page):
    old = {"docs/a": b"old", "docs/gone": b"gone", "other": b"old"}
    client.snapshots.create(home, "empty")
    store(client, home, old)
    client.snapshots.create(home, MARKUP)
    client.delete(f"{home}/docs/gone")
    for name in ("docs/a", "docs/added", "other"):
        client.put(b"new", f"{home}/{name}", overwrite=True)
    page.open(f"files?path={home}/docs")
    page.press("Snapshots of this path")
    lists(page, [MARKUP, "empty"], "versions")
    page.shows("#versions tr:last-child", "Absent")
    page.press(MARKUP)
    lists(page, ["a", "gone"])
    assert not {"Upload", "New directory"} & set(page.texts("button"))
    page.act("gone", "Restore…")
    page.submit("Restore")
    page.shows(".notice.good", f"Restored {home}/docs/gone")
    current = {"docs/a": b"new", "docs/added": b"new", "docs/gone": b"gone", "other": b"new"}
    assert contents(client, home) == current

    page.press("Restore…")  # the directory that is shown
    page.shows("dialog", "added since then are removed")
    page.press("Restore")
    page.shows(".notice.good", f"Restored {home}/docs.")
    assert contents(client, home) == old | {"other": b"new"}
    safety = page.texts(".notice.good a")[1]
    assert contents(client, client.snapshots.path(home, safety)) == current
    page.press(safety)
    page.shows(".banner", safety)


def test_operator_pages_through_snapshots_and_restores_a_copy(client, home, page):
    store(client, home, {"a": b"old"})
    names = [f"{number:03}" for number in range(PAGE_SIZE + 1)]
    for name in names:
        client.snapshots.create(home, name)
    client.delete(f"{home}/a")
    page.open(f"files?path={home}/a/.snapshot")
    lists(page, names[:0:-1], "versions")
    page.shows("#trash", f"{home}/a")
    page.press("Next")
    page.lacks("#trash")
    page.act("000", "Restore a copy…")
    page.submit("Restore a copy")
    page.shows(".notice.good", f"Restored a copy as {home}/a.")
    assert contents(client, home) == {"a": b"old"}
    for name in names:  # they would fill the first page of the operator's list of snapshots
        client.snapshots.remove(home, name)


def test_key_finds_a_file_in_a_deleted_directory_and_in_a_snapshot(client, home, page_with_key):
    store(client, home, {"docs/a": b"old"})
    client.snapshots.create(home, "monday")
    client.put(b"new", f"{home}/docs/a", overwrite=True)
    client.delete(f"{home}/docs", recursive=True)
    page = page_with_key("read,list,write")
    page.open(f"files?path={home}/docs/a/.snapshot")
    lists(page, ["monday"], "versions")
    page.press(f"Restore {home}/docs")
    page.lacks("#trash")
    assert contents(client, home) == {"docs/a": b"new"}


def test_error_is_shown_even_if_its_dialog_was_closed(client, home, page):
    store(client, home, {"a": b"a", "b": b"b"})
    page.open(f"files?path={home}")
    page.act("a", "Rename…")
    page.fill("New name", "b")
    page.browser.execute_script(
        "arguments[0].requestSubmit(); arguments[0].parentNode.close()", page.find("dialog form")
    )
    page.shows("dialog[open] .notice", "was not replaced")


def test_key_restores_only_a_copy(client, home, page_with_key):
    store(client, home, {"a.txt": b"old", "deep/er/b": b"b"})
    client.snapshots.create(home, "monday")
    client.put(b"new", f"{home}/a.txt", overwrite=True)
    client.delete(f"{home}/deep", recursive=True)
    page = page_with_key("read,list,write")
    page.act("a.txt", "Versions in snapshots")
    page.press("monday")
    page.shows("pre", "old")
    page.press("Close")
    assert refusals(page, "monday") == {"Restore…": "Only the operator can restore in place"}
    assert error_of(page, "post", "versions/restore", path=f"{home}/.snapshot/monday/a.txt") == "access_denied"
    page.act("monday", "Restore a copy…")
    page.submit("Restore a copy")
    page.shows(".notice.good", "a (monday).txt")
    page.act("monday", "Restore a copy…")
    page.submit("Restore a copy", New_path=f"{home}/a.txt")
    page.shows("dialog .notice", "was not replaced")
    page.open(f"files?path={home}/.snapshot/monday/deep")
    page.act("er", "Restore a copy…")
    page.submit("Restore a copy")
    page.shows(".notice.good", "deep/er")
    assert contents(client, home) == {"a.txt": b"new", "a (monday).txt": b"old", "deep/er/b": b"b"}
    assert [snapshot.name for snapshot in client.snapshots.list(home)] == ["monday"]
    page = page_with_key("read,append")
    assert error_of(page, "post", "versions/copy", path=f"{home}/.snapshot/monday/a.txt", target=f"{home}/c") is None


@pytest.mark.guarantee("The dashboard grants no extra access")
def test_key_without_the_right_is_told_why_and_changes_nothing(client, home, page_with_key):
    store(client, home, files := {"a": GIF, "dir/b": b"b"})
    client.snapshots.create(home, "monday")
    path, saved = f"{home}/a", f"{home}/.snapshot/monday/a"
    page = page_with_key("list")
    reading = dict.fromkeys(("Preview", "Details", "Download", "Share…"), "Your key lacks the “read” right")
    assert refusals(page, "a") == reading | dict.fromkeys(
        ("Rename…", "Move…", "Delete…"), "Your key lacks the “write” right"
    )
    assert set(refusals(page, "dir")) >= set(refusals(page, "this directory")) == {"Download archive", "Share…"}
    assert not page.texts("#files input")
    page.open(f"files?path={home}/.snapshot/monday")
    page.shows(".banner")
    assert refusals(page, "a")["Restore a copy…"] == "Your key lacks the “read” right"
    assert {
        *(error_of(page, "get", name, path=path) for name in ("preview", "media", "file", "object")),
        error_of(page, "get", "archive", path=home),
        error_of(page, "post", "share", path=path, lifetime_s=60),
    } == {"access_denied"}

    page = page_with_key("read,list")
    assert {
        error_of(page, "post", "delete", path=path),
        error_of(page, "post", "rename", path=path, name="b"),
        error_of(page, "post", "move", path=path, directory="dir"),
        error_of(page, "post", "versions/copy", path=saved, target=f"{home}/new/copy"),
    } == {"access_denied"}

    page = page_with_key("read")
    for view in (f"{home}&sort=size", f"{home}/.snapshot"):
        page.open(f"files?path={view}")
        page.shows(".empty", "Your key may not list files")
    assert error_of(page, "get", "list", path=home, sort="size") == "access_denied"
    assert error_of(page, "get", "versions", path=home) == "access_denied"
    assert contents(client, home) == files
    assert not client.exists(f"{home}/new")


def test_bad_parameters_change_nothing(client, home, page):
    store(client, home, {"a": b"a"})
    client.snapshots.create(home, "s")
    path, saved = f"{home}/a", f"{home}/.snapshot/s/a"
    for method, name, query, code in (
        ("post", "delete", {"path": "/", "recursive": 1}, "invalid_argument"),
        ("post", "delete", {"path": saved}, "read_only"),
        ("get", "delete", {"path": path}, "no_such_page"),
        ("post", "rename", {"path": path}, "invalid_name"),
        ("post", "move", {"path": path}, "invalid_name"),
        ("post", "move", {"path": path, "directory": "/\x001"}, "invalid_argument"),
        ("post", "versions/restore", {"path": path}, "invalid_argument"),
        ("post", "versions/restore", {"path": f"{saved}x"}, "not_found"),
        ("post", "versions/copy", {"path": saved, "target": "b"}, "invalid_argument"),
        ("post", "versions/copy", {"path": f"{saved}x", "target": f"{home}/new/b"}, "not_found"),
        ("get", "preview", {"path": path, "encoding": "rot13"}, "invalid_argument"),
    ):
        assert error_of(page, method, name, **query) == code, (name, query)
    assert [found for found, _ in client.walk(home)] == [path]
    assert len([*client.snapshots.list(home)]) == 1


@pytest.mark.guarantee("The dashboard grants no extra access")
def test_changes_need_the_origin_and_the_token_of_the_page(client, dashboard, home):
    store(client, home, {"a": b"a"})
    visitor = Visitor(dashboard.url)
    visitor.log_in(key_file=client.keys.key_file(client.keys.create("origins", home, "write")).to_text())
    for name in ("delete", "rename", "move", "versions/restore", "versions/copy"):
        for headers, code in (({"Origin": "null"}, "foreign_origin"), ({"X-Dfs-Token": None}, "login_required")):
            assert visitor.send("POST", f"/api/{name}", None, headers, path=f"{home}/a").json["code"] == code
    assert visitor.send("POST", "/api/delete", path=f"{home}/a").json["trash_id"]
