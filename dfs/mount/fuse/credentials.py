"""Capabilities and groups of the process behind a request, and the set-id bits that its changes clear.

A request carries only the uid and the primary gid. The rest comes from /proc, which is read only when the answer
matters. If the process is not visible there, root has all capabilities and a user has no supplementary groups.
"""

from __future__ import annotations

import os
import stat
from pathlib import Path
from typing import Final

from dfs.mount.fuse.protocol import Header
from dfs.net.parts import FileStatus

CAP_FSETID: Final = 4
CAP_SYS_ADMIN: Final = 21
SET_IDS: Final = stat.S_ISUID | stat.S_ISGID


def has_capability(caller: Header, capability: int) -> bool:
    """Return whether the caller has a capability. Only root counts: others may have it in a user namespace only."""
    if caller.uid:
        return False
    effective = _status_field(caller.pid, "CapEff")
    return not effective or bool(int(effective[0], 16) >> capability & 1)


def is_kernel_thread(caller: Header) -> bool:
    """Return whether the caller is visible and has no address space."""
    return bool(_status_field(caller.pid, "Pid")) and not _status_field(caller.pid, "VmSize")


def process_group(caller: Header) -> int:
    """Return the caller's process group, which the commands of one script or pipeline share; 0 if it is not visible."""
    try:
        return os.getpgid(caller.pid) if caller.pid else 0
    except OSError:
        return 0


def may_keep_setgid(caller: Header, gid: int) -> bool:
    """Return whether the caller is a member of a group or has CAP_FSETID."""
    return caller.gid == gid or has_capability(caller, CAP_FSETID) or str(gid) in _status_field(caller.pid, "Groups")


def without_privileges(caller: Header, status: FileStatus) -> int:
    """Return the mode of a file after a change that clears set-id bits, by the rules of Linux."""
    mode = status.mode
    if stat.S_ISDIR(mode):
        return mode
    if mode & stat.S_ISGID and (mode & stat.S_IXGRP or not may_keep_setgid(caller, status.gid)):
        mode &= ~stat.S_ISGID
    return mode & ~stat.S_ISUID


def read_proc(thread: int, name: str) -> str:
    """Return a file of /proc/PID. Raise `OSError` if the thread is not visible."""
    return Path(f"/proc/{thread}/{name}").read_text(encoding="utf-8", errors="replace")


def proc_status(thread: int) -> dict[str, str]:
    """Return the lines of /proc/PID/status by their names. Raise `OSError` if the thread is not visible."""
    lines = (line.partition(":") for line in read_proc(thread, "status").split("\n"))
    return {name: value for name, _, value in lines}


def _status_field(pid: int, name: str) -> list[str]:
    """Return the words of a line of /proc/PID/status, or none if it cannot be read."""
    try:
        return proc_status(pid).get(name, "").split()
    except OSError:
        return []
