"""The leader removes the unfinished uploads that nobody continues, and nothing else."""

import pytest

from dfs.rules.partial_names import partial_file_name, upload_name
from tests.support.sim.cluster.cluster import UPLOAD_KEPT_S
from tests.support.sim.cluster.scenarios import simulated

pytestmark = pytest.mark.long


def saved(directory, target):
    return f"{directory}/{upload_name(target)}/{partial_file_name(target)}"


def exists(cluster, path):
    return cluster.parts.namespace.node_at(path) is not None


@pytest.mark.guarantee("An interrupted put releases its space")
@simulated("abc")
async def test_only_an_abandoned_upload_expires(cluster):
    others = [f"/d/{partial_file_name('local')}", f"/d/{upload_name('shared')}/notes", saved("/d", "shared")]
    others += [f"/d/{upload_name('a file')}", *(f"/a/{number}" for number in range(25))]
    for path in (*others, saved("/d", "running")):
        await cluster.put(path, [100])
    (handle,) = await cluster.put(saved("/z/deep", "abandoned"), [100])
    await cluster.step(UPLOAD_KEPT_S - 2)
    assert exists(cluster, saved("/z/deep", "abandoned"))
    for step in range(UPLOAD_KEPT_S):
        await cluster.clients.write_range(saved("/d", "running"), 100 * step, 100)
        await cluster.step(2)
    assert not exists(cluster, f"/z/deep/{upload_name('abandoned')}")
    assert all(exists(cluster, path) for path in (*others, "/z/deep", saved("/d", "running")))
    await cluster.settle(lambda: cluster.holders(handle))


@simulated("abc")
async def test_the_uploads_of_the_previous_release_become_private(cluster):
    def mode(path):
        return cluster.parts.namespace.node_at(path).attributes.mode & 0o777

    await cluster.put(saved("/d", "big"), [100])
    await cluster.put(f"/d/{upload_name('big')}/notes", [100])  # so that it does not expire
    await cluster.put("/d/.s3-uploads/id/00001", [100])
    await cluster.step(UPLOAD_KEPT_S)
    assert [mode(path) for path in ("/d", "/d/.s3-uploads", f"/d/{upload_name('big')}")] == [0o755, 0o700, 0o700]
