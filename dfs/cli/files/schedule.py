"""The `snapshot schedule` command."""

from collections.abc import Callable, Sequence

import click

from dfs.cli import output
from dfs.cli.context import Cli
from dfs.cli.group import Command, SubcommandGroup, json_option, pass_cli
from dfs.cli.operands import REMOTE
from dfs.cli.quantities import Duration
from dfs.documents import schedule_json
from dfs.errors import InvalidArgument
from dfs.net.messages import SCHEDULE_KEEP_MAX, ScheduleStatus, interval_period


@click.group("schedule", cls=SubcommandGroup, default="ls")
def schedule_command() -> None:
    """Take snapshots every few minutes, hourly, daily or weekly, and remove the old ones.

    The leader takes a snapshot at the start of each interval, hour, day or week in UTC. A schedule follows its
    directory through renames, and removes only the snapshots that it took.
    """


def _keep_option(period: str) -> Callable[[Callable[..., None]], Callable[..., None]]:
    text = f"Keep the newest N {period} snapshots; 0 stops taking them."
    return click.option(f"--{period}", type=click.IntRange(0, SCHEDULE_KEEP_MAX), metavar="N", help=text)


def _check_interval(_context: click.Context, _option: click.Parameter, every_s: float | None) -> float | None:
    if every_s is not None:
        try:
            interval_period(every_s)
        except InvalidArgument as error:
            raise click.BadParameter(error.message) from None
    return every_s


@schedule_command.command("set", cls=Command)
@click.argument("directory", type=REMOTE)
@click.option(
    "--every",
    "every_s",
    type=Duration(),
    callback=_check_interval,
    help="Take a snapshot at this interval, in whole minutes from 1m to 24h.",
)
@click.option(
    "--keep",
    type=click.IntRange(0, SCHEDULE_KEEP_MAX),
    metavar="N",
    help="Keep the newest N snapshots of --every; 0 stops taking them.",
)
@_keep_option("hourly")
@_keep_option("daily")
@_keep_option("weekly")
@json_option
@pass_cli
def schedule_set(cli: Cli, /, directory: str, every_s: float | None, as_json: bool, **keeps: int | None) -> None:
    """Create or change the snapshot schedules of DIRECTORY. Periods that are not given stay unchanged.

    A new schedule takes its first snapshot within seconds. A lower N takes effect with the next snapshot. A directory
    has one interval schedule: creating it needs both --every and --keep, and either one changes it.
    """
    if every_s is None and all(keep is None for keep in keeps.values()):
        raise click.UsageError("specify at least one of --every, --keep, --hourly, --daily and --weekly")
    path = cli.resolve(directory)
    _print(cli.client.snapshots.set_schedule(path, every_s=every_s, **keeps), as_json)


@schedule_command.command("ls", cls=Command)
@click.argument("directory", required=False, type=REMOTE)
@json_option
@pass_cli
def schedule_ls(cli: Cli, directory: str | None, as_json: bool) -> None:
    """List the snapshot schedules of DIRECTORY (default: /) and its subdirectories, and why any is failing."""
    _print([*cli.client.snapshots.schedules(cli.resolve(directory) if directory is not None else cli.top)], as_json)


@schedule_command.command("rm", cls=Command)
@click.argument("directory", type=REMOTE)
@json_option
@pass_cli
def schedule_rm(cli: Cli, directory: str, as_json: bool) -> None:
    """Remove the snapshot schedules of DIRECTORY. Their snapshots stay until `dfs snapshot rm` removes them."""
    removed = cli.client.snapshots.remove_schedule(cli.resolve(directory))
    if as_json:
        output.print_json_array(map(schedule_json, removed))
        return
    for one in removed:
        kept = output.count_text(one.snapshot_count, "snapshot")
        output.message(f"removed the {one.period} schedule of {output.display(one.directory)}; kept {kept}")


def _print(schedules: Sequence[ScheduleStatus], as_json: bool) -> None:
    if as_json:
        output.print_json_array(map(schedule_json, schedules))
        return
    rows = [
        (
            one.period,
            str(one.keep),
            str(one.snapshot_count),
            one.newest or "-",
            "failing" if one.error else output.local_time(one.due_ms),
            output.display(one.directory),
        )
        for one in schedules
    ]
    table = output.table([("PERIOD", "KEEP", "KEPT", "NEWEST", "NEXT", "DIRECTORY"), *rows], right=(1, 2))
    output.lines(table if rows else ["there are no snapshot schedules"])
    for one in schedules:
        if one.error:
            output.message(f"{output.display(one.directory)} ({one.period}): {output.escape_controls(one.error)}")
