"""A user's run from the wish to the report: find daemons, plan, ask the guard, break, undo, judge, write down.

A throw-away cluster exists for one run: on loopback, in a temporary folder. Where this user may mount, each of its
nodes has a small disk in memory, so that filling one hurts nobody else.
"""

from __future__ import annotations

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
from dfs.chaos.clients import Clients, Load
from dfs.chaos.guard import ClusterView, Weakest, refusals, troubles
from dfs.chaos.journal import Head, Journal, RemoveCluster, RemoveTree, run_words, state_folder, undo_all, unfinished
from dfs.chaos.nodes import Commands, Node, command_nodes, local_nodes, process_node, systemd_nodes
from dfs.chaos.report import About, Report, assemble, write
from dfs.chaos.run import ChaosRun, Watch, candidates, find_weakest
from dfs.chaos.scenario import GENTLE, HARSH, Action, Fault, FaultKind, plan_faults
from dfs.chaos.verdict import Story, judge
from dfs.client import ClusterAccess, DfsClient
from dfs.clock import SYSTEM_CLOCK, Deadline
from dfs.config import ClusterConfig, load_config
from dfs.errors import Conflict, DfsError, InvalidArgument
from dfs.formatting import count_text
from dfs.local.cluster import LocalCluster
from dfs.local.ports import cluster_ini
from dfs.system.signals import handled

REPORT_PREFIX = "dfs-chaos-"
ROOT_PREFIX = "/.chaos-"
LOOK_S = 3.0  # patience with a cluster that is not whole before a run is refused
SEED_MAX = 1_000_000
MASTERS, CHUNK_SERVERS, REPLICATION = 3, 4, 3  # of a throw-away cluster
CHUNK_SIZE = 128 * 1024  # bytes: the larger files of the run have three chunks
UP_WAIT_S = 120.0
DISK_SIZE_MIB = 256  # memory that is taken only while the disk is full


@dataclass(frozen=True, slots=True, kw_only=True)
class Wishes:
    """What the user asked for. `config` None: a throw-away cluster; `kinds` (): all that can be done."""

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
class Planned:
    """What a run would do now. `steps`: begin_s, end_s, fault, targets, and the exact words of the action."""

    wishes: Wishes
    seed: int
    faults: tuple[Fault, ...]
    nodes: tuple[Node, ...]
    steps: tuple[dict[str, Any], ...]
    refusals: tuple[str, ...]

    def summary(self) -> Iterator[str]:
        """Yield what somebody must know who says yes."""
        wishes = self.wishes
        if wishes.config is None:
            yield f"a throw-away cluster: {MASTERS} masters, {CHUNK_SERVERS} chunk servers here"
        else:
            yield f"cluster {wishes.config.name!r} of {wishes.config.source}"
            yield from (f"  {node.name}: {node.where}" for node in self.nodes)
        kinds = ", ".join(sorted({str(fault.kind) for fault in self.faults})) or "none"
        yield f"{count_text(len(self.faults), 'fault')} in {wishes.duration_s:g} s, seed {self.seed}: {kinds}"
        yield (
            f"at any moment at most one master and {count_text(wishes.servers_max, 'chunk server')} are away, each for"
            f" {wishes.outage_s[0]:g} to {wishes.outage_s[1]:g} s; users' files are not touched"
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
        """Return the plan with stable keys."""
        return {
            "cluster": None if self.wishes.config is None else self.wishes.config.name,
            "seed": self.seed,
            "duration_s": self.wishes.duration_s,
            "nodes": [{"name": node.name, "where": node.where} for node in self.nodes],
            "steps": list(self.steps),
            "refusals": list(self.refusals),
        }


# --- planning


def plan(wishes: Wishes) -> Planned:
    """Return what a run would do and why it would be refused now. Nothing is touched."""
    seed = secrets.randbelow(SEED_MAX) if wishes.seed is None else wishes.seed
    if wishes.config is None:
        return _plan_throw_away(wishes, seed)
    nodes = _reach(wishes, wishes.config)
    kinds = [  # that some daemon can be given; any master may lead one day
        kind
        for kind in wishes.kinds or GENTLE
        if any(node.is_master is kind.victim.is_master and kind.action in node.ways for node in nodes)
    ]
    faults = plan_faults(seed, wishes.duration_s, kinds, wishes.outage_s, wishes.servers_max)
    view, weakest = _look(wishes.config, kinds)
    found = refusals(view, kinds, wishes.servers_max, weakest)
    harsh = [str(kind) for kind in wishes.kinds if kind in HARSH]
    if harsh:
        found.append(f"{', '.join(harsh)} would destroy what users have stored; that is for --throw-away only")
    if not nodes:
        found.append("no daemon can be reached: none of `dfs up` runs here; use --pid, --systemd or --stop-command")
    elif not faults:
        found.append("no fault fits: give more time with --for, other kinds, or other ways to reach daemons")
    found += _left_behind(wishes.config)
    steps = tuple(step for fault in faults for step in _steps(fault, nodes, view.leader))
    return Planned(wishes, seed, faults, tuple(nodes), steps, tuple(found))


def _plan_throw_away(wishes: Wishes, seed: int) -> Planned:
    """Its daemons do not exist yet, so the steps name roles."""
    possible = [kind for kind in (*GENTLE, *HARSH) if kind.action is not Action.FILL or _may_mount()]
    kinds = [kind for kind in possible if not wishes.kinds or kind in wishes.kinds]
    faults = plan_faults(seed, wishes.duration_s, kinds, wishes.outage_s, wishes.servers_max)
    found = [] if faults else ["no fault fits: give more time with --for, or other kinds"]
    found += [f"{kind} cannot be done here: it needs mounts" for kind in wishes.kinds if kind not in possible]
    if wishes.servers_max > REPLICATION - 1:
        found.append(f"with replication {REPLICATION} fewer chunk servers may be away at once")
    steps = tuple(_step(fault, count_text(fault.count, fault.kind.victim.value), "chosen then") for fault in faults)
    return Planned(wishes, seed, faults, (), steps, tuple(found))


def _reach(wishes: Wishes, config: ClusterConfig) -> list[Node]:
    """Return the daemons that can be broken, each reached in one way: the most explicit one."""
    found = {node.name: node for node in local_nodes(config)}
    if wishes.has_systemd:
        found |= {node.name: node for node in systemd_nodes(config)}
    wishes.commands.check()
    if wishes.commands != Commands():
        names = wishes.names or config.nodes
        found |= {node.name: node for node in command_nodes(config, wishes.commands, names)}
    found |= {name: process_node(config, name, pid) for name, pid in wishes.pids}
    unknown = [name for name in wishes.names if name not in found]
    if unknown:
        raise InvalidArgument(f"{unknown[0]} cannot be reached; it is none of {', '.join(found) or 'nobody'}")
    return [node for name, node in sorted(found.items()) if not wishes.names or name in wishes.names]


def _look(config: ClusterConfig, kinds: Sequence[FaultKind]) -> tuple[ClusterView, Weakest]:
    """Ask the cluster, and walk over its files where chunk servers are to be broken."""
    with contextlib.closing(Watch(config)) as watch:
        view, deadline = watch.view, Deadline.after(LOOK_S)
        while troubles(view) and not deadline.has_passed:  # a heartbeat that is late is none yet
            time.sleep(LOOK_S / 10)
            view = watch.look()
    if not view.leader or not any(not kind.victim.is_master for kind in kinds):
        return view, Weakest()
    with DfsClient(ClusterAccess.from_config(config), timeout_s=config.client_timeout_s) as client:
        return view, find_weakest(client)


def _steps(fault: Fault, nodes: Sequence[Node], leader: str) -> list[dict[str, Any]]:
    ways = {node.name: node.ways for node in nodes}
    targets = fault.pick(candidates(nodes, fault, leader))
    return [_step(fault, name, ways[name][fault.kind.action].words) for name in targets] or [
        _step(fault, "nobody now", "left out unless one fits")
    ]


def _step(fault: Fault, targets: str, action: str) -> dict[str, Any]:
    times = {"begin_s": round(fault.begin_s, 2), "end_s": round(fault.end_s, 2)}
    return {**times, "fault": str(fault.kind), "targets": targets, "action": action}


def _left_behind(config: ClusterConfig, run_id: str = "") -> list[str]:
    """Return the words about other runs on the same cluster that are alive or died without undoing."""
    found = []
    addresses = tuple(master.address for master in config.masters)
    for one in unfinished(state_folder()):
        if (one.head.cluster, one.head.masters) != (config.name, addresses) or one.head.run_id == run_id:
            continue
        if one.is_alive:
            found.append(f"the run {one.head.run_id} is at work on this cluster")
        else:
            left = count_text(len(one.steps), "step")
            found.append(f"the run {one.head.run_id} is over and left {left} to undo: `dfs chaos undo`")
    return found


# --- running


def run(wishes: Wishes, planned: Planned, folder: Path | None, say: Callable[[str], None]) -> tuple[Report, Path]:
    """Break the cluster as planned, heal it, judge it, and write the report; return it and where it is."""
    begun_ms = SYSTEM_CLOCK.wall_ms()
    run_id = f"{time.strftime('%Y%m%d-%H%M%S', time.localtime(begun_ms / 1000))}-{secrets.token_hex(2)}"
    config = wishes.config or _throw_away_config()
    head = Head(run_id, config.name, tuple(m.address for m in config.masters), str(config.source), begun_ms)
    try:
        journal = Journal.begin(state_folder(), head)
    except BaseException:
        if wishes.config is None:
            shutil.rmtree(config.source.parent, ignore_errors=True)
        raise
    try:
        if found := _left_behind(config, run_id):
            raise Conflict("; ".join(found))
        about = About(run_id, config.name, wishes.config is None, planned.seed, begun_ms, __version__, _again(planned))
        ended = signal.getsignal(signal.SIGTERM)
        # A terminal that goes away ends the run as SIGTERM does, through what undoes it: not at once.
        with handled(ended if callable(ended) else signal.SIG_DFL, [signal.SIGHUP]):
            report, story_and_calls = _break(wishes, planned, config, journal, about, say)
    finally:
        with handled(signal.SIG_IGN):  # nothing cuts the undoing short
            failures = undo_all(journal)
            journal.close()
            for words in failures:
                say(f"NOT UNDONE: {words}; see `dfs chaos undo`")
    folder = folder or Path(f"{REPORT_PREFIX}{run_id}")
    write(folder, report, *story_and_calls)
    return report, folder


def _break(
    wishes: Wishes, planned: Planned, config: ClusterConfig, journal: Journal, about: About, say: Callable[[str], None]
) -> tuple[Report, Any]:
    nodes: Sequence[Node] = planned.nodes
    if wishes.config is None:
        say("starting a throw-away cluster")
        with_disks = any(fault.kind.action is Action.FILL for fault in planned.faults)
        nodes = local_nodes(config, _start_throw_away(config, journal, with_disks=with_disks))
    root = f"{ROOT_PREFIX}{about.run_id}"
    journal.add(RemoveTree(root, str(config.source)))
    access, timeout_s = ClusterAccess.from_config(config), wishes.timeout_s or config.client_timeout_s

    def make_client() -> DfsClient:
        return DfsClient(access, timeout_s=timeout_s)

    def say_when(at_s: float, words: str) -> None:
        say(f"{at_s:7.1f} s  {words}")

    chaos = ChaosRun(nodes, planned.faults, wishes.duration_s, wishes.servers_max, journal=journal, say=say_when)

    def stop(number: int, _frame: FrameType | None) -> None:
        """Let a signal that ends programs end the run in good order instead."""
        if chaos.is_stopped:
            say("undoing what is broken; this must not be cut short")
        chaos.stop(f"by {signal.Signals(number).name}")

    say(f"clients begin to work in {root} of cluster {config.name!r}; Ctrl-C ends the run and undoes all")
    with Watch(config) as watch, Clients(make_client, root, planned.seed, wishes.duration_s, Load()) as clients:
        with handled(stop):
            story = chaos.perform(clients, watch)
        say("looking at everything once more")
        return conclude(about, clients, story), (story, clients.history.timed)


def _throw_away_config() -> ClusterConfig:
    """Write the cluster.ini of a throw-away cluster, on free ports and in a folder of its own, and load it."""
    path = Path(tempfile.mkdtemp(prefix=REPORT_PREFIX)) / "cluster.ini"
    settings = {
        "name": "throw-away",
        "chunk_size": f"{CHUNK_SIZE} B",
        "replication": str(REPLICATION),
        "dead_after": "5 s",  # the machine may be busy, and a server that is called dead ends a run
        "repair_after": "10 s",
    }
    path.write_text(cluster_ini(MASTERS, CHUNK_SERVERS, 1, settings), encoding="utf-8")
    return load_config(path)


def _start_throw_away(config: ClusterConfig, journal: Journal, *, with_disks: bool) -> dict[str, Path]:
    """Start it; return the small disks. What removes it again is in the journal before anything of it runs."""
    folder, local = config.source.parent, LocalCluster(config)
    disks = {name: folder / name for name in local.names} if with_disks else {}
    journal.add(RemoveCluster(str(folder), str(config.source), tuple(map(str, disks.values()))))
    for disk in disks.values():
        disk.mkdir(parents=True, exist_ok=True)
        _mount(disk)
    local.up(UP_WAIT_S)
    return disks


def _mount(folder: Path) -> None:
    run_words(("mount", "-t", "tmpfs", "-o", f"size={DISK_SIZE_MIB}m,mode=700", "dfs-chaos", str(folder)))


def _may_mount() -> bool:
    """Whether this process may mount file systems: that needs root and Linux."""
    with tempfile.TemporaryDirectory(prefix="dfs-probe-") as folder:
        try:
            _mount(Path(folder))
            run_words(("umount", "--lazy", folder))
        except DfsError:
            return False
        return True


def conclude(about: About, clients: Clients, story: Story, excuses: Collection[str] = ()) -> Report:
    """Look at everything once more when a run is over, and judge it. `excuses`: as for `judge`."""
    if clients.crash is not None:
        raise clients.crash
    log, unusable = clients.last_look()
    verdict = judge(clients.history, clients.acknowledged, log, unusable, story, clients.copies, excuses)
    return assemble(about, verdict, story, clients.history.timed)


def _again(planned: Planned) -> str:
    """Return the command that repeats a plan."""
    wishes = planned.wishes
    words = ["dfs", "chaos", "run", "--seed", str(planned.seed), "--for", f"{wishes.duration_s:g}s"]
    words += ["--throw-away"] if wishes.config is None else ["--config", str(wishes.config.source)]
    words += [word for kind in wishes.kinds for word in ("--fault", str(kind))]
    words += ["--outage-min", f"{wishes.outage_s[0]:g}s", "--outage-max", f"{wishes.outage_s[1]:g}s"]
    words += ["--servers-down", str(wishes.servers_max)]
    words += [word for name in wishes.names for word in ("--node", name)]
    words += [word for name, pid in wishes.pids for word in ("--pid", f"{name}={pid}")]
    words += ["--systemd"] if wishes.has_systemd else []
    for key, template in asdict(wishes.commands).items():
        words += [f"--{key}-command", template] if template else []
    return shlex.join(words)


# --- undoing


@dataclass(frozen=True, slots=True)
class Undone:
    """What became of one run's journal."""

    run_id: str
    undone: Sequence[str] = ()
    failed: Sequence[str] = ()
    is_alive: bool = False

    def lines(self, *, is_list: bool) -> Iterator[str]:
        if self.is_alive:
            yield f"run {self.run_id} is at work; it undoes all by itself: end it with Ctrl-C"
            return
        yield f"run {self.run_id} is over{':' if self.undone or self.failed else '; nothing was left to undo'}"
        yield from (f"  {'to undo' if is_list else 'undone'}  {words}" for words in self.undone)
        yield from (f"  FAILED  {words}" for words in self.failed)


def undo_unfinished(*, is_list: bool = False) -> list[Undone]:
    """Undo what dead runs of this user left, or only list it."""
    damaged: dict[Path, str] = {}
    readable = unfinished(state_folder(), damaged)
    found = [Undone(path.stem, failed=[words]) for path, words in damaged.items()]
    for one in readable:
        steps = [str(step) for step in reversed(one.steps)]
        if one.is_alive:
            found.append(Undone(one.head.run_id, is_alive=True))
        elif is_list:
            found.append(Undone(one.head.run_id, steps))
        else:
            journal = Journal.resume(one.path)
            with handled(signal.SIG_IGN):
                before = journal.steps
                failed = undo_all(journal)
                left = {number for number, _ in journal.steps}
                journal.close()
            done = [str(step) for number, step in before if number not in left]
            found.append(Undone(one.head.run_id, done, failed))
    return found
