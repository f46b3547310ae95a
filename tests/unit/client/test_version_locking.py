"""`dfs versions lock` locks current files, and `dfs versions set` reports those that need it."""

import json

import pytest

from dfs.client import DefaultRetention, DfsClient, LockMode, VersioningState, VersionLock
from dfs.client.rpc.connections import ClusterAccess
from dfs.client.versioning import locks
from dfs.net.messages import DAY_MS
from dfs.net.stamps import stamp_of
from dfs.rules.feature_level import LEVEL
from dfs.runtime.clock import SYSTEM_CLOCK
from tests.support.in_process.commands import Dfs, cluster_at_level

GOVERNANCE, COMPLIANCE = LockMode.GOVERNANCE, LockMode.COMPLIANCE
SET_DEFAULT = "versions", "set", "/b", "--lock", "governance", "--retain", "100d"


@pytest.fixture
def client(tmp_path):
    with cluster_at_level(tmp_path, LEVEL) as cluster, cluster.client() as made:
        for name in "config", "data/pack", "data/.pack.dfs-part", ".s3-uploads/u/00001":
            made.put(b"x", f"/b/{name}", parents=True)
        made.make_directory("/b/empty")
        made.symlink("config", "/b/link")
        made.versioning.set("/b", VersioningState.ENABLED, enable_locks=True)
        yield made


@pytest.fixture
def dfs(client):
    return Dfs(client)


def put_locked(client, name, mode, days):
    client.objects("/b").put(name, b"x", lock=VersionLock(mode, SYSTEM_CLOCK.wall_ms() + days * DAY_MS))


def retention(client, name):
    lock = stamp_of(client.stat(f"/b/{name}")).lock
    return lock.mode, max(0, round((lock.until_ms - SYSTEM_CLOCK.wall_ms()) / DAY_MS))


def test_a_backup_key_locks_the_reported_files(client, dfs, monkeypatch):
    monkeypatch.setattr(locks, "PAGE_SIZE", 2)
    put_locked(client, "ending", GOVERNANCE, 24)
    put_locked(client, "later", GOVERNANCE, 26)
    warnings = dfs.warnings(*SET_DEFAULT)
    assert "no lock on 2 current files, and a lock that ends within 25 days on 1 current file" in warnings
    assert "`dfs versions lock /b`" in warnings
    file = client.keys.key_file(client.keys.create("backup", "/b", "read,list,write"))
    with DfsClient(ClusterAccess(file.key.cluster, file.masters, key=file.key)) as key:
        assert json.loads(Dfs(key)("versions", "lock", "/b", "--json"))["locked_count"] == 4
        assert "is locked" in Dfs(key).error("versions", "rm", "/b/config", "null")
    assert {retention(client, it) for it in ("config", "data/pack", "ending", "later")} == {(GOVERNANCE, 100)}
    assert not client.versioning.effective("/b").version_count
    assert "current file" not in dfs.warnings(*SET_DEFAULT)


@pytest.mark.parametrize(
    ("old", "mode", "bypass", "outcome"),
    [
        ((GOVERNANCE, 20), GOVERNANCE, True, "unchanged"),
        ((COMPLIANCE, 20), GOVERNANCE, True, "unchanged"),
        ((COMPLIANCE, 5), GOVERNANCE, True, "failed"),
        ((COMPLIANCE, 5), COMPLIANCE, False, "locked"),
        ((GOVERNANCE, 5), COMPLIANCE, False, "failed"),
        ((GOVERNANCE, 5), COMPLIANCE, True, "locked"),
        ((GOVERNANCE, 20), COMPLIANCE, True, "failed"),
    ],
)
def test_a_lock_is_neither_weakened_nor_made_stronger_than_requested(client, old, mode, bypass, outcome):
    put_locked(client, "f", *old)
    report = client.versioning.lock("/b/f", DefaultRetention(mode, 10), bypass=bypass)
    counts = {"locked": report.locked_count, "unchanged": report.unchanged_count, "failed": len(report.failures)}
    assert counts[outcome] == sum(counts.values()) == 1
    assert retention(client, "f") == ((mode, 10) if outcome == "locked" else old)


def test_a_partial_result_fails(client, dfs):
    put_locked(client, "a", COMPLIANCE, 1)
    assert "/b/a" in dfs.error("versions", "lock", "/b", "--lock", "governance", "--retain", "9d")
    assert retention(client, "data/pack") == (GOVERNANCE, 9)


def test_a_path_that_cannot_be_locked_fails(dfs):
    assert "no default retention" in dfs.error("versions", "lock", "/b")
    dfs(*SET_DEFAULT)
    for path in "/", "/b/missing", "/b/link", "/b/data/.pack.dfs-part":
        assert repr(path) in dfs.error("versions", "lock", path)


def test_a_partial_count_says_so(dfs, monkeypatch):
    monkeypatch.setattr(locks, "PAGE_SIZE", 1)
    monkeypatch.setattr(locks, "SURVEY_PAGES_MAX", 1)
    assert "no lock on 1 current file; the check stopped after 1 file" in dfs.warnings(*SET_DEFAULT)
    dfs("versions", "lock", "/b/config")
    assert "the check stopped after 1 file" in dfs.warnings(*SET_DEFAULT)


def test_locking_a_directory_without_a_space_quota_warns(client, dfs):
    client.quotas.set("/b", names=100)
    assert "dfs quota set /b" in dfs.warnings(*SET_DEFAULT)
    assert "dfs quota set /b" in dfs.warnings("versions", "set", "/b", "--allow-compliance", "1d")
    client.quotas.set("/b", stored_size=1 << 30)
    assert "quota" not in dfs.warnings(*SET_DEFAULT)
