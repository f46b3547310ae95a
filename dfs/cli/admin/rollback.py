"""The `admin accept-rollback` command."""

import click
from msgspec.structs import asdict

from dfs.cli import output
from dfs.cli.context import Cli
from dfs.cli.group import Command, json_option, pass_cli


@click.command("accept-rollback", cls=Command)
@json_option
@pass_cli
def admin_accept_rollback(cli: Cli, as_json: bool) -> None:
    """Keep the masters' state, and give up any newer state of the metadata.

    A newer state may exist if the masters' disks were rolled back, or if you restored an older copy of the metadata.
    The cluster then keeps the chunks of that state. Masters that were rolled back, or that started empty beside
    existing data, are also read-only. To return to the newer state, run `dfs admin recover` instead.

    This command resumes garbage collection, so the newer state may afterwards refer to deleted chunks. It deletes no
    backup, and keeps the chunks of newer files as strays. It also ends the masters' wait for chunk servers after a
    start.
    """
    reply = cli.client.admin.accept_older_state()
    rollback, copies = reply.rollback, reply.newer_copies
    if as_json:
        accepted = None if rollback is None else asdict(rollback)
        output.print_json(
            {
                "rollback": accepted,
                "newer_copies": [asdict(copy) for copy in copies],
                **output.fields(reply, "is_empty_start was_unconfirmed"),
            }
        )
        return
    if rollback is not None:
        lost = output.local_time(rollback.lost_ms)
        output.message(
            f"accepted the masters' current state instead of the one of {lost}; writes and garbage collection resume"
        )
        output.message("the access keys stay disabled until `dfs key enable`; review them with `dfs key ls`")
    elif reply.is_empty_start:
        output.message("accepted the masters' new namespace; the chunks and backups of the earlier one are kept")
    elif reply.was_unconfirmed:
        output.message("accepted the masters' current state without waiting for the chunk servers; writes resume")
    elif not copies:
        output.message(
            "nothing to do: no rollback of the masters was detected, and no newer copy of the metadata is kept"
        )
    for copy in copies:
        output.message(f"gave up {output.escape_controls(copy.description)} (state of {output.utc_time(copy.time_ms)})")
    if copies:
        output.message(
            "the chunks of files that were deleted, overwritten or compacted since the restore are now collected, so a "
            "later restore of such a copy may have unreadable files"
        )
