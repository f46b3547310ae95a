"""What both drivers need of sockets: their options, the forms of addresses, listening, and the wording of errors.

After a reboot the network may come last: `LateAddresses` looks whether a daemon's addresses are there yet, and whether
its names lead to others since.
"""

from __future__ import annotations

import contextlib
import errno
import ipaddress
import socket
import struct
import time
from collections.abc import Sequence
from functools import lru_cache
from typing import Final

from dfs.clock import Deadline
from dfs.config import split_address
from dfs.errors import ConfigError, ConnectionFailed, DeadlineExceeded, DfsError
from dfs.log import get_logger
from dfs.net.resolver import NAMES, Place, is_name

KEEPALIVE_IDLE_S = 60  # then the kernel probes: a peer whose power failed does not hold a connection for ever
KEEPALIVE_INTERVAL_S = 15
KEEPALIVE_PROBES = 4
BACKLOG = 256  # connections that the kernel may hold before they are accepted
NAME_WAIT_S: Final = 10.0  # for a name where no connection's time is counted: two name servers that are waited for
PLACE_WAIT_S: Final = 2.0  # for one address while others are left: a lost packet is sent again after a second
OWN_NAME_WAIT_S: Final = 0.25  # to know whether a node is on this machine: else it is reached over the network
OWN_ADDRESS_AGE_S: Final = 30.0  # then it is looked at anew: names and addresses move
LOOK_AGAIN_S: Final = 1.0  # between two looks at an address that is not there
SAY_AGAIN_S: Final = 60.0  # between two lines in the log about it
MOVED_EVERY_S: Final = 5.0  # between two looks whether a name leads elsewhere now

_CREDENTIALS = struct.Struct("@iII")  # of SO_PEERCRED: process, user, group
# What may pass by itself: an address that comes late, one that something else lets go of, a name service that starts
_MAY_PASS: Final = frozenset({errno.EADDRNOTAVAIL, errno.EADDRINUSE, errno.ENETDOWN, errno.ENODEV})

log = get_logger(__name__)


class AddressNotReady(ConfigError):
    """One cannot listen at an address now; that may pass by itself."""


class NoRoute(ConnectionFailed):
    """This machine has no network that leads to an address; that may pass by itself."""


class NameUnknown(ConnectionFailed):
    """This machine cannot resolve the name in an address; that may pass by itself."""


def tune(sock: socket.socket, *, is_bulk: bool) -> None:
    """Set the options of a connection, or of a listening socket whose connections inherit them.

    Small frames leave at once (TCP_NODELAY). Bulk connections ask for the cubic congestion control, because BBR, which
    some systems default to, paces a loopback to a third of its speed. Buffer sizes stay with the kernel: it grows them
    to what the path needs, a fixed size would switch that off.
    """
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    for option, value in (
        ("TCP_KEEPIDLE" if hasattr(socket, "TCP_KEEPIDLE") else "TCP_KEEPALIVE", KEEPALIVE_IDLE_S),  # Linux, macOS
        ("TCP_KEEPINTVL", KEEPALIVE_INTERVAL_S),
        ("TCP_KEEPCNT", KEEPALIVE_PROBES),
    ):
        with contextlib.suppress(OSError, AttributeError):  # none of these is needed for correctness
            sock.setsockopt(socket.IPPROTO_TCP, getattr(socket, option), value)
    if is_bulk:
        with contextlib.suppress(OSError, AttributeError):
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, b"cubic")


def split_bind_address(address: str) -> tuple[str, int]:
    """Return (host, port) to listen at; unlike a configured address the port may be 0: any free one."""
    if address.endswith(":0"):
        return split_address(f"{address}1")[0], 0
    return split_address(address)


def listening_socket(address: str, *, is_bulk: bool) -> socket.socket:
    """Return a socket that listens at `host:port` (port 0: any free one); raise `ConfigError` when it cannot, and
    `AddressNotReady` when that may pass."""
    host, port = split_bind_address(address)
    place = listening_place(address)
    sock: socket.socket | None = None
    try:
        sock = socket.socket(place.family, place.kind, place.protocol)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        tune(sock, is_bulk=is_bulk)
        sock.bind(place.at(port))
        sock.listen(BACKLOG)
    except OSError as error:
        if sock is not None:
            sock.close()
        raise bind_error(address, error, place.host if is_name(host) else "") from None
    return sock


def listening_place(address: str) -> Place:
    """Return where one is to listen for `host:port`; raise as `listening_socket`."""
    host = split_bind_address(address)[0]
    try:
        return NAMES.places(host, NAME_WAIT_S)[0]
    except OSError as error:
        raise bind_error(address, error) from None
    except UnicodeError:
        raise ConfigError(f"cannot listen at {address}: that cannot be the name of a machine") from None


def places_of(address: str, deadline: Deadline) -> tuple[Place, ...]:
    """Return the places of the host in `host:port`, the best first; raise `ConnectionFailed`, or `DeadlineExceeded`
    when the name service says nothing in time."""
    wait_s = deadline.check(f"connecting to {address}")
    try:
        return NAMES.places(split_address(address)[0], wait_s)
    except (OSError, UnicodeError) as error:
        raise name_error(address, error) from None


def name_error(address: str, error: OSError | UnicodeError) -> DfsError:
    """Return our error for the name in `address`, which leads nowhere."""
    if isinstance(error, UnicodeError):  # the name service takes labels of 1 to 63 characters only
        why = "that cannot be the name of a machine; check the spelling"
        return ConnectionFailed(f"cannot connect to {address}: {why}", address=address)
    if isinstance(error, TimeoutError):
        why = "the name service has not answered yet"
        return DeadlineExceeded(
            f"the deadline passed while looking up {address}: {why}; look at /etc/resolv.conf, or use IP addresses",
            address=address,
            why=why,
        )
    return connect_error(address, error)


def share_s(seconds: float, count: int) -> float:
    """Return how long the next of `count` places may take to accept a connection, of `seconds` for all."""
    return seconds if count == 1 else min(seconds / count, PLACE_WAIT_S)


def address_text(name: object) -> str:
    """Return `host:port` of a socket name as getpeername gives it."""
    if not isinstance(name, tuple) or len(name) < 2:
        return "unknown"
    host, port = name[:2]
    return f"[{host}]:{port}" if ":" in str(host) else f"{host}:{port}"


def place_text(name: object) -> str:
    """Return the name of the accepting end of a connection, alike from its getsockname and from the peer's getpeername:
    without the interface of a link-local address, which is each machine's own word."""
    if isinstance(name, tuple):
        host = str(name[0]).partition("%")[0].removeprefix("::ffff:")  # IPv4 that came to an IPv6 socket
        return f"{host} {name[1]}"
    return name.decode(errors="surrogateescape") if isinstance(name, bytes) else str(name)  # of a Unix socket


def peer_text(sock: socket.socket) -> str:
    """Return how to call the peer of an accepted connection; raise OSError when it is gone."""
    if sock.family == socket.AF_UNIX:
        pid = _CREDENTIALS.unpack(sock.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size))[0]
        return f"process {pid} of this machine"
    return address_text(sock.getpeername())


def is_own_address(address: str, wait_s: float = OWN_NAME_WAIT_S) -> bool:
    """Whether `host:port` is of this machine (of its network namespace): only then can one listen there."""
    return _is_own(address, wait_s, int(time.monotonic() / OWN_ADDRESS_AGE_S))


@lru_cache(maxsize=1024)
def _is_own(address: str, wait_s: float, _period: int) -> bool:
    return _is_here(address, wait_s)


def _is_here(address: str, wait_s: float) -> bool:
    try:
        place = places_of(address, Deadline.after(wait_s))[0]
        with socket.socket(place.family, place.kind, place.protocol) as probe:
            probe.bind(place.at(0))
    except (OSError, DfsError):
        return False
    return True


def connect_error(address: str, error: OSError) -> DfsError:
    """Return our error for a connection that could not be made. A timeout without errno is ours: the deadline."""
    if isinstance(error, TimeoutError) and error.errno is None:
        return DeadlineExceeded(
            f"the deadline passed while connecting to {address}; is the machine up, and does a firewall drop the port?",
            address=address,
        )
    if isinstance(error, socket.gaierror):
        why = f"its name cannot be resolved ({error.strerror}); check the spelling and the name service"
        return NameUnknown(f"cannot connect to {address}: {why}", address=address)
    if isinstance(error, ConnectionRefusedError):
        why = "nobody listens there; is the daemon running?"
    elif error.errno == errno.ENETUNREACH:
        return NoRoute(
            f"cannot connect to {address}: this machine has no route to it; is its network up?", address=address
        )
    elif error.errno in (errno.EMFILE, errno.ENFILE):
        why = "this process has no free file descriptors; raise its limit (ulimit -n)"
    elif error.errno in (errno.ETIMEDOUT, errno.EHOSTUNREACH):  # the second within a network, or from a firewall
        why = "it does not answer; is the machine up, and does a firewall drop the port?"
    else:
        why = error.strerror or str(error) or type(error).__name__
    return ConnectionFailed(f"cannot connect to {address}: {why}", address=address)


def lost_error(address: str, error: OSError | None) -> DfsError:
    """Return our error for a connection that broke; `None` = the peer closed it."""
    why = "it closed the connection" if error is None else error.strerror or str(error) or type(error).__name__
    return ConnectionFailed(f"lost the connection to {address}: {why}; the node may have stopped", address=address)


def bind_error(address: str, error: OSError, found: str = "") -> ConfigError:
    """Return our error for an address that cannot be listened at; `found`: what its name led to."""
    if isinstance(error, socket.gaierror | TimeoutError):
        said = error.strerror or "no answer"
        why = (
            f"its name cannot be resolved ({said}); check the spelling in cluster.ini, /etc/hosts and the name service"
        )
        return AddressNotReady(f"cannot listen at {address}: {why}")
    if error.errno == errno.EADDRINUSE:
        why = "another process uses it; is the daemon running already, or does another cluster have it?"
    elif error.errno == errno.EADDRNOTAVAIL:
        what = f"the address {found}, to which that name leads" if found else "that address"
        why = f"this machine does not have {what}; is its network up? Else correct cluster.ini"
    elif error.errno == errno.EACCES:
        why = "ports below 1024 need more rights; choose a higher one in cluster.ini"
    else:
        why = error.strerror or str(error)
    kind = AddressNotReady if error.errno in _MAY_PASS else ConfigError
    return kind(f"cannot listen at {address}: {why}")


def is_self_connected(sock: socket.socket) -> bool:
    """Say whether TCP connected the socket to itself, as can happen at a free port of the ephemeral range."""
    return bool(sock.getsockname() == sock.getpeername())


class LateAddresses:
    """Those of one daemon. Ask `are_ready` again after LOOK_AGAIN_S, until it is so; then `have_moved`."""

    def __init__(self, addresses: Sequence[str]) -> None:
        self._missing = list(dict.fromkeys(addresses))
        self._hosts = {split_bind_address(address)[0]: address for address in addresses}
        self._said_s = -SAY_AGAIN_S
        self._began_s = time.monotonic()
        self._is_late = False
        self._on_loopback: list[str] = []  # addresses whose names led there when all was ready

    def are_ready(self) -> bool:
        """Whether one can listen at all of them; raise `ConfigError` when waiting would not help."""
        while self._missing:
            try:
                listening_socket(self._missing[0], is_bulk=False).close()
            except AddressNotReady as error:
                self._say(self._missing[0], error)
                return False
            del self._missing[0]
        if self._is_late:
            log.info("address_ready", waited_s=round(time.monotonic() - self._began_s, 1))
        for host, address in self._hosts.items():
            if found := loopback_behind(host):
                self._on_loopback.append(address)
                effect = "other machines cannot reach this node"
                way_out = "in /etc/hosts (Debian's installer writes 127.0.1.1); this node follows by itself"
                action = f"give {host} its real address {way_out}"
                log.warning("listens_on_loopback", name=host, found=found, effect=effect, action=action)
        return True

    def have_moved(self) -> bool:
        """Whether a name that led to loopback leads to another address of this machine now: one must listen there."""
        for address in self._on_loopback:
            if not loopback_behind(split_bind_address(address)[0]) and _is_here(address, NAME_WAIT_S):
                log.info("address_moved", address=address, action="beginning anew, to listen where its name leads now")
                return True
        return False

    def _say(self, address: str, error: AddressNotReady) -> None:
        self._is_late = True
        now_s = time.monotonic()
        if now_s - self._said_s >= SAY_AGAIN_S:
            self._said_s = now_s
            log.warning(
                "address_not_ready", address=address, reason=error.message, action="trying again until it works"
            )


def loopback_behind(host: str) -> str:
    """Return the loopback address that a machine's name leads to though it promises more; "" when all is well."""
    if not is_name(host) or "localhost" in host.lower():
        return ""
    try:
        found = NAMES.places(host, NAME_WAIT_S)[0].host
    except (OSError, UnicodeError):
        return ""
    return found if ipaddress.ip_address(found).is_loopback else ""
