"""The handler of requests that add, remove, move and compare masters. The rules are in dfs.raft."""

import asyncio
import contextlib
from typing import Final, Literal

from dfs.config import load_config
from dfs.config.values import NAME
from dfs.errors import ConfigError, Conflict, DfsError, InvalidArgument, NotLeader
from dfs.master.component import Component
from dfs.master.connections import Connections
from dfs.master.leadership import Leadership
from dfs.master.state.operations.declarations import request
from dfs.master.state.operations.rights import NODE_ONLY
from dfs.net import messages as m
from dfs.net.aio.server import RequestContext
from dfs.raft.change_plan import MemberChange
from dfs.raft.replicated_log import ReplicatedLog
from dfs.rules.addresses import split_address
from dfs.runtime.clock import Deadline
from dfs.runtime.log import get_logger

WORK_S: Final = 0.5  # after this time a request reports its progress, well within a client's attempt timeout
PING_TIMEOUT_S: Final = 0.7
_ACTIONS: Final[dict[str, Literal["add", "remove", "move"]]] = {"add": "add", "remove": "remove", "move": "move"}

log = get_logger(__name__)


class MemberAdministration:
    """Handles membership changes on the leader."""

    def __init__(self, leadership: Leadership, replicated: ReplicatedLog, connections: Connections) -> None:
        self._leadership, self._log, self._connections = leadership, replicated, connections

    def component(self) -> Component:
        return Component(handlers={m.ChangeMembers: self.change, m.VerifyMasters: self.verify})

    @request(m.ChangeMembers, paths={}, rights=NODE_ONLY, is_audited=True, is_counted=True)
    async def change(self, message: m.ChangeMembers, context: RequestContext) -> m.Message:
        """Start or resume a change. The request is idempotent."""
        change = _parsed(message)
        await self._leadership.barrier(context.deadline)
        await self._check_config_file(change)
        waiting_for = await self._check_address(change)
        try:
            waiting_for = waiting_for or await self._log.change_members(change, WORK_S)
        except NotLeader:
            raise self._leadership.refusal() from None
        masters = self._leadership.member_list()
        if not waiting_for:
            log.info("members_changed", action=change.action, master=change.name, asked_by=context.peer)
        return m.ChangeMembersReply(waiting_for, masters)

    @request(m.VerifyMasters, paths={}, rights=NODE_ONLY, is_audited=True, is_counted=True)
    async def verify(self, _message: m.VerifyMasters, context: RequestContext) -> m.Message:
        """Start a comparison of the masters' states."""
        await self._leadership.barrier(context.deadline)
        try:
            return m.VerifyMastersReply(self._log.begin_comparison())
        except NotLeader:
            raise self._leadership.refusal() from None

    async def _check_config_file(self, change: MemberChange) -> None:
        """Refuse a second master while the first one's cluster.ini lists no other.

        With that file and an empty data directory, the first master would acknowledge writes as a separate cluster.
        """
        names = [one.name for one in self._leadership.member_list().members]
        if change.action != "add" or len(names) > 1 or change.name in names:
            return
        config = await asyncio.to_thread(load_config, self._leadership.config.source)
        if len(config.masters) == 1:
            raise Conflict(
                f"{config.source} on master {names[0]} lists only {names[0]}; add the [master:{change.name}] section "
                "to it first (no restart is needed), or that master would start a new cluster if it lost its data_dir"
            )

    async def _check_address(self, change: MemberChange) -> str:
        """Return what to wait for unless the master answers at its new address, to which clients will be sent.

        A stopped master may be moved to any address, since it cannot be checked.
        """
        known = next((one for one in self._leadership.member_list().members if one.name == change.name), None)
        is_running = change.name in self._log.levels
        if change.action == "remove" or (change.action == "add" and known is not None and known.is_voter):
            return ""
        if change.action == "move" and not (known and is_running):
            return ""
        pong = await self._ping(change.address)
        if pong is None and change.action == "add":
            return f"master {change.name} does not answer at {change.address}; start it"
        if pong is None:
            return f"master {change.name} is running, but not at {change.address}; restart it with that address"
        if (pong.node, pong.role) != (change.name, "master"):
            raise Conflict(f"the node at {change.address} is {pong.node}, not master {change.name}")
        return ""

    async def _ping(self, address: str) -> m.Pong | None:
        deadline = Deadline.after(PING_TIMEOUT_S)
        with contextlib.suppress(DfsError):
            answer = await self._connections.call(address, m.Ping(), deadline)
            return answer if isinstance(answer, m.Pong) else None
        return None


def _parsed(message: m.ChangeMembers) -> MemberChange:
    if message.action not in _ACTIONS:
        raise InvalidArgument(f"invalid action {message.action[:20]!r}; expected add, remove or move")
    if not NAME.fullmatch(message.name):
        raise InvalidArgument(f"{message.name[:80]!r} is not a valid master name")
    if message.action == "remove":
        return MemberChange("remove", message.name)
    try:
        if split_address(message.address) == split_address(message.raft_address):
            raise InvalidArgument("the address and the Raft address of a master must differ")
    except ConfigError as error:
        raise InvalidArgument(error.message) from None
    return MemberChange(_ACTIONS[message.action], message.name, message.address, message.raft_address)
