"""Conflicts, selections, the filter and previews in Chromium. SCREENSHOTS=DIRECTORY saves the views."""

import io
import os
import wave
import zipfile

import pytest
from selenium.webdriver import Keys

from dfs.client import VersioningState
from dfs.testing.cluster import WAIT_S, wait_until
from dfs.web.archives import SELECTION_MAX
from dfs.web.files import PAGE_SIZE
from dfs.web.filtering import FILTERED_ENTRIES_MAX

pytestmark = pytest.mark.full


def store(client, home, files):
    client.put_many({f"{home}/{name}": data for name, data in files.items()}, parents=True)


def exactly(page, selector, texts):
    wait_until(lambda: page.texts(selector) == texts, WAIT_S, f"{selector} shows {texts[:3]}")


def type_keys(page, *keys):
    page.browser.switch_to.active_element.send_keys(*keys)


def fits_a_phone(page, name):
    """Check that nothing is wider than 390 pixels, and save screenshots."""

    def screenshot(suffix):
        if directory := os.environ.get("SCREENSHOTS"):
            assert page.browser.save_screenshot(f"{directory}/{name}-{suffix}.png")

    screenshot("desktop")
    metrics = {"width": 390, "height": 800, "deviceScaleFactor": 1, "mobile": False}
    page.browser.execute_cdp_cmd("Emulation.setDeviceMetricsOverride", metrics)
    try:
        screenshot("390")
        script = """return [...document.querySelectorAll("html, dialog, .content")]
            .some((element) => element.scrollWidth > element.clientWidth)"""
        assert not page.browser.execute_script(script)
    finally:
        page.browser.execute_cdp_cmd("Emulation.clearDeviceMetricsOverride", {})


def upload(page, directory, names):
    for name in names:
        (directory / name).write_bytes(b"new")
    page.find("#chooser").send_keys("\n".join(str(directory / name) for name in names))


def saved_files(page, home):
    with zipfile.ZipFile(io.BytesIO(page.downloaded(f"{home.rpartition('/')[2]}-selection.zip"))) as opened:
        return {name.partition("/")[2]: opened.read(name) for name in opened.namelist() if not name.endswith("/")}


# --- conflicts


def test_all_conflicts_are_skipped_or_replaced_at_once(client, home, page_with_key, tmp_path):
    names = [f"IMG_{number:02}.jpg" for number in range(25)]  # more than the page has rows for
    store(client, home, dict.fromkeys(names, b"old"))
    page = page_with_key("list,write")
    upload(page, tmp_path, [*names, "other"])
    page.shows("#conflicts", "25 files already exist. The old content goes to the trash")
    page.shows("h2", "1 of 26")
    fits_a_phone(page, "conflicts")
    page.press("Skip all")
    page.shows("h2", "1 of 1 file uploaded")
    assert {client.read_file(f"{home}/{name}")[1] for name in names} == {b"old"}

    upload(page, tmp_path, names)
    page.shows("#conflicts", "25 files")
    client.put(b"changed meanwhile", f"{home}/{names[0]}", overwrite=True)
    page.press("Replace all")
    page.shows("h2", "25 of 26")
    page.shows("#uploads .exists", names[0])
    assert [client.read_file(f"{home}/{name}")[1] for name in names] == [b"changed meanwhile", *[b"new"] * 24]


def test_key_without_write_can_only_skip_all(client, home, page_with_key, tmp_path):
    store(client, home, {"a": b"old", "b": b"old"})
    upload(page := page_with_key("list,append"), tmp_path, "ab")
    exactly(page, "#conflicts button", ["Skip all"])


@pytest.mark.parametrize(
    ("state", "replacing", "deleting", "kept"),
    [
        ("enabled", "old content is kept as a version", "keeps deleted files as versions", ["early", "late"]),
        ("suspended", "old content goes to the trash", "Versioning is suspended", ["early"]),
    ],
)
def test_dialogs_say_what_versioning_keeps(client, home, page_with_key, tmp_path, state, replacing, deleting, kept):
    client.versioning.set(home, VersioningState.ENABLED)
    store(client, inner := f"{home}/inherits", {"early": b"old"})
    client.versioning.set(home, VersioningState[state.upper()])
    store(client, inner, {"late": b"old"})
    page = page_with_key("read,list,write", root=inner)
    upload(page, tmp_path, ["early", "late"])
    page.shows("#conflicts", replacing)
    page.shows("#uploads", replacing)
    assert "undone" not in page.texts("main")[0]
    fits_a_phone(page, f"replace-{state}")
    page.press("Replace all")
    page.shows("h2", "2 of 2")
    assert [name for name in ("early", "late") if len([*client.versioning.history(f"{inner}/{name}")]) == 2] == kept
    page.act("late", "Delete…")
    page.shows("dialog", deleting)
    fits_a_phone(page, f"delete-{state}")


def test_conflicts_are_described_by_their_own_directory(client, home, page, tmp_path):
    store(client, home, {"a": b"old", "kept/b": b"old"})
    client.versioning.set(f"{home}/kept", VersioningState.ENABLED)
    (tmp_path / "kept").mkdir()
    for name in ("a", "kept/b"):
        (tmp_path / name).write_bytes(b"new")
    page.open(f"files?path={home}")
    page.shows("#files", "kept")
    page.drop(tmp_path / "a", tmp_path / "kept")
    page.shows("#conflicts", "For 1 file: The old content goes to the trash")
    page.shows("#conflicts", "For 1 file: The old content is kept")


# --- the filter and selections


def test_actions_under_a_filter_affect_only_the_matches(client, home, page_with_key):
    matches = {"IMG_3.jpg": b"3", "old img_30/inner": b"30"}
    store(client, home, matches | {"IMG_4.jpg": b"4", "Cafe\u0301 <b>": b""})
    page = page_with_key("read,list,write")
    page.toggle("Select IMG_4.jpg")
    page.fill("Filter by name", "CAF\xc9 <b\n")
    exactly(page, "#files .entry", ["Cafe\u0301 <b>"])
    page.fill("Filter by name", "img_3\n")
    exactly(page, "#files .entry", ["IMG_3.jpg", "old img_30"])
    page.press("Name")
    exactly(page, "#files .entry", ["old img_30", "IMG_3.jpg"])
    assert not page.texts("#files thead .more"), "this menu downloads and shares the whole directory"
    page.toggle("Select all on this page")
    page.shows(".selection", "2 selected")
    fits_a_phone(page, "filter")
    page.press("Download archive")
    assert saved_files(page, home) == matches
    page.press("Delete…")
    page.submit("Move to trash")
    page.shows(".empty", "No name matches")
    page.press("Show all")
    exactly(page, "#files .entry", ["IMG_4.jpg", "Cafe\u0301 <b>"])
    assert page.find("#filter input").get_property("value") == ""


def test_filter_and_selection_cover_a_large_directory(client, home, page_with_key):
    wanted = {f"z{number:04}.JPG": str(number).encode() for number in range(3000)}
    count = max(FILTERED_ENTRIES_MAX, SELECTION_MAX)  # so that the first response has no match
    store(client, home, wanted | {f"a{number:05}": b"" for number in range(count)})
    page = page_with_key("read,list")
    page.toggle("Select a00000")
    page.press("Select all pages")
    page.shows(".notice.bad", f"at most {SELECTION_MAX:,} entries")
    page.shows(".selection", "1 selected")
    page.fill("Filter by name", ".jpg\n")
    exactly(page, "#files .entry", [*wanted][:PAGE_SIZE])
    page.press("Next")
    exactly(page, "#files .entry", [*wanted][PAGE_SIZE : 2 * PAGE_SIZE])
    page.toggle("Select all on this page")
    page.press("Select all matches")
    page.shows(".selection", "3,000 selected")
    page.toggle("Select z0101.JPG")
    page.shows(".selection", "2,999 selected")
    fits_a_phone(page, "selection")
    page.press("Download archive")
    del wanted["z0101.JPG"]
    assert saved_files(page, home) == wanted


def test_move_of_all_matches_leaves_nothing_selected(client, home, page):
    names = [f"x{number:03}" for number in range(PAGE_SIZE + 1)]
    store(client, home, dict.fromkeys([*names, "other", "target/kept"], b""))
    page.open(f"files?path={home}&filter=x")
    page.toggle("Select x000")
    page.press("Select all matches")
    page.shows(".selection", "101 selected")
    page.press("Move…")
    page.submit("Move", Destination_directory="target")
    page.shows(".selection[hidden]")
    assert [entry.path for entry in client.list(home)] == ["other", "target"]


# --- previews


@pytest.mark.parametrize("query", ["sort=name&order=asc", "sort=size&order=desc"])
def test_preview_steps_across_pages_in_the_order_and_filter(client, home, page, query):
    names = [f"{number:03}.txt" for number in range(PAGE_SIZE + 1)]
    store(client, home, {name: name.encode().ljust(200 - number) for number, name in enumerate(names)})
    store(client, home, {"099.txt.d/inner": bytes(101), "099.log": bytes(101)})
    page.open(f"files?path={home}&filter=TXT&{query}")
    page.press("000.txt")
    exactly(page, ".step[aria-disabled=true]", ["Previous"])
    page.press("Next file")
    page.shows("pre", "001.txt")
    page.press("Close")
    page.press("098.txt")
    page.find("pre").send_keys(Keys.ARROW_RIGHT, Keys.ARROW_RIGHT)
    page.shows("pre", "100.txt")
    exactly(page, ".step[aria-disabled=true]", ["Next"])
    fits_a_phone(page, "stepping")
    page.press("Download")
    assert page.downloaded("100.txt").startswith(b"100.txt")
    page.press("Close")

    page.press("Next")
    page.act("100.txt", "Preview")
    page.shows("pre", "100.txt")
    type_keys(page, *[Keys.ARROW_LEFT] * 3)
    page.shows("pre", "097.txt")
    assert page.texts("dialog h2") == ["097.txt"]


def test_audio_seeks_by_ranges_and_stops_with_its_preview(client, home, page_with_key):
    with wave.open(header := io.BytesIO(), "wb") as writer:
        writer.setparams((1, 2, 48_000, 0, "NONE", ""))
        writer.writeframes(bytes(2 * 48_000 * 120))
    store(client, home, {"interview.wav": header.getvalue(), "notes": b"text"})
    page = page_with_key("read,list")
    page.press("interview.wav")
    audio = page.find("audio")
    wait_until(lambda: audio.get_property("duration") == 120, WAIT_S, "the duration is known")
    seek = "const [audio, done] = arguments; audio.onseeked = () => done(audio.currentTime); audio.currentTime = 100"
    assert page.browser.execute_async_script(f"window.played = arguments[0]; {seek}", audio) == 100
    audio.send_keys(Keys.ARROW_RIGHT)  # seeks, and does not step
    wait_until(lambda: audio.get_property("currentTime") > 100, WAIT_S, "the key seeks")
    fits_a_phone(page, "audio")
    page.press("Next file")
    page.shows("pre", "text")
    assert page.browser.execute_script("return played.networkState === played.NETWORK_EMPTY")
