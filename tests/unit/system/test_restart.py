"""Tests for restarting a daemon in place."""

import subprocess
import sys

PROGRAM = """
import os, sys
from dfs.system.restart import restart_in_place
print(os.getpid(), sys.argv[1:], flush=True)
if "DFS_TEST_LIFE" not in os.environ:
    os.environ["DFS_TEST_LIFE"] = "second"
    restart_in_place()
"""


def test_reexec_keeps_the_pid_and_arguments() -> None:
    command = [sys.executable, "-P", "-c", PROGRAM, "--name", "c 1"]
    done = subprocess.run(command, capture_output=True, text=True, check=True)
    first, second = done.stdout.splitlines()
    assert first == second
    assert first.endswith("['--name', 'c 1']")
