"""The address of a client that may be behind reverse proxies."""

from collections.abc import Sequence
from ipaddress import IPv4Network, IPv6Network, ip_address, ip_network

from dfs.errors import ConfigError

type Network = IPv4Network | IPv6Network


def parse_proxies(texts: Sequence[str]) -> tuple[Network, ...]:
    """Parse the values of `--trusted-proxy`; raise `ConfigError`."""
    try:
        return tuple(ip_network(text) for text in texts)
    except ValueError as error:
        raise ConfigError(f"--trusted-proxy must be an IP address or a network such as 10.0.0.0/24: {error}") from None


def client_address(peer: str, forwarded_for: str, trusted: Sequence[Network]) -> str:
    """Return the nearest address that is not a trusted proxy's.

    Each proxy appends its own peer to X-Forwarded-For. Entries further left are the client's own text.
    """
    if not (trusted and forwarded_for):
        return peer
    try:
        for entry in reversed(forwarded_for.split(",")):
            address = ip_address(peer)
            address = getattr(address, "ipv4_mapped", None) or address
            if not any(address in network for network in trusted):
                break
            peer = str(ip_address(entry.strip().partition("%")[0]))
    except ValueError:  # the last trusted proxy did not append an address
        pass
    return peer
