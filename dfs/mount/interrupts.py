"""Decides which signals end a request that waits for the cluster.

FUSE's INTERRUPT does not say which signal has arrived, so these functions read the caller's state from /proc.
`dfs.mount.waiting_requests` combines them, and ends a request by replying with EINTR.

The request of a process that is being killed always ends (`is_exiting`). A process that catches the signal may go on,
and many programs would mistake the error for a missing file. So Ctrl-C and a hangup end a request only if it changes
nothing (`changes_nothing`), and only for callers that are known to handle that well (`is_stopping`):

- An interactive shell, which abandons its command line or exits. A script would go on after its trap.
- rsync, which exits.
- Python while it opens a file, because it repeats the call unless the handler raises an exception (PEP 475). It does
  not repeat `stat` or `opendir`, whose errors `os.path.exists` and `glob` hide. Only a daemon that may trace the
  process can tell these calls apart.

The daemon learns of no signal to a process that waits in the kernel, for the page cache or behind another's request.
"""

import os
import signal
from contextlib import suppress
from pathlib import Path
from typing import Final

from dfs.mount.fuse import protocol as k
from dfs.mount.fuse.credentials import proc_status, read_proc

EXITING: Final = 0x4  # PF_EXITING, in the flags of /proc/PID/stat
SHELLS: Final = frozenset({"ash", "bash", "busybox", "csh", "dash", "fish", "ksh", "ksh93", "mksh", "tcsh", "zsh"})
OPENAT: Final = {"x86_64": 257, "aarch64": 56}  # the number of that system call
# A fatal signal usually shows as a pending SIGKILL. It keeps its number if it dumps core or another signal is pending.
_FATAL: Final = frozenset({signal.SIGKILL, signal.SIGTERM, signal.SIGQUIT, signal.SIGINT, signal.SIGHUP})
_STOPPING: Final = frozenset({signal.SIGINT, signal.SIGHUP})  # Ctrl-C and a hangup
_FLAGS_INDEX: Final = 6  # among the fields of /proc/PID/stat that follow the command name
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
        _, _, after_name = read_proc(thread, "stat").rpartition(")")
        flags = int(after_name.split()[_FLAGS_INDEX])
        status = proc_status(thread)
        unhandled = _pending(status) - _signals(status["SigCgt"]) - _signals(status["SigIgn"])
        return bool(flags & EXITING or unhandled & _FATAL)
    except OSError, ValueError, IndexError, KeyError:
        return thread > 0  # it has exited; but 0 stands for any thread outside the daemon's PID namespace


def is_stopping(thread: int) -> bool:
    """Return whether a local thread has yet to handle Ctrl-C or a hangup, and will not ignore the error."""
    with suppress(OSError, ValueError, KeyError):
        if _pending(proc_status(thread)).isdisjoint(_STOPPING):
            return False
        program = _program(thread)
        is_python_opening = program.startswith("python") and _is_opening_file(thread)
        return is_python_opening or program == "rsync" or is_interactive_shell(thread)
    return False


def _is_opening_file(thread: int) -> bool:
    """Return whether a thread is in a call of openat(2) that does not ask for a directory."""
    number, _directory, _path, flags, *_ = read_proc(thread, "syscall").split()
    is_openat = int(number) == OPENAT.get(os.uname().machine)
    return is_openat and not int(flags, base=16) & os.O_DIRECTORY


def is_interactive_shell(thread: int) -> bool:
    """Return whether a thread is a shell that controls jobs: it leads its process group, and ignores SIGTSTP."""
    with suppress(OSError, ValueError, KeyError):
        is_leader = _program(thread) in SHELLS and os.getpgid(thread) == thread
        return is_leader and signal.SIGTSTP in _signals(proc_status(thread)["SigIgn"])
    return False


def name_of(thread: int) -> str:
    """Return the name of a local thread, or "" if it is unknown."""
    try:
        return read_proc(thread, "comm").strip()
    except OSError:
        return ""


def _program(thread: int) -> str:
    """Return the file name of a thread's executable."""
    return Path(f"/proc/{thread}/exe").readlink().name.removesuffix(" (deleted)")


def _pending(status: dict[str, str]) -> set[int]:
    """Return the signals that a thread will get when its system call returns."""
    pending = _signals(status["SigPnd"]) | _signals(status["ShdPnd"])  # for the thread, and for its process
    return pending - _signals(status["SigBlk"])


def _signals(text: str) -> set[int]:
    """Parse a signal mask of /proc/PID/status, whose lowest bit is signal 1."""
    mask = int(text, base=16)
    return {number for number in range(1, mask.bit_length() + 1) if mask & (1 << (number - 1))}
