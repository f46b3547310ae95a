"""The requests whose processes wait for a reply, and the early replies that end such a wait.

A handler can block for as long as an outage of the cluster lasts, and its process cannot even be killed until the
request has a reply. So the server's main thread replies with an error before the handler has returned if the process
gets certain signals (see `dfs.mount.interrupts`), if it is about to unmount, or if the mount is aborted. The handler
keeps running, and its operation may still complete.

Each request gets only one reply, from the thread that removes it from `WaitingRequests.callers`.
"""

import errno
import time
from collections.abc import Callable
from typing import Final, NamedTuple

from dfs.mount.device import ASKING_THREAD, UNMOUNTERS
from dfs.mount.fuse import protocol as k
from dfs.mount.interrupts import changes_nothing, is_exiting, is_interactive_shell, is_stopping, name_of
from dfs.mount.remote.outages import OutageWaits

UNMOUNT_S: Final = 3.0  # how long a request of umount(8) may take
UNKNOWN_REQUEST_S: Final = 1.0  # how long an INTERRUPT is kept if its request is not waiting
STOP_AFTER_S: Final = 1.0  # a request that has no reply this long after Ctrl-C is taken to wait for an outage
# An interrupted shell may make further calls before it acts on Ctrl-C. The server fails its reads for this long.
SHELL_STOP_S: Final = 1.0


class _Sighting(NamedTuple):
    """When a check first found a request waiting, and the name of its thread."""

    seen_s: float
    thread_name: str


class WaitingRequests:
    """The tables of the unanswered requests, which the server's main thread checks periodically.

    For speed, `dfs.mount.server` fills `callers`, `bodies` and `interrupted` directly. There is no lock: each update is
    one operation on a dictionary. A request ID is called `unique`, as in FUSE. `send` writes a reply to the kernel.
    """

    def __init__(self, waits: OutageWaits, send: Callable[[list[bytes | bytearray | memoryview]], object]) -> None:
        self.callers = waits.callers  # by request ID: the thread that waits for the reply
        self.bodies: dict[int, k.Body] = {}  # by request ID
        self.interrupted: dict[int, float] = {}  # by request ID: when its process received a signal
        self.stopping_shells: dict[int, float] = {}  # by thread: until when its reads fail
        self._waits = waits
        self._send = send
        self._sightings: dict[int, _Sighting] = {}  # by request ID

    def reply_to_interrupted(self) -> None:
        """Reply with EINTR to the requests that a signal ends."""
        shells = self.stopping_shells
        self.stopping_shells = {shell: until_s for shell, until_s in shells.items() if until_s > time.monotonic()}
        for unique, signaled_s in tuple(self.interrupted.items()):
            thread = self.callers.get(unique)
            if thread is None:  # already answered, or not registered yet
                if time.monotonic() - signaled_s > UNKNOWN_REQUEST_S:
                    self.interrupted.pop(unique, None)
            elif self._is_killed(unique, thread):
                self.interrupted.pop(unique, None)
                self._fail(unique, errno.EINTR)
            elif self._is_ended_by_ctrl_c_or_hangup(unique, thread, signaled_s):
                self.interrupted.pop(unique, None)
                if is_interactive_shell(thread):
                    self.stopping_shells[thread] = time.monotonic() + SHELL_STOP_S
                self._fail(unique, errno.EINTR)

    def _is_killed(self, unique: int, thread: int) -> bool:
        """Return whether the process of an interrupted request is being killed, or must be assumed to be.

        A process outside the daemon's PID namespace cannot be inspected, so any signal ends its wait for an outage.
        That does not apply to a request that the kernel has resent after a restart. The server lists each of those as
        interrupted, in case the previous daemon got its INTERRUPT, so there may have been no signal.
        """
        if is_exiting(thread):
            return True
        is_invisible = thread == 0
        is_resent = unique >= k.RESENT
        return is_invisible and not is_resent and self._waits.is_waiting

    def _is_ended_by_ctrl_c_or_hangup(self, unique: int, thread: int, signaled_s: float) -> bool:
        if time.monotonic() - signaled_s < STOP_AFTER_S:
            return False
        body = self.bodies.get(unique)
        return body is not None and changes_nothing(body) and is_stopping(thread)

    def reply_to_unmounting(self) -> None:
        """Reply with ETIMEDOUT to the processes that are about to unmount, so that an outage does not block them.

        They are recognized by the names of their threads. umount(8) and fusermount3 examine the mount first, and go on
        after an error. `dfs umount` asks the daemon about unsent changes, and may wait unless there is an outage.
        """
        now_s = time.monotonic()
        sightings = {}
        for unique, thread in tuple(self.callers.items()):
            sightings[unique] = self._sightings.get(unique) or _Sighting(now_s, name_of(thread))
        self._sightings = sightings
        for unique, (seen_s, thread_name) in sightings.items():
            is_slow_unmount = thread_name in UNMOUNTERS and now_s - seen_s >= UNMOUNT_S
            is_query_in_outage = thread_name == ASKING_THREAD and self._waits.is_waiting
            if is_slow_unmount or is_query_in_outage:
                self._fail(unique, errno.ETIMEDOUT)

    def fail_all(self, number: int) -> None:
        """Reply to all waiting requests with an errno."""
        for unique in tuple(self.callers):
            self._fail(unique, number)

    def _fail(self, unique: int, number: int) -> None:
        """Reply before the handler has returned, unless the request has a reply."""
        if self.callers.pop(unique, None) is not None:
            self._send(k.failure(unique, number))
