"""The `doctor` command: diagnose the configuration, the local machine and the cluster.

The checks are in dfs.health.checks.
"""

import sys
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Final

import click

from dfs.admin.health_collector import Extra, observe
from dfs.admin.local.cluster import LocalCluster, local_log_reasons
from dfs.admin.local.machine import inspect_machine, is_writable_by_others
from dfs.cli import exit_codes, output
from dfs.cli.context import Cli, default_config
from dfs.cli.grants import grants_text
from dfs.cli.group import command, json_option, pass_cli
from dfs.config import BYTE_ORDER_MARKS, ClusterConfig, load_config
from dfs.errors import ConfigError, ConnectionFailed, DfsError
from dfs.health.checks.machine import diagnose_config, diagnose_machine, diagnose_secret
from dfs.health.checks.masters import MASTER_DISK, check_relayed_leader
from dfs.health.checks.servers import check_reach
from dfs.health.codes import Code, Level
from dfs.health.diagnosis import diagnose
from dfs.health.findings import Finding, ok, problem, skipped
from dfs.health.observation import Observation
from dfs.net.security.auth import ClusterKey
from dfs.s3.setting_survey import survey_settings
from dfs.system import presence
from dfs.system.host import IS_LINUX

_COLOUR: Final = {Level.OK: "good", Level.WARN: "doubtful", Level.FAIL: "bad"}
_CHOSEN: Final = frozenset({Code.CHUNKS_WITHOUT_REDUNDANCY, Code.COMPLIANCE_UNRESTRICTED})  # --strict accepts these
_NODE_DOWN: Final = frozenset(
    {Code.MASTER_DOWN, Code.NODE_UNREACHABLE, Code.SERVER_DEAD, Code.SERVER_LATE, Code.SERVER_UNREACHABLE_FROM_CLIENT}
)


@command("doctor")
@click.option("-q", "--quiet", is_flag=True, help="Show warnings and failures only.")
@click.option("--strict", is_flag=True, help="Exit with 1 on warnings as well as failures.")
@click.option("--offline", is_flag=True, help="Check only the configuration and this machine.")
@json_option
@pass_cli
def doctor_command(cli: Cli, quiet: bool, strict: bool, offline: bool, as_json: bool) -> None:
    """Check the configuration, secret, disks, limits, clocks and all reachable nodes.

    This also works while the cluster is down. Disks and limits are checked locally, so run it on every machine. Each
    finding is OK, WARN or FAIL; problems come with their impact and a suggested fix. Exits with 1 if a check fails.

    On a terminal, problems come first and the checks that passed are summarized; `dfs doctor | cat` lists them all.
    """
    findings: list[Finding] = []
    is_terminal = sys.stdout.isatty()
    for finding in _run_checks(cli, offline=offline):
        findings.append(finding)
        if not as_json and not is_terminal and not (quiet and finding.level is Level.OK):
            _show(finding)
    counts = {level.value: sum(finding.level is level for finding in findings) for level in Level}
    if as_json:
        output.print_json({"counts": counts, "findings": [finding.as_json() for finding in findings]})
    else:
        if is_terminal:
            _show_summary(findings, quiet=quiet, offline=offline)
        output.line(", ".join(f"{count} {level}" for level, count in counts.items()))
    chosen_count = sum(finding.code in _CHOSEN for finding in findings)
    if counts["FAIL"] or (strict and counts["WARN"] > chosen_count):
        raise click.exceptions.Exit(exit_codes.EXIT_FAILED)


def _show_summary(findings: Sequence[Finding], *, quiet: bool, offline: bool) -> None:
    """Show failures, warnings and skipped checks, and then the topics that were checked without a problem."""
    shown = [finding for level in (Level.FAIL, Level.WARN) for finding in findings if finding.level is level]
    if not quiet:
        shown += [finding for finding in findings if finding.is_skipped]
        shown += [finding for finding in findings if finding.topic == "key" and finding not in shown]  # its rights
    for finding in shown:
        _show(finding)
    if quiet:
        return
    troubled = {finding.topic for finding in findings if finding.level is not Level.OK}
    if passed := dict.fromkeys(it.topic for it in findings if it.topic not in troubled and it not in shown):
        output.message(f"{_label(Level.OK)}  {', '.join(passed)}", 6)
    if offline:
        output.message("not checked with --offline: the running nodes and the data")


def _label(level: Level) -> str:
    return output.coloured(f"{level.value:<4}", _COLOUR[level])


def _show(finding: Finding) -> None:
    where, what = output.escape_controls(finding.where), output.escape_controls(finding.what)
    output.message(f"{_label(finding.level)}  {finding.topic:<8}  {where}: {what}", 16)
    if finding.why:
        output.message(f"      why: {finding.why}", 11)
    if finding.todo:
        output.message(f"      do:  {finding.todo}", 11)


def _run_checks(cli: Cli, *, offline: bool) -> Iterator[Finding]:
    """Yield the result of each check in dependency order, skipping checks that an earlier failure makes impossible."""
    if (key_file := cli.find_key_file()) is not None:
        yield from _check_access_key(cli, str(key_file), offline=offline)
        return
    config: ClusterConfig | None = None
    path = cli.find_config()
    try:
        config = cli.cluster_config()
    except DfsError as error:
        if path is None and cli.settings.masters:
            yield skipped(
                "config", str(cli.settings_path), "no cluster.ini; using the master addresses from your settings"
            )
        elif path is None and (config := _unstarted()) is not None:
            yield _unstarted_finding(config)
            offline = True  # a different cluster may be listening on its addresses
        elif path is None:
            todo = "`dfs up`" if IS_LINUX else "`dfs login KEY_FILE`"
            yield problem(Code.CONFIG_UNUSABLE, "cluster.ini", error.message, "commands cannot find a cluster", todo)
            return
        else:
            why = "daemons cannot start and clients cannot find the cluster"
            todo = "fix the file, section and key named in the message"
            yield problem(Code.CONFIG_UNUSABLE, str(path), error.message, why, todo)
            return
    secret = [*_check_secret(cli, config)]
    seen = None if offline or any(finding.level is Level.FAIL for finding in secret) else _observe(cli, config)
    if config is not None:
        yield from diagnose_config(config, [] if seen is None else [server.info for server in seen.servers])
    yield from secret
    local = [] if config is None else [*diagnose_machine(inspect_machine(config), config)]
    remote = [] if seen is None else [*_check_cluster(cli, seen)]
    reported = {it.where for it in remote if it.where.endswith(MASTER_DISK)}  # running masters measure their own
    yield from (finding for finding in local if finding.where not in reported)
    yield from remote


def _check_access_key(cli: Cli, where: str, *, offline: bool) -> Iterator[Finding]:
    """Check a user's key file and whether the cluster accepts it, and that this machine reaches the nodes."""
    try:
        access = cli.access()[0]
        limit = "nodes are not checked with --offline" if offline else "a key checks only that nodes can be reached"
        yield skipped("key", where, f"a valid key file for cluster {access.cluster!r}; {limit}")
        if not offline:
            key = cli.client.keys.own()
            yield ok("key", key.name, f"accepted by the cluster: {grants_text(key)}")
            yield from _check_reach(cli)
    except ConnectionFailed as error:
        cause = cli.system_cluster_hint() if cli.settings.proxy else "check the network of this machine"
        todo = f"{cause}; see `dfs help connect`"
        yield problem(Code.KEY_UNUSABLE, where, error.message, "commands cannot use the cluster", todo)
    except DfsError as error:
        yield problem(
            Code.KEY_UNUSABLE,
            where,
            error.message,
            "commands cannot use the cluster",
            "ask the cluster's administrator",
        )


def _check_reach(cli: Cli) -> Iterator[Finding]:
    """Report the nodes that this machine cannot reach. The health of the cluster is the administrator's concern."""
    seen = observe(cli.client, None, Extra.PROBES)
    if seen.error is not None:
        raise seen.error
    yield from check_relayed_leader(seen)
    yield from check_reach(seen)


def _unstarted() -> ClusterConfig | None:
    """Load the default cluster.ini, which a failed `dfs up` leaves behind; return None if it is missing or invalid."""
    try:
        path = default_config()
        return load_config(path) if presence.exists(path) else None
    except ConfigError:
        return None


def _unstarted_finding(config: ClusterConfig) -> Finding:
    """Return the check result for an unknown cluster, with any reason why `dfs up` cannot start the default one."""
    obstacle = LocalCluster(config).obstacle()
    what = "no cluster is known: `dfs up` has not started this one" + (f": {obstacle}" if obstacle else "")
    why = "commands use the last cluster started by `dfs up`, or the one given by --config, DFS_CONFIG or `dfs config`"
    todo = f"{'fix the problem above, then run ' if obstacle else ''}`dfs up`"
    return problem(Code.CONFIG_UNUSABLE, str(config.source), what, why, todo)


def _check_secret(cli: Cli, config: ClusterConfig | None) -> Iterator[Finding]:
    if config is None:
        access = cli.access()[0]
        assert access.secret_file is not None, "an access key is checked separately"
        path, name = access.secret_file, access.cluster
    else:
        path, name = config.secret_file, config.name
    error: DfsError | None = None
    is_edited = False
    try:
        ClusterKey.load(path, name)
        is_edited = path.read_bytes().startswith(BYTE_ORDER_MARKS)
    except DfsError as caught:
        error = caught
    if error is not None and (hint := cli.local_config_hint()):
        why = "commands run in this directory use its cluster"
        yield problem(Code.CONFIG_AMBIGUOUS, "cluster.ini", "differs from the cluster.ini in your settings", why, hint)
    is_directory_writable = is_writable_by_others(path.parent)
    yield from diagnose_secret(str(path), error, is_directory_writable=is_directory_writable, is_edited=is_edited)


def _observe(cli: Cli, config: ClusterConfig | None) -> Observation:
    seen = observe(cli.client, config, Extra.ALL, log_reasons=local_log_reasons(config))
    if seen.cluster is None or seen.cluster.backup.state == "empty":  # empty masters may refuse to list
        return seen
    if not cli.client.access.uses_key:
        with suppress(DfsError):  # the cluster has just lost its leader
            seen = replace(seen, bucket_settings=survey_settings(cli.client))
    return seen


def _check_cluster(cli: Cli, seen: Observation) -> Iterator[Finding]:
    if not seen.masters and (hint := cli.system_cluster_hint()):
        what, why = (
            "no master answers" + ("" if cli.settings.proxy else ", but this machine has its own cluster"),
            "commands use the cluster in your settings",
        )
        yield problem(Code.CONFIG_AMBIGUOUS, str(cli.settings_path), what, why, hint)
    stopped = _stopped_nodes(seen)
    for finding in diagnose(seen).findings:
        if finding.code in _NODE_DOWN and finding.node in stopped:
            outlook = "".join(finding.todo.partition("; if it stays down")[1:])
            yield replace(finding, todo=f"start it with `dfs up {finding.node}`{outlook}")
        else:
            yield finding


def _stopped_nodes(seen: Observation) -> set[str]:
    """Return the nodes of a running `dfs up` cluster that have stopped without logging a failure."""
    if seen.config is not None:
        local = LocalCluster(seen.config)
        with suppress(DfsError, OSError):  # the cluster belongs to another user
            if running := local.pids():
                started = {name for name in local.names if presence.exists(local.log_path(name))}
                return {name for name in started - {*running, *seen.log_reasons} if not local.is_listening(name)}
    return set()
