"""Allocate chunks in batches, avoiding servers that failed recently.

A reserve of preallocated chunks lets a small upload contact the masters only once, to commit. The batch size starts at
one and doubles, so a program that uploads one file reserves nothing extra. Unused allocations cost nothing; their
tokens expire. A large chunk needs a recent allocation, so that it is placed by the servers' current load. Such chunks
are therefore allocated in batches only while they follow each other quickly.

Chunks belong to no file until the commit. The masters expire an upload that sends no keepalives, which reclaims the
space of a killed client. A client that abandons a large upload reports that, so the space is freed immediately.
"""

import contextlib
import sys
import threading
import time
from collections import deque
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass, field
from typing import Final

from msgspec.structs import replace

from dfs.client.parallel import begin
from dfs.client.plan import ServerHealth
from dfs.client.rpc.connections import ForkGuard
from dfs.client.rpc.masters import Masters
from dfs.client.write.chunks import WriteTarget
from dfs.errors import Conflict, DeadlineExceeded, DfsError, NotEnoughServers, Overloaded, ProtocolError
from dfs.net import messages as m
from dfs.rules.ids import ChunkHandle, ServerId
from dfs.runtime.clock import Deadline, boot_s
from dfs.runtime.log import get_logger
from dfs.system.waits import Condition

RESERVE_MAX: Final = 32  # preallocated chunks for each replication factor
AGE_MAX_S: Final = 20.0  # an older allocation may name servers that have since filled up or died
TOKEN_SHARE: Final = 0.5  # discard an allocation after this fraction of its token's lifetime
COMMIT_SHARE: Final = 0.25  # or after this fraction of the time allowed until the commit
BATCH_MAX: Final = 16  # chunks an upload allocates at a time; few, so that their tokens are still fresh when used
LARGE_SIZE: Final = 1024 * 1024  # bytes; the transfer of such a chunk takes much longer than an allocation
LARGE_AGE_MAX_S: Final = 1.0  # of the allocation of a large chunk; about as long as the leader takes to learn the load
KEPT_SIZE: Final = 8 * 1024 * 1024  # bytes; a smaller upload ends before it could expire, so it needs no keepalives
KEEPALIVE_FRACTION: Final = 0.2  # keepalive interval as a fraction of the expiry time, so that some may be lost
ABANDON_TIMEOUT_S: Final = 2.0  # short, because it delays Ctrl-C; on failure the upload simply expires
assert max(BATCH_MAX, RESERVE_MAX) <= m.ALLOCATE_COUNT_MAX

log = get_logger(__name__)


@dataclass(slots=True)
class _Reserve:
    ready: deque[WriteTarget] = field(default_factory=deque)
    batch: int = 1
    refilled_s: float = 0.0  # of `boot_s`
    chunk_size: int = 0
    lock: threading.Lock = field(default_factory=threading.Lock)


class ChunkReserve:
    """Preallocated chunks, shared by all uploads of a client. Thread-safe."""

    def __init__(self, masters: Masters, health: ServerHealth) -> None:
        self.masters = masters
        self.health = health
        self._owner = ForkGuard()
        self._lock = threading.Lock()
        self._reserves: dict[int, _Reserve] = {}  # by replication
        self._inline_sizes: dict[int, int] = {}  # by replication: the latest `inline_size_max` from the masters
        self.keeper = Keeper(masters)
        self._is_write_back = False

    def for_write_back(self) -> ChunkReserve:
        """Return a separate reserve, whose requests set `Allocate.is_write_back`."""
        other = ChunkReserve(self.masters, self.health)
        other._is_write_back, other._inline_sizes = True, self._inline_sizes
        return other

    def chunk_size(self, replication: int, deadline: Deadline) -> int:
        """Return the cluster's chunk size."""
        reserve = self._reserve_for(replication)
        with reserve.lock:
            if not reserve.chunk_size:
                self._refill(reserve, replication, deadline)
            return reserve.chunk_size

    def take(self, replication: int, deadline: Deadline, *, is_large: bool = False) -> WriteTarget:
        """Return an allocated chunk, avoiding recently failed servers if possible."""
        reserve = self._reserve_for(replication)
        with reserve.lock:
            now_s = boot_s()
            is_too_old = is_large and now_s - reserve.refilled_s > LARGE_AGE_MAX_S
            bad = self.health.bad(time.monotonic())
            had_any = bool(reserve.ready)
            while reserve.ready:
                target = reserve.ready.popleft()
                if now_s < target.fresh_until_s and not target.is_on(bad) and not is_too_old:
                    return target
            if had_any or is_too_old:
                reserve.batch = 1  # the reserve went unused, or would, so restart with the smallest batch
            self._refill(reserve, replication, deadline)
            return reserve.ready.popleft()

    def inline_size_max(self, replication: int) -> int:
        """Return the largest chunk that may be stored on the masters instead of on chunk servers; 0 if none may."""
        return self._inline_sizes.get(replication, 0)

    def refuse_inline(self) -> None:
        """Stop sending small chunks to the masters for inline storage, until an allocation reply allows it again."""
        self._inline_sizes.clear()

    def forget(self) -> None:
        """Discard the preallocated chunks after another chunk or its token has expired, because they may have too."""
        with self._lock:
            reserves = [*self._reserves.values()]
        for reserve in reserves:
            with reserve.lock:
                reserve.ready.clear()
                reserve.batch = 1

    def _reserve_for(self, replication: int) -> _Reserve:
        self._owner.check()
        with self._lock:
            return self._reserves.setdefault(replication, _Reserve())

    def _refill(self, reserve: _Reserve, replication: int, deadline: Deadline) -> None:
        """Preallocate a batch of chunks and double the next batch's size. Errors from the masters propagate."""
        bad = tuple(self.health.bad(time.monotonic()))
        wanted, reserve.refilled_s = m.Allocate(reserve.batch, replication, is_kept=True), boot_s()
        reserve.chunk_size, targets = self.allocate(wanted, [bad], deadline)
        reserve.batch = min(RESERVE_MAX, reserve.batch * 2)
        reserve.ready.extend(targets)

    def allocate(
        self, wanted: m.Allocate, exclusions: Iterable[Sequence[ServerId]], deadline: Deadline
    ) -> tuple[int, list[WriteTarget]]:
        """Return the chunk size and newly allocated chunks.

        `exclusions` lists alternative sets of servers to avoid; use the first that leaves enough servers. If none does,
        exclude nothing: a server that failed recently is better than no server.
        """
        asked_s, wanted = boot_s(), replace(wanted, is_write_back=self._is_write_back)
        reply: m.AllocateReply | None = None
        for excluded in dict.fromkeys(tuple(servers[: m.EXCLUDE_MAX]) for servers in exclusions if servers):
            request = replace(wanted, exclude=excluded)
            with contextlib.suppress(NotEnoughServers, Overloaded):  # the last call waits for busy or starting masters
                reply = self.masters.call(request, m.AllocateReply, deadline, is_patient=False)
                break
        if reply is None:
            reply = self.masters.call(wanted, m.AllocateReply, deadline)
        if not reply.chunks or reply.chunk_size <= 0:
            raise ProtocolError("a master allocated no chunks; check that it runs this version of dfs")
        self._inline_sizes[wanted.replication] = reply.inline_size_max
        age_max_s = min(AGE_MAX_S, COMMIT_SHARE * reply.commit_within_s, TOKEN_SHARE * reply.write_within_s)
        times = asked_s + age_max_s, asked_s + reply.commit_within_s, reply.keep_within_s
        servers, targets = reply.servers, []
        for chunk in reply.chunks:
            if not chunk.chain or not all(0 <= index < len(servers) for index in chunk.chain):
                raise ProtocolError(
                    "a master returned an invalid replication chain; check that it runs this version of dfs"
                )
            chain = tuple(servers[index] for index in chunk.chain)
            targets.append(WriteTarget(chunk.handle, chunk.token, chain, *times, chunk.receipt))
        return reply.chunk_size, targets


class Keeper:
    """Sends keepalives for all running uploads of a client from one thread. Thread-safe."""

    def __init__(self, masters: Masters) -> None:
        self._masters = masters
        self._changed = Condition()
        self._uploads: dict[ChunkHandle, tuple[WriteTarget, Allocator]] = {}  # by their first chunk
        self._is_running = False

    def add(self, first: WriteTarget, upload: Allocator) -> None:
        with self._changed:
            if not self._is_running:
                every_s = KEEPALIVE_FRACTION * first.keep_within_s
                begin(
                    threading.Thread(target=self._send_keepalives, args=(every_s,), name="dfs-keep-writes", daemon=True)
                )
                self._is_running = True
            self._uploads[first.handle] = first, upload

    def remove(self, first: ChunkHandle) -> None:
        with self._changed:
            self._uploads.pop(first, None)
            self._changed.notify_all()

    def _send_keepalives(self, every_s: float) -> None:
        """Send keepalives until no upload remains (thread entry point)."""
        try:
            while True:
                with self._changed:
                    if self._changed.wait_for(lambda: not self._uploads, every_s):
                        self._is_running = False
                        return
                    uploads = [*self._uploads.values()]
                deadline = Deadline.after(every_s)
                for first, upload in uploads:
                    if first.handle in self._uploads:
                        self._send_keepalive(first, upload, deadline)
        except BaseException:
            self._is_running = False  # the next upload starts another thread
            raise

    def _send_keepalive(self, first: WriteTarget, upload: Allocator, deadline: Deadline) -> None:
        try:
            self._masters.call(m.KeepWrites(first.handle, first.receipt), m.Done, deadline)
        except Conflict as error:
            upload.lost = error
            self.remove(first.handle)
        except DfsError as error:  # the next keepalive may succeed
            log.info("put_not_kept", first=first.handle, code=error.code, reason=error.message)


class Allocator:
    """Allocates the chunks of one upload, starting with one that the client has preallocated. Thread-safe."""

    def __init__(self, reserve: ChunkReserve, replication: int, timeout_s: float) -> None:
        self._reserve = reserve
        self._replication = replication
        self._timeout_s = timeout_s
        self._lock = threading.Lock()
        self._ready: deque[WriteTarget] = deque()
        self._batch = 1
        self._expected: int | None = None  # total chunks needed, if known
        self._asked = 0
        self._chunk_size = 0
        self.chunk_size_max = sys.maxsize
        self._first: WriteTarget | None = None  # the first chunk, which identifies the upload to the masters
        self._is_kept = False  # keepalives are being sent
        self._is_long = False  # large enough to report to the masters if it is abandoned
        self.lost: Conflict | None = None  # set when the masters expired the upload; it can no longer be committed
        self._failure: DfsError | None = None  # the last allocation error, shared with threads that waited

    def chunk_size(self) -> int:
        """Return the cluster's chunk size, or `chunk_size_max` if that is smaller."""
        deadline = Deadline.after(self._timeout_s)
        with self._lock:
            if not self._chunk_size:
                self._chunk_size = self._reserve.chunk_size(self._replication, deadline)
            return min(self._chunk_size, self.chunk_size_max)

    @property
    def inline_size_max(self) -> int:
        """The largest size of a chunk that may be stored on the masters instead of on chunk servers; 0 if none may."""
        return self._reserve.inline_size_max(self._replication)

    def expect(self, count: int) -> None:
        """Record that the upload needs `count` chunks in total, so that no more are allocated ahead."""
        with self._lock:
            self._expected = count

    def take(self, failed: Collection[ServerId] = (), length: int = 0) -> WriteTarget:
        """Return a chunk for `length` bytes, avoiding the servers in `failed` and recently failed ones if possible."""
        deadline = Deadline.after(self._timeout_s)  # includes waiting for another thread's allocation
        with self._lock:
            if self._failure is not None and deadline.has_passed:
                raise self._failure
            if self.lost is not None:
                raise self.lost
            try:
                target = self._take(failed, deadline, is_large=length >= LARGE_SIZE)
            except DfsError as error:
                self._failure = error
                raise
            self._first = self._first or target
            return target

    def _take(self, failed: Collection[ServerId], deadline: Deadline, *, is_large: bool) -> WriteTarget:
        if not self._asked and not failed:
            target = self._reserve.take(self._replication, deadline, is_large=is_large)
            self._asked = 1
            return target
        excluded = self._reserve.health.bad(time.monotonic()) | set(failed)
        # If two servers have failed, the network may be down. Ask the masters, since that call waits for it.
        if len(failed) > 1:
            self._discard_ready()
        while self._ready:
            target = self._ready.popleft()
            if not target.is_on(excluded):
                return target
        self._batch = 1 if is_large else self._batch
        count = self._batch if self._expected is None else max(1, min(self._batch, self._expected - self._asked))
        self._batch = min(BATCH_MAX, self._batch * 2)
        wanted = m.Allocate(count, self._replication, is_kept=True)
        if self._first is not None:
            wanted = replace(wanted, first=self._first.handle, receipt=self._first.receipt)
        # Servers that failed this chunk are the last resort.
        exclusions = [*failed, *(excluded - set(failed))], [*failed]
        self._chunk_size, targets = self._reserve.allocate(wanted, exclusions, deadline)
        self._asked += len(targets)
        self._ready.extend(targets)
        return self._ready.popleft()

    def forget(self) -> None:
        """Discard the chunks that were allocated ahead, after the token of an earlier one has expired."""
        with self._lock:
            self._discard_ready()
        self._reserve.forget()

    def _discard_ready(self) -> None:
        self._asked -= len(self._ready)
        self._ready.clear()

    def keep(self, length: int, *, waits: bool = False) -> None:
        """Start the keepalives that stop the masters from expiring this upload, if it may take long.

        That is the case if a chunk of `length` bytes is large, or if the commit is deferred (`waits`).
        """
        with self._lock:
            is_long = length >= min(self._chunk_size or KEPT_SIZE, KEPT_SIZE)
            if (is_long or waits) and self._first is not None and self._first.keep_within_s:
                if not self._is_kept:
                    self._reserve.keeper.add(self._first, self)
                self._is_kept, self._is_long = True, self._is_long or is_long

    def check_commit_time(self) -> None:
        """Raise `DeadlineExceeded` if the commit deadline has passed, or `Conflict` if the upload has expired."""
        if self.lost is not None:
            raise self.lost
        if self._first is not None and boot_s() >= self._first.commit_until_s:
            raise DeadlineExceeded(
                "the upload took longer than the masters keep uncommitted chunks; nothing was stored: retry over a "
                "faster connection, or with smaller files",
                given_up="yes",
            )

    def end(self, *, is_abandoned: bool) -> None:
        """Stop the upload's keepalives.

        The chunks of an abandoned upload are freed immediately if it is large, and otherwise expire within minutes.
        """
        with self._lock:
            is_kept, first = self._is_kept, self._first
        if not is_kept or first is None:
            return
        self._reserve.keeper.remove(first.handle)
        if is_abandoned and self._is_long:  # ask the masters to free the uncommitted chunks
            with contextlib.suppress(DfsError):
                message = m.AbandonWrites(first.handle, first.receipt)
                deadline = Deadline.after(min(ABANDON_TIMEOUT_S, self._timeout_s))
                self._reserve.masters.call(message, m.Done, deadline, is_patient=False)
