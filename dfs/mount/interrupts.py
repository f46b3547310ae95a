"""Decides which signals end a request that waits for the cluster.

A process that is being killed always gets its reply. Ctrl-C and a closed terminal also end a request that changes
nothing. No other signal does, because many programs take any error for a missing file.

A program can catch those two signals and go on, too. A shell script that catches them therefore keeps waiting. Other
programs cannot be told from those that stop, so they may not overwrite a file right after the error (`Misled`).

No signal reaches a process that waits in the kernel, for the page cache or behind another process's request.
"""

from __future__ import annotations

import os
import signal
import time
from contextlib import suppress
from pathlib import Path
from typing import Final

from dfs.mount.fuse import protocol as k

EXITING: Final = 0x4  # PF_EXITING, in the flags of /proc/PID/stat
GOING_ON_S: Final = 1.0  # a request within this time of the previous reply continues the same work
SHELLS: Final = frozenset({"ash", "bash", "busybox", "csh", "dash", "fish", "ksh", "ksh93", "mksh", "tcsh", "zsh"})
_TERMINALS: Final = ("/dev/pts/", "/dev/tty")
_READING: Final = frozenset(
    {k.Lookup, k.GetAttributes, k.ReadLink, k.OpenDirectory, k.ReadDirectory}
    | {k.Read, k.Seek, k.StatFs, k.GetXattr, k.ListXattr}
)


def changes_nothing(body: k.Body) -> bool:
    """Return whether a request only reads."""
    if isinstance(body, k.Open):
        return body.flags & (os.O_ACCMODE | os.O_TRUNC) == os.O_RDONLY
    return type(body) in _READING


def is_exiting(thread: int) -> bool:
    """Return whether a local thread is being killed or has exited."""
    try:
        flags = int(_read(thread, "stat").rpartition(")")[2].split()[6])
        return bool(flags & EXITING) or signal.SIGKILL in _pending(_status(thread))  # set for every fatal signal
    except (OSError, ValueError, IndexError, KeyError):
        return thread > 0


def is_asked_to_stop(thread: int) -> bool:
    """Return whether a local thread has yet to handle Ctrl-C or the loss of its terminal, and is no shell script."""
    with suppress(OSError, ValueError, KeyError):
        pending = _pending(_status(thread))
        if signal.SIGINT in pending or (signal.SIGHUP in pending and _has_terminal(thread)):
            return not _is_shell(thread) or _controls_jobs(thread)
    return False


def _has_terminal(thread: int) -> bool:
    """Return whether a standard stream is a terminal, even a closed one. To a daemon, SIGHUP means "reload"."""
    return any(os.path.realpath(f"/proc/{thread}/fd/{number}").startswith(_TERMINALS) for number in range(3))


def _is_shell(thread: int) -> bool:
    return Path(os.path.realpath(f"/proc/{thread}/exe")).name.removesuffix(" (deleted)") in SHELLS


def _controls_jobs(thread: int) -> bool:
    """Return whether a shell is interactive: it leads its process group, and ignores SIGTSTP."""
    with suppress(OSError, ValueError, KeyError):
        return os.getpgid(thread) == thread and signal.SIGTSTP in _signals(int(_status(thread)["SigIgn"], 16))
    return False


def _pending(status: dict[str, str]) -> set[int]:
    """Return the signals that a thread will get when its system call returns."""
    return _signals((int(status["SigPnd"], 16) | int(status["ShdPnd"], 16)) & ~int(status["SigBlk"], 16))


def _signals(mask: int) -> set[int]:
    return {number for number in range(1, mask.bit_length() + 1) if mask >> (number - 1) & 1}


def _status(thread: int) -> dict[str, str]:
    lines = (line.partition(":") for line in _read(thread, "status").splitlines())
    return {name: value for name, _, value in lines}


def _read(thread: int, name: str) -> str:
    return Path(f"/proc/{thread}/{name}").read_text(encoding="utf-8", errors="replace")


class Misled:
    """The threads that have gone on without a pause since a signal ended their request. Thread-safe.

    Such a thread may believe that a file does not exist, as after `os.path.exists`.
    """

    def __init__(self) -> None:
        self.replied_s: dict[int, float] = {}  # by thread: when it last got a reply

    def add(self, thread: int) -> None:
        """Record that a thread gets an error, or a later reply."""
        self.replied_s[thread] = time.monotonic()

    def is_going_on(self, thread: int) -> bool:
        """Return whether a new request is by such a thread. Call `add` with its reply."""
        return time.monotonic() - self.replied_s.pop(thread, -GOING_ON_S) < GOING_ON_S

    def expire(self) -> None:
        """Forget the threads that have paused or exited."""
        for thread, replied_s in tuple(self.replied_s.items()):
            if time.monotonic() - replied_s >= GOING_ON_S:
                self.replied_s.pop(thread, None)


def must_fail(body: k.Body, thread: int) -> bool:
    """Return whether a request of a thread that is going on must fail.

    That holds if it can destroy the content of a file. It also holds for the reads of an interactive shell, which
    makes several more calls before it acts on the signal.
    """
    if changes_nothing(body):
        return _is_shell(thread) and _controls_jobs(thread)
    return isinstance(body, k.Open | k.Rename)
