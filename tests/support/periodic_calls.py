"""The calls to the masters whose number depends on the duration of a workload, not on its operations."""

from typing import Final

from dfs.net import messages as m

# Sent on a timer, or when a reply is late.
_PERIODIC: Final = (
    m.FollowChanges,
    m.FollowRecalls,
    m.GetMasterStatus,
    m.Heartbeat,
    m.KeepLocks,
    m.KeepOpen,
    m.Ping,
    m.WatchInodes,
)
PERIODIC: Final = frozenset(kind.__name__ for kind in _PERIODIC)
