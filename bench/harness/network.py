"""Simulates remote clients with network namespaces.

Short-circuit reads use a socket that exists only in the chunk server's network namespace (see
dfs/net/blocking/local.py), so a client in another namespace receives all data over TCP. Servers and clients are
connected by veth pairs and a bridge. This includes the kernel's packet processing, but not the latency of a physical
network. Bandwidth is unlimited unless `limit_link` is called.
"""

import json
import os
import socket
import sys
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Final

import msgspec

from bench.harness.signals import signals_blocked
from dfs.admin.chaos.journal import run_subprocess
from tests.support.chaos.namespaces import Namespaces, is_permitted

__all__ = [
    "CLIENTS",
    "SERVERS",
    "Host",
    "Network",
    "enter",
    "is_permitted",
    "limit_link",
    "network_namespaces",
    "separate_hosts",
]
SERVERS, CLIENTS = "servers", "clients"
_NETNS_DIRECTORY: Final = Path("/run/netns")  # where `ip netns add` puts them


class Host(msgspec.Struct, frozen=True):
    """A network namespace and its address."""

    namespace: str
    address: str

    def launcher(self) -> tuple[str, ...]:
        """Return the command prefix that starts a process on this host. Its mounts are visible to all hosts."""
        return ("/usr/bin/env", "nsenter", f"--net={_NETNS_DIRECTORY / self.namespace}") if self.namespace else ()


class Network(msgspec.Struct, frozen=True):
    """Network namespace names; "" is the current namespace. If `clients` is empty, there are no remote clients."""

    servers: str = ""
    clients: str = ""
    address: str = "127.0.0.1"  # of the servers
    hosts: dict[str, Host] = msgspec.field(default_factory=dict)  # by name: nodes that have their own namespace

    def host(self, node: str) -> Host:
        return self.hosts.get(node, Host(self.servers, self.address))


@contextmanager
def network_namespaces() -> Iterator[Network]:
    """Create the namespaces and remove them on exit. Fall back to a single host, with a warning, if not permitted."""
    if not is_permitted():
        print("network namespaces require root and iproute2: all clients run on the servers' host", file=sys.stderr)
        yield Network()
        return
    with separate_hosts((SERVERS, CLIENTS)) as hosts:
        print(f"remote clients run in the network namespace {hosts[CLIENTS].namespace}", file=sys.stderr, flush=True)
        yield Network(hosts[SERVERS].namespace, hosts[CLIENTS].namespace, hosts[SERVERS].address)


@contextmanager
def separate_hosts(names: Sequence[str]) -> Iterator[dict[str, Host]]:
    """Create a namespace for each name, on one bridge, and remove them on exit."""
    with ExitStack() as stack:
        with signals_blocked():
            spaces = Namespaces(names).__enter__()
            stack.callback(signals_blocked()(spaces.close))
        yield {name: Host(spaces.launcher(name)[-1], spaces.address(name)) for name in names}


def limit_link(host: Host, mbit: float) -> None:
    """Limit a host of `separate_hosts` to `mbit` Mbit/s in each direction, with a token bucket at each end."""
    (inner,) = json.loads(run_subprocess(("ip", "-json", "-n", host.namespace, "link", "show", "eth0")))
    bucket = ("root", "tbf", "rate", f"{mbit:f}mbit", "burst", "128k", "latency", "50ms")
    run_subprocess(("tc", "-n", host.namespace, "qdisc", "replace", "dev", "eth0", *bucket))
    run_subprocess(("tc", "qdisc", "replace", "dev", socket.if_indextoname(inner["link_index"]), *bucket))


def enter(namespace: str) -> None:
    """Move the calling thread, and the threads that it starts later, into a network namespace permanently."""
    if not namespace:
        return
    fd = os.open(_NETNS_DIRECTORY / namespace, os.O_RDONLY)
    try:
        os.setns(fd, os.CLONE_NEWNET)
    finally:
        os.close(fd)
