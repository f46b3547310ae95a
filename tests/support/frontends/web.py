"""A `dfs web` process for tests, an HTTP client that behaves like its page, and headless Chromium."""

from __future__ import annotations

import http.client
import json
import os
import re
import shutil
import subprocess
import sys
from contextlib import closing, contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from urllib.parse import urlencode

import pytest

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

    def send(self, method, target, body=None, headers=None, **query):
        headers = {"Origin": self.url, **self.headers, **(headers or {})}
        with closing(http.client.HTTPConnection(self.url.partition("://")[2], timeout=60)) as connection:
            target += f"?{urlencode(query)}" if query else ""
            connection.request(method, target, body, {name: text for name, text in headers.items() if text is not None})
            response = connection.getresponse()
            return Reply(response.status, response.headers, response.read())

    def get(self, name, **query):
        return self.send("GET", f"/api/{name}", **query)

    def log_in(self, **credential):
        reply = self.send("POST", "/api/login", json.dumps(credential))
        if reply.status == 200:
            self.headers = {"Cookie": reply.headers["Set-Cookie"].split(";")[0], "X-Dfs-Token": reply.json["token"]}
        return reply


@dataclass
class Dashboard:
    url: str
    link: str
    log_path: Path

    @property
    def code(self):
        return self.link.partition("#login=")[2]


def new_code(cluster, listen="127.0.0.1:0"):
    return cluster.run_cli("web", "--link", "--listen", listen).stdout.decode().partition("#login=")[2].strip()


@contextmanager
def running_dashboard(cluster, *arguments):
    command = [sys.executable, "-P", "-m", "dfs", "--config", str(cluster.config_path), "web"]
    command += ["--listen", "127.0.0.1:0", *arguments]
    environ = {**os.environ, "DFS_KEY_FILE": "", "DFS_SETTINGS": str(cluster.folder / "metadata.json")}
    log_path = cluster.folder / "web.log"
    with (
        log_path.open("a") as log,
        subprocess.Popen(command, stdout=subprocess.PIPE, stderr=log, text=True, env=environ) as process,
    ):
        try:
            found = re.search(r"(http\S+)/#login=\w+", "".join(process.stdout.readline() for _ in range(3)))
            assert found, log_path.read_text()
            yield Dashboard(found[1], found[0], log_path)
        finally:
            process.terminate()


@contextmanager
def chromium(directory):
    """Yield a Selenium driver that saves downloads in `directory`/downloads. Nothing is ever downloaded to start it."""
    program, driver = shutil.which("chromium") or shutil.which("chromium-browser"), shutil.which("chromedriver")
    if not (program and driver):
        pytest.skip("needs chromium and chromedriver on PATH; on Debian: apt install chromium chromium-driver")
    from selenium import webdriver

    options = webdriver.ChromeOptions()
    options.binary_location = program
    only_loopback = "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1"
    for flag in (*CHROMIUM_FLAGS, only_loopback, f"--user-data-dir={directory / 'profile'}", "--window-size=1280,900"):
        options.add_argument(flag)
    if os.geteuid() == 0:
        options.add_argument("--no-sandbox")  # Chromium does not start as root without it
    options.add_experimental_option("prefs", {"download.default_directory": str(directory / "downloads")})
    options.set_capability("goog:loggingPrefs", {"browser": "ALL", "performance": "ALL"})
    environ = {**os.environ, "HOME": str(directory)}
    with pytest.MonkeyPatch.context() as patch:
        for name in [name for name in os.environ if name.lower().endswith("_proxy")]:
            patch.delenv(name)
        patch.setenv("SE_OFFLINE", "true")
        browser = webdriver.Chrome(options, webdriver.ChromeService(driver, env=environ))
    try:
        yield browser
    finally:
        browser.quit()
