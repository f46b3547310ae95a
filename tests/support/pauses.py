"""Finds the daemons that this process has started, directly or not, and pauses them with SIGSTOP."""

import contextlib
import ctypes
import os
import re
import signal
import time
from collections import defaultdict
from pathlib import Path
from typing import Final, NamedTuple

from dfs.admin.local.process import ProcessIdentity
from dfs.runtime.clock import Deadline

POLL_S: Final = 0.002
PR_SET_CHILD_SUBREAPER: Final = 36
DAEMON: Final = re.compile(
    r"(?:-m |/)dfs (?:master|chunk|mount|s3|web)\b(?: --name \S+)?|-m dfs\.mount\.\w+|/mount\.dfs\b"
)


def adopt_orphans(*, is_enabled: bool = True) -> None:
    """Keep daemons among this process's descendants when their parent exits. The caller must reap them."""
    if ctypes.CDLL(None, use_errno=True).prctl(PR_SET_CHILD_SUBREAPER, int(is_enabled), 0, 0, 0):
        raise OSError(ctypes.get_errno(), "cannot become a subreaper")


def own_daemons() -> dict[ProcessIdentity, str]:
    """Return the masters, chunk servers, gateways and mount daemons among this process's descendants, with names."""
    children = defaultdict(list)
    for stat in Path("/proc").glob("[0-9]*/stat"):
        with contextlib.suppress(OSError):  # it has exited
            fields = stat.read_bytes().rpartition(b")")[2].split()
            children[int(fields[1])].append((int(stat.parent.name), int(fields[19])))
    found, waiting = {}, children.pop(os.getpid(), [])
    while waiting:
        pid, start_ticks = waiting.pop()
        waiting += children.pop(pid, [])
        with contextlib.suppress(OSError):
            command = Path(f"/proc/{pid}/cmdline").read_bytes().replace(b"\0", b" ").decode(errors="replace")
            process = ProcessIdentity.of(pid)
            if (match := DAEMON.search(command)) and process is not None and process.start_ticks == start_ticks:
                found[process] = match[0].removeprefix("-m ").removeprefix("/")
    return found


class Stop(NamedTuple):
    """Whether a process is stopped, and whether a SIGSTOP is pending. One sent to a stopped process stays pending."""

    is_stopped: bool
    is_pending: bool

    @classmethod
    def of(cls, process: ProcessIdentity) -> Stop:
        with contextlib.suppress(OSError):  # it has exited
            status = Path(f"/proc/{process.pid}/status").read_text(errors="replace")
            fields = dict(line.partition(":\t")[::2] for line in status.splitlines())
            if process.is_running:
                return cls(fields["State"][0] == "T", bool(int(fields["ShdPnd"], 16) >> (signal.SIGSTOP - 1) & 1))
        return cls(False, False)


def pause(process: ProcessIdentity, pause_s: float) -> None:
    """Stop a process and resume it after `pause_s`, unless a test stops it too, before or meanwhile.

    The kernel merges two SIGSTOP signals that arrive before the process runs, so one sent in that instant is missed.
    """
    if any(Stop.of(process)) or not process.send(signal.SIGSTOP):
        return
    deadline, was_stopped = Deadline.after(pause_s), False
    while True:
        now = Stop.of(process)
        if (now.is_stopped and now.is_pending) or (was_stopped and not now.is_stopped):
            return  # a test has stopped it and will resume it, or has resumed it already
        if deadline.has_passed:
            process.send(signal.SIGCONT)
            return
        was_stopped = now.is_stopped
        time.sleep(POLL_S)


def start_pause(process: ProcessIdentity, pause_s: float) -> int:
    """Run `pause` in a child with its own session, which finishes even if this process is killed. Return its PID."""
    if child := os.fork():
        return child
    try:
        signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
        os.setsid()
        pause(process, pause_s)
    finally:
        os._exit(0)
