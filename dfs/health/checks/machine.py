"""Checks of cluster.ini and this machine: layout, secret, disks, resource limits and memory."""

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from dfs.config import ClusterConfig
from dfs.config.constraints import FSYNC_WARNING
from dfs.errors import DfsError
from dfs.health.checks.masters import check_master_space
from dfs.health.checks.nodes import PLAINTEXT_RISK
from dfs.health.codes import Code
from dfs.health.findings import Finding, ok, problem, skipped
from dfs.net.parts import ServerInfo
from dfs.rules.addresses import host_of, is_loopback
from dfs.rules.formatting import NAMES_MAX, count_text, names_text, shell_quote, size_text

SYNC_FAST_S = 10e-6  # no medium persists a write faster, so a cache must be acknowledging early
SYNC_FAST_SPINNING_S = 1e-3  # one rotation of a hard disk takes 4 to 11 ms
SYNC_SLOW_S = 0.05  # every metadata change waits for an fsync
FILES_LEFT_MIN = 10_000  # inodes
DESCRIPTORS_MIN = 4096 + 256  # per daemon, for connections and files
SWAPPINESS_MAX = 10
MEMORY_FILE_SYSTEMS = frozenset({"tmpfs", "ramfs"})
NETWORK_FILE_SYSTEMS = frozenset({"nfs", "nfs4", "cifs", "smb3", "9p", "fuse.sshfs", "ceph", "glusterfs"})
NO_BARRIERS = frozenset({"nobarrier", "barrier=0"})


# --- facts of this machine


@dataclass(frozen=True, slots=True)
class DirectoryFacts:
    """A data directory on this machine.

    `is_foreign` means that another user owns it, so the daemon may have access although this process does not.
    `sync_s` is the median latency of a small write with fsync, or None if it was not measured.
    """

    path: str
    node: str
    is_master: bool
    exists: bool
    is_writable: bool = True
    device: int = 0
    capacity: int = 0
    free: int = 0
    files_left: int = 1 << 40
    file_system: str = ""
    mount_options: frozenset[str] = frozenset()
    is_spinning: bool | None = None
    sync_s: float | None = None
    error: str = ""
    is_foreign: bool = False
    is_hanging: bool = False
    missing_mount: str = ""


@dataclass(frozen=True, slots=True)
class MachineFacts:
    """The properties of this machine that `dfs doctor` checks.

    `descriptors` maps each daemon, and the current shell, to its open file limit. `loopback_names` maps host names of
    nodes to the loopback address that they resolve to here.
    """

    directories: tuple[DirectoryFacts, ...] = ()
    descriptors: Mapping[str, int] = field(default_factory=dict)
    swap_size: int = 0
    swappiness: int = 60
    overcommit: int = 0
    has_master: bool = False
    loopback_names: Mapping[str, str] = field(default_factory=dict)


# --- configuration


def diagnose_config(config: ClusterConfig, registered: Sequence[ServerInfo] = ()) -> Iterator[Finding]:
    """Check a valid cluster.ini for risky settings. The racks of `registered` servers override those in the file."""
    where = str(config.source)
    masters, servers = len(config.masters), len(config.chunk_servers)
    for text in config.warnings:
        what = text.removeprefix(f"{config.source}: ")
        if what != FSYNC_WARNING:  # which has its own code
            yield problem(
                Code.CONFIG_UNUSUAL,
                where,
                what,
                "this is valid but rarely intended",
                "change it unless it is deliberate",
            )
    if not config.warnings:
        nodes = f"{count_text(masters, 'master')}, {count_text(servers, 'chunk server')}"
        yield ok("config", where, f"{nodes}, replication {config.replication}")
    if not config.fsync:
        why = "a power failure loses acknowledged writes and can corrupt the masters' journals"
        yield problem(
            Code.FSYNC_DISABLED, where, "fsync = no", why, "set fsync = yes, then restart the daemons one at a time"
        )
    if config.is_on_network and not config.encrypt:
        todo = "remove encrypt = no from [cluster] on all machines, then restart the daemons one at a time"
        yield problem(
            Code.ENCRYPTION_DISABLED, where, "traffic between machines is not encrypted", PLAINTEXT_RISK, todo
        )
    yield from _check_layout(config, {server.name: server.rack for server in registered})


def _check_layout(config: ClusterConfig, actual_racks: Mapping[str, str]) -> Iterator[Finding]:
    where, servers = str(config.source), config.chunk_servers
    hosts = [host_of(server.address) for server in servers]
    racks = Counter(actual_racks.get(server.name, server.rack) for server in servers)
    wanted = config.replication
    if all(is_loopback(host) for host in (*hosts, *(host_of(master.address) for master in config.masters))):
        yield ok("layout", where, "all nodes are on this machine: fine for evaluation, but a single point of failure")
    elif servers:
        master_hosts = Counter(host_of(master.address) for master in config.masters)
        ((host, count),) = master_hosts.most_common(1)
        if len(config.masters) == 1 < len(set(hosts)):
            what = f"the only master is on one machine ({host})"
            why = "the loss of that machine costs all changes since the last metadata backup"
            yield problem(Code.MASTERS_SHARE_MACHINE, where, what, why, "run three masters on separate machines")
        elif 2 * count > len(config.masters) > 1:
            what = f"a majority of the masters is on one machine ({host})"
            why = "if that machine fails, the namespace cannot be read or changed"
            yield problem(Code.MASTERS_SHARE_MACHINE, where, what, why, "run each master on a separate machine")
        if wanted > 1 and len(set(hosts)) < min(wanted, len(servers)):
            machines = count_text(len(set(hosts)), "machine")
            what = f"{len(servers)} chunk servers are on {machines}, replication is {wanted}"
            todo = "use at least as many machines as replicas"
            yield problem(
                Code.SERVERS_SHARE_MACHINE, where, what, "one machine failure may lose two replicas of a chunk", todo
            )
    if wanted > 1 and len(servers) > wanted and len(racks) == 1:
        what = f"all {len(servers)} chunk servers are in one rack ({next(iter(racks))})"
        why = "one switch or power failure can make all replicas of a chunk unavailable"
        yield problem(
            Code.SINGLE_RACK, where, what, why, "set `rack` in each [chunk:NAME] section to the server's failure domain"
        )
    elif len(racks) > 1:
        summary = ", ".join(f"{name} {count}" for name, count in racks.items())
        yield ok("layout", where, f"{len(racks)} racks: {summary}")
    if 1 < wanted == len(servers):
        why = (
            "if a server fails, there is no spare to re-replicate to, so chunks stay under-replicated until it returns"
        )
        todo = "add a chunk server"
        yield problem(Code.NO_SPARE_SERVER, where, f"replication {wanted} with {len(servers)} chunk servers", why, todo)


def diagnose_secret(
    where: str, error: DfsError | None, *, is_directory_writable: bool = False, is_edited: bool = False
) -> Iterator[Finding]:
    """Check the secret file. `is_edited` means that it starts with a byte-order mark, as some editors add."""
    if error is not None:
        yield problem(
            Code.SECRET_UNUSABLE,
            where,
            error.message,
            "nodes reject clients without the secret, and any user who can read it has full access",
            "use the same file on every node: mode 0600 owned by the daemons' user, or 0640 with root and their group",
        )
    elif is_directory_writable:
        why = "they can replace the secret, which locks every node out at its next start"
        todo = f"run `chmod go-w {shell_quote(str(Path(where).parent))}`"
        yield problem(Code.SECRET_REPLACEABLE, where, "its directory is writable by other users", why, todo)
    elif is_edited:
        why = "the byte-order mark counts as part of the secret, so copies with and without it do not match"
        yield problem(
            Code.SECRET_EDITED, where, "begins with a byte-order mark", why, "copy the file itself from another node"
        )
    else:
        yield ok("secret", where, "readable, and protected from other users")


# --- this machine


def diagnose_machine(facts: MachineFacts, config: ClusterConfig) -> Iterator[Finding]:
    for directory in facts.directories:
        yield from _check_directory(directory, config)
    yield from _check_fsync_per_disk(facts.directories)
    yield from _check_shared_disks(facts.directories)
    if not all(is_loopback(host_of(server.address)) for server in config.chunk_servers):  # not a trial cluster
        yield from _check_servers_per_disk(facts.directories)
    for process, limit in facts.descriptors.items():
        if limit < DESCRIPTORS_MIN:
            why = "when file descriptors run out, connections are refused and disks appear to have failed"
            todo = "raise `ulimit -n` (LimitNOFILE in the unit) to 65536"
            yield problem(Code.OPEN_FILE_LIMIT_LOW, process, f"at most {limit} open files", why, todo)
        else:
            yield ok("limits", process, f"{limit} open files")
    if facts.has_master:
        yield from _check_memory(facts)
    for name, address in facts.loopback_names.items():
        why = "a node that listens there cannot be reached from other machines"
        todo = f"map {name} to its real address in /etc/hosts (the Debian installer writes 127.0.1.1)"
        yield problem(Code.HOST_IS_LOOPBACK, name, f"the host name resolves to {address} on this machine", why, todo)


def _check_memory(facts: MachineFacts) -> Iterator[Finding]:
    swaps = bool(facts.swap_size) and facts.swappiness > SWAPPINESS_MAX
    if facts.overcommit == 2:
        what = "2: memory overcommit is disabled"
        why = "a master forks to write checkpoints, and the fork fails when its state is large"
        yield problem(Code.OVERCOMMIT_DISABLED, "vm.overcommit_memory", what, why, "sysctl vm.overcommit_memory=0")
    if swaps:
        what = f"{facts.swappiness}, with {facts.swap_size >> 20} MiB of swap"
        why = "a master that is swapped out stalls and loses leadership"
        todo = "sysctl vm.swappiness=1, or swapoff -a on machines with masters"
        yield problem(Code.SWAP_ENABLED, "vm.swappiness", what, why, todo)
    if not swaps and facts.overcommit != 2:
        yield ok("memory", "this machine", "swap and overcommit settings are suitable for masters")


def _check_directory(directory: DirectoryFacts, config: ClusterConfig) -> Iterator[Finding]:
    where = f"{directory.node}: {directory.path}"
    misread = {str(path): looks_like for path, looks_like in config.misread_folders}
    if not directory.exists and directory.path in misread:
        why = f"the path looks like {misread[directory.path]}, so the daemon refuses to create it and does not start"
        yield problem(
            Code.DIRECTORY_UNUSABLE,
            where,
            "does not exist",
            why,
            "use a plain path, or create the directory if it is correct",
        )
        return
    if directory.missing_mount:
        why = "it held this directory at the last start, so the daemon does not use it"
        yield problem(Code.DIRECTORY_UNUSABLE, where, f"{directory.missing_mount} is not mounted", why, "mount it")
        return
    if not directory.exists:
        yield skipped("disk", where, "does not exist yet; the daemon creates it at its first start")
        return
    if directory.is_foreign:
        yield skipped("disk", where, "not checked: owned by another user; run as root to check it")
        return
    if directory.error or not directory.is_writable:
        why = "the daemon cannot start, or stops using this disk"
        todo = "repair or mount the disk, and chown the directory to the daemon's user"
        if directory.is_hanging:
            todo = "check the disk (dmesg, smartctl), and that its file system is not frozen"
        yield problem(Code.DIRECTORY_UNUSABLE, where, directory.error or "not writable by the current user", why, todo)
        return
    yield _check_free_space(directory, where, config)
    if directory.files_left < FILES_LEFT_MIN:
        what = f"{count_text(directory.files_left, 'free inode')} on the file system"
        why = "chunks are stored as files, so the disk is full when inodes run out, even with free space"
        yield problem(Code.INODES_LOW, where, what, why, "delete other files, or create a file system with more inodes")


def _check_fsync_per_disk(directories: Sequence[DirectoryFacts]) -> Iterator[Finding]:
    """Check fsync once per disk, even if several nodes share the disk."""
    by_disk: dict[int, list[DirectoryFacts]] = {}
    for directory in directories:
        if directory.exists and not directory.error and directory.is_writable:
            by_disk.setdefault(directory.device, []).append(directory)
    for shared in by_disk.values():
        nodes = names_text(dict.fromkeys(directory.node for directory in shared))
        yield _check_fsync(shared[0], f"{nodes}: the disk of {shared[0].path}")


def _check_free_space(directory: DirectoryFacts, where: str, config: ClusterConfig) -> Finding:
    if directory.is_master:
        return check_master_space(directory.node, directory.free, directory.capacity)
    file_system = directory.file_system or "unknown file system"
    shown = f"{size_text(directory.free)} of {size_text(directory.capacity)} free ({file_system})"
    left = directory.free - config.disk_reserve
    if left < config.chunk_size:
        what = f"full: {shown}, {size_text(config.disk_reserve)} of it reserved (disk_reserve)"
        todo = "free space with `dfs trash empty` and `dfs snapshot rm`, add a disk to data_dirs, or add a chunk server"
        return problem(Code.DIRECTORY_FULL, where, what, "the disk receives no new chunks", todo)
    if left < max(10 * config.chunk_size, directory.capacity // 20):
        why = "when a server fails, re-replication needs free space on the remaining servers"
        return problem(
            Code.DIRECTORY_NEARLY_FULL,
            where,
            f"nearly full: {shown}",
            why,
            "add a disk or a chunk server before it is full",
        )
    return ok("disk", where, shown)


def _check_fsync(directory: DirectoryFacts, where: str) -> Finding:
    """Check whether fsync is durable on a disk, based on its file system, mount options and measured latency."""
    fix = "put data_dir or data_dirs on a local disk"
    lost = "a power failure loses acknowledged writes"
    if directory.file_system in MEMORY_FILE_SYSTEMS:
        return problem(
            Code.FSYNC_NOT_DURABLE,
            where,
            f"in-memory file system ({directory.file_system})",
            f"{lost} and all other data on it",
            fix,
        )
    if directory.file_system in NETWORK_FILE_SYSTEMS:
        what = f"network file system ({directory.file_system})"
        return problem(
            Code.FSYNC_DOUBTFUL, where, what, "it is a single point of failure, and fsync may not be durable", fix
        )
    if bad := sorted(directory.mount_options & NO_BARRIERS):
        why = f"the disk's cache is never flushed: {lost}"
        return problem(Code.FSYNC_NOT_DURABLE, where, f"mounted with {bad[0]}", why, "remount without this option")
    if directory.sync_s is None:
        return skipped("fsync", where, "not measured: the file system does not support O_TMPFILE")
    rate = f"a write with fsync takes {_latency_text(directory.sync_s)}"
    limit_s = SYNC_FAST_SPINNING_S if directory.is_spinning else SYNC_FAST_S
    if directory.sync_s < limit_s:
        medium = "a hard disk (4 to 11 ms per rotation)" if directory.is_spinning else "any medium"
        why = f"a write cache acknowledges early; unless that cache is non-volatile, {lost}"
        todo = "disable the write cache (hdparm -W 0) or check its battery; for a virtual disk, check the host"
        return problem(Code.FSYNC_DOUBTFUL, where, f"{rate}: too fast for {medium}", why, todo)
    if directory.sync_s > SYNC_SLOW_S:
        why = "metadata changes wait for fsync on a majority of masters, and data writes wait for it on every replica"
        return problem(
            Code.FSYNC_SLOW, where, f"{rate}: slow", why, "use a faster disk, or stop other processes that write to it"
        )
    return ok("fsync", where, rate)


def _latency_text(seconds: float) -> str:
    return f"{seconds * 1000:.1f} ms" if seconds >= 1e-3 else f"{seconds * 1e6:.0f} µs"


def _check_shared_disks(directories: Sequence[DirectoryFacts]) -> Iterator[Finding]:
    by_disk: dict[tuple[str, int], list[DirectoryFacts]] = {}
    for directory in directories:
        if directory.exists and not directory.error and not directory.is_master:
            by_disk.setdefault((directory.node, directory.device), []).append(directory)
    for (node, _), shared in by_disk.items():
        if len(shared) > 1:
            what = f"{', '.join(directory.path for directory in shared[:NAMES_MAX])} are on one disk"
            why = "they share space and bandwidth and fail together, so the extra directories have no benefit"
            yield problem(Code.DIRECTORIES_SHARE_DISK, node, what, why, "list one directory per disk in data_dirs")


def _check_servers_per_disk(directories: Sequence[DirectoryFacts]) -> Iterator[Finding]:
    by_disk: dict[int, set[str]] = {}
    for directory in directories:
        if directory.exists and not directory.error and not directory.is_master:
            by_disk.setdefault(directory.device, set()).add(directory.node)
    for nodes in by_disk.values():
        if len(nodes) > 1:
            what, why = "these chunk servers store data on one disk", "its failure is the loss of several servers"
            todo = "check that all disks are mounted, and give each chunk server a disk of its own"
            yield problem(Code.SERVERS_SHARE_DISK, names_text(nodes), what, why, todo)
