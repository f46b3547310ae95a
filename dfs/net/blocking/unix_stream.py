"""Connections over abstract Unix sockets, which replace TLS between the processes of one machine.

The kernel keeps a Unix connection private to its two ends, so it needs no encryption if those ends are the two
processes that authenticate. The socket's name does not show that: any user can bind a free name, and relay to the real
server, which may be in another network namespace, on another machine, or started a moment later.

The proofs of the handshake therefore cover a name of the connection itself, as they cover the certificate in TLS. It
consists of the kernel's boot ID, the network namespace, the server's socket name, and a random name that the client has
bound to its own socket. Each side reads all four from its own kernel. The client accepts a proof for no other name.

- A relay in another namespace or on another machine changes the first two parts. Each side of it sees its own.
- Within one namespace, a name is bound to only one stream socket at a time. A relay must obtain the server's proof
  while the client waits for it and holds its name, so the relay's connection to the server has another name.
- A process without the credential can compute no proof. It receives only the hello, as it does from a TLS client.

In each case the client refuses the server's proof, sends neither its own nor any request, and connects over TCP. As
over TCP, root and the other holders of the same credential are trusted. Boot IDs must be unique, which does not hold
for virtual machines that were resumed from one memory image.
"""

import os
import socket
from collections.abc import Sequence
from typing import Any, Final, Self

from dfs.errors import ConnectionFailed
from dfs.net.blocking.stream import SocketStream
from dfs.net.sockets import connect_error
from dfs.rules.checksum import Buffer
from dfs.runtime.clock import Deadline
from dfs.system.boot import network_id
from dfs.system.sockets import MSG_NOSIGNAL, unix_socket

SEND_BUFFER_SIZE: Final = 1024 * 1024  # bytes; unlike that of TCP, the buffer of a Unix socket does not grow by itself


def port_name(address: str) -> str:
    """Return the name of the Unix socket that offers the same service as the TCP port at `address`."""
    return f"\0dfs/port/{address}"


class _UnixSocket(socket.socket):
    """A connected Unix socket that raises no SIGPIPE, and on the dialling side discards what the peer refuses.

    A server that evicts or refuses a connection stops reading, and then sends the reason. TCP still takes the client's
    request, but a Unix socket fails at once, before the reason is read. The next receive reports it, or the EOF.
    """

    discards = False

    def send(self, data: Any, flags: int = 0, /) -> int:
        return self.sendmsg((data,), (), flags)

    def sendmsg(self, pieces: Sequence[Buffer], extras: Any = (), flags: int = 0, /) -> int:  # type: ignore[override]
        try:
            return super().sendmsg(pieces, extras, flags | MSG_NOSIGNAL)
        except ConnectionError:
            if not self.discards:
                raise
            return sum(map(len, pieces))

    def shutdown(self, how: int, /) -> None:
        self.discards = False
        super().shutdown(how)


class UnixStream(SocketStream):
    """A connection over a Unix socket. Like a TCP connection, it carries no file descriptors."""

    is_local = True
    takes_descriptors = False

    def __init__(self, sock: socket.socket, address: str, *, is_dialled: bool = False) -> None:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, SEND_BUFFER_SIZE)
        sock = _UnixSocket(sock.family, sock.type, sock.proto, sock.detach())
        sock.discards = is_dialled
        super().__init__(sock, address)

    @classmethod
    def dial(cls, name: str, address: str, deadline: Deadline) -> Self:
        """Connect to an abstract name, which is called `address` in messages; raise like `SocketStream.connect`."""
        wait_s, sock = deadline.check(f"connecting to {address}"), None
        try:
            sock = unix_socket(takes_descriptors=cls.takes_descriptors)
            sock.settimeout(wait_s)
            sock.bind(f"\0dfs/client/{os.urandom(16).hex()}")
            sock.connect(name)
            return cls(sock, address, is_dialled=True)
        except OSError as error:
            if sock is not None:
                sock.close()
            if isinstance(error, TimeoutError | BlockingIOError):
                raise ConnectionFailed(f"{address} has too many pending connections", address=address) from None
            raise connect_error(address, error) from None

    def endpoints(self, configured: str, *, is_ours: bool) -> tuple[str, str]:  # noqa: ARG002
        """Return the name of this connection twice. The configured address would be valid for any connection."""
        try:
            own, peer = self._socket.getsockname(), self._socket.getpeername()
            server, client = (own, peer) if is_ours else (peer, own)
            name = f"Unix connection in {network_id()} from {client!r} to {server!r}"
        except OSError as error:
            self.close()
            raise self._lost(error) from None
        return name, name
