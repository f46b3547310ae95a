"""Daemons are controlled exactly as the user specified, and faults without an undo command are rejected."""

import errno
import io
import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from dfs.admin.chaos.journal import ResumeProcess, RunCommand
from dfs.admin.chaos.nodes import SYSTEMD, Commands, Injector, Node, command_nodes, fill, local_nodes, process_node
from dfs.admin.chaos.scenario import Action
from dfs.admin.local.ports import cluster_ini
from dfs.admin.local.process import ProcessIdentity
from dfs.config import ClusterConfig, load_config
from dfs.errors import DfsError, InvalidArgument
from dfs.testing.cluster import wait_until


@pytest.fixture
def config(tmp_path: Path) -> ClusterConfig:
    path = tmp_path / "cluster.ini"
    path.write_text(cluster_ini(3, 2, 1, {"replication": "2"}, {"c1": "10.0.0.7"}))
    return load_config(path)


@pytest.fixture
def sleeper() -> Iterator[subprocess.Popen[bytes]]:
    process = subprocess.Popen([sys.executable, "-c", "import time; time.sleep(600)"])
    yield process
    process.kill()
    process.wait()


def state_of(pid: int) -> str:
    return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0]


def inject(node: Node, action: Action) -> Injector:
    injector = node.injectors[action]
    injector.inject()
    return injector


def test_templates_are_expanded_per_argument(config: ClusterConfig) -> None:
    commands = Commands(stop="ssh {host} 'systemctl stop dfs-{role}@{name}'", start="ssh {host} start {name}")
    (node,) = command_nodes(config, commands, ["c1"])
    assert set(node.injectors) == {Action.RESTART}, "faults without a command are not offered"
    assert node.injectors[Action.RESTART].steps() == (RunCommand("c1", ("ssh", "10.0.0.7", "start", "c1")),)
    assert "'systemctl stop dfs-chunk@c1'" in node.injectors[Action.RESTART].description
    (master,) = command_nodes(config, SYSTEMD, ["m1"])
    assert set(master.injectors) == {Action.KILL, Action.PAUSE, Action.RESTART}
    assert master.is_master
    assert master.injectors[Action.PAUSE].description == (
        "`systemctl kill --signal=SIGSTOP dfs-master@m1`, then `systemctl kill --signal=SIGCONT dfs-master@m1`"
    )


def test_commands_run_without_a_shell_and_report_failures(config: ClusterConfig, tmp_path: Path) -> None:
    mark = tmp_path / "a;b"
    commands = Commands(kill=f"touch '{mark}-{{name}}'", start="false")
    (node,) = command_nodes(config, commands, ["m2"])
    injector = inject(node, Action.KILL)
    assert Path(f"{mark}-m2").exists()
    with pytest.raises(DfsError, match="false exited with status 1"):
        injector.steps()[0].undo()
    (gone,) = command_nodes(config, Commands(kill="/nowhere/at/all", start="true"), ["m2"])
    with pytest.raises(DfsError, match="cannot run /nowhere/at/all"):
        inject(gone, Action.KILL)


@pytest.mark.parametrize(
    "commands",
    [Commands(stop="a"), Commands(kill="a"), Commands(pause="a"), Commands(resume="a"), Commands(start="a")],
)
def test_unpaired_command_is_rejected(commands: Commands, config: ClusterConfig) -> None:
    with pytest.raises(InvalidArgument):
        command_nodes(config, commands, ["m1"])


def test_invalid_template_or_node_is_rejected(config: ClusterConfig) -> None:
    with pytest.raises(InvalidArgument, match="role"):
        command_nodes(config, Commands(stop="stop {nam}", start="start"), ["m1"])
    with pytest.raises(InvalidArgument, match="no node 'm9'"):
        command_nodes(config, Commands(stop="stop", start="start"), ["m9"])


def test_pause_and_resume_are_safe_against_pid_reuse(config: ClusterConfig, sleeper: subprocess.Popen[bytes]) -> None:
    node = process_node(config, "c1", sleeper.pid)
    assert set(node.injectors) == {Action.PAUSE}, "it could not be started again"
    (step,) = node.injectors[Action.PAUSE].steps()
    assert isinstance(step, ResumeProcess)
    inject(node, Action.PAUSE)
    wait_until(lambda: state_of(sleeper.pid) == "T", 30, "it is paused")
    ResumeProcess("c1", step.pid, step.start_ticks + 1, step.boot_id).undo()
    assert state_of(sleeper.pid) == "T", "a process with the same pid but another start time is not signalled"
    step.undo()
    wait_until(lambda: state_of(sleeper.pid) != "T", 30, "it runs again")
    step.undo()
    sleeper.kill()
    sleeper.wait()
    step.undo()
    with pytest.raises(InvalidArgument, match="has exited"):
        node.injectors[Action.PAUSE].inject()


def test_run_never_pauses_itself_or_its_parent(config: ClusterConfig) -> None:
    for pid in (os.getpid(), os.getppid()):
        with pytest.raises(InvalidArgument, match="this command or an ancestor"):
            process_node(config, "c1", pid)


def test_process_is_shown_with_its_command_line(config: ClusterConfig, sleeper: subprocess.Popen[bytes]) -> None:
    words = Path(f"/proc/{sleeper.pid}/cmdline")
    wait_until(lambda: bool(words.read_bytes()), 60, "the process has a command line")
    assert "import time" in process_node(config, "c1", sleeper.pid).where


def test_missing_process_or_node_is_rejected(config: ClusterConfig, sleeper: subprocess.Popen[bytes]) -> None:
    sleeper.kill()
    sleeper.wait()
    with pytest.raises(InvalidArgument, match="no process"):
        process_node(config, "c1", sleeper.pid)
    with pytest.raises(InvalidArgument, match="no node"):
        process_node(config, "c9", os.getpid())


def test_only_daemons_that_run_here_are_found(config: ClusterConfig) -> None:
    config.run_dir.mkdir(parents=True)
    (config.run_dir / "m1.pid").write_text(f"{os.getpid()} 1 another-boot\n")
    assert local_nodes(config) == []


def test_paused_process_is_the_journaled_one(config: ClusterConfig, sleeper: subprocess.Popen[bytes]) -> None:
    """If the daemon is restarted between journaling and pausing, the new process must not be paused."""
    config.run_dir.mkdir(parents=True)
    mark = ProcessIdentity.of(sleeper.pid)
    assert mark is not None
    mark.save(config.run_dir / "c1.pid")
    (node,) = local_nodes(config)
    (step,) = node.injectors[Action.PAUSE].steps()
    with subprocess.Popen([sys.executable, "-c", "import time; time.sleep(600)"]) as successor:
        try:
            later = ProcessIdentity.of(successor.pid)
            assert later is not None
            later.save(config.run_dir / "c1.pid")
            node.injectors[Action.PAUSE].inject()
            wait_until(lambda: state_of(sleeper.pid) == "T", 30, "it is paused")
            assert state_of(successor.pid) != "T"
            step.undo()
            wait_until(lambda: state_of(sleeper.pid) != "T", 30, "it runs again")
        finally:
            successor.kill()


def test_fill_needs_few_writes_when_space_is_freed_meanwhile(monkeypatch: pytest.MonkeyPatch) -> None:
    class Disk(io.RawIOBase):
        free, freed_later, writes = 3_000_001, 200_000, 0

        def write(self, data: Any) -> int:
            self.writes += 1
            if len(data) <= self.free:
                self.free -= len(data)
                return len(data)
            self.free, self.freed_later = self.free + self.freed_later, 0
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

        def close(self) -> None:
            pass

    disk = Disk()
    monkeypatch.setattr(Path, "open", lambda *_, **__: disk)
    fill(Path("filler"))
    assert disk.free == 0
    assert disk.writes < 1000
