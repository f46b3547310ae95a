"""Verified block reads from the replicas of group members, on this server or on another.

A remote read is marked `is_copy`, and a server never decodes for such a read, so decoders do not wait for each other.
"""

import threading
import time
from abc import ABC, abstractmethod
from typing import Final, Protocol

from dfs import errors
from dfs.chunk.storage.replicas import ChunkStore, ReplicaReader, checksums_of, read_bytes
from dfs.net import messages as m
from dfs.net.blocking.channel import Channel, expect
from dfs.net.parts import GroupMember
from dfs.rules.checksum import BLOCK_SIZE, CRC_SIZE, block_count, crc32c
from dfs.rules.ids import ChunkHandle, id_text
from dfs.runtime.clock import Deadline
from dfs.runtime.log import get_logger

SOURCES_MAX: Final = 16  # servers tried per member; the rest are ignored
UNRESPONSIVE_S: Final = 10.0  # a server that did not answer is tried last for this long; by then the leader knows
REPLY_TIME_S: Final = 60.0  # the deadline sent to a source, whose reply may wait while other sources stall
VERIFY_TIMEOUT_S: Final = 30.0  # for a source to verify its replica
VERIFICATIONS_MAX: Final = 8  # concurrent verifications; a later read or the scrubber finds the other replicas

log = get_logger(__name__)


class Peers(Protocol):
    """A pool of connections to other chunk servers."""

    def take(self, address: str, deadline: Deadline) -> Channel: ...

    def give(self, channel: Channel) -> None: ...


class MemberAccess:
    """Opens the replicas of members, remembers unresponsive servers and reports corrupt replicas. Thread-safe."""

    def __init__(self, store: ChunkStore, peers: Peers, own_address: str) -> None:
        self.store, self.peers = store, peers
        self._own_address = own_address
        self._lock = threading.Lock()
        self._unresponsive_until_s: dict[str, float] = {}
        self._verifying: set[tuple[str, ChunkHandle]] = set()

    def sources(self, position: int, member: GroupMember) -> list[Source]:
        found: list[Source] = []
        if self.store.replica(member.handle) is not None or member.handle in self.store.changes.damage:
            found.append(LocalSource(self, position, member, self._own_address))
        now_s = time.monotonic()
        for address in (*member.sources, *member.fallbacks)[:SOURCES_MAX]:
            if address != self._own_address:
                source = RemoteSource(self, position, member, address)
                source.penalty = (address not in member.sources) + (self._unresponsive_until_s.get(address, 0) > now_s)
                found.append(source)
        return found

    def record_unresponsive(self, address: str) -> None:
        now_s = time.monotonic()
        with self._lock:
            recent = {other: until_s for other, until_s in self._unresponsive_until_s.items() if until_s > now_s}
            self._unresponsive_until_s = recent | {address: now_s + UNRESPONSIVE_S}

    def report_corrupt(self, address: str, member: GroupMember) -> None:
        """Have a server verify its replica, and so quarantine it. This reads the whole chunk, so do not wait."""
        with self._lock:
            if (address, member.handle) in self._verifying or len(self._verifying) >= VERIFICATIONS_MAX:
                return
            self._verifying.add((address, member.handle))
        threading.Thread(target=self._verify, args=(address, member), name="dfs verify source", daemon=True).start()

    def _verify(self, address: str, member: GroupMember) -> None:
        try:
            if address == self._own_address:
                is_good = self.store.verify(member.handle)
            else:
                deadline, request = Deadline.after(VERIFY_TIMEOUT_S), m.VerifyReplica(member.handle, member.token)
                with self.peers.take(address, deadline) as channel:
                    is_good = expect(channel.call(request, deadline), m.VerifyReplicaReply).is_good
            log.warning("source_verified", handle=member.handle, source=address, is_good=is_good)
        except errors.DfsError as error:
            log.warning("source_not_verified", handle=member.handle, source=address, reason=error.message)
        except Exception:
            log.exception("source_not_verified", handle=member.handle, source=address)
        finally:
            with self._lock:
                self._verifying.discard((address, member.handle))


class Source(ABC):
    """One replica of the member at `position`. A failure is recorded, not raised. Not thread-safe."""

    is_remote = False

    def __init__(self, access: MemberAccess, position: int, member: GroupMember, address: str) -> None:
        self.position, self.member, self.address = position, member, address
        self.penalty = 0  # grows with each failure; sources with a lower one are tried first
        self.error: errors.DfsError | None = None  # the last failure
        self._access = access
        self._is_reported = False

    def request(self, offset: int, end: int, stall_s: float) -> bool:
        """Start reading the blocks from `offset` to `end`, unless that is in progress. Return False on a failure."""
        try:
            self._request(offset, min(end, self.member.length), stall_s)
        except errors.DfsError as error:
            self._fail(error)
            return False
        return True

    def receive(self, offset: int, stall_s: float) -> bytes | None:
        """Return the first block of the last `request`, or None unless it is intact."""
        try:
            block, checksum = self._receive(offset, min(BLOCK_SIZE, self.member.length - offset), stall_s)
        except errors.DfsError as error:
            self._fail(error)
            return None
        if crc32c(block) == int.from_bytes(checksum, "little"):
            return block
        self.error = errors.ChunkCorrupt(f"the block at {offset} does not match its checksum")
        self.report_corrupt()  # no penalty, because the next block is probably intact
        return None

    def receive_unverified(self, offset: int, end: int, stall_s: float) -> bytes | None:
        """Return the next blocks of the last `request`, or None. The source must not have failed before."""
        if offset >= self.member.length:
            return b""
        try:
            return self._receive(offset, min(end, self.member.length) - offset, stall_s)[0]
        except errors.DfsError as error:
            self._fail(error)
            return None

    def report_corrupt(self) -> None:
        if not self._is_reported:
            self._is_reported = True
            self._access.report_corrupt(self.address, self.member)

    def _fail(self, error: errors.DfsError) -> None:
        self.close()
        self.error, self.penalty = error, self.penalty + 1
        log.info("source_failed", handle=self.member.handle, source=self.address, code=error.code, reason=error.message)
        if isinstance(error, errors.ConnectionFailed | errors.DeadlineExceeded):
            self._access.record_unresponsive(self.address)
        elif isinstance(error, errors.StaleReplica | errors.DiskFailed):
            self.report_corrupt()

    def _check_content(self, length: int, crc: int) -> None:
        member = self.member
        if (length, crc) != (member.length, member.crc):
            raise errors.StaleReplica(
                f"the replica of chunk {id_text(member.handle)} has {length} bytes and CRC {crc:08x}, the chunk map "
                f"says {member.length} and {member.crc:08x}"
            )

    @abstractmethod
    def _request(self, offset: int, end: int, stall_s: float) -> None: ...

    @abstractmethod
    def _receive(self, offset: int, size: int, stall_s: float) -> tuple[bytes, bytes]:
        """Return the next blocks and their stored checksums."""

    @abstractmethod
    def close(self) -> None:
        """Abandon the read in progress. The source can be used again."""


class LocalSource(Source):
    """This server's replica, which may be in the quarantine."""

    _opened: ReplicaReader | None = None

    def _request(self, _offset: int, _end: int, _stall_s: float) -> None:
        if self._opened is None:
            self._opened = self._access.store.open(self.member.handle).__enter__()
            self._check_content(self._opened.footer.length, self._opened.footer.crc)

    def _receive(self, offset: int, size: int, _stall_s: float) -> tuple[bytes, bytes]:
        assert self._opened is not None
        return read_bytes(self._opened, offset, size), checksums_of(self._opened.footer, offset, size)

    def close(self) -> None:
        opened, self._opened = self._opened, None
        if opened is not None:
            opened.__exit__()


class RemoteSource(Source):
    """Another server's replica. One request covers a range, whose blocks are then received in order."""

    is_remote = True
    _channel: Channel | None = None
    _next = _end = 0  # the part of the range that has not been received
    _checksums = b""  # of that part; empty until the header of the reply has arrived

    def _request(self, offset: int, end: int, stall_s: float) -> None:
        if self._channel is not None and self._next == offset:
            return
        self.close()
        if self.error is not None and not isinstance(self.error, errors.DeadlineExceeded | errors.ChunkCorrupt):
            end = min(end, offset + BLOCK_SIZE)  # a bad sector fails the whole request that covers it
        self._channel = self._access.peers.take(self.address, Deadline.after(stall_s))
        self._next, self._end, self._checksums = offset, end, b""
        request = m.ReadChunk(self.member.handle, self.member.token, offset, end - offset, is_copy=True)
        self._channel.send(request, Deadline.after(REPLY_TIME_S))

    def _receive(self, offset: int, size: int, stall_s: float) -> tuple[bytes, bytes]:
        channel, deadline = self._channel, Deadline.after(stall_s)
        assert channel is not None
        checksums = self._checksums or self._receive_header(channel, deadline)
        data, listed = channel.receive_bytes(size, deadline), block_count(size) * CRC_SIZE
        self._next, self._checksums = offset + size, checksums[listed:]
        if self._next == self._end:
            self._channel = None
            self._access.peers.give(channel)
        return data, checksums[:listed]

    def _receive_header(self, channel: Channel, deadline: Deadline) -> bytes:
        received, size = channel.receive(deadline), self._end - self._next
        reply = expect(received.message, m.ReadChunkReply)
        self._check_content(reply.chunk_length, reply.chunk_crc)
        if received.payload_size != size or len(reply.checksums) != block_count(size) * CRC_SIZE:
            raise errors.ProtocolError(f"a read of {size} bytes was answered with {received.payload_size} bytes")
        return reply.checksums

    def close(self) -> None:
        channel, self._channel = self._channel, None
        if channel is not None:
            channel.close()
