"""Tells a cluster from another one that has the same name, addresses and secret, as after a reinstallation.

Such a cluster issues the same inode numbers and revisions, so a client that holds any must not talk to it. Once a
master has an identity, it keeps it while it runs, so one check per connection is enough.
"""

import time
from collections.abc import Callable
from typing import Final

from dfs.client.rpc.connections import exchange
from dfs.errors import ConnectionFailed, NoQuorum
from dfs.net import messages as m
from dfs.net.blocking.channel import Channel, expect
from dfs.runtime.clock import Deadline
from dfs.runtime.log import get_logger

WARNING_INTERVAL_S: Final = 60.0

log = get_logger(__name__)


class ClusterIdentity:
    """The identity that all masters must have. If `known` is 0, the first one that a leader reports is saved."""

    def __init__(self, known: int, save: Callable[[int], object]) -> None:
        self._known, self._save = known, save
        self._warn_s: dict[bool, float] = {}  # by whether the master has an identity: one reason never hides the other

    def verify(self, channel: Channel, deadline: Deadline) -> None:
        """Raise for a master that may be of another cluster. Callers retry, since the right one may return."""
        reply = expect(exchange(channel, m.GetMasterStatus(), deadline), m.GetMasterStatusReply)
        self.learn(reply)
        if not self._known or reply.identity in (None, self._known):
            return
        text = f"cannot use master {channel.address}: the cluster was recreated since the mount began"
        if not reply.identity:
            text = f"master {channel.address} does not have the metadata of the mounted cluster"
        if time.monotonic() >= self._warn_s.get(bool(reply.identity), 0.0):
            self._warn_s[bool(reply.identity)] = time.monotonic() + WARNING_INTERVAL_S
            log.warning("master_refused", reason=text, todo="run `dfs status` and `dfs admin recover`")
        raise ConnectionFailed(text, address=channel.address) if reply.identity else NoQuorum(text)

    def learn(self, reply: m.GetMasterStatusReply) -> None:
        if reply.identity and reply.master.role == "leader" and not self._known:
            self._known = reply.identity
            self._save(reply.identity)
