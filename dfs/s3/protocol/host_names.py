"""The gateway's own DNS names, and the bucket that a virtual-hosted-style request (`BUCKET.DOMAIN/KEY`) names."""

import re
from collections.abc import Iterable, Mapping
from typing import Final

from dfs.errors import ConfigError
from dfs.s3.protocol.errors import S3Error

NAME_SIZE_MAX: Final = 253  # characters of a DNS name
_NAME: Final = re.compile(r"[a-z0-9_-]+(\.[a-z0-9_-]+)*")


class HostNames:
    """The gateway serves `BUCKET.NAME` for its `domains`, and not for its `server_names`. The longest name decides."""

    def __init__(self, domains: Iterable[str] = (), server_names: Iterable[str] = ()) -> None:
        self._domains = frozenset(map(host_name, domains))
        self._longest_first = sorted(self._domains.union(map(host_name, server_names)), key=len, reverse=True)

    def bucket_of(self, headers: Mapping[str, str]) -> str:
        """Return the bucket in the Host header, or "" unless the host is below a domain; raise `S3Error`."""
        if not self._domains:
            return ""
        host = host_name(headers.get("host", ""))
        name = next((name for name in self._longest_first if f".{host}".endswith(f".{name}")), host)
        if name == host or name not in self._domains:
            return ""
        bucket = host.removesuffix(f".{name}")
        if len(host) > NAME_SIZE_MAX or not _NAME.fullmatch(bucket):
            raise S3Error("InvalidBucketName", "The host name does not begin with a valid bucket name.")
        return bucket


def host_name(authority: str) -> str:
    """Return the host of HOST[:PORT] in its canonical form, or "[" for any IPv6 address."""
    return "[" if authority.startswith("[") else authority.partition(":")[0].lower().removesuffix(".")


def parse_domain(text: str) -> str:
    """Return the canonical form of an argument of `--domain`; raise `ConfigError`."""
    name = text.lower().removesuffix(".")
    if len(name) > NAME_SIZE_MAX or not _NAME.fullmatch(name) or name.rpartition(".")[2].isdigit():
        raise ConfigError(
            f"--domain must be one DNS name such as s3.example.com, without a scheme, port or wildcard, got {text!r}"
        )
    return name


NO_NAMES: Final = HostNames()
