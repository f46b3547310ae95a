"""Which erasure codes the registered servers and their racks can hold."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Collection, Iterable

from dfs.config import host_of, is_loopback
from dfs.erasure import Code
from dfs.master.state.views import RegisteredServer


def staying_servers(servers: Iterable[RegisteredServer]) -> list[RegisteredServer]:
    """Return the servers that are not draining. A server that got a new ID with new disks counts once."""
    return list({server.address: server for server in servers if not server.is_leaving}.values())


def rack_sizes(servers: Iterable[RegisteredServer]) -> list[int]:
    """Return the number of staying servers in each rack."""
    return list(Counter(server.rack for server in staying_servers(servers)).values())


def rack_limit(sizes: Iterable[int], parity_count: int, width: int) -> int:
    """Return how many of a group's `width` members one rack may hold, given the number of servers in each rack.

    There is no limit if no placement survives the loss of a rack.
    """
    return parity_count if sum([min(size, parity_count) for size in sizes]) >= width else width


def why_unplaceable(code: Code, servers: Collection[RegisteredServer]) -> str:
    """Return why these servers cannot hold a full group safely, or "" if they can."""
    staying, sizes = staying_servers(servers), rack_sizes(servers)
    if len(staying) < code.width:
        return (
            f"{code} needs {code.width} chunk servers, but the cluster has {len(staying)}; add servers, run one for "
            "each disk (dfs init --server-per-disk), or choose a smaller code"
        )
    if len(sizes) > 1 and rack_limit(sizes, code.parity_count, code.width) > code.parity_count:
        return (
            f"{code} survives the loss of a rack only if no rack holds more than {code.parity_count} of the "
            f"{code.width} chunks of a group, but the racks have {', '.join(map(str, sorted(sizes, reverse=True)))} "
            "servers; add servers in other racks, or choose another code"
        )
    return _why_hosts_are_unsafe(staying, len(sizes))


def _why_hosts_are_unsafe(servers: Iterable[RegisteredServer], rack_count: int) -> str:
    """Placement knows only racks, so they must tell which servers fail together. A trial cluster is exempt."""
    hosts: dict[str, list[RegisteredServer]] = defaultdict(list)
    for server in servers:
        if not is_loopback(host := host_of(server.address)):
            hosts[host].append(server)
    for host, shared in sorted(hosts.items()):
        names = ", ".join(sorted(server.name for server in shared))
        if len({server.rack for server in shared}) > 1:
            return f"chunk servers {names} share the host {host} but not a rack; give them one `rack` in cluster.ini"
        if len(shared) > 1 and len(hosts) > 1 and rack_count == 1:
            return (
                f"chunk servers {names} share the host {host}, but all hosts are in one rack; set `rack` to the name "
                "of each server's machine in cluster.ini"
            )
    return ""
