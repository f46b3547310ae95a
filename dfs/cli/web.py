"""The `web` command, which runs the dashboard in the foreground."""

from __future__ import annotations

import socket
from functools import partial

import click

from dfs import log
from dfs.cli.context import Cli
from dfs.cli.group import command, pass_cli
from dfs.cli.listen_options import Listen, listen_options
from dfs.errors import ConfigError
from dfs.net.sockets import split_bind_address


@command("web")
@listen_options("127.0.0.1:7480")
@click.option("--url", metavar="URL", help="The address that browsers use, if it is a DNS alias or a proxy.")
@click.option("--link", is_flag=True, help="Print a new login link for the running dashboard with these options.")
@pass_cli
def web_command(cli: Cli, listen: Listen, url: str | None, link: bool) -> None:
    """Serve a dashboard and a file browser until SIGTERM, and print a one-time login link for the operator.

    Users log in with an access key from `dfs key create`, and see only its directory. The dashboard needs the cluster
    secret, and also runs while the cluster is down.
    """
    from dfs.web.links import LINK_LIFETIME_S, LoginLinks
    from dfs.web.origins import public_origin

    public, client = public_origin(url) if url else "", cli.client
    if client.access.uses_key:
        raise ConfigError("the dashboard needs the cluster secret to verify logins; run it with --config CLUSTER_INI")
    links, host = LoginLinks(client.access, listen.address), _browser_host(listen.address)

    def origin(port: str) -> str:
        return public or f"{'https' if listen.certificate else 'http'}://{host}:{port}"

    if link:
        click.echo(f"{origin(listen.address.rpartition(':')[2])}/#login={links.create()}")
        return

    from dfs.http.server import serve
    from dfs.web.dashboard import Dashboard

    def announce(bound_url: str) -> None:
        address = origin(bound_url.rpartition(":")[2])
        click.echo(f"serving the dashboard of cluster {client.access.cluster!r} at {address}")
        click.echo(f"log in as the operator with this link, which works once within {LINK_LIFETIME_S // 60} minutes:")
        click.echo(f"  {address}/#login={links.create()}")

    options = listen.server_options("web")
    log.configure("web", "supervisor", "info", None)
    serve(partial(Dashboard, client, cli.find_config(), listen.address, public), options, announce)


def _browser_host(listen: str) -> str:
    """Return the host of a listen address as it appears in a URL; for a wildcard address, this machine's name."""
    host = split_bind_address(listen)[0]
    if host in ("0.0.0.0", "::"):  # noqa: S104 - compared, not bound
        return socket.gethostname()
    return f"[{host}]" if ":" in host else host
