"""A group of real Raft nodes in one event loop over loopback, which tests can start, stop, crash, isolate and wipe."""

import asyncio
import shutil
import tempfile
import time
from collections.abc import Awaitable, Callable, Collection, Iterable, Iterator
from pathlib import Path
from typing import Any

from dfs.admin.local.ports import free_ports
from dfs.errors import DfsError, NotLeader, OutcomeUnknown
from dfs.master.state.levels import LEVEL_FIRST
from dfs.net.security.auth import ClusterKey
from dfs.raft.log import RaftLog
from tests.support.waiting import until

KEY = ClusterKey.from_secret(b"a secret of thirty-two bytes, ok", "test")
WAIT_S = 120.0  # generous, because parallel tests compete for the CPU
POLL_S = 0.01


class CommandList:
    """A state machine that lists its commands and returns each one's position, from 1. `poison` raises."""

    level = LEVEL_FIRST

    def __init__(self) -> None:
        self.commands: list[bytes] = []
        self.attempts = 0

    def apply_encoded(self, command: bytes) -> int:
        self.attempts += 1
        if command == b"poison":
            raise ValueError(command)
        self.commands.append(command)
        return len(self.commands)

    def dump(self) -> Iterator[bytes]:
        yield from self.commands

    def load(self, pieces: Iterable[bytes]) -> None:
        self.commands = list(pieces)


class RaftGroup:
    """`size` masters named m1, m2 and so on. `logs` holds the running ones, `machines` each one's latest state."""

    ELECTION_TIMEOUT_S = (1.0, 2.0)  # long, because all masters stall together when this process waits for a CPU
    MACHINE: Callable[[], Any] = CommandList

    def __init__(self, directory: Path, size: int = 3) -> None:
        self.directory = directory
        self.peers = {f"m{number}": f"127.0.0.1:{port}" for number, port in enumerate(free_ports(size), 1)}
        self.logs: dict[str, RaftLog] = {}
        self.machines: dict[str, CommandList] = {}
        self.failures: dict[str, DfsError] = {}
        self.leaderships: list[tuple[str, bool]] = []

    def make(self, name: str, *, key: ClusterKey = KEY, listed: Collection[str] = ()) -> RaftLog:
        """Create a master's log with a new state machine. `listed` names the masters it knows (default: all)."""
        machine = self.machines[name] = self.MACHINE()
        return RaftLog(
            name=name,
            peers={peer: address for peer, address in self.peers.items() if peer in (listed or self.peers)},
            data_dir=self.directory / name,
            key=key,
            machine=machine,
            election_timeout_s=self.ELECTION_TIMEOUT_S,
            fsync=False,
            on_leadership=lambda leads: self.leaderships.append((name, leads)),
            on_failure=lambda error: self.failures.__setitem__(name, error),
        )

    async def start(self, *names: str, key: ClusterKey = KEY, listed: Collection[str] = ()) -> None:
        for name in names or tuple(self.peers):
            log = self.make(name, key=key, listed=listed)
            await log.start()
            self.logs[name] = log

    async def stop(self, *names: str) -> None:
        """Shut masters down cleanly; a leader transfers leadership first."""
        for name in names or tuple(self.logs):
            await self.logs.pop(name).close()

    async def crash(self, *names: str) -> None:
        """Stop masters as in a crash, without a leadership transfer or any further message."""
        for name in names or tuple(self.logs):
            log = self.logs.pop(name)
            log.node.transport.close()
            log.node.transport._links.clear()
            await log.close()

    async def lose_disk(self, name: str) -> None:
        """Crash a master if it is running, and delete its data directory."""
        if name in self.logs:
            await self.crash(name)
        shutil.rmtree(self.directory / name)

    def copy_directory(self, name: str) -> Path:
        """Copy a stopped master's data directory like `cp -a`, and return the copy's path."""
        copy = self.directory / f"copy {len(list(self.directory.iterdir()))} of {name}"
        return Path(shutil.copytree(self.directory / name, copy))

    def put_back(self, name: str, copy: Path) -> None:
        """Replace a stopped master's data directory with a copy."""
        shutil.rmtree(self.directory / name)
        shutil.copytree(copy, self.directory / name)

    def isolate(self, name: str) -> None:
        """Block all messages to and from a master."""
        transport = self.logs[name].node.transport
        transport.__dict__.update(flush=lambda: None, send_now=lambda *_: True, link_messages=lambda *_: None)

    def heal(self, name: str) -> None:
        transport = self.logs[name].node.transport
        for changed in ("flush", "send_now", "link_messages"):
            del transport.__dict__[changed]

    async def leader(self, *, apart_from: str = "") -> tuple[str, RaftLog]:
        def found() -> list[str]:
            return [name for name, log in self.logs.items() if log.is_leader and name != apart_from]

        await until(lambda: bool(found()), "a leader")
        return found()[0], self.logs[found()[0]]

    async def propose(self, command: bytes) -> Any:
        """Propose a command on the current leader, retrying until it is acknowledged."""
        deadline_s = time.monotonic() + WAIT_S
        while True:
            _, log = await self.leader()
            try:
                return await log.propose(command, 5)
            except NotLeader, OutcomeUnknown:
                assert time.monotonic() < deadline_s
                await asyncio.sleep(POLL_S)

    async def agree(self) -> list[bytes]:
        """Wait until the state machines of all running masters are equal, and return their commands."""
        machines = [self.machines[name] for name in self.logs]
        await until(lambda: all(machine.commands == machines[0].commands for machine in machines), "all masters agree")
        return machines[0].commands

    async def check_all_have(self, wanted: list[bytes]) -> None:
        """Wait until all running masters have applied exactly these commands."""
        await until(
            lambda: all(self.machines[name].commands == wanted for name in self.logs), f"all masters have {wanted}"
        )

    async def until_members(self) -> None:
        await until(
            lambda: all(log.status().role != "joining" for log in self.logs.values()), "all masters are members"
        )

    async def until_join_rounds(self, *names: str) -> None:
        """Wait until each named master has finished two more rounds of join queries, or has been admitted."""
        memberships = [self.logs[name].node.membership for name in names]
        goals = [(membership, membership.round + 3) for membership in memberships]  # the current round is partial
        await until(lambda: all(one.is_member or one.round >= goal for one, goal in goals), "two join rounds")

    async def until_campaigns(self, *names: str) -> None:
        """Wait until each named member has finished another pre-vote round, and assert that none of them won it."""
        nodes = [self.logs[name].node for name in names]
        terms = [node.journal.term for node in nodes]
        goals = [node._prevote_round.number + 2 for node in nodes]  # a round ends when the next one begins

        def is_decided() -> bool:
            has_new_term = [node.journal.term for node in nodes] != terms
            return has_new_term or all(n._prevote_round.number >= goal for n, goal in zip(nodes, goals, strict=True))

        await until(is_decided, "a pre-vote round")
        assert [node.journal.term for node in nodes] == terms, "an election was started"


def run_group(scenario: Callable[[RaftGroup], Awaitable[None]], *, size: int = 3) -> None:
    """Run a scenario in a new event loop on a group that is not yet started, then crash all masters."""

    async def main() -> None:
        with tempfile.TemporaryDirectory(dir="/tmp") as directory:
            group = RaftGroup(Path(directory), size)
            try:
                await scenario(group)
            finally:
                await group.crash()

    asyncio.run(main())
