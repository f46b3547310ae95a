"""A group of real Raft nodes with the real state machine, whose data directories tests can restore."""

import asyncio
import os
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

from dfs.master.admin.data_directory import install
from dfs.master.raft_state import MasterState
from dfs.master.state.commands import encode_command
from dfs.master.state.queries.listings import list_directory
from dfs.net import messages as m
from dfs.net.parts import CallId
from tests.support.sim.raft.group import RaftGroup
from tests.support.waiting import until

DAY_MS = 86_400_000


def make_directory(path: str) -> m.MakeDirectory:
    return m.MakeDirectory(CallId(path.encode().ljust(16, b"."), 1, 1), path)


def state_with(*paths: str) -> MasterState:
    """Return a state in which one directory was created each day."""
    state = MasterState()
    for day, path in enumerate(paths, 1):
        assert not isinstance(state.apply(day * DAY_MS, make_directory(path)), m.ErrorReply)
    return state


class StateGroup(RaftGroup):
    """A `RaftGroup` whose state machines are `MasterState`s."""

    ELECTION_TIMEOUT_S = (0.3, 0.6)
    MACHINE = MasterState
    machines: dict[str, Any]

    def restore(self, source: str, state: MasterState, *names: str) -> None:
        for name in names:
            self.move_aside(name)
            install(state, self.directory / name, name, source)

    def move_aside(self, name: str) -> None:
        if (self.directory / name).exists():
            (self.directory / name).rename(self.directory / os.urandom(8).hex())

    async def mkdir(self, path: str, day: int = 9) -> None:
        await self.propose(encode_command(day * DAY_MS, make_directory(path)))

    def listing(self, name: str) -> list[str]:
        return [entry.path for entry in list_directory(self.machines[name].parts, "/", "", 100)[0]]

    async def until_listed(self, wanted: list[str], *names: str) -> None:
        await until(lambda: all(self.listing(name) == wanted for name in names or self.logs), f"{names} list {wanted}")

    async def until_excluded(self, name: str) -> str:
        """Wait until a master says why it does not serve, check that it does not, and return the reason."""
        log = self.logs[name]
        await until(lambda: bool(log.status().excluded), f"{name} is excluded")
        assert log.status().role in ("stopped", "joining")
        assert log.staleness_s() is None
        assert not log.is_leader
        return log.status().excluded


def run_states(directory: Path, scenario: Callable[[StateGroup], Awaitable[None]], *, size: int = 3) -> None:
    """Run a scenario in a new event loop on a group that is not yet started, then crash all masters."""

    async def main() -> None:
        group = StateGroup(directory, size)
        try:
            await scenario(group)
            assert not group.failures
        finally:
            await group.crash()

    asyncio.run(main())
