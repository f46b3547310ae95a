"""Observe write-back, cut a mount off or slow it, shorten a recall and fill the disks, all through files.

`patches.py` applies the functions of this module. The files of a mount are next to its mount point.
"""

import contextlib
import os
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from types import ModuleType
from typing import Any

POINT_VARIABLE = "SWARM_MOUNT_POINT"
RECALLS = "recalls"  # in a run's directory: one byte per recall
SHORT_RECALLS = "short-recalls"  # in a run's directory: files named SUBTREE=SECONDS, for directories below the root
FULL = "full"  # while a run's directory has this file, no chunk server has free space
SHORT_RECALL_S = 1.0
POLL_S = 0.01


class MountProbe:
    """The files of a mount that was started with `launcher`."""

    def __init__(self, point: Path) -> None:
        self.launcher = ("env", f"{POINT_VARIABLE}={point}")
        self.sent = point.with_suffix(".sent")  # one byte per change that was written back
        self.unsent = point.with_suffix(".unsent")  # exists while the queue has changes
        self.cut = point.with_suffix(".cut")  # while it exists, no message reaches or leaves the mount
        self.rate = point.with_suffix(".rate")  # a symbolic link to the bits per second at which the mount sends data

    @contextlib.contextmanager
    def slowed(self, rate: int) -> Iterator[None]:
        self.rate.symlink_to(str(rate))
        try:
            yield
        finally:
            self.rate.unlink()

    def cut_off(self) -> contextlib.AbstractContextManager[None]:
        return _flag(self.cut)


@contextlib.contextmanager
def _flag(path: Path) -> Iterator[None]:
    path.touch()
    try:
        yield
    finally:
        path.unlink()


def short_recalls(directory: Path, subtree: str, timeout_s: float) -> contextlib.AbstractContextManager[None]:
    """Shorten the recall timeout of a directory below the root. All others keep the long one."""
    (directory / SHORT_RECALLS).mkdir(exist_ok=True)
    return _flag(directory / SHORT_RECALLS / f"{subtree.removeprefix('/')}={timeout_s}")


def full_disks(directory: Path) -> contextlib.AbstractContextManager[None]:
    return _flag(directory / FULL)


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
    """Hold requests and replies during a cut, as TCP does. One whose deadline passes meanwhile is lost.

    Of a read, only the reply is held. Its request has a long deadline, and TCP would accept it at once.
    """
    if POINT_VARIABLE not in os.environ:
        return
    from dfs.errors import DeadlineExceeded
    from dfs.net.messages import ReadChunk, ReadRanges
    from dfs.runtime.clock import Deadline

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
            if not (arguments and isinstance(arguments[0], ReadChunk | ReadRanges)):
                wait(self, deadline)
            if (reply := transfer(self, *arguments, **keywords)) is not None:
                wait(self, deadline)
            return reply

        return transfer_later

    channel.send, channel.ask, channel.receive = map(held, (channel.send, channel.ask, channel.receive))


def allow_slow_links(module: ModuleType, name: str, argument: None) -> None:
    """Delay each payload by its time on a link that all connections of the mount share."""
    if POINT_VARIABLE not in os.environ:
        return
    rate, channel, link = MountProbe(Path(os.environ[POINT_VARIABLE])).rate, getattr(module, name), threading.Lock()
    send, send_bytes = channel.send, channel.send_bytes

    def transmit(data: Any) -> None:
        with contextlib.suppress(FileNotFoundError), link:
            time.sleep(8 * len(data) / int(str(rate.readlink())))

    def send_slowly(self: Any, *arguments: Any, **keywords: Any) -> None:
        if payload := keywords.get("payload"):
            transmit(payload)
        send(self, *arguments, **keywords)

    def send_bytes_slowly(self: Any, data: Any, deadline: Any) -> None:
        transmit(data)
        send_bytes(self, data, deadline)

    channel.send, channel.send_bytes = send_slowly, send_bytes_slowly


def allow_full_disks(module: ModuleType, name: str, argument: str) -> None:
    measure, flag = getattr(module, name), Path(argument, FULL)
    setattr(module, name, lambda path: module.Space(measure(path).capacity, 0) if flag.exists() else measure(path))


def observe_recalls(module: ModuleType, name: str, argument: str) -> None:
    """Count the recalls, and speed up the timers of those that `short_recalls` names."""
    recalls = getattr(module, name)
    recall, run_once = recalls.recall_directories, recalls.run_once

    def count_and_recall(self: Any, delegate: bytes, **options: Any) -> None:
        _count(Path(argument, RECALLS), delegate not in self._of_directories)
        recall(self, delegate, **options)

    def hurry_and_run(self: Any) -> Any:
        speeds = {}
        for subtree, timeout_s in (flag.name.split("=") for flag in Path(argument, SHORT_RECALLS).glob("*")):
            for path, holder in self._state.parts.delegates.holders.items():
                if Path(path).is_relative_to(f"/{subtree}"):
                    speeds[holder] = max(speeds.get(holder, 1), module.m.RECALL_TIMEOUT_MS / 1000 / float(timeout_s))
        for delegate, pending in self._of_directories.items():
            if delegate in speeds and (timer := pending.awaited) is not None:
                timer.waited_s += (speeds[delegate] - 1) * min(time.monotonic() - timer.checked_s, module.STEP_MAX_S)
        return run_once(self)

    recalls.recall_directories, recalls.run_once = count_and_recall, hurry_and_run
