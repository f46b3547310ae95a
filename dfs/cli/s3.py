"""The `s3` command, which runs the S3 gateway in the foreground."""

import os
from pathlib import Path
from typing import Final

import click

from dfs.cli.context import Cli
from dfs.cli.group import command, pass_cli
from dfs.cli.listen_options import Listen, credentials_option, listen_options
from dfs.cli.output import wrap
from dfs.config import parse_duration
from dfs.errors import ConfigError, NotADirectory
from dfs.rules.formatting import shell_quote
from dfs.runtime import log
lazy from dfs.admin.health_collector import check_keys_are_usable
lazy from dfs.net.parts import Kind
lazy from dfs.s3 import credentials, daemon, key_binding
lazy from dfs.s3.context import Settings
lazy from dfs.s3.protocol.cors import parse_origins
lazy from dfs.s3.protocol.host_names import parse_domain
lazy from dfs.s3.setting_survey import record_root

WORKERS_DEFAULT_MAX: Final = 4
WORKERS_MAX: Final = 256


@command("s3")
@listen_options("127.0.0.1:9000")
@click.option("--root", metavar="DIR", default="/", show_default=True, help="The directory that holds the buckets.")
@click.option(
    "--workers",
    type=click.IntRange(1, WORKERS_MAX),
    metavar="N",
    help="Worker processes.  [default: one per CPU, at most 4]",
)
@click.option("--skip-trash", is_flag=True, help="Delete objects without moving them to the trash.")
@click.option(
    "--upload-expiry",
    metavar="DURATION",
    default="7 d",
    show_default=True,
    help="Delete a multipart upload that gets no new part for this long.",
)
@click.option("--metrics", metavar="HOST:PORT", help="Serve Prometheus metrics at this address.")
@credentials_option
@click.option(
    "--domain",
    "domains",
    metavar="NAME",
    multiple=True,
    help="Serve each bucket at the virtual host BUCKET.NAME too. Can be repeated.",
)
@click.option(
    "--server-name",
    "server_names",
    metavar="NAME",
    multiple=True,
    help="A DNS name of the gateway; unlike with --domain, requests to BUCKET.NAME are refused. Can be repeated.",
)
@click.option(
    "--cors",
    "origins",
    metavar="ORIGINS",
    multiple=True,
    help="Let web pages of these comma-separated origins, or of any with *, use buckets that have no CORS rules.",
)
@click.option("--no-request-log", is_flag=True, help="Do not log a line for each request.")
@pass_cli
def s3_command(
    cli: Cli,
    listen: Listen,
    root: str,
    workers: int | None,
    skip_trash: bool,
    upload_expiry: str,
    metrics: str | None,
    credentials_file: Path | None,
    domains: tuple[str, ...],
    server_names: tuple[str, ...],
    origins: tuple[str, ...],
    no_request_log: bool,
) -> None:
    """Serve the cluster's files to S3 clients until SIGTERM.

    Buckets are the directories in DIR, and objects are the files below them. `dfs key create` prints the credentials
    for clients. The gateway needs the cluster secret and keeps no state, so any number of gateways can run.

    To choose the credentials, set DFS_S3_ACCESS_KEY_ID and DFS_S3_SECRET_ACCESS_KEY, which get all rights on DIR, or
    use --credentials. /-/live and /-/ready answer health checks.
    """
    if (expiry_s := parse_duration(upload_expiry)) < 1:
        raise ConfigError(f"--upload-expiry must be at least 1 s, got {upload_expiry!r}")
    domains, origins = tuple(map(parse_domain, domains)), parse_origins(",".join(origins)) if origins else ()
    log.configure("s3", "supervisor", "info", None)
    choices = credentials.read_choices(credentials_file, os.environ)
    client = cli.client
    if client.access.uses_key:
        raise ConfigError("the gateway needs the cluster secret to verify signatures; run it with --config CLUSTER_INI")
    directory = client.realpath(cli.resolve(root))
    if client.stat(directory).kind is not Kind.DIRECTORY:
        raise NotADirectory(f"{root!r} is a file; --root must be a directory")
    options = listen.server_options("s3", workers or min(WORKERS_DEFAULT_MAX, os.cpu_count() or 1))
    if choices:
        check_keys_are_usable(client, cli.client_config())
    settings = Settings(
        directory,
        skip_trash,
        server_names,
        logs_requests=not no_request_log,
        domains=domains,
        cors_origins=origins,
        credentials=key_binding.bind(client, directory, choices) if choices else (),
    )
    record_root(client, directory)

    def announce(url: str) -> None:
        scope = f"--path {shell_quote(directory)} --rights read,list,write --env"
        click.echo(f"serving {directory} to S3 clients at {url}")
        if not choices:
            click.echo(wrap(f"create credentials with: dfs key create NAME {scope}"))

    daemon.run(client, settings, options, metrics_address=metrics, upload_expiry_s=expiry_s, on_ready=announce)
