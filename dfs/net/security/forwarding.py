"""The proof that a holder of the cluster secret has named the HTTP client of a mutation.

A gateway sends a user's mutation over a connection of the user's access key. The holder of that key can open such a
connection too, so the connection does not vouch for the address. The proof covers one call of one key.
"""

import hmac
from typing import NamedTuple

import msgspec

from dfs.net import messages as m
from dfs.net.security.auth import ClusterKey


class HttpOrigin(NamedTuple):
    """The HTTP request that causes a call: the client's IP address, and the ID in the gateway's log."""

    client: str
    request_id: str


def forwarded(secret: ClusterKey, key_id: bytes, mutation: m.Mutation, origin: HttpOrigin) -> m.ForwardedMutation:
    """Enclose a mutation that is sent as the key `key_id`, which is empty for the cluster secret."""
    unsigned = m.ForwardedMutation(mutation.call, mutation.type_code, m.encode(mutation), *origin, b"")
    return msgspec.structs.replace(unsigned, proof=_proof(secret.ring.refresh().current.token, key_id, unsigned))


def is_authentic(secret: ClusterKey, key_id: bytes, message: m.ForwardedMutation) -> bool:
    return any(hmac.compare_digest(message.proof, _proof(one, key_id, message)) for one in secret.token_keys)


def _proof(token_key: bytes, key_id: bytes, message: m.ForwardedMutation) -> bytes:
    fields = key_id, message.code, message.header, message.client, message.request_id
    return hmac.digest(token_key, b"dfs forwarded mutation" + msgspec.msgpack.encode(fields), "sha256")
