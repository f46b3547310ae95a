"""The undo journal tolerates torn lines, a killed owner, a full disk and repeated steps."""

import errno
import os
import resource
import signal
import stat
import subprocess
import sys
from pathlib import Path

import pytest

from dfs.admin.chaos.journal import (
    Head,
    Journal,
    RemoveCluster,
    RemoveFile,
    ResumeProcess,
    RunCommand,
    StartNode,
    Step,
    undo_all,
    unfinished,
)
from dfs.admin.chaos.nodes import Injector, Node
from dfs.admin.chaos.run import ChaosRun
from dfs.admin.chaos.scenario import KINDS, Action, Fault
from dfs.errors import ConfigError, Conflict

HEAD = Head("run-1", "test", ("127.0.0.1:1",), "/etc/cluster.ini", 5)


def test_pending_steps_survive_reopening(tmp_path: Path) -> None:
    journal = Journal.begin(tmp_path, HEAD)
    steps: list[Step] = [
        StartNode("m1", "/etc/cluster.ini"),
        ResumeProcess("c1", 1, 2, "boot"),
        RunCommand("c2", ("true", "a b")),
    ]
    numbers = [journal.add(step) for step in steps]
    journal.done(numbers[1])
    (found,) = unfinished(tmp_path)
    assert found.is_alive, "its owner holds the lock"
    with pytest.raises(Conflict):
        Journal.resume(found.path)
    journal.close()
    (found,) = unfinished(tmp_path)
    assert (found.head, found.steps, found.is_alive) == (HEAD, (steps[0], steps[2]), False)
    assert found.path.stat().st_mode & 0o077 == 0
    again = Journal.resume(found.path)
    assert [step for _, step in again.steps] == [steps[2], steps[0]], "newest first"
    assert again.add(RemoveFile("/x")) not in numbers
    again.close()


def test_a_finished_run_leaves_no_journal(tmp_path: Path) -> None:
    journal = Journal.begin(tmp_path, HEAD)
    journal.done(journal.add(RemoveFile("/nowhere")))
    journal.close()
    assert unfinished(tmp_path) == []
    assert list(tmp_path.iterdir()) == []


def test_every_prefix_of_a_journal_is_readable(tmp_path: Path) -> None:
    """A crash may truncate the file anywhere. An incomplete step belongs to a fault that was never injected."""
    journal = Journal.begin(tmp_path, HEAD)
    head_size = journal.path.stat().st_size
    sizes = []
    for number in range(3):
        journal.add(RemoveFile(f"/file{number}"))
        sizes.append(journal.path.stat().st_size)
    content = journal.path.read_bytes()
    for size in range(head_size, len(content) + 1):
        path = tmp_path / "cut" / f"run-{size}.undo"
        path.parent.mkdir(exist_ok=True)
        path.write_bytes(content[:size])
        (found,) = unfinished(path.parent)
        assert len(found.steps) == sum(whole <= size for whole in sizes)
        resumed = Journal.resume(path)
        resumed.add(RemoveFile("/later"))
        resumed.close()
        (found,) = unfinished(path.parent)
        assert found.steps[-1] == RemoveFile("/later"), "a torn line does not corrupt the next one"
        path.unlink()
    journal.close()


@pytest.mark.parametrize(
    "content", [b"", b"{}\n", b'{"type":"done","number":1}\n', b"\xff\xfe\n", b'{"type":"head"}\n']
)
def test_corrupt_undo_journal_is_an_error(content: bytes, tmp_path: Path) -> None:
    (tmp_path / "x.undo").write_bytes(content)
    with pytest.raises(ConfigError, match="undo journal"):
        unfinished(tmp_path)


def test_a_step_is_on_disk_before_add_returns_even_if_its_owner_is_killed(tmp_path: Path) -> None:
    program = (
        "import os, signal, sys; from pathlib import Path; from dfs.admin.chaos.journal import *;"
        "j = Journal.begin(Path(sys.argv[1]), Head('r', 'c', (), '', 1)); j.add(RemoveFile('/x'));"
        "os.kill(os.getpid(), signal.SIGKILL)"
    )
    done = subprocess.run([sys.executable, "-c", program, str(tmp_path)], check=False, timeout=60)
    assert done.returncode == -9
    (found,) = unfinished(tmp_path)
    assert (found.steps, found.is_alive) == ((RemoveFile("/x"),), False)


def test_undo_continues_after_a_failure_and_keeps_the_failed_step(tmp_path: Path) -> None:
    filler = tmp_path / "filler"
    filler.write_bytes(b"x")
    journal = Journal.begin(tmp_path / "state", HEAD)
    journal.add(RemoveFile(str(filler)))
    journal.add(RunCommand("c1", ("false",)))
    journal.add(ResumeProcess("c2", os.getpid(), 1, "another boot"))  # the start time does not match this process
    failures = undo_all(journal)
    assert len(failures) == 1
    assert "false exited with status 1" in failures[0]
    assert not filler.exists()
    assert [step for _, step in journal.steps] == [RunCommand("c1", ("false",))]
    RemoveFile(str(filler)).undo()  # idempotent
    journal.close()
    assert len(unfinished(tmp_path / "state")) == 1


def test_unwritable_journal_does_not_block_undo(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """If the journal's disk is full, steps still run, but stay pending and run again later."""
    fillers = [tmp_path / name for name in ("one", "two")]
    journal = Journal.begin(tmp_path / "state", HEAD)
    for filler in fillers:
        filler.write_bytes(b"x")
        journal.add(RemoveFile(str(filler)))

    def is_full(fd: int) -> None:
        if stat.S_ISREG(os.fstat(fd).st_mode):
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    with monkeypatch.context() as within:
        within.setattr(os, "fsync", is_full)
        failures = undo_all(journal)
    assert not any(filler.exists() for filler in fillers)
    assert len(failures) == 2
    assert all("cannot write the undo journal" in words for words in failures)
    journal.close()
    (left,) = unfinished(tmp_path / "state")
    again = Journal.resume(left.path)
    assert undo_all(again) == []
    again.close()
    assert unfinished(tmp_path / "state") == []


def test_partial_write_does_not_corrupt_later_lines(
    tmp_path: Path,
) -> None:
    journal = Journal.begin(tmp_path, HEAD)
    journal.add(RemoveFile("/one"))
    limits = resource.getrlimit(resource.RLIMIT_FSIZE)
    before = signal.signal(signal.SIGXFSZ, signal.SIG_IGN)
    resource.setrlimit(resource.RLIMIT_FSIZE, (journal.path.stat().st_size + 10, limits[1]))
    try:
        with pytest.raises(ConfigError, match="cannot write the undo journal"):
            journal.add(RemoveFile("/two"))
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)
        signal.signal(signal.SIGXFSZ, before)
    journal.add(RemoveFile("/three"))
    (found,) = unfinished(tmp_path)
    assert found.steps == (RemoveFile("/one"), RemoveFile("/three"))
    journal.close()


def test_failed_undo_of_one_target_does_not_block_the_others(tmp_path: Path) -> None:
    mark = tmp_path / "c1"
    fault = Fault(0.0, 1.0, KINDS["kill-server"], 0.0, 2)
    injectors = {"c1": ("touch", str(mark)), "c2": ("false",)}
    nodes = [Node(name, False, "", {Action.KILL: _injector(name, words)}) for name, words in injectors.items()]
    journal = Journal.begin(tmp_path / "state", HEAD)
    run = ChaosRun(nodes, [fault], 10.0, 2, journal=journal, say=lambda _at_s, _words: None)
    track = run._tracks[1]
    run._inject(track, fault, ("c1", "c2"))
    run._undo()
    assert mark.exists()
    assert ["false exited with status 1" in words for words in run.run_log.left] == [True]
    assert [step for _, step in journal.steps] == [RunCommand("c2", ("false",))]
    journal.close()


def _injector(name: str, words: tuple[str, ...]) -> Injector:
    return Injector("", lambda: (RunCommand(name, words),), lambda: None)


def test_throw_away_cluster_is_removed_without_restarting_nodes(tmp_path: Path) -> None:
    directory = tmp_path / "cluster"
    directory.mkdir()
    (directory / "data").write_bytes(b"x")
    journal = Journal.begin(tmp_path / "state", HEAD)
    journal.add(RemoveCluster(str(directory), str(directory / "cluster.ini")))
    journal.add(StartNode("m1", str(directory / "cluster.ini")))  # would fail: there is no such file
    assert undo_all(journal) == []
    assert not directory.exists()
    journal.close()
    assert unfinished(tmp_path / "state") == []


def test_undo_steps_describe_themselves() -> None:
    assert "c1" in str(ResumeProcess("c1", 1, 2, "b"))
    assert "systemctl start dfs-chunk@c1" in str(RunCommand("c1", ("systemctl", "start", "dfs-chunk@c1")))
