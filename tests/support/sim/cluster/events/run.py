"""What the events of one history share."""

import asyncio
import contextlib
from collections.abc import Callable, Coroutine, Iterator, Sequence
from typing import Any

from dfs.rules.ids import ChunkHandle
from tests.support.in_process.masters import MIB
from tests.support.sim.cluster.cluster import SimCluster
from tests.support.sim.cluster.servers import SimServer

DIRECTORIES = ("/cold", "/archive", "/hot")  # the last never has a policy
PATHS = [f"{directory}/{n}" for directory, count in zip(DIRECTORIES, (6, 2, 3), strict=True) for n in range(count)]
LOGS = ("/hot/log", "/hot/journal", "/cold/log")
SNAPSHOTS = ("one", "two")
DURATION_S = 80  # until the faults end
SERVERS_MAX = 12

type Event = Callable[["Run"], Coroutine[Any, Any, None]]


class Events(dict[str, tuple[Event, int]]):
    """Events and their weights, by name. One with the weight 0 happens only as a part of another."""

    def event(self, weight: int) -> Callable[[Event], Event]:
        def register(function: Event) -> Event:
            self[function.__name__] = function, weight
            return function

        return register


class Run:
    """Each run uses a random subset of the events. `codes` are the erasure codes that fit `racks`."""

    def __init__(self, cluster: SimCluster, racks: str, codes: Sequence[str], events: Events) -> None:
        self.cluster, self.rng, self.racks, self.codes, self._events = cluster, cluster.rng, racks, codes, events
        self._weights = {name: it for name, (_, it) in events.items() if name == "put" or self.rng.random() < 0.65}
        self.may_destroy_data = self.rng.random() < 0.3
        self.has_ended = self.is_recovering = False
        self.tasks: list[asyncio.Task[None]] = []

    def happen(self, name: str = "") -> asyncio.Task[None]:
        """Start an event, by default a random one."""
        name = name or self.rng.choices(list(self._weights), list(self._weights.values()))[0]
        self.cluster.count(name.replace("_", " "))
        return self.spawn(self._events[name][0](self))

    def spawn(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        self.tasks.append(self.cluster.spawn(work))
        return self.tasks[-1]

    async def wait(self, *choices_s: float) -> None:
        """Wait for about one of these periods, or until the end of the history."""
        await asyncio.sleep(min(self.rng.choice(choices_s) * self.rng.uniform(0.5, 1.5), DURATION_S - self.cluster.now))

    def path(self) -> str:
        return self.rng.choice(PATHS)

    def lengths(self) -> list[int]:
        return [MIB] * self.rng.randrange(2) + [self.rng.choice((MIB, MIB, MIB // 2, MIB // 5))]

    def server(self) -> SimServer:
        server = self.rng.choice([it for it in self.cluster.servers if not it.is_destroyed])
        self.cluster.trace("on", server)
        return server

    def some(self, handles: list[ChunkHandle]) -> list[ChunkHandle]:
        return self.rng.sample(handles, min(1, len(handles)))

    async def start_later(self, servers: list[SimServer], *choices_s: float) -> None:
        await self.wait(*choices_s)
        for server in servers:
            if not (server.is_up or server.is_destroyed):
                server.start()

    @contextlib.contextmanager
    def recovering(self) -> Iterator[None]:
        self.is_recovering = True
        try:
            yield
        finally:
            self.is_recovering = False
