"""What the leader does for a write that finds the chunk servers full.

If deleted data is about to free enough space, the write waits. Otherwise the oldest trash entries of the writer's own
access key expire, a step at a time. Only if they cannot free enough, those that were deleted with `yields_to` for the
key follow. If both together cannot, they stay, and the refusal says that waiting is pointless.

An entry expires whole, even a large directory. It stays if it would free nothing, because a snapshot or a copy has its
data or the masters store it inline. Nothing expires early while a newer copy of the metadata is kept. Only a write that
declares its size can be refused in advance; any other can use up the key's trash and still fail.
"""

import asyncio
import math
from collections import Counter
from collections.abc import Iterator, Sequence
from itertools import batched, islice
from typing import Final

from dfs import errors
from dfs.master.component import Component, Handler, Interceptor
from dfs.master.deletion.assessor import TrustAssessor
from dfs.master.deletion.garbage import SCAN_MAX, shortfall
from dfs.master.files.chunk_locator import ChunkLocator, Shortage
from dfs.master.files.trash_selection import SELECTED_MAX, oldest_entries
from dfs.master.healing.monitor import ReplicationMonitor
from dfs.master.healing.reports import Reports
from dfs.master.leadership import Leadership
from dfs.master.raft_state import MasterState
from dfs.master.servers.view import room_of
from dfs.master.state.commands import ExpireKeyTrash
from dfs.master.state.tree.key_trash import STEP_MAX
from dfs.net import messages as m
from dfs.net.aio.server import RequestContext
from dfs.net.parts import saturated
from dfs.rules.formatting import size_text
from dfs.rules.ids import ServerId
from dfs.runtime.log import get_logger

STEP_CHUNKS: Final = 4  # the most space that one step frees on each server; a step delays writes by some seconds
SETTLE_BEATS: Final = 3  # heartbeats until a server reports the space of deleted replicas
RECOUNT_S: Final = 0.25  # between two counts of the garbage, however many writes are refused

log = get_logger(__name__)


class SpaceReclaimer:
    """Adds the detail `SPACE` to the refusals of a full cluster, and lets the trash of access keys give way."""

    def __init__(
        self,
        state: MasterState,
        locator: ChunkLocator,
        reports: Reports,
        monitor: ReplicationMonitor,
        trust: TrustAssessor,
        leadership: Leadership,
    ) -> None:
        self._state, self._locator, self._reports, self._monitor = state, locator, reports, monitor
        self._trust, self._leadership, self._clock = trust, leadership, leadership.clock
        self._config, self._lock = leadership.config, asyncio.Lock()
        self._full_since_s = math.inf  # the first refusal since the last allocation, or the last step
        self._refused_replication = 0  # only an allocation with as many replicas ends the shortage
        self._has_stepped_blindly = False  # the last step began with no room at all
        self._freeing_s = -math.inf  # when enough space was last seen being freed
        self._freeing_since_s = math.inf  # when that began, or the last step
        self._lease_end_ms = 0  # by the mounts' lease clock: until then, the entries of the last step are kept
        self._counted: tuple[float, Counter[ServerId]] = -math.inf, Counter()
        self._closed_size = 0  # counted at the same time: deleted files that only the mounts' lease keeps
        self._expired: dict[bytes, m.ExpiredTrash] = {}  # by key ID, on every master

    def component(self) -> Component:
        return Component(
            interceptors=[
                Interceptor((m.Allocate, m.OpenTail), lambda _: True, self._serve),
                Interceptor((m.CheckPut,), lambda query: query.size > self._config.chunk_size, self._check_put),
            ],
            on_applied=self._record,
            on_leadership=self._reset,
        )

    def _reset(self) -> None:
        self._full_since_s, self._refused_replication, self._has_stepped_blindly = math.inf, 0, False
        self._freeing_since_s = math.inf

    async def _serve(self, message: m.Allocate | m.OpenTail, context: RequestContext, serve: Handler) -> m.Message:
        replication = (message.replication if isinstance(message, m.Allocate) else 0) or self._config.replication
        try:
            reply = await serve(message, context)
        except errors.NotEnoughServers as error:
            if errors.is_out_of_space(error):
                async with self._lock:
                    if outlook := await self._outlook(replication, context.caller.key_id):
                        error.details[errors.SPACE] = outlook
            raise
        if isinstance(message, m.Allocate) and replication >= self._refused_replication:  # an open tail needs no room
            self._reset()
        return reply

    async def _check_put(self, query: m.CheckPut, context: RequestContext, serve: Handler) -> m.Message:
        """Refuse a file that cannot fit, before its upload makes the key's trash expire in vain."""
        reply, parts = await serve(query, context), self._state.parts
        trash_size = parts.trash.of_keys.size_of(parts.yielding_accounts(context.caller.key_id))
        if not trash_size or parts.erasure_policies or parts.released:
            return reply
        trims, servers = self._monitor.healing.trims, parts.servers.all()
        freeing_size = parts.chunks.garbage_stored_size + sum(trims.size_on(it.server_id) for it in servers)
        freeing_size += self._reports.unclaimed.space(parts.chunks.__contains__)[1]
        replication = query.replication or self._config.replication
        deleted_size = (trash_size + parts.unlinked.totals.size) * max(1, self._config.replication / replication)
        if query.size > self._locator.logical_room(replication, freeing_size) + deleted_size:
            raise errors.NotEnoughServers(
                f"the chunk servers have no room for {size_text(query.size)}, even without the trash of this access "
                "key. Add chunk servers or free space",
                **{errors.SERVERS_FULL: "yes", errors.SPACE: errors.SPACE_EXHAUSTED},
            )
        return reply

    async def _outlook(self, replication: int, key_id: bytes) -> str:
        """Make room if possible. Return `SPACE_FREEING`, `SPACE_EXHAUSTED`, or "" if neither is certain."""
        if (shortage := self._locator.shortage(replication)) is None:
            return ""
        now_s, beat_s = self._clock.monotonic(), self._config.heartbeat_interval_s
        self._full_since_s, self._refused_replication = min(self._full_since_s, now_s), replication
        if not self._trust.current().is_settled:
            return ""  # garbage may be kept, so the trash could expire in vain
        if self._is_freeing(shortage):
            self._freeing_s, self._freeing_since_s = now_s, min(self._freeing_since_s, now_s)
        if now_s < self._freeing_s + SETTLE_BEATS * beat_s:
            return errors.SPACE_FREEING if now_s < self._freeing_since_s + errors.SPACE_WAIT_S else ""
        self._freeing_since_s = math.inf
        accounts = self._needed_accounts(key_id, shortage)
        if now_s < self._full_since_s + beat_s:  # the next heartbeats may report room
            return errors.SPACE_FREEING if accounts else ""
        if accounts:
            self._has_stepped_blindly = not any(map(room_of, shortage.full))
            await self._expire(key_id, accounts, self._step_size(shortage))
            return errors.SPACE_FREEING
        return "" if self._may_free(shortage) else errors.SPACE_EXHAUSTED

    def _is_freeing(self, shortage: Shortage) -> bool:
        """Whether enough servers get room for a chunk without a further step, or the last step is still under way."""
        parts = self._state.parts
        if parts.released or (parts.unlinked.totals.size and parts.unlinked.clock_ms < self._lease_end_ms):
            return True
        if (now_s := self._clock.monotonic()) >= self._counted[0] + RECOUNT_S:
            self._counted = now_s, Counter()
            for size, servers in self._deleted_chunks():
                self._counted[1].update(dict.fromkeys(servers, size))
            self._closed_size = parts.unlinked.unretained_size(SCAN_MAX)
        missing_size = self._missing_size(shortage)
        return missing_size <= 0 or self._closed_size >= self._logical_size(missing_size)

    def _logical_size(self, server_size: int) -> int:
        """Return the size of files that take `server_size` bytes on each server, if they are spread evenly."""
        server_count = len(self._state.parts.servers.all())
        return server_size * server_count // min(self._config.replication, server_count)

    def _missing_size(self, shortage: Shortage) -> int:
        """Return the room that the last of the needed servers lacks for a chunk, once the counted garbage is gone."""
        rooms = sorted((room_of(seen) + self._counted[1][seen.server_id] for seen in shortage.full), reverse=True)
        return self._config.chunk_size - rooms[shortage.missing_count - 1]

    def _needed_accounts(self, key_id: bytes, shortage: Shortage) -> Sequence[bytes]:
        """Return the key's own account if that can make room, otherwise all that yield to it, or none."""
        yielding = self._state.parts.yielding_accounts(key_id)
        return next((accounts for accounts in (yielding[:1], yielding) if self._can_suffice(accounts, shortage)), ())

    def _can_suffice(self, accounts: Sequence[bytes], shortage: Shortage) -> bool:
        """Whether the trash of these accounts is large enough to make room.

        A server without any room may be below `disk_reserve`, and does not report by how much. If one step has not
        changed that, the trash must cover the whole reserve.
        """
        trash, missing_size = self._state.parts.trash, self._missing_size(shortage)
        if self._has_stepped_blindly and not any(map(room_of, shortage.full)):
            missing_size += self._config.disk_reserve
        needed_size = self._logical_size(missing_size)
        if trash.of_keys.size_of(accounts) < needed_size:
            return False
        selection = oldest_entries(self._state.parts, accounts, needed_size)
        return len(selection.entries) >= SELECTED_MAX or selection.freed_size >= needed_size

    def _deleted_chunks(self) -> Iterator[tuple[int, tuple[ServerId, ...]]]:
        """Yield the size and the servers of the newest garbage, of abandoned uploads and of unused erasure groups."""
        parts, unclaimed = self._state.parts, self._reports.unclaimed
        yield from ((it.length, it.servers) for it in islice(parts.chunks.garbage_since(0), SCAN_MAX))
        for shape in parts.chunks.groups.shapes():
            if not any(slot.replication for slot in shape.slots):
                yield from zip(shape.sizes, (slot.servers for slot in shape.slots), strict=True)
        for handle in filter(parts.is_abandoned, next(unclaimed.slices(SCAN_MAX), ())):
            if servers := unclaimed.servers_of(handle):
                yield unclaimed.stored_size(handle) // len(servers), servers

    def _may_free(self, shortage: Shortage) -> bool:
        """Whether files that a mount may have open, or surplus replicas, may yet free space."""
        trims = self._monitor.healing.trims
        return bool(self._state.parts.unlinked.totals.size or any(trims.size_on(it.server_id) for it in shortage.full))

    def _step_size(self, shortage: Shortage) -> int:
        """Return the logical bytes that bring the full servers back to their low watermark, up to `STEP_CHUNKS`."""
        chunk_size = self._config.chunk_size
        needs = (shortfall(seen.capacity, seen.free, room_of(seen), chunk_size) for seen in shortage.full)
        stored_size = sum(min(need, STEP_CHUNKS * chunk_size) for need in needs)
        return -(-stored_size // min(self._config.replication, len(shortage.full)))

    async def _expire(self, key_id: bytes, accounts: Sequence[bytes], wanted_size: int) -> None:
        entries = oldest_entries(self._state.parts, accounts, wanted_size).entries
        for ids in batched(sorted(entries), STEP_MAX):
            size = saturated(sum(entries[trash_id].node.size for trash_id in ids))
            await self._leadership.propose_or_raise(ExpireKeyTrash(key_id, ids, size))
            fields = {"entries": len(ids), "size": size, "last_id": ids[-1], "last_path": entries[ids[-1]].path}
            log.warning("trash_expired_early", key=self._name(key_id), **fields, reason="the cluster is full")
        self._full_since_s, self._counted = self._clock.monotonic(), (-math.inf, Counter())
        self._lease_end_ms = self._state.parts.unlinked.leased_until_ms

    def _name(self, key_id: bytes) -> str:
        return key.name if (key := self._state.parts.keys.get(key_id)) is not None else key_id.hex()

    # --- for `dfs status`

    def _record(self, command: m.Message | None) -> None:
        if type(command) is ExpireKeyTrash:
            self._forget_old()
            earlier = self._expired.get(command.key_id) or m.ExpiredTrash("", 0, 0, 0)
            count, size = earlier.entry_count + len(command.trash_ids), earlier.size + command.size
            time_ms = self._state.parts.calendar_ms
            self._expired[command.key_id] = m.ExpiredTrash(self._name(command.key_id), count, saturated(size), time_ms)

    def _forget_old(self) -> None:
        """After `trash_keep`, the entries would have expired in any case."""
        parts = self._state.parts
        since_ms = parts.calendar_at(self._clock.wall_ms()) - parts.trash_keep_ms
        self._expired = {key_id: it for key_id, it in self._expired.items() if it.time_ms > since_ms}

    def expired_trash(self) -> tuple[m.ExpiredTrash, ...]:
        """Return what has given way recently, by key, as far as this master has seen it since its start."""
        self._forget_old()
        return tuple(self._expired.values())
