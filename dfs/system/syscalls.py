"""The Linux constants and calls that a build of Python may lack.

Python has only the names that the headers of its build machine had. Portable builds, such as those of conda-forge and
uv, are compiled against Linux 3.10 and glibc 2.17, whatever they run on. The names here are the same on every build, so
only the kernel decides what works. tests/unit/system/test_portability.py lists the names that dfs takes from Python.
"""

import functools
import os
import signal
import struct
import sys
from collections.abc import Mapping, Sequence
from typing import Any, Final
lazy import ctypes

# These values and system call numbers are the same on all supported architectures, except that of tgkill.
RWF_NOWAIT: Final = 8  # linux/fs.h
TCP_NOTSENT_LOWAT: Final = 25  # linux/tcp.h
_O_TMPFILE: Final = 0o20000000  # asm-generic/fcntl.h, without O_DIRECTORY
_MFD_CLOEXEC: Final = 1  # linux/memfd.h
_PIDFD_SEND_SIGNAL: Final = 424
_PIDFD_OPEN: Final = 434
_TGKILL: Final = {"x86_64": 234, "ppc64le": 250, "s390x": 241}  # the others have that of asm-generic
_TGKILL_GENERIC: Final = 131
_IOVEC: Final = struct.Struct("@PN")  # address, size
_IN_NEW_SESSION: Final = "import os, sys; os.setsid(); os.execv(sys.argv[1], sys.argv[1:])"


def unnamed_file_flags() -> int:
    """Return the flags of `os.open` that create an unnamed file in a directory: O_TMPFILE and O_RDWR."""
    return _O_TMPFILE | os.O_DIRECTORY | os.O_RDWR


def memfd_create(name: str) -> int:
    """Create an empty in-memory file and return its close-on-exec file descriptor."""
    return _checked(_libc().memfd_create(os.fsencode(name), _MFD_CLOEXEC))


def pidfd_open(pid: int) -> int:
    """Return a pidfd for a process. It becomes readable when the process exits."""
    return _system_call(_PIDFD_OPEN, pid, 0)


def pidfd_send_signal(pidfd: int, number: signal.Signals) -> None:
    """Send a signal through a pidfd, which is safe against PID reuse."""
    _system_call(_PIDFD_SEND_SIGNAL, pidfd, number, 0, 0)


def signal_thread(native_id: int, number: signal.Signals) -> None:
    """Send a signal to a thread of this process. Unlike `signal.pthread_kill`, this is safe if the thread has ended."""
    _system_call(_TGKILL.get(os.uname().machine, _TGKILL_GENERIC), os.getpid(), native_id, number)


def read_with_flags(fd: int, buffer: memoryview, offset: int, flags: int) -> int:
    """Read into a buffer that is not empty with preadv2(2), and return the number of bytes."""
    vector = _IOVEC.pack(ctypes.addressof(ctypes.c_char.from_buffer(buffer)), len(buffer))
    return _checked(_libc().preadv2(fd, vector, 1, ctypes.c_int64(offset), flags))


def sync_file_range(fd: int, offset: int, size: int, flags: int) -> None:
    _checked(_libc().sync_file_range(fd, ctypes.c_int64(offset), ctypes.c_int64(size), flags))


def spawn_in_new_session(command: Sequence[str], environ: Mapping[str, str], **options: Any) -> int:
    """Start a process in a new session, with the `options` of `os.posix_spawn`, and return its ID."""
    try:
        return os.posix_spawn(command[0], list(command), environ, setsid=True, **options)
    except NotImplementedError:  # the build lacks POSIX_SPAWN_SETSID
        return os.posix_spawn(
            sys.executable, [sys.executable, "-IS", "-c", _IN_NEW_SESSION, *command], environ, **options
        )


@functools.cache
def _libc() -> ctypes.CDLL:
    return ctypes.CDLL(None, use_errno=True)


def _system_call(*words: int) -> int:
    """Make a system call that glibc 2.28 does not wrap, given its number and arguments."""
    return _checked(_libc().syscall(*map(ctypes.c_long, words)))


def _checked(result: int) -> int:
    """Return the result of a C function, or raise the `OSError` of its errno."""
    if result < 0:
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number))
    return result
