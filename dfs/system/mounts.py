"""The mount table of Linux, and the mount(2) system call."""

import os
import re
from pathlib import Path
from typing import Final, NamedTuple
lazy import ctypes

MOUNT_TABLE: Final = Path("/proc/self/mountinfo")
_ESCAPED: Final = re.compile(rb"\\([0-3][0-7]{2})")


class MountInfo(NamedTuple):
    """A line of mountinfo, as proc(5) describes it: the directory `root` of a file system is mounted at `point`."""

    mount_id: str
    parent_id: str
    device: str  # MAJOR:MINOR
    root: str
    point: str
    options: str
    kind: str
    source: str
    super_options: str


def parse_mountinfo(table: bytes) -> list[MountInfo]:
    """Return the mounts in the order of the table. A path may contain any line separator other than a newline."""
    found = []
    for line in os.fsdecode(table).split("\n"):
        head, separator, tail = line.partition(" - ")
        if separator:
            mount_id, parent_id, device, root, point, options = head.split(" ")[:6]
            kind, source, super_options = tail.split(" ", 2)
            root, point, source = unescaped(root), unescaped(point), unescaped(source)
            found.append(MountInfo(mount_id, parent_id, device, root, point, options, kind, source, super_options))
    return found


def read_mounts() -> list[MountInfo]:
    """Return the mounts of this process's namespace, or none on a system without /proc. Raise `OSError`."""
    try:
        return parse_mountinfo(MOUNT_TABLE.read_bytes())
    except FileNotFoundError:
        return []


def unescaped(field: str) -> str:
    """Decode the octal escapes in a field of mountinfo or fstab, such as that of a space."""
    if "\\" not in field:
        return field
    return os.fsdecode(_ESCAPED.sub(lambda match: bytes([int(match[1], 8)]), os.fsencode(field)))


def call_mount(source: str | Path | None, target: Path, kind: str | None, flags: int, data: str | None = None) -> int:
    """Call mount(2). Return the error number, or 0 on success."""
    *names, options = (None if text is None else os.fsencode(text) for text in (source, target, kind, data))
    libc = ctypes.CDLL(None, use_errno=True)
    return ctypes.get_errno() if libc.mount(*names, ctypes.c_ulong(flags), options) else 0
