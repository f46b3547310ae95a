"""Find the copies of the metadata that this machine can reach. Nothing is changed.

Data directories are read only on this machine, one at a time, which takes as much memory as a master.
"""

import contextlib
import glob
import tempfile
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path
from typing import Final

from dfs.admin.local import backup_restore
from dfs.admin.recovery.copies import CopyKind, MetadataCopy
from dfs.admin.recovery.inventory import MAY_BE_LOADING, Inventory, MasterCondition, Presence
from dfs.client.local_files import local_error
from dfs.config import ClusterConfig, MasterConfig
from dfs.errors import AuthenticationFailed, ConfigError, DfsError
from dfs.master.admin.data_directory import RAFT_DIRECTORY, is_set_aside
from dfs.master.admin.export import read_export
from dfs.master.admin.state_summary import summarize_directory
from dfs.master.raft_state import MasterState
from dfs.master.state.queries.lineage import summarize
from dfs.net import messages as m
from dfs.net.blocking.channel import Channel, expect
from dfs.net.security.auth import ClusterKey
from dfs.net.sockets import is_own_address
from dfs.raft.checksums import load_exclusion
from dfs.runtime.clock import Deadline
from dfs.runtime.data_mounts import find_unmounted
from dfs.system import presence

STATUS_TIMEOUT_S: Final = 5.0
SUMMARY_TIMEOUT_S: Final = 1800.0  # a master without a leader loads its whole state


def take_inventory(
    config: ClusterConfig,
    key: ClusterKey,
    backups: backup_restore.Search,
    *,
    paths: Sequence[Path] = (),
    is_wanted: Callable[[m.BackupFile], bool] = lambda _: True,
) -> Inventory:
    """Load each copy in turn: the backups that are wanted, the exports or directories in `paths`, and the masters.

    The masters come last, so that no other copy of a working cluster seems to be ahead of them.
    """
    copies: list[MetadataCopy] = []
    unread = {f"chunk server {name}": reason for name, reason in backups.unreachable.items()}
    for backup in filter(is_wanted, backups.backups):
        try:
            state = backup_restore.read(backups, backup, key, scratch_directory(config))
            copies.append(MetadataCopy(CopyKind.BACKUP, summarize(state.parts), backup=backup))
        except DfsError as error:
            unread[f"backup {backup.id}"] = error.message
    own = {master.data_dir.resolve() for master in config.masters if is_own_address(master.address)}
    for path in dict.fromkeys([*(path.absolute() for path in paths), *_other_directories(config)]):
        try:
            copies += [] if path.resolve() in own else [_read_path(path)]
        except DfsError as error:
            unread[str(path)] = error.message
    for path, point in find_unmounted(master.data_dir for master in config.masters).items():
        unread[str(path)] = f"{point} is not mounted; mount it, and run this command again"
    masters = _masters(config, key)
    outvoted = [copy.path for copy in copies if copy.path is not None and _is_outvoted(copy.path)]
    return Inventory(masters, (*(master.copy for master in masters if master.copy), *copies), unread, outvoted)


def _is_outvoted(path: Path) -> bool:
    """Return whether a data directory, or a Raft directory that was set aside, failed a comparison of checksums."""
    with contextlib.suppress(OSError):
        return bool(load_exclusion(path / RAFT_DIRECTORY) or load_exclusion(path))
    return False


def scratch_directory(config: ClusterConfig) -> Path:
    """Return a directory for an unnamed copy of a backup, preferably on a disk that is meant to hold the metadata."""
    for master in config.masters:
        for path in (master.data_dir, master.data_dir.parent):
            with contextlib.suppress(OSError), tempfile.TemporaryFile(dir=path):
                return path
    return Path(tempfile.gettempdir())


def read_export_file(path: Path) -> MasterState:
    try:
        with path.open("rb") as source:
            return read_export(source, str(path))
    except OSError as error:
        raise local_error(error, "read", path) from None


def _read_path(path: Path, master: MasterConfig | None = None) -> MetadataCopy:
    if master is None and not presence.is_dir(path):
        return MetadataCopy(CopyKind.EXPORT, summarize(read_export_file(path).parts), path)
    return MetadataCopy(CopyKind.DIRECTORY, summarize_directory(path), path, master)


def _other_directories(config: ClusterConfig) -> Iterator[Path]:
    """Yield the states at and beside each data_dir: set aside by dfs, or renamed by hand to a name such as m1.old."""
    for master in config.masters:
        data_dir = master.data_dir
        with contextlib.suppress(OSError):
            renamed = sorted(data_dir.parent.glob(f"{glob.escape(data_dir.name)}[._~-]*"))
            for directory in (data_dir, *renamed):
                is_other = any(directory == other.data_dir for other in config.masters if other is not master)
                if not is_other and presence.is_dir(directory):
                    yield from [directory] if presence.is_dir(directory / RAFT_DIRECTORY / "log") else []
                    yield from (it for it in sorted(directory.iterdir()) if is_set_aside(it.name))


def _masters(config: ClusterConfig, key: ClusterKey) -> tuple[MasterCondition, ...]:
    with ThreadPoolExecutor(max(1, len(config.masters)), "dfs-recover") as pool:
        answers = list(pool.map(lambda master: _ask(master, key), config.masters))
    found = [
        _read_stopped(answer.master) if answer.presence is Presence.SILENT and answer.is_local else answer
        for answer in answers
    ]
    return tuple(_ask(it.master, key) if it.is_leader else it for it in found)  # the leader is asked last


def _ask(master: MasterConfig, key: ClusterKey) -> MasterCondition:
    is_local, role = is_own_address(master.address), ""
    try:
        deadline = Deadline.after(STATUS_TIMEOUT_S)
        with contextlib.closing(Channel.connect(master.address, key, deadline)) as channel:
            status = expect(channel.call(m.GetMasterStatus(), deadline), m.GetMasterStatusReply).master
            if status.name != master.name:
                return MasterCondition(master, is_local, Presence.SILENT, problem=f"{status.name} has its address")
            role = status.role
            reply = expect(channel.call(m.SummarizeState(), Deadline.after(SUMMARY_TIMEOUT_S)), m.SummarizeStateReply)
            cluster = _cluster_status(channel) if role == "leader" else None
    except DfsError as error:
        is_running = bool(role) or isinstance(error, AuthenticationFailed)
        seen = Presence.RUNNING if is_running else Presence.SILENT
        return MasterCondition(master, is_local, seen, role, problem=error.message)
    copy = MetadataCopy(CopyKind.RUNNING, reply.summary, master=master)
    found = MasterCondition(master, is_local, Presence.RUNNING, role, copy, is_excluded=bool(status.excluded))
    if cluster is None:
        return found
    copies, has_strays = _newer_copies(cluster), bool(cluster.stray_count)
    return replace(found, newer_copies=copies, has_strays=has_strays, is_unconfirmed=cluster.is_unconfirmed)


def _cluster_status(leader: Channel) -> m.GetClusterStatusReply:
    return expect(leader.call(m.GetClusterStatus(), Deadline.after(STATUS_TIMEOUT_S)), m.GetClusterStatusReply)


def _newer_copies(status: m.GetClusterStatusReply) -> tuple[m.NewerCopy, ...]:
    if (rollback := status.rollback) is None:
        return status.backup.newer_copies
    lost = m.NewerCopy(f"the state that chunk server {rollback.server} saw before the rollback", rollback.lost_ms)
    return lost, *status.backup.newer_copies


def _read_stopped(master: MasterConfig) -> MasterCondition:
    """Describe a master of this machine that does not respond."""
    copy, found, problem = None, Presence.STOPPED, ""
    try:
        if presence.exists(master.data_dir / RAFT_DIRECTORY):
            copy = _read_path(master.data_dir, master)
    except ConfigError:
        found, problem = Presence.RUNNING, MAY_BE_LOADING
    except DfsError as error:
        problem = error.message
    except OSError as error:
        problem = f"cannot read {master.data_dir}: {error.strerror}"
    is_excluded = _is_outvoted(master.data_dir)
    return MasterCondition(master, is_local=True, presence=found, copy=copy, problem=problem, is_excluded=is_excluded)
