"""Which nodes accept plaintext, for `dfs admin finish-upgrade`."""

from collections.abc import Iterator

from dfs.admin.health_collector import TRANSPORT_TIMEOUT_S, node_addresses
from dfs.client import DfsClient
from dfs.config import ClusterConfig
from dfs.net.messages import TransportStatus
from dfs.rules.formatting import count_text, names_text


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
