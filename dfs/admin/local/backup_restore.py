"""Rebuild the masters' data directories from a metadata backup on the chunk servers (docs/admin/recovery.md).

A running chunk server is asked over the network. The data directories of a stopped one are read directly if they are on
this machine. Nothing on a chunk server is modified, so a restore can be repeated with the same or another backup.
"""

import contextlib
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from dfs.chunk.storage.backups import backup_path, backups_in, is_intact
from dfs.chunk.storage.identity import IDENTITY_FILE
from dfs.config import ChunkServerConfig, ClusterConfig
from dfs.errors import Conflict, DfsError, DiskFailed, NotFound, StorageCorrupt, VersionMismatch
from dfs.master.backup.copies import DISK_RATE_MIN
from dfs.master.backup.schedule import COPIES_DURABLE
from dfs.master.deletion.pins import allocation_times
from dfs.master.raft_state import MasterState
from dfs.master.state.cluster.backups import Backups, Pin
from dfs.net import messages as m
from dfs.net.blocking.channel import Channel, expect
from dfs.net.security.auth import ClusterKey, Rights, sign_token
from dfs.net.sockets import is_own_address
from dfs.raft.storage.checkpoint import read_pieces
from dfs.rules.checksum import crc32c
from dfs.runtime.clock import SYSTEM_CLOCK, Deadline
from dfs.system.descriptor_paths import rewound_path, scratch_file

CONNECT_TIMEOUT_S: Final = 5.0
CALL_TIMEOUT_S: Final = 60.0
TOKEN_MS: Final = 86_400_000  # long, because without a leader the servers' clocks are not compared
SEARCH_THREADS: Final = 32


@dataclass(frozen=True, slots=True)
class Copy:
    """One copy of a backup. `path` is set if the server is stopped and the file is on this machine."""

    backup: m.BackupFile
    server: ChunkServerConfig
    path: Path | None = None


@dataclass(frozen=True, slots=True)
class Search:
    """The copies that the chunk servers hold, and the error for each server that could not be searched."""

    copies: Sequence[Copy]
    unreachable: dict[str, str]

    @property
    def backups(self) -> list[m.BackupFile]:
        """All backups, newest first."""
        return sorted({copy.backup for copy in self.copies}, key=lambda backup: -backup.taken_ms)

    def servers_of(self, backup: m.BackupFile) -> list[str]:
        return [copy.server.name for copy in self.copies if copy.backup == backup]


def search(config: ClusterConfig, key: ClusterKey) -> Search:
    """List the backups on every chunk server in cluster.ini."""

    def ask(server: ChunkServerConfig) -> list[Copy] | str:
        try:
            with contextlib.closing(connect(server.address, key)) as channel:
                reply = channel.call(m.ListBackups(backups_token(key)), Deadline.after(CALL_TIMEOUT_S))
                return [Copy(backup, server) for backup in expect(reply, m.ListBackupsReply).backups]
        except DfsError as error:
            # Several machines may use the same paths, so a directory counts only if its server's address is local.
            copies = _local_copies(server) if is_own_address(server.address) else None
            return error.message if copies is None else copies

    with ThreadPoolExecutor(SEARCH_THREADS, "dfs-restore") as pool:
        answers = list(zip(config.chunk_servers, pool.map(ask, config.chunk_servers), strict=True))
    return Search(
        [copy for _, answer in answers if not isinstance(answer, str) for copy in answer],
        {server.name: answer for server, answer in answers if isinstance(answer, str)},
    )


def _local_copies(server: ChunkServerConfig) -> list[Copy] | None:
    """Return the backups in a server's data directories, or None if none of the directories can be read."""
    copies: list[Copy] | None = None
    for data_dir in server.data_dirs:
        with contextlib.suppress(OSError):
            (data_dir / IDENTITY_FILE).stat()
            copies = [*(copies or ()), *(Copy(it, server, backup_path(data_dir, it)) for it in backups_in(data_dir))]
    return copies


def choose(found: Search, wanted_id: str | None) -> m.BackupFile:
    """Return the backup with this ID or else the newest; raise `NotFound`, or `Conflict` if the choice is unsafe."""
    backups = [backup for backup in found.backups if wanted_id in (None, backup.id)]
    unreachable = "; ".join(f"{name}: {reason}" for name, reason in found.unreachable.items())
    if not backups:
        what = "a metadata backup" if wanted_id is None else f"the backup {wanted_id!r}"
        todo = f"start the unreachable servers ({unreachable})" if unreachable else "see `dfs help recovery`"
        raise NotFound(f"no chunk server has {what}; {todo}")
    newest = backups[0]
    if wanted_id is not None:
        return newest
    todo = "choose one from `dfs admin restore --list` with --backup ID"
    if len(found.unreachable) >= COPIES_DURABLE:
        raise Conflict(f"unreachable chunk servers may have a newer backup ({unreachable}); start them, or {todo}")
    if not newest.is_imported and any(backup.incarnation != newest.incarnation for backup in backups):
        raise Conflict(
            f"the newest backup, {newest.id}, was taken by masters that had started with an empty namespace, and an "
            f"older backup holds the namespace from before that; {todo}"
        )
    return newest


def load(found: Search, backup: m.BackupFile, key: ClusterKey, scratch: Path) -> MasterState:
    """Return the state in a backup as a new incarnation that keeps the backup pinned; raise like `read`."""
    state = read(found, backup, key, scratch)
    table, pin = state.parts.backups, Pin(backup.taken_ms, max(allocation_times(state)))
    state.replace_backups(Backups(backup, pin, None, table.retired, table.export_pins))
    state.begin_new_incarnation()
    return state


def read(found: Search, backup: m.BackupFile, key: ClusterKey, scratch: Path) -> MasterState:
    """Return the state in the first intact copy of a backup.

    The copy is downloaded to an unnamed file in the directory `scratch`. Raise `DiskFailed` if that fails, and
    `StorageCorrupt` if no copy is usable.
    """
    errors = []
    for copy in (copy for copy in found.copies if copy.backup == backup):
        try:
            return _load_copy(copy, key, scratch)
        except VersionMismatch:
            raise
        except DfsError as error:
            errors.append(f"{copy.server.name}: {error.message}")
        except OSError as error:
            raise DiskFailed(f"copying the backup to {scratch} failed: {error.strerror}") from None
    older = next((other for other in found.backups if other.taken_ms < backup.taken_ms), None)
    todo = "see `dfs admin recover` for other copies of the metadata"
    if older is not None:
        todo = f"an older backup remains: choose it with `--backup {older.id}`, or {todo}"
    raise StorageCorrupt(
        f"no copy of backup {backup.id} is usable, and nothing was changed: {'; '.join(errors)}; {todo}"
    )


def verify(copy: Copy, key: ClusterKey) -> str:
    """Check the checksum of a copy where it is stored; return "intact", "damaged" or "unknown"."""
    try:
        if copy.path is not None:
            return "intact" if is_intact(copy.path, copy.backup) else "damaged"
        with contextlib.closing(connect(copy.server.address, key)) as channel:
            deadline = Deadline.after(CALL_TIMEOUT_S + copy.backup.size / DISK_RATE_MIN)
            reply = expect(channel.call(m.ListBackups(backups_token(key), copy.backup), deadline), m.ListBackupsReply)
    except DfsError, OSError:
        return "unknown"
    return "intact" if reply.is_verified else "damaged" if copy.backup in reply.backups else "unknown"


def _load_copy(copy: Copy, key: ClusterKey, scratch: Path) -> MasterState:
    """Raise `DfsError` if the copy is unusable, and another `OSError` if `scratch` is."""
    state, crc = MasterState(), 0
    with scratch_file(scratch) as file:
        for data in _pieces(copy, key):
            crc = crc32c(data, crc)
            file.write(data)
        if (file.tell(), crc) != (copy.backup.size, copy.backup.crc):
            raise StorageCorrupt("the copy does not match its checksum")
        state.load(read_pieces(rewound_path(file)))
    return state


def _pieces(copy: Copy, key: ClusterKey) -> Iterator[bytes]:
    if copy.path is not None:
        try:
            with copy.path.open("rb") as file:
                yield from iter(lambda: file.read(m.BACKUP_PIECE_MAX), b"")
        except OSError as error:
            raise DiskFailed(f"reading {copy.path} failed: {error.strerror}") from None
        return
    with contextlib.closing(connect(copy.server.address, key)) as channel:
        for offset in range(0, copy.backup.size, m.BACKUP_PIECE_MAX):
            reply = channel.call(m.ReadBackup(backups_token(key), copy.backup, offset), Deadline.after(CALL_TIMEOUT_S))
            yield expect(reply, m.ReadBackupReply).data


def connect(address: str, key: ClusterKey) -> Channel:
    return Channel.connect(address, key, Deadline.after(CONNECT_TIMEOUT_S))


def backups_token(key: ClusterKey) -> bytes:
    return sign_token(key, m.BACKUPS_HANDLE, Rights.SEAL, SYSTEM_CLOCK.wall_ms() + TOKEN_MS)
