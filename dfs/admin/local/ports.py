"""Allocate free loopback ports for temporary clusters, and generate a cluster.ini that uses them.

Probing is not enough when several processes run clusters concurrently: the port of a daemon that was just killed looks
free, and another process could take it before the restart. Each process therefore reserves a block of ports for its
lifetime by binding an abstract Unix socket. Like the ports, that socket is scoped to the network namespace and does not
depend on the user or on TMPDIR.
"""

import socket
from collections.abc import Collection, Iterator, Mapping
from functools import cache
from itertools import cycle, islice
from typing import Final

from dfs.errors import DfsError
from dfs.rules.addresses import is_loopback, split_address
from dfs.rules.formatting import count_text
from dfs.runtime.clock import random_fraction

LOOPBACK: Final = "127.0.0.1"
PORTS = range(20_000, 32_000)  # below the ephemeral port range
BLOCK_SIZE = 400  # ports per process: about thirty clusters before a port is reused

PORT_PREFIXES = (*range(84, 100), *range(20, 84))  # prefixes of four-digit ports, so that sed can swap one for another


def free_ports(count: int, *, is_random: bool = False) -> list[int]:
    """Return `count` distinct unused loopback ports from this process's reserved block, or from a random new one."""
    ports = _port_cycle(int(random_fraction() * len(PORTS)) if is_random else 0)
    chosen: list[int] = []
    for port in (next(ports) for _ in range(BLOCK_SIZE)):
        if _is_free(port):
            chosen.append(port)
            if len(chosen) == count:
                return chosen
    raise DfsError(f"cannot find {count_text(count, 'free port')} in a block of {BLOCK_SIZE} on 127.0.0.1")


def other_port_prefix(addresses: Collection[str]) -> tuple[int, int] | None:
    """Return the common prefix of a local cluster's ports (74 for 7401 to 7424) and a prefix at which all are free.

    Returns None if the ports have no common prefix, an address is not on loopback, or no other prefix is free.
    """
    endpoints = [split_address(address) for address in addresses]
    prefixes = {port // 100 for _, port in endpoints}
    if len(prefixes) != 1 or not prefixes <= set(PORT_PREFIXES) or not all(is_loopback(host) for host, _ in endpoints):
        return None
    for prefix in PORT_PREFIXES:
        if prefix not in prefixes and all(_is_free(100 * prefix + port % 100, host) for host, port in endpoints):
            return prefixes.pop(), prefix
    return None


def reserve_ports(addresses: Collection[str]) -> bool:
    """Reserve the blocks of loopback addresses that were chosen earlier; return whether all addresses are free."""
    endpoints = [split_address(address) for address in addresses]
    blocks = {port - (port - PORTS.start) % BLOCK_SIZE for _, port in endpoints if port in PORTS}
    return all(map(_reserve_block, blocks)) and all(_is_free(port, host) for host, port in endpoints)


@cache
def _port_cycle(start: int) -> Iterator[int]:
    """Reserve the first available block from the index `start` in `PORTS` on, and return its ports."""
    blocks, (block, offset) = PORTS[::BLOCK_SIZE], divmod(start, BLOCK_SIZE)
    for first in (*blocks[block:], *blocks[:block]):
        if _reserve_block(first):
            return islice(cycle(range(first, first + BLOCK_SIZE)), offset, None)
    raise DfsError(f"too many local clusters are running: all {len(PORTS) // BLOCK_SIZE} port blocks are in use")


@cache
def _reserve_block(first: int) -> bool:
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as claim:
        try:
            claim.bind(f"\0dfs-ports/{first}")
        except OSError:
            return False
        claim.detach()  # keep the reservation until this process exits
    return True


def _is_free(port: int, host: str = "127.0.0.1") -> bool:
    with socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET) as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)  # as the daemons do, to ignore TIME_WAIT
        try:
            probe.bind((host, port))
        except OSError:
            return False
    return True


_FAST: Final = {  # the defaults are tuned for a real network
    "replication": "3",
    "disk_reserve": "64 MiB",
    "heartbeat_interval": "300 ms",
    "dead_after": "3 s",
    "repair_after": "6 s",
    "balance": "no",
    "client_timeout": "20 s",
}


def cluster_ini(
    masters: int,
    chunk_servers: int,
    disks: int,
    settings: Mapping[str, str],
    hosts: Mapping[str, str] = frozendict(),
    *,
    has_metrics: bool = False,
) -> str:
    """Return a cluster.ini with free ports and short failure timeouts. Nodes not in `hosts` listen on loopback."""
    ports = iter(free_ports((2 + has_metrics) * masters + (1 + has_metrics) * chunk_servers))
    values = {"name": "test", "secret_file": "cluster.secret", "run_dir": "run", **_FAST, **settings}
    lines = ["[cluster]", *(f"{key} = {value}" for key, value in values.items())]
    for number in range(1, masters + 1):
        host = hosts.get(f"m{number}", LOOPBACK)
        lines += [f"[master:m{number}]", f"data_dir = m{number}"]
        lines += [f"address = {host}:{next(ports)}", f"raft_address = {host}:{next(ports)}"]
        lines += [f"metrics_address = {host}:{next(ports)}"] if has_metrics else []
    for number in range(1, chunk_servers + 1):
        host = hosts.get(f"c{number}", LOOPBACK)
        directories = ", ".join(f"c{number}/disk{disk}" for disk in range(1, disks + 1))
        lines += [f"[chunk:c{number}]", f"data_dirs = {directories}", f"rack = r{number}"]
        lines += [f"address = {host}:{next(ports)}"]
        lines += [f"metrics_address = {host}:{next(ports)}"] if has_metrics else []
    return "\n".join(lines) + "\n"
