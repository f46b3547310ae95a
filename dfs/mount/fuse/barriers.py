"""Holds back path resolution in a directory until the invalidations that were queued for it have reached the kernel.

A request that changes a directory may find that another client has changed it before. For example, that client has
replaced `data` and removed `lock`, and a process here now creates `lock`. It must not go on to use the old `data`, so
that dentry (cached name) must be invalidated first. But the request holds the kernel's lock of the directory, which the
invalidation of a dentry needs too, so the request cannot wait for it.

Instead, the request raises a *barrier* and invalidates the directory's attributes, which needs no lock. The kernel
checks the permissions of each directory of a path before it uses a dentry there, so it sends GETATTR. That request
waits until the invalidations have been sent, which lowers the barrier.

A process that already holds the lock sends such a GETATTR too. It must not wait, or no invalidation can be sent. The
request does not say which case applies, so the limit of the wait depends on what is known about the caller.

A path resolution is recognized by `link_path_walk` in the caller's /proc/PID/stack. Reading that needs CAP_SYS_ADMIN in
the initial user namespace. Without it, the order is certain only for the thread that made the change.
"""

import threading
import time
from contextlib import suppress
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from typing import Final

from dfs.mount.fuse import protocol as k
from dfs.runtime.log import get_logger
from dfs.system.waits import Event

POLL_S: Final = 0.002
# How long a GETATTR waits, by what is known about its caller:
RESOLVING_WAIT_S: Final = 30.0  # it is resolving a path, so it holds no lock
RAISER_WAIT_S: Final = 2.0  # it has raised the barrier, so it has released the lock, unless it is overlayfs
UNKNOWN_WAIT_S: Final = 0.1  # it may hold the lock
WAITERS_MAX: Final = 32  # further GETATTRs do not wait, so that threads remain to serve the holder of the lock
PATH_WALK: Final = b"link_path_walk"  # the kernel function that resolves a path; its name is no stable interface
_NO_THREAD: Final = -1  # matches no caller, not even one outside the PID namespace, whose thread ID is 0

log = get_logger(__name__)


@dataclass(slots=True)
class _Barrier:
    """The barrier in one directory."""

    is_lowered: Event
    raiser: int  # the thread whose request has raised it
    # The thread of the last LOOKUP in the directory. It may hold the lock, because the kernel sends a LOOKUP under the
    # lock before it creates an entry. Its next GETATTR therefore waits only if it is seen to resolve a path.
    lookup_thread: int = _NO_THREAD


class Barriers:
    """The barriers of one mount. Thread-safe."""

    def __init__(self) -> None:
        self.raised: dict[int, _Barrier] = {}  # by node ID; it may include lowered ones
        self._waiters = threading.Semaphore(WAITERS_MAX)

    def add(self, events: dict[int, Event], caller: k.Header) -> None:
        """Raise a barrier in each node until its event is set. The caller must invalidate their attributes."""
        raiser = caller.pid or _NO_THREAD
        self.raised.update({node_id: _Barrier(event, raiser) for node_id, event in events.items()})

    def is_raised(self, node_id: int) -> bool:
        """Return whether a node has a barrier, so that the kernel must not cache its attributes."""
        barrier = self.raised.get(node_id)
        return barrier is not None and not barrier.is_lowered.is_set()

    def forget(self, node_id: int) -> None:
        self.raised.pop(node_id, None)

    def record_lookup(self, caller: k.Header) -> None:
        if (barrier := self.raised.get(caller.node)) is not None:
            barrier.lookup_thread = caller.pid or _NO_THREAD

    def wait(self, caller: k.Header) -> None:
        """Wait for the barrier in the node of a GETATTR, unless the caller may hold the lock."""
        barrier = self.raised.get(caller.node)
        began_s = time.monotonic()
        if barrier is None or barrier.is_lowered.is_set():
            return
        if not self._waiters.acquire(blocking=False):
            return
        try:
            wait_s = RAISER_WAIT_S if caller.pid == barrier.raiser else UNKNOWN_WAIT_S
            if caller.pid == barrier.lookup_thread:
                wait_s = 0.0
                barrier.lookup_thread = _NO_THREAD
            while not barrier.is_lowered.wait(POLL_S):
                if _is_resolving_path(caller.pid):
                    barrier.is_lowered.wait(RESOLVING_WAIT_S)
                    return
                if time.monotonic() - began_s >= wait_s:
                    return
        finally:
            self._waiters.release()


def _is_resolving_path(thread: int) -> bool:
    """Return whether a waiting thread is known to be resolving a path."""
    _report_unusable_stacks()
    with suppress(OSError):
        return PATH_WALK in Path(f"/proc/{thread}/stack").read_bytes()
    return False


@cache
def _report_unusable_stacks() -> None:
    """Log once if kernel stacks cannot show a path resolution."""
    effect = f"processes wait at most {UNKNOWN_WAIT_S} s for the name changes that another one has revealed"
    try:
        Path("/proc/self/stack").read_bytes()
    except OSError as error:
        reason = f"{error}; kernel stacks need CAP_SYS_ADMIN in the initial user namespace"
        log.info("mount_ordering_limited", reason=reason, effect=effect)
        return
    with suppress(OSError), Path("/proc/kallsyms").open("rb") as symbols:
        if not any(PATH_WALK in line for line in symbols):
            log.info("mount_ordering_limited", reason=f"the kernel has no function {PATH_WALK.decode()}", effect=effect)
