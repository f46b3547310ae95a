"""Tests that Raft nodes keep every acknowledged change, in one order, through failures.

The nodes share one event loop and communicate over loopback. test_processes.py kills real processes.
"""

import asyncio
import itertools
import os
import shutil
import socket
import tempfile
import time
from collections.abc import Iterable
from pathlib import Path

import pytest

from dfs.errors import (
    ConfigError,
    DfsError,
    DiskFailed,
    LimitExceeded,
    NoQuorum,
    NotLeader,
    OutcomeUnknown,
    Overloaded,
)
from dfs.net.security.auth import ClusterKey
from dfs.raft import engine
from dfs.raft import log as raft_log
from dfs.raft import node as raft_node
from dfs.raft.log import COMMAND_SIZE_MAX
from dfs.raft.storage.checkpoint import verify_checkpoint
from dfs.raft.wire import ReadRound
from tests.support.sim.raft.group import CommandList, RaftGroup, run_group
from tests.support.waiting import until

pytestmark = pytest.mark.long

OTHER_KEY = ClusterKey.from_secret(b"another secret with enough bytes", "test")


def test_commands_reach_all_masters_in_one_order() -> None:
    async def scenario(group: RaftGroup) -> None:
        await group.start()
        _, log = await group.leader()
        commands = [b"%d" % number for number in range(300)]
        results = await asyncio.gather(*(log.propose(command, 10) for command in commands), return_exceptions=True)
        # On a busy machine, an election can interrupt the burst. A prefix of the commands is then applied.
        positions = [result for result in results if not isinstance(result, NotLeader | OutcomeUnknown)]
        assert positions == list(range(1, len(positions) + 1))
        await group.propose(b"last")
        applied = [command for command in await group.agree() if command != b"last"]
        assert applied == commands[: max(len(applied), len(positions))]
        _, log = await group.leader()
        status = log.status()
        assert (status.role, status.leader) == ("leader", next(n for n in group.logs if group.logs[n] is log))

    run_group(scenario)


def test_raft_runs_on_uvloop() -> None:
    uvloop = pytest.importorskip("uvloop")

    async def main() -> None:
        with tempfile.TemporaryDirectory(dir="/tmp") as directory:
            group = RaftGroup(Path(directory))
            await group.start()
            assert await group.propose(b"x") == 1
            _, log = await group.leader()
            await log.read_barrier(5)
            log.checkpoint()
            await until(lambda: log.node.engine.checkpoint_index > 0, "a checkpoint begins")
            await until(lambda: not log.node.engine.checkpoints.writer.is_writing, "the checkpoint is written")
            assert await group.propose(b"y") == 2
            await group.stop()

    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        runner.run(main())


def test_a_single_master_works_alone_and_restarts() -> None:
    async def scenario(group: RaftGroup) -> None:
        group.ELECTION_TIMEOUT_S = (3600.0, 7200.0)  # it must not wait for one
        await group.start()
        for number in range(20):
            await group.propose(b"%d" % number)
        _, log = await group.leader()
        await log.read_barrier(5)
        await group.stop()
        await group.start()
        assert await group.propose(b"more") == 21

    run_group(scenario, size=1)


def test_restarting_all_masters_loses_nothing() -> None:
    async def scenario(group: RaftGroup) -> None:
        await group.start()
        for number in range(50):
            await group.propose(b"%d" % number)
        terms = [log.status().term for log in group.logs.values()]
        await group.stop()
        await group.start()
        await group.propose(b"after")
        assert await group.agree() == [*(b"%d" % number for number in range(50)), b"after"]
        assert min(log.status().term for log in group.logs.values()) > min(terms)

    run_group(scenario)


def test_leader_transfers_leadership_on_shutdown() -> None:
    async def scenario(group: RaftGroup) -> None:
        await group.start()
        await group.propose(b"one")
        name, _ = await group.leader()
        await group.stop(name)
        assert (name, False) in group.leaderships
        assert await group.propose(b"two") == 2
        await group.start(name)
        assert await group.agree() == [b"one", b"two"]

    run_group(scenario)


@pytest.mark.guarantee("Metadata is linearizable")
def test_isolated_leader_steps_down_and_serves_no_stale_read() -> None:
    async def scenario(group: RaftGroup) -> None:
        await group.start()
        await group.propose(b"before")
        old_name, old = await group.leader()
        group.isolate(old_name)
        lost = asyncio.ensure_future(old.propose(b"lost", 20))
        read = asyncio.ensure_future(old.read_barrier(20))
        _, new = await group.leader(apart_from=old_name)
        await new.propose(b"after", 10)
        with pytest.raises((NotLeader, NoQuorum)):
            await read
        with pytest.raises(OutcomeUnknown):
            await lost
        await until(lambda: not old.is_leader, "the isolated leader steps down")
        with pytest.raises(NotLeader):
            await old.read_barrier(5)
        term = new.status().term
        await group.until_campaigns(old_name)
        assert old.status().term <= term
        group.heal(old_name)
        await until(lambda: group.machines[old_name].commands == [b"before", b"after"], "the old leader follows")
        assert await group.propose(b"more") == 3
        assert await group.agree() == [b"before", b"after", b"more"]

    run_group(scenario)


def test_a_read_waits_for_what_was_acknowledged_before_it() -> None:
    async def scenario(group: RaftGroup) -> None:
        await group.start()
        for number in range(30):
            await group.propose(b"%d" % number)
            _, log = await group.leader()
            await log.read_barrier(5)
            machine = next(group.machines[name] for name in group.logs if group.logs[name] is log)
            assert machine.commands[-1] == b"%d" % number

    run_group(scenario)


def test_changes_arriving_during_replication_share_the_next_entry() -> None:
    async def scenario(group: RaftGroup) -> None:
        await group.start()
        await group.propose(b"before")
        _, log = await group.leader()
        before = log.status().applied_index
        proposals = []
        for number in range(200):
            proposals.append(asyncio.ensure_future(log.propose(b"%d" % number, 10)))
            await asyncio.sleep(0)  # without batching, each loop iteration would produce its own entry
        assert await asyncio.gather(*proposals) == list(range(2, 202))
        assert log.status().applied_index - before < 100

    run_group(scenario)


def test_a_full_entry_does_not_wait_for_the_one_before_it() -> None:
    async def scenario(group: RaftGroup) -> None:
        await group.start()
        await group.propose(b"before")
        name, log = await group.leader()
        journal = log.node.journal
        for other in [other for other in group.logs if other != name]:
            group.isolate(other)
        ended = journal.last_index
        proposals = [asyncio.ensure_future(log.propose(b"first", 10))]
        await until(lambda: journal.last_index == ended + 1, "an entry is in flight")
        for number in range(raft_log.ENTRY_COMMANDS_GOAL - 1):
            proposals.append(asyncio.ensure_future(log.propose(b"%d" % number, 10)))
        for _ in range(20):
            await asyncio.sleep(0)
        assert not log.is_leader or journal.last_index == ended + 1
        proposals.append(asyncio.ensure_future(log.propose(b"last", 10)))
        await until(lambda: not log.is_leader or journal.last_index == ended + 2, "the full entry is appended")
        await group.stop()
        await asyncio.gather(*proposals, return_exceptions=True)

    run_group(scenario)


def test_proposal_that_times_out_in_the_queue_is_never_applied() -> None:
    async def scenario(group: RaftGroup) -> None:
        await group.start()
        await group.propose(b"before")
        name, log = await group.leader()
        followers = [other for other in group.logs if other != name]
        for other in followers:
            group.isolate(other)
        first = asyncio.ensure_future(log.propose(b"first", 10))
        await asyncio.sleep(0.05)
        with pytest.raises((OutcomeUnknown, NotLeader)):
            await log.propose(b"late", 0.1)
        for other in followers:
            group.heal(other)
        await asyncio.gather(first, return_exceptions=True)
        await group.propose(b"after")
        commands = await group.agree()
        assert commands[0] == b"before"
        assert commands[-1] == b"after"
        assert b"late" not in commands

    run_group(scenario)


def test_returning_clients_share_an_entry_and_the_delay_times_out(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def scenario(group: RaftGroup) -> None:
        await group.start()
        await group.propose(b"before")
        _, log = await group.leader()
        journal = log.node.journal

        async def together(count: int) -> list[asyncio.Future[int]]:
            """Propose `count` commands in an entry that counts as slow, so that the next entry waits for as many."""
            log._batch_delay.entry_made(time.monotonic() - 1)
            return [asyncio.ensure_future(log.propose(b"%d" % number, 10)) for number in range(count)]

        monkeypatch.setattr(raft_log, "BATCH_WAIT_S", 30.0)
        await asyncio.gather(*await together(3))
        ended = journal.last_index
        again = [asyncio.ensure_future(log.propose(b"again", 10)) for _ in range(2)]
        for _ in range(20):
            await asyncio.sleep(0)
        assert journal.last_index == ended
        await asyncio.gather(*again, log.propose(b"the third", 10))
        assert journal.last_index == ended + 1
        monkeypatch.setattr(raft_log, "BATCH_WAIT_S", 0.01)
        await asyncio.gather(*await together(3))
        await log.propose(b"alone", 10)

    run_group(scenario)


def test_read_rounds_use_the_fastest_follower_and_fail_over() -> None:
    async def scenario(group: RaftGroup) -> None:
        await group.start()
        await group.propose(b"one")
        name, log = await group.leader()
        questions = dict.fromkeys(group.logs, 0)
        silent: set[str] = set()

        def watch(peer: str) -> None:
            gate = group.logs[peer].node.filter
            answer = gate._handlers[ReadRound]

            def asked(leader: str, message: ReadRound) -> None:
                questions[peer] += 1
                if peer not in silent:
                    answer(leader, message)

            gate._handlers[ReadRound] = asked

        followers = [peer for peer in group.logs if peer != name]
        for peer in followers:
            watch(peer)
        for _ in range(50):
            await log.read_barrier(5)
        assert sum(questions.values()) < 90  # asking both followers every time would make 100
        silent.add(max(followers, key=questions.__getitem__))
        for _ in range(5):
            await log.read_barrier(5)
        silent.update(followers)
        with pytest.raises(NoQuorum):
            await log.read_barrier(0.5)

    run_group(scenario)


class Caller:
    """A `Waiter` that records its outcomes."""

    def __init__(self, seconds: float, *, is_broken: bool = False) -> None:
        self.deadline_s = time.monotonic() + seconds
        self.told: list[tuple[object, DfsError | None]] = []
        self._is_broken = is_broken

    @property
    def is_done(self) -> bool:
        return bool(self.told)

    def on_complete(self, result: object, error: DfsError | None) -> None:
        self.told.append((result, error))
        if self._is_broken:
            raise ZeroDivisionError


def test_each_waiter_completes_once_even_if_another_raises() -> None:
    async def scenario(group: RaftGroup) -> None:
        await group.start()
        _, log = await group.leader()
        callers = [Caller(20, is_broken=number == 1) for number in range(4)]
        for caller in callers[:2]:
            log.submit(b"change", caller)
        for caller in callers[2:]:
            log.read_index(caller)
        await until(lambda: all(caller.told for caller in callers), "all waiters complete")
        assert [caller.told[0] for caller in callers] == [(1, None), (2, None), (None, None), (None, None)]
        for other in [other for other in group.logs if group.logs[other] is not log]:
            group.isolate(other)
        late = [Caller(0.1), Caller(0.1)]
        log.submit(b"late", late[0])
        log.read_index(late[1])
        await until(lambda: all(caller.told for caller in late), "both waiters time out")
        await until(lambda: not log.is_leader, "the leader steps down")
        await asyncio.sleep(0)
        assert [len(caller.told) for caller in (*callers, *late)] == [1] * 6
        assert isinstance(late[0].told[0][1], OutcomeUnknown)
        assert isinstance(late[1].told[0][1], (NoQuorum, NotLeader))

    run_group(scenario)


def test_every_operation_fails_without_a_quorum() -> None:
    async def scenario(group: RaftGroup) -> None:
        await group.start()
        name, log = await group.leader()
        await group.propose(b"one")
        for other in [other for other in group.logs if other != name]:
            group.isolate(other)
        with pytest.raises((NoQuorum, NotLeader)):
            await log.read_barrier(0.2)
        if log.is_leader:
            with pytest.raises((OutcomeUnknown, NotLeader)):
                await log.propose(b"two", 0.2)
        await until(lambda: not log.is_leader, "the leader steps down")
        with pytest.raises(NotLeader):
            await log.propose(b"three", 5)

    run_group(scenario)


def test_followers_refuse_proposals_and_reads() -> None:
    async def scenario(group: RaftGroup) -> None:
        await group.start()
        name, _ = await group.leader()
        follower = next(node for other, node in group.logs.items() if other != name)
        with pytest.raises(NotLeader):
            await follower.propose(b"x", 5)
        with pytest.raises(NotLeader):
            await follower.read_barrier(5)
        await until(lambda: follower.status().leader == name, "the follower knows the leader")

    run_group(scenario)


def test_proposal_limits_raise_specific_errors(monkeypatch: pytest.MonkeyPatch) -> None:
    # On a busy machine, replicating 8 MiB among three masters in one process can exceed the usual election timeout.
    monkeypatch.setattr(RaftGroup, "ELECTION_TIMEOUT_S", (3.0, 6.0))

    async def scenario(group: RaftGroup) -> None:
        await group.start()
        _, log = await group.leader()
        with pytest.raises(LimitExceeded, match="split it"):
            await log.propose(bytes(COMMAND_SIZE_MAX + 1), 5)
        assert await log.propose(bytes(COMMAND_SIZE_MAX), 30) == 1
        monkeypatch.setattr(raft_log, "PENDING_COMMANDS_MAX", 3)
        outcomes = await asyncio.gather(*(log.propose(b"x", 10) for _ in range(5)), return_exceptions=True)
        assert [type(outcome) for outcome in outcomes] == [int, int, int, Overloaded, Overloaded]
        assert await log.propose(b"y", 10) == 5

    run_group(scenario)


def test_a_follower_that_was_away_catches_up_from_the_log() -> None:
    async def scenario(group: RaftGroup) -> None:
        await group.start()
        name, _ = await group.leader()
        away = next(other for other in group.logs if other != name)
        await group.stop(away)
        for number in range(200):
            await group.propose(b"%d" % number)
        await group.start(away)
        assert len(await group.agree()) == 200

    run_group(scenario)


class SlowMachine(CommandList):
    """A state machine that takes `install_s` to load a dump incrementally, like one with millions of files."""

    install_s = 0.0

    def begin_load(self, pieces: Iterable[bytes]) -> SlowMachine:
        self.loaded, self.ready_at_s = list(pieces), time.monotonic() + self.install_s
        return self

    def step(self) -> bool:
        return time.monotonic() >= self.ready_at_s

    def install(self) -> None:
        self.load(self.loaded)


@pytest.mark.guarantee("A large state does not cause elections")
def test_no_election_while_the_only_follower_installs_a_checkpoint(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(engine, "KEEP_ENTRIES", 5)
    monkeypatch.setattr(SlowMachine, "install_s", 2.5 * RaftGroup.ELECTION_TIMEOUT_S[1])
    monkeypatch.setattr(RaftGroup, "MACHINE", SlowMachine)

    async def scenario(group: RaftGroup) -> None:
        await group.start()
        name, log = await group.leader()
        away, dead = (other for other in group.logs if other != name)
        await group.stop(away)
        for number in range(20):
            await group.propose(b"%d" % number)
        log.checkpoint()
        await until(lambda: log.node.journal.first_index > 10, "the leader's log is compacted")
        term = log.status().term
        await group.stop(dead)
        await group.start(away)
        late = group.logs[away]
        await until(lambda: late.node.engine.is_installing, "the checkpoint is being installed")
        await log.read_barrier(5)  # the follower replies while it installs
        assert late.node.engine.is_installing
        assert late.status().leader == name
        assert len(await group.agree()) == 20
        assert (log.is_leader, log.status().term) == (True, term), "there was no election"
        await group.propose(b"goes on")
        assert len(await group.agree()) == 21

    run_group(scenario)


def test_a_follower_that_was_away_too_long_gets_the_checkpoint(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(engine, "KEEP_ENTRIES", 5)
    blob = os.urandom(300_000)

    async def scenario(group: RaftGroup) -> None:
        await group.start()
        name, log = await group.leader()
        away = next(other for other in group.logs if other != name)
        await group.propose(b"known to all")
        await group.agree()
        await group.stop(away)
        for number in range(40):
            await group.propose(b"%d" % number + blob)
        assert log.is_leader
        log.checkpoint()
        await until(lambda: log.node.journal.first_index > 30, "the leader's log is compacted")
        await group.start(away)
        assert len(await group.agree()) == 41
        await group.propose(b"goes on")
        assert len(await group.agree()) == 42
        assert group.logs[away].node.engine.checkpoints.directory.indexes()
        await group.stop(away)
        await group.start(away)
        assert len(await group.agree()) == 42

    run_group(scenario)


def test_checkpoints_are_spaced_by_the_last_one_also_after_a_restart(monkeypatch: pytest.MonkeyPatch) -> None:
    state_sizes: list[int] = []
    monkeypatch.setattr(raft_node, "is_checkpoint_due", lambda _count, _size, state: state_sizes.append(state))

    async def scenario(group: RaftGroup) -> None:
        await group.start()
        await group.propose(bytes(100_000))
        await group.agree()
        size = (await group.logs["m1"].write_checkpoint(60)).size
        await until(lambda: size in state_sizes, "the size of the written checkpoint is used")
        await group.stop("m1")
        state_sizes.clear()
        await group.start("m1")
        await until(lambda: size in state_sizes, "the size of the loaded checkpoint is used")

    run_group(scenario)


@pytest.mark.parametrize("origin", ["written", "loaded"])
def test_idle_master_replaces_its_checkpoint_only_if_it_is_damaged(origin: str) -> None:
    async def scenario(group: RaftGroup) -> None:
        await group.start()
        await group.propose(bytes(100_000))
        commands = await group.agree()
        leader, _ = await group.leader()
        name = next(name for name in group.logs if name != leader)
        path = (await group.logs[name].write_checkpoint(60)).path
        if origin == "loaded":
            await group.stop(name)
            await group.start(name)
            await group.agree()

        inode = path.stat().st_ino
        found = await group.logs[name].write_checkpoint(60)
        assert found.path != path or path.stat().st_ino == inode  # an election would have extended the log

        await until(lambda: not group.logs[name].node.engine.checkpoints.writer.is_writing, "the writer has exited")
        with found.path.open("r+b") as file:
            file.seek(found.size // 2)
            file.write(b"damage")
        verify_checkpoint((await group.logs[name].write_checkpoint(60)).path)
        await group.stop(name)
        await group.start(name)
        assert await group.agree() == commands

    run_group(scenario)


def test_idle_master_keeps_testing_its_disk(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(raft_node, "DISK_PROBE_S", 0.05)

    async def scenario(group: RaftGroup) -> None:
        await group.start()
        await group.leader()
        journal = group.logs["m1"].node.journal
        offsets: set[int] = set()
        await until(lambda: offsets.add(journal._offset) or len(offsets) > 20, "m1 writes without any proposal")

    run_group(scenario)


def test_master_with_a_different_secret_is_excluded() -> None:
    async def scenario(group: RaftGroup) -> None:
        await group.start()
        await group.leader()
        await group.until_members()
        await group.stop("m3")
        shutil.rmtree(group.directory / "m3")
        await group.start("m3", key=OTHER_KEY)
        name, _ = await group.leader()
        assert name != "m3"
        await group.propose(b"x")
        await group.until_join_rounds("m3")
        assert group.logs["m3"].status().term == 0
        assert group.logs["m3"].node.transport.connected == ()
        assert group.machines["m3"].commands == []

    run_group(scenario)


def test_unauthenticated_connection_is_dropped_before_decoding() -> None:
    async def scenario(group: RaftGroup) -> None:
        await group.start()
        await group.propose(b"x")
        host, port = group.peers["m1"].split(":")
        for rubbish in (b"\x80\x04K\x01.", b"DFSr" + bytes(600), os.urandom(5000)):
            reader, writer = await asyncio.open_connection(host, int(port))
            writer.write(rubbish.ljust(600, b"!"))
            assert await asyncio.wait_for(reader.read(), 60) == b""
            writer.close()
        assert await group.propose(b"y") == 2

    run_group(scenario)


def test_command_that_raises_stops_the_master() -> None:
    async def scenario(group: RaftGroup) -> None:
        await group.start()
        name, log = await group.leader()
        with pytest.raises(OutcomeUnknown):
            await log.propose(b"poison", 5)
        await until(lambda: name in group.failures, "the failure is reported")
        assert not log.is_leader
        with pytest.raises(NotLeader, match="has stopped"):
            await log.propose(b"x", 5)

    run_group(scenario)


def test_leader_with_a_failed_disk_stops_and_the_others_continue(monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario(group: RaftGroup) -> None:
        await group.start()
        await group.propose(b"one")
        name, log = await group.leader()
        journal = log.node.journal

        def broken(_data: bytes) -> None:
            raise OSError(5, "Input/output error")

        monkeypatch.setattr(journal, "_append", broken)
        with pytest.raises(OutcomeUnknown):
            await log.propose(b"two", 20)
        await until(lambda: name in group.failures, "the failure is reported")
        assert isinstance(group.failures[name], DiskFailed)
        await until(lambda: (name, False) in group.leaderships, "the end of leadership is announced")
        await group.leader(apart_from=name)
        await group.propose(b"three")

    run_group(scenario)


def test_one_data_directory_serves_one_process() -> None:
    async def scenario(group: RaftGroup) -> None:
        await group.start()
        twin = group.make("m1")
        with pytest.raises(ConfigError, match="in use by another process"):
            await twin.start()
        await twin.close()

    run_group(scenario)


def test_an_address_in_use_is_a_clear_error() -> None:
    async def scenario(group: RaftGroup) -> None:
        host, port = group.peers["m1"].split(":")
        with (
            socket.create_server((host, int(port))),
            pytest.raises(ConfigError, match="address already in use"),
        ):
            await group.start("m1")

    run_group(scenario)


@pytest.mark.guarantee("Metadata is linearizable")
def test_one_history_through_leader_changes() -> None:
    async def scenario(group: RaftGroup) -> None:
        await group.start()
        acknowledged: list[bytes] = []
        numbers = itertools.count()
        is_over = False

        async def writer() -> None:
            while not is_over:
                command = b"%d" % next(numbers)
                for log in list(group.logs.values()):
                    if log.is_leader:
                        try:
                            await log.propose(command, 2)
                        except NotLeader:
                            continue
                        except OutcomeUnknown:
                            break  # it may have been committed, so without a session it must not be retried
                        acknowledged.append(command)
                        break
                await asyncio.sleep(0)

        writers = [asyncio.ensure_future(writer()) for _ in range(8)]
        for _ in range(3):
            count = len(acknowledged)
            await until(lambda count=count: len(acknowledged) > count + 50, "progress")  # type: ignore[misc]
            name, _ = await group.leader()
            group.isolate(name)
            await group.leader(apart_from=name)
            group.heal(name)
        is_over = True
        await asyncio.gather(*writers)
        history = await group.agree()
        assert set(acknowledged) <= set(history)
        assert len(set(history)) == len(history)

    run_group(scenario)
