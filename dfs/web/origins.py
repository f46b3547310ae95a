"""The checks that keep other web sites out: Host against DNS rebinding, and Origin against cross-site requests."""

import ipaddress
import re
from typing import Final

from dfs.errors import ConfigError
from dfs.http.messages import Request
from dfs.rules.addresses import is_loopback
from dfs.web.errors import WebError

_AUTHORITY: Final = re.compile(r"(?:\[([0-9a-f:.]+)\]|([a-z0-9._-]+))(?::([0-9]{1,5}))?")
_PRIVATE_DOMAINS: Final = (".localhost", ".local", ".internal", ".home.arpa", ".lan", ".svc")  # not in the public DNS
_DEFAULT_PORTS: Final = {"http": ":80", "https": ":443"}
_URL_ADVICE: Final = (
    "give its address to `dfs web --url` or `dfs serve --web-url`, or set MINIO_BROWSER_REDIRECT_URL for `dfs server`"
)


def public_origin(url: str) -> str:
    """Return the value of `--url` as browsers write it in the Origin header; raise `ConfigError`."""
    scheme, _, authority = url.lower().removesuffix("/").partition("://")
    if scheme not in _DEFAULT_PORTS or not _AUTHORITY.fullmatch(authority):
        raise ConfigError(
            f"the dashboard's URL must be like https://dfs.example.com or http://HOST:PORT, with no path; got {url!r}"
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


def _is_private_name(host: str) -> bool:
    return bool(host) and ("." not in host or host.endswith(_PRIVATE_DOMAINS))


class Origins:
    """Accepts IP addresses, which no other site can rebind, `localhost`, and the hosts of its arguments.

    A dashboard that listens on the network also accepts names that nobody can register in the public DNS, such as that
    of a Compose service or a Kubernetes Service. Only the local network can rebind those, and it needs no rebinding to
    reach such a dashboard.
    """

    def __init__(self, listen: str, machine: str, public: str) -> None:
        self._public, self._is_on_network = public, not is_loopback(_host(listen))
        self._hosts = {"localhost", *map(_host, (listen, machine, public.partition("://")[2]))} - {""}

    def check(self, request: Request, *, is_linked: bool = False) -> None:
        """Raise `WebError` unless the request is addressed to this dashboard, and not by another site.

        With `is_linked`, other sites may link to the URL.
        """
        authority = request.headers.get("host", "").lower()
        host = _host(authority)
        if not (host in self._hosts or _is_ip_address(host) or (self._is_on_network and _is_private_name(host))):
            raise WebError(421, "unknown_host", f"the dashboard does not know this host name; {_URL_ADVICE}")
        own = f"{'https' if request.is_tls else 'http'}://{authority}"
        origin = request.headers.get("origin")
        is_own = request.method in ("GET", "HEAD") if origin is None else origin in (own, self._public or own)
        if not is_own or not (is_linked or request.headers.get("sec-fetch-site", "none") in ("same-origin", "none")):
            message = f"the request is not from the dashboard's page; behind a proxy, {_URL_ADVICE}"
            raise WebError(403, "foreign_origin", message)
