"""The connection pool, cluster access parameters, read options and fork detection.

A connection (`Channel`) is either in use by one thread or idle in the pool. After an error it must be closed rather
than returned, so that a late reply cannot be mistaken for the reply to the next request.
"""

import itertools
import os
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass, replace
from pathlib import Path

from dfs.client.plan import MASTERS_MAX
from dfs.client.rpc.link import QUEUE_DELAY_S, Link
from dfs.client.settings import Settings
from dfs.config import ClusterConfig
from dfs.errors import (
    IDLE_CLOSED,
    AuthenticationFailed,
    ConfigError,
    ConnectionFailed,
    DeadlineExceeded,
    DfsError,
    InvalidArgument,
    Overloaded,
    ProtocolError,
    TokenInvalid,
)
from dfs.net.blocking.channel import Channel
from dfs.net.blocking.pacing import Bandwidth
from dfs.net.messages import PROGRESS_ID_MIN, ErrorReply, Message
from dfs.net.security.access_key import AccessKey
from dfs.net.security.auth import ClusterKey
from dfs.rules.addresses import split_proxy
from dfs.rules.formatting import size_text
from dfs.runtime.clock import NOW, SYSTEM_CLOCK, Clock, Deadline, StallTimeout
from dfs.system.host import after_fork
lazy from dfs.net.key_file import KeyFile

CONNECT_TIMEOUT_S = 2.0  # for a chunk server; short, because other replicas exist
IDLE_PER_ADDRESS_MAX = 8  # idle connections to one server
IDLE_MAX = 64  # idle connections in total
IDLE_AGE_MAX_S = 60.0  # an older idle connection may have been dropped silently
SUSPECT_AGE_S = 1.0  # the same after another connection has timed out
FRESH_S = 0.25  # a connection used this recently is not checked; the request itself detects a dead peer
CLOSE_REASON_S = 0.2  # for reading a server's last message, whose first bytes have arrived

Verify = Callable[[Channel, Deadline], None]


class KeyRefused(AuthenticationFailed, TokenInvalid):
    """A chunk server refused a revoked or rotated access key.

    It has the code of `AuthenticationFailed`, which the masters raise for such a key. Chunk servers send
    `TokenInvalid`, so programs may catch either.
    """


class ChannelPool:
    """A thread-safe connection pool. Connections for bulk data and those for other requests are pooled separately."""

    def __init__(
        self,
        key: ClusterKey,
        clock: Clock = SYSTEM_CLOCK,
        *,
        key_file: Path | None = None,
        bandwidth_max: int = 0,
        local: bool = True,
    ) -> None:
        """If the access key in `key` is refused, the pool looks for a newer generation of it in `key_file`.

        `local` permits Unix sockets, as in `Channel.connect`.
        """
        self.link = Link(has_proxy=bool(key.proxy), bandwidth=Bandwidth(bandwidth_max) if bandwidth_max else None)
        self.proxy = key.proxy
        self.connect_s = 0.0  # the shortest time that a new connection has taken, or 0 before the first one
        self.relays: dict[str, str] = {}  # by the address of a leader: the follower through which it is reached
        self._key = key
        self._key_file = key_file
        self._local = local
        self._clock = clock
        self._lock = threading.Lock()
        self._idle: dict[tuple[str, bool], list[tuple[float, Channel]]] = {}
        self._idle_count = 0
        self._is_closed = False
        self._owner = ForkGuard()

    @contextmanager
    def channel(
        self, address: str, deadline: Deadline, *, bulk: bool = False, verify: Verify | None = None
    ) -> Iterator[Channel]:
        """Borrow a connection for a `with` block. It returns to the pool on success and is closed on an error."""
        with self.lent(address, self.take(address, deadline, bulk=bulk, verify=verify), bulk=bulk) as channel:
            yield channel

    @contextmanager
    def lent(self, address: str, channel: Channel, *, bulk: bool = False) -> Iterator[Channel]:
        """Return an already borrowed connection to the pool after the `with` block, or close it on an error."""
        try:
            yield channel
        except ConnectionFailed as error:
            with closing(channel):
                raise close_reason(channel, error) from None
        except BaseException:
            channel.close()
            raise
        self.give(address, channel, bulk=bulk)

    def call(
        self, address: str, message: Message, deadline: Deadline, *, bulk: bool = False, verify: Verify | None = None
    ) -> Message:
        """Send a request as `exchange` does. Resend it if the server evicts the idle connection at that moment."""
        while True:
            try:
                with self.channel(address, deadline, bulk=bulk, verify=verify) as channel:
                    return exchange(channel, message, deadline)
            except DfsError as error:
                if IDLE_CLOSED not in error.details:
                    raise

    def take(self, address: str, deadline: Deadline, *, bulk: bool = False, verify: Verify | None = None) -> Channel:
        """Borrow a connection for exclusive use. Return it with `give`, or close it after an error.

        A new connection is passed to `verify`, which raises if it must not be used.
        """
        if (channel := self.take_idle(address, bulk=bulk)) is not None:
            return channel
        if via := self.relays.get(address):
            try:
                return self._open(address, deadline, bulk, verify, via)
            except Overloaded:
                raise
            except DfsError:
                self.set_route(address, "")
        return self._open(address, deadline, bulk, verify)

    def find_route(self, address: str, followers: Sequence[str], timeout_s: float, verify: Verify | None) -> bool:
        """Connect to a leader directly, or else through one of `followers`, and use the first route that works.

        Return whether a relay is used from now on. Each attempt has `timeout_s`.
        """
        for via in ("", *followers):
            if self._is_closed:
                break
            try:
                channel = self._open(address, Deadline.after(timeout_s), False, verify, via)
            except ConnectionFailed, DeadlineExceeded:
                continue
            except DfsError:
                if via:  # for example, the follower is overloaded
                    continue
                break  # the leader is reachable, and would refuse a relayed connection too
            self.set_route(address, via)
            self.give(address, channel)
            return bool(via)
        return False

    def set_route(self, address: str, via: str) -> None:
        """Relay new connections through `via`, or none if it is empty. Close the idle ones of the former route."""
        with self._lock:
            if self.relays.get(address, "") == via:
                return
            others = {leader: follower for leader, follower in self.relays.items() if leader != address}
            self.relays = others | {address: via} if via else others
        self.close_idle_to(address)

    def close_idle_to(self, address: str, *, bulk: bool = False) -> None:
        """Close the idle connections to a node that has failed, since each could take a whole timeout to fail too."""
        with self._lock:
            idle = self._idle.pop((address, bulk), [])
            self._idle_count -= len(idle)
        for _, channel in idle:
            channel.close()

    def close_suspects(self) -> None:
        """Close the idle connections that have not just been used, after another one has timed out.

        If this machine has slept or has a new address, all of them are dead, and each would take a whole timeout.
        """
        with self._lock:
            closing = self._evict_older(self._clock.monotonic() - SUSPECT_AGE_S)
        for channel in closing:
            channel.close()

    def _open(self, address: str, deadline: Deadline, bulk: bool, verify: Verify | None, via: str = "") -> Channel:
        step_s = deadline.remaining_s()  # for each round trip of the handshake
        step_s += QUEUE_DELAY_S if step_s and self.link.is_congested else 0.0  # a TCP connect cannot be prolonged later
        deadline = StallTimeout(time.monotonic() + step_s, step_s, None, self.link.excuse)
        began_s = time.monotonic()
        channel = self._connect(address, deadline, bulk, via)
        taken_s = time.monotonic() - began_s
        self.connect_s = min(self.connect_s or taken_s, taken_s)
        try:
            if verify is not None:
                verify(channel, deadline)
        except BaseException:
            channel.close()
            raise
        return channel

    def _connect(self, address: str, deadline: Deadline, bulk: bool, via: str) -> Channel:
        while True:
            key = self._key
            try:
                return Channel.connect(
                    address, key, deadline, bulk=bulk, via=via, bandwidth=self.link.bandwidth, local=self._local
                )
            except (AuthenticationFailed, TokenInvalid) as error:
                if self.has_newer_key(key):
                    continue
                if isinstance(error, TokenInvalid):
                    raise KeyRefused(error.message, **error.details) from None
                raise

    def has_newer_key(self, refused: ClusterKey | None) -> bool:
        """Reload the key file after a node has refused a key, and return whether new connections use another key."""
        if (rotated := _rotated(self._key.access_key, self._key_file)) is not None:
            self._key = replace(ClusterKey.from_access_key(rotated), proxy=self.proxy)
            self._close_idle()
        return refused is not None and self._key is not refused

    def close(self) -> None:
        """Close the idle connections. Borrowed connections are closed when they are returned."""
        self._is_closed = True
        self._close_idle()

    def _close_idle(self) -> None:
        with self._lock:
            idle = [channel for channels in self._idle.values() for _, channel in channels]
            self._idle.clear()
            self._idle_count = 0
        for channel in idle:
            channel.close()

    def take_idle(self, address: str, *, bulk: bool = False) -> Channel | None:
        """Borrow an idle connection as `take` does, but return None instead of opening a new one."""
        self._owner.check()
        now_s = self._clock.monotonic()
        while True:
            with self._lock:
                if self._is_closed:
                    raise InvalidArgument("this client is closed; create a new one")
                channels = self._idle.get((address, bulk))
                if not channels:
                    return None
                since, channel = channels.pop()
                self._idle_count -= 1
            # An idle connection that is readable has been closed by the peer or holds unexpected data.
            age_s = now_s - since
            if age_s < FRESH_S or (
                age_s <= IDLE_AGE_MAX_S and not channel.is_broken and not channel.wait_readable(NOW)
            ):
                return channel
            channel.close()

    def give(self, address: str, channel: Channel, *, bulk: bool = False) -> None:
        """Return a connection to the pool, or close it if it is broken, its route has changed or the pool is full."""
        now_s = self._clock.monotonic()
        with self._lock:
            # Evict expired channels first, so that servers no longer in use do not fill the pool.
            closing = self._evict_older(now_s - IDLE_AGE_MAX_S) if self._idle_count >= IDLE_MAX else []
            channels = self._idle.setdefault((address, bulk), [])
            is_full = self._idle_count >= IDLE_MAX or len(channels) >= IDLE_PER_ADDRESS_MAX
            is_rerouted = (channel.via or self.relays) and channel.via != self.relays.get(address, "")
            if is_full or is_rerouted or self._is_closed or channel.is_broken:
                closing.append(channel)
            else:
                channels.append((now_s, channel))
                self._idle_count += 1
        for old in closing:
            old.close()

    def _evict_older(self, oldest: float) -> list[Channel]:
        """Remove and return the connections that became idle before the time `oldest`."""
        assert self._lock.locked()
        taken = [channel for channels in self._idle.values() for since, channel in channels if since < oldest]
        self._idle = {
            key: fresh
            for key, channels in self._idle.items()
            if (fresh := [(since, channel) for since, channel in channels if since >= oldest])
        }
        self._idle_count -= len(taken)
        return taken


def _rotated(key: AccessKey | None, key_file: Path | None) -> AccessKey | None:
    """Return the key in `key_file` if it is a newer generation of `key`. A client never changes to another key."""
    if key is None or key_file is None:
        return None
    try:
        found = KeyFile.load(key_file).key
    except ConfigError:
        return None
    return found if (found.cluster, found.id) == (key.cluster, key.id) and found.generation > key.generation else None


next_request_id = itertools.count(PROGRESS_ID_MIN).__next__


def exchange(channel: Channel, message: Message, deadline: Deadline) -> Message:
    """Send a request and return its reply. An `ErrorReply` is returned, not raised; the connection stays usable."""
    return receive_answer(channel, message, send_call(channel, message, deadline), deadline)


def send_call(channel: Channel, message: Message, deadline: Deadline) -> int:
    """Send a request and return its ID for `receive_answer`."""
    request_id = next_request_id()
    channel.send(message, deadline, request_id=request_id)
    return request_id


def receive_answer(channel: Channel, message: Message, request_id: int, deadline: Deadline) -> Message:
    """Receive the reply to a request sent with `send_call`."""
    received = channel.receive(deadline)
    if received.request_id != request_id or received.payload_size:
        if isinstance(received.message, ErrorReply) and not received.request_id:
            raise received.message.error()  # a connection-level error, sent before the peer closes
        name = type(received.message).__name__
        raise ProtocolError(f"{channel.address} sent a {name} that does not answer {type(message).__name__}")
    return received.message


def close_reason(channel: Channel, error: ConnectionFailed) -> DfsError:
    """Return the reason that the server sent if it closed a connection because of its limits, and otherwise `error`."""
    with suppress(DfsError):
        reply = channel.receive(Deadline.after(CLOSE_REASON_S)).message if channel.wait_readable(NOW) else None
        if isinstance(reply, ErrorReply) and reply.code == Overloaded.code:
            return reply.error()
    return error


def stalled(error: DfsError, address: str, stall_s: float) -> DfsError:
    """Convert a stall timeout to `ConnectionFailed`, so that the caller fails over; return other errors unchanged."""
    if not isinstance(error, DeadlineExceeded):
        return error
    return ConnectionFailed(f"{address} made no progress within {stall_s:.3g} s ({error.message})", address=address)


def too_slow(address: str, size: int, seconds: float) -> DfsError:
    """Return the error with which a transfer leaves a server that has moved only `size` bytes in `seconds`."""
    return ConnectionFailed(f"{address} transfers only {size_text(round(size / seconds))}/s", address=address)


@dataclass(frozen=True, slots=True)
class ClusterAccess:
    """The parameters for connecting to a cluster: its name, its masters and one credential.

    `masters` lists the client addresses (host:port) of some or all masters; one reachable master is enough.
    `old_clients` is ignored.

    The credential is `secret_file` (the cluster secret), `key_file` (an access key; see `from_key_file`) or `key` (an
    access key in memory, which cannot be pickled). `root` is the directory to which the access key is confined. After
    a key is rotated, a running client reads the new secret from `key_file`.

    With `proxy`, such as `socks5://127.0.0.1:1080`, all connections go through that SOCKS5 proxy.
    """

    cluster: str
    masters: tuple[str, ...]
    secret_file: Path | None = None
    old_clients: bool = False
    key_file: Path | None = None
    key: AccessKey | None = None
    root: str = "/"
    encrypt: bool = False  # dial TLS first; without it, TLS is used once a node refuses plaintext
    proxy: str = ""

    def __post_init__(self) -> None:
        if self.proxy:
            split_proxy(self.proxy)
        if (self.secret_file is None) == (self.key_file is None and self.key is None):
            raise ConfigError(f"give either secret_file, or key_file or key, for cluster {self.cluster!r}")
        if not self.masters:
            raise ConfigError(f"no master address of cluster {self.cluster!r} is known; give at least one host:port")
        if len(self.masters) > MASTERS_MAX:
            raise ConfigError(f"too many master addresses: got {len(self.masters)}, the limit is {MASTERS_MAX}")

    @classmethod
    def from_config(cls, config: ClusterConfig) -> ClusterAccess:
        """Return the access parameters from a parsed cluster.ini."""
        addresses = tuple(master.address for master in config.masters)
        return cls(config.name, addresses, config.secret_file, encrypt=config.encrypt)

    @classmethod
    def from_key_file(cls, path: str | os.PathLike[str]) -> ClusterAccess:
        """Return the access parameters from a key file; raise `ConfigError` if it is invalid or has expired."""
        key_file = Path(path).absolute()
        found = KeyFile.load(key_file)
        return cls(found.key.cluster, found.masters, key_file=key_file, root=found.root)

    @property
    def uses_key(self) -> bool:
        """Whether the credential is an access key and not the cluster secret."""
        return self.secret_file is None

    def load_key(self) -> ClusterKey:
        """Read the credential and return the keys for opening connections; raise `ConfigError`."""
        if self.secret_file is not None:
            return replace(ClusterKey.load(self.secret_file, self.cluster, encrypt=self.encrypt), proxy=self.proxy)
        key = KeyFile.load(self.key_file).key if self.key is None and self.key_file is not None else self.key
        assert key is not None
        if key.cluster != self.cluster:
            where = f" in {self.key_file}" if self.key_file else ""
            raise ConfigError(f"the access key{where} belongs to cluster {key.cluster!r}, not to {self.cluster!r}")
        return replace(ClusterKey.from_access_key(key), proxy=self.proxy)


@dataclass(frozen=True, slots=True, kw_only=True)
class ReadRules:
    """Options for reading chunks. They affect performance only; all reads are verified against checksums.

    `local` reads replicas on this machine directly from their files, and replaces TLS to their servers with a Unix
    socket, also for writes. `hedged` sends a request to a second replica when the first is slow. `rack` is the client's
    rack ("" if unknown); replicas in that rack are preferred.
    """

    local: bool = True
    hedged: bool = True
    rack: str = ""


READ_RULES = ReadRules()


def read_rules(settings: Settings) -> ReadRules:
    """Return the read options that the user's settings select."""
    return ReadRules(local=settings.local_reads, hedged=settings.hedged_reads, rack=settings.rack or "")


_forks = 0  # fork depth since import; a PID alone is ambiguous, because a dead ancestor's PID can be reused


def fork_count() -> int:
    """Return how many forks lie between this process and the one that imported this module.

    The number distinguishes this process from all of its ancestors.
    """
    return _forks


def _forked() -> None:
    global _forks  # noqa: PLW0603
    _forks += 1


after_fork(_forked)


class ForkGuard:
    """Detects use of an object in a forked child.

    Parent and child would share connections and could receive each other's replies. They would also use the same call
    IDs, which the masters would treat as retries.
    """

    __slots__ = ("_forks", "_process")

    def __init__(self) -> None:
        self._process, self._forks = os.getpid(), _forks

    @property
    def is_here(self) -> bool:
        return self._forks == _forks and os.getpid() == self._process

    def check(self) -> None:
        """Raise `InvalidArgument` unless this process created the object."""
        if self._forks != _forks or os.getpid() != self._process:  # as `is_here`; every request checks several times
            raise InvalidArgument(
                f"this client was created by process {self._process}, before a fork; create a new one in each process"
            )
