"""The `admin` command: manage masters, seal append chunks, repack small files, finish upgrades.

The subcommands for chunk servers, backups and recovery are in the admin_*.py modules.
"""

from collections.abc import Iterator
from typing import Any, Final

import click
from msgspec.structs import asdict

from dfs.cli import output
from dfs.cli.admin.backup import admin_backup
from dfs.cli.admin.delegations import admin_delegations
from dfs.cli.admin.disks import DISK_COMMANDS
from dfs.cli.admin.export import admin_export
from dfs.cli.admin.members import MEMBER_COMMANDS, ini_lines
from dfs.cli.admin.recover import admin_recover
from dfs.cli.admin.report import admin_report
from dfs.cli.admin.restore import admin_import, admin_restore
from dfs.cli.admin.rollback import admin_accept_rollback
from dfs.cli.admin.servers import SERVER_COMMANDS
from dfs.cli.admin.settings import admin_settings
from dfs.cli.admin.time_reset import admin_reset_time
from dfs.cli.admin.verify import verify_masters
from dfs.cli.context import Cli
from dfs.cli.exit_codes import EXIT_FAILED, exit_code_of
from dfs.cli.group import Command, SubcommandGroup, json_option, pass_cli
from dfs.cli.operands import REMOTE
from dfs.client.api.admin import MasterAnswer
from dfs.config import MasterConfig
from dfs.errors import DfsError, InvalidArgument
from dfs.health.checks.masters import check_hanging_disk
from dfs.net.messages import FinishUpgradeReply
from dfs.runtime.clock import Deadline

UPGRADE_WAIT_S: Final = 30.0  # default wait for every master to persist the new feature level
IRREVERSIBLE: Final = "older versions will then refuse to start, so no node can be rolled back"


@click.group("admin", cls=SubcommandGroup)
def admin_command() -> None:
    """Administer the cluster: leadership, checkpoints, backups, chunk servers and upgrades."""


for _subcommand in (
    *SERVER_COMMANDS,
    *DISK_COMMANDS,
    *MEMBER_COMMANDS,
    admin_accept_rollback,
    admin_backup,
    admin_delegations,
    admin_export,
    admin_import,
    admin_recover,
    admin_restore,
    admin_report,
    admin_reset_time,
    admin_settings,
):
    admin_command.add_command(_subcommand)


@admin_command.command("seal", cls=Command)
@click.argument("path", type=REMOTE, metavar="FILE")
@click.option("--discard", is_flag=True, help="Close the tail, discarding records that no server has.")
@click.option(
    "--force",
    "is_forced",
    is_flag=True,
    help="With --discard: also discard records that may exist on unreachable servers.",
)
@json_option
@pass_cli
def admin_seal(cli: Cli, path: str, discard: bool, is_forced: bool, as_json: bool) -> None:
    """Seal the open tail of FILE, the chunk that receives appended records.

    The masters normally seal tails automatically. A tail stays open, and FILE rejects appends, only if no server in its
    replication chain still has it, for example after disk loss or after importing an old export. After an import, all
    other servers are searched for the tail first.

    --discard closes such a tail: FILE ends at its last sealed offset, records acknowledged after that are lost, and
    active appenders start over as new appenders. It is refused while a server in the chain is unreachable. --force
    overrides this and keeps any part of the tail that is found on a copied disk.
    """
    if is_forced and not discard:
        raise click.UsageError("--force requires --discard")
    path = cli.resolve(path)
    reply = cli.client.servers.end_tail(path, gives_up=discard, is_forced=is_forced)
    shown, chain = output.display(path), ", ".join(reply.servers)
    if as_json:
        output.print_json({"path": path, **asdict(reply)})
    elif reply.outcome == "none":
        output.message(f"{shown} has no open tail: all appended records are sealed")
    elif reply.outcome == "sealed":
        output.message(f"{shown}: sealed {output.size_text(reply.length)} appended on {chain}")
    else:
        known = output.size_text(reply.reported_length) if reply.reported_length else "an unknown number of bytes"
        output.message(f"{shown}: discarded {known} appended on {chain}; the file ends at its last sealed offset")


@admin_command.command("repack", cls=Command)
@click.argument("path", type=REMOTE, metavar="DIRECTORY")
@json_option
@pass_cli
def admin_repack(cli: Cli, path: str, as_json: bool) -> None:
    """Reclaim the dead bytes in the chunks of the files under DIRECTORY now.

    A chunk keeps deleted, overwritten and truncated data until it is rewritten. The leader does that in the background;
    this command does it at once and without a rate limit. It preserves content, timestamps and replication, and skips
    data that changes concurrently. It is safe to interrupt and run again.
    """
    report = cli.client.repack(cli.resolve(path))
    if as_json:
        output.print_json(output.fields(report, "file_count size chunk_count conflict_count"))
    elif not report.chunk_count:
        output.message("nothing to do: no chunk has enough dead bytes")
    else:
        moved = f"{output.count_text(report.file_count, 'file')} ({output.size_text(report.size)})"
        left = f"; skipped {report.conflict_count} that changed concurrently" if report.conflict_count else ""
        output.message(f"moved {moved} out of {output.count_text(report.chunk_count, 'partly used chunk')}{left}")


@admin_command.command("masters", cls=Command)
@click.option("--ini", "as_ini", is_flag=True, help="Print the current [master:NAME] sections for cluster.ini.")
@click.option("--verify", "is_verify", is_flag=True, help="Compare checksums of the masters' states now.")
@json_option
@pass_cli
def admin_masters(cli: Cli, as_ini: bool, is_verify: bool, as_json: bool) -> None:
    """Show each master's role, replication lag and last checkpoint.

    Exits with 1 if a master is unreachable, has stopped serving or has a disk that hangs, or if there is no leader.
    With --verify, exits with 1 unless all masters hold the same state; a master that differs from a quorum stops
    serving.
    """
    if as_ini and (as_json or is_verify):
        raise click.UsageError(f"specify --ini or {'--json' if as_json else '--verify'}, not both")
    if is_verify:
        verify_masters(cli, {address: node.name for address, node in _nodes(cli).items()}, as_json=as_json)
        return
    if as_ini:
        if (masters := cli.client.admin.members()) is None:
            raise DfsError("no master reported the list of masters; see `dfs admin masters`")
        output.lines(ini_lines(masters, cli.client_config()))
        return
    nodes = _nodes(cli)
    answers = sorted(cli.client.admin.masters(), key=lambda answer: (_name(answer, nodes), answer.address))
    lead = max((a.status.commit for a in answers if a.status is not None and a.status.role == "leader"), default=None)
    found = [_master_json(answer, nodes, lead) for answer in answers]
    errors = [answer.error for answer in answers if answer.error is not None]
    hanging = [finding for it in answers if it.status is not None for finding in check_hanging_disk(it.status)]
    if as_json:
        output.print_json(found)
    else:
        header = ("NAME", "ROLE", "TERM", "COMMIT", "APPLIED", "LAG", "LEADER", "CHECKPOINT", "AGE", "SIZE", "UP")
        rows = [(*header, "ADDRESS", "RAFT ADDRESS"), *map(_master_row, found)]
        output.lines(output.keyed_table(rows, right=(2, 3, 4, 5, 7, 8, 9, 10)))
        for error in errors:
            output.notice(f"dfs: admin masters: {output.escape_controls(error.message)}")
        for finding in hanging:
            output.notice(f"dfs: admin masters: {finding.where}: {finding.what}")
    if errors and len(errors) == len(answers):
        if hint := cli.system_cluster_hint():
            output.notice(f"dfs: admin masters: {hint}")
        raise click.exceptions.Exit(exit_code_of(errors[0]))
    if lead is None or errors or hanging or any(it.status is not None and it.status.excluded for it in answers):
        raise click.exceptions.Exit(EXIT_FAILED)


def _nodes(cli: Cli) -> dict[str, MasterConfig]:
    """Return the masters in cluster.ini, keyed by client address; empty if there is no cluster.ini."""
    config = cli.client_config()
    return {} if config is None else {master.address: master for master in config.masters}


def _name(answer: MasterAnswer, nodes: dict[str, MasterConfig]) -> str:
    node = answer.member or nodes.get(answer.address)
    return answer.name or (node.name if node is not None else answer.address)


def _master_json(answer: MasterAnswer, nodes: dict[str, MasterConfig], lead: int | None) -> dict[str, Any]:
    status, node = answer.status, answer.member or nodes.get(answer.address)
    where = {"address": answer.address, "raft_address": None if node is None else node.raft_address}
    if status is None:
        assert answer.error is not None, "an answer has either a status or an error"
        return {"name": _name(answer, nodes), "role": "silent", **where, "error": answer.error.message}
    checkpoint = {
        "index": status.checkpoint_index,
        "size": status.checkpoint_size,
        "age_s": round(status.checkpoint_age_s, 3),
    }
    return {
        **where,
        **output.fields(status, "name role term commit applied version level disk_wait_ms"),
        "lag": None if lead is None else max(0, lead - status.applied),
        "leader": status.leader or None,
        "stale_s": None if status.stale_s < 0 else round(status.stale_s, 3),
        "checkpoint": checkpoint if status.checkpoint_index else None,
        "uptime_s": round(status.uptime_s, 3),
    }


def _master_row(known: dict[str, Any]) -> tuple[str, ...]:
    """Convert a master's JSON description to a table row."""
    where = known["address"], known["raft_address"] or "-"
    if known["role"] == "silent":
        return known["name"], "silent", *["-"] * 9, *where
    checkpoint, kept = known["checkpoint"], ("none", "-", "-")
    if checkpoint is not None:
        age, size = output.duration_text(checkpoint["age_s"]), output.human_size(checkpoint["size"])
        kept = str(checkpoint["index"]), age, size
    numbers = ("-" if known[key] is None else str(known[key]) for key in ("term", "commit", "applied", "lag"))
    leader, uptime = known["leader"] or "nobody", output.duration_text(known["uptime_s"])
    return known["name"], known["role"], *numbers, leader, *kept, uptime, *where


@admin_command.command("transfer-leader", cls=Command)
@click.argument("name", required=False)
@json_option
@pass_cli
def admin_transfer_leader(cli: Cli, name: str | None, as_json: bool) -> None:
    """Transfer leadership to master NAME (default: the most up-to-date follower).

    Run this before restarting the leader's machine: requests pause for milliseconds instead of a full election. The
    command can be run from any client and returns when the new leader responds.
    """
    done = cli.client.admin.transfer_leadership(name)
    if as_json:
        output.print_json({"old_leader": done.old, "leader": done.new, "duration_s": round(done.duration_s, 4)})
    elif done.old == done.new:
        output.message(f"{done.new} is already the leader")
    else:
        output.message(f"leadership transferred from {done.old} to {done.new} in {done.duration_s * 1000:.0f} ms")


@admin_command.command("checkpoint", cls=Command)
@click.argument("name", required=False)
@click.option("--all", "is_all", is_flag=True, help="Checkpoint every master in turn.")
@json_option
@pass_cli
def admin_checkpoint(cli: Cli, name: str | None, is_all: bool, as_json: bool) -> None:
    """Write a checkpoint on master NAME (default: the leader) and wait for it.

    Masters write checkpoints periodically. A recent checkpoint shortens the next startup.
    """
    if name is not None and is_all:
        raise click.UsageError("specify NAME or --all, not both")
    nodes = _nodes(cli)
    written: list[dict[str, Any]] = []
    masters = {_name(answer, nodes): answer for answer in cli.client.admin.masters()}
    for master in sorted(masters) if is_all else [_select_master(masters, name)]:
        with cli.failures.catch():
            checkpoint = cli.client.admin.write_checkpoint(masters[master].address)
            duration_s = round(checkpoint.duration_s, 3)
            written.append({"master": master, **output.fields(checkpoint, "index size"), "duration_s": duration_s})
            if not as_json:
                size, duration = output.size_text(checkpoint.size), output.duration_text(checkpoint.duration_s)
                output.message(f"{master}: checkpoint {checkpoint.index}, {size}, after {duration}")
    if as_json:
        output.print_json(written)


def _select_master(masters: dict[str, MasterAnswer], name: str | None) -> str:
    """Validate and return `name`, or return the leader's name if it is None."""
    if name is None:
        leaders = [known for known, one in masters.items() if one.status is not None and one.status.role == "leader"]
        if not leaders:
            raise InvalidArgument("no leader answers; specify NAME or --all")
        return max(leaders, key=lambda known: masters[known].rank)
    if name not in masters:
        raise InvalidArgument(f"unknown master {name!r}; known masters: {', '.join(sorted(masters))}")
    return name


@admin_command.command("finish-upgrade", cls=Command)
@click.option("--plan", "is_plan", is_flag=True, help="Only show which nodes are not ready and what would be done.")
@json_option
@pass_cli
def admin_finish_upgrade(cli: Cli, is_plan: bool, as_json: bool) -> None:
    """Raise the cluster's feature level after all nodes have been upgraded.

    Until then, the cluster writes only what the previous version can read, so any node can be rolled back. This step is
    irreversible: older versions refuse to start afterwards. If a node runs an older version or has not reported,
    nothing is changed and the exit code is 1.
    """
    admin = cli.client.admin
    reply = before = admin.finish_upgrade(is_plan=True)
    if not is_plan and not _is_finished(before):
        if not as_json and not before.missing:
            output.message(f"raising the feature level from {before.level} to {before.newest}; {IRREVERSIBLE}")
        deadline = Deadline.after(cli.timeout_s or UPGRADE_WAIT_S)
        reply = admin.finish_upgrade()
        while reply.level >= reply.newest and reply.missing and not deadline.has_passed:
            reply = admin.finish_upgrade()  # blocks briefly, so this is not a busy loop
    if as_json:
        output.print_json({**asdict(reply), "is_finished": _is_finished(reply), "is_plan": is_plan})
    else:
        output.messages(_upgrade_lines(before, reply, is_plan=is_plan))
    if not _is_finished(reply) and (reply.missing or not is_plan):
        raise click.exceptions.Exit(EXIT_FAILED)


def _is_finished(reply: FinishUpgradeReply) -> bool:
    return reply.level >= reply.newest and not reply.missing


def _upgrade_lines(before: FinishUpgradeReply, reply: FinishUpgradeReply, *, is_plan: bool) -> Iterator[str]:
    if reply.level > before.level:
        yield f"the cluster is now at feature level {reply.level}"
    if _is_finished(before):
        yield f"nothing to do: the cluster is at feature level {reply.level}, the highest that its nodes support"
    elif _is_finished(reply):
        yield "the upgrade is finished"
    elif reply.level >= reply.newest:
        names = ", ".join(map(output.display, reply.missing))
        yield f"the upgrade is not finished yet: feature level {reply.level} is not confirmed on disk by {names}"
        yield (
            "start any stopped node with the new version (an older version would wait for the others"
            " forever), then run `dfs admin finish-upgrade` again to resume"
        )
    elif reply.missing:
        count = output.count_text(len(reply.missing), "node")
        yield f"the upgrade cannot be finished yet: {count} not ready (older version, or not reporting)"
        yield from (f"  {output.display(name)}" for name in reply.missing)
        yield (
            "upgrade and start them, then try again; use `dfs admin remove NAME` for a chunk server that is"
            " permanently gone"
        )
    elif is_plan:
        levels = f"from {reply.level} to {reply.newest}"
        yield f"all nodes are ready: `dfs admin finish-upgrade` raises the feature level {levels}; {IRREVERSIBLE}"
    else:
        yield "the upgrade is not finished although all nodes are ready; try again, or run `dfs doctor`"
