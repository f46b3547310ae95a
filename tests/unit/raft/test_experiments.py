"""The experiments of the study of pysyncobj that are more than one message: callbacks, floods, waits for checkpoints.

docs/internals/raft-simulation.md has the table of all faults and their tests.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from dfs.errors import DfsError
from dfs.net.auth import ClusterKey
from dfs.raft.engine import BACKLOG_HIGH, EngineStopped
from dfs.raft.log import RaftLog
from dfs.raft.wire import AppendReply
from tests.support.raft.group import CommandList
from tests.support.raft.single import HEARTBEAT_S, SingleNode, append, entry, journal_folder

FLOOD = 70_000  # commands; a pipe of 64 KiB takes a byte for each of 65,536


@pytest.fixture
def folder() -> Iterator[Path]:
    with journal_folder() as name:
        yield name


@pytest.fixture
def node(folder: Path) -> Iterator[SingleNode]:
    node = SingleNode(folder)
    yield node
    node.close()


def test_fault_e6_an_exception_in_a_callback_stops_the_node_and_applies_nothing_twice(folder: Path) -> None:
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
            data_dir=folder,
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


def test_fault_e7_an_entry_of_a_kind_unknown_here_is_not_skipped(node: SingleNode) -> None:
    newer = (b"\x05of a newer version", 2, 1)
    node.get("b", append(1, [newer, entry(3, 1)], previous_term=0, commit=3))
    with pytest.raises(EngineStopped):
        node.engine.tick()
    assert "of a newer version: upgrade" in str(node.failures[0])
    assert node.machine.commands == []


def test_fault_j2_a_flood_of_commands_in_one_turn_is_taken(node: SingleNode) -> None:
    node.lead()
    node.engine._SyncObj__conf.leaderFallbackTimeout = 1e9  # nobody answers here: it must not step down meanwhile
    for _ in range(FLOOD):
        node.engine.propose([b"x"], lambda _results, _reason: None)
    for _ in range(FLOOD):  # a tick takes as many as it has time for, one at least
        node.engine.tick()
        if node.journal.last_index > FLOOD:
            break
    assert node.journal.last_index > FLOOD


def test_fault_j9_a_follower_that_waits_for_a_checkpoint_is_left_alone(node: SingleNode) -> None:
    node.lead()
    asks_for_all = AppendReply(node.journal.term, 10**9, 1, True, False)  # no checkpoint is there to be sent
    node.get("b", asks_for_all)
    started_s = time.monotonic()
    node.propose(b"x")
    assert {peer for peer, _ in node.transport.sent} == {"c"}
    assert time.monotonic() - started_s < HEARTBEAT_S, "the library would ask on and on for as long"
    assert node.engine.is_congested("b")
    node.engine.resume_followers()
    assert not node.engine.is_congested("b")


def test_a_slow_follower_is_left_alone_until_its_backlog_has_gone(node: SingleNode) -> None:
    def heard() -> int:
        node.transport.sent.clear()
        node.propose(b"x")
        return sum(peer == "b" for peer, _ in node.transport.sent)

    node.lead()
    node.transport.waiting["b"] = BACKLOG_HIGH + 1
    assert heard() == 1
    assert heard() == 0
    node.engine.resume_followers()
    assert heard() == 0
    node.transport.waiting["b"] = 0
    node.engine.resume_followers()
    assert heard() == 1
