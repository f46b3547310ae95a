"""The conditions that the health checks can report (docs/reference/messages.md).

Scripts and alert rules depend on the codes. Add new ones, but never rename one or change its meaning.
"""

import enum


class Level(enum.Enum):
    """The severity of a finding: OK needs no action, WARN is a risk, FAIL is a current failure."""

    OK = "OK"
    WARN = "WARN"
    FAIL = "FAIL"


class Effect(enum.Enum):
    """How the text and the exit code of `dfs status` reflect a finding."""

    DEGRADED = "degraded"
    NOTE = "note"
    NONE = "-"


_WARN, _FAIL = Level.WARN, Level.FAIL
_DEGRADED, _NOTE, _NONE = Effect.DEGRADED, Effect.NOTE, Effect.NONE


class Code(enum.Enum):
    """A condition: its stable name (`text`), its category in `dfs doctor` (`topic`), its severity and its effect."""

    def __init__(self, text: str, topic: str, level: Level, effect: Effect) -> None:
        self.text, self.topic, self.level, self.effect = text, topic, level, effect

    # metadata
    ROLLED_BACK = "rolled_back", "state", _FAIL, _DEGRADED
    STATE_MISSING = "state_missing", "state", _FAIL, _DEGRADED
    STATE_UNCONFIRMED = "state_unconfirmed", "state", _FAIL, _DEGRADED
    MASTERS_EMPTY = "masters_empty", "state", _FAIL, _DEGRADED
    NEWER_COPY_KEPT = "newer_copy_kept", "state", _WARN, _NOTE
    STRAY_REPLICAS = "stray_replicas", "state", _WARN, _NOTE
    BACKUP_DISABLED = "backup_disabled", "backup", _WARN, _NONE
    BACKUP_FAILING = "backup_failing", "backup", _WARN, _NONE
    SCHEDULE_FAILING = "schedule_failing", "schedule", _FAIL, _DEGRADED
    SCHEDULE_LATE = "schedule_late", "schedule", _WARN, _DEGRADED
    MIRROR_STALE = "mirror_stale", "mirror", _FAIL, _DEGRADED
    MIRROR_PARTIAL = "mirror_partial", "mirror", _FAIL, _DEGRADED
    MIRROR_DAMAGED = "mirror_damaged", "mirror", _FAIL, _DEGRADED
    MIRROR_SOURCE_LOST = "mirror_source_lost", "mirror", _WARN, _NOTE
    MIRROR_LOCAL_CHANGES = "mirror_local_changes", "mirror", _WARN, _NONE
    CHANGES_REJECTED = "changes_rejected", "mount", _WARN, _NOTE

    # masters
    NO_LEADER = "no_leader", "quorum", _FAIL, _DEGRADED
    LEADER_UNRESPONSIVE = "leader_unresponsive", "servers", _FAIL, _DEGRADED
    ELECTION_BLOCKED = "election_blocked", "quorum", _FAIL, _NONE
    QUORUM_REDUCED = "quorum_reduced", "quorum", _WARN, _NONE
    MASTER_DOWN = "master_down", "quorum", _WARN, _DEGRADED
    MASTER_REJECTS_CLIENT = "master_rejects_client", "quorum", _WARN, _DEGRADED
    MASTER_NOT_VOTING = "master_not_voting", "journal", _WARN, _DEGRADED
    MASTER_STATE_DIFFERS = "master_state_differs", "state", _FAIL, _DEGRADED
    CHECKSUMS_DISPUTED = "checksums_disputed", "state", _FAIL, _DEGRADED
    MASTER_ISOLATED = "master_isolated", "quorum", _FAIL, _DEGRADED
    MASTER_LAGGING = "master_lagging", "journal", _WARN, _NONE
    MASTER_DISK_HANGING = "master_disk_hanging", "disk", _FAIL, _DEGRADED
    MASTER_DISK_FULL = "master_disk_full", "disk", _FAIL, _DEGRADED
    AUDIT_LOG_BLOCKED = "audit_log_blocked", "disk", _FAIL, _DEGRADED
    MASTER_DISK_LOW = "master_disk_low", "disk", _WARN, _NOTE
    CHECKPOINTS_FAILING = "checkpoints_failing", "journal", _WARN, _NONE

    # chunk servers
    NO_SERVERS = "no_servers", "servers", _WARN, _DEGRADED
    SERVER_UNREGISTERED = "server_unregistered", "servers", _WARN, _NOTE
    SERVER_DEAD = "server_dead", "servers", _FAIL, _DEGRADED
    SERVER_LATE = "server_late", "servers", _WARN, _DEGRADED
    SERVER_STARTING = "server_starting", "servers", _WARN, _DEGRADED
    SERVER_SLOW = "server_slow", "servers", _WARN, _DEGRADED
    SERVER_TWIN = "server_twin", "servers", _WARN, _DEGRADED
    SERVER_AVOIDED = "server_avoided", "servers", _WARN, _NOTE
    SERVER_OFFLINE = "server_offline", "servers", _WARN, _NONE
    SERVER_UNREACHABLE = "server_unreachable", "servers", _FAIL, _DEGRADED
    SERVER_DROPS_LARGE_PACKETS = "server_drops_large_packets", "servers", _FAIL, _DEGRADED
    SERVER_UNREACHABLE_FROM_CLIENT = "server_unreachable_from_client", "ports", _FAIL, _DEGRADED
    DISK_FAILED = "disk_failed", "disk", _FAIL, _DEGRADED
    DISK_HANGING = "disk_hanging", "disk", _FAIL, _DEGRADED
    DISK_FULL = "disk_full", "disk", _WARN, _DEGRADED
    DISK_DRAINING = "disk_draining", "disk", Level.OK, _NOTE
    DISK_DRAIN_BLOCKED = "disk_drain_blocked", "disk", _WARN, _NOTE
    DISK_SLOW = "disk_slow", "disk", _WARN, _NONE
    REPLICAS_CORRUPT = "replicas_corrupt", "disk", _WARN, _NONE
    SCRUB_OVERDUE = "scrub_overdue", "disk", _WARN, _NOTE

    # chunks
    LIMIT_REACHED = "limit_reached", "space", _FAIL, _DEGRADED
    CLUSTER_FULL = "cluster_full", "space", _FAIL, _DEGRADED
    TRASH_EXPIRED_EARLY = "trash_expired_early", "space", _WARN, _NOTE
    VERSIONS_NEVER_EXPIRE = "versions_never_expire", "space", _WARN, _NONE
    FILES_UNLOCKED = "files_unlocked", "locks", _WARN, _NONE
    COMPLIANCE_UNRESTRICTED = "compliance_unrestricted", "locks", _WARN, _NONE
    CHUNKS_MISSING = "chunks_missing", "chunks", _FAIL, _DEGRADED
    CHUNKS_DAMAGED = "chunks_damaged", "chunks", _FAIL, _DEGRADED
    CHUNKS_UNDER_REPLICATED = "chunks_under_replicated", "chunks", _WARN, _DEGRADED
    CHUNKS_SINGLE_REPLICA = "chunks_single_replica", "chunks", _WARN, _DEGRADED
    CHUNKS_SINGLE_RACK = "chunks_single_rack", "chunks", _WARN, _DEGRADED
    CHUNKS_WITHOUT_REDUNDANCY = "chunks_without_redundancy", "chunks", _WARN, _NOTE
    TAILS_UNDER_REPLICATED = "tails_under_replicated", "chunks", _WARN, _DEGRADED
    REPLICAS_UNCHECKED = "replicas_unchecked", "chunks", _WARN, _DEGRADED
    REPAIR_BLOCKED = "repair_blocked", "repair", _FAIL, _NONE

    # erasure coding
    GROUPS_UNASSESSED = "groups_unassessed", "erasure", _WARN, _DEGRADED
    GROUPS_DEGRADED = "groups_degraded", "erasure", _WARN, _DEGRADED
    GROUPS_MISPLACED = "groups_misplaced", "erasure", _WARN, _DEGRADED
    GROUPS_REPLICATED = "groups_replicated", "erasure", _WARN, _NOTE
    CODEC_UNUSABLE = "codec_unusable", "erasure", _FAIL, _DEGRADED
    ERASURE_BLOCKED = "erasure_blocked", "erasure", _WARN, _NOTE

    # clocks
    CLOCK_SKEW = "clock_skew", "clocks", _WARN, _NOTE
    CLOCK_WRONG = "clock_wrong", "clocks", _FAIL, _DEGRADED
    CLIENT_CLOCK_WRONG = "client_clock_wrong", "clocks", _FAIL, _NOTE
    CLUSTER_TIME_AHEAD = "cluster_time_ahead", "clocks", _FAIL, _DEGRADED

    # any node
    NODE_UNREACHABLE = "node_unreachable", "ports", _FAIL, _NONE
    NODE_REJECTS_CLIENT = "node_rejects_client", "ports", _FAIL, _NONE
    NODE_MISMATCH = "node_mismatch", "ports", _FAIL, _NONE
    RAFT_PORT_UNREACHABLE = "raft_port_unreachable", "ports", _WARN, _NONE
    MASTERS_TOO_OLD = "masters_too_old", "upgrade", _FAIL, _DEGRADED
    VERSIONS_DIFFER = "versions_differ", "versions", _WARN, _NONE
    NODES_OUTDATED = "nodes_outdated", "upgrade", _WARN, _NOTE
    UPGRADE_UNFINISHED = "upgrade_unfinished", "upgrade", _WARN, _NOTE
    PLAINTEXT_ACCEPTED = "plaintext_accepted", "tls", _WARN, _NONE
    UNEXPECTED_ERRORS = "unexpected_errors", "errors", _WARN, _NONE

    # configuration
    CONFIG_UNUSABLE = "config_unusable", "config", _FAIL, _NONE
    CONFIG_UNUSUAL = "config_unusual", "config", _WARN, _NONE
    CONFIG_AMBIGUOUS = "config_ambiguous", "config", _WARN, _NONE
    CONFIG_OUTDATED = "config_outdated", "config", _WARN, _NONE
    CONFIG_LACKS_LEADER = "config_lacks_leader", "config", _FAIL, _NONE
    FSYNC_DISABLED = "fsync_disabled", "fsync", _WARN, _NONE
    ENCRYPTION_DISABLED = "encryption_disabled", "tls", _WARN, _NONE
    MASTERS_SHARE_MACHINE = "masters_share_machine", "layout", _WARN, _NONE
    SERVERS_SHARE_MACHINE = "servers_share_machine", "layout", _WARN, _NONE
    SINGLE_RACK = "single_rack", "layout", _WARN, _NONE
    RACKS_CONFLICT = "racks_conflict", "layout", _WARN, _NONE
    NO_SPARE_SERVER = "no_spare_server", "layout", _WARN, _NONE
    SECRET_UNUSABLE = "secret_unusable", "secret", _FAIL, _NONE
    SECRET_REPLACEABLE = "secret_replaceable", "secret", _WARN, _NONE
    SECRET_EDITED = "secret_edited", "secret", _WARN, _NONE
    KEY_UNUSABLE = "key_unusable", "key", _FAIL, _NONE
    BUCKET_SETTING_INACTIVE = "bucket_setting_inactive", "s3", _WARN, _NONE
    BUCKET_PUBLICLY_WRITABLE = "bucket_publicly_writable", "s3", _WARN, _NONE

    # the local machine
    DIRECTORY_UNUSABLE = "directory_unusable", "disk", _FAIL, _NONE
    DIRECTORY_FULL = "directory_full", "disk", _FAIL, _NONE
    DIRECTORY_NEARLY_FULL = "directory_nearly_full", "disk", _WARN, _NONE
    DIRECTORIES_SHARE_DISK = "directories_share_disk", "disk", _WARN, _NONE
    SERVERS_SHARE_DISK = "servers_share_disk", "disk", _WARN, _NONE
    INODES_LOW = "inodes_low", "disk", _WARN, _NONE
    FSYNC_NOT_DURABLE = "fsync_not_durable", "fsync", _FAIL, _NONE
    FSYNC_DOUBTFUL = "fsync_doubtful", "fsync", _WARN, _NONE
    FSYNC_SLOW = "fsync_slow", "fsync", _WARN, _NONE
    OPEN_FILE_LIMIT_LOW = "open_file_limit_low", "limits", _WARN, _NONE
    OVERCOMMIT_DISABLED = "overcommit_disabled", "memory", _WARN, _NONE
    SWAP_ENABLED = "swap_enabled", "memory", _WARN, _NONE
    HOST_IS_LOOPBACK = "host_is_loopback", "ports", _WARN, _NONE
