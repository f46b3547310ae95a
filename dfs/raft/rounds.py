"""Quorum counting for pre-vote and ReadIndex requests, and the bound on the staleness of a master's state."""

from collections import deque


class Round:
    """Counts the replies to a broadcast request (pre-vote or ReadIndex) until they form a quorum.

    Each broadcast to the `peer_count` peers is a numbered round. The sender counts as one reply.

    Replies to an earlier round and duplicate replies are ignored.
    """

    def __init__(self, peer_count: int) -> None:
        self._quorum = (peer_count + 1) // 2 + 1
        self._answered: set[str] = set()
        self.number = 0
        self.is_open = False

    def resize(self, peer_count: int) -> None:
        """Cancel the current request, because the voters have changed."""
        self._quorum = (peer_count + 1) // 2 + 1
        self.cancel()

    def begin(self) -> int:
        """Start counting replies to a new request, and return the number that they must carry."""
        self.number += 1
        self.is_open = True
        self._answered.clear()
        return self.number

    @property
    def answered(self) -> frozenset[str]:
        """The peers that have replied to the current request, or that formed the quorum for the last one."""
        return frozenset(self._answered)

    def answer(self, peer: str, number: int) -> None:
        if self.is_open and number == self.number:
            self._answered.add(peer)

    def take(self) -> bool:
        """Return True, at most once per request, if a quorum has replied to it; later replies are then ignored."""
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
    Neither can a system suspend, because `boot_s` counts suspended time. A virtual machine frozen by its
    hypervisor, however, cannot detect the lost time.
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
        """Record the commit index that the leader returned for query `number`; ignore an unknown query."""
        asked_s = next((when for one, when in self._asked if one == number), None)
        if asked_s is not None:
            self._answered.append((commit_index, asked_s))

    def confirmed(self, as_of_s: float) -> None:
        """Record that the applied state includes every change acknowledged before `as_of_s`."""
        self._as_of_s = as_of_s if self._as_of_s is None else max(self._as_of_s, as_of_s)

    def applied(self, index: int) -> None:
        """Update the staleness bound, now that the log is applied up to `index`, from the leader's earlier replies."""
        while self._answered and self._answered[0][0] <= index:
            self.confirmed(self._answered.popleft()[1])

    def staleness_s(self, now_s: float, applied_index: int) -> float | None:
        """Return the upper bound on staleness in seconds, or None if it is unknown."""
        self.applied(applied_index)
        return None if self._as_of_s is None else max(0.0, now_s - self._as_of_s)
