"""The per-key limits that the leader tracks in memory. A new leader starts counting from zero.

The limits on sessions, locks, trash and files open for append are part of the replicated state instead.
"""

from collections import OrderedDict, defaultdict, deque
from collections.abc import Sized
from dataclasses import dataclass, field
from typing import Final

from dfs.errors import LimitExceeded, Overloaded, QuotaExceeded
from dfs.master.files.chunk_locator import KEEP_WITHIN_S
from dfs.master.raft_state import MasterState
from dfs.master.servers.unclaimed import Unclaimed
from dfs.master.state.access.authorization import KEY_TAILS_MAX, authorize
from dfs.master.state.clients.keys import KEY_SHARE, is_crowded
from dfs.master.state.clients.sessions import WRITERS_MAX
from dfs.master.state.commands import BeginTail
from dfs.master.state.queries.confinement import Reach
from dfs.master.state.tree.key_trash import EarlyExpiry
from dfs.master.state.tree.tails import APPENDERS_MAX
from dfs.net import messages as m
from dfs.rules.formatting import size_text
from dfs.rules.ids import ChunkHandle, allocated_ms
from dfs.runtime.clock import Clock
from dfs.runtime.log import get_logger

KEY_PUTS_MAX: Final = WRITERS_MAX // KEY_SHARE  # uploads that last long enough to need keepalives
KEY_APPENDERS_MAX: Final = APPENDERS_MAX // KEY_SHARE
KEY_ALLOCATIONS_MAX: Final = 4 * m.COMMIT_CHUNKS_MAX  # uncommitted chunks of a key that has a space quota
UNCOMMITTED_QUOTAS: Final = 2  # uncommitted data may take this multiple of the quota, so that a put can be retried
RECHECKED_MAX: Final = 4 * m.ALLOCATE_COUNT_MAX  # uncommitted chunks examined per allocation
UNUSED_AFTER_MS: Final = 600_000  # a chunk that no server has reported by then was not written; its token has expired

log = get_logger(__name__)


@dataclass(slots=True)
class _Uncommitted:
    chunks: deque[tuple[ChunkHandle, int]] = field(default_factory=deque)  # with the stored size last seen
    size: int = 0


@dataclass(slots=True)
class _Usage:
    """What one key has used since this master became the leader."""

    puts: OrderedDict[int, float] = field(default_factory=OrderedDict)  # writer ID -> last keepalive, oldest first
    appended: set[int] = field(default_factory=set)  # inodes of the files that the key opened for record append
    uncommitted: _Uncommitted = field(default_factory=_Uncommitted)
    written_back: _Uncommitted = field(default_factory=_Uncommitted)  # separate: its `close` has already succeeded

    def uncommitted_for(self, request: m.Message) -> _Uncommitted:
        return self.written_back if isinstance(request, m.Allocate) and request.is_write_back else self.uncommitted


class KeyLimits:
    """Counts each key's uploads and appenders. Call `reset` when leadership begins or ends."""

    def __init__(self, state: MasterState, unclaimed: Unclaimed, puts: Sized, clock: Clock) -> None:
        """`puts` are the long-running puts of all clients."""
        self._state, self._unclaimed, self._puts, self._clock = state, unclaimed, puts, clock
        self._usage: defaultdict[bytes, _Usage] = defaultdict(_Usage)
        self._expired: dict[bytes, EarlyExpiry] = {}  # not logged yet, by key ID

    def reset(self) -> None:
        self._usage.clear()

    def admit(self, key: m.KeyRecord, request: m.Message) -> None:
        """Raise an error if a request would exceed one of the key's limits."""
        match request:
            case m.KeepWrites():
                self._keep_put(key, self._state.parts.writers.writer_of(request.first))
            case m.AbandonWrites():
                self._usage[key.key_id].puts.pop(self._state.parts.writers.writer_of(request.first) or 0, None)
            case m.Allocate():
                self._check_uncommitted(key, self._usage[key.key_id].uncommitted_for(request))
            case m.OpenTail():
                self._check_appenders(key)
                self._check_tails(key, request)

    def record(self, key: m.KeyRecord, request: m.Message, reply: m.Message) -> None:
        """Count what a successful request has used."""
        if isinstance(reply, m.OpenTailReply):
            self._usage[key.key_id].appended.add(reply.inode)
        elif isinstance(reply, m.AllocateReply) and Reach(self._state.parts, key.grants).space_quota():
            self._usage[key.key_id].uncommitted_for(request).chunks.extend((chunk.handle, 0) for chunk in reply.chunks)

    def record_early_expiry(self, expired: EarlyExpiry) -> None:
        if (earlier := self._expired.get(expired.key_id)) is not None:
            count, size = earlier.entry_count + expired.entry_count, earlier.size + expired.size
            expired = expired._replace(entry_count=count, size=size)
        self._expired[expired.key_id] = expired

    def log_early_expiries(self) -> None:
        """Log one line for each key whose trash entries have expired early since the last call."""
        while self._expired:
            key_id, (_, entries, size, last_id, last_path) = self._expired.popitem()
            name = key.name if (key := self._state.parts.keys.get(key_id)) is not None else key_id.hex()
            log.info("trash_expired_early", key=name, entries=entries, size=size, last_id=last_id, last_path=last_path)

    def _keep_put(self, key: m.KeyRecord, writer: int | None) -> None:
        if writer is None:
            return
        puts, now_s = self._usage[key.key_id].puts, self._clock.monotonic()
        while puts and now_s - next(iter(puts.values())) > KEEP_WITHIN_S:
            puts.popitem(last=False)
        is_new = puts.pop(writer, None) is None
        if is_new and (len(puts) >= KEY_PUTS_MAX or is_crowded(len(puts), len(self._puts), WRITERS_MAX)):
            raise Overloaded(f"access key {key.name!r} has {len(puts)} long-running puts, its limit; try again later")
        puts[writer] = now_s

    def _check_appenders(self, key: m.KeyRecord) -> None:
        usage, tails = self._usage[key.key_id], self._state.parts.tails
        if tails.appender_count < KEY_APPENDERS_MAX and len(usage.appended) < 2 * KEY_APPENDERS_MAX:
            return
        counts = {inode: len(history.appenders) for inode in usage.appended if (history := tails.histories.get(inode))}
        if len(usage.appended) >= 2 * KEY_APPENDERS_MAX:
            usage.appended = {inode for inode, count in counts.items() if count}
        if (own := sum(counts.values())) >= KEY_APPENDERS_MAX or is_crowded(own, tails.appender_count, APPENDERS_MAX):
            raise LimitExceeded(
                f"access key {key.name!r} has reached its limit of {own} open appenders; close appenders after use "
                "(idle ones expire after a day)"
            )

    def _check_tails(self, key: m.KeyRecord, request: m.OpenTail) -> None:
        """Refuse a tail before its servers create it. There it would count against the limit of all clients."""
        parts = self._state.parts
        if len(parts.tails) < KEY_TAILS_MAX:
            return
        path = authorize(parts, key, request).path
        if parts.tails.at(path) is None:
            authorize(parts, key, BeginTail(path, 0, 0, ChunkHandle(b""), (), 0))

    def _check_uncommitted(self, key: m.KeyRecord, usage: _Uncommitted) -> None:
        """Keep a key from filling the disks with chunks that it never commits, which no quota would count."""
        quota = Reach(self._state.parts, key.grants).space_quota()
        self._recheck(usage, RECHECKED_MAX)
        if 0 < UNCOMMITTED_QUOTAS * quota < usage.size:
            self._recheck(usage, 16 * RECHECKED_MAX)
        if 0 < UNCOMMITTED_QUOTAS * quota < usage.size:
            roots = key.grants.roots(m.KeyRights.APPEND)
            named = " and ".join(map(repr, roots[:3]))
            raise QuotaExceeded(
                f"the quota of {named} cannot hold the {size_text(usage.size)}, including replicas, of the "
                f"unfinished puts of access key {key.name!r}; interrupted puts expire after {KEEP_WITHIN_S // 60} "
                "minutes",
                directory=roots[0],
            )
        if len(usage.chunks) >= KEY_ALLOCATIONS_MAX:
            raise Overloaded(f"access key {key.name!r} has {KEY_ALLOCATIONS_MAX} uncommitted chunks, its limit")

    def _recheck(self, usage: _Uncommitted, limit: int) -> None:
        """Update the sizes of up to `limit` of a key's uncommitted chunks, in rotation."""
        state, unused_before_ms = self._state, self._state.parts.clock_at(self._clock.wall_ms()) - UNUSED_AFTER_MS
        for _ in range(min(limit, len(usage.chunks))):
            handle, size = usage.chunks.popleft()
            usage.size -= size
            if handle in state.parts.chunks or state.parts.chunks.is_garbage(handle):
                continue
            size = 0 if state.parts.is_abandoned(handle) else self._unclaimed.stored_size(handle)
            if size or allocated_ms(handle) >= unused_before_ms:
                usage.chunks.append((handle, size))
                usage.size += size
