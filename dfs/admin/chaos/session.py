"""Implement `dfs chaos`: find the daemons, plan and run the faults, check the history, and write the report.

A throw-away cluster exists for one run, on loopback and in a temporary directory. If the user may mount file systems,
its nodes can have small tmpfs disks, so that filling one affects nothing else.
"""

import contextlib
import secrets
import shlex
import shutil
import signal
import tempfile
import time
from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import asdict, dataclass, field
from pathlib import Path
from types import FrameType
from typing import Any

from dfs import __version__
from dfs.admin.chaos.clients import Clients, Load
from dfs.admin.chaos.guard import ClusterView, LeastReplicated, health_problems, refusals
from dfs.admin.chaos.journal import (
    Head,
    Journal,
    RemoveCluster,
    RemoveTree,
    run_subprocess,
    state_directory,
    undo_all,
    unfinished,
)
from dfs.admin.chaos.nodes import Commands, Node, command_nodes, local_nodes, process_node, systemd_nodes
from dfs.admin.chaos.report import About, Report, assemble, write
from dfs.admin.chaos.run import ChaosRun, Monitor, candidates, find_least_replicated
from dfs.admin.chaos.scenario import DESTRUCTIVE, NON_DESTRUCTIVE, Action, Fault, FaultKind, plan_faults
from dfs.admin.chaos.verdict import RunLog, check_run
from dfs.admin.local.cluster import LocalCluster
from dfs.admin.local.ports import cluster_ini
from dfs.client import ClusterAccess, DfsClient
from dfs.config import ClusterConfig, load_config
from dfs.errors import Conflict, DfsError, InvalidArgument
from dfs.net.messages import RECORDS_PER_CHUNK_MIN
from dfs.rules.formatting import count_text
from dfs.runtime.clock import SYSTEM_CLOCK, Deadline
from dfs.system.signals import handled

REPORT_PREFIX = "dfs-chaos-"
ROOT_PREFIX = "/.chaos-"
HEALTH_WAIT_S = 3.0  # how long to wait for an unhealthy cluster before refusing the run
SEED_MAX = 1_000_000
MASTERS, CHUNK_SERVERS, REPLICATION = 3, 4, 3  # for a throw-away cluster
CHUNK_SIZE = 128 * 1024  # bytes; the workload's largest files have three chunks
LARGE_RECORD_SIZE = 128 * 1024  # bytes; the smallest record that chunk servers push down a chain
UP_WAIT_S = 120.0
DISK_SIZE_MIB = 256  # a tmpfs uses this much memory only while it is full


@dataclass(frozen=True, slots=True, kw_only=True)
class RunOptions:
    """The options of a chaos run.

    `config` is None if the run creates its own temporary cluster. If `kinds` is empty, all supported faults are used.
    """

    config: ClusterConfig | None
    duration_s: float
    seed: int | None = None
    kinds: tuple[FaultKind, ...] = ()
    outage_s: tuple[float, float] = (1.0, 5.0)
    servers_max: int = 1
    names: tuple[str, ...] = ()
    pids: tuple[tuple[str, int], ...] = ()
    has_systemd: bool = False
    commands: Commands = field(default_factory=Commands)
    timeout_s: float | None = None


@dataclass(frozen=True, slots=True)
class Plan:
    """The fault schedule of a chaos run. Each of `steps` has the keys begin_s, end_s, fault, targets and action."""

    options: RunOptions
    seed: int
    faults: tuple[Fault, ...]
    nodes: tuple[Node, ...]
    steps: tuple[dict[str, Any], ...]
    refusals: tuple[str, ...]

    def summary(self) -> Iterator[str]:
        """Yield the lines that describe the fault schedule to the user, who then confirms the chaos run."""
        options = self.options
        if options.config is None:
            yield f"a throw-away cluster on this machine: {MASTERS} masters, {CHUNK_SERVERS} chunk servers"
        else:
            yield f"cluster {options.config.name!r} of {options.config.source}"
            yield from (f"  {node.name}: {node.where}" for node in self.nodes)
        kinds = ", ".join(sorted({str(fault.kind) for fault in self.faults})) or "none"
        yield f"{count_text(len(self.faults), 'fault')} in {options.duration_s:g} s, seed {self.seed}: {kinds}"
        yield (
            f"at most one master and {count_text(options.servers_max, 'chunk server')} are down at a time, each for"
            f" {options.outage_s[0]:g} to {options.outage_s[1]:g} s; existing files are not modified"
        )

    def lines(self) -> Iterator[str]:
        yield from self.summary()
        yield ""
        for step in self.steps:
            yield "  {begin_s:7.1f} .. {end_s:6.1f} s  {fault:<16} {targets}: {action}".format_map(step)
        if self.refusals:
            yield ""
            yield from (f"REFUSED: {words}" for words in self.refusals)

    def as_json(self) -> dict[str, Any]:
        """Return the fault schedule as a JSON object, whose keys stay the same across releases."""
        return {
            "cluster": None if self.options.config is None else self.options.config.name,
            "seed": self.seed,
            "duration_s": self.options.duration_s,
            "nodes": [{"name": node.name, "where": node.where} for node in self.nodes],
            "steps": list(self.steps),
            "refusals": list(self.refusals),
        }


# --- planning


def plan(options: RunOptions) -> Plan:
    """Return the fault schedule of a chaos run, with any reasons not to start it. Does not modify the cluster."""
    seed = secrets.randbelow(SEED_MAX) if options.seed is None else options.seed
    if options.config is None:
        return _plan_throw_away(options, seed)
    nodes = _find_nodes(options, options.config)
    kinds = [  # those that some daemon supports; any master may become the leader
        kind
        for kind in options.kinds or NON_DESTRUCTIVE
        if any(node.is_master is kind.target.is_master and kind.action in node.injectors for node in nodes)
    ]
    faults = plan_faults(seed, options.duration_s, kinds, options.outage_s, options.servers_max)
    view, least_replicated = _inspect(options.config, kinds)
    found = refusals(view, kinds, options.servers_max, least_replicated)
    destructive = [str(kind) for kind in options.kinds if kind in DESTRUCTIVE]
    if destructive:
        found.append(f"{', '.join(destructive)} could destroy stored data; use --throw-away")
    if not nodes:
        found.append("found no running daemon of `dfs up` on this machine; use --pid, --systemd or --stop-command")
    elif not faults:
        found.append("no faults could be scheduled; increase --for, or select other faults or daemons")
    found += _conflicting_runs(options.config)
    steps = tuple(step for fault in faults for step in _steps(fault, nodes, view.leader))
    return Plan(options, seed, faults, tuple(nodes), steps, tuple(found))


def _plan_throw_away(options: RunOptions, seed: int) -> Plan:
    """Schedule the faults for a temporary test cluster. It is not running yet, so targets are roles, not node names."""
    possible = [kind for kind in (*NON_DESTRUCTIVE, *DESTRUCTIVE) if kind.action is not Action.FILL or _may_mount()]
    kinds = [kind for kind in possible if not options.kinds or kind in options.kinds]
    faults = plan_faults(seed, options.duration_s, kinds, options.outage_s, options.servers_max)
    found = [] if faults else ["no faults could be scheduled; increase --for, or select other faults"]
    found += [f"{kind} requires permission to mount a tmpfs" for kind in options.kinds if kind not in possible]
    if options.servers_max > REPLICATION - 1:
        found.append(f"with replication {REPLICATION}, --servers-down must be at most {REPLICATION - 1}")
    steps = tuple(
        _step(fault, count_text(fault.count, fault.kind.target.value), "selected during the run") for fault in faults
    )
    return Plan(options, seed, faults, (), steps, tuple(found))


def _find_nodes(options: RunOptions, config: ClusterConfig) -> list[Node]:
    """Return the daemons that faults can be injected into.

    In order of precedence, they come from --pid, the --*-command options, --systemd, or the pid files of `dfs up`.
    """
    found = {node.name: node for node in local_nodes(config)}
    if options.has_systemd:
        found |= {node.name: node for node in systemd_nodes(config)}
    options.commands.check()
    if options.commands != Commands():
        names = options.names or config.nodes
        found |= {node.name: node for node in command_nodes(config, options.commands, names)}
    found |= {name: process_node(config, name, pid) for name, pid in options.pids}
    unknown = [name for name in options.names if name not in found]
    if unknown:
        raise InvalidArgument(f"cannot control {unknown[0]}; controllable daemons: {', '.join(found) or 'none'}")
    return [node for name, node in sorted(found.items()) if not options.names or name in options.names]


def _inspect(config: ClusterConfig, kinds: Sequence[FaultKind]) -> tuple[ClusterView, LeastReplicated]:
    """Query the cluster's health and, if chunk server faults are planned, find its least replicated file."""
    with contextlib.closing(Monitor(config)) as monitor:
        view, deadline = monitor.view, Deadline.after(HEALTH_WAIT_S)
        while health_problems(view) and not deadline.has_passed:  # tolerate a late heartbeat
            time.sleep(HEALTH_WAIT_S / 10)
            view = monitor.look()
    if not view.leader or not any(not kind.target.is_master for kind in kinds):
        return view, LeastReplicated()
    with DfsClient(ClusterAccess.from_config(config), timeout_s=config.client_timeout_s) as client:
        return view, find_least_replicated(client)


def _steps(fault: Fault, nodes: Sequence[Node], leader: str) -> list[dict[str, Any]]:
    injectors = {node.name: node.injectors for node in nodes}
    targets = fault.pick(candidates(nodes, fault, leader))
    return [_step(fault, name, injectors[name][fault.kind.action].description) for name in targets] or [
        _step(fault, "no target", "skipped unless a controllable daemon has that role by then")
    ]


def _step(fault: Fault, targets: str, action: str) -> dict[str, Any]:
    times = {"begin_s": round(fault.begin_s, 2), "end_s": round(fault.end_s, 2)}
    return {**times, "fault": str(fault.kind), "targets": targets, "action": action}


def _conflicting_runs(config: ClusterConfig, run_id: str = "") -> list[str]:
    """Describe other chaos runs on the same cluster that are still active or that died without undoing their faults."""
    found = []
    addresses = tuple(master.address for master in config.masters)
    for one in unfinished(state_directory()):
        if (one.head.cluster, one.head.masters) != (config.name, addresses) or one.head.run_id == run_id:
            continue
        if one.is_alive:
            found.append(f"run {one.head.run_id} is still active on this cluster")
        else:
            left = count_text(len(one.steps), "step")
            found.append(f"run {one.head.run_id} ended with {left} left to undo; run `dfs chaos undo`")
    return found


# --- running


def run(options: RunOptions, planned: Plan, directory: Path | None, say: Callable[[str], None]) -> tuple[Report, Path]:
    """Inject and undo the scheduled faults, check the clients' results, and return the report and its directory."""
    begun_ms = SYSTEM_CLOCK.wall_ms()
    run_id = f"{time.strftime('%Y%m%d-%H%M%S', time.localtime(begun_ms / 1000))}-{secrets.token_hex(2)}"
    config = options.config or _throw_away_config()
    head = Head(run_id, config.name, tuple(m.address for m in config.masters), str(config.source), begun_ms)
    try:
        journal = Journal.begin(state_directory(), head)
    except BaseException:
        if options.config is None:
            shutil.rmtree(config.source.parent, ignore_errors=True)
        raise
    try:
        if found := _conflicting_runs(config, run_id):
            raise Conflict("; ".join(found))
        about = About(
            run_id, config.name, options.config is None, planned.seed, begun_ms, __version__, _repeat_command(planned)
        )
        ended = signal.getsignal(signal.SIGTERM)
        # Handle SIGHUP like SIGTERM, so that closing the terminal still undoes the faults.
        with handled(ended if callable(ended) else signal.SIG_DFL, [signal.SIGHUP]):
            report, story_and_calls = _break(options, planned, config, journal, about, say)
    finally:
        with handled(signal.SIG_IGN):  # signals must not interrupt the undo
            failures = undo_all(journal)
            journal.close()
            for words in failures:
                say(f"NOT UNDONE: {words}; see `dfs chaos undo`")
    directory = directory or Path(f"{REPORT_PREFIX}{run_id}")
    write(directory, report, *story_and_calls)
    return report, directory


def _break(
    options: RunOptions,
    planned: Plan,
    config: ClusterConfig,
    journal: Journal,
    about: About,
    say: Callable[[str], None],
) -> tuple[Report, Any]:
    nodes: Sequence[Node] = planned.nodes
    if options.config is None:
        say("starting a throw-away cluster")
        with_disks = any(fault.kind.action is Action.FILL for fault in planned.faults)
        nodes = local_nodes(config, _start_throw_away(config, journal, with_disks=with_disks))
    root = f"{ROOT_PREFIX}{about.run_id}"
    journal.add(RemoveTree(root, str(config.source)))
    access, timeout_s = ClusterAccess.from_config(config), options.timeout_s or config.client_timeout_s

    def make_client() -> DfsClient:
        return DfsClient(access, timeout_s=timeout_s)

    def say_when(at_s: float, words: str) -> None:
        say(f"{at_s:7.1f} s  {words}")

    chaos = ChaosRun(nodes, planned.faults, options.duration_s, options.servers_max, journal=journal, say=say_when)

    def stop(number: int, _frame: FrameType | None) -> None:
        """Stop the chaos run gracefully on a termination signal."""
        if chaos.is_stopped:
            say("undoing the faults; this cannot be interrupted")
        chaos.stop(f"by {signal.Signals(number).name}")

    say(f"starting clients in {root} on cluster {config.name!r}; Ctrl-C stops the run and undoes all faults")
    load = Load(large_size=min(LARGE_RECORD_SIZE, config.chunk_size // RECORDS_PER_CHUNK_MIN))
    with Monitor(config) as monitor, Clients(make_client, root, planned.seed, options.duration_s, load) as clients:
        with handled(stop):
            run_log = chaos.perform(clients, monitor)
        say("verifying the final state")
        return conclude(about, clients, run_log), (run_log, clients.history.timed)


def _throw_away_config() -> ClusterConfig:
    """Write and load the cluster.ini of a throw-away cluster, with free ports and in a new temporary directory."""
    path = Path(tempfile.mkdtemp(prefix=REPORT_PREFIX)) / "cluster.ini"
    settings = {
        "name": "throw-away",
        "chunk_size": f"{CHUNK_SIZE} B",
        "replication": str(REPLICATION),
        "dead_after": "5 s",  # generous for a busy machine, since a server that is declared dead aborts the run
        "repair_after": "10 s",
    }
    path.write_text(cluster_ini(MASTERS, CHUNK_SERVERS, 1, settings), encoding="utf-8")
    return load_config(path)


def _start_throw_away(config: ClusterConfig, journal: Journal, *, with_disks: bool) -> dict[str, Path]:
    """Start a temporary test cluster and return the mount point of each node's tmpfs.

    The step that removes the cluster is written to the undo journal first, so that a killed run can be cleaned up.
    """
    directory, local = config.source.parent, LocalCluster(config)
    disks = {name: directory / name for name in local.names} if with_disks else {}
    journal.add(RemoveCluster(str(directory), str(config.source), tuple(map(str, disks.values()))))
    for disk in disks.values():
        disk.mkdir(parents=True, exist_ok=True)
        _mount(disk)
    local.up(UP_WAIT_S)
    return disks


def _mount(directory: Path) -> None:
    run_subprocess(("mount", "-t", "tmpfs", "-o", f"size={DISK_SIZE_MIB}m,mode=700", "dfs-chaos", str(directory)))


def _may_mount() -> bool:
    """Return whether this process may mount a tmpfs, which requires root."""
    with tempfile.TemporaryDirectory(prefix="dfs-probe-") as directory:
        try:
            _mount(Path(directory))
            run_subprocess(("umount", "--lazy", directory))
        except DfsError:
            return False
        return True


def conclude(about: About, clients: Clients, run_log: RunLog, excuses: Collection[str] = ()) -> Report:
    """Read the test files one last time, check the recorded client operations, and build the chaos run's report.

    `excuses` names the kinds of faults during which reads may fail because the masters have no quorum.
    """
    if clients.crash is not None:
        raise clients.crash
    log, unusable = clients.final_read()
    verdict = check_run(clients.history, clients.acknowledged, log, unusable, run_log, clients.copies, excuses)
    return assemble(about, verdict, run_log, clients.history.timed)


def _repeat_command(planned: Plan) -> str:
    """Return the `dfs chaos` command line that repeats a run with the same fault schedule."""
    options = planned.options
    words = ["dfs", "chaos", "run", "--seed", str(planned.seed), "--for", f"{options.duration_s:g}s"]
    words += ["--throw-away"] if options.config is None else ["--config", str(options.config.source)]
    words += [word for kind in options.kinds for word in ("--fault", str(kind))]
    words += ["--outage-min", f"{options.outage_s[0]:g}s", "--outage-max", f"{options.outage_s[1]:g}s"]
    words += ["--servers-down", str(options.servers_max)]
    words += [word for name in options.names for word in ("--node", name)]
    words += [word for name, pid in options.pids for word in ("--pid", f"{name}={pid}")]
    words += ["--systemd"] if options.has_systemd else []
    for key, template in asdict(options.commands).items():
        words += [f"--{key}-command", template] if template else []
    return shlex.join(words)


# --- undoing


@dataclass(frozen=True, slots=True)
class UndoResult:
    """The result of processing one run's undo journal."""

    run_id: str
    undone: Sequence[str] = ()
    failed: Sequence[str] = ()
    is_alive: bool = False

    def lines(self, *, is_list: bool) -> Iterator[str]:
        if self.is_alive:
            yield f"run {self.run_id} is still active; Ctrl-C stops it and undoes its faults"
            return
        yield f"run {self.run_id} has ended{':' if self.undone or self.failed else '; nothing was left to undo'}"
        yield from (f"  {'to undo' if is_list else 'undone'}  {words}" for words in self.undone)
        yield from (f"  FAILED  {words}" for words in self.failed)


def undo_unfinished(*, is_list: bool = False) -> list[UndoResult]:
    """Undo the faults left by this user's chaos runs that died. With `is_list`, only list the pending undo steps."""
    damaged: dict[Path, str] = {}
    readable = unfinished(state_directory(), damaged)
    found = [UndoResult(path.stem, failed=[words]) for path, words in damaged.items()]
    for one in readable:
        steps = [str(step) for step in reversed(one.steps)]
        if one.is_alive:
            found.append(UndoResult(one.head.run_id, is_alive=True))
        elif is_list:
            found.append(UndoResult(one.head.run_id, steps))
        else:
            journal = Journal.resume(one.path)
            with handled(signal.SIG_IGN):
                before = journal.steps
                failed = undo_all(journal)
                left = {number for number, _ in journal.steps}
                journal.close()
            done = [str(step) for number, step in before if number not in left]
            found.append(UndoResult(one.head.run_id, done, failed))
    return found
