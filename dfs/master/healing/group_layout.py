"""Where the members of an erasure group can be read: for chunk servers that decode, and for their clients."""

from collections.abc import Callable, Iterable

from dfs.master.servers.view import ClusterView, Liveness
from dfs.master.state.parts import StateParts
from dfs.master.state.views import ChunkView, Group
from dfs.net.parts import GroupLayout, GroupMember
from dfs.rules.ids import ChunkHandle, ServerId


class GroupLocations:
    """The locations at one moment. Without `view`, which only the leader has, every server is presumed alive."""

    def __init__(self, parts: StateParts, view: ClusterView | None, now_s: float) -> None:
        self._parts, self._view, self._now_s = parts, view, now_s

    def layout(self, group: Group, token: Callable[[ChunkHandle], bytes]) -> GroupLayout:
        views = self._parts.chunks.member_views(group)
        members = tuple([self.member(handle, chunk, token(handle)) for handle, chunk in views.items()])
        return GroupLayout(group.code.data_count, members[: len(group.data)], members[len(group.data) :])

    def member(self, handle: ChunkHandle, chunk: ChunkView, token: bytes) -> GroupMember:
        sources = sorted(filter(self._is_responsive, chunk.servers), key=lambda it: it != chunk.home)
        fallbacks = [it for it in self._holders(handle, chunk) if it not in sources]
        return GroupMember(handle, chunk.length, chunk.crc, token, self._addresses(sources), self._addresses(fallbacks))

    def decoders(self, chunk: ChunkView) -> list[ServerId]:
        """Return the servers that decode a member for clients, or none if its own replicas are the better choice.

        Without a view, they are a fallback for those replicas.
        """
        assert chunk.group is not None, "the chunk is in no group"
        if self._view is not None and any(map(self._is_responsive, chunk.servers)):
            return []
        views = self._parts.chunks.member_views(chunk.group)
        holders = {handle: self._holders(handle, member) for handle, member in views.items()}
        if sum(map(bool, holders.values())) < len(chunk.group.data):
            return []
        found = self._able(server_id for handle in chunk.group.parity for server_id in holders[handle])
        is_replica_dead = all(map(self._is_dead, chunk.servers))
        return list(filter(self._is_responsive, found)) or list(found if is_replica_dead else ())

    def standby_decoders(self, chunk: ChunkView) -> list[ServerId]:
        """Return the servers that a reader can ask to decode a member if its replicas fail that reader."""
        assert chunk.group is not None, "the chunk is in no group"
        views = filter(None, map(self._parts.chunks.view, chunk.group.parity))
        found = (server_id for view in views for server_id in view.servers if server_id not in chunk.servers)
        return list(filter(self._is_responsive, self._able(found)))

    def _able(self, server_ids: Iterable[ServerId]) -> list[ServerId]:
        """Omit duplicates, and the servers whose codec does not work."""
        view = self._view
        return [it for it in dict.fromkeys(server_ids) if view is None or not view.codec_error(it)]

    def _holders(self, handle: ChunkHandle, chunk: ChunkView) -> list[ServerId]:
        damaged = () if self._view is None else self._view.damaged.extra_servers(handle, chunk)
        return [server_id for server_id in (*chunk.servers, *damaged) if not self._is_dead(server_id)]

    def _is_dead(self, server_id: ServerId) -> bool:
        if self._view is None:
            return False
        server = self._parts.servers.get(server_id)
        return server is None or self._view.replica_liveness(server, self._now_s) is Liveness.DEAD

    def _is_responsive(self, server_id: ServerId) -> bool:
        view = self._view
        return view is None or (
            view.liveness(server_id, self._now_s) is Liveness.ALIVE and not view.is_unreachable(server_id)
        )

    def _addresses(self, server_ids: list[ServerId]) -> tuple[str, ...]:
        return tuple([server.address for server in map(self._parts.servers.get, server_ids) if server is not None])
