"""Simulates remote clients with network namespaces.

Short-circuit reads use a socket that exists only in the chunk server's network namespace (see
dfs/net/blocking/local.py), so a client in another namespace receives all data over TCP. Servers and clients are
connected by veth pairs and a bridge. This includes the kernel's packet processing, but not the latency and bandwidth
limit of a physical network.
"""

from __future__ import annotations

import ctypes
import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

import msgspec

from bench.harness.signals import signals_blocked
from tests.support.chaos.namespaces import Namespaces, is_permitted

__all__ = ["Network", "enter", "is_permitted", "network_namespaces"]
SERVERS, CLIENTS = "servers", "clients"
_NETNS_DIRECTORY: Final = Path("/run/netns")  # where `ip netns add` puts them
_CLONE_NEWNET: Final = 0x40000000  # linux/sched.h


class Network(msgspec.Struct, frozen=True):
    """Network namespace names; "" is the current namespace. If `clients` is empty, there are no remote clients."""

    servers: str = ""
    clients: str = ""
    address: str = "127.0.0.1"  # of the servers

    def launcher(self) -> tuple[str, ...]:
        """Return the command prefix that starts a process in the servers' namespace."""
        return ("/usr/bin/env", "ip", "netns", "exec", self.servers) if self.servers else ()


@contextmanager
def network_namespaces() -> Iterator[Network]:
    """Create the namespaces and remove them on exit. Fall back to a single host, with a warning, if not permitted."""
    if not is_permitted():
        print("network namespaces require root and iproute2: all clients run on the servers' host", file=sys.stderr)
        yield Network()
        return
    with signals_blocked():
        spaces = Namespaces((SERVERS, CLIENTS)).__enter__()
    try:
        servers, clients = (spaces.launcher(name)[-1] for name in (SERVERS, CLIENTS))
        print(f"remote clients run in the network namespace {clients}", file=sys.stderr, flush=True)
        yield Network(servers, clients, spaces.address(SERVERS))
    finally:
        with signals_blocked():
            spaces.close()


def enter(namespace: str) -> None:
    """Move this process, which must be single-threaded, into a network namespace permanently."""
    if not namespace:
        return
    fd = os.open(_NETNS_DIRECTORY / namespace, os.O_RDONLY)
    try:
        libc = ctypes.CDLL(None, use_errno=True)  # os.setns requires Python 3.12
        if libc.setns(fd, _CLONE_NEWNET):
            number = ctypes.get_errno()
            raise OSError(number, f"cannot enter the network namespace {namespace}: {os.strerror(number)}")
    finally:
        os.close(fd)
