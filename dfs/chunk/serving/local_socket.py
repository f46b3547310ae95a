"""Short-circuit local reads: pass replica file descriptors to clients on this machine over a Unix socket.

The client verifies every block, as it does over TCP. A sealed chunk is immutable, so the descriptor stays valid after
the replica is deleted; the space is freed when the client closes it. No descriptor is passed for a small replica,
because its file (a volume) also contains other replicas.

The socket has an abstract name, which disappears with its process. The path of a socket file could exceed the length
limit, would survive a crash, and would belong to another server on another machine. Sending the data itself over the
socket would be slower than loopback TCP with sendfile.
"""

import os

from dfs.chunk.serving.admission import Admission
from dfs.chunk.storage import descriptors
from dfs.chunk.storage.replicas import ChunkStore
from dfs.chunk.streams import ChunkMeter, Slots
from dfs.errors import DeadlineExceeded, DfsError, DiskFailed, InvalidArgument, Overloaded, ProtocolError
from dfs.net.blocking.channel import Channel, Received
from dfs.net.messages import ErrorReply, OpenReplica, OpenReplicaReply, ReportLocalReads
from dfs.net.security.auth import is_background_token
from dfs.rules.ids import id_text
from dfs.runtime.clock import Deadline
from dfs.runtime.log import get_logger

SOCKET_IDLE_S = 300.0  # idle timeout of a connection
HAND_OVER_TIMEOUT_S = 10.0  # timeout for sending a reply
REPORTED_SIZE_MAX = 2**40  # bytes in one ReportLocalReads, so that a client cannot overflow the heartbeat's counter

log = get_logger(__name__)


class LocalSocketService:
    """Serves the local Unix socket. `handle` runs in one thread per connection."""

    def __init__(
        self,
        store: ChunkStore,
        admission: Admission,
        reads: Slots,
        meter: ChunkMeter,
    ) -> None:
        """`reads` limits concurrent reads."""
        self._store = store
        self._admission = admission
        self._reads = reads
        self._meter = meter

    def handle(self, channel: Channel) -> None:
        """Serve requests until the peer disconnects, times out or sends an unsupported message."""
        try:
            while True:
                received = channel.receive_request(Deadline.after(SOCKET_IDLE_S))
                message = received.message
                if isinstance(message, ReportLocalReads) and not received.payload_size:
                    self._meter.client_bytes.add("read", min(max(0, message.size), REPORTED_SIZE_MAX))
                    continue
                if not isinstance(message, OpenReplica) or received.payload_size:
                    raise ProtocolError(f"the local socket does not accept {type(message).__name__}")
                try:
                    self._hand_over(channel, received, message)
                except DfsError as error:
                    if channel.is_broken:
                        raise
                    self._meter.refused.add(error.code)
                    log.debug("not_handed_over", peer=channel.address, code=error.code, reason=error.message)
                    reply, deadline = ErrorReply.of(error), Deadline.after(HAND_OVER_TIMEOUT_S)
                    channel.send(reply, deadline, request_id=received.request_id)
        except DeadlineExceeded as error:
            log.debug("door_silent", peer=channel.address, reason=error.message)

    def _hand_over(self, channel: Channel, received: Received, request: OpenReplica) -> None:
        self._admission.check(channel.caller, request)
        with self._reads, self._store.open(request.handle) as opened:
            if opened.is_shared:
                raise InvalidArgument(
                    f"chunk {id_text(request.handle)} shares a volume file with other chunks; read it over TCP"
                )
            if isinstance(opened, descriptors.OpenReplica) and opened.defer_hand_over():
                # Not raised, because the metrics would count it as a refused request.
                refusal = ErrorReply.of(Overloaded(f"chunk {id_text(request.handle)} is not cached; read it over TCP"))
                channel.send(refusal, Deadline.after(HAND_OVER_TIMEOUT_S), request_id=received.request_id)
                return
            footer, fd = opened.footer, _reopen_read_only(opened.fd)
        try:
            reply = OpenReplicaReply(
                footer.length, footer.crc, footer.checksums, not is_background_token(request.token)
            )
            channel.send_descriptor(reply, fd, Deadline.after(HAND_OVER_TIMEOUT_S), request_id=received.request_id)
        finally:
            os.close(fd)
        self._meter.handed_over.add("replicas")
        self._meter.record_client_request(request.handle)


def _reopen_read_only(fd: int) -> int:
    """Reopen a replica read-only, as a separate open file description.

    A duplicated descriptor would share the offset and flags with the server's (a client could set O_DIRECT on it), and
    the server's descriptor may be writable.
    """
    try:
        return os.open(f"/proc/self/fd/{fd}", os.O_RDONLY | os.O_CLOEXEC)
    except OSError as error:
        raise DiskFailed(f"cannot reopen the replica file: {error.strerror}") from None
