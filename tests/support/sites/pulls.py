"""Control a `dfs snapshot pull` process at the target site, which runs under stepped_cli.py."""

import json
import socket
import subprocess
import sys
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

from tests.support.sites.clusters import COMMAND_TIMEOUT_S, Sites


class Step(NamedTuple):
    """A point at which a pull can pause: "before" or "during" its nth request of one type to one site."""

    phase: str
    site: str
    request: str
    number: int = 1

    def __str__(self) -> str:
        return "-".join(map(str, self))


class Pull:
    """A context manager for one process, which waits at each step until this object resumes it."""

    def __init__(self, sites: Sites, *arguments: str) -> None:
        target = sites.target
        self._source_address = sites.source.address
        self._counts = Counter[tuple[str, str, str]]()
        self._is_paused = False
        self._stdout, self._stderr = target.cluster.folder / "pull.out", target.cluster.folder / "pull.err"
        self._socket, inherited = socket.socketpair()
        self._socket.settimeout(COMMAND_TIMEOUT_S)
        self._lines = self._socket.makefile("r", encoding="utf-8")
        command = [*target.launcher, sys.executable, "-P", "-Xutf8", str(Path(__file__).with_name("stepped_cli.py"))]
        command += [str(inherited.fileno()), "snapshot", "pull", "--json", "--config", str(target.cluster.config_path)]
        with inherited, self._stdout.open("wb") as stdout, self._stderr.open("wb") as stderr:
            self.process = subprocess.Popen(
                [*command, *arguments], env=target.environ, stdout=stdout, stderr=stderr, pass_fds=[inherited.fileno()]
            )

    def __enter__(self) -> Pull:
        return self

    def __exit__(self, *_: object) -> None:
        self.kill()
        self._lines.close()
        self._socket.close()

    @property
    def errors(self) -> str:
        return self._stderr.read_text(encoding="utf-8", errors="replace")

    def run_until(self, is_wanted: Callable[[Step], bool]) -> Step | None:
        """Pause at the next wanted step and return it. Return None if the process exits first."""
        while line := self._next_line():
            phase, request, address = line.split(maxsplit=2)
            kind = phase, "source" if f"{self._source_address}:" in address else "target", request
            self._counts[kind] += 1
            if is_wanted(step := Step(*kind, self._counts[kind])):
                return step
        return None

    def resume(self) -> None:
        """Let the process continue to its next step, without waiting for it."""
        if self._is_paused:
            self._is_paused = False
            self._socket.sendall(b".")

    def finish(self) -> int:
        """Run to the end, and return the exit code."""
        self.run_until(lambda _: False)
        code = self.process.wait(COMMAND_TIMEOUT_S)
        print(f"exit code {code} after {self._counts.total()} steps:", *self._stdout.read_text("utf-8").split())
        print(self.errors, end="")
        assert "Traceback" not in self.errors
        return code

    def result(self) -> dict[str, Any]:
        """Run to the end, assert success, and return the JSON output."""
        assert self.finish() == 0, self.errors
        return json.loads(self._stdout.read_bytes())

    def kill(self) -> int:
        self.process.kill()
        return self.process.wait()

    def _next_line(self) -> str:
        try:
            self.resume()
            line = self._lines.readline()
        except ConnectionError:  # the process has exited with a paused thread
            line = ""
        self._is_paused = bool(line)
        return line
