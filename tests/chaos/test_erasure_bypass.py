"""Real servers: readers bypass a home that its heartbeats call alive, and repair saves the readable blocks."""

import json
from random import Random
from unittest.mock import patch

import pytest

from dfs.admin.local.cluster import LocalCluster
from dfs.client.core import core_of
from dfs.errors import ConnectionFailed, DfsError
from dfs.net.blocking.channel import Channel
from dfs.rules.checksum import BLOCK_SIZE
from dfs.testing.cluster import wait_until
from tests.support.erasure.cluster import CHUNK_SIZE, POLL_S, WAIT_S, CodedCluster
from tests.support.swarm import patches, server_faults

pytestmark = [pytest.mark.long, pytest.mark.guarantee("Coded data survives m failures")]
CONTENT = Random(1).randbytes(4 * CHUNK_SIZE)


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with CodedCluster(tmp_path_factory.mktemp("bypass"), masters=1) as made:
        made.admin.put(CONTENT, "/cold/f", parents=True)
        made.set_policy("/cold")
        yield made
        made.check_no_tracebacks()


def read_in_every_way(client):
    assert client.read_file("/cold/f")[1] == CONTENT
    assert client.get_many(["/cold/f"])["/cold/f"] == CONTENT
    with client.open("/cold/f") as file:
        for offset in range(5, len(CONTENT), CHUNK_SIZE):
            file.seek(offset)
            assert file.read(100) == CONTENT[offset : offset + 100]


def test_a_home_whose_disk_hangs_is_bypassed(cluster, tmp_path):
    (group,) = cluster.wait_converted("/cold")
    home = cluster.config.nodes[group.servers[0][0]]
    cluster.stop(home.name)
    launcher = "/usr/bin/env", f"PYTHONPATH={patches.python_path(tmp_path, patches.server_fault_patches(tmp_path))}"
    LocalCluster(cluster.config, {home.name: launcher}).start(home.name)
    cluster.wait_settled()
    with server_faults.injected(tmp_path, "hang-disk", home), cluster.client() as client:
        read_in_every_way(client)
        assert core_of(client).reader.counts.hedges_won, "the reader must not wait for its stall timeout"


def test_a_home_that_only_this_client_cannot_reach_is_bypassed(cluster):
    (group,) = cluster.wait_converted("/cold")
    home, connect, refused = cluster.config.nodes[group.servers[1][0]], Channel.connect, []

    def connect_unless_home(address, *arguments, **keywords):
        if address == home.address:
            refused.append(address)
            raise ConnectionFailed(f"cannot connect to {address}: No route to host")
        return connect(address, *arguments, **keywords)

    with patch.object(Channel, "connect", connect_unless_home), cluster.client() as client:
        read_in_every_way(client)
    assert refused


def test_fsck_names_only_the_files_that_lost_bytes(cluster):
    admin, files = cluster.admin, {}
    admin.delete("/cold/f", skip_trash=True)
    for pack in "abcd":
        added = {f"/packs/{pack}{it}": Random(f"{pack}{it}").randbytes(BLOCK_SIZE) for it in range(8)}
        admin.put_many(added, parents=True)
        files |= added
    cluster.set_policy("/packs")
    (group,) = cluster.wait_converted("/packs")
    lost = group.servers[1][0], group.servers[4][0]
    next(it for it in cluster.replicas(group.servers[0][0]) if it.handle == group.members[0]).damage(0.4)
    cluster.destroy(*lost)
    cluster.up()

    def named():
        done = cluster.run_cli("fsck", "--json", "/packs")
        return [it["path"] for it in json.loads(done.stdout)["files"] if "missing" in it["problems"]]

    wait_until(lambda: len(named()) == 2, WAIT_S, "the readable blocks are saved", interval_s=POLL_S)
    damaged = named()
    with cluster.client(timeout_s=2) as impatient:
        for path in damaged:
            with pytest.raises(DfsError):
                impatient.read_file(path)
            admin.delete(path, skip_trash=True)
            del files[path]
    wait_until(lambda: not cluster.run_cli("status").returncode, WAIT_S, "it is healthy", interval_s=POLL_S)
    with cluster.without(*lost):
        assert admin.get_many(files) == files
