"""`dfs doctor` reports unlocked files, and keys that may use compliance mode without consent."""

import json
from unittest import mock

import pytest

from dfs.admin.health_collector import Extra, observe
from dfs.client import DefaultRetention, LockMode, VersioningState
from dfs.client.versioning import locks
from dfs.health.checks.versions import check_compliance_consent, check_lock_coverage
from dfs.health.codes import Code
from dfs.testing.cluster import ClusterUnderTest
from tests.support.in_process.cluster import MemoryCluster
from tests.support.in_process.commands import Dfs

pytestmark = pytest.mark.long


@pytest.mark.parametrize("setting", ["yes", "no"])
def test_keys_without_a_limit_are_reported_but_change_no_exit_code(tmp_path, setting):
    settings = {"replication": "1", "compliance_consent": setting}
    with ClusterUnderTest(tmp_path, masters=1, chunk_servers=1, settings=settings) as made, made.client() as client:
        for name, rights in ("reader", "read,list"), ("officer", "write,govern"), ("old", "write"), ("app", "append"):
            client.keys.create(name, "/", rights)
        Dfs(client)("key", "revoke", "old")
        findings = [*check_compliance_consent(observe(client, None, Extra.ALL))]
        with mock.patch("dfs.cli.cluster.doctor._run_checks", return_value=findings):
            shown = json.loads(Dfs(client)("doctor", "--strict", "--json"))["findings"]
        assert [it["where"] for it in shown] == (["app"] if setting == "no" else [])


def test_directories_share_the_requests_of_a_check(tmp_path, monkeypatch):
    monkeypatch.setattr(locks, "PAGE_SIZE", 2)
    monkeypatch.setattr(locks, "SURVEY_PAGES_MAX", 2)
    with MemoryCluster(tmp_path) as cluster, cluster.client() as client:
        for path in "/a/1", "/a/2", "/a/3", "/b/1", "/c/1":
            client.put(b"x", path, parents=True)
        for root in "/a", "/b", "/c":
            client.versioning.set(root, VersioningState.ENABLED, retention=DefaultRetention(LockMode.GOVERNANCE, 9))
        client.versioning.lock("/b")
        findings = check_lock_coverage(observe(client, None, Extra.VERSIONING | Extra.LOCKS))
        expected = [("/a", Code.FILES_UNLOCKED, False), ("/c", None, True), ("/b", None, False)]
        assert [(it.where, it.code, it.is_skipped) for it in findings] == expected
        assert not observe(client, None, Extra.VERSIONING).lock_coverage
