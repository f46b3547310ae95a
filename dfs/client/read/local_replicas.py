"""Replicas on the reader's own machine, read through descriptors that their chunk servers handed over.

Only memory is read: a call that could wait for a disk has no deadline. What is not in memory is asked of the server,
where deadlines and second replicas are. Every trouble with a local channel means the same: read over the network.

An open file keeps the space of a deleted one, and the disk of a server that was stopped from being unmounted. So a
thread looks once a second, as long as something is held: what was deleted, what nobody reads, and what belongs to a
server whose end has closed is let go.
"""

from __future__ import annotations

import contextlib
import errno
import math
import os
import threading
import time
from collections import OrderedDict
from collections.abc import Generator
from dataclasses import dataclass
from typing import Final

from dfs.checksum import BLOCK_SIZE, CRC_SIZE, block_count, combine_blocks, first_bad_block
from dfs.client.plan import ReadPlan, patience_s
from dfs.clock import NOW, Deadline
from dfs.errors import ChunkCorrupt, DfsError
from dfs.ids import ChunkHandle, ServerId, id_text
from dfs.log import get_logger
from dfs.net.auth import ClusterKey
from dfs.net.blocking import expect
from dfs.net.local import LocalChannel
from dfs.net.messages import STORE_SIZE_MAX, OpenReplica, OpenReplicaReply
from dfs.net.parts import LocatedExtent, ServerInfo
from dfs.net.sockets import is_own_address
from dfs.net.stream import BufferPool

HELD_MAX: Final = 64  # descriptors that a client holds; 4 KiB of checksums each at 64 MiB
IDLE_S: Final = 30.0  # a descriptor that was not used for so long is let go: a deleted chunk's space comes back then
WATCH_S: Final = 1.0  # between two looks at what is held
SOCKET_TIMEOUT_S: Final = 1.0  # for a channel to answer; the network is the way around
SOCKET_RETRY_S: Final = 10.0  # after a channel failed
PIECE_SIZE: Final = 512 * 1024  # bytes of a piece: two of them fit into the second-level cache of one processor
_NOT_IN_MEMORY: Final = frozenset({errno.EAGAIN, errno.EOPNOTSUPP, errno.EINVAL, errno.ENOSYS})
READ_FLAGS: int = getattr(os, "RWF_NOWAIT", 0)
assert PIECE_SIZE % BLOCK_SIZE == 0

log = get_logger(__name__)


class SharedFd:
    """A descriptor that is closed when nobody refers to it any more: its users may outlast whoever held it.

    A number that was closed too early is soon another file's: a thread that is late would read from that one.
    """

    __slots__ = ("fd",)

    def __init__(self, fd: int) -> None:
        self.fd = fd

    def __del__(self) -> None:
        with contextlib.suppress(OSError):  # it is closed all the same
            os.close(self.fd)

    def is_deleted(self) -> bool:
        """Whether no name of the file is left, or its file system does not say."""
        try:
            return os.fstat(self.fd).st_nlink == 0
        except OSError:
            return True


def let_go(files: list[SharedFd]) -> None:
    """Drop files, removed ones in a thread of their own.

    The last close of a removed file frees its space, in the calling thread; on a disk that is mounted with `discard`
    that may take as long as to write it, and no reader should wait for it.
    """
    gone = [file for file in files if file.is_deleted()]
    files.clear()
    if gone:
        try:
            threading.Thread(target=gone.clear, name="dfs-let-go", daemon=True).start()
        except RuntimeError:  # the system has no thread for us: whoever is here waits for the disk
            gone.clear()


@dataclass(slots=True, eq=False)
class LocalReplica:
    """A replica in an open file of its own, with its checksums."""

    server: ServerInfo  # whose replica it is
    file: SharedFd
    length: int
    crc: int
    checksums: bytes
    used_s: float
    is_damaged: bool = False  # a block that was read was wrong

    def read(self, offset: int, buffer: memoryview) -> bool:
        """Fill `buffer` with whole blocks from `offset` on, verified; False: not all of them are in memory.

        Raise `ChunkCorrupt` when a block is wrong, or cannot be read.
        """
        got = 0
        while got < len(buffer):
            try:
                count = os.preadv(self.file.fd, [buffer[got:]], offset + got, READ_FLAGS)
            except OSError as error:
                if error.errno in _NOT_IN_MEMORY:
                    return False
                raise self._damaged(f"its open file cannot be read: {error.strerror}") from None
            if not count:
                if os.fstat(self.file.fd).st_size > offset + got:
                    return False  # readv(2), BUGS: Linux 5.9 and 5.10 say so when the bytes are not in memory
                raise self._damaged(f"its open file ends before byte {offset + got}")
            got += count
        first = offset // BLOCK_SIZE * CRC_SIZE
        bad = first_bad_block(buffer, self.checksums[first : first + block_count(len(buffer)) * CRC_SIZE])
        if bad is not None:
            raise self._damaged(f"its open file has wrong bytes at {offset + bad * BLOCK_SIZE}")
        return True

    def _damaged(self, reason: str) -> ChunkCorrupt:
        self.is_damaged = True
        return ChunkCorrupt(reason)


def pieces_in_memory(
    plan: ReadPlan, replica: LocalReplica, buffers: BufferPool
) -> Generator[memoryview, None, ReadPlan | None]:
    """Yield the wanted bytes of a plan, verified; return what is left: of a block not in memory, or wrong, on.

    There is no wait that reading ahead could hide, and a piece that is read just before it is used is still in the
    processor's cache. So a few small `buffers` are used again and again.
    """
    position = plan.block_offset
    while position < plan.block_end:
        size = min(PIECE_SIZE, plan.block_end - position)
        buffer = buffers.take(size)
        try:
            if not replica.read(position, buffer):
                return plan.after(position)
        except ChunkCorrupt:
            return plan.after(position)  # whoever reads it again meets the same, and reports it
        skip, length, _ = plan.wanted(position, size)
        position += size
        buffer = buffer[skip : skip + length]
        yield buffer
        del buffer  # else it could not be used again for the next piece
    return None


class LocalReplicas:
    """Thread-safe; one for each client."""

    def __init__(self, key: ClusterKey, *, is_used: bool = True, timeout_s: float = math.inf) -> None:
        """`is_used`: False forces every read over the network. `timeout_s`: what the caller allows for a read."""
        self._key = key
        self._is_used = is_used and hasattr(os, "RWF_NOWAIT")
        self._timeout_s = timeout_s
        self._lock = threading.Lock()
        self._held: OrderedDict[tuple[ServerId, ChunkHandle], LocalReplica] = OrderedDict()
        self._channels: dict[ServerId, LocalChannel] = {}
        self._closed_until_s: dict[ServerId, float] = {}
        self._watcher: threading.Thread | None = None
        self._is_closed = False
        self._closing = threading.Event()

    def find(self, server: ServerInfo, extent: LocatedExtent) -> LocalReplica | None:
        """Return the open replica of a chunk at a server of this machine, None when there is none to be had: small
        ones share their files with others."""
        if extent.chunk_length <= STORE_SIZE_MAX:
            return None
        key = (server.server_id, extent.handle)
        now_s = time.monotonic()
        with self._lock:
            found = self._held.get(key)
            if found is not None:
                found.used_s = now_s
                self._held.move_to_end(key)
                return found
        is_shut = self._closed_until_s.get(server.server_id, 0.0) > now_s
        if is_shut or not self._is_used or not is_own_address(server.address):
            return None
        found = self._open(server, extent, now_s)
        if found is None:
            return None
        with self._lock:
            if not self._is_closed:
                self._held[key] = found
            old = self._have_watched()
            while len(self._held) > HELD_MAX:
                old.append(self._held.popitem(last=False)[1].file)
        let_go(old)
        return found

    def holders(self) -> set[ServerId]:
        """Return the servers of which files are held."""
        return {server for server, _ in self._held.copy()}

    def _have_watched(self) -> list[SharedFd]:
        """Start the thread that looks after what is held, unless it runs; take all out if none can be had. The lock is
        held."""
        if self._watcher is None and not self._is_closed:
            watcher = threading.Thread(target=self._watch, name="dfs-let-go", daemon=True)
            try:
                watcher.start()
            except RuntimeError as error:
                log.debug("local_replicas_not_held", reason=str(error))
                return self._take_out(math.inf, set())
            self._watcher = watcher
        return []

    def _watch(self) -> None:
        """The root of a thread."""
        doubtful: set[ServerId] = set()
        while not self._closing.wait(WATCH_S):
            try:
                with self._lock:
                    holders = self.holders()
                    unseen = holders - self._open_channels()
                    old = self._take_out(time.monotonic() - IDLE_S, unseen & doubtful)
                    doubtful = unseen  # a channel may be in a reader's hands just now: it takes two looks
                    if not holders:
                        self._watcher = None
                        return
                let_go(old)
            except Exception:  # a thread root: it looks again
                log.exception("let_go_failed")

    def _open_channels(self) -> set[ServerId]:
        """Return the servers that still keep their end of a channel open; drop the ends of others. The lock is held."""
        ended = [server for server, channel in self._channels.items() if _has_ended(channel)]
        for server in ended:
            self._channels.pop(server).close()
        return set(self._channels)

    def _take_out(self, oldest_s: float, ended: set[ServerId]) -> list[SharedFd]:
        """Take out what is not to be held any longer; the lock is held."""
        keys = [
            key
            for key, replica in self._held.items()
            if replica.used_s < oldest_s or key[0] in ended or replica.file.is_deleted()
        ]
        return [self._held.pop(key).file for key in keys]

    def drop(self, server: ServerInfo, extent: LocatedExtent) -> None:
        """Forget a replica that turned out to be bad."""
        with self._lock:
            self._held.pop((server.server_id, extent.handle), None)

    def close(self) -> None:
        self._closing.set()
        with self._lock:
            self._is_closed = True
            old, channels = [replica.file for replica in self._held.values()], [*self._channels.values()]
            self._held.clear()
            self._channels.clear()
        let_go(old)
        for channel in channels:
            channel.close()

    def _open(self, server: ServerInfo, extent: LocatedExtent, now_s: float) -> LocalReplica | None:
        asked = self._ask(server, OpenReplica(extent.handle, extent.token))
        if asked is None:
            return None
        reply, fd = asked
        length, crc, checksums = reply.chunk_length, reply.chunk_crc, reply.checksums
        replica = LocalReplica(server, SharedFd(fd), length, crc, checksums, now_s)
        if len(checksums) != block_count(length) * CRC_SIZE or combine_blocks(checksums, length) != crc:
            log.warning("local_replica_contradicts_itself", server=server.address, chunk=id_text(extent.handle))
            return None
        if (length, crc) != (extent.chunk_length, extent.chunk_crc):
            return None  # a stale replica: the network says so, too, and that way it is reported
        return replica

    def _ask(self, server: ServerInfo, request: OpenReplica) -> tuple[OpenReplicaReply, int] | None:
        """Return a channel's reply, and the descriptor that comes with it, which is the caller's; None after any
        trouble.

        A connection is in one thread's hands or in `_channels`.
        """
        deadline = Deadline.after(patience_s(SOCKET_TIMEOUT_S, self._timeout_s))
        with self._lock:
            channel = self._channels.pop(server.server_id, None)
        try:
            if channel is None or _has_ended(channel):
                if channel is not None:
                    channel.close()
                channel = LocalChannel.enter(server.server_id, self._key, deadline)
            channel.send(request, deadline)
            reply = expect(channel.receive(deadline).message, OpenReplicaReply)
            fd = channel.take_descriptor()
        except DfsError as error:
            log.debug("not_read_locally", server=server.address, reason=error.message)
            if channel is None or channel.is_broken:
                self._closed_until_s[server.server_id] = time.monotonic() + SOCKET_RETRY_S
            self._give_back(server.server_id, channel)
            return None
        self._give_back(server.server_id, channel)
        return reply, fd

    def _give_back(self, server_id: ServerId, channel: LocalChannel | None) -> None:
        if channel is None:
            return
        with self._lock:
            if not self._is_closed and not channel.is_broken and server_id not in self._channels:
                self._channels[server_id] = channel
                return
        channel.close()


def _has_ended(channel: LocalChannel) -> bool:
    """Whether a channel that nobody uses at this moment is of no use any more: it has nothing to say but its end."""
    try:
        return channel.is_broken or channel.wait_readable(NOW)
    except DfsError:
        return True
