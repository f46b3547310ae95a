"""Below feature level 6, the replicated state takes each rack label for a failure domain."""

from collections import Counter, defaultdict
from collections.abc import Collection

from dfs.master.state.views import RegisteredServer
from dfs.rules.addresses import host_of, is_loopback
from dfs.rules.protection import Layout, Location, Topology, staying_servers


def layout_by_labels(servers: Collection[RegisteredServer]) -> Layout:
    sizes = Counter(server.rack for server in staying_servers(servers))
    return Layout({it.server_id: Location(it.server_id, it.rack) for it in servers}, [*sizes.values()], Topology())


def why_labels_are_unsafe(servers: Collection[RegisteredServer]) -> str:
    """Return why the labels do not tell which servers fail together, or "" if they do. A trial cluster is exempt."""
    staying = staying_servers(servers)
    hosts: dict[str, list[RegisteredServer]] = defaultdict(list)
    for server in staying:
        if not is_loopback(host := host_of(server.address)):
            hosts[host].append(server)
    for host, shared in sorted(hosts.items()):
        names = ", ".join(sorted(server.name for server in shared))
        if len({server.rack for server in shared}) > 1:
            return f"chunk servers {names} share the host {host} but not a rack; give them one `rack` in cluster.ini"
        if len(shared) > 1 and len(hosts) > 1 and len({server.rack for server in staying}) == 1:
            return (
                f"chunk servers {names} share the host {host}, but all hosts are in one rack; set `rack` to the name "
                "of each server's machine in cluster.ini"
            )
    return ""
