"""Replaces the browser and the dashboard of the parent package: each test runs in both browsers, behind nginx."""

import pytest

from tests.support.frontends.firefox import firefox
from tests.support.frontends.nginx import running_nginx
from tests.support.frontends.web import Page, chromium, running_dashboard

BROWSERS = {"chromium": chromium, "firefox": firefox}


@pytest.fixture(scope="module", params=BROWSERS)
def browser_name(request):
    return request.param


@pytest.fixture(scope="module")
def browser_directory(browser_name, tmp_path_factory):
    return tmp_path_factory.mktemp(browser_name)


@pytest.fixture(scope="module")
def browser(browser_name, browser_directory):
    with BROWSERS[browser_name](browser_directory) as driver:
        yield driver


@pytest.fixture(scope="module")
def proxy(tmp_path_factory):
    with running_nginx(tmp_path_factory.mktemp("nginx")) as nginx:
        yield nginx


@pytest.fixture(scope="module")
def dashboard(cluster, proxy):
    with running_dashboard(cluster, *proxy.dashboard_options) as process:
        yield process


@pytest.fixture
def any_page(browser, browser_directory, cluster, dashboard):
    """The page in whichever session it has."""
    cluster.up()  # an earlier test may have failed while a node was down
    page = Page(browser, dashboard, browser_directory / "downloads")
    yield page
    print(browser.current_url, page.texts("body"), sep="\n")  # noqa: T201 - shown if the test has failed
    browser.get("about:blank")  # an open page keeps polling
    assert len(browser.window_handles) == 1, "another tab would take the keyboard from the next test"


@pytest.fixture
def page(page_with_key):
    """The page, logged in with a key that has all ordinary rights on `home`."""
    return page_with_key("read,list,write")
