"""The kernel's boot ID, which all processes of a machine share until it restarts."""

from __future__ import annotations

import functools
from pathlib import Path
from typing import Final

BOOT_ID_FILE: Final = Path("/proc/sys/kernel/random/boot_id")


@functools.cache
def boot_id() -> str:
    """Return the boot ID, or "" if it cannot be read."""
    try:
        return BOOT_ID_FILE.read_text(encoding="ascii").strip()
    except OSError:
        return ""
