"""Run the CLI or a program with Linux-only interfaces removed, as a simulation of a macOS client.

Usage: python without_linux.py ARGUMENT..., or python without_linux.py -c PROGRAM ARGUMENT...
"""

import ctypes
import errno
import importlib
import mmap
import os
import select
import signal
import socket
import sys
import sysconfig
import tempfile
import time
from typing import Any

LINUX_ONLY = {
    os: "O_TMPFILE O_DIRECT O_PATH O_NOATIME RWF_NOWAIT posix_fallocate posix_fadvise fdatasync sched_getaffinity"
    " memfd_create pidfd_open getxattr setxattr listxattr removexattr XATTR_CREATE XATTR_REPLACE copy_file_range splice"
    " pipe2 eventfd",
    socket: "MSG_MORE MSG_CMSG_CLOEXEC SO_PEERCRED SOCK_CLOEXEC SOCK_NONBLOCK TCP_KEEPIDLE TCP_CONGESTION",
    errno: "EREMOTEIO ENOKEY EKEYREJECTED EKEYEXPIRED EBADFD ENOMEDIUM ECOMM",
    signal: "pidfd_send_signal SIGRTMIN SIGPWR sigtimedwait sigwaitinfo",
    time: "CLOCK_BOOTTIME",
    mmap: "MADV_HUGEPAGE MAP_POPULATE",
    select: "epoll POLLRDHUP",
}
LINUX_ONLY_IN_LIBC = {"statx", "name_to_handle_at", "memfd_create", "prctl", "mallopt", "setns", "sync_file_range"}
NEED_REAL_PLATFORM = ("asyncio", "urllib.request", "uuid")  # on macOS, they import modules that Linux lacks


def refuse_linux_paths(event: str, arguments: tuple[Any, ...]) -> None:
    """Audit hook: fail every use of /proc, /sys and abstract Unix sockets with ENOENT."""
    if event in ("socket.bind", "socket.connect"):
        name = arguments[1]
    elif event in ("open", "os.link", "os.listdir", "os.scandir"):
        name = arguments[0]
    else:
        return
    refuse(name)


def refuse(name: object) -> None:
    if isinstance(name, str | bytes | os.PathLike) and os.fsdecode(name).startswith(("\0", "/proc/", "/sys/")):
        raise OSError(errno.ENOENT, os.strerror(errno.ENOENT), name)


def pretend_to_be_macos() -> None:
    for name in NEED_REAL_PLATFORM:
        importlib.import_module(name)
    sysconfig.get_config_vars()
    sys.platform = "darwin"
    tempfile._O_TMPFILE_WORKS = False  # it was determined at import
    real_function = ctypes.CDLL.__getitem__

    def function(library: ctypes.CDLL, name: str) -> Any:
        if name in LINUX_ONLY_IN_LIBC:
            raise AttributeError(name)
        return real_function(library, name)

    ctypes.CDLL.__getitem__ = function
    socket.TCP_KEEPALIVE = socket.TCP_KEEPIDLE  # its name on macOS
    for module, names in LINUX_ONLY.items():
        for name in names.split():
            vars(module).pop(name, None)
    real_stat = os.stat

    def stat(path: Any, **options: Any) -> os.stat_result:  # stat raises no audit event
        refuse(path)
        return real_stat(path, **options)

    os.stat = stat  # type: ignore[assignment]
    sys.addaudithook(refuse_linux_paths)


def main() -> None:
    pretend_to_be_macos()
    if sys.argv[1:2] == ["-c"]:
        sys.argv[:3], program = ["-c"], sys.argv[2]
        exec(program, {"__name__": "__main__"})
        return
    from dfs.cli.main import main as run  # the imports are part of the test

    run()


if __name__ == "__main__":
    main()
