"""The options that the HTTP servers share."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any, TypeVar

import click

FunctionT = TypeVar("FunctionT", bound=Callable[..., Any])


def listen_options(default_address: str) -> Callable[[FunctionT], FunctionT]:
    """Add the parameters `listen`, `certificate`, `private_key`, `plain` and `proxies` to a command."""
    file = click.Path(exists=True, dir_okay=False, path_type=Path)
    options = (
        click.option("--listen", metavar="HOST:PORT", default=default_address, show_default=True, help="Listen here."),
        click.option("--certificate", type=file, help="Serve HTTPS with this certificate chain in PEM format."),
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
    )

    def add(function: FunctionT) -> FunctionT:
        for option in reversed(options):
            function = option(function)
        return function

    return add
