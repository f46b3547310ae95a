"""Take metadata backups on the leader, and pin the chunks of backups and exports (docs/internals/recovery.md).

A backup is a Raft checkpoint, which a forked child writes; the event loop only forwards the file to chunk servers. The
steps are ordered so that after a crash at any point, the newest backup that a restore can find is complete and pinned:
hold new garbage, write the checkpoint, write the drafts, `StageBackup`, publish, `FinishBackup`, delete old backups.

A damaged or missing copy is healed by taking a new backup, which needs no second code path and also releases the pin.
"""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from itertools import batched, islice
from typing import Final

from dfs.errors import Conflict, DfsError, DiskFailed, NotEnoughServers, NotFound, Overloaded
from dfs.master.backup import retention, schedule
from dfs.master.backup.copies import BackupCopies, file_crc
from dfs.master.backup.offline_exports import send_request
from dfs.master.backup.schedule import Reason, Server
from dfs.master.component import Component
from dfs.master.connections import Connections
from dfs.master.deletion.assessor import TrustAssessor
from dfs.master.deletion.garbage import shortfall
from dfs.master.deletion.newer_copies import NewerCopies
from dfs.master.deletion.orders import backup_order
from dfs.master.deletion.pins import SLICE_SIZE, GarbageUsage, Pins, allocation_times
from dfs.master.deletion.trust import Doubt
from dfs.master.healing.reports import Reports
from dfs.master.leadership import Leadership
from dfs.master.raft_state import MasterState
from dfs.master.servers.view import ClusterView, Liveness, room_of
from dfs.master.state.cluster.backups import Pin
from dfs.master.state.commands import DiscardBackups, DropBackup, FinishBackup, PinExport, StageBackup, UnpinExports
from dfs.master.state.operations.declarations import request
from dfs.master.state.operations.rights import NODE_ONLY
from dfs.net import messages as m
from dfs.net.aio.server import RequestContext
from dfs.raft.replicated_log import ReplicatedLog
from dfs.raft.storage.checkpoint import WRITE_TIMEOUT_S, verify_checkpoint
from dfs.rules.formatting import names_text, size_text
from dfs.rules.ids import ServerId
from dfs.runtime.log import get_logger

OVERDUE_MARGIN_S: Final = 300.0  # a backup is overdue this long after two intervals
SERVERS_TRIED_MAX: Final = 32  # per backup
USAGE_PAUSE_FACTOR: Final = 10  # the pause between two scans of the garbage, in multiples of the last scan's duration
FULL_BEFORE_UNPIN_S: Final = 10.0  # lets heartbeats show freed space before an export loses its pin
ERRORS_SHOWN_MAX: Final = 5
KEPT_LISTED_MAX: Final = 100  # backups in the status
_CHECKING: Final = "checking the backups on the chunk servers"

log = get_logger(__name__)


class BackupCoordinator:
    """The leader's backup task, and the handlers for backups and exports."""

    name = "backup"
    interval_s = 0.5

    def __init__(
        self,
        state: MasterState,
        view: ClusterView,
        reports: Reports,
        leadership: Leadership,
        replicated: ReplicatedLog,
        connections: Connections,
        trust: TrustAssessor,
        pins: Pins,
        newer: NewerCopies,
    ) -> None:
        self._state, self._view, self._log = state, view, replicated
        self._trust, self._pins, self._newer = trust, pins, newer
        self._leadership, self._config, self._clock = leadership, leadership.config, leadership.clock
        self._copies = BackupCopies(connections, self._clock)
        self._reports, self._connections = reports, connections
        self._lock = asyncio.Lock()  # one backup or inventory check at a time
        self.progress = _CHECKING  # what a request for a backup waits for
        self.reset()

    def component(self) -> Component:
        return Component(
            handlers={
                m.TakeBackup: self.take_now,
                m.KeepExport: self.keep_export,
                m.RemoveBackup: self.remove,
            },
            tasks=[self],
            routines={"export": self._send_export_request},
            on_applied=self._pins.record_change,
            on_leadership=self.reset,
        )

    async def _send_export_request(self) -> None:
        await send_request(self._config.master(self._leadership.name).data_dir, self._leadership, self._connections)

    def reset(self) -> None:
        self._copies.reset()
        self._usage, self._usage_due_s = GarbageUsage(), 0.0
        self._waiting_since_s: float | None = None  # since when this incarnation has had files but no backup
        self._exports_block_since_s: float | None = None
        self._last_attempt: tuple[float, float] | None = None  # end time and duration
        self._error = ""

    # --- requests -------------------------------------------------------------------------------------

    @request(m.TakeBackup, paths={}, rights=NODE_ONLY, is_audited=True, is_counted=False)
    async def take_now(self, _message: m.TakeBackup, context: RequestContext) -> m.Message:
        await self._leadership.barrier(context.deadline)
        if not self._config.backup_interval_s:
            raise Conflict("metadata backups are disabled; set backup_interval in cluster.ini and restart the masters")
        if self._state.parts.is_untouched:
            raise Conflict("there is nothing to back up: no file has been created")
        if Doubt.ROLLBACK in (trust := self._trust.current()).doubts:
            raise Conflict("backups are suspended because the masters went back in time; see `dfs status`")
        if trust.is_unknown or not (self._state.parts.writers.incarnation and self._have_all_sent_heartbeats()):
            raise Overloaded("the new leader is not ready to take a backup; try again in a moment")
        async with self._lock:
            try:
                await self._take(Reason(f"requested by {context.peer}"))
            except NotEnoughServers as error:
                raise Conflict(error.message) from None  # unlike NotEnoughServers, the client does not retry this
            await self._discard_surplus()
            await self._check_copies()
        return m.TakeBackupReply(self.status())

    @request(m.RemoveBackup, paths={}, rights=NODE_ONLY, is_audited=True, is_counted=True)
    async def remove(self, message: m.RemoveBackup, context: RequestContext) -> m.Message:
        """Delete a backup at an administrator's request, unless it may be the last copy of some state."""
        await self._leadership.barrier(context.deadline)
        async with self._lock:
            await self._search_newer_copies()
            if not self._is_inventory_complete(self._servers()):
                raise Overloaded("the new leader has not listed the backups yet; try again in a moment")
            known = (*self._copies.known_backups(), *self._state.parts.kept_copies.discarded)
            backups = {backup for backup in known if backup.id == message.backup_id}
            if not backups:
                raise NotFound(
                    f"no running chunk server has the backup {message.backup_id!r}; see `dfs admin backup --list`"
                )
            for backup in backups:
                if why := self._why_kept(backup, is_forced=message.is_forced):
                    raise Conflict(f"backup {backup.id} was not deleted: {why}")
            await self._leadership.propose_or_raise(DiscardBackups(tuple(backups)))
            log.warning("backup_deleted", backup=message.backup_id, asked_by=context.peer)
            await self._check_copies()
        return m.Done()

    def _why_kept(self, backup: m.BackupFile, *, is_forced: bool) -> str:
        state = self._state
        if backup in (state.parts.backups.newest, state.parts.backups.staged):
            return "it is the newest backup; take another with `dfs admin backup` first"
        is_foreign = backup.incarnation != state.parts.writers.incarnation
        if (trust := self._trust.current()).doubts and (is_foreign or trust.is_unknown):
            return trust.reason
        if is_foreign and not state.parts.writers.is_imported and not is_forced:
            return (
                "the masters started with an empty namespace, so it may be the last copy of the one before; see "
                "`dfs admin recover`, or add --force to give up its files"
            )
        if self._config.backup_interval_s and not self._is_newest_durable():
            return "the newest backup is missing or lacks copies; take one with `dfs admin backup` first"
        return ""

    async def checkpoint(
        self,
        message: m.WriteCheckpoint,
        context: RequestContext,
        write: Callable[[m.WriteCheckpoint, RequestContext], Awaitable[m.Message]],
    ) -> m.Message:
        """Have `write` write a checkpoint. If it is for an export (`is_current`), pin its chunks for `export_keep`."""
        if message.is_current:
            await self._leadership.barrier(context.deadline)
        if not message.is_current or not self._config.export_keep_s:
            return await write(message, context)
        async with self._holding() as (since_ms, propose):
            reply = await write(message, context)
            until_ms = self._now_ms() + round(1000 * self._config.export_keep_s)
            await propose(PinExport(Pin(since_ms, await self._allocated_max_ms(), until_ms)))
        return reply

    @request(m.KeepExport, paths={}, rights=NODE_ONLY, is_audited=True, is_counted=True)
    async def keep_export(self, message: m.KeepExport, context: RequestContext) -> m.Message:
        await self._leadership.barrier(context.deadline)
        exported_ms = message.exported_ms + self._state.clock_offset_ms  # from a wall clock to the state clock
        until_ms = min(exported_ms, self._now_ms()) + round(1000 * self._config.export_keep_s)
        pin = Pin(message.since_ms, message.allocated_max_ms, until_ms)
        if until_ms > self._now_ms() and pin not in self._state.parts.backups.export_pins:
            await self._leadership.propose_or_raise(PinExport(pin))
        return m.Done()

    def depends_on(self, server_id: ServerId) -> bool:
        """Whether the newest backup, a pinned export or a newer copy would lose data if a draining server left.

        Backups, garbage and strays are not re-replicated, so the server waits for the next backup, for the end of the
        pin, or until the newer copy is given up.
        """
        table, usage, servers, earlier = self._state.parts.backups, self._usage, self._servers(), self._pins.earlier()
        holds_newer_backup = any(map(self._newer.is_newer, self._copies.on(server_id)))
        if holds_newer_backup or (earlier is not None and self._reports.stray_count):
            return True
        if earlier is None and not any(table.pins()):
            return False
        session = self._reports.sessions.get(server_id)
        if session is not None and any(self._pins.covers(*it) for it in session.unused_since_ms.items()):
            return True  # a chunk that is damaged, or has returned after it was lost, has no garbage record
        staying = _staying(servers)
        if table.newest is not None:
            wanted = max(1, min(schedule.copies_wanted(servers, self._config.replication), len(staying)))
            if len(staying.intersection(self._copies.holders(table.newest))) < wanted:
                return True
        if usage.staying != staying:
            usage = GarbageUsage()  # the last count does not apply
        uncounted = list(islice(self._state.parts.chunks.garbage_since(usage.measured_ms), SLICE_SIZE))
        recent = GarbageUsage(staying=staying)
        recent.add(uncounted, table, earlier, 0)
        return len(uncounted) == SLICE_SIZE or server_id in usage.needed | recent.needed

    def trim_obstacle(self) -> str:
        """Return why the backup that erasure groups wait for has failed, or ""."""
        return self._error if self._reports.is_backup_wanted() else ""

    def knows_all_backups(self) -> bool:
        """Whether this leader has seen a copy of every backup, as far as the registered servers are concerned."""
        servers = self._servers()
        return self._is_inventory_complete(servers) and not self._are_backups_hidden(servers)

    def status(self) -> m.BackupStatus:
        state, config, servers = self._state, self._config, self._servers()
        newest, holders = state.parts.backups.newest, self._copies.holders(state.parts.backups.newest)
        if newest is not None:
            age_s = max(0.0, (self._now_ms() - newest.taken_ms) / 1000)
        else:
            age_s = 0.0 if self._waiting_since_s is None else self._clock.monotonic() - self._waiting_since_s
        if state.parts.is_untouched:
            summary = "empty"
        elif not config.backup_interval_s:
            summary = "off"
        elif age_s > (0 if newest is None else 2 * config.backup_interval_s) + OVERDUE_MARGIN_S:
            summary = "overdue"
        else:
            summary = "waiting" if newest is None else "ok"
        others = (
            it
            for it in self._copies.known_backups()
            if it.incarnation != state.parts.writers.incarnation and it != newest
        )
        return m.BackupStatus(
            summary,
            newest,
            age_s,
            config.backup_interval_s,
            tuple(sorted(server.name for server in servers if server.is_live and server.server_id in holders)),
            schedule.copies_wanted(servers, config.replication) if self._is_inventory_complete(servers) else 0,
            min(self._usage.pinned_size, state.parts.chunks.garbage_stored_size),
            self._error,
            max(others, key=lambda backup: backup.taken_ms, default=None),
            self._newer.copies,
            self._kept_backups(servers),
        )

    def _kept_backups(self, servers: Sequence[Server]) -> tuple[m.KeptBackup, ...]:
        state, names = self._state, dict[m.BackupFile, list[str]]()
        table, intact = state.parts.backups, self._copies.holders(state.parts.backups.newest)
        for server in sorted((server for server in servers if server.is_live), key=lambda server: server.name):
            for backup in set(self._copies.on(server.server_id)):
                if backup != table.newest or server.server_id in intact:
                    names.setdefault(backup, []).append(server.name)
        return tuple(
            m.KeptBackup(
                it,
                tuple(names[it]),
                retention.chunks_state(it, table, state.parts.kept_copies, state.parts.writers.incarnation),
            )
            for it in sorted(names, key=lambda backup: -backup.taken_ms)[:KEPT_LISTED_MAX]
        )

    # --- the background task --------------------------------------------------------------------------

    async def run_once(self) -> None:
        async with self._lock:
            await self._search_newer_copies()
            if self._trust.current().is_unknown:
                return  # masters that went back in time must not supersede the backup of their newer state
            await self._discard_surplus()
            await self._measure_garbage()
            servers = self._servers()
            is_known = self._have_all_sent_heartbeats()
            config = self._config
            full = schedule.blocking_servers(servers, config.replication, config.chunk_size) if is_known else []
            await self._unpin_exports(full)
            if not config.backup_interval_s:
                if self._state.parts.backups.pin is not None:
                    await self._leadership.propose_or_raise(DropBackup())
            elif is_known and (reason := self._reason(servers, full)) is not None and self._may_start(reason):
                await self._take(reason)
                await self._discard_surplus()

    def _reason(self, servers: Sequence[Server], full: Sequence[Server]) -> Reason | None:
        state, config, now_s = self._state, self._config, self._clock.monotonic()
        newest = state.parts.backups.newest
        if state.parts.is_untouched or not state.parts.writers.incarnation:
            return None
        if state.parts.backups.staged is not None:
            return Reason("the last backup was interrupted", is_urgent=True)
        if self._exports_block_since_s is not None and not self._is_newer_than_exports():
            return Reason("the cluster is full and an export pins space", is_urgent=True)
        if newest is None or newest.incarnation != state.parts.writers.incarnation:
            self._waiting_since_s = now_s if self._waiting_since_s is None else self._waiting_since_s
            if now_s - self._waiting_since_s >= min(schedule.FIRST_DELAY_S, config.backup_interval_s):
                return Reason("first backup", is_urgent=True)
        elif self._now_ms() - newest.taken_ms >= 1000 * config.backup_interval_s:
            return Reason("backup_interval has passed", is_urgent=True)
        if self._error:
            return Reason("the last attempt failed")
        for_groups = Reason("erasure groups wait for a backup") if self._reports.is_backup_wanted() else None
        if newest is None:
            return for_groups
        wanted, holders = schedule.copies_wanted(servers, config.replication), self._copies.holders(newest)
        early = schedule.early_reason(servers, self._usage, full, config.chunk_size, newest.size * wanted)
        if (early is None or not early.is_urgent) and self._is_inventory_complete(servers):
            count = sum(it.server_id in holders and it.is_live and it.is_staying for it in servers)
            if count < min(wanted, sum(server.accepts_backups for server in servers)):
                return Reason("copies of the backup are lost or damaged", is_urgent=count < schedule.COPIES_DURABLE)
        return early or for_groups

    def _may_start(self, reason: Reason) -> bool:
        if self._last_attempt is None:
            return True
        ended_s, duration_s = self._last_attempt
        pause_s = (Reason(reason.text) if self._error else reason).pause_s(duration_s)
        return self._clock.monotonic() - ended_s >= min(pause_s, max(duration_s, self._config.backup_interval_s))

    async def _check_copies(self) -> None:
        views = {server: self._view.get(server.server_id) for server in self._servers() if server.is_reachable}
        processes = {server: seen.incarnation for server, seen in views.items() if seen is not None}
        table, kept, is_durable = self._state.parts.backups, self._state.parts.kept_copies, self._is_newest_durable()

        def deletion_of(server: Server, backup: m.BackupFile) -> m.DeleteBackup | None:
            is_space_short = is_durable and server.shortfall > 0
            return backup_order(
                backup,
                self._copies.token,
                self._trust.current(),
                is_obsolete=retention.is_obsolete(backup, table, kept, is_space_short=is_space_short),
                is_newer_copy=self._newer.is_newer(backup),
            )

        await self._copies.check(processes, table.newest, deletion_of)

    def _is_newest_durable(self) -> bool:
        """Whether enough live servers have an intact copy of the newest backup that older ones are not needed."""
        servers, holders = self._servers(), self._copies.holders(self._state.parts.backups.newest)
        needed = min(schedule.copies_wanted(servers, self._config.replication), schedule.COPIES_DURABLE)
        return sum(server.is_live and server.server_id in holders for server in servers) >= needed

    async def _discard_surplus(self) -> None:
        """Discard the older backups beyond `backup_count`, and forget those that no server has any more."""
        state, config, servers = self._state, self._config, self._servers()
        newest = state.parts.backups.newest
        older = [it.backup for it in state.parts.kept_copies.older if it.backup != newest]
        if self._pins.earlier() is not None:  # the administrator may still return to a state from before the restore
            older = [backup for backup in older if backup.incarnation == state.parts.writers.incarnation]
        if newest is None or not older or not (self._is_inventory_complete(servers) and self._is_newest_durable()):
            return
        stored = set(self._copies.known_backups())
        # A server that has not answered, even a dead one, may return with a backup that no other server has.
        is_complete = all(self._copies.has_answered(server.server_id) for server in servers)
        backups = [backup for backup in older if backup not in stored] if is_complete else []
        candidates = [*(backup for backup in older if backup in stored), newest]
        backups += retention.surplus(candidates, config.backup_count, round(1000 * config.backup_interval_s))
        if backups:
            await self._leadership.propose_or_raise(DiscardBackups(tuple(backups)))

    async def _search_newer_copies(self) -> None:
        """Update the inventory of backups, and record the copies that are newer than the restored state."""
        await self._newer.ask_masters()
        await self._newer.watch_masters()
        await self._check_copies()
        servers = self._servers()
        await self._newer.record(
            self._copies.known_backups(),
            is_inventory_complete=self._is_inventory_complete(servers),
            are_backups_hidden=self._are_backups_hidden(servers),
        )

    def _are_backups_hidden(self, servers: Sequence[Server]) -> bool:
        """Whether so many servers have not listed their backups that they may hold all copies of one."""
        absent = sum(not self._copies.has_answered(server.server_id) for server in servers)
        return absent >= min(schedule.COPIES_DURABLE, len(servers)) > 0

    async def _measure_garbage(self) -> None:
        """Recount the garbage on each server, unless that would take too large a share of the leader's time."""
        begun_s, table, usage = self._clock.monotonic(), self._state.parts.backups, GarbageUsage()
        if begun_s < self._usage_due_s:
            return
        if (earlier := self._pins.earlier()) is not None or any(table.pins()):
            chunks, until_ms = self._state.parts.chunks, self._now_ms() - round(1000 * self._config.garbage_grace_s)
            usage.staying, usage.measured_ms = _staying(self._servers()), self._state.clock_ms
            for batch in batched(chunks.garbage_handles(), SLICE_SIZE):
                usage.add(filter(None, map(chunks.garbage_of, batch)), table, earlier, until_ms)
                await asyncio.sleep(0)
        now_s = self._clock.monotonic()
        self._usage, self._usage_due_s = usage, now_s + USAGE_PAUSE_FACTOR * (now_s - begun_s)

    async def _unpin_exports(self, full: Sequence[Server]) -> None:
        """Release the pins of expired exports, and the oldest pin if exports keep the cluster full.

        An export keeps its pin while it is the newest copy of the metadata.
        """
        pins, now_s = self._state.parts.backups.export_pins, self._clock.monotonic()
        if not pins or not schedule.exports_block_writes(self._usage, full, self._config.chunk_size):
            self._exports_block_since_s = None
        elif self._exports_block_since_s is None:
            self._exports_block_since_s = now_s
        if not pins:
            return
        until_ms, since_s = min(pin.until_ms for pin in pins), self._exports_block_since_s
        if not self._config.export_keep_s:
            await self._leadership.propose_or_raise(UnpinExports(max(pin.until_ms for pin in pins)))
        elif until_ms <= self._now_ms():
            await self._leadership.propose_or_raise(UnpinExports(self._now_ms()))
        elif since_s is not None and now_s - since_s >= FULL_BEFORE_UNPIN_S and self._is_newer_than_exports():
            await self._leadership.propose_or_raise(UnpinExports(until_ms))
            log.warning("export_unpinned", reason="the cluster is full", action="export again after space is freed")
        else:
            return
        self._usage, self._usage_due_s = GarbageUsage(), 0.0

    def _is_newer_than_exports(self) -> bool:
        """Whether a durable backup is newer than every pinned export."""
        table = self._state.parts.backups
        return table.newest is not None and all(pin.since_ms < table.newest.taken_ms for pin in table.export_pins)

    # --- taking a backup ------------------------------------------------------------------------------

    async def _take(self, reason: Reason) -> None:
        begun_s = self._clock.monotonic()
        try:
            backup, servers = await self._store()
        except DfsError as error:
            self._error = error.message
            raise
        finally:
            now_s, self.progress = self._clock.monotonic(), _CHECKING
            self._last_attempt = now_s, now_s - begun_s
        self._copies.record_published(servers, backup)
        self._error, self._waiting_since_s = "", None
        self._usage, self._usage_due_s = GarbageUsage(export=self._usage.export, newer=self._usage.newer), 0.0
        names, duration_s = [server.name for server in servers], round(now_s - begun_s, 3)
        log.info("backup_taken", backup=backup.id, size=backup.size, servers=names, s=duration_s, reason=reason.text)

    async def _store(self) -> tuple[m.BackupFile, list[Server]]:
        state, servers, errors = self._state, self._servers(), list[str]()
        wanted = schedule.copies_wanted(servers, self._config.replication)
        needed = min(wanted, schedule.COPIES_DURABLE)
        _require_copies([server for server in servers if server.accepts_backups], needed, errors)
        async with self._holding() as (taken_ms, propose):
            incarnation, is_imported = state.parts.writers.incarnation, state.parts.writers.is_imported
            self.progress = "writing a checkpoint of the metadata"
            checkpoint = await self._log.write_checkpoint(WRITE_TIMEOUT_S)
            with contextlib.ExitStack() as stack:
                try:
                    fd = stack.enter_context(checkpoint.path.open("rb")).fileno()  # survives checkpoint rotation
                    allocated_max_ms = await self._allocated_max_ms()
                    await asyncio.to_thread(verify_checkpoint, checkpoint.path)
                except OSError as error:
                    if isinstance(error, DfsError):
                        raise
                    raise DiskFailed(f"the leader cannot read {checkpoint.path}: {error.strerror}") from None
                crc = await asyncio.to_thread(file_crc, fd)
                backup = m.BackupFile(taken_ms, incarnation, checkpoint.size, crc, is_imported)
                written = await self._write_drafts(backup, fd, wanted, errors)
            _require_copies(written, needed, errors)
            await propose(StageBackup(backup, allocated_max_ms))
        published = await _on_each(written, lambda server: self._copies.publish(server, backup), errors)
        _require_copies(published, needed, errors)
        await self._leadership.propose_or_raise(FinishBackup(backup, allocated_max_ms))
        return backup, published

    async def _write_drafts(self, backup: m.BackupFile, fd: int, wanted: int, errors: list[str]) -> list[Server]:
        """Write the backup to `wanted` servers, replacing those that fail; return the servers that have it."""
        untried, holders = self._servers(), self._copies.holders(self._state.parts.backups.newest)
        written: list[Server] = []
        while len(errors) < SERVERS_TRIED_MAX and (
            targets := schedule.choose_targets(untried, holders, written, wanted - len(written))
        ):
            untried = [server for server in untried if server not in targets]
            self.progress = f"storing {size_text(backup.size)} on {names_text([it.name for it in targets])}"
            written += await _on_each(targets, lambda server: self._copies.write(server, backup, fd), errors)
        return written

    @contextlib.asynccontextmanager
    async def _holding(self) -> AsyncIterator[tuple[int, Callable[[m.Message], Awaitable[None]]]]:
        """Keep new garbage during the block. Yield its start time, and a function that proposes the lasting pin.

        Only this leader knows of the hold, so the pin is refused if another master may have led in the meantime.
        """
        term, loss_count = self._leadership.status().term, self._pins.unrecorded_loss_count

        async def propose(command: m.Message) -> None:
            if self._leadership.status().term != term:
                raise Overloaded("the leader changed while it was writing a checkpoint; try again")
            await self._leadership.propose_or_raise(command)
            if self._pins.unrecorded_loss_count != loss_count:
                raise Overloaded("a chunk was lost or discarded while the leader was writing a checkpoint; try again")

        await propose(UnpinExports(0))  # any command advances the state clock, here past all existing garbage
        with self._pins.hold() as since_ms:
            yield since_ms, propose

    async def _allocated_max_ms(self) -> int:
        latest_ms = 0
        for time_ms in allocation_times(self._state):
            latest_ms = max(latest_ms, time_ms)
            await asyncio.sleep(0)
        return latest_ms

    # --- the servers ----------------------------------------------------------------------------------

    def _servers(self) -> list[Server]:
        view, now_s, registered = self._view, self._clock.monotonic(), self._state.parts.servers.all()
        servers = []
        for server in registered:
            seen, liveness = view.get(server.server_id), view.replica_liveness(server, now_s)
            is_responsive = seen is not None and seen.has_heartbeat and liveness is Liveness.ALIVE
            is_responsive = is_responsive and not view.is_unreachable(server.server_id)
            room = 0 if seen is None else room_of(seen)
            servers.append(
                Server(
                    server.server_id,
                    server.name,
                    server.address,
                    self._state.parts.servers.layout[server.server_id].domain,
                    is_live=liveness is not Liveness.DEAD,
                    is_staying=not server.is_leaving and not view.is_replaced(server),
                    is_reachable=is_responsive and seen is not None,
                    room=room,
                    shortfall=shortfall(seen.capacity, seen.free, room, self._config.chunk_size) if seen else 0,
                )
            )
        return servers

    def _have_all_sent_heartbeats(self) -> bool:
        """Whether every server has sent this leader a heartbeat, or has had the time to."""
        views = (self._view.get(server.server_id) for server in self._state.parts.servers.all())
        is_new = self._view.is_new_leader(self._clock.monotonic())
        return not is_new or all(seen is not None and seen.has_heartbeat for seen in views)

    def _is_inventory_complete(self, servers: Sequence[Server]) -> bool:
        is_listed = all(self._copies.is_listed(server.server_id) for server in servers if server.is_reachable)
        return is_listed and self._have_all_sent_heartbeats()

    def _now_ms(self) -> int:
        return self._state.parts.clock_at(self._clock.wall_ms())


def _staying(servers: Sequence[Server]) -> frozenset[ServerId]:
    return frozenset(server.server_id for server in servers if server.is_live and server.is_staying)


async def _on_each(
    servers: Sequence[Server], call: Callable[[Server], Awaitable[None]], errors: list[str]
) -> list[Server]:
    """Call every server concurrently; return those that succeeded, and append the others' errors to `errors`."""

    async def attempt(server: Server) -> bool:
        try:
            await call(server)
        except DfsError as error:
            errors.append(f"{server.name}: {error.message}")
            log.warning("backup_copy_failed", server=server.name, code=error.code, reason=error.message)
            return False
        return True

    results = await asyncio.gather(*map(attempt, servers))
    return [server for server, is_done in zip(servers, results, strict=True) if is_done]


def _require_copies(servers: Sequence[Server], needed: int, errors: Sequence[str]) -> None:
    if len(servers) < needed:
        why = "; ".join(errors[:ERRORS_SHOWN_MAX]) or "the others are down or draining"
        raise NotEnoughServers(
            f"a metadata backup needs {needed} chunk servers, but {len(servers)} can store it: {why}"
        )
