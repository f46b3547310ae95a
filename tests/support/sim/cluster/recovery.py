"""What an operator does with the metadata: exports, restores, imports, rollbacks and `delete-strays`.

Each step also records the copies that dfs then promises to keep (docs/internals/recovery.md), as claims for the oracle.
"""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Collection
from dataclasses import replace
from pathlib import Path
from typing import Any

from dfs.admin.local import backup_restore
from dfs.admin.recovery.copies import CopyKind, MetadataCopy
from dfs.admin.recovery.installation import keep_newer_copies
from dfs.admin.recovery.inventory import Inventory
from dfs.errors import Overloaded
from dfs.master.admin.export import export_lines, import_pieces
from dfs.master.backup.offline_exports import request_pin
from dfs.master.raft_state import MasterState
from dfs.master.state import commands, levels
from dfs.master.state.queries.lineage import summarize
from dfs.net import messages as m
from dfs.rules.ids import id_text
from tests.support.sim.cluster.log import Replication
from tests.support.sim.cluster.masters import SimMaster
from tests.support.sim.cluster.metadata import LOST_BACKUP, Claim, Image
from tests.support.sim.cluster.servers import SimServer
lazy from tests.support.sim.cluster.cluster import SimCluster

DOWNTIME_S = 1.0  # while the masters are stopped for a restore
RETRY_S = 0.1
RETRIES_MAX = 80
LEVELS_OF_COMMANDS = {  # of those that a cluster logs by itself, unless every release has them
    commands.BeginIncarnation: levels.LEVEL_WRITERS,
    commands.FenceWriters: levels.LEVEL_WRITERS,
    commands.AddMark: levels.LEVEL_HISTORY,
    commands.SkipIdentifiers: levels.LEVEL_ID_SKIPS,
    commands.PutHardware: levels.LEVEL_MACHINES,
}


class Recovery:
    def __init__(self, cluster: SimCluster) -> None:
        self._cluster = cluster
        self.exports: list[Image] = []
        self.snapshots: list[Image] = []  # of the masters' disks
        self._set_aside: list[Image] = []  # data directories that a restore has replaced
        self.was_space_short = False
        self._is_deleting_strays = False

    def stored_backups(self) -> list[m.BackupFile]:
        """Return the backups on all disks, oldest first."""
        found = dict.fromkeys(backup for server in self._cluster.servers for backup in server.disk.backups)
        return sorted(found, key=lambda backup: backup.taken_ms)

    def _holders(self, backup: m.BackupFile) -> list[SimServer]:
        return [server for server in self._cluster.servers if backup in server.disk.backups]

    async def export(self) -> Image:
        cluster, replication, known = self._cluster, self._cluster.replication, len(self._cluster.checkpoints)
        reply = await cluster.ask(m.WriteCheckpoint(is_current=True))
        taken = [
            image for (size, _), image in list(cluster.checkpoints.items())[known:] if size == reply.checkpoint.size
        ]
        if len(taken) != 1:
            raise Overloaded("a backup was taken at the same time")
        self.exports += taken
        self._claim_export(replication, taken[0], taken[0].captured_s)
        return taken[0]

    def _claim_export(self, replication: Replication, image: Image, since_s: float) -> None:
        until_s = image.captured_s + self._cluster.config.export_keep_s - 6  # an idle state's clock lags by 5 s
        replication.lineage.claims.append(Claim("an export", image, since_s, lambda _: self._cluster.now < until_s))

    # --- replacing the state

    async def _stop_masters(self) -> Image:
        for node in self._cluster.masters:
            node.stop()
        await asyncio.sleep(DOWNTIME_S)
        return self._cluster.replication.image()

    def _install(self, image: Image, masters: Collection[SimMaster]) -> Replication:
        self._cluster.replication = replication = Replication(self._cluster, image)
        for node in masters:
            node.install(replication)
        return replication

    async def restart_masters(self) -> None:
        """Restart all masters from an export of their checkpoint, which must not change the state."""
        cluster = self._cluster
        await self._stop_masters()
        pieces, replication = list(cluster.replication.state.dump()), cluster.replication
        replication.base = list(import_pieces(list(export_lines(pieces, cluster="test", log_index=1))))
        replication.entries.clear()
        assert list(Image(replication.base).load().dump()) == pieces, "the state changed in a checkpoint or an export"
        for node in cluster.masters:
            node.start()

    async def restart_at(self, level: int) -> Image:
        """Restart all nodes with the journal that a release of an old level would have written; return its state.

        The cluster must have stored only plain files and directories, and no backup.
        """
        cluster, replication = self._cluster, self._cluster.replication
        for server in cluster.servers:
            server.stop()
            if level < levels.LEVEL_HISTORY:
                server.disk.mark = None
        await self._stop_masters()
        replication.uncertain.clear()  # these were proposed at the newer level
        logged, replication.entries, replication.state = replication.entries, [], MasterState()
        for now_ms, command in map(commands.decode_command, logged):
            if LEVELS_OF_COMMANDS.get(type(command), levels.LEVEL_FIRST) <= level:
                stored = commands.RaiseLevel(level) if isinstance(command, commands.RaiseLevel) else command
                replication.entries.append(commands.encode_command(now_ms, stored))
                replication.state.apply_encoded(replication.entries[-1])
        while replication.parts.index_build is not None:
            replication.entries.append(commands.encode_command(replication.state.clock_ms, commands.RaiseLevel(level)))
            replication.state.apply_encoded(replication.entries[-1])
        for node in (*cluster.masters, *cluster.servers):
            node.start()
        return replication.image()

    async def restore(self, backup: m.BackupFile, *, absent: SimMaster | None = None, keeps_old: bool = False) -> None:
        """Run `dfs admin restore`. The master `absent` keeps its state. With `keeps_old`, the others set it aside."""
        cluster, path = self._cluster, self._cluster.directory / "backup"
        path.write_bytes(self._holders(backup)[0].disk.backups[backup])
        source: Any = backup_restore.Copy(backup, self._holders(backup)[0], path)
        state = backup_restore.load(backup_restore.Search([source], {}), backup, cluster.key, cluster.directory)
        await self._replace(state, cluster.oracle.image_of(backup), backup, absent, keeps_old)

    async def import_export(self, image: Image, *, absent: SimMaster | None = None, keeps_old: bool = False) -> None:
        state = MasterState()
        state.load(import_pieces(list(export_lines(image.pieces, cluster="test", log_index=1))))
        state.begin_new_incarnation()
        await self._replace(state, image, None, absent, keeps_old)

    async def _replace(
        self, state: MasterState, source: Image, backup: m.BackupFile | None, absent: SimMaster | None, keeps_old: bool
    ) -> None:
        cluster, old = self._cluster, await self._stop_masters()
        self._set_aside += [old] if keeps_old else []
        masters = [node for node in cluster.masters if node is not absent]
        replication = self._install(replace(source, pieces=list(state.dump())), masters)
        others = [it for it in self.stored_backups() if it != backup]
        found = [it for it in others if set(self._holders(it)).intersection(cluster.responsive())]
        copies = [
            MetadataCopy(CopyKind.BACKUP, summarize(cluster.oracle.image_of(it).parts), backup=it) for it in found
        ]
        copies += [MetadataCopy(CopyKind.DIRECTORY, summarize(it.parts), Path("old")) for it in self._set_aside]
        summary = summarize(state.parts)
        later = [it for it in copies if it.backup is None or it.backup.taken_ms > summary.user_changed_ms]
        keep_newer_copies([node.config for node in masters], Inventory((), later, {}), summary, {}, str)

        def claim(name: str, image: Image, holds: Callable[[float], bool], backup: m.BackupFile | None = None) -> None:
            if image.written_s > source.captured_s:
                time_ms = summarize(image.parts).changed_ms if backup is None else backup.taken_ms
                replication.lineage.claims.append(Claim(name, image, cluster.now, holds, time_ms, backup))
                cluster.count("newer copy kept", name, time_ms)

        for other in others:
            holds = (lambda _: True) if other in found else self._is_findable(other, replication)
            claim("a newer backup", cluster.oracle.image_of(other), holds, other)
        for image in self._set_aside:
            claim("a data directory that was set aside", image, lambda _: True)
        if absent is not None:
            kept = absent.replication
            claim("the state of an absent master", kept.image(), lambda _: absent.replication is kept)
        for node in masters:
            if backup is None:
                request_pin(state, node.config.data_dir, state.clock_ms)
            node.start()
        if backup is None:
            self._claim_export(replication, source, cluster.now)

    def _is_findable(self, backup: m.BackupFile, replication: Replication) -> Callable[[float], bool]:
        """A leader waits for two absent servers, and so learns of a backup that two of its known servers have."""
        lineage = replication.lineage

        def holds(ordered_s: float) -> bool:
            known_s = lineage.installed_s if replication.parts.writers.is_imported else ordered_s - 0.1
            times = (lineage.registered_s.get(server.server_id) for server in self._holders(backup))
            return sum(at_s is not None and at_s <= known_s for at_s in times) >= 2

        return holds

    async def roll_back(self, image: Image) -> None:
        """Put back a snapshot of the disks of all masters."""
        cluster, old = self._cluster, await self._stop_masters()
        self.snapshots.append(old)
        replication, now_s = self._install(image, cluster.masters), cluster.now
        captured_ms = cluster.clock.wall_ms() - 1000 * (now_s - image.captured_s)
        known = (it for it in cluster.servers if it.is_up and it.server_id in image.parts.servers)
        witnesses = [it for it in known if it.disk.mark is not None and it.disk.mark.time_ms > captured_ms + 1]

        def is_noticed(_ordered_s: float) -> bool:
            running = any(
                it.is_up and it.started_s <= now_s and it.cut_s < now_s and it.delay_s < 1 for it in witnesses
            )
            return replication.parts.history.rollback is not None or (running and image.parts.history.last is not None)

        replication.lineage.claims.append(Claim("the state before a rollback", old, now_s, is_noticed, time_ms=1 << 60))
        replication.lineage.tails.update(cluster.oracle.acknowledged)  # if it goes unnoticed, its records are lost
        for node in cluster.masters:
            node.start()

    async def start_empty(self) -> None:
        """Start the masters without their disks. They must leave the lost state restorable."""
        cluster, old = self._cluster, await self._stop_masters()
        self.snapshots.append(old)
        replication = self._install(Image(), cluster.masters)
        if (backup := old.parts.backups.newest) is not None:
            image, is_findable = cluster.oracle.image_of(backup), self._is_findable(backup, replication)
            replication.lineage.claims.append(Claim(LOST_BACKUP, image, cluster.now, is_findable, 0, backup))
        for node in cluster.masters:
            node.start()

    # --- requests

    async def _insist(self, request: m.DeleteStrays) -> m.DeleteStraysReply:
        """Repeat a request while the leader is not ready, as the client does."""
        oracle = self._cluster.oracle
        for _ in range(RETRIES_MAX):
            oracle.missing = set() if request.is_plan or request.is_forced else oracle.protection.missing()
            with contextlib.suppress(Overloaded):
                return await self._cluster.ask(request, 30)
            await asyncio.sleep(RETRY_S)
        raise Overloaded("the leader is not ready")

    async def delete_strays(
        self, servers: Collection[SimServer], *, is_forced: bool, confirm: Callable[[], Awaitable[None]] | None = None
    ) -> None:
        """Count the strays on all servers, wait for `confirm`, and delete them."""
        if self._is_deleting_strays:
            return
        self._is_deleting_strays = True
        try:
            names = [id_text(it.server_id) for it in servers if it.server_id in self._cluster.parts.servers]
            plans = [(name, await self._insist(m.DeleteStrays(name, is_plan=True))) for name in names]
            plans = [(name, plan) for name, plan in plans if plan.count or plan.lost_tails]
            if plans and confirm is not None:
                await confirm()
            for name, plan in plans:
                await self._insist(m.DeleteStrays(name, began_ms=plan.began_ms, is_forced=is_forced))
        finally:
            self._is_deleting_strays, self._cluster.oracle.missing = False, set()
