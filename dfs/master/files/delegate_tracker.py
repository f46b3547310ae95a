"""Follows what each delegate lists, and narrows its delegations to those directories when it stops responding.

A mount lists a directory of its subtrees before it defers a change there. Recording that on the leader costs no log
entry, but a new leader lacks the record. It therefore recalls the delegations that it did not grant.
"""

from dataclasses import dataclass, field
from typing import Final

from dfs.errors import Overloaded
from dfs.master.component import Component, Handler, Interceptor
from dfs.master.files.recalls import Recalls
from dfs.master.leadership import Leadership
from dfs.master.raft_state import MasterState
from dfs.master.state.clients.delegates import Delegate
from dfs.master.state.clients.working_sets import DIRECTORIES_MAX, WorkingSet
from dfs.master.state.commands import NarrowDirectories
from dfs.master.state.operations.declarations import read
from dfs.master.state.operations.rights import NODE_ONLY
from dfs.master.state.tree.detached import components
from dfs.master.state.tree.nodes import Directory, node_below
from dfs.net import messages as m
from dfs.net.aio.server import RequestContext
from dfs.paths import ROOT
from dfs.rules.ids import ID_SIZE

GRANT_WITHIN_S: Final = 5.0  # a delegate that is not in the state this long after its last request is forgotten
# Fractions of the recall timeout at which a delegate is narrowed:
SILENT_FRACTION: Final = 0.25  # since its last poll
REMAINING_FRACTION: Final = 0.4  # until its revocation, after which its listed directories must be watched


@dataclass(slots=True)
class _Tracked:
    """A delegate that this leader has created. Once it `is_frozen`, it may list no further directory."""

    session: bytes
    address: str
    polled_s: float
    listed: set[int] = field(default_factory=set)  # inodes
    is_frozen: bool = False


class DelegateTracker:
    """Not thread-safe."""

    name = "delegates"
    interval_s = 0.25

    def __init__(self, state: MasterState, leadership: Leadership, recalls: Recalls) -> None:
        self._state, self._leadership, self._recalls, self._clock = state, leadership, recalls, leadership.clock
        self._tracked: dict[bytes, _Tracked] = {}

    def component(self) -> Component:
        return Component(
            reads={m.ListDelegations: self._list},
            interceptors=[
                Interceptor((m.AcquireDirectory,), lambda request: request.is_new, self._begin),
                Interceptor((m.FollowRecalls,), lambda _: bool(self._tracked), self._record_poll),
                Interceptor((m.ListDirectory,), _is_load, self._record_listing),
            ],
            tasks=[self],
            on_leadership=self.reset,
        )

    def reset(self) -> None:
        self._tracked.clear()

    async def _begin(self, message: m.AcquireDirectory, context: RequestContext, serve: Handler) -> m.Message:
        """Track a new delegate. `DelegationPolicy` has passed a read barrier, so a repeated request finds it."""
        if (delegate := context.caller.key_id + message.delegate) not in self._state.parts.delegates:
            address = context.peer.rpartition(":")[0]
            self._tracked[delegate] = _Tracked(message.call.session, address, self._clock.monotonic())
        return await serve(message, context)

    async def _record_poll(self, message: m.FollowRecalls, context: RequestContext, serve: Handler) -> m.Message:
        if (tracked := self._tracked.get(context.caller.key_id + message.delegate)) is not None:
            tracked.polled_s = self._clock.monotonic()
        return await serve(message, context)

    async def _record_listing(self, message: m.ListDirectory, context: RequestContext, serve: Handler) -> m.Message:
        reply, parts, delegate = await serve(message, context), self._state.parts, context.caller.key_id + message.under
        subtree = parts.delegates.subtree_of(message.path)
        if (
            not isinstance(reply, m.ListDirectoryReply)
            or subtree is None
            or parts.delegates.holders[subtree] != delegate
        ):
            return reply
        directory, tracked = node_below(parts.namespace.root, components(message.path)), self._tracked.get(delegate)
        if not isinstance(directory, Directory) or (tracked is not None and directory.inode in tracked.listed):
            return reply
        if tracked is None or tracked.is_frozen or len(tracked.listed) >= DIRECTORIES_MAX:
            self._recalls.recall_directories(delegate, is_awaited=False)
            raise Overloaded("the directory delegations of this mount are being recalled; try again")
        tracked.listed.add(directory.inode)
        if message.path != subtree and self._state.on_inode_change is not None:  # as the grant does for the top
            self._state.on_inode_change(tracked.session, [(directory.inode, "", 0)])
        return reply

    async def run_once(self) -> None:
        delegates, timeout_s = self._state.parts.delegates, m.RECALL_TIMEOUT_MS / 1000
        for delegate in self._tracked.keys() - delegates.keys():
            if self._clock.monotonic() - self._tracked[delegate].polled_s > GRANT_WITHIN_S:
                del self._tracked[delegate]
        for delegate in dict.fromkeys(delegates.holders.values()):
            tracked = self._tracked.get(delegate)
            is_silent = tracked is None or self._clock.monotonic() - tracked.polled_s > SILENT_FRACTION * timeout_s
            remaining_s = self._recalls.remaining_s(delegate)
            if not is_silent and (remaining_s is None or remaining_s > REMAINING_FRACTION * timeout_s):
                continue
            self._recalls.recall_directories(delegate, is_awaited=False)
            if tracked is not None and self._may_narrow(delegate):
                tracked.is_frozen = True
                narrow = NarrowDirectories(delegate, tuple(sorted(tracked.listed)), tracked.address)
                await self._leadership.propose_or_raise(narrow)

    def _may_narrow(self, delegate: bytes) -> bool:
        working = self._state.parts.delegates.working_sets.get(delegate)
        return working is not None and not working.is_narrowed and not working.revoked_us

    @read(m.ListDelegations, paths={}, rights=NODE_ONLY, is_counted=True)
    def _list(self, _query: m.ListDelegations) -> m.Message:
        return m.ListDelegationsReply(tuple(map(self._status, self._state.parts.delegates.values())))

    def _status(self, delegate: Delegate) -> m.DelegationStatus:
        parts, tracked = self._state.parts, self._tracked.get(delegate.id)
        working, key = (
            parts.delegates.working_sets.get(delegate.id) or WorkingSet(),
            parts.keys.get(delegate.id[:-ID_SIZE]),
        )
        is_recalled = self._recalls.remaining_s(delegate.id) is not None
        return m.DelegationStatus(
            delegate.id[-ID_SIZE:],
            "revoked" if not delegate.directories else "recalled" if is_recalled else "active",
            delegate.directories or working.subtrees,
            working.address if tracked is None else tracked.address,
            "" if key is None else key.name,
            delegate.time_us // 1000,
        )


def _is_load(query: m.ListDirectory) -> bool:
    """Return whether a mount lists a directory for its view. Its other listings start at an inode."""
    return bool(query.under) and query.path.startswith(ROOT)
