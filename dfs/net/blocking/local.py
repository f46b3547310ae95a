"""The listening Unix sockets of a chunk server. dfs.net.blocking.unix_stream says why they need no TLS.

The local socket passes file descriptors to holders of the cluster secret. Its name contains the server ID. The other
socket, that of a `DualListener`, is a second entrance to the TCP port. Its name contains that port's address.

Both names are in the abstract namespace. A killed daemon therefore leaves no file behind, and path length limits do not
apply. A client in another network namespace or on another machine fails to connect, and falls back to TCP.
"""

import contextlib
import os
import selectors

from dfs.errors import ConfigError, ProtocolError
from dfs.net.blocking.channel import Channel, dialled_stream
from dfs.net.blocking.listener import STOP_POLL_S, Listener
from dfs.net.blocking.stream import SocketStream
from dfs.net.blocking.unix_stream import UnixStream, port_name
from dfs.net.security.auth import ClusterKey
from dfs.net.sockets import BACKLOG
from dfs.rules.ids import ServerId, id_text
from dfs.runtime.clock import Deadline
from dfs.system.boot import boot_id
from dfs.system.sockets import receive_with_descriptors, unix_socket


def _shown(server_id: ServerId) -> str:
    return f"the local socket of server {id_text(server_id)}"


def _name(server_id: ServerId) -> str:
    return f"\0dfs/{id_text(server_id)}"


class LocalStream(UnixStream):
    """A stream that can receive file descriptors. It holds at most one, so a peer cannot exhaust them."""

    takes_descriptors = True
    _descriptor: int | None = None

    def endpoints(self, configured: str, *, is_ours: bool) -> tuple[str, str]:
        """Let the server also accept the name that clients of 0.7.0 prove, which covers only the socket and machine."""
        name = super().endpoints(configured, is_ours=is_ours)[0]
        return name, f"{self.endpoint(is_ours=True)} on boot {boot_id()}" if is_ours else name

    def _receive_some(self, buffer: memoryview, flags: int = 0) -> int:
        count, fds = receive_with_descriptors(self._socket, buffer, flags)
        if fds:
            self._keep(fds)
        return count

    def _keep(self, came: list[int]) -> None:
        """Store a received descriptor. If more than one would be pending, close them all and raise `ProtocolError`."""
        waiting = [*came, *([] if self._descriptor is None else [self._descriptor])]
        self._descriptor = None
        if len(waiting) == 1:
            (self._descriptor,) = waiting
            return
        for fd in waiting:
            os.close(fd)
        self.is_broken = True
        raise ProtocolError(f"{self.address} sent a file descriptor while another was still pending")

    def take_descriptor(self) -> int | None:
        fd, self._descriptor = self._descriptor, None
        return fd

    def close(self) -> None:
        if (fd := self.take_descriptor()) is not None:
            with contextlib.suppress(OSError):
                os.close(fd)
        super().close()


class UnixListener(Listener):
    """A listening Unix socket. `address` is its name in messages."""

    stream_type: type[UnixStream] = UnixStream

    def __init__(self, name: str, address: str) -> None:
        """Listen on an abstract name; raise `ConfigError` on failure."""
        self._socket = unix_socket(takes_descriptors=self.stream_type.takes_descriptors)
        try:
            self._socket.bind(name)
            self._socket.listen(BACKLOG)
        except OSError as error:
            self._socket.close()
            raise ConfigError(f"cannot open {address}: {error.strerror or error}") from None
        self._socket.settimeout(STOP_POLL_S)
        self.address = self.configured = address


class LocalListener(UnixListener):
    """A listening Unix socket whose connections can carry file descriptors."""

    stream_type = LocalStream

    @classmethod
    def open(cls, server_id: ServerId) -> LocalListener:
        """Listen on a chunk server's Unix socket for local reads; raise `ConfigError` on failure."""
        return cls(_name(server_id), _shown(server_id))


class DualListener(Listener):
    """A TCP port with a Unix socket for clients on this machine.

    To `serve_forever` they are one port, so the same handler, limits and rules for access keys apply to both.
    """

    def __init__(self, tcp: Listener) -> None:
        """Take over `tcp`. If the Unix socket cannot be opened, raise `ConfigError` and leave `tcp` open."""
        super().__init__(tcp._socket, tcp.configured)
        self._unix = UnixListener(port_name(tcp.configured), f"the Unix socket for {tcp.configured}")
        self._selector = selectors.PollSelector()
        for listener in tcp, self._unix:
            self._selector.register(listener._socket, selectors.EVENT_READ, listener)
        self._ready: list[Listener] = []  # each gets a turn before the next poll

    def accept(self) -> SocketStream | None:
        self._ready = self._ready or [key.data for key, _ in self._selector.select(STOP_POLL_S)]
        return self._ready.pop().accept() if self._ready else None

    def close(self) -> None:
        super().close()
        self._unix.close()


class LocalChannel(Channel):
    """The client side of a connection to the local socket of a chunk server on the same machine."""

    @classmethod
    def enter(cls, server_id: ServerId, key: ClusterKey, deadline: Deadline) -> LocalChannel:
        """Connect to a chunk server's local socket; raise `ConnectionFailed` if it is not on this machine.

        Other errors are those of `Channel.connect`.
        """
        name, address = _name(server_id), _shown(server_id)
        return cls(dialled_stream(lambda: LocalStream.dial(name, address, deadline), address, key, deadline)[0])
