"""Recalls a mount's lock or directory delegation when another client needs it, and revokes it if there is no response.

Recalls are soft state of the leader. A client that waits for one keeps retrying, so a new leader recalls again. The
timeout affects only availability: a revoked mount is fenced by the replicated state
(dfs.master.state.handlers.delegations and write_back).
"""

import asyncio
import math
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Final

from dfs.errors import DfsError
from dfs.master.component import Component, Handler, Interceptor
from dfs.master.leadership import Leadership
from dfs.master.raft_state import MasterState
from dfs.master.state.access.authorization import authorize_caller
from dfs.master.state.commands import RevokeDelegations, RevokeDirectories
from dfs.master.state.handlers.delegations import require_delegate
from dfs.master.state.handlers.directory_delegations import valid_delegate
from dfs.master.state.handlers.lock_commands import live_delegation, require_undelegated
from dfs.master.state.handlers.table import COMMANDS
from dfs.master.state.operations import identities
from dfs.master.state.operations.declarations import request
from dfs.master.state.operations.rights import ANY, on_root
from dfs.net import messages as m
from dfs.net.aio.server import RequestContext
from dfs.net.lock_ranges import LockKey
from dfs.rules.ids import id_text
from dfs.runtime.clock import Clock, Deadline
from dfs.runtime.log import get_logger

WAIT_MAX_S: Final = 1.0  # how long the leader holds a request; clients treat a longer silence as a failure
STEP_MAX_S: Final = 3.0  # a longer time between two requests counts as this much, because the leader may have stalled
RECALLED_MAX: Final = 1000  # delegations per reply

log = get_logger(__name__)


@dataclass(slots=True)
class _Recall:
    """`waited_s` is how long the delegate has had to respond, as of `checked_s`."""

    checked_s: float
    waited_s: float

    def advance(self, now_s: float) -> None:
        self.waited_s += min(now_s - self.checked_s, STEP_MAX_S)
        self.checked_s = now_s

    @property
    def is_overdue(self) -> bool:
        return self.waited_s * 1000 >= m.RECALL_TIMEOUT_MS


@dataclass(slots=True)
class _LockRecall(_Recall):
    delegate: bytes
    delegation: m.Delegation


@dataclass(slots=True)
class _DirectoryRecall:
    """The timeout runs from when a request first waits for the delegate, and starts again with each new batch."""

    count: int  # of the delegate's changes that have arrived
    awaited: _Recall | None = None
    extended_s: float = 0.0  # the waiting time before the last batch

    def record_batch(self, count: int) -> None:
        if count > self.count and self.awaited is not None:
            self.extended_s, self.awaited.waited_s = self.extended_s + self.awaited.waited_s, 0.0
        self.count = count

    @property
    def remaining_s(self) -> float:
        """The time until the revocation, unless a batch arrives."""
        if self.awaited is None:
            return math.inf
        timeout_s = m.RECALL_TIMEOUT_MS / 1000
        return min(timeout_s, m.RECALL_EXTENSION_MAX * timeout_s - self.extended_s) - self.awaited.waited_s


class Recalls:
    """The recalls in progress, at most one per delegation. Not thread-safe."""

    name = "recalls"
    interval_s = 0.25

    def __init__(self, state: MasterState, leadership: Leadership, clock: Clock) -> None:
        self._state, self._leadership, self._clock = state, leadership, clock
        self._recalls: dict[LockKey, _LockRecall] = {}
        self._of_directories: dict[bytes, _DirectoryRecall] = {}  # by delegate
        self._changed = asyncio.Event()  # replaced each time it is set

    def component(self) -> Component:
        return Component(
            handlers={m.FollowRecalls: self.follow},
            interceptors=[Interceptor((m.LockFile, m.GetLock), self.is_needed, self._serve_after_recall)],
            tasks=[self],
            on_applied=self.record_change,
            on_leadership=self.reset,
        )

    async def _serve_after_recall(
        self, message: m.LockFile | m.GetLock, context: RequestContext, serve: Handler
    ) -> m.Message:
        await self.recall(message, context)
        return await serve(message, context)

    def reset(self) -> None:
        """Forget all recalls after a change of leadership."""
        self._recalls.clear()
        self._of_directories.clear()
        self._wake()

    def record_change(self, command: m.Message | None) -> None:
        """End the recalls that an applied command has completed. A command that changes paths releases no lock."""
        if self._recalls and (command is None or not COMMANDS[type(command)].changes):
            self._recalls = {key: recall for key, recall in self._recalls.items() if self._is_pending(key, recall)}
            self._wake()
        if isinstance(command, m.ReturnDirectories | RevokeDirectories):
            self._of_directories.pop(command.delegate, None)
            self._wake()
        elif isinstance(command, m.WriteBack) and (recall := self._of_directories.get(command.delegate)) is not None:
            recall.record_batch(self._count_of(command.delegate))

    def recall_directories(self, delegate: bytes, *, is_awaited: bool) -> None:
        """Start to recall all directories of a delegate. It can be revoked only once a request `is_awaited`."""
        now_s = self._clock.monotonic()
        if (recall := self._of_directories.get(delegate)) is None:
            recall = self._of_directories[delegate] = _DirectoryRecall(self._count_of(delegate))
            self._wake()
        if is_awaited and recall.awaited is None:
            recall.awaited = _Recall(now_s, 0.0)

    def remaining_s(self, delegate: bytes) -> float | None:
        """Return the time until the directories of a delegate are revoked, or None if they are not recalled."""
        recall = self._of_directories.get(delegate)
        return None if recall is None else recall.remaining_s

    def _count_of(self, delegate: bytes) -> int:
        known = self._state.parts.delegates.get(delegate)
        return 0 if known is None else known.count

    async def await_directories(self, delegates: Sequence[bytes], deadline: Deadline) -> None:
        """Recall the directories of some delegates, and wait briefly for them."""
        for delegate in delegates:
            self.recall_directories(delegate, is_awaited=True)
        await self._wait(lambda: self._of_directories.keys().isdisjoint(delegates), WAIT_MAX_S, deadline)

    async def run_once(self) -> None:
        """Revoke the directories that were not returned in time."""
        for delegate, recall in tuple(self._of_directories.items()):
            if recall.awaited is not None:
                recall.awaited.advance(self._clock.monotonic())
            if (known := self._state.parts.delegates.get(delegate)) is None or not known.directories:
                self._of_directories.pop(delegate, None)
            elif recall.remaining_s <= 0:
                log.warning("delegations_revoked", delegate=id_text(delegate), directories=known.directories)
                await self._leadership.propose_or_raise(RevokeDirectories(delegate))

    def is_needed(self, message: m.LockFile | m.GetLock) -> bool:
        """Return whether a request has to wait for a delegation."""
        return self._is_delegated(_key(message))

    async def recall(self, message: m.LockFile | m.GetLock, context: RequestContext) -> None:
        """Recall the delegation that blocks a request, and wait for it. Raise `Overloaded` if the client must retry."""
        await self._leadership.barrier(context.deadline)
        try:
            authorize_caller(self._state.parts, message, context.caller)
        except DfsError:
            return  # the request fails in the usual way
        key = _key(message)
        if (recall := self.start(key)) is None:
            return
        if recall.is_overdue:
            log.warning("delegations_revoked", delegate=id_text(recall.delegate), inode=key.inode)
            await self._leadership.propose_or_raise(RevokeDelegations(recall.delegate, recall.delegation))
        await self._wait(lambda: not self._is_delegated(key), WAIT_MAX_S, context.deadline)
        require_undelegated(self._state.parts, key)

    @request(
        m.FollowRecalls,
        paths={},
        rights=on_root(ANY, confine=identities.own_delegate),
        is_audited=False,
        is_counted=False,
    )
    async def follow(self, message: m.FollowRecalls, context: RequestContext) -> m.Message:
        """Answer a mount's long poll."""
        self._leadership.require()
        delegate = context.caller.key_id + message.delegate
        wait_s = min(message.wait_ms / 1000, WAIT_MAX_S)
        await self._wait(lambda: delegate in self._of_directories or bool(self._of(delegate)), wait_s, context.deadline)
        await self._leadership.barrier(context.deadline)
        authorize_caller(self._state.parts, message, context.caller)
        if delegate in self._state.parts.delegates:
            valid_delegate(self._state.parts, delegate)
            return m.FollowRecallsReply((), delegate in self._of_directories)
        require_delegate(self._state.parts, delegate)
        if self._state.parts.locks.is_expired(delegate):  # another client could now evict them without a recall
            held = self._state.parts.locks.held_by(delegate)
            return m.FollowRecallsReply(tuple(m.Delegation(*key, lock.owner) for key, lock in held)[:RECALLED_MAX])
        return m.FollowRecallsReply(self._of(delegate)[:RECALLED_MAX])

    def start(self, key: LockKey) -> _LockRecall | None:
        """Return the recall of a file's delegation, if it has one. Start it, or update its waiting time."""
        entry, now_s = live_delegation(self._state.parts, key), self._clock.monotonic()
        if entry is None:
            return None
        recall = self._recalls.get(key)
        if recall is None or not self._is_pending(key, recall):
            recall = self._recalls[key] = _LockRecall(now_s, 0.0, entry.holder, m.Delegation(*key, entry.owner))
            self._wake()
        recall.advance(now_s)
        return recall

    def _is_delegated(self, key: LockKey) -> bool:
        return live_delegation(self._state.parts, key) is not None

    def _is_pending(self, key: LockKey, recall: _LockRecall) -> bool:
        entry = self._state.parts.locks.delegation(key)
        return entry is not None and (entry.holder, entry.owner) == (recall.delegate, recall.delegation.number)

    def _of(self, delegate: bytes) -> tuple[m.Delegation, ...]:
        own = ((key, recall) for key, recall in self._recalls.items() if recall.delegate == delegate)
        return tuple(recall.delegation for key, recall in own if self._is_pending(key, recall))

    def _wake(self) -> None:
        self._changed.set()
        self._changed = asyncio.Event()

    async def _wait(self, is_done: Callable[[], bool], wait_s: float, deadline: Deadline) -> None:
        if wait_s > 0:
            with suppress(TimeoutError):
                async with asyncio.timeout(min(wait_s, deadline.remaining_s() / 2)):
                    while not is_done():
                        await self._changed.wait()


def _key(message: m.LockFile | m.GetLock) -> LockKey:
    return LockKey(message.lock.inode, message.lock.is_flock)
