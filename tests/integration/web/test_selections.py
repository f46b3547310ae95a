"""Selections, refused downloads and restores from the trash, in Chromium."""

import io
import stat
import zipfile

import pytest

from dfs.client import VersioningState
from dfs.testing.cluster import WAIT_S, wait_until
from dfs.web.archives import CHECKED_NAMES_MAX
from dfs.web.files import PAGE_SIZE

pytestmark = pytest.mark.full

ACTIONS = ["Download archive", "Move…", "Delete…"]
_HOLD_LISTINGS = """
    const send = fetch;
    const released = new Promise((resolve) => (window.releaseListings = resolve));
    window.fetch = async (url, options) => {
        if (url.startsWith("/api/list?")) await released;
        return send(url, options);
    };
"""


def store(client, home, names):
    client.put_many({f"{home}/{name}": name.encode() for name in names}, parents=True)


def numbered(count):
    return [f"x{number:04}" for number in range(count)]


def hold_listings(page):
    """Delay the page's listings, including its polls, until `release_listings`."""
    page.browser.execute_script(_HOLD_LISTINGS)


def release_listings(page):
    page.browser.execute_script("releaseListings()")


def archived_names(page, home):
    content = page.downloaded(f"{home.rpartition('/')[2]}-selection.zip")
    with zipfile.ZipFile(io.BytesIO(content)) as archive:
        return [name.partition("/")[2] for name in archive.namelist() if not name.endswith("/")]


def wait_for_disabled_actions(page):
    wait_until(lambda: page.texts(".selection button:disabled") == ACTIONS, WAIT_S, "the actions are disabled")


# --- selections


@pytest.mark.parametrize(("query", "widen"), [("", "Select all pages"), ("&filter=x", "Select all matches")])
def test_actions_wait_until_all_pages_are_selected(client, home, page, query, widen):
    store(client, home, names := numbered(2 * PAGE_SIZE + 1))
    page.open(f"files?path={home}{query}")
    page.shows("#files", names[0])
    page.toggle("Select all on this page")
    page.shows(".selection", "100 selected")
    positions = [page.point_at(label) for label in ACTIONS]
    hold_listings(page)
    page.press(widen)
    for position in positions:
        page.click_at(position)
    wait_for_disabled_actions(page)
    assert not page.texts("#files input:enabled")
    release_listings(page)
    page.shows(".selection", "201 selected")
    assert not page.texts("dialog")
    assert [page.point_at(label) for label in ACTIONS] == positions
    page.browser.execute_script("dispatchEvent(new Event('dfs-reload'))")  # as at the end of an upload
    page.press("Download archive")
    assert archived_names(page, home) == names


def test_selection_is_kept_across_pages_and_orders(client, home, page):
    store(client, home, names := numbered(PAGE_SIZE + 2))
    page.open(f"files?path={home}")
    page.toggle("Select x0000")
    hold_listings(page)
    page.press("Next")
    wait_for_disabled_actions(page)
    release_listings(page)
    page.toggle("Select x0100")
    page.shows(".selection", "2 selected 1 not on this page")
    page.press("Name")
    page.shows("#files", "x0099")
    page.press("Delete…")
    assert page.find("dialog .summary").text.split()[::3] == ["x0000", "x0100"]
    page.submit("Move to trash")
    page.shows(".selection[hidden]")
    assert [entry.path for entry in client.list(home)] == [*names[1:100], names[101]]


def test_selection_ends_in_another_directory(client, home, page):
    store(client, home, ["a", *(f"inner/{name}" for name in numbered(PAGE_SIZE + 1))])
    page.open(f"files?path={home}")
    page.toggle("Select a")
    page.press("inner")
    page.shows("#files", "x0000")
    assert page.texts(".selection[hidden]")


def test_versioned_directory_is_not_offered_to_the_trash(client, home, page):
    store(client, home, ["kept/a", "outer/kept/a", "plain/a"])
    client.make_directory(f"{home}/empty")
    for name in ("kept", "outer/kept", "empty"):
        client.versioning.set(f"{home}/{name}", VersioningState.ENABLED)
    client.delete(f"{home}/outer/kept/a")  # only an old version is left
    page.open(f"files?path={home}")
    page.act("kept", "Delete…")
    page.shows("dialog", "“kept” cannot be deleted")
    assert page.texts("dialog button") == ["Close"]
    page.press("Close")
    page.toggle("Select all on this page")
    page.press("Delete…")
    page.shows("dialog", "“kept”, “outer” cannot be deleted")
    page.submit("Move to trash")
    page.shows(".notice.good", "Moved 2 items")
    assert not page.texts(".notice.bad")
    assert [entry.path for entry in client.list(home)] == ["kept", "outer"]


# --- downloads


def test_page_names_the_missing_entry_of_a_selection(client, home, page):
    store(client, home, "abc")
    client.symlink("nowhere", f"{home}/dangling")
    page.open(f"files?path={home}")
    page.shows("#files", "dangling")
    page.toggle("Select all on this page")
    hold_listings(page)
    client.delete(f"{home}/b")
    page.press("Download archive")
    page.shows(".notice.bad", "Nothing was downloaded: “b” no longer exists")
    page.shows(".selection", "3 selected")
    page.press("Download archive")
    assert archived_names(page, home) == ["a", "c", "dangling"]


def test_page_names_the_entry_at_which_an_archive_breaks_off(client, home, page):
    store(client, home, names := numbered(CHECKED_NAMES_MAX + 1))
    page.open(f"files?path={home}")
    page.toggle("Select x0000")
    page.press("Select all pages")
    page.shows(".selection", f"{len(names):,} selected")
    client.delete(f"{home}/{names[-1]}")
    page.press("Download archive")
    page.shows(".notice.bad", f"{home}/{names[-1]}")


@pytest.mark.parametrize(("name", "action"), [("file", "Download"), ("directory", "Download archive")])
def test_refused_download_says_why(client, home, page, name, action):
    client.touch(f"{home}/file")
    store(client, home, ["directory/a"])
    page.open(f"files?path={home}")
    page.act(name, action)
    assert page.downloaded("directory.zip") if name == "directory" else page.downloaded("file") == b""
    page.press(f"Actions for {name}")
    client.delete(f"{home}/{name}", recursive=True)
    page.press(action)
    page.shows(".notice.bad", "The download failed")
    page.shows(".notice.bad", f"{home}/{name}")


def test_refused_download_of_a_preview_says_why_above_it(client, home, page):
    store(client, home, ["notes"])
    page.open(f"files?path={home}")
    page.press("notes")
    page.shows("pre", "notes")
    client.delete(f"{home}/notes")
    page.press("Download")
    page.shows("dialog:last-of-type .notice.bad", f"{home}/notes")


# --- the trash


@pytest.mark.parametrize("siblings", [[], ["d/y.txt"]], ids=["alone", "with a sibling"])
@pytest.mark.parametrize("interface", ["operator", "key", "command", "library"])
def test_directory_is_restored_after_one_of_its_files(request, cluster, client, home, interface, siblings):
    store(client, home, names := ["d/x.txt", *siblings])
    client.chmod(f"{home}/d", 0o750)
    client.chown(f"{home}/d", 7, 8)
    deleted = f"{home}/d/x.txt", f"{home}/d"
    for path in deleted:
        client.delete(path, recursive=True)

    if interface in ("operator", "key"):
        get_fixture = request.getfixturevalue
        page = get_fixture("page") if interface == "operator" else get_fixture("page_with_key")("read,list,write")
        page.open(f"trash?search={home}/")
    for path in deleted:
        if interface == "command":
            assert cluster.run_cli("undelete", path).returncode == 0
        elif interface == "library":
            client.undelete(path)
        else:
            page.press(f"Restore {path}")
            wait_until(lambda path=path: page.texts(".notice.good") == [f"Restored {path}"], WAIT_S, "it is restored")

    assert [client.read_file(f"{home}/{name}")[1].decode() for name in names] == names
    directory = client.stat(f"{home}/d")
    assert (stat.S_IMODE(directory.mode), directory.uid, directory.gid) == (0o750, 7, 8)
    assert not [entry for entry in client.list_trash() if entry.path.startswith(f"{home}/")]
