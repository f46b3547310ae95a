"""A step of the wall clock does not stop the timeouts of a daemon, however Python was built."""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.chaos import clocks

pytestmark = pytest.mark.long

PROGRAM = """
import queue, struct, sys, threading
from dfs.system.clock_steps import follow_clock_steps
from dfs.testing.cluster import wait_until

follow_clock_steps()
counts = {"event": 0, "queue": 0}

def wait_for_event():
    while not threading.Event().wait(0.05):
        counts["event"] += 1

def wait_for_queue():
    while True:
        try:
            queue.SimpleQueue().get(timeout=0.05)
        except queue.Empty:
            counts["queue"] += 1

for wait in (wait_for_event, wait_for_queue):
    threading.Thread(target=wait, daemon=True).start()
for days in (-1, -2):
    wanted = max(counts.values()) + 2
    wait_until(lambda: min(counts.values()) >= wanted, 30, "the waits time out")
    with open(sys.argv[1], "r+b") as offset:
        offset.write(struct.pack("=q", days * 86_400 * 10**9))
wanted = max(counts.values()) + 2
wait_until(lambda: min(counts.values()) >= wanted, 30, "the waits time out")
"""


@pytest.mark.guarantee("One wrong clock is harmless")
@pytest.mark.skipif(not clocks.is_possible(), reason="clock faults require a C compiler and glibc")
def test_waits_time_out_after_the_clock_is_set_back(tmp_path: Path) -> None:
    launcher = clocks.Clocks(tmp_path, ["node"]).launcher("node")
    command = [*launcher, sys.executable, "-c", PROGRAM, tmp_path / "node"]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert (done.returncode, done.stderr) == (0, "")
