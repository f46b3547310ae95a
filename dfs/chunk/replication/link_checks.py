"""Test transfers to other chunk servers, which the leader orders if real transfers leave the state of a link in doubt.

A check first sends single packets, which cannot overflow a queue, so their retransmissions show the link's own loss.
It then sends ever larger messages until they are a sample of the link's speed, or reach the size that the server's
allowance sets (dfs.chunk.replication.link_allowance). A link that sends that much in less time is presumed to be good.
"""

import time
from collections.abc import Callable
from typing import Final

from dfs.chunk.link_meter import SAMPLE_SIZE, is_sample, speed_of
from dfs.chunk.replication.chain import PeerConnections
from dfs.chunk.replication.link_allowance import LinkAllowance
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
MESSAGE_OVERHEAD_SIZE: Final = 400  # bytes of a message's headers, its reply and their acknowledgements
HEADERS_FACTOR: Final = 1.1  # for the packet headers and acknowledgements of the payload

log = get_logger(__name__)


class LinkChecks:
    """Runs the ordered checks one at a time, so that they do not slow each other. `run` is the thread's main loop."""

    def __init__(self, peers: PeerConnections, received_size: Callable[[], int]) -> None:
        self._peers, self._received_size = peers, received_size
        self._allowance = LinkAllowance(time.monotonic())
        self._changed = Condition()
        self._waiting: dict[str, m.LinkUrgency] = {}  # by address, including the one that is being checked
        self._usual_speed = 0
        self._may_presume = True  # a leader of release 0.7 sends no urgencies, and takes each speed as measured

    def order(self, reply: m.HeartbeatReply) -> None:
        with self._changed:
            orders = dict.fromkeys(reply.link_checks, m.LinkUrgency.ROUTINE) | dict(reply.link_urgencies)
            self._waiting |= {address: max(it, self._waiting.get(address, it)) for address, it in orders.items()}
            self._usual_speed, self._may_presume = reply.link_speed, bool(reply.link_urgencies)
            self._changed.notify()

    def wake(self) -> None:
        with self._changed:
            self._changed.notify()

    def run(self, stop: Event) -> None:
        """Run checks until `stop` is set. The caller that sets `stop` must also call `wake`."""
        while True:
            with self._changed:
                chosen = self._changed.wait_for(lambda: stop.is_set() or self._choose())
            if not isinstance(chosen, tuple):
                return
            try:
                self.check(*chosen)
            except Exception:
                log.exception("link_check_failed")
            with self._changed:
                del self._waiting[chosen[0]]

    def _choose(self) -> tuple[str, int] | None:
        """An order that the allowance does not cover is considered again with the next one."""
        self._allowance.refill(self._received_size(), time.monotonic())
        return self._allowance.choose(self._waiting, self._usual_speed)

    def check(self, address: str, size_max: int) -> None:
        """Check the link to a server, and record the result. A server that refuses the check has been reached."""
        packets, speed, is_presumed = Sent(), 0, False
        try:
            with self._peers.take(address, Deadline.after(STEP_TIMEOUT_S)) as channel:
                if not tcp_sent(channel.fileno()).size:
                    return  # this system has no counters
                self._peers.meter.interface = interface_of(channel.fileno())
                packets = self._send_packets(channel)
                began_s = time.monotonic()
                sent = self._send_sample(channel, size_max)
                speed, is_presumed = checked_speed(sent, time.monotonic() - began_s, self._usual_speed)
        except (ConnectionFailed, DeadlineExceeded) as error:
            log.debug("link_check_unanswered", address=address, reason=error.message)
        except DfsError:
            return
        counts = packets.segment_count, packets.resent_count
        sample = LinkSample(address, speed, *counts, is_check=True, is_presumed=is_presumed)
        self._allowance.record(sample, size_max)
        if self._may_presume or not is_presumed:
            self._peers.meter.record(sample)

    def _send_packets(self, channel: Channel) -> Sent:
        before, until = tcp_sent(channel.fileno()), Deadline.after(PACKETS_TIME_S)
        for _ in range(PACKET_COUNT):
            self._send(channel, PACKET_SIZE)
            if until.has_passed:
                break
        return tcp_sent(channel.fileno()).since(before)

    def _send_sample(self, channel: Channel, left_size: int) -> Sent:
        before, size, sent = tcp_sent(channel.fileno()), MESSAGE_SIZE_MIN, Sent()
        while left_size and not is_sample(sent):
            size = min(size, left_size)
            self._send(channel, size)
            left_size -= size
            size, sent = min(2 * size, SAMPLE_SIZE // 4), tcp_sent(channel.fileno()).since(before)
        return sent

    def _send(self, channel: Channel, size: int) -> None:
        """Send `size` bytes and wait for the reply."""
        self._allowance.spend(round(HEADERS_FACTOR * size) + MESSAGE_OVERHEAD_SIZE)
        deadline, piece = Deadline.after(STEP_TIMEOUT_S), bytes(min(size, PIECE_SIZE))
        channel.send(m.CheckLink(), deadline, payload_size=size)
        for offset in range(0, size, PIECE_SIZE):
            channel.send_bytes(piece[: size - offset], deadline)
        channel.receive(deadline)


def checked_speed(sent: Sent, elapsed_s: float, usual_speed: int) -> tuple[int, bool]:
    """Return the speed to report for a check, and whether it is only presumed.

    The elapsed time gives a lower bound, by which the usual speed rises if it was underestimated.
    """
    if is_sample(sent):
        return speed_of(sent), False
    return max(usual_speed, speed_of(sent._replace(network_s=elapsed_s))), True
