"""Subscribers to the change feed receive every change by other sessions, or a gap notification."""

import asyncio
import random
from collections.abc import Awaitable, Callable
from typing import Any

import pytest

from dfs.errors import InvalidArgument
from dfs.master.files import watches
from dfs.master.files.recent_changes import CHANGES_MAX, PATHS_MAX, RecentChanges, changed_paths
from dfs.net import messages as m
from dfs.net.messages.changes import WATCH_RANGES_MAX, coarsened
from dfs.net.parts import CallId, PackedFile
from dfs.rules.ids import SessionId
from dfs.runtime.clock import SYSTEM_CLOCK, Deadline

OWN, OTHER = SessionId(b"o" * 16), SessionId(b"x" * 16)


class Leads:
    """A leadership that is never lost."""

    def require(self) -> None: ...

    async def barrier(self, _deadline: Deadline) -> None: ...


def made(path: str, session: SessionId = OTHER) -> m.Message:
    return m.CreateFile(CallId(session, 1, 1), path)


def run(work: Callable[[RecentChanges, Callable[..., Awaitable[m.FollowChangesReply]]], Awaitable[Any]]) -> None:
    async def main() -> None:
        changes = RecentChanges(7, Leads(), SYSTEM_CLOCK)  # type: ignore[arg-type]

        async def ask(after: int, feed: int = 7, wait_ms: int = 0) -> m.FollowChangesReply:
            return await changes.follow(m.FollowChanges(feed, after, OWN, wait_ms), Deadline.after(60))

        await work(changes, ask)

    asyncio.run(main())


def test_changes_by_other_sessions_are_reported_once_and_own_changes_never() -> None:
    async def work(changes: RecentChanges, ask: Any) -> None:
        first = await ask(0, feed=0)
        assert first.is_gap
        for path, session in (("/a", OTHER), ("/mine", OWN), ("/b", OTHER), ("/a", OTHER)):
            changes.record(made(path, session))
        reply = await ask(first.last)
        assert sorted(reply.paths) == ["/a", "/b"]
        assert not reply.is_gap
        assert not (await ask(reply.last)).paths

    run(work)


def test_long_poll_returns_on_the_next_change_by_another_session() -> None:
    async def work(changes: RecentChanges, ask: Any) -> None:
        last = (await ask(0, feed=0)).last
        waiting = asyncio.ensure_future(ask(last, wait_ms=60_000))
        await asyncio.sleep(0)
        changes.record(made("/mine", OWN))
        await asyncio.sleep(0)
        assert not waiting.done()
        changes.record(made("/theirs"))
        assert (await waiting).paths == ("/theirs",)

    run(work)


@pytest.mark.parametrize("count", [PATHS_MAX + 1, CHANGES_MAX + 1])
def test_subscriber_that_missed_too_much_gets_a_gap(count: int) -> None:
    async def work(changes: RecentChanges, ask: Any) -> None:
        last = (await ask(0, feed=0)).last
        for number in range(count):
            changes.record(made(f"/{number}"))
        reply = await ask(last)
        assert reply.is_gap
        assert reply.last == last + count
        changes.record(None)  # another state was loaded
        assert (await ask(reply.last)).is_gap

    run(work)


def test_every_mutation_says_what_it_changed() -> None:
    call = CallId(OTHER, 1, 1)
    assert changed_paths(m.Rename(call, "/a", "/b")) == ("/a", "/b")
    assert changed_paths(m.CommitMany(call, (), (PackedFile("/a", ()), PackedFile("/b", ())), 1)) == ("/a", "/b")
    assert changed_paths(m.CreateSnapshot(call, "/", "s")) == ("/.snapshot/s",)
    assert changed_paths(m.RestoreSnapshot(call, "/", "s")) is None
    assert changed_paths(m.KeepLocks(call, b"")) == ()
    deleted = m.DeleteMany(call, (m.DeletedEntry("/bucket/d/f"),), 1)
    assert changed_paths(deleted) == ("/bucket/d", "/bucket/d/f"), "the directory may have been pruned"
    assert changed_paths(m.DeleteMany(call, (m.DeletedEntry("/bucket", 0, True),), 1)) == ("/bucket",)
    for kind in (m.Exchange, m.Link):
        assert changed_paths(kind(CallId(OTHER, 1, 1), "/a", "/b")) == ("/a", "/b")


# --- watches


class Watcher:
    """A client with a watch."""

    def __init__(self, changes: RecentChanges, *inodes: int) -> None:
        self.changes = changes
        reply = changes.watch(m.WatchInodes(7, 0, OWN, 0, inodes, 0, True))
        self.watch, self.last = reply.watch, reply.last

    def add(self, after: int, *ranges: int, shift: int = 0) -> m.FollowChangesReply:
        return self.changes.watch(m.WatchInodes(7, after, OWN, self.watch, ranges, shift, False))

    async def poll(self, wait_ms: int = 0) -> m.FollowChangesReply:
        reply = await self.changes.follow(m.FollowChanges(7, self.last, OWN, wait_ms, self.watch), Deadline.after(60))
        self.last = reply.last
        return reply


def test_a_change_ends_only_the_polls_that_watch_it(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(m, "FOLLOW_WAIT_MAX_MS", 60_000)

    async def work(changes: RecentChanges, _ask: Any) -> None:
        watchers = [Watcher(changes, 1, 1000 + number) for number in range(200)]
        polls = [asyncio.ensure_future(watcher.poll(60_000)) for watcher in watchers]
        await asyncio.sleep(0)
        watchers[0].add(0, 5)  # during its poll
        changes.record(made("/path"))
        changes.add(OWN, [(1, "own", 9)])
        changes.add(OTHER, [(2, "unrelated", 3), (5, "entry", 6), (2, "link", 1001), (0, "", 1002)])
        replies = [(reply.paths, *reply.inodes) for reply in await asyncio.gather(*polls[:3])]
        assert replies == [((), (5, "entry", 6)), ((), (2, "link", 1001)), ((), (0, "", 1002))]
        assert sum(poll.done() for poll in polls) == 3
        changes.record(None)
        assert all(reply.is_gap for reply in await asyncio.gather(*polls[3:]))

    run(work)


def test_an_idle_poll_does_not_read_the_history(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr(watches.Watch, "covers")

    async def work(changes: RecentChanges, _ask: Any) -> None:
        watcher = Watcher(changes, 1)
        await watcher.poll()
        changes.add(OTHER, [(2, "name", 3 + number) for number in range(PATHS_MAX + 1)])
        assert await watcher.poll() == m.FollowChangesReply(7, 1, (), False, (), watcher.watch)

    run(work)


def test_a_registration_replays_the_omitted_changes_or_reports_a_gap() -> None:
    async def work(changes: RecentChanges, _ask: Any) -> None:
        watcher = Watcher(changes, 1)
        await watcher.poll()
        for change in (5, "earlier", 8), (5, "later", 9), (0, "", 6):
            changes.add(OTHER, [change])
        assert not (await watcher.poll()).inodes
        assert watcher.add(1, 5).inodes == ((5, "later", 9),)
        changes.record(None)
        assert watcher.add(1, 6).is_gap
        assert changes.watch(m.WatchInodes(8, 4, OWN, watcher.watch, (6,), 0, False)).is_gap

    run(work)


def test_a_client_whose_watch_was_refused_or_has_expired_gets_all_changes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(watches, "WATCHES_MAX", 1)

    async def work(changes: RecentChanges, _ask: Any) -> None:
        expired, refused = Watcher(changes, 1), Watcher(changes, 1)
        assert not (await refused.poll()).watch
        changes._watches.expire(SYSTEM_CLOCK.monotonic() + 1)
        assert not expired.add(0, 2).watch
        changes.add(OTHER, [(0, "", 6)])
        for watcher in expired, refused:
            assert await watcher.poll() == m.FollowChangesReply(7, 1, (), False, ((0, "", 6),))

    run(work)


def test_watches_stay_within_their_limit_and_cover_all_their_inodes() -> None:
    table, generator, wanted = watches.Watches(200), random.Random(1), {}
    for _ in range(10):
        wanted[table.use(table.replace(0, 0), 0.0)] = set()
        for watch, inodes in wanted.items():
            added = {generator.getrandbits(generator.choice((10, 51))) for _ in range(30)}
            inodes.update(added)
            table.extend(watch, watches.Watch(*coarsened(added, 0, generator.choice((20, 30)))))
            assert sum(len(one.ranges) for one in wanted) <= 200
    for watch, inodes in wanted.items():
        assert all(watch.covers((0, "", inode)) and watch in table.matching([inode]) for inode in inodes)


@pytest.mark.parametrize(("ranges", "shift"), [((-1,), 0), ((1,), -1), ((1,), 65), (range(WATCH_RANGES_MAX + 1), 0)])
def test_invalid_ranges_are_refused(ranges: Any, shift: int) -> None:
    with pytest.raises(InvalidArgument):
        Watcher(RecentChanges(7, Leads(), SYSTEM_CLOCK)).add(0, *ranges, shift=shift)
