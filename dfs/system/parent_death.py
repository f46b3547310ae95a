"""Ties the life of a child process to that of its parent. Linux only."""

import ctypes
import os
import signal
from typing import Final

_PR_SET_PDEATHSIG: Final = 1  # linux/prctl.h
_prctl = ctypes.CDLL(None).prctl  # resolved before any fork, because that takes a lock


def die_with(parent: int) -> None:
    """Have the kernel kill this new process when its parent dies, even by SIGKILL."""
    _prctl(_PR_SET_PDEATHSIG, ctypes.c_ulong(signal.SIGKILL))
    if os.getppid() != parent:
        os._exit(1)
