"""Linux's counters of a TCP connection and of the network interfaces. Where they are missing, all are 0."""

import array
import contextlib
import fcntl
import os
import socket
import struct
from pathlib import Path
from typing import Final, NamedTuple

INTERFACES_FILE: Final = Path("/proc/net/dev")
IPV6_ADDRESSES_FILE: Final = Path("/proc/net/if_inet6")
ADDRESSES_MAX: Final = 1024
_SIOCGIFCONF: Final = 0x8912  # lists the IPv4 addresses
_IFCONF: Final = struct.Struct("@iP")
_IFREQ: Final = struct.Struct("=16s4x4s16x")  # the name and the address, on a 64-bit system
# The fields of struct tcp_info (Linux 4.10): total_retrans, bytes_acked, min_rtt, data_segs_out, busy_time and
# rwnd_limited.
_TCP_INFO: Final = struct.Struct("=100xI16xQ20xI4xI8xQQ")


class Sent(NamedTuple):
    """What a TCP connection has sent.

    `network_s` is the time in which data waited for the network. It excludes the time in which the sender had nothing
    to send and that in which the receiver did not read, so neither a slow source nor a slow disk adds to it.
    """

    size: int = 0
    network_s: float = 0.0
    segment_count: int = 0
    resent_count: int = 0
    round_trip_s: float = 0.0  # the shortest

    def since(self, before: Sent) -> Sent:
        counts = self.segment_count - before.segment_count, self.resent_count - before.resent_count
        return Sent(self.size - before.size, self.network_s - before.network_s, *counts, self.round_trip_s)

    def plus(self, more: Sent) -> Sent:
        counts = self.segment_count + more.segment_count, self.resent_count + more.resent_count
        return Sent(self.size + more.size, self.network_s + more.network_s, *counts, more.round_trip_s)


def tcp_sent(fd: int) -> Sent:
    """Return the totals of the connection with this descriptor, which stays open."""
    try:
        with socket.fromfd(fd, socket.AF_INET, socket.SOCK_STREAM) as duplicate:
            info = duplicate.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO.size)
        resent, size, round_trip_us, segments, busy_us, unread_us = _TCP_INFO.unpack(info)
    except OSError, struct.error:
        return Sent()
    return Sent(size, (busy_us - unread_us) / 1e6, segments, resent, round_trip_us / 1e6)


def interface_of(fd: int) -> str:
    """Return the name of the interface that has a connection's local address, or "" if it is not found."""
    with socket.socket(fileno=os.dup(fd)) as duplicate, contextlib.suppress(OSError):
        wanted = socket.inet_pton(duplicate.family, duplicate.getsockname()[0].partition("%")[0])
        if duplicate.family == socket.AF_INET6:
            rows = [line.split() for line in IPV6_ADDRESSES_FILE.read_text(errors="replace").splitlines()]
            return next((row[-1] for row in rows if row[0] == wanted.hex()), "")
        requests = array.array("B", bytes(_IFREQ.size * ADDRESSES_MAX))
        size, _ = _IFCONF.unpack(fcntl.ioctl(fd, _SIOCGIFCONF, _IFCONF.pack(len(requests), requests.buffer_info()[0])))
        for name, address in _IFREQ.iter_unpack(requests[:size]):
            if address == wanted:
                return os.fsdecode(name.partition(b"\0")[0]).partition(":")[0]
    return ""


def interface_totals() -> dict[tuple[str, str], int]:
    """Return the bytes that each interface has moved, by its name and direction."""
    try:
        lines = INTERFACES_FILE.read_text(errors="replace").splitlines()[2:]
    except OSError:
        return {}
    totals = {}
    for line in lines:
        name, _, counters = line.strip().rpartition(":")
        totals[name, "in"], totals[name, "out"] = map(int, counters.split()[0:9:8])
    return totals
