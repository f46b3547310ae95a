"""The security rules of one listening port, shared by the blocking and the asyncio server.

A connection that was valid at its handshake can become invalid: its secret is dropped, or it is in plaintext when the
upgrade that enables `encrypt = yes` is finished. Each server therefore calls `newly_invalid` periodically.
"""

from __future__ import annotations

import ipaddress
import threading
import time
from collections.abc import Callable, Hashable
from typing import Final, Generic, NamedTuple, TypeVar

from dfs.errors import AuthenticationFailed
from dfs.log import get_logger
from dfs.net.auth import ClusterKey
from dfs.net.caller import Caller, KeyGate
from dfs.net.messages.transport import TransportStatus

REVIEW_S: Final = 0.5  # the interval between checks of the secret file and the open connections
PEERS_SHOWN_MAX: Final = 20  # plaintext peers in one status reply

log = get_logger(__name__)
ConnectionT = TypeVar("ConnectionT", bound=Hashable)


class Peer(NamedTuple):
    """An authenticated connection. `is_private` means TLS or a Unix socket."""

    address: str
    identity: Caller
    is_private: bool


class Port(Generic[ConnectionT]):
    """The authenticated connections of the port that is bound to `address`. Thread-safe."""

    def __init__(self, key: ClusterKey, address: str, gate: KeyGate | None = None) -> None:
        self._key, self._gate = key, gate or KeyGate()
        self._is_loopback = _is_loopback(address)
        self._lock = threading.Lock()
        self._peers: dict[ConnectionT, Peer] = {}  # bounded by the server's connection limit
        self._reviewed: object = None  # the rules that all of `_peers` are known to satisfy

    def enter(self, connection: ConnectionT, peer: Peer, abort: Callable[[], None]) -> None:
        """Register a connection and the function that aborts it; raise the reason if its access key is refused."""
        if not peer.identity.is_node:
            if self._key.hellos.accepts_plaintext and not self._is_loopback:
                raise AuthenticationFailed(
                    "this node refuses access keys because it accepts plaintext connections from the network; the "
                    "administrator must set encrypt = yes on all nodes and finish any upgrade"
                )
            self._gate.enter(connection, peer.identity, abort)
        with self._lock:
            self._peers[connection] = peer
            if self._problem(peer):  # the rules changed during the handshake
                self._reviewed = None

    def leave(self, connection: ConnectionT) -> None:
        """Unregister a connection, if it is registered."""
        self._gate.leave(connection)
        with self._lock:
            self._peers.pop(connection, None)

    def newly_invalid(self) -> list[ConnectionT]:
        """Reload the secret file, and return the connections that must be closed. Each is returned only once."""
        rules = self._key.ring.refresh(), self._key.hellos.accepts_plaintext
        with self._lock:
            if rules == self._reviewed:
                return []
            self._reviewed = rules
            found = {connection: peer for connection, peer in self._peers.items() if self._problem(peer)}
            for connection in found:
                del self._peers[connection]
        for peer in found.values():
            log.info("connection_closing", peer=peer.address, reason=self._problem(peer))
        return list(found)

    def _problem(self, peer: Peer) -> str:
        keys, number = self._key.ring.keys, peer.identity.secret_number
        if number not in (keys.for_nodes if peer.identity.is_node else keys.for_access_keys):
            return f"secret number {number} was dropped"
        return "" if peer.is_private or self._key.hellos.accepts_plaintext else "plaintext is no longer accepted"

    def status(self) -> TransportStatus:
        with self._lock:
            plaintext = [peer.address for peer in self._peers.values() if not peer.is_private]
        keys = self._key.ring.refresh()
        return TransportStatus(
            encrypt=self._key.hellos.encrypt,
            accepts_plaintext=self._key.hellos.accepts_plaintext,
            secrets=tuple((number, derived.fingerprint) for number, derived in keys.for_nodes.items()),
            plaintext_count=len(plaintext),
            plaintext_peers=tuple(plaintext[:PEERS_SHOWN_MAX]),
            key_secrets=tuple(sorted(keys.for_access_keys.keys() - keys.for_nodes.keys())),
            secrets_age_s=max(0.0, time.time() - self._key.ring.changed_s),
            known_level=self._key.hellos.known_level(),
        )


def _is_loopback(address: str) -> bool:
    try:
        return ipaddress.ip_address(address.rpartition(":")[0].strip("[]")).is_loopback
    except ValueError:
        return False
