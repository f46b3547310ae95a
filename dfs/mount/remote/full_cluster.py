"""Decides how long the allocation of a chunk waits on a full cluster.

- Once the cluster has been full for `CONFIRM_S`, a program gets ENOSPC at once, as on a local disk.
- While the leader is freeing space, the allocation waits for it. That wait may exceed the mount's timeout, because the
  masters keep a deleted file until this mount's lease on it has expired (dfs.mount.remote.lease).
- A batch of deferred changes (`is_write_back`) gives up after `CONFIRM_S`, even if space is being freed or servers are
  only down, because the masters can hold its data instead (dfs.mount.write_back.batches).
"""

import math
import time
from typing import Final

from dfs import errors
from dfs.client.rpc.interceptors import Ask, Interceptor
from dfs.errors import DfsError, NotEnoughServers, Retry, is_out_of_space
from dfs.net import messages as m
from dfs.runtime.clock import Deadline

CONFIRM_S: Final = 1.5  # a new leader may report a full cluster until it has a heartbeat from every server
PAUSE_S: Final = 0.1  # between two attempts
EXTENSION_S: Final = 5.0  # for the next attempt, after the leader has said that space is being freed


class FullCluster(Interceptor):
    """Repeats `Allocate` requests in place of the library's own retries. Thread-safe."""

    def __init__(self) -> None:
        self._full_since_s = math.inf  # infinite after a success, or while space is being freed
        self._last_freeing_s = -math.inf  # when the leader last said that it was freeing space

    def wrap_ask(self, ask: Ask) -> Ask:
        def ask_or_allocate[T: m.Message](
            message: m.Message, reply: type[T], deadline: Deadline, *, is_patient: bool = True
        ) -> T:
            if not isinstance(message, m.Allocate):
                return ask(message, reply, deadline, is_patient=is_patient)
            latest = Deadline.after(errors.SPACE_WAIT_S)
            while True:
                try:
                    # With `is_patient=False`, the library raises "retry later" errors instead of retrying.
                    answer = ask(message, reply, self._extended(deadline, latest), is_patient=False)
                except DfsError as error:
                    if not is_patient:  # the caller wants no retries either
                        raise
                    is_full = self._record_refusal(error, is_write_back=message.is_write_back)
                    can_retry = error.retry is Retry.SAME
                    if is_full or not can_retry:
                        raise
                    if self._extended(deadline, latest).remaining_s() <= 2 * PAUSE_S:  # too short to pause and ask
                        raise
                else:
                    self._full_since_s = math.inf
                    return answer
                time.sleep(PAUSE_S)

        return ask_or_allocate

    def _extended(self, deadline: Deadline, latest: Deadline) -> Deadline:
        """Extend a deadline while space is being freed, but not beyond `latest`.

        All threads share `_last_freeing_s`, so one that has spent its deadline waiting for another is extended too.
        """
        extended_s = min(self._last_freeing_s + EXTENSION_S, latest.at_s)
        return Deadline(max(deadline.at_s, extended_s))

    def _record_refusal(self, error: DfsError, *, is_write_back: bool) -> bool:
        """Record a failed allocation. Return whether the cluster has now had no room for `CONFIRM_S`."""
        is_freeing = error.details.get(errors.SPACE) == errors.SPACE_FREEING
        if is_freeing and not is_write_back:
            self._full_since_s = math.inf
            self._last_freeing_s = time.monotonic()
            return False
        has_no_room = is_out_of_space(error) or (is_write_back and isinstance(error, NotEnoughServers))
        if not has_no_room:
            return False
        now_s = time.monotonic()
        self._full_since_s = min(self._full_since_s, now_s)
        return now_s - self._full_since_s >= CONFIRM_S
