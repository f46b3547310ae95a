"""The `serve` command, which runs a cluster, the S3 gateway and the dashboard in the foreground."""

import contextlib
import ipaddress
import os
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, Final

import click

from dfs.cli import output
from dfs.cli.cluster.daemons import UMASK
from dfs.cli.group import command
from dfs.cli.s3 import WORKERS_MAX, s3_command
from dfs.cli.web import browser_origin, login_link, web_command
from dfs.errors import ConfigError, DfsError
from dfs.net.sockets import listening_socket
from dfs.rules.formatting import rough_duration, shell_quote
from dfs.runtime import log
lazy from dfs.admin.local.served import DASHBOARD_FILE, DashboardAddress
lazy from dfs.admin.serve import daemon
lazy from dfs.admin.serve.directory import opened, refuse_unused_volume
lazy from dfs.admin.serve.layout import CONFIG_NAME
lazy from dfs.cli.cluster.local import chown_root
lazy from dfs.cli.minio_settings import honoured_variables
lazy from dfs.client import DfsClient
lazy from dfs.client.settings import ENVIRONMENT_KEY
lazy from dfs.config import ClusterConfig
lazy from dfs.s3.credentials import ID_VARIABLE, SECRET_VARIABLE, read_choices
lazy from dfs.s3.key_binding import refusals
lazy from dfs.s3.protocol.errors import S3Error
lazy from dfs.s3.protocol.request import check_new_bucket
lazy from dfs.web.links import LINK_LIFETIME_S

_NOT_FORWARDED: Final = frozenset({"listen", "plain", "root", "link", "workers", "url", "drain_s", "is_supervised"})
# The other options of `dfs s3` and `dfs web` are options of this command too.
_FORWARDED: Final = {
    option.name: option
    for server in (web_command, s3_command)
    for option in server.params
    if option.expose_value and option.name not in _NOT_FORWARDED
}

_log = log.get_logger(__name__)


@command("serve")
@click.argument("directory", metavar="DIR", type=click.Path(file_okay=False, readable=False))
@click.option("--bucket", "buckets", metavar="NAME", multiple=True, help="Create this bucket. Can be repeated.")
@click.option(
    "--s3-listen", metavar="HOST:PORT", default="127.0.0.1:9000", show_default=True, help="The gateway's address."
)
@click.option(
    "--web-listen", metavar="HOST:PORT", default="127.0.0.1:7480", show_default=True, help="The dashboard's address."
)
@click.option(
    "--web-url", "url", metavar="URL", help="The dashboard's address in browsers, if it is an alias or a proxy."
)
@click.option(
    "--workers",
    type=click.IntRange(1, WORKERS_MAX),
    metavar="N",
    default=1,
    show_default=True,
    help="Worker processes of the gateway.",
)
@click.option(
    "--accept-copy",
    is_flag=True,
    help="Start from a restored DIR although the cluster has several machines. The original must never run again.",
)
@click.option(
    "--no-create",
    is_flag=True,
    envvar="DFS_NO_CREATE",
    help="Fail if DIR holds no cluster, as when a container lacks its volume. DFS_NO_CREATE=1 does the same.",
)
@click.option("--refuse-minio-variables", is_flag=True, hidden=True)  # for the default command of the container image
def serve_command(
    directory: str,
    buckets: tuple[str, ...],
    s3_listen: str,
    web_listen: str,
    workers: int,
    accept_copy: bool,
    no_create: bool,
    refuse_minio_variables: bool = False,
    replaces_minio: bool = False,
    **options: Any,
) -> None:
    """Run a cluster, its S3 gateway and its dashboard until SIGTERM, and keep all data in DIR.

    A new cluster has one master and one chunk server, and keeps one copy of each file. Processes that exit are
    restarted, and all log to stderr. Other commands reach the cluster with --config DIR/cluster.ini.

    To choose the S3 credentials, set DFS_S3_ACCESS_KEY_ID and DFS_S3_SECRET_ACCESS_KEY. The options from --certificate
    on are those of `dfs s3` and `dfs web`.
    """
    if not directory:
        raise ConfigError("DIR is empty; name the directory that holds the data")
    os.environ.pop(log.FILE_VARIABLE, None)  # several processes cannot rotate one file
    os.umask(UMASK)
    log.configure("serve", "supervisor", "info", None)
    _check_buckets(buckets)
    choices, is_tls = read_choices(options["credentials_file"], os.environ), bool(options["certificate"])
    with contextlib.ExitStack() as stack:
        path = Path(directory).absolute()
        if refuse_minio_variables:
            _refuse_minio_service(path, has_credentials=bool(choices))
        machine = stack.enter_context(opened(path, accepts_copy=accept_copy, creates=not no_create))
        config = machine.config
        is_new = machine.is_new and len(machine.master_directories) == len(config.masters)  # or it may join a cluster
        os.environ[ENVIRONMENT_KEY] = str(config.run_dir / "metadata.json")  # the user's may be for another cluster
        s3_listen, web_listen = _bindable({"--s3-listen": s3_listen, "--web-listen": web_listen}, is_tls=is_tls)
        endpoint = browser_origin(s3_listen, None, is_tls=is_tls, wildcard_host="localhost")
        origin = browser_origin(web_listen, options["url"], is_tls=is_tls, wildcard_host="localhost")
        try:
            DashboardAddress(web_listen, origin).save(config.run_dir)
        except OSError as error:  # a full disk must not prevent reads
            _log.warning("dashboard_address_not_saved", why=error.strerror, action="give `dfs web --link` --listen")
        stack.callback((config.run_dir / DASHBOARD_FILE).unlink, missing_ok=True)

        def announce(client: DfsClient) -> None:
            chown_root(client, os.geteuid(), os.getegid())
            # MinIO's log grants no access, so its users may send it anywhere.
            link = "" if replaces_minio else login_link(client.access, web_listen, origin)
            text = [*_summary(config, endpoint, origin, link, has_credentials=bool(choices), is_new=is_new)]
            if replaces_minio and config.trash_keep_s:
                keep = rough_duration(int(config.trash_keep_s * 1000))
                text.append(f"Unlike in MinIO, deleted objects use space in the trash for {keep} (`dfs trash ls`).")
            with contextlib.suppress(DfsError):  # the gateway has logged them too
                text += (f"S3 credentials are refused, because {why}." for why in refusals(client, choices))
            click.echo("\n".join(map(output.escape_controls, text)), err=True)

        servers = {
            daemon.GATEWAY: [f"--listen={s3_listen}", f"--workers={workers}", *_arguments(s3_command, options)],
            daemon.DASHBOARD: [f"--listen={web_listen}", *_arguments(web_command, options)],
        }
        daemon.run(machine, servers, buckets, announce)


serve_command.params += _FORWARDED.values()


def _refuse_minio_service(directory: Path, *, has_credentials: bool) -> None:
    """Do not create a cluster that would be healthy, but ignore the credentials or the volume of its container."""
    if os.path.lexists(directory / CONFIG_NAME):
        return
    if not has_credentials and (names := honoured_variables(os.environ)):
        raise ConfigError(
            f"the container's default command ignores {', '.join(names)}; give it the command `server {directory}`, "
            f"and mount its volume at {directory}"
        )
    refuse_unused_volume(directory)


def _check_buckets(names: tuple[str, ...]) -> None:
    for name in names:
        try:
            check_new_bucket(name)
        except S3Error as error:
            raise ConfigError(f"--bucket {name!r} is invalid. {error.message}") from None


def _bindable(addresses: Mapping[str, str], *, is_tls: bool) -> list[str]:
    """Check that the addresses of these options are free, and replace port 0, so that a restart keeps the port."""
    bound = []
    with contextlib.ExitStack() as stack:
        for option, address in addresses.items():
            try:
                host, port = stack.enter_context(listening_socket(address, is_bulk=False)).getsockname()[:2]
            except ConfigError as error:
                raise ConfigError(f"{option}: {error.message}") from None
            if not (is_tls or ipaddress.ip_address(host).is_loopback):
                _log.warning("http_unencrypted", address=address, action="give --certificate, or add TLS in a proxy")
            bound.append(f"{address.rpartition(':')[0]}:{port}")
    return bound


def _arguments(server: click.Command, options: Mapping[str, Any]) -> Iterator[str]:
    """Yield the command line for those of `options` that `server` has."""
    yield from ("--plain", "--supervised")
    for option in server.params:
        if value := options.get(option.name or ""):
            for one in value if option.multiple else [value]:
                yield option.opts[0] if one is True else f"{option.opts[0]}={one}"


def _summary(
    config: ClusterConfig, endpoint: str, origin: str, link: str, *, has_credentials: bool, is_new: bool
) -> Iterator[str]:
    yield "dfs is ready"
    yield f"  S3 endpoint   {endpoint}"
    yield f"  dashboard     {origin}"
    if link:
        yield f"  login link    {link}"
        yield f"                (for the operator; works once within {LINK_LIFETIME_S // 60} minutes)"
    yield f"  commands      export DFS_CONFIG={shell_quote(str(config.source))}"
    yield "                then `dfs status`, or `dfs web --link` for a new login link"
    if is_new:
        yield f"This is a new, empty cluster in {config.source.parent}."
        yield "If you expected data there, stop it, and check that the disk or volume is mounted."
    if not has_credentials:
        yield f"No S3 credentials are set. Restart with {ID_VARIABLE} and"
        yield f"{SECRET_VARIABLE}, or create them with:"
        yield "  dfs key create NAME --path / --rights read,list,write --env"
        if names := honoured_variables(os.environ):
            yield f"`dfs serve` ignores {', '.join(names)}. To use MinIO's variables, run `dfs server`."
    if min(config.replication, len(config.chunk_servers)) <= 1:
        yield "Only one copy of the data is kept, so it is lost if this disk fails. Back it up,"
        yield "or add machines (see `dfs help one-machine`)."
