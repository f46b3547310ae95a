"""The settings of a cluster and of its nodes, with their defaults and units."""

import errno
from dataclasses import dataclass
from pathlib import Path
from typing import Literal, get_args

from dfs.config.values import GIB, MIB, did_you_mean
from dfs.errors import ConfigError
from dfs.rules.addresses import RACK_UNSET, host_of, is_loopback


@dataclass(frozen=True, slots=True, kw_only=True)
class MasterConfig:
    """One `[master:NAME]` section. Each address is `host:port`."""

    name: str
    address: str  # clients and chunk servers connect here
    raft_address: str  # the other masters connect here
    data_dir: Path
    metrics_address: str = ""  # the HTTP address for metrics; "" disables them
    listen_address: str = ""  # bound instead of `address`
    raft_listen_address: str = ""  # bound instead of `raft_address`

    @property
    def bind_address(self) -> str:
        return self.listen_address or self.address

    @property
    def raft_bind_address(self) -> str:
        return self.raft_listen_address or self.raft_address


@dataclass(frozen=True, slots=True, kw_only=True)
class ChunkServerConfig:
    """One `[chunk:NAME]` section. Each data directory should be on its own disk."""

    name: str
    address: str
    data_dirs: tuple[Path, ...]
    rack: str = RACK_UNSET
    metrics_address: str = ""
    listen_address: str = ""  # bound instead of `address`

    @property
    def bind_address(self) -> str:
        return self.listen_address or self.address


def bind_addresses(node: MasterConfig | ChunkServerConfig) -> dict[str, str]:
    """Return the addresses on which a node listens, by the key that sets each."""
    found = {"listen_address" if node.listen_address else "address": node.bind_address}
    if isinstance(node, MasterConfig):
        found["raft_listen_address" if node.raft_listen_address else "raft_address"] = node.raft_bind_address
    if node.metrics_address:
        found["metrics_address"] = node.metrics_address
    return found


DiskRate = Literal["repair_rate", "balance_rate", "scrub_rate"]
DISK_RATES: tuple[DiskRate, ...] = get_args(DiskRate)


@dataclass(frozen=True, slots=True, kw_only=True)
class ClusterConfig:
    """A validated cluster.ini. Durations are in seconds, sizes are in bytes, and paths are absolute."""

    source: Path
    name: str
    secret_file: Path
    run_dir: Path
    masters: tuple[MasterConfig, ...]
    chunk_servers: tuple[ChunkServerConfig, ...]
    replication: int = 3
    replicas_min: int = 0  # replicas required for a write to succeed; 0 = two, or one in a single-server cluster
    chunk_size: int = 64 * MIB
    disk_reserve: int = 1 * GIB  # a data directory with less free space accepts no new chunks
    disk_sleep: bool = False  # whether chunk servers leave idle data disks alone, so that they can spin down
    fsync: bool = True
    local_reads: bool = True  # whether a chunk server offers Unix sockets and file descriptors to its machine
    old_clients: bool = False  # ignored, apart from a warning
    encrypt: bool = False  # whether daemons require TLS; if the file omits it, `parse_config` sets `is_on_network`
    wait_for_chunk_servers: bool = True  # whether started masters wait without limit for their state to be confirmed
    hard_mounts: bool = True  # whether mounts wait through an outage by default
    heartbeat_interval_s: float = 1.0
    dead_after_s: float = 10.0
    repair_after_s: float = 60.0
    repair_rate: int = 100 * MIB  # bytes per second that one server may receive for repair; 0 = no limit
    balance: bool = True  # whether the leader rebalances chunk servers automatically
    balance_rate: int = 20 * MIB  # like repair_rate, for rebalancing
    compaction: bool = True  # whether the leader compacts in the background
    compaction_rate: int = 20 * MIB  # bytes per second that background compaction may copy; 0 = no limit
    compaction_interval_s: float = 15.0  # pause between background passes
    compaction_min_gain: int = 256 * 1024  # bytes that a background pass must be worth
    erasure_rate: int = 50 * MIB  # bytes of data per second that are converted to erasure groups; 0 = no limit
    trash_keep_s: float = 3 * 86400.0
    compliance_max_s: float = 3653 * 86400.0  # ten years
    compliance_consent: bool = True  # whether access keys need the administrator's consent for compliance mode
    garbage_grace_s: float = 600.0
    orphan_grace_s: float = 86400.0
    backup_interval_s: float = 3600.0  # between metadata backups; 0 = never
    backup_count: int = 3  # metadata backups that are kept, including the newest
    export_keep_s: float = 25 * 3600.0  # how long the chunks that an export references are kept
    scrub_period_s: float = 14 * 86400.0  # each replica is verified once per period; 0 = never
    scrub_rate: int = 10 * MIB  # the scrubber's read limit in bytes per second
    session_expiry_s: float = 3600.0
    token_lifetime_s: float = 3600.0
    client_timeout_s: float = 30.0
    election_timeout_min_s: float = 0.5
    election_timeout_max_s: float = 1.0
    unset_rates: frozenset[str] = frozenset()  # the DISK_RATES that the file omits; their defaults apply per disk
    misread_folders: tuple[tuple[Path, str], ...] = ()  # suspicious missing directories, and what each resembles
    warnings: tuple[str, ...] = ()

    def server_rate(self, key: DiskRate, disk_count: int) -> int:
        """Return a rate for a server with `disk_count` working disks: the configured one, or the default per disk."""
        rate: int = getattr(self, key)
        return rate * max(1, disk_count) if key in self.unset_rates else rate

    def check_folders(self, *directories: Path) -> None:
        """Raise `ConfigError` if a configured directory does not exist and its name looks like a syntax mistake.

        Call this before creating the directories. Clients and nodes on other machines do not call it, because the
        directory may exist on the machine that uses it.
        """
        for directory, looks_like in self.misread_folders:
            if directory in directories:
                raise ConfigError(
                    f"{self.source}: '{directory}' does not exist and looks like {looks_like}; write a plain path"
                    " (separate several with commas), or create the directory yourself if the name is intended"
                )

    @property
    def nodes(self) -> dict[str, MasterConfig | ChunkServerConfig]:
        """All nodes by name, masters first."""
        found: tuple[MasterConfig | ChunkServerConfig, ...] = (*self.masters, *self.chunk_servers)
        return {node.name: node for node in found}

    @property
    def is_on_network(self) -> bool:
        """Whether a node is dialled at, or listens on, an address other than loopback. Metrics do not count.

        Names are not resolved, so that all machines agree: only `localhost` is taken for loopback.
        """
        addresses = [address for node in self.nodes.values() for address in (node.address, node.bind_address)]
        addresses += [address for node in self.masters for address in (node.raft_address, node.raft_bind_address)]
        return not all(is_loopback(host_of(address)) for address in addresses)

    def master(self, name: str) -> MasterConfig:
        """Return the master called `name`; raise `ConfigError` that lists the known names."""
        return _named(self.source, "master", self.masters, name)

    def chunk_server(self, name: str) -> ChunkServerConfig:
        """Return the chunk server called `name`; raise `ConfigError` that lists the known names."""
        return _named(self.source, "chunk", self.chunk_servers, name)


def directory_reason(error: OSError) -> str:
    """Describe why a daemon cannot use one of its directories, with a hint for common causes."""
    reason = error.strerror or str(error)
    if error.errno == errno.EROFS:
        reason += " (if the disk is not mounted read-only, add the directory to ReadWritePaths in the daemon's unit;"
        reason += " see 'Disks under systemd' in `dfs help reference/deployment`)"
    elif error.errno == errno.EACCES:
        reason += " (it must be owned by the user that runs the daemon)"
    return reason


def _named[NodeT: (MasterConfig, ChunkServerConfig)](
    source: Path, kind: str, nodes: tuple[NodeT, ...], name: str
) -> NodeT:
    for node in nodes:
        if node.name == name:
            return node
    known = [node.name for node in nodes]
    listed = ", ".join(known[:20]) + (" …" if len(known) > 20 else "") if known else "none"
    hint = did_you_mean(name, known)
    raise ConfigError(f"{source}: there is no section [{kind}:{name}]; known names: {listed}{hint}")
