"""The queue of replicas that one chunk server may have to delete. Pure; the current time is an argument.

A delete request (an *order*) is pending until the server confirms it in `Heartbeat.removed`, and is resent after a
delay. Queuing a replica permits nothing: dfs.master.deletion decides when the order is due.
"""

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from itertools import islice

from dfs.net.parts import ReplicaReport
from dfs.rules.ids import ChunkHandle

ORDERS_WAITING_MAX = 5_000  # per server; further garbage stays in the state until the queue has room
RESEND_AFTER_S = 10.0  # confirmations arrive in a later heartbeat; a busy disk may need several


@dataclass(slots=True)
class _Order:
    replica: ReplicaReport
    not_before_s: float  # when it may be sent (again)
    is_sent: bool = False


class DeleteOrders:
    """The replica deletions that the leader has queued for one chunk server, until the server confirms them."""

    def __init__(self) -> None:
        self._orders: dict[ChunkHandle, _Order] = {}

    def __len__(self) -> int:
        return len(self._orders)

    def __contains__(self, handle: ChunkHandle) -> bool:
        """Return whether this replica's deletion is queued. It may not be due yet; `add` can only make it earlier."""
        return handle in self._orders

    def was_sent(self, handle: ChunkHandle) -> bool:
        """Return whether the server was told to delete this chunk and has not confirmed it yet."""
        order = self._orders.get(handle)
        return order is not None and order.is_sent

    @property
    def room(self) -> int:
        return ORDERS_WAITING_MAX - len(self._orders)

    def add(self, replica: ReplicaReport, not_before_s: float) -> None:
        """Queue a replica deletion. If the queue is full, skip it; a later chunk report or garbage scan retries."""
        order = self._orders.get(replica.handle)
        if order is None and self.room > 0:
            self._orders[replica.handle] = _Order(replica, not_before_s)
        elif order is not None and not order.is_sent:
            order.not_before_s = min(order.not_before_s, not_before_s)

    def confirm(self, handles: Iterable[ChunkHandle]) -> None:
        for handle in handles:
            self._orders.pop(handle, None)

    def take_due(
        self, now_s: float, limit: int, is_still_wanted: Callable[[ReplicaReport], bool | None]
    ) -> tuple[ChunkHandle, ...]:
        """Return at most `limit` chunks that the server should be told to delete now.

        A deletion is cancelled if `is_still_wanted` returns False, and postponed if it returns None.
        """
        due = list(islice((order for order in self._orders.values() if order.not_before_s <= now_s), limit))
        sent = []
        for order in due:
            is_wanted, handle = is_still_wanted(order.replica), order.replica.handle
            if is_wanted is False:
                del self._orders[handle]
                continue
            order.not_before_s = now_s + RESEND_AFTER_S
            if is_wanted:
                order.is_sent = True
                sent.append(handle)
        return tuple(sent)
