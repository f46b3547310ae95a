"""Fresh chunks to write, asked for in batches and away from servers that failed.

A reserve of chunks allocated ahead lets a small put ask the masters once: for its commit. A program that puts one file
reserves nothing; one that puts many soon has a batch at hand. What is left over was promised to nobody: handles cost
nothing, and a token that is not used expires.

Chunks belong to no file before the commit. The masters give up those of a put that they do not hear of, so that a
client that was killed leaves nothing for long; one that only gives up says so, and its space is back at once.
"""

from __future__ import annotations

import contextlib
import threading
import time
from collections import deque
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass, field
from typing import Final

from dfs.client.parallel import begin
from dfs.client.plan import ServerHealth
from dfs.client.rpc.connections import ForkGuard
from dfs.client.rpc.masters import Masters
from dfs.client.write.chunks import WriteTarget
from dfs.clock import Deadline, boot_s
from dfs.errors import Conflict, DeadlineExceeded, DfsError, NotEnoughServers, ProtocolError
from dfs.ids import ChunkHandle, ServerId
from dfs.log import get_logger
from dfs.net import messages as m

RESERVE_MAX: Final = 32  # chunks set aside for one replication
AGE_MAX_S: Final = 20.0  # an older one may be on servers that filled or died since
TOKEN_SHARE: Final = 0.5  # of the life of a token, after which it is not worth starting with
COMMIT_SHARE: Final = 0.25  # of the time until the commit, which may pass before the bytes are even sent
BATCH_MAX: Final = 16  # chunks asked for at once by a put: few enough that their tokens are young when they are used
KEPT_SIZE: Final = 8 * 1024 * 1024  # bytes; a smaller put is over, or has failed, before the masters give it up
SHARE: Final = 0.2  # of the time for which the masters wait for a word of a put: some may be lost
ABANDON_TIMEOUT_S: Final = 2.0  # a user who has pressed Ctrl-C waits for this; silence does the same, later
assert max(BATCH_MAX, RESERVE_MAX) <= m.ALLOCATE_COUNT_MAX

log = get_logger(__name__)


@dataclass(slots=True)
class _Shelf:
    ready: deque[WriteTarget] = field(default_factory=deque)
    batch: int = 1
    chunk_size: int = 0
    lock: threading.Lock = field(default_factory=threading.Lock)


class ChunkReserve:
    """Chunks allocated ahead, shared by all puts of a client. Thread-safe."""

    def __init__(self, masters: Masters, health: ServerHealth) -> None:
        self.masters = masters
        self.health = health
        self._owner = ForkGuard()
        self._lock = threading.Lock()
        self._shelves: dict[int, _Shelf] = {}  # by replication
        self._inline_sizes: dict[int, int] = {}  # likewise: what the masters said last of `inline_size_max`
        self.keeper = Keeper(masters)

    def chunk_size(self, replication: int, deadline: Deadline) -> int:
        """Return the cluster's chunk size."""
        shelf = self._shelf(replication)
        with shelf.lock:
            if not shelf.chunk_size:
                self._refill(shelf, replication, deadline)
            return shelf.chunk_size

    def take(self, replication: int, deadline: Deadline) -> WriteTarget:
        """Return a chunk that is not on servers which failed lately, if possible."""
        shelf = self._shelf(replication)
        with shelf.lock:
            now_s = boot_s()
            bad = self.health.bad(time.monotonic())
            had_any = bool(shelf.ready)
            while shelf.ready:
                target = shelf.ready.popleft()
                if now_s < target.fresh_until_s and not target.is_on(bad):
                    return target
            if had_any:
                shelf.batch = 1  # what was set aside was of no use: begin modestly again
            self._refill(shelf, replication, deadline)
            return shelf.ready.popleft()

    def inline_size_max(self, replication: int) -> int:
        """Return the size up to which the masters take a chunk with its commit, 0 when they take none."""
        return self._inline_sizes.get(replication, 0)

    def refuse_inline(self) -> None:
        """Hear that they take none, until they say otherwise."""
        self._inline_sizes.clear()

    def forget(self) -> None:
        """Hear that the masters did not take a chunk any more: what was set aside with it is as old."""
        with self._lock:
            shelves = [*self._shelves.values()]
        for shelf in shelves:
            with shelf.lock:
                shelf.ready.clear()
                shelf.batch = 1

    def _shelf(self, replication: int) -> _Shelf:
        self._owner.check()
        with self._lock:
            return self._shelves.setdefault(replication, _Shelf())

    def _refill(self, shelf: _Shelf, replication: int, deadline: Deadline) -> None:
        """Ask for a batch, twice as many as the last time; raise as the masters do."""
        bad = tuple(self.health.bad(time.monotonic()))
        wanted = m.Allocate(shelf.batch, replication, is_kept=True)
        shelf.chunk_size, targets = self.allocate(wanted, [bad], deadline)
        shelf.batch = min(RESERVE_MAX, shelf.batch * 2)
        shelf.ready.extend(targets)

    def allocate(
        self, wanted: m.Allocate, exclusions: Iterable[Sequence[ServerId]], deadline: Deadline
    ) -> tuple[int, list[WriteTarget]]:
        """Return the chunk size and new chunks, without the first of `exclusions` that leaves enough servers, else on
        any: better a server that failed a moment ago than none."""
        asked_s = boot_s()
        reply: m.AllocateReply | None = None
        for excluded in dict.fromkeys(tuple(servers[: m.EXCLUDE_MAX]) for servers in exclusions if servers):
            request = m.Allocate(wanted.count, wanted.replication, excluded, is_kept=True, first=wanted.first)
            with contextlib.suppress(NotEnoughServers):
                reply = self.masters.call(request, m.AllocateReply, deadline, is_patient=False)
                break
        if reply is None:
            reply = self.masters.call(wanted, m.AllocateReply, deadline)
        if not reply.chunks or reply.chunk_size <= 0:
            raise ProtocolError(
                "a master allocated no chunk where at least one was asked for; is it of another version?"
            )
        self._inline_sizes[wanted.replication] = reply.inline_size_max
        age_max_s = min(AGE_MAX_S, COMMIT_SHARE * reply.commit_within_s, TOKEN_SHARE * reply.write_within_s)
        times = asked_s + age_max_s, asked_s + reply.commit_within_s, reply.keep_within_s
        servers, targets = reply.servers, []
        for chunk in reply.chunks:
            if not chunk.chain or not all(0 <= index < len(servers) for index in chunk.chain):
                raise ProtocolError("a master allocated a chunk with an impossible chain; is it of another version?")
            chain = tuple(servers[index] for index in chunk.chain)
            targets.append(WriteTarget(chunk.handle, chunk.token, chain, *times))
        return reply.chunk_size, targets


class Keeper:
    """Tells the masters from time to time which uploads go on, in one thread for all of a client. Thread-safe."""

    def __init__(self, masters: Masters) -> None:
        self._masters = masters
        self._changed = threading.Condition()
        self._uploads: dict[ChunkHandle, Allocator] = {}  # by their first chunk
        self._is_speaking = False

    def add(self, first: WriteTarget, upload: Allocator) -> None:
        with self._changed:
            if not self._is_speaking:
                every_s = SHARE * first.keep_within_s
                begin(threading.Thread(target=self._speak, args=(every_s,), name="dfs-keep-writes", daemon=True))
                self._is_speaking = True
            self._uploads[first.handle] = upload

    def remove(self, first: ChunkHandle) -> None:
        with self._changed:
            self._uploads.pop(first, None)
            self._changed.notify_all()

    def _speak(self, every_s: float) -> None:
        """Speak for all uploads until there is none: the root of a thread."""
        try:
            while True:
                with self._changed:
                    if self._changed.wait_for(lambda: not self._uploads, every_s):
                        self._is_speaking = False
                        return
                    uploads = [*self._uploads.items()]
                deadline = Deadline.after(every_s)
                for first, upload in uploads:
                    if first in self._uploads:
                        self._speak_for(first, upload, deadline)
        except BaseException:
            self._is_speaking = False  # the next upload starts another thread
            raise

    def _speak_for(self, first: ChunkHandle, upload: Allocator, deadline: Deadline) -> None:
        try:
            self._masters.call(m.KeepWrites(first), m.Done, deadline)
        except Conflict as error:
            upload.lost = error
            self.remove(first)
        except DfsError as error:  # the next word may get through
            log.info("put_not_kept", first=first, code=error.code, reason=error.message)


class Allocator:
    """The source of chunks of one upload: the first comes from the reserve, a small put needs no other. Thread-safe."""

    def __init__(self, reserve: ChunkReserve, replication: int, timeout_s: float) -> None:
        self._reserve = reserve
        self._replication = replication
        self._timeout_s = timeout_s
        self._lock = threading.Lock()
        self._ready: deque[WriteTarget] = deque()
        self._batch = 1
        self._expected: int | None = None  # chunks that will be needed in all, when known
        self._asked = 0
        self._chunk_size = 0
        self._first: WriteTarget | None = None  # of all chunks: the masters know the put by it
        self._is_kept = False  # the masters are kept waiting for this upload
        self._is_long = False  # and it has stored so much that they shall hear when it fails
        self.lost: Conflict | None = None  # the masters gave it up: nothing that it stored can be committed
        self._failure: DfsError | None = None  # of the last one that asked: whoever waited for it hears the same

    def chunk_size(self) -> int:
        """Return the cluster's chunk size."""
        deadline = Deadline.after(self._timeout_s)
        with self._lock:
            if not self._chunk_size:
                self._chunk_size = self._reserve.chunk_size(self._replication, deadline)
            return self._chunk_size

    @property
    def inline_size_max(self) -> int:
        """Return the size up to which a chunk may travel with its commit, 0 when none may."""
        return self._reserve.inline_size_max(self._replication)

    def expect(self, count: int) -> None:
        """Note that `count` chunks will be needed in all: no more than that are set aside for this upload."""
        with self._lock:
            self._expected = count

    def take(self, failed: Collection[ServerId] = ()) -> WriteTarget:
        """Return a chunk, if possible not on the servers in `failed` and not on those that failed lately."""
        deadline = Deadline.after(self._timeout_s)  # covers the wait for another thread that asks already
        with self._lock:
            if self._failure is not None and deadline.has_passed:
                raise self._failure
            if self.lost is not None:
                raise self.lost
            try:
                target = self._take(failed, deadline)
            except DfsError as error:
                self._failure = error
                raise
            self._first = self._first or target
            return target

    def _take(self, failed: Collection[ServerId], deadline: Deadline) -> WriteTarget:
        if not self._asked and not failed:
            target = self._reserve.take(self._replication, deadline)
            self._asked = 1
            return target
        excluded = self._reserve.health.bad(time.monotonic()) | set(failed)
        while self._ready:
            target = self._ready.popleft()
            if not target.is_on(excluded):
                return target
        count = self._batch if self._expected is None else max(1, min(self._batch, self._expected - self._asked))
        self._batch = min(BATCH_MAX, self._batch * 2)
        first = self._first.handle if self._first is not None else ChunkHandle(b"")
        wanted = m.Allocate(count, self._replication, is_kept=True, first=first)
        exclusions = [*failed, *(excluded - set(failed))], [*failed]  # who failed for this chunk comes last
        self._chunk_size, targets = self._reserve.allocate(wanted, exclusions, deadline)
        self._asked += len(targets)
        self._ready.extend(targets)
        return self._ready.popleft()

    def keep(self, length: int, *, waits: bool = False) -> None:
        """Let the masters wait for this upload from now on, when a chunk of `length` bytes says that it may be long, or
        when its commit `waits` for that of others."""
        with self._lock:
            is_long = length >= min(self._chunk_size or KEPT_SIZE, KEPT_SIZE)
            if (is_long or waits) and self._first is not None and self._first.keep_within_s:
                if not self._is_kept:
                    self._reserve.keeper.add(self._first, self)
                self._is_kept, self._is_long = True, self._is_long or is_long

    def check_commit_time(self) -> None:
        """Raise `DeadlineExceeded` when the masters may hold the first chunks for garbage by now, `Conflict` when they
        gave the upload up."""
        if self.lost is not None:
            raise self.lost
        if self._first is not None and boot_s() >= self._first.commit_until_s:
            raise DeadlineExceeded(
                "storing took longer than the masters keep chunks that belong to no file; nothing was stored: try "
                "again over a faster connection, or in smaller files"
            )

    def end(self, *, is_abandoned: bool) -> None:
        """Hear that the upload is over. What it leaves without a file goes, that of a short one after some minutes."""
        with self._lock:
            is_kept, first = self._is_kept, self._first
        if not is_kept or first is None:
            return
        self._reserve.keeper.remove(first.handle)
        if is_abandoned and self._is_long:  # the masters give back the space of all that was not committed
            with contextlib.suppress(DfsError):
                message = m.AbandonWrites(first.handle)
                deadline = Deadline.after(min(ABANDON_TIMEOUT_S, self._timeout_s))
                self._reserve.masters.call(message, m.Done, deadline, is_patient=False)
