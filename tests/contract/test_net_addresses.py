"""Tests for host names with several addresses, names that resolve to loopback, and late addresses."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import logging
import os
import socket
from collections.abc import Iterator

import pytest

from dfs.clock import Deadline
from dfs.local.ports import free_ports
from dfs.net import sockets
from dfs.net.aio_channel import AioChannel
from dfs.net.aio_server import AioServer, RequestContext
from dfs.net.auth import ClusterKey
from dfs.net.messages import Done, Message, Ping
from dfs.net.resolver import NAMES, ResolvedAddress, ResolvedAddresses, look_up
from dfs.net.sockets import LateAddresses, loopback_address_of
from dfs.net.stream import SocketStream

KEY = ClusterKey.from_secret(b"s" * 32, "demo")
TIMEOUT_S = 20.0
UNRESPONSIVE, GOOD = "127.0.0.2", "127.0.0.3"


def logged(caplog: pytest.LogCaptureFixture) -> str:
    """Return the captured log as text."""
    return "\n".join(f"{record.getMessage()} {vars(record)['dfs_fields']}" for record in caplog.records)


def addresses(*hosts: str) -> ResolvedAddresses:
    return tuple(ResolvedAddress(socket.AF_INET, socket.SOCK_STREAM, 6, (host, 0)) for host in hosts)


@pytest.fixture
def known(monkeypatch: pytest.MonkeyPatch) -> Iterator[dict[str, ResolvedAddresses | Exception]]:
    """Override DNS results by host name."""
    answers: dict[str, ResolvedAddresses | Exception] = {}

    def answer(host: str) -> ResolvedAddresses:
        found = answers.get(host)
        if isinstance(found, Exception):
            raise found
        return found or look_up(host)

    monkeypatch.setattr(NAMES, "_look_up", answer)
    NAMES.forget()
    yield answers
    NAMES.forget()


@pytest.fixture
def port() -> Iterator[int]:
    """Return a port that is unresponsive at the first address, because its backlog is full, and free at the second."""
    with contextlib.ExitStack() as stack:
        unresponsive = stack.enter_context(socket.socket())
        unresponsive.bind((UNRESPONSIVE, 0))
        unresponsive.listen(0)
        for _ in range(3):
            caller = stack.enter_context(socket.socket())
            caller.setblocking(False)
            caller.connect_ex(unresponsive.getsockname())
        yield unresponsive.getsockname()[1]


def test_unresponsive_first_address_falls_back_to_the_second(
    known: dict[str, ResolvedAddresses | Exception], port: int
) -> None:
    known["peer"] = addresses(UNRESPONSIVE, GOOD)
    with socket.create_server((GOOD, port)):
        SocketStream.connect(f"peer:{port}", Deadline.after(2.0), is_bulk=False).close()
        assert [resolved.host for resolved in NAMES.resolve("peer", TIMEOUT_S)] == [GOOD, UNRESPONSIVE]


def test_unresponsive_first_address_falls_back_with_asyncio(
    known: dict[str, ResolvedAddresses | Exception], port: int
) -> None:
    known["peer"] = addresses(UNRESPONSIVE, GOOD)

    async def answer(_message: Message, _context: RequestContext) -> Message:
        return Done()

    async def trial() -> Message:
        server = await AioServer.start(f"{GOOD}:{port}", KEY, answer, allowed=frozenset({Ping}))
        channel = await AioChannel.connect(f"peer:{port}", KEY, Deadline.after(4.0))
        try:
            return await channel.call(Ping(), Deadline.after(TIMEOUT_S))
        finally:
            await channel.close()
            await server.close()

    assert asyncio.run(trial()) == Done()


def test_unavailable_address_is_retried_and_logged_once(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO)
    with socket.create_server(("127.0.0.1", 0)) as taken:
        address = f"127.0.0.1:{taken.getsockname()[1]}"
        late = LateAddresses([address])
        assert not late.are_ready()
        assert not late.are_ready()
        assert not LateAddresses(["192.0.2.1:7401"]).are_ready()
    assert late.are_ready()
    assert logged(caplog).count(f"cannot listen at {address}") == 1
    assert "does not have that address" in logged(caplog)
    assert "address_ready" in logged(caplog)


def test_unresolvable_name_is_retried(
    known: dict[str, ResolvedAddresses | Exception], caplog: pytest.LogCaptureFixture
) -> None:
    known["node1"] = socket.gaierror(socket.EAI_AGAIN, "Temporary failure in name resolution")
    late = LateAddresses(["node1:0"])
    assert not late.are_ready()
    assert "Temporary failure in name resolution" in logged(caplog)
    known["node1"] = addresses("127.0.0.1")
    assert late.are_ready()


def test_own_name_on_loopback_logs_a_warning(
    known: dict[str, ResolvedAddresses | Exception], caplog: pytest.LogCaptureFixture
) -> None:
    known["node1"] = addresses("127.0.1.1")
    assert LateAddresses(["node1:0"]).are_ready()
    assert "127.0.1.1" in logged(caplog)
    assert "/etc/hosts" in logged(caplog)
    assert [loopback_address_of(host) for host in ("localhost", "127.0.0.1", "::1")] == ["", "", ""]


def test_move_away_from_loopback_is_detected_once_the_address_is_local(
    known: dict[str, ResolvedAddresses | Exception], monkeypatch: pytest.MonkeyPatch
) -> None:
    known["node1"] = addresses("127.0.1.1")
    late = LateAddresses([f"node1:{free_ports(1)[0]}"])
    assert late.are_ready()
    assert not late.have_moved()
    NAMES.forget()
    known["node1"] = addresses("192.0.2.1")
    assert not late.have_moved(), "this machine has no such address yet"
    NAMES.forget()
    known["node1"] = addresses(GOOD)
    monkeypatch.setattr(
        sockets, "loopback_address_of", lambda _host: ""
    )  # treat GOOD as an externally reachable address
    assert late.have_moved()


@pytest.mark.parametrize(
    ("number", "question"),
    [(errno.ENETUNREACH, "this machine has no route to it"), (errno.EHOSTUNREACH, "is the machine up")],
)
def test_connect_error_distinguishes_local_from_remote_failure(number: int, question: str) -> None:
    assert question in sockets.connect_error("10.0.0.1:7401", OSError(number, os.strerror(number))).message
