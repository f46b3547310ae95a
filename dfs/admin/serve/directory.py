"""Create, lock and check the directory of `dfs serve`, and adapt it after a move, a restore or a change of user.

Besides cluster.ini, the secret and the nodes' data, the directory has `initialized` (so that a lost chunk directory or
secret is not created again), `last-start` (dfs.runtime.data_mounts) and `run` (the lock, and the dashboard's address).
"""

import contextlib
import fcntl
import os
import stat
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from dfs.admin.local.cluster import locked
from dfs.admin.local.new_cluster import SECRET_NAME
from dfs.admin.local.node_disks import has_node_data, refuse_missing_disks
from dfs.admin.local.ports import free_ports, reserve_ports
from dfs.admin.local.served import USER_FILE
from dfs.admin.serve.layout import (
    CONFIG_NAME,
    PORT_COUNT,
    RUN_DIRECTORY,
    first_config,
    internal_addresses,
    is_standalone,
    with_addresses,
)
from dfs.chunk.master_addresses import ADDRESS_FILE
from dfs.chunk.storage import identity
from dfs.config import ClusterConfig, decode_text, load_config
from dfs.errors import ConfigError, DfsError
from dfs.master.admin.data_directory import RAFT_DIRECTORY
from dfs.net.address_file import load_addresses
from dfs.net.security.secret_file import make_secret, secret_mode_for
from dfs.net.sockets import NAME_WAIT_S, is_own_address
from dfs.raft.storage import records
from dfs.rules.addresses import split_address
from dfs.rules.formatting import shell_quote
from dfs.runtime.data_mounts import (
    NEW_DISK_FILE,
    STAMP_FILE,
    find_unmounted,
    forget_mounts,
    refuse_unmounted,
    remember_mounts,
)
from dfs.runtime.log import get_logger
from dfs.system import presence
from dfs.system.files import Sync, make_directory, opened_fd, publish_file

INITIALIZED_FILE: Final = "initialized"
# All that a new directory may hold.
_NO_DATA: Final = frozenset({"lost+found", NEW_DISK_FILE, STAMP_FILE, RUN_DIRECTORY, SECRET_NAME})
_MINIO: Final = ".minio.sys"
_BITNAMI_VOLUME: Final = Path("/bitnami/minio")

log = get_logger(__name__)


@dataclass(frozen=True, slots=True)
class Machine:
    """A cluster, and the names of its nodes that have an address of this machine."""

    config: ClusterConfig
    nodes: Sequence[str]

    @property
    def chunk_directories(self) -> list[Path]:
        return [path for it in self.config.chunk_servers if it.name in self.nodes for path in it.data_dirs]

    @property
    def master_directories(self) -> list[Path]:
        return [it.data_dir for it in self.config.masters if it.name in self.nodes]

    @property
    def is_initialized(self) -> bool:
        return presence.exists(self.config.source.with_name(INITIALIZED_FILE))

    @property
    def is_new(self) -> bool:
        """Whether no node has started from this directory yet."""
        return not (self.is_initialized or has_node_data(self.config))

    def mark_initialized(self) -> None:
        """Record, outside the nodes' directories, that the nodes have started and may hold data from now on."""
        if not self.is_initialized:
            publish_file(self.config.source.with_name(INITIALIZED_FILE), b"", Sync.FULL)

    @property
    def is_alone(self) -> bool:
        """Whether no other machine can be part of the cluster, whatever cluster.ini has been changed to."""
        return is_standalone(self.config) and not any(
            load_addresses(path / ADDRESS_FILE) for path in self.chunk_directories
        )


@contextlib.contextmanager
def opened(directory: Path, *, accepts_copy: bool = False, creates: bool = True) -> Iterator[Machine]:
    """Make a directory ready for its nodes to start, and keep it locked; raise `ConfigError` or `Overloaded`."""
    path = directory / CONFIG_NAME
    with contextlib.ExitStack() as stack:
        try:
            refuse_unmounted(find_unmounted([directory]))
            if not os.path.lexists(path):
                if not creates:
                    raise _no_cluster(directory)
                _create(directory)
            _require_access(path, os.R_OK, directory)
            config = load_config(path)
            _check_disks(_machine_of(config), creates=creates)
            make_directory(config.run_dir)
            _require_access(config.run_dir, os.W_OK, directory)
            stack.enter_context(locked(config.run_dir))
            machine = _prepare(load_config(path), accepts_copy=accepts_copy)  # the last holder may have changed it
            remember_mounts(directory)
        except OSError as error:
            if isinstance(error, DfsError):
                raise
            raise _unusable(Path(error.filename or directory), error, directory) from None
        yield machine


def _no_cluster(directory: Path) -> ConfigError:
    return ConfigError(
        f"{directory} holds no cluster, and --no-create or DFS_NO_CREATE is set; mount its disk or volume. To create a "
        "cluster, start once without that option"
    )


def _check_disks(machine: Machine, *, creates: bool) -> None:
    """Raise `ConfigError` if a node lacks its disk. `new-disk` in the directory applies to the nodes below it too."""
    directory = machine.config.source.parent
    if not creates and machine.is_new:
        raise _no_cluster(directory)
    if presence.exists(directory / NEW_DISK_FILE):
        for path in (*machine.master_directories, *machine.chunk_directories):
            if path.is_relative_to(os.path.normpath(directory)):
                forget_mounts(path)
    refuse_missing_disks(machine.config, machine.nodes)


def refuse_unused_volume(directory: Path) -> None:
    """Raise `ConfigError` if the volume is where Bitnami's image has it. The data would be lost with the container."""
    if os.path.lexists(_BITNAMI_VOLUME) and not directory.is_relative_to(_BITNAMI_VOLUME):
        raise ConfigError(
            f"{_BITNAMI_VOLUME} exists, but the data would be stored in {directory}; remove that mount, and mount a "
            f"new volume at {directory}"
        )


def refuse_minio_data(directory: Path) -> None:
    if os.path.lexists(directory / _MINIO):
        raise ConfigError(
            f"{directory} holds MinIO's data, which dfs cannot read in place; use an empty directory, and copy the "
            "objects (see `dfs help from-minio`)"
        )


def _create(directory: Path) -> None:
    make_directory(directory)
    names = {entry.name for entry in directory.iterdir()}
    if CONFIG_NAME in names:  # another `dfs serve` was faster
        return
    refuse_minio_data(directory)
    if others := [name for name in names - _NO_DATA if not name.startswith(".")]:
        raise ConfigError(
            f"{directory} contains {min(others)!r} but no {CONFIG_NAME}. If it held a cluster, restore that file. "
            "Otherwise use an empty directory: dfs stores data in its own format, and `dfs put -r` imports files. "
            "Create buckets with --bucket, or with MINIO_DEFAULT_BUCKETS for `dfs server`"
        )
    _require_access(directory, os.W_OK, directory)
    with contextlib.suppress(FileExistsError):
        text = first_config(free_ports(PORT_COUNT))
        publish_file(directory / CONFIG_NAME, text.encode(), Sync.FULL, overwrite=False)
        log.info("cluster_created", config=directory / CONFIG_NAME)


def _machine_of(config: ClusterConfig) -> Machine:
    return Machine(config, [name for name, it in config.nodes.items() if is_own_address(it.address, NAME_WAIT_S)])


def _prepare(config: ClusterConfig, *, accepts_copy: bool) -> Machine:
    machine = _machine_of(config)
    if not machine.nodes:
        raise ConfigError(f"no node in {config.source} has an address of this machine; correct the addresses")
    raft_directories = [path / RAFT_DIRECTORY for path in machine.master_directories]
    for path in (*raft_directories, *machine.chunk_directories):
        _refuse_running_node(path)
    chunk_copies = [path for path in machine.chunk_directories if identity.is_copy(path)]
    copies = [*(path for path in raft_directories if records.is_copy(path / "log", fsync=config.fsync)), *chunk_copies]
    if copies and not (accepts_copy or machine.is_alone):
        raise ConfigError(
            f"{copies[0]} is a copy, and this cluster has grown beyond one machine, so the original may have newer "
            "data or still be running. If the original is gone for good, start once with --accept-copy "
            "(see 'Copies of the directory' in `dfs help reference/deployment`)"
        )
    _check_files(machine, is_restored=bool(copies))
    _prepare_secret(machine)
    if machine.is_alone:
        _refuse_missing_chunks(machine)
        if copies:
            log.warning("copy_accepted", action="revoke again any access key that was revoked after the copy was made")
        machine = Machine(_with_free_ports(config, is_restored=bool(copies)), machine.nodes)
    for path in chunk_copies:
        (path / identity.MOVED_FILE).touch()
    return machine


def _refuse_running_node(directory: Path) -> None:
    """Raise `ConfigError` if something else has started this node, so that its ports are not replaced."""
    with contextlib.suppress(FileNotFoundError), opened_fd(directory / identity.LOCK_FILE, os.O_RDONLY) as fd:
        try:
            fcntl.flock(fd, fcntl.LOCK_SH | fcntl.LOCK_NB)
        except BlockingIOError:
            raise ConfigError(
                f"{directory} is in use by a running node; stop it first, with `dfs down` if `dfs up` started it"
            ) from None


def _refuse_missing_chunks(machine: Machine) -> None:
    """Do not replace the only chunk server by an empty one: its writes would be lost when the real disk returns."""
    disks, names = machine.chunk_directories, (identity.IDENTITY_FILE, NEW_DISK_FILE)
    if machine.is_initialized and disks and not any(presence.exists(disk / name) for disk in disks for name in names):
        raise ConfigError(
            f"{disks[0]} held the only copy of the data, but has no {identity.IDENTITY_FILE}; mount its disk or "
            f"restore a backup. To continue without that data, run `mkdir -p {shell_quote(str(disks[0]))} && touch "
            f"{shell_quote(str(disks[0] / NEW_DISK_FILE))}`"
        )


def _with_free_ports(config: ClusterConfig, *, is_restored: bool) -> ClusterConfig:
    """Replace the ports if one is taken. A copy always gets new ones.

    All copies share the secret, so only random ports keep a client of a stopped copy from reaching another.
    """
    addresses = internal_addresses(config)
    if reserve_ports(addresses) and not is_restored:
        return config
    old = {split_address(address)[1] for address in addresses}
    ports = [port for port in free_ports(2 * len(addresses), is_random=True) if port not in old]
    new = {address: f"{address.rpartition(':')[0]}:{port}" for address, port in zip(addresses, ports, strict=False)}
    text = with_addresses(decode_text(config.source.read_bytes()), new)
    publish_file(config.source, text.encode(), Sync.FULL, mode=stat.S_IMODE(config.source.stat().st_mode))
    log.info("ports_changed", addresses=",".join(new.values()), why="restored copy" if is_restored else "port in use")
    return load_config(config.source)


def _prepare_secret(machine: Machine) -> None:
    """Create the secret of a new cluster, or make it private again after a restore or a volume's `fsGroup`."""
    path = machine.config.secret_file
    if not presence.exists(path):
        if not machine.is_alone:
            raise ConfigError(f"the secret file {path} does not exist; copy it from another machine of the cluster")
        if machine.is_initialized:
            raise ConfigError(
                f"the secret file {path} does not exist; restore it. If it is lost, create another with "
                f"`(umask 077; head -c 32 /dev/urandom | base64 >{shell_quote(str(path))})`. No data depends on it, "
                "but each generated access key then needs `dfs key rotate`"
            )
        make_secret(path)
        log.info("secret_created", file=path)
    status = path.stat()
    if secret_mode_for(stat.S_IMODE(status.st_mode), status.st_uid, os.geteuid()) is not None:
        try:
            path.chmod(0o600)
        except PermissionError:  # another user owns it
            publish_file(path, path.read_bytes(), Sync.FULL)
        log.warning("secret_file_made_private", file=path, old_mode=f"{stat.S_IMODE(status.st_mode):04o}")


def _check_files(machine: Machine, *, is_restored: bool) -> None:
    """After a restore or a change of user, check that the nodes can use every file, or they would report it lost."""
    record, user = machine.config.run_dir / USER_FILE, f"{os.geteuid()}\n".encode()
    with contextlib.suppress(FileNotFoundError, PermissionError):
        if not is_restored and record.read_bytes() == user:
            return
    record.unlink(missing_ok=True)
    pending = [path for path in (*machine.master_directories, *machine.chunk_directories) if presence.exists(path)]
    for path in pending:
        with contextlib.suppress(PermissionError):
            path.chmod(0o700)
    while pending:
        path = pending.pop()
        is_directory = presence.is_dir(path)
        _require_access(path, os.R_OK | os.W_OK | (os.X_OK if is_directory else 0), machine.config.source.parent)
        if is_directory:
            pending += (
                entry for entry in path.iterdir() if entry.name != "lost+found" and not presence.is_symlink(entry)
            )
    publish_file(record, user, Sync.NONE)


def _require_access(path: Path, wanted: int, directory: Path) -> None:
    if presence.exists(path) and not os.access(path, wanted):
        is_read_only = os.statvfs(path).f_flag & os.ST_RDONLY
        error = OSError("Read-only file system") if is_read_only else PermissionError("Permission denied")
        raise _unusable(path, error, directory)


def _unusable(path: Path, error: OSError, directory: Path) -> ConfigError:
    text = f"user {os.geteuid()} cannot use {path}: {error.strerror or error}"
    if isinstance(error, PermissionError):
        quoted, owner = shell_quote(str(directory)), f"{os.geteuid()}:{os.getegid()}"
        create = "" if os.path.lexists(directory) else f"mkdir -p {quoted} && "
        text += f"; run as root: {create}chown -R {owner} {quoted} && chmod -R u+rwX {quoted}"
    return ConfigError(text)
