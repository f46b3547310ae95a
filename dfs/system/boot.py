"""The kernel's boot ID, which all processes of a machine share until it restarts."""

import errno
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


def network_id() -> str:
    """Return a name of this thread's network namespace that is unique among all machines; raise `OSError`."""
    if not boot_id():
        raise OSError(errno.ENOENT, f"cannot read {BOOT_ID_FILE}")
    return f"network namespace {Path('/proc/thread-self/ns/net').stat().st_ino} on boot {boot_id()}"


@functools.cache
def is_boot_id_masked() -> bool:
    """Return whether a file is mounted over the boot ID, as in an LXC container, which then looks like a machine."""
    try:
        return BOOT_ID_FILE.stat().st_dev != BOOT_ID_FILE.parent.stat().st_dev
    except OSError:
        return False
