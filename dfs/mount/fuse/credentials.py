"""The user, groups and capabilities of the process behind a request, and the set-id bits that its changes clear.

A request carries at most the uid and the primary gid. The rest comes from /proc, which is read only when the answer
matters. If the process is not visible there, root has all capabilities and a user has no supplementary groups.

A Kubernetes pod with a user namespace sees its volume through an *ID-mapped mount*: its root may be UID 100000 on the
host, and own the inodes with UID 0. If the mount permits that (`Feature.ALLOW_IDMAP`), only a request that creates an
inode has IDs: those that the inode gets. Any other has `NO_ID`, and its IDs come from /proc too; a process that is not
visible is then an unknown user without privileges. /proc shows host IDs, so the IDs that are *stored* in inodes are
converted before a comparison.
"""

import os
import re
import stat
from contextlib import suppress
from pathlib import Path
from typing import Final

from dfs.mount.fuse.protocol import NO_ID, Header
from dfs.net.parts import FileStatus

ROOT_UID: Final = 0
CAP_FSETID: Final = 4
CAP_SYS_ADMIN: Final = 21
SET_IDS: Final = stat.S_ISUID | stat.S_ISGID
_ID_MAPPED_MOUNT: Final = re.compile(r",idmapped\b.* - fuse\.dfs ")  # in a line of /proc/PID/mountinfo


def may_control_mount(caller: Header) -> bool:
    """Return whether the caller is the host's root or the user who mounted."""
    return _caller_host_uid(caller) in (ROOT_UID, os.getuid())


def has_capability(caller: Header, capability: int) -> bool:
    """Return whether the caller has a capability on the host. Only root counts: others may have it in a namespace."""
    return _caller_host_uid(caller) == ROOT_UID and _has_namespace_capability(caller, capability)


def is_owner_or_root(caller: Header, owner: int) -> bool:
    """Return whether the caller is the owner of an inode, or root. A pod's root has no power over unmapped owners."""
    if _is_user(caller, owner):
        return True
    return _is_user(caller, ROOT_UID) and _stored_id_on_host(caller, "uid_map", owner) is not None


def is_in_container(pid: int) -> bool:
    """Return whether a process exists, and has another PID namespace than the daemon."""
    try:
        return not Path(f"/proc/{pid}/ns/pid").samefile("/proc/self/ns/pid")
    except OSError:
        return False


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
    """Return whether the caller is a member of a group or has CAP_FSETID, which counts for a pod's root too."""
    if caller.gid == gid:
        return True
    is_privileged = _is_user(caller, ROOT_UID) and _has_namespace_capability(caller, CAP_FSETID)
    return is_privileged or _is_member(caller, gid)


def without_privileges(caller: Header, status: FileStatus) -> int:
    """Return the mode of a file after a change that clears set-id bits, by the rules of Linux."""
    mode = status.mode
    if stat.S_ISDIR(mode):
        return mode
    is_group_executable = bool(mode & stat.S_IXGRP)
    if mode & stat.S_ISGID and (is_group_executable or not may_keep_setgid(caller, status.gid)):
        mode &= ~stat.S_ISGID
    return mode & ~stat.S_ISUID


def read_proc(thread: int, name: str) -> str:
    """Return a file of /proc/PID. Raise `OSError` if the thread is not visible."""
    return Path(f"/proc/{thread}/{name}").read_text(encoding="utf-8", errors="replace")


def proc_status(thread: int) -> dict[str, str]:
    """Return the lines of /proc/PID/status by their names. Raise `OSError` if the thread is not visible."""
    lines = (line.partition(":") for line in read_proc(thread, "status").split("\n"))
    return {name: value for name, _, value in lines}


def _caller_host_uid(caller: Header) -> int:
    """Return the caller's file system UID on the host, or `NO_ID`. Not for a request that creates an inode."""
    if caller.uid != NO_ID:
        return caller.uid
    uids = _status_field(caller.pid, "Uid")
    return int(uids[-1]) if uids else NO_ID  # the line has the real, effective, saved and file system UID


def _is_user(caller: Header, uid: int) -> bool:
    """Return whether the caller is the user with the stored ID `uid`."""
    if caller.uid != NO_ID:
        return caller.uid == uid
    return _caller_host_uid(caller) == _stored_id_on_host(caller, "uid_map", uid)


def _is_member(caller: Header, gid: int) -> bool:
    """Return whether the caller is in a group according to /proc. The GID in the request is not compared."""
    groups = _status_field(caller.pid, "Groups")
    if caller.gid != NO_ID:
        return str(gid) in groups
    groups += _status_field(caller.pid, "Gid")[-1:]  # the file system GID
    return _stored_id_on_host(caller, "gid_map", gid) in [int(group) for group in groups]


def _has_namespace_capability(caller: Header, capability: int) -> bool:
    """Return whether the caller has a capability in its user namespace. A caller that is not visible has all."""
    words = _status_field(caller.pid, "CapEff")
    if not words:
        return True
    mask = int(words[0], base=16)
    return bool(mask & (1 << capability))


def _stored_id_on_host(caller: Header, map_name: str, stored_id: int) -> int | None:
    """Return the host ID as which the caller's mount shows a stored UID or GID, or None if it is unmapped.

    A request does not name its mount, so if the caller has any ID-mapped dfs mount, the map of its user namespace
    (`map_name`) is applied. That works because a container runtime maps either all volumes of a pod or none, with the
    pod's namespace. The result is wrong for a process in a further namespace inside such a pod.
    """
    with suppress(OSError):
        mapped = _apply_id_map(read_proc(caller.pid, map_name), stored_id)
        if mapped != stored_id and _ID_MAPPED_MOUNT.search(read_proc(caller.pid, "mountinfo")):
            return mapped
    return stored_id


def _apply_id_map(id_map: str, inner_id: int) -> int | None:
    """Return the host ID for an ID of a user namespace by the text of its uid_map or gid_map; None if it has none."""
    for line in id_map.splitlines():
        first_inner_id, first_host_id, count = map(int, line.split())
        if first_inner_id <= inner_id < first_inner_id + count:
            return first_host_id + inner_id - first_inner_id
    return None


def _status_field(pid: int, name: str) -> list[str]:
    """Return the words of a line of /proc/PID/status, or none if it cannot be read."""
    try:
        return proc_status(pid).get(name, "").split()
    except OSError:
        return []
