"""A click in Chromium acts once, and on the control at which it was aimed."""

import pytest

from dfs.client import VersioningState
from dfs.testing.cluster import WAIT_S, wait_until

pytestmark = pytest.mark.full

_RECORD_REQUESTS = """
    const send = fetch;
    window.requests = [];
    window.fetch = async (url, options) => {
        const request = { name: url.split("?")[0].replace("/api/", ""), method: options.method, isAnswered: false };
        requests.push(request);
        const response = await send(url, options);
        await response.clone().text();
        request.isAnswered = true;
        return response;
    };
"""


def open_view(page, view):
    page.open(view)
    page.browser.execute_script(_RECORD_REQUESTS)


def requests(page):
    """Return the page's requests, after it has handled and rendered what has happened so far."""
    return page.browser.execute_async_script("setTimeout(() => arguments[0](requests), 50)")


def changes(page):
    return [request["name"] for request in requests(page) if request["method"] == "POST"]


def label_at(page, position):
    script = """
        const control = document.elementFromPoint(arguments[0].x, arguments[0].y).closest("a, button");
        return control && (control.ariaLabel ?? control.textContent);
    """
    return page.browser.execute_script(script, position)


def wait_for_label(page, position, label):
    wait_until(lambda: label_at(page, position) == label, WAIT_S, f"{label!r} is under the pointer")


def delete_files(client, home, names):
    for name in names:
        client.put(b"content", f"{home}/{name}")
        client.delete(f"{home}/{name}")


def test_double_click_restores_one_trash_entry(client, home, page):
    delete_files(client, home, "abc")
    open_view(page, f"trash?search={home}/")
    position = page.point_at(f"Restore {home}/c")
    page.double_click(f"Restore {home}/c", lambda: wait_for_label(page, position, f"Restore {home}/b"))
    assert changes(page) == ["restore"]
    assert [entry.path for entry in client.list(home)] == ["c"]
    page.click_at(position)  # a separate click counts
    page.shows(".notice.good", f"Restored {home}/b")


def test_double_click_sends_a_slow_request_once(client, home, page):
    delete_files(client, home, "a")
    open_view(page, f"trash?search={home}/")
    page.shows("#trash")
    page.browser.execute_script(
        "window.fetch = (url, { method }) => new Promise(() => requests.push({ method, name: url }))"
    )
    page.double_click(f"Restore {home}/a")
    assert len(changes(page)) == 1


def test_double_click_restores_one_deleted_file(client, home, page):
    client.versioning.set(home, VersioningState.ENABLED)
    delete_files(client, home, "abc")
    open_view(page, f"files?path={home}/.snapshot")
    position = page.point_at("Restore a")
    page.double_click("Restore a", lambda: wait_for_label(page, position, "Restore b"))
    assert changes(page) == ["versions/history/restore"]
    assert [entry.path for entry in client.list(home)] == ["a"]


def test_double_click_opens_one_directory(client, home, page):
    client.make_directory(f"{home}/outer/inner", parents=True)
    open_view(page, f"files?path={home}")
    position = page.point_at("outer")
    page.double_click("outer", lambda: wait_for_label(page, position, "inner"))
    requests(page)
    assert page.browser.current_url.endswith("outer")


def test_second_click_on_a_confirmation_does_not_reach_the_page(client, home, page):
    client.put_many({f"{home}/{name}": b"" for name in "ab"})
    open_view(page, f"files?path={home}")
    page.act("a", "Delete…")
    position = page.point_at("Move to trash")
    stretch_links_beneath_the_dialog = """
        const sheet = new CSSStyleSheet();
        sheet.replaceSync('.entry::after { content: ""; position: fixed; inset: 0; }');
        document.adoptedStyleSheets = [sheet];
    """
    page.browser.execute_script(stretch_links_beneath_the_dialog)

    def wait_for_the_new_list():
        wait_until(lambda: page.texts(".entry") == ["b"], WAIT_S, "the list is loaded again")
        wait_for_label(page, position, "b")

    page.double_click("Move to trash", wait_for_the_new_list)
    assert changes(page) == ["delete"]
    assert not page.texts("dialog")


def test_double_click_opens_a_menu_and_activates_its_item_once(client, home, page):
    client.put_many({f"{home}/{name}.txt": b"" for name in "abcdefghij"})
    open_view(page, f"files?path={home}")
    page.double_click("Actions for a.txt")
    page.double_click("Rename…", lambda: page.shows("dialog"))
    assert page.texts("dialog h2") == ["Rename “a.txt”"]
    page.browser.switch_to.active_element.send_keys("new\n")  # the field has kept the focus and its selection
    page.shows(".notice.good", "to “new.txt”")


def test_double_click_on_revoke_asks_once(client, home, page):
    name = f"pointer{home.rpartition('/')[2]}"
    client.keys.create(name, home, "read")
    open_view(page, f"keys?search={name}")
    page.shows("#keys", name)
    hold_requests = """
        const send = fetch;
        const released = new Promise((resolve) => (window.release = resolve));
        window.fetch = (...parameters) => released.then(() => send(...parameters));
    """
    page.browser.execute_script(hold_requests)  # the dialog opens only after a request
    page.double_click(f"Revoke {name}")
    page.browser.execute_script("release()")
    page.shows("dialog")
    assert [request["name"] for request in requests(page)].count("keys/settings") == 1
    page.double_click("Revoke", lambda: page.lacks("dialog"))
    assert changes(page) == ["keys/revoke"]


def test_each_click_on_a_step_button_or_a_checkbox_counts(client, home, page):
    client.put_many({f"{home}/{name}": f"text {name}".encode() for name in "abc"})
    open_view(page, f"files?path={home}")
    page.double_click("Select a", lambda: page.shows(".selection", "1 selected"))
    page.shows(".selection[hidden]")
    page.press("a")
    page.double_click("Next file")
    page.shows("pre", "text c")


def test_notice_moves_no_control(client, home, page):
    client.put(b"", f"{home}/a")
    open_view(page, f"files?path={home}")
    page.toggle("Select a")
    labels = "Upload", "Actions for a", "Delete…"
    positions = [page.point_at(label) for label in labels]
    page.browser.execute_script("window.fetch = () => Promise.reject(new TypeError('offline'))")
    page.press("Download archive")
    page.shows(".outcome .notice.bad", "does not answer")
    page.shows(".notices > .notice.bad", "does not answer")
    assert [page.point_at(label) for label in labels] == positions


def test_poll_does_not_reorder_the_rows_under_the_pointer(client, home, page):
    client.snapshots.create(home, "first")
    open_view(page, f"snapshots?path={home}")
    position = page.point_at(f"Delete first of {home}")
    client.snapshots.create(home, "second")
    client.snapshots.remove(home, "first")
    page.browser.execute_script("requests.length = 0")

    def has_polled():
        answered = {request["name"] for request in requests(page) if request["isAnswered"]}
        return answered >= {"snapshots", "schedules"}

    wait_until(has_polled, WAIT_S, "the page has polled")
    requests(page)
    assert label_at(page, position) == f"Delete first of {home}"
    page.browser.execute_script("document.querySelector('#snapshots button').focus()")
    page.move_to({"x": 5, "y": 5})
    wait_for_label(page, position, f"Delete second of {home}")
    assert page.browser.switch_to.active_element.tag_name == "body", "the focus is on the button of another snapshot"
