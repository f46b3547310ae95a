"""Mirror the snapshots of a directory to another cluster (docs/admin/backup.md)."""

from dfs.mirror.failover import Promotion, promote
from dfs.mirror.puller import PullEvents, PullResult, pull
from dfs.net.messages import Retention

__all__ = ["Promotion", "PullEvents", "PullResult", "Retention", "promote", "pull"]
