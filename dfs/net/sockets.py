"""Socket helpers for both transports: options, address formats, listening sockets and error messages.

After a reboot, a daemon may start before the network. `LateAddresses` checks whether its addresses are available, and
`ListenAddress` whether a host name later moves to another address of this machine.
"""

import errno
import ipaddress
import socket
import time
from collections.abc import Sequence
from functools import lru_cache
from typing import Final

from dfs.errors import ConfigError, ConnectionFailed, DeadlineExceeded, DfsError, ProtocolError
from dfs.net.resolver import NAMES, ResolvedAddress, is_name
from dfs.rules.addresses import split_address
from dfs.runtime.clock import Deadline
from dfs.runtime.log import get_logger
from dfs.system.sockets import peer_process, request_cubic, set_keepalive

KEEPALIVE_IDLE_S = 60  # idle time before TCP keepalive probes, which detect a peer that lost power
KEEPALIVE_INTERVAL_S = 15
KEEPALIVE_PROBES = 4
BACKLOG = 256  # the listen(2) backlog
NAME_WAIT_S: Final = 10.0  # the DNS timeout when there is no deadline; enough for two name servers to time out
CONNECT_ATTEMPT_S: Final = 2.0  # the connect timeout while other addresses remain; allows one SYN retransmission
OWN_NAME_WAIT_S: Final = 0.25  # the DNS timeout for deciding whether a node is local; after it, use the network
OWN_ADDRESS_AGE_S: Final = 30.0  # how long to cache that decision, because names and addresses can change
BIND_RETRY_S: Final = 1.0  # the interval between attempts to bind an unavailable address
WARN_INTERVAL_S: Final = 60.0  # the interval between log warnings about it
MOVED_EVERY_S: Final = 5.0  # the interval between checks whether a host name resolves differently
STABLE_CHECKS: Final = 6  # consecutive checks that must agree before a daemon leaves an address that still works

# Bind errors that may be transient: the address is not configured yet, or another process still uses it.
_TRANSIENT_ERRORS: Final = frozenset({errno.EADDRNOTAVAIL, errno.EADDRINUSE, errno.ENETDOWN, errno.ENODEV})

log = get_logger(__name__)


class AddressNotReady(ConfigError):
    """An address cannot be bound at the moment. The condition may be transient."""


class NoRoute(ConnectionFailed):
    """This machine has no route to an address. The condition may be transient."""


class NameUnknown(ConnectionFailed):
    """A host name cannot be resolved. The condition may be transient."""


class PartialRecord(BlockingIOError):
    """A call has moved bytes, but has not completed the TLS records that hold the caller's data."""


def tune(sock: socket.socket, *, is_bulk: bool) -> None:
    """Set the TCP options of a connection, or of a listening socket whose connections inherit them.

    TCP_NODELAY sends small frames immediately. Bulk connections request CUBIC congestion control, because BBR, the
    default on some systems, paces loopback traffic to a third of its speed. Buffer sizes are not set, because that
    would disable the kernel's autotuning.
    """
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    set_keepalive(sock, KEEPALIVE_IDLE_S, KEEPALIVE_INTERVAL_S, KEEPALIVE_PROBES)
    if is_bulk:
        request_cubic(sock)


def split_bind_address(address: str) -> tuple[str, int]:
    """Return the host and port to bind. Unlike in the configuration, port 0 is allowed and selects a free port."""
    if address.endswith(":0"):
        return split_address(f"{address}1")[0], 0
    return split_address(address)


def listening_socket(address: str, *, is_bulk: bool) -> socket.socket:
    """Return a socket listening on `host:port`; port 0 selects a free port.

    Raise `ConfigError` on failure, or its subclass `AddressNotReady` if the failure may be transient.
    """
    host, port = split_bind_address(address)
    resolved = resolve_listen_address(address)
    sock: socket.socket | None = None
    try:
        sock = socket.socket(resolved.family, resolved.kind, resolved.protocol)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        tune(sock, is_bulk=is_bulk)
        sock.bind(resolved.at(port))
        sock.listen(BACKLOG)
    except OSError as error:
        if sock is not None:
            sock.close()
        raise bind_error(address, error, resolved.host if is_name(host) else "") from None
    return sock


def resolve_listen_address(address: str) -> ResolvedAddress:
    """Resolve the address to bind for `host:port`; raise the same errors as `listening_socket`.

    If the name has several addresses, return the first one that this machine has.
    """
    host = split_bind_address(address)[0]
    try:
        found = NAMES.resolve(host, NAME_WAIT_S)
        return next(filter(_is_local, found), found[0])
    except OSError as error:
        raise bind_error(address, error) from None
    except UnicodeError:
        raise ConfigError(f"cannot listen at {address}: invalid host name") from None


def resolve_address(address: str, deadline: Deadline) -> tuple[ResolvedAddress, ...]:
    """Resolve the host of `host:port`, preferred address first; raise `ConnectionFailed` or `DeadlineExceeded`."""
    wait_s = deadline.check(f"connecting to {address}")
    try:
        return NAMES.resolve(split_address(address)[0], wait_s)
    except (OSError, UnicodeError) as error:
        raise name_error(address, error) from None


def name_error(address: str, error: OSError | UnicodeError) -> DfsError:
    """Convert a failure to resolve the host in `address` to a `DfsError`."""
    if isinstance(error, UnicodeError):  # DNS labels must have 1 to 63 characters
        why = "invalid host name; check the spelling"
        return ConnectionFailed(f"cannot connect to {address}: {why}", address=address)
    if isinstance(error, TimeoutError):
        why = "the name service has not answered yet"
        return DeadlineExceeded(
            f"the deadline passed while looking up {address}: {why}; check /etc/resolv.conf, or use IP addresses",
            address=address,
            why=why,
        )
    return connect_error(address, error)


def connect_timeout_s(seconds: float, count: int) -> float:
    """Return the connect timeout for the next of `count` addresses, given `seconds` for all of them."""
    return seconds if count == 1 else min(seconds / count, CONNECT_ATTEMPT_S)


def address_text(name: object) -> str:
    """Format a socket address from getpeername or getsockname as `host:port`."""
    if not isinstance(name, tuple) or len(name) < 2:
        return "unknown"
    host, port = name[:2]
    return f"[{host}]:{port}" if ":" in str(host) else f"{host}:{port}"


def endpoint_text(name: object) -> str:
    """Return the name of a connection's accepting end, the same from getsockname as from the peer's getpeername.

    The scope of a link-local address is omitted, because interface names differ between machines.
    """
    if isinstance(name, tuple):
        host = str(name[0]).partition("%")[0].removeprefix("::ffff:")  # an IPv4-mapped IPv6 address
        return f"{host} {name[1]}"
    return name.decode(errors="surrogateescape") if isinstance(name, bytes) else str(name)  # a Unix socket


def peer_text(sock: socket.socket) -> str:
    """Describe the peer of an accepted connection for messages; raise `OSError` if it has disconnected."""
    if (pid := peer_process(sock)) is not None:
        return f"process {pid} on this machine"
    return address_text(sock.getpeername())


def is_own_address(address: str, wait_s: float = OWN_NAME_WAIT_S) -> bool:
    """Return whether the host of `host:port` is local, meaning that it can be bound in this network namespace."""
    return _is_own(address, wait_s, int(time.monotonic() / OWN_ADDRESS_AGE_S))


@lru_cache(maxsize=1024)
def _is_own(address: str, wait_s: float, _period: int) -> bool:
    try:
        return any(map(_is_local, resolve_address(address, Deadline.after(wait_s))))
    except DfsError:
        return False


def _is_local(resolved: ResolvedAddress) -> bool:
    try:
        with socket.socket(resolved.family, resolved.kind, resolved.protocol) as probe:
            probe.bind(resolved.at(0))
    except OSError:
        return False
    return True


def _is_loopback(resolved: ResolvedAddress) -> bool:
    return ipaddress.ip_address(resolved.host).is_loopback


def connect_error(address: str, error: OSError) -> DfsError:
    """Convert a connect failure to a `DfsError`. A timeout without an errno means that the deadline passed."""
    if isinstance(error, TimeoutError) and error.errno is None:
        return DeadlineExceeded(
            f"the deadline passed while connecting to {address}; is the machine up, and does a firewall drop the port?",
            address=address,
        )
    if isinstance(error, socket.gaierror):
        why = f"its name cannot be resolved ({error.strerror}); check the spelling and the name service"
        return NameUnknown(f"cannot connect to {address}: {why}", address=address)
    if isinstance(error, ConnectionRefusedError):
        why = "connection refused; is the daemon running?"
    elif error.errno == errno.ENETUNREACH:
        return NoRoute(
            f"cannot connect to {address}: this machine has no route to it; is its network up?", address=address
        )
    elif error.errno in (errno.EMFILE, errno.ENFILE):
        why = "this process has no free file descriptors; raise its limit (ulimit -n)"
    elif error.errno in (errno.ETIMEDOUT, errno.EHOSTUNREACH):  # the latter on a local network, or from a firewall
        why = "the host does not respond; is the machine up, and does a firewall drop the port?"
    else:
        why = error.strerror or str(error) or type(error).__name__
    return ConnectionFailed(f"cannot connect to {address}: {why}", address=address)


def lost_error(address: str, error: OSError | None) -> DfsError:
    """Return the `DfsError` for a lost connection. None means that the peer closed it."""
    why = "it closed the connection" if error is None else error.strerror or str(error) or type(error).__name__
    return ConnectionFailed(f"lost the connection to {address}: {why}; the node may have stopped", address=address)


def tls_handshake_error(error: OSError) -> DfsError:
    """Return the `DfsError` for invalid data during a TLS handshake."""
    return ProtocolError(f"the peer does not use the dfs protocol: {error.strerror}; is this another service's port?")


def bind_error(address: str, error: OSError, found: str = "") -> ConfigError:
    """Convert a bind failure to a `ConfigError`. `found` is the IP address to which the host name resolved."""
    if isinstance(error, socket.gaierror | TimeoutError):
        cause = error.strerror or "no answer"
        why = (
            f"its name cannot be resolved ({cause}); check the spelling in cluster.ini, /etc/hosts and the name service"
        )
        return AddressNotReady(f"cannot listen at {address}: {why}")
    if error.errno == errno.EADDRINUSE:
        why = "address already in use; is the daemon already running, or does another cluster use the port?"
    elif error.errno == errno.EADDRNOTAVAIL:
        what = f"the address {found}, to which that name resolves" if found else "that address"
        why = f"this machine does not have {what}; check that its network is up, or correct cluster.ini"
    elif error.errno == errno.EACCES:
        why = "ports below 1024 require privileges; choose a higher one in cluster.ini"
    else:
        why = error.strerror or str(error)
    kind = AddressNotReady if error.errno in _TRANSIENT_ERRORS else ConfigError
    return kind(f"cannot listen at {address}: {why}")


def is_self_connected(sock: socket.socket) -> bool:
    """Return whether the socket is connected to itself, which TCP allows for an unused ephemeral port."""
    return bool(sock.getsockname() == sock.getpeername())


class ListenAddress:
    """An address on which a daemon listens. Poll `has_moved` every MOVED_EVERY_S; it may block on the name service."""

    def __init__(self, address: str) -> None:
        """Record the IP address that is bound now; raise like `resolve_listen_address`."""
        self._address, self._host = address, split_bind_address(address)[0]
        self._bound = resolve_listen_address(address)
        self._absent_count = 0  # consecutive answers that had another local address instead of the bound one
        self._is_rotating = False  # the name service returns the addresses of the name one at a time

    def has_moved(self) -> bool:
        """Return whether the host name now resolves to another address of this machine, and not to the bound one.

        A daemon that no other machine can reach moves immediately. Otherwise the answer must be stable, so that
        round-robin DNS causes no restart loop. A daemon never moves from a network address to loopback.
        """
        if not is_name(self._host):
            return False
        try:
            found = NAMES.resolve(self._host, NAME_WAIT_S)
        except OSError, UnicodeError:
            return False
        if any(resolved.host == self._bound.host for resolved in found):
            self._is_rotating = self._is_rotating or self._absent_count > 0
            self._absent_count = 0
            return False
        new = next(filter(_is_local, found), None)
        if new is None or (_is_loopback(new) and not _is_loopback(self._bound)):
            return False
        self._absent_count += 1
        is_unreachable = not _is_local(self._bound) or (_is_loopback(self._bound) and not _is_loopback(new))
        if not is_unreachable and (self._is_rotating or self._absent_count < STABLE_CHECKS):
            return False
        log.info("address_moved", address=self._address, old=self._bound.host, new=new.host)
        return True


class LateAddresses:
    """Waits for the listen addresses of a daemon to become available.

    Poll `are_ready` every BIND_RETRY_S until it returns True, and poll `have_moved` after that.
    """

    def __init__(self, addresses: Sequence[str]) -> None:
        self._missing = list(dict.fromkeys(addresses))
        self._hosts = dict.fromkeys(split_bind_address(address)[0] for address in addresses)
        self._warned_s = -WARN_INTERVAL_S
        self._began_s = time.monotonic()
        self._is_late = False
        self._bound: list[ListenAddress] = []

    def are_ready(self) -> bool:
        """Return whether all addresses can be bound; raise `ConfigError` if the failure is permanent."""
        while self._missing:
            try:
                listening_socket(self._missing[0], is_bulk=False).close()
                self._bound.append(ListenAddress(self._missing[0]))
            except AddressNotReady as error:
                self._warn(self._missing[0], error)
                return False
            del self._missing[0]
        if self._is_late:
            log.info("address_ready", waited_s=round(time.monotonic() - self._began_s, 1))
        for host in self._hosts:
            if found := loopback_address_of(host):
                effect = "other machines cannot reach this node"
                advice = "in /etc/hosts (Debian's installer writes 127.0.1.1); this node then restarts automatically"
                action = f"give {host} its real address {advice}"
                log.warning("listens_on_loopback", name=host, found=found, effect=effect, action=action)
        return True

    def have_moved(self) -> bool:
        """Return whether the daemon must restart, because one of its host names has moved to another address."""
        return any(address.has_moved() for address in self._bound)

    def _warn(self, address: str, error: AddressNotReady) -> None:
        self._is_late = True
        now_s = time.monotonic()
        if now_s - self._warned_s >= WARN_INTERVAL_S:
            self._warned_s = now_s
            log.warning(
                "address_not_ready", address=address, reason=error.message, action="retrying until it is available"
            )


def loopback_address_of(host: str) -> str:
    """Return the loopback address to which a host name other than localhost resolves, or "" if it does not."""
    if not is_name(host) or "localhost" in host.lower():
        return ""
    try:
        found = NAMES.resolve(host, NAME_WAIT_S)[0].host
    except OSError, UnicodeError:
        return ""
    return found if ipaddress.ip_address(found).is_loopback else ""
