"""Run a daemon inside a wrapper module that patches dfs first."""

import runpy
import sys


def wrapped(module: str, *own: str) -> tuple[str, ...]:
    """Return the command prefix that runs a daemon inside `module`, passing the arguments `own` to that module."""
    return (sys.executable, "-P", "-m", module, *own)


def words_before() -> list[str]:
    """Return the arguments before `dfs`: those for the wrapper, followed by the daemon's interpreter command."""
    return sys.argv[1 : sys.argv.index("dfs")]


def run_dfs() -> None:
    """Run `dfs` in this process with the arguments that follow the first `dfs` argument."""
    sys.argv = sys.argv[sys.argv.index("dfs") :]
    runpy.run_module("dfs", run_name="__main__", alter_sys=True)
