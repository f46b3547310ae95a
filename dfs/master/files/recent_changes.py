"""A feed of recently changed paths, which clients use to invalidate cached names and attributes.

The feed is not replicated. Each master records the commands that it applies, and only while a client is subscribed. A
client that switches to another master, or falls too far behind, is notified of a gap. A client with a watch
(dfs.master.files.watches) gets only the changes of the inodes in it, and no other change ends its poll.
"""

import asyncio
from collections import deque
from collections.abc import Iterator, Sequence
from itertools import islice
from typing import Final

from dfs.errors import InvalidArgument
from dfs.master.component import Component
from dfs.master.files.watches import Watch, Watches
from dfs.master.leadership import Leadership
from dfs.master.state.handlers.table import COMMANDS
from dfs.master.state.operations.declarations import Change, select
from dfs.net import messages as m
from dfs.net.messages.changes import WATCH_RANGES_MAX, WATCH_SHIFT_MAX
from dfs.paths import INODE_MARK
from dfs.rules.ids import SessionId
from dfs.runtime.clock import Clock, Deadline

CHANGES_MAX: Final = 100_000  # changes retained, about 200 bytes each
PATHS_MAX: Final = 10_000  # paths and inodes per reply; more are reported as a gap
SUBSCRIPTION_TIMEOUT_S: Final = 10.0  # recording stops, and a watch expires, this long after the last poll
COALESCE_S: Final = 0.005  # delay after the first change, so that related changes share one reply
TICK_S: Final = 0.1  # long polls time out at multiples of this, so that they share a quorum round
RANGES_MAX: Final = 1_000_000  # in all watches, about 100 bytes each
NO_SESSION: Final = SessionId(b"")
type FeedItem = str | tuple[int, str, int]  # a path, or an item of `FollowChangesReply.inodes`


def changed_paths(command: m.Message) -> tuple[str, ...] | None:
    """Return the paths whose names, attributes or contents a command changed, or None if any path may have changed."""
    paths: list[str] = []
    for selector, change in COMMANDS[type(command)].changes.items():
        if change is Change.UNKNOWN:
            return None
        paths += select(command, selector)
    return tuple(dict.fromkeys(paths) if len(paths) > 1 else paths)


class RecentChanges:
    """Records changed paths and answers `FollowChanges` long polls. Not thread-safe."""

    def __init__(
        self,
        feed: int,
        leadership: Leadership,
        clock: Clock,
        changes_max: int = CHANGES_MAX,
        ranges_max: int = RANGES_MAX,
    ) -> None:
        """`feed` identifies this feed and must be unique to the process."""
        self._feed, self._leadership, self._clock = feed, leadership, clock
        self._last = 0  # sequence number of the last change
        self._kept: deque[tuple[bytes, Sequence[FeedItem]]] = deque(maxlen=changes_max)  # newest last
        self._asked_s = -SUBSCRIPTION_TIMEOUT_S
        self._waiting: dict[Watch | None, dict[asyncio.Future[None], m.FollowChanges]] = {}  # the polls, by watch
        self._watches = Watches(ranges_max)
        self._expired_s = 0.0  # when unused watches were last dropped
        self._examined = 0  # the last change that was compared with the watches and the waiting polls
        self._timer: asyncio.TimerHandle | None = None  # for the next comparison

    def component(self) -> Component:
        return Component(on_applied=self.record, on_inode_change=self.record_inodes)

    @property
    def is_idle(self) -> bool:
        """Whether no client has polled recently."""
        return self._clock.monotonic() - self._asked_s > SUBSCRIPTION_TIMEOUT_S

    def record(self, command: m.Message | None) -> None:
        """Record an applied command. None means that the whole state was replaced."""
        session = command.call.session if isinstance(command, m.Mutation) else NO_SESSION
        self.add(session, None if command is None else changed_paths(command))

    def record_inodes(self, session: bytes, changes: list[tuple[int, str, int]]) -> None:
        """Record the entries and inodes that a command changed."""
        self.add(session, changes)

    def add(self, session: bytes, changes: Sequence[FeedItem] | None) -> None:
        """Record the changes of a session. None is a gap."""
        if changes is not None and not changes:
            return
        self._last += 1
        if changes is None:
            self._kept.clear()
        elif self.is_idle:
            self._kept.clear()
            self._expire_watches()
            return
        else:
            self._kept.append((session, changes))
        if self._waiting and self._timer is None:
            self._timer = asyncio.get_running_loop().call_later(COALESCE_S, self._examine)

    def watch(self, message: m.WatchInodes) -> m.FollowChangesReply:
        """Create or extend a watch. Leader only, but without a quorum round: the client's polls confirm the leader."""
        self._leadership.require()
        _check_ranges(message)
        if message.feed != self._feed:
            return self._reply(None, 0)
        self._examine()
        added = Watch(message.inode_ranges, message.shift)
        watch_id = self._watches.replace(message.watch, self._last) if message.is_new else message.watch
        if (watch := self._watches.use(watch_id, self._clock.monotonic())) is not None:
            self._watches.extend(watch, added)
        added.matched = self._last
        return self._reply(() if message.is_new else self._changes_since(message, added), watch_id if watch else 0)

    async def follow(self, message: m.FollowChanges, deadline: Deadline) -> m.FollowChangesReply:
        """Wait for changes by other sessions since the client's last poll, and return them. Leader only."""
        self._leadership.require()
        watch = self._renew(message)
        if message.wait_ms > 0 and self._changes_since(message, watch) == ():
            await self._wait(message, watch, deadline)
        await self._leadership.barrier(deadline)
        watch = self._renew(message)
        return self._reply(self._changes_since(message, watch), message.watch if watch else 0)

    def _renew(self, message: m.FollowChanges) -> Watch | None:
        """Renew the subscription of a poll, and return its watch."""
        self._asked_s = self._clock.monotonic()
        self._expire_watches()
        if self._timer is None:  # otherwise this would wake other polls before their changes have coalesced
            self._examine()
        return self._watches.use(message.watch, self._asked_s) if message.feed == self._feed else None

    def _expire_watches(self) -> None:
        if (now_s := self._clock.monotonic()) - self._expired_s > SUBSCRIPTION_TIMEOUT_S:
            self._expired_s = now_s
            self._watches.expire(now_s - SUBSCRIPTION_TIMEOUT_S)

    def _reply(self, changed: tuple[FeedItem, ...] | None, watch_id: int) -> m.FollowChangesReply:
        if not changed:
            return m.FollowChangesReply(self._feed, self._last, (), changed is None, (), watch_id)
        paths = tuple(one for one in changed if isinstance(one, str) and not one.startswith(INODE_MARK))
        inodes = tuple(one for one in changed if not isinstance(one, str))
        return m.FollowChangesReply(self._feed, self._last, paths, False, inodes, watch_id)

    async def _wait(self, message: m.FollowChanges, watch: Watch | None, deadline: Deadline) -> None:
        """Wait until another session changes something that concerns the poll, or the poll times out."""
        loop = asyncio.get_running_loop()
        wait_s = min(message.wait_ms, m.FOLLOW_WAIT_MAX_MS, deadline.remaining_s() * 500) / 1000
        end_s, poll = loop.time() + wait_s, loop.create_future()
        timeout = loop.call_at(end_s - end_s % TICK_S if wait_s >= 2 * TICK_S else end_s, _wake, poll)
        polls = self._waiting.setdefault(watch, {})
        polls[poll] = message
        try:
            await poll
        finally:
            timeout.cancel()
            del polls[poll]
            if not polls:
                del self._waiting[watch]

    def _examine(self) -> None:
        """Mark the watches that the new changes concern, and wake the polls that have something to report."""
        if self._timer is not None:
            self._timer.cancel()
        count, self._examined, self._timer = self._last - self._examined, self._last, None
        if not count:
            return
        matching = self._watches.matching(self._changed_inodes(count)) if self._watches else []
        for watch in matching:
            watch.matched = self._last
        is_gap = count > len(self._kept)
        for key in self._waiting if is_gap else (None, *matching):
            for poll, message in self._waiting.get(key, {}).items():
                if is_gap or any(self._latest(min(count, self._last - message.after), message.session, key)):
                    _wake(poll)

    def _changed_inodes(self, count: int) -> set[int]:
        """Return the inodes that the last `count` changes concern."""
        items = [one for _, items in islice(reversed(self._kept), count) for one in items if not isinstance(one, str)]
        return {inode for _, _, inode in items} | {directory for directory, _, _ in items if directory}

    def _latest(self, count: int, own: SessionId, watch: Watch | None) -> Iterator[Sequence[FeedItem]]:
        """Yield the items for one client of each of the last `count` changes."""
        for session, items in islice(reversed(self._kept), count):
            if session != own:
                yield items if watch is None else [it for it in items if not isinstance(it, str) and watch.covers(it)]

    def _changes_since(
        self, message: m.FollowChanges | m.WatchInodes, watch: Watch | None
    ) -> tuple[FeedItem, ...] | None:
        """Return what other sessions changed after `message.after`, or None if that history is not available."""
        count = self._last - message.after
        if message.feed != self._feed or not 0 <= count <= len(self._kept):
            return None
        if watch is not None and watch.matched <= message.after:
            count = min(count, self._last - self._examined)
        found: dict[FeedItem, None] = {}
        for items in self._latest(count, message.session, watch):
            found.update(dict.fromkeys(items))
            if len(found) > PATHS_MAX:
                return None
        return tuple(found)


def _wake(poll: asyncio.Future[None]) -> None:
    if not poll.done():
        poll.set_result(None)


def _check_ranges(message: m.WatchInodes) -> None:
    if len(message.inode_ranges) > WATCH_RANGES_MAX:
        raise InvalidArgument(f"a request can watch at most {WATCH_RANGES_MAX} inode ranges; use a larger shift")
    if not 0 <= message.shift <= WATCH_SHIFT_MAX or min(message.inode_ranges, default=0) < 0:
        raise InvalidArgument(f"inode ranges must not be negative, and their shift must be 0 to {WATCH_SHIFT_MAX}")
