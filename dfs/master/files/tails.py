"""Record append on the leader: open and seal the last chunk of a file, and tell servers which leftovers to delete.

A tail is the open last chunk of a file that is being appended to. Every step is idempotent, so any leader can repeat it
after a failure (docs/internals/record-append.md). dfs.master.files.sealing chooses the length at which to seal.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Sequence
from typing import TypeVar

import msgspec

from dfs import errors
from dfs.clock import Clock, Deadline
from dfs.config import ClusterConfig
from dfs.feature_level import LEVEL_ATTRIBUTES, LEVEL_INODES
from dfs.formatting import shell_quote, size_text
from dfs.ids import ChunkHandle, ServerId, allocated_ms, id_text
from dfs.log import get_logger
from dfs.master.component import Component
from dfs.master.connections import Connections
from dfs.master.deletion.orders import TAILS_PER_SLICE, Deletions
from dfs.master.deletion.pins import Pins
from dfs.master.files.chunk_locator import ChunkLocator, ServerTable
from dfs.master.files.sealing import plan_seal
from dfs.master.files.stragglers import gather_without_stragglers
from dfs.master.healing.protection import improvable_tails
from dfs.master.leadership import Leadership
from dfs.master.raft_state import MasterState
from dfs.master.servers.view import ClusterView, Liveness
from dfs.master.state.access.authorization import authorize_caller
from dfs.master.state.commands import BeginTail, CommitTail, ForgetAppenders, as_caller
from dfs.master.state.handlers.late_changes import appended_paths
from dfs.master.state.operations import identities
from dfs.master.state.operations.declarations import request
from dfs.master.state.operations.lookups import follow
from dfs.master.state.operations.request_paths import followed
from dfs.master.state.operations.rights import ANY, APPEND, NODE_ONLY, on_path
from dfs.master.state.queries import lineage
from dfs.master.state.queries.files import names_of
from dfs.master.state.queries.listings import stat_path
from dfs.master.state.tree.tails import TailRecord, named_paths
from dfs.net import messages as m
from dfs.net.attributes import is_privileged
from dfs.net.parts import FileStatus, HeldTail, Kind, ReplicaReport
from dfs.net.security.auth import Rights, sign_token
from dfs.net.security.caller import NODE, Caller
from dfs.paths import is_below, join, shown
from dfs.small_data import VOLUME_CHUNK_MAX

CREATE_TIMEOUT_S = 5.0  # for the whole chain to create the tail
CREATE_TRIES_MAX = 4  # chains tried for one tail
FENCE_TIMEOUT_S = 2.0  # per server; a slower server is excluded from the sealed replicas
PUBLISH_TIMEOUT_S = 30.0  # covers reading, verifying, writing and fsyncing a whole chunk
SEAL_TOKEN_MS = 600_000
IDLE_S = 60.0  # seal a tail after this long without appends, so that the masters know its length
SEARCH_EVERY_S = 60.0  # interval between cluster-wide searches for an imported tail that its chain does not have
SEALS_PER_RUN = 20  # the rest wait for the next run
FENCES_PER_REPORT = 64  # each needs a connection; the rest wait for the server's next report
LOST_REPORT_S = 15.0  # how long a report of lost tails counts; a server without tails sends no report
APPENDER_IDLE_MS = 24 * 60 * 60 * 1000  # an appender that was never closed expires after this idle time
FORGET_BATCH = 1000  # appenders expired per command
FORGET_EVERY = 60  # runs between two checks for expired appenders
HELD_PAUSE_S = 0.02  # polling interval while a pending mutation blocks new tails on a path
MISSED_SEAL_RETRY_S = 2.0  # before a server that missed the seal is asked again to publish its tail; doubles each time
MISSED_SEAL_RETRY_MAX_S = 60.0

T = TypeVar("T", bound=m.Message)
S = TypeVar("S", m.FenceTailReply, m.PublishTailReply)
log = get_logger(__name__)


class TailCoordinator:
    """Opens and seals tails, the unsealed last chunks of files under record append.

    Handles OpenTail, CloseTail, EndTail and TailReport. Operations on one file are serialized.
    """

    def __init__(
        self,
        config: ClusterConfig,
        state: MasterState,
        view: ClusterView,
        leadership: Leadership,
        access: ChunkLocator,
        connections: Connections,
        clock: Clock,
        deletions: Deletions,
        pins: Pins,
        list_replica: Callable[[ServerId, ReplicaReport], Awaitable[None]],
    ) -> None:
        self._pins, self._list_replica = pins, list_replica
        self._config, self._state, self._view, self._leadership = config, state, view, leadership
        self._access, self._connections, self._clock, self._deletions = access, connections, clock, deletions
        self._locks: dict[str, tuple[asyncio.Lock, int]] = {}
        self._seals: dict[ChunkHandle, asyncio.Task[None]] = {}
        self._seen: dict[ChunkHandle, tuple[int, float]] = {}  # length reported by the head, and when it changed
        self._searched: dict[ChunkHandle, float] = {}  # time of the last search for an imported tail
        self._held: Counter[str] = Counter()  # paths with pending mutations: no new tails at or below them
        # tail that missed the seal -> (time of the next attempt, pause after it)
        self._missed_seals: dict[tuple[ChunkHandle, ServerId], tuple[float, float]] = {}
        self._fenced: dict[ServerId, set[ChunkHandle]] = {}  # the reported tails of a lost state that are fenced
        self._lost: dict[ServerId, tuple[float, set[ChunkHandle]]] = {}  # when it last reported which lost tails

    def component(self) -> Component:
        return Component(
            handlers={
                m.OpenTail: lambda message, context: self.open(message, context.deadline, context.caller),
                m.CloseTail: lambda message, context: self.close(message, context.deadline, context.caller),
                m.EndTail: lambda message, context: self.end(message, context.deadline, asked_by=context.peer),
                m.TailReport: lambda message, context: self.report(message, context.deadline),
            },
            tasks=[TailTask(self, self._state, self._leadership)],
        )

    # --- requests -------------------------------------------------------------------------------------

    @request(
        m.OpenTail,
        paths={"path": follow(on_deleted=True)},
        rights=on_path(APPEND, confine=identities.own_creator),
        is_audited=True,
        is_counted=True,
    )
    async def open(self, request: m.OpenTail, deadline: Deadline, caller: Caller) -> m.OpenTailReply:
        """Return the chunk to which a file's records are appended. If it has failed, seal it and open another."""
        excluded = self._server_ids(request.failed)
        for _ in range(CREATE_TRIES_MAX):
            async with self._locked(request, deadline, caller) as message:
                self._check_identity(message)
                tail = self._state.parts.tails.at(message.path)
                if tail is not None and (tail.handle == message.broken or not self._is_usable(tail, caller)):
                    await self._seal(tail)
                    if authorize_caller(self._state.parts, request, caller) != message:
                        continue  # a rename was waiting for the seal
                    self._check_identity(message)
                    tail = None
                try:
                    tail = tail or await self._begin(message, excluded, caller)
                except (errors.NotFound, errors.NotADirectory, errors.IsADirectory):
                    if authorize_caller(self._state.parts, request, caller) == message:
                        raise  # otherwise the file has moved in the meantime
                if tail is not None:
                    return self._opened(tail)
        raise errors.NotEnoughServers(
            f"could not create a chunk for appending to {shown(request.path)}; see the leader's log"
        )

    @contextlib.asynccontextmanager
    async def _locked(self, request: m.OpenTail, deadline: Deadline, caller: Caller) -> AsyncIterator[m.OpenTail]:
        """Lock the file of a request and yield the resolved request. The file may be renamed during the wait."""
        await self._leadership.barrier(deadline)
        while True:
            message = authorize_caller(self._state.parts, request, caller)
            await self._wait_free(message.path, deadline)
            async with self._file_lock(message.path):
                if authorize_caller(self._state.parts, request, caller) == message:
                    yield message
                    return
            deadline.check("waiting for a file that is being renamed")

    @request(
        m.CloseTail,
        paths={"path": follow(on_deleted=True)},
        # readers and appenders seal a tail whose first server is down; no data changes
        rights=on_path(ANY),
        is_audited=False,
        is_counted=True,
    )
    async def close(self, message: m.CloseTail, deadline: Deadline, caller: Caller) -> m.Done:
        """Seal the given record-append chunk, unless it is no longer the open last chunk of its file."""
        await self._leadership.barrier(deadline)
        await self.seal(authorize_caller(self._state.parts, message, caller).path, message.handle)
        return m.Done()

    @request(m.EndTail, paths={"path": follow(on_deleted=True)}, rights=NODE_ONLY, is_audited=True, is_counted=True)
    async def end(self, message: m.EndTail, deadline: Deadline, *, asked_by: str) -> m.EndTailReply:
        """Seal a file's record-append chunk for an administrator, or discard it on request if no server can seal it."""
        await self._leadership.barrier(deadline)
        message = followed(self._state.parts, message)
        async with self._file_lock(message.path):
            size = stat_path(self._state.parts, message.path).size
            tail = self._state.parts.tails.at(message.path)
            if tail is None:
                return m.EndTailReply("none", 0, 0, ())
            self._searched.pop(tail.handle, None)
            reported = max(0, self._seen.get(tail.handle, (0, 0.0))[0])
            is_discarded = False
            try:
                await self._seal(tail)
            except errors.NotEnoughServers as error:
                if not message.gives_up:
                    raise errors.Conflict(  # unlike NotEnoughServers, the client does not retry this
                        f"{error.message}. If no server has the data any more, run: dfs admin seal FILE --discard"
                    ) from None
                if not message.is_forced or not await self._seal_copies(tail):
                    is_discarded = await self._discard(tail, reported, asked_by, is_forced=message.is_forced)
            added = stat_path(self._state.parts, message.path).size - size
            names = tuple(server.name for server in map(self._state.parts.servers.get, tail.servers) if server)
            return m.EndTailReply("given_up" if is_discarded else "sealed", added, reported, names)

    async def _discard(self, tail: TailRecord, reported: int, asked_by: str, *, is_forced: bool) -> bool:
        """Discard an unsealed record-append chunk and its data; return False if it was sealed in the meantime.

        If every server of the replication chain confirms that it does not have the chunk, none can acknowledge a record
        for it, because only a master's `CreateTail` creates one. A server with a missing disk does not confirm this,
        nor does a server confirm it for another whose address it took over. If the chunk is open in imported metadata,
        it may have been sealed and moved to any server since the export, so all servers are asked.
        """
        others = self._outside(tail) if self._is_imported(tail) else []
        reasons = await asyncio.gather(
            *(self._why_may_have_tail(tail, server_id) for server_id in (*tail.servers, *others))
        )
        unsure = [why for why in reasons if why]
        if unsure and not is_forced:
            raise errors.Conflict(
                f"records appended to {shown(tail.path)} may still be on these servers: {'; '.join(unsure)}. Repair "
                "or start them and the file is sealed automatically, or use --force to discard their records"
            )
        try:
            with self._pins.giving_up():
                await self._leadership.propose_or_raise(CommitTail(tail.path, tail.handle, 0, 0, (), (), ()))
        except errors.Conflict:
            return False
        log.error(
            "tail_given_up",
            path=tail.path,
            handle=tail.handle,
            reported_length=reported,
            asked_by=asked_by,
            unsure="; ".join(unsure) or None,
        )
        return True

    async def _why_may_have_tail(self, tail: TailRecord, server_id: ServerId, *, ignores_corrupt: bool = False) -> str:
        """Return why this server may still have the unsealed chunk, or "" if it confirms that it does not."""
        server = self._state.parts.servers.get(server_id)
        if server is None:
            return ""
        try:
            fence = m.FenceTail(tail.handle, self._seal_token(tail.handle))
            await self.ask(server.address, fence, m.FenceTailReply, FENCE_TIMEOUT_S)
        except errors.ChunkNotFound as error:
            if error.details.get("server") == id_text(server_id):
                return ""
            return f"{server.name} ({server.address}): a different server, or an older version, answers at that address"
        except errors.DfsError as error:
            if ignores_corrupt and isinstance(error, errors.ChunkCorrupt):
                return ""
            return f"{server.name} ({server.address}): {error.message}"
        return f"{server.name} ({server.address}): it has the tail but could not publish it"

    async def seal(self, path: str, handle: ChunkHandle) -> None:
        """Seal a record-append chunk if it is still open; raise `NotEnoughServers` if its servers are unavailable."""
        async with self._file_lock(path):
            tail = self._state.parts.tails.at(path)
            if tail is not None and tail.handle == handle:
                await self._seal(tail)

    @request(m.TailReport, paths={}, rights=NODE_ONLY, is_audited=False, is_counted=False)
    async def report(self, message: m.TailReport, deadline: Deadline) -> m.TailReportReply:
        """Record the lengths of a server's unsealed chunks, and reply with those that it may delete.

        These are the chunks that neither a file nor a repair can still need.
        """
        await self._leadership.barrier(deadline)
        held = message.tails[: m.TAIL_REPORT_MAX]
        now_s = self._clock.monotonic()
        for tail in held:
            known = self._state.parts.tails.of_handle(tail.handle)
            if known is not None and (message.server_id == known.servers[0] or tail.length < 0):
                before, _ = self._seen.get(tail.handle, (None, 0.0))
                is_restarted = before is not None and before < 0  # sticky: later reports from the head do not clear it
                if before != tail.length and not is_restarted:
                    self._seen[tail.handle] = (tail.length, now_s)
        self._lost[message.server_id] = (
            now_s,
            {tail.handle for tail in held if tail.length and self._is_lost(tail.handle)},
        )
        await self._fence_lost(message.server_id, [tail for tail in held if tail.length >= 0])
        for number, tail in enumerate(held, 1):
            if self._is_needed(tail.handle, message.server_id):
                self._missed_seals.setdefault((tail.handle, message.server_id), (now_s, MISSED_SEAL_RETRY_S))
            if number % TAILS_PER_SLICE == 0:
                await asyncio.sleep(0)
        return await self._deletions.tail_drops(message.server_id, [tail.handle for tail in held])

    async def _fence_lost(self, server_id: ServerId, tails: Iterable[HeldTail]) -> None:
        """Fence the open tails that a lost state has created. Their records would be in no file.

        A client learns of a tail only after `BeginTail`, so an unknown tail with records is not one that is being
        opened. That covers a rollback that was not detected.
        """
        lost = {it.handle for it in tails if self._is_lost(it.handle) or (it.length and self._is_unknown(it.handle))}
        fenced = self._fenced[server_id] = self._fenced.get(server_id, set()) & lost

        async def fence(handle: ChunkHandle) -> None:
            request = m.FenceTail(handle, self._seal_token(handle))
            if await self._ask_all((server_id,), request, m.FenceTailReply, FENCE_TIMEOUT_S, []):
                fenced.add(handle)
                log.warning("lost_tail_fenced", handle=handle, server_id=server_id)

        await asyncio.gather(*map(fence, sorted(lost - fenced)[:FENCES_PER_REPORT]))

    def _is_unknown(self, handle: ChunkHandle) -> bool:
        parts = self._state.parts
        return not (parts.tails.of_handle(handle) or handle in parts.chunks or parts.chunks.is_garbage(handle))

    def _is_lost(self, handle: ChunkHandle) -> bool:
        return allocated_ms(handle) < self._state.parts.incarnation_start_ms and self._is_unknown(handle)

    def lost_tails(self) -> dict[ChunkHandle, set[ServerId]]:
        """Return the reported lost tails that may hold records, each with the servers that have it."""
        since_s = self._clock.monotonic() - LOST_REPORT_S
        found: dict[ChunkHandle, set[ServerId]] = {}
        for server_id, (reported_s, handles) in self._lost.items():
            for handle in filter(self._is_lost, handles if reported_s >= since_s else ()):
                found.setdefault(handle, set()).add(server_id)
        return found

    def depends_on(self, server_id: ServerId) -> bool:
        """Return whether a draining server has a lost tail that no staying server has, or may yet report one."""
        if self._state.parts.writers.is_imported and self._clock.monotonic() - self._view.began_s < LOST_REPORT_S:
            return True
        staying = {server.server_id for server in self._state.parts.servers.all() if not server.is_leaving}
        return any(server_id in servers and not servers & staying for servers in self.lost_tails().values())

    async def fence_everywhere(
        self, path: str, handle: ChunkHandle, holder: ServerId
    ) -> tuple[int, tuple[ServerId, ...]]:
        """Fence a lost tail, whose chain is unknown. Return the length at which to seal it, and the servers for that.

        A length of 0 means that server `holder` may delete it. Raise `NotEnoughServers` if the length is unknown.
        """
        servers = tuple(server.server_id for server in self._state.parts.servers.all())
        others = sorted(self._view.offered((it for it in servers if it != holder), self._clock.monotonic()))
        fence, reasons = m.FenceTail(handle, self._seal_token(handle)), list[str]()
        own, rest = await asyncio.gather(
            self._ask_all((holder,), fence, m.FenceTailReply, FENCE_TIMEOUT_S, reasons),
            self._ask_all(others, fence, m.FenceTailReply, FENCE_TIMEOUT_S, None),
        )
        fenced = own + rest
        plan = plan_seal([answer for _, answer in fenced])
        if plan is None or not (plan.length or own):
            raise errors.NotEnoughServers(f"cannot read the tail: {'; '.join(reasons)}")
        if plan.length and all(answer.published_length < 0 for _, answer in fenced):
            # No appender waits for this seal, so it can wait for a server that may have a better copy.
            tail, silent = TailRecord(path, handle, servers, 0, 0), set(servers).difference(dict(fenced))
            asked = (self._why_may_have_tail(tail, it, ignores_corrupt=True) for it in sorted(silent))
            if unsure := [why for why in await asyncio.gather(*asked) if why]:
                raise errors.NotEnoughServers(
                    f"other servers may have more of them; start, repair or remove these: {'; '.join(unsure)}"
                )
        return plan.length, tuple(fenced[index][0] for index in plan.servers)[: m.REPLICATION_MAX]

    def with_tail_sizes(self, directory: str, entries: tuple[FileStatus, ...]) -> tuple[FileStatus, ...]:
        """Add the last reported length of unsealed chunks to listed file sizes.

        Unlike the size from `stat`, the result may lag by seconds.
        """
        reported = {
            name: self._seen.get(tail.handle, (0, 0.0))[0]
            for name, tail in self._state.parts.tails.names_below(directory)
        }
        if not any(length > 0 for length in reported.values()):
            return entries
        lengths = (max(0, reported.get(join(directory, entry.path), 0)) for entry in entries)
        return tuple(
            msgspec.structs.replace(entry, size=entry.size + length) if length else entry
            for entry, length in zip(entries, lengths, strict=True)
        )

    def due(self) -> list[tuple[TailRecord, str]]:
        """Return the open record-append chunks that should be sealed now, each with the reason."""
        parts, now_s = self._state.parts, self._clock.monotonic()
        weak = improvable_tails(parts, self._view, self._clock, self._config.chunk_size) if parts.tails else ()
        found = []
        for tail in parts.tails.all():
            length, changed_s = self._seen.get(tail.handle, (0, now_s))
            if not self._is_chain_healthy(tail):
                found.append((tail, "a server in its chain is dead, draining or in maintenance"))
            elif length < 0:
                found.append((tail, "a server in its chain restarted"))
            elif self._may_search(tail, now_s):
                found.append((tail, "it was reopened by an import"))
            elif tail.handle in weak:
                found.append((tail, "its chain is too short or in one rack, and a better one is available"))
            elif now_s - changed_s >= IDLE_S:
                found.append((tail, "nothing was appended for a while"))
        self._seen = {handle: seen for handle, seen in self._seen.items() if self._state.parts.tails.of_handle(handle)}
        return found

    def _is_needed(self, handle: ChunkHandle, server_id: ServerId) -> bool:
        """Return whether a server should turn its tail into a replica, because the sealed chunk has too few.

        A server that is unreachable for two seconds is left out when the chunk is sealed. After a power failure, that
        can be all servers but one.
        """
        chunk = self._state.parts.chunks.view(handle)
        if chunk is None or server_id in chunk.servers:
            return False
        is_spare = self._deletions.is_spare(server_id, handle, counts_late=False)
        return not is_spare and self._deletions.may_convert(server_id, handle)

    async def recover_missed_seals(self) -> None:
        """Have servers that missed the sealing of a chunk turn their copy into a replica, if the chunk has too few."""
        now_s = self._clock.monotonic()
        due: list[tuple[ChunkHandle, ServerId]] = []
        for item in [item for item, (at_s, _) in self._missed_seals.items() if at_s <= now_s][:TAILS_PER_SLICE]:
            if not self._is_needed(*item):
                del self._missed_seals[item]
            elif len(due) < SEALS_PER_RUN:
                due.append(item)
        try:
            await asyncio.gather(*(self._recover_missed_seal(*item) for item in due))
        finally:
            ended_s = self._clock.monotonic()
            for item in filter(self._missed_seals.__contains__, due):
                pause_s = max(self._missed_seals[item][1], ended_s - now_s)  # a hanging disk delays this whole task
                self._missed_seals[item] = ended_s + pause_s, min(2 * pause_s, MISSED_SEAL_RETRY_MAX_S)

    async def _recover_missed_seal(self, handle: ChunkHandle, server_id: ServerId) -> None:
        chunk = self._state.parts.chunks.view(handle)
        if chunk is None:
            return
        publish = m.PublishTail(handle, self._seal_token(handle), chunk.length)
        for _, made in await self._ask_all((server_id,), publish, m.PublishTailReply, PUBLISH_TIMEOUT_S, []):
            await self._list_replica(server_id, ReplicaReport(handle, chunk.length, made.crc))
            if (listed := self._state.parts.chunks.view(handle)) is not None and server_id in listed.servers:
                log.info("tail_taken_after_its_seal", handle=handle, server_id=server_id)

    # --- mutations that need sealed files --------------------------------------------------------------------

    async def propose_sealed(
        self, command: m.Message, deadline: Deadline, caller: Caller = NODE, entry: m.Message | None = None
    ) -> m.Message:
        """Seal the record-append chunks that block a mutation and propose it, retrying until it is not blocked.

        `entry` is what to log for the command of an access key.
        """
        while True:
            # The paths are resolved in each round, because a symbolic link may have changed.
            found = authorize_caller(self._state.parts, command, caller)
            paths = appended_paths(self._state.parts, found) if type(found) is m.WriteBack else [*named_paths(found)]
            self._held.update(paths)
            try:
                for tail in [tail for path in paths for tail in self._state.parts.tails.below(path)]:
                    await self.seal(tail.path, tail.handle)
                reply = await self._leadership.propose(entry or as_caller(caller, command), deadline)
            finally:
                self._held -= Counter(paths)
            if not is_tail_open(reply) or deadline.has_passed:
                return reply

    async def _wait_free(self, path: str, deadline: Deadline) -> None:
        """Wait while a pending mutation needs the file's last chunk sealed; opening another chunk would starve it."""
        while self._held and any(
            is_below(name, held) for name in names_of(self._state.parts, path) for held in self._held
        ):
            deadline.check("waiting for a pending change to the file")
            await asyncio.sleep(HELD_PAUSE_S)

    @contextlib.asynccontextmanager
    async def _file_lock(self, path: str) -> AsyncIterator[None]:
        """Hold the lock that serializes opening and sealing the record-append chunks of `path`."""
        lock, count = self._locks.get(path) or (asyncio.Lock(), 0)
        self._locks[path] = (lock, count + 1)
        try:
            async with lock:
                yield
        finally:
            lock, count = self._locks[path]
            self._locks[path] = (lock, count - 1)
            if count == 1:
                del self._locks[path]

    # --- opening ------------------------------------------------------------------------------------------------

    async def _begin(self, message: m.OpenTail, excluded: set[ServerId], caller: Caller) -> TailRecord | None:
        """Create a record-append chunk on its servers and log it; return None if the caller should retry."""
        inode, version, base, replication = self._file(message)
        seeds = self._state.parts.tails.seeds(inode)  # `BeginTail` verifies that these and the version are current
        try:
            allocation = self._access.allocate(m.Allocate(1, replication, tuple(excluded)))
        except errors.NotEnoughServers:
            if not excluded:
                raise
            allocation = self._access.allocate(m.Allocate(1, replication))
        handle, chain = allocation.chunks[0].handle, [allocation.servers[index] for index in allocation.chunks[0].chain]
        size_max = await self._allowed_size(message, allocation.replication, allocation.chunk_size)
        create = m.CreateTail(
            handle,
            self._seal_token(handle),
            tuple(server.address for server in chain[1:]),
            base,
            size_max,
            allocation.chunk_size // m.RECORDS_PER_CHUNK_MIN,
            seeds,
            is_head=True,
        )
        try:
            made = await self.ask(chain[0].address, create, m.CreateTailReply, CREATE_TIMEOUT_S)
        except errors.DfsError as error:
            log.warning("tail_not_made", path=message.path, head=chain[0].address, reason=error.message)
            failed = error.details.get("failed") or chain[0].address
            excluded |= self._server_ids(failed.split(","))
            return None
        if made.servers != tuple(server.server_id for server in chain):
            raise errors.ProtocolError(f"chunk {id_text(handle)} was created by servers other than those chosen for it")
        try:
            creator = message.creator if self._state.level >= LEVEL_ATTRIBUTES else None
            begin = BeginTail(message.path, inode, version, handle, made.servers, size_max, True, creator)
            await self._leadership.propose_or_raise(as_caller(caller, begin))
        except errors.Conflict:
            return None  # the file changed in the meantime
        except errors.QuotaExceeded:
            left, where = self._state.parts.room_at(message.path)
            if not where or left >= size_max * allocation.replication:
                raise  # the quota on the number of entries is exceeded
            return None  # another writer used the space in the meantime
        log.info("tail_opened", path=message.path, handle=handle, base=base, servers=len(chain))
        return self._state.parts.tails.of_handle(handle)

    async def _allowed_size(self, message: m.OpenTail, replication: int, chunk_size: int) -> int:
        """Return the maximum size that quotas allow for a new record-append chunk; raise `QuotaExceeded`.

        An open chunk reserves its maximum size. If too little quota is left, other open chunks under the same quota are
        sealed to release their unused reservations.
        """
        wanted, tried = max(1, message.room) * replication, set[ChunkHandle]()
        left, where = self._state.parts.room_at(message.path)
        while where and left < wanted:
            tail = next((tail for tail in self._state.parts.tails.below(where) if tail.handle not in tried), None)
            if tail is None:
                raise errors.QuotaExceeded(
                    f"the quota on {shown(where)} has {size_text(left)} left, but appending to {shown(message.path)} "
                    f"needs {size_text(wanted)} (including replicas). Remove files (the trash does not count), or "
                    f"have an administrator raise the quota: dfs quota set --bytes SIZE {shell_quote(where)}",
                    directory=where,
                )
            tried.add(tail.handle)
            with contextlib.suppress(errors.NotEnoughServers):  # an unreachable tail just keeps its reservation
                await self._seal(tail)
            left, where = self._state.parts.room_at(message.path)
        return min(chunk_size, left // replication) if where else chunk_size

    def _check_identity(self, message: m.OpenTail) -> None:
        """Raise `Conflict` or `NotFound` if the file that the caller was appending to is no longer at this path."""
        if message.inode and stat_path(self._state.parts, message.path).inode != message.inode:
            raise errors.Conflict(
                f"{shown(message.path)} was replaced: the file that was being appended to was moved or removed; check "
                "that file for the last records, then open a new appender"
            )
        if message.seen and lineage.is_lost(self._state.parts, message.seen):
            raise errors.Conflict(f"the open version of {shown(message.path)} was lost when the metadata was restored")

    def _file(self, message: m.OpenTail) -> tuple[int, int, int, int]:
        """Return the file's inode, version, size and replication, or zeros if the file is to be created."""
        try:
            status = stat_path(self._state.parts, message.path)
        except errors.NotFound:
            if not message.create:
                raise
            return 0, 0, 0, 0
        if status.kind is Kind.DIRECTORY:
            raise errors.IsADirectory(f"{shown(message.path)} is a directory; only files can be appended to")
        return status.inode, status.version, status.size, status.replication

    def _opened(self, tail: TailRecord) -> m.OpenTailReply:
        table = ServerTable(self._state, self._view, self._clock.monotonic())
        expires_ms = self._clock.wall_ms() + round(self._config.token_lifetime_s * 1000)
        located = self._access.located_tail(tail, table, Rights.APPEND, expires_ms)
        inode = stat_path(self._state.parts, tail.path).inode
        record_size_max = self._config.chunk_size // m.RECORDS_PER_CHUNK_MIN
        return m.OpenTailReply(located, table.infos(), record_size_max, inode, tail.serial)

    def _server_ids(self, addresses: Iterable[str]) -> set[ServerId]:
        wanted = set(addresses)
        return {server.server_id for server in self._state.parts.servers.all() if server.address in wanted}

    def _is_usable(self, tail: TailRecord, caller: Caller) -> bool:
        """Return whether a caller may join an open chunk. Only opening a new one clears setuid for an access key."""
        if not caller.is_node:
            status = stat_path(self._state.parts, tail.path, with_xattrs=True)
            if is_privileged(status.mode, status.xattrs):
                return False
        return self._is_chain_healthy(tail)

    def _is_chain_healthy(self, tail: TailRecord) -> bool:
        """Return whether no server of an unsealed chunk is known to be dead, draining or in maintenance.

        Without this check, the last chunk of a slowly growing file could keep a draining server in use for months.
        """
        now_s, now_ms = self._clock.monotonic(), self._state.parts.clock_at(self._clock.wall_ms())
        for server_id in tail.servers:
            server = self._state.parts.servers.get(server_id)
            if server is None or server.is_leaving or now_ms < server.maintenance_until_ms:
                return False
            if self._view.replica_liveness(server, now_s) is Liveness.DEAD:
                return False
        return True

    # --- sealing -------------------------------------------------------------------------------------------------

    async def _seal(self, tail: TailRecord) -> None:
        """Seal a record-append chunk; raise `NotEnoughServers` if none of its servers replies.

        Sealing continues if the caller is cancelled, so that a caller with a short timeout still makes progress.
        """
        task = self._seals.get(tail.handle)
        if task is None:
            task = self._seals[tail.handle] = asyncio.create_task(self._fence_and_publish(tail), name="seal")
            task.add_done_callback(lambda done: self._sealed(tail.handle, done))
        await asyncio.shield(task)

    def _sealed(self, handle: ChunkHandle, task: asyncio.Task[None]) -> None:
        del self._seals[handle]
        if not task.cancelled():
            task.exception()  # mark it as retrieved: all waiters may have been cancelled

    async def _seal_copies(self, tail: TailRecord) -> bool:
        """Seal a record-append chunk that survives only on clones of its servers' disks; return whether that worked.

        Records that were appended after the disks were cloned are not included.
        """
        try:
            with self._pins.giving_up():  # the copies may be empty
                await self._fence_and_publish(tail, takes_copies=True)
        except errors.NotEnoughServers:
            return False
        return True

    async def _fence_and_publish(self, tail: TailRecord, *, takes_copies: bool = False) -> None:
        token = self._seal_token(tail.handle)
        reasons: list[str] = []
        fence = m.FenceTail(tail.handle, token)
        fenced = await self._ask_all(tail.servers, fence, m.FenceTailReply, FENCE_TIMEOUT_S, reasons)
        fenced = fenced or await self._found_elsewhere(tail, fence)
        if fenced and not takes_copies and all(answer.is_copy for _, answer in fenced):
            await self._check_copies(tail, [server_id for server_id, _ in fenced])
        plan = plan_seal([answer for _, answer in fenced])
        if plan is None:
            raise self._unreachable(tail, reasons)
        servers = [fenced[index][0] for index in plan.servers]
        publish = m.PublishTail(tail.handle, token, plan.length)
        published = await self._ask_all(servers, publish, m.PublishTailReply, PUBLISH_TIMEOUT_S, reasons)
        if not published:
            raise self._unreachable(tail, reasons)
        first = published[0][1]
        alike = [server_id for server_id, reply in published if reply.crc == first.crc]
        if len(alike) != len(published):
            log.error("tail_replicas_differ", path=tail.path, handle=tail.handle, length=plan.length)
        if plan.length > VOLUME_CHUNK_MAX:  # a smaller tail is copied, so it keeps its data, and is cheap to verify
            converted = (it for it, before in fenced if before.published_length < 0 and it in alike)
            self._deletions.record_converted(tail.handle, converted)
        crc, replica_servers = (first.crc, tuple(alike)) if plan.length else (0, ())
        commit = CommitTail(
            tail.path,
            tail.handle,
            plan.length,
            crc,
            replica_servers,
            first.appenders,
            first.closed,
            self._written_ms(tail, plan.length),
        )
        with contextlib.suppress(errors.Conflict):  # another leader sealed it first
            await self._leadership.propose_or_raise(commit)
        log.info("tail_sealed", path=tail.path, handle=tail.handle, length=plan.length, servers=len(alike))

    def _written_ms(self, tail: TailRecord, length: int) -> int:
        """Return when an unsealed chunk was first reported with its final length.

        Return 0 if it has grown since the last report.
        """
        reported, changed_s = self._seen.get(tail.handle, (0, 0.0))
        if reported != length or not length or self._state.level < LEVEL_INODES:
            return 0
        return self._leadership.now_ms() - round(1000 * (self._clock.monotonic() - changed_s))

    async def _check_copies(self, tail: TailRecord, copies: Sequence[ServerId]) -> None:
        """Raise `NotEnoughServers` if another server may have records that those with cloned disks (`copies`) lack."""
        others = [server_id for server_id in tail.servers if server_id not in copies]
        unsure = [why for why in await asyncio.gather(*(self._why_may_have_tail(tail, one) for one in others)) if why]
        if unsure:
            names = ", ".join(
                server.name for known in copies if (server := self._state.parts.servers.get(known)) is not None
            )
            raise errors.NotEnoughServers(
                f"cannot seal the records recently appended to {shown(tail.path)}: the disk of {names} was copied and "
                f"may lack the last records. Repair or start one of the other servers: {'; '.join(unsure)}",
                **{errors.UNSEALED_FILE: tail.path},
            )

    async def _found_elsewhere(self, tail: TailRecord, fence: m.FenceTail) -> list[tuple[ServerId, m.FenceTailReply]]:
        """Search other servers for sealed replicas of a chunk that was still open when the metadata was exported.

        The chunk may have been sealed and moved since the export.
        """
        now_s = self._clock.monotonic()
        if not self._may_search(tail, now_s):
            return []
        self._searched = {handle: at_s for handle, at_s in self._searched.items() if now_s - at_s < SEARCH_EVERY_S}
        self._searched[tail.handle] = now_s
        found = await self._ask_all(self._outside(tail), fence, m.FenceTailReply, FENCE_TIMEOUT_S, None)
        return [(server_id, answer) for server_id, answer in found if answer.published_length >= 0]

    def _may_search(self, tail: TailRecord, now_s: float) -> bool:
        """Return whether this unsealed chunk came from imported metadata and was not searched for recently."""
        searched_s = self._searched.get(tail.handle, now_s - SEARCH_EVERY_S)
        return self._is_imported(tail) and now_s - searched_s >= SEARCH_EVERY_S

    def _is_imported(self, tail: TailRecord) -> bool:
        return allocated_ms(tail.handle) < self._state.parts.incarnation_start_ms

    def _outside(self, tail: TailRecord) -> list[ServerId]:
        return [server.server_id for server in self._state.parts.servers.all() if server.server_id not in tail.servers]

    def _unreachable(self, tail: TailRecord, reasons: list[str]) -> errors.NotEnoughServers:
        return errors.NotEnoughServers(
            f"cannot seal the records recently appended to {shown(tail.path)} on any of its {len(tail.servers)} "
            f"servers; repair or start one of them, or see `dfs admin seal --help`: {'; '.join(reasons)}",
            **{errors.UNSEALED_FILE: tail.path},
        )

    async def _ask_all(
        self,
        servers: Sequence[ServerId],
        message: m.Message,
        reply: type[S],
        timeout_s: float,
        reasons: list[str] | None,
    ) -> list[tuple[ServerId, S]]:
        """Send a message to all `servers` concurrently, and return the successful replies in order.

        Failures are logged and appended to `reasons`, unless that is None. A server that is much slower than the first
        to succeed is left out, so that one hanging disk does not block the appenders.
        """

        async def ask(server_id: ServerId) -> S | None:
            server = self._state.parts.servers.get(server_id)
            if server is None:
                return None
            try:
                answer = await self.ask(server.address, message, reply, timeout_s)
                if answer.server_id != server_id:
                    raise errors.ChunkNotFound(
                        f"a different chunk server (ID {id_text(answer.server_id)}) now uses this server's address"
                    )
                return answer
            except errors.DfsError as error:
                if reasons is None:
                    return None
                log.warning("tail_server_left_out", server=server.name, code=error.code, reason=error.message)
                reasons.append(f"{server.name} ({server.address}): {error.message}")
                return None
            except asyncio.CancelledError:
                log.warning("tail_server_left_out", server=server.name, reason="it did not answer in time")
                raise

        answers = await gather_without_stragglers(map(ask, servers), self._clock)
        return [(server_id, item) for server_id, item in zip(servers, answers, strict=True) if item is not None]

    async def ask(self, address: str, message: m.Message, reply: type[T], timeout_s: float) -> T:
        """Send one request to a chunk server; raise its error reply or the connection error."""
        deadline = Deadline.after(timeout_s)
        answer = await self._connections.call(address, message, deadline)
        if not isinstance(answer, reply):
            raise errors.ProtocolError(f"{address} answered {type(message).__name__} with {type(answer).__name__}")
        return answer

    def _seal_token(self, handle: ChunkHandle) -> bytes:
        return sign_token(self._connections.key, handle, Rights.SEAL, self._clock.wall_ms() + SEAL_TOKEN_MS)


def is_tail_open(reply: m.Message) -> bool:
    """Return whether the state machine rejected a mutation because a record-append chunk must be sealed first."""
    return isinstance(reply, m.ErrorReply) and reply.code == errors.TailOpen.code


class TailTask:
    """Seals record-append chunks that are idle or have lost a server.

    It also recovers replicas from servers that were unreachable while a chunk was sealed.
    """

    name = "tails"
    interval_s = 1.0

    def __init__(self, tails: TailCoordinator, state: MasterState, leadership: Leadership) -> None:
        self._tails, self._state, self._leadership = tails, state, leadership
        self._run_count = 0
        self._tried: dict[ChunkHandle, None] = {}  # tails that could not be sealed, ordered by last attempt

    async def run_once(self) -> None:
        for tail, reason in self._chosen():
            log.info("tail_ends", path=tail.path, handle=tail.handle, reason=reason)
            self._tried.pop(tail.handle, None)
            self._tried[tail.handle] = None  # record first, so that other tails go first next time even on error
            try:
                await self._tails.seal(tail.path, tail.handle)
            except errors.NotEnoughServers as error:  # one unreachable tail must not block the others
                log.warning("tail_not_sealed", path=tail.path, reason=error.message)
        await self._tails.recover_missed_seals()
        self._run_count += 1
        if self._run_count % FORGET_EVERY == 0 and self._state.parts.tails.has_idle_appenders(
            APPENDER_IDLE_MS, self._state.clock_ms
        ):
            await self._leadership.propose_or_raise(ForgetAppenders(APPENDER_IDLE_MS, FORGET_BATCH))

    def _chosen(self) -> list[tuple[TailRecord, str]]:
        """Return the record-append chunks to seal in this run: untried ones first, then the least recently tried."""
        due = self._tails.due()
        waiting = {tail.handle for tail, _ in due}
        self._tried = {handle: None for handle in self._tried if handle in waiting}
        ranks = {handle: rank for rank, handle in enumerate(self._tried, 1)}
        return sorted(due, key=lambda item: ranks.get(item[0].handle, 0))[:SEALS_PER_RUN]
