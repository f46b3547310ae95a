"""Tests for the resolver's caching during DNS failures, and for its address ordering."""

import asyncio
import socket
import threading
from collections.abc import Callable

import pytest

from dfs.net.resolver import CACHE_TTL_S, ResolvedAddress, ResolvedAddresses, Resolver
from dfs.testing.clock import FakeClock

TIMEOUT_S = 60.0


def resolved(host: str) -> ResolvedAddress:
    return ResolvedAddress(socket.AF_INET, socket.SOCK_STREAM, 6, (host, 0))


class Service:
    """A fake name service that can block or fail."""

    def __init__(self) -> None:
        self.is_quick = threading.Event()
        self.is_quick.set()
        self.addresses: ResolvedAddresses = (resolved("192.0.2.1"),)
        self.failure: Exception | None = None
        self.count = 0

    def look_up(self, _host: str) -> ResolvedAddresses:
        self.count += 1
        assert self.is_quick.wait(TIMEOUT_S)
        if self.failure is not None:
            raise self.failure
        return self.addresses


Ask = Callable[[Resolver, float], ResolvedAddresses]


def in_loop(names: Resolver, wait_s: float) -> ResolvedAddresses:
    return asyncio.run(names.resolve_async("node1", wait_s))


def in_thread(names: Resolver, wait_s: float) -> ResolvedAddresses:
    return names.resolve("node1", wait_s)


@pytest.fixture(params=[in_loop, in_thread])
def ask(request: pytest.FixtureRequest) -> Ask:
    found: Ask = request.param
    return found


def test_lookup_continues_after_the_caller_times_out(ask: Ask) -> None:
    service = Service()
    names = Resolver(service.look_up)
    service.is_quick.clear()
    for _ in range(3):
        with pytest.raises(TimeoutError):
            ask(names, 0.01)
    service.is_quick.set()
    assert ask(names, TIMEOUT_S) == service.addresses
    assert service.count == 1


def test_stale_result_is_used_while_dns_hangs_or_fails(ask: Ask) -> None:
    service, clock = Service(), FakeClock()
    names = Resolver(service.look_up, clock)
    good = ask(names, TIMEOUT_S)
    clock.advance(CACHE_TTL_S)
    service.failure = socket.gaierror(socket.EAI_AGAIN, "Temporary failure in name resolution")
    assert ask(names, TIMEOUT_S) == good
    service.is_quick.clear()
    assert ask(names, TIMEOUT_S) == good
    service.is_quick.set()


def test_changed_address_is_picked_up(ask: Ask) -> None:
    service, clock = Service(), FakeClock()
    names = Resolver(service.look_up, clock)
    ask(names, TIMEOUT_S)
    service.addresses = (resolved("192.0.2.9"),)
    clock.advance(CACHE_TTL_S)
    assert ask(names, TIMEOUT_S) == service.addresses


def test_most_recently_failed_address_is_tried_last(ask: Ask) -> None:
    service, clock = Service(), FakeClock()
    first, second = service.addresses = (resolved("192.0.2.1"), resolved("192.0.2.2"))
    names = Resolver(service.look_up, clock)
    assert ask(names, TIMEOUT_S) == (first, second)
    names.failed("node1", first)
    assert ask(names, TIMEOUT_S) == (second, first)
    clock.advance(1)
    names.failed("node1", second)
    assert ask(names, TIMEOUT_S) == (first, second)


def test_failed_lookup_is_not_cached(ask: Ask) -> None:
    service = Service()
    service.failure = socket.gaierror(socket.EAI_NONAME, "Name or service not known")
    names = Resolver(service.look_up)
    for _ in range(2):
        with pytest.raises(socket.gaierror):
            ask(names, TIMEOUT_S)
    assert service.count == 2
