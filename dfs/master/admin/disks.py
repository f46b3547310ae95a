"""Handle `DrainDisk`, which the leader checks and passes on to a chunk server (dfs.chunk.drain).

The leader keeps no state for it, so the request can be repeated on any leader.
"""

from dfs import errors
from dfs.master.admin.administration import ServerAdministration
from dfs.master.admin.disk_calls import NOT_REACHED, DiskCalls
from dfs.master.component import Component
from dfs.master.healing.group_health import GroupHealth
from dfs.master.healing.group_repair import shapes_on
from dfs.master.healing.survey import may_move
from dfs.master.leadership import Leadership
from dfs.master.raft_state import MasterState
from dfs.master.state.operations.declarations import request
from dfs.master.state.operations.rights import NODE_ONLY
from dfs.master.state.views import RegisteredServer
from dfs.net import messages as m
from dfs.net.aio.server import RequestContext
from dfs.rules.formatting import size_text
from dfs.runtime.log import get_logger

log = get_logger(__name__)


class DiskAdministration:
    """Handles `DrainDisk` on the leader."""

    def __init__(
        self, state: MasterState, leadership: Leadership, servers: ServerAdministration, calls: DiskCalls
    ) -> None:
        self._state, self._leadership, self._servers, self._calls = state, leadership, servers, calls

    def component(self) -> Component:
        return Component(handlers={m.DrainDisk: self.drain})

    @request(m.DrainDisk, paths={}, rights=NODE_ONLY, is_audited=True, is_counted=True)
    async def drain(self, message: m.DrainDisk, context: RequestContext) -> m.Message:
        await self._leadership.barrier(context.deadline)
        server = self._servers.find(message.name)
        if message.is_cancel and not message.is_plan:
            reply = await self._set_mode(server, message.path, is_draining=False)
            log.info("disk_draining_cancelled", server=server.name, disk=message.path, asked_by=context.peer)
            return reply
        reply = await self._set_mode(server, message.path, is_draining=None)
        if reply.disk.is_leaving:
            return reply
        if reply.disk.left_size > reply.room:
            await self._check_room_elsewhere(server, reply)
        if message.is_plan:
            return reply
        log.info("disk_draining_begins", server=server.name, disk=message.path, asked_by=context.peer)
        return await self._set_mode(server, message.path, is_draining=True)

    async def _set_mode(self, server: RegisteredServer, path: str, *, is_draining: bool | None) -> m.DrainDiskReply:
        try:
            return await self._calls.call(
                server, m.SetDiskMode(self._calls.token(), path, is_draining), m.DrainDiskReply
            )
        except NOT_REACHED as error:
            raise errors.Conflict(
                f"chunk server {server.name} must be running to drain its disk: {error.message}", unreachable="yes"
            ) from None

    async def _check_room_elsewhere(self, server: RegisteredServer, reply: m.DrainDiskReply) -> None:
        """Raise `Conflict` if other servers cannot take what the server's own disks have no room for."""
        server_set = self._servers.known_servers()
        source = server_set[server.server_id]
        movable, targets = 0, set()
        for row in self._state.parts.chunks.sets_on(server.server_id):
            able = {it for it in server_set.eligible_servers if may_move(row.servers, source, it, server_set)}
            movable += row.size if able else 0
            targets |= able
        async for shape in shapes_on(self._state, server.server_id):
            health = GroupHealth(shape.code, shape.slots, server_set)
            member = health.movable_from(server.server_id)
            if member is not None and self._leadership.config.backup_interval_s and health.move_targets(member):
                movable += shape.sizes[member]
                targets.update(health.move_targets(member))
        elsewhere = min(movable, sum(target.free for target in targets))
        if reply.disk.left_size > reply.room + elsewhere:
            raise errors.Conflict(
                f"cannot drain disk {reply.disk.path} of chunk server {server.name}: it holds "
                f"{size_text(reply.disk.left_size)}, but the server's other disks can take {size_text(reply.room)}, "
                f"and servers that lack these chunks {size_text(elsewhere)}; add a disk or a server first"
            )
