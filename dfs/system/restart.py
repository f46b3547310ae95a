"""Restart a daemon in place, to pick up an address or a disk that was unavailable at startup."""

import os
import sys
from typing import NoReturn


def restart_in_place() -> NoReturn:
    """Re-execute this program with the same arguments. The PID is kept, so a supervisor sees no exit.

    The caller must first close everything that cannot be opened twice.
    """
    os.execv(sys.executable, [sys.executable, *sys.orig_argv[1:]])  # noqa: S606 - runs this same program
