"""Does a chunk server judge tokens by the cluster's time, whatever happens to its own?"""

from __future__ import annotations

import pytest

from dfs.chunk.heartbeat import ANSWER_AGE_MAX_S, ClusterFacts
from dfs.chunk.service import ChunkService
from dfs.errors import ChunkNotFound, TokenExpired
from dfs.ids import ChunkHandle, new_server_id
from dfs.net.auth import ClusterKey, Rights, sign_token
from dfs.net.messages import HeartbeatReply, VerifyReplica
from dfs.testing.clock import FakeClock
from tests.support.doubles.memory_store import MemoryStore

KEY = ClusterKey.from_secret(b"0" * 64, "test")
HANDLE = ChunkHandle(bytes(range(16)))
NOW_MS = 1_800_000_000_000  # by the masters
LIFE_MS = 60_000
DAY_S = 86400.0


def answer(clock_ms: int, level: int = 1) -> HeartbeatReply:
    return HeartbeatReply(must_register=False, must_report=False, level=level, clock_ms=clock_ms)


class Server:
    """A chunk server whose own time of day is `off_s` before that of the masters."""

    def __init__(self, off_s: float) -> None:
        self.clock = FakeClock(wall_ms=NOW_MS + round(off_s * 1000))
        self.cluster = ClusterFacts(self.clock, self.clock.monotonic)
        self.service = ChunkService(
            store=MemoryStore(new_server_id(), 1000),
            key=KEY,
            name="c1",
            address="127.0.0.1:1",
            clock=self.clock,
            cluster=self.cluster,
        )

    def hear(self, clock_ms: int) -> None:
        self.cluster.hear(answer(clock_ms), self.cluster.asking_s())

    def is_expired(self, expires_ms: int) -> bool:
        """Ask for a replica that is not here with such a token."""
        token = sign_token(KEY, HANDLE, Rights.READ, expires_ms)
        with pytest.raises((ChunkNotFound, TokenExpired)) as caught:
            self.service._reply(VerifyReplica(HANDLE, token))
        return caught.type is TokenExpired


@pytest.mark.parametrize("off_s", [5 * 3600.0, -5 * 3600.0, 400 * DAY_S, -400 * DAY_S])
def test_tokens_expire_by_the_time_of_the_masters(off_s: float) -> None:
    server = Server(off_s)
    server.hear(NOW_MS)
    assert not server.is_expired(NOW_MS + LIFE_MS)
    assert server.is_expired(NOW_MS)
    server.clock.advance(LIFE_MS / 1000)
    assert server.is_expired(NOW_MS + LIFE_MS)
    server.clock.step_wall(-2 * off_s)
    assert server.is_expired(NOW_MS + LIFE_MS)
    assert not server.is_expired(NOW_MS + LIFE_MS + 1000)


def test_before_a_leader_tells_the_time_the_own_one_counts() -> None:
    server = Server(0)
    for _ in range(2):
        assert not server.is_expired(NOW_MS + LIFE_MS)
        assert server.is_expired(NOW_MS)
        server.hear(0)  # a leader of an earlier version


def test_an_answer_that_waited_for_a_sleeping_computer_says_nothing_of_now() -> None:
    server = Server(0)
    server.hear(NOW_MS)
    asked_s = server.cluster.asking_s()
    server.clock.advance(max(DAY_S, ANSWER_AGE_MAX_S + 1))
    server.cluster.hear(answer(NOW_MS + 1), asked_s)
    assert server.is_expired(NOW_MS + LIFE_MS)
