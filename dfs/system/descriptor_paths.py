"""Paths that name an open file descriptor, such as /dev/stdout."""

from __future__ import annotations

import os
import re
from pathlib import Path
from typing import Final

_SYMLINKS_MAX: Final = 40  # as in the kernel's path resolution
_DESCRIPTOR_DIRECTORY: Final = re.compile(r"/dev/fd|/proc/(\d+)(?:/task/\d+)?/fd")  # macOS, Linux


def descriptor_entry(target: Path) -> tuple[int, bool] | None:
    """Return (descriptor, whether it is this process's) if `target` leads to one, as /dev/stdout and /dev/fd/3 do.

    `realpath` cannot be used, because it also follows the descriptor's link in /proc to the open file.
    """
    for _ in range(_SYMLINKS_MAX):
        is_number = target.name.isascii() and target.name.isdigit() and len(target.name) < 10
        if is_number and (match := _DESCRIPTOR_DIRECTORY.fullmatch(os.path.realpath(target.parent))):
            is_own = match[1] is None or match[1] == Path(os.path.realpath("/proc/self")).name
            return int(target.name), is_own
        try:
            target = target.parent / target.readlink()
        except (OSError, ValueError):  # ValueError: another kind of reparse point on Windows
            break
    return None
