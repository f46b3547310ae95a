"""The steps by which a new local file takes its name. Every function raises `OSError`."""

import contextlib
import errno
import os
import stat
import sys
from pathlib import Path
from typing import Final

from dfs.system.syscalls import unnamed_file_flags

if sys.platform == "win32":
    from dfs.system import windows

_NO_LINKS: Final = frozenset({errno.EPERM, errno.EOPNOTSUPP, errno.ENOTSUP, errno.ENOSYS, errno.EMLINK})


def open_unnamed(directory: str | Path, mode: int) -> int:
    """Create an unnamed file in `directory`; raise if the system or the file system lacks O_TMPFILE."""
    if sys.platform != "linux":
        raise OSError(errno.EOPNOTSUPP, os.strerror(errno.EOPNOTSUPP))
    return os.open(directory, unnamed_file_flags(), mode)


def proc_name(fd: int) -> str:
    """Return the path through which an unnamed file is linked. It exists only if /proc is mounted."""
    return f"/proc/self/fd/{fd}"


def link_unnamed(fd: int, target: str | Path) -> None:
    """Link an unnamed file to `target`, which must not exist."""
    os.link(proc_name(fd), target, src_dir_fd=fd, follow_symlinks=True)  # following needs src_dir_fd


def name_if_absent(temporary: Path, target: Path) -> bool:
    """Give a file the name `target`, or raise `FileExistsError`; return False if that cannot be done atomically.

    The name `temporary` may remain.
    """
    try:
        if sys.platform == "win32":
            windows.despite_scanners(lambda: temporary.rename(target))  # there, rename never replaces
        else:
            os.link(temporary, target)
    except OSError as error:
        if error.errno not in _NO_LINKS:
            raise
        return False
    return True


def take_over(fd: int, target: Path) -> None:
    """Copy the mode, group and owner of `target` to the file that will replace it, as far as permitted."""
    try:
        old = os.lstat(target)
    except OSError:
        return
    if sys.platform == "win32" or not stat.S_ISREG(old.st_mode):
        return
    mode = stat.S_IMODE(old.st_mode)
    new = os.fstat(fd)
    if new.st_uid != old.st_uid:
        with contextlib.suppress(OSError):
            os.fchown(fd, old.st_uid, -1)
    if new.st_gid != old.st_gid:
        try:
            os.fchown(fd, -1, old.st_gid)
        except OSError:
            mode &= ~0o070  # do not grant the old group's permissions to a different group
    if os.fstat(fd).st_uid != old.st_uid:
        mode &= ~(stat.S_ISUID | stat.S_ISGID)
    with contextlib.suppress(OSError):  # file systems without modes
        os.fchmod(fd, mode)
