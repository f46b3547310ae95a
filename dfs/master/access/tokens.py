"""The data path of access keys at a master: receipts in requests, and tokens and chunk data in replies.

Handlers build every reply as for a node. `restrict` then replaces the tokens and removes all information about bytes
that share a chunk with the located files but do not belong to them. Paths and rights are checked elsewhere.
"""

from collections import defaultdict
from typing import Final

from msgspec.structs import replace

from dfs.errors import LimitExceeded
from dfs.master.state.operations.declarations import new_chunks_of, with_new_chunks
from dfs.net import messages as m
from dfs.net.parts import CRC_HIDDEN, LocatedChunk, LocatedExtent, LocatedTail, NewChunk
from dfs.net.security.auth import ClusterKey
from dfs.net.security.caller import Caller
from dfs.net.security.key_tokens import (
    KEY_TOKEN_LIFETIME_S,
    Operation,
    Ranges,
    check_receipt,
    merged,
    read_scope,
    sign_key_token,
    sign_receipt,
    write_scope,
)
from dfs.rules.checksum import crc32c
from dfs.rules.ids import ChunkHandle
from dfs.runtime.clock import Clock

_NO_HANDLE: Final = ChunkHandle(b"")


class KeyTokens:
    """Checks the receipts that access keys present, and issues their tokens and receipts."""

    def __init__(self, key: ClusterKey, clock: Clock, token_lifetime_s: float) -> None:
        self._key, self._clock = key, clock
        self._lifetime_s = min(token_lifetime_s, KEY_TOKEN_LIFETIME_S)

    # --- requests ---------------------------------------------------------------------------------------

    def admit[MessageT: m.Message](self, caller: Caller, request: MessageT) -> MessageT:
        """Verify that every chunk in a key's request was allocated to it, and return the request without receipts."""
        if isinstance(request, m.Locate) and request.retain and not request.version:
            # The reader must renew its tokens within minutes, so the revision is retained even if the file is short.
            return replace(request, takes_retained=True)
        if isinstance(request, m.Allocate | m.KeepWrites | m.AbandonWrites):
            if request.first or not isinstance(request, m.Allocate):
                check_receipt(self._key, caller.key_id, request.first, request.receipt)
        elif isinstance(request, m.Mutation) and (chunks := new_chunks_of(request)):
            return with_new_chunks(request, (self._admit_chunk(caller, chunk) for chunk in chunks))
        return request

    def _admit_chunk(self, caller: Caller, chunk: NewChunk) -> NewChunk:
        if not chunk.content:
            check_receipt(self._key, caller.key_id, chunk.handle, chunk.receipt)
            return replace(chunk, receipt=b"")
        if len(chunk.content) > m.INLINE_FILE_SIZE_MAX:
            raise LimitExceeded(
                f"an inline chunk has {len(chunk.content)} bytes, the limit is {m.INLINE_FILE_SIZE_MAX}", inline="yes"
            )
        # The leader strips invalid inline data. A handle and servers would then be committed without a receipt.
        return NewChunk(_NO_HANDLE, chunk.length, chunk.crc, (), chunk.content)

    # --- replies ----------------------------------------------------------------------------------------

    def restrict(self, key: m.KeyRecord, reply: m.Message) -> m.Message:
        """Convert a reply for a node to the reply for a key. No token outlives the key."""
        if not isinstance(reply, m.LocateReply | m.LocateManyReply | m.AllocateReply | m.OpenTailReply):
            return reply
        expires_ms = self._clock.wall_ms() + round(self._lifetime_s * 1000)
        issuer = _Issuer(
            self._key, Caller(key.key_id, key.token_generation), min(expires_ms, key.expires_ms or expires_ms)
        )
        match reply:
            case m.LocateReply():
                tails = tuple(issuer.tail(tail, Operation.READ_TAIL) for tail in reply.tail)
                return replace(reply, extents=tuple(map(issuer.extent, reply.extents)), tail=tails)
            case m.LocateManyReply():
                return issuer.located_files(reply)
            case m.AllocateReply():
                return replace(issuer.allocation(reply), write_within_s=int(self._lifetime_s))
            case m.OpenTailReply():
                return replace(reply, tail=issuer.tail(reply.tail, Operation.APPEND))


class _Issuer:
    """Issues the tokens of one reply."""

    def __init__(self, key: ClusterKey, caller: Caller, expires_ms: int) -> None:
        self._key, self._caller, self._expires_ms = key, caller, expires_ms

    def _token(self, handle: ChunkHandle, operation: Operation, scope: bytes = b"") -> bytes:
        return sign_key_token(self._key, self._caller, handle, operation, self._expires_ms, scope)

    def tail(self, tail: LocatedTail, operation: Operation) -> LocatedTail:
        return replace(tail, token=self._token(tail.handle, operation))

    def allocation(self, reply: m.AllocateReply) -> m.AllocateReply:
        chunks = []
        for chunk in reply.chunks:
            scope = write_scope([reply.servers[index].address for index in chunk.chain])
            receipt = sign_receipt(self._key, self._caller.key_id, chunk.handle)
            chunks.append(replace(chunk, token=self._token(chunk.handle, Operation.WRITE, scope), receipt=receipt))
        return replace(reply, chunks=tuple(chunks))

    def extent(self, extent: LocatedExtent) -> LocatedExtent:
        whole = LocatedChunk(extent.handle, extent.chunk_length, extent.chunk_crc, b"", (), extent.content)
        chunk = self._chunk(whole, ((extent.chunk_offset, extent.chunk_offset + extent.length),))
        return replace(extent, chunk_length=chunk.length, chunk_crc=chunk.crc, token=chunk.token, content=chunk.content)

    def located_files(self, reply: m.LocateManyReply) -> m.LocateManyReply:
        used: defaultdict[int, list[tuple[int, int]]] = defaultdict(list)
        for file in reply.files:
            for extent in file.extents:
                used[extent.chunk].append((extent.offset, extent.offset + extent.length))
        chunks = tuple(self._chunk(chunk, merged(used[index])) for index, chunk in enumerate(reply.chunks))
        return replace(reply, chunks=chunks)

    def _chunk(self, chunk: LocatedChunk, ranges: Ranges) -> LocatedChunk:
        """Return a chunk as seen by a key that may read only `ranges` of it."""
        if not any(chunk.handle):  # a hole
            return replace(chunk, token=b"")
        if ranges == ((0, chunk.length),):
            return chunk if chunk.content else replace(chunk, token=self._token(chunk.handle, Operation.READ))
        if chunk.content:
            return _masked_inline(chunk, ranges)
        scope = read_scope(self._key, chunk.handle, chunk.length, chunk.crc, ranges)
        return replace(chunk, crc=CRC_HIDDEN, token=self._token(chunk.handle, Operation.READ, scope))


def _masked_inline(chunk: LocatedChunk, ranges: Ranges) -> LocatedChunk:
    """Return an inline chunk that ends with the last range and has zeros outside the ranges, with its own CRC."""
    content = bytearray(ranges[-1][1] if ranges else 1)
    for start, end in ranges:
        content[start:end] = chunk.content[start:end]
    crc = crc32c(content)
    if crc32c(chunk.content) != chunk.crc:  # a new CRC must not make corrupt data valid
        crc ^= 0xFFFFFFFF
    return replace(chunk, length=len(content), crc=crc, content=bytes(content))
