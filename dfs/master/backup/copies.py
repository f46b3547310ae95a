"""The leader's requests to the chunk servers that store metadata backups, and its inventory of their copies.

The inventory is soft state. Each server is asked when it registers, and again periodically if it holds a backup.
"""

import asyncio
import contextlib
import os
from collections.abc import Callable, Collection, Iterator, Mapping
from dataclasses import dataclass
from typing import Final

from dfs.errors import DfsError, DiskFailed, ProtocolError
from dfs.master.backup.schedule import Server
from dfs.master.connections import Connections
from dfs.net import messages as m
from dfs.net.aio.channel import AioChannel
from dfs.net.security.auth import Rights, sign_token
from dfs.rules.checksum import crc32c
from dfs.rules.ids import ServerId
from dfs.runtime.clock import Clock, Deadline
from dfs.runtime.log import get_logger

CALL_TIMEOUT_S: Final = 15.0
DISK_RATE_MIN: Final = 5 * 1024 * 1024  # bytes per second; extends the timeout of calls that process a whole backup
TOKEN_MS: Final = 600_000
CHECKS_PER_RUN: Final = 32  # servers asked concurrently
CHECK_INTERVAL_MIN_S: Final = 10.0
VERIFY_RATE: Final = 256 * 1024  # bytes per second that verification reads on a server, on average

type DeletionOf = Callable[[Server, m.BackupFile], m.DeleteBackup | None]  # None if the copy stays

log = get_logger(__name__)


@dataclass(slots=True)
class _Listing:
    process: bytes  # the server's process at the time; a restarted server is asked again
    checked_s: float
    backups: tuple[m.BackupFile, ...] = ()
    intact: m.BackupFile | None = None
    has_failed: bool = False


class BackupCopies:
    """Writes, publishes, verifies and deletes the copies of backups. Call `reset` when leadership begins or ends."""

    def __init__(self, connections: Connections, clock: Clock) -> None:
        self._connections, self._clock = connections, clock
        self._listings: dict[ServerId, _Listing] = {}

    def reset(self) -> None:
        self._listings = {}

    def is_listed(self, server_id: ServerId) -> bool:
        return server_id in self._listings

    def has_answered(self, server_id: ServerId) -> bool:
        return server_id in self._listings and not self._listings[server_id].has_failed

    def on(self, server_id: ServerId) -> tuple[m.BackupFile, ...]:
        """Return the backups that a server had when it was last asked."""
        return self._listings[server_id].backups if server_id in self._listings else ()

    def holders(self, backup: m.BackupFile | None) -> set[ServerId]:
        """Return the servers that had an intact copy of `backup` when they were last asked."""
        return {known for known, listing in self._listings.items() if backup is not None and listing.intact == backup}

    def known_backups(self) -> Iterator[m.BackupFile]:
        for listing in self._listings.values():
            yield from listing.backups

    async def write(self, server: Server, backup: m.BackupFile, fd: int) -> None:
        """Copy the checkpoint file `fd` to a server's draft, which the server then fsyncs and verifies."""
        async with self._connected(server) as channel:
            reply = await self._list(channel, server, None)  # confirms which server has this address
            self._listings.setdefault(server.server_id, _Listing(b"", 0.0, reply.backups))
            for offset in range(0, backup.size, m.BACKUP_PIECE_MAX):
                data = await asyncio.to_thread(_read, fd, offset)
                await channel.call(m.WriteBackup(self.token(), backup, offset, data), _deadline(backup))

    async def publish(self, server: Server, backup: m.BackupFile) -> None:
        """Have a server publish its draft. It counts as having the backup until it is asked, whatever fails next."""
        if (listing := self._listings.get(server.server_id)) is not None:
            listing.process, listing.backups = b"", (backup, *listing.backups)
        async with self._connected(server) as channel:
            await channel.call(m.PublishBackup(self.token(), backup), _deadline(backup))

    def record_published(self, servers: Collection[Server], backup: m.BackupFile) -> None:
        """Record the copies of a new backup, and schedule a check of every server that holds an earlier one."""
        for server in servers:
            if (listing := self._listings.get(server.server_id)) is not None:
                listing.intact = backup
        for listing in self._listings.values():
            if listing.backups:
                listing.process = b""

    async def check(
        self,
        processes: Mapping[Server, bytes],
        newest: m.BackupFile | None,
        deletion_of: DeletionOf,
    ) -> None:
        """Ask the servers that are due for their backups, verify `newest`, and delete obsolete copies.

        `processes` maps each reachable server to the ID of its running process.
        """
        interval_s = max(CHECK_INTERVAL_MIN_S, 0 if newest is None else newest.size / VERIFY_RATE)
        now_s = self._clock.monotonic()

        def is_due(server: Server) -> bool:
            listing = self._listings.get(server.server_id)
            if listing is None or listing.process != processes[server]:
                return True
            if any(deletion_of(server, backup) for backup in listing.backups):
                return True
            wait_s = CHECK_INTERVAL_MIN_S if listing.has_failed else interval_s
            return (bool(listing.backups) or listing.has_failed) and now_s - listing.checked_s >= wait_s

        due = [server for server in processes if is_due(server)][:CHECKS_PER_RUN]
        await asyncio.gather(*(self._check(server, processes[server], newest, deletion_of) for server in due))

    async def _check(
        self,
        server: Server,
        process: bytes,
        newest: m.BackupFile | None,
        deletion_of: DeletionOf,
    ) -> None:
        listings, listing = self._listings, _Listing(process, self._clock.monotonic())
        try:
            async with self._connected(server) as channel:
                reply = await self._list(channel, server, newest)
                listing.intact = newest if reply.is_verified else None
                listing.backups = tuple(backup for backup in reply.backups if not deletion_of(server, backup))
                if newest in reply.backups and not reply.is_verified:
                    log.warning("backup_copy_damaged", server=server.name)
                for backup in reply.backups:
                    if (order := deletion_of(server, backup)) is not None:
                        await channel.call(order, _deadline(backup))
        except DfsError as error:
            listing.has_failed = True
            log.info("backups_not_checked", server=server.name, code=error.code, reason=error.message)
        listings[server.server_id] = listing

    async def _list(self, channel: AioChannel, server: Server, verify: m.BackupFile | None) -> m.ListBackupsReply:
        reply = await channel.call(m.ListBackups(self.token(), verify), _deadline(verify))
        if not isinstance(reply, m.ListBackupsReply) or reply.server_id != server.server_id:
            raise ProtocolError(f"the chunk server at {server.address} is not {server.name}")
        return reply

    def _connected(self, server: Server) -> contextlib.AbstractAsyncContextManager[AioChannel]:
        return self._connections.open(server.address, _deadline(None))

    def token(self) -> bytes:
        return sign_token(self._connections.key, m.BACKUPS_HANDLE, Rights.SEAL, self._clock.wall_ms() + TOKEN_MS)


def _deadline(backup: m.BackupFile | None) -> Deadline:
    return Deadline.after(CALL_TIMEOUT_S + (0 if backup is None else backup.size / DISK_RATE_MIN))


def _read(fd: int, offset: int) -> bytes:
    try:
        return os.pread(fd, m.BACKUP_PIECE_MAX, offset)
    except OSError as error:
        raise DiskFailed(f"the leader cannot read its checkpoint: {error.strerror}") from None


def file_crc(fd: int) -> int:
    """Return the CRC32C of a whole file. Blocks, so call it in a thread."""
    crc = offset = 0
    while data := _read(fd, offset):
        crc, offset = crc32c(data, crc), offset + len(data)
    return crc
