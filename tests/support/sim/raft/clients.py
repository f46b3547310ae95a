"""Simulated clients, and the history of their calls for the linearizability check."""

import asyncio
import random
from collections.abc import Awaitable, Callable, Hashable
from contextvars import Context
from typing import Any

from dfs.admin.chaos.linearizability import UNKNOWN, Call, Model
from dfs.errors import DfsError, NotFound, NotLeader
from dfs.master.state.commands import encode_command
from dfs.master.state.queries.listings import stat_path
from dfs.net.messages import Delete, ErrorReply, MakeDirectory, Message, Mutation, RemoveDirectory, Touch
from dfs.net.parts import CallId
from tests.support.sim.raft.invariants import InvariantViolation
from tests.support.sim.raft.world import Incarnation, MasterHost, RaftWorld

Request = Callable[[Incarnation], Awaitable[Any]]
_NO_MACHINE = Context()  # for messages in transit, which belong to no machine
_DEFINITE = {"already_exists": "exists", "not_found": "missing"}  # error codes that count as results


def _step(state: Any, name: str, argument: Any) -> tuple[Any, Hashable]:
    """Apply a call to the reference model of one path: None if absent, else a file's mtime or `directory`."""
    if name == "read":
        return state, state
    if name == "touch":
        return "ok", argument
    if name == "make":
        return ("exists", state) if state is not None else ("ok", "directory")
    return ("missing", None) if state is None else ("ok", None)  # delete, remove


MODEL = Model(None, _step)


class History:
    """The calls of all clients, with their start and end events in one total order."""

    def __init__(self) -> None:
        self.calls: list[Call] = []
        self._events = 0

    def next_event(self) -> int:
        self._events += 1
        return self._events


class Client:
    """A sequential client, which starts a new session after any call with an unknown outcome."""

    def __init__(self, world: RaftWorld, name: str, history: History, keys: int) -> None:
        self.name = name
        self.done = self.unknown = 0
        self._world, self._history, self._keys = world, history, keys
        self._rng = random.Random(f"{world.seed} {name}")
        self._session = b""
        self._sequence = 0
        self._target = self._rng.choice(list(world.hosts))
        self._values = 0

    async def work_until(self, end_s: float, think_s: float) -> None:
        while self._world.loop.time() < end_s:
            await asyncio.sleep(self._rng.expovariate(1.0) * think_s)
            await self.call(*self._random_operation(), timeout_s=self._rng.uniform(0.5, 3.0))

    def _random_operation(self) -> tuple[str, str, Any]:
        key = f"/k{self._rng.randrange(self._keys)}"
        is_directory = int(key[2:]) % 3 == 2
        chance = self._rng.random()
        if chance < 0.45:
            return key, "read", None
        if is_directory:
            return key, ("make" if chance < 0.75 else "remove"), None
        if chance < 0.9:
            self._values += 1
            return key, "touch", int(self.name[1:]) * 1_000_000 + self._values
        return key, "delete", None

    async def call(self, key: str, name: str, argument: Any, *, timeout_s: float) -> Any:
        """Perform one call and record it; return its result or `UNKNOWN`."""
        history = self._history
        begun = history.next_event()
        request = self._read(key) if name == "read" else self._mutation(key, name, argument)
        result = await self.retry(request, timeout_s)
        if result is UNKNOWN:
            self.unknown += 1
            self._session = b""
            if name == "read":
                return result
        else:
            self.done += 1
        history.calls.append(
            Call(key, name, argument, result, begun, None if result is UNKNOWN else history.next_event())
        )
        return result

    async def retry(self, request: Request, timeout_s: float) -> Any:
        """Retry a request on the masters until one returns a result or the deadline passes."""
        loop, rng = self._world.loop, self._rng
        deadline_s = loop.time() + timeout_s
        while loop.time() < deadline_s:
            outcome = await self._ask(self._world.hosts[self._target], request, rng.uniform(0.2, 1.0))
            if not isinstance(outcome, DfsError) and outcome is not UNKNOWN:
                return outcome
            if isinstance(outcome, NotLeader) or outcome is UNKNOWN or rng.random() < 0.5:
                self._target = rng.choice(list(self._world.hosts))
            await asyncio.sleep(rng.uniform(0.005, 0.05))
        return UNKNOWN

    async def _ask(self, host: MasterHost, request: Request, timeout_s: float) -> Any:
        """Return what `request` returned or raised on the host, or `UNKNOWN` if no reply arrived."""
        world, net = self._world, self._world.net
        answer: asyncio.Future[Any] = world.loop.create_future()

        def settle(outcome: Any) -> None:
            if not answer.done() and net.is_open(host.name, self.name):
                answer.set_result(outcome)

        async def serve(process: Incarnation) -> None:
            outcome: Any
            try:
                outcome = await request(process)
            except (DfsError, InvariantViolation) as error:
                outcome = error
            world.loop.call_later(net.random_delay_s(), settle, outcome, context=_NO_MACHINE)

        def arrive() -> None:
            process = host.process
            if not net.is_open(self.name, host.name):
                return
            if process is None or not process.is_started:
                world.loop.call_later(net.random_delay_s(), settle, UNKNOWN, context=_NO_MACHINE)
            else:
                process.machine.spawn(serve(process))

        world.loop.call_later(net.random_delay_s(), arrive, context=_NO_MACHINE)
        try:
            outcome = await asyncio.wait_for(answer, timeout_s)
        except TimeoutError:
            return UNKNOWN
        if isinstance(outcome, InvariantViolation):
            raise outcome
        return outcome

    def _mutation(self, key: str, name: str, argument: Any) -> Request:
        if not self._session:
            self._session, self._sequence = self._rng.randbytes(16), 0
        self._sequence += 1
        command = self._command(key, name, argument)

        async def propose(process: Incarnation) -> Any:
            reply = await process.log.propose(encode_command(process.host.wall_ms(), command), 2.0)
            return _result_of(reply)

        return propose

    def _command(self, key: str, name: str, argument: Any) -> Mutation:
        call: Any = CallId(self._session, self._sequence, self._sequence)  # type: ignore[arg-type]
        if name == "touch":
            return Touch(call, key, argument)
        if name == "make":
            return MakeDirectory(call, key)
        if name == "remove":
            return RemoveDirectory(call, key)
        return Delete(call, key, skip_trash=True)

    def _read(self, key: str) -> Request:
        async def read(process: Incarnation) -> Any:
            await process.log.read_barrier(2.0)
            try:
                status = stat_path(process.state.parts, key)
            except NotFound:
                return None
            return status.mtime_ms if int(key[2:]) % 3 != 2 else "directory"

        return read


def _result_of(reply: Message) -> str:
    if not isinstance(reply, ErrorReply):
        return "ok"
    if reply.code not in _DEFINITE:
        raise InvariantViolation(f"a valid call failed with {reply.code}: {reply.text}")
    return _DEFINITE[reply.code]
