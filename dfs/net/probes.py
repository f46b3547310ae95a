"""Pings and probes, with which the leader and clients test the network path to a node, and the results of checks.

A probe is a plain ping followed by a padded one, whose padding the chunk server returns. If only the padded ping times
out, the path drops large packets in one direction or both, typically because of an MTU mismatch.
"""

import enum
from dataclasses import dataclass
from typing import Final

from dfs.errors import ConnectionFailed, DeadlineExceeded, DfsError
from dfs.net.messages import PING_PADDING_MAX, Ping

PROBE_TIMEOUT_S: Final = 4.0  # for connecting and both pings; allows for two retransmissions and a short stall
PROBE_PINGS: Final = Ping(), Ping(bytes(PING_PADDING_MAX))
CONNECTION: Final = "connection"
LARGE_PACKETS: Final = "large_packets"


def probe_failure(error: DfsError, ping: Ping | None) -> str:
    """Classify the error of a probe's `ping`, or of connecting. A node that refuses a request was reached."""
    if isinstance(error, DeadlineExceeded) and ping is not None and ping.padding:
        return LARGE_PACKETS
    return CONNECTION if isinstance(error, ConnectionFailed | DeadlineExceeded) else ""


@dataclass(frozen=True, slots=True)
class NodeAnswer:
    """The reply of the node at `address` to a ping, or the `error` if the ping failed.

    `clock_offset_s` is the node's wall clock minus the client's, accurate to ±`clock_error_s`.
    """

    address: str
    node: str = ""
    role: str = ""
    version: str = ""
    clock_offset_s: float | None = None
    clock_error_s: float = 0.0
    error: DfsError | None = None


class Finding(enum.Enum):
    """The result of verifying one replica."""

    GOOD = "good"
    CORRUPT = "corrupt"  # the server has quarantined the replica
    ABSENT = "absent"  # the masters list the replica, but the server does not have it
    UNASKED = "unasked"  # the verification request failed
