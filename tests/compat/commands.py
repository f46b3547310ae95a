"""Runs many `dfs` commands cheaply by forking each from a server process that has already imported the code.

A command sees the same arguments, standard streams, environment and working directory as the installed one, and returns
the same exit code. The server can load another checkout (`tree`), such as an older release.
"""

from __future__ import annotations

import contextlib
import gc
import importlib
import json
import os
import pkgutil
import shutil
import signal
import subprocess
import sys
import tempfile
import traceback
from pathlib import Path
from types import TracebackType
from typing import Any

ROOT = Path(__file__).parent.parent.parent
CALL_TIMEOUT_S = 90
STREAMS = ("in", "out", "err")


class Commands:
    """A context manager that runs commands against `cluster_ini` with a private home directory. Not thread-safe."""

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
        self._process = subprocess.Popen(
            [sys.executable, "-P", __file__, str(self._folder)],
            env=self.environment,
            cwd=self._folder,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
        )

    def __enter__(self) -> Commands:
        return self

    def __exit__(self, kind: type[BaseException] | None, _: BaseException | None, __: TracebackType | None) -> None:
        self._process.communicate()
        shutil.rmtree(self._folder, ignore_errors=True)

    def run(
        self, *words: str | Path, stdin: bytes = b"", cwd: Path | None = None
    ) -> subprocess.CompletedProcess[bytes]:
        """Run `dfs` with these arguments. A nonzero exit code does not raise."""
        assert self._process.stdin is not None
        assert self._process.stdout is not None
        (self._folder / "in").write_bytes(stdin)
        asked = {"words": [str(word) for word in words], "cwd": str(cwd or self._folder)}
        self._process.stdin.write(json.dumps(asked).encode() + b"\n")
        self._process.stdin.flush()
        code = int(self._process.stdout.readline())
        out, err = ((self._folder / name).read_bytes() for name in STREAMS[1:])
        return subprocess.CompletedProcess(asked["words"], code, out, err)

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


# --- the fork server ----------------------------------------------------------------------------------------


def serve(directory: Path) -> None:
    """Read one request (arguments and working directory) per line of stdin, and print each exit code."""
    main = importlib.import_module("dfs.cli.main").main
    for package in ("dfs.cli", "dfs.client"):
        for module in pkgutil.walk_packages(importlib.import_module(package).__path__, f"{package}."):
            with contextlib.suppress(ImportError):
                importlib.import_module(module.name)
    gc.freeze()
    for line in sys.stdin:
        asked = json.loads(line)
        child = os.fork()
        if not child:
            call(main, directory, asked["words"], asked["cwd"])
        print(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]), flush=True)  # noqa: T201 - the reply


def call(main: Any, directory: Path, words: list[str], cwd: str) -> None:
    """Run the command in the forked child and exit."""
    code: object = 1
    signal.alarm(CALL_TIMEOUT_S)
    try:
        for number, name in enumerate(STREAMS):
            file = os.open(directory / name, os.O_RDWR | os.O_CREAT | (os.O_TRUNC if number else 0), 0o600)
            os.dup2(file, number)
            os.close(file)
        sys.stdin, sys.stdout, sys.stderr = open(0), open(1, "w"), open(2, "w", buffering=1)  # noqa: SIM115
        os.chdir(cwd)
        sys.argv = ["dfs", *words]
        code = main()
    except SystemExit as error:
        code = error.code
    except BaseException:  # noqa: BLE001 - top level of the child process
        traceback.print_exc()
    finally:
        with contextlib.suppress(OSError):
            sys.stdout.flush()
        os._exit(code if isinstance(code, int) else 1 if code else 0)


if __name__ == "__main__":
    serve(Path(sys.argv[1]))
