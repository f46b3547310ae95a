"""The command `quota`, and the columns that `count -q` adds."""

from functools import cache
from itertools import chain
from typing import Final

import click

from dfs.cli import output
from dfs.cli.context import Cli
from dfs.cli.files.version_space import report_share, roots_below, within
from dfs.cli.group import Command, SubcommandGroup, human_option, json_option, pass_cli
from dfs.cli.operands import REMOTE
from dfs.cli.quantities import Count, Size
from dfs.documents import quota_json, share_json
from dfs.net.parts import QuotaStatus

HEADER: Final = ("NAMES", "USED", "BYTES", "USED")


@click.group("quota", cls=SubcommandGroup, default="ls")
def quota_command() -> None:
    """Limit the number of entries and bytes under a directory.

    Byte usage includes all replicas. Old file versions count, but the trash and snapshots do not.
    """


@quota_command.command("set", cls=Command)
@click.argument("directory", type=REMOTE)
@click.option("--names", type=Count(1), metavar="N", help="Maximum number of files and directories under DIRECTORY.")
@click.option(
    "--bytes",
    "stored_size",
    type=Size(),
    metavar="SIZE",
    help="Maximum size including all replicas, such as 100G or 2T.",
)
@json_option
@pass_cli
def quota_set(cli: Cli, directory: str, names: int | None, stored_size: int | None, as_json: bool) -> None:
    """Set one or both limits of DIRECTORY. A limit below the current usage only prevents growth."""
    if names is None and stored_size is None:
        raise click.UsageError("specify --names, --bytes or both")
    _print_one(cli, cli.client.quotas.set(cli.resolve(directory), names=names, stored_size=stored_size), as_json)


@quota_command.command("clear", cls=Command)
@click.argument("directory", type=REMOTE)
@click.option("--names", is_flag=True, help="Clear only the limit on files and directories.")
@click.option("--bytes", "stored_size", is_flag=True, help="Clear only the byte limit.")
@json_option
@pass_cli
def quota_clear(cli: Cli, directory: str, names: bool, stored_size: bool, as_json: bool) -> None:
    """Remove the limits of DIRECTORY."""
    both = names == stored_size
    quota = cli.client.quotas.clear(cli.resolve(directory), names=names or both, stored_size=stored_size or both)
    _print_one(cli, quota, as_json)


def _print_one(cli: Cli, quota: QuotaStatus, as_json: bool) -> None:
    roots = roots_below(cli, quota.path)
    if as_json:
        output.print_json(quota_json(quota) | share_json(roots))
        return
    names = f"{output.count_text(quota.names_used, 'name')}, no limit"
    if quota.names:
        names = f"{quota.names_used} of {output.count_text(quota.names, 'name')}"
    used, limit = output.size_text(quota.stored_size_used), output.size_text(quota.stored_size)
    stored = f"{used} of {limit} with replicas" if quota.stored_size else f"{used} with replicas, no limit"
    output.message(f"{output.display(quota.path)}: {names}; {stored}")
    report_share(cli, quota.path, roots)


@quota_command.command("ls", cls=Command)
@click.argument("directory", required=False, type=REMOTE)
@click.option(
    "-e", "--effective", is_flag=True, help="List the quotas that apply to DIRECTORY, including those of its ancestors."
)
@human_option
@json_option
@pass_cli
def quota_ls(cli: Cli, directory: str | None, effective: bool, human: bool, as_json: bool) -> None:
    """List the quotas and usage of DIRECTORY (default: /) and its subdirectories."""
    path = cli.resolve(directory) if directory is not None else cli.top
    quotas = cli.client.quotas
    found = chain.from_iterable(map(quotas.effective, cli.trees(path))) if effective else quotas.list(path)
    roots = cache(lambda: roots_below(cli, cli.top))
    if as_json:
        output.print_json_array(quota_json(it) | share_json(within(roots(), it.path)) for it in found)
        return
    listed = list(found)
    rows = [(*columns(quota, human=human), output.display(quota.path)) for quota in listed]
    table = output.table([(*HEADER, "DIRECTORY"), *rows], right=(0, 1, 2, 3))
    output.lines(table if rows else ["there are no quotas"])
    for quota in listed:
        report_share(cli, quota.path, within(roots(), quota.path))


def columns(quota: QuotaStatus | None, *, human: bool) -> tuple[str, str, str, str]:
    """Return the columns of `dfs count -q`: entry limit, entries used, byte limit and bytes used; "-" if unset."""
    if quota is None:
        return "-", "-", "-", "-"
    return (
        str(quota.names) if quota.names else "-",
        str(quota.names_used),
        output.size_column(quota.stored_size, human=human) if quota.stored_size else "-",
        output.size_column(quota.stored_size_used, human=human),
    )
