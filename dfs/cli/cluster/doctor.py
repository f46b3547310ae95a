"""The verb `doctor`: a check-up of configuration, machine and cluster, as far as they can be reached.

dfs.local has the judgements (`*_findings`), and how this machine is measured (`machine`).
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
from dfs.cli.cluster.status import ask_masters, is_excused, last_words_here
from dfs.cli.context import Cli, default_config
from dfs.cli.group import json_option, pass_cli, verb
from dfs.client import DfsClient
from dfs.clock import Deadline
from dfs.config import BYTE_ORDER_MARKS, ClusterConfig, load_config
from dfs.errors import ConfigError, DfsError
from dfs.local.cluster import LocalCluster
from dfs.local.cluster_findings import judge_cluster, judge_masters, judge_nodes, judge_old_config
from dfs.local.findings import Finding, Level, fail, ok, warn
from dfs.local.machine import is_writable_by_others, look_at_machine
from dfs.local.machine_findings import judge_config, judge_machine, judge_secret
from dfs.local.state_findings import judge_folders, judge_state
from dfs.net.auth import ClusterKey
from dfs.net.parts import MasterStatus
from dfs.net.stream import SocketStream

NODE_TIMEOUT_S: Final = 3.0  # for one node to answer; all are asked at once
CONNECTIONS_MAX: Final = 64  # ports tried at the same time

_COLOUR: Final = {Level.OK: "good", Level.WARN: "doubtful", Level.FAIL: "bad"}


@verb("doctor")
@click.option("-q", "--quiet", is_flag=True, help="Show warnings and failures only.")
@click.option("--strict", is_flag=True, help="End with 1 for warnings, too.")
@click.option("--offline", is_flag=True, help="Look at the configuration and this machine only.")
@json_option
@pass_cli
def doctor_verb(cli: Cli, quiet: bool, strict: bool, offline: bool, as_json: bool) -> None:
    """Check configuration, secret, disks, limits and clocks, and the whole cluster as far as it answers.

    Useful when nothing runs, too. Disks and limits are looked at on this machine: run it on every one. Each finding is
    OK, WARN or FAIL, and says why it matters and what to do. Ends with 1 when something fails.
    """
    findings: list[dict[str, Any]] = []
    for finding in _check_up(cli, offline=offline):
        texts = {"why": finding.why or None, "todo": finding.todo or None}
        findings.append({"level": finding.level.value, **output.fields(finding, "topic where what"), **texts})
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
    if finding.level is Level.OK:  # others may hold commands
        text = output.sentence(text, 16)
    output.line(output.coloured(level, _COLOUR[finding.level]) + text.removeprefix(level))
    if finding.why:
        output.line(output.sentence(f"      why: {finding.why}", 11))
    if finding.todo:
        output.line(f"      do:  {finding.todo}")


def _check_up(cli: Cli, *, offline: bool) -> Iterator[Finding]:
    """Yield findings from the ground up: what cannot be looked at because of an earlier one is left out."""
    config: ClusterConfig | None = None
    path = cli.find_config()
    try:
        config = cli.cluster_config()
    except DfsError as error:
        if path is None and cli.settings.masters:
            yield ok("config", str(cli.settings_path), "the settings name the masters; there is no cluster.ini here")
        elif path is None and (config := _unstarted()) is not None:
            yield _judge_unstarted(config)
            offline = True  # at its addresses another cluster may be
        elif path is None:
            yield fail("config", "cluster.ini", error.message, "commands find no cluster", "`dfs up`")
            return
        else:
            why = "no daemon starts with it, and no client finds the cluster"
            todo = "correct it: the message names file, section and key"
            yield fail("config", str(path), error.message, why, todo)
            return
    if config is not None:
        yield from judge_config(config)
    is_let_in = True
    for finding in _check_secret(cli, config):
        is_let_in = is_let_in and finding.level is not Level.FAIL
        yield finding
    if config is not None:
        yield from judge_machine(look_at_machine(config), config)
    if is_let_in and not offline:
        yield from _check_cluster(cli, config)


def _unstarted() -> ClusterConfig | None:
    """Return what the default cluster.ini says, when there is one: a `dfs up` that failed leaves it behind."""
    try:
        path = default_config()
        return load_config(path) if path.exists() else None
    except ConfigError:
        return None


def _judge_unstarted(config: ClusterConfig) -> Finding:
    """Say that no cluster is known, and what keeps `dfs up` from starting the one that it would start."""
    obstacle = LocalCluster(config).obstacle()
    what = "no cluster is known: `dfs up` has not started the one of this file" + (f": {obstacle}" if obstacle else "")
    why = "commands go to a cluster that has run once, or that --config, DFS_CONFIG or `dfs config` names"
    todo = f"{'do what the reason says, then ' if obstacle else ''}`dfs up`"
    return fail("config", str(config.source), what, why, todo)


def _check_secret(cli: Cli, config: ClusterConfig | None) -> Iterator[Finding]:
    if config is None:
        access = cli.access()[0]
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
    if error is not None and (hint := cli.way_out_of_folder()):
        why = "commands that are typed here go to its cluster"
        yield warn("config", "cluster.ini", "it is not that of your settings", why, hint)
    is_folder_open = is_writable_by_others(path.parent)
    yield from judge_secret(str(path), error, is_folder_open=is_folder_open, is_edited=is_edited)


def _check_cluster(cli: Cli, config: ClusterConfig | None) -> Iterator[Finding]:
    client = cli.client
    masters, silent, asked_ms = ask_masters(client, config)
    if not masters and (hint := cli.way_to_own_cluster()):
        what = "no master answers, and this machine has a cluster of its own"
        yield warn("config", str(cli.settings_path), what, "commands go where your settings lead", hint)
    unlisted = _unlisted_leader(client, masters)
    last_words = last_words_here(config)
    rafts: dict[str, DfsError | None] = {}
    if config is not None:
        nodes = {node.name: node.address for node in config.nodes.values()}
        pongs = client.inspection.ping(nodes.values(), NODE_TIMEOUT_S)
        names, excused = {master.name for master in config.masters}, _excused(client, masters)
        answers = {
            name: pong if pong.error is None else replace(pong, role="master" if name in names else "chunk")
            for name, pong in zip(nodes, pongs, strict=True)
            if pong.error is None or name not in excused
        }
        yield from judge_nodes(answers, __version__, last_words)
        told = [name for name, answer in answers.items() if answer.error is not None]
        last_words = {name: words for name, words in last_words.items() if name not in told}
        rafts = _reach({master.name: master.raft_address for master in config.masters})
    if unlisted:
        yield judge_old_config(unlisted, "the settings" if config is None else str(config.source))
    else:
        yield from judge_masters(masters, {one.name: one.error for one in silent}, rafts, last_words)
        if not any(master.role == "leader" for master in masters):
            yield from judge_folders(masters, config)
            return
    try:
        status, report = client.cluster_status(), client.inspection.report()
    except DfsError as error:
        yield fail("servers", "leader", error.message, "the chunk servers are not known", "try again")
        return
    yield from judge_cluster(status, report, config, last_words)
    yield from judge_state(masters, asked_ms, status, config)


def _excused(client: DfsClient, masters: Sequence[MasterStatus]) -> frozenset[str]:
    """Return the chunk servers whose silence is what an administrator wants: nobody is to start them."""
    if any(master.leader for master in masters):
        with contextlib.suppress(DfsError):
            return frozenset(server.info.name for server in client.cluster_status().servers if is_excused(server))
    return frozenset()


def _unlisted_leader(client: DfsClient, masters: Sequence[MasterStatus]) -> str:
    """Return the name of a leader that works at an address which this program was not told; "" when there is none."""
    if any(master.role == "leader" for master in masters) or not any(master.leader for master in masters):
        return ""
    try:
        client.cluster_status()  # the masters that answered say where it is
    except DfsError:
        return ""
    now = [answer for answer in client.master_statuses() if isinstance(answer, MasterStatus)]
    if any(master.role == "leader" for master in now):
        return ""  # it was an election
    return next((master.leader for master in now if master.leader), "")


def _reach(addresses: dict[str, str]) -> dict[str, DfsError | None]:
    """Return by name why a port takes no connection, None when it does."""

    def reach(address: str) -> DfsError | None:
        try:
            SocketStream.connect(address, Deadline.after(NODE_TIMEOUT_S), is_bulk=False).close()
        except DfsError as error:
            return error
        return None

    with ThreadPoolExecutor(CONNECTIONS_MAX, "dfs-reach") as executor:
        return dict(zip(addresses, executor.map(reach, addresses.values()), strict=True))
