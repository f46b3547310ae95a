"""Tests for host names with several addresses, names that resolve to loopback, and late addresses."""

import asyncio
import contextlib
import errno
import logging
import os
import socket
from collections.abc import Iterator

import pytest

from dfs.admin.local.ports import free_ports
from dfs.net import metrics_port, sockets
from dfs.net.aio.channel import AioChannel
from dfs.net.aio.server import AioServer, RequestContext
from dfs.net.blocking.stream import SocketStream
from dfs.net.messages import Done, Message, Ping
from dfs.net.resolver import NAMES, ResolvedAddress, ResolvedAddresses, look_up
from dfs.net.security.auth import ClusterKey
from dfs.net.sockets import LateAddresses, loopback_address_of
from dfs.runtime.clock import Deadline
from tests.support.waiting import wait_until

KEY = ClusterKey.from_secret(b"s" * 32, "demo")
TIMEOUT_S = 60.0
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
    known: dict[str, ResolvedAddresses | Exception], local: set[str]
) -> None:
    known["node1"] = addresses("127.0.1.1")
    late = LateAddresses([f"node1:{free_ports(1)[0]}"])
    assert late.are_ready()
    assert not late.have_moved()
    NAMES.forget()
    known["node1"] = addresses("192.0.2.1")
    assert not late.have_moved(), "this machine has no such address yet"
    NAMES.forget()
    known["node1"] = addresses(NEW)
    assert late.have_moved()


def checks(late: LateAddresses, known: dict[str, ResolvedAddresses | Exception], *answers: str) -> list[bool]:
    """Run one check per answer, which lists the addresses of node1 or is empty for a failed lookup."""
    results = []
    for answer in answers:
        NAMES.forget()
        known["node1"] = addresses(*answer.split()) or socket.gaierror(socket.EAI_AGAIN, "no name server")
        results.append(late.have_moved())
    return results


OLD, NEW, FOREIGN = "198.18.0.1", "198.18.0.2", "198.18.0.3"


@pytest.fixture
def local(monkeypatch: pytest.MonkeyPatch) -> set[str]:
    """The addresses of a simulated machine."""
    hosts = {OLD, NEW, "127.0.1.1"}
    monkeypatch.setattr(sockets, "_is_local", lambda resolved: resolved.host in hosts)
    monkeypatch.setattr(sockets, "listening_socket", lambda *_, **__: socket.socket())
    return hosts


@pytest.fixture
def late(known: dict[str, ResolvedAddresses | Exception], local: set[str]) -> LateAddresses:
    known["node1"] = addresses(OLD)
    late = LateAddresses(["node1:7421"])
    assert late.are_ready()
    return late


def test_node_moves_at_once_if_its_old_address_is_gone(
    late: LateAddresses, known: dict[str, ResolvedAddresses | Exception], local: set[str]
) -> None:
    local.remove(OLD)
    assert checks(late, known, OLD, "", FOREIGN, "127.0.1.1", f"{FOREIGN} {NEW}") == [False] * 4 + [True]
    assert sockets.resolve_listen_address("node1:7421").host == NEW


@pytest.mark.usefixtures("local")
def test_a_name_is_this_machines_if_a_daemon_can_listen_on_it(known: dict[str, ResolvedAddresses | Exception]) -> None:
    known["dual"], known["other"] = addresses(FOREIGN, NEW), addresses(FOREIGN)
    assert sockets.resolve_listen_address("dual:7401").host == NEW
    assert (sockets.is_own_address("dual:7401"), sockets.is_own_address("other:7401")) == (True, False)


def test_node_moves_between_two_local_addresses_once_the_answer_is_stable(
    late: LateAddresses, known: dict[str, ResolvedAddresses | Exception]
) -> None:
    assert checks(late, known, *[NEW] * sockets.STABLE_CHECKS) == [False] * (sockets.STABLE_CHECKS - 1) + [True]


@pytest.mark.parametrize(
    "answers",
    [[""], [FOREIGN], ["127.0.1.1"], [f"{NEW} {OLD}", f"{OLD} {NEW}"], [NEW, OLD, *[NEW] * 10]],
    ids=["no answer", "another machine", "loopback", "round robin", "one address at a time"],
)
def test_node_stays_at_an_address_that_works(
    late: LateAddresses, known: dict[str, ResolvedAddresses | Exception], answers: list[str]
) -> None:
    assert not any(checks(late, known, *answers * 10))


def accepts(host: str, port: int) -> bool:
    with socket.socket() as sock:
        return sock.connect_ex((host, port)) == 0


def test_metrics_port_follows_its_name(
    known: dict[str, ResolvedAddresses | Exception], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(metrics_port, "MOVED_EVERY_S", 0.0)
    monkeypatch.setattr(sockets, "STABLE_CHECKS", 1)
    known["node1"], port = addresses("127.0.0.1"), free_ports(1)[0]
    with contextlib.closing(metrics_port.MetricsPort(f"node1:{port}", bytes)):
        assert accepts("127.0.0.1", port)
        known["node1"] = addresses(GOOD)
        NAMES.forget()
        wait_until(lambda: accepts(GOOD, port), TIMEOUT_S, "the metrics port to move")
        assert not accepts("127.0.0.1", port)


@pytest.mark.parametrize(
    ("number", "question"),
    [(errno.ENETUNREACH, "this machine has no route to it"), (errno.EHOSTUNREACH, "is the machine up")],
)
def test_connect_error_distinguishes_local_from_remote_failure(number: int, question: str) -> None:
    assert question in sockets.connect_error("10.0.0.1:7401", OSError(number, os.strerror(number))).message
