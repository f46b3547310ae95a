"""Counts the chunks of an in-process cluster: the replicas on its chunk servers, and the inline chunks."""

from tests.support.in_process.cluster import MemoryCluster


def stored_count(cluster: MemoryCluster) -> int:
    return sum(len(list(server.store.handles())) for server in cluster.chunk_servers)


def held(cluster: MemoryCluster) -> int:
    """Return the number of inline chunks in the leader's state."""
    return len(cluster.master(cluster.group.leader or "").state.parts.chunks.inline)
