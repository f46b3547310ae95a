"""Runs many `dfs` commands cheaply, by forking them. They can use another `tree`, such as an older release."""

import json
import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path
from types import TracebackType
from typing import Any

from tests.support.forking import ForkServer

ROOT = Path(__file__).parent.parent.parent
CALL_TIMEOUT_S = 90


class Commands:
    """A context manager that runs commands against `cluster_ini` with a private home directory."""

    def __init__(self, cluster_ini: Path, tree: Path = ROOT) -> None:
        self.cluster_ini = cluster_ini
        self._folder = Path(tempfile.mkdtemp(prefix="dfs-user-"))
        kept = {name: value for name, value in os.environ.items() if not name.startswith(("DFS_", "XDG_"))}
        self.environment = {
            **kept,
            "HOME": str(self._folder),
            "DFS_CONFIG": str(cluster_ini),
            "DFS_SETTINGS": str(self._folder / "metadata.json"),
            "PYTHONPATH": str(tree),
        }
        self._server = ForkServer(self.environment)

    def __enter__(self) -> Commands:
        self._server.__enter__()
        return self

    def __exit__(self, kind: type[BaseException] | None, _: BaseException | None, __: TracebackType | None) -> None:
        self._server.__exit__()
        shutil.rmtree(self._folder, ignore_errors=True)

    def run(
        self, *words: str | Path, stdin: bytes = b"", cwd: Path | None = None
    ) -> subprocess.CompletedProcess[bytes]:
        """Run `dfs` with these arguments. A nonzero exit code does not raise."""
        arguments = [str(word) for word in words]
        done = subprocess.run(
            [sys.executable, "-P", "-m", "dfs", *arguments],
            input=stdin,
            capture_output=True,
            cwd=cwd or self._folder,
            env=self.environment,
            timeout=CALL_TIMEOUT_S,
            check=False,
        )
        return subprocess.CompletedProcess(arguments, done.returncode, done.stdout, done.stderr)

    def do(self, *words: str | Path, stdin: bytes = b"", cwd: Path | None = None) -> bytes:
        """Run a command that must succeed and return its stdout."""
        done = self.run(*words, stdin=stdin, cwd=cwd)
        assert done.returncode == 0, f"dfs {summary(done)}"
        return done.stdout

    def json(self, *words: str) -> Any:
        """Run a command with --json and return the parsed output."""
        place = words.index("--") if "--" in words else len(words)
        return json.loads(self.do(*words[:place], "--json", *words[place:]))


def summary(done: subprocess.CompletedProcess[bytes]) -> str:
    """Summarize a command, its exit code and its last output lines on one line."""
    lines = (done.stderr or done.stdout).decode(errors="replace").strip().splitlines()
    return f"{' '.join(done.args)[:200]}: exit code {done.returncode}: {' | '.join(lines[-4:])[:600]}"
