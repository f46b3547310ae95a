"""Tell a loss of the network from a stopped cluster, and announce either once.

A refused connection proves that the network works and that no daemon is running. Any other failure to connect may end
when the network returns. A client that has reached its cluster waits in both cases, but its advice differs.
"""

import threading
from collections.abc import Callable
from typing import Final

from dfs.errors import DeadlineExceeded, DfsError
from dfs.net.blocking.stream import UNREACHABLE
from dfs.net.sockets import NameUnknown

NOTICE_AFTER_S: Final = 3.0  # a shorter outage is not announced


def is_network_failure(error: DfsError, *, has_proxy: bool) -> bool:
    """Return whether a failure to connect may be due to the network. A proxy does not reveal the cause."""
    return has_proxy or isinstance(error, DeadlineExceeded | NameUnknown) or UNREACHABLE in error.details


class Outage:
    """What the calls of one client share about a loss of contact. Thread-safe.

    `on_wait(reason)` is called once for each outage, on the thread of a call that waits.
    """

    def __init__(self) -> None:
        self.on_wait: Callable[[str], None] | None = None
        self.has_reached = False  # a master has replied to this client
        self.is_abandoned = False  # the program is ending, so no call should wait for the network
        self._is_announced = False
        self._lock = threading.Lock()

    def record_reply(self) -> None:
        """Record that a master has replied, which ends an outage."""
        self.has_reached, self._is_announced = True, False

    def record_wait(self, waited_s: float, reason: str) -> None:
        """Record that a call has been unable to connect to any master for `waited_s`."""
        if self.on_wait is None or waited_s < NOTICE_AFTER_S:
            return
        with self._lock:
            was_announced, self._is_announced = self._is_announced, True
        if not was_announced:
            self.on_wait(reason)
