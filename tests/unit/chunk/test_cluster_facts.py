"""Tests that a chunk server checks token expiry against the cluster time, regardless of its own clock."""

import pytest

from dfs.chunk.heartbeat import REPLY_AGE_MAX_S, ClusterFacts
from dfs.chunk.serving.admission import Admission
from dfs.errors import TokenExpired
from dfs.net.messages import HeartbeatReply, VerifyReplica
from dfs.net.security.auth import ClusterKey, Rights, sign_token
from dfs.net.security.caller import NODE
from dfs.rules.ids import ChunkHandle
from dfs.testing.clock import FakeClock

KEY = ClusterKey.from_secret(b"0" * 64, "test")
HANDLE = ChunkHandle(bytes(range(16)))
NOW_MS = 1_800_000_000_000  # the masters' time
TOKEN_TTL_MS = 60_000
DAY_S = 86400.0


def heartbeat_reply(clock_ms: int) -> HeartbeatReply:
    return HeartbeatReply(must_register=False, must_report=False, clock_ms=clock_ms)


class Server:
    """A chunk server whose wall clock is offset by `off_s` from the masters' time."""

    def __init__(self, off_s: float) -> None:
        self.clock = FakeClock(wall_ms=NOW_MS + round(off_s * 1000))
        self.cluster = ClusterFacts(self.clock, self.clock.monotonic)
        self.admission = Admission(KEY, "127.0.0.1:1", self.cluster)

    def update(self, clock_ms: int) -> None:
        self.cluster.update(heartbeat_reply(clock_ms), self.cluster.request_time_s())

    def is_expired(self, expires_ms: int) -> bool:
        """Return whether a token with the given expiry is rejected."""
        try:
            self.admission.check(NODE, VerifyReplica(HANDLE, sign_token(KEY, HANDLE, Rights.READ, expires_ms)))
        except TokenExpired:
            return True
        return False


@pytest.mark.guarantee("One wrong clock is harmless")
@pytest.mark.parametrize("off_s", [5 * 3600.0, -5 * 3600.0, 400 * DAY_S, -400 * DAY_S])
def test_tokens_expire_by_cluster_time(off_s: float) -> None:
    server = Server(off_s)
    server.update(NOW_MS)
    assert not server.is_expired(NOW_MS + TOKEN_TTL_MS)
    assert server.is_expired(NOW_MS)
    server.clock.advance(TOKEN_TTL_MS / 1000)
    assert server.is_expired(NOW_MS + TOKEN_TTL_MS)
    server.clock.step_wall(-2 * off_s)
    assert server.is_expired(NOW_MS + TOKEN_TTL_MS)
    assert not server.is_expired(NOW_MS + TOKEN_TTL_MS + 1000)


def test_local_time_is_used_until_a_leader_reports_the_time() -> None:
    server = Server(0)
    assert not server.is_expired(NOW_MS + TOKEN_TTL_MS)
    assert server.is_expired(NOW_MS)


def test_time_in_a_reply_delayed_by_suspend_is_ignored() -> None:
    server = Server(0)
    server.update(NOW_MS)
    asked_s = server.cluster.request_time_s()
    server.clock.advance(max(DAY_S, REPLY_AGE_MAX_S + 1))
    server.cluster.update(heartbeat_reply(NOW_MS + 1), asked_s)
    assert server.is_expired(NOW_MS + TOKEN_TTL_MS)
