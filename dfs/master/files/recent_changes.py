"""A feed of recently changed paths, which clients use to invalidate cached names and attributes.

The feed is not replicated. Each master records the commands that it applies, and only while a client is subscribed. A
client that switches to another master, or falls too far behind, is told that there is a gap.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Sequence
from itertools import islice
from typing import Final, TypeAlias

from dfs.clock import Clock, Deadline
from dfs.ids import SessionId
from dfs.master.component import Component
from dfs.master.leadership import Leadership
from dfs.master.state.handlers.table import COMMANDS
from dfs.master.state.operations.declarations import Change, select
from dfs.net import messages as m
from dfs.paths import INODE_MARK

CHANGES_MAX: Final = 100_000  # changes retained, about 200 bytes each
PATHS_MAX: Final = 10_000  # paths and inodes per reply; more are reported as a gap
SUBSCRIPTION_TIMEOUT_S: Final = 10.0  # recording stops this long after the last poll
COALESCE_S: Final = 0.005  # delay after the first change, so that related changes share one reply
NO_SESSION: Final = SessionId(b"")
FeedItem: TypeAlias = str | tuple[int, str, int]  # a path, or an item of `FollowChangesReply.inodes`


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

    def __init__(self, feed: int, leadership: Leadership, clock: Clock, changes_max: int = CHANGES_MAX) -> None:
        """`feed` identifies this feed and must be unique to the process."""
        self._feed, self._leadership, self._clock = feed, leadership, clock
        self._last = 0  # sequence number of the last change
        self._kept: deque[tuple[bytes, Sequence[FeedItem]]] = deque(maxlen=changes_max)  # newest last
        self._asked_s = -SUBSCRIPTION_TIMEOUT_S
        self._waiting: dict[asyncio.Event, SessionId] = {}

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
            return
        else:
            self._kept.append((session, changes))
        for event, own in self._waiting.items():
            if changes is None or own != session:
                event.set()

    async def follow(self, message: m.FollowChanges, deadline: Deadline) -> m.FollowChangesReply:
        """Wait for changes by other sessions since the client's last poll, and return them. Leader only."""
        self._leadership.require()
        self._asked_s = self._clock.monotonic()
        if self._changes_since(message) == ():
            await self._wait(message, deadline)
        await self._leadership.barrier(deadline)
        self._asked_s = self._clock.monotonic()
        changed = self._changes_since(message)
        paths = tuple(one for one in changed or () if isinstance(one, str) and not one.startswith(INODE_MARK))
        inodes = tuple(one for one in changed or () if not isinstance(one, str))
        return m.FollowChangesReply(self._feed, self._last, paths, changed is None, inodes)

    async def _wait(self, message: m.FollowChanges, deadline: Deadline) -> None:
        """Wait until another session changes something or the poll times out."""
        event = asyncio.Event()
        self._waiting[event] = message.session
        try:
            async with asyncio.timeout(min(message.wait_ms, m.FOLLOW_WAIT_MAX_MS, deadline.remaining_s() * 500) / 1000):
                await event.wait()
                await asyncio.sleep(COALESCE_S)
        except TimeoutError:
            pass
        finally:
            del self._waiting[event]

    def _changes_since(self, message: m.FollowChanges) -> tuple[FeedItem, ...] | None:
        """Return what other sessions changed after `message.after`, or None if that history is not available."""
        count = self._last - message.after
        if message.feed != self._feed or not 0 <= count <= len(self._kept):
            return None
        found: dict[FeedItem, None] = {}
        for session, paths in islice(reversed(self._kept), count):
            if session != message.session:
                found.update(dict.fromkeys(paths))
            if len(found) > PATHS_MAX:
                return None
        return tuple(found)
