"""Tests that handshakes cannot be relayed."""

import asyncio
import contextlib
import socket
import threading
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from typing import Any

import pytest

from dfs.errors import ConnectionFailed
from dfs.net.aio.channel import AioChannel
from dfs.net.aio.server import AioServer, RequestContext
from dfs.net.blocking.channel import Channel
from dfs.net.blocking.listener import Listener, ServeLimits, serve_forever
from dfs.net.blocking.local import LocalChannel, LocalListener, _name
from dfs.net.messages import Message, Ping, Pong
from dfs.net.security.auth import ClusterKey
from dfs.rules.addresses import split_address
from dfs.rules.ids import new_server_id
from dfs.runtime.clock import Deadline

SECRET = b"s" * 32
TIMEOUT_S = 60.0

Ask = Callable[[str, ClusterKey], Message]
Serve = Callable[[ClusterKey], AbstractContextManager[str]]


def new_key() -> ClusterKey:
    return ClusterKey.from_secret(SECRET, "demo")


def long_deadline() -> Deadline:
    return Deadline.after(TIMEOUT_S)


def ask_blocking(address: str, key: ClusterKey) -> Message:
    with Channel.connect(address, key, long_deadline()) as channel:
        return channel.call(Ping(), long_deadline())


def ask_aio(address: str, key: ClusterKey) -> Message:
    async def work() -> Message:
        channel = await AioChannel.connect(address, key, long_deadline())
        try:
            return await channel.call(Ping(), long_deadline())
        finally:
            await channel.close()

    return asyncio.run(work())


def answer_all(channel: Channel) -> None:
    while True:
        request = channel.receive_request(long_deadline())
        channel.send(Pong("n1", "new", "1"), long_deadline(), request_id=request.request_id)


@contextmanager
def serving_blocking(key: ClusterKey, listener: Listener | None = None) -> Iterator[str]:
    listener, stop = listener or Listener.bind("127.0.0.1:0"), threading.Event()
    thread = threading.Thread(target=serve_forever, args=(listener, key, answer_all, ServeLimits(drain_s=1.0), stop))
    thread.start()
    try:
        yield listener.address
    finally:
        stop.set()
        thread.join(TIMEOUT_S)


@contextmanager
def serving_aio(key: ClusterKey) -> Iterator[str]:
    async def answer(message: Message, context: RequestContext) -> Message:
        return Pong("n1", "new", "1")

    loop = asyncio.new_event_loop()
    thread = threading.Thread(target=loop.run_forever)
    thread.start()
    starting = AioServer.start("127.0.0.1:0", key, answer, allowed=frozenset({Ping}))
    server = asyncio.run_coroutine_threadsafe(starting, loop).result(TIMEOUT_S)
    try:
        yield server.address
    finally:
        asyncio.run_coroutine_threadsafe(server.close(), loop).result(TIMEOUT_S)
        loop.call_soon_threadsafe(loop.stop)
        thread.join(TIMEOUT_S)
        loop.close()


@pytest.fixture(params=[ask_blocking, ask_aio], ids=["from_blocking", "from_aio"])
def ask(request: pytest.FixtureRequest) -> Ask:
    asked: Ask = request.param
    return asked


@pytest.fixture(params=[serving_blocking, serving_aio], ids=["to_blocking", "to_aio"])
def serving(request: pytest.FixtureRequest) -> Serve:
    made: Serve = request.param
    return made


class Relay:
    """A proxy that listens on the address of a stopped daemon and relays traffic to another daemon."""

    def __init__(self, listening: socket.socket, family: socket.AddressFamily, name: Any) -> None:
        self.connection_count = 0
        self._listening = listening
        self._target = family, name
        self._sockets: list[socket.socket] = []
        self._threads = [threading.Thread(target=self._run)]
        self._threads[0].start()

    def _run(self) -> None:
        with contextlib.suppress(OSError):  # closed: the test is over
            while True:
                near = self._listening.accept()[0]
                self.connection_count += 1
                far = socket.socket(self._target[0])
                far.connect(self._target[1])
                self._sockets += [near, far]
                for source, sink in ((near, far), (far, near)):
                    self._threads.append(threading.Thread(target=self._forward, args=(source, sink)))
                    self._threads[-1].start()

    def _forward(self, source: socket.socket, sink: socket.socket) -> None:
        with contextlib.suppress(OSError):
            while data := source.recv(65536):
                sink.sendall(data)
            sink.shutdown(socket.SHUT_WR)

    def close(self) -> None:
        with contextlib.suppress(OSError):
            self._listening.shutdown(socket.SHUT_RDWR)
        self._listening.close()
        for sock in self._sockets:
            with contextlib.suppress(OSError):
                sock.shutdown(socket.SHUT_RDWR)
        for thread in self._threads:
            thread.join(TIMEOUT_S)
        for sock in self._sockets:
            sock.close()


@contextmanager
def relaying(address: str) -> Iterator[tuple[str, Relay]]:
    host, _, port = address.rpartition(":")
    listening = socket.create_server(("127.0.0.1", 0))
    relay = Relay(listening, socket.AF_INET, (host, int(port)))
    try:
        yield f"127.0.0.1:{listening.getsockname()[1]}", relay
    finally:
        relay.close()


# --- relayed handshakes


@pytest.mark.guarantee("Handshakes cannot be relayed")
def test_handshake_relayed_from_a_port_is_rejected(serving: Serve, ask: Ask) -> None:
    with serving(new_key()) as address, relaying(address) as (stopped, relay):
        with pytest.raises(ConnectionFailed, match="not the one at the dialled address") as caught:
            ask(stopped, new_key())
        assert caught.value.details == {"address": stopped}
        assert relay.connection_count == 1
        assert ask(address, new_key()) == Pong("n1", "new", "1")


@pytest.mark.guarantee("Handshakes cannot be relayed")
def test_handshake_relayed_from_a_local_socket_is_rejected() -> None:
    running, stopped = new_server_id(), new_server_id()
    with serving_blocking(new_key(), LocalListener.open(running)):
        listening = socket.socket(socket.AF_UNIX)
        listening.bind(_name(stopped))
        listening.listen()
        relay = Relay(listening, socket.AF_UNIX, _name(running))
        try:
            with pytest.raises(ConnectionFailed, match="not the one at the dialled address"):
                LocalChannel.enter(stopped, new_key(), long_deadline())
            with LocalChannel.enter(running, new_key(), long_deadline()) as channel:
                assert channel.call(Ping(), long_deadline()) == Pong("n1", "new", "1")
        finally:
            relay.close()


@pytest.mark.parametrize("host", ["localhost", "127.1"])
def test_daemon_can_be_dialled_by_any_alias(serving: Serve, ask: Ask, host: str) -> None:
    with serving(new_key()) as address:
        assert ask(f"{host}:{address.rpartition(':')[2]}", new_key()) == Pong("n1", "new", "1")


def test_wildcard_listener_is_reachable_at_every_address() -> None:
    listener = Listener.bind("[::]:0") if socket.has_dualstack_ipv6() else Listener.bind("0.0.0.0:0")
    with serving_blocking(new_key(), listener):
        for host in ("127.0.0.1", "127.0.0.2", *(["[::1]"] if socket.has_dualstack_ipv6() else [])):
            assert ask_blocking(f"{host}:{split_address(listener.address)[1]}", new_key()) == Pong("n1", "new", "1")
