"""The rows of the network benchmark, their Markdown form, and the network's limit for each job."""

from collections.abc import Sequence
from typing import Final

import msgspec

LIBRARY, MOUNT, MOOSEFS = "dfs library", "dfs mount", "MooseFS mount"
REPLICAS: Final = 3
CPU_SATURATED: Final = 0.85
HEADER: Final = (
    "| Setup | Job | Through | Clients | MB/s | Limit | Share | CPU | Relative to MooseFS |\n"
    "| --- | --- | --- | ---: | ---: | ---: | ---: | ---: | ---: |"
)


class Row(msgspec.Struct, frozen=True):
    """One measurement. Rates are totals in MB/s, and `cpu` is the busy fraction of all CPUs of the machine."""

    setup: str
    job: str
    subject: str
    clients: int  # for a repair, the number of copied chunks
    rate: float
    limit: float
    cpu: float
    servers: int
    mbit: float
    commit: str


def network_limit(job: str, clients: int, client_mbit: float, servers_mbit: Sequence[float]) -> float:
    """Return the highest total rate in MB/s that full-duplex links allow, with ideal placement and no packet headers.

    No job exceeds the sum of the clients' links. For a repair, `clients` is the number of chunks to copy, each of which
    enters one server, and `servers_mbit` has only the survivors.
    """
    links = sorted(servers_mbit, reverse=True)
    if job in ("write", "later-write", "own-append"):
        # Each byte enters three different servers, so at least 3 - n of its replicas are not on the n fastest.
        servers = min(sum(links[n:]) / (REPLICAS - n) for n in range(REPLICAS))
    elif job == "append":  # one chain at a time, at the speed of its slowest server
        servers = links[REPLICAS - 1]
    elif job == "hot-read":  # only the replicas of one chunk send
        servers = sum(links[:REPLICAS])
    else:  # each byte of a read or a repair leaves one server
        servers = sum(links)
    return min(clients * client_mbit, servers) / 8


def table_line(row: Row, rows: Sequence[Row]) -> str:
    """Format a row. That of a dfs mount is compared with the same measurement of MooseFS in `rows`."""
    wanted = (row.setup, row.job, row.clients, MOOSEFS) if row.subject == MOUNT else None
    peers = [other for other in rows if (other.setup, other.job, other.clients, other.subject) == wanted]
    cells = (
        row.setup,
        row.job,
        "" if row.job == "repair" else row.subject,
        f"{row.clients} chunks" if row.job == "repair" else str(row.clients),
        f"{row.rate:.1f}",
        f"{row.limit:.1f}",
        f"{row.rate / row.limit:.0%}",
        f"{row.cpu:.0%}{' (saturated)' if row.cpu > CPU_SATURATED else ''}",
        f"{row.rate / peers[-1].rate:.2f}" if peers else "",
    )
    return f"| {' | '.join(cells)} |"
