"""The handlers of the requests about access keys, and of the change feed, of which each key has its own."""

from msgspec.structs import replace

from dfs.errors import AccessDenied, NotFound
from dfs.master.access.control import AccessControl
from dfs.master.access.feeds import GAP
from dfs.master.component import Component
from dfs.master.files.recent_changes import RecentChanges
from dfs.master.raft_state import MasterState
from dfs.master.state.access.authorization import authorize_caller
from dfs.master.state.clients.ended_links import EndedLink
from dfs.master.state.handlers.key_commands import OWN_LINKS
from dfs.master.state.operations import identities
from dfs.master.state.operations.declarations import read, request
from dfs.master.state.operations.rights import ANY, LIST, NODE_ONLY, Need, Rights, on_root
from dfs.net import messages as m
from dfs.net.aio.server import RequestContext
from dfs.runtime.clock import Clock


class KeyRequests:
    """`changes` is the feed for clients that have the cluster secret."""

    def __init__(self, state: MasterState, access_control: AccessControl, changes: RecentChanges, clock: Clock) -> None:
        self._state, self._access_control, self._changes, self._clock = state, access_control, changes, clock

    def component(self) -> Component:
        return Component(
            reads={m.GetKey: self._get_key, m.ListKeys: self._list_keys, m.CheckShareLink: self._check_link},
            handlers={m.FollowChanges: self._follow_changes, m.WatchInodes: self._watch_inodes},
        )

    @read(
        m.GetKey,
        paths={},
        rights=Rights(lambda _: [Need(ANY)], confine=identities.own_key, needs_directory=False),
        is_counted=False,
    )
    def _get_key(self, query: m.GetKey) -> m.Message:
        if not query.key_id:
            raise NotFound("this client uses the cluster secret, not an access key")
        if (key := self._state.parts.keys.get(query.key_id)) is None:
            raise NotFound(f"there is no access key with the ID {query.key_id.hex()[:64]}")
        is_outdated = key.reductions and key.state is m.KeyState.ACTIVE and not query.knows_grants
        return m.KeyReply(replace(key, state=m.KeyState.DISABLED) if is_outdated else key)

    @read(m.ListKeys, paths={}, rights=NODE_ONLY, is_counted=True)
    def _list_keys(self, query: m.ListKeys) -> m.Message:
        return m.ListKeysReply(
            *self._state.parts.keys.page(query.after), self._state.parts.calendar_at(self._clock.wall_ms())
        )

    @read(m.CheckShareLink, paths={}, rights=OWN_LINKS, is_counted=True)
    def _check_link(self, query: m.CheckShareLink) -> m.Message:
        """The row of an expired link may be gone, and the dashboard's clock may be behind."""
        parts = self._state.parts
        rows = (EndedLink(key_id, query.link_id, query.expires_ms) for key_id in (query.key_id, b""))
        if query.expires_ms <= parts.calendar_ms or any(map(parts.ended_links.has, rows)):
            raise AccessDenied("the share link was ended, or has expired")
        return m.Done()

    @request(m.FollowChanges, paths={}, rights=on_root(LIST), is_audited=False, is_counted=False)
    async def _follow_changes(self, message: m.FollowChanges, context: RequestContext) -> m.Message:
        if context.caller.is_node:
            return await self._changes.follow(message, context.deadline)
        key = self._state.parts.keys.get(context.caller.key_id)
        assert key is not None, "the request was not admitted"
        reply = await self._access_control.feeds.follow(key, message, context.deadline)
        current = self._access_control.valid_key(context.caller)  # it may have expired during the wait
        authorize_caller(self._state.parts, message, context.caller)
        return reply if current.granted == key.granted else GAP

    @request(m.WatchInodes, paths={}, rights=on_root(LIST), is_audited=False, is_counted=False)
    async def _watch_inodes(self, message: m.WatchInodes, context: RequestContext) -> m.Message:
        if context.caller.is_node:
            return self._changes.watch(message)
        return self._access_control.feeds.watch(self._access_control.valid_key(context.caller), message)
