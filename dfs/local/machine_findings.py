"""Judge the configuration and this machine (dfs.local.machine measures it): layout, secret, disks, limits, memory."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field

from dfs.config import ClusterConfig, host_of, is_loopback
from dfs.errors import DfsError
from dfs.formatting import count_text, size_text
from dfs.local import findings
from dfs.local.findings import Finding, duration_text, fail, names_text, ok, warn

SYNC_FAST_S = 10e-6  # no medium keeps a synced write in less: something on the way only says so
SYNC_FAST_SPINNING_S = 1e-3  # a disk turns once in 4 to 11 ms
SYNC_SLOW_S = 0.05  # every change of names waits for it
MASTER_FREE_WARN, MASTER_FREE_FAIL = 1 << 30, 128 << 20  # bytes: the journal and two checkpoints must fit
FILES_LEFT_MIN = 10_000  # inodes
DESCRIPTORS_MIN = 4096 + 256  # of a daemon: connections and files
SWAPPINESS_MAX = 10
MEMORY_FILE_SYSTEMS = frozenset({"tmpfs", "ramfs"})
NETWORK_FILE_SYSTEMS = frozenset({"nfs", "nfs4", "cifs", "smb3", "9p", "fuse.sshfs", "ceph", "glusterfs"})
NO_BARRIERS = frozenset({"nobarrier", "barrier=0"})


# --- facts of this machine


@dataclass(frozen=True, slots=True)
class FolderFacts:
    """A data directory on this machine.

    `is_foreign`: it belongs to another user, whose daemon may well use what this one cannot. `sync_s`: the median time
    of a small synced write, None: not measured.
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


@dataclass(frozen=True, slots=True)
class MachineFacts:
    """This machine. `descriptors`: the limit on open files by who has it. `loopback_names`: names of nodes that lead
    to a loopback address here, and that address."""

    folders: tuple[FolderFacts, ...] = ()
    descriptors: Mapping[str, int] = field(default_factory=dict)
    swap_size: int = 0
    swappiness: int = 60
    overcommit: int = 0
    has_master: bool = False
    loopback_names: Mapping[str, str] = field(default_factory=dict)


# --- configuration


def judge_config(config: ClusterConfig) -> Iterator[Finding]:
    """Judge what a correct cluster.ini says."""
    where = str(config.source)
    masters, servers = len(config.masters), len(config.chunk_servers)
    for text in config.warnings:
        what = text.removeprefix(f"{config.source}: ")
        if not what.startswith("fsync"):
            yield warn("config", where, what, "it is legal, and rarely meant", "change it, or know why not")
    if not config.warnings:
        nodes = f"{count_text(masters, 'master')}, {count_text(servers, 'chunk server')}"
        yield ok("config", where, f"{nodes}, replication {config.replication}")
    if not config.fsync:
        why = "a power cut loses writes that were acknowledged, and can damage the masters' journals"
        yield warn("fsync", where, "fsync = no", why, "set fsync = yes, restart the daemons one at a time")
    yield from _judge_layout(config)


def _judge_layout(config: ClusterConfig) -> Iterator[Finding]:
    where, servers = str(config.source), config.chunk_servers
    hosts = [host_of(server.address) for server in servers]
    racks = Counter(server.rack for server in servers)
    wanted = config.replication
    if all(is_loopback(host) for host in (*hosts, *(host_of(master.address) for master in config.masters))):
        yield ok("layout", where, "all nodes are on this machine: good for trying out, it survives no machine's death")
    elif servers:
        master_hosts = Counter(host_of(master.address) for master in config.masters)
        crowded = [host for host, count in master_hosts.items() if 2 * count > len(config.masters) > 1]
        if crowded:
            what = f"a majority of the masters is on one machine ({crowded[0]})"
            why = "its death stops every change and every read of names"
            yield warn("layout", where, what, why, "put each master on a machine of its own")
        if wanted > 1 and len(set(hosts)) < min(wanted, len(servers)):
            machines = count_text(len(set(hosts)), "machine")
            what = f"{len(servers)} chunk servers are on {machines}, replication is {wanted}"
            todo = "give chunk servers of one machine the same rack, and have more machines than replicas"
            yield warn("layout", where, what, "two replicas of a chunk may be on one machine and die together", todo)
    if wanted > 1 and len(servers) > wanted and len(racks) == 1:
        what = f"all {len(servers)} chunk servers are in one rack ({next(iter(racks))})"
        why = "one switch or one power line takes all replicas of a chunk"
        yield warn("layout", where, what, why, "set rack = … in each [chunk:NAME] section by what fails together")
    elif len(racks) > 1:
        told = ", ".join(f"{name} {count}" for name, count in racks.items())
        yield ok("layout", where, f"{len(racks)} racks: {told}")
    if 1 < wanted == len(servers):
        why = "when one is lost, no other can take its replicas: everything stays under-replicated until it is back"
        todo = "add a chunk server"
        yield warn("layout", where, f"replication {wanted} with {len(servers)} chunk servers", why, todo)


def judge_secret(
    where: str, error: DfsError | None, *, is_folder_open: bool = False, is_edited: bool = False
) -> Iterator[Finding]:
    """Say what is wrong with a secret file; `is_edited`: an editor put a byte-order mark before the secret."""
    if error is not None:
        yield fail(
            "secret",
            where,
            error.message,
            "without it no node lets this one in, and whoever reads it is inside",
            "the same file on every node, with mode 0600 and the daemons' user as owner, or 0640, root and their group",
        )
    elif is_folder_open:
        why = "they can replace the file, and lock every node out at its next start"
        yield warn("secret", where, "its folder can be written by others", why, "chmod go-w the folder")
    elif is_edited:
        why = "the mark counts as a part of the secret: a copy without it is another one, which no node here knows"
        yield warn("secret", where, "begins with a byte-order mark", why, "copy the file itself from another node")
    else:
        yield ok("secret", where, "readable, and not by strangers")


# --- this machine


def judge_machine(facts: MachineFacts, config: ClusterConfig) -> Iterator[Finding]:
    for folder in facts.folders:
        yield from _judge_folder(folder, config)
    yield from _judge_syncs(facts.folders)
    yield from _judge_shared_disks(facts.folders)
    for who, limit in facts.descriptors.items():
        if limit < DESCRIPTORS_MIN:
            why = "when they are used up, connections are refused and disks look broken"
            todo = "raise `ulimit -n` (LimitNOFILE in the unit) to 65536"
            yield warn("limits", who, f"at most {limit} open files", why, todo)
        else:
            yield ok("limits", who, f"{limit} open files")
    if facts.has_master:
        yield from _judge_memory(facts)
    for name, address in facts.loopback_names.items():
        why = "a node that listens there cannot be reached from other machines"
        todo = f"in /etc/hosts, give {name} its real address (Debian's installer writes 127.0.1.1)"
        yield warn("ports", name, f"on this machine that name leads to {address}", why, todo)


def _judge_memory(facts: MachineFacts) -> Iterator[Finding]:
    swaps = bool(facts.swap_size) and facts.swappiness > SWAPPINESS_MAX
    if facts.overcommit == 2:
        what = "2: the kernel promises no memory that it does not have"
        why = "a master writes checkpoints from a forked copy of itself; the fork fails when the state is large"
        yield warn("memory", "vm.overcommit_memory", what, why, "sysctl vm.overcommit_memory=0")
    if swaps:
        what = f"{facts.swappiness}, with {facts.swap_size >> 20} MiB of swap"
        why = "a master that is swapped out stands still, and loses the leadership"
        todo = "sysctl vm.swappiness=1, or swapoff -a on machines with masters"
        yield warn("memory", "vm.swappiness", what, why, todo)
    if not swaps and facts.overcommit != 2:
        yield ok("memory", "this machine", "swapping and overcommit do not harm masters")


def _judge_folder(folder: FolderFacts, config: ClusterConfig) -> Iterator[Finding]:
    where = f"{folder.node}: {folder.path}"
    misread = {str(path): looks_like for path, looks_like in config.misread_folders}
    if not folder.exists and folder.path in misread:
        why = f"it looks like {misread[folder.path]}, so its daemon does not make it, and does not start"
        yield fail("disk", where, "not there", why, "write a plain path, or make the folder if it is meant so")
        return
    if not folder.exists:
        yield ok("disk", where, "not there yet: it is made at the first start")
        return
    if folder.is_foreign:
        yield ok("disk", where, "not measured: it belongs to another user; root can look")
        return
    if folder.error or not folder.is_writable:
        why = "its daemon cannot start, or takes this disk out of use"
        todo = "mend or mount the disk; chown the folder to the user of the daemon"
        yield fail("disk", where, folder.error or "this user cannot write there", why, todo)
        return
    yield _judge_room(folder, where, config)
    if folder.files_left < FILES_LEFT_MIN:
        what = f"{count_text(folder.files_left, 'more file fits', 'more files fit')} on the file system"
        why = "every chunk is a file; without inodes the disk is full, whatever space is left"
        yield warn("disk", where, what, why, "make a file system with more inodes, or delete other files")


def _judge_syncs(folders: Sequence[FolderFacts]) -> Iterator[Finding]:
    """Judge each disk once, however many nodes have their folders on it."""
    by_disk: dict[int, list[FolderFacts]] = {}
    for folder in folders:
        if folder.exists and not folder.error and folder.is_writable:
            by_disk.setdefault(folder.device, []).append(folder)
    for shared in by_disk.values():
        nodes = names_text(dict.fromkeys(folder.node for folder in shared))
        yield _judge_sync(shared[0], f"{nodes}: the disk of {shared[0].path}")


def _judge_room(folder: FolderFacts, where: str, config: ClusterConfig) -> Finding:
    shown = (
        f"{size_text(folder.free)} of {size_text(folder.capacity)} free ({folder.file_system or 'unknown file system'})"
    )
    if folder.is_master:
        if folder.free >= MASTER_FREE_WARN:
            return ok("disk", where, shown)
        make, why = fail if folder.free < MASTER_FREE_FAIL else warn, "a master whose journal cannot be written stops"
        return make("disk", where, shown, why, "free space, or move data_dir to a larger disk")
    left = folder.free - config.disk_reserve
    if left < config.chunk_size:
        what = f"full: {shown}, {size_text(config.disk_reserve)} of it kept (disk_reserve)"
        todo = "free space with `dfs expunge`, add a disk to data_dirs, or add a chunk server"
        return fail("disk", where, what, "no new chunk goes there", todo)
    if left < max(10 * config.chunk_size, folder.capacity // 20):
        why = "repair needs room on the servers that are left when one is lost"
        return warn("disk", where, f"nearly full: {shown}", why, "add a disk or a chunk server before it is full")
    return ok("disk", where, shown)


def _judge_sync(folder: FolderFacts, where: str) -> Finding:
    """Judge whether what is synced there is safe from a power cut, by what the medium can do."""
    topic, doing = "fsync", "put data_dir(s) on a local disk"
    lost = "a power cut loses writes that were acknowledged"
    if folder.file_system in MEMORY_FILE_SYSTEMS:
        return fail(topic, where, f"it lies in memory ({folder.file_system})", f"{lost}: all of them", doing)
    if folder.file_system in NETWORK_FILE_SYSTEMS:
        what = f"it is on a network ({folder.file_system})"
        return warn(topic, where, what, "one failure takes all, and syncs lie", doing)
    if bad := sorted(folder.mount_options & NO_BARRIERS):
        why = f"the disk's cache is never flushed: {lost}"
        return fail(topic, where, f"mounted with {bad[0]}", why, "mount it without")
    if folder.sync_s is None:
        return ok(topic, where, "not measured: this file system has no unnamed files")
    rate = f"a synced write takes {duration_text(folder.sync_s)}"
    limit_s = SYNC_FAST_SPINNING_S if folder.is_spinning else SYNC_FAST_S
    if folder.sync_s < limit_s:
        medium = "a spinning disk, which turns once in 4 to 11 ms" if folder.is_spinning else "any medium"
        why = f"a cache says that it is done before it is. Unless that cache survives a power cut, {lost}"
        todo = "switch the write cache off (hdparm -W 0), or be sure of its battery; for virtual disks, of the host"
        return warn(topic, where, f"{rate}: too fast for {medium}", why, todo)
    if folder.sync_s > SYNC_SLOW_S:
        why = "every change of names waits for it on a majority of masters, every put on each server of its chain"
        return warn(topic, where, f"{rate}: slow", why, "a disk with fast syncs; is something else writing to it?")
    return ok(topic, where, rate)


def _judge_shared_disks(folders: Sequence[FolderFacts]) -> Iterator[Finding]:
    by_disk: dict[tuple[str, int], list[FolderFacts]] = {}
    for folder in folders:
        if folder.exists and not folder.error and not folder.is_master:
            by_disk.setdefault((folder.node, folder.device), []).append(folder)
    for (node, _), shared in by_disk.items():
        if len(shared) > 1:
            what = f"{', '.join(folder.path for folder in shared[: findings.NAMES_MAX])} are on one disk"
            why = "they fill, slow down and die together; more folders on one disk bring nothing"
            yield warn("disk", node, what, why, "one folder for each disk in data_dirs")
