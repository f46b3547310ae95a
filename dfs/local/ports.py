"""Free loopback ports for clusters that live for a while on this machine, and a cluster.ini on such ports.

A probe alone is not enough where several processes run clusters at once: the port of a daemon that was killed a moment
ago is free, and would be taken from under its restart. So each process claims a block of its own for as long as it
lives, by a name in the place where the ports are, too: the network namespace, whoever the user is and wherever
temporary files go.
"""

from __future__ import annotations

import socket
from collections.abc import Collection, Iterator, Mapping
from functools import cache
from itertools import cycle
from types import MappingProxyType
from typing import Final

from dfs.config import is_loopback, split_address
from dfs.errors import DfsError
from dfs.formatting import count_text

LOOPBACK: Final = "127.0.0.1"
PORTS = range(20_000, 32_000)  # below the ports that the system hands out to outgoing connections
BLOCK_SIZE = 400  # ports of one process: about thirty clusters until the first port comes round again

HUNDREDS = (*range(84, 100), *range(20, 84))  # for clusters of people; four digits, so that one replaces another


def free_ports(count: int) -> list[int]:
    """Return different loopback ports that nobody listens on, that no other such process was given, and that no
    outgoing connection takes by chance."""
    turn = _turn()
    chosen: list[int] = []
    for port in (next(turn) for _ in range(BLOCK_SIZE)):
        if _is_free(port):
            chosen.append(port)
            if len(chosen) == count:
                return chosen
    raise DfsError(f"no {count_text(count, 'free port')} in a block of {BLOCK_SIZE} on 127.0.0.1")


def other_hundred(addresses: Collection[str]) -> tuple[int, int] | None:
    """Return the hundred in which all ports of a local cluster are (74 for 7401 to 7424), and one where they are free.

    None when they are in several, on other machines, or when there is no such hundred.
    """
    places = [split_address(address) for address in addresses]
    hundreds = {port // 100 for _, port in places}
    if len(hundreds) != 1 or not hundreds <= set(HUNDREDS) or not all(is_loopback(host) for host, _ in places):
        return None
    for hundred in HUNDREDS:
        if hundred not in hundreds and all(_is_free(100 * hundred + port % 100, host) for host, port in places):
            return hundreds.pop(), hundred
    return None


@cache
def _turn() -> Iterator[int]:
    for first in PORTS[::BLOCK_SIZE]:
        claim = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        try:
            claim.bind(f"\0dfs-ports/{first}")
        except OSError:
            claim.close()
            continue
        claim.detach()  # held until this process ends
        return cycle(range(first, first + BLOCK_SIZE))
    raise DfsError(f"all {len(PORTS) // BLOCK_SIZE} blocks of ports for local clusters are taken; too many run at once")


def _is_free(port: int, host: str = "127.0.0.1") -> bool:
    with socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET) as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)  # as daemons do: ended connections are in no way
        try:
            probe.bind((host, port))
        except OSError:
            return False
    return True


_FAST: Final = {  # the defaults are for machines rooms apart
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
    hosts: Mapping[str, str] = MappingProxyType({}),
) -> str:
    """Return the text of a cluster.ini on free ports, quick to notice deaths; on loopback where `hosts` is silent."""
    ports = iter(free_ports(2 * masters + chunk_servers))
    values = {"name": "test", "secret_file": "cluster.secret", "run_dir": "run", **_FAST, **settings}
    lines = ["[cluster]", *(f"{key} = {value}" for key, value in values.items())]
    for number in range(1, masters + 1):
        host = hosts.get(f"m{number}", LOOPBACK)
        lines += [f"[master:m{number}]", f"data_dir = m{number}"]
        lines += [f"address = {host}:{next(ports)}", f"raft_address = {host}:{next(ports)}"]
    for number in range(1, chunk_servers + 1):
        folders = ", ".join(f"c{number}/disk{disk}" for disk in range(1, disks + 1))
        lines += [f"[chunk:c{number}]", f"data_dirs = {folders}", f"rack = r{number}"]
        lines += [f"address = {hosts.get(f'c{number}', LOOPBACK)}:{next(ports)}"]
    return "\n".join(lines) + "\n"
