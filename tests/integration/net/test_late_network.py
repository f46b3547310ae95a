"""A cluster on four hosts recovers by itself when the network comes up after the daemons."""

import io
import subprocess
from collections.abc import Iterator, Sequence
from pathlib import Path

import pytest

from dfs.admin.local.cluster import LocalCluster
from dfs.admin.local.new_cluster import cluster_ini
from dfs.client import ClusterAccess, DfsClient
from dfs.config import parse_config
from dfs.net.security.secret_file import make_secret
from dfs.runtime.clock import Deadline
from dfs.testing.cluster import wait_until
from tests.support.chaos.namespaces import Namespaces, is_permitted

MACHINES = ("1", "2", "3", "4")
WAIT_S = 100.0

pytestmark = [
    pytest.mark.long,
    pytest.mark.skipif(not is_permitted(), reason="network namespaces need root and iproute2"),
]


@pytest.fixture
def network() -> Iterator[Namespaces]:
    with Namespaces(MACHINES) as made:
        yield made


@pytest.fixture
def cluster(network: Namespaces, tmp_path: Path) -> Iterator[LocalCluster]:
    """A cluster as `dfs init` configures it, with one network namespace per host."""
    hosts = [network.address(machine) for machine in MACHINES]
    text = cluster_ini("dfs", hosts[:3], hosts, 3).replace("/var/lib/dfs", str(tmp_path))
    text = text.replace("[cluster]", "[cluster]\ndisk_reserve = 64 MiB", 1)
    (tmp_path / "cluster.ini").write_text(text)
    config = parse_config(text, tmp_path / "cluster.ini")
    make_secret(config.secret_file)
    made = LocalCluster(config, {name: network.launcher(name[-1]) for name in LocalCluster(config).names})
    yield made
    made.down()


def ip(network: Namespaces, machine: str, *words: str) -> None:
    subprocess.run([*network.launcher(machine), "ip", *words], check=True, timeout=WAIT_S)


def boot(cluster: LocalCluster, network: Namespaces, nodes: Sequence[str], machines: Sequence[str]) -> None:
    """Start the nodes without IP addresses, then add the addresses once all nodes are waiting for them."""
    for machine in MACHINES:
        ip(network, machine, "addr", "flush", "dev", "eth0")
    old = {name: len(log_of(cluster, name)) for name in nodes}
    for name in nodes:
        cluster.start(name)

    def all_wait() -> bool:
        return all("address_not_ready" in log_of(cluster, name)[old[name] :] for name in nodes)

    wait_until(all_wait, WAIT_S, "all nodes wait for their addresses")
    for machine in machines:
        ip(network, machine, "addr", "add", f"{network.address(machine)}/24", "dev", "eth0")
    cluster.wait_healthy(Deadline.after(WAIT_S))


def log_of(cluster: LocalCluster, name: str) -> str:
    path = cluster.log_path(name)
    return path.read_text(encoding="utf-8") if path.exists() else ""


def test_cluster_forms_when_daemons_start_before_the_network(cluster: LocalCluster, network: Namespaces) -> None:
    boot(cluster, network, ["c4", "c1", "m3", "c2", "m2", "c3", "m1"], ["4", "2", "1", "3"])
    with DfsClient(ClusterAccess.from_config(cluster.config)) as client:
        client.put(io.BytesIO(b"kept"), "/file")
    for name in cluster.names:
        cluster.kill(name)
    boot(cluster, network, ["m1", "c3", "c2", "m2", "c1", "c4", "m3"], ["3", "1", "2", "4"])
    with DfsClient(ClusterAccess.from_config(cluster.config)) as client, client.open("/file") as file:
        assert file.read() == b"kept"
