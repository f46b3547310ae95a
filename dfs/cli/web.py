"""The `web` command, which runs the dashboard in the foreground."""

import os
import socket
from functools import partial
from pathlib import Path

import click
from click.core import ParameterSource

from dfs.cli.context import Cli
from dfs.cli.group import command, pass_cli
from dfs.cli.listen_options import Listen, credentials_option, listen_options
from dfs.errors import ConfigError
from dfs.net.sockets import split_bind_address
from dfs.runtime import log
lazy from dfs.admin.local.served import DashboardAddress, is_served
lazy from dfs.client import ClusterAccess
lazy from dfs.http.server import serve
lazy from dfs.s3.credentials import read_choices
lazy from dfs.web.dashboard import Dashboard
lazy from dfs.web.links import LINK_LIFETIME_S, LoginLinks
lazy from dfs.web.origins import public_origin


@command("web")
@listen_options("127.0.0.1:7480")
@credentials_option
@click.option("--url", metavar="URL", help="The address that browsers use, if it is a DNS alias or a proxy.")
@click.option(
    "--link",
    is_flag=True,
    help="Print a new login link for the dashboard of `dfs serve`, or the one with these options.",
)
@pass_cli
def web_command(cli: Cli, listen: Listen, credentials_file: Path | None, url: str | None, link: bool) -> None:
    """Serve a dashboard and a file browser until SIGTERM, and print a one-time login link for the operator.

    Users log in with an access key from `dfs key create`, and see only its directory. S3 credentials from the
    environment or from --credentials work too. The dashboard needs the cluster secret, and also runs while the cluster
    is down.
    """
    public, client, is_tls = public_origin(url) if url else "", cli.client, listen.certificate is not None
    if client.access.uses_key:
        raise ConfigError("the dashboard needs the cluster secret to verify logins; run it with --config CLUSTER_INI")
    if link:
        address, origin = listen.address, browser_origin(listen.address, url, is_tls=is_tls)
        if (served := _served_dashboard(cli)) is not None:
            address, origin = served.listen, public or served.origin
        click.echo(login_link(client.access, address, origin))
        return

    def announce(bound_url: str) -> None:
        bound = f"{listen.address.rpartition(':')[0]}:{bound_url.rpartition(':')[2]}"
        origin = browser_origin(bound, url, is_tls=is_tls)
        click.echo(f"serving the dashboard of cluster {client.access.cluster!r} at {origin}")
        click.echo(f"log in as the operator with this link, which works once within {LINK_LIFETIME_S // 60} minutes:")
        click.echo(f"  {login_link(client.access, listen.address, origin)}")

    options = listen.server_options("web")
    log.configure("web", "supervisor", "info", None)
    choices = read_choices(credentials_file, os.environ)
    serve(partial(Dashboard, client, cli.find_config(), listen.address, public, choices=choices), options, announce)


def login_link(access: ClusterAccess, listen: str, origin: str) -> str:
    """Return a new link for the dashboard on this machine that was started with this `--listen` option."""
    return f"{origin}/#login={LoginLinks(access, listen).create()}"


def browser_origin(listen: str, url: str | None, *, is_tls: bool, wildcard_host: str = "") -> str:
    """Return the URL of a server. The host of a wildcard address is `wildcard_host`, or else this machine's name."""
    host, port = split_bind_address(listen)
    if host in ("0.0.0.0", "::"):  # noqa: S104 - compared, not bound
        host = wildcard_host or socket.gethostname()
    return (
        public_origin(url)
        if url
        else f"{'https' if is_tls else 'http'}://{f'[{host}]' if ':' in host else host}:{port}"
    )


def _served_dashboard(cli: Cli) -> DashboardAddress | None:
    """Return the address of the dashboard that `dfs serve` runs for the cluster, unless --listen names one."""
    is_default = click.get_current_context().get_parameter_source("listen") is ParameterSource.DEFAULT
    config = cli.client_config() if is_default else None
    if config is None or not is_served(config.run_dir):
        return None
    if (address := DashboardAddress.load(config.run_dir)) is None:
        raise ConfigError("found no dashboard of `dfs serve`; start it, or give a running dashboard's --listen option")
    return address
