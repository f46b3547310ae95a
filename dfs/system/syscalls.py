"""Wrappers for system calls that are missing from Python builds for older systems, such as conda-forge's."""

import os
import signal
from typing import Final

_PIDFD_SEND_SIGNAL: Final = 424  # these system call numbers are the same on all supported architectures
_PIDFD_OPEN: Final = 434
_MFD_CLOEXEC: Final = 1  # linux/memfd.h


def memfd_create(name: str) -> int:
    """Create an empty in-memory file and return its close-on-exec file descriptor."""
    if hasattr(os, "memfd_create"):
        return os.memfd_create(name, os.MFD_CLOEXEC)
    import ctypes  # noqa: PLC0415 - seldom needed

    fd = int(ctypes.CDLL(None, use_errno=True).memfd_create(os.fsencode(name), _MFD_CLOEXEC))
    if fd < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return fd


def pidfd_open(pid: int) -> int:
    """Return a pidfd for a process. It becomes readable when the process exits."""
    return os.pidfd_open(pid) if hasattr(os, "pidfd_open") else _system_call(_PIDFD_OPEN, pid, 0)


def pidfd_send_signal(pidfd: int, number: signal.Signals) -> None:
    """Send a signal through a pidfd, which is safe against PID reuse."""
    if hasattr(signal, "pidfd_send_signal"):
        signal.pidfd_send_signal(pidfd, number)
    else:
        _system_call(_PIDFD_SEND_SIGNAL, pidfd, number, 0, 0)


def _system_call(*words: int) -> int:
    """Make a raw system call, given its number and arguments; raise `OSError` on failure."""
    import ctypes  # noqa: PLC0415 - seldom needed

    done = int(ctypes.CDLL(None, use_errno=True).syscall(*map(ctypes.c_long, words)))
    if done < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return done
