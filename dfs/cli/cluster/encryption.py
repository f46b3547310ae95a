"""Which nodes accept plaintext, for `dfs status`, `dfs doctor` and `dfs admin finish-upgrade`."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from dataclasses import dataclass
from typing import Final

from dfs.client import DfsClient
from dfs.config import ClusterConfig, host_of, is_loopback
from dfs.errors import Conflict
from dfs.feature_level import LEVEL_TLS
from dfs.formatting import count_text
from dfs.local.findings import Finding, names_text, ok, warn
from dfs.local.machine_findings import PLAINTEXT_RISK
from dfs.net.messages import GetClusterStatusReply, TransportStatus

NODES_TIMEOUT_S: Final = 2.0  # for the replies of all nodes


def node_addresses(client: DfsClient, config: ClusterConfig | None, cluster: GetClusterStatusReply) -> dict[str, str]:
    """Return the addresses of all masters and registered chunk servers, by name."""
    masters = {address: address for address in client.access.masters}
    if (members := client.inspection.members()) is not None and members.version:
        masters = {member.name: member.address for member in members.members}
    elif config is not None:
        masters = {master.name: master.address for master in config.masters}
    return masters | dict(sorted((server.info.name, server.info.address) for server in cluster.servers))


@dataclass(frozen=True, slots=True)
class Encryption:
    """The nodes that accept plaintext, and those that did not answer. All accept it until `is_upgraded`."""

    plaintext_nodes: tuple[str, ...]
    unknown_nodes: tuple[str, ...]
    node_count: int
    is_upgraded: bool

    @classmethod
    def ask(
        cls, client: DfsClient, config: ClusterConfig | None, cluster: GetClusterStatusReply, down: Collection[str] = ()
    ) -> Encryption:
        """Ask all nodes, except dead chunk servers and the masters at the addresses in `down`."""
        nodes = node_addresses(client, config, cluster)
        if cluster.level < LEVEL_TLS:
            return cls(tuple(nodes), (), len(nodes), False)
        skipped = {*down, *(server.info.address for server in cluster.servers if server.state in ("late", "dead"))}
        asked = {name: address for name, address in nodes.items() if address not in skipped}
        replies = client.inspection.transport(asked, NODES_TIMEOUT_S)
        known = {name: reply.accepts_plaintext for name, reply in replies.items() if isinstance(reply, TransportStatus)}
        unknown = tuple(name for name in nodes if name not in known)
        return cls(tuple(name for name in known if known[name]), unknown, len(nodes), True)

    @property
    def text(self) -> str:
        if not self.is_upgraded:
            return f"all nodes accept plaintext below feature level {LEVEL_TLS}"
        unknown = f"; unknown for {names_text(self.unknown_nodes)}" if self.unknown_nodes else ""
        if len(self.plaintext_nodes) == self.node_count:
            return "all nodes accept plaintext (encrypt = no)"
        if self.plaintext_nodes:
            return f"plaintext is accepted by {names_text(self.plaintext_nodes)}{unknown}"
        return f"TLS is required by all nodes that answered{unknown}" if unknown else "TLS is required by all nodes"

    def as_json(self) -> dict[str, object]:
        accepts = True if self.plaintext_nodes else None if self.unknown_nodes else False
        nodes = {"plaintext_nodes": list(self.plaintext_nodes), "unknown_nodes": list(self.unknown_nodes)}
        return {"accepts_plaintext": accepts, **nodes}


def diagnose_encryption(
    client: DfsClient, config: ClusterConfig | None, cluster: GetClusterStatusReply
) -> Iterator[Finding]:
    """Check that the running nodes enforce `encrypt = yes`. `diagnose_config` reports a cluster.ini without it."""
    if config is None or not config.encrypt:
        return
    found = Encryption.ask(client, config, cluster)
    if found.plaintext_nodes:
        todo = "copy cluster.ini to these nodes, then restart them one at a time"
        todo = todo if found.is_upgraded else "upgrade every node, then run `dfs admin finish-upgrade`"
        yield warn("tls", "cluster", found.text, PLAINTEXT_RISK, todo)
    else:
        yield ok("tls", "cluster", found.text)


def check_keys_are_usable(client: DfsClient, config: ClusterConfig | None) -> None:
    """Raise `Conflict` if a node would refuse access keys because it accepts plaintext from the network."""
    cluster = client.cluster_status()
    exposed = {name for name, at in node_addresses(client, config, cluster).items() if not is_loopback(host_of(at))}
    if not exposed or cluster.level < LEVEL_TLS:  # below that level, the masters refuse to create a key
        return
    if refusing := exposed.intersection(Encryption.ask(client, config, cluster).plaintext_nodes):
        raise Conflict(
            f"access keys need encryption, but plaintext is accepted by {names_text(refusing)}; set encrypt = yes "
            "in [cluster] on all machines, then restart the daemons one at a time"
        )


def plaintext_connection_lines(client: DfsClient, config: ClusterConfig | None) -> Iterator[str]:
    """Describe the plaintext connections that finishing the upgrade closes. All nodes must be upgraded."""
    nodes = node_addresses(client, config, client.cluster_status())
    for name, reply in client.inspection.transport(nodes, NODES_TIMEOUT_S).items():
        if isinstance(reply, TransportStatus) and reply.encrypt and reply.plaintext_count:
            count = count_text(reply.plaintext_count, "plaintext connection")
            yield (
                f"{name} has encrypt = yes and will close {count}, from {names_text(reply.plaintext_peers)}; clients "
                "of older releases cannot reconnect"
            )
