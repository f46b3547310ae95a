"""The security rules and connection limits of one listening port, shared by the blocking and the asyncio server.

A connection that was valid at its handshake becomes invalid when its secret is dropped. Each server therefore calls
`newly_invalid` periodically.

At a connection limit, the connection that has been idle longest is evicted. The server sends `EVICTED` on it and
executes no further request from it, so a client whose request crossed the eviction can simply resend it.
"""

import ipaddress
import math
import threading
import time
from collections import Counter
from collections.abc import Callable, Hashable
from typing import Final, NamedTuple

from dfs.errors import IDLE_CLOSED, AuthenticationFailed, Overloaded
from dfs.net.messages import ErrorReply
from dfs.net.messages.transport import TransportStatus
from dfs.net.security.auth import ClusterKey
from dfs.net.security.caller import Caller, KeyGate
from dfs.net.security.keyring import KeySet
from dfs.runtime.idle_queue import IdleQueue
from dfs.runtime.log import get_logger

REVIEW_S: Final = 0.5  # the interval between checks of the secret file and the open connections
PEERS_SHOWN_MAX: Final = 20  # plaintext peers in one status reply
IDLE_MIN_S: Final = 0.5  # a connection that was used more recently is not idle; clients reuse it without a check
BUSY: Final = math.inf  # the time since which a connection with a request in progress is idle
EVICTED: Final = ErrorReply(
    Overloaded.code, "the server closed this idle connection to admit another; reconnect", {IDLE_CLOSED: "yes"}
)

log = get_logger(__name__)


class Peer(NamedTuple):
    """An authenticated connection. `is_private` means TLS or a Unix socket."""

    address: str
    identity: Caller
    is_private: bool


class Eviction(NamedTuple):
    """How to evict a connection. `idle_since_s` returns a monotonic time or `BUSY`. `close` must not block."""

    idle_since_s: Callable[[], float]
    close: Callable[[], None]


NEVER_IDLE: Final = Eviction(lambda: BUSY, lambda: None)


class _OwnLimit(Overloaded):
    """One access key has reached its connection limit."""


class _KeysLimit(Overloaded):
    """All access keys together have reached their connection limit."""


def check_key_connections(server: str, own: int, own_max: int, total: int, total_max: int) -> None:
    """Raise `Overloaded` unless a key may open another connection. `Port` then tries to evict one."""
    if own >= own_max:
        raise _OwnLimit(
            f"this access key has {own_max} connections in use at the {server}, its limit; run fewer clients or "
            "threads with this key"
        )
    if total >= total_max:
        raise _KeysLimit(
            f"access keys have {total_max} connections in use at the {server}, their limit; try again later"
        )


class _Entry(NamedTuple):
    peer: Peer
    abort: Callable[[], None]
    eviction: Eviction


class Port[ConnectionT: Hashable]:
    """The authenticated connections of the port that is bound to `address`. Thread-safe."""

    def __init__(
        self, key: ClusterKey, address: str, gate: KeyGate | None = None, connections_max: float = math.inf
    ) -> None:
        self._key, self._gate, self._connections_max = key, gate or KeyGate(), connections_max
        self._is_loopback = _is_loopback(address)
        self._lock = threading.RLock()
        self._entries: dict[ConnectionT, _Entry] = {}
        self._idle: dict[Hashable, IdleQueue[ConnectionT]] = {}  # by the group of callers that has reached a limit
        self._reviewed: KeySet | None = None  # the secrets that all of `_entries` are known to satisfy

    def enter(
        self, connection: ConnectionT, peer: Peer, abort: Callable[[], None], eviction: Eviction = NEVER_IDLE
    ) -> None:
        """Register a connection and the function that aborts it, or raise the reason for refusing it."""
        if not peer.identity.is_node and not self._key.encryption.is_required and not self._is_loopback:
            raise AuthenticationFailed(
                "this node refuses access keys because it accepts plaintext connections from the network; the "
                "administrator must set encrypt = yes on all nodes"
            )
        with self._lock:
            if not peer.identity.is_node:
                self._enter_gate(connection, peer, abort)
            if len(self._entries) >= self._connections_max and not self._evict_idle("all", lambda _: True):
                self._gate.leave(connection)
                raise Overloaded(
                    f"the server has {self._connections_max} connections in use, its limit; try again later"
                )
            self._entries[connection] = _Entry(peer, abort, eviction)
            if self._problem(peer):  # the secrets changed during the handshake
                self._reviewed = None

    def _enter_gate(self, connection: ConnectionT, peer: Peer, abort: Callable[[], None]) -> None:
        caller = peer.identity
        while True:
            try:
                return self._gate.enter(connection, caller, abort, peer.address)
            except _OwnLimit:
                if not self._evict_idle(caller.key_id, lambda other: other.key_id == caller.key_id):
                    raise
            except _KeysLimit:
                if not (self._evict_idle("keys", lambda other: not other.is_node) or self._abort_excess(caller)):
                    raise

    def _evict_idle(self, group: Hashable, matches: Callable[[Caller], bool]) -> bool:
        """Close the connection of the matching callers that has been idle longest; return False if none is idle.

        `group` identifies the callers that `matches` selects.
        """

        def idle_since_s(connection: ConnectionT) -> float:
            entry = self._entries.get(connection)
            return entry.eviction.idle_since_s() if entry and matches(entry.peer.identity) else BUSY

        queue = self._idle.setdefault(group, IdleQueue(self._entries.keys, idle_since_s))
        if (found := queue.pop(time.monotonic() - IDLE_MIN_S)) is None:
            return False
        eviction = self._entries[found].eviction
        self.leave(found)
        eviction.close()
        return True

    def _abort_excess(self, caller: Caller) -> bool:
        """Abort the newest connection of the key that has the most, if that is at least two more than `caller` has.

        Otherwise a few keys could lock out all others by keeping their connections busy.
        """
        owners = {one: entry.peer.identity.key_id for one, entry in self._entries.items() if entry.peer.identity.key_id}
        counts = Counter(owners.values())
        for key_id, count in counts.most_common(1):
            if count >= counts[caller.key_id] + 2:
                connection = next(one for one in reversed(owners) if owners[one] == key_id)
                entry = self._entries[connection]
                log.info("connection_closing", peer=entry.peer.address, reason="its access key exceeds its fair share")
                self.leave(connection)
                entry.abort()
                return True
        return False

    def leave(self, connection: ConnectionT) -> None:
        """Unregister a connection, if it is registered."""
        with self._lock:
            self._gate.leave(connection)
            self._entries.pop(connection, None)

    def newly_invalid(self) -> list[ConnectionT]:
        """Reload the secret file, and return the connections that must be closed. Each is returned only once."""
        keys = self._key.ring.refresh()
        with self._lock:
            if keys is self._reviewed:
                return []
            self._reviewed = keys
            found = {one: entry.peer for one, entry in self._entries.items() if self._problem(entry.peer)}
            for connection in found:
                del self._entries[connection]
        for peer in found.values():
            log.info("connection_closing", peer=peer.address, reason=self._problem(peer))
        return list(found)

    def _problem(self, peer: Peer) -> str:
        keys, number = self._key.ring.keys, peer.identity.secret_number
        if number not in (keys.for_nodes if peer.identity.is_node else keys.for_access_keys):
            return f"secret number {number} was dropped"
        return ""

    def status(self) -> TransportStatus:
        with self._lock:
            plaintext = [entry.peer.address for entry in self._entries.values() if not entry.peer.is_private]
        keys = self._key.ring.refresh()
        return TransportStatus(
            encrypt=self._key.encryption.is_required,
            accepts_plaintext=not self._key.encryption.is_required,
            secrets=tuple((number, derived.fingerprint) for number, derived in keys.for_nodes.items()),
            plaintext_count=len(plaintext),
            plaintext_peers=tuple(plaintext[:PEERS_SHOWN_MAX]),
            key_secrets=tuple(sorted(keys.for_access_keys.keys() - keys.for_nodes.keys())),
            secrets_age_s=max(0.0, time.time() - self._key.ring.changed_s),
        )


def _is_loopback(address: str) -> bool:
    try:
        return ipaddress.ip_address(address.rpartition(":")[0].strip("[]")).is_loopback
    except ValueError:
        return False
