"""Ask a chunk server for the digests of ranges of a file. A CRC would be no proof of equality."""

from collections.abc import Sequence

from dfs.client.plan import Decoder, Located
from dfs.client.read.requests import check_chunk
from dfs.client.rpc.connections import ChannelPool
from dfs.errors import ProtocolError
from dfs.net import messages as m
from dfs.net.blocking.channel import expect
from dfs.net.parts import ServerInfo
from dfs.runtime.clock import Deadline


def digest_servers(located: Located) -> list[ServerInfo]:
    """Return the live servers that have a replica of an extent. One that could only decode it has no digests."""
    return [server for server in located.replicas if server.is_alive and type(server) is not Decoder]


def request_digests(
    pool: ChannelPool, server: ServerInfo, pieces: Sequence[tuple[Located, range]], timeout_s: float
) -> tuple[bytes, ...]:
    """Return the `range_digest` of each piece, which is a range of the file and its extent. All are in one chunk."""
    extent = pieces[0][0].extent
    offsets = tuple(located.extent.chunk_offset + part.start - located.offset for located, part in pieces)
    request = m.DigestRanges(extent.handle, extent.token, offsets, tuple(len(part) for _, part in pieces))
    reply = expect(pool.call(server.address, request, Deadline.after(timeout_s)), m.DigestRangesReply)
    check_chunk(extent, server.address, reply.chunk_length, reply.chunk_crc)
    if len(reply.digests) != len(pieces):
        raise ProtocolError(f"{server.address} returned {len(reply.digests)} digests for {len(pieces)} ranges")
    return reply.digests
