"""Tests that a node's timers keep working while it is busy or after an error."""

import asyncio

import pytest

from dfs.errors import OutcomeUnknown
from dfs.raft.engine import BACKLOG_HIGH
from dfs.raft.storage.journal import Journal
from tests.support.sim.raft.group import RaftGroup, run_group
from tests.support.waiting import until

pytestmark = pytest.mark.long


def test_single_master_writes_a_checkpoint_while_its_disk_is_busy(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(Journal, "is_disk_fast", False)

    async def scenario(group: RaftGroup) -> None:
        await group.start()
        _, log = await group.leader()
        assert await log.propose(b"first", 60) == 1
        node = log.node
        with node.journal._disk:  # blocks the writer thread
            change = asyncio.ensure_future(log.propose(b"second", 60))
            await until(lambda: node.journal.durable < node.journal.sequence, "a write is pending")
            assert node._timer is not None
            node._timer.cancel()  # otherwise the next timer would hide a lost checkpoint request
            log.checkpoint()
            await until(lambda: not node.is_turn_scheduled, "the turn has run")
        assert await change == 2
        assert node.engine.checkpoint_index > 0

    run_group(scenario, size=1)


def test_deposed_leader_with_a_paused_follower_can_be_reelected() -> None:
    async def scenario(group: RaftGroup) -> None:
        await group.start()
        assert await group.propose(b"first") == 1
        name, log = await group.leader()
        (other,) = set(group.peers) - {name}
        engine, transport = log.node.engine, log.node.transport
        transport.__dict__["backlog"] = lambda _peer: BACKLOG_HIGH + 1
        engine._pause(other)
        change = asyncio.ensure_future(log.propose(b"only here", 60))
        await until(lambda: engine.journal.last_index > group.logs[other].node.journal.last_index, "the append")
        engine.adopt_term(engine.journal.term + 1)  # as if a master with a higher term had reconnected
        with pytest.raises(OutcomeUnknown):
            await change
        del transport.__dict__["backlog"]
        assert (await group.leader())[0] == name

    run_group(scenario, size=2)


def test_timers_continue_after_an_exception() -> None:
    async def scenario(group: RaftGroup) -> None:
        await group.start()
        _, log = await group.leader()
        looks: list[float] = []

        def fail(now_s: float) -> float:
            looks.append(now_s)
            raise MemoryError

        asyncio.get_running_loop().set_exception_handler(lambda *_: None)
        log.__dict__["timers_due"] = fail
        await until(lambda: len(looks) > 1, "the timers run again")
        del log.__dict__["timers_due"]
        assert await log.propose(b"x", 60) == 1

    run_group(scenario, size=1)
