"""Runs commands, and the code blocks of the manual, in the namespaces that `run` has entered."""

import contextlib
import os
import re
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path

from dfs.testing.cluster import wait_until

DOCS = Path(__file__).parents[3] / "docs"
SCRATCH = Path("/srv/scratch")
TIMEOUT_S = 400  # for one script; NFS-Ganesha can refuse requests for 90 seconds after it starts


def blocks(page: str, heading: str) -> list[str]:
    """Return the fenced code blocks of a section of a page."""
    section = (DOCS / page).read_text("utf-8").split(f"## {heading}\n")[1].split("\n## ")[0]
    return re.findall(r"^```\w*\n(.*?)^```", section, re.DOTALL | re.MULTILINE)


def sh(script: str, cwd: Path = SCRATCH) -> str:
    """Run a script and return its output. It must succeed."""
    done = subprocess.run(
        ["bash", "-eo", "pipefail", "-c", script],
        cwd=cwd,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        errors="backslashreplace",
        timeout=TIMEOUT_S,
        check=False,
    )
    assert done.returncode == 0, f"{script}\n{done.stdout}"
    return done.stdout.strip()


def wait_for(condition: str) -> None:
    """Wait until a shell command succeeds."""
    wait_until(lambda: sh(f"if {condition}; then echo met; fi").endswith("met"), TIMEOUT_S, condition)


@contextlib.contextmanager
def daemon(command: str, port: int = 0, **streams: int) -> Iterator[subprocess.Popen[str]]:
    """Run a command in the background, and wait until it listens on `port`, if one is given."""
    arguments = ["bash", "-c", f"exec {command}"]
    streams = {"stdin": subprocess.DEVNULL, **streams}
    with subprocess.Popen(arguments, cwd=SCRATCH, text=True, start_new_session=True, **streams) as process:
        try:
            if port:
                wait_for(f"ss -Hltn 'sport = {port}' | grep -q .")
            yield process
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
