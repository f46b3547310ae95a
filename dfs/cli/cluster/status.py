"""The `status` command: query all masters and report the cluster's health as text or JSON."""

from collections.abc import Iterator
from typing import Final

import click

from dfs.admin.health_collector import Extra, observe
from dfs.admin.local.cluster import local_log_reasons
from dfs.admin.local.log_reasons import group_by_message
from dfs.cli import exit_codes, output
from dfs.cli.cluster.compaction import compaction_lines
from dfs.cli.cluster.erasure_status import erasure_lines
from dfs.cli.context import Cli
from dfs.cli.group import command, json_option, pass_cli
from dfs.cli.mirror_table import mirror_table
from dfs.cli.output import count_text, duration_text, keyed_table, size_text
from dfs.health.checks.backups import backup_text
from dfs.health.checks.chunks import deleted_data_advice, lost_count
from dfs.health.codes import Code
from dfs.health.diagnosis import Diagnosis, diagnose
from dfs.health.documents import encryption_json, status_json
from dfs.health.observation import Observation, is_starting, start_text
from dfs.health.selections import STATUS_EXPLAINS
from dfs.health.survival import Survival, survival
from dfs.net.messages import GetClusterStatusReply
from dfs.net.parts import HealingStatus, ServerStatus, SpaceStatus
from dfs.net.probes import LARGE_PACKETS

_COLOUR: Final = {"healthy": "good", "degraded": "doubtful", "unreachable": "bad"}


@command("status")
@json_option
@pass_cli
def status_command(cli: Cli, as_json: bool) -> None:
    """Show the health of the masters, chunk servers and data.

    Without a quorum, shows the masters that respond. Exit codes: 0 healthy, 1 degraded, 4 unreachable.
    """
    client, config = cli.client, cli.client_config()
    extras = Extra.PROBES | Extra.ENCRYPTION | Extra.VERDICT
    seen = observe(client, config, extras, log_reasons=local_log_reasons(config))
    diagnosis = diagnose(seen)
    if as_json:
        output.print_json({**status_json(diagnosis), "encryption": encryption_json(seen.encryption)})
    else:
        output.messages(_lines(diagnosis))
        if seen.mirrors:
            output.lines(["", *mirror_table(seen.mirrors, seen.now_ms)])
        if seen.cluster is None and (hint := cli.system_cluster_hint()):
            output.message(hint)
    raise click.exceptions.Exit(_exit_code(diagnosis))


def _exit_code(diagnosis: Diagnosis) -> int:
    seen = diagnosis.seen
    if seen.cluster is not None:
        return exit_codes.EXIT_FAILED if diagnosis.problems else exit_codes.EXIT_OK
    code = exit_codes.EXIT_FAILED if seen.error is None else exit_codes.exit_code_of(seen.error)
    return exit_codes.EXIT_UNREACHABLE if code == exit_codes.EXIT_FAILED else code


def _lines(diagnosis: Diagnosis) -> Iterator[str]:
    seen, verdict, problems = diagnosis.seen, diagnosis.verdict, "; ".join(diagnosis.problems)
    text = f": {output.escape_controls(problems)}" if problems else ""
    text = output.coloured(verdict, _COLOUR[verdict]) + text
    if diagnosis.unchecked:
        yield f"{text} (not checked with an access key: {', '.join(diagnosis.unchecked)})"
        yield "`dfs fsck` checks the files of this key"
    else:
        yield text
    singles = [finding.summary for finding in diagnosis.select({Code.CHUNKS_WITHOUT_REDUNDANCY})]
    yield from singles
    if (
        seen.cluster is not None
        and seen.cluster.healing.blocked_count
        and (advice := deleted_data_advice(seen.cluster))
    ):
        yield f"repair is blocked: {advice}"
    yield from group_by_message(diagnosis.reasons)
    yield from dict.fromkeys(finding.todo for finding in diagnosis.select(STATUS_EXPLAINS))
    yield ""
    yield from _master_lines(seen)
    yield ""
    if seen.cluster is not None:
        yield from _server_lines(seen.cluster, uses_key=seen.uses_key)
        yield ""
        yield from _key_lines(seen.cluster) if seen.uses_key else _cluster_lines(seen.cluster, survival(seen))
    elif seen.error is not None:
        yield f"chunk servers unknown: {exit_codes.describe(seen.error)}"
    yield from (output.escape_controls(note) for note in diagnosis.notes if note not in singles)
    if seen.encryption is not None:
        yield f"encryption: {seen.encryption.text}"


def _master_lines(seen: Observation) -> Iterator[str]:
    rows = [("MASTER", "ROLE", "TERM", "APPLIED", "LEADER", "UPTIME", "FREE")]
    for master in seen.masters:
        numbers, uptime = (str(master.term), str(master.applied)), duration_text(master.uptime_s)
        free = output.human_size(master.disk_free) if master.disk_capacity else "-"
        rows.append((master.name, master.role, *numbers, master.leader or "-", uptime, free))
    rows += [
        (it.name, "refuses us" if it.is_refusal else "unreachable", "-", "-", "-", "-", "-") for it in seen.unresponsive
    ]
    return keyed_table(rows, (2, 3, 6))


def _server_lines(cluster: GetClusterStatusReply, *, uses_key: bool) -> Iterator[str]:
    rows = [("CHUNK SERVER", "STATE", "HEARTBEAT", "CHUNKS", "CAPACITY", "FREE", "RACK", "ADDRESS")]
    for server in sorted(cluster.servers, key=lambda server: server.info.name):
        heartbeat = "never" if server.heartbeat_age_s < 0 else f"{duration_text(server.heartbeat_age_s)} ago"
        sizes = (
            "-" if uses_key else str(server.chunk_count),
            output.human_size(server.capacity),
            output.human_size(server.free),
        )
        rows.append((server.info.name, mode_text(server), heartbeat, *sizes, server.info.rack, server.info.address))
    yield from keyed_table(rows, (2, 3, 4, 5))


def _files_text(space: SpaceStatus) -> str:
    directories = count_text(space.directory_count, "directory", "directories")
    return f"{count_text(space.file_count, 'file')} in {directories}, {size_text(space.live_size)}"


def _key_lines(cluster: GetClusterStatusReply) -> list[str]:
    """Return the usage of the key's grants that have the list right."""
    return [_files_text(cluster.space)] if cluster.space.inode_count else []


def _cluster_lines(cluster: GetClusterStatusReply, protection: Survival) -> Iterator[str]:
    space, parity = cluster.space, " and parity" if cluster.erasure.parity_size else ""
    snapshots = f"; {count_text(space.snapshot_count, 'snapshot')}" if space.snapshot_count else ""
    yield f"{_files_text(space)}; trash {size_text(space.trash_size)}{snapshots}"
    yield (
        f"{count_text(space.chunk_count, 'chunk')}, {size_text(space.chunk_stored_size)} with replicas{parity};"
        f" {space.under_replicated_live} under-replicated, {lost_count(cluster)} missing,"
        f" {count_text(space.garbage_count, 'chunk')} of garbage"
    )
    if protection.text:
        yield f"protection: {protection.text}"
    if cluster.backup.state:
        yield f"metadata backup: {backup_text(cluster.backup)}"
    if space.unclaimed_count:
        yield (
            f"{count_text(space.unclaimed_count, 'chunk')}, {size_text(space.unclaimed_stored_size)},"
            " of unfinished puts: chunks of interrupted uploads are removed within minutes"
        )
    yield from erasure_lines(cluster.erasure, cluster.protection.topology)
    yield from compaction_lines(cluster.compaction)
    yield from healing_lines(cluster.healing, has_groups=bool(cluster.erasure.groups))


# --- shared with `dfs admin report`


def mode_text(server: ServerStatus) -> str:
    """Return a server's state together with its administrative mode."""
    state = start_text(server) if is_starting(server) else server.state
    if server.probe_failure:
        state += ", drops large packets" if server.probe_failure == LARGE_PACKETS else ", unreachable"
    match server.mode:
        case "draining":
            return f"{state}, draining: {server.left_count} left"
        case "drained":
            return f"{state}, safe to power off"
        case "maintenance":
            return f"{state}, maintenance until {output.local_time(server.mode_until_ms)}"
    return state


def healing_lines(healing: HealingStatus, *, has_groups: bool = False) -> Iterator[str]:
    """Yield the progress of repair and balancing; nothing if both are idle."""
    none, one, more = healing.waiting
    if one or more or none:
        rate = f", {size_text(healing.rate)}/s" if healing.rate else ""
        work, urgent = f"copy ({none} without a live replica, {one} with one, {more} with more)", "one live replica"
        if has_groups:  # the replica count of a member says nothing about its risk
            urgent = "no redundancy left"
            work = f"copy or rebuild ({none} unreadable, {one} with {urgent}, {more} with some)"
        yield (
            f"repair: {count_text(none + one + more, 'chunk')} to {work}, {size_text(healing.waiting_size)};"
            f" {healing.copying_count} under way{rate}, {done_text(healing.eta_s)}"
        )
        if one:
            yield f"repair: chunks with {urgent}: {done_text(healing.safe_eta_s)}"
    if healing.damaged_count:
        yield (
            f"repair: {count_text(healing.damaged_count, 'chunk')} with a damaged replica, {healing.salvage_count}"
            " without an intact one; good blocks stay readable; `dfs fsck --snapshots` lists the files, unless deleted"
        )
    if healing.blocked_count:
        yield f"repair: {count_text(healing.blocked_count, 'chunk')} cannot be copied: {healing.blocked_reason}"
    if healing.deferred_count:
        yield (
            f"repair: {count_text(healing.deferred_count, 'chunk waits', 'chunks wait')} for an unresponsive server"
            " to return (repair_after, or the end of its start or maintenance)"
        )
    if healing.surplus_count or healing.misplaced_count:
        yield (
            f"surplus: {count_text(healing.surplus_count, 'chunk')} with too many replicas;"
            f" {count_text(healing.misplaced_count, 'chunk')} in one failure domain that could be in several"
        )
    balance = healing.balance
    spread = f"disk usage differs by {balance.spread * 100:.1f} points"
    if balance.state in ("running", "waiting"):
        why = " (waits for repair)" if balance.state == "waiting" else ""
        rate = f", {size_text(balance.rate)}/s" if balance.rate else ""
        yield f"balance: {size_text(balance.left_size)} to move{why}{rate}, {done_text(balance.eta_s)}; {spread}"
    elif balance.state == "settled":
        yield f"balance: {spread}; no chunk move would improve that"
    elif balance.state == "stopped":
        yield "balance: stopped by an administrator"


def done_text(seconds: float) -> str:
    """Format an estimated time to completion; a negative value means unknown."""
    return "no time estimate yet" if seconds < 0 else f"done in {duration_text(seconds)}"
