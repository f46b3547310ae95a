"""The `admin reset-time` command."""

import click
from msgspec.structs import asdict

from dfs.cli import output
from dfs.cli.context import Cli
from dfs.cli.group import Command, json_option, pass_cli
from dfs.rules.formatting import count_text, rough_duration


@click.command("reset-time", cls=Command)
@click.option("--plan", is_flag=True, help="Show what would change without changing it.")
@json_option
@pass_cli
def admin_reset_time(cli: Cli, plan: bool, as_json: bool) -> None:
    """Set a cluster time that is in the future back to the time of the clocks.

    If most clocks were ahead, the cluster time stays ahead after they are corrected: new files are dated in the future,
    and access keys expire early. Correct all clocks first. The command refuses while the clocks of the running nodes
    disagree, and does nothing if the cluster time is right.

    Existing files and snapshots keep their times. Trash, garbage and maintenance keep the time that they have left.
    """
    reset = cli.client.admin.reset_time(is_plan=plan)
    if as_json:
        output.print_json({**asdict(reset), "changed": bool(reset.ahead_ms) and not plan})
        return
    now = output.local_time(reset.time_ms)
    if not reset.ahead_ms:
        output.message(f"nothing to do: the cluster time is not ahead of the clocks, which agree on {now}")
        return
    before, verb = output.local_time(reset.time_ms + reset.ahead_ms), "would set" if plan else "set"
    output.message(f"{verb} the cluster time back by {rough_duration(reset.ahead_ms)}, from {before} to {now}")
    if reset.keys:
        output.message(f"  access keys that {'would be' if plan else 'are'} valid again: {', '.join(reset.keys)}")
    if reset.schedule_count:
        schedules = count_text(reset.schedule_count, "snapshot schedule")
        output.message(f"  {schedules} {'would resume' if plan else 'resumed'}")
    output.message("  existing files and snapshots keep their times")
