"""Forked children of a master, which work on a copy-on-write snapshot of its memory."""

import contextlib
import errno
import gc
import os
import signal
import warnings
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import Final

NICENESS: Final = 10
EXIT_NOT_OS: Final = 120  # exit status after any failure but an OSError, for which the child exits with the errno


def fork_child(work: Callable[[], object], *, keep: int = 2) -> int:
    """Run `work` in a forked child at a low priority, and return the child's process ID. Raise `OSError`.

    The child closes all descriptors above 2 except `keep`, since an open listening socket would keep the port bound
    after the master is killed. `work` must not use the event loop or log: other threads may hold locks at the fork.
    """
    with warnings.catch_warnings():  # Python warns about fork with threads; the child uses none of them
        warnings.simplefilter("ignore", DeprecationWarning)
        child = os.fork()
    if child:
        return child
    status = EXIT_NOT_OS
    try:
        gc.disable()
        signal.set_wakeup_fd(-1)
        for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
            signal.signal(number, signal.SIG_DFL)
        os.closerange(3, keep)
        os.closerange(max(3, keep + 1), min(os.sysconf("SC_OPEN_MAX"), 1 << 20))
        os.nice(NICENESS)
        with contextlib.suppress(OSError):  # all masters fork at the same log index; the OOM killer must spare them
            Path("/proc/self/oom_score_adj").write_bytes(b"1000")
        work()
        status = 0
    except OSError as error:
        status = min(error.errno or EXIT_NOT_OS, EXIT_NOT_OS)
    finally:
        os._exit(status)


def while_child_of(parent: int, pieces: Iterable[bytes]) -> Iterator[bytes]:
    """Yield the serialized state, but raise once the parent process has exited, so that the child stops too."""
    for piece in pieces:
        check_parent(parent)
        yield piece


def check_parent(parent: int) -> None:
    if os.getppid() != parent:
        raise OSError(errno.ESRCH, "the master has exited")
