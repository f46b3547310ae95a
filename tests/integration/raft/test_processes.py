"""Tests that real master processes keep every acknowledged change through SIGKILL and power loss."""

import contextlib
import json
import os
import queue
import random
import signal
import subprocess
import sys
import tempfile
import threading
import time
from pathlib import Path
from typing import Any

import pytest

from dfs.admin.local.ports import free_ports
from tests.support.doubles.synced_disk import lose_power

pytestmark = pytest.mark.full

ROOT = Path(__file__).resolve().parents[3]
PROGRAM = ROOT / "bench" / "scale" / "raft_process.py"
WAIT_S = 60.0
MIRRORED = """
import runpy, sys
from pathlib import Path
from dfs.raft import membership, node
from dfs.raft.storage import checkpoint, journal
from dfs.system import files
from tests.support.doubles.synced_disk import install
mirror, program = sys.argv[1:3]
del sys.argv[:2]
node.CHECKPOINT_ENTRIES = 100  # several checkpoints per round
install(Path(sys.argv[3]), Path(mirror), [checkpoint, files, membership, journal])
runpy.run_path(program, run_name="__main__")
"""


class Process:
    """One Raft node in a child process (bench/scale/raft_process.py), with an optional `mirror` of its synced data."""

    def __init__(self, name: str, peers: str, directory: Path, mirror: Path | None = None) -> None:
        self.name = name
        program = [str(PROGRAM)] if mirror is None else ["-c", MIRRORED, str(mirror), str(PROGRAM)]
        self._answers: queue.SimpleQueue[dict[str, Any]] = queue.SimpleQueue()
        self._child = subprocess.Popen(
            [sys.executable, *program, name, peers, str(directory / name), "0.4,0.8"],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            env={**os.environ, "PYTHONPATH": str(ROOT)},
        )
        self._reader = threading.Thread(target=self._read, daemon=True)
        self._reader.start()
        self.wait("started")

    def _read(self) -> None:
        assert self._child.stdout is not None
        for line in self._child.stdout:
            self._answers.put(json.loads(line))

    def tell(self, line: str) -> None:
        assert self._child.stdin is not None
        self._child.stdin.write(line + "\n")
        self._child.stdin.flush()

    def wait(self, key: str) -> dict[str, Any]:
        """Return the next reply that contains `key`, discarding others such as leadership changes."""
        deadline = time.monotonic() + WAIT_S
        while True:
            answer = self._answers.get(timeout=max(0.1, deadline - time.monotonic()))
            if key in answer:
                return answer

    def ask(self, line: str, key: str) -> dict[str, Any]:
        self.tell(line)
        return self.wait(key)

    def answered(self) -> list[dict[str, Any]]:
        """Return the replies received so far, even if the process is dead."""
        answers = []
        with contextlib.suppress(queue.Empty):
            while True:
                answers.append(self._answers.get_nowait())
        return answers

    def strike(self) -> None:
        self._child.send_signal(signal.SIGKILL)

    def kill(self) -> None:
        self.strike()
        self._child.wait(20)
        self._reader.join(20)
        for pipe in (self._child.stdin, self._child.stdout):
            assert pipe is not None
            pipe.close()


class Masters:
    def __init__(self, directory: Path, *, has_mirrors: bool = False) -> None:
        self._directory, self._has_mirrors = directory, has_mirrors
        self._peers = ",".join(f"m{number}=127.0.0.1:{port}" for number, port in enumerate(free_ports(3), 1))
        self.running: dict[str, Process] = {}

    def start(self, *names: str) -> None:
        for name in names:
            (self._directory / name).mkdir(exist_ok=True)
            self.running[name] = Process(name, self._peers, self._directory, self._mirror(name))

    def _mirror(self, name: str) -> Path | None:
        return self._directory / f"mirror of {name}" if self._has_mirrors else None

    def cut_power(self) -> list[Process]:
        """Kill all masters and discard their unsynced data; return the dead processes, which hold unread replies."""
        dead = list(self.running.values())
        for process in dead:
            process.strike()
        self.kill(*self.running)
        for process in dead:
            mirror = self._mirror(process.name)
            assert mirror is not None
            lose_power(self._directory / process.name, mirror)
        return dead

    def kill(self, *names: str) -> None:
        for name in names:
            self.running.pop(name).kill()

    def leader(self) -> Process:
        deadline = time.monotonic() + WAIT_S
        while time.monotonic() < deadline:
            for process in self.running.values():
                if process.ask("status", "role")["leader"]:
                    return process
            time.sleep(0.02)
        raise AssertionError("no leader")

    def append(self, text: str) -> None:
        """Append a text, retrying until it is acknowledged. An unknown outcome can leave a duplicate."""
        deadline = time.monotonic() + WAIT_S
        while "done" not in self.leader().ask(f"append {text}", "text"):
            assert time.monotonic() < deadline


@pytest.mark.guarantee("Acknowledged writes are durable")
def test_sigkill_of_one_or_all_masters_loses_nothing_acknowledged() -> None:
    with tempfile.TemporaryDirectory(dir="/tmp") as directory:
        masters = Masters(Path(directory))
        try:
            masters.start("m1", "m2", "m3")
            acknowledged: list[str] = []
            for turn in range(3):
                for number in range(20):
                    masters.append(f"{turn}.{number}")
                    acknowledged.append(f"{turn}.{number}")
                name = masters.leader().name
                for number in range(10):  # in flight while the leader dies
                    masters.leader().tell(f"append {turn}.lost.{number}")
                masters.kill(name)
                masters.append(f"{turn}.after")
                acknowledged.append(f"{turn}.after")
                masters.kill(*masters.running)
                masters.start("m1", "m2", "m3")
            masters.append("end")
            deadline = time.monotonic() + WAIT_S
            while True:
                histories = [process.ask("dump", "texts")["texts"] for process in masters.running.values()]
                if "end" in histories[0] and histories[0] == histories[1] == histories[2]:
                    break
                assert time.monotonic() < deadline, "the masters did not converge"
                time.sleep(0.02)
        finally:
            masters.kill(*masters.running)
    kept = [text for text in histories[0] if "lost" not in text]
    assert list(dict.fromkeys(kept)) == [*acknowledged, "end"]


def cut_power_in_mid_load(rounds: int, seed: int) -> None:
    """Cut the power of all masters at random times under load; raise `AssertionError` if a change is lost."""
    rng = random.Random(seed)
    acknowledged: list[str] = []
    with tempfile.TemporaryDirectory(dir="/tmp") as directory:
        masters = Masters(Path(directory), has_mirrors=True)
        try:
            masters.start("m1", "m2", "m3")
            for turn in range(rounds):
                leader = masters.leader()
                for number in range(300):
                    leader.tell(f"append {turn}.{number}")
                enough = rng.randrange(1, 250)
                for _ in range(enough):
                    acknowledged += told_done([leader.wait("text")])
                acknowledged += told_done([answer for dead in masters.cut_power() for answer in dead.answered()])
                masters.start("m1", "m2", "m3")
                masters.append(f"end of {turn}".replace(" ", "_"))
                held = masters.leader().ask("dump", "texts")["texts"]
                missing = [text for text in acknowledged if text not in set(held)]
                assert missing == [], f"acknowledged changes were lost by the power loss in round {turn}"
        finally:
            masters.kill(*masters.running)
    assert len(acknowledged) > rounds, "there was load"


def told_done(answers: list[dict[str, Any]]) -> list[str]:
    return [answer["text"] for answer in answers if "done" in answer]


def test_power_loss_of_all_masters_under_load_loses_nothing_acknowledged() -> None:
    cut_power_in_mid_load(rounds=2, seed=1)
