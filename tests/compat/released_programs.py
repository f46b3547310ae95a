"""Runs the programs in tests/compat/programs, which follow the manual of the last release."""

import subprocess
import sys
from pathlib import Path

from tests.compat.commands import Commands

PROGRAM_WAIT_S = 100


def check_program_works(dfs: Commands, cluster_ini: Path, program: Path) -> None:
    """Run a program with the library that `dfs` uses."""
    done = subprocess.run(
        [sys.executable, "-P", program, cluster_ini, f"/{program.stem}"],
        env=dfs.environment,
        capture_output=True,
        text=True,
        timeout=PROGRAM_WAIT_S,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr
