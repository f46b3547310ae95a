"""The `status` command: query all masters and report the cluster's health as text or JSON."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final

import click
from msgspec.structs import asdict

from dfs.cli import exit_codes, output
from dfs.cli.cluster.admin_backup import backup_json
from dfs.cli.cluster.admin_servers import balance_json, done_text, eta_json
from dfs.cli.cluster.compaction import compaction_json, compaction_lines
from dfs.cli.cluster.encryption import Encryption
from dfs.cli.context import Cli
from dfs.cli.group import command, json_option, pass_cli
from dfs.cli.output import count_text, duration_text, fields, size_text, table
from dfs.client import DfsClient
from dfs.clock import SYSTEM_CLOCK
from dfs.config import ClusterConfig, way_to_start
from dfs.errors import DfsError, NoQuorum
from dfs.local import state_findings
from dfs.local.backup_findings import backup_text
from dfs.local.cluster import LocalCluster
from dfs.local.cluster_findings import (
    CLUSTER_TIME,
    SkewedClock,
    full_text,
    leaderless_masters,
    lost_count,
    skewed_clocks,
)
from dfs.local.findings import group_by_message
from dfs.net.messages import GetClusterStatusReply
from dfs.net.parts import HealingStatus, MasterStatus, ServerStatus

NAMES_MAX: Final = 10  # node names listed on one line
_COLOUR: Final = {"healthy": "good", "degraded": "doubtful", "unreachable": "bad"}


@command("status")
@json_option
@pass_cli
def status_command(cli: Cli, as_json: bool) -> None:
    """Show the health of the masters, chunk servers and data.

    Without a quorum, shows the masters that respond. Exit codes: 0 healthy, 1 degraded, 4 unreachable.
    """
    health = Health.ask(cli.client, cli.client_config())
    encryption = None
    if health.cluster is not None and not cli.client.access.uses_key:
        down = [master.address for master in health.unresponsive]
        encryption = Encryption.ask(cli.client, health.config, health.cluster, down)
    if as_json:
        output.print_json({**health.as_json(), "encryption": encryption.as_json() if encryption else None})
    else:
        first, *rest = health.lines()
        output.line(first.replace(health.verdict, output.coloured(health.verdict, _COLOUR[health.verdict]), 1))
        output.lines(rest)
        if encryption is not None:
            output.line(f"encryption: {encryption.text}")
        if health.verdict == "unreachable" and (hint := cli.system_cluster_hint()):
            output.line(hint)
    raise click.exceptions.Exit(health.exit_code)


def local_log_reasons(config: ClusterConfig | None) -> dict[str, str]:
    """Return, by name, the logged reason why each local `dfs up` daemon exited or cannot join the cluster.

    The result is empty if the cluster belongs to another user.
    """
    try:
        return {} if config is None else LocalCluster(config).log_reasons()
    except (DfsError, OSError):
        return {}


@dataclass(frozen=True, slots=True)
class UnresponsiveMaster:
    """A master that did not respond; `name` falls back to its address."""

    name: str
    address: str
    error: DfsError

    @property
    def is_refusal(self) -> bool:
        """Whether the master is reachable but rejected this client."""
        return exit_codes.exit_code_of(self.error) == exit_codes.EXIT_REFUSED


@dataclass(frozen=True, slots=True)
class Health:
    """The masters' responses and the health derived from them.

    `cluster` is None if no leader responded, and `error` then has the reason. `config` is None without a cluster.ini.
    `clocks` lists the skewed clocks. `log_reasons` maps local daemons to their logged reason for exiting or being
    excluded.
    """

    masters: Sequence[MasterStatus]
    unresponsive: Sequence[UnresponsiveMaster]
    cluster: GetClusterStatusReply | None
    error: DfsError | None
    clocks: Sequence[SkewedClock]
    config: ClusterConfig | None
    log_reasons: Mapping[str, str]
    asked_ms: tuple[int, int]  # when the query of the masters began and ended

    @classmethod
    def ask(cls, client: DfsClient, config: ClusterConfig | None) -> Health:
        """Query each master for its own status, and the leader for the cluster status."""
        log_reasons = local_log_reasons(config)
        masters, unresponsive, asked_ms = ask_masters(client, config)
        cluster, error = None, None
        if unresponsive and not any(master.leader for master in masters):
            error = _cause(masters, unresponsive)
        else:
            try:
                cluster = client.cluster_status()
            except DfsError as caught:
                error = caught
        if cluster is not None and not any(master.role == "leader" for master in masters):  # a leader was just elected
            masters, unresponsive, asked_ms = ask_masters(client, config)
        clocks = skewed_clocks(masters, asked_ms, () if cluster is None else cluster.servers)
        return cls(masters, unresponsive, cluster, error, clocks, config, log_reasons, asked_ms)

    @property
    def problems(self) -> list[str]:
        """The descriptions of all current problems; empty if the cluster is healthy."""
        if (
            self.cluster is None
            and not self.masters
            and not any(unresponsive.is_refusal for unresponsive in self.unresponsive)
        ):
            way = way_to_start(unresponsive.address for unresponsive in self.unresponsive)
            return [f"no master answers; are they running ({way})? Run `dfs doctor` for details"]
        return list(self._find_problems())

    def _find_problems(self) -> Iterator[str]:
        if self.cluster is not None and self.cluster.rollback is not None:
            yield state_findings.rollback_text(self.cluster.rollback)
        if self.cluster is not None and state_findings.is_state_missing(self.cluster):
            yield state_findings.missing_state_text(self.cluster)
        yield from self._find_master_problems()
        if self.cluster is None:
            if self.masters:
                yield "no leader: a majority of the masters is not voting or cannot communicate"
            return
        for server in self.cluster.servers:
            if server.state == "late" and server.heartbeat_age_s < 0 and not is_intentionally_offline(server):
                yield f"chunk server {server.info.name} has not reported to the new leader yet"
            elif server.state != "alive" and not is_intentionally_offline(server):
                yield f"chunk server {server.info.name} is {server.state}"
        for server in self.cluster.servers:
            for disk in server.disks:
                if disk.state != "ok":
                    yield f"disk {disk.path} of chunk server {server.info.name} is {disk.state}"
        if full := full_text(self.cluster, self.config):
            yield full
        space = self.cluster.space
        if lost := lost_count(self.cluster):
            yield f"{count_text(lost, 'chunk')} without any live replica"
        if damaged := self.cluster.healing.salvage_count:
            yield f"{count_text(damaged, 'chunk')} with only damaged replicas"
        if space.under_replicated_live:
            yield f"{count_text(space.under_replicated_live, 'chunk')} under-replicated"
        if space.single:
            yield f"{count_text(space.single, 'chunk has', 'chunks have')} only one replica"
        if not self.cluster.servers:
            yield "no chunk server has registered"
        yield from (_clock_text(clock) for clock in self.clocks if clock.is_bad)

    def _find_master_problems(self) -> Iterator[str]:
        for unresponsive in self.unresponsive:
            problem = "refuses this client" if unresponsive.is_refusal else "does not answer"
            yield f"master {unresponsive.name} {problem}"
        for master in self.masters:
            if master.role in ("joining", "stopped"):
                yield f"master {master.name} is {master.role}, without a vote"
            elif master.role == "learner":
                yield f"master {master.name} is being added and has no vote yet"
        for name in leaderless_masters(self.masters):
            yield f"master {name} has no contact with a leader"

    @property
    def notes(self) -> list[str]:
        """Maintenance advice that does not affect the current health."""
        found = [f"clocks: {_clock_text(clock)}; is NTP running?" for clock in self.clocks if not clock.is_bad]
        if self.cluster is None:
            return found
        upgrade = state_findings.Upgrade.of(self.masters, self.cluster)
        if upgrade.older:
            run = "runs" if len(upgrade.older) == 1 else "run"
            found.append(f"upgrade: {', '.join(upgrade.older)} {run} an older version; upgrade every node")
        elif not upgrade.is_finished:
            found.append("upgrade: not finished: run `dfs admin finish-upgrade`")
        known = {server.info.name for server in self.cluster.servers}
        sections = () if self.config is None else self.config.chunk_servers
        if missing := [server.name for server in sections if server.name not in known]:
            subject = count_text(len(missing), "chunk server of cluster.ini is", "chunk servers of cluster.ini are")
            names = ", ".join(missing[:NAMES_MAX]) + (", …" if len(missing) > NAMES_MAX else "")
            found.append(f"servers: {subject} not in the cluster: {names}; start them, or remove them from cluster.ini")
        if self.cluster.stray_count and not (self.cluster.rollback or state_findings.is_state_missing(self.cluster)):
            found.append(
                f"strays: {state_findings.stray_replicas_text(self.cluster)}: {state_findings.STRAY_REPLICAS_HINT}"
            )
        return found

    @property
    def reasons(self) -> dict[str, str]:
        """By node name, the reason in the local log why a node is down or has not joined the cluster."""
        away = [unresponsive.name for unresponsive in self.unresponsive if not unresponsive.is_refusal]
        is_led = any(master.leader for master in self.masters)
        away += [master.name for master in self.masters if not is_led or master.role not in ("leader", "follower")]
        if self.cluster is not None and self.config is not None:
            heard = {server.info.name for server in self.cluster.servers if server.state in ("alive", "slow")}
            away += [server.name for server in self.config.chunk_servers if server.name not in heard]
        return {name: self.log_reasons[name] for name in away if name in self.log_reasons}

    @property
    def verdict(self) -> str:
        if self.cluster is None:
            return "unreachable"
        return "degraded" if self.problems else "healthy"

    @property
    def exit_code(self) -> int:
        if self.cluster is not None:
            return exit_codes.EXIT_FAILED if self.problems else exit_codes.EXIT_OK
        code = exit_codes.EXIT_FAILED if self.error is None else exit_codes.exit_code_of(self.error)
        return exit_codes.EXIT_UNREACHABLE if code == exit_codes.EXIT_FAILED else code

    def lines(self) -> Iterator[str]:
        problems = self.problems
        yield f"{self.verdict}{': ' + '; '.join(problems) if problems else ''}"
        yield from group_by_message(self.reasons)
        sections = self.config.masters if self.config is not None else ()
        if self.cluster is not None and self.cluster.rollback is not None:
            yield f"no replica is deleted; {state_findings.ROLLBACK_HINT}"
        if self.cluster is not None and state_findings.is_state_missing(self.cluster):
            yield state_findings.recovery_text(sections)
        if self.cluster is None and (text := state_findings.empty_masters_text(self.masters, sections)):
            yield text
        yield ""
        rows = [("MASTER", "ROLE", "TERM", "APPLIED", "LEADER", "UPTIME")]
        for master in self.masters:
            numbers = str(master.term), str(master.applied)
            rows.append((master.name, master.role, *numbers, master.leader or "-", duration_text(master.uptime_s)))
        rows += [
            (unresponsive.name, "refuses us" if unresponsive.is_refusal else "unreachable", "-", "-", "-", "-")
            for unresponsive in self.unresponsive
        ]
        yield from table(rows, (2, 3))
        yield ""
        if self.cluster is not None:
            yield from _cluster_lines(self.cluster)
            yield from self.notes
        elif self.error is not None:
            yield f"chunk servers unknown: {exit_codes.describe(self.error)}"

    def as_json(self) -> dict[str, Any]:
        masters: list[dict[str, Any]] = [
            {
                **fields(master, "name role term applied commit version level"),
                "is_reachable": True,
                "leader": master.leader or None,
                "uptime_s": round(master.uptime_s, 3),
                "error": None,
            }
            for master in self.masters
        ]
        masters += [
            {**fields(unresponsive, "name address"), "is_reachable": False, "error": unresponsive.error.message}
            for unresponsive in self.unresponsive
        ]
        value = {"health": self.verdict, **fields(self, "problems notes reasons"), "masters": masters}
        if self.cluster is None:
            error = self.error.message if self.error else None
            return {**value, "chunk_servers": None, "space": None, "error": error}
        more = "mode_until_ms left_count left_size stored_size disk_wait_ms level clock_ahead_ms"
        return {
            **value,
            "chunk_servers": [
                {**server_json(server), **fields(server, more), "mode_until_ms": server.mode_until_ms or None}
                for server in self.cluster.servers
            ],
            "space": asdict(self.cluster.space),
            "backup": backup_json(self.cluster.backup),
            "compaction": compaction_json(self.cluster.compaction),
            "healing": healing_json(self.cluster.healing),
            "rollback": None if self.cluster.rollback is None else asdict(self.cluster.rollback),
            **fields(self.cluster, "replication chunk_size level stray_count"),
            "error": None,
        }


def ask_masters(
    client: DfsClient, config: ClusterConfig | None
) -> tuple[list[MasterStatus], list[UnresponsiveMaster], tuple[int, int]]:
    """Return the responsive and unresponsive masters, sorted by name, and the query's start and end times in ms."""
    names = {} if config is None else {master.address: master.name for master in config.masters}
    begun_ms = SYSTEM_CLOCK.wall_ms()
    answers = client.master_statuses()
    asked_ms = begun_ms, SYSTEM_CLOCK.wall_ms()
    if (members := client.inspection.members()) is not None and members.version:
        names = {member.address: member.name for member in members.members}
    masters = [answer for answer in answers if isinstance(answer, MasterStatus)]
    unresponsive = [
        UnresponsiveMaster(names.get(answer[0], answer[0]), *answer)
        for answer in answers
        if not isinstance(answer, MasterStatus)
    ]
    return sorted(masters, key=lambda m: m.name), sorted(unresponsive, key=lambda m: m.name), asked_ms


def _cause(masters: Sequence[MasterStatus], unresponsive: Sequence[UnresponsiveMaster]) -> DfsError:
    """Return the error that explains why no leader replied; if no master accepted the client, prefer a rejection."""
    refusals = [master.error for master in unresponsive if master.is_refusal]
    if refusals and not masters:
        return refusals[0]
    known = count_text(len(masters) + len(unresponsive), "master")
    return NoQuorum(f"{len(masters)} of {known} {'answers' if len(masters) == 1 else 'answer'} and there is no leader")


def _clock_text(clock: SkewedClock) -> str:
    whose = clock.owner if clock.owner == CLUSTER_TIME else f"the clock of {clock.owner}"
    return f"{whose} is {duration_text(abs(clock.ahead_s))} {'ahead' if clock.ahead_s > 0 else 'behind'}"


def _cluster_lines(cluster: GetClusterStatusReply) -> Iterator[str]:
    rows = [("CHUNK SERVER", "STATE", "HEARTBEAT", "CHUNKS", "CAPACITY", "FREE", "RACK", "ADDRESS")]
    for server in sorted(cluster.servers, key=lambda server: server.info.name):
        heard = "never" if server.heartbeat_age_s < 0 else f"{duration_text(server.heartbeat_age_s)} ago"
        sizes = str(server.chunk_count), output.human_size(server.capacity), output.human_size(server.free)
        rows.append((server.info.name, mode_text(server), heard, *sizes, server.info.rack, server.info.address))
    yield from table(rows, (2, 3, 4, 5))
    yield ""
    space = cluster.space
    snapshots = f"; {count_text(space.snapshot_count, 'snapshot')}" if space.snapshot_count else ""
    yield (
        f"{count_text(space.file_count, 'file')} in {count_text(space.directory_count, 'directory', 'directories')},"
        f" {size_text(space.live_size)}; trash {size_text(space.trash_size)}{snapshots}"
    )
    yield (
        f"{count_text(space.chunk_count, 'chunk')}, {size_text(space.chunk_stored_size)} with replicas;"
        f" {space.under_replicated_live} under-replicated, {lost_count(cluster)} missing,"
        f" {count_text(space.garbage_count, 'chunk')} of garbage"
    )
    if cluster.backup.state:
        yield f"metadata backup: {backup_text(cluster.backup)}"
    if space.unclaimed_count:
        yield (
            f"{count_text(space.unclaimed_count, 'chunk')}, {size_text(space.unclaimed_stored_size)},"
            " of unfinished puts: chunks of interrupted uploads are removed within minutes"
        )
    yield from compaction_lines(cluster.compaction)
    yield from healing_lines(cluster.healing)


# --- shared with `dfs admin report`


def mode_text(server: ServerStatus) -> str:
    """Return a server's state together with its administrative mode."""
    match server.mode:
        case "draining":
            return f"{server.state}, draining: {server.left_count} left"
        case "drained":
            return f"{server.state}, safe to power off"
        case "maintenance":
            return f"{server.state}, maintenance until {output.local_time(server.mode_until_ms)}"
    return server.state


def is_intentionally_offline(server: ServerStatus) -> bool:
    """Whether the server is intentionally offline: in maintenance, or drained."""
    return server.mode in ("maintenance", "drained") and server.state in ("late", "dead")


def server_json(server: ServerStatus) -> dict[str, Any]:
    return {
        **fields(server.info, "name address rack"),
        "server_id": server.info.server_id.hex(),
        **fields(server, "state capacity free chunk_count"),
        "heartbeat_age_s": None if server.heartbeat_age_s < 0 else round(server.heartbeat_age_s, 3),
        "mode": server.mode or None,
        "disks": [{**asdict(disk), "reason": disk.reason or None} for disk in server.disks],
    }


def healing_lines(healing: HealingStatus) -> Iterator[str]:
    """Yield the progress of repair and balancing; nothing if both are idle."""
    none, one, more = healing.waiting
    if one or more or none:
        rate = f", {size_text(healing.rate)}/s" if healing.rate else ""
        yield (
            f"repair: {count_text(none + one + more, 'chunk')} to copy ({none} without a live replica, {one}"
            f" with one, {more} with more), {size_text(healing.waiting_size)}; {healing.copying_count} under"
            f" way{rate}, {done_text(healing.eta_s)}"
        )
        if one:
            yield f"repair: chunks with one live replica: {done_text(healing.safe_eta_s)}"
    if healing.damaged_count:
        yield (
            f"repair: {count_text(healing.damaged_count, 'chunk')} with a damaged replica, {healing.salvage_count}"
            " without an intact one; good blocks stay readable, and `dfs fsck` lists the files"
        )
    if healing.blocked_count:
        yield f"repair: {count_text(healing.blocked_count, 'chunk')} cannot be copied: {healing.blocked_reason}"
    if healing.deferred_count:
        yield (
            f"repair: {count_text(healing.deferred_count, 'chunk waits', 'chunks wait')} for an unresponsive server"
            " to return (repair_after, or the end of its maintenance)"
        )
    if healing.surplus_count or healing.misplaced_count:
        yield (
            f"surplus: {count_text(healing.surplus_count, 'chunk')} with too many replicas;"
            f" {count_text(healing.misplaced_count, 'chunk')} in one rack that could be in several"
        )
    balance = healing.balance
    apart = f"disk usage differs by {balance.spread * 100:.1f} points"
    if balance.state in ("running", "waiting"):
        why = " (waits for repair)" if balance.state == "waiting" else ""
        rate = f", {size_text(balance.rate)}/s" if balance.rate else ""
        yield f"balance: {size_text(balance.left_size)} to move{why}{rate}, {done_text(balance.eta_s)}; {apart}"
    elif balance.state == "settled":
        yield f"balance: {apart}; no chunk move would improve that"
    elif balance.state == "stopped":
        yield "balance: stopped by an administrator"


def healing_json(healing: HealingStatus) -> dict[str, Any]:
    return {
        **asdict(healing),
        "waiting": dict(zip(("none", "one", "more"), healing.waiting, strict=True)),
        "eta_s": eta_json(healing.eta_s),
        "safe_eta_s": eta_json(healing.safe_eta_s),
        "balance": balance_json(healing.balance),
    }
