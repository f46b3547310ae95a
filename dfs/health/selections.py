"""The codes that each consumer of the health model acts on.

`dfs status` selects by `Code.effect`. `dfs doctor` and the dashboard show every finding.
docs/reference/messages.md marks the codes that the masters export as metrics.
"""

from typing import Final

from dfs.health.codes import Code

_LEADER: Final = frozenset({Code.NO_LEADER, Code.LEADER_UNRESPONSIVE})
_MASTER: Final = frozenset(
    {
        Code.MASTER_DOWN,
        Code.MASTER_REJECTS_CLIENT,
        Code.MASTER_NOT_VOTING,
        Code.MASTER_ISOLATED,
        Code.MASTER_STATE_DIFFERS,
    }
)
_HEARTBEAT: Final = frozenset({Code.SERVER_DEAD, Code.SERVER_LATE, Code.SERVER_STARTING, Code.SERVER_OFFLINE})
_NETWORK: Final = frozenset({Code.SERVER_UNREACHABLE, Code.SERVER_DROPS_LARGE_PACKETS})
_METADATA: Final = frozenset({Code.ROLLED_BACK, Code.STATE_MISSING})
_UNREADABLE: Final = frozenset({Code.CHUNKS_MISSING, Code.CHUNKS_DAMAGED})

# `dfs status` prints the fix for these, because the obvious reaction would not help or would lose data.
STATUS_EXPLAINS: Final = (
    _METADATA
    | _NETWORK
    | {
        Code.STATE_UNCONFIRMED,
        Code.MASTERS_EMPTY,
        Code.MASTER_STATE_DIFFERS,
        Code.CHECKSUMS_DISPUTED,
        Code.MASTER_DISK_HANGING,
        Code.MASTER_DISK_FULL,
        Code.SERVER_UNREACHABLE_FROM_CLIENT,
        Code.SERVER_TWIN,
        Code.CLUSTER_TIME_AHEAD,
        Code.CODEC_UNUSABLE,
        Code.LIMIT_REACHED,
    }
)

# `dfs up` waits until none of these concerns the leader or a node that it has started.
UP_AWAITS: Final = (
    _LEADER
    | _MASTER
    | _HEARTBEAT
    | {
        Code.MASTERS_EMPTY,
        Code.MASTERS_TOO_OLD,
        Code.SERVER_UNREGISTERED,
        Code.NODE_UNREACHABLE,
        Code.NODE_REJECTS_CLIENT,
    }
)

# `dfs up` then waits a few seconds for the leader to end these, and reports the same verdict as `dfs status`.
ASSESSMENT_PENDING: Final = frozenset({Code.REPLICAS_UNCHECKED, Code.GROUPS_UNASSESSED})

# `ClusterUnderTest.wait_settled` also waits until none of these concerns a running node.
SETTLED_AWAITS: Final = _NETWORK | {Code.SERVER_SLOW}

# `dfs chaos` injects no fault while one of these has another cause than its own faults. A slow server is still a
# working replica, and the load of a run can make one slow.
CHAOS_AWAITS: Final = (_LEADER | _MASTER | _HEARTBEAT | _NETWORK | _UNREADABLE) | {
    Code.NO_SERVERS,
    Code.DISK_FAILED,
    Code.CHUNKS_UNDER_REPLICATED,
    Code.GROUPS_UNASSESSED,
}

# `dfs chaos` also refuses to start with one of these.
CHAOS_REFUSES: Final = _METADATA | {Code.CHECKSUMS_DISPUTED, Code.MASTER_DISK_HANGING, Code.MASTER_DISK_FULL}

# Every master exports these about itself.
MASTER_EXPORTS: Final = frozenset(
    {
        Code.CHECKSUMS_DISPUTED,
        Code.MASTER_DISK_HANGING,
        Code.MASTER_DISK_FULL,
        Code.MASTER_DISK_LOW,
        Code.MASTER_STATE_DIFFERS,
        Code.CHECKPOINTS_FAILING,
    }
)

# The leader also exports these, which need no reply from another master.
LEADER_EXPORTS: Final = (_METADATA | _HEARTBEAT | _NETWORK | _UNREADABLE) | {
    Code.STATE_UNCONFIRMED,
    Code.NEWER_COPY_KEPT,
    Code.STRAY_REPLICAS,
    Code.BACKUP_DISABLED,
    Code.BACKUP_FAILING,
    Code.SCHEDULE_FAILING,
    Code.SCHEDULE_LATE,
    Code.MIRROR_STALE,
    Code.MIRROR_PARTIAL,
    Code.MIRROR_DAMAGED,
    Code.MIRROR_SOURCE_LOST,
    Code.MIRROR_LOCAL_CHANGES,
    Code.NO_SERVERS,
    Code.SERVER_SLOW,
    Code.SERVER_AVOIDED,
    Code.SERVER_TWIN,
    Code.DISK_FAILED,
    Code.DISK_HANGING,
    Code.DISK_FULL,
    Code.DISK_DRAIN_BLOCKED,
    Code.SCRUB_OVERDUE,
    Code.AUDIT_LOG_BLOCKED,
    Code.LIMIT_REACHED,
    Code.CLUSTER_FULL,
    Code.TRASH_EXPIRED_EARLY,
    Code.CHUNKS_UNDER_REPLICATED,
    Code.CHUNKS_SINGLE_REPLICA,
    Code.CHUNKS_SINGLE_RACK,
    Code.CHUNKS_WITHOUT_REDUNDANCY,
    Code.TAILS_UNDER_REPLICATED,
    Code.REPAIR_BLOCKED,
    Code.GROUPS_DEGRADED,
    Code.GROUPS_MISPLACED,
    Code.GROUPS_REPLICATED,
    Code.CODEC_UNUSABLE,
    Code.ERASURE_BLOCKED,
    Code.CLOCK_SKEW,
    Code.CLOCK_WRONG,
    Code.CLUSTER_TIME_AHEAD,
}
