"""The `doctor` command: diagnose the configuration, the local machine and the cluster.

The checks are in `dfs.local`: the `*_findings` modules evaluate what `machine` measures.
"""

from __future__ import annotations

import contextlib
from collections import Counter
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from typing import Any, Final

import click

from dfs import __version__
from dfs.cli import exit_codes, output
from dfs.cli.cluster.encryption import diagnose_encryption
from dfs.cli.cluster.status import ask_masters, is_intentionally_offline, local_log_reasons
from dfs.cli.context import Cli, default_config
from dfs.cli.group import command, json_option, pass_cli
from dfs.client import DfsClient
from dfs.clock import Deadline
from dfs.config import BYTE_ORDER_MARKS, ClusterConfig, load_config
from dfs.errors import ConfigError, DfsError
from dfs.local.backup_findings import diagnose_backup
from dfs.local.cluster import LocalCluster
from dfs.local.cluster_findings import diagnose_cluster, diagnose_masters, diagnose_nodes, outdated_config_finding
from dfs.local.findings import Finding, Level, fail, ok, warn
from dfs.local.machine import inspect_machine, is_writable_by_others
from dfs.local.machine_findings import diagnose_config, diagnose_machine, diagnose_secret
from dfs.local.schedule_findings import diagnose_schedules
from dfs.local.state_findings import diagnose_empty_masters, diagnose_state
from dfs.members import differences, with_members
from dfs.net.auth import ClusterKey
from dfs.net.messages import KeyRights
from dfs.net.parts import MasterStatus
from dfs.net.stream import SocketStream

NODE_TIMEOUT_S: Final = 3.0  # per node; all nodes are queried concurrently
CONNECTIONS_MAX: Final = 64  # concurrent connection attempts

_COLOUR: Final = {Level.OK: "good", Level.WARN: "doubtful", Level.FAIL: "bad"}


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
    """
    findings: list[dict[str, Any]] = []
    for finding in _run_checks(cli, offline=offline):
        findings.append(finding.as_json())
        if not as_json and not (quiet and finding.level is Level.OK):
            _show(finding)
    found = Counter(finding["level"] for finding in findings)
    counts = {level.value: found[level.value] for level in Level}
    if as_json:
        output.print_json({"counts": counts, "findings": findings})
    else:
        output.line(", ".join(f"{count} {level}" for level, count in counts.items()))
    if counts["FAIL"] or (strict and counts["WARN"]):
        raise click.exceptions.Exit(exit_codes.EXIT_FAILED)


def _show(finding: Finding) -> None:
    level = f"{finding.level.value:<4}"
    where, what = output.escape_controls(finding.where), output.escape_controls(finding.what)
    text = f"{level}  {finding.topic:<8}  {where}: {what}"
    if finding.level is Level.OK:  # warnings and failures may contain commands, which must not be wrapped
        text = output.sentence(text, 16)
    output.line(output.coloured(level, _COLOUR[finding.level]) + text.removeprefix(level))
    if finding.why:
        output.line(output.sentence(f"      why: {finding.why}", 11))
    if finding.todo:
        output.line(f"      do:  {finding.todo}")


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
            yield ok("config", str(cli.settings_path), "no cluster.ini; using the master addresses from your settings")
        elif path is None and (config := _unstarted()) is not None:
            yield _unstarted_finding(config)
            offline = True  # a different cluster may be listening on its addresses
        elif path is None:
            yield fail("config", "cluster.ini", error.message, "commands cannot find a cluster", "`dfs up`")
            return
        else:
            why = "daemons cannot start and clients cannot find the cluster"
            todo = "fix the file, section and key named in the message"
            yield fail("config", str(path), error.message, why, todo)
            return
    if config is not None:
        yield from diagnose_config(config)
    has_valid_secret = True
    for finding in _check_secret(cli, config):
        has_valid_secret = has_valid_secret and finding.level is not Level.FAIL
        yield finding
    if config is not None:
        yield from diagnose_machine(inspect_machine(config), config)
    if has_valid_secret and not offline:
        yield from _check_cluster(cli, config)


def _check_access_key(cli: Cli, where: str, *, offline: bool) -> Iterator[Finding]:
    """Check a user's key file and whether the cluster accepts it. All other checks need the cluster secret."""
    try:
        access = cli.access()[0]
        yield ok("key", where, f"a valid key file for cluster {access.cluster!r}; nodes are not checked with a key")
        if not offline:
            key = cli.client.keys.own()
            yield ok(
                "key", key.name, f"accepted by the cluster: {', '.join(KeyRights(key.rights).names)} in {key.root}"
            )
    except DfsError as error:
        yield fail("key", where, error.message, "commands cannot use the cluster", "ask the cluster's administrator")


def _unstarted() -> ClusterConfig | None:
    """Load the default cluster.ini, which a failed `dfs up` leaves behind; return None if it is missing or invalid."""
    try:
        path = default_config()
        return load_config(path) if path.exists() else None
    except ConfigError:
        return None


def _unstarted_finding(config: ClusterConfig) -> Finding:
    """Return the check result for an unknown cluster, with any reason why `dfs up` cannot start the default one."""
    obstacle = LocalCluster(config).obstacle()
    what = "no cluster is known: `dfs up` has not started this one" + (f": {obstacle}" if obstacle else "")
    why = "commands use the last cluster started by `dfs up`, or the one given by --config, DFS_CONFIG or `dfs config`"
    todo = f"{'fix the problem above, then run ' if obstacle else ''}`dfs up`"
    return fail("config", str(config.source), what, why, todo)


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
        yield warn("config", "cluster.ini", "differs from the cluster.ini in your settings", why, hint)
    is_directory_writable = is_writable_by_others(path.parent)
    yield from diagnose_secret(str(path), error, is_directory_writable=is_directory_writable, is_edited=is_edited)


def _check_cluster(cli: Cli, config: ClusterConfig | None) -> Iterator[Finding]:
    client = cli.client
    masters, unresponsive, asked_ms = ask_masters(client, config)
    if not masters and (hint := cli.system_cluster_hint()):
        what = "no master answers, but this machine has its own cluster"
        yield warn("config", str(cli.settings_path), what, "commands use the cluster in your settings", hint)
    unlisted = _unlisted_leader(client, masters)
    log_reasons = local_log_reasons(config)
    rafts: dict[str, DfsError | None] = {}
    if config is not None:
        members = client.inspection.members()
        if found := differences(config, members):
            why = "`dfs admin restore` and a master that has lost its data directory start from this file"
            todo = "replace the [master:NAME] sections on every machine; `dfs admin masters --ini` prints them"
            yield warn("config", str(config.source), f"out of date: it {'; it '.join(found)}", why, todo)
        config = with_members(config, members)
        nodes = {node.name: node.address for node in config.nodes.values()}
        pongs = client.inspection.ping(nodes.values(), NODE_TIMEOUT_S)
        names, excused = {master.name for master in config.masters}, _intentionally_offline(client, masters)
        answers = {
            name: pong if pong.error is None else replace(pong, role="master" if name in names else "chunk")
            for name, pong in zip(nodes, pongs, strict=True)
            if pong.error is None or name not in excused
        }
        yield from diagnose_nodes(answers, __version__, log_reasons)
        reported = [name for name, answer in answers.items() if answer.error is not None]
        log_reasons = {name: words for name, words in log_reasons.items() if name not in reported}
        rafts = _reach({master.name: master.raft_address for master in config.masters})
    if unlisted:
        yield outdated_config_finding(unlisted, "the settings" if config is None else str(config.source))
    else:
        yield from diagnose_masters(masters, {one.name: one.error for one in unresponsive}, rafts, log_reasons)
        if not any(master.role == "leader" for master in masters):
            yield from diagnose_empty_masters(masters, config)
            return
    try:
        status, report = client.cluster_status(), client.inspection.report()
        schedules = [*client.snapshots.schedules()]
    except DfsError as error:
        yield fail("servers", "leader", error.message, "the chunk servers cannot be checked", "try again")
        return
    yield from diagnose_cluster(status, report, config, log_reasons)
    yield from diagnose_backup(status.backup)
    yield from diagnose_state(masters, asked_ms, status, config)
    yield from diagnose_schedules(schedules, asked_ms[0])
    yield from diagnose_encryption(client, config, status)


def _intentionally_offline(client: DfsClient, masters: Sequence[MasterStatus]) -> frozenset[str]:
    """Return the chunk servers that are intentionally offline and should not be reported as down."""
    if any(master.leader for master in masters):
        with contextlib.suppress(DfsError):
            return frozenset(
                server.info.name for server in client.cluster_status().servers if is_intentionally_offline(server)
            )
    return frozenset()


def _unlisted_leader(client: DfsClient, masters: Sequence[MasterStatus]) -> str:
    """Return the leader's name if its address is missing from this client's configuration, else an empty string."""
    if any(master.role == "leader" for master in masters) or not any(master.leader for master in masters):
        return ""
    try:
        client.cluster_status()  # follows the followers' redirect to the leader
    except DfsError:
        return ""
    now = [answer for answer in client.master_statuses() if isinstance(answer, MasterStatus)]
    if any(master.role == "leader" for master in now):
        return ""  # an election was in progress
    return next((master.leader for master in now if master.leader), "")


def _reach(addresses: dict[str, str]) -> dict[str, DfsError | None]:
    """Try to connect to each address; return the error, or None on success, keyed by node name."""

    def reach(address: str) -> DfsError | None:
        try:
            SocketStream.connect(address, Deadline.after(NODE_TIMEOUT_S), is_bulk=False).close()
        except DfsError as error:
            return error
        return None

    with ThreadPoolExecutor(CONNECTIONS_MAX, "dfs-reach") as executor:
        return dict(zip(addresses, executor.map(reach, addresses.values()), strict=True))
