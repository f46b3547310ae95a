"""System calls for which a Python that was built for older systems, as conda-forge's, has no function."""

from __future__ import annotations

import os
import signal
from typing import Final

_PIDFD_SEND_SIGNAL: Final = 424  # system calls, with the same numbers on all processors
_PIDFD_OPEN: Final = 434
_MFD_CLOEXEC: Final = 1  # linux/memfd.h


def memfd_create(name: str) -> int:
    """Return a new descriptor of empty memory, which no other program inherits."""
    if hasattr(os, "memfd_create"):
        return os.memfd_create(name, os.MFD_CLOEXEC)
    import ctypes  # noqa: PLC0415 - seldom needed

    fd = int(ctypes.CDLL(None, use_errno=True).memfd_create(os.fsencode(name), _MFD_CLOEXEC))
    if fd < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return fd


def pidfd_open(pid: int) -> int:
    """Return a descriptor of that process, which can be read when it has ended."""
    return os.pidfd_open(pid) if hasattr(os, "pidfd_open") else _system_call(_PIDFD_OPEN, pid, 0)


def pidfd_send_signal(pidfd: int, number: signal.Signals) -> None:
    """Signal the process of a descriptor, and never another one that has its number by now."""
    if hasattr(signal, "pidfd_send_signal"):
        signal.pidfd_send_signal(pidfd, number)
    else:
        _system_call(_PIDFD_SEND_SIGNAL, pidfd, number, 0, 0)


def _system_call(*words: int) -> int:
    """Ask the kernel for what this Python has no function for; raise its `OSError`."""
    import ctypes  # noqa: PLC0415 - seldom needed

    done = int(ctypes.CDLL(None, use_errno=True).syscall(*map(ctypes.c_long, words)))
    if done < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return done
