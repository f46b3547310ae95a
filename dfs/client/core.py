"""`Core`: the connections, the session and the transfer machinery that all interfaces of one client share.

It is internal. `DfsClient`, `ObjectTree` and the mount each hold one, and add their own semantics on top of it.
"""

from __future__ import annotations

import contextlib
import math
from collections.abc import Sequence
from typing import TYPE_CHECKING, TypeVar

from dfs.client.appender import Appender, finish_appending
from dfs.client.calls.attributes import creator, with_creator
from dfs.client.calls.locks import LockHolder
from dfs.client.legacy.merging import InlineMerge, random_page
from dfs.client.plan import ServerHealth
from dfs.client.read.adoption import adopt
from dfs.client.read.chunks import ReplicaReader
from dfs.client.read.download import Download
from dfs.client.read.local_replicas import LocalReplicas
from dfs.client.read.open_file import DfsFile
from dfs.client.rpc.cluster_identity import ClusterIdentity
from dfs.client.rpc.connections import READ_RULES, ChannelPool, ClusterAccess, ForkGuard, ReadRules
from dfs.client.rpc.interceptors import Interceptor
from dfs.client.rpc.master_addresses import address_file
from dfs.client.rpc.masters import Caller, Calls, Masters
from dfs.client.write.allocation import ChunkReserve
from dfs.client.write.chunks import ChunkWriter
from dfs.client.write.upload import Upload
from dfs.clock import Deadline
from dfs.errors import DfsError
from dfs.feature_level import LEVEL_EXTENT_PAGES
from dfs.net import messages as m
from dfs.net.parts import FileStatus, NewAttributes

if TYPE_CHECKING:
    from dfs.client.rpc.leader_channel import LeaderChannel

PARALLEL = 4  # default number of chunks read concurrently
T = TypeVar("T", bound=m.Message)


class Core(Caller):
    """Thread-safe. The arguments are those of `DfsClient`, which validates them.

    All requests to the leader pass through `interceptors`, the first one first. That includes the requests of uploads,
    downloads and appenders, and of every `Caller` that is made from `masters` and `calls`.
    """

    def __init__(
        self,
        access: ClusterAccess,
        *,
        timeout_s: float,
        replication: int = 0,
        parallel: int = PARALLEL,
        stale_s: float = 0.0,
        reads: ReadRules = READ_RULES,
        interceptors: Sequence[Interceptor] = (),
        identity: ClusterIdentity | None = None,
    ) -> None:
        self.access, self.timeout_s, self.replication = access, timeout_s, replication
        self.stale_ms = math.ceil(stale_s * 1000)  # the maximum age of the metadata that `look` may return
        self.key = access.load_key()
        self._owner = ForkGuard()
        self.pool = ChannelPool(self.key, key_file=access.key_file)
        self._local = LocalReplicas(self.key, is_used=reads.local and not access.uses_key, timeout_s=timeout_s)
        remembered = address_file(access.cluster, access.masters)
        self.masters = Masters(
            access.cluster, access.masters, self.pool, file=remembered, interceptors=interceptors, identity=identity
        )
        self.calls = Calls(self.masters, interceptors)
        super().__init__(self.masters, self.calls, timeout_s)
        health = ServerHealth()
        self.reader = ReplicaReader(self.pool, health, self._local, timeout_s, rack=reads.rack, is_hedged=reads.hedged)
        writer, reserve = ChunkWriter(self.pool, health, timeout_s), ChunkReserve(self.masters, health)
        self.upload = Upload(self.masters, self.calls, timeout_s, writer, reserve, parallel, not access.old_clients)
        self.download = Download(self.masters, self.pool, self.reader, timeout_s, parallel, self.stale_ms)
        self._merge = InlineMerge(self.download, self.upload)
        self._leader_channel: LeaderChannel | None = None

    ask = Caller._ask
    change = Caller._change
    has_feature_level = Caller._has_feature_level
    knows_feature_level = Caller._knows_feature_level
    require_attributes = Caller._require_attributes

    def look(self, message: m.Message, reply: type[T]) -> T:
        """Send a read request to the leader, or to any master if this client allows stale reads."""
        ask = self.masters.call_any if self.stale_ms else self.masters.call
        return ask(message, reply, Deadline.after(self.timeout_s))

    def entry(self, path: str, *, with_xattrs: bool = False) -> FileStatus:
        """Return the status of an entry itself, without recalling the delegations on which only its totals depend."""
        return self.ask(m.Stat(path, is_itself=True, with_xattrs=with_xattrs, without_totals=True), m.StatReply).status

    def leader_channel(self) -> LeaderChannel:
        """Return the fast path for read requests from the running event loop. It bypasses the interceptors."""
        if self._leader_channel is None:
            from dfs.client.rpc.leader_channel import LeaderChannel  # noqa: PLC0415 - loads `asyncio`

            self._leader_channel = LeaderChannel(self.masters, self.key)
        return self._leader_channel

    def new_attributes(self, attributes: NewAttributes | None) -> NewAttributes:
        """Return the attributes for a new file or directory; the owner defaults to the user of this process."""
        if attributes is None:
            return creator()
        if attributes.xattrs:  # at feature level 1 a mode may be dropped silently, but extended attributes may not
            self.require_attributes()
        return with_creator(attributes)

    def appender(self, path: str, *, create: bool, identity: bytes | None, inode: int = 0, seen: int = 0) -> Appender:
        """Return an appender of records. `inode` and `seen` are the preconditions of `OpenTail`."""
        return Appender(
            self.masters,
            self.pool,
            path,
            timeout_s=self.timeout_s,
            create=create,
            identity=identity,
            inode=inode,
            seen=seen,
        )

    def adopt(self, file: DfsFile) -> DfsFile:
        """Return a reader with this client's cluster secret for a sealed file that an access key has opened."""
        return adopt(file, self.download, self.key)

    def merged(self, path: str, status: FileStatus) -> FileStatus:
        """Below feature level 3, merge some extents of a file that a write left fragmented. Return its status."""
        if self._merge.is_due(status):
            # The write has succeeded, so a compaction error must not make the caller retry it. On a conflict, return
            # the status of this write: a later version would include changes that the caller has not seen.
            with contextlib.suppress(DfsError):
                if not self.has_feature_level(LEVEL_EXTENT_PAGES):
                    return self._merge.merge(path, status, self.ask(random_page(path, status), m.LocateReply))
        return status

    def close(self, locks: LockHolder) -> None:
        """Flush open appenders, then release `locks`, which may protect their files, and close all connections."""
        if not self._owner.is_here:
            return  # after a fork, closing the shared connections would break them for the parent
        try:
            finish_appending(self.pool)
            locks.close()
            self.masters.close()
        finally:
            self.pool.close()
            self._local.close()
            if self._leader_channel is not None:
                self._leader_channel.close()
