"""A naive model of the failure domains that follow from the registry. It shares no code with dfs.rules.protection."""

from collections.abc import Callable, Sequence
from functools import lru_cache

from dfs.master.state.views import RegisteredServer
from dfs.rules.ids import ServerId


def _groups(servers: Sequence[RegisteredServer], are_together: Callable[..., bool]) -> dict[str, frozenset[str]]:
    found = {it.address: frozenset([it.address]) for it in servers}
    for one in servers:
        for other in servers:
            if are_together(one, other):
                merged = found[one.address] | found[other.address]
                found.update(dict.fromkeys(merged, merged))
    return found


def _share_host(one: RegisteredServer, other: RegisteredServer) -> bool:
    return one.address.split(":")[0] == other.address.split(":")[0]


@lru_cache(100)
def expected_domains(registered: tuple[RegisteredServer, ...]) -> tuple[dict[ServerId, object], bool]:
    """Return the domain of each server, and whether the staying servers are in several."""
    servers = list({it.address: it for it in registered}.values())
    staying = {it.address for it in registered if not it.is_leaving}

    def are_several(domains: dict[str, object]) -> bool:
        return len({domains[it] for it in staying}) > 1

    def rack_of(machine: frozenset[str]) -> object:
        own = [it for it in servers if it.address in machine and it.rack != "default"]
        labels = [it.rack for it in own if not it.is_leaving] or [it.rack for it in own] or ["default"]
        return next((it for it in labels if 2 * labels.count(it) > len(labels)), machine)

    machines = _groups(servers, lambda one, other: _share_host(one, other) or "" != one.boot_id == other.boot_id)
    machines = machines if are_several(machines) else _groups(servers, _share_host)
    racks = {address: rack_of(machine) for address, machine in machines.items()}
    labels = {it.address: it.rack for it in servers}
    domains = (racks if are_several(racks) else machines) if are_several(machines) else labels
    return {it.server_id: domains[it.address] for it in registered}, are_several(domains)
