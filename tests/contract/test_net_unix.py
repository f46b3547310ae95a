"""Tests that a Unix socket replaces TLS only between its two authenticated ends, under the rules of the TCP port."""

import contextlib
import os
import signal
import socket
import subprocess
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

import pytest

from dfs.admin.local.ports import free_ports
from dfs.chunk import daemon
from dfs.chunk.serving.service import ChunkService
from dfs.chunk.storage.store import FileStore
from dfs.client.rpc.connections import ChannelPool
from dfs.config import ChunkServerConfig
from dfs.errors import AuthenticationFailed, ConnectionFailed, DfsError, Overloaded, ProtocolError, TokenInvalid
from dfs.net.blocking import channel as channel_module
from dfs.net.blocking.channel import Channel, dialled_stream
from dfs.net.blocking.listener import Listener, ServeLimits, serve_forever
from dfs.net.blocking.local import DualListener, LocalChannel, LocalListener, _name
from dfs.net.blocking.pacing import Bandwidth
from dfs.net.blocking.stream import SocketStream
from dfs.net.blocking.unix_stream import UnixStream, port_name
from dfs.net.messages import OpenReplica, Ping, Pong, ReadChunk
from dfs.net.security.auth import ClusterKey, Rights, sign_token
from dfs.net.security.caller import Caller, KeyGate
from dfs.net.security.handshake import HELLO_SIZE
from dfs.net.security.port import EVICTED, check_key_connections
from dfs.rules.ids import new_chunk_handle, new_server_id
from dfs.runtime.clock import Deadline
from dfs.system import boot
from dfs.system.sockets import SO_PASSRIGHTS
from tests.support.recording_relay import RecordingRelay

pytestmark = pytest.mark.long

TIMEOUT_S = 60.0
PONG = Pong("n1", "a recognizable role", "1")
NODE_KEY = ClusterKey.from_secret(b"s" * 32, "demo", encrypt=True)
USER = Caller(b"i" * 16, 7, 0)
USER_KEY = ClusterKey.from_access_key(NODE_KEY.derive_access_key(USER.key_id, USER.generation))
both_keys = pytest.mark.parametrize("key", [NODE_KEY, USER_KEY], ids=["node", "access key"])


@pytest.fixture(autouse=True)
def _no_short_waits(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("listener.STOP_POLL_S", "local.STOP_POLL_S"):
        monkeypatch.setattr(f"dfs.net.blocking.{name}", 0.01)
    monkeypatch.setattr(channel_module, "UNIX_TIMEOUT_S", TIMEOUT_S)
    monkeypatch.setattr(channel_module, "_unix_retry_s", {})


def soon() -> Deadline:
    return Deadline.after(TIMEOUT_S)


def new_port(host: str = "127.0.0.1") -> Listener:
    port = free_ports(1)[0]
    return Listener.bind(f"{host}:{port}", advertised=f"127.0.0.1:{port}")


@dataclass
class Served:
    address: str
    requests: list[tuple[Caller | None, str]] = field(default_factory=list)  # the caller and peer address of each

    def answer(self, channel: Channel) -> None:
        while True:
            request = channel.receive_request(soon())
            self.requests.append((channel.caller, channel.address))
            channel.send(PONG, soon(), request_id=request.request_id)


@contextlib.contextmanager
def serving(
    listener: Listener,
    *,
    key: ClusterKey = NODE_KEY,
    gate: KeyGate | None = None,
    handle: Callable[[Channel], None] | None = None,
    **limits: int,
) -> Iterator[Served]:
    served, stop = Served(listener.configured), threading.Event()
    arguments = listener, key, handle or served.answer, ServeLimits(drain_s=1.0, **limits), stop
    thread = threading.Thread(target=serve_forever, args=arguments, kwargs={"gate": gate or KeyGate(lambda *_: None)})
    thread.start()
    try:
        yield served
    finally:
        stop.set()
        thread.join(TIMEOUT_S)


def connect(address: str, key: ClusterKey = USER_KEY, **options: Any) -> Channel:
    return Channel.connect(address, key, soon(), **{"bulk": True} | options)


def uses_tls(address: str, key: ClusterKey = USER_KEY, **options: Any) -> bool:
    with connect(address, key, **options) as channel:
        assert channel.call(Ping(), soon()) == PONG
        assert channel.address == address
        return channel.is_encrypted


def dial_unix(address: str, key: ClusterKey) -> None:
    """Run the handshake on the Unix socket of a port, without falling back to TCP."""
    dialled_stream(lambda: UnixStream.dial(port_name(address), address, soon()), address, key, soon())[0].close()


def listening_at(name: str) -> socket.socket:
    return socket.create_server(name, family=socket.AF_UNIX)


def relay(near: socket.socket, far: socket.socket) -> int:
    """Forward bytes until the client closes, and return how many it has sent."""

    def forward(source: socket.socket, sink: socket.socket) -> int:
        size = 0
        with contextlib.suppress(OSError):
            while data := source.recv(65536):
                size += len(data)
                sink.sendall(data)
        with contextlib.suppress(OSError):
            sink.shutdown(socket.SHUT_RDWR)
        return size

    with near, far, ThreadPoolExecutor(1) as pool:
        pool.submit(forward, far, near)
        return forward(near, far)


def connected_to(name: str, own_name: bytes = b"") -> socket.socket:
    sock = socket.socket(socket.AF_UNIX)
    if own_name:
        sock.bind(own_name)
    sock.connect(name)
    return sock


@pytest.fixture
def elsewhere() -> Iterator[ThreadPoolExecutor]:
    """A thread in another network namespace, which the threads that it starts inherit."""
    with ThreadPoolExecutor(1) as pool:
        if pool.submit(os.unshare, os.CLONE_NEWNET).exception():
            pytest.skip("creating a network namespace needs root")
        pool.submit(subprocess.run, ["ip", "link", "set", "lo", "up"], check=True).result()
        yield pool


# --- the choice of transport


@both_keys
def test_bulk_connection_on_one_machine_has_no_tls(key: ClusterKey) -> None:
    with serving(DualListener(new_port())) as served:
        assert not uses_tls(served.address, key)
    assert served.requests == [(USER if key is USER_KEY else Caller(), f"process {os.getpid()} on this machine")]


@pytest.mark.parametrize(
    "options", [{"bulk": False}, {"local": False}, {"bandwidth": Bandwidth(10**9)}], ids=lambda it: next(iter(it))
)
def test_other_connections_keep_tls(options: dict[str, Any]) -> None:
    with serving(DualListener(new_port())) as served:
        assert uses_tls(served.address, **options)


@pytest.mark.parametrize("local", [True, False])
def test_pool_follows_the_setting_of_the_client(local: bool) -> None:
    with (
        serving(DualListener(new_port())) as served,
        closing(ChannelPool(USER_KEY, local=local)) as pool,
        pool.channel(served.address, soon(), bulk=True) as channel,
    ):
        assert channel.is_encrypted != local


def test_connection_that_needs_no_tls_stays_on_tcp() -> None:
    key = ClusterKey.from_secret(b"s" * 32, "demo")
    with serving(DualListener(new_port()), key=key) as served:
        assert not uses_tls(served.address, key)
    assert served.requests[0][1].startswith("127.0.0.1:")


def test_server_behind_a_forwarded_port_is_not_local() -> None:
    port, other = free_ports(2)
    server = ChunkServerConfig(
        name="c1", address=f"127.0.0.1:{port}", data_dirs=(), listen_address=f"127.0.0.1:{other}"
    )
    with serving(daemon._listen(server, is_local=True)), RecordingRelay(server.bind_address, listen=server.address):
        assert uses_tls(server.address)
    with serving(daemon._listen(replace(server, listen_address=""), is_local=True)):
        assert not uses_tls(server.address)
        with RecordingRelay(server.address) as tunnel:
            assert uses_tls(tunnel.address)


def test_socket_is_avoided_after_a_failed_handshake_but_not_while_absent(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(channel_module, "UNIX_RETRY_S", TIMEOUT_S)
    with serving(new_port()) as served:
        assert uses_tls(served.address)
    with serving(DualListener(Listener.bind(served.address))):
        assert not uses_tls(served.address)
        with monkeypatch.context() as patch:
            patch.setattr(boot, "boot_id", lambda: threading.current_thread().name)
            assert uses_tls(served.address)
        assert uses_tls(served.address)


def test_machine_without_a_boot_id_keeps_tls(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(boot, "boot_id", lambda: "")
    with serving(DualListener(new_port())) as served:
        assert uses_tls(served.address)


# --- another process owns the name


def test_server_and_clients_work_around_a_silent_owner_of_the_name(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(channel_module, "UNIX_TIMEOUT_S", 0.2)
    monkeypatch.setattr(channel_module, "UNIX_RETRY_S", TIMEOUT_S)
    server = ChunkServerConfig(name="c1", address=f"127.0.0.1:{free_ports(1)[0]}", data_dirs=())
    with listening_at(port_name(server.address)) as owner, serving(daemon._listen(server, is_local=True)):
        assert uses_tls(server.address)
        assert uses_tls(server.address)
        owner.setblocking(False)
        with owner.accept()[0] as first:
            assert len(first.recv(4096)) == HELLO_SIZE
        with pytest.raises(BlockingIOError):  # the second connection has not waited again
            owner.accept()


@both_keys
def test_owner_of_the_name_without_the_credential_gets_no_request(key: ClusterKey) -> None:
    stranger = ClusterKey.from_secret(b"o" * 32, "demo", encrypt=True)
    with serving(new_port()) as served:
        impostor = DualListener(Listener.bind("127.0.0.1:0", advertised=served.address))
        with serving(impostor, key=stranger) as deceived:
            assert uses_tls(served.address, key)
    assert (len(served.requests), deceived.requests) == (1, [])


@pytest.mark.guarantee("Handshakes cannot be relayed")
@both_keys
@pytest.mark.parametrize("is_port", [True, False], ids=["port", "local socket"])
def test_relay_to_a_server_that_starts_later_is_detected(key: ClusterKey, is_port: bool) -> None:
    tcp, server_id = new_port(), new_server_id()
    name = port_name(tcp.configured) if is_port else _name(server_id)
    with closing(tcp), ThreadPoolExecutor(1) as client:
        with listening_at(name) as owner:
            if is_port:
                dialling = client.submit(dial_unix, tcp.configured, key)
            else:
                dialling = client.submit(LocalChannel.enter, server_id, key, soon())
            near, client_name = owner.accept()
        with socket.socket(socket.AF_UNIX) as copy, pytest.raises(OSError, match="in use"):
            copy.bind(client_name)
        with serving(DualListener(tcp) if is_port else LocalListener.open(server_id)):
            assert relay(near, connected_to(name)) == HELLO_SIZE
        with pytest.raises(ConnectionFailed, match="is being relayed"):
            dialling.result()


@pytest.mark.guarantee("Handshakes cannot be relayed")
@both_keys
def test_relay_to_another_network_namespace_is_detected(key: ClusterKey, elsewhere: ThreadPoolExecutor) -> None:
    """The relay can copy both socket names, because each namespace has its own."""
    with serving(new_port()) as here, listening_at(port_name(here.address)) as owner, ExitStack() as stack:
        there = elsewhere.submit(lambda: stack.enter_context(serving(DualListener(Listener.bind(here.address)))))
        asking = stack.enter_context(ThreadPoolExecutor(1)).submit(uses_tls, there.result().address, key)
        near, client_name = owner.accept()
        assert relay(near, elsewhere.submit(connected_to, port_name(here.address), client_name).result()) == HELLO_SIZE
        assert asking.result()
        assert (len(here.requests), there.result().requests) == (1, [])


def test_proof_is_bound_to_the_machine(monkeypatch: pytest.MonkeyPatch) -> None:
    here = threading.current_thread()
    monkeypatch.setattr(boot, "boot_id", lambda: str(threading.current_thread() is here))
    with serving(DualListener(new_port())) as served, pytest.raises(ConnectionFailed, match="is being relayed"):
        dial_unix(served.address, USER_KEY)


def test_relay_to_a_tcp_port_without_encryption_is_detected() -> None:
    with (
        serving(new_port(), key=ClusterKey.from_secret(b"s" * 32, "demo")) as served,
        listening_at(port_name(served.address)) as owner,
        ThreadPoolExecutor(1) as client,
    ):
        asking = client.submit(uses_tls, served.address, NODE_KEY)
        far = socket.create_connection(("127.0.0.1", int(served.address.rpartition(":")[2])))
        assert relay(owner.accept()[0], far) == HELLO_SIZE
        assert asking.result()


# --- the rules of the TCP port


def test_key_of_another_cluster_is_refused() -> None:
    foreign = ClusterKey.from_secret(b"o" * 32, "demo").derive_access_key(USER.key_id, USER.generation)
    with serving(DualListener(new_port())) as served, pytest.raises(AuthenticationFailed, match="not issued"):
        dial_unix(served.address, ClusterKey.from_access_key(foreign))


def test_port_that_refuses_keys_for_lack_of_encryption_refuses_them_on_its_socket() -> None:
    listener = DualListener(new_port())
    listener.address = "192.0.2.1:7421"  # as if it were bound to a network address
    with (
        serving(listener, key=ClusterKey.from_secret(b"s" * 32, "demo")) as served,
        pytest.raises(AuthenticationFailed, match="must set encrypt = yes"),
    ):
        dial_unix(served.address, USER_KEY)


@pytest.mark.parametrize("is_of_key", [True, False], ids=["limit of the key", "limit of the port"])
def test_both_transports_count_towards_one_limit(monkeypatch: pytest.MonkeyPatch, is_of_key: bool) -> None:
    monkeypatch.setattr("dfs.net.security.port.IDLE_MIN_S", TIMEOUT_S)
    gate = KeyGate(lambda _, own, total: check_key_connections("server", own, 2 if is_of_key else 9, total, 9))
    with (
        serving(DualListener(new_port()), gate=gate, connections_max=9 if is_of_key else 2) as served,
        connect(served.address) as unix,
        connect(served.address, local=False) as tcp,
    ):
        assert (unix.is_encrypted, tcp.is_encrypted) == (False, True)
        for local in True, False:
            with pytest.raises(Overloaded, match="2 connections in use"):
                connect(served.address, local=local)


@pytest.mark.parametrize("payload", [b"", bytes(3_000_000)], ids=["small", "large"])
def test_request_that_crosses_an_eviction_gets_the_reason_and_no_signal(payload: bytes) -> None:
    sent = threading.Event()

    def evict(channel: Channel) -> None:
        channel.interrupt(reads_only=True)
        channel.send(PONG, soon())
        sent.wait(TIMEOUT_S)
        channel.send(EVICTED, soon())

    with serving(DualListener(new_port()), handle=evict) as served, connect(served.address) as channel:
        assert channel.receive(soon()).message == PONG
        mask = signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGPIPE])  # a blocked signal stays pending
        try:
            channel.send(Ping(), soon(), payload=payload)
            assert signal.SIGPIPE not in signal.sigpending()
        finally:
            sent.set()
            signal.pthread_sigmask(signal.SIG_SETMASK, mask)
        assert channel.receive(soon()).message == EVICTED
        with pytest.raises(ConnectionFailed):
            channel.receive(soon())


def test_interrupted_connection_fails_to_send() -> None:
    with serving(DualListener(new_port())) as served, connect(served.address) as channel:
        channel.interrupt()
        with pytest.raises(ConnectionFailed):
            channel.send(Ping(), soon())


def test_revocation_closes_the_connection() -> None:
    gate = KeyGate(lambda *_: None)
    with serving(DualListener(new_port()), gate=gate) as served, connect(served.address) as channel:
        assert not channel.is_encrypted
        assert gate.close(USER.__eq__) == 1
        with pytest.raises(ConnectionFailed):
            channel.call(Ping(), soon())


def test_chunk_server_checks_tokens_and_passes_no_descriptor(tmp_path: Path) -> None:
    listener, handle = DualListener(new_port()), new_chunk_handle()
    token = sign_token(NODE_KEY, handle, Rights.READ, 2**62)
    with closing(FileStore([tmp_path], "demo", disk_reserve=0, fsync=False)) as store:
        service = ChunkService(store=store, key=NODE_KEY, name="c1", address=listener.configured)
        with closing(service), serving(listener, gate=service.gate, handle=service.handle):
            for key, request, error in (
                (USER_KEY, ReadChunk(handle, token, 0, 1), TokenInvalid),
                (USER_KEY, OpenReplica(handle, token), TokenInvalid),
                (NODE_KEY, OpenReplica(handle, token), ProtocolError),
            ):
                texts = set()
                for local in True, False:
                    with connect(listener.configured, key, local=local) as channel, pytest.raises(error) as caught:
                        channel.call(request, soon())
                    assert channel.is_encrypted != local
                    texts.add(caught.value.message)
                assert len(texts) == 1


# --- file descriptors


def test_descriptor_cannot_be_sent_to_the_socket_of_a_port() -> None:
    with serving(DualListener(new_port())) as served, connected_to(port_name(served.address)) as sock:
        try:
            sock.getsockopt(socket.SOL_SOCKET, SO_PASSRIGHTS)
        except OSError:
            pytest.skip("refusing descriptors needs Linux 6.16")
        with pytest.raises(PermissionError):
            socket.send_fds(sock, [b"D"], [0])


def test_local_socket_refuses_access_keys() -> None:
    server_id = new_server_id()
    with serving(LocalListener.open(server_id), gate=KeyGate()), pytest.raises(DfsError, match="access keys"):
        LocalChannel.enter(server_id, USER_KEY, soon())


def test_local_socket_accepts_the_proof_of_the_previous_release() -> None:
    class OldStream(SocketStream):
        is_local = True

        def endpoints(self, configured: str, *, is_ours: bool) -> tuple[str, str]:
            return f"{_name(server_id)} on boot {boot.boot_id()}", configured

    server_id = new_server_id()
    with serving(LocalListener.open(server_id)):
        stream, _ = dialled_stream(lambda: OldStream(connected_to(_name(server_id)), "old"), "old", NODE_KEY, soon())
        with Channel(stream) as channel:
            assert channel.call(Ping(), soon()) == PONG
