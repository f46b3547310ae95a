"""The requests that concern erasure groups: the leader's conversion steps, and the data of degraded reads."""

from collections.abc import Iterable, Iterator, Sequence
from typing import Final

from dfs.chunk.erasure.parity import verify_group, write_parity
from dfs.chunk.erasure.sources import MemberAccess
from dfs.chunk.erasure.stripes import REQUEST_SIZE, StripeReader
from dfs.chunk.heartbeat import LeaderConnection
from dfs.chunk.master_addresses import MasterAddresses
from dfs.chunk.replication.replicator import Replicator
from dfs.chunk.serving.masking import MaskedReplica
from dfs.chunk.storage.replicas import ReplicaReader, checksums_of, read_bytes
from dfs.errors import InvalidArgument
from dfs.net import messages as m
from dfs.net.parts import CRC_HIDDEN, ReplicaReport
from dfs.net.security.auth import ClusterKey
from dfs.net.security.key_tokens import Grant
from dfs.rules.checksum import Buffer
from dfs.rules.ids import id_text
from dfs.runtime.clock import Deadline
from dfs.runtime.log import get_logger

LOOKUP_TIMEOUT_S: Final = 1.0  # for one master's reply to `LocateGroup`, while a client waits

ConversionRequest = m.FetchReplica | m.EncodeParity | m.VerifyGroup

log = get_logger(__name__)


class GroupLookup:
    """Sends `LocateGroup` over its own connection, so that it never delays a heartbeat. Not thread-safe."""

    def __init__(self, masters: MasterAddresses | Sequence[str], key: ClusterKey) -> None:
        self._connection = LeaderConnection(masters, key, is_logged=False)

    def __call__(self, request: m.LocateGroup) -> m.LocateGroupReply:
        return self._connection.call(request, m.LocateGroupReply, LOOKUP_TIMEOUT_S)

    def close(self) -> None:
        self._connection.close()


class Conversions:
    """Carries out the steps that form a group. Thread-safe."""

    def __init__(self, access: MemberAccess, replicator: Replicator) -> None:
        self._access, self._replicator = access, replicator

    def answer(self, request: ConversionRequest, deadline: Deadline, *, uses_reserve: bool) -> m.Message:
        if isinstance(request, m.FetchReplica):
            return self._fetch(request, uses_reserve=uses_reserve)
        with StripeReader(self._access, request.group) as reader:
            if reader.position_of(request.handle) not in reader.parity_positions:
                raise InvalidArgument(f"chunk {id_text(request.handle)} is a data member, not a parity chunk")
            if isinstance(request, m.VerifyGroup):
                verify_group(reader, deadline)
                log.info("group_verified", handle=request.handle)
                return m.Done()
            writer = self._access.store.create(request.handle, uses_reserve=uses_reserve)
            try:
                replica = write_parity(reader, reader.position_of(request.handle), writer, deadline)
            finally:
                writer.discard()
        log.info("parity_written", handle=request.handle, size=replica.length)
        return m.ReplicaStored(replica.report())

    def _fetch(self, request: m.FetchReplica, *, uses_reserve: bool) -> m.ReplicaStored:
        order = request.order
        if order.handle != request.handle:
            raise InvalidArgument(f"the request for chunk {id_text(request.handle)} has an order for another chunk")
        self._replicator.copy_now(order, uses_reserve=uses_reserve)
        return m.ReplicaStored(ReplicaReport(order.handle, order.length, order.crc))


def decoded_reply(
    opened: ReplicaReader, request: m.ReadChunk, partial: Grant | None
) -> tuple[m.ReadChunkReply, Iterator[Buffer]]:
    """Return the reply to a degraded read, and its payload in pieces that are decoded on demand."""
    footer, offset, length = opened.footer, request.offset, request.length
    if partial is None:
        reply = m.ReadChunkReply(footer.length, checksums_of(footer, offset, length), footer.crc)
        return reply, _read_pieces(opened, [range(offset, offset + length)])
    masked = MaskedReplica(opened, partial)
    reply = m.ReadChunkReply(footer.length, masked.checksums(offset, length), CRC_HIDDEN)
    return reply, _read_pieces(opened, masked.pieces(offset, length))


def _read_pieces(opened: ReplicaReader, pieces: Iterable[range | Buffer]) -> Iterator[Buffer]:
    for piece in pieces:
        if isinstance(piece, range):
            for offset in piece[::REQUEST_SIZE]:
                yield read_bytes(opened, offset, min(REQUEST_SIZE, piece.stop - offset))
        else:
            yield piece
