"""The queue of idle connections agrees with a scan of all connections, and a port uses it at its limit."""

import math
import random
import time

from dfs.net.security.auth import ClusterKey
from dfs.net.security.caller import NODE
from dfs.net.security.port import Eviction, Peer, Port
from dfs.runtime.idle_queue import IdleQueue


def test_queue_returns_what_a_full_scan_would() -> None:
    chance, times = random.Random(1), dict[int, float]()
    queue = IdleQueue(times.keys, lambda it: times.get(it, math.inf))
    for now in range(3000):
        times[chance.randrange(400)] = chance.choice((now, now, math.inf))
        if chance.random() < 0.3:
            expected = min((it for it in times if times[it] <= now - 200), key=times.get, default=None)
            assert queue.pop(now - 200) == expected
            times.pop(expected, None)


def test_port_does_not_examine_all_connections_for_each_eviction() -> None:
    count, examined, closed, began_s = 500, [], [], time.monotonic() - 10_000
    port = Port[int](ClusterKey.from_secret(b"k" * 32, "demo"), "127.0.0.1:1", connections_max=count)
    for number in range(2 * count):
        eviction = Eviction(lambda it=number: examined.append(it) or began_s + it, lambda it=number: closed.append(it))
        port.enter(number, Peer("", NODE, is_private=True), lambda: None, eviction)
    assert closed == list(range(count))
    assert len(examined) < 5 * count
