"""Fails the allocation of a chunk without waiting for the timeout, if waiting would not help."""

from __future__ import annotations

import math
import time
from typing import Final, TypeVar

from dfs.client.rpc.interceptors import Ask, Interceptor
from dfs.clock import Deadline
from dfs.errors import DfsError, NotEnoughServers, Retry, is_out_of_space
from dfs.net import messages as m

CONFIRM_S: Final = 1.5  # a new leader may report a full cluster until it has a heartbeat from every server
PAUSE_S: Final = 0.1

T = TypeVar("T", bound=m.Message)


class FullCluster(Interceptor):
    """A program gets ENOSPC at once, as on a local disk. A batch of deferred changes also does not wait for servers
    that are down, because the masters can hold its data (dfs.mount.write_back.batches). Thread-safe."""

    def __init__(self) -> None:
        self._refused_s = math.inf  # since when no allocation has succeeded

    def wrap_ask(self, ask: Ask) -> Ask:
        def allocate(message: m.Message, reply: type[T], deadline: Deadline, *, is_patient: bool = True) -> T:
            if not isinstance(message, m.Allocate) or not is_patient:
                return ask(message, reply, deadline, is_patient=is_patient)
            while True:
                try:
                    answer, self._refused_s = ask(message, reply, deadline, is_patient=False), math.inf
                    return answer
                except DfsError as error:
                    if is_out_of_space(error) or (message.is_write_back and isinstance(error, NotEnoughServers)):
                        self._refused_s = min(self._refused_s, now_s := time.monotonic())
                        if now_s - self._refused_s >= CONFIRM_S:
                            raise
                    if error.retry is not Retry.SAME or deadline.remaining_s() <= 2 * PAUSE_S:
                        raise
                time.sleep(PAUSE_S)

        return allocate
