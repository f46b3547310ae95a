"""The objects through which one client reads and writes file content. `Core` loads this module on first use."""

from dfs.client.appender import Appender, finish_appending
from dfs.client.plan import ServerHealth
from dfs.client.read.chunks import ReplicaReader
from dfs.client.read.download import Download
from dfs.client.read.local_replicas import LocalReplicas
from dfs.client.rpc.connections import ChannelPool, ClusterAccess, ReadRules
from dfs.client.rpc.masters import Calls, Masters
from dfs.client.write.allocation import ChunkReserve
from dfs.client.write.chunks import ChunkWriter
from dfs.client.write.upload import Upload
from dfs.net.security.auth import ClusterKey


class Transfers:
    """Thread-safe. The arguments are those of `Core`, and its connections."""

    def __init__(
        self,
        access: ClusterAccess,
        key: ClusterKey,
        pool: ChannelPool,
        masters: Masters,
        calls: Calls,
        *,
        timeout_s: float,
        parallel: int,
        stale_ms: int,
        reads: ReadRules,
    ) -> None:
        self._pool, self._masters, self._timeout_s = pool, masters, timeout_s
        is_local = reads.local and not access.uses_key and not access.proxy and pool.link.bandwidth is None
        self._local = LocalReplicas(key, is_used=is_local, timeout_s=timeout_s)
        health = ServerHealth()
        self.reader = ReplicaReader(pool, health, self._local, timeout_s, rack=reads.rack, is_hedged=reads.hedged)
        writer, reserve = ChunkWriter(pool, health, timeout_s), ChunkReserve(masters, health)
        self.upload = Upload(masters, calls, timeout_s, writer, reserve, parallel, uses_key=access.uses_key)
        self.download = Download(masters, pool, self.reader, timeout_s, parallel, stale_ms)

    def appender(self, path: str, *, create: bool, identity: bytes | None, inode: int = 0, seen: int = 0) -> Appender:
        """Return an appender of records. `inode` and `seen` are the preconditions of `OpenTail`."""
        return Appender(
            self._masters,
            self._pool,
            path,
            timeout_s=self._timeout_s,
            create=create,
            identity=identity,
            inode=inode,
            seen=seen,
        )

    def close(self) -> None:
        """Flush open appenders, and close the local replica files."""
        try:
            finish_appending(self._pool)
        finally:
            self._local.close()
