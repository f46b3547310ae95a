"""What the name service says about the names of machines, kept for when it is slow or down.

A name server that is down costs a look-up 5 s and more, which is longer than a connection may take. So a look-up goes
on after whoever asked has given up, and the next one finds its answer.
"""

from __future__ import annotations

import ipaddress
import math
import os
import socket
import threading
from collections.abc import Callable
from concurrent.futures import Future
from typing import Any, Final, NamedTuple

from dfs.clock import SYSTEM_CLOCK, Clock

FRESH_S: Final = 5.0  # an answer so young is used as it is
KNOWN_MAX: Final = 4096  # names; when there are more, all are asked for anew
REFRESH_WAIT_S: Final = 0.2  # for a newer answer, while there is an old one


class Place(NamedTuple):
    """An address of a name, with port 0."""

    family: int
    kind: int
    protocol: int
    name: Any  # as sockets take it

    def at(self, port: int) -> Any:
        """Return the name of a socket there."""
        return (self.name[0], port, *self.name[2:])

    @property
    def host(self) -> str:
        """The address as text; of a link-local one with its interface."""
        is_scoped = len(self.name) > 3 and self.name[3] and "%" not in self.name[0]
        return f"{self.name[0]}%{self.name[3]}" if is_scoped else str(self.name[0])


Places = tuple[Place, ...]


def is_name(host: str) -> bool:
    """Whether the name service must be asked about `host`, which is no IP address then."""
    try:
        ipaddress.ip_address(host)
    except ValueError:
        return True
    return False


class Names:
    """Thread-safe. Errors are those of `socket.getaddrinfo`, and `TimeoutError` when there is no answer in time."""

    def __init__(self, look_up: Callable[[str], Places], clock: Clock = SYSTEM_CLOCK) -> None:
        self._look_up, self._clock = look_up, clock
        self.forget()

    def forget(self) -> None:
        """Begin anew."""
        self._lock = threading.Lock()
        self._known: dict[str, tuple[Places, float]] = {}  # the last good answer, and when it came
        self._asked: dict[str, Future[Places]] = {}  # look-ups under way
        self._failed_s: dict[tuple[str, str], float] = {}  # by name and address: when one could not connect there

    def places(self, host: str, wait_s: float) -> Places:
        """Return where a host is, the place that failed last at the end."""
        known, asked = self._ask(host)
        if asked is None:
            return known
        try:
            return self._in_order(host, asked.result(min(wait_s, REFRESH_WAIT_S) if known else wait_s))
        except (OSError, UnicodeError):
            if known:
                return known
            raise

    async def places_soon(self, host: str, wait_s: float) -> Places:
        """Do the same without holding the loop up."""
        import asyncio  # noqa: PLC0415 - whoever has a loop has loaded it; clients need none, and start a tenth sooner

        known, asked = self._ask(host)
        if asked is None:
            return known
        try:
            async with asyncio.timeout(min(wait_s, REFRESH_WAIT_S) if known else wait_s):
                return self._in_order(host, await asyncio.wrap_future(asked))
        except (OSError, UnicodeError):
            if known:
                return known
            raise

    def failed(self, host: str, place: Place) -> None:
        """Hear that nobody could be reached there: other places of the same name come first from now on."""
        with self._lock:
            if len(self._known.get(host, ((), 0.0))[0]) > 1:
                self._failed_s[host, place.host] = self._clock.monotonic()

    def _in_order(self, host: str, places: Places) -> Places:
        if len(places) < 2:
            return places
        with self._lock:
            return tuple(sorted(places, key=lambda place: self._failed_s.get((host, place.host), 0.0)))

    def _ask(self, host: str) -> tuple[Places, Future[Places] | None]:
        """Return what is known, and the look-up that may bring something better: None when that is not worth a wait."""
        if not is_name(host):
            return self._look_up(host), None
        with self._lock:
            known, at_s = self._known.get(host, ((), -math.inf))
            asked = self._asked.get(host)
            is_new = asked is None and self._clock.monotonic() - at_s >= FRESH_S
            if is_new:
                asked = self._asked[host] = Future()
                asked.set_running_or_notify_cancel()  # whoever stops waiting for it ends it for nobody
        if is_new and asked is not None:
            thread = threading.Thread(target=self._answer, args=(host, asked), name=f"dfs name {host}", daemon=True)
            try:
                thread.start()
            except RuntimeError:  # the system has no thread for us
                self._answer(host, asked)
        elif known:
            asked = None  # somebody waits for it already
        return self._in_order(host, known), asked

    def _answer(self, host: str, asked: Future[Places]) -> None:
        """Look a name up, however long that takes."""
        places: Places = ()
        failure: Exception | None = None
        try:
            places = self._look_up(host)
        except Exception as error:  # noqa: BLE001 - the root of a thread: it is raised where the answer is waited for
            failure = error
        with self._lock:
            if len(self._known) >= KNOWN_MAX:
                self._known.clear()
                self._failed_s.clear()
            if places:
                self._known[host] = places, self._clock.monotonic()
            self._asked.pop(host, None)
        if failure is None:
            asked.set_result(places)
        else:
            asked.set_exception(failure)


def look_up(host: str) -> Places:
    """Ask the system where a host is."""
    found = socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)
    return tuple(Place(family, kind, protocol, (name[0], 0, *name[2:])) for family, kind, protocol, _, name in found)


NAMES: Final = Names(look_up)
os.register_at_fork(after_in_child=NAMES.forget)  # the threads that look up, and may hold its lock, are the parent's
