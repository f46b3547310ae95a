"""Chunk tokens of format 2 and receipts, which masters issue to access keys.

Unlike a node's token (dfs.net.security.auth), a key's token names the key and limits what it can reach: byte ranges of
a chunk for a read, and the allocated servers for a write. The layout is in docs/internals/wire-protocol.md.
"""

import enum
import hashlib
import hmac
import struct
from collections.abc import Iterable, Sequence
from typing import Final, NamedTuple

from dfs.errors import TokenExpired, TokenInvalid
from dfs.net.security.access_key import KEY_ID_SIZE
from dfs.net.security.auth import TOKEN_MAC_SIZE, ClusterKey, Rights, bad_signature, sign_token_with
from dfs.net.security.caller import Caller
from dfs.rules.ids import ID_SIZE, ChunkHandle, id_text

KEY_TOKEN_PREFIX: Final = b"\x02"  # the format byte
KEY_TOKEN_LIFETIME_S: Final = 300.0  # bounds how long a chunk server without heartbeat replies serves a revoked key
KEY_TOKEN_SIZE_MAX: Final = 64 * 1024  # bytes; enough for every extent of a LocateManyReply in one chunk
GENERATION_REVOKED: Final = 2**32  # as the lowest valid generation of a key: no generation is valid

_FIELDS: Final = struct.Struct(f"<cBQ{KEY_ID_SIZE}sI")  # format, operation, expires_ms, key ID, generation
_RANGE: Final = struct.Struct("<II")  # start, end
_CONTENT: Final = struct.Struct("<QQ")  # length and CRC of a chunk

Ranges = tuple[tuple[int, int], ...]  # sorted, disjoint and non-adjacent byte ranges [start, end)


class Operation(enum.IntEnum):
    """The one operation that a key's token permits."""

    READ = 1  # a sealed chunk
    WRITE = 2
    APPEND = 3
    READ_TAIL = 4


class Grant(NamedTuple):
    """A verified token of an access key."""

    key_id: bytes
    generation: int
    scope: bytes  # from `read_scope` or `write_scope`; empty for a whole chunk and for tails
    token_keys: tuple[bytes, ...]  # the keys that may have signed the scope

    def __repr__(self) -> str:
        return f"Grant(key_id={self.key_id.hex()}, generation={self.generation})"

    def ranges(self) -> Ranges:
        """Return the readable ranges of a READ token for part of a chunk."""
        return tuple(_RANGE.iter_unpack(self.scope[TOKEN_MAC_SIZE:]))

    def is_for_content(self, handle: ChunkHandle, length: int, crc: int) -> bool:
        """Return whether a READ token for part of a chunk was issued for a chunk with this length and CRC."""
        mac = self.scope[:TOKEN_MAC_SIZE]
        return any(hmac.compare_digest(mac, _content_mac(one, handle, length, crc)) for one in self.token_keys)

    def addresses(self) -> list[str]:
        """Return the servers on which a WRITE token may store the chunk."""
        return self.scope.decode().split("\0")


def merged(ranges: Iterable[tuple[int, int]]) -> Ranges:
    """Sort byte ranges, and join those that overlap or are adjacent."""
    result: list[tuple[int, int]] = []
    for start, end in sorted(ranges):
        if result and start <= result[-1][1]:
            result[-1] = result[-1][0], max(end, result[-1][1])
        else:
            result.append((start, end))
    return tuple(result)


def read_scope(key: ClusterKey, handle: ChunkHandle, length: int, crc: int, ranges: Ranges) -> bytes:
    """Return the scope of a READ token for part of a chunk.

    The reader must not learn the chunk's CRC, so the scope has a MAC of it, by which a server detects a stale replica.
    """
    return _content_mac(key.token_key, handle, length, crc) + b"".join(_RANGE.pack(*one) for one in ranges)


def write_scope(addresses: Sequence[str]) -> bytes:
    return "\0".join(addresses).encode()


def sign_key_token(
    key: ClusterKey, caller: Caller, handle: ChunkHandle, operation: Operation, expires_ms: int, scope: bytes = b""
) -> bytes:
    """Return a token that permits one access key to perform `operation` on one chunk until `expires_ms`."""
    body = _FIELDS.pack(KEY_TOKEN_PREFIX, operation, expires_ms, caller.key_id, caller.generation) + scope
    return body + _token_mac(key.token_key, handle, body)


def check_key_token(key: ClusterKey, token: bytes, handle: ChunkHandle, operation: Operation, now_ms: int) -> Grant:
    """Verify a format 2 token for `operation` on a chunk; raise `TokenInvalid` or `TokenExpired`."""
    if not _FIELDS.size + TOKEN_MAC_SIZE <= len(token) <= KEY_TOKEN_SIZE_MAX or not token.startswith(KEY_TOKEN_PREFIX):
        raise TokenInvalid(f"{_shown(handle)} was not issued to an access key; ask the master for a new one")
    body, mac = token[:-TOKEN_MAC_SIZE], token[-TOKEN_MAC_SIZE:]
    keys = key.token_keys
    if len(handle) != ID_SIZE or not any(hmac.compare_digest(mac, _token_mac(one, handle, body)) for one in keys):
        raise bad_signature(
            key.ring.keys, f"{_shown(handle)} was not signed for that chunk by a master of this cluster"
        )
    _, granted, expires_ms, key_id, generation = _FIELDS.unpack_from(body)
    if granted != operation:
        raise TokenInvalid(f"{_shown(handle)} does not grant {operation.name.lower().replace('_', ' ')} access")
    if now_ms >= expires_ms:
        raise TokenExpired(f"{_shown(handle)} expired {(now_ms - expires_ms) / 1000:.1f} s ago; locate the file again")
    return Grant(key_id, generation, body[_FIELDS.size :], keys)


def exchange_read_token(key: ClusterKey, token: bytes, handle: ChunkHandle, extension_ms: int) -> bytes | None:
    """Return a node's token in place of a key's token that permits reading a whole chunk; None for any other token.

    The expiry and the signing key follow the master's, so this machine's clock and current secret do not matter.
    """
    body, mac = token[:-TOKEN_MAC_SIZE], token[-TOKEN_MAC_SIZE:]
    if len(body) != _FIELDS.size:  # a scope restricts the token to part of the chunk
        return None
    _, operation, expires_ms, _, _ = _FIELDS.unpack(body)
    for token_key in key.token_keys if operation == Operation.READ else ():
        if hmac.compare_digest(mac, _token_mac(token_key, handle, body)):
            return sign_token_with(token_key, handle, Rights.READ, expires_ms + extension_ms)
    return None


def sign_receipt(key: ClusterKey, key_id: bytes, handle: ChunkHandle) -> bytes:
    """Return the proof that a master allocated a chunk to an access key. It stays valid when the key is rotated."""
    return _mac(key.token_key, b"dfs receipt" + key_id + handle)


def check_receipt(key: ClusterKey, key_id: bytes, handle: ChunkHandle, receipt: bytes) -> None:
    """Raise `TokenInvalid` unless `receipt` proves that the chunk was allocated to this access key."""
    signed = b"dfs receipt" + key_id + handle
    for token_key in key.token_keys:  # one commit can have 65,536 receipts, and a generator is slower
        if hmac.compare_digest(receipt, _mac(token_key, signed)):
            return
    raise TokenInvalid(f"chunk {bytes(handle[:ID_SIZE]).hex()} was not allocated to this access key")


def _mac(token_key: bytes, data: bytes) -> bytes:
    return hmac.digest(token_key, data, hashlib.sha256)[:TOKEN_MAC_SIZE]


def _token_mac(token_key: bytes, handle: ChunkHandle, body: bytes) -> bytes:
    return _mac(token_key, b"dfs key token" + handle + body)


def _content_mac(token_key: bytes, handle: ChunkHandle, length: int, crc: int) -> bytes:
    return _mac(token_key, b"dfs content" + handle + _CONTENT.pack(length, crc & 0xFFFFFFFF))


def _shown(handle: ChunkHandle) -> str:
    return f"the access token for chunk {id_text(ChunkHandle(handle[:ID_SIZE]))}"
