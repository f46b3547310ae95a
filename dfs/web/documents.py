"""The JSON documents that the dashboard shares with the `--json` options. dfs.cli, a higher layer, builds them."""

from __future__ import annotations

from typing import Any, NamedTuple, Protocol, TypeAlias

from dfs.client import DfsClient
from dfs.net.messages import GetClusterStatusReply
from dfs.net.parts import FileStatus, QuotaStatus, TrashEntry

Json: TypeAlias = dict[str, Any]


class ClusterSample(NamedTuple):
    document: Json  # the keys `status`, `df` and `findings`
    cluster: GetClusterStatusReply | None  # None if no leader answered
    term: int  # the highest Raft term that a master reported


class Documents(Protocol):
    """An implementation must be picklable."""

    def cluster(self, client: DfsClient) -> ClusterSample:
        """Query the cluster. An unreachable cluster is a result, not an error."""

    def file(self, status: FileStatus, path: str) -> Json: ...

    def trash_entry(self, entry: TrashEntry) -> Json: ...

    def quota(self, quota: QuotaStatus) -> Json: ...
