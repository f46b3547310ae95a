"""Local (short-circuit) reads through file descriptors passed by chunk servers on the client's machine.

Only the page cache is read (RWF_NOWAIT), because a read that blocks on a disk cannot time out. A cache miss, or any
failure of the local socket, falls back to a network read, which has timeouts and failover.

An open descriptor pins the space of a deleted replica and prevents unmounting a stopped server's disk. While
descriptors are cached, a thread therefore checks them once a second and closes those that are deleted or idle, or whose
server has closed its socket. It also reports the bytes that were read, which the server cannot see.
"""

import errno
import math
import os
import threading
import time
from collections import OrderedDict
from collections.abc import Generator
from contextlib import suppress
from dataclasses import dataclass
from typing import Final

from dfs.client.local_files import SharedFd
from dfs.client.plan import Decoder, ReadPlan, patience_s
from dfs.errors import ChunkCorrupt, DfsError
from dfs.net.blocking.channel import expect
from dfs.net.blocking.local import LocalChannel
from dfs.net.blocking.stream import BufferPool
from dfs.net.messages import STORE_SIZE_MAX, OpenReplica, OpenReplicaReply, ReportLocalReads
from dfs.net.parts import LocatedExtent, ServerInfo
from dfs.net.security.auth import ClusterKey
from dfs.net.sockets import is_own_address
from dfs.rules.checksum import BLOCK_SIZE, CRC_SIZE, block_count, combine_blocks, covering, first_bad_block
from dfs.rules.ids import ChunkHandle, ServerId, id_text
from dfs.runtime.clock import NOW, Deadline
from dfs.runtime.log import get_logger
from dfs.system.host import IS_LINUX
from dfs.system.syscalls import RWF_NOWAIT, read_with_flags
from dfs.system.waits import Event

HELD_MAX: Final = 64  # cached descriptors per client; each 64 MiB replica also needs 4 KiB of checksums
IDLE_S: Final = 30.0  # a descriptor that is unused for this long is closed
WATCH_S: Final = 1.0  # interval between checks of the cached descriptors
SOCKET_TIMEOUT_S: Final = 1.0  # for a reply on the local socket, before falling back to the network
REPORT_TIMEOUT_S: Final = 0.05  # a report waits only if a stalled server has let the socket's buffer fill up
SOCKET_RETRY_S: Final = 10.0  # delay before a failed local socket is tried again
PIECE_SIZE: Final = 512 * 1024  # bytes; two pieces fit in the L2 cache of one CPU core
_NOT_IN_MEMORY: Final = frozenset({errno.EAGAIN, errno.EOPNOTSUPP, errno.EINVAL, errno.ENOSYS})
READ_FLAGS: int = RWF_NOWAIT
assert PIECE_SIZE % BLOCK_SIZE == 0

log = get_logger(__name__)


def drop_files(files: list[SharedFd]) -> None:
    """Drop the references in `files`, closing deleted files on a background thread.

    The last close of a deleted file frees its blocks synchronously. On a file system mounted with `discard`, that can
    take as long as writing the file, and must not block a reader.
    """
    gone = [file for file in files if file.is_deleted()]
    files.clear()
    if gone:
        try:
            threading.Thread(target=gone.clear, name="dfs-let-go", daemon=True).start()
        except RuntimeError:  # at the thread limit, close them synchronously
            gone.clear()


@dataclass(slots=True, eq=False)
class ReadCounter:
    """The bytes read from one server's replicas. It feeds only statistics, so updates take no lock."""

    size: int = 0


@dataclass(slots=True, eq=False)
class LocalReplica:
    """An open replica file with its block checksums."""

    server: ServerInfo  # the server that owns the replica
    file: SharedFd
    length: int
    crc: int
    checksums: bytes
    used_s: float
    is_damaged: bool = False  # a read failed or had a checksum mismatch
    unreported: ReadCounter | None = None  # shared by the replicas of a server; None if it wants no reports

    def read(self, offset: int, buffer: memoryview) -> bool:
        """Fill `buffer` with verified whole blocks from `offset`; return False on a page cache miss.

        Raise `ChunkCorrupt` on a checksum mismatch or a read error.
        """
        got = 0
        while got < len(buffer):
            try:
                count = read_with_flags(self.file.fd, buffer[got:], offset + got, READ_FLAGS)
            except OSError as error:
                if error.errno in _NOT_IN_MEMORY:
                    return False
                raise self._damaged(f"the local replica file cannot be read: {error.strerror}") from None
            if not count:
                if os.fstat(self.file.fd).st_size > offset + got:
                    return False  # Linux 5.9 and 5.10 return 0 on a cache miss; see BUGS in readv(2)
                raise self._damaged(f"the local replica file ends before byte {offset + got}")
            got += count
        first = offset // BLOCK_SIZE * CRC_SIZE
        bad = first_bad_block(buffer, self.checksums[first : first + block_count(len(buffer)) * CRC_SIZE])
        if bad is not None:
            raise self._damaged(f"the local replica file has a checksum mismatch at byte {offset + bad * BLOCK_SIZE}")
        if self.unreported is not None:
            self.unreported.size += got
        return True

    def read_range(self, offset: int, view: memoryview) -> bool:
        """Like `read`, for a range that need not consist of whole blocks."""
        start, end = covering(offset, len(view), self.length)
        if end - start == len(view):
            return self.read(start, view)
        blocks = memoryview(bytearray(end - start))
        if is_cached := self.read(start, blocks):
            view[:] = blocks[offset - start : offset - start + len(view)]
        return is_cached

    def _damaged(self, reason: str) -> ChunkCorrupt:
        self.is_damaged = True
        return ChunkCorrupt(reason)


def pieces_in_memory(
    plan: ReadPlan, replica: LocalReplica, buffers: BufferPool
) -> Generator[memoryview, None, ReadPlan | None]:
    """Yield the verified bytes of the chunk read `plan` from a local replica that is in the page cache.

    At the first cache miss or corrupt block, return the rest of the read; otherwise return None. There is no latency
    for readahead to hide, and data read just before use is still in the CPU cache, so a few small `buffers` are reused.
    """
    position = plan.block_offset
    while position < plan.block_end:
        size = min(PIECE_SIZE, plan.block_end - position)
        buffer = buffers.take(size)
        try:
            if not replica.read(position, buffer):
                return plan.after(position)
        except ChunkCorrupt:
            return plan.after(position)  # the slow path will hit the same error and report it
        skip, length, _ = plan.wanted(position, size)
        position += size
        buffer = buffer[skip : skip + length]
        yield buffer
        del buffer  # allow the pool to reuse the buffer for the next piece
    return None


class LocalReplicas:
    """An LRU cache of open local replicas. Thread-safe; one for each client."""

    def __init__(self, key: ClusterKey, *, is_used: bool = True, timeout_s: float = math.inf) -> None:
        """Create the cache. `is_used=False` disables local reads; `timeout_s` is the client's timeout."""
        self._key = key
        self._is_used = is_used and IS_LINUX
        self._timeout_s = timeout_s
        self._lock = threading.Lock()
        self._held: OrderedDict[tuple[ServerId, ChunkHandle], LocalReplica] = OrderedDict()
        self._channels: dict[ServerId, LocalChannel] = {}
        self._unreported: dict[ServerId, ReadCounter] = {}
        self._closed_until_s: dict[ServerId, float] = {}
        self._watcher: threading.Thread | None = None
        self._is_closed = False
        self._closing = Event()

    def find(self, server: ServerInfo, extent: LocatedExtent) -> LocalReplica | None:
        """Return the open replica of a chunk on a local server, or None if a local read is not possible.

        Small chunks are never read locally, because they share volume files with other chunks.
        """
        if extent.chunk_length <= STORE_SIZE_MAX or type(server) is Decoder:
            return None
        key = (server.server_id, extent.handle)
        now_s = time.monotonic()
        with self._lock:
            found = self._held.get(key)
            if found is not None:
                found.used_s = now_s
                self._held.move_to_end(key)
                return found
        is_suspended = self._closed_until_s.get(server.server_id, 0.0) > now_s
        if is_suspended or not self._is_used or not is_own_address(server.address):
            return None
        found = self._open(server, extent, now_s)
        if found is None:
            return None
        with self._lock:
            if not self._is_closed:
                self._held[key] = found
            old = self._start_watcher()
            while len(self._held) > HELD_MAX:
                old.append(self._held.popitem(last=False)[1].file)
        drop_files(old)
        return found

    def holders(self) -> set[ServerId]:
        """Return the IDs of the local chunk servers whose replica files this cache holds open."""
        return {server for server, _ in self._held.copy()}

    def _start_watcher(self) -> list[SharedFd]:
        """Start the thread that closes unused replica files, unless it is running.

        If the thread cannot be started, evict and return all cached files.
        """
        assert self._lock.locked()
        if self._watcher is None and not self._is_closed:
            watcher = threading.Thread(target=self._watch, name="dfs-let-go", daemon=True)
            try:
                watcher.start()
            except RuntimeError as error:
                log.debug("local_replicas_not_held", reason=str(error))
                return self._evict(math.inf, set())
            self._watcher = watcher
        return []

    def _watch(self) -> None:
        """Close deleted and idle replica files, and those of stopped servers, until none is open. Runs in a thread."""
        doubtful: set[ServerId] = set()
        while not self._closing.wait(WATCH_S):
            try:
                with self._lock:
                    self._report_reads()
                    holders = self.holders()
                    unseen = holders - self._open_channels()
                    old = self._evict(time.monotonic() - IDLE_S, unseen & doubtful)
                    doubtful = unseen  # a reader may have borrowed the channel, so require two misses in a row
                    if not holders:
                        self._watcher = None
                        return
                drop_files(old)
            except Exception:  # keep running after an unexpected error
                log.exception("let_go_failed")

    def _report_reads(self) -> None:
        """Report the bytes read to each server whose connection is idle."""
        assert self._lock.locked()
        for server_id, channel in self._channels.items():
            if (counter := self._unreported.get(server_id)) and (size := counter.size):
                counter.size -= size
                with suppress(DfsError):  # the channel is then broken, and is replaced on its next use
                    channel.send(ReportLocalReads(size), Deadline.after(REPORT_TIMEOUT_S))

    def _open_channels(self) -> set[ServerId]:
        """Drop connections that chunk servers have closed; return the remaining servers."""
        assert self._lock.locked()
        ended = [server for server, channel in self._channels.items() if _has_ended(channel)]
        for server in ended:
            self._channels.pop(server).close()
        return set(self._channels)

    def _evict(self, oldest_s: float, ended: set[ServerId]) -> list[SharedFd]:
        """Evict and return replica files that are idle, deleted or of the stopped servers in `ended`."""
        assert self._lock.locked()
        keys = [
            key
            for key, replica in self._held.items()
            if replica.used_s < oldest_s or key[0] in ended or replica.file.is_deleted()
        ]
        return [self._held.pop(key).file for key in keys]

    def drop(self, server: ServerInfo, extent: LocatedExtent) -> None:
        """Evict a replica that failed verification."""
        with self._lock:
            self._held.pop((server.server_id, extent.handle), None)

    def close(self) -> None:
        self._closing.set()
        with self._lock:
            self._is_closed = True
            self._report_reads()
            old, channels = [replica.file for replica in self._held.values()], [*self._channels.values()]
            self._held.clear()
            self._channels.clear()
        drop_files(old)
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
            return None  # a stale replica; the network read will detect and report it
        if reply.wants_reports:
            replica.unreported = self._unreported.setdefault(server.server_id, ReadCounter())
        return replica

    def _ask(self, server: ServerInfo, request: OpenReplica) -> tuple[OpenReplicaReply, int] | None:
        """Ask a local chunk server for a replica's file descriptor over its Unix socket.

        Return the reply and the descriptor, which the caller must close, or None on any error. A connection is either
        in use by one thread or idle in `_channels`.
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
            self._return_channel(server.server_id, channel)
            return None
        self._return_channel(server.server_id, channel)
        return reply, fd

    def _return_channel(self, server_id: ServerId, channel: LocalChannel | None) -> None:
        if channel is None:
            return
        with self._lock:
            if not self._is_closed and not channel.is_broken and server_id not in self._channels:
                self._channels[server_id] = channel
                return
        channel.close()


def _has_ended(channel: LocalChannel) -> bool:
    """Return whether the server closed an idle connection. Such a connection is readable only at end of file."""
    try:
        return channel.is_broken or channel.wait_readable(NOW)
    except DfsError:
        return True
