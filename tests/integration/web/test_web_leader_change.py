"""The Overview while the masters elect a new leader, in headless Chromium."""

import pytest

from dfs.testing.cluster import WAIT_S, ClusterUnderTest, wait_until
from dfs.web.links import LoginLinks
from tests.support.frontends.web import LISTEN, Page, running_dashboard

pytestmark = [pytest.mark.full, pytest.mark.timeout(300)]

SETTINGS = {"heartbeat_interval": "2 s", "fsync": "no"}  # so that a sample is taken before the servers report
RECORD = """
    window.shownTexts = new Set();
    const record = () => window.shownTexts.add(document.querySelector("main").textContent);
    new MutationObserver(record).observe(document.body, {subtree: true, childList: true, characterData: true});
"""


def test_overview_reports_only_the_lost_master_during_a_leader_change(browser, tmp_path):
    with (
        ClusterUnderTest(tmp_path, masters=3, chunk_servers=2, settings=SETTINGS) as cluster,
        running_dashboard(cluster) as dashboard,
    ):
        page = Page(browser, dashboard, tmp_path)
        try:
            page.log_in(code=LoginLinks(cluster.access, LISTEN).create())
            page.shows("#health", "Healthy")
            wait_until(lambda: cluster_age_s(cluster) > 8, WAIT_S, "the first leader is no longer new")
            browser.execute_script(RECORD)
            cluster.kill(leader := cluster.leader())
            page.shows("#problems", f"aster {leader} does not answer")
            page.shows(".tile", "2 of 2are live")
            texts = browser.execute_script("return [...window.shownTexts]")
        finally:
            browser.get("about:blank")
            browser.get_log("performance")  # later tests check that all requests went to their own dashboard
            page.console()
    assert texts
    assert not [text for text in texts if "2 of 2are live" not in text or "server_late" in text]


def cluster_age_s(cluster):
    with cluster.client() as client:
        return client.inspection.report().leading_s
