"""Names of machines: what is remembered while the name service is slow or down, and which address comes first."""

from __future__ import annotations

import asyncio
import socket
import threading
from collections.abc import Callable

import pytest

from dfs.net.resolver import FRESH_S, Names, Place, Places
from dfs.testing.clock import FakeClock

PATIENCE_S = 20.0


def place(host: str) -> Place:
    return Place(socket.AF_INET, socket.SOCK_STREAM, 6, (host, 0))


class Service:
    """A name service that can be held up, or fail."""

    def __init__(self) -> None:
        self.is_quick = threading.Event()
        self.is_quick.set()
        self.places: Places = (place("192.0.2.1"),)
        self.failure: Exception | None = None
        self.count = 0

    def look_up(self, _host: str) -> Places:
        self.count += 1
        assert self.is_quick.wait(PATIENCE_S)
        if self.failure is not None:
            raise self.failure
        return self.places


Ask = Callable[[Names, float], Places]


def in_loop(names: Names, wait_s: float) -> Places:
    return asyncio.run(names.places_soon("node1", wait_s))


def in_thread(names: Names, wait_s: float) -> Places:
    return names.places("node1", wait_s)


@pytest.fixture(params=[in_loop, in_thread])
def ask(request: pytest.FixtureRequest) -> Ask:
    found: Ask = request.param
    return found


def test_look_up_goes_on_after_the_one_who_asked_has_given_up(ask: Ask) -> None:
    service = Service()
    names = Names(service.look_up)
    service.is_quick.clear()
    for _ in range(3):
        with pytest.raises(TimeoutError):
            ask(names, 0.01)
    service.is_quick.set()
    assert ask(names, PATIENCE_S) == service.places
    assert service.count == 1


def test_last_good_answer_stands_while_the_name_service_hangs_or_fails(ask: Ask) -> None:
    service, clock = Service(), FakeClock()
    names = Names(service.look_up, clock)
    good = ask(names, PATIENCE_S)
    clock.advance(FRESH_S)
    service.failure = socket.gaierror(socket.EAI_AGAIN, "Temporary failure in name resolution")
    assert ask(names, PATIENCE_S) == good
    service.is_quick.clear()
    assert ask(names, PATIENCE_S) == good
    service.is_quick.set()


def test_name_that_moved_is_found_at_its_new_address(ask: Ask) -> None:
    service, clock = Service(), FakeClock()
    names = Names(service.look_up, clock)
    ask(names, PATIENCE_S)
    service.places = (place("192.0.2.9"),)
    clock.advance(FRESH_S)
    assert ask(names, PATIENCE_S) == service.places


def test_address_that_failed_last_comes_last(ask: Ask) -> None:
    service, clock = Service(), FakeClock()
    first, second = service.places = (place("192.0.2.1"), place("192.0.2.2"))
    names = Names(service.look_up, clock)
    assert ask(names, PATIENCE_S) == (first, second)
    names.failed("node1", first)
    assert ask(names, PATIENCE_S) == (second, first)
    clock.advance(1)
    names.failed("node1", second)
    assert ask(names, PATIENCE_S) == (first, second)


def test_unknown_name_is_an_error_each_time(ask: Ask) -> None:
    service = Service()
    service.failure = socket.gaierror(socket.EAI_NONAME, "Name or service not known")
    names = Names(service.look_up)
    for _ in range(2):
        with pytest.raises(socket.gaierror):
            ask(names, PATIENCE_S)
    assert service.count == 2
