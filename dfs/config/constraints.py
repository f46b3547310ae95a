"""The constraints between settings, and the warnings about risky ones."""

from collections.abc import Hashable, Iterator
from itertools import combinations
from typing import Final, NoReturn

from dfs.config.settings import ChunkServerConfig, ClusterConfig, MasterConfig, bind_addresses
from dfs.errors import ConfigError
from dfs.rules.addresses import split_address
from dfs.rules.formatting import count_text

SESSION_EXPIRY_MIN_S = 1200.0  # twice the time for which a client retries an unanswered call
ELECTION_TIMEOUT_MIN_S = 0.05  # a shorter timeout causes endless elections on a busy machine
FSYNC_WARNING: Final = "fsync = no: a power failure may lose acknowledged writes"
ANY_ADDRESS = frozenset({"0.0.0.0", "::"})  # noqa: S104 - bound only if configured


def check_cluster(config: ClusterConfig) -> None:
    """Raise `ConfigError` for values that are valid individually but inconsistent with each other."""

    def refuse(key: str, problem: str) -> NoReturn:
        raise ConfigError(f"{config.source}: [cluster] {key} {problem}")

    if config.replicas_min > config.replication:
        refuse("replicas_min", "must not be more than replication")
    if config.dead_after_s < 2 * config.heartbeat_interval_s:
        refuse("dead_after", "must be at least twice heartbeat_interval, or one late heartbeat marks a server as dead")
    if config.repair_after_s < config.dead_after_s:
        refuse("repair_after", "must not be less than dead_after")
    if config.election_timeout_min_s < ELECTION_TIMEOUT_MIN_S:
        refuse("election_timeout_min", f"must be at least {ELECTION_TIMEOUT_MIN_S * 1000:g} ms")
    if config.election_timeout_max_s <= config.election_timeout_min_s:
        refuse("election_timeout_max", "must be more than election_timeout_min: equal timeouts make split votes repeat")
    if config.client_timeout_s <= config.election_timeout_max_s:
        refuse("client_timeout", "must be more than election_timeout_max, or no call survives a change of leader")
    if config.session_expiry_s <= max(config.client_timeout_s, SESSION_EXPIRY_MIN_S):
        least = f"client_timeout and {SESSION_EXPIRY_MIN_S:g} s"
        refuse("session_expiry", f"must be more than {least}, or a retry could be applied twice")
    if config.orphan_grace_s < config.token_lifetime_s:
        risk = "chunks could be removed while they are written"
        refuse("orphan_grace", f"must not be less than token_lifetime, or {risk}")


def check_nodes(config: ClusterConfig) -> None:
    """Raise `ConfigError` if two nodes use the same name, address or directory, or if there are too few."""
    names: dict[Hashable, str] = {}
    addresses: dict[Hashable, str] = {}
    directories: dict[Hashable, str] = {}

    def claim(taken: dict[Hashable, str], thing: Hashable, section: str, key: str, shown: object) -> None:
        if thing in taken:
            raise ConfigError(f"{config.source}: [{section}] {key}: {shown} is already taken by {taken[thing]}")
        taken[thing] = f"[{section}] {key}"

    def claim_address(address: str, section: str, key: str) -> None:
        claim(addresses, _endpoint(address), section, key, address)

    def claim_ports(node: MasterConfig | ChunkServerConfig, section: str) -> None:
        """Nodes on different machines may bind equal addresses, so compare only those of one node."""
        bound = {key: _endpoint(address) for key, address in bind_addresses(node).items()}
        if node.metrics_address and bound["metrics_address"][0] not in ANY_ADDRESS:
            claim_address(node.metrics_address, section, "metrics_address")
        for (first, (host, port)), (key, (other, same)) in combinations(bound.items(), 2):
            if port == same and (host == other or {host, other} & ANY_ADDRESS):
                raise ConfigError(f"{config.source}: [{section}] {key}: port {port} is already taken by {first}")

    for master in config.masters:
        section = f"master:{master.name}"
        claim(names, master.name, section, "name", master.name)
        claim_address(master.address, section, "address")
        claim_address(master.raft_address, section, "raft_address")
        claim_ports(master, section)
        claim(directories, (_endpoint(master.address)[0], master.data_dir), section, "data_dir", master.data_dir)
    for server in config.chunk_servers:
        section = f"chunk:{server.name}"
        claim(names, server.name, section, "name", server.name)
        claim_address(server.address, section, "address")
        claim_ports(server, section)
        for directory in server.data_dirs:  # different hosts may use the same path
            claim(directories, (_endpoint(server.address)[0], directory), section, "data_dirs", directory)
    if 0 < (servers := len(config.chunk_servers)) < config.replicas_min:
        raise ConfigError(
            f"{config.source}: [cluster] replicas_min = {config.replicas_min} can never be reached with"
            f" {count_text(servers, '[chunk:…] section')}; lower it or add chunk servers"
        )


def _endpoint(address: str) -> tuple[str, int]:
    host, port = split_address(address)
    host = host.lower().rstrip(".")  # a trailing dot names the same host
    return ("127.0.0.1" if host in ("localhost", "::1") else host), port


def risks(config: ClusterConfig) -> Iterator[str]:
    """Yield a warning for each setting that is valid but risky."""
    masters, servers = len(config.masters), len(config.chunk_servers)
    if masters % 2 == 0:
        yield f"{masters} masters survive no more failures than {masters - 1}; use an odd number"
    if servers < config.replication:
        yield (
            f"replication = {config.replication}, but only {count_text(servers, 'chunk server')}:"
            " every file stays under-replicated"
        )
    if config.replicas_min == 1 < min(servers, config.replication):
        yield (
            "replicas_min = 1: while servers are down, a file may be stored on only one machine and be lost with it;"
            " remove the line to require two replicas"
        )
    if config.old_clients:
        yield "old_clients = yes is ignored, and clients of dfs 0.1 are refused; upgrade them, and remove the line"
    if not config.fsync:
        yield FSYNC_WARNING
