"""Crash points for daemons: SIGKILL the server immediately before or after a named step.

Usage: `python -m tests.support.chaos.deathtraps DIRECTORY dfs chunk --name c1`. A crash point is armed by a file in
DIRECTORY. The first server to reach the step deletes the file and dies, so each crash point fires once.
"""

import contextlib
import functools
import inspect
import os
import signal
from collections.abc import Callable
from pathlib import Path
from typing import Any

from dfs.chunk.replication.chain import ChunkTransfer
from dfs.chunk.replication.replicator import Replicator
from dfs.chunk.serving.service import ChunkService
from dfs.chunk.storage.volumes.volumes import VolumeSet
from dfs.chunk.storage.writer import FileReplicaWriter
from dfs.chunk.tails.log import TailFile
from dfs.chunk.tails.open_tail import OpenTail
from dfs.chunk.tails.service import TailService
from dfs.master.compaction.compactor import Compactor
from dfs.master.compaction.mover import Mover
from tests.support.chaos.wrapping import run_dfs, words_before, wrapped

_STEPS: dict[str, tuple[type, str]] = {
    "chunk taken": (ChunkTransfer, "run"),
    "piece written": (FileReplicaWriter, "write"),
    "chunk published": (FileReplicaWriter, "publish"),
    "small chunk taken": (ChunkTransfer, "store"),
    "small chunk synced": (VolumeSet, "append"),
    "tail made": (TailService, "_create"),
    "records taken": (OpenTail, "append"),
    "records passed on": (OpenTail, "replicate"),
    "records synced": (TailFile, "append"),
    "tail fenced": (TailService, "_fence"),
    "tail published": (TailService, "_publish"),
    "copy made": (Replicator, "_store_copy"),
    "copy received": (Replicator, "_fetch"),
    "replica read": (ChunkService, "_read"),
    "state surveyed": (Compactor, "_survey"),
    "live bytes copied": (Mover, "_copy"),
    "extents relocated": (Mover, "_relocate"),
    "job committed": (Mover, "_commit"),
}
WRITE = ("chunk taken", "piece written", "chunk published")
SMALL_WRITE = ("small chunk taken", "small chunk synced")
APPEND = ("records taken", "records passed on", "records synced")
SEAL = ("tail fenced", "tail published", "tail made")
COPY = ("copy made", "copy received", "replica read")
MOMENTS = ("before", "after")


def launcher(directory: Path) -> tuple[str, ...]:
    """Return the command prefix that makes a chunk server honour the crash points in `directory`."""
    return wrapped("tests.support.chaos.deathtraps", str(directory))


class CrashPoints:
    """The crash points of a cluster."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        directory.mkdir(exist_ok=True)

    def set(self, moment: str, step: str) -> None:
        """Arm a crash point, which kills the first chunk server that reaches it."""
        assert moment in MOMENTS, moment
        assert step in _STEPS, step
        self._path(moment, step).touch()

    def has_fired(self, moment: str, step: str) -> bool:
        return not self._path(moment, step).exists()

    def crash_if_armed(self, moment: str, step: str) -> None:
        """Kill this process if the crash point is armed. Called in the chunk server."""
        with contextlib.suppress(FileNotFoundError):
            self._path(moment, step).unlink()  # succeeds in only one server
            os.kill(os.getpid(), signal.SIGKILL)

    def _path(self, moment: str, step: str) -> Path:
        return self._directory / f"{moment} {step}"


def _trapped(crash_points: CrashPoints, step: str, method: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(method)
    def work(*given: Any, **named: Any) -> Any:
        crash_points.crash_if_armed("before", step)
        result = method(*given, **named)
        crash_points.crash_if_armed("after", step)
        return result

    @functools.wraps(method)
    async def work_async(*given: Any, **named: Any) -> Any:
        crash_points.crash_if_armed("before", step)
        result = await method(*given, **named)
        crash_points.crash_if_armed("after", step)
        return result

    return work_async if inspect.iscoroutinefunction(method) else work


def main() -> None:
    """Run `dfs` with all crash points installed."""
    directory, *_ = words_before()
    crash_points = CrashPoints(Path(directory))
    for step, (cls, name) in _STEPS.items():
        setattr(cls, name, _trapped(crash_points, step, getattr(cls, name)))
    run_dfs()


if __name__ == "__main__":
    main()
