"""Tells a cluster from another one that has the same name, addresses and secret, as after a reinstallation.

Such a cluster issues the same inode numbers and versions, so a client that holds any must not talk to it. A master
never changes its cluster while it runs, so one check per connection is enough.
"""

from __future__ import annotations

from collections.abc import Callable

from dfs.client.rpc.connections import exchange
from dfs.clock import Deadline
from dfs.errors import ConnectionFailed
from dfs.net import messages as m
from dfs.net.blocking.channel import Channel, expect


class ClusterIdentity:
    """The identity that all masters must have. If `known` is 0, the first one that a master reports is saved."""

    def __init__(self, known: int, save: Callable[[int], object]) -> None:
        self._known, self._save = known, save

    def verify(self, channel: Channel, deadline: Deadline) -> None:
        """Raise `ConnectionFailed` for a master of another cluster. Callers retry, since the right one may return."""
        reply = expect(exchange(channel, m.GetMasterStatus(), deadline), m.GetMasterStatusReply)
        self.learn(reply)
        if self._known and reply.identity not in (None, self._known):
            reason = (
                "it has no metadata yet" if not reply.identity else "the cluster was recreated since the mount began"
            )
            raise ConnectionFailed(f"cannot use master {channel.address}: {reason}", address=channel.address)

    def learn(self, reply: m.GetMasterStatusReply) -> None:
        if reply.identity and not self._known:
            self._known = reply.identity
            self._save(reply.identity)
