"""Does a master go on with what its timers are for, whatever else it is busy with?"""

from __future__ import annotations

import asyncio

import pytest

from dfs.errors import OutcomeUnknown
from dfs.raft.engine import BACKLOG_HIGH
from dfs.raft.journal import Journal
from tests.support.raft.group import RaftGroup, run_group, wait_until


def test_a_master_alone_writes_its_checkpoint_though_its_disk_is_always_at_work(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(Journal, "is_quick", False)

    async def scenario(group: RaftGroup) -> None:
        await group.start()
        _, log = await group.leader()
        assert await log.propose(b"first", 60) == 1
        node = log.node
        with node.journal._disk:  # its writer waits for that
            change = asyncio.ensure_future(log.propose(b"second", 60))
            await wait_until(lambda: node.journal.durable < node.journal.sequence, "the disk is at work")
            assert node._timer is not None
            node._timer.cancel()  # else the next look would hide that this one is forgotten
            log.checkpoint()
            await asyncio.sleep(0.01)
        assert await change == 2
        assert node.engine.checkpoint_index > 0

    run_group(scenario, size=1)


def test_a_leader_that_lost_its_place_beside_a_slow_follower_can_be_elected_again() -> None:
    async def scenario(group: RaftGroup) -> None:
        await group.start()
        assert await group.propose(b"first") == 1
        name, log = await group.leader()
        (other,) = set(group.peers) - {name}
        engine, transport = log.node.engine, log.node.transport
        transport.__dict__["backlog"] = lambda _peer: BACKLOG_HIGH + 1
        engine._pause(other)
        change = asyncio.ensure_future(log.propose(b"only here", 60))
        await wait_until(lambda: engine.journal.last_index > group.logs[other].node.journal.last_index, "it is ahead")
        engine.adopt_term(engine.journal.term + 1)  # as when somebody with a higher term comes back
        with pytest.raises(OutcomeUnknown):
            await change
        del transport.__dict__["backlog"]
        assert (await group.leader())[0] == name

    run_group(scenario, size=2)


def test_an_error_at_a_look_at_the_timers_is_not_the_last_look() -> None:
    async def scenario(group: RaftGroup) -> None:
        await group.start()
        _, log = await group.leader()
        looks: list[float] = []

        def fail(now_s: float) -> float:
            looks.append(now_s)
            raise MemoryError

        asyncio.get_running_loop().set_exception_handler(lambda *_: None)
        log.__dict__["timers_due"] = fail
        await wait_until(lambda: len(looks) > 1, "it looks again")
        del log.__dict__["timers_due"]
        assert await log.propose(b"x", 60) == 1

    run_group(scenario, size=1)
