"""Where clients are: on a machine of their own, as a network namespace makes it, and on the servers' machine.

A chunk server hands open files to clients of its machine through a socket that only its own network namespace has (see
dfs/net/local.py). So clients in another one get every byte over the network, as on another machine. Servers and clients
each have an address and a link of their own, between them is a switch; the kernel's own work for packets is all there,
the delay of cables and the limit of a link are not.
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

from bench.signals import undisturbed
from tests.support.chaos.namespaces import Namespaces, is_permitted

__all__ = ["Network", "enter", "is_permitted", "laid_out"]
SERVERS, CLIENTS = "servers", "clients"
_FOLDER: Final = Path("/run/netns")  # where `ip netns add` puts them
_CLONE_NEWNET: Final = 0x40000000  # linux/sched.h


class Network(msgspec.Struct, frozen=True):
    """Names of namespaces, "" for the one that this process is in. Without `clients` there is only one machine."""

    servers: str = ""
    clients: str = ""
    address: str = "127.0.0.1"  # of the servers

    def launcher(self) -> tuple[str, ...]:
        """Return the words that start a server where servers are."""
        return ("/usr/bin/env", "ip", "netns", "exec", self.servers) if self.servers else ()


@contextmanager
def laid_out() -> Iterator[Network]:
    """Make the namespaces, named after this process, and remove them at the end; say so where that is impossible."""
    if not is_permitted():
        print(
            "network namespaces need root and `ip` (iproute2): all clients are on the servers' machine", file=sys.stderr
        )
        yield Network()
        return
    with undisturbed():
        spaces = Namespaces((SERVERS, CLIENTS)).__enter__()
    try:
        servers, clients = (spaces.launcher(name)[-1] for name in (SERVERS, CLIENTS))
        print(f"clients on another machine: in the network namespace {clients}", file=sys.stderr, flush=True)
        yield Network(servers, clients, spaces.address(SERVERS))
    finally:
        with undisturbed():
            spaces.close()


def enter(namespace: str) -> None:
    """Move this process, which must have one thread only, into a namespace for the rest of its life."""
    if not namespace:
        return
    fd = os.open(_FOLDER / namespace, os.O_RDONLY)
    try:
        libc = ctypes.CDLL(None, use_errno=True)  # os.setns came with Python 3.12
        if libc.setns(fd, _CLONE_NEWNET):
            number = ctypes.get_errno()
            raise OSError(number, f"cannot enter the network namespace {namespace}: {os.strerror(number)}")
    finally:
        os.close(fd)
