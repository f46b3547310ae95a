"""Checks each deletion against the simulated disks and every copy of the metadata that dfs promises to keep.

It shares no code with dfs.master.deletion, and reads no pin. The kept copies are the current state, its newest backup,
and the claims that recovery.py derives from the documented promises. Together with the other checks of
this package, it asserts these invariants:

- No deletion takes data from a kept copy of the metadata, or an acknowledged record from a lost tail.
- After a deletion, a new erasure group or a compaction, a chunk survives as many losses as before, or as many as its
  files ask for.
- While the status is `healthy`, all data survives every loss that the status promises to survive.
- Every file has what the clients wrote, and each acknowledged record appears once, whole and in order.
- A file version keeps its bytes and its lock until it is deleted or expires.

The leader is not blamed for a fault that it cannot have noticed, such as the loss of a replica just after its
verification.
"""

import contextlib
import math
from collections import defaultdict
from collections.abc import Callable, Iterator

from dfs.master.state import commands as c
from dfs.master.state.parts import StateParts
from dfs.net import messages as m
from dfs.rules.ids import ChunkHandle
from tests.support.sim.cluster.disk import BLOCKS, WHOLE, Copy
from tests.support.sim.cluster.files import Files
from tests.support.sim.cluster.metadata import LOST_BACKUP, Claim, Image
from tests.support.sim.cluster.protection import Protection, factor_of, members_of
from tests.support.sim.cluster.servers import SimServer
lazy from tests.support.sim.cluster.cluster import SimCluster
lazy from tests.support.sim.cluster.log import Replication
lazy from tests.support.sim.cluster.masters import SimMaster

type Copies = Callable[[ChunkHandle], list[Copy]]
VERIFIED_S = 6.0  # how long before its order the verification for a tail may have taken place
COMMIT_S = 2.0  # how long before its commit a leader may have decided on a command


class Oracle:
    """Collects `violations`, because a master would catch an exception."""

    def __init__(self, cluster: SimCluster) -> None:
        self._cluster, self.protection, self.files = cluster, Protection(cluster, self), Files(cluster, self)
        self.violations: list[str] = []
        self.acknowledged: dict[ChunkHandle, int] = {}  # the bytes of acknowledged records in each tail
        self.encoded: dict[ChunkHandle, tuple[ChunkHandle, ...]] = {}  # parity -> the members it was computed for
        self.wrong_parity: set[ChunkHandle] = set()
        self.missing: set[ChunkHandle] = set()  # when the running `delete-strays` asked without --force
        self._faults: dict[ChunkHandle, list[tuple[float, Copy]]] = defaultdict(list)  # what they destroyed, and when
        self._verified_s: dict[ChunkHandle, list[float]] = defaultdict(list)
        self._checked_groups: object = None

    def report(self, violation: str) -> None:
        self._cluster.trace("VIOLATION", violation)
        self.violations.append(f"at {self._cluster.now:.3f} s, {violation}")

    # --- what can be read

    def copies(self, handle: ChunkHandle) -> list[Copy]:
        return [copy for server in self._cluster.servers for copy in server.disk.copies(handle)]

    def decodes(self, parity: ChunkHandle, members: tuple[ChunkHandle, ...]) -> bool:
        return parity not in self.wrong_parity and self.encoded.get(parity) == members

    def blocks(self, parts: StateParts, handle: ChunkHandle, copies: Copies) -> int:
        """Return the blocks of a chunk or an open tail that masters with this state could recover."""

        def stored(member: ChunkHandle) -> int:
            found, length = 0, parts.chunks.view(member).length
            for copy in copies(member):
                found |= copy.blocks_at(length)
            return found

        if parts.chunks.view(handle) is None:
            return WHOLE if self._has_records(handle, copies(handle)) else 0
        if (own := stored(handle)) == WHOLE or (group := parts.chunks.group_of(handle)) is None:
            return own
        usable = [stored(it) for it in group.members if it in group.data or self.decodes(it, group.members)]
        return own | sum(block for block in BLOCKS if sum(bool(it & block) for it in usable) >= len(group.data))

    def _has_records(self, handle: ChunkHandle, copies: list[Copy]) -> bool:
        length = self.acknowledged.get(handle, 0)
        return not length or any(copy.intact == WHOLE and copy.length >= length for copy in copies)

    def image_of(self, backup: m.BackupFile) -> Image:
        return self._cluster.checkpoints[backup.size, backup.crc]

    def claims(self, ordered_s: float) -> list[Claim]:
        """Return the copies of the metadata besides the state that were kept at `ordered_s`, and still are."""
        lineage, table = self._cluster.replication.lineage, self._cluster.parts.backups
        backups = filter(None, (table.newest, table.staged))
        own = [Claim("the newest backup", self.image_of(it), lineage.installed_s, backup=it) for it in backups]
        return [it for it in (*own, *lineage.claims) if it.since_s <= ordered_s and it.holds(ordered_s)]

    # --- deletions

    def record_fault(self, handle: ChunkHandle, destroyed: list[Copy]) -> None:
        self._faults[handle] += [(self._cluster.now, copy) for copy in destroyed]

    def record_verification(self, handle: ChunkHandle) -> None:
        self._verified_s[handle].append(self._cluster.now)

    @contextlib.contextmanager
    def deletion(self, server: SimServer, handle: ChunkHandle, form: str, ordered_s: float) -> Iterator[None]:
        held = server.disk.copies(handle)
        with self._losing_nothing(server, handle, form, ordered_s):
            yield
        if server.disk.copies(handle) != held:
            self._cluster.count(f"{form} deleted", server, handle)

    def conversion(
        self, server: SimServer, handle: ChunkHandle, ordered_s: float
    ) -> contextlib.AbstractContextManager[None]:
        """Check the truncation of a tail that missed the seal. The seal itself must choose some length."""
        if handle not in self._cluster.chunks or self._cluster.replication.lineage.sealed_s.get(handle, 0) >= ordered_s:
            return contextlib.nullcontext()
        self._cluster.count("tail converted after its seal", server, handle)
        return self._losing_nothing(server, handle, "end of the tail", ordered_s)

    @contextlib.contextmanager
    def _losing_nothing(self, server: SimServer, handle: ChunkHandle, form: str, ordered_s: float) -> Iterator[None]:
        """Check that what the block deletes costs no kept copy of the metadata a block that it could recover.

        A replica that a fault destroyed after it was verified for this deletion still counts.
        """
        cluster, lineage, held = self._cluster, self._cluster.replication.lineage, server.disk.copies(handle)
        since_s = ordered_s - (VERIFIED_S if form == "tail" else 0)
        verified_s = min((it for it in self._verified_s.get(handle, ()) if it >= since_s), default=cluster.now + 1)

        def copies(chunk: ChunkHandle) -> list[Copy]:
            destroyed = self._faults.get(chunk, ()) if chunk == handle else ()
            return self.copies(chunk) + [copy for at_s, copy in destroyed if at_s >= verified_s]

        kept = [(claim.name, claim.image.parts) for claim in self.claims(ordered_s)] if held else []
        is_current = ordered_s >= lineage.installed_s
        kept += [("the current state", cluster.parts)] if held and is_current else []
        needed = [
            (name, parts, member, self.blocks(parts, member, copies))
            for name, parts in kept
            for member in members_of(parts.chunks, handle)
            if factor_of(parts.chunks, member) or parts.tails.of_handle(member)
        ]
        has_lost_records = is_current and handle not in lineage.tails and self._has_records(handle, held)
        has_lost_records &= any(copy.is_tail for copy in held)
        yield
        action = f"deleting the {form} {handle[:4].hex()} on {server}"
        for name, parts, member, before in needed:
            if before & ~self.blocks(parts, member, copies):
                self.report(f"{action} destroys the last copy of data of {member[:4].hex()} in {name}")
        if has_lost_records and not self._has_records(handle, copies(handle)):
            self.report(f"{action} destroys acknowledged records that were never in a file of this state")

    def check_drained(self, server: SimServer) -> None:
        """Check that no kept copy of the metadata needs a server, unless a fault has destroyed another copy."""

        def others(handle: ChunkHandle) -> list[Copy]:
            found = [copy for it in self._cluster.servers if it is not server for copy in it.disk.copies(handle)]
            return found + [copy for _, copy in self._faults.get(handle, ())]

        kept = [("the current state", self._cluster.parts)]
        is_accepted = bool(self._cluster.parts.history.floor_ms)  # the lost state's chunks then stay, but do not move
        claims = (it for it in self.claims(self._cluster.now - 1) if not (is_accepted and it.name == LOST_BACKUP))
        kept += [(claim.name, claim.image.parts) for claim in claims]
        for handle in server.disk.handles():
            for name, parts in kept:
                if factor_of(parts.chunks, handle) and self.blocks(parts, handle, self.copies) & ~self.blocks(
                    parts, handle, others
                ):
                    self.report(f"{server} counts as drained, but has the last copy of {handle[:4].hex()} in {name}")

    def check_backup_deletion(self, server: SimServer, backup: m.BackupFile, ordered_s: float) -> None:
        self._cluster.count("backup deleted", server, backup.id)
        for claim in self.claims(ordered_s):
            if claim.backup == backup:
                self.report(f"{server} deletes a copy of {claim.name} {backup.id}")

    def _check_adoption(self, handle: ChunkHandle) -> None:
        """Check the saving of a lost tail. That gives up a lost state that has it, if the leader cannot know of one."""
        lineage, kept = self._cluster.replication.lineage, self.claims(self._cluster.now - 2)
        for claim in [it for it in lineage.claims if it.backup and not it.time_ms and handle in it.image.tails]:
            if claim in kept:
                self.report(f"the tail {handle[:4].hex()} is saved, although it belongs to {claim.name}")
            lineage.claims.remove(claim)

    def _check_discarded(self, discarded: tuple[m.BackupFile, ...], replication: Replication) -> None:
        parts, since = replication.parts, replication.lineage.registered_s
        decided_s = self._cluster.now - COMMIT_S  # a server that registered since then was unknown to the leader
        registered = (it for it in self._cluster.servers if since.get(it.server_id, math.inf) <= decided_s)
        stored = {backup for server in registered for backup in server.disk.backups}
        if stored.intersection(discarded) and len(parts.kept_copies.older) + 1 < self._cluster.config.backup_count:
            self.report("a stored backup is discarded, although fewer than backup_count remain")

    # --- what the masters do

    def record_registration(self, server: SimServer) -> None:
        """A leader may count on no lost replica of a server that registers, unless a commit is still to list it."""
        server.lost = {handle for handle in server.lost if handle not in self._cluster.chunks}

    def record_request(self, address: str, request: m.Message) -> None:
        if isinstance(request, m.DeleteStored) and request.handles and self.missing:
            for handle in sorted(self.missing & self.protection.missing()):
                self.report(f"strays are deleted at {address} without --force while {handle[:4].hex()} is missing")

    @contextlib.contextmanager
    def command(self, replication: Replication, command: m.Message) -> Iterator[None]:
        lineage, now_s = replication.lineage, self._cluster.now
        with self.protection.command(command):
            yield
        match command:
            case c.BeginTail() | c.ReopenTail() if replication.parts.tails.of_handle(command.handle):
                self._check_adoption(command.handle)
                lineage.tails.add(command.handle)
                lineage.written_s = now_s
            case c.CommitTail():
                lineage.sealed_s.setdefault(command.handle, now_s)
            case m.CommitFile() | m.WriteRange() if all(it.handle in replication.parts.chunks for it in command.chunks):
                lineage.written_s = now_s
            case c.PutServer():
                lineage.registered_s.setdefault(command.server_id, now_s)
            case c.ForgetServer() if command.server_id not in replication.parts.servers:
                lineage.registered_s.pop(command.server_id, None)
            case c.DiscardBackups():
                self._check_discarded(command.backups, replication)
            case c.AcceptNewerCopies():
                lineage.claims = [it for it in lineage.claims if not 0 < it.time_ms <= command.time_ms]
            case c.ClearRollback():
                lineage.claims = [it for it in lineage.claims if not it.time_ms]
            case c.UnpinExports() if command.until_ms > replication.parts.clock_ms:
                if self._cluster.recovery.was_space_short:  # a full cluster may give up an export
                    lineage.claims = [it for it in lineage.claims if it.name != "an export"]

    @contextlib.contextmanager
    def task(self, node: SimMaster, name: str) -> Iterator[None]:
        """Check the status after a survey of the erasure groups that nothing has outdated."""
        cluster, began = self._cluster, self._cluster.now
        token = cluster.chunks.groups.change_token
        yield
        if name == "groups" and node is cluster.leader and token is cluster.chunks.groups.change_token:
            sessions, survey = node.master.reports.sessions, node.master.monitor.groups
            is_known = (
                self.protection.is_known_dead(it) or sessions.is_confirmed(it.server_id) for it in cluster.servers
            )
            if survey is not self._checked_groups and began == cluster.now and all(is_known):
                self._checked_groups = survey
                self.protection.check_status(node.master.erasure.status())
