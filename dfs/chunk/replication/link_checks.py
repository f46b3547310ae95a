"""Test transfers to other chunk servers, which the leader orders if real transfers leave the state of a link in doubt.

A check first sends single packets, which cannot overflow a queue, so their retransmissions show the link's own loss.
It then sends ever larger messages until they are a sample of the link's speed.
"""

from collections.abc import Sequence
from typing import Final

from dfs.chunk.link_meter import SAMPLE_SIZE, is_sample, speed_of
from dfs.chunk.replication.chain import PeerConnections
from dfs.errors import ConnectionFailed, DeadlineExceeded, DfsError
from dfs.net import messages as m
from dfs.net.blocking.channel import Channel
from dfs.net.parts import LinkSample
from dfs.runtime.clock import Deadline
from dfs.runtime.log import get_logger
from dfs.system.network_counters import Sent, interface_of, tcp_sent
from dfs.system.waits import Condition, Event

STEP_TIMEOUT_S: Final = 2.0  # for connecting, and for each message
PACKET_SIZE: Final = 1000  # bytes; with its headers, less than any usual MTU
PACKET_COUNT: Final = 100
PACKETS_TIME_S: Final = 0.5  # after which no further packet is sent
MESSAGE_SIZE_MIN: Final = 16 * 1024
PIECE_SIZE: Final = 256 * 1024  # bytes of a message that are in memory at a time

log = get_logger(__name__)


class LinkChecks:
    """Runs the ordered checks one at a time, so that they do not slow each other. `run` is the thread's main loop."""

    def __init__(self, peers: PeerConnections) -> None:
        self._peers = peers
        self._changed = Condition()
        self._waiting: dict[str, None] = {}  # an ordered set, whose first address is being checked

    def order(self, addresses: Sequence[str]) -> None:
        with self._changed:
            self._waiting.update(dict.fromkeys(addresses))
            self._changed.notify()

    def run(self, stop: Event) -> None:
        """Run checks until `stop` is set. The caller that sets `stop` must also call `order`."""
        while not stop.is_set():
            with self._changed:
                self._changed.wait_for(lambda: self._waiting or stop.is_set())
                address = next(iter(self._waiting), None)
            if address is not None:
                try:
                    self.check(address)
                except Exception:
                    log.exception("link_check_failed")
                with self._changed:
                    del self._waiting[address]

    def check(self, address: str) -> None:
        """Check the link to a server, and record the result. A server that refuses the check has been reached."""
        packets, speed = Sent(), 0
        try:
            with self._peers.take(address, Deadline.after(STEP_TIMEOUT_S)) as channel:
                if not tcp_sent(channel.fileno()).size:
                    return  # this system has no counters
                self._peers.meter.interface = interface_of(channel.fileno())
                packets = _send_packets(channel)
                speed = speed_of(_send_sample(channel))
        except (ConnectionFailed, DeadlineExceeded) as error:
            log.debug("link_check_unanswered", address=address, reason=error.message)
        except DfsError:
            return
        self._peers.meter.record(LinkSample(address, speed, packets.segment_count, packets.resent_count, is_check=True))


def _send_packets(channel: Channel) -> Sent:
    before, until = tcp_sent(channel.fileno()), Deadline.after(PACKETS_TIME_S)
    for _ in range(PACKET_COUNT):
        _send(channel, PACKET_SIZE)
        if until.has_passed:
            break
    return tcp_sent(channel.fileno()).since(before)


def _send_sample(channel: Channel) -> Sent:
    before, size, sent = tcp_sent(channel.fileno()), MESSAGE_SIZE_MIN, Sent()
    while not is_sample(sent):
        _send(channel, size)
        size, sent = min(2 * size, SAMPLE_SIZE // 4), tcp_sent(channel.fileno()).since(before)
    return sent


def _send(channel: Channel, size: int) -> None:
    """Send `size` bytes and wait for the reply."""
    deadline, piece = Deadline.after(STEP_TIMEOUT_S), bytes(min(size, PIECE_SIZE))
    channel.send(m.CheckLink(), deadline, payload_size=size)
    for _ in range(size // len(piece)):
        channel.send_bytes(piece, deadline)
    channel.receive(deadline)
