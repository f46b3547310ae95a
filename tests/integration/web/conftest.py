"""One Chromium, cluster and dashboard for the browser tests. Each uses its own paths and leaves the cluster healthy."""

import itertools
import json
import random

import pytest

from dfs.testing.cluster import ClusterUnderTest
from dfs.web.links import LoginLinks
from tests.support.frontends.web import LISTEN, Page, Visitor, chromium, running_dashboard

SETTINGS = {"heartbeat_interval": "200 ms", "dead_after": "3 s", "repair_after": "1 h", "fsync": "no"}
_numbers = itertools.count()


@pytest.fixture(scope="package")
def folder(tmp_path_factory):
    return tmp_path_factory.mktemp("browser")


@pytest.fixture(scope="package")
def browser(folder):
    with chromium(folder) as made:
        made.get("about:blank")
        made.get_log("performance")  # discard the requests of the start page
        yield made


@pytest.fixture(scope="package")
def cluster(folder):
    with ClusterUnderTest(folder, masters=1, chunk_servers=3, settings=SETTINGS) as made:
        yield made


@pytest.fixture(scope="package")
def client(cluster):
    with cluster.client() as made:
        made.put(random.Random(0).randbytes(6 * 1024 * 1024), "/data/three", parents=True)
        yield made


@pytest.fixture(scope="package")
def dashboard(cluster, client):
    with running_dashboard(cluster) as made:
        yield made


@pytest.fixture
def home(client):
    """The path of a new, empty directory."""
    client.make_directory(path := f"/home/{next(_numbers)}", parents=True)
    return path


@pytest.fixture
def operator(cluster, dashboard):
    """An HTTP client, logged in as the operator."""
    visitor = Visitor(dashboard.url)
    assert visitor.log_in(code=LoginLinks(cluster.access, LISTEN).create()).status == 200
    return visitor


@pytest.fixture
def any_page(browser, cluster, dashboard, folder):
    """The page in whichever session it has. Afterwards, check for script errors and requests to other origins."""
    cluster.up()  # an earlier test may have failed while a node was down
    yield (made := Page(browser, dashboard, folder / "downloads"))
    messages, entries = made.console(), browser.get_log("performance")
    print(browser.current_url, made.texts("body"), *messages, sep="\n")  # noqa: T201 - shown if the test has failed
    browser.get("about:blank")  # an open page keeps polling
    assert not [entry["message"] for entry in messages if entry["source"] != "network"]
    events = [json.loads(entry["message"])["message"] for entry in entries]
    urls = [event["params"]["request"]["url"] for event in events if event["method"] == "Network.requestWillBeSent"]
    assert f"{dashboard.url}/static/app.js" in urls
    assert not [url for url in urls if not url.startswith(("data:", f"{dashboard.url}/"))]


@pytest.fixture
def page(any_page, cluster):
    """The page, logged in as the operator."""
    any_page.log_in(code=LoginLinks(cluster.access, LISTEN).create())
    return any_page


@pytest.fixture
def page_with_key(any_page, client, home):
    """A function that logs the page in with a new access key, by default for `home`: page_with_key("read,list")."""

    def log_in(rights, root=home, name=None):
        key = client.keys.create(name or f"key{next(_numbers)}", root, rights)
        any_page.log_in(key_file=client.keys.key_file(key).to_text())
        return any_page

    return log_in
