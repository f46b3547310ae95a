"""Record append on the leader: open the last chunk of a file, and decide when to seal it.

A tail is the open last chunk of a file that is being appended to. Every step is idempotent, so any leader can repeat it
after a failure (docs/internals/record-append.md). dfs.master.files.sealing.sealer performs the seal.

A request that arrives after its tail has filled is sent again to the next one. A record whose upload takes longer than
other appenders need to fill a tail is therefore delayed until they slow down.
"""

import asyncio
import contextlib
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable

from dfs import errors
from dfs.config import ClusterConfig
from dfs.master.component import Component
from dfs.master.connections import Connections
from dfs.master.deletion.orders import Deletions
from dfs.master.deletion.pins import Pins
from dfs.master.files.chunk_locator import ChunkLocator, ServerTable
from dfs.master.files.sealing.calls import SEALS_PER_RUN, TailCalls
from dfs.master.files.sealing.missed_seals import MissedSeals
from dfs.master.files.sealing.reports import TailReports
from dfs.master.files.sealing.sealer import TailSealer
from dfs.master.healing.protection import improvable_tails
from dfs.master.leadership import Leadership
from dfs.master.raft_state import MasterState
from dfs.master.servers.view import ClusterView, Liveness
from dfs.master.state.access.authorization import authorize_caller
from dfs.master.state.commands import BeginTail, ForgetAppenders, as_caller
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
from dfs.net.parts import Kind, ReplicaReport
from dfs.net.security.auth import Rights
from dfs.net.security.caller import NODE, Caller
from dfs.paths import is_below, shown
from dfs.rules.feature_level import LEVEL_PRIVATE_COPIES
from dfs.rules.formatting import shell_quote, size_text
from dfs.rules.ids import ChunkHandle, ServerId
from dfs.runtime.clock import Clock, Deadline
from dfs.runtime.log import get_logger

CREATE_TRIES_MAX = 4  # chains tried for one tail
QUOTA_SHARES = 8  # a tail reserves one share of the remaining quota; each open tail under it adds a share
IDLE_S = 60.0  # seal a tail after this long without appends, so that the masters know its length
APPENDER_IDLE_MS = 24 * 60 * 60 * 1000  # an appender that was never closed expires after this idle time
FORGET_BATCH = 1000  # appenders expired per command
FORGET_EVERY = 60  # runs between two checks for expired appenders
HELD_PAUSE_S = 0.02  # polling interval while a pending mutation blocks new tails on a path

log = get_logger(__name__)


class TailCoordinator:
    """Opens tails, the unsealed last chunks of files under record append, and decides when to seal them.

    Handles OpenTail, CloseTail and EndTail. Operations on one file are serialized.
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
        self._config, self._state, self._view, self._leadership = config, state, view, leadership
        self._access, self._clock = access, clock
        self.calls = calls = TailCalls(state, connections, clock)
        self.missed_seals = MissedSeals(state, calls, clock, deletions, list_replica)
        self.reports = TailReports(state, view, leadership, calls, clock, deletions, self.missed_seals)
        self._sealer = TailSealer(state, leadership, calls, clock, self.reports, deletions, pins)
        self._locks: dict[str, tuple[asyncio.Lock, int]] = {}
        self._held: Counter[str] = Counter()  # paths with pending mutations: no new tails at or below them

    def component(self) -> Component:
        return Component(
            handlers={
                m.OpenTail: lambda message, context: self.open(message, context.deadline, context.caller),
                m.CloseTail: lambda message, context: self.close(message, context.deadline, context.caller),
                m.EndTail: lambda message, context: self.end(message, context.deadline, asked_by=context.peer),
                m.TailReport: lambda message, context: self.reports.report(message, context.deadline),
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
                    await self._sealer.seal(tail)
                    if authorize_caller(self._state.parts, request, caller) != message:
                        continue  # a rename was waiting for the seal
                    self._check_identity(message)
                    tail = None
                try:
                    tail = tail or await self._begin(message, excluded, caller)
                except errors.NotFound, errors.NotADirectory, errors.IsADirectory:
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
            return await self._sealer.end(message, asked_by)

    async def seal(self, path: str, handle: ChunkHandle) -> None:
        """Seal a record-append chunk if it is still open; raise `NotEnoughServers` if its servers are unavailable."""
        async with self._file_lock(path):
            tail = self._state.parts.tails.at(path)
            if tail is not None and tail.handle == handle:
                await self._sealer.seal(tail)

    def due(self) -> list[tuple[TailRecord, str]]:
        """Return the open record-append chunks that should be sealed now, each with the reason."""
        parts, now_s = self._state.parts, self._clock.monotonic()
        weak = improvable_tails(parts, self._view, self._clock, self._config.chunk_size) if parts.tails else ()
        found = []
        for tail in parts.tails.all():
            length, changed_s = self.reports.last_change(tail.handle)
            if not self._is_chain_healthy(tail):
                found.append((tail, "a server in its chain is dead, draining or in maintenance"))
            elif self._access.would_avoid(tail.servers):
                found.append((tail, "a server in its chain limps"))
            elif length < 0:
                found.append((tail, "a server in its chain restarted"))
            elif self._sealer.may_search(tail, now_s):
                found.append((tail, "it was reopened by an import"))
            elif tail.handle in weak:
                found.append((tail, "its chain is too short or in one failure domain, and a better one is available"))
            elif now_s - changed_s >= IDLE_S:
                found.append((tail, "nothing was appended for a while"))
        self.reports.forget_sealed()
        return found

    # --- mutations that need sealed files --------------------------------------------------------------------

    async def propose_sealed(
        self, command: m.Message, deadline: Deadline, caller: Caller = NODE, entry: m.Message | None = None
    ) -> m.Message:
        """Seal the record-append chunks that block a mutation and propose it, retrying until it is not blocked.

        `entry` is what to log for the command of an access key. Raise `NotEnoughServers` if the mutation is blocked by
        a chunk that cannot be sealed.
        """
        limits: dict[str, int] = {}  # by directory: how much of its quota the mutation can leave to tails
        failures: dict[ChunkHandle, errors.NotEnoughServers] = {}
        while True:
            # The paths are resolved in each round, because a symbolic link may have changed.
            found = authorize_caller(self._state.parts, command, caller)
            paths = appended_paths(self._state.parts, found) if type(found) is m.WriteBack else [*named_paths(found)]
            held = Counter([*paths, *limits])
            self._held += held
            try:
                for tail in [tail for path in paths for tail in self._state.parts.tails.below(path)]:
                    await self.seal(tail.path, tail.handle)
                for directory, reserved_max in limits.items():
                    await self._release_quota(directory, reserved_max, failures)
                reply = await self._leadership.propose(entry or as_caller(caller, command), deadline)
            finally:
                self._held -= held
            if not isinstance(reply, m.ErrorReply) or not is_tail_open(reply):
                return reply
            if deadline.has_passed:
                return m.ErrorReply(reply.code, reply.text)  # the details can name a directory that a key cannot see
            if errors.RESERVED_MAX in reply.details:
                directory, reserved_max = reply.details["directory"], int(reply.details[errors.RESERVED_MAX])
                # Seal before holding the directory, so that waiting for an unreachable tail stops no appender.
                if not limits:
                    await self._release_quota(directory, reserved_max, failures)
                limits[directory] = reserved_max

    async def _release_quota(
        self, directory: str, reserved_max: int, failures: dict[ChunkHandle, errors.NotEnoughServers]
    ) -> None:
        """Seal the tails below a directory, largest reservation first, until they reserve at most `reserved_max`.

        `failures` collects the tails that cannot be sealed. Raise `NotEnoughServers` if these alone reserve more.
        """
        tails, stuck_size = self._state.parts.tails, 0
        found = [tail for _, tail in tails.names_below(directory)]  # a tail reserves once for each hard link
        for tail in sorted(found, key=lambda it: (it.handle not in failures, -it.reserved)):
            if tails.reserved(directory) <= reserved_max:
                return
            if tails.of_handle(tail.handle) is None:
                continue
            if tail.handle not in failures:
                try:
                    await self._sealer.seal(tail)
                    continue
                except errors.NotEnoughServers as error:
                    failures[tail.handle] = error
            stuck_size += tail.reserved
            if stuck_size > reserved_max:
                raise _reserved_by_unsealed(failures[tail.handle])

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
        inode, revision, base, replication = self._file(message)
        seeds = self._state.parts.tails.seeds(inode)  # `BeginTail` verifies that these and the revision are current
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
            self.calls.seal_token(handle),
            tuple(server.address for server in chain[1:]),
            base,
            size_max,
            allocation.chunk_size // m.RECORDS_PER_CHUNK_MIN,
            seeds,
            is_head=True,
        )
        try:
            made = await self.calls.ask(chain[0].address, create, m.CreateTailReply, m.TAIL_CREATE_TIMEOUT_S)
        except errors.DfsError as error:
            log.warning("tail_not_made", path=message.path, head=chain[0].address, reason=error.message)
            failed = error.details.get("failed") or chain[0].address
            excluded |= self._server_ids(failed.split(","))
            return None
        if made.servers != tuple(server.server_id for server in chain):
            why = "a server that has not registered yet answers at the address of another"
            log.warning("tail_not_made", path=message.path, head=chain[0].address, reason=why)
            excluded.update(server.server_id for server in chain if server.server_id not in made.servers)
            return None
        try:
            umask = message.umask if self._state.level >= LEVEL_PRIVATE_COPIES else None
            begin = BeginTail(
                message.path, inode, revision, handle, made.servers, size_max, True, message.creator, umask
            )
            await self._leadership.propose_or_raise(as_caller(caller, begin))
        except errors.Conflict, errors.TailOpen:
            return None  # the file changed in the meantime, or another tail has reserved the room
        except errors.QuotaExceeded:
            left, where = self._state.parts.room_at(message.path)
            if not where or left >= size_max * allocation.replication:
                raise  # the quota on the number of entries is exceeded
            return None  # another writer used the space in the meantime
        log.info("tail_opened", path=message.path, handle=handle, base=base, servers=len(chain))
        return self._state.parts.tails.of_handle(handle)

    async def _allowed_size(self, message: m.OpenTail, replication: int, chunk_size: int) -> int:
        """Return the maximum size that quotas allow for a new record-append chunk; raise `QuotaExceeded`.

        An open chunk reserves its maximum size, so it gets only a share of the remaining quota, or the requested room
        if that is more. If too little is left, other open chunks under the same quota are sealed to release their
        unused reservations. Raise `NotEnoughServers` if that fails for a chunk that has the room.
        """
        tails, wanted, tried = self._state.parts.tails, max(1, message.room) * replication, set[ChunkHandle]()
        failure: errors.NotEnoughServers | None = None
        left, where = self._state.parts.room_at(message.path)
        while where and left < wanted:
            untried = (tail for tail in tails.below(where) if tail.handle not in tried)
            tail = max(untried, key=lambda it: it.reserved, default=None)
            if tail is None:
                if failure is not None and left + tails.reserved(where) >= wanted:
                    raise _reserved_by_unsealed(failure)
                raise errors.QuotaExceeded(
                    f"the quota on {shown(where)} has {size_text(left)} left, but appending to {shown(message.path)} "
                    f"needs {size_text(wanted)} (including replicas). Remove files (the trash does not count), or "
                    f"have an administrator raise the quota: dfs quota set --bytes SIZE {shell_quote(where)}",
                    directory=where,
                )
            tried.add(tail.handle)
            try:
                await self._sealer.seal(tail)
            except errors.NotEnoughServers as error:  # the other tails may have enough room
                failure = error
            left, where = self._state.parts.room_at(message.path)
        if not where:
            return chunk_size
        share = left // (QUOTA_SHARES + len(tails.below(where)))
        return min(chunk_size, max(wanted, share) // replication)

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
        """Return the file's inode, revision, size and replication, or zeros if the file is to be created."""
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


def _reserved_by_unsealed(failure: errors.NotEnoughServers) -> errors.NotEnoughServers:
    """Return the error for a write that may fit: the tail's servers alone know how much of its reservation is used."""
    return errors.NotEnoughServers(
        f"the remaining quota is reserved for record append: {failure.message}",
        **{**failure.details, errors.RESERVES_QUOTA: "yes"},
    )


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
        await self._tails.missed_seals.recover()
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
