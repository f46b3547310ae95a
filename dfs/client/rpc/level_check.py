"""Keeps a client from using a cluster below the lowest feature level that this release supports.

Masters ignore fields that they do not know, so such a cluster could report success for a request that it has only
partly understood. Masters of this release serve nothing at such a level, and their hello identifies them. Any others
are asked for the cluster's level, once, because it never decreases.
"""

from typing import Final

from dfs.client.rpc.connections import exchange
from dfs.errors import Unsupported
from dfs.net import messages as m
from dfs.net.blocking.channel import Channel, expect
from dfs.rules.feature_level import LEVEL, LEVEL_PREVIOUS, STOP_AND_UPGRADE
from dfs.runtime.clock import Deadline

_FOR_ANY_LEVEL: Final = (m.GetClusterStatus, m.FinishUpgrade)  # needed to follow the advice of the error


class LevelCheck:
    """The check of one cluster. Thread-safe."""

    def __init__(self, cluster: str) -> None:
        self._cluster = cluster
        self._has_passed = False

    def is_due(self, channel: Channel, message: m.Message) -> bool:
        return channel.peer_level < LEVEL and not self._has_passed and not isinstance(message, _FOR_ANY_LEVEL)

    def verify(self, channel: Channel, message: m.Message, deadline: Deadline) -> None:
        """Raise `Unsupported` unless `message` may be sent, or the error of a master that cannot tell the level."""
        if not self.is_due(channel, message):
            return
        level = expect(exchange(channel, m.GetMasterStatus(), deadline), m.GetMasterStatusReply).master.state_level
        if level < LEVEL_PREVIOUS:  # this master may be behind; only now is a leader needed, which stale reads may lack
            level = expect(exchange(channel, m.GetClusterStatus(), deadline), m.GetClusterStatusReply).level
        if level < LEVEL_PREVIOUS:
            raise Unsupported(
                f"cluster {self._cluster!r} is at feature level {level}, but this client needs level {LEVEL_PREVIOUS}; "
                f"run `dfs admin finish-upgrade` if all nodes have dfs 0.{LEVEL_PREVIOUS}; "
                f"otherwise {STOP_AND_UPGRADE}"
            )
        self._has_passed = True
