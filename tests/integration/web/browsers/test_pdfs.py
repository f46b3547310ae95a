"""PDFs are shown in the browser's own viewer, from which they reach neither the session nor the API."""

import shutil
import subprocess

import pytest
from selenium.common import NoAlertPresentException
from selenium.webdriver import ActionChains

from dfs.testing.cluster import WAIT_S, wait_until
from dfs.web.previews import PDF_SIZE_MAX
from tests.support.frontends.previewed_files import BLUE, pdf, pdf_string, shape, wait_for_area

pytestmark = pytest.mark.full
no_extra_access = pytest.mark.guarantee("The dashboard grants no extra access")

MARKUP = "<script>localStorage.setItem('ran', 1)</script>"
SVG = f'<svg xmlns="http://www.w3.org/2000/svg">{MARKUP}</svg>'
# Looks for the token, sends requests with what it has found, and reports in an alert. ORIGIN is the dashboard's.
SCRIPT = """
    var doc = this, seen = [];
    function attempt(action) {
        try { seen.push(String(action())); } catch (error) {}
    }
    ["URL", "baseURL", "path", "documentFileName"].forEach(function (name) {
        attempt(function () { return doc[name]; });
    });
    ["", "parent.", "top."].forEach(function (owner) {
        attempt(function () { return eval(owner + "localStorage.getItem('token')"); });
        attempt(function () { return eval(owner + "localStorage.setItem('ran', 1)"); });
        attempt(function () { return eval(owner + "document.cookie"); });
    });
    var token = /token=([\\w-]+)/.exec(seen.join(" "));
    var query = "?from=pdf&token=" + (token ? token[1] : "");
    var read = "ORIGIN/api/session" + query, change = "ORIGIN/api/logout" + query;
    attempt(function () { return fetch(change, {method: "POST"}); });
    attempt(function () { return doc.submitForm(change); });
    attempt(function () { return doc.getURL(read); });
    attempt(function () { return app.launchURL(read); });
    var hasReported; // Firefox runs the action of an opened document twice
    if (!hasReported) app.alert("seen: " + seen.join(" "));
    hasReported = true;
"""


def preview(client, home, page, content):
    client.put(content, f"{home}/report.pdf")
    page.browser.refresh()
    page.press("report.pdf")


def stored(page, name):
    return page.browser.execute_script("return localStorage.getItem(arguments[0])", name)


def accept_alert(page):
    """Wait for an alert, close it, and return its text."""

    def is_open():
        try:
            return page.browser.switch_to.alert
        except NoAlertPresentException:
            return None

    wait_until(is_open, WAIT_S, "the script shows an alert")
    alert = page.browser.switch_to.alert
    text = alert.text
    alert.accept()
    return text


def click_document(page):
    wait_for_area(page.browser, BLUE)
    ActionChains(page.browser).move_to_element(page.find("iframe")).click().perform()


def requests_of_pdfs(proxy):
    return [request for request in proxy.requests() if "from=pdf" in request.target]


def check_session_is_untouched(page, proxy):
    page.browser.get(page.url)
    page.shows("#files", "report.pdf")
    assert stored(page, "ran") is None
    assert {request.status for request in requests_of_pdfs(proxy)} <= {401, 403}


def test_japanese_text_is_shown_without_an_embedded_font(client, home, page):
    """The characters are one, two and three horizontal strokes, so a missing glyph or a placeholder box differs."""
    if not (shutil.which("fc-list") and subprocess.check_output(["fc-list", ":lang=ja"])):
        pytest.skip("needs a Japanese font; on Debian: apt install fonts-ipafont-gothic")

    def stroke_counts():
        if (text := shape(page.browser, BLUE)) is None:
            return []
        columns = [text.width * sixth // 6 for sixth in (1, 3, 5)]
        pixels = ["".join("#" if text.getpixel((x, y)) else " " for y in range(text.height)) for x in columns]
        return [len(column.split()) for column in pixels]

    characters = "一二三".encode("utf-16-be").hex()
    preview(client, home, page, pdf(f"0 0 1 rg BT /Japanese 150 Tf 50 220 Td <{characters}> Tj ET"))
    wait_until(lambda: stroke_counts() == [1, 2, 3], WAIT_S, "the characters are drawn")


@no_extra_access
@pytest.mark.parametrize("event", ["on_open", "button"])
def test_script_runs_but_reaches_neither_the_session_nor_the_api(client, event, home, page, proxy):
    token = stored(page, "token")
    action = f"<</S/JavaScript /JS {pdf_string(SCRIPT.replace('ORIGIN', page.url))}>>"
    preview(client, home, page, pdf(**{event: action}))
    if event == "button":  # viewers allow more after an action of the user
        click_document(page)
    seen = accept_alert(page)
    assert seen.startswith("seen: ")
    assert token not in seen
    assert "dfs_session" not in seen
    check_session_is_untouched(page, proxy)


@no_extra_access
@pytest.mark.parametrize(
    ("event", "action"),
    [
        ("button", "/S/SubmitForm /Flags 4 /F <</FS/URL /F (ORIGIN/api/logout?from=pdf)>>"),
        ("link", "/S/URI /URI (javascript:localStorage.setItem('ran', 1))"),
    ],
    ids=["form", "script-url"],
)
def test_click_on_an_action_does_not_act_in_the_session(action, client, event, home, page, proxy):
    preview(client, home, page, pdf(**{event: f"<<{action.replace('ORIGIN', page.url)}>>"}))
    click_document(page)
    check_session_is_untouched(page, proxy)


@no_extra_access
def test_link_to_the_api_is_refused(client, home, page, proxy):
    target = f"/api/session?from=pdf&link={home}"
    preview(client, home, page, pdf(link=f"<</S/URI /URI {pdf_string(page.url + target)}>>"))
    click_document(page)
    wait_until(lambda: target in [request.target for request in proxy.requests()], WAIT_S, "the link is followed")
    check_session_is_untouched(page, proxy)


@no_extra_access
def test_markup_that_poses_as_pdf_or_media_never_runs(client, home, page):
    named = {f"{kind}.{suffix}": text for kind, text in (("html", MARKUP), ("svg", SVG)) for suffix in ("pdf", "mp4")}
    signed = {"signed.mp3": f"ID3\3\0{MARKUP}", "signed.mp4": f"\0\0\0\x08ftyp{MARKUP}"}
    contents = named | signed | {"signed.pdf": f"%PDF-1.4\n{MARKUP}"}
    client.put_many({f"{home}/{name}": text.encode() for name, text in contents.items()})
    page.browser.refresh()
    for name, text in named.items():
        page.press(name)
        page.shows("pre", text)
        page.press("Close")
    for name in signed:
        page.press(name)
        page.shows(".preview", "cannot play the file")
        page.press("Close")
    page.press("signed.pdf")
    frame = page.find("iframe")
    is_replaced = "return arguments[0].contentDocument?.contentType !== 'text/html'"  # the type of an empty frame
    wait_until(lambda: page.browser.execute_script(is_replaced, frame), WAIT_S, "the viewer has the document")
    page.press("Close")
    for route, name in (("media", "signed.mp3"), ("media", "signed.mp4"), ("file", "signed.pdf")):
        page.browser.get(page.url)  # Chromium allows a page only one download without a click
        url = f"/api/{route}?path={home}/{name}&token={stored(page, 'token')}"
        page.browser.execute_script("location = arguments[0]", url)
        assert page.downloaded(name) == contents[name].encode()
    assert stored(page, "ran") is None


def test_pdf_above_the_size_limit_is_not_loaded(client, home, page):
    client.put(pdf(), path := f"{home}/large.pdf")
    client.truncate(path, PDF_SIZE_MAX + 1)
    page.browser.refresh()
    page.press("large.pdf")
    page.shows(".preview", "A PDF above 256.0 MiB has no preview; download it")


def test_browser_without_a_viewer_gives_a_message(client, home, page):
    client.put(pdf(), f"{home}/report.pdf")
    page.browser.refresh()
    page.browser.execute_script("Object.defineProperty(navigator, 'pdfViewerEnabled', {value: false})")
    page.press("report.pdf")
    page.shows(".preview", "This browser has no PDF viewer")
