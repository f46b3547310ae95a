"""Messages that a listening port answers or sends itself, on masters and chunk servers alike."""

from typing import Final

from dfs.net.messages.base import Message, message

__all__ = ["PROGRESS_ID_MIN", "GetTransportStatus", "Progress", "Relay", "TransportStatus"]

PROGRESS_ID_MIN: Final = 2**64 - 2**48  # a request with an ID from this one on asks for `Progress` frames


@message(0x0760)
class GetTransportStatus(Message, frozen=True, array_like=True):
    """Ask a node about its encryption and cluster secrets. Requires the cluster secret."""


@message(0x0761)
class TransportStatus(Message, frozen=True, array_like=True):
    """The encryption and cluster secrets of one node.

    `secrets` lists the number and fingerprint of each secret that the node accepts from other nodes, the current one
    first. `plaintext_peers` is a sample of the peers that are connected without TLS.
    """

    encrypt: bool
    accepts_plaintext: bool
    secrets: tuple[tuple[int, bytes], ...]
    plaintext_count: int
    plaintext_peers: tuple[str, ...]
    key_secrets: tuple[int, ...] = ()  # the numbers of the secrets that are valid only for access keys
    secrets_age_s: float = 0.0  # the time since the node's secrets changed, at least
    known_level: int = -1  # unused


@message(0x0762)
class Progress(Message, frozen=True, array_like=True):
    """A request is still arriving: the node has received `size` more bytes in `elapsed_ms`. It has request ID 0.

    Socket statistics cannot replace it: `SIOCOUTQ` exists only on Linux, and shows only the hop to a local proxy. A
    timeout that allows for the slowest link would wait minutes for a server that hangs. The client asks for these
    frames through its request ID.
    """

    size: int
    elapsed_ms: int


@message(0x0763)
class Relay(Message, frozen=True, array_like=True):
    """Ask a follower to pass this connection on to the leader, whose client address is `address`. Reply: Done.

    It is the last request of a connection. After `Done`, the follower copies bytes in both directions, and the client
    begins a new handshake with the leader. After an error, the follower closes the connection.

    The leader sees the client's own credential and the follower's IP address. The connection counts towards the limits
    of both masters.
    """

    address: str
