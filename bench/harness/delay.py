"""Adds a delay to all links between network namespaces, without netem, and measures round-trip times.

Each namespace routes the packets for the others into a TUN device. A relay process holds each packet for a fixed time
and writes it to the device of its destination. Segmentation and checksums are offloaded, so a packet carries up to
64 KiB and large transfers cost the relay little.
"""

import ctypes
import fcntl
import multiprocessing
import os
import select
import socket
import statistics
import struct
import subprocess
import time
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from typing import Final

from bench.harness.network import Host, enter
from bench.harness.signals import signals_blocked

PINGS: Final = 200  # per measurement of the round-trip time
CALIBRATIONS: Final = 3
TIMEOUT_S: Final = 10.0
DEVICE: Final = "delay0"
QUEUE_LENGTH: Final = 10_000  # packets per device; more than TCP keeps in flight, so none is dropped
PACKET_SIZE_MAX: Final = 66_000  # with its struct virtio_net_hdr
VIRTIO_HEADER_SIZE: Final = 10
DESTINATION: Final = slice(26, 30)  # the IPv4 address, after that header
_TUNSETIFF, _TUNSETOFFLOAD = 0x400454CA, 0x400454D0  # linux/if_tun.h
_FLAGS: Final = 0x0001 | 0x1000 | 0x4000  # IFF_TUN, IFF_NO_PI, IFF_VNET_HDR
_OFFLOADS: Final = 0x1 | 0x2  # TUN_F_CSUM, TUN_F_TSO4


@contextmanager
def delayed(hosts: Sequence[Host], target_s: float) -> Iterator[None]:
    """Make the round-trip time between any two hosts `target_s`, including the overhead of the relay."""
    with ExitStack() as stack:
        devices = {socket.inet_aton(host.address): stack.enter_context(tun_device(host, hosts)) for host in hosts}
        context = multiprocessing.get_context("fork")
        delay_s = context.RawValue(ctypes.c_double, target_s / 2)
        relay = context.Process(target=_relay, args=(devices, delay_s, os.getpid()))
        with signals_blocked():  # they stay blocked in the relay, because an unmount after Ctrl-C needs the network
            relay.start()
            stack.callback(relay.join)
            stack.callback(relay.kill)
        for _ in range(CALIBRATIONS):
            delay_s.value = max(0.0, delay_s.value + (target_s - round_trip_s(hosts[0], hosts[1])) / 2)
        yield


def round_trip_s(source: Host, target: Host) -> float:
    """Return the median time to send one byte over TCP in each direction."""
    times = []
    with (
        _inside(target, lambda: socket.create_server((target.address, 0))) as listener,
        _inside(source, lambda: socket.create_connection(listener.getsockname(), TIMEOUT_S)) as client,
        listener.accept()[0] as server,
    ):
        server.settimeout(TIMEOUT_S)
        for _ in range(PINGS):
            began_s = time.perf_counter()
            client.sendall(b"x")
            server.sendall(server.recv(1))
            client.recv(1)
            times.append(time.perf_counter() - began_s)
    return statistics.median(times)


def _inside[T](host: Host, create: Callable[[], T]) -> T:
    """Create a socket or a device in the namespace of a host."""
    with ThreadPoolExecutor(1, initializer=enter, initargs=(host.namespace,)) as thread:
        return thread.submit(create).result()


@contextmanager
def tun_device(host: Host, hosts: Sequence[Host], *, is_offloaded: bool = True) -> Iterator[int]:
    """Route the packets of `host` for the other hosts into a new TUN device, and yield its descriptor."""
    fd = _inside(host, lambda: os.open("/dev/net/tun", os.O_RDWR))
    try:
        fcntl.ioctl(fd, _TUNSETIFF, struct.pack("16sH22x", DEVICE.encode(), _FLAGS))
        fcntl.ioctl(fd, _TUNSETOFFLOAD, _OFFLOADS if is_offloaded else 0)
        commands = [f"link set {DEVICE} txqueuelen {QUEUE_LENGTH} up", f"address add {host.address}/32 dev {DEVICE}"]
        commands += [f"route add {other.address}/32 dev {DEVICE}" for other in hosts if other != host]
        subprocess.run(["ip", "-n", host.namespace, "-batch", "-"], input="\n".join(commands), text=True, check=True)
        yield fd
    finally:
        os.close(fd)


def _relay(devices: Mapping[bytes, int], delay_s: ctypes.c_double, parent: int) -> None:
    """Forward packets until the parent has exited. `devices` has the descriptor for each address."""
    with suppress(PermissionError):  # with a normal priority, the delay grows when the CPUs are busy
        os.sched_setscheduler(0, os.SCHED_FIFO, os.sched_param(1))
    descriptors = list(devices.values())
    held: deque[tuple[float, int, bytes]] = deque()  # (when it is due, destination, packet)
    while held or os.getppid() == parent:
        wait_s = max(0.0, held[0][0] - time.monotonic()) if held else TIMEOUT_S
        for fd in select.select(descriptors, (), (), wait_s)[0]:  # poll and epoll round up to milliseconds
            packet = os.read(fd, PACKET_SIZE_MAX)
            if (destination := devices.get(packet[DESTINATION])) is not None:
                held.append((time.monotonic() + delay_s.value, destination, packet))
        while held and held[0][0] <= time.monotonic():
            _, destination, packet = held.popleft()
            os.write(destination, packet)
