"""Subscribers to the change feed receive every change by other sessions, or a gap notification."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

import pytest

from dfs.clock import SYSTEM_CLOCK, Deadline
from dfs.ids import SessionId
from dfs.master.files.recent_changes import CHANGES_MAX, PATHS_MAX, RecentChanges, changed_paths
from dfs.net import messages as m
from dfs.net.parts import CallId, PackedFile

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
