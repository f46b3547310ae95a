"""The checks that keep other web sites out: Host against DNS rebinding, and Origin against cross-site requests."""

from __future__ import annotations

import ipaddress
import re
from collections.abc import Iterable
from typing import Final

from dfs.errors import ConfigError
from dfs.http.messages import Request
from dfs.web.errors import WebError

_AUTHORITY: Final = re.compile(r"(?:\[([0-9a-f:.]+)\]|([a-z0-9._-]+))(?::([0-9]{1,5}))?")
_DEFAULT_PORTS: Final = {"http": ":80", "https": ":443"}


def public_origin(url: str) -> str:
    """Return the value of `--url` as browsers write it in the Origin header; raise `ConfigError`."""
    scheme, _, authority = url.lower().removesuffix("/").partition("://")
    if scheme not in _DEFAULT_PORTS or not _AUTHORITY.fullmatch(authority):
        raise ConfigError(
            f"--url must be like https://dfs.example.com or http://HOST:PORT, without a path; got {url!r}"
        )
    return f"{scheme}://{authority.removesuffix(_DEFAULT_PORTS[scheme])}"


def _host(authority: str) -> str:
    found = _AUTHORITY.fullmatch(authority.lower())
    return "" if found is None else found[1] or found[2]


def _is_ip_address(host: str) -> bool:
    try:
        ipaddress.ip_address(host)
    except ValueError:
        return False
    return True


class Origins:
    """Accepts IP addresses, which no other site can rebind, `localhost`, the hosts in `names`, and `public`."""

    def __init__(self, names: Iterable[str], public: str) -> None:
        self._public = public
        self._hosts = {"localhost", *map(_host, (*names, public.partition("://")[2]))} - {""}

    def check(self, request: Request) -> None:
        """Raise `WebError` unless the request is addressed to this dashboard, and not by another site."""
        authority = request.headers.get("host", "").lower()
        if not ((host := _host(authority)) in self._hosts or _is_ip_address(host)):
            raise WebError(421, "unknown_host", "the dashboard does not know this host name; start it with --url URL")
        own = f"{'https' if request.is_tls else 'http'}://{authority}"
        origin = request.headers.get("origin")
        is_own = request.method == "GET" if origin is None else origin in (own, self._public or own)
        is_linked = request.path == "/"  # other sites may link to the page, which has no data in it
        if not is_own or not (is_linked or request.headers.get("sec-fetch-site", "none") in ("same-origin", "none")):
            raise WebError(
                403, "foreign_origin", "the request is not from the dashboard's page; behind a proxy, use --url"
            )
