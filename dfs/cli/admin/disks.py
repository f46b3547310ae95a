"""The `admin` subcommands that free space on chunk servers: `drain-disk` and `delete-strays`."""

from collections.abc import Iterator, Sequence
from time import sleep
from typing import Final

import click
from msgspec.structs import asdict

from dfs.cli import output
from dfs.cli.admin.servers import POLL_INTERVAL_S
from dfs.cli.context import Cli
from dfs.cli.exit_codes import EXIT_REFUSED, confirm
from dfs.cli.group import Command, json_option, pass_cli
from dfs.client.api.servers import ServerAdmin, StrayCount
from dfs.errors import Conflict, LocalError
from dfs.net.messages import DrainDiskReply, LostTail
from dfs.rules.formatting import count_text, size_text

STRAYS_WARNING: Final = (
    "Any other copy of the metadata that refers to them (an export, a backup, a master's data directory) loses those"
    " files for good. `dfs admin recover` lists such copies."
)


@click.command("drain-disk", cls=Command)
@click.argument("name")
@click.argument("path")
@click.option("--plan", "is_plan", is_flag=True, help="Only show how much data would be moved, or is left.")
@click.option("--cancel", "is_cancel", is_flag=True, help="Stop draining and return the disk to service.")
@click.option("--wait", "must_wait", is_flag=True, help="Wait until the disk is safe to remove.")
@json_option
@pass_cli
def drain_disk(cli: Cli, name: str, path: str, is_plan: bool, is_cancel: bool, must_wait: bool, as_json: bool) -> None:
    """Empty the data directory PATH of chunk server NAME so that its disk can be removed.

    The disk serves reads but receives no new data. Its contents move to the server's other disks at `repair_rate`, or
    to other servers if those are full. No chunk has fewer replicas meanwhile, and draining resumes after a restart.
    When `dfs status` shows the disk as drained, delete PATH from `data_dirs` and restart the server.
    """
    if is_plan + is_cancel + must_wait > 1:
        raise click.UsageError("specify only one of --plan, --cancel and --wait")
    servers = cli.client.servers
    reply = servers.drain_disk(name, path, is_plan=is_plan, is_cancel=is_cancel)
    if must_wait:
        reply = _wait_until_drained(servers, name, reply)
    disk = reply.disk
    where = f"{reply.name}: {output.display(disk.path)}"
    if as_json:
        facts = output.fields(disk, "path state left_count left_size is_blocked")
        output.print_json({"name": reply.name, **facts, "room": reply.room, "is_plan": is_plan})
    elif is_cancel:
        output.message(f"{where} stays in service")
    elif disk.state == "drained":
        output.message(f"{where} is drained: {disk.reason}")
    elif is_plan and disk.is_leaving:
        output.message(f"{where} is draining: {output.escape_controls(disk.reason)}")
    elif is_plan:
        output.message(f"{where}: {_work_text(reply)}; nothing was changed")
    else:
        output.message(f"{where} is draining: {_work_text(reply)}")
        output.message("see `dfs status`, or wait with --wait; undo with --cancel")


def _work_text(reply: DrainDiskReply) -> str:
    disk = reply.disk
    rest = ", and the rest to other servers" if disk.left_size > reply.room else ""
    replicas = f"{count_text(disk.left_count, 'replica')} ({size_text(disk.left_size)})"
    return f"{replicas} to move to the server's other disks (room for {size_text(reply.room)}){rest}"


def _wait_until_drained(servers: ServerAdmin, name: str, reply: DrainDiskReply) -> DrainDiskReply:
    """Poll the disk, also across restarts of its server. Each kind of delay is reported once."""
    reported: set[str] = set()

    def report(kind: str, text: str) -> None:
        if kind not in reported:
            reported.add(kind)
            output.notice(f"waiting: {output.escape_controls(text)}")

    while reply.disk.state != "drained":
        if not reply.disk.is_leaving:
            raise LocalError(f"the draining of {output.display(reply.disk.path)} was cancelled")
        if reply.disk.is_blocked:
            report("blocked", reply.disk.reason)
        sleep(POLL_INTERVAL_S)
        try:
            reply = servers.drain_disk(name, reply.disk.path, is_plan=True)
        except Conflict as error:
            if "unreachable" not in error.details:
                raise
            report("unreachable", error.message)
    return reply


@click.command("delete-strays", cls=Command)
@click.option("--plan", "is_plan", is_flag=True, help="Only count the strays on each chunk server.")
@click.option("--yes", is_flag=True, help="Do not ask for confirmation.")
@click.option("--force", "is_forced", is_flag=True, help="Delete the strays even if chunks are missing.")
@json_option
@pass_cli
def delete_strays(cli: Cli, is_plan: bool, yes: bool, is_forced: bool, as_json: bool) -> None:
    """Delete the replicas that belong to another state of the masters.

    After a restore, an import or a rollback, chunk servers keep the data of the files that the masters no longer know,
    in case a newer copy of the metadata is found. This command deletes that data, and cannot be undone. It is refused
    if the masters seem to have lost their state, or if `dfs admin accept-rollback` is still needed. While chunks are
    missing it needs --force, because the strays may be their parity or their compacted copies.

    Appended records are not deleted if their chunk was still open when the masters were lost. Each such chunk becomes
    a file in /lost+found, which the command names.

    If a server is down or keeps some strays, the exit status is 1; run the command again later.
    """
    servers = cli.client.servers
    counts = servers.count_strays()
    if not is_plan and any(server.count or server.lost_tails for server in counts):
        if not yes:
            lines = *_stray_lines(counts, is_plan=True), STRAYS_WARNING
            confirm("Delete the strays?", lines, "`dfs admin delete-strays --plan`", EXIT_REFUSED)
        counts = servers.delete_strays(counts, is_forced=is_forced)
    tails = _lost_tails(counts)
    is_complete = not any(it.failure or it.kept_count for it in counts) and not any(it.failure for it in tails)
    if as_json:
        names = "name server_id began_ms count size kept_count"
        rows = [{**output.fields(server, names), "failure": server.failure or None} for server in counts]
        saved = [{**asdict(tail), "failure": tail.failure or None} for tail in tails]
        count, size = sum(server.count for server in counts), sum(server.size for server in counts)
        totals = {"is_plan": is_plan, "count": count, "size": size, "is_complete": is_complete}
        output.print_json({**totals, "servers": rows, "lost_tails": saved})
    else:
        output.messages(_stray_lines(counts, is_plan=is_plan))
    if not (is_plan or is_complete):
        raise LocalError(
            "some strays may be left; correct any cause shown above, and run `dfs admin delete-strays` again later",
        )


def _lost_tails(counts: Sequence[StrayCount]) -> list[LostTail]:
    """Return each lost tail once, with the result of the last server that reported it."""
    by_path = {tail.path: tail for server in counts for tail in server.lost_tails}
    return [by_path[path] for path in sorted(by_path)]


def _stray_lines(counts: Sequence[StrayCount], *, is_plan: bool) -> Iterator[str]:
    verb, save = ("would delete", "would save") if is_plan else ("deleted", "saved")
    for server in counts:
        if server.count:
            yield f"{server.name}: {verb} {count_text(server.count, 'stray replica')} ({size_text(server.size)})"
        if server.kept_count:
            kept = count_text(server.kept_count, "stray replica")
            yield f"{server.name}: keeping {kept}: in use, or pinned by the last metadata backup or a recent export"
        if server.failure:
            yield f"{server.name}: skipped: {output.escape_controls(server.failure)}"
    for tail in _lost_tails(counts):
        if tail.failure:
            yield f"keeping records that cannot be saved as {tail.path}: {output.escape_controls(tail.failure)}"
        else:
            yield f"{save} {size_text(tail.size)} of appended records as {tail.path}"
    if any(server.lost_tails for server in counts):
        yield "a file in /lost+found has only the end of a log; records between the restored state and that may be lost"
    if not any(server.count or server.kept_count or server.lost_tails for server in counts):
        yield "no stray replicas were found"


DISK_COMMANDS: Final = (drain_disk, delete_strays)
