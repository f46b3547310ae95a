"""`Core`: the connections, the session and the transfer machinery that all interfaces of one client share.

It is internal. `DfsClient`, `ObjectTree` and the mount each hold one, and add their own semantics on top of it.
An import contract keeps the gateways and `dfs sync` out of this package.
"""

import math
import threading
from collections.abc import Sequence
from typing import Any, Protocol

from dfs.client.calls.attributes import creator, with_creator
from dfs.client.calls.locks import LockHolder
from dfs.client.rpc.cluster_identity import ClusterIdentity
from dfs.client.rpc.connections import READ_RULES, ChannelPool, ClusterAccess, ForkGuard, ReadRules
from dfs.client.rpc.interceptors import Interceptor
from dfs.client.rpc.master_addresses import address_file
from dfs.client.rpc.masters import Caller, Calls, Masters
from dfs.errors import InvalidArgument
from dfs.net import messages as m
from dfs.net.parts import FileStatus, NewAttributes
from dfs.runtime.clock import Deadline
lazy from dfs.client.core.transfers import Transfers
lazy from dfs.client.read.chunks import ReplicaReader
lazy from dfs.client.read.download import Download
lazy from dfs.client.rpc.leader_channel import LeaderChannel
lazy from dfs.client.write.upload import Upload

PARALLEL = 4  # default number of chunks read concurrently
PARALLEL_MAX = 32
STALE_MAX_S = 86_400.0  # upper limit of `stale_s`


def check_replication(replication: int, *, least: int = 0) -> None:
    if not least <= replication <= m.REPLICATION_MAX:
        raise InvalidArgument(f"replication must be 1 to {m.REPLICATION_MAX}, got {replication}")


class Core(Caller):
    """Thread-safe. The arguments are those of `DfsClient`.

    All requests to the leader pass through `interceptors`, the first one first. That includes the requests of uploads,
    downloads and appenders, and of every `Caller` that is made from `masters` and `calls`.

    A nonzero `bandwidth_max` limits the sum of all transfers, in bytes per second.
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
        bandwidth_max: int = 0,
    ) -> None:
        if not timeout_s > 0:
            raise InvalidArgument(f"the timeout must be positive, got {timeout_s} s")
        if not 1 <= parallel <= PARALLEL_MAX:
            raise InvalidArgument(f"the number of parallel transfers must be 1 to {PARALLEL_MAX}, got {parallel}")
        if not 0 <= stale_s <= STALE_MAX_S:
            raise InvalidArgument(f"the allowed staleness must be 0 to {STALE_MAX_S:.0f} s, got {stale_s} s")
        check_replication(replication)
        self.options: dict[str, Any] = {"timeout_s": timeout_s, "replication": replication, "parallel": parallel}
        self.options |= {"stale_s": stale_s, "reads": reads}
        self.access, self.timeout_s, self.replication = access, timeout_s, replication
        self.stale_ms = math.ceil(stale_s * 1000)  # the maximum age of the metadata that `look` may return
        self.key = access.load_key()
        self._owner = ForkGuard()
        self.pool = ChannelPool(self.key, key_file=access.key_file, bandwidth_max=bandwidth_max, local=reads.local)
        remembered = address_file(access.cluster, access.masters)
        self.masters = Masters(
            access.cluster, access.masters, self.pool, file=remembered, interceptors=interceptors, identity=identity
        )
        self.calls = Calls(self.masters, interceptors)
        super().__init__(self.masters, self.calls, timeout_s)
        self._lock = threading.Lock()
        self._transfers: Transfers | None = None
        self._leader_channel: LeaderChannel | None = None

    ask = Caller._ask
    change = Caller._change
    has_feature_level = Caller._has_feature_level

    @property
    def transfers(self) -> Transfers:
        """Created on first use, so that a command that needs only the masters does not import the data paths."""
        return self._transfers or self._load_transfers()

    def _load_transfers(self) -> Transfers:
        self._owner.check()
        with self._lock:
            self._transfers = self._transfers or Transfers(
                self.access,
                self.key,
                self.pool,
                self.masters,
                self.calls,
                timeout_s=self.timeout_s,
                parallel=self.options["parallel"],
                stale_ms=self.stale_ms,
                reads=self.options["reads"],
            )
            return self._transfers

    @property
    def reader(self) -> ReplicaReader:
        return (self._transfers or self._load_transfers()).reader

    @property
    def upload(self) -> Upload:
        return (self._transfers or self._load_transfers()).upload

    @property
    def download(self) -> Download:
        return (self._transfers or self._load_transfers()).download

    def look[T: m.Message](self, message: m.Message, reply: type[T]) -> T:
        """Send a read request to the leader, or to any master if this client allows stale reads."""
        ask = self.masters.call_any if self.stale_ms else self.masters.call
        return ask(message, reply, Deadline.after(self.timeout_s))

    def entry(self, path: str, *, with_xattrs: bool = False) -> FileStatus:
        """Return the status of an entry itself, without recalling the delegations on which only its totals depend."""
        return self.ask(m.Stat(path, is_itself=True, with_xattrs=with_xattrs, without_totals=True), m.StatReply).status

    def leader_channel(self) -> LeaderChannel:
        """Return the fast path for read requests from the running event loop. It bypasses the interceptors."""
        if self._leader_channel is None:
            self._leader_channel = LeaderChannel(self.masters, self.key)
        return self._leader_channel

    def new_attributes(self, attributes: NewAttributes | None) -> NewAttributes:
        """Return the attributes for a new file or directory; the owner defaults to the user of this process."""
        return creator() if attributes is None else with_creator(attributes)

    def close(self, locks: LockHolder) -> None:
        """Flush open appenders, then release `locks`, which may protect their files, and close all connections."""
        if not self._owner.is_here:
            return  # after a fork, closing the shared connections would break them for the parent
        try:
            if self._transfers is not None:
                self._transfers.close()
            locks.close()
            self.masters.close()
        finally:
            self.pool.close()
            if self._leader_channel is not None:
                self._leader_channel.close()


class _Client(Protocol):
    _core: Core


def core_of(client: _Client) -> Core:
    """Return the core of a client. It is not part of the public API."""
    return client._core
