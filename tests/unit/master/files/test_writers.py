"""The space of puts that can never commit is reclaimed quickly, and that of live puts never is."""

import asyncio
from collections.abc import Coroutine
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from dfs.errors import Conflict, Overloaded
from dfs.master.files import writers
from dfs.master.files.chunk_locator import KEEP_WITHIN_S
from dfs.master.files.writers import WritersTask
from dfs.master.raft_state import MasterState
from dfs.master.servers.chunk_report import ORPHANS_MAX
from dfs.master.state.clients.sessions import WriterTable
from dfs.master.state.commands import BeginIncarnation, FenceWriters, RaiseLevel
from dfs.net.messages import AbandonWrites, Allocate, AllocateReply, CommitFile, Done, KeepWrites
from dfs.net.parts import NewChunk, NewExtent
from dfs.rules.feature_level import LEVEL
from dfs.rules.ids import ChunkHandle, new_nonzero_id, new_writers_handle
from tests.support.in_process.masters import FakeChunkServer, MasterTrio

INTERVAL_S = WritersTask.interval_s


def run(test: Coroutine[Any, Any, None]) -> None:
    asyncio.run(test)


class Scene:
    """Masters, one chunk server, and the current leader's writer expiry task."""

    def __init__(self) -> None:
        self.trio = MasterTrio()
        self.server = FakeChunkServer(self.trio, 1)
        self._tasks: dict[str, WritersTask] = {}
        self._ordered: set[ChunkHandle] = set()

    async def start(self) -> Scene:
        await self.trio.start()
        await self.server.join()
        await self.trio.leader.leadership.propose_or_raise(RaiseLevel(LEVEL))
        await self.tick()
        return self

    async def tick(self) -> None:
        master = self.trio.leader
        if master.name not in self._tasks:
            arguments = master.writers, master.state, master.reports, master.leadership
            self._tasks[master.name] = WritersTask(*arguments)
        await self._tasks[master.name].run_once()

    async def wait(self, seconds: float, *, keeping: ChunkHandle | None = None) -> None:
        """Advance time and run the task, sending keepalives for the put of `keeping` if given."""
        for number in range(round(seconds / INTERVAL_S)):
            self.trio.clock.advance(INTERVAL_S)
            await self._beat()
            if keeping is not None and number % 12 == 0:
                await self.trio.ask(KeepWrites(keeping))
            await self.tick()

    async def written(self, count: int = 1, *, is_kept: bool = True, first: bytes = b"") -> list[ChunkHandle]:
        """Allocate chunks and write them."""
        request = Allocate(count, is_kept=is_kept, first=ChunkHandle(first))
        handles = [chunk.handle for chunk in (await self.trio.expect(AllocateReply, request)).chunks]
        await self.server.beat(added=[self.server.put(handle, 1000, 7) for handle in handles])
        return handles

    async def _beat(self) -> None:
        self._ordered |= {order.handle for order in (await self.server.beat()).orders}

    async def ordered_deletions(self) -> set[ChunkHandle]:
        """Return what the server was told to delete since the last call."""
        await self._beat()
        found, self._ordered = self._ordered, set()
        return found

    def commit(self, *handles: ChunkHandle) -> CommitFile:
        chunks = tuple(NewChunk(handle, 1000, 7, (self.server.server_id,)) for handle in handles)
        extents = tuple(NewExtent(number, 0, 1000) for number in range(len(chunks)))
        return CommitFile(self.trio.call(), "/f", chunks, extents, 1)

    def shown(self) -> tuple[int, int]:
        space = self.trio.leader.cluster_status.current().space
        return space.unclaimed_count, space.unclaimed_stored_size


def test_abandoned_put_is_deleted_immediately_and_cannot_be_committed() -> None:
    async def test() -> None:
        scene = await Scene().start()
        (first,) = await scene.written()
        rest, (other,) = await scene.written(2, first=first), await scene.written()
        assert scene.shown() == (4, 4000)
        await scene.trio.ask(AbandonWrites(first))
        assert await scene.ordered_deletions() == {first, *rest}
        error = await scene.trio.refused(scene.commit(first, *rest))
        assert isinstance(error, Conflict)
        assert error.details == {"given_up": "yes"}
        await scene.server.beat(removed=[first, *rest])
        assert isinstance(await scene.trio.refused(scene.commit(first)), Conflict), "nor after it is gone"
        assert scene.shown() == (1, 1000)
        await scene.trio.ask(scene.commit(other))
        assert scene.shown() == (0, 0)
        scene.trio.check_invariants()

    run(test())


@pytest.mark.guarantee("An interrupted put releases its space")
def test_only_writers_without_keepalives_expire() -> None:
    async def test() -> None:
        scene = await Scene().start()
        (killed,), (first,) = await scene.written(), await scene.written()
        (second,) = await scene.written(first=first)
        await scene.wait(KEEP_WITHIN_S - 2 * INTERVAL_S, keeping=first)
        assert await scene.ordered_deletions() == set(), "it may only be slow"
        await scene.wait(6 * INTERVAL_S, keeping=first)
        assert await scene.ordered_deletions() == {killed}
        assert isinstance(await scene.trio.refused(KeepWrites(killed)), Conflict)
        await scene.wait(3 * KEEP_WITHIN_S, keeping=first)
        assert first not in await scene.ordered_deletions()
        await scene.trio.ask(scene.commit(first, second))

    run(test())


def test_idle_cluster_expires_writers_and_then_stops_proposing() -> None:
    async def test() -> None:
        scene = await Scene().start()
        await scene.wait(KEEP_WITHIN_S)
        (killed,) = await scene.written()
        await scene.wait(KEEP_WITHIN_S + 4 * INTERVAL_S)
        assert await scene.ordered_deletions() == {killed}
        await scene.server.beat(removed=[killed])
        await scene.wait(2 * KEEP_WITHIN_S)
        applied = scene.trio.leader.leadership.status().applied_index
        await scene.wait(KEEP_WITHIN_S)
        assert scene.trio.leader.leadership.status().applied_index == applied

    run(test())


def test_cluster_full_of_uncommitted_chunks_says_the_space_will_be_reclaimed() -> None:
    async def test() -> None:
        scene = await Scene().start()
        (first,) = await scene.written()
        scene.server.free = 0
        await scene.server.beat()
        assert (
            "1 chunks (1000 bytes) are not committed to any file yet" in (await scene.trio.refused(Allocate(1))).message
        )
        await scene.trio.ask(AbandonWrites(first))
        await scene.server.beat(removed=[first])
        assert "not committed to any file" not in (await scene.trio.refused(Allocate(1))).message

    run(test())


@pytest.mark.guarantee("An interrupted put releases its space")
def test_new_leader_expires_no_writer_before_a_full_timeout() -> None:
    async def test() -> None:
        scene = await Scene().start()
        (first,) = await scene.written()
        await scene.wait(KEEP_WITHIN_S - 2 * INTERVAL_S, keeping=first)
        scene.trio.group.elect("m2")
        await scene.server.join()
        await scene.wait(KEEP_WITHIN_S - 2 * INTERVAL_S)
        assert await scene.ordered_deletions() == set()
        assert scene.shown() == (1, 1000), "the new leader learns of it from full reports"
        await scene.wait(4 * INTERVAL_S)
        assert await scene.ordered_deletions() == {first}, "a full timeout has now passed"

    run(test())


def test_paused_master_expires_no_writer() -> None:
    async def test() -> None:
        scene = await Scene().start()
        await scene.wait(KEEP_WITHIN_S)
        (first,) = await scene.written()
        scene.trio.clock.advance(2 * KEEP_WITHIN_S)
        await scene.tick()
        await scene.wait(KEEP_WITHIN_S - 2 * INTERVAL_S)
        await scene.trio.ask(scene.commit(first))

    run(test())


def test_wall_clock_jump_expires_no_writer() -> None:
    async def test() -> None:
        scene = await Scene().start()
        await scene.wait(KEEP_WITHIN_S)
        (first,) = await scene.written()
        scene.trio.clock.step_wall(10 * KEEP_WITHIN_S)
        await scene.trio.store("/other")
        await scene.wait(4 * INTERVAL_S)
        await scene.trio.ask(scene.commit(first))

    run(test())


def test_chunks_without_a_writer_keep_the_old_grace() -> None:
    async def test() -> None:
        scene = await Scene().start()
        reply = await scene.trio.expect(AllocateReply, Allocate(1, is_kept=False))
        assert reply.keep_within_s == 0
        (first,) = await scene.written(is_kept=False)
        await scene.trio.ask(AbandonWrites(first))
        await scene.wait(2 * KEEP_WITHIN_S)
        assert await scene.ordered_deletions() == set()
        (second,) = await scene.written(first=first)
        assert scene.trio.leader.state.parts.writers.writer_of(second) is None, (
            "all chunks of a put use the same kind of handle"
        )
        await scene.trio.ask(scene.commit(first, second))

    run(test())


@pytest.mark.parametrize("handle", [b"", b"short", b"?" * 16, b"?" * 99])
def test_unknown_puts_are_ignored(handle: bytes) -> None:
    async def test() -> None:
        scene = await Scene().start()
        (other,) = await scene.written()
        for kind in (KeepWrites, AbandonWrites):
            assert await scene.trio.ask(kind(ChunkHandle(handle))) == Done()
        await scene.written(first=handle)
        await scene.trio.ask(scene.commit(other))

    run(test())


def test_many_abandoned_chunks_are_deleted_but_foreign_ones_are_kept() -> None:
    async def test() -> None:
        scene = await Scene().start()
        state, mine = scene.trio.leader.state, []
        now_ms, writer, other_life = scene.trio.clock.wall_ms(), new_nonzero_id(), state.parts.writers.incarnation ^ 1
        for number in range(2 * ORPHANS_MAX):
            mine.append(new_writers_handle(now_ms, writer, state.parts.writers.incarnation, number))
            scene.server.put(mine[-1], 1000, 7)
            scene.server.put(new_writers_handle(now_ms, writer, other_life, number), 1000, 7)
        await scene.server.join()
        await scene.trio.ask(AbandonWrites(mine[0]))
        await scene.wait(2 * KEEP_WITHIN_S)
        assert await scene.ordered_deletions() == set(mine)

    run(test())


def test_tracked_writers_are_limited_to_what_one_command_can_list(monkeypatch: pytest.MonkeyPatch) -> None:
    async def test() -> None:
        scene = await Scene().start()
        monkeypatch.setattr(writers, "WRITERS_MAX", 1)
        (one,), (other,) = await scene.written(), await scene.written()
        await scene.trio.ask(KeepWrites(one))
        assert isinstance(await scene.trio.refused(KeepWrites(other)), Overloaded)
        await scene.trio.ask(KeepWrites(one))

    run(test())


# --- the state

TIMES = st.integers(1, 40)
SOME = st.lists(st.integers(1, 3), unique=True)
STEPS = st.lists(st.tuples(TIMES, SOME, SOME), max_size=12)


@pytest.mark.guarantee("An interrupted put releases its space")
@settings(max_examples=25)
@given(STEPS)
def test_abandoned_writes_stay_abandoned(steps: list[tuple[int, list[int], list[int]]]) -> None:
    table, now_ms = WriterTable(), 0
    table.incarnation = 1
    handles = [new_writers_handle(at_ms, writer, 1, 0) for at_ms in range(500) for writer in range(1, 4)]
    gone: set[ChunkHandle] = set()
    for passed_ms, active_writers, given_up in steps:
        before, now_ms = set(gone), now_ms + passed_ms
        table.advance(now_ms - 10, active_writers)
        table.abandon(given_up, now_ms)
        gone = {handle for handle in handles if table.is_abandoned(handle)}
        assert before <= gone
        assert not any(int.from_bytes(handle[-6:], "big") > now_ms for handle in gone), (
            "what comes later can be committed"
        )


def test_writers_survive_a_dump() -> None:
    state, loaded = MasterState(), MasterState()
    for command in (
        RaiseLevel(LEVEL),
        BeginIncarnation(7),
        FenceWriters((5, 6), 900, (8,)),
        FenceWriters((), 950, (8,)),
    ):
        state.apply(1000, command)
    loaded.load(state.dump())
    assert list(loaded.dump()) == list(state.dump())
    for writer, allocated_ms in ((5, 1000), (8, 1), (9, 949), (9, 950)):
        handle = new_writers_handle(allocated_ms, writer, 7, 0)
        assert (
            loaded.parts.is_abandoned(handle)
            is state.parts.is_abandoned(handle)
            is ((writer, allocated_ms) not in {(8, 1), (9, 950)})
        )
