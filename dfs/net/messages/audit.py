"""Requests by which an S3 gateway or a dashboard tells the masters' audit log about its HTTP clients.

Neither is written to the Raft log, so they need no feature level.
"""

from typing import Final

from dfs.net.messages.base import Message, Mutation, message
from dfs.net.parts import Part

__all__ = ["REPORTED_DENIALS_MAX", "DeniedRequest", "ForwardedMutation", "ReportDenials"]
REPORTED_DENIALS_MAX: Final = 200  # entries in a ReportDenials


@message(0x0B00)
class ForwardedMutation(Mutation, frozen=True, array_like=True):
    """A mutation that a gateway sends for an HTTP client. Reply: that of the enclosed mutation.

    `code` and `header` are the type and the encoding of that mutation, and `call` repeats its call ID. The master
    serves it with the rights of the connection. It records `client` and `request_id` only if `proof` is right, which
    needs the cluster secret (dfs.net.security.forwarding).
    """

    code: int
    header: bytes
    client: str  # an IP address
    request_id: str
    proof: bytes


class DeniedRequest(Part, frozen=True, array_like=True, gc=False):
    """An HTTP request that a gateway has denied. With `omitted`, it stands for that many, and has only the key."""

    key_id: bytes  # the key that the request names; empty if there is none
    is_authenticated: bool  # the client has proved that it has the key's secret
    client: str = ""
    request_id: str = ""
    operation: str = ""
    path: str = ""
    reason: str = ""
    omitted: int = 0


@message(0x0B01)
class ReportDenials(Message, frozen=True, array_like=True):
    """Record denied HTTP requests in the leader's audit log. Reply: Done."""

    denials: tuple[DeniedRequest, ...]
