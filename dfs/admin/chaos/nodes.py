"""Find the daemons that a chaos run can control, and implement each fault for them.

A daemon is controlled through the pid files of `dfs up`, through a process ID (pause only), or through commands that
stop and start it on any machine. dfs.admin.chaos.guard decides whether a fault is safe.
"""

import contextlib
import os
import shlex
import shutil
import signal
import subprocess
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from pathlib import Path

from dfs.admin.chaos.journal import RemoveFile, ResumeProcess, RunCommand, StartNode, Step, run_subprocess
from dfs.admin.chaos.scenario import Action
from dfs.admin.local.cluster import LocalCluster
from dfs.admin.local.process import ProcessIdentity
from dfs.config import ChunkServerConfig, ClusterConfig, MasterConfig
from dfs.errors import ConfigError, InvalidArgument
from dfs.system import presence

FILLER_PIECE_SIZE = 1 << 20  # bytes
FILLER = "filler"
SYSTEMD_UNIT = "dfs-{role}@{name}"  # as in deploy/
COMMAND_LINE_SHOWN = 120  # characters of a process's command line shown in the plan
_PROBE_TIMEOUT_S = 20.0


@dataclass(frozen=True, slots=True)
class Injector:
    """The implementation of one fault for one daemon.

    `steps` returns the undo steps, which are journaled before `inject` is called and later executed in reverse order.
    `undo` is an extra undo action that is not journaled, for test clusters that do not outlive this process.
    """

    description: str  # shown in the plan
    steps: Callable[[], tuple[Step, ...]]
    inject: Callable[[], object]
    undo: Callable[[], None] | None = None


@dataclass(frozen=True, slots=True)
class Node:
    """A daemon and the faults that can be injected into it. `where` tells the user how the daemon is controlled."""

    name: str
    is_master: bool
    where: str
    injectors: Mapping[Action, Injector] = field(default_factory=dict)


# --- daemons started by `dfs up`


def local_nodes(config: ClusterConfig, disks: Mapping[str, Path] | None = None) -> list[Node]:
    """Return the daemons of `dfs up` that run on this machine and that this user may signal.

    Pass `disks` only for a disposable cluster: it enables the wipe fault, and the fill fault for each node that it maps
    to the mount point of a small dedicated disk.
    """
    local, found = LocalCluster(config), []
    for name, pid in local.pids().items():
        if _is_ours(pid):
            injectors = _local_injectors(local, name)
            if disks is not None:
                injectors |= _destructive_injectors(local, name, disks.get(name))
            found.append(Node(name, _is_master(config, name), f"process {pid} of dfs up", injectors))
    return found


def _local_injectors(local: LocalCluster, name: str) -> dict[Action, Injector]:
    start = StartNode(name, str(local.config.source))
    return {
        Action.KILL: Injector(f"SIGKILL to {name}, then start it again", lambda: (start,), lambda: local.kill(name)),
        Action.RESTART: Injector(f"SIGTERM to {name}, then start it again", lambda: (start,), lambda: local.stop(name)),
        Action.PAUSE: _pause(
            name, f"SIGSTOP to {name}, then SIGCONT", lambda: ProcessIdentity.load(local.pid_path(name))
        ),
    }


def _destructive_injectors(local: LocalCluster, name: str, disk: Path | None) -> dict[Action, Injector]:
    node, start = _section(local.config, name), StartNode(name, str(local.config.source))
    directories = (node.data_dir,) if isinstance(node, MasterConfig) else node.data_dirs

    def wipe() -> None:
        local.kill(name)
        for directory in directories:
            empty(directory)

    words = f"SIGKILL to {name}, empty {', '.join(map(str, directories))}, then start it again"
    injectors = {Action.WIPE: Injector(words, lambda: (start,), wipe)}
    if disk is not None:
        filler = disk / FILLER

        def fill_disk() -> None:
            if not disk.is_mount():
                raise InvalidArgument(f"refusing to fill {disk}: it is not a separate file system")
            fill(filler)

        steps = (start, RemoveFile(str(filler)))  # the daemon may have exited because its disk was full
        injectors[Action.FILL] = Injector(
            f"fill the disk of {name} with {filler}, then remove it", lambda: steps, fill_disk
        )
    return injectors


def _pause(name: str, words: str, find: Callable[[], ProcessIdentity | None]) -> Injector:
    journaled: list[ProcessIdentity] = []  # pause the journaled process, even if the daemon is restarted in between

    def steps() -> tuple[Step, ...]:
        mark = find()
        if mark is None or not mark.is_running:
            raise InvalidArgument(f"cannot pause {name}: it is not running")
        journaled[:] = [mark]
        return (ResumeProcess(name, mark.pid, mark.start_ticks, mark.boot_id),)

    def inject() -> None:
        if not journaled[0].send(signal.SIGSTOP):
            raise InvalidArgument(f"cannot pause {name}: process {journaled[0].pid} has exited")

    return Injector(words, steps, inject)


def empty(directory: Path, kept: str = "") -> None:
    """Delete everything in a directory except the entry `kept`. The directory stays, as it may be a mount point."""
    for path in directory.iterdir():
        if path.name != kept:
            shutil.rmtree(path) if presence.is_dir(path) else path.unlink()


def fill(filler: Path) -> None:
    """Extend a file until its disk is completely full.

    The write size adapts in both directions, because the daemon may free megabytes after the first failure.
    """
    size = FILLER_PIECE_SIZE
    with contextlib.suppress(OSError), filler.open("ab", buffering=0) as file:
        while size:
            try:
                file.write(bytes(size))
                size = min(2 * size, FILLER_PIECE_SIZE)
            except OSError:
                size //= 2


# --- daemons identified by process ID


def process_node(config: ClusterConfig, name: str, pid: int) -> Node:
    """Return a daemon identified only by its process ID. It can be paused but not restarted."""
    _section(config, name)
    mark = ProcessIdentity.of(pid)
    if mark is None:
        raise InvalidArgument(f"there is no process {pid} for {name}")
    if pid in _ancestors():
        raise InvalidArgument(f"process {pid} is not {name}: it is this command or an ancestor, and cannot be paused")
    if not _is_ours(pid):
        raise InvalidArgument(f"process {pid} of {name} belongs to another user; run as that user, or as root")
    injector = _pause(name, f"SIGSTOP to process {pid} ({name}), then SIGCONT", lambda: mark)
    return Node(name, _is_master(config, name), f"process {pid}, {_command_line(pid)}", {Action.PAUSE: injector})


def _ancestors() -> list[int]:
    """Return the IDs of this process and its ancestors."""
    line, pid = list[int](), os.getpid()
    while pid > 0:
        line.append(pid)
        pid = 0
        with contextlib.suppress(OSError):
            pid = int(Path(f"/proc/{line[-1]}/stat").read_text(errors="replace").rpartition(")")[2].split()[1])
    return line


def _command_line(pid: int) -> str:
    """Return the start of a process's command line, so that the user can confirm that it is the right one."""
    with contextlib.suppress(OSError):
        words = Path(f"/proc/{pid}/cmdline").read_text(errors="replace").rstrip("\0").split("\0")
        return shlex.join(words)[:COMMAND_LINE_SHOWN]
    return "exited"


def _is_ours(pid: int) -> bool:
    with contextlib.suppress(OSError):
        return os.geteuid() in (0, Path(f"/proc/{pid}").stat().st_uid)
    return False


# --- daemons controlled by commands


@dataclass(frozen=True, slots=True)
class Commands:
    """The user's commands that stop, start, pause and resume daemons, with placeholders {name}, {role} and {host}.

    If a command is empty, the fault that needs it is not available.
    """

    stop: str = ""
    start: str = ""
    kill: str = ""
    pause: str = ""
    resume: str = ""

    def check(self) -> None:
        """Raise `InvalidArgument` unless each fault command is paired with the command that undoes it."""
        if (self.stop or self.kill) and not self.start:
            raise InvalidArgument("--stop-command and --kill-command require --start-command")
        if bool(self.pause) != bool(self.resume):
            raise InvalidArgument("--pause-command and --resume-command must be used together")
        if self.start and not (self.stop or self.kill):
            raise InvalidArgument("--start-command requires --stop-command or --kill-command")


SYSTEMD = Commands(
    stop=f"systemctl stop {SYSTEMD_UNIT}",
    start=f"systemctl start {SYSTEMD_UNIT}",
    kill=f"systemctl kill --signal=SIGKILL {SYSTEMD_UNIT}",
    pause=f"systemctl kill --signal=SIGSTOP {SYSTEMD_UNIT}",
    resume=f"systemctl kill --signal=SIGCONT {SYSTEMD_UNIT}",
)


def command_nodes(
    config: ClusterConfig, commands: Commands, names: Iterable[str], where: str = "the given commands"
) -> list[Node]:
    """Return the named daemons as fault targets that are controlled through the user's command templates."""
    commands.check()
    found = []
    for name in names:
        injectors = {
            action: _command_injector(name, _expand(inject, config, name), _expand(undo, config, name))
            for action, inject, undo in (
                (Action.RESTART, commands.stop, commands.start),
                (Action.KILL, commands.kill, commands.start),
                (Action.PAUSE, commands.pause, commands.resume),
            )
            if inject
        }
        found.append(Node(name, _is_master(config, name), where, injectors))
    return found


def systemd_nodes(config: ClusterConfig) -> list[Node]:
    """Return the daemons whose systemd units (see deploy/) are active on this machine."""
    active = [name for name in config.nodes if _is_active(_expand(SYSTEMD_UNIT, config, name)[0])]
    return command_nodes(config, SYSTEMD, active, "systemd on this machine")


def _command_injector(name: str, inject: tuple[str, ...], undo: tuple[str, ...]) -> Injector:
    words = f"`{shlex.join(inject)}`, then `{shlex.join(undo)}`"
    return Injector(words, lambda: (RunCommand(name, undo),), lambda: run_subprocess(inject))


def _expand(template: str, config: ClusterConfig, name: str) -> tuple[str, ...]:
    """Expand a template into an argument list. Splitting comes first, so a substituted value cannot add arguments."""
    node = _section(config, name)
    values = {
        "name": name,
        "role": "master" if isinstance(node, MasterConfig) else "chunk",
        "host": node.address.rpartition(":")[0].strip("[]"),
    }
    try:
        return tuple(word.format(**values) for word in shlex.split(template))
    except (KeyError, IndexError, ValueError) as error:
        raise InvalidArgument(
            f"invalid command template {template!r} ({error}); valid placeholders are {{name}}, {{role}} and {{host}}"
        ) from None


def _is_active(unit: str) -> bool:
    try:
        done = subprocess.run(  # noqa: S603 - the unit's name comes from cluster.ini
            ["systemctl", "is-active", "--quiet", unit],  # noqa: S607 - its path differs between distributions
            timeout=_PROBE_TIMEOUT_S,
            check=False,
            capture_output=True,
        )
    except (OSError, subprocess.TimeoutExpired) as error:
        raise ConfigError(f"cannot query the state of {unit} with systemctl: {error}") from None
    return done.returncode == 0


def _section(config: ClusterConfig, name: str) -> MasterConfig | ChunkServerConfig:
    if name not in config.nodes:
        raise InvalidArgument(f"{config.source} has no node {name!r}; it has {', '.join(config.nodes)}")
    return config.nodes[name]


def _is_master(config: ClusterConfig, name: str) -> bool:
    return isinstance(_section(config, name), MasterConfig)
