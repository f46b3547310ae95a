"""The queues in which blocked lock requests wait for their turn.

The queues are soft state of the leader, and decide only the order: the replicated lock table alone provides mutual
exclusion. The leader marks a `LockFile` that would overtake a waiter, and the state machine then refuses it.

A waiter is *present* while it polls with `GetLock`, and *ready* when no lock or earlier waiter is in its way.
A request yields to an earlier, present waiter that it conflicts with in these cases:

- The waiter is ready. It is as if the waiter had already taken its lock.
- The waiter is blocked, but not by the request's owner, and the request has waited for less than `YIELD_MAX_S`. Readers
  therefore do not starve a writer. The limit resolves the deadlocks that this can cause, and a request that does not
  wait is exempt.

A strict order would deadlock a program that takes a shared lock twice with a writer in between, which Linux does not.
"""

import asyncio
import math
from collections import Counter, OrderedDict
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from itertools import islice
from typing import Final

from msgspec.structs import replace

from dfs.errors import DfsError
from dfs.master.component import Component
from dfs.master.leadership import Leadership
from dfs.master.raft_state import MasterState
from dfs.master.state.access.authorization import authorize_caller
from dfs.master.state.clients.keys import KEY_SHARE
from dfs.master.state.handlers.lock_commands import checked, get_lock, live_blocker, to_file_lock
from dfs.master.state.operations import identities
from dfs.master.state.operations.declarations import read, request
from dfs.master.state.operations.rights import ANY, Need, Rights, needs_to_lock, on_root
from dfs.net import messages as m
from dfs.net.aio.server import RequestContext
from dfs.net.lock_ranges import Lock, LockKey, first_conflict
from dfs.net.security.caller import Caller
from dfs.rules.ids import ID_SIZE
from dfs.runtime.clock import Clock

PRESENT_S: Final = 2.0  # a waiter that is silent for longer, or does not use its turn within this time, delays nobody
FORGET_S: Final = 60.0  # a silent waiter keeps its place for this long
YIELD_MAX_S: Final = 5.0
WAIT_MAX_S: Final = 1.0  # how long the leader holds a request; clients treat a longer silence as a failure
WAITERS_MAX: Final = 100_000  # further waiters poll without a place in a queue
WAITERS_OF_FILE_MAX: Final = 500  # each change of a file's locks compares its waiters with each other
KEY_WAITERS_MAX: Final = WAITERS_MAX // KEY_SHARE
COMPARISONS_MAX: Final = 25_000  # of waiters with locks per change, a few milliseconds; later waiters only poll


@dataclass(slots=True, eq=False)
class _Waiter:
    key: LockKey
    lock: Lock
    joined_s: float
    polled_s: float
    ready_s: float = math.inf  # since when it is ready

    def is_present(self, now_s: float) -> bool:
        return now_s - min(self.polled_s, self.ready_s) <= PRESENT_S


class LockQueues:
    """Not thread-safe."""

    def __init__(
        self, state: MasterState, leadership: Leadership, clock: Clock, recall: Callable[[LockKey], object]
    ) -> None:
        """`recall` starts the recall of a file's delegation."""
        self._state, self._leadership, self._clock, self._recall = state, leadership, clock, recall
        self._queues: dict[LockKey, dict[Lock, _Waiter]] = {}  # in the order of arrival
        self._waiters: OrderedDict[_Waiter, None] = OrderedDict()  # least recently polled first
        self._key_waiters: Counter[bytes] = Counter()
        self._unannounced: dict[bytes, dict[_Waiter, None]] = {}  # by holder: ready waiters that do not know it yet
        self._followers: dict[bytes, asyncio.Event] = {}  # by holder

    def component(self) -> Component:
        return Component(
            reads={m.GetLock: self.get_lock},
            handlers={m.FollowTurns: self.follow},
            on_applied=self.record_change,
            on_leadership=self.reset,
        )

    def reset(self) -> None:
        """Forget all waiters after a change of leadership. They join again with their next poll."""
        for waiter in tuple(self._waiters):
            self._remove(waiter)

    # --- requests -------------------------------------------------------------------------------------------

    def with_turn(self, message: m.LockFile, caller: Caller) -> m.LockFile:
        """Return a request with `behind` set if it is not its turn."""
        if not self._queues:
            return message
        try:
            scoped = authorize_caller(self._state.parts, message, caller)
            key, wanted = checked(self._state.parts, scoped.holder, scoped.lock)
        except DfsError:
            return message  # the request fails in the usual way
        if key not in self._queues:
            return message
        if (ahead := live_blocker(self._state.parts, key, wanted)) is None:
            ahead = self._ahead(key, wanted, waits=bool(message.waits))
        elif not self._has_rival(key, wanted):  # otherwise an unlock that is in flight would let it overtake
            return message
        return message if ahead is None else replace(message, behind=to_file_lock(key, ahead))

    @read(
        m.GetLock,
        paths={},
        # a waiter delays others
        rights=Rights(lambda it: needs_to_lock(it) if it.waits else [Need(ANY)], confine=identities.own_new_lock),
        is_counted=True,
    )
    def get_lock(self, query: m.GetLock) -> m.LockReply:
        """Answer a test for a lock, which may be the poll of a waiter."""
        reply = get_lock(self._state.parts, query)
        key, wanted = checked(self._state.parts, query.holder, query.lock)
        if query.waits is False:
            self._leave(key, wanted)
        elif query.waits:
            self._join(key, wanted)
            if reply.blocker is None and (ahead := self._ahead(key, wanted, waits=True)) is not None:
                return m.LockReply(to_file_lock(key, ahead))
        return reply

    @request(
        m.FollowTurns, paths={}, rights=on_root(ANY, confine=identities.own_holder), is_audited=False, is_counted=False
    )
    async def follow(self, message: m.FollowTurns, context: RequestContext) -> m.Message:
        """Answer a client's long poll."""
        self._leadership.require()
        holder = authorize_caller(self._state.parts, message, context.caller).holder
        if holder not in self._unannounced and message.wait_ms > 0:
            announced = self._followers[holder] = asyncio.Event()
            try:
                with suppress(TimeoutError):
                    async with asyncio.timeout(
                        min(message.wait_ms / 1000, WAIT_MAX_S, context.deadline.remaining_s() / 2)
                    ):
                        await announced.wait()
            finally:
                if self._followers.get(holder) is announced:
                    del self._followers[holder]
        return m.FollowTurnsReply(tuple(to_file_lock(one.key, one.lock) for one in self._unannounced.pop(holder, ())))

    def record_change(self, command: m.Message | None) -> None:
        """Update the queues after an applied command. Polls find the turns that other commands have caused."""
        match command:
            case m.LockFile() if self._leadership.is_leader:
                key, wanted = checked(self._state.parts, command.holder, command.lock)
                is_refused = command.behind is not None or self._state.parts.locks.blocker(key, wanted) is not None
                if is_refused and command.waits:
                    self._join(key, wanted)
                elif (waiter := self._queues.get(key, {}).get(wanted)) is not None:
                    self._remove(waiter)
                self._advance(key)
            case m.UnlockFile(lock=file) | m.ReturnDelegation(delegation=file):
                self._advance(LockKey(file.inode, file.is_flock))
            case m.AcquireDelegation(delegation=file) if self._present(key := LockKey(file.inode, file.is_flock)):
                self._recall(key)  # the mount learns of it before it grants a lock

    # --- the queue of a file --------------------------------------------------------------------------------

    def _join(self, key: LockKey, wanted: Lock) -> None:
        """Add a waiter if there is room, or record its poll."""
        now_s, key_id = self._clock.monotonic(), wanted.holder[:-ID_SIZE]
        while self._waiters and now_s - (oldest := next(iter(self._waiters))).polled_s > FORGET_S:
            self._remove(oldest)
        if (waiter := self._queues.get(key, {}).get(wanted)) is None:
            if not self._make_room(key, key_id):
                return
            waiter = self._queues.setdefault(key, {})[wanted] = _Waiter(key, wanted, now_s, now_s)
            self._waiters[waiter] = None
            self._key_waiters[key_id] += 1
        elif now_s - waiter.polled_s > PRESENT_S:  # it may have missed its turn, and gets another one
            waiter.ready_s = math.inf
        waiter.polled_s = now_s
        self._waiters.move_to_end(waiter)

    def _make_room(self, key: LockKey, key_id: bytes) -> bool:
        """Return whether another waiter may join a queue. A full queue first loses its absent waiters."""
        if len(self._queues.get(key, ())) >= WAITERS_OF_FILE_MAX:
            now_s = self._clock.monotonic()
            for waiter in [one for one in self._queues[key].values() if not one.is_present(now_s)]:
                self._remove(waiter)
        return (
            len(self._queues.get(key, ())) < WAITERS_OF_FILE_MAX
            and len(self._waiters) < WAITERS_MAX
            and (not key_id or self._key_waiters[key_id] < KEY_WAITERS_MAX)
        )

    def _leave(self, key: LockKey, wanted: Lock) -> None:
        if (waiter := self._queues.get(key, {}).get(wanted)) is not None:
            self._remove(waiter)
            self._advance(key)

    def _remove(self, waiter: _Waiter) -> None:
        key_id = waiter.lock.holder[:-ID_SIZE]
        del self._waiters[waiter], self._queues[waiter.key][waiter.lock]
        if not self._queues[waiter.key]:
            del self._queues[waiter.key]
        self._key_waiters[key_id] -= 1
        if not self._key_waiters[key_id]:
            del self._key_waiters[key_id]
        if (unannounced := self._unannounced.get(waiter.lock.holder)) is not None:
            unannounced.pop(waiter, None)
            if not unannounced:
                del self._unannounced[waiter.lock.holder]

    def _present(self, key: LockKey) -> list[_Waiter]:
        now_s = self._clock.monotonic()
        return [waiter for waiter in self._queues.get(key, {}).values() if waiter.is_present(now_s)]

    def _earlier(self, key: LockKey, wanted: Lock) -> Iterator[_Waiter]:
        """Yield the present waiters that arrived before a request and conflict with it."""
        now_s = self._clock.monotonic()
        for waiter in self._queues.get(key, {}).values():
            if waiter.lock == wanted:
                return
            if waiter.is_present(now_s) and first_conflict((waiter.lock,), wanted) is not None:
                yield waiter

    def _has_rival(self, key: LockKey, wanted: Lock) -> bool:
        return next(self._earlier(key, wanted), None) is not None

    def _ahead(self, key: LockKey, wanted: Lock, *, waits: bool) -> Lock | None:
        """Return the request of the waiter to which a request yields, if any."""
        self._advance(key)
        waiter = self._queues.get(key, {}).get(wanted)
        return self._yields_to(key, wanted, is_patient=waits if waiter is None else self._is_patient(waiter))

    def _is_patient(self, waiter: _Waiter) -> bool:
        return self._clock.monotonic() - waiter.joined_s < YIELD_MAX_S

    def _yields_to(self, key: LockKey, wanted: Lock, *, is_patient: bool) -> Lock | None:
        locks = self._state.parts.locks
        for other in self._earlier(key, wanted):
            if other.ready_s < math.inf:
                return other.lock
            if is_patient and not any(lock.is_of(wanted) for lock in locks.conflicts(key, other.lock)):
                return other.lock
        return None

    def _advance(self, key: LockKey) -> None:
        """Work out which waiters of a file are ready, and tell their clients."""
        now_s = self._clock.monotonic()
        count = COMPARISONS_MAX // (1 + self._state.parts.locks.count_of(key))
        for waiter in islice(self._queues.get(key, {}).values(), count):
            if live_blocker(self._state.parts, key, waiter.lock) is not None:
                waiter.ready_s = math.inf
            elif (
                waiter.ready_s == math.inf
                and waiter.is_present(now_s)
                and self._yields_to(key, waiter.lock, is_patient=self._is_patient(waiter)) is None
            ):
                waiter.ready_s = now_s
                self._unannounced.setdefault(waiter.lock.holder, {})[waiter] = None
                if (follower := self._followers.get(waiter.lock.holder)) is not None:
                    follower.set()
