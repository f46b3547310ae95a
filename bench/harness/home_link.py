"""Emulates home links between network namespaces, without netem: a rate, a delay, and a modem's drop-tail queue.

Like bench.harness.delay, a process relays the packets between TUN devices. Here they have their size on the wire, and
the sender does not see the queue.
"""

import heapq
import itertools
import multiprocessing
import os
import select
import socket
import time
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from typing import Any, Final

from bench.harness.delay import DESTINATION, PACKET_SIZE_MAX, TIMEOUT_S, VIRTIO_HEADER_SIZE, tun_device
from bench.harness.network import Host
from bench.harness.signals import signals_blocked

_CONTEXT: Final = multiprocessing.get_context("fork")


@dataclass(slots=True)
class Direction:
    """One direction of a link. `sent.value` counts the bytes of the IP packets that it has carried."""

    bytes_per_s: float
    sent: Any
    free_at_s: float = 0.0


@contextmanager
def home_links(
    server: Host, rates: Mapping[Host, float], round_trip_s: float, queue_s: float
) -> Iterator[dict[Host, tuple[Direction, Direction]]]:
    """Connect each host of `rates` (in bit/s) to `server` by a link of its own. Yield their uplinks and downlinks."""
    links = {
        host: (Direction(rate / 8, _CONTEXT.RawValue("q")), Direction(rate / 8, _CONTEXT.RawValue("q")))
        for host, rate in rates.items()
    }
    with ExitStack() as stack:
        server_fd = stack.enter_context(tun_device(server, [server, *rates], is_offloaded=False))
        routes: dict[tuple[int, bytes], tuple[int, Direction]] = {}
        for host, (up, down) in links.items():
            fd = stack.enter_context(tun_device(host, [server, host], is_offloaded=False))
            routes[fd, socket.inet_aton(server.address)] = server_fd, up
            routes[server_fd, socket.inet_aton(host.address)] = fd, down
        relay = _CONTEXT.Process(target=_relay, args=(routes, round_trip_s / 2, queue_s, os.getpid()))
        with signals_blocked():
            relay.start()
            stack.callback(relay.join)
            stack.callback(relay.kill)
        yield links


def _relay(
    routes: Mapping[tuple[int, bytes], tuple[int, Direction]], delay_s: float, queue_s: float, parent: int
) -> None:
    """Forward packets until the parent has exited. `routes` is keyed by a packet's device and destination."""
    with suppress(PermissionError):  # with a normal priority, the delay grows when the CPUs are busy
        os.sched_setscheduler(0, os.SCHED_FIFO, os.sched_param(1))
    descriptors, order = list({fd for fd, _ in routes}), itertools.count()
    held: list[tuple[float, int, int, bytes]] = []  # a heap of (when it is due, order, destination, packet)
    while held or os.getppid() == parent:
        wait_s = max(0.0, held[0][0] - time.monotonic()) if held else TIMEOUT_S
        for fd in select.select(descriptors, (), (), wait_s)[0]:
            packet, now_s = os.read(fd, PACKET_SIZE_MAX), time.monotonic()
            destination, link = routes.get((fd, packet[DESTINATION]), (0, None))
            if link is not None and link.free_at_s - now_s <= queue_s:
                size = len(packet) - VIRTIO_HEADER_SIZE
                link.free_at_s = max(link.free_at_s, now_s) + size / link.bytes_per_s
                link.sent.value += size
                heapq.heappush(held, (link.free_at_s + delay_s, next(order), destination, packet))
        while held and held[0][0] <= time.monotonic():
            os.write(*heapq.heappop(held)[2:])
