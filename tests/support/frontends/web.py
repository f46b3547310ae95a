"""A `dfs web` process for tests, an HTTP client that behaves like its page, and the page in headless Chromium."""

import http.client
import json
import os
import re
import shutil
import subprocess
import sys
import time
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from urllib.parse import urlencode

import pytest

from dfs.testing.cluster import WAIT_S, wait_until
from tests.support.frontends.netlink import without_netlink

LISTEN = "127.0.0.1:0"
PUBLIC_HOST = "dfs.test"  # the browsers resolve this name to 127.0.0.1
DOUBLE_CLICK_GAP_S = 0.25  # as a person clicks
PARTIAL_SUFFIXES = (".crdownload", ".part")  # of unfinished downloads in Chromium and Firefox
CHROMIUM_FLAGS = (
    *("--headless", "--disable-gpu", "--disable-dev-shm-usage", "--no-first-run", "--no-proxy-server"),
    *("--disable-quic", "--disable-background-networking", "--disable-component-update", "--disable-sync"),
)


@dataclass
class Reply:
    status: int
    headers: http.client.HTTPMessage
    body: bytes

    @property
    def json(self):
        return json.loads(self.body)


@dataclass
class Visitor:
    """Sends the headers that a browser on the dashboard's page would. A header set to None is left out."""

    url: str
    headers: dict = field(default_factory=dict)

    def send(self, method, target, /, body=None, headers=None, **query):
        headers = {"Origin": self.url, **self.headers, **(headers or {})}
        with closing(http.client.HTTPConnection(self.url.partition("://")[2], timeout=60)) as connection:
            target += f"?{urlencode(query)}" if query else ""
            connection.request(method, target, body, {name: text for name, text in headers.items() if text is not None})
            response = connection.getresponse()
            return Reply(response.status, response.headers, response.read())

    def get(self, name, **query):
        return self.send("GET", f"/api/{name}", **query)

    def log_in(self, **credential: str):
        reply = self.send("POST", "/api/login", json.dumps(credential))
        if reply.status == 200:
            self.headers = {"Cookie": reply.headers["Set-Cookie"].split(";")[0], "X-Dfs-Token": reply.json["token"]}
        return reply


@dataclass
class Dashboard:
    url: str
    link: str
    log_path: Path
    process: subprocess.Popen | None = None

    @property
    def code(self):
        return self.link.partition("#login=")[2]


def new_code(cluster, listen=LISTEN):
    return cluster.run_cli("web", "--link", "--listen", listen).stdout.decode().partition("#login=")[2].strip()


@contextmanager
def running_dashboard(cluster, *arguments):
    command = [sys.executable, "-P", "-m", "dfs", "--config", str(cluster.config_path), "web"]
    command += ["--listen", LISTEN, *arguments]
    environ = {**os.environ, "DFS_KEY_FILE": "", "DFS_SETTINGS": str(cluster.folder / "metadata.json")}
    log_path = cluster.folder / "web.log"
    with (
        log_path.open("a") as log,
        subprocess.Popen(command, stdout=subprocess.PIPE, stderr=log, text=True, env=environ) as process,
    ):
        try:
            found = re.search(r"(http\S+)/#login=\w+", "".join(process.stdout.readline() for _ in range(3)))
            assert found, log_path.read_text()
            yield Dashboard(found[1], found[0], log_path, process)
        finally:
            process.terminate()


@contextmanager
def local_selenium():
    """Keep Selenium from using a proxy or downloading anything while it starts a browser."""
    with pytest.MonkeyPatch.context() as patch:
        for name in [name for name in os.environ if name.lower().endswith("_proxy")]:
            patch.delenv(name)
        patch.setenv("SE_OFFLINE", "true")
        yield


@contextmanager
def chromium(directory):
    """Yield a Selenium driver that saves downloads in `directory`/downloads. Nothing is ever downloaded to start it."""
    program, driver = shutil.which("chromium") or shutil.which("chromium-browser"), shutil.which("chromedriver")
    if not (program and driver):
        pytest.skip("needs chromium and chromedriver on PATH; on Debian: apt install chromium chromium-driver")
    from selenium import webdriver

    options = webdriver.ChromeOptions()
    options.binary_location = program
    only_loopback = f"--host-resolver-rules=MAP {PUBLIC_HOST} 127.0.0.1, MAP * ~NOTFOUND, EXCLUDE 127.0.0.1"
    for flag in (*CHROMIUM_FLAGS, only_loopback, f"--user-data-dir={directory / 'profile'}", "--window-size=1280,900"):
        options.add_argument(flag)
    options.accept_insecure_certs = True  # the tests create their own certificates
    if os.geteuid() == 0:
        options.add_argument("--no-sandbox")  # Chromium does not start as root without it
    options.add_experimental_option("prefs", {"download.default_directory": str(directory / "downloads")})
    options.set_capability("goog:loggingPrefs", {"browser": "ALL", "performance": "ALL"})
    environ = {**os.environ, "HOME": str(directory)}
    with local_selenium():
        browser = without_netlink(lambda: webdriver.Chrome(options, webdriver.ChromeService(driver, env=environ)))
    try:
        yield browser
    finally:
        browser.quit()


class Page:
    """The dashboard in the browser. The methods that take a label look only in an open dialog or menu, if any."""

    _LABELLED = """
        const [selector, label] = arguments;
        const scope = [...document.querySelectorAll("dialog[open], :popover-open")].at(-1) ?? document;
        const caption = (one) => [...(one.labels?.[0]?.childNodes ?? [])].filter((node) => node !== one);
        const names = (one) => [one.textContent, one.ariaLabel, caption(one).map((node) => node.textContent).join("")];
        return [...scope.querySelectorAll(selector)].find((one) => one.checkVisibility() && names(one).includes(label));
    """

    def __init__(self, browser, dashboard, downloads):
        self.browser, self.url, self.downloads = browser, dashboard.url, downloads
        self._messages = []

    def console(self):
        """Return the messages of the browser's console since this object was created."""
        self._messages += self.browser.get_log("browser")
        return self._messages

    def log_in(self, **credential):
        """Replace the browser's session without the login form, and load the page again."""
        self.browser.get(f"{self.url}/static/api.js")  # shown as text: the same origin, without the application
        script = "return import('/static/api.js').then((api) => api.logIn(arguments[0]))"
        self.browser.execute_script(script, credential)
        self.browser.get(self.url)
        self.shows(".top")

    def open(self, view):
        self.browser.get(f"{self.url}/#/{view}")

    def texts(self, selector):
        script = "return [...document.querySelectorAll(arguments[0])].map((element) => element.textContent)"
        return self.browser.execute_script(script, selector)

    def shows(self, selector, text=""):
        wait_until(lambda: any(text in found for found in self.texts(selector)), WAIT_S, f"{selector} shows {text!r}")

    def lacks(self, selector):
        wait_until(lambda: not self.texts(selector), WAIT_S, f"{selector} is gone")

    def find(self, selector):
        self.shows(selector)
        return self.browser.find_element("css selector", selector)

    def _type(self, selector, label, *keys):
        from selenium.common import ElementNotInteractableException, StaleElementReferenceException

        def is_typed():
            # After the search, the page can render or a dialog can cover the element. No key has been sent then.
            with suppress(StaleElementReferenceException, ElementNotInteractableException):
                if element := self.browser.execute_script(self._LABELLED, selector, label):
                    element.send_keys(*keys)
                    return True
            return False

        wait_until(is_typed, WAIT_S, f"{label!r} is on the page")

    def press(self, label):
        """Activate a button or a link with the keyboard. `label` is its text or its aria-label."""
        from selenium.webdriver import Keys

        self._type("button, a[href]", label, Keys.ENTER)

    def point_at(self, label):
        """Move the pointer to the middle of a button, link or field, and return that position."""
        script = f"""
            const element = (function () {{ {self._LABELLED} }})(...arguments);
            element?.scrollIntoView({{ block: "nearest" }});
            const box = element?.getBoundingClientRect();
            return box && {{ x: box.x + box.width / 2, y: box.y + box.height / 2 }};
        """
        position = {}

        def is_found():
            position.update(self.browser.execute_script(script, "button, a[href], input", label) or {})
            return bool(position)

        wait_until(is_found, WAIT_S, f"{label!r} is on the page")
        self.move_to(position)
        return position

    def move_to(self, position):
        self.browser.execute_cdp_cmd("Input.dispatchMouseEvent", {"type": "mouseMoved", **position})

    def click_at(self, position, count=1):
        """Press and release the mouse button. `count` is 2 for the second click of a double click."""
        for kind in ("mousePressed", "mouseReleased"):
            event = {"type": kind, "button": "left", "clickCount": count, **position}
            self.browser.execute_cdp_cmd("Input.dispatchMouseEvent", event)

    def double_click(self, label, between=lambda: time.sleep(DOUBLE_CLICK_GAP_S)):
        """Click twice at one position, in Chromium. `between` can wait for the effect of the first click.

        The second click carries its count, so the browser sees a double click however slow the machine is.
        """
        position = self.point_at(label)
        self.click_at(position)
        between()
        self.click_at(position, count=2)

    def fill(self, label, text):
        """Replace the text of a field."""
        from selenium.webdriver import Keys

        self._type("input, textarea", label, Keys.CONTROL, "a")  # Firefox holds Control until the end of a call
        self._type("input, textarea", label, Keys.DELETE, text)

    def submit(self, button, **fields):
        """Fill in the form of a dialog or of the login. An underscore stands for a space in a label."""
        self.shows("dialog[open] form, #login")
        for label, text in fields.items():
            self.fill(label.replace("_", " "), text)
        self.press(button)

    def act(self, name, action):
        """Choose an action from the menu of a row."""
        self.press(f"Actions for {name}")
        self.press(action)

    def choose(self, label, option):
        """Select an option by typing its text."""
        self._type("select", label, option)

    def toggle(self, label):
        """Press the space bar on a checkbox or a radio button."""
        self._type("input", label, " ")

    def downloaded(self, name):
        """Wait for a download to finish, and return its content. The local file is removed."""
        saved = self.downloads / name

        def is_saved():
            return saved.exists() and not any(path.suffix in PARTIAL_SUFFIXES for path in self.downloads.iterdir())

        wait_until(is_saved, WAIT_S, f"{name} is saved")
        content = saved.read_bytes()
        saved.unlink()
        return content

    def drop(self, *files):
        """Drag local files or directories from outside the browser onto the page."""
        data = {"items": [], "files": [str(file) for file in files], "dragOperationsMask": 1}
        for kind in ("dragEnter", "dragOver", "drop"):
            self.browser.execute_cdp_cmd("Input.dispatchDragEvent", {"type": kind, "x": 300, "y": 300, "data": data})
