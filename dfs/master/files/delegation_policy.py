"""When the leader recalls directory delegations, and when it refuses new ones. This is soft state."""

from typing import Any, Final

from dfs.errors import Conflict, NotEnoughServers
from dfs.master.component import Component, Handler, Interceptor
from dfs.master.files.chunk_locator import ChunkLocator
from dfs.master.files.recalls import Recalls
from dfs.master.leadership import Leadership
from dfs.master.raft_state import MasterState
from dfs.master.state.access.authorization import authorize_caller
from dfs.master.state.handlers.directory_delegations import require_delegable
from dfs.master.state.operations.levels import require_level
from dfs.net import messages as m
from dfs.net.aio.server import RequestContext
from dfs.paths import is_below, shown
from dfs.rules.ids import ID_SIZE

CONTESTED_S: Final = 2.0  # a path that a request has waited for is not delegated for this long, so its retry succeeds
CONTESTED_MAX: Final = 1000  # paths; the oldest is forgotten
_KEY_CHANGES: Final = (m.RevokeKey, m.RotateKey, m.SetGrant, m.RemoveGrant)


class DelegationPolicy:
    """Not thread-safe."""

    name = "delegations"
    interval_s = 0.25

    def __init__(self, state: MasterState, leadership: Leadership, recalls: Recalls, locator: ChunkLocator) -> None:
        self._state, self._leadership, self._recalls, self._locator = state, leadership, recalls, locator
        self._contested: dict[str, float] = {}  # when a request last waited for each path, oldest first
        state.parts.delegates.on_conflict = self._recall

    def component(self) -> Component:
        return Component(
            interceptors=[
                Interceptor((m.AcquireDirectory,), lambda _: True, self._admit),
                Interceptor(_KEY_CHANGES, self._has_delegations, self._before_key_change),
            ],
            tasks=[self],
        )

    def _has_delegations(self, _message: m.Message) -> bool:
        return bool(self._state.parts.delegates.holders)

    def _recall(self, subtrees: list[str], path: str, sender: bytes) -> None:
        if self._leadership.is_leader:
            for delegate in {self._state.parts.delegates.holders[subtree] for subtree in subtrees}:
                self._recalls.recall_directories(delegate, is_awaited=True)
                if delegate != sender:
                    self._contest(path)

    def _contest(self, path: str) -> None:
        self._contested.pop(path, None)
        self._contested[path] = self._leadership.clock.monotonic()
        if len(self._contested) > CONTESTED_MAX:
            del self._contested[next(iter(self._contested))]

    async def _admit(self, message: m.AcquireDirectory, context: RequestContext, serve: Handler) -> m.Message:
        """Refuse a delegation without spending a log entry on it."""
        await self._leadership.barrier(context.deadline)
        parts, since_s = self._state.parts, self._leadership.clock.monotonic() - CONTESTED_S
        require_level(parts.level, message)
        found = authorize_caller(parts, message, context.caller)
        if parts.delegates.holders.get(found.path) != found.delegate:  # otherwise a retry, which needs the stored reply
            require_delegable(parts, found)
            self._contested = {path: at_s for path, at_s in self._contested.items() if at_s > since_s}
            if any(is_below(path, found.path) or is_below(found.path, path) for path in self._contested):
                raise Conflict(f"{shown(found.path)} cannot be delegated, because other clients are using it")
            if not self._can_store():
                raise Conflict("directories are not delegated while the chunk servers cannot store data")
        return await serve(message, context)

    async def run_once(self) -> None:
        """Recall all delegations while no data can be stored, so that programs get that error from their calls."""
        if (holders := self._state.parts.delegates.holders) and not self._can_store():
            for delegate in holders.values():
                self._recalls.recall_directories(delegate, is_awaited=False)

    def _can_store(self) -> bool:
        try:
            self._locator.chain(self._state.parts.replication)
        except NotEnoughServers:
            return False
        return True

    async def _before_key_change(self, message: Any, context: RequestContext, serve: Handler) -> m.Message:
        """Give the mounts of a key a moment to write back. They must not be able to delay the change for longer."""
        parts = self._state.parts
        if self._leadership.is_leader and context.caller.is_node and parts.keys.has_name(message.name):
            key = parts.keys.named(message.name)
            for root in key.grants.roots():
                self._contest(root)
            own = [delegate for delegate in parts.delegates.holders.values() if delegate[:-ID_SIZE] == key.key_id]
            await self._recalls.await_directories(own, context.deadline)
        return await serve(message, context)
