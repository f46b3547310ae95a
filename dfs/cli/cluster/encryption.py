"""Which nodes accept plaintext, for `dfs key create` and `dfs admin finish-upgrade`."""

from __future__ import annotations

from collections.abc import Iterator

from dfs.client import DfsClient
from dfs.config import ClusterConfig, host_of, is_loopback
from dfs.errors import Conflict
from dfs.feature_level import LEVEL_TLS
from dfs.formatting import count_text, names_text
from dfs.health.collector import TRANSPORT_TIMEOUT_S, ask_encryption, node_addresses
from dfs.net.messages import TransportStatus


def check_keys_are_usable(client: DfsClient, config: ClusterConfig | None) -> None:
    """Raise `Conflict` if a node would refuse access keys because it accepts plaintext from the network."""
    cluster = client.cluster_status()
    exposed = {name for name, at in node_addresses(client, config, cluster).items() if not is_loopback(host_of(at))}
    if not exposed or cluster.level < LEVEL_TLS:  # below that level, the masters refuse to create a key
        return
    if refusing := exposed.intersection(ask_encryption(client, config, cluster).plaintext_nodes):
        raise Conflict(
            f"access keys need encryption, but plaintext is accepted by {names_text(refusing)}; set encrypt = yes "
            "in [cluster] on all machines, then restart the daemons one at a time"
        )


def plaintext_connection_lines(client: DfsClient, config: ClusterConfig | None) -> Iterator[str]:
    """Describe the plaintext connections that finishing the upgrade closes. All nodes must be upgraded."""
    nodes = node_addresses(client, config, client.cluster_status())
    for name, reply in client.inspection.transport(nodes, TRANSPORT_TIMEOUT_S).items():
        if isinstance(reply, TransportStatus) and reply.encrypt and reply.plaintext_count:
            count = count_text(reply.plaintext_count, "plaintext connection")
            yield (
                f"{name} has encrypt = yes and will close {count}, from {names_text(reply.plaintext_peers)}; clients "
                "of older releases cannot reconnect"
            )
