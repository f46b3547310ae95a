"""Tests of workarounds for pysyncobj defects that involve callbacks, command floods and slow followers.

docs/internals/testing.md lists the main defects. These are the others, each with what dfs does instead:

- Record sizes are limited, and offsets have 32 bits. The journal has segments with 64-bit offsets.
- A crash during in-place compaction loses entries. The journal only appends, and deletes whole segments.
- A full disk causes SIGBUS in the memory-mapped journal. dfs uses plain writes, and stops with an error.
- Any vote request with a higher term deposes a healthy leader. dfs adds pre-vote.
- A sender with an old term never learns the current one. dfs replies with `StaleTerm`.
- The first vote request on an idle connection is lost. dfs sends keepalives, and redials dead connections.
- A lost callback hangs a proposal forever. dfs forwards no proposals, and fails pending ones when leadership is lost.
- Without a leader, commands are queued and run later. dfs rejects them immediately.
- After an exception, an entry is applied twice or retried forever. dfs stops the master.
- A retried call runs twice. dfs replicates client sessions.
- A burst of commands overflows a pipe, and large commands are split incorrectly. dfs has no pipe, and splits nothing.
- Startup can discard the entries after a snapshot. dfs keeps them if the terms match.
- A snapshot that fails to load is acknowledged, and a late one rolls the state back. dfs rejects both.
- The forked child keeps sockets open, and can overwrite a newer snapshot. dfs closes them, and kills the child first.
- The leader spins while a follower waits for a snapshot. dfs pauses that follower until the next part is available.

Other modules of this directory test the workarounds that belong to the journal, the links and the message filter.
"""

import asyncio
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from dfs.errors import DfsError
from dfs.net.security.auth import ClusterKey
from dfs.raft.engine import BACKLOG_HIGH, EngineStopped
from dfs.raft.log import RaftLog
from dfs.raft.wire import AppendReply
from tests.support.sim.raft.group import CommandList
from tests.support.sim.raft.single import SingleNode, append, entry, journal_directory

FLOOD = 70_000  # commands; the library's 64 KiB notification pipe overflows at 65,536


@pytest.fixture
def directory() -> Iterator[Path]:
    with journal_directory() as name:
        yield name


@pytest.fixture
def node(directory: Path) -> Iterator[SingleNode]:
    node = SingleNode(directory)
    yield node
    node.close()


def test_exception_in_a_callback_stops_the_node_and_applies_nothing_twice(directory: Path) -> None:
    machine, failures = CommandList(), []

    def raise_error(_results: Any, _reason: int) -> None:
        raise ZeroDivisionError

    async def run() -> None:
        leading, stopped = asyncio.Event(), asyncio.Event()

        def fail(error: DfsError) -> None:
            failures.append(error)
            stopped.set()

        log = RaftLog(
            name="a",
            peers={"a": "127.0.0.1:0"},
            data_dir=directory,
            key=ClusterKey.from_secret(b"a secret of thirty-two bytes, ok", "test"),
            machine=machine,
            election_timeout_s=(0.01, 0.02),
            fsync=False,
            on_leadership=lambda _leads: leading.set(),
            on_failure=fail,
        )
        await log.start()
        async with asyncio.timeout(60):
            await leading.wait()
            log.node.engine.propose([b"once"], raise_error)
            log.node.wake()
            await stopped.wait()
        await log.close()

    asyncio.run(run())
    assert machine.commands == [b"once"]
    assert "raised ZeroDivisionError" in str(failures[0])
    assert len(failures) == 1


def test_entry_of_an_unknown_type_is_not_skipped(node: SingleNode) -> None:
    newer = (b"\x05of a newer version", 2, 1)
    node.get("b", append(1, [newer, entry(3, 1)], previous_term=0, commit=3))
    with pytest.raises(EngineStopped):
        node.engine.tick()
    assert "written by a newer version: upgrade" in str(node.failures[0])
    assert node.machine.commands == []


def test_flood_of_commands_is_accepted(node: SingleNode) -> None:
    node.lead()
    node.engine._SyncObj__conf.leaderFallbackTimeout = 1e9  # no follower replies here, and the leader must stay
    for _ in range(FLOOD):
        node.engine.propose([b"x"], lambda _results, _reason: None)
    for _ in range(FLOOD):  # each tick appends commands until its time limit
        node.engine.tick()
        if node.journal.last_index > FLOOD:
            break
    assert node.journal.last_index > FLOOD


def test_leader_does_not_spin_while_a_follower_awaits_a_checkpoint(
    node: SingleNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    node.lead()
    polls: list[str] = []
    next_piece = node.engine.checkpoints.getTransmissionData

    def poll(follower: Any) -> Any:
        polls.append(follower.id)
        return next_piece(follower)

    monkeypatch.setattr(node.engine.checkpoints, "getTransmissionData", poll)
    asks_for_all = AppendReply(node.journal.term, 10**9, 1, True, False)  # there is no checkpoint to send
    node.get("b", asks_for_all)
    node.propose(b"x")
    assert {peer for peer, _ in node.transport.sent} == {"c"}
    assert polls == ["b"], "the stock library polls for a piece until the heartbeat interval has passed"
    assert node.engine.is_congested("b")
    node.engine.resume_followers()
    assert not node.engine.is_congested("b")


def test_slow_follower_is_paused_until_its_backlog_drains(node: SingleNode) -> None:
    def delivered() -> int:
        node.transport.sent.clear()
        node.propose(b"x")
        return sum(peer == "b" for peer, _ in node.transport.sent)

    node.lead()
    node.transport.waiting["b"] = BACKLOG_HIGH + 1
    assert delivered() == 1
    assert delivered() == 0
    node.engine.resume_followers()
    assert delivered() == 0
    node.transport.waiting["b"] = 0
    node.engine.resume_followers()
    assert delivered() == 1
