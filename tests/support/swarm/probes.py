"""Observe write-back in the daemons, cut a mount off, and shorten a recall, all through files.

`patches.py` applies the functions of this module. The files of a mount are next to its mount point.
"""

from __future__ import annotations

import contextlib
import os
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from types import ModuleType
from typing import Any

POINT_VARIABLE = "SWARM_MOUNT_POINT"
RECALLS = "recalls"  # in a run's directory: one byte per recall
SHORT_RECALLS = "short-recalls"  # in a run's directory: a symbolic link to the subtree that `SHORT_RECALL_S` applies to
SHORT_RECALL_S = 1.0
POLL_S = 0.01


class MountProbe:
    """The files of a mount that was started with `launcher`."""

    def __init__(self, point: Path) -> None:
        self.launcher = ("env", f"{POINT_VARIABLE}={point}")
        self.sent = point.with_suffix(".sent")  # one byte per change that was written back
        self.unsent = point.with_suffix(".unsent")  # exists while the queue has changes
        self.cut = point.with_suffix(".cut")  # while it exists, no message reaches or leaves the mount

    @contextlib.contextmanager
    def cut_off(self) -> Iterator[None]:
        self.cut.touch()
        try:
            yield
        finally:
            self.cut.unlink()


def count_of(counter: Path) -> int:
    return counter.stat().st_size if counter.exists() else 0


def _count(counter: Path, count: int) -> None:
    with counter.open("ab") as file:
        file.write(b"." * count)


def observe_queue(module: ModuleType, name: str, argument: None) -> None:
    if POINT_VARIABLE not in os.environ:
        return
    probe, queue = MountProbe(Path(os.environ[POINT_VARIABLE])), getattr(module, name)
    append, remove = queue.append, queue.remove

    def append_and_report(self: Any, *arguments: Any) -> None:
        append(self, *arguments)
        probe.unsent.touch()

    def report_and_remove(self: Any, count: int) -> None:
        _count(probe.sent, count)
        if count == len(self):
            probe.unsent.unlink(missing_ok=True)
        remove(self, count)

    queue.append, queue.remove = append_and_report, report_and_remove


def allow_cuts(module: ModuleType, name: str, argument: None) -> None:
    """Hold requests and replies during a cut, as TCP does. One whose deadline passes meanwhile is lost."""
    if POINT_VARIABLE not in os.environ:
        return
    from dfs.clock import Deadline
    from dfs.errors import DeadlineExceeded

    flag, channel = MountProbe(Path(os.environ[POINT_VARIABLE])).cut, getattr(module, name)

    def wait(self: Any, deadline: Deadline) -> None:
        while flag.exists():
            if deadline.has_passed:
                self.close()
                raise DeadlineExceeded(f"{self.address} is cut off", address=self.address)
            time.sleep(POLL_S)

    def held(transfer: Callable[..., Any]) -> Callable[..., Any]:
        def transfer_later(self: Any, *arguments: Any, **keywords: Any) -> Any:
            deadline = next(one for one in (*arguments, *keywords.values()) if isinstance(one, Deadline))
            wait(self, deadline)
            if (reply := transfer(self, *arguments, **keywords)) is not None:
                wait(self, deadline)
            return reply

        return transfer_later

    channel.send, channel.ask, channel.receive = map(held, (channel.send, channel.ask, channel.receive))


def observe_recalls(module: ModuleType, name: str, argument: str) -> None:
    """Count the recalls, and let those of one subtree time out early. All other mounts keep the long timeout."""
    recalls, link = getattr(module, name), Path(argument, SHORT_RECALLS)
    recall = recalls.recall_directories

    def count_and_recall(self: Any, delegate: bytes) -> None:
        _count(Path(argument, RECALLS), delegate not in self._of_directories)
        recall(self, delegate)
        with contextlib.suppress(FileNotFoundError):
            subtree, pending = link.readlink(), self._of_directories[delegate]
            holders = self._state.parts.delegates.holders
            if any(holder == delegate and Path(path).is_relative_to(subtree) for path, holder in holders.items()):
                pending.waited_s = max(pending.waited_s, module.m.RECALL_TIMEOUT_MS / 1000 - SHORT_RECALL_S)

    recalls.recall_directories = count_and_recall
