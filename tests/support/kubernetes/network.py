"""Observation and partitioning of the traffic between pods, all of which the node routes."""

import contextlib
import socket
import struct
import threading
from collections import defaultdict
from collections.abc import Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor

from tests.support.kubernetes.kubectl import run

ETH_P_IP = 0x0800
TCP_HEADER = struct.Struct("!HHI4xBB")  # ports, sequence number, data offset and flags
SYN = 0x02
CAPTURED_SIZE = 160  # the longest IP and TCP headers, and the first bytes of the payload
POLL_S = 0.2
CHAIN = "DFS-PARTITION"


@contextlib.contextmanager
def first_bytes_by_port() -> Iterator[dict[int, list[bytes]]]:
    """Record the first bytes that the client sends on each new TCP connection, by the server's port."""
    found, stop = defaultdict[int, list[bytes]](list), threading.Event()
    with (
        socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM, socket.htons(ETH_P_IP)) as tap,
        ThreadPoolExecutor() as pool,
    ):
        tap.settimeout(POLL_S)
        capture = pool.submit(_capture, tap, found, stop)
        try:
            yield found
        finally:
            stop.set()
            capture.result()


def _capture(tap: socket.socket, found: dict[int, list[bytes]], stop: threading.Event) -> None:
    opened = set()  # the source, the ports and the first sequence number of connections that have sent no data
    while not stop.is_set():
        try:
            packet = tap.recv(CAPTURED_SIZE)
        except TimeoutError:
            continue
        if packet[9] != socket.IPPROTO_TCP:
            continue
        segment = packet[(packet[0] & 0x0F) * 4 :]
        source_port, port, sequence, offset, flags = TCP_HEADER.unpack_from(segment)
        connection, payload = (packet[12:16], source_port, port), segment[(offset >> 4) * 4 :]
        if flags == SYN:
            opened.add((connection, (sequence + 1) % 2**32))
        elif payload and (connection, sequence) in opened:
            opened.remove((connection, sequence))
            found[port].append(payload)


def is_tls_client_hello(data: bytes) -> bool:
    return data[:2] == b"\x16\x03" and data[5:6] == b"\x01"


@contextlib.contextmanager
def only_between(addresses: Iterable[str]) -> Iterator[None]:
    """Drop the packets between pods unless both have one of these addresses. The kubelet and DNS reach all pods."""
    listed = ",".join(addresses)
    run("iptables", "--new-chain", CHAIN)
    run("iptables", "--append", CHAIN, "--source", listed, "--destination", listed, "--jump", "RETURN")
    run("iptables", "--append", CHAIN, "--jump", "DROP")
    run("iptables", "--insert", "FORWARD", "--jump", CHAIN)
    try:
        yield
    finally:
        run("iptables", "--delete", "FORWARD", "--jump", CHAIN)
        run("iptables", "--flush", CHAIN)
        run("iptables", "--delete-chain", CHAIN)
