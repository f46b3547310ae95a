"""`dfs doctor` finds the bucket settings whose access key no longer works."""

import pytest
from msgspec.structs import replace

from dfs.health.checks.buckets import check_bucket_settings
from dfs.health.observation import BucketSetting, Observation
from dfs.rules.formatting import NAMES_MAX
from dfs.s3 import setting_survey
from dfs.s3.bucket_settings import BucketSettings, Setting
from dfs.s3.setting_survey import record_root, survey_settings
from tests.support.in_process.cluster import MemoryCluster


@pytest.fixture
def node(tmp_path):
    with MemoryCluster(tmp_path) as cluster, cluster.client() as client:
        yield client


def store(node, root, bucket, kind, key_id):
    node.make_directory(path := f"{root}/{bucket}", parents=True)
    BucketSettings(node, root or "/").store(bucket, kind, Setting(key_id, node.stat(path).inode, b""))


def findings(settings):
    return [(it.level.value, it.where, it.what) for it in check_bucket_settings(Observation(bucket_settings=settings))]


def test_the_settings_in_every_root_are_checked(node):
    assert findings(survey_settings(node)) == []
    alice, bob = (node.keys.create(name, "/", "read,list,write").key_id for name in ("alice", "bob"))
    store(node, "", "top", "policy", bob)
    store(node, "/a/b", "logs", "lifecycle", alice)
    store(node, "/a/b", "web", "cors", alice)  # needs no key
    for root in ("/a/b", "/a/b", "/", "/removed"):
        record_root(node, root)
    assert len(node.listxattr("/")) == 2
    assert findings(survey_settings(node)) == [("OK", "cluster", "2 bucket settings with an active key")]
    node.keys.revoke("alice")
    store(node, "", "old", "policy", b"x" * 16)
    assert findings(survey_settings(node)) == [
        (
            "WARN",
            "/a/b/logs",
            "the lifecycle configuration has no effect: the access key 'alice' that set it is revoked",
        ),
        ("WARN", "/old", "the bucket policy has no effect: the access key that set it no longer exists"),
    ]


def test_an_expired_key_and_a_moved_bucket_are_reported(node):
    key = node.keys.create("alice", "/a", "read,list,write")
    expired, moved = findings(
        [BucketSetting("/a", "policy", replace(key, expires_ms=5), 5), BucketSetting("/b", "policy", key, 5)]
    )
    assert ("is expired" in expired[2], "no longer" in moved[2]) == (True, True)


def test_the_survey_and_its_report_are_bounded(node, monkeypatch):
    monkeypatch.setattr(setting_survey, "ENTRIES_MAX", NAMES_MAX + 2)
    for number in range(NAMES_MAX + 3):
        store(node, "", f"b{number}", "policy", b"x" * 16)
    *named, total = findings(survey_settings(node))
    assert (len(named), total[2]) == (NAMES_MAX, f"{NAMES_MAX + 2} bucket settings in total have no effect")
