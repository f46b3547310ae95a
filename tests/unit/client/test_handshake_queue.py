"""A burst of threads connects to a master a few at a time, and the wait does not count against that master."""

from __future__ import annotations

import math
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from types import SimpleNamespace
from unittest import mock

import pytest

from dfs.client.rpc.handshake_queue import HANDSHAKES_MAX, HandshakeQueue
from dfs.clock import Deadline
from dfs.errors import DeadlineExceeded, DfsError
from dfs.net.blocking.channel import Channel
from dfs.net.messages import Stat, StatReply
from dfs.testing.cluster import WAIT_S
from tests.support.in_process.cluster import MemoryCluster


def test_a_client_limits_its_concurrent_handshakes(tmp_path):
    entered, released, connect = threading.Semaphore(0), threading.Event(), Channel.connect

    def slow_connect(address, key, _deadline, *, bulk):
        entered.release()
        assert released.wait(WAIT_S)
        return connect(address, key, Deadline.after(WAIT_S), bulk=bulk)

    with (
        MemoryCluster(tmp_path, chunk_servers=0) as cluster,
        cluster.client() as client,
        mock.patch.object(Channel, "connect", slow_connect),
        ThreadPoolExecutor(2 * HANDSHAKES_MAX) as threads,
    ):
        try:
            calls = [threads.submit(client.stat, "/") for _ in range(2 * HANDSHAKES_MAX)]
            assert all(entered.acquire(timeout=WAIT_S) for _ in range(HANDSHAKES_MAX))
            with pytest.raises(DfsError):
                client._core.masters.call(Stat("/"), StatReply, Deadline.after(0.05))
            assert not entered.acquire(blocking=False)
        finally:
            released.set()
        assert {call.result().path for call in calls} == {"/"}


def test_a_wait_ends_with_the_timeout_if_no_handshake_succeeds():
    queue, deadline = HandshakeQueue("m:1"), Deadline.after(WAIT_S)
    with ExitStack() as stack:
        for _ in range(HANDSHAKES_MAX):
            stack.enter_context(queue.turn(WAIT_S, deadline))
        with pytest.raises(DeadlineExceeded, match="connecting to m:1"):
            stack.enter_context(queue.turn(0.01, deadline))
    assert not deadline.has_passed


@pytest.fixture
def clock(monkeypatch):
    """The queue's clock, which starts in the future so that no deadline passes by itself."""
    clock = SimpleNamespace(now_s=time.monotonic() + 100 * WAIT_S, monotonic=lambda: clock.now_s)
    monkeypatch.setattr("dfs.client.rpc.handshake_queue.time", clock)
    return clock


def test_the_wait_restarts_when_another_handshake_succeeds(clock):
    queue, deadline, timeouts = HandshakeQueue("m:1"), Deadline(math.inf), []

    def acquire(timeout):
        timeouts.append(timeout)
        if len(timeouts) > 1:
            return True
        with queue.turn(1, deadline):
            clock.now_s += 2 * WAIT_S
        return False

    queue._slots.acquire = acquire
    with queue.turn(1, deadline):
        assert timeouts[-1] > timeouts[0] + WAIT_S


@pytest.mark.parametrize("waited_s", [0, 5, 9.99])
@pytest.mark.parametrize("call_s", [12, 100])
def test_a_handshake_gets_the_whole_timeout_within_the_deadline_of_its_call(clock, waited_s, call_s):
    queue, deadline = HandshakeQueue("m:1"), Deadline(clock.now_s + call_s)

    def acquire(timeout):
        clock.now_s += waited_s
        return True

    queue._slots.acquire = acquire
    with queue.turn(10, deadline) as until:
        assert until.at_s == min(clock.now_s + 10, deadline.at_s)
