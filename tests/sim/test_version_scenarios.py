"""File versions keep their bytes and locks. Each mutation shows that the oracle detects a fault by itself."""

from unittest.mock import patch

import pytest

from dfs.net import messages as m
from dfs.net.stamps import LockMode, VersionLock
from tests.support.sim.cluster.convergence import converge
from tests.support.sim.cluster.events.versions import repeated
from tests.support.sim.cluster.regressions import VERSION_FAULTS
from tests.support.sim.cluster.scenarios import simulated, wait_until
from tests.support.sim.source_mutations import Mutations

pytestmark = pytest.mark.long

MUTATIONS = Mutations()


def detects(name):
    return MUTATIONS.detects(*VERSION_FAULTS[name])


async def enable(cluster, root="/d", **settings):
    await cluster.change(m.MakeDirectory, root)
    await cluster.change(m.SetVersioning, root, m.VersioningState.ENABLED, **settings)


def versions(cluster, path="/d/file"):
    return cluster.replication.lineage.files.versions.names[path]


async def delete(cluster, version, *, bypass=False):
    await cluster.change(m.DeleteVersions, (m.DeletedVersion("/d/file", version_id=version.id),), 1, bypass=bypass)


@detects("a write in place keeps no version of a put")
@detects("a snapshot restore keeps no version")
@detects("a deleted name gets no marker version")
@detects("the previous version does not become current")
@simulated("abc")
async def test_an_id_outlasts_writes_restores_and_deletes(cluster):
    await enable(cluster)
    await cluster.put("/d/file", [100])
    await cluster.change(m.CreateSnapshot, "/d", "before")
    for offset in (300, 50):  # the second write ends in the hole before the first
        await cluster.clients.write_range("/d/file", offset, 100)
    await cluster.put("/d/file", [200])
    await cluster.change(m.RestoreSnapshot, "/d", "before")
    cluster.check()
    await cluster.change(m.Delete, "/d/file")
    await delete(cluster, versions(cluster)[0])
    cluster.check()
    assert (len(versions(cluster)), cluster.parts.find("/d/file").size) == (4, 100)


@detects("a sweep of versions ends after one step")
@detects("requests do not wait for a sweep of versions")
@simulated("abc")
async def test_a_sweep_continues_after_a_restart(cluster):
    await enable(cluster)
    for number in range(5):
        await cluster.put(f"/d/old/{number}", [100])
    with patch("dfs.master.state.versions.sweeps.STEP_MAX", 1):
        await cluster.change(m.Rename, "/d/old", "/d/new")
        await cluster.recovery.restart_masters()
        cluster.check()
        assert cluster.parts.sweeps
        await cluster.settle(lambda: cluster.parts.sweeps)
    assert [len(versions(cluster, path)) for path in ("/d/old/4", "/d/new/4")] == [2, 1]


@detects("a locked version is overwritten in place")
@detects("a new version lacks the default retention")
@detects("an old version loses its lock")
@simulated("abc")
async def test_the_default_retention_keeps_each_write(cluster):
    await enable(cluster, retention=m.DefaultRetention(LockMode.COMPLIANCE, days=1))
    await cluster.put("/d/file", [100])
    for _ in range(2):
        await cluster.clients.write_range("/d/file", 0, 10)
    cluster.check()
    assert len(versions(cluster)) == 3


@detects("a bypass unlocks a version in compliance mode")
@detects("a version in governance mode needs no bypass")
@detects("a held version can be deleted")
@simulated("abc")
async def test_a_locked_version_is_not_deleted(cluster):
    await enable(cluster, enables_locks=True)
    for mode in LockMode:
        lock = VersionLock(mode, cluster.clock.wall_ms() + 60_000) if mode else VersionLock(is_held=True)
        await cluster.clients.put("/d/file", [100], 3, 0, lock)
        await delete(cluster, versions(cluster)[0], bypass=mode is not LockMode.GOVERNANCE)
    cluster.check()
    assert len(versions(cluster)) == 3


@detects("versions expire despite keep_count")
@detects("versions expire by their own age")
@detects("the expiry of versions ends after one step")
@simulated("abc")
async def test_exactly_the_due_versions_expire(cluster):
    await enable(cluster, keep_s=5, keep_count=1)
    with patch("dfs.master.files.version_expiry.STEP_MAX", 2):
        for pause_s in (5, 0, 0):
            await cluster.put("/d/file", [100])
            await cluster.step(pause_s)
        await converge(cluster, [])
    assert len(versions(cluster)) == 2


@simulated("abc")
async def test_a_step_of_the_expiry_ends_where_its_budget_is_spent(cluster):
    await fill(cluster, "/d", 3)
    await cluster.change(m.Delete, "/d/old", recursive=True)
    with patch("dfs.master.state.tree.budget.WORK_MAX", 1):
        await cluster.change(m.SetVersioning, "/d", keep_s=1)
        await cluster.step(2)
        await wait_until(cluster, lambda: not cluster.parts.find("/d").file_count)
    assert cluster.commands["ExpireVersions"] >= 6


async def fill(cluster, root, count, **settings):
    await enable(cluster, root, **settings)
    for number in range(count):
        await cluster.put(f"{root}/old/{number}", [100])


@simulated("abc")
async def test_a_sweep_delays_neither_a_sweep_nor_the_expiry_elsewhere(cluster):
    await fill(cluster, "/large", 80)
    await fill(cluster, "/d", 3, keep_s=1)
    cluster.commit_s = 0.2
    with patch("dfs.master.state.versions.sweeps.STEP_MAX", 1):
        await cluster.change(m.Delete, "/large/old", recursive=True)
        await cluster.change(m.Rename, "/d/old", "/d/new")
        await wait_until(cluster, lambda: cluster.commands["ExpireVersions"])
        assert [sweep.path for sweep in cluster.parts.sweeps] == ["/large/old"]
        await cluster.settle(lambda: cluster.parts.sweeps)


@simulated("abc")
async def test_a_large_history_does_not_delay_the_expiry_elsewhere(cluster):
    await fill(cluster, "/large", 40)
    await cluster.change(m.Delete, "/large/old", recursive=True)
    with patch.multiple("dfs.master.files.version_expiry", STEP_MAX=2, STEPS_MAX=2):
        await cluster.change(m.SetVersioning, "/large", keep_s=1)
        await cluster.step(2)
        await enable(cluster, keep_s=1)
        for _ in range(2):
            await cluster.put("/d/file", [100])
        await wait_until(cluster, lambda: cluster.parts.find("/d").file_count == 1)
        assert cluster.parts.find("/large").file_count > 50


@simulated("abc")
async def test_requests_for_a_moved_directory_do_not_wait_for_its_sweep(cluster):
    await fill(cluster, "/d", 60)
    cluster.commit_s = 0.02
    with patch("dfs.master.state.versions.sweeps.STEP_MAX", 1):
        await cluster.change(m.Rename, "/d/old", "/d/new")
        await repeated(lambda: cluster.put("/d/old/9", [200]))
        await repeated(lambda: cluster.change(m.Delete, "/d/new/8"))
        await repeated(lambda: cluster.put("/d/new/99", [300]))
        cluster.check()
        assert len(cluster.parts.sweeps) == 2
        await cluster.recovery.restart_masters()
        await cluster.settle(lambda: cluster.parts.sweeps)
    cluster.check()
    names = "old/9", "new/9", "old/8", "new/8", "new/99"
    assert [len(versions(cluster, f"/d/{name}")) for name in names] == [3, 1, 2, 2, 1]


@pytest.mark.full
@pytest.mark.parametrize("mutation", MUTATIONS, ids=str)
def test_the_oracle_detects_the_fault(mutation):
    with (
        mutation.mutation.installed(),
        pytest.raises(AssertionError, match=r"version \w+ of /d/|clients wrote|have not expired"),
    ):
        mutation.test()
