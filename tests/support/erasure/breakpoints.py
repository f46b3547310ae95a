"""Hold a conversion at one of its steps, so that a test can kill any daemon at exactly that point.

Usage: `python -m tests.support.erasure.breakpoints DIRECTORY dfs chunk --name c1`. The task or thread that reaches a
step waits while DIRECTORY has a file of that name. The rest of its daemon keeps running.
"""

import asyncio
import contextlib
import sys
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from tests.support.chaos.wrapping import run_dfs, words_before, wrapped

STEPS = (
    *("before FetchReplica", "after FetchReplica"),  # in the chunk server that answers the request
    *("before EncodeParity", "during EncodeParity", "after EncodeParity"),
    *("before VerifyGroup", "after VerifyGroup"),
    *("before FormGroups", "after FormGroups"),  # in the leader
    "before backup",
    *("before TrimReplicas", "after TrimReplicas"),
)
POLL_S = 0.01


class Breakpoints:
    def __init__(self, directory: Path) -> None:
        directory.mkdir(exist_ok=True)
        self.launcher = wrapped("tests.support.erasure.breakpoints", str(directory))
        self._directory, self._reached, self._requests = directory, directory / "reached", directory / "requests"

    @contextlib.contextmanager
    def holding(self, step: str) -> Iterator[None]:
        assert step in STEPS, step
        self._reached.unlink(missing_ok=True)
        (self._directory / step).touch()
        try:
            yield
        finally:
            (self._directory / step).unlink()

    def is_reached(self) -> bool:
        return self._reached.exists()

    def last_request(self, kind: str) -> tuple[str, list[str]]:
        """Return the name of the server that last got such a request, and the addresses of its sources."""
        lines = [line.split() for line in self._requests.read_text().splitlines() if line.startswith(kind)]
        return lines[-1][1], lines[-1][2:]

    # --- in the daemons

    def record_request(self, *words: str) -> None:
        with self._requests.open("a") as file:
            file.write(" ".join(words) + "\n")

    def wait(self, step: str) -> None:
        if (self._directory / step).exists():
            self._reached.touch()
        while (self._directory / step).exists():
            time.sleep(POLL_S)

    async def wait_async(self, step: str) -> None:
        if (self._directory / step).exists():
            await asyncio.to_thread(self.wait, step)


def _patch_chunk_server(points: Breakpoints, name: str) -> None:
    from dfs.chunk.serving.groups import Conversions
    from dfs.chunk.storage.writer import FileReplicaWriter

    answer, write, current = Conversions.answer, FileReplicaWriter.write, threading.local()

    def held_answer(self: Any, request: Any, *arguments: Any, **keywords: Any) -> Any:
        current.kind = kind = type(request).__name__
        members = [request.order] if kind == "FetchReplica" else request.group.data
        points.record_request(kind, name, *(address for member in members for address in member.sources))
        try:
            points.wait(f"before {kind}")
            reply = answer(self, request, *arguments, **keywords)
            points.wait(f"after {kind}")
            return reply
        finally:
            del current.kind

    def held_write(*arguments: Any) -> None:
        write(*arguments)
        if hasattr(current, "kind"):
            points.wait(f"during {current.kind}")

    Conversions.answer, FileReplicaWriter.write = held_answer, held_write


def _patch_master(points: Breakpoints) -> None:
    from dfs.master.backup.coordinator import BackupCoordinator
    from dfs.master.leadership import Leadership

    propose, take = Leadership.propose_or_raise, BackupCoordinator._take

    async def held_propose(self: Any, command: Any) -> Any:
        await points.wait_async(f"before {type(command).__name__}")
        reply = await propose(self, command)
        await points.wait_async(f"after {type(command).__name__}")
        return reply

    async def held_take(self: Any, reason: Any) -> None:
        if self._reports.is_backup_wanted():
            await points.wait_async("before backup")
        await take(self, reason)

    Leadership.propose_or_raise, BackupCoordinator._take = held_propose, held_take
    BackupCoordinator._may_start = lambda *_: True  # the pause between backups would dominate a test's duration


def main() -> None:
    points, name = Breakpoints(Path(words_before()[0])), sys.argv[sys.argv.index("--name") + 1]
    if name.startswith("m"):
        _patch_master(points)
    else:
        _patch_chunk_server(points, name)
    run_dfs()


if __name__ == "__main__":
    main()
