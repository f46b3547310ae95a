"""Decides how long the allocation of a chunk waits on a full cluster, which is seldom the timeout."""

import math
import time
from typing import Final

from dfs import errors
from dfs.client.rpc.interceptors import Ask, Interceptor
from dfs.errors import DfsError, NotEnoughServers, Retry, is_out_of_space
from dfs.net import messages as m
from dfs.runtime.clock import Deadline

CONFIRM_S: Final = 1.5  # a new leader may report a full cluster until it has a heartbeat from every server
PAUSE_S: Final = 0.1
EXTENSION_S: Final = 5.0  # for the next attempt, after the leader has said that space is being freed


class FullCluster(Interceptor):
    """A program gets ENOSPC at once, as on a local disk, unless the leader is freeing space. Thread-safe.

    The wait for that space may exceed the timeout, because the lease of this very mount delays it. A batch of deferred
    changes waits neither for space nor for servers that are down: the masters can hold its data
    (dfs.mount.write_back.batches).
    """

    def __init__(self) -> None:
        self._refused_s = math.inf  # since when no allocation has succeeded, and no space was being freed
        self._freeing_s = -math.inf  # when the leader last said that it was

    def _extend(self, deadline: Deadline, longest: Deadline) -> Deadline:
        """Extend a deadline while space is being freed, also for threads that queued behind the one that waits."""
        return Deadline(max(deadline.at_s, min(self._freeing_s + EXTENSION_S, longest.at_s)))

    def wrap_ask(self, ask: Ask) -> Ask:
        def allocate[T: m.Message](
            message: m.Message, reply: type[T], deadline: Deadline, *, is_patient: bool = True
        ) -> T:
            if not isinstance(message, m.Allocate):
                return ask(message, reply, deadline, is_patient=is_patient)
            longest = Deadline.after(errors.SPACE_WAIT_S)
            while True:
                until = self._extend(deadline, longest)
                try:
                    answer, self._refused_s = ask(message, reply, until, is_patient=False), math.inf
                    return answer
                except DfsError as error:
                    if not is_patient:
                        raise
                    if error.details.get(errors.SPACE) == errors.SPACE_FREEING and not message.is_write_back:
                        self._refused_s, self._freeing_s = math.inf, time.monotonic()
                    elif is_out_of_space(error) or (message.is_write_back and isinstance(error, NotEnoughServers)):
                        self._refused_s = min(self._refused_s, now_s := time.monotonic())
                        if now_s - self._refused_s >= CONFIRM_S:
                            raise
                    if error.retry is not Retry.SAME or self._extend(deadline, longest).remaining_s() <= 2 * PAUSE_S:
                        raise
                time.sleep(PAUSE_S)

        return allocate
