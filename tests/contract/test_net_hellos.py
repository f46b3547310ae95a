"""Tests that handshakes cannot be relayed, and that both hello formats work during a rolling upgrade.

The feature level 1 code, which knows only the old hello, is extracted from the git history and run in subprocesses.
"""

import asyncio
import contextlib
import os
import socket
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path
from typing import Any

import pytest

from dfs.errors import ConnectionFailed, DfsError, VersionMismatch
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

ROOT = Path(__file__).parent.parent.parent
OLD_COMMIT = "a39331f"
SECRET = b"s" * 32
TIMEOUT_S = 60.0

Ask = Callable[[str, ClusterKey], Message]
Serve = Callable[[ClusterKey], AbstractContextManager[str]]


def new_key() -> ClusterKey:
    """Return a key with its own `HelloFormats` state, as a separate process would have."""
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
    """A proxy that listens on the address of a stopped daemon and relays traffic to another daemon.

    With `plays_old`, it closes connections that start with the new hello, as an old node does.
    """

    def __init__(self, listening: socket.socket, family: socket.AddressFamily, name: Any, plays_old: bool) -> None:
        self.connection_count = 0
        self._listening = listening
        self._target = family, name
        self._plays_old = plays_old
        self._sockets: list[socket.socket] = []
        self._threads = [threading.Thread(target=self._run)]
        self._threads[0].start()

    def _run(self) -> None:
        with contextlib.suppress(OSError):  # closed: the test is over
            while True:
                near = self._listening.accept()[0]
                self.connection_count += 1
                if self._plays_old and near.recv(4, socket.MSG_PEEK) == b"DFSk":
                    near.close()
                    continue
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
def relaying(address: str, *, plays_old: bool = False) -> Iterator[tuple[str, Relay]]:
    host, _, port = address.rpartition(":")
    listening = socket.create_server(("127.0.0.1", 0))
    relay = Relay(listening, socket.AF_INET, (host, int(port)), plays_old)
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
        relay = Relay(listening, socket.AF_UNIX, _name(running), False)
        try:
            with pytest.raises(ConnectionFailed, match="not the one at the dialled address"):
                LocalChannel.enter(stopped, new_key(), long_deadline())
            with LocalChannel.enter(running, new_key(), long_deadline()) as channel:
                assert channel.call(Ping(), long_deadline()) == Pong("n1", "new", "1")
        finally:
            relay.close()


@pytest.mark.guarantee("Handshakes cannot be relayed")
def test_downgrade_to_the_old_hello_fails_after_the_upgrade(serving: Serve, ask: Ask) -> None:
    served, fresh, knowing = new_key(), new_key(), new_key()
    served.hellos.is_upgraded = lambda: True
    with serving(served) as address, relaying(address, plays_old=True) as (stopped, relay):
        with pytest.raises(VersionMismatch, match="upgrade"):  # a new process still tries the old hello
            ask(stopped, fresh)
        ask(address, knowing)
        count = relay.connection_count
        with pytest.raises(ConnectionFailed, match="closed the connection during the handshake"):
            ask(stopped, knowing)  # a process that has reached a master does not
        assert relay.connection_count == count + 1


@pytest.mark.parametrize("host", ["localhost", "127.1"])
def test_daemon_can_be_dialled_by_any_alias(serving: Serve, ask: Ask, host: str) -> None:
    with serving(new_key()) as address:
        assert ask(f"{host}:{address.rpartition(':')[2]}", new_key()) == Pong("n1", "new", "1")


def test_wildcard_listener_is_reachable_at_every_address() -> None:
    listener = Listener.bind("[::]:0") if socket.has_dualstack_ipv6() else Listener.bind("0.0.0.0:0")
    with serving_blocking(new_key(), listener):
        for host in ("127.0.0.1", "127.0.0.2", *(["[::1]"] if socket.has_dualstack_ipv6() else [])):
            assert ask_blocking(f"{host}:{split_address(listener.address)[1]}", new_key()) == Pong("n1", "new", "1")


# --- rolling upgrade


@pytest.fixture(scope="module")
def old_program(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return a directory that contains the feature level 1 package."""
    archive = subprocess.run(["git", "archive", OLD_COMMIT, "dfs"], cwd=ROOT, capture_output=True, check=False)
    if archive.returncode:
        pytest.skip(f"commit {OLD_COMMIT} is not in this clone (a shallow one?)")
    directory = tmp_path_factory.mktemp("old")
    subprocess.run(["tar", "-x", "-C", directory], input=archive.stdout, check=True)
    return directory


BEGINNING = """
import asyncio, sys, threading
from dfs.clock import Deadline
from dfs.net.aio_channel import AioChannel
from dfs.net.aio_server import AioServer
from dfs.net.auth import ClusterKey
from dfs.net.blocking import Channel
from dfs.net.listener import Listener, ServeLimits, serve_forever
from dfs.net.messages import Ping, Pong
import dfs.net
assert not hasattr(dfs.net, "hellos") and "old" in dfs.net.__file__, dfs.net.__file__
key = ClusterKey.from_secret(b"s" * 32, "demo")
"""
OLD_CLIENT = """
with Channel.connect(sys.argv[1], key, Deadline.after(20)) as channel:
    print(channel.call(Ping(), Deadline.after(20)).role)
async def ask():
    channel = await AioChannel.connect(sys.argv[1], key, Deadline.after(20))
    print((await channel.call(Ping(), Deadline.after(20))).role)
    await channel.close()
asyncio.run(ask())
"""
OLD_SERVERS = """
def answer_all(channel):
    while True:
        request = channel.receive(Deadline.after(60))
        channel.send(Pong("n1", "old", "1"), Deadline.after(60), request_id=request.request_id)
async def answer(message, context):
    return Pong("n1", "old", "1")
async def serve():
    server = await AioServer.start("127.0.0.1:0", key, answer, allowed=frozenset({Ping}))
    print(listener.address, server.address, flush=True)
    await asyncio.to_thread(sys.stdin.read)
    await server.close()
listener, stop = Listener.bind("127.0.0.1:0"), threading.Event()
thread = threading.Thread(target=serve_forever, args=(listener, key, answer_all, ServeLimits(drain_s=1.0), stop))
thread.start()
asyncio.run(serve())
stop.set()
"""


def start_old(directory: Path, script: str, *arguments: str) -> subprocess.Popen[str]:
    return subprocess.Popen(
        [sys.executable, "-c", BEGINNING + script, *arguments],
        env={**os.environ, "PYTHONPATH": str(directory)},
        cwd=directory,
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    )


def test_old_clients_are_served_until_the_upgrade_is_finished(serving: Serve, old_program: Path) -> None:
    key = new_key()
    with serving(key) as address:
        output, errors = start_old(old_program, OLD_CLIENT, address).communicate(timeout=TIMEOUT_S)
        assert output.split() == ["new", "new"], errors
        key.hellos.is_upgraded = lambda: True
        _, errors = start_old(old_program, OLD_CLIENT, address).communicate(timeout=TIMEOUT_S)
        assert "the peer speaks wire versions 2 to 2, this node 1 to 1; upgrade the older one" in errors


@pytest.fixture(scope="module")
def old_servers(old_program: Path) -> Iterator[list[str]]:
    """Yield the addresses of two old servers, one for each transport."""
    with start_old(old_program, OLD_SERVERS) as process:
        assert process.stdout is not None
        yield process.stdout.readline().split()
        process.communicate(timeout=TIMEOUT_S)


@pytest.mark.parametrize("driver", [0, 1], ids=["to_old_blocking", "to_old_aio"])
def test_fallback_to_the_old_hello_costs_one_extra_connection(old_servers: list[str], driver: int, ask: Ask) -> None:
    key = new_key()
    with relaying(old_servers[driver]) as (address, counting):  # the old handshake does not detect the proxy
        for calls in (1, 2, 3):
            assert ask(address, key) == Pong("n1", "old", "1")
            assert counting.connection_count == calls + 1


@pytest.mark.parametrize("driver", [0, 1], ids=["to_old_blocking", "to_old_aio"])
def test_client_with_encrypt_reaches_a_daemon_without_tls(old_servers: list[str], driver: int, ask: Ask) -> None:
    key = ClusterKey.from_secret(SECRET, "demo", encrypt=True)
    with relaying(old_servers[driver]) as (address, counting):
        for calls in (1, 2):
            assert ask(address, key) == Pong("n1", "old", "1")
            assert counting.connection_count == calls + 2


def test_rolled_back_daemon_is_still_reachable(old_servers: list[str], ask: Ask) -> None:
    key = new_key()
    with serving_blocking(new_key()) as address:
        assert ask(address, key) == Pong("n1", "new", "1")
        port = int(address.rpartition(":")[2])
    host, _, old_port = old_servers[0].rpartition(":")
    listening = socket.create_server(("127.0.0.1", port))
    rolled_back = Relay(listening, socket.AF_INET, (host, int(old_port)), False)
    try:
        assert ask(address, key) == Pong("n1", "old", "1")
    finally:
        rolled_back.close()


def test_old_daemons_are_rejected_after_the_upgrade(old_servers: list[str], ask: Ask) -> None:
    served, key = new_key(), new_key()
    served.hellos.is_upgraded = lambda: True
    with serving_blocking(served) as address:
        ask(address, key)
    with pytest.raises(DfsError, match="closed the connection during the handshake"):
        ask(old_servers[0], key)
