"""The masters of a cluster whose membership has changed, so that cluster.ini may be outdated."""

from collections.abc import Iterable
from dataclasses import replace
from pathlib import Path
from typing import Final

from dfs.config import MASTERS_MAX, ClusterConfig, MasterConfig
from dfs.errors import ConfigError, DfsError
from dfs.net.messages import MemberList
from dfs.rules.addresses import split_address

MASTERS_HINT_KEY: Final = "masters"  # detail of a redirect: the client addresses of all masters, separated by commas


def with_members(config: ClusterConfig, masters: MemberList | None) -> ClusterConfig:
    """Return `config` with the masters that the cluster reports. An unlisted master's data directory is unknown."""
    if masters is None or not masters.version:
        return config
    listed = {master.name: master for master in config.masters}
    found = []
    for member in masters.members:
        known = listed.get(member.name) or MasterConfig(name=member.name, address="", raft_address="", data_dir=Path())
        found.append(replace(known, address=member.address, raft_address=member.raft_address))
    return replace(config, masters=tuple(found))


def differences(config: ClusterConfig, masters: MemberList | None) -> list[str]:
    """Describe how the [master:NAME] sections of cluster.ini differ from the masters that the cluster reports."""
    listed = {master.name: master for master in config.masters}
    actual = {master.name: master for master in with_members(config, masters).masters}
    return [
        *(f"lacks [master:{name}]" for name in actual if name not in listed),
        *(f"lists {name}, which is not a master" for name in listed if name not in actual),
        *(f"has other addresses for {name}" for name in actual if listed.get(name, actual[name]) != actual[name]),
    ]


def valid_addresses(addresses: Iterable[str]) -> tuple[str, ...]:
    """Return at most `MASTERS_MAX` distinct addresses, skipping malformed ones."""
    found: dict[str, None] = {}
    for address in addresses:
        try:
            split_address(address)
        except ConfigError:
            continue
        found[address] = None
    return tuple(found)[:MASTERS_MAX]


def hinted_masters(error: DfsError) -> tuple[str, ...]:
    """Return the master addresses in a redirect. There are none until the membership has changed."""
    hint = error.details.get(MASTERS_HINT_KEY)
    return valid_addresses(hint.split(",")) if hint else ()
