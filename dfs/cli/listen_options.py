"""The options that the HTTP servers share."""

from collections.abc import Callable
from functools import wraps
from pathlib import Path
from typing import Any, Final, NamedTuple

import click

lazy from dfs.http.proxies import parse_proxies
lazy from dfs.http.server import ServerOptions

Function = Callable[..., Any]

DRAIN_MAX_S: Final = 3600

credentials_option: Final = click.option(
    "--credentials",
    "credentials_file",
    type=click.Path(dir_okay=False, readable=False, path_type=Path),
    help="Also accept the IDs and secrets in this file, each of which acts as an access key.",
)


class Listen(NamedTuple):
    """The values of the options that `listen_options` adds."""

    address: str
    certificate: Path | None
    private_key: Path | None
    plain: bool
    proxies: tuple[str, ...]
    drain_s: int
    is_supervised: bool

    def server_options(self, role: str, workers: int = 1) -> ServerOptions:
        return ServerOptions(
            role=role,
            address=self.address,
            workers=workers,
            certificate=self.certificate,
            private_key=self.private_key,
            allows_plaintext=self.plain,
            proxies=parse_proxies(self.proxies),
            drain_s=self.drain_s,
            is_supervised=self.is_supervised,
        )


def listen_options(default_address: str) -> Callable[[Function], Function]:
    """Add the options of an HTTP server to a command, whose function receives them as the parameter `listen`."""
    file = click.Path(exists=True, dir_okay=False, path_type=Path)
    options = (
        click.option("--listen", metavar="HOST:PORT", default=default_address, show_default=True, help="Listen here."),
        click.option(
            "--certificate", type=file, help="Serve HTTPS with this PEM certificate chain; reloaded on change."
        ),
        click.option("--private-key", type=file, help="The certificate's private key, if it is a separate file."),
        click.option("--plain", is_flag=True, help="Allow unencrypted HTTP on an address that is not loopback."),
        click.option(
            "--trusted-proxy",
            "proxies",
            metavar="ADDRESS",
            multiple=True,
            help="Take the client's address from X-Forwarded-For if the peer is this IP address or in this network. "
            "Can be repeated.",
        ),
        click.option(
            "--drain",
            "drain_s",
            type=click.IntRange(0, DRAIN_MAX_S),
            metavar="SECONDS",
            default=0,
            help="After SIGTERM, keep serving for this long, and make clients close their connections.",
        ),
        click.option("--supervised", "is_supervised", is_flag=True, hidden=True),  # for `dfs serve`
    )

    def add(function: Function) -> Function:
        @wraps(function)
        def command(listen: str, **values: Any) -> Any:
            others = [values.pop(name) for name in Listen._fields[1:]]
            return function(listen=Listen(listen, *others), **values)

        decorated: Function = command
        for option in reversed(options):
            decorated = option(decorated)
        return decorated

    return add
