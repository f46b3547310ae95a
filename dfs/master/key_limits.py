"""The per-key limits that the leader tracks in memory. A new leader starts counting from zero.

The limits on sessions, locks and files open for append are part of the replicated state instead.
"""

from __future__ import annotations

from collections import OrderedDict, defaultdict, deque
from dataclasses import dataclass, field
from typing import Final

from dfs.clock import Clock
from dfs.errors import LimitExceeded, Overloaded, QuotaExceeded
from dfs.ids import ChunkHandle, allocated_ms
from dfs.master.chunk_locator import KEEP_WITHIN_S
from dfs.master.healing.garbage import Unclaimed
from dfs.master.raft_state import MasterState
from dfs.master.state.keys import KEY_SHARE
from dfs.master.state.nodes import count_nodes
from dfs.master.state.parts import NODES_MAX
from dfs.master.state.sessions import WRITERS_MAX
from dfs.master.state.tails import APPENDERS_MAX
from dfs.net import messages as m

KEY_PUTS_MAX: Final = WRITERS_MAX // KEY_SHARE  # uploads that last long enough to need keepalives
KEY_APPENDERS_MAX: Final = APPENDERS_MAX // KEY_SHARE
KEY_TRASH_FILES_MAX: Final = NODES_MAX // KEY_SHARE
KEY_ALLOCATIONS_MAX: Final = 4 * m.COMMIT_CHUNKS_MAX  # uncommitted chunks of a key that has a space quota
UNCOMMITTED_QUOTAS: Final = 2  # uncommitted data may take this multiple of the quota, so that a put can be retried
RECHECKED_MAX: Final = 4 * m.ALLOCATE_COUNT_MAX  # uncommitted chunks examined per allocation
TRASH_SKIPPED_MAX: Final = 20_000  # trash entries of others that are examined between two deletes of a key
UNUSED_AFTER_MS: Final = 600_000  # a chunk that no server has reported by then was not written; its token has expired


@dataclass(slots=True)
class _Usage:
    """What one key has used since this master became the leader."""

    puts: OrderedDict[int, float] = field(default_factory=OrderedDict)  # writer ID -> last keepalive, oldest first
    appended: set[int] = field(default_factory=set)  # inodes of the files that the key opened for record append
    uncommitted: deque[tuple[ChunkHandle, int]] = field(default_factory=deque)  # with the stored size last seen
    uncommitted_size: int = 0
    trash: deque[tuple[int, int, int]] = field(default_factory=deque)  # trash ID, files, bytes
    trash_files: int = 0
    trash_size: int = 0
    next_trash_id: int = 0  # the first entry that has not been examined


class KeyLimits:
    """Counts each key's uploads, appenders and trash. Call `reset` when leadership begins or ends."""

    def __init__(self, state: MasterState, unclaimed: Unclaimed, clock: Clock) -> None:
        self._state, self._unclaimed, self._clock = state, unclaimed, clock
        self._usage: defaultdict[bytes, _Usage] = defaultdict(_Usage)

    def reset(self) -> None:
        self._usage.clear()

    def admit(self, key: m.KeyRecord, request: m.Message) -> None:
        """Raise an error if a request would exceed one of the key's limits."""
        match request:
            case m.KeepWrites():
                self._keep_put(key, self._state.writer_of(request.first))
            case m.AbandonWrites():
                self._usage[key.key_id].puts.pop(self._state.writer_of(request.first) or 0, None)
            case m.Allocate():
                self._check_uncommitted(key)
            case m.OpenTail():
                self._check_appenders(key)

    def record(self, key: m.KeyRecord, request: m.Message, reply: m.Message) -> None:
        """Count what a successful request has used."""
        match reply:
            case m.AllocateReply() if self._state.subtree(key.root).space_quota():
                self._usage[key.key_id].uncommitted.extend((chunk.handle, 0) for chunk in reply.chunks)
            case m.OpenTailReply():
                self._usage[key.key_id].appended.add(reply.inode)
        if isinstance(request, m.Delete | m.DeleteMany) and not request.skip_trash:
            self._count_trash(key)

    def is_trash_full(self, key: m.KeyRecord) -> bool:
        """Whether the key's directory has too many entries in the trash, or more bytes than its space quota."""
        usage, trash = self._usage[key.key_id], self._state.parts.trash
        if not usage.next_trash_id or trash.next_id - usage.next_trash_id > TRASH_SKIPPED_MAX:
            usage.next_trash_id = trash.next_id  # the key's own entries were counted when their request was answered
        while usage.trash and trash.get(usage.trash[0][0]) is None:
            _, files, size = usage.trash.popleft()
            usage.trash_files -= files
            usage.trash_size -= size
        quota = self._state.subtree(key.root).space_quota()
        return usage.trash_files >= KEY_TRASH_FILES_MAX or 0 < quota <= usage.trash_size

    def _count_trash(self, key: m.KeyRecord) -> None:
        usage, trash, subtree = self._usage[key.key_id], self._state.parts.trash, self._state.subtree(key.root)
        for trash_id in range(usage.next_trash_id or trash.next_id, trash.next_id):
            if (entry := trash.get(trash_id)) is not None and subtree.has_trash_entry(trash_id):
                usage.trash.append((trash_id, count_nodes(entry.node), entry.node.size))
                usage.trash_files += count_nodes(entry.node)
                usage.trash_size += entry.node.size
        usage.next_trash_id = trash.next_id

    def _keep_put(self, key: m.KeyRecord, writer: int | None) -> None:
        if writer is None:
            return
        puts, now_s = self._usage[key.key_id].puts, self._clock.monotonic()
        while puts and now_s - next(iter(puts.values())) > KEEP_WITHIN_S:
            puts.popitem(last=False)
        if puts.pop(writer, None) is None and len(puts) >= KEY_PUTS_MAX:
            raise Overloaded(
                f"access key {key.name!r} has {KEY_PUTS_MAX} long-running puts, its limit; try again later"
            )
        puts[writer] = now_s

    def _check_appenders(self, key: m.KeyRecord) -> None:
        usage, tails = self._usage[key.key_id], self._state.tails
        if tails.appender_count < KEY_APPENDERS_MAX and len(usage.appended) < 2 * KEY_APPENDERS_MAX:
            return
        counts = {inode: len(history.appenders) for inode in usage.appended if (history := tails.histories.get(inode))}
        if len(usage.appended) >= 2 * KEY_APPENDERS_MAX:
            usage.appended = {inode for inode, count in counts.items() if count}
        if sum(counts.values()) >= KEY_APPENDERS_MAX:
            raise LimitExceeded(
                f"access key {key.name!r} has reached its limit of {KEY_APPENDERS_MAX} open appenders; close appenders "
                "after use (idle ones expire after a day)"
            )

    def _check_uncommitted(self, key: m.KeyRecord) -> None:
        """Keep a key from filling the disks with chunks that it never commits, which no quota would count."""
        usage, quota = self._usage[key.key_id], self._state.subtree(key.root).space_quota()
        self._recheck(usage, RECHECKED_MAX)
        if 0 < UNCOMMITTED_QUOTAS * quota < usage.uncommitted_size:
            self._recheck(usage, 16 * RECHECKED_MAX)
        if 0 < UNCOMMITTED_QUOTAS * quota < usage.uncommitted_size:
            raise QuotaExceeded(
                f"the quota of {key.root!r} cannot hold the {usage.uncommitted_size} bytes, including replicas, of the "
                f"unfinished puts of access key {key.name!r}; interrupted puts expire after {KEEP_WITHIN_S // 60} "
                "minutes",
                directory=key.root,
            )
        if len(usage.uncommitted) >= KEY_ALLOCATIONS_MAX:
            raise Overloaded(f"access key {key.name!r} has {KEY_ALLOCATIONS_MAX} uncommitted chunks, its limit")

    def _recheck(self, usage: _Usage, limit: int) -> None:
        """Update the sizes of up to `limit` of a key's uncommitted chunks, in rotation."""
        state, unused_before_ms = self._state, self._state.clock_at(self._clock.wall_ms()) - UNUSED_AFTER_MS
        for _ in range(min(limit, len(usage.uncommitted))):
            handle, size = usage.uncommitted.popleft()
            usage.uncommitted_size -= size
            if handle in state.chunks or state.chunks.is_garbage(handle):
                continue
            size = 0 if state.is_given_up(handle) else self._unclaimed.stored_size(handle)
            if size or allocated_ms(handle) >= unused_before_ms:
                usage.uncommitted.append((handle, size))
                usage.uncommitted_size += size
