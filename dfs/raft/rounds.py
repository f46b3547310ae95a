"""Numbered rounds of quorum requests (pre-vote and ReadIndex), and the staleness bound derived from them."""

from __future__ import annotations

from collections import deque


class Round:
    """A quorum counter for one request at a time to `peer_count` peers. The sender counts as one reply.

    Replies to an earlier round and duplicate replies are ignored.
    """

    def __init__(self, peer_count: int) -> None:
        self._quorum = (peer_count + 1) // 2 + 1
        self._answered: set[str] = set()
        self.number = 0
        self.is_open = False

    def begin(self) -> int:
        """Open the next round and return its number."""
        self.number += 1
        self.is_open = True
        self._answered.clear()
        return self.number

    @property
    def answered(self) -> frozenset[str]:
        """The peers that have replied in the current round, or that formed the quorum of the last one."""
        return frozenset(self._answered)

    def answer(self, peer: str, number: int) -> None:
        if self.is_open and number == self.number:
            self._answered.add(peer)

    def take(self) -> bool:
        """Close the round and return True if a quorum has replied. This returns True at most once per round."""
        if self.is_open and len(self._answered) + 1 >= self._quorum:
            self.is_open = False
            return True
        return False

    def cancel(self) -> None:
        self.is_open = False


QUERY_INTERVAL_S = 0.25
QUERIES_MAX = 64  # limit on remembered queries, and on replies whose commit index is not yet applied


class StalenessBound:
    """An upper bound on the staleness of the applied state, based only on the local clock.

    A follower sends a query. The leader then confirms its leadership with a quorum and replies with its commit index,
    which covers every change acknowledged before the query. Once the follower has applied that index, its state is at
    least as recent as the time of the query. Clock skew, message delays and process pauses cannot invalidate the bound.
    Neither can a system suspend, because `dfs.clock.boot_s` counts suspended time. A virtual machine frozen by its
    hypervisor, however, cannot detect the lost time.
    is frozen from outside cannot notice.
    """

    def __init__(self) -> None:
        self._number = 0
        self._asked: deque[tuple[int, float]] = deque(maxlen=QUERIES_MAX)  # (query number, time sent)
        self._answered: deque[tuple[int, float]] = deque(maxlen=QUERIES_MAX)  # (commit index, time of the query)
        self._as_of_s: float | None = None

    def query_due(self, now_s: float) -> int | None:
        """Return the sequence number for a commit index query to the leader, or None if no query is due."""
        if self._asked and now_s - self._asked[-1][1] < QUERY_INTERVAL_S:
            return None
        self._number += 1
        self._asked.append((self._number, now_s))
        return self._number

    def answered(self, number: int, commit_index: int) -> None:
        """Record the leader's reply to query `number`; a reply to an unknown query is ignored."""
        asked_s = next((when for one, when in self._asked if one == number), None)
        if asked_s is not None:
            self._answered.append((commit_index, asked_s))

    def confirmed(self, as_of_s: float) -> None:
        """Record that the applied state includes every change acknowledged before `as_of_s`."""
        self._as_of_s = as_of_s if self._as_of_s is None else max(self._as_of_s, as_of_s)

    def applied(self, index: int) -> None:
        """Advance the bound using the replies whose commit index is at or below the applied `index`."""
        while self._answered and self._answered[0][0] <= index:
            self.confirmed(self._answered.popleft()[1])

    def staleness_s(self, now_s: float, applied_index: int) -> float | None:
        """Return the upper bound on staleness in seconds, or None if it is unknown."""
        self.applied(applied_index)
        return None if self._as_of_s is None else max(0.0, now_s - self._as_of_s)
