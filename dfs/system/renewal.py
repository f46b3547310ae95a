"""How a daemon takes in what was missing at its start and has come since: its real address, or a disk."""

from __future__ import annotations

import os
import sys
from typing import NoReturn


def begin_anew() -> NoReturn:
    """Become the same program once more, with the same process number: whoever watches this process sees no end.

    All that must not be open twice has to be closed before.
    """
    os.execv(sys.executable, [sys.executable, *sys.orig_argv[1:]])  # noqa: S606 - this program
