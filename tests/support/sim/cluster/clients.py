"""What clients do: put files, append records, and copy chunks for the compactor."""

import asyncio
from collections.abc import Iterable
from itertools import accumulate

from msgspec.structs import replace

from dfs.errors import SPACE, SPACE_EXHAUSTED, ChunkNotFound, ConnectionFailed, DfsError, NotEnoughServers
from dfs.net import messages as m
from dfs.net.copy_orders import CopyOrder, CopyResult
from dfs.net.parts import CallId, NewChunk, NewExtent, ServerInfo
from dfs.net.stamps import VersionLock
from dfs.rules.ids import ChunkHandle, new_session_id
from tests.support.sim.cluster.contents import Content, cut, joined, size_of
from tests.support.sim.cluster.disk import WHOLE, block_pieces, report_of
from tests.support.sim.cluster.network import FromKey
from tests.support.sim.cluster.servers import SimServer
lazy from tests.support.sim.cluster.cluster import SimCluster


class Clients:
    def __init__(self, cluster: SimCluster) -> None:
        self._cluster, self._files = cluster, cluster.oracle.files
        self._tails: dict[str, tuple[ChunkHandle, list[ServerInfo]]] = {}  # that each file's appender uses
        self._broken: dict[str, ChunkHandle] = {}
        self._appending: set[str] = set()

    async def _reach(self, info: ServerInfo, previous: SimServer | None) -> SimServer:
        """Wait for the next server of a chain, to which the `previous` one forwards the data."""
        server = self._cluster.nodes[info.address]
        await server.use_disk()
        is_connected = not server.is_cut_off and self._cluster.links.can_call(previous, server)
        if not (server.is_up and is_connected) or server.server_id != info.server_id:
            raise ConnectionFailed(f"{info.name} does not answer")
        return server

    async def _write(self, handle: ChunkHandle, content: Content, chain: Iterable[ServerInfo]) -> NewChunk:
        self._files.written[handle], length, server = content, size_of(content), None
        for info in chain:
            server = await self._reach(info, server)
            server.store(handle, length)
        return NewChunk(handle, length, report_of(handle, length).crc, tuple(info.server_id for info in chain))

    async def put(
        self, path: str, lengths: list[int], replication: int, duration_s: float, lock: VersionLock | None = None
    ) -> list[ChunkHandle]:
        """Write the chunks of a file, and commit it after `duration_s`."""
        place = await self._cluster.ask(m.Allocate(len(lengths), replication, is_kept=True))
        call = CallId(new_session_id(), 1, 1)
        content = self._files.puts[call] = self._files.new_write("put", sum(lengths))
        chunks = [
            await self._write(chunk.handle, cut(content, end - size, size), [place.servers[it] for it in chunk.chain])
            for chunk, size, end in zip(place.chunks, lengths, accumulate(lengths), strict=True)
        ]
        await asyncio.sleep(duration_s)
        extents = tuple(NewExtent(index, 0, length) for index, length in enumerate(lengths))
        commit = m.CommitFile(call, path, tuple(chunks), extents, replication, overwrite=True, parents=True, lock=lock)
        await self._cluster.ask(replace(commit, trashes_replaced=duration_s == 1))  # as some puts of a dashboard
        self._files.acknowledge_put(path, call)
        return [chunk.handle for chunk in chunks]

    async def write_range(self, path: str, offset: int, length: int) -> None:
        place, call = await self._cluster.ask(m.Allocate(1, 3, is_kept=True)), CallId(new_session_id(), 1, 1)
        content = self._files.puts[call] = self._files.new_write("write", length)
        chunk = await self._write(place.chunks[0].handle, content, [place.servers[it] for it in place.chunks[0].chain])
        await self._cluster.ask(m.WriteRange(call, path, offset, (chunk,), (NewExtent(0, 0, length),)))

    async def create_key(self, name: str, directory: str) -> bytes:
        """Return the ID of an access key with all rights but govern, which is created unless it exists."""
        if self._cluster.parts.keys.get(key_id := name.encode().ljust(16)) is None:
            await self._cluster.change(m.CreateKey, key_id, name, directory, int(~m.KeyRights.GOVERN))
        return key_id

    async def wait_for_room(self, key_id: bytes, timeout_s: float = 30) -> None:
        """Allocate a chunk as an access key. Like a client, repeat that unless the leader says that it is pointless."""
        end_s = self._cluster.now + timeout_s
        while True:
            try:
                await self._cluster.ask(FromKey(key_id, m.Allocate(1)))
            except NotEnoughServers as error:
                if error.details.get(SPACE) == SPACE_EXHAUSTED or self._cluster.now > end_s:
                    raise
            else:
                return
            await asyncio.sleep(0.5)

    async def delete_as(self, key_id: bytes, path: str) -> None:
        call = CallId(new_session_id(), 1, 1, uid=2001)  # as from a mount
        await self._cluster.ask(FromKey(key_id, m.Delete(call, path, recursive=True)))

    async def delete_for(self, key_name: str, path: str) -> None:
        """Delete with the cluster secret, so that the entry gives way to the writes of an access key."""
        await self._cluster.change(m.Delete, path, recursive=True, yields_to=key_name)

    async def append(self, path: str, size: int) -> ChunkHandle | None:
        """Append a record, and return its tail. An appender needs no master for as long as its tail works."""
        if path in self._appending:
            return None
        self._appending.add(path)
        try:
            if path not in self._tails:
                broken = self._broken.get(path, ChunkHandle(b""))
                reply = await self._cluster.ask(m.OpenTail(path, True, broken, room=size))
                self._tails[path] = reply.tail.handle, [reply.servers[index] for index in reply.tail.chain]
            handle, chain = self._tails.pop(path)
            self._broken[path], tails, offset = handle, [], size_of(self._files.written[handle])
            server = None
            for info in chain:
                server = await self._reach(info, server)
                tails.append(server.disk.tails.get(handle))
                if tails[-1] is None or not tails[-1].is_open or tails[-1].length != offset:
                    for tail in filter(None, tails):
                        tail.is_open = False
                    raise ChunkNotFound("the tail is closed")
                if 0 < tails[-1].size_max < offset + size:
                    raise ChunkNotFound("the tail is full")
                tails[-1].length += size
                if info is chain[0]:
                    self._files.written[handle] += self._files.new_write("record", size)
        finally:
            self._appending.remove(path)
        self._tails[path] = handle, chain
        self._files.acknowledge_record(path, handle, offset + size)
        return handle

    async def compact(self, order: CopyOrder) -> CopyResult:
        cluster, ranges = self._cluster, []
        for extent in order.ranges:
            chunk = order.chunks[extent.chunk]
            readable = cluster.oracle.blocks(cluster.parts, chunk.handle, cluster.readable_copies)
            if readable != WHOLE and not order.is_salvage:
                ranges = []
                break
            pieces = block_pieces(extent.offset, extent.length, chunk.length)
            ranges += [NewExtent(extent.chunk, *piece) for block, piece in pieces.items() if block & readable]
        if not ranges:
            return CopyResult(error=m.ErrorReply.of(ChunkNotFound("a source is unreadable")), unreadable=chunk.handle)
        copied = (cut(self._files.written[order.chunks[it.chunk].handle], it.offset, it.length) for it in ranges)
        try:
            stored = await self._write(order.handle, joined(*copied), order.chain)
        except DfsError as error:
            return CopyResult(error=m.ErrorReply.of(error))
        if not order.is_salvage:
            return CopyResult(stored)
        cluster.count("chunk salvaged", order.handle)
        return CopyResult(stored, ranges=tuple(ranges))
