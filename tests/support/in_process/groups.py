"""An erasure group on in-process chunk servers. The test takes the part of the masters."""

import contextlib
import random
from collections.abc import Iterator, Sequence
from pathlib import Path

from msgspec.structs import replace

from dfs.net import messages as m
from dfs.net.blocking.channel import Channel, expect
from dfs.net.parts import CopyReplica, GroupLayout, GroupMember
from dfs.net.security.auth import Rights
from dfs.rules.checksum import block_checksums, crc32c
from dfs.rules.erasure import Code
from dfs.rules.ids import ChunkHandle, new_chunk_handle
from tests.support.in_process.chunk_server import KEY, LoopbackChunkServer, read, soon, token


def call(server: LoopbackChunkServer, request: m.Message) -> m.Message:
    with Channel.connect(server.address, KEY, soon()) as channel:
        return channel.call(request, soon())


def store_member(server: LoopbackChunkServer, data: bytes, handle: ChunkHandle | None = None) -> GroupMember:
    handle = handle or new_chunk_handle()
    server.store.delete(handle)
    writer = server.store.create(handle)
    writer.write(memoryview(data), block_checksums(data))
    writer.check(len(data), crc32c(data))
    writer.publish()
    return GroupMember(handle, len(data), crc32c(data), token(handle, Rights.READ, 600), (server.address,))


class LoopbackGroup:
    """Member i, counting data and then parity, is on server i. The last server is a spare."""

    def __init__(self, servers: Sequence[LoopbackChunkServer], code: str, lengths: Sequence[int]) -> None:
        self.servers, self.spare = servers, servers[-1]
        self.code, self.count = Code.parse(code), len(lengths)
        self.is_degraded = True
        self.lookups: list[m.LocateGroup] = []
        self.contents = [random.Random(index).randbytes(length) for index, length in enumerate(lengths)]
        self.members = list(map(store_member, servers, self.contents, strict=False))
        self.members += [GroupMember(new_chunk_handle()) for _ in range(self.code.parity_count)]
        for server in servers:
            server.locate_group, server.service.cluster.has_groups = self._locate, True

    def _locate(self, request: m.LocateGroup) -> m.LocateGroupReply:
        self.lookups.append(request)
        is_member = any(member.handle == request.handle for member in self.members)
        return m.LocateGroupReply(self.layout if is_member else None, self.is_degraded)

    @property
    def layout(self) -> GroupLayout:
        return GroupLayout(self.code.data_count, tuple(self.members[: self.count]), tuple(self.members[self.count :]))

    def change(self, index: int, **fields: object) -> None:
        self.members[index] = replace(self.members[index], **fields)

    @contextlib.contextmanager
    def without(self, *lost: int) -> Iterator[None]:
        """List no server for these members."""
        before = list(self.members)
        for index in lost:
            self.change(index, sources=())
        try:
            yield
        finally:
            self.members = before

    def encode(self, rights: Rights = Rights.WRITE) -> LoopbackGroup:
        layout = self.layout
        for index, member in enumerate(layout.parity, self.count):
            server, handle = self.servers[index], member.handle
            found = expect(call(server, m.EncodeParity(handle, token(handle, rights), layout)), m.ReplicaStored).replica
            readable = token(handle, Rights.READ, 600)
            self.members[index] = GroupMember(handle, found.length, found.crc, readable, (server.address,))
            self.contents.append(self.read(index, server))
        return self

    def verify(self) -> None:
        first = self.layout.parity[0]
        expect(call(self.servers[0], m.VerifyGroup(first.handle, first.token, self.layout)), m.Done)

    def read(self, index: int, server: LoopbackChunkServer | None = None) -> bytes:
        """Read a whole member from a server, by default the spare."""
        member = self.members[index]
        with Channel.connect((server or self.spare).address, KEY, soon()) as channel:
            reply, data = read(channel, member.handle, 0, member.length)
        assert reply == m.ReadChunkReply(member.length, block_checksums(data), member.crc)
        return data

    def order(self, index: int) -> CopyReplica:
        it = self.members[index]
        return CopyReplica(it.handle, it.length, it.crc, it.sources, it.token, group=self.layout)

    def rebuilt(self, index: int, server: LoopbackChunkServer | None = None) -> bytes:
        """Repair a member on a server, by default the spare. Return the new replica's data, and delete it."""
        server = server or self.spare
        server.service.replicator.copy_now(self.order(index), uses_reserve=False)
        data = self.read(index, server)
        assert server.store.delete(self.members[index].handle)
        return data

    def damage(self, index: int, offset: int) -> None:
        """Flip one byte of a member on disk."""
        store = self.servers[index].store
        with store.open(self.members[index].handle) as opened, Path(f"/proc/self/fd/{opened.fd}").open("r+b") as file:
            file.seek(opened.start + offset)
            file.write(bytes([self.contents[index][offset] ^ 0xFF]))

    def is_quarantined(self, index: int) -> bool:
        return bool(self.servers[index].store.damaged_files(self.members[index].handle))
